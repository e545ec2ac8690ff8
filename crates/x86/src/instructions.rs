//! Facts about instructions that the interpreter and the translator share.

use iced_x86::{EncodingKind, Instruction, Mnemonic, OpKind, Register};

/// Maximum number of instructions in a block.
pub(crate) const BLOCK_INSTRUCTIONS_MAX: u8 = 48;
/// The longest instruction, in bytes.
pub(crate) const LONGEST: usize = 15;

/// RFLAGS bits other than the arithmetic flags.
pub(crate) mod rflags {
    pub(crate) const TRAP: u64 = 1 << 8;
    pub(crate) const INTERRUPTS: u64 = 1 << 9;
    pub(crate) const DIRECTION: u64 = 1 << 10;
    pub(crate) const IOPL: u64 = 3 << 12;
    pub(crate) const NESTED: u64 = 1 << 14;
    pub(crate) const RESUME: u64 = 1 << 16;
    pub(crate) const ALIGNMENT: u64 = 1 << 18;
    pub(crate) const ID: u64 = 1 << 21;
    /// All supported bits, except the arithmetic flags.
    pub(crate) const KEPT: u64 = TRAP | INTERRUPTS | DIRECTION | IOPL | NESTED | RESUME | ALIGNMENT | ID;
}

pub(crate) fn has_memory(instruction: &Instruction) -> bool {
    (0..instruction.op_count()).any(|n| instruction.op_kind(n) == OpKind::Memory)
}

/// Whether the memory operand's address has 32 bits.
pub(crate) fn has_narrow_address(instruction: &Instruction) -> bool {
    let base = instruction.memory_base();
    let index = instruction.memory_index();

    // If the address has neither a base nor an index register, infer the address size from the size of the displacement.
    let has_none = base == Register::None && index == Register::None;
    base.size() == 4 || index.size() == 4 || has_none && instruction.memory_displ_size() == 4
}

/// Returns the alignment without which the instruction's memory operand faults.
pub(crate) fn required_alignment(instruction: &Instruction) -> u8 {
    use Mnemonic as M;

    let size = instruction.memory_size().size() as u8;
    match instruction.mnemonic() {
        M::Vmovaps | M::Vmovapd | M::Vmovdqa | M::Vmovntps | M::Vmovntpd | M::Vmovntdq | M::Vmovntdqa => size,
        M::Movups | M::Movupd | M::Movdqu | M::Lddqu | M::Pcmpistri | M::Pcmpistrm => 1,
        M::Pcmpestri | M::Pcmpestrm | M::Pcmpestri64 | M::Pcmpestrm64 => 1,
        _ if size == 16 && instruction.encoding() == EncodingKind::Legacy => 16,
        _ => 1,
    }
}

/// Whether the instruction is a CMOVcc.
pub(crate) fn is_conditional_move(instruction: &Instruction) -> bool {
    use Mnemonic::{
        Cmova, Cmovae, Cmovb, Cmovbe, Cmove, Cmovg, Cmovge, Cmovl, Cmovle, Cmovne, Cmovno, Cmovnp, Cmovns, Cmovo, Cmovp, Cmovs,
    };
    matches!(
        instruction.mnemonic(),
        Cmova
            | Cmovae
            | Cmovb
            | Cmovbe
            | Cmove
            | Cmovg
            | Cmovge
            | Cmovl
            | Cmovle
            | Cmovne
            | Cmovno
            | Cmovnp
            | Cmovns
            | Cmovo
            | Cmovp
            | Cmovs
    )
}

/// Returns a bitmask of the 64-byte lines that a byte range within one page overlaps.
pub(crate) fn lines_of(at: u64, length: u64) -> u64 {
    let first = (at & 0xFFF) >> 6;
    let last = ((at & 0xFFF) + length.max(1) - 1).min(0xFFF) >> 6;
    (u64::MAX >> (63 - last)) & (u64::MAX << first)
}

#[cfg(test)]
mod tests {
    use super::lines_of;

    #[test]
    fn mask_covers_the_touched_lines() {
        assert_eq!(lines_of(0, 1), 1);
        assert_eq!(lines_of(63, 2), 3);
        assert_eq!(lines_of(0x1FC0, 64), 1 << 63);
        assert_eq!(lines_of(0, 4096), u64::MAX);
    }
}
