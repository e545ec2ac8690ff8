//! Hardware breakpoints and alignment checks (Intel SDM volume 3, chapter 18 and table 6-7).

use x86::{Exit, Pending};

use crate::machine::tables::{IDT, in_ring_3};
use crate::machine::{CODE, Machine};
use crate::program;
use crate::registers::{change, fault, finish, kernel};

pub(crate) const SCENARIOS: &[fn()] = &[
    breakpoint_fires_before_its_instruction_every_time,
    watchpoint_fires_after_each_kind_of_access,
    a_watchpoint_stops_a_repeated_instruction_at_its_element,
    general_detect_protects_debug_registers,
    alignment_check_needs_ring_3_am_and_ac,
    wide_operands_have_an_alignment_of_their_own,
];

const DATA: u64 = 0x30_0000;
const DR6: usize = 4;
const DR7: usize = 5;
const AC: u64 = 1 << 18;
/// Breakpoint types and lengths, as encoded in DR7.
const WRITES: u64 = 1;
const PORTS: u64 = 2;
const ACCESSES: u64 = 3;
const FOUR_BYTES: u64 = 3 << 2;

/// Returns a DR7 value that enables breakpoint `number`, with the type and length bits given in `fields`.
fn control(number: u64, fields: u64) -> u64 {
    0x400 | 1 << (2 * number) | fields << (16 + 4 * number)
}

fn causes(machine: &Machine) -> u64 {
    machine.cpu.state().debug[DR6] & 0xE00F
}

#[test]
fn breakpoint_fires_before_its_instruction_every_time() {
    // The handler counts hits and sets RF. The breakpoint is set after the loop has been decoded and linked.
    let code = program!(
        "jmp 4f",
        "inc r8",
        "or dword ptr [rsp + 16], 0x10000",
        "iretq",
        "4:",
        "mov ecx, 100",
        "2:",
        "sti",
        "3:",
        "inc r9",
        "cmp ecx, 6",
        "jne 5f",
        "lea rax, [rip + 3b]",
        "mov dr2, rax",
        "mov eax, 0x10",
        "mov dr7, rax",
        "5:",
        "loop 2b",
        "out 31, al",
    );
    let mut machine = kernel(code);
    machine.set_gate(1, CODE + 2, 0, 0);
    let general = finish(&mut machine);
    assert_eq!((general[8], general[9], causes(&machine)), (5, 100, 4));
}

#[test]
fn watchpoint_fires_after_each_kind_of_access() {
    // The four bytes at RBX + 4 are watched. Each case is an instruction, whether it reads them and whether it writes them.
    let cases = [
        (program!("mov eax, [rbx + 4]"), true, false),
        (program!("mov al, [rbx + 7]"), true, false),
        (program!("mov rax, [rbx - 3]"), true, false),
        (program!("mov eax, [rbx]"), false, false),
        (program!("mov [rbx + 8], rax"), false, false),
        (program!("lea rax, [rbx + 4]"), false, false),
        (program!("mov [rbx], rax"), false, true),
        (program!("add byte ptr [rbx + 5], 1"), true, true),
        (program!("lock inc dword ptr [rbx + 4]"), true, true),
        (program!("lock cmpxchg16b [rbx]"), true, true),
        (program!("movups xmm0, [rbx - 11]"), true, false),
        (program!("movaps [rbx], xmm0"), false, true),
        (program!("fnstcw [rbx + 6]"), false, true),
    ];
    // Load the page into the TLB first.
    let before = program!("add [rbx], eax", "mov dr7, rdx");
    for (code, reads, writes) in cases {
        for (kind, is_hit) in [(WRITES, writes), (ACCESSES, reads || writes)] {
            let mut machine = kernel(&[before, code, program!("ud2")].concat());
            change(&mut machine, |state| {
                (state.general[2], state.general[3]) = (control(1, kind | FOUR_BYTES), DATA);
                (state.debug[1], state.cr4) = (DATA + 4, state.cr4 | 1 << 9);
            });
            let behind = (before.len() + code.len()) as u64;
            let expected = if is_hit { ((1, None, behind), 2) } else { ((6, None, behind), 0) };
            assert_eq!((fault(&mut machine), causes(&machine)), expected, "{code:02x?} of kind {kind}");
        }
    }
    // An I/O breakpoint is reported only after the port write has completed, which takes a second call of `run`.
    let mut machine = kernel(program!("out 0x80, al", "ud2"));
    change(&mut machine, |state| (state.debug[3], state.debug[DR7], state.cr4) = (0x80, control(3, PORTS), state.cr4 | 8));
    assert!(matches!(machine.cpu.run(), Exit::WritePort { port: 0x80, .. }));
    assert_eq!((fault(&mut machine), causes(&machine)), ((1, None, 2), 8));
    // A data breakpoint hit during exception delivery must not raise #DB after the handler's first instruction.
    let mut machine = kernel(program!("ud2", "nop", "out 31, al"));
    machine.set_gate(6, CODE + 2, 0, 0);
    change(&mut machine, |state| (state.debug[0], state.debug[DR7]) = (IDT + 6 * 16, control(0, ACCESSES)));
    finish(&mut machine);
}

