//! Shells: VMs that are built before their image is known, so that a fork does not have to create a VM.
//!
//! A shell has done every step that does not depend on an image, in the cheapest order (`docs/decisions/0004`): VM, memory
//! slots, interrupt controller, timer, vCPUs, CPUID, one warm-up run of each vCPU. Slots come before vCPUs, because adding a
//! slot costs 7 ms once a vCPU exists. The slots' address ranges are left unmapped.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use thiserror::Error;
use types::{GuestAddress, MachineId, MemorySize, RegionKind};

use crate::class::{Class, RamLayout};
use crate::cpu::Vm;
use crate::device::Bus;
use crate::device::serial::Console;
use crate::host::Host;
use crate::image::Image;
pub use crate::machine::frame::BuildError;
use crate::machine::frame::{Frame, VcpuHooks, os_step};
use crate::machine::{Backing, ForkStages, Machine};
use crate::state::{self, RestorePhase, StateError};
use crate::sys::guest_memory::GuestMemory;
use crate::sys::slot::{Content, Piece, Slot};

/// A machine built ahead of time, still without memory and state.
#[derive(Debug)]
pub struct Shell {
    // Declared before the memory slots so that it drops first: the VM must be closed before their addresses can be reused.
    pub(crate) frame: Frame,
    slots: Vec<(RegionKind, Slot)>,
    class: Class,
}

/// Why an image could not be forked.
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum ForkError {
    #[error("the image needs {image_memory} and {image_vcpus} vCPUs; the pre-built VM has {shell_memory} and {shell_vcpus}")]
    OtherClass { image_memory: MemorySize, image_vcpus: u8, shell_memory: MemorySize, shell_vcpus: u8 },
    #[error("mapping the image's memory failed: {source}")]
    Map { source: io::Error },
    #[error("cannot fork outside a worker pool: part of the image is not in a complete layer")]
    Arriving,
    #[error("cannot register the child's memory with userfaultfd: {source}")]
    Watch { source: io::Error },
    #[error("writing the child's identity failed: {source}")]
    Identity { source: crate::GuestMemoryError },
    #[error(transparent)]
    State(#[from] StateError),
}

impl ForkError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::OtherClass { .. } => "build the shell for the class of the image (Image::class)",
            Self::Map { source } if source.raw_os_error() == Some(libc::EEXIST) => {
                "fork again with a new shell: something else was mapped into this shell's address range"
            }
            Self::Map { .. } => "raise vm.max_map_count, or kill other machines",
            Self::Arriving => "fork the image with a pool",
            Self::Watch { .. } => "give the node access to /dev/userfaultfd (farfork doctor shows how)",
            Self::Identity { .. } => "recreate the image: its identity page is outside its RAM",
            Self::State(error) => error.remedy(),
        }
    }
}

impl Shell {
    /// Builds a shell: a VM of `class` with its vCPUs and devices, but without memory or state.
    ///
    /// # Errors
    /// If the host cannot run this class or a system call fails. Nothing is left behind.
    pub fn build(host: &Host, class: Class) -> Result<Self, BuildError> {
        Self::build_with_hooks(host, class, VcpuHooks::default())
    }

    /// [`Shell::build`], with hooks for the vCPU threads (see [`VcpuHooks`]).
    pub(crate) fn build_with_hooks(host: &Host, class: Class, hooks: VcpuHooks) -> Result<Self, BuildError> {
        host.check_class(class)?;
        let ram = RamLayout::of(class.memory());
        // Declare the memory slots before the VM, so that on an error they are dropped after the VM.
        let mut slots = Vec::with_capacity(3);
        for (kind, len) in class.regions() {
            slots.push((kind, Slot::reserve(len).map_err(os_step("reserving addresses"))?));
        }
        let vm = Arc::new(Vm::build(host.maker(), &slots, class.vcpu_count())?);
        let console = Console::default();
        let bus = Arc::new(Mutex::new(Bus::new(class, &vm, &console)));
        let frame = Frame::start(host, class, ram, vm, bus, console, hooks)?;
        Ok(Self { frame, slots, class })
    }

