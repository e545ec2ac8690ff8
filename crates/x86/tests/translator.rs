//! Translated code in a changing machine: code that is modified, mapped elsewhere or dropped, interrupts, and several CPUs.

mod machine;

use std::sync::Arc;
use std::time::Duration;

use machine::tables::{in_ring_3, with_tables};
use machine::{CODE, Engine, Machine};
use x86::board::Attention;
use x86::{Exit, State, Tuning};

const DATA: u64 = 0x30_0000;

/// Calls a test with the interpreter, which is the reference, and with the translator in each of its ways.
fn on_each_engine(test: impl Fn()) {
    let dropping = Engine { tuning: Some(Tuning { threshold: 0, drop_period: Some(20) }), ..Engine::EAGER };
    for engine in [Engine::INTERPRETER, Engine::EAGER, Engine::translator(2), dropping] {
        println!("{engine:?}");
        engine.run(&test);
    }
}

/// Runs until the guest writes to port 0x10, and returns RAX.
fn result_of(machine: &mut Machine) -> u64 {
    let exit = machine.cpu.run();
    assert!(matches!(exit, Exit::WritePort { port: 0x10, .. }), "{exit:x?}");
    machine.cpu.state().general[0]
}

fn change(machine: &mut Machine, change: impl FnOnce(&mut State)) {
    let mut state = machine.cpu.state();
    change(&mut state);
    machine.cpu.set_state(&state).unwrap();
}

