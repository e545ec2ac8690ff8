//! Pausing and resuming machines (decision 44).
//!
//! ```text
//!  pause    flush its volumes ─▶ stop ─▶ save ─▶ publish them ─▶ a second node saves ─▶ log: Add (taken) ─▶ kill ─▶ log: GiveBack
//!  resume   log: Take ─▶ verify ─▶ load ─▶ fork under its ID ─▶ log: Resumed ─▶ each node deletes its file
//! ```
//!
//! While a node has taken a machine, no other node may run it. While it is unknown whether `Add` or `Resumed` was committed, the
//! machine stays stopped.
//!
//! The machines of a group take each step together, and each entry of the log is for all of them (decision 112).
//!
//! A node outside a cluster has no log, and keeps its paused machines as notes in its store.

mod watches;

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::rules::KEEP_PAUSED_LABEL;
use api::wire::{ClusterEvent, Lifecycle, PausedMachine, ResumeRequest};
use api::{Caller, ErrorCode};
use catalog::{Hold, Scope};
use control::State;
use control::catalog::{Catalog, NamedImage, names};
use control::command::Refusal;
use control::place::{Availability, Headroom};
use control::state::{ImageKey, Life, PauseStep, Paused, Resources};
use membership::background::run_to_completion;
use membership::capacity::ROOM_TIMEOUT;
use membership::peers::{MachineRequest, TRANSFER_TIMEOUT};
use membership::placing::{RoomSearch, name_of, needs_on};
use membership::{ClusterError, LocalNode, OperationError, ServiceError, node_names};
use node::lifecycle::Step;
use node::registry::Machine;
use node::service::{ForkFrom, ForkSpec, Transition};
use node::settings::{Record, lifetime};
use node::{MachineGuard, MachineSettings, NodeError, Service};
use parking_lot::Mutex;
use storage::bucket::BucketTier;
use storage::files::{StoredFiles, fetch_image};
use storage::paused::{CANDIDATES_MAX, MachineStep, PausedImages, entry, group_of, record_of};
use storage::saved::{ResumedMachine, SavedMachine};
use storage::volumes::Volumes;
use tenants::quotas::Quotas;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use types::{MachineId, NodeId, Reason};
use uuid::Uuid;

use self::watches::Watches;
use crate::checkpoints::{Checkpoints, checkpoints_of};
use crate::error::check_own;
use crate::events::event;
use crate::fork::{Forks, check_open};
use crate::locator::{Found, Locator, runs};
use crate::names::template_name;
use crate::networks::Unit;
use crate::standalone::{self, Cause};
use crate::survival::ARRIVAL_LEASE;
use crate::{POLL_INTERVAL, batch, resumed};

/// Time for which a resumed machine may run before the cluster confirms the resume. This is shorter than the time that any cluster
/// takes to declare a node lost.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a node to list the machines that it is resuming.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a kill waits for another node to finish a pause or a resume of the machine.
const TAKEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a request waits for its pause to begin. It ends before the request's own timeout.
const TURN_TIMEOUT: Duration = TRANSFER_TIMEOUT.saturating_sub(Duration::from_secs(10));
/// Timeout for a node to begin or end its watch of a resume.
const WATCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a resume whose node has failed waits for the machine's checkpoint, before it reports the failure.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which the leader removes the paused machines whose time is up.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// Number of machines that a node pauses concurrently, per two cores. Other machines that are due to be paused keep running until their turn.
const PAUSE_CONCURRENCY: usize = 4;

/// A machine that has been stopped and saved for a pause.
struct Stopped {
    record: Record,
    image: ImageKey,
    /// This node, and then the one that has a second copy.
    copies: Vec<NodeId>,
}

/// A paused machine that this node is resuming.
struct Resuming {
    guard: MachineGuard,
    paused: Arc<Paused>,
    /// Its record without the history, which lists it as being resumed.
    listed: Arc<Record>,
    transition: Transition,
}

impl Resuming {
    fn step(&self, step: PauseStep) -> MachineStep {
        (self.guard.id(), self.paused.image.clone(), step)
    }
}

/// Pauses and resumes machines.
#[derive(derive_new::new)]
#[allow(clippy::too_many_arguments, reason = "`new` takes each service that it uses")]
pub struct Pauses {
    #[new(
        value = "Arc::new(Watches::new(local.clone(), files.clone(), paused.clone(), locator.clone(), checkpoints.clone()))"
    )]
    watches: Arc<Watches>,
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    files: Arc<StoredFiles>,
    paused: Arc<PausedImages>,
    bucket: Arc<BucketTier>,
    locator: Arc<Locator>,
    checkpoints: Arc<Checkpoints>,
    volumes: Arc<Volumes>,
    forks: Arc<Forks>,
    #[new(value = "Semaphore::new(node::cores::scale(PAUSE_CONCURRENCY))")]
    slots: Semaphore,
    /// The machines that this node is resuming. The registry has them only once they are loaded.
    #[new(default)]
    resuming: Mutex<Vec<Weak<Record>>>,
}

impl Pauses {
    /// Pauses a machine of this node.
    ///
    /// # Errors
    /// Fails if the machine is not found or cannot be saved, or without a quorum. The machine then keeps running, unless the
    /// code is [`ErrorCode::OutcomeUnknown`].
    pub async fn pause(self: &Arc<Self>, caller: &Caller, given: &str) -> Result<PausedMachine, OperationError> {
        let id = self.local.service().machines().id_of(given, caller.tenant())?;
        let this = Arc::clone(self);
        let pausing = async move {
            let turn = async {
                let slot = this.slots.acquire().await;
                (slot, this.locator.lock_here(id).await)
            };
            let (_slot, guard) = wait_for_turn(&Unit::Machine(id), turn).await?;
            this.pause_here(&[guard?], None).await
        };
        let (record, copies) = wait_for_outcome(&Unit::Machine(id), run_to_completion(pausing)).await?.remove(0);
        Ok(view(&self.local, record, Lifecycle::Paused, copies))
    }

