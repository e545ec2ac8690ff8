//! The translated part of [shared code](crate::cpu::shared): one unit for each page and mode.
//!
//! The kernel's units are listed by guest-physical address, since it patches its code but never moves it. User code is listed by
//! a hash of its page, since each child reads it from the disk to another place.
//!
//! After the index come the first links of all cells, two in each word, and then the number of those words. A link is a guess,
//! which assumes that the pages follow each other as they do in RAM or on the disk. It saves each child an exit to the run loop.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::pages::PageNumber;
use super::{Entry, PageKey};
use crate::cpu::Cpu;
use crate::cpu::page_index::{self, NewPage, PageIndex, Record};
use crate::cpu::shared::{BlockKind, LoggedBlock};
use crate::layout::{CELL_COUNT, Cell, Link, Mode, Position, SHARED_SLOTS, Slot};
use crate::sys::native::NativeCode;
use crate::sys::shared::{UNIT_INDEX_WORDS_MAX, Writer};
use crate::translator::{self, BlockStart, PAGE_LEN, Request, Target, Unit};

/// The value of a block in the index is the position of its entry, or 0, with these bits.
const IS_LOGGED: u64 = 1 << 32;
const IS_ENTRY: u64 = 1 << 33;
const IS_INTERPRETED: u64 = 1 << 34;

/// Number of units that a CPU adopts before it runs. A Linux guest needs about as many until it has its identity.
const FIRST_UNITS: usize = 512;

/// The detail of a page in the index.
#[derive(Clone, Debug)]
struct UnitDetail {
    slot: Slot,
    cells: Range<u32>,
    instructions: u32,
}

impl UnitDetail {
    fn to_bits(&self) -> u64 {
        let cell_count = u64::from(self.cells.end - self.cells.start);
        u64::from(self.slot.0) << 48 | u64::from(self.instructions) << 34 | cell_count << 20 | u64::from(self.cells.start)
    }

    fn from_bits(bits: u64) -> Self {
        let first_cell = bits as u32 & 0xF_FFFF;
        let cell_count = (bits >> 20) as u32 & 0x3FFF;
        Self {
            slot: Slot((bits >> 48) as u16),
            cells: first_cell..first_cell + cell_count,
            instructions: (bits >> 34) as u32 & 0x3FFF,
        }
    }
}

/// Returns the key of a page of user code in the index. A collision only keeps a page from being shared.
fn content_key(page: &[u8; PAGE_LEN]) -> u64 {
    let mut lanes = [0u64; 4];
    for words in page.as_chunks::<8>().0.as_chunks::<4>().0 {
        for (lane, word) in lanes.iter_mut().zip(words) {
            *lane = (lane.rotate_left(23) ^ u64::from_le_bytes(*word)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        }
    }

    // Addresses of pages are even.
    lanes.into_iter().fold(0, |all: u64, lane| all.rotate_left(16) ^ lane) | 1
}

/// The blocks of a unit that is to be translated.
struct LoggedPage<'a> {
    key: u64,
    /// The first address that it was logged with.
    address: u64,
    mode: Mode,
    bytes: &'a [u8; PAGE_LEN],
    blocks: Vec<BlockStart>,
}

/// Groups blocks by their unit, in the order in which the units were first executed.
fn group<'a>(blocks: &[LoggedBlock], page_at: impl Fn(u64) -> Option<&'a [u8; PAGE_LEN]>) -> Vec<LoggedPage<'a>> {
    let mut pages = Vec::new();
    let mut by_address = HashMap::new();
    let mut by_key = HashMap::new();

    for block in blocks {
        let BlockKind::Translated { mode, is_entry } = block.kind() else { continue };
        let address = PageKey::new(block.address(), mode);
        let number = by_address.entry(address).or_insert_with(|| {
            let bytes = page_at(address.address())?;
            let key = if mode == Mode::User { content_key(bytes) } else { address.address() };
            Some(*by_key.entry(key).or_insert_with(|| {
                pages.push(LoggedPage { key, address: address.address(), mode, bytes, blocks: Vec::new() });
                pages.len() - 1
            }))
        });

        if let Some(number) = *number {
            pages[number].blocks.push(BlockStart { offset: block.address() as u16 & 0xFFF, is_entry });
        }
    }

    for page in &mut pages {
        merge_duplicates(&mut page.blocks);
    }
    pages
}

