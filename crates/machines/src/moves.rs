//! Moves running machines to other nodes, with post-copy.
//!
//! ```text
//!  source       log: Offered ─▶ stop ─▶ freeze ─▶ send ─────────────────────────────────▶ kill
//!  destination                                    log: Taken ─▶ fork ─▶ log: Started ─▶ fetch the rest ─▶ log: Settled
//! ```
//!
//! The source runs the machine again only if the log says `Cancelled`, and the destination only if it says `Taken`.
//!
//! The machines of a group take each step together, and each entry of the log is for all of them (decision 112).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::wire::{EventKind, ForkRequest, ForkSource, Moved, RemoteSource, Terms};
use api::{Caller, ErrorCode};
use control::State;
use control::catalog::Catalog;
use control::place::{Availability, Headroom};
use control::state::HandoverStage::{Cancelled, Settled, Started, Taken};
use control::state::{HandoverStage, HistoryStep, ImageKey, Resources};
use futures_util::StreamExt;
use membership::background::run_to_completion;
use membership::capacity::{Priority, ROOM_TIMEOUT, RoomRequest};
use membership::labels::NETWORK;
use membership::peers::{self, CallError, TRANSFER_TIMEOUT};
use membership::placing::{RoomSearch, name_of, needs_on};
use membership::{LocalNode, OperationError, node_names};
use node::lifecycle::Step;
use node::published::{Ports, Published};
use node::registry::Machine;
use node::service::{ForkSpec, Offer, Transition};
use node::settings::Record;
use node::{MachineGuard, MachineSettings, NodeError, Service, history};
use parking_lot::Mutex;
use storage::paused::CANDIDATES_MAX;
use storage::volumes::Volumes;
use tokio::sync::Notify;
use tokio::time::Instant;
use types::time::microseconds;
use types::{Guard, MachineId, NodeId, Reason};
use uuid::Uuid;

use crate::arrivals::Arrivals;
use crate::checkpoints::Checkpoints;
use crate::error::{HistoryError, check_own};
use crate::fork::{Forks, check_open, spec_of};
use crate::history::{Arrival, Histories, HistoryRequest, history_in};
use crate::networks::Unit;
use crate::survival::ARRIVAL_LEASE;
use crate::{POLL_INTERVAL, batch};

const DRAIN_INTERVAL: Duration = Duration::from_millis(500);
/// Number of machines that a draining node moves at once, for two cores.
const DRAIN_CONCURRENCY: usize = 4;
/// Interval between a draining node's attempts to move a machine, each of which may stop it briefly. An attempt waits as long for
/// room, so the next one follows before tasks can take that room.
const DRAIN_RETRY_DELAY: Duration = Duration::from_secs(15);

/// The result of a move.
pub(crate) struct Departure {
    /// The machines that have moved: at least one.
    pub(crate) records: Vec<Record>,
    pub(crate) node: NodeId,
    pause_us: u64,
}

/// A machine that is leaving this node.
struct Leaving {
    guard: MachineGuard,
    record: Record,
    ports: Vec<Ports>,
    handover: Uuid,
    transition: Transition,
}

/// Moves machines between nodes.
#[derive(derive_new::new)]
pub struct Moves {
    local: Arc<LocalNode>,
    histories: Arc<Histories>,
    checkpoints: Arc<Checkpoints>,
    volumes: Arc<Volumes>,
    forks: Arc<Forks>,
    #[new(default)]
    arrivals: Arc<Arrivals>,
    #[new(default)]
    failed_moves: Mutex<BTreeMap<MachineId, String>>,
    #[new(default)]
    abandoned: Notify,
}

