//! Decodes a unit again, and checks that it is confined. The check does not use what the translator has planned.
//!
//! It follows every path from every entry, and keeps track of what RAX, RSI and the pointers in the context are known to be.
//! Each instruction must be on the allow list or be one of the translator's own few, and each access must be to the workspace,
//! to the attention bits, or within a range that a lookup has checked.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use iced_x86::{
    Code, Decoder, DecoderOptions, FlowControl, Instruction, InstructionInfoFactory, Mnemonic, OpAccess, OpKind, Register,
};

use super::allow::is_copied;
use super::{Request, Unit};
use crate::cpuid::Model;
use crate::instructions::{has_memory, required_alignment};
use crate::layout::{self, Cell, JUMP_BITS, Link, Mode, Position, RETURN_MASK, Stop, context};

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Makes this process check all code that it translates from now on. A violation panics.
pub fn check_translations() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

pub(super) fn check_if_enabled(request: &Request<'_>, unit: &Unit) {
    if IS_ENABLED.load(Ordering::Relaxed)
        && let Err(violation) = check(request, unit)
    {
        panic!("{violation} in the translation of {:x?}: {:02x?}", request.blocks, unit.code());
    }
}

/// The abstract value of a register or a word of the context.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Known {
    #[default]
    Nothing,
    /// The low 32 bits of the address in RSI, rotated or shifted for the TLB.
    Shifted,
    /// The offset of the TLB entry for the address in RSI.
    Entry,
    /// The distance from the tag of that entry, and the largest value that it can have.
    Distance {
        is_write: bool,
        at_most: u64,
    },
    /// A host address in guest memory.
    Pointer {
        len: u64,
        is_write: bool,
        alignment: u8,
    },
    JumpIndex,
    ReturnIndex,
    JumpOffset,
    /// The host address of an entry.
    Target,
    Attention,
    Word(u64),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State {
    rax: Known,
    rsi: Known,
    rdi: Known,
    /// By offset.
    context: BTreeMap<i64, Known>,
    /// The register that has the same value as RSI.
    copy_of_rsi: Option<Register>,
    /// Whether RAX had a copy of the address in RSI before it was shifted.
    is_address_in_eax: bool,
    /// Whether RSP points to the context. At an entry, it may be one word lower.
    has_context: bool,
}

impl State {
    /// Keeps only what both states know. Returns whether anything was lost.
    fn meet(&mut self, other: &Self) -> bool {
        let before = self.clone();
        for (known, other) in [(&mut self.rax, other.rax), (&mut self.rsi, other.rsi), (&mut self.rdi, other.rdi)] {
            if *known != other {
                *known = Known::Nothing;
            }
        }

        self.context.retain(|offset, known| other.context.get(offset) == Some(known));
        self.copy_of_rsi = self.copy_of_rsi.filter(|register| other.copy_of_rsi == Some(*register));
        self.is_address_in_eax &= other.is_address_in_eax;
        self.has_context &= other.has_context;
        *self != before
    }

    fn register(&mut self, register: Register) -> Option<&mut Known> {
        match register.full_register() {
            Register::RAX => Some(&mut self.rax),
            Register::RSI => Some(&mut self.rsi),
            Register::RDI => Some(&mut self.rdi),
            _ => None,
        }
    }
}

struct Checker<'a> {
    request: &'a Request<'a>,
    unit: &'a Unit,
    /// The instructions in order, with addresses that count from the workspace.
    instructions: Vec<Instruction>,
    states: Vec<Option<State>>,
    queue: Vec<usize>,
    factory: InstructionInfoFactory,
}

fn check(request: &Request<'_>, unit: &Unit) -> Result<(), String> {
    let start = layout::CODE as u64 + u64::from(unit.position().0);
    let instructions: Vec<Instruction> = Decoder::with_ip(64, unit.code(), start, DecoderOptions::NONE).into_iter().collect();
    let states = vec![None; instructions.len()];
    let mut checker =
        Checker { request, unit, instructions, states, queue: Vec::new(), factory: InstructionInfoFactory::new() };

    if unit.code().len() > super::UNIT_LEN_MAX {
        return Err("a unit that is too large".to_owned());
    }
    if let Some(other) = checker.instructions.iter().find(|instruction| !is_listed(request, instruction)) {
        return Err(format!("{:?} at {:#x}, which is not on the allow list", other.code(), other.ip() - start));
    }

    for (_, position) in &unit.entries {
        checker.reach(layout::CODE as u64 + u64::from(position.0), State::default())?;
    }
    while let Some(number) = checker.queue.pop() {
        let instruction = checker.instructions[number];
        checker
            .step(number)
            .map_err(|what| format!("{what} by {:?} at {:#x}", instruction.code(), instruction.ip() - start))?;
    }
    Ok(())
}

