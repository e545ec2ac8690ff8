//! Machines of this node, running and ended.

use std::collections::HashMap;
use std::mem::DropGuard;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use api::wire::{Egress, Lifecycle};
use control::state::Resources;
use parking_lot::Mutex;
use types::{MachineId, NodeId, Reason, Tenant};
use uuid::Uuid;
use vm::class::Devices;

use super::idle::Activity;
use super::images::residency_of;
use super::memory::Accounts;
use super::{Outcome, batch_outcome, in_parallel};
use crate::engine::{Ended, Engine, EngineError, ErrorKind, Freeze, ImageFacts, Residency, Usage};
use crate::error::NodeError;
use crate::metrics;
use crate::published::WaitingPorts;
use crate::registry::{EXPIRED, Machine, MachineGuard, Registry};
use crate::remains::{Remains, Stopped, asks_for_reboot, refusal_to_reboot};
use network::Rules;

/// Interval at which the reaper checks for shutdown and for expired lifetimes.
const REAPER_INTERVAL: Duration = Duration::from_millis(100);

/// The running and ended machines of this node. The code that forks new machines is in [`children`](super::children).
pub struct Machines {
    /// The machines that have stopped unasked, and whose disks are not stored yet.
    pub remains: Remains,
    /// The ports of the machines that are asleep or reboot.
    pub waiting_ports: WaitingPorts,
    pub(super) engine: Arc<dyn Engine>,
    pub(super) registry: Arc<Registry>,
    pub(super) accounts: Mutex<Accounts>,
    pub(super) activity: Mutex<Activity>,
    pub(super) vcpu_millis: AtomicU64,
    /// The node whose tag the IDs of new machines have.
    pub(super) node: Mutex<NodeId>,
    reaper: Mutex<Option<JoinHandle<()>>>,
    stopping: AtomicBool,
}

/// A machine with its resource usage and console output.
#[derive(Clone, Debug)]
pub struct MachineView {
    /// The machine.
    pub machine: Machine,
    /// Current memory use and CPU time, if the machine is running.
    pub usage: Option<Usage>,
    /// The tail of the console output.
    pub console: Vec<u8>,
    /// Number of earlier console bytes that were dropped.
    pub console_dropped_bytes: u64,
    /// How much of the machine's image is in this node's memory. Set only while the machine is running.
    pub residency: Option<Residency>,
}

/// The killed machines, and those that could not be killed.
pub type Killed = Outcome<MachineId, MachineId>;

impl Machine {
    /// Returns whether the guest has an agent that is not ready yet.
    #[must_use]
    pub fn is_starting(&self) -> bool {
        self.has_agent() && self.readiness.is_none()
    }

    /// Returns whether the machine is a Linux guest.
    #[must_use]
    pub fn has_agent(&self) -> bool {
        self.class.devices() != Devices::None
    }
}

impl Machines {
    /// Starts the reaper thread, which handles machines that exit on their own, and the memory monitor thread.
    pub(super) fn start(engine: Arc<dyn Engine>, registry: Arc<Registry>) -> Arc<Self> {
        let exits = engine.ended();
        let machines = Arc::new(Self {
            remains: Remains::default(),
            waiting_ports: WaitingPorts::default(),
            engine,
            registry,
            accounts: Mutex::default(),
            activity: Mutex::default(),
            vcpu_millis: AtomicU64::new(1),
            node: Mutex::new(NodeId::from_uuid(uuid::Uuid::nil())),
            reaper: Mutex::new(None),
            stopping: AtomicBool::new(false),
        });
        let weak = Arc::downgrade(&machines);
        let reaper = std::thread::Builder::new().name("reaper".to_owned()).spawn(move || reap_all(&weak, &exits));
        let reaper = reaper.expect("cannot start the reaper thread");
        *machines.reaper.lock() = Some(reaper);
        let weak = Arc::downgrade(&machines);
        let monitor = std::thread::Builder::new().name("memory".to_owned()).spawn(move || monitor_memory(&weak));
        monitor.expect("cannot start the memory monitor thread");
        machines
    }

    /// Sets the ID of this node, for the IDs of new machines.
    pub fn set_node(&self, node: NodeId) {
        *self.node.lock() = node;
    }

