//! Nodes, their resources, and join tokens.

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};
use types::profile::{ForeignCpu, rates_agree};
use types::{CpuProfile, Digest, Epoch, Name, NodeId};

use crate::clock::Tick;

/// Label for a node's CPU backend: `kvm` (the default) or `soft`.
pub const CPU: &str = "cpu";
/// Value of the [`CPU`] label for the software CPU.
pub const IN_SOFTWARE: &str = "soft";
/// Name of the label that a KVM node has if it can also provide the portable CPU model (x86-64-v2). The label's value is the
/// first 16 hex digits of that model's CPUID digest.
pub const PORTABLE_CPU: &str = "x86-64-v2";
/// Name of the label that lists the CPU profiles that a node supports besides its own. [`extra_cpus_label`] builds the value.
pub const EXTRA_CPUS: &str = "cpus-of-images";
/// The label with the version of farfork that a node runs.
pub const VERSION: &str = "farfork-version";
/// Label with the number of nodes that should keep each template on disk.
pub const TEMPLATE_COPIES: &str = "farfork-template-copies";
/// Label with the approximate number of bytes by which a node's store may still grow.
pub const STORE_FREE: &str = "farfork-store-free";
/// Label of a node without userfaultfd, which fetches a whole image before it forks the image.
pub const FETCHES_FIRST: &str = "farfork-fetches-first";
/// Prefix of the labels for images that a node has just failed to open. The value is the cause.
const OPEN_FAILED: &str = "farfork-open-failed.";

/// Name of the label that gives a node's zone. Nodes in the same zone are close to each other in the network.
pub const ZONE: &str = "zone";
/// Label with the CPU time that each vCPU counts for, in thousandths of a CPU; 1 without it.
pub const VCPU_MILLIS: &str = "farfork-vcpu-millis";

/// One host of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Properties reported by the node.
    pub facts: NodeFacts,
    /// Liveness, as determined by heartbeats.
    pub life: Life,
    /// Current incarnation, incremented at each start. Reports from earlier incarnations are refused.
    pub incarnation: u64,
    /// When the node registered with its current incarnation.
    pub registered: Tick,
    /// Raft role.
    pub role: Role,
    /// Whether the node is cordoned: nothing new is placed on it.
    pub is_cordoned: bool,
    /// Whether the node is being drained: nothing new is placed on it, and its work and images move elsewhere.
    pub is_draining: bool,
    /// The node's capacity lease, if any.
    pub lease: Option<CapacityLease>,
    /// Resources used by the node's machines that do not run job tasks, as last reported.
    pub local: Resources,
}

/// Properties that a node reports when it registers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// Display name.
    pub name: Name,
    /// The address at which other nodes reach this node.
    pub address: SocketAddr,
    /// CPU profile, which determines the images that the node can run.
    pub profile: CpuProfile,
    /// Labels for placement: `zone`, and any that the administrator sets.
    pub labels: BTreeMap<String, String>,
    /// The resources that the node offers to machines.
    pub capacity: Resources,
}

impl NodeFacts {
    /// Checks that this node can run images created on the given CPU, either natively or as an additional supported profile.
    ///
    /// # Errors
    /// [`ForeignCpu`] says what differs.
    pub fn check_runs(&self, image: &CpuProfile) -> Result<(), ForeignCpu> {
        let is_portable = image.is_software() && self.labels.get(PORTABLE_CPU) == Some(&portable_label(image));
        if is_portable {
            return Ok(());
        }
        // Parse the `EXTRA_CPUS` label last: this check runs for every node in every placement, and few checks need the label.
        image.check_resumable_on(&self.profile).or_else(|foreign| {
            let is_further = self.labels.get(EXTRA_CPUS).is_some_and(|further| lists(further, image));
            if is_further { Ok(()) } else { Err(foreign) }
        })
    }
}

/// Returns the name of the label that says why a node has just failed to open an image.
#[must_use]
pub fn open_failed_label(image: Digest) -> String {
    format!("{OPEN_FAILED}{:.16}", image.to_string())
}

/// Builds the value of [`EXTRA_CPUS`] for a node that supports these CPUs.
#[must_use]
pub fn extra_cpus_label(cpus: &[CpuProfile]) -> String {
    let each: BTreeSet<String> = cpus.iter().map(|cpu| format!("{}@{}", portable_label(cpu), cpu.tsc_khz)).collect();
    each.into_iter().collect::<Vec<_>>().join(",")
}