impl Moves {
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
        let Departure { node, pause_us, .. } = self.move_unit(Unit::Machine(id), to).await?;
        Ok(Moved { id, node, pause_us })
    }

    /// Like [`Self::move_machine`], also for a group.
    pub(crate) async fn move_unit(self: &Arc<Self>, unit: Unit, to: Option<&str>) -> Result<Departure, OperationError> {
        let this = Arc::clone(self);
        let state = self.histories.read_state().await?;
        let to = to.map(|to| node_names::find(&state, to)).transpose()?;
        run_to_completion(async move {
            match to {
                Some(to) => this.move_with_volumes(&unit, to, None).await,
                None => this.move_anywhere(&unit, None).await,
            }
        })
        .await
    }

    /// Returns the units in which these machines of this node move, each with all its machines.
    pub(crate) fn units(&self, ids: &[MachineId]) -> Vec<(Unit, Vec<MachineId>)> {
        self.forks.networks.units(ids)
    }

    /// Tries a few nodes. The first copy of the machines' volumes must be complete by `copy_deadline`.
    pub(crate) async fn move_anywhere(
        self: &Arc<Self>,
        unit: &Unit,
        copy_deadline: Option<Instant>,
    ) -> Result<Departure, OperationError> {
        let networks = &self.forks.networks;
        let state = self.histories.read_state().await?;
        networks.check_is_alone(unit)?;
        let (_, timeout) = self.urgency(copy_deadline)?;
        let member = self.local.member()?;
        let search = RoomSearch::begin(member, timeout);

        let mut tried = Vec::new();
        let mut failure = None;
        while tried.len() < CANDIDATES_MAX {
            // The best node may have changed during a wait.
            let destinations = self.destinations(&member.consensus.stale(), &networks.machines_of(unit)?, !timeout.is_zero());
            let Some(node) = destinations.into_iter().find(|node| !tried.contains(node)) else { break };
            tried.push(node);

            let error = match self.move_with_volumes(unit, node, copy_deadline).await {
                Ok(moved) => return Ok(moved),
                Err(error) => error,
            };
            let has_waited = error.code() == ErrorCode::NoPlace.as_str() && search.is_over(member);
            if has_waited || networks.machines_of(unit).is_err() {
                return Err(error);
            }
            failure = Some(error);
        }

        match failure {
            Some(error) => Err(error),
            None => Err(self.no_destination(&state, unit, &networks.machines_of(unit)?).into()),
        }
    }

    /// Returns a few nodes with room for some machines, first those that have their volumes, then their last branches, then the
    /// first one's template. If they `may_wait`, nodes whose room is held by tasks follow.
    fn destinations(&self, state: &State, machines: &[Machine], may_wait: bool) -> Vec<NodeId> {
        let headrooms = Headroom::of_nodes(state);
        let needs = self.needs(state, machines);
        let availability = |node: NodeId| headrooms[&node].availability(needs(node));
        let is_full = |node: &NodeId| match availability(*node) {
            Availability::Now => false,
            Availability::AfterTasks(_) => !may_wait,
            Availability::Never => true,
        };

        let is_unfit = |node: &NodeId| is_full(node) || lacks_network(state, *node, machines);
        let mut excluded: Vec<NodeId> = state.nodes.keys().copied().filter(is_unfit).collect();
        excluded.push(self.local.id());
        let first = &machines[0];
        let digest = first.history.events.first().and_then(|event| event.source.as_ref()?.parse().ok());
        let template = digest.map(|digest| ImageKey { tenant: first.tenant.clone(), digest });
        let mut nodes = Catalog::of(state).nodes_for_machine(first.forked.id, &excluded, template.as_ref());
        let ids = Vec::from_iter(machines.iter().map(|machine| machine.forked.id));
        let readers = Vec::from_iter(ids.iter().flat_map(|id| self.local.service().images().readers_of(*id)));
        nodes.sort_by_key(|node| !readers.contains(node));

        let volumes = &state.volumes;
        let written = volumes.named.values().filter(|volume| volume.writer.is_some_and(|of| ids.contains(&of.machine)));
        let versions: Vec<_> =
            written.filter_map(|volume| volumes.version(&first.tenant, volume.fallback.unwrap_or(volume.digest))).collect();
        nodes.sort_by_key(|node| versions.iter().filter(|version| !version.copies.contains(node)).count());
        nodes.sort_by_key(|node| availability(*node));
        nodes.into_iter().take(CANDIDATES_MAX).collect()
    }

    /// Returns a function for the resources that machines would take on another node. Each is measured only once, since that
    /// takes time in proportion to its memory.
    fn needs(&self, state: &State, machines: &[Machine]) -> impl Fn(NodeId) -> Resources {
        let mut sizes = Vec::new();
        for machine in machines {
            let bytes = machine.claim_bytes.max(self.local.service().machines().written_bytes(machine.forked.id));
            sizes.push((bytes, machine.class.vcpu_count()));
        }
        move |node| sizes.iter().map(|(bytes, vcpus)| needs_on(state, node, *bytes, *vcpus)).sum()
    }

    /// Explains what a few of the other nodes lack.
    fn no_destination(&self, state: &State, unit: &Unit, machines: &[Machine]) -> HistoryError {
        let mut causes = Vec::new();
        let needs_of = self.needs(state, machines);
        for (id, headroom) in Headroom::of_nodes(state) {
            let node = &state.nodes[&id];
            let needs = needs_of(id);
            if id == self.local.id() || !node.is_open() || node.is_stopping() {
                continue;
            }

            if lacks_network(state, id, machines) {
                causes.push(format!("{} has no guest network", node.facts.name));
            } else if !needs.fits(headroom.now) {
                causes.push(format!("{} {}", node.facts.name, headroom.explain(needs)));
            }
        }
        causes.truncate(CANDIDATES_MAX);

        let why = if causes.is_empty() { "none accepts new machines".to_owned() } else { causes.join("; ") };
        HistoryError::NoDestination { unit: unit.to_string(), why }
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

    /// Has another node keep room for a unit, under the ID of its first machine, if tasks compete for that room.
    async fn reserve_on(&self, unit: &Unit, to: NodeId, copy_deadline: Option<Instant>) -> Result<(), OperationError> {
        let state = self.local.member()?.consensus.stale();
        let can_reserve = state.nodes.get(&to).is_some_and(|node| node.is_open());
        if to == self.local.id() || !can_reserve || !state.has_running_jobs() {
            return Ok(());
        }

        // The move itself reports why a machine cannot move.
        let movable = self.forks.networks.machines_of(unit).ok().filter(|machines| are_movable(machines));
        let needs = movable.map(|machines| (machines[0].forked.id, self.needs(&state, &machines)(to)));
        let Some((id, each)) = needs else { return Ok(()) };

        let (priority, timeout) = self.urgency(copy_deadline)?;
        let request = HistoryRequest::ReserveRoom(id, RoomRequest { count: 1, each, priority, timeout });
        self.histories.send_history_request(to, &request).await.map(drop)
    }

    /// Keeps room for a machine that is about to move to this node.
    pub(crate) async fn reserve_here(&self, id: MachineId, request: RoomRequest) -> Result<(), OperationError> {
        self.arrivals.reserve(&self.local, id, request).await
    }

    /// Copies the volumes that a unit's machines write to and waits for room while they still run, and then moves them.
    pub(crate) async fn move_with_volumes(
        self: &Arc<Self>,
        unit: &Unit,
        to: NodeId,
        copy_deadline: Option<Instant>,
    ) -> Result<Departure, OperationError> {
        let movable =
            Some(self.forks.networks.machines_of(unit)?).filter(|machines| to != self.local.id() && are_movable(machines));
        let writers = movable.into_iter().flatten().filter(Machine::writes_to_volume);
        let writers: Vec<(MachineId, Arc<Terms>)> = writers.map(|machine| (machine.forked.id, machine.terms)).collect();
        let deadline = copy_deadline.unwrap_or_else(|| Instant::now() + TRANSFER_TIMEOUT);
        for (id, terms) in writers {
            check_open(&*self.local.member()?.read().await?, to)?;
            let request = HistoryRequest::CopyVolumes(Box::new(Arc::unwrap_or_clone(terms)));
            let copied = tokio::time::timeout_at(deadline, self.histories.send_history_request(to, &request)).await;
            copied.map_err(|_| HistoryError::Unfit { action: "move", id, why: "its volumes are still being copied" })??;
        }

        self.reserve_on(unit, to, copy_deadline).await?;
        tokio::select! {
            biased;
            () = self.abandoned.notified() => {
                let message = format!("the node of {unit} is stopping without a quorum, and has abandoned the move");
                Err(OperationError::new(ErrorCode::OutcomeUnknown, message, "start the voters and that node again"))
            }
            moved = Box::pin(self.move_from_here(unit, to)) => moved,
        }
    }

    /// Makes the moves in progress release their machines, so that a stop can save them. Those that were offered stay stopped.
    pub(crate) fn abandon_all(&self) {
        self.abandoned.notify_waiters();
    }

    async fn move_from_here(self: &Arc<Self>, unit: &Unit, to: NodeId) -> Result<Departure, OperationError> {
        let held = self.forks.networks.hold(unit).await?;
        let state = self.histories.read_state().await?;
        let mut records = Vec::new();
        for guard in &held.guards {
            let machine = self.local.machine(guard.id())?;
            check_movable(&machine)?;
            records.push(machine.record());
        }
        if to == self.local.id() {
            return Ok(Departure { records, node: to, pause_us: 0 });
        }
        check_open(&state, to)?;
        self.forks.networks.check_is_alone(unit)?;
        if records.iter().any(|record| !record.terms.networks.is_empty()) {
            self.histories.locator().owners.report_members().await;
        }

        let mut machines = batch::complete(held.guards.iter().map(|guard| self.begin_leaving(guard))).await?;
        let offers = machines.iter().map(|of| HistoryStep::Offer { id: of.handover, machine: of.record.id, to }).collect();
        self.histories.commit_steps(offers).await?;
        machines.iter_mut().for_each(|machine| machine.transition.fence());

        let began = Instant::now();
        let mut offers = Vec::new();
        let sent = self.send(&state, &machines, to, &mut offers).await;
        let pause_us = microseconds(began.elapsed());

        let mut is_lost = false;
        if let Err(error) = sent {
            let handovers = Vec::from_iter(machines.iter().map(|machine| machine.handover));
            let cancelled = self.cancel_handovers(&handovers).await?;
            if !cancelled.is_empty() {
                self.take_back(machines, offers, cancelled).await?;
                return Err(error);
            }
            let state = self.local.member()?.consensus.stale();
            is_lost = state.histories.handovers.get(&handovers[0]).is_none_or(|of| of.stage == Taken);
        }

        let left = self.leave(machines, offers, to, is_lost).await?;
        if is_lost {
            return Err(HistoryError::LostInMove { id: left[0].id, node: name_of(&state, to) }.into());
        }
        left.iter().for_each(|record| tracing::info!(machine = %record.id, node = %to, pause_us, "moved"));
        Ok(Departure { records: left, node: to, pause_us })
    }

    /// Takes the steps of a move during which the machine still runs.
    async fn begin_leaving(&self, guard: &MachineGuard) -> Result<Leaving, OperationError> {
        let machine = self.local.machine(guard.id())?;
        self.histories.locator().owners.own(guard).await?;
        let transition = self.local.service().begin(guard, Step::Move)?;
        self.local.until_settled(machine.image).await?;
        self.checkpoints.keep_branch_state(guard.id()).await;

        let ports = machine.published.iter().map(Published::ports).collect();
        Ok(Leaving { guard: guard.clone(), record: machine.record(), ports, handover: Uuid::now_v7(), transition })
    }

    /// Stops and freezes machines, and has another node take them. `offers` gets their images, also after a failure.
    async fn send(
        &self,
        state: &State,
        machines: &[Leaving],
        to: NodeId,
        offers: &mut Vec<Offer>,
    ) -> Result<(), OperationError> {
        let member = self.local.member()?;
        let volumes = self.volumes.local_volumes()?;
        let allows_provisional = crate::fork::opens_provisional(state, to);
        batch::complete(machines.iter().map(|machine| self.local.change(&machine.guard, Service::stop_vcpus))).await?;

        let freezes = machines.iter().map(|machine| self.freeze_for_move(&machine.guard, machine.handover, allows_provisional));
        let (frozen, failure) = batch::partition(freezes).await;
        let mut arrivals = Vec::new();
        for (offer, arrival) in frozen {
            member.lend(to, ImageKey { tenant: arrival.record.tenant.clone(), digest: offer.digest });
            offers.push(offer);
            arrivals.push(arrival);
        }
        failure.map_or(Ok(()), Err)?;

        batch::complete(arrivals.iter_mut().map(|arrival| volumes.publish_written(&mut arrival.record))).await?;
        self.histories.send_history_request(to, &HistoryRequest::of_arrivals(arrivals)).await.map(drop)
    }

    /// Runs the machines again whose handovers have been cancelled. A client has killed the others on their destination.
    async fn take_back(
        self: &Arc<Self>,
        machines: Vec<Leaving>,
        offers: Vec<Offer>,
        cancelled: Vec<Uuid>,
    ) -> Result<(), OperationError> {
        let (staying, killed): (Vec<Leaving>, Vec<Leaving>) =
            machines.into_iter().partition(|of| cancelled.contains(&of.handover));
        let restarting = self.local.run_unlimited(move |service| {
            offers.iter().for_each(|offer| service.withdraw(offer));
            for Leaving { guard, ports, transition, .. } in staying {
                let published = service.machines().set_published(&guard, &ports);
                published.unwrap_or_else(|error| tracing::warn!(machine = %guard.id(), %error, "cannot publish ports again"));
                transition.cancel();
            }
        });
        restarting.await?;

        for Leaving { guard, record, .. } in killed {
            self.local.change_unlimited(&guard, Service::leave).await?;
            self.volumes.local_volumes()?.forget_written(record.id, &record.terms).await;
        }
        let this = Arc::clone(self);
        tokio::spawn(async move { this.histories.commit_steps(advance(&cancelled, Settled)).await });
        Ok(())
    }

    /// Ends machines that another node has taken. Returns those that no client has killed here meanwhile: at least one.
    async fn leave(
        self: &Arc<Self>,
        machines: Vec<Leaving>,
        offers: Vec<Offer>,
        to: NodeId,
        is_lost: bool,
    ) -> Result<Vec<Record>, OperationError> {
        let mut offers = offers.into_iter();
        let mut left = Vec::new();
        let mut failure = None;
        for Leaving { guard, record, handover, .. } in machines {
            let id = record.id;
            let offer = offers.next();
            if self.local.change_unlimited(&guard, Service::leave).await? == Some(Reason::Killed) {
                let detail = "killed while being moved".to_owned();
                failure = Some(match self.local.member()?.call(to, &peers::kill_one(id), TRANSFER_TIMEOUT).await {
                    Err(CallError::Cluster(error)) => OperationError::from(error),
                    _ => NodeError::Ended { id: id.to_string(), reason: Reason::Killed, detail }.into(),
                });
                continue;
            }

            if !is_lost {
                self.volumes.local_volumes()?.forget_written(id, &record.terms).await;
                tokio::spawn(Arc::clone(self).free_when_settled(handover, offer));
            }
            left.push(record);
        }

        match failure {
            Some(error) if left.is_empty() => Err(error),
            _ => Ok(left),
        }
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
            record.console = service.machines().console_to_keep(id);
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

    /// Tries to cancel handovers, and waits for the decision. Returns those whose machines this node may run again.
    async fn cancel_handovers(&self, handovers: &[Uuid]) -> Result<Vec<Uuid>, OperationError> {
        loop {
            if self.histories.commit_steps_definitely(advance(handovers, Cancelled)).await.is_ok() || !Guard::Fences.stands() {
                return Ok(handovers.to_vec());
            }
            if let Ok(state) = self.local.member()?.read().await
                && handovers.iter().all(|id| state.may_source_resume(*id).is_some())
            {
                return Ok(handovers.iter().copied().filter(|id| state.may_source_resume(*id) == Some(true)).collect());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Copies the volumes of a machine that is about to move to this node.
    pub(crate) async fn copy_volumes(&self, terms: &Terms) -> Result<(), OperationError> {
        self.volumes.local_volumes()?.copy_written(terms).await
    }

    /// Takes machines from another node, and runs them all or none.
    pub(crate) async fn receive(self: &Arc<Self>, mut arrivals: Vec<Arrival>) -> Result<(), OperationError> {
        arrivals.sort_by_key(|arrival| arrival.record.id);
        let ids = Vec::from_iter(arrivals.iter().map(|arrival| arrival.record.id));
        let handovers = Vec::from_iter(arrivals.iter().map(|arrival| arrival.handover));
        let room = ids.first().and_then(|id| self.arrivals.take(*id));
        let ram_bytes = arrivals.iter().fold(0, |sum: u64, arrival| sum.saturating_add(arrival.ram_bytes));
        let arriving = self.local.host().run_mutating(move |service| service.admit_arrival(ram_bytes)).await?;
        let guards = self.local.lock_machines(&ids).await;

        let mut specs = arrivals.iter().map(spec_of_arrival).collect::<Result<Vec<_>, _>>()?;
        let records = Vec::from_iter(arrivals.into_iter().map(|arrival| arrival.record));
        let networks = self.forks.networks.admit_continued(&records).await?;
        let volumes = self.volumes.local_volumes()?;
        batch::complete(records.iter().map(|record| volumes.copy_written(&record.terms))).await?;
        let unpublished = Vec::from_iter(ids.iter().map(|id| volumes.begin_arrival(*id)));

        // This node's replica may not have the machines' standbys yet. If they have none, their leases are soon lifted.
        for (spec, record) in specs.iter_mut().zip(&records) {
            let may_have_standby = record.disk_bytes.is_some() && record.terms.survive != Some(false);
            spec.settings.lease = may_have_standby.then(|| Instant::now() + ARRIVAL_LEASE);
        }

        self.histories.commit_steps_definitely(advance(&handovers, Taken)).await?;
        let transitions = Vec::from_iter(guards.iter().map(|guard| self.local.service().begin_arrival(guard)));
        let starting = async {
            let opened = batch::complete(records.iter().map(|record| volumes.reopen_written(record))).await?;
            for (spec, written) in specs.iter_mut().zip(opened) {
                spec.settings.written_volumes = written;
            }
            self.forks.start_together(specs, room, Duration::ZERO).await
        };
        let images = match starting.await {
            Ok(images) => images,
            Err(error) => return self.give_back(&guards, &handovers, error).await,
        };
        transitions.into_iter().for_each(Transition::finish);
        drop((networks, guards));

        let this = Arc::clone(self);
        tokio::spawn(async move {
            this.histories.commit_steps_definitely(advance(&handovers, Started)).await?;
            drop(unpublished);
            for image in images {
                let is_arriving = move |service: &Service| {
                    service.images().residency(image).is_some_and(|of| !of.is_settled && of.failed.is_none())
                };
                while this.local.run_unlimited(is_arriving).await? {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
            drop(arriving);
            Ok::<_, OperationError>(this.histories.commit_steps_definitely(advance(&handovers, Settled)).await?)
        });
        Ok(())
    }

    /// Ends the machines of an arrival that has failed, and lets their source run them again.
    async fn give_back(
        &self,
        guards: &[MachineGuard],
        handovers: &[Uuid],
        error: OperationError,
    ) -> Result<(), OperationError> {
        let mut steps = Vec::new();
        let mut killed = Vec::new();
        for (guard, handover) in guards.iter().zip(handovers) {
            // If a client has killed the machine here, its source must not run it again.
            let is_killed = self.local.change_unlimited(guard, Service::abandon).await?;
            steps.push(HistoryStep::Advance(*handover, if is_killed { Started } else { Cancelled }));
            killed.extend(is_killed.then_some(*handover));
        }

        self.histories.commit_steps_definitely(steps).await?;
        if !killed.is_empty() {
            self.histories.commit_steps_definitely(advance(&killed, Settled)).await?;
        }
        if killed.len() == handovers.len() { Ok(()) } else { Err(error) }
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
            let moves = futures_util::stream::iter(self.units(&ids)).take_while(|_| std::future::ready(is_draining()));
            let mut results = moves
                .map(|(unit, ids)| async move {
                    let began = Instant::now();
                    (ids, began, this.move_anywhere(&unit, None).await)
                })
                .buffer_unordered(node::cores::scale(DRAIN_CONCURRENCY));
            while let Some((ids, began, result)) = results.next().await {
                let Err(error) = result else { continue };
                for id in ids {
                    tracing::warn!(machine = %id, %error, remedy = error.remedy(), "cannot move a machine off a draining node; will retry");
                    self.failed_moves.lock().insert(id, format!("{error}; {}", error.remedy()));
                    failed.insert(id, began);
                }
            }
        }
    }
}

fn advance(handovers: &[Uuid], stage: HandoverStage) -> Vec<HistoryStep> {
    handovers.iter().map(|id| HistoryStep::Advance(*id, stage)).collect()
}

fn spec_of_arrival(arrival: &Arrival) -> Result<ForkSpec, NodeError> {
    let record = &arrival.record;
    let spec = spec_of(ForkRequest {
        limit_bytes: record.limit_bytes,
        network: record.is_connected,
        tenant: Some(record.tenant.to_string()),
        ..ForkRequest::of(ForkSource::Remote(arrival.source.clone()))
    })?;
    Ok(ForkSpec { settings: MachineSettings::for_move(record.clone(), arrival.lifetime)?, ..spec })
}

/// Whether one of these machines has a private address, and a node has no guest network.
fn lacks_network(state: &State, node: NodeId, machines: &[Machine]) -> bool {
    machines.iter().any(|machine| machine.private_address.is_some()) && !state.nodes[&node].facts.labels.contains_key(NETWORK)
}

fn are_movable(machines: &[Machine]) -> bool {
    machines.iter().all(|machine| check_movable(machine).is_ok())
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