    /// Returns what `read` makes of each running or ended machine, oldest first. It must not block.
    pub fn select<T>(&self, read: impl Fn(&Machine) -> Option<T>) -> Vec<T> {
        self.registry.select(read)
    }

    /// Returns whether an operation holds a machine's lock or waits for it.
    #[must_use]
    pub fn is_locked(&self, id: MachineId) -> bool {
        self.registry.is_locked(id)
    }

    /// Takes a running machine's name away.
    ///
    /// # Errors
    /// [`NodeError`] if there is no such machine.
    pub fn clear_name(&self, guard: &MachineGuard) -> Result<(), NodeError> {
        self.registry.change(guard, |machine| machine.name = None)
    }

    /// Stops the reaper thread.
    pub(super) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        let reaper = self.reaper.lock().take();
        if let Some(reaper) = reaper
            && reaper.join().is_err()
        {
            tracing::error!("the reaper panicked");
        }
    }

    /// Kills machines for a client. Returns the result for each ID, in their order.
    #[must_use]
    pub fn kill(&self, ids: &[MachineId]) -> Vec<Result<MachineId, NodeError>> {
        let claims: Vec<_> = ids.iter().map(|id| self.registry.claim_on_request(*id)).collect();
        let claimed: Vec<MachineId> = claims.iter().flatten().copied().collect();

        let (_, failures) = self.kill_and_log(&claimed);
        let failures: HashMap<MachineId, NodeError> = failures.into_iter().collect();
        claims.into_iter().map(|claim| claim.and_then(|id| failures.get(&id).cloned().map_or(Ok(id), Err))).collect()
    }

    /// Kills all running machines for a client, optionally within one tenant.
    #[must_use]
    pub fn kill_running(&self, tenant: Option<&Tenant>) -> Killed {
        let is_wanted = |machine: &Machine| machine.exit.is_none() && tenant.is_none_or(|tenant| machine.tenant == *tenant);
        let mut claimed = Vec::new();
        let mut failures = Vec::new();
        for machine in self.all().into_iter().filter(is_wanted) {
            match self.registry.claim_on_request(machine.forked.id) {
                Ok(id) => claimed.push(id),
                Err(NodeError::Ended { .. }) => {}
                // The other node of the move has the machine, and gets the request too.
                Err(NodeError::Transition(refused)) if refused.state == Lifecycle::Moving => {}
                Err(error) => failures.push((machine.forked.id, error)),
            }
        }

        let (killed, more_failures) = self.kill_and_log(&claimed);
        failures.extend(more_failures);
        (killed, failures)
    }

    /// Kills one machine. This is not logged, since it happens at the end of every task.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is not running, or cannot be killed.
    pub fn kill_one(&self, id: MachineId) -> Result<(), NodeError> {
        let (killed, failures) = self.kill_claimed(&[self.registry.claim(id)?]);
        batch_outcome(killed, failures).map(drop)
    }

    fn kill_and_log(&self, claimed: &[MachineId]) -> Killed {
        let (killed, failures) = self.kill_claimed(claimed);
        tracing::info!(killed = killed.len(), failures = failures.len(), "kill");
        (killed, failures)
    }

    /// Flushes the volumes of claimed machines, and kills them.
    fn kill_claimed(&self, claimed: &[MachineId]) -> Killed {
        let mut killed = Vec::with_capacity(claimed.len());
        let mut failures = Vec::new();
        let mut unflushed = self.flush_volumes_of(claimed);
        for (id, outcome) in claimed.iter().zip(in_parallel(claimed, |id| self.end_claimed(*id, "killed on request"))) {
            match outcome.and_then(|()| unflushed.remove(id).map_or(Ok(()), |error| Err(error.into()))) {
                Ok(()) => killed.push(*id),
                Err(error) => failures.push((*id, error)),
            }
        }

        (killed, failures)
    }

    /// Returns all machines, including ended ones, oldest first.
    #[must_use]
    pub fn all(&self) -> Vec<Machine> {
        self.registry.machines()
    }

    /// Returns the running and ended machines that have a name.
    #[must_use]
    pub fn named(&self, name: &types::FullName) -> Vec<Machine> {
        self.registry.named(name)
    }

    /// Resolves a machine's ID or ID suffix, optionally within one tenant.
    ///
    /// # Errors
    /// [`NodeError`] if the ID is unknown or ambiguous.
    pub fn id_of(&self, given: &str, tenant: Option<&Tenant>) -> Result<MachineId, NodeError> {
        self.registry.machine_id(given, tenant)
    }

    /// Returns a machine with its resource usage and console output.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is unknown.
    pub fn machine(&self, id: MachineId) -> Result<MachineView, NodeError> {
        let machine = self.registry.machine(id)?;
        if let Some(exit) = &machine.exit {
            let (console, console_dropped_bytes) = (exit.console.to_vec(), exit.console_dropped_bytes);
            return Ok(MachineView { machine, usage: None, console, console_dropped_bytes, residency: None });
        }
        // The machine may exit between these calls, so return whatever is available.
        let usage = self.engine.usage(id);
        let usage =
            usage.inspect_err(|error| tracing::debug!(machine = %id, %error, "cannot query the machine's resource usage")).ok();
        let (console, console_dropped_bytes) = self.whole_console(id);
        let residency = residency_of(&*self.engine, machine.image);
        let machine = self.registry.machine(id)?;
        Ok(MachineView { machine, usage, console, console_dropped_bytes, residency })
    }

    /// Runs commands in the probe guest of a running machine.
    ///
    /// # Errors
    /// [`NodeError`] if there is no such machine, or a command has no reply.
    #[cfg(feature = "bench")]
    pub fn probe(&self, id: MachineId, commands: &[vm::probe::Command]) -> Result<Vec<crate::engine::Probed>, NodeError> {
        self.registry.running_machine(id)?;
        Ok(self.engine.probe(id, commands)?)
    }

    /// Sets a running machine's lifetime, counted from now. With `None`, it runs until it is killed.
    ///
    /// # Errors
    /// [`NodeError`] if there is no such machine.
    pub fn set_lifetime(&self, guard: &MachineGuard, lifetime: Option<Duration>) -> Result<(), NodeError> {
        self.registry.set_lifetime(guard, lifetime)
    }

    /// Replaces a running machine's egress rules.
    ///
    /// # Errors
    /// [`NodeError`] if the rules are invalid or cannot be applied. The previous rules stay in effect.
    pub fn set_egress(&self, guard: &MachineGuard, egress: Egress) -> Result<(), NodeError> {
        let rules = Rules::of(&egress)?;
        let machine = self.registry.running_machine(guard.id())?;
        let rules = self.with_interception(rules, &machine.tenant);
        let network = self.engine.guest_network().filter(|network| network.gateway().is_some());
        let (network, guest) = network.zip(machine.guest_id()).ok_or(NodeError::NoNat)?;

        network.set_rules(guest, &rules).map_err(EngineError::from)?;
        self.install_authority(&[guard.id()], &rules);
        self.registry.change(guard, |machine| Arc::make_mut(&mut machine.terms).egress = Some(egress))
    }

    /// Waits until no other operation may change a machine.
    pub async fn guard(&self, id: MachineId) -> MachineGuard {
        self.registry.guard(id).await
    }

    /// Returns the machines with private addresses that run, or are just leaving their workers.
    #[must_use]
    pub fn members(&self) -> Vec<Machine> {
        self.registry.members()
    }

    /// Returns a running or ended machine on this node.
    #[must_use]
    pub fn known(&self, id: MachineId) -> Option<Machine> {
        self.registry.machine(id).ok()
    }

    /// Returns a running machine of this node.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is unknown or has ended.
    pub fn running(&self, id: MachineId) -> Result<Machine, NodeError> {
        self.registry.running_machine(id)
    }

    /// Returns the CPU that the guests of a class see.
    #[must_use]
    pub fn cpu_of(&self, class: vm::Class) -> types::CpuProfile {
        self.engine.host().and_then(|host| host.profile_of(class)).unwrap_or_else(|| self.engine.cpu())
    }

    /// Returns whether the worker of a machine has exited by itself.
    #[must_use]
    pub fn has_exited(&self, id: MachineId) -> bool {
        self.engine.has_exited(id)
    }

    /// Returns whether a machine has the CPU model x86-64-v2.
    #[must_use]
    pub fn lacks_avx(&self, id: MachineId) -> bool {
        self.known(id).is_some_and(|machine| self.cpu_of(machine.class).lacks_avx())
    }

    /// Forgets a machine that has ended here, so that its ID can be used again.
    pub fn forget_ended(&self, guard: &MachineGuard) {
        self.registry.forget_ended(guard.id());
    }

    pub(super) fn end_overdue(self: &Arc<Self>, now: Instant) {
        let end = |machines: &Self, id: MachineId, why: &str| match machines.end_claimed(id, why) {
            Ok(()) => tracing::info!(machine = %id, "killed a machine whose lifetime expired"),
            Err(error) => tracing::warn!(machine = %id, %error, "cannot kill a machine whose lifetime expired"),
        };
        let mut overdue = self.registry.claim_overdue(now);
        // A guest may take long to flush its volumes, which must not delay the reaper.
        overdue.retain(|&id| {
            let machines = Arc::clone(self);
            let flush_and_end = move || match machines.flush_volumes(id) {
                Ok(()) => end(&machines, id, EXPIRED),
                Err(error) => end(&machines, id, &format!("{EXPIRED}; {}", error.message)),
            };
            !self.known(id).is_some_and(|machine| machine.writes_to_volume())
                || std::thread::Builder::new().spawn(flush_and_end).is_err()
        });
        in_parallel(&overdue, |id| end(self, *id, EXPIRED));
    }

    /// Records the job task that a machine runs.
    pub fn runs_task(&self, machine: MachineId, job: Uuid, task: u32) {
        self.registry.runs_task(machine, job, task);
    }

    /// Returns the resources that the cluster state does not track: what is reserved for running machines that are not job tasks,
    /// plus any measured memory that is not tracked elsewhere.
    #[must_use]
    pub fn taken(&self) -> Resources {
        let (machines, vcpus, claimed_bytes) = self.registry.taken();
        let accounts = self.accounts();
        let memory_bytes = claimed_bytes.saturating_sub(accounts.unused_claim_bytes).saturating_add(accounts.uncounted_bytes());
        let vcpus = vcpus.saturating_sub(accounts.parked_vcpus);
        drop(accounts);

        Resources { memory_bytes, cpu_millis: vcpus * self.vcpu_millis.load(Ordering::Relaxed), machines }
    }

    /// Sets the CPU time that each vCPU counts for, in thousandths of a CPU.
    pub fn set_vcpu_millis(&self, millis: u64) {
        self.vcpu_millis.store(millis, Ordering::Relaxed);
    }

    /// Kills every machine.
    ///
    /// # Errors
    /// The first machine's [`NodeError`] if no machine could be killed.
    pub fn kill_all(&self) -> Result<(), NodeError> {
        let (killed, failures) = self.kill_and_log(&self.registry.claim_all());
        batch_outcome(killed, failures).map(drop)
    }

    /// Connects to the agent in a running Linux guest. Fails if the guest has not yet applied its new identity after the fork.
    ///
    /// # Errors
    /// [`NodeError`] if there is no such machine, it has no agent, it has no identity yet, or it is suspended.
    pub fn connect(&self, id: MachineId) -> Result<UnixStream, NodeError> {
        // Refuse clients until the guest has applied its new identity. A machine without an agent skips this check, because the
        // engine rejects the connection anyway.
        let machine = self.registry.running_machine(id)?;
        if machine.is_starting() || self.remains.is_rebooting(id) {
            return Err(NodeError::NotReady { id: id.to_string() });
        }
        if machine.is_suspended() {
            return Err(NodeError::Suspended { id: id.to_string() });
        }
        Ok(self.engine.connect(id)?)
    }

    /// Freezes a running machine. Its vCPUs may be stopped, and its agent is not needed.
    pub(super) fn freeze(&self, id: MachineId) -> Result<(ImageFacts, Freeze), NodeError> {
        let mounting = self.registry.running_machine(id)?.mounting;
        let _no_mounts = mounting.read();

        let egress = self.registry.running_machine(id)?.egress_lists();
        let (facts, freeze) = self.engine.freeze(id, egress)?;
        metrics::frozen(&freeze);
        Ok((facts, freeze))
    }

    /// Kills a machine. The caller must hold the machine's claim in the registry: the exclusive right to end it. `why` becomes
    /// the detail of the exit reason.
    pub(super) fn end_claimed(&self, id: MachineId, why: &str) -> Result<(), NodeError> {
        // Release the claim even if the engine panics. A machine that stayed claimed could never be killed.
        let _claim = DropGuard::new((), |()| self.registry.release_claim(id));

        // The console goes with the worker. A task's output is in its result, so it needs no request to the worker.
        let is_task = self.known(id).is_some_and(|machine| machine.purpose.is_task());
        let (tail, dropped_bytes) = if is_task { (Vec::new(), 0) } else { self.console_end(id) };

        let reason = match self.engine.kill(id) {
            Ok(()) | Err(EngineError { kind: ErrorKind::UnknownMachine, .. }) => Reason::Killed,
            Err(EngineError { kind: ErrorKind::Ended(reason), .. }) => reason,
            Err(error) => return Err(error.into()),
        };
        tracing::debug!(machine = %id, %reason, "machine killed");
        metrics::killed();
        metrics::ended(reason);
        self.registry.ended(id, Ended { reason, detail: why.to_owned() }, Arc::from(tail), dropped_bytes);
        self.accounts().remove(id);
        Ok(())
    }

    /// Kills a machine and removes its entry. Returns the entry if something else had ended the machine.
    pub(super) fn unregister(&self, id: MachineId) -> Option<Machine> {
        let mut was_killed_here = false;
        loop {
            if let Ok(id) = self.registry.claim(id) {
                self.registry.leave_silently(id);
                was_killed_here = self.end_claimed(id, "it was paused").is_ok();
            }
            let machine = self.known(id)?;
            if machine.exit.is_some() {
                self.registry.forget_ended(id);
                return (!was_killed_here).then_some(machine);
            }
            // Another thread is already ending the machine. Wait for that thread to finish.
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Handles the exit of a machine's worker. The machine ends, unless its guest has asked for a reboot and may have one.
    pub(super) fn handle_exit(&self, id: MachineId, mut ended: Ended) {
        let running = self.running(id).ok().filter(|machine| machine.lifecycle == Lifecycle::Running);
        if let Some(machine) = running.filter(|machine| self.remains.wants(machine))
            && asks_for_reboot(&ended, &self.console_of(id))
        {
            match refusal_to_reboot(&machine) {
                Some(refusal) => ended.detail = refusal,
                None if self.keep_remains(id, &ended, true) => return,
                None => {}
            }
        }

        if self.registry.report_exit(id, &ended) {
            self.reap_claimed(id, ended);
        }
    }

    /// Takes the disk of a machine that has stopped, if it has one that is wanted. Returns whether it has.
    fn keep_remains(&self, id: MachineId, ended: &Ended, is_reboot: bool) -> bool {
        let Some(machine) = self.known(id).filter(|machine| self.remains.wants(machine)) else { return false };
        let Some(disk) = self.engine.disk_of(id) else { return false };

        // The entry of a machine that ends must not keep its ports open.
        let machine = Machine { published: Arc::default(), ..machine };
        self.remains.add(Stopped { machine, ended: ended.clone(), is_reboot, disk });
        true
    }

    /// Cleans up after a machine and records its exit. The caller must hold the machine's claim in the registry.
    pub(super) fn reap_claimed(&self, id: MachineId, ended: Ended) {
        tracing::info!(machine = %id, reason = %ended.reason, detail = ended.detail, "machine ended");
        metrics::ended(ended.reason);

        // This comes first, so that whoever sees the end can wait for the disk.
        if !self.remains.contains(id) {
            self.keep_remains(id, &ended, false);
        }

        let (tail, dropped_bytes) = self.console_end(id);
        // Record the exit before the cleanup: callers that no longer find the machine in the engine get the reason from the
        // registry.
        self.registry.ended(id, ended, Arc::from(tail), dropped_bytes);
        self.accounts().remove(id);
        if let Err(error) = self.engine.kill(id) {
            tracing::debug!(machine = %id, %error, "the machine was already cleaned up");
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

/// Reaps machines that exit on their own and kills expired ones, until the node stops.
fn reap_all(machines: &Weak<Machines>, exits: &Receiver<(MachineId, Ended)>) {
    loop {
        let message = exits.recv_timeout(REAPER_INTERVAL);
        let Some(machines) = machines.upgrade() else { return };
        if machines.stopping.load(Ordering::Acquire) {
            return;
        }
        machines.end_overdue(Instant::now());
        match message {
            Ok((id, ended)) => machines.handle_exit(id, ended),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
