//! Random programs with branches, loops and calls must have the same effect on the host, the interpreter and the translator.
//!
//! Unlike single instructions, they exercise what the translator keeps between instructions: flags, shared lookups and the
//! stack pointer. Each program runs many times with different data, so that it is translated in different states of its profile.

use fastrand::Rng;
use iced_x86::{
    Code, Encoder, FlowControl, Instruction, InstructionInfoFactory, MemoryOperand, Mnemonic, OpAccess, OpKind, Register,
    RepPrefixKind,
};

use crate::amd;
use crate::generate::{Generator, is_integer, is_integer_of_v3, value};
use crate::host::{count, is_comparable, seed, to_rflags, undefined_flags};
use crate::interpreted::Interpreted;
use crate::machine::Engine;
use crate::machine::native::{BATCH, CODE, CODE_BYTES, Case, DATA, FS, Native, Outcome, READABLE};
use crate::vectors::{is_of_v2, is_of_v3, page, with_vectors};

const CASES_PER_PROGRAM: usize = 16;
/// The address of RIP-relative and FS-relative operands.
const GLOBALS: u64 = DATA + 0x1800;
const ALL_FLAGS: u32 = 0x3F;

/// Matches the instructions that go on to the next, and whose results are defined.
fn is_plain(instruction: &Instruction) -> bool {
    use Mnemonic::{Bswap, Cld, Clflush, Fxrstor, Fxrstor64, Fxsave, Fxsave64, Ldmxcsr, Shld, Shrd, Std, Vldmxcsr, Xlatb};

    let is_excluded = match instruction.mnemonic() {
        Bswap | Shld | Shrd => instruction.op0_register().size() == 2 || instruction.memory_size().size() == 2,
        // If its store faults, only some CPUs have already set flags in MXCSR.
        Mnemonic::Vcvtps2ph => instruction.op0_kind() == OpKind::Memory,
        other => [Clflush, Cld, Std, Xlatb, Ldmxcsr, Vldmxcsr, Fxsave, Fxsave64, Fxrstor, Fxrstor64].contains(&other),
    };
    let has_plain_operands = instruction.op_kinds().zip(0..).all(|(kind, number)| match kind {
        OpKind::Register => {
            let register = instruction.op_register(number);
            register.is_gpr() || register.is_xmm() || register.is_ymm()
        }
        _ => kind == OpKind::Memory || instruction.try_immediate(number).is_ok(),
    });

    instruction.flow_control() == FlowControl::Next
        && !instruction.is_privileged()
        && !instruction.is_stack_instruction()
        && !instruction.is_vsib()
        && instruction.memory_displ_size() < 8 + u32::from(instruction.memory_base() != Register::None)
        && has_plain_operands
        && !is_excluded
        && !amd::is_prefetch_of_register(instruction)
}

fn is_plain_integer(instruction: &Instruction) -> bool {
    let is_newer = Engine::current().model == x86::cpuid::Model::V3 && is_integer_of_v3(instruction);
    (is_integer(instruction) && is_comparable(instruction) || is_newer) && is_plain(instruction)
}

fn is_plain_vector(instruction: &Instruction) -> bool {
    let has_vectors = (0..instruction.op_count()).any(|number| instruction.op_register(number).is_vector_register());
    let is_mmx = matches!(instruction.mnemonic(), Mnemonic::Cvtpi2ps | Mnemonic::Cvtpi2pd);
    let is_newer = Engine::current().model == x86::cpuid::Model::V3 && is_of_v3(instruction);
    (is_of_v2(instruction) || is_newer) && has_vectors && !is_mmx && is_plain(instruction)
}

/// A program under construction.
struct Builder<'a> {
    rng: &'a mut Rng,
    generators: &'a [Generator; 2],
    factory: InstructionInfoFactory,
    start: u64,
    code: Vec<u8>,
    /// Registers that random instructions do not change: two pointers, a small index, and the counter of loops.
    reserved: [Register; 4],
    /// The flags that are defined on every path to here.
    defined: u32,
}

