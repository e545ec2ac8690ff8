//! Decides which checkpoints stay. The log drops those beyond its limits, and those that have not been written for a week, whatever
//! they hold. Nodes therefore remove others before a limit is reached, and write the kept ones again before they expire.
//!
//! A checkpoint is *kept* until a user removes it if it has a message, or if it is the newest of a machine that has not been ended on
//! purpose. The cluster cannot tell such a machine from one that was lost with its node.

use std::collections::BTreeMap;

use api::ErrorCode;
use control::State;
use control::state::{self, CHECKPOINT_BYTES_MAX, CHECKPOINTS_MAX, MACHINE_CHECKPOINTS_MAX};
use membership::OperationError;
use types::{MachineId, Tenant};
use uuid::Uuid;

use super::{decode, has_ended};

/// Margins to the log's limits for a tenant, which absorb concurrent additions.
const COUNT_MARGIN: usize = 128;
const BYTES_MARGIN: usize = 2 << 20;

/// Returns the newest checkpoint of each machine.
pub(super) fn newest(state: &State) -> BTreeMap<MachineId, Uuid> {
    let made = state.histories.checkpoints.iter().filter(|(_, checkpoint)| !checkpoint.is_base());
    made.filter_map(|(id, checkpoint)| Some((checkpoint.machine?, *id))).collect()
}

/// Returns whether a checkpoint stays until a user removes it. `newest` is from [`newest`].
pub(super) fn is_kept(newest: &BTreeMap<MachineId, Uuid>, id: Uuid, checkpoint: &state::Checkpoint) -> bool {
    let Some(saved) = decode(id, checkpoint) else { return false };
    saved.view.message.is_some() || newest.get(&saved.view.machine) == Some(&id) && !has_ended(checkpoint)
}

/// Returns the checkpoints that must go before a tenant adds one, which may belong to a machine.
///
/// # Errors
/// If only kept checkpoints could make room.
pub(super) fn to_rotate(state: &State, tenant: &Tenant, machine: Option<MachineId>) -> Result<Vec<Uuid>, OperationError> {
    let mut own: Vec<_> = state.histories.checkpoints.iter().filter(|(_, checkpoint)| checkpoint.tenant == *tenant).collect();
    let mut newest = newest(state);
    // The new checkpoint takes that place.
    newest.retain(|other, _| Some(*other) != machine);
    let mut rotated = Vec::new();

    let is_of_machine = |checkpoint: &state::Checkpoint| machine.is_some() && checkpoint.machine == machine;
    if own.iter().filter(|(_, checkpoint)| is_of_machine(checkpoint)).count() >= MACHINE_CHECKPOINTS_MAX {
        let oldest = own.iter().position(|(id, checkpoint)| is_of_machine(checkpoint) && !is_kept(&newest, **id, checkpoint));
        let message = || format!("the machine has {MACHINE_CHECKPOINTS_MAX} checkpoints with a message, which is the limit");
        rotated.push(*own.remove(oldest.ok_or_else(|| refusal(message()))?).0);
    }

    let mut count = own.len();
    let mut bytes: usize = own.iter().map(|(_, checkpoint)| checkpoint.history.expose().len()).sum();
    let mut candidates = own.iter().filter(|(id, checkpoint)| !is_kept(&newest, **id, checkpoint));
    while count + COUNT_MARGIN >= CHECKPOINTS_MAX || bytes + BYTES_MARGIN >= CHECKPOINT_BYTES_MAX {
        let message =
            || format!("tenant {tenant} has no room for more checkpoints: its {count} are kept until they are removed");
        let (id, checkpoint) = candidates.next().ok_or_else(|| refusal(message()))?;

        rotated.push(**id);
        count -= 1;
        bytes -= checkpoint.history.expose().len();
    }
    Ok(rotated)
}

fn refusal(message: String) -> OperationError {
    let remedy = "remove some with `farfork checkpoint --remove ID`; `farfork log MACHINE` and `farfork store ls` list them";
    OperationError::new(ErrorCode::Refused, message, remedy)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use api::wire::{Event, EventKind};
    use node::history;

    use super::super::encode;
    use super::*;

    fn machine(number: usize) -> MachineId {
        MachineId::from_uuid(Uuid::from_u128(number as u128))
    }

    /// Adds a checkpoint, newer than all others.
    fn add(state: &mut State, of: usize, message: Option<&str>, has_ended: bool) -> Uuid {
        let id = Uuid::from_u128(state.histories.checkpoints.len() as u128);
        let event =
            Event { id, message: message.map(str::to_owned), ..history::event(EventKind::Checkpoint, machine(of), None) };
        let history = encode(&history::with_event(&history::of_fork(machine(of), None), event), None, has_ended);
        let checkpoint = state::Checkpoint { tenant: Tenant::default(), machine: Some(machine(of)), history, at: state.time };
        Arc::make_mut(&mut state.histories.checkpoints).insert(id, Arc::new(checkpoint));
        id
    }

    fn rotated(state: &State, of: usize) -> Option<Vec<Uuid>> {
        to_rotate(state, &Tenant::default(), Some(machine(of))).ok()
    }

    #[test]
    fn a_machine_rotates_only_checkpoints_without_a_message() {
        let mut state = State::default();
        add(&mut state, 1, Some("known good"), false);
        let plain: Vec<Uuid> = (2..MACHINE_CHECKPOINTS_MAX).map(|_| add(&mut state, 1, None, false)).collect();
        assert_eq!(rotated(&state, 1), Some(Vec::new()));

        add(&mut state, 1, None, false);
        assert_eq!(rotated(&state, 1), Some(vec![plain[0]]));

        for _ in 0..MACHINE_CHECKPOINTS_MAX {
            add(&mut state, 2, Some("known good"), false);
        }
        assert_eq!(rotated(&state, 2), None);
    }

    #[test]
    fn a_tenant_keeps_the_last_checkpoint_of_each_machine_that_may_be_lost() {
        let mut state = State::default();
        for of in 1..CHECKPOINTS_MAX - COUNT_MARGIN {
            add(&mut state, of, None, false);
        }

        let mut full = state.clone();
        add(&mut full, CHECKPOINTS_MAX, Some("known good"), true);
        assert_eq!(rotated(&full, 0), None);

        let of_killed = add(&mut state, CHECKPOINTS_MAX, None, true);
        assert_eq!(rotated(&state, 0), Some(vec![of_killed]));
    }
}
