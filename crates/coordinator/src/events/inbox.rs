//! Merges the pages of several nodes into one sequence.

use std::collections::BTreeMap;

use api::wire::ClusterEvent;
use node::events::Page;
use types::NodeId;

use super::Position;

/// The events that have arrived and have not been taken, and how far each node has reported.
pub(super) struct Inbox {
    /// The time until which the events have been taken.
    taken_us: u64,
    events: BTreeMap<Position, ClusterEvent>,
    /// `None` for a node that does not respond.
    nodes: BTreeMap<NodeId, Option<Status>>,
}

/// The state of a node's event log, from its last response.
#[derive(Clone, Copy)]
pub(super) struct Status {
    pub(super) started_us: u64,
    pub(super) evicted_us: u64,
    /// The time until which it has sent all of its events.
    until_us: u64,
}

/// All events of the nodes that respond, in a range of times.
pub(super) struct Batch {
    pub(super) after_us: u64,
    pub(super) until_us: u64,
    pub(super) events: Vec<(Position, ClusterEvent)>,
    pub(super) nodes: Vec<(NodeId, Option<Status>)>,
}

impl Inbox {
    /// Creates an inbox for the events after this time.
    pub(super) fn after(taken_us: u64) -> Self {
        Self { taken_us, events: BTreeMap::new(), nodes: BTreeMap::new() }
    }

    /// Returns the time of the last event.
    pub(super) fn last_us(&self) -> Option<u64> {
        self.events.last_key_value().map(|(position, _)| position.0)
    }

    /// Returns the time after which a node's next page must begin.
    pub(super) fn next_after(&self, node: NodeId) -> u64 {
        self.status(node).map_or(0, |status| status.until_us).max(self.taken_us)
    }

    /// Returns whether a node has sent all of its events until this time.
    pub(super) fn has_all(&self, node: NodeId, time_us: u64) -> bool {
        self.status(node).is_some_and(|status| status.until_us >= time_us)
    }

    /// Adds a node's page, or the lack of one. Returns whether there is something new for readers.
    pub(super) fn add(&mut self, node: NodeId, page: Option<Page>) -> bool {
        let (count, after_us, old) = (self.events.len(), self.next_after(node), self.status(node));
        // A late page does not end a gap: the node can still add events to the times that were taken without it.
        let page = page.filter(|page| old.is_some() || page.clock_us >= self.taken_us);
        let status = page.map(|Page { events, until_us, started_us, evicted_us, .. }| {
            for (time_us, event) in events.into_iter().filter(|(time_us, _)| *time_us > after_us) {
                let position = Position::of(time_us, node);
                let (id, node) = (position.to_string(), event.node.or(Some(node)));
                self.events.insert(position, ClusterEvent { id, node, ..event });
            }
            let evicted_us = old.map_or(evicted_us, |old| old.evicted_us.max(evicted_us));
            Status { started_us, evicted_us, until_us: until_us.max(after_us) }
        });
        let started = |status: Option<Status>| status.map(|status| status.started_us);
        let has_changed = self.nodes.insert(node, status).map_or(status.is_none(), |old| started(old) != started(status));
        has_changed || self.events.len() > count
    }

    /// Forgets the nodes that have left the cluster.
    pub(super) fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.nodes.retain(|node, _| is_member(node));
    }

    /// Takes the events before which no node that responds can add one.
    pub(super) fn take(&mut self) -> Batch {
        let after_us = self.taken_us;
        let until_us = self.nodes.values().flatten().map(|status| status.until_us).min().unwrap_or(0).max(after_us);
        self.taken_us = until_us;
        let later = self.events.split_off(&Position(until_us.saturating_add(1), 0));
        let events = std::mem::replace(&mut self.events, later).into_iter().collect();
        Batch { after_us, until_us, events, nodes: self.nodes.iter().map(|(node, status)| (*node, *status)).collect() }
    }

    fn status(&self, node: NodeId) -> Option<Status> {
        self.nodes.get(&node).copied().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u128) -> NodeId {
        NodeId::from_uuid(uuid::Uuid::from_u128(number))
    }

    fn page(times: &[u64], until_us: u64) -> Option<Page> {
        let events = times.iter().map(|time_us| (*time_us, ClusterEvent::default())).collect();
        Some(Page { events, until_us, evicted_us: 0, started_us: 1, clock_us: until_us, last_us: 0 })
    }

    fn take(inbox: &mut Inbox) -> Vec<u64> {
        inbox.take().events.iter().map(|(position, _)| position.0).collect()
    }

    #[test]
    fn an_event_waits_for_the_nodes_that_could_add_an_earlier_one() {
        let (mut inbox, one, other) = (Inbox::after(10), node(1), node(2));
        assert!(!inbox.add(other, page(&[], 12)));
        assert!(inbox.add(one, page(&[11, 20], 25)));
        assert_eq!(take(&mut inbox), [11]);
        assert!(inbox.has_all(one, 20) && !inbox.has_all(other, 20));
        inbox.add(other, page(&[15, 30], 30));
        assert_eq!(take(&mut inbox), [15, 20]);
    }

    #[test]
    fn pages_may_overlap_and_arrive_in_any_order() {
        let (mut inbox, node) = (Inbox::after(10), node(1));
        inbox.add(node, page(&[11, 20], 25).map(|page| Page { evicted_us: 9, ..page }));
        assert_eq!(take(&mut inbox), [11, 20]);
        assert!(!inbox.add(node, page(&[11], 15)));
        assert_eq!((inbox.next_after(node), inbox.status(node).unwrap().evicted_us), (25, 9));
        inbox.add(node, page(&[11, 20, 26], 26));
        assert_eq!(take(&mut inbox), [26]);
    }

    #[test]
    fn a_lost_node_delays_nothing_and_its_last_events_are_delivered() {
        let (mut inbox, lost, other) = (Inbox::after(10), node(1), node(2));
        inbox.add(lost, page(&[11], 11));
        inbox.add(other, page(&[20], 20));
        assert!(inbox.add(lost, None) && !inbox.add(lost, None));
        assert_eq!(take(&mut inbox), [11, 20]);
        assert!(!inbox.add(lost, page(&[], 12)));
        // What it reports from the time in between would be out of order.
        assert!(inbox.add(lost, page(&[15, 21], 21)));
        inbox.add(other, page(&[], 21));
        assert_eq!(take(&mut inbox), [21]);
    }
}
