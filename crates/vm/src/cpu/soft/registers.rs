//! Converts the registers of one CPU from and to KVM's structures.

use kvm_bindings::{
    KVM_MP_STATE_HALTED, KVM_MP_STATE_RUNNABLE, KVM_MP_STATE_UNINITIALIZED, KVM_VCPUEVENT_VALID_NMI_PENDING,
    KVM_VCPUEVENT_VALID_SHADOW, kvm_debugregs, kvm_dtable, kvm_lapic_state, kvm_mp_state, kvm_regs, kvm_segment, kvm_sregs,
    kvm_vcpu_events, kvm_xcrs, kvm_xsave,
};
use x86::board::{LapicState, Signal};
use x86::{Activity, Pending, Segment, State, Table};

use super::{RefusedState, SoftVcpu};

/// Number of interrupt vectors reserved for CPU exceptions (0 to 31).
const EXCEPTIONS: u8 = 32;
const NMI: u8 = 2;
/// The part of XSAVE's area that FXSAVE writes; XSTATE_BV follows it.
const FX_SIZE: usize = 512;
/// Bits of XSTATE_BV: x87 and SSE.
const X87: u64 = 1;
const SSE: u64 = 2;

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
        let mut xsave = kvm_xsave::default();
        let header = (X87 | SSE).to_le_bytes();
        let fx = self.cpu.state().fx;
        let bytes = fx.iter().chain(&header).copied();
        for (word, bytes) in xsave.region.iter_mut().zip(bytes.collect::<Vec<_>>().as_chunks::<4>().0) {
            *word = u32::from_le_bytes(*bytes);
        }
        xsave
    }

    pub(crate) fn set_xsave(&mut self, xsave: &kvm_xsave) -> Result<(), RefusedState> {
        let bytes: Vec<u8> = xsave.region.iter().flat_map(|word| word.to_le_bytes()).collect();
        let components = u64::from(xsave.region[FX_SIZE / 4]) | u64::from(xsave.region[FX_SIZE / 4 + 1]) << 32;
        if components & !(X87 | SSE) != 0 {
            return Err(RefusedState::ExtendedState { components });
        }
        let reset = State::default().fx;
        // Byte ranges of the XSAVE area and the component that owns each; unused components are absent from the area. MXCSR
        // (24..32) belongs to SSE, although it lies between x87 fields.
        let parts = [(0..24, X87), (24..32, SSE), (32..160, X87), (160..416, SSE)];
        let mut fx = reset;
        for (part, _) in parts.into_iter().filter(|(_, component)| components & component != 0) {
            fx[part.clone()].copy_from_slice(&bytes[part]);
        }
        self.change(|state| state.fx = fx)
    }

    pub(crate) fn set_xcrs(&self, xcrs: &kvm_xcrs) -> Result<(), RefusedState> {
        // Accept XCR0 = 1 (x87 state only), which is equivalent to a CPU without extended control registers.
        let taken = xcrs.xcrs.iter().take(xcrs.nr_xcrs as usize).find(|xcr| (xcr.xcr, xcr.value) != (0, 1));
        taken.map_or(Ok(()), |xcr| Err(RefusedState::ExtendedControl { number: xcr.xcr, value: xcr.value }))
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
}
