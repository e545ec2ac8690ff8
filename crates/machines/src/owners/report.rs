//! Compares this node's machines with the log, and resolves the differences.
//!
//! A report takes no locks, so that it delays no operation while there is no quorum. It reads the machine's epoch first, and then
//! passes over the machine if an operation is in progress. An operation that begins later changes the epoch before it starts the
//! machine, so the log then refuses the report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use api::ErrorCode;
use api::wire::{ClusterEvent, EventKind, Lifecycle};
use control::State;
use control::command::Refusal;
use control::state::{Cause, Owned, Place, Target, Transfer};
use membership::owned::{Entry, StopReport};
use membership::{ClusterError, Membership, OperationError};
use node::registry::Machine;
use node::{NodeError, Service, ShortId};
use serde::{Deserialize, Serialize};
use storage::saved::SavedMachine;
use types::{FullName, MachineId, Name, NodeId, Reason};
use uuid::Uuid;

use super::{Owners, names_of};
use crate::events::event;

/// Interval between comparisons, and the time that each machine of this node adds to it.
const INTERVAL: Duration = Duration::from_millis(200);
const INTERVAL_PER_MACHINE: Duration = Duration::from_micros(100);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Age at which any machine of a user is listed.
pub(crate) const OWNED_AGE: Duration = Duration::from_secs(30);
/// Age at which a machine with a name is listed, if its fork was cancelled before it has claimed the machine.
const NAMED_AGE: Duration = Duration::from_secs(5);
/// An entry takes no more machines once it has about this many bytes. It must stay below the limit of 1 MiB for requests.
const BATCH_BYTES: usize = 256 << 10;
const TRANSFER_BYTES: usize = 256;
/// Time for which a request that needs no quorum waits for its report.
const PROMPT_TIMEOUT: Duration = Duration::from_secs(1);

const RELEASED_KIND: &str = "released-machines-1";
const RELEASED_KEY: &str = "last";

/// The last process of this node whose stop was meant to kill its machines.
#[derive(Serialize, Deserialize)]
struct Released {
    node: NodeId,
    incarnation: u64,
}

/// The state of a machine in the registry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// It runs, and need not be listed yet.
    Young,
    /// It runs, and must be listed.
    Due,
    Ended,
}

/// A difference between this node and the log.
enum Difference {
    /// The log lacks a fact.
    Unreported(Transfer),
    /// Another machine has taken the name while this node was lost.
    NameTaken(Name),
    /// The machine has continued without this node.
    Superseded,
}

impl Owners {
    /// Reports this node's machines, until the runtime shuts down.
    pub async fn report_changes(self: Arc<Self>) {
        let Ok(member) = self.local.member() else { return };

        // These come first, because the stop has known the causes.
        while let Err(error) = self.report_last_stop(member).await {
            tracing::debug!(%error, "cannot report the machines that the last stop has lost; will retry");
            tokio::time::sleep(INTERVAL).await;
        }

        loop {
            if let Err(error) = self.resolve_differences(member).await {
                tracing::debug!(%error, "cannot report this node's machines; will retry");
                tokio::time::sleep(RETRY_DELAY).await;
            }

            let counts = self.local.service().counts();
            let count = u32::try_from(counts.running + counts.ended).unwrap_or(u32::MAX);
            tokio::time::sleep(INTERVAL + INTERVAL_PER_MACHINE * count).await;
        }
    }

    /// Records that the machines of this process must not return from their saves. Does nothing outside a cluster.
    pub(crate) async fn release_at_next_start(&self) -> Result<(), NodeError> {
        let Ok(member) = self.local.member() else { return Ok(()) };
        let released = Released { node: member.node(), incarnation: member.capacity.incarnation() };
        self.local
            .host()
            .work(move |service| Ok(service.images().store().notes().put(RELEASED_KIND, RELEASED_KEY, &released)?))
            .await
    }

    /// Ends the reports. The machines that the node kills on its way out are lost with it, and not killed on request.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    /// Reports machines that a request has changed, before its response. Without a quorum, that is left to
    /// [`Self::report_changes`].
    pub(crate) async fn report_promptly(&self, ids: &[MachineId]) {
        if self.local.member().is_ok_and(|member| member.consensus.leader().is_some()) {
            drop(tokio::time::timeout(PROMPT_TIMEOUT, Box::pin(self.report_now(ids))).await);
        }
    }

    /// Like [`Self::report_promptly`], for the members of private networks that have ended or left them.
    pub(crate) async fn report_members(&self) {
        let state = self.local.stale_state();
        let is_member = |id: &MachineId| state.owned.get(id).is_some_and(|listed| !listed.networks.is_empty());
        let ids = Vec::from_iter(self.unsettled(&state).into_iter().filter(is_member));
        self.report_promptly(&ids).await;
    }

