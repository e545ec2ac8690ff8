//! Register and device state, captured from a paused machine and restored into a shell (a pre-built VM).

mod forms;
mod restore;
pub(crate) mod translation;

use std::sync::Arc;
use std::time::Duration;

use kvm_bindings::{
    KVM_IRQCHIP_IOAPIC, KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, Msrs, kvm_debugregs, kvm_irqchip, kvm_lapic_state,
    kvm_mp_state, kvm_msr_entry, kvm_pit_state2, kvm_regs, kvm_sregs, kvm_vcpu_events, kvm_xcrs, kvm_xsave,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::volume::Layout;

use crate::class::Devices;
use crate::cpu::{CallError, GuestCpu, RefusedState, Vcpu, Vm};
use crate::device::{BadDeviceState, Bus, SavedDevice};
use forms::{lapic_as_words, xcrs_as_list, xsave_as_bytes};
pub(crate) use restore::{RestorePhase, restore};
use translation::Translation;

/// The parts of a machine whose state a freeze captures and a fork restores.
#[derive(Clone, Debug)]
pub(crate) struct Core {
    pub(crate) vcpus: Vec<Arc<Mutex<Vcpu>>>,
    pub(crate) vm: Arc<Vm>,
    pub(crate) bus: Arc<Mutex<Bus>>,
    /// The CPU that the guest sees.
    pub(crate) cpu: Arc<GuestCpu>,
}

impl Core {
    /// Locks a vCPU. Its thread holds the lock while the guest runs, so callers must have paused it.
    pub(crate) fn vcpu(&self, index: usize) -> parking_lot::MutexGuard<'_, Vcpu> {
        self.vcpus[index].lock()
    }

    /// Gives all vCPUs the time of the first.
    pub(crate) fn synchronize_time(&self) {
        (1..self.vcpus.len()).for_each(|index| self.vcpu(index).synchronize_time(&self.vcpu(0)));
    }

    /// Makes KVM preallocate its page table structures, which a vCPU's first entry into the guest would otherwise wait for.
    pub(crate) fn preallocate_page_tables(&self) {
        for index in 0..self.vcpus.len() {
            self.vcpu(index).pre_fault(types::GuestAddress(0), types::PAGE_SIZE);
        }
    }
}

/// The format versions that [`MachineState::encode`] writes. The second is the first followed by the machine's mounts. The
/// third has their whole layout instead, and is used only if that has gaps. The fourth is the third followed by restrictions.
const VERSION: u16 = 1;
const VERSION_WITH_VOLUMES: u16 = 2;
const VERSION_WITH_LAYOUT: u16 = 3;
const VERSION_WITH_RESTRICTIONS: u16 = 4;
/// Maximum size of an image's restrictions in bytes.
pub const RESTRICTIONS_SIZE_MAX: usize = 6 << 10;
pub(crate) const MSR_IA32_TSC: u32 = 0x10;
const MSR_IA32_TSC_DEADLINE: u32 = 0x6E0;

/// The complete state of a machine except its memory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MachineState {
    pub(crate) tsc_khz: u32,
    pub(crate) vcpus: Vec<VcpuState>,
    pit: kvm_pit_state2,
    /// The guest's clock in nanoseconds. Every child continues from this value, however old the image is.
    clock_ns: u64,
    irqchips: Vec<kvm_irqchip>,
    devices: Vec<SavedDevice>,
    /// The volumes. The node sets them, not the worker.
    #[serde(skip)]
    pub(crate) volumes: Layout,
    /// The restrictions that children inherit. Only the node sets and interprets them.
    #[serde(skip)]
    pub(crate) restrictions: Vec<u8>,
}

/// The state of one vCPU.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct VcpuState {
    mp_state: kvm_mp_state,
    pub(crate) regs: kvm_regs,
    sregs: kvm_sregs,
    /// The XSAVE area without trailing zeros.
    xsave: Vec<u8>,
    /// Extended control registers: number and value.
    xcrs: Vec<(u32, u64)>,
    debug_regs: kvm_debugregs,
    /// The local APIC's registers. In the APIC page, each occupies the start of a 16-byte row.
    lapic: Vec<u32>,
    pub(crate) msrs: Vec<(u32, u64)>,
    events: kvm_vcpu_events,
}

impl VcpuState {
    /// Returns the vCPU's address translation mode.
    pub(crate) fn translation(&self) -> Translation {
        Translation::of(self.sregs.cr0, self.sregs.cr3, self.sregs.cr4, self.sregs.efer)
    }

