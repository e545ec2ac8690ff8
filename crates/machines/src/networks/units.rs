//! Finds and holds groups: the running machines that private networks connect, directly or through one another (decision 112).
//!
//! ```text
//!  lock the members ─▶ reserve their networks ─▶ wait for machines that are joining ─▶ check that the members are the same
//! ```
//!
//! A machine that joins takes its own lock before its reservation, and has no reservation while it waits for a held group. So the
//! two never wait for each other.

use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;

use api::wire::GroupMember;
use api::{Caller, ErrorCode, NetworkName};
use membership::OperationError;
use node::MachineGuard;
use node::registry::Machine;
use tokio::time::Instant;
use types::{MachineId, NodeId};

use super::survey::{self, Member, NetworkRequest, Purpose, Reservation};
use super::{HOLD_POLL_INTERVAL, HOLD_TIMEOUT, Networks, contended, find, parse_any_name};

/// Maximum number of members of a group that is copied, paused or moved.
pub(crate) const GROUP_MAX: usize = 256;

/// The machines of this node that an operation treats as one.
#[derive(Clone, Debug, derive_more::Display)]
pub(crate) enum Unit {
    /// A machine, without any others that it is connected to.
    #[display("machine {_0}")]
    Machine(MachineId),
    /// The group of a network.
    #[display("the group of network {_0}")]
    Group(NetworkName),
}

/// Keeps other operations from changing a unit's machines, and other machines from joining them.
pub(crate) struct Held {
    /// The locks of the machines, in the order of their IDs. There is at least one.
    pub(crate) guards: Vec<MachineGuard>,
    _reservation: Option<Reservation>,
}

/// Members by their networks.
struct Graph<'a>(BTreeMap<NetworkName, Vec<&'a Member>>);

impl<'a> Graph<'a> {
    fn of(members: impl IntoIterator<Item = &'a Member>) -> Self {
        let mut networks: BTreeMap<NetworkName, Vec<&Member>> = BTreeMap::new();
        for member in members {
            for network in member.network_names() {
                networks.entry(network).or_default().push(member);
            }
        }
        Self(networks)
    }

    /// Returns the members of some networks, and all that are connected to them.
    fn connected_to(&self, networks: &[NetworkName]) -> BTreeMap<MachineId, &'a Member> {
        let mut found = BTreeMap::new();
        let mut visited = BTreeSet::from_iter(networks.iter().cloned());
        let mut pending = networks.to_vec();
        while let Some(network) = pending.pop() {
            for member in self.0.get(&network).into_iter().flatten() {
                found.insert(member.machine, *member);
                pending.extend(member.network_names().filter(|other| visited.insert(other.clone())));
            }
        }
        found
    }
}

impl Networks {
    /// Returns the other node that runs the members of a network, or `None` if this node handles requests for its group.
    ///
    /// # Errors
    /// Fails if the name is invalid, or outside a cluster.
    pub async fn node_of_group(&self, caller: &Caller, given: &str) -> Result<Option<NodeId>, OperationError> {
        let network = parse_any_name(caller, given)?;
        if self.runs_here(&network) {
            return Ok(None);
        }

        let survey = self.surveyor.survey(&NetworkRequest::of_network(&network)).await?;
        let node = survey.running_members(&[]).map(|(node, _)| node).next();
        Ok(node.filter(|node| *node != self.local.id()))
    }

    /// Returns a caller's network, if its members run on this node. Otherwise the error says where they are.
    pub(crate) async fn group_here(&self, caller: &Caller, given: &str) -> Result<NetworkName, OperationError> {
        let network = parse_any_name(caller, given)?;
        if self.runs_here(&network) {
            return Ok(network);
        }

        if !self.running_group(&network).await?.is_empty() {
            return Err(members_gone(&network));
        }
        let remedy = "resume them with `farfork network resume` or `farfork resume`; `farfork network ls` lists them";
        Err(OperationError::new(ErrorCode::NotReady, format!("network {network} has no running members"), remedy))
    }

    fn runs_here(&self, network: &NetworkName) -> bool {
        let is_member = |machine: &Machine| {
            machine.tenant == network.tenant && machine.terms.networks.iter().any(|join| join.name == network.name)
        };
        self.local.service().machines().members().iter().any(is_member)
    }

    /// Returns the running machines that a network connects, on whichever node. Fails if the network does not exist.
    pub(crate) async fn running_group(&self, network: &NetworkName) -> Result<Vec<GroupMember>, OperationError> {
        let survey = self.surveyor.survey(&NetworkRequest::of_tenant(&network.tenant)).await?;
        let running = Vec::from_iter(survey.running_members(&[]));
        let group = Graph::of(running.iter().map(|(_, member)| *member)).connected_to(from_ref(network));
        if group.is_empty() {
            survey.check_complete(&self.local.stale_state())?;
            self.check_exists(network).await?;
        }

        let nodes = BTreeMap::from_iter(running.iter().map(|(node, member)| (member.machine, *node)));
        Ok(group.values().map(|member| member.view(nodes.get(&member.machine).copied())).collect())
    }

    /// Checks that a network without running members has a record or paused members.
    pub(crate) async fn check_exists(&self, network: &NetworkName) -> Result<(), OperationError> {
        let state = self.local.member()?.read().await?;
        if survey::paused_members(&state, &NetworkRequest::of_network(network)).is_empty() {
            find(&state, network)?;
        }
        Ok(())
    }

