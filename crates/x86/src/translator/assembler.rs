//! Labels, branches and [snippets](super::snippets) on top of iced's encoder.

use iced_x86::{ConditionCode, Encoder, IcedError, Instruction, MemoryOperand, Register};

use super::homes::number_of;
use super::snippets::{SNIPPETS, Snippet, Snippets, Transfer};
use crate::layout::{self, Position};

/// A place in the code that branches can refer to before it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Label(u32);

/// Expected size of the code for a guest instruction.
const BYTES_PER_INSTRUCTION: usize = 48;

/// Writes the code of one unit. Addresses count from the start of the workspace.
pub(super) struct Assembler {
    code: Vec<u8>,
    encoder: Encoder,
    pub(super) snippets: &'static Snippets,
    start: Position,
    /// The offset of each label that has been bound.
    labels: Vec<Option<u32>>,
    /// The offset at which each branch ends, and its target.
    branches: Vec<(u32, Label)>,
}

impl Assembler {
    pub(super) fn new(start: Position, instructions: usize) -> Self {
        Self {
            code: Vec::with_capacity(BYTES_PER_INSTRUCTION * (instructions + 2)),
            encoder: Encoder::new(64),
            snippets: &SNIPPETS,
            start,
            labels: Vec::with_capacity(2 * instructions + 4),
            branches: Vec::with_capacity(instructions + 4),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.code.len()
    }

    fn address(&self) -> usize {
        layout::CODE + self.start.0 as usize + self.code.len()
    }

    /// Appends an instruction, as one of iced's constructors returns it.
    #[inline(always)]
    pub(super) fn add(&mut self, instruction: Result<Instruction, IcedError>) {
        self.encode(&instruction.expect("the operands fit the instruction"));
    }

    pub(super) fn encode(&mut self, instruction: &Instruction) {
        let address = self.address() as u64;
        self.encoder.set_buffer(std::mem::take(&mut self.code));
        if let Err(error) = self.encoder.encode(instruction, address) {
            panic!("cannot encode {:?}: {error}", instruction.code());
        }
        self.code = self.encoder.take_buffer();
    }

    #[inline(always)]
    pub(super) fn put<const ROOM: usize>(&mut self, snippet: &Snippet<ROOM>) {
        // A copy of constant length needs no call.
        let end = self.code.len() + usize::from(snippet.len);
        self.code.extend_from_slice(&snippet.bytes);
        self.code.truncate(end);
    }

    /// Appends a snippet with the constant that it ends with.
    #[inline(always)]
    pub(super) fn put_with<const ROOM: usize, const LEN: usize>(&mut self, snippet: &Snippet<ROOM>, constant: [u8; LEN]) {
        self.put(snippet);
        self.set_constant(self.code.len(), constant);
    }

    /// Replaces the constant that ends at an offset.
    #[inline(always)]
    pub(super) fn set_constant<const LEN: usize>(&mut self, end: usize, constant: [u8; LEN]) {
        self.code[end - LEN..end].copy_from_slice(&constant);
    }

    /// Appends a snippet that ends with a RIP-relative reference to an offset in the workspace.
    #[inline(always)]
    pub(super) fn put_with_address<const ROOM: usize>(&mut self, snippet: &Snippet<ROOM>, offset: usize) {
        let distance = offset.wrapping_sub(self.address() + usize::from(snippet.len));
        self.put_with(snippet, (distance as u32).to_le_bytes());
    }

    pub(super) fn label(&mut self) -> Label {
        self.labels.push(None);
        Label(self.labels.len() as u32 - 1)
    }

    pub(super) fn bind(&mut self, label: Label) {
        self.labels[label.0 as usize] = Some(self.code.len() as u32);
    }

    /// Returns the position of the next instruction.
    pub(super) fn position(&self) -> Position {
        Position(self.start.0 + self.code.len() as u32)
    }

    pub(super) fn jump(&mut self, label: Label) {
        self.put(&self.snippets.jump);
        self.branches.push((self.code.len() as u32, label));
    }

    pub(super) fn jump_if(&mut self, condition: ConditionCode, label: Label) {
        self.put(&self.snippets.jump_if[condition as usize - 1]);
        self.branches.push((self.code.len() as u32, label));
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        for (end, label) in std::mem::take(&mut self.branches) {
            let target = self.labels[label.0 as usize].expect("every label is bound");
            self.set_constant(end as usize, target.wrapping_sub(end).to_le_bytes());
        }
        self.code
    }

    /// Copies 64 bits between registers.
    pub(super) fn copy(&mut self, to: Register, from: Register) {
        self.put(&self.snippets.copies[number_of(to)][number_of(from)]);
    }

    pub(super) fn load(&mut self, to: Register, from: MemoryOperand) {
        if from.base == Register::RIP {
            return self.put_with_address(&self.snippets.load_from_workspace[number_of(to)], from.displacement as usize);
        }
        self.transfer(Transfer::Load, to, from.base, from.displacement);
    }

    pub(super) fn store(&mut self, to: MemoryOperand, from: Register) {
        self.transfer(Transfer::Store, from, to.base, to.displacement);
    }

    /// Computes `base + offset` without changing the flags.
    pub(super) fn sum(&mut self, to: Register, base: Register, offset: i64) {
        if offset != 0 {
            self.transfer(Transfer::Address, to, base, offset);
        } else if to != base {
            self.copy(to, base);
        }
    }

    fn transfer(&mut self, transfer: Transfer, register: Register, base: Register, offset: i64) {
        let [without, short, long] = &self.snippets.transfers[transfer as usize][number_of(register)][number_of(base)];
        match i8::try_from(offset) {
            Ok(0) => self.put(without),
            Ok(offset) => self.put_with(short, offset.to_le_bytes()),
            Err(_) => self.put_with(long, i32::try_from(offset).expect("the allow list limits offsets").to_le_bytes()),
        }
    }
}
