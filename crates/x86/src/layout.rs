//! The memory layout that translated code relies on, and the words in which it reports to the run loop.
//!
//! Each CPU has one range of addresses, its *workspace*. Distances within it are constant, so the same code runs in any CPU.
//!
//! ```text
//! for each mode    signal stack │ context, TLB, jump, return and fallback tables      RSP points to the context while translated code runs
//! slots            for each page of code: the linear address at which it is known to be mapped, and whether the
//!                  next page is known to have the rest of its last instruction
//! cells            for each direct branch that leaves a shared unit: the host address that it reached last time
//! private code     written by this CPU, through a second mapping
//! shared code      a sealed file
//! ```

/// Privilege of translated code. Each mode has its own translations, TLB and jump table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Mode {
    Kernel,
    User,
}

impl Mode {
    pub(crate) const ALL: [Self; 2] = [Self::Kernel, Self::User];

    /// Returns the size of the mode's TLB. Two hot pages with the same entry make a program several times slower, so the user's
    /// TLB is large. The kernel's addresses are scattered, and would touch all the memory of such a table.
    pub(crate) const fn tlb_entries(self) -> usize {
        match self {
            Self::Kernel => 1 << 13,
            Self::User => TLB_ENTRIES_MAX,
        }
    }

    /// Shifting an address right by [`TLB_SHIFT`], and masking it with this, gives the offset of its TLB entry.
    pub(crate) const fn tlb_mask(self) -> u32 {
        ((self.tlb_entries() - 1) * TLB_ENTRY_LEN) as u32
    }
}

/// Offsets from a context. The negative ones are in the red zone, which signals leave alone. A host CALL overwrites -8.
pub(crate) mod context {
    /// Host addresses of lookups that are used again later.
    pub(crate) const POINTERS: i32 = -128;
    pub(crate) const POINTER_COUNT: usize = 8;
    /// Values that are needed only during one guest instruction.
    pub(crate) const SCRATCH: i32 = -64;
    pub(crate) const SCRATCH_COUNT: usize = 3;
    /// Used only while entering and leaving translated code.
    pub(crate) const HOST_STACK: i32 = -40;
    pub(crate) const HOST_ARGUMENTS: i32 = -32;
    pub(crate) const EXIT_WORD: i32 = -24;
    pub(crate) const EXIT_ADDRESS: i32 = -16;
    /// The guest's R9, R10 and R11, which have no host register.
    pub(crate) const SPILLED: i32 = 0;
    /// The arithmetic flags, in the format of [`Flags`](crate::sys::alu::Flags).
    pub(crate) const FLAGS: i32 = 24;
    pub(crate) const BUDGET: i32 = 28;
    /// Host address of the private code, to which the entries of the jump table are relative.
    pub(crate) const CODE_BASE: i32 = 32;
    /// Host address to which translated code jumps when it exits.
    pub(crate) const EXIT: i32 = 40;
    /// The last [`IndirectBranch`](super::IndirectBranch).
    pub(crate) const BRANCH: i32 = 48;
    /// Host address of the CPU's attention bits.
    pub(crate) const ATTENTION: i32 = 56;
    pub(crate) const FS: i32 = 64;
    pub(crate) const GS: i32 = 72;
    /// RFLAGS without the arithmetic flags.
    pub(crate) const RFLAGS: i32 = 80;
    pub(crate) const KERNEL_GS: i32 = 88;
    /// The TLB. The fields of its first entry are within reach of an 8-bit displacement.
    pub(crate) const TLB: i32 = 96;
    pub(crate) const TLB_READ: i32 = TLB;
    pub(crate) const TLB_WRITE: i32 = TLB + 8;
    pub(crate) const TLB_HOST: i32 = TLB + 16;
    pub(crate) const JUMP_TABLE: i32 = (super::TLB_ENTRIES_MAX * super::TLB_ENTRY_LEN + 4096) as i32;
    pub(crate) const RETURN_TABLE: i32 = JUMP_TABLE + (4 << super::JUMP_BITS);
    pub(crate) const FALLBACK_TABLE: i32 = RETURN_TABLE + super::RETURN_MASK as i32 + 8;
    pub(crate) const END: i32 = FALLBACK_TABLE + (16 << super::FALLBACK_BITS);
    /// A copy of an operand that crosses a page boundary.
    pub(crate) const JOINED: i32 = JUMP_TABLE - JOINED_LEN;
    pub(crate) const JOINED_LEN: i32 = 128;
}

/// The room that each context has for its TLB.
pub(crate) const TLB_ENTRIES_MAX: usize = 1 << 16;
pub(crate) const TLB_ENTRY_LEN: usize = 32;
pub(crate) const TLB_SHIFT: u32 = 12 - TLB_ENTRY_LEN.ilog2();

