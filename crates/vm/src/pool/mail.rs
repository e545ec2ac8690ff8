//! A worker's mailbox: its messages and its status. A compromised worker may send anything at any time, so an unsolicited
//! response is discarded and the worker is killed.

use std::os::fd::OwnedFd;

use types::manifest::WorkingSetRun;
use types::system_calls::Sysno;
use types::{MachineId, Reason};

use crate::device::virtio::net::flows::{FLOWS_MAX, Flow};
use crate::machine::Ended;
use crate::probe::Reply;
use crate::sys::latch::Latch;
use crate::worker::protocol::{Failure, FromWorker, WireFrozen, WireParked};

/// The latest message of each kind from a worker, and its exit status.
#[derive(Debug, Default)]
pub(super) struct Mail {
    pub(super) pid: Option<i32>,
    pub(super) pidfd: Option<OwnedFd>,
    pub(super) machine: Option<MachineId>,
    /// The latch that wakes a prepared worker. Kept for the worker's lifetime, since unmapping it would slow the fork.
    pub(super) latch: Option<Latch>,
    /// A copy of the machine's link to the router, which stays with the node if the machine is parked.
    pub(super) link: Option<OwnedFd>,
    /// Whether the machine has run in an earlier worker.
    pub(super) is_continued: bool,
    pub(super) parked: Option<Result<Option<Box<WireParked>>, Failure>>,
    pub(super) built: Option<u64>,
    pub(super) running: Option<Running>,
    pub(super) failed: Option<Failure>,
    pub(super) frozen: Option<Result<Box<WireFrozen>, Failure>>,
    pub(super) is_done: bool,
    pub(super) answers: [Option<Result<Reply, Failure>>; 8],
    pub(super) console: Option<(Vec<u8>, u64)>,
    pub(super) touched: Option<Vec<WorkingSetRun>>,
    pub(super) flows: Option<Vec<Flow>>,
    pub(super) pages: Option<Result<u64, Failure>>,
    /// The size of the machine's private translated code, according to the worker.
    pub(super) code_bytes: u64,
    /// The largest value that `code_bytes` has had.
    pub(super) peak_code_bytes: u64,
    #[cfg(feature = "testing")]
    pub(super) attempted: Option<i32>,
    awaits: Awaited,
    /// How the machine ended, according to the worker.
    pub(super) reported_end: Option<Ended>,
    /// Why the pool has killed the worker.
    pub(super) kill_reason: Option<Ended>,
    pub(super) was_killed: bool,
    /// Set while the worker must stay alive for its copier. The value says whether it is killed afterwards.
    pub(super) postponed_kill: Option<bool>,
    /// Whether something outside the pool, such as the OOM killer, killed the worker before its machine ran.
    pub(super) never_ran: bool,
    /// The pool's final verdict on why the machine stopped. Set once the worker process has exited.
    pub(super) ended: Option<Ended>,
}

/// Responses that are expected from the worker.
#[derive(Debug, Default)]
struct Awaited {
    answers: [bool; 8],
    frozen: bool,
    parked: bool,
    console: bool,
    touched: bool,
    flows: bool,
    pages: bool,
    done: bool,
    #[cfg(feature = "testing")]
    attempted: bool,
}

/// A child's fork timings: when its worker received the request and when the first VM exit occurred (monotonic clock; 0 if no
/// exit was seen), and how long mapping and restoring took.
#[derive(Clone, Copy, Debug)]
pub(super) struct Running {
    pub(super) received_ns: u64,
    pub(super) first_ns: u64,
    pub(super) map_ns: u64,
    pub(super) restore_ns: u64,
}

/// Maximum length in bytes of a text from a worker; longer texts are truncated.
const TEXT_MAX: usize = 512;

impl Mail {
    /// Stores a message. Returns whether it was expected.
    pub(super) fn take(&mut self, message: FromWorker) -> bool {
        match message {
            FromWorker::Built { took_ns, .. } => self.built.replace(took_ns).is_none(),
            FromWorker::Running { received_ns, first_ns, map_ns, restore_ns } => {
                let running = Running { received_ns, first_ns, map_ns, restore_ns };
                self.running.replace(running).is_none() && self.machine.is_some()
            }
            FromWorker::Failed(failure) => {
                self.failed.get_or_insert(bounded(failure));
                true
            }
            FromWorker::Frozen(frozen) => {
                let is_due = std::mem::take(&mut self.awaits.frozen);
                self.frozen = is_due.then_some(Ok(frozen));
                is_due
            }
            FromWorker::NotFrozen(failure) => {
                let is_due = std::mem::take(&mut self.awaits.frozen);
                self.frozen = is_due.then(|| Err(bounded(failure)));
                is_due
            }
            FromWorker::Parked(parked) => {
                let is_due = std::mem::take(&mut self.awaits.parked);
                self.parked = is_due.then(|| parked.map_err(bounded));
                is_due
            }
            FromWorker::Done => {
                self.is_done = true;
                std::mem::take(&mut self.awaits.done)
            }
            FromWorker::Answer { vcpu, answer } => {
                let is_due = self.awaits.answers.get_mut(usize::from(vcpu)).is_some_and(std::mem::take);
                if is_due {
                    self.answers[usize::from(vcpu)] = Some(answer.map_err(bounded));
                }
                is_due
            }
            FromWorker::Console { bytes, dropped } => {
                let is_due = std::mem::take(&mut self.awaits.console);
                self.console = is_due.then_some((bytes, dropped));
                is_due
            }
            FromWorker::Touched(runs) => {
                let is_due = std::mem::take(&mut self.awaits.touched);
                self.touched = is_due.then_some(runs);
                is_due
            }
            FromWorker::Flows(flows) => {
                // Each protocol has one more entry, for the destinations beyond the limit.
                let is_due = std::mem::take(&mut self.awaits.flows) && flows.len() <= FLOWS_MAX + 2;
                self.flows = is_due.then_some(flows);
                is_due
            }
            FromWorker::Pages(count) => {
                let is_due = std::mem::take(&mut self.awaits.pages);
                self.pages = is_due.then(|| count.map_err(bounded));
                is_due
            }
            FromWorker::CodeBytes(bytes) => {
                self.code_bytes = bytes;
                self.peak_code_bytes = self.peak_code_bytes.max(bytes);
                true
            }
            FromWorker::Ended { reason, detail, console } => {
                self.reported_end.get_or_insert(Ended { reason, detail: shortened(detail) });
                self.console.get_or_insert((console, 0));
                true
            }
            FromWorker::ForbiddenCall(number) => {
                let name = usize::try_from(number).ok().and_then(Sysno::new).map_or("unknown", |call| call.name());
                let detail = format!("the worker made the forbidden system call {name} (number {number})");
                self.reported_end.get_or_insert(Ended { reason: Reason::JailViolation, detail });
                true
            }
            // `Worker::take` handles these two messages before they reach the mailbox.
            FromWorker::Watched { .. } | FromWorker::HasLetGo => false,
            #[cfg(feature = "testing")]
            FromWorker::Attempted(errno) => {
                self.attempted = Some(errno);
                std::mem::take(&mut self.awaits.attempted)
            }
        }
    }

