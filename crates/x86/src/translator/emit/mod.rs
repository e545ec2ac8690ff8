//! Writes the host code of a unit: its nodes in the order of their addresses, and then the stubs for rare cases.

mod branches;
mod memory;

use iced_x86::{Code, ConditionCode, Instruction, Mnemonic, OpKind, Register};

use super::allow::{Form, has_high_byte};
use super::assembler::{Assembler, Label};
use super::flags::{Comparison, FlagState};
use super::graph::{Graph, Node, is_shift_by_cl};
use super::homes::{
    GUEST_RAX, GUEST_RSP, Home, POINTER, RegisterSet, TEMPORARY, at, home_of, in_context, in_workspace, part_of,
};
use super::lookups::{Plan, Uses};
use super::registers;
use super::{Request, Unit};
use crate::board::Attention;
use crate::instructions::rflags;
use crate::layout::{Miss, Position, Site, Stop, context};

/// Code for a rare case.
#[derive(Clone, Copy, Debug)]
enum Stub {
    /// A lookup has missed. RSI is the distance from the tag of the entry that RAX selects.
    Miss(Miss),
    Exit(Stop),
    /// A conditional branch leaves the unit, from one offset to another.
    Branch {
        from: u16,
        to: i64,
    },
    /// The entry of a node that the preceding node falls through to.
    Entry(usize),
    /// The head of a loop, at this offset, must poll for events.
    Poll(u16),
}

/// A stub that is still to be written.
#[derive(Debug)]
struct PendingStub {
    label: Label,
    stub: Stub,
    /// Where the flags are when it is reached, unless they are dead.
    flags: Option<FlagState>,
}

struct Emitter<'a> {
    request: &'a Request<'a>,
    nodes: &'a [Node],
    plan: &'a Plan,
    assembler: Assembler,
    /// The label of each node.
    labels: Vec<Label>,
    exits: branches::Exits,
    stubs: Vec<PendingStub>,
    entries: Vec<(u16, Position)>,
    cell_targets: Vec<i64>,
    flags: FlagState,
    /// The flags at nodes that are reached only by one jump, by node.
    waiting: Vec<(usize, FlagState)>,
    /// Whether the code so far falls through to the next node.
    falls_through: bool,
    /// The amount that consecutive pushes and pops have yet to add to the guest's RSP.
    stack_change: i64,
    /// Number of instructions since the last entry, which the next poll subtracts from the budget.
    executed: u32,
}

pub(super) fn emit(request: &Request<'_>, graph: &Graph, plan: &Plan) -> Unit {
    let mut assembler = Assembler::new(request.position, graph.nodes.len());
    let mut emitter = Emitter {
        request,
        nodes: &graph.nodes,
        plan,
        labels: graph.nodes.iter().map(|_| assembler.label()).collect(),
        exits: branches::Exits::new(&mut assembler),
        assembler,
        stubs: Vec::with_capacity(graph.nodes.len()),
        entries: Vec::new(),
        cell_targets: Vec::new(),
        flags: FlagState::default(),
        waiting: Vec::new(),
        falls_through: false,
        stack_change: 0,
        executed: 0,
    };

    for number in 0..graph.nodes.len() {
        emitter.begin_node(number);
        emitter.translate_node(number);
        emitter.end_node(number);
    }
    emitter.write_stubs();

    emitter.entries.sort_unstable_by_key(|(offset, _)| *offset);
    Unit {
        code: emitter.assembler.finish(),
        position: request.position,
        first_cell: request.first_cell.map_or(0, |cell| cell.0),
        cell_targets: emitter.cell_targets,
        entries: emitter.entries,
        interpreted: graph
            .nodes
            .iter()
            .filter(|node| node.is_entry && node.form == Form::Interpret)
            .map(Node::offset)
            .collect(),
        lines: graph.lines,
        tail_len: graph.tail_len,
        instructions: graph.nodes.len() as u32,
    }
}

