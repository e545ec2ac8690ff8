//! State transitions for the standbys of machines. Only a machine's standby takes it from its owner, and only while it is orphaned.

use types::{Epoch, FullName, MachineId, NodeId};

use super::incarnation::check_incarnation;
use super::{CommandResult, owned, paused, volumes};
use crate::command::{CommandResponse, Refusal};
use crate::state::{Cause, End, PauseStep, Place, Promotion, Protection, State, Writer};

/// Gives a machine of `node` a standby, in place of any earlier one.
pub(super) fn protect(state: &mut State, node: NodeId, standby: NodeId, machine: MachineId, epoch: Epoch) -> CommandResult {
    let place = running_place(state, machine, epoch).filter(|place| place.owner() == Some(node));
    let place = place.ok_or(Refusal::OwnerChanged(machine))?;
    if !state.nodes.contains_key(&standby) {
        return Err(Refusal::UnknownNode(standby));
    }

    owned::set_place(state, machine, place);
    state.protections.insert(machine, Protection { standby, is_abandoned: false });
    Ok(CommandResponse::Done)
}

/// Takes the standby from a machine that `node` owns or protects, unless the machine has changed. The new epoch also keeps an
/// earlier request for a standby from taking effect.
pub(super) fn unprotect(state: &mut State, node: NodeId, machine: MachineId, epoch: Epoch) {
    let Some(place) = running_place(state, machine, epoch) else { return };
    if place.owner() == Some(node) || state.standby_of(machine) == Some(node) {
        remove(state, machine);
    }
}

/// Turns an orphaned machine into a paused one, whose only copy is its standby's save.
pub(super) fn promote(state: &mut State, node: NodeId, incarnation: u64, promotion: &Promotion) -> CommandResult {
    check_incarnation(state, node, incarnation)?;
    let Promotion { machine, epoch, image, record, volumes: written } = promotion.clone();

    let is_due = state.is_orphaned(machine) && state.standby_of(machine) == Some(node);
    if !is_due || running_place(state, machine, epoch).is_none() {
        return Err(Refusal::OwnerChanged(machine));
    }

    for (name, digest) in written {
        volumes::recover(state, FullName { tenant: image.tenant.clone(), name }, digest, Writer { node, machine })?;
    }

    owned::set_place(state, machine, Place::On { node, incarnation, is_described: false });
    paused::step(state, machine, &image, node, &PauseStep::Add { copies: vec![node], record })?;
    paused::step(state, machine, &image, node, &PauseStep::GiveBack)
}

/// Passes the protected machines of a node, and those that it protects, to the node that continues with its store.
pub(super) fn hand_over(state: &mut State, old: NodeId, new: NodeId) {
    for machine in protected_by(state, old) {
        state.protections.change(&machine, |protection| protection.standby = new);
    }

    let own = Vec::from_iter(state.owned.of_node(old).filter(|machine| state.protections.contains_key(machine)));
    for machine in own {
        owned::set_place(state, machine, Place::On { node: new, incarnation: 0, is_described: false });
    }
}

/// Ends the protections by a node that has left the cluster.
pub(super) fn lose_standby(state: &mut State, standby: NodeId) {
    for machine in protected_by(state, standby) {
        remove(state, machine);
    }
}

/// Ends the protection of the writers of volumes on all nodes but `survivor`. Their nodes bring all flushed writes back when they
/// join the recovered cluster, and a lock that waits for a standby would keep those writes out of the volume.
pub(super) fn release_writers(state: &mut State, survivor: NodeId) {
    let writers = state.volumes.named.values().filter_map(|volume| volume.writer);
    let elsewhere = Vec::from_iter(writers.filter(|writer| writer.node != survivor));

    for writer in elsewhere {
        if state.protections.contains_key(&writer.machine) {
            remove(state, writer.machine);
        }
    }
}

fn protected_by(state: &State, standby: NodeId) -> Vec<MachineId> {
    state.protections.iter().filter(|(_, protection)| protection.standby == standby).map(|(machine, _)| *machine).collect()
}

/// Removes a machine's standby, if it has one. An orphaned machine then ends as it would have without a standby.
fn remove(state: &mut State, machine: MachineId) {
    let mut place = state.owned[&machine].place;

    if let Some(node) = place.owner().filter(|_| state.is_orphaned(machine)) {
        let (cause, certain_since) = if state.protections[&machine].is_abandoned {
            (Cause::Restart, Some(state.time))
        } else if state.nodes.contains_key(&node) {
            (Cause::Silence, None)
        } else {
            (Cause::Departure, Some(state.time))
        };
        place = Place::Ended(End { node, at: state.time, cause, certain_since });
        volumes::end_orphaned_locks(state, machine);
    }

    state.protections.remove(&machine);
    owned::set_place(state, machine, place);
}

/// Returns the place of a machine that is on a node, and has this epoch.
fn running_place(state: &State, machine: MachineId, epoch: Epoch) -> Option<Place> {
    let listed = state.owned.get(&machine).filter(|listed| listed.epoch == epoch)?;
    matches!(listed.place, Place::On { .. }).then_some(listed.place)
}