/// Whether an instruction is on the allow list, or is one that the translator adds.
fn is_listed(request: &Request<'_>, instruction: &Instruction) -> bool {
    use Mnemonic as M;

    let is_added = match instruction.mnemonic() {
        M::Lea | M::Div | M::Idiv => true,
        M::Bt | M::Bts | M::Btr | M::Btc => true,
        M::Rorx => request.target.has_bmi2 || request.target.model == Model::V3,
        M::Movsb | M::Movsq | M::Stosb | M::Stosd | M::Stosq => true,
        _ => {
            let transfers =
                [Code::Jmp_rel32_64, Code::Call_rel32_64, Code::Jmp_rm64, Code::Call_rm64, Code::Push_r64, Code::Retnq];
            instruction.is_jcc_near() || instruction.code() == Code::Movsd_m32_m32 || transfers.contains(&instruction.code())
        }
    };
    let has_other_prefix =
        instruction.has_repne_prefix() || instruction.has_rep_prefix() != instruction.is_string_instruction();

    (is_added || is_copied(instruction, request.mode, request.target.model))
        && instruction.segment_prefix() == Register::None
        && !has_other_prefix
}

impl Checker<'_> {
    fn reach(&mut self, address: u64, state: State) -> Result<(), String> {
        let number = self.instructions.binary_search_by_key(&address, Instruction::ip);
        let number = number.map_err(|_| "a branch that misses the unit's instructions".to_owned())?;

        let has_changed = match &mut self.states[number] {
            Some(known) => known.meet(&state),
            unreached => {
                *unreached = Some(state);
                true
            }
        };
        if has_changed {
            self.queue.push(number);
        }
        Ok(())
    }

    /// Returns the instruction `distance` places before another.
    fn before(&self, number: usize, distance: usize) -> Instruction {
        number.checked_sub(distance).map(|earlier| self.instructions[earlier]).unwrap_or_default()
    }

    fn step(&mut self, number: usize) -> Result<(), String> {
        let instruction = self.instructions[number];
        let mut state = self.states[number].clone().expect("only instructions that were reached are queued");

        let context = layout::context_of(self.request.mode) as u64;
        if instruction.code() == Code::Lea_r64_m && instruction.op0_register() == Register::RSP {
            state.has_context = instruction.memory_base() == Register::RIP && instruction.memory_displacement64() == context;
            return self.reach(instruction.next_ip(), state);
        }
        if !state.has_context {
            return Err("code without its context".to_owned());
        }

        match instruction.flow_control() {
            FlowControl::Next if instruction.code() == Code::Push_r64 => {
                let returns = self.instructions.get(number + 1).is_some_and(|next| next.code() == Code::Retnq);
                require(returns && instruction.op0_register() == Register::RAX && state.rax == Known::Target, "a stray push")
            }
            FlowControl::Next => {
                self.check_memory(number, &state)?;
                self.check_division(number)?;
                let next = self.state_after(&instruction, state)?;
                self.reach(instruction.next_ip(), next)
            }
            FlowControl::UnconditionalBranch | FlowControl::Call if instruction.near_branch64() == layout::CODE as u64 => {
                let own = Link::BranchBefore(Position((instruction.next_ip() - layout::CODE as u64) as u32));
                require(link_in(&state) == Some(own) && self.request.first_cell.is_none(), "a branch that names another link")
            }
            FlowControl::UnconditionalBranch => self.reach(instruction.near_branch64(), state),
            FlowControl::ConditionalBranch => {
                self.reach(instruction.near_branch64(), state.clone())?;
                self.learn_from_untaken_branch(number, &mut state);
                self.reach(instruction.next_ip(), state)
            }
            FlowControl::IndirectBranch | FlowControl::IndirectCall => self.check_transfer(&instruction, &state),
            _ => Err("a stray return".to_owned()),
        }
    }

    fn learn_from_untaken_branch(&self, number: usize, state: &mut State) {
        let test = self.before(number, 1);
        match (test.code(), self.instructions[number].mnemonic(), &mut state.rsi) {
            (Code::Cmp_rm64_imm32, Mnemonic::Ja, Known::Distance { at_most, .. }) if test.op0_register() == Register::RSI => {
                *at_most = test.immediate(1);
            }
            (Code::Test_rm8_imm8, Mnemonic::Jne, Known::Pointer { alignment, .. }) if test.op0_register() == Register::SIL => {
                *alignment = test.immediate8().wrapping_add(1);
            }
            // The check of a string instruction: the offset in the page, plus the length, is at most a page.
            (Code::Cmp_RAX_imm32, Mnemonic::Ja, Known::Pointer { len, .. }) if test.immediate(1) == 0x1000 => {
                let [end, mask, copy] = [2, 3, 4].map(|distance| self.before(number, distance));
                let is_offset =
                    copy.op1_register() == Register::ESI && mask.code() == Code::And_EAX_imm32 && mask.immediate(1) == 0xFFF;
                if is_offset && end.mnemonic() == Mnemonic::Lea && end.memory_index() == Register::RCX {
                    *len = STRING_LEN * u64::from(end.memory_index_scale());
                }
            }
            _ => {}
        }
    }

    fn check_transfer(&mut self, instruction: &Instruction, state: &State) -> Result<(), String> {
        if instruction.op0_kind() == OpKind::Register {
            return require(instruction.op0_register() == Register::RAX && state.rax == Known::Target, "a wild branch");
        }

        let address = instruction.memory_displacement64();
        if instruction.memory_base() == Register::RIP {
            let cell = address.wrapping_sub(layout::CELLS as u64);
            let is_own = cell.is_multiple_of(8) && u32::try_from(cell / 8).is_ok_and(|cell| self.unit.cells().contains(&cell));
            let is_named = link_in(state) == Some(Link::Cell(Cell((cell / 8) as u32)));
            return require(is_own && is_named, "a branch through another unit's cell");
        }

        let is_exit = instruction.memory_base() == Register::RSP && instruction.memory_index() == Register::None;
        require(is_exit && address == context::EXIT as u64 && instruction.code() == Code::Jmp_rm64, "a wild exit")?;

        // The run loop continues after a miss with a pointer to as many bytes as the word says.
        if let Known::Word(word) = state.rax
            && let Stop::Miss(miss) = Stop::from_bits(word)
        {
            let rsi = Known::Pointer { len: miss.span.into(), is_write: miss.is_write, alignment: 1 };
            let resumed = State { rax: Known::Nothing, rsi, copy_of_rsi: None, ..state.clone() };
            self.reach(layout::CODE as u64 + u64::from(miss.resume.0), resumed)?;
        }
        Ok(())
    }

    fn check_division(&self, number: usize) -> Result<(), String> {
        let instruction = &self.instructions[number];
        let expected = match instruction.mnemonic() {
            Mnemonic::Div => Mnemonic::Jae,
            Mnemonic::Idiv => Mnemonic::Jbe,
            _ => return Ok(()),
        };
        let is_checked =
            instruction.op0_register().full_register() == Register::RSI && self.before(number, 2).mnemonic() == expected;
        require(is_checked, "an unchecked division")
    }

    fn check_memory(&mut self, number: usize, state: &State) -> Result<(), String> {
        let instruction = self.instructions[number];
        let size = instruction.memory_size().size() as u64;
        if instruction.is_string_instruction() {
            let covers = |known, writes: bool| matches!(known, Known::Pointer { len, is_write, .. } if len == STRING_LEN * size && (is_write || !writes));
            let has_source = instruction.op1_kind() != OpKind::Register;
            return require(covers(state.rdi, true) && (!has_source || covers(state.rsi, false)), "an unchecked string");
        }
        if !has_memory(&instruction) || instruction.mnemonic() == Mnemonic::Lea {
            return Ok(());
        }

        let is_bit_string = matches!(instruction.mnemonic(), Mnemonic::Bt | Mnemonic::Bts | Mnemonic::Btr | Mnemonic::Btc);
        if is_bit_string && instruction.op1_kind() == OpKind::Register {
            require(
                instruction.op1_register().full_register() == Register::RAX && state.rax == Known::Word(8 * size - 1),
                "an unmasked bit offset",
            )?;
        }

        let writes = instruction.op0_kind() == OpKind::Memory && self.factory.info(&instruction).op0_access() != OpAccess::Read;
        let offset = instruction.memory_displacement64().cast_signed();
        let alignment = i64::from(required_alignment(&instruction));
        let is_confined = match (instruction.memory_base(), instruction.memory_index()) {
            (Register::RSI, Register::None) => matches!(state.rsi, Known::Pointer { len, is_write, alignment: known }
                if offset >= 0 && offset as u64 + size <= len && (is_write || !writes) && i64::from(known) >= alignment && offset % alignment == 0),
            _ if alignment > 1 => false,
            (Register::RAX, Register::None) => state.rax == Known::Attention && offset == 0 && size == 1 && !writes,
            (Register::RIP, Register::None) => {
                [0, 8].contains(&(offset as usize).wrapping_sub(self.request.slot.offset())) && size <= 8 && !writes
            }
            (Register::RSP, Register::None) => is_in_context(offset, size as i64, writes),
            (Register::RSP, Register::RAX) if state.rax == Known::JumpIndex => {
                offset == context::JUMP_TABLE.into() && instruction.memory_index_scale() == 4 && size == 4 && !writes
            }
            (Register::RSP, Register::RAX) if state.rax == Known::ReturnIndex => {
                let is_entry = |position: u32| position == 0 || self.unit.entries.iter().any(|(_, entry)| entry.0 == position);
                let stores_entry = instruction.code() == Code::Mov_rm32_imm32 && is_entry(instruction.immediate32());
                offset == context::RETURN_TABLE.into()
                    && instruction.memory_index_scale() == 1
                    && size == 4
                    && (!writes || stores_entry)
            }
            (Register::RSP, Register::RAX) => {
                let is_field = [context::TLB_READ, context::TLB_WRITE, context::TLB_HOST].map(i64::from).contains(&offset);
                state.rax == Known::Entry && instruction.memory_index_scale() == 1 && is_field && !writes
            }
            _ => false,
        };
        require(is_confined, "an unchecked access")
    }

    fn state_after(&mut self, instruction: &Instruction, before: State) -> Result<State, String> {
        let result = result_of(instruction, &before, self.request.mode);
        let mut state = State { is_address_in_eax: false, ..before.clone() };

        for used in self.factory.info(instruction).used_registers() {
            let register = used.register().full_register();
            if matches!(used.access(), OpAccess::Read | OpAccess::CondRead) {
                continue;
            }
            require(register != Register::RSP, "a change of RSP")?;
            if let Some(known) = state.register(register) {
                *known = Known::Nothing;
            }
            // The entry belongs to the address in RSI, which may change only in the steps of a lookup.
            if register == Register::RSI && result == Known::Nothing && matches!(state.rax, Known::Shifted | Known::Entry) {
                state.rax = Known::Nothing;
            }
            if register == Register::RSI || state.copy_of_rsi == Some(register) {
                state.copy_of_rsi = None;
            }
        }

        let to = instruction.op0_register();
        if instruction.op_count() > 0 && instruction.op0_kind() == OpKind::Memory && instruction.memory_base() == Register::RSP
        {
            let stored = if instruction.code() == Code::Mov_rm64_r64 && instruction.op1_register() == Register::RSI {
                before.rsi
            } else {
                Known::Nothing
            };
            let stored = if instruction.code() == Code::Mov_rm64_r64
                && instruction.op1_register() == Register::RAX
                && matches!(before.rax, Known::Word(_))
            {
                before.rax
            } else {
                stored
            };
            state.context.insert(instruction.memory_displacement64().cast_signed() & !7, stored);
        } else if result != Known::Nothing
            && let Some(known) = state.register(to)
        {
            *known = result;
        }

        let is_register_copy = instruction.op_count() == 2 && instruction.op1_kind() == OpKind::Register;
        if is_register_copy && instruction.code() == Code::Mov_r64_rm64 && to == Register::RSI {
            state.copy_of_rsi = Some(instruction.op1_register());
        }
        state.is_address_in_eax = is_register_copy
            && instruction.code() == Code::Mov_r32_rm32
            && to == Register::EAX
            && has_address(instruction.op1_register(), &before);
        Ok(state)
    }
}