    /// Pauses a machine of this node until its next request, if `is_idle` still holds once nothing else can use it.
    pub(crate) async fn put_to_sleep(&self, id: MachineId, is_idle: impl Fn(&Machine) -> bool) -> Result<(), OperationError> {
        let machines = self.local.service().machines();
        let _slot = self.slots.acquire().await;
        let guard = self.local.lock_machine(id).await;

        // Requests and connections that begin after these two steps wait for the pause, and the check sees all others.
        machines.waiting_ports.keep(id, machines.running(id)?.published, self.locator.detour(id));
        machines.set_asleep_on(&guard, Some(self.local.id()))?;

        let is_idle = machines.running(id).is_ok_and(|machine| is_idle(&machine));
        let paused = if is_idle { self.pause_here(std::slice::from_ref(&guard), None).await.map(drop) } else { Ok(()) };
        if machines.set_asleep_on(&guard, None).is_ok() {
            machines.waiting_ports.close(id);
        }
        paused
    }

    /// Pauses a group of this node, and returns the records of its machines.
    pub(crate) async fn pause_group(self: &Arc<Self>, group: Unit) -> Result<Vec<Record>, OperationError> {
        let this = Arc::clone(self);
        let unit = group.clone();
        let pausing = async move {
            let turn = async {
                let slot = this.slots.acquire().await;
                (slot, this.forks.networks.hold(&unit).await)
            };
            let (_slot, held) = wait_for_turn(&unit, turn).await?;
            let held = held?;
            this.pause_here(&held.guards, Some(Uuid::now_v7())).await
        };
        let paused = wait_for_outcome(&group, run_to_completion(pausing)).await?;
        Ok(paused.into_iter().map(|(record, _)| record).collect())
    }

    /// Lists the caller's paused machines, oldest first.
    ///
    /// # Errors
    /// Fails without a quorum.
    pub async fn paused(self: &Arc<Self>, caller: &Caller) -> Result<Vec<PausedMachine>, OperationError> {
        let Ok(member) = self.local.member() else {
            let own = standalone::list(&self.local).into_iter().filter(|saved| caller.sees(&saved.record.tenant));
            return Ok(own.map(|saved| view(&self.local, saved.record, Lifecycle::Paused, vec![self.local.id()])).collect());
        };

        let state = member.read().await?;
        let own: Vec<Arc<Paused>> = state.paused.values().filter(|paused| caller.sees(&paused.image.tenant)).cloned().collect();
        // A node also takes a machine for the last moment of its pause, and the log does not say which of the two it is.
        let takers: BTreeSet<NodeId> = own.iter().filter_map(|paused| state.taker(paused)).collect();
        let ask = |node| async move { (node, self.request_any(node, MachineRequest::ListResuming, LIST_TIMEOUT).await) };
        let answers = futures_util::future::join_all(takers.into_iter().map(ask)).await;
        let mut machines = Vec::new();
        for paused in &own {
            let record = record_of(paused)?;
            let is_resuming = match answers.iter().find(|(node, _)| state.taker(paused) == Some(*node)) {
                None => false,
                Some((_, Ok(resuming))) => resuming.iter().any(|other| other.id == record.id),
                // A resume takes much longer than the end of a pause.
                Some((_, Err(_))) => true,
            };
            let lifecycle = if is_resuming { Lifecycle::Resuming } else { Lifecycle::Paused };
            machines.push(view(&self.local, record, lifecycle, state.copies_of(paused)));
        }
        Ok(machines)
    }

    /// Resumes a paused machine, and those that were paused as one group with it. Does nothing if it is already running, so
    /// concurrent callers all get the same machine.
    ///
    /// # Errors
    /// Fails if the machine is not found, or if no node can resume it. It then stays paused, unless the code is
    /// [`ErrorCode::OutcomeUnknown`].
    pub async fn resume(self: &Arc<Self>, id: MachineId, request: &ResumeRequest) -> Result<Found, OperationError> {
        lifetime(request.lifetime_ms)?;
        if self.local.member().is_err() && request.on.is_none() {
            let this = Arc::clone(self);
            let lifetime_ms = request.lifetime_ms;
            return run_to_completion(async move { this.resume_standalone(id, lifetime_ms).await }).await;
        }

        let member = self.local.member()?;
        let mut tried = Vec::new();
        let mut failure = None;
        let search = RoomSearch::begin(member, ROOM_TIMEOUT);
        let began = node::now_ms();
        let may_have_waited = |code: &str| code == ErrorCode::NoPlace.as_str() || code == ErrorCode::QuotaExceeded.as_str();
        // The node that may have resumed the machine without responding.
        let mut silent = None;
        loop {
            let found = match (self.locator.find(id, None).await, silent) {
                (Ok(Some(found)), _) => found,
                (_, Some(node)) => return Err(self.unanswered(id, node, began).await),
                (missing, None) => {
                    return Err(missing.err().unwrap_or_else(|| NodeError::UnknownMachine { id: id.to_string() }.into()));
                }
            };
            if found.node.is_some() {
                return Ok(found);
            }
            check_not_held(&found.record)?;
            let state = member.read().await?;
            if !state.paused.contains_key(&id) {
                continue;
            }

            let group = group_of(&state, id)?;
            let mut holders = Vec::new();
            for (record, paused) in &group {
                let up = holders_of(&state, paused, member.node(), &tried);
                if up.is_empty() {
                    return Err(ClusterError::NoCopy(record.id).into());
                }
                holders.push((record.id, up));
            }

            let ids = Vec::from_iter(group.iter().map(|(record, _)| record.id));
            let joins = Vec::from_iter(group.iter().flat_map(|(record, _)| record.terms.networks.clone()));
            let home = Box::pin(self.forks.networks.home(&found.record.tenant, &joins, &ids)).await?;
            let nodes = match (&request.on, home) {
                (Some(on), _) => vec![node_names::find(&state, on)?],
                (None, Some(home)) => vec![home],
                (None, None) => nodes_for(&state, &group, &holders[0].1),
            };
            let untried = nodes.into_iter().find(|node| !tried.contains(node));
            let Some(node) = untried.filter(|_| tried.len() < state.copies_of(&group[0].1).len() + CANDIDATES_MAX) else {
                return Err(failure.expect("a node was tried"));
            };
            tried.push(node);
            let resuming = async {
                check_open(&state, node)?;
                let watchers = holders.iter().filter_map(|(id, up)| Some((*id, *up.iter().find(|holder| **holder != node)?)));
                let watchers = Vec::from_iter(watchers);
                holders.retain(|(id, _)| !state.copies_of(&state.paused[id]).contains(&node));
                batch::complete(holders.into_iter().map(|(id, holders)| self.spread(id, holders, node))).await?;

                self.tell_watchers(&watchers, |id| MachineRequest::WatchResume(id, node)).await;
                let resumed = self.request_while_up(node, MachineRequest::Resume(id, request.lifetime_ms)).await;
                if node != member.node() && matches!(resumed, Err(OperationError::Cluster(_))) {
                    silent = Some(node);
                } else {
                    let this = Arc::clone(self);
                    tokio::spawn(async move { this.tell_watchers(&watchers, MachineRequest::EndWatch).await });
                }
                resumed
            };
            match resuming.await.map(|mut records| records.pop()) {
                Ok(Some(record)) => return Ok(Found { record, node: Some(node) }),
                Err(error) if may_have_waited(error.code()) && search.is_over(member) => return Err(error),
                other => failure = failure.or(other.err()).or(Some(NodeError::Panicked.into())),
            }
        }
    }