impl Builder<'_> {
    fn add(&mut self, instruction: Result<Instruction, iced_x86::IcedError>) {
        let instruction = instruction.unwrap();
        assert!(self.try_add(&instruction), "{:?}", instruction.code());
    }

    fn try_add(&mut self, instruction: &Instruction) -> bool {
        let mut encoder = Encoder::new(64);
        if instruction.rflags_read() & ALL_FLAGS & !self.defined != 0 || encoder.encode(instruction, self.address()).is_err() {
            return false;
        }
        self.code.extend(encoder.take_buffer());

        // A shift by CL may keep flags that are undefined.
        let may_keep = (0..instruction.op_count()).any(|number| instruction.op_register(number) == Register::CL);
        let defined = if may_keep { 0 } else { instruction.rflags_modified() };
        self.defined = (self.defined | defined) & !undefined_flags(instruction) & ALL_FLAGS;
        true
    }

    fn address(&self) -> u64 {
        self.start + self.code.len() as u64
    }

    fn has_room(&self) -> bool {
        self.code.len() < CODE_BYTES - 96
    }

    fn free_register(&mut self) -> Register {
        let all = std::iter::repeat_with(|| Register::RAX + self.rng.u32(..16));
        all.into_iter().find(|register| *register != Register::RSP && !self.reserved.contains(register)).unwrap()
    }

    fn memory(&mut self) -> MemoryOperand {
        let [first, second, index, _] = self.reserved;
        let offset = self.rng.i64(-3..6) * 16 + if self.rng.u8(..4) == 0 { self.rng.i64(..) % 16 } else { 0 };
        let indexed = |base, scale| MemoryOperand::with_base_index_scale_displ_size(base, index, scale, offset, 1);

        match self.rng.u8(..12) {
            0 => indexed(first, 8),
            1 => indexed(second, 1 << self.rng.u8(..4)),
            2 => MemoryOperand::with_base_displ(Register::RIP, GLOBALS.cast_signed() + offset),
            3 => MemoryOperand::with_base_displ_size_bcst_seg(
                index,
                (GLOBALS - FS).cast_signed() + offset,
                1,
                false,
                Register::FS,
            ),
            4 | 5 => MemoryOperand::with_base_displ(Register::RSP, offset + 0x100),
            6 | 7 => MemoryOperand::with_base_displ(second, offset),
            _ => MemoryOperand::with_base_displ(first, offset),
        }
    }

    fn plain(&mut self) {
        loop {
            let (mut instruction, _) = match self.rng.u8(..4) {
                0 => self.generators[1].next(self.rng, is_plain_vector),
                _ => self.generators[0].next(self.rng, is_plain_integer),
            };
            if instruction.op_kinds().any(|kind| kind == OpKind::Memory) {
                let memory = self.memory();
                instruction.set_memory_base(memory.base);
                instruction.set_memory_index(memory.index);
                instruction.set_memory_index_scale(memory.scale);
                instruction.set_memory_displacement64(memory.displacement.cast_unsigned());
                instruction.set_memory_displ_size(if memory.base == Register::RIP { 8 } else { 1 });
                instruction.set_segment_prefix(memory.segment_prefix);
            }

            // Most divisions of random numbers overflow, and most random bit offsets are far away.
            let is_bit_string = matches!(instruction.mnemonic(), Mnemonic::Bt | Mnemonic::Bts | Mnemonic::Btr | Mnemonic::Btc);
            let often_faults = is_bit_string || matches!(instruction.mnemonic(), Mnemonic::Div | Mnemonic::Idiv);
            let changes_reserved = self.factory.info(&instruction).used_registers().iter().any(|used| {
                let register = used.register().full_register();
                (register == Register::RSP || self.reserved.contains(&register))
                    && !matches!(used.access(), OpAccess::Read | OpAccess::CondRead)
            });
            if !changes_reserved && (!often_faults || self.rng.u8(..4) == 0) && self.try_add(&instruction) {
                return;
            }
        }
    }

    /// Appends one of the instructions that real code is mostly made of.
    fn common(&mut self) {
        let [first, second, ..] = self.reserved;
        let [one, other] = [self.free_register(), self.free_register()];
        let memory = self.memory();
        let step = self.rng.i32(-2..3) * 16;

        let instruction = match self.rng.u8(..12) {
            0 => Instruction::with2(Code::Add_rm64_imm8, first, step),
            1 => Instruction::with2(Code::Lea_r64_m, second, MemoryOperand::with_base_displ(first, step.into())),
            2 => Instruction::with2(Code::Mov_r64_rm64, first, second),
            3 | 4 => Instruction::with2(Code::Cmp_rm64_r64, one, other),
            5 => Instruction::with2(Code::Test_rm64_imm32, one, 1),
            6 | 7 => Instruction::with2(Code::Mov_rm64_r64, memory, one),
            8 => Instruction::with2(Code::Mov_r64_rm64, one, other),
            _ => Instruction::with2(Code::Mov_r64_rm64, one, memory),
        };
        self.add(instruction);
    }

    /// Appends a branch whose target is set by [`Self::bind`].
    fn branch(&mut self, code: Code) -> Option<usize> {
        self.try_add(&Instruction::with_branch(code, self.start).unwrap()).then_some(self.code.len())
    }

    fn bind(&mut self, end_of_branch: usize) {
        let distance = (self.code.len() - end_of_branch) as u32;
        self.code[end_of_branch - 4..end_of_branch].copy_from_slice(&distance.to_le_bytes());
    }

    fn statements(&mut self, may_loop: bool) {
        for _ in 0..self.rng.u8(1..5) {
            if self.has_room() {
                self.statement(may_loop);
            }
        }
    }

    fn statement(&mut self, may_loop: bool) {
        match self.rng.u8(..32) {
            0..=4 => self.conditional(may_loop),
            5 if may_loop => self.repeat(),
            6 => self.call(may_loop),
            7 | 8 => {
                let memory = self.memory();
                let push = match self.rng.u8(..4) {
                    0 => Instruction::with1(Code::Push_rm64, memory),
                    1 => Instruction::with1(Code::Pushq_imm8, -3),
                    _ => Instruction::with1(Code::Push_r64, Register::RAX + self.rng.u32(..16)),
                };
                self.add(push);
                if self.rng.bool() {
                    self.statement_if_room(may_loop);
                }
                let register = self.free_register();
                self.add(Instruction::with1(Code::Pop_r64, register));
            }
            9 => self.string(),
            10..=19 => self.common(),
            _ => self.plain(),
        }
    }

    fn statement_if_room(&mut self, may_loop: bool) {
        if self.has_room() {
            self.statement(may_loop);
        }
    }

    fn conditional(&mut self, may_loop: bool) {
        let jump = crate::generate::decode(&[0x0F, 0x80 + self.rng.u8(..16), 0, 0, 0, 0], 0).0.code();
        let Some(skip) = self.branch(jump) else { return };
        let at_branch = self.defined;
        self.statements(may_loop);

        if !self.has_room() || self.rng.bool() {
            self.defined &= at_branch;
            return self.bind(skip);
        }
        let join = self.branch(Code::Jmp_rel32_64).unwrap();
        let after_first = std::mem::replace(&mut self.defined, at_branch);
        self.bind(skip);
        self.statements(may_loop);
        self.bind(join);
        self.defined &= after_first;
    }

    fn repeat(&mut self) {
        let counter = self.reserved[3];
        self.add(Instruction::with2(Code::Mov_rm64_imm32, counter, 3));
        let head = self.address();

        // DEC keeps CF, which the body may leave undefined.
        self.defined &= !iced_x86::RflagsBits::CF;
        self.statements(false);
        self.add(Instruction::with1(Code::Dec_rm64, counter));
        self.add(Instruction::with_branch(Code::Jne_rel32_64, head));
    }

    /// Appends a function and a call of it, which may be indirect.
    fn call(&mut self, may_loop: bool) {
        let over = self.branch(Code::Jmp_rel32_64).unwrap();
        let function = self.address();
        self.statements(may_loop);
        self.add(Ok(Instruction::with(Code::Retnq)));
        self.bind(over);

        if !self.has_room() || self.rng.bool() {
            return self.add(Instruction::with_branch(Code::Call_rel32_64, function));
        }
        let register = self.free_register();
        self.add(Instruction::with2(
            Code::Lea_r64_m,
            register,
            MemoryOperand::with_base_displ(Register::RIP, function.cast_signed()),
        ));
        self.add(Instruction::with1(Code::Call_rm64, register));
    }

    fn string(&mut self) {
        if [Register::RCX, Register::RSI, Register::RDI].iter().any(|register| self.reserved.contains(register)) {
            return;
        }

        let [first, second, index, _] = self.reserved;
        for (to, from) in [(Register::RDI, first), (Register::RSI, second), (Register::RCX, index)] {
            self.add(Instruction::with2(Code::Mov_r64_rm64, to, from));
        }
        let string = match self.rng.u8(..4) {
            0 => Instruction::with_movsq(64, Register::None, RepPrefixKind::Repe),
            1 => Instruction::with_stosd(64, RepPrefixKind::Repe),
            _ => Instruction::with_movsb(64, Register::None, RepPrefixKind::Repe),
        };
        self.add(string);
    }
}

