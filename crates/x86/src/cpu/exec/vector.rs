//! Vector instructions that make one operand of two, and what all families of them share.

use iced_x86::{Instruction, Mnemonic, OpKind, Register};

use crate::cpu::decode::{Decoded, bare, place_of};
use crate::cpu::{Cpu, Event, Exception};
use crate::sys::code::{At, Handler, Op};
use crate::sys::regs::Reg;
use crate::sys::vector::{self, Pair, Vector, pairs, vector, words};

/// Bits of CR0 and CR4.
const EMULATE: u64 = 1 << 2;
const SWITCHED: u64 = 1 << 3;
const HAS_VECTORS: u64 = 1 << 9;
const HAS_EXCEPTIONS: u64 = 1 << 10;

impl Cpu {
    /// Reads up to 8 bytes. `QUICK`: only where the cache of translations leads; otherwise nothing is noted, and the same is to be
    /// done again by [`slowly`].
    #[inline(always)]
    pub(crate) fn read<const SIZE: u8, const QUICK: bool>(&mut self, at: u64) -> Option<u64> {
        if QUICK { self.tlb.find::<SIZE, false>(at).map(|place| place.read::<SIZE>()) } else { self.load::<SIZE>(at) }
    }

    /// Writes up to 8 bytes.
    #[inline(always)]
    pub(crate) fn write<const SIZE: u8, const QUICK: bool>(&mut self, op: At, at: u64, value: u64) -> Option<()> {
        if QUICK {
            self.tlb.find::<SIZE, true>(at).map(|place| place.write::<SIZE>(value))
        } else {
            self.store::<SIZE>(op, at, value)
        }
    }

    /// Reads 16 bytes.
    #[inline(always)]
    pub(crate) fn read_vector<const QUICK: bool>(&mut self, at: u64) -> Option<Vector> {
        match self.tlb.find::<16, false>(at) {
            Some(place) => Some(place.read_vector()),
            None if QUICK => None,
            None => self.load_wide(at).map(vector),
        }
    }

    /// Reads 16 bytes, which must be aligned.
    #[inline(always)]
    pub(crate) fn read_aligned<const QUICK: bool>(&mut self, at: u64) -> Option<Vector> {
        match at & 15 {
            0 => self.read_vector::<QUICK>(at),
            _ if QUICK => None,
            _ => self.misaligned(),
        }
    }

    /// Writes 16 bytes, all or none.
    #[inline(always)]
    pub(crate) fn write_vector<const QUICK: bool>(&mut self, op: At, at: u64, value: Vector) -> Option<()> {
        match self.tlb.find::<16, true>(at) {
            Some(place) => {
                place.write_vector(value);
                Some(())
            }
            None if QUICK => None,
            None => self.store_wide(op, at, words(value)),
        }
    }

    #[cold]
    pub(crate) fn misaligned<T>(&mut self) -> Option<T> {
        self.stop(Event::Raise(Exception::General(0)))
    }

    /// To be asked after a computation if [`is_strict`](crate::sys::float::Fx::is_strict): without an answer its result is not kept.
    #[cold]
    #[inline(never)]
    pub(crate) fn settle(&mut self) -> Option<()> {
        if !self.fx.settle() {
            return Some(());
        }
        let has_exceptions = self.system.cr4 & HAS_EXCEPTIONS != 0;
        self.stop(Event::Raise(if has_exceptions { Exception::Simd } else { Exception::Undefined }))
    }

    /// Whether vector registers may be used.
    pub(crate) fn check_vectors(&mut self) -> Option<()> {
        if self.system.cr0 & EMULATE != 0 || self.system.cr4 & HAS_VECTORS == 0 {
            return self.stop(Event::Raise(Exception::Undefined));
        }
        self.check_switched()
    }

    /// Whether the registers are those of the running task.
    pub(crate) fn check_switched(&mut self) -> Option<()> {
        if self.system.cr0 & SWITCHED != 0 { self.stop(Event::Raise(Exception::NoFloat)) } else { Some(()) }
    }
}

