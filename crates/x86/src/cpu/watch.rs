//! Hardware breakpoints and alignment checks.
//!
//! While a guest asks for either, the CPU carries out one instruction at a time with an empty cache of translations, so that every
//! access goes the slow way and is looked at there. Other guests keep the quick way as it is.

use crate::cpu::system::{System, rflags};
use crate::cpu::{Cpu, Event, Exception};

/// Places in [`System::debug`], behind the four addresses.
const DR6: usize = 4;
const DR7: usize = 5;

/// Bits of DR6: why there was a debug exception.
pub(crate) mod cause {
    /// One for each of the four breakpoints.
    pub(super) const BREAKPOINTS: u64 = 0xF;
    pub(super) const REGISTER: u64 = 1 << 13;
    pub(crate) const STEP: u64 = 1 << 14;
}

/// Bits of DR7: two that enable each breakpoint, and the one that guards the debug registers themselves.
const ENABLED: u64 = 0xFF;
const GUARD: u64 = 1 << 13;

const CR0_ALIGNMENT: u64 = 1 << 18;
const CR4_DEBUG_EXTENSIONS: u64 = 1 << 3;

/// What a breakpoint may be hit by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Touch {
    Fetch,
    Read,
    Write,
    Port,
}

/// What is known of the instruction under way, while the CPU [goes by steps](System::goes_by_steps).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Watch {
    /// The [causes](cause) of a debug exception behind it.
    pub(crate) causes: u64,
    /// The alignment that its operand needs, if that is less than the size of the parts in which it is accessed.
    pub(crate) alignment: Option<u8>,
    /// Whether the cache of translations is known to be empty.
    pub(crate) is_cache_empty: bool,
}

impl System {
    /// Whether every instruction and access is to be looked at.
    pub(crate) fn is_watched(&self) -> bool {
        self.debug[DR7] & ENABLED != 0 || self.checks_alignment()
    }

    /// Whether instructions are carried out one at a time, for that or for the trap flag.
    pub(crate) fn goes_by_steps(&self) -> bool {
        self.rflags & rflags::TRAP != 0 || self.is_watched()
    }

    fn checks_alignment(&self) -> bool {
        self.rflags & rflags::ALIGNMENT != 0 && self.is_user() && self.cr0 & CR0_ALIGNMENT != 0
    }

    /// The enabled breakpoints that have one of these bytes or ports, as in DR6.
    fn breakpoints(&self, touch: Touch, at: u64, size: u64) -> u64 {
        let control = self.debug[DR7];
        let is_hit = |number: &usize| {
            let fields = control >> (16 + 4 * number);
            let is_of_kind = match fields & 3 {
                0 => touch == Touch::Fetch,
                1 => touch == Touch::Write,
                2 => touch == Touch::Port && self.cr4 & CR4_DEBUG_EXTENSIONS != 0,
                _ => matches!(touch, Touch::Read | Touch::Write),
            };
            let length = [1, 2, 8, 4][(fields >> 2 & 3) as usize];
            let first = self.debug[*number] & !(length - 1);
            let overlaps = at.wrapping_sub(first) < length || first.wrapping_sub(at) < size;
            control >> (2 * number) & 3 != 0 && is_of_kind && overlaps
        };
        (0..4).filter(is_hit).map(|number| 1 << number).sum()
    }
}

impl Cpu {
    /// Before a single instruction. `None`: a breakpoint is at it.
    pub(crate) fn watch_instruction(&mut self) -> Option<()> {
        self.watch.causes = if self.system.rflags & rflags::TRAP == 0 { 0 } else { cause::STEP };
        self.watch.alignment = None;
        let resumes = self.system.rflags & rflags::RESUME != 0;
        self.system.rflags &= !rflags::RESUME;
        if !self.system.is_watched() {
            return Some(());
        }
        if !std::mem::replace(&mut self.watch.is_cache_empty, true) {
            self.tlb.flush(true);
        }
        match self.system.breakpoints(Touch::Fetch, self.rip, 1) {
            hits if hits != 0 && !resumes => self.debug_exception(hits),
            _ => Some(()),
        }
    }

    /// The instruction is to be begun again, and has passed its breakpoint.
    pub(crate) fn resume_later(&mut self) {
        if self.system.is_watched() {
            self.system.rflags |= rflags::RESUME;
        }
    }

    /// Before an access to one number. `None`: it is not aligned, and has to be.
    pub(crate) fn watch_access(&mut self, touch: Touch, at: u64, size: u8) -> Option<()> {
        let alignment = self.watch.alignment.unwrap_or(size).min(size);
        if self.system.checks_alignment() && !at.is_multiple_of(alignment.into()) {
            self.check_address(at)?;
            return self.stop(Event::Raise(Exception::Alignment));
        }
        self.note(touch, at, size.into());
        Some(())
    }

    /// Notes the breakpoints that an access hits. They are told of after its instruction.
    pub(crate) fn note(&mut self, touch: Touch, at: u64, size: u64) {
        if self.system.debug[DR7] & ENABLED != 0 {
            self.watch.causes |= self.system.breakpoints(touch, at, size);
        }
    }

    /// Raises a debug exception, for these [causes](cause).
    pub(crate) fn debug_exception<T>(&mut self, causes: u64) -> Option<T> {
        self.system.debug[DR6] = self.system.debug[DR6] & !cause::BREAKPOINTS | causes;
        self.system.debug[DR7] &= !GUARD;
        self.stop(Event::Raise(Exception::Debug))
    }

    /// MOV from a debug register.
    pub(crate) fn read_debug(&mut self, number: u8) -> Option<u64> {
        self.debug_register(number).map(|place| self.system.debug[place])
    }

    /// MOV to one.
    pub(crate) fn write_debug(&mut self, number: u8, value: u64) -> Option<()> {
        let place = self.debug_register(number)?;
        self.system.debug[place] = match place {
            DR6 | DR7 if value >> 32 != 0 => return self.refuse(),
            DR6 => value & 0xE00F | 0xFFFF_0FF0,
            DR7 => value & !0xD800 | 0x400,
            _ => value,
        };
        Some(())
    }

    /// Its place in [`System::debug`], if the instruction may use it.
    fn debug_register(&mut self, number: u8) -> Option<usize> {
        self.privileged()?;
        if matches!(number, 4 | 5) && self.system.cr4 & CR4_DEBUG_EXTENSIONS != 0 {
            return self.stop(Event::Raise(Exception::Undefined));
        }
        if self.system.debug[DR7] & GUARD != 0 {
            return self.debug_exception(cause::REGISTER);
        }
        Some(match number {
            0..=3 => usize::from(number),
            4 | 6 => DR6,
            _ => DR7,
        })
    }
}
