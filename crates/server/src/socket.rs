//! Unix socket of a node.
//!
//! Two nodes that start at the same time must not both replace a stale socket. A lock on the file `<socket>.lock` decides which
//! one may; the kernel releases it however the node exits. The socket gets its mode before it listens, so that no client can
//! connect in between.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use thiserror::Error;

/// Maximum number of connections that wait to be accepted (the kernel caps it at net.core.somaxconn).
const BACKLOG: i32 = 4096;

/// Listening Unix socket. Its file is removed on drop.
#[derive(Debug)]
pub struct Socket {
    path: PathBuf,
    listener: UnixListener,
    _lock: File,
}

impl Socket {
    /// Creates the socket with mode 0600. Missing directories are created with mode 0700.
    ///
    /// # Errors
    /// [`SocketError`] if the path is in use, is too long, or cannot be created.
    pub fn bind(path: &Path) -> Result<Self, SocketError> {
        let io = |source| SocketError::Io { path: path.to_owned(), source };
        let address = SocketAddrUnix::new(path)
            .map_err(|_| SocketError::TooLong { path: path.to_owned(), bytes: path.as_os_str().len() })?;
        if let Some(directory) = path.parent().filter(|directory| !directory.as_os_str().is_empty()) {
            DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(io)?;
        }
        let lock = lock(path)?;
        remove_stale(path)?;
        let socket = listening(&address, path).map_err(|error| io(error.into()))?;
        let listener = UnixListener::from(socket);
        listener.set_nonblocking(true).map_err(io)?;
        Ok(Self { path: path.to_owned(), listener, _lock: lock })
    }

    /// Returns the path of the socket.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a Tokio listener for the socket.
    ///
    /// # Errors
    /// If dup(2) fails, or the runtime cannot register the socket.
    pub fn listener(&self) -> io::Result<tokio::net::UnixListener> {
        tokio::net::UnixListener::from_std(self.listener.try_clone()?)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove the socket file");
        }
    }
}

/// Error from creating a node's socket.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages document the variants and their fields")]
pub enum SocketError {
    #[error("another node listens on {}", path.display())]
    Taken { path: PathBuf },
    #[error("{} exists and is not a socket", path.display())]
    NoSocket { path: PathBuf },
    #[error("socket path {} is too long: {bytes} bytes, at most 107 are allowed", path.display())]
    TooLong { path: PathBuf, bytes: usize },
    #[error("cannot create {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

impl SocketError {
    /// Returns one line that says how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Taken { .. } => "stop that node, or give this one another socket with --socket",
            Self::NoSocket { .. } => "move that file away, or choose another socket with --socket",
            Self::TooLong { .. } => "choose a shorter path with --socket",
            Self::Io { .. } => "pass --socket with a path in a directory that this user may write to",
        }
    }
}

fn lock(path: &Path) -> Result<File, SocketError> {
    let io = |source| SocketError::Io { path: path.to_owned(), source };
    let mut name = path.as_os_str().to_owned();
    name.push(".lock");
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(name).map_err(io)?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(Errno::WOULDBLOCK) => Err(SocketError::Taken { path: path.to_owned() }),
        Err(error) => Err(io(error.into())),
    }
}

/// Removes the socket of a node that has exited, but not a socket that still accepts connections.
fn remove_stale(path: &Path) -> Result<(), SocketError> {
    let metadata = match path.symlink_metadata() {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(SocketError::Io { path: path.to_owned(), source }),
    };
    if !metadata.file_type().is_socket() {
        return Err(SocketError::NoSocket { path: path.to_owned() });
    }
    match UnixStream::connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            tracing::info!(path = %path.display(), "replacing a stale socket");
            std::fs::remove_file(path).map_err(|source| SocketError::Io { path: path.to_owned(), source })
        }
        _ => Err(SocketError::Taken { path: path.to_owned() }),
    }
}

fn listening(address: &SocketAddrUnix, path: &Path) -> Result<OwnedFd, Errno> {
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    rustix::net::bind(&socket, address)?;
    let mode = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(path, mode).map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_is_exclusive_and_a_stale_one_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("run/farfork.sock");
        let first = Socket::bind(&path).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(path.parent().unwrap().metadata().unwrap().permissions().mode() & 0o777, 0o700);
        assert!(matches!(Socket::bind(&path), Err(SocketError::Taken { .. })));
        drop(first);
        assert!(!path.exists());
        drop(UnixListener::bind(&path).unwrap());
        assert!(path.exists(), "std's listener does not remove its file");
        drop(Socket::bind(&path).unwrap());
    }

    #[test]
    fn foreign_sockets_and_files_are_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s");
        let foreign = UnixListener::bind(&path).unwrap();
        assert!(matches!(Socket::bind(&path), Err(SocketError::Taken { .. })));
        drop(foreign);
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, "precious").unwrap();
        assert!(matches!(Socket::bind(&path), Err(SocketError::NoSocket { .. })));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
        let long = directory.path().join("x".repeat(200));
        let error = Socket::bind(&long).unwrap_err();
        assert!(matches!(error, SocketError::TooLong { .. }), "{error}");
        assert!(!error.remedy().is_empty());
    }
}
