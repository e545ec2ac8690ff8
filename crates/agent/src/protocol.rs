//! The protocol between host and agent, over a vsock stream to port [`PORT`] of the guest.
//!
//! ```text
//! host                                  agent
//! Hello{version}            ──▶
//!                           ◀──         Hello{version, phase}
//! a request                 ──▶
//! (Stdin, Resize, ...)      ◀─▶         (Stdout, Stderr, Data, ...)
//!                           ◀──         one last answer: Done, Ready, Gated, Exited, Reply or Failed
//! the next request          ──▶ ...
//! ```
//!
//! A frame is its length (u32, little-endian) and a postcard body of at most [`FRAME_MAX`] bytes. New variants go to the end; a
//! change of an old one is a new version. Which of the new ones an agent knows it says when it is greeted a second time, by its
//! [`REVISION`]; agents that were built before there were any refuse that, and go on. A host trusts what a guest says only as far as it concerns that guest.

use std::io::{self, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::MachineId;

use crate::sandbox::{Changed, Entry, FileOrder, Running, Spawn, Told, Which};

/// The port on which agents listen.
pub const PORT: u32 = 1024;
/// If the kernel's command line sets this variable, the agent grows the root file system to the size of the disk.
pub const GROW_ROOT: &str = "FARFORK_GROW_ROOT";
/// The version that this build speaks.
pub const VERSION: u16 = 1;
/// The revision of this build. Each revision adds messages to version 1.
pub const REVISION: u16 = 4;
/// Since this revision agents take long messages, know how their image wants programs to run, and send files without their holes.
pub const REVISION_LONG: u16 = 2;
/// Since this revision agents have programs that outlive connections, and single files.
pub const REVISION_SPAWN: u16 = 3;
/// Since this revision agents stream the output of the main process, and report OOM kills and exits of detached programs.
pub const REVISION_STREAMING: u16 = 4;
/// The longest body of a frame.
pub const FRAME_MAX: usize = 64 << 10;
/// Bytes of a stream (output, a file) in one frame.
pub const PIECE: usize = 32 << 10;
/// The longest request to, and answer of, a warm main process.
pub const MAIN_MESSAGE_MAX: usize = 1 << 20;
/// The longest message that is sent in pieces: twice what Linux takes in arguments and variables unless told otherwise.
pub const LONG_MAX: usize = 4 << 20;
/// The most steps in a report.
pub const STEPS_MAX: usize = 64;
/// The longest text in a report, in bytes.
pub const TEXT_MAX: usize = 512;
/// The most OOM kills that are reported.
pub const OOM_KILLS_MAX: usize = 16;

/// A message from the host to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToAgent {
    /// The first message. A second one asks for the agent's [`REVISION`].
    Hello {
        /// The host's version of the protocol.
        version: u16,
    },
    /// Take on this identity: the steps after a fork. If the id is the machine's own, it was resumed, and only its clock and
    /// address are set. Answer: [`FromAgent::Ready`].
    Identity(Identity),
    /// The machine is known to be ready: let its processes go on. Answer: [`FromAgent::Done`].
    Go,
    /// Wait in the gate, with every process stopped, to be frozen. Answer: [`FromAgent::Gated`].
    Gate(GateRules),
    /// Run a program. Answers: output, then [`FromAgent::Exited`].
    Exec(Exec),
    /// Bytes for the standard input of the running program.
    Stdin(Vec<u8>),
    /// The end of the standard input.
    StdinEnd,
    /// The terminal has another size.
    Resize {
        /// Lines.
        rows: u16,
        /// Characters in a line.
        columns: u16,
    },
    /// Send this signal to the process group of the running program.
    Signal(i32),
    /// Start the warm main process, and wait until it says that it is ready. Answer: [`FromAgent::Done`].
    StartMain(Exec),
    /// A request to the main process, in pieces: this many bytes follow as [`ToAgent::Data`]. Answer: [`FromAgent::Reply`],
    /// then as many bytes as [`FromAgent::Data`].
    Ask {
        /// Length of the request.
        bytes: u32,
    },
    /// A piece of a stream.
    Data(Vec<u8>),
    /// The end of a stream. While a program runs: nobody reads its output any more.
    DataEnd,
    /// Unpack the tar archive that follows as [`ToAgent::Data`], up to [`ToAgent::DataEnd`], here. Answer: [`FromAgent::Done`].
    Put {
        /// The directory to unpack into.
        path: String,
    },
    /// Pack a file or directory as a tar archive. Answers: [`FromAgent::Data`], then [`FromAgent::Done`].
    Get {
        /// The file or directory to pack.
        path: String,
    },
    /// End every process, write everything to the disk. Answer: [`FromAgent::Done`]; then the machine may be killed.
    Shutdown,
    /// Give the network card this address: before a template is warmed up. Answer: [`FromAgent::Done`].
    Address(Address),
    /// A message that is longer than a frame: this many bytes follow as [`ToAgent::Data`], at most [`LONG_MAX`].
    Long {
        /// Length of the message.
        bytes: u32,
    },
    /// What the image of the root file system says of its programs, for children to come. Answer: [`FromAgent::Done`].
    Image(OfImage),
    /// As [`ToAgent::Exec`]; where the program names no user or directory, those of the image count.
    ExecAsImage(Exec),
    /// As [`ToAgent::Get`]; files that have holes are sent without them.
    GetSparse {
        /// The file or directory to pack.
        path: String,
    },
    /// Run a program that outlives this connection, which shows it from now on, and nothing else: [`FromAgent::Started`], output,
    /// then [`FromAgent::Exited`] or [`FromAgent::Overdue`].
    Spawn(Spawn),
    /// Show a program that was spawned, in the same way. Output from before is not shown.
    Show(Which),
    /// List the programs that were spawned. Answers: [`FromAgent::Runs`] for each that runs, then [`FromAgent::Done`].
    Programs,
    /// Tell a program that was spawned something. Answer: [`FromAgent::Done`].
    Tell {
        /// Whom.
        which: Which,
        /// What.
        what: Told,
    },
    /// Connect to a port of the guest's loopback. Answer: [`FromAgent::Done`]; from then on this connection is that one.
    Dial {
        /// The port.
        port: u16,
    },
    /// Do something with a file.
    File(FileOrder),
    /// As [`ToAgent::Ask`], but the output of the main process and its subprocesses comes before the reply, as
    /// [`FromAgent::Stdout`] and [`FromAgent::Stderr`]. Meanwhile [`ToAgent::Signal`] goes to its process group.
    AskStreaming {
        /// Length of the request.
        bytes: u32,
    },
    /// List the processes that the kernel has killed for lack of memory since the fork. Answer: [`FromAgent::OomKills`].
    OomKills,
    /// Whether a detached program has failed. Answer: [`FromAgent::Exited`] if so, else [`FromAgent::Done`].
    Status {
        /// Its process id, from [`FromAgent::Started`].
        pid: i32,
    },
}

