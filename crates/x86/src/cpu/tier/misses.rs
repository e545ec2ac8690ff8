//! Lookups of translated code that have failed.

use super::PageKey;
use crate::cpu::{Cpu, Event};
use crate::layout::{Miss, Mode, Position, Site, Stop};
use crate::sys::memory::Place;
use crate::sys::native::Start;

/// A fallback is a unit for only a part of one block, so it takes more executions than other code to pay off.
const FAILURES_PER_THRESHOLD: u32 = 8;

/// A shared lookup that has failed because of its address: its range crossed a page boundary, or was misaligned.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fallback {
    /// The interpreter has taken over this many times.
    Interpreted(u32),
    /// The rest of the block has a translation in which each access has its own lookup.
    Translated(Position),
}

impl Cpu {
    /// Returns where translated code can continue after a TLB miss. If it cannot, the interpreter must take over, or the run
    /// loop if there is an event.
    #[inline]
    pub(super) fn resolve_miss(&mut self, mode: Mode, miss: Miss, address: u64) -> Option<Start> {
        let span = u64::from(miss.span);
        let room = 0x1000 - (address & 0xFFF);
        if span > room && miss.is_shared {
            return self.find_fallback(mode, miss.site, Stop::Miss(miss));
        }

        let first = self.place_without_fault(address, span.min(room), miss.is_write)?;
        if span <= room {
            return Some(Start::Resume(miss.resume, first));
        }

        let second = self.place_without_fault(address.wrapping_add(room), span - room, miss.is_write)?;
        if first.is_followed_by(room, second) {
            return Some(Start::Resume(miss.resume, first));
        }
        if miss.is_write {
            return None;
        }
        let copy = self.tier().code.join(mode, [(first, room), (second, span - room)]);
        Some(Start::Resume(miss.resume, copy))
    }

    /// Like [`Cpu::place_of`], but leaves faults to the interpreter, which knows the exact access.
    #[inline(always)]
    fn place_without_fault(&mut self, at: u64, size: u64, write: bool) -> Option<Place> {
        let place = self.place_of(at, size, write);
        if place.is_none() && !matches!(self.event, Event::Lost | Event::Restart) {
            self.event = Event::None;
        }
        place.flatten()
    }

    /// Returns the translation without shared lookups that starts at a site. It is made once the site has failed often enough.
    pub(super) fn find_fallback(&mut self, mode: Mode, site: Site, failure: Stop) -> Option<Start> {
        let tier = self.tier();
        let address = tier.address_of(site);
        let key = u64::from(site.slot.0) << 12 | u64::from(site.offset);
        tier.profiles += usize::from(!tier.fallbacks.contains_key(&key));

        let entry = match tier.fallbacks.entry(key).or_insert(Fallback::Interpreted(0)) {
            Fallback::Translated(entry) => *entry,
            Fallback::Interpreted(count) if *count < FAILURES_PER_THRESHOLD * tier.tuning.threshold => {
                *count += 1;
                return None;
            }
            Fallback::Interpreted(count) => {
                *count = 0;
                let number = tier.pages.find_mapped(PageKey::new(address, mode))?;
                self.translate_fallback(number, site)?
            }
        };

        let tier = self.tier();
        tier.fallbacks.insert(key, Fallback::Translated(entry));
        tier.code.set_fallback(mode, failure, entry);
        Some(Start::Entry(entry, address))
    }
}
