//! Segment instructions: selector loads and stores, descriptor checks and far branches.

use iced_x86::{Code, Instruction, Mnemonic, OpKind, Register};

use super::rare;
use super::system::block_ending;
use crate::cpu::decode::{Decoded, place_of};
use crate::cpu::interrupts::stack_segment;
use crate::cpu::system::{CS, FS, GS, SS};
use crate::cpu::{Cpu, Event, Exception};
use crate::state::Segment;
use crate::sys::code::{At, Handler, Op};
use crate::sys::regs::Reg;

rare! {
    /// Stores a selector or the machine status word, selected by `detail`. `value` is the register size, or 0 for memory.
    fn store_selector(cpu, op) {
        let value = match op.detail {
            number @ 0..=5 => u64::from(cpu.system.segments[usize::from(number)].selector),
            LOCAL => u64::from(cpu.system.ldt.selector),
            TASK => u64::from(cpu.system.task.selector),
            _ => cpu.system.cr0,
        };
        match op.value.get() {
            0 => {
                let at = cpu.address(op);
                cpu.store::<2>(op, at, value & 0xFFFF)?;
            }
            2 => cpu.regs.set::<2>(op.to, value),
            4 => cpu.regs.set::<4>(op.to, value),
            _ => cpu.regs.set::<8>(op.to, value),
        }
        Some(())
    }
    /// LLDT or LTR, selected by `detail`.
    fn load_system_segment(cpu, op) {
        cpu.privileged()?;
        let selector = cpu.selector_operand(op)?;
        let mut segment = Segment { selector, attributes: 0x82, ..Segment::default() };
        if selector & !3 != 0 {
            segment = cpu.descriptor(selector)?;
            let at = cpu.system.gdt.base.wrapping_add(u64::from(selector & !7));
            segment.base |= cpu.load::<8>(at + 8)? << 32;
            let kind = segment.attributes & 0x1F;
            if kind != if op.detail == TASK { 9 } else { 2 } {
                return cpu.stop(Event::Raise(Exception::General(selector & !3)));
            }
            if op.detail == TASK {
                // Mark the TSS busy, in TR and in the GDT.
                segment.attributes |= 2;
                let word = cpu.load::<8>(at)?;
                cpu.store::<8>(op, at, word | 1 << 41)?;
            }
        } else if op.detail == TASK {
            return cpu.raise_gp();
        }
        if op.detail == TASK { cpu.system.task = segment } else { cpu.system.ldt = segment }
        Some(())
    }
    /// MOV to the segment register numbered `detail`.
    fn load_segment(cpu, op) {
        let selector = cpu.selector_operand(op)?;
        cpu.set_segment(op.detail, selector)
    }
    fn pop_segment(cpu, op) {
        let at = cpu.regs.get::<8>(Reg::RSP);
        let selector = cpu.load::<2>(at)? as u16;
        cpu.set_segment(op.detail, selector)?;
        cpu.regs.set::<8>(Reg::RSP, at.wrapping_add(op.value.get()));
        Some(())
    }
    fn push_segment(cpu, op) {
        let selector = u64::from(cpu.system.segments[usize::from(op.detail)].selector);
        let at = cpu.regs.get::<8>(Reg::RSP).wrapping_sub(op.value.get());
        if op.value.get() == 2 { cpu.store::<2>(op, at, selector)? } else { cpu.store::<8>(op, at, selector)? }
        cpu.regs.set::<8>(Reg::RSP, at);
        Some(())
    }
    /// LAR, LSL, VERR or VERW, selected by `detail`.
    fn inspect_selector(cpu, op) {
        let selector = cpu.selector_operand(op)?;
        let found = if selector & !3 == 0 { None } else { cpu.descriptor(selector) };
        if found.is_none() && !matches!(cpu.event, Event::None | Event::Raise(Exception::General(_))) {
            return None;
        }
        cpu.event = Event::None;
        let allowed = |segment: &Segment| {
            let (is_code, is_conforming) = (segment.attributes & 0x18 == 0x18, segment.attributes & 0x1C == 0x1C);
            let is_code_or_data = segment.attributes & 0x10 != 0;
            let effective_privilege = cpu.system.privilege.max((selector & 3) as u8);
            let may = is_conforming || segment.privilege() >= effective_privilege;
            may && match op.detail {
                LAR => is_code_or_data || matches!(segment.attributes & 0xF, 2 | 9 | 0xB | 0xC),
                LSL => is_code_or_data || matches!(segment.attributes & 0xF, 2 | 9 | 0xB),
                VERR => is_code_or_data && (!is_code || segment.attributes & 2 != 0),
                _ => is_code_or_data && !is_code && segment.attributes & 2 != 0,
            }
        };
        let found = found.filter(allowed);
        if let Some(segment) = found
            && matches!(op.detail, LAR | LSL)
        {
            let value = if op.detail == LSL { segment.limit } else { u32::from(segment.attributes) << 8 | (segment.limit & if segment.attributes & 0x8000 == 0 { 0xF_0000 } else { 0 }) };
            match op.value.get() {
                2 => cpu.regs.set::<2>(op.to, u64::from(value)),
                _ => cpu.regs.set::<4>(op.to, u64::from(value)),
            }
        }
        cpu.flags = cpu.flags.with_zero(found.is_some());
        Some(())
    }
    /// LSS, LFS and LGS: loads a `value`-byte offset into `to`, and the selector that follows it.
    fn load_far_pointer(cpu, op) {
        let (at, size) = (cpu.address(op), op.value.get());
        let offset = cpu.load_slowly(at, size as u8)?;
        let selector = cpu.load::<2>(at.wrapping_add(size))? as u16;
        cpu.set_segment(op.detail, selector)?;
        match size {
            2 => cpu.regs.set::<2>(op.to, offset),
            4 => cpu.regs.set::<4>(op.to, offset),
            _ => cpu.regs.set::<8>(op.to, offset),
        }
        Some(())
    }
}

