//! What can go wrong on purpose, by class; and how it is drawn, done and undone.

mod disk;
mod network;
mod process;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;

/// So long a silence has a node's tasks run elsewhere, in a new cluster: what it reports afterwards must not count.
pub(crate) const UNTIL_REPLACED_MS: u64 = 14_000;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Class {
    /// Nodes are killed, and started again
    Kill,
    /// All nodes are killed at once
    KillAll,
    /// A node is told to end, and started again
    Restart,
    /// Nodes are stopped for seconds, and go on
    Pause,
    /// The process that forks machines is killed
    Zygote,
    /// Half of a node's machines are killed
    Machines,
    /// The thread that fetches memory from other nodes panics (test builds)
    Pager,
    /// A node's wall clock is wrong (test builds)
    Clock,
    /// A node gives others wrong memory of its images (test builds)
    Lies,
    /// A node has no memory to spare
    Memory,
    /// A node is cut off from all others
    Cut,
    /// A node hears nobody, but is heard
    Deaf,
    /// A node is not heard, but hears the others
    Mute,
    /// Two nodes do not reach one another, but all others do
    Apart,
    /// Some of all datagrams are lost
    Lossy,
    /// A node is reached at a fraction of the usual rate
    Slow,
    /// A node's disk is full
    DiskFull,
    /// A node's disk does not answer for seconds
    DiskStuck,
    /// A node's disk fails every write, and what was not synced is lost
    DiskBroken,
    /// A host loses power: its node ends, and what was not synced is lost
    Power,
    /// All hosts lose power at once
    PowerAll,
    /// A node loses all of its data, and joins anew
    Wipe,
    /// A node's certificate is revoked; it joins anew
    Revoke,
}

/// What a class needs of a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Nothing,
    /// Networks that can be cut.
    Network,
    /// Data on a file system of its own.
    Disk,
    /// A program with faults built in.
    TestBuild,
}

/// One fault, as it was drawn.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Fault {
    pub(crate) class: Class,
    /// The nodes that suffer, by their place in the cluster.
    pub(crate) victims: Vec<usize>,
    pub(crate) begins_after_ms: u64,
    pub(crate) lasts_ms: u64,
    /// From 0 to 99: how bad it is, for those that have degrees.
    pub(crate) strength: u32,
}

/// What a fault has to remember until it is undone.
#[derive(Default)]
pub(crate) struct Done {
    /// For each node that suffers: its process, or what was before.
    notes: BTreeMap<usize, String>,
    /// For faults that show only in a node's log: how long that was before.
    log_lengths: BTreeMap<usize, u64>,
}

/// Those of these classes that this cluster can have; says which it cannot, and why.
pub(crate) async fn possible(classes: impl Iterator<Item = Class>, cluster: &Cluster) -> Result<Vec<Class>> {
    let mut possible = Vec::new();
    for class in classes {
        match class.impossible(cluster).await? {
            None => possible.push(class),
            Some(why) => println!("left out: {} ({why})", class.name()),
        }
    }
    ensure!(!possible.is_empty(), "none of these faults is possible here");
    Ok(possible)
}

impl Class {
    fn need(self) -> Need {
        match self {
            Self::Cut | Self::Deaf | Self::Mute | Self::Apart | Self::Lossy | Self::Slow => Need::Network,
            Self::DiskFull | Self::DiskStuck | Self::DiskBroken | Self::Power | Self::PowerAll => Need::Disk,
            Self::Pager | Self::Clock | Self::Lies => Need::TestBuild,
            _ => Need::Nothing,
        }
    }

    /// What it does, in one line.
    pub(crate) fn about(self) -> String {
        let value = self.to_possible_value().and_then(|value| value.get_help().map(ToString::to_string));
        value.unwrap_or_default()
    }

    /// As people type it.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Why this cluster cannot have it, if so.
    async fn impossible(self, cluster: &Cluster) -> Result<Option<String>> {
        Ok(match self.need() {
            Need::Nothing => None,
            Need::TestBuild => (!cluster.is_test_build).then(|| "the program is no test build".to_owned()),
            Need::Network => network::impossible(cluster).await?,
            Need::Disk => disk::impossible(cluster).await?,
        })
    }
}

