//! Messages between a node, its zygote and its workers: postcard after a magic number and a version, one message per packet.
//!
//! Node and zygote are the same program, but a worker may have been compromised by its guest. So messages from workers are
//! validated like any untrusted input, and refer to the node's data only by bounds-checked numbers.
//!
//! Add new variants at the end. Changing an existing variant needs a new version.

use std::num::NonZeroU64;
use std::ops::Range;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::manifest::WorkingSetRun;
use types::{Digest, ExtentMap, GuestAddress, MachineId, Reason};

use crate::cpu::GuestCpu;
use crate::device::virtio::net::flows::Flow;
use crate::facts::HostFacts;
pub use crate::image::wire::{WireClass, WireImage};
use crate::jail::Jail;
use crate::linux::Start;
pub use crate::machine::rebase::Onto;
use crate::probe::{Command, Reply};

/// Maximum message size: a machine state, and the maps of two regions with 512 runs each.
pub const MESSAGE_SIZE_MAX: usize = 192 << 10;
/// Maximum number of file descriptors per message (the kernel allows 253).
pub const DESCRIPTORS_MAX: usize = 200;

const MAGIC: [u8; 2] = *b"ff";
const VERSION: u16 = 4;
const HEADER_SIZE: usize = 4;

/// Marker for the message types.
pub trait Message: DeserializeOwned {}

impl Message for ToZygote {}
impl Message for FromZygote {}
impl Message for ToWorker {}
impl Message for FromWorker {}

/// Reason why a message was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum BadMessage {
    #[error("a message is longer than {MESSAGE_SIZE_MAX} bytes, or has more than {DESCRIPTORS_MAX} descriptors")]
    TooLong,
    #[error("a worker protocol message has an invalid header")]
    NoMagic,
    #[error("a worker protocol message has version {0}, but this farfork uses version {VERSION}")]
    UnknownVersion(u16),
    #[error("cannot decode a message: {0}")]
    Malformed(postcard::DeserializerError<postcard::UnexpectedEnd, !>),
    #[error("a worker protocol message has {0} unexpected trailing bytes")]
    TrailingBytes(usize),
}

/// Message from the node to its zygote.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToZygote {
    /// The first message. Carries the descriptor of `/dev/kvm`, and that of `/dev/userfaultfd` if the host has it.
    Hello { facts: Box<HostFacts>, jail: Jail },
    /// Fork a worker. Carries the worker's end of its channel, and the files through which it enters its control groups.
    Spawn { worker: u64, uid: u32 },
    /// The first message, in place of [`ToZygote::Hello`], for the software CPU. Carries only the descriptor of
    /// `/dev/userfaultfd`; `host_khz` is the rate of the host's time stamp counter.
    HelloSoft { facts: Box<HostFacts>, jail: Jail, host_khz: u32, translator: crate::Translator },
}

/// Message from the zygote to its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromZygote {
    /// The zygote is confined and ready for requests.
    Ready,
    /// A worker was forked. Carries its pidfd.
    Spawned {
        /// The worker's number, from the request.
        worker: u64,
        /// The worker's PID in the node's PID namespace.
        pid: i32,
    },
    /// Forking a worker failed.
    NotSpawned {
        /// The worker's number, from the request.
        worker: u64,
        /// The error number.
        errno: i32,
    },
    /// A worker has exited and was reaped.
    Exited {
        /// The worker's number, from the request.
        worker: u64,
        /// Its exit status or signal.
        how: Exit,
    },
    /// The zygote failed to start.
    Failed(Failure),
}

/// How a process exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    /// Exited with this status.
    Status(i32),
    /// Killed by this signal.
    Signal(i32),
}

/// An error that is sent between processes.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct Failure {
    /// One-line description of the error.
    pub message: String,
    /// One-line hint on how to fix the error.
    pub remedy: String,
    /// The underlying errno, or 0 if there is none.
    pub errno: i32,
}

impl Failure {
    /// A failure with the text of `error`.
    pub(crate) fn of(error: &impl std::fmt::Display, remedy: &str) -> Self {
        Self { message: error.to_string(), remedy: remedy.to_owned(), errno: 0 }
    }
}

