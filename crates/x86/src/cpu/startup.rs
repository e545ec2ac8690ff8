//! Starts a further CPU: interprets the guest's trampoline from real mode until it reaches 64-bit mode.
//!
//! Only the instructions that such trampolines use are supported, without exceptions, interrupts or address translation. The
//! trampoline runs in one piece, so a saved state is always in 64-bit mode.

use iced_x86::{Code, ConditionCode, Decoder, Instruction, Mnemonic, OpKind, Register};

use crate::cpu::Cpu;
use crate::cpu::system::{CS, EFER, SS};
use crate::instructions::LONGEST;
use crate::state::{Segment, State, Table};
use crate::sys::alu::{self, Flags};
use crate::sys::memory::{Place, Wait};

/// Linux needs about a hundred instructions.
const INSTRUCTIONS_MAX: u32 = 10_000;
const CR0_PROTECTED: u64 = 1;
const CR0_PAGING: u64 = 1 << 31;
const CR0_AFTER_INIT: u64 = 0x6000_0010;
/// The flag that code toggles to detect the CPUID instruction.
const RFLAGS_ID: u64 = 1 << 21;
const EFER_LONG: u64 = 1 << 8;
const EFER_ACTIVE: u64 = 1 << 10;
/// The D/B bit of a segment's attributes: 32-bit code, or a 32-bit stack pointer.
const WIDE: u16 = 1 << 14;

/// Why a CPU could not be started.
#[derive(Clone, Copy, Debug)]
pub(super) enum Failure {
    /// A guest page is permanently unavailable.
    Lost,
    Unsupported,
}

struct Trampoline<'a> {
    cpu: &'a mut Cpu,
    state: State,
    flags: Flags,
}

impl Cpu {
    /// Runs the trampoline at the page that a startup IPI names.
    pub(super) fn start_up(&mut self, vector: u8) -> Result<(), Failure> {
        let mut segments = [Segment { selector: 0, base: 0, limit: 0xFFFF, attributes: 0x93 }; 6];
        segments[CS] = Segment { selector: u16::from(vector) << 8, base: u64::from(vector) << 12, ..segments[CS] };
        let state = State { segments, cr0: CR0_AFTER_INIT, cr4: 0, efer: 0, ..State::default() };
        let mut trampoline = Trampoline { cpu: self, state, flags: Flags::from_rflags(0) };
        for _ in 0..INSTRUCTIONS_MAX {
            // A failure is reported at this address.
            trampoline.cpu.rip = trampoline.state.segments[CS].base + trampoline.state.rip;
            trampoline.step()?;
            if trampoline.state.segments[CS].attributes & Segment::LONG != 0 {
                let state = State { rflags: trampoline.rflags(), ..trampoline.state };
                return self.set_state(&state).map_err(|_| Failure::Unsupported);
            }
        }
        Err(Failure::Unsupported)
    }
}