    async fn resume_standalone(&self, id: MachineId, lifetime_ms: Option<u64>) -> Result<Found, OperationError> {
        let guard = self.local.lock_machine(id).await;
        if let Some(mut saved) = standalone::find(&self.local, id) {
            // The stop may be past its last attempt to save machines.
            if self.local.is_stopping() {
                return Err(ClusterError::PausedAtStop(id).into());
            }
            saved.record.set_lifetime(lifetime_ms);
            standalone::resume(&self.local, &guard, saved).await?;
        }

        let record = self.local.machine(id)?.record();
        drop(guard);

        self.locator.protector.hold_new_lifetime(&record).await?;
        Ok(Found { record, node: Some(self.local.id()) })
    }

    /// Turns the state of a machine whose resume a crash of this node has interrupted into a checkpoint, if that is its latest.
    pub(crate) async fn keep_interrupted(&self, interrupted: &ResumedMachine) -> Result<(), OperationError> {
        let id = interrupted.record.id;
        let state = self.local.member()?.read().await?;
        let has_later_state = state.paused.contains_key(&id)
            || SavedMachine::find(self.local.store(), id).is_some()
            || checkpoints_of(&state, id).any(|saved| saved.view.id > interrupted.began);

        if !has_later_state && !matches!(self.locator.find(id, None).await, Ok(Some(_))) {
            let message = Some(resumed::INTERRUPTED_MESSAGE.to_owned());
            self.watches.keep(interrupted.record.clone(), &interrupted.image, message).await?;
        }
        Ok(resumed::forget(&self.local, interrupted.clone()).await?)
    }

