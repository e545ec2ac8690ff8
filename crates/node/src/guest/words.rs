//! A conversation with the agent of a guest, over any stream. What the agent says is trusted only about that guest.

use agent::protocol::{
    Exec, FRAME_MAX, Failed, FromAgent, LONG_MAX, OOM_KILLS_MAX, PIECE, REVISION_LONG, REVISION_STREAMING, ToAgent, VERSION,
    body_len, decode, encode, encode_long,
};
use agent::sandbox::Spawn;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};

mod evaluate;

pub use evaluate::Evaluated;

/// Why a conversation with a guest did not come to its end.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum GuestError {
    #[error("the guest broke off; the machine may have ended")]
    Gone,
    #[error("the guest's agent speaks another version of the protocol ({0})")]
    OtherVersion(u16),
    #[error("the guest's agent said something that was not asked")]
    Nonsense,
    #[error("the machine's agent is of an older farfork, which {0}")]
    Older(&'static str),
    #[error("arguments and variables of more than {LONG_MAX} bytes")]
    TooLong,
    #[error("in the guest: {0}")]
    Failed(Failed),
    #[error("{0}")]
    Refused(String),
}

impl GuestError {
    /// What to do about it, in one line.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Gone => "`farfork ls --all` says whether it ended, `farfork logs` what it printed last",
            Self::OtherVersion(_) => "build its template again with this farfork's agent (make guest)",
            Self::Nonsense => "do not trust this machine: end it, and fork another",
            Self::Older(_) => "build its template again with this farfork's agent (make guest), and fork it anew",
            Self::TooLong | Self::Failed(Failed { errno: E2BIG, .. }) => {
                "pass what is long by standard input (-i) or as a file (`farfork cp`): Linux takes 128 KiB in one argument or \
                 variable, and 2 MiB in all"
            }
            Self::Failed(_) => "correct what it says, and try again",
            Self::Refused(_) => "`farfork help` shows how the command is used",
        }
    }

    /// The exit status of the program `farfork`: 127 or 126, as in shells, if a command was not found or cannot be run,
    /// otherwise 125, as with container tools, since other numbers are the guest's.
    #[must_use]
    pub fn exit_status(&self) -> u8 {
        match self {
            Self::Failed(Failed { errno: 2, .. }) => 127,
            Self::Failed(Failed { errno: 13, .. }) => 126,
            _ => OWN_FAILURE,
        }
    }
}

/// Linux keeps 15 bytes of the name of a process.
const PROCESS_NAME_MAX: usize = 16;
/// Linux' number of "argument list too long".
const E2BIG: i32 = 7;

/// What `exec` and `eval` exit with when it was not the guest's program that failed.
pub const OWN_FAILURE: u8 = 125;

/// A conversation after its greeting.
pub struct Guest<S> {
    /// The receiving half.
    pub hears: Hears<S>,
    /// The sending half.
    pub says: Says<S>,
}

/// The receiving half of a conversation.
pub struct Hears<S>(ReadHalf<S>);

