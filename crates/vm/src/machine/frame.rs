//! The frame of a machine: VM, vCPUs and their threads, devices. Everything but memory and state.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use thiserror::Error;

use super::monitor::{Monitor, Observer};
use super::vcpu::{self, VcpuThread};
use crate::class::{Class, CpuModel, RamLayout};
use crate::cpu::{CallError, Vm, topology};
use crate::device::Bus;
use crate::device::serial::Console;
use crate::host::{Host, HostError};
use crate::state::Core;

/// The part of a machine that does not depend on an image: VM, vCPUs and their threads, devices.
#[derive(Debug)]
pub(crate) struct Frame {
    threads: Vec<JoinHandle<()>>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) core: Core,
    pub(crate) console: Console,
}

/// Hooks for a machine's vCPU threads.
#[derive(Clone, Default)]
pub(crate) struct VcpuHooks {
    /// Called first by each vCPU's thread, to drop privileges that it will not need.
    pub(crate) confine: Option<fn() -> io::Result<()>>,
    /// Receives the machine's events, on the thread where they occur.
    pub(crate) observer: Option<Arc<dyn Observer>>,
}

/// Failure to build a shell (a pre-built VM).
#[derive(Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum BuildError {
    #[error(transparent)]
    Host(#[from] HostError),
    #[error("{step} failed: {source}")]
    Step { step: &'static str, source: io::Error },
}

impl From<CallError> for BuildError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Kvm { call, source } => Self::Step { step: call, source },
            refused @ CallError::Refused(_) => Self::Step { step: "setting up the software CPU", source: refused.into() },
        }
    }
}

impl BuildError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Host(error) => error.remedy(),
            Self::Step { source, .. } => match source.raw_os_error() {
                Some(libc::EMFILE | libc::ENFILE) => "raise the limit on open files (ulimit -n, fs.file-max)",
                Some(libc::ENOMEM) => "kill other machines, or request less memory",
                Some(libc::EAGAIN) => "raise the limits on processes and threads (ulimit -u, pids.max)",
                _ => "check the kernel log (dmesg) for the cause",
            },
        }
    }
}

impl Frame {
    pub(crate) fn start(
        host: &Host,
        class: Class,
        ram: RamLayout,
        vm: Arc<Vm>,
        bus: Arc<Mutex<Bus>>,
        console: Console,
        hooks: VcpuHooks,
    ) -> Result<Self, BuildError> {
        let VcpuHooks { confine, observer } = hooks;
        let cpu = host.cpu_of(class)?;
        let mut vcpus = Vec::with_capacity(usize::from(class.vcpu_count()));
        let mut kickers = Vec::with_capacity(usize::from(class.vcpu_count()));
        for index in 0..class.vcpu_count() {
            let cpuid = topology::cpuid_of(&cpu.cpuid, index, class.vcpu_count(), host.emulates_ring_0());
            let mut vcpu = vm.create_vcpu(index, &cpuid)?;
            if class.cpu() != CpuModel::Host {
                vcpu.set_tsc_khz(cpu.profile.tsc_khz)?;
            }
            kickers.push(vcpu.kicker().map_err(os_step("mapping the run page"))?);
            vcpus.push(Arc::new(Mutex::new(vcpu)));
        }

        // KVM keeps vCPUs in step only if their TSCs are written one after another, with no new vCPU at the host's rate between.
        if class.cpu() != CpuModel::Host {
            for vcpu in &vcpus {
                vcpu.lock().restart_tsc()?;
            }
        }

        let monitor = Arc::new(Monitor::new(kickers, observer));
        let core = Core { vcpus, vm, bus, cpu };
        core.synchronize_time();
        // From here on, dropping the frame stops the threads that were started.
        let mut frame = Self { threads: Vec::with_capacity(core.vcpus.len()), monitor, core, console };
        for index in 0..frame.core.vcpus.len() {
            let context = VcpuThread {
                index,
                vcpu: Arc::clone(&frame.core.vcpus[index]),
                monitor: Arc::clone(&frame.monitor),
                bus: Arc::clone(&frame.core.bus),
                ram,
                confine,
            };
            let thread = vcpu::spawn(context).map_err(|source| BuildError::Step { step: "starting a vCPU thread", source })?;
            frame.threads.push(thread);
        }
        frame.monitor.wait_for_start();
        Ok(frame)
    }
}

impl Drop for Frame {
    fn drop(&mut self) {
        self.monitor.stop();
        for thread in self.threads.drain(..) {
            // Ignore a join error: the vCPU thread has already printed its panic message, and the machine is being dropped.
            thread.join().unwrap_or_default();
        }
        // Guest memory is unmapped next, so detach it from the devices even if another reference to the bus remains.
        self.core.bus.lock().set_memory(None);
    }
}

pub(crate) fn os_step(step: &'static str) -> impl Fn(io::Error) -> BuildError {
    move |source| BuildError::Step { step, source }
}
