//! The owners of machines. docs/design/ownership.md has the rules and the reasons why they are safe.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::{Epoch, MachineId, Name, NodeId, Secret, Tenant};
use uuid::Uuid;

use super::table::{Indexes, Set, Table};
use super::{HandoverStage, State};
use crate::clock::Tick;

/// The start of the keys of private networks among a tenant's records.
pub const NETWORK_KEY_PREFIX: &str = "farfork.network/";

/// The machines that the log lists.
pub type OwnedMachines = Table<MachineId, Arc<Owned>, OwnedIndexes>;

/// A machine that the log lists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owned {
    /// Its tenant.
    pub tenant: Tenant,
    /// Its name. A machine that has ended keeps its name, but another may take that too.
    pub name: Option<Name>,
    /// Its private networks, including those that it is about to join.
    pub networks: BTreeSet<String>,
    /// Its node, or its pause or end.
    pub place: Place,
    /// The epoch of the last change. A [`Transfer`] must name it.
    pub epoch: Epoch,
    /// The last description that a node has given.
    pub description: Option<Description>,
}

/// The description of a machine for listings, while its node cannot be asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// The machine, encoded for nodes.
    pub text: Secret,
    /// Time at which it was recorded.
    pub at: Tick,
}

/// The place of a listed machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Place {
    /// Only this node may run it.
    On {
        /// The node.
        node: NodeId,
        /// An incarnation of the node, and no later than the one that has started the machine.
        incarnation: u64,
        /// Whether the node has described the machine since it has started it.
        is_described: bool,
    },
    /// It is among the paused machines.
    Paused,
    /// It has ended, or was lost with its node.
    Ended(End),
}

/// The end of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// Its last node.
    pub node: NodeId,
    /// Time at which the end was first recorded.
    pub at: Tick,
    /// The event that has recorded the end.
    pub cause: Cause,
    /// Time at which the node has confirmed the end, or has left the cluster. Until then, the machine may run behind a partition.
    pub certain_since: Option<Tick>,
}

/// The event that has recorded a machine's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// Its node has seen it end, and the description has the reason.
    Exit,
    /// Its node has restarted without it.
    Restart,
    /// Its node was declared lost.
    Silence,
    /// Its node has left the cluster.
    Departure,
}

/// A change that a node makes to a machine that it has, or that no node has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// The machine.
    pub machine: MachineId,
    /// The machine's epoch as the node knows it; `None` if the log does not list the machine.
    pub from: Option<Epoch>,
    /// Its new place.
    pub to: Target,
    /// Its tenant.
    pub tenant: Tenant,
    /// Its name.
    pub name: Option<Name>,
    /// Its private networks.
    pub networks: BTreeSet<String>,
    /// A new description.
    pub description: Option<Secret>,
}

/// The result of a [`Transfer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The node is about to start the machine, or to connect it to networks.
    Starting,
    /// The node runs the machine.
    Running,
    /// The machine has ended.
    Ended(Cause),
    /// The log no longer lists the machine.
    Forgotten,
}

impl Place {
    /// Returns the node that runs the machine, or may do so behind a partition.
    #[must_use]
    pub fn owner(self) -> Option<NodeId> {
        match self {
            Self::On { node, .. } | Self::Ended(End { node, certain_since: None, .. }) => Some(node),
            Self::Paused | Self::Ended(_) => None,
        }
    }

    /// Returns the machine's end, even if that is not certain.
    #[must_use]
    pub fn end(self) -> Option<End> {
        if let Self::Ended(end) = self { Some(end) } else { None }
    }

    /// Returns whether the machine neither is paused nor may run on any other node than this one.
    #[must_use]
    pub fn is_open_to(self, node: NodeId) -> bool {
        self != Self::Paused && self.owner().is_none_or(|owner| owner == node)
    }
}

impl Owned {
    fn bytes(&self) -> usize {
        /// An estimate for the fields and the indexes.
        const FIXED_BYTES: usize = 256;

        FIXED_BYTES + self.description.as_ref().map_or(0, |description| description.text.expose().len())
    }
}

/// Indexes of [`OwnedMachines`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OwnedIndexes {
    /// The names of the machines that have not ended.
    pub(crate) names: Table<(Tenant, Name), MachineId>,
    /// The networks of the machines that have not ended.
    members: Set<(Tenant, String, MachineId)>,
    by_owner: Set<(NodeId, MachineId)>,
    /// The machines whose end is certain.
    pub(crate) ended: Set<(Tick, MachineId)>,
    pub(crate) bytes: usize,
}

