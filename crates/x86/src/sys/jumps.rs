//! Where linear addresses lead, for jumps that leave their page or whose target is worked out.

use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};

use super::code::At;
use super::pages::{Pages, Zeroed};

const JUMPS: usize = 4096;

#[derive(Clone, Copy, Debug)]
struct Jump {
    /// The address that the jump leads to, with the mark under which it was learned. All zeros is no address with any mark.
    from: u64,
    to: Option<At>,
}

// SAFETY: a number, and no target.
unsafe impl Zeroed for Jump {}

/// How the code that a jump leads to is mapped, which decides when its translation is void.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mapping {
    /// In all address spaces.
    pub(crate) global: bool,
    /// As a part of a page of more than 4 KiB.
    pub(crate) is_large: bool,
}

/// The cache of jump targets.
#[derive(Debug)]
pub(crate) struct Jumps {
    /// The running mode's mark.
    mark: u64,
    modes: [Mode; 2],
    /// [`JUMPS`] of them.
    jumps: Pages<Jump>,
}

/// What was learned in one mode, supervisor or user.
#[derive(Debug)]
struct Mode {
    /// In bits that are the same in each address. To forget everything, another mark is taken, so nothing is overwritten.
    mark: u64,
    /// Whether a target is of one address space.
    has_local: bool,
    /// Pages that have a target, a bit for each by a hash of it.
    pages: [u64; 64],
}

const USER: u64 = 1 << 62;
const FIRST: u64 = 1 << 48;
/// Of marks, without [`USER`].
const LAST: u64 = USER - FIRST;

impl Mode {
    const fn new(mark: u64) -> Self {
        Self { mark, has_local: false, pages: [0; 64] }
    }

    fn bit(page: u64) -> (usize, u64) {
        let hash = page.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 52;
        ((hash >> 6) as usize, 1 << (hash & 63))
    }
}

/// A page as [`Mode::pages`] counts it. Parts of a large page are taken together with all that is near them.
const fn page_of(at: u64, is_large: bool) -> u64 {
    if is_large { at >> 30 | 1 << 63 } else { at >> 12 }
}

impl Default for Jumps {
    fn default() -> Self {
        Self { mark: FIRST, modes: [Mode::new(FIRST), Mode::new(USER | FIRST)], jumps: Pages::new(JUMPS) }
    }
}

impl Jumps {
    pub(crate) fn set_user(&mut self, user: bool) {
        self.mark = self.modes[usize::from(user)].mark;
    }

    #[inline(always)]
    pub(crate) fn find(&self, rip: u64) -> Option<At> {
        let jump = self.slot(rip);
        if jump.from == rip ^ self.mark { jump.to } else { None }
    }

    /// Has the host fetch the entry for an address, which is seldom in its caches.
    #[inline(always)]
    pub(crate) fn prefetch(&self, rip: u64) {
        // SAFETY: a hint, which every x86-64 has.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(std::ptr::from_ref(self.slot(rip)).cast()) };
    }

    #[inline(always)]
    fn slot(&self, rip: u64) -> &Jump {
        // SAFETY: there are JUMPS of them.
        unsafe { self.jumps.get_unchecked((rip ^ rip >> 12) as usize & (JUMPS - 1)) }
    }

    pub(crate) fn insert(&mut self, rip: u64, to: At, mapping: Mapping) {
        let mode = &mut self.modes[usize::from(self.mark & USER != 0)];
        mode.has_local |= !mapping.global;
        let (word, bit) = Mode::bit(page_of(rip, mapping.is_large));
        mode.pages[word] |= bit;
        self.jumps[(rip ^ rip >> 12) as usize & (JUMPS - 1)] = Jump { from: rip ^ self.mark, to: Some(to) };
    }

    pub(crate) fn remove(&mut self, rip: u64) {
        self.jumps[(rip ^ rip >> 12) as usize & (JUMPS - 1)] = Jump { from: 0, to: None };
    }

    /// Forgets those whose target is in the page with this address, whatever its size.
    pub(crate) fn forget_page(&mut self, at: u64) {
        for mode in 0..2 {
            let is_there = |page| {
                let (word, bit) = Mode::bit(page);
                self.modes[mode].pages[word] & bit != 0
            };
            if is_there(page_of(at, false)) || is_there(page_of(at, true)) {
                self.forget_mode(mode);
            }
        }
    }

    /// Forgets what is of one address space, or all.
    pub(crate) fn flush(&mut self, global_too: bool) {
        for mode in 0..2 {
            if global_too || self.modes[mode].has_local {
                self.forget_mode(mode);
            }
        }
    }

    /// Forgets all, and gives its memory back.
    pub(crate) fn give_back(&mut self) {
        self.flush(true);
        self.jumps.give_back();
    }

    fn forget_mode(&mut self, mode: usize) {
        let is_running = self.modes[mode].mark == self.mark;
        let old = self.modes[mode].mark;
        if old & LAST == LAST {
            // No mark is left that was never used: once in 16,000 times all jumps are written over.
            let is_user = self.mark & USER != 0;
            self.jumps.give_back();
            self.modes = [Mode::new(FIRST), Mode::new(USER | FIRST)];
            self.set_user(is_user);
            return;
        }
        self.modes[mode] = Mode::new(old + FIRST);
        if is_running {
            self.mark = old + FIRST;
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
    fn what_is_forgotten_is_never_found_again() {
        let (mut arena, mut jumps) = (Arena::default(), Jumps::default());
        let to = somewhere(&mut arena);
        // More often than there are marks.
        for round in 0..40_000u64 {
            jumps.set_user(round % 3 == 0);
            let at = 0x40_0000 + round % 7 * 0x1000;
            assert_eq!(jumps.find(at), None, "{round}");
            jumps.insert(at, to, LOCAL);
            assert_eq!(jumps.find(at), Some(to));
            if round % 2 == 0 {
                jumps.flush(false)
            } else {
                jumps.forget_page(at + 5)
            }
            assert_eq!(jumps.find(at), None, "{round}");
        }
    }

    #[test]
    fn global_ones_stay_with_another_address_space_and_modes_are_apart() {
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
        jumps.forget_page(0x7000_0000_0000);
        assert_eq!(jumps.find(KERNEL), Some(to));
        jumps.flush(true);
        assert_eq!(jumps.find(KERNEL), None);
    }
}