/// Message from the node to a worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ToWorker {
    /// The first request: build a shell (a pre-built VM).
    /// For a class with a disk, carries the disk's socket, as does [`ToWorker::BuildGiven`].
    Build {
        /// The class of machines that the shell is for.
        class: WireClass,
        /// Whether a fork is already waiting for the shell. If so, the worker skips the warm-up steps that speed up a later
        /// fork.
        is_awaited: bool,
    },
    /// Carries the first batch of an image's layer descriptors, when there are too many for one [`ToWorker::Fork`] message.
    Layers,
    /// Run a machine forked from this image. Carries the image's layer descriptors in region order, except those already sent
    /// with [`ToWorker::Layers`].
    Fork {
        /// The machine's ID.
        id: MachineId,
        /// An encoded [`WireImage`].
        #[serde(with = "serde_bytes")]
        image: Vec<u8>,
    },
    /// Become a first parent (a machine that is booted, not forked) that runs the probe. Carries a memfd for each region.
    BootProbe {
        /// The machine's ID.
        id: MachineId,
    },
    /// Freeze the machine into an image. If it has an image already, the message carries the copier's two sockets, a memfd for the
    /// list of changes, and a memfd for each region's new layer.
    Freeze {
        /// Whether a copier may be forked. Otherwise the changes are copied during the pause.
        may_fork: bool,
        /// Whether a userfaultfd tracks writes to some of the machine's memory.
        is_tracked: bool,
        /// For each region, the extents of the last image that are in a layer which is still arriving.
        arriving: Vec<Vec<Range<u32>>>,
    },
    /// Pause the guest.
    Pause,
    /// Resume the guest.
    Resume,
    /// Send a command to the probe. The response follows when the command completes.
    Probe {
        /// Index of the vCPU.
        vcpu: u8,
        /// The command for the probe guest to execute.
        command: Command,
    },
    /// Stop a probe command that runs until stopped, including a command inherited from the frozen parent.
    StopProbe {
        /// Index of the vCPU.
        vcpu: u8,
    },
    /// Send the guest's console output.
    Console,
    /// Like [`ToWorker::Fork`], for a partially resident image. The worker responds with [`FromWorker::Watched`] before it
    /// touches any of the image.
    ForkWatched {
        /// The machine's ID.
        id: MachineId,
        /// An encoded [`WireImage`].
        #[serde(with = "serde_bytes")]
        image: Vec<u8>,
        /// The partially resident layers: region, and the layer's number within it.
        arriving: Vec<(u8, u16)>,
        /// Whether the worker must block its own `fork` calls, because it has no cgroup through which the node could block
        /// them. Page faults of a forked process would not be reported.
        is_alone: bool,
        /// Whether the worker keeps its own descriptor of its userfaultfd; without it, absent memory would read as zeros if the
        /// node died. False only in the test of this guard.
        keeps_watch: bool,
    },
    /// Later freezes build on the image of the last one. There is no response.
    Confirm,
    /// All memory has arrived: close the userfaultfd.
    LetGo,
    /// Become a first parent that boots a Linux kernel. Carries a memfd for each region; the kernel is already in them.
    BootLinux {
        /// The machine's ID.
        id: MachineId,
        /// Addresses of the kernel's entry point and boot parameters.
        start: Start,
    },
    /// Report which extents the machine has touched so far.
    Touched,
    /// Connect a socket to a vsock port of the guest. Carries the socket, which must be non-blocking.
    Connect {
        /// The guest's port.
        port: u32,
    },
    /// Connect the network card to a link. Carries its descriptor, which must be non-blocking.
    Plug(crate::Framing),
    /// The first request, in place of [`ToWorker::Build`]: build a shell whose guest sees a CPU that the worker does not know
    /// yet.
    BuildGiven {
        /// The class of machines that the shell is for.
        class: WireClass,
        /// Whether a fork is already waiting for the shell, as in [`ToWorker::Build`].
        is_awaited: bool,
        /// The CPU that the guest sees.
        cpu: Box<WireCpu>,
    },
    /// Prepare to become a child of this image as soon as the latch opens: see [`super::prepare`]. Carries the latch, then all
    /// layers in the order of the image's regions. The response is [`FromWorker::Done`].
    Prepare {
        /// An encoded [`WireImage`].
        #[serde(with = "serde_bytes")]
        image: Vec<u8>,
        /// Addresses that the guest is expected to touch first.
        first: Vec<GuestAddress>,
        /// Pages that the guest is expected to write.
        written: Vec<Range<GuestAddress>>,
    },
    /// Request a [`FromWorker::Running`] report even if the machine has had no VM exit. Needed for a prepared worker, where
    /// only the vCPU thread sees the latch open.
    Report,
    /// Before a fork or [`ToWorker::Prepare`]: use shared code. Carries its sealed memfd.
    SharedCode,
    /// Before a fork or [`ToWorker::Prepare`]: log the blocks that the guest's CPU decodes. Carries a memfd for the log.
    BlockLog,
    /// In place of a fork: decode blocks of code. Carries a memfd with the request, and one for the result. The response is
    /// [`FromWorker::Done`].
    Decode,
    /// Like [`ToWorker::Pause`], but the guest's clocks stop too.
    Suspend,
    /// Limit the bytes per second that the guest's devices move. The response is [`FromWorker::Done`].
    LimitRates {
        /// Limit of the disk.
        disk: Option<NonZeroU64>,
        /// Limit of each direction of the network card.
        network: Option<NonZeroU64>,
    },
    /// Free the number of standard output for the file of the next request: the seccomp filter allows mapping that number.
    ExpectFile,
    /// Move private memory to the page file. Follows [`ToWorker::ExpectFile`], and carries the file. The response is
    /// [`FromWorker::Pages`], with the pages that were freed.
    PageOut {
        /// Maximum number of extents.
        extents_max: u32,
        /// Minimum number of private pages in each extent.
        pages_min: u8,
    },
    /// Before a fork or [`ToWorker::Prepare`]: map what the guest reads from its disk. Carries the image's disk cache.
    DiskCache,
    /// Report the guest's outbound traffic.
    Flows,
    /// Map a read-only file over extents. Follows [`ToWorker::ExpectFile`], and carries the file. The response is
    /// [`FromWorker::Pages`], with the pages that stay private.
    Rebase {
        /// Index of the region.
        region: u8,
        /// The extents, which are at the same offsets in the file.
        extents: Vec<Range<u32>>,
        /// The content of the file.
        onto: Onto,
    },
    /// Count the pages that the guest has freed or overwritten since its last image. The response is [`FromWorker::Pages`].
    CountUnused {
        /// Index of the region.
        region: u8,
        /// The extents in which to count.
        extents: Vec<Range<u32>>,
    },
    /// Before a fork: register these ranges with the userfaultfd of [`FromWorker::Built`].
    Lazy(Vec<LazyRange>),
    /// Pause the guest, which is about to be killed. There is no response.
    Halt,
    /// Pause the guest and hand it over, unless a device has been in use lately. Carries a memfd for the written pages.
    /// The response is [`FromWorker::Parked`].
    Park {
        /// The time from which no device may have been in use, on the monotonic clock.
        quiet_since_ns: u64,
    },
    /// After [`ToWorker::Prepare`]: start from a patch over the image when the latch opens. Carries the patch, and then the link of
    /// a parked machine that has one. The response is [`FromWorker::Done`].
    Patch {
        /// The machine state, encoded.
        #[serde(with = "serde_bytes")]
        state: Vec<u8>,
        /// Set if a parked machine continues. Otherwise the machine is a new child.
        continuation: Option<Box<Continuation>>,
    },
    /// Like [`ToWorker::Freeze`], for a patch. Carries a memfd for the list of changes, and one for the written pages. These are
    /// copied only if they are few enough.
    FreezeSmall,
    /// Stop the guest at a certain time, until a later request of this kind moves that time. There is no response.
    Lease {
        /// The time on the monotonic clock. With `None`, the guest is never stopped.
        until_ns: Option<u64>,
    },
    /// A test-only request.
    #[cfg(feature = "testing")]
    Test(super::testing::TestCommand),
}