impl Trampoline<'_> {
    fn step(&mut self) -> Result<(), Failure> {
        let code = self.state.segments[CS];
        let mut bytes = [0; LONGEST];
        for (at, byte) in (code.base + self.state.rip..).zip(&mut bytes) {
            *byte = self.load(at, 1)? as u8;
        }
        let bitness = if code.attributes & WIDE == 0 { 16 } else { 32 };
        let instruction = Decoder::with_ip(bitness, &bytes, self.state.rip, self.cpu.model.decoder_options()).decode();
        self.state.rip = instruction.next_ip();
        self.execute(&instruction)
    }

    fn execute(&mut self, instruction: &Instruction) -> Result<(), Failure> {
        let stack_bytes = instruction.stack_pointer_increment().unsigned_abs() as usize;
        match instruction.mnemonic() {
            Mnemonic::Cli | Mnemonic::Cld | Mnemonic::Nop | Mnemonic::Pause | Mnemonic::Wbinvd => {}
            Mnemonic::Mov | Mnemonic::Movzx => {
                let value = self.operand(instruction, 1)?;
                self.set_destination(instruction, value)?;
            }
            Mnemonic::Lea => self.set_destination(instruction, self.offset(instruction)?)?,
            Mnemonic::Push => {
                let value = self.operand(instruction, 0)?;
                self.push(value, stack_bytes)?;
            }
            Mnemonic::Pop => {
                let value = self.pop(stack_bytes)?;
                self.set_destination(instruction, value)?;
            }
            Mnemonic::Pushf | Mnemonic::Pushfd => self.push(self.rflags(), stack_bytes)?,
            Mnemonic::Popf | Mnemonic::Popfd => {
                let value = self.pop(stack_bytes)?;
                (self.flags, self.state.rflags) = (Flags::from_rflags(value), value & RFLAGS_ID);
            }
            Mnemonic::Call if instruction.is_call_near() => {
                self.push(self.state.rip, stack_bytes)?;
                self.state.rip = instruction.near_branch_target();
            }
            Mnemonic::Ret if instruction.op_count() == 0 => self.state.rip = self.pop(stack_bytes)?,
            Mnemonic::Jmp if instruction.is_jmp_far() => {
                self.set_segment(CS, instruction.far_branch_selector())?;
                let is_narrow = instruction.op0_kind() == OpKind::FarBranch16;
                self.state.rip = if is_narrow { instruction.far_branch16().into() } else { instruction.far_branch32().into() };
            }
            _ if instruction.is_jmp_short_or_near() || instruction.is_jcc_short_or_near() => {
                if self.holds(instruction.condition_code())? {
                    self.state.rip = instruction.near_branch_target();
                }
            }
            Mnemonic::Lgdt => self.state.gdt = self.table(instruction)?,
            Mnemonic::Lidt => self.state.idt = self.table(instruction)?,
            Mnemonic::Cpuid => {
                let [eax, ecx, ..] = self.state.general.map(|value| value as u32);
                let [eax, ebx, ecx, edx] = self.cpu.cpuid(eax, ecx);
                self.state.general[..4].copy_from_slice(&[eax, ecx, edx, ebx].map(u64::from));
            }
            Mnemonic::Rdmsr => {
                let value = match self.state.general[1] as u32 {
                    EFER => self.state.efer,
                    index => self.cpu.read_msr(index).ok_or(Failure::Unsupported)?,
                };
                (self.state.general[0], self.state.general[2]) = (value & 0xFFFF_FFFF, value >> 32);
            }
            Mnemonic::Wrmsr => {
                let [eax, ecx, edx, ..] = self.state.general;
                match ecx as u32 {
                    EFER => self.state.efer = (edx << 32 | eax) & !EFER_ACTIVE,
                    index => self.cpu.write_msr(index, edx << 32 | eax).ok_or(Failure::Unsupported)?,
                }
            }
            _ if instruction.op_count() == 2 => self.compute(instruction)?,
            _ => return Err(Failure::Unsupported),
        }
        Ok(())
    }

    fn compute(&mut self, instruction: &Instruction) -> Result<(), Failure> {
        let (a, b) = (self.operand(instruction, 0)?, self.operand(instruction, 1)?);
        let is_register = instruction.op0_kind() == OpKind::Register;
        let (mnemonic, flags) = (instruction.mnemonic(), self.flags);
        let (result, flags) = match if is_register { instruction.op0_register().size() } else { size_of(instruction)? } {
            1 => compute::<1>(mnemonic, a, b, flags)?,
            2 => compute::<2>(mnemonic, a, b, flags)?,
            _ => compute::<4>(mnemonic, a, b, flags)?,
        };
        self.flags = flags;
        if matches!(mnemonic, Mnemonic::Cmp | Mnemonic::Test | Mnemonic::Bt) {
            return Ok(());
        }
        self.set_destination(instruction, result)
    }

    fn holds(&self, condition: ConditionCode) -> Result<bool, Failure> {
        let (carry, zero) = (self.flags.carry(), self.flags.zero());
        Ok(match condition {
            ConditionCode::None => true,
            ConditionCode::b => carry,
            ConditionCode::ae => !carry,
            ConditionCode::e => zero,
            ConditionCode::ne => !zero,
            ConditionCode::be => carry || zero,
            ConditionCode::a => !carry && !zero,
            _ => return Err(Failure::Unsupported),
        })
    }

    fn rflags(&self) -> u64 {
        self.flags.to_rflags() | self.state.rflags & RFLAGS_ID | 2
    }

    fn operand(&mut self, instruction: &Instruction, number: u32) -> Result<u64, Failure> {
        match instruction.op_kind(number) {
            OpKind::Register => self.register(instruction.op_register(number)),
            OpKind::Memory => self.load(self.address(instruction)?, size_of(instruction)?),
            _ => instruction.try_immediate(number).map_err(|_| Failure::Unsupported),
        }
    }

    fn set_destination(&mut self, instruction: &Instruction, value: u64) -> Result<(), Failure> {
        if instruction.op0_kind() == OpKind::Memory {
            return self.store(self.address(instruction)?, size_of(instruction)?, value);
        }
        self.set_register(instruction.op0_register(), value)
    }

    fn register(&self, register: Register) -> Result<u64, Failure> {
        Ok(match register {
            Register::None => 0,
            Register::CR0 => self.state.cr0,
            Register::CR3 => self.state.cr3,
            Register::CR4 => self.state.cr4,
            _ if register.is_segment_register() => self.state.segments[register.number()].selector.into(),
            _ if register.is_gpr16() || register.is_gpr32() => self.state.general[register.number()] & mask(register.size()),
            _ => return Err(Failure::Unsupported),
        })
    }

    fn set_register(&mut self, register: Register, value: u64) -> Result<(), Failure> {
        match register {
            Register::CR0 => {
                self.state.cr0 = value | 0x10;
                if value & CR0_PAGING != 0 && self.state.efer & EFER_LONG != 0 {
                    self.state.efer |= EFER_ACTIVE;
                }
            }
            Register::CR3 => self.state.cr3 = value,
            Register::CR4 => self.state.cr4 = value,
            _ if register.is_segment_register() => self.set_segment(register.number(), value as u16)?,
            _ if register.is_gpr16() || register.is_gpr32() => {
                let (general, mask) = (&mut self.state.general[register.number()], mask(register.size()));
                *general = *general & !mask | value & mask;
            }
            _ => return Err(Failure::Unsupported),
        }
        Ok(())
    }

    fn set_segment(&mut self, number: usize, selector: u16) -> Result<(), Failure> {
        self.state.segments[number] = if self.state.cr0 & CR0_PROTECTED == 0 {
            Segment { selector, base: u64::from(selector) << 4, ..self.state.segments[number] }
        } else {
            Segment::from_descriptor(selector, self.load(self.state.gdt.base + u64::from(selector & !7), 8)?)
        };
        Ok(())
    }

    fn table(&mut self, instruction: &Instruction) -> Result<Table, Failure> {
        let at = self.address(instruction)?;
        let base_bytes = if matches!(instruction.code(), Code::Lgdt_m1632_16 | Code::Lidt_m1632_16) { 3 } else { 4 };
        Ok(Table { limit: self.load(at, 2)? as u16, base: self.load(at + 2, base_bytes)? })
    }

    /// Returns the offset of the memory operand within its segment.
    fn offset(&self, instruction: &Instruction) -> Result<u64, Failure> {
        let value =
            |register: Register, _, _| self.register(register).ok().map(|value| if register.is_gpr() { value } else { 0 });
        let number = u32::from(instruction.op0_kind() != OpKind::Memory);
        instruction.virtual_address(number, 0, value).ok_or(Failure::Unsupported)
    }

    fn address(&self, instruction: &Instruction) -> Result<u64, Failure> {
        Ok(self.state.segments[instruction.memory_segment().number()].base + self.offset(instruction)?)
    }

    fn stack_pointer(&self) -> Register {
        if self.state.segments[SS].attributes & WIDE == 0 { Register::SP } else { Register::ESP }
    }

    fn push(&mut self, value: u64, bytes: usize) -> Result<(), Failure> {
        let pointer = self.stack_pointer();
        self.set_register(pointer, self.register(pointer)?.wrapping_sub(bytes as u64))?;
        self.store(self.state.segments[SS].base + self.register(pointer)?, bytes, value)
    }

    fn pop(&mut self, bytes: usize) -> Result<u64, Failure> {
        let (pointer, top) = (self.stack_pointer(), self.register(self.stack_pointer())?);
        self.set_register(pointer, top + bytes as u64)?;
        self.load(self.state.segments[SS].base + top, bytes)
    }

    fn load(&mut self, at: u64, bytes: usize) -> Result<u64, Failure> {
        (0..bytes as u64).rev().try_fold(0, |value, index| Ok(value << 8 | self.byte_at(at + index, false)?.read::<1>()))
    }

    fn store(&mut self, at: u64, bytes: usize, value: u64) -> Result<(), Failure> {
        for index in 0..bytes as u64 {
            self.byte_at(at + index, true)?.write::<1>(value >> (8 * index));
        }
        self.cpu.memory.wrote(at, bytes as u64);
        Ok(())
    }

    /// Waits for a byte of RAM, even if the CPU is kicked.
    fn byte_at(&mut self, at: u64, write: bool) -> Result<Place, Failure> {
        let place = self.cpu.memory.ram().place(at, 1).map_err(|_| Failure::Unsupported)?;
        loop {
            match place.touch(write, self.cpu.attention.word(), 0) {
                Ok(()) => return Ok(place),
                Err(Wait::Kicked) => {}
                Err(Wait::Lost) => return Err(Failure::Lost),
            }
        }
    }
}

