//! The TLB, which the interpreter and translated code both read.

use std::sync::Arc;

use super::jumps::Mapping;
use super::memory::Place;
use super::workspace::Workspace;
use crate::layout::{self, Mode, TLB_ENTRIES_MAX, TLB_ENTRY_LEN, TLB_SHIFT, context};

/// The translation of one page. An access hits if its distance from the tag leaves all its bytes in the page.
///
/// A tag is a page's linear address. One that must not hit names a page that belongs to another entry: see [`no_tag`].
#[derive(Clone, Copy, Debug)]
#[repr(C, align(32))]
struct Entry {
    read: u64,
    write: u64,
    /// Host address of the page.
    host: usize,
    /// Guest-physical address of the page, and the bits below.
    page: u64,
}

const GLOBAL: u64 = 1;
const LARGE: u64 = 2;
/// The entry is in [`Filled::local`] or in [`Filled::global`]. It stays there even if it is freed or replaced.
const IN_LOCAL: u64 = 4;
const IN_GLOBAL: u64 = 8;

const _: () = assert!(size_of::<Entry>() == TLB_ENTRY_LEN);

/// Returns a tag that matches no address of this entry. It is zero except in the first, so that untouched memory is empty.
const fn no_tag(number: usize) -> u64 {
    if number.is_multiple_of(TLB_ENTRIES_MAX) { 0x1000 } else { 0 }
}

/// Returns a hash of the 1 GiB region of an address. Linux starts its regions at multiples of large powers of two.
const fn region_of(at: u64) -> u64 {
    (at >> 30).wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 40
}

/// A set of numbers that may claim to contain more than it does.
#[derive(Debug)]
struct Filter(Vec<u64>);

impl Filter {
    /// Numbers that differ by a multiple of `period`, which is a power of two, are not told apart.
    fn new(period: usize) -> Self {
        Self(vec![0; period / 64])
    }

    fn word_of(&self, number: u64) -> usize {
        (number >> 6) as usize & (self.0.len() - 1)
    }

    fn insert(&mut self, number: u64) {
        let word = self.word_of(number);
        self.0[word] |= 1 << (number & 63);
    }

    fn may_contain(&self, number: u64) -> bool {
        self.0[self.word_of(number)] & 1 << (number & 63) != 0
    }

    fn clear(&mut self) {
        self.0.fill(0);
    }
}

/// The entries of one mode that have been filled since they were last flushed, so that nothing has to visit the others.
#[derive(Debug)]
struct Filled {
    local: Vec<u32>,
    global: Vec<u32>,
    /// The guest-physical pages that have writable entries.
    writable_pages: Filter,
}

impl Default for Filled {
    fn default() -> Self {
        Self { local: Vec::new(), global: Vec::new(), writable_pages: Filter::new(1 << 17) }
    }
}

/// A direct-mapped TLB for each mode. Entries are numbered through both, starting with the kernel's.
#[derive(Debug)]
pub(crate) struct Tlb {
    /// Host address of the current mode's first entry.
    current: usize,
    /// The [mask](Mode::tlb_mask) of the current mode.
    mask: usize,
    mode: Mode,
    /// By mode.
    filled: [Filled; 2],
    /// The 1 GiB regions that have entries of large pages.
    large_regions: Filter,
    workspace: Arc<Workspace>,
}

impl Tlb {
    /// Creates the TLB in a workspace that has no other.
    pub(crate) fn new(workspace: Arc<Workspace>) -> Self {
        let mut tlb = Self {
            current: 0,
            mask: 0,
            mode: Mode::Kernel,
            filled: Default::default(),
            large_regions: Filter::new(1 << 12),
            workspace,
        };
        tlb.free(0);
        tlb.free(TLB_ENTRIES_MAX);
        tlb.set_user(false);
        tlb
    }

    fn number_of(mode: Mode, at: u64) -> usize {
        mode as usize * TLB_ENTRIES_MAX + ((at >> 12) as usize & (mode.tlb_entries() - 1))
    }

    fn offset_of(number: usize) -> usize {
        let mode = if number < TLB_ENTRIES_MAX { Mode::Kernel } else { Mode::User };
        layout::context_of(mode) + context::TLB as usize + number % TLB_ENTRIES_MAX * TLB_ENTRY_LEN
    }