    /// Sends a request about each machine to the node that watches its resume. A resume does not depend on them.
    async fn tell_watchers(self: &Arc<Self>, watchers: &[(MachineId, NodeId)], request: impl Fn(MachineId) -> MachineRequest) {
        let requests = watchers.iter().map(|(id, node)| self.request_any(*node, request(*id), WATCH_TIMEOUT));
        for error in futures_util::future::join_all(requests).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "cannot reach the node that watches a resume");
        }
    }

    /// Returns the error for a resume that began at `began_unix_ms`, and whose node has failed after taking the machine.
    async fn unanswered(&self, id: MachineId, node: NodeId, began_unix_ms: u64) -> OperationError {
        let deadline = Instant::now() + CHECKPOINT_TIMEOUT;
        let is_kept = || {
            let state = self.local.stale_state();
            let newest = checkpoints_of(&state, id).next_back();
            // The clocks of the nodes may differ, which only makes the wait longer or shorter.
            newest.is_some_and(|saved| saved.view.unix_ms >= began_unix_ms)
        };
        while !is_kept() && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let node = name_of(&self.local.stale_state(), node);
        let message = format!("machine {id} was handed to node {node} for its resume, and that node has failed since");
        let remedy = format!(
            "`farfork show {id}` says whether it runs; if it is lost, `farfork rollback {id}` restores its paused state"
        );
        OperationError::new(ErrorCode::OutcomeUnknown, message, remedy)
    }

    /// Has the first of a paused machine's holders that can do so copy it to another node.
    async fn spread(self: &Arc<Self>, id: MachineId, holders: Vec<NodeId>, to: NodeId) -> Result<(), OperationError> {
        let mut spread = Err(ClusterError::NoCopy(id).into());
        for holder in holders {
            spread = self.request_while_up(holder, MachineRequest::Spread(id, to)).await.map(drop);
            if spread.is_ok() {
                break;
            }
        }
        spread
    }

    /// Kills a paused machine, after any resume in progress. Returns `false` if it is no longer paused: it may then be running
    /// on any node.
    ///
    /// # Errors
    /// Fails if the removal is refused or not committed.
    pub(crate) async fn kill_if_paused(&self, id: MachineId) -> Result<bool, OperationError> {
        if self.local.member().is_err() {
            let guard = self.local.lock_machine(id).await;
            return self.remove_standalone(&guard).await;
        }
        let deadline = Instant::now() + TAKEN_TIMEOUT;

        loop {
            match self.remove_paused(id).await {
                Err(OperationError::Cluster(ClusterError::Refused(Refusal::NotPaused(_)))) => return Ok(false),
                Err(OperationError::Cluster(ClusterError::Refused(Refusal::Taken { .. }))) if Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                removed => return removed.map(|()| true),
            }
        }
    }

    /// Removes a paused machine and its files, unless another node has taken it.
    async fn remove_paused(&self, id: MachineId) -> Result<(), OperationError> {
        let member = self.local.member()?;
        let guard = self.local.lock_machine(id).await;
        let state = member.read().await?;
        let paused = entry(&state, id)?;

        // The log would refuse the removal too, but only after the bucket has recorded it.
        if let Some(node) = state.taker(&paused).filter(|node| *node != member.node()) {
            return Err(ClusterError::from(Refusal::Taken { machine: id, node }).into());
        }

        self.bucket.kill_in_bucket(id, &paused.image).await?;
        self.paused.commit_step(id, &paused.image, PauseStep::Remove).await?;
        self.release_copies(id, &paused);
        if self.checkpoints.exist_for(id)
            && let Err(error) = self.checkpoints.set_ended(&guard, true).await
        {
            tracing::warn!(machine = %id, %error, "the last checkpoint of a removed machine stays until it is removed too");
        }

        if let Ok(record) = record_of(&paused) {
            self.record_removal(&record);
        }
        Ok(())
    }

    /// Removes a paused machine outside a cluster. Returns `false` if it is not paused.
    async fn remove_standalone(&self, guard: &MachineGuard) -> Result<bool, OperationError> {
        // The save goes first. Otherwise the machine would return from that after a crash.
        if standalone::find(&self.local, guard.id()).is_some() {
            self.locator.protector.revoke(guard.id()).await?;
        }

        let Some(record) = standalone::remove(&self.local, guard).await? else { return Ok(false) };
        self.record_removal(&record);
        Ok(true)
    }

    fn record_removal(&self, record: &Record) {
        self.local.service().machines().waiting_ports.close(record.id);

        let reason = Some(Reason::Killed.code().to_owned());
        self.local.event_log().record(ClusterEvent { reason, ..event("machine.ended", Lifecycle::Ended, record) });
    }

    /// Pauses machines whose lifetime has expired, until the runtime shuts down.
    pub async fn pause_expired(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            for id in self.local.service().due_to_pause() {
                let this = Arc::clone(&self);
                tokio::spawn(async move {
                    let _slot = this.slots.acquire().await;
                    let guard = this.local.lock_machine(id).await;
                    // The machine's lifetime may have been extended during the wait.
                    let is_due = this.local.service().machines().known(id).is_some_and(|machine| machine.is_due);
                    if is_due && let Err(error) = this.pause_here(&[guard], None).await {
                        tracing::warn!(
                            machine = %id,
                            %error,
                            remedy = error.remedy(),
                            "cannot pause a machine whose lifetime has expired"
                        );
                    }
                });
            }
        }
    }

    /// Removes the paused machines whose time is up, while this node is the leader or in no cluster, until the runtime shuts down.
    pub async fn remove_expired(self: Arc<Self>) {
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            let Ok(member) = self.local.member() else {
                self.remove_expired_standalone().await;
                continue;
            };
            if member.consensus.leader() != Some(member.node()) {
                continue;
            }

            let state = member.consensus.stale();
            for (id, paused) in state.paused.iter().filter(|(_, paused)| has_expired(paused)) {
                // An earlier removal may have taken long, and the machine may have run since.
                let is_unchanged = member.read().await.is_ok_and(|state| state.paused.get(id) == Some(paused));
                if is_unchanged && let Err(error) = self.remove_paused(*id).await {
                    tracing::debug!(machine = %id, %error, "cannot remove a paused machine whose time is up; will retry");
                }
            }
        }
    }

    async fn remove_expired_standalone(&self) {
        for saved in standalone::list(&self.local) {
            if !is_past_its_time(&saved.record) {
                continue;
            }

            // The machine may have run since it was listed.
            let id = saved.record.id;
            let guard = self.local.lock_machine(id).await;
            let is_unchanged = standalone::find(&self.local, id).is_some_and(|current| current.key == saved.key);
            if is_unchanged && let Err(error) = self.remove_standalone(&guard).await {
                tracing::debug!(machine = %id, %error, "cannot remove a paused machine whose time is up; will retry");
            }
        }
    }

    /// Pauses machines of one tenant on this node, all or none. `paused_with` marks them as a group. Returns the record and the
    /// holders of each that has not been killed meanwhile: at least one.
    async fn pause_here(
        &self,
        guards: &[MachineGuard],
        paused_with: Option<Uuid>,
    ) -> Result<Vec<(Record, Vec<NodeId>)>, OperationError> {
        // Groups exist only in clusters.
        if let ([guard], Err(_)) = (guards, self.local.member()) {
            return Ok(vec![(self.pause_standalone(guard).await?, vec![self.local.id()])]);
        }

        let state = self.local.member()?.read().await?;
        self.check_pausable(guards).await?;
        let mut transitions = Vec::new();
        for guard in guards {
            transitions.push(self.local.service().begin(guard, Step::Pause)?);
        }

        // No machine runs on after it has been saved, so their states fit together without a common instant.
        let (saved, failure) =
            batch::partition(guards.iter().map(|guard| self.stop_and_save(&state, guard, paused_with))).await;
        let (stopped, holds): (Vec<Stopped>, Vec<Hold>) = saved.into_iter().unzip();
        let added = match failure {
            Some(error) => Err(error),
            None => {
                transitions.iter_mut().for_each(Transition::fence);
                let steps = stopped.iter().map(add_step).collect();
                self.paused.commit_steps_definitely(steps).await.map_err(OperationError::from)
            }
        };

        drop(holds);
        for Stopped { record, image, copies } in &stopped {
            copies[1..].iter().for_each(|node| self.paused.send_decided(record.id, image, *node));
            self.paused.unload(image).await;
        }
        if let Err(error) = added {
            return self.local.cancel_all(transitions, error).await;
        }

        transitions.into_iter().for_each(Transition::finish);
        self.leave_paused(guards, stopped).await
    }

    async fn pause_standalone(&self, guard: &MachineGuard) -> Result<Record, OperationError> {
        let id = guard.id();
        self.check_pausable(std::slice::from_ref(guard)).await?;
        let until_unix_ms = paused_until(&self.local.machine(id)?);

        let Some(record) = standalone::save(&self.local, guard, Cause::Pause { until_unix_ms }).await? else {
            let detail = "killed while being paused".to_owned();
            return Err(NodeError::Ended { id: id.to_string(), reason: Reason::Killed, detail }.into());
        };

        self.local.event_log().record(event("machine.paused", Lifecycle::Paused, &record));
        tracing::info!(machine = %id, "paused");
        Ok(record)
    }

    async fn check_pausable(&self, guards: &[MachineGuard]) -> Result<(), OperationError> {
        let mut tenant = types::Tenant::default();
        for guard in guards {
            let machine = self.local.service().machines().known(guard.id()).ok_or(ClusterError::Paused(guard.id()))?;
            if let Err(error) = check_own(&machine, "pause") {
                // Clients know this refusal by another code than that of a move or a rollback.
                return Err(OperationError::new(ErrorCode::BadRequest, error.to_string(), error.remedy()));
            }
            tenant = machine.tenant;
        }
        self.quotas.check_storage_quota(&tenant).await
    }

    /// Stops a machine that is being paused, and saves it here and on a second node. The hold keeps its file until the log lists it.
    async fn stop_and_save(
        &self,
        state: &State,
        guard: &MachineGuard,
        paused_with: Option<Uuid>,
    ) -> Result<(Stopped, Hold), OperationError> {
        let id = guard.id();
        let volumes = self.volumes.local_volumes()?;
        let machine = self.local.machine(id)?;
        let mut record = Record { paused_with, paused_until_unix_ms: paused_until(&machine), ..machine.record() };
        self.checkpoints.keep_branch_state(id).await;
        self.local.until_settled(machine.image).await?;
        let base = self.local.service().images().digests().get(&machine.image).copied();
        let base = base.map(|digest| ImageKey { tenant: machine.tenant.clone(), digest });
        drop(machine);

        let hold = self.files.executor()?.hold(Scope::Paused(id)).await;
        let saving = self.local.change(guard, move |service, guard| {
            let machines = service.machines();
            // The saved memory has every write, but a machine that is killed while it is paused leaves only its volumes.
            let _held = machines.hold_volumes(id)?;
            let image = service.stop_and_save(guard)?;
            Ok((image, machines.known(id).map(|machine| machines.history_of(&machine)), machines.console_to_keep(id)))
        });
        let (image, history, console) = saving.await?;
        record.history = history;
        record.console = console;
        if let Err(error) = Box::pin(volumes.publish_written(&mut record)).await {
            self.paused.unload(&image).await;
            return Err(error);
        }
        record.saved_bytes = self.local.store().entry(&names::paused(id, &image)).map(|entry| entry.data_bytes);

        let mut copies = vec![self.local.id()];
        let candidates = Catalog::of(state).nodes_for_second_copy(id, self.local.id(), base.as_ref());
        match self.paused.copy(id, &image, candidates).await {
            Ok(second) => copies.extend(second),
            Err(error) => tracing::warn!(machine = %id, %error, "cannot copy a paused machine to a second node; will retry"),
        }
        Ok((Stopped { record, image, copies }, hold))
    }

    /// Frees machines that the log lists as paused, and lets any node resume them.
    async fn leave_paused(
        &self,
        guards: &[MachineGuard],
        stopped: Vec<Stopped>,
    ) -> Result<Vec<(Record, Vec<NodeId>)>, OperationError> {
        let mut paused = Vec::new();
        let mut claims = Vec::new();
        let mut failure = None;
        for (guard, Stopped { record, image, copies }) in guards.iter().zip(stopped) {
            let id = guard.id();
            self.volumes.local_volumes()?.forget_written(id, &record.terms).await;
            if self.local.change_unlimited(guard, Service::leave).await? != Some(Reason::Killed) {
                claims.push((id, image));
                paused.push((record, copies));
                continue;
            }

            // The other machines must leave even if this fails.
            let detail = "killed while being paused".to_owned();
            failure = Some(match self.paused.commit_step_definitely(id, &image, PauseStep::Remove).await {
                Ok(()) => OperationError::from(NodeError::Ended { id: id.to_string(), reason: Reason::Killed, detail }),
                Err(error) => error.into(),
            });
        }

        self.paused.release_all(claims).await;
        for (record, copies) in &paused {
            self.local.event_log().record(event("machine.paused", Lifecycle::Paused, record));
            tracing::info!(machine = %record.id, copies = copies.len(), "paused");
        }
        match failure {
            Some(error) if paused.is_empty() => Err(error),
            _ => Ok(paused),
        }
    }

    /// Resumes a machine with its group. The new lifetime is only for that machine.
    async fn resume_here(&self, id: MachineId, lifetime_ms: Option<u64>) -> Result<Record, OperationError> {
        let mut ids = vec![id];
        let (guards, group, state) = loop {
            let guards = self.local.lock_machines(&ids).await;
            if let Some(machine) = self.local.service().machines().known(id) {
                return Ok(machine.record());
            }

            let state = self.local.member()?.read().await?;
            let group = group_of(&state, id)?;
            let members = Vec::from_iter(group.iter().map(|(record, _)| record.id));
            if members == ids {
                break (guards, group, state);
            }
            ids = members;
        };

        let mut machines = Vec::new();
        let mut settings = Vec::new();
        for (guard, (mut was, paused)) in guards.into_iter().zip(group) {
            check_not_held(&was)?;
            was.set_lifetime(lifetime_ms.filter(|_| was.id == id));
            let listed = self.list_as_resuming(Record { history: None, ..was.clone() });
            let mut one = MachineSettings::for_resume(was)?;

            // The lease begins before the machine is taken, which is when its standby can first see it here.
            let has_other_standby = state.standby_of(guard.id()).is_some_and(|standby| standby != self.local.id());
            one.lease = has_other_standby.then(|| Instant::now() + ARRIVAL_LEASE);
            settings.push(one);

            // Just after a repair, the file is not yet marked, and would outlast the resume.
            self.files.adopt_stored(&names::paused(guard.id(), &paused.image)).await;
            let transition = self.local.service().begin_arrival(&guard);
            machines.push(Resuming { guard, paused, listed, transition });
        }

        let steps = machines.iter().map(|machine| machine.step(PauseStep::Take)).collect();
        self.paused.commit_steps(steps).await?;
        for machine in &machines {
            self.keep_unless_watched(&machine.paused).await;
        }

        let started = self.start(&machines, settings).await;
        for machine in &machines {
            self.paused.unload(&machine.paused.image).await;
        }
        let confirmed = match started {
            Ok(()) => self.confirm(&machines).await,
            Err(error) => Err(error),
        };
        let unstopped = match confirmed {
            Ok(unstopped) => unstopped,
            Err(error) => return self.pause_again(machines).await.and(Err(error)),
        };

        let mut outcome = Ok(());
        for machine in machines {
            let other = machine.guard.id();
            let failure = unstopped.iter().find(|(failed, _)| *failed == other).map(|(_, error)| error.clone());
            match self.finish_resume(machine, failure).await {
                Ok(()) => tracing::info!(machine = %other, "resumed"),
                Err(error) if other == id => outcome = Err(error),
                Err(error) => tracing::warn!(machine = %other, %error, "a machine has ended while its group was resumed"),
            }
        }
        outcome?;
        Ok(self.local.machine(id)?.record())
    }

    /// Keeps the state of a machine beyond its resume, unless another node with a copy watches that. A watch ends with its
    /// machine's resume, which is before the end of the node's start.
    async fn keep_unless_watched(&self, paused: &Paused) {
        let own = self.local.id();
        let has_other_holder = holders_of(&self.local.stale_state(), paused, own, &[]).iter().any(|holder| *holder != own);

        if (self.local.is_resuming() || !has_other_holder)
            && let Ok(record) = record_of(paused)
        {
            let kept = ResumedMachine { image: paused.image.clone(), record, began: Uuid::now_v7() };
            resumed::keep_until_answered(&self.local, kept).await;
        }
    }

    /// Loads and starts machines that this node has taken.
    async fn start(&self, machines: &[Resuming], settings: Vec<MachineSettings>) -> Result<(), OperationError> {
        let loads = machines.iter().zip(settings).map(|(machine, settings)| self.load(machine, settings));
        let specs = batch::complete(loads).await?;

        let records = Vec::from_iter(machines.iter().map(|machine| Record::clone(&machine.listed)));
        let _networks = self.forks.networks.admit_continued(&records).await?;
        self.forks.start_together(specs, None, ROOM_TIMEOUT).await.map(drop)
    }

    /// Loads a machine's image and opens its volumes. Returns the fork that resumes it.
    async fn load(&self, machine: &Resuming, mut settings: MachineSettings) -> Result<ForkSpec, OperationError> {
        let Resuming { paused, listed, .. } = machine;
        let id = listed.id;
        let image = paused.image.clone();
        self.local
            .host()
            .run_mutating(move |service| service.admit_load().and_then(|()| service.verify_paused(id, &image)))
            .await?;

        let from = ForkFrom::Image(self.paused.load(id, &paused.image).await?.to_string());
        settings.written_volumes = self.volumes.local_volumes()?.reopen_written(listed).await?;
        self.bucket.resume_in_bucket(id, &paused.image).await?;

        let tenant = Some(listed.tenant.clone());
        Ok(ForkSpec {
            from,
            count: 1,
            limit_bytes: listed.limit_bytes,
            verify: false,
            network: listed.is_connected,
            tenant,
            settings,
        })
    }

    /// Ends the machines of a resume that has failed, so that they are paused again.
    async fn pause_again(&self, machines: Vec<Resuming>) -> Result<(), OperationError> {
        let mut claims = Vec::new();
        // The machines stay locked until their claims are released.
        let mut guards = Vec::new();
        for Resuming { guard, paused, transition, .. } in machines {
            let id = guard.id();
            transition.cancel();
            let is_killed = self.local.change_unlimited(&guard, Service::abandon).await?;

            // A machine that a client has killed must not be paused again.
            if is_killed && self.paused.commit_step_definitely(id, &paused.image, PauseStep::Remove).await.is_ok() {
                self.release_copies(id, &paused);
            } else {
                claims.push((id, paused.image.clone()));
            }
            guards.push(guard);
        }
        self.paused.release_all(claims).await;
        Ok(())
    }

    /// Lets a machine run whose resume the log has confirmed. Ends it after a `failure`, or if it has lost a volume's lock.
    async fn finish_resume(&self, machine: Resuming, failure: Option<NodeError>) -> Result<(), OperationError> {
        let Resuming { guard, paused, listed, transition } = machine;
        let checked = match failure {
            Some(error) => Err(error.into()),
            None => self.volumes.local_volumes()?.check_locked(&listed).await,
        };

        if checked.is_ok() {
            self.local.run_unlimited(move |_| transition.finish()).await?;
        } else {
            transition.cancel();
            self.local.change_unlimited(&guard, Service::abandon).await?;
        }
        self.release_copies(guard.id(), &paused);
        checked
    }

    /// Lets the nodes delete their copies of a machine that is no longer paused. A node that has missed the message after its
    /// copy would otherwise keep it for several minutes.
    fn release_copies(&self, id: MachineId, paused: &Paused) {
        paused
            .copies
            .iter()
            .filter(|node| **node != self.local.id())
            .for_each(|node| self.paused.send_decided(id, &paused.image, *node));
    }

    /// Tells the cluster that resumed machines run on this node. If that takes long, this node may be declared lost and another
    /// node may resume the same machines. So after [`CONFIRM_TIMEOUT`], they are stopped until their resume finishes. Returns those
    /// that could not be stopped.
    async fn confirm(&self, machines: &[Resuming]) -> Result<Vec<(MachineId, NodeError)>, OperationError> {
        let steps = machines.iter().map(|machine| machine.step(PauseStep::Resumed)).collect();
        let mut removing = std::pin::pin!(self.paused.commit_steps_definitely(steps));
        let mut unstopped = Vec::new();
        if let Ok(removed) = tokio::time::timeout(CONFIRM_TIMEOUT, &mut removing).await {
            removed?;
            return Ok(unstopped);
        }

        for Resuming { guard, .. } in machines {
            if let Err(error) = self.local.change_unlimited(guard, Service::stop_vcpus).await? {
                unstopped.push((guard.id(), error));
            }
        }
        removing.await?;
        Ok(unstopped)
    }

    /// Lists a machine as being resumed by this node, until the result is dropped.
    fn list_as_resuming(&self, record: Record) -> Arc<Record> {
        let record = Arc::new(record);
        let mut resuming = self.resuming.lock();
        resuming.retain(|other| other.strong_count() > 0);
        resuming.push(Arc::downgrade(&record));
        record
    }

    /// Like [`Self::request_any`], for requests that take long because they transfer a machine. Gives up as soon as the cluster
    /// no longer considers `node` up.
    async fn request_while_up(self: &Arc<Self>, node: NodeId, request: MachineRequest) -> Result<Vec<Record>, OperationError> {
        tokio::select! {
            answer = self.request_any(node, request, TRANSFER_TIMEOUT) => answer,
            silent = self.local.member()?.until_down(node) => Err(silent.into()),
        }
    }

    /// Handles a request from node `from`.
    ///
    /// # Errors
    /// Fails if the machine cannot be resumed, copied or saved as requested.
    pub async fn handle_request(
        self: &Arc<Self>,
        from: NodeId,
        request: MachineRequest,
    ) -> Result<Vec<Record>, OperationError> {
        let machines = self.local.service().machines();
        let this = Arc::clone(self);
        match request {
            MachineRequest::Describe(id) => {
                self.locator.wait_for_move(&id.to_string()).await;
                let running = machines.known(id).filter(runs);
                if running.is_none() {
                    self.locator.check_not_saved(&self.local.caller(), &id.to_string())?;
                }
                Ok(running.iter().map(Machine::record).collect())
            }
            MachineRequest::List(tenant) => {
                Ok(self.locator.find_here(tenant.as_ref())?.into_iter().map(|found| found.record).collect())
            }
            MachineRequest::Report(id) => self.locator.owners.report_on_request(id).await.map(|()| Vec::new()),
            MachineRequest::ForgetEnded(id) => Ok(Vec::from_iter(self.locator.forget_ended_here(id).await)),
            MachineRequest::WatchResume(id, resumer) => self.watches.begin(id, resumer).await.map(|()| Vec::new()),
            MachineRequest::EndWatch(id) => {
                self.watches.end(id);
                Ok(Vec::new())
            }
            MachineRequest::CatchUp => {
                self.local.member()?.read().await?;
                Ok(Vec::new())
            }
            MachineRequest::ListResuming => {
                Ok(self.resuming.lock().iter().filter_map(Weak::upgrade).map(Arc::unwrap_or_clone).collect())
            }
            MachineRequest::Resume(id, lifetime_ms) => {
                let record = run_to_completion(async move { this.resume_here(id, lifetime_ms).await }).await?;
                self.locator.protector.hold_new_lifetime(&record).await?;
                Ok(vec![record])
            }
            MachineRequest::Spread(id, to) => {
                run_to_completion(async move { this.paused.replicate(id, vec![to]).await.map(|()| Vec::new()) }).await
            }
            MachineRequest::Decided(id, image) => {
                self.files.executor()?.end_hold(&Scope::Copy(names::paused(id, &image)));
                Ok(Vec::new())
            }
            MachineRequest::Keep(id, image) => {
                run_to_completion(async move { this.save_copy(id, image, from).await.map(|()| Vec::new()) }).await
            }
        }
    }

    /// Sends a request to a node, which may be this one.
    async fn request_any(
        self: &Arc<Self>,
        node: NodeId,
        request: MachineRequest,
        timeout: Duration,
    ) -> Result<Vec<Record>, OperationError> {
        if node == self.local.member()?.node() {
            self.handle_request(node, request).await
        } else {
            self.locator.request_other(node, request, timeout).await
        }
    }

    /// Copies a paused machine's image from another node into this node's store.
    async fn save_copy(&self, id: MachineId, image: ImageKey, from: NodeId) -> Result<(), OperationError> {
        let _guard = self.local.lock_machine(id).await;
        let image = NamedImage { name: names::paused(id, &image), digest: image.digest };
        let hold = self.files.executor()?.hold(Scope::Copy(image.name.clone())).await;
        let state = self.local.member()?.consensus.stale();
        fetch_image(self.local.host(), &state, image, &[from]).await?;
        // Keep the copy until the sender has had time to record it.
        hold.keep_for(TRANSFER_TIMEOUT * 2);
        Ok(())
    }
}

