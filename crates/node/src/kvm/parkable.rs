//! A machine of the engine, which has a worker only while it is in use.
//!
//! ```text
//!                      first use                 idle, and its agent expects nothing to happen
//! fork ─▶ Unstarted ───────────────▶ Awake ─────────────────────────────────────────────────────▶ Parked
//!   └─────────────────────────────────▲ ▲──────────── a request, a packet or a timer ───────────────┘
//! ```
//!
//! [`parking`](super::parking) decides when.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use agent::protocol::PORT;
use parking_lot::Mutex;
use types::MachineId;
use vm::Pool;
use vm::image::Image;
use vm::pool::{ForkOptions, Jailed, Parked, PoolError, RateLimits};

use super::errors::{pool_error, unknown_machine};
use crate::engine::{EngineError, Identify, Progress};
use crate::guest::guest_error;

static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

/// A machine, with or without a worker.
pub(super) struct Parkable {
    /// The ID under which it was forked.
    pub(super) forked_as: MachineId,
    /// Unlike its ID, this is never reused.
    pub(super) number: u64,
    /// Held while the form changes, and while a caller takes the worker.
    transition: Mutex<()>,
    /// Never held for long.
    state: Mutex<State>,
}

struct State {
    form: Form,
    /// The time of the last request that needed the guest.
    used: Instant,
    /// Whether its vCPUs have been stopped.
    is_paused: bool,
    limits: Option<RateLimits>,
    /// The CPU time of its earlier workers.
    earlier_cpu: Duration,
    /// The CPU time that the node has caused, by asking whether it may be parked and by paging it out.
    upkeep_cpu: Duration,
    /// The CPU time of its worker when such work has begun, until that ends.
    upkeep_since: Option<Duration>,
    /// The disk writes of its earlier workers.
    earlier_writes: u64,
    /// The time from which its guest must not run.
    lease: Option<Instant>,
}

/// The present form of a machine.
#[derive(Clone)]
pub(super) enum Form {
    Unstarted(Arc<Start>),
    Awake(Arc<Jailed>),
    Parked(Arc<Parked>),
    Killed,
}

/// The way to start the children of one fork.
pub(super) struct Start {
    pub(super) image: Arc<Image>,
    pub(super) limit_bytes: Option<u64>,
    pub(super) identify: Identify,
}

