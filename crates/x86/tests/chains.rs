//! Linking of blocks into chains, and fused comparisons.

mod machine;

use machine::{CODE, Machine};
use x86::Exit;
use x86::board::Attention;

/// An endless loop of two blocks: `jmp $+2`, then `inc rcx` and a jump back to the start.
const LOOP: [u8; 7] = [0xEB, 0x00, 0x48, 0xFF, 0xC1, 0xEB, 0xF9];

/// An unlinked jump must not be linked to wherever an interrupt or `set_state` has moved RIP in the meantime.
#[test]
fn jump_is_linked_only_to_its_own_target() {
    let mut machine = Machine::new(&LOOP);
    // Elsewhere in the same page: mov al, 7; out 0x10, al
    machine.write(CODE + 0x100, &[0xB0, 0x07, 0xE6, 0x10]);
    let attention = std::sync::Arc::clone(machine.cpu.socket().attention());
    for _ in 0..50 {
        attention.raise(Attention::KICK);
        assert_eq!(machine.cpu.run(), Exit::Kicked);
        attention.take(Attention::KICK);
        let home = machine.cpu.state();
        let mut away = home.clone();
        away.rip = CODE + 0x100;
        machine.cpu.set_state(&away).unwrap();
        assert!(matches!(machine.cpu.run(), Exit::WritePort { port: 0x10, .. }));
        machine.cpu.set_state(&home).unwrap();
        let kicker = std::sync::Arc::clone(&attention);
        let thread = std::thread::spawn(move || {
            std::thread::sleep(std::time::Duration::from_millis(1));
            kicker.raise(Attention::KICK);
        });
        assert_eq!(machine.cpu.run(), Exit::Kicked);
        thread.join().unwrap();
        attention.take(Attention::KICK);
    }
}

/// CMP and TEST are fused with the following jump. Each jump decision is checked against SETcc, which is tested separately.
#[test]
fn a_comparison_and_its_jump_agree_with_the_flags() {
    // cmp and test of AL, EAX, RAX with CL, ECX, RCX, or with an immediate.
    let comparisons: [&[u8]; 12] = [
        &[0x38, 0xC8],
        &[0x39, 0xC8],
        &[0x48, 0x39, 0xC8],
        &[0x84, 0xC8],
        &[0x85, 0xC8],
        &[0x48, 0x85, 0xC8],
        &[0x3C, 0x80],
        &[0x83, 0xF8, 0xFF],
        &[0x48, 0x83, 0xF8, 0x7F],
        &[0xA8, 0x81],
        &[0xA9, 0, 0, 0, 0x80],
        &[0x66, 0x39, 0xC8],
    ];
    let values = [0, 1, 0x7F, 0x80, 0xFF, 0x7FFF_FFFF, 0x8000_0000, 0xFFFF_FFFF, i64::MAX as u64, 1 << 63, u64::MAX];
    for comparison in comparisons {
        for condition in 0..16 {
            // After the comparison: jcc +2; mov bl, 0 (skipped if taken); setcc dl; out 0x10, al
            let code = [comparison, &[0x70 | condition, 2, 0xB3, 0, 0x0F, 0x90 | condition, 0xC2, 0xE6, 0x10]].concat();
            let mut machine = Machine::new(&code);
            let home = machine.cpu.state();
            for (a, b) in values.iter().flat_map(|a| values.map(|b| (*a, b))) {
                let mut state = home.clone();
                (state.general[0], state.general[1], state.general[3]) = (a, b, 1);
                machine.cpu.set_state(&state).unwrap();
                assert!(matches!(machine.cpu.run(), Exit::WritePort { port: 0x10, .. }));
                let after = machine.cpu.state();
                assert_eq!(after.general[3] & 1, after.general[2] & 0xFF, "{comparison:x?} {condition:x} {a:x} {b:x}");
            }
        }
    }
}
