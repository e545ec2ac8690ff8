//! The variables (`env`) and the program (`exec`) of a fork or branch. They travel with the request, and each node applies them to
//! the children that it has started.

use std::collections::BTreeMap;
use std::time::Duration;

use agent::client::GuestError;
use api::ErrorCode;
use api::wire::{Child, ExecAnswer, ExecRequest, ForkAnswer, ForkRequest};
use membership::OperationError;
use node::service::remote_fork_timeout;
use node::volumes::Volume;
use tokio::time::Instant;
use types::time::microseconds;
use types::{MachineId, Secret};

use super::Forks;
use crate::output::{self, Collected};
use crate::programs;

const DEFAULT_TIMEOUT_MS: u64 = 60_000;
const TIMEOUT_MS_MAX: u64 = 3_600_000;
/// Maximum size of the standard outputs of all children together, and likewise of their standard errors. Even with JSON's
/// escapes, both fit into a response between nodes.
const OUTPUT_BYTES_MAX: u64 = 4 << 20;
/// Maximum size of the program's arguments, variables and input, times the number of children: each needs its own copy.
const REQUEST_BYTES_MAX: u64 = 256 << 20;

/// Maximum size of the variables.
const ENV_BYTES_MAX: usize = 64 << 10;

/// The parts of a request that apply once its children run.
pub(super) struct FirstSteps {
    env: BTreeMap<String, Secret>,
    pub(super) exec: Option<Box<ExecRequest>>,
}

impl FirstSteps {
    pub(super) fn take(request: &mut ForkRequest) -> Self {
        Self { env: std::mem::take(&mut request.env), exec: request.exec.take() }
    }

    /// Like [`Self::take`], but leaves the variables to the code that starts the children.
    pub(super) fn take_program(request: &mut ForkRequest) -> Self {
        Self { env: BTreeMap::new(), exec: request.exec.take() }
    }

    pub(super) fn has_variables(&self) -> bool {
        !self.env.is_empty()
    }
}

/// Validates the variables and the program of a fork whose `count` is valid, and fills in its limits. The parts of a fork that is split among nodes
/// thus share the limits of the whole.
pub(super) fn check(request: &mut ForkRequest) -> Result<(), OperationError> {
    let invalid = |message: &str| Err(OperationError::Invalid(message.to_owned()));
    if request.env.iter().any(|(name, value)| name.is_empty() || name.contains(['=', '\0']) || value.expose().contains('\0')) {
        return invalid("`env` has an empty name, a name with `=`, or a NUL character");
    }
    if request.env.iter().map(|(name, value)| name.len() + value.expose().len() + 2).sum::<usize>() > ENV_BYTES_MAX {
        return invalid("`env` exceeds 64 KiB");
    }
    let Some(exec) = &mut request.exec else { return Ok(()) };
    let texts = exec.command.iter().chain(exec.env.iter().flat_map(|(name, value)| [name, value]));
    let texts = texts.chain([&exec.stdin, &exec.cwd, &exec.user].into_iter().flatten());
    let bytes: usize = texts.map(|text| size_of::<String>() + text.len()).sum();
    if exec.stream {
        return invalid("`exec` of a fork cannot be streamed");
    }
    if !exec.background && *exec.timeout_ms.get_or_insert(DEFAULT_TIMEOUT_MS) > TIMEOUT_MS_MAX {
        return invalid("the timeout of a fork's `exec` is at most 1 hour");
    }
    if bytes as u64 * request.count > REQUEST_BYTES_MAX {
        return invalid("the arguments, variables and input of `exec`, times `count`, exceed 256 MiB");
    }
    exec.max_output_bytes = Some(exec.max_output_bytes.unwrap_or(u64::MAX).min(OUTPUT_BYTES_MAX / request.count.max(1)));
    programs::check(exec).map(drop)
}