/// Runs all CPUs until each has written to port 0x10. Returns their RAX.
fn results_of_all(machine: &mut Machine) -> Vec<u64> {
    std::thread::scope(|scope| {
        let cpus = std::iter::once(&mut *machine.cpu).chain(&mut machine.others);
        let run = |cpu: &mut x86::Cpu| {
            assert!(matches!(cpu.run(), Exit::WritePort { port: 0x10, .. }));
            cpu.state().general[0]
        };
        let threads: Vec<_> = cpus.map(|cpu| scope.spawn(move || run(cpu))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

#[test]
fn a_hot_loop_sees_its_own_modifications() {
    // Every 256th round raises the immediate of the instruction that follows the store.
    let code = program!(
        "xor eax, eax",
        "mov ecx, 2560",
        "2: test cl, cl",
        "jnz 3f",
        "inc byte ptr [rip + 4f - 1]",
        "3: add rax, 0",
        "4: dec ecx",
        "jnz 2b",
        "out 0x10, al",
    );
    on_each_engine(|| assert_eq!(result_of(&mut Machine::new(code)), 256 * 55));
}

#[test]
fn a_page_that_keeps_changing_is_not_translated_again_each_time() {
    // Each of 500 rounds modifies a loop, and then runs it 60 times.
    let code = program!(
        "xor eax, eax",
        "mov edx, 500",
        "2: xor byte ptr [rip + 4f - 1], 2",
        "mov ecx, 60",
        "3: add rax, 1",
        "4: dec ecx",
        "jnz 3b",
        "dec edx",
        "jnz 2b",
        "out 0x10, al",
    );

    Engine { tuning: Some(Tuning::DEFAULT), ..Engine::EAGER }.run(|| {
        let mut machine = Machine::new(code);
        assert_eq!(result_of(&mut machine), 250 * 60 * (3 + 1));

        let bytes = machine.cpu.translated_bytes();
        assert!((128..8 << 10).contains(&bytes), "{bytes}");
    });
}

#[test]
fn every_kind_of_store_invalidates_translated_code() {
    // Each store changes the immediate of the function in the next page from 1 to 2. RDI points to it.
    let stores = [
        program!("mov byte ptr [rdi], 2"),
        program!("lock inc byte ptr [rdi]"),
        program!("mov al, 2", "mov ecx, 1", "rep stosb"),
        program!("mov eax, 1", "bts [rdi], eax", "xor eax, eax", "btr [rdi], eax"),
        program!("mov rdx, rsp", "lea rsp, [rdi + 8]", "mov rax, [rdi]", "inc rax", "push rax", "mov rsp, rdx"),
        // A store that starts in the preceding page.
        program!("mov rax, [rdi - 4]", "bts rax, 33", "btr rax, 32", "mov [rdi - 4], rax"),
    ];
    // The same store first runs on data, so that it is translated with a writable page in the TLB.
    let calls = program!("xor ebx, ebx", "mov ebp, 100", "2: call r12", "add ebx, eax", "dec ebp", "jnz 2b");

    on_each_engine(|| {
        for store in stores {
            let tail = program!("mov eax, ebx", "out 0x10, al");
            let mut machine = Machine::new(&[store, calls, tail].concat());
            // mov eax, 1; ret
            machine.write(CODE + 0x2000, &[0xB8, 1, 0, 0, 0, 0xC3]);
            let start = machine.cpu.state();

            for round in 0..=20 {
                let mut state = start.clone();
                state.general[7] = if round < 20 { DATA + 1 } else { CODE + 0x2001 };
                state.general[12] = CODE + 0x2000;
                machine.cpu.set_state(&state).unwrap();
                assert_eq!(result_of(&mut machine), if round < 20 { 100 } else { 200 }, "{store:02x?}");
            }
        }
    });
}

#[test]
fn links_follow_a_change_of_the_page_tables() {
    // Calls the next page directly and indirectly. After 100 rounds, it maps another page there and flushes as `flush` does.
    let flushes = [program!("invlpg [r12]"), program!("mov rdx, cr3", "mov cr3, rdx")];
    let head = program!(
        "xor eax, eax",
        "jmp 2f",
        "2: mov ecx, 100",
        "3: call r12",
        ".byte 0xE8",
        ".long 0x1000 - 17",
        "dec ecx",
        "jnz 3b"
    );
    let remap = program!("mov [r13], r14");

    on_each_engine(|| {
        for flush in flushes {
            let again = [
                0x48,
                0x3D,
                200,
                0,
                0,
                0,
                0x74,
                (4 - i8::try_from(head.len() + remap.len() + flush.len() + 8).unwrap()).cast_unsigned(),
            ];
            let mut machine = Machine::new(&[head, remap, flush, &again, &[0xE6, 0x10]].concat());
            machine.write(CODE + 0x1000, program!("add rax, 1", "ret"));
            machine.write(DATA, program!("add rax, 10", "ret"));
            change(&mut machine, |state| {
                state.general[12..15].copy_from_slice(&[CODE + 0x1000, 0x4000 + ((CODE + 0x1000) >> 12) * 8, DATA | 7]);
            });
            assert_eq!(result_of(&mut machine), 2200);
        }
    });
}

#[test]
fn an_instruction_across_two_pages_follows_the_second() {
    // `add rax, 1` ends with its immediate in the next page, and returns. After 100 rounds, `modify` makes it 10.
    let changes = [
        program!("mov byte ptr [r12 + 3], 10"),
        program!("mov [r13], r14", "invlpg [r12 + 3]"),
        program!("mov [r13], r14", "mov rdx, cr3", "mov cr3, rdx"),
    ];
    let calls = program!("mov ecx, 100", "2: call r12", "dec ecx", "jnz 2b");

    on_each_engine(|| {
        for modify in changes {
            let mut machine = Machine::new(&[calls, modify, calls, &[0xE6, 0x10]].concat());
            machine.write(DATA - 3, program!("add rax, 1", "ret"));
            machine.write(DATA + 0x1000, &[10, 0xC3]);
            change(&mut machine, |state| {
                state.general[12..15].copy_from_slice(&[DATA - 3, 0x4000 + (DATA >> 12) * 8, (DATA + 0x1000) | 7]);
            });
            assert_eq!(result_of(&mut machine), 1100, "{modify:02x?}");
        }
    });
}

#[test]
fn code_runs_at_another_address_without_a_new_translation() {
    // Sums its own address, through a call into its second page.
    let code = program!(
        "xor eax, eax",
        "mov ecx, 1000",
        "2: call 3f",
        "dec ecx",
        "jnz 2b",
        "out 0x10, al",
        ".skip 4096, 0xCC",
        "3: lea rdx, [rip]",
        "and rdx, -0x1000",
        "add rax, rdx",
        "ret",
    );

    Engine::EAGER.run(|| {
        let mut machine = Machine::new(code);
        assert_eq!(result_of(&mut machine), 1000 * (CODE + 0x1000));
        let translated = machine.cpu.translated_bytes();

        for page in [0, 0x1000] {
            machine.map(DATA + page, (CODE + page) | 7);
        }
        change(&mut machine, |state| state.rip = DATA);
        assert_eq!(result_of(&mut machine), 1000 * (DATA + 0x1000));
        assert_eq!(machine.cpu.translated_bytes(), translated);
    });
}

#[test]
fn a_page_that_is_mapped_twice_knows_which_address_it_runs_at() {
    let code = program!("xor eax, eax", "mov ecx, 100", "2: call r12", "call r13", "dec ecx", "jnz 2b", "out 0x10, al");
    on_each_engine(|| {
        let mut machine = Machine::new(code);
        machine.write(DATA, program!("2: lea rdx, [rip + 2b]", "add rax, rdx", "ret"));
        machine.map(DATA + 0x5000, DATA | 7);
        change(&mut machine, |state| state.general[12..14].copy_from_slice(&[DATA, DATA + 0x5000]));
        assert_eq!(result_of(&mut machine), 100 * (2 * DATA + 0x5000));
    });
}

#[test]
fn hot_code_cannot_be_reached_without_the_right_to_execute_it() {
    let code = program!("mov ecx, 100", "2: call r12", "dec ecx", "jnz 2b", "int3");
    let supervisor_only = DATA | 3;
    let no_execute = DATA | 7 | 1 << 63;

    on_each_engine(|| {
        for (was_user, entry) in [(false, supervisor_only), (true, supervisor_only), (true, no_execute), (true, 0)] {
            let mut machine = Machine::new(code);
            machine.write_tables(0);
            machine.write(DATA, program!("ret"));
            let mut kernel = with_tables(machine.cpu.state(), 0);
            kernel.general[12] = DATA;
            kernel.cr4 |= 0x200;
            kernel.efer |= 0x800;
            let user = in_ring_3(kernel.clone());

            machine.cpu.set_state(if was_user { &user } else { &kernel }).unwrap();
            assert_eq!(machine.run_to_handler(0).unwrap().vector, 3);

            machine.map(DATA, entry);
            machine.cpu.set_state(&user).unwrap();
            let frame = machine.run_to_handler(0).unwrap();
            assert_eq!((frame.vector, frame.rip), (14, DATA));
        }
    });
}

#[test]
fn a_branch_to_a_non_canonical_address_faults_without_effect() {
    let branches = [program!("jmp rax"), program!("call rax"), program!("call [rsp]"), program!("jmp [rsp]"), program!("ret")];
    on_each_engine(|| {
        for branch in branches {
            let mut machine = Machine::new(&[&[0x50], branch].concat());
            machine.write_tables(0);
            change(&mut machine, |state| {
                *state = with_tables(state.clone(), 0);
                state.general[0] = 1 << 47;
            });

            let frame = machine.run_to_handler(0).unwrap();
            assert_eq!((frame.vector, frame.rip, frame.rsp), (13, CODE + 1, machine::STACK - 8), "{branch:02x?}");
        }
    });
}

#[test]
fn every_kind_of_endless_loop_can_be_kicked() {
    let loops = [
        program!("2: jmp 2b"),
        program!("2: lea rax, [rip + 2b]", "jmp rax"),
        program!("2: lea rax, [rip + 2b]", "push rax", "ret"),
        program!("push rax", "2: pop rax", "call 2b"),
        program!("2: jmp 3f", ".skip 4096", "3: jmp 2b"),
        program!("2: xor eax, eax", "jz 3f", ".skip 4096", "3: jz 2b"),
    ];

    on_each_engine(|| {
        for code in loops {
            let mut machine = Machine::new(code);
            let attention = Arc::clone(machine.cpu.socket().attention());
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    std::thread::sleep(Duration::from_millis(5));
                    attention.raise(Attention::KICK);
                });
                assert_eq!(machine.cpu.run(), Exit::Kicked);
            });
        }
    });
}

