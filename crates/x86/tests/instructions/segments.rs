//! Segments, descriptor tables, far branches and privilege transitions.

use x86::Exit;

use crate::machine::tables::{Frame, GDT, IDT, KERNEL_STACK, TASK};
use crate::machine::{self, CODE, Machine, STACK};
use crate::program;
use crate::registers::{change, fault, finish, kernel};

pub(crate) const SCENARIOS: &[fn()] = &[
    selectors_are_loaded_and_stored,
    far_pointers_are_loaded,
    invalid_selectors_fault,
    tables_are_loaded_and_stored,
    ldtr_and_tr_are_loaded_and_stored,
    selectors_are_inspected,
    far_branches_work_with_each_operand_size,
    iret_changes_the_privilege_level,
    syscall_and_sysret_round_trip,
];

#[test]
fn selectors_are_loaded_and_stored() {
    let code = program!(
        "mov eax, 0x18",
        ".byte 0x66",
        "mov ds, eax",
        "mov es, eax",
        "mov fs, rax",
        "mov ss, eax",
        "mov cx, ds",
        "mov edx, es",
        ".byte 0x0F, 0xA0",
        "mov rbx, [rsp]",
        ".byte 0x0F, 0xA9",
        "mov rsi, gs",
        ".byte 0x66, 0x0F, 0xA8",
        ".byte 0x66, 0x0F, 0xA1",
        ".byte 0x66, 0x0F, 0xA0",
        ".byte 0x66, 0x0F, 0xA9",
        ".byte 0x0F, 0xA0",
        ".byte 0x0F, 0xA1",
        "mov ax, 0",
        "mov ds, eax",
        "out 31, al",
    );
    let mut machine = kernel(code);
    let [_, rcx, rdx, rbx, rsp, _, rsi, ..] = finish(&mut machine);
    assert_eq!([rcx, rdx, rbx, rsi, rsp], [0x18, 0x18, 0x18, 0x18, STACK]);
    assert_eq!(machine.cpu.state().segments.map(|segment| segment.selector), [0x18, 0x10, 0x18, 0, 0x18, 0x18]);
}

#[test]
fn far_pointers_are_loaded() {
    let code = program!(
        "mov rbx, rsp",
        "mov rax, 0x1122334455667788",
        "mov [rbx - 16], rax",
        "mov word ptr [rbx - 8], 0x18",
        ".byte 0x48",
        "lss edx, [rbx - 16]",
        ".byte 0x48",
        "lfs ecx, [rbx - 16]",
        ".byte 0x48",
        "lgs esi, [rbx - 16]",
        "mov word ptr [rbx - 12], 0x2B",
        "lfs edi, [rbx - 16]",
        "lgs r8d, [rbx - 16]",
        "mov word ptr [rbx - 14], 0x18",
        "lfs r9w, [rbx - 16]",
        "lgs r10w, [rbx - 16]",
        "lss r11w, [rbx - 16]",
        "mov word ptr [rbx - 12], 0x18",
        "lss r12d, [rbx - 16]",
        "out 31, al",
    );
    let [_, rcx, rdx, _, _, _, rsi, rdi, r8, r9, r10, r11, r12, ..] = finish(&mut kernel(code));
    let long = 0x1122_3344_5566_7788;
    assert_eq!((rcx, rdx, rsi, rdi, r8), (long, long, long, 0x5566_7788, 0x5566_7788));
    assert_eq!((r9, r10, r11, r12), (0x7788, 0x7788, 0x7788, 0x0018_7788));
}