/// Returns whether `cpu` is listed in `label`, a value built by [`extra_cpus_label`].
fn lists(label: &str, cpu: &CpuProfile) -> bool {
    let wanted = portable_label(cpu);
    let mut rates = label.split(',').filter_map(|each| each.strip_prefix(wanted.as_str())?.strip_prefix('@')?.parse().ok());
    rates.any(|khz| rates_agree(khz, cpu.tsc_khz))
}

/// Builds the value of [`PORTABLE_CPU`] for a node that supports this CPU.
#[must_use]
pub fn portable_label(portable: &CpuProfile) -> String {
    portable.cpuid.to_string()[..16].to_owned()
}

/// Liveness of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Life {
    /// Heartbeats are arriving.
    Up,
    /// The node has missed heartbeats for some seconds. No new work is placed on it.
    Suspect,
    /// The node was declared lost. Its tasks are rescheduled and its reports are refused.
    Lost,
}

/// A node's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// A voting member, counted in the quorum.
    Voter,
    /// A non-voting member that replicates the log.
    Learner,
}

/// A token that lets one node join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Name of the node that may use the token.
    pub name: Name,
    /// The role that the node will have.
    pub role: Role,
    /// When the token expires.
    pub until: Tick,
    /// The node that has redeemed the token, and the digest of that node's key. The same node may redeem the token again.
    pub used_by: Option<(NodeId, Digest)>,
}

/// The replacement of a node that lost its log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    /// The node's new id.
    pub by: NodeId,
    /// Digest of the node's key. The request may be retried with the same key.
    pub proven: Digest,
    /// The old node's role, which the new node inherits.
    pub role: Role,
    /// Whether the old node was cordoned. The new node inherits this when it registers.
    pub is_cordoned: bool,
    /// Whether the old node was draining. The new node inherits this when it registers.
    pub is_draining: bool,
}

/// A capacity lease: a node's right to start machines without asking the leader, for a limited time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapacityLease {
    /// The epoch in which the lease was granted. A request to return a lease ends this lease only if it names this epoch.
    pub epoch: Epoch,
    /// The resources that the node may use under the lease.
    pub resources: Resources,
    /// Resources that the node's machines, other than job tasks, used when the lease was granted. Only usage above this amount
    /// counts against the lease.
    pub base: Resources,
    /// When the lease expires.
    pub until: Tick,
}

/// An amount of node resources: memory, CPU time and a number of machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Resources {
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// CPU time, in thousandths of a CPU.
    pub cpu_millis: u64,
    /// The number of machines.
    pub machines: u64,
}

impl Resources {
    /// Returns this amount multiplied by `count`.
    #[must_use]
    pub fn times(self, count: u64) -> Self {
        Self {
            memory_bytes: self.memory_bytes.saturating_mul(count),
            cpu_millis: self.cpu_millis.saturating_mul(count),
            machines: self.machines.saturating_mul(count),
        }
    }

    /// Subtracts `taken`, saturating at zero.
    #[must_use]
    pub fn less(self, taken: Self) -> Self {
        Self {
            memory_bytes: self.memory_bytes.saturating_sub(taken.memory_bytes),
            cpu_millis: self.cpu_millis.saturating_sub(taken.cpu_millis),
            machines: self.machines.saturating_sub(taken.machines),
        }
    }

    /// Returns the larger of the two amounts for each resource.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            memory_bytes: self.memory_bytes.max(other.memory_bytes),
            cpu_millis: self.cpu_millis.max(other.cpu_millis),
            machines: self.machines.max(other.machines),
        }
    }

    /// Returns whether this amount fits into `other` for every resource.
    #[must_use]
    pub fn fits(self, other: Self) -> bool {
        self.memory_bytes <= other.memory_bytes && self.cpu_millis <= other.cpu_millis && self.machines <= other.machines
    }

    /// Returns how many times `each` fits into this amount.
    #[must_use]
    pub fn holds(self, each: Self) -> u64 {
        let of = |all: u64, one: u64| all.checked_div(one).unwrap_or(u64::MAX);
        of(self.memory_bytes, each.memory_bytes).min(of(self.cpu_millis, each.cpu_millis)).min(of(self.machines, each.machines))
    }
}

impl std::iter::Sum for Resources {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        let mut total = Self::default();
        parts.for_each(|part| total += part);
        total
    }
}

impl AddAssign for Resources {
    fn add_assign(&mut self, more: Self) {
        self.memory_bytes = self.memory_bytes.saturating_add(more.memory_bytes);
        self.cpu_millis = self.cpu_millis.saturating_add(more.cpu_millis);
        self.machines = self.machines.saturating_add(more.machines);
    }
}

