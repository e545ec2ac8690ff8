//! Errors of `farfork up` and `farfork down`.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use thiserror::Error;
use types::ExitCode;

use crate::cli::error::CommandError;
use crate::cli::output::shell_quote;
use ::node::DataError;

/// Reason why `farfork up` or `farfork down` failed.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum UpError {
    #[error("another `farfork up` or `farfork down` is running on {}", directory.display())]
    Busy { directory: PathBuf },
    #[error("{} is not empty and does not belong to a local cluster", directory.display())]
    Foreign { directory: PathBuf },
    #[error("{} belongs to another user (uid {owner})", directory.display())]
    Owner { directory: PathBuf, owner: u32 },
    #[error("{} is corrupt: {source}", file.display())]
    Damaged { file: PathBuf, source: serde_json::Error },
    #[error("{} has format version {found}; this farfork supports up to {known}", file.display())]
    Newer { file: PathBuf, found: u64, known: u32 },
    #[error("cannot access {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Data(#[from] DataError),
    #[error("socket path {} is too long: {} bytes, and the limit is 107", path.display(), path.as_os_str().len())]
    TooLong { path: PathBuf },
    #[error("the local cluster in {} has {has}", directory.display())]
    Different { directory: PathBuf, has: String },
    #[error("the nodes of the local cluster in {} are running with {setting}", directory.display())]
    NeedsRestart { directory: PathBuf, setting: String },
    #[error("{name} is a member of the cluster, but its data in {} is gone; the other nodes are running", data.display())]
    DataLost { name: String, data: PathBuf, socket: PathBuf },
    #[error("the data of {names} is gone, and the other nodes of the cluster have no quorum")]
    QuorumLost { names: String, survivor: PathBuf, passphrase: PathBuf },
    #[error("the cluster has revoked {names}, by a recovery or by `farfork node revoke`")]
    Revoked { names: String, directory: PathBuf },
    #[error("`ip` not found; it is needed to give each node its own network namespace")]
    NoIp,
    #[error("`{command}` failed: {message}")]
    Ip { command: String, message: String },
    #[error("cannot enter network namespace {name}: {source}")]
    Namespace { name: String, source: io::Error },
    #[error("cannot start {name}: {source}")]
    Start { name: String, source: io::Error },
    #[error("{name} exited during startup: {said} (its log is {})", log.display())]
    Exited { name: String, log: PathBuf, said: String, remedy: Option<String>, code: Option<i32> },
    #[error("timed out after {} s waiting until {what}", timeout.as_secs())]
    Timeout { what: String, timeout: Duration, directory: PathBuf },
    #[error("{name} (PID {pid}) did not exit after SIGKILL")]
    Unkillable { name: String, pid: i32 },
}

impl UpError {
    pub(super) fn io(path: impl AsRef<Path>, source: impl Into<io::Error>) -> Self {
        Self::Io { path: path.as_ref().to_owned(), source: source.into() }
    }
}

impl CommandError for UpError {
    fn remedy(&self) -> String {
        match self {
            Self::Busy { .. } => "wait for it to finish, or choose another directory with --data".to_owned(),
            Self::Foreign { .. } => "name a new or an empty directory with --data".to_owned(),
            Self::Owner { .. } => "run as that user, or name another directory with --data".to_owned(),
            Self::Damaged { .. } => {
                "repair the file or restore it from a copy, or start another cluster with --data; the nodes' data is not affected".to_owned()
            }
            Self::Newer { .. } => "use the newer farfork".to_owned(),
            Self::Io { .. } => "use --data to choose a writable directory on a local file system".to_owned(),
            Self::Data(error) => error.remedy().to_owned(),
            Self::TooLong { .. } => "use --data to choose a directory with a shorter path".to_owned(),
            Self::Different { .. } => "omit these flags, or start another cluster in a new directory with --data".to_owned(),
            Self::NeedsRestart { directory, .. } => {
                format!("run `farfork down --data {}`, which keeps their data, and then repeat this command", shell_quote(directory))
            }
            Self::DataLost { name, socket, .. } => format!(
                "put the directory back; if it is gone for good, run `farfork node revoke {name} --socket {}`. Then repeat this command",
                shell_quote(socket)
            ),
            Self::QuorumLost { survivor, passphrase, .. } => format!(
                "put the data back; if it is gone for good, see what `farfork cluster recover --data {} --ca-passphrase-file {}` can save",
                shell_quote(survivor),
                shell_quote(passphrase)
            ),
            Self::Revoked { directory, .. } => format!(
                "for each of them, move everything but `store` out of {}/NODE/data; then repeat this command, which joins them again",
                directory.display()
            ),
            Self::NoIp => "install iproute2, or run all nodes on the loopback interface with --no-namespaces".to_owned(),
            Self::Ip { .. } | Self::Namespace { .. } => {
                "load the kernel modules veth and bridge, or use --no-namespaces if namespaces are not permitted".to_owned()
            }
            Self::Start { .. } => "check the limits on processes and file descriptors with `farfork doctor`".to_owned(),
            Self::Exited { remedy, log, .. } => {
                remedy.clone().unwrap_or_else(|| format!("read {}; `farfork doctor` shows what this host lacks", log.display()))
            }
            Self::Timeout { directory, .. } => format!("read the logs, {}/node-*/log, and try again", directory.display()),
            Self::Unkillable { pid, .. } => {
                format!("check /proc/{pid}/stack to see where it is blocked, then run `farfork down` again")
            }
        }
    }

    fn code(&self) -> &'static str {
        match self {
            Self::Busy { .. } => "BUSY",
            Self::NoIp | Self::Ip { .. } | Self::Namespace { .. } => "NAMESPACES",
            Self::Start { .. } | Self::Exited { .. } => "NODE_ENDED",
            Self::Timeout { .. } => "DEADLINE_EXCEEDED",
            Self::Different { .. } | Self::NeedsRestart { .. } | Self::TooLong { .. } => "USAGE",
            _ => "LOCAL_CLUSTER",
        }
    }

    fn exit_code(&self) -> ExitCode {
        const UNREACHABLE: Option<i32> = Some(ExitCode::Unreachable as i32);
        match self {
            Self::Exited { code, .. } if *code == UNREACHABLE => ExitCode::Unreachable,
            Self::Different { .. } | Self::NeedsRestart { .. } | Self::TooLong { .. } | Self::Foreign { .. } => ExitCode::Usage,
            _ => ExitCode::Refused,
        }
    }
}
