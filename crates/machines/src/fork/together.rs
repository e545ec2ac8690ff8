//! Placement of the members of private networks, which all run on one node.

use std::cmp::Reverse;

use api::wire::{ForkAnswer, ForkRequest};
use api::{Caller, ErrorCode};
use control::State;
use control::place::{Headroom, Loads};
use control::state::{Holder, ImageKey};
use membership::{OperationError, labels};
use tokio::time::Instant;
use types::{NodeId, Tenant};

use super::Forks;
use super::route::{image_of, place_elsewhere};
use crate::networks::{CONTENTION_TIMEOUT, RETRY_DELAY};

/// Maximum number of nodes that are considered for a network's first members.
const CANDIDATES_MAX: usize = 8;

impl Forks {
    /// Runs a fork on the node of the networks that it joins. That node checks again that no other has members.
    pub(super) async fn execute_together(
        &self,
        caller: &Caller,
        tenant: &Tenant,
        request: &ForkRequest,
    ) -> Result<ForkAnswer, OperationError> {
        if request.terms.networks.is_empty() || request.on.is_some() {
            return self.execute(caller, request).await;
        }

        let member = self.local.member()?;
        let began = Instant::now();
        let mut refused_by = None;
        loop {
            let node = match Box::pin(self.networks.home(tenant, &request.terms.networks, &[])).await? {
                Some(node) => node,
                None => node_for_all(&*member.read().await?, &*member.loads().await, caller, request).unwrap_or(member.node()),
            };

            let error = match self.execute(caller, &ForkRequest { on: Some(node.to_string()), ..request.clone() }).await {
                Err(error) if error.code() == ErrorCode::NetworkElsewhere.as_str() => error,
                outcome => return outcome.map(|answer| ForkAnswer { on: None, ..answer }),
            };

            // Another fork or a move may just have chosen a node. Networks on two different nodes stay there.
            let is_split = refused_by.replace(node) == Some(node) && request.terms.networks.len() > 1;
            if is_split && began.elapsed() > CONTENTION_TIMEOUT / 10 || began.elapsed() > CONTENTION_TIMEOUT {
                return Err(error);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns a node that can take all children. Later members must follow them, so it prefers the most free memory.
fn node_for_all(state: &State, loads: &Loads, caller: &Caller, request: &ForkRequest) -> Option<NodeId> {
    let image = image_of(state, request, caller)?;
    let required = labels::of_fork(state, request);
    let headrooms = Headroom::of_nodes(state);

    let is_able = |id: &NodeId| {
        let node = &state.nodes[id];
        node.is_open() && required.keys().all(|label| node.facts.labels.contains_key(label))
    };
    let mut candidates: Vec<NodeId> = headrooms.keys().copied().filter(is_able).collect();
    candidates.sort_by_key(|node| Reverse(headrooms[node].now.memory_bytes));

    let takes_all = |node: &NodeId| {
        let others: Vec<NodeId> = state.nodes.keys().copied().filter(|other| other != node).collect();
        place_elsewhere(state, loads, &image, request, &others).is_some()
    };
    // If none does, the fork on the first one reports what it lacks.
    candidates.iter().copied().take(CANDIDATES_MAX).find(takes_all).or(candidates.first().copied())
}

/// Returns a few nodes for the machines of a group: first those that have most of their images, and then those with most free memory.
pub(crate) fn nodes_for_group(state: &State, images: &[ImageKey]) -> Vec<NodeId> {
    let headrooms = Headroom::of_nodes(state);
    let is_able = |id: &NodeId| {
        let node = &state.nodes[id];
        node.is_open() && !node.is_stopping() && node.facts.labels.contains_key(labels::NETWORK)
    };
    let lacks = |node: &NodeId, key: &ImageKey| {
        !state.images.get(key).and_then(|image| image.holders.get(node)).is_some_and(Holder::is_settled)
    };

    let mut nodes: Vec<NodeId> = headrooms.keys().copied().filter(is_able).collect();
    nodes.sort_by_key(|node| (images.iter().filter(|key| lacks(node, key)).count(), Reverse(headrooms[node].now.memory_bytes)));

    // The nodes that have the images may all be full.
    let emptiest =
        nodes.iter().skip(storage::paused::CANDIDATES_MAX).copied().max_by_key(|node| headrooms[node].now.memory_bytes);
    nodes.truncate(storage::paused::CANDIDATES_MAX);
    nodes.extend(emptiest);
    nodes
}
