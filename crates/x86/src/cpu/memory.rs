//! Access to linear addresses: TLB misses, page walks, page-crossing accesses and MMIO.

use crate::board::Attention;
use crate::cpu::paging_cache::LastTable;
use crate::cpu::watch::WatchKind;
use crate::cpu::{Cpu, Event, Exception};
use crate::sys::code::At;
use crate::sys::jumps::Mapping;
use crate::sys::memory::{Place, Wait};

/// A guest-physical address outside RAM.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NotRam {
    pub(crate) at: u64,
}

/// Kind of a memory access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    Execute,
}

/// Bits of a page fault's error code.
const PRESENT: u32 = 1;
const WRITE: u32 = 1 << 1;
const USER: u32 = 1 << 2;
const RESERVED: u32 = 1 << 3;
const FETCH: u32 = 1 << 4;

/// Bits of an entry of a page table.
mod entry {
    pub(super) const PRESENT: u64 = 1;
    pub(super) const WRITABLE: u64 = 1 << 1;
    pub(super) const USER: u64 = 1 << 2;
    pub(super) const ACCESSED: u64 = 1 << 5;
    pub(super) const DIRTY: u64 = 1 << 6;
    pub(super) const LARGE: u64 = 1 << 7;
    pub(super) const GLOBAL: u64 = 1 << 8;
    pub(super) const NO_EXECUTE: u64 = 1 << 63;
    pub(super) const ADDRESS: u64 = 0x000F_FFFF_FFFF_F000;
    /// Reserved address bits above MAXPHYADDR.
    pub(super) const BEYOND: u64 = 0x000F_C000_0000_0000;
}

/// Result of a page walk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Translation {
    pub(crate) physical: u64,
    pub(crate) mapping: Mapping,
}

impl Cpu {
    /// Reads `SIZE` bytes. Returns `None`, with the reason in `event`, if the instruction cannot continue.
    #[inline(always)]
    pub(crate) fn load<const SIZE: u8>(&mut self, at: u64) -> Option<u64> {
        match self.tlb.find::<SIZE, false>(at) {
            Some(place) => Some(place.read::<SIZE>()),
            None => self.load_slowly(at, SIZE),
        }
    }

    /// Writes `SIZE` bytes to linear address `at` on behalf of the operation `op`.
    #[inline(always)]
    pub(crate) fn store<const SIZE: u8>(&mut self, op: At, at: u64, value: u64) -> Option<()> {
        match self.tlb.find::<SIZE, true>(at) {
            Some(place) => {
                place.write::<SIZE>(value);
                Some(())
            }
            None => self.store_slowly(op, at, value, SIZE),
        }
    }

    /// Reads 16 bytes.
    #[inline(always)]
    pub(crate) fn load_wide(&mut self, at: u64) -> Option<[u64; 2]> {
        match self.tlb.find::<16, false>(at) {
            Some(place) => Some(place.read_wide()),
            None => {
                // Vector accesses are exempt from alignment checks (#AC), as on Intel CPUs.
                self.watch.alignment = Some(1);
                Some([self.load_slowly(at, 8)?, self.load_slowly(at.wrapping_add(8), 8)?])
            }
        }
    }

    /// Writes 16 bytes to linear address `at`. If any byte would fault, none is written.
    #[inline(always)]
    pub(crate) fn store_wide(&mut self, op: At, at: u64, value: [u64; 2]) -> Option<()> {
        match self.tlb.find::<16, true>(at) {
            Some(place) => {
                place.write_wide(value);
                Some(())
            }
            None => {
                self.watch.alignment = Some(1);
                self.check_writable(at, 16)?;
                self.store_slowly(op, at, value[0], 8)?;
                self.store_slowly(op, at.wrapping_add(8), value[1], 8)
            }
        }
    }

    /// Raises a fault unless `size` bytes are writable, so that an instruction with several stores does all or none.
    #[cold]
    #[inline(never)]
    pub(crate) fn check_writable(&mut self, at: u64, size: u64) -> Option<()> {
        let last = at.wrapping_add(size - 1);
        self.check_address(last)?;
        self.translate(at, Access::Write)?;
        if (at ^ last) & !0xFFF != 0 {
            self.translate(last & !0xFFF, Access::Write)?;
        }
        Some(())
    }

    #[cold]
    #[inline(never)]
    pub(crate) fn load_slowly(&mut self, at: u64, size: u8) -> Option<u64> {
        self.load_for(at, size, Access::Read)
    }

    /// Reads the operand of a read-modify-write. A fault is reported as a write fault.
    #[cold]
    #[inline(never)]
    pub(crate) fn load_to_store(&mut self, at: u64, size: u8) -> Option<u64> {
        self.load_for(at, size, Access::Write)
    }

