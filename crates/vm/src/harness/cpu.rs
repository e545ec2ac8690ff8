//! Chooses the CPU backend for test guests, and records which tests require real KVM. `.config/needs-kvm` lists those tests,
//! and `make test` skips them on hosts without KVM. `cargo xtask test` compares that list with the record.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use types::CpuProfile;
use types::profile::CpuidEntry;

use crate::cpu::given;
use crate::host::EMULATES_RING_0;
use crate::{Backend, Host};

/// Returns the backend named by `FARFORK_TEST_CPU`, else KVM if it is available, else the software CPU.
///
/// # Panics
/// If `FARFORK_TEST_CPU` is neither `kvm` nor `soft`.
#[must_use]
pub fn backend() -> Backend {
    match std::env::var("FARFORK_TEST_CPU").as_deref() {
        Err(_) if Host::open_for(Backend::Kvm).is_ok() => Backend::Kvm,
        Err(_) | Ok("soft") => Backend::Soft,
        Ok("kvm") => Backend::Kvm,
        Ok(other) => panic!("invalid FARFORK_TEST_CPU {other:?}: expected kvm or soft"),
    }
}

/// Like [`backend`], for Linux guests. Avoids a KVM that emulates guest kernels, where a boot takes a minute.
///
/// # Panics
/// As [`backend`].
#[must_use]
pub fn backend_of_kernels() -> Backend {
    let is_emulated = Path::new(EMULATES_RING_0).exists();
    if is_emulated && std::env::var_os("FARFORK_TEST_CPU").is_none() { Backend::Soft } else { backend() }
}

/// Returns this host's CPU description with `change` applied to its CPUID table, to simulate an image from another host.
#[must_use]
pub fn other_cpu(host: &Host, change: impl FnOnce(&mut Vec<CpuidEntry>)) -> (CpuProfile, Vec<CpuidEntry>) {
    given::modified_cpu(&host.facts.cpu, change)
}

/// Records that the current test requires real KVM. Each such test must call this before it opens KVM.
///
/// # Panics
/// If the log cannot be written.
pub fn needs_kvm() {
    let variable = std::env::var;
    // Only nextest provides the test's name.
    if let (Ok(log), Ok(binary), Ok(test)) =
        (variable("FARFORK_ASKED_FOR_KVM"), variable("NEXTEST_BINARY_ID"), variable("NEXTEST_TEST_NAME"))
    {
        let log = File::options().append(true).open(log);
        // Append the line in a single write, so that it does not interleave with lines from concurrent tests.
        log.and_then(|mut log| log.write_all(format!("{binary} {test}\n").as_bytes()))
            .expect("cannot append to the log of tests that need KVM");
    }
}
