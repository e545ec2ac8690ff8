//! Patches: the 64-byte lines of a machine's memory that differ from its image.
//!
//! The node makes a patch from the pages that a worker has copied, or [receives](super::sent_patch) it from another node. A new
//! worker applies it. The format is a series of records in ascending order, and is never stored:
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

use serde::{Deserialize, Serialize};
use types::{EXTENT_LEN, EXTENT_PAGES, GuestAddress, PAGE_SIZE, RegionKind};

use super::ImageRegion;
use super::changes::Changes;
use super::loose::PAGE_LEN;
use super::usual_writes::UsualWrites;
use crate::memfd;
use crate::page_set::{PageSet, bit_runs};
use crate::sys::guest_memory::GuestMemory;

/// Maximum number of pages that a machine may have written to become a patch: 8 MiB. Each costs a page fault when it is applied.
pub(crate) const PAGES_MAX: u64 = 2048;
const LINE_LEN: usize = 64;
const HEADER_LEN: u64 = 16;

/// A compressed patch. After deserializing one, call [`Patch::check`].
#[derive(Clone, derive_more::Debug, Serialize, Deserialize)]
#[debug("Patch({page_count} pages)")]
pub(crate) struct Patch {
    #[serde(with = "serde_bytes")]
    compressed: Box<[u8]>,
    len: usize,
    page_count: u64,
}

/// A page that differs from the image.
pub(crate) struct ChangedPage<'a> {
    /// The index of its region.
    pub(crate) region: usize,
    /// Its number within the region.
    pub(crate) page: u64,
    pub(crate) bytes: &'a [u8; PAGE_LEN],
}

impl Patch {
    /// Compares written pages with the regions of an image. `pages` has them one after another, in ascending order. `on_change` is
    /// called for each that differs, and the image's `usual_writes` learn of them.
    pub(crate) fn between(
        regions: &[ImageRegion],
        usual_writes: &UsualWrites,
        changes: &[Changes],
        pages: &File,
        mut on_change: impl FnMut(ChangedPage<'_>) -> io::Result<()>,
    ) -> io::Result<Self> {
        let mut records = Vec::new();
        let mut addresses = Vec::new();
        let mut old = vec![0; EXTENT_LEN];
        let mut new = vec![0; EXTENT_LEN];
        let mut offset = 0;

        for (number, (region, changes)) in regions.iter().zip(changes).enumerate() {
            let RegionKind::Ram(start) = region.kind() else { unreachable!("an image's regions are RAM") };

            for run in runs_within_extents(&changes.written) {
                let len = run.clone().count() * PAGE_LEN;
                pages.read_exact_at(&mut new[..len], offset)?;
                offset += len as u64;
                read_pages(region, run.start, &mut old[..len])?;

                let versions = old.as_chunks::<PAGE_LEN>().0.iter().zip(new.as_chunks::<PAGE_LEN>().0);
                for (page, (old, new)) in run.zip(versions).filter(|(_, (old, new))| old != new) {
                    let address = start.0 + page * PAGE_SIZE;
                    append_record(&mut records, GuestAddress(address), old, new);
                    addresses.push(address);
                    on_change(ChangedPage { region: number, page, bytes: new })?;
                }
            }
        }

        let page_count = addresses.len() as u64;
        usual_writes.record(addresses);

        // A copy of the exact size, since shrinking the buffer would leave holes in the heap.
        let compressed = lz4_flex::block::compress(&records).as_slice().into();
        Ok(Self { compressed, len: records.len(), page_count })
    }

    /// Validates a patch from another node against the regions of its image, and calls `on_change` for each of its pages.
    pub(crate) fn check(
        &self,
        regions: &[ImageRegion],
        mut on_change: impl FnMut(ChangedPage<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let invalid = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what);
        if self.page_count > PAGES_MAX || self.len as u64 > self.page_count * (HEADER_LEN + PAGE_SIZE) {
            return Err(invalid("the patch is too large"));
        }

        let records = self.records()?;
        let mut rest = &records[..];
        let mut previous = None;
        let mut bytes = [0; PAGE_LEN];

        for _ in 0..self.page_count {
            let (address, mask) = read_header(&mut rest)?;
            let place = super::region::locate(regions, address).filter(|(_, offset)| offset % PAGE_SIZE == 0);
            let Some((region, offset)) = place.filter(|_| previous < Some(address.0)) else {
                return Err(invalid("a page of the patch is outside RAM, or out of order"));
            };
            previous = Some(address.0);

            let page = offset / PAGE_SIZE;
            read_pages(&regions[region], page, &mut bytes)?;
            for lines in bit_runs(mask) {
                rest.read_exact(&mut bytes[bytes_of(&lines)])?;
            }
            on_change(ChangedPage { region, page, bytes: &bytes })?;
        }

        if rest.is_empty() { Ok(()) } else { Err(invalid("the patch has more pages than it states")) }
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
        let file = memfd::create("farfork-patch", self.len as u64)?;
        file.write_all_at(&self.records()?, 0)?;
        Ok(file)
    }

    fn records(&self) -> io::Result<Vec<u8>> {
        let mut records = vec![0; self.len];
        lz4_flex::block::decompress_into(&self.compressed, &mut records).map_err(io::Error::other)?;
        Ok(records)
    }
}

fn read_pages(region: &ImageRegion, first: u64, bytes: &mut [u8]) -> io::Result<()> {
    if region.read_at(first * PAGE_SIZE, bytes) { Ok(()) } else { Err(io::Error::other("a page of the image cannot be read")) }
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
        let (address, mask) = read_header(&mut records)?;

        for lines in bit_runs(mask) {
            let bytes = &mut buffer[bytes_of(&lines)];
            records.read_exact(bytes)?;
            write(GuestAddress(address.0 + lines.start * LINE_LEN as u64), bytes)?;
        }
    }
    Ok(())
}