/// Sorts blocks, and keeps one for each offset. It is an entry if any was.
pub(super) fn merge_duplicates(blocks: &mut Vec<BlockStart>) {
    blocks.sort_unstable_by_key(|block| (block.offset, !block.is_entry));
    blocks.dedup_by_key(|block| block.offset);
}

/// Translates logged blocks into a file, until a limit is reached. Returns the index of the units.
pub(crate) fn translate<'a>(
    target: Target,
    blocks: &[LoggedBlock],
    page_at: impl Fn(u64) -> Option<&'a [u8; PAGE_LEN]>,
    writer: &mut Writer<'_>,
) -> io::Result<Vec<u64>> {
    let mut listed = Vec::new();
    let mut first_cell = Cell(0);
    let mut index_words = 2;
    let mut entries = HashMap::new();
    let mut targets = Vec::new();

    for page in group(blocks, page_at).into_iter().take(SHARED_SLOTS) {
        let slot = Slot(listed.len() as u16);
        let unit = translator::translate(&Request {
            target,
            mode: page.mode,
            page: page.bytes,
            tail: None,
            blocks: &page.blocks,
            shares_lookups: true,
            slot,
            position: writer.next_position(),
            first_cell: Some(first_cell),
        });

        let blocks = listed_blocks(&page.blocks, &unit);
        index_words += page_index::words_of_page(unit.lines, blocks.len()) + unit.cells().len().div_ceil(2);
        if !writer.has_room_for(&unit) || unit.cells().end as usize > CELL_COUNT || index_words > UNIT_INDEX_WORDS_MAX {
            break;
        }

        writer.add(&unit)?;
        first_cell = Cell(unit.cells().end);
        entries
            .extend(unit.entries.iter().map(|(offset, position)| ((page.mode, page.address + u64::from(*offset)), *position)));
        targets.extend(unit.cell_targets.iter().map(|offset| (page.mode, page.address.wrapping_add_signed(*offset))));

        let detail = UnitDetail { slot, cells: unit.cells(), instructions: unit.instructions }.to_bits();
        listed.push(NewPage { key: page.key, bytes: page.bytes, lines: unit.lines, detail, blocks });
    }

    let mut index = page_index::build(&listed);
    let link_to = |target| entries.get(target).map_or(0, |position| u64::from(position.0));
    index.extend(targets.chunks(2).map(|pair| pair.iter().rev().fold(0, |word, target| word << 32 | link_to(target))));
    index.push(targets.len().div_ceil(2) as u64);
    Ok(index)
}

/// Returns the first link of a cell.
fn first_link(index: PageIndex<'_>, cell: Cell) -> Position {
    let (count, rest) = index.0.split_last().expect("an index of units ends with its links");
    let word = rest[rest.len() - *count as usize + cell.0 as usize / 2];
    Position((word >> (32 * (cell.0 % 2))) as u32)
}

fn listed_blocks(logged: &[BlockStart], unit: &Unit) -> Vec<(u16, u64)> {
    let mut values = BTreeMap::new();
    for block in logged {
        values.insert(block.offset, IS_LOGGED | if block.is_entry { IS_ENTRY } else { 0 });
    }
    for (offset, position) in &unit.entries {
        *values.entry(*offset).or_default() |= u64::from(position.0);
    }
    for offset in &unit.interpreted {
        *values.entry(*offset).or_default() |= IS_INTERPRETED;
    }
    values.into_iter().collect()
}

impl super::Tier {
    /// Drops all code, and lets `map` map the units of a file of shared code.
    pub(crate) fn use_shared(&mut self, map: impl FnOnce(&mut NativeCode) -> io::Result<()>) -> io::Result<()> {
        self.clear();
        let mapped = map(&mut self.code);
        self.has_shared = mapped.is_ok();
        mapped
    }
}