    /// Returns the linear addresses of the next instruction, the stack, the GDT, the IDT and the TSS.
    pub(crate) fn first_addresses(&self) -> [u64; 5] {
        let sregs = &self.sregs;
        [self.regs.rip, self.regs.rsp, sregs.gdt.base, sregs.idt.base, sregs.tr.base]
    }
}

impl VcpuState {
    /// Whether the guest has enabled kvmclock (bit 0 of either MSR).
    fn has_kvmclock(&self) -> bool {
        self.msrs.iter().any(|(index, value)| CLOCK_MSRS.contains(index) && value & 1 == 1)
    }
}

/// MSR_KVM_SYSTEM_TIME and its newer number.
const CLOCK_MSRS: [u32; 2] = [0x12, 0x4B56_4D01];

/// Sizes of the kernel's structures. A state from a build with other sizes is refused, since deserializing it would silently
/// pad or truncate the structures.
type Sizes = [usize; 10];

const SIZES: Sizes = [
    size_of::<kvm_mp_state>(),
    size_of::<kvm_regs>(),
    size_of::<kvm_sregs>(),
    size_of::<kvm_xcrs>(),
    size_of::<kvm_debugregs>(),
    size_of::<kvm_lapic_state>(),
    size_of::<kvm_vcpu_events>(),
    size_of::<kvm_pit_state2>(),
    size_of::<kvm_irqchip>(),
    size_of::<kvm_xsave>(),
];

/// Why state could not be captured, read or restored.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum StateError {
    #[error("{call} failed: {source}")]
    Kvm { call: &'static str, source: std::io::Error },
    #[error(transparent)]
    Refused(RefusedState),
    #[error("{call} processed only {done} of {asked} MSRs and stopped at MSR {stopped_at:#x}")]
    Msrs { call: &'static str, done: usize, asked: usize, stopped_at: u32 },
    #[error("the saved state has {state} vCPUs; the machine to restore it into has {machine}")]
    VcpuCount { state: usize, machine: usize },
    #[error("the machine state has version {version}; this farfork reads versions 1 to 4")]
    UnknownVersion { version: u16 },
    #[error("the machine state was written by a build with different KVM structure sizes")]
    ForeignLayout,
    #[error("cannot decode the machine state ({source})")]
    Malformed { source: postcard::DeserializerError<postcard::UnexpectedEnd, !> },
    #[error("the machine state has {bytes} trailing bytes")]
    TrailingBytes { bytes: usize },
    #[error("the machine state's {what} is out of range")]
    OutOfRange { what: &'static str },
    #[error(transparent)]
    Device(#[from] BadDeviceState),
}

impl From<CallError> for StateError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Kvm { call, source } => Self::Kvm { call, source },
            CallError::Refused(refused) => Self::Refused(refused),
        }
    }
}

impl StateError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Kvm { .. } | Self::Msrs { .. } => {
                "use the kernel and CPU that the image was created on, or recreate the image on this host"
            }
            Self::Refused(_) => "fork the image on a host with the CPU that it was created on",
            Self::VcpuCount { .. } => "build the shell for the class of the image (Image::class)",
            Self::UnknownVersion { .. } | Self::ForeignLayout => {
                "use the farfork version that created the image, or recreate the image with this version"
            }
            Self::Malformed { .. } | Self::TrailingBytes { .. } | Self::OutOfRange { .. } | Self::Device(_) => {
                "recreate the image"
            }
        }
    }
}

