//! Locked instructions whose operand crosses a page boundary.
//!
//! Its two parts are not adjacent on the host, so no host instruction covers both. Such instructions exclude each other through a
//! lock of the machine, and change each part with an exchange of its aligned word.

use crate::cpu::{Cpu, Event};
use crate::sys::code::At;
use crate::sys::memory::Place;

impl Cpu {
    /// Like [`Cpu::change`]. Returns `Some(None)` if the operand lies within a page, or a part of it is MMIO.
    ///
    /// This is inlined, since a closure that escapes would prevent its handler's tail call.
    #[inline(always)]
    pub(super) fn change_across_pages<T>(
        &mut self,
        op: At,
        at: u64,
        size: u8,
        change: impl Fn(u64) -> (u64, T),
    ) -> Option<Option<(u64, T)>> {
        let first_len = 0x1000 - (at & 0xFFF);
        if first_len >= u64::from(size) {
            return Some(None);
        }

        let next_page = at.wrapping_add(first_len);
        self.check_address(next_page)?;
        let Some((_, first)) = self.place_to_lock(at, 1)? else { return Some(None) };
        let Some((high, second)) = self.place_to_lock(next_page, 1)? else { return Some(None) };
        let Ok(low) = self.memory.ram().place(first & !7, 8) else { return Some(None) };

        // The holder may be descheduled, so this CPU tries again from the run loop, where it can be stopped.
        let changed = self.memory.split_lock.try_lock().map(|_guard| change_words([low, high], 8 * (at & 7), size, change));
        let Some(changed) = changed else { return self.stop(Event::Restart) };

        self.wrote_to_code(op, first, first_len);
        self.wrote_to_code(op, second, u64::from(size) - first_len);
        Some(Some(changed))
    }
}

/// Changes `size` bytes that start `shift` bits into a pair of words.
#[inline(always)]
fn change_words<T>(words: [Place; 2], shift: u64, size: u8, change: impl Fn(u64) -> (u64, T)) -> (u64, T) {
    let mask = u128::MAX >> (128 - 8 * size) << shift;
    let apply = |[low, high]: [u64; 2]| {
        let old = u128::from(high) << 64 | u128::from(low);
        let value = ((old & mask) >> shift) as u64;
        let (new_value, more) = change(value);

        let new = old & !mask | u128::from(new_value) << shift & mask;
        ([new as u64, (new >> 64) as u64], (value, more))
    };

    // The low word comes first: carries go upwards, so its result stays valid if the high word changes meanwhile.
    let mut old = words.map(Place::read::<8>);
    while words[0].exchange_if::<8>(old[0], apply(old).0[0]) != old[0] {
        old = words.map(Place::read::<8>);
    }

    loop {
        let ([_, high], result) = apply(old);
        let found = words[1].exchange_if::<8>(old[1], high);
        if found == old[1] {
            return result;
        }
        old[1] = found;
    }
}