/// Message from a worker to the node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FromWorker {
    /// The shell is ready. Carries a userfaultfd for its memory, if the worker can create one.
    Built {
        /// How long building it took, in nanoseconds.
        took_ns: u64,
        /// The address in the worker at which each region begins.
        starts: Vec<u64>,
    },
    /// The machine runs. All times are in nanoseconds.
    Running {
        /// When the request was received, on the monotonic clock.
        received_ns: u64,
        /// Time of the first VM exit on the monotonic clock, or 0 if there has been none yet.
        first_ns: u64,
        /// How long mapping the memory took.
        map_ns: u64,
        /// How long restoring the state took.
        restore_ns: u64,
    },
    /// A request failed. The worker is unusable afterwards, unless its machine was already running.
    Failed(Failure),
    /// The machine was captured. Its copier reports on its own socket.
    Frozen(Box<WireFrozen>),
    /// The freeze failed; the machine continues unchanged.
    NotFrozen(Failure),
    /// A request to pause, resume, plug, prepare or decode has completed.
    Done,
    /// A probe's reply to a command.
    Answer {
        /// Index of the vCPU.
        vcpu: u8,
        /// The reply, or why there is none.
        answer: Result<Reply, Failure>,
    },
    /// The guest's console output.
    Console {
        /// The newest output, in the order in which it was printed.
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
        /// How many older bytes were dropped.
        dropped: u64,
    },
    /// The machine has stopped on its own.
    Ended {
        /// Why it ended.
        reason: Reason,
        /// Details, such as which vCPU, exit or address.
        detail: String,
        /// The end of its console output.
        #[serde(with = "serde_bytes")]
        console: Vec<u8>,
    },
    /// Page faults on absent memory are reported from now on. Carries the userfaultfd that reports them.
    Watched {
        /// The address in the worker at which each region begins.
        starts: Vec<u64>,
    },
    /// The worker has closed its userfaultfd.
    HasLetGo,
    /// The extents that the machine has touched.
    Touched(Vec<WorkingSetRun>),
    /// A number of pages, whose meaning depends on the request.
    Pages(Result<u64, Failure>),
    /// The guest's outbound traffic since the fork.
    Flows(Vec<Flow>),
    /// The size of the machine's private translated code has changed.
    CodeBytes(u64),
    /// The worker has tried the forbidden system call with this number, and exits.
    ForbiddenCall(i32),
    /// The machine is paused for good, unless this has no value.
    Parked(Result<Option<Box<WireParked>>, Failure>),
    /// The result of an escape attempt: 0 for success, or the errno.
    #[cfg(feature = "testing")]
    Attempted(i32),
}

