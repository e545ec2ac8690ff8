//! Lets owned machines survive the loss of this node (docs/design/survival.md).
//!
//! | file | contents |
//! |---|---|
//! | this one | when a machine is saved, and when a reply may leave |
//! | `policy`, `tracked` | which machines are saved; the state of one machine's saves |
//! | `saver` | one save |
//! | `leases` | the leases that keep two copies from running |
//! | `standby` | the other side of saves and leases |
//! | `held` | the connection to an agent that holds back its replies |
//!
//! The takeover after a loss is in [`recoveries`](crate::recoveries).

mod held;
mod leases;
mod policy;
mod saver;
mod standby;
mod tracked;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::ErrorCode;
use api::wire::{ClusterEvent, Lifecycle, Protection};
use control::State;
use futures_util::future::BoxFuture;
use membership::background::{run_to_completion, supervise};
use membership::{LocalNode, OperationError};
use node::peers::Stream;
use node::registry::Machine;
use node::settings::Record;
use node::uses::Use;
use parking_lot::Mutex;
use storage::saved::SavedMachine;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use types::MachineId;

use self::held::{Held, Subject};
use self::leases::{Leases, is_mine};
use self::policy::{Exemption, exemption_in, exemption_of};
use self::saver::Saver;
pub use self::standby::{Standby, StandbyRequest};
pub(crate) use self::tracked::BUSY_SHARE;
use self::tracked::Tracked;
use crate::batch;
use crate::events::event;
use crate::networks::{GROUP_MAX, Networks};
use crate::owners::{Owners, is_recoverable};

/// The lease with which a machine starts on a node that has resumed it or has taken it in a move. It is shorter than any term.
pub(crate) const ARRIVAL_LEASE: Duration = Duration::from_secs(7);
/// Interval at which the machines are measured, and the time that each adds to it.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_PER_MACHINE: Duration = Duration::from_micros(100);
/// Maximum time for which a reply is held.
const HOLD_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which replies wait for a machine's first save.
const FIRST_SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which saves may fail before protection lapses, and the delay between the attempts for a reply.
const LAPSE_AFTER: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time for which a kill waits for an operation in progress, and for which a save in the background does.
const KILL_LOCK_TIMEOUT: Duration = Duration::from_secs(4);
const BACKGROUND_LOCK_TIMEOUT: Duration = Duration::from_millis(200);
/// Time for which a stop that kills machines waits for their standbys.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// Numbers of concurrent saves for two cores: of those that replies wait for, and of the others.
const REPLY_CONCURRENCY: usize = 4;
const BACKGROUND_CONCURRENCY: usize = 2;
/// After a save in the background, its slot stays unused for as long as the save has taken, but for no longer than this.
const REST_MAX: Duration = Duration::from_secs(1);

/// The reason for a save.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Reply,
    Background,
}

/// Saves this node's machines, and holds back the replies that acknowledge their changes.
pub struct Protector {
    local: Arc<LocalNode>,
    owners: Arc<Owners>,
    networks: Arc<Networks>,
    standby: Arc<Standby>,
    leases: Arc<Leases>,
    saver: Saver,
    tracked: Mutex<BTreeMap<MachineId, Tracked>>,
    reply_slots: Semaphore,
    background_slots: Semaphore,
    /// Set from the start of the node until it kills its machines on its way out.
    is_open: AtomicBool,
    /// Whether the machines whose forks have made no choice are protected.
    is_default: AtomicBool,
}

impl Protector {
    /// Creates the service. It saves nothing until it is [started](Self::start).
    #[must_use]
    pub fn new(local: &Arc<LocalNode>, owners: &Arc<Owners>, networks: &Arc<Networks>, standby: &Arc<Standby>) -> Arc<Self> {
        let leases = Arc::new(Leases::new(local.clone()));
        Arc::new(Self {
            local: local.clone(),
            owners: owners.clone(),
            networks: networks.clone(),
            standby: standby.clone(),
            saver: Saver::new(local.clone(), standby.clone(), leases.clone()),
            leases,
            tracked: Mutex::default(),
            reply_slots: Semaphore::new(node::cores::scale(REPLY_CONCURRENCY)),
            background_slots: Semaphore::new(node::cores::scale(BACKGROUND_CONCURRENCY)),
            is_open: AtomicBool::new(false),
            is_default: AtomicBool::new(true),
        })
    }