impl MachineState {
    /// Encodes the state for a manifest.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let encoded = match self.version() {
            VERSION => postcard::to_vec(&(VERSION, SIZES, self)),
            VERSION_WITH_VOLUMES => postcard::to_vec(&(VERSION_WITH_VOLUMES, SIZES, self, &self.volumes.mounts)),
            VERSION_WITH_LAYOUT => postcard::to_vec(&(VERSION_WITH_LAYOUT, SIZES, self, &self.volumes)),
            version => postcard::to_vec(&(version, SIZES, self, &self.volumes, &self.restrictions)),
        };
        encoded.expect("plain data")
    }

    /// Returns the lowest version that can hold the state. The content must determine it, because it is part of an image's digest.
    fn version(&self) -> u16 {
        if !self.restrictions.is_empty() {
            VERSION_WITH_RESTRICTIONS
        } else if self.volumes == Layout::default() {
            VERSION
        } else if self.volumes == Layout::packed(self.volumes.mounts.clone()) {
            VERSION_WITH_VOLUMES
        } else {
            VERSION_WITH_LAYOUT
        }
    }

    /// Decodes and validates the state in a manifest. The bytes are untrusted.
    ///
    /// # Errors
    /// If the bytes are malformed, have an unknown version or layout, or exceed a limit.
    pub fn decode(bytes: &[u8]) -> Result<Self, StateError> {
        let malformed = |source| StateError::Malformed { source };
        let (version, rest) = postcard::take_from_bytes::<u16>(bytes).map_err(malformed)?;
        if !(VERSION..=VERSION_WITH_RESTRICTIONS).contains(&version) {
            return Err(StateError::UnknownVersion { version });
        }
        let (sizes, rest) = postcard::take_from_bytes::<Sizes>(rest).map_err(malformed)?;
        if sizes != SIZES {
            return Err(StateError::ForeignLayout);
        }
        let (mut state, mut rest) = postcard::take_from_bytes::<Self>(rest).map_err(malformed)?;
        if version == VERSION_WITH_VOLUMES {
            let mounts;
            (mounts, rest) = postcard::take_from_bytes(rest).map_err(malformed)?;
            state.volumes = Layout::packed(mounts);
        } else if version >= VERSION_WITH_LAYOUT {
            (state.volumes, rest) = postcard::take_from_bytes(rest).map_err(malformed)?;
        }
        if version == VERSION_WITH_RESTRICTIONS {
            (state.restrictions, rest) = postcard::take_from_bytes(rest).map_err(malformed)?;
        }
        if state.restrictions.len() > RESTRICTIONS_SIZE_MAX {
            return Err(StateError::OutOfRange { what: "list of restrictions" });
        }
        // A state has only one encoding, since images are known by their digests.
        if !state.volumes.is_valid() || version != state.version() {
            return Err(StateError::OutOfRange { what: "list of volumes" });
        }
        if !rest.is_empty() {
            return Err(StateError::TrailingBytes { bytes: rest.len() });
        }
        state.check()?;
        Ok(state)
    }

    /// Sets the clocks forward. Timers that expire meanwhile fire as soon as the state is restored.
    pub(crate) fn advance(&mut self, time: Duration) {
        let cycles = time.as_nanos() * u128::from(self.tsc_khz) / 1_000_000;
        self.clock_ns = self.clock_ns.wrapping_add(u64::try_from(time.as_nanos()).unwrap_or(0));

        for vcpu in &mut self.vcpus {
            for (_, tsc) in vcpu.msrs.iter_mut().filter(|(index, _)| *index == MSR_IA32_TSC) {
                *tsc = tsc.wrapping_add(u64::try_from(cycles).unwrap_or(0));
            }

            // A timer that counts down instead of comparing the TSC expires at once. Linux then sets it again.
            let count = &mut vcpu.lapic[LAPIC_CURRENT_COUNT];
            *count = (*count).min(1);
        }
    }

    /// Returns the device set that the saved device states imply. `disk` is the size of the image's disk, if any.
    pub(crate) fn devices(&self, disk: Option<types::DiskSize>) -> Devices {
        crate::device::devices_of(&self.devices, disk)
    }

    /// The MSRs of the first vCPU. All vCPUs have the same set of MSRs.
    pub(crate) fn msrs(&self) -> &[(u32, u64)] {
        self.vcpus.first().map_or(&[], |vcpu| &vcpu.msrs)
    }

    /// Number of vCPUs.
    #[must_use]
    pub fn vcpu_count(&self) -> usize {
        self.vcpus.len()
    }

    /// Lists the differences between two states, ignoring timestamps and running counters, which a fork does not preserve.
    #[cfg(feature = "testing")]
    pub(crate) fn differences(&self, other: &Self) -> Vec<String> {
        let mut found = Vec::new();
        if self.vcpus.len() != other.vcpus.len() || self.irqchips.len() != other.irqchips.len() {
            found.push("number of vCPUs or interrupt controllers".to_owned());
        }
        for (index, (a, b)) in self.vcpus.iter().zip(&other.vcpus).enumerate() {
            let same = [
                ("MP_STATE", a.mp_state == b.mp_state),
                ("REGS", a.regs == b.regs),
                ("SREGS", a.sregs == b.sregs),
                ("XSAVE", a.xsave == b.xsave),
                ("XCRS", a.xcrs == b.xcrs),
                ("DEBUGREGS", a.debug_regs == b.debug_regs),
                ("LAPIC", lapic_but_timer(&a.lapic) == lapic_but_timer(&b.lapic)),
                ("VCPU_EVENTS", a.events == b.events),
                ("number of MSRs", a.msrs.len() == b.msrs.len()),
            ];
            found.extend(same.iter().filter(|(_, same)| !same).map(|(what, _)| format!("vCPU {index}: {what}")));
            let msrs = a.msrs.iter().zip(&b.msrs).filter(|(a, b)| a != b && !RUNNING_MSRS.contains(&a.0));
            found.extend(msrs.map(|(a, b)| format!("vCPU {index}: MSR {:#x} is {:#x}, was {:#x}", a.0, a.1, b.1)));
        }
        let bytes = |chip: &kvm_irqchip| postcard::to_vec(chip).expect("plain data");
        let chips = self.irqchips.iter().zip(&other.irqchips).filter(|(a, b)| bytes(a) != bytes(b));
        found.extend(chips.map(|(chip, _)| format!("interrupt controller {}", chip.chip_id)));
        // Ignore the time at which each PIT channel's count was loaded, which a fork does not preserve.
        let pit = |state: &Self| state.pit.channels.map(|channel| (channel.count, channel.mode, channel.gate, channel.bcd));
        if pit(self) != pit(other) {
            found.push("PIT".to_owned());
        }
        if self.devices != other.devices {
            found.push("devices".to_owned());
        }
        found
    }

    fn check(&self) -> Result<(), StateError> {
        let chips: Vec<u32> = self.irqchips.iter().map(|chip| chip.chip_id).collect();
        if chips != IRQCHIPS {
            return Err(StateError::OutOfRange { what: "list of interrupt controllers" });
        }
        let is_too_long = |device: &SavedDevice| device.name.len() + device.state.len() > DEVICE_SIZE_MAX;
        if self.devices.len() > DEVICES_MAX || self.devices.iter().any(is_too_long) {
            return Err(StateError::OutOfRange { what: "list of devices" });
        }
        for vcpu in &self.vcpus {
            if vcpu.xsave.len() > XSAVE_SIZE {
                return Err(StateError::OutOfRange { what: "XSAVE area" });
            }
            if vcpu.xcrs.len() > XCRS_MAX {
                return Err(StateError::OutOfRange { what: "number of extended control registers" });
            }
            if vcpu.lapic.len() != LAPIC_REGISTERS {
                return Err(StateError::OutOfRange { what: "number of APIC registers" });
            }
            if vcpu.msrs.len() > MSRS_MAX {
                return Err(StateError::OutOfRange { what: "number of MSRs" });
            }
        }
        Ok(())
    }
}

