//! Decoded code that the children of an image share, so that each does not decode the same blocks again.
//!
//! One child writes the addresses of the blocks that it decodes to a [`BlockLog`]. [`decode_shared`] decodes those blocks from
//! the image's memory into a file, which later children map copy-on-write as [`SharedCode`].
//!
//! The file also has the code bytes from which it was made. A CPU *adopts* a page when it first runs code there: it marks these
//! bytes as code, and compares them with its memory. So the file is correct for any memory, and useful where code is unchanged.
//!
//! The index of the file consists of 64-bit words:
//!
//! ```text
//! number of pages
//! for each page, in order of address     its address; the position of its record
//! record of a page                       bitmap of its 64-byte lines with code; number of blocks; those lines; the blocks
//! a block, in order of offset            offset in the page << 32 | position of its first operation
//! ```

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::cpu::Cpu;
use crate::cpu::code_map::{AddressMap, lines_of};
use crate::cpu::decode::{Decoded, LONGEST, Wanted, window_at};
use crate::cpu::exec::branch;
use crate::sys::code::{Arena, At};
use crate::sys::shared::{self, BlockLog, INDEX_WORDS_MAX, SharedCode};

const PAGE_LEN: usize = 4096;
const LINE_WORDS: usize = 8;
/// Index words that a page needs besides its lines and blocks.
const PAGE_WORDS: usize = 4;

/// An entry of a [`BlockLog`]: the guest-physical address of a block, and its first three bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LoggedBlock(u64);

impl LoggedBlock {
    const ADDRESS_BITS: u32 = 40;

    fn new(address: u64, code: &[u8]) -> Self {
        let first = code.iter().take(3).rev().fold(0, |first, byte| first << 8 | u64::from(*byte));
        Self(first << Self::ADDRESS_BITS | address & ((1 << Self::ADDRESS_BITS) - 1))
    }

    /// Returns the entries of a log, given its bytes. Any bytes are valid.
    pub fn parse(log: &[u8]) -> impl Iterator<Item = Self> {
        log.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).take_while(|word| *word != 0).map(Self)
    }

    /// Returns the block's guest-physical address.
    #[must_use]
    pub fn address(self) -> u64 {
        self.0 & ((1 << Self::ADDRESS_BITS) - 1)
    }

    /// Whether `page` seems to have this block. If it does not, the guest has loaded the code after it was forked.
    #[must_use]
    pub fn is_in(self, page: &[u8; PAGE_LEN]) -> bool {
        self == Self::new(self.address(), &page[self.address() as usize % PAGE_LEN..])
    }
}

/// The blocks of one page while they are decoded.
struct DecodedPage<'a> {
    bytes: &'a [u8; PAGE_LEN],
    lines: u64,
    blocks: BTreeMap<u16, At>,
}

/// Decodes the blocks at these guest-physical addresses into `file`, which has [`SharedCode::FILE_LEN`] bytes. `page_at` returns
/// the page with a given address. Blocks without a page, and those that do not fit, are left out.
///
/// Operations are stored in the order of `blocks`, which should be the order of their first execution.
///
/// # Errors
/// If the file cannot be written.
pub fn decode_shared<'a>(blocks: &[u64], page_at: impl Fn(u64) -> Option<&'a [u8; PAGE_LEN]>, file: &File) -> io::Result<()> {
    let (mut arena, mut decoded) = (Arena::default(), Decoded::default());
    let (mut pages, mut jumps, mut index_words) = (BTreeMap::<u64, DecodedPage<'_>>::new(), Vec::new(), 1);
    for &address in blocks {
        let (base, offset) = (address & !0xFFF, address as usize % PAGE_LEN);
        let Some(bytes) = page_at(base) else { continue };
        let known = pages.get(&base);
        if known.is_some_and(|page| page.blocks.contains_key(&(offset as u16))) {
            continue;
        }
        let Some(end) = decoded.block(&bytes[offset..][..window_at(address)], address, Wanted::Block) else { continue };
        // The decoder may have looked beyond the length that it reports for an invalid instruction.
        let lines = lines_of(address, (usize::from(end) + LONGEST - offset) as u64);
        let new_lines = lines & !known.map_or(0, |page| page.lines);
        index_words += 1 + LINE_WORDS * new_lines.count_ones() as usize + if known.is_some() { 0 } else { PAGE_WORDS };
        if index_words > INDEX_WORDS_MAX || !arena.has_room(decoded.ops.len() + 1) {
            break;
        }
        let first = arena.push(&decoded.ops);
        let page = pages.entry(base).or_insert_with(|| DecodedPage { bytes, lines: 0, blocks: BTreeMap::new() });
        page.lines |= lines;
        page.blocks.insert(offset as u16, first);
        let last = (1..decoded.ops.len()).fold(first, |op, _| op.next());
        jumps.push((base, last.next(), i64::from(end)));
        jumps.extend(decoded.ends_with_direct_branch.then(|| (base, last, i64::from(end) + i64::from(last.displacement))));
    }
    // Link jumps now, since each link that a CPU sets would cost it a private copy of a page.
    for (base, jump, target) in jumps {
        if let Some(target) = u16::try_from(target).ok().and_then(|target| pages[&base].blocks.get(&target)) {
            jump.set_link(*target);
        }
    }
    shared::write(file, &index_of(&pages, &arena), &arena)
}

fn index_of(pages: &BTreeMap<u64, DecodedPage<'_>>, arena: &Arena) -> Vec<u64> {
    let mut index = vec![0; 1 + 2 * pages.len()];
    index[0] = pages.len() as u64;
    for (number, (address, page)) in pages.iter().enumerate() {
        (index[1 + 2 * number], index[2 + 2 * number]) = (*address, index.len() as u64);
        index.extend([page.lines, page.blocks.len() as u64]);
        for offset in line_offsets(page.lines) {
            index.extend(page.bytes[offset..][..8 * LINE_WORDS].as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)));
        }
        index.extend(page.blocks.iter().map(|(offset, op)| u64::from(*offset) << 32 | arena.position_of(*op) as u64));
    }
    index
}

