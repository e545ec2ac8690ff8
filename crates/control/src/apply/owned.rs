//! State transitions for the owners of machines. A machine has at most one owner, and a name at most one machine.
//!
//! Entries of nodes from before [`WITH_OWNERS`] change no owner, so that replaying an old log gives the state of an old snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use types::{MachineId, Name, NodeId, Secret, Tenant};

use super::CommandResult;
use super::incarnation::check_incarnation;
use crate::command::{CommandResponse, Refusal};
use crate::state::format::WITH_OWNERS;
use crate::state::{Cause, Description, End, Life, NAME_LABEL, Owned, Place, State, Target, Transfer};

/// Time for which a machine stays listed after its end, and the number of such machines.
const ENDED_TERM: Duration = Duration::from_hours(7 * 24);
const ENDED_MAX: usize = 10_000;
/// Limit on the size of the table, which every node keeps in memory. Ended machines give way from half of it.
const BYTES_MAX: usize = 256 << 20;

/// The fields of a row that do not depend on its place.
struct Facts {
    tenant: Tenant,
    name: Option<Name>,
    networks: BTreeSet<String>,
}

/// The part of a paused machine's record that has its facts.
#[derive(Default, Deserialize)]
struct Record {
    terms: Terms,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Terms {
    labels: BTreeMap<String, String>,
    networks: Vec<Join>,
}

#[derive(Deserialize)]
struct Join {
    name: String,
}

impl Facts {
    fn of_record(tenant: &Tenant, record: &Secret) -> Self {
        let Record { terms } = serde_json::from_str(record.expose()).unwrap_or_default();
        let name = terms.labels.get(NAME_LABEL).and_then(|text| Name::parse(text).ok());
        Self { tenant: tenant.clone(), name, networks: terms.networks.into_iter().map(|join| join.name).collect() }
    }
}

/// Applies a transfer of a node, if the machine has not changed since the node has decided on it.
pub(super) fn transfer(state: &mut State, node: NodeId, incarnation: u64, transfer: &Transfer) -> CommandResult {
    check_incarnation(state, node, incarnation)?;
    let Transfer { machine, from, to, tenant, name, networks, description } = transfer.clone();

    check_open(state, machine, node)?;
    let before = state.owned.get(&machine).cloned();
    if before.as_ref().map(|before| before.epoch) != from {
        return Err(Refusal::OwnerChanged(machine));
    }

    let place = match to {
        Target::Starting | Target::Running => {
            check_new(state, machine, &tenant, name.as_ref())?;
            Place::On { node, incarnation, is_described: to == Target::Running }
        }
        Target::Ended(Cause::Restart) if state.protections.contains_key(&machine) => {
            set_place(state, machine, state.owned[&machine].place);
            state.protections.change(&machine, |protection| protection.is_abandoned = true);
            return Ok(CommandResponse::Done);
        }
        // A node that returns without a machine only confirms its loss.
        Target::Ended(Cause::Restart) if let Some(end) = before.and_then(|before| before.place.end()) => {
            Place::Ended(End { certain_since: Some(state.time), ..end })
        }
        Target::Ended(cause) => Place::Ended(End { node, at: state.time, cause, certain_since: Some(state.time) }),
        Target::Forgotten => {
            forget(state, machine);
            return Ok(CommandResponse::Done);
        }
    };

    set(state, machine, Facts { tenant, name, networks }, place);
    if let Some(text) = description {
        let description = Some(Description { text, at: state.time });
        state.owned.change(&machine, |machine| Arc::make_mut(machine).description = description);
    }
    Ok(CommandResponse::Done)
}

/// Lists a machine that runs on a node, unless it is listed.
pub(super) fn own(state: &mut State, machine: MachineId, tenant: &Tenant, node: NodeId) {
    if follows_rules(state, node) && !state.owned.contains_key(&machine) {
        set(state, machine, Facts { tenant: tenant.clone(), name: None, networks: BTreeSet::new() }, on(state, node));
    }
}

/// Takes a machine from the node that pauses it.
pub(super) fn pause(
    state: &mut State,
    machine: MachineId,
    tenant: &Tenant,
    record: &Secret,
    node: NodeId,
) -> Result<(), Refusal> {
    if !follows_rules(state, node) {
        return Ok(());
    }

    // A restore may replace the record of a paused machine.
    if !state.paused.contains_key(&machine) {
        check_open(state, machine, node)?;
    }
    set(state, machine, Facts::of_record(tenant, record), Place::Paused);
    Ok(())
}

/// Gives a paused machine to the node that has resumed it.
pub(super) fn resume(state: &mut State, machine: MachineId, node: NodeId) {
    set_place(state, machine, on(state, node));
}

/// Passes a machine from the source of a move to its destination.
pub(super) fn hand_over(state: &mut State, machine: MachineId, from: NodeId, to: NodeId) -> Result<(), Refusal> {
    if follows_rules(state, to) {
        check_owner(state, machine, from)?;
        set_place(state, machine, on(state, to));
    }
    Ok(())
}

/// Returns a machine from the destination of a move, which has not started it, to its source.
pub(super) fn hand_back(state: &mut State, machine: MachineId, from: NodeId, to: NodeId) -> Result<(), Refusal> {
    if !follows_rules(state, to) {
        return Ok(());
    }
    check_owner(state, machine, to)?;

    // The source may have restarted since it has offered the machine.
    set_place(state, machine, Place::On { node: from, incarnation: 0, is_described: false });
    match state.nodes.get(&from).map(|node| node.life) {
        Some(Life::Up | Life::Suspect) => {}
        Some(Life::Lost) => lose_all(state, from, Cause::Silence),
        None => lose_all(state, from, Cause::Departure),
    }
    Ok(())
}

/// Ends the machines of a node that was declared lost, or has left the cluster. Those with a standby are left to that.
pub(super) fn lose_all(state: &mut State, node: NodeId, cause: Cause) {
    let certain_since = (cause == Cause::Departure).then_some(state.time);
    for machine in state.owned.of_node(node).collect::<Vec<_>>() {
        // The new epoch refuses a promotion that was decided during an earlier loss of the node.
        if state.protections.contains_key(&machine) {
            let epoch = state.next_epoch();
            state.owned.change(&machine, |listed| Arc::make_mut(listed).epoch = epoch);
            continue;
        }

        let end = state.owned[&machine].place.end().unwrap_or(End { node, at: state.time, cause, certain_since });
        set_place(state, machine, Place::Ended(End { certain_since, ..end }));
    }
}

/// Removes a machine that no node has, and that has no end to list.
pub(super) fn forget(state: &mut State, machine: MachineId) {
    state.owned.remove(&machine);
    state.protections.remove(&machine);
}

/// Lists the machines that were paused before the log had owners. Of two with one name, the younger keeps it.
pub(super) fn migrate(state: &mut State, registered: NodeId) {
    if !follows_rules(state, registered) {
        return;
    }

    for (machine, paused) in state.paused.clone().into_iter().rev() {
        if !state.owned.contains_key(&machine) {
            set(state, machine, Facts::of_record(&paused.image.tenant, &paused.record), Place::Paused);
        }
    }
}

/// Removes the machines that have ended first, beyond the limits.
pub(super) fn expire(state: &mut State) {
    loop {
        let indexes = &state.owned.indexes;
        let Some(&(at, machine)) = indexes.ended.keys().next() else { return };

        if state.time - at < ENDED_TERM && indexes.ended.len() <= ENDED_MAX && indexes.bytes <= BYTES_MAX / 2 {
            return;
        }
        state.owned.remove(&machine);
    }
}

fn follows_rules(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.facts.log_format() >= WITH_OWNERS)
}