    /// Sets whether the machines whose forks have made no choice are protected.
    pub fn set_default(&self, is_default: bool) {
        self.is_default.store(is_default, Ordering::Relaxed);
    }

    /// Starts the background tasks, once the node knows whether it is in a cluster.
    pub fn start(self: &Arc<Self>) {
        self.is_open.store(true, Ordering::SeqCst);
        supervise("saves of machines", self, Self::save_changes);
        supervise("leases of machines", &self.leases, Leases::run);
    }

    /// Ends the saves. The machines that the node kills on its way out return from their last ones.
    pub fn close(&self) {
        self.is_open.store(false, Ordering::SeqCst);
    }

    /// Like [`Self::close`], for a stop that is meant to kill the machines. Removes their saves.
    pub async fn release_all(&self) {
        self.close();
        let live = self.local.service().machines().select(|machine| machine.is_live().then_some(machine.forked.id));
        let ids = Vec::from_iter(live.into_iter().filter(|id| self.may_have_save(*id)));

        if ids.is_empty() {
            return;
        }

        // The standbys may be stopping too, so the next start tells the log as well.
        if let Err(error) = self.owners.release_at_next_start().await {
            tracing::warn!(%error, "cannot record that this stop kills its machines");
        }
        if !matches!(timeout(RELEASE_TIMEOUT, self.saver.revoke(&ids)).await, Ok(Ok(()))) {
            tracing::warn!("cannot remove all saves of this node's machines; they may return if this node is declared lost");
        }
    }

    /// Returns a connection to a machine's agent on which each reply that acknowledges a change waits for a save.
    #[must_use]
    pub fn holding(self: &Arc<Self>, id: MachineId, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        let in_use = self.local.service().machines().begin_use(id);
        Box::new(Held::new(stream, Box::new(Connection { protector: Arc::clone(self), id, _in_use: in_use })))
    }

    /// Returns whether the disk of a machine that has just ended is kept: whether it was owned, and has not declined survival.
    pub(crate) fn keeps_disk(&self, machine: &Machine) -> bool {
        let is_listed = self.local.stale_state().owned.contains_key(&machine.forked.id);
        match exemption_in(&self.local, &self.local.stale_state(), machine, self.is_default()) {
            None => true,
            Some(exemption) => exemption == Exemption::Young && is_listed,
        }
    }

    /// Waits until a machine's present state would survive the loss of this node, if the machine is protected. The caller must
    /// hold no machine's lock.
    ///
    /// # Errors
    /// [`ErrorCode::OutcomeUnknown`] if the machine may return to an earlier state.
    pub async fn hold(self: &Arc<Self>, id: MachineId) -> Result<(), OperationError> {
        let Some(ticket) = self.mark_changed(id) else { return Ok(()) };
        Box::pin(self.wait_for_save(id, ticket)).await.map_err(|cause| {
            let message = format!("machine {id} has carried out the request, but may return to an earlier state: {cause}");
            OperationError::new(ErrorCode::OutcomeUnknown, message, "check the machine's state before you repeat the request")
        })
    }

    /// Like [`Self::hold`], for a resumed machine whose lifetime has started again. Its save has the earlier end.
    pub(crate) async fn hold_new_lifetime(self: &Arc<Self>, record: &Record) -> Result<(), OperationError> {
        if record.ends_unix_ms.is_some() && self.has_standby(record.id) { self.hold(record.id).await } else { Ok(()) }
    }

