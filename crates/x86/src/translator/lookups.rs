//! Decides which memory accesses share a TLB lookup.
//!
//! A lookup yields the host address of a range of bytes within one page. Later accesses can use it if their distance from the
//! first is known, which is the case if their registers differ only by constants. The range grows to include them. Since each
//! access is a constant offset into the range, an error here could confuse the guest, but never reach other memory.

use iced_x86::{Code, Instruction, OpKind, Register};

use super::allow::Form;
use super::graph::{Graph, Node};
use super::homes::number_of;
use super::registers;
use crate::instructions::{has_memory, has_narrow_address, required_alignment};
use crate::layout::{Miss, context};

/// A TLB lookup. Offsets count from the address of its first access.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lookup {
    pub(super) start: i64,
    pub(super) end: i64,
    pub(super) is_write: bool,
    pub(super) is_shared: bool,
    /// The alignment that the start of the range must have.
    pub(super) alignment: u8,
    /// The pointer in the context that keeps the result, if RSI is overwritten before its last use.
    pub(super) kept_in: Option<usize>,
}

/// One access's use of a lookup.
#[derive(Clone, Copy, Debug)]
pub(super) struct Use {
    /// Index in [`Plan::lookups`].
    pub(super) lookup: usize,
    /// Distance from the lookup's first access.
    pub(super) offset: i64,
    pub(super) source: Source,
}

/// Where an access gets its lookup's host address from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// It does the lookup.
    Tlb,
    /// It is still in RSI.
    Register,
    /// It is in [`Lookup::kept_in`].
    Context,
}

/// The accesses of one instruction. The operand comes first.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Uses {
    pub(super) operand: Option<Use>,
    pub(super) stack: Option<Use>,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) lookups: Vec<Lookup>,
    /// For each node.
    pub(super) uses: Vec<Uses>,
}

/// The value of a register: an unknown that is identified by a number, plus a constant.
#[derive(Clone, Copy, Debug, Default)]
struct Value {
    unknown: u32,
    constant: i64,
}

/// The unknowns for a missing register, and for the address of the code's page.
const ZERO: u32 = 0;
const CODE_PAGE: u32 = 1;

/// The part of an address that is not constant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Origin {
    base: u32,
    index: u32,
    scale: u8,
    segment: Register,
}

#[derive(Clone, Copy, Debug)]
struct Access {
    origin: Origin,
    constant: i64,
    size: i64,
    alignment: u8,
    is_write: bool,
}

/// A lookup whose result is available.
#[derive(Clone, Copy, Debug)]
struct Available {
    lookup: usize,
    origin: Origin,
    /// The constant of its first access.
    constant: i64,
    /// The value of [`Path::branches`] at its first access.
    branches: u32,
}

/// The state of the analysis at a node, from the only path that leads there.
#[derive(Clone, Debug, Default)]
struct Path {
    registers: [Value; 16],
    /// By the number of the pointer in the context that each would be kept in.
    available: [Option<Available>; context::POINTER_COUNT],
    /// The position in `available` that is replaced next.
    oldest: usize,
    /// The lookup whose result is in RSI.
    in_register: Option<usize>,
    /// Number of conditional branches so far.
    branches: u32,
}

struct Planner {
    lookups: Vec<Lookup>,
    path: Path,
    unknowns: u32,
    shares_lookups: bool,
}

pub(super) fn plan(graph: &Graph, shares_lookups: bool) -> Plan {
    let mut planner = Planner { lookups: Vec::new(), path: Path::default(), unknowns: CODE_PAGE, shares_lookups };
    let mut uses = Vec::with_capacity(graph.nodes.len());
    // The paths to nodes that are reached by a jump, by node.
    let mut waiting: Vec<(usize, Path)> = Vec::new();

    for (number, node) in graph.nodes.iter().enumerate() {
        if node.is_leader() {
            planner.forget_everything();
        } else if let Some(position) = waiting.iter().position(|(other, _)| *other == number) {
            planner.path = waiting.swap_remove(position).1;
        }

        uses.push(planner.plan_accesses(node));
        planner.update_registers(node);

        planner.path.branches += u32::from(node.form == Form::JumpIf);
        for successor in [node.next, node.target].into_iter().flatten() {
            if successor != number + 1 && !graph.nodes[successor].is_leader() {
                waiting.push((successor, planner.path.clone()));
            }
        }
    }
    Plan { lookups: planner.lookups, uses }
}

