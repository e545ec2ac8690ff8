//! One task of a job: its state, its output, its files.

use std::time::Duration;

use api::Caller;
use api::wire::{LogQuery, TaskAnswer};
use control::state::{Job, JobId, Outcome, Output, State, Task};
use hyper::Method;
use types::NodeId;

use super::jobs::{find, why_waiting};
use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::Membership;
use crate::member::placing::name_of;
use crate::outputs::{Printed, Record};

/// How long a node may take to return a task's output.
const LOG_WITHIN: Duration = Duration::from_secs(3);

impl Operations {
    /// Where a task of a caller's job is, or how it ended.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn task(&self, caller: &Caller, given: &str, number: u32) -> Result<TaskAnswer, OperationError> {
        let state = self.member()?.read().await?;
        let (_, job, task) = meant(&state, caller, given, number)?;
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

    /// What a task has printed from the given offsets on, and whether that is all it will ever print.
    ///
    /// # Errors
    /// [`OperationError`], also if its node does not answer.
    pub async fn task_log(
        &self,
        caller: &Caller,
        given: &str,
        number: u32,
        from: LogQuery,
    ) -> Result<(Printed, bool), OperationError> {
        let member = self.member()?;
        let state = member.read().await?;
        let (id, _, task) = meant(&state, caller, given, number)?;
        Ok(match task {
            Task::Waiting { .. } => (Printed::default(), false),
            Task::Placed { node, .. } => (self.printed_on(member, node, (id, number), from).await?, false),
            Task::Done { output, .. } => {
                let record = self.kept(&state, id, number, output).await?;
                (record.map(|record| record.printed.from(from.stdout, from.stderr)).unwrap_or_default(), true)
            }
        })
    }

    /// The files that a task has kept, as a tar archive; empty if it has kept none.
    ///
    /// # Errors
    /// [`OperationError`], also if the task has not ended, or no node that answers has the files.
    pub async fn task_files(&self, caller: &Caller, given: &str, number: u32) -> Result<Vec<u8>, OperationError> {
        let state = self.member()?.read().await?;
        let (id, _, task) = meant(&state, caller, given, number)?;
        let Task::Done { output, .. } = task else {
            return Err(ClusterError::TaskRuns { job: id.to_string(), task: number }.into());
        };
        Ok(self.kept(&state, id, number, output).await?.map(|record| record.files).unwrap_or_default())
    }

    /// The record of a task that has ended; `None` if it never ran.
    async fn kept(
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
        let path = format!("/v1/between/jobs/{}/tasks/{task}?stdout={}&stderr={}", id.0, from.stdout, from.stderr);
        let late = || ClusterError::NoAnswer { node, detail: format!("not within {LOG_WITHIN:?}") };
        let asked = tokio::time::timeout(LOG_WITHIN, member.ask_node(node, None, Method::GET, &path, None)).await;
        let (status, bytes) = asked.map_err(|_| late())??;
        let not_understood = || ClusterError::NoAnswer { node, detail: format!("it answered {status}") };
        let printed = if status.is_success() { postcard::from_bytes(&bytes).ok() } else { None };
        Ok(printed.ok_or_else(not_understood)?)
    }
}

/// The task that a caller means.
fn meant<'a>(state: &'a State, caller: &Caller, given: &str, number: u32) -> Result<(JobId, &'a Job, Task), OperationError> {
    let id = find(state, caller, given)?;
    let job = &state.jobs[&id];
    let task = job.tasks.get(number).ok_or_else(|| ClusterError::UnknownTask { job: id.to_string(), task: number })?;
    Ok((id, job, task))
}
