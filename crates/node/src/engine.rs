//! [`Engine`], the interface between the node and the backend that runs its machines. The real engine is [`kvm`](super::kvm);
//! API tests use a fake without machines. Engine calls block (a fork takes a fraction of a millisecond, a freeze some
//! milliseconds, a load seconds), so the node makes them on blocking threads.

mod error;
mod saved;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::Receiver;
use std::time::Duration;

pub use api::wire::{Guest, SourceState};
use serde::{Deserialize, Serialize};
use types::{CpuProfile, Digest, ImageId, MachineId, NodeId, Reason, Tenant};
use vm::Class;

use super::guest::identity::Identified;
use super::guest::network::Link;
use super::guest::template::{BuildOrder, Stage, StageTime};
use super::nat::{Nat, Rules};
pub use error::{EngineError, ErrorKind};
pub use saved::{Archive, Holders, Store};

/// Host memory in bytes that images and forks must leave free for other processes.
pub(crate) const RESERVE_BYTES: u64 = 256 << 20;

/// The machines on one host. The node chooses their IDs.
pub trait Machines: Send + Sync + 'static {
    /// Connects to the agent of a running Linux guest. Nothing has been sent on the stream yet.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`], [`ErrorKind::Ended`], or [`ErrorKind::Guest`] if it has no agent.
    fn connect(&self, _machine: MachineId) -> Result<UnixStream, EngineError> {
        Err(no_guests())
    }

    /// Checks that this node was started with a guest network.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::NoGuestNetwork`].
    fn check_guest_network(&self) -> Result<(), EngineError> {
        Err(no_guest_network())
    }

    /// Connects a machine's network interface to this host's guest network. The machine keeps its address until it exits.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`], [`ErrorKind::Ended`], [`ErrorKind::NoGuestNetwork`], or
    /// [`ErrorKind::Exhausted`] if all addresses are taken.
    fn plug(&self, _machine: MachineId, _rules: &Rules) -> Result<Link, EngineError> {
        Err(no_guests())
    }

    /// Returns the NAT that gives guests outbound access, if this node manages it.
    fn nat(&self) -> Option<&Nat> {
        None
    }

    /// Pauses or resumes a machine's vCPUs. A paused machine can be frozen.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`] or [`ErrorKind::Ended`].
    fn set_running(&self, _machine: MachineId, _is_to_run: bool) -> Result<(), EngineError> {
        Err(no_guests())
    }

    /// Forks one child of `image` for each ID, concurrently. Results are in the order of the IDs.
    fn fork(&self, image: ImageId, ids: &[MachineId], options: ForkOptions) -> Vec<Result<Forked, EngineError>>;

    /// Takes spare children for a fork: as many as it asks for, or none. They are machines from now on, and are paused.
    fn take_spares(&self, _request: &SpareRequest) -> Vec<(MachineId, Identified)> {
        Vec::new()
    }

    /// Prepares spare children in the background, for another fork like this one of a template.
    fn keep_spares(&self, _request: &SpareRequest) {}

    /// Freezes a running machine into an image of its current state. The machine keeps running.
    ///
    /// # Errors
    /// [`EngineError`] if the image cannot be created. The machine is unaffected.
    fn freeze(&self, machine: MachineId) -> Result<(ImageFacts, FreezeFacts), EngineError>;

    /// Makes the guest check that its memory matches its image and that it has received its own machine ID. Works only for
    /// children of images from [`Images::prepare`], and only before they run any other command.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::WrongProof`] if the proof is wrong.
    fn verify(&self, machine: MachineId) -> Result<Proof, EngineError>;

    /// Runs commands in order in the probe guest on a machine's first vCPU.
    ///
    /// # Errors
    /// [`EngineError`] for the first command without a reply, or of kind [`ErrorKind::Host`] if this engine runs no guests.
    #[cfg(feature = "bench")]
    fn probe(&self, _machine: MachineId, _commands: &[vm::probe::Command]) -> Result<Vec<Probed>, EngineError> {
        Err(no_guests())
    }

    /// Kills a machine and frees its resources. A machine that has already exited is removed.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`].
    fn kill(&self, machine: MachineId) -> Result<(), EngineError>;

    /// Returns a machine's current memory use and CPU time.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`].
    fn usage(&self, machine: MachineId) -> Result<Usage, EngineError>;

    /// Returns each running machine's private memory in bytes, and its CPU time so far. Cheap enough to poll many times a second.
    fn measure(&self) -> HashMap<MachineId, (u64, Duration)>;

    /// Returns the CPU time that a running machine has used.
    fn cpu_time(&self, _machine: MachineId) -> Option<Duration> {
        None
    }

    /// Moves some of a machine's private memory to disk, and returns the bytes that this has freed. With `is_urgent`, that
    /// includes memory that the machine will probably need soon.
    ///
    /// # Errors
    /// [`EngineError`] if the machine is unknown, or the disk is full or fails.
    fn page_out(&self, _machine: MachineId, _is_urgent: bool) -> Result<u64, EngineError> {
        Ok(0)
    }

    /// Returns the disk space of a machine's memory that has been paged out, in bytes.
    fn paged_out_bytes(&self, _machine: MachineId) -> u64 {
        0
    }

    /// Returns the total of the disk reads that a machine has shared with its siblings. They are not in its private memory.
    fn mapped_bytes(&self, _machine: MachineId) -> u64 {
        0
    }

    /// Applies rate limits to a new machine.
    ///
    /// # Errors
    /// [`EngineError`] if the machine is unknown, or this host cannot enforce a limit.
    fn limit_rates(&self, _machine: MachineId, _limits: api::wire::RateLimits) -> Result<(), EngineError> {
        Ok(())
    }

    /// Attaches a volume to a new machine, and returns its slot on the guest's volume device.
    ///
    /// # Errors
    /// [`EngineError`] if the machine is unknown, or has no room for the volume.
    fn attach_volume(&self, _machine: MachineId, _volume: &vm::disk::Volume) -> Result<usize, EngineError> {
        Err(no_guests())
    }

    /// Returns the last 64 KiB of a machine's serial console, oldest first, and the number of older bytes that were dropped.
    ///
    /// # Errors
    /// [`EngineError`] if the machine is unknown or its console cannot be read.
    fn console(&self, machine: MachineId) -> Result<(Vec<u8>, u64), EngineError>;

    /// Returns a channel that reports each machine that exits without being killed by the node. The node calls this once.
    fn ended(&self) -> Receiver<(MachineId, Ended)>;
}

