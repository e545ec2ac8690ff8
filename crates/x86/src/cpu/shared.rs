//! Code that the children of an image share, so that each does not decode and translate the same blocks again.
//!
//! One child writes the addresses of the blocks that it lacks to a [`BlockLog`]. [`Cpu::write_shared_code`] decodes and
//! [translates](crate::cpu::tier::shared) those blocks from the image's memory and disk into a file, which later children map.
//!
//! The file also has the code bytes from which it was made. A CPU *adopts* a page when it first runs code there: it marks these
//! bytes as code, and compares them with its memory. So the file is correct for any memory, and useful where code is unchanged.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::cpu::code_map::AddressMap;
use crate::cpu::decode::{Decoded, Wanted, window_at};
use crate::cpu::exec::branch;
use crate::cpu::page_index::{self, NewPage, words_of_page};
use crate::cpu::{Cpu, tier};
use crate::cpuid::Model;
use crate::instructions::{LONGEST, lines_of};
use crate::layout::Mode;
use crate::sys::code::{Arena, At};
use crate::sys::shared::{BlockLog, INDEX_WORDS_MAX, SharedCode, Writer};
use crate::translator::{PAGE_LEN, Target};

/// An entry of a [`BlockLog`]: the address of a block, its kind, and the first 20 bits of its code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LoggedBlock(pub u64);

/// The use that a CPU has for a logged block. Every block in RAM is decoded, since translated code falls back on the interpreter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockKind {
    Decoded,
    Translated { mode: Mode, is_entry: bool },
}

impl LoggedBlock {
    /// The address of a block is guest-physical, or this plus its offset on the root disk.
    pub const ON_DISK: u64 = 1 << 40;

    const ADDRESS: u64 = 2 * Self::ON_DISK - 1;
    const TRANSLATED: u64 = 1 << 41;
    const USER: u64 = 1 << 42;
    const ENTRY: u64 = 1 << 43;
    const CODE_AT: u32 = 44;

    pub(crate) fn new(address: u64, kind: BlockKind, code: &[u8]) -> Self {
        let first = code.iter().take(3).rev().fold(0, |first, byte| first << 8 | u64::from(*byte));
        let kind = match kind {
            BlockKind::Decoded => 0,
            BlockKind::Translated { mode, is_entry } => {
                Self::TRANSLATED | if mode == Mode::User { Self::USER } else { 0 } | if is_entry { Self::ENTRY } else { 0 }
            }
        };
        Self(first << Self::CODE_AT | kind | address & Self::ADDRESS)
    }

    /// Returns the entries of a log, given its bytes. Any bytes are valid.
    pub fn parse(log: &[u8]) -> impl Iterator<Item = Self> {
        log.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).take_while(|word| *word != 0).map(Self)
    }

    /// Returns the block's address: see [`Self::ON_DISK`].
    #[must_use]
    pub fn address(self) -> u64 {
        self.0 & Self::ADDRESS
    }

    /// Whether the block is to be translated, and not only decoded.
    #[must_use]
    pub fn is_translated(self) -> bool {
        self.0 & Self::TRANSLATED != 0
    }

    pub(crate) fn kind(self) -> BlockKind {
        if !self.is_translated() {
            return BlockKind::Decoded;
        }

        let mode = if self.0 & Self::USER == 0 { Mode::Kernel } else { Mode::User };
        BlockKind::Translated { mode, is_entry: self.0 & Self::ENTRY != 0 }
    }

    /// Whether `page` seems to have this block. If it does not, the guest has loaded the code after it was forked.
    #[must_use]
    pub fn is_in(self, page: &[u8; PAGE_LEN]) -> bool {
        self == Self::new(self.address(), self.kind(), &page[self.address() as usize % PAGE_LEN..])
    }
}

/// The blocks of one page while they are decoded.
struct DecodedPage<'a> {
    bytes: &'a [u8; PAGE_LEN],
    lines: u64,
    blocks: BTreeMap<u16, At>,
}

/// Decodes blocks in the order given, until a limit is reached. Returns their index and their operations.
fn decode<'a>(model: Model, blocks: &[LoggedBlock], page_at: impl Fn(u64) -> Option<&'a [u8; PAGE_LEN]>) -> (Vec<u64>, Arena) {
    let mut arena = Arena::default();
    let mut decoded = Decoded::for_model(model);
    let mut pages = BTreeMap::<u64, DecodedPage<'_>>::new();
    let mut jumps = Vec::new();
    let mut index_words = 1;

    for address in blocks.iter().map(|block| block.address()).filter(|address| *address < LoggedBlock::ON_DISK) {
        let base = address & !0xFFF;
        let offset = address as usize % PAGE_LEN;
        let Some(bytes) = page_at(base) else { continue };
        let known = pages.get(&base);
        if known.is_some_and(|page| page.blocks.contains_key(&(offset as u16))) {
            continue;
        }

        let Some(end) = decoded.block(&bytes[offset..][..window_at(address)], address, Wanted::Block) else { continue };
        // The decoder may have looked beyond the length that it reports for an invalid instruction.
        let lines = lines_of(address, (usize::from(end) + LONGEST - offset) as u64) | known.map_or(0, |page| page.lines);
        index_words += words_of_page(lines, 1) - known.map_or(0, |page| words_of_page(page.lines, 0));
        if index_words > INDEX_WORDS_MAX || !arena.has_room(decoded.ops.len() + 1) {
            break;
        }

        let first = arena.push(&decoded.ops);
        let page = pages.entry(base).or_insert_with(|| DecodedPage { bytes, lines, blocks: BTreeMap::new() });
        page.lines = lines;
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

    let listed = |(key, page): (u64, DecodedPage<'a>)| {
        let blocks = page.blocks.iter().map(|(offset, op)| (*offset, arena.position_of(*op) as u64)).collect();
        NewPage { key, bytes: page.bytes, lines: page.lines, detail: 0, blocks }
    };
    let pages: Vec<NewPage<'_>> = pages.into_iter().map(listed).collect();
    (page_index::build(&pages), arena)
}

/// A CPU's use of shared code.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) code: Arc<SharedCode>,
    /// For each adopted page, where the index lists its decoded blocks. The range is empty if the page differs or has been
    /// modified.
    pages: AddressMap<u64, Range<u32>>,
    /// Number of shared operations that the CPU has changed, by linking or invalidating them.
    pub(crate) changes: usize,
}

