//! Preserves the machines of a node that is being stopped, and resumes the paused ones when it starts again (decision 65).
//!
//! ```text
//!  stop    refuse new machines ─▶ move each machine, or else save it ─▶ wait until the moved memory has left
//!          ─▶ let tasks finish ─▶ wait until other nodes have its data ─▶ keep voting while they stop too ─▶ pass on leadership
//!  start   record the saved machines that the log lacks ─▶ resume those that are still in that pause
//! ```
//!
//! Each wait for the cluster or for a guest gets only a share of the timeout, so that time remains for saving.
//!
//! A group moves as a whole. If it cannot, each of its machines is saved, also if another cannot be, and they resume together.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use api::wire::ResumeRequest;
use control::State;
use control::catalog::plan::awaited_copies;
use control::state::{Life, Node, Task};
use futures_util::{StreamExt, stream};
use membership::background::supervise;
use membership::capacity::Phase;
use membership::owned::StopReport;
use membership::{LocalNode, Membership, OperationError};
use node::registry::Machine;
use node::service::volumes::HeldVolumes;
use node::{MachineGuard, Service};
use parking_lot::Mutex;
use storage::paused::record_of;
use storage::saved::{RecordedMachine, ResumedMachine, SavedMachine};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use types::Backoff;
use types::{Digest, MachineId, NodeId, Reason};
use uuid::Uuid;

use crate::checkpoints::Checkpoints;
use crate::moves::Moves;
use crate::networks::Unit;
use crate::pause::Pauses;
use crate::recoveries::Recoveries;
use crate::saves::{PRESERVED, Preserved, Saves, update_preserved};
use crate::{POLL_INTERVAL, batch, resumed, standalone};

/// Number of machines that are moved, paused or resumed at once, for two cores.
const CONCURRENCY: usize = 4;
/// Label with a whole number. Machines with a higher one are preserved first; the default is 0.
const PRIORITY: &str = "priority";
/// Number of attempts to preserve a machine.
const PRESERVE_ATTEMPTS: u32 = 3;
/// The longest time without a quorum, after which machines are saved without one.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(20);
/// Time that another operation on a machine gets to end, once the quorum is lost.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which the report on the disk follows the progress of a stop.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Time in which the reports of other nodes arrive, if they were stopped together with this one.
const REPORT_DELAY: Duration = Duration::from_secs(3);
/// Time for which a standby that stops waits until its machines have another.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(10);
/// Once retries are further apart than this, the node no longer reports that it is resuming its machines.
const RESUMING_TIMEOUT: Duration = Duration::from_secs(3);
/// Bounds of the delay before a resume is tried again.
const RESUME_DELAY_MIN: Duration = Duration::from_secs(1);
const RESUME_DELAY_MAX: Duration = Duration::from_secs(30);

/// Where a stop preserves machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// On other nodes if possible, and otherwise on this one.
    Anywhere,
    /// Only on this node, because the others stop too.
    InPlace,
}

/// Preserves machines across a restart of the node.
pub struct Shutdown {
    local: Arc<LocalNode>,
    pauses: Arc<Pauses>,
    moves: Arc<Moves>,
    saves: Arc<Saves>,
    checkpoints: Arc<Checkpoints>,
    recoveries: Arc<Recoveries>,
    has_unrecorded_outputs: Box<dyn Fn(&State) -> bool + Send + Sync>,
}

