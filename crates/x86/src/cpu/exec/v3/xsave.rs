//! XSAVE and XRSTOR in the standard format, XGETBV and XSETBV.

use std::ops::Range;

use iced_x86::{Instruction, Mnemonic};

use crate::cpu::decode::Decoded;
use crate::cpu::exec::rare;
use crate::cpu::exec::system::block_ending;
use crate::cpu::exec::x87::{USED, shorten};
use crate::cpu::{Cpu, Event, Exception};
use crate::cpuid::xcr0::{self, AVX, SSE, X87};
use crate::cpuid::{XSAVE_LEN, YMM_AT};
use crate::state::State;
use crate::sys::code::{At, Handler};
use crate::sys::regs::Reg;

const MXCSR: Range<usize> = 24..32;
/// The parts of the FXSAVE area, and the components that each belongs to.
const PARTS: [(Range<usize>, u64); 4] = [(0..24, X87), (MXCSR, SSE | AVX), (32..160, X87), (160..USED, SSE)];
/// The header starts with the bitmap of the components that are not in their initial state.
const HEADER_AT: u64 = 512;

impl Cpu {
    fn check_xsave(&mut self) -> Option<()> {
        if self.system.has_xsave() { Some(()) } else { self.stop(Event::Raise(Exception::Undefined)) }
    }

    fn edx_eax(&self) -> u64 {
        self.regs.get::<4>(Reg::RDX) << 32 | self.regs.get::<4>(Reg::RAX)
    }

    /// Checks an XSAVE or XRSTOR. Returns the address of its area, and the components that it selects.
    fn xsave_operands(&mut self, op: At) -> Option<(u64, u64)> {
        self.check_xsave()?;
        self.check_switched()?;

        let at = self.address(op);
        self.check_address(at)?;
        if !at.is_multiple_of(64) {
            return self.misaligned();
        }
        Some((at, self.edx_eax() & self.system.xcr0))
    }
}

rare! {
    /// XSAVE, with 64-bit pointers if `LONG`. It reports every selected component as in use.
    fn save<const LONG: bool>(cpu, op) {
        let (at, selected) = cpu.xsave_operands(op)?;
        cpu.check_writable(at, if selected & AVX == 0 { YMM_AT } else { XSAVE_LEN } as u64)?;
        let in_use = cpu.load::<8>(at + HEADER_AT)? | selected;

        let mut image = cpu.fx.image();
        if !LONG {
            shorten(&mut image);
        }
        for (part, _) in PARTS.into_iter().filter(|(_, components)| selected & components != 0) {
            cpu.store_bytes(op, at + part.start as u64, &image[part])?;
        }
        if selected & AVX != 0 {
            cpu.store_bytes(op, at + YMM_AT as u64, &cpu.fx.high_halves())?;
        }
        cpu.store::<8>(op, at + HEADER_AT, in_use)
    }
    fn restore<const LONG: bool>(cpu, op) {
        let (at, selected) = cpu.xsave_operands(op)?;
        let mut header = [0; 24];
        cpu.load_bytes(at.wrapping_add(HEADER_AT), &mut header)?;
        let in_use = u64::from_le_bytes(header.as_chunks().0[0]);
        if in_use & !cpu.system.xcr0 != 0 || header[8..] != [0; 16] {
            return cpu.raise_gp();
        }

        let mut image = cpu.fx.image();
        for (part, components) in PARTS.into_iter().filter(|(_, components)| selected & components != 0) {
            // MXCSR is loaded even if its components are initialized.
            if in_use & components != 0 || part == MXCSR {
                cpu.load_bytes(at + part.start as u64, &mut image[part])?;
            } else {
                image[part.clone()].copy_from_slice(&State::default().fx[part]);
            }
        }
        if !LONG && selected & X87 != 0 {
            shorten(&mut image);
        }

        let mut high = if selected & AVX == 0 { cpu.fx.high_halves() } else { [0; 256] };
        if selected & in_use & AVX != 0 {
            cpu.load_bytes(at.wrapping_add(YMM_AT as u64), &mut high)?;
        }

        if cpu.fx.set_image(&image).is_none() {
            return cpu.raise_gp();
        }
        cpu.fx.set_high_halves(&high);
        Some(())
    }
    fn read_control(cpu, _op) {
        cpu.check_xsave()?;
        if cpu.regs.get::<4>(Reg::RCX) != 0 {
            return cpu.raise_gp();
        }

        cpu.regs.set::<4>(Reg::RAX, cpu.system.xcr0);
        cpu.regs.set::<4>(Reg::RDX, 0);
        Some(())
    }
}

block_ending! {
    fn write_control(cpu, op) {
        cpu.check_xsave()?;
        cpu.privileged()?;
        let value = cpu.edx_eax();
        if cpu.regs.get::<4>(Reg::RCX) != 0 || !xcr0::is_valid(value, cpu.model) {
            return cpu.raise_gp();
        }

        cpu.system.xcr0 = value;
        Some(cpu.after(op))
    }
}

pub(super) fn decode(decoded: &mut Decoded, instruction: &Instruction) -> Option<()> {
    let handler: Handler = match instruction.mnemonic() {
        Mnemonic::Xsave => save::<false>,
        Mnemonic::Xsave64 => save::<true>,
        Mnemonic::Xrstor => restore::<false>,
        Mnemonic::Xrstor64 => restore::<true>,
        Mnemonic::Xgetbv => read_control,
        Mnemonic::Xsetbv => write_control,
        _ => return None,
    };

    let op = decoded.op(instruction, handler);
    if instruction.mnemonic() == Mnemonic::Xsetbv {
        decoded.end_with(op)
    } else {
        decoded.push(op)
    }
    Some(())
}