#[test]
fn invalid_selectors_fault() {
    let beyond = kernel_fault(program!("mov eax, 0x88", "mov ds, eax"));
    assert_eq!(beyond, (13, Some(0x88), 5));
    let code_as_stack = kernel_fault(program!("mov eax, 0x10", "mov ss, eax"));
    assert_eq!(code_as_stack, (13, Some(0x10), 5));
    let into_cs = kernel_fault(program!(".byte 0x8E, 0xC8"));
    assert_eq!(into_cs, (6, None, 0));
    // Loading a segment that is not present raises #NP, or #SS if the register is SS.
    for (code, vector) in [(program!("mov eax, 0x20", "mov es, eax"), 11), (program!("mov eax, 0x20", "mov ss, eax"), 12)] {
        let mut machine = kernel(code);
        machine.write(GDT + 0x20, &0x00CF_1300_0000_FFFFu64.to_le_bytes());
        assert_eq!(fault(&mut machine), (vector, Some(0x20), 5));
    }
}

fn kernel_fault(code: &[u8]) -> (u64, Option<u64>, u64) {
    fault(&mut kernel(code))
}

#[test]
fn tables_are_loaded_and_stored() {
    let code = program!(
        "mov rbx, rsp",
        "sgdt [rbx - 16]",
        "sidt [rbx - 32]",
        "mov ax, [rbx - 16]",
        "mov rcx, [rbx - 14]",
        "mov dx, [rbx - 32]",
        "mov rsi, [rbx - 30]",
        "mov word ptr [rbx - 16], 0x7",
        "lgdt [rbx - 16]",
        "mov word ptr [rbx - 32], 0xFFF",
        "lidt [rbx - 32]",
        "out 31, al",
    );
    let mut machine = kernel(code);
    let [rax, rcx, rdx, _, _, _, rsi, ..] = finish(&mut machine);
    assert_eq!((rax, rcx, rdx, rsi), (0x7F, GDT, 0x1FF, IDT));
    let state = machine.cpu.state();
    assert_eq!((state.gdt.base, state.gdt.limit, state.idt.base, state.idt.limit), (GDT, 7, IDT, 0xFFF));
}

#[test]
fn ldtr_and_tr_are_loaded_and_stored() {
    let codes = [
        program!(
            "mov eax, 0x50",
            ".byte 0x66",
            "lldt ax",
            "sldt cx",
            "mov eax, 0x40",
            ".byte 0x66",
            "ltr ax",
            "str dx",
            "out 31, al"
        ),
        program!("mov eax, 0x50", "lldt ax", "sldt ecx", "mov eax, 0x40", "ltr ax", "str edx", "out 31, al"),
        program!(
            "mov eax, 0x50",
            ".byte 0x48",
            "lldt ax",
            "sldt rcx",
            "mov eax, 0x40",
            ".byte 0x48",
            "ltr ax",
            "str rdx",
            "out 31, al"
        ),
    ];
    for code in codes {
        let mut machine = kernel(code);
        // An LDT descriptor with base 0x123456789000 and a size of 64 bytes.
        machine.write(GDT + 0x50, &[0x3F, 0, 0, 0x90, 0x78, 0x82, 0, 0x56, 0x34, 0x12, 0, 0, 0, 0, 0, 0]);
        let [_, rcx, rdx, ..] = finish(&mut machine);
        assert_eq!((rcx, rdx), (0x50, 0x40));
        let state = machine.cpu.state();
        assert_eq!((state.ldt.base, state.ldt.limit), (0x1234_5678_9000, 0x3F));
        assert_eq!((state.task.base, state.task.limit, state.task.attributes), (TASK, 0x67, 0x8B));
        // The TSS is now busy and cannot be loaded again.
        assert_eq!(machine.read(GDT + 0x45, 1), [0x8B]);
        change(&mut machine, |state| state.rip = CODE);
        assert_eq!(machine.run_to_handler(0).map(|frame| (frame.vector, frame.error_code)), Ok((13, Some(0x40))));
    }
}

