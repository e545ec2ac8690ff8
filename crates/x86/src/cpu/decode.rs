//! Decodes instructions into operations, one block at a time.

use iced_x86::{Decoder, DecoderError, EncodingKind, Instruction, OpKind, Register};

use crate::cpu::exec::compare::Comparison;
use crate::cpu::exec::{self, MI, MR, RI, RM, RR};
use crate::cpuid::Model;
use crate::instructions::{BLOCK_INSTRUCTIONS_MAX, LONGEST, has_memory, has_narrow_address};
use crate::sys::code::{Handler, Op};
use crate::sys::regs::Reg;

/// Number of code bytes fetched to decode a block.
pub(crate) const WINDOW: usize = 256;

/// Whether to decode a whole block or a single instruction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    Block,
    /// A block that the translator profiles, and logs for shared code itself.
    ProfiledBlock,
    /// A single instruction.
    One,
}

/// Returns how many code bytes [`Decoded::block`] needs for the block at an address.
pub(crate) fn window_at(address: u64) -> usize {
    WINDOW.min(0x1000 - (address & 0xFFF) as usize)
}

/// The operations of a block under construction.
#[derive(Debug, Default)]
pub(crate) struct Decoded {
    pub(crate) model: Model,
    pub(crate) ops: Vec<Op>,
    /// Number of instructions in the block.
    pub(crate) count: u8,
    /// Whether the block is complete, because its last operation transfers control out of it.
    pub(crate) is_over: bool,
    /// Whether the last operation is a jump or call whose target is its displacement, and whose value is a link.
    pub(crate) ends_with_direct_branch: bool,
    /// Maximum number of instructions in this block. Set by an instruction with an interrupt shadow, such as STI, so that the
    /// block ends one instruction later.
    pub(crate) at_most: Option<u8>,
    /// Whether the block already has the operation that checks that SSE is enabled.
    pub(crate) has_vectors: bool,
    /// The instruction being added, if it is a comparison. `before` holds the same for the previous instruction.
    pub(crate) comparison: Option<Comparison>,
    before: Option<Comparison>,
    /// Replacement handler for the last operation, used if no instruction follows it in the block.
    alone: Option<Handler>,
}

/// The explicit operands of an instruction, two at most.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operands {
    /// Size of the first operand in bytes.
    pub(crate) size: u8,
    /// Whether each operand is a register, memory or an immediate: one of [`RR`] to [`MI`]. A single operand uses RR, MR or RI.
    pub(crate) kind: u8,
}

/// Flag in the `detail` field of an operation that computes an address: the instruction uses 32-bit addressing.
const NARROW: u8 = 1;

impl Decoded {
    pub(crate) fn for_model(model: Model) -> Self {
        Self { model, ..Self::default() }
    }

    pub(crate) fn clear(&mut self) {
        self.ops.clear();
        (self.count, self.is_over, self.at_most, self.alone) = (0, false, None, None);
        (self.has_vectors, self.comparison, self.ends_with_direct_branch) = (false, None, false);
    }

    /// Decodes the block at `rip`, of which only the offset in its page matters. Returns the offset at which the block ends, or
    /// `None` if its first instruction crosses a page boundary.
    pub(crate) fn block(&mut self, window: &[u8], rip: u64, wanted: Wanted) -> Option<u16> {
        self.clear();
        let reaches_end_of_page = window.len() < WINDOW;
        let mut decoder = Decoder::with_ip(64, window, rip, self.model.decoder_options());
        let most = if wanted == Wanted::One { 1 } else { BLOCK_INSTRUCTIONS_MAX };
        while !self.is_over && self.count < self.at_most.unwrap_or(most).min(most) {
            let left = window.len() - decoder.position();
            if left < LONGEST && !reaches_end_of_page && self.count > 0 {
                break;
            }
            let instruction = decoder.decode();
            if instruction.is_invalid() && decoder.last_error() == DecoderError::NoMoreBytes && left < LONGEST {
                break;
            }
            self.add(&instruction, &window[decoder.position() - instruction.len()..]);
            if decoder.position() == window.len() {
                break;
            }
        }
        (self.count > 0).then(|| self.finish())
    }

    /// Appends the operations for an instruction. `code` starts with the instruction's bytes.
    pub(crate) fn add(&mut self, instruction: &Instruction, code: &[u8]) {
        self.count += 1;
        self.before = self.comparison.take();
        let known = exec::v3::decode(self, instruction, code).or_else(|| self.add_legacy(instruction, code));
        if known.is_none() {
            // Instructions that CPUID does not advertise raise #UD.
            self.push(bare(instruction, exec::moves::undefined));
        }
    }

    /// Appends the operations for an instruction of x86-64-v2.
    fn add_legacy(&mut self, instruction: &Instruction, code: &[u8]) -> Option<()> {
        if instruction.encoding() != EncodingKind::Legacy {
            return None;
        }

        exec::branch::decode(self, instruction)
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
            .or_else(|| exec::system::decode(self, instruction))
    }

    pub(crate) fn push(&mut self, op: Op) {
        self.ops.push(op);
    }

