//! Makes the generators of OpenSSL in another process reseed.
//!
//! OpenSSL reseeds a generator only if the PID has changed, its interval in seconds or requests has passed, or its parent has been
//! reseeded. A fork changes none of these, and OpenSSL's configuration file cannot set the intervals. So the generators are found
//! in the process's memory. Each thread has two, whose parent is the process's primary generator.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::process::Pid;

use crate::guest::freezer::read_of_process;

const PAGE_BYTES: usize = 4096;
/// Number of pages whose presence is looked up at once.
const BATCH_PAGES: usize = 512;

/// These fields follow each other in the generator of OpenSSL 1.1.1, 3 and 4 (`struct prov_drbg_st`):
///
/// | bytes | field |
/// |---|---|
/// | 0..16 | `max_perslen` and `max_adinlen`, both `INT32_MAX` |
/// | 16..20 | `generate_counter`, at least 1 |
/// | 20..24 | `reseed_interval`: it reseeds once the counter has reached this |
/// | 24..32 | `reseed_time` |
/// | 32..40 | `reseed_time_interval` |
/// | 40..48 | `reseed_counter`, in the half that the version decides. The children reseed once it has changed |
const FIELDS_BYTES: usize = 48;
const INTERVAL_OFFSET: usize = 20;
const COUNTER_OFFSET: usize = 40;
const LENGTH_MAX: u64 = 0x7FFF_FFFF;
/// The intervals in requests and in seconds of the primary generator. One request means that it has been changed already.
const PRIMARY_INTERVALS: [(u64, u64); 2] = [(1 << 8, 3600), (1, 3600)];
/// The same for all generators that are unchanged.
const DEFAULT_INTERVALS: [(u64, u64); 2] = [(1 << 8, 3600), (1 << 16, 420)];

/// Number of pointers from the library's data to the primary generator in OpenSSL 3.0. Other versions have fewer.
const POINTERS_MAX: usize = 5;
/// Those pointers lie within this many bytes of the start of their objects.
const POINTERS_BYTES: usize = 160;
/// The fields lie within this many bytes of the start of a generator.
const GENERATOR_BYTES: usize = 256;

/// Makes all generators of a stopped process reseed for every request. This reads all of its memory, and so finds them in a
/// program that links OpenSSL statically too.
pub(super) fn reseed_always(pid: Pid) -> io::Result<()> {
    let memory = open_memory(pid)?;
    let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;

    for range in maps_of(pid).lines().filter_map(heap_range) {
        for start in range.clone().step_by(BATCH_PAGES * PAGE_BYTES) {
            let batch = start..range.end.min(start + BATCH_PAGES * PAGE_BYTES);
            for page in used_pages(&pagemap, batch)? {
                // The fields may continue on the next page.
                let mut buffer = [0; PAGE_BYTES + FIELDS_BYTES - 8];
                let length = buffer.len().min(range.end - page);
                memory.read_exact_at(&mut buffer[..length], page as u64)?;

                for offset in generators_in(&buffer[..length], &DEFAULT_INTERVALS) {
                    shorten_interval(&memory, page + offset)?;
                }
            }
        }
    }
    Ok(())
}

/// Makes the generators of each `libcrypto` in a running process reseed at their next request. This reads about 50 pages, however
/// large the process is, because a branch on another node has to fetch them.
pub(super) fn reseed_once(pid: Pid) -> io::Result<()> {
    let maps = maps_of(pid);
    let libraries = library_data(&maps);
    if libraries.is_empty() {
        return Ok(());
    }

    let mut memory = Memory { file: open_memory(pid)?, pages: BTreeMap::new() };
    let heaps: Vec<Range<usize>> = maps.lines().filter_map(heap_range).collect();
    for data in libraries {
        let Some(fields) = find_primary(&mut memory, data, &heaps) else { continue };

        // The children draw their new seed from the primary generator, so that must be due for one first.
        shorten_interval(&memory.file, fields)?;

        let mut counter = [0; 8];
        memory.file.read_exact_at(&mut counter, (fields + COUNTER_OFFSET) as u64)?;
        let counter = u64::from_le_bytes(counter).wrapping_add((1 << 32) | 1);
        memory.file.write_all_at(&counter.to_le_bytes(), (fields + COUNTER_OFFSET) as u64)?;
    }
    Ok(())
}

/// The memory of a process, of which each page is read once.
struct Memory {
    file: File,
    pages: BTreeMap<usize, Vec<u8>>,
}

impl Memory {
    /// Returns the bytes of a range, up to the first page that is not mapped.
    fn read(&mut self, range: &Range<usize>) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(range.len());
        for start in (range.start & !(PAGE_BYTES - 1)..range.end).step_by(PAGE_BYTES) {
            let page = self.pages.entry(start).or_insert_with(|| {
                let mut page = vec![0; PAGE_BYTES];
                self.file.read_exact_at(&mut page, start as u64).map(|()| page).unwrap_or_default()
            });

            let within = range.start.saturating_sub(start)..PAGE_BYTES.min(range.end - start);
            let Some(part) = page.get(within) else { break };
            bytes.extend_from_slice(part);
        }
        bytes
    }
}

