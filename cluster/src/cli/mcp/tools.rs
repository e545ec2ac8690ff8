//! Carries out the MCP tools.

use std::collections::BTreeMap;
use std::time::Duration;

use agent::client::files::{file_request, in_working_directory, is_relative, variables};
use agent::client::old_agents::keeping_owner;
use agent::protocol::{FromAgent, ToAgent};
use agent::sandbox::{DEFAULT_USER, FileOperation, VARIABLES};
use api::client::Parsed;
use api::rules::KEEP_PAUSED_LABEL;
use api::wire::AtEnd;
use api::wire::{
    AdoptRequest, BranchRequest, BuildStart, CheckpointRequest, Child, ClaimRequest, CopyGroupRequest, DiffRequest, Egress,
    EventKind, ForkAnswer, ForkRequest, ForkSource, KillRequest, LifetimeRequest, MachinesQuery, MergeRequest, MoveRequest,
    RateLimits, RemoveImageQuery, ResumeGroupRequest, ResumeRequest, RollbackRequest, SetNetworksRequest, Terms,
};
use futures_util::StreamExt;
use serde_json::{Map, Value, json};
use types::MachineId;
use types::time::milliseconds;

use super::call::{Call, TEXT_BYTES_MAX, text};
use super::schema::Tool;
use super::templates::{self, Source};
use super::{Arguments, invalid_arguments, jobs, networks, programs};
use crate::cli::Context;
use crate::cli::builds::{self, Sizes, Verbosity};
use crate::cli::error::CliError;
use crate::cli::guest::GuestError;
use crate::cli::job::{limits, per_template};
use crate::cli::lifetime::joins;
use crate::cli::names::any_network;
use crate::cli::programs::connect;

/// Maximum number of machines that run a command concurrently.
const CONCURRENCY: usize = 32;
/// Default timeouts of `run` and `job_results`.
const RUN_TIMEOUT: Duration = Duration::from_secs(60);
const RESULTS_TIMEOUT: Duration = Duration::from_secs(50);

pub(super) struct Tools<'a> {
    pub(super) arguments: &'a Arguments,
    pub(super) context: &'a Context,
}

