//! Where machines would be placed, by the state that the cluster agrees on.

use std::collections::BTreeMap;

use control::State;
use control::place::{Plan, Wanted, plan};
use control::state::{ImageKey, Spread};
use types::{Digest, FullName, Guard, NodeId};

use super::Membership;
use super::capacity::each;

impl Membership {
    /// The image that a template of the cluster points at.
    #[must_use]
    pub fn template(state: &State, name: &FullName) -> Option<Digest> {
        let digest = state.templates.get(&(name.tenant.clone(), name.name.clone())).copied();
        if Guard::Names.stands() { digest } else { digest.and(state.templates.values().next_back().copied()) }
    }

    /// Where `count` machines of an image would run, and why.
    #[must_use]
    pub fn place(state: &State, image: &ImageKey, count: u64, limit_bytes: Option<u64>) -> Plan {
        let dirty = state.images.get(image).map_or(0, |image| image.facts.dirty_bytes);
        let each = each(limit_bytes.unwrap_or(dirty));
        let labels = BTreeMap::new();
        plan(state, &Wanted { image, count, each, spread: Spread::Spread, labels: &labels, not_on: None })
    }
}

/// A node's name for people.
#[must_use]
pub fn name_of(state: &State, id: NodeId) -> String {
    state.nodes.get(&id).map_or_else(|| id.to_string(), |node| node.facts.name.to_string())
}
