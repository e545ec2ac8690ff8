//! The kernel's command line.

use super::{COMMAND_LINE_SIZE, GENERATION, LinuxError, virtio_windows};
use crate::class::Class;

/// Options for every host: the console is the serial port, and a reboot or panic resets through the keyboard controller, which
/// stops the machine. Expedited RCU keeps unmounting and moving processes between cgroups from waiting for timer ticks.
/// Proactive compaction would wake an idle guest twice a second, and write pages that it shares. The per-CPU lists of free pages
/// would grow to an eighth of the memory, which the guest neither gives back nor reuses in order. All programs run in a cgroup,
/// and charging the kernel's own memory to it would make starting a process a tenth slower.
const ALWAYS: &str = "console=ttyS0 reboot=k panic=-1 tsc=reliable no_timer_check random.trust_cpu=on rcupdate.rcu_expedited=1 \
                      sysctl.vm.compaction_proactiveness=0 sysctl.vm.percpu_pagelist_high_fraction=128 \
                      cgroup.memory=nokmem,nosocket";
/// Options for hosts whose KVM emulates ring 0 (docs/guide/templates.md), which disable what the emulator does not support. The
/// kernel sees the host's CPUID there regardless of KVM's table, so features are cleared by number: SMAP, POPCNT, MOVBE,
/// CMPXCHG16B, the XSAVE family, RDRAND, RDSEED, ERMS, FSRM.
const EMULATED: &str = "earlyprintk=ttyS0 highres=off lpj=1000000 mitigations=off init_on_alloc=0 noxsave nosmap nosmep nopku nopcid \
                        nofsgsbase clearcpuid=151,150,308,141,158,306,145,153,156,157,297,580";
/// On those hosts the kernel does not save AVX state, but programs still see AVX in CPUID. This variable makes glibc avoid AVX
/// in init and in all processes that inherit it. glibc chooses its `memcpy` by the last flag alone, which the others do not clear.
const NO_AVX: &str = "GLIBC_TUNABLES=glibc.cpu.hwcaps=-AVX512F,-AVX512VL,-AVX512BW,-AVX512DQ,-AVX512CD,-AVX2,-AVX,-XSAVE,-XSAVEC,\
                      -AVX_Fast_Unaligned_Load";
/// On the software CPU, mapping a page costs almost as much as a page fault, so a fault maps 4 pages of a file instead of 16.
/// Processes then start in a fifth fewer instructions. Only farfork's kernel has this option. The kernel's CPU mitigations are
/// off, since the VM is the boundary (docs/security.md). Further CPUs start one at a time, because the software CPU runs their
/// trampoline in one piece and cannot wait there for the lock that another holds.
pub const SOFTWARE_CPU_OPTIONS: &str = "memory.fault_around_bytes=16384 mitigations=off cpuhp.parallel=0";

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

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Prints the functions of glibc that run AVX code. Such code ends by clearing the upper halves of all vector registers.
    const PROGRAM: &str = r#"
        #include <stdio.h>
        #include <string.h>
        #include <wchar.h>
        #define CHECK(call) { \
            unsigned long register_14[4]; \
            __asm__ volatile("vpcmpeqd %%ymm14, %%ymm14, %%ymm14" ::: "memory"); \
            result = (long)call; \
            __asm__ volatile("vmovdqu %%ymm14, %0" : "=m"(register_14)); \
            if (!register_14[3]) puts(#call); \
        }
        static char a[512], b[512];
        static wchar_t wide[512];
        static volatile long result;
        int main(void) {
            CHECK(memset(a, 1, 200)) CHECK(memcpy(b, a, 200)) CHECK(memmove(b + 1, b, 200)) CHECK(memcmp(a, b, 200))
            CHECK(memchr(a, 0, 300)) CHECK(strlen(a)) CHECK(strcpy(b, a)) CHECK(strcat(b, a)) CHECK(strcmp(a, b))
            CHECK(strncmp(a, b, 200)) CHECK(strchr(a, 2)) CHECK(strrchr(a, 2)) CHECK(wmemset(wide, 1, 200)) CHECK(wcslen(wide))
        }"#;

    #[test]
    fn glibc_uses_no_avx_where_the_kernel_does_not_save_it() {
        if !std::arch::is_x86_feature_detected!("avx2") {
            return println!("SKIPPED: this host's CPU has no AVX2");
        }
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("check.c"), PROGRAM).unwrap();
        let flags = ["-fno-builtin", "-Wl,-z,now", "check.c", "-o", "check"];
        assert!(Command::new("cc").args(flags).current_dir(directory.path()).status().unwrap().success());
        let functions_with_avx = |variable: &str| {
            let output = Command::new(directory.path().join("check")).envs(variable.split_once('=')).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        assert_eq!(functions_with_avx(NO_AVX), "");
        // The variants for AVX-512 and for transactional memory clear no registers.
        assert!(functions_with_avx("GLIBC_TUNABLES=glibc.cpu.hwcaps=-AVX512F,-AVX512VL,-AVX512BW,-RTM").contains("strlen"));
    }
}