    fn entry(&mut self, number: usize) -> &mut Entry {
        // SAFETY: the offset is that of an entry in the workspace, and any bytes are a valid entry. Translated code reads it
        // only while the CPU, which owns this TLB, is borrowed.
        unsafe { &mut *self.workspace.at(Self::offset_of(number)) }
    }

    fn free(&mut self, number: usize) {
        let entry = self.entry(number);
        entry.read = no_tag(number);
        entry.write = no_tag(number);
    }

    pub(crate) fn set_user(&mut self, user: bool) {
        self.mode = if user { Mode::User } else { Mode::Kernel };
        self.mask = self.mode.tlb_mask() as usize;
        self.current = self.workspace.at::<Entry>(Self::offset_of(Self::number_of(self.mode, 0))).expose_provenance();
    }

    /// Returns the host location of an access, if it lies within one cached page that permits it.
    #[inline(always)]
    pub(crate) fn find<const SIZE: u8, const WRITE: bool>(&self, at: u64) -> Option<Place> {
        // Compute the entry's byte offset in the table instead of its index, which saves one shift instruction.
        let offset = (at >> TLB_SHIFT) as usize & self.mask;
        // SAFETY: `current` is the start of a table in the workspace, and the offset is that of one of its entries.
        let entry = unsafe { &*std::ptr::with_exposed_provenance::<Entry>(self.current + offset) };

        let within = at.wrapping_sub(if WRITE { entry.write } else { entry.read });
        (within <= 0x1000 - u64::from(SIZE)).then(|| Place(entry.host + within as usize))
    }

    /// Like [`Self::find`], for any number of bytes.
    #[inline(always)]
    pub(crate) fn find_range(&self, at: u64, size: u64, write: bool) -> Option<Place> {
        let first = if write { self.find::<1, true>(at) } else { self.find::<1, false>(at) };
        first.filter(|_| size <= 0x1000 - (at & 0xFFF))
    }

    /// Caches the translation of linear address `at` to guest-physical `page` and `host`.
    pub(crate) fn insert(&mut self, at: u64, page: u64, host: Place, write: bool, mapping: Mapping) {
        let number = Self::number_of(self.mode, at);
        let tag = at & !0xFFF;
        let page = page & !0xFFF;
        let kind = if mapping.global { GLOBAL } else { 0 } | if mapping.is_large { LARGE } else { 0 };
        let in_list = if mapping.global { IN_GLOBAL } else { IN_LOCAL };

        let entry = self.entry(number);
        let lists = entry.page & (IN_LOCAL | IN_GLOBAL);
        let may_write = write || (entry.write == tag && entry.page & !lists == page | kind);
        *entry = Entry {
            read: tag,
            write: if may_write { tag } else { no_tag(number) },
            host: host.0 & !0xFFF,
            page: page | kind | lists | in_list,
        };

        let filled = &mut self.filled[self.mode as usize];
        if lists & in_list == 0 {
            let list = if mapping.global { &mut filled.global } else { &mut filled.local };
            list.push(number as u32);
        }
        if write {
            filled.writable_pages.insert(page >> 12);
        }
        if mapping.is_large {
            self.large_regions.insert(region_of(at));
        }
    }

    pub(crate) fn flush(&mut self, global_too: bool) {
        for mode in Mode::ALL.map(|mode| mode as usize) {
            while let Some(number) = self.filled[mode].local.pop() {
                let entry = self.entry(number as usize);
                entry.page &= !IN_LOCAL;
                if entry.page & GLOBAL == 0 {
                    self.free(number as usize);
                }
            }

            while let Some(number) = self.filled[mode].global.pop_if(|_| global_too) {
                self.entry(number as usize).page &= !IN_GLOBAL;
                self.free(number as usize);
            }
        }

        if global_too {
            self.large_regions.clear();
        }
    }

    pub(crate) fn flush_page(&mut self, at: u64) {
        for number in Mode::ALL.map(|mode| Self::number_of(mode, at)) {
            if self.entry(number).read == at & !0xFFF {
                self.free(number);
            }
        }

        // A large page is cached as many 4 KiB entries. Invalidate all large-page entries in the same 1 GiB region, which
        // covers both 2 MiB and 1 GiB pages.
        if !self.large_regions.may_contain(region_of(at)) {
            return;
        }
        for mode in Mode::ALL {
            self.for_each_filled(mode, |tlb, number| {
                let entry = tlb.entry(number);
                if entry.page & LARGE != 0 && (entry.read ^ at) >> 30 == 0 {
                    tlb.free(number);
                }
            });
        }
    }

