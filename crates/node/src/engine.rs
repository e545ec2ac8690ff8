//! The interface between the node and what runs its machines: [`Engine`]. The real one is [`kvm`](super::kvm); tests of the API
//! use a fake without machines. Its calls block (a fork takes a fraction of a millisecond, a freeze some milliseconds, a load
//! seconds), so the node makes them on threads that may block.

mod error;

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::Receiver;
use std::time::Duration;

pub use api::wire::{Guest, SourceState};
use serde::{Deserialize, Serialize};
use types::{CpuProfile, Digest, FullName, ImageId, MachineId, NodeId, Reason, Tenant};
use vm::Class;

use super::guest::network::Link;
use super::guest::template::{BuildOrder, Stage, StageTime};
use super::nat::{Nat, Rules};
pub use error::{EngineError, ErrorKind};

/// The machines of one host. The node chooses their ids.
pub trait Machines: Send + Sync + 'static {
    /// Connects to the agent of a running Linux guest. Nothing has been sent on the stream yet.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`], [`ErrorKind::Ended`], or [`ErrorKind::Guest`] if it has no agent.
    fn connect(&self, _machine: MachineId) -> Result<UnixStream, EngineError> {
        Err(no_guests())
    }

    /// Checks that this node has a network for guests.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::NoGuestNetwork`].
    fn check_guest_network(&self) -> Result<(), EngineError> {
        Err(no_guest_network())
    }

    /// Connects a machine's network card to this host's guest network, with an address there for as long as the machine lives.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`], [`ErrorKind::Ended`], [`ErrorKind::NoGuestNetwork`], or
    /// [`ErrorKind::Exhausted`] if all addresses are taken.
    fn plug(&self, _machine: MachineId, _rules: &Rules) -> Result<Link, EngineError> {
        Err(no_guests())
    }

    /// What lets guests out, if this node sees to that.
    fn nat(&self) -> Option<&Nat> {
        None
    }

    /// Stops a machine's processors, or lets them go on. It can be frozen meanwhile.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`] or [`ErrorKind::Ended`].
    fn set_running(&self, _machine: MachineId, _is_to_run: bool) -> Result<(), EngineError> {
        Err(no_guests())
    }

    /// Forks one child of `image` for each id, all at once. The outcomes are in the order of the ids.
    fn fork(&self, image: ImageId, ids: &[MachineId], options: ForkOptions) -> Vec<Result<Forked, EngineError>>;

    /// Freezes a running machine into an image of this instant. The machine goes on running.
    ///
    /// # Errors
    /// [`EngineError`]; the machine goes on as it was.
    fn freeze(&self, machine: MachineId) -> Result<(ImageFacts, FreezeFacts), EngineError>;

    /// Has the guest itself check that its memory matches its image, and that it has its own id. Only for children of images
    /// that [`Images::prepare`] made, and only before they are told to do anything else.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::WrongProof`] if the proof is wrong.
    fn verify(&self, machine: MachineId) -> Result<Proof, EngineError>;

    /// Has the probe on a machine's first vCPU carry out commands, one after the other.
    ///
    /// # Errors
    /// [`EngineError`] of the first command without a reply, or of kind [`ErrorKind::Host`] if this engine runs no guests.
    #[cfg(feature = "bench")]
    fn probe(&self, _machine: MachineId, _commands: &[vm::probe::Command]) -> Result<Vec<Probed>, EngineError> {
        Err(no_guests())
    }

    /// Ends a machine and frees its resources. One that has already ended by itself is forgotten.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`].
    fn kill(&self, machine: MachineId) -> Result<(), EngineError>;

    /// The memory and CPU time that a machine uses now.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownMachine`].
    fn usage(&self, machine: MachineId) -> Result<Usage, EngineError>;

    /// The memory in bytes that each running machine shares with no image. Cheap enough to call many times a second.
    fn private_bytes(&self) -> HashMap<MachineId, u64>;

    /// The last 64 KiB that a machine printed on its serial port, oldest first, and how many older bytes were dropped.
    ///
    /// # Errors
    /// [`EngineError`].
    fn console(&self, machine: MachineId) -> Result<(Vec<u8>, u64), EngineError>;

    /// Reports machines that end by themselves, from now on. The node calls this once.
    fn ended(&self) -> Receiver<(MachineId, Ended)>;
}