    /// Returns the running and paused machines that some networks of one tenant connect, and all their networks.
    pub(crate) async fn connected_members(
        &self,
        networks: Vec<NetworkName>,
    ) -> Result<(Vec<GroupMember>, Vec<NetworkName>), OperationError> {
        let request = NetworkRequest::of_tenant(&networks[0].tenant);
        let survey = self.surveyor.survey(&request).await?;
        let state = self.local.member()?.read().await?;
        survey.check_complete(&state)?;

        let paused = survey::paused_members(&state, &request);
        let all = survey.with_paused(&paused);
        let connected = Graph::of(all.iter().map(|(_, member)| *member)).connected_to(&networks);
        let members = all.iter().filter(|(_, member)| connected.contains_key(&member.machine));
        let members = members.map(|(node, member)| member.view(*node)).collect();

        let names = BTreeSet::from_iter(connected.values().flat_map(|member| member.network_names()).chain(networks));
        Ok((members, names.into_iter().collect()))
    }

    /// Returns one machine of each paused group that has a member on a network.
    pub(crate) async fn paused_groups(&self, network: &NetworkName) -> Result<Vec<MachineId>, OperationError> {
        let state = self.local.member()?.read().await?;
        let members = survey::paused_members(&state, &NetworkRequest::of_network(network));
        let groups: BTreeMap<_, _> = members.iter().filter_map(|member| Some((member.paused_with?, member.machine))).collect();
        Ok(groups.into_values().collect())
    }

    /// Returns the units of these machines of this node, each with all its machines, in the order of their first ones.
    pub(crate) fn units(&self, ids: &[MachineId]) -> Vec<(Unit, Vec<MachineId>)> {
        let members = self.surveyor.running_here();
        let graph = Graph::of(&members);
        let networks: BTreeMap<MachineId, NetworkName> =
            members.iter().filter_map(|member| Some((member.machine, member.network_names().next()?))).collect();

        let mut units = Vec::new();
        let mut covered = BTreeSet::new();
        for id in ids {
            if covered.contains(id) {
                continue;
            }
            let group =
                networks.get(id).map(|network| (network, Vec::from_iter(graph.connected_to(from_ref(network)).into_keys())));
            let (unit, machines) = match group {
                Some((network, machines)) if machines.len() > 1 => (Unit::Group(network.clone()), machines),
                _ => (Unit::Machine(*id), vec![*id]),
            };
            covered.extend(machines.iter().copied());
            units.push((unit, machines));
        }
        units
    }

    /// Returns the present machines of a unit: at least one. Their entries keep their ports open.
    pub(crate) fn machines_of(&self, unit: &Unit) -> Result<Vec<Machine>, OperationError> {
        let ids = match unit {
            Unit::Machine(id) => vec![*id],
            Unit::Group(network) => self.members_here(network)?.0,
        };
        Ok(ids.into_iter().map(|id| self.local.machine(id)).collect::<Result<_, _>>()?)
    }

    /// Checks that no other machine of this node shares a network with a unit that is about to move.
    pub(crate) fn check_is_alone(&self, unit: &Unit) -> Result<(), OperationError> {
        let Unit::Machine(id) = *unit else { return Ok(()) };
        let machine = self.local.machine(id)?;
        if machine.terms.networks.is_empty() {
            return Ok(());
        }

        let request = NetworkRequest::of(&machine.tenant, &machine.terms.networks);
        let members = self.surveyor.running_here();
        let mut others = members.iter().filter(|member| member.machine != id);
        let Some(network) = others.find_map(|member| request.shared_with(member)) else { return Ok(()) };

        let message = format!("machine {id} shares the network {network} with other running machines");
        let network = NetworkName { tenant: machine.tenant, name: network.to_owned() };
        let remedy = format!("move them together with `farfork network move {network}`");
        Err(OperationError::new(ErrorCode::NetworkElsewhere, message, remedy))
    }

    /// Waits until no other operation changes a unit.
    pub(crate) async fn hold(&self, unit: &Unit) -> Result<Held, OperationError> {
        let network = match unit {
            Unit::Machine(id) => return Ok(Held { guards: vec![self.local.lock_machine(*id).await], _reservation: None }),
            Unit::Group(network) => network,
        };

        let began = Instant::now();
        while began.elapsed() < HOLD_TIMEOUT {
            let (ids, request) = self.members_here(network)?;
            let guards = self.local.lock_machines(&ids).await;
            let reservation = self.surveyor.reserve(&request, Purpose::Hold);

            while self.surveyor.is_reserved(&request, Purpose::Start) {
                if began.elapsed() > HOLD_TIMEOUT {
                    return Err(contended());
                }
                tokio::time::sleep(HOLD_POLL_INTERVAL).await;
            }

            let (current_ids, current) = self.members_here(network)?;
            if current_ids == ids && current.networks == request.networks {
                return Ok(Held { guards, _reservation: Some(reservation) });
            }
        }
        Err(contended())
    }

    /// Returns the machines of a network's group in the order of their IDs, and all their networks.
    fn members_here(&self, network: &NetworkName) -> Result<(Vec<MachineId>, NetworkRequest), OperationError> {
        let members = self.surveyor.running_here();
        let group = Graph::of(&members).connected_to(from_ref(network));
        if group.is_empty() {
            return Err(members_gone(network));
        }
        if group.len() > GROUP_MAX {
            let message = format!("network {network} connects {} machines, and a group can have {GROUP_MAX}", group.len());
            return Err(OperationError::new(ErrorCode::Refused, message, "pause, disconnect or kill some of them"));
        }

        let request = NetworkRequest::of(&network.tenant, group.values().flat_map(|member| &member.networks));
        Ok((group.into_keys().collect(), request))
    }
}

fn members_gone(network: &NetworkName) -> OperationError {
    let message = format!("the members of network {network} have been moved, paused or killed meanwhile");
    OperationError::new(ErrorCode::Busy, message, "repeat the request")
}
