//! Finds the parts of a group's checkpoint. Each is the checkpoint of one machine, and its event names the whole.

use api::wire::{Event, GroupPart};
use api::{Caller, NetworkName};
use control::State;
use membership::OperationError;
use node::registry::Machine;
use uuid::Uuid;

use super::{Saved, decode, find_checkpoint};
use crate::error::HistoryError;

/// Returns all parts of a checkpoint of a network's group, in the order of their machines. By default it is the last one in the
/// histories of `members`, and without such a one the newest.
pub(crate) fn find(
    state: &State,
    caller: &Caller,
    network: &NetworkName,
    given: Option<String>,
    members: &[Machine],
) -> Result<Vec<Saved>, OperationError> {
    let default = || last_in_histories(members, network).or_else(|| newest(state, network)).map(|id| id.to_string());
    let given = given.or_else(default).ok_or_else(|| HistoryError::NoGroupCheckpoint(network.to_string()))?;
    let saved = find_checkpoint(state, caller, &given)?;

    let not_of_group = || HistoryError::NotOfGroup { checkpoint: saved.view.id, network: network.to_string() };
    let whole = part_in(&saved).filter(|_| saved.tenant == network.tenant).ok_or_else(not_of_group)?;
    let mut parts = all_of(state, &saved);
    if parts.len() < whole.machines {
        return Err(HistoryError::PartsMissing { checkpoint: whole.id, found: parts.len(), machines: whole.machines }.into());
    }
    if !parts.iter().filter_map(part_in).any(|part| part.networks.contains(&network.name)) {
        return Err(not_of_group().into());
    }

    parts.sort_by_key(|part| part.view.machine);
    Ok(parts)
}

/// Returns the remaining parts of the group's checkpoint that `saved` is a part of, if it is.
pub(super) fn all_of(state: &State, saved: &Saved) -> Vec<Saved> {
    let Some(whole) = part_in(saved) else { return Vec::new() };

    // One node has made all their IDs in a row, beginning with that of the whole.
    let later = state.histories.checkpoints.range(whole.id..).filter(|(_, checkpoint)| checkpoint.tenant == saved.tenant);
    let decoded = later.filter_map(|(id, checkpoint)| decode(*id, checkpoint));
    decoded.filter(|other| part_in(other).is_some_and(|part| part.id == whole.id)).take(whole.machines).collect()
}

fn part_in(saved: &Saved) -> Option<&GroupPart> {
    saved.history.events.last()?.group.as_ref()
}

fn is_of(event: &Event, network: &NetworkName) -> bool {
    event.group.as_ref().is_some_and(|part| part.networks.contains(&network.name))
}

fn last_in_histories(members: &[Machine], network: &NetworkName) -> Option<Uuid> {
    let last = |member: &Machine| {
        let mut own = member.history.events.iter().filter(|event| event.machine == member.forked.id);
        own.rfind(|event| is_of(event, network)).map(|event| event.id)
    };
    members.iter().filter(|member| member.tenant == network.tenant).filter_map(last).max()
}

fn newest(state: &State, network: &NetworkName) -> Option<Uuid> {
    let own = state.histories.checkpoints.iter().filter(|(_, checkpoint)| checkpoint.tenant == network.tenant);
    let mut decoded = own.filter_map(|(id, checkpoint)| decode(*id, checkpoint));
    decoded.rfind(|saved| saved.history.events.last().is_some_and(|event| is_of(event, network))).map(|saved| saved.view.id)
}
