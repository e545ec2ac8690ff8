//! The index of a file of shared code. For each page, it has the code bytes that the file was made from, and a list of blocks.
//!
//! It consists of 64-bit words:
//!
//! ```text
//! number of pages
//! for each page, in order of key     its key; the position of its record
//! record of a page                   bitmap of its 64-byte lines with code; a detail; number of blocks; those lines; the blocks
//! a block, in order of offset        offset in the page << 48 | a value
//! ```

use std::ops::Range;

use crate::cpu::Cpu;
use crate::translator::PAGE_LEN;

const LINE_WORDS: usize = 8;
const HEADER_WORDS: usize = 3;
const OFFSET_AT: u32 = 48;

pub(crate) type Line = [u64; LINE_WORDS];

/// A page to be written to an index.
pub(crate) struct NewPage<'a> {
    pub(crate) key: u64,
    pub(crate) bytes: &'a [u8; PAGE_LEN],
    pub(crate) lines: u64,
    pub(crate) detail: u64,
    /// The offset and the 48-bit value of each block, in ascending order.
    pub(crate) blocks: Vec<(u16, u64)>,
}

/// Returns the number of words that a page takes in an index.
pub(crate) fn words_of_page(lines: u64, blocks: usize) -> usize {
    2 + HEADER_WORDS + LINE_WORDS * lines.count_ones() as usize + blocks
}

/// Builds an index of pages with distinct keys. Their records stay in the order given.
pub(crate) fn build(pages: &[NewPage<'_>]) -> Vec<u64> {
    let words: usize = pages.iter().map(|page| words_of_page(page.lines, page.blocks.len())).sum();
    let mut index = Vec::with_capacity(1 + words);
    index.push(pages.len() as u64);
    index.resize(1 + 2 * pages.len(), 0);

    for (number, page) in pages.iter().enumerate() {
        index[1 + 2 * number] = page.key;
        index[2 + 2 * number] = index.len() as u64;

        index.extend([page.lines, page.detail, page.blocks.len() as u64]);
        for offset in line_offsets(page.lines) {
            index.extend(page.bytes[offset..][..8 * LINE_WORDS].as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)));
        }
        index.extend(page.blocks.iter().map(|(offset, value)| u64::from(*offset) << OFFSET_AT | value));
    }

    index[1..=2 * pages.len()].as_chunks_mut::<2>().0.sort_unstable();
    index
}

/// Returns the offsets of the lines in a page's bitmap.
pub(crate) fn line_offsets(lines: u64) -> impl Iterator<Item = usize> {
    (0..64).filter(move |line| lines >> line & 1 != 0).map(|line| line * 8 * LINE_WORDS)
}

/// An index that [`build`] has made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageIndex<'a>(pub(crate) &'a [u64]);

/// The record of a page.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) lines: u64,
    pub(crate) detail: u64,
    first_line: usize,
    /// Where the index lists its blocks.
    pub(crate) blocks: Range<u32>,
}

impl<'a> PageIndex<'a> {
    pub(crate) fn page_count(self) -> usize {
        self.0.first().map_or(0, |count| *count as usize)
    }

    /// Returns the keys of the first `count` pages, in the order in which they were given to [`build`].
    pub(crate) fn first_keys(self, count: usize) -> Vec<u64> {
        let Some((page_count, rest)) = self.0.split_first() else { return Vec::new() };
        let mut pages = rest[..2 * *page_count as usize].as_chunks::<2>().0.to_vec();

        pages.sort_unstable_by_key(|[_, start]| *start);
        pages.into_iter().take(count).map(|[key, _]| key).collect()
    }

    pub(crate) fn find(self, key: u64) -> Option<Record> {
        let (count, rest) = self.0.split_first()?;
        let pages = rest[..2 * *count as usize].as_chunks::<2>().0;
        let start = pages[pages.binary_search_by_key(&key, |[key, _]| *key).ok()?][1] as usize;

        let [lines, detail, block_count] = *self.0[start..].first_chunk().expect("a record has a header");
        let first_line = start + HEADER_WORDS;
        let first_block = (first_line + LINE_WORDS * lines.count_ones() as usize) as u32;
        Some(Record { lines, detail, first_line, blocks: first_block..first_block + block_count as u32 })
    }

    pub(crate) fn lines(self, record: &Record) -> &'a [Line] {
        self.0[record.first_line..record.blocks.start as usize].as_chunks().0
    }

    /// Returns the offset and value of each block in a part of a record.
    pub(crate) fn blocks(self, range: Range<u32>) -> impl Iterator<Item = (u16, u64)> + 'a {
        self.0[range.start as usize..range.end as usize].iter().map(|word| split(*word))
    }

    /// Returns the value of the block at an offset.
    pub(crate) fn find_block(self, range: Range<u32>, offset: u16) -> Option<u64> {
        let blocks = &self.0[range.start as usize..range.end as usize];

        // The words are rarely in the host's caches, so a scan from the likely place is faster than a binary search.
        let (before, after) = blocks.split_at(usize::from(offset) * blocks.len() / PAGE_LEN);
        let (found, value) = match after.first().map(|word| split(*word).0) {
            Some(next) if next <= offset => after.iter().map(|word| split(*word)).find(|(other, _)| *other >= offset)?,
            _ => before.iter().rev().map(|word| split(*word)).find(|(other, _)| *other <= offset)?,
        };
        (found == offset).then_some(value)
    }
}

fn split(word: u64) -> (u16, u64) {
    ((word >> OFFSET_AT) as u16, word & ((1 << OFFSET_AT) - 1))
}

impl Cpu {
    /// Marks lines of a page as code. Returns whether they have the expected content, and every later write to them will be
    /// reported. Returns `None` if the page is unavailable.
    pub(crate) fn has_watched_lines(&mut self, page: u64, lines: u64, expected: impl Iterator<Item = Line>) -> Option<bool> {
        self.blocks.is_provisional = false;
        let place = self.watch_code(page, lines)?;

        let is_equal = || line_offsets(lines).zip(expected).all(|(offset, words)| place.has_words(offset, &words));
        Some(!self.blocks.is_provisional && is_equal())
    }
}
