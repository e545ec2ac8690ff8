//! Invalidation of the code cache and the TLB, and page-crossing accesses.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use x86::Exit;
use x86::board::{Attention, Tsc};

use crate::machine::{CODE, Machine, STACK};
use crate::program;
use crate::registers::{change, fault, finish, kernel};

pub(crate) const SCENARIOS: &[fn()] = &[
    code_may_change_the_next_instruction,
    code_may_change_another_page,
    a_device_may_change_code,
    either_half_of_a_page_crossing_instruction_may_change,
    a_page_may_change_under_a_loop,
    invlpg_invalidates_a_whole_large_page,
    call_follows_a_changed_mapping,
    an_instruction_may_lose_its_second_page,
    page_crossing_write_is_all_or_nothing,
    kicked_loop_resumes,
    a_repeated_instruction_lets_interrupts_in,
];

/// Address of the pages that the tests modify and remap.
const AT: u64 = 0x30_0000;

#[test]
fn code_may_change_the_next_instruction() {
    // Overwrite the next instruction's immediate with 7, 8, 9 and so on.
    let code = program!(
        "mov ecx, 5",
        "mov edx, 7",
        "2:",
        "mov [rip + 3f], dl",
        "nop",
        ".byte 0x83, 0xC0",
        "3:",
        ".byte 1",
        "inc edx",
        "dec ecx",
        "jnz 2b",
        "out 31, al",
    );
    assert_eq!(finish(&mut kernel(code))[0], 7 + 8 + 9 + 10 + 11);
    // Modify code within a fused run that contains both the store and the modified instruction.
    let code = program!(
        "mov ecx, 5",
        "xor ebx, ebx",
        "2:",
        "mov [rip + 3f], rcx",
        "mov rdx, rcx",
        ".byte 0x48, 0xB8",
        "3:",
        ".quad 0",
        "add rbx, rax",
        "dec ecx",
        "jnz 2b",
        "out 31, al",
    );
    assert_eq!(finish(&mut kernel(code))[3], 5 + 4 + 3 + 2 + 1);
    // Overwrite the following code with a REP instruction.
    let code = program!("mov al, 0x90", "lea rdi, [rip + 2f]", "mov ecx, 2", "rep stosb", "2:", "ud2", "out 31, al");
    finish(&mut kernel(code));
}

#[test]
fn code_may_change_another_page() {
    // An unmodified loop calls a function that it patches to return 1, then 2, and so on.
    let code = program!(
        "mov rbx, 0x300000",
        "mov ecx, 100",
        "2:",
        "call rbx",
        "add edx, eax",
        "inc dword ptr [rbx + 1]",
        "dec ecx",
        "jnz 2b",
        "out 31, al",
    );
    let mut machine = kernel(code);
    machine.write(AT, program!("mov eax, 1", "ret"));
    assert_eq!(finish(&mut machine)[2], 5050);
    // Patch the function through a second mapping of its page.
    machine.map(0x31_0000, AT | 7);
    machine.write(AT, program!("mov eax, 1", "ret"));
    machine.write(
        CODE,
        program!(
            "mov rbx, 0x300000",
            "mov ecx, 100",
            "2:",
            "call rbx",
            "add edx, eax",
            "inc dword ptr [rbx + 0x10001]",
            "dec ecx",
            "jnz 2b",
            "out 31, al",
        ),
    );
    change(&mut machine, |state| (state.rip, state.general) = (CODE, [0; 16]));
    change(&mut machine, |state| state.general[4] = STACK);
    assert_eq!(finish(&mut machine)[2], 5050);
}

#[test]
fn a_device_may_change_code() {
    let code = program!("mov rbx, 0x300000", "2:", "call rbx", "out 31, al", "jmp 2b");
    let mut machine = kernel(code);
    for value in 0..50u32 {
        machine.write(AT, &[&[0xB8][..], &value.to_le_bytes(), &[0xC3]].concat());
        assert_eq!(finish(&mut machine)[0], u64::from(value));
    }
}

#[test]
fn either_half_of_a_page_crossing_instruction_may_change() {
    let mut machine = kernel(program!("mov rbx, 0x300FFD", "2:", "call rbx", "out 31, al", "jmp 2b"));
    let number = |value: u32| [&[0xB8][..], &value.to_le_bytes(), &[0xC3]].concat();
    for round in 1..20 {
        // Change the instruction's bytes in the second page, then in the first. Then replace it with an instruction that fits
        // in one page.
        for value in [round << 16 | 1, round << 16 | 2, round << 16 | 2 | round << 8] {
            machine.write(AT + 0xFFD, &number(value));
            for _ in 0..3 {
                assert_eq!(finish(&mut machine)[0], u64::from(value));
            }
        }
        machine.write(AT + 0xFFD, &[0xB0, 5, 0xC3]);
        assert_eq!(finish(&mut machine)[0] & 0xFF, 5);
    }
}

