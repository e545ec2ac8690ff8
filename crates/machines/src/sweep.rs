//! Sends a request about machines to every node, without missing a machine that moves meanwhile.
//!
//! The nodes handle the request at different times. A machine can therefore leave a node that has yet to handle it, for a node
//! that already has. The log records every move, so the destinations of such moves get the request again.

use std::collections::BTreeSet;
use std::sync::Arc;

use control::State;
use control::state::{Handover, HandoverStage};
use futures_util::future::join_all;
use membership::Membership;
use types::NodeId;

/// Calls `visit` for this node and all others that are not lost. Returns the results, in which a node may appear twice.
///
/// `later_state` is awaited once all nodes have responded, to learn about moves. A node that has failed is not visited again.
pub(crate) async fn sweep<T, E, F>(
    member: &Membership,
    visit: impl Fn(NodeId) -> F,
    later_state: impl Future<Output = Arc<State>>,
) -> Vec<(NodeId, Result<T, E>)>
where
    F: Future<Output = Result<T, E>>,
{
    let visit = |node: NodeId| {
        let visiting = visit(node);
        async move { (node, visiting.await) }
    };

    let earlier = member.consensus.stale();
    let nodes = std::iter::once(member.node()).chain(member.others());
    let mut results = join_all(nodes.map(&visit)).await;

    let mut destinations = destinations_between(&earlier, &*later_state.await);
    for (node, result) in &results {
        if result.is_err() {
            destinations.remove(node);
        }
    }

    results.extend(join_all(destinations.into_iter().map(&visit)).await);
    results
}

/// Returns the nodes on which a machine may have arrived between two states.
fn destinations_between(earlier: &State, later: &State) -> BTreeSet<NodeId> {
    let is_undecided = |handover: &Handover| matches!(handover.stage, HandoverStage::Offered | HandoverStage::Taken);

    let mut destinations = BTreeSet::new();
    for (id, handover) in later.histories.handovers.iter() {
        if earlier.histories.handovers.get(id).is_none_or(is_undecided) && later.has_destination(handover) {
            destinations.insert(handover.to);
        }
    }
    destinations
}
