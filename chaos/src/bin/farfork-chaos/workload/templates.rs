//! Template workload: builds, verifies, replicates and removes templates.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::client::{ClientError, segment};
use api::wire::{ExplainAnswer, ImagesAnswer, RemovedAnswer};
use hyper::StatusCode;
use tokio::time::sleep;

use super::{Failure, Workload, exec, memory};
use crate::cluster::Cluster;

/// Number of templates kept between rounds.
const KEPT: usize = 2;
/// Number of nodes that must store each template.
const COPIES: usize = 2;
/// Timeout for the missing copies of templates. A node waits for up to a minute before it retries a copy that failed.
const COPY_TIMEOUT: Duration = Duration::from_secs(90);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const BUILD_TIMEOUT: Duration = Duration::from_secs(240);
/// Warm-up script: writes files of random bytes, each the size of an extent, and their checksums. Each file is synced, so that a
/// write error fails the build.
const WARM: &str = "set -e; mkdir /e; for i in $(seq 0 31); do dd if=/dev/urandom of=/e/$i bs=65536 count=1 conv=fsync status=none; \
    done; md5sum /e/* > /sums";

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
        let mut build = vec!["template", "build", &name, "--ram", "64MiB", "--warm", WARM];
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
                let child = memory::fork(cluster, host, &name, host).await?;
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

    /// Replicates all templates to the memory of all nodes, by forking them there.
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

    /// Waits until every template is in the stores of two nodes, or of one if a node runs a release without a store. Returns the
    /// nodes that store any of them.
    pub(super) async fn stored(&self, cluster: &Cluster) -> Result<BTreeSet<usize>, Failure> {
        let have_stores = cluster.all_have_stores().await.map_err(|error| Failure::Refused(format!("{error:#}")))?;
        let (began, wanted) = (Instant::now(), if have_stores { COPIES } else { 1 });
        loop {
            let mut keepers: BTreeMap<String, Vec<usize>> =
                self.names(|_| true).into_iter().map(|name| (name, Vec::new())).collect();
            for (index, host) in cluster.hosts.iter().enumerate() {
                for stored in host.client.get::<ImagesAnswer>("/v1/images").await?.value.stored {
                    keepers.entry(stored.name).and_modify(|keepers| keepers.push(index));
                }
            }
            if keepers.values().all(|keepers| keepers.len() >= wanted) {
                return Ok(keepers.into_values().flatten().collect());
            }
            if began.elapsed() > COPY_TIMEOUT {
                let copies: BTreeMap<&String, usize> = keepers.iter().map(|(name, keepers)| (name, keepers.len())).collect();
                return Err(Failure::Violation(format!("a template is stored on fewer than {wanted} nodes: {copies:?}")));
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

/// Waits until every template is in the cluster's bucket, if it has one.
pub(super) async fn uploaded(cluster: &Cluster) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        let store = cluster.store(0).await.map_err(|error| Failure::Refused(format!("{error:#}")))?;
        let bucket = store.and_then(|store| store.bucket);
        let Some(behind) = bucket.filter(|bucket| bucket.error.is_some() || !bucket.pending_templates.is_empty()) else {
            return Ok(());
        };
        if began.elapsed() > COPY_TIMEOUT {
            return Err(Failure::Violation(format!("not all templates have reached the bucket: {behind:?}")));
        }
        sleep(SETTLE_TIMEOUT / 300).await;
    }
}

/// Removes a template if it exists.
pub(super) async fn remove(cluster: &Cluster, name: &str) -> Result<(), Failure> {
    match cluster.hosts[0].client.delete::<RemovedAnswer>(&format!("/v1/templates/{}", segment(name))).await {
        Ok(_) | Err(ClientError::Refused { status: StatusCode::NOT_FOUND, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