fn on(state: &State, node: NodeId) -> Place {
    Place::On { node, incarnation: state.nodes[&node].incarnation, is_described: false }
}

fn check_open(state: &State, machine: MachineId, node: NodeId) -> Result<(), Refusal> {
    let is_open = state.owned.get(&machine).is_none_or(|listed| listed.place.is_open_to(node));
    if is_open { Ok(()) } else { Err(Refusal::OwnedElsewhere(machine)) }
}

fn check_owner(state: &State, machine: MachineId, node: NodeId) -> Result<(), Refusal> {
    let owner = state.owned.get(&machine).and_then(|listed| listed.place.owner());
    if owner == Some(node) { Ok(()) } else { Err(Refusal::HandoverDecided) }
}

/// Checks that a machine may run under a name, and that the table has room for it.
fn check_new(state: &State, machine: MachineId, tenant: &Tenant, name: Option<&Name>) -> Result<(), Refusal> {
    if let Some(name) = name
        && let Some(holder) = state.owned.named(tenant, name).filter(|holder| *holder != machine)
    {
        return Err(Refusal::MachineNameTaken { name: name.clone(), machine: holder });
    }

    if state.owned.indexes.bytes >= BYTES_MAX && !state.owned.contains_key(&machine) {
        return Err(Refusal::TooManyOwned(state.owned.len()));
    }
    Ok(())
}

/// Gives a listed machine a place and a new epoch.
pub(super) fn set_place(state: &mut State, machine: MachineId, place: Place) {
    if let Some(listed) = state.owned.get(&machine) {
        let Owned { tenant, name, networks, .. } = Owned::clone(listed);
        set(state, machine, Facts { tenant, name, networks }, place);
    }
}

/// Every owner and every name is written here. A machine that returns loses its name if another has taken that meanwhile.
fn set(state: &mut State, machine: MachineId, facts: Facts, place: Place) {
    let Facts { tenant, mut name, networks } = facts;
    if place.end().is_none() {
        name.take_if(|name| state.owned.named(&tenant, name).is_some_and(|holder| holder != machine));
        state.protections.change(&machine, |protection| protection.is_abandoned = false);
    } else {
        state.protections.remove(&machine);
    }

    let description = state.owned.get(&machine).and_then(|listed| listed.description.clone());
    let epoch = state.next_epoch();
    state.owned.insert(machine, Arc::new(Owned { tenant, name, networks, place, epoch, description }));
}
