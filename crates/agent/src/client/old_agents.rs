//! Requests that replace the features which the agents of old templates [lack](crate::Capabilities).

use std::collections::BTreeMap;

use tokio::io::{AsyncRead, AsyncWrite};

use super::{Guest, GuestError};
use crate::protocol::{FromAgent, ToAgent};
use crate::sandbox::{Entry, FileOperation, FileOrder, Stat};

/// Maximum number of connections that [`dial`] may have open for one user of a machine's ports. Each takes a stream and two of the
/// agent's threads.
pub(super) const DIALS_MAX: usize = 128;
/// The bits of a Linux file mode that give the type, and their value for a symbolic link.
const TYPE_MASK: u32 = 0o170_000;
const SYMLINK: u32 = 0o120_000;
/// Maximum size of a listing in memory.
const LISTING_BYTES_MAX: usize = 256 << 20;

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

    let has = agent.capabilities().await?;
    if has.sandbox
        && !has.staged_writes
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

/// Returns the request for an archive of a path. An older agent sends the holes of sparse files as zeros.
///
/// # Errors
/// [`GuestError`] if the connection fails.
pub async fn archive_request<S: AsyncRead + AsyncWrite>(agent: &mut Guest<S>, path: String) -> Result<ToAgent, GuestError> {
    Ok(if agent.capabilities().await?.sparse_files { ToAgent::GetSparse { path } } else { ToAgent::Get { path } })
}

/// Connects to a port without a tunnel. The server's half-close then ends both directions, and a reset looks like an orderly end.
pub(super) async fn dial<S: AsyncRead + AsyncWrite + Unpin>(mut agent: Guest<S>, port: u16) -> Result<S, GuestError> {
    agent.check_revision("cannot forward ports").await?;
    agent.hand_over(&ToAgent::Dial { port }).await
}

/// Sends a request with [`FileOperation::Stat`], and returns the files by their paths; none if the agent cannot list the path.
/// Listings show what an older agent has silently left out of an archive or a diff.
///
/// # Errors
/// [`GuestError`] if the connection fails, or the listing is too large.
pub async fn listing<S: AsyncRead + AsyncWrite>(
    agent: &mut Guest<S>,
    request: &ToAgent,
) -> Result<BTreeMap<String, Stat>, GuestError> {
    agent.sender.send(request).await?;

    let mut files = BTreeMap::new();
    let mut bytes = 0;
    loop {
        match agent.receiver.receive().await {
            Ok(FromAgent::Stat(file)) if bytes < LISTING_BYTES_MAX => {
                bytes += size_of::<Stat>() + 2 * file.path.len() + file.target.as_ref().map_or(0, String::len);
                files.insert(file.path.clone(), file);
            }
            Ok(FromAgent::Done) | Err(GuestError::Failed(_)) => return Ok(files),
            Ok(_) => return Err(GuestError::Unexpected),
            Err(error) => return Err(error),
        }
    }
}

/// Returns Python statements that define the variables which `code` uses, for a main process that takes no `variables`.
pub(super) fn assignments(code: &str, variables: &[(&str, &str)]) -> Vec<String> {
    let used = variables.iter().filter(|(name, _)| code.contains(name));
    used.map(|(name, json)| {
        // The value is hex-encoded to prevent code injection.
        let hex = hex::encode(json);
        format!("globals().setdefault('{name}', __import__('json').loads(b''.fromhex('{hex}'))) and None")
    })
    .collect()
}

/// Returns a file's metadata, or `None` if the guest cannot describe it.
async fn describe<S: AsyncRead + AsyncWrite>(
    agent: &mut Guest<S>,
    user: Option<String>,
    path: String,
) -> Result<Option<Entry>, GuestError> {
    match agent.round_trip(&ToAgent::File(FileOrder { user, path, operation: FileOperation::Describe })).await {
        Ok(FromAgent::File(entry)) => Ok(Some(entry)),
        Ok(_) => Err(GuestError::Unexpected),
        Err(GuestError::Failed(_)) => Ok(None),
        Err(error) => Err(error),
    }
}
