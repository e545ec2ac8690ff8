//! State transitions for paused machines. A paused machine is resumed at most once, on one node.

use std::sync::Arc;

use types::{MachineId, NodeId};

use super::{CommandResult, owned};
use crate::command::{CommandResponse, Refusal};
use crate::state::{ImageKey, Life, PauseStep, Paused, State};

/// Limits on the number of paused machines and the total size of their records, which every node keeps in memory.
const PAUSED_MAX: usize = 10_000;
const RECORD_BYTES_MAX: usize = 32 << 20;

pub(super) fn step(state: &mut State, machine: MachineId, image: &ImageKey, node: NodeId, step: &PauseStep) -> CommandResult {
    let by = state.nodes.get(&node).ok_or(Refusal::UnknownNode(node))?;
    if by.life == Life::Lost {
        return Err(Refusal::GivenUp(node));
    }
    let taken = Some((node, by.incarnation));
    let before = state.paused.get(&machine);
    if let Some(node) = before.and_then(|paused| state.taker(paused)).filter(|taker| *taker != node) {
        return Err(Refusal::Taken { machine, node });
    }
    let known = || before.filter(|paused| paused.image == *image).map(|paused| Paused::clone(paused));
    let known = || known().ok_or(Refusal::NotPaused(machine));
    let after = match step {
        PauseStep::Add { copies, record } => {
            let bytes: usize = state.paused.values().map(|paused| paused.record.expose().len()).sum();
            if state.paused.len() >= PAUSED_MAX || bytes >= RECORD_BYTES_MAX {
                return Err(Refusal::TooManyPaused(state.paused.len()));
            }

            owned::pause(state, machine, &image.tenant, record, node)?;
            Paused { image: image.clone(), copies: copies.clone(), record: record.clone(), taken }
        }
        PauseStep::Take => Paused { taken, ..known()? },
        PauseStep::GiveBack => Paused { taken: None, ..known()? },
        PauseStep::Copied(to) => {
            let mut paused = known()?;
            paused.copies.retain(|copy| copy != to && state.nodes.contains_key(copy));
            paused.copies.push(*to);
            paused
        }
        PauseStep::Remove | PauseStep::Resumed => {
            known()?;
            // A node that resumes a machine has its locks. After a kill all writes are published, so their node need not return.
            for volume in state.volumes.named.values_mut() {
                volume.writer.take_if(|writer| writer.machine == machine && writer.node != node);
            }

            state.paused.remove(&machine);
            if *step == PauseStep::Resumed {
                owned::resume(state, machine, node);
            } else {
                owned::forget(state, machine);
            }
            return Ok(CommandResponse::Done);
        }
    };
    state.paused.insert(machine, Arc::new(after));
    Ok(CommandResponse::Done)
}

/// Checks that `node` does not have the only copy of a paused machine, which would be lost if the node left the cluster.
pub(super) fn check_copies(state: &State, node: NodeId) -> Result<(), Refusal> {
    let is_alone = |paused: &Paused| paused.copies.iter().filter(|copy| state.nodes.contains_key(copy)).eq([&node]);
    let lost = state.paused.iter().find(|(_, paused)| is_alone(paused));
    lost.map_or(Ok(()), |(machine, _)| Err(Refusal::HasPaused { node, machine: *machine }))
}
