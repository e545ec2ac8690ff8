//! The register file. It is byte-addressed, so that AH needs no special case.

/// Byte offset of an operand in the register file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reg(pub(crate) u8);

impl Reg {
    pub(crate) const RAX: Self = Self(0);
    pub(crate) const RCX: Self = Self(8);
    pub(crate) const RDX: Self = Self(16);
    pub(crate) const RBX: Self = Self(24);
    pub(crate) const RSP: Self = Self(32);
    pub(crate) const RBP: Self = Self(40);
    pub(crate) const RSI: Self = Self(48);
    pub(crate) const RDI: Self = Self(56);
    pub(crate) const R11: Self = Self(88);
    /// A pseudo-register that always holds 0. Used for a memory operand that has no base or no index register.
    pub(crate) const ZERO: Self = Self(128);
    /// Linear address of the page that the running block is in.
    pub(crate) const PAGE: Self = Self(136);
    /// An effective address computed by a separate operation.
    pub(crate) const ADDRESS: Self = Self(144);
    /// Bases of FS and GS.
    pub(crate) const FS: Self = Self(152);
    pub(crate) const GS: Self = Self(160);
    /// A sink for unused results. Never read.
    pub(crate) const NOWHERE: Self = Self(168);

    pub(crate) const fn general(number: u8) -> Self {
        Self((number & 15) * 8)
    }
}

/// The register file. It has 33 words, so an 8-byte access at any `u8` offset is in bounds.
#[derive(Clone, Debug)]
#[repr(C, align(64))]
pub(crate) struct Regs([u64; 33]);

impl Default for Regs {
    fn default() -> Self {
        Self([0; 33])
    }
}

impl Regs {
    /// Returns the register's low `SIZE` bytes, zero-extended.
    #[inline(always)]
    pub(crate) fn get<const SIZE: u8>(&self, reg: Reg) -> u64 {
        // SAFETY: the offset is below 256, within the 264 bytes of the array.
        let at = unsafe { self.0.as_ptr().cast::<u8>().add(usize::from(reg.0)) };
        match SIZE {
            // SAFETY: `at` points into the register array.
            1 => u64::from(unsafe { at.read() }),
            // SAFETY: the 2 bytes at `at` are within the register array, and the read needs no alignment.
            2 => u64::from(unsafe { at.cast::<u16>().read_unaligned() }),
            // SAFETY: the 4 bytes at `at` are within the register array, and the read needs no alignment.
            4 => u64::from(unsafe { at.cast::<u32>().read_unaligned() }),
            // SAFETY: the 8 bytes at `at` are within the register array (255 + 8 <= 264), and the read needs no alignment.
            _ => unsafe { at.cast::<u64>().read_unaligned() },
        }
    }

    /// Writes `SIZE` bytes with x86-64 semantics: a 4-byte write clears the upper half, and smaller writes preserve the rest.
    #[inline(always)]
    pub(crate) fn set<const SIZE: u8>(&mut self, reg: Reg, value: u64) {
        // SAFETY: the offset is below 256, within the 264 bytes of the array.
        let at = unsafe { self.0.as_mut_ptr().cast::<u8>().add(usize::from(reg.0)) };
        match SIZE {
            // SAFETY: `at` points into the register array.
            1 => unsafe { at.write(value as u8) },
            // SAFETY: the 2 bytes at `at` are within the register array, and the write needs no alignment.
            2 => unsafe { at.cast::<u16>().write_unaligned(value as u16) },
            // SAFETY: the 8 bytes at `at` are within the register array (255 + 8 <= 264), and the write needs no alignment.
            4 => unsafe { at.cast::<u64>().write_unaligned(u64::from(value as u32)) },
            // SAFETY: the 8 bytes at `at` are within the register array (255 + 8 <= 264), and the write needs no alignment.
            _ => unsafe { at.cast::<u64>().write_unaligned(value) },
        }
    }
}
