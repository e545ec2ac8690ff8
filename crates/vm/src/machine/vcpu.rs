//! A vCPU's thread: runs the vCPU while the machine is not paused or stopped, and handles its VM exits.

use std::io;
use std::mem::DropGuard;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use parking_lot::Mutex;
use types::{GuestAddress, Reason};

use super::monitor::{Monitor, Next};
use crate::class::RamLayout;
use crate::cpu::{Exit, NoExit, Vcpu};
use crate::device::{Bus, Outcome};
use crate::ended::Ended;

const STACK_SIZE: usize = 256 << 10;
/// How a Linux kernel's panic message begins.
const PANIC: &str = "Kernel panic - not syncing";

/// Context of a vCPU thread.
pub(crate) struct VcpuThread {
    pub(crate) index: usize,
    pub(crate) vcpu: Arc<Mutex<Vcpu>>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) bus: Arc<Mutex<Bus>>,
    pub(crate) ram: RamLayout,
    pub(crate) confine: Option<fn() -> io::Result<()>>,
}

/// Why a vCPU stopped running guest code.
enum StopReason {
    /// Another thread forced the vCPU to exit guest mode.
    Kicked,
    /// The guest reported through the doorbell that it is idle.
    Idle,
    Ended(Ended),
}

/// Starts the thread, which immediately does a warm-up run: a KVM_RUN that returns at once, so that a fork does not pay the
/// setup cost (60 us, and KVM's recovery thread).
pub(crate) fn spawn(context: VcpuThread) -> io::Result<JoinHandle<()>> {
    let name = format!("vcpu{}", context.index);
    std::thread::Builder::new().name(name).stack_size(STACK_SIZE).spawn(move || context.main_loop())
}

impl VcpuThread {
    fn main_loop(self) {
        // Report the exit in any case, so that the controller never waits for a thread that has panicked.
        let index = self.index;
        let _guard = DropGuard::new(&self.monitor, |monitor| {
            monitor.leave(index);
            if std::thread::panicking() {
                let detail = format!("vCPU {index}: thread panicked; the message is on stderr");
                monitor.end(Ended { reason: Reason::KvmInternal, detail });
            }
        });
        if let Some(confine) = self.confine
            && let Err(error) = confine()
        {
            self.monitor.end(self.ended(Reason::KvmInternal, format!("cannot confine the vCPU thread: {error}")));
            return;
        }
        let kicker = self.monitor.kicker(self.index);
        kicker.adopt_this_thread();
        self.finish_exit(&mut self.vcpu.lock());
        let mut first = true;
        let mut kicked_at = None;
        loop {
            // Clear the immediate-exit flag before reading the run/pause command, so that a later one sets it again and is not
            // lost.
            kicker.set_immediate_exit(false);
            match self.monitor.wait_to_run(self.index) {
                Next::Leave => return,
                Next::Run => {}
                Next::Do(task) => {
                    task();
                    continue;
                }
            }
            if let Some(kicked_at) = kicked_at.take() {
                self.monitor.note_gap(Instant::elapsed(&kicked_at));
            }
            let stretch = self.run(&mut self.vcpu.lock(), &mut first);
            match stretch {
                StopReason::Kicked => kicked_at = Some(Instant::now()),
                StopReason::Idle => self.monitor.note_idle(self.index),
                StopReason::Ended(ended) => self.monitor.end(ended),
            }
        }
    }

