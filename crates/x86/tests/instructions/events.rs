//! Exceptions and interrupts: their stack frames and timing.

use std::time::Duration;

use x86::board::Tsc;
use x86::{Exit, Segment, State};

use crate::machine::tables::{Frame, KERNEL_STACK, TASK, in_ring_3};
use crate::machine::{CODE, Machine, STACK, thread_cpu_time};
use crate::program;
use crate::registers::{change, fault, finish, kernel};

pub(crate) const SCENARIOS: &[fn()] = &[
    page_fault_error_code_describes_the_access,
    faults_during_delivery_cause_double_and_triple_faults,
    tables_and_stacks_may_wrap_the_address_space,
    exceptions_use_the_right_stack,
    single_step_traps_after_each_instruction,
    interrupts_wait_for_the_instruction_after_sti,
    a_timer_ends_a_halt,
    jump_is_not_linked_to_an_interrupt_handler,
    nmi_is_blocked_until_iret,
    io_permission_bitmap_is_enforced,
];

fn user(code: &[u8]) -> Machine {
    let mut machine = kernel(code);
    let state = machine.cpu.state();
    machine.cpu.set_state(&in_ring_3(state)).unwrap();
    machine
}

#[test]
fn page_fault_error_code_describes_the_access() {
    const AT: u64 = 0x30_0123;
    let read = program!("mov eax, [0x300123]");
    let write = program!("mov [0x300123], eax");
    let run = program!("mov eax, 0x300123", "jmp rax");
    const NO_EXECUTE: u64 = 1 << 63;
    // Bits of the expected page fault error codes: 1 present, 2 write, 4 user mode, 8 reserved bit set, 16 instruction fetch.
    let cases = [
        (false, read, 0, 0),
        (false, write, 0, 2),
        (true, read, 0, 4),
        (true, write, 0, 6),
        (true, read, 3, 5),
        (true, write, 5, 7),
        (false, write, 1, 3),
        (true, run, 0, 0x14),
        (true, run, 7 | NO_EXECUTE, 0x15),
        (false, run, 7 | NO_EXECUTE, 0x11),
        (true, read, 7 | 1 << 51, 0xD),
        (false, write, 7 | 1 << 51, 0xB),
    ];
    for (is_user, code, rights, expected) in cases {
        let mut machine = if is_user { user(code) } else { kernel(code) };
        machine.map(0x30_0000, 0x30_0000 | rights);
        change(&mut machine, |state| (state.cr0, state.efer) = (state.cr0 | 1 << 16, state.efer | 1 << 11));
        let frame = machine.run_to_handler(0).unwrap();
        let found = (frame.vector, frame.error_code, machine.cpu.state().cr2);
        assert_eq!(found, (14, Some(expected), AT), "user {is_user}, rights {rights:x}, {code:x?}");
    }
    // Ring 0 can write to read-only pages unless CR0.WP is set.
    let mut machine = kernel(program!("mov [0x300123], eax", "out 31, al"));
    machine.map(0x30_0000, 0x30_0001);
    finish(&mut machine);
}

#[test]
fn faults_during_delivery_cause_double_and_triple_faults() {
    // No gate for #GP: a double fault, whose error code is 0.
    let code = program!("mov rax, 0x1000000000000", "mov eax, [rax]");
    let mut machine = kernel(code);
    machine.write(crate::machine::tables::IDT + 13 * 16, &[0; 16]);
    assert_eq!(fault(&mut machine), (8, Some(0), 10));
    // The #UD gate is not present: #NP, with the gate and the EXT bit in the error code.
    let mut machine = kernel(program!("ud2"));
    machine.write(crate::machine::tables::IDT + 6 * 16 + 5, &[0x0E]);
    assert_eq!(fault(&mut machine), (11, Some(6 * 8 + 3), 0));
    // Delivering a page fault hits an unmapped stack, and the resulting double fault has no gate.
    let mut machine = kernel(program!("mov eax, [0x300000]"));
    machine.map(0x30_0000, 0);
    machine.write(crate::machine::tables::IDT + 8 * 16, &[0; 16]);
    change(&mut machine, |state| state.general[4] = 0x30_1000);
    assert_eq!(machine.cpu.run(), Exit::Shutdown);
}