impl Tools<'_> {
    /// Calls a tool. A cancelled call leaves nothing running, and its result is meaningless.
    pub(super) async fn call(&self, call: &Call, name: &str, mut fields: Map<String, Value>) -> Result<Value, CliError> {
        fields.insert("tool".to_owned(), name.into());
        let context = self.context;
        let lifetime = self.arguments.lifetime;
        let time = |seconds: Option<u32>, default: Duration| {
            seconds.map(|seconds| Duration::from_secs(seconds.into())).or(self.arguments.timeout).unwrap_or(default)
        };
        match serde_json::from_value(fields.into()).map_err(invalid_arguments)? {
            Tool::List {} => self.list().await,
            Tool::Fork {
                template,
                count,
                on,
                ram,
                vcpus,
                disk,
                pull,
                name,
                labels,
                env,
                volumes,
                networks: joined,
                aliases,
                allow,
                deny,
                memory_limit,
                cpu_limit,
            } => {
                let network = self.arguments.network;
                if !(network || allow.is_empty() && deny.is_empty()) {
                    return Err(invalid_arguments(
                        "`allow` and `deny` need a network, which this server does not give to machines",
                    ));
                }
                if joined.is_empty() && !aliases.is_empty() {
                    return Err(invalid_arguments("`aliases` needs `networks`"));
                }

                let cpu_millis =
                    cpu_limit.map(|cpus| limits::cpus(&cpus.to_string())).transpose().map_err(invalid_arguments)?;
                let defaults = self.terms();
                let mut terms = Terms {
                    labels: labels.into_iter().chain(defaults.labels.clone()).collect(),
                    egress: Egress::of_lists(allow, deny),
                    volumes: volumes.iter().map(|text| text.parse().map_err(invalid_arguments)).collect::<Result<_, _>>()?,
                    rate_limits: RateLimits { cpu_millis, ..RateLimits::default() },
                    networks: joins(&joined, &aliases),
                    ..defaults
                };
                let (sizes, limit_bytes) = (sizes(ram, vcpus, disk)?, bytes(memory_limit)?);
                let preparing = builds::prepared(&context.client, template.clone(), sizes, pull, None, Verbosity::Quiet);
                let Some(prepared) = call.cancellation.run_until_cancelled(preparing).await.transpose()? else {
                    return Ok(Value::Null);
                };
                builds::record_source(&mut terms, &template, &prepared);

                // Check after the build, which may take long enough for a network to be replaced.
                if !network {
                    networks::check_internal(context, &terms.networks).await?;
                }

                // As with `fork --join`, the networks alone decide whether their members have internet access.
                let network = network && joined.is_empty();
                let env = env.into_iter().map(|(name, value)| (name, value.into())).collect();
                let request = ForkRequest::of(ForkSource::Template(prepared));
                let request = ForkRequest { count: count.unwrap_or(1), on, network, name, env, limit_bytes, terms, ..request };
                let forked = context.client.fork(&request).await?.value;
                let machines: Vec<_> = forked.children.iter().map(describe).collect();
                self.fork_result(call, &forked, Ok(machines)).await
            }
            Tool::BuildTemplate { name, image, dockerfile, files, from, warm, ready, main, ram, vcpus, disk, cpu_model } => {
                let start = BuildStart { warm, ready, main, network: self.arguments.network, ..BuildStart::default() };
                let source = Source::of(image, dockerfile, files, from)?;
                let building =
                    templates::build(context, name, source, sizes(ram, vcpus, disk)?, cpu_model.unwrap_or_default(), start);
                call.cancellation.run_until_cancelled(building).await.unwrap_or(Ok(Value::Null))
            }
            Tool::Branch { machine, count, vary, name } => self.branch(call, &machine, count.unwrap_or(1), &vary, name).await,
            Tool::Run { machines, command, timeout } => {
                let each = async |machine: &String| {
                    let ran = programs::run(context, call, machine, &command, time(timeout, RUN_TIMEOUT)).await;
                    ran.unwrap_or_else(|error| json!({ "machine": machine, "error": error.body() }))
                };
                Ok(futures_util::stream::iter(&machines).map(each).buffered(CONCURRENCY).collect::<Vec<_>>().await.into())
            }
            Tool::Eval { machine, code, timeout } => {
                programs::eval(context, call, &machine, &code, time(timeout, lifetime)).await
            }
            Tool::ReadFile { machine, path } => {
                let reading = async { self.read(&machine, &self.resolve(&machine, &path).await?, TEXT_BYTES_MAX).await };
                let read = call.cancellation.run_until_cancelled(reading).await;
                Ok(text(&read.transpose()?.unwrap_or_default()).into())
            }
            Tool::WriteFile { machine, path, text } => {
                let writing =
                    async { self.write(&machine, DEFAULT_USER, &self.resolve(&machine, &path).await?, text.as_bytes()).await };
                call.cancellation.run_until_cancelled(writing).await.unwrap_or(Ok(Value::Null))
            }
            Tool::Keep { machine } => self.keep(&machine).await,
            Tool::Kill { machines } => self.kill(machines).await,
            Tool::Pause { machine } => as_json(&context.client.pause(&machine).await?),
            Tool::Resume { machine } => as_json(&context.client.resume(&machine, &ResumeRequest::default()).await?),
            Tool::Diff { machine, old, paths, exclude, patch } => {
                let request = DiffRequest { new: machine, old, paths, exclude, patch };
                let answer = call.cancellation.run_until_cancelled(context.client.diff(&request)).await.transpose()?;
                answer.map_or(Ok(Value::Null), |answer| as_json(&answer).map(with_first_changes))
            }
            Tool::Merge { machine, into, paths, exclude, prefer, dry_run } => {
                let request = MergeRequest { source: machine, into, base: None, paths, exclude, prefer, dry_run };
                as_json(&context.client.merge(&request).await?).map(with_first_changes)
            }
            Tool::Adopt { machine, parent } => {
                Ok(json!({ "id": context.client.adopt(&parent, &AdoptRequest { child: machine }).await?.value.machine.id }))
            }
            Tool::Checkpoint { machine, message } => {
                as_json(&context.client.checkpoint(&machine, &CheckpointRequest { message }).await?)
            }
            Tool::Log { machine } => as_json(&context.client.history(&machine).await?),
            Tool::Rollback { machine, checkpoint } => {
                as_json(&context.client.roll_back(&machine, &RollbackRequest { checkpoint }).await?)
            }
            Tool::Claim { machine, key, result } => {
                as_json(&context.client.claim(&machine, &ClaimRequest { key, result }).await?)
            }
            Tool::Move { machine, on } => as_json(&context.client.move_machine(&machine, &MoveRequest { to: on }).await?),
            Tool::Job { template, command, inputs, wait } => {
                let mut request = jobs::request(template, &command, inputs, lifetime, self.arguments.network);
                let preparing = per_template::prepare(&context.client, &mut request, Sizes::default(), Verbosity::Quiet);
                if call.cancellation.run_until_cancelled(preparing).await.transpose()?.is_none() {
                    return Ok(Value::Null);
                }
                jobs::run(context, call, &request, time(wait, lifetime)).await
            }
            Tool::JobResults { job, wait } => jobs::results(context, call, &job, time(wait, RESULTS_TIMEOUT)).await,
            Tool::CancelJob { job } => jobs::cancel(context, &job).await,
            Tool::CreateNetwork { name, internal } => {
                let request = networks::creation(internal, self.arguments.network)?;
                as_json(&context.client.create_network(&name, &request).await?)
            }
            Tool::ListNetworks {} => as_json(&context.client.networks().await?),
            Tool::RemoveNetwork { name } => as_json(&context.client.remove_network(&name).await?),
            Tool::SetNetworks { machine, networks: joined, aliases } => {
                let request = SetNetworksRequest { networks: joins(&joined, &aliases), has_way_out: None };
                if !self.arguments.network {
                    networks::check_internal(context, &request.networks).await?;
                }
                as_json(&context.client.set_networks(&machine, &request).await?)
            }
            Tool::BranchNetwork { network, count, on } => {
                let request = CopyGroupRequest { count: count.unwrap_or(1), on };
                self.branch_network(call, &network_name(&network)?, &request).await
            }
            Tool::PauseNetwork { network } => as_json(&context.client.pause_network(&network_name(&network)?).await?),
            Tool::ResumeNetwork { network } => {
                as_json(&context.client.resume_network(&network_name(&network)?, &ResumeGroupRequest::default()).await?)
            }
            Tool::MoveNetwork { network, on } => {
                as_json(&context.client.move_network(&network_name(&network)?, &MoveRequest { to: on }).await?)
            }
            Tool::CheckpointNetwork { network, message } => {
                as_json(&context.client.checkpoint_network(&network_name(&network)?, &CheckpointRequest { message }).await?)
            }
            Tool::RollbackNetwork { network, checkpoint } => {
                as_json(&context.client.roll_back_network(&network_name(&network)?, &RollbackRequest { checkpoint }).await?)
            }
            Tool::KillNetwork { network } => as_json(&context.client.kill_network(&network_name(&network)?).await?),
        }
    }

    /// Branches a group, and gives the copies this server's lifetime. Kills them if the client will not receive their IDs.
    async fn branch_network(&self, call: &Call, network: &str, request: &CopyGroupRequest) -> Result<Value, CliError> {
        if !self.arguments.network {
            networks::check_offline(self.context, network).await?;
        }

        let client = &self.context.client;
        let branched = client.branch_network(network, request).await?;
        let members = branched.value.copies.iter().flat_map(|copy| &copy.members);
        let ids: Vec<String> = members.map(|member| member.machine.to_string()).collect();

        let lifetime = LifetimeRequest { lifetime_ms: Some(milliseconds(self.arguments.lifetime)) };
        let limiting = async {
            for id in &ids {
                client.set_lifetime(id, &lifetime).await?;
            }
            Ok::<(), CliError>(())
        };
        let limited = limiting.await;
        if limited.is_err() || call.cancellation.is_cancelled() {
            let killed = self.kill(ids).await;
            return limited.and(killed);
        }
        as_json(&branched)
    }

    /// Builds the result of a fork or branch. Kills the children if the client will not receive their IDs.
    async fn fork_result(
        &self,
        call: &Call,
        forked: &ForkAnswer,
        machines: Result<Vec<Value>, CliError>,
    ) -> Result<Value, CliError> {
        if machines.is_err() || call.cancellation.is_cancelled() {
            let ids: Vec<_> = forked.children.iter().map(|child| child.id.to_string()).collect();
            let killed = self.kill(ids).await;
            return machines.and(killed);
        }
        let machines = machines?;
        Ok(json!({ "machines": machines, "failures": forked.failures }))
    }

    /// Returns the lifetime of the agent's machines, and what happens at its end.
    fn terms(&self) -> Terms {
        let lifetime_ms = Some(milliseconds(self.arguments.lifetime));
        let mut terms = Terms { lifetime_ms, at_end: AtEnd::Pause, ..Terms::default() };
        terms.labels.insert(KEEP_PAUSED_LABEL.to_owned(), self.arguments.keep_paused.as_secs().to_string());
        terms
    }

    async fn kill(&self, ids: Vec<String>) -> Result<Value, CliError> {
        as_json(&self.context.client.kill(&KillRequest { ids, all: false }).await?)
    }

    async fn list(&self) -> Result<Value, CliError> {
        let client = &self.context.client;
        let templates = client.list_templates().await?.value.templates;
        let listed = client.list_machines(&MachinesQuery::default()).await?.value;
        let running: Vec<_> = listed
            .machines
            .iter()
            .map(
                |of| json!({ "id": of.id, "name": of.name, "template": of.template, "parent": of.parent, "labels": of.labels }),
            )
            .collect();
        let paused: Value = match client.list_paused().await {
            Ok(answer) => as_json(&answer)?["machines"].take(),
            Err(error) => error.body().message.into(),
        };

        let templates: Vec<_> = templates.iter().map(|of| &of.name).collect();
        let mut result = json!({ "templates": templates, "running": running, "paused": paused });
        if let Some(node) = listed.unheard.iter().chain(&listed.lost).next() {
            result["incomplete"] = format!("node {node} did not respond; its machines are not listed").into();
        }
        Ok(result)
    }

    async fn branch(
        &self,
        call: &Call,
        machine: &str,
        each: u64,
        vary: &BTreeMap<String, Vec<Value>>,
        name: Option<String>,
    ) -> Result<Value, CliError> {
        let has_zero = |values: &[Value]| values.iter().any(|value| variable(value).contains('\0'));
        if vary.iter().any(|(name, values)| name.is_empty() || name.contains(['=', '\0']) || has_zero(values)) {
            return Err(invalid_arguments("`vary` contains an invalid environment variable name or value"));
        }
        let count = vary.values().fold(each, |count, values| count.saturating_mul(values.len() as u64));
        let before = match vary.is_empty() {
            true => Vec::new(),
            false => variables(&mut connect(machine, self.context).await?).await?,
        };
        let request = BranchRequest { network: self.arguments.network, name, terms: self.terms(), ..BranchRequest::of(count) };
        let client = &self.context.client;
        let forked = client.branch(machine, &request).await?.value;
        let finishing = async {
            // Remove the image now, so that its memory is freed when its last child exits.
            let on = forked.children.first().and_then(|child| child.node).map(|node| node.to_string());
            client.remove_image(&forked.image.id.to_string(), &RemoveImageQuery { on }).await?;
            let mut machines = Vec::new();
            for (mut number, child) in forked.children.iter().enumerate() {
                let (mut chosen, mut variables) = (BTreeMap::new(), before.clone());
                for (name, values) in vary.iter().rev() {
                    let value = &values[number % values.len()];
                    number /= values.len();
                    variables.extend(format!("{name}={}\0", variable(value)).bytes());
                    chosen.insert(name, value);
                }
                if !chosen.is_empty() {
                    self.write(&child.id.to_string(), "0", VARIABLES, &variables).await?;
                }
                machines.push(json!({ "id": child.id, "variables": chosen }));
            }
            Ok::<_, CliError>(machines)
        };
        let machines = finishing.await;
        self.fork_result(call, &forked, machines).await
    }

    async fn keep(&self, machine: &str) -> Result<Value, CliError> {
        let client = &self.context.client;
        let kept = client.machine(machine).await?.value.machine;
        if kept.parent.is_none() || kept.ended.is_some() {
            return Err(invalid_arguments(format!("{machine} is not a running child of a branch")));
        }
        let listed = client.list_machines(&MachinesQuery::default()).await?.value;
        if let Some(node) = listed.unheard.first() {
            let message = format!("node {node} did not respond, and may run other children of the branch");
            return Err(CliError::refused("NO_ANSWER", message, "retry the request"));
        }
        let all = listed.machines;
        // A move, a resume or a rollback gives a child another image, but not another branch.
        let branch_of = async |id: MachineId| {
            let events = client.history(&id.to_string()).await.ok()?.value.events;
            events.into_iter().rfind(|event| event.kind == EventKind::Branch)?.state
        };
        let (branch, mut ids) = (branch_of(kept.id).await, Vec::new());
        for other in all.iter().filter(|other| other.parent == kept.parent && other.id != kept.id) {
            if other.image == kept.image || branch.is_some() && branch_of(other.id).await == branch {
                ids.push(other.id.to_string());
            }
        }
        let paused = client.list_paused().await?.value.machines;
        for other in paused.iter().filter(|other| Some(other.id) != kept.parent && other.id != kept.id) {
            if branch.is_some() && branch_of(other.id).await == branch {
                ids.push(other.id.to_string());
            }
        }
        if ids.is_empty() { Ok(json!({ "killed": [] })) } else { self.kill(ids).await }
    }

    /// Resolves a relative path against the directory in which `run` starts its commands.
    async fn resolve(&self, machine: &str, path: &str) -> Result<String, CliError> {
        if !is_relative(path) {
            return Ok(path.to_owned());
        }
        match in_working_directory(connect(machine, self.context).await?, Some(DEFAULT_USER.to_owned()), path).await {
            // No command can run in this machine, as in an image without a shell. The path then starts in the user's home.
            Err(GuestError::Failed(_)) => Ok(path.to_owned()),
            resolved => Ok(resolved?),
        }
    }

    /// Reads a file, stopping after the chunk that exceeds `most` bytes.
    async fn read(&self, machine: &str, path: &str, most: usize) -> Result<Vec<u8>, CliError> {
        let mut guest = connect(machine, self.context).await?;
        guest.round_trip(&file_request(DEFAULT_USER, path, FileOperation::Read)).await?;
        let mut bytes = Vec::new();
        while bytes.len() <= most
            && let FromAgent::Data(piece) = guest.receiver.receive().await?
        {
            bytes.extend(piece);
        }
        Ok(bytes)
    }

    async fn write(&self, machine: &str, user: &str, path: &str, bytes: &[u8]) -> Result<Value, CliError> {
        let mut guest = connect(machine, self.context).await?;
        let request =
            keeping_owner(&mut guest, file_request(user, path, FileOperation::Write { attributes: Vec::new() })).await?;
        guest.sender.send(&request).await?;
        guest.sender.send_data(bytes).await?;
        let FromAgent::File(entry) = guest.round_trip(&ToAgent::DataEnd).await? else {
            return Err(GuestError::Unexpected.into());
        };
        Ok(json!({ "path": entry.path, "bytes": entry.size }))
    }
}

