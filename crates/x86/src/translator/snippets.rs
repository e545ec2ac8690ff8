//! The instructions that the translator adds to the guest's, encoded once.
//!
//! Most of a unit consists of a few sequences that differ only in one constant. Copying them is ten times faster than encoding
//! them again. Each sequence with a constant has it in its last bytes.

use std::sync::LazyLock;

use iced_x86::{Code, Encoder, IcedError, Instruction, Register};

use super::homes::{GUEST_RSP, POINTER, TEMPORARY, at, in_context, in_workspace, indexed, part_of};
use crate::layout::{JUMP_BITS, JUMP_MULTIPLIER, Mode, RETURN_MASK, TLB_SHIFT, context};

pub(super) static SNIPPETS: LazyLock<Snippets> = LazyLock::new(Snippets::encode);

/// Machine code of less than `ROOM` bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Snippet<const ROOM: usize = 31> {
    pub(super) bytes: [u8; ROOM],
    pub(super) len: u8,
}

impl<const ROOM: usize> Snippet<ROOM> {
    fn of(instructions: impl IntoIterator<Item = Result<Instruction, IcedError>>) -> Self {
        let mut encoder = Encoder::new(64);
        for instruction in instructions {
            encoder
                .encode(&instruction.expect("the operands fit the instruction"), 0)
                .expect("the instruction has an encoding");
        }

        let code = encoder.take_buffer();
        let mut bytes = [0; ROOM];
        bytes[..code.len()].copy_from_slice(&code);
        Self { bytes, len: code.len() as u8 }
    }
}

/// The 64-bit instructions between a register and `[base + offset]`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Transfer {
    Address,
    Load,
    Store,
}

/// The forms of a [`Transfer`] by the numbers of its register and its base, with an offset of 0, 1 and 4 bytes.
type Transfers = [[[Snippet<8>; 3]; 16]; 16];

#[derive(Debug)]
pub(super) struct Snippets {
    pub(super) transfers: Box<[Transfers; 3]>,
    /// Copies of 64 bits, by the numbers of the destination and the source.
    pub(super) copies: [[Snippet<3>; 16]; 16],
    /// Loads of a word in the workspace, by the number of the register.
    pub(super) load_from_workspace: [Snippet<7>; 16],

    pub(super) save_flags: Snippet,
    pub(super) load_flags: Snippet,

    /// The start of a lookup: without and with BMI2, by mode, and by the number of a register with the address.
    pub(super) select_entry: [[[Snippet<15>; 16]; 2]; 2],
    /// For reading and for writing.
    pub(super) subtract_tag: [Snippet<7>; 2],
    pub(super) compare_pointer: Snippet,
    pub(super) add_host_address: Snippet,
    /// For reading and for writing.
    pub(super) add_tag: [Snippet; 2],

    pub(super) reset_stack: Snippet,
    pub(super) subtract_slot: Snippet,
    pub(super) subtract_from_budget: Snippet,
    pub(super) set_branch: Snippet,
    pub(super) find_in_jump_table: Snippet,
    /// Both come after the change of the guest's RSP.
    pub(super) store_in_return_table: Snippet,
    pub(super) push_from_return_table: Snippet,

    pub(super) set_short_word: Snippet,
    pub(super) set_long_word: Snippet,
    pub(super) exit: Snippet,
    pub(super) jump: Snippet,
    pub(super) call: Snippet,
    /// By iced's condition code, which starts at 1.
    pub(super) jump_if: [Snippet<6>; 16],
}