impl Shutdown {
    /// Creates the service. `has_unrecorded_outputs` says whether the node has outputs of tasks that the catalog does not list yet.
    #[must_use]
    pub fn new(
        local: &Arc<LocalNode>,
        pauses: &Arc<Pauses>,
        moves: &Arc<Moves>,
        saves: &Arc<Saves>,
        checkpoints: &Arc<Checkpoints>,
        recoveries: &Arc<Recoveries>,
        has_unrecorded_outputs: impl Fn(&State) -> bool + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: local.clone(),
            pauses: pauses.clone(),
            moves: moves.clone(),
            saves: saves.clone(),
            checkpoints: checkpoints.clone(),
            recoveries: recoveries.clone(),
            has_unrecorded_outputs: Box::new(has_unrecorded_outputs),
        })
    }

    /// Refuses new machines from now on, and moves or saves the running ones within `timeout`. Returns those for which both have
    /// failed; they keep running.
    pub async fn preserve_machines(&self, timeout: Duration, destination: Destination) -> Vec<MachineId> {
        // A machine that reboots has no state to save, and could not start once the stop has begun.
        let began = Instant::now();
        while !self.local.service().machines().remains.is_empty() && began.elapsed() < timeout / 2 {
            sleep(POLL_INTERVAL).await;
        }
        let timeout = timeout.saturating_sub(began.elapsed());

        self.local.begin_stop();
        let Ok(member) = self.local.member() else { return self.preserve_standalone(timeout).await };

        member.capacity.set_phase(Phase::Preserving);
        let stop = Stop::begin(member, timeout, destination, StopReport::read(self.local.store()));

        let running = self.machines_to_preserve();
        let finished = Notify::new();
        let preserving = async {
            tokio::select! {
                biased;
                () = Box::pin(self.preserve_all(&stop)) => {}
                () = stop.watch_quorum() => {}
                () = sleep_until(stop.at_percent(100)) => tracing::warn!(?timeout, "timed out while moving and pausing machines"),
            }
            finished.notify_one();
        };
        tokio::join!(preserving, self.report_progress(&stop, &finished));

        let mut lost = self.unsaved_machines();
        for id in &lost {
            tracing::warn!(machine = %id, "killing a machine that was neither moved nor paused");
        }

        // The registry's record of these losses ends with the process.
        for id in running {
            let exit = self.local.service().machines().known(id).and_then(|machine| machine.exit);
            if let Some(exit) = exit.filter(|exit| exit.ended.reason == Reason::PageSourceLost) {
                stop.failures.lock().insert(id, exit.ended.detail);
                lost.push(id);
            }
        }
        self.write_report(&stop, &lost, "its --preserve-timeout has passed").await;

        let saved = SavedMachine::unrecorded(&self.local).len();
        if saved > 0 {
            tracing::warn!(
                count = saved,
                "some machines are only on this node's disk, and resume when it starts with a quorum"
            );
        }

        // Without a quorum, the other nodes cannot take anything over.
        if !stop.has_lost_quorum() || member.read().await.is_ok() {
            if destination == Destination::Anywhere {
                self.hand_over_data(&stop).await;
            }
            close(&stop).await;
        }
        lost
    }

    async fn preserve_standalone(&self, timeout: Duration) -> Vec<MachineId> {
        let deadline = Instant::now() + timeout;

        // This waits for the resumes in progress. Later ones are refused.
        for saved in SavedMachine::unrecorded(&self.local) {
            drop(timeout_at(deadline, self.local.lock_machine(saved.record.id)).await);
        }

        // Requests are still served, so machines may start meanwhile.
        for _ in 0..PRESERVE_ATTEMPTS {
            standalone::save_all(&self.local, self.machines_to_preserve(), deadline.saturating_duration_since(Instant::now()))
                .await;
        }

        let lost = self.unsaved_machines();
        for id in &lost {
            tracing::warn!(machine = %id, "killing a machine that was not saved");
        }
        lost
    }

    /// Outside a cluster, resumes the machines that the last process has saved, and starts to pause those whose lifetime expires.
    /// Call this before requests are served.
    pub async fn resume_standalone(&self) {
        self.recoveries.recover_standalone().await;
        standalone::resume_all(&self.local).await;
        supervise("expired machines", &self.pauses, Pauses::pause_expired);
        supervise("expired pauses", &self.pauses, Pauses::remove_expired);
    }

    /// Removes the saved states that recent resumes have kept in case of a crash. Call this once no request is served any more.
    pub async fn forget_resumed(&self) {
        resumed::forget_answered(&self.local).await;
    }

    /// Lets tasks finish, and waits until the nodes that stay have this node's data.
    async fn hand_over_data(&self, stop: &Stop<'_>) {
        let member = stop.member;
        let own = member.node();
        let moves = member.consensus.stale().moves_from(own);
        if moves > 0 {
            tracing::warn!(moves, "some moved machines may still need memory from this node");
        }

        // The owners of the machines that this node protects would otherwise hold their replies until they notice its silence.
        let protects = |state: &State| {
            state.protections.iter().any(|(id, of)| of.standby == own && state.node_of(*id).is_some_and(|node| node != own))
        };
        wait_for_staying_nodes(member, stop.at_percent(50).min(Instant::now() + STANDBY_TIMEOUT), protects).await;

        // The other half of the time is for copies.
        wait_for_staying_nodes(member, stop.at_percent(50), |state| has_tasks(state, own)).await;
        wait_while(member, stop.at_percent(75), &self.has_unrecorded_outputs).await;
        wait_for_staying_nodes(member, stop.at_percent(100), |state| !awaited_copies(state, own).is_empty()).await;

        let objects = awaited_copies(&member.consensus.stale(), own);
        if let Some(first) = objects.first() {
            tracing::warn!(count = objects.len(), %first, "some data is unavailable until this node starts again");
        }
        if (self.has_unrecorded_outputs)(&member.consensus.stale()) {
            tracing::warn!("the outputs of stopped tasks may be unavailable until this node starts again");
        }
    }

    /// Returns the most valuable machines first: by their priority, and then the oldest, which have the most work in them.
    fn machines_to_preserve(&self) -> Vec<MachineId> {
        let priority = |machine: &Machine| machine.terms.labels.get(PRIORITY).and_then(|text| text.parse::<i64>().ok());
        let mut machines: Vec<Machine> = self.local.service().machines().all().into_iter().filter(is_preserved).collect();
        machines.sort_by_key(|machine| std::cmp::Reverse(priority(machine).unwrap_or(0)));
        machines.into_iter().map(|machine| machine.forked.id).collect()
    }

    /// Returns the machines that would be lost if the node exited now.
    fn unsaved_machines(&self) -> Vec<MachineId> {
        let state = self.local.stale_state();
        let mut ids = self.machines_to_preserve();
        ids.retain(|id| !self.is_saved(&state, *id));
        ids
    }

    fn is_saved(&self, state: &State, id: MachineId) -> bool {
        state.paused.contains_key(&id) || SavedMachine::find(self.local.store(), id).is_some()
    }

    async fn preserve_all(&self, stop: &Stop<'_>) {
        let member = stop.member;
        while member.capacity.has_forks_in_progress() && Instant::now() < stop.at_percent(25) {
            sleep(POLL_INTERVAL).await;
        }

        let had_machines = !self.machines_to_preserve().is_empty();
        for _ in 0..PRESERVE_ATTEMPTS {
            self.preserve_each(stop).await;
            while member.capacity.has_forks_in_progress() {
                sleep(POLL_INTERVAL).await;
            }
        }

        // The quorum may be back, and the outcome of an abandoned move may be known.
        if !SavedMachine::unrecorded(&self.local).is_empty() && member.read().await.is_ok() {
            self.record_saved().await;
        }

        // The replica may lag behind the last steps of a pause or a handover.
        let has_moved = member.consensus.stale().histories.handovers.values().any(|handover| handover.from == member.node());
        if (had_machines || has_moved)
            && !stop.has_lost_quorum()
            && let Err(error) = member.read().await
        {
            tracing::debug!(%error, "cannot update the state of moves");
        }
        while member.consensus.stale().moves_from(member.node()) > 0 {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Makes one attempt to preserve each machine.
    async fn preserve_each(&self, stop: &Stop<'_>) {
        // A machine whose memory is still arriving may wait for a node that is down, and must not hold up the others.
        let mut ids = self.machines_to_preserve();
        let arriving = self.local.run_unlimited(arriving_machines).await.unwrap_or_default();
        ids.sort_by_key(|id| arriving.contains(id));
        let concurrency = node::cores::scale(CONCURRENCY);

        // The syncs of all writers together get a quarter of the time.
        let writers = ids.iter().filter(|id| self.local.machine(**id).is_ok_and(|machine| machine.writes_to_volume())).count();
        let turns = u32::try_from(writers.div_ceil(concurrency)).unwrap_or(u32::MAX).max(1);
        let sync_timeout = stop.timeout / 4 / turns;

        // A freeze copies what a machine has changed. One that is larger than the room has it to itself.
        let room_mib = mib(node::available_memory().unwrap_or(u64::MAX) / 2).max(1);
        let room = &Semaphore::new(room_mib as usize);

        let preserving = stream::iter(self.moves.units(&ids)).for_each_concurrent(concurrency, |(unit, ids)| async move {
            let changed_bytes = ids.iter().map(|id| self.local.service().machines().changed_bytes(*id)).sum();
            let _room = room.acquire_many(mib(changed_bytes).min(room_mib)).await;
            if let Err(error) = Box::pin(self.move_or_save(stop, &unit, &ids, sync_timeout)).await {
                ids.iter().for_each(|id| stop.note_failure(*id, &error));
            }
        });
        preserving.await;
    }

    async fn move_or_save(
        &self,
        stop: &Stop<'_>,
        unit: &Unit,
        ids: &[MachineId],
        sync_timeout: Duration,
    ) -> Result<(), OperationError> {
        // The machines get their limits again when they continue.
        let limited = ids.to_vec();
        self.local.run_unlimited(move |service| limited.iter().for_each(|id| service.machines().lift_rate_limits(*id))).await?;

        let moving = Box::pin(async {
            wait_for_quorum(stop.member).await;
            self.moves.move_anywhere(unit, Some(stop.at_percent(50))).await
        });
        let moved = match stop.destination {
            Destination::Anywhere => stop.with_quorum(stop.at_percent(75), moving).await,
            Destination::InPlace => None,
        };
        let why = match moved {
            Some(Ok(_)) => return Ok(()),
            Some(Err(error)) => error.to_string(),
            None if stop.destination == Destination::InPlace => "all nodes stop".to_owned(),
            None if stop.has_lost_quorum() => "there is no quorum".to_owned(),
            None => "there is no time for a move".to_owned(),
        };

        // A drain or a user may have moved, paused or killed them meanwhile.
        let mut guards = self.lock(stop, ids).await?;
        guards.retain(|guard| self.local.machine(guard.id()).is_ok_and(|machine| is_preserved(&machine)));
        let paused_with = matches!(unit, Unit::Group(_)).then(Uuid::now_v7);
        let saves = guards.iter().map(|guard| self.save(stop, guard, paused_with, sync_timeout, &why));
        let (saved, _) = batch::partition(saves).await;

        // No machine leaves before all are stopped, so that none finds another unreachable.
        batch::complete(saved.iter().map(|(guard, saved)| self.record(stop, guard, saved))).await.map(drop)
    }

    /// Stops a machine, and saves it to this node's store. A failure is noted in `stop`.
    async fn save(
        &self,
        stop: &Stop<'_>,
        guard: &MachineGuard,
        paused_with: Option<Uuid>,
        sync_timeout: Duration,
        why: &str,
    ) -> Result<(MachineGuard, SavedMachine), ()> {
        let id = guard.id();
        tracing::info!(machine = %id, %why, "pausing a machine that cannot move");

        // The saved memory has every write. The sync matters only to those who use the volume without resuming the machine.
        let needs_sync = self.local.machine(id).is_ok_and(|machine| machine.writes_to_volume());
        let _held =
            if needs_sync { self.hold_volumes(id, stop.at_percent(75).min(Instant::now() + sync_timeout)).await } else { None };
        stop.with_quorum(stop.at_percent(50), Box::pin(self.checkpoints.keep_branch_state(id))).await;

        let saved = self.saves.save(guard, paused_with).await;
        saved.map(|saved| (guard.clone(), saved)).map_err(|error| stop.note_failure(id, &error))
    }

    /// Flushes a machine's volumes, and blocks its writes to them. Logs a failure.
    async fn hold_volumes(&self, id: MachineId, deadline: Instant) -> Option<HeldVolumes> {
        let holding = self.local.host().work(move |service| {
            let held = service.machines().hold_volumes(id);
            // That has restored the limits, under which the freeze could time out.
            service.machines().lift_rate_limits(id);
            Ok(held?)
        });
        let why = match timeout_at(deadline, holding).await {
            Ok(Ok(held)) => return Some(held),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "there is no time for a flush".to_owned(),
        };
        tracing::warn!(machine = %id, %why, "some writes reach their volume only when the machine resumes");
        None
    }

    /// Locks machines. Without a quorum, an operation that waits for the log never releases its locks.
    async fn lock(&self, stop: &Stop<'_>, ids: &[MachineId]) -> Result<Vec<MachineGuard>, OperationError> {
        if let Some(guards) = stop.with_quorum(stop.at_percent(100), self.local.lock_machines(ids)).await {
            return Ok(guards);
        }

        self.moves.abandon_all();
        timeout(LOCK_TIMEOUT, self.local.lock_machines(ids)).await.map_err(|_| {
            OperationError::new(ErrorCode::Busy, "another operation on the machine waits for a quorum", "start the voters")
        })
    }

    /// Frees a saved machine, and records it as paused if there is a quorum.
    async fn record(&self, stop: &Stop<'_>, guard: &MachineGuard, saved: &SavedMachine) -> Result<(), OperationError> {
        // Lookups find the stopped machine here until the log has it.
        let recorded = match saved.was_moving {
            true => None,
            false => stop.with_quorum(stop.at_percent(95), self.saves.record(guard, saved)).await,
        };
        self.saves.leave(guard, saved).await?;

        match recorded {
            // Without a quorum, the claim lapses at the restart.
            Some(Ok(())) => _ = stop.with_quorum(stop.at_percent(100), self.saves.release(saved)).await,
            Some(Err(error)) => tracing::warn!(machine = %guard.id(), %error, "cannot record a saved machine; will retry"),
            None => tracing::info!(machine = %guard.id(), "saved to this node's disk"),
        }
        Ok(())
    }

    /// Makes one attempt to record each saved machine that the log lacks.
    async fn record_saved(&self) {
        let unrecorded = stream::iter(SavedMachine::unrecorded(&self.local));
        let recording = unrecorded.for_each_concurrent(node::cores::scale(CONCURRENCY), |saved| async move {
            let id = saved.record.id;
            if let Err(error) = self.saves.record_late(saved).await {
                tracing::warn!(machine = %id, %error, remedy = error.remedy(), "cannot record a saved machine; will retry");
            }
        });
        recording.await;
    }

    /// Keeps the unsaved machines in the report until `finished`, in case the process is killed.
    async fn report_progress(&self, stop: &Stop<'_>, finished: &Notify) {
        let mut reported = Vec::new();
        loop {
            let unsaved = self.unsaved_machines();
            if unsaved != reported {
                self.write_report(stop, &unsaved, "the node was killed during its stop").await;
                reported = unsaved;
            }
            if timeout(PROGRESS_INTERVAL, finished.notified()).await.is_ok() {
                return;
            }
        }
    }

    /// Stores the losses of a stop. `default_cause` applies to the machines for which no attempt has failed.
    async fn write_report(&self, stop: &Stop<'_>, lost: &[MachineId], default_cause: &str) {
        let mut report = stop.earlier_losses.clone();
        for id in lost {
            let cause = stop.failures.lock().get(id).cloned().unwrap_or_else(|| default_cause.to_owned());
            report.add(&self.local, *id, format!("node {} has stopped without preserving it: {cause}", stop.member.name()));
        }

        if let Err(error) = self.local.host().work(move |service| report.write(service.images().store())).await {
            tracing::warn!(%error, "cannot store the list of machines that a stop has lost");
        }
    }

    /// Resumes the machines that the last shutdown has saved. Retries until each has been resumed or killed, since the node may
    /// be cordoned or short of memory at first.
    pub async fn resume_preserved(self: Arc<Self>) {
        let Ok(member) = self.local.member() else { return };
        let _resuming = DropGuard::new((), |()| self.local.finish_resuming());
        let interrupted = ResumedMachine::all(self.local.store());
        self.recoveries.recover_standalone().await;

        for machine in interrupted {
            self.keep_interrupted(member, &machine).await;
        }

        for (id, file) in SavedMachine::corrupt(self.local.store()) {
            wait_for_registration(member).await;
            if let Err(error) = self.saves.salvage(id, &file).await {
                tracing::error!(machine = %id, %error, "cannot keep a machine whose record is corrupt; will retry at the next start");
            }
        }

        for recorded in RecordedMachine::all(self.local.store()) {
            let id = recorded.saved.record.id;
            let state = wait_for_registration(member).await;
            if let Err(error) = self.saves.check_recorded(&state, recorded).await {
                tracing::warn!(machine = %id, %error, "cannot compare a paused machine with the log; will retry at the next start");
            }
        }

        let this = &self;
        let mut backoff = Backoff::new(RESUME_DELAY_MIN, RESUME_DELAY_MAX);
        let mut is_first_pass = true;
        loop {
            if !SavedMachine::unrecorded(&self.local).is_empty() {
                wait_for_registration(member).await;
                // The next shutdown records its machines itself.
                if member.capacity.is_closed() {
                    return;
                }
                self.record_saved().await;
            }

            let preserved = match member.disk.run(|disk| disk.record::<Preserved>(PRESERVED)).await {
                Ok(preserved) => preserved.unwrap_or_default(),
                Err(error) => return tracing::warn!(%error, "cannot list the machines that the last shutdown has paused"),
            };
            if preserved.is_empty() && SavedMachine::unrecorded(&self.local).is_empty() {
                return;
            }

            // The record may already list the machines of the next shutdown.
            wait_for_registration(member).await;
            if member.capacity.is_closed() {
                return;
            }

            let resuming = stream::iter(preserved).for_each_concurrent(node::cores::scale(CONCURRENCY), |(id, digest)| async move {
                // The entry that records this machine may yet be committed.
                if SavedMachine::find(this.local.store(), id).is_some() {
                    return;
                }
                match this.resume_if_unchanged(member, id, digest).await {
                    Ok(()) => update_preserved(member, move |all| all.retain(|other, of| (*other, *of) != (id, digest))).await,
                    Err(error) => {
                        tracing::warn!(machine = %id, %error, remedy = error.remedy(), "cannot resume a machine; will retry")
                    }
                }
            });
            resuming.await;

            // The first pass usually leaves nothing to retry.
            if std::mem::take(&mut is_first_pass) {
                continue;
            }
            let delay = backoff.next_delay();
            if delay > RESUMING_TIMEOUT {
                self.local.finish_resuming();
            }
            sleep(delay).await;
        }
    }

    /// Keeps the state of a machine whose resume a crash has interrupted. Retries for as long as the log fails.
    async fn keep_interrupted(&self, member: &Membership, machine: &ResumedMachine) {
        loop {
            wait_for_registration(member).await;
            let Err(error) = Box::pin(self.pauses.keep_interrupted(machine)).await else { return };

            if !matches!(error.api_code(), ErrorCode::NoQuorum | ErrorCode::OutcomeUnknown | ErrorCode::NoAnswer) {
                let id = machine.record.id;
                tracing::error!(machine = %id, %error, "cannot keep a machine whose resume was interrupted; will retry at the next start");
                return;
            }
            sleep(RESUME_DELAY_MIN).await;
        }
    }

    async fn resume_if_unchanged(&self, member: &Membership, id: MachineId, digest: Digest) -> Result<(), OperationError> {
        let state = member.read().await?;
        if let Some(paused) = state.paused.get(&id).filter(|paused| paused.image.digest == digest) {
            let group = record_of(paused)?.paused_with;
            if group.is_some() && SavedMachine::unrecorded(&self.local).iter().any(|saved| saved.record.paused_with == group) {
                let message = "the cluster has not recorded another machine of its group yet";
                return Err(OperationError::new(ErrorCode::NotReady, message, "see the warnings about that machine"));
            }
            self.pauses.resume(id, &ResumeRequest::default()).await?;
        }
        self.saves.forget_recorded(id, digest).await
    }
}

/// The deadlines and the progress of one stop.
struct Stop<'a> {
    member: &'a Membership,
    began: Instant,
    timeout: Duration,
    destination: Destination,
    is_quorum_lost: watch::Sender<bool>,
    /// The last error of each machine for which an attempt has failed.
    failures: Mutex<BTreeMap<MachineId, String>>,
    /// Losses of earlier stops that the log does not have.
    earlier_losses: StopReport,
}

