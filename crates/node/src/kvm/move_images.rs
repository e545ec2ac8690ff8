//! Export and import of saved images, as files. An imported file keeps a temporary name until it has been verified.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use types::{Digest, FullName};
use uuid::Uuid;

use super::errors::{load_error, store_error, unknown_name};
use super::{KnownImage, KvmEngine};
use crate::engine::{EngineError, ErrorKind, ImageFacts};

/// Suffix of the files of saved images.
const SUFFIX: &str = ".img";
/// Suffix of files that are being imported. No saved image has this suffix.
const IMPORT_SUFFIX: &str = ".importing";
const CHUNK_BYTES: usize = 1 << 20;
const PAGE: usize = 4096;

/// Removes incomplete imports left by a crash.
pub(super) fn remove_partial_imports(store: &OwnedFd) -> Result<(), Errno> {
    for entry in Dir::read_from(store)? {
        let entry = entry?;
        if entry.file_name().to_bytes().ends_with(IMPORT_SUFFIX.as_bytes()) {
            rustix::fs::unlinkat(store, entry.file_name(), AtFlags::empty())?;
        }
    }
    Ok(())
}

impl KvmEngine {
    pub(super) fn export_image(&self, name: &FullName) -> Result<File, EngineError> {
        match self.open_beneath(&file_name(name), OFlags::RDONLY, Mode::empty()) {
            Ok(file) => Ok(file),
            Err(Errno::NOENT | Errno::LOOP) => Err(unknown_name(name)),
            Err(error) => Err(store_error("opening the image", error)),
        }
    }

    pub(super) fn digest_of_stored(&self, name: &FullName) -> Result<Digest, EngineError> {
        let failed = |error| store_error("reading the image", Errno::from_io_error(&error).unwrap_or(Errno::INVAL));
        vm::image::digest_in(&self.export_image(name)?).map_err(failed)
    }

    pub(super) fn rename_image(&self, from: &FullName, to: &FullName) -> Result<(), EngineError> {
        let _one_at_a_time = self.saving.lock();
        self.check_free(to)?;
        rustix::fs::renameat(&self.store, file_name(from), &self.store, file_name(to))
            .map_err(|error| store_error("renaming the image", error))
    }

    pub(super) fn delete_image(&self, name: &FullName) -> Result<(), EngineError> {
        match rustix::fs::unlinkat(&self.store, file_name(name), AtFlags::empty()) {
            Ok(()) => Ok(()),
            Err(Errno::NOENT) => Err(unknown_name(name)),
            Err(error) => Err(store_error("deleting the image", error)),
        }
    }

    pub(super) fn free_disk_bytes(&self) -> Result<u64, EngineError> {
        let of = rustix::fs::fstatvfs(&self.store).map_err(|error| store_error("checking free disk space", error))?;
        Ok(of.f_bavail.saturating_mul(of.f_frsize))
    }

    pub(super) fn import_image(&self, name: &FullName, archive: &mut dyn Read) -> Result<ImageFacts, EngineError> {
        self.check_free(name)?;
        let temporary = OsString::from(format!("{}{IMPORT_SUFFIX}", Uuid::now_v7().simple()));
        let imported = self.receive(archive, &temporary).and_then(|()| {
            let image = vm::image::load_in(self.pool.host(), self.store.as_fd(), &temporary, |_, _| {});
            let image = image.map_err(|error| load_error(&error, name, self.node))?;
            // Take the lock only after the upload, so that a slow client does not block other saves.
            let _one_at_a_time = self.saving.lock();
            self.check_free(name)?;
            rustix::fs::renameat(&self.store, &temporary, &self.store, file_name(name))
                .and_then(|()| rustix::fs::fsync(&self.store))
                .map_err(|error| store_error("renaming the imported image", error))?;
            Ok(image)
        });
        match imported {
            Ok(image) => self.keep(KnownImage { image, tenant: name.tenant.clone(), pattern_pages: None }),
            Err(error) => {
                // Ignore errors: the import may have failed before the temporary file was created.
                rustix::fs::unlinkat(&self.store, &temporary, AtFlags::empty()).unwrap_or_default();
                Err(error)
            }
        }
    }

