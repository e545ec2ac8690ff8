//! Converts the registers of one CPU from and to KVM's structures.

use kvm_bindings::{
    KVM_MP_STATE_HALTED, KVM_MP_STATE_RUNNABLE, KVM_MP_STATE_UNINITIALIZED, KVM_VCPUEVENT_VALID_NMI_PENDING,
    KVM_VCPUEVENT_VALID_SHADOW, kvm_debugregs, kvm_dtable, kvm_lapic_state, kvm_mp_state, kvm_regs, kvm_segment, kvm_sregs,
    kvm_vcpu_events, kvm_xcrs, kvm_xsave,
};
use x86::board::{LapicState, Signal};
use x86::cpuid::Model;
use x86::{Activity, Pending, Segment, State, Table};

use super::{RefusedState, SoftVcpu};

/// Number of interrupt vectors reserved for CPU exceptions (0 to 31).
const EXCEPTIONS: u8 = 32;
const NMI: u8 = 2;
/// The part of XSAVE's area that FXSAVE writes; XSTATE_BV follows it.
const FX_SIZE: usize = 512;
/// Location of the upper halves of the YMM registers in XSAVE's area.
const YMM_HIGH: std::ops::Range<usize> = 576..832;
/// Bits of XSTATE_BV and XCR0: x87, SSE and AVX.
const X87: u64 = 1;
const SSE: u64 = 2;
const AVX: u64 = 4;

impl SoftVcpu {
    pub(crate) fn regs(&self) -> kvm_regs {
        let State { general, rip, rflags, .. } = self.cpu.state();
        let [rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15] = general;
        kvm_regs { rax, rbx, rcx, rdx, rsi, rdi, rsp, rbp, r8, r9, r10, r11, r12, r13, r14, r15, rip, rflags }
    }

    pub(crate) fn set_regs(&mut self, regs: &kvm_regs) -> Result<(), RefusedState> {
        let kvm_regs { rax, rbx, rcx, rdx, rsi, rdi, rsp, rbp, r8, r9, r10, r11, r12, r13, r14, r15, rip, rflags } = *regs;
        let general = [rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15];
        self.change(|state| (state.general, state.rip, state.rflags) = (general, rip, rflags))
    }

    pub(crate) fn sregs(&self) -> kvm_sregs {
        let state = self.cpu.state();
        let [es, cs, ss, ds, fs, gs] = state.segments.map(kvm_of_segment);
        kvm_sregs {
            cs,
            ds,
            es,
            fs,
            gs,
            ss,
            tr: kvm_of_segment(state.task),
            ldt: kvm_of_segment(state.ldt),
            gdt: kvm_of_table(state.gdt),
            idt: kvm_of_table(state.idt),
            cr0: state.cr0,
            cr2: state.cr2,
            cr3: state.cr3,
            cr4: state.cr4,
            cr8: u64::from(state.cr8),
            efer: state.efer,
            apic_base: self.cpu.socket().apic_base(),
            interrupt_bitmap: [0; 4],
        }
    }

    pub(crate) fn set_sregs(&mut self, sregs: &kvm_sregs) -> Result<(), RefusedState> {
        self.change(|state| {
            state.segments = [sregs.es, sregs.cs, sregs.ss, sregs.ds, sregs.fs, sregs.gs].map(segment_of_kvm);
            (state.task, state.ldt) = (segment_of_kvm(sregs.tr), segment_of_kvm(sregs.ldt));
            (state.gdt, state.idt) = (table_of_kvm(sregs.gdt), table_of_kvm(sregs.idt));
            (state.cr0, state.cr2, state.cr3, state.cr4) = (sregs.cr0, sregs.cr2, sregs.cr3, sregs.cr4);
            state.cr8 = sregs.cr8.to_le_bytes()[0] & 0xF;
            state.efer = sregs.efer;
        })?;
        let base = sregs.apic_base;
        if self.cpu.socket().set_apic_base(base) { Ok(()) } else { Err(RefusedState::ApicBase { base }) }
    }

    pub(crate) fn xsave(&self) -> kvm_xsave {
        xsave_of_state(&self.cpu.state(), self.cpu.model())
    }

    pub(crate) fn set_xsave(&mut self, xsave: &kvm_xsave) -> Result<(), RefusedState> {
        let mut state = self.cpu.state();
        load_xsave(&mut state, xsave, self.cpu.model())?;
        Ok(self.cpu.set_state(&state)?)
    }