impl<'a> Stop<'a> {
    fn begin(member: &'a Membership, timeout: Duration, destination: Destination, earlier_losses: StopReport) -> Self {
        let is_quorum_lost = watch::Sender::new(false);
        Self { member, began: Instant::now(), timeout, destination, is_quorum_lost, failures: Mutex::default(), earlier_losses }
    }

    /// Returns the time at which this share of the timeout has passed.
    fn at_percent(&self, percent: u32) -> Instant {
        self.began + self.timeout / 100 * percent
    }

    fn note_failure(&self, id: MachineId, error: &OperationError) {
        tracing::warn!(machine = %id, %error, remedy = error.remedy(), "cannot move or pause a machine");
        self.failures.lock().insert(id, error.to_string());
    }

    fn has_lost_quorum(&self) -> bool {
        *self.is_quorum_lost.borrow()
    }

    /// Tracks whether the cluster has a quorum. Never returns.
    async fn watch_quorum(&self) {
        let silence_max = QUORUM_TIMEOUT.min(self.timeout / 4);
        loop {
            let is_lost = timeout(silence_max, wait_for_quorum(self.member)).await.is_err();
            self.is_quorum_lost.send_replace(is_lost);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs work that needs the log. Abandons it at the deadline, or when the quorum is lost.
    async fn with_quorum<T>(&self, deadline: Instant, work: impl Future<Output = T>) -> Option<T> {
        let mut is_lost = self.is_quorum_lost.subscribe();
        let loss = async move { is_lost.wait_for(|is_lost| *is_lost).await.is_ok() };
        tokio::select! {
            biased;
            _ = loss => None,
            () = sleep_until(deadline) => None,
            output = work => Some(output),
        }
    }
}

/// Tells the other nodes that the stop is complete, and keeps the quorum for as long as they need it.
async fn close(stop: &Stop<'_>) {
    let member = stop.member;
    member.capacity.set_phase(Phase::Closed);
    let is_unreported = |state: &State| !member.others().is_empty() && Phase::of(&state.nodes[&member.node()]) != Phase::Closed;
    wait_while(member, stop.at_percent(100).min(Instant::now() + REPORT_DELAY), is_unreported).await;

    wait_for_other_nodes(member, stop.began, stop.timeout).await;
    member.consensus.transfer_leadership().await;
}

fn arriving_machines(service: &Service) -> BTreeSet<MachineId> {
    let mut machines = service.machines().all();
    machines.retain(|machine| {
        is_preserved(machine) && service.images().residency(machine.image).is_some_and(|residency| !residency.is_settled)
    });
    machines.iter().map(|machine| machine.forked.id).collect()
}

fn mib(bytes: u64) -> u32 {
    u32::try_from(bytes >> 20).unwrap_or(u32::MAX)
}

/// Tasks and temporary machines are left out: the cluster runs tasks again, and clients repeat builds.
fn is_preserved(machine: &Machine) -> bool {
    machine.is_live() && machine.purpose.is_user()
}

async fn wait_for_quorum(member: &Membership) {
    while member.read().await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns an up-to-date state that lists this node's current incarnation.
async fn wait_for_registration(member: &Membership) -> Arc<State> {
    loop {
        match member.read().await {
            Ok(state) if member.is_registered(&state) => return state,
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Waits until the cluster knows that this node stops, and `is_needed` is false. Gives up if no other node stays.
async fn wait_for_staying_nodes(member: &Membership, deadline: Instant, is_needed: impl Fn(&State) -> bool) {
    let stays = |(id, node): (&NodeId, &Node)| *id != member.node() && node.is_open() && !node.is_stopping();
    let must_wait =
        |state: &State| state.nodes.iter().any(stays) && (!state.nodes[&member.node()].is_stopping() || is_needed(state));
    wait_while(member, deadline, must_wait).await;
}

/// Waits until `is_needed` is false. Gives up without a quorum, or if this node is not registered.
async fn wait_while(member: &Membership, deadline: Instant, is_needed: impl Fn(&State) -> bool) {
    let must_wait = || {
        let state = member.consensus.stale();
        member.is_registered(&state) && is_needed(&state)
    };
    let waiting = async {
        while must_wait() {
            sleep(POLL_INTERVAL).await;
            // One read may fall into an election.
            if member.read().await.is_err() && member.read().await.is_err() {
                break;
            }
        }
    };
    timeout_at(deadline, waiting).await.unwrap_or_default();
}

fn has_tasks(state: &State, id: NodeId) -> bool {
    let mut tasks = state.jobs.running().flat_map(|(_, job)| job.tasks.unfinished());
    tasks.any(|(_, task)| matches!(task, Task::Placed { node, .. } if node == id))
}

/// Keeps a voter running while other nodes preserve their machines, so that a whole cluster can be stopped at once.
async fn wait_for_other_nodes(member: &Membership, began: Instant, timeout: Duration) {
    if member.others().is_empty() || !member.consensus.voters().contains(&member.node()) {
        return;
    }
    sleep(REPORT_DELAY.min(timeout).saturating_sub(began.elapsed())).await;
    let is_needed = |state: &State| {
        state
            .nodes
            .iter()
            .any(|(id, node)| *id != member.node() && node.life == Life::Up && Phase::of(node) == Phase::Preserving)
    };
    while began.elapsed() < timeout && member.read().await.is_ok_and(|state| is_needed(&state)) {
        sleep(POLL_INTERVAL).await;
    }
}
