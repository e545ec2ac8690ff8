//! Synchronizes a machine's vCPU threads with the thread that controls the machine: one lock, one condition variable.
//!
//! ```text
//! vCPU phase       Starting ──▶ Paused  ◀──────▶ Running ──▶ Gone
//!                                  ▲                │ ▲
//!                                  │ command: Hold  ▼ │ ring
//!                                  └───────────── Idle       (the guest waits for work; no CPU time is used)
//! ```
//!
//! The command is what the controller wants all vCPUs to do: Hold, Run or Stop. It is changed under the lock **before** the vCPUs
//! are kicked, and a vCPU reads it **after** it has cleared its kick, so that no command is missed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::cpu::Kicker;
use crate::ended::Ended;

/// How long a vCPU thread polls for a task after [`Monitor::announce_task`]: about three times the time to map an image.
const TASK_POLL_DURATION: Duration = Duration::from_micros(200);

/// The command that the controlling thread gives to all vCPU threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Hold,
    Run,
    Stop,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Starting,
    Paused,
    Running,
    Idle,
    Gone,
}

#[derive(Debug)]
struct Vcpu {
    phase: Phase,
    /// The guest reported that it is idle, and has not been woken since.
    idle: bool,
    rings: u64,
    rings_seen: u64,
    faults: u64,
}

struct State {
    command: Command,
    vcpus: Vec<Vcpu>,
    ended: Option<Ended>,
    first_exit: Option<Instant>,
    /// Longest time for which the last pause stalled a running vCPU.
    stall: Duration,
    /// Number of vCPUs that the last pause interrupted and that have not run again yet.
    stalled_vcpus: usize,
    /// Pending task for the first vCPU's thread.
    task: Option<Task>,
    /// Time until which the first vCPU's thread polls for a task.
    polls_until: Option<Instant>,
}

/// Work that a vCPU's thread does before it runs the guest.
pub(crate) type Task = Box<dyn FnOnce() + Send>;

/// Receives a machine's events, in the thread in which they happen. Its methods must return quickly, and not call the monitor.
pub(crate) trait Observer: Send + Sync {
    /// Called on the first VM exit.
    fn first_exit(&self);
    /// Called when the guest goes idle or takes an exception, a device has work, or the machine stops.
    fn news(&self);
}

/// The state that vCPU threads and controller share.
#[derive(derive_more::Debug)]
#[debug("Monitor({kickers:?})")]
pub(crate) struct Monitor {
    state: Mutex<State>,
    changed: Condvar,
    kickers: Vec<Kicker>,
    observer: Option<Arc<dyn Observer>>,
}

/// Next action of a vCPU thread.
pub(crate) enum Next {
    Run,
    Do(Task),
    Leave,
}

impl Monitor {
    pub(crate) fn new(kickers: Vec<Kicker>, observer: Option<Arc<dyn Observer>>) -> Self {
        let vcpus =
            kickers.iter().map(|_| Vcpu { phase: Phase::Starting, idle: false, rings: 0, rings_seen: 0, faults: 0 }).collect();
        let state = State {
            command: Command::Hold,
            vcpus,
            ended: None,
            first_exit: None,
            stall: Duration::ZERO,
            stalled_vcpus: 0,
            task: None,
            polls_until: None,
        };
        Self { state: Mutex::new(state), changed: Condvar::new(), kickers, observer }
    }

    pub(crate) fn kicker(&self, vcpu: usize) -> &Kicker {
        &self.kickers[vcpu]
    }

    // ---- the controller's side

    /// Lets the vCPUs run. Has no effect on a machine that has stopped.
    pub(crate) fn run(&self) {
        let mut state = self.lock();
        if state.command == Command::Hold && state.ended.is_none() {
            state.command = Command::Run;
        }
        drop(state);
        self.changed.notify_all();
    }