    pub(super) async fn report_all(&self) -> Result<(), ClusterError> {
        self.report_now(&self.unsettled(&self.local.stale_state())).await
    }

    /// Tells the log what it lacks about these machines.
    async fn report_now(&self, ids: &[MachineId]) -> Result<(), ClusterError> {
        let member = self.local.member()?;
        match self.report(&member.consensus.stale(), ids).await {
            Err(ClusterError::Refused(_)) => self.report(&*member.read().await?, ids).await,
            reported => reported,
        }
    }

    async fn report(&self, state: &State, ids: &[MachineId]) -> Result<(), ClusterError> {
        let mut listed = Vec::new();
        let mut new = Vec::new();
        for id in ids {
            match self.difference(state, *id) {
                Some(Difference::Unreported(transfer)) if transfer.from.is_none() => new.push(transfer),
                Some(Difference::Unreported(transfer)) => listed.push(transfer),
                _ => {}
            }
        }

        // A full table refuses new machines, and must not refuse the others with them.
        self.commit_batches(listed).await?;
        self.commit_batches(new).await
    }

    async fn commit_batches(&self, mut transfers: Vec<Transfer>) -> Result<(), ClusterError> {
        while !transfers.is_empty() {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while let Some(transfer) = transfers.pop_if(|_| bytes < BATCH_BYTES) {
                bytes += TRANSFER_BYTES + transfer.description.as_ref().map_or(0, |text| text.expose().len());
                batch.push(transfer);
            }
            self.commit(batch).await?;
        }
        Ok(())
    }

    async fn resolve_differences(&self, member: &Membership) -> Result<(), OperationError> {
        let ids = self.unsettled(&member.consensus.stale());
        let mut outcome = self.report_now(&ids).await.map_err(OperationError::from);

        let state = member.consensus.stale();
        for id in ids {
            let resolved = match self.difference(&state, id) {
                Some(Difference::NameTaken(name)) => self.give_up_name(id, &name).await,
                Some(Difference::Superseded) => Box::pin(self.give_way(member, id)).await,
                _ => Ok(()),
            };
            outcome = outcome.and(resolved);
        }
        outcome
    }

    /// Returns the machines that may differ from the log. It copies no machine, because a node can have many thousands.
    fn unsettled(&self, state: &State) -> Vec<MachineId> {
        let own = self.local.id();
        let summary = |machine: &Machine| (machine.forked.id, (presence_of(machine), machine.terms.networks.len()));
        let of_users = self.local.service().machines().select(|machine| machine.purpose.is_user().then(|| summary(machine)));
        let known = BTreeMap::from_iter(of_users);

        let is_settled = |id: &MachineId, (presence, networks): (Presence, usize)| {
            let Some(listed) = state.owned.get(id) else { return presence != Presence::Due };
            match listed.place {
                Place::On { node, .. } => node == own && presence != Presence::Ended && is_current(listed, networks),
                Place::Paused => false,
                Place::Ended(_) => presence == Presence::Ended && listed.place.owner() != Some(own),
            }
        };
        let differing = known.iter().filter(|(id, summary)| !is_settled(id, **summary)).map(|(id, _)| *id);
        differing.chain(state.owned.of_node(own).filter(|id| !known.contains_key(id))).collect()
    }

    /// Compares a machine with a state that was read before this call.
    fn difference(&self, state: &State, id: MachineId) -> Option<Difference> {
        let member = self.local.member().ok().filter(|member| member.is_registered(state))?;
        let first_incarnation = *self.first_incarnation.get_or_init(|| state.nodes[&member.node()].incarnation);

        // An operation may begin or end while the machine is read, so its lock is checked on both sides.
        let machines = self.local.service().machines();
        let was_locked = machines.is_locked(id);
        let known = machines.known(id);
        if was_locked || machines.is_locked(id) || self.is_closed.load(Ordering::SeqCst) {
            return None;
        }

        // The next step is up to its standby.
        if known.as_ref().is_none_or(|machine| machine.exit.is_some())
            && state.protections.get(&id).is_some_and(|protection| protection.is_abandoned)
        {
            return None;
        }

        let listed = state.owned.get(&id).map(Arc::as_ref);
        match known {
            Some(machine) => self.difference_of_known(state, &machine, listed),
            None => {
                let listed = listed.filter(|listed| listed.place.owner() == Some(member.node()))?;
                let is_saved = SavedMachine::find(self.local.store(), id).is_some();
                let is_released = state.protections.contains_key(&id) && self.is_released(listed.place);
                (!is_saved).then(|| Difference::Unreported(end_of_absent(state, id, listed, first_incarnation, is_released)))
            }
        }
    }

