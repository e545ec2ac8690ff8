//! Two-operand SSE instructions, and helpers shared by all SIMD families.

use iced_x86::{Instruction, Mnemonic, OpKind, Register};

use crate::cpu::decode::{Decoded, bare, place_of};
use crate::cpu::{Cpu, Event, Exception};
use crate::sys::code::{At, Handler, Op};
use crate::sys::regs::Reg;
use crate::sys::vector::{self, Pair, Vector, pairs, vector, words};

/// The CR0 and CR4 bits that control whether SSE is available and how its exceptions are reported.
const EMULATE: u64 = 1 << 2;
const SWITCHED: u64 = 1 << 3;
const OSFXSR: u64 = 1 << 9;
const OSXMMEXCPT: u64 = 1 << 10;

impl Cpu {
    /// Reads up to 8 bytes. With `QUICK`, a TLB miss returns `None` without recording an event, and the caller retries through
    /// [`slowly`].
    #[inline(always)]
    pub(crate) fn read<const SIZE: u8, const QUICK: bool>(&mut self, at: u64) -> Option<u64> {
        if QUICK { self.tlb.find::<SIZE, false>(at).map(|place| place.read::<SIZE>()) } else { self.load::<SIZE>(at) }
    }

    /// Writes `SIZE` bytes, at most 8, to guest memory.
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

    /// Raises an unmasked SIMD exception from the last computation, if any. Call this if
    /// [`has_unmasked_exceptions`](crate::sys::float::Fx::has_unmasked_exceptions), and discard the result on `None`.
    #[cold]
    #[inline(never)]
    pub(crate) fn collect_exceptions(&mut self) -> Option<()> {
        if !self.fx.collect_exceptions() {
            return Some(());
        }
        let has_exceptions = self.system.cr4 & OSXMMEXCPT != 0;
        self.stop(Event::Raise(if has_exceptions { Exception::Simd } else { Exception::Undefined }))
    }

    /// Raises #UD or #NM if SSE is unavailable.
    pub(crate) fn check_vectors(&mut self) -> Option<()> {
        if self.system.cr0 & EMULATE != 0 || self.system.cr4 & OSFXSR == 0 {
            return self.stop(Event::Raise(Exception::Undefined));
        }
        self.check_switched()
    }

    /// Raises #NM if CR0.TS is set.
    pub(crate) fn check_switched(&mut self) -> Option<()> {
        if self.system.cr0 & SWITCHED != 0 { self.stop(Event::Raise(Exception::DeviceNotAvailable)) } else { Some(()) }
    }
}

/// Checks that SSE is enabled, once per block. Only block-ending instructions can change the relevant bits.
fn check(cpu: &mut Cpu, op: At) {
    if cpu.system.cr0 & (EMULATE | SWITCHED) == 0 && cpu.system.cr4 & OSFXSR != 0 {
        return op.next().run(cpu);
    }
    slowly(cpu, op, |cpu, _| cpu.check_vectors());
}

/// Runs a handler's slow path out of line, so that the handler needs no stack frame.
#[cold]
#[inline(never)]
pub(crate) fn slowly(cpu: &mut Cpu, op: At, body: fn(&mut Cpu, At) -> Option<()>) {
    if body(cpu, op).is_none() {
        return cpu.leave_at(op);
    }
    op.next().run(cpu);
}

/// Value of `SOURCE` for a register operand. Other values are a memory size: 16 (aligned), or fewer bytes (zero-extended).
pub(crate) const REGISTER: u8 = 0;

#[inline(always)]
pub(crate) fn second<const SOURCE: u8, const QUICK: bool>(cpu: &mut Cpu, op: At) -> Option<Vector> {
    match SOURCE {
        REGISTER => Some(cpu.fx.vector(op.from)),
        16 => cpu.read_aligned::<QUICK>(cpu.address(op)),
        _ => Some(vector([cpu.read::<SOURCE, QUICK>(cpu.address(op))?, 0])),
    }
}

/// Defines SSE handlers whose body first runs with `QUICK` set (TLB hits only), and runs again on the slow path if that fails.
/// The `if` expression says whether the body can raise floating-point exceptions; if so, the body may change only the first
/// operand or the flags.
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
            if $floats && cpu.fx.has_unmasked_exceptions() {
                return $crate::cpu::exec::vector::with_unmasked_exceptions(cpu, op, body::<$($type,)? $($parameter,)+ false>);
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

/// Runs a computation with unmasked SIMD exceptions. Restores the destination if one is raised.
#[cold]
pub(crate) fn with_unmasked_exceptions(cpu: &mut Cpu, op: At, compute: fn(&mut Cpu, At) -> Option<()>) {
    #[inline(never)]
    fn body(cpu: &mut Cpu, op: At, compute: fn(&mut Cpu, At) -> Option<()>) -> Option<()> {
        // Save the destination. `op.to` may name an XMM or a general-purpose register and is a valid offset for both, so save
        // both.
        let before = (cpu.fx.vector(op.to), cpu.regs.get::<8>(op.to), cpu.flags);
        compute(cpu, op)?;
        let settled = cpu.collect_exceptions();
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

/// Executes a vector shift by an immediate, using the host instruction that takes the count in a register.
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

/// Maps a register to its `Reg`: a byte offset for XMM and general-purpose registers, the register number for MMX.
pub(crate) fn register(register: Register) -> Reg {
    let number = register.number() as u8;
    match register {
        register if register.is_xmm() => Reg(number * 16),
        register if register.is_mm() => Reg(number),
        register => place_of(register),
    }
}

/// Builds an SSE operation from its first two operands. Adds the check that SSE is enabled if the block lacks it.
pub(crate) fn operands(decoded: &mut Decoded, instruction: &Instruction, handler: Handler) -> Op {
    if !decoded.has_vectors {
        decoded.has_vectors = true;
        decoded.push(bare(instruction, check));
    }
    placed(decoded, instruction, handler)
}

/// Builds an operation from the registers of its first two operands.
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
