//! Decides when the blocks of a page are translated, and installs the result.
//!
//! A page's first unit has the blocks that were warm when the page became hot. Blocks that become hot later go into further
//! units, which are reached through links. If the CPU then spends much time in the page, all are merged into one.

use super::PageKey;
use super::pages::{Block, CodePage, PageNumber};
use super::shared::merge_duplicates;
use super::tails::may_end_in_next_page;
use crate::cpu::Cpu;
use crate::cpu::page_index::line_offsets;
use crate::cpu::shared::BlockKind;
use crate::layout::{PRIVATE_CODE_LEN, Position, SLOT_COUNT, Site, Slot};
use crate::translator::{self, BlockStart, PAGE_LEN, Request, UNIT_LEN_MAX, Unit};

/// Executions after which a block belongs to its page's next unit. Much code runs only once.
const WARM_EXECUTIONS: u8 = 2;
/// The fixed cost of a unit, as a number of blocks.
const UNIT_COST_BLOCKS: u32 = 3;
/// The share of the budget that translating an instruction takes.
const TRANSLATION_COST: i32 = 16;
/// The units of a page are merged when its instructions have run this often on average. The number doubles with each merge.
const MERGE_EXECUTIONS: u64 = 4_000;

impl Cpu {
    /// Counts an execution of the block at RIP by the interpreter. Returns whether its page is hot.
    pub(super) fn profile(&mut self, number: PageNumber, is_entry: bool) -> bool {
        let offset = self.rip & 0xFFF;
        let tier = self.tier();
        let threshold = tier.tuning.threshold;
        let page = tier.pages.get(number);

        let known_blocks = page.blocks.len();
        let block = page.blocks.entry(offset).or_default();
        let is_new_entry = is_entry && !block.is_entry;
        block.is_entry |= is_entry;
        block.executions = block.executions.saturating_add(1);
        if block.executions == if threshold == 0 { 1 } else { WARM_EXECUTIONS } {
            page.warm.push(offset as u16);
        }

        page.heat = page.heat.saturating_add(1);
        let heat_needed = (threshold << page.invalidations).saturating_mul(page.warm.len() as u32 + UNIT_COST_BLOCKS);
        let is_hot = !page.warm.is_empty() && page.heat >= heat_needed;

        let is_new = page.blocks.len() > known_blocks;
        if is_new || is_new_entry {
            let key = page.key;
            tier.profiles += usize::from(is_new);
            self.log_block(key.address() | offset, BlockKind::Translated { mode: key.mode(), is_entry });
        }
        is_hot
    }

    /// Translates the warm blocks of a page. Returns whether it has, or `None` if the run loop must take over.
    #[inline(never)]
    pub(super) fn translate_warm_blocks(&mut self, number: PageNumber, linear: PageKey) -> Option<bool> {
        let tier = self.tier();
        if !tier.has_room() {
            tier.clear();
            return None;
        }

        let page = tier.pages.get(number);
        let blocks = page.take_warm_blocks();
        let slot = page.slot.unwrap_or(Slot(tier.next_slot as u16));
        if page.tail.is_none() && blocks.last().is_some_and(|block| may_end_in_next_page(block.offset)) {
            self.tier().pages.get(number).tail = self.read_tail(linear)?;
        }

        let Some(unit) = self.translate_unit(number, slot, &blocks, true)? else { return Some(false) };
        self.tier().pages.get(number).add_unit(slot, &unit);
        // The block at RIP still has no entry if it needs a next page that is absent.
        Some(self.find_entry(number).is_some())
    }

    /// Translates the rest of the block from a site without shared lookups.
    #[inline(never)]
    pub(super) fn translate_fallback(&mut self, number: PageNumber, site: Site) -> Option<Position> {
        if !self.tier().has_room() {
            return None;
        }

        let block = BlockStart { offset: site.offset, is_entry: true };
        let unit = self.translate_unit(number, site.slot, &[block], false)??;
        unit.entries.iter().find(|(offset, _)| *offset == site.offset).map(|(_, position)| *position)
    }

