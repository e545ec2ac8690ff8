//! Differential test: a guest program must have the same state at every exit on KVM and on the software CPU.

use std::fs::File;
use std::io::Write;

use fastrand::Rng;
use kvm_bindings::kvm_regs;
use types::{MachineId, MemorySize};
use uuid::Uuid;

use super::{Kernel, boot, load, memory};
use crate::class::{Class, CpuModel, Devices};
use crate::cpu::Exit;
use crate::host::NoPortableCpu;
use crate::machine::Machine;
use crate::{Backend, Host};

const DATA: u64 = 0x110_0000;
const PORT: u8 = 0x80;
/// Registers that the program does not change: the base address of what it reads and writes, and the stack pointer.
const FIXED: [u8; 2] = [15, 4];
/// The auxiliary carry flag (AF) in RFLAGS, which is undefined after logical operations.
const AUXILIARY: u64 = 1 << 4;

/// Generates random arithmetic, move, memory and vector instructions, with a VM exit after each step.
fn program(rng: &mut Rng, steps: usize, has_vectors: bool) -> Vec<u8> {
    let mut code = Vec::new();
    let wide = |reg: u8, rm: u8| 0x48 | (reg >> 3) << 2 | rm >> 3;
    let pair = |reg: u8, rm: u8| 0xC0 | (reg & 7) << 3 | rm & 7;
    for register in 0..16u8 {
        let value = if register == FIXED[0] { DATA } else { rng.u64(..) };
        if register != FIXED[1] {
            code.extend([wide(0, register), 0xB8 | register & 7]);
            code.extend(value.to_le_bytes());
        }
    }
    for _ in 0..steps {
        let mut any = || loop {
            let register = rng.u8(..16);
            if !FIXED.contains(&register) {
                return register;
            }
        };
        let (a, b) = (any(), any());
        match rng.u8(..7 + u8::from(has_vectors)) {
            // ADD, OR, ADC, SBB, AND, SUB, XOR, CMP, TEST, XCHG, MOV.
            0..3 => {
                let operation = [0x01, 0x09, 0x11, 0x19, 0x21, 0x29, 0x31, 0x39, 0x85, 0x87, 0x89][rng.usize(..11)];
                code.extend([wide(a, b), operation, pair(a, b)]);
            }
            // ADD, SUB and MOV with a memory operand.
            3 | 4 => {
                let operation = [0x01, 0x03, 0x29, 0x2B, 0x89, 0x8B][rng.usize(..6)];
                code.extend([wide(a, FIXED[0]), operation, 0x40 | (a & 7) << 3 | FIXED[0] & 7, rng.u8(..128)]);
            }
            // NOT, NEG, INC, DEC; shifts by one.
            5 => {
                let (operation, which) =
                    [(0xF7, 2), (0xF7, 3), (0xFF, 0), (0xFF, 1), (0xD1, 4), (0xD1, 5), (0xD1, 7)][rng.usize(..7)];
                code.extend([wide(0, b), operation, pair(which, b)]);
            }
            // BSWAP, MOVZX and MOVSX of a byte.
            6 => match rng.u8(..3) {
                0 => code.extend([wide(0, b), 0x0F, 0xC8 | b & 7]),
                which => code.extend([wide(a, b), 0x0F, if which == 1 { 0xB6 } else { 0xBE }, pair(a, b)]),
            },
            // MOVQ into a vector register, then PADDQ, PXOR, PMULUDQ or PUNPCKLBW, then MOVQ back to a general register.
            _ => {
                let operation = [0xD4, 0xEF, 0xF4, 0x60][rng.usize(..4)];
                code.extend([0x66, wide(0, a), 0x0F, 0x6E, pair(0, a), 0x66, 0x0F, operation, pair(1, 0)]);
                code.extend([0x66, wide(1, b) & !4, 0x0F, 0x7E, pair(1, b)]);
            }
        }
        code.extend([0xE6, PORT]);
    }
    code
}

