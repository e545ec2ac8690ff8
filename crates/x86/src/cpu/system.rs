//! Control registers, segments and model-specific registers.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::board::{ClockPage, KvmClock, Tsc, system_time, wall_clock};
use crate::cpu::Cpu;
use crate::cpu::time::Time;
use crate::cpuid::{Model, PHYSICAL_BITS, xcr0};
use crate::instructions::rflags;
use crate::state::{BadState, Segment, State, Table};
use crate::sys::memory::Place;
use crate::sys::regs::Reg;
use crate::sys::time::host_tsc;

mod cr0 {
    pub(super) const PROTECTED: u64 = 1;
    pub(super) const EMULATE: u64 = 1 << 2;
    pub(super) const SWITCHED: u64 = 1 << 3;
    pub(super) const WRITE_PROTECT: u64 = 1 << 16;
    pub(super) const NOT_WRITE_THROUGH: u64 = 1 << 29;
    pub(super) const CACHE_DISABLED: u64 = 1 << 30;
    pub(super) const PAGING: u64 = 1 << 31;
}

mod cr4 {
    pub(super) const PAE: u64 = 1 << 5;
    pub(super) const GLOBAL_PAGES: u64 = 1 << 7;
    pub(super) const OSFXSR: u64 = 1 << 9;
    pub(super) const OSXSAVE: u64 = 1 << 18;

    /// Returns the bits that a model supports: TSD, DE, PSE, PAE, MCE, PGE, PCE, OSFXSR, OSXMMEXCPT, and perhaps OSXSAVE.
    pub(super) fn known(model: super::Model) -> u64 {
        0x7FC | if model == super::Model::V3 { OSXSAVE } else { 0 }
    }
}

mod efer {
    pub(super) const SYSCALL: u64 = 1;
    pub(super) const LONG: u64 = 1 << 8;
    pub(super) const ACTIVE: u64 = 1 << 10;
    pub(super) const NO_EXECUTE: u64 = 1 << 11;
    pub(super) const KNOWN: u64 = SYSCALL | LONG | ACTIVE | NO_EXECUTE;
}

/// Segment register numbers, as encoded in instructions.
pub(crate) const CS: usize = 1;
pub(crate) const SS: usize = 2;
pub(crate) const FS: usize = 4;
pub(crate) const GS: usize = 5;

/// The CPU's system state: all registers other than the general-purpose and floating-point registers.
#[derive(Clone, Debug)]
pub(crate) struct System {
    /// RFLAGS without the arithmetic flags.
    pub(crate) rflags: u64,
    pub(crate) cr0: u64,
    pub(crate) cr2: u64,
    pub(crate) cr3: u64,
    pub(crate) cr4: u64,
    pub(crate) efer: u64,
    pub(crate) xcr0: u64,
    /// Current privilege level.
    pub(crate) privilege: u8,
    /// The six segment registers. The bases of FS and GS are kept in the register file instead.
    pub(crate) segments: [Segment; 6],
    pub(crate) ldt: Segment,
    pub(crate) task: Segment,
    pub(crate) gdt: Table,
    pub(crate) idt: Table,
    pub(crate) debug: [u64; 6],
    pub(crate) star: u64,
    pub(crate) long_target: u64,
    pub(crate) flag_mask: u64,
    pub(crate) kernel_gs: u64,
    pub(crate) tsc_aux: u64,
    clock: KvmClock,
    /// MSRs that are stored but have no effect.
    others: BTreeMap<u32, u64>,
}

impl System {
    pub(crate) fn is_user(&self) -> bool {
        self.privilege == 3
    }

    pub(crate) fn has_no_execute(&self) -> bool {
        self.efer & efer::NO_EXECUTE != 0
    }

    pub(crate) fn has_global_pages(&self) -> bool {
        self.cr4 & cr4::GLOBAL_PAGES != 0
    }

    pub(crate) fn protects_writes(&self) -> bool {
        self.cr0 & cr0::WRITE_PROTECT != 0
    }

    pub(crate) fn has_syscall(&self) -> bool {
        self.efer & efer::SYSCALL != 0
    }