impl Shared {
    fn find(&self, range: Range<u32>, physical: u64) -> Option<At> {
        let position = self.code.index().find_block(range, physical as u16 & 0xFFF)?;
        Some(self.code.block(position as usize))
    }

    pub(crate) fn note_link(&mut self, jump: At) {
        self.changes += usize::from(self.code.contains(jump));
    }

    /// Invalidates the blocks of a page.
    pub(crate) fn forget(&mut self, page: u64) {
        let Some(range) = self.pages.get_mut(&page).map(std::mem::take) else { return };
        self.changes += range.len();
        for (_, position) in self.code.index().blocks(range) {
            self.code.block(position as usize).handler.set(branch::stale);
        }
    }

    /// Returns to the state in which no page is adopted, and frees the CPU's copies of operations.
    pub(crate) fn reset(&mut self) {
        Arc::get_mut(&mut self.code).expect("the code is cloned only while a page is adopted").revert();
        self.pages = HashMap::default();
        self.changes = 0;
    }
}

impl Cpu {
    /// Decodes and translates logged blocks into `file`, for CPUs like this one. The file has [`SHARED_CODE_FILE_LEN`] bytes.
    /// `page_at` returns the page with a given address. Blocks without a page, and those that do not fit, are left out.
    ///
    /// The blocks should be in the order of their first execution.
    ///
    /// # Errors
    /// If the file cannot be written.
    ///
    /// [`SHARED_CODE_FILE_LEN`]: crate::SHARED_CODE_FILE_LEN
    pub fn write_shared_code<'a>(
        &self,
        blocks: &[LoggedBlock],
        page_at: impl Fn(u64) -> Option<&'a [u8; PAGE_LEN]>,
        file: &File,
    ) -> io::Result<()> {
        let (index, ops) = decode(self.model, blocks, &page_at);
        let mut writer = Writer::new(file);
        let unit_index = match &self.tier {
            Some(tier) => tier::shared::translate(tier.target(), blocks, &page_at, &mut writer)?,
            None => Vec::new(),
        };
        writer.finish(self.shared_code_key(), &index, &ops, &unit_index)
    }

    /// Identifies everything that shared code depends on, apart from the guest's memory, the program and the process.
    pub(crate) fn shared_code_key(&self) -> u64 {
        let Target { model, is_multiprocessor, has_bmi2 } =
            Target::on_this_host(self.model, self.memory.code().is_multiprocessor());
        (model as u64) << 2 | u64::from(has_bmi2) << 1 | u64::from(is_multiprocessor)
    }

    /// Makes the CPU use decoded blocks from `code` wherever its memory has the same instructions.
    pub(crate) fn use_shared_blocks(&mut self, code: SharedCode) {
        self.flush_code();
        self.blocks.shared = Some(Shared { code: Arc::new(code), pages: HashMap::default(), changes: 0 });
    }

    /// Makes the CPU list the blocks that it does not find in shared code in `log`.
    pub fn log_blocks(&mut self, log: Arc<BlockLog>) {
        self.memory.tracks_disk.store(true, Ordering::Relaxed);
        self.blocks.log = Some(log);
    }

    /// Logs a block whose page is resident.
    pub(crate) fn log_block(&self, physical: u64, kind: BlockKind) {
        let Some(log) = &self.blocks.log else { return };
        let code = &mut [0; 3][..window_at(physical).min(3)];
        let Ok(place) = self.memory.ram().place(physical, code.len() as u64) else { return };

        place.read_bytes(code);

        // Only the units of user code are found by their content, wherever the guest has read them to.
        let is_user = matches!(kind, BlockKind::Translated { mode: Mode::User, .. });
        let address = match self.memory.disk_offset_of(physical) {
            None => physical,
            Some(offset) if is_user => LoggedBlock::ON_DISK | offset,
            Some(_) => return,
        };
        log.push(LoggedBlock::new(address, kind, code).0);
    }

    /// Returns the shared block at a guest-physical address, or `Some(None)` if there is none. Returns `None` if the page is
    /// unavailable.
    pub(crate) fn find_shared(&mut self, physical: u64) -> Option<Option<At>> {
        let page = physical & !0xFFF;
        let Some(shared) = &self.blocks.shared else { return Some(None) };
        if let Some(range) = shared.pages.get(&page) {
            return Some(shared.find(range.clone(), physical));
        }

        let code = Arc::clone(&shared.code);
        let Some(record) = code.index().find(page) else { return Some(None) };
        let is_equal = self.has_watched_lines(page, record.lines, code.index().lines(&record).iter().copied())?;
        if self.blocks.is_provisional {
            return Some(None);
        }

        let shared = self.blocks.shared.as_mut().expect("checked above");
        let range = if is_equal { record.blocks } else { 0..0 };
        shared.pages.insert(page, range.clone());
        Some(shared.find(range, physical))
    }
}