/// MSRs that change with time: the TSC, its deadline, IA32_MPERF, IA32_APERF, and KVM's Hyper-V clocks.
#[cfg(feature = "testing")]
const RUNNING_MSRS: [u32; 6] = [MSR_IA32_TSC, MSR_IA32_TSC_DEADLINE, 0xE7, 0xE8, 0x4000_0010, 0x4000_0020];

/// Returns the local APIC's registers without the timer's current count (offset 0x390).
#[cfg(feature = "testing")]
fn lapic_but_timer(words: &[u32]) -> Vec<u32> {
    let mut words = words.to_vec();
    words[LAPIC_CURRENT_COUNT] = 0;
    words
}

/// Interrupt controllers in restore order: the PICs must be restored before the IOAPIC delivers a pending interrupt.
const IRQCHIPS: [u32; 3] = [KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, KVM_IRQCHIP_IOAPIC];
const XSAVE_SIZE: usize = 4096;
const DEVICES_MAX: usize = 32;
const DEVICE_SIZE_MAX: usize = 2048;
const MSRS_MAX: usize = 1024;
const XCRS_MAX: usize = 16;
const LAPIC_REGISTERS: usize = 64;
const LAPIC_CURRENT_COUNT: usize = 0x39;

/// Reads the state of a paused machine.
pub(crate) fn capture(core: &Core) -> Result<MachineState, StateError> {
    let vcpus: Result<Vec<_>, _> = (0..core.vcpus.len()).map(|index| capture_vcpu(&core.cpu, &core.vcpu(index))).collect();
    let irqchips: Result<Vec<_>, _> = IRQCHIPS.iter().map(|chip_id| core.vm.irqchip(*chip_id)).collect();
    Ok(MachineState {
        volumes: Layout::default(),
        restrictions: Vec::new(),
        tsc_khz: core.cpu.profile.tsc_khz,
        vcpus: vcpus?,
        pit: core.vm.pit()?,
        clock_ns: core.vm.clock_ns(&core.vcpu(0))?,
        irqchips: irqchips?,
        devices: core.bus.lock().save(),
    })
}