/// The jump table has a 32-bit entry for each value of [`jump_hash`]. Its entries are only hints: each target checks its address.
pub(crate) const JUMP_BITS: u32 = 15;
pub(crate) const JUMP_MULTIPLIER: u32 = 0x9E37_79B1;

pub(crate) const fn jump_hash(target: u64) -> usize {
    ((target as u32).wrapping_mul(JUMP_MULTIPLIER) >> (32 - JUMP_BITS)) as usize
}

/// Masking the guest's RSP gives the offset of a 32-bit entry in the return table, whose entries are hints too.
pub(crate) const RETURN_MASK: u32 = 0xFFF8;

/// The fallback table has an entry of 16 bytes for each value of [`fallback_hash`]: the word of a shared lookup that has
/// failed, the position of the code that replaces it, and the largest offset in a page at which the lookup cannot fail.
pub(crate) const FALLBACK_BITS: u32 = 10;

pub(crate) const fn fallback_hash(word: u64) -> usize {
    jump_hash(word) >> (JUMP_BITS - FALLBACK_BITS)
}

/// Slots below this number belong to shared code.
pub(crate) const SHARED_SLOTS: usize = 8 << 10;
pub(crate) const SLOT_COUNT: usize = 1 << SLOT_BITS;
pub(crate) const CELL_COUNT: usize = 1 << 20;
const SLOT_BITS: u32 = 14;

/// Room for the largest signal frame, which has all AMX registers, and for its handler.
const SIGNAL_STACK_LEN: usize = 64 << 10;
const MODE_LEN: usize = SIGNAL_STACK_LEN + context::END as usize;

/// Offsets in the workspace.
pub(crate) const SLOTS: usize = 2 * MODE_LEN;
pub(crate) const CELLS: usize = SLOTS + 16 * SLOT_COUNT;
pub(crate) const CODE: usize = CELLS + 8 * CELL_COUNT;
pub(crate) const PRIVATE_CODE_LEN: usize = 64 << 20;
pub(crate) const SHARED_CODE_LEN: usize = 192 << 20;
pub(crate) const WORKSPACE_LEN: usize = CODE + PRIVATE_CODE_LEN + SHARED_CODE_LEN;

pub(crate) const fn context_of(mode: Mode) -> usize {
    mode as usize * MODE_LEN + SIGNAL_STACK_LEN
}

/// Number of the slot of a page of code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Slot(pub(crate) u16);

impl Slot {
    /// Returns the offset of the slot's address in the workspace. Its flag for the next page follows.
    pub(crate) const fn offset(self) -> usize {
        SLOTS + 16 * (self.0 as usize % SLOT_COUNT)
    }
}

/// Number of a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cell(pub(crate) u32);

impl Cell {
    /// Returns the offset of the cell in the workspace.
    pub(crate) const fn offset(self) -> usize {
        CELLS + 8 * (self.0 as usize % CELL_COUNT)
    }
}

/// The place that holds the target of a direct branch out of a unit. It leads to position 0 at first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Link {
    /// In shared code, which is read-only.
    Cell(Cell),
    /// In private code: the displacement of the host's branch that ends here.
    BranchBefore(Position),
}

/// Position of translated code, counted from the start of the private code. Position 0 exits to the run loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Position(pub(crate) u32);

/// A guest instruction, identified by its page's slot and its offset in the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Site {
    pub(crate) slot: Slot,
    pub(crate) offset: u16,
}

impl Site {
    const BITS: u32 = SLOT_BITS + 12;

    fn to_bits(self) -> u32 {
        u32::from(self.slot.0) << 12 | u32::from(self.offset)
    }

    fn from_bits(bits: u32) -> Self {
        Self { slot: Slot((bits >> 12) as u16 & (SLOT_COUNT as u16 - 1)), offset: bits as u16 & 0xFFF }
    }
}

/// An indirect branch, which the run loop must undo if its target is not canonical.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndirectBranch {
    pub(crate) site: Site,
    /// Number of words by which the branch has raised RSP: -1, 0 or 1.
    pub(crate) popped: i8,
}

impl IndirectBranch {
    /// This bit is set in the word of a return until it has tried the jump table.
    pub(crate) const RETRY_BIT: u32 = Site::BITS;
    const POPPED_AT: u32 = 30;

    pub(crate) fn to_bits(self) -> u32 {
        let is_return = u32::from(self.popped == 1);
        (i32::from(self.popped) << Self::POPPED_AT) as u32 | is_return << Self::RETRY_BIT | self.site.to_bits()
    }

    pub(crate) fn from_bits(bits: u32) -> Self {
        Self { site: Site::from_bits(bits), popped: (bits as i32 >> Self::POPPED_AT) as i8 }
    }
}

