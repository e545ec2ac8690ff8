//! The kinds of fault, and how faults are chosen at random, injected and undone.

mod disk;
mod network;
mod process;
mod store;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;

/// Duration of an outage that is long enough for a temporary cluster to reassign the node's tasks. The cluster must then ignore
/// that node's late reports about them.
pub(crate) const UNTIL_REPLACED_MS: u64 = 14_000;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Class {
    /// Nodes are killed and restarted
    Kill,
    /// All nodes are killed at once
    KillAll,
    /// A node is stopped with SIGTERM and restarted
    Restart,
    /// Nodes are paused with SIGSTOP for seconds
    Pause,
    /// The zygote, which forks a node's machines, is killed
    Zygote,
    /// Half of a node's machines are killed
    Machines,
    /// The thread that fetches memory from other nodes panics (test builds)
    Pager,
    /// A node's wall clock is wrong (test builds)
    Clock,
    /// A node serves corrupt image memory to other nodes (test builds)
    Lies,
    /// A node runs out of memory
    Memory,
    /// A node is partitioned from all others
    Cut,
    /// A node can send, but receives nothing
    Deaf,
    /// A node can receive, but all that it sends is lost
    Mute,
    /// The link between two nodes is cut; all other links work
    Apart,
    /// A share of all datagrams is lost
    Lossy,
    /// A node's incoming traffic is rate-limited
    Slow,
    /// A node's disk is full
    DiskFull,
    /// Every write to a node's disk waits for up to half a second
    DiskSlow,
    /// A node's disk hangs for seconds
    DiskStuck,
    /// A node's disk fails every write, and unsynced data is lost
    DiskBroken,
    /// A host loses power: its node is killed, and unsynced data is lost
    Power,
    /// All hosts lose power at once
    PowerAll,
    /// Bytes in the packs of a node's store are overwritten
    PackCorrupt,
    /// A node is killed while it collects the garbage of its store
    KillInGc,
    /// The bucket is unreachable, while a template is built
    BucketDown,
    /// The bucket returns wrong data, to a node whose packs are corrupt
    BucketLies,
    /// A node loses all of its data and rejoins
    Wipe,
    /// A node's certificate is revoked, and the node rejoins
    Revoke,
}

/// Prerequisite of a fault class.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Nothing,
    /// Each host has its own network, so that links can be cut.
    Network,
    /// A separate file system for each node's data.
    Disk,
    /// A store on every node.
    Store,
    /// A test build of the program.
    TestBuild,
}

/// A randomly drawn fault.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Fault {
    pub(crate) class: Class,
    /// Indexes of the affected nodes.
    pub(crate) victims: Vec<usize>,
    pub(crate) begins_after_ms: u64,
    pub(crate) lasts_ms: u64,
    /// Severity of the fault from 0 to 99. Only some fault classes use it.
    pub(crate) strength: u32,
}

/// State of an injected fault, kept until it is undone.
#[derive(Default)]
pub(crate) struct Injected {
    /// For each affected node, by index: a PID, or the output of the script that injected the fault.
    notes: BTreeMap<usize, String>,
    /// For faults that show only in a node's log: the log's length before the fault.
    log_lengths: BTreeMap<usize, u64>,
}

/// Returns the classes that this cluster supports, and prints why the others are skipped.
pub(crate) async fn possible(classes: impl Iterator<Item = Class>, cluster: &Cluster) -> Result<Vec<Class>> {
    let mut possible = Vec::new();
    for class in classes {
        match class.why_unsupported(cluster).await? {
            None => possible.push(class),
            Some(why) => println!("skipped: {} ({why})", class.name()),
        }
    }
    ensure!(!possible.is_empty(), "this cluster supports none of the selected faults");
    Ok(possible)
}

impl Class {
    fn need(self) -> Need {
        match self {
            Self::Cut | Self::Deaf | Self::Mute | Self::Apart | Self::Lossy | Self::Slow => Need::Network,
            Self::DiskFull | Self::DiskSlow | Self::DiskStuck | Self::DiskBroken | Self::Power | Self::PowerAll => Need::Disk,
            Self::PackCorrupt | Self::KillInGc | Self::BucketDown | Self::BucketLies => Need::Store,
            Self::Pager | Self::Clock | Self::Lies => Need::TestBuild,
            _ => Need::Nothing,
        }
    }

