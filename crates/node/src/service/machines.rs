//! Machines of this node, running and ended.

use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::wire::Egress;
use parking_lot::Mutex;
use types::{MachineId, Reason, Tenant};
use uuid::Uuid;
use vm::class::Devices;

use super::images::residency_of;
use super::memory::Accounts;
use super::{OnDrop, Outcome, check_count, first_if_none, in_parallel};
use crate::engine::{Ended, Engine, EngineError, ErrorKind, Residency, Usage};
use crate::error::NodeError;
use crate::metrics;
use crate::nat::Rules;
use crate::registry::{Machine, MachineState, Registry};

/// What is kept of the console of a machine that has ended, in bytes: 10,000 of them are 40 MiB.
const ENDED_CONSOLE_BYTES: usize = 4096;
/// How soon the reaper notices that the node stops, or a machine's lifetime is over.
const REAPER_LOOKS_UP_EVERY: Duration = Duration::from_millis(100);

/// Machines of this node, running and ended. They are forked in [`children`](super::children).
pub struct Machines {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) registry: Arc<Registry>,
    pub(super) accounts: Mutex<Accounts>,
    reaper: Mutex<Option<JoinHandle<()>>>,
    stopping: AtomicBool,
}

/// A machine with its resource usage and console output.
#[derive(Clone, Debug)]
pub struct MachineView {
    /// The machine.
    pub machine: Machine,
    /// The memory and CPU time that it uses now, if it runs.
    pub usage: Option<Usage>,
    /// The end of its console output.
    pub console: Vec<u8>,
    /// How many bytes it printed before that.
    pub console_dropped_bytes: u64,
    /// How much of its image is resident, if it runs.
    pub residency: Option<Residency>,
}

/// What [`Machines::kill`] has done: machines that are gone, and ids that it could not end.
pub type Killed = Outcome<MachineId, String>;

impl Machines {
    /// Starts the reaper, a thread that listens for machines that end by themselves, and the thread that measures memory.
    pub(super) fn start(engine: Arc<dyn Engine>, registry: Arc<Registry>) -> Arc<Self> {
        let heard = engine.ended();
        let machines = Arc::new(Self {
            engine,
            registry,
            accounts: Mutex::default(),
            reaper: Mutex::new(None),
            stopping: AtomicBool::new(false),
        });
        let weak = Arc::downgrade(&machines);
        let reaper = std::thread::Builder::new().name("reaper".to_owned()).spawn(move || reap_all(&weak, &heard));
        let reaper = reaper.expect("a process that starts can have a thread");
        *machines.reaper.lock() = Some(reaper);
        let weak = Arc::downgrade(&machines);
        let monitor = std::thread::Builder::new().name("memory".to_owned()).spawn(move || monitor_memory(&weak));
        monitor.expect("a process that starts can have a thread");
        machines
    }

