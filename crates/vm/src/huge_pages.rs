//! Moves a sealed memfd that many children map into huge pages.
//!
//! A page fault in such a file also maps the neighbours of its page. The kernel does that, and undoes it when the child exits, far
//! faster within one huge page. A child's own pages stay small: see `docs/decisions/0083-no-huge-pages.md`.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::memfd;
use crate::sys::slot::Slot;

const HUGE_PAGE_SIZE: u64 = 2 << 20;
/// Each child saves about the time that moving this many bytes takes.
const BYTES_PER_CHILD: u64 = 512 << 10;
const CHILDREN_MIN: u64 = 32;

/// Counts the children that map a file, until they would have paid for moving it.
#[derive(Debug, Default)]
pub(crate) struct HugePages {
    children: AtomicU64,
}

/// The parts of a file that are moved. A huge page has no holes, so moving a part with holes takes more memory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Parts {
    WithoutHoles,
    HalfFull,
}

impl HugePages {
    /// Counts a child. When enough have come, it moves the file in the background. `stored_bytes` is the file's memory.
    pub(crate) fn note_child(&self, file: &File, stored_bytes: u64, parts: Parts) {
        let children = self.children.fetch_add(1, Ordering::Relaxed) + 1;
        if children != CHILDREN_MIN.max(stored_bytes / BYTES_PER_CHILD) {
            return;
        }

        let started = file.try_clone().and_then(|file| {
            std::thread::Builder::new().name("huge-pages".into()).spawn(move || {
                if let Err(error) = collapse(&file, parts) {
                    tracing::debug!(%error, "cannot move a file of children's memory into huge pages");
                }
            })
        });
        if let Err(error) = started {
            tracing::debug!(%error, "cannot start a thread for huge pages");
        }
    }
}

/// Moves parts of a file. Fails if the host has no huge page to spare.
fn collapse(file: &File, parts: Parts) -> io::Result<()> {
    let ranges = places_for_huge_pages(file, parts)?;
    let Some(last) = ranges.last() else { return Ok(()) };

    Slot::collapse_file(file.as_fd(), last.end, &ranges)
}

fn places_for_huge_pages(file: &File, parts: Parts) -> io::Result<Vec<Range<u64>>> {
    let data_min = match parts {
        Parts::WithoutHoles => HUGE_PAGE_SIZE,
        Parts::HalfFull => HUGE_PAGE_SIZE / 2,
    };
    let mut ranges = Vec::new();
    let mut from = 0;

    while let Some(data) = memfd::next_data(file, from)? {
        let starts = (data.start / HUGE_PAGE_SIZE..data.end.div_ceil(HUGE_PAGE_SIZE)).map(|page| page * HUGE_PAGE_SIZE);
        let places = starts.map(|start| start..start + HUGE_PAGE_SIZE);
        ranges.extend(places.filter(|place| place.end.min(data.end) - place.start.max(data.start) >= data_min));
        from = data.end;
    }
    Ok(ranges)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn moving_a_file_changes_neither_its_content_nor_its_size() {
        const MIB: usize = 1 << 20;
        let mut content = vec![0; 12 * MIB];
        let file = memfd::create("layer", content.len() as u64).unwrap();
        for data in [MIB..5 * MIB, 6 * MIB..8 * MIB - 4096, 8 * MIB..10 * MIB] {
            fastrand::Rng::with_seed(data.start as u64).fill(&mut content[data.clone()]);
            file.write_all_at(&content[data.clone()], data.start as u64).unwrap();
        }
        memfd::seal(&file).unwrap();
        let stored_bytes = memfd::stored_bytes(&file).unwrap();

        let starts = |parts| Vec::from_iter(places_for_huge_pages(&file, parts).unwrap().iter().map(|place| place.start >> 20));
        assert_eq!([starts(Parts::WithoutHoles), starts(Parts::HalfFull)], [vec![2, 8], vec![0, 2, 4, 6, 8]]);
        if let Err(error) = collapse(&file, Parts::WithoutHoles) {
            println!("SKIPPED: huge pages: {error}");
        }

        let mut moved = vec![1; content.len()];
        file.read_exact_at(&mut moved, 0).unwrap();
        assert!(moved == content);
        assert_eq!(memfd::stored_bytes(&file).unwrap(), stored_bytes);
    }
}