    /// The class that the shell was built for.
    #[must_use]
    pub fn class(&self) -> Class {
        self.class
    }

    /// Returns the host address at which each region begins.
    pub(crate) fn region_starts(&self) -> Vec<u64> {
        self.slots.iter().map(|(_, slot)| slot.start().0 as u64).collect()
    }

    /// Turns the shell into a child of `image`: maps its memory, restores its state and writes the child's identity. The child
    /// is paused; [`Machine::resume`] runs it.
    ///
    /// # Errors
    /// If the image has another class, is not fully resident, or cannot be mapped or restored. The image is unaffected.
    pub fn fork(self, image: &Arc<Image>, id: MachineId) -> Result<Machine, ForkError> {
        if !image.is_plain() {
            return Err(ForkError::Arriving);
        }
        let mut machine = self.map(image, id, |_| Ok(()))?;
        let mapped = Instant::now();
        state::restore(&machine.frame.core, image.state(), None, RestorePhase::All)?;
        machine.stages.restore = mapped.elapsed();
        Ok(machine)
    }

    /// The first part of [`Shell::fork`]: maps the child's memory and writes its identity, but does not restore its state yet.
    /// `watch` is called after the memory is mapped and before any of it is touched.
    pub(crate) fn map(
        self,
        image: &Arc<Image>,
        id: MachineId,
        watch: impl FnOnce(&[(RegionKind, Slot)]) -> Result<(), ForkError>,
    ) -> Result<Machine, ForkError> {
        let class = image.class();
        if class != self.class {
            return Err(ForkError::OtherClass {
                image_memory: class.memory(),
                image_vcpus: class.vcpu_count(),
                shell_memory: self.class.memory(),
                shell_vcpus: self.class.vcpu_count(),
            });
        }
        let started = Instant::now();
        // Bindings drop in reverse order, so this order closes the VM before the slots' address ranges are freed.
        let Self { mut slots, frame, .. } = self;
        for ((_, slot), region) in slots.iter_mut().zip(image.regions()) {
            slot.map(region.pieces()).map_err(|source| ForkError::Map { source })?;
        }
        watch(&slots)?;
        let backing = Backing::Image(Arc::clone(image));
        let mut machine = Machine::new(id, frame, slots, backing, class);
        machine.set_identity_page(image.identity_page()).map_err(|source| ForkError::Identity { source })?;
        machine.stages = ForkStages { map: started.elapsed(), restore: Duration::ZERO };
        Ok(machine)
    }

    /// Turns the shell into a first parent that runs on `memfds` (see [`first_memory`](crate::memfd::first_memory)). `load`
    /// fills the memory, sets up the guest, and returns its identity page if it has one.
    ///
    /// # Errors
    /// If mapping the memory or `load` fails.
    pub(crate) fn boot<E: From<BuildError>>(
        self,
        id: MachineId,
        memfds: Vec<File>,
        load: impl FnOnce(&GuestMemory, &Frame) -> Result<Option<GuestAddress>, E>,
    ) -> Result<Machine, E> {
        // Bindings drop in reverse order, so the VM is closed before its address ranges are freed.
        let Self { mut slots, frame, class } = self;
        assert_eq!(memfds.len(), slots.len(), "a memfd for each region");
        for ((_, slot), memfd) in slots.iter_mut().zip(&memfds) {
            let whole = Piece { bytes: 0..slot.len() as u64, content: Content::Shared(std::os::fd::AsFd::as_fd(memfd)) };
            slot.map([whole]).map_err(os_step("mapping guest memory"))?;
        }
        let mut machine = Machine::new(id, frame, slots, Backing::Own(memfds), class);
        let identity_page = load(machine.memory(), &machine.frame)?;
        let written = machine.set_identity_page(identity_page);
        written.map_err(|error| BuildError::Step { step: "writing the identity", source: io::Error::other(error) })?;
        Ok(machine)
    }
}
