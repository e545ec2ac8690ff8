//! The kernel's command line.

use super::{COMMAND_LINE_SIZE, GENERATION, LinuxError, virtio_windows};
use crate::class::Class;

/// Options for every host: the console is the serial port, and a reboot or panic resets through the keyboard controller, which
/// stops the machine. Expedited RCU keeps unmounting and moving processes between cgroups from waiting for timer ticks.
const ALWAYS: &str = "console=ttyS0 reboot=k panic=-1 tsc=reliable no_timer_check random.trust_cpu=on rcupdate.rcu_expedited=1";
/// Options for hosts whose KVM emulates ring 0 (docs/guide/templates.md), which disable what the emulator does not support. The
/// kernel sees the host's CPUID there regardless of KVM's table, so features are cleared by number: SMAP, POPCNT, MOVBE,
/// CMPXCHG16B, the XSAVE family, RDRAND, RDSEED, ERMS, FSRM.
const EMULATED: &str = "earlyprintk=ttyS0 highres=off lpj=1000000 mitigations=off init_on_alloc=0 noxsave nosmap nosmep nopku nopcid \
                        nofsgsbase clearcpuid=151,150,308,141,158,306,145,153,156,157,297,580";
/// On those hosts the kernel does not save AVX state, but programs still see AVX in CPUID. This variable makes glibc avoid AVX
/// in init and in all processes that inherit it.
const NO_AVX: &str =
    "GLIBC_TUNABLES=glibc.cpu.hwcaps=-AVX512F,-AVX512VL,-AVX512BW,-AVX512DQ,-AVX512CD,-AVX2,-AVX,-XSAVE,-XSAVEC";
/// On the software CPU, mapping a page costs almost as much as a page fault, so a fault maps 4 pages of a file instead of 16.
/// Processes then start in a fifth fewer instructions. Only farfork's kernel has this option.
pub const SOFTWARE_CPU_OPTIONS: &str = "memory.fault_around_bytes=16384";

/// Returns the kernel command line options that every Linux guest of this class needs on this host.
#[must_use]
pub fn base_command_line(class: Class, emulates_ring_0: bool) -> String {
    let mut line = format!("{ALWAYS} farfork.generation={GENERATION:#x}");
    if emulates_ring_0 {
        line.push(' ');
        line.push_str(EMULATED);
        line.push(' ');
        line.push_str(NO_AVX);
    }
    for (at, interrupt) in virtio_windows(class) {
        line.push_str(&format!(" virtio_mmio.device=4K@{at:#x}:{interrupt}"));
    }
    line
}

/// Validates a command line and returns it NUL-terminated.
pub(super) fn checked(line: &str) -> Result<Vec<u8>, LinuxError> {
    if line.len() >= COMMAND_LINE_SIZE {
        return Err(LinuxError::CommandLineTooLong { bytes: line.len() });
    }
    if !line.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Err(LinuxError::CommandLineBytes);
    }
    Ok([line.as_bytes(), &[0]].concat())
}
