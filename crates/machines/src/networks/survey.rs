//! Gets the members of private networks from the nodes on which the log has them, and keeps this node's reservations.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use api::wire::{GroupMember, NetworkJoin, NetworkMember};
use api::{ErrorCode, NetworkName};
use control::State;
use membership::peers::{Call, Message};
use membership::placing::name_of;
use membership::{LocalNode, OperationError};
use node::settings::Record;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use storage::paused::record_of;
use storage::saved::SavedMachine;
use types::{MachineId, NodeId, Tenant};
use uuid::Uuid;

use crate::owners::Owners;

/// Timeout for a node to respond to a survey.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Asks a node for the uses of some networks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NetworkRequest {
    /// `None` for all tenants.
    pub(super) tenant: Option<Tenant>,
    /// `None` for all networks.
    pub(super) networks: Option<BTreeSet<String>>,
}

impl Message for NetworkRequest {
    const PATH: &'static str = "/v1/between/networks";
    type Response = NetworkUses;
}

impl NetworkRequest {
    pub(super) fn of<'a>(tenant: &Tenant, joins: impl IntoIterator<Item = &'a NetworkJoin>) -> Self {
        Self { tenant: Some(tenant.clone()), networks: Some(joins.into_iter().map(|join| join.name.clone()).collect()) }
    }

    pub(super) fn of_network(network: &NetworkName) -> Self {
        Self { tenant: Some(network.tenant.clone()), networks: Some([network.name.clone()].into()) }
    }

    pub(super) fn of_tenant(tenant: &Tenant) -> Self {
        Self { tenant: Some(tenant.clone()), networks: None }
    }

    /// Whether the request asks for a machine. That for all networks includes the machines that have only an address.
    fn selects(&self, member: &Member) -> bool {
        match &self.networks {
            Some(_) => self.shared_with(member).is_some(),
            None => self.tenant.as_ref().is_none_or(|tenant| *tenant == member.tenant),
        }
    }

    /// Returns one of the requested networks that a machine is on.
    pub(super) fn shared_with<'a>(&self, member: &'a Member) -> Option<&'a str> {
        member.networks.iter().map(|join| join.name.as_str()).find(|name| self.includes(&member.tenant, name))
    }

    fn includes(&self, tenant: &Tenant, network: &str) -> bool {
        self.tenant.as_ref().is_none_or(|own| own == tenant) && self.networks.as_ref().is_none_or(|own| own.contains(network))
    }

    fn overlaps(&self, other: &Self) -> bool {
        other.tenant.iter().any(|tenant| other.networks.iter().flatten().any(|network| self.includes(tenant, network)))
    }
}

/// The uses of the requested networks on one node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct NetworkUses {
    pub(super) members: Vec<Member>,
}

impl NetworkUses {
    pub(super) fn running_members<'a>(&'a self, except: &'a [MachineId]) -> impl Iterator<Item = &'a Member> {
        self.members.iter().filter(move |member| member.is_running && !except.contains(&member.machine))
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) machine: MachineId,
    pub(super) tenant: Tenant,
    name: Option<String>,
    service: String,
    pub(super) networks: Vec<NetworkJoin>,
    pub(super) address: Ipv4Addr,
    pub(super) is_running: bool,
    /// The value that the machine shares with the others of its paused group.
    pub(super) paused_with: Option<Uuid>,
}

impl Member {
    /// Returns a machine that is not running, if it has a private address.
    fn of(record: Record) -> Option<Self> {
        Some(Self {
            machine: record.id,
            address: record.private_address?,
            service: record.namesake().service(&record.terms),
            tenant: record.tenant,
            name: record.name.as_ref().map(ToString::to_string),
            networks: record.terms.networks,
            is_running: false,
            paused_with: record.paused_with,
        })
    }

    /// Returns the networks that the machine is on.
    pub(super) fn network_names(&self) -> impl Iterator<Item = NetworkName> {
        self.networks.iter().map(|join| NetworkName { tenant: self.tenant.clone(), name: join.name.clone() })
    }

    pub(super) fn view(&self, node: Option<NodeId>) -> GroupMember {
        GroupMember { service: self.service.clone(), machine: self.machine, node, address: self.address }
    }
}

/// The reason for a reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Start,
    /// An operation on a whole group, which no machine may join meanwhile.
    Hold,
}

struct Reserved {
    networks: NetworkRequest,
    purpose: Purpose,
    addresses: Vec<Ipv4Addr>,
}

type Reservations = Arc<Mutex<BTreeMap<Uuid, Reserved>>>;

/// Shows the other operations of this node that one uses some networks, until it is dropped.
pub(crate) struct Reservation {
    id: Uuid,
    all: Reservations,
}

impl Reservation {
    /// Reserves the addresses that `choose` returns. It is given those of the other reservations.
    pub(super) fn choose_addresses(
        &self,
        choose: impl FnOnce(&BTreeSet<Ipv4Addr>) -> Result<Vec<Ipv4Addr>, OperationError>,
    ) -> Result<Vec<Ipv4Addr>, OperationError> {
        let mut all = self.all.lock();
        let addresses = choose(&all.values().flat_map(|other| &other.addresses).copied().collect())?;
        all.get_mut(&self.id).expect("a reservation stays until it is dropped").addresses.clone_from(&addresses);
        Ok(addresses)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.all.lock().remove(&self.id);
    }
}

/// The responses of the nodes that have members, and of this one.
pub(super) struct Survey {
    /// The state after those nodes have reported their members.
    pub(super) state: Arc<State>,
    uses: BTreeMap<NodeId, NetworkUses>,
    pub(super) silent: Vec<NodeId>,
}

