//! The code pages that a CPU has executed: their profiles, their translations and their mappings.

use std::collections::HashSet;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

use crate::cpu::code_map::AddressMap;
use crate::layout::{Mode, Position, Slot};
use crate::sys::jumps::Mapping;
use crate::sys::native::NativeCode;
use crate::translator::{BlockStart, Tail, Unit};

/// Limits the delay for a page that a JIT compiler has patched for a while, or that has had other code before.
const INVALIDATIONS_MAX: u8 = 6;

/// The address of a page, linear or guest-physical, with the mode in which it is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PageKey(u64);

impl PageKey {
    const NONE: Self = Self(u64::MAX);

    pub(crate) fn new(address: u64, mode: Mode) -> Self {
        Self(address & !0xFFF | mode as u64)
    }

    pub(crate) fn address(self) -> u64 {
        self.0 & !0xFFF
    }

    pub(crate) fn mode(self) -> Mode {
        if self.0 & 1 == 0 { Mode::Kernel } else { Mode::User }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Block {
    /// Where translated code can be entered at this block.
    pub(super) entry: Option<Position>,
    /// Whether its first instruction is not translated, so that the entry is of use only to translated code.
    pub(super) is_interpreted: bool,
    /// Executions by the interpreter since the block was last translated.
    pub(super) executions: u8,
    /// See [`BlockStart::is_entry`].
    pub(super) is_entry: bool,
}

/// A guest-physical page with code.
#[derive(Debug)]
pub(super) struct CodePage {
    pub(super) key: PageKey,
    /// The slot of all its units, once it has one.
    pub(super) slot: Option<Slot>,
    /// By offset. The blocks of a shared unit are not listed here.
    pub(super) blocks: AddressMap<u64, Block>,
    /// Where the index of the shared code lists the blocks of the page's unit.
    pub(super) shared_blocks: Range<u32>,
    /// The start of the next page when the units were translated, and how many of its bytes they depend on.
    pub(super) tail: Option<Tail>,
    pub(super) tail_len: u8,
    /// Whether the shared code has been searched for the page.
    pub(super) is_checked: bool,
    /// The blocks that the next unit will have.
    pub(super) warm: Vec<u16>,
    /// Number of blocks interpreted since the last translation.
    pub(super) heat: u32,
    pub(super) units: u32,
    /// Number of guest instructions in all units.
    pub(super) instructions: u32,
    /// Number of times that the budget ran out here, since the page has had several units.
    pub(super) samples: u32,
    /// Number of times that its units have been merged.
    pub(super) merges: u32,
    /// Number of times that writes have discarded its translations, up to [`INVALIDATIONS_MAX`]. Each doubles its threshold.
    pub(super) invalidations: u8,
}

impl CodePage {
    fn new(key: PageKey) -> Self {
        Self {
            key,
            slot: None,
            blocks: AddressMap::default(),
            shared_blocks: 0..0,
            tail: None,
            tail_len: 0,
            is_checked: false,
            warm: Vec::new(),
            heat: 0,
            units: 0,
            instructions: 0,
            samples: 0,
            merges: 0,
            invalidations: 0,
        }
    }

    /// Returns the blocks for the next unit, and starts a new profile.
    pub(super) fn take_warm_blocks(&mut self) -> Vec<BlockStart> {
        self.heat = 0;
        self.warm.sort_unstable();

        let mut starts = Vec::with_capacity(self.warm.len());
        for offset in std::mem::take(&mut self.warm) {
            let block = self.blocks.entry(offset.into()).or_default();
            block.executions = 0;
            starts.push(BlockStart { offset, is_entry: block.is_entry });
        }
        starts
    }

    /// Forgets all units, but not the blocks that they were made of.
    pub(super) fn restart_with(&mut self, blocks: &[BlockStart]) {
        let untranslated = |block: &BlockStart| (block.offset.into(), Block { is_entry: block.is_entry, ..Block::default() });
        *self = Self {
            blocks: blocks.iter().map(untranslated).collect(),
            merges: self.merges,
            invalidations: self.invalidations,
            tail: self.tail,
            tail_len: self.tail_len,
            ..Self::new(self.key)
        };
    }

    /// Records a new unit. Existing entries stay, since older calls return to them.
    pub(super) fn add_unit(&mut self, slot: Slot, unit: &Unit) {
        self.slot = Some(slot);
        self.is_checked = true;
        self.units += 1;
        self.instructions += unit.instructions;

        for (offset, position) in &unit.entries {
            self.blocks.entry(u64::from(*offset)).or_default().entry.get_or_insert(*position);
        }
        for offset in &unit.interpreted {
            self.blocks.entry(u64::from(*offset)).or_default().is_interpreted = true;
        }
    }
}

/// Index of a [`CodePage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PageNumber(u32);

/// An entry of the instruction TLB. It is stale if its page has been forgotten since.
#[derive(Clone, Copy, Debug)]
struct Mapped {
    number: PageNumber,
    physical: PageKey,
}

/// The code pages of a CPU, and an instruction TLB for them.
///
/// A page's slot has a linear address only while the TLB maps that address to the page. Otherwise it has [`Self::nowhere`].
#[derive(Debug)]
pub(super) struct CodePages {
    pages: Vec<CodePage>,
    free: Vec<PageNumber>,
    by_physical: AddressMap<PageKey, PageNumber>,
    local: AddressMap<PageKey, Mapped>,
    global: AddressMap<PageKey, Mapped>,
    /// The [invalidations](CodePage::invalidations) of pages that have been forgotten.
    invalidations: AddressMap<PageKey, u8>,
    /// The 1 GiB regions in which large pages are mapped.
    large_regions: Vec<u64>,
    /// The guest-physical pages that have been confirmed as the next page of another.
    pub(super) with_tails: HashSet<u64>,
    /// A non-canonical address. It is random, since a guest that branched there would run code that it has not mapped.
    nowhere: u64,
}

impl Default for CodePages {
    fn default() -> Self {
        Self {
            pages: Vec::new(),
            free: Vec::new(),
            by_physical: AddressMap::default(),
            local: AddressMap::default(),
            global: AddressMap::default(),
            invalidations: AddressMap::default(),
            large_regions: Vec::new(),
            with_tails: HashSet::new(),
            nowhere: RandomState::new().hash_one(0) >> 2 & !0xFFF | 1 << 63,
        }
    }
}

impl CodePages {
    pub(super) fn len(&self) -> usize {
        (self.by_physical.len() + self.invalidations.len()).max(self.local.len() + self.global.len())
    }

    pub(super) fn get(&mut self, number: PageNumber) -> &mut CodePage {
        &mut self.pages[number.0 as usize]
    }

    /// Returns the page that a linear address is known to map.
    #[inline]
    pub(super) fn find_mapped(&self, linear: PageKey) -> Option<PageNumber> {
        let (likely, other) = match linear.mode() {
            Mode::Kernel => (&self.global, &self.local),
            Mode::User => (&self.local, &self.global),
        };

        let mapped = likely.get(&linear).or_else(|| other.get(&linear))?;
        (self.pages[mapped.number.0 as usize].key == mapped.physical).then_some(mapped.number)
    }

    /// Whether every flush of a mapping for the page after `linear` also flushes `linear`.
    pub(super) fn is_flushed_with(&self, linear: PageKey, next: Mapping) -> bool {
        let next_region = linear.address().wrapping_add(0x1000) >> 30;
        (next.global || !self.global.contains_key(&linear)) && (!next.is_large || self.large_regions.contains(&next_region))
    }

    /// Makes room for `count` more pages.
    pub(super) fn reserve(&mut self, count: usize) {
        self.pages.reserve(count);
        self.by_physical.reserve(count);
        self.global.reserve(count);
    }

    /// Returns a guest-physical page, and adds it if it is new.
    pub(super) fn find_or_add(&mut self, physical: PageKey) -> PageNumber {
        let new = match self.by_physical.entry(physical) {
            Entry::Occupied(known) => return *known.get(),
            Entry::Vacant(new) => new,
        };

        let number = self.free.pop().unwrap_or(PageNumber(self.pages.len() as u32));
        let invalidations = self.invalidations.remove(&physical).unwrap_or(0);
        let page = CodePage { invalidations, ..CodePage::new(physical) };
        match self.pages.get_mut(number.0 as usize) {
            Some(free) => *free = page,
            None => self.pages.push(page),
        }
        *new.insert(number)
    }

    /// Records the result of a page walk.
    pub(super) fn map(&mut self, linear: PageKey, physical: PageKey, mapping: Mapping) -> PageNumber {
        let number = self.find_or_add(physical);

        let (table, other) =
            if mapping.global { (&mut self.global, &mut self.local) } else { (&mut self.local, &mut self.global) };
        table.insert(linear, Mapped { number, physical });
        other.remove(&linear);

        let region = linear.address() >> 30;
        if mapping.is_large && !self.large_regions.contains(&region) {
            self.large_regions.push(region);
        }
        number
    }

    /// Makes the units with this slot unreachable, until the slot gets an address again.
    pub(super) fn close_slot(&self, slot: Option<Slot>, code: &mut NativeCode) {
        if let Some(slot) = slot {
            code.set_slot(slot, self.nowhere);
        }
    }

    /// Forgets a guest-physical page whose code has been modified. Its slot is never used again.
    pub(super) fn forget(&mut self, page: u64, code: &mut NativeCode) {
        for mode in Mode::ALL {
            if let Some(number) = self.by_physical.remove(&PageKey::new(page, mode)) {
                let old = std::mem::replace(self.get(number), CodePage::new(PageKey::NONE));
                self.close_slot(old.slot, code);
                self.free.push(number);

                let invalidations = (old.invalidations + u8::from(old.slot.is_some())).min(INVALIDATIONS_MAX);
                if invalidations > 0 {
                    self.invalidations.insert(old.key, invalidations);
                }
            }
        }

        if self.with_tails.contains(&page) {
            self.flush(true, code);
        }
    }

    pub(super) fn flush(&mut self, global_too: bool, code: &mut NativeCode) {
        let global = global_too.then(|| self.global.drain()).into_iter().flatten();
        for (_, mapped) in self.local.drain().chain(global) {
            if let Some(slot) = self.pages[mapped.number.0 as usize].slot {
                code.set_slot(slot, self.nowhere);
            }
        }

        if global_too {
            self.large_regions.clear();
            self.with_tails.clear();
        }
    }

    /// Flushes the page of any size that contains a linear address, and the page whose last instruction may end there.
    pub(super) fn flush_page(&mut self, at: u64, code: &mut NativeCode) {
        if self.large_regions.contains(&(at >> 30)) {
            return self.flush(true, code);
        }

        let pages = [at, at.wrapping_sub(0x1000)];
        for linear in pages.into_iter().flat_map(|at| Mode::ALL.map(|mode| PageKey::new(at, mode))) {
            if let Some(mapped) = self.local.remove(&linear).or_else(|| self.global.remove(&linear)) {
                self.close_slot(self.pages[mapped.number.0 as usize].slot, code);
            }
        }
    }
}
