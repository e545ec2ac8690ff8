//! Placement of sandboxes that want the internet, in a cluster where only some nodes have `--guest-nat`.

use std::cmp::Reverse;

use api::wire::{Egress, ForkAnswer, ForkRequest};
use api::{Caller, ErrorCode};
use control::State;
use control::place::{Plan, Verdict};
use control::state::{ImageKey, Life, Node};
use coordinator::jobs::labels;
use coordinator::member::Membership;
use types::NodeId;

use super::error::is_lack_of_room;
use super::{Refusal, is_own};
use crate::App;

/// What clients are told about a sandbox that wants the internet and has no network.
pub(super) const NO_NETWORK: &str = "the sandbox has no network: that needs a node with --guest-network and --guest-nat, and a template that has a network card";

/// Whether the rules let a sandbox reach anything. They do by default.
pub(super) fn is_wanted(egress: &Egress) -> bool {
    !egress.allow.is_empty() || !egress.deny.iter().any(|range| range == Egress::ALL)
}

/// Forks one sandbox of a template, on a node with NAT if it wants the internet and the cluster has such a node.
pub(super) async fn fork(app: &App, caller: &Caller, image: &ImageKey, request: ForkRequest) -> Result<ForkAnswer, Refusal> {
    let member = app.operations().member()?;
    if request.terms.egress.as_ref().is_some_and(is_wanted) && is_mixed(&member.consensus.stale()) {
        let state = member.read().await?;
        // The ordinary fork waits for a template that is being loaded, and reports one that is lost.
        let is_held = state.images.get(image).is_some_and(|image| state.settled_and_up(image).next().is_some());
        let plan = Membership::place(&state, image, 1, None);
        let is_suitable = |node: NodeId| state.nodes.get(&node).is_some_and(has_nat);
        let nodes = candidates(&plan, is_suitable);
        // Waiting helps only if such a node is full, not if it is closed or cannot run the template.
        let is_full = plan.verdicts.iter().any(|(node, verdict)| is_suitable(*node) && matches!(verdict, Verdict::Full { .. }));
        if is_held
            && (is_full || !nodes.is_empty())
            && let Some(forked) = fork_on_first(app, caller, nodes, &request).await?
        {
            return Ok(forked);
        }
    }
    app.operations().fork(caller, request).await.map_err(Refusal::of_start)
}

/// Another node that has NAT, if this one has none. Builds run there.
pub(super) fn node_for_builds(app: &App) -> Result<Option<NodeId>, Refusal> {
    let state = app.operations().member()?.consensus.stale();
    let open = state.nodes.iter().filter(|(_, node)| node.is_open() && has_nat(node));
    let nodes: Vec<NodeId> = open.map(|(id, _)| *id).collect();
    Ok(if nodes.iter().any(|node| is_own(app, *node)) { None } else { nodes.first().copied() })
}

/// Forks on the first of these nodes that has room. `None` if the template has no network card, so that any node will do.
async fn fork_on_first(
    app: &App,
    caller: &Caller,
    nodes: Vec<NodeId>,
    request: &ForkRequest,
) -> Result<Option<ForkAnswer>, Refusal> {
    for node in nodes {
        let request = ForkRequest { on: Some(node.to_string()), network: true, ..request.clone() };
        match app.operations().fork(caller, request).await {
            Ok(forked) => return Ok(Some(forked)),
            Err(error) if error.code() == ErrorCode::NoNetworkCard.as_str() => return Ok(None),
            Err(error) if is_lack_of_room(error.code()) => {}
            Err(error) => return Err(Refusal::of_start(error)),
        }
    }
    Err(Refusal::full("no node with --guest-nat has room; with allow_internet_access=False any node will do"))
}

fn has_nat(node: &Node) -> bool {
    node.facts.labels.contains_key(labels::NAT)
}

fn is_mixed(state: &State) -> bool {
    let present = || state.nodes.values().filter(|node| node.life != Life::Lost);
    present().any(has_nat) && !present().all(has_nat)
}

/// The suitable nodes that have room, in the order in which placement prefers them.
fn candidates(plan: &Plan, is_suitable: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let ranked = plan.verdicts.iter().filter(|(node, _)| is_suitable(**node)).filter_map(|(node, verdict)| match verdict {
        Verdict::Takes { .. } => Some((None, *node)),
        Verdict::NotNeeded { room, tier, in_software } => Some((Some((*in_software, *tier, Reverse(*room))), *node)),
        _ => None,
    });
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_unstable();
    ranked.into_iter().map(|(_, node)| node).collect()
}

#[cfg(test)]
mod tests {
    use control::place::Tier;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn nodes_without_nat_or_room_are_passed_over() {
        let node = |number| NodeId::from_uuid(Uuid::from_u128(number));
        let spare = |room, tier| Verdict::NotNeeded { room, tier, in_software: false };
        let verdicts = [
            (node(1), Verdict::Takes { count: 1, because: Tier::Settled }),
            (node(2), spare(9, Tier::Far)),
            (node(3), spare(1, Tier::Settled)),
            (node(4), Verdict::NoSource),
        ];
        let plan = Plan { verdicts: verdicts.into(), ..Plan::default() };
        assert_eq!(candidates(&plan, |id| id != node(1)), [node(3), node(2)]);
        assert_eq!(candidates(&plan, |_| true), [node(1), node(3), node(2)]);
    }
}