/// Returns a child's entry in the result of `fork`.
fn describe(child: &Child) -> Value {
    match &child.private_address {
        Some(address) => json!({ "id": child.id, "private_address": address }),
        None => json!({ "id": child.id }),
    }
}

/// Returns farfork's name for a network, which may be one of Docker's.
fn network_name(text: &str) -> Result<String, CliError> {
    any_network(text).map_err(invalid_arguments)
}

/// Returns the response as the node sent it, including fields that this version does not know.
fn as_json<T>(answer: &Parsed<T>) -> Result<Value, CliError> {
    serde_json::from_slice(&answer.raw).map_err(|error| CliError::Runtime(error.into()))
}

/// Cuts the lists of a diff or merge to [`TEXT_BYTES_MAX`], and says how many entries are left out.
fn with_first_changes(mut answer: Value) -> Value {
    // A binary patch would use up the room, and its reader can make nothing of it.
    for change in answer.get_mut("changes").and_then(Value::as_array_mut).into_iter().flatten() {
        if change["patch"].as_str().is_some_and(|patch| patch.contains("\nGIT binary patch\n")) {
            change["patch"] = "(a binary patch, which is left out)".into();
        }
    }

    for list in ["changes", "conflicts"] {
        let Some(Value::Array(entries)) = answer.get_mut(list) else { continue };
        let (count, mut bytes) = (entries.len(), 0);
        entries.retain(|entry| {
            bytes += entry.to_string().len();
            bytes <= TEXT_BYTES_MAX
        });
        if entries.len() < count {
            answer[format!("{list}_left_out")] = (count - entries.len()).into();
        }
    }

    if let Some(Value::Object(paths)) = answer.get_mut("incomplete") {
        let count = paths.len();
        let mut bytes = 0;
        paths.retain(|path, cause| {
            bytes += path.len() + cause.as_str().map_or(0, str::len);
            bytes <= TEXT_BYTES_MAX
        });
        let left_out = count - paths.len();
        if left_out > 0 {
            answer["incomplete_left_out"] = left_out.into();
        }
    }
    answer
}

/// Converts a value of `vary` to the value of an environment variable.
fn variable(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn sizes(ram: Option<String>, vcpus: Option<u64>, disk: Option<String>) -> Result<Sizes, CliError> {
    Ok(Sizes { memory_bytes: bytes(ram)?, vcpus, disk_bytes: bytes(disk)? })
}

fn bytes(size: Option<String>) -> Result<Option<u64>, CliError> {
    size.map(|text| crate::cli::size::parse(&text)).transpose().map_err(invalid_arguments)
}