    /// Returns a one-line description.
    pub(crate) fn about(self) -> String {
        let value = self.to_possible_value().and_then(|value| value.get_help().map(ToString::to_string));
        value.unwrap_or_default()
    }

    /// Returns the name used on the command line.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Returns the reason why this cluster does not support the class, if any.
    async fn why_unsupported(self, cluster: &Cluster) -> Result<Option<String>> {
        Ok(match self.need() {
            Need::Nothing => None,
            Need::TestBuild => (!cluster.is_test_build).then(|| "the program is not a test build".to_owned()),
            Need::Network => network::why_unsupported(cluster).await?,
            Need::Store => store::why_unsupported(self, cluster).await?,
            Need::Disk => disk::why_unsupported(cluster).await?,
        })
    }
}

impl Fault {
    /// Chooses a random fault from `classes` for a cluster of `count` nodes.
    pub(crate) fn draw(rng: &mut Rng, classes: &[Class], count: usize) -> Self {
        let class = classes[rng.usize(..classes.len())];
        let mut nodes: Vec<usize> = (0..count).collect();
        rng.shuffle(&mut nodes);
        // Spare the first node: `farfork up` creates a new cluster if that node has lost its data.
        if matches!(class, Class::Wipe | Class::Revoke) {
            nodes.retain(|node| *node != 0);
        }
        let victims = match class {
            Class::KillAll | Class::PowerAll => count,
            Class::Lossy => count,
            Class::Apart => 2,
            Class::Kill | Class::Pause | Class::Power | Class::Lies => rng.usize(1..=2),
            _ => 1,
        };
        nodes.truncate(victims);
        // One fault in four outlasts the timeouts after which a temporary cluster suspects a node and declares it lost.
        let lasts_ms = match class {
            Class::DiskStuck => rng.u64(300..=4000),
            Class::Kill | Class::KillAll | Class::Power | Class::PowerAll | Class::Restart | Class::Wipe | Class::Revoke => {
                rng.u64(0..=2500)
            }
            // These faults must last long enough for the workload to need the bandwidth or memory that they restrict.
            Class::Slow | Class::DiskSlow | Class::Memory | Class::BucketDown => rng.u64(2000..=8000),
            // The fault must last long enough to fork a machine, let it write, and have other nodes read that memory.
            Class::Lies => rng.u64(4000..=9000),
            Class::Pause | Class::Cut | Class::Deaf | Class::Mute if rng.u8(..4) == 0 => UNTIL_REPLACED_MS,
            _ if rng.u8(..4) == 0 => rng.u64(2500..=8000),
            _ => rng.u64(500..=2500),
        };
        // Start serving corrupt memory (`Lies`) without delay, because other nodes read newly written memory only once.
        let begins_after_ms = if class == Class::Lies { 0 } else { rng.u64(0..=1500) };
        Self { class, victims: nodes, begins_after_ms, lasts_ms, strength: rng.u32(..100) }
    }

    /// Injects the fault.
    pub(crate) async fn inject(&self, cluster: &Cluster) -> Result<Injected> {
        match self.class.need() {
            Need::Network => network::inject(self, cluster).await,
            Need::Store => store::inject(self, cluster).await,
            Need::Disk => disk::inject(self, cluster).await,
            Need::Nothing | Need::TestBuild => process::inject(self, cluster).await,
        }
    }

    /// Whether the fault has had an effect yet. For example, a node cannot serve corrupt memory until another node reads from
    /// it.
    pub(crate) async fn has_taken_effect(&self, cluster: &Cluster, done: &mut Injected) -> Result<bool> {
        match self.class.need() {
            Need::Network => network::has_taken_effect(cluster).await,
            Need::Store => store::has_taken_effect(self, cluster, done).await,
            Need::Disk => Ok(true),
            Need::Nothing | Need::TestBuild => process::has_taken_effect(self, cluster, done).await,
        }
    }

    /// Returns the source and target node of a fork that this fault would affect. `healthy` is a node without a fault.
    pub(crate) fn fork_route(&self, healthy: usize) -> (usize, usize) {
        match self.class {
            Class::Lies | Class::Memory | Class::Machines => (self.victims[0], healthy),
            // Fork between the two nodes whose link is cut: if both are Raft followers, they may exchange no other traffic.
            Class::Apart => (self.victims[0], self.victims[1]),
            _ => (healthy, self.victims[0]),
        }
    }

