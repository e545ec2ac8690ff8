//! Kernel control of the FPU and SSE: disabling, saving and restoring them, and their exceptions.

use x86::State;

use crate::machine::tables::{Frame, with_tables};
use crate::machine::{CODE, Machine, STACK};

const DATA: u64 = 0x18_0000;
const DEVICE_NOT_AVAILABLE: u64 = 7;
const UNDEFINED: u64 = 6;
const GENERAL: u64 = 13;
const FLOAT: u64 = 16;
const SIMD: u64 = 19;

/// Runs code that ends with INT3, with RSI at [`DATA`].
fn run(code: &[u8], change: impl Fn(&mut State), data: &[u8]) -> (Frame, Machine) {
    let mut machine = Machine::new(&[code, &[0xCC]].concat());
    machine.write_tables(0);
    machine.write(DATA, data);
    let mut state = State { rip: CODE, cr0: 0x8000_0033, cr3: 0x1000, cr4: 0x620, ..State::default() };
    (state.general[4], state.general[6]) = (STACK, DATA);
    change(&mut state);
    machine.cpu.set_state(&with_tables(state, 0)).unwrap();
    (machine.run_to_handler(0).unwrap(), machine)
}

const ADDPS: &[u8] = &[0x0F, 0x58, 0xC1];
const PADDB: &[u8] = &[0x0F, 0xFC, 0xC1];
const EMMS: &[u8] = &[0x0F, 0x77];
const FLD1: &[u8] = &[0xD9, 0xE8];
const FWAIT: &[u8] = &[0x9B];
/// These instructions take their operand at RSI.
const FXSAVE: &[u8] = &[0x48, 0x0F, 0xAE, 0x06];
const FXRSTOR: &[u8] = &[0x48, 0x0F, 0xAE, 0x0E];
const LDMXCSR: &[u8] = &[0x0F, 0xAE, 0x16];

pub(crate) const SCENARIOS: &[fn()] = &[cr0_and_cr4_disable_fpu_and_sse, simd_exceptions_are_immediate_and_x87_ones_deferred];

#[test]
fn cr0_and_cr4_disable_fpu_and_sse() {
    const SWITCHED: u64 = 8;
    const EMULATED: u64 = 4;
    const MONITORED: u64 = 2;
    let cases = [
        (ADDPS, 0, 0x600, 3),
        (ADDPS, SWITCHED, 0x600, DEVICE_NOT_AVAILABLE),
        (ADDPS, EMULATED | SWITCHED, 0x600, UNDEFINED),
        (ADDPS, SWITCHED, 0, UNDEFINED),
        (LDMXCSR, 0, 0, UNDEFINED),
        (PADDB, 0, 0, 3),
        (PADDB, SWITCHED, 0, DEVICE_NOT_AVAILABLE),
        (PADDB, EMULATED | SWITCHED, 0, UNDEFINED),
        (EMMS, SWITCHED, 0, DEVICE_NOT_AVAILABLE),
        (FLD1, SWITCHED, 0, DEVICE_NOT_AVAILABLE),
        (FLD1, EMULATED, 0, DEVICE_NOT_AVAILABLE),
        (FWAIT, SWITCHED, 0, 3),
        (FWAIT, SWITCHED | MONITORED, 0, DEVICE_NOT_AVAILABLE),
        (FXSAVE, SWITCHED, 0x600, DEVICE_NOT_AVAILABLE),
        (FXRSTOR, EMULATED, 0x600, DEVICE_NOT_AVAILABLE),
    ];
    for (code, cr0, cr4, vector) in cases {
        let change = |state: &mut State| (state.cr0, state.cr4) = (0x8000_0031 | cr0, 0x20 | cr4);
        let mut data = [0; 512];
        data[24..26].copy_from_slice(&0x1F80u16.to_le_bytes());
        let (frame, _) = run(code, change, &data);
        assert_eq!(frame.vector, vector, "{code:x?} with {cr0:#x} in CR0 and {cr4:#x} in CR4");
    }
    // Setting CR0.TS also takes effect in the middle of a block: xorps; mov rax, cr0; or al, 8; mov cr0, rax; xorps.
    let code = [0x0F, 0x57, 0xC0, 0x0F, 0x20, 0xC0, 0x0C, 0x08, 0x0F, 0x22, 0xC0, 0x0F, 0x57, 0xC0];
    let (frame, _) = run(&code, |_| (), &[]);
    assert_eq!((frame.vector, frame.rip), (DEVICE_NOT_AVAILABLE, CODE + 11));
}

