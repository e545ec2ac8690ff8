//! Pausing and resuming machines (decision 44).
//!
//! ```text
//!  pause    flush its volumes ─▶ stop ─▶ save ─▶ publish them ─▶ a second node saves ─▶ log: Add (taken) ─▶ kill ─▶ log: GiveBack
//!  resume   log: Take ─▶ verify ─▶ load ─▶ fork under its ID ─▶ log: Remove ─▶ each node deletes its file
//! ```
//!
//! While a node has taken a machine, no other node may run it. While it is unknown whether `Add` or `Remove` was committed, the
//! machine stays stopped.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::wire::{ClusterEvent, Lifecycle, PausedMachine, ResumeRequest};
use api::{Caller, ErrorCode};
use catalog::Scope;
use control::State;
use control::catalog::{Catalog, NamedImage, names};
use control::place::{Availability, Headroom};
use control::state::{ImageKey, Life, PauseStep, Paused};
use membership::background::run_to_completion;
use membership::capacity::ROOM_TIMEOUT;
use membership::peers::{MachineRequest, TRANSFER_TIMEOUT};
use membership::placing::{RoomSearch, check_format, needs_on};
use membership::{ClusterError, LocalNode, Membership, OperationError, ServiceError};
use node::lifecycle::Step;
use node::registry::Machine;
use node::service::{ForkFrom, ForkSpec};
use node::settings::{Record, lifetime};
use node::{MachineGuard, MachineSettings, NodeError, Service};
use parking_lot::Mutex;
use storage::bucket::BucketTier;
use storage::files::{StoredFiles, fetch_image};
use storage::paused::{CANDIDATES_MAX, PausedImages, entry, record_of};
use storage::saved::SavedMachine;
use storage::volumes::Volumes;
use tenants::quotas::Quotas;
use tokio::sync::Semaphore;
use types::{MachineId, NodeId, Reason};

use crate::POLL_INTERVAL;
use crate::checkpoints::Checkpoints;
use crate::error::{HistoryError, check_own};
use crate::fork::{Forks, check_open};
use crate::locator::{Found, Locator, runs};
use crate::names::template_name;

/// Time for which a resumed machine may run before the cluster confirms the resume. This is shorter than the time that any cluster
/// takes to declare a node lost.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a node to list the machines that it is resuming.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a request waits for its pause to begin. It ends before the request's own timeout.
const TURN_TIMEOUT: Duration = TRANSFER_TIMEOUT.saturating_sub(Duration::from_secs(10));
/// Number of machines that a node pauses concurrently, per two cores. Other machines that are due to be paused keep running until their turn.
const PAUSE_CONCURRENCY: usize = 4;

/// Pauses and resumes machines.
pub struct Pauses {
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    files: Arc<StoredFiles>,
    paused: Arc<PausedImages>,
    bucket: Arc<BucketTier>,
    locator: Arc<Locator>,
    checkpoints: Arc<Checkpoints>,
    volumes: Arc<Volumes>,
    forks: Arc<Forks>,
    slots: Semaphore,
    /// The machines that this node is resuming. The registry has them only once they are loaded.
    resuming: Mutex<Vec<Weak<Record>>>,
}

