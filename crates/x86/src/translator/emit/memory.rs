//! Code for memory accesses. A lookup leaves a host address in RSI:
//!
//! ```text
//! lea  rsi, [address]
//! rorx eax, esi, 7
//! and  eax, (entries - 1) * 32
//! sub  rsi, [rsp + rax + TLB_READ]     ; or TLB_WRITE
//! cmp  rsi, 4096 - span
//! ja   miss
//! add  rsi, [rsp + rax + TLB_HOST]
//! ```

use iced_x86::{Code, ConditionCode, Instruction, MemoryOperand, OpKind, Register, RepPrefixKind};

use super::{Emitter, PendingStub, Stub};
use crate::instructions::rflags;
use crate::layout::{Miss, Stop, context};
use crate::translator::allow::Form;
use crate::translator::flags::FlagState;
use crate::translator::graph::Node;
use crate::translator::homes::{
    GUEST_RAX, GUEST_RSI, GUEST_RSP, POINTER, TEMPORARY, at, in_context, indexed, number_of, part_of,
};
use crate::translator::lookups::{Lookup, Source, Use, Uses};
use crate::translator::registers;

fn unshared(size: usize, is_write: bool) -> Lookup {
    Lookup { start: 0, end: size as i64, is_write, is_shared: false, alignment: 1, kept_in: None }
}

