//! Memfds: the files that hold guest memory.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;

use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags, SeekFrom};
use rustix::io::Errno;
use types::EXTENT_SIZE;

use crate::class::Class;

/// Creates a sparse memfd of `bytes` bytes.
pub(crate) fn create(name: &str, bytes: u64) -> io::Result<File> {
    failpoint!("memfd.create", |source| source);
    // No memfd is passed to `execve`, and hardened hosts reject executable memfds (vm.memfd_noexec=2).
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let memfd: OwnedFd = match rustix::fs::memfd_create(name, flags | MemfdFlags::NOEXEC_SEAL) {
        // Linux before 6.3 has neither the flag nor that setting.
        Err(Errno::INVAL) => rustix::fs::memfd_create(name, flags)?,
        created => created?,
    };

    rustix::fs::ftruncate(&memfd, bytes)?;
    rustix::fs::fcntl_add_seals(&memfd, SealFlags::SHRINK | SealFlags::GROW)?;
    Ok(File::from(memfd))
}

/// Returns whether a write of one byte to an empty memfd allocates a huge page. The file must be large enough for one.
pub(crate) fn allocates_huge_pages(memfd: &File) -> io::Result<bool> {
    std::os::unix::fs::FileExt::write_all_at(memfd, &[1], 0)?;
    Ok(stored_bytes(memfd)? > types::PAGE_SIZE)
}

/// Creates the memory for a machine that boots (a first parent): a zero-filled memfd for each region.
pub(crate) fn first_memory(class: Class) -> io::Result<Vec<File>> {
    class.regions().into_iter().map(|(_, bytes)| create("farfork-parent", bytes)).collect()
}

/// Creates an empty layer for each region, to receive the memory that a freeze copies.
pub(crate) fn new_layers(class: Class) -> io::Result<Vec<File>> {
    class.regions().into_iter().map(|(_, bytes)| create("farfork-branch", bytes)).collect()
}

/// Makes the content final: the file can no longer be written, nor mapped for writing. The caller must have no shared mapping
/// of it left, since an existing one would stay writable.
///
/// This uses F_SEAL_FUTURE_WRITE, since F_SEAL_WRITE waits until no page is referenced elsewhere. Recently written pages still
/// are (in per-CPU LRU batches), and that wait would add 5 ms to every branch (docs/decisions/0005-seals.md).
pub(crate) fn seal(memfd: &File) -> io::Result<()> {
    failpoint!("memfd.seal", |source| source);
    Ok(rustix::fs::fcntl_add_seals(memfd, SealFlags::FUTURE_WRITE)?)
}

/// Adds F_SEAL_WRITE, which fails if the file has a writable mapping. This may block for milliseconds: see [`seal`].
pub(crate) fn seal_for_mapping(memfd: &File) -> io::Result<()> {
    Ok(rustix::fs::fcntl_add_seals(memfd, SealFlags::WRITE)?)
}