#[test]
fn tables_and_stacks_may_wrap_the_address_space() {
    const END: u64 = u64::MAX - 7;
    type Place = (&'static str, fn(&mut State));
    let places: [Place; 4] = [
        ("IDT", |state| state.idt.base = END - 0x60),
        ("GDT", |state| state.gdt.base = END),
        ("TSS", |state| state.task.base = END),
        ("stack", |state| state.general[4] = 16),
    ];
    for (what, place) in places {
        // The table or stack is moved to an unmapped address, so no exception can be delivered.
        let mut machine = if what == "TSS" { user(program!("ud2")) } else { kernel(program!("ud2")) };
        change(&mut machine, place);
        assert_eq!(machine.cpu.run(), Exit::Shutdown, "{what}");
    }
}

#[test]
fn exceptions_use_the_right_stack() {
    // Exceptions from ring 3 switch to the ring 0 stack. Those from ring 0 keep their stack, aligned to 16 bytes.
    let mut machine = user(program!("ud2"));
    let frame = machine.run_to_handler(0).unwrap();
    assert_eq!((frame.vector, frame.rip, frame.cs, frame.rsp, frame.ss), (6, CODE, 0x33, STACK, 0x2B));
    assert_eq!(machine.cpu.state().general[4], KERNEL_STACK - 40);
    let mut machine = kernel(program!("push 1", "ud2"));
    assert_eq!(fault(&mut machine).0, 6);
    assert_eq!(machine.cpu.state().general[4], STACK - 16 - 40);
    // A gate with an interrupt stack table (IST) index switches to that stack, whether the exception is from ring 3 or ring 0.
    for mut machine in [user(program!("ud2")), kernel(program!("ud2"))] {
        machine.write(TASK + 0x24 + 8 * 6, &0x1_9008u64.to_le_bytes());
        machine.set_gate(6, 0x8000, 0, 7);
        machine.write(0x8000, program!("out 6, al"));
        assert_eq!(machine.run_to_handler(0).unwrap().vector, 6);
        assert_eq!(machine.cpu.state().general[4], 0x1_9000 - 40);
    }
}

#[test]
fn single_step_traps_after_each_instruction() {
    // The POPF that sets TF does not trap; the next instruction does.
    let code = program!("pushfq", "or qword ptr [rsp], 0x100", "popfq", "inc eax", "inc eax", "2:", "inc eax");
    let mut machine = kernel(code);
    let frame = machine.run_to_handler(0).unwrap();
    assert_eq!((frame.vector, frame.rip, frame.rflags & 0x100), (1, CODE + 12, 0x100));
    let state = machine.cpu.state();
    assert_eq!((state.general[0], state.rflags & 0x100, state.debug[4] & 0x4000), (1, 0, 0x4000));
    // With a handler that returns, each following instruction traps too.
    machine.write(0x8000, program!("inc ebx", "iretq"));
    machine.set_gate(1, 0x8000, 0, 0);
    let code = program!(
        "pushfq",
        "or qword ptr [rsp], 0x100",
        "popfq",
        "inc eax",
        "jmp 2f",
        "nop",
        "2:",
        "pushfq",
        "and qword ptr [rsp], -257",
        "popfq",
        "inc eax",
        "out 31, al"
    );
    machine.write(CODE, code);
    change(&mut machine, |state| *state = State { rip: CODE, general: [0; 16], rflags: 2, ..state.clone() });
    change(&mut machine, |state| state.general[4] = STACK);
    assert_eq!(finish(&mut machine)[3], 5);
    // INT1 traps even through a ring 0 gate, unlike INT3.
    let trap = user(program!(".byte 0xF1")).run_to_handler(0).unwrap();
    assert_eq!((trap.vector, trap.rip), (1, CODE + 1));
}

/// Creates a machine with its LAPIC enabled and a handler for vector 0x50 that writes to port 30.
fn with_interrupts(code: &[u8]) -> Machine {
    let mut machine = kernel(code);
    machine.write(0x8000, program!("out 30, al"));
    machine.set_gate(0x50, 0x8000, 0, 0);
    change(&mut machine, |state| state.idt.limit = 0xFFF);
    assert!(machine.cpu.socket().write_memory(0xFEE0_00F0, &0x1FFu32.to_le_bytes(), Tsc(0)));
    machine
}

#[test]
fn interrupts_wait_for_the_instruction_after_sti() {
    for (code, expected) in [
        (program!("nop", "cli", "nop", "sti", "inc eax", "inc eax", "inc eax"), 6),
        (program!("sti", "cli", "nop", "push 0x202", "popfq", "inc eax"), 9),
        (program!("sti", "jmp 2f", "nop", "2:", "inc eax"), 4),
    ] {
        // At a page boundary, STI may be the last instruction of its block.
        for start in [CODE, CODE + 0xFFF, CODE + 0xFFC] {
            let mut machine = with_interrupts(code);
            machine.write(start, code);
            change(&mut machine, |state| state.rip = start);
            assert!(machine.board.msi(0xFEE0_0000, 0x50));
            let Frame { vector, rip, .. } = machine.run_to_handler(0).unwrap();
            assert_eq!((vector, rip), (30, start + expected), "{code:x?}");
        }
    }
}

#[test]
fn hlt_uses_no_host_cpu_time() {
    let mut machine = with_interrupts(program!("sti", "hlt"));
    let board = std::sync::Arc::clone(&machine.board);
    let waker = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_secs(1));
        board.msi(0xFEE0_0000, 0x50)
    });
    x86::prepare();
    let before = thread_cpu_time();
    assert_eq!(machine.run_to_handler(0).unwrap().vector, 30);
    let used = thread_cpu_time() - before;
    assert!(waker.join().unwrap() && used < Duration::from_millis(100), "{used:?} of a second");
}

