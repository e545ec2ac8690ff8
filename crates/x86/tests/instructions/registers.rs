//! Control and debug registers, MSRs, port I/O and other system instructions.

use x86::{Exit, State};

use crate::machine::tables::{Frame, with_tables};
use crate::machine::{CODE, Machine};
use crate::program;

pub(crate) const SCENARIOS: &[fn()] = &[
    control_registers_are_read_back,
    control_registers_reject_unsupported_values,
    debug_registers_have_their_fixed_bits,
    model_specific_registers_are_read_back,
    cpuid_and_tsc_are_readable,
    ports_are_read_and_written,
    bsf_and_bsr_ignore_a_rep_prefix,
];

/// Creates a machine in ring 0, with handlers for all exceptions.
pub(crate) fn kernel(code: &[u8]) -> Machine {
    let mut machine = Machine::new(code);
    machine.write_tables(0);
    let state = with_tables(machine.cpu.state(), 0);
    machine.cpu.set_state(&state).unwrap();
    machine
}

/// Runs until the program writes to port 31, and returns the general-purpose registers.
pub(crate) fn finish(machine: &mut Machine) -> [u64; 16] {
    let exit = format!("{:x?}", machine.cpu.run());
    let state = machine.cpu.state();
    assert!(exit.starts_with("WritePort { port: 1f"), "{exit} at {:x}", state.rip);
    state.general
}

/// Runs until a fault. Returns its vector, error code and offset from the start of the program.
pub(crate) fn fault(machine: &mut Machine) -> (u64, Option<u64>, u64) {
    let Frame { vector, error_code, rip, .. } = machine.run_to_handler(0).unwrap();
    (vector, error_code, rip - CODE)
}

#[test]
fn control_registers_are_read_back() {
    let code = program!(
        "mov rax, cr0",
        "or eax, 0x10008",
        "mov cr0, rax",
        "mov rbx, cr0",
        "clts",
        "smsw r9",
        "mov eax, 0xE",
        "lmsw ax",
        ".byte 0x66",
        "lmsw ax",
        ".byte 0x48",
        "lmsw ax",
        "smsw r10d",
        "mov word ptr [rsp - 16], 0",
        "lmsw word ptr [rsp - 16]",
        "smsw word ptr [rsp - 8]",
        "smsw r11w",
        "mov ecx, 0x12345678",
        "mov cr2, rcx",
        "mov rdx, cr2",
        "mov rsi, cr3",
        "mov cr3, rsi",
        "mov rax, cr4",
        "or eax, 0x80",
        "mov cr4, rax",
        "mov rdi, cr4",
        "mov eax, 5",
        "mov cr8, rax",
        "mov r8, cr8",
        "wbinvd",
        "invd",
        "out 31, al",
    );
    let mut machine = kernel(code);
    let registers = finish(&mut machine);
    let [_, _, rdx, rbx, _, _, rsi, rdi, r8, r9, r10, r11, ..] = registers;
    assert_eq!((rbx, rdx, rsi, rdi, r8), (0x8001_0019, 0x1234_5678, 0x1000, 0xA0, 5));
    // LMSW sets PE and never clears it. SMSW with a long register stores all of CR0.
    assert_eq!((r9, r10, r11), (0x8001_0011, 0x8001_001F, 0x11));
    assert_eq!(machine.read(crate::machine::STACK - 8, 2), [0x11, 0]);
    assert_eq!(machine.cpu.state().cr8, 5);
}

#[test]
fn control_registers_reject_unsupported_values() {
    let refused = Some(0);
    for (register, value) in
        [(0, 0x11u64), (0, 0x8000_0010), (0, 0xA000_0011), (0, 1 << 32), (4, 0), (4, 0x20 | 1 << 23), (8, 16), (3, 1 << 46)]
    {
        let code = match register {
            0 => program!("mov cr0, rax"),
            3 => program!("mov cr3, rax"),
            4 => program!("mov cr4, rax"),
            _ => program!("mov cr8, rax"),
        };
        let mut machine = kernel(code);
        let mut state = machine.cpu.state();
        state.general[0] = value;
        machine.cpu.set_state(&state).unwrap();
        assert_eq!(fault(&mut machine), (13, refused, 0), "CR{register} = {value:#x}");
    }
}

#[test]
fn debug_registers_have_their_fixed_bits() {
    let code = program!(
        "mov rax, -1",
        "mov dr3, rax",
        "mov rbx, dr3",
        "xor eax, eax",
        "mov dr6, rax",
        "mov rcx, dr6",
        "mov dr7, rax",
        "mov rdx, dr7",
        "out 31, al",
    );
    let [_, rcx, rdx, rbx, ..] = finish(&mut kernel(code));
    assert_eq!((rbx, rcx, rdx), (u64::MAX, 0xFFFF_0FF0, 0x400));
}

