//! Placement of machines that need the internet, in a cluster where only some nodes have `--guest-router` or `--guest-nat`.

use std::cmp::Reverse;

use std::collections::BTreeMap;

use api::wire::{Egress, ForkAnswer, ForkRequest};
use api::{Caller, ErrorCode};
use control::State;
use control::place::{Plan, Verdict};
use control::state::{ImageKey, Life};
use membership::labels::{NAT, has_nat, label};
use membership::operation_error::is_out_of_capacity;
use membership::{Membership, OperationError};
use thiserror::Error;
use types::{Digest, NodeId, Tenant};

use super::Forks;

/// Error from [`Self::fork_preferring_nat`].
#[derive(Debug, Error)]
pub enum NatForkError {
    /// All nodes that could give the machine internet access are full.
    #[error("no node with --guest-router or --guest-nat has free capacity")]
    NatNodesFull,
    /// The fork failed for another reason.
    #[error(transparent)]
    Fork(#[from] OperationError),
}

/// Returns whether the egress rules allow access to at least one internet address, as the default rules do.
#[must_use]
pub fn wants_internet(egress: &Egress) -> bool {
    !egress.allow.is_empty() || !egress.deny.iter().any(|range| range == Egress::ALL)
}

impl Forks {
    /// Forks one machine from the template image `digest`. The machine runs on a node with NAT if it needs internet access and
    /// the cluster has such a node.
    ///
    /// # Errors
    /// [`NatForkError`] if those nodes are full, or the fork fails.
    pub async fn fork_preferring_nat(
        &self,
        caller: &Caller,
        tenant: Tenant,
        digest: Digest,
        request: ForkRequest,
    ) -> Result<ForkAnswer, NatForkError> {
        if request.terms.egress.as_ref().is_some_and(wants_internet)
            && let Some(nodes) = self.nat_nodes_for(&ImageKey { tenant, digest }).await?
            && let Some(forked) = self.fork_on_first(caller, nodes, &request).await?
        {
            return Ok(forked);
        }
        Ok(self.fork(caller, request).await?)
    }

    /// Returns the nodes with NAT that have room for a machine of this image, or `None` if ordinary placement applies.
    async fn nat_nodes_for(&self, image: &ImageKey) -> Result<Option<Vec<NodeId>>, OperationError> {
        let member = self.local.member()?;
        if !is_mixed(&member.consensus.stale()) {
            return Ok(None);
        }
        let state = member.read().await?;
        // If no node that is up has the whole image, leave the request to an ordinary fork, which waits for a loading template
        // and reports a lost one.
        let is_held = state.images.get(image).is_some_and(|image| state.settled_and_up(image).next().is_some());
        let loads = member.loads().await;
        let plan = Membership::place((&state, &*loads), image, 1, None, &BTreeMap::new());
        let is_suitable = |node: NodeId| state.nodes.get(&node).is_some_and(has_nat);
        let mut nodes = candidates(&plan, is_suitable);
        if nodes.is_empty() {
            let waiting = Membership::place_ahead_of_tasks((&state, &*loads), image, 1, None, &BTreeMap::from([label(NAT)]));
            nodes.extend(waiting.on.iter().map(|(node, _)| *node));
        }
        // Report "no capacity" only if a node with NAT is full. If those nodes are closed to new machines or cannot run the
        // template, retrying later would not help, so ordinary placement applies.
        let is_full = plan.verdicts.iter().any(|(node, verdict)| is_suitable(*node) && matches!(verdict, Verdict::Full { .. }));
        Ok((is_held && (is_full || !nodes.is_empty())).then_some(nodes))
    }

    /// Forks on the first of these nodes that has room. Returns `None` if the template has no network interface, so that any
    /// node will do.
    async fn fork_on_first(
        &self,
        caller: &Caller,
        nodes: Vec<NodeId>,
        request: &ForkRequest,
    ) -> Result<Option<ForkAnswer>, NatForkError> {
        for node in nodes {
            let request = ForkRequest { on: Some(node.to_string()), network: true, ..request.clone() };
            match self.fork(caller, request).await {
                Ok(forked) => return Ok(Some(forked)),
                Err(error) if error.code() == ErrorCode::NoNetworkCard.as_str() => return Ok(None),
                Err(error) if is_out_of_capacity(error.code()) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(NatForkError::NatNodesFull)
    }
}

fn is_mixed(state: &State) -> bool {
    let present = || state.nodes.values().filter(|node| node.life != Life::Lost);
    present().any(has_nat) && !present().all(has_nat)
}

/// Returns the suitable nodes that have room, in the order in which placement prefers them.
fn candidates(plan: &Plan, is_suitable: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let ranked = plan.verdicts.iter().filter(|(node, _)| is_suitable(**node)).filter_map(|(node, verdict)| match verdict {
        Verdict::Takes { .. } | Verdict::Relieves { .. } => Some((None, *node)),
        Verdict::NotNeeded { room, tier, in_software } => {
            Some((Some((false, Some((*in_software, *tier)), Reverse(*room))), *node))
        }
        Verdict::Busy { room } => Some((Some((true, None, Reverse(*room))), *node)),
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
    fn nodes_without_nat_or_room_are_skipped() {
        let node = |number| NodeId::from_uuid(Uuid::from_u128(number));
        let spare = |room, tier| Verdict::NotNeeded { room, tier, in_software: false };
        let verdicts = [
            (node(1), Verdict::Takes { count: 1, because: Tier::Settled }),
            (node(2), spare(9, Tier::Far)),
            (node(3), spare(1, Tier::Settled)),
            (node(4), Verdict::NoSource),
            (node(5), Verdict::Busy { room: 99 }),
        ];
        let plan = Plan { verdicts: verdicts.into(), ..Plan::default() };
        assert_eq!(candidates(&plan, |id| id != node(1)), [node(3), node(2), node(5)]);
        assert_eq!(candidates(&plan, |_| true), [node(1), node(3), node(2), node(5)]);
    }
}
