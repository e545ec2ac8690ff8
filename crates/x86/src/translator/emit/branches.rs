//! Code for entries, polls and branches.
//!
//! Jumps within a unit are host jumps. Any other branch saves the flags, puts its target's linear address into RSI, and goes to
//! the entry that its link or a table suggests. The entry compares RSI with its page's slot, and exits if they differ:
//!
//! ```text
//! lea rsp, [context]       ; a call has pushed a host address
//! sub rsi, [slot]
//! cmp rsi, offset
//! jne wrong_entry
//! ```
//!
//! Calls and returns are the host's CALL and RET, only so that the host predicts the returns. The entry for the return address
//! follows the CALL. The call writes its position to the return table, at an index that the guest's RSP selects, and the return
//! reads it from there. If another stack has overwritten it, the return tries the jump table.

use iced_x86::{Code, ConditionCode, Instruction, OpKind, Register};

use super::{Emitter, PendingStub, Stub};
use crate::board::Attention;
use crate::layout::{self, Cell, IndirectBranch, Link, Stop, context};
use crate::translator::PAGE_LEN;
use crate::translator::allow::Form;
use crate::translator::assembler::{Assembler, Label};
use crate::translator::flags::FlagState;
use crate::translator::graph::Node;
use crate::translator::homes::{POINTER, TEMPORARY, at, in_context, in_workspace, slot_of};
use crate::translator::lookups::Uses;
use crate::translator::registers;

/// The least that a poll subtracts from the budget. Not every path counts all its instructions.
const POLL_COST_MIN: u32 = 8;
const POLL_COST_MAX: usize = i8::MAX as usize;

/// The exits that the branches of a unit have in common.
#[derive(Debug)]
pub(super) struct Exits {
    /// RSI is the distance of a branch's target from the unit's page, and RAX still identifies the branch.
    wrong_entry: Label,
    /// The run loop must poll. RSI is the target of a direct or an indirect branch.
    direct_poll: Label,
    indirect_poll: Label,
}

impl Exits {
    pub(super) fn new(assembler: &mut Assembler) -> Self {
        Self { wrong_entry: assembler.label(), direct_poll: assembler.label(), indirect_poll: assembler.label() }
    }
}