impl Fault {
    /// Draws one of these classes for a cluster of `count` nodes.
    pub(crate) fn draw(dice: &mut Rng, classes: &[Class], count: usize) -> Self {
        let class = classes[dice.usize(..classes.len())];
        let mut nodes: Vec<usize> = (0..count).collect();
        dice.shuffle(&mut nodes);
        // `farfork up` begins a new cluster if the first node has lost its data.
        if matches!(class, Class::Wipe | Class::Revoke) {
            nodes.retain(|node| *node != 0);
        }
        let victims = match class {
            Class::KillAll | Class::PowerAll => count,
            Class::Lossy => count,
            Class::Apart => 2,
            Class::Kill | Class::Pause | Class::Power | Class::Lies => dice.usize(1..=2),
            _ => 1,
        };
        nodes.truncate(victims);
        // One in four goes beyond the times after which a node of a new cluster is suspected and given up.
        let lasts_ms = match class {
            Class::DiskStuck => dice.u64(300..=4000),
            Class::Kill | Class::KillAll | Class::Power | Class::PowerAll | Class::Restart | Class::Wipe | Class::Revoke => {
                dice.u64(0..=2500)
            }
            // Long enough for something to be wanted.
            Class::Slow | Class::Memory => dice.u64(2000..=8000),
            // From before a machine is forked until others have read what it wrote.
            Class::Lies => dice.u64(4000..=9000),
            Class::Pause | Class::Cut | Class::Deaf | Class::Mute if dice.u8(..4) == 0 => UNTIL_REPLACED_MS,
            _ if dice.u8(..4) == 0 => dice.u64(2500..=8000),
            _ => dice.u64(500..=2500),
        };
        // Memory that is new is read from another node once.
        let begins_after_ms = if class == Class::Lies { 0 } else { dice.u64(0..=1500) };
        Self { class, victims: nodes, begins_after_ms, lasts_ms, strength: dice.u32(..100) }
    }

    /// Does it.
    pub(crate) async fn inject(&self, cluster: &Cluster) -> Result<Done> {
        match self.class.need() {
            Need::Network => network::inject(self, cluster).await,
            Need::Disk => disk::inject(self, cluster).await,
            Need::Nothing | Need::TestBuild => process::inject(self, cluster).await,
        }
    }

    /// Whether it has harmed anything yet: a node that nobody reads from cannot lie.
    pub(crate) async fn has_struck(&self, cluster: &Cluster, done: &mut Done) -> Result<bool> {
        match self.class.need() {
            Need::Network => network::has_struck(cluster).await,
            Need::Disk => Ok(true),
            Need::Nothing | Need::TestBuild => process::has_struck(self, cluster, done).await,
        }
    }

    /// From which node to which a machine has to be forked to run into this fault, given a node that is well.
    pub(crate) fn way_into(&self, well: usize) -> (usize, usize) {
        match self.class {
            Class::Lies | Class::Memory | Class::Machines => (self.victims[0], well),
            // Two nodes of which neither leads may have nothing else to say to one another.
            Class::Apart => (self.victims[0], self.victims[1]),
            _ => (well, self.victims[0]),
        }
    }

    /// Undoes it, as far as that does not take a start of nodes; says by what one sees that it did something.
    ///
    /// # Errors
    /// Also if it did nothing.
    pub(crate) async fn undo(&self, cluster: &Cluster, done: &Done) -> Result<String> {
        match self.class.need() {
            Need::Network => network::undo(cluster).await,
            Need::Disk => disk::undo(self, cluster, done).await,
            Need::Nothing | Need::TestBuild => process::undo(self, cluster, done).await,
        }
    }

    /// Whether both can be at once without either being lost in the other, or more being lost than any cluster bears: a node
    /// that loses its data has the only copy of what others could not take meanwhile.
    pub(crate) fn goes_with(&self, other: &Self) -> bool {
        let is_of_network = |fault: &Self| fault.class.need() == Need::Network;
        let are_apart = !self.victims.iter().any(|victim| other.victims.contains(victim));
        let clash = self.loses_data() || other.loses_data() || is_of_network(self) && is_of_network(other);
        // These strike only while another node is well, which the other fault may leave none.
        let needs_two = |fault: &Self| {
            matches!(fault.class, Class::Lies | Class::Pager | Class::Deaf | Class::Slow | Class::Machines | Class::Memory)
        };
        let are_many = self.victims.len() + other.victims.len() > 2;
        are_apart && !clash && !(are_many && (needs_two(self) || needs_two(other)))
    }

    /// Whether a node comes back without anything that it had.
    pub(crate) fn loses_data(&self) -> bool {
        matches!(self.class, Class::Wipe | Class::Revoke)
    }

    /// How long it lasts.
    pub(crate) fn lasts(&self) -> Duration {
        Duration::from_millis(self.lasts_ms)
    }

    pub(crate) fn describe(&self, cluster: &Cluster) -> String {
        let names: Vec<&str> = self.victims.iter().map(|victim| cluster.hosts[*victim].name.as_str()).collect();
        let (name, lasts) = (self.class.name(), self.lasts_ms);
        format!("{name} {} for {lasts} ms, after {} ms", names.join(" "), self.begins_after_ms)
    }
}

/// Takes back whatever a fault may have left, on all hosts. Nodes that have ended are still to be started.
pub(crate) async fn restore(cluster: &Cluster) -> Result<()> {
    // What the others undo may be noted on a disk.
    disk::restore(cluster).await?;
    process::restore(cluster).await?;
    network::restore(cluster).await?;
    process::end_stopped(cluster).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_that_is_cut_is_run_into_by_a_fork_over_it() {
        let fault = Fault { victims: vec![2, 1], ..Fault::draw(&mut Rng::with_seed(0), &[Class::Apart], 3) };
        assert_eq!(fault.way_into(0), (2, 1));
    }

    #[test]
    fn the_same_seed_draws_the_same_fault_and_victims_are_nodes_of_the_cluster() {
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