/// Returns an address for a pointer: usually aligned, and often near the boundary of a writable or a read-only page.
fn pointer(rng: &mut Rng) -> u64 {
    let aligned = match rng.u8(..16) {
        0 => READABLE - 0x80 + 32 * rng.u64(..6),
        1..=5 => DATA + 0xF80 + 32 * rng.u64(..8),
        _ => DATA + 0x200 + 32 * rng.u64(..0xC0),
    };
    aligned + if rng.u8(..8) == 0 { rng.u64(..32) } else { 0 }
}

/// Returns cases for one new program, and the flags that are defined at its end.
fn program(rng: &mut Rng, generators: &[Generator; 2]) -> (Vec<Case>, u64) {
    let mut registers: Vec<Register> =
        (0..16).filter(|number| *number != 4).map(|number: u32| Register::RAX + number).collect();
    rng.shuffle(&mut registers);
    let reserved = [registers[0], registers[1], registers[2], registers[3]];
    let start = if rng.u8(..3) == 0 { CODE + 0x1000 - rng.u64(1..160) } else { CODE + rng.u64(..0x1E00) };

    let factory = InstructionInfoFactory::new();
    let mut builder = Builder { rng, generators, factory, start, code: Vec::new(), reserved, defined: ALL_FLAGS };
    while builder.has_room() {
        builder.statement(true);
    }
    let Builder { code: bytes, defined, .. } = builder;
    if bytes.len() >= CODE_BYTES {
        return program(rng, generators);
    }
    let mut code = [0xCC; CODE_BYTES];
    code[..bytes.len()].copy_from_slice(&bytes);

    let case = |rng: &mut Rng| {
        let mut general: [u64; 16] = std::array::from_fn(|_| value(rng));

        // The stack and the pointers are apart, since a program that overwrites a return address may never end.
        let apart = |rng: &mut Rng| DATA + 0x4400 + 32 * rng.u64(..0x40);
        let (stack, pointers) = match rng.u8(..4) {
            0 => (DATA + 0xFC0 + 8 * rng.u64(..16), [apart(rng), apart(rng)]),
            _ => (apart(rng), [pointer(rng), pointer(rng)]),
        };
        general[4] = stack;
        for (register, value) in reserved.into_iter().zip([pointers[0], pointers[1], 4 * rng.u64(..6)]) {
            general[register.number()] = value;
        }

        let rflags = rng.u64(..) & 0x8D5 | 0x202;
        let case = Case { general, rip: start, rflags, code, repeats: false, traps: false, fx: [0; 512], ymm_high: [0; 256] };
        let mut case = with_vectors(rng, &Instruction::default(), case);
        // Mask all exceptions.
        case.fx[..160].copy_from_slice(&crate::generate::initial_fx()[..160]);
        case
    };
    ((0..CASES_PER_PROGRAM).map(|_| case(rng)).collect(), to_rflags(defined))
}

