//! A node's data directory. Nodes never share a data directory.
//!
//! ```text
//! /var/lib/farfork   0700
//!   lock             locked (flock) while the node runs; contains its PID
//!   node.json        {"format":1,"node":"<uuid>"}
//!   store/           the image store, see the crate `store`
//!   code/            a cache of the templates' translated code, see kvm/code_files.rs
//!   images/          image files of earlier releases, until they have moved into the store
//!   trust/           certificates of trusted nodes, see trust.rs
//! ```
//!
//! Every path is opened relative to the directory's file descriptor without following symlinks, so nothing outside the
//! directory is ever read or written, whatever it contains.

use std::fs::{DirBuilder, File};
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags, RenameFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use uuid::Uuid;

use super::files::{self, open_beneath};

/// Newest supported format of `node.json`. A file written by a newer farfork is left untouched.
const FORMAT: u32 = 1;
const LOCK: &str = "lock";
const NODE: &str = "node.json";
/// Maximum size of `node.json`, well above what any format needs.
const NODE_BYTES_MAX: usize = 1 << 16;
/// Maximum time to wait for a killed node process to exit and release its lock on the data directory.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const IMAGES: &str = "images";
const TRUST: &str = "trust";

/// A locked data directory.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    node: Uuid,
    directory: OwnedFd,
    trust: OwnedFd,
    /// The kernel releases the lock when the process exits, even after a crash.
    _lock: File,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct NodeFile {
    format: u32,
    node: Uuid,
}

impl NodeFile {
    fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("node.json serializes to JSON")
    }
}

impl DataDirectory {
    /// Creates the directory if necessary, locks it, and checks that it is writable.
    ///
    /// # Errors
    /// [`DataError`] if the directory is in use or not writable, or if `node.json` is corrupt or too new.
    pub fn open(path: &Path) -> Result<Self, DataError> {
        let at = DirectoryPath { directory: path };
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(|error| at.error("", error))?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::open(path, flags, Mode::empty()).map_err(|error| at.error("", error))?;
        let lock = at.lock(&directory)?;
        at.restrict_permissions(&directory)?;
        let node = at.identity(&directory)?;
        at.subdirectory(&directory, IMAGES)?;
        let trust = at.subdirectory(&directory, TRUST)?;
        Ok(Self { path: path.to_owned(), node, directory, trust, _lock: lock })
    }

    /// Returns the directory's path, for use in messages.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the node's ID, generated when the directory was created or when the node lost its Raft log.
    #[must_use]
    pub fn node(&self) -> Uuid {
        self.node
    }

    /// Returns the path of the directory in which earlier releases saved images.
    #[must_use]
    pub fn images(&self) -> PathBuf {
        self.path.join(IMAGES)
    }

    /// Returns the directory of trusted nodes' certificates.
    #[must_use]
    pub fn trust(&self) -> BorrowedFd<'_> {
        self.trust.as_fd()
    }

    /// Reads a file in the directory. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// If openat2(2) or read(2) fails; `InvalidData` if the file is longer than `bytes_max`.
    pub fn read(&self, file: &str, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
        match files::read(&self.directory, file, bytes_max) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    /// Atomically writes a file in the directory, readable only by its owner, and syncs it to disk.
    ///
    /// # Errors
    /// If openat2(2), write(2), fsync(2) or rename(2) fails. The file is unchanged.
    pub fn replace(&self, file: &str, bytes: &[u8]) -> io::Result<()> {
        files::replace(&self.directory, file, bytes)
    }

    /// Renames a file in the directory without overwriting another, and syncs the change to disk.
    ///
    /// # Errors
    /// If renameat2(2) or fsync(2) fails.
    pub fn rename(&self, file: &str, to: &str) -> io::Result<()> {
        rustix::fs::renameat_with(&self.directory, file, &self.directory, to, RenameFlags::NOREPLACE)?;
        Ok(rustix::fs::fsync(&self.directory)?)
    }

    /// Removes a file from the directory, if it exists, and syncs the change to disk.
    ///
    /// # Errors
    /// If unlinkat(2) or fsync(2) fails.
    pub fn remove(&self, file: &str) -> io::Result<()> {
        match files::remove(&self.directory, file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Returns whether a file with this name exists.
    ///
    /// # Errors
    /// If statx(2) fails.
    pub fn has(&self, file: &str) -> io::Result<bool> {
        match rustix::fs::statat(&self.directory, file, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => Ok(true),
            Err(Errno::NOENT) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Replaces the node ID stored in this data directory with `node`.
    ///
    /// # Errors
    /// As for [`DataDirectory::replace`]. The directory keeps its previous node ID.
    pub fn become_node(&mut self, node: Uuid) -> io::Result<()> {
        files::replace(&self.directory, NODE, &NodeFile { format: FORMAT, node }.to_bytes())?;
        self.node = node;
        Ok(())
    }
}

/// An error opening a node's data directory.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum DataError {
    #[error("another node{} uses {}", pid.map_or_else(String::new, |pid| format!(" (process {pid})")), path.display())]
    Taken { path: PathBuf, pid: Option<u32> },
    #[error("{} is on a read-only file system", path.display())]
    ReadOnly { path: PathBuf },
    #[error("cannot write {}: the file system is full", path.display())]
    Full { path: PathBuf },
    #[error("cannot access {}: permission denied", path.display())]
    Forbidden { path: PathBuf },
    #[error("{} has format version {found}; this farfork supports up to {FORMAT}", path.display())]
    Newer { path: PathBuf, found: u32 },
    #[error("{} is corrupt: {source}", path.display())]
    Damaged { path: PathBuf, source: serde_json::Error },
    #[error("cannot access {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

impl DataError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Taken { .. } => "stop that node, or choose another directory with --data",
            Self::ReadOnly { .. } => "remount it read-write, or choose another directory with --data",
            Self::Full { .. } => "free up disk space, or choose a directory on another file system with --data",
            Self::Forbidden { .. } => "run as its owner, or choose another directory with --data",
            Self::Newer { .. } => "use the farfork version that wrote it, or a newer one",
            Self::Damaged { .. } => "restore the file from a backup, or move it away so that the node generates a new ID",
            Self::Io { .. } => "choose a directory on a local file system with --data (requires Linux 5.6 or newer)",
        }
    }
}

/// The directory's full path, which errors include.
struct DirectoryPath<'a> {
    directory: &'a Path,
}