const LOCAL: u8 = 6;
const TASK: u8 = 7;
const MACHINE_STATUS: u8 = 8;
const LAR: u8 = 0;
const LSL: u8 = 1;
const VERR: u8 = 2;
const VERW: u8 = 3;

impl Cpu {
    /// Reads a selector operand: from memory if `from` is `Reg::ZERO`, otherwise from that register.
    pub(crate) fn selector_operand(&mut self, op: At) -> Option<u16> {
        if op.from == Reg::ZERO {
            self.load::<2>(self.address(op)).map(|value| value as u16)
        } else {
            Some(self.regs.get::<2>(op.from) as u16)
        }
    }

    fn set_segment(&mut self, number: u8, selector: u16) -> Option<()> {
        let number = usize::from(number);
        if number == CS {
            return self.stop(Event::Raise(Exception::Undefined));
        }
        let mut segment = if selector & !3 == 0 {
            if number == SS && self.system.privilege == 3 {
                return self.raise_gp();
            }
            let empty = Segment { selector, ..Segment::default() };
            if number == SS { Segment { selector, ..stack_segment(self.system.privilege) } } else { empty }
        } else {
            let segment = self.descriptor(selector)?;
            let is_data = segment.attributes & 0x18 == 0x10;
            let is_readable = is_data || segment.attributes & 0x1A == 0x1A;
            let effective_privilege = self.system.privilege.max((selector & 3) as u8);
            let may = if number == SS {
                is_data && segment.attributes & 2 != 0 && segment.privilege() == self.system.privilege
            } else {
                is_readable && (segment.attributes & 0x1C == 0x1C || segment.privilege() >= effective_privilege)
            };
            if !may {
                return self.stop(Event::Raise(Exception::General(selector & !3)));
            }
            if segment.attributes & Segment::PRESENT == 0 {
                let code = selector & !3;
                let fault = if number == SS { Exception::Stack(code) } else { Exception::NotPresent(code) };
                return self.stop(Event::Raise(fault));
            }
            segment
        };
        match number {
            FS => self.regs.set::<8>(Reg::FS, segment.base),
            GS => self.regs.set::<8>(Reg::GS, segment.base),
            _ => segment.base = 0,
        }
        self.system.segments[number] = segment;
        Some(())
    }
}