/// Like [`seal_for_mapping`], with up to `retries` more attempts. The kernel also refuses while a page is in use elsewhere.
pub(crate) fn seal_with_retries(memfd: &File, retries: u32) -> io::Result<()> {
    for _ in 0..retries {
        if seal_for_mapping(memfd).is_ok() {
            return Ok(());
        }
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    seal_for_mapping(memfd)
}

/// Frees all memory of the file, whose content is zero afterwards.
pub(crate) fn empty(memfd: &File) -> io::Result<()> {
    punch(memfd, 0, size(memfd)?)
}

/// Frees `len` bytes at offset `at` by punching a hole in the memfd. The range must consist of whole pages.
pub(crate) fn punch(memfd: &File, at: u64, len: u64) -> io::Result<()> {
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(rustix::fs::fallocate(memfd, hole, at, len)?)
}

pub(crate) fn size(memfd: &File) -> io::Result<u64> {
    Ok(memfd.metadata()?.len())
}

/// Bytes of memory that the file uses.
pub(crate) fn stored_bytes(memfd: &File) -> io::Result<u64> {
    use std::os::unix::fs::MetadataExt;
    Ok(memfd.metadata()?.blocks() * 512)
}

/// Returns the ranges of extents that contain any data. The ranges are ascending, disjoint and not adjacent.
pub(crate) fn data_extents(memfd: &File) -> io::Result<Vec<Range<u32>>> {
    let mut extents: Vec<Range<u32>> = Vec::new();
    let mut from = 0;
    while let Some(data) = next_data(memfd, from)? {
        let touched = index(data.start / EXTENT_SIZE)..index(data.end.div_ceil(EXTENT_SIZE));
        match extents.last_mut() {
            Some(last) if touched.start <= last.end => last.end = last.end.max(touched.end),
            _ => extents.push(touched),
        }
        from = data.end;
    }
    Ok(extents)
}

/// Allocates every hole in `bytes` as zeros.
pub(crate) fn fill_holes(memfd: &File, bytes: Range<u64>) -> io::Result<()> {
    for hole in holes(memfd, bytes)? {
        failpoint!("memfd.allocate", |source| source);
        rustix::fs::fallocate(memfd, FallocateFlags::empty(), hole.start, hole.end - hole.start)?;
    }
    Ok(())
}

/// Returns the unallocated ranges of the memfd within `bytes`, in ascending order.
fn holes(memfd: &File, bytes: Range<u64>) -> io::Result<Vec<Range<u64>>> {
    let mut holes = Vec::new();
    let mut from = bytes.start;
    while from < bytes.end {
        let data = next_data(memfd, from)?.filter(|data| data.start < bytes.end);
        let (hole_end, next) = data.map_or((bytes.end, bytes.end), |data| (data.start, data.end));
        if hole_end > from {
            holes.push(from..hole_end);
        }
        from = next;
    }
    Ok(holes)
}

/// Returns the first data range at or after `from`.
pub(crate) fn next_data(memfd: &File, from: u64) -> io::Result<Option<Range<u64>>> {
    match rustix::fs::seek(memfd, SeekFrom::Data(from)) {
        Ok(start) => Ok(Some(start..rustix::fs::seek(memfd, SeekFrom::Hole(start))?)),
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn index(extent: u64) -> u32 {
    u32::try_from(extent).expect("at most 32 GiB")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn finds_data_extents_and_fills_holes() {
        let memfd = create("test", 64 * EXTENT_SIZE).unwrap();
        assert!(data_extents(&memfd).unwrap().is_empty());
        memfd.write_all_at(&[1], 5 * EXTENT_SIZE + 4096).unwrap();
        memfd.write_all_at(&[1], 6 * EXTENT_SIZE).unwrap();
        memfd.write_all_at(&[1], 64 * EXTENT_SIZE - 1).unwrap();
        assert_eq!(data_extents(&memfd).unwrap(), [5..7, 63..64]);
        assert_eq!(stored_bytes(&memfd).unwrap(), 3 * 4096);
        fill_holes(&memfd, 5 * EXTENT_SIZE..7 * EXTENT_SIZE).unwrap();
        assert_eq!(stored_bytes(&memfd).unwrap(), 2 * EXTENT_SIZE + 4096);
        fill_holes(&memfd, 0..64 * EXTENT_SIZE).unwrap();
        assert_eq!(stored_bytes(&memfd).unwrap(), 64 * EXTENT_SIZE);
    }

    #[test]
    fn sealed_memfd_cannot_be_written_or_resized() {
        let memfd = create("test", EXTENT_SIZE).unwrap();
        seal(&memfd).unwrap();
        assert!(memfd.write_all_at(&[1], 0).is_err());
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        seal_for_mapping(&memfd).unwrap();
        assert!(memfd.write_all_at(&[1], 0).is_err());
        assert!(rustix::fs::fallocate(&memfd, hole, 0, EXTENT_SIZE).is_err());
        assert!(memfd.set_len(0).is_err());
        assert!(memfd.set_len(2 * EXTENT_SIZE).is_err());
    }
}
