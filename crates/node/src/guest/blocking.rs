//! Blocking client for a guest's agent. The agent is trusted only for information about its own guest, and every wait has a
//! deadline.

use std::io::{BufReader, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use agent::Capabilities;
use agent::protocol::{Exec, Exit, Failed, FrameError, FromAgent, Phase, ToAgent, VERSION, receive, send};
use thiserror::Error;

/// Maximum size of a file that [`BlockingClient::read_file`] returns, in bytes.
const FILE_BYTES_MAX: usize = 4 << 20;
/// Size of a connection's read buffer, which holds a usual identity report.
const BUFFER_BYTES: usize = 1 << 10;

/// An error from a blocking request to a guest's agent.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum AgentError {
    #[error("no agent is listening in the guest")]
    NoAgent,
    #[error("the guest agent did not respond within {} ms", deadline.as_millis())]
    Timeout { deadline: Duration },
    #[error("the guest agent closed the connection")]
    Gone,
    #[error("the guest agent uses protocol version {version}; this node uses version {VERSION}")]
    OtherVersion { version: u16 },
    #[error("{0}")]
    Failed(Failed),
    #[error("unexpected message from the guest agent: {what}")]
    Unexpected { what: String },
    #[error("I/O error on the connection to the guest agent: {0}")]
    Io(std::io::Error),
}

impl AgentError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NoAgent => "boot the guest with farfork's initrd, which contains the agent (docs/guide/templates.md)",
            Self::Timeout { .. } => "check the guest's console (farfork logs); give it more time or memory",
            Self::Gone | Self::Unexpected { .. } => "check the guest's console (farfork logs), then fork again",
            Self::OtherVersion { .. } => "rebuild the template with the initrd of this farfork version (make guest)",
            Self::Failed(_) => "fix the reported problem and retry",
            Self::Io(_) => "check the node's log for the cause",
        }
    }
}

impl From<FrameError> for AgentError {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::Gone => Self::Gone,
            // The agent closed the connection before reading the request.
            FrameError::Io(error) if matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => Self::Gone,
            FrameError::Io(error) => Self::Io(error),
            error => Self::Unexpected { what: error.to_string() },
        }
    }
}

/// A blocking connection to an agent, after the handshake.
#[derive(Debug)]
pub struct BlockingClient {
    /// Buffered, so that one system call reads a frame's header and its body.
    stream: BufReader<UnixStream>,
    until: Instant,
    deadline: Duration,
    phase: Phase,
}

impl BlockingClient {
    /// Performs the handshake on a newly connected stream.
    ///
    /// # Errors
    /// [`AgentError`] if the handshake fails; [`AgentError::NoAgent`] if no agent is listening.
    pub fn handshake(stream: UnixStream, deadline: Duration) -> Result<Self, AgentError> {
        let stream = BufReader::with_capacity(BUFFER_BYTES, stream);
        let mut client = Self { stream, until: Instant::now() + deadline, deadline, phase: Phase::Running };
        match client.exchange(&ToAgent::Hello { version: VERSION }) {
            Ok(FromAgent::Hello { version: VERSION, phase }) => {
                client.phase = phase;
                Ok(client)
            }
            Ok(FromAgent::Hello { version, .. }) => Err(AgentError::OtherVersion { version }),
            Ok(other) => Err(unexpected(&other)),
            // A connection that closes before the handshake means that there is no agent.
            Err(AgentError::Gone) => Err(AgentError::NoAgent),
            Err(error) => Err(error),
        }
    }

    /// Asks the agent which features it has.
    ///
    /// # Errors
    /// [`AgentError`] if the connection fails or the response is invalid.
    pub fn capabilities(&mut self) -> Result<Capabilities, AgentError> {
        match self.exchange(&ToAgent::Hello { version: VERSION }) {
            Ok(FromAgent::Hello { version, .. }) => Ok(Capabilities::of(version)),
            // An agent that is too old to support the revision query rejects it. Such an agent implements the base protocol
            // version.
            Err(AgentError::Failed(_)) => Ok(Capabilities::of(VERSION)),
            Ok(other) => Err(unexpected(&other)),
            Err(error) => Err(error),
        }
    }

