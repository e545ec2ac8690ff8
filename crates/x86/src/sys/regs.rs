//! The register file, addressed by bytes, so that AH is a place like any other.

/// Where an operand stands in the register file: a byte offset.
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
    /// Always 0: an absent base or index.
    pub(crate) const ZERO: Self = Self(128);
    /// Linear address of the page that the running block is in.
    pub(crate) const PAGE: Self = Self(136);
    /// An address that was worked out by an operation of its own.
    pub(crate) const ADDRESS: Self = Self(144);
    /// Bases of FS and GS.
    pub(crate) const FS: Self = Self(152);
    pub(crate) const GS: Self = Self(160);
    /// Takes what an operation has to put somewhere, and is never read.
    pub(crate) const NOWHERE: Self = Self(168);

    pub(crate) const fn general(number: u8) -> Self {
        Self((number & 15) * 8)
    }
}

/// 33 words, of which a byte offset of any value plus 8 bytes is within.
#[derive(Clone, Debug)]
#[repr(C, align(64))]
pub(crate) struct Regs([u64; 33]);

impl Default for Regs {
    fn default() -> Self {
        Self([0; 33])
    }
}

impl Regs {
    /// The register's low `SIZE` bytes, the rest zero.
    #[inline(always)]
    pub(crate) fn get<const SIZE: u8>(&self, reg: Reg) -> u64 {
        // SAFETY: the offset is below 256, within the 264 bytes of the array.
        let at = unsafe { self.0.as_ptr().cast::<u8>().add(usize::from(reg.0)) };
        match SIZE {
            // SAFETY: as above.
            1 => u64::from(unsafe { at.read() }),
            // SAFETY: as above, with 2 bytes; alignment is not assumed.
            2 => u64::from(unsafe { at.cast::<u16>().read_unaligned() }),
            // SAFETY: as above, with 4 bytes.
            4 => u64::from(unsafe { at.cast::<u32>().read_unaligned() }),
            // SAFETY: as above, with 8 bytes: 255 + 8 <= 264.
            _ => unsafe { at.cast::<u64>().read_unaligned() },
        }
    }

    /// Writes as an instruction with operands of `SIZE` bytes does: 4 bytes clear the upper half, fewer keep the rest.
    #[inline(always)]
    pub(crate) fn set<const SIZE: u8>(&mut self, reg: Reg, value: u64) {
        // SAFETY: the offset is below 256, within the 264 bytes of the array.
        let at = unsafe { self.0.as_mut_ptr().cast::<u8>().add(usize::from(reg.0)) };
        match SIZE {
            // SAFETY: as above.
            1 => unsafe { at.write(value as u8) },
            // SAFETY: as above, with 2 bytes.
            2 => unsafe { at.cast::<u16>().write_unaligned(value as u16) },
            // SAFETY: as above, with 8 bytes: 255 + 8 <= 264.
            4 => unsafe { at.cast::<u64>().write_unaligned(u64::from(value as u32)) },
            // SAFETY: as above.
            _ => unsafe { at.cast::<u64>().write_unaligned(value) },
        }
    }
}