impl Planner {
    fn new_value(&mut self) -> Value {
        self.unknowns += 1;
        Value { unknown: self.unknowns, constant: 0 }
    }

    fn forget_everything(&mut self) {
        let registers = std::array::from_fn(|_| self.new_value());
        self.path = Path { registers, ..Path::default() };
    }

    fn value_of(&self, register: Register) -> Value {
        match register {
            Register::None => Value { unknown: ZERO, constant: 0 },
            Register::RIP => Value { unknown: CODE_PAGE, constant: 0 },
            _ => self.path.registers[number_of(register)],
        }
    }

    fn plan_accesses(&mut self, node: &Node) -> Uses {
        let instruction = &node.instruction;
        let has_operand = matches!(node.form, Form::Copy | Form::Push | Form::Divide | Form::IndirectJump | Form::IndirectCall);
        let operand = (has_operand && has_memory(instruction)).then(|| {
            let access = self.operand_of(instruction, node.writes_memory);
            self.find_lookup(access)
        });

        let stack = match node.form {
            Form::Push | Form::PushFlags | Form::Call | Form::IndirectCall => Some(self.word_at(Register::RSP, -8, true)),
            Form::Pop | Form::Return => Some(self.word_at(Register::RSP, 0, false)),
            Form::Leave => Some(self.word_at(Register::RBP, 0, false)),
            _ => None,
        };
        let stack = stack.map(|access| self.find_lookup(access));

        if registers::overwrites_pointer(node) {
            self.path.in_register = None;
        }
        Uses { operand, stack }
    }

    fn operand_of(&mut self, instruction: &Instruction, is_write: bool) -> Access {
        let scale = instruction.memory_index_scale() as u8;
        let index = self.value_of(instruction.memory_index());
        // A 32-bit address may wrap around, so its distance from others is not known.
        let base = if has_narrow_address(instruction) { self.new_value() } else { self.value_of(instruction.memory_base()) };
        let segment = match instruction.memory_segment() {
            segment @ (Register::FS | Register::GS) => segment,
            _ => Register::None,
        };

        Access {
            origin: Origin { base: base.unknown, index: index.unknown, scale, segment },
            constant: base.constant + index.constant * i64::from(scale) + instruction.memory_displacement64().cast_signed(),
            size: instruction.memory_size().size() as i64,
            alignment: required_alignment(instruction),
            is_write,
        }
    }

    fn word_at(&self, register: Register, offset: i64, is_write: bool) -> Access {
        let base = self.value_of(register);
        let origin = Origin { base: base.unknown, index: ZERO, scale: 1, segment: Register::None };
        Access { origin, constant: base.constant + offset, size: 8, alignment: 1, is_write }
    }

    /// Adds an access to an available lookup, or starts a new one.
    fn find_lookup(&mut self, access: Access) -> Use {
        for age in 1..=context::POINTER_COUNT {
            let pointer = (self.path.oldest + context::POINTER_COUNT - age) % context::POINTER_COUNT;
            let Some(available) = self.path.available[pointer] else { break };
            if available.origin != access.origin {
                continue;
            }
            let Some(mut lookup) = self.widened(available, access) else { continue };

            let is_in_register = self.path.in_register.replace(available.lookup) == Some(available.lookup);
            if !is_in_register {
                lookup.kept_in = Some(pointer);
            }
            self.lookups[available.lookup] = lookup;

            let source = if is_in_register { Source::Register } else { Source::Context };
            return Use { lookup: available.lookup, offset: access.constant - available.constant, source };
        }

        let lookup = self.lookups.len();
        let Access { origin, constant, size, alignment, is_write } = access;
        self.lookups.push(Lookup { start: 0, end: size, is_write, is_shared: false, alignment, kept_in: None });
        self.path.in_register = Some(lookup);
        if self.shares_lookups {
            self.path.available[self.path.oldest] = Some(Available { lookup, origin, constant, branches: self.path.branches });
            self.path.oldest = (self.path.oldest + 1) % context::POINTER_COUNT;
        }
        Use { lookup, offset: 0, source: Source::Tlb }
    }

