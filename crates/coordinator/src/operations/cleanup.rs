//! Background tasks that free unused data: the outputs of removed jobs, unused images that are not registered with the
//! cluster, and spare copies of its images.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::copies::Copies;
use control::leader::UNNEEDED_TIMEOUT;
use control::state::{ImageKey, Job, JobId, Work};
use types::Digest;

use super::Operations;
use crate::outputs::blocking;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the store is scanned for outputs of removed jobs even if no job was just removed. This is needed because
/// outputs may arrive after their job's removal.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);
/// How long an unused image is kept when the node is short of memory or disk space.
const SHORTAGE_GRACE: Duration = Duration::from_secs(3);

impl Operations {
    /// Deletes the outputs of jobs as soon as the jobs are removed, until the runtime shuts down.
    pub(super) async fn remove_outputs(self) {
        let (Ok(member), Ok(jobs)) = (self.member(), self.jobs()) else { return };
        let (mut last_jobs, mut last_payloads) = (BTreeSet::<JobId>::new(), BTreeSet::<Digest>::new());
        let mut searched = Instant::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let state = member.consensus.stale();
            // The replica of a node that was repaired has no jobs until it has caught up.
            if !member.is_registered(&state) {
                continue;
            }
            let payloads: BTreeSet<Digest> = state.jobs.values().filter_map(payload_of).collect();
            last_payloads.difference(&payloads).for_each(|digest| jobs.store.release_payload(*digest, Instant::now()));
            last_payloads = payloads;
            let is_job_removed = last_jobs.iter().any(|job| !state.jobs.contains_key(job));
            last_jobs = state.jobs.keys().copied().collect();
            if !is_job_removed && searched.elapsed() < SEARCH_INTERVAL {
                continue;
            }
            let (store, known, epoch) = (Arc::clone(&jobs.store), last_jobs.clone(), state.epoch);
            match blocking(move || store.remove_outputs(&known, epoch)).await {
                Ok(0) => {}
                Ok(count) => tracing::info!(jobs = count, "deleted the outputs of removed jobs"),
                Err(error) => tracing::warn!(%error, remedy = error.remedy(), "cannot delete the outputs of removed jobs"),
            }
            searched = Instant::now();
        }
    }

    /// Frees images left over from forks and branches, until the runtime shuts down. Images that are registered with the
    /// cluster are released by the leader. Only if the store is short of space does this node drop those that it merely caches;
    /// the reconciler then reports them as gone.
    pub(super) async fn free_unused_images(self) {
        let Ok(member) = self.member() else { return };
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let member = Arc::clone(member);
            let freeing = self.host().work(move |service| {
                let state = member.consensus.stale();
                let (copies, own) = (Copies::of(&state), member.node());
                let is_disk_short = service.images().store().is_some_and(|store| store.is_short_of_space());
                let is_kept = |key: &ImageKey| {
                    let is_held = state.images.get(key).is_some_and(|image| image.holders.contains_key(&own));
                    member.claims.contains(key) || is_held && !(is_disk_short && copies.is_spare(key, own))
                };
                let is_short = is_disk_short || service.machines().memory_use().is_tight();
                service.images().free_unused(Instant::now(), if is_short { SHORTAGE_GRACE } else { UNNEEDED_TIMEOUT }, is_kept)
            });
            if let Err(error) = freeing.await {
                tracing::debug!(%error, "cannot free unused images");
            }
        }
    }
}

/// Returns the digest of the job's payload, if that is stored on nodes' disks.
fn payload_of(job: &Job) -> Option<Digest> {
    match job.spec.work {
        Work::Kept(digest) => Some(digest),
        Work::Here(_) => None,
    }
}
