//! State transitions for reusable join tokens.

use types::{Digest, Name, NodeId};

use super::{CommandResult, nodes, paused, volumes};
use crate::command::{CommandResponse, Refusal};
use crate::state::pool::worker_name;
use crate::state::{PoolStep, Role, State, Worker};

pub(super) fn step(state: &mut State, step: &PoolStep) -> CommandResult {
    match step {
        PoolStep::Put(name, pool) => state.pools.named.insert(name.clone(), *pool),
        PoolStep::Remove(name) => state.pools.named.remove(name),
        PoolStep::Admit(id, name, worker) => return admit(state, *id, name, *worker).map(|()| CommandResponse::Done),
    };
    Ok(CommandResponse::Done)
}

pub(super) fn join(state: &mut State, token: Digest, (id, proven): (NodeId, Digest), name: &Name) -> CommandResult {
    let (pool_name, pool) = state.pools.with_token(token).ok_or(Refusal::BadToken)?;
    let expected = worker_name(pool_name, id).ok_or(Refusal::BadToken)?;
    if expected != *name {
        return Err(Refusal::OtherName(expected));
    }
    admit(state, id, name, Worker { proven, expires_after_s: pool.expires_after_s, has_expired: false })?;
    Ok(CommandResponse::Admitted(Role::Learner))
}

fn admit(state: &mut State, id: NodeId, name: &Name, worker: Worker) -> Result<(), Refusal> {
    nodes::check_new(state, id)?;
    nodes::check_name(state, name, id)?;
    if state.has_admitted(id) && state.pools.workers.get(&id).is_none_or(|known| known.proven != worker.proven) {
        return Err(Refusal::NodeExists(id));
    }
    state.pools.workers.insert(id, worker);
    Ok(())
}

/// Checks that no paused machine or volume would be lost with a node.
pub(crate) fn check_copies(state: &State, node: NodeId) -> Result<(), Refusal> {
    paused::check_copies(state, node).and_then(|()| volumes::check_copies(state, node))
}
