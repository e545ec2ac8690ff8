//! Private networks (decision 109). A network is one of its tenant's records. Membership is stored only with each machine, so
//! members are found by asking all nodes and reading the log's paused machines.
//!
//! The running members of a network are on one node. Whatever starts a member (a fork, a resume, a move or a rollback), or removes
//! a network, takes these steps:
//!
//! ```text
//!  reserve the networks on this node ─▶ survey ─▶ read the log ─▶ start or remove ─▶ release
//! ```
//!
//! Of two such operations on different nodes, at least one sees the other's reservation or machine. If both see reservations, the
//! node with the higher ID gives way.

mod survey;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use api::wire::{CreateNetworkRequest, Network, NetworkJoin, NetworkMember, NetworksAnswer};
use api::{Caller, ErrorCode};
use control::State;
use control::command::{Command, Refusal};
use control::state::format::WITH_KEY_REMOVAL;
use control::state::{Life, RecordChange};
use membership::placing::{check_format, name_of};
use membership::{ClusterError, LocalNode, OperationError};
use node::NodeError;
use node::clock::unix_ms;
use node::guest_network::random_private_address;
use node::registry::Machine;
use node::service::ForkSpec;
use node::settings::Record;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use types::{Digest, FullName, MachineId, Name, NodeId, Secret, Tenant};

pub(crate) use survey::Reservation;
use survey::{Member, Purpose, Survey, Surveyor};
pub use survey::{NetworkRequest, NetworkUses};

/// The start of the keys of networks among a tenant's records.
const KEY_PREFIX: &str = "farfork.network/";
/// Time for which an operation waits for another that has reserved one of its networks, and the interval between its checks.
pub(crate) const CONTENTION_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of a tenant's members on one node and among its paused machines. It is half of the private addresses.
const MEMBERS_MAX: usize = 32_000;
/// Maximum length of a label in a DNS name.
const LABEL_BYTES_MAX: usize = 63;

/// Returns the key of a network among its tenant's records.
#[must_use]
pub fn record_key(network: &str) -> String {
    format!("{KEY_PREFIX}{network}")
}

/// The value of a network's record, as JSON.
#[derive(Serialize, Deserialize)]
struct Stored {
    is_internal: bool,
    created_unix_ms: u64,
}

/// The machines that an operation is about to start.
enum Arrivals {
    New(u64),
    /// A machine that continues, with its address.
    Known(MachineId, Ipv4Addr),
}

impl Arrivals {
    fn of(record: &Record) -> Self {
        record.private_address.map_or(Self::New(1), |address| Self::Known(record.id, address))
    }

    fn machine(&self) -> Option<MachineId> {
        match self {
            Self::New(_) => None,
            Self::Known(id, _) => Some(*id),
        }
    }
}

/// Permission to start members on this node. It must be kept until they are registered.
struct Admission {
    reservation: Reservation,
    addresses: Vec<Ipv4Addr>,
    has_way_out: bool,
}

/// Creates, lists and removes private networks, and keeps their members on one node.
pub struct Networks {
    local: Arc<LocalNode>,
    surveyor: Surveyor,
}

impl Networks {
    /// Creates the service.
    #[must_use]
    pub fn new(local: &Arc<LocalNode>) -> Arc<Self> {
        Arc::new(Self { local: local.clone(), surveyor: Surveyor::new(local) })
    }

    /// Creates a network. Its name may begin with `TENANT/`.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken, a node is too old, or there is no quorum.
    pub async fn create_network(
        &self,
        caller: &Caller,
        given: &str,
        request: CreateNetworkRequest,
    ) -> Result<Network, OperationError> {
        let name = parse_name(caller, given)?;
        if name.name.as_str().split('.').any(|label| label.len() > LABEL_BYTES_MAX) {
            let message = format!("the name of network {name} is too long for DNS");
            return Err(OperationError::new(ErrorCode::BadRequest, message, "use at most 63 characters"));
        }
        check_upgraded(&*self.local.member()?.read().await?)?;

        let stored = Stored { is_internal: request.is_internal, created_unix_ms: unix_ms(std::time::SystemTime::now()) };
        let value = serde_json::to_string(&stored).expect("a network serializes to JSON");
        if !self.change_record(&name, None, Some(value.into())).await? {
            let remedy = "choose another name, or remove that network with `farfork network rm`";
            return Err(OperationError::new(ErrorCode::NameTaken, format!("network {name} already exists"), remedy));
        }
        Ok(view(&name, &stored, Vec::new()))
    }

    /// Lists the caller's networks, with their members.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn list_networks(&self, caller: &Caller) -> Result<NetworksAnswer, OperationError> {
        let request = NetworkRequest { tenant: caller.tenant().cloned(), networks: None };
        let survey = self.surveyor.survey(&request).await?;
        let state = self.local.member()?.read().await?;
        let mut members = survey.members_by_network(survey::paused_members(&state, &request));