#[test]
fn interrupts_keep_the_registers_and_the_flags_that_are_live() {
    // CF is live throughout: around the loop, across lookups, calls and pages. Timer interrupts count in R15.
    let code = program!(
        "mov edi, 0x3FF000",
        "mov dword ptr [rdi + 0xF0], 0x1FF",
        "mov dword ptr [rdi + 0x3E0], 0xB",
        "mov dword ptr [rdi + 0x320], 0x2001F",
        "mov dword ptr [rdi + 0x380], 50000",
        "xor eax, eax",
        "xor r9d, r9d",
        "stc",
        "sti",
        "2: mov [rsp - 64], rax",
        "call 3f",
        "mov rdx, [rsp - 64]",
        "lea r9, [r9 + 1]",
        "lea rcx, [r15 - 50]",
        "jrcxz 4f",
        "jmp 2b",
        "4: cli",
        "sub rax, r9",
        "out 0x10, al",
        ".skip 4096, 0xCC",
        "3: adc rax, 0",
        "stc",
        "ret",
    );
    // The handler changes the flags. It stops counting at 50, so that the loop cannot miss that value.
    let handler = program!("cmp r15, 50", "adc r15, 0", "mov dword ptr [rdi + 0xB0], 0", "xor r8d, r8d", "iretq");

    on_each_engine(|| {
        let mut machine = Machine::new(code);
        machine.write_tables(0);
        machine.write(DATA, handler);
        machine.set_gate(0x1F, DATA, 0, 0);
        machine.map(0x3F_F000, 0xFEE0_0000 | 3);
        change(&mut machine, |state| *state = with_tables(state.clone(), 0));
        assert_eq!(result_of(&mut machine), 0);
    });
}