#[test]
fn model_specific_registers_are_read_back() {
    let code = program!(
        "mov ecx, 0xC0000101",
        "mov eax, 0x100000",
        "xor edx, edx",
        "wrmsr", // GS: this program
        "mov ecx, 0xC0000102",
        "mov eax, 0x5678",
        "mov edx, 0x1234",
        "wrmsr", // KERNEL_GS_BASE
        "mov bl, gs:[0]",
        "swapgs",
        "mov ecx, 0xC0000101",
        "rdmsr",
        "shl rdx, 32",
        "or rax, rdx",
        "mov rsi, rax",
        "swapgs",
        "mov bh, gs:[0]",
        "out 31, al",
    );
    let [_, _, _, rbx, _, _, rsi, ..] = finish(&mut kernel(code));
    assert_eq!((rbx, rsi), (0xB9B9, 0x1234_0000_5678));
    let refused = |code| fault(&mut kernel(code));
    assert_eq!(refused(program!("mov ecx, 0x9999", "rdmsr")), (13, Some(0), 5));
    assert_eq!(refused(program!("mov ecx, 0x9999", "wrmsr")), (13, Some(0), 5));
    // Writing a non-canonical address to the FS base MSR raises #GP.
    assert_eq!(refused(program!("mov ecx, 0xC0000100", "mov edx, 0x800000", "wrmsr")), (13, Some(0), 10));
    assert_eq!(refused(program!("rdpmc")), (13, Some(0), 0));
}

#[test]
fn cpuid_and_tsc_are_readable() {
    let code = program!(
        "xor eax, eax",
        "cpuid",
        "mov esi, ebx",
        "rdtsc",
        "mov edi, eax",
        "mov r8d, edx",
        "rdtscp",
        "sub eax, edi",
        "sbb edx, r8d",
        "out 31, al",
    );
    let [rax, _, rdx, _, _, _, rsi, ..] = finish(&mut kernel(code));
    assert_eq!((rsi as u32).to_le_bytes(), *b"Genu");
    assert!(rdx == 0 && rax < 1 << 31, "the TSC must advance: {rdx:x} {rax:x}");
}

#[test]
fn ports_are_read_and_written() {
    let code = program!(
        "mov edx, 0x300",
        "mov rax, -1",
        "in al, dx",
        "in ax, dx",
        "mov rbx, rax",
        "in eax, dx",
        "out dx, al",
        "out dx, ax",
        "out dx, eax",
        "in al, 0x15",
        "in ax, 0x15",
        "in eax, 0x15",
        "out 0x15, al",
        "out 0x15, ax",
        "out 0x15, eax",
        "mov rdi, rsp",
        "sub rdi, 64",
        "mov rsi, rdi",
        "mov ecx, 2",
        "rep insb",
        "insw",
        "insd",
        "mov ecx, 2",
        "rep outsb",
        "outsw",
        "outsd",
        "out 31, al",
    );
    let mut machine = kernel(code);
    let mut log = Vec::new();
    loop {
        match machine.cpu.run() {
            Exit::WritePort { port: 31, .. } => break,
            Exit::ReadPort { port, data } => {
                log.push((port, data.len(), 0));
                data.fill(log.len() as u8);
            }
            Exit::WritePort { port, data } => log.push((port, data.len(), data[0])),
            exit => panic!("{exit:x?}"),
        }
    }
    let read = |port, size| (port, size, 0);
    let expected = [
        read(0x300, 1),
        read(0x300, 2),
        read(0x300, 4),
        (0x300, 1, 3),
        (0x300, 2, 3),
        (0x300, 4, 3),
        read(0x15, 1),
        read(0x15, 2),
        read(0x15, 4),
        (0x15, 1, 9),
        (0x15, 2, 9),
        (0x15, 4, 9),
        read(0x300, 1),
        read(0x300, 1),
        read(0x300, 2),
        read(0x300, 4),
        (0x300, 1, 13),
        (0x300, 1, 14),
        (0x300, 2, 15),
        (0x300, 4, 16),
    ];
    assert_eq!(log, expected);
    let registers = machine.cpu.state().general;
    // A 2-byte port read preserves the rest of RAX, and a 4-byte read clears its upper half.
    assert_eq!((registers[3], registers[0]), (0xFFFF_FFFF_FFFF_0202, 0x0909_0909));
}

/// This CPU has neither TZCNT nor LZCNT, so the prefix is ignored.
#[test]
fn bsf_and_bsr_ignore_a_rep_prefix() {
    let code = program!(
        "mov rax, 0x40",
        ".byte 0xF3",
        "bsr rbx, rax",
        ".byte 0xF3",
        "bsr ecx, eax",
        ".byte 0xF3",
        "bsr dx, ax",
        ".byte 0xF3",
        "bsf rsi, rax",
        ".byte 0xF3",
        "bsf edi, eax",
        ".byte 0xF3",
        "bsf bp, ax",
        "out 31, al",
    );
    let [_, rcx, rdx, rbx, _, rbp, rsi, rdi, ..] = finish(&mut kernel(code));
    assert_eq!([rbx, rcx, rdx, rsi, rdi, rbp], [6; 6]);
}

/// Modifies the CPU's register state.
pub(crate) fn change(machine: &mut Machine, change: impl FnOnce(&mut State)) {
    let mut state = machine.cpu.state();
    change(&mut state);
    machine.cpu.set_state(&state).unwrap();
}