impl Snippets {
    fn encode() -> Self {
        use Register::{EAX, ESI, RSP};

        let general = |number: usize| Register::RAX + number as u32;
        let in_entry = |field: i32| indexed(RSP, TEMPORARY, 1, field.into());
        let tags = [context::TLB_READ, context::TLB_WRITE].map(in_entry);
        let in_jump_table = indexed(RSP, TEMPORARY, 4, context::JUMP_TABLE.into());
        let in_return_table = indexed(RSP, TEMPORARY, 1, context::RETURN_TABLE.into());
        let add_code_base = || Instruction::with2(Code::Add_r64_rm64, TEMPORARY, in_context(context::CODE_BASE));
        // The index is that of the guest's RSP without the return address.
        let select_return = |copy| [copy, Instruction::with2(Code::And_EAX_imm32, EAX, RETURN_MASK)].into_iter();
        let before_push = Instruction::with2(Code::Lea_r32_m, EAX, at(GUEST_RSP, 8));
        let after_pop = Instruction::with2(Code::Mov_r32_rm32, EAX, part_of(GUEST_RSP, 4));

        Self {
            transfers: Box::new([Transfer::Address, Transfer::Load, Transfer::Store].map(transfers)),
            copies: table(|to| table(|from| Snippet::of([Instruction::with2(Code::Mov_r64_rm64, general(to), general(from))]))),
            load_from_workspace: table(|to| {
                Snippet::of([Instruction::with2(Code::Mov_r64_rm64, general(to), in_workspace(0))])
            }),

            save_flags: Snippet::of([
                Instruction::with1(Code::Seto_rm8, Register::AL),
                Ok(Instruction::with(Code::Lahf)),
                Instruction::with2(Code::Mov_rm32_r32, in_context(context::FLAGS), EAX),
            ]),
            // The addition overflows if AL is 1, which restores OF. SAHF restores the others.
            load_flags: Snippet::of([
                Instruction::with2(Code::Mov_r32_rm32, EAX, in_context(context::FLAGS)),
                Instruction::with2(Code::Add_AL_imm8, Register::AL, 127),
                Ok(Instruction::with(Code::Sahf)),
            ]),

            select_entry: [false, true]
                .map(|has_bmi2| Mode::ALL.map(|mode| table(|from| select_entry(has_bmi2, mode, general(from))))),
            subtract_tag: tags.map(|tag| Snippet::of([Instruction::with2(Code::Sub_r64_rm64, POINTER, tag)])),
            compare_pointer: Snippet::of([Instruction::with2(Code::Cmp_rm64_imm32, POINTER, 0)]),
            add_host_address: Snippet::of([Instruction::with2(Code::Add_r64_rm64, POINTER, in_entry(context::TLB_HOST))]),
            add_tag: tags.map(|tag| Snippet::of([Instruction::with2(Code::Add_r64_rm64, POINTER, tag)])),

            reset_stack: Snippet::of([Instruction::with2(Code::Lea_r64_m, RSP, in_workspace(0))]),
            subtract_slot: Snippet::of([Instruction::with2(Code::Sub_r64_rm64, POINTER, in_workspace(0))]),
            subtract_from_budget: Snippet::of([Instruction::with2(Code::Sub_rm32_imm8, in_context(context::BUDGET), 0)]),
            set_branch: Snippet::of([Instruction::with2(Code::Mov_rm32_imm32, in_context(context::BRANCH), 0)]),
            find_in_jump_table: Snippet::of([
                Instruction::with3(Code::Imul_r32_rm32_imm32, EAX, ESI, JUMP_MULTIPLIER),
                Instruction::with2(Code::Shr_rm32_imm8, EAX, 32 - JUMP_BITS),
                Instruction::with2(Code::Mov_r32_rm32, EAX, in_jump_table),
                add_code_base(),
            ]),
            store_in_return_table: Snippet::of(select_return(before_push).chain([Instruction::with2(
                Code::Mov_rm32_imm32,
                in_return_table,
                0,
            )])),
            push_from_return_table: Snippet::of(select_return(after_pop).chain([
                Instruction::with2(Code::Mov_r32_rm32, EAX, in_return_table),
                add_code_base(),
                Instruction::with1(Code::Push_r64, TEMPORARY),
            ])),

            set_short_word: Snippet::of([Instruction::with2(Code::Mov_r32_imm32, EAX, 0)]),
            set_long_word: Snippet::of([Instruction::with2(Code::Mov_r64_imm64, TEMPORARY, 0u64)]),
            exit: Snippet::of([Instruction::with1(Code::Jmp_rm64, in_context(context::EXIT))]),
            jump: Snippet::of([Instruction::with_branch(Code::Jmp_rel32_64, 0)]),
            call: Snippet::of([Instruction::with_branch(Code::Call_rel32_64, 0)]),
            jump_if: CONDITIONAL_JUMPS.map(|code| Snippet::of([Instruction::with_branch(code, 0)])),
        }
    }
}

fn table<T>(entry: impl FnMut(usize) -> T) -> [T; 16] {
    std::array::from_fn(entry)
}

fn transfers(transfer: Transfer) -> Transfers {
    let form = |register: usize, base: usize, offset: i64| {
        let register = Register::RAX + register as u32;
        let memory = at(Register::RAX + base as u32, offset);
        Snippet::of([match transfer {
            Transfer::Address => Instruction::with2(Code::Lea_r64_m, register, memory),
            Transfer::Load => Instruction::with2(Code::Mov_r64_rm64, register, memory),
            Transfer::Store => Instruction::with2(Code::Mov_rm64_r64, memory, register),
        }])
    };
    table(|register| table(|base| [0, 1, 0x1000].map(|offset| form(register, base, offset))))
}

fn select_entry(has_bmi2: bool, mode: Mode, address: Register) -> Snippet<15> {
    let address = part_of(address, 4);
    let shift = if has_bmi2 {
        vec![Instruction::with3(Code::VEX_Rorx_r32_rm32_imm8, Register::EAX, address, TLB_SHIFT)]
    } else {
        let copy = Instruction::with2(Code::Mov_r32_rm32, Register::EAX, address);
        vec![copy, Instruction::with2(Code::Shr_rm32_imm8, Register::EAX, TLB_SHIFT)]
    };

    Snippet::of(shift.into_iter().chain([Instruction::with2(Code::And_EAX_imm32, Register::EAX, mode.tlb_mask())]))
}

const CONDITIONAL_JUMPS: [Code; 16] = [
    Code::Jo_rel32_64,
    Code::Jno_rel32_64,
    Code::Jb_rel32_64,
    Code::Jae_rel32_64,
    Code::Je_rel32_64,
    Code::Jne_rel32_64,
    Code::Jbe_rel32_64,
    Code::Ja_rel32_64,
    Code::Js_rel32_64,
    Code::Jns_rel32_64,
    Code::Jp_rel32_64,
    Code::Jnp_rel32_64,
    Code::Jl_rel32_64,
    Code::Jge_rel32_64,
    Code::Jle_rel32_64,
    Code::Jg_rel32_64,
];