    pub(crate) fn has_xsave(&self) -> bool {
        self.cr4 & cr4::OSXSAVE != 0
    }

    /// Returns whether the kernel has enabled the YMM registers.
    pub(crate) fn has_avx(&self) -> bool {
        self.has_xsave() && self.xcr0 == xcr0::ALL
    }

    /// Returns whether all vector instructions of a model can run without #UD or #NM.
    pub(crate) fn has_all_vectors(&self, model: Model) -> bool {
        self.cr0 & (cr0::EMULATE | cr0::SWITCHED) == 0 && self.cr4 & cr4::OSFXSR != 0 && (model == Model::V2 || self.has_avx())
    }

    pub(crate) fn is_downwards(&self) -> bool {
        self.rflags & rflags::DIRECTION != 0
    }

    pub(crate) fn takes_interrupts(&self) -> bool {
        self.rflags & rflags::INTERRUPTS != 0
    }

    /// Returns whether CPL <= IOPL, which allows port I/O without checking the TSS bitmap.
    pub(crate) fn may_use_ports(&self) -> bool {
        u64::from(self.privilege) <= (self.rflags & rflags::IOPL) >> 12
    }
}

/// MSR indexes.
const TSC: u32 = 0x10;
const APIC_BASE: u32 = 0x1B;
const TSC_DEADLINE: u32 = 0x6E0;
pub(super) const EFER: u32 = 0xC000_0080;
const STAR: u32 = 0xC000_0081;
const LSTAR: u32 = 0xC000_0082;
const FMASK: u32 = 0xC000_0084;
const FS_BASE: u32 = 0xC000_0100;
const GS_BASE: u32 = 0xC000_0101;
const KERNEL_GS_BASE: u32 = 0xC000_0102;
const TSC_AUX: u32 = 0xC000_0103;

/// MSRs that can be read and written but have no effect, with their reset values. They include the SYSENTER MSRs, the microcode
/// revision, MTRRs, IA32_MISC_ENABLE, PAT and CSTAR.
const KEPT: &[(std::ops::RangeInclusive<u32>, u64)] = &[
    (0x17..=0x17, 0),
    (0x8B..=0x8B, 1 << 32),
    (0xFE..=0xFE, 0x508),
    (0x174..=0x176, 0),
    (0x1A0..=0x1A0, 1),
    (0x1D9..=0x1D9, 0),
    (0x200..=0x20F, 0),
    (0x250..=0x250, 0),
    (0x258..=0x259, 0),
    (0x268..=0x26F, 0),
    (0x277..=0x277, 0x0007_0406_0007_0406),
    (0x2FF..=0x2FF, 0),
    (0xC000_0083..=0xC000_0083, 0),
];

/// Returns the MSRs to save, in restore order: the TSC comes before the MSRs that depend on it.
#[must_use]
pub fn msr_list() -> Vec<u32> {
    let known = [EFER, STAR, LSTAR, FMASK, FS_BASE, GS_BASE, KERNEL_GS_BASE, TSC_AUX, APIC_BASE, 0x4B56_4D00, 0x4B56_4D01];
    let kept = KEPT.iter().flat_map(|(range, _)| range.clone());
    [TSC].into_iter().chain(known).chain(kept).chain([TSC_DEADLINE]).collect()
}

/// Returns whether an MSR is only stored and has no effect.
#[must_use]
pub fn is_inert_msr(index: u32) -> bool {
    KEPT.iter().any(|(range, _)| range.contains(&index))
}

impl Cpu {
    /// The guest's time stamp counter.
    pub(crate) fn tsc(&self) -> u64 {
        self.time.at(host_tsc())
    }