impl Emitter<'_> {
    fn translate_node(&mut self, number: usize) {
        let node = &self.nodes[number];
        let uses = self.plan.uses[number];
        self.executed += 1;
        if node.ends_in_next_page() {
            self.check_next_page(node);
        }

        let is_plain_push = node.form == Form::Push && !node.read_operands.contains(Register::RSP);
        if !is_plain_push && !matches!(node.form, Form::Pop | Form::Call | Form::Return | Form::Skip) {
            self.update_stack_pointer();
        }

        match node.form {
            Form::Skip => {}
            Form::Copy => self.copy(node, uses),
            Form::Lea => self.load_address(node),
            Form::Push => self.push(node, uses),
            Form::PushFlags => self.push_flags(node, uses),
            Form::Pop | Form::Leave => self.pop(node, uses),
            Form::Divide => self.divide(node, uses),
            Form::BitString => self.bit_string(node),
            Form::Repeat => self.repeat(node),
            Form::DisableInterrupts | Form::EnableInterrupts => self.set_interrupt_flag(node),
            Form::ClearDirection => {
                self.vacate_flags(node);
                let mask = !(rflags::DIRECTION >> 8) as i32;
                self.assembler.add(Instruction::with2(Code::And_rm8_imm8, in_context(context::RFLAGS + 1), mask));
            }
            Form::SwapGs => self.swap_gs(),
            Form::JumpIf => self.jump_if(number),
            Form::Jump => self.go_to(number, node.target, node.instruction.near_branch64()),
            Form::Call | Form::IndirectCall => self.call(number, uses),
            Form::IndirectJump => self.jump_indirectly(node, uses),
            Form::Return => self.return_to_caller(node, uses),
            Form::Interpret => {
                self.flags.save(&mut self.assembler);
                self.exit(Stop::Interpret(self.site_of(node)));
            }
        }
    }

    /// Leaves a node to the interpreter, unless the run loop has confirmed its bytes in the next page.
    fn check_next_page(&mut self, node: &Node) {
        self.update_stack_pointer();
        self.vacate_flags(node);

        let interpreter = self.interpreter_for(node);
        self.assembler.add(Instruction::with2(Code::Cmp_rm8_imm8, in_workspace(self.request.slot.offset() + 8), 0));
        self.assembler.jump_if(ConditionCode::e, interpreter);
    }

    fn site_of(&self, node: &Node) -> Site {
        Site { slot: self.request.slot, offset: node.offset() }
    }

    /// Applies the pushes and pops so far to the guest's RSP.
    fn update_stack_pointer(&mut self) {
        let change = std::mem::take(&mut self.stack_change);
        self.assembler.sum(GUEST_RSP, GUEST_RSP, change);
    }

    /// Prepares for code that overwrites the host's flags before a node has had any effect. May overwrite RAX.
    fn vacate_flags(&mut self, node: &Node) {
        self.flags.vacate_host(&mut self.assembler, node.live_before != 0);
    }

    /// Prepares for a node's writes to guest registers. Does not overwrite RAX.
    fn before_writing(&mut self, node: &Node) {
        self.flags.before_writing(&mut self.assembler, node.written, node.live_after & !node.flags_written != 0);
    }

    /// Returns the label of a new stub, which is reached before the node has had any effect.
    fn stub(&mut self, node: &Node, stub: Stub) -> Label {
        let label = self.assembler.label();
        self.stubs.push(PendingStub { label, stub, flags: (node.live_before != 0).then_some(self.flags) });
        label
    }

    /// Returns the label of a stub that leaves a node to the interpreter.
    fn interpreter_for(&mut self, node: &Node) -> Label {
        self.stub(node, Stub::Exit(Stop::Interpret(self.site_of(node))))
    }

    fn exit(&mut self, stop: Stop) {
        self.set_exit_word(stop);
        self.assembler.put(&self.assembler.snippets.exit);
    }

    fn set_exit_word(&mut self, stop: Stop) {
        let snippets = self.assembler.snippets;
        match u32::try_from(stop.to_bits()) {
            Ok(word) => self.assembler.put_with(&snippets.set_short_word, word.to_le_bytes()),
            Err(_) => self.assembler.put_with(&snippets.set_long_word, stop.to_bits().to_le_bytes()),
        }
    }

    fn write_stubs(&mut self) {
        let stubs = std::mem::take(&mut self.stubs);

        // Branches come first, since some of them are taken often.
        let is_branch = |pending: &&PendingStub| matches!(pending.stub, Stub::Branch { .. } | Stub::Entry(_));
        for pending in stubs.iter().filter(is_branch).chain(stubs.iter().filter(|pending| !is_branch(pending))) {
            self.write_stub(pending);
        }
        self.write_exits();
    }

    fn write_stub(&mut self, pending: &PendingStub) {
        self.assembler.bind(pending.label);
        if let Stub::Miss(miss) = pending.stub {
            self.restore_missed_address(miss);
        }
        if let Some(mut flags) = pending.flags {
            flags.save(&mut self.assembler);
        }

        match pending.stub {
            Stub::Miss(miss) => self.exit(Stop::Miss(miss)),
            Stub::Exit(stop) => self.exit(stop),
            Stub::Branch { from, to } => self.leave_unit(from, to),
            Stub::Entry(number) => {
                self.check_entry(number);
                self.assembler.jump(self.labels[number]);
            }
            Stub::Poll(offset) => {
                self.load_linear_address(POINTER, offset.into());
                self.exit(Stop::Poll);
            }
        }
    }

    fn copy(&mut self, node: &Node, uses: Uses) {
        let offset = uses.operand.map(|operand| self.find_operand(node, operand));

        // A partial write keeps the other flags, so they must be in the host's flags too.
        let is_shift = is_shift_by_cl(&node.instruction);
        let changes_flags = node.flags_written != 0 || is_shift;
        if node.flags_read != 0 || changes_flags && node.live_after & !node.flags_written != 0 {
            self.flags.load(&mut self.assembler);
        }
        self.before_writing(node);

        let instruction = registers::copy(&mut self.assembler, node, offset);
        if changes_flags {
            self.flags = FlagState::computed(comparison_of(node, instruction));
        }
    }

    fn load_address(&mut self, node: &Node) {
        let instruction = &node.instruction;
        let to = instruction.op0_register();
        self.before_writing(node);

        let address =
            registers::effective_address(&mut self.assembler, instruction, self.request.slot, 0, [TEMPORARY, POINTER]);
        let host = match home_of(to) {
            Home::Host(host) => host,
            Home::Spilled(_) => TEMPORARY,
        };
        self.assembler.add(Instruction::with2(instruction.code(), part_of(host, to.size()), address));
        registers::write(&mut self.assembler, to, host);
    }

    fn push(&mut self, node: &Node, uses: Uses) {
        let instruction = &node.instruction;
        self.keep_memory_operand(node, uses);
        let top = self.find_stack(node, uses);
        self.before_writing(node);

        match instruction.op0_kind() {
            OpKind::Register => {
                let value = registers::read(&mut self.assembler, instruction.op0_register(), TEMPORARY);
                self.assembler.store(top, value);
            }
            OpKind::Memory => {
                self.assembler.load(TEMPORARY, in_context(context::SCRATCH));
                self.assembler.store(top, TEMPORARY);
            }
            _ => self.assembler.add(Instruction::with2(Code::Mov_rm64_imm32, top, instruction.immediate(0) as i32)),
        }
        self.stack_change -= 8;
    }

    /// Reads the memory operand of an instruction that also accesses the stack, if it has one, into the context.
    fn keep_memory_operand(&mut self, node: &Node, uses: Uses) {
        if let Some(operand) = uses.operand {
            let offset = self.find_operand(node, operand);
            self.assembler.load(TEMPORARY, at(POINTER, offset));
            self.assembler.store(in_context(context::SCRATCH), TEMPORARY);
        }
    }

    fn push_flags(&mut self, node: &Node, uses: Uses) {
        const OVERFLOW_BIT: i32 = 11;

        self.flags.save(&mut self.assembler);
        self.vacate_flags(node);
        let top = self.find_stack(node, uses);
        self.before_writing(node);

        // The context has OF in its first byte, and the other arithmetic flags in its second.
        let assembler = &mut self.assembler;
        assembler.add(Instruction::with2(Code::Movzx_r32_rm8, Register::EAX, in_context(context::FLAGS)));
        assembler.add(Instruction::with2(Code::Shl_rm32_imm8, Register::EAX, OVERFLOW_BIT));
        assembler.add(Instruction::with2(Code::Or_r8_rm8, Register::AL, in_context(context::FLAGS + 1)));
        assembler.add(Instruction::with2(Code::Or_AL_imm8, Register::AL, 2));
        assembler.add(Instruction::with2(Code::Or_r32_rm32, Register::EAX, in_context(context::RFLAGS)));
        assembler.store(top, TEMPORARY);
        self.stack_change -= 8;
    }

    fn pop(&mut self, node: &Node, uses: Uses) {
        let top = self.find_stack(node, uses);
        self.before_writing(node);

        if node.form == Form::Leave {
            self.assembler.sum(GUEST_RSP, Register::RBP, 8);
            return self.assembler.load(Register::RBP, top);
        }

        let to = node.instruction.op0_register();
        match home_of(to) {
            Home::Host(host) => self.assembler.load(host, top),
            Home::Spilled(place) => {
                self.assembler.load(TEMPORARY, top);
                self.assembler.store(place, TEMPORARY);
            }
        }
        self.stack_change = if to == Register::RSP { 0 } else { self.stack_change + 8 };
    }

    /// Divides on the host if that cannot overflow. For IDIV, the check accepts only a dividend that fits in one register.
    fn divide(&mut self, node: &Node, uses: Uses) {
        let instruction = &node.instruction;
        let is_wide = matches!(instruction.code(), Code::Div_rm64 | Code::Idiv_rm64);
        let (size, load, compare, shift) = if is_wide {
            (8, Code::Mov_r64_rm64, Code::Cmp_r64_rm64, Code::Sar_rm64_imm8)
        } else {
            (4, Code::Mov_r32_rm32, Code::Cmp_r32_rm32, Code::Sar_rm32_imm8)
        };
        let [divisor, high, temporary] = [POINTER, Register::RDX, TEMPORARY].map(|register| part_of(register, size));

        match uses.operand {
            Some(operand) => {
                let offset = self.find_operand(node, operand);
                self.assembler.add(Instruction::with2(load, divisor, at(POINTER, offset)));
            }
            None => registers::read_into(&mut self.assembler, instruction.op0_register(), POINTER),
        }
        self.vacate_flags(node);
        let interpreter = self.interpreter_for(node);

        let assembler = &mut self.assembler;
        if instruction.mnemonic() == Mnemonic::Div {
            assembler.add(Instruction::with2(compare, high, divisor));
            assembler.jump_if(ConditionCode::ae, interpreter);
        } else {
            assembler.copy(TEMPORARY, GUEST_RAX);
            assembler.add(Instruction::with2(shift, temporary, 8 * size as i32 - 1));
            assembler.add(Instruction::with2(compare, high, temporary));
            assembler.jump_if(ConditionCode::ne, interpreter);

            // The divisor must be neither -1 nor 0.
            assembler.sum(TEMPORARY, POINTER, 1);
            assembler.add(Instruction::with2(if is_wide { Code::Cmp_rm64_imm8 } else { Code::Cmp_rm32_imm8 }, temporary, 1));
            assembler.jump_if(ConditionCode::be, interpreter);
        }

        assembler.copy(TEMPORARY, GUEST_RAX);
        assembler.add(Instruction::with1(instruction.code(), divisor));
        assembler.copy(GUEST_RAX, TEMPORARY);
        self.flags = FlagState::IN_HOST;
    }

    /// Translates CLI and STI. If an interrupt is pending, the interpreter executes STI and then delivers it.
    fn set_interrupt_flag(&mut self, node: &Node) {
        const MASK: i32 = (rflags::INTERRUPTS >> 8) as i32;
        let flag = in_context(context::RFLAGS + 1);
        self.vacate_flags(node);

        if node.form == Form::DisableInterrupts {
            return self.assembler.add(Instruction::with2(Code::And_rm8_imm8, flag, !MASK));
        }
        let interpreter = self.interpreter_for(node);
        self.jump_if_attention(Attention::INTERRUPT, interpreter);
        self.assembler.add(Instruction::with2(Code::Or_rm8_imm8, flag, MASK));
    }

    fn jump_if_attention(&mut self, bits: u32, label: Label) {
        self.assembler.load(TEMPORARY, in_context(context::ATTENTION));
        self.assembler.add(Instruction::with2(Code::Test_rm8_imm8, at(TEMPORARY, 0), bits));
        self.assembler.jump_if(ConditionCode::ne, label);
    }

    fn swap_gs(&mut self) {
        let [gs, kernel_gs, scratch] = [context::GS, context::KERNEL_GS, context::SCRATCH].map(in_context);
        for (to, from) in [(scratch, gs), (gs, kernel_gs), (kernel_gs, scratch)] {
            self.assembler.load(TEMPORARY, from);
            self.assembler.store(to, TEMPORARY);
        }
    }
}

/// Returns the host's instruction for a node as a comparison that can be repeated, if it needs no temporary register.
fn comparison_of(node: &Node, instruction: Instruction) -> Option<Comparison> {
    if !matches!(instruction.mnemonic(), Mnemonic::Cmp | Mnemonic::Test) || has_high_byte(&instruction) {
        return None;
    }

    let host_operands = RegisterSet::of_operands(&instruction);
    let needs_temporary = host_operands.contains(TEMPORARY) || host_operands.contains(POINTER);
    let reads_guest_memory = crate::instructions::has_memory(&node.instruction);
    (!needs_temporary && !reads_guest_memory).then_some(Comparison { instruction, operands: node.read_operands })
}