/// Returns the link that the run loop would change, if the code exited now.
fn link_in(state: &State) -> Option<Link> {
    let Known::Word(word) = state.rax else { return None };
    let Stop::Direct { link, .. } = Stop::from_bits(word) else { return None };
    Some(link)
}

/// Stands for the number of elements of a string instruction, in the length of a pointer.
const STRING_LEN: u64 = 1 << 32;

fn has_address(register: Register, state: &State) -> bool {
    register.full_register() == Register::RSI || state.copy_of_rsi == Some(register.full_register())
}

/// Returns what is known about the first operand of an instruction afterwards.
fn result_of(instruction: &Instruction, state: &State, mode: Mode) -> Known {
    const SHIFT: u64 = layout::TLB_SHIFT as u64;

    if instruction.op_count() < 2 || instruction.op0_kind() != OpKind::Register {
        return Known::Nothing;
    }
    // This fails only if the last operand is not an immediate.
    let immediate = instruction.try_immediate(instruction.op_count() - 1).ok();
    let is_in_context = instruction.op1_kind() == OpKind::Memory && instruction.memory_base() == Register::RSP;
    let offset = is_in_context.then_some(instruction.memory_displacement64() as i32);
    let is_indexed = instruction.memory_index() != Register::None;

    match (instruction.code(), instruction.op0_register().full_register(), state.rax, state.rsi) {
        (Code::VEX_Rorx_r32_rm32_imm8, Register::RAX, ..)
            if immediate == Some(SHIFT) && has_address(instruction.op1_register(), state) =>
        {
            Known::Shifted
        }
        (Code::Shr_rm32_imm8, Register::RAX, ..) if immediate == Some(SHIFT) && state.is_address_in_eax => Known::Shifted,
        (Code::And_EAX_imm32, _, Known::Shifted, _) if immediate == Some(mode.tlb_mask().into()) => Known::Entry,
        (Code::Sub_r64_rm64, Register::RSI, Known::Entry, Known::Nothing)
            if is_indexed && offset != Some(context::TLB_HOST) =>
        {
            Known::Distance { is_write: offset == Some(context::TLB_WRITE), at_most: u64::MAX }
        }
        (Code::Add_r64_rm64, Register::RSI, Known::Entry, Known::Distance { is_write, at_most: at_most @ ..0x1000 })
            if is_indexed && offset == Some(context::TLB_HOST) =>
        {
            Known::Pointer { len: 0x1000 - at_most, is_write, alignment: 1 }
        }
        (Code::Shr_rm32_imm8, Register::RAX, ..) if immediate == Some((32 - JUMP_BITS).into()) => Known::JumpIndex,
        (Code::And_EAX_imm32, ..) if immediate == Some(RETURN_MASK.into()) => Known::ReturnIndex,
        (Code::Mov_r32_rm32, Register::RAX, Known::JumpIndex | Known::ReturnIndex, _) if is_indexed && offset.is_some() => {
            Known::JumpOffset
        }
        (Code::Add_r64_rm64, Register::RAX, Known::JumpOffset, _) if offset == Some(context::CODE_BASE) && !is_indexed => {
            Known::Target
        }
        (Code::Mov_r64_rm64, Register::RAX, ..) if offset == Some(context::ATTENTION) && !is_indexed => Known::Attention,
        (Code::Mov_r64_rm64, ..) if !is_indexed => {
            offset.and_then(|offset| state.context.get(&offset.into()).copied()).unwrap_or_default()
        }
        // For a masked bit offset, the word is its largest value.
        (Code::Mov_r32_imm32 | Code::Mov_r64_imm64 | Code::And_rm32_imm8, Register::RAX, ..) => {
            immediate.map_or(Known::Nothing, Known::Word)
        }
        _ => Known::Nothing,
    }
}

/// Whether translated code may access bytes of the context. It may only read the host addresses, and not see the host's stack.
fn is_in_context(offset: i64, size: i64, writes: bool) -> bool {
    let is_within = |start: i32, end: i32| i64::from(start) <= offset && offset + size <= i64::from(end);

    is_within(context::POINTERS, context::HOST_STACK)
        || is_within(context::SPILLED, context::CODE_BASE)
        || is_within(context::BRANCH, context::ATTENTION)
        || is_within(context::FS, context::TLB)
        || !writes && is_within(context::CODE_BASE, context::FS)
}

fn require(holds: bool, violation: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(violation.to_owned()) }
}