/// Reads the address of a record's page, and the bits of its lines.
fn read_header(records: &mut impl Read) -> io::Result<(GuestAddress, u64)> {
    let mut header = [[0; 8]; 2];
    records.read_exact(header.as_flattened_mut())?;

    let [address, mask] = header.map(u64::from_le_bytes);
    Ok((GuestAddress(address), mask))
}

/// Returns the place of lines within their page.
fn bytes_of(lines: &Range<u64>) -> Range<usize> {
    let offset = |line: u64| usize::try_from(line).expect("within a page") * LINE_LEN;
    offset(lines.start)..offset(lines.end)
}

#[cfg(test)]
mod tests {
    use types::{ExtentMap, LayerIndex};

    use super::*;

    const START: u64 = 1 << 32;

    fn zeros() -> [ImageRegion; 1] {
        [ImageRegion::new(RegionKind::Ram(GuestAddress(START)), ExtentMap::from_data(64, &[], LayerIndex(0)), Vec::new())]
    }

    fn copy_into(memory: &mut [u8]) -> impl FnMut(ChangedPage<'_>) -> io::Result<()> {
        |changed| {
            memory[usize::try_from(changed.page).unwrap() * PAGE_LEN..][..PAGE_LEN].copy_from_slice(changed.bytes);
            Ok(())
        }
    }

    #[test]
    fn patch_turns_the_image_into_the_written_memory() {
        let mut dice = fastrand::Rng::with_seed(1);
        let mut written = vec![0; 200 * PAGE_LEN];
        written[3 * PAGE_LEN..4 * PAGE_LEN].fill(7);
        for _ in 0..300 {
            written[dice.usize(4 * PAGE_LEN..199 * PAGE_LEN)] = dice.u8(..);
        }
        let mut changes = Changes::default();
        changes.written.insert(3..200);

        let file = memfd::create("pages", written.len() as u64).unwrap();
        file.write_all_at(&written[3 * PAGE_LEN..], 0).unwrap();

        let mut reported = vec![0; written.len()];
        let patch = Patch::between(&zeros(), &UsualWrites::default(), &[changes], &file, copy_into(&mut reported)).unwrap();
        let changed_pages = written.chunks(PAGE_LEN).filter(|page| page.iter().any(|byte| *byte != 0)).count();
        assert_eq!(patch.applied_bytes(), (changed_pages * PAGE_LEN) as u64);
        assert!(patch.len <= PAGE_LEN + 300 * LINE_LEN + 16 * changed_pages);

        let mut checked = vec![0; written.len()];
        patch.check(&zeros(), copy_into(&mut checked)).unwrap();

        let mut patched = vec![0; written.len()];
        let write = |address: GuestAddress, bytes: &[u8]| {
            patched[usize::try_from(address.0 - START).unwrap()..][..bytes.len()].copy_from_slice(bytes);
            Ok(())
        };
        for_each_run(patch.to_file().unwrap(), write).unwrap();
        assert!(patched == written && reported == written && checked == written);
    }

    #[test]
    fn invalid_patches_are_rejected() {
        let of_pages = |addresses: &[u64]| {
            let mut records = Vec::new();
            for address in addresses {
                append_record(&mut records, GuestAddress(*address), &[0; PAGE_LEN], &[1; PAGE_LEN]);
            }
            let compressed = lz4_flex::block::compress(&records).into();
            Patch { compressed, len: records.len(), page_count: addresses.len() as u64 }
        };
        let valid = || of_pages(&[START, START + PAGE_SIZE]);
        valid().check(&zeros(), |_| Ok(())).unwrap();

        let cases = [
            ("below RAM", of_pages(&[START - PAGE_SIZE])),
            ("above RAM", of_pages(&[START + 64 * types::EXTENT_SIZE])),
            ("unaligned", of_pages(&[START + 64])),
            ("repeated", of_pages(&[START, START])),
            ("descending", of_pages(&[START + PAGE_SIZE, START])),
            ("more pages than stated", Patch { page_count: 1, ..valid() }),
            ("fewer pages than stated", Patch { page_count: 3, ..valid() }),
            ("too many pages", Patch { page_count: u64::MAX, ..valid() }),
            ("too long", Patch { len: usize::MAX, ..valid() }),
            ("cut off", Patch { len: 5000, ..valid() }),
        ];
        for (name, patch) in cases {
            assert!(patch.check(&zeros(), |_| Ok(())).is_err(), "{name}");
        }
    }
}