/// Returns how long a node waits for the program in `count` children. A guest enforces the program's own timeout, but is not
/// trusted to.
pub(super) fn timeout(exec: Option<&ExecRequest>, count: u64) -> Duration {
    let Some(exec) = exec else { return Duration::ZERO };
    Duration::from_millis(exec.timeout_ms.filter(|_| !exec.background).unwrap_or_default()) + remote_fork_timeout(count)
}

impl Forks {
    /// Sets the variables in all children of `answer`, which are on this node, restarts the commands that need them or
    /// `volumes`, and then runs the program. A child that cannot get the variables is killed, and counts as failed.
    pub(super) async fn run_first_steps(
        &self,
        steps: &FirstSteps,
        volumes: Vec<Volume>,
        mut answer: ForkAnswer,
    ) -> Result<ForkAnswer, OperationError> {
        if !steps.env.is_empty() {
            let text: String = steps.env.iter().map(|(name, value)| format!("{name}={}\0", value.expose())).collect();
            let text = text.as_bytes();
            let set = |child: Child| async move { (Box::pin(self.programs.add_variables(child.id, text)).await, child) };
            let children = std::mem::take(&mut answer.children);
            let mut first_error = None;
            for (outcome, child) in futures_util::future::join_all(children.into_iter().map(set)).await {
                let Err(error) = outcome else {
                    answer.children.push(child);
                    continue;
                };
                self.kill_children(vec![child.id], "their variables cannot be set").await;
                answer.failures.push(error.of(child.id.to_string()));
                first_error.get_or_insert(error);
            }

            let ids: Vec<MachineId> = answer.children.iter().map(|child| child.id).collect();
            let restarting = ids.clone();
            let restarted =
                self.local.host().work(move |service| Ok(service.machines().restart_with_variables(&restarting, &volumes)));
            let outcomes = match restarted.await {
                Ok(outcomes) => outcomes,
                Err(error) => {
                    self.kill_children(ids, "their commands cannot be restarted").await;
                    return Err(error.into());
                }
            };
            for (mut child, outcome) in std::mem::take(&mut answer.children).into_iter().zip(outcomes) {
                match outcome.map_err(OperationError::from) {
                    Ok(warnings) => {
                        child.warnings.extend(warnings);
                        answer.children.push(child);
                    }
                    Err(error) => {
                        answer.failures.push(error.of(child.id.to_string()));
                        first_error.get_or_insert(error);
                    }
                }
            }

            if let Some(error) = first_error.filter(|_| answer.children.is_empty()) {
                return Err(error);
            }
        }
        Ok(self.run_first_command(steps.exec.as_deref(), answer).await)
    }

    async fn run_first_command(&self, exec: Option<&ExecRequest>, mut answer: ForkAnswer) -> ForkAnswer {
        let Some(exec) = exec else { return answer };
        let (began, timeout) = (Instant::now(), timeout(Some(exec), answer.children.len() as u64));
        let runs = answer.children.iter_mut().map(|child| async move {
            let late = |_| OperationError::new(ErrorCode::Guest, "the guest did not respond in time", "see `farfork logs ID`");
            match tokio::time::timeout(timeout, self.run_in(child.id, exec)).await.map_err(late).flatten() {
                Ok(result) => child.exec = Some(result),
                Err(error) => child.exec_error = Some(error.body()),
            }
        });
        futures_util::future::join_all(runs).await;
        ForkAnswer { wall_us: answer.wall_us + microseconds(began.elapsed()), ..answer }
    }

    async fn run_in(&self, id: MachineId, exec: &ExecRequest) -> Result<ExecAnswer, OperationError> {
        let outputs = self.programs.start(id, exec.clone(), programs::check(exec)?).await?;
        match output::collect(outputs, exec.encoding, exec.max_output_bytes).await? {
            Collected::Exit(result) => Ok(result),
            Collected::Result(_) => Err(GuestError::Unexpected.into()),
        }
    }
}