/// A TLB lookup that has missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Miss {
    pub(crate) site: Site,
    /// Number of bytes that the lookup covers, 1 to [`Miss::SPAN_MAX`].
    pub(crate) span: u16,
    pub(crate) is_write: bool,
    /// Whether several accesses share the lookup.
    pub(crate) is_shared: bool,
    /// Where the code continues, with the host address in RSI.
    pub(crate) resume: Position,
}

impl Miss {
    /// A longer lookup would also cross a page boundary too often.
    pub(crate) const SPAN_MAX: u16 = 128;
}

/// Reason why translated code has exited, as it is reported in RAX. RSI has the linear address, if there is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// A direct branch has not reached its target. `is_local` says that the target is in the same page.
    Direct {
        link: Link,
        is_local: bool,
    },
    /// An indirect branch has not reached its target. Any host address in RAX means this.
    Indirect,
    /// The run loop must poll for events, before the target of a direct branch.
    Poll,
    Miss(Miss),
    /// The interpreter must execute this instruction.
    Interpret(Site),
    /// The operands of a shared lookup are misaligned. Only those that the guest really accesses may fault.
    Misaligned(Site),
}

impl Stop {
    const IN_CELL: u64 = 1 << 29;
    const LOCAL: u64 = 1 << 30;
    const POLL: u64 = 1 << 31;
    /// Set in the words that have a site. Those without a position to resume at are not misses.
    const AT_SITE: u64 = 1 << 63;
    const WRITE: u64 = 1 << 62;
    const SHARED: u64 = 1 << 61;
    const SPAN_AT: u32 = 54;

    pub(crate) fn to_bits(self) -> u64 {
        let at_site = |site: Site| Self::AT_SITE | u64::from(site.to_bits());

        match self {
            Self::Direct { link, is_local } => {
                let place = match link {
                    Link::Cell(cell) => Self::IN_CELL | u64::from(cell.0),
                    Link::BranchBefore(position) => position.0.into(),
                };
                place | if is_local { Self::LOCAL } else { 0 }
            }
            Self::Indirect => 1 << 32,
            Self::Poll => Self::POLL,
            Self::Miss(miss) => {
                let shared = if miss.is_shared { Self::SHARED } else { 0 };
                let write = if miss.is_write { Self::WRITE } else { 0 };
                let span = u64::from(miss.span - 1) << Self::SPAN_AT;
                at_site(miss.site) | write | shared | span | u64::from(miss.resume.0) << Site::BITS
            }
            Self::Interpret(site) => at_site(site),
            Self::Misaligned(site) => at_site(site) | Self::SHARED,
        }
    }

    #[inline]
    pub(crate) fn from_bits(bits: u64) -> Self {
        if bits & Self::AT_SITE == 0 {
            return match bits {
                Self::POLL => Self::Poll,
                0..Self::POLL => {
                    let place = (bits % Self::IN_CELL) as u32;
                    let link =
                        if bits & Self::IN_CELL == 0 { Link::BranchBefore(Position(place)) } else { Link::Cell(Cell(place)) };
                    Self::Direct { link, is_local: bits & Self::LOCAL != 0 }
                }
                _ => Self::Indirect,
            };
        }

        let site = Site::from_bits(bits as u32);
        let is_shared = bits & Self::SHARED != 0;
        match ((bits & ((1 << Self::SPAN_AT) - 1)) >> Site::BITS) as u32 {
            0 if is_shared => Self::Misaligned(site),
            0 => Self::Interpret(site),
            resume => {
                let span = (bits >> Self::SPAN_AT) as u16 % Miss::SPAN_MAX + 1;
                Self::Miss(Miss { site, span, is_write: bits & Self::WRITE != 0, is_shared, resume: Position(resume) })
            }
        }
    }
}

const _: () = assert!(PRIVATE_CODE_LEN + SHARED_CODE_LEN <= 1 << (Stop::SPAN_AT - Site::BITS), "a position fits in a word");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_keep_the_largest_values() {
        let site = Site { slot: Slot(SLOT_COUNT as u16 - 1), offset: 0xFFF };
        let resume = Position((PRIVATE_CODE_LEN + SHARED_CODE_LEN - 1) as u32);
        let stops = [
            Stop::Direct { link: Link::Cell(Cell(CELL_COUNT as u32 - 1)), is_local: true },
            Stop::Direct { link: Link::BranchBefore(resume), is_local: false },
            Stop::Indirect,
            Stop::Poll,
            Stop::Miss(Miss { site, span: Miss::SPAN_MAX, is_write: true, is_shared: false, resume }),
            Stop::Miss(Miss { site, span: 1, is_write: false, is_shared: true, resume }),
            Stop::Interpret(site),
            Stop::Misaligned(site),
        ];
        for stop in stops {
            assert_eq!(Stop::from_bits(stop.to_bits()), stop);
        }

        for popped in -1..=1 {
            let branch = IndirectBranch { site, popped };
            assert_eq!(IndirectBranch::from_bits(branch.to_bits()), branch);
        }
    }
}
