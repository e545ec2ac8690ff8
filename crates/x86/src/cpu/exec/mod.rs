//! Instruction handlers, by family. Each module has the handlers first, then the decoder that selects them.
//!
//! A handler does all its loads and stores before it changes a register, because an instruction that cannot complete (a fault,
//! a page that has not arrived, a device access) is restarted from the beginning.

pub(crate) mod arithmetic;
pub(crate) mod bits;
pub(crate) mod branch;
pub(crate) mod compare;
pub(crate) mod mmx;
pub(crate) mod moves;
pub(crate) mod runs;
pub(crate) mod scalar;
pub(crate) mod segments;
mod split_lock;
pub(crate) mod steps;
pub(crate) mod strings;
pub(crate) mod system;
pub(crate) mod v3;
pub(crate) mod vector;
pub(crate) mod vector_moves;
pub(crate) mod x87;

use crate::cpu::Cpu;
use crate::sys::code::At;

/// Unwraps the `Option` from a guest access. On `None`, returns to the run loop with RIP at the start of the instruction.
macro_rules! get {
    ($cpu:ident, $op:ident, $access:expr) => {
        match $access {
            Some(value) => value,
            None => return $cpu.leave_at($op),
        }
    };
}
pub(crate) use get;

/// Operand forms, destination first: R is a register, I an immediate, M memory.
pub(crate) const RR: u8 = 0;
pub(crate) const RI: u8 = 1;
pub(crate) const RM: u8 = 2;
pub(crate) const MR: u8 = 3;
pub(crate) const MI: u8 = 4;

/// Selects the instance of a generic handler for an operand size.
macro_rules! by_size {
    ($size:expr, $handler:ident $(, $before:tt)* ; $($after:tt),*) => {
        match $size {
            1 => $handler::<$($before,)* 1 $(, $after)*> as $crate::sys::code::Handler,
            2 => $handler::<$($before,)* 2 $(, $after)*>,
            4 => $handler::<$($before,)* 4 $(, $after)*>,
            _ => $handler::<$($before,)* 8 $(, $after)*>,
        }
    };
}
pub(crate) use by_size;

/// Selects the instance of a generic handler for an operand form and size.
macro_rules! by_kind {
    ($kind:expr, $size:expr, $handler:ident $(, $before:tt)*) => {
        match $kind {
            $crate::cpu::exec::RR => $crate::cpu::exec::by_size!($size, $handler $(, $before)*; 0),
            $crate::cpu::exec::RI => $crate::cpu::exec::by_size!($size, $handler $(, $before)*; 1),
            $crate::cpu::exec::RM => $crate::cpu::exec::by_size!($size, $handler $(, $before)*; 2),
            $crate::cpu::exec::MR => $crate::cpu::exec::by_size!($size, $handler $(, $before)*; 3),
            _ => $crate::cpu::exec::by_size!($size, $handler $(, $before)*; 4),
        }
    };
}
pub(crate) use by_kind;

/// Selects the instance of a generic handler for a condition code.
macro_rules! by_condition {
    ($condition:expr, $handler:ident $(, $after:tt)*) => {
        match $condition {
            0 => $handler::<0 $(, $after)*> as $crate::sys::code::Handler,
            1 => $handler::<1 $(, $after)*>,
            2 => $handler::<2 $(, $after)*>,
            3 => $handler::<3 $(, $after)*>,
            4 => $handler::<4 $(, $after)*>,
            5 => $handler::<5 $(, $after)*>,
            6 => $handler::<6 $(, $after)*>,
            7 => $handler::<7 $(, $after)*>,
            8 => $handler::<8 $(, $after)*>,
            9 => $handler::<9 $(, $after)*>,
            10 => $handler::<10 $(, $after)*>,
            11 => $handler::<11 $(, $after)*>,
            12 => $handler::<12 $(, $after)*>,
            13 => $handler::<13 $(, $after)*>,
            14 => $handler::<14 $(, $after)*>,
            _ => $handler::<15 $(, $after)*>,
        }
    };
}
pub(crate) use by_condition;

/// Defines handlers for instructions off the hot path. The body returns `None` if the instruction cannot complete. It is a
/// separate function, so that its stack frame is gone before the next operation runs.
macro_rules! rare {
    ($($(#[$attribute:meta])* fn $name:ident $(<$(const $parameter:ident: $type:ty),+>)? ($cpu:ident, $op:ident) $body:block)*) => { $(
        $(#[$attribute])*
        pub(crate) fn $name $(<$(const $parameter: $type),+>)? (cpu: &mut $crate::cpu::Cpu, op: $crate::sys::code::At) {
            #[inline(never)]
            fn body $(<$(const $parameter: $type),+>)? ($cpu: &mut $crate::cpu::Cpu, $op: $crate::sys::code::At) -> Option<()> $body
            if body $(::<$($parameter),+>)? (cpu, op).is_none() {
                return cpu.leave_at(op);
            }
            op.next().run(cpu);
        }
    )* };
}
pub(crate) use rare;

impl Cpu {
    /// The linear address of the operation's memory operand.
    #[inline(always)]
    pub(crate) fn address(&self, op: At) -> u64 {
        let index = self.regs.get::<8>(op.index) << op.shift;
        self.regs.get::<8>(op.base).wrapping_add(index).wrapping_add(i64::from(op.displacement) as u64)
    }

    /// Returns the source operand, a register or an immediate. The decoder sets the unused alternative to zero, so one handler
    /// serves both forms.
    #[inline(always)]
    pub(crate) fn source_of<const SIZE: u8>(&self, op: At) -> u64 {
        self.regs.get::<SIZE>(op.from) | op.value.get()
    }
}
