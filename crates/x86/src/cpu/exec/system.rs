//! System instructions: RFLAGS, port I/O, control registers, MSRs, descriptor tables and system calls.

use iced_x86::{Instruction, Mnemonic, OpKind};

use super::rare;
use super::segments::with_selector;
use crate::cpu::decode::{Decoded, place_of};
use crate::cpu::interrupts::stack_segment;
use crate::cpu::system::{CS, SS};
use crate::cpu::watch::{WatchKind, cause};
use crate::cpu::{Cpu, Event, Exception};
use crate::instructions::rflags;
use crate::state::{Segment, Table};
use crate::sys::code::{At, Handler, Op};
use crate::sys::regs::Reg;

/// Defines handlers for instructions that change CPU state and therefore end their block. The body returns the next RIP.
macro_rules! block_ending {
    ($($(#[$attribute:meta])* fn $name:ident ($cpu:ident, $op:ident) $body:block)*) => { $(
        $(#[$attribute])*
        fn $name(cpu: &mut Cpu, op: At) {
            #[inline(never)]
            fn body($cpu: &mut Cpu, $op: At) -> Option<u64> $body
            match body(cpu, op) {
                Some(rip) if cpu.system.is_single_stepping() => {
                    cpu.budget -= i32::from(op.count);
                    cpu.rip = rip;
                }
                Some(rip) => cpu.continue_at(op.count, rip),
                None => cpu.leave_at(op),
            }
        }
    )* };
}
pub(crate) use block_ending;

impl Cpu {
    pub(crate) fn privileged(&mut self) -> Option<()> {
        if self.system.privilege == 0 { Some(()) } else { self.stop(Event::Raise(Exception::General(0))) }
    }

    pub(crate) fn raise_gp<T>(&mut self) -> Option<T> {
        self.stop(Event::Raise(Exception::General(0)))
    }

    /// Raises #GP unless IOPL or the TSS I/O permission bitmap allows access to these ports.
    pub(crate) fn check_port(&mut self, port: u16, size: u8) -> Option<()> {
        if self.system.may_use_ports() {
            return Some(());
        }
        let task = self.system.task;
        let privilege = self.system.privilege;
        self.set_privilege(0);
        let map = self.load::<2>(task.base.wrapping_add(0x66)).and_then(|map| {
            let at = map + u64::from(port / 8);
            if at + 1 > u64::from(task.limit) { Some(u64::MAX) } else { self.load::<2>(task.base.wrapping_add(at)) }
        });
        self.set_privilege(privilege);
        let denied = map? >> (port % 8) & ((1 << size) - 1) != 0;
        if denied { self.raise_gp() } else { Some(()) }
    }
}

rare! {
    fn set_direction(cpu, op) {
        cpu.system.rflags = cpu.system.rflags & !rflags::DIRECTION | op.value.get();
        Some(())
    }
    /// CLC, STC or CMC, selected by `value`.
    fn set_carry(cpu, op) {
        let carry = if op.value.get() == 2 { !cpu.flags.carry() } else { op.value.get() == 1 };
        cpu.flags = cpu.flags.with_carry(carry);
        Some(())
    }
    fn disable_interrupts(cpu, _op) {
        if !cpu.system.may_use_ports() {
            return cpu.raise_gp();
        }
        cpu.system.rflags &= !rflags::INTERRUPTS;
        cpu.update_attention_mask();
        Some(())
    }
    /// STI. The interrupt shadow is implicit: the next instruction is in the same block, and interrupts are taken only between
    /// blocks.
    fn enable_interrupts(cpu, _op) {
        if !cpu.system.may_use_ports() {
            return cpu.raise_gp();
        }
        cpu.system.rflags |= rflags::INTERRUPTS;
        cpu.update_attention_mask();
        Some(())
    }
    fn push_flags<const SIZE: u8>(cpu, op) {
        let at = cpu.regs.get::<8>(Reg::RSP).wrapping_sub(u64::from(SIZE));
        let flags = cpu.rflags() & !rflags::RESUME;
        cpu.store::<SIZE>(op, at, flags)?;
        cpu.regs.set::<8>(Reg::RSP, at);
        Some(())
    }
    /// IN. The port is in register `from` or immediate `value`, and `detail` is the size.
    fn input(cpu, op) {
        let port = cpu.regs.get::<2>(op.from) as u16 | op.value.get() as u16;
        let value = cpu.read_port(port, op.detail)?;
        match op.detail {
            1 => cpu.regs.set::<1>(Reg::RAX, value),
            2 => cpu.regs.set::<2>(Reg::RAX, value),
            _ => cpu.regs.set::<4>(Reg::RAX, value),
        }
        Some(())
    }
    fn output(cpu, op) {
        let port = cpu.regs.get::<2>(op.to) as u16 | op.value.get() as u16;
        let value = cpu.regs.get::<4>(Reg::RAX);
        cpu.write_port(port, value, op.detail)
    }
    fn read_counter(cpu, op) {
        if cpu.system.cr4 & 4 != 0 && cpu.system.privilege != 0 {
            return cpu.raise_gp();
        }
        let tsc = cpu.tsc();
        cpu.regs.set::<4>(Reg::RAX, tsc);
        cpu.regs.set::<4>(Reg::RDX, tsc >> 32);
        if op.detail == 1 {
            cpu.regs.set::<4>(Reg::RCX, cpu.system.tsc_aux);
        }
        Some(())
    }
    fn identify(cpu, _op) {
        let (leaf, subleaf) = (cpu.regs.get::<4>(Reg::RAX) as u32, cpu.regs.get::<4>(Reg::RCX) as u32);
        let answer = cpu.cpuid(leaf, subleaf);
        for (reg, value) in [Reg::RAX, Reg::RBX, Reg::RCX, Reg::RDX].into_iter().zip(answer) {
            cpu.regs.set::<4>(reg, u64::from(value));
        }
        Some(())
    }
    fn read_msr(cpu, _op) {
        cpu.privileged()?;
        let Some(value) = cpu.read_msr(cpu.regs.get::<4>(Reg::RCX) as u32) else { return cpu.raise_gp() };
        cpu.regs.set::<4>(Reg::RAX, value);
        cpu.regs.set::<4>(Reg::RDX, value >> 32);
        Some(())
    }
    /// MOV from a control or debug register, whose number is in `detail`.
    fn read_control(cpu, op) {
        cpu.privileged()?;
        let value = match op.detail {
            0 => cpu.system.cr0,
            2 => cpu.system.cr2,
            3 => cpu.system.cr3,
            4 => cpu.system.cr4,
            _ => u64::from(cpu.socket.cr8()),
        };
        cpu.regs.set::<8>(op.to, value);
        Some(())
    }
    fn read_debug(cpu, op) {
        let value = cpu.read_debug(op.detail)?;
        cpu.regs.set::<8>(op.to, value);
        Some(())
    }
    /// Stores the GDT register (SGDT), or the IDT register (SIDT) if `INTERRUPTS`. The next handler executes LGDT and LIDT.
    fn store_table<const INTERRUPTS: bool>(cpu, op) {
        let table = if INTERRUPTS { cpu.system.idt } else { cpu.system.gdt };
        let at = cpu.address(op);
        cpu.check_writable(at, 10)?;
        // Check that the base is 4-byte aligned before writing the limit.
        cpu.watch.alignment = Some(4);
        cpu.watch_access(WatchKind::Write, at.wrapping_add(2), 8)?;
        cpu.store::<2>(op, at, u64::from(table.limit))?;
        cpu.store::<8>(op, at.wrapping_add(2), table.base)
    }
    fn load_table<const INTERRUPTS: bool>(cpu, op) {
        cpu.privileged()?;
        let at = cpu.address(op);
        let table = Table { limit: cpu.load::<2>(at)? as u16, base: cpu.load::<8>(at.wrapping_add(2))? };
        if INTERRUPTS { cpu.system.idt = table } else { cpu.system.gdt = table }
        Some(())
    }
    fn swap_gs(cpu, _op) {
        cpu.privileged()?;
        let user = cpu.regs.get::<8>(Reg::GS);
        cpu.regs.set::<8>(Reg::GS, cpu.system.kernel_gs);
        cpu.system.kernel_gs = user;
        Some(())
    }
    /// WBINVD and INVD only check the privilege level: the caches belong to the host.
    fn flush_caches(cpu, _op) {
        cpu.privileged()
    }
    fn flush_line(cpu, op) {
        cpu.load::<1>(cpu.address(op)).map(drop)
    }
    fn always_gp(cpu, _op) {
        cpu.raise_gp()
    }
}

block_ending! {
    /// STI as the last instruction of a block. Sets the interrupt shadow explicitly.
    fn enable_interrupts_alone(cpu, op) {
        if !cpu.system.may_use_ports() {
            return cpu.raise_gp();
        }
        cpu.has_shadow = !cpu.system.takes_interrupts();
        cpu.system.rflags |= rflags::INTERRUPTS;
        cpu.update_attention_mask();
        cpu.budget = 0;
        Some(cpu.after(op))
    }
    fn pop_flags(cpu, op) {
        let size = op.value.get();
        let at = cpu.regs.get::<8>(Reg::RSP);
        let value = if size == 2 { cpu.load::<2>(at)? | cpu.rflags() & !0xFFFF } else { cpu.load::<8>(at)? };
        let mut may_change = rflags::KEPT & !rflags::RESUME;
        if cpu.system.privilege != 0 {
            may_change &= !rflags::IOPL;
        }
        if !cpu.system.may_use_ports() {
            may_change &= !rflags::INTERRUPTS;
        }
        let old = cpu.system.rflags;
        cpu.regs.set::<8>(Reg::RSP, at.wrapping_add(size));
        cpu.set_rflags(value & !rflags::KEPT | value & may_change | old & !may_change & !rflags::RESUME);
        Some(cpu.after(op))
    }
    fn write_msr(cpu, op) {
        cpu.privileged()?;
        let value = cpu.regs.get::<4>(Reg::RAX) | cpu.regs.get::<4>(Reg::RDX) << 32;
        if cpu.write_msr(cpu.regs.get::<4>(Reg::RCX) as u32, value).is_none() {
            // Raise #GP, unless the write is waiting for a page and will be retried.
            return if cpu.event == Event::None { cpu.raise_gp() } else { None };
        }
        if cpu.clock_page.is_some() {
            // The run loop must write the kvmclock page before the guest reads it.
            cpu.budget = 0;
        }
        Some(cpu.after(op))
    }
    fn write_control(cpu, op) {
        cpu.privileged()?;
        let value = cpu.regs.get::<8>(op.from);
        let taken = match op.detail {
            0 => cpu.set_cr0(value),
            2 => {
                cpu.system.cr2 = value;
                Some(())
            }
            3 => cpu.set_cr3(value),
            4 => cpu.set_cr4(value),
            _ => (value < 16).then(|| cpu.socket.set_cr8(value as u8)),
        };
        if taken.is_none() {
            return cpu.raise_gp();
        }
        Some(cpu.after(op))
    }
    fn write_debug(cpu, op) {
        cpu.write_debug(op.detail, cpu.regs.get::<8>(op.from))?;
        Some(cpu.after(op))
    }
    /// CLTS, and LMSW, whose operand is the register `from` or memory.
    fn change_status(cpu, op) {
        cpu.privileged()?;
        let value = if op.detail == 0 {
            cpu.system.cr0 & !8
        } else {
            let status = u64::from(cpu.selector_operand(op)?);
            // LMSW cannot clear CR0.PE.
            cpu.system.cr0 & !0xE | status & 0xF | 1
        };
        cpu.system.cr0 = value;
        Some(cpu.after(op))
    }
    fn flush_page(cpu, op) {
        cpu.privileged()?;
        cpu.flush_page(cpu.address(op));
        Some(cpu.after(op))
    }
    fn syscall(cpu, op) {
        if !cpu.system.has_syscall() {
            return cpu.stop(Event::Raise(Exception::Undefined));
        }
        let (back, flags) = (cpu.after(op), cpu.rflags());
        cpu.regs.set::<8>(Reg::RCX, back);
        cpu.regs.set::<8>(Reg::R11, flags & !rflags::RESUME);
        let selector = (cpu.system.star >> 32) as u16 & !3;
        cpu.system.segments[CS] = Segment { selector, base: 0, limit: 0xFFFF_FFFF, attributes: 0xA09B };
        cpu.system.segments[SS] = Segment { selector: selector.wrapping_add(8), ..stack_segment(0) };
        cpu.set_privilege(0);
        cpu.set_rflags(flags & !cpu.system.flag_mask & !rflags::RESUME);
        // For SYSCALL, the new TF decides whether to single-step. Kernels mask TF, so they are not stepped.
        if cpu.system.rflags & rflags::TRAP == 0 {
            cpu.watch.causes &= !cause::STEP;
        }
        Some(cpu.system.long_target)
    }
    fn sysret(cpu, op) {
        if !cpu.system.has_syscall() {
            return cpu.stop(Event::Raise(Exception::Undefined));
        }
        cpu.privileged()?;
        let rip = cpu.regs.get::<8>(Reg::RCX);
        if op.detail != 1 {
            return cpu.stop(Event::Unimplemented(op.start));
        }
        if (rip as i64) << 16 >> 16 != rip as i64 {
            return cpu.raise_gp();
        }
        let selector = (cpu.system.star >> 48) as u16;
        cpu.system.segments[CS] =
            Segment { selector: selector.wrapping_add(16) | 3, base: 0, limit: 0xFFFF_FFFF, attributes: 0xA0FB };
        cpu.system.segments[SS] = Segment { selector: selector.wrapping_add(8) | 3, ..stack_segment(3) };
        cpu.set_privilege(3);
        let flags = cpu.regs.get::<8>(Reg::R11);
        cpu.set_rflags(flags & !rflags::RESUME);
        Some(rip)
    }
}

/// Executes HLT, which halts the CPU until an interrupt arrives.
fn halt(cpu: &mut Cpu, op: At) {
    if cpu.privileged().is_none() {
        return cpu.leave_at(op);
    }
    cpu.budget -= i32::from(op.count);
    cpu.rip = cpu.after(op);
    cpu.event = Event::Halt;
}

/// INT and INT3: `value` is the vector.
fn interrupt(cpu: &mut Cpu, op: At) {
    cpu.budget -= i32::from(op.count);
    cpu.event = Event::Interrupt { vector: op.value.get() as u8, length: op.length };
    cpu.leave_at(op);
}

/// INT1: raises #DB like a hardware breakpoint, without checking the gate's DPL.
fn breakpoint(cpu: &mut Cpu, op: At) {
    cpu.budget -= i32::from(op.count);
    cpu.event = Event::Raise(Exception::Debug);
    cpu.rip = cpu.after(op);
}

pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    if let Some((op, value)) = decode_block_end(decoded, instruction) {
        if let Some(value) = value {
            op.value.set(value);
        }
        decoded.end_with(op);
        return Some(());
    }
    let plain = |decoded: &mut Decoded, handler: Handler, value: u64, detail: u8| {
        let op = decoded.op(instruction, handler);
        op.value.set(value);
        Op { detail, ..op }
    };
    let op = match instruction.mnemonic() {
        Mnemonic::Cld => plain(decoded, set_direction, 0, 0),
        Mnemonic::Std => plain(decoded, set_direction, rflags::DIRECTION, 0),
        Mnemonic::Clc => plain(decoded, set_carry, 0, 0),
        Mnemonic::Stc => plain(decoded, set_carry, 1, 0),
        Mnemonic::Cmc => plain(decoded, set_carry, 2, 0),
        Mnemonic::Cli => plain(decoded, disable_interrupts, 0, 0),
        Mnemonic::Sti => {
            decoded.shadow(enable_interrupts_alone);
            plain(decoded, enable_interrupts, 0, 0)
        }
        Mnemonic::Pushf => plain(decoded, push_flags::<2>, 0, 0),
        Mnemonic::Pushfq => plain(decoded, push_flags::<8>, 0, 0),
        Mnemonic::In => {
            let port = if instruction.op1_kind() == OpKind::Register {
                (Reg::RDX, 0)
            } else {
                (Reg::ZERO, u64::from(instruction.immediate8()))
            };
            let size = instruction.op0_register().size() as u8;
            Op { from: port.0, ..plain(decoded, input, port.1, size) }
        }
        Mnemonic::Out => {
            let port = if instruction.op0_kind() == OpKind::Register {
                (Reg::RDX, 0)
            } else {
                (Reg::ZERO, u64::from(instruction.immediate8()))
            };
            let size = instruction.op1_register().size() as u8;
            Op { to: port.0, ..plain(decoded, output, port.1, size) }
        }
        Mnemonic::Rdtsc => plain(decoded, read_counter, 0, 0),
        Mnemonic::Rdtscp => plain(decoded, read_counter, 0, 1),
        Mnemonic::Cpuid => plain(decoded, identify, 0, 0),
        Mnemonic::Rdmsr => plain(decoded, read_msr, 0, 0),
        Mnemonic::Rdpmc => plain(decoded, always_gp, 0, 0),
        Mnemonic::Mov => read_special(decoded, instruction),
        Mnemonic::Sgdt => plain(decoded, store_table::<false>, 0, 0),
        Mnemonic::Sidt => plain(decoded, store_table::<true>, 0, 0),
        Mnemonic::Lgdt => plain(decoded, load_table::<false>, 0, 0),
        Mnemonic::Lidt => plain(decoded, load_table::<true>, 0, 0),
        Mnemonic::Swapgs => plain(decoded, swap_gs, 0, 0),
        Mnemonic::Wbinvd | Mnemonic::Invd => plain(decoded, flush_caches, 0, 0),
        Mnemonic::Clflush => plain(decoded, flush_line, 0, 0),
        _ => return None,
    };
    decoded.push(op);
    Some(())
}

/// Decodes the system instructions that end a block. Returns the operation and, optionally, the number for its `value` field.
fn decode_block_end(decoded: &mut Decoded, instruction: &Instruction) -> Option<(Op, Option<u64>)> {
    let with = |decoded: &mut Decoded, handler: Handler, value: u64| Some((decoded.op(instruction, handler), Some(value)));
    match instruction.mnemonic() {
        Mnemonic::Hlt => with(decoded, halt, 0),
        Mnemonic::Int => with(decoded, interrupt, u64::from(instruction.immediate8())),
        Mnemonic::Int3 => with(decoded, interrupt, 3),
        Mnemonic::Int1 => with(decoded, breakpoint, 0),
        Mnemonic::Popf => with(decoded, pop_flags, 2),
        Mnemonic::Popfq => with(decoded, pop_flags, 8),
        Mnemonic::Wrmsr => with(decoded, write_msr, 0),
        Mnemonic::Clts => with(decoded, change_status, 0),
        Mnemonic::Lmsw => {
            let op = with_selector(decoded, instruction, change_status, 1);
            Some((op, None))
        }
        Mnemonic::Invlpg => with(decoded, flush_page, 0),
        Mnemonic::Syscall => with(decoded, syscall, 0),
        Mnemonic::Sysretq => {
            let op = decoded.op(instruction, sysret);
            Some((Op { detail: 1, ..op }, None))
        }
        Mnemonic::Sysret => with(decoded, sysret, 0),
        Mnemonic::Mov if instruction.op0_register().is_cr() || instruction.op0_register().is_dr() => {
            let op = decoded.op(instruction, if instruction.op0_register().is_cr() { write_control } else { write_debug });
            let detail = instruction.op0_register().number() as u8;
            Some((Op { detail, from: place_of(instruction.op1_register()), ..op }, None))
        }
        _ => None,
    }
}

/// MOV from a control or debug register.
fn read_special(decoded: &mut Decoded, instruction: &Instruction) -> Op {
    let (to, from) = (instruction.op0_register(), instruction.op1_register());
    let op = decoded.op(instruction, if from.is_cr() { read_control } else { read_debug });
    Op { detail: from.number() as u8, to: place_of(to), ..op }
}
