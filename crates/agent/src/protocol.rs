//! The protocol between host and agent, over a vsock stream to port [`PORT`] of the guest.
//!
//! ```text
//! host                                  agent
//! Hello{version}            ──▶
//!                           ◀──         Hello{version, phase}
//! a request                 ──▶
//! (Stdin, Resize, ...)      ◀─▶         (Stdout, Stderr, Data, ...)
//!                           ◀──         a final response: Done, Ready, Gated, Exited, Reply or Failed
//! the next request          ──▶ ...
//! ```
//!
//! A frame is a length (u32, little-endian) followed by a postcard body of at most [`FRAME_MAX`] bytes. New variants are
//! appended; changing an existing one requires a new version. An agent responds to a second `Hello` with its [`REVISION`],
//! which determines the variants that it supports. Agents that predate revisions reject the second `Hello` and carry on. A host
//! trusts a guest's messages only about that guest.

mod frame;
pub mod workload;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::MachineId;

use crate::build::BuildRequest;
use crate::compare::{Change, CompareRequest, Conflict};
use crate::sandbox::{Changed, Entry, FileOrder, ProgramAction, ProgramSelector, Running, Spawn, Stat};
pub use frame::{FrameError, body_len, decode, encode, encode_long, receive, receive_pieces, send};
use workload::{Report, WorkloadRequest};

/// The port on which agents listen.
pub const PORT: u32 = 1024;
/// If the kernel's command line sets this variable, the agent grows the root file system to the size of the disk.
pub const GROW_ROOT: &str = "FARFORK_GROW_ROOT";
/// The protocol version of this build.
pub const VERSION: u16 = 1;
/// The protocol revision that this build supports. Each revision adds messages without changing [`VERSION`];
/// [`Capabilities`](crate::Capabilities) lists them.
pub const REVISION: u16 = 14;
/// Maximum size of a frame's body, in bytes.
pub const FRAME_MAX: usize = 64 << 10;
/// Maximum bytes of stream data (output or file content) in one frame.
pub const PIECE: usize = 32 << 10;
/// Maximum size in bytes of a request to, or a response from, the warm main process.
pub const MAIN_MESSAGE_MAX: usize = 1 << 20;
/// Maximum size of a multi-frame message: twice Linux's default limit on arguments and environment variables.
pub const LONG_MAX: usize = 4 << 20;
/// The message that refuses [`ToAgent::ExecAsImage`] in a machine without such defaults. Clients compare it.
pub const NO_IMAGE_DEFAULTS: &str =
    "the template has no default user or working directory: it was not built from an image that starts a program";
/// The reason with which the identity step `main` is skipped if the main process does nothing until its first request.
pub const MAIN_IS_PASSIVE: &str = "the main process is notified with its first request";
/// Maximum number of steps in a [`FromAgent::Ready`] report.
pub const STEPS_MAX: usize = 64;
/// Maximum length in bytes of a [`Step`]'s name, and of the text in its outcome.
pub const TEXT_MAX: usize = 512;
/// Maximum number of OOM kills that are reported.
pub const OOM_KILLS_MAX: usize = 16;
/// Maximum number of [`FromAgent::Warning`] messages in a response.
pub const WARNINGS_MAX: usize = 8;