/// Returns the size of the memory operand in bytes.
fn size_of(instruction: &Instruction) -> Result<usize, Failure> {
    Some(instruction.memory_size().size()).filter(|size| (1..=4).contains(size)).ok_or(Failure::Unsupported)
}

fn mask(bytes: usize) -> u64 {
    u64::MAX >> (64 - 8 * bytes)
}

fn compute<const SIZE: u8>(mnemonic: Mnemonic, a: u64, b: u64, flags: Flags) -> Result<(u64, Flags), Failure> {
    let b = b & mask(SIZE.into());
    let bit = 1 << (b % (8 * u64::from(SIZE)));
    let tested = flags.with_carry(a & bit != 0);
    Ok(match mnemonic {
        Mnemonic::Add => alu::add::<SIZE>(a, b),
        Mnemonic::Sub | Mnemonic::Cmp => alu::sub::<SIZE>(a, b),
        Mnemonic::And | Mnemonic::Test => alu::and::<SIZE>(a, b),
        Mnemonic::Or => alu::or::<SIZE>(a, b),
        Mnemonic::Xor => alu::xor::<SIZE>(a, b),
        Mnemonic::Shl => alu::shl::<SIZE>(a, b, flags),
        Mnemonic::Shr => alu::shr::<SIZE>(a, b, flags),
        Mnemonic::Bt | Mnemonic::Bts => (a | bit, tested),
        Mnemonic::Btr => (a & !bit, tested),
        _ => return Err(Failure::Unsupported),
    })
}
