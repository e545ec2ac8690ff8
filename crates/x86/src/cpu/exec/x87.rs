//! x87 FPU instructions, FXSAVE and FXRSTOR.

use iced_x86::{Instruction, Mnemonic, OpKind};

use super::rare;
use crate::cpu::decode::Decoded;
use crate::cpu::{Cpu, Event, Exception};
use crate::sys::code::{At, Handler, Op};
use crate::sys::regs::Reg;
use crate::sys::x87::{Escape, Operand};

/// Flags in the `detail` field of an x87 operation, which describe how the instruction behaves.
const LOADS: u8 = 1;
const STORES: u8 = 2;
/// Flag for a "waiting" x87 instruction, which raises any pending FPU exception before it executes.
const WAITS: u8 = 4;
/// A control instruction: it does not update the last instruction and data pointers.
const CONTROLS: u8 = 8;
/// The instruction is FNSTSW AX, which stores the status word in AX.
const TO_AX: u8 = 16;

/// The CR0 bits that control whether x87 instructions may run.
const MONITOR: u64 = 1 << 1;
const EMULATE: u64 = 1 << 2;
const SWITCHED: u64 = 1 << 3;

impl Cpu {
    /// Raises #NM if CR0.EM or CR0.TS is set.
    pub(crate) fn check_fpu(&mut self) -> Option<()> {
        if self.system.cr0 & (EMULATE | SWITCHED) == 0 {
            Some(())
        } else {
            self.stop(Event::Raise(Exception::DeviceNotAvailable))
        }
    }

    /// Raises #MF if an x87 exception is pending. Legacy reporting by IRQ 13 (CR0.NE clear) is not supported.
    pub(crate) fn check_pending(&mut self) -> Option<()> {
        if self.fx.pending() == 0 { Some(()) } else { self.stop(Event::Raise(Exception::Float)) }
    }

    /// Raises #UD, #NM or #MF if MMX instructions cannot run.
    pub(crate) fn check_mmx(&mut self) -> Option<()> {
        if self.system.cr0 & EMULATE != 0 {
            return self.stop(Event::Raise(Exception::Undefined));
        }
        self.check_fpu()?;
        self.check_pending()
    }

    pub(crate) fn load_bytes(&mut self, at: u64, bytes: &mut [u8]) -> Option<()> {
        let mut at = at;
        for chunk in bytes.chunks_mut(8) {
            let value = match chunk.len() {
                8 => self.load::<8>(at)?,
                4 => self.load::<4>(at)?,
                2 => self.load::<2>(at)?,
                1 => self.load::<1>(at)?,
                // The last 6 bytes of the 16-bit FPU environment or state.
                _ => self.load::<4>(at)? | self.load::<2>(at.wrapping_add(4))? << 32,
            };
            chunk.copy_from_slice(&value.to_le_bytes()[..chunk.len()]);
            at = at.wrapping_add(8);
        }
        Some(())
    }

    pub(crate) fn store_bytes(&mut self, op: At, at: u64, bytes: &[u8]) -> Option<()> {
        if bytes.len() > 8 {
            self.check_writable(at, bytes.len() as u64)?;
        }
        let mut at = at;
        for chunk in bytes.chunks(8) {
            let mut value = [0; 8];
            value[..chunk.len()].copy_from_slice(chunk);
            let value = u64::from_le_bytes(value);
            match chunk.len() {
                8 => self.store::<8>(op, at, value)?,
                4 => self.store::<4>(op, at, value)?,
                2 => self.store::<2>(op, at, value)?,
                1 => self.store::<1>(op, at, value)?,
                _ => {
                    self.store::<4>(op, at, value)?;
                    self.store::<2>(op, at.wrapping_add(4), value >> 32)?;
                }
            }
            at = at.wrapping_add(8);
        }
        Some(())
    }
}

