//! Decoded operations and their dispatch: each operation's handler calls the next operation's handler directly.
//!
//! Each [`Op`] tail-calls its successor, forming a *chain*. Optimized builds turn these calls into jumps, but correctness does
//! not depend on that: a chain ends when it has used its share of the stack ([`Depth`]).

use std::arch::asm;
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::ops::Deref;
use std::os::fd::AsRawFd;
use std::ptr::NonNull;

use super::pages::Pages;
use super::regs::Reg;
use crate::cpu::Cpu;

/// A function that executes one operation and then calls the handler of the next operation, if execution continues.
pub(crate) type Handler = fn(&mut Cpu, At);

/// A micro-operation. Each guest instruction decodes to one or more of these.
#[derive(Clone, Debug)]
#[repr(C)]
pub(crate) struct Op {
    /// The function that executes this operation. It is replaced if the guest modifies the instruction's code.
    pub(crate) handler: Cell<Handler>,
    /// An immediate operand. For a jump, its link: see [`At::link`].
    pub(crate) value: Cell<u64>,
    pub(crate) displacement: i32,
    /// Offset of the instruction within its page.
    pub(crate) start: u16,
    pub(crate) length: u8,
    pub(crate) base: Reg,
    pub(crate) index: Reg,
    /// By how many bits the index is shifted left.
    pub(crate) shift: u8,
    pub(crate) to: Reg,
    pub(crate) from: Reg,
    /// Handler-specific data.
    pub(crate) detail: u8,
    /// Number of instructions in the block, if this operation ends it. Otherwise 0.
    pub(crate) count: u8,
}

impl Op {
    /// Returns this operation with another handler.
    pub(crate) fn with(self, handler: Handler) -> Self {
        Self { handler: handler.into(), ..self }
    }

    /// Faults in the page that contains the handler's code.
    pub(crate) fn prefault_handler(&self) {
        // SAFETY: the first byte of a function is mapped and readable, since this process can execute it.
        unsafe { (self.handler.get() as *const u8).read_volatile() };
    }
}

/// A pointer to an operation in the [arena](Arena) or in shared code, from which the rest of its block can be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct At(NonNull<Op>);

// SAFETY: an arena and every `At` into it belong to one CPU, and move between threads together.
unsafe impl Send for At {}

impl Deref for At {
    type Target = Op;

    #[inline(always)]
    fn deref(&self) -> &Op {
        // SAFETY: an `At` only points into the arena or into shared code, which never move. Both are cleared only between
        // chains, when the only remaining `At`s are in caches that are cleared with them (`Cpu::flush_code`).
        unsafe { self.0.as_ref() }
    }
}

impl At {
    /// # Safety
    /// `op` points into a copy of an arena's operations, which is treated like the CPU's own arena.
    pub(super) unsafe fn new(op: *mut Op) -> Self {
        Self(NonNull::new(op).expect("within a mapping"))
    }

    pub(super) fn address(self) -> usize {
        self.0.as_ptr().expose_provenance()
    }

    /// The next operation of the block.
    #[inline(always)]
    pub(crate) fn next(self) -> Self {
        // SAFETY: every operation of a block has a successor, since `Arena::push` appends a spare operation after the last one.
        Self(unsafe { self.0.add(1) })
    }

    /// Calls this operation's handler, which goes on to execute the following operations.
    #[inline(always)]
    pub(crate) fn run(self, cpu: &mut Cpu) {
        (self.handler.get())(cpu, self);
    }

    /// Returns the target of this jump, if it is linked. A link is an offset, so that operations work at any address. It is
    /// one too large, so that zero is never a link.
    #[inline(always)]
    pub(crate) fn link(self) -> Option<Self> {
        let link = self.value.get() as usize;
        let target = std::ptr::with_exposed_provenance_mut(self.address().wrapping_add(link).wrapping_sub(1));
        // SAFETY: `set_link` stored the offset of an operation. The target is in the same guest page as the jump, so both are
        // invalidated together.
        (link != 0).then(|| Self(unsafe { NonNull::new_unchecked(target) }))
    }

    pub(crate) fn set_link(self, target: Self) {
        self.value.set(target.address().wrapping_sub(self.address()).wrapping_add(1) as u64);
    }
}

/// Limit on the host stack that nested handler calls may use, for builds without tail call optimization.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Depth(usize);

/// Stack budget of a chain in bytes. The block after the last check can use a little more.
const CHAIN_STACK: usize = 64 << 10;

impl Depth {
    /// Sets the limit relative to the current stack pointer.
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
    // SAFETY: the assembly only copies RSP to the output register.
    unsafe { asm!("mov {}, rsp", out(reg) pointer, options(nomem, nostack, preserves_flags)) };
    pointer
}

/// Capacity of an arena in operations (8 MiB).
pub(super) const OPS: usize = 256 << 10;

/// Storage for all operations of a CPU, block after block.
#[derive(Debug)]
pub(crate) struct Arena {
    /// [`OPS`] slots, of which the first `used` are initialized.
    ops: Pages<MaybeUninit<Op>>,
    used: usize,
}

impl Default for Arena {
    fn default() -> Self {
        Self { ops: Pages::new(OPS), used: 0 }
    }
}

impl Arena {
    /// Returns the number of operations stored.
    pub(crate) fn len(&self) -> usize {
        self.used
    }

    /// Returns whether a block of `ops` operations fits.
    pub(crate) fn has_room(&self, ops: usize) -> bool {
        OPS - self.used > ops
    }

    /// Appends a block and a spare operation after it. The block's last operation must leave the block.
    pub(crate) fn push(&mut self, block: &[Op]) -> At {
        assert!(self.has_room(block.len() + 1), "the arena is full and cannot grow");
        let spare = block.last().expect("a block has an operation").clone();
        spare.value.set(0);
        // SAFETY: `used` is below `OPS`. The pointer derives from the whole mapping, so it may access the following slots.
        let first = unsafe { self.ops.start().add(self.used) }.cast::<Op>();
        for (index, op) in block.iter().chain([&spare]).enumerate() {
            // SAFETY: the assertion above guarantees room for the block and the spare.
            let place = unsafe { first.add(index) };
            // SAFETY: the slot is aligned, and nothing refers to it.
            unsafe { place.write(op.clone()) };
        }
        self.used += block.len() + 1;
        At(NonNull::new(first).expect("within the arena"))
    }

    /// Returns how many operations precede `op` in this arena.
    pub(crate) fn position_of(&self, op: At) -> usize {
        (op.address() - self.ops.as_ptr().addr()) / size_of::<Op>()
    }

    /// Writes all operations to a file.
    pub(super) fn write_to(&self, file: &File, offset: usize) -> io::Result<()> {
        let length = self.used * size_of::<Op>();
        // SAFETY: the range is within the mapping. Only the kernel reads it, so the padding in operations does no harm.
        let written = unsafe { libc::pwrite(file.as_raw_fd(), self.ops.as_ptr().cast(), length, offset as libc::off_t) };
        match usize::try_from(written) {
            Ok(written) if written == length => Ok(()),
            Ok(_) => Err(io::ErrorKind::WriteZero.into()),
            Err(_) => Err(io::Error::last_os_error()),
        }
    }

    /// Removes all operations. No chain may be running, and the caller must discard every [`At`].
    pub(crate) fn clear(&mut self) {
        self.used = 0;
    }

    /// Like [`Self::clear`], and also returns the memory to the kernel.
    pub(crate) fn release_memory(&mut self) {
        self.clear();
        self.ops.release_memory();
    }
}