/// The images in the host's memory. The engine chooses their ids.
pub trait Images: Send + Sync + 'static {
    /// Boots a machine with a built-in guest, has it write a known pattern into a quarter of its memory, freezes it, and ends
    /// it. Returns a warm image of this tenant, whose children can be verified.
    ///
    /// # Errors
    /// [`EngineError`]; nothing is left behind.
    fn prepare(&self, guest: Guest, class: Class, tenant: &Tenant) -> Result<ImageFacts, EngineError>;

    /// Boots a Linux guest, warms it up, and freezes it in its agent's gate. `progress` is called as each stage begins.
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

    /// Opens an image that other nodes hold: its children can be forked at once, before any of its memory is here. If the image
    /// is already here or being fetched, returns that one, and adds the new holders to its sources.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::Unreachable`], [`ErrorKind::NotTrusted`] or [`ErrorKind::Refused`] if no holder
    /// gave the image's head; nothing is left behind.
    fn open(&self, order: &OpenOrder) -> Result<ImageFacts, EngineError>;

    /// The image's digest: its name on every node. Hashes the image if need be, which takes about a second per GiB.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownImage`].
    fn digest(&self, image: ImageId) -> Result<Digest, EngineError>;

    /// How much of an image is resident. One that was made or loaded here is fully resident, and has no sources.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownImage`]. An image that was forgotten is known as long as it has children.
    fn residency(&self, image: ImageId) -> Result<Residency, EngineError>;

    /// Size of an image's non-zero memory in bytes, wherever that memory is. Asks no other node.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownImage`].
    fn data_bytes(&self, image: ImageId) -> Result<u64, EngineError>;

    /// What is known of an image.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownImage`].
    fn image(&self, image: ImageId) -> Result<ImageFacts, EngineError>;

    /// The memory in bytes of these images and of those that machines run on. Shared memory counts once.
    fn resident_bytes(&self, images: &[ImageId]) -> u64;

    /// Whether an image is in use: by a machine, by another node that reads it, or because it is being fetched, hashed or saved.
    fn is_in_use(&self, image: ImageId) -> bool;

    /// Forgets an image. Machines that were forked from it go on; its memory is freed when the last of them ends.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::UnknownImage`].
    fn forget(&self, image: ImageId) -> Result<(), EngineError>;
}

/// The images saved on the host's disk, by name.
pub trait Store: Send + Sync + 'static {
    /// Saves an image under a name into the node's store. `progress` is called with bytes done and bytes in all.
    ///
    /// # Errors
    /// [`EngineError`]; the store is as it was.
    fn save(&self, image: ImageId, name: &FullName, progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError>;

    /// Loads a saved image and verifies it. It belongs to the tenant in the name.
    ///
    /// # Errors
    /// [`EngineError`]; nothing is loaded.
    fn load(&self, name: &FullName, progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError>;

    /// Opens the file of a saved image for reading: all that another node needs to import it, and verified there.
    ///
    /// # Errors
    /// [`EngineError`].
    fn export(&self, _name: &FullName) -> Result<File, EngineError> {
        Err(no_guests())
    }

    /// Saves a file that `export` returned on another node, verifies it, and loads it. It belongs to the tenant in the name.
    ///
    /// # Errors
    /// [`EngineError`], of kind [`ErrorKind::Damaged`] or [`ErrorKind::BadImage`] if it cannot be used; the store is as it was.
    fn import(&self, _name: &FullName, _archive: &mut dyn Read) -> Result<ImageFacts, EngineError> {
        Err(no_guests())
    }

    /// The names in the node's store, with the size of each file in bytes.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::Store`].
    fn stored(&self) -> Result<Vec<(FullName, u64)>, EngineError>;

    /// The digest of a saved image, as its file says.
    ///
    /// # Errors
    /// [`EngineError`].
    fn stored_digest(&self, name: &FullName) -> Result<Digest, EngineError>;

    /// Gives a saved image another name, which must be free.
    ///
    /// # Errors
    /// [`EngineError`]; the store is as it was.
    fn rename(&self, from: &FullName, to: &FullName) -> Result<(), EngineError>;

    /// How much room the disk of the store has, in bytes.
    ///
    /// # Errors
    /// [`EngineError`].
    fn free_bytes(&self) -> Result<u64, EngineError>;

    /// Deletes a saved image from the node's store.
    ///
    /// # Errors
    /// [`EngineError`].
    fn delete(&self, name: &FullName) -> Result<(), EngineError>;
}

/// What runs machines on one host.
pub trait Engine: Machines + Images + Store {
    /// The CPU that guests see here, which decides what images can run.
    fn cpu(&self) -> CpuProfile;

    /// The host, which knows what other CPUs guests can be given. `None` for a fake engine.
    fn host(&self) -> Option<&vm::Host>;

    /// The pool's shells (workers built ahead), by class.
    fn pool(&self) -> Vec<PoolFacts>;

    /// Ends every machine and shell, and waits until their memory is freed. No other call may follow.
    fn stop(&self);
}

/// The error of a fake engine, which runs no guests.
fn no_guests() -> EngineError {
    let message = "this engine runs no guests".to_owned();
    EngineError { kind: ErrorKind::Host, message, remedy: "use a node with a real one".to_owned() }
}

/// The error of a node that was started without a network for guests.
pub(crate) fn no_guest_network() -> EngineError {
    let message = "this node has no network for guests".to_owned();
    let remedy = "start it with --guest-network RANGE, or leave --network out".to_owned();
    EngineError { kind: ErrorKind::NoGuestNetwork, message, remedy }
}

/// Which image to open, and where to read it from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenOrder {
    /// Its digest.
    pub image: Digest,
    /// The tenant that owns it.
    pub tenant: Tenant,
    /// Nodes that hold it, fully or partially; at least one.
    pub holders: Vec<SocketAddr>,
}