    /// Returns the agent's phase at the time of the handshake.
    #[must_use]
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// Starts a new timeout for all further requests together.
    pub fn set_timeout(&mut self, timeout: Duration) {
        (self.until, self.deadline) = (Instant::now() + timeout, timeout);
    }

    /// Returns the stream, without this client's timeouts. `None` if the agent has sent more than was asked for.
    #[must_use]
    pub fn into_stream(self) -> Option<UnixStream> {
        let stream = self.stream.buffer().is_empty().then(|| self.stream.into_inner())?;
        stream.set_read_timeout(None).and_then(|()| stream.set_write_timeout(None)).ok().map(|()| stream)
    }

    /// Sends several messages in one write, without waiting for their responses.
    ///
    /// # Errors
    /// [`AgentError`] if the connection fails or times out.
    pub fn send_all(&mut self, messages: &[ToAgent]) -> Result<(), AgentError> {
        let mut frames = Vec::new();
        messages.iter().try_for_each(|message| send(&mut frames, message))?;
        Timed(self).write_all(&frames).map_err(|error| self.map_timeout(FrameError::Io(error).into()))
    }

    /// Sends a message and waits for the agent's next message.
    ///
    /// # Errors
    /// [`AgentError`] if the connection fails or times out, or the agent reports a failure.
    pub fn exchange(&mut self, message: &ToAgent) -> Result<FromAgent, AgentError> {
        send(&mut Timed(self), message).map_err(|error| self.map_timeout(error.into()))?;
        self.next_message()
    }

    /// Waits for the agent's next message.
    ///
    /// # Errors
    /// [`AgentError`] if the connection fails or times out, or the agent reports a failure.
    pub fn next_message(&mut self) -> Result<FromAgent, AgentError> {
        match receive(&mut Timed(self)).map_err(|error| self.map_timeout(error.into()))? {
            FromAgent::Failed(mut failed) => {
                failed.message.truncate((0..=1024).rev().find(|at| failed.message.is_char_boundary(*at)).unwrap_or(0));
                Err(AgentError::Failed(failed))
            }
            message => Ok(message),
        }
    }