#[test]
fn a_page_may_change_under_a_loop() {
    // The loop swaps two page table entries and reads the first page after each swap.
    let code = program!(
        "mov rbx, 0x300000",
        "mov ecx, 9",
        "2:",
        "add edx, [rbx]",
        "mov rax, [0x5800]",
        "xchg rax, [0x5808]",
        "mov [0x5800], rax",
        "invlpg [rbx]",
        "invlpg [rbx + 0x1000]",
        "dec ecx",
        "jnz 2b",
        "out 31, al",
    );
    let mut machine = kernel(code);
    machine.write(AT, &[1]);
    machine.write(AT + 0x1000, &[100]);
    assert_eq!(finish(&mut machine)[2], 5 + 400);
    // Swapping page table entries must also take effect for code pages.
    let code = program!(
        "mov rbx, 0x300000",
        "mov ecx, 9",
        "2:",
        "call rbx",
        "add edx, eax",
        "mov rax, [0x5800]",
        "xchg rax, [0x5808]",
        "mov [0x5800], rax",
        "invlpg [rbx]",
        "dec ecx",
        "jnz 2b",
        "out 31, al",
    );
    let mut machine = kernel(code);
    machine.write(AT, program!("mov eax, 1", "ret"));
    machine.write(AT + 0x1000, program!("mov eax, 100", "ret"));
    assert_eq!(finish(&mut machine)[2], 5 + 400);
}

#[test]
fn invlpg_invalidates_a_whole_large_page() {
    // Remap the large page at 1 GiB from 0x200000 to 0. INVLPG of one address must cover all of it.
    let code = program!(
        "mov ebx, 0x40000000",
        "mov eax, [rbx + 0x100000]",
        "mov ecx, [rbx + 0x101000]",
        "mov qword ptr [0x6000], 0x83",
        "invlpg [rbx + 0x1FF000]",
        "add eax, [rbx + 0x100000]",
        "add ecx, [rbx + 0x101000]",
        "out 31, al",
    );
    let mut machine = kernel(code);
    machine.write(0x2008, &0x6007u64.to_le_bytes());
    machine.write(0x6000, &0x20_0083u64.to_le_bytes());
    let first = u32::from_le_bytes(code[..4].try_into().unwrap());
    machine.write(0x30_0000, &[1]);
    machine.write(0x30_1000, &[2]);
    machine.write(0x10_1000, &[30]);
    let [rax, rcx, ..] = finish(&mut machine);
    assert_eq!((rax, rcx), (u64::from(first.wrapping_add(1)), 32));
}

/// Calls the code at 1 GiB + 64 KiB twice. In between, `$change` remaps it and `$flush` invalidates the TLB.
macro_rules! call_both {
    ($change:literal, $($flush:literal),+) => {
        program!(
            "mov ebx, 0x40010000",
            "call rbx",
            "mov edx, eax",
            $change,
            $($flush,)+
            "call rbx",
            "add edx, eax",
            "out 31, al",
        )
    };
}

#[test]
fn call_follows_a_changed_mapping() {
    let in_large_pages = [
        call_both!("mov qword ptr [0x6000], 0x200083", "invlpg [rbx + 0x1E0000]"),
        call_both!("mov qword ptr [0x6000], 0x200083", "mov rcx, cr3", "mov cr3, rcx"),
    ];
    let by_another_table = [
        call_both!("mov qword ptr [0x6000], 0x8007", "invlpg [rbx]"),
        call_both!("mov qword ptr [0x6000], 0x8007", "mov rcx, cr3", "mov cr3, rcx"),
    ];
    for (codes, entry) in [(in_large_pages, 0x83u64), (by_another_table, 0x7007)] {
        for code in codes {
            let mut machine = kernel(code);
            machine.write(0x2008, &0x6007u64.to_le_bytes());
            machine.write(0x6000, &entry.to_le_bytes());
            machine.write(0x7080, &0x1_0007u64.to_le_bytes());
            machine.write(0x8080, &0x21_0007u64.to_le_bytes());
            machine.write(0x1_0000, program!("mov eax, 1", "ret"));
            machine.write(0x21_0000, program!("mov eax, 100", "ret"));
            assert_eq!(finish(&mut machine)[2], 101, "{entry:x}");
        }
    }
}

#[test]
fn an_instruction_may_lose_its_second_page() {
    // The immediate of `mov eax` is in the next page, which is remapped before the second call and unmapped before the third.
    let code = program!(
        "mov rbx, 0x300FFF",
        "call rbx",
        "mov edx, eax",
        "mov qword ptr [0x5808], 0x302007",
        "invlpg [rbx + 1]",
        "call rbx",
        "mov ecx, eax",
        "mov qword ptr [0x5808], 0",
        "invlpg [rbx + 1]",
        "call rbx",
    );
    let mut machine = kernel(code);
    machine.write(AT + 0xFFF, &[0xB8, 1, 0, 0, 0, 0xC3]);
    machine.write(AT + 0x2000, &[2, 0, 0, 0, 0xC3]);
    assert_eq!(
        machine.run_to_handler(0).map(|frame| (frame.vector, frame.error_code, frame.rip)),
        Ok((14, Some(0), AT + 0xFFF))
    );
    let state = machine.cpu.state();
    assert_eq!((state.general[2], state.general[1], state.cr2), (1, 2, AT + 0x1000));
}

