//! Moves running machines to other nodes, with post-copy.
//!
//! ```text
//!  source       log: Offered ─▶ stop ─▶ freeze ─▶ send ─────────────────────────────────▶ kill
//!  destination                                    log: Taken ─▶ fork ─▶ log: Started ─▶ fetch the rest ─▶ log: Settled
//! ```
//!
//! The source runs the machine again only if the log says `Cancelled`, and the destination only if it says `Taken`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::wire::{EventKind, ForkRequest, ForkSource, Moved, RemoteSource, Terms};
use api::{Caller, ErrorCode};
use control::State;
use control::catalog::Catalog;
use control::place::{Availability, Headroom};
use control::state::HandoverStage::{Cancelled, Settled, Started, Taken};
use control::state::format::WITH_KEY_REMOVAL;
use control::state::{HistoryStep, ImageKey, Resources};
use futures_util::StreamExt;
use membership::background::run_to_completion;
use membership::capacity::{Priority, ROOM_TIMEOUT, RoomRequest};
use membership::peers::{self, CallError, TRANSFER_TIMEOUT};
use membership::placing::{RoomSearch, name_of, needs_on};
use membership::{LocalNode, Membership, OperationError};
use node::lifecycle::Step;
use node::published::{Ports, Published};
use node::registry::Machine;
use node::service::Offer;
use node::view::us;
use node::{MachineGuard, MachineSettings, NodeError, Service, history};
use parking_lot::Mutex;
use storage::paused::CANDIDATES_MAX;
use storage::volumes::Volumes;
use tokio::sync::Notify;
use tokio::time::Instant;
use types::{Guard, MachineId, NodeId, Reason};
use uuid::Uuid;

use crate::POLL_INTERVAL;
use crate::arrivals::Arrivals;
use crate::checkpoints::Checkpoints;
use crate::error::{HistoryError, check_own};
use crate::fork::{Forks, check_open, spec_of};
use crate::history::{Arrival, Histories, HistoryRequest, history_in};

const DRAIN_INTERVAL: Duration = Duration::from_millis(500);
/// Number of machines that a draining node moves at once, for two cores.
const DRAIN_CONCURRENCY: usize = 4;
/// Interval between a draining node's attempts to move a machine, each of which may stop it briefly. An attempt waits as long for
/// room, so the next one follows before tasks can take that room.
const DRAIN_RETRY_DELAY: Duration = Duration::from_secs(15);

/// Moves machines between nodes.
pub struct Moves {
    local: Arc<LocalNode>,
    histories: Arc<Histories>,
    checkpoints: Arc<Checkpoints>,
    volumes: Arc<Volumes>,
    forks: Arc<Forks>,
    arrivals: Arc<Arrivals>,
    failed_moves: Mutex<BTreeMap<MachineId, String>>,
    abandoned: Notify,
}

