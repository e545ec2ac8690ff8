//! Starting a Linux kernel: an ELF `vmlinux` or a `bzImage`, with or without an initrd, by the 64-bit boot protocol.
//!
//! ```text
//! files ──load──▶ memfds: kernel, initrd, command line, boot parameters, tables          (by the node; nothing runs yet)
//!                   │
//!                   └──boot_in──▶ a shell's memory, its registers ──▶ a paused first parent    (by a worker, or in-process)
//! ```
//!
//! Sources: Documentation/x86/boot.rst and zero-page.rst of Linux; Intel MultiProcessor Specification 1.4.

mod acpi;
mod command_line;
#[cfg(all(test, feature = "testing"))]
mod compare;
mod kernel;
mod mp_tables;
mod packed;
mod params;
pub(crate) mod registers;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod testing;

use std::fs::File;
use std::io;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::{GuestAddress, MachineId, MemorySize, RegionKind};
use vm_memory::{FileOffset, GuestMemoryMmap};

use crate::class::{Class, Devices};
use crate::device::virtio::{FIRST_WINDOW, INTERRUPTS, WINDOW};
use crate::host::Host;
use crate::machine::Machine;
use crate::machine::frame::{BuildError, os_step};
use crate::shell::Shell;
use crate::sys::guest_memory::GuestMemoryError;

pub use command_line::{SOFTWARE_CPU_OPTIONS, base_command_line};

/// Start of high memory on a PC, and the lowest address for a kernel.
const HIGH_MEMORY: u64 = 1 << 20;
/// Address of the page to which a child's machine ID is written before the child runs. Linux never allocates the first 64 KiB.
/// farfork's kernel reseeds its random number generator when the ID changes (deploy/guest/edit-kernel.pl).
const GENERATION: u64 = 0x5000;
/// Addresses of the boot parameters, the command line and the random seed.
const BOOT_PARAMS: u64 = 0x7000;
const COMMAND_LINE: u64 = 0x2_0000;
/// Maximum size of an x86 kernel command line, including the NUL.
const COMMAND_LINE_SIZE: usize = 2048;
const SEED: u64 = 0x2_1000;

/// A kernel to boot, and its inputs.
#[derive(Clone, Copy, Debug)]
pub struct Kernel<'a> {
    /// `vmlinux` or `bzImage`.
    pub kernel: &'a File,
    /// An initial RAM disk, in any format that the kernel supports.
    pub initrd: Option<&'a File>,
    /// The complete kernel command line: see [`base_command_line`].
    pub command_line: &'a str,
    /// Random seed for the kernel (SETUP_RNG_SEED, Linux 6.0 and newer). Must be fresh for each boot.
    pub seed: [u8; 32],
}

/// Entry point and boot parameters of the first vCPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    pub(crate) entry: GuestAddress,
    pub(crate) boot_params: GuestAddress,
}

/// Why a kernel could not be started.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum LinuxError {
    #[error(transparent)]
    Build(#[from] BuildError),
    #[error("the kernel is neither an ELF vmlinux nor a bzImage")]
    NotAKernel,
    #[error("the kernel is not built for x86-64 ({0})")]
    OtherMachine(String),
    #[error("the kernel is corrupt or truncated: {0}")]
    Damaged(String),
    #[error("the kernel needs memory up to {end}, but a machine with {memory} can load kernels only from 1 MiB to {low_end}")]
    NoRoom { end: GuestAddress, low_end: GuestAddress, memory: MemorySize },
    #[error("the initrd ({bytes} bytes) does not fit above the kernel, which ends at {kernel_end}, in {memory}")]
    InitrdTooLarge { bytes: u64, kernel_end: GuestAddress, memory: MemorySize },
    #[error("the kernel command line is too long: {bytes} bytes, at most 2047 are allowed")]
    CommandLineTooLong { bytes: usize },
    #[error("the kernel command line contains a byte that is not printable ASCII")]
    CommandLineBytes,
    #[error("{what}: {source}")]
    Io { what: &'static str, source: io::Error },
    #[error("writing the guest's memory failed: {0}")]
    Memory(#[from] GuestMemoryError),
}

impl LinuxError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Build(error) => error.remedy(),
            Self::NotAKernel => "specify a vmlinux or bzImage; `make guest` builds one",
            Self::OtherMachine(_) => "use a kernel for x86-64; `make guest` builds one",
            Self::Damaged(_) => "copy or build the kernel again",
            Self::NoRoom { .. } | Self::InitrdTooLarge { .. } => "give the machine more memory",
            Self::CommandLineTooLong { .. } | Self::CommandLineBytes => "shorten or fix the additional kernel arguments",
            Self::Io { .. } => "check the host's kernel log (dmesg) for the cause",
            Self::Memory(_) => "give the machine more memory",
        }
    }
}