    /// Undoes the fault, except for restarting nodes. Returns the evidence that the fault had an effect.
    ///
    /// # Errors
    /// If undoing fails, or if the fault had no effect.
    pub(crate) async fn undo(&self, cluster: &Cluster, done: &Injected) -> Result<String> {
        match self.class.need() {
            Need::Network => network::undo(cluster).await,
            Need::Store => store::undo(self, cluster, done).await,
            Need::Disk => disk::undo(self, cluster, done).await,
            Need::Nothing | Need::TestBuild => process::undo(self, cluster, done).await,
        }
    }

    /// Whether both faults can run at once. Neither may mask the other, and the cluster must be able to survive both. Data loss
    /// and store faults are never combined with another fault, which could make the other copy of the data unreachable.
    pub(crate) fn is_compatible_with(&self, other: &Self) -> bool {
        let is_of_network = |fault: &Self| fault.class.need() == Need::Network;
        let are_apart = !self.victims.iter().any(|victim| other.victims.contains(victim));
        let is_alone = |fault: &Self| fault.loses_data() || fault.class.need() == Need::Store;
        let clash = is_alone(self) || is_alone(other) || is_of_network(self) && is_of_network(other);
        // These faults take effect only while another node is healthy, and a second fault may leave none.
        let needs_two = |fault: &Self| {
            matches!(fault.class, Class::Lies | Class::Pager | Class::Deaf | Class::Slow | Class::Machines | Class::Memory)
        };
        let are_many = self.victims.len() + other.victims.len() > 2;
        are_apart && !clash && !(are_many && (needs_two(self) || needs_two(other)))
    }

    /// Whether the affected node loses all of its data.
    pub(crate) fn loses_data(&self) -> bool {
        matches!(self.class, Class::Wipe | Class::Revoke)
    }

    /// Whether data in the affected node's store is overwritten.
    pub(crate) fn corrupts_packs(&self) -> bool {
        matches!(self.class, Class::PackCorrupt | Class::BucketLies)
    }

    /// Whether [`Self::inject`] returns only after the fault's duration.
    pub(crate) fn lasts_while_injected(&self) -> bool {
        matches!(self.class, Class::Clock | Class::DiskSlow)
    }

    /// Returns the fault's duration.
    pub(crate) fn lasts(&self) -> Duration {
        Duration::from_millis(self.lasts_ms)
    }

    pub(crate) fn describe(&self, cluster: &Cluster) -> String {
        let names: Vec<&str> = self.victims.iter().map(|victim| cluster.hosts[*victim].name.as_str()).collect();
        let (name, lasts) = (self.class.name(), self.lasts_ms);
        format!("{name} {} for {lasts} ms, after {} ms", names.join(" "), self.begins_after_ms)
    }
}

/// Undoes any effects of earlier faults that remain on any host. The caller must restart the nodes that have exited.
pub(crate) async fn restore(cluster: &Cluster) -> Result<()> {
    // Restore the disks first, because the other steps may read saved settings from them.
    disk::restore(cluster).await?;
    store::restore(cluster);
    process::restore(cluster).await?;
    network::restore(cluster).await?;
    process::stop_failed_nodes(cluster).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fork_over_a_cut_link_hits_the_fault() {
        let fault = Fault { victims: vec![2, 1], ..Fault::draw(&mut Rng::with_seed(0), &[Class::Apart], 3) };
        assert_eq!(fault.fork_route(0), (2, 1));
    }

    #[test]
    fn faults_are_deterministic_and_victims_are_valid() {
        for seed in 0..2000 {
            let draw = || Fault::draw(&mut Rng::with_seed(seed), Class::value_variants(), 3);
            let fault = draw();
            assert_eq!(format!("{fault:?}"), format!("{:?}", draw()));
            assert!(!fault.victims.is_empty() && fault.victims.iter().all(|victim| *victim < 3), "{fault:?}");
            let loses_data = matches!(fault.class, Class::Wipe | Class::Revoke);
            assert!(!loses_data || !fault.victims.contains(&0), "{fault:?}");
        }
    }
}