/// Waits until a pause may begin. After a timeout, it never does.
async fn wait_for_turn<T>(unit: &Unit, turn: impl Future<Output = T>) -> Result<T, OperationError> {
    tokio::time::timeout(TURN_TIMEOUT, turn).await.map_err(|_| {
        let message = format!("{unit} was not paused: other operations have taken {} s", TURN_TIMEOUT.as_secs());
        OperationError::new(ErrorCode::Busy, message, "retry when they have finished")
    })
}

/// Waits for a pause, which continues after a timeout.
async fn wait_for_outcome<T>(
    unit: &Unit,
    pausing: impl Future<Output = Result<T, OperationError>>,
) -> Result<T, OperationError> {
    tokio::time::timeout(TRANSFER_TIMEOUT, pausing).await.map_err(|_| {
        let message = format!("{unit} is still being paused after {} s", TRANSFER_TIMEOUT.as_secs());
        let remedy = "the pause continues; `farfork ls --paused` lists the machine once it has succeeded";
        OperationError::new(ErrorCode::OutcomeUnknown, message, remedy)
    })?
}

/// Returns the time at which a machine that is being paused is to be removed. Only the end of a lifetime sets one.
fn paused_until(machine: &Machine) -> Option<u64> {
    if machine.asleep_on.is_some() {
        return machine.record().ends_unix_ms.filter(|_| machine.terms.at_end.is_kill());
    }

    let seconds: u64 = machine.terms.labels.get(KEEP_PAUSED_LABEL).filter(|_| machine.is_due)?.parse().ok()?;
    Some(node::now_ms().saturating_add(seconds.saturating_mul(1000)))
}

