//! The escape harness: attempts to break out of the jail, each made inside a real worker, and each with the mechanism that
//! refuses it. A case is judged three times:
//!
//! | jail | the attempt |
//! |---|---|
//! | whole | is refused |
//! | without what stands in front ([`Case::behind`]) | is refused by the case's mechanism |
//! | without that mechanism too | succeeds |
//!
//! So a mechanism that is missing, or does nothing, is found out. Where nothing stands in front, the first two are the same.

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
    /// Unique: the system call, or what it is used for.
    pub name: &'static str,
    /// What is tried.
    pub what: &'static str,
    /// The thread that makes the attempt.
    pub thread: Thread,
    /// The mechanism that refuses it.
    pub refused_by: Mechanism,
    /// Mechanisms that would refuse it before that one.
    pub behind: &'static [Mechanism],
    /// How the mechanism refuses.
    pub refusal: Refusal,
    /// What the node sends to the worker for it.
    pub given: Given,
    attempt: fn(&Scene) -> Outcome,
}

/// A thread of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Thread {
    /// The main one, which takes orders.
    Control,
    /// The first vCPU's thread, which may do less. The control thread may do what is tried on this one.
    Vcpu,
}

/// How an attempt is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The kernel kills the worker for the system call (SIGSYS).
    Killed,
    /// The kernel kills the worker for its memory.
    OutOfMemory,
    /// With this error number.
    Errno(i32),
    /// The calls succeed, but without the effect that they have when the mechanism is missing.
    NoEffect,
}

impl Refusal {
    /// What an [`attempt`](crate::pool::Jailed::attempt) answers then, if it answers.
    #[must_use]
    pub fn answer(self) -> Option<i32> {
        match self {
            Self::Killed | Self::OutOfMemory => None,
            Self::Errno(errno) => Some(errno),
            Self::NoEffect => Some(NO_EFFECT),
        }
    }
}

/// Tells a worker what to try.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// Index of the case in [`cases`].
    pub number: u16,
    /// The thread that makes the attempt.
    pub thread: Thread,
    /// A process, a port, a key: see [`Gift`].
    pub about: u64,
}

/// All cases.
pub fn cases() -> impl Iterator<Item = &'static Case> {
    table::CONTROL.iter().chain(table::VCPU).chain(layers::CASES)
}

/// How long an attempt may take that another thread makes.
const PATIENCE: Duration = Duration::from_secs(30);

/// Makes an attempt, in a worker. Returns the error number, 0 for success.
pub(crate) fn attempt(order: Order, machine: &Machine, given: Vec<OwnedFd>) -> i32 {
    let Some(case) = cases().nth(usize::from(order.number)) else { return libc::EINVAL };
    let monitor = &machine.frame.monitor;
    if !monitor.pause(PATIENCE) {
        return libc::ETIMEDOUT;
    }
    // The last page of the first region: the probe's guest touches it only when it is told to.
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
            // Whatever has become of its descriptors, nobody closes them again.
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
                // What was given is closed by the end of the worker: this thread may not.
                std::mem::forget(scene);
            }));
            let (outcome, changed) = &*done;
            let mut outcome = outcome.lock();
            changed.wait_while_for(&mut outcome, |outcome| outcome.is_none(), PATIENCE);
            outcome.unwrap_or(Err(libc::ETIMEDOUT))
        }
    };
    outcome.err().unwrap_or(0)
}