    pub(crate) fn xcrs(&self) -> kvm_xcrs {
        xcrs_of_state(&self.cpu.state(), self.cpu.model())
    }

    pub(crate) fn set_xcrs(&mut self, xcrs: &kvm_xcrs) -> Result<(), RefusedState> {
        let xcr0 = xcr0_of_xcrs(xcrs)?;
        self.change(|state| state.xcr0 = xcr0)
    }

    pub(crate) fn debug_regs(&self) -> kvm_debugregs {
        let [db0, db1, db2, db3, dr6, dr7] = self.cpu.state().debug;
        kvm_debugregs { db: [db0, db1, db2, db3], dr6, dr7, ..Default::default() }
    }

    pub(crate) fn set_debug_regs(&mut self, registers: &kvm_debugregs) -> Result<(), RefusedState> {
        let [db0, db1, db2, db3] = registers.db;
        self.change(|state| state.debug = [db0, db1, db2, db3, registers.dr6, registers.dr7])
    }

    pub(crate) fn lapic(&self) -> kvm_lapic_state {
        let state = self.cpu.socket().lapic(self.now());
        let mut lapic = kvm_lapic_state::default();
        for (row, register) in lapic.regs.as_chunks_mut::<16>().0.iter_mut().zip(state.registers) {
            for (byte, value) in row.iter_mut().zip(register.to_le_bytes()) {
                *byte = value.cast_signed();
            }
        }
        lapic
    }

    pub(crate) fn set_lapic(&self, lapic: &kvm_lapic_state) {
        let mut registers = [0; 64];
        for (register, row) in registers.iter_mut().zip(lapic.regs.as_chunks::<16>().0) {
            *register = u32::from_le_bytes([row[0], row[1], row[2], row[3]].map(std::ffi::c_char::cast_unsigned));
        }
        self.cpu.socket().set_lapic(&LapicState { registers }, self.now());
    }

    pub(crate) fn mp_state(&self) -> kvm_mp_state {
        let mp_state = match self.cpu.state().activity {
            Activity::Running => KVM_MP_STATE_RUNNABLE,
            Activity::Halted => KVM_MP_STATE_HALTED,
            Activity::Waiting => KVM_MP_STATE_UNINITIALIZED,
        };
        kvm_mp_state { mp_state }
    }

    pub(crate) fn set_mp_state(&mut self, state: kvm_mp_state) -> Result<(), RefusedState> {
        let activity = match state.mp_state {
            KVM_MP_STATE_RUNNABLE => Activity::Running,
            KVM_MP_STATE_HALTED => Activity::Halted,
            _ => Activity::Waiting,
        };
        self.change(|state| state.activity = activity)
    }

    pub(crate) fn events(&self) -> kvm_vcpu_events {
        let state = self.cpu.state();
        let mut events =
            kvm_vcpu_events { flags: KVM_VCPUEVENT_VALID_NMI_PENDING | KVM_VCPUEVENT_VALID_SHADOW, ..Default::default() };
        match state.pending {
            None => {}
            Some(Pending { vector: NMI, .. }) => events.nmi.injected = 1,
            Some(Pending { vector, error_code }) if vector < EXCEPTIONS => {
                (events.exception.injected, events.exception.nr) = (1, vector);
                events.exception.has_error_code = u8::from(error_code.is_some());
                events.exception.error_code = error_code.unwrap_or(0);
            }
            Some(Pending { vector, .. }) => (events.interrupt.injected, events.interrupt.nr) = (1, vector),
        }
        events.interrupt.shadow = u8::from(state.has_shadow);
        events.nmi.masked = u8::from(state.nmi_masked);
        if let Some(signal) = self.cpu.socket().take_signal() {
            // Taking the pending signal is only a way to read it, so it is put back below.
            events.nmi.pending = u8::from(signal == Signal::Nmi);
            self.cpu.socket().put_signal(signal);
        }
        events
    }