/// Before the first vector instruction of a block: what it looks at is changed by instructions that end blocks.
fn check(cpu: &mut Cpu, op: At) {
    if cpu.system.cr0 & (EMULATE | SWITCHED) == 0 && cpu.system.cr4 & HAS_VECTORS != 0 {
        return op.next().run(cpu);
    }
    slowly(cpu, op, |cpu, _| cpu.check_vectors());
}

/// What a handler leaves to a function of its own, so that it needs no stack itself.
#[cold]
#[inline(never)]
pub(crate) fn slowly(cpu: &mut Cpu, op: At, body: fn(&mut Cpu, At) -> Option<()>) {
    if body(cpu, op).is_none() {
        return cpu.leave_at(op);
    }
    op.next().run(cpu);
}

/// Where the second operand is: a register, 16 aligned bytes, or fewer, whose rest is zero.
pub(crate) const REGISTER: u8 = 0;

#[inline(always)]
pub(crate) fn second<const SOURCE: u8, const QUICK: bool>(cpu: &mut Cpu, op: At) -> Option<Vector> {
    match SOURCE {
        REGISTER => Some(cpu.fx.vector(op.from)),
        16 => cpu.read_aligned::<QUICK>(cpu.address(op)),
        _ => Some(vector([cpu.read::<SOURCE, QUICK>(cpu.address(op))?, 0])),
    }
}