fn difference(expected: &Outcome, found: &Outcome, defined_flags: u64) -> Option<String> {
    // Which of several faults an instruction raises is compared for single instructions.
    let has_ended = expected.vector == 1;
    let flags = |outcome: &Outcome| if has_ended { outcome.rflags & defined_flags } else { 0 };
    let summary = |outcome: &Outcome| (outcome.vector == 1, outcome.rip, outcome.general, flags(outcome));
    if summary(expected) != summary(found) {
        return Some(format!("{:x?}, not {:x?}", summary(found), summary(expected)));
    }

    let vectors = |outcome: &Outcome| [&outcome.fx[24..28], &outcome.fx[160..416], &outcome.ymm_high].concat();
    if vectors(expected) != vectors(found) {
        return Some(format!("vectors are {:02x?}, not {:02x?}", vectors(found), vectors(expected)));
    }
    (expected.memory != found.memory).then(|| "memory differs".to_owned())
}

fn compare(rng: &mut Rng, programs: u64) {
    let model = Engine::current().model;
    let generators = [Generator::new(is_plain_integer), Generator::new(is_plain_vector)];
    let readable = page(rng);
    let mut native = Native::new(&readable);
    let engines = [Engine::INTERPRETER, Engine::EAGER, Engine::translator(1), Engine::translator(4)];
    let mut machines = engines.map(|engine| Engine { model, ..engine }.run(|| Interpreted::new(&readable)));
    let mut completed = 0;

    for _ in 0..programs.div_ceil((BATCH / CASES_PER_PROGRAM) as u64) {
        let memory = [page(rng), page(rng), page(rng)];
        let (cases, flags): (Vec<Vec<Case>>, Vec<u64>) =
            (0..BATCH / CASES_PER_PROGRAM).map(|_| program(rng, &generators)).unzip();
        let cases = cases.concat();

        for (number, (case, expected)) in cases.iter().zip(native.run(&memory, &cases)).enumerate() {
            completed += u64::from(expected.vector == 1);
            for (machine, engine) in machines.iter_mut().zip(engines) {
                let found = machine.run(&memory, case, false, rng.bool()).unwrap();
                if let Some(difference) = difference(expected, &found, flags[number / CASES_PER_PROGRAM]) {
                    panic!("{engine:?}: {difference}; from {:#x} with {:x?}: {:02x?}", case.rip, case.general, case.code);
                }
            }
        }
    }

    let runs = programs * CASES_PER_PROGRAM as u64;
    assert!(completed > runs / 4, "only {completed} of {runs} runs reached their end");
    assert!(machines[1..].iter().all(|translator| translator.machine.cpu.translated_bytes() > 0));
    println!("held: {programs} programs; {completed} of {runs} runs without a fault");
}

#[test]
fn random_programs_match_on_the_host_the_interpreter_and_the_translator() {
    let rng = &mut Rng::with_seed(seed());
    for engine in [Some(Engine::INTERPRETER), Engine::INTERPRETER.with_v3()].into_iter().flatten() {
        engine.run(|| compare(rng, count(1_000, 50_000)));
    }
}
