//! Finds a machine's dirty pages in its pagemap (Documentation/admin-guide/mm/pagemap.rst): with `PAGEMAP_SCAN`, or by reading
//! the entry of each page where the kernel lacks that ioctl (before Linux 6.7).

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use types::{HostAddress, PAGE_SIZE};

const PAGE_IS_WRITTEN: u64 = 1 << 1;
const PAGE_IS_FILE: u64 = 1 << 2;
const PAGE_IS_PRESENT: u64 = 1 << 3;
const PAGE_IS_SWAPPED: u64 = 1 << 4;
const PAGE_IS_PFNZERO: u64 = 1 << 5;
/// The ioctl number, which Linux defines as `_IOWR('f', 16, struct pm_scan_arg)`.
pub(crate) const PAGEMAP_SCAN: libc::c_ulong = 0xc060_6610;
/// The flag that write-protects the pages that a scan finds.
const WP_MATCHING: u64 = 1 << 0;
const REGIONS_PER_CALL: usize = 512;

/// Descriptor number of a worker's pagemap. It is fixed, so that the seccomp filter can allow `pread64` for this file only.
pub(crate) const PAGEMAP_FD: u8 = 62;
const ENTRY_IS_FILE: u64 = 1 << 61;
const ENTRY_IS_SWAPPED: u64 = 1 << 62;
const ENTRY_IS_PRESENT: u64 = 1 << 63;
const ENTRY_LEN: usize = size_of::<u64>();
const ENTRIES_PER_READ: usize = 2048;

/// Argument of the `PAGEMAP_SCAN` ioctl: the kernel's `struct pm_scan_arg`.
#[repr(C)]
struct ScanArg {
    size: u64,
    flags: u64,
    start: u64,
    end: u64,
    walk_end: u64,
    vec: u64,
    vec_len: u64,
    max_pages: u64,
    category_inverted: u64,
    category_mask: u64,
    category_anyof_mask: u64,
    return_mask: u64,
}

/// One range of pages that `PAGEMAP_SCAN` reports: the kernel's `struct page_region`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct PageRegion {
    start: u64,
    end: u64,
    categories: u64,
}

/// Selects pages that are PRESENT or SWAPPED.
#[derive(Clone, Copy)]
struct Query {
    /// The categories that a page must have.
    with: u64,
    /// The categories that a page must not have.
    without: u64,
    flags: u64,
}

const TOUCHED: Query = Query { with: 0, without: PAGE_IS_PFNZERO, flags: 0 };
const PRIVATE: Query = Query { without: PAGE_IS_FILE | PAGE_IS_PFNZERO, ..TOUCHED };
const WRITTEN: Query = Query { with: PAGE_IS_WRITTEN, ..PRIVATE };

/// Calls `each` with every range of private pages in the `bytes` bytes at `start`, in ascending order and numbered from
/// `start`. A private page is PRESENT or SWAPPED, and neither FILE nor the shared zero page. The time depends on what is
/// mapped, not on `bytes`. `pagemap` must belong to the process that owns the addresses.
///
/// Without `PAGEMAP_SCAN`, the time grows with `bytes`, and the zero page counts as private.
pub(crate) fn scan_private(pagemap: &File, start: HostAddress, bytes: u64, each: impl FnMut(Range<u64>)) -> io::Result<()> {
    scan(pagemap, start, bytes, PRIVATE, each)
}

/// Like [`scan_private`], without the pages that are still write-protected by [`protect_written`].
pub(crate) fn scan_written(pagemap: &File, start: HostAddress, bytes: u64, each: impl FnMut(Range<u64>)) -> io::Result<()> {
    scan(pagemap, start, bytes, WRITTEN, each)
}

/// Write-protects the pages that [`scan_written`] finds, where a userfaultfd tracks writes. The kernel itself removes the
/// protection at the next write. Other pages are left alone, since protecting an unmapped page leaves a marker that looks like a
/// swapped page.
pub(crate) fn protect_written(pagemap: &File, start: HostAddress, bytes: u64) -> io::Result<()> {
    scan(pagemap, start, bytes, Query { flags: WP_MATCHING, ..WRITTEN }, drop)
}

/// Like [`scan_private`], for every page that the machine has read or written, or that the kernel mapped by fault-around.
pub(crate) fn scan_touched(pagemap: &File, start: HostAddress, bytes: u64, each: impl FnMut(Range<u64>)) -> io::Result<()> {
    scan(pagemap, start, bytes, TOUCHED, each)
}

