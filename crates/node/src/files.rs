//! File access relative to a directory's file descriptor. Symlinks are not followed, and writes are atomic.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

/// Opens a path beneath `directory` without following symlinks.
///
/// # Errors
/// If openat2(2) fails.
pub fn open_beneath(directory: &OwnedFd, path: &str, flags: OFlags, mode: Mode) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    rustix::fs::openat2(directory, path, flags, mode, resolve)
}

/// Reads a whole file of at most `bytes_max` bytes.
///
/// # Errors
/// If the file cannot be read or is too large.
pub fn read(directory: &OwnedFd, file: &str, bytes_max: usize) -> io::Result<Vec<u8>> {
    let fd = open_beneath(directory, file, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    let mut bytes = Vec::new();
    File::from(fd).take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > bytes_max {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("the file is larger than {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// Atomically replaces a file, makes it readable only by its owner, and syncs it to disk.
///
/// # Errors
/// If the file cannot be written. The old content is kept.
pub fn replace(directory: &OwnedFd, file: &str, bytes: &[u8]) -> io::Result<()> {
    let new = format!("{file}.new");
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
    let mut written = File::from(open_beneath(directory, &new, flags, Mode::from(0o600))?);
    if let Err(error) = written.write_all(bytes).and_then(|()| written.sync_all()) {
        // Best effort: a partial file would take up space on a disk that may be full.
        let _ = rustix::fs::unlinkat(directory, &new, AtFlags::empty());
        return Err(error);
    }
    rustix::fs::renameat(directory, &new, directory, file)?;
    Ok(rustix::fs::fsync(directory)?)
}

/// Removes a file and syncs the change to disk.
pub(super) fn remove(directory: &OwnedFd, file: &str) -> io::Result<()> {
    rustix::fs::unlinkat(directory, file, AtFlags::empty())?;
    Ok(rustix::fs::fsync(directory)?)
}
