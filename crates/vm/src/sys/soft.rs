//! Unsafe code for the software CPU: guest memory by address, faults in the guest's accesses, the host's time stamp counter.

use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use kvm_bindings::{kvm_ioapic_state, kvm_irqchip, kvm_pic_state};
use rustix::fs::SealFlags;
use types::RegionKind;
use x86::{Cpu, Ram, SHARED_CODE_FILE_LEN};

use super::slot::Slot;

/// Returns the software CPU's view of the slots that hold RAM. The slots need not be mapped yet.
///
/// The caller keeps `slots` until the software CPUs are dropped (`Machine` and `Shell` by the order of their fields). They run
/// guest code only once the slots are mapped; until then they are kicked, and touch nothing.
pub(crate) fn ram_of(slots: &[(RegionKind, Slot)]) -> Ram {
    let regions = slots.iter().filter_map(|(kind, slot)| match kind {
        RegionKind::Ram(start) => Some((start.0, slot.len() as u64, slot.start().0)),
        RegionKind::Disk(_) => None,
    });
    // SAFETY: the slots own these addresses, hold guest memory or nothing, and outlive the CPUs, as required above; all other
    // code uses volatile access (`guest_memory`).
    unsafe { Ram::new(regions) }
}

/// Makes a CPU use the shared code that the node has sent to this worker, unless it is from a worker of another zygote.
pub(crate) fn use_shared_code(cpu: &mut Cpu, memfd: &File) -> io::Result<()> {
    let is_sealed = rustix::fs::fcntl_get_seals(memfd)?.contains(SealFlags::SHRINK | SealFlags::WRITE);
    if !is_sealed || memfd.metadata()?.len() != SHARED_CODE_FILE_LEN as u64 {
        return Err(io::Error::other("shared code must be a sealed memfd"));
    }
    // SAFETY: the seals keep the file as it is. The node sends only what a worker without a guest has written (`pool::code`),
    // or a checked copy of that from this same program (`pool::code_file`).
    unsafe { cpu.use_shared_code(memfd) }.map(drop)
}

/// Installs a handler that reports faults in the software CPU's guest memory accesses to that CPU. Any other fault still kills
/// the process: the handler is reset when it runs, and the access is retried.
pub(crate) fn expect_faults() {
    for signal in [libc::SIGSEGV, libc::SIGBUS] {
        // SAFETY: all zeros are a valid value of this C structure.
        let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
        action.sa_sigaction = fault as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_RESETHAND;
        // SAFETY: the handler has the SA_SIGINFO signature and is async-signal-safe.
        let installed = unsafe { libc::sigaction(signal, &raw const action, std::ptr::null_mut()) };
        assert_eq!(installed, 0, "the handler of a fault can be changed");
    }
}

extern "C" fn fault(_: libc::c_int, _: *mut libc::siginfo_t, context: *mut libc::c_void) {
    // SAFETY: this handler is installed with SA_SIGINFO, and `context` is its third argument. SIGSEGV is passed on as SIGBUS,
    // since both mean that the page is unavailable.
    unsafe { x86::leave_wait(libc::SIGBUS, context) };
}

/// The rate of this host's time stamp counter in kHz, measured against its clock.
pub(crate) fn host_tsc_khz() -> u32 {
    let (from, since) = counter_and_clock();
    std::thread::sleep(Duration::from_millis(20));
    let (to, until) = counter_and_clock();
    let nanoseconds = until.duration_since(since).as_nanos().max(1);
    u32::try_from(u128::from(to - from) * 1_000_000 / nanoseconds).unwrap_or(u32::MAX).max(1)
}

/// Reads the TSC and the clock as close together as possible, taking the best of several tries.
fn counter_and_clock() -> (u64, Instant) {
    let once = || {
        let before = counter();
        let clock = Instant::now();
        let after = counter();
        (after - before, (before + (after - before) / 2, clock))
    };
    (0..16).map(|_| once()).min_by_key(|(took, _)| *took).expect("16 tries").1
}

fn counter() -> u64 {
    // SAFETY: every x86-64 CPU has this instruction.
    unsafe { std::arch::x86_64::_rdtsc() }
}

/// Returns the state of an interrupt controller whose chip ID is that of a PIC.
pub(crate) fn pic_of(chip: &kvm_irqchip) -> kvm_pic_state {
    // SAFETY: the member consists of integers, so any bytes are valid, and the whole union is initialised.
    unsafe { chip.chip.pic }
}

/// Returns the state of an interrupt controller whose chip ID is that of the IOAPIC.
pub(crate) fn ioapic_of(chip: &kvm_irqchip) -> kvm_ioapic_state {
    // SAFETY: the union is fully initialised, and any bytes are valid for its `ioapic` member, which consists of integers.
    unsafe { chip.chip.ioapic }
}

/// Returns the IOAPIC's redirection table entries as integers.
pub(crate) fn entries_of(ioapic: &kvm_ioapic_state) -> [u64; 24] {
    // SAFETY: each entry is a fully initialised union, and any bytes are a valid `u64`.
    ioapic.redirtbl.map(|entry| unsafe { entry.bits })
}