/// Loads a kernel and its boot data into `memory`, which has a memfd for each region of the class.
///
/// # Errors
/// If the kernel, initrd or command line is invalid or does not fit. The memfds may then be partly written.
pub fn load(class: Class, memory: &[File], what: &Kernel<'_>) -> Result<Start, LinuxError> {
    let command_line = command_line::checked(what.command_line)?;
    let ram = map(class, memory)?;
    let loaded = kernel::load(&ram, class.memory(), what.kernel)?;
    let initrd = what.initrd.map(|initrd| kernel::load_initrd(&ram, class.memory(), initrd, &loaded)).transpose()?;
    mp_tables::write(&ram, class.vcpu_count())?;
    acpi::write(&ram, class)?;
    params::write(&ram, class.memory(), &loaded, initrd, &command_line, &what.seed)?;
    Ok(Start { entry: loaded.entry, boot_params: GuestAddress(BOOT_PARAMS) })
}

/// Creates a paused machine that will boot the kernel that [`load`] has written to `memory`.
///
/// # Errors
/// If the VM cannot be built or its registers cannot be set.
pub fn boot(host: &Host, class: Class, id: MachineId, memory: Vec<File>, start: Start) -> Result<Machine, LinuxError> {
    boot_in(Shell::build(host, class)?, memory, id, start)
}

/// Creates zeroed memory for [`load`] and [`boot`].
///
/// # Errors
/// If a memfd cannot be created.
pub fn memory(class: Class) -> Result<Vec<File>, LinuxError> {
    Ok(crate::memfd::first_memory(class).map_err(os_step("memfd_create"))?)
}

/// Like [`boot`], but uses an existing shell (a pre-built VM).
pub(crate) fn boot_in(shell: Shell, memory: Vec<File>, id: MachineId, start: Start) -> Result<Machine, LinuxError> {
    shell.boot(id, memory, |memory, frame| {
        registers::set(&mut frame.core.vcpu(0), memory, start)?;
        Ok(Some(GuestAddress(GENERATION)))
    })
}

/// Maps the RAM of a class from its memfds.
fn map(class: Class, memory: &[File]) -> Result<GuestMemoryMmap, LinuxError> {
    let failed = |source| LinuxError::Io { what: "mapping the guest's memory", source };
    let mut ranges = Vec::with_capacity(2);
    for ((kind, bytes), memfd) in class.regions().into_iter().zip(memory) {
        if let RegionKind::Ram(start) = kind {
            let len = usize::try_from(bytes).expect("64-bit host");
            let file = FileOffset::new(memfd.try_clone().map_err(failed)?, 0);
            ranges.push((vm_memory::GuestAddress(start.0), len, Some(file)));
        }
    }
    GuestMemoryMmap::from_ranges_with_files(ranges).map_err(|error| failed(io::Error::other(error)))
}

/// Returns the register address and interrupt line of each virtio device of a class.
fn virtio_windows(class: Class) -> impl Iterator<Item = (u64, u32)> {
    let there = match class.devices() {
        Devices::None => [false; 7],
        Devices::Linux { disk, network, balloon, volumes } => [true, true, true, disk.is_some(), network, balloon, volumes],
    };
    let windows = (0..).map(|window| FIRST_WINDOW + window * WINDOW).zip(INTERRUPTS);
    windows.zip(there).filter_map(|(window, is_there)| is_there.then_some(window))
}

/// Returns the end of the RAM region that starts at address 0.
fn low_end(memory: MemorySize) -> u64 {
    let low = crate::class::RamLayout::of(memory).regions().next();
    low.map_or(0, |(_, bytes)| bytes)
}

fn outside(error: vm_memory::GuestMemoryError) -> LinuxError {
    LinuxError::Io { what: "writing the guest's memory", source: io::Error::other(error) }
}