/// Options of a fork.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForkOptions {
    /// The most memory in bytes that each child may use of its own (pages it has written, and its worker process). `None`: all
    /// of its RAM.
    pub limit_bytes: Option<u64>,
}

/// A child that runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forked {
    /// The child's id.
    pub id: MachineId,
    /// Time from the call until its first instruction was observed.
    pub first: Duration,
    /// How much of that time each stage took.
    pub stages: ForkStages,
    /// Whether a shell was ready in the pool for it.
    pub had_shell: bool,
}

/// The stages of a fork. Their sum is [`Forked::first`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkStages {
    /// Getting a shell: from the pool, or by building one.
    pub shell: Duration,
    /// Sending the worker the image's descriptors and the child's identity.
    pub send: Duration,
    /// Mapping the image's runs.
    pub map: Duration,
    /// Restoring registers and devices.
    pub restore: Duration,
    /// Running the guest until its first VM exit.
    pub run: Duration,
}

/// Facts about an image.
#[derive(Clone, Debug)]
pub struct ImageFacts {
    /// Its id on this node.
    pub id: ImageId,
    /// Its digest, the same on every node. `None` until it has been hashed.
    pub digest: Option<Digest>,
    /// The tenant that owns it. Only nodes that are trusted with this tenant may read it.
    pub tenant: Tenant,
    /// The class that a shell for its children must have.
    pub class: Class,
    /// Number of branches between it and the first parent.
    pub depth: u32,
    /// Memory in bytes of the layers that were made for this image.
    pub own_bytes: u64,
    /// Memory in bytes of all its layers, including those that it shares with other images.
    pub stored_bytes: u64,
    /// Whether its children can be asked for a [`Proof`].
    pub verifiable: bool,
    /// The CPU that it was made on, and that its children need.
    pub cpu: CpuProfile,
}

/// How much of an image is resident on this node, and where the rest comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Residency {
    /// Size of its non-zero memory in bytes: what a fully resident image has here.
    pub data_bytes: u64,
    /// How many of those bytes are resident.
    pub resident_bytes: u64,
    /// Fully resident and verified: no page fault waits for another node any more.
    pub is_settled: bool,
    /// Time from opening the image until it was settled. `None` before that, and for images that were made or loaded here.
    pub settled_after: Option<Duration>,
    /// Page faults of children on memory that was not resident yet.
    pub faults: u64,
    /// Bytes of extents received from other nodes, as sent (compressed ones count compressed).
    pub wire_bytes: u64,
    /// Running machines on this node that were forked from it.
    pub children: u32,
    /// The nodes that it is read from, in the order in which they were named.
    pub sources: Vec<SourceFacts>,
    /// Why the memory that its children still lack can no longer be fetched, if that is so.
    pub failed: Option<Ended>,
}

impl Residency {
    /// How much of the memory is resident, in percent: 100 only once the image is settled.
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
    /// The address that it listens on.
    pub address: SocketAddr,
    /// Its id, once it has been reached.
    pub node: Option<NodeId>,
    /// Number of extents received from it.
    pub extents: u64,
    /// Size of those extents on the wire, in bytes.
    pub bytes: u64,
    /// Requests that it did not answer as asked.
    pub failures: u64,
    /// Whether this node still sends it requests.
    pub state: SourceState,
}

/// How long a freeze took, and how much it copied.
#[derive(Clone, Copy, Debug)]
pub struct FreezeFacts {
    /// How long the machine was paused.
    pub stall: Duration,
    /// From the end of the pause until the image was complete.
    pub copy: Duration,
    /// Pages that were written since the fork.
    pub dirty_pages: u64,
    /// Extents that were copied.
    pub copied_extents: u64,
}

/// The result of a successful check of a child's memory and identity.
#[derive(Clone, Copy, Debug)]
pub struct Proof {
    /// Pages that the guest compared.
    pub pages: u64,
}

/// What a probe answered to a command.
#[cfg(feature = "bench")]
#[derive(Clone, Copy, Debug)]
pub struct Probed {
    /// The words of its reply.
    pub reply: vm::probe::Reply,
    /// Time from sending the command until the reply arrived.
    pub took: Duration,
}

/// What a machine uses: memory in bytes, and CPU time. Read from the kernel at the time of the call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Its proportional share of all memory that it maps (PSS).
    pub pss_bytes: u64,
    /// Memory that no other process maps.
    pub private_bytes: u64,
    /// Size of its page tables.
    pub page_table_bytes: u64,
    /// CPU time so far.
    pub cpu: Duration,
    /// Page faults so far on memory of its image that was not resident.
    pub faults: u64,
}

/// Why a machine ended, or why an image's missing memory can no longer be fetched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// One of a closed list of reasons.
    pub reason: Reason,
    /// The details, with numbers.
    pub detail: String,
}

/// The pool's shells of one class.
#[derive(Clone, Copy, Debug)]
pub struct PoolFacts {
    /// The class that they are built for.
    pub class: Class,
    /// How many are ready.
    pub ready: u32,
    /// How many are being built.
    pub building: u32,
    /// How many ready ones the pool aims for.
    pub wanted: u32,
}