impl Cpu {
    fn unit_index(&self) -> PageIndex<'_> {
        self.blocks.shared.as_ref().map_or(PageIndex(&[]), |shared| shared.code.unit_index())
    }

    /// Returns the record of the shared unit that may fit a page, or `None` if the page is unavailable.
    fn find_shared_unit(&mut self, page: PageKey) -> Option<Option<Record>> {
        if !self.tier().has_shared {
            return Some(None);
        }
        if page.mode() == Mode::Kernel {
            return Some(self.unit_index().find(page.address()));
        }

        let mut bytes = [0; PAGE_LEN];
        self.resident_page(page.address())?.read_bytes(&mut bytes);
        Some(self.unit_index().find(content_key(&bytes)))
    }

    /// Allocates the tables that the first CPU is about to fill, if the shared code shows that the guest runs that much.
    pub(crate) fn allocate_for_shared_units(&mut self) {
        if self.index == 0 && self.unit_index().page_count() >= FIRST_UNITS {
            self.tier().pages.reserve(2 * FIRST_UNITS);
            self.workspace.populate_dense_tables();
        }
    }

    /// Adopts the kernel's units that children run first, so that a fork does not wait for that. Returns `None` if a page is
    /// unavailable.
    pub(crate) fn adopt_first_units(&mut self) -> Option<()> {
        if !self.tier.as_ref().is_some_and(|tier| tier.has_shared) {
            return Some(());
        }
        let keys = self.unit_index().first_keys(FIRST_UNITS);
        self.tier().code.populate_shared();

        // Adopting needs a response from the other CPUs, which have not started yet.
        if self.memory.code().is_multiprocessor() {
            return Some(());
        }

        // The keys of user code are odd, and do not say where it is.
        for address in keys.into_iter().filter(|key| key & 1 == 0) {
            let blocks = self.unit_index().find(address).expect("the key is in the index").blocks;
            let first = self.shared_block_starts(blocks).next().expect("a unit has a block");

            let number = self.tier().pages.find_or_add(PageKey::new(address, Mode::Kernel));
            if !self.tier().pages.get(number).is_checked {
                self.adopt_shared_unit(number, first)?;
            }
        }
        Some(())
    }

    /// Gives a page without units its shared unit, if there is one for the same bytes, and logs the use of `block`. Returns `None`
    /// if the page is unavailable.
    #[inline(never)]
    pub(super) fn adopt_shared_unit(&mut self, number: PageNumber, block: BlockStart) -> Option<()> {
        let key = self.tier().pages.get(number).key;
        let record = self.find_shared_unit(key)?.map(|record| (UnitDetail::from_bits(record.detail), record));
        let tier = self.tier();
        let Some((detail, record)) = record.filter(|(detail, _)| !tier.adopted.contains(&detail.slot)) else {
            tier.pages.get(number).is_checked = true;
            return Some(());
        };

        let code = Arc::clone(&self.blocks.shared.as_ref().expect("the record is in the shared code").code);
        let is_usable =
            self.has_watched_lines(key.address(), record.lines, code.unit_index().lines(&record).iter().copied())?;
        // If other CPUs have yet to flush their TLBs, the page's next execution tries again.
        let is_checked = !self.blocks.is_provisional;
        let tier = self.tier();
        tier.pages.get(number).is_checked = is_checked;
        if !is_usable {
            return Some(());
        }

        // Links lead to units that have not been adopted yet, so all slots must be closed before the first can run.
        if tier.adopted.is_empty() {
            tier.code.prepare();
            for slot in 0..code.unit_index().page_count() {
                tier.pages.close_slot(Some(Slot(slot as u16)), &mut tier.code);
            }
        }
        tier.adopted.insert(detail.slot);
        for cell in detail.cells.map(Cell) {
            tier.code.link(Link::Cell(cell), first_link(code.unit_index(), cell));
        }

        let page = tier.pages.get(number);
        page.slot = Some(detail.slot);
        page.shared_blocks = record.blocks;
        page.instructions = detail.instructions;
        page.units = 1;

        // This tells the node that the unit is still in use.
        let kind = BlockKind::Translated { mode: key.mode(), is_entry: block.is_entry };
        self.log_block(key.address() | u64::from(block.offset), kind);
        Some(())
    }

    #[inline]
    pub(super) fn shared_entry(&self, blocks: Range<u32>, offset: u16) -> Option<Entry> {
        let value = self.unit_index().find_block(blocks, offset)?;
        (value as u32 != 0).then_some(Entry { position: Position(value as u32), is_interpreted: value & IS_INTERPRETED != 0 })
    }

    pub(super) fn shared_block_starts(&self, blocks: Range<u32>) -> impl Iterator<Item = BlockStart> {
        let logged = self.unit_index().blocks(blocks).filter(|(_, value)| value & IS_LOGGED != 0);
        logged.map(|(offset, value)| BlockStart { offset, is_entry: value & IS_ENTRY != 0 })
    }
}
