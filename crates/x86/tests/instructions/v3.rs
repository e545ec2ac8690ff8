//! Scenarios for x86-64-v3 that cannot be compared with the host: the state that a kernel enables, saves and restores.

use x86::cpuid::Model;
use x86::{BadState, Exit, State};

use crate::machine::tables::{in_ring_3, with_tables};
use crate::machine::{CODE, Engine, Machine};
use crate::program;

const UNDEFINED: u64 = 6;
const NOT_AVAILABLE: u64 = 7;
const PROTECTION: u64 = 13;
const BREAKPOINT: u64 = 3;

const OSXSAVE: u64 = 1 << 18;
const AREA: u64 = 0x30_0000;

/// Returns a machine with all vector registers enabled and filled, and with RDI at [`AREA`].
fn machine(code: &[u8], change: impl FnOnce(&mut State)) -> Machine {
    let mut machine = Machine::new(&[code, &[0xCC]].concat());
    machine.write_tables(0);

    let mut state = with_tables(machine.cpu.state(), 0);
    state.cr4 |= 0x600;
    if machine.cpu.model() == Model::V3 {
        state.cr4 |= OSXSAVE;
        state.xcr0 = 7;
    }
    state.general[7] = AREA;
    state.fx[160..416].fill(0x11);
    state.ymm_high = [0x22; 256];
    change(&mut state);
    machine.cpu.set_state(&state).unwrap();
    machine
}

fn vector_of(code: &[u8], change: impl FnOnce(&mut State)) -> u64 {
    machine(code, change).run_to_handler(0).unwrap().vector
}

fn a_gather_with_a_segment_base_is_no_stack_access() {
    let all = program!("vpcmpeqd xmm2, xmm2, xmm2");
    let on_stack = program!("vpgatherdd xmm0, [rbp + xmm1], xmm2");
    let with_segment = program!("vpgatherdd xmm0, fs:[rbp + xmm1], xmm2");

    let vectors = [on_stack, with_segment].map(|code| vector_of(&[all, code].concat(), |state| state.general[5] = 1 << 62));
    assert_eq!(vectors, [12, 13]);
}

fn avx_needs_its_state_enabled() {
    type Change = fn(&mut State);

    let changes: [(Change, u64); 5] = [
        (|_| {}, BREAKPOINT),
        (|state| state.cr4 &= !OSXSAVE, UNDEFINED),
        (|state| state.xcr0 = 3, UNDEFINED),
        (|state| state.cr0 |= 8, NOT_AVAILABLE),
        // CR0.EM is only for x87 and SSE.
        (|state| state.cr0 |= 4, BREAKPOINT),
    ];
    let programs = [
        program!("vaddps ymm0, ymm1, ymm2"),
        program!("vzeroupper"),
        program!("vstmxcsr [rdi]"),
        program!("vmaskmovps ymm0, ymm1, [rdi]"),
        program!("vpgatherdd ymm0, [rdi + ymm1], ymm2"),
    ];

    for (change, expected) in changes {
        for (code, is_user) in programs.iter().flat_map(|code| [(code, false), (code, true)]) {
            let vector = vector_of(code, |state| {
                change(state);
                if is_user {
                    *state = in_ring_3(state.clone());
                }
            });
            assert_eq!(vector, expected, "{code:02x?}");
        }
        assert_eq!(vector_of(program!("andn eax, ebx, ecx"), change), BREAKPOINT);
    }
}

fn xcr0_accepts_only_valid_values() {
    let code = program!("xsetbv", "xor eax, eax", "xgetbv");
    for value in 0..16 {
        let mut machine = machine(code, |state| state.general[0] = value);
        let vector = machine.run_to_handler(0).unwrap().vector;
        assert_eq!(vector, if matches!(value, 1 | 3 | 7) { BREAKPOINT } else { PROTECTION }, "{value}");
        assert_eq!(machine.cpu.state().general[0], value);
    }

    assert_eq!(vector_of(code, |state| state.general[..2].copy_from_slice(&[7, 1])), PROTECTION);
    assert_eq!(vector_of(program!("xgetbv"), |state| state.general[1] = 1), PROTECTION);
    assert_eq!(vector_of(program!("xgetbv"), |state| state.cr4 &= !OSXSAVE), UNDEFINED);
    assert_eq!(vector_of(program!("mov eax, 7", "xsetbv"), |state| *state = in_ring_3(state.clone())), PROTECTION);
}

