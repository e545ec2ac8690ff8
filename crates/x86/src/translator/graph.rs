//! The instructions of a unit, the branches between them, and the flags that are live at each.
//!
//! Instructions are decoded as if the page were at address 0, so branch targets and RIP-relative addresses count from its start.

use iced_x86::{
    Decoder, DecoderError, FlowControl, Instruction, InstructionInfoFactory, InstructionInfoOptions, Mnemonic, OpAccess,
    OpKind, Register,
};

use super::allow::{Form, form_of, general_operands};
use super::homes::RegisterSet;
use super::{PAGE_LEN, Request};
use crate::instructions::{BLOCK_INSTRUCTIONS_MAX, LONGEST, lines_of};

/// The six arithmetic flags, as iced numbers them.
pub(super) const ALL_FLAGS: u8 = 0x3F;

/// One guest instruction.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) instruction: Instruction,
    pub(super) form: Form,
    /// The node that follows, if the instruction falls through and the unit has it.
    pub(super) next: Option<usize>,
    /// The target of a jump, if the unit has it.
    pub(super) target: Option<usize>,
    /// Whether other units and the run loop can enter the unit here.
    pub(super) is_entry: bool,
    /// Whether a jump leads back to this node, which must then poll for events.
    pub(super) is_loop_head: bool,
    /// Number of nodes that lead here, up to 2.
    pub(super) predecessors: u8,
    /// The registers that the instruction may change.
    pub(super) written: RegisterSet,
    /// The register operands whose old value matters.
    pub(super) read_operands: RegisterSet,
    /// Whether it may write its memory operand.
    pub(super) writes_memory: bool,
    pub(super) flags_read: u8,
    /// The flags that it sets or leaves undefined.
    pub(super) flags_written: u8,
    /// The flags that may be read, or leave the unit, before they are written again.
    pub(super) live_before: u8,
    pub(super) live_after: u8,
}

impl Node {
    pub(super) fn offset(&self) -> u16 {
        self.instruction.ip() as u16
    }

    pub(super) fn ends_in_next_page(&self) -> bool {
        self.instruction.next_ip() > PAGE_LEN as u64
    }

    /// Whether the node must assume nothing about the code that ran before. Any other has one predecessor, which comes earlier.
    pub(super) fn is_leader(&self) -> bool {
        self.is_entry || self.predecessors > 1
    }
}

/// The nodes of a unit, in the order of their addresses.
#[derive(Debug)]
pub(super) struct Graph {
    pub(super) nodes: Vec<Node>,
    /// Bitmap of the 64-byte lines that were decoded.
    pub(super) lines: u64,
    /// Number of bytes of the next page that were decoded.
    pub(super) tail_len: u8,
}

/// The node of each offset in the page.
struct Index([u16; PAGE_LEN]);

impl Index {
    const NONE: u16 = u16::MAX;

    fn find(&self, offset: u64) -> Option<usize> {
        let number = *self.0.get(usize::try_from(offset).ok()?)?;
        (number != Self::NONE).then_some(number.into())
    }
}

impl Graph {
    pub(super) fn build(request: &Request<'_>) -> Self {
        let mut graph = Self { nodes: Vec::with_capacity(8 * request.blocks.len()), lines: 0, tail_len: 0 };
        let mut index = Index([Index::NONE; PAGE_LEN]);

        let mut entries = graph.decode(request, &mut index);
        entries.extend(request.blocks.iter().filter(|block| block.is_entry).map(|block| u64::from(block.offset)));

        graph.connect(&index, &entries);
        graph.find_live_flags();
        graph
    }

    /// Decodes each block up to its first branch. Returns the offsets at which the guest returns from calls and from the
    /// interpreter.
    fn decode(&mut self, request: &Request<'_>, index: &mut Index) -> Vec<u64> {
        let bytes = [&request.page[..], request.tail.as_ref().map_or(&[][..], |tail| tail)].concat();
        let mut decoder = Decoder::new(64, &bytes, request.target.model.decoder_options());
        let mut factory = InstructionInfoFactory::new();
        let mut entries = Vec::new();

        for block in request.blocks {
            let mut offset = usize::from(block.offset);
            decoder.set_position(offset).expect("a block starts within its page");
            decoder.set_ip(offset as u64);

            while offset < PAGE_LEN && index.0[offset] == Index::NONE {
                let instruction = decoder.decode();
                if decoder.last_error() == DecoderError::NoMoreBytes {
                    break;
                }
                let mut form = form_of(&instruction, request.mode, request.target.model);
                // The decoder may have looked beyond the length that it reports for an invalid instruction.
                let mut length = if instruction.is_invalid() { LONGEST } else { instruction.len() };

                if form == Form::EnableInterrupts {
                    length += LONGEST;
                    if !is_translated_at(request, decoder.position()) {
                        // The interpreter must see both instructions, so that no interrupt comes between STI and HLT.
                        form = Form::Interpret;
                    }
                }

                self.lines |= lines_of(offset as u64, length as u64);
                index.0[offset] = 0;
                self.nodes.push(node_of(instruction, form, &mut factory));
                offset = decoder.position();
                if form != Form::Interpret {
                    self.tail_len = self.tail_len.max(offset.saturating_sub(PAGE_LEN) as u8);
                }

                match form {
                    Form::Call | Form::IndirectCall => entries.push(offset as u64),
                    Form::Interpret => entries.extend(successors_of_block(instruction, &mut decoder)),
                    _ => {}
                }
                if form == Form::JumpIf || !form.falls_through() {
                    break;
                }
            }
        }

        if !self.nodes.is_sorted_by_key(Node::offset) {
            self.nodes.sort_by_cached_key(Node::offset);
        }
        for (number, node) in self.nodes.iter().enumerate() {
            index.0[usize::from(node.offset())] = number as u16;
        }
        entries
    }