    /// Waits until machines that have ended here cannot return.
    ///
    /// # Errors
    /// [`ErrorCode::OutcomeUnknown`] if neither a quorum nor their standbys can be told.
    pub(crate) async fn confirm_ends(&self, ids: &[MachineId]) -> Result<(), OperationError> {
        let ids = Vec::from_iter(ids.iter().copied().filter(|id| self.may_have_save(*id)));
        if ids.is_empty() {
            return Ok(());
        }

        // A report passes over a machine that is locked, and a pause or a move removes it from the log itself.
        drop(timeout(KILL_LOCK_TIMEOUT, self.local.lock_machines(&ids)).await);
        if let Ok(member) = self.local.member() {
            self.owners.report_promptly(&ids).await;
            member.read_or_stale().await;
        }

        // A rollback may have started one again.
        let ended =
            Vec::from_iter(ids.into_iter().filter(|id| !self.local.machine(*id).is_ok_and(|machine| machine.is_live())));
        self.saver.revoke(&ended).await.map_err(|cause| {
            let message = format!("machine {} has ended on its node, but its standby may continue it: {cause}", ended[0]);
            OperationError::new(ErrorCode::OutcomeUnknown, message, "kill the machine again if it returns")
        })
    }

    /// Removes the saves of a machine that this node owns.
    pub(crate) async fn revoke(&self, id: MachineId) -> Result<(), OperationError> {
        self.saver.revoke(&[id]).await
    }

    /// Describes the protection of a running machine.
    pub(crate) fn describe(&self, id: MachineId) -> Option<Protection> {
        let machine = self.local.service().machines().running(id).ok()?;
        let state = self.local.stale_state();
        let standby = match self.local.member() {
            Ok(_) => state.standby_of(id),
            Err(_) => self.standby.saves.latest(id).map(|_| self.local.id()),
        };

        let exemption = exemption_in(&self.local, &state, &machine, self.is_default()).or_else(|| self.unit_of(&machine).err());
        let tracked = self.tracked.lock();
        let tracked = tracked.get(&id);
        let reason = match (exemption, tracked.and_then(|tracked| tracked.lapse.as_ref())) {
            (Some(exemption), _) => Some(exemption.to_string()),
            (None, Some(cause)) => Some(format!("it cannot be saved: {cause}")),
            (None, None) if standby.is_some() && tracked.is_some_and(Tracked::is_complete) => None,
            (None, None) => Some("it has not been saved yet".to_owned()),
        };

        Some(Protection {
            is_protected: reason.is_none(),
            is_suspended: machine.is_suspended(),
            standby,
            saved_unix_ms: tracked.and_then(|tracked| tracked.saved_unix_ms),
            reason,
        })
    }

    /// Records that a machine has changed. Returns the ticket of the change, unless the machine neither has nor needs a save.
    fn mark_changed(&self, id: MachineId) -> Option<u64> {
        let machine = self.local.machine(id).ok();
        let is_wanted = machine.is_some_and(|machine| {
            machine.is_live() && exemption_in(&self.local, &self.local.stale_state(), &machine, self.is_default()).is_none()
        });
        if !self.is_open.load(Ordering::SeqCst) || !is_wanted && !self.has_standby(id) {
            return None;
        }

        let ticket = self.saver.ticket();
        self.with_tracked(id, |tracked| tracked.record_change(ticket));
        Some(ticket)
    }

