//! Packs and unpacks tar archives for copying into and out of a guest.

pub mod attributes;
mod metered;
mod pack;
mod steady;

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Component, Path, PathBuf};

use tar::{Entry, Unpacked};

pub use metered::Metered;
pub use pack::{Accepts, Found, Missing, Omission, Opened, Preserve, Walk, write_copy};
#[cfg(feature = "guest")]
pub(crate) use steady::{Steady, read_small};

/// The set-user-ID and set-group-ID bits. On a file they grant privileges, so copies to a host lack them.
pub const SET_ID_BITS: u32 = 0o6000;
/// The sticky and set-group-ID bits, which grant no privileges on a directory.
pub const DIRECTORY_BITS: u32 = 0o3000;

/// Unpacks one entry into a directory. Returns `false`, and does nothing, if the entry's path has a `..` component.
///
/// A file gets its name only once it is complete. If it replaces a file, it takes that file's owner, where this process may set
/// it, and its mode. It becomes executable if the entry is.
///
/// # Errors
/// If the archive cannot be read, the entry cannot be written, or a symbolic link leads out of the directory.
pub fn unpack_entry<R: Read>(entry: &mut Entry<'_, R>, directory: &Path) -> io::Result<bool> {
    Ok(unpack_stripped(entry, directory, 0)?.is_some())
}

/// Like [`unpack_entry`], but drops the first `depth` components of the entry's path. Returns the path of the unpacked file.
/// The entry of `directory` itself changes nothing.
///
/// # Errors
/// As for [`unpack_entry`].
pub fn unpack_stripped<R: Read>(entry: &mut Entry<'_, R>, directory: &Path, depth: usize) -> io::Result<Option<PathBuf>> {
    let Some(path) = destination(&entry.path()?, directory, depth) else { return Ok(None) };
    if path == directory {
        return Ok(Some(path));
    }

    let unpacked = create_parent_within(directory, &path).and_then(|()| {
        if is_file(entry) {
            unpack_file(entry, &path)
        } else if entry.header().entry_type().is_hard_link() {
            link_within(directory, &link_original(entry, directory, depth)?, &path)
        } else {
            entry.unpack(&path).map(drop)
        }
    });
    match unpacked {
        Ok(()) => Ok(Some(path)),
        Err(error) => Err(write_error(path, &error)),
    }
}

/// Makes `path` a hard link to `original`, and replaces any file that is there. Both are below `directory`.
///
/// # Errors
/// If the link cannot be made, or a symbolic link leads out of the directory.
pub fn link_within(directory: &Path, original: &Path, path: &Path) -> io::Result<()> {
    create_parent_within(directory, path)?;
    check_within(directory, original.parent().unwrap_or(directory))?;
    link(original, path)
}

/// Returns the path of a name in a directory, without its first `depth` components. `None` if it has a `..` component.
pub(crate) fn destination(name: &Path, directory: &Path, depth: usize) -> Option<PathBuf> {
    if name.components().any(|part| part == Component::ParentDir) {
        return None;
    }
    let name: PathBuf = name.components().filter(|part| matches!(part, Component::Normal(_))).skip(depth).collect();
    Some(directory.join(name))
}

/// Returns the path of the file that the entry of a hard link refers to.
pub(crate) fn link_original<R: Read>(entry: &Entry<'_, R>, directory: &Path, depth: usize) -> io::Result<PathBuf> {
    let original = entry.link_name()?.and_then(|name| destination(&name, directory, depth));
    original.ok_or_else(|| io::Error::other("a hard link leads out of the destination directory"))
}

/// Makes `path` another name of `original`, and replaces any file that is there.
pub(crate) fn link(original: &Path, path: &Path) -> io::Result<()> {
    let temporary = temporary_beside(path);
    fs::hard_link(original, &temporary)?;
    let renamed = fs::rename(&temporary, path);
    // Both names remain after a failure, and if `path` was a link to that file already. Otherwise there is nothing to remove.
    let _ = fs::remove_file(&temporary);
    renamed
}

/// Whether an entry is a regular file. Old archives mark a directory only by a trailing slash.
pub(crate) fn is_file<R: Read>(entry: &Entry<'_, R>) -> bool {
    let kind = entry.header().entry_type();
    (kind.is_file() || kind.is_gnu_sparse()) && !entry.path_bytes().ends_with(b"/")
}

/// Describes the failure to unpack an entry to `path`.
pub(crate) fn write_error(path: PathBuf, error: &io::Error) -> io::Error {
    let source = root_cause(error);
    let reason = if source.kind() == io::ErrorKind::StorageFull { "the disk is full: " } else { "" };
    io::Error::new(source.kind(), UnpackError { path, reason, source })
}

#[derive(Debug, thiserror::Error)]
#[error("cannot write {}: {reason}{source}", path.display())]
struct UnpackError {
    path: PathBuf,
    reason: &'static str,
    source: io::Error,
}

