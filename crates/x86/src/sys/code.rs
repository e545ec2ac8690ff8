//! Decoded instructions, and how one goes on to the next.
//!
//! An [`Op`] calls its successor as the last thing that it does. Optimised builds make jumps of these calls; no build relies on
//! it, since a chain ends when it has used a part of the stack ([`Depth`]).

use std::arch::asm;
use std::cell::Cell;
use std::mem::MaybeUninit;
use std::ops::Deref;
use std::ptr::NonNull;

use super::pages::Pages;
use super::regs::Reg;
use crate::cpu::Cpu;

/// Carries out one operation, and all that follow it up to the next that leaves.
pub(crate) type Handler = fn(&mut Cpu, At);

/// One step of a decoded instruction.
#[derive(Clone, Debug)]
#[repr(C)]
pub(crate) struct Op {
    /// Changes when the code that this was made from does.
    pub(crate) handler: Cell<Handler>,
    /// An immediate operand; in a jump the operation that it leads to, once that is known.
    pub(crate) value: Cell<u64>,
    pub(crate) displacement: i32,
    /// Where its instruction begins, in its page.
    pub(crate) start: u16,
    pub(crate) length: u8,
    pub(crate) base: Reg,
    pub(crate) index: Reg,
    /// By how many bits the index is shifted left.
    pub(crate) shift: u8,
    pub(crate) to: Reg,
    pub(crate) from: Reg,
    /// Its meaning depends on the handler.
    pub(crate) detail: u8,
    /// Of an operation that ends a block: how many instructions that has.
    pub(crate) count: u8,
}

impl Op {
    /// The same with another handler.
    pub(crate) fn with(self, handler: Handler) -> Self {
        Self { handler: handler.into(), ..self }
    }

    /// Touches the handler's code, so that it is in memory.
    pub(crate) fn fetch_handler(&self) {
        // SAFETY: a function begins with a byte that this process may read, since it may run it.
        unsafe { (self.handler.get() as *const u8).read_volatile() };
    }
}

/// An operation in the [arena](Arena): what follows it in its block can be reached from here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct At(NonNull<Op>);

// SAFETY: an arena belongs to one CPU, as does every `At` to it: they go from thread to thread together.
unsafe impl Send for At {}

impl Deref for At {
    type Target = Op;

    #[inline(always)]
    fn deref(&self) -> &Op {
        // SAFETY: an `At` is made for operations of the arena alone, which stays where it is, and is emptied only between chains,
        // when no `At` is left but those in caches that are emptied with it (`Cpu::forget_code`).
        unsafe { self.0.as_ref() }
    }
}

impl At {
    /// The next operation of the block.
    #[inline(always)]
    pub(crate) fn next(self) -> Self {
        // SAFETY: every block ends with an operation that does not ask for its successor, or has a spare one (`Arena::push`).
        Self(unsafe { self.0.add(1) })
    }

    /// Goes on with this one.
    #[inline(always)]
    pub(crate) fn run(self, cpu: &mut Cpu) {
        (self.handler.get())(cpu, self);
    }

    /// The operation that `self`, a jump, is known to lead to.
    #[inline(always)]
    pub(crate) fn link(self) -> Option<Self> {
        let address = self.value.get() as usize;
        // The address was exposed by `set_link`, and what is linked is of the same page as the jump: both go at once.
        NonNull::new(std::ptr::with_exposed_provenance_mut(address)).map(Self)
    }

    pub(crate) fn set_link(self, target: Self) {
        self.value.set(target.0.as_ptr().expose_provenance() as u64);
    }
}

/// How much of the stack a chain may use, for builds whose operations return.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Depth(usize);

/// A block uses a part of this after the last look.
const CHAIN_STACK: usize = 64 << 10;

impl Depth {
    /// From the caller's place on the stack.
    #[inline(never)]
    pub(crate) fn from_here() -> Self {
        Self(stack_pointer().saturating_sub(CHAIN_STACK))
    }

    #[inline(always)]
    pub(crate) fn is_reached(self) -> bool {
        stack_pointer() < self.0
    }
}

#[inline(always)]
fn stack_pointer() -> usize {
    let pointer;
    // SAFETY: reads a register.
    unsafe { asm!("mov {}, rsp", out(reg) pointer, options(nomem, nostack, preserves_flags)) };
    pointer
}

/// Operations that an arena has room for: 8 MiB of them.
const OPS: usize = 256 << 10;

/// Where all operations of a CPU are, one block after another.
#[derive(Debug)]
pub(crate) struct Arena {
    /// [`OPS`] of them, of which the first `used` are operations.
    ops: Pages<MaybeUninit<Op>>,
    used: usize,
}

impl Default for Arena {
    fn default() -> Self {
        Self { ops: Pages::new(OPS), used: 0 }
    }
}

impl Arena {
    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.used
    }

    /// Whether a block of so many operations still fits.
    pub(crate) fn has_room(&self, ops: usize) -> bool {
        OPS - self.used > ops
    }

    /// Appends a block. Its last operation must be one that leaves it; a spare one is put behind it.
    pub(crate) fn push(&mut self, block: &[Op]) -> At {
        assert!(self.has_room(block.len() + 1), "the arena never moves");
        let spare = block.last().expect("a block has an operation").clone();
        spare.value.set(0);
        // SAFETY: `used` is below OPS. The pointer is made from that of the whole, so that it reaches the others.
        let first = unsafe { self.ops.start().add(self.used) }.cast::<Op>();
        for (index, op) in block.iter().chain([&spare]).enumerate() {
            // SAFETY: there is room for all of them.
            let place = unsafe { first.add(index) };
            // SAFETY: it is aligned, and nobody knows of what is there.
            unsafe { place.write(op.clone()) };
        }
        self.used += block.len() + 1;
        At(NonNull::new(first).expect("within the arena"))
    }

    /// Forgets all. No chain runs, and the caller forgets every [`At`].
    pub(crate) fn clear(&mut self) {
        self.used = 0;
    }

    /// The same, and gives the memory back.
    pub(crate) fn give_back(&mut self) {
        self.clear();
        self.ops.give_back();
    }
}
