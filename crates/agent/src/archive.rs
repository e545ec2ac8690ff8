//! Packs files and directories as tar archives for copying into and out of a guest. Files may be written concurrently, so each
//! is archived with the length that it had when it was opened.

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::SeekFrom;
use tar::{Builder, Header};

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
    use std::fs;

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