/// A handler whose body is tried with `QUICK` first. If it may raise floating-point exceptions, which `if` says, it changes the
/// operation's first operand, or the flags, and nothing else.
macro_rules! computation {
    ($($(#[$attribute:meta])* fn $name:ident <$([$type:ident: $trait:ident])? $(const $parameter:ident: $kind:ty),+>
        ($cpu:ident, $op:ident) if $floats:expr; $body:block)*) => { $(
        $(#[$attribute])*
        fn $name<$($type: $trait,)? $(const $parameter: $kind),+>(cpu: &mut $crate::cpu::Cpu, op: $crate::sys::code::At) {
            #[inline(always)]
            fn body<$($type: $trait,)? $(const $parameter: $kind,)+ const QUICK: bool>(
                $cpu: &mut $crate::cpu::Cpu,
                $op: $crate::sys::code::At,
            ) -> Option<()> $body
            if $floats && cpu.fx.is_strict() {
                return $crate::cpu::exec::vector::strictly(cpu, op, body::<$($type,)? $($parameter,)+ false>);
            }
            if body::<$($type,)? $($parameter,)+ true>(cpu, op).is_none() {
                return $crate::cpu::exec::vector::slowly(cpu, op, body::<$($type,)? $($parameter,)+ false>);
            }
            op.next().run(cpu);
        }
    )* };
}
pub(crate) use computation;

computation! {
    fn pair<[I: Pair] const SOURCE: u8>(cpu, op) if I::FLOATS; {
        let b = second::<SOURCE, QUICK>(cpu, op)?;
        let result = I::apply(cpu.fx.vector(op.to), b);
        cpu.fx.set_vector(op.to, result);
        Some(())
    }
}

/// A computation for a guest that wants to hear of exceptions: after one there is no result.
#[cold]
pub(crate) fn strictly(cpu: &mut Cpu, op: At, compute: fn(&mut Cpu, At) -> Option<()>) {
    #[inline(never)]
    fn body(cpu: &mut Cpu, op: At, compute: fn(&mut Cpu, At) -> Option<()>) -> Option<()> {
        // The first operand is in one of the two, and the other has something at that place too.
        let before = (cpu.fx.vector(op.to), cpu.regs.get::<8>(op.to), cpu.flags);
        compute(cpu, op)?;
        let settled = cpu.settle();
        if settled.is_none() {
            cpu.fx.set_vector(op.to, before.0);
            cpu.regs.set::<8>(op.to, before.1);
            cpu.flags = before.2;
        }
        settled
    }
    if body(cpu, op, compute).is_none() {
        return cpu.leave_at(op);
    }
    op.next().run(cpu);
}

/// Shifts by a number are those by a register that has it.
fn shift<I: Pair>(cpu: &mut Cpu, op: At) {
    let result = I::apply(cpu.fx.vector(op.to), vector([op.value.get(), 0]));
    cpu.fx.set_vector(op.to, result);
    op.next().run(cpu);
}

/// PSLLDQ and PSRLDQ, by `value` bits.
fn shift_whole<const RIGHT: bool>(cpu: &mut Cpu, op: At) {
    let [low, high] = words(cpu.fx.vector(op.to));
    let whole = u128::from(high) << 64 | u128::from(low);
    let by = op.value.get() as u32;
    let whole = if RIGHT { whole.checked_shr(by) } else { whole.checked_shl(by) }.unwrap_or(0);
    cpu.fx.set_vector(op.to, vector([whole as u64, (whole >> 64) as u64]));
    op.next().run(cpu);
}

macro_rules! pick {
    ($($floats:literal $size:literal { $($name:ident)* })*) => {
        fn pair_of(mnemonic: Mnemonic, in_memory: bool) -> Option<Handler> {
            Some(match (mnemonic, in_memory) {
                $($(
                    (Mnemonic::$name, false) => pair::<vector::$name, REGISTER>,
                    (Mnemonic::$name, true) => pair::<vector::$name, $size>,
                )*)*
                _ => return None,
            })
        }
    };
}
pairs!(pick);

fn shift_of(mnemonic: Mnemonic) -> Option<Handler> {
    Some(match mnemonic {
        Mnemonic::Psllw => shift::<vector::Psllw>,
        Mnemonic::Pslld => shift::<vector::Pslld>,
        Mnemonic::Psllq => shift::<vector::Psllq>,
        Mnemonic::Psrlw => shift::<vector::Psrlw>,
        Mnemonic::Psrld => shift::<vector::Psrld>,
        Mnemonic::Psrlq => shift::<vector::Psrlq>,
        Mnemonic::Psraw => shift::<vector::Psraw>,
        Mnemonic::Psrad => shift::<vector::Psrad>,
        Mnemonic::Pslldq => shift_whole::<false>,
        Mnemonic::Psrldq => shift_whole::<true>,
        _ => return None,
    })
}

/// Where an XMM register is among those, the number of an MMX register, and where others are.
pub(crate) fn register(register: Register) -> Reg {
    let number = register.number() as u8;
    match register {
        register if register.is_xmm() => Reg(number * 16),
        register if register.is_mm() => Reg(number),
        register => place_of(register),
    }
}

/// An operation on vectors with the registers of its first two operands, and a look whether vectors may be used before it.
pub(crate) fn operands(decoded: &mut Decoded, instruction: &Instruction, handler: Handler) -> Op {
    if !decoded.has_vectors {
        decoded.has_vectors = true;
        decoded.push(bare(instruction, check));
    }
    placed(decoded, instruction, handler)
}

/// An operation with the registers of its first two operands.
pub(crate) fn placed(decoded: &mut Decoded, instruction: &Instruction, handler: Handler) -> Op {
    let op = decoded.op(instruction, handler);
    let place = |n| if instruction.op_kind(n) == OpKind::Register { register(instruction.op_register(n)) } else { Reg::ZERO };
    let from = if instruction.op_count() > 1 { place(1) } else { Reg::ZERO };
    Op { to: place(0), from, ..op }
}

pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    let mnemonic = instruction.mnemonic();
    let last = instruction.op_count().checked_sub(1)?;
    let op = if instruction.op_kind(last) == OpKind::Immediate8 {
        let op = operands(decoded, instruction, shift_of(mnemonic)?);
        let is_whole = matches!(mnemonic, Mnemonic::Pslldq | Mnemonic::Psrldq);
        op.value.set(u64::from(instruction.immediate8()) * if is_whole { 8 } else { 1 });
        op
    } else {
        operands(decoded, instruction, pair_of(mnemonic, instruction.op_kind(last) == OpKind::Memory)?)
    };
    decoded.push(op);
    Some(())
}
