//! The guest's x87, SSE and AVX registers, and switching of the host's MXCSR.
//!
//! While the guest runs, the host's MXCSR uses the guest's rounding mode and accumulates its exception flags, with all
//! exceptions masked. Rust code must therefore not use floating point between [`Fx::enter`] and [`Fx::leave`].

use std::arch::asm;
use std::mem::offset_of;

use super::regs::Reg;
use super::vector::Vector;

/// The value of a YMM register.
pub(crate) type Ymm = [u8; 32];

/// The registers as FXSAVE writes them, and what AVX adds.
#[derive(Clone, Debug)]
#[repr(C, align(64))]
pub(crate) struct Fx {
    pub(super) bytes: [u8; 512],
    /// The upper halves of the YMM registers.
    high: [[u8; 16]; 16],
    /// Whether any upper half may be nonzero. It is never set on a host without AVX.
    has_high: bool,
    /// The guest's MXCSR as last set. Exception flags raised since then are in the host's MXCSR.
    control: u32,
    /// Whether the guest has unmasked any SIMD exception.
    has_unmasked_exceptions: bool,
    /// The saved host MXCSR while the guest runs.
    host_control: u32,
}

/// Bits of MXCSR.
const FLAGS: u32 = 0x3F;
const MASKS: u32 = 0x1F80;
const UNDERFLOW_MASK: u32 = 1 << 11;
const FLUSH: u32 = 1 << 15;
/// The MXCSR bits that are not reserved.
const KNOWN: u32 = 0xFFFF;

const CONTROL_AT: usize = 24;
const KNOWN_AT: usize = 28;
const VECTORS_AT: usize = 160;

impl Default for Fx {
    fn default() -> Self {
        let bytes = crate::state::State::default().fx;
        Self {
            bytes,
            high: [[0; 16]; 16],
            has_high: false,
            control: MASKS,
            has_unmasked_exceptions: false,
            host_control: MASKS,
        }
    }
}

impl Fx {
    /// Offsets for the switch to translated code.
    pub(super) const LOW_HALVES_AT: usize = offset_of!(Self, bytes) + VECTORS_AT;
    pub(super) const HIGH_HALVES_AT: usize = offset_of!(Self, high);
    pub(super) const HAS_HIGH_HALVES_AT: usize = offset_of!(Self, has_high);

    pub(crate) fn high_halves(&self) -> [u8; 256] {
        self.high.as_flattened().try_into().expect("16 registers")
    }

    pub(crate) fn set_high_halves(&mut self, bytes: &[u8; 256]) {
        self.high.as_flattened_mut().copy_from_slice(bytes);
        self.has_high = *bytes != [0; 256];
    }

    #[inline(always)]
    pub(crate) fn ymm(&self, number: u8) -> Ymm {
        let number = usize::from(number & 15);
        let mut value = [0; 32];
        value[..16].copy_from_slice(&self.bytes[VECTORS_AT + 16 * number..][..16]);
        value[16..].copy_from_slice(&self.high[number]);
        value
    }

    #[inline(always)]
    pub(crate) fn set_ymm(&mut self, number: u8, value: &Ymm) {
        let number = usize::from(number & 15);
        self.bytes[VECTORS_AT + 16 * number..][..16].copy_from_slice(&value[..16]);
        self.high[number].copy_from_slice(&value[16..]);
        self.has_high |= self.high[number] != [0; 16];
    }

    pub(crate) fn get(&self) -> [u8; 512] {
        self.bytes
    }

    pub(crate) fn set(&mut self, bytes: &[u8; 512]) {
        self.bytes = *bytes;
        self.normalize_fpu_state();
        self.bytes[KNOWN_AT..][..4].copy_from_slice(&KNOWN.to_le_bytes());
    }

    /// Returns the FXSAVE image. Valid only while the guest runs.
    pub(crate) fn image(&self) -> [u8; 512] {
        let mut bytes = self.bytes;
        bytes[CONTROL_AT..KNOWN_AT].copy_from_slice(&self.control().to_le_bytes());
        bytes[KNOWN_AT..][..4].copy_from_slice(&KNOWN.to_le_bytes());
        bytes
    }

    /// Loads an FXRSTOR image while the guest runs. Returns `None` if its MXCSR has reserved bits set.
    pub(crate) fn set_image(&mut self, bytes: &[u8; 512]) -> Option<()> {
        let control = u32::from_le_bytes([bytes[24], bytes[25], bytes[26], bytes[27]]);
        if !Self::is_known(control) {
            return None;
        }
        self.set(bytes);
        self.set_control(control);
        Some(())
    }

