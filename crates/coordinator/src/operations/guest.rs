//! Helpers that run a program or write a file through the agent of a Linux guest. Template builds and API front ends both use
//! them.

use std::io;

use agent::protocol::{Exec, Exit, FromAgent, PIECE, REVISION_SPAWN, ToAgent};
use agent::sandbox::{Entry, FileOperation, FileOrder};
use node::guest::client::{self, GuestError};
use node::peers::Stream;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Maximum size of the output that [`output_of`] keeps.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// Number of bytes from the end of a failed program's output that its error quotes.
pub(super) const TAIL_BYTES: usize = 1000;

/// Connection to a guest's agent.
pub type Agent = client::Guest<Box<dyn Stream>>;

/// Error from a request to a guest's agent.
#[derive(Debug, Error)]
pub enum AgentError {
    /// The agent refused the request, or the connection failed.
    #[error(transparent)]
    Guest(#[from] GuestError),
    /// The content of a file could not be read from its source.
    #[error("cannot read the file's content: {0}")]
    Content(io::Error),
    /// A program did not exit with status 0.
    #[error("{}{}{tail}", describe_exit(*exit), if tail.is_empty() { "" } else { ": " })]
    Program {
        /// Exit status or signal.
        exit: Exit,
        /// End of the program's output.
        tail: String,
    },
}

impl AgentError {
    pub(super) fn program(exit: Exit, output: &[u8]) -> Self {
        let output = String::from_utf8_lossy(output);
        let tail = output[output.ceil_char_boundary(output.len().saturating_sub(TAIL_BYTES))..].trim();
        Self::Program { exit, tail: tail.to_owned() }
    }
}

/// Describes how a program exited. Do not change the wording: clients match on it.
#[must_use]
pub fn describe_exit(exit: Exit) -> String {
    match exit {
        Exit::Status(status) => format!("exit status {status}"),
        Exit::Signal(9) => "signal: killed".to_owned(),
        Exit::Signal(15) => "signal: terminated".to_owned(),
        Exit::Signal(number) => format!("signal: {number}"),
    }
}

/// Returns a program that runs a shell script with arguments, as root.
#[must_use]
pub fn shell(script: &str, arguments: &[&str]) -> Exec {
    let arguments = ["/bin/sh", "-ec", script, "sh"].iter().chain(arguments).map(|text| (*text).to_owned()).collect();
    Exec { arguments, ..Exec::default() }
}

/// Builds the agent request that performs `operation` on the file at `path` as `user`.
#[must_use]
pub fn file_request(user: &str, path: &str, operation: FileOperation) -> ToAgent {
    ToAgent::File(FileOrder { user: Some(user.to_owned()), path: path.to_owned(), operation })
}

/// Checks that the agent is new enough for file operations and background programs.
///
/// # Errors
/// [`GuestError::Older`] with `consequence` if it is too old; other errors if the connection fails.
pub async fn check_revision(agent: &mut Agent, consequence: &'static str) -> Result<(), GuestError> {
    if agent.revision().await? < REVISION_SPAWN { Err(GuestError::Older(consequence)) } else { Ok(()) }
}

/// Sends a request, and returns the first response.
///
/// # Errors
/// [`GuestError`] if the agent refuses the request, or the connection fails.
pub async fn round_trip(agent: &mut Agent, request: &ToAgent) -> Result<FromAgent, GuestError> {
    agent.sender.send(request).await?;
    agent.receiver.receive().await
}

/// Sends a request to write a file, followed by the content. Returns the file's metadata.
///
/// # Errors
/// [`AgentError`] if the content cannot be read, or the guest cannot write the file.
pub async fn write_file(agent: &mut Agent, request: &ToAgent, content: impl AsyncRead + Unpin) -> Result<Entry, AgentError> {
    match send_content(agent, request, content).await? {
        FromAgent::File(entry) => Ok(entry),
        _ => Err(GuestError::Unexpected.into()),
    }
}

/// Sends a request followed by data, and returns the response.
pub(super) async fn send_content(
    agent: &mut Agent,
    request: &ToAgent,
    mut content: impl AsyncRead + Unpin,
) -> Result<FromAgent, AgentError> {
    agent.sender.send(request).await?;
    let mut chunk = vec![0; PIECE];
    loop {
        let count = content.read(&mut chunk).await.map_err(AgentError::Content)?;
        if count == 0 {
            break;
        }
        agent.sender.send_data(&chunk[..count]).await?;
    }
    Ok(round_trip(agent, &ToAgent::DataEnd).await?)
}

/// Runs a program until it exits, and returns about the first MiB of its standard output and standard error.
///
/// # Errors
/// [`AgentError::Program`] unless it exits with status 0; other errors if the connection fails.
pub async fn output_of(agent: &mut Agent, program: Exec) -> Result<String, AgentError> {
    let mut output = Vec::new();
    agent.run(program, false).await?;
    loop {
        match agent.receiver.receive().await? {
            FromAgent::Stdout(bytes) | FromAgent::Stderr(bytes) if output.len() < OUTPUT_BYTES_MAX => output.extend(bytes),
            FromAgent::Stdout(_) | FromAgent::Stderr(_) => {}
            FromAgent::Exited(Exit::Status(0)) => return Ok(String::from_utf8_lossy(&output).into_owned()),
            FromAgent::Exited(exit) => return Err(AgentError::program(exit, &output)),
            _ => return Err(GuestError::Unexpected.into()),
        }
    }
}