#[test]
fn selectors_are_inspected() {
    let code = program!(
        "mov eax, 0x10",
        "lar ecx, ax",
        "lsl edx, eax",
        "lar rbx, ax",
        "lsl rsi, eax",
        "mov eax, 0x40",
        "lsl di, ax",
        "lar r8w, ax",
        ".byte 0x66",
        "verr ax",
        "setz r9b",
        "mov eax, 0x18",
        "verr ax",
        "setz r10b",
        "verw ax",
        "setz r11b",
        "mov eax, 0x10",
        ".byte 0x66",
        "verw ax",
        "setz r12b",
        ".byte 0x48",
        "verw ax",
        ".byte 0x48",
        "verr ax",
        "setz r13b",
        "mov eax, 0x98",
        "lar r14d, ax",
        "setz r15b",
        "out 31, al",
    );
    let mut machine = kernel(code);
    let registers = finish(&mut machine);
    let [_, rcx, rdx, rbx, _, _, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15] = registers;
    assert_eq!((rcx & 0xF0_FF00, rdx, rbx & 0xF0_FF00, rsi), (0xA0_9B00, 0xFFFF_FFFF, 0xA0_9B00, 0xFFFF_FFFF));
    assert_eq!((rdi, r8), (0x67, 0x8900));
    assert_eq!([r9, r10, r11, r12, r13, r14, r15], [0, 1, 1, 0, 1, 0, 0]);
}

/// Far calls, jumps and returns with each operand size. 16-bit offsets reach only the first 64 KiB.
#[test]
fn far_branches_work_with_each_operand_size() {
    let long = program!(
        "sub rsp, 64",
        "lea rax, [rip + 2f]",
        "push 0x10",
        "push rax",
        ".byte 0x48",
        "call fword ptr [rsp]",
        "lea rax, [rip + 3f]",
        "mov [rsp], rax",
        ".byte 0x48",
        "jmp fword ptr [rsp]",
        "2:",
        "mov rcx, [rsp + 8]",
        "mov rdx, rsp",
        ".byte 0x48",
        "retf",
        "3:",
        "lea rax, [rip + 4f]",
        "mov [rsp], rax",
        ".byte 0x48",
        "retf 8",
        "4:",
        "out 31, al",
    );
    let [_, rcx, rdx, _, rsp, ..] = finish(&mut kernel(long));
    assert_eq!((rcx, rdx, rsp), (0x10, STACK - 96, STACK - 56));

    let middle = program!(
        "sub rsp, 64",
        "lea rax, [rip + 2f]",
        "mov [rsp], eax",
        "mov word ptr [rsp + 4], 0x10",
        "call fword ptr [rsp]",
        "lea rax, [rip + 3f]",
        "mov [rsp], eax",
        "jmp fword ptr [rsp]",
        "2:",
        "mov rdx, rsp",
        "retf",
        "3:",
        "push 0x10",
        "push 0",
        "lea rax, [rip + 4f]",
        "mov [rsp], eax",
        "mov dword ptr [rsp + 4], 0x10",
        "retf 8",
        "4:",
        "out 31, al",
    );
    let [_, _, rdx, _, rsp, ..] = finish(&mut kernel(middle));
    assert_eq!((rdx, rsp), (STACK - 72, STACK - 64));

    let short = program!(
        "sub rsp, 64",
        "mov dword ptr [rsp], 0x108000",
        ".byte 0x66",
        "call fword ptr [rsp]",
        "mov dword ptr [rsp], 0x108200",
        ".byte 0x66",
        "jmp fword ptr [rsp]",
    );
    let mut machine = kernel(short);
    machine.write(0x8100, short);
    change(&mut machine, |state| state.rip = 0x8100);
    let parts = [
        (0x8000, program!("mov rdx, rsp", ".byte 0x66", "retf")),
        (0x8200, program!("mov dword ptr [rsp], 0x108300", ".byte 0x66", "retf 2")),
        (0x8300, program!("out 31, al")),
    ];
    for (at, part) in parts {
        machine.write(at, part);
        machine::PROGRAMS.with_borrow_mut(|programs| programs.push(part.to_vec()));
    }
    let [_, _, rdx, _, rsp, ..] = finish(&mut machine);
    assert_eq!((rdx, rsp), (STACK - 68, STACK - 58));

    // RETF to another privilege level is not supported.
    assert!(matches!(kernel(program!("push 0x33", "push 0", ".byte 0x48", "retf")).cpu.run(), Exit::Stuck(_)));
}

