//! Reads files that programs may be writing to. The result is a version that the file has had, or an error.

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

/// Maximum size of a file that is read at once, and again if it has changed.
const SMALL_BYTES_MAX: u64 = 256 << 10;
const SMALL_ATTEMPTS: usize = 4;
/// Number of bytes at the start of a file by which one that has grown is told from one that was rewritten.
const HEAD_BYTES: u64 = 4096;

/// Reads a regular file up to its initial length. The last read fails unless the file is [intact](Self::is_intact).
pub(crate) struct Steady<'a> {
    file: &'a File,
    path: &'a Path,
    initial: Metadata,
    head: Vec<u8>,
    offset: u64,
}

impl<'a> Steady<'a> {
    pub(crate) fn new(file: &'a File, path: &'a Path) -> io::Result<Self> {
        let initial = file.metadata()?;
        let head = read_start(file, initial.len().min(HEAD_BYTES))?;
        Ok(Self { file, path, initial, head, offset: 0 })
    }

    /// Returns the file's initial length.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.initial.len()
    }

    /// Whether the file is unchanged, or has only been appended to, as a log is.
    pub(crate) fn is_intact(&self) -> io::Result<bool> {
        let now = self.file.metadata()?;
        if is_same_version(&self.initial, &now) {
            return Ok(true);
        }
        Ok(now.len() > self.initial.len() && read_start(self.file, self.initial.len().min(HEAD_BYTES))? == self.head)
    }
}

impl Read for Steady<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.initial.len() - self.offset;
        let wanted = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        if wanted == 0 {
            return Ok(0);
        }

        let count = self.file.read_at(&mut buffer[..wanted], self.offset)?;
        // The check comes before the last bytes are handed out, so that the receiver never has a complete file that is wrong.
        if count == 0 || count as u64 == left && !self.is_intact()? {
            return Err(changed(self.path));
        }
        self.offset += count as u64;
        Ok(count)
    }
}

/// Returns the content of a small file. `None` if the file is large, or has changed during each attempt.
pub(crate) fn read_small(file: &File, mut before: Metadata) -> io::Result<Option<Vec<u8>>> {
    for _ in 0..SMALL_ATTEMPTS {
        if before.len() > SMALL_BYTES_MAX {
            break;
        }
        let content = read_start(file, before.len())?;
        let after = file.metadata()?;
        if is_same_version(&before, &after) && content.len() as u64 == after.len() {
            return Ok(Some(content));
        }
        before = after;
    }
    Ok(None)
}

pub(super) fn changed(path: &Path) -> io::Error {
    io::Error::other(format!("{} changed while it was being copied; retry, or stop its writer", path.display()))
}

fn is_same_version(one: &Metadata, other: &Metadata) -> bool {
    (one.len(), one.mtime(), one.mtime_nsec()) == (other.len(), other.mtime(), other.mtime_nsec())
}

/// Reads the first `len` bytes of a file, or all of a shorter one.
fn read_start(file: &File, len: u64) -> io::Result<Vec<u8>> {
    let mut content = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    let mut filled = 0;
    while filled < content.len() {
        match file.read_at(&mut content[filled..], filled as u64)? {
            0 => break,
            count => filled += count,
        }
    }
    content.truncate(filled);
    Ok(content)
}