    /// Reads an MSR. Returns `None` if it does not exist.
    #[must_use]
    pub fn read_msr(&self, index: u32) -> Option<u64> {
        let system = &self.system;
        Some(match index {
            TSC => self.tsc(),
            APIC_BASE => self.socket.apic_base(),
            TSC_DEADLINE => self.socket.tsc_deadline(),
            EFER => system.efer,
            STAR => system.star,
            LSTAR => system.long_target,
            FMASK => system.flag_mask,
            FS_BASE => self.regs.get::<8>(Reg::FS),
            GS_BASE => self.regs.get::<8>(Reg::GS),
            KERNEL_GS_BASE => system.kernel_gs,
            TSC_AUX => system.tsc_aux,
            _ => match system.clock.read(index) {
                Some(value) => value,
                None => {
                    let reset = KEPT.iter().find(|(range, _)| range.contains(&index))?.1;
                    system.others.get(&index).copied().unwrap_or(reset)
                }
            },
        })
    }

    /// Writes an MSR. Returns `None` if it does not exist or the value is invalid.
    pub fn write_msr(&mut self, index: u32, value: u64) -> Option<()> {
        let is_canonical = (value as i64) << 16 >> 16 == value as i64;
        match index {
            TSC => {
                let mut time = self.time;
                time.set(host_tsc(), value);
                self.set_time(time);
            }
            APIC_BASE => return self.socket.set_apic_base(value).then_some(()),
            TSC_DEADLINE => self.socket.set_tsc_deadline(value, Tsc(self.tsc())),
            EFER => {
                if value & !efer::KNOWN != 0 || value & efer::LONG == 0 {
                    return None;
                }
                self.system.efer = value | efer::ACTIVE;
                self.flush_translations(true);
            }
            STAR => self.system.star = value,
            LSTAR if is_canonical => self.system.long_target = value,
            FMASK => self.system.flag_mask = value & 0xFFFF_FFFF,
            FS_BASE if is_canonical => self.regs.set::<8>(Reg::FS, value),
            GS_BASE if is_canonical => self.regs.set::<8>(Reg::GS, value),
            KERNEL_GS_BASE if is_canonical => self.system.kernel_gs = value,
            TSC_AUX => self.system.tsc_aux = value,
            _ => {
                if self.system.clock.read(index).is_some() {
                    match self.system.clock.write(index, value) {
                        Some(ClockPage::WallClock(at)) => return self.write_wall_clock(at),
                        Some(ClockPage::SystemTime(_)) => self.publish_clock(false),
                        None => {}
                    }
                } else {
                    KEPT.iter().find(|(range, _)| range.contains(&index))?;
                    self.system.others.insert(index, value);
                }
            }
        }
        Some(())
    }

    /// Gives this CPU exactly the TSC and clock of another, so that time never runs backwards between them.
    pub fn synchronize_time(&mut self, other: &Self) {
        self.set_time(other.time);
    }

    /// Running countdown timers keep their remaining time.
    fn set_time(&mut self, time: Time) {
        let now = Tsc(self.tsc());
        let (lapic, deadline) = (self.socket.lapic(now), self.socket.tsc_deadline());
        let board = Arc::clone(self.socket.board());
        let pit = board.pit();
        self.time = time;
        let now = Tsc(self.tsc());
        self.socket.set_lapic(&lapic, now);
        self.socket.set_tsc_deadline(deadline, now);
        if self.index == 0 {
            board.set_pit(&pit, now);
        }
        self.publish_clock(false);
    }

    /// Returns the guest clock in nanoseconds.
    #[must_use]
    pub fn clock_nanoseconds(&self) -> u64 {
        self.time.nanoseconds(host_tsc())
    }

    /// Schedules a rewrite of the kvmclock page before the guest continues. Call this after setting the clock or the TSC.
    /// `was_paused` tells the guest's watchdogs that it was stopped.
    pub fn publish_clock(&mut self, was_paused: bool) {
        self.clock_page = Some(self.clock_page.unwrap_or(false) || was_paused);
    }