fn xsave_writes_only_the_selected_components() {
    for code in [program!("xsave [rdi]"), program!("xsave64 [rdi]")] {
        for selected in 0..8 {
            let mut machine = machine(code, |state| state.general[0] = selected | 0xF0);
            machine.write(AREA, &[0xA8; 1024]);
            assert_eq!(machine.run_to_handler(0).unwrap().vector, BREAKPOINT);

            let area = machine.read(AREA, 1024);
            let byte = |component: u64, value: u8| if selected & component != 0 { value } else { 0xA8 };
            let expected = [byte(1, 0x7F), byte(6, 0x80), byte(2, 0x11), 0xA8, 0xA8 | selected as u8, byte(4, 0x22), 0xA8];
            assert_eq!([0, 24, 415, 416, 512, 831, 832].map(|at| area[at]), expected, "{selected}");
        }
        assert_eq!(vector_of(code, |state| state.general[7] += 32), PROTECTION);
    }
}

fn xrstor_loads_or_initializes_the_selected_components() {
    let restore = |code: &[u8], selected: u64, header: [u64; 3], control: u32| {
        let mut machine = machine(code, |state| state.general[0] = selected);
        machine.write(AREA, &State::default().fx);
        machine.write(AREA + 24, &control.to_le_bytes());
        machine.write(AREA + 160, &[0x33; 256]);
        machine.write(AREA + 512, &header.map(u64::to_le_bytes).concat());
        machine.write(AREA + 576, &[0x44; 256]);

        let vector = machine.run_to_handler(0).unwrap().vector;
        let state = machine.cpu.state();
        (vector, state.fx[415], state.ymm_high[255], state.fx[24])
    };

    for code in [program!("xrstor [rdi]"), program!("xrstor64 [rdi]")] {
        assert_eq!(restore(code, 7, [7, 0, 0], 0x1F81), (BREAKPOINT, 0x33, 0x44, 0x81));
        assert_eq!(restore(code, 7, [1, 0, 0], 0x1F81), (BREAKPOINT, 0, 0, 0x81));
        assert_eq!(restore(code, 4, [7, 0, 0], 0x1F81), (BREAKPOINT, 0x11, 0x44, 0x81));
        assert_eq!(restore(code, 1, [7, 0, 0], 0x1F81), (BREAKPOINT, 0x11, 0x22, 0x80));

        for (header, control) in [([15, 0, 0], 0x1F80), ([7, 1 << 63, 0], 0x1F80), ([7, 0, 1], 0x1F80), ([7, 0, 0], 1 << 20)] {
            assert_eq!(restore(code, 7, header, control), (PROTECTION, 0x11, 0x22, 0x80));
        }
    }
}

fn a_gather_continues_after_a_fault() {
    // The indexes are 0, 1, 2 and 3, and the third element is in a page that is absent at first.
    let mut machine = machine(program!("vpgatherdd xmm0, [rdi + 4 * xmm1], xmm2"), |state| {
        state.general[7] = AREA - 8;
        state.fx[176..192].copy_from_slice(&[0u32, 1, 2, 3].map(u32::to_le_bytes).concat());
        state.fx[192..208].fill(0xFF);
    });
    machine.write(AREA - 8, &[1; 16]);
    machine.map(AREA, 0);
    assert_eq!(machine.run_to_handler(0).unwrap().vector, 14);

    machine.map(AREA, AREA | 7);
    machine.write(AREA - 8, &[2; 8]);
    machine.cpu.set_state(&State { rip: CODE, ..machine.cpu.state() }).unwrap();
    assert_eq!(machine.run_to_handler(0).unwrap().vector, BREAKPOINT);
    assert_eq!(machine.cpu.state().fx[160..176], [1; 16]);
}