    /// Returns whether a stop has meant to kill the machines at this place.
    fn is_released(&self, place: Place) -> bool {
        let Place::On { node, incarnation, .. } = place else { return false };
        let released: Option<Released> = self.local.store().notes().get(RELEASED_KIND, RELEASED_KEY);
        released.is_some_and(|released| released.node == node && (1..=released.incarnation).contains(&incarnation))
    }

    fn difference_of_known(&self, state: &State, machine: &Machine, listed: Option<&Owned>) -> Option<Difference> {
        let id = machine.forked.id;
        let own = self.local.id();
        let place = listed.map(|listed| listed.place);
        let has_ended = machine.exit.is_some();

        let is_in_transition = !machine.is_live() || machine.is_starting() || machine.lifecycle != Lifecycle::Running;
        let to = match place {
            _ if !has_ended && is_in_transition => return None,
            _ if has_continued(state, machine, own) => return Some(Difference::Superseded),
            Some(_) if is_recoverable(machine) && state.protections.contains_key(&id) => Target::Ended(Cause::Restart),
            Some(place) if has_ended && place.owner().is_some() => Target::Ended(Cause::Exit),
            _ if has_ended => return None,
            _ if listed.is_some_and(|listed| is_current(listed, machine.terms.networks.len())) => return None,
            None if presence_of(machine) != Presence::Due => return None,
            _ => Target::Running,
        };

        if to == Target::Running
            && let Some(name) = &machine.name
            && state.owned.named(&machine.tenant, name).is_some_and(|holder| holder != id)
        {
            return Some(Difference::NameTaken(name.clone()));
        }

        Some(Difference::Unreported(Transfer {
            machine: id,
            from: listed.map(|listed| listed.epoch),
            to,
            tenant: machine.tenant.clone(),
            name: machine.name.clone(),
            networks: names_of(&machine.terms.networks),
            description: Some(Entry::of(machine, own).encode()),
        }))
    }

    /// Takes a machine's name away, unless the other machine of that name has ended.
    async fn give_up_name(&self, id: MachineId, name: &Name) -> Result<(), OperationError> {
        let record = self.local.machine(id)?.record();
        let error = match self.check_name(&record.tenant, name, Some(id)).await {
            Err(error) if error.api_code() == ErrorCode::NameTaken => error,
            checked => return checked,
        };

        let guard = self.local.lock_machine(id).await;
        self.local.service().machines().clear_name(&guard)?;

        let message = format!("it continues without its name: {error}");
        tracing::warn!(machine = %id, "{message}");
        self.local
            .event_log()
            .record(ClusterEvent { message: Some(message), ..event("machine.unnamed", Lifecycle::Running, &record) });
        Ok(())
    }

    /// Removes this node's copy of a machine that has continued elsewhere. If that copy still runs without a lease, its state
    /// becomes a template.
    async fn give_way(&self, member: &Membership, id: MachineId) -> Result<(), OperationError> {
        let is_elsewhere =
            |state: &State| self.local.machine(id).is_ok_and(|machine| has_continued(state, &machine, member.node()));

        // Usually the replica is only behind an arrival. The first read finds that out without the lock.
        if !is_elsewhere(&*member.read().await?) {
            return Ok(());
        }
        let guard = self.local.lock_machine(id).await;
        if !is_elsewhere(&*member.read().await?) {
            return Ok(());
        }

        let machine = self.local.machine(id)?;
        if machine.exit.is_some() {
            self.local.service().machines().forget_ended(&guard);
            return Ok(());
        }

        // Its standby has had all that it acknowledged.
        if machine.lease.is_some() {
            self.local.change_unlimited(&guard, Service::leave).await?;
            tracing::info!(machine = %id, "freed a suspended machine that its standby has taken over");
            return Ok(());
        }

        // It stays stopped if the store fails.
        self.local.change_unlimited(&guard, Service::stop_vcpus).await??;

        let text = format!("saved-{}-{}", ShortId::of(id.as_uuid()), ShortId::of(&Uuid::now_v7()));
        let template = FullName { tenant: machine.tenant.clone(), name: Name::parse(&text).map_err(NodeError::from)? };
        let named = template.clone();
        self.templates.make_template(&template, move |service| service.snapshot(id, &named, true).map(drop)).await?;
        self.local.change_unlimited(&guard, Service::leave).await?;

        let node = member.name();
        let message =
            format!("it has continued elsewhere while node {node} was no member; its state there is the template {template}");
        tracing::warn!(machine = %id, "{message}");
        let event = event("machine.superseded", Lifecycle::Running, &machine.record());
        self.local.event_log().record(ClusterEvent { lifecycle: None, message: Some(message), ..event });
        Ok(())
    }