#[test]
fn iret_changes_the_privilege_level() {
    let long = program!("push 0x2B", "push 0x180000", "push 0x202", "push 0x33", "push 0x8000", "iretq");
    let middle = program!(
        "sub rsp, 20",
        "mov dword ptr [rsp], 0x8000",
        "mov dword ptr [rsp + 4], 0x33",
        "mov dword ptr [rsp + 8], 0x202",
        "mov dword ptr [rsp + 12], 0x180000",
        "mov dword ptr [rsp + 16], 0x2B",
        "iretd",
    );
    let short = program!(
        "sub rsp, 10",
        "mov word ptr [rsp], 0x8000",
        "mov word ptr [rsp + 2], 0x33",
        "mov word ptr [rsp + 4], 0x202",
        "mov word ptr [rsp + 6], 0x9000",
        "mov word ptr [rsp + 8], 0x2B",
        "iret",
    );
    for (code, rsp) in [(long, 0x18_0000), (middle, 0x18_0000), (short, 0x9000)] {
        let mut machine = kernel(code);
        machine.write(0x8000, program!("int3"));
        let frame = machine.run_to_handler(0).unwrap();
        let expected = Frame { vector: 3, error_code: None, rip: 0x8001, cs: 0x33, rflags: 0x202, rsp, ss: 0x2B };
        assert_eq!(frame, expected);
        let state = machine.cpu.state();
        // The handler runs on the ring 0 stack, with interrupts disabled and a null SS.
        assert_eq!((state.general[4], state.rflags, state.segments[2].selector), (KERNEL_STACK - 40, 2, 0));
    }
    // IRET faults if the privilege levels of CS and SS differ, or if NT is set.
    for (code, selector) in [
        (program!("push 0x18", "push 0x180000", "push 2", "push 0x33", "push 0x8000", "iretq"), 0x18),
        (program!("push 0x2B", "push 0x180000", "push 2", "push 0x10", "push 0x8000", "iretq"), 0x28),
        (program!("push 0x4000", "popfq", "iretq"), 0),
    ] {
        let frame = kernel(code).run_to_handler(0).unwrap();
        assert_eq!((frame.vector, frame.error_code), (13, Some(selector)));
    }
}

#[test]
fn syscall_and_sysret_round_trip() {
    let code = program!(
        "mov ecx, 0xC0000080",
        "mov eax, 0xD01",
        "xor edx, edx",
        "wrmsr",
        "inc ecx",
        "mov edx, 0x230010",
        "xor eax, eax",
        "wrmsr",
        "inc ecx",
        "lea rax, [rip + 2f]",
        "xor edx, edx",
        "wrmsr",
        "mov ecx, 0xC0000084",
        "mov eax, 0x200",
        "wrmsr",
        "mov ecx, 0x8000",
        "mov r11d, 0x203",
        ".byte 0x48",
        "sysret",
        "2:",
        "pushfq",
        "pop rbx",
        "mov rsi, cs",
        "mov rdi, ss",
        "out 31, al",
    );
    let mut machine = kernel(code);
    machine.write(0x8000, program!("stc", "syscall"));
    let registers: [u64; 16] = finish(&mut machine);
    let [_, rcx, _, rbx, _, _, rsi, rdi, _, _, _, r11, ..] = registers;
    assert_eq!((rcx, r11, rbx, rsi, rdi), (0x8003, 0x203, 3, 0x10, 0x18));
    // SYSRET to 32-bit code is not supported.
    let stuck = program!("mov ecx, 0xC0000080", "mov eax, 0xD01", "xor edx, edx", "wrmsr", "sysret");
    assert!(matches!(kernel(stuck).cpu.run(), Exit::Stuck(_)));
    // Without EFER.SCE, SYSCALL raises #UD.
    let mut user: Machine = kernel(program!("syscall"));
    assert_eq!(fault(&mut user), (6, None, 0));
}
