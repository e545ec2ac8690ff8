//! The escape harness: attempts to break out of the jail, each made inside a real worker and paired with the mechanism that
//! blocks it. Each case runs three times:
//!
//! | jail | the attempt |
//! |---|---|
//! | complete | is blocked |
//! | without the earlier mechanisms ([`Case::behind`]) | is blocked by the case's mechanism |
//! | without that mechanism too | succeeds |
//!
//! This detects a mechanism that is missing or ineffective. If there are no earlier mechanisms, the first two runs are the
//! same.

mod gifts;
mod layers;
mod render;
mod table;

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};
use types::GuestAddress;

pub use gifts::{Gift, Given, own_hostname};
pub use render::{render_cases, render_syscalls};

use crate::jail::Mechanism;
use crate::machine::Machine;
use crate::sys::attempts::{MARK, NO_EFFECT, Outcome, Scene};

/// One attempt, and the mechanism that refuses it.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    /// Unique name: the system call, or its purpose.
    pub name: &'static str,
    /// Description of the attempt.
    pub what: &'static str,
    /// The thread that makes the attempt.
    pub thread: Thread,
    /// The mechanism that refuses it.
    pub refused_by: Mechanism,
    /// Other mechanisms that would block the attempt before `refused_by` gets to.
    pub behind: &'static [Mechanism],
    /// How the refusal shows: a kill, an errno, or a call without effect.
    pub refusal: Refusal,
    /// Resource that the node passes to the worker for the attempt.
    pub given: Given,
    attempt: fn(&Scene) -> Outcome,
}

/// A thread of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Thread {
    /// The main thread, which handles the node's requests.
    Control,
    /// The first vCPU's thread, which has a stricter seccomp filter. Its cases try calls that only the control thread may make.
    Vcpu,
}

/// How an attempt is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The kernel kills the worker for the system call (SIGSYS).
    Killed,
    /// The kernel's OOM killer kills the worker.
    OutOfMemory,
    /// The call fails with this errno.
    Errno(i32),
    /// The calls succeed, but without the effect that they have when the mechanism is missing.
    NoEffect,
}

impl Refusal {
    /// Returns the expected result of [`attempt`](crate::pool::Jailed::attempt), or `None` if the worker is killed.
    #[must_use]
    pub fn answer(self) -> Option<i32> {
        match self {
            Self::Killed | Self::OutOfMemory => None,
            Self::Errno(errno) => Some(errno),
            Self::NoEffect => Some(NO_EFFECT),
        }
    }
}

/// Request to a worker to make an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// Index of the case in [`cases`].
    pub number: u16,
    /// The thread that makes the attempt.
    pub thread: Thread,
    /// Argument of the attempt, such as a PID, a port or a key: see [`Gift`].
    pub about: u64,
}

/// Returns all escape test cases.
pub fn cases() -> impl Iterator<Item = &'static Case> {
    table::CONTROL.iter().chain(table::VCPU).chain(layers::CASES)
}

/// Timeout for an attempt on another thread.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs an escape attempt inside a worker. Returns the errno, or 0 if the attempt succeeded.
pub(crate) fn attempt(order: Order, machine: &Machine, given: Vec<OwnedFd>) -> i32 {
    let Some(case) = cases().nth(usize::from(order.number)) else { return libc::EINVAL };
    let monitor = &machine.frame.monitor;
    if !monitor.pause(ATTEMPT_TIMEOUT) {
        return libc::ETIMEDOUT;
    }
    // Use the last page of the first RAM region, which the probe guest touches only on command.
    let (start, slot) = machine.memory().low_ram();
    let offset = slot.len() - 4096;
    if machine.memory().write(GuestAddress(start.0 + offset as u64), &[MARK; 4096]).is_err() {
        return libc::EFAULT;
    }
    let core = &machine.frame.core;
    let (vm, vcpu) = (core.vm.descriptor(), core.vcpu(0).descriptor());
    let scene = Scene { given, number: order.about, page: slot.start().0 + offset, vm, vcpu };
    let attempt = case.attempt;
    let outcome = match order.thread {
        Thread::Control => {
            let outcome = attempt(&scene);
            // The attempt may have closed or replaced the descriptors, so do not close them again.
            std::mem::forget(scene);
            outcome
        }
        Thread::Vcpu => {
            let done = Arc::new((Mutex::new(None), Condvar::new()));
            let tell = Arc::clone(&done);
            monitor.give_task(Box::new(move || {
                let outcome = attempt(&scene);
                *tell.0.lock() = Some(outcome);
                tell.1.notify_all();
                // This thread may not call `close`; the descriptors are closed when the worker exits.
                std::mem::forget(scene);
            }));
            let (outcome, changed) = &*done;
            let mut outcome = outcome.lock();
            changed.wait_while_for(&mut outcome, |outcome| outcome.is_none(), ATTEMPT_TIMEOUT);
            outcome.unwrap_or(Err(libc::ETIMEDOUT))
        }
    };
    outcome.err().unwrap_or(0)
}
