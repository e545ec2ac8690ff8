//! Remote fork workload: each child must see its parent's memory and disk as of the fork, whatever it writes afterwards.

use std::time::Duration;

use api::wire::{ForkAnswer, ForkRequest, ForkSource, KillAnswer, KillRequest, MachineAnswer, Terms, VolumeMount};
use tokio::time::timeout;

use super::templates::Template;
use super::{Failure, Workload, exec};
use crate::cluster::Cluster;

/// Timeout for a fork request. The node refuses a fork that cannot succeed long before this expires.
const FORK_TIMEOUT: Duration = Duration::from_secs(60);
const CHILDREN: u64 = 2;
/// Writes new random files to the disk and to memory, and prints their checksums.
const WRITE: &str = "set -e; for file in /e/new0 /e/new1 /e/new2 /e/new3 /dev/shm/0 /dev/shm/1 /dev/shm/2 /dev/shm/3; do \
    dd if=/dev/urandom of=$file bs=65536 count=1 conv=fsync status=none; done; md5sum /e/new* /dev/shm/[0-3]";
const READ_WRITTEN: &str = "md5sum /e/new* /dev/shm/[0-3]";
const OVERWRITE: &str = "for file in /e/* /dev/shm/[0-3]; do echo over > $file; done; sync";
/// Prints the checksums of the template's files and of the files that the parent added, without the guest's page cache.
const READ: &str = "echo 1 > /proc/sys/vm/drop_caches; md5sum /e/[0-9]* /e/new* /dev/shm/[0-3]";

impl Workload {
    /// Forks a machine on one node, lets it write, forks it onto another node, and checks that the children have all of its
    /// data.
    pub(super) async fn memory(
        &self,
        cluster: &Cluster,
        template: &Template,
        on: usize,
        then_on: usize,
    ) -> Result<(), Failure> {
        let parent = fork(cluster, on, &template.name, on).await?;
        let written = exec(cluster, on, &parent, WRITE).await?;
        let children = fork_from(cluster, on, ForkSource::Machine(parent.clone()), then_on, CHILDREN, Vec::new()).await?;
        page_out(cluster, then_on, &children[0]).await?;
        page_out(cluster, on, &parent).await?;
        if exec(cluster, on, &parent, READ_WRITTEN).await? != written {
            return Err(Failure::Violation(format!("machine {parent} read wrong bytes after it was paged out")));
        }
        exec(cluster, on, &parent, OVERWRITE).await?;
        let expected = format!("{}\n{written}", template.sums.join("\n"));
        for child in &children {
            let read = exec(cluster, then_on, child, READ).await?;
            if read != expected {
                let wrong = read.lines().zip(expected.lines()).filter(|(read, expected)| read != expected);
                let wrong: Vec<(&str, &str)> = wrong.take(3).collect();
                return Err(Failure::Violation(format!(
                    "child {child} on {} read wrong bytes; first differences (read, expected): {wrong:?}",
                    cluster.hosts[then_on].name
                )));
            }
        }
        kill(cluster, on, &[&parent]).await?;
        kill(cluster, then_on, &children.iter().map(String::as_str).collect::<Vec<_>>()).await
    }
}

async fn page_out(cluster: &Cluster, host: usize, machine: &str) -> Result<(), Failure> {
    let path = format!("/v1/machines/{machine}/page-out");
    match timeout(FORK_TIMEOUT, cluster.hosts[host].client.post::<MachineAnswer>(&path, &())).await {
        Ok(outcome) => Ok(outcome.map(drop)?),
        Err(_) => Err(Failure::Violation(format!("paging out timed out after {} s", FORK_TIMEOUT.as_secs()))),
    }
}

/// Forks one machine of a template.
pub(super) async fn fork(cluster: &Cluster, asked: usize, template: &str, on: usize) -> Result<String, Failure> {
    let mut children = fork_from(cluster, asked, ForkSource::Template(template.to_owned()), on, 1, Vec::new()).await?;
    children.pop().ok_or_else(|| Failure::Violation("a fork returned neither a machine nor an error".to_owned()))
}

/// Forks, and returns the children's IDs.
pub(super) async fn fork_from(
    cluster: &Cluster,
    asked: usize,
    from: ForkSource,
    on: usize,
    count: u64,
    volumes: Vec<VolumeMount>,
) -> Result<Vec<String>, Failure> {
    let request = ForkRequest {
        count,
        network: cluster.has_guest_networks(),
        on: Some(cluster.hosts[on].name.clone()),
        terms: Terms { volumes, ..Terms::default() },
        ..ForkRequest::of(from)
    };
    let Ok(answer) = timeout(FORK_TIMEOUT, cluster.hosts[asked].client.post::<ForkAnswer>("/v1/forks", &request)).await else {
        return Err(Failure::Violation(format!("a fork timed out after {} s", FORK_TIMEOUT.as_secs())));
    };
    let answer = answer?.value;
    if let Some(failure) = answer.failures.first() {
        return Err(Failure::Refused(format!("{}: {}", failure.code, failure.message)));
    }
    Ok(answer.children.into_iter().map(|child| child.id.to_string()).collect())
}

pub(super) async fn kill(cluster: &Cluster, asked: usize, machines: &[&str]) -> Result<(), Failure> {
    let request = KillRequest { ids: machines.iter().map(|id| (*id).to_owned()).collect(), all: false };
    let answer = cluster.hosts[asked].client.post::<KillAnswer>("/v1/machines/kill", &request).await?.value;
    match answer.failures.first() {
        Some(failure) => Err(Failure::Refused(format!("{}: {}", failure.code, failure.message))),
        None => Ok(()),
    }
}
