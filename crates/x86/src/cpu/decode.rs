//! From instructions to operations: a block at a time.

use iced_x86::{Instruction, Mnemonic, OpKind, Register};

use crate::cpu::exec::compare::Comparison;
use crate::cpu::exec::{self, MI, MR, RI, RM, RR};
use crate::sys::code::{Handler, Op};
use crate::sys::regs::Reg;

/// The operations of a block under construction.
#[derive(Debug, Default)]
pub(crate) struct Decoded {
    pub(crate) ops: Vec<Op>,
    /// Instructions in it.
    pub(crate) count: u8,
    /// Whether its last operation leaves it.
    pub(crate) is_over: bool,
    /// How many instructions it may have, where an instruction has said so.
    pub(crate) at_most: Option<u8>,
    /// Whether a vector instruction is among them, before which it was looked whether there are any.
    pub(crate) has_vectors: bool,
    /// The instruction being added, and the one before it, if they are comparisons.
    pub(crate) comparison: Option<Comparison>,
    before: Option<Comparison>,
    /// Takes the place of the last operation if no instruction follows it in the block.
    alone: Option<Handler>,
}

/// The explicit operands of an instruction, two at most.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operands {
    /// Bytes of the first.
    pub(crate) size: u8,
    /// Where they are: [`RR`] to [`MI`]. One operand is RR, MR or RI.
    pub(crate) kind: u8,
}

/// Bits of `detail` of an operation that works out an address.
const NARROW: u8 = 1;

impl Decoded {
    pub(crate) fn clear(&mut self) {
        self.ops.clear();
        (self.count, self.is_over, self.at_most, self.alone) = (0, false, None, None);
        (self.has_vectors, self.comparison) = (false, None);
    }

    /// Appends what an instruction does, whose bytes `code` begins with.
    pub(crate) fn add(&mut self, instruction: &Instruction, code: &[u8]) {
        self.count += 1;
        self.before = self.comparison.take();
        let known = exec::branch::decode(self, instruction)
            .or_else(|| exec::arithmetic::decode(self, instruction))
            .or_else(|| exec::moves::decode(self, instruction))
            .or_else(|| exec::mmx::decode(self, instruction))
            .or_else(|| exec::vector_moves::decode(self, instruction))
            .or_else(|| exec::scalar::decode(self, instruction))
            .or_else(|| exec::vector::decode(self, instruction))
            .or_else(|| exec::x87::decode(self, instruction, code))
            .or_else(|| exec::bits::decode(self, instruction))
            .or_else(|| exec::strings::decode(self, instruction))
            .or_else(|| exec::segments::decode(self, instruction))
            .or_else(|| exec::system::decode(self, instruction));
        if known.is_none() {
            // An instruction that CPUID does not offer is undefined.
            let op = self.op(instruction, exec::moves::undefined);
            self.push(op);
        }
    }

    pub(crate) fn push(&mut self, op: Op) {
        self.ops.push(op);
    }

    /// A jump on a condition follows: if a comparison is before it, that does both.
    pub(crate) fn join_comparison(&mut self, condition: u8) {
        if let Some(handler) = self.before.and_then(|comparison| comparison.and_jump(condition))
            && let Some(op) = self.ops.last()
        {
            op.handler.set(handler);
        }
    }

    /// Appends an operation that leaves the block by itself.
    pub(crate) fn end_with(&mut self, op: Op) {
        self.ops.push(Op { count: self.count, ..op });
        self.is_over = true;
    }

    /// The instruction being added and the next one belong together: nothing comes in between, and the block ends behind both. If
    /// the next one is not in the block, `alone` sees to it.
    pub(crate) fn shadow(&mut self, alone: Handler) {
        self.at_most = Some(self.count + 1);
        self.alone = Some(alone);
    }

    /// To be called when no more instructions are added.
    pub(crate) fn finish(&mut self) {
        if let Some(alone) = self.alone
            && self.at_most == Some(self.count + 1)
            && let Some(op) = self.ops.pop()
        {
            self.end_with(Op { handler: alone.into(), ..op });
        }
    }

    /// An operation of the instruction, with its memory operand if it has one.
    pub(crate) fn op(&mut self, instruction: &Instruction, handler: Handler) -> Op {
        let op = bare(instruction, handler);
        if has_memory(instruction) { self.with_address(instruction, op) } else { op }
    }

    /// An operation with both explicit operands in place; the handler is the caller's to put in.
    pub(crate) fn operands(&mut self, instruction: &Instruction) -> (Op, Operands) {
        let op = self.op(instruction, exec::moves::undefined);
        let kind = |n: u32| (n < instruction.op_count()).then(|| instruction.op_kind(n));
        let (first, second) = (kind(0), kind(1));
        let place = |n| place_of(instruction.op_register(n));
        let (kind, op) = match (first, second) {
            (Some(OpKind::Register), Some(OpKind::Register)) => (RR, Op { to: place(0), from: place(1), ..op }),
            (Some(OpKind::Register), Some(OpKind::Memory)) => (RM, Op { to: place(0), ..op }),
            (Some(OpKind::Memory), Some(OpKind::Register)) => (MR, Op { from: place(1), ..op }),
            (Some(OpKind::Register), None) => (RR, Op { to: place(0), ..op }),
            (Some(OpKind::Memory), None) => (MR, op),
            (Some(OpKind::Register), Some(_)) => {
                op.value.set(instruction.immediate(1));
                (RI, Op { to: place(0), ..op })
            }
            (Some(OpKind::Memory), Some(_)) => {
                op.value.set(instruction.immediate(1));
                (MI, op)
            }
            _ => (RI, op),
        };
        let size = match first {
            Some(OpKind::Register) => instruction.op0_register().size(),
            _ => instruction.memory_size().size(),
        };
        (op, Operands { size: u8::try_from(size).unwrap_or(0), kind })
    }

