//! Instructions that end in the next page.
//!
//! A unit is made with the bytes that the next page had at the time, its page's [`Tail`]. It runs such an instruction only while
//! its slot confirms that the next page is executable and still starts with those bytes. Flushing that page's mapping or writing
//! to its first line closes the slot, which ends the confirmation.

use super::PageKey;
use crate::cpu::memory::{Access, Translation};
use crate::cpu::{Cpu, Event};
use crate::layout::{Mode, Slot};
use crate::translator::{PAGE_LEN, Tail};

pub(super) fn may_end_in_next_page(offset: u16) -> bool {
    usize::from(offset) + size_of::<Tail>() >= PAGE_LEN
}

impl Cpu {
    /// Walks the page tables for the page after `linear`. Returns `Some(None)` if it is not executable RAM.
    fn find_next_page(&mut self, linear: PageKey) -> Option<Option<Translation>> {
        let translation = self.translate(linear.address().wrapping_add(PAGE_LEN as u64), Access::Execute);
        if matches!(self.event, Event::Lost | Event::Restart) {
            return None;
        }

        // The interpreter raises the fault, if the guest really needs the page.
        self.event = Event::None;
        Some(translation.filter(|translation| self.memory.ram().contains(translation.physical)))
    }

    /// Returns the start of the page after `linear`, if it is executable.
    pub(super) fn read_tail(&mut self, linear: PageKey) -> Option<Option<Tail>> {
        let Some(next) = self.find_next_page(linear)? else { return Some(None) };
        let mut tail = Tail::default();
        self.resident_page(next.physical)?.read_bytes(&mut tail);
        Some(Some(tail))
    }

    /// Confirms the next page for the slot of RIP's page, if it has the expected tail.
    #[inline(never)]
    pub(super) fn confirm_tail(&mut self, mode: Mode, slot: Slot) -> Option<()> {
        let linear = PageKey::new(self.rip, mode);
        let pages = &mut self.tier().pages;
        let Some(page) = pages.find_mapped(linear).map(|number| pages.get(number)) else { return Some(()) };
        let Some(expected) = page.tail else { return Some(()) };
        let length = usize::from(page.tail_len);
        let Some(next) = self.find_next_page(linear)? else { return Some(()) };

        self.blocks.is_provisional = false;
        let mut found = Tail::default();
        self.watch_code(next.physical, 1)?.read_bytes(&mut found);
        let is_confirmed = !self.blocks.is_provisional && found[..length] == expected[..length];

        let tier = self.tier();
        if is_confirmed && tier.pages.is_flushed_with(linear, next.mapping) {
            tier.pages.with_tails.insert(next.physical);
            tier.code.set_next_page_confirmed(slot, true);
        }
        Some(())
    }
}