    fn load_for(&mut self, at: u64, size: u8, access: Access) -> Option<u64> {
        self.watch_access(WatchKind::Read, at, size)?;
        let first = 4096 - (at & 0xFFF);
        if first >= u64::from(size) {
            let translation = self.translate(at, access)?;
            return match self.memory.ram().place(translation.physical, u64::from(size)) {
                Ok(place) => {
                    let write = access == Access::Write;
                    self.wait_for_page(place, write)?;
                    let has_code = write && self.memory.code().has_any(translation.physical);
                    self.fill_tlb(at, translation, place, write && !has_code);
                    Some(read(place, size))
                }
                Err(NotRam { at }) => self.read_device(at, size),
            };
        }
        // Translate both pages before accessing either, so that the first page's fault takes priority.
        self.check_address(at.wrapping_add(first))?;
        self.translate(at, access)?;
        self.translate(at.wrapping_add(first), access)?;
        let mut value = 0;
        for index in (0..u64::from(size)).rev() {
            value = value << 8 | self.load_for(at.wrapping_add(index), 1, access)?;
        }
        Some(value)
    }

    #[cold]
    #[inline(never)]
    pub(crate) fn store_slowly(&mut self, op: At, at: u64, value: u64, size: u8) -> Option<()> {
        self.watch_access(WatchKind::Write, at, size)?;
        let first = 4096 - (at & 0xFFF);
        if first >= u64::from(size) {
            let translation = self.translate(at, Access::Write)?;
            return match self.memory.ram().place(translation.physical, u64::from(size)) {
                Ok(place) => {
                    self.wait_for_page(place, true)?;
                    let has_code = self.memory.code().has_any(translation.physical);
                    self.fill_tlb(at, translation, place, !has_code);
                    match size {
                        1 => place.write::<1>(value),
                        2 => place.write::<2>(value),
                        4 => place.write::<4>(value),
                        _ => place.write::<8>(value),
                    }
                    if has_code {
                        self.wrote_to_code(op, translation.physical, u64::from(size));
                    }
                    Some(())
                }
                Err(NotRam { at }) => self.write_device(at, value, size),
            };
        }
        let second = at.wrapping_add(first);
        self.check_address(second)?;
        for page in [at, second] {
            let translation = self.translate(page, Access::Write)?;
            if let Ok(place) = self.memory.ram().place(translation.physical, 1) {
                self.wait_for_page(place, true)?;
            }
        }
        for index in 0..u64::from(size) {
            self.store_slowly(op, at.wrapping_add(index), value >> (8 * index) & 0xFF, 1)?;
        }
        Some(())
    }

    /// Returns the host location of an atomic operand, and its guest-physical address for [`Cpu::wrote_to_code`]. Returns
    /// `Some(None)` if the operand crosses a page boundary or is MMIO.
    #[cold]
    #[inline(never)]
    pub(crate) fn place_to_lock(&mut self, at: u64, size: u8) -> Option<Option<(Place, u64)>> {
        self.watch_access(WatchKind::Write, at, size)?;
        if (at & 0xFFF) + u64::from(size) > 0x1000 {
            return Some(None);
        }
        let translation = self.translate(at, Access::Write)?;
        let Ok(place) = self.memory.ram().place(translation.physical, size.into()) else { return Some(None) };
        self.wait_for_page(place, true)?;
        let has_code = self.memory.code().has_any(translation.physical);
        self.fill_tlb(at, translation, place, !has_code);
        Some(Some((place, translation.physical)))
    }

    /// Returns the host location of a range within one page, for bulk operations. Returns `Some(None)` for MMIO, or for a write
    /// to a page with code. Must not be used while breakpoints or alignment checks are active.
    #[inline(always)]
    pub(crate) fn place_of(&mut self, at: u64, size: u64, write: bool) -> Option<Option<Place>> {
        match self.tlb.find_range(at, size, write) {
            None => self.place_of_slowly(at, size, write),
            found => Some(found),
        }
    }

    #[inline(never)]
    fn place_of_slowly(&mut self, at: u64, size: u64, write: bool) -> Option<Option<Place>> {
        let access = if write { Access::Write } else { Access::Read };
        let translation = self.translate(at, access)?;
        if write && self.memory.code().has_any(translation.physical) {
            return Some(None);
        }
        let Ok(place) = self.memory.ram().place(translation.physical, size) else { return Some(None) };
        self.wait_for_page(place, write)?;
        self.fill_tlb(at, translation, place, write);
        Some(Some(place))
    }

    fn fill_tlb(&mut self, at: u64, translation: Translation, place: Place, write: bool) {
        if !self.system.is_watched() {
            self.watch.is_tlb_empty = false;
            self.tlb.insert(at, translation.physical, place, write, translation.mapping);
        }
    }

    /// Loads a page into the TLB, so that tests can reach the handlers' fast paths.
    ///
    /// # Panics
    /// If the page is not accessible RAM, or contains code and `write` is set.
    #[cfg(feature = "testing")]
    pub fn learn_page(&mut self, at: u64, write: bool) {
        self.place_of(at, 1, write).flatten().expect("a page of memory, without code if it is for writing");
    }

