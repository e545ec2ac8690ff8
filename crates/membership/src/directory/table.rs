//! A voter's table of the running and the lost machines of all nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use api::wire::{self, ClusterEvent, EndedBecause, Lifecycle};
use control::State;
use control::state::Life;
use node::ShortId;
use types::{MachineId, NodeId, Reason, Tenant};
use uuid::Uuid;

use super::{Entry, Report};
use crate::placing::name_of;

/// Number of lost machines that are remembered.
const LOST_MAX: usize = 50_000;

#[derive(Default)]
pub(crate) struct Table {
    nodes: BTreeMap<NodeId, Roster>,
    /// The running machines, by the last digits of their IDs.
    running: BTreeSet<(u32, NodeId, MachineId)>,
    /// Machines that a node had before it restarted, and has not reported since.
    missing: Vec<Entry>,
    lost: BTreeMap<MachineId, Entry>,
    lost_order: VecDeque<MachineId>,
    /// Lost machines that a node has reported again.
    returned: Vec<Entry>,
}

/// The machines of one node.
#[derive(Default)]
struct Roster {
    incarnation: u64,
    sequence: u64,
    machines: BTreeMap<MachineId, Entry>,
    /// Those of an earlier incarnation, until the list of the current one is complete.
    earlier: BTreeMap<MachineId, Entry>,
}

fn key(node: NodeId, id: MachineId) -> (u32, NodeId, MachineId) {
    (ShortId::last_digits_of(id.as_uuid()), node, id)
}

impl Table {
    /// Applies a node's report. Returns `false` if it is out of order, so that the node has to start over.
    pub(super) fn apply(&mut self, node: NodeId, report: Report) -> bool {
        let Report { incarnation, sequence, is_first, is_last, added, removed } = report;
        let roster = self.nodes.entry(node).or_default();
        let (this, last) = ((incarnation, sequence), (roster.incarnation, roster.sequence));
        if if is_first { this <= last } else { this != (last.0, last.1.wrapping_add(1)) } {
            return false;
        }
        if is_first {
            let mut before = std::mem::take(&mut roster.machines);
            before.keys().for_each(|id| _ = self.running.remove(&key(node, *id)));
            if incarnation != roster.incarnation {
                roster.earlier.append(&mut before);
            }
        }
        (roster.incarnation, roster.sequence) = this;
        for id in removed {
            roster.machines.remove(&id);
            self.running.remove(&key(node, id));
        }
        for mut entry in added {
            let id = entry.machine.id;
            entry.machine.node = Some(node);
            roster.earlier.remove(&id);
            self.running.insert(key(node, id));
            // A rollback on another node has an event of its own.
            if self.lost.remove(&id).is_some_and(|lost| lost.machine.node == Some(node)) {
                self.returned.push(entry.clone());
            }
            roster.machines.insert(id, entry);
        }
        if is_last {
            self.missing.extend(std::mem::take(&mut roster.earlier).into_values());
        }
        true
    }

    /// Takes the machines that a node has failed to preserve in a stop. Each has the cause of its end.
    pub(super) fn add_lost(&mut self, node: NodeId, entries: Vec<Entry>) {
        for mut entry in entries {
            entry.machine.node = Some(node);
            self.running.remove(&key(node, entry.machine.id));
            self.missing.push(entry);
        }
    }

