//! The distribution tree of an image. Each node is the primary source of at most [`DEGREE`] others, and is as few hops as
//! possible from a complete copy.

use std::collections::{BTreeMap, BTreeSet};

use types::NodeId;

use super::{DEGREE, SOURCES_MAX};
use crate::state::{Image, Life, Node, State};

/// The distribution tree of one image: which nodes can serve as its sources, and how many readers each has.
pub(super) struct Tree<'a> {
    state: &'a State,
    /// Eligible sources, with the number of nodes that use each as their primary source.
    pub(super) readers: BTreeMap<NodeId, usize>,
    /// Eligible sources that have a complete copy.
    settled: BTreeSet<NodeId>,
    /// Number of hops from each source to a node with a complete copy. A request for a missing extent may travel that many
    /// hops.
    depths: BTreeMap<NodeId, usize>,
    /// All sources, ordered best first. `zones` has the same ordering for each zone.
    all: BTreeSet<Rank>,
    zones: BTreeMap<&'a str, BTreeSet<Rank>>,
}

/// Sort key of a source; the best source sorts first. The criteria are, in order: a free reader slot, a complete copy, few hops
/// to a complete copy, and few readers. If all slots are taken, the least busy source gets another reader.
type Rank = (usize, bool, usize, usize, NodeId);

impl<'a> Tree<'a> {
    pub(super) fn of(state: &'a State, image: &Image) -> Self {
        let is_up = |id: &NodeId| state.nodes.get(id).is_some_and(|node| node.life == Life::Up);
        let sources =
            image.holders.iter().filter(|(id, holder)| holder.is_kept() && is_up(id) && image.reaches_full_copy(**id));
        let mut readers: BTreeMap<NodeId, usize> = sources.map(|(id, _)| (*id, 0)).collect();
        for first in image.holders.values().filter_map(|holder| holder.sources.first()) {
            readers.entry(*first).and_modify(|readers| *readers += 1);
        }
        let settled = image.settled().filter(|id| readers.contains_key(id)).collect();
        let depths = readers.keys().map(|id| (*id, depth(image, *id))).collect();
        let mut tree = Self { state, readers, settled, depths, all: BTreeSet::new(), zones: BTreeMap::new() };
        let sources: Vec<NodeId> = tree.readers.keys().copied().collect();
        sources.into_iter().for_each(|id| tree.rank(id));
        tree
    }

    fn rank_of(&self, id: NodeId) -> Rank {
        let readers = self.readers[&id];
        (readers.max(DEGREE - 1), !self.settled.contains(&id), self.depths[&id], readers, id)
    }

    fn zone_of(&self, id: NodeId) -> Option<&'a str> {
        self.state.nodes.get(&id).map(Node::zone)
    }

    fn rank(&mut self, id: NodeId) {
        let rank = self.rank_of(id);
        self.all.insert(rank);
        if let Some(zone) = self.zone_of(id) {
            self.zones.entry(zone).or_default().insert(rank);
        }
    }

    fn add_reader(&mut self, id: NodeId) {
        let before = self.rank_of(id);
        self.all.remove(&before);
        if let Some(ranks) = self.zone_of(id).and_then(|zone| self.zones.get_mut(zone)) {
            ranks.remove(&before);
        }
        *self.readers.get_mut(&id).expect("the source is ranked") += 1;
        self.rank(id);
    }

    /// Chooses the nodes from which node `id` fetches the image, and makes `id` eligible as a source for later readers.
    pub(super) fn sources_for(&mut self, id: NodeId) -> Vec<NodeId> {
        let zone = self.zone_of(id);
        let near = zone.and_then(|zone| self.zones.get(zone)).and_then(BTreeSet::first);
        // Rank sources by: a free reader slot, a complete copy, being in the reader's zone, fewest hops, and fewest readers.
        let weigh = |rank: &Rank| {
            let (places, is_arriving, depth, readers, source) = *rank;
            (places, is_arriving, self.zone_of(source) != zone, depth, readers, source)
        };
        let Some(best) = near.into_iter().chain(self.all.first()).min_by_key(|rank| weigh(rank)) else { return Vec::new() };
        let first = best.4;
        self.add_reader(first);
        self.readers.insert(id, 0);
        self.depths.insert(id, self.depths[&first] + 1);
        self.rank(id);
        let fallbacks = self.settled.iter().copied().filter(|source| *source != first);
        std::iter::once(first).chain(fallbacks).take(SOURCES_MAX).collect()
    }
}

/// Returns the number of hops from a holder to a complete copy.
fn depth(image: &Image, id: NodeId) -> usize {
    let first = |id: &NodeId| image.holders.get(id).and_then(|holder| holder.sources.first());
    std::iter::successors(first(&id), |id| first(id)).take(image.holders.len()).count()
}