/// The images in the host's memory. The engine chooses their IDs.
pub trait Images: Send + Sync + 'static {
    /// Boots a built-in guest, makes it write a known pattern to a quarter of its memory, freezes it and kills it. Returns a
    /// warm image owned by `tenant`, whose children can be verified.
    ///
    /// # Errors
    /// [`EngineError`] if the guest cannot be booted or frozen. Nothing is left behind.
    fn prepare(&self, guest: Guest, class: Class, tenant: &Tenant) -> Result<ImageFacts, EngineError>;

    /// Boots a Linux guest, warms it up, and freezes it while its agent holds all other processes stopped (the gate).
    /// `progress` is called as each stage begins.
    ///
    /// # Errors
    /// [`EngineError`], of kind [`ErrorKind::Guest`] if the guest is at fault; nothing is left behind.
    fn build(
        &self,
        _order: &BuildOrder,
        _tenant: &Tenant,
        _progress: &mut dyn FnMut(Stage),
    ) -> Result<(ImageFacts, Vec<StageTime>), EngineError> {
        Err(no_guests())
    }

    /// Opens an image that other nodes hold. Children can be forked at once, before any of its memory has arrived. If the image
    /// is already present or being fetched, returns it and adds the new holders to its sources.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::Unreachable`], [`ErrorKind::NotTrusted`] or [`ErrorKind::Refused`] if no holder
    /// returned the image's head; nothing is left behind.
    fn open(&self, order: &OpenOrder) -> Result<ImageFacts, EngineError>;

    /// Returns the image's digest, which identifies it on every node. Hashes the extents that have no digest yet.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownImage`].
    fn digest(&self, image: ImageId) -> Result<Digest, EngineError>;

    /// Returns how much of an image is resident. An image created or loaded on this node is fully resident and has no sources.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownImage`]. A removed image can still be queried while it has children.
    fn residency(&self, image: ImageId) -> Result<Residency, EngineError>;

    /// Frees up to `bytes` of memory by closing stored images that no machine uses. With `is_urgent`, also closes images that
    /// were used a moment ago, and evicts extents that running machines can read again.
    fn release_memory(&self, _bytes: u64, _is_urgent: bool) {}

    /// Returns an image's metadata.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownImage`].
    fn image(&self, image: ImageId) -> Result<ImageFacts, EngineError>;

    /// Returns the memory in bytes used by these images and by the images of running machines. Shared memory is counted once.
    fn resident_bytes(&self, images: &[ImageId]) -> u64;

    /// Returns whether an image is in use by a machine or another node, or is being fetched, hashed or saved.
    fn is_in_use(&self, image: ImageId) -> bool;

    /// Removes an image. Its children keep running, and its memory is freed when the last child exits.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownImage`].
    fn forget(&self, image: ImageId) -> Result<(), EngineError>;
}

/// The backend that runs machines on one host.
pub trait Engine: Machines + Images + Store {
    /// Returns the CPU profile that guests see on this host. The profile determines which images can run here.
    fn cpu(&self) -> CpuProfile;

    /// Returns the host description, which lists the CPU models that this host can offer to guests. `None` for a fake engine.
    fn host(&self) -> Option<&vm::Host>;