rare! {
    fn escape(cpu, op) {
        cpu.check_fpu()?;
        let waits = op.detail & WAITS != 0;
        if waits {
            cpu.check_pending()?;
        }
        let what = op.value.get();
        let size = (what >> 16) as usize;
        let at = cpu.address(op);
        // The FPU environment and state consist of 2-byte or 4-byte words.
        cpu.watch.alignment = match size {
            14 | 94 => Some(2),
            28 | 108 => Some(4),
            _ => None,
        };
        let mut operand: Operand = [0; 112];
        if op.detail & LOADS != 0 {
            cpu.load_bytes(at, &mut operand[..size])?;
        }
        let before = cpu.fx.unit();
        let (ax, flags) = cpu.fx.escape(Escape::from_bits(what as u16), waits, &mut operand, cpu.flags);
        if op.detail & CONTROLS == 0 {
            let rip = cpu.regs.get::<8>(Reg::PAGE).wrapping_add(u64::from(op.start));
            cpu.fx.set_last(&before, rip, (size > 0).then_some(at));
        }
        if op.detail & STORES != 0
            && (op.detail & CONTROLS != 0 || !cpu.fx.has_withheld())
            && cpu.store_bytes(op, at, &operand[..size]).is_none()
        {
            cpu.fx.set_unit(&before);
            return None;
        }
        if op.detail & TO_AX != 0 {
            cpu.regs.set::<2>(Reg::RAX, ax);
        }
        cpu.flags = flags;
        Some(())
    }
    fn empty(cpu, _op) {
        cpu.check_mmx()?;
        cpu.fx.enter_mmx();
        cpu.fx.empty();
        Some(())
    }
    fn wait(cpu, _op) {
        if cpu.system.cr0 & (MONITOR | SWITCHED) == MONITOR | SWITCHED {
            return cpu.stop(Event::Raise(Exception::DeviceNotAvailable));
        }
        cpu.check_pending()
    }
    /// FXSAVE, with 64-bit pointers if `LONG`. The 32-bit form stores zero for the FPU CS and DS selectors.
    fn save<const LONG: bool>(cpu, op) {
        cpu.check_fpu()?;
        let at = cpu.address(op);
        cpu.check_address(at)?;
        if at & 15 != 0 {
            return cpu.misaligned();
        }
        let mut image = cpu.fx.image();
        if !LONG {
            shorten(&mut image);
        }
        cpu.check_writable(at, 512)?;
        cpu.store_bytes(op, at, &image[..USED])
    }
    fn restore<const LONG: bool>(cpu, op) {
        cpu.check_fpu()?;
        let at = cpu.address(op);
        cpu.check_address(at)?;
        if at & 15 != 0 {
            return cpu.misaligned();
        }
        let mut image = cpu.fx.image();
        cpu.load_bytes(at, &mut image[..USED])?;
        // The rest of the area is ignored, but must be accessible.
        cpu.load::<8>(at.wrapping_add(504))?;
        if !LONG {
            shorten(&mut image);
        }
        if cpu.fx.set_image(&image).is_some() { Some(()) } else { cpu.stop(Event::Raise(Exception::General(0))) }
    }
}

/// Bytes of the FXSAVE area that are used. The rest is left to software.
pub(crate) const USED: usize = 416;

/// Truncates the FPU instruction and data pointers to 32 bits.
pub(crate) fn shorten(image: &mut [u8; 512]) {
    image[12..16].fill(0);
    image[20..24].fill(0);
}

pub(crate) fn decode(decoded: &mut Decoded, instruction: &Instruction, code: &[u8]) -> Option<()> {
    let handler: Handler = match instruction.mnemonic() {
        Mnemonic::Emms => empty,
        Mnemonic::Wait => wait,
        Mnemonic::Fxsave => save::<false>,
        Mnemonic::Fxsave64 => save::<true>,
        Mnemonic::Fxrstor => restore::<false>,
        Mnemonic::Fxrstor64 => restore::<true>,
        _ => {
            let op = escape_of(decoded, instruction, code)?;
            decoded.push(op);
            return Some(());
        }
    };
    let op = decoded.op(instruction, handler);
    decoded.push(op);
    Some(())
}

fn escape_of(decoded: &mut Decoded, instruction: &Instruction, code: &[u8]) -> Option<Op> {
    let has_memory = (0..instruction.op_count()).any(|n| instruction.op_kind(n) == OpKind::Memory);
    let size = if has_memory { instruction.memory_size().size() } else { 0 };
    let escape = Escape::from_code(code, matches!(size, 14 | 94)).filter(|_| !instruction.is_invalid())?;
    let detail = match instruction.mnemonic() {
        Mnemonic::Fnstsw if instruction.op0_kind() == OpKind::Register => CONTROLS | TO_AX,
        Mnemonic::Fnstsw | Mnemonic::Fnstcw | Mnemonic::Fnstenv | Mnemonic::Fnsave => CONTROLS | STORES,
        Mnemonic::Fninit | Mnemonic::Fnclex | Mnemonic::Fneni | Mnemonic::Fndisi | Mnemonic::Fnsetpm => CONTROLS,
        Mnemonic::Fldcw | Mnemonic::Fldenv | Mnemonic::Frstor => CONTROLS | LOADS | WAITS,
        Mnemonic::Fst | Mnemonic::Fstp | Mnemonic::Fist | Mnemonic::Fistp | Mnemonic::Fisttp | Mnemonic::Fbstp => {
            STORES | WAITS
        }
        _ => LOADS | WAITS,
    };
    let detail = if has_memory { detail } else { detail & !(LOADS | STORES) };
    let op = decoded.op(instruction, self::escape);
    op.value.set(u64::from(escape.to_bits()) | (size as u64) << 16);
    Some(Op { detail, ..op })
}