fn scan(pagemap: &File, start: HostAddress, bytes: u64, query: Query, mut each: impl FnMut(Range<u64>)) -> io::Result<()> {
    let Query { with, without, flags } = query;
    let start = start.0 as u64;
    let end = start + bytes;
    let mut regions = [PageRegion::default(); REGIONS_PER_CALL];
    let mut from = start;
    while from < end {
        let mut arg = ScanArg {
            size: size_of::<ScanArg>() as u64,
            flags,
            start: from,
            end,
            walk_end: 0,
            vec: regions.as_mut_ptr() as u64,
            vec_len: REGIONS_PER_CALL as u64,
            max_pages: 0,
            category_inverted: without,
            category_mask: with | without,
            category_anyof_mask: PAGE_IS_PRESENT | PAGE_IS_SWAPPED,
            return_mask: PAGE_IS_PRESENT,
        };
        // SAFETY: the kernel reads `arg`, writes `walk_end` and at most `vec_len` entries of `regions`, all of which live here.
        let found = unsafe { libc::ioctl(pagemap.as_raw_fd(), PAGEMAP_SCAN, &raw mut arg) };
        let Ok(found) = usize::try_from(found) else {
            let error = io::Error::last_os_error();
            if error.raw_os_error() == Some(libc::ENOTTY) && from == start {
                return read_entries(pagemap, start / PAGE_SIZE..end / PAGE_SIZE, without, each);
            }
            return Err(error);
        };
        for region in &regions[..found] {
            each((region.start - start) / PAGE_SIZE..(region.end - start) / PAGE_SIZE);
        }
        assert!(arg.walk_end > from, "PAGEMAP_SCAN must make progress");
        from = arg.walk_end;
    }
    Ok(())
}

/// Like [`scan`], by reading the entries of `pages`. An entry does not tell the zero page from a written one.
fn read_entries(pagemap: &File, pages: Range<u64>, without: u64, mut each: impl FnMut(Range<u64>)) -> io::Result<()> {
    let excluded = if without & PAGE_IS_FILE == 0 { 0 } else { ENTRY_IS_FILE };
    let mut buffer = vec![[0u8; ENTRY_LEN]; ENTRIES_PER_READ];
    let mut run_start: Option<u64> = None;

    for first in pages.clone().step_by(ENTRIES_PER_READ) {
        let left = usize::try_from(pages.end - first).expect("64-bit host");
        let entries = &mut buffer[..left.min(ENTRIES_PER_READ)];
        pagemap.read_exact_at(entries.as_flattened_mut(), first * ENTRY_LEN as u64)?;

        for (page, entry) in (first - pages.start..).zip(entries.iter()) {
            let entry = u64::from_ne_bytes(*entry);
            if entry & (ENTRY_IS_PRESENT | ENTRY_IS_SWAPPED) != 0 && entry & excluded == 0 {
                run_start = run_start.or(Some(page));
            } else if let Some(start) = run_start.take() {
                each(start..page);
            }
        }
    }

    if let Some(start) = run_start {
        each(start..pages.end - pages.start);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;
    use crate::memfd;
    use crate::sys::slot::{Content, Piece, Slot};

    #[test]
    fn both_methods_find_the_same_pages() {
        const PAGES: u64 = 2560;
        const BYTES: u64 = PAGES * PAGE_SIZE;
        let file = memfd::create("test", BYTES).unwrap();
        let mut slot = Slot::reserve(BYTES).unwrap();
        slot.map([Piece { bytes: 0..BYTES, content: Content::Private(file.as_fd()) }]).unwrap();
        let address = |page: u64| (slot.start().0 + usize::try_from(page * PAGE_SIZE).unwrap()) as *mut u8;

        // The second range spans two reads.
        let written = [0..1, 2040..2050, PAGES - 2..PAGES];
        for page in written.clone().into_iter().flatten() {
            // SAFETY: `slot` maps the address, and no reference points there.
            unsafe { address(page).write_volatile(1) };
        }
        // SAFETY: `slot` maps the address.
        assert_eq!(unsafe { address(1000).read_volatile() }, 0);
        let touched = [0..1, 1000..1001, 2040..2050, PAGES - 2..PAGES];

        let pagemap = File::open("/proc/self/pagemap").unwrap();
        let first = slot.start().0 as u64 / PAGE_SIZE;
        for (query, expected) in [(PRIVATE, &written[..]), (WRITTEN, &written[..]), (TOUCHED, &touched[..])] {
            let mut scanned = Vec::new();
            scan(&pagemap, slot.start(), BYTES, query, |pages| scanned.push(pages)).unwrap();
            assert_eq!(scanned, expected);

            let mut read = Vec::new();
            read_entries(&pagemap, first..first + PAGES, query.without, |pages| read.push(pages)).unwrap();
            assert_eq!(read, expected);
        }
    }
}