    /// Pauses every vCPU. `false` if one did not pause within `timeout`.
    pub(crate) fn pause(&self, timeout: Duration) -> bool {
        {
            let mut state = self.lock();
            let running = state.vcpus.iter().filter(|vcpu| vcpu.phase == Phase::Running).count();
            if running > 0 {
                (state.stall, state.stalled_vcpus) = (Duration::ZERO, running);
            }
        }
        self.set_command(Command::Hold);
        self.wait_for_pause(timeout)
    }

    /// Waits until every vCPU has paused. `false` if one did not within `timeout`.
    pub(crate) fn wait_for_pause(&self, timeout: Duration) -> bool {
        let mut state = self.lock();
        let any_unpaused =
            |state: &mut State| !state.vcpus.iter().all(|vcpu| matches!(vcpu.phase, Phase::Paused | Phase::Gone));
        self.changed.wait_while_for(&mut state, any_unpaused, timeout);
        !any_unpaused(&mut state)
    }

    /// Returns the longest time that any vCPU thread spent outside KVM_RUN during the last pause. Returns `None` if a vCPU has
    /// not re-entered KVM_RUN within `timeout`.
    pub(crate) fn stall(&self, timeout: Duration) -> Option<Duration> {
        let stalled = |state: &mut State| state.stalled_vcpus > 0;
        let mut state = self.lock();
        self.changed.wait_while_for(&mut state, stalled, timeout);
        (state.stalled_vcpus == 0).then_some(state.stall)
    }

    /// Wakes the first vCPU's thread ahead of [`Monitor::give_task`], so that the task starts without wake-up latency.
    pub(crate) fn announce_task(&self) {
        self.lock().polls_until = Some(Instant::now() + TASK_POLL_DURATION);
        self.changed.notify_all();
    }

    /// Gives the first vCPU's thread a task to run before the guest. The machine must be paused.
    pub(crate) fn give_task(&self, task: Task) {
        let replaced = self.lock().task.replace(task);
        assert!(replaced.is_none(), "one task at a time");
        self.changed.notify_all();
    }

    /// Tells every vCPU thread to exit. The caller joins them.
    pub(crate) fn stop(&self) {
        self.set_command(Command::Stop);
    }

    /// Wakes a vCPU whose guest has reported through the doorbell that it is idle.
    pub(crate) fn ring(&self, vcpu: usize) {
        let mut state = self.lock();
        state.vcpus[vcpu].rings += 1;
        state.vcpus[vcpu].idle = false;
        drop(state);
        self.changed.notify_all();
    }

    /// Waits until `done` returns true, `timeout` has passed (`Ok(false)`), or the machine has ended (an error). `done` is
    /// called again whenever something happens, with the number of faults that the vCPU has reported; it must not call this
    /// monitor.
    pub(crate) fn wait_until(&self, vcpu: usize, timeout: Duration, mut done: impl FnMut(u64) -> bool) -> Result<bool, Ended> {
        let deadline = Instant::now() + timeout;
        let mut state = self.lock();
        loop {
            if done(state.vcpus[vcpu].faults) {
                return Ok(true);
            }
            if let Some(ended) = &state.ended {
                return Err(ended.clone());
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(false);
            }
            self.changed.wait_for(&mut state, left);
        }
    }

    pub(crate) fn ended(&self) -> Option<Ended> {
        self.lock().ended.clone()
    }

    pub(crate) fn first_exit(&self) -> Option<Instant> {
        self.lock().first_exit
    }

    pub(crate) fn wait_for_first_exit(&self, timeout: Duration) -> Option<Instant> {
        let unseen = |state: &mut State| state.first_exit.is_none() && state.ended.is_none();
        let mut state = self.lock();
        self.changed.wait_while_for(&mut state, unseen, timeout);
        state.first_exit
    }

    pub(crate) fn faults(&self, vcpu: usize) -> u64 {
        self.lock().vcpus[vcpu].faults
    }

