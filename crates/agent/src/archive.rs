//! Packs and unpacks tar archives for copying into and out of a guest. Files may be written concurrently, so each is archived
//! with the length that it had when it was opened.

use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Component, Path, PathBuf};

use rustix::fs::SeekFrom;
use tar::{Builder, Entry, Header, Unpacked};

/// Largest size in bytes that `stat` reports for a virtual file, as in /proc and /sys. Such files also report zero blocks.
const VIRTUAL_REPORTED_BYTES_MAX: u64 = 4096;
/// Maximum number of bytes that are read from a virtual file, as in /proc and /sys.
const VIRTUAL_BYTES_MAX: u64 = 16 << 20;

/// Packs a file, or a directory with its contents. Skips sockets, pipes and devices, and returns their paths. Holes in sparse
/// files are preserved if `keeps_holes`, and written as zeros otherwise.
///
/// # Errors
/// If a file cannot be read or the archive cannot be written.
pub fn pack<W: Write>(builder: &mut Builder<W>, source: PathBuf, name: PathBuf, keeps_holes: bool) -> io::Result<Vec<PathBuf>> {
    builder.follow_symlinks(false);
    builder.sparse(keeps_holes);
    let (mut rest, mut skipped) = (vec![(source, name)], Vec::new());
    while let Some((source, name)) = rest.pop() {
        let kind = source.symlink_metadata()?.file_type();
        if kind.is_file() {
            append_file(builder, &source, &name, keeps_holes)?;
        } else if kind.is_dir() || kind.is_symlink() {
            builder.append_path_with_name(&source, &name)?;
        } else {
            skipped.push(source);
            continue;
        }
        if kind.is_dir() {
            for entry in source.read_dir()? {
                let entry = entry?;
                rest.push((entry.path(), name.join(entry.file_name())));
            }
        }
    }
    Ok(skipped)
}

/// Unpacks one entry into a directory. Returns `false`, and does nothing, if the entry's path has a `..` component.
///
/// A file gets its name only once it is complete. If it replaces a file, it takes that file's owner, where this process may set
/// it, and its mode. It becomes executable if the entry is.
///
/// # Errors
/// If the archive cannot be read, the entry cannot be written, or a symbolic link leads out of the directory.
pub fn unpack_entry<R: Read>(entry: &mut Entry<'_, R>, directory: &Path) -> io::Result<bool> {
    let Some(path) = destination(entry, directory)? else { return Ok(false) };
    let unpacked = if is_file(entry) && path != directory {
        create_parent_within(directory, &path).and_then(|()| unpack_file(entry, &path)).map(|()| true)
    } else {
        entry.unpack_in(directory)
    };
    unpacked.map_err(|error| write_error(path, &error))
}

/// Returns the path of an entry in a directory, or `None` if its name has a `..` component.
pub(crate) fn destination<R: Read>(entry: &Entry<'_, R>, directory: &Path) -> io::Result<Option<PathBuf>> {
    let name = entry.path()?;
    if name.components().any(|part| part == Component::ParentDir) {
        return Ok(None);
    }
    let name: PathBuf = name.components().filter(|part| matches!(part, Component::Normal(_))).collect();
    Ok(Some(directory.join(name)))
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
    if !existing.canonicalize()?.starts_with(directory.canonicalize()?) {
        return Err(io::Error::other("a symbolic link leads out of the destination directory"));
    }
    fs::create_dir_all(parent)
}

