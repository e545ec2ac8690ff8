//! The jump cache: maps linear addresses to decoded blocks, for indirect jumps and jumps to other pages.

use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};

use super::code::At;
use super::pages::{Pages, Zeroed};

const JUMPS: usize = 4096;

#[derive(Clone, Copy, Debug)]
struct Jump {
    /// The lookup key: the jump target's linear address XOR the generation tag that was current at insertion. An empty entry
    /// holds zero, which matches no canonical address under any tag.
    from: u64,
    to: Option<At>,
}

// SAFETY: an all-zero `Jump` is valid: `from` is 0 and `to` is `None`.
unsafe impl Zeroed for Jump {}

/// Properties of a page mapping that determine when its translation is invalidated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mapping {
    /// The page is global: shared by all address spaces.
    pub(crate) global: bool,
    /// The page is larger than 4 KiB.
    pub(crate) is_large: bool,
}

/// The cache of jump targets.
#[derive(Debug)]
pub(crate) struct Jumps {
    /// Generation tag of the current mode.
    tag: u64,
    modes: [Mode; 2],
    /// The hash table, which has [`JUMPS`] entries.
    jumps: Pages<Jump>,
}

/// Cache state for one mode, supervisor or user.
#[derive(Debug)]
struct Mode {
    /// Generation tag, in the sign-extension bits of an address. Changing it invalidates all entries without touching them.
    tag: u64,
    /// Whether any entry is for a non-global page.
    has_local: bool,
    /// Hashed bitmap of the pages that have entries.
    pages: [u64; 64],
}

const USER: u64 = 1 << 62;
const FIRST: u64 = 1 << 48;
/// The highest tag, excluding [`USER`].
const LAST: u64 = USER - FIRST;

impl Mode {
    const fn new(tag: u64) -> Self {
        Self { tag, has_local: false, pages: [0; 64] }
    }

    fn bit(page: u64) -> (usize, u64) {
        let hash = page.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 52;
        ((hash >> 6) as usize, 1 << (hash & 63))
    }
}

/// Returns a page's key in [`Mode::pages`]. Large pages are grouped by 1 GiB region.
const fn page_of(at: u64, is_large: bool) -> u64 {
    if is_large { at >> 30 | 1 << 63 } else { at >> 12 }
}

impl Default for Jumps {
    fn default() -> Self {
        Self { tag: FIRST, modes: [Mode::new(FIRST), Mode::new(USER | FIRST)], jumps: Pages::new(JUMPS) }
    }
}

impl Jumps {
    pub(crate) fn set_user(&mut self, user: bool) {
        self.tag = self.modes[usize::from(user)].tag;
    }

    #[inline(always)]
    pub(crate) fn find(&self, rip: u64) -> Option<At> {
        let jump = self.slot(rip);
        if jump.from == rip ^ self.tag { jump.to } else { None }
    }

    /// Prefetches the entry for an address, which is rarely in the host's caches.
    #[inline(always)]
    pub(crate) fn prefetch(&self, rip: u64) {
        // SAFETY: a prefetch is only a hint, and every x86-64 CPU supports it.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(std::ptr::from_ref(self.slot(rip)).cast()) };
    }

    #[inline(always)]
    fn slot(&self, rip: u64) -> &Jump {
        // SAFETY: the index is masked to below `JUMPS`, the length of the table.
        unsafe { self.jumps.get_unchecked((rip ^ rip >> 12) as usize & (JUMPS - 1)) }
    }

    pub(crate) fn insert(&mut self, rip: u64, to: At, mapping: Mapping) {
        let mode = &mut self.modes[usize::from(self.tag & USER != 0)];
        mode.has_local |= !mapping.global;
        let (word, bit) = Mode::bit(page_of(rip, mapping.is_large));
        mode.pages[word] |= bit;
        self.jumps[(rip ^ rip >> 12) as usize & (JUMPS - 1)] = Jump { from: rip ^ self.tag, to: Some(to) };
    }

    pub(crate) fn remove(&mut self, rip: u64) {
        self.jumps[(rip ^ rip >> 12) as usize & (JUMPS - 1)] = Jump { from: 0, to: None };
    }

    /// Invalidates entries for the page of any size that contains `at`.
    pub(crate) fn invalidate_page(&mut self, at: u64) {
        for mode in 0..2 {
            let is_there = |page| {
                let (word, bit) = Mode::bit(page);
                self.modes[mode].pages[word] & bit != 0
            };
            if is_there(page_of(at, false)) || is_there(page_of(at, true)) {
                self.flush_mode(mode);
            }
        }
    }

    /// Invalidates non-global entries, or all entries if `global_too`.
    pub(crate) fn flush(&mut self, global_too: bool) {
        for mode in 0..2 {
            if global_too || self.modes[mode].has_local {
                self.flush_mode(mode);
            }
        }
    }

    /// Invalidates all entries and releases their memory.
    pub(crate) fn release_memory(&mut self) {
        self.flush(true);
        self.jumps.release_memory();
    }

    fn flush_mode(&mut self, mode: usize) {
        let is_running = self.modes[mode].tag == self.tag;
        let old = self.modes[mode].tag;
        if old & LAST == LAST {
            // The tags are exhausted, about once in 16,000 flushes: clear the whole table.
            let is_user = self.tag & USER != 0;
            self.jumps.release_memory();
            self.modes = [Mode::new(FIRST), Mode::new(USER | FIRST)];
            self.set_user(is_user);
            return;
        }
        self.modes[mode] = Mode::new(old + FIRST);
        if is_running {
            self.tag = old + FIRST;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::decode::bare;
    use crate::cpu::exec::branch::stale;
    use crate::sys::code::Arena;

    const LOCAL: Mapping = Mapping { global: false, is_large: false };
    const GLOBAL: Mapping = Mapping { global: true, is_large: false };
    const KERNEL: u64 = 0xFFFF_FFFF_8100_0000;

    fn somewhere(arena: &mut Arena) -> At {
        arena.push(&[bare(&iced_x86::Instruction::default(), stale)])
    }

    #[test]
    fn flushed_entries_are_never_found() {
        let (mut arena, mut jumps) = (Arena::default(), Jumps::default());
        let to = somewhere(&mut arena);
        // Run enough rounds to exhaust the generation tags, so that they are reused.
        for round in 0..40_000u64 {
            jumps.set_user(round % 3 == 0);
            let at = 0x40_0000 + round % 7 * 0x1000;
            assert_eq!(jumps.find(at), None, "{round}");
            jumps.insert(at, to, LOCAL);
            assert_eq!(jumps.find(at), Some(to));
            if round % 2 == 0 {
                jumps.flush(false)
            } else {
                jumps.invalidate_page(at + 5)
            }
            assert_eq!(jumps.find(at), None, "{round}");
        }
    }

    #[test]
    fn global_entries_survive_a_flush_and_modes_are_separate() {
        let (mut arena, mut jumps) = (Arena::default(), Jumps::default());
        let to = somewhere(&mut arena);
        jumps.insert(KERNEL, to, GLOBAL);
        jumps.set_user(true);
        assert_eq!(jumps.find(KERNEL), None);
        jumps.insert(0x1000, to, LOCAL);
        jumps.flush(false);
        assert_eq!(jumps.find(0x1000), None);
        jumps.set_user(false);
        assert_eq!(jumps.find(KERNEL), Some(to));
        jumps.invalidate_page(0x7000_0000_0000);
        assert_eq!(jumps.find(KERNEL), Some(to));
        jumps.flush(true);
        assert_eq!(jumps.find(KERNEL), None);
    }
}