impl Pauses {
    /// Creates the service.
    #[must_use]
    #[expect(clippy::too_many_arguments, reason = "one for each service that this one calls")]
    pub fn new(
        local: &Arc<LocalNode>,
        quotas: &Arc<Quotas>,
        files: &Arc<StoredFiles>,
        paused: &Arc<PausedImages>,
        bucket: &Arc<BucketTier>,
        locator: &Arc<Locator>,
        checkpoints: &Arc<Checkpoints>,
        volumes: &Arc<Volumes>,
        forks: &Arc<Forks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: local.clone(),
            quotas: quotas.clone(),
            files: files.clone(),
            paused: paused.clone(),
            bucket: bucket.clone(),
            locator: locator.clone(),
            checkpoints: checkpoints.clone(),
            volumes: volumes.clone(),
            forks: forks.clone(),
            slots: Semaphore::new(node::cores::scale(PAUSE_CONCURRENCY)),
            resuming: Mutex::default(),
        })
    }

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
            let (_slot, guard) = wait_for_turn(id, turn).await?;
            this.pause_here(&guard?).await
        };
        wait_for_outcome(id, run_to_completion(pausing)).await
    }

    /// Lists the caller's paused machines, oldest first.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn paused(self: &Arc<Self>, caller: &Caller) -> Result<Vec<PausedMachine>, OperationError> {
        let state = self.local.member()?.read().await?;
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

    /// Resumes a paused machine. Does nothing if it is already running, so concurrent callers all get the same machine.
    ///
    /// # Errors
    /// Fails if the machine is not found, or if no node can resume it. It then stays paused.
    pub async fn resume(self: &Arc<Self>, id: MachineId, request: &ResumeRequest) -> Result<Found, OperationError> {
        lifetime(request.lifetime_ms)?;
        let (member, mut tried, mut failure) = (self.local.member()?, Vec::new(), None);
        let search = RoomSearch::begin(member, ROOM_TIMEOUT);
        let may_have_waited = |code: &str| code == ErrorCode::NoPlace.as_str() || code == ErrorCode::QuotaExceeded.as_str();
        loop {
            let found = self.locator.find(id, None).await?.ok_or_else(|| NodeError::UnknownMachine { id: id.to_string() })?;
            if found.node.is_some() {
                return Ok(found);
            }
            check_not_held(&found.record)?;
            let state = member.read().await?;
            let Some(paused) = state.paused.get(&id) else { continue };
            let is_up = |node: &NodeId| state.nodes.get(node).is_some_and(|node| node.life == Life::Up);
            let copies = state.copies_of(paused);
            let mut holders: Vec<NodeId> = copies.iter().copied().filter(is_up).collect();
            holders.sort_by_key(|node| (tried.contains(node), *node != member.node()));
            let (first, others) = holders.split_first().ok_or(ClusterError::NoCopy(id))?;
            let home = Box::pin(self.forks.networks.home(&found.record.tenant, &found.record.terms.networks, Some(id))).await?;
            let nodes = match (&request.on, home) {
                (Some(on), _) => vec![Membership::find(&state, on)?],
                (None, Some(home)) => vec![home],
                (None, None) => {
                    let others = Catalog::of(&state).nodes_for_machine(id, &copies, None);
                    let mut nodes: Vec<NodeId> = holders.iter().copied().chain(others).collect();
                    nodes.sort_by_key(|node| missing_volumes(&state, &found.record, *node));
                    sort_by_room(&state, &found.record, &mut nodes);

                    // A node is tried once, and a closed one may be open again after a wait on another.
                    nodes.sort_by_key(|node| check_open(&state, *node).is_err());
                    nodes
                }
            };
            let untried = nodes.into_iter().find(|node| !tried.contains(node));
            let Some(node) = untried.filter(|_| tried.len() < copies.len() + CANDIDATES_MAX) else {
                return Err(failure.expect("a node was tried"));
            };
            tried.push(node);
            let resuming = async {
                check_open(&state, node)?;
                if !copies.contains(&node) {
                    let mut spread = self.request_while_up(*first, MachineRequest::Spread(id, node)).await;
                    for holder in others {
                        if spread.is_err() {
                            spread = self.request_while_up(*holder, MachineRequest::Spread(id, node)).await;
                        }
                    }
                    spread?;
                }
                self.request_while_up(node, MachineRequest::Resume(id, request.lifetime_ms)).await
            };
            match resuming.await.map(|mut records| records.pop()) {
                Ok(Some(record)) => return Ok(Found { record, node: Some(node) }),
                Err(error) if may_have_waited(error.code()) && search.is_over(member) => return Err(error),
                other => failure = failure.or(other.err()).or(Some(NodeError::Panicked.into())),
            }
        }
    }

    /// Kills a caller's paused machine. Returns `None` if there is no such machine.
    ///
    /// # Errors
    /// Fails if several machines match, or if the removal is refused or not committed.
    pub async fn kill_paused(&self, caller: &Caller, given: &str) -> Result<Option<MachineId>, OperationError> {
        let Some(id) = self.locator.find_paused(caller, given).await? else { return Ok(None) };
        let _guard = self.local.lock_machine(id).await;
        let paused = entry(&*self.local.member()?.read().await?, id)?;
        self.bucket.kill_in_bucket(id, &paused.image).await?;
        self.paused.commit_step(id, &paused.image, PauseStep::Remove).await?;
        self.release_copies(id, &paused);
        if let Ok(record) = record_of(&paused) {
            self.local.event_log().record(ClusterEvent {
                reason: Some(Reason::Killed.code().to_owned()),
                ..event("machine.ended", Lifecycle::Ended, &record)
            });
        }
        Ok(Some(id))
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
                    if is_due && let Err(error) = this.pause_here(&guard).await {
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

    /// Pauses a machine of this node.
    async fn pause_here(&self, guard: &MachineGuard) -> Result<PausedMachine, OperationError> {
        let id = guard.id();
        let member = self.local.member()?;
        let state = member.read().await?;
        check_format(&state, control::state::format::WITH_PAUSED, "paused machines")?;
        let machine = self.local.service().machines().known(id).ok_or(ClusterError::Paused(id))?;
        if let Err(error) = check_own(&machine, "pause") {
            // Clients know this refusal by another code than that of a move or a rollback.
            return Err(OperationError::new(ErrorCode::BadRequest, error.to_string(), error.remedy()));
        }
        let volumes = self.volumes.local_volumes()?;
        if machine.writes_to_volume() {
            volumes.check_handover()?;
        }
        self.quotas.check_storage_quota(&machine.tenant).await?;
        let mut transition = self.local.service().begin(guard, Step::Pause)?;
        let mut record = machine.record();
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
            Ok((image, machines.known(id).map(|machine| machines.history_of(&machine))))
        });
        let image;
        (image, record.history) = match saving.await {
            Ok(saved) => saved,
            Err(error) => return self.local.cancel_with(transition, error.into()).await,
        };
        if let Err(error) = Box::pin(volumes.publish_written(&mut record)).await {
            self.paused.unload(&image).await;
            return self.local.cancel_with(transition, error).await;
        }
        record.saved_bytes = self.local.store().entry(&names::paused(id, &image)).map(|entry| entry.data_bytes);
        let mut copies = vec![member.node()];
        let candidates = Catalog::of(&state).nodes_for_second_copy(id, member.node(), base.as_ref());
        match self.paused.copy(id, &image, candidates).await {
            Ok(second) => copies.extend(second),
            Err(error) => tracing::warn!(machine = %id, %error, "cannot copy a paused machine to a second node; will retry"),
        }
        let text = serde_json::to_string(&record).expect("a machine record serializes to JSON");
        transition.fence();
        let added = self
            .paused
            .commit_step_definitely(id, &image, PauseStep::Add { copies: copies.clone(), record: text.into() })
            .await;
        drop(hold);
        copies[1..].iter().for_each(|node| self.paused.send_decided(id, &image, *node));
        self.paused.unload(&image).await;
        if let Err(error) = added {
            return self.local.cancel_with(transition, error.into()).await;
        }
        transition.finish();
        volumes.forget_written(id, &record.terms).await;
        if self.local.change_unlimited(guard, Service::leave).await? == Some(Reason::Killed) {
            self.paused.commit_step_definitely(id, &image, PauseStep::Remove).await?;
            return Err(NodeError::Ended {
                id: id.to_string(),
                reason: Reason::Killed,
                detail: "killed while being paused".to_owned(),
            }
            .into());
        }
        self.paused.release(id, &image).await;
        self.local.event_log().record(event("machine.paused", Lifecycle::Paused, &record));
        tracing::info!(machine = %id, copies = copies.len(), "paused");
        Ok(view(&self.local, record, Lifecycle::Paused, copies))
    }

    async fn resume_here(&self, id: MachineId, lifetime_ms: Option<u64>) -> Result<Record, OperationError> {
        let guard = self.local.lock_machine(id).await;
        if let Some(machine) = self.local.service().machines().known(id) {
            return Ok(machine.record());
        }
        let state = self.local.member()?.read().await?;
        // A node that is checking whether the machine is gone must find it paused.
        if !state.restores_of(id).is_empty() {
            return Err(HistoryError::Contended(id).into());
        }
        let paused = entry(&state, id)?;
        drop(state);
        let mut was = record_of(&paused)?;
        check_not_held(&was)?;
        was.terms.lifetime_ms = lifetime_ms.or(was.terms.lifetime_ms);
        let (limit_bytes, network, tenant) = (was.limit_bytes, was.is_connected, Some(was.tenant.clone()));
        let listed = self.list_as_resuming(Record { history: None, ..was.clone() });
        let mut settings = MachineSettings::for_resume(was)?;
        // Just after a repair, the file is not yet marked, and would outlast the resume.
        self.files.adopt_stored(&names::paused(id, &paused.image)).await;
        let transition = self.local.service().begin_arrival(&guard);
        self.paused.commit_step(id, &paused.image, PauseStep::Take).await?;
        let forking = async {
            let image = paused.image.clone();
            self.local
                .host()
                .run_mutating(move |service| service.admit_load().and_then(|()| service.verify_paused(id, &image)))
                .await?;
            let from = ForkFrom::Image(self.paused.load(id, &paused.image).await?.to_string());
            settings.written_volumes = self.volumes.local_volumes()?.reopen_written(&listed).await?;
            let spec = ForkSpec { from, count: 1, limit_bytes, verify: false, network, tenant, settings };
            self.bucket.resume_in_bucket(id, &paused.image).await?;
            self.forks.reserve_and_start(spec).await
        };
        let forked = forking.await;
        self.paused.unload(&paused.image).await;
        if let Err(error) = async {
            forked?;
            self.confirm(&guard, &paused.image).await?;
            self.volumes.local_volumes()?.check_locked(&listed).await
        }
        .await
        {
            transition.cancel();
            let is_killed = self.local.change_unlimited(&guard, Service::abandon).await?;

            // A machine that a client has killed must not be paused again.
            if is_killed && self.paused.commit_step_definitely(id, &paused.image, PauseStep::Remove).await.is_ok() {
                self.release_copies(id, &paused);
                return Err(error);
            }
            self.paused.release(id, &paused.image).await;
            return Err(error);
        }
        self.local.run_unlimited(move |_| transition.finish()).await?;
        self.release_copies(id, &paused);
        tracing::info!(machine = %id, "resumed");
        Ok(self.local.service().machines().known(id).ok_or(NodeError::UnknownMachine { id: id.to_string() })?.record())
    }

    /// Lets the nodes delete their copies of a machine that is no longer paused. A node that has missed the message after its
    /// copy, or one of an older release that has just started, would otherwise keep it for several minutes.
    fn release_copies(&self, id: MachineId, paused: &Paused) {
        paused
            .copies
            .iter()
            .filter(|node| **node != self.local.id())
            .for_each(|node| self.paused.send_decided(id, &paused.image, *node));
    }

    /// Tells the cluster that a resumed machine runs on this node. If that takes long, this node may be declared lost and
    /// another node may resume the same machine. So after [`CONFIRM_TIMEOUT`], the machine is stopped until its resume
    /// finishes.
    async fn confirm(&self, guard: &MachineGuard, image: &ImageKey) -> Result<(), OperationError> {
        let mut removing = std::pin::pin!(self.paused.commit_step_definitely(guard.id(), image, PauseStep::Remove));
        if let Ok(removed) = tokio::time::timeout(CONFIRM_TIMEOUT, &mut removing).await {
            return Ok(removed?);
        }
        let stopped = self.local.change_unlimited(guard, Service::stop_vcpus).await?;
        removing.await?;
        Ok(stopped?)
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
                Ok(machines.known(id).iter().filter(|machine| runs(machine)).map(Machine::record).collect())
            }
            MachineRequest::List(tenant) => {
                Ok(self.locator.find_here(tenant.as_ref())?.into_iter().map(|found| found.record).collect())
            }
            MachineRequest::Locate(id) => {
                if let Some(machine) = machines.known(id) {
                    return Ok(vec![machine.record()]);
                }
                let _guard = self.local.lock_machine(id).await;
                let saved = SavedMachine::find(self.local.store(), id).map(|saved| saved.record);
                Ok(Vec::from_iter(machines.known(id).as_ref().map(Machine::record).or(saved)))
            }
            MachineRequest::ForgetEnded(id) => Ok(Vec::from_iter(self.locator.forget_ended_here(id).await)),
            MachineRequest::CatchUp => {
                self.local.member()?.read().await?;
                Ok(Vec::new())
            }
            MachineRequest::ListResuming => {
                Ok(self.resuming.lock().iter().filter_map(Weak::upgrade).map(Arc::unwrap_or_clone).collect())
            }
            MachineRequest::Resume(id, lifetime_ms) => {
                run_to_completion(async move { Ok(vec![this.resume_here(id, lifetime_ms).await?]) }).await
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
async fn wait_for_turn<T>(id: MachineId, turn: impl Future<Output = T>) -> Result<T, OperationError> {
    tokio::time::timeout(TURN_TIMEOUT, turn).await.map_err(|_| {
        let message = format!("machine {id} was not paused: other operations have taken {} s", TURN_TIMEOUT.as_secs());
        OperationError::new(ErrorCode::Busy, message, "retry when they have finished")
    })
}

/// Waits for a pause, which continues after a timeout.
async fn wait_for_outcome<T>(
    id: MachineId,
    pausing: impl Future<Output = Result<T, OperationError>>,
) -> Result<T, OperationError> {
    tokio::time::timeout(TRANSFER_TIMEOUT, pausing).await.map_err(|_| {
        let message = format!("machine {id} is still being paused after {} s", TRANSFER_TIMEOUT.as_secs());
        let remedy = "the pause continues; `farfork ls --paused` lists the machine once it has succeeded";
        OperationError::new(ErrorCode::OutcomeUnknown, message, remedy)
    })?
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
    let Record { id, name, tenant, terms, created_unix_ms, is_held, .. } = record;
    PausedMachine {
        id,
        name: name.as_ref().map(ToString::to_string),
        template: terms.template().or_else(|| template_name(local, tenant.as_str(), origin_digest.as_deref())),
        tenant: tenant.to_string(),
        lifecycle: Some(lifecycle),
        labels: terms.listed_labels(),
        created_unix_ms,
        copies,
        origin_digest,
        is_held,
    }
}

pub(crate) fn event(kind: &str, lifecycle: Lifecycle, record: &Record) -> ClusterEvent {
    let labels = node::registry::visible_labels(&record.terms);
    ClusterEvent {
        machine: Some(record.id),
        lifecycle: Some(lifecycle),
        parent: record.parent,
        name: record.name.as_ref().map(ToString::to_string),
        labels,
        ..ClusterEvent::new(kind, Some(&record.tenant))
    }
}

/// Returns the number of a paused machine's writable volumes that a node would have to copy.
fn missing_volumes(state: &State, record: &Record, node: NodeId) -> usize {
    let versions = record.written_versions.values().filter_map(|digest| state.volumes.version(&record.tenant, *digest));
    versions.filter(|version| !version.copies.contains(&node)).count()
}

/// While jobs run, puts the nodes first on which a machine waits least for their tasks.
fn sort_by_room(state: &State, record: &Record, nodes: &mut [NodeId]) {
    if !state.has_running_jobs() {
        return;
    }

    let headrooms = Headroom::of_nodes(state);
    let memory_bytes = record.limit_bytes.unwrap_or_else(|| api::rules::expected_dirty(record.memory_bytes));
    nodes.sort_by_cached_key(|node| {
        let needs = needs_on(state, *node, memory_bytes, record.vcpus);
        headrooms.get(node).map_or(Availability::Never, |headroom| headroom.availability(needs))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_says_whether_the_pause_continues() {
        let id = MachineId::from_uuid(uuid::Uuid::nil());
        let never = std::future::pending::<Result<(), OperationError>>;

        let not_begun = wait_for_outcome(id, wait_for_turn(id, never())).await.unwrap_err();
        assert_eq!(not_begun.api_code(), ErrorCode::Busy, "{not_begun}");

        let begun = wait_for_outcome(id, never()).await.unwrap_err();
        assert_eq!(begun.api_code(), ErrorCode::OutcomeUnknown, "{begun}");
    }
}