    /// Returns the number of shells (pre-built workers) in the pool, by class.
    fn pool(&self) -> Vec<PoolFacts>;

    /// Kills every machine and shell and waits until their memory is freed. No other call may follow.
    fn stop(&self);
}

/// Returns the error of a fake engine, which runs no guests.
fn no_guests() -> EngineError {
    let message = "this engine runs no guests".to_owned();
    EngineError { kind: ErrorKind::Host, message, remedy: "use a node with a real engine".to_owned() }
}

/// Returns the error of a node that was started without a guest network.
pub(crate) fn no_guest_network() -> EngineError {
    let message = "this node has no guest network".to_owned();
    let remedy = "start the node with --guest-network RANGE, or omit --network".to_owned();
    EngineError { kind: ErrorKind::NoGuestNetwork, message, remedy }
}

/// A request to open an image that other nodes hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenOrder {
    /// The image's digest.
    pub image: Digest,
    /// The tenant that owns the image.
    pub tenant: Tenant,
    /// Nodes that hold all or part of the image; at least one.
    pub holders: Vec<SocketAddr>,
}

/// Options of a fork.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForkOptions {
    /// Maximum private memory of each child in bytes (written pages plus its worker process). `None` allows all of its RAM.
    pub limit_bytes: Option<u64>,
    /// Number of further children that the caller will fork next. The fork is refused unless there is memory for them too.
    pub reserved: usize,
    /// Time for which the children have waited for earlier ones of the same request. It counts as waiting for a worker.
    pub waited: Duration,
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
}

/// A successfully forked child.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forked {
    /// The child's ID.
    pub id: MachineId,
    /// Time from the call until the child's first VM exit. Only a lower bound unless [`ForkStages::first_exit_seen`].
    pub first: Duration,
    /// Breakdown of that time by stage.
    pub stages: ForkStages,
    /// Whether the pool had a shell (a pre-built worker process) ready for the child.
    pub had_shell: bool,
}

/// The stages of a fork. Their sum is [`Forked::first`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkStages {
    /// Time taken to get a shell (a pre-built worker process) from the pool, or to build one.
    pub shell: Duration,
    /// Time taken to send the image's file descriptors and the child's identity to the worker.
    pub send: Duration,
    /// Time taken to map the image's memory.
    pub map: Duration,
    /// Time taken to restore registers and devices.
    pub restore: Duration,
    /// Time for which the guest ran until its first VM exit.
    pub run: Duration,
    /// Whether the guest had a VM exit before the fork stopped waiting for it. If not, `run` is zero.
    pub first_exit_seen: bool,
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
    /// Whether children of this image support memory verification, which yields a [`Proof`].
    pub verifiable: bool,
    /// The CPU that the image was created on, which its children require.
    pub cpu: CpuProfile,
    /// The volumes that its children inherit.
    pub volumes: Vec<types::volume::Mount>,
}

/// How much of an image is in this node's memory, and which nodes the rest is fetched from.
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
    pub sources: Vec<SourceFacts>,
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

/// A node that an image's memory is read from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceFacts {
    /// The source's listen address.
    pub address: SocketAddr,
    /// The source's node ID, known once it has been reached.
    pub node: Option<NodeId>,
    /// Number of extents received from the source.
    pub extents: u64,
    /// Total size in bytes of the extents received from the source, as transferred.
    pub bytes: u64,
    /// Number of failed requests.
    pub failures: u64,
    /// Whether this node still sends requests to the source.
    pub state: SourceState,
}

/// Duration and size of a freeze.
#[derive(Clone, Copy, Debug)]
pub struct FreezeFacts {
    /// Time for which the machine was paused.
    pub stall: Duration,
    /// Time from the end of the pause until the image was complete.
    pub copy: Duration,
    /// Number of pages written since the fork.
    pub dirty_pages: u64,
    /// Number of extents copied.
    pub copied_extents: u64,
}

/// The result of a successful check of a child's memory and identity.
#[derive(Clone, Copy, Debug)]
pub struct Proof {
    /// Number of pages that the guest compared.
    pub pages: u64,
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

/// A machine's memory use in bytes and its CPU time, read from the kernel at the time of the call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Proportional set size (PSS).
    pub pss_bytes: u64,
    /// Memory that no other process maps.
    pub private_bytes: u64,
    /// Size of the worker process's page tables on the host.
    pub page_table_bytes: u64,
    /// Disk space of the memory that has been paged out.
    pub paged_out_bytes: u64,
    /// CPU time so far.
    pub cpu: Duration,
    /// Number of page faults so far on image memory that was not resident yet.
    pub faults: u64,
}

/// The reason that a machine exited, or that an image's missing memory can no longer be fetched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// The reason code.
    pub reason: Reason,
    /// Human-readable details.
    pub detail: String,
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