    pub(crate) fn set_events(&mut self, events: &kvm_vcpu_events) -> Result<(), RefusedState> {
        let pending = if events.exception.injected != 0 {
            let error_code = (events.exception.has_error_code != 0).then_some(events.exception.error_code);
            Some(Pending { vector: events.exception.nr, error_code })
        } else if events.nmi.injected != 0 {
            Some(Pending { vector: NMI, error_code: None })
        } else {
            (events.interrupt.injected != 0).then_some(Pending { vector: events.interrupt.nr, error_code: None })
        };
        self.change(|state| {
            state.pending = pending;
            state.has_shadow = events.interrupt.shadow != 0;
            state.nmi_masked = events.nmi.masked != 0;
        })?;
        if events.nmi.pending != 0 {
            self.cpu.socket().put_signal(Signal::Nmi);
        }
        Ok(())
    }

    fn change(&mut self, change: impl FnOnce(&mut State)) -> Result<(), RefusedState> {
        let mut state = self.cpu.state();
        change(&mut state);
        Ok(self.cpu.set_state(&state)?)
    }
}

/// Returns the XSAVE components that a model has.
fn components_of(model: Model) -> u64 {
    match model {
        Model::V2 => X87 | SSE,
        Model::V3 => X87 | SSE | AVX,
    }
}

fn xsave_of_state(state: &State, model: Model) -> kvm_xsave {
    let components = components_of(model);
    let mut bytes = [0; YMM_HIGH.end];
    bytes[..FX_SIZE].copy_from_slice(&state.fx);
    bytes[FX_SIZE..FX_SIZE + 8].copy_from_slice(&components.to_le_bytes());
    if components & AVX != 0 {
        bytes[YMM_HIGH].copy_from_slice(&state.ymm_high);
    }

    let mut xsave = kvm_xsave::default();
    for (word, bytes) in xsave.region.iter_mut().zip(bytes.as_chunks::<4>().0) {
        *word = u32::from_le_bytes(*bytes);
    }
    xsave
}

/// Loads an XSAVE area into a state. The components that XSTATE_BV omits get their initial values.
fn load_xsave(state: &mut State, xsave: &kvm_xsave, model: Model) -> Result<(), RefusedState> {
    let components = u64::from(xsave.region[FX_SIZE / 4]) | u64::from(xsave.region[FX_SIZE / 4 + 1]) << 32;
    if components & !components_of(model) != 0 {
        return Err(RefusedState::ExtendedState { components });
    }

    let bytes: Vec<u8> = xsave.region.iter().flat_map(|word| word.to_le_bytes()).collect();
    let initial = State::default();
    state.fx = initial.fx;
    state.ymm_high = initial.ymm_high;

    // Byte ranges of the area and the components that own each. MXCSR (24..32) lies between x87 fields, but belongs to SSE and
    // AVX.
    for (part, owners) in [(0..24, X87), (24..32, SSE | AVX), (32..160, X87), (160..416, SSE)] {
        if components & owners != 0 {
            state.fx[part.clone()].copy_from_slice(&bytes[part]);
        }
    }
    if components & AVX != 0 {
        state.ymm_high.copy_from_slice(&bytes[YMM_HIGH]);
    }
    Ok(())
}

fn xcrs_of_state(state: &State, model: Model) -> kvm_xcrs {
    let mut xcrs = kvm_xcrs::default();
    // Images of x86-64-v2 list no register, since that model has no XSAVE.
    if model != Model::V2 {
        xcrs.nr_xcrs = 1;
        xcrs.xcrs[0].value = state.xcr0;
    }
    xcrs
}

/// Returns XCR0. Without an entry, it enables only x87 state, which is equivalent to a CPU without XSAVE.
fn xcr0_of_xcrs(xcrs: &kvm_xcrs) -> Result<u64, RefusedState> {
    let mut xcr0 = X87;
    for xcr in xcrs.xcrs.iter().take(xcrs.nr_xcrs as usize) {
        if xcr.xcr != 0 {
            return Err(RefusedState::ExtendedControl { number: xcr.xcr, value: xcr.value });
        }
        xcr0 = xcr.value;
    }
    Ok(xcr0)
}

fn kvm_of_segment(segment: Segment) -> kvm_segment {
    let [low, high] = segment.attributes.to_le_bytes();
    let bit = |byte: u8, at: u8| byte >> at & 1;
    kvm_segment {
        base: segment.base,
        limit: segment.limit,
        selector: segment.selector,
        type_: low & 0xF,
        s: bit(low, 4),
        dpl: low >> 5 & 3,
        present: bit(low, 7),
        avl: bit(high, 4),
        l: bit(high, 5),
        db: bit(high, 6),
        g: bit(high, 7),
        unusable: 1 - bit(low, 7),
        padding: 0,
    }
}

