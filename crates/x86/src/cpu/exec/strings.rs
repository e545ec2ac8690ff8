//! MOVS, STOS, CMPS, SCAS, LODS, INS and OUTS.
//!
//! A REP instruction executes in chunks, and the registers record its progress after each. It then restarts until it is
//! complete, as on a CPU that takes an interrupt in between.

use iced_x86::{Instruction, Mnemonic, OpKind};

use super::{by_size, get};
use crate::cpu::Cpu;
use crate::cpu::decode::Decoded;
use crate::sys::alu;
use crate::sys::code::{At, Handler, Op};
use crate::sys::regs::Reg;

/// Flags in `detail`: the REP prefix, and whether addresses and count are 32 bits wide.
const REPEATED: u8 = 1;
const WHILE_UNEQUAL: u8 = 2;
const NARROW: u8 = 4;

/// Maximum chunk size in bytes. Bounds the work done before a kick is noticed.
const CHUNK_SIZE: u64 = 4096;

impl Cpu {
    /// Truncates RSI, RDI or RCX to the instruction's address size.
    fn narrow(op: At, value: u64) -> u64 {
        if op.detail & NARROW != 0 { value & 0xFFFF_FFFF } else { value }
    }

    fn string_register(&self, op: At, reg: Reg) -> u64 {
        Self::narrow(op, self.regs.get::<8>(reg))
    }

    fn advance(&mut self, op: At, reg: Reg, by: u64) {
        let value = self.regs.get::<8>(reg).wrapping_add(by);
        self.regs.set::<8>(reg, Self::narrow(op, value));
    }

    /// Returns the source address, including any segment base.
    fn source(&self, op: At) -> u64 {
        self.string_register(op, Reg::RSI).wrapping_add(self.regs.get::<8>(op.from))
    }

    fn step<const SIZE: u8>(&self) -> u64 {
        if self.system.is_downwards() { u64::from(SIZE).wrapping_neg() } else { u64::from(SIZE) }
    }

    /// Returns how many elements of a string instruction to process at once: at least one, and otherwise no more than fit
    /// before the next page boundary.
    fn chunk_len<const SIZE: u8>(&self, op: At, addresses: &[u64]) -> u64 {
        if op.detail & REPEATED == 0 {
            return 1;
        }
        let count = self.string_register(op, Reg::RCX);
        if self.system.is_downwards() || self.system.is_watched() {
            return 1;
        }
        let fits = addresses.iter().map(|at| (CHUNK_SIZE - (at & 0xFFF)) / u64::from(SIZE)).min().unwrap_or(1);
        fits.clamp(1, count.max(1))
    }

    /// For a REP instruction, subtracts `count` processed elements from RCX. Then repeats the instruction or goes on to the
    /// next.
    #[inline(always)]
    fn repeat(&mut self, op: At, count: u64, is_over: bool) {
        if op.detail & REPEATED != 0 {
            self.advance(op, Reg::RCX, count.wrapping_neg());
            if !is_over && self.string_register(op, Reg::RCX) != 0 {
                self.budget -= i32::try_from(count / 8 + 1).unwrap_or(i32::MAX);
                if self.budget >= 0 && self.attention.bits() & self.attention_mask == 0 && !self.depth.is_reached() {
                    return op.run(self);
                }
                self.resume_later();
                return self.leave_at(op);
            }
        }
        op.next().run(self);
    }

    #[inline(always)]
    fn has_nothing_to_repeat(&self, op: At) -> bool {
        op.detail & REPEATED != 0 && self.string_register(op, Reg::RCX) == 0
    }
}

fn copy<const SIZE: u8>(cpu: &mut Cpu, op: At) {
    if cpu.has_nothing_to_repeat(op) {
        return op.next().run(cpu);
    }
    let (from, to) = (cpu.source(op), cpu.string_register(op, Reg::RDI));
    let mut count = cpu.chunk_len::<SIZE>(op, &[from, to]);
    if count > 1 {
        let bytes = count * u64::from(SIZE);
        let source = get!(cpu, op, cpu.place_of(from, bytes, false));
        let target = get!(cpu, op, cpu.place_of(to, bytes, true));
        match (source, target) {
            (Some(source), Some(target)) => source.copy_to::<SIZE>(target, count as usize),
            _ => count = 1,
        }
    }
    if count == 1 {
        let value = get!(cpu, op, cpu.load::<SIZE>(from));
        get!(cpu, op, cpu.store::<SIZE>(op, to, value));
    }
    let step = cpu.step::<SIZE>().wrapping_mul(count);
    cpu.advance(op, Reg::RSI, step);
    cpu.advance(op, Reg::RDI, step);
    cpu.repeat(op, count, false);
}

fn fill<const SIZE: u8>(cpu: &mut Cpu, op: At) {
    if cpu.has_nothing_to_repeat(op) {
        return op.next().run(cpu);
    }
    let to = cpu.string_register(op, Reg::RDI);
    let value = cpu.regs.get::<SIZE>(Reg::RAX);
    let mut count = cpu.chunk_len::<SIZE>(op, &[to]);
    if count > 1 {
        match get!(cpu, op, cpu.place_of(to, count * u64::from(SIZE), true)) {
            Some(place) => place.fill::<SIZE>(value, count as usize),
            None => count = 1,
        }
    }
    if count == 1 {
        get!(cpu, op, cpu.store::<SIZE>(op, to, value));
    }
    cpu.advance(op, Reg::RDI, cpu.step::<SIZE>().wrapping_mul(count));
    cpu.repeat(op, count, false);
}

