//! File requests that work with agents of every revision.

use tokio::io::{AsyncRead, AsyncWrite};

use super::{Guest, GuestError};
use crate::protocol::{Exec, Exit, Failed, FromAgent, PIECE, ToAgent};
use crate::sandbox::{FileOperation, FileOrder, Spawn, VARIABLES};

/// Linux errno for "no such file".
const ENOENT: i32 = 2;
/// Maximum size of a machine's variables.
const VARIABLES_BYTES_MAX: usize = 1 << 20;

/// Reads the variables that were set for a machine: `NAME=VALUE` entries, each ending with a NUL.
///
/// # Errors
/// [`GuestError`] if the connection fails, or the guest sends more than 1 MiB.
pub async fn variables<S: AsyncRead + AsyncWrite>(agent: &mut Guest<S>) -> Result<Vec<u8>, GuestError> {
    match agent.round_trip(&file_request("0", VARIABLES, FileOperation::Read)).await {
        // The file exists only once a variable has been set.
        Err(GuestError::Failed(Failed { errno: ENOENT, .. })) => return Ok(Vec::new()),
        opened => opened?,
    };
    let mut bytes = Vec::new();
    while let Some(piece) = agent.receiver.next_piece().await? {
        if bytes.len() >= VARIABLES_BYTES_MAX {
            return Err(GuestError::Unexpected);
        }
        bytes.extend(piece);
    }
    Ok(bytes)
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

/// Returns whether a path in a guest starts neither at the root nor, with `~`, in the user's home.
#[must_use]
pub fn is_relative(path: &str) -> bool {
    !matches!(path.split('/').next(), Some("" | "~"))
}

/// Resolves a relative path against the directory in which `user`'s programs start. The guest's shell reports that directory,
/// so this works with every agent that can spawn a program.
///
/// # Errors
/// [`GuestError::Failed`] if the shell cannot run there; other errors if the connection fails.
pub async fn in_working_directory<S: AsyncRead + AsyncWrite>(
    mut agent: Guest<S>,
    user: Option<String>,
    path: &str,
) -> Result<String, GuestError> {
    agent.spawn(Spawn { program: Exec { user, ..shell("pwd", &[]) }, ..Spawn::default() }).await?;
    let mut output = Vec::new();
    let exit = loop {
        match agent.receiver.receive().await? {
            FromAgent::Stdout(bytes) if output.len() < PIECE => output.extend(bytes),
            FromAgent::Started { .. } | FromAgent::Stderr(_) => {}
            FromAgent::Exited(exit) => break exit,
            _ => return Err(GuestError::Unexpected),
        }
    };
    match str::from_utf8(&output).ok().and_then(|line| line.strip_suffix('\n')) {
        Some(directory) if directory.starts_with('/') => Ok(format!("{directory}/{path}")),
        _ => {
            let message = format!("`pwd` did not print the working directory ({})", describe_exit(exit));
            Err(GuestError::Failed(Failed { message, errno: 0 }))
        }
    }
}