    /// Returns a lookup as it would be with another access, if it can take that.
    fn widened(&self, available: Available, access: Access) -> Option<Lookup> {
        let lookup = self.lookups[available.lookup];
        let offset = access.constant - available.constant;

        // A write that may not happen must not make a lookup fail on a page that is read-only.
        if access.is_write && !lookup.is_write && available.branches != self.path.branches {
            return None;
        }
        // The offset of a RIP-relative address in its page is known, so a lookup across two pages would always fail.
        if access.origin.base == CODE_PAGE && access.constant >> 12 != available.constant >> 12 {
            return None;
        }

        let start = lookup.start.min(offset);
        let end = lookup.end.max(offset + access.size);

        // One check of the start must cover all operands that need alignment.
        let alignment = lookup.alignment.max(access.alignment);
        let aligned_at = if access.alignment > lookup.alignment { offset } else { lookup.start };
        if (offset - lookup.start) % i64::from(lookup.alignment.min(access.alignment)) != 0 {
            return None;
        }
        let start = start - (start - aligned_at).rem_euclid(alignment.into());
        if end - start > Miss::SPAN_MAX.into() {
            return None;
        }

        Some(Lookup { start, end, is_write: lookup.is_write || access.is_write, is_shared: true, alignment, ..lookup })
    }

    fn update_registers(&mut self, node: &Node) {
        let known = self.known_result(node);
        let stack = self.value_of(if node.form == Form::Leave { Register::RBP } else { Register::RSP });

        for number in node.written.numbers() {
            self.path.registers[number] = self.new_value();
        }
        if let Some(value) = known {
            self.path.registers[number_of(node.instruction.op0_register())] = value;
        }

        match node.form {
            Form::Push | Form::PushFlags => self.path.registers[number_of(Register::RSP)] = stack.plus(-8),
            Form::Pop if node.instruction.op0_register() == Register::RSP => {}
            Form::Pop | Form::Leave => self.path.registers[number_of(Register::RSP)] = stack.plus(8),
            Form::SwapGs => self.path.available = Default::default(),
            _ => {}
        }
    }

    /// Returns the new value of the first operand, if it is another register's value plus a constant.
    fn known_result(&self, node: &Node) -> Option<Value> {
        let instruction = &node.instruction;
        if !matches!(node.form, Form::Copy | Form::Lea)
            || instruction.op_count() == 0
            || instruction.op0_kind() != OpKind::Register
        {
            return None;
        }
        let changed_by = |constant: i64| Some(self.value_of(instruction.op0_register()).plus(constant));

        match instruction.code() {
            Code::Mov_r64_rm64 | Code::Mov_rm64_r64 if instruction.op1_kind() == OpKind::Register => {
                Some(self.value_of(instruction.op1_register()))
            }
            Code::Lea_r64_m if instruction.memory_index() == Register::None && !has_narrow_address(instruction) => {
                Some(self.value_of(instruction.memory_base()).plus(instruction.memory_displacement64().cast_signed()))
            }
            Code::Add_rm64_imm8 | Code::Add_rm64_imm32 => changed_by(instruction.immediate(1).cast_signed()),
            Code::Sub_rm64_imm8 | Code::Sub_rm64_imm32 => changed_by(-instruction.immediate(1).cast_signed()),
            Code::Inc_rm64 => changed_by(1),
            Code::Dec_rm64 => changed_by(-1),
            _ => None,
        }
    }
}

impl Value {
    fn plus(self, constant: i64) -> Self {
        Self { constant: self.constant + constant, ..self }
    }
}