fn load<const SIZE: u8>(cpu: &mut Cpu, op: At) {
    if cpu.has_nothing_to_repeat(op) {
        return op.next().run(cpu);
    }
    let value = get!(cpu, op, cpu.load::<SIZE>(cpu.source(op)));
    cpu.regs.set::<SIZE>(Reg::RAX, value);
    cpu.advance(op, Reg::RSI, cpu.step::<SIZE>());
    cpu.repeat(op, 1, false);
}

/// CMPS if `BOTH`, otherwise SCAS.
fn compare<const BOTH: bool, const SIZE: u8>(cpu: &mut Cpu, op: At) {
    if cpu.has_nothing_to_repeat(op) {
        return op.next().run(cpu);
    }
    let b = get!(cpu, op, cpu.load::<SIZE>(cpu.string_register(op, Reg::RDI)));
    let a = if BOTH { get!(cpu, op, cpu.load::<SIZE>(cpu.source(op))) } else { cpu.regs.get::<SIZE>(Reg::RAX) };
    cpu.flags = alu::sub::<SIZE>(a, b).1;
    let step = cpu.step::<SIZE>();
    if BOTH {
        cpu.advance(op, Reg::RSI, step);
    }
    cpu.advance(op, Reg::RDI, step);
    let goes_on = (a == b) != (op.detail & WHILE_UNEQUAL != 0);
    cpu.repeat(op, 1, !goes_on);
}

/// Executes INS (port input to memory). Each element causes a separate exit to the device.
fn input<const SIZE: u8>(cpu: &mut Cpu, op: At) {
    let port = cpu.regs.get::<2>(Reg::RDX) as u16;
    get!(cpu, op, cpu.check_port(port, SIZE));
    if cpu.has_nothing_to_repeat(op) {
        return op.next().run(cpu);
    }
    let to = cpu.string_register(op, Reg::RDI);
    get!(cpu, op, cpu.check_writable(to, u64::from(SIZE)));
    let value = get!(cpu, op, cpu.read_port(port, SIZE));
    get!(cpu, op, cpu.store::<SIZE>(op, to, value));
    cpu.advance(op, Reg::RDI, cpu.step::<SIZE>());
    cpu.repeat(op, 1, false);
}

/// Executes OUTS (port output from memory).
fn output<const SIZE: u8>(cpu: &mut Cpu, op: At) {
    let port = cpu.regs.get::<2>(Reg::RDX) as u16;
    get!(cpu, op, cpu.check_port(port, SIZE));
    if cpu.has_nothing_to_repeat(op) {
        return op.next().run(cpu);
    }
    let value = get!(cpu, op, cpu.load::<SIZE>(cpu.source(op)));
    get!(cpu, op, cpu.write_port(port, value, SIZE));
    cpu.advance(op, Reg::RSI, cpu.step::<SIZE>());
    cpu.repeat(op, 1, false);
}

pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    let size = match instruction.mnemonic() {
        Mnemonic::Movsb
        | Mnemonic::Stosb
        | Mnemonic::Lodsb
        | Mnemonic::Cmpsb
        | Mnemonic::Scasb
        | Mnemonic::Insb
        | Mnemonic::Outsb => 1,
        Mnemonic::Movsw
        | Mnemonic::Stosw
        | Mnemonic::Lodsw
        | Mnemonic::Cmpsw
        | Mnemonic::Scasw
        | Mnemonic::Insw
        | Mnemonic::Outsw => 2,
        Mnemonic::Movsd if instruction.is_string_instruction() => 4,
        Mnemonic::Cmpsd if instruction.is_string_instruction() => 4,
        Mnemonic::Stosd | Mnemonic::Lodsd | Mnemonic::Scasd | Mnemonic::Insd | Mnemonic::Outsd => 4,
        Mnemonic::Movsq | Mnemonic::Stosq | Mnemonic::Lodsq | Mnemonic::Cmpsq | Mnemonic::Scasq => 8,
        _ => return None,
    };
    let handler: Handler = match instruction.mnemonic() {
        Mnemonic::Movsb | Mnemonic::Movsw | Mnemonic::Movsd | Mnemonic::Movsq => by_size!(size, copy;),
        Mnemonic::Stosb | Mnemonic::Stosw | Mnemonic::Stosd | Mnemonic::Stosq => by_size!(size, fill;),
        Mnemonic::Lodsb | Mnemonic::Lodsw | Mnemonic::Lodsd | Mnemonic::Lodsq => by_size!(size, load;),
        Mnemonic::Cmpsb | Mnemonic::Cmpsw | Mnemonic::Cmpsd | Mnemonic::Cmpsq => by_size!(size, compare, true;),
        Mnemonic::Scasb | Mnemonic::Scasw | Mnemonic::Scasd | Mnemonic::Scasq => by_size!(size, compare, false;),
        Mnemonic::Insb | Mnemonic::Insw | Mnemonic::Insd => by_size!(size, input;),
        _ => by_size!(size, output;),
    };
    let kinds = || (0..instruction.op_count()).map(|n| instruction.op_kind(n));
    let is_narrow = kinds().any(|kind| matches!(kind, OpKind::MemoryESEDI | OpKind::MemorySegESI | OpKind::MemorySegEDI));
    let repeated = match (instruction.has_rep_prefix(), instruction.has_repne_prefix()) {
        (_, true) => REPEATED | WHILE_UNEQUAL,
        (true, _) => REPEATED,
        _ => 0,
    };
    let segment = match instruction.memory_segment() {
        iced_x86::Register::FS => Reg::FS,
        iced_x86::Register::GS => Reg::GS,
        _ => Reg::ZERO,
    };
    let detail = repeated | if is_narrow { NARROW } else { 0 };
    let op = decoded.op(instruction, handler);
    decoded.push(Op { detail, from: segment, ..op });
    Some(())
}