    /// Writes the kvmclock page. Returns `None` if the wait for the page was interrupted or failed; the caller retries.
    pub(crate) fn write_clock_page(&mut self, was_paused: bool) -> Option<()> {
        let Some(at) = self.system.clock.system_time_address() else { return Some(()) };
        let Some(version) = self.physical(at, 4)? else { return Some(()) };
        let Some(rest) = self.physical(at + 4, 28)? else { return Some(()) };
        let host = host_tsc();
        let (tsc, nanoseconds) = (self.time.at(host), self.time.nanoseconds(host));
        // The version is odd during the update. Continue from the version in guest memory, since the guest may be in the middle
        // of a read.
        let odd = version.read::<4>() as u32 | 1;
        let next = odd.wrapping_add(1);
        let bytes = system_time(next, Tsc(tsc), self.socket.board().rate(), nanoseconds, was_paused);
        version.write::<4>(u64::from(odd));
        rest.write_bytes(&bytes[4..]);
        version.write::<4>(u64::from(next));
        self.memory.wrote(at, 32);
        Some(())
    }

    /// Writes the guest's boot time to the wall clock structure.
    fn write_wall_clock(&mut self, at: u64) -> Option<()> {
        let boot = self.time.wall_nanoseconds().saturating_sub(self.clock_nanoseconds());
        if let Some(place) = self.physical(at, 12)? {
            place.write_bytes(&wall_clock(2, boot));
            self.memory.wrote(at, 12);
        }
        Some(())
    }

    /// Returns the host location of a guest-physical range once it is resident, or `Some(None)` if it is not RAM within one
    /// page.
    fn physical(&mut self, at: u64, size: u64) -> Option<Option<Place>> {
        if size > 0x1000 - (at & 0xFFF) {
            return Some(None);
        }
        let Ok(place) = self.memory.ram().place(at, size) else { return Some(None) };
        self.wait_for_page(place, true)?;
        Some(Some(place))
    }

    pub(crate) fn set_cr0(&mut self, value: u64) -> Option<()> {
        // Reject invalid CR0 values, and values that disable protected mode or paging, since this CPU supports only long mode.
        let is_write_through = value & (cr0::NOT_WRITE_THROUGH | cr0::CACHE_DISABLED) != cr0::NOT_WRITE_THROUGH;
        if value & (cr0::PROTECTED | cr0::PAGING) != cr0::PROTECTED | cr0::PAGING || value >> 32 != 0 || !is_write_through {
            return None;
        }
        self.system.cr0 = value | 0x10;
        self.flush_translations(true);
        Some(())
    }

    pub(crate) fn set_cr3(&mut self, value: u64) -> Option<()> {
        if value >> PHYSICAL_BITS != 0 {
            return None;
        }
        self.system.cr3 = value;
        self.flush_translations(false);
        Some(())
    }

    pub(crate) fn set_cr4(&mut self, value: u64) -> Option<()> {
        if value & !cr4::known(self.model) != 0 || value & cr4::PAE == 0 {
            return None;
        }
        self.system.cr4 = value;
        self.flush_translations(true);
        Some(())
    }

    pub(crate) fn flush_translations(&mut self, global_too: bool) {
        self.tlb.flush(global_too);
        self.jumps.flush(global_too);
        self.paging_cache.flush();
        if let Some(tier) = &mut self.tier {
            tier.flush(global_too);
        }
        self.unlinked = None;
    }

    /// Flushes the translations of the page of any size that contains a linear address.
    pub(crate) fn flush_page(&mut self, at: u64) {
        self.tlb.flush_page(at);
        self.jumps.invalidate_page(at);
        self.paging_cache.flush();
        if let Some(tier) = &mut self.tier {
            tier.flush_page(at);
        }
    }

    /// Sets the CPL, and selects the matching halves of the TLB and the jump cache.
    pub(crate) fn set_privilege(&mut self, privilege: u8) {
        self.system.privilege = privilege;
        self.tlb.set_user(privilege == 3);
        self.jumps.set_user(privilege == 3);
    }

    /// Returns the complete RFLAGS value: the system flags combined with the arithmetic flags, which are stored separately.
    pub(crate) fn rflags(&self) -> u64 {
        self.system.rflags | self.flags.to_rflags() | 2
    }

    /// Sets all of RFLAGS.
    pub(crate) fn set_rflags(&mut self, value: u64) {
        self.flags = crate::sys::alu::Flags::from_rflags(value);
        self.system.rflags = value & rflags::KEPT;
        self.update_attention_mask();
    }

