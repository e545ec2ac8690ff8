//! Volume workload: one machine after another adds a file, and every later machine must read all files that were flushed.

use std::time::{Duration, Instant};

use api::wire::{ForkSource, Volume, VolumeMode, VolumeMount, VolumesAnswer};
use tokio::time::{sleep, timeout};

use super::memory::{fork_from, kill};
use super::templates::{Template, prefix};
use super::{Failure, Workload, exec};
use crate::cluster::Cluster;

/// Timeout for a volume to lose its writer and get its second copy, and for a request about it.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Adds a file and flushes it, then prints its checksum. Files that an interrupted writer has left are not listed anywhere.
const ADD: &str =
    "set -e; file=/v/$(hostname); dd if=/dev/urandom of=$file bs=20000 count=1 conv=fsync status=none; sync /v; md5sum $file";
const READ: &str = "echo 1 > /proc/sys/vm/drop_caches; find /v -type f -exec md5sum {} +";

/// The files that the volume must contain.
#[derive(Clone, Default)]
pub(super) struct Ledger {
    /// The `md5sum` line of each file whose flush was acknowledged.
    flushed: Vec<String>,
    /// Number of those that were seen to be on two nodes.
    replicated: usize,
}

fn name(run: &str) -> String {
    format!("{}volume", prefix(run))
}

async fn show(cluster: &Cluster, host: usize, run: &str) -> Result<Option<Volume>, Failure> {
    let listing = timeout(SETTLE_TIMEOUT, cluster.hosts[host].client.get::<VolumesAnswer>("/v1/volumes")).await;
    let listed = listing.map_err(|_| Failure::Violation("listing volumes timed out".to_owned()))??;
    Ok(listed.value.volumes.into_iter().find(|volume| volume.name == name(run)))
}

pub(super) async fn remove(cluster: &Cluster, run: &str) -> Result<(), Failure> {
    if let Some(volume) = show(cluster, 0, run).await? {
        cluster.hosts[0].client.delete::<Volume>(&format!("/v1/volumes/{}", volume.name)).await?;
    }
    Ok(())
}

impl Workload {
    /// Adds a file on one node and, while the writer still runs, reads the volume on another node and in a branch of that reader.
    pub(super) async fn use_volume(
        &self,
        cluster: &Cluster,
        template: &Template,
        writes_on: usize,
        reads_on: usize,
    ) -> Result<(), Failure> {
        self.kill_writer(cluster, writes_on).await?;
        let start = async |from: ForkSource, asked: usize, on: usize, mode: Option<VolumeMode>| {
            let mounts = mode.map(|mode| VolumeMount { name: name(&self.run), path: "/v".to_owned(), mode });
            let mut children = fork_from(cluster, asked, from, on, 1, Vec::from_iter(mounts)).await?;
            children.pop().ok_or_else(|| Failure::Violation("a fork returned neither a machine nor an error".to_owned()))
        };
        let from = || ForkSource::Template(template.name.clone());
        let writer = start(from(), writes_on, writes_on, Some(VolumeMode::Rw)).await?;
        let added = exec(cluster, writes_on, &writer, ADD).await?;
        self.volume.lock().flushed.push(added.trim().to_owned());
        let reader = start(from(), reads_on, reads_on, Some(VolumeMode::Cow)).await?;
        let private = exec(cluster, reads_on, &reader, ADD).await?;
        let branch = start(ForkSource::Machine(reader.clone()), reads_on, writes_on, None).await?;
        let read = exec(cluster, writes_on, &branch, READ).await?;
        let flushed = self.volume.lock().flushed.clone();
        if let Some(lost) =
            flushed.iter().map(String::as_str).chain([private.trim()]).find(|line| !read.lines().any(|read| read == *line))
        {
            return Err(Failure::Violation(format!(
                "machine {branch} does not have a file that was flushed to its volume: {lost}"
            )));
        }
        kill(cluster, reads_on, &[&reader]).await?;
        kill(cluster, writes_on, &[&writer, &branch]).await
    }

    /// Kills the machine that an interrupted step has left writing.
    async fn kill_writer(&self, cluster: &Cluster, host: usize) -> Result<(), Failure> {
        if let Some(writer) = show(cluster, host, &self.run).await?.and_then(|volume| volume.writer) {
            // It may have ended already. If it still runs, the next mount is refused.
            kill(cluster, host, &[&writer.machine.to_string()]).await.unwrap_or_default();
        }
        Ok(())
    }

    pub(super) async fn create_volume(&self, cluster: &Cluster) -> Result<(), Failure> {
        let created = cluster.command(0, &["volume", "create", &name(&self.run), "--size", "128MiB"], SETTLE_TIMEOUT).await;
        let created = created.map_err(|error| Failure::Violation(format!("`farfork volume create`: {error:#}")))?;
        if !created.status.success() {
            return Err(Failure::Refused(format!("volume create: {}", String::from_utf8_lossy(&created.stderr))));
        }

        self.settle_volume(cluster).await
    }

    /// Waits until the volume has no writer and two copies.
    pub(super) async fn settle_volume(&self, cluster: &Cluster) -> Result<(), Failure> {
        self.kill_writer(cluster, 0).await?;
        let began = Instant::now();
        loop {
            match show(cluster, 0, &self.run).await? {
                Some(volume) if volume.writer.is_none() && volume.copies.len() >= 2 => break,
                other if began.elapsed() > SETTLE_TIMEOUT => {
                    return Err(Failure::Violation(format!(
                        "the volume keeps its writer, or has fewer than 2 copies: {other:?}"
                    )));
                }
                _ => sleep(Duration::from_millis(200)).await,
            }
        }

        let mut ledger = self.volume.lock();
        ledger.replicated = ledger.flushed.len();
        Ok(())
    }

    /// After a node has lost its data, forgets the files that only this node may have had.
    pub(super) fn allow_volume_rollback(&self) {
        let ledger = &mut *self.volume.lock();
        ledger.flushed.truncate(ledger.replicated);
    }
}