fn segment_of_kvm(segment: kvm_segment) -> Segment {
    let present = if segment.unusable == 0 { segment.present & 1 } else { 0 };
    let low = segment.type_ & 0xF | (segment.s & 1) << 4 | (segment.dpl & 3) << 5 | present << 7;
    let high = (segment.avl & 1) << 4 | (segment.l & 1) << 5 | (segment.db & 1) << 6 | (segment.g & 1) << 7;
    let attributes = u16::from_le_bytes([low, high]);
    Segment { selector: segment.selector, base: segment.base, limit: segment.limit, attributes }
}

fn kvm_of_table(table: Table) -> kvm_dtable {
    kvm_dtable { base: table.base, limit: table.limit, padding: [0; 3] }
}

fn table_of_kvm(table: kvm_dtable) -> Table {
    Table { base: table.base, limit: table.limit }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_round_trip() {
        for attributes in [0xA09B, 0xC093, 0x82, 0x8B, 0xC0F3, 0xA0FB, 0x5013, 0] {
            let segment = Segment { selector: 0x33, base: 0x1234_5678_9ABC, limit: 0xFFFF_FFFF, attributes };
            assert_eq!(segment_of_kvm(kvm_of_segment(segment)), segment, "{attributes:#x}");
        }
    }

    /// Returns a state in which MXCSR, XMM0 and the upper halves of YMM0 and YMM15 are in use.
    fn state_with_vectors() -> State {
        let mut state = State { xcr0: X87 | SSE | AVX, ..State::default() };
        state.fx[24] |= 1;
        state.fx[160] = 0xAA;
        state.ymm_high[0] = 0xBB;
        state.ymm_high[255] = 0xCC;
        state
    }

    #[test]
    fn avx_state_round_trips() {
        let saved = state_with_vectors();
        let xsave = xsave_of_state(&saved, Model::V3);
        assert_eq!([xsave.region[128], xsave.region[144], xsave.region[207]], [7, 0xBB, 0xCC00_0000]);

        let mut restored = State::default();
        load_xsave(&mut restored, &xsave, Model::V3).unwrap();
        assert_eq!(restored.fx[..416], saved.fx[..416]);
        assert_eq!(restored.ymm_high, saved.ymm_high);
        assert_eq!(xcr0_of_xcrs(&xcrs_of_state(&saved, Model::V3)), Ok(7));
    }

    #[test]
    fn v2_neither_saves_nor_restores_avx_state() {
        let state = state_with_vectors();
        let xsave = xsave_of_state(&state, Model::V2);
        assert_eq!(xsave.region[128], 3);
        assert!(xsave.region[129..].iter().all(|word| *word == 0));
        assert_eq!(xcrs_of_state(&state, Model::V2).nr_xcrs, 0);

        let refused = load_xsave(&mut State::default(), &xsave_of_state(&state, Model::V3), Model::V2);
        assert_eq!(refused, Err(RefusedState::ExtendedState { components: 7 }));
    }

    /// KVM omits the components that have their initial values.
    #[test]
    fn omitted_components_are_reset() {
        let saved = state_with_vectors();
        let mut xsave = xsave_of_state(&saved, Model::V3);
        let mut state = state_with_vectors();

        xsave.region[128] = 4;
        load_xsave(&mut state, &xsave, Model::V3).unwrap();
        assert_eq!([state.fx[24], state.fx[160], state.ymm_high[0]], [saved.fx[24], 0, 0xBB]);

        xsave.region[128] = 3;
        load_xsave(&mut state, &xsave, Model::V3).unwrap();
        assert_eq!([state.fx[160], state.ymm_high[0]], [0xAA, 0]);
    }

    #[test]
    fn only_xcr0_is_accepted() {
        let mut xcrs = kvm_xcrs::default();
        assert_eq!(xcr0_of_xcrs(&xcrs), Ok(1));

        xcrs.nr_xcrs = 1;
        xcrs.xcrs[0].xcr = 1;
        assert_eq!(xcr0_of_xcrs(&xcrs), Err(RefusedState::ExtendedControl { number: 1, value: 0 }));
    }
}