    /// Fuses a conditional jump with the preceding comparison, if there is one.
    pub(crate) fn join_comparison(&mut self, condition: u8) {
        if let Some(handler) = self.before.and_then(|comparison| comparison.and_jump(condition))
            && let Some(op) = self.ops.last()
        {
            op.handler.set(handler);
        }
    }

    /// Appends an operation that ends the block.
    pub(crate) fn end_with(&mut self, op: Op) {
        self.ops.push(Op { count: self.count, ..op });
        self.is_over = true;
    }

    /// Starts an interrupt shadow: no interrupt is taken between this instruction and the next, and the block ends after both.
    /// If the next instruction is not in the block, `alone` handles this one instead.
    pub(crate) fn shadow(&mut self, alone: Handler) {
        self.at_most = Some(self.count + 1);
        self.alone = Some(alone);
    }

    /// Completes the block after its last instruction has been added. Returns the offset in the page at which the block ends.
    pub(crate) fn finish(&mut self) -> u16 {
        if let Some(alone) = self.alone
            && self.at_most == Some(self.count + 1)
            && let Some(op) = self.ops.pop()
        {
            self.end_with(Op { handler: alone.into(), ..op });
        }
        let last = self.ops.last().expect("an instruction has an operation").clone();
        let end = last.start + u16::from(last.length);
        if !self.is_over {
            self.end_with(Op { value: 0.into(), start: end, length: 0, detail: 0, ..last }.with(exec::branch::end));
        }
        exec::runs::join(&self.ops);
        end
    }

    /// Builds an operation for the instruction, including its memory operand if it has one.
    pub(crate) fn op(&mut self, instruction: &Instruction, handler: Handler) -> Op {
        let op = bare(instruction, handler);
        if has_memory(instruction) { self.with_address(instruction, op) } else { op }
    }

    /// Builds an operation with both explicit operands. The caller sets the handler.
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

    /// Builds the operands of LEA, which ignores the segment base.
    pub(crate) fn lea(&mut self, instruction: &Instruction) -> (Op, Operands) {
        let mut plain = *instruction;
        plain.set_segment_prefix(Register::None);
        self.operands(&plain)
    }

    /// Fills in base, index, scale and displacement. Addresses that do not fit this form (a segment base, 32-bit addressing, a
    /// 64-bit displacement) are computed by an extra operation first.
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
        // Omit AL as an index register: only XLAT uses it, and the XLAT handler adds AL itself.
        let index = if matches!(index, Register::None | Register::AL) { Reg::ZERO } else { place_of(index) };
        let shift = instruction.memory_index_scale().trailing_zeros().to_le_bytes()[0];
        let op = Op { base, index, shift, ..op };
        match i32::try_from(displacement.cast_signed()) {
            Ok(displacement) if segment == Reg::ZERO && !is_narrow => Op { displacement, ..op },
            // Fast path for per-CPU and thread-local data. Excludes RSP and RBP, where a fault would be reported as #SS.
            Ok(displacement) if index == Reg::ZERO && !is_narrow && !matches!(base, Reg::RSP | Reg::RBP) => {
                Op { displacement, index: segment, shift: 0, ..op }
            }
            _ => {
                let before = Op {
                    handler: (compute_address as Handler).into(),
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

fn compute_address(cpu: &mut crate::cpu::Cpu, op: crate::sys::code::At) {
    let address = cpu.address(op).wrapping_add(op.value.get());
    let address = if op.detail & NARROW != 0 { address & 0xFFFF_FFFF } else { address };
    cpu.regs.set::<8>(Reg::ADDRESS, address.wrapping_add(cpu.regs.get::<8>(op.from)));
    op.next().run(cpu);
}

/// Builds an operation for the instruction without decoding a memory operand.
pub(crate) fn bare(instruction: &Instruction, handler: Handler) -> Op {
    Op {
        handler: handler.into(),
        value: 0.into(),
        displacement: 0,
        start: (instruction.ip() & 0xFFF) as u16,
        length: instruction.len() as u8,
        // Give stack instructions RSP as their base, so that a non-canonical stack address raises #SS instead of #GP.
        base: if instruction.stack_pointer_increment() == 0 { Reg::ZERO } else { Reg::RSP },
        index: Reg::ZERO,
        shift: 0,
        to: Reg::ZERO,
        from: Reg::ZERO,
        detail: 0,
        count: 0,
    }
}

/// Returns the register that holds the memory operand's segment base.
pub(crate) fn segment_of(instruction: &Instruction) -> Reg {
    match instruction.memory_segment() {
        Register::FS => Reg::FS,
        Register::GS => Reg::GS,
        _ => Reg::ZERO,
    }
}

/// Returns the register file offset of a general-purpose register or sub-register.
pub(crate) fn place_of(register: Register) -> Reg {
    match register {
        Register::AH => Reg(1),
        Register::CH => Reg(9),
        Register::DH => Reg(17),
        Register::BH => Reg(25),
        register => Reg::general(register.full_register().number() as u8),
    }
}

/// Returns the condition code of a Jcc, SETcc or CMOVcc, as encoded in the opcode.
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