/// A message from the agent to the host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromAgent {
    /// The answer to [`ToAgent::Hello`], whatever the host's version is.
    Hello {
        /// The agent's version of the protocol; in the answer to a second greeting, its [`REVISION`].
        version: u16,
        /// What the agent is doing.
        phase: Phase,
    },
    /// The steps after the fork are done.
    Ready(Vec<Step>),
    /// Every process is stopped.
    Gated {
        /// What the rules do not allow. If there is anything, no process was stopped.
        found: Vec<String>,
    },
    /// The request was carried out.
    Done,
    /// The request failed.
    Failed(Failed),
    /// Standard output of the running program.
    Stdout(Vec<u8>),
    /// Standard error of the running program.
    Stderr(Vec<u8>),
    /// The program has ended.
    Exited(Exit),
    /// A piece of a stream.
    Data(Vec<u8>),
    /// The main process has answered with this many bytes.
    Reply {
        /// Length of the answer.
        bytes: u32,
    },
    /// A detached or spawned program was started.
    Started {
        /// Its process id in the guest.
        pid: i32,
    },
    /// A program that runs.
    Runs(Running),
    /// The program had not ended at its deadline, and was ended.
    Overdue,
    /// A file or directory.
    File(Entry),
    /// Something has changed in a directory.
    Changed(Changed),
    /// What a spawned program has written to its terminal.
    Terminal(Vec<u8>),
    /// Names of processes, oldest first; at most [`OOM_KILLS_MAX`].
    OomKills(Vec<String>),
}

/// What an agent is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// It serves all requests.
    Running,
    /// It waits for its identity.
    Gated,
    /// It has its identity, and waits for [`ToAgent::Go`].
    Ready,
}

/// The identity of a child.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Its machine id.
    pub id: MachineId,
    /// Its host name.
    pub hostname: String,
    /// Fresh random bytes from the host.
    pub seed: [u8; 32],
    /// The host's clock: nanoseconds since 1970, when this was sent.
    pub unix_ns: u64,
    /// Address and prefix length of its network card, and its gateway.
    pub address: Option<Address>,
    /// Steps to leave out, for the tests that show what each is for.
    pub without: Vec<String>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Without the seed.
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

/// What a machine may contain when it is sealed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GateRules {
    /// Established connections with other hosts.
    pub allow_connections: bool,
    /// Keys, tokens and passwords that can be found.
    pub allow_secrets: bool,
}

/// A program to run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exec {
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// Added to the environment that every program gets.
    pub environment: Vec<(String, String)>,
    /// The working directory, `/` if none is named.
    pub directory: Option<String>,
    /// The user to run it as: `name`, `uid`, or either with `:group`.
    pub user: Option<String>,
    /// The size of its terminal (rows, columns), if it gets one.
    pub terminal: Option<(u16, u16)>,
    /// Whether the host sends standard input; otherwise it is empty.
    pub has_input: bool,
    /// Whether it runs detached: the answer is [`FromAgent::Started`], and its output goes to the console.
    pub is_detached: bool,
}

