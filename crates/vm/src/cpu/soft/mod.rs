//! The software CPU backend: wraps the emulator in the `x86` crate, and exchanges state with it in KVM's structures.

mod chips;
mod registers;
mod translator;

use std::num::NonZeroU32;
use std::sync::Arc;

use kvm_bindings::{CpuId, Msrs, kvm_cpuid_entry2, kvm_irqchip, kvm_msr_entry, kvm_pit_state2};
use thiserror::Error;
use types::RegionKind;
use x86::board::{Board, CpuSocket, Tsc, TscRate};
use x86::{BadState, Cpu, Memory};

pub use self::translator::Translator;
use super::profile::profile;
use super::{Exit, GuestCpu, NoExit};
use crate::sys::kick::Flag;
use crate::sys::slot::Slot;
use crate::sys::soft::{expect_faults, ram_of};

/// TSC frequency of every guest. It is the same on all hosts, so that images run anywhere.
const GUEST_TSC_KHZ: NonZeroU32 = NonZeroU32::new(1_000_000).expect("nonzero constant");
const MSR_IA32_TSC: u32 = 0x10;

/// Reason why the software CPU rejects part of a saved state.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum RefusedState {
    #[error(transparent)]
    Cpu(#[from] BadState),
    #[error("the software CPU does not support this extended state (XSTATE_BV {components:#x})")]
    ExtendedState { components: u64 },
    #[error("the software CPU has no extended control register XCR{number} (its value is {value:#x})")]
    ExtendedControl { number: u32, value: u64 },
    #[error("the software CPU does not support a local APIC at {base:#x}")]
    ApicBase { base: u64 },
    #[error("the software CPU's TSC runs at {has_khz} kHz, not {asked_khz} kHz")]
    TscRate { has_khz: u32, asked_khz: u32 },
}

/// Returns a model of the software CPU as its guests see it, which is the same on every host.
pub(super) fn guest_cpu(model: x86::cpuid::Model) -> GuestCpu {
    let entries: Vec<_> = model
        .leaves()
        .iter()
        .map(|([function, index], [eax, ebx, ecx, edx])| kvm_cpuid_entry2 {
            function: *function,
            index: *index,
            eax: *eax,
            ebx: *ebx,
            ecx: *ecx,
            edx: *edx,
            ..Default::default()
        })
        .collect();
    let cpuid = CpuId::from_entries(&entries).expect("a short table");
    let profile = profile(&cpuid, GUEST_TSC_KHZ.get(), false);
    GuestCpu { cpuid, msrs: x86::msr_list(), is_whole: true, profile }
}

/// A VM on the software CPU: its emulated board (interrupt controllers and timer) and its memory.
#[derive(Debug)]
pub(crate) struct SoftVm {
    board: Arc<Board>,
    memory: Arc<Memory>,
    host_khz: u32,
    translator: Translator,
}

impl SoftVm {
    pub(super) fn new(host_khz: u32, translator: Translator, slots: &[(RegionKind, Slot)], vcpus: u8) -> Self {
        expect_faults();
        let board = Board::new(vcpus, TscRate::new(GUEST_TSC_KHZ));
        let attentions = (0..usize::from(vcpus)).map(|index| Arc::clone(socket(&board, index).attention())).collect();
        Self { memory: Memory::new(ram_of(slots), attentions), board, host_khz, translator }
    }

    pub(super) fn create_vcpu(&self, index: u8, cpuid: &CpuId) -> std::io::Result<SoftVcpu> {
        let index = usize::from(index);
        let mut cpu = Cpu::new(socket(&self.board, index), index, Arc::clone(&self.memory), self.host_khz);
        let answer = |entry: &kvm_cpuid_entry2| ([entry.function, entry.index], [entry.eax, entry.ebx, entry.ecx, entry.edx]);
        cpu.set_cpuid(cpuid.as_slice().iter().map(answer).collect());

        if let Some(tuning) = self.translator.tuning() {
            cpu.enable_translator(tuning)?;
        }
        Ok(SoftVcpu { cpu })
    }

    /// The VM's memory, which must be notified of writes that do not come from its vCPUs.
    pub(super) fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    pub(super) fn set_line(&self, number: u32, level: bool) {
        self.board.irq_line(number, level);
    }

    pub(super) fn send_message(&self, address: u64, data: u32) -> bool {
        self.board.msi(address, data)
    }

