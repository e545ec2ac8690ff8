//! Finds the node that a user has named.

use api::ShortId;
use control::State;
use types::NodeId;

use crate::{ClusterError, Membership};

/// Finds a node by its name, its ID, or the last digits of its ID.
///
/// # Errors
/// Fails if no node matches, or several do.
pub fn find(state: &State, given: &str) -> Result<NodeId, ClusterError> {
    let by_name = state.nodes.iter().find(|(_, node)| node.facts.name.as_str() == given).map(|(id, _)| *id);
    if let Some(id) = by_name {
        return Ok(id);
    }

    let unknown = || ClusterError::UnknownNode(given.to_owned());
    let short = ShortId::parse(given).map_err(|_| unknown())?;
    let named: Vec<NodeId> = state.nodes.keys().filter(|node| short.matches(node.as_uuid())).copied().collect();
    match named.as_slice() {
        [node] => Ok(*node),
        [] => Err(unknown()),
        several => Err(ClusterError::AmbiguousNode { given: given.to_owned(), count: several.len() }),
    }
}

/// Like [`find`], in a member's replica. A node that has just joined may be missing there, so an unknown name needs a
/// linearizable read.
///
/// # Errors
/// Fails if no node matches, if several do, or if the read reaches no quorum.
pub async fn look_up(member: &Membership, given: &str) -> Result<NodeId, ClusterError> {
    match find(&member.consensus.stale(), given) {
        Err(ClusterError::UnknownNode(_)) => find(&*member.read().await?, given),
        found => found,
    }
}
