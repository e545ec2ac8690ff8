//! Patches: the 64-byte lines of a machine's memory that differ from its image.
//!
//! The node makes a patch from the pages that a worker has copied, and a new worker applies it. So the node never parses one. The
//! format is a series of records, and is never stored:
//!
//! | bytes | field |
//! |---|---|
//! | 8 | the guest address of a page |
//! | 8 | a bit for each of its lines that has changed |
//! | 64 for each bit | those lines |

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use types::{EXTENT_LEN, EXTENT_PAGES, GuestAddress, PAGE_SIZE, RegionKind};

use super::ImageRegion;
use super::changes::Changes;
use super::loose::PAGE_LEN;
use crate::memfd;
use crate::page_set::{PageSet, bit_runs};
use crate::sys::guest_memory::GuestMemory;

/// Maximum number of pages that a machine may have written to become a patch: 8 MiB. Each costs a page fault when it is applied.
pub(crate) const PAGES_MAX: u64 = 2048;
const LINE_LEN: usize = 64;

/// A compressed patch.
#[derive(derive_more::Debug)]
#[debug("Patch({page_count} pages)")]
pub(crate) struct Patch {
    compressed: Box<[u8]>,
    len: usize,
    page_count: u64,
}

impl Patch {
    /// Compares written pages with the regions of an image, and removes those that are equal from `changes`. There is a file for
    /// each region, which has the pages at their offsets.
    pub(crate) fn between(regions: &[ImageRegion], changes: &mut [Changes], files: &[File]) -> io::Result<Self> {
        let mut records = Vec::new();
        let mut old = vec![0; EXTENT_LEN];
        let mut new = vec![0; EXTENT_LEN];

        for ((region, changes), file) in regions.iter().zip(&mut *changes).zip(files) {
            let RegionKind::Ram(start) = region.kind() else { unreachable!("an image's regions are RAM") };
            let written = std::mem::take(&mut changes.written);

            for pages in runs_within_extents(&written) {
                let len = pages.clone().count() * PAGE_LEN;
                file.read_exact_at(&mut new[..len], pages.start * PAGE_SIZE)?;
                if !region.read_at(pages.start * PAGE_SIZE, &mut old[..len]) {
                    return Err(io::Error::other("a page of the image cannot be read"));
                }

                let versions = old.as_chunks::<PAGE_LEN>().0.iter().zip(new.as_chunks::<PAGE_LEN>().0);
                for (page, (old, new)) in pages.zip(versions).filter(|(_, (old, new))| old != new) {
                    append_record(&mut records, GuestAddress(start.0 + page * PAGE_SIZE), old, new);
                    changes.written.insert(page..page + 1);
                }
            }
        }

        let page_count = Changes::written_count(changes);
        // A copy of the exact size, since shrinking the buffer would leave holes in the heap.
        let compressed = lz4_flex::block::compress(&records).as_slice().into();
        Ok(Self { compressed, len: records.len(), page_count })
    }

    /// Returns the memory that the patch takes.
    pub(crate) fn bytes(&self) -> u64 {
        self.compressed.len() as u64
    }

    /// Returns the memory that becomes private when the patch is applied.
    pub(crate) fn applied_bytes(&self) -> u64 {
        self.page_count * PAGE_SIZE
    }

    /// Returns a memfd with the records, for [`apply`].
    pub(crate) fn to_file(&self) -> io::Result<File> {
        let mut records = vec![0; self.len];
        lz4_flex::block::decompress_into(&self.compressed, &mut records).map_err(io::Error::other)?;

        let file = memfd::create("farfork-patch", self.len as u64)?;
        file.write_all_at(&records, 0)?;
        Ok(file)
    }
}

fn runs_within_extents(pages: &PageSet) -> impl Iterator<Item = Range<u64>> {
    pages.extents().flat_map(|(extent, mask)| {
        let first = u64::from(extent.0) * EXTENT_PAGES;
        bit_runs(mask.into()).map(move |run| first + run.start..first + run.end)
    })
}

fn append_record(records: &mut Vec<u8>, address: GuestAddress, old: &[u8; PAGE_LEN], new: &[u8; PAGE_LEN]) {
    let old_lines = old.as_chunks::<LINE_LEN>().0;
    let new_lines = new.as_chunks::<LINE_LEN>().0;
    let changed = || (0..new_lines.len()).filter(|line| old_lines[*line] != new_lines[*line]);
    let mask: u64 = changed().map(|line| 1 << line).sum();

    records.extend_from_slice(&address.0.to_le_bytes());
    records.extend_from_slice(&mask.to_le_bytes());
    for line in changed() {
        records.extend_from_slice(&new_lines[line]);
    }
}

/// Writes the records of a patch into memory that has the content of its image.
pub(crate) fn apply(records: impl Read, memory: &GuestMemory) -> io::Result<()> {
    for_each_run(records, |address, bytes| memory.write(address, bytes).map_err(io::Error::other))
}

/// Calls `write` for each run of changed lines.
fn for_each_run(records: impl Read, mut write: impl FnMut(GuestAddress, &[u8]) -> io::Result<()>) -> io::Result<()> {
    // A worker's heap never shrinks, so the buffers are small.
    let mut records = BufReader::with_capacity(4 * PAGE_LEN, records);
    let mut buffer = [0; PAGE_LEN];

    while !records.fill_buf()?.is_empty() {
        let mut header = [[0; 8]; 2];
        records.read_exact(header.as_flattened_mut())?;
        let [address, mask] = header.map(u64::from_le_bytes);

        for lines in bit_runs(mask) {
            let bytes = &mut buffer[..lines.clone().count() * LINE_LEN];
            records.read_exact(bytes)?;
            write(GuestAddress(address + lines.start * LINE_LEN as u64), bytes)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use types::{ExtentMap, LayerIndex};

    use super::*;

    #[test]
    fn patch_turns_the_image_into_the_written_memory() {
        const START: u64 = 1 << 32;
        let region =
            ImageRegion::new(RegionKind::Ram(GuestAddress(START)), ExtentMap::from_data(64, &[], LayerIndex(0)), Vec::new());
        let mut dice = fastrand::Rng::with_seed(1);

        let mut written = vec![0; 200 * PAGE_LEN];
        written[3 * PAGE_LEN..4 * PAGE_LEN].fill(7);
        for _ in 0..300 {
            written[dice.usize(4 * PAGE_LEN..199 * PAGE_LEN)] = dice.u8(..);
        }
        let mut changes = Changes::default();
        changes.written.insert(3..200);

        let file = memfd::create("pages", written.len() as u64).unwrap();
        file.write_all_at(&written, 0).unwrap();

        let patch = Patch::between(&[region], &mut [changes], &[file]).unwrap();
        let changed_pages = written.chunks(PAGE_LEN).filter(|page| page.iter().any(|byte| *byte != 0)).count();
        assert_eq!(patch.applied_bytes(), (changed_pages * PAGE_LEN) as u64);
        assert!(patch.len <= PAGE_LEN + 300 * LINE_LEN + 16 * changed_pages);

        let mut patched = vec![0; written.len()];
        let write = |address: GuestAddress, bytes: &[u8]| {
            patched[usize::try_from(address.0 - START).unwrap()..][..bytes.len()].copy_from_slice(bytes);
            Ok(())
        };
        for_each_run(patch.to_file().unwrap(), write).unwrap();
        assert!(patched == written);
    }
}
