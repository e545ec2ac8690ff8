//! Async client for a guest's agent, over any stream. The agent is trusted only for information about its own guest.

use crate::Capabilities;
use crate::protocol::{
    Control, Exec, FRAME_MAX, Failed, FromAgent, LONG_MAX, NO_IMAGE_DEFAULTS, OOM_KILLS_MAX, PIECE, SessionName, ToAgent,
    VERSION, body_len, decode, encode, encode_long,
};
use crate::sandbox::Spawn;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};

mod evaluate;
pub mod files;
pub mod old_agents;
pub mod ports;

pub use evaluate::Evaluated;

/// An error from a request to a guest's agent.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum GuestError {
    #[error("the guest closed the connection; the machine may have exited, moved or been paused")]
    Gone,
    #[error("the guest agent uses an unsupported protocol version ({0})")]
    OtherVersion(u16),
    #[error("unexpected message from the guest agent")]
    Unexpected,
    #[error("the machine's agent is from an older farfork version, which {0}")]
    Older(&'static str),
    #[error("arguments and environment variables exceed {LONG_MAX} bytes")]
    TooLong,
    #[error("in the guest: {0}")]
    Failed(Failed),
    #[error("{0}")]
    Refused(String),
}

impl GuestError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Gone => "`farfork ls --all` shows whether the machine has exited, and `farfork logs` shows its last output",
            Self::OtherVersion(_) => "rebuild the template with the agent of this farfork version (make guest)",
            Self::Unexpected => "do not trust this machine: kill it and fork a new one",
            Self::Older(_) => "rebuild the template with the agent of this farfork version (make guest), and fork again",
            Self::TooLong | Self::Failed(Failed { errno: E2BIG, .. }) => {
                "pass large values on standard input (-i) or in a file (`farfork cp`): Linux allows 128 KiB per argument or \
                 variable, and 2 MiB in total"
            }
            Self::Failed(Failed { errno: ENOSPC, .. }) => {
                "the guest's disk is full: remove files in the machine, or use a larger disk"
            }
            Self::Failed(_) => "fix the reported problem and retry",
            Self::Refused(_) => "see `farfork help` for usage",
        }
    }

    /// Returns the exit status of the `farfork` command for this error. As in shells, 127 means that the command was not found
    /// and 126 that it cannot be run. Other errors give 125, as in container tools. All other statuses are left for the guest's
    /// program.
    #[must_use]
    pub fn exit_status(&self) -> u8 {
        match self {
            Self::Failed(Failed { errno: 2, .. }) => 127,
            Self::Failed(Failed { errno: 13, .. }) => 126,
            _ => FARFORK_FAILURE_STATUS,
        }
    }
}

/// Maximum length of a process name. Linux keeps 15 bytes.
const PROCESS_NAME_MAX: usize = 16;
/// Linux errno for "argument list too long".
const E2BIG: i32 = 7;
/// Linux errno for "no space left on device".
const ENOSPC: i32 = 28;

/// Exit status of `exec` and `eval` when farfork itself fails, rather than the guest's program.
pub const FARFORK_FAILURE_STATUS: u8 = 125;

/// A connection to an agent, after the handshake.
pub struct Guest<S> {
    /// The receiving half.
    pub receiver: AgentReceiver<S>,
    /// The sending half.
    pub sender: AgentSender<S>,
}

/// The receiving half of an agent connection.
pub struct AgentReceiver<S> {
    stream: ReadHalf<S>,
    /// Whether the response to the handshake is still to be read.
    expects_hello: bool,
}