#[test]
fn the_kvmclock_page_is_written_before_the_next_instruction() {
    // Each round clears the scale of the clock, enables the page again, and counts whether the scale is back.
    let code = program!(
        "mov edi, 0x300000",
        "xor ebx, ebx",
        "mov ebp, 100",
        "2: mov dword ptr [rdi + 24], 0",
        "mov ecx, 0x4B564D01",
        "lea eax, [rdi + 1]",
        "xor edx, edx",
        "wrmsr",
        "cmp dword ptr [rdi + 24], 1",
        "sbb ebx, -1",
        "dec ebp",
        "jnz 2b",
        "mov eax, ebx",
        "out 0x10, al",
    );
    on_each_engine(|| assert_eq!(result_of(&mut Machine::new(code)), 100));
}

#[test]
fn atomic_instructions_lose_no_update_on_four_cpus() {
    const ROUNDS: u64 = 20_000;

    let code = program!(
        "mov edi, 0x300000",
        "mov r8d, {rounds}",
        "2: lock inc qword ptr [rdi]",
        "mov r9d, 1",
        "lock xadd [rdi + 8], r9",
        "mov rax, [rdi + 16]",
        "3: lea r10, [rax + 1]",
        "lock cmpxchg [rdi + 16], r10",
        "jne 3b",
        "mov rax, [rdi + 32]",
        "mov rdx, [rdi + 40]",
        "4: lea rbx, [rax + 1]",
        "lea rcx, [rdx + 1]",
        "lock cmpxchg16b [rdi + 32]",
        "jne 4b",
        // A spin lock of bit 70 protects a plain increment.
        "mov r11d, 70",
        "5: lock bts [rdi + 64], r11",
        "jnc 6f",
        "pause",
        "jmp 5b",
        "6: inc qword ptr [rdi + 24]",
        "xor eax, eax",
        "xchg [rdi + 72], rax",
        "dec r8d",
        "jnz 2b",
        "out 0x10, al";
        rounds = ROUNDS
    );

    on_each_engine(|| {
        let mut machine = Machine::with_cpus(code, 4);
        results_of_all(&mut machine);
        assert_eq!(machine.read(DATA, 48), (4 * ROUNDS).to_le_bytes().repeat(6));
    });
}

#[test]
fn atomic_instructions_across_pages_lose_no_update_on_four_cpus() {
    const ROUNDS: u64 = 20_000;

    // Each counter crosses a page boundary and carries across it. Aligned instructions change the high half of the first.
    let code = program!(
        "mov edi, 0x300000",
        "mov r8d, {rounds}",
        "2: lock add qword ptr [rdi - 4], 0x40000000",
        "lock inc dword ptr [rdi]",
        "mov r9d, 1",
        "lock xadd [rdi + 0xFFF], r9d",
        "mov rax, [rdi + 0x1FFF]",
        "3: lea r10, [rax + 1]",
        "lock cmpxchg [rdi + 0x1FFF], r10",
        "jne 3b",
        "dec r8d",
        "jnz 2b",
        "out 0x10, al";
        rounds = ROUNDS
    );

    on_each_engine(|| {
        let mut machine = Machine::with_cpus(code, 4);
        results_of_all(&mut machine);

        let counters = [DATA - 4, DATA + 0xFFF, DATA + 0x1FFF];
        let values = counters.map(|at| u64::from_le_bytes(machine.read(at, 8).try_into().unwrap()));
        assert_eq!(values, [4 * ROUNDS * (0x4000_0000 + (1 << 32)), 4 * ROUNDS, 4 * ROUNDS]);
    });
}