    /// Sends a request and expects [`FromAgent::Done`].
    ///
    /// # Errors
    /// As for [`BlockingClient::exchange`]; [`AgentError::Unexpected`] for any other response.
    pub fn request_done(&mut self, message: &ToAgent) -> Result<(), AgentError> {
        match self.exchange(message)? {
            FromAgent::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Writes a file as root, and creates its directory if necessary.
    ///
    /// # Errors
    /// As for [`BlockingClient::exchange`].
    pub fn write_file(&mut self, path: &str, content: &[u8]) -> Result<(), AgentError> {
        let operation = agent::sandbox::FileOperation::Write { attributes: Vec::new() };
        let request = ToAgent::File(agent::sandbox::FileOrder { user: None, path: path.to_owned(), operation });
        let pieces = content.chunks(agent::protocol::PIECE).map(|piece| ToAgent::Data(piece.to_vec()));
        for message in std::iter::once(request).chain(pieces) {
            send(&mut Timed(self), &message).map_err(|error| self.map_timeout(error.into()))?;
        }
        self.exchange(&ToAgent::DataEnd).map(drop)
    }

    /// Reads a small file as root. Returns no bytes if the guest cannot read it.
    ///
    /// # Errors
    /// [`AgentError`] if the connection fails or times out, or the file is larger than 4 MiB.
    pub fn read_file(&mut self, path: &str) -> Result<Vec<u8>, AgentError> {
        let operation = agent::sandbox::FileOperation::Read;
        self.send_all(&[ToAgent::File(agent::sandbox::FileOrder { user: None, path: path.to_owned(), operation })])?;
        let mut content = Vec::new();
        loop {
            match self.next_message() {
                Ok(FromAgent::File(_)) => {}
                Ok(FromAgent::Data(piece)) if content.len() + piece.len() <= FILE_BYTES_MAX => content.extend(piece),
                Ok(FromAgent::Done) => return Ok(content),
                Ok(other) => return Err(unexpected(&other)),
                Err(AgentError::Failed(_)) => return Ok(Vec::new()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Runs a script in the guest's `/bin/sh` as root, and discards its output.
    ///
    /// # Errors
    /// As for [`BlockingClient::exchange`]; [`AgentError::Failed`] if the image has no shell.
    pub fn run_script(&mut self, script: &str, arguments: &[&str]) -> Result<Exit, AgentError> {
        let arguments = [&["/bin/sh", "-c", script, "sh"][..], arguments].concat().into_iter().map(str::to_owned).collect();
        self.send_all(&[ToAgent::Exec(Exec { arguments, ..Exec::default() })])?;
        loop {
            match self.next_message()? {
                FromAgent::Stdout(_) | FromAgent::Stderr(_) => {}
                FromAgent::Exited(exit) => return Ok(exit),
                other => return Err(unexpected(&other)),
            }
        }
    }

    fn map_timeout(&self, error: AgentError) -> AgentError {
        match error {
            AgentError::Io(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                AgentError::Timeout { deadline: self.deadline }
            }
            error => error,
        }
    }
}

/// Applies one overall deadline to all reads and writes, so that a guest cannot extend it by sending one byte at a time.
struct Timed<'a>(&'a mut BlockingClient);

impl Timed<'_> {
    fn left(&self) -> std::io::Result<Option<Duration>> {
        let left = self.0.until.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(ErrorKind::TimedOut.into()) } else { Ok(Some(left)) }
    }
}

impl Read for Timed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let left = self.left()?;
        if self.0.stream.buffer().is_empty() {
            self.0.stream.get_ref().set_read_timeout(left)?;
        }
        self.0.stream.read(buffer)
    }
}

impl Write for Timed<'_> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.stream.get_ref().set_write_timeout(self.left()?)?;
        self.0.stream.get_mut().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Returns the error for an unexpected message. Omits the content, which may be long.
pub fn unexpected(message: &FromAgent) -> AgentError {
    let what: &str = message.into();
    AgentError::Unexpected { what: what.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn against(guest: impl FnOnce(UnixStream) + Send + 'static, deadline: Duration) -> Result<BlockingClient, AgentError> {
        let (ours, its) = UnixStream::pair().unwrap();
        let guest = std::thread::spawn(move || guest(its));
        let client = BlockingClient::handshake(ours, deadline);
        guest.join().unwrap();
        client
    }

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn protocol_violations_are_distinguished() {
        // Test two cases: the connection closes before the handshake, and it closes during the handshake.
        let (ours, its) = UnixStream::pair().unwrap();
        drop(its);
        assert!(matches!(BlockingClient::handshake(ours, LONG), Err(AgentError::NoAgent)));
        let hangs_up = |mut stream: UnixStream| stream.read_exact(&mut [0]).unwrap();
        assert!(matches!(against(hangs_up, LONG), Err(AgentError::NoAgent)));
        let other = |mut stream: UnixStream| {
            send(&mut stream, &FromAgent::Hello { version: 9, phase: Phase::Running }).unwrap();
            let _ = stream.read(&mut [0; 64]).unwrap();
        };
        assert!(matches!(against(other, LONG), Err(AgentError::OtherVersion { version: 9 })));
        let giant = |mut stream: UnixStream| {
            let _ = stream.read(&mut [0; 64]).unwrap();
            stream.write_all(&u32::MAX.to_le_bytes()).unwrap();
        };
        assert!(matches!(against(giant, LONG), Err(AgentError::Unexpected { .. })));
        let forged = |mut stream: UnixStream| {
            let _ = stream.read(&mut [0; 64]).unwrap();
            send(&mut stream, &FromAgent::Ready(Vec::new())).unwrap();
        };
        assert!(matches!(against(forged, LONG), Err(AgentError::Unexpected { .. })));
    }

    /// The deadline applies to the connection as a whole, so an agent cannot extend it by sending slowly.
    #[test]
    fn slow_sender_times_out() {
        let dribbles = |mut stream: UnixStream| {
            let _ = stream.read(&mut [0; 64]).unwrap();
            for byte in [200, 0, 0, 0].into_iter().chain([0; 200]) {
                if stream.write_all(&[byte]).is_err() {
                    return;
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        };
        assert!(matches!(against(dribbles, Duration::from_millis(300)), Err(AgentError::Timeout { .. })));
    }
}
