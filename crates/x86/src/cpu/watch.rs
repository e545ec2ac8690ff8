//! Hardware breakpoints and alignment checks.
//!
//! While either is enabled, the CPU executes one instruction at a time with an empty TLB, so that every access takes the slow
//! path and is checked there. The fast path is unaffected.

use crate::cpu::system::System;
use crate::cpu::{Cpu, Event, Exception};
use crate::instructions::rflags;

/// Indexes into [`System::debug`], after DR0 to DR3.
const DR6: usize = 4;
const DR7: usize = 5;

/// Bits of DR6: why there was a debug exception.
pub(crate) mod cause {
    /// Bits B0 to B3, which show which of the four hardware breakpoints were hit.
    pub(super) const BREAKPOINTS: u64 = 0xF;
    pub(super) const REGISTER: u64 = 1 << 13;
    pub(crate) const STEP: u64 = 1 << 14;
}

/// DR7 bits: the local and global enables of each breakpoint, and general detect (GD).
const ENABLED: u64 = 0xFF;
const GENERAL_DETECT: u64 = 1 << 13;

const CR0_ALIGNMENT: u64 = 1 << 18;
const CR4_DEBUG_EXTENSIONS: u64 = 1 << 3;

/// Kind of access that can hit a breakpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchKind {
    Fetch,
    Read,
    Write,
    Port,
}

/// Debug state of the current instruction, while the CPU is [single-stepping](System::is_single_stepping).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Watch {
    /// [Causes](cause) of the debug exception to raise after the instruction.
    pub(crate) causes: u64,
    /// Required operand alignment, if it is smaller than the size of the individual accesses.
    pub(crate) alignment: Option<u8>,
    /// Whether the TLB is known to be empty.
    pub(crate) is_tlb_empty: bool,
}

impl System {
    /// Returns whether breakpoints or alignment checks are active.
    pub(crate) fn is_watched(&self) -> bool {
        self.debug[DR7] & ENABLED != 0 || self.checks_alignment()
    }

    /// Returns whether instructions execute one at a time, because of TF, breakpoints or alignment checks.
    pub(crate) fn is_single_stepping(&self) -> bool {
        self.rflags & rflags::TRAP != 0 || self.is_watched()
    }

    fn checks_alignment(&self) -> bool {
        self.rflags & rflags::ALIGNMENT != 0 && self.is_user() && self.cr0 & CR0_ALIGNMENT != 0
    }

    /// Returns the DR6 bits of the enabled breakpoints that overlap these bytes or ports.
    fn breakpoints(&self, touch: WatchKind, at: u64, size: u64) -> u64 {
        let control = self.debug[DR7];
        let is_hit = |number: &usize| {
            let fields = control >> (16 + 4 * number);
            let is_of_kind = match fields & 3 {
                0 => touch == WatchKind::Fetch,
                1 => touch == WatchKind::Write,
                2 => touch == WatchKind::Port && self.cr4 & CR4_DEBUG_EXTENSIONS != 0,
                _ => matches!(touch, WatchKind::Read | WatchKind::Write),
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
    /// Resets the debug state before one instruction is single-stepped. Returns `None` if an instruction breakpoint raises #DB.
    pub(crate) fn watch_instruction(&mut self) -> Option<()> {
        self.watch.causes = if self.system.rflags & rflags::TRAP == 0 { 0 } else { cause::STEP };
        self.watch.alignment = None;
        let resumes = self.system.rflags & rflags::RESUME != 0;
        self.system.rflags &= !rflags::RESUME;
        if !self.system.is_watched() {
            return Some(());
        }
        if !std::mem::replace(&mut self.watch.is_tlb_empty, true) {
            self.tlb.flush(true);
        }
        match self.system.breakpoints(WatchKind::Fetch, self.rip, 1) {
            hits if hits != 0 && !resumes => self.debug_exception(hits),
            _ => Some(()),
        }
    }

    /// Sets RF, so that a restarted instruction does not hit its breakpoint again.
    pub(crate) fn resume_later(&mut self) {
        if self.system.is_watched() {
            self.system.rflags |= rflags::RESUME;
        }
    }

    /// Checks a data access for alignment and breakpoints. Returns `None` on #AC.
    pub(crate) fn watch_access(&mut self, touch: WatchKind, at: u64, size: u8) -> Option<()> {
        let alignment = self.watch.alignment.unwrap_or(size).min(size);
        if self.system.checks_alignment() && !at.is_multiple_of(alignment.into()) {
            self.check_address(at)?;
            return self.stop(Event::Raise(Exception::Alignment));
        }
        self.note(touch, at, size.into());
        Some(())
    }

    /// Records the breakpoints that an access hits. They are reported after the instruction.
    pub(crate) fn note(&mut self, touch: WatchKind, at: u64, size: u64) {
        if self.system.debug[DR7] & ENABLED != 0 {
            self.watch.causes |= self.system.breakpoints(touch, at, size);
        }
    }

    /// Raises a debug exception, for these [causes](cause).
    pub(crate) fn debug_exception<T>(&mut self, causes: u64) -> Option<T> {
        self.system.debug[DR6] = self.system.debug[DR6] & !cause::BREAKPOINTS | causes;
        self.system.debug[DR7] &= !GENERAL_DETECT;
        self.stop(Event::Raise(Exception::Debug))
    }

    /// MOV from a debug register.
    pub(crate) fn read_debug(&mut self, number: u8) -> Option<u64> {
        self.debug_register(number).map(|place| self.system.debug[place])
    }

    /// MOV to a debug register.
    pub(crate) fn write_debug(&mut self, number: u8, value: u64) -> Option<()> {
        let place = self.debug_register(number)?;
        self.system.debug[place] = match place {
            DR6 | DR7 if value >> 32 != 0 => return self.raise_gp(),
            DR6 => value & 0xE00F | 0xFFFF_0FF0,
            DR7 => value & !0xD800 | 0x400,
            _ => value,
        };
        Some(())
    }

    /// Returns a debug register's index in [`System::debug`], or raises a fault if the access is not allowed.
    fn debug_register(&mut self, number: u8) -> Option<usize> {
        self.privileged()?;
        if matches!(number, 4 | 5) && self.system.cr4 & CR4_DEBUG_EXTENSIONS != 0 {
            return self.stop(Event::Raise(Exception::Undefined));
        }
        if self.system.debug[DR7] & GENERAL_DETECT != 0 {
            return self.debug_exception(cause::REGISTER);
        }
        Some(match number {
            0..=3 => usize::from(number),
            4 | 6 => DR6,
            _ => DR7,
        })
    }
}