    /// Loads a register state.
    ///
    /// # Errors
    /// [`BadState`] if the state is not supported. The CPU is then unchanged.
    pub fn set_state(&mut self, state: &State) -> Result<(), BadState> {
        let long = efer::LONG | efer::ACTIVE;
        let paged = cr0::PROTECTED | cr0::PAGING;
        if state.cr0 & paged != paged
            || state.cr4 & cr4::PAE == 0
            || state.efer & long != long
            || state.efer & !efer::KNOWN != 0
        {
            return Err(BadState::Mode { cr0: state.cr0, cr4: state.cr4, efer: state.efer });
        }
        if state.cr4 & !cr4::known(self.model) != 0 {
            return Err(BadState::Features { cr4: state.cr4 });
        }
        if !xcr0::is_valid(state.xcr0, self.model) {
            return Err(BadState::ExtendedControl { xcr0: state.xcr0 });
        }
        if (state.rip as i64) << 16 >> 16 != state.rip as i64 {
            return Err(BadState::Address { rip: state.rip });
        }
        for (number, value) in (0u8..).zip(state.general) {
            self.regs.set::<8>(Reg::general(number), value);
        }
        self.regs.set::<8>(Reg::FS, state.segments[FS].base);
        self.regs.set::<8>(Reg::GS, state.segments[GS].base);
        self.rip = state.rip;
        let system = &mut self.system;
        (system.cr0, system.cr2, system.cr3, system.cr4, system.efer) =
            (state.cr0, state.cr2, state.cr3, state.cr4, state.efer);
        (system.segments, system.ldt, system.task) = (state.segments, state.ldt, state.task);
        (system.gdt, system.idt, system.debug) = (state.gdt, state.idt, state.debug);
        system.xcr0 = state.xcr0;
        self.fx.set(&state.fx);
        self.fx.set_high_halves(if self.model == Model::V3 { &state.ymm_high } else { &[0; 256] });
        (self.activity, self.has_shadow, self.pending) = (state.activity, state.has_shadow, state.pending);
        self.nmi_masked = state.nmi_masked;
        self.accesses = Default::default();
        self.event = crate::cpu::Event::None;
        // The CPL is the DPL of SS, since CS may be conforming.
        self.set_privilege(state.segments[SS].privilege());
        self.set_rflags(state.rflags);
        self.socket.set_cr8(state.cr8);
        self.flush_translations(true);
        Ok(())
    }

    /// Returns the register state. Between runs it is at an instruction boundary, unless a device access is outstanding.
    #[must_use]
    pub fn state(&self) -> State {
        let system = &self.system;
        let mut segments = system.segments;
        segments[FS].base = self.regs.get::<8>(Reg::FS);
        segments[GS].base = self.regs.get::<8>(Reg::GS);
        State {
            general: std::array::from_fn(|number| self.regs.get::<8>(Reg::general(number as u8))),
            rip: self.rip,
            rflags: self.rflags(),
            segments,
            ldt: system.ldt,
            task: system.task,
            gdt: system.gdt,
            idt: system.idt,
            cr0: system.cr0,
            cr2: system.cr2,
            cr3: system.cr3,
            cr4: system.cr4,
            cr8: self.socket.cr8(),
            efer: system.efer,
            debug: system.debug,
            xcr0: system.xcr0,
            fx: self.fx.get(),
            ymm_high: self.fx.high_halves(),
            activity: self.activity,
            has_shadow: self.has_shadow,
            pending: self.pending,
            nmi_masked: self.nmi_masked,
        }
    }
}

impl Default for System {
    fn default() -> Self {
        let state = State::default();
        Self {
            rflags: 0,
            cr0: state.cr0,
            cr2: 0,
            cr3: 0,
            cr4: state.cr4,
            efer: state.efer,
            xcr0: state.xcr0,
            privilege: 0,
            segments: state.segments,
            ldt: state.ldt,
            task: state.task,
            gdt: state.gdt,
            idt: state.idt,
            debug: state.debug,
            star: 0,
            long_target: 0,
            flag_mask: 0,
            kernel_gs: 0,
            tsc_aux: 0,
            clock: KvmClock::default(),
            others: BTreeMap::new(),
        }
    }
}