        let mut networks = Vec::new();
        for tenant in state.records.bytes.keys().filter(|tenant| caller.sees(tenant)) {
            for (key, value) in state.records.with_prefix(tenant, KEY_PREFIX) {
                // A client may have written any record.
                let (Ok(name), Some(stored)) = (Name::parse(&key[KEY_PREFIX.len()..]), decode(value)) else { continue };
                let name = FullName { tenant: tenant.clone(), name };
                let own = members.remove(&(tenant.clone(), name.name.to_string())).unwrap_or_default();
                networks.push(view(&name, &stored, own));
            }
        }
        Ok(NetworksAnswer { networks, unheard: survey.silent.iter().map(|node| name_of(&state, *node)).collect() })
    }

    /// Removes a network that has no members.
    ///
    /// # Errors
    /// Fails if it is not found or has members, if a node does not respond, or without a quorum.
    pub async fn remove_network(&self, caller: &Caller, given: &str) -> Result<Network, OperationError> {
        let name = parse_name(caller, given)?;
        let request = NetworkRequest { tenant: Some(name.tenant.clone()), networks: Some([name.name.to_string()].into()) };
        let _reservation = self.surveyor.reserve(&request, Purpose::Removal);

        // A machine that is being paused is in the log before it leaves its node, so the log is read last.
        let survey = self.surveyor.survey(&request).await?;
        let state = self.local.member()?.read().await?;
        let (value, stored) = find(&state, &name.tenant, name.name.as_str())?;
        survey.check_complete(&state)?;

        let members = survey.members_by_network(survey::paused_members(&state, &request));
        let count = members.get(&(name.tenant.clone(), name.name.to_string())).map_or(0, Vec::len);
        if count > 0 || survey.nodes_with(Purpose::Start).next().is_some() {
            let message = match count {
                0 => format!("a machine is joining network {name}"),
                1 => format!("network {name} has a member"),
                _ => format!("network {name} has {count} members"),
            };
            let remedy = "remove its machines with `farfork rm`; `farfork network ls` lists them, including paused ones";
            return Err(OperationError::new(ErrorCode::NetworkInUse, message, remedy));
        }

        if !self.change_record(&name, Some(value), None).await? {
            return Err(unknown(&name.tenant, name.name.as_str()));
        }
        Ok(view(&name, &stored, Vec::new()))
    }

    /// Responds to another node's survey.
    #[must_use]
    pub fn serve(&self, request: &NetworkRequest) -> NetworkUses {
        self.surveyor.uses_here(request)
    }

    /// Returns the node on which a member of these networks must run, if others have already chosen one. The result is only a
    /// hint: that node decides. `machine` does not count. Fails if the members' node accepts no new machines.
    pub(crate) async fn home(
        &self,
        tenant: &Tenant,
        joins: &[NetworkJoin],
        machine: Option<MachineId>,
    ) -> Result<Option<NodeId>, OperationError> {
        if joins.is_empty() {
            return Ok(None);
        }
        let request = NetworkRequest::of(tenant, joins);
        if self.surveyor.uses_here(&request).holds(&request, machine) {
            return self.check_home_is_open(self.local.id()).await.map(Some);
        }

        let survey = self.surveyor.survey(&request).await?;
        match survey.running_members(machine).map(|(node, _)| node).min() {
            Some(node) => self.check_home_is_open(node).await.map(Some),
            None => Ok(survey.nodes_with(Purpose::Start).min()),
        }
    }

    async fn check_home_is_open(&self, node: NodeId) -> Result<NodeId, OperationError> {
        let is_closed = |state: &State| state.nodes.get(&node).is_some_and(|node| node.life != Life::Lost && !node.is_open());
        // The node may just have been opened, so a stale state is not enough for a refusal.
        if !is_closed(&self.local.stale_state()) || !is_closed(&*self.local.member()?.read().await?) {
            return Ok(node);
        }

        let name = name_of(&self.local.stale_state(), node);
        let message = format!("the other members of the private network run on node {name}, which is not accepting new work");
        let remedy = "undrain or uncordon it, or pause all members and resume them on another node";
        Err(OperationError::new(ErrorCode::Refused, message, remedy))
    }

    /// Checks that the children of a fork may run on this node, and completes the fork with their addresses, their way out and a
    /// reservation.
    pub(crate) async fn admit_fork(&self, spec: &mut ForkSpec) -> Result<(), OperationError> {
        if spec.settings.networks().is_empty() {
            return Ok(());
        }

        let tenant = self.local.service().tenant_of(spec);
        let arrivals = spec.settings.continued().map_or(Arrivals::New(spec.count), Arrivals::of);
        let admission = Box::pin(self.admit(&tenant, spec.settings.networks(), arrivals)).await?;
        // A machine from a backup may find another network under the same name, and must not gain a way out by that.
        spec.network |= admission.has_way_out && spec.settings.continued().is_none();
        spec.settings.set_private_addresses(admission.addresses);
        spec.settings.reservation = Some(Arc::new(admission.reservation));
        Ok(())
    }

    /// Checks that another machine may take the place of this one, on this node.
    pub(crate) async fn admit_successor(&self, record: &Record) -> Result<Option<Reservation>, OperationError> {
        if record.terms.networks.is_empty() {
            return Ok(None);
        }
        Ok(Some(Box::pin(self.admit(&record.tenant, &record.terms.networks, Arrivals::of(record))).await?.reservation))
    }

    /// Checks that no other machine of this node shares a network with this one, which is about to move.
    pub(crate) fn check_is_alone(&self, machine: &Machine) -> Result<(), OperationError> {
        if machine.terms.networks.is_empty() {
            return Ok(());
        }

        let id = machine.forked.id;
        let request = NetworkRequest::of(&machine.tenant, &machine.terms.networks);
        let uses = self.surveyor.uses_here(&request);
        let Some(network) = uses.running_members(Some(id)).find_map(|member| request.shared_with(member)) else {
            return Ok(());
        };

        let message = format!("machine {id} shares the network {network} with other running machines");
        let remedy = "pause all members; then resume one of them on the other node, and the others will follow it";
        Err(OperationError::new(ErrorCode::NetworkElsewhere, message, remedy))
    }

    async fn admit(&self, tenant: &Tenant, joins: &[NetworkJoin], arrivals: Arrivals) -> Result<Admission, OperationError> {
        let member = self.local.member()?;
        check_upgraded(&member.consensus.stale())?;
        let request = NetworkRequest::of(tenant, joins);
        let reservation = self.surveyor.reserve(&request, Purpose::Start);

        // A member that runs here already keeps all others on this node, and keeps its networks from being removed.
        if !self.surveyor.uses_here(&request).holds(&request, arrivals.machine()) {
            self.wait_for_turn(&request, arrivals.machine()).await?;
        }

        let state = member.read().await?;
        let mut has_way_out = false;
        for join in joins {
            has_way_out |= !find(&state, tenant, &join.name)?.1.is_internal;
        }

        let everything = NetworkRequest { tenant: Some(tenant.clone()), networks: None };
        let mut members = survey::paused_members(&state, &everything);
        members.extend(self.surveyor.uses_here(&everything).members);
        members.retain(|member| Some(member.machine) != arrivals.machine());
        check_distinct(&request, &members, &arrivals)?;

        let addresses = match arrivals {
            Arrivals::New(count) => reservation.choose_addresses(|reserved| unused_addresses(count, &members, reserved))?,
            Arrivals::Known(_, address) => reservation.choose_addresses(|_| Ok(vec![address]))?,
        };
        Ok(Admission { reservation, addresses, has_way_out })
    }

    /// Waits until no other node has members of these networks or may start some, and no node is removing one of them.
    async fn wait_for_turn(&self, request: &NetworkRequest, machine: Option<MachineId>) -> Result<(), OperationError> {
        let own = self.local.id();
        let began = Instant::now();
        loop {
            let survey = self.surveyor.survey(request).await?;
            let state = self.local.stale_state();
            check_no_members_elsewhere(&survey, &state, request, own, machine)?;
            survey.check_complete(&state)?;

            let rival = survey.nodes_with(Purpose::Start).filter(|node| *node != own).min();
            if rival.is_none() && survey.nodes_with(Purpose::Removal).next().is_none() {
                return Ok(());
            }
            if let Some(node) = rival.filter(|node| *node < own) {
                let message = format!("node {} is starting a member of the same private network", name_of(&state, node));
                return Err(OperationError::new(ErrorCode::NetworkElsewhere, message, ELSEWHERE_REMEDY));
            }
            if began.elapsed() > CONTENTION_TIMEOUT {
                let message = "another request is still changing the members of the same private network";
                return Err(OperationError::new(ErrorCode::Busy, message, "retry when it has finished"));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Replaces a network's record. Returns `false` if it does not have the value `old`.
    async fn change_record(&self, name: &FullName, old: Option<&Secret>, new: Option<Secret>) -> Result<bool, OperationError> {
        let old = old.map(|value| Digest::of(value.expose().as_bytes()));
        let change = RecordChange { key: record_key(name.name.as_str()), old, new };
        match self.local.member()?.propose(None, Command::Records(name.tenant.clone(), vec![change])).await {
            Err(ClusterError::Refused(Refusal::RecordChanged)) => Ok(false),
            outcome => Ok(outcome.map(|_| true)?),
        }
    }
}

const ELSEWHERE_REMEDY: &str =
    "connected machines run on one node: omit --on, or pause the members of one network and resume them beside the others";

fn check_no_members_elsewhere(
    survey: &Survey,
    state: &State,
    request: &NetworkRequest,
    own: NodeId,
    machine: Option<MachineId>,
) -> Result<(), OperationError> {
    for (node, member) in survey.running_members(machine).filter(|(node, _)| *node != own) {
        if let Some(network) = request.shared_with(member) {
            let message = format!("the members of network {network} run on node {}", name_of(state, node));
            return Err(OperationError::new(ErrorCode::NetworkElsewhere, message, ELSEWHERE_REMEDY));
        }
    }
    Ok(())
}

/// Checks that the arriving machines, and all that they can reach, have different addresses. Addresses are random, and unique on
/// the node that has chosen them, so only machines from different nodes can fail this.
fn check_distinct(request: &NetworkRequest, members: &[Member], arrivals: &Arrivals) -> Result<(), OperationError> {
    let mut owners = std::collections::BTreeMap::new();
    if let Arrivals::Known(id, address) = arrivals {
        owners.insert(*address, *id);
    }

    for member in members.iter().filter(|member| member.is_running && request.shared_with(member).is_some()) {
        if let Some(other) = owners.insert(member.address, member.machine).filter(|other| *other != member.machine) {
            let message = format!("machines {other} and {} have the same private address {}", member.machine, member.address);
            return Err(OperationError::new(ErrorCode::Refused, message, "replace one of them with a new fork"));
        }
    }
    Ok(())
}

fn unused_addresses(count: u64, members: &[Member], reserved: &BTreeSet<Ipv4Addr>) -> Result<Vec<Ipv4Addr>, OperationError> {
    let mut used: BTreeSet<Ipv4Addr> = members.iter().map(|member| member.address).chain(reserved.iter().copied()).collect();
    let Some(count) = usize::try_from(count).ok().filter(|count| used.len() + count <= MEMBERS_MAX) else {
        let message = format!("a tenant can have at most {MEMBERS_MAX} members of private networks on one node or paused");
        return Err(OperationError::new(ErrorCode::Exhausted, message, "remove other members"));
    };
    Ok(std::iter::repeat_with(random_private_address).filter(|address| used.insert(*address)).take(count).collect())
}

/// Removes the tenant from the names of the networks that a machine of `tenant` is to join.
pub(crate) fn unqualify(tenant: &Tenant, joins: &mut [NetworkJoin]) -> Result<(), OperationError> {
    for join in joins {
        let name = FullName::parse_of(&join.name, tenant).map_err(NodeError::from)?;
        if name.tenant != *tenant {
            let message = format!("no network {} in the machine's tenant {tenant}", join.name);
            return Err(OperationError::new(
                ErrorCode::UnknownNetwork,
                message,
                "machines join only networks of their own tenant",
            ));
        }
        join.name = name.name.to_string();
    }
    Ok(())
}

fn parse_name(caller: &Caller, given: &str) -> Result<FullName, OperationError> {
    let name = FullName::parse_of(given, &caller.tenant().cloned().unwrap_or_default()).map_err(NodeError::from)?;
    caller.tenant_for(Some(name.tenant.as_str()))?;
    Ok(name)
}

/// Older nodes cannot read the records of paused members.
fn check_upgraded(state: &State) -> Result<(), ClusterError> {
    check_format(state, WITH_KEY_REMOVAL, "private networks")
}

fn find<'a>(state: &'a State, tenant: &Tenant, name: &str) -> Result<(&'a Secret, Stored), OperationError> {
    let value = state.records.values.get(&(tenant.clone(), record_key(name)));
    value.and_then(|value| Some((&**value, decode(value)?))).ok_or_else(|| unknown(tenant, name))
}

fn decode(value: &Secret) -> Option<Stored> {
    serde_json::from_str(value.expose()).ok()
}

fn unknown(tenant: &Tenant, name: &str) -> OperationError {
    let shown =
        Name::parse(name).map_or_else(|_| name.to_owned(), |name| FullName { tenant: tenant.clone(), name }.to_string());
    let remedy = "`farfork network ls` lists networks, and `farfork network create` creates one";
    OperationError::new(ErrorCode::UnknownNetwork, format!("no network {shown}"), remedy)
}

fn view(name: &FullName, stored: &Stored, members: Vec<NetworkMember>) -> Network {
    Network {
        name: name.name.to_string(),
        tenant: name.tenant.to_string(),
        is_internal: stored.is_internal,
        created_unix_ms: stored.created_unix_ms,
        members,
    }
}