impl Parkable {
    pub(super) fn new(forked_as: MachineId, form: Form) -> Arc<Self> {
        let state = State {
            form,
            used: Instant::now(),
            is_paused: false,
            limits: None,
            earlier_cpu: Duration::ZERO,
            upkeep_cpu: Duration::ZERO,
            upkeep_since: None,
            earlier_writes: 0,
            lease: None,
        };
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { forked_as, number, transition: Mutex::default(), state: Mutex::new(state) })
    }

    /// Returns the form without waiting. The worker of an awake machine may be about to be killed, because it is being parked.
    pub(super) fn peek(&self) -> Form {
        self.state.lock().form.clone()
    }

    /// Returns the form. An awake machine is not parked while the result lives.
    pub(super) fn form(&self) -> Form {
        let _transition = self.transition.lock();
        self.peek()
    }

    /// Returns the CPU time of the machine's earlier workers.
    pub(super) fn earlier_cpu(&self) -> Duration {
        self.state.lock().earlier_cpu
    }

    /// Returns the counters of the machine's work, or `None` if it has not started or was killed.
    pub(super) fn progress(&self) -> Option<Progress> {
        let state = self.state.lock();
        let (writes, cpu) = match &state.form {
            Form::Awake(jailed) => {
                (jailed.disk_writes(), state.upkeep_since.or_else(|| jailed.cpu_time().ok()).unwrap_or_default())
            }
            Form::Parked(_) => (0, Duration::ZERO),
            Form::Unstarted(_) | Form::Killed => return None,
        };

        Some(Progress {
            changes: state.earlier_writes + writes,
            cpu: (state.earlier_cpu + cpu).saturating_sub(state.upkeep_cpu),
        })
    }

    /// Does work whose CPU time in the machine's worker does not count as [progress](Self::progress).
    pub(super) fn upkeep<T>(&self, jailed: &Jailed, work: impl FnOnce() -> T) -> T {
        self.state.lock().upkeep_since.get_or_insert_with(|| jailed.cpu_time().unwrap_or_default());
        let outcome = work();

        let mut state = self.state.lock();
        if let Some(before) = state.upkeep_since.take() {
            state.upkeep_cpu += jailed.cpu_time().unwrap_or_default().saturating_sub(before);
        }
        outcome
    }

    /// Sets the time from which the guest must not run, for its present worker and for later ones.
    pub(super) fn set_lease(&self, until: Option<Instant>) -> Result<(), PoolError> {
        let mut state = self.state.lock();
        if let Form::Awake(jailed) = &state.form {
            jailed.set_lease(until)?;
        }
        state.lease = until;
        Ok(())
    }

    /// Returns whether the machine's lease has ended.
    pub(super) fn is_suspended(&self) -> bool {
        self.state.lock().lease.is_some_and(|until| until <= Instant::now())
    }

    /// Returns the time of the last request, if the machine has a worker and its vCPUs run.
    pub(super) fn awake_and_unused_since(&self) -> Option<Instant> {
        let state = self.state.lock();
        (matches!(state.form, Form::Awake(_)) && !state.is_paused).then_some(state.used)
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        self.state.lock().is_paused = is_paused;
    }

    /// Records rate limits, so that later workers get them too.
    pub(super) fn set_limits(&self, limits: RateLimits) {
        let mut state = self.state.lock();
        let cpu_millis = limits.cpu_millis.or(state.limits.and_then(|earlier| earlier.cpu_millis));
        state.limits = Some(RateLimits { cpu_millis, ..limits });
    }

    /// Returns the machine's worker, which is started if there is none. In that case `on_start` gets the earlier form, before
    /// any further change. After an error the machine is unchanged.
    pub(super) fn wake(&self, pool: &Pool, on_start: impl FnOnce(&Form)) -> Result<Arc<Jailed>, EngineError> {
        let _transition = self.transition.lock();
        let earlier = self.peek();
        let jailed = match &earlier {
            Form::Awake(jailed) => {
                self.state.lock().used = Instant::now();
                return Ok(Arc::clone(jailed));
            }
            Form::Unstarted(start) => Arc::new(start.run(pool, self.forked_as)?),
            Form::Parked(parked) => Arc::new(self.continue_from(pool, parked)?),
            Form::Killed => return Err(unknown_machine(self.forked_as)),
        };

        self.change_to(Form::Awake(Arc::clone(&jailed)), Duration::ZERO);
        on_start(&earlier);
        Ok(jailed)
    }

    fn continue_from(&self, pool: &Pool, parked: &Parked) -> Result<Jailed, EngineError> {
        let limits = self.state.lock().limits;
        let jailed = pool.wake(parked, limits).map_err(pool_error)?;
        crate::metrics::woken();
        Ok(jailed)
    }

    /// Parks the machine, unless it has been used after `quiet_since` or its worker declines. Returns whether it has, after
    /// calling `on_parked`, which precedes any wake.
    pub(super) fn park(&self, quiet_since: Instant, on_parked: impl FnOnce(&Parked)) -> Result<bool, EngineError> {
        let _transition = self.transition.lock();
        let is_unused = self.awake_and_unused_since().is_some_and(|used| used < quiet_since);
        let Form::Awake(jailed) = self.peek() else { return Ok(false) };
        // Any reference besides the form's and this one belongs to a request in progress.
        if !is_unused || Arc::strong_count(&jailed) > 2 {
            return Ok(false);
        }

        let cpu = jailed.cpu_time().unwrap_or_default();
        let Some(parked) = jailed.park(quiet_since).map_err(pool_error)?.map(Arc::new) else { return Ok(false) };
        self.change_to(Form::Parked(Arc::clone(&parked)), cpu);
        on_parked(&parked);
        Ok(true)
    }

    /// Kills the machine. Dropping it is not enough, because concurrent calls may have references.
    pub(super) fn kill(&self) {
        let earlier = std::mem::replace(&mut self.state.lock().form, Form::Killed);
        if let Form::Awake(jailed) = earlier {
            jailed.kill();
        }
    }

    /// Sets the form, unless the machine has been killed meanwhile. `cpu` is the time that its last worker has used.
    fn change_to(&self, form: Form, cpu: Duration) {
        let mut state = self.state.lock();
        if !matches!(state.form, Form::Killed) {
            state.used = Instant::now();
            let earlier = std::mem::replace(&mut state.form, form);

            state.earlier_cpu += cpu;
            if let Form::Awake(jailed) = &earlier {
                state.earlier_writes += jailed.disk_writes();
            }
            if let (Form::Awake(jailed), Some(until)) = (&state.form, state.lease) {
                // A new worker has no unread requests, so this fails only if it has exited.
                let _ = jailed.set_lease(Some(until));
            }

            // Closing a machine's files may take a while.
            drop(state);
            drop(earlier);
        } else if let Form::Awake(jailed) = form {
            jailed.kill();
        }
    }
}

impl Form {
    /// See [`Jailed::console`].
    pub(super) fn console(&self) -> Result<(Vec<u8>, u64), PoolError> {
        match self {
            Self::Awake(jailed) => jailed.console(),
            Self::Parked(parked) => Ok(parked.console()),
            Self::Unstarted(_) | Self::Killed => Ok((Vec::new(), 0)),
        }
    }

    /// See [`Jailed::root_disk`].
    pub(super) fn root_disk(&self) -> Option<vm::disk::Disk> {
        match self {
            Self::Awake(jailed) => jailed.root_disk(),
            Self::Parked(parked) => parked.root_disk(),
            Self::Unstarted(_) | Self::Killed => None,
        }
    }
}

impl Start {
    fn run(&self, pool: &Pool, id: MachineId) -> Result<Jailed, EngineError> {
        let options = ForkOptions { limit_bytes: self.limit_bytes, ..ForkOptions::default() };
        let forked = pool.fork(&self.image, &[id], options).pop().expect("fork returns one result per ID");
        let (jailed, _) = forked.map_err(pool_error)?;

        let connection = (self.identify)(id, &|| jailed.connect(PORT).ok()).map_err(|error| {
            let (console, _) = jailed.console().unwrap_or_default();
            guest_error(&format!("starting machine {id} at its first use"), &error, &console)
        })?;

        if let Some(stream) = connection {
            jailed.keep_stream(PORT, stream);
        }
        Ok(jailed)
    }
}