    /// Marks the machines of nodes that are lost, have left or have restarted as ended. Returns the events since the last call.
    pub(super) fn update(&mut self, state: &State, now_unix_ms: u64) -> Vec<ClusterEvent> {
        let mut gone: Vec<_> = self.missing.drain(..).map(|entry| (entry, "has restarted")).collect();
        // The replica may not have a new node or incarnation yet.
        let is_gone = |id: &NodeId, roster: &mut Roster| match state.nodes.get(id) {
            Some(node) => node.life == Life::Lost && node.incarnation >= roster.incarnation,
            None => state.revoked.contains(id) || state.removed.get(id).is_some_and(|last| *last >= roster.incarnation),
        };
        for (node, roster) in self.nodes.extract_if(.., is_gone) {
            roster.machines.keys().for_each(|id| _ = self.running.remove(&key(node, *id)));
            let cause = if state.nodes.contains_key(&node) { "stopped sending heartbeats" } else { "has left the cluster" };
            gone.extend(roster.machines.into_values().chain(roster.earlier.into_values()).map(|entry| (entry, cause)));
        }
        let returned = |entry: Entry| event("machine.resumed", &entry.machine, None, "its node is back, and still runs it");
        let mut events: Vec<ClusterEvent> = self.returned.drain(..).map(returned).collect();
        for (mut entry, cause) in gone {
            let machine = &mut entry.machine;
            let has_moved = self.with_digits(ShortId::last_digits_of(machine.id.as_uuid())).any(|(_, id)| id == machine.id);
            if has_moved || state.paused.contains_key(&machine.id) {
                continue;
            }

            // A loss has one event, but the node's own report knows the cause best.
            let reported = machine.ended.take();
            if let Some(known) = self.lost.get_mut(&machine.id) {
                if reported.is_some() && known.machine.node == machine.node {
                    known.machine.ended = reported;
                }
                continue;
            }

            let ended = reported.unwrap_or_else(|| EndedBecause {
                reason: Reason::NodeLost.code().to_owned(),
                detail: format!("node {} {cause}", machine.node.map(|node| name_of(state, node)).unwrap_or_default()),
                unix_ms: now_unix_ms,
            });
            (machine.state, machine.lifecycle, machine.ends_unix_ms) = (wire::State::Ended, Some(Lifecycle::Ended), None);
            machine.published.clear();
            events.push(event("machine.ended", machine, Some(ended.reason.clone()), &ended.detail));
            machine.ended = Some(ended);
            self.lost_order.push_back(machine.id);
            self.lost.insert(machine.id, entry);
        }
        let excess = self.lost_order.len().saturating_sub(LOST_MAX);
        self.lost_order.drain(..excess).for_each(|oldest| _ = self.lost.remove(&oldest));
        events
    }

    pub(super) fn find(&self, digits: u32) -> Vec<NodeId> {
        self.with_digits(digits).map(|(node, _)| node).collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub(super) fn find_lost(&self, digits: u32) -> Vec<Entry> {
        self.lost.values().filter(|entry| ShortId::last_digits_of(entry.machine.id.as_uuid()) == digits).cloned().collect()
    }

    pub(super) fn lost(&self, tenant: Option<&Tenant>) -> Vec<Entry> {
        self.lost
            .values()
            .filter(|entry| tenant.is_none_or(|tenant| entry.machine.tenant == tenant.as_str()))
            .cloned()
            .collect()
    }

    pub(super) fn of_node(&self, node: NodeId) -> Vec<Entry> {
        let running = self.nodes.get(&node).into_iter().flat_map(|roster| roster.machines.values());
        running.chain(self.lost.values().filter(|entry| entry.machine.node == Some(node))).cloned().collect()
    }

    fn with_digits(&self, digits: u32) -> impl Iterator<Item = (NodeId, MachineId)> {
        let first = (digits, NodeId::from_uuid(Uuid::nil()), MachineId::from_uuid(Uuid::nil()));
        self.running.range(first..).take_while(move |(of, ..)| *of == digits).map(|(_, node, id)| (*node, *id))
    }
}

fn event(kind: &str, machine: &wire::Machine, reason: Option<String>, message: &str) -> ClusterEvent {
    ClusterEvent {
        tenant: Some(machine.tenant.clone()),
        node: machine.node,
        machine: Some(machine.id),
        lifecycle: machine.lifecycle,
        parent: machine.parent,
        name: machine.name.clone(),
        labels: node::registry::visible_labels(&wire::Terms { labels: machine.labels.clone(), ..wire::Terms::default() }),
        reason,
        message: Some(message.to_owned()),
        ..ClusterEvent::new(kind, None)
    }
}