    fn run(&self, vcpu: &mut Vcpu, first: &mut bool) -> StopReason {
        loop {
            let exit = vcpu.run();
            if *first && exit.is_ok() {
                *first = false;
                self.monitor.note_first_exit(Instant::now());
            }
            let outcome = match exit {
                Ok(Exit::InternalError) => Err((Reason::KvmInternal, vcpu.describe_internal_error())),
                Ok(exit) => self.handle_exit(exit),
                Err(NoExit::Kicked) => return StopReason::Kicked,
                Err(NoExit::Again) => Ok(Outcome::Continue),
                Err(NoExit::NoRam(error)) => {
                    Err((Reason::RamUnavailable, format!("a page of guest RAM is unavailable ({error})")))
                }
                Err(NoExit::Failed(error)) => Err((Reason::KvmInternal, error.to_string())),
            };
            match outcome {
                Ok(Outcome::Continue) => {}
                Ok(Outcome::Rest) => {
                    self.finish_exit(vcpu);
                    return StopReason::Idle;
                }
                Ok(Outcome::GuestFault) => self.monitor.note_fault(self.index),
                Ok(Outcome::News) => self.monitor.note_news(),
                Ok(Outcome::Reset) => return StopReason::Ended(self.reset()),
                Ok(Outcome::Halt) => {
                    return StopReason::Ended(self.ended(Reason::GuestShutdown, "the guest kernel halted".to_owned()));
                }
                Err((reason, detail)) => return StopReason::Ended(self.ended(reason, detail)),
            }
        }
    }

    /// Completes the I/O access that caused the last exit, without running the guest. Until then the registers reflect a partly
    /// executed instruction.
    fn finish_exit(&self, vcpu: &mut Vcpu) {
        self.monitor.kicker(self.index).set_immediate_exit(true);
        match vcpu.run() {
            Err(NoExit::Kicked) => {}
            other => {
                let detail = format!("unexpected result of a run with immediate exit: {other:?}");
                self.monitor.end(self.ended(Reason::KvmInternal, detail));
            }
        }
    }

    fn handle_exit(&self, exit: Exit<'_>) -> Result<Outcome, (Reason, String)> {
        match exit {
            Exit::WritePort(port, data) => Ok(self.bus.lock().write(port, data)),
            Exit::ReadPort(port, data) => {
                self.bus.lock().read(port, data);
                Ok(Outcome::Continue)
            }
            Exit::ReadMemory(at, data) => {
                self.refuse_ram("read", at)?;
                self.bus.lock().read_memory(at.0, data);
                Ok(Outcome::Continue)
            }
            Exit::WriteMemory(at, data) => {
                self.refuse_ram("write", at)?;
                Ok(self.bus.lock().write_memory(at.0, data))
            }
            Exit::Shutdown => Err((Reason::GuestTripleFault, "the guest CPU shut down (triple fault)".to_owned())),
            Exit::SystemEvent(kind) => Err((Reason::GuestShutdown, format!("system event {kind}"))),
            Exit::NoRam(at, bytes) => {
                Err((Reason::RamUnavailable, format!("{bytes} bytes of guest RAM at {at} are unavailable")))
            }
            Exit::InternalError => Err((Reason::KvmInternal, "KVM internal error".to_owned())),
            Exit::Unsupported(detail) => Err((Reason::CpuUnsupported, detail)),
            Exit::Other(detail) => Err((Reason::KvmInternal, detail)),
        }
    }

    /// KVM reports a RAM access as MMIO when it cannot map the page: the page is poisoned, or the slot is read-only. Returning
    /// made-up bytes would silently corrupt the guest, so this stops the machine.
    fn refuse_ram(&self, access: &str, at: GuestAddress) -> Result<(), (Reason, String)> {
        if self.ram.contains(at) {
            return Err((Reason::RamUnavailable, format!("a {access} of RAM at {at} was reported as MMIO")));
        }
        Ok(())
    }

    /// Classifies a guest reset as a shutdown or a kernel panic.
    fn reset(&self) -> Ended {
        let (printed, _) = self.bus.lock().serial.printed();
        let panic = String::from_utf8_lossy(&printed).lines().rev().find(|line| line.contains(PANIC)).map(str::to_owned);
        match panic {
            Some(line) => self.ended(Reason::GuestPanic, line),
            // The node finds out from the console whether this is a reboot.
            None => self.ended(Reason::GuestShutdown, "the guest powered off, halted or rebooted".to_owned()),
        }
    }

    fn ended(&self, reason: Reason, detail: String) -> Ended {
        Ended { reason, detail: format!("vCPU {}: {detail}", self.index) }
    }
}