fn has_expired(paused: &Paused) -> bool {
    // Only the records that contain the field are parsed.
    paused.record.expose().contains("paused_until_unix_ms") && record_of(paused).is_ok_and(|record| is_past_its_time(&record))
}

fn is_past_its_time(record: &Record) -> bool {
    record.paused_until_unix_ms.is_some_and(|until| until <= node::now_ms())
}

fn add_step(machine: &Stopped) -> MachineStep {
    let text = serde_json::to_string(&machine.record).expect("a machine record serializes to JSON");
    (machine.record.id, machine.image.clone(), PauseStep::Add { copies: machine.copies.clone(), record: text.into() })
}

/// Refuses a machine from a backup that its earlier cluster may still resume.
fn check_not_held(record: &Record) -> Result<(), OperationError> {
    if !record.is_held {
        return Ok(());
    }
    let message = format!("machine {} was restored from a backup, and its earlier cluster may still resume it", record.id);
    let remedy = "stop that cluster for good, then run `farfork restore SOURCE --take-over`";
    Err(OperationError::new(ErrorCode::Refused, message, remedy))
}

fn view(local: &LocalNode, record: Record, lifecycle: Lifecycle, copies: Vec<NodeId>) -> PausedMachine {
    let origin_digest = record.history.as_ref().and_then(node::view::origin_digest);
    let is_asleep = record.is_asleep();
    let Record { id, name, tenant, terms, created_unix_ms, is_held, .. } = record;
    PausedMachine {
        id,
        name: name.as_ref().map(ToString::to_string),
        template: terms.template().or_else(|| template_name(local, tenant.as_str(), origin_digest.as_deref())),
        tenant: tenant.to_string(),
        lifecycle: Some(lifecycle),
        labels: terms.listed_labels(),
        created_unix_ms,
        ready_us: record.ready_us,
        parent: record.parent,
        copies,
        origin_digest,
        is_held,
        is_asleep,
    }
}