fn cpuid_follows_the_enabled_state() {
    let query = |leaf: u64, change: fn(&mut State)| {
        let mut machine = machine(program!("cpuid", "out 0x40, al"), |state| {
            state.general[0] = leaf;
            change(state);
        });
        assert!(matches!(machine.run_to_handler(0), Ok(frame) if frame.vector == BREAKPOINT));
        machine.cpu.state().general
    };

    assert_eq!(query(1, |_| {})[1] >> 27 & 1, 1);
    assert_eq!(query(1, |state| state.cr4 &= !OSXSAVE)[1] >> 27 & 1, 0);
    assert_eq!(query(0xD, |_| {})[3], 832);
    assert_eq!(query(0xD, |state| state.xcr0 = 3)[3], 576);
}

pub(crate) fn run_scenarios() {
    avx_needs_its_state_enabled();
    a_gather_with_a_segment_base_is_no_stack_access();
    xcr0_accepts_only_valid_values();
    xsave_writes_only_the_selected_components();
    xrstor_loads_or_initializes_the_selected_components();
    a_gather_continues_after_a_fault();
    cpuid_follows_the_enabled_state();
}

#[test]
fn scenarios_pass_on_both_tiers() {
    for engine in [Engine::INTERPRETER, Engine::EAGER].into_iter().filter_map(Engine::with_v3) {
        engine.run(run_scenarios);
    }
}

#[test]
fn v2_has_nothing_of_v3() {
    let programs = [
        program!("vaddps ymm0, ymm1, ymm2"),
        program!("vzeroupper"),
        program!("andn eax, ebx, ecx"),
        program!("rorx eax, ebx, 1"),
        program!("movbe eax, [rdi]"),
        program!("aesenc xmm0, xmm1"),
        program!("pclmulqdq xmm0, xmm1, 0"),
        program!("xsave [rdi]"),
        program!("xgetbv"),
    ];

    for engine in [Engine::INTERPRETER, Engine::EAGER] {
        engine.run(|| {
            for code in programs {
                assert_eq!(vector_of(code, |state| *state = in_ring_3(state.clone())), UNDEFINED, "{code:02x?}");
            }

            // The prefix of LZCNT is ignored, which leaves BSR.
            let mut machine = machine(program!("mov ecx, 1", "lzcnt eax, ecx", "out 0x10, al"), |_| {});
            assert_eq!(machine.cpu.run(), Exit::WritePort { port: 0x10, data: &[0] });

            let state = machine.cpu.state();
            assert_eq!(machine.cpu.set_state(&State { xcr0: 7, ..state.clone() }), Err(BadState::ExtendedControl { xcr0: 7 }));
            assert!(matches!(
                machine.cpu.set_state(&State { cr4: state.cr4 | OSXSAVE, ..state }),
                Err(BadState::Features { .. })
            ));
        });
    }
}

#[test]
fn v3_has_nothing_newer() {
    let programs = [
        program!("vaddps zmm0, zmm1, zmm2"),
        program!("vaddps ymm16, ymm1, ymm2"),
        program!("kmovw k1, eax"),
        program!("vaesenc ymm0, ymm1, ymm2"),
        program!("vpclmulqdq ymm0, ymm1, ymm2, 0"),
        program!("adcx eax, ebx"),
        program!("sha1msg1 xmm0, xmm1"),
        program!("rdrand eax"),
        program!("wrfsbase rax"),
        program!("xsavec [rdi]"),
    ];

    for engine in [Engine::INTERPRETER, Engine::EAGER].into_iter().filter_map(Engine::with_v3) {
        for code in programs {
            assert_eq!(engine.run(|| vector_of(code, |state| *state = in_ring_3(state.clone()))), UNDEFINED, "{code:02x?}");
        }
    }
}