/// Returns an ELF file whose entry point is `code`.
fn elf(code: &[u8]) -> File {
    let mut file = super::testing::small_elf();
    file.truncate(120);
    for at in [32, 40] {
        file[64 + at..64 + at + 8].copy_from_slice(&(code.len() as u64).to_le_bytes());
    }
    file.extend_from_slice(code);
    let mut kernel = tempfile::tempfile().unwrap();
    kernel.write_all(&file).unwrap();
    kernel
}

fn start(host: &Host, model: CpuModel, kernel: &File) -> Machine {
    let class = Class::with_devices(MemorySize::from_mib(32).unwrap(), 1, Devices::None).unwrap().with_cpu(model);
    let memory = memory(class).unwrap();
    let start = load(class, &memory, &Kernel { kernel, initrd: None, command_line: "", seed: [0; 32] }).unwrap();
    let machine = boot(host, class, MachineId::from_uuid(Uuid::now_v7()), memory, start).unwrap();
    let mut vcpu = machine.frame.core.vcpu(0);
    let mut sregs = vcpu.sregs().unwrap();
    // OSFXSR enables SSE.
    sregs.cr4 |= 1 << 9;
    vcpu.set_sregs(&sregs).unwrap();
    drop(vcpu);
    machine
}

/// Runs to the next exit and returns the data written and the registers. RIP is cleared, since it depends on when the backend
/// completes the access.
fn step(machine: &Machine) -> (Vec<u8>, kvm_regs) {
    let mut vcpu = machine.frame.core.vcpu(0);
    let said = match vcpu.run().unwrap() {
        Exit::WritePort(port, data) if port == u16::from(PORT) => data.to_vec(),
        other => panic!("{other:?}"),
    };
    let regs = vcpu.regs().unwrap();
    (said, kvm_regs { rip: 0, rflags: regs.rflags & !AUXILIARY, ..regs })
}

#[test]
fn kvm_and_software_cpu_agree_at_every_exit() {
    crate::harness::needs_kvm();
    let kvm = Host::open().unwrap();
    // Any CPU model works, since the program does not execute CPUID. KVM's emulator lacks vector arithmetic.
    let (model, has_vectors) = match kvm.portable() {
        Ok(model) => (model, true),
        Err(NoPortableCpu::TscRate { .. }) => (CpuModel::Host, true),
        Err(NoPortableCpu::EmulatedKernels) => (CpuModel::Host, false),
        Err(error) => panic!("{error}"),
    };
    let (seed, steps) = (crate::harness::seed(), crate::harness::count(2_000, 100_000));
    let code = elf(&program(&mut Rng::with_seed(seed), usize::try_from(steps).unwrap(), has_vectors));
    let soft = Host::open_for(Backend::Soft).unwrap();
    let machines = [start(&kvm, model, &code), start(&soft, CpuModel::Host, &code)];
    for number in 0..steps {
        let [on_kvm, in_software] = [0, 1].map(|index| step(&machines[index]));
        assert_eq!(on_kvm, in_software, "after step {number}, seed {seed}");
    }
    let [on_kvm, in_software] = [0, 1].map(|index| machines[index].frame.core.vcpu(0).xsave().unwrap().region[..104].to_vec());
    assert!(!has_vectors || on_kvm == in_software, "vectors, seed {seed}: {on_kvm:x?}, {in_software:x?}");
}

#[test]
fn unsupported_instruction_stops_the_machine_and_reports_the_opcode() {
    // Enables SYSCALL, then executes SYSRET to 32-bit code.
    let code = elf(&[0xB9, 0x80, 0x00, 0x00, 0xC0, 0x0F, 0x32, 0x0C, 0x01, 0x0F, 0x30, 0x0F, 0x07]);
    let mut machine = start(&Host::open_for(Backend::Soft).unwrap(), CpuModel::Host, &code);
    machine.resume();
    let look = |_| {
        std::thread::sleep(std::time::Duration::from_millis(10));
        machine.ended()
    };
    let ended = (0..6000).find_map(look).expect("the machine did not stop");
    assert_eq!(ended.reason, types::Reason::CpuUnsupported, "{ended}");
    assert!(ended.detail.contains("0x100000b") && ended.detail.contains("[0f, 07"), "{ended}");
}