/// Returns the innermost error. The `tar` crate's own messages omit it.
fn root_cause(mut error: &io::Error) -> io::Error {
    while let Some(source) = std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>()) {
        error = source;
    }
    error.raw_os_error().map_or_else(|| io::Error::new(error.kind(), error.to_string()), io::Error::from_raw_os_error)
}

fn create_parent_within(directory: &Path, path: &Path) -> io::Result<()> {
    let parent = path.parent().unwrap_or(directory);
    let existing = parent.ancestors().find(|ancestor| ancestor.symlink_metadata().is_ok()).unwrap_or(directory);
    check_within(directory, existing)?;
    fs::create_dir_all(parent)
}

fn check_within(directory: &Path, existing: &Path) -> io::Result<()> {
    if existing.canonicalize()?.starts_with(directory.canonicalize()?) {
        Ok(())
    } else {
        Err(io::Error::other("a symbolic link leads out of the destination directory"))
    }
}

fn temporary_beside(path: &Path) -> PathBuf {
    #[cfg(target_os = "linux")]
    let writer = rustix::thread::gettid();
    // Elsewhere this runs in the command line, which makes one copy.
    #[cfg(not(target_os = "linux"))]
    let writer = rustix::process::getpid();
    path.with_file_name(format!(".farfork-copy-{}", writer.as_raw_pid()))
}

/// Unpacks a regular file under a temporary name, and then renames it to `path`, whose parent must exist.
pub(crate) fn unpack_file<R: Read>(entry: &mut Entry<'_, R>, path: &Path) -> io::Result<()> {
    let temporary = temporary_beside(path);
    let written = entry.unpack(&temporary).and_then(|unpacked| {
        if let (Unpacked::File(file), Ok(old)) = (unpacked, path.symlink_metadata())
            && old.is_file()
        {
            inherit(&file, &old)?;
        }
        fs::rename(&temporary, path)
    });
    written.inspect_err(|_| fs::remove_file(&temporary).unwrap_or_default())
}

/// Gives a new file the owner and permissions of the file that it replaces. New content never inherits the set-ID bits.
///
/// # Errors
/// If the permissions cannot be set.
pub fn inherit(file: &File, old: &Metadata) -> io::Result<()> {
    let own_mode = file.metadata()?.mode();
    // Only root may give a file away, but its owner may still be able to set the group.
    fchown(file, Some(old.uid()), Some(old.gid())).or_else(|_| fchown(file, None, Some(old.gid()))).unwrap_or_default();
    let mut mode = (old.mode() & 0o777) | (own_mode & 0o7000);
    if own_mode & 0o111 != 0 && mode & 0o111 == 0 {
        mode |= (mode & 0o444) >> 2;
    }
    file.set_permissions(Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use tar::{Builder, Header};

    use super::*;

    /// A reader that fails as a write to a full disk does.
    struct Full;

    impl Read for Full {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::from_raw_os_error(libc::ENOSPC))
        }
    }

    fn unpack(archive: impl Read, into: &Path) -> io::Result<bool> {
        let mut archive = tar::Archive::new(archive);
        let mut entry = archive.entries()?.next().unwrap()?;
        unpack_entry(&mut entry, into)
    }

    fn archive_of(name: &str, mode: u32) -> Vec<u8> {
        let mut header = Header::new_gnu();
        header.set_mode(mode);
        header.set_size(2000);
        let mut builder = Builder::new(Vec::new());
        builder.append_data(&mut header, name, &[b'x'; 2000][..]).unwrap();
        builder.into_inner().unwrap()
    }

    #[test]
    fn a_file_is_replaced_completely_or_not_at_all_and_keeps_owner_and_mode() {
        let work = tempfile::tempdir().unwrap();
        let file = work.path().join("a");
        fs::write(&file, "old").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(&file, Some(7), Some(8)).unwrap();
        }
        let old = file.metadata().unwrap();
        for name in ["a", "new"] {
            let archive = archive_of(name, 0o644);
            unpack(&archive[..1000], work.path()).unwrap_err();
            let error = unpack(archive[..1000].chain(Full), work.path()).unwrap_err().to_string();
            assert!(error.contains(&format!("/{name}: the disk is full")), "{error}");
            assert_eq!(fs::read_to_string(&file).unwrap(), "old");
            assert_eq!(work.path().read_dir().unwrap().count(), 1);
        }
        for (mode, expected) in [(0o644, 0o100_640), (0o755, 0o100_750), (0o644, 0o100_750)] {
            assert!(unpack(&archive_of("a", mode)[..], work.path()).unwrap());
            let new = file.metadata().unwrap();
            assert_eq!((new.len(), new.uid(), new.gid(), new.mode()), (2000, old.uid(), old.gid(), expected));
        }
    }
}
