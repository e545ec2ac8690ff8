//! Reads the results of finished jobs for a backup, and adds those of a backup to the cluster.

use std::sync::Arc;

use control::State;
use control::command::{CatalogStep, Command};
use control::state::{Job, JobId, Task, Work};
use membership::{Membership, OperationError};

use crate::JobRunner;
use crate::outputs::{Attempt, Record, blocking};
use crate::stopped;

/// The stored outputs of consecutive tasks.
pub struct Outputs {
    /// The records, with their files, in the order of their tasks.
    pub records: Vec<(Attempt, Record)>,
    /// The first task that is not covered.
    pub next_task: u32,
    /// Number of covered tasks whose output no node has supplied.
    pub lost: u32,
}

/// A node's access to the results of finished jobs.
pub struct FinishedJobs<'a> {
    /// The node's part in jobs.
    pub runner: &'a JobRunner,
    /// Its membership.
    pub member: &'a Membership,
}

impl FinishedJobs<'_> {
    /// Reads the outputs of some tasks, beginning with `first`.
    pub async fn read(&self, state: &State, id: JobId, first: u32) -> Outputs {
        self.runner.results.outputs_from(state, id, first).await
    }

    /// Returns a job's payload, unless it is part of the log or no node has it.
    ///
    /// # Errors
    /// Fails if this node's store of outputs cannot be read.
    pub async fn payload(&self, job: &Job) -> Result<Option<Vec<u8>>, OperationError> {
        let Work::Kept(digest) = job.spec.work else { return Ok(None) };
        // This stores the payload here.
        if let Err(error) = self.runner.payloads.of(&job.spec).await {
            tracing::debug!(%error, "cannot fetch the payload of a finished job");
        }
        let store = Arc::clone(&self.runner.store);
        Ok(blocking(move || store.payload(digest)).await?)
    }

    /// Adds a job without its outputs, which would be deleted if they came first.
    ///
    /// # Errors
    /// Fails if another job has the ID, or without a quorum.
    pub async fn add(&self, id: JobId, job: Job, payload: Option<Vec<u8>>) -> Result<(), OperationError> {
        self.propose(CatalogStep::AddJob(id, Box::new(job))).await?;
        if let Some(payload) = payload {
            let store = Arc::clone(&self.runner.store);
            blocking(move || store.put_payload(&payload)).await?;
        }
        Ok(())
    }

    /// Stores outputs of a job that has been added.
    ///
    /// # Errors
    /// Fails if the disk is full, or without a quorum.
    pub async fn store(&self, id: JobId, mut records: Vec<(Attempt, Record)>) -> Result<(), OperationError> {
        let state = self.member.read().await?;
        let Some(job) = state.jobs.get(&id) else { return Ok(()) };
        records.retain(|(of, _)| of.job == id);
        for (of, _) in records.iter_mut().filter(|(of, _)| stopped::is_stop_epoch(of.epoch)) {
            (of.epoch, of.node) = match job.tasks.get(of.task) {
                Some(Task::Done { output: Some(output), .. }) => (output.epoch, output.node),
                // What the catalog lacks is looked up by the job's time of submission, and by the members of the cluster.
                _ => (job.stop_epoch(), self.member.node()),
            };
        }
        let store = Arc::clone(&self.runner.store);
        Ok(blocking(move || store.put(&records)).await?)
    }

    /// Tells the cluster that this node has all outputs of a job.
    ///
    /// # Errors
    /// Fails without a quorum.
    pub async fn record(&self, id: JobId) -> Result<(), OperationError> {
        let state = self.member.read().await?;
        let groups = state.jobs.get(&id).map(|job| job.output_groups(id)).unwrap_or_default();
        // This node's own groups need no entry, and may be growing by the outputs of stopped tasks.
        for group in groups.into_iter().filter(|group| !state.output_holders(group).contains(&self.member.node())) {
            self.propose(CatalogStep::CopiedOutputs(group, state.output_count(&group))).await?;
        }
        Ok(())
    }

    async fn propose(&self, step: CatalogStep) -> Result<(), OperationError> {
        self.member.propose_with(None, Command::Catalog { node: self.member.node(), step }).await?;
        Ok(())
    }
}
