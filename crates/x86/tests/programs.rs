//! Small programs run by the interpreter.

mod machine;

use machine::{CODE, Machine};
use x86::Exit;

#[test]
fn a_loop_adds_up() {
    // xor eax, eax; mov ecx, 1000000; 1: add rax, rcx; dec ecx; jnz 1b; out 0x10, al
    let code = [0x31, 0xC0, 0xB9, 0x40, 0x42, 0x0F, 0x00, 0x48, 0x01, 0xC8, 0xFF, 0xC9, 0x75, 0xF9, 0xE6, 0x10];
    let mut machine = Machine::new(&code);
    assert!(matches!(machine.cpu.run(), Exit::WritePort { port: 0x10, .. }));
    assert_eq!(machine.cpu.state().general[0], 500_000_500_000);
}

#[test]
fn hints_of_newer_cpus_do_nothing() {
    // cldemote [rax]; prefetchit0 [rip]; prefetchit1 [rip]; prefetchwt1 [rax]; out 0x10, al
    let code = [0x0F, 0x1C, 0x00, 0x0F, 0x18, 0x3D, 0, 0, 0, 0, 0x0F, 0x18, 0x35, 0, 0, 0, 0, 0x0F, 0x0D, 0x10, 0xE6, 0x10];
    assert!(matches!(Machine::new(&code).cpu.run(), Exit::WritePort { port: 0x10, .. }));
}

#[test]
fn a_fault_while_fetching_ahead_is_not_delivered() {
    // out 0x10, al
    let mut machine = Machine::new(&[0xE6, 0x10]);
    machine.map(CODE, 0);
    machine.cpu.rehearse_start();
    machine.map(CODE, CODE | 7);
    assert!(matches!(machine.cpu.run(), Exit::WritePort { port: 0x10, .. }));
    assert_eq!(machine.cpu.state().cr2, 0);
}

#[test]
fn code_modified_after_prefetch_is_decoded_again() {
    let mut machine = Machine::new(&[0xE6, 0x10]);
    machine.cpu.rehearse_start();
    machine.write(CODE, &[0xE6, 0x11]);
    assert!(matches!(machine.cpu.run(), Exit::WritePort { port: 0x11, .. }));
}