impl Emitter<'_> {
    pub(super) fn begin_node(&mut self, number: usize) {
        let node = &self.nodes[number];
        if node.is_entry && self.falls_through {
            let label = self.assembler.label();
            self.stubs.push(PendingStub { label, stub: Stub::Entry(number), flags: None });
        } else if node.is_entry {
            self.check_entry(number);
        }

        if node.is_leader() {
            self.flags = if node.is_entry { FlagState::IN_CONTEXT } else { FlagState::IN_HOST };
            self.assembler.bind(self.labels[number]);
        } else if let Some(position) = self.waiting.iter().position(|(other, _)| *other == number) {
            self.flags = self.waiting.swap_remove(position).1;
            self.assembler.bind(self.labels[number]);
        }
        if node.is_entry {
            self.executed = 0;
        }

        if node.is_loop_head {
            // A distant jump more often leads to a common tail than around a loop, so only the head's block counts then.
            let rest = &self.nodes[number..];
            let nearby = || rest.iter().take(POLL_COST_MAX);
            let length = nearby().position(|other| other.target == Some(number));
            let length = length.unwrap_or_else(|| nearby().take_while(|other| other.form.falls_through()).count());
            let stub = self.stub(node, Stub::Poll(node.offset()));
            self.poll(length as u32 + 1, stub);
        }
        self.falls_through = false;
    }

    pub(super) fn end_node(&mut self, number: usize) {
        let node = &self.nodes[number];
        if node.form.falls_through() {
            self.go_to(number, node.next, node.instruction.next_ip());
        }
    }

    pub(super) fn check_entry(&mut self, number: usize) {
        let offset = self.nodes[number].offset();
        self.entries.push((offset, self.assembler.position()));

        let assembler = &mut self.assembler;
        assembler.put_with_address(&assembler.snippets.reset_stack, layout::context_of(self.request.mode));
        assembler.put_with_address(&assembler.snippets.subtract_slot, self.request.slot.offset());
        assembler.put_with(&assembler.snippets.compare_pointer, u32::from(offset).to_le_bytes());
        assembler.jump_if(ConditionCode::ne, self.exits.wrong_entry);
    }

    /// Subtracts instructions from the budget, and jumps to `exit` if the run loop has work. Every cycle in the code has a poll.
    fn poll(&mut self, instructions: u32, exit: Label) {
        let cost = instructions.clamp(POLL_COST_MIN, POLL_COST_MAX as u32);
        self.assembler.put_with(&self.assembler.snippets.subtract_from_budget, [cost as u8]);
        self.assembler.jump_if(ConditionCode::s, exit);

        if self.request.target.is_multiprocessor {
            self.jump_if_attention(Attention::CODE | Attention::TRANSLATIONS, exit);
        }
    }

    /// Puts the flags where a successor expects them, or remembers for it where they are.
    fn prepare_flags_for(&mut self, successor: usize) {
        let node = &self.nodes[successor];
        if !node.is_leader() {
            self.waiting.push((successor, self.flags));
        } else if node.live_before != 0 && node.is_entry {
            self.flags.save(&mut self.assembler);
        } else if node.live_before != 0 {
            self.flags.load(&mut self.assembler);
        }
    }

    /// Continues at an offset from the page, which is the node `successor` if the unit has it.
    pub(super) fn go_to(&mut self, number: usize, successor: Option<usize>, offset: u64) {
        let is_adjacent = successor == Some(number + 1);
        self.falls_through = is_adjacent;
        if is_adjacent && !self.nodes[number + 1].is_leader() {
            return;
        }

        self.update_stack_pointer();
        let Some(successor) = successor else {
            self.flags.save(&mut self.assembler);
            return self.leave_unit(self.nodes[number].offset(), offset.cast_signed());
        };
        self.prepare_flags_for(successor);
        if !is_adjacent {
            self.assembler.jump(self.labels[successor]);
        }
    }

    pub(super) fn jump_if(&mut self, number: usize) {
        let node = &self.nodes[number];
        self.flags.load(&mut self.assembler);

        let label = match node.target {
            Some(target) => {
                self.prepare_flags_for(target);
                self.labels[target]
            }
            None => self.stub(node, Stub::Branch { from: node.offset(), to: node.instruction.near_branch64().cast_signed() }),
        };
        debug_assert!(self.flags.is_in_host());
        self.assembler.jump_if(node.instruction.condition_code(), label);
    }

    /// Computes the linear address of an offset from the page.
    pub(super) fn load_linear_address(&mut self, to: Register, offset: i64) {
        self.assembler.load(to, slot_of(self.request.slot));
        self.assembler.sum(to, to, offset);
    }

    /// Jumps to an offset from the page through a link. The flags must have been saved.
    pub(super) fn leave_unit(&mut self, from: u16, to: i64) {
        self.load_linear_address(POINTER, to);
        self.branch_through_link(false, from, to);
    }

    fn branch_through_link(&mut self, is_call: bool, from: u16, to: i64) {
        if to <= i64::from(from) {
            self.poll(self.executed, self.exits.direct_poll);
        }
        self.set_exit_word(Stop::Poll);
        let word_end = self.assembler.len();

        let link = if let Some(first) = self.request.first_cell {
            let cell = Cell(first.0 + self.cell_targets.len() as u32);
            self.cell_targets.push(to);
            let code = if is_call { Code::Call_rm64 } else { Code::Jmp_rm64 };
            self.assembler.add(Instruction::with1(code, in_workspace(cell.offset())));
            Link::Cell(cell)
        } else {
            let snippets = self.assembler.snippets;
            let branch = if is_call { &snippets.call } else { &snippets.jump };
            self.assembler.put_with_address(branch, layout::CODE);
            Link::BranchBefore(self.assembler.position())
        };

        let is_local = !is_call && (0..PAGE_LEN as i64).contains(&to);
        self.assembler.set_constant(word_end, (Stop::Direct { link, is_local }.to_bits() as u32).to_le_bytes());
    }

    pub(super) fn call(&mut self, number: usize, uses: Uses) {
        let node = &self.nodes[number];
        let instruction = &node.instruction;
        let return_offset = instruction.next_ip().cast_signed();

        self.flags.save(&mut self.assembler);
        self.keep_memory_operand(node, uses);
        let top = self.find_stack(node, uses);
        self.load_linear_address(TEMPORARY, return_offset);
        self.assembler.store(top, TEMPORARY);

        // The target is read before RSP changes, since RSP may be the target.
        let target = instruction.near_branch64().cast_signed();
        match instruction.op0_kind() {
            OpKind::Register => registers::read_into(&mut self.assembler, instruction.op0_register(), POINTER),
            OpKind::Memory => self.assembler.load(POINTER, in_context(context::SCRATCH)),
            _ => self.assembler.sum(POINTER, TEMPORARY, target - return_offset),
        }
        self.stack_change -= 8;
        self.update_stack_pointer();

        self.assembler.put(&self.assembler.snippets.store_in_return_table);
        let position_end = self.assembler.len();

        if node.form == Form::Call {
            self.branch_through_link(true, node.offset(), target);
        } else {
            self.branch_through_jump_table(node, Code::Call_rm64, -1);
        }

        // Nothing falls through to the next node, so its entry comes next. Without it, the table gets position 0.
        if self.nodes.get(number + 1).is_some_and(|next| i64::from(next.offset()) == return_offset) {
            let position = self.assembler.position();
            self.assembler.set_constant(position_end, position.0.to_le_bytes());
        }
    }

    pub(super) fn return_to_caller(&mut self, node: &Node, uses: Uses) {
        self.flags.save(&mut self.assembler);
        let top = self.find_stack(node, uses);
        self.assembler.load(POINTER, top);
        self.stack_change += 8;
        self.update_stack_pointer();

        self.begin_indirect_branch(node, 1);
        self.assembler.put(&self.assembler.snippets.push_from_return_table);
        self.assembler.encode(&Instruction::with(Code::Retnq));
    }

    pub(super) fn jump_indirectly(&mut self, node: &Node, uses: Uses) {
        self.flags.save(&mut self.assembler);
        match uses.operand {
            Some(operand) => {
                let offset = self.find_operand(node, operand);
                self.assembler.load(POINTER, at(POINTER, offset));
            }
            None => registers::read_into(&mut self.assembler, node.instruction.op0_register(), POINTER),
        }
        self.branch_through_jump_table(node, Code::Jmp_rm64, 0);
    }

    /// Records a branch that has taken effect apart from RIP, and polls.
    fn begin_indirect_branch(&mut self, node: &Node, popped: i8) {
        let branch = IndirectBranch { site: self.site_of(node), popped };
        self.assembler.put_with(&self.assembler.snippets.set_branch, branch.to_bits().to_le_bytes());
        self.poll(self.executed, self.exits.indirect_poll);
    }

    fn branch_through_jump_table(&mut self, node: &Node, code: Code, popped: i8) {
        self.begin_indirect_branch(node, popped);
        self.assembler.put(&self.assembler.snippets.find_in_jump_table);
        self.assembler.add(Instruction::with1(code, TEMPORARY));
    }

    pub(super) fn write_exits(&mut self) {
        self.assembler.bind(self.exits.direct_poll);
        self.exit(Stop::Poll);

        self.assembler.bind(self.exits.indirect_poll);
        self.exit(Stop::Indirect);

        self.assembler.bind(self.exits.wrong_entry);
        self.assembler.add(Instruction::with2(Code::Add_r64_rm64, POINTER, slot_of(self.request.slot)));
        self.assembler.put(&self.assembler.snippets.exit);
    }
}