    fn connect(&mut self, index: &Index, entries: &[u64]) {
        for number in 0..self.nodes.len() {
            let node = &mut self.nodes[number];
            if node.form.falls_through() {
                node.next = index.find(node.instruction.next_ip());
            }
            if matches!(node.form, Form::Jump | Form::JumpIf) {
                node.target = index.find(node.instruction.near_branch64());
            }

            for successor in [node.next, node.target].into_iter().flatten() {
                let other = &mut self.nodes[successor];
                other.predecessors = (other.predecessors + 1).min(2);
                other.is_loop_head |= successor <= number;
            }
        }

        for number in entries.iter().filter_map(|offset| index.find(*offset)) {
            self.nodes[number].is_entry = true;
        }
        for node in &mut self.nodes {
            // The run loop continues at a loop's head after it has polled.
            node.is_entry |= node.predecessors == 0 || node.is_loop_head;
        }
    }

    fn find_live_flags(&mut self) {
        let has_loops = self.nodes.iter().any(|node| node.is_loop_head);
        loop {
            let mut has_changed = false;
            for number in (0..self.nodes.len()).rev() {
                let node = &self.nodes[number];
                let live_at = |successor: Option<usize>| successor.map_or(ALL_FLAGS, |other| self.nodes[other].live_before);
                let live_after = match node.form {
                    Form::Jump => live_at(node.target),
                    Form::JumpIf => live_at(node.target) | live_at(node.next),
                    _ => live_at(node.next),
                };
                // Another instruction may be there by the time that it runs.
                let flags_read = if node.ends_in_next_page() { ALL_FLAGS } else { node.flags_read };
                let live_before = live_after & !node.flags_written | flags_read;

                let node = &mut self.nodes[number];
                has_changed |= node.is_loop_head && live_before != node.live_before;
                node.live_before = live_before;
                node.live_after = live_after;
            }

            if !has_loops || !has_changed {
                return;
            }
        }
    }
}

fn is_translated_at(request: &Request<'_>, offset: usize) -> bool {
    let options = request.target.model.decoder_options();
    let instruction = Decoder::with_ip(64, &request.page[offset.min(PAGE_LEN)..], offset as u64, options).decode();
    form_of(&instruction, request.mode, request.target.model) != Form::Interpret
}

/// Returns the offsets that the interpreter may reach after the block that starts with `first`. They are only hints, so the
/// bytes that are read here need not be watched.
fn successors_of_block(first: Instruction, decoder: &mut Decoder<'_>) -> [u64; 2] {
    let mut last = first;
    for _ in 1..BLOCK_INSTRUCTIONS_MAX {
        if last.flow_control() != FlowControl::Next || !decoder.can_decode() {
            break;
        }
        last = decoder.decode();
    }

    let has_target = last.op_count() == 1 && last.op0_kind() == OpKind::NearBranch64;
    [last.next_ip(), if has_target { last.near_branch64() } else { last.next_ip() }]
}

fn node_of(instruction: Instruction, form: Form, factory: &mut InstructionInfoFactory) -> Node {
    let mut node = Node {
        instruction,
        form,
        next: None,
        target: None,
        is_entry: false,
        is_loop_head: false,
        predecessors: 0,
        written: RegisterSet::default(),
        read_operands: RegisterSet::default(),
        writes_memory: false,
        flags_read: 0,
        flags_written: 0,
        live_before: 0,
        live_after: 0,
    };
    if matches!(form, Form::Skip | Form::Interpret) {
        return node;
    }

    node.flags_read = instruction.rflags_read() as u8 & ALL_FLAGS;
    node.flags_written = instruction.rflags_modified() as u8 & ALL_FLAGS;
    if is_shift_by_cl(&instruction) {
        // A count of zero keeps the flags.
        node.flags_written = 0;
    }
    if matches!(form, Form::JumpIf | Form::Jump | Form::Call | Form::Return) {
        return node;
    }

    let info = factory.info_options(&instruction, InstructionInfoOptions::NO_MEMORY_USAGE);
    for used in info.used_registers() {
        if used.register().is_gpr() && is_write(used.access()) {
            node.written.insert(used.register());
        }
    }
    for (operand, register) in general_operands(&instruction) {
        if info.op_access(operand) != OpAccess::Write || register.size() < 4 {
            node.read_operands.insert(register);
        }
    }
    node.writes_memory = instruction.op_count() > 0 && instruction.op0_kind() == OpKind::Memory && is_write(info.op0_access());
    node
}

fn is_write(access: OpAccess) -> bool {
    matches!(access, OpAccess::Write | OpAccess::CondWrite | OpAccess::ReadWrite | OpAccess::ReadCondWrite)
}

pub(super) fn is_shift_by_cl(instruction: &Instruction) -> bool {
    use Mnemonic as M;

    let is_shift = matches!(
        instruction.mnemonic(),
        M::Shl | M::Sal | M::Shr | M::Sar | M::Rol | M::Ror | M::Rcl | M::Rcr | M::Shld | M::Shrd
    );
    is_shift && {
        let last = instruction.op_count() - 1;
        instruction.op_kind(last) == OpKind::Register && instruction.op_register(last) == Register::CL
    }
}
