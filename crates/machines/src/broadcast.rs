//! Sends a request about machines to every node, and follows the machines that move meanwhile.
//!
//! The nodes handle the request at different times. A machine can therefore leave a node that has yet to handle it, for a node
//! that already has. The log records every move, so the destinations of such moves get the request again.

use std::collections::BTreeSet;
use std::sync::Arc;

use control::State;
use control::state::{Handover, HandoverStage};
use futures_util::future::join_all;
use membership::Membership;
use types::{MachineId, NodeId};

/// Number of times that a request follows one machine.
const REPEATS_MAX: usize = 3;

/// Where a broadcast learns about moves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MovesFrom {
    /// This node's replica, which costs no message but may be behind.
    Replica,
    /// The leader, or the replica if there is no quorum.
    Leader,
}

/// Calls `send` for this node and all others that are not lost. Returns the results, in which a node may appear several times.
/// A node that has failed gets no further request.
pub(crate) async fn broadcast<T, E, F>(
    member: &Membership,
    moves_from: MovesFrom,
    send: impl Fn(NodeId) -> F,
) -> Vec<(NodeId, Result<T, E>)>
where
    F: Future<Output = Result<T, E>>,
{
    let send = |node: NodeId| {
        let sending = send(node);
        async move { (node, sending.await) }
    };

    let mut earlier = member.consensus.stale();
    let nodes = std::iter::once(member.node()).chain(member.others());
    let mut results = join_all(nodes.map(&send)).await;

    let mut followed: Option<BTreeSet<MachineId>> = None;
    for _ in 0..REPEATS_MAX {
        let later = current_state(member, moves_from).await;
        let mut moves = moves_between(&earlier, &later);
        // Any other machine was already found in an earlier round.
        moves.retain(|handover| followed.as_ref().is_none_or(|machines| machines.contains(&handover.machine)));
        moves.retain(|handover| !results.iter().any(|(node, result)| *node == handover.to && result.is_err()));
        if moves.is_empty() {
            break;
        }

        let destinations: BTreeSet<NodeId> = moves.iter().map(|handover| handover.to).collect();
        results.extend(join_all(destinations.into_iter().map(&send)).await);

        followed = Some(moves.iter().map(|handover| handover.machine).collect());
        earlier = later;
    }
    results
}

async fn current_state(member: &Membership, moves_from: MovesFrom) -> Arc<State> {
    match moves_from {
        MovesFrom::Leader => member.read_or_stale().await,
        MovesFrom::Replica => member.consensus.stale(),
    }
}

/// Returns the handovers in which a machine may have arrived on its destination between two states.
fn moves_between(earlier: &State, later: &State) -> Vec<Handover> {
    let mut moves = Vec::new();
    for (id, handover) in later.histories.handovers.iter() {
        let earlier_stage = earlier.histories.handovers.get(id).map(|of| of.stage);
        let was_undecided = matches!(earlier_stage, None | Some(HandoverStage::Offered | HandoverStage::Taken));
        let is_taken = !matches!(handover.stage, HandoverStage::Offered | HandoverStage::Cancelled);

        if was_undecided && is_taken && later.has_destination(handover) {
            moves.push(*handover);
        }
    }
    moves
}