impl Moves {
    /// Creates the service.
    #[must_use]
    pub fn new(
        local: &Arc<LocalNode>,
        histories: &Arc<Histories>,
        checkpoints: &Arc<Checkpoints>,
        volumes: &Arc<Volumes>,
        forks: &Arc<Forks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: local.clone(),
            histories: histories.clone(),
            checkpoints: checkpoints.clone(),
            volumes: volumes.clone(),
            forks: forks.clone(),
            arrivals: Arc::default(),
            failed_moves: Mutex::default(),
            abandoned: Notify::new(),
        })
    }

    /// Moves a machine of this node to another one, by default any with room.
    ///
    /// # Errors
    /// Fails if the machine cannot move. It then keeps running here, unless the error is [`HistoryError::LostInMove`].
    pub async fn move_machine(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        to: Option<&str>,
    ) -> Result<Moved, OperationError> {
        let id = self.local.service().machines().id_of(given, caller.tenant())?;
        let this = Arc::clone(self);
        let state = self.histories.state_with_histories().await?;
        let to = to.map(|to| Membership::find(&state, to)).transpose()?;
        run_to_completion(async move {
            match to {
                Some(to) => this.move_with_volumes(id, to, None).await,
                None => this.move_anywhere(id, None).await,
            }
        })
        .await
    }

    /// Tries a few nodes. The first copy of the machine's volumes must be complete by `copy_deadline`.
    pub(crate) async fn move_anywhere(
        self: &Arc<Self>,
        id: MachineId,
        copy_deadline: Option<Instant>,
    ) -> Result<Moved, OperationError> {
        let state = self.histories.state_with_histories().await?;
        self.forks.networks.check_is_alone(&self.local.machine(id)?)?;
        let (_, timeout) = self.urgency(copy_deadline)?;
        let member = self.local.member()?;
        let search = RoomSearch::begin(member, timeout);

        let mut tried = Vec::new();
        let mut failure = None;
        while tried.len() < CANDIDATES_MAX {
            // The best node may have changed during a wait.
            let destinations = self.destinations(&member.consensus.stale(), &self.local.machine(id)?, !timeout.is_zero());
            let Some(node) = destinations.into_iter().find(|node| !tried.contains(node)) else { break };
            tried.push(node);

            let error = match self.move_with_volumes(id, node, copy_deadline).await {
                Ok(moved) => return Ok(moved),
                Err(error) => error,
            };
            let has_waited = error.code() == ErrorCode::NoPlace.as_str() && search.is_over(member);
            if has_waited || self.local.machine(id).is_err() {
                return Err(error);
            }
            failure = Some(error);
        }

        match failure {
            Some(error) => Err(error),
            None => Err(self.no_destination(&state, &self.local.machine(id)?).into()),
        }
    }

    /// Returns a few nodes with room for a machine, first those that have its volumes, then its last branch, then its
    /// template. If it `may_wait`, nodes whose room is held by tasks follow.
    fn destinations(&self, state: &State, machine: &Machine, may_wait: bool) -> Vec<NodeId> {
        let headrooms = Headroom::of_nodes(state);
        let needs = self.needs(state, machine);
        let availability = |node: NodeId| headrooms[&node].availability(needs(node));
        let is_full = |node: &NodeId| match availability(*node) {
            Availability::Now => false,
            Availability::AfterTasks(_) => !(may_wait && state.nodes[node].reads(WITH_KEY_REMOVAL)),
            Availability::Never => true,
        };

        let mut excluded: Vec<NodeId> = state.nodes.keys().copied().filter(is_full).collect();
        excluded.push(self.local.id());
        let digest = machine.history.events.first().and_then(|event| event.source.as_ref()?.parse().ok());
        let template = digest.map(|digest| ImageKey { tenant: machine.tenant.clone(), digest });
        let mut nodes = Catalog::of(state).nodes_for_machine(machine.forked.id, &excluded, template.as_ref());
        let readers = self.local.service().images().readers_of(machine.forked.id);
        nodes.sort_by_key(|node| !readers.contains(node));

        let volumes = &state.volumes;
        let written = volumes.named.values().filter(|volume| volume.writer.is_some_and(|of| of.machine == machine.forked.id));
        let versions: Vec<_> =
            written.filter_map(|volume| volumes.version(&machine.tenant, volume.fallback.unwrap_or(volume.digest))).collect();
        nodes.sort_by_key(|node| versions.iter().filter(|version| !version.copies.contains(node)).count());
        nodes.sort_by_key(|node| availability(*node));
        nodes.into_iter().take(CANDIDATES_MAX).collect()
    }

    /// Returns a function for the resources that a machine would take on another node. The machine is measured only once, since
    /// that takes time in proportion to its memory.
    fn needs(&self, state: &State, machine: &Machine) -> impl Fn(NodeId) -> Resources {
        let bytes = machine.claim_bytes.max(self.local.service().machines().written_bytes(machine.forked.id));
        move |node| needs_on(state, node, bytes, machine.class.vcpu_count())
    }

    /// Explains what a few of the other nodes lack.
    fn no_destination(&self, state: &State, machine: &Machine) -> HistoryError {
        let mut causes = Vec::new();
        let needs_of = self.needs(state, machine);
        for (id, headroom) in Headroom::of_nodes(state) {
            let node = &state.nodes[&id];
            let needs = needs_of(id);
            if id != self.local.id() && node.is_open() && !node.is_stopping() && !needs.fits(headroom.now) {
                causes.push(format!("{} {}", node.facts.name, headroom.explain(needs)));
            }
        }
        causes.truncate(CANDIDATES_MAX);

        let why = if causes.is_empty() { "none accepts new machines".to_owned() } else { causes.join("; ") };
        HistoryError::NoDestination { id: machine.forked.id, why }
    }

    /// Returns the priority with which a machine that leaves this node waits for room, and the time that it may wait.
    fn urgency(&self, copy_deadline: Option<Instant>) -> Result<(Priority, Duration), OperationError> {
        let member = self.local.member()?;

        // All machines of a stop share one wait, so that most of its time is left for pausing them.
        if let Some(began) = member.capacity.closed_since() {
            let share = copy_deadline.map_or(ROOM_TIMEOUT, |deadline| deadline.saturating_duration_since(began) / 2);
            return Ok((Priority::Urgent, share.min(ROOM_TIMEOUT).saturating_sub(began.elapsed())));
        }

        let is_draining = member.consensus.stale().nodes.get(&member.node()).is_some_and(|node| node.is_draining);
        Ok(if is_draining { (Priority::Urgent, DRAIN_RETRY_DELAY) } else { (Priority::Normal, ROOM_TIMEOUT) })
    }

    /// Has another node keep room for a machine, if tasks compete for that room.
    async fn reserve_on(&self, id: MachineId, to: NodeId, copy_deadline: Option<Instant>) -> Result<(), OperationError> {
        let state = self.local.member()?.consensus.stale();
        let can_reserve = state.nodes.get(&to).is_some_and(|node| node.is_open() && node.reads(WITH_KEY_REMOVAL));
        if to == self.local.id() || !can_reserve || !state.has_running_jobs() {
            return Ok(());
        }

        // The move itself reports why a machine cannot move.
        let movable = self.local.machine(id).ok().filter(|machine| check_movable(machine).is_ok());
        let Some(each) = movable.map(|machine| self.needs(&state, &machine)(to)) else { return Ok(()) };

        let (priority, timeout) = self.urgency(copy_deadline)?;
        let request = HistoryRequest::ReserveRoom(id, RoomRequest { count: 1, each, priority, timeout });
        self.histories.send_history_request(to, &request).await.map(drop)
    }

    /// Keeps room for a machine that is about to move to this node.
    pub(crate) async fn reserve_here(&self, id: MachineId, request: RoomRequest) -> Result<(), OperationError> {
        self.arrivals.reserve(&self.local, id, request).await
    }

    /// Copies the volumes that a machine writes to and waits for room while it still runs, and then moves it.
    pub(crate) async fn move_with_volumes(
        self: &Arc<Self>,
        id: MachineId,
        to: NodeId,
        copy_deadline: Option<Instant>,
    ) -> Result<Moved, OperationError> {
        let writer =
            Some(self.local.machine(id)?).filter(|machine| machine.writes_to_volume() && check_movable(machine).is_ok());
        if let Some(terms) = writer.map(|machine| machine.terms).filter(|_| to != self.local.id()) {
            self.volumes.local_volumes()?.check_handover()?;
            check_open(&*self.local.member()?.read().await?, to)?;
            let request = HistoryRequest::CopyVolumes(Box::new(Arc::unwrap_or_clone(terms)));
            let deadline = copy_deadline.unwrap_or_else(|| Instant::now() + TRANSFER_TIMEOUT);
            let copied = tokio::time::timeout_at(deadline, self.histories.send_history_request(to, &request)).await;
            copied.map_err(|_| HistoryError::Unfit { action: "move", id, why: "its volumes are still being copied" })??;
        }

        self.reserve_on(id, to, copy_deadline).await?;
        tokio::select! {
            biased;
            () = self.abandoned.notified() => {
                let message = format!("the node of machine {id} is stopping without a quorum, and has abandoned the move");
                Err(OperationError::new(ErrorCode::OutcomeUnknown, message, "start the voters and that node again"))
            }
            moved = self.move_from_here(id, to) => moved,
        }
    }

    /// Makes the moves in progress release their machines, so that a stop can save them. Those that were offered stay stopped.
    pub(crate) fn abandon_all(&self) {
        self.abandoned.notify_waiters();
    }

    async fn move_from_here(self: &Arc<Self>, id: MachineId, to: NodeId) -> Result<Moved, OperationError> {
        let guard = self.local.lock_machine(id).await;
        let state = self.histories.state_with_histories().await?;
        let machine = self.local.machine(id)?;
        check_movable(&machine)?;
        if to == self.local.id() {
            return Ok(Moved { id, node: to, pause_us: 0 });
        }
        check_open(&state, to)?;
        self.forks.networks.check_is_alone(&machine)?;
        let volumes = self.volumes.local_volumes()?;
        let terms = Arc::clone(&machine.terms);
        let mut transition = self.local.service().begin(&guard, Step::Move)?;
        self.local.until_settled(machine.image).await?;
        self.checkpoints.keep_branch_state(id).await;
        // The machine's entry keeps its ports open.
        let ports: Vec<Ports> = machine.published.iter().map(Published::ports).collect();
        drop(machine);
        let handover = Uuid::now_v7();
        self.histories.commit_history(HistoryStep::Offer { id: handover, machine: id, to }).await?;
        transition.fence();
        let began = Instant::now();
        let mut offer = None;
        let sending = async {
            self.local.change(&guard, Service::stop_vcpus).await?;
            let (frozen, mut arrival) =
                self.freeze_for_move(&guard, handover, crate::fork::opens_provisional(&state, to)).await?;
            self.local.member()?.lend(to, ImageKey { tenant: arrival.record.tenant.clone(), digest: frozen.digest });
            offer = Some(frozen);
            volumes.publish_written(&mut arrival.record).await?;
            self.histories.send_history_request(to, &HistoryRequest::Receive(Box::new(arrival))).await
        };
        let (sent, pause_us) = (sending.await, us(began.elapsed()));
        let mut is_lost = false;
        if let Err(error) = sent {
            if self.cancel_handover(handover).await? {
                self.local
                    .change_unlimited(&guard, move |service, guard| {
                        offer.iter().for_each(|offer| service.withdraw(offer));
                        let published = service.machines().set_published(guard, &ports);
                        published.unwrap_or_else(|error| tracing::warn!(machine = %id, %error, "cannot publish ports again"));
                        transition.cancel();
                    })
                    .await?;
                let this = Arc::clone(self);
                tokio::spawn(async move { this.histories.commit_history(HistoryStep::Advance(handover, Settled)).await });
                return Err(error);
            }
            is_lost =
                self.local.member()?.consensus.stale().histories.handovers.get(&handover).is_none_or(|of| of.stage == Taken);
        }
        if self.local.change_unlimited(&guard, Service::leave).await? == Some(Reason::Killed) {
            if let Err(CallError::Cluster(error)) = self.local.member()?.call(to, &peers::kill_one(id), TRANSFER_TIMEOUT).await
            {
                return Err(error.into());
            }
            let detail = "killed while being moved".to_owned();
            return Err(NodeError::Ended { id: id.to_string(), reason: Reason::Killed, detail }.into());
        }
        if is_lost {
            return Err(HistoryError::LostInMove { id, node: name_of(&state, to) }.into());
        }
        volumes.forget_written(id, &terms).await;
        tokio::spawn(Arc::clone(self).free_when_settled(handover, offer));
        tracing::info!(machine = %id, node = %to, pause_us, "moved");
        Ok(Moved { id, node: to, pause_us })
    }

    /// Frees the memory of a machine that has left, once it has all arrived. If its new node fails, the image is freed as unused.
    async fn free_when_settled(self: Arc<Self>, handover: Uuid, offer: Option<Offer>) -> Result<(), OperationError> {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let state = self.local.member()?.consensus.stale();
            match state.histories.handovers.get(&handover) {
                Some(of) if of.stage == Settled => break,
                Some(of) if state.has_destination(of) => {}
                _ => return Ok(()),
            }
        }
        Ok(self.local.run_unlimited(move |service| offer.iter().for_each(|offer| service.withdraw(offer))).await?)
    }

    /// Freezes a stopped machine, and closes its ports, which the other node may open on the same host.
    async fn freeze_for_move(
        &self,
        guard: &MachineGuard,
        handover: Uuid,
        allows_provisional: bool,
    ) -> Result<(Offer, Arrival), OperationError> {
        let id = guard.id();
        let (mut spec, from) =
            (spec_of(ForkRequest::of(ForkSource::Machine(id.to_string())))?, self.local.member()?.name().to_string());
        let freezing = self.local.change(guard, move |service, guard| {
            service.machines().set_published(guard, &[])?;
            let mut record = service.machines().full_record(id)?;
            record.history = Some(history::with_event(&history_in(&record), history::event(EventKind::Move, id, Some(from))));
            spec.settings = MachineSettings::for_move(record.clone(), None)?;
            let offer = service.offer(&spec, allows_provisional)?;
            let source = RemoteSource {
                image: offer.digest.to_string(),
                holders: offer.holders.iter().map(ToString::to_string).collect(),
            };
            let ends = service.machines().known(id).and_then(|machine| machine.ends);
            let lifetime = ends.map(|ends| ends.saturating_duration_since(std::time::Instant::now()));
            let ram_bytes = offer.view.image.facts.ram_bytes;
            Ok((offer, Arrival { handover, record, source, lifetime, ram_bytes }))
        });
        Ok(freezing.await?)
    }

    /// Tries to cancel a handover, and waits for the decision. Returns whether this node may run the machine again.
    async fn cancel_handover(&self, handover: Uuid) -> Result<bool, OperationError> {
        loop {
            if self.histories.commit_history_definitely(HistoryStep::Advance(handover, Cancelled)).await.is_ok()
                || !Guard::Fences.stands()
            {
                return Ok(true);
            }
            if let Some(may_resume) = self.local.member()?.read().await.ok().and_then(|state| state.may_source_resume(handover))
            {
                return Ok(may_resume);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Copies the volumes of a machine that is about to move to this node.
    pub(crate) async fn copy_volumes(&self, terms: &Terms) -> Result<(), OperationError> {
        self.volumes.local_volumes()?.copy_written(terms).await
    }

    /// Takes a machine from another node, and runs it.
    pub(crate) async fn receive(self: &Arc<Self>, arrival: Arrival) -> Result<(), OperationError> {
        let Arrival { handover, record, source, lifetime, ram_bytes } = arrival;
        let room = self.arrivals.take(record.id);
        let arriving = self.local.host().run_mutating(move |service| service.admit_arrival(ram_bytes)).await?;
        let id = record.id;
        let guard = self.local.lock_machine(id).await;
        let mut spec = spec_of(ForkRequest {
            limit_bytes: record.limit_bytes,
            network: record.is_connected,
            tenant: Some(record.tenant.to_string()),
            ..ForkRequest::of(ForkSource::Remote(source))
        })?;
        spec.settings = MachineSettings::for_move(record.clone(), lifetime)?;
        self.forks.networks.admit_fork(&mut spec).await?;
        let volumes = self.volumes.local_volumes()?;
        volumes.copy_written(&record.terms).await?;
        let unpublished = volumes.begin_arrival(id);
        self.histories.commit_history_definitely(HistoryStep::Advance(handover, Taken)).await?;
        let transition = self.local.service().begin_arrival(&guard);
        let starting = async {
            spec.settings.written_volumes = volumes.reopen_written(&record).await?;
            self.forks.start_arrival(spec, room).await
        };
        let image = match starting.await {
            Ok(forked) => forked.image.id,
            Err(error) => {
                if self.local.change_unlimited(&guard, Service::abandon).await? {
                    // A client has killed the machine here, so its source must not run it again.
                    self.histories.commit_history_definitely(HistoryStep::Advance(handover, Started)).await?;
                    self.histories.commit_history_definitely(HistoryStep::Advance(handover, Settled)).await?;
                    return Ok(());
                }
                self.histories.commit_history_definitely(HistoryStep::Advance(handover, Cancelled)).await?;
                return Err(error);
            }
        };
        transition.finish();
        drop(guard);
        let this = Arc::clone(self);
        tokio::spawn(async move {
            this.histories.commit_history_definitely(HistoryStep::Advance(handover, Started)).await?;
            drop(unpublished);
            let is_arriving = move |service: &Service| {
                service.images().residency(image).is_some_and(|of| !of.is_settled && of.failed.is_none())
            };
            while this.local.run_unlimited(is_arriving).await? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            drop(arriving);
            Ok::<_, OperationError>(this.histories.commit_history_definitely(HistoryStep::Advance(handover, Settled)).await?)
        });
        Ok(())
    }

    /// Returns the error of the last attempt to move a machine off this node, while it is draining.
    #[must_use]
    pub fn drain_failure(&self, id: MachineId) -> Option<String> {
        self.failed_moves.lock().get(&id).cloned()
    }

    /// Moves this node's machines away whenever it is draining, until the runtime shuts down.
    pub async fn drain_machines(self: Arc<Self>) {
        let Ok(member) = self.local.member() else { return };
        let mut failed: BTreeMap<MachineId, Instant> = BTreeMap::new();
        let is_draining = || member.consensus.stale().nodes.get(&member.node()).is_some_and(|node| node.is_draining);
        loop {
            tokio::time::sleep(DRAIN_INTERVAL).await;
            failed.retain(|_, at| at.elapsed() < DRAIN_RETRY_DELAY && is_draining());
            if !is_draining() {
                self.failed_moves.lock().clear();
                continue;
            }
            let movable = self.local.service().machines().all().into_iter().filter(|machine| check_movable(machine).is_ok());
            let ids: Vec<MachineId> = movable.map(|machine| machine.forked.id).filter(|id| !failed.contains_key(id)).collect();
            let this = &self;
            let moves = futures_util::stream::iter(ids).take_while(|_| std::future::ready(is_draining()));
            let mut results = moves
                .map(|id| async move {
                    let began = Instant::now();
                    (id, began, this.move_anywhere(id, None).await)
                })
                .buffer_unordered(node::cores::scale(DRAIN_CONCURRENCY));
            while let Some((id, began, result)) = results.next().await {
                let Err(error) = result else { continue };
                tracing::warn!(machine = %id, %error, remedy = error.remedy(), "cannot move a machine off a draining node; will retry");
                self.failed_moves.lock().insert(id, format!("{error}; {}", error.remedy()));
                failed.insert(id, began);
            }
        }
    }
}

fn check_movable(machine: &Machine) -> Result<(), HistoryError> {
    let unfit = |why| Err(HistoryError::Unfit { action: "move", id: machine.forked.id, why });
    check_own(machine, "move")?;
    if !machine.is_live() {
        unfit("it has ended")
    } else if machine.is_starting() {
        unfit("it is still starting")
    } else {
        Ok(())
    }
}