/// The CPU that a guest sees, as sent to a worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WireCpu {
    /// The digest by which the node identifies this CPU.
    pub(crate) name: Digest,
    pub(crate) cpu: GuestCpu,
}

/// Extents whose pages the node maps into a child when it touches them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LazyRange {
    /// Index of the region.
    pub region: u8,
    /// The extents.
    pub extents: Range<u32>,
    /// Whether their layer is still being copied. Otherwise some of their pages are loose.
    pub is_being_copied: bool,
}

/// A worker's report of a freeze.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WireFrozen {
    /// The machine state, encoded.
    #[serde(with = "serde_bytes")]
    pub state: Vec<u8>,
    /// Address of the page in which a child finds its machine ID.
    pub identity_page: Option<GuestAddress>,
    /// The extent map of each region, if the machine was a first parent.
    pub maps: Vec<ExtentMap>,
    /// Otherwise, the size in bytes of the list of changes that the worker has written.
    pub changes_len: u64,
    /// Number of the mark that the worker sent on the disk's socket during the pause; 0 without a disk.
    pub disk_mark: u64,
    /// Durations of the freeze in nanoseconds: the guest's whole stall, and then its four parts (pausing the vCPUs, capturing the
    /// state, finding the changes, and forking the copier or remapping memory).
    pub took_ns: [u64; 5],
}

/// A worker's report of a machine that it has handed over.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WireParked {
    /// The encoded list of the pages that the worker has copied.
    #[serde(with = "serde_bytes")]
    pub changes: Vec<u8>,
    /// The machine state, encoded.
    #[serde(with = "serde_bytes")]
    pub state: Vec<u8>,
    /// The rest of the machine.
    pub continuation: Continuation,
}

