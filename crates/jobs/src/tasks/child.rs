//! Runs one task in its child machine, and stores the task's output whether it finishes, fails or is killed.

use std::time::Duration;

use agent::client::{FARFORK_FAILURE_STATUS, GuestError};
use api::wire::TaskFrom;
use control::state::Outcome;
use node::registry::Exit;
use node::{NodeError, Service};
use tokio::time::Instant;
use types::profile::{AVX_HINT, SIGILL_STATUS};
use types::{MachineId, Reason};

use super::{Assignment, Batch, Tasks};
use crate::collect::Collection;
use crate::keeper::Finished;
use crate::outputs::{Attempt, Record};
use crate::payload::TaskContext;
use crate::perform::{Done, Guest, Produced, STDERR_END_NOTE, greet, interrupt, perform};
use crate::stopped;

/// How long to wait for a machine's exit reason after its guest has disconnected.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const KILL_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// State of a task's session with the agent, which is kept if the session is interrupted.
#[derive(Default)]
struct Session {
    guest: Option<Guest>,
    /// The result of the work, once it is done.
    done: Option<Done>,
    collection: Collection,
}

/// Reason why a task's session ended.
enum End {
    Finished(Result<(), GuestError>),
    Deadline,
    /// The cluster no longer wants the task to run here.
    Withdrawn,
}

impl Tasks {
    pub(super) async fn task(&self, batch: &Batch, child: &api::wire::Child, from: TaskFrom, assignment: Assignment) {
        let id = child.id;
        self.update_counters(assignment.of.job, |here| {
            here.running += 1;
            here.forked += 1;
            match from {
                TaskFrom::Local => here.local += 1,
                TaskFrom::Remote => here.remote += 1,
                TaskFrom::Settled => here.settled += 1,
            }
        });
        self.host.service().machines().runs_task(id, assignment.of.job.0, assignment.of.task);
        let mut session = Session::default();
        let mut ended = self.run_to_end(batch, id, &assignment, &mut session).await;
        if let Some((_, outcome @ Outcome::Exited(_), cause)) = &mut ended
            && self.host.service().machines().known(id).is_some_and(|machine| machine.writes_to_volume())
            && let Err(error) = self.host.work(move |service: &Service| Ok(service.machines().flush_volumes(id)?)).await
        {
            (*outcome, *cause) = (Outcome::Failed(Reason::OutputLost), Some(error.to_string()));
        }
        let ended_after = batch.began.elapsed();
        self.kill(id).await;
        // The job may have been removed in the meantime.
        if let Some(here) = self.lock().here.get_mut(&assignment.of.job) {
            here.running = here.running.saturating_sub(1);
        }
        let Some((of, outcome, cause)) = ended else { return self.drop_run(&assignment.of) };
        // From here on, the task's output is read from the store.
        if let Some(run) = self.lock().runs.get_mut(&(of.job, of.task)).filter(|run| run.epoch == assignment.of.epoch) {
            run.is_done = true;
        }
        let Done { value, detail, .. } = session.done.unwrap_or_default();
        let Produced { output, files, notes } = std::mem::take(&mut *assignment.log.lock());
        let has_exited = matches!(outcome, Outcome::Exited(status) if status < i32::from(FARFORK_FAILURE_STATUS));
        let (printed, stderr_end) = output.finish(!has_exited);
        let stderr_end = stderr_end.map(|end| format!("{STDERR_END_NOTE}: {end}"));
        let details: Vec<String> = cause.into_iter().chain(detail).chain(notes).chain(stderr_end).collect();
        let detail = (!details.is_empty()).then(|| details.join("; "));
        let record = Record {
            machine: Some(id),
            from: Some(from),
            first_us: Some(child.first_us),
            ready_us: child.ready_us,
            done_us: Some(types::time::microseconds(ended_after)),
            printed,
            value,
            files_bytes: files.len() as u64,
            files,
            ..Record::ended(outcome, detail, assignment.attempt, batch.began_ms)
        };
        self.keeper.keep(Finished { of, record }).await;
    }