    /// Lists the machines that the last stop has failed to preserve, also those that were not listed.
    async fn report_last_stop(&self, member: &Membership) -> Result<(), OperationError> {
        let report = StopReport::read(self.local.store());
        if report.lost.is_empty() {
            return Ok(());
        }

        let state = member.read().await?;
        if !member.is_registered(&state) {
            return Err(ClusterError::from(Refusal::UnknownNode(member.node())).into());
        }

        let mut transfers = Vec::new();
        for entry in report.lost {
            let id = entry.machine.id;
            let listed = state.owned.get(&id);

            // A machine may have been saved after the report was last written, and may even run again.
            let is_saved = SavedMachine::find(self.local.store(), id).is_some();
            let has_continued = listed.is_some_and(|listed| !listed.place.is_open_to(member.node()));
            if is_saved || has_continued || self.local.machine(id).is_ok() {
                continue;
            }

            transfers.push(Transfer {
                machine: id,
                from: listed.map(|listed| listed.epoch),
                to: Target::Ended(Cause::Restart),
                tenant: entry.machine.tenant.parse().map_err(NodeError::from)?,
                name: entry.machine.name.as_deref().and_then(|name| Name::parse(name).ok()),
                networks: names_of(&entry.machine.networks),
                description: Some(entry.encode()),
            });
        }
        self.commit_batches(transfers).await?;

        // The report may already list the machines of the next stop.
        if !member.capacity.is_closed()
            && let Err(error) = self.local.host().work(|service| StopReport::default().write(service.images().store())).await
        {
            tracing::warn!(%error, "cannot remove the list of machines that the last stop has lost");
        }
        Ok(())
    }
}

/// Returns whether a machine has ended only because the source of its move has failed. It returns from its last save.
pub(crate) fn is_recoverable(machine: &Machine) -> bool {
    machine.exit.as_ref().is_some_and(|exit| exit.ended.reason == Reason::PageSourceLost)
        && machine.history.events.last().is_some_and(|event| event.kind == EventKind::Move)
}

/// Returns whether a machine of node `own` has continued without that node. One with a lease may also have ended since.
fn has_continued(state: &State, machine: &Machine, own: NodeId) -> bool {
    let id = machine.forked.id;
    let has_lost_lease = machine.lease.is_some() && machine.exit.is_none() && !state.is_last_owner(id, own);
    has_lost_lease || state.owned.get(&id).is_some_and(|listed| !listed.place.is_open_to(own))
}

/// Returns whether the log has all facts of a running machine. A machine joins a network only after a claim, so their number suffices.
fn is_current(listed: &Owned, networks: usize) -> bool {
    matches!(listed.place, Place::On { is_described: true, .. }) && listed.networks.len() == networks
}

fn presence_of(machine: &Machine) -> Presence {
    if machine.exit.is_some() {
        return Presence::Ended;
    }

    let age = Duration::from_millis(node::now_ms().saturating_sub(node::unix_ms(machine.created)));
    let is_old = age >= if machine.name.is_some() { NAMED_AGE } else { OWNED_AGE };
    let has_more = machine.name.is_none() && (machine.private_address.is_some() || machine.writes_to_volume());
    if machine.purpose.is_user() && (is_old || has_more || machine.lease.is_some()) { Presence::Due } else { Presence::Young }
}

/// Returns the end of a machine that the log gives to this node, and that this node does not have.
fn end_of_absent(state: &State, id: MachineId, listed: &Owned, first_incarnation: u64, is_released: bool) -> Transfer {
    let was_ended = || Entry::decode(state, listed).is_some_and(|entry| entry.machine.ended.is_some());
    let to = match listed.place {
        // It was claimed, and has failed to start again.
        Place::On { .. } if was_ended() => Target::Ended(Cause::Exit),
        // Its parent has adopted it, or a client has killed it during a pause or a move.
        Place::On { incarnation, .. } if incarnation >= first_incarnation => Target::Forgotten,
        // Unlike a restart, this leaves the machine to no standby.
        _ if is_released => Target::Ended(Cause::Exit),
        _ => Target::Ended(Cause::Restart),
    };

    let Owned { tenant, name, networks, epoch, .. } = listed.clone();
    Transfer { machine: id, from: Some(epoch), to, tenant, name, networks, description: None }
}
