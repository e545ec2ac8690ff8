//! Group workload: two connected machines are branched, paused, resumed and moved. Each group must end up paused or on one node,
//! with its memory, and a failed branch must leave a whole copy or none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use api::client::{ClientError, Parsed};
use api::rules::SERVICE_LABEL;
use api::wire::{
    CopyGroupRequest, CreateNetworkRequest, ForkRequest, ForkSource, Group, MachinesAnswer, MoveRequest, Network, NetworkJoin,
    ResumeGroupRequest, Terms,
};
use tokio::time::{sleep, timeout};
use types::{MachineId, Reason};

use super::templates::{Template, prefix};
use super::{Failure, Recovery, Workload, exec};
use crate::cluster::Cluster;

const MEMBERS: usize = 2;
/// Timeout for a request. A source without a quorum waits longer than this for the decision about a move.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which an interrupted operation may continue after the cluster has recovered.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const WRITE: &str = "head -c 200000 /dev/urandom | tee /dev/shm/member | md5sum";
const READ: &str = "md5sum < /dev/shm/member";

/// The machines of the original group.
struct Original {
    network: String,
    /// Value of a label that only these machines and their copies have.
    label: String,
    ids: Vec<MachineId>,
    /// The sorted checksums of what they have written.
    sums: Vec<String>,
}

