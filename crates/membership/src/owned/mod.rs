//! Reads the log's table of owned machines, and decodes its descriptions.

mod stop_report;

use std::sync::Arc;

use api::wire::{self, ClusterEvent, EndedBecause, Lifecycle, Machine};
use api::{Caller, ShortId};
use control::State;
use control::state::{Cause, Owned, Place};
use identity::clock::now_ms;
use node::registry::{self, Start};
use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId, Reason, Secret, Tenant};
use uuid::Uuid;

use crate::placing::name_of;
pub use stop_report::{StopReport, lost_at_last_stop};

/// The description of a machine, in the log and in the report of a stop.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The machine.
    pub machine: Machine,
    /// Its number of vCPUs.
    pub vcpus: u8,
    /// The size of its RAM.
    pub memory_bytes: u64,
    /// The time since which it runs on its node, in milliseconds since the Unix epoch.
    pub since_unix_ms: u64,
    /// The time of this description, from which that of a loss is calculated.
    #[serde(default)]
    described_unix_ms: u64,
}

impl Entry {
    /// Describes a running or ended machine of this node.
    #[must_use]
    pub fn of(facts: &registry::Machine, node: NodeId) -> Self {
        let machine = Machine { node: Some(node), ready: None, ..node::view::machine(facts, None, |_| None) };
        let described_unix_ms = now_ms();
        let since_unix_ms = if matches!(facts.start, Start::Fork) { machine.created_unix_ms } else { described_unix_ms };

        let vcpus = facts.class.vcpu_count();
        Self { machine, vcpus, memory_bytes: facts.class.memory().bytes(), since_unix_ms, described_unix_ms }
    }

    /// Decodes the description of a listed machine, and adds its end if it has one.
    #[must_use]
    pub fn decode(state: &State, listed: &Owned) -> Option<Self> {
        let description = listed.description.as_ref()?;
        let mut entry: Self = serde_json::from_str(description.text.expose()).ok()?;

        if let Some(end) = listed.place.end().filter(|_| entry.machine.ended.is_none()) {
            let passed_ms = u64::try_from((end.at - description.at).as_millis()).unwrap_or(u64::MAX);
            let unix_ms = entry.described_unix_ms.saturating_add(passed_ms);
            entry.machine.node = Some(end.node);
            entry.set_lost(cause_of_loss(state, end.node, end.cause), unix_ms);
        }
        Some(entry)
    }

    /// Encodes the description for the log.
    #[must_use]
    pub fn encode(&self) -> Secret {
        serde_json::to_string(self).expect("a machine serializes to JSON").into()
    }

    /// Returns whether the machine has ended with its node.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.machine.ended.as_ref().is_some_and(|ended| ended.reason == Reason::NodeLost.code())
    }

    /// Records that the machine has ended with its node.
    pub fn set_lost(&mut self, detail: String, unix_ms: u64) {
        let machine = &mut self.machine;
        machine.ended = Some(EndedBecause { reason: Reason::NodeLost.code().to_owned(), detail, unix_ms });
        machine.state = wire::State::Ended;
        machine.lifecycle = Some(Lifecycle::Ended);
        machine.ends_unix_ms = None;
        machine.published.clear();
    }
}

/// Returns the listed machines that have ended or are lost, of one tenant or of all, oldest first.
pub fn ended<'a>(state: &'a State, tenant: Option<&'a Tenant>) -> impl Iterator<Item = (&'a MachineId, &'a Arc<Owned>)> {
    state.owned.iter().filter(move |(_, listed)| listed.place.end().is_some() && tenant.is_none_or(|own| listed.tenant == *own))
}

/// Returns the caller's listed machines that have this ID or ID suffix.
pub fn matching<'a>(state: &'a State, caller: &'a Caller, short: &'a ShortId) -> impl Iterator<Item = (MachineId, &'a Owned)> {
    let [first, last] = short.full().map_or([Uuid::nil(), Uuid::max()], |id| [id, id]).map(MachineId::from_uuid);
    let found =
        state.owned.range(first..=last).filter(|(id, listed)| short.matches(id.as_uuid()) && caller.sees(&listed.tenant));
    found.map(|(id, listed)| (*id, &**listed))
}

/// Returns the reason and the detail of a listed machine's end.
#[must_use]
pub fn end_of(state: &State, listed: &Owned) -> Option<(Reason, String)> {
    let end = listed.place.end()?;
    let described = Entry::decode(state, listed).and_then(|entry| entry.machine.ended);
    let reported = described.and_then(|ended| Some((ended.reason.parse().ok()?, ended.detail)));
    Some(reported.unwrap_or_else(|| (Reason::NodeLost, cause_of_loss(state, end.node, end.cause))))
}

/// Returns the events of the machines that were lost between two states, or have come back. A node reports its other events itself.
pub fn events<'a>(old: &'a State, new: &'a State) -> impl Iterator<Item = ClusterEvent> {
    new.owned.changes_since(&old.owned).filter_map(|(id, before, after)| {
        let listed = after?;
        let earlier_end = before.and_then(|before| before.place.end());

        let (kind, lifecycle, node, reason, message) = match (earlier_end, listed.place) {
            (None, Place::Ended(end)) if end.cause != Cause::Exit => {
                let (reason, detail) = end_of(new, listed)?;
                ("machine.ended", Lifecycle::Ended, end.node, Some(reason.code().to_owned()), detail)
            }
            (Some(end), Place::On { node, is_described: true, .. }) if end.certain_since.is_none() && end.node == node => {
                ("machine.resumed", Lifecycle::Running, node, None, "its node is back, and still runs it".to_owned())
            }
            _ => return None,
        };

        let machine = Entry::decode(new, listed).map(|entry| entry.machine);
        let parent = machine.as_ref().and_then(|machine| machine.parent);
        let labels = machine.map(|machine| machine.labels).unwrap_or_default();
        Some(ClusterEvent {
            node: Some(node),
            machine: Some(*id),
            lifecycle: Some(lifecycle),
            parent,
            name: listed.name.as_ref().map(ToString::to_string),
            labels: registry::visible_labels(&wire::Terms { labels, ..wire::Terms::default() }),
            reason,
            message: Some(message),
            ..ClusterEvent::new(kind, Some(&listed.tenant))
        })
    })
}

fn cause_of_loss(state: &State, node: NodeId, cause: Cause) -> String {
    let what = match cause {
        Cause::Exit | Cause::Restart => "has restarted",
        Cause::Silence => "stopped sending heartbeats",
        Cause::Departure => "has left the cluster",
    };
    format!("node {} {what}", name_of(state, node))
}