/// Follows the pointers in a library's data, breadth first. Returns the address of the primary generator's fields.
fn find_primary(memory: &mut Memory, data: Range<usize>, heaps: &[Range<usize>]) -> Option<usize> {
    let mut seen = BTreeSet::new();
    let mut objects = pointers_in(&memory.read(&data), heaps);

    for _ in 0..POINTERS_MAX {
        for object in std::mem::take(&mut objects) {
            if !seen.insert(object) {
                continue;
            }
            let bytes = memory.read(&(object..object + GENERATOR_BYTES));
            if let Some(offset) = generators_in(&bytes, &PRIMARY_INTERVALS).first() {
                return Some(object + offset);
            }
            objects.extend(pointers_in(&bytes[..bytes.len().min(POINTERS_BYTES)], heaps));
        }
    }
    None
}

/// Returns the aligned words that point into `heaps`, which are sorted.
fn pointers_in(memory: &[u8], heaps: &[Range<usize>]) -> Vec<usize> {
    let is_in_heap = |word: &usize| {
        let index = heaps.partition_point(|heap| heap.end <= *word);
        heaps.get(index).is_some_and(|heap| heap.contains(word))
    };
    let words = memory.as_chunks::<8>().0.iter().map(|word| usize::from_le_bytes(*word));
    words.filter(|word| *word != 0 && word.is_multiple_of(8)).filter(is_in_heap).collect()
}

fn shorten_interval(memory: &File, fields: usize) -> io::Result<()> {
    memory.write_all_at(&1_u32.to_le_bytes(), (fields + INTERVAL_OFFSET) as u64)
}

fn open_memory(pid: Pid) -> io::Result<File> {
    File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))
}

fn maps_of(pid: Pid) -> String {
    String::from_utf8_lossy(&read_of_process(pid.as_raw_pid(), "maps")).into_owned()
}

/// Returns the static variables of each `libcrypto` in `/proc/PID/maps`: its writable mapping, and the zeroed ones after that.
fn library_data(maps: &str) -> Vec<Range<usize>> {
    /// The zeroed variables take less than this. Their mapping may be merged with the next one.
    const ZEROED_BYTES: usize = 32 << 10;

    let lines = maps.lines().filter(|line| line.contains("/libcrypto") && line.contains(" rw-p "));
    let ranges = lines.filter_map(|line| parse_range(line.split(' ').next()?));
    ranges.map(|range| range.start..range.end + ZEROED_BYTES).collect()
}

/// Returns the addresses in a line of `/proc/PID/maps`, if it describes private writable memory without a file.
fn heap_range(line: &str) -> Option<Range<usize>> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [addresses, "rw-p", _, _, "0", ..] = fields[..] else { return None };
    parse_range(addresses)
}

fn parse_range(addresses: &str) -> Option<Range<usize>> {
    let (start, end) = addresses.split_once('-')?;
    Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
}

/// Returns the pages that are present or swapped. Reading the others would allocate page tables for them.
fn used_pages(pagemap: &File, range: Range<usize>) -> io::Result<Vec<usize>> {
    let mut entries = vec![0_u8; range.len() / PAGE_BYTES * 8];
    pagemap.read_exact_at(&mut entries, (range.start / PAGE_BYTES * 8) as u64)?;

    let pages = range.step_by(PAGE_BYTES).zip(entries.as_chunks::<8>().0);
    Ok(pages.filter(|(_, entry)| u64::from_le_bytes(**entry) >> 62 != 0).map(|(page, _)| page).collect())
}

/// Returns the offsets of the generators' fields that have one of these intervals. The memory begins at an aligned address.
fn generators_in(memory: &[u8], intervals: &[(u64, u64)]) -> Vec<usize> {
    let mut offsets = Vec::new();
    for (index, words) in memory.as_chunks::<8>().0.windows(FIELDS_BYTES / 8).enumerate() {
        let word = |at: usize| u64::from_le_bytes(words[at]);
        if word(0) == LENGTH_MAX && word(1) == LENGTH_MAX && intervals.contains(&(word(2) >> 32, word(4))) {
            offsets.push(index * 8);
        }
    }
    offsets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generators_match() {
        let fields = |requests: u64, seconds: u64| [LENGTH_MAX, LENGTH_MAX, (requests << 32) | 3, 1_800_000_000, seconds, 2];
        let words = [fields(256, 3600), fields(256, 420), [LENGTH_MAX; 6], fields(1, 420), fields(65_536, 420)].concat();
        let memory: Vec<u8> = words.into_iter().flat_map(u64::to_le_bytes).collect();
        assert_eq!(generators_in(&memory, &DEFAULT_INTERVALS), [0, 4 * FIELDS_BYTES]);
        assert_eq!(generators_in(&memory, &PRIMARY_INTERVALS), [0]);

        assert_eq!(heap_range("1000-3000 rw-p 00000000 00:00 0    [heap]"), Some(0x1000..0x3000));
        assert_eq!(heap_range("1000-3000 rw-p 00000000 fe:00 17   /data"), None);
    }
}