/// A message from the host to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToAgent {
    /// The first message. A second `Hello` queries the agent's [`REVISION`].
    Hello {
        /// The host's protocol version.
        version: u16,
    },
    /// Gives a forked machine its own identity. If the machine already has this ID, it was resumed rather than forked, and only
    /// its clock and address are set. Response: [`FromAgent::Ready`].
    Identity(Identity),
    /// Resumes the processes that [`ToAgent::Gate`] stopped. Response: [`FromAgent::Done`].
    Go,
    /// Closes the gate: stops every process, so that the machine can be frozen. Response: [`FromAgent::Gated`].
    Gate(GateRules),
    /// Runs a program. Responses: output, then [`FromAgent::Exited`].
    Exec(Exec),
    /// Bytes for the standard input of the running program.
    Stdin(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Closes the running program's standard input.
    StdinEnd,
    /// Resizes the running program's terminal.
    Resize {
        /// Number of rows.
        rows: u16,
        /// Number of columns.
        columns: u16,
    },
    /// Sends this signal to the running program's process group.
    Signal(i32),
    /// Starts the warm main process and waits until it is ready. Response: [`FromAgent::Done`].
    StartMain(Exec),
    /// Sends a request to the main process. The request follows as [`ToAgent::Data`]. Response: [`FromAgent::Reply`], followed
    /// by the reply as [`FromAgent::Data`].
    Ask {
        /// Length of the request, in bytes.
        bytes: u32,
    },
    /// A chunk of the data that follows a request, such as a tar archive or a file's content.
    Data(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Marks the end of a sequence of [`ToAgent::Data`]. If a program is running instead, closes its stdout and stderr.
    DataEnd,
    /// Unpacks the tar archive that follows as [`ToAgent::Data`], up to [`ToAgent::DataEnd`]. Response: [`FromAgent::Done`].
    Put {
        /// The directory to unpack into.
        path: String,
    },
    /// Packs a file or directory as a tar archive. Responses: [`FromAgent::Data`], then [`FromAgent::Done`].
    Get {
        /// The file or directory to pack.
        path: String,
    },
    /// Terminates every process and syncs the disk. Response: [`FromAgent::Done`], after which the machine may be killed.
    Shutdown,
    /// Sets the network interface's address before a template is warmed up. Response: [`FromAgent::Done`].
    Address(Address),
    /// Announces a message that does not fit into a frame. At most [`LONG_MAX`] bytes follow as [`ToAgent::Data`].
    Long {
        /// Length of the encoded message, in bytes.
        bytes: u32,
    },
    /// Records the container image's default user and directory, which children inherit. Response: [`FromAgent::Done`].
    Image(ImageDefaults),
    /// Like [`ToAgent::Exec`], but the user and directory default to the container image's.
    ExecAsImage(Exec),
    /// Like [`ToAgent::Get`], but omits the holes of sparse files. From revision 13 on, the archive has hard links and extended
    /// attributes, and a [`FromAgent::Warning`] names each file that it lacks.
    GetSparse {
        /// The file or directory to pack.
        path: String,
    },
    /// Starts a program that outlives this connection, and dedicates the connection to it. Responses: [`FromAgent::Started`],
    /// output, then [`FromAgent::Exited`] or [`FromAgent::Overdue`].
    Spawn(Spawn),
    /// Attaches to a spawned program, with the same responses as [`ToAgent::Spawn`]. Earlier output is not replayed.
    Show(ProgramSelector),
    /// Lists the running spawned programs. Responses: [`FromAgent::Runs`] for each, then [`FromAgent::Done`].
    Programs,
    /// Sends input, a resize or a signal to a spawned program. Response: [`FromAgent::Done`].
    Tell {
        /// The target program.
        which: ProgramSelector,
        /// The input, resize or signal to deliver to the program.
        what: ProgramAction,
    },
    /// Connects to a port of the guest. After [`FromAgent::Done`], this connection carries the bytes. Only agents without
    /// [`ToAgent::Tunnel`] support it.
    Dial {
        /// TCP port to connect to in the guest.
        port: u16,
    },
    /// Performs a file operation.
    File(FileOrder),
    /// Like [`ToAgent::Ask`], but streams the output of the main process and its subprocesses before the reply, as
    /// [`FromAgent::Stdout`] and [`FromAgent::Stderr`]. In the meantime, [`ToAgent::Signal`] goes to its process group.
    AskStreaming {
        /// Length of the request, in bytes.
        bytes: u32,
    },
    /// Lists the processes that the OOM killer has killed since the fork. Response: [`FromAgent::OomKills`].
    OomKills,
    /// Queries whether a detached program has failed. Response: [`FromAgent::Exited`] if so, otherwise [`FromAgent::Done`].
    Status {
        /// The program's PID, from [`FromAgent::Started`].
        pid: i32,
    },
    /// Transfers or mounts files for a step of a Dockerfile.
    Build(BuildRequest),
    /// Drops the page cache if it has grown much since the fork, so that its memory returns to the host. Response:
    /// [`FromAgent::Done`]. Agents before revision 6 close the connection.
    DropCaches,
    /// Mounts the volume that the host has attached to a slot of the volume device. Response: [`FromAgent::Done`].
    MountVolume {
        /// The slot.
        slot: u8,
        /// The volume.
        mount: types::volume::Mount,
    },
    /// Writes all cached changes to persistent volumes, and blocks further ones, before the machine is killed. Response:
    /// [`FromAgent::Done`].
    FreezeVolumes,
    /// Takes part in a diff or a merge.
    Compare(CompareRequest),
    /// Bytes from another guest, during a diff or a merge.
    Relay {
        /// The number of that guest's side.
        side: u8,
        /// At most [`PIECE`] bytes.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// Records the paths that the container image declares as volumes. Response: [`FromAgent::Done`].
    ImageVolumes(Vec<String>),
    /// Starts a command of the template, detached, and remembers it for [`ToAgent::PrepareMounts`]. Response:
    /// [`FromAgent::Started`].
    StartCommand(Exec),
    /// Announces the mounts of a fork. If one of them is at a volume of the image, or covers a path that the template's commands
    /// use, the commands are stopped. Response: [`FromAgent::Done`].
    PrepareMounts(Vec<types::volume::Mount>),
    /// Starts the commands that [`ToAgent::PrepareMounts`] has stopped. Responses: [`FromAgent::Warning`] for each process that
    /// still uses a covered directory, [`FromAgent::Started`] for each command, then [`FromAgent::Done`].
    FinishMounts,
    /// Makes programs trust a CA, in memory only. Response: [`FromAgent::Done`], possibly after [`FromAgent::NeedsRoots`].
    TrustAuthority {
        /// The machine that trusts the CA. [`ToAgent::Gate`] and an identity with another ID remove the CA.
        machine: MachineId,
        /// The CA's certificate, in PEM.
        certificate: String,
    },
    /// Like [`ToAgent::File`], but also in a machine that has no identity, which a diff or merge only reads.
    InspectFile(FileOrder),
    /// Starts or observes the main program of a container.
    Workload(WorkloadRequest),
    /// Names this connection for [`ToAgent::Control`]. Response: [`FromAgent::Done`].
    NameSession(SessionName),
    /// Controls the program of another connection, however much of its input is unread. Response: [`FromAgent::Done`].
    Control {
        /// The name of that connection.
        session: SessionName,
        /// The action.
        control: Control,
    },
    /// Like [`ToAgent::MountVolume`], in a guest that is running. Response: [`FromAgent::Done`]. After a failure, the slot is in
    /// use until [`ToAgent::DetachVolume`].
    AttachVolume {
        /// The slot.
        slot: u8,
        /// The volume.
        mount: types::volume::Mount,
        /// Whether an empty volume first gets the files, owner and mode of the directory that it covers.
        fill: bool,
    },
    /// Unmounts a volume, if there is one at this path, with the mounts within it. Response: [`FromAgent::Done`], after which the
    /// guest neither uses its slot nor has any of it in a cache.
    DetachVolume {
        /// The path with which the volume was mounted.
        path: String,
    },
    /// Like [`ToAgent::FreezeVolumes`], but the writes continue when this connection closes, which it does in a child too.
    /// Response: [`FromAgent::Done`].
    HoldVolumes,
    /// Turns this connection into a tunnel to the guest's ports, after [`FromAgent::Done`].
    Tunnel,
    /// Like [`ToAgent::Get`], but with hard links, extended attributes, pipes and devices, as Docker's archives have them.
    GetLinked {
        /// The file or directory to pack.
        path: String,
    },
    /// Like [`ToAgent::Show`], but the program's earlier output follows [`FromAgent::Started`]. A [`FromAgent::Warning`] precedes
    /// it if its beginning is no longer kept.
    Replay(ProgramSelector),
    /// Queries for how long the machine can be stopped unnoticed. Response: [`FromAgent::QuietFor`], after which the agent closes
    /// the connection.
    QuietTime,
}

/// The name of a connection. The host chooses it, because a rollback would make the guest repeat its names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SessionName(pub [u8; 16]);

/// An action on a running program that must not wait behind its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Control {
    /// Sends this signal to the program's process group.
    Signal(i32),
    /// Closes the program's stdout and stderr, or hangs up its terminal.
    CloseOutput,
}

impl From<Control> for ToAgent {
    /// Returns the message with the same effect on the program's own connection.
    fn from(control: Control) -> Self {
        match control {
            Control::Signal(number) => Self::Signal(number),
            Control::CloseOutput => Self::DataEnd,
        }
    }
}

/// A message from the agent to the host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum FromAgent {
    /// The response to [`ToAgent::Hello`], sent regardless of the host's version.
    Hello {
        /// The agent's protocol version or, in response to a second `Hello`, its [`REVISION`].
        version: u16,
        /// The agent's current phase.
        phase: Phase,
    },
    /// The response to [`ToAgent::Identity`], with a report for each step that applied the identity.
    Ready(Vec<Step>),
    /// The response to [`ToAgent::Gate`].
    Gated {
        /// Violations of the [`GateRules`]. Processes were stopped only if there are no violations.
        found: Vec<String>,
    },
    /// The request succeeded.
    Done,
    /// The request failed.
    Failed(Failed),
    /// Standard output of the running program.
    Stdout(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Standard error of the running program.
    Stderr(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The program has exited.
    Exited(Exit),
    /// A chunk of the data in a response, such as a tar archive, a file's content or the main process's reply.
    Data(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Announces the main process's reply, which follows as [`FromAgent::Data`].
    Reply {
        /// Length of the reply, in bytes.
        bytes: u32,
    },
    /// A detached or spawned program was started.
    Started {
        /// The program's PID in the guest.
        pid: i32,
    },
    /// An entry in the list of running programs.
    Runs(Running),
    /// The program was killed because it exceeded its deadline.
    Overdue,
    /// The metadata of a file or directory.
    File(Entry),
    /// A change in a watched directory.
    Changed(Changed),
    /// Terminal output of a spawned program.
    Terminal(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Names of OOM-killed processes, oldest first; at most [`OOM_KILLS_MAX`].
    OomKills(Vec<String>),
    /// The numeric metadata of a file or directory.
    Stat(Stat),
    /// Bytes for another guest, during a diff or a merge.
    Relay {
        /// The number of that guest's side.
        side: u8,
        /// At most [`PIECE`] bytes.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// A path that differs, or that a merge changes.
    Change(Change),
    /// A path that cannot be merged.
    Conflict {
        /// The absolute path.
        path: Vec<u8>,
        /// The reason.
        why: Conflict,
    },
    /// A problem that does not fail the request.
    Warning(String),
    /// The guest has no bundle of root certificates. The host sends one as [`ToAgent::Data`], up to [`ToAgent::DataEnd`].
    NeedsRoots,
    /// A response to [`ToAgent::Workload`].
    Workload(Report),
    /// The response to [`ToAgent::QuietTime`].
    QuietFor {
        /// The time from now during which no program runs, and nothing happens that a program or a network peer could notice,
        /// unless input arrives. 0 if the guest is busy, or if the agent cannot tell.
        milliseconds: u64,
        /// Whether something happens then. Otherwise the time is only the longest that the guest's clocks can skip.
        has_timer: bool,
    },
}

/// State of the agent: whether the guest's processes are running, or are stopped for a fork.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The guest's processes are running, and the agent serves all requests.
    Running,
    /// Waiting for an identity, with all processes stopped.
    Gated,
    /// The identity is applied; waiting for [`ToAgent::Go`].
    Ready,
}

/// The part of the identity step `connections` that resets those to other members of private networks. The copy of a group's
/// member lists it in [`Identity::without`], since its peers are copied with it.
pub const MEMBER_CONNECTIONS: &str = "member-connections";
/// The wait for [`ToAgent::Go`]. If [`Identity::without`] lists it and no step fails, the agent opens the gate itself, and reports
/// that as a last step of this name. Otherwise the host must still send `Go`, which the agent of an earlier template needs.
pub const WAIT_FOR_GO: &str = "wait-for-go";
/// The end of the identity's connection. If [`Identity::without`] lists it and the gate is open, the agent reports that as a last
/// step of this name. The connection is then like a new one, whose first message is `Hello`, and can carry the first command.
pub const DISCONNECT: &str = "disconnect";

/// Values that the host sends to a newly forked machine to make it distinct from its parent and siblings.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The machine ID.
    pub id: MachineId,
    /// The hostname.
    pub hostname: String,
    /// Fresh random bytes from the host.
    pub seed: [u8; 32],
    /// The host's time when this was sent, in nanoseconds since the Unix epoch.
    pub unix_ns: u64,
    /// The network configuration, if the machine has a network.
    pub address: Option<Address>,
    /// Names of the identity steps to skip. Used when a machine is resumed, and by tests that show why each step is needed.
    pub without: Vec<String>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omits the seed, which is secret.
        f.debug_struct("Identity").field("id", &self.id).field("hostname", &self.hostname).finish_non_exhaustive()
    }
}

/// The network configuration of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    /// The IPv4 address.
    pub address: [u8; 4],
    /// The prefix length of its network.
    pub prefix: u8,
    /// The default gateway.
    pub gateway: Option<[u8; 4]>,
}

/// Whether a machine may have open connections or secrets when it is frozen into a template.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GateRules {
    /// Whether established connections to other hosts are allowed.
    pub allow_connections: bool,
    /// Whether detectable keys, tokens and passwords are allowed.
    pub allow_secrets: bool,
}

