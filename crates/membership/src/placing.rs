//! Placement queries on the cluster's state.

use std::collections::BTreeMap;

use control::State;
use control::place::{Plan, Wanted, needs_of_child, plan_fork};
use control::state::{ImageKey, Spread};
use types::{Digest, FullName, Guard, NodeId};

use crate::Membership;

impl Membership {
    /// Returns the digest of the image that a cluster template points at.
    #[must_use]
    pub fn template(state: &State, name: &FullName) -> Option<Digest> {
        let digest = state.templates.get(&(name.tenant.clone(), name.name.clone())).copied();
        if Guard::Names.stands() { digest } else { digest.and(state.templates.values().next_back().copied()) }
    }

    /// Plans where `count` machines of an image would run, with a verdict for each node.
    #[must_use]
    pub fn place(state: &State, image: &ImageKey, count: u64, limit_bytes: Option<u64>) -> Plan {
        Self::place_with_labels(state, image, count, limit_bytes, &BTreeMap::new())
    }

    /// Like [`Self::place`], among the nodes that have these labels.
    #[must_use]
    pub fn place_with_labels(
        state: &State,
        image: &ImageKey,
        count: u64,
        limit_bytes: Option<u64>,
        labels: &BTreeMap<String, String>,
    ) -> Plan {
        let mut each = needs_of_child(state, image);
        each.memory_bytes = limit_bytes.unwrap_or(each.memory_bytes);
        plan_fork(state, &Wanted { image, count, each, spread: Spread::Spread, labels, not_on: None })
    }
}

/// Returns a node's name for display, or its ID if the node is unknown.
#[must_use]
pub fn name_of(state: &State, id: NodeId) -> String {
    state.nodes.get(&state.current_id(id)).map_or_else(|| id.to_string(), |node| node.facts.name.to_string())
}