impl Cpu {
    /// Loads the target code segment of a far jump or call. The privilege level does not change.
    fn far_target(&mut self, selector: u16) -> Option<Segment> {
        let code = self.code_segment(selector)?;
        let own = self.system.privilege;
        let is_conforming = code.attributes & 4 != 0;
        let may = if is_conforming { code.privilege() <= own } else { code.privilege() == own && (selector & 3) as u8 <= own };
        if !may {
            return self.stop(Event::Raise(Exception::General(selector & !3)));
        }
        Some(Segment { selector: selector & !3 | u16::from(own), ..code })
    }
}

block_ending! {
    /// IRET with an operand size of `value` bytes.
    fn interrupt_return(cpu, op) {
        cpu.return_from_interrupt(op.value.get() as u8)
    }
    /// RETF with an operand size of `detail` bytes. Pops `value` additional bytes.
    fn far_return(cpu, op) {
        let (at, size) = (cpu.regs.get::<8>(Reg::RSP), u64::from(op.detail));
        let rip = cpu.load_slowly(at, op.detail)?;
        let selector = cpu.load_slowly(at.wrapping_add(size), op.detail)? as u16;
        if (selector & 3) as u8 > cpu.system.privilege {
            // Not implemented: 64-bit kernels do not use RETF to change the privilege level.
            return cpu.stop(Event::Unimplemented(op.start));
        }
        let code = cpu.far_target(selector)?;
        cpu.check_target(rip)?;
        cpu.system.segments[CS] = code;
        cpu.regs.set::<8>(Reg::RSP, at.wrapping_add(2 * size + op.value.get()));
        Some(rip)
    }
    /// Indirect far JMP, or far CALL if `detail` is set. The offset has `value` bytes.
    fn far_branch(cpu, op) {
        let (at, size) = (cpu.address(op), op.value.get());
        let rip = cpu.load_slowly(at, size as u8)?;
        let selector = cpu.load::<2>(at.wrapping_add(size))? as u16;
        let code = cpu.far_target(selector)?;
        cpu.check_target(rip)?;
        if op.detail != 0 {
            let top = cpu.regs.get::<8>(Reg::RSP).wrapping_sub(2 * size);
            let (back, from) = (cpu.after(op), u64::from(cpu.system.segments[CS].selector));
            let writable = cpu.check_writable(top, 2 * size);
            cpu.on_stack(writable)?;
            cpu.store_slowly(op, top.wrapping_add(size), from, size as u8)?;
            cpu.store_slowly(op, top, back, size as u8)?;
            cpu.regs.set::<8>(Reg::RSP, top);
        }
        cpu.system.segments[CS] = code;
        Some(rip)
    }
}

pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    if let Some(op) = decode_block_end(decoded, instruction) {
        decoded.end_with(op);
        return Some(());
    }
    let op = match instruction.mnemonic() {
        Mnemonic::Sldt => stored(decoded, instruction, LOCAL),
        Mnemonic::Str => stored(decoded, instruction, TASK),
        Mnemonic::Smsw => stored(decoded, instruction, MACHINE_STATUS),
        Mnemonic::Lldt => with_selector(decoded, instruction, load_system_segment, LOCAL),
        Mnemonic::Ltr => with_selector(decoded, instruction, load_system_segment, TASK),
        Mnemonic::Verr => with_selector(decoded, instruction, inspect_selector, VERR),
        Mnemonic::Verw => with_selector(decoded, instruction, inspect_selector, VERW),
        Mnemonic::Lar | Mnemonic::Lsl => {
            let detail = if instruction.mnemonic() == Mnemonic::Lar { LAR } else { LSL };
            let op = with_selector(decoded, instruction, inspect_selector, detail);
            op.value.set(instruction.op0_register().size() as u64);
            Op { to: place_of(instruction.op0_register()), ..op }
        }
        Mnemonic::Lss | Mnemonic::Lfs | Mnemonic::Lgs => {
            let number = match instruction.mnemonic() {
                Mnemonic::Lss => SS,
                Mnemonic::Lfs => FS,
                _ => GS,
            };
            let op = decoded.op(instruction, load_far_pointer);
            op.value.set(instruction.op0_register().size() as u64);
            Op { detail: number as u8, to: place_of(instruction.op0_register()), ..op }
        }
        Mnemonic::Push | Mnemonic::Pop => {
            let number = segment_number(instruction.op0_register())?;
            let handler: Handler = if instruction.mnemonic() == Mnemonic::Push { push_segment } else { pop_segment };
            let op = decoded.op(instruction, handler);
            op.value.set(u64::from(instruction.stack_pointer_increment().unsigned_abs()));
            Op { detail: number, ..op }
        }
        Mnemonic::Mov => {
            let (to, from) = (instruction.op0_register(), instruction.op1_register());
            if instruction.op0_kind() == OpKind::Register && to.is_segment_register() {
                with_selector(decoded, instruction, load_segment, segment_number(to)?)
            } else {
                stored(decoded, instruction, segment_number(from)?)
            }
        }
        _ => return None,
    };
    decoded.push(op);
    Some(())
}

/// Decodes far branches, which end a block.
fn decode_block_end(decoded: &mut Decoded, instruction: &Instruction) -> Option<Op> {
    let (handler, size, value): (Handler, u8, u64) = match instruction.code() {
        Code::Iretw => (interrupt_return, 0, 2),
        Code::Iretd => (interrupt_return, 0, 4),
        Code::Iretq => (interrupt_return, 0, 8),
        Code::Retfw => (far_return, 2, 0),
        Code::Retfd => (far_return, 4, 0),
        Code::Retfq => (far_return, 8, 0),
        Code::Retfw_imm16 => (far_return, 2, u64::from(instruction.immediate16())),
        Code::Retfd_imm16 => (far_return, 4, u64::from(instruction.immediate16())),
        Code::Retfq_imm16 => (far_return, 8, u64::from(instruction.immediate16())),
        Code::Jmp_m1616 => (far_branch, 0, 2),
        Code::Jmp_m1632 => (far_branch, 0, 4),
        Code::Jmp_m1664 => (far_branch, 0, 8),
        Code::Call_m1616 => (far_branch, 1, 2),
        Code::Call_m1632 => (far_branch, 1, 4),
        Code::Call_m1664 => (far_branch, 1, 8),
        _ => return None,
    };
    let op = decoded.op(instruction, handler);
    op.value.set(value);
    Some(Op { detail: size, ..op })
}

/// Builds an operation whose last operand is a selector in a register or memory.
pub(crate) fn with_selector(decoded: &mut Decoded, instruction: &Instruction, handler: Handler, detail: u8) -> Op {
    let last = instruction.op_count() - 1;
    let from = if instruction.op_kind(last) == OpKind::Register { place_of(instruction.op_register(last)) } else { Reg::ZERO };
    let op = decoded.op(instruction, handler);
    Op { detail, from, ..op }
}

/// Builds an operation that stores a selector in its first operand.
fn stored(decoded: &mut Decoded, instruction: &Instruction, detail: u8) -> Op {
    let op = decoded.op(instruction, store_selector);
    if instruction.op0_kind() == OpKind::Register {
        op.value.set(instruction.op0_register().size() as u64);
        return Op { detail, to: place_of(instruction.op0_register()), ..op };
    }
    Op { detail, ..op }
}

fn segment_number(register: Register) -> Option<u8> {
    register.is_segment_register().then(|| register.number() as u8)
}