#[test]
fn a_long_sleep_releases_much_decoded_code() {
    for (sleep, is_kept) in [(Duration::from_millis(100), true), (Duration::from_secs(8), false)] {
        let mut machine = with_interrupts(program!(".rept 20000", "bswap eax", ".endr", "sti", "hlt"));
        let board = std::sync::Arc::clone(&machine.board);
        x86::prepare();
        let waker = std::thread::spawn(move || {
            std::thread::sleep(sleep);
            board.msi(0xFEE0_0000, 0x50)
        });
        assert_eq!(machine.run_to_handler(0).unwrap().vector, 30);
        let kept = machine.cpu.decoded_operations();
        assert!(waker.join().unwrap() && (kept >= 500) == is_kept, "{kept} operations after {sleep:?}");
    }
}

#[test]
fn a_long_sleep_releases_translated_code_and_the_next_work_is_translated_at_once() {
    for (sleep, is_kept) in [(Duration::from_millis(100), true), (Duration::from_secs(8), false)] {
        let code = program!("mov cl, 10", "2:", ".rept 20000", "bswap eax", ".endr", "dec cl", "jnz 2b", "sti", "hlt");
        let mut machine = crate::machine::Engine::translator(2).run(|| with_interrupts(code));
        let board = std::sync::Arc::clone(&machine.board);
        x86::prepare();

        let waker = std::thread::spawn(move || {
            std::thread::sleep(sleep);
            board.msi(0xFEE0_0000, 0x50)
        });
        assert_eq!(machine.run_to_handler(0).unwrap().vector, 30);

        let kept = machine.cpu.translated_bytes();
        assert!(waker.join().unwrap() && (kept >= 10_000) == is_kept, "{kept} bytes after {sleep:?}");

        if !is_kept {
            // Run the loop again, with `out 0x10, al` in place of the halt.
            machine.write(CODE + code.len() as u64 - 2, &[0xE6, 0x10]);
            change(&mut machine, |state| state.rip = CODE);
            assert!(matches!(machine.cpu.run(), Exit::WritePort { port: 0x10, .. }));
            assert!(machine.cpu.translated_bytes() >= 10_000);
        }
    }
}

