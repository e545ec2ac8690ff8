//! The check that an entry comes from the present process of a node.

use types::NodeId;

use crate::command::Refusal;
use crate::state::{Life, Node, State};

/// Returns the node if `incarnation` is current and the node is not lost.
pub(super) fn check_incarnation(state: &mut State, id: NodeId, incarnation: u64) -> Result<&mut Node, Refusal> {
    let node = state.nodes.get_mut(&id).ok_or(Refusal::UnknownNode(id))?;
    if node.incarnation != incarnation {
        return Err(Refusal::OldStart { node: id, given: incarnation, current: node.incarnation });
    }
    if node.life == Life::Lost {
        return Err(Refusal::GivenUp(id));
    }
    Ok(node)
}