/// A program to run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exec {
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// Variables added to the default environment.
    pub environment: Vec<(String, String)>,
    /// The working directory. Defaults to `/`.
    pub directory: Option<String>,
    /// The user to run as: `name` or `uid`, optionally followed by `:group`.
    pub user: Option<String>,
    /// The terminal size (rows, columns), if the program gets a terminal.
    pub terminal: Option<(u16, u16)>,
    /// Whether the host will send data for the program's standard input. If not, the program reads EOF at once.
    pub has_input: bool,
    /// Whether the program runs detached: the response is [`FromAgent::Started`], and its output goes to the console.
    pub is_detached: bool,
}

/// A container image's default working directory and user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageDefaults {
    /// The working directory. Defaults to `/`.
    pub directory: Option<String>,
    /// The user, in the same form as in [`Exec`]. Defaults to root.
    pub user: Option<String>,
}

/// The exit status of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    /// The program exited with this status.
    Status(i32),
    /// The program was killed by this signal.
    Signal(i32),
}

impl Exit {
    /// Returns the exit code that a shell would report.
    #[must_use]
    pub fn code(self) -> i32 {
        match self {
            Self::Status(status) => status,
            Self::Signal(signal) => 128 + (signal & 0x7F),
        }
    }
}

/// The error of a failed request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
#[error("{message}")]
pub struct Failed {
    /// Description of what failed and why.
    pub message: String,
    /// The underlying errno in the guest, or 0 if there is none.
    pub errno: i32,
}

/// The report of one step in giving a forked machine its identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The step's name.
    pub name: String,
    /// The step's duration by the guest's clock, in microseconds.
    pub took_us: u64,
    /// The step's result.
    pub outcome: Outcome,
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The step succeeded.
    Done,
    /// The step was skipped for this reason.
    Skipped(String),
    /// The step failed with this error. The state that it should have made unique may still be the same as in other children.
    Failed(String),
}

#[cfg(test)]
mod tests;