    /// Switches to the guest's MXCSR.
    pub(crate) fn enter(&mut self) {
        self.host_control = host_control();
        let bytes = &self.bytes[CONTROL_AT..];
        self.set_control(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]));
    }

    /// Saves the guest's MXCSR and restores the host's.
    pub(crate) fn leave(&mut self) {
        let control = self.control();
        self.bytes[CONTROL_AT..KNOWN_AT].copy_from_slice(&control.to_le_bytes());
        set_host_control(self.host_control);
    }

    /// The guest's MXCSR, while it runs.
    pub(crate) fn control(&self) -> u32 {
        self.control | host_control() & FLAGS
    }

    /// Returns whether an MXCSR value has no reserved bits set.
    pub(crate) fn is_known(control: u32) -> bool {
        control & !KNOWN == 0
    }

    pub(crate) fn set_control(&mut self, control: u32) {
        self.control = control & KNOWN;
        self.has_unmasked_exceptions = control & MASKS != MASKS;
        let mut host = self.control | MASKS;
        if self.has_unmasked_exceptions {
            // Clear the exception flags, so that they show only what the next instruction raises. If the guest has unmasked
            // underflow, it expects an exception for every tiny result, even an exact one. The host runs with exceptions
            // masked, and then flags those results only in flush-to-zero mode.
            host &= !FLAGS;
            if control & UNDERFLOW_MASK == 0 {
                host |= FLUSH;
            }
        }
        set_host_control(host);
    }

    /// Returns whether any exception is unmasked. If so, call [`Self::collect_exceptions`] before committing a result.
    #[inline(always)]
    pub(crate) fn has_unmasked_exceptions(&self) -> bool {
        self.has_unmasked_exceptions
    }

    /// Collects the exception flags of the last computation. Returns whether any of them is unmasked in the guest.
    ///
    /// Overflow and underflow always set the precision flag too, even if only the exponent was out of range.
    pub(crate) fn collect_exceptions(&mut self) -> bool {
        /// Pre-computation exceptions (invalid, denormal, divide-by-zero). An unmasked one suppresses the others.
        const EARLY: u32 = 7;
        let mut flags = host_control() & FLAGS;
        let wanted = !(self.control >> 7);
        if flags & wanted & EARLY != 0 {
            flags &= EARLY;
        }
        self.set_control(self.control | flags);
        flags & wanted != 0
    }

    #[inline(always)]
    pub(crate) fn vector(&self, reg: Reg) -> Vector {
        let at = self.bytes.as_ptr().wrapping_add(VECTORS_AT + usize::from(reg.0)).cast::<Vector>();
        // SAFETY: the access ends at most 160 + 255 + 16 bytes into the 512-byte array, and needs no alignment.
        unsafe { at.read_unaligned() }
    }

    #[inline(always)]
    pub(crate) fn set_vector(&mut self, reg: Reg, value: Vector) {
        let at = self.bytes.as_mut_ptr().wrapping_add(VECTORS_AT + usize::from(reg.0)).cast::<Vector>();
        // SAFETY: the access ends at most 160 + 255 + 16 bytes into the 512-byte array, and needs no alignment.
        unsafe { at.write_unaligned(value) }
    }

    /// Returns the 8 bytes at `OFFSET` within the register.
    #[inline(always)]
    pub(crate) fn part<const OFFSET: usize>(&self, reg: Reg) -> u64 {
        const { assert!(OFFSET <= 8) };
        let at = self.bytes.as_ptr().wrapping_add(VECTORS_AT + usize::from(reg.0) + OFFSET).cast::<u64>();
        // SAFETY: the 8 bytes lie within the 16-byte register, which is inside `self.bytes`. The read needs no alignment.
        unsafe { at.read_unaligned() }
    }

    /// Writes 4 or 8 bytes at `OFFSET` and preserves the rest.
    #[inline(always)]
    pub(crate) fn set_part<const OFFSET: usize, const SIZE: u8>(&mut self, reg: Reg, value: u64) {
        const { assert!(OFFSET <= 8) };
        let at = self.bytes.as_mut_ptr().wrapping_add(VECTORS_AT + usize::from(reg.0) + OFFSET);
        if SIZE == 4 {
            // SAFETY: the 4 bytes lie within the 16-byte register, which is inside `self.bytes`. The write needs no alignment.
            unsafe { at.cast::<u32>().write_unaligned(value as u32) }
        } else {
            // SAFETY: the 8 bytes lie within the 16-byte register, which is inside `self.bytes`. The write needs no alignment.
            unsafe { at.cast::<u64>().write_unaligned(value) }
        }
    }
}

pub(super) fn host_control() -> u32 {
    let mut control = 0u32;
    // SAFETY: writes the 4 bytes of `control`.
    unsafe { asm!("stmxcsr [{}]", in(reg) &raw mut control, options(nostack, preserves_flags)) };
    control
}

fn set_host_control(control: u32) {
    debug_assert!(
        control & !KNOWN == 0 && control & MASKS == MASKS,
        "the host MXCSR must have all exceptions masked and no reserved bits"
    );
    // SAFETY: reads the 4 bytes of `control`, which has no reserved bits set. The caller restores Rust's MXCSR (`Fx::leave`),
    // and until then uses floating point only through `sys::vector`.
    unsafe { asm!("ldmxcsr [{}]", in(reg) &raw const control, options(nostack, preserves_flags)) };
}
