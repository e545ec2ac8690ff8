//! Counts a build against its tenant's quota, and reports its start and end.

use std::sync::Arc;

use api::wire::{ClusterEvent, ErrorBody};
use membership::OperationError;
use tenants::accounts::Permit;
use types::Tenant;
use uuid::Uuid;

use crate::Builds;

/// A build that does work. If it is dropped without an outcome, it is reported as cancelled.
pub(crate) struct TrackedBuild {
    builds: Arc<Builds>,
    /// The event that reports the end.
    last: ClusterEvent,
    _permit: Permit,
}

impl Builds {
    pub(crate) async fn track_build(
        self: &Arc<Self>,
        tenant: &Tenant,
        name: String,
        is_queued: bool,
    ) -> Result<TrackedBuild, OperationError> {
        let permit = self.quotas.admit_build(tenant, is_queued).await?;
        let first =
            ClusterEvent { build: Some(Uuid::now_v7()), name: Some(name), ..ClusterEvent::new("build.started", Some(tenant)) };
        let last = ClusterEvent { kind: "build.failed".to_owned(), reason: Some("CANCELLED".to_owned()), ..first.clone() };
        self.local.event_log().record(first);
        Ok(TrackedBuild { builds: Arc::clone(self), last, _permit: permit })
    }
}

impl TrackedBuild {
    /// Reports the end. The error's message is left out, since it may quote a step's output.
    pub(crate) fn finish(mut self, error: Option<ErrorBody>) {
        self.last.reason = error.map(|error| error.code);
        if self.last.reason.is_none() {
            "build.finished".clone_into(&mut self.last.kind);
        }
    }
}

impl Drop for TrackedBuild {
    fn drop(&mut self) {
        self.builds.local.event_log().record(std::mem::take(&mut self.last));
    }
}
