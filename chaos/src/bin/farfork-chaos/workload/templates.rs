//! Template workload: builds, verifies, replicates and removes templates.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use api::client::{ClientError, segment};
use api::wire::{ExplainAnswer, ImagesAnswer, RemovedAnswer};
use hyper::StatusCode;
use tokio::time::sleep;

use super::{Failure, Workload, exec, memory};
use crate::cluster::Cluster;

/// Number of templates kept between rounds.
const KEPT: usize = 2;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const BUILD_TIMEOUT: Duration = Duration::from_secs(240);
/// Warm-up script: writes files of random bytes, each the size of an extent, and their checksums.
const WARM: &str =
    "mkdir /e; i=0; while [ $i -lt 32 ]; do head -c 65536 /dev/urandom > /e/$i; i=$((i+1)); done; md5sum /e/* > /sums";

/// Returns the name prefix of a run's templates.
pub(super) fn prefix(run: &str) -> String {
    format!("chaos-{run}-")
}

#[derive(Clone, Debug)]
pub(super) struct Template {
    pub(super) name: String,
    /// The sorted `md5sum` lines of the template's files; empty until they have been read.
    pub(super) sums: Vec<String>,
}

impl Workload {
    /// Builds a template on a node.
    pub(super) async fn build(&self, cluster: &Cluster, host: usize, round: u32) -> Result<(), Failure> {
        let name = format!("{}{round}", prefix(&self.run));
        let mut build = vec!["template", "build", &name, "--memory", "64MiB", "--warm", WARM];
        build.extend(cluster.has_guest_networks().then_some("--network"));
        let output = cluster.command(host, &build, BUILD_TIMEOUT * cluster.slowness).await;
        let output = output.map_err(|error| Failure::Violation(format!("`farfork template build`: {error:#}")))?;
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr);
            let line = text.lines().find(|line| line.starts_with("error: ")).unwrap_or("no error message");
            return Err(Failure::Refused(format!("template build: {line}")));
        }
        let mut templates = self.templates.lock();
        templates.push(Template { name, sums: Vec::new() });
        Ok(())
    }

    /// Reads the checksums of new templates on every node, and checks that they agree.
    pub(super) async fn read_checksums(&self, cluster: &Cluster) -> Result<(), Failure> {
        for name in self.names(|template| template.sums.is_empty()) {
            let mut all = Vec::new();
            for host in 0..cluster.hosts.len() {
                let child = match memory::fork(cluster, host, &name, host).await {
                    Err(failure) if failure.is_of_first_release() => continue,
                    child => child?,
                };
                let text = exec(cluster, host, &child, "cat /sums").await?;
                memory::kill(cluster, host, &[&child]).await?;
                all.push(text.lines().map(str::to_owned).collect::<Vec<String>>());
            }
            if all.is_empty() || all.iter().any(|sums| *sums != all[0] || sums.len() != 32) {
                return Err(Failure::Violation(format!("template {name} is not the same on all nodes: {all:?}")));
            }
            let mut templates = self.templates.lock();
            if let Some(template) = templates.iter_mut().find(|template| template.name == name) {
                template.sums = all.swap_remove(0);
            }
        }
        Ok(())
    }

    /// Replicates all templates to all nodes: a template on a single node would be lost with that node's data.
    pub(super) async fn spread(&self, cluster: &Cluster) -> Result<(), Failure> {
        for name in self.names(|_| true) {
            for host in 0..cluster.hosts.len() {
                let child = memory::fork(cluster, host, &name, host).await?;
                memory::kill(cluster, host, &[&child]).await?;
            }
            let (began, path) = (Instant::now(), format!("/v1/explain/{}", segment(&name)));
            loop {
                let explained = cluster.hosts[0].client.get::<ExplainAnswer>(&path).await?.value;
                if explained.nodes.iter().all(|node| node.settled_percent == Some(100)) {
                    break;
                }
                if began.elapsed() > SETTLE_TIMEOUT {
                    return Err(Failure::Violation(format!(
                        "template {name} did not become fully resident on all nodes: {explained:?}"
                    )));
                }
                sleep(SETTLE_TIMEOUT / 300).await;
            }
        }
        Ok(())
    }

    /// Waits until every template is on a disk again after a data loss. Until then, a power loss would destroy the copies in
    /// the other nodes' memory.
    pub(super) async fn stored(&self, cluster: &Cluster) -> Result<(), Failure> {
        let began = Instant::now();
        loop {
            let mut missing: BTreeSet<String> = self.names(|_| true).into_iter().collect();
            for host in &cluster.hosts {
                for stored in host.client.get::<ImagesAnswer>("/v1/images").await?.value.stored {
                    missing.remove(&stored.name);
                }
            }
            if missing.is_empty() {
                return Ok(());
            }
            if began.elapsed() > SETTLE_TIMEOUT {
                return Err(Failure::Violation(format!("no node has these templates on its disk: {missing:?}")));
            }
            sleep(SETTLE_TIMEOUT / 300).await;
        }
    }

    /// Removes all templates but the newest.
    pub(super) async fn forget_old(&self, cluster: &Cluster) -> Result<(), Failure> {
        let mut names = self.names(|_| true);
        names.truncate(names.len().saturating_sub(KEPT));
        for name in names {
            remove(cluster, &name).await?;
            let mut templates = self.templates.lock();
            templates.retain(|template| template.name != name);
        }
        Ok(())
    }

    fn names(&self, which: impl Fn(&Template) -> bool) -> Vec<String> {
        let templates = self.templates.lock();
        templates.iter().filter(|template| which(template)).map(|template| template.name.clone()).collect()
    }
}

/// Removes a template if it exists.
pub(super) async fn remove(cluster: &Cluster, name: &str) -> Result<(), Failure> {
    match cluster.hosts[0].client.delete::<RemovedAnswer>(&format!("/v1/templates/{}", segment(name))).await {
        Ok(_) | Err(ClientError::Refused { status: StatusCode::NOT_FOUND, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