    /// The operands of LEA, whose address no segment is added to.
    pub(crate) fn lea(&mut self, instruction: &Instruction) -> (Op, Operands) {
        let mut plain = *instruction;
        plain.set_segment_prefix(Register::None);
        self.operands(&plain)
    }

    /// Base, index, scale and displacement. What does not fit there (a segment's base, 32-bit addresses, far displacements) is
    /// worked out by an operation before.
    fn with_address(&mut self, instruction: &Instruction, op: Op) -> Op {
        let segment = segment_of(instruction);
        let page = instruction.ip() & !0xFFF;
        let base = instruction.memory_base();
        let index = instruction.memory_index();
        let is_narrow = has_narrow_address(instruction);
        let (base, displacement) = match base {
            Register::RIP | Register::EIP => (Reg::PAGE, instruction.memory_displacement64().wrapping_sub(page)),
            Register::None => (Reg::ZERO, instruction.memory_displacement64()),
            base => (place_of(base), instruction.memory_displacement64()),
        };
        // XLAT adds its AL itself.
        let index = if matches!(index, Register::None | Register::AL) { Reg::ZERO } else { place_of(index) };
        let shift = instruction.memory_index_scale().trailing_zeros().to_le_bytes()[0];
        let op = Op { base, index, shift, ..op };
        match i32::try_from(displacement.cast_signed()) {
            Ok(displacement) if segment == Reg::ZERO && !is_narrow => Op { displacement, ..op },
            // As kernels and threads reach what is their own. Not at RSP or RBP, where a fault would be taken for the stack's.
            Ok(displacement) if index == Reg::ZERO && !is_narrow && !matches!(base, Reg::RSP | Reg::RBP) => {
                Op { displacement, index: segment, shift: 0, ..op }
            }
            _ => {
                let before = Op {
                    handler: (work_out_address as Handler).into(),
                    from: segment,
                    detail: if is_narrow { NARROW } else { 0 },
                    ..op.clone()
                };
                before.value.set(displacement);
                self.push(before);
                Op { base: Reg::ADDRESS, index: Reg::ZERO, displacement: 0, ..op }
            }
        }
    }
}

fn work_out_address(cpu: &mut crate::cpu::Cpu, op: crate::sys::code::At) {
    let address = cpu.address(op).wrapping_add(op.value.get());
    let address = if op.detail & NARROW != 0 { address & 0xFFFF_FFFF } else { address };
    cpu.regs.set::<8>(Reg::ADDRESS, address.wrapping_add(cpu.regs.get::<8>(op.from)));
    op.next().run(cpu);
}

/// An operation without memory operand.
pub(crate) fn bare(instruction: &Instruction, handler: Handler) -> Op {
    Op {
        handler: handler.into(),
        value: 0.into(),
        displacement: 0,
        start: (instruction.ip() & 0xFFF) as u16,
        length: instruction.len() as u8,
        // What it accesses there faults like a memory operand at that register.
        base: if instruction.stack_pointer_increment() == 0 { Reg::ZERO } else { Reg::RSP },
        index: Reg::ZERO,
        shift: 0,
        to: Reg::ZERO,
        from: Reg::ZERO,
        detail: 0,
        count: 0,
    }
}

/// Where the base of the memory operand's segment is.
pub(crate) fn segment_of(instruction: &Instruction) -> Reg {
    match instruction.memory_segment() {
        Register::FS => Reg::FS,
        Register::GS => Reg::GS,
        _ => Reg::ZERO,
    }
}

/// Whether the memory operand's address has 32 bits.
pub(crate) fn has_narrow_address(instruction: &Instruction) -> bool {
    let (base, index) = (instruction.memory_base(), instruction.memory_index());
    // Without registers only the displacement's size tells.
    let has_none = base == Register::None && index == Register::None;
    base.size() == 4 || index.size() == 4 || has_none && instruction.memory_displ_size() == 4
}

fn has_memory(instruction: &Instruction) -> bool {
    (0..instruction.op_count()).any(|n| instruction.op_kind(n) == OpKind::Memory)
}

/// Where a register is: a general one, or the low part of one.
pub(crate) fn place_of(register: Register) -> Reg {
    match register {
        Register::AH => Reg(1),
        Register::CH => Reg(9),
        Register::DH => Reg(17),
        Register::BH => Reg(25),
        register => Reg::general(register.full_register().number() as u8),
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

/// The condition's number in opcodes, of Jcc, SETcc and CMOVcc.
pub(crate) fn condition_of(instruction: &Instruction) -> Option<u8> {
    use iced_x86::ConditionCode as Condition;
    Some(match instruction.condition_code() {
        Condition::o => 0,
        Condition::no => 1,
        Condition::b => 2,
        Condition::ae => 3,
        Condition::e => 4,
        Condition::ne => 5,
        Condition::be => 6,
        Condition::a => 7,
        Condition::s => 8,
        Condition::ns => 9,
        Condition::p => 10,
        Condition::np => 11,
        Condition::l => 12,
        Condition::ge => 13,
        Condition::le => 14,
        Condition::g => 15,
        _ => return None,
    })
}