#[test]
fn fxsave_and_fxrstor_round_trip() {
    let mut fx = State::default().fx;
    for (index, byte) in (0u8..=255).cycle().zip(&mut fx[32..416]) {
        *byte = index;
    }
    // Unused parts of the x87 registers are not kept.
    fx[32..160].chunks_mut(16).for_each(|register| register[10..].fill(0));
    fx[8..24].copy_from_slice(&[[0x11; 8], [0x22; 8]].concat());
    fx[24..26].copy_from_slice(&0x9FA1u16.to_le_bytes());
    // Save, clobber and restore: fxsave64 [rsi]; fninit; xorps xmm0, xmm0; fxrstor64 [rsi].
    let code = [FXSAVE, &[0xDB, 0xE3, 0x0F, 0x57, 0xC0], FXRSTOR].concat();
    let (frame, machine) = run(&code, |state| state.fx = fx, &[0xEE; 512]);
    assert_eq!(frame.vector, 3);
    assert_eq!(machine.cpu.state().fx[..416], fx[..416]);
    assert_eq!(machine.read(DATA, 416), fx[..416]);
    assert_eq!(machine.read(DATA + 416, 96), [0xEE; 96], "the rest of the area is untouched");
    // The 32-bit form drops the upper half of each pointer.
    let (_, machine) = run(&FXSAVE[1..], |state| state.fx = fx, &[]);
    assert_eq!(machine.read(DATA + 8, 16), [0x1111_1111u64.to_le_bytes(), 0x2222_2222u64.to_le_bytes()].concat());
}

#[test]
fn reserved_bits_and_misalignment_raise_gp() {
    let mut fx = State::default().fx;
    fx[26] = 1;
    assert_eq!(run(FXRSTOR, |_| (), &fx).0.vector, GENERAL);
    assert_eq!(run(LDMXCSR, |_| (), &0x1_0000u32.to_le_bytes()).0.vector, GENERAL);
    for code in [FXSAVE, FXRSTOR] {
        assert_eq!(run(code, |state| state.general[6] += 8, &[]).0.vector, GENERAL);
    }
    // movaps [rsp + 8], xmm0 raises #GP, not #SS.
    let (frame, _) = run(&[0x0F, 0x29, 0x44, 0x24, 0x08], |_| (), &[]);
    assert_eq!((frame.vector, frame.error_code), (GENERAL, Some(0)));
}

#[test]
fn simd_exceptions_are_immediate_and_x87_ones_deferred() {
    // divss xmm0, xmm1 divides 0 by 0.
    let unmasked = |state: &mut State| state.fx[24..26].fill(0);
    let (frame, machine) = run(&[0xF3, 0x0F, 0x5E, 0xC1], unmasked, &[]);
    assert_eq!((frame.vector, frame.rip, machine.cpu.state().fx[24]), (SIMD, CODE, 1));
    let without_handler = |state: &mut State| {
        unmasked(state);
        state.cr4 = 0x220;
    };
    assert_eq!(run(&[0xF3, 0x0F, 0x5E, 0xC1], without_handler, &[]).0.vector, UNDEFINED);
    // fld dword [rsi]; fsqrt; fnstsw ax; nop; fwait. The square root of -1 is reported only at FWAIT.
    let code = [0xD9, 0x06, 0xD9, 0xFA, 0xDF, 0xE0, 0x90, 0x9B];
    let (frame, machine) = run(&code, |state| state.fx[0] = 0x40, &(-1f32).to_le_bytes());
    let state = machine.cpu.state();
    assert_eq!((frame.vector, frame.rip), (FLOAT, CODE + 7));
    assert_eq!(state.general[0] & 0x81, 0x81);
    // The FPU records the addresses of the faulting instruction and of the last memory operand.
    let word = |at: usize| u64::from_le_bytes(state.fx[at..at + 8].try_into().unwrap());
    assert_eq!((word(8), word(16)), (CODE + 2, DATA));
}

#[test]
fn newer_instructions_are_undefined() {
    let codes: [&[u8]; 9] = [
        &[0xC5, 0xF1, 0xFC, 0xC2],             // vpaddb xmm0, xmm1, xmm2
        &[0xC5, 0xFC, 0x58, 0xC1],             // vaddps ymm0, ymm0, ymm1
        &[0x62, 0xF1, 0x75, 0x08, 0xFC, 0xC2], // vpaddb, as AVX-512 has it
        &[0xC5, 0xF8, 0x77],                   // vzeroupper
        &[0x66, 0x0F, 0x38, 0xDC, 0xC1],       // aesenc xmm0, xmm1
        &[0x66, 0x0F, 0x3A, 0x44, 0xC1, 0x00], // pclmulqdq xmm0, xmm1, 0
        &[0x0F, 0x38, 0xC8, 0xC1],             // sha1nexte xmm0, xmm1
        &[0xF2, 0x0F, 0x78, 0xC1, 0x01, 0x02], // insertq xmm0, xmm1, 1, 2
        &[0x0F, 0x0F, 0xC1, 0x9E],             // pfadd mm0, mm1
    ];
    for code in codes {
        assert_eq!(run(code, |_| (), &[]).0.vector, UNDEFINED, "{code:x?}");
    }
}