    /// Runs the task. Returns the key to store its output record under, its outcome, and the cause if the task was interrupted.
    /// Returns `None` if no record needs to be stored.
    async fn run_to_end(
        &self,
        batch: &Batch,
        id: MachineId,
        assignment: &Assignment,
        session: &mut Session,
    ) -> Option<(Attempt, Outcome, Option<String>)> {
        let mut is_over = assignment.is_over.clone();
        let deadline = batch.payload.task_deadline_ms.map_or(Duration::MAX, Duration::from_millis);
        let end = tokio::select! {
            ended = tokio::time::timeout(deadline, self.work(batch, id, assignment, session)) => {
                ended.map_or(End::Deadline, End::Finished)
            }
            // An error means that the sender was dropped because the node is shutting down.
            _ = is_over.wait_for(|is_over| *is_over) => End::Withdrawn,
        };
        let exited = session.done.as_ref().map(|done| Outcome::Exited(done.status));
        let (of, outcome, cause) = match (end, exited) {
            (End::Finished(Ok(())), exited) => return exited.map(|outcome| (assignment.of, outcome, None)),
            (End::Finished(Err(error)), _) => {
                let (reason, cause) = self.failure_reason(id, &error).await;
                session.collection.give_up(&batch.payload, &assignment.log, "the machine was lost");
                return Some((assignment.of, reason.into(), Some(cause)));
            }
            // The command or code finished before the deadline, and only the collection of its files timed out, so its outcome
            // stands.
            (End::Deadline, Some(outcome)) => (assignment.of, outcome, None),
            (End::Deadline, None) => {
                let cause = format!("not done within {} ms", deadline.as_millis());
                (assignment.of, Outcome::Failed(Reason::DeadlineExceeded), Some(cause))
            }
            (End::Withdrawn, _) => {
                let stop = stopped::of(&self.member.consensus.stale(), assignment.of.job, assignment.of.task)?;
                (Attempt { epoch: stop.epoch, ..assignment.of }, Outcome::Failed(stop.reason), Some(stop.cause().to_owned()))
            }
        };
        if outcome == Outcome::Failed(Reason::Killed) && batch.payload.outputs.is_empty() {
            return Some((of, outcome, cause));
        }
        let collected =
            tokio::time::timeout(stopped::COLLECT_TIMEOUT, self.collect_after_stop(batch, id, assignment, session)).await;
        let why = match collected {
            Ok(Ok(())) => return Some((of, outcome, cause)),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("the machine did not respond within {} s", stopped::COLLECT_TIMEOUT.as_secs()),
        };
        session.collection.give_up(&batch.payload, &assignment.log, &why);
        Some((of, outcome, cause))
    }

    /// Runs the command or code in the child, and collects its files.
    async fn work(
        &self,
        batch: &Batch,
        id: MachineId,
        assignment: &Assignment,
        session: &mut Session,
    ) -> Result<(), GuestError> {
        let job = assignment.of.job.to_string();
        let context = TaskContext { job: &job, task: assignment.of.task, attempt: assignment.attempt };
        let guest = session.guest.insert(self.connect(id).await?);
        let done = perform(guest, &batch.payload, context, &assignment.log).await?;
        if done.status == SIGILL_STATUS && self.host.service().machines().lacks_avx(id) {
            assignment.log.note(AVX_HINT.to_owned());
        }
        session.done = Some(done);

        session.collection.run(guest, &batch.payload, &assignment.log).await
    }

    /// Kills the task's command or code, and collects its files over a new connection to the agent. The old connection was
    /// dropped in the middle of a message.
    async fn collect_after_stop(
        &self,
        batch: &Batch,
        id: MachineId,
        assignment: &Assignment,
        session: &mut Session,
    ) -> Result<(), GuestError> {
        if session.done.is_none()
            && let Some(working) = &mut session.guest
            && let Err(error) = interrupt(working).await
        {
            tracing::debug!(machine = %id, %error, "cannot interrupt a task");
        }
        let mut guest = self.connect(id).await?;
        session.collection.run(&mut guest, &batch.payload, &assignment.log).await
    }

    async fn connect(&self, id: MachineId) -> Result<Guest, GuestError> {
        let connected = self.host.work(move |service: &Service| service.machines().connect(id)).await;
        greet(connected.map_err(|error| GuestError::Refused(error.to_string()))?).await
    }

    /// Returns the reason why a guest failed. The machine's exit reason is more informative than the agent's error.
    async fn failure_reason(&self, id: MachineId, error: &GuestError) -> (Reason, String) {
        let until = Instant::now() + EXIT_TIMEOUT;
        loop {
            let exit = self.host.work(move |service: &Service| Ok(service.machines().machine(id)?.machine.exit)).await;
            match exit {
                Ok(Some(Exit { ended, .. })) => return (ended.reason, ended.detail),
                // Wait for the machine to exit only if the agent disconnected. After a protocol violation, the machine is not
                // expected to exit.
                Ok(_) if matches!(error, GuestError::Gone | GuestError::Refused(_)) && Instant::now() < until => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                _ => return (Reason::GuestProtocol, error.to_string()),
            }
        }
    }

    /// Kills a child and waits until it has exited, so that its capacity is not given to another task while still in use.
    async fn kill(&self, id: MachineId) {
        loop {
            match self.host.work(move |service: &Service| service.machines().kill_one(id)).await {
                // The child has already exited, or is about to be killed with the node.
                Ok(()) | Err(NodeError::Ended { .. } | NodeError::UnknownMachine { .. } | NodeError::Stopping) => return,
                Err(error) => tracing::warn!(machine = %id, %error, "cannot kill a task's child; will retry"),
            }
            tokio::time::sleep(KILL_RETRY_INTERVAL).await;
        }
    }
}