    /// Removes write permission from all entries for a guest-physical page.
    pub(crate) fn revoke_write_access(&mut self, page: u64) {
        for mode in Mode::ALL {
            let writable_pages = &mut self.filled[mode as usize].writable_pages;
            if !writable_pages.may_contain(page >> 12) {
                continue;
            }

            // The filter is built anew, since it still has the pages of entries that are gone.
            writable_pages.clear();
            self.for_each_filled(mode, |tlb, number| {
                let entry = tlb.entry(number);
                if entry.page & !0xFFF == page {
                    entry.write = no_tag(number);
                } else if entry.write != no_tag(number) {
                    let page_number = entry.page >> 12;
                    tlb.filled[mode as usize].writable_pages.insert(page_number);
                }
            });
        }
    }

    fn for_each_filled(&mut self, mode: Mode, visit: impl Fn(&mut Self, usize)) {
        let mode = mode as usize;
        for position in 0..self.filled[mode].local.len() {
            visit(self, self.filled[mode].local[position] as usize);
        }
        for position in 0..self.filled[mode].global.len() {
            visit(self, self.filled[mode].global[position] as usize);
        }
    }

    /// Flushes all entries and frees their memory.
    pub(crate) fn release_memory(&mut self) {
        self.flush(true);
        self.filled = Default::default();

        // The first page of a table stays, since it has the context and the only entry that is not zero when it is free.
        for mode in Mode::ALL {
            let start = layout::context_of(mode);
            // SAFETY: the range has only TLB entries, which this type owns, and a buffer that is used only while code runs.
            unsafe { self.workspace.release(start + 0x1000..start + context::JUMP_TABLE as usize) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL_PAGE: Mapping = Mapping { global: false, is_large: false };
    const GLOBAL_PAGE: Mapping = Mapping { global: true, is_large: false };
    const HOST: Place = Place(0x7000_0000);

    fn tlb() -> Tlb {
        Tlb::new(Arc::new(Workspace::new()))
    }

    #[test]
    fn free_entries_match_no_address() {
        let mut tlb = tlb();
        for round in 0..3 {
            for user in [false, true] {
                tlb.set_user(user);
                for at in (0..0x3000).chain([0xFFF, 0x1000].map(|offset| (TLB_ENTRIES_MAX as u64 - 1) * 0x1000 + offset)) {
                    assert!(tlb.find::<1, false>(at).is_none() && tlb.find::<8, true>(at).is_none(), "{round} {at:#x}");
                }
                tlb.insert(0, 0, HOST, true, LOCAL_PAGE);
                tlb.insert(0x1000, 0, HOST, true, GLOBAL_PAGE);
            }
            if round == 0 { tlb.flush(true) } else { tlb.release_memory() }
        }
    }

    #[test]
    fn an_entry_that_changes_its_kind_is_flushed_by_its_last_kind() {
        let mut tlb = tlb();
        tlb.insert(0x5000, 0, HOST, false, LOCAL_PAGE);
        tlb.insert(0x5000, 0, HOST, false, GLOBAL_PAGE);
        tlb.flush(false);
        assert!(tlb.find::<1, false>(0x5000).is_some());

        tlb.insert(0x5000, 0, HOST, false, LOCAL_PAGE);
        tlb.flush(false);
        assert!(tlb.find::<1, false>(0x5000).is_none());
    }

    #[test]
    fn write_access_is_revoked_from_every_alias() {
        let mut tlb = tlb();
        tlb.insert(0x5000, 0x9000, HOST, true, LOCAL_PAGE);
        tlb.insert(0x6000, 0x9000, HOST, true, GLOBAL_PAGE);
        tlb.insert(0x7000, 0xA000, HOST, true, LOCAL_PAGE);
        let writable = |tlb: &Tlb| [0x5000, 0x6000, 0x7000].map(|at| tlb.find::<1, true>(at).is_some());

        tlb.revoke_write_access(0x9000);
        assert_eq!(writable(&tlb), [false, false, true]);
        tlb.revoke_write_access(0xA000);
        assert_eq!(writable(&tlb), [false; 3]);
    }
}