    pub(super) fn irqchip(&self, chip_id: u32) -> kvm_irqchip {
        chips::irqchip_of(&self.board, chip_id)
    }

    pub(super) fn set_irqchip(&self, chip: &kvm_irqchip) {
        chips::set_irqchip(&self.board, chip);
    }

    pub(super) fn pit(&self) -> kvm_pit_state2 {
        chips::kvm_pit(&self.board.pit())
    }

    pub(super) fn set_pit(&self, pit: &kvm_pit_state2, now: Tsc) {
        self.board.set_pit(&chips::pit_of_kvm(pit), now);
    }
}

fn socket(board: &Arc<Board>, index: usize) -> CpuSocket {
    board.socket(index).expect("the board has a socket for each vCPU of the class")
}

/// A vCPU emulated by the software CPU.
#[derive(Debug)]
pub(crate) struct SoftVcpu {
    cpu: Box<Cpu>,
}

impl SoftVcpu {
    pub(super) fn run(&mut self) -> Result<Exit<'_>, NoExit> {
        Ok(match self.cpu.run() {
            x86::Exit::ReadPort { port, data } => Exit::ReadPort(port, data),
            x86::Exit::WritePort { port, data } => Exit::WritePort(port, data),
            x86::Exit::ReadMemory { at, data } => Exit::ReadMemory(types::GuestAddress(at), data),
            x86::Exit::WriteMemory { at, data } => Exit::WriteMemory(types::GuestAddress(at), data),
            x86::Exit::Shutdown => Exit::Shutdown,
            x86::Exit::Stuck(x86::Stuck { rip, code, why }) => {
                Exit::Unsupported(format!("the software CPU cannot continue at {rip:#x}: {why} (code {code:02x?})"))
            }
            x86::Exit::Kicked => return Err(NoExit::Kicked),
            x86::Exit::Lost => return Err(NoExit::NoRam(std::io::Error::from_raw_os_error(libc::EFAULT))),
        })
    }

    pub(super) fn rehearse(&mut self) {
        self.cpu.rehearse();
    }

    pub(super) fn rehearse_start(&mut self) {
        self.cpu.rehearse_start();
    }

    /// The CPU itself, for sharing its code with others.
    pub(crate) fn cpu(&mut self) -> &mut Cpu {
        &mut self.cpu
    }

    pub(super) fn flag(&self) -> Flag {
        Flag::Soft(Arc::clone(self.cpu.socket().attention()))
    }

    pub(super) fn now(&self) -> Tsc {
        Tsc(self.cpu.read_msr(MSR_IA32_TSC).unwrap_or(0))
    }

    pub(super) fn clock_ns(&self) -> u64 {
        self.cpu.clock_nanoseconds()
    }

    pub(super) fn set_clock_ns(&mut self, nanoseconds: u64) {
        self.cpu.set_clock_nanoseconds(nanoseconds);
        self.notify_paused();
    }

    pub(super) fn synchronize_time(&mut self, other: &Self) {
        self.cpu.synchronize_time(&other.cpu);
    }

    pub(super) fn notify_paused(&mut self) {
        self.cpu.publish_clock(true);
    }

    pub(super) fn tsc_khz(&self) -> u32 {
        GUEST_TSC_KHZ.get()
    }

    pub(super) fn set_tsc_khz(&self, asked_khz: u32) -> Result<(), RefusedState> {
        let has_khz = self.tsc_khz();
        if asked_khz == has_khz { Ok(()) } else { Err(RefusedState::TscRate { has_khz, asked_khz }) }
    }

    /// Reads the listed MSRs, stopping at the first unknown MSR as KVM does. Returns the number of MSRs read.
    pub(super) fn read_msrs(&self, msrs: &mut Msrs) -> usize {
        let mut done = 0;
        for entry in msrs.as_mut_slice() {
            let Some(value) = self.cpu.read_msr(entry.index) else { break };
            entry.data = value;
            done += 1;
        }
        done
    }

    /// Writes the listed MSRs, stopping at the first rejected MSR as KVM does. Returns the number of MSRs written.
    pub(super) fn set_msrs(&mut self, msrs: &Msrs) -> usize {
        let takes = |entry: &&kvm_msr_entry| self.cpu.write_msr(entry.index, entry.data).is_some();
        msrs.as_slice().iter().take_while(takes).count()
    }
}