/// Returns the nodes that are up and have a paused machine's image: first those that have not been tried, and first this node.
fn holders_of(state: &State, paused: &Paused, own: NodeId, tried: &[NodeId]) -> Vec<NodeId> {
    let mut holders = state.copies_of(paused);
    holders.retain(|node| state.nodes.get(node).is_some_and(|node| node.life == Life::Up));
    holders.sort_by_key(|node| (tried.contains(node), *node != own));
    holders
}

/// Returns the nodes on which paused machines may be resumed, the best first. `holders` are those of the first machine.
fn nodes_for(state: &State, group: &[(Record, Arc<Paused>)], holders: &[NodeId]) -> Vec<NodeId> {
    let (first, paused) = &group[0];
    let others = Catalog::of(state).nodes_for_machine(first.id, &state.copies_of(paused), None);
    let mut nodes: Vec<NodeId> = holders.iter().copied().chain(others).collect();

    nodes.sort_by_key(|node| group.iter().filter(|(_, paused)| !state.copies_of(paused).contains(node)).count());
    nodes.sort_by_key(|node| group.iter().map(|(record, _)| missing_volumes(state, record, *node)).sum::<usize>());
    sort_by_room(state, group, &mut nodes);

    // A node is tried once, and a closed one may be open again after a wait on another.
    nodes.sort_by_key(|node| check_open(state, *node).is_err());
    nodes
}