/// Where and as whom an image wants its programs to run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfImage {
    /// The working directory, `/` if none is named.
    pub directory: Option<String>,
    /// The user, root if none is named; written as in [`Exec`].
    pub user: Option<String>,
}

/// How a program ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exit {
    /// It exited with this status.
    Status(i32),
    /// It was ended by this signal.
    Signal(i32),
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
#[error("{message}")]
pub struct Failed {
    /// What failed, and why.
    pub message: String,
    /// The guest's error number behind it, 0 if there is none.
    pub errno: i32,
}

/// A step after a fork.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Its name.
    pub name: String,
    /// How long it took, by the guest's clock.
    pub took_us: u64,
    /// Its result.
    pub outcome: Outcome,
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// It was done.
    Done,
    /// There was nothing to be done, or it was left out.
    Skipped(String),
    /// It failed. Without it, two children may be alike.
    Failed(String),
}

/// Why no frame could be read or written.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum FrameError {
    #[error("the other side is gone")]
    Gone,
    #[error("a frame of {bytes} bytes, where at most {FRAME_MAX} are allowed")]
    TooLong { bytes: usize },
    #[error("a frame does not decode: {0}")]
    Malformed(postcard::Error),
    #[error("what is sent in pieces is not as long as it was said to be")]
    Pieces,
    #[error("the connection has become another one's")]
    HandedOver,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The bytes of a frame.
///
/// # Errors
/// If the message is too long for one.
pub fn encode<M: Serialize>(message: &M) -> Result<Vec<u8>, FrameError> {
    let body = postcard::to_extend(message, vec![0; 4]).map_err(FrameError::Malformed)?;
    let bytes = body.len() - 4;
    if bytes > FRAME_MAX {
        return Err(FrameError::TooLong { bytes });
    }
    let mut frame = body;
    frame[..4].copy_from_slice(&u32::try_from(bytes).expect("at most 64 KiB").to_le_bytes());
    Ok(frame)
}

/// The frames of a message, which is a single one if it fits; otherwise they need an agent of [`REVISION`] 2.
///
/// # Errors
/// If it is longer than [`LONG_MAX`].
pub fn encode_long(message: &ToAgent) -> Result<Vec<Vec<u8>>, FrameError> {
    match encode(message) {
        Err(FrameError::TooLong { bytes }) if bytes <= LONG_MAX => {
            let body = postcard::to_stdvec(message).map_err(FrameError::Malformed)?;
            let first = ToAgent::Long { bytes: u32::try_from(bytes).expect("at most 4 MiB") };
            let pieces = body.chunks(PIECE).map(|piece| ToAgent::Data(piece.to_vec()));
            std::iter::once(first).chain(pieces).map(|message| encode(&message)).collect()
        }
        frame => Ok(vec![frame?]),
    }
}

/// Checks the length with which a frame begins.
///
/// # Errors
/// [`FrameError::TooLong`].
pub fn body_len(header: [u8; 4]) -> Result<usize, FrameError> {
    let bytes = usize::try_from(u32::from_le_bytes(header)).unwrap_or(usize::MAX);
    if bytes <= FRAME_MAX { Ok(bytes) } else { Err(FrameError::TooLong { bytes }) }
}

/// Reads the body of a frame.
///
/// # Errors
/// [`FrameError::Malformed`].
pub fn decode<M: DeserializeOwned>(body: &[u8]) -> Result<M, FrameError> {
    match postcard::take_from_bytes(body) {
        Ok((message, [])) => Ok(message),
        Ok(_) => Err(FrameError::Malformed(postcard::Error::DeserializeBadEncoding)),
        Err(error) => Err(FrameError::Malformed(error)),
    }
}

/// Writes a frame.
///
/// # Errors
/// [`FrameError`].
pub fn send<M: Serialize>(to: &mut impl Write, message: &M) -> Result<(), FrameError> {
    Ok(to.write_all(&encode(message)?)?)
}

/// Waits for the rest of what the host sends in pieces: this many bytes.
///
/// # Errors
/// [`FrameError`]; [`FrameError::Pieces`] if something else comes.
pub fn receive_pieces(from: &mut impl Read, bytes: usize) -> Result<Vec<u8>, FrameError> {
    let mut whole = Vec::new();
    while whole.len() < bytes {
        match receive(from)? {
            ToAgent::Data(piece) if piece.len() <= bytes - whole.len() => whole.extend(piece),
            _ => return Err(FrameError::Pieces),
        }
    }
    Ok(whole)
}

/// Waits for a frame.
///
/// # Errors
/// [`FrameError`].
pub fn receive<M: DeserializeOwned>(from: &mut impl Read) -> Result<M, FrameError> {
    let mut header = [0; 4];
    read_whole(from, &mut header)?;
    let mut body = vec![0; body_len(header)?];
    read_whole(from, &mut body)?;
    decode(&body)
}

fn read_whole(from: &mut impl Read, bytes: &mut [u8]) -> Result<(), FrameError> {
    from.read_exact(bytes).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => FrameError::Gone,
        _ => FrameError::Io(error),
    })
}

#[cfg(test)]
mod tests;