#[test]
fn other_cpus_run_new_code_as_soon_as_they_see_it_published() {
    // CPU 0 writes each number as the immediate of a function, and then publishes it. The others call the function until it is
    // hot, count wrong results in R8, and acknowledge.
    let code = program!(
        "mov edi, 0x300000",
        "mov r12d, 0x110000",
        "xor r8d, r8d",
        "mov ebp, 1",
        "2: test ebx, ebx",
        "jnz 4f",
        "mov [r12 + 1], ebp",
        "mov [rdi], ebp",
        "lea ecx, [rbp + 2 * rbp]",
        "3: pause",
        "cmp [rdi + 64], ecx",
        "jne 3b",
        "jmp 7f",
        "8: pause",
        "4: cmp [rdi], ebp",
        "jne 8b",
        "mov ecx, 30",
        "5: call r12",
        "cmp eax, ebp",
        "je 6f",
        "inc r8d",
        "6: dec ecx",
        "jnz 5b",
        "lock inc dword ptr [rdi + 64]",
        "7: inc ebp",
        "cmp ebp, 100",
        "jne 2b",
        "mov eax, r8d",
        "out 0x10, al",
    );

    on_each_engine(|| {
        let mut machine = Machine::with_cpus(code, 4);
        // mov eax, 0; ret
        machine.write(0x11_0000, &[0xB8, 0, 0, 0, 0, 0xC3]);
        assert_eq!(results_of_all(&mut machine), [0; 4]);
    });
}

#[test]
fn units_that_are_merged_keep_their_behavior() {
    // The second half of the loop becomes hot only after the first has been translated.
    let code = program!(
        "xor eax, eax",
        "mov ecx, 300000",
        "2: add rax, 1",
        "cmp ecx, 290000",
        "ja 3f",
        "add rax, 2",
        "3: dec ecx",
        "jnz 2b",
        "out 0x10, al",
    );
    on_each_engine(|| assert_eq!(result_of(&mut Machine::new(code)), 300_000 + 2 * 290_000));
}

#[test]
fn the_cache_is_bounded_reports_its_size_and_starts_again_when_it_is_full() {
    const LIMIT: usize = 64 << 20;

    // Each offset in a page of loads is the start of another long unit.
    let loads = [program!("mov rdi, [rdi]").repeat(1300), program!("inc rax", "ret").to_vec()].concat();
    let code = program!("mov edi, 0x300000", "call r12", "out 0x10, al");
    let tuning = Tuning { threshold: 0, drop_period: None };

    // The check of each translation would take most of the time here.
    let mut machine = Machine::new(code);
    machine.cpu.enable_translator(tuning).unwrap();
    let (sender, reports) = std::sync::mpsc::channel();
    machine.cpu.report_translated_bytes(move |bytes| sender.send(bytes).unwrap());
    machine.write(DATA, &DATA.to_le_bytes());

    let pages = (0x11_0000..0x12_0000).step_by(0x1000);
    pages.clone().for_each(|page| machine.write(page, &loads));
    let starts = pages.flat_map(|page| (page..page + 1500).step_by(3));

    let mut most = 0;
    for (round, start) in (1..).zip(starts) {
        change(&mut machine, |state| (state.rip, state.general[12]) = (CODE, start));
        assert_eq!(result_of(&mut machine), round);
        let bytes = machine.cpu.translated_bytes();
        if bytes < most {
            break;
        }
        most = bytes;
    }
    assert!((LIMIT * 3 / 4..=LIMIT).contains(&most), "{most}");

    let reports: Vec<usize> = reports.try_iter().collect();
    assert_eq!(reports[reports.len() - 2..], [most >> 18 << 18, 0]);
}