impl OwnedIndexes {
    fn set(&mut self, id: MachineId, machine: &Owned, is_listed: bool) {
        if let Some(owner) = machine.place.owner() {
            self.by_owner.set((owner, id), is_listed);
        }

        match machine.place.end() {
            Some(end) => end.certain_since.into_iter().for_each(|since| self.ended.set((since, id), is_listed)),
            None => self.set_live(id, machine, is_listed),
        }

        self.bytes = if is_listed { self.bytes + machine.bytes() } else { self.bytes - machine.bytes() };
    }

    fn set_live(&mut self, id: MachineId, machine: &Owned, is_listed: bool) {
        for network in &machine.networks {
            self.members.set((machine.tenant.clone(), network.clone(), id), is_listed);
        }

        match machine.name.clone().map(|name| (machine.tenant.clone(), name)) {
            Some(name) if is_listed => self.names.insert(name, id),
            Some(name) => _ = self.names.remove(&name),
            None => {}
        }
    }
}

impl Indexes<MachineId, Arc<Owned>> for OwnedIndexes {
    fn update(&mut self, id: &MachineId, old: Option<&Arc<Owned>>, new: Option<&Arc<Owned>>) {
        old.into_iter().for_each(|old| self.set(*id, old, false));
        new.into_iter().for_each(|new| self.set(*id, new, true));
    }
}

impl OwnedMachines {
    /// Returns the running or paused machine that has a name.
    #[must_use]
    pub fn named(&self, tenant: &Tenant, name: &Name) -> Option<MachineId> {
        self.indexes.names.get(&(tenant.clone(), name.clone())).copied()
    }

    /// Returns the machine of this name that has ended last.
    #[must_use]
    pub fn last_ended(&self, tenant: &Tenant, name: &Name) -> Option<MachineId> {
        let namesakes = self.iter().filter(|(_, machine)| machine.name.as_ref() == Some(name) && machine.tenant == *tenant);
        let ends = namesakes.filter_map(|(id, machine)| Some((machine.place.end()?.at, *id)));
        ends.max().map(|(_, id)| id)
    }

    /// Returns the machines whose [owner](Place::owner) is this node, in the order of their IDs.
    pub fn of_node(&self, node: NodeId) -> impl Iterator<Item = MachineId> {
        let [first, last] = [Uuid::nil(), Uuid::max()].map(|id| (node, MachineId::from_uuid(id)));
        self.indexes.by_owner.range(first..=last).map(|((_, id), ())| *id)
    }

    /// Returns the running and paused members of a private network.
    pub fn members<'a>(&'a self, tenant: &Tenant, network: &str) -> impl Iterator<Item = MachineId> + use<'a> {
        let key = |id| (tenant.clone(), network.to_owned(), MachineId::from_uuid(id));
        self.indexes.members.range(key(Uuid::nil())..=key(Uuid::max())).map(|((_, _, id), ())| *id)
    }

    /// Returns the running and paused members of all private networks, each with the network.
    pub fn memberships(&self) -> impl Iterator<Item = &(Tenant, String, MachineId)> {
        self.indexes.members.keys()
    }
}

impl State {
    /// Returns the node that runs a listed machine, or is pausing or resuming it.
    #[must_use]
    pub fn node_of(&self, machine: MachineId) -> Option<NodeId> {
        match self.owned.get(&machine)?.place {
            Place::On { node, .. } => Some(node),
            Place::Paused => self.taker(self.paused.get(&machine)?),
            Place::Ended(_) => None,
        }
    }

    /// Returns whether a listed machine is on a node, or has ended there. It has then run nowhere else since that node had it.
    #[must_use]
    pub fn is_last_owner(&self, machine: MachineId, node: NodeId) -> bool {
        match self.owned.get(&machine).map(|listed| listed.place) {
            Some(Place::On { node: last, .. } | Place::Ended(End { node: last, .. })) => self.current_id(last) == node,
            Some(Place::Paused) | None => false,
        }
    }

    /// Returns the members of a private network that are on a node, each with that node.
    pub fn running_members<'a>(
        &'a self,
        tenant: &Tenant,
        network: &str,
    ) -> impl Iterator<Item = (MachineId, NodeId)> + use<'a> {
        self.owned.members(tenant, network).filter_map(|member| Some((member, self.node_of(member)?)))
    }

    /// Returns the machines that the destination of a move has taken, and may still give back.
    #[must_use]
    pub fn moving_machines(&self) -> BTreeSet<MachineId> {
        let taken = self.histories.handovers.values().filter(|handover| handover.stage == HandoverStage::Taken);
        taken.filter(|handover| self.has_destination(handover)).map(|handover| handover.machine).collect()
    }
}