    /// Writes the archive to a sparse file, leaving holes in place of zeros.
    fn receive(&self, archive: &mut dyn Read, into: &OsString) -> Result<(), EngineError> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
        let file = self
            .open_beneath(into, flags, Mode::from(0o600))
            .map_err(|error| store_error("creating the import file", error))?;
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut at = 0;
        loop {
            let count = fill(archive, &mut buffer).map_err(|error| EngineError {
                kind: ErrorKind::BadImage,
                message: format!("reading the archive failed after {at} bytes: {error}"),
                remedy: "upload the archive again".to_owned(),
            })?;
            for (page, bytes) in (0u64..).zip(buffer[..count].chunks(PAGE)) {
                if bytes.iter().any(|byte| *byte != 0) {
                    file.write_all_at(bytes, at + page * PAGE as u64).map_err(|error| write_error(&error))?;
                }
            }
            at += count as u64;
            if count < buffer.len() {
                return file.set_len(at).and_then(|()| file.sync_all()).map_err(|error| write_error(&error));
            }
        }
    }

    /// Lists the names in the store, each with its disk usage in bytes.
    pub(super) fn stored_images(&self) -> Result<Vec<(FullName, u64)>, EngineError> {
        let failed = |error| store_error("listing the store", error);
        let mut stored = Vec::new();
        for name in stored_names(self.store.as_fd()).map_err(failed)? {
            match open_stored(&self.store, &name).map(File::from) {
                // Count allocated blocks, because the file is sparse.
                Ok(file) => stored.push((name, file.metadata().map_or(0, |metadata| metadata.blocks() * 512))),
                // The file was deleted since the listing, or is a symlink and therefore not a saved image.
                Err(Errno::NOENT | Errno::LOOP) => {}
                Err(error) => return Err(failed(error)),
            }
        }
        stored.sort();
        Ok(stored)
    }

    fn open_beneath(&self, file: &OsString, flags: OFlags, mode: Mode) -> Result<File, Errno> {
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        rustix::fs::openat2(&self.store, file, flags | OFlags::CLOEXEC, mode, resolve).map(File::from)
    }
}

fn stored_names(store: BorrowedFd<'_>) -> Result<Vec<FullName>, Errno> {
    let mut names = Vec::new();
    for entry in Dir::read_from(store)? {
        let entry = entry?;
        let name = entry.file_name().to_str().ok().and_then(|file| file.strip_suffix(SUFFIX));
        names.extend(name.and_then(FullName::of_file_stem));
    }
    Ok(names)
}

/// Reads the CPU profiles of the stored images, so that the node can tell its cluster which profiles it supports. After a
/// kernel update, these profiles may differ from the host's. Unreadable images are skipped here and fail when they are loaded.
pub(super) fn learn_cpus(host: &vm::Host, store: BorrowedFd<'_>) {
    for name in stored_names(store).unwrap_or_default() {
        if let Err(error) = vm::image::learn_cpu_in(host, store, &file_name(&name)) {
            tracing::debug!(%name, %error, "cannot read the CPU profile of a stored image");
        }
    }
}

pub(super) fn file_name(name: &FullName) -> OsString {
    OsString::from(format!("{}{SUFFIX}", name.file_stem()))
}

fn open_stored(store: &OwnedFd, name: &FullName) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    rustix::fs::openat2(store, OsStr::new(&file_name(name)), OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)
}

fn fill(from: &mut dyn Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut done = 0;
    while done < buffer.len() {
        match from.read(&mut buffer[done..]) {
            Ok(0) => break,
            Ok(count) => done += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

fn write_error(error: &io::Error) -> EngineError {
    let kind = if error.kind() == io::ErrorKind::StorageFull { ErrorKind::StoreFull } else { ErrorKind::Store };
    let remedy = "free up space on the disk that holds the node's data directory".to_owned();
    EngineError { kind, message: format!("writing the image failed: {error}"), remedy }
}
