//! Counts a build against its tenant's quota, and reports its start and end.

use api::wire::{ClusterEvent, ErrorBody};
use types::Tenant;
use uuid::Uuid;

use super::{OperationError, Operations};
use crate::quotas::Permit;

/// A build that does work. If it is dropped without an outcome, it is reported as cancelled.
pub(super) struct TrackedBuild {
    operations: Operations,
    /// The event that reports the end.
    last: ClusterEvent,
    _permit: Permit,
}

impl Operations {
    pub(super) async fn track_build(
        &self,
        tenant: &Tenant,
        name: String,
        is_queued: bool,
    ) -> Result<TrackedBuild, OperationError> {
        let permit = self.admit_build(tenant, is_queued).await?;
        let first =
            ClusterEvent { build: Some(Uuid::now_v7()), name: Some(name), ..ClusterEvent::new("build.started", Some(tenant)) };
        let last = ClusterEvent { kind: "build.failed".to_owned(), reason: Some("CANCELLED".to_owned()), ..first.clone() };
        self.event_log().record(first);
        Ok(TrackedBuild { operations: self.clone(), last, _permit: permit })
    }
}

impl TrackedBuild {
    /// Reports the end. The error's message is left out, since it may quote a step's output.
    pub(super) fn finish(mut self, error: Option<ErrorBody>) {
        self.last.reason = error.map(|error| error.code);
        if self.last.reason.is_none() {
            "build.finished".clone_into(&mut self.last.kind);
        }
    }
}

impl Drop for TrackedBuild {
    fn drop(&mut self) {
        self.operations.event_log().record(std::mem::take(&mut self.last));
    }
}
