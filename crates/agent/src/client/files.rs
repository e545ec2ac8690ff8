//! File requests that work with agents of every revision.

use tokio::io::{AsyncRead, AsyncWrite};

use super::{Guest, GuestError};
use crate::protocol::{Exec, Exit, Failed, FromAgent, PIECE, REVISION_SPAWN, ToAgent};
use crate::sandbox::{Entry, FileOperation, FileOrder, REVISION_STAGED_WRITES, Spawn, VARIABLES};

/// The bits of a Linux file mode that give the type, and their value for a symbolic link.
const TYPE_MASK: u32 = 0o170_000;
const SYMLINK: u32 = 0o120_000;

/// Linux errno for "no such file".
const ENOENT: i32 = 2;
/// Maximum size of a machine's variables.
const VARIABLES_BYTES_MAX: usize = 1 << 20;

/// Reads the variables that were set for a machine: `NAME=VALUE` entries, each ending with a NUL.
///
/// # Errors
/// [`GuestError`] if the connection fails, or the guest sends more than 1 MiB.
pub async fn variables<S: AsyncRead + AsyncWrite>(agent: &mut Guest<S>) -> Result<Vec<u8>, GuestError> {
    agent.sender.send(&file_request("0", VARIABLES, FileOperation::Read)).await?;
    match agent.receiver.receive().await {
        // The file exists only once a variable has been set.
        Err(GuestError::Failed(Failed { errno: ENOENT, .. })) => return Ok(Vec::new()),
        opened => opened?,
    };
    let mut bytes = Vec::new();
    loop {
        match agent.receiver.receive().await? {
            FromAgent::Data(piece) if bytes.len() < VARIABLES_BYTES_MAX => bytes.extend(piece),
            FromAgent::Done => return Ok(bytes),
            _ => return Err(GuestError::Unexpected),
        }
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

/// Adapts a request to write a file to an older agent, which gives even an existing file to the request's user: the request
/// then names the file's owner. Returns any other request unchanged.
///
/// # Errors
/// [`GuestError`] if the connection fails.
pub async fn keeping_owner<S: AsyncRead + AsyncWrite>(agent: &mut Guest<S>, request: ToAgent) -> Result<ToAgent, GuestError> {
    let mut order = match request {
        ToAgent::File(order) if matches!(order.operation, FileOperation::Write { .. }) => order,
        other => return Ok(other),
    };
    if (REVISION_SPAWN..REVISION_STAGED_WRITES).contains(&agent.revision().await?)
        && let Some(entry) = describe(agent, order.user.clone(), order.path.clone()).await?
    {
        let path = entry.path.clone();
        // The entry of a symbolic link has the owner of the link.
        let file = match entry.target.clone() {
            Some(target) => describe(agent, None, target).await?,
            None => Some(entry),
        };
        if let Some(file) = file.filter(|file| file.mode & TYPE_MASK != SYMLINK) {
            order.user = Some(format!("{}:{}", file.owner, file.group));
            order.path = path;
        }
    }
    Ok(ToAgent::File(order))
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

/// Returns a file's metadata, or `None` if the guest cannot describe it.
async fn describe<S: AsyncRead + AsyncWrite>(
    agent: &mut Guest<S>,
    user: Option<String>,
    path: String,
) -> Result<Option<Entry>, GuestError> {
    agent.sender.send(&ToAgent::File(FileOrder { user, path, operation: FileOperation::Describe })).await?;
    match agent.receiver.receive().await {
        Ok(FromAgent::File(entry)) => Ok(Some(entry)),
        Ok(_) => Err(GuestError::Unexpected),
        Err(GuestError::Failed(_)) => Ok(None),
        Err(error) => Err(error),
    }
}