/// Everything besides memory, state, disks and the link that a new worker needs to continue a machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Continuation {
    /// Whether the network card has a link.
    pub is_plugged: bool,
    /// The time of the machine's state, on the monotonic clock.
    pub captured_ns: u64,
    /// The newest output of the console.
    #[serde(with = "serde_bytes")]
    pub console: Vec<u8>,
    /// Number of older bytes of the console.
    pub dropped_bytes: u64,
    /// The guest's outbound traffic since its fork.
    pub flows: Vec<Flow>,
}

/// Encodes a message.
pub(crate) fn encode<M: Serialize>(message: &M) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256);
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&VERSION.to_le_bytes());
    postcard::to_extend(message, &mut bytes).expect("plain data");
    bytes
}

/// Encodes a message without allocating. It must fit into `buffer`.
pub(crate) fn encode_into<'a, M: Serialize>(message: &M, buffer: &'a mut [u8]) -> &'a [u8] {
    postcard::to_slice(&(MAGIC, VERSION.to_le_bytes(), message), buffer).expect("the buffer is large enough")
}

/// Decodes a message.
///
/// # Errors
/// If the message is too long, has an invalid header or version, or is malformed.
pub fn decode<M: Message>(bytes: &[u8]) -> Result<M, BadMessage> {
    if bytes.len() > MESSAGE_SIZE_MAX {
        return Err(BadMessage::TooLong);
    }
    let (header, body) = bytes.split_at_checked(HEADER_SIZE).ok_or(BadMessage::NoMagic)?;
    if header[..2] != MAGIC {
        return Err(BadMessage::NoMagic);
    }
    let version = u16::from_le_bytes([header[2], header[3]]);
    if version != VERSION {
        return Err(BadMessage::UnknownVersion(version));
    }
    match postcard::take_from_bytes(body) {
        Ok((message, [])) => Ok(message),
        Ok((_, rest)) => Err(BadMessage::TrailingBytes(rest.len())),
        Err(error) => Err(BadMessage::Malformed(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::samples;

    /// `FARFORK_BLESS=1` writes the golden file of a new version.
    #[test]
    fn messages_match_the_golden_file() {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/protocol-v{VERSION}.txt"));
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let written: String = samples::all(&[1, 2]).iter().map(|(name, bytes)| format!("{name} {}\n", hex(bytes))).collect();
        if std::env::var_os("FARFORK_BLESS").is_some() && !path.exists() {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, &written).unwrap();
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), written);
    }

    #[test]
    fn messages_round_trip() {
        for (name, bytes) in samples::all(&[1, 2]) {
            let again = [
                decode::<FromWorker>(&bytes).map(|message| encode(&message)),
                decode::<ToWorker>(&bytes).map(|message| encode(&message)),
                decode::<FromZygote>(&bytes).map(|message| encode(&message)),
                decode::<ToZygote>(&bytes).map(|message| encode(&message)),
            ];
            assert!(again.contains(&Ok(bytes)), "{name}");
        }
    }

    #[test]
    fn invalid_messages_are_rejected() {
        let good = encode(&FromWorker::Built { took_ns: 300, starts: Vec::new() });
        let with = |at: usize, value: u8| {
            let mut bytes = good.clone();
            bytes[at] = value;
            decode::<FromWorker>(&bytes)
        };
        assert_eq!(with(0, b'F'), Err(BadMessage::NoMagic));
        assert_eq!(with(2, 9), Err(BadMessage::UnknownVersion(9)));
        assert!(matches!(with(4, 200), Err(BadMessage::Malformed(_))));
        for len in 0..good.len() {
            decode::<FromWorker>(&good[..len]).unwrap_err();
        }
        assert_eq!(decode::<FromWorker>(&[&good[..], &[0]].concat()), Err(BadMessage::TrailingBytes(1)));
        assert_eq!(decode::<FromWorker>(&vec![0; MESSAGE_SIZE_MAX + 1]), Err(BadMessage::TooLong));
    }
}