/// Unpacks a regular file under a temporary name, and then renames it to `path`, whose parent must exist.
pub(crate) fn unpack_file<R: Read>(entry: &mut Entry<'_, R>, path: &Path) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    let writer = rustix::thread::gettid();
    // Elsewhere this runs in the command line, which makes one copy.
    #[cfg(not(target_os = "linux"))]
    let writer = rustix::process::getpid();
    let temporary = path.with_file_name(format!(".farfork-copy-{}", writer.as_raw_pid()));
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

fn append_file<W: Write>(builder: &mut Builder<W>, source: &Path, name: &Path, keeps_holes: bool) -> io::Result<()> {
    // Non-blocking, because reading some kernel files blocks until there is more data.
    let mut file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(source)?;
    let metadata = file.metadata()?;
    let mut header = Header::new_gnu();
    header.set_metadata(&metadata);
    if metadata.blocks() == 0 && metadata.len() <= VIRTUAL_REPORTED_BYTES_MAX {
        let content = read_virtual(&file)?;
        header.set_size(content.len() as u64);
        return builder.append_data(&mut header, name, &content[..]);
    }
    if keeps_holes && has_holes(&mut file, &metadata)? {
        builder.append_file(name, &mut file)?;
        // Fail if the file shrank during the copy: the tar header already lists its data ranges, so the archive would be
        // corrupt.
        let is_whole = file.metadata()?.len() >= metadata.len();
        return if is_whole { Ok(()) } else { Err(other(source, "was truncated while it was being copied; retry")) };
    }
    // The header fixes the length, so truncate or zero-pad a file that changes size.
    let content = file.take(metadata.len()).chain(io::repeat(0)).take(metadata.len());
    builder.append_data(&mut header, name, content)
}

/// Reads a virtual file to its end, ignoring its reported size.
fn read_virtual(file: &File) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    match file.take(VIRTUAL_BYTES_MAX + 1).read_to_end(&mut content) {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
        _ => {}
    }
    if content.len() as u64 > VIRTUAL_BYTES_MAX {
        return Err(io::Error::other(format!("a file of unknown length is larger than {VIRTUAL_BYTES_MAX} bytes")));
    }
    Ok(content)
}

/// Returns whether a file has a hole before its end. Always false on file systems without sparse files.
fn has_holes(file: &mut File, metadata: &Metadata) -> io::Result<bool> {
    let hole = rustix::fs::seek(&*file, SeekFrom::Hole(0)).unwrap_or(metadata.len());
    file.rewind()?;
    Ok(hole < metadata.len())
}

fn other(file: &Path, what: &str) -> io::Error {
    io::Error::other(format!("{} {what}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Unpacks an archive, which must be complete.
    fn files(archive: &[u8]) -> Vec<(String, Vec<u8>)> {
        let mut archive = tar::Archive::new(archive);
        let files = archive.entries().unwrap().map(|entry| {
            let (mut entry, mut content) = (entry.unwrap(), Vec::new());
            entry.read_to_end(&mut content).unwrap();
            (entry.path().unwrap().display().to_string(), content)
        });
        files.collect()
    }

    /// A writer that modifies a file as soon as its header is written.
    struct Changes<F: FnMut()> {
        archive: Vec<u8>,
        change: F,
    }

    impl<F: FnMut()> Write for Changes<F> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            (self.change)();
            self.archive.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn resized_files_match_their_header_length() {
        let work = tempfile::tempdir().unwrap();
        let [log, other] = ["log", "other"].map(|name| work.path().join(name));
        fs::write(&other, "y").unwrap();
        let copied = |to: u64| {
            fs::write(&log, [b'x'; 3000]).unwrap();
            let change = || File::options().write(true).open(&log).unwrap().set_len(to).unwrap();
            let mut builder = Builder::new(Changes { archive: Vec::new(), change });
            for file in [&log, &other] {
                let name = file.file_name().unwrap();
                assert!(pack(&mut builder, file.clone(), name.into(), true).unwrap().is_empty());
            }
            let mut files = files(&builder.into_inner().unwrap().archive);
            assert_eq!(files.pop(), Some(("other".to_owned(), b"y".to_vec())), "the next entry is intact");
            let (name, content) = files.pop().unwrap();
            assert_eq!((name.as_str(), content.len(), files.len()), ("log", 3000, 0));
            content
        };
        assert!(copied(1_000_000).iter().all(|byte| *byte == b'x'));
        let shorter = copied(1000);
        let (kept, lost) = shorter.split_at(1000);
        assert!(kept.iter().all(|byte| *byte == b'x') && lost.iter().all(|byte| *byte == 0));
    }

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

    #[test]
    fn virtual_files_are_packed_completely() {
        for path in ["/proc/version", "/sys/kernel/mm/transparent_hugepage/enabled", "/proc/sys/kernel/ostype"] {
            let Ok(expected) = fs::read(path) else { continue };
            for keeps_holes in [false, true] {
                let mut builder = Builder::new(Vec::new());
                pack(&mut builder, path.into(), "a".into(), keeps_holes).unwrap();
                assert_eq!(files(&builder.into_inner().unwrap()), [("a".to_owned(), expected.clone())], "{path}");
            }
        }
    }
}