/// The sending half of an agent connection.
pub struct AgentSender<S>(WriteHalf<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> Guest<S> {
    /// Sends a request after which the connection carries another protocol, and returns the stream.
    async fn hand_over(mut self, request: &ToAgent) -> Result<S, GuestError> {
        match self.round_trip(request).await? {
            FromAgent::Done => Ok(self.receiver.stream.unsplit(self.sender.0)),
            _ => Err(GuestError::Unexpected),
        }
    }
}

impl<S: AsyncRead + AsyncWrite> Guest<S> {
    /// Performs the handshake with the agent at the other end of a stream.
    ///
    /// # Errors
    /// [`GuestError`] if the connection closes or the agent uses another protocol version.
    pub async fn handshake(stream: S) -> Result<Self, GuestError> {
        let mut guest = Self::pipelined(stream).await?;
        guest.receiver.receive_hello().await?;
        Ok(guest)
    }

    /// Like [`Self::handshake`], but saves a round trip: the agent's response is checked before its first other message.
    ///
    /// # Errors
    /// [`GuestError::Gone`] if the connection closes.
    pub async fn pipelined(stream: S) -> Result<Self, GuestError> {
        let (stream, sender) = tokio::io::split(stream);
        let mut guest = Self { receiver: AgentReceiver { stream, expects_hello: true }, sender: AgentSender(sender) };
        guest.sender.send(&ToAgent::Hello { version: VERSION }).await?;
        Ok(guest)
    }

    /// Sends a request, and returns the first response.
    ///
    /// # Errors
    /// [`GuestError`] if the agent refuses the request, or the connection fails.
    pub async fn round_trip(&mut self, request: &ToAgent) -> Result<FromAgent, GuestError> {
        self.sender.send(request).await?;
        self.receiver.receive().await
    }

    /// Checks that the agent is new enough for file operations and background programs.
    ///
    /// # Errors
    /// [`GuestError::Older`] with `consequence` if it is too old; other errors if the connection fails.
    pub async fn check_revision(&mut self, consequence: &'static str) -> Result<(), GuestError> {
        if self.capabilities().await?.sandbox { Ok(()) } else { Err(GuestError::Older(consequence)) }
    }

    /// Asks the agent which features it has.
    ///
    /// # Errors
    /// [`GuestError`] if the connection closes or the response is invalid.
    pub async fn capabilities(&mut self) -> Result<Capabilities, GuestError> {
        match self.round_trip(&ToAgent::Hello { version: VERSION }).await {
            Ok(FromAgent::Hello { version, .. }) => Ok(Capabilities::of(version)),
            // An agent that is too old to support the revision query rejects it. Such an agent implements the base protocol
            // version.
            Err(GuestError::Failed(_)) => Ok(Capabilities::of(VERSION)),
            Ok(_) => Err(GuestError::Unexpected),
            Err(error) => Err(error),
        }
    }

    /// Runs a program in the guest. If `is_as_image` is set, the program gets the container image's user and working directory.
    /// Long argument lists are split across several frames.
    ///
    /// # Errors
    /// [`GuestError`] if the request cannot be sent; [`GuestError::Older`] if the agent does not support it.
    pub async fn run(&mut self, program: Exec, is_as_image: bool) -> Result<(), GuestError> {
        let message = if is_as_image { ToAgent::ExecAsImage(program) } else { ToAgent::Exec(program) };
        let frames = encode_long(&message).map_err(|_| GuestError::TooLong)?;
        if is_as_image && !self.capabilities().await?.image_defaults
            || frames.len() > 1 && !self.capabilities().await?.long_messages
        {
            return Err(GuestError::Older(if is_as_image {
                "does not support an image's user and working directory"
            } else {
                "accepts at most 64 KiB of arguments and environment variables (use standard input for more)"
            }));
        }
        for frame in frames {
            self.sender.send_frame(&frame).await?;
        }
        Ok(())
    }

    /// Gives this connection a unique name for [`Self::control`], and returns it. Returns `None` if the agent is too old.
    ///
    /// # Errors
    /// [`GuestError`] if the connection closes.
    pub async fn name_session(&mut self, name: SessionName) -> Result<Option<SessionName>, GuestError> {
        if !self.capabilities().await?.control {
            return Ok(None);
        }
        self.round_trip(&ToAgent::NameSession(name)).await?;
        Ok(Some(name))
    }

    /// Controls the program that runs on another connection.
    ///
    /// # Errors
    /// [`GuestError`] if either connection has closed.
    pub async fn control(&mut self, session: SessionName, control: Control) -> Result<(), GuestError> {
        self.round_trip(&ToAgent::Control { session, control }).await.map(drop)
    }

    /// Returns whether the machine has the default user and working directory of a container image.
    ///
    /// # Errors
    /// [`GuestError`] if the connection closes.
    pub async fn has_image_defaults(mut self) -> Result<bool, GuestError> {
        // No request asks for this. A request without a program always fails, but the agent looks for the defaults first.
        match self.run(Exec::default(), true).await {
            Err(GuestError::Older(_)) => return Ok(false),
            sent => sent?,
        }
        match self.receiver.receive().await {
            Err(GuestError::Failed(failed)) => Ok(failed.message != NO_IMAGE_DEFAULTS),
            response => Err(response.err().unwrap_or(GuestError::Unexpected)),
        }
    }

    /// Starts a program that outlives this connection, and attaches to its output. The caller must check that the agent
    /// supports this.
    ///
    /// # Errors
    /// [`GuestError`] if the request is too long or the connection closes.
    pub async fn spawn(&mut self, spawn: Spawn) -> Result<(), GuestError> {
        self.request(&ToAgent::Spawn(spawn)).await
    }

    /// Sends a request that may need several frames.
    ///
    /// # Errors
    /// [`GuestError`] if the request is too long or the connection closes.
    pub async fn request(&mut self, request: &ToAgent) -> Result<(), GuestError> {
        for frame in encode_long(request).map_err(|_| GuestError::TooLong)? {
            self.sender.send_frame(&frame).await?;
        }
        Ok(())
    }

    /// Returns the names of the processes that the guest's OOM killer has killed since the fork. Older agents report none.
    ///
    /// # Errors
    /// [`GuestError`] if the connection closes or the response is invalid.
    pub async fn oom_kills(&mut self) -> Result<Vec<String>, GuestError> {
        if !self.capabilities().await?.streaming {
            return Ok(Vec::new());
        }
        let FromAgent::OomKills(names) = self.round_trip(&ToAgent::OomKills).await? else { return Err(GuestError::Unexpected) };
        Ok(names.iter().take(OOM_KILLS_MAX).map(|name| name.chars().take(PROCESS_NAME_MAX).collect()).collect())
    }
}

impl<S: AsyncWrite> AgentSender<S> {
    /// Sends a message.
    ///
    /// # Errors
    /// [`GuestError`] if the message does not fit into a frame or the connection closes.
    pub async fn send(&mut self, message: &ToAgent) -> Result<(), GuestError> {
        let frame = encode(message).map_err(|error| GuestError::Refused(error.to_string()))?;
        self.send_frame(&frame).await
    }

    async fn send_frame(&mut self, frame: &[u8]) -> Result<(), GuestError> {
        self.0.write_all(frame).await.map_err(|_| GuestError::Gone)
    }

    /// Sends data in chunks.
    ///
    /// # Errors
    /// [`GuestError::Gone`] if the connection closes.
    pub async fn send_data(&mut self, bytes: &[u8]) -> Result<(), GuestError> {
        for piece in bytes.chunks(PIECE) {
            self.send(&ToAgent::Data(piece.to_vec())).await?;
        }
        Ok(())
    }
}

impl<S: AsyncRead> AgentReceiver<S> {
    /// Receives the next message.
    ///
    /// # Errors
    /// [`GuestError`] if the connection closes, the frame is invalid, or the agent reports a failure.
    pub async fn receive(&mut self) -> Result<FromAgent, GuestError> {
        if self.expects_hello {
            self.receive_hello().await?;
        }
        self.receive_frame().await
    }

    /// Receives the next piece of a file or an archive, or `None` at its end.
    ///
    /// # Errors
    /// As for [`Self::receive`]; [`GuestError::Unexpected`] for any other message.
    pub async fn next_piece(&mut self) -> Result<Option<Vec<u8>>, GuestError> {
        match self.receive().await? {
            FromAgent::Data(piece) => Ok(Some(piece)),
            FromAgent::Done => Ok(None),
            _ => Err(GuestError::Unexpected),
        }
    }

    async fn receive_hello(&mut self) -> Result<(), GuestError> {
        self.expects_hello = false;
        match self.receive_frame().await? {
            FromAgent::Hello { version: VERSION, .. } => Ok(()),
            FromAgent::Hello { version, .. } => Err(GuestError::OtherVersion(version)),
            _ => Err(GuestError::Unexpected),
        }
    }

    async fn receive_frame(&mut self) -> Result<FromAgent, GuestError> {
        let mut header = [0; 4];
        self.stream.read_exact(&mut header).await.map_err(|_| GuestError::Gone)?;
        let len = body_len(header).map_err(|_| GuestError::Unexpected)?;
        debug_assert!(len <= FRAME_MAX);
        let mut body = vec![0; len];
        self.stream.read_exact(&mut body).await.map_err(|_| GuestError::Gone)?;
        match decode(&body).map_err(|_| GuestError::Unexpected)? {
            FromAgent::Failed(failed) => Err(GuestError::Failed(failed)),
            message => Ok(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_download_ends_only_with_done() {
        let hello = FromAgent::Hello { version: VERSION, phase: crate::protocol::Phase::Running };

        for (last, is_complete) in [(Some(FromAgent::Done), true), (Some(FromAgent::Overdue), false), (None, false)] {
            let (near, mut far) = tokio::io::duplex(1024);
            let mut guest = Guest::pipelined(near).await.unwrap();
            for message in [hello.clone(), FromAgent::Data(vec![7])].into_iter().chain(last) {
                far.write_all(&encode(&message).unwrap()).await.unwrap();
            }
            drop(far);

            assert_eq!(guest.receiver.next_piece().await.unwrap(), Some(vec![7]));
            assert_eq!(guest.receiver.next_piece().await.ok(), is_complete.then_some(None));
        }
    }
}