    /// Marks a response to a freeze as expected.
    pub(super) fn await_frozen(&mut self) {
        (self.frozen, self.awaits.frozen) = (None, true);
    }

    /// Marks a response to a request to park as expected.
    pub(super) fn await_parked(&mut self) {
        self.parked = None;
        self.awaits.parked = true;
    }

    /// Marks a reply from this vCPU's probe as expected.
    pub(super) fn await_answer(&mut self, vcpu: u8) {
        let vcpu = usize::from(vcpu);
        if let (Some(slot), Some(awaited)) = (self.answers.get_mut(vcpu), self.awaits.answers.get_mut(vcpu)) {
            (*slot, *awaited) = (None, true);
        }
    }

    /// Whether a reply from this vCPU's probe is expected.
    pub(super) fn awaits_answer(&self, vcpu: u8) -> bool {
        self.awaits.answers.get(usize::from(vcpu)).is_some_and(|awaited| *awaited)
    }

    /// Marks console output as expected.
    pub(super) fn await_console(&mut self) {
        (self.console, self.awaits.console) = (None, true);
    }

    /// Marks the guest's traffic as expected.
    pub(super) fn await_flows(&mut self) {
        (self.flows, self.awaits.flows) = (None, true);
    }

    /// Marks the list of touched extents as expected.
    pub(super) fn await_touched(&mut self) {
        (self.touched, self.awaits.touched) = (None, true);
    }

    /// Marks a number of pages as expected.
    pub(super) fn await_pages(&mut self) {
        (self.pages, self.awaits.pages) = (None, true);
    }

    /// Marks the acknowledgement of a request such as pause or resume as expected.
    pub(super) fn await_done(&mut self) {
        (self.is_done, self.awaits.done) = (false, true);
    }

    /// Marks the result of an escape attempt as expected.
    #[cfg(feature = "testing")]
    pub(super) fn await_attempted(&mut self) {
        (self.attempted, self.awaits.attempted) = (None, true);
    }
}

fn bounded(failure: Failure) -> Failure {
    Failure { message: shortened(failure.message), remedy: shortened(failure.remedy), errno: failure.errno }
}

/// Cuts a worker's text to [`TEXT_MAX`] bytes.
fn shortened(mut text: String) -> String {
    if text.len() > TEXT_MAX {
        text.truncate((0..=TEXT_MAX).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0));
        text.shrink_to_fit();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use types::Reason;

    #[test]
    fn unsolicited_responses_are_discarded() {
        let mut mail = Mail::default();
        let console = || FromWorker::Console { bytes: vec![0; 1000], dropped: 0 };
        let answer = || FromWorker::Answer { vcpu: 0, answer: Ok([0; 4]) };
        assert!(!mail.take(console()) && mail.console.is_none());
        assert!(!mail.take(answer()) && mail.answers[0].is_none());
        assert!(!mail.take(FromWorker::Answer { vcpu: 200, answer: Ok([0; 4]) }));
        assert!(!mail.take(FromWorker::Done));
        mail.await_console();
        mail.await_answer(0);
        assert!(mail.take(console()) && mail.take(answer()));
        // Each response is accepted only once.
        assert!(!mail.take(console()) && mail.console.is_none());
        assert!(!mail.take(answer()));
        let built = || FromWorker::Built { took_ns: 1, starts: Vec::new() };
        assert!(mail.take(built()) && !mail.take(built()));
    }

    #[test]
    fn peak_of_translated_code_outlasts_the_code() {
        let mut mail = Mail::default();
        for bytes in [64 << 20, 0, 1 << 20] {
            assert!(mail.take(FromWorker::CodeBytes(bytes)));
        }
        assert_eq!((mail.code_bytes, mail.peak_code_bytes), (1 << 20, 64 << 20));
    }

    #[test]
    fn texts_are_truncated_at_a_character_boundary() {
        let mut mail = Mail::default();
        let detail = "ä".repeat(60_000);
        assert!(mail.take(FromWorker::Ended { reason: Reason::Killed, detail, console: Vec::new() }));
        assert_eq!(mail.reported_end.unwrap().detail, "ä".repeat(256));
    }
}