impl Emitter<'_> {
    /// Makes RSI point near a node's memory operand. Returns the operand's offset from there.
    pub(super) fn find_operand(&mut self, node: &Node, access: Use) -> i64 {
        self.find(node, access, |emitter, start| emitter.load_operand_address(node, start))
    }

    /// Returns the word of the stack that a node pushes or pops.
    pub(super) fn find_stack(&mut self, node: &Node, uses: Uses) -> MemoryOperand {
        let (base, offset) = match node.form {
            Form::Leave => (Register::RBP, 0),
            Form::Pop | Form::Return => (GUEST_RSP, 0),
            _ => (GUEST_RSP, -8),
        };

        let access = uses.stack.expect("the plan has every access to the stack");
        at(POINTER, self.find(node, access, |emitter, start| emitter.load_pointer(base, offset + start)))
    }

    /// Gets the result of an access's lookup into RSI. `load_address` computes the access's address plus an offset.
    fn find(&mut self, node: &Node, access: Use, load_address: impl FnOnce(&mut Self, i64) -> Register) -> i64 {
        let lookup = self.plan.lookups[access.lookup];
        let kept_in = lookup.kept_in.map(|number| in_context(context::POINTERS + 8 * number as i32));

        match access.source {
            Source::Register => {}
            Source::Context => self.assembler.load(POINTER, kept_in.expect("the plan keeps what it uses again")),
            Source::Tlb => {
                // A miss exits, so the guest's registers must be up to date.
                self.update_stack_pointer();
                self.vacate_flags(node);

                let address = load_address(self, lookup.start);
                self.look_up(node, lookup, address);
                if let Some(place) = kept_in {
                    self.assembler.store(place, POINTER);
                }
            }
        }
        access.offset - lookup.start
    }

    /// Sets RSI to `base + offset`. Returns the register that has that value first.
    fn load_pointer(&mut self, base: Register, offset: i64) -> Register {
        self.assembler.sum(POINTER, base, offset);
        if offset == 0 { base } else { POINTER }
    }

    /// Sets RSI to the linear address of a node's memory operand plus `extra`. Returns the register that has that value first.
    fn load_operand_address(&mut self, node: &Node, extra: i64) -> Register {
        let instruction = &node.instruction;
        let address =
            registers::effective_address(&mut self.assembler, instruction, self.request.slot, extra, [POINTER, TEMPORARY]);

        let mut register = POINTER;
        if address.base.is_gpr64() && address.index == Register::None {
            register = self.load_pointer(address.base, address.displacement);
        } else if address.base == Register::None && address.index == Register::None {
            self.assembler.add(Instruction::with2(Code::Mov_rm64_imm32, POINTER, address.displacement as i32));
        } else {
            self.assembler.add(Instruction::with2(Code::Lea_r64_m, POINTER, address));
        }

        let segment = match instruction.memory_segment() {
            Register::FS => context::FS,
            Register::GS => context::GS,
            _ => return register,
        };
        self.assembler.add(Instruction::with2(Code::Add_r64_rm64, POINTER, in_context(segment)));
        POINTER
    }

    /// Replaces the linear address in RSI, which is also in `address`, by its host address. The flags must have been vacated.
    fn look_up(&mut self, node: &Node, lookup: Lookup, address: Register) {
        let span = (lookup.end - lookup.start) as u16;
        let site = self.site_of(node);
        let label = self.assembler.label();

        let assembler = &mut self.assembler;
        let selections = &assembler.snippets.select_entry[usize::from(self.request.target.has_bmi2)];
        assembler.put(&selections[self.request.mode as usize][number_of(address)]);
        assembler.put(&assembler.snippets.subtract_tag[usize::from(lookup.is_write)]);
        assembler.put_with(&assembler.snippets.compare_pointer, u32::from(0x1000 - span).to_le_bytes());
        assembler.jump_if(ConditionCode::a, label);
        assembler.put(&assembler.snippets.add_host_address);

        let miss = Miss { site, span, is_write: lookup.is_write, is_shared: lookup.is_shared, resume: assembler.position() };
        self.stubs.push(PendingStub { label, stub: Stub::Miss(miss), flags: (node.live_before != 0).then_some(self.flags) });

        if lookup.alignment > 1 {
            let stop = if lookup.is_shared { Stop::Misaligned(site) } else { Stop::Interpret(site) };
            let misaligned = self.stub(node, Stub::Exit(stop));
            self.assembler.add(Instruction::with2(Code::Test_rm8_imm8, Register::SIL, i32::from(lookup.alignment) - 1));
            self.assembler.jump_if(ConditionCode::ne, misaligned);
        }
    }

    pub(super) fn restore_missed_address(&mut self, miss: Miss) {
        self.assembler.put(&self.assembler.snippets.add_tag[usize::from(miss.is_write)]);
    }

    /// Looks up the word that has the bit, and accesses it with the rest of the bit offset.
    pub(super) fn bit_string(&mut self, node: &Node) {
        let bit_offset = node.instruction.op1_register();
        let size = bit_offset.size();
        let word_bits = 8 * size as u32;
        self.vacate_flags(node);

        self.load_operand_address(node, 0);
        registers::read_into(&mut self.assembler, bit_offset, TEMPORARY);
        if size == 4 {
            self.assembler.add(Instruction::with2(Code::Movsxd_r64_rm32, TEMPORARY, Register::EAX));
        }
        self.assembler.add(Instruction::with2(Code::Sar_rm64_imm8, TEMPORARY, word_bits.ilog2()));
        self.assembler.add(Instruction::with2(Code::Lea_r64_m, POINTER, indexed(POINTER, TEMPORARY, size as u32, 0)));
        self.look_up(node, unshared(size, node.writes_memory), POINTER);

        // The instruction keeps ZF. Loading the flags needs RAX, and masking changes them, so the offset waits in the context.
        registers::read_into(&mut self.assembler, bit_offset, TEMPORARY);
        self.assembler.add(Instruction::with2(Code::And_rm32_imm8, Register::EAX, word_bits as i32 - 1));
        if node.live_before != 0 {
            self.assembler.store(in_context(context::SCRATCH), TEMPORARY);
            self.flags.load(&mut self.assembler);
            self.assembler.load(TEMPORARY, in_context(context::SCRATCH));
        }

        let mut instruction = registers::normalized(&node.instruction, Some(0));
        instruction.set_op1_register(part_of(TEMPORARY, size));
        self.assembler.encode(&instruction);
        self.flags = FlagState::IN_HOST;
    }

    /// Executes REP MOVS or REP STOS on the host, if it runs upwards and neither operand crosses a page boundary.
    pub(super) fn repeat(&mut self, node: &Node) {
        let is_move = node.instruction.op1_kind() != OpKind::Register;
        let size = node.instruction.memory_size().size() as u32;
        let end_of = |start: Register| indexed(start, Register::RCX, size, 0);
        let destination = in_context(context::SCRATCH);

        self.vacate_flags(node);
        let interpreter = self.interpreter_for(node);
        let direction = (rflags::DIRECTION >> 8) as i32;
        self.assembler.add(Instruction::with2(Code::Test_rm8_imm8, in_context(context::RFLAGS + 1), direction));
        self.assembler.jump_if(ConditionCode::ne, interpreter);

        // An empty instruction must not fault, nor mark a page as dirty.
        self.assembler.sum(TEMPORARY, Register::RCX, -1);
        self.assembler.add(Instruction::with2(Code::Cmp_RAX_imm32, TEMPORARY, 0x1000 / size as i32));
        self.assembler.jump_if(ConditionCode::ae, interpreter);

        // Like the interpreter, count eight elements as an instruction.
        self.assembler.add(Instruction::with2(Code::Shr_rm32_imm8, Register::EAX, 3));
        self.assembler.add(Instruction::with2(Code::Sub_rm32_r32, in_context(context::BUDGET), Register::EAX));
        self.assembler.jump_if(ConditionCode::s, interpreter);

        for (start, is_write) in [(Register::RDI, true), (GUEST_RSI, false)].into_iter().take(1 + usize::from(is_move)) {
            let address = self.load_pointer(start, 0);
            self.look_up(node, unshared(1, is_write), address);

            let assembler = &mut self.assembler;
            assembler.add(Instruction::with2(Code::Mov_r32_rm32, Register::EAX, Register::ESI));
            assembler.add(Instruction::with2(Code::And_EAX_imm32, Register::EAX, 0xFFF));
            assembler.add(Instruction::with2(Code::Lea_r64_m, TEMPORARY, end_of(TEMPORARY)));
            assembler.add(Instruction::with2(Code::Cmp_RAX_imm32, TEMPORARY, 0x1000));
            assembler.jump_if(ConditionCode::a, interpreter);
            if is_write {
                assembler.store(destination, POINTER);
            }
        }
        self.before_writing(node);

        let assembler = &mut self.assembler;
        let guest_end = in_context(context::SCRATCH + 8);
        assembler.add(Instruction::with2(Code::Lea_r64_m, TEMPORARY, end_of(Register::RDI)));
        assembler.store(guest_end, TEMPORARY);
        if is_move {
            assembler.add(Instruction::with2(Code::Lea_r64_m, GUEST_RSI, end_of(GUEST_RSI)));
        } else {
            assembler.copy(TEMPORARY, GUEST_RAX);
        }

        assembler.load(Register::RDI, destination);
        let with_prefix = match (is_move, size) {
            (true, 1) => Instruction::with_movsb(64, Register::None, RepPrefixKind::Repe),
            (true, 4) => Instruction::with_movsd(64, Register::None, RepPrefixKind::Repe),
            (true, _) => Instruction::with_movsq(64, Register::None, RepPrefixKind::Repe),
            (false, 1) => Instruction::with_stosb(64, RepPrefixKind::Repe),
            (false, 4) => Instruction::with_stosd(64, RepPrefixKind::Repe),
            (false, _) => Instruction::with_stosq(64, RepPrefixKind::Repe),
        };
        assembler.add(with_prefix);
        assembler.load(Register::RDI, guest_end);
    }
}