impl DirectoryPath<'_> {
    fn error(&self, name: &str, error: impl Into<io::Error>) -> DataError {
        let source = error.into();
        let path = if name.is_empty() { self.directory.to_owned() } else { self.directory.join(name) };
        match source.kind() {
            io::ErrorKind::ReadOnlyFilesystem => DataError::ReadOnly { path },
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => DataError::Full { path },
            io::ErrorKind::PermissionDenied => DataError::Forbidden { path },
            _ => DataError::Io { path, source },
        }
    }

    fn lock(&self, directory: &OwnedFd) -> Result<File, DataError> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
        let fd = open_beneath(directory, LOCK, flags, Mode::from(0o600)).map_err(|error| self.error(LOCK, error))?;
        let mut file = File::from(fd);
        let began = Instant::now();
        loop {
            match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => break,
                Err(Errno::WOULDBLOCK) => {
                    let mut text = String::new();
                    let read = file.rewind().and_then(|()| file.read_to_string(&mut text));
                    let pid = read.ok().and_then(|_| text.trim().parse().ok());
                    // A killed process frees its memory before it closes its files, so the lock may outlive it briefly.
                    if !pid.is_some_and(is_exiting) || began.elapsed() > EXIT_TIMEOUT {
                        return Err(DataError::Taken { path: self.directory.to_owned(), pid });
                    }
                    thread::sleep(EXIT_TIMEOUT / 200);
                }
                Err(error) => return Err(self.error(LOCK, error)),
            }
        }
        let written = file.rewind().and_then(|()| file.set_len(0)).and_then(|()| writeln!(file, "{}", std::process::id()));
        written.map_err(|error| self.error(LOCK, error))?;
        Ok(file)
    }

    /// Removes other users' access to the directory, because images contain guest memory.
    fn restrict_permissions(&self, directory: &OwnedFd) -> Result<(), DataError> {
        let mode = rustix::fs::fstat(directory).map_err(|error| self.error("", error))?.st_mode;
        if mode & 0o077 != 0 {
            rustix::fs::fchmod(directory, Mode::from(0o700)).map_err(|error| self.error("", error))?;
        }
        Ok(())
    }

    /// Reads or generates the node's ID. `node.json` is rewritten atomically at each start, so that a full disk is detected at
    /// startup.
    fn identity(&self, directory: &OwnedFd) -> Result<Uuid, DataError> {
        let path = || self.directory.join(NODE);
        let node = match files::read(directory, NODE, NODE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Uuid::now_v7(),
            Err(error) => return Err(self.error(NODE, error)),
            Ok(text) => {
                let format_of: FormatOnly = parse(&text, path)?;
                if format_of.format > FORMAT {
                    return Err(DataError::Newer { path: path(), found: format_of.format });
                }
                parse::<NodeFile>(&text, path)?.node
            }
        };
        files::replace(directory, NODE, &NodeFile { format: FORMAT, node }.to_bytes())
            .map_err(|error| self.error(NODE, error))?;
        Ok(node)
    }

    fn subdirectory(&self, directory: &OwnedFd, name: &str) -> Result<OwnedFd, DataError> {
        match rustix::fs::mkdirat(directory, name, Mode::from(0o700)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(self.error(name, error)),
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        open_beneath(directory, name, flags, Mode::empty()).map_err(|error| self.error(name, error))
    }
}

