//! [`Engine`], the interface between the node and the backend that runs its machines. The real engine is [`kvm`](super::kvm);
//! API tests use a fake without machines. Engine calls block (a fork takes a fraction of a millisecond, a freeze some
//! milliseconds, a load seconds), so the node makes them on blocking threads.
//!
//! No method has a default that stands in for a feature, so each engine states what it lacks.

mod error;
mod facts;
pub mod named;
mod saved;

use std::collections::{HashMap, HashSet};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::Receiver;
use std::time::Duration;

pub use api::wire::{Freeze, Guest, SourceState, Usage};
use network::{Gateway, GuestNetwork, Link, Membership, Plug, Rules};
use tokio::time::Instant;
use types::{CpuProfile, Digest, ImageId, MachineId, Tenant};
use vm::Class;

use super::guest::blocking::AgentError;
use super::guest::identity::{Identified, Reconnect};
use super::guest::template::{BuildSpec, Stage};
pub use error::{EngineError, ErrorKind};
#[cfg(feature = "bench")]
pub use facts::Probed;
pub use facts::{ForkOptions, Forked, ImageFacts, PoolFacts, Progress, Residency, SpareRequest, Unshared};
pub(crate) use paging::RESERVE_BYTES;
pub use paging::pager::{Holders, OpenSpec};
pub use saved::Store;
pub use vm::Ended;
pub use vm::pool::{ForkTimes, PageOutCause};