    /// Stops the machine. If called repeatedly, the first reason is kept.
    pub(crate) fn end(&self, ended: Ended) {
        self.lock().ended.get_or_insert(ended);
        self.set_command(Command::Hold);
        if let Some(observer) = &self.observer {
            observer.news();
        }
    }

    /// Waits until every vCPU thread has made its warm-up KVM_RUN call, which runs no guest code.
    pub(crate) fn wait_for_start(&self) {
        let starting = |state: &mut State| state.vcpus.iter().any(|vcpu| vcpu.phase == Phase::Starting);
        self.changed.wait_while(&mut self.lock(), starting);
    }

    fn set_command(&self, command: Command) {
        let mut state = self.lock();
        if state.command != Command::Stop {
            state.command = command;
        }
        let to_kick: Vec<usize> =
            (0..self.kickers.len()).filter(|vcpu| matches!(state.vcpus[*vcpu].phase, Phase::Running)).collect();
        drop(state);
        self.changed.notify_all();
        for vcpu in to_kick {
            self.kickers[vcpu].kick();
        }
    }

    // ---- a vCPU thread's side

    /// Waits for the command to run. The caller must have cleared the vCPU's immediate-exit flag.
    pub(crate) fn wait_to_run(&self, vcpu: usize) -> Next {
        let mut state = self.lock();
        loop {
            if vcpu == 0
                && let Some(task) = state.task.take()
            {
                state.polls_until = None;
                return Next::Do(task);
            }
            let (phase, next) = match state.command {
                Command::Stop => (Phase::Gone, Some(Next::Leave)),
                Command::Hold => (Phase::Paused, None),
                Command::Run if state.vcpus[vcpu].idle => (Phase::Idle, None),
                Command::Run => (Phase::Running, Some(Next::Run)),
            };
            if state.vcpus[vcpu].phase != phase {
                state.vcpus[vcpu].phase = phase;
                self.changed.notify_all();
            }
            if let Some(next) = next {
                return next;
            }
            if vcpu == 0 && state.polls_until.is_some_and(|until| Instant::now() < until) {
                drop(state);
                std::thread::yield_now();
                state = self.lock();
                continue;
            }
            self.changed.wait(&mut state);
        }
    }

    /// Records that a paused vCPU is running again. `gap` is the time that it spent outside the guest.
    pub(crate) fn note_gap(&self, gap: Duration) {
        let mut state = self.lock();
        if state.stalled_vcpus > 0 {
            state.stalled_vcpus -= 1;
            state.stall = state.stall.max(gap);
        }
        drop(state);
        self.changed.notify_all();
    }

    /// Marks a vCPU as idle, unless a wake-up has arrived since its previous idle report.
    pub(crate) fn note_idle(&self, number: usize) {
        let mut state = self.lock();
        let vcpu = &mut state.vcpus[number];
        vcpu.idle = vcpu.rings == vcpu.rings_seen;
        vcpu.rings_seen = vcpu.rings;
        drop(state);
        self.changed.notify_all();
        if let Some(observer) = &self.observer {
            observer.news();
        }
    }

    pub(crate) fn note_fault(&self, vcpu: usize) {
        self.lock().vcpus[vcpu].faults += 1;
        self.changed.notify_all();
        if let Some(observer) = &self.observer {
            observer.news();
        }
    }

    /// Notifies the observer that a device has work for the control thread.
    pub(crate) fn note_news(&self) {
        if let Some(observer) = &self.observer {
            observer.news();
        }
    }

    pub(crate) fn note_first_exit(&self, at: Instant) {
        self.lock().first_exit.get_or_insert(at);
        self.changed.notify_all();
        if let Some(observer) = &self.observer {
            observer.first_exit();
        }
    }

    /// Records that this vCPU's thread is about to exit.
    pub(crate) fn leave(&self, vcpu: usize) {
        self.lock().vcpus[vcpu].phase = Phase::Gone;
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