impl Survey {
    pub(super) fn running_members<'a>(&'a self, except: &'a [MachineId]) -> impl Iterator<Item = (NodeId, &'a Member)> {
        self.uses.iter().flat_map(move |(node, uses)| uses.running_members(except).map(|member| (*node, member)))
    }

    /// Returns all members with their nodes, oldest first. A machine that is being moved, paused or resumed appears once.
    pub(super) fn with_paused<'a>(&'a self, paused: &'a [Member]) -> Vec<(Option<NodeId>, &'a Member)> {
        let mut machines: BTreeMap<MachineId, (Option<NodeId>, &Member)> =
            paused.iter().map(|member| (member.machine, (None, member))).collect();
        for (node, uses) in &self.uses {
            machines.extend(uses.members.iter().map(|member| (member.machine, (member.is_running.then_some(*node), member))));
        }
        machines.into_values().collect()
    }

    /// Returns the members of each network, oldest first.
    pub(super) fn members_by_network(&self, paused: &[Member]) -> BTreeMap<NetworkName, Vec<NetworkMember>> {
        let mut networks: BTreeMap<NetworkName, Vec<NetworkMember>> = BTreeMap::new();
        for (node, member) in self.with_paused(paused) {
            for NetworkJoin { name, aliases } in &member.networks {
                let view = NetworkMember {
                    machine: member.machine,
                    name: member.name.clone(),
                    service: member.service.clone(),
                    aliases: aliases.clone(),
                    address: member.address,
                    node,
                };
                networks.entry(NetworkName { tenant: member.tenant.clone(), name: name.clone() }).or_default().push(view);
            }
        }
        networks
    }

    /// Checks that all nodes with members have responded.
    pub(super) fn check_complete(&self, state: &State) -> Result<(), OperationError> {
        let Some(node) = self.silent.first() else { return Ok(()) };
        let message =
            format!("cannot find the members of the private network: node {} does not respond", name_of(state, *node));
        Err(OperationError::new(ErrorCode::Unreachable, message, "retry once the node is back or has been declared lost"))
    }
}

/// Keeps this node's reservations, and surveys the others.
pub(super) struct Surveyor {
    local: Arc<LocalNode>,
    owners: Arc<Owners>,
    reservations: Reservations,
}

impl Surveyor {
    pub(super) fn new(local: &Arc<LocalNode>, owners: &Arc<Owners>) -> Self {
        Self { local: local.clone(), owners: owners.clone(), reservations: Arc::default() }
    }

    pub(super) fn reserve(&self, networks: &NetworkRequest, purpose: Purpose) -> Reservation {
        let id = Uuid::now_v7();
        self.reservations.lock().insert(id, Reserved { networks: networks.clone(), purpose, addresses: Vec::new() });
        Reservation { id, all: Arc::clone(&self.reservations) }
    }

    /// Returns whether this node has a reservation of one of these networks, for this purpose.
    pub(super) fn is_reserved(&self, networks: &NetworkRequest, purpose: Purpose) -> bool {
        self.reservations.lock().values().any(|of| of.purpose == purpose && networks.overlaps(&of.networks))
    }

    /// Returns the members of this node, after it has reported those that have ended.
    pub(super) async fn respond(&self, request: &NetworkRequest) -> NetworkUses {
        self.owners.report_members().await;
        self.uses_here(request)
    }

    pub(super) fn uses_here(&self, request: &NetworkRequest) -> NetworkUses {
        let mut members = self.running_here();
        members.extend(SavedMachine::unrecorded(&self.local).into_iter().filter_map(|saved| Member::of(saved.record)));

        members.retain(|member| request.selects(member));
        NetworkUses { members }
    }

    /// Returns the members of all tenants that run on this node.
    pub(super) fn running_here(&self) -> Vec<Member> {
        let members = self.local.service().machines().members().into_iter().filter_map(|machine| Member::of(machine.record()));
        members.map(|member| Member { is_running: true, ..member }).collect()
    }

    pub(super) async fn survey(&self, request: &NetworkRequest) -> Result<Survey, OperationError> {
        let member = self.local.member()?;
        let call = &Call::of(request);
        let ask = |node: NodeId| async move { (node, member.call(node, call, member.timing.stretch(TIMEOUT)).await) };

        let mut uses = BTreeMap::from([(member.node(), self.respond(request).await)]);
        let mut silent = Vec::new();

        // Members may arrive on further nodes during the survey.
        loop {
            let state = member.read_or_stale().await;
            let members = state.owned.memberships().filter(|(tenant, network, _)| request.includes(tenant, network));
            let mut nodes = BTreeSet::from_iter(members.filter_map(|(_, _, machine)| state.node_of(*machine)));
            nodes.retain(|node| !uses.contains_key(node) && !silent.contains(node));
            if nodes.is_empty() {
                return Ok(Survey { state, uses, silent });
            }

            for (node, response) in futures_util::future::join_all(nodes.into_iter().map(ask)).await {
                match response {
                    Ok(there) => drop(uses.insert(node, there)),
                    Err(_) if member.has_stopped_empty(node) => drop(uses.insert(node, NetworkUses::default())),
                    Err(_) => silent.push(node),
                }
            }
        }
    }
}

/// Returns the paused members of the requested networks.
pub(super) fn paused_members(state: &State, request: &NetworkRequest) -> Vec<Member> {
    // Only the records that have the field are parsed.
    let likely = state.paused.values().filter(|paused| {
        request.tenant.as_ref().is_none_or(|tenant| *tenant == paused.image.tenant)
            && paused.record.expose().contains("\"private_address\"")
    });
    let members = likely.filter_map(|paused| Member::of(record_of(paused).ok()?));
    members.filter(|member| request.selects(member)).collect()
}