/// Gives a machine its identity, through the connections to its agent that the second argument opens. Returns a connection that is
/// as good as new, if one is left.
pub type Identify = Box<dyn Fn(MachineId, Reconnect<'_>) -> Result<Option<UnixStream>, AgentError> + Send + Sync>;

/// The machines on one host. The node chooses their IDs.
pub trait Machines: Send + Sync + 'static {
    /// Connects to the agent of a running Linux guest. Nothing has been sent on the stream yet.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`], [`ErrorKind::Ended`], or [`ErrorKind::Guest`] if it has no agent.
    fn connect(&self, machine: MachineId) -> Result<UnixStream, EngineError>;

    /// Keeps a connection that is as good as new for the next [`Self::connect`], which saves the guest the work of accepting one.
    fn keep_connection(&self, machine: MachineId, stream: UnixStream);

    /// Returns the guest network, if this node was started with one.
    fn guest_network(&self) -> Option<&GuestNetwork>;

    /// Returns whether [`Self::make_link`] can succeed.
    fn has_guest_network(&self) -> bool {
        self.guest_network().is_some()
    }

    /// Creates a link of the guest network. A guest without `rules` has no way out.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::NoGuestNetwork`], or if the node is out of addresses or descriptors.
    fn make_link(&self, rules: Option<&Rules>, membership: Option<Membership>) -> Result<Plug, EngineError> {
        Ok(self.guest_network().ok_or_else(no_guest_network)?.connect(rules, membership)?)
    }

    /// Connects a machine's network interface to a link of the guest network, in place of any earlier one.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`] or [`ErrorKind::Ended`].
    fn plug(&self, machine: MachineId, plug: Plug) -> Result<Link, EngineError>;

    /// Returns the gateway, if this node filters its guests' traffic and gives them internet access.
    fn gateway(&self) -> Option<&Gateway> {
        self.guest_network()?.gateway()
    }

    /// Pauses or resumes a machine's vCPUs. A paused machine can be frozen.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`] or [`ErrorKind::Ended`].
    fn set_running(&self, machine: MachineId, is_to_run: bool) -> Result<(), EngineError>;

    /// Pauses the vCPUs of a machine that will run on after its next freeze, until [`Self::set_running`] resumes them.
    ///
    /// # Errors
    /// As [`Self::set_running`].
    fn interrupt(&self, machine: MachineId) -> Result<(), EngineError>;

    /// Stops a machine's vCPUs at a certain time, even if this process hangs, until a later call moves that time. With `None` they
    /// are never stopped. Does not block.
    ///
    /// # Errors
    /// [`EngineError`] if the machine is unknown or has ended, or its worker cannot be told.
    fn set_lease(&self, machine: MachineId, until: Option<Instant>) -> Result<(), EngineError>;

    /// Returns the counters of a machine's work, or `None` if it has not started or has ended.
    fn progress(&self, machine: MachineId) -> Option<Progress>;

    /// Forks one child of `image` for each ID, concurrently. Results are in the order of the IDs.
    fn fork(&self, image: ImageId, ids: &[MachineId], options: ForkOptions<'_>) -> Vec<Result<Forked, EngineError>>;

    /// Whether machines may be without a process.
    fn parks(&self) -> bool;

    /// Adds children of the image of `sibling`, which is a new child, without starting them. Each starts at its first use. Returns
    /// `false`, and adds none, unless the guest of `sibling` has nothing to do.
    fn fork_later(&self, sibling: MachineId, ids: &[MachineId], limit_bytes: Option<u64>, identify: Identify) -> bool;

    /// Returns the machines that have no process, because they are parked or have not started yet.
    fn parked(&self) -> HashSet<MachineId>;

    /// Sets the memory in bytes that is left for parked machines to wake in. If there is none, idle machines are parked early.
    fn set_room(&self, bytes: u64);

    /// Takes spare children for a fork: as many as it asks for, or none. They are machines from now on, and are paused.
    fn take_spares(&self, request: &SpareRequest) -> Vec<(MachineId, Identified)>;

    /// Prepares spare children in the background, for another fork like this one of a template.
    fn keep_spares(&self, request: &SpareRequest);

    /// Whether children start faster once earlier children of their image have run the same code.
    fn shares_code(&self) -> bool;

    /// Shares the code that an image's children have run so far. Returns whether they have reached much new code since the last
    /// time.
    fn share_code(&self, image: ImageId) -> bool;

    /// Freezes a running machine into an image of its current state, which records its allow and deny lists. The machine keeps
    /// running.
    ///
    /// # Errors
    /// [`EngineError`] if the image cannot be created. The machine is unaffected.
    fn freeze(&self, machine: MachineId, egress: Option<api::wire::Egress>) -> Result<(ImageFacts, Freeze), EngineError>;

    /// Makes the guest check that its memory matches its image and that it has received its own machine ID. Works only for
    /// children of images from [`Images::prepare`], and only before they run any other command. Returns the number of pages compared.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::WrongProof`] if the proof is wrong.
    fn verify(&self, machine: MachineId) -> Result<u64, EngineError>;

    /// Runs commands in order in the probe guest on a machine's first vCPU.
    ///
    /// # Errors
    /// [`EngineError`] for the first command without a reply, or of kind [`ErrorKind::Host`] if this engine runs no guests.
    #[cfg(feature = "bench")]
    fn probe(&self, machine: MachineId, commands: &[vm::probe::Command]) -> Result<Vec<Probed>, EngineError>;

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
    fn cpu_time(&self, machine: MachineId) -> Option<Duration>;

    /// Moves some of a machine's private memory to disk, and returns the bytes that this has freed.
    ///
    /// # Errors
    /// [`EngineError`] if the machine is unknown, or the disk is full or fails.
    fn page_out(&self, machine: MachineId, cause: PageOutCause) -> Result<u64, EngineError>;

    /// Returns the free disk space for memory that is paged out, in bytes.
    fn page_out_room_bytes(&self) -> u64;

    /// Returns an upper estimate of the memory in bytes that a machine's next freeze adds on this node. Does not block.
    fn changed_bytes(&self, machine: MachineId) -> u64;

    /// Estimates the bytes that a machine holds beyond the image that it was forked from, shared or not. Does not block.
    fn written_bytes(&self, machine: MachineId) -> u64;

    /// Returns the total of the disk reads that a machine has shared with its siblings. They are not in its private memory.
    fn mapped_bytes(&self, machine: MachineId) -> u64;

    /// Applies rate limits to a new machine.
    ///
    /// # Errors
    /// [`EngineError`] if the machine is unknown, or this host cannot enforce a limit.
    fn limit_rates(&self, machine: MachineId, limits: api::wire::RateLimits) -> Result<(), EngineError>;

    /// Returns whether [`Self::limit_rates`] can limit CPU time, which needs control groups.
    fn can_limit_cpu(&self) -> bool;

    /// Returns a machine's outbound traffic since its fork.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`] or [`ErrorKind::Ended`].
    fn flows(&self, machine: MachineId) -> Result<Vec<vm::Flow>, EngineError>;

    /// Gives a machine an ID that no other has. Does not block.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`].
    fn rename_machine(&self, from: MachineId, to: MachineId) -> Result<(), EngineError>;

    /// Registers the image that a machine was forked from under a new ID, even if it has been removed.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`] or [`ErrorKind::Ended`].
    fn image_of(&self, machine: MachineId) -> Result<ImageFacts, EngineError>;

    /// Attaches a volume to a machine, and returns its slot on the guest's volume device.
    ///
    /// # Errors
    /// [`EngineError`] if the machine is unknown, or has no room for the volume.
    fn attach_volume(&self, machine: MachineId, volume: &vm::disk::Volume) -> Result<usize, EngineError>;

    /// Commits and detaches the volume with this mount point, if the machine has one. The guest must have unmounted it.
    ///
    /// # Errors
    /// [`EngineError`] if the machine is unknown, or the store cannot be written. The volume then stays attached.
    fn detach_volume(&self, machine: MachineId, path: &str) -> Result<(), EngineError>;

    /// Replaces a mount that was persistent in a machine's image with a persistent volume of the same content, and commits that.
    ///
    /// # Errors
    /// [`EngineError`] if the machine is unknown, or the store cannot be written. The mount then stays copy-on-write.
    fn promote_volume(&self, machine: MachineId, volume: &vm::disk::Volume) -> Result<(), EngineError>;

    /// Returns the last 64 KiB of a machine's serial console, oldest first, and the number of older bytes that were dropped.
    ///
    /// # Errors
    /// [`EngineError`] if the machine is unknown or its console cannot be read.
    fn console(&self, machine: MachineId) -> Result<(Vec<u8>, u64), EngineError>;

    /// Returns whether a machine has exited by itself, and has not been killed yet. Does not block.
    fn has_exited(&self, machine: MachineId) -> bool;

    /// Returns the root disk of a Linux guest that runs, or has exited and has not been killed yet.
    fn disk_of(&self, machine: MachineId) -> Option<vm::disk::Disk>;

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
    fn build(&self, spec: &BuildSpec, tenant: &Tenant, progress: &mut dyn FnMut(Stage)) -> Result<ImageFacts, EngineError>;

    /// Opens an image that other nodes hold. Children can be forked at once, before any of its memory has arrived. If the image
    /// is already present or being fetched, returns it and adds the new holders to its sources.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::Unreachable`], [`ErrorKind::NotTrusted`] or [`ErrorKind::Refused`] if no holder
    /// returned the image's head; nothing is left behind.
    fn open(&self, spec: &OpenSpec) -> Result<ImageFacts, EngineError>;

    /// Returns the image's digest, which identifies it on every node. Hashes the extents that have no digest yet.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownImage`].
    fn digest(&self, image: ImageId) -> Result<Digest, EngineError>;

    /// Returns a provisional digest of an image that was frozen before its memory was copied, or `None` for any other image. Other
    /// nodes can open the image by it at once, from this node only.
    ///
    /// # Errors
    /// As [`Images::digest`].
    fn provisional_digest(&self, image: ImageId) -> Result<Option<Digest>, EngineError>;

    /// Encodes an image for [`Images::open_patch`], if it is a small patch over an image whose digest `is_held` accepts.
    ///
    /// # Errors
    /// [`EngineError`] if the image is unknown, or its disk cannot be read.
    fn encode_patch(&self, image: ImageId, is_held: &dyn Fn(Digest) -> bool) -> Result<Option<Vec<u8>>, EngineError>;

    /// Makes an image from a patch that another node has encoded.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownImage`] if the tenant's image that the patch builds on is not fully in memory.
    fn open_patch(&self, tenant: &Tenant, patch: &[u8]) -> Result<ImageFacts, EngineError>;

    /// Returns how much of an image is resident. An image created or loaded on this node is fully resident and has no sources.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownImage`]. A removed image can still be queried while it has children.
    fn residency(&self, image: ImageId) -> Result<Residency, EngineError>;

    /// Splits an image's non-zero extents into at most `groups` equal parts, and returns the percentage of each that has arrived.
    /// Returns `None` unless the image is still being read from other nodes.
    fn arrived(&self, image: ImageId, groups: usize) -> Option<Vec<u32>>;

    /// Frees up to `bytes` of memory by closing stored images that no machine uses, and all retained images. With
    /// `is_urgent`, also closes images that were used a moment ago, and evicts extents that running machines can read again.
    fn release_memory(&self, bytes: u64, is_urgent: bool);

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

    /// Removes an image, but keeps and completes its memory as a base for later branches. Other nodes can no longer open it.
    /// The engine frees it as soon as memory is short, also in [`Self::release_memory`].
    ///
    /// # Errors
    /// As [`Self::forget`].
    fn retain(&self, image: ImageId) -> Result<(), EngineError>;

    /// Frees the images that [`Self::retain`] has kept, except for `wanted`.
    fn release_retained(&self, wanted: &HashSet<ImageId>);

    /// Frees the memory of an image unless it is in use. It is first written to the store, if it is not there. The next
    /// fork reads it from there.
    fn close(&self, image: ImageId);

    /// Returns the open images that share no memory with their ancestors, if one of them is new since the last call.
    fn take_unshared(&self) -> Vec<Unshared>;

    /// Starts reading all RAM of a stored image in the background.
    ///
    /// # Errors
    /// If the image is unknown or cannot be opened, or memory is short.
    fn fill(&self, image: ImageId) -> Result<(), EngineError>;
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

/// Returns the error of a node that was started without a guest network.
pub(crate) fn no_guest_network() -> EngineError {
    let message = "this node has no guest network".to_owned();
    let remedy = "start the node with --guest-router, or omit --network".to_owned();
    EngineError { kind: ErrorKind::NoGuestNetwork, message, remedy }
}