/// Returns the offsets of the lines in a page's bitmap.
fn line_offsets(lines: u64) -> impl Iterator<Item = usize> {
    (0..64).filter(move |line| lines >> line & 1 != 0).map(|line| line * 8 * LINE_WORDS)
}

/// A CPU's use of shared code.
#[derive(Debug)]
pub(crate) struct Shared {
    code: SharedCode,
    /// For each adopted page, where the index lists its blocks. The range is empty if the page differs or has been modified.
    pages: AddressMap<u64, Range<u32>>,
    /// Number of shared operations that the CPU has changed, by linking or invalidating them.
    pub(crate) changes: usize,
}

impl Shared {
    /// Returns the position of a page's record in the index.
    fn record_of(&self, page: u64) -> Option<usize> {
        let index = self.code.index();
        let pages = index[1..][..2 * index[0] as usize].as_chunks::<2>().0;
        pages.binary_search_by_key(&page, |[address, _]| *address).ok().map(|number| pages[number][1] as usize)
    }

    fn blocks(&self, range: &Range<u32>) -> &[u64] {
        &self.code.index()[range.start as usize..range.end as usize]
    }

    fn find(&self, range: &Range<u32>, physical: u64) -> Option<At> {
        let blocks = self.blocks(range);
        let number = blocks.binary_search_by_key(&(physical & 0xFFF), |block| block >> 32).ok()?;
        Some(self.code.block(blocks[number] as u32 as usize))
    }

    pub(crate) fn note_link(&mut self, jump: At) {
        self.changes += usize::from(self.code.contains(jump));
    }

    /// Invalidates the blocks of a page.
    pub(crate) fn forget(&mut self, page: u64) {
        let Some(range) = self.pages.get_mut(&page).map(std::mem::take) else { return };
        self.changes += range.len();
        for block in self.blocks(&range) {
            self.code.block(*block as u32 as usize).handler.set(branch::stale);
        }
    }

    /// Returns to the state in which no page is adopted, and frees the CPU's copies of operations.
    pub(crate) fn reset(&mut self) {
        self.code.revert();
        (self.pages, self.changes) = (HashMap::default(), 0);
    }

    pub(crate) fn populate(&self) {
        self.code.populate();
    }
}

impl Cpu {
    /// Makes the CPU use decoded blocks from `code` wherever its memory has the same instructions.
    pub fn use_shared_code(&mut self, code: SharedCode) {
        self.flush_code();
        self.blocks.shared = Some(Shared { code, pages: HashMap::default(), changes: 0 });
    }

    /// Makes the CPU list the blocks that it decodes in `log`.
    pub fn log_blocks(&mut self, log: Arc<BlockLog>) {
        self.blocks.log = Some(log);
    }

    pub(crate) fn log_block(&mut self, physical: u64, code: &[u8]) {
        if let Some(log) = &self.blocks.log {
            log.push(LoggedBlock::new(physical, code).0);
        }
    }

    /// Returns the shared block at a guest-physical address, or `Some(None)` if there is none. Returns `None` if the page is
    /// unavailable.
    pub(crate) fn find_shared(&mut self, physical: u64) -> Option<Option<At>> {
        let (Some(shared), page) = (&self.blocks.shared, physical & !0xFFF) else { return Some(None) };
        if let Some(range) = shared.pages.get(&page) {
            return Some(shared.find(range, physical));
        }
        let Some(record) = shared.record_of(page) else { return Some(None) };
        let [lines, block_count] = [0, 1].map(|word| shared.code.index()[record + word]);
        let place = self.watch_code(page, lines)?;
        if self.blocks.is_provisional {
            return Some(None);
        }
        let shared = self.blocks.shared.as_mut().expect("checked above");
        let expected = shared.code.index()[record + 2..].as_chunks::<LINE_WORDS>().0;
        let is_equal = line_offsets(lines).zip(expected).all(|(offset, words)| place.has_words(offset, words));
        let first = (record + 2 + LINE_WORDS * lines.count_ones() as usize) as u32;
        let range = if is_equal { first..first + block_count as u32 } else { 0..0 };
        let found = shared.find(&range, physical);
        shared.pages.insert(page, range);
        Some(found)
    }
}