    async fn wait_for_save(self: &Arc<Self>, id: MachineId, ticket: u64) -> Result<(), OperationError> {
        let began = Instant::now();
        let (since, mut lapse) =
            self.with_tracked(id, |tracked| (*tracked.awaited_since.get_or_insert(began), tracked.lapse.clone()));

        loop {
            if !self.local.machine(id).is_ok_and(|machine| machine.is_live()) {
                return self.check_gone_for_good(id).await;
            }

            // Another request's save may have succeeded while this one's has failed.
            if self.with_tracked(id, |tracked| tracked.has_saved(ticket)) {
                return Ok(());
            }

            // The guest has nothing to save until it has booted.
            if self.local.service().machines().remains.is_rebooting(id) && began.elapsed() < HOLD_TIMEOUT {
                sleep(RETRY_DELAY).await;
                continue;
            }

            // The promise starts with the first save, and a reply does not wait long for that.
            // A first save in progress would undo this change in a volume too, so a writer waits for it.
            let is_writer = self.local.machine(id).is_ok_and(|machine| machine.writes_to_volume());
            let has_standby = self.has_standby(id) || is_writer && self.may_have_save(id);
            let deadline = if has_standby { began + HOLD_TIMEOUT } else { since + FIRST_SAVE_TIMEOUT };
            let is_late = Instant::now() >= deadline;
            if lapse.is_some() || is_late {
                match self.release_unsaved(id, ticket, lapse.take()).await {
                    Err(error) if began.elapsed() >= HOLD_TIMEOUT => return Err(error),
                    Err(_) => sleep(RETRY_DELAY).await,
                    Ok(()) => return Ok(()),
                }
            }

            let saving = run_to_completion(Arc::clone(self).save(id, ticket, Cause::Reply));
            match timeout_at(deadline, saving).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => {
                    lapse = (has_standby && began.elapsed() >= LAPSE_AFTER).then(|| error.to_string());
                    sleep(RETRY_DELAY).await;
                }
                Err(_) if has_standby => lapse = Some(format!("a save has taken more than {} s", HOLD_TIMEOUT.as_secs())),
                Err(_) => {}
            }
        }
    }

    /// Lets a change be acknowledged without a save, unless another node may be about to take the machine over.
    async fn release_unsaved(&self, id: MachineId, ticket: u64, cause: Option<String>) -> Result<(), OperationError> {
        let own = self.local.id();
        if cause.is_some() {
            self.unprotect_writers(id).await?;
        }

        if let Ok(member) = self.local.member() {
            let standbys = self.leases.standbys(id);
            batch::complete(
                standbys.iter().filter(|standby| **standby != own).map(|standby| self.leases.renew(member, *standby)),
            )
            .await?;

            if !standbys.is_empty() && !is_mine(&member.consensus.stale(), id, own) {
                return Err(OperationError::new(ErrorCode::Refused, "another node has taken it over", ""));
            }
        }

        let was_saved = self.with_tracked(id, |tracked| {
            tracked.record_release(ticket);
            tracked.saved_unix_ms.is_some()
        });
        if let Some(cause) = cause.or_else(|| was_saved.then(|| "it has no standby".to_owned())) {
            self.lapse(id, cause);
        }
        Ok(())
    }

    /// Takes the standby from a machine whose saves fail, and from its group, if one of them writes to a volume. A recovery would
    /// return that volume to an old state.
    async fn unprotect_writers(&self, id: MachineId) -> Result<(), OperationError> {
        let ids = self.unit_of(&self.local.machine(id)?).unwrap_or_else(|_| vec![id]);
        let is_saved_writer =
            |id: &MachineId| self.may_have_save(*id) && self.local.machine(*id).is_ok_and(|machine| machine.writes_to_volume());

        if ids.iter().any(is_saved_writer) { Box::pin(self.saver.unprotect(&ids)).await } else { Ok(()) }
    }

    /// Checks that a machine which no longer runs here cannot return to a state before a change.
    async fn check_gone_for_good(&self, id: MachineId) -> Result<(), OperationError> {
        drop(timeout(KILL_LOCK_TIMEOUT, self.local.lock_machine(id)).await);
        let why = match self.local.machine(id) {
            _ if !self.has_standby(id) => return Ok(()),
            Ok(machine) if machine.exit.is_some() && !is_recoverable(&machine) => return self.confirm_ends(&[id]).await,
            Ok(_) => "it was replaced or lost before its next save",
            Err(_) => "it was paused or moved before its next save",
        };
        Err(OperationError::new(ErrorCode::Refused, why, ""))
    }

    /// Saves a machine with its group, unless a save has the change with this ticket.
    async fn save(self: Arc<Self>, id: MachineId, ticket: u64, cause: Cause) -> Result<(), OperationError> {
        let machine = self.local.service().machines().running(id)?;
        let unit = self.unit_of(&machine);
        drop(machine);

        let Ok(ids) = unit else {
            return if self.has_standby(id) { self.saver.unprotect(&[id]).await } else { Ok(()) };
        };
        for id in &ids {
            let began = Instant::now();
            let image = self.local.machine(*id)?.image;
            if let Err(error) = self.local.until_settled(image).await {
                let error = OperationError::from(error);
                self.record_failure(&ids, &error, began);
                return Err(error);
            }
        }

        // A reply never waits behind a save that is still queued, and the replies of one machine take only one slot.
        let turn = self.with_tracked(ids[0], |tracked| Arc::clone(&tracked.turn)).lock_owned();
        let (turn, _slot, lock_timeout) = match cause {
            Cause::Reply => (turn.await, self.reply_slots.acquire().await, HOLD_TIMEOUT),
            Cause::Background => {
                let slot = self.background_slots.acquire().await;
                (turn.await, slot, BACKGROUND_LOCK_TIMEOUT)
            }
        };
        if self.with_tracked(id, |tracked| tracked.has_saved(ticket)) || !self.is_open.load(Ordering::SeqCst) {
            return Ok(());
        }

        let began = Instant::now();
        let outcome = Box::pin(self.saver.save(&ids, lock_timeout)).await;
        self.record_outcome(&ids, &outcome, began);
        drop(turn);

        if cause == Cause::Background {
            sleep(began.elapsed().min(REST_MAX)).await;
        }
        outcome.map(drop)
    }

    fn record_outcome(&self, ids: &[MachineId], outcome: &Result<saver::Completed, OperationError>, began: Instant) {
        let completed = match outcome {
            Ok(completed) => completed,
            // The machine has ended, or is in another operation.
            Err(error) if matches!(error.api_code(), ErrorCode::Busy | ErrorCode::Ended | ErrorCode::NotReady) => return,
            Err(error) => return self.record_failure(ids, error, began),
        };

        node::metrics::saved(true);
        for (id, progress) in &completed.progress {
            let had_lapsed =
                self.with_tracked(*id, |tracked| tracked.record_save(completed.ticket, completed.unix_ms, *progress, began));
            if had_lapsed {
                self.announce(*id, "machine.protected", None);
            }
        }
    }

    fn record_failure(&self, ids: &[MachineId], error: &OperationError, began: Instant) {
        node::metrics::saved(false);
        tracing::debug!(machine = %ids[0], %error, "cannot save a machine; will retry");

        for id in ids {
            let failing_for = self.with_tracked(*id, |tracked| {
                tracked.record_failure(began);
                tracked.failing_for()
            });
            if failing_for >= LAPSE_AFTER {
                self.lapse(*id, error.to_string());
            }
        }
    }

    fn lapse(&self, id: MachineId, cause: String) {
        let is_new = self.with_tracked(id, |tracked| tracked.lapse.replace(cause.clone()).is_none());
        if is_new {
            tracing::warn!(machine = %id, %cause, "a machine is not protected against the loss of this node");
            self.announce(id, "machine.unprotected", Some(cause));
        }
    }

    fn announce(&self, id: MachineId, kind: &str, message: Option<String>) {
        if let Ok(machine) = self.local.service().machines().running(id) {
            self.local.event_log().record(ClusterEvent { message, ..event(kind, Lifecycle::Running, &machine.record()) });
        }
    }

    /// Saves the machines that have changed or need another standby, until the runtime shuts down.
    async fn save_changes(self: Arc<Self>) {
        loop {
            let count = self.tracked.lock().len();
            sleep(SCAN_INTERVAL + INTERVAL_PER_MACHINE * u32::try_from(count).unwrap_or(u32::MAX)).await;
            if !self.is_open.load(Ordering::SeqCst) || self.local.is_stopping() {
                continue;
            }

            let state = self.local.stale_state();
            let ids = self.measure(&state).await;
            for (_, unit) in self.networks.units(&ids) {
                self.start_save_if_due(&state, &unit);
            }

            self.record_metrics(&ids);
            if self.local.member().is_err() {
                self.remove_ended_standalone().await;
            }
        }
    }

    /// Measures the machines that have or need a save, and forgets all others. Returns those that have started.
    async fn measure(&self, state: &State) -> Vec<MachineId> {
        let is_concerned = |machine: &Machine| {
            let has_save = state.protections.contains_key(&machine.forked.id);
            machine.is_live()
                && !machine.is_starting()
                && (has_save || exemption_in(&self.local, state, machine, self.is_default()).is_none())
        };
        let ids = BTreeSet::from_iter(
            self.local.service().machines().select(|machine| is_concerned(machine).then_some(machine.forked.id)),
        );

        // A machine whose save is in progress stays, so that its end revokes that save.
        let is_in_use = |id: MachineId, tracked: &Tracked| {
            Arc::strong_count(&tracked.turn) > 1 || self.local.service().machines().is_locked(id)
        };
        self.tracked.lock().retain(|id, tracked| ids.contains(id) || is_in_use(*id, tracked));
        if ids.is_empty() {
            return Vec::new();
        }

        let ticket = self.saver.ticket();
        let measuring = self.local.run_unlimited(move |service| {
            // The worker of a locked machine may be in a freeze, and would hold up all others.
            let machines = service.machines();
            let measure = |id| if machines.is_locked(id) { Some((id, None)) } else { Some((id, Some(machines.progress(id)?))) };
            Vec::from_iter(ids.into_iter().filter_map(measure))
        });
        let measured = measuring.await.unwrap_or_default();

        let mut started = Vec::new();
        for (id, progress) in measured {
            let has_started = self.with_tracked(id, |tracked| {
                if let Some(progress) = progress {
                    tracked.record_progress(progress, ticket);
                }
                progress.is_some() || tracked.saved_unix_ms.is_some()
            });
            started.extend(has_started.then_some(id));
        }
        started
    }

    fn start_save_if_due(self: &Arc<Self>, state: &State, unit: &[MachineId]) {
        let first = unit[0];
        let is_exempt = self.exemption_of_unit(unit).is_some();
        let is_misplaced = || {
            let standby = self.saver.choose(state, unit);
            self.local.member().is_ok() && unit.iter().any(|id| state.standby_of(*id) != Some(standby))
        };

        let due: Vec<MachineId> = if is_exempt {
            unit.iter().copied().filter(|id| self.has_standby(*id)).collect()
        } else if let Some(id) = unit.iter().find(|id| self.with_tracked(**id, |tracked| tracked.is_due())) {
            vec![*id]
        } else {
            Vec::from_iter((self.with_tracked(first, |tracked| tracked.may_try()) && is_misplaced()).then_some(first))
        };

        for id in due {
            if self.with_tracked(id, |tracked| std::mem::replace(&mut tracked.is_queued, true)) {
                continue;
            }

            let this = Arc::clone(self);
            let ticket = self.saver.ticket();
            tokio::spawn(async move {
                let _queued = DropGuard::new((), |()| this.with_tracked(id, |tracked| tracked.is_queued = false));

                let Err(error) = Arc::clone(&this).save(id, ticket, Cause::Background).await else { return };
                tracing::debug!(machine = %id, %error, "a save in the background has failed; the next scan tries again");

                if this.with_tracked(id, |tracked| tracked.lapse.is_some())
                    && let Err(error) = this.unprotect_writers(id).await
                {
                    tracing::debug!(machine = %id, %error, "cannot remove the outdated save of a volume's writer; will retry");
                }
            });
        }
    }

    fn record_metrics(&self, ids: &[MachineId]) {
        let is_protected = |id: MachineId| self.has_standby(id) && self.with_tracked(id, |tracked| tracked.is_complete());
        let protected = ids.iter().filter(|id| is_protected(**id)).count();
        let suspended =
            self.local.service().machines().select(|machine| (machine.is_live() && machine.is_suspended()).then_some(()));

        node::metrics::protection(protected, ids.len() - protected, suspended.len());
    }

    /// Removes the saves of machines that have ended by themselves, or have expired. In a cluster, their standby does that.
    async fn remove_ended_standalone(&self) {
        let machines = self.local.service().machines();
        let has_ended = |id: MachineId| {
            // A pause or a resume holds the lock while the machine is in neither place.
            let is_here = || machines.is_locked(id) || machines.running(id).is_ok();
            !is_here() && SavedMachine::find(self.local.store(), id).is_none() && !is_here()
        };

        let saved = self.standby.saves.select(|_, kept| kept.authority == SavedMachine::no_authority());
        let ended = Vec::from_iter(saved.into_iter().map(|(id, _)| id).filter(|id| has_ended(*id)));

        // The check follows the list, because the node's exit kills all machines.
        if !ended.is_empty()
            && self.is_open.load(Ordering::SeqCst)
            && let Err(error) = self.saver.revoke(&ended).await
        {
            tracing::warn!(%error, "cannot remove the saves of machines that have ended; will retry");
        }
    }

    /// Returns the machines that are saved with one, including itself, or the reason why they are not.
    fn unit_of(&self, machine: &Machine) -> Result<Vec<MachineId>, Exemption> {
        let id = machine.forked.id;
        exemption_of(machine, self.is_default()).map_or(Ok(()), Err)?;
        if machine.terms.networks.is_empty() {
            return Ok(vec![id]);
        }

        let ids = self.networks.units(&[id]).pop().map_or_else(|| vec![id], |(_, ids)| ids);
        self.exemption_of_unit(&ids).map_or(Ok(ids), Err)
    }

    fn exemption_of_unit(&self, ids: &[MachineId]) -> Option<Exemption> {
        let is_exempt =
            |id: &MachineId| self.local.machine(*id).is_ok_and(|machine| exemption_of(&machine, self.is_default()).is_some());
        if ids.len() > GROUP_MAX { Some(Exemption::LargeGroup) } else { ids.iter().any(is_exempt).then_some(Exemption::Peer) }
    }

    /// Returns whether some node could continue a machine from a save.
    fn has_standby(&self, id: MachineId) -> bool {
        match self.local.member() {
            Ok(member) => member.consensus.stale().protections.contains_key(&id),
            Err(_) => self.standby.saves.latest(id).is_some(),
        }
    }

    /// Like [`Self::has_standby`], but also true while the first save may be in progress.
    fn may_have_save(&self, id: MachineId) -> bool {
        match self.local.member() {
            Ok(_) => !self.leases.standbys(id).is_empty(),
            Err(_) => self.tracked.lock().contains_key(&id) || self.has_standby(id),
        }
    }

    fn is_default(&self) -> bool {
        self.is_default.load(Ordering::Relaxed)
    }

    fn with_tracked<T>(&self, id: MachineId, change: impl FnOnce(&mut Tracked) -> T) -> T {
        change(self.tracked.lock().entry(id).or_insert_with(|| Tracked::new(self.saver.ticket())))
    }
}

/// A user's connection to the agent of a machine.
struct Connection {
    protector: Arc<Protector>,
    id: MachineId,
    /// Keeps the machine awake.
    _in_use: Option<Use>,
}

impl Subject for Connection {
    fn mark_changed(&self) {
        if let Some(tracked) = self.protector.tracked.lock().get_mut(&self.id) {
            tracked.record_change(self.protector.saver.ticket());
        }
    }

    fn hold(&self) -> BoxFuture<'static, Result<(), OperationError>> {
        let protector = Arc::clone(&self.protector);
        let id = self.id;
        Box::pin(async move { protector.hold(id).await })
    }
}