impl Workload {
    /// Takes a new group through its operations, and checks what is left once the cluster has recovered.
    pub(super) async fn use_group(
        &self,
        cluster: &Cluster,
        template: &Template,
        [from, to]: [usize; 2],
        recovery: &Recovery,
    ) -> Result<(), Failure> {
        if !cluster.has_guest_networks() {
            return Ok(());
        }

        let original = self.start_group(cluster, template, from).await?;
        let branched = branch(cluster, &original, from, to).await;
        let relocated = relocate(cluster, &original, from, to).await;

        recovery.wait().await;
        check_whole(cluster, &self.run, &original, branched.is_ok()).await?;

        // A refusal must not hide a violation.
        if let Err(Failure::Violation(_)) = relocated {
            return relocated;
        }
        branched.and(relocated)?;
        self.has_used_group.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Removes the round's groups. If the faults have interrupted their operations, repeats those on the healthy cluster.
    pub(super) async fn finish_groups(
        &self,
        cluster: &Cluster,
        template: &Template,
        hosts: [usize; 2],
        recovery: &Recovery,
    ) -> Result<(), Failure> {
        remove(cluster, &self.run).await?;
        if self.has_used_group.swap(false, Ordering::Relaxed) {
            return Ok(());
        }

        let used = self.use_group(cluster, template, hosts, recovery).await;
        self.has_used_group.store(false, Ordering::Relaxed);
        used.and(remove(cluster, &self.run).await)
    }

    async fn start_group(&self, cluster: &Cluster, template: &Template, on: usize) -> Result<Original, Failure> {
        let host = &cluster.hosts[on];
        let network = format!("{}group", prefix(&self.run));
        answer(host.client.create_network(&network, &CreateNetworkRequest { is_internal: true })).await?;

        let label = format!("member-{}", fastrand::u64(..));
        let terms = Terms {
            labels: BTreeMap::from([(SERVICE_LABEL.to_owned(), label.clone())]),
            networks: vec![NetworkJoin { name: network.clone(), aliases: Vec::new() }],
            ..Terms::default()
        };
        let request = ForkRequest::of(ForkSource::Template(template.name.clone()));
        let request = ForkRequest { count: MEMBERS as u64, on: Some(host.name.clone()), terms, ..request };
        let forked = answer(host.client.fork(&request)).await?;
        if let Some(failure) = forked.failures.first() {
            return Err(Failure::Refused(format!("{}: {}", failure.code, failure.message)));
        }

        let ids: Vec<MachineId> = forked.children.iter().map(|child| child.id).collect();
        let mut sums = Vec::new();
        for id in &ids {
            sums.push(exec(cluster, on, &id.to_string(), WRITE).await?);
        }
        sums.sort();
        Ok(Original { network, label, ids, sums })
    }
}

/// Kills a run's groups, and removes their network.
pub(super) async fn remove(cluster: &Cluster, run: &str) -> Result<(), Failure> {
    if !cluster.has_guest_networks() {
        return Ok(());
    }

    let client = &cluster.hosts[0].client;
    let began = Instant::now();
    loop {
        let networks = list(cluster, run).await?;
        let Some(network) = networks.last() else { return Ok(()) };
        let removed = if network.members.is_empty() {
            answer(client.remove_network(&network.name)).await.map(drop)
        } else {
            answer(client.kill_network(&network.name)).await.map(drop)
        };

        if began.elapsed() > SETTLE_TIMEOUT * cluster.slowness {
            return Err(Failure::Violation(format!("network {} cannot be removed: {removed:?}", network.name)));
        }
        if removed.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn branch(cluster: &Cluster, original: &Original, from: usize, to: usize) -> Result<(), Failure> {
    let request = CopyGroupRequest { count: 1, on: Some(cluster.hosts[to].name.clone()) };
    let branched = answer(cluster.hosts[from].client.branch_network(&original.network, &request)).await?;
    let [copy] = branched.copies.as_slice() else {
        return Err(Failure::Violation(format!("a branch of a group returned {} copies", branched.copies.len())));
    };
    check_members(cluster, to, original, copy).await
}

/// Pauses the group, resumes it on its node, and moves it to another.
async fn relocate(cluster: &Cluster, original: &Original, from: usize, to: usize) -> Result<(), Failure> {
    let client = &cluster.hosts[to].client;
    answer(client.pause_network(&original.network)).await?;

    let request = ResumeGroupRequest { on: Some(cluster.hosts[from].name.clone()) };
    let mut group = answer(client.resume_network(&original.network, &request)).await?;

    if from != to {
        let request = MoveRequest { to: Some(cluster.hosts[to].name.clone()) };
        group = answer(client.move_network(&original.network, &request)).await?;
    }
    check_members(cluster, to, original, &group).await
}

/// Checks that a group, or its copy, has the memory of the original's machines.
async fn check_members(cluster: &Cluster, asked: usize, original: &Original, group: &Group) -> Result<(), Failure> {
    if group.members.len() < MEMBERS {
        // This is right only if a fault has ended a machine before the operation.
        for id in &original.ids {
            exec(cluster, asked, &id.to_string(), "true").await?;
        }
        return Err(Failure::Violation(format!("an operation on a group has left out a machine: {group:?}")));
    }

    let mut sums = Vec::new();
    for member in &group.members {
        sums.push(exec(cluster, asked, &member.machine.to_string(), READ).await?);
    }
    sums.sort();
    if sums != original.sums {
        return Err(Failure::Violation(format!("the machines of network {} read wrong bytes", group.network)));
    }
    Ok(())
}

/// Waits until no group is split or partial. A copy that was seen whole, as with `is_branched`, may have lost a machine since.
async fn check_whole(cluster: &Cluster, run: &str, original: &Original, is_branched: bool) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        let networks = list(cluster, run).await?;
        let is_partial = |network: &&Network| network.name != original.network && network.members.len() != MEMBERS;
        let problem = if let Some(split) = networks.iter().find(|network| is_split(network)) {
            format!("a group is on several nodes, or partly paused: {split:?}")
        } else if let Some(partial) = networks.iter().find(is_partial)
            && !is_branched
            && !has_lost_a_machine(cluster, original).await?
        {
            format!("a failed branch has left a partial copy: {partial:?}")
        } else {
            return Ok(());
        };

        if began.elapsed() > SETTLE_TIMEOUT * cluster.slowness {
            return Err(Failure::Violation(problem));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_split(network: &Network) -> bool {
    let nodes: BTreeSet<_> = network.members.iter().map(|member| member.node).collect();
    nodes.len() > 1
}

/// Returns whether a fault has ended one of the original's machines or of their copies.
async fn has_lost_a_machine(cluster: &Cluster, original: &Original) -> Result<bool, Failure> {
    let ended = answer(cluster.hosts[0].client.get::<MachinesAnswer>("/v1/machines?state=ended")).await?.machines;
    let own = ended.iter().filter(|machine| machine.labels.get(SERVICE_LABEL) == Some(&original.label));
    Ok(own.filter_map(|machine| machine.ended.as_ref()).any(|ended| ended.reason != Reason::Killed.code()))
}

/// Lists a run's network, followed by its copies.
async fn list(cluster: &Cluster, run: &str) -> Result<Vec<Network>, Failure> {
    let mut networks = answer(cluster.hosts[0].client.networks()).await?.networks;
    networks.retain(|network| network.name.starts_with(&prefix(run)));
    Ok(networks)
}

async fn answer<T>(request: impl Future<Output = Result<Parsed<T>, ClientError>>) -> Result<T, Failure> {
    match timeout(REQUEST_TIMEOUT, request).await {
        Ok(response) => Ok(response?.value),
        Err(_) => Err(Failure::Refused("a request about a group timed out".to_owned())),
    }
}