fn capture_vcpu(cpu: &GuestCpu, vcpu: &Vcpu) -> Result<VcpuState, StateError> {
    // Read MP_STATE first: that makes KVM accept pending INIT and SIPI signals, which changes the other registers.
    let mp_state = vcpu.mp_state()?;
    let xsave = vcpu.xsave()?;
    let mut msrs = get_msrs(vcpu, &cpu.msrs)?;
    let tsc = msrs.iter().find(|(index, _)| *index == MSR_IA32_TSC).map_or(0, |(_, value)| *value);
    for (index, value) in &mut msrs {
        // KVM clears the TSC deadline once the timer has fired, even if the interrupt is not delivered yet. Restoring zero
        // would lose that interrupt, so save a deadline of now, which fires at once. KVM ignores it outside TSC deadline mode.
        if *index == MSR_IA32_TSC_DEADLINE && *value == 0 {
            *value = tsc;
        }
    }
    Ok(VcpuState {
        mp_state,
        regs: vcpu.regs()?,
        sregs: vcpu.sregs()?,
        xsave: xsave_as_bytes(&xsave),
        xcrs: xcrs_as_list(&vcpu.xcrs()?),
        debug_regs: vcpu.debug_regs()?,
        lapic: lapic_as_words(&vcpu.lapic()?)?,
        msrs,
        // Read the events last, since that moves an in-flight interrupt into a restorable state.
        events: vcpu.events()?,
    })
}

fn get_msrs(vcpu: &Vcpu, indexes: &[u32]) -> Result<Vec<(u32, u64)>, StateError> {
    let entries: Vec<_> = indexes.iter().map(|index| kvm_msr_entry { index: *index, ..Default::default() }).collect();
    let mut msrs = Msrs::from_entries(&entries).map_err(|_| StateError::OutOfRange { what: "number of MSRs" })?;
    let done = vcpu.read_msrs(&mut msrs)?;
    all_msrs("KVM_GET_MSRS", done, &entries)?;
    Ok(msrs.as_slice().iter().map(|entry| (entry.index, entry.data)).collect())
}

/// Checks that all MSRs were processed. KVM stops at the first MSR that it rejects, and returns a count instead of an error.
fn all_msrs(call: &'static str, done: usize, entries: &[kvm_msr_entry]) -> Result<(), StateError> {
    match entries.get(done) {
        None => Ok(()),
        Some(entry) => Err(StateError::Msrs { call, done, asked: entries.len(), stopped_at: entry.index }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use types::manifest::{HEAD_SIZE_MAX, SMALL_HEAD_SIZE_MAX, SMALL_HEAD_VCPUS_MAX};

    #[test]
    fn the_largest_state_fits_a_manifest_head() {
        assert!(largest_head_len(SMALL_HEAD_VCPUS_MAX, 32) <= SMALL_HEAD_SIZE_MAX);
        assert!(largest_head_len(crate::class::Class::VCPUS_MAX, 32 + 256) <= HEAD_SIZE_MAX);
    }

    /// Each vCPU has all AVX-512 registers and 64 MSRs in use. The head also has the digests of `gib` GiB, and two regions of 512
    /// runs.
    fn largest_head_len(vcpus: u8, gib: usize) -> usize {
        let vcpu = VcpuState {
            mp_state: kvm_mp_state::default(),
            regs: kvm_regs::default(),
            sregs: kvm_sregs::default(),
            xsave: vec![u8::MAX; 2688],
            xcrs: vec![(0, u64::MAX); 2],
            debug_regs: kvm_debugregs::default(),
            lapic: vec![u32::MAX; LAPIC_REGISTERS],
            msrs: vec![(u32::MAX, u64::MAX); 64],
            events: kvm_vcpu_events::default(),
        };
        let state = MachineState {
            volumes: Layout::default(),
            restrictions: Vec::new(),
            tsc_khz: u32::MAX,
            vcpus: vec![vcpu; usize::from(vcpus)],
            pit: kvm_pit_state2::default(),
            clock_ns: u64::MAX,
            irqchips: IRQCHIPS.map(|chip_id| kvm_irqchip { chip_id, ..Default::default() }).to_vec(),
            devices: vec![SavedDevice { name: "serial".into(), state: vec![0; 256] }],
        };
        let encoded = state.encode();
        MachineState::decode(&encoded).unwrap();
        let digests = gib * 16 * 32;
        let runs = 2 * 512 * 5;
        // Assume 80 CPUID entries with four large values each. Real hosts have about 60, and most of those are half zeros.
        let cpuid = 80 * (7 + 4 * 5);
        let rest = 64 * 32 + cpuid + 512;
        assert!(encoded.len() + runs + 1024 <= crate::worker::protocol::MESSAGE_SIZE_MAX, "{} bytes of state", encoded.len());
        encoded.len() + digests + runs + rest
    }
}