#[test]
fn page_crossing_write_is_all_or_nothing() {
    let writes = [
        program!("mov [0x300FFD], rax"),
        program!("mov [0x300FFD], eax"),
        program!("mov [0x300FFF], ax"),
        program!("add [0x300FFD], rax"),
        program!("lock add [0x300FFD], rax"),
        program!("xchg [0x300FFD], rax"),
        program!("mov rdi, 0x300FFD", "stosq"),
        program!("mov rsp, 0x301004", "push rax"),
        program!("sidt [0x300FF8]"),
    ];
    for (code, rights, expected) in writes.iter().flat_map(|code| [(code, 0, 2), (code, 1, 3)]) {
        let mut machine = kernel(code);
        machine.map(AT + 0x1000, AT + 0x1000 | rights);
        machine.write(AT + 0xFF0, &[0x55; 32]);
        change(&mut machine, |state| (state.cr0, state.general[0]) = (state.cr0 | 1 << 16, u64::MAX));
        // Use an IST stack, since the PUSH case leaves no valid stack for the frame.
        machine.write(crate::machine::tables::TASK + 0x24, &0x1_9000u64.to_le_bytes());
        machine.set_gate(14, 0x8000, 0, 1);
        machine.write(0x8000, program!("out 14, al"));
        let (vector, error_code, _) = fault(&mut machine);
        assert_eq!((vector, error_code, machine.cpu.state().cr2), (14, Some(expected), AT + 0x1000), "{code:x?}");
        assert_eq!(machine.read(AT + 0xFF0, 32), [0x55; 32], "{code:x?}");
    }
}

#[test]
fn kicked_loop_resumes() {
    let mut machine = kernel(program!("2:", "inc rax", "jmp 2b"));
    let attention = std::sync::Arc::clone(machine.cpu.socket().attention());
    let mut before = 0;
    for _ in 0..20 {
        let kicker = std::sync::Arc::clone(&attention);
        let thread = thread::spawn(move || {
            thread::sleep(Duration::from_millis(2));
            kicker.raise(Attention::KICK);
        });
        assert_eq!(machine.cpu.run(), Exit::Kicked);
        attention.take(Attention::KICK);
        thread.join().unwrap();
        let state = machine.cpu.state();
        assert!(state.general[0] >= before && (CODE..CODE + 5).contains(&state.rip), "{} after {before}", state.general[0]);
        before = state.general[0];
    }
    assert!(before > 0);
}

/// A long REP instruction is interrupted, and resumes after the handler until it completes.
#[test]
fn a_repeated_instruction_lets_interrupts_in() {
    let code = program!("mov edi, 0x200000", "mov ecx, 0x180000", "std", "cld", "sti", "rep stosb", "out 31, al");
    let mut machine: Machine = kernel(code);
    machine.write(
        0x8000,
        program!("inc r8", "push rax", "mov rax, [0x9000]", "mov dword ptr [rax + 0xB0], 0", "pop rax", "iretq"),
    );
    // Map the LAPIC page at the last page of memory.
    machine.map(0x3F_F000, 0xFEE0_0000 | 0x13);
    machine.write(0x9000, &0x3F_F000u64.to_le_bytes());
    machine.set_gate(0x50, 0x8000, 0, 0);
    change(&mut machine, |state| (state.idt.limit, state.general[0]) = (0xFFF, 0xAB));
    assert!(machine.cpu.socket().write_memory(0xFEE0_00F0, &0x1FFu32.to_le_bytes(), Tsc(0)));
    assert!(machine.board.msi(0xFEE0_0000, 0x50));
    let registers = finish(&mut machine);
    assert_eq!((registers[1], registers[7], registers[8]), (0, 0x38_0000, 1));
    assert!(machine.read(0x20_0000, 0x18_0000).iter().all(|byte| *byte == 0xAB));
}

#[test]
fn locked_instruction_is_atomic_on_tlb_miss_and_near_code() {
    const ROUNDS: u64 = 50_000;
    let code = program!("2:", "invlpg [rbx]", "lock inc qword ptr [rbx]", "loop 2b", "out 31, al");
    for at in [0x30_0000, CODE + 0x800, CODE + 0x80] {
        let mut machine = kernel(code);
        change(&mut machine, |state| (state.general[1], state.general[3]) = (ROUNDS, at));
        let (cpu, word) = machine.share(at);
        let added = thread::scope(|scope| {
            let guest = scope.spawn(|| matches!(cpu.run(), Exit::WritePort { port: 31, .. }));
            let adds = std::iter::repeat_with(|| word.fetch_add(1, Ordering::Relaxed));
            let added = adds.take_while(|_| !guest.is_finished()).count() as u64 + 1;
            assert!(guest.join().unwrap());
            added
        });
        assert_eq!(word.load(Ordering::Relaxed), added + ROUNDS, "at {at:#x}");
    }
}
