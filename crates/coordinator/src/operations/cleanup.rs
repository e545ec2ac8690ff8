//! Background tasks that free what nothing refers to any more: outputs of removed jobs, and images that only this node knows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::leader::UNNEEDED_AFTER;
use control::state::{ImageKey, Job, JobId, Work};
use types::Digest;

use super::Operations;
use crate::jobs::results::blocking;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How often the store is searched although no job was seen to go: outputs may arrive after their job was removed.
const SEARCH_EVERY: Duration = Duration::from_secs(30);
/// How long an unused image is kept when the node is short of memory.
const TIGHT_GRACE: Duration = Duration::from_secs(3);

impl Operations {
    /// Deletes the outputs of jobs as soon as they are removed, until the runtime ends.
    pub(super) async fn remove_outputs(self) {
        let (Ok(member), Ok(jobs)) = (self.member(), self.jobs()) else { return };
        let (mut last_jobs, mut last_payloads) = (BTreeSet::<JobId>::new(), BTreeSet::<Digest>::new());
        let mut searched = Instant::now();
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            let state = member.consensus.stale();
            let payloads: BTreeSet<Digest> = state.jobs.values().filter_map(payload_of).collect();
            last_payloads.difference(&payloads).for_each(|digest| jobs.store.release_payload(*digest, Instant::now()));
            last_payloads = payloads;
            let is_job_removed = last_jobs.iter().any(|job| !state.jobs.contains_key(job));
            last_jobs = state.jobs.keys().copied().collect();
            if !is_job_removed && searched.elapsed() < SEARCH_EVERY {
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

    /// Frees images that forks and branches have left, until the runtime ends. The leader sees to those that the cluster knows.
    pub(super) async fn free_unused_images(self) {
        let Ok(member) = self.member() else { return };
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            let member = Arc::clone(member);
            let freeing = self.host().work(move |service| {
                let state = member.consensus.stale();
                let is_the_clusters = |key: &ImageKey| {
                    member.claims.contains(key)
                        || state.images.get(key).is_some_and(|image| image.holders.contains_key(&member.node()))
                };
                let grace = if service.machines().memory_use().is_tight() { TIGHT_GRACE } else { UNNEEDED_AFTER };
                service.images().free_unused(Instant::now(), grace, is_the_clusters)
            });
            if let Err(error) = freeing.await {
                tracing::debug!(%error, "cannot free unused images");
            }
        }
    }
}

/// The job's payload, if that is on nodes' disks.
fn payload_of(job: &Job) -> Option<Digest> {
    match job.spec.work {
        Work::Kept(digest) => Some(digest),
        Work::Here(_) => None,
    }
}
