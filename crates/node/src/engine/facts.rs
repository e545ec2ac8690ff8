//! The requests and results of engine calls.

use std::time::Duration;

use api::wire::{Egress, Source, Stages};
use types::time::microseconds;
use types::{CpuProfile, Digest, ImageId, MachineId, Tenant};
use vm::pool::ForkTimes;
use vm::{Class, Ended};

/// Options of a fork.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForkOptions<'a> {
    /// The volumes that a moved or resumed machine goes on writing to. Its guest has mounted them already.
    pub written_volumes: &'a [vm::disk::Volume],
    /// Maximum private memory of each child in bytes (written pages plus its worker process). `None` allows all of its RAM.
    pub limit_bytes: Option<u64>,
    /// Memory from before a pause or a move that counts towards that limit.
    pub carried_bytes: u64,
    /// Number of further children that the caller will fork next. The fork is refused unless there is memory for them too.
    pub reserved: usize,
    /// Time for which the children have waited for earlier ones of the same request. It counts as waiting for a worker.
    pub waited: Duration,
}

/// Counters that grow while a machine works.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// A number that changes with each write to a disk.
    pub changes: u64,
    /// The CPU time that the guest has used, apart from that for the engine's own questions.
    pub cpu: Duration,
}

/// A request for spare children, which were forked and given their identity in advance.
#[derive(Clone, Copy, Debug)]
pub struct SpareRequest {
    /// The template's image.
    pub image: ImageId,
    /// Number of children.
    pub count: u64,
    /// See [`ForkOptions::limit_bytes`].
    pub limit_bytes: Option<u64>,
    /// Whether the children get a network.
    pub is_connected: bool,
    /// Whether they can get their link in advance: it leads to the router, and they need no CA.
    pub is_linked_early: bool,
    /// This node, for the children's IDs.
    pub node: types::NodeId,
}

/// A successfully forked child.
#[derive(Clone, Copy, Debug)]
pub struct Forked {
    /// The child's ID.
    pub id: MachineId,
    /// The durations of the fork's stages.
    pub times: ForkTimes,
}

impl Forked {
    /// Returns the durations of the stages as the API reports them.
    pub(crate) fn stages_us(&self) -> Stages {
        let ForkTimes { shell, send, map, restore, run, first_exit_seen, .. } = self.times;
        Stages {
            shell: microseconds(shell),
            send: microseconds(send),
            map: microseconds(map),
            restore: microseconds(restore),
            run: microseconds(run),
            first_exit_seen,
        }
    }
}

/// Metadata of an image.
#[derive(Clone, Debug)]
pub struct ImageFacts {
    /// The image's ID on this node.
    pub id: ImageId,
    /// The image's digest, the same on every node. `None` until the image has been hashed.
    pub digest: Option<Digest>,
    /// The owning tenant. Only nodes that are trusted with this tenant may read the image.
    pub tenant: Tenant,
    /// The class of shell (pre-built worker) that the image's children need.
    pub class: Class,
    /// Number of branch operations that lead from the original image to this image.
    pub depth: u32,
    /// Size in bytes of the layers that were created for this image.
    pub own_bytes: u64,
    /// Size in bytes of all its layers, including those shared with other images.
    pub stored_bytes: u64,
    /// Size in bytes of its RAM without long runs of zeros, whether or not it is in memory.
    pub ram_bytes: u64,
    /// Whether the image is a patch over another, so that its machine maps none of its own memory.
    pub is_patch: bool,
    /// Whether children of this image support memory verification.
    pub verifiable: bool,
    /// The CPU that the image was created on, which its children require.
    pub cpu: CpuProfile,
    /// The volumes that its children inherit.
    pub volumes: Vec<types::volume::Mount>,
    /// The allow and deny lists that its children inherit.
    pub egress: Option<Egress>,
}

/// Share of an image that is in this node's memory, and the nodes that the rest is fetched from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Residency {
    /// Size of the image's non-zero memory in bytes.
    pub data_bytes: u64,
    /// Number of bytes of `data_bytes` that are in this node's memory.
    pub resident_bytes: u64,
    /// Whether the image is fully resident and verified, so that no page fault waits for another node.
    pub is_settled: bool,
    /// Time from opening the image until it was fully resident and verified. `None` before that, and for images created or
    /// loaded on this node.
    pub settled_after: Option<Duration>,
    /// Number of children's page faults on memory that was not resident yet.
    pub faults: u64,
    /// Bytes of extents received from other nodes, after compression.
    pub wire_bytes: u64,
    /// Number of running children on this node.
    pub children: u32,
    /// The nodes that the image is read from, in the order in which they were given.
    pub sources: Vec<Source>,
    /// The reason that the missing memory can no longer be fetched, if the fetch has failed.
    pub failed: Option<Ended>,
}

impl Residency {
    /// Returns the resident share of the memory in percent. Reaches 100 only once the image is settled.
    #[must_use]
    pub fn settled_percent(&self) -> u8 {
        if self.is_settled {
            return 100;
        }
        let percent = u128::from(self.resident_bytes) * 100 / u128::from(self.data_bytes.max(1));
        u8::try_from(percent.min(99)).unwrap_or(99)
    }
}

/// The probe guest's reply to a command.
#[cfg(feature = "bench")]
#[derive(Clone, Copy, Debug)]
pub struct Probed {
    /// The reply's 64-bit words.
    pub reply: vm::probe::Reply,
    /// Time from sending the command until the reply arrived.
    pub took: Duration,
}

/// Counts of the pool's shells (pre-built worker processes) for one machine class.
#[derive(Clone, Copy, Debug)]
pub struct PoolFacts {
    /// The class that the shells are built for.
    pub class: Class,
    /// Number of ready shells.
    pub ready: u32,
    /// Number of shells being built.
    pub building: u32,
    /// Target number of ready shells.
    pub wanted: u32,
    /// Number of spare children, including one that is being prepared.
    pub spare_children: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_report_whether_the_first_exit_was_seen() {
        for first_exit_seen in [false, true] {
            let times = ForkTimes { first_exit_seen, ..ForkTimes::default() };
            assert_eq!(
                Forked { id: MachineId::from_uuid(uuid::Uuid::nil()), times }.stages_us().first_exit_seen,
                first_exit_seen
            );
        }
    }
}

/// An image that holds its own copy of the memory that it has inherited.
#[derive(Clone, Debug)]
pub struct Unshared {
    /// The owning tenant.
    pub tenant: Tenant,
    /// The image's digest, if that is known yet.
    pub digest: Option<Digest>,
    /// The digests of its ancestors, nearest first.
    pub ancestors: Vec<Digest>,
    /// Whether the image is reported for the first time.
    pub is_new: bool,
}