/// The sending half of a conversation.
pub struct Says<S>(WriteHalf<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> Guest<S> {
    /// Connects to a port of the guest's loopback, and returns the stream with whoever listens there.
    ///
    /// # Errors
    /// [`GuestError`].
    pub async fn dial(mut self, port: u16) -> Result<S, GuestError> {
        self.says.say(&ToAgent::Dial { port }).await?;
        match self.hears.hear().await? {
            FromAgent::Done => Ok(self.hears.0.unsplit(self.says.0)),
            _ => Err(GuestError::Nonsense),
        }
    }
}

impl<S: AsyncRead + AsyncWrite> Guest<S> {
    /// Greets the agent at the other end of a stream.
    ///
    /// # Errors
    /// [`GuestError`].
    pub async fn greet(stream: S) -> Result<Self, GuestError> {
        let (hears, says) = tokio::io::split(stream);
        let mut guest = Self { hears: Hears(hears), says: Says(says) };
        guest.says.say(&ToAgent::Hello { version: VERSION }).await?;
        match guest.hears.hear().await? {
            FromAgent::Hello { version: VERSION, .. } => Ok(guest),
            FromAgent::Hello { version, .. } => Err(GuestError::OtherVersion(version)),
            _ => Err(GuestError::Nonsense),
        }
    }

    /// Asks for the agent's revision of the protocol: what it knows besides the first.
    ///
    /// # Errors
    /// [`GuestError`].
    pub async fn revision(&mut self) -> Result<u16, GuestError> {
        self.says.say(&ToAgent::Hello { version: VERSION }).await?;
        match self.hears.hear().await {
            Ok(FromAgent::Hello { version, .. }) => Ok(version),
            // One that was built before there were any.
            Err(GuestError::Failed(_)) => Ok(VERSION),
            Ok(_) => Err(GuestError::Nonsense),
            Err(error) => Err(error),
        }
    }

    /// Has the agent run a program, where the image's own are run if `is_as_image`, and whatever the length of its arguments.
    ///
    /// # Errors
    /// [`GuestError`]; [`GuestError::Older`] if the agent cannot do that.
    pub async fn run(&mut self, program: Exec, is_as_image: bool) -> Result<(), GuestError> {
        let message = if is_as_image { ToAgent::ExecAsImage(program) } else { ToAgent::Exec(program) };
        let frames = encode_long(&message).map_err(|_| GuestError::TooLong)?;
        if (is_as_image || frames.len() > 1) && self.revision().await? < REVISION_LONG {
            return Err(GuestError::Older(if is_as_image {
                "does not know the user and directory of an image"
            } else {
                "takes at most 64 KiB of arguments and variables (more goes by standard input)"
            }));
        }
        for frame in frames {
            self.says.say_frame(&frame).await?;
        }
        Ok(())
    }

    /// Has the agent run a program that outlives this connection, which shows it from now on. Asks only agents that know how.
    ///
    /// # Errors
    /// [`GuestError`].
    pub async fn spawn(&mut self, spawn: Spawn) -> Result<(), GuestError> {
        for frame in encode_long(&ToAgent::Spawn(spawn)).map_err(|_| GuestError::TooLong)? {
            self.says.say_frame(&frame).await?;
        }
        Ok(())
    }

    /// Names of the processes that the guest's kernel has killed for lack of memory since the fork. Older agents report none.
    ///
    /// # Errors
    /// [`GuestError`].
    pub async fn oom_kills(&mut self) -> Result<Vec<String>, GuestError> {
        if self.revision().await? < REVISION_STREAMING {
            return Ok(Vec::new());
        }
        self.says.say(&ToAgent::OomKills).await?;
        let FromAgent::OomKills(names) = self.hears.hear().await? else { return Err(GuestError::Nonsense) };
        Ok(names.iter().take(OOM_KILLS_MAX).map(|name| name.chars().take(PROCESS_NAME_MAX).collect()).collect())
    }
}

impl<S: AsyncWrite> Says<S> {
    /// Sends a message.
    ///
    /// # Errors
    /// [`GuestError`].
    pub async fn say(&mut self, message: &ToAgent) -> Result<(), GuestError> {
        let frame = encode(message).map_err(|error| GuestError::Refused(error.to_string()))?;
        self.say_frame(&frame).await
    }

    async fn say_frame(&mut self, frame: &[u8]) -> Result<(), GuestError> {
        self.0.write_all(frame).await.map_err(|_| GuestError::Gone)
    }

    /// Sends data, in pieces.
    ///
    /// # Errors
    /// [`GuestError`].
    pub async fn say_data(&mut self, bytes: &[u8]) -> Result<(), GuestError> {
        for piece in bytes.chunks(PIECE) {
            self.say(&ToAgent::Data(piece.to_vec())).await?;
        }
        Ok(())
    }
}

impl<S: AsyncRead> Hears<S> {
    /// Receives the next message. A failure that the agent reports is returned as an error.
    ///
    /// # Errors
    /// [`GuestError`].
    pub async fn hear(&mut self) -> Result<FromAgent, GuestError> {
        let mut header = [0; 4];
        self.0.read_exact(&mut header).await.map_err(|_| GuestError::Gone)?;
        let len = body_len(header).map_err(|_| GuestError::Nonsense)?;
        debug_assert!(len <= FRAME_MAX);
        let mut body = vec![0; len];
        self.0.read_exact(&mut body).await.map_err(|_| GuestError::Gone)?;
        match decode(&body).map_err(|_| GuestError::Nonsense)? {
            FromAgent::Failed(failed) => Err(GuestError::Failed(failed)),
            message => Ok(message),
        }
    }
}