/// Returns the number of a paused machine's writable volumes that a node would have to copy.
fn missing_volumes(state: &State, record: &Record, node: NodeId) -> usize {
    let versions = record.written_versions.values().filter_map(|digest| state.volumes.version(&record.tenant, *digest));
    versions.filter(|version| !version.copies.contains(&node)).count()
}

/// While jobs run, puts the nodes first on which machines wait least for their tasks.
fn sort_by_room(state: &State, group: &[(Record, Arc<Paused>)], nodes: &mut [NodeId]) {
    if !state.has_running_jobs() {
        return;
    }

    let headrooms = Headroom::of_nodes(state);
    let memory_bytes = |record: &Record| record.limit_bytes.unwrap_or_else(|| api::rules::expected_dirty(record.memory_bytes));
    nodes.sort_by_cached_key(|node| {
        let needs: Resources = group.iter().map(|(record, _)| needs_on(state, *node, memory_bytes(record), record.vcpus)).sum();
        headrooms.get(node).map_or(Availability::Never, |headroom| headroom.availability(needs))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_says_whether_the_pause_continues() {
        let unit = &Unit::Machine(MachineId::from_uuid(Uuid::nil()));
        let never = std::future::pending::<Result<(), OperationError>>;

        let not_begun = wait_for_outcome(unit, wait_for_turn(unit, never())).await.unwrap_err();
        assert_eq!(not_begun.api_code(), ErrorCode::Busy, "{not_begun}");

        let begun = wait_for_outcome(unit, never()).await.unwrap_err();
        assert_eq!(begun.api_code(), ErrorCode::OutcomeUnknown, "{begun}");
    }
}
