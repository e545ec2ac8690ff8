//! All file operations of the store. Paths are resolved beneath a directory's descriptor, without following symlinks.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FallocateFlags, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::StoreError;

/// Suffix of a file that is still being written. Such files are deleted when the store is opened.
pub(crate) const TEMPORARY: &str = ".tmp";

/// Calls the test hook before a file operation. Expands to nothing without the feature `testing`.
macro_rules! hook {
    ($operation:expr, $path:expr) => {
        #[cfg(feature = "testing")]
        {
            use crate::fault::Operation::*;
            crate::fault::before($operation, $path).map_err(|error| StoreError::io("accessing", $path.to_owned(), error))?;
        }
    };
}

/// An open directory.
#[derive(Debug)]
pub(crate) struct Directory {
    fd: OwnedFd,
    path: PathBuf,
}

/// An open file.
#[derive(Debug)]
pub(crate) struct OpenFile {
    file: File,
    path: PathBuf,
}

impl Directory {
    pub(crate) fn open(path: &Path) -> Result<Self, StoreError> {
        let fd = rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        Ok(Self { fd: fd.map_err(|error| StoreError::io("opening", path.to_owned(), error))?, path: path.to_owned() })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Opens a subdirectory, which is created if necessary. Its directory entry is synced either way, since an earlier process
    /// may have been killed before it could do that.
    pub(crate) fn subdirectory(&self, name: &str) -> Result<Self, StoreError> {
        let path = self.path.join(name);
        hook!(CreateDirectory, &path);
        match rustix::fs::mkdirat(&self.fd, name, Mode::from(0o700)) {
            Ok(()) | Err(Errno::EXIST) => self.sync()?,
            Err(error) => return Err(StoreError::io("creating", path, error)),
        }
        Ok(Self { fd: self.open_beneath(name, OFlags::RDONLY | OFlags::DIRECTORY)?.file.into(), path })
    }

    /// Lists the entries whose names are valid UTF-8, sorted.
    pub(crate) fn list(&self) -> Result<Vec<String>, StoreError> {
        let failed = |error| StoreError::io("listing", self.path.clone(), error);
        let mut names = Vec::new();
        for entry in Dir::read_from(&self.fd).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            names.extend(entry.file_name().to_str().ok().filter(|name| !matches!(*name, "." | "..")).map(str::to_owned));
        }
        names.sort();
        Ok(names)
    }

    pub(crate) fn file(&self, name: &str) -> Result<OpenFile, StoreError> {
        self.open_beneath(name, OFlags::RDONLY)
    }

    pub(crate) fn writable_file(&self, name: &str) -> Result<OpenFile, StoreError> {
        self.open_beneath(name, OFlags::RDWR)
    }

    /// Creates an empty file, or empties an existing one.
    pub(crate) fn create(&self, name: &str) -> Result<OpenFile, StoreError> {
        hook!(Create, &self.path.join(name));
        self.open_beneath(name, OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC)
    }

    /// Replaces a file atomically. The change is durable after [`Directory::sync`].
    pub(crate) fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        let temporary = format!("{name}{TEMPORARY}");
        let file = self.create(&temporary)?;
        let replaced = file.write_at(bytes, 0).and_then(|()| file.sync()).and_then(|()| self.rename(&temporary, name));
        // If the temporary file cannot be removed either, the next start removes it.
        replaced.inspect_err(|_| self.remove(&temporary).unwrap_or_default())
    }

    pub(crate) fn rename(&self, from: &str, to: &str) -> Result<(), StoreError> {
        hook!(Rename { to: &self.path.join(to) }, &self.path.join(from));
        rustix::fs::renameat(&self.fd, from, &self.fd, to)
            .map_err(|error| StoreError::io("renaming", self.path.join(from), error))
    }

    /// Removes a file if it exists.
    pub(crate) fn remove(&self, name: &str) -> Result<(), StoreError> {
        hook!(Remove, &self.path.join(name));
        match rustix::fs::unlinkat(&self.fd, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(StoreError::io("deleting", self.path.join(name), error)),
        }
    }

    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        hook!(SyncDirectory, &self.path);
        rustix::fs::fsync(&self.fd).map_err(|error| StoreError::io("syncing", self.path.clone(), error))
    }

    /// Returns the free space of the directory's file system in bytes.
    pub(crate) fn free_bytes(&self) -> Result<u64, StoreError> {
        let of = rustix::fs::fstatvfs(&self.fd);
        let of = of.map_err(|error| StoreError::io("checking the free space of", self.path.clone(), error))?;
        Ok(of.f_bavail.saturating_mul(of.f_frsize))
    }

    fn open_beneath(&self, name: &str, flags: OFlags) -> Result<OpenFile, StoreError> {
        let path = self.path.join(name);
        let mode = if flags.contains(OFlags::CREATE) { Mode::from(0o600) } else { Mode::empty() };
        // With `NONBLOCK`, a FIFO under that name cannot hang the caller.
        let flags = flags | OFlags::CLOEXEC | OFlags::NONBLOCK;
        match rustix::fs::openat2(&self.fd, name, flags, mode, ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS) {
            Ok(fd) => Ok(OpenFile { file: fd.into(), path }),
            Err(error) => Err(StoreError::io("opening", path, error)),
        }
    }
}

impl OpenFile {
    pub(crate) fn as_file(&self) -> &File {
        &self.file
    }

    pub(crate) fn metadata(&self) -> Result<std::fs::Metadata, StoreError> {
        self.file.metadata().map_err(|error| self.failed("reading the size of", error))
    }

    pub(crate) fn read_at(&self, len: usize, offset: u64) -> Result<Vec<u8>, StoreError> {
        hook!(Read, &self.path);
        let mut bytes = vec![0; len];
        self.file.read_exact_at(&mut bytes, offset).map_err(|error| self.failed("reading", error))?;
        Ok(bytes)
    }

    /// Reads the file, but at most `bytes_max` bytes of it.
    pub(crate) fn read_all(&self, bytes_max: usize) -> Result<Vec<u8>, StoreError> {
        self.read_at(usize::try_from(self.metadata()?.size()).unwrap_or(usize::MAX).min(bytes_max), 0)
    }

    pub(crate) fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StoreError> {
        hook!(Write { offset, bytes }, &self.path);
        self.file.write_all_at(bytes, offset).map_err(|error| self.failed("writing", error))
    }

    pub(crate) fn truncate(&self, len: u64) -> Result<(), StoreError> {
        hook!(Truncate { len }, &self.path);
        self.file.set_len(len).map_err(|error| self.failed("truncating", error))
    }

    /// Frees the disk space of a range, which then reads as zeros.
    pub(crate) fn punch(&self, offset: u64, len: u64) -> Result<(), StoreError> {
        hook!(Punch { offset, len }, &self.path);
        rustix::fs::fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len)
            .map_err(|error| self.failed("freeing space in", error.into()))
    }

    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        hook!(Sync, &self.path);
        self.file.sync_data().map_err(|error| self.failed("syncing", error))
    }

    fn failed(&self, step: &'static str, error: std::io::Error) -> StoreError {
        StoreError::io(step, self.path.clone(), error)
    }
}