    /// Stops the reaper.
    pub(super) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        let reaper = self.reaper.lock().take();
        if let Some(reaper) = reaper
            && reaper.join().is_err()
        {
            tracing::error!("the reaper panicked");
        }
    }

    /// Ends machines by their ids, or all of them: those of one tenant, or of every tenant.
    ///
    /// # Errors
    /// That of the first id, if none could be ended.
    pub fn kill(&self, ids: &[String], all: bool, tenant: Option<&Tenant>) -> Result<Killed, NodeError> {
        let (mut claimed, mut failures) = (Vec::new(), Vec::new());
        match (ids, all) {
            ([], true) => claimed = self.registry.claim_all(tenant),
            ([], false) => return Err(NodeError::NothingNamed),
            (_, true) => return Err(NodeError::IdsAndAll),
            (ids, false) => {
                check_count(ids.len() as u64)?;
                for given in ids {
                    let named = self.registry.machine_id(given, tenant);
                    match named.and_then(|id| self.registry.claim(&id.to_string())) {
                        Ok(id) => claimed.push(id),
                        Err(error) => failures.push((given.clone(), error)),
                    }
                }
            }
        }
        let mut killed = Vec::with_capacity(claimed.len());
        for (id, outcome) in claimed.iter().zip(in_parallel(&claimed, |id| self.end_claimed(*id, "asked for"))) {
            match outcome {
                Ok(()) => killed.push(*id),
                Err(error) => failures.push((id.to_string(), error)),
            }
        }
        tracing::info!(killed = killed.len(), failures = failures.len(), "kill");
        first_if_none(killed, failures)
    }

    /// All machines, oldest first; those that ended too.
    #[must_use]
    pub fn all(&self) -> Vec<Machine> {
        self.registry.machines()
    }

    /// Finds a machine by its id or the end of it, among those of one tenant, or all.
    ///
    /// # Errors
    /// [`NodeError`] if there is none or several.
    pub fn id_of(&self, given: &str, tenant: Option<&Tenant>) -> Result<MachineId, NodeError> {
        self.registry.machine_id(given, tenant)
    }

    /// One machine, with its resource usage and console output.
    ///
    /// # Errors
    /// [`NodeError`] if there is none or several.
    pub fn machine(&self, given: &str) -> Result<MachineView, NodeError> {
        let machine = self.registry.machine(given)?;
        let id = machine.forked.id;
        if let MachineState::Ended { console, .. } = &machine.state {
            let console = console.to_vec();
            return Ok(MachineView { machine, usage: None, console, console_dropped_bytes: 0, residency: None });
        }
        // It may end between two of these calls: then what is known is shown.
        let usage = self.engine.usage(id);
        let usage = usage.inspect_err(|error| tracing::debug!(machine = %id, %error, "usage is not known")).ok();
        let (console, console_dropped_bytes) = self.engine.console(id).unwrap_or_default();
        let residency = residency_of(&*self.engine, machine.image);
        let machine = self.registry.machine(&id.to_string())?;
        Ok(MachineView { machine, usage, console, console_dropped_bytes, residency })
    }

    /// Has the probe of a running machine carry out commands.
    ///
    /// # Errors
    /// [`NodeError`] if there is no such machine, or a command has no reply.
    #[cfg(feature = "bench")]
    pub fn probe(&self, given: &str, commands: &[vm::probe::Command]) -> Result<Vec<crate::engine::Probed>, NodeError> {
        Ok(self.engine.probe(self.registry.running_machine(given)?, commands)?)
    }

    /// Gives a running machine another lifetime, from now on. `None`: it runs until somebody ends it.
    ///
    /// # Errors
    /// [`NodeError`] if there is no such machine.
    pub fn set_lifetime(&self, given: &str, lifetime: Option<Duration>) -> Result<MachineId, NodeError> {
        self.registry.set_lifetime(given, lifetime)
    }

    /// Changes what a running machine may reach.
    ///
    /// # Errors
    /// [`NodeError`]; it reaches what it did before.
    pub fn set_egress(&self, id: MachineId, egress: Egress) -> Result<(), NodeError> {
        let (given, rules) = (id.to_string(), Rules::of(&egress)?);
        self.registry.running_machine(&given)?;
        let link = self.registry.machine(&given)?.readiness.and_then(|readiness| readiness.link);
        let (nat, link) = self.engine.nat().zip(link).ok_or(NodeError::NoNat)?;
        nat.set(link.guest, &rules).map_err(EngineError::from)?;
        self.registry.change(&given, |machine| Arc::make_mut(&mut machine.terms).egress = Some(egress)).map(drop)
    }

    /// A machine that runs here, or has ended here.
    #[must_use]
    pub fn known(&self, id: MachineId) -> Option<Machine> {
        self.registry.machine(&id.to_string()).ok()
    }

    fn end_overdue(&self) {
        let overdue = self.registry.claim_overdue(Instant::now());
        for (id, ended) in overdue.iter().zip(in_parallel(&overdue, |id| self.end_claimed(*id, "its lifetime was over"))) {
            match ended {
                Ok(()) => tracing::info!(machine = %id, "its lifetime was over"),
                Err(error) => tracing::warn!(machine = %id, %error, "its lifetime is over, and it cannot be ended"),
            }
        }
    }

    /// Notes that a machine runs this task of a job.
    pub fn runs_task(&self, machine: MachineId, job: Uuid, task: u32) {
        self.registry.runs_task(machine, job, task);
    }

    /// How many running machines are not tasks of jobs, and the memory in bytes that the cluster has to count beside its tasks and
    /// images: the claims of those machines, and whatever is measured beyond all of that.
    #[must_use]
    pub fn taken(&self) -> (u64, u64) {
        let (machines, claimed_bytes) = self.registry.taken();
        (machines, claimed_bytes.saturating_add(self.accounts().uncounted_bytes()))
    }

    /// Ends every machine.
    ///
    /// # Errors
    /// [`NodeError`] of the first one that could not be ended, if none could.
    pub fn kill_all(&self) -> Result<(), NodeError> {
        self.kill(&[], true, None).map(drop)
    }

    /// Connects to the agent of a running Linux guest that has its identity.
    ///
    /// # Errors
    /// [`NodeError`] if there is no such machine, it has no agent, or it has no identity yet.
    pub fn connect(&self, given: &str) -> Result<UnixStream, NodeError> {
        let id = self.registry.running_machine(given)?;
        // Without an agent the engine refuses. With one, nobody else may connect until the machine has been given its identity.
        let image = self.registry.machine(&id.to_string())?;
        let has_agent = self.engine.image(image.image).is_ok_and(|facts| facts.class.devices() != Devices::None);
        if has_agent && image.readiness.is_none() {
            return Err(NodeError::NotReady { id: id.to_string() });
        }
        Ok(self.engine.connect(id)?)
    }

    /// Ends a machine that this caller has claimed, because somebody asked, or had asked when it was forked.
    pub(super) fn end_claimed(&self, id: MachineId, why: &str) -> Result<(), NodeError> {
        // Also if the engine panics: a machine that stayed claimed could never be ended.
        let _claim = OnDrop(|| self.registry.give_back(id));
        let reason = match self.engine.kill(id) {
            Ok(()) | Err(EngineError { kind: ErrorKind::UnknownMachine, .. }) => Reason::Killed,
            Err(EngineError { kind: ErrorKind::Ended(reason), .. }) => reason,
            Err(error) => return Err(error.into()),
        };
        tracing::debug!(machine = %id, %reason, "killed");
        metrics::killed();
        metrics::ended(reason);
        self.registry.ended(id, Ended { reason, detail: why.to_owned() }, Arc::from([]));
        self.accounts().remove(id);
        Ok(())
    }

    /// Clears up after a machine that ended by itself, which this caller has claimed.
    pub(super) fn reap_claimed(&self, id: MachineId, ended: Ended) {
        tracing::info!(machine = %id, reason = %ended.reason, detail = ended.detail, "ended");
        metrics::ended(ended.reason);
        let (console, _) = self.engine.console(id).unwrap_or_default();
        let tail = &console[console.len().saturating_sub(ENDED_CONSOLE_BYTES)..];
        // Recorded first: callers that find that the engine no longer knows the machine look here for the reason.
        self.registry.ended(id, ended, Arc::from(tail));
        self.accounts().remove(id);
        if let Err(error) = self.engine.kill(id) {
            tracing::debug!(machine = %id, %error, "nothing to clear up");
        }
    }
}

/// Keeps machines and images within the memory limit, until the node stops.
fn monitor_memory(machines: &Weak<Machines>) {
    let is_running = |machines: &Arc<Machines>| !machines.stopping.load(Ordering::Acquire);
    while let Some(interval) = machines.upgrade().filter(is_running).map(|machines| machines.check_memory()) {
        std::thread::sleep(interval);
    }
}

/// Reaps machines that end by themselves, until the node stops.
fn reap_all(machines: &Weak<Machines>, heard: &Receiver<(MachineId, Ended)>) {
    loop {
        let message = heard.recv_timeout(REAPER_LOOKS_UP_EVERY);
        let Some(machines) = machines.upgrade() else { return };
        if machines.stopping.load(Ordering::Acquire) {
            return;
        }
        machines.end_overdue();
        match message {
            Ok((id, ended)) => {
                if machines.registry.says_ended(id, &ended) {
                    machines.reap_claimed(id, ended);
                }
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
