//! A vCPU's thread: runs the vCPU whenever the machine's order says so, and handles its VM exits.

use std::io;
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

/// What a vCPU thread needs.
pub(crate) struct Seat {
    pub(crate) index: usize,
    pub(crate) vcpu: Arc<Mutex<Vcpu>>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) bus: Arc<Mutex<Bus>>,
    pub(crate) ram: RamLayout,
    pub(crate) confine: Option<fn() -> io::Result<()>>,
}

/// Why a vCPU stopped running guest code.
enum Stretch {
    /// It was kicked out of the guest.
    Kicked,
    /// The guest waits for work.
    Idle,
    Ended(Ended),
}

/// Starts the thread. It does its warming run at once: one KVM_RUN that comes straight back, whose set-up cost (60 us, and
/// KVM's own recovery thread) a fork then does not pay.
pub(crate) fn spawn(seat: Seat) -> io::Result<JoinHandle<()>> {
    let name = format!("vcpu{}", seat.index);
    std::thread::Builder::new().name(name).stack_size(STACK_SIZE).spawn(move || seat.live())
}

/// Reports the end of the thread when it is dropped, so that nobody waits for a thread that has panicked.
struct Leaving<'a> {
    monitor: &'a Monitor,
    index: usize,
}

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        self.monitor.leave(self.index);
        if std::thread::panicking() {
            let detail = format!("vCPU {}: its thread panicked; the message is on stderr", self.index);
            self.monitor.end(Ended { reason: Reason::KvmInternal, detail });
        }
    }
}

impl Seat {
    fn live(self) {
        let _leaving = Leaving { monitor: &self.monitor, index: self.index };
        if let Some(confine) = self.confine
            && let Err(error) = confine()
        {
            self.monitor.end(self.ended(Reason::KvmInternal, format!("its thread could not be confined: {error}")));
            return;
        }
        let kicker = self.monitor.kicker(self.index);
        kicker.adopt_this_thread();
        self.finish_exit(&mut self.vcpu.lock());
        let mut first = true;
        let mut kicked_at = None;
        loop {
            // Before the order is looked at: whoever changes the order afterwards kicks again.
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
                Stretch::Kicked => kicked_at = Some(Instant::now()),
                Stretch::Idle => self.monitor.note_idle(self.index),
                Stretch::Ended(ended) => self.monitor.end(ended),
            }
        }
    }

    fn run(&self, vcpu: &mut Vcpu, first: &mut bool) -> Stretch {
        loop {
            let exit = vcpu.run();
            if *first && exit.is_ok() {
                *first = false;
                self.monitor.note_first_exit(Instant::now());
            }
            let outcome = match exit {
                Ok(Exit::Trouble) => Err((Reason::KvmInternal, vcpu.trouble())),
                Ok(exit) => self.answer(exit),
                Err(NoExit::Kicked) => return Stretch::Kicked,
                Err(NoExit::Again) => Ok(Outcome::Continue),
                Err(NoExit::NoRam(error)) => {
                    Err((Reason::RamUnavailable, format!("a page of its RAM cannot be had ({error})")))
                }
                Err(NoExit::Failed(error)) => Err((Reason::KvmInternal, error.to_string())),
            };
            match outcome {
                Ok(Outcome::Continue) => {}
                Ok(Outcome::Rest) => {
                    self.finish_exit(vcpu);
                    return Stretch::Idle;
                }
                Ok(Outcome::GuestFault) => self.monitor.note_fault(self.index),
                Ok(Outcome::News) => self.monitor.note_news(),
                Ok(Outcome::Reset) => return Stretch::Ended(self.reset()),
                Err((reason, detail)) => return Stretch::Ended(self.ended(reason, detail)),
            }
        }
    }

    /// Completes the I/O access that caused the last exit, without running the guest. Until then the registers are those of the
    /// middle of an instruction.
    fn finish_exit(&self, vcpu: &mut Vcpu) {
        self.monitor.kicker(self.index).set_immediate_exit(true);
        match vcpu.run() {
            Err(NoExit::Kicked) => {}
            other => {
                let detail = format!("a run with immediate exit came back with {other:?}");
                self.monitor.end(self.ended(Reason::KvmInternal, detail));
            }
        }
    }

    fn answer(&self, exit: Exit<'_>) -> Result<Outcome, (Reason, String)> {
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
            Exit::Shutdown => Err((Reason::GuestTripleFault, "its CPU shut down".to_owned())),
            Exit::SystemEvent(kind) => Err((Reason::GuestShutdown, format!("system event {kind}"))),
            Exit::NoRam(at, bytes) => Err((Reason::RamUnavailable, format!("{bytes} bytes at {at} cannot be had"))),
            Exit::Trouble => Err((Reason::KvmInternal, "its CPU cannot go on".to_owned())),
            Exit::Unsupported(detail) => Err((Reason::CpuUnsupported, detail)),
            Exit::Other(detail) => Err((Reason::KvmInternal, detail)),
        }
    }

    /// KVM reports an access to RAM as MMIO when it cannot map the page: a page that its source poisoned, or a slot that went
    /// read-only. Answering it with made-up bytes would be silent corruption, so it ends the machine.
    fn refuse_ram(&self, access: &str, at: GuestAddress) -> Result<(), (Reason, String)> {
        if self.ram.contains(at) {
            return Err((Reason::RamUnavailable, format!("its {access} of RAM at {at} came out as MMIO")));
        }
        Ok(())
    }

    /// The guest has reset its machine, on purpose or after a kernel panic.
    fn reset(&self) -> Ended {
        let (printed, _) = self.bus.lock().serial.printed();
        let panic = String::from_utf8_lossy(&printed).lines().rev().find(|line| line.contains(PANIC)).map(str::to_owned);
        match panic {
            Some(line) => self.ended(Reason::GuestPanic, line),
            None => self.ended(Reason::GuestShutdown, "its kernel reset it".to_owned()),
        }
    }

    fn ended(&self, reason: Reason, detail: String) -> Ended {
        Ended { reason, detail: format!("vCPU {}: {detail}", self.index) }
    }
}
