//! Helpers that run a program or write a file through the agent of a Linux guest. Template builds and API front ends both use
//! them.

use std::io;

pub use agent::client::files::{describe_exit, file_request, in_working_directory, is_relative, shell, variables};
pub use agent::client::old_agents::keeping_owner;
use agent::client::{self, GuestError};
use agent::protocol::{Exec, Exit, FromAgent, PIECE, ToAgent};
use agent::sandbox::{Entry, WRITE_BUFFER_BYTES};
use node::peers::Stream;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Maximum size of the output that [`output_of`] keeps.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// Number of bytes from the end of a failed program's output that its error quotes.
pub const TAIL_BYTES: usize = 1000;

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
    /// Creates the error of a program that has printed `output`.
    #[must_use]
    pub fn program(exit: Exit, output: &[u8]) -> Self {
        let output = String::from_utf8_lossy(output);
        let tail = output[output.ceil_char_boundary(output.len().saturating_sub(TAIL_BYTES))..].trim();
        Self::Program { exit, tail: tail.to_owned() }
    }
}

/// Sends a request to write a file, followed by the content. Returns the file's metadata.
///
/// # Errors
/// [`AgentError`] if the content cannot be read, or the guest cannot write the file.
pub async fn write_file(
    agent: &mut Agent,
    request: &ToAgent,
    mut content: impl AsyncRead + Unpin,
) -> Result<Entry, AgentError> {
    // An older agent truncates the file when the request arrives, so a source that fails early must not reach it.
    let mut start = Vec::new();
    (&mut content).take(WRITE_BUFFER_BYTES).read_to_end(&mut start).await.map_err(AgentError::Content)?;
    let request = keeping_owner(agent, request.clone()).await?;
    match send_content(agent, &request, AsyncReadExt::chain(io::Cursor::new(start), content)).await? {
        FromAgent::File(entry) => Ok(entry),
        _ => Err(GuestError::Unexpected.into()),
    }
}

/// Sends a request followed by data, and returns the response.
pub async fn send_content(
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
    Ok(agent.round_trip(&ToAgent::DataEnd).await?)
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
            FromAgent::Exited(Exit::Status(0)) => return Ok(String::from_utf8_lossy_owned(output)),
            FromAgent::Exited(exit) => return Err(AgentError::program(exit, &output)),
            _ => return Err(GuestError::Unexpected.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use agent::protocol::{Phase, VERSION, receive, send};
    use agent::sandbox::{FileOperation, FileOrder};

    use super::*;

    /// Writes a file through an agent of revision 8, in which it belongs to 7:8. Returns the write requests that arrived.
    async fn requests_of(content: impl AsyncRead + Unpin) -> Vec<FileOrder> {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let guest = std::thread::spawn(move || {
            let entry =
                Entry { path: "/root/a".into(), mode: 0o100_600, owner: "7".into(), group: "8".into(), ..Entry::default() };
            let mut version = VERSION;
            let mut writes = Vec::new();
            while let Ok(request) = receive::<ToAgent>(&mut theirs) {
                let response = match request {
                    ToAgent::Hello { .. } => {
                        FromAgent::Hello { version: std::mem::replace(&mut version, 8), phase: Phase::Running }
                    }
                    ToAgent::File(order) if order.operation != FileOperation::Describe => {
                        writes.push(order);
                        continue;
                    }
                    ToAgent::Data(_) => continue,
                    _ => FromAgent::File(entry.clone()),
                };
                send(&mut theirs, &response).unwrap();
            }
            writes
        });
        ours.set_nonblocking(true).unwrap();
        let stream: Box<dyn Stream> = Box::new(tokio::net::UnixStream::from_std(ours).unwrap());
        let mut agent = Agent::handshake(stream).await.unwrap();
        drop(write_file(&mut agent, &file_request("0", "a", FileOperation::Write { attributes: Vec::new() }), content).await);
        drop(agent);
        guest.join().unwrap()
    }

    #[tokio::test]
    async fn an_older_agent_keeps_the_owner_and_never_sees_a_source_that_fails_early() {
        let writes = requests_of(&b"new"[..]).await;
        assert_eq!((writes[0].user.as_deref(), writes[0].path.as_str()), (Some("7:8"), "/root/a"));
        // Reading a directory fails.
        let failing = AsyncReadExt::chain(&b"half"[..], tokio::fs::File::open("/").await.unwrap());
        assert!(requests_of(failing).await.is_empty());
    }
}