/// Returns whether a process is exiting or gone, which is detected by its no longer having an executable.
fn is_exiting(pid: u32) -> bool {
    std::fs::read_link(format!("/proc/{pid}/exe")).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Used to read only the format version from `node.json`, since that is the one field that all versions share.
#[derive(Deserialize)]
struct FormatOnly {
    format: u32,
}

fn parse<T: for<'de> Deserialize<'de>>(text: &[u8], path: impl Fn() -> PathBuf) -> Result<T, DataError> {
    serde_json::from_slice(text).map_err(|source| DataError::Damaged { path: path(), source })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn a_node_keeps_its_id() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("state/farfork");
        let first = DataDirectory::open(&path).unwrap().node();
        let again = DataDirectory::open(&path).unwrap();
        assert_eq!(again.node(), first);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(path.join(IMAGES).metadata().unwrap().permissions().mode() & 0o777, 0o700);
        assert!(!path.join("node.json.new").exists());
    }

    #[test]
    fn locked_directory_reports_the_owner_pid() {
        let path = tempfile::tempdir().unwrap();
        let held = DataDirectory::open(path.path()).unwrap();
        let error = DataDirectory::open(path.path()).unwrap_err();
        assert!(matches!(error, DataError::Taken { pid: Some(pid), .. } if pid == std::process::id()), "{error}");
        drop(held);
        assert!(DataDirectory::open(path.path()).is_ok());
    }

    #[test]
    fn open_waits_for_a_killed_node_to_exit() {
        let path = tempfile::tempdir().unwrap();
        let dying = File::create(path.path().join(LOCK)).unwrap();
        rustix::fs::flock(&dying, FlockOperation::NonBlockingLockExclusive).unwrap();
        let mut ended = std::process::Command::new("true").spawn().unwrap();
        ended.wait().unwrap();
        writeln!(&dying, "{}", ended.id()).unwrap();
        let ends = thread::spawn(move || {
            thread::sleep(Duration::from_millis(300));
            drop(dying);
        });
        assert!(DataDirectory::open(path.path()).is_ok());
        assert_eq!(std::fs::read_to_string(path.path().join(LOCK)).unwrap(), format!("{}\n", std::process::id()));
        ends.join().unwrap();
    }

    #[test]
    fn corrupt_or_newer_node_file_is_left_untouched() {
        let path = tempfile::tempdir().unwrap();
        for (text, newer) in [("", false), ("{\"format\":1}", false), ("{\"format\":2,\"more\":[]}", true), ("[", false)] {
            std::fs::write(path.path().join(NODE), text).unwrap();
            let error = DataDirectory::open(path.path()).unwrap_err();
            assert_eq!(matches!(error, DataError::Newer { found: 2, .. }), newer, "{error}");
            assert_eq!(matches!(error, DataError::Damaged { .. }), !newer, "{error}");
            assert_eq!(std::fs::read_to_string(path.path().join(NODE)).unwrap(), text);
        }
    }

    #[test]
    fn links_are_not_followed() {
        let (path, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        symlink(elsewhere.path(), path.path().join(IMAGES)).unwrap();
        let error = DataDirectory::open(path.path()).unwrap_err();
        assert!(matches!(error, DataError::Io { .. }), "{error}");
        std::fs::remove_file(path.path().join(IMAGES)).unwrap();
        let data = DataDirectory::open(path.path()).unwrap();
        symlink("/etc/passwd", path.path().join("link")).unwrap();
        for escape in ["link", "../x", "/etc/passwd", "images/../../x"] {
            assert!(open_beneath(&data.directory, escape, OFlags::RDONLY, Mode::empty()).is_err(), "{escape}");
        }
        assert!(open_beneath(&data.directory, NODE, OFlags::RDONLY, Mode::empty()).is_ok());
    }

    #[test]
    fn regular_file_as_data_directory_is_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = DataDirectory::open(file.path()).unwrap_err();
        assert!(matches!(error, DataError::Io { .. }), "{error}");
        assert!(!error.remedy().is_empty());
    }
}