    /// Waits until the page is resident.
    pub(crate) fn wait_for_page(&mut self, place: Place, write: bool) -> Option<()> {
        // An instruction with a completed device access must finish even if the CPU is kicked.
        let wanted = if self.accesses.has_completed() { 0 } else { Attention::KICK };
        match place.touch(write, self.attention.word(), wanted) {
            Ok(()) => Some(()),
            Err(Wait::Kicked) => self.stop(Event::Restart),
            Err(Wait::Lost) => self.stop(Event::Lost),
        }
    }

    /// Raises a fault if the address is non-canonical.
    pub(crate) fn check_address(&mut self, at: u64) -> Option<()> {
        if (at as i64) << 16 >> 16 == at as i64 { Some(()) } else { self.stop(Event::Raise(Exception::NonCanonical)) }
    }

    /// Walks the page tables and sets their accessed and dirty bits. Raises #PF if the access is not allowed.
    pub(crate) fn translate(&mut self, at: u64, access: Access) -> Option<Translation> {
        self.check_address(at)?;
        loop {
            if let Some(translation) = self.walk(at, access)? {
                return Some(translation);
            }
        }
    }

    /// Returns `Some(None)` if another CPU has changed an entry during the walk.
    #[inline(always)]
    fn walk(&mut self, at: u64, access: Access) -> Option<Option<Translation>> {
        let system = &self.system;
        let user = system.is_user();
        let mut code = if access == Access::Write { WRITE } else { 0 }
            | if user { USER } else { 0 }
            | if access == Access::Execute && system.has_no_execute() { FETCH } else { 0 };
        let wants_writable = access == Access::Write && (user || system.protects_writes());
        let known = self.paging_cache.find(at);
        let first =
            LastTable { physical: system.cr3 & entry::ADDRESS, rights: entry::WRITABLE | entry::USER, no_execute: false };
        let LastTable { physical: mut table, mut rights, mut no_execute } = known.unwrap_or(first);
        for level in (0..if known.is_some() { 1 } else { 4 }).rev() {
            let slot = table | (at >> (12 + 9 * level) & 511) << 3;
            let Ok(place) = self.memory.ram().place(slot, 8) else { return self.stop(Event::TableOutside(slot)) };
            self.wait_for_page(place, false)?;
            let found = place.read::<8>();
            if found & entry::PRESENT == 0 {
                return self.page_fault(at, code);
            }
            rights &= found;
            no_execute |= found & entry::NO_EXECUTE != 0;
            let is_page = level == 0 || found & entry::LARGE != 0;
            let reserved = found & entry::BEYOND != 0
                || level == 3 && found & entry::LARGE != 0
                || no_execute && !self.system.has_no_execute()
                || is_page && level > 0 && found & entry::ADDRESS & ((1 << (12 + 9 * level)) - 1) & !0x1000 != 0;
            if reserved {
                return self.page_fault(at, code | PRESENT | RESERVED);
            }
            if !is_page {
                if !self.mark(place, found, entry::ACCESSED)? {
                    return Some(None);
                }
                table = found & entry::ADDRESS;
                if level == 1 {
                    self.paging_cache.insert(at, LastTable { physical: table, rights, no_execute });
                }
                continue;
            }
            code |= PRESENT;
            let denied = user && rights & entry::USER == 0
                || wants_writable && rights & entry::WRITABLE == 0
                || access == Access::Execute && no_execute;
            if denied {
                return self.page_fault(at, code);
            }
            if !self.mark(place, found, entry::ACCESSED | if access == Access::Write { entry::DIRTY } else { 0 })? {
                return Some(None);
            }
            let within = (1u64 << (12 + 9 * level)) - 1;
            let physical = found & entry::ADDRESS & !within | at & within;
            return Some(Some(Translation {
                physical,
                mapping: Mapping { global: found & entry::GLOBAL != 0 && self.system.has_global_pages(), is_large: level > 0 },
            }));
        }
        unreachable!("last-level entries always map a page")
    }

    /// Sets bits in a page table entry. Returns `false`, and sets nothing, if the entry is no longer `found`.
    fn mark(&mut self, place: Place, found: u64, bits: u64) -> Option<bool> {
        if found & bits == bits {
            return Some(true);
        }
        self.wait_for_page(place, true)?;
        Some(place.exchange_if::<8>(found, found | bits) == found)
    }

    fn page_fault<T>(&mut self, at: u64, code: u32) -> Option<T> {
        self.stop(Event::Raise(Exception::Page { at, code }))
    }
}

fn read(place: Place, size: u8) -> u64 {
    match size {
        1 => place.read::<1>(),
        2 => place.read::<2>(),
        4 => place.read::<4>(),
        _ => place.read::<8>(),
    }
}
