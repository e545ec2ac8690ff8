//! Reads and writes of the data that members exchange: jobs, their outputs and payloads, and CPUID tables.

use crate::jobs::calls::OutputsRequest;
use std::sync::Arc;

use api::Caller;
use api::wire::{JobAnswer, LogQuery};
use bytes::Bytes;
use control::state::JobId;
use types::Digest;
use types::profile::CpuidEntry;

use super::{OperationError, Operations};
use crate::jobs::results::ANSWER_BYTES;
use crate::outputs::{OutputsResponse, Printed, blocking};

impl Operations {
    /// Describes a job, including each node's task counters for the job.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such job, or there is no quorum.
    pub async fn show_job(&self, caller: &Caller, given: &str) -> Result<JobAnswer, OperationError> {
        let state = self.member()?.read().await?;
        let id = super::jobs::find(&state, caller, given)?;
        self.job(&state, id).await
    }

    /// Reads the outputs of task attempts from this node's store, as many as fit into one response.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or the store cannot be read.
    pub async fn stored_outputs(&self, request: OutputsRequest) -> Result<OutputsResponse, OperationError> {
        let store = Arc::clone(&self.jobs()?.store);
        Ok(blocking(move || store.get(&request.tries, request.with_files, ANSWER_BYTES)).await?)
    }

    /// Returns the output that a running task has printed, starting at the offsets in `from`. Returns nothing if the task is
    /// not running on this node.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster.
    pub fn running_task_output(&self, job: JobId, task: u32, from: LogQuery) -> Result<Printed, OperationError> {
        Ok(self.jobs()?.tasks.printed(job, task, from).unwrap_or_default())
    }

    /// Writes a job's payload to this node's store.
    ///
    /// # Errors
    /// [`OperationError`] if the payload does not have this digest, or the store cannot be written.
    pub async fn store_payload(&self, digest: Digest, payload: Bytes) -> Result<(), OperationError> {
        if Digest::of(&payload) != digest {
            return Err(OperationError::Invalid(format!("the job's payload does not match digest {digest}")));
        }
        let store = Arc::clone(&self.jobs()?.store);
        blocking(move || store.put_payload(&payload)).await?;
        Ok(())
    }

    /// Reads a job's payload from this node's store, if it is there.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or the store cannot be read.
    pub async fn stored_payload(&self, digest: Digest) -> Result<Option<Vec<u8>>, OperationError> {
        let store = Arc::clone(&self.jobs()?.store);
        Ok(blocking(move || store.payload(digest)).await?)
    }

    /// Returns the CPUID table of images with these CPU features, if this node has or had such an image.
    ///
    /// # Errors
    /// [`OperationError`] if the node is overloaded or stopping.
    pub async fn cpuid_table(&self, features: Digest) -> Result<Option<Vec<CpuidEntry>>, OperationError> {
        Ok(self.host().run_read_only(move |service| Ok(service.cpuid_entries(features))).await?)
    }
}