#[test]
fn single_step_skips_syscall_and_yields_to_a_pending_exception() {
    const TRAP: u64 = 1 << 8;
    let mut machine = kernel(program!("syscall", "nop", "out 31, al"));
    change(&mut machine, |state| (state.rflags, state.efer) = (state.rflags | TRAP, state.efer | 1));
    for (index, value) in [(0xC000_0082, CODE + 2), (0xC000_0084, TRAP)] {
        machine.cpu.write_msr(index, value).unwrap();
    }
    finish(&mut machine);
    // Start with a pending #DB, like a child that was forked while its parent waited for a stack page to deliver the exception.
    let mut machine = kernel(program!("nop", "nop"));
    change(&mut machine, |state| {
        (state.rflags, state.pending) = (state.rflags | TRAP, Some(Pending { vector: 1, error_code: None }));
    });
    assert_eq!(fault(&mut machine), (1, None, 0));
}

#[test]
fn a_watchpoint_stops_a_repeated_instruction_at_its_element() {
    let mut machine = kernel(program!("rep stosb", "ud2"));
    change(&mut machine, |state| {
        (state.general[0], state.general[1], state.general[7]) = (7, 1000, DATA);
        (state.debug[0], state.debug[DR7]) = (DATA + 100, control(0, WRITES));
    });
    let frame = machine.run_to_handler(0).unwrap();
    assert_eq!((frame.vector, frame.rip, frame.rflags >> 16 & 1), (1, CODE, 1));
    assert_eq!((machine.cpu.state().general[1], machine.read(DATA + 100, 2)), (899, vec![7, 0]));
}

#[test]
fn general_detect_protects_debug_registers() {
    let mut machine = kernel(program!("mov eax, 0x2000", "mov dr7, rax", "mov rax, dr0"));
    assert_eq!((fault(&mut machine), causes(&machine), machine.cpu.state().debug[DR7]), ((1, None, 8), 1 << 13, 0x400));
    // mov rax, dr4: an alias of DR6, unless CR4.DE is set.
    let mut machine = kernel(&[0x0F, 0x21, 0xE0]);
    change(&mut machine, |state| state.cr4 |= 8);
    assert_eq!(fault(&mut machine), (6, None, 0));
}

/// Returns whether a program raises #AC, with RBX at a page boundary plus `offset`.
fn raises_ac(code: &[u8], offset: u64, is_user: bool, cr0: u64) -> bool {
    let mut machine = kernel(&[code, program!("ud2")].concat());
    change(&mut machine, |state| {
        (state.general[3], state.cr0, state.cr4) = (DATA + offset, state.cr0 | cr0, state.cr4 | 1 << 9);
        *state = if is_user { in_ring_3(state.clone()) } else { state.clone() };
    });
    let (vector, error_code, _) = fault(&mut machine);
    assert!(matches!((vector, error_code), (6, None) | (17, Some(0))), "{vector} by {code:02x?}");
    vector == 17
}

#[test]
fn alignment_check_needs_ring_3_am_and_ac() {
    let code = program!("mov eax, [rbx]", "push 0x40202", "popfq", "mov eax, [rbx]");
    assert!(raises_ac(code, 2, true, AC));
    assert!(!raises_ac(code, 4, true, AC));
    assert!(!raises_ac(code, 2, false, AC));
    assert!(!raises_ac(code, 2, true, 0));
    assert!(!raises_ac(program!("push 0x40202", "popfq", "push 0x202", "popfq", "mov eax, [rbx]"), 2, true, AC));
}

#[test]
fn wide_operands_have_an_alignment_of_their_own() {
    let cases = [
        (program!("movups xmm0, [rbx]"), 1),
        (program!("movups [rbx], xmm0"), 1),
        (program!("movsd xmm0, [rbx]"), 8),
        (program!("movss [rbx], xmm0"), 4),
        (program!("fld tbyte ptr [rbx]"), 8),
        (program!("fnstenv [rbx]"), 4),
        (program!("fnsave [rbx]"), 4),
        (program!("sgdt [rbx - 2]"), 4),
    ];
    for (code, alignment) in cases {
        let code = [program!("push 0x40202", "popfq"), code].concat();
        for offset in 8..16 {
            assert_eq!(raises_ac(&code, offset, true, AC), offset % alignment != 0, "{code:02x?} at {offset}");
        }
    }
}
