//! One task of a job: its state, its output, its files.

use crate::jobs::calls;
use std::time::Duration;

use api::Caller;
use api::wire::{LogQuery, TaskAnswer};
use control::state::{Job, JobId, Outcome, Output, State, Task};
use types::NodeId;

use super::jobs::{find, why_waiting};
use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::Membership;
use crate::member::placing::name_of;
use crate::outputs::{Printed, Record};

/// Timeout for a node to return a task's output.
const LOG_TIMEOUT: Duration = Duration::from_secs(3);

impl Operations {
    /// Returns the status of one task of the caller's job: the node that runs the task, or the task's outcome.
    ///
    /// # Errors
    /// Fails if the job or the task is not found, or without a quorum.
    pub async fn task(&self, caller: &Caller, given: &str, number: u32) -> Result<TaskAnswer, OperationError> {
        let state = self.member()?.read().await?;
        let (_, job, task) = find_task(&state, caller, given, number)?;
        let empty = TaskAnswer {
            task: number,
            state: String::new(),
            attempt: None,
            node: None,
            copy: None,
            status: None,
            reason: None,
            why_waiting: Vec::new(),
        };
        let name = |node: NodeId| name_of(&state, node);
        Ok(match task {
            Task::Waiting { attempt, not_on } => TaskAnswer {
                state: "waiting".to_owned(),
                attempt: Some(attempt),
                node: not_on.map(name),
                why_waiting: why_waiting(&state, job, not_on),
                ..empty
            },
            Task::Placed { node, attempt, .. } => {
                TaskAnswer { state: "placed".to_owned(), attempt: Some(attempt), node: Some(name(node)), ..empty }
            }
            Task::Done { outcome, output } => {
                let (status, reason) = match outcome {
                    Outcome::Exited(status) => (Some(status), None),
                    Outcome::Failed(reason) => (None, Some(reason.code().to_owned())),
                };
                let (node, copy) = (output.map(|output| name(output.node)), output.and_then(|output| output.copy.map(name)));
                TaskAnswer { state: "ended".to_owned(), node, copy, status, reason, ..empty }
            }
        })
    }

    /// Returns a task's output from the given offsets, and whether the output is complete.
    ///
    /// # Errors
    /// Fails if the task is not found, if its node does not respond, or without a quorum.
    pub async fn task_log(
        &self,
        caller: &Caller,
        given: &str,
        number: u32,
        from: LogQuery,
    ) -> Result<(Printed, bool), OperationError> {
        let member = self.member()?;
        let state = member.read().await?;
        let (id, _, task) = find_task(&state, caller, given, number)?;
        Ok(match task {
            Task::Waiting { .. } => (Printed::default(), false),
            Task::Placed { node, .. } => (self.printed_on(member, node, (id, number), from).await?, false),
            Task::Done { output, .. } => {
                let record = self.task_record(&state, id, number, output).await?;
                (record.map(|record| record.printed.from(from.stdout, from.stderr)).unwrap_or_default(), true)
            }
        })
    }

    /// Returns the files collected from a task, as a tar archive. Empty if there are none.
    ///
    /// # Errors
    /// Fails if the task is not found or has not finished, or if no reachable node has the files.
    pub async fn task_files(&self, caller: &Caller, given: &str, number: u32) -> Result<Vec<u8>, OperationError> {
        let state = self.member()?.read().await?;
        let (id, _, task) = find_task(&state, caller, given, number)?;
        let Task::Done { output, .. } = task else {
            return Err(ClusterError::TaskRunning { job: id.to_string(), task: number }.into());
        };
        Ok(self.task_record(&state, id, number, output).await?.map(|record| record.files).unwrap_or_default())
    }

    /// Returns the record of a finished task, or `None` if it never ran.
    async fn task_record(
        &self,
        state: &State,
        id: JobId,
        task: u32,
        output: Option<Output>,
    ) -> Result<Option<Record>, OperationError> {
        let Some(output) = output else { return Ok(self.jobs()?.results.record_of_stopped(state, id, task).await) };
        let record = self.jobs()?.results.record(state, id, task, output).await;
        record.map(Some).ok_or_else(|| ClusterError::OutputLost { job: id.to_string(), task }.into())
    }

    async fn printed_on(
        &self,
        member: &Membership,
        node: NodeId,
        (id, task): (JobId, u32),
        from: LogQuery,
    ) -> Result<Printed, OperationError> {
        if node == member.node() {
            return Ok(self.jobs()?.tasks.printed(id, task, from).unwrap_or_default());
        }
        Ok(member.call(node, &calls::running_task_output(id, task, from), LOG_TIMEOUT).await?)
    }
}

/// Finds a task of a caller's job.
fn find_task<'a>(
    state: &'a State,
    caller: &Caller,
    given: &str,
    number: u32,
) -> Result<(JobId, &'a Job, Task), OperationError> {
    let id = find(state, caller, given)?;
    let job = &state.jobs[&id];
    let task = job.tasks.get(number).ok_or_else(|| ClusterError::UnknownTask { job: id.to_string(), task: number })?;
    Ok((id, job, task))
}