    /// Notes that the budget has run out in a page, and merges the page's units if that has happened often.
    pub(super) fn sample(&mut self, linear: PageKey) {
        let tier = self.tier();
        let budget = tier.budget();
        let Some(number) = tier.pages.find_mapped(linear) else { return };
        let page = tier.pages.get(number);
        if page.units < 2 {
            return;
        }

        page.samples += 1;
        let executed = u64::from(page.samples) * budget as u64;
        if executed >= (u64::from(page.instructions) * MERGE_EXECUTIONS) << page.merges.min(16) && tier.has_room() {
            self.merge_units(number);
        }
    }

    /// Replaces the units of a page by one. It gets a new slot, so that all links to the old ones fail and are renewed.
    #[inline(never)]
    fn merge_units(&mut self, number: PageNumber) {
        let page = self.tier().pages.get(number);
        page.samples = 0;
        page.merges += 1;

        let start_of = |(offset, block): (&u64, &Block)| BlockStart { offset: *offset as u16, is_entry: block.is_entry };
        let mut blocks: Vec<BlockStart> = page.blocks.iter().map(start_of).collect();
        let shared_blocks = page.shared_blocks.clone();
        blocks.extend(self.shared_block_starts(shared_blocks));
        merge_duplicates(&mut blocks);

        let slot = Slot(self.tier().next_slot as u16);
        let Some(Some(unit)) = self.translate_unit(number, slot, &blocks, true) else { return };

        let tier = self.tier();
        let old_slot = tier.pages.get(number).slot;
        tier.pages.close_slot(old_slot, &mut tier.code);
        tier.pages.get(number).restart_with(&blocks);
        tier.pages.get(number).add_unit(slot, &unit);
    }

    /// Translates and installs blocks of a page. Returns `Some(None)` if their code could change unnoticed, and `None` if the
    /// page is unavailable. There must be [room](super::Tier::has_room).
    fn translate_unit(
        &mut self,
        number: PageNumber,
        slot: Slot,
        blocks: &[BlockStart],
        shares_lookups: bool,
    ) -> Option<Option<Unit>> {
        let CodePage { key, tail, .. } = *self.tier().pages.get(number);
        let mut page = [0; PAGE_LEN];
        self.resident_page(key.address())?.read_bytes(&mut page);

        let tier = self.tier();
        let position = tier.code.next_position();
        let request = Request {
            target: tier.target,
            mode: key.mode(),
            page: &page,
            tail,
            blocks,
            shares_lookups,
            slot,
            position,
            first_cell: None,
        };
        let unit = translator::translate(&request);
        // Timers must not wait for many translations in a row.
        self.budget -= TRANSLATION_COST * unit.instructions as i32;

        // Only now are the lines known. Writes are reported once they are marked, and earlier ones show in a comparison.
        let lines = line_offsets(unit.lines).map(|offset| std::array::from_fn(|word| word_at(&page, offset + 8 * word)));
        if !self.has_watched_lines(key.address(), unit.lines, lines)? {
            return Some(None);
        }

        let tier = self.tier();
        tier.code.install(&unit);
        tier.report_size();

        let page = tier.pages.get(number);
        if unit.tail_len > page.tail_len {
            page.tail_len = unit.tail_len;
            tier.code.set_next_page_confirmed(slot, false);
        }
        if usize::from(slot.0) == tier.next_slot {
            tier.next_slot += 1;
            tier.pages.close_slot(Some(slot), &mut tier.code);
        }
        Some(Some(unit))
    }
}

impl super::Tier {
    /// Whether the largest unit would fit.
    fn has_room(&self) -> bool {
        self.code.len() + UNIT_LEN_MAX <= PRIVATE_CODE_LEN && self.next_slot < SLOT_COUNT
    }
}

fn word_at(page: &[u8; PAGE_LEN], offset: usize) -> u64 {
    u64::from_le_bytes(*page[offset..].first_chunk().expect("a line lies within its page"))
}