#[test]
fn a_timer_ends_a_halt() {
    let code = program!(
        "mov ecx, 0x6E0",
        "rdtsc",
        "add eax, 2000000",
        "adc edx, 0",
        "mov esi, eax",
        "mov edi, edx",
        "wrmsr",
        "sti",
        "hlt",
        "nop",
    );
    let mut machine = with_interrupts(code);
    // LVT timer: vector 0x50, TSC-deadline mode.
    machine.cpu.socket().write_memory(0xFEE0_0320, &0x4_0050u32.to_le_bytes(), Tsc(0));
    let started = std::time::Instant::now();
    let Frame { vector, rip, .. } = machine.run_to_handler(0).unwrap();
    assert_eq!((vector, rip), (30, CODE + code.len() as u64 - 1));
    assert!(started.elapsed() >= Duration::from_millis(1), "2 ms, or what a host's clock makes of them");
}

#[test]
fn jump_is_not_linked_to_an_interrupt_handler() {
    // The timer fires while one of 600 jumps is being linked. After two passes, the handler must have run only once.
    let code = program!(
        "mov ecx, 0x6E0",
        "rdtsc",
        "add eax, ebx",
        "adc edx, 0",
        "wrmsr",
        "mov ecx, 2",
        "sti",
        "2:",
        ".rept 600",
        ".byte 0xEB, 0",
        ".endr",
        "dec ecx",
        "jnz 2b",
        "3:",
        "test r8, r8",
        "jz 3b",
        "out 31, al",
    );
    for ticks in [2_000, 10_000, 20_000, 40_000, 80_000, 160_000] {
        let mut machine = with_interrupts(code);
        machine.cpu.socket().write_memory(0xFEE0_0320, &0x4_0050u32.to_le_bytes(), Tsc(0));
        machine.write(CODE + 0xF00, program!("inc r8", "iretq"));
        machine.set_gate(0x50, CODE + 0xF00, 0, 0);
        change(&mut machine, |state| state.general[3] = ticks);
        assert_eq!(finish(&mut machine)[8], 1, "{ticks}");
    }
}

#[test]
fn nmi_is_blocked_until_iret() {
    let mut machine = with_interrupts(program!("inc eax", "nop"));
    machine.write(0x8100, program!("out 29, al", "iretq"));
    machine.set_gate(2, 0x8100, 0, 0);
    let nmi = |machine: &Machine| assert!(machine.board.msi(0xFEE0_0000, 0x400));
    nmi(&machine);
    assert_eq!(machine.run_to_handler(0).unwrap().vector, 29);
    nmi(&machine);
    assert!(machine.cpu.state().nmi_masked);
    // The second NMI is delivered right after the first one's IRET, before the program runs.
    assert_eq!(machine.run_to_handler(0).map(|frame| (frame.vector, frame.rip)), Ok((29, CODE)));
}

#[test]
fn io_permission_bitmap_is_enforced() {
    // Allows ports 0x10 to 0x17, except 0x13.
    let map = [0xFF, 0xFF, 1 << 3, 0xFF, 0xFF];
    let allowed = [
        (program!("in al, 0x12"), true),
        (program!("in ax, 0x12"), false),
        (program!("in eax, 0x14"), true),
        (program!("in eax, 0x15"), false),
        (program!("in al, 0x13"), false),
        (program!("mov edx, 0xFFFF", "in al, dx"), false),
    ];
    for (code, is_allowed) in allowed {
        let mut machine = user(code);
        machine.write(TASK + 0x68, &map);
        change(&mut machine, |state| state.task = Segment { limit: 0x68 + 4, ..state.task });
        match machine.cpu.run() {
            Exit::ReadPort { .. } => assert!(is_allowed, "{code:x?}"),
            Exit::WritePort { port: 13, .. } => assert!(!is_allowed, "{code:x?}"),
            exit => panic!("{exit:x?}"),
        }
    }
    // IOPL 3 allows all ports, and also CLI and STI.
    let mut machine = user(program!("cli", "sti", "out 31, al"));
    change(&mut machine, |state| state.rflags |= 3 << 12);
    finish(&mut machine);
}