impl Node {
    /// Returns the resources of the node's capacity lease, or zero if it has no lease.
    #[must_use]
    pub fn leased(&self) -> Resources {
        self.lease.map_or(Resources::default(), |lease| lease.resources)
    }

    /// Returns the resources reserved for the node's machines that do not run job tasks. This is their current usage or the
    /// most that the capacity lease allows (`base` plus `resources`), whichever is larger.
    #[must_use]
    pub fn own(&self) -> Resources {
        let mut leased = self.lease.map_or(Resources::default(), |lease| lease.base);
        leased += self.leased();
        self.local.max(leased)
    }

    /// Returns the node's zone. Nodes without the label are in the zone with the empty name.
    #[must_use]
    pub fn zone(&self) -> &str {
        self.facts.labels.get(ZONE).map_or("", String::as_str)
    }

    /// Returns whether the node uses the software CPU, which is slower for compute-bound programs.
    #[must_use]
    pub fn runs_in_software(&self) -> bool {
        self.facts.labels.get(CPU).is_some_and(|cpu| cpu == IN_SOFTWARE)
    }

    /// Returns the node's setting for the number of copies of each template.
    #[must_use]
    pub fn template_copies(&self) -> Option<usize> {
        self.facts.labels.get(TEMPLATE_COPIES)?.parse().ok()
    }

    /// Returns whether the node's store has room for this many more bytes. `true` if the node does not report its free space.
    #[must_use]
    pub fn has_disk_space(&self, bytes: u64) -> bool {
        self.facts.labels.get(STORE_FREE).and_then(|free| free.parse::<u64>().ok()).is_none_or(|free| free >= bytes)
    }

    /// Returns whether new work may be placed on the node.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.life == Life::Up && !self.is_cordoned && !self.is_draining
    }

    /// Returns whether the node is shutting down in order, or has done so. It then reports more CPU time than it has.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.local.cpu_millis > self.facts.capacity.cpu_millis
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portable_images_run_on_labeled_nodes() {
        let cpu = |model, cpuid: &[u8], tsc_khz| CpuProfile {
            vendor: "GenuineIntel".to_owned(),
            family: 6,
            model,
            cpuid: Digest::of(cpuid),
            tsc_khz,
        };
        let (software, hardware) = (cpu(26, b"soft", 1_000_000), cpu(143, b"kvm", 2_000_000));
        let mut facts = NodeFacts {
            name: "node-1".parse().unwrap(),
            address: "127.0.0.1:7117".parse().unwrap(),
            profile: hardware.clone(),
            labels: BTreeMap::new(),
            capacity: Resources::default(),
        };
        assert!(facts.check_runs(&hardware).is_ok() && facts.check_runs(&software).is_err());
        facts.labels.insert(PORTABLE_CPU.to_owned(), portable_label(&software));
        assert!(facts.check_runs(&hardware).is_ok() && facts.check_runs(&software).is_ok());
        // The node cannot run an image from another farfork version whose software CPU has different features.
        assert!(facts.check_runs(&cpu(26, b"newer", 1_000_000)).is_err());
        assert!(facts.check_runs(&cpu(143, b"soft", 1_000_000)).is_err());
    }

    #[test]
    fn images_from_before_a_host_update_run_on_labeled_nodes() {
        let cpu = |cpuid: &[u8], tsc_khz| CpuProfile {
            vendor: "AuthenticAMD".to_owned(),
            family: 25,
            model: 33,
            cpuid: Digest::of(cpuid),
            tsc_khz,
        };
        let (before, older) = (cpu(b"before", 3_400_000), cpu(b"older", 3_400_000));
        let mut facts = NodeFacts {
            name: "node-1".parse().unwrap(),
            address: "127.0.0.1:7117".parse().unwrap(),
            profile: cpu(b"after", 3_400_000),
            labels: BTreeMap::new(),
            capacity: Resources::default(),
        };
        assert!(facts.check_runs(&before).is_err());
        facts.labels.insert(EXTRA_CPUS.to_owned(), extra_cpus_label(&[before.clone(), older.clone(), before.clone()]));
        assert_eq!(facts.labels[EXTRA_CPUS].matches('@').count(), 2);
        assert!(facts.check_runs(&before).is_ok() && facts.check_runs(&older).is_ok());
        assert!(facts.check_runs(&cpu(b"before", 3_400_100)).is_ok(), "TSC frequency within tolerance");
        assert!(facts.check_runs(&cpu(b"before", 2_000_000)).is_err());
        assert!(facts.check_runs(&cpu(b"other", 3_400_000)).is_err());
    }
}
