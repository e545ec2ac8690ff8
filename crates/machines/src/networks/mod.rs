//! Private networks (decision 109). A network is one of its tenant's records, and the log lists its members with the
//! [owned machines](crate::owners). The log keeps the running members of a network on one node, and a network that has members.
//! That node keeps their addresses distinct.
//!
//! ```text
//!  reserve the networks on this node ─▶ claim the machines ─▶ read the log ─▶ choose addresses ─▶ start ─▶ release
//! ```
//!
//! The networks of a group's copy have no records, and exist as long as they have members.

mod survey;
mod units;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use api::network_name::original_of;
use api::wire::{CreateNetworkRequest, Network, NetworkJoin, NetworkMember, NetworksAnswer};
use api::{Caller, ErrorCode, NetworkName};
use control::State;
use control::command::{Command, Refusal};
use control::state::{Life, NETWORK_KEY_PREFIX, RecordChange, Target};
use membership::forward::lost_others;
use membership::placing::name_of;
use membership::{ClusterError, LocalNode, OperationError};
use node::guest_network::random_private_address;
use node::service::ForkSpec;
use node::settings::Record;
use node::unix_ms;
use node::{MachineGuard, NodeError};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use types::{Digest, MachineId, Name, NodeId, Secret, Tenant};

pub(crate) use survey::Reservation;
use survey::{Member, Purpose, Surveyor};
pub use survey::{NetworkRequest, NetworkUses};
pub(crate) use units::{GROUP_MAX, Unit};

use crate::owners::{Claim, Owners};

/// Time for which an operation waits for another that brings its networks to a node, and the interval between its checks.
pub(crate) const CONTENTION_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time for which a machine waits to join a group while that is being copied, paused or moved, and the interval between its
/// checks. An operation on a group waits as long for the machines that are joining it.
const HOLD_TIMEOUT: Duration = Duration::from_secs(60);
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of a tenant's members on one node and among its paused machines. It is half of the private addresses.
const MEMBERS_MAX: usize = 32_000;
/// Maximum length of a label in a DNS name.
const LABEL_BYTES_MAX: usize = 63;

/// Returns the key of a network among its tenant's records.
#[must_use]
pub fn record_key(network: &str) -> String {
    format!("{NETWORK_KEY_PREFIX}{network}")
}

/// The value of a network's record, as JSON.
#[derive(Serialize, Deserialize)]
struct Stored {
    is_internal: bool,
    created_unix_ms: u64,
}

/// The machines that an operation is about to put on networks.
enum Arrivals<'a> {
    /// This many machines that have no address yet.
    New(u64),
    /// A running machine that has an address.
    Joining(MachineId, Ipv4Addr),
    /// Machines that continue on the networks of their records.
    Continuing(&'a [Record]),
}

impl Arrivals<'_> {
    fn machines(&self) -> Vec<MachineId> {
        match self {
            Self::New(_) => Vec::new(),
            Self::Joining(id, _) => vec![*id],
            Self::Continuing(records) => records.iter().map(|record| record.id).collect(),
        }
    }
}

/// The result of the checks for arriving members.
struct Admission {
    addresses: Vec<Ipv4Addr>,
    has_way_out: bool,
}

/// Creates, lists and removes private networks, and keeps their members on one node.
pub struct Networks {
    local: Arc<LocalNode>,
    pub(crate) owners: Arc<Owners>,
    surveyor: Surveyor,
}

impl Networks {
    /// Creates the service.
    #[must_use]
    pub fn new(local: &Arc<LocalNode>, owners: &Arc<Owners>) -> Arc<Self> {
        Arc::new(Self { local: local.clone(), owners: owners.clone(), surveyor: Surveyor::new(local, owners) })
    }

    /// Creates a network. Its name may begin with `TENANT/`.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken, or there is no quorum.
    pub async fn create_network(
        &self,
        caller: &Caller,
        given: &str,
        request: CreateNetworkRequest,
    ) -> Result<Network, OperationError> {
        let name = parse_name(caller, given)?;
        Name::parse(&name.name).map_err(NodeError::from)?;
        if name.name.split('.').any(|label| label.len() > LABEL_BYTES_MAX) {
            let message = format!("the name of network {name} is too long for DNS");
            return Err(OperationError::new(ErrorCode::BadRequest, message, "use at most 63 characters"));
        }
        // Without a quorum, this fails with the certainty that nothing has changed.
        self.local.member()?.read().await?;

        let stored = Stored { is_internal: request.is_internal, created_unix_ms: unix_ms(std::time::SystemTime::now()) };
        let value = serde_json::to_string(&stored).expect("a network serializes to JSON");
        if !change_record(&self.local, &name.tenant, record_key(&name.name), None, Some(value.into())).await? {
            let remedy = "choose another name, or remove that network with `farfork network rm`";
            return Err(OperationError::new(ErrorCode::NameTaken, format!("network {name} already exists"), remedy));
        }
        Ok(view(&name, &stored, Vec::new()))
    }

    /// Lists the caller's networks and their copies, with their members.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn list_networks(&self, caller: &Caller) -> Result<NetworksAnswer, OperationError> {
        let request = NetworkRequest { tenant: caller.tenant().cloned(), networks: None };
        let survey = self.surveyor.survey(&request).await?;
        let state = self.local.member()?.read().await?;
        let mut members = survey.members_by_network(&survey::paused_members(&state, &request));

        let mut networks = BTreeMap::new();
        for tenant in state.records.bytes.keys().filter(|tenant| caller.sees(tenant)) {
            for (key, value) in state.records.with_prefix(tenant, NETWORK_KEY_PREFIX) {
                // A client may have written any record.
                let (Ok(name), Some(stored)) = (Name::parse(&key[NETWORK_KEY_PREFIX.len()..]), decode(value)) else { continue };
                let name = NetworkName { tenant: tenant.clone(), name: name.into() };
                let network = view(&name, &stored, members.remove(&name).unwrap_or_default());
                networks.insert(name, network);
            }
        }
        for (name, own) in members.into_iter().filter(|(name, _)| original_of(&name.name).is_some()) {
            let stored = Stored { is_internal: is_copy_internal(&state, &name), created_unix_ms: oldest_unix_ms(&own) };
            let network = view(&name, &stored, own);
            networks.insert(name, network);
        }

        let unheard = survey.silent.iter().map(|node| name_of(&state, *node)).collect();
        let lost = lost_others(self.local.member()?).into_iter().map(|node| name_of(&state, node)).collect();
        Ok(NetworksAnswer { networks: networks.into_values().collect(), unheard, lost })
    }

    /// Removes a network that has no members.
    ///
    /// # Errors
    /// Fails if it is not found or has members, if a node does not respond, or without a quorum.
    pub async fn remove_network(&self, caller: &Caller, given: &str) -> Result<Network, OperationError> {
        let name = parse_name(caller, given)?;
        let request = NetworkRequest::of_network(&name);

        // A machine that is being paused is in the log before it leaves its node, so the log is read last.
        let survey = self.surveyor.survey(&request).await?;
        let state = self.local.member()?.read().await?;
        let count = survey.with_paused(&survey::paused_members(&state, &request)).len();
        if count > 0 && original_of(&name.name).is_some() {
            let message = format!("network {name} is a copy, which exists as long as it has members");
            return Err(OperationError::new(ErrorCode::NetworkInUse, message, "remove them with `farfork network kill`"));
        }
        let (value, stored) = find(&state, &name)?;
        survey.check_complete(&state)?;

        if count > 0 {
            let message = match count {
                1 => format!("network {name} has a member"),
                _ => format!("network {name} has {count} members"),
            };
            let remedy = "remove its machines with `farfork rm`; `farfork network ls` lists them, including paused ones";
            return Err(OperationError::new(ErrorCode::NetworkInUse, message, remedy));
        }

        if !change_record(&self.local, &name.tenant, record_key(&name.name), Some(value), None).await? {
            return Err(unknown(&name));
        }
        Ok(view(&name, &stored, Vec::new()))
    }

    /// Responds to another node's survey.
    pub async fn serve(&self, request: &NetworkRequest) -> NetworkUses {
        self.surveyor.respond(request).await
    }

    /// Returns the node on which a member of these networks must run, if others have already chosen one. The result is only a
    /// hint: the log decides. `machines` do not count. Fails if the members' node accepts no new machines.
    pub(crate) async fn home(
        &self,
        tenant: &Tenant,
        joins: &[NetworkJoin],
        machines: &[MachineId],
    ) -> Result<Option<NodeId>, OperationError> {
        if joins.is_empty() {
            return Ok(None);
        }
        let request = NetworkRequest::of(tenant, joins);
        let began = Instant::now();
        let members = loop {
            let state = self.surveyor.survey(&request).await?.state;
            let mut members = Vec::from_iter(joins.iter().flat_map(|join| state.running_members(tenant, &join.name)));
            members.retain(|(member, _)| !machines.contains(member));

            let moving = state.moving_machines();
            if began.elapsed() > CONTENTION_TIMEOUT || !members.iter().any(|(member, _)| moving.contains(member)) {
                break members;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };

        match members.into_iter().map(|(_, node)| node).min_by_key(|node| (*node != self.local.id(), *node)) {
            Some(node) => self.check_home_is_open(node).await.map(Some),
            None => Ok(None),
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
        let remedy = "undrain or uncordon it, or move the members to another node with `farfork network move`";
        Err(OperationError::new(ErrorCode::Refused, message, remedy))
    }

    /// Checks that the new children of a fork may run on this node, and completes the fork with their IDs, their addresses, their way
    /// out and a reservation.
    pub(crate) async fn admit_fork(&self, spec: &mut ForkSpec) -> Result<(), OperationError> {
        if spec.settings.networks().is_empty() {
            return Ok(());
        }

        let tenant = self.local.service().tenant_of(spec);
        let request = NetworkRequest::of(&tenant, spec.settings.networks());
        let reservation = self.reserve_start(&request).await?;

        if spec.settings.ids.is_empty() {
            spec.settings.ids = (0..spec.count).map(|_| node::machine_id::new(self.local.id())).collect();
        }
        let guards = self.local.lock_machines(&spec.settings.ids).await;
        let name = spec.settings.name.as_ref();
        let claim = Claim { to: Target::Starting, tenant: &tenant, name, networks: spec.settings.networks() };
        Box::pin(self.owners.claim(&guards, claim)).await?;

        let admission = Box::pin(self.admit(&tenant, &request, &reservation, Arrivals::New(spec.count))).await?;
        spec.settings.is_way_out_borrowed |= admission.has_way_out && !spec.network;
        spec.network |= admission.has_way_out;
        spec.settings.set_private_addresses(admission.addresses);
        spec.settings.reservation = Some(Arc::new((reservation, guards)));
        Ok(())
    }

    /// Checks the networks and addresses of machines of one tenant that continue on this node: after a pause or a move, or in
    /// their successors. The log checks their node when this one takes them.
    pub(crate) async fn admit_continued(&self, records: &[Record]) -> Result<Option<Reservation>, OperationError> {
        let Some(member) = records.iter().find(|record| !record.terms.networks.is_empty()) else { return Ok(None) };
        let request = NetworkRequest::of(&member.tenant, records.iter().flat_map(|record| &record.terms.networks));
        let reservation = self.reserve_start(&request).await?;

        Box::pin(self.admit(&member.tenant, &request, &reservation, Arrivals::Continuing(records))).await?;
        Ok(Some(reservation))
    }

    /// Checks that a machine of this node may be on these networks, and returns its address. The reservation must be kept until
    /// it is on them.
    pub(crate) async fn admit_joining(
        &self,
        guard: &MachineGuard,
        machine: &Record,
        joins: &[NetworkJoin],
    ) -> Result<(Ipv4Addr, Option<Reservation>), OperationError> {
        let is_new = |join: &NetworkJoin| machine.terms.networks.iter().all(|own| own.name != join.name);
        let arrivals = match machine.private_address {
            Some(address) if !joins.iter().any(is_new) => return Ok((address, None)),
            Some(address) => Arrivals::Joining(machine.id, address),
            None => Arrivals::New(1),
        };

        let request = NetworkRequest::of(&machine.tenant, joins);
        let reservation = self.reserve_start(&request).await?;

        // The machine stays on its present networks if the change fails.
        let networks = [&machine.terms.networks[..], joins].concat();
        let claim = Claim { networks: &networks, ..Claim::to_start(machine) };
        Box::pin(self.owners.claim(std::slice::from_ref(guard), claim)).await?;

        let admission = Box::pin(self.admit(&machine.tenant, &request, &reservation, arrivals)).await?;
        Ok((admission.addresses[0], Some(reservation)))
    }

    /// Returns whether one of these networks gives its members a way out. The local replica knows them once they have admitted a
    /// machine of this node.
    pub(crate) fn has_way_out(&self, tenant: &Tenant, joins: &[NetworkJoin]) -> bool {
        let state = self.local.stale_state();
        joins.iter().any(|join| {
            let original = original_of(&join.name).unwrap_or(&join.name);
            let name = NetworkName { tenant: tenant.clone(), name: original.to_owned() };
            find(&state, &name).is_ok_and(|(_, stored)| !stored.is_internal)
        })
    }

    /// Reserves the new networks of a group's copies, so that no operation takes a part of a copy for all of it.
    pub(crate) fn reserve_copies(&self, tenant: &Tenant, specs: &[ForkSpec]) -> Reservation {
        let request = NetworkRequest::of(tenant, specs.iter().flat_map(|spec| spec.settings.networks()));
        self.surveyor.reserve(&request, Purpose::Start)
    }

    /// Checks that the networks exist, and reserves distinct addresses. It follows the claim, after which no network is removed.
    async fn admit(
        &self,
        tenant: &Tenant,
        request: &NetworkRequest,
        reservation: &Reservation,
        arrivals: Arrivals<'_>,
    ) -> Result<Admission, OperationError> {
        let machines = arrivals.machines();
        let state = self.local.member()?.read().await?;
        let everything = NetworkRequest::of_tenant(tenant);
        let mut members = survey::paused_members(&state, &everything);
        members.extend(self.surveyor.uses_here(&everything).members);

        let mut has_way_out = false;
        for name in request.networks.iter().flatten() {
            let name = NetworkName { tenant: tenant.clone(), name: name.clone() };
            let is_member = |member: &Member| member.networks.iter().any(|join| join.name == name.name);
            let is_internal = match original_of(&name.name) {
                None => find(&state, &name)?.1.is_internal,
                Some(_) if matches!(arrivals, Arrivals::Continuing(_)) || members.iter().any(is_member) => {
                    is_copy_internal(&state, &name)
                }
                Some(_) => return Err(unknown(&name)),
            };
            has_way_out |= !is_internal;
        }

        members.retain(|member| !machines.contains(&member.machine));
        let addresses = match arrivals {
            Arrivals::New(count) => {
                check_distinct(request, &members, None)?;
                reservation.choose_addresses(|reserved| unused_addresses(count, &members, reserved))?
            }
            Arrivals::Joining(id, address) => {
                check_distinct(request, &members, Some((address, id)))?;
                check_not_of_paused(request, &members, address)?;
                reservation.choose_addresses(|_| Ok(vec![address]))?
            }
            Arrivals::Continuing(records) => {
                for record in records {
                    let own = NetworkRequest::of(tenant, &record.terms.networks);
                    check_distinct(&own, &members, record.private_address.zip(Some(record.id)))?;
                }
                reservation.choose_addresses(|_| Ok(records.iter().filter_map(|record| record.private_address).collect()))?
            }
        };
        Ok(Admission { addresses, has_way_out })
    }

    /// Reserves networks for new members, once no operation holds their group.
    async fn reserve_start(&self, request: &NetworkRequest) -> Result<Reservation, OperationError> {
        let began = Instant::now();
        loop {
            let reservation = self.surveyor.reserve(request, Purpose::Start);
            if !self.surveyor.is_reserved(request, Purpose::Hold) {
                return Ok(reservation);
            }

            drop(reservation);
            if began.elapsed() > HOLD_TIMEOUT {
                return Err(contended());
            }
            tokio::time::sleep(HOLD_POLL_INTERVAL).await;
        }
    }
}

/// Replaces one of a tenant's records. Returns `false` if it does not have the value `old`.
pub(crate) async fn change_record(
    local: &LocalNode,
    tenant: &Tenant,
    key: String,
    old: Option<&Secret>,
    new: Option<Secret>,
) -> Result<bool, OperationError> {
    let change = RecordChange { key, old: old.map(|value| Digest::of(value.expose().as_bytes())), new };
    match local.member()?.propose(None, Command::Records(tenant.clone(), vec![change])).await {
        Err(ClusterError::Refused(Refusal::RecordChanged)) => Ok(false),
        outcome => Ok(outcome.map(|_| true)?),
    }
}

fn contended() -> OperationError {
    let message = "another request is still changing the members of the same private network";
    OperationError::new(ErrorCode::Busy, message, "retry when it has finished")
}

/// Checks that an arriving machine, and all that it can reach, have different addresses. Addresses are random, and unique on the
/// node that has chosen them, so only machines from different nodes, and copies of one machine, can fail this.
fn check_distinct(
    request: &NetworkRequest,
    members: &[Member],
    arrival: Option<(Ipv4Addr, MachineId)>,
) -> Result<(), OperationError> {
    let mut owners = BTreeMap::from_iter(arrival);
    for member in members.iter().filter(|member| member.is_running && request.shared_with(member).is_some()) {
        if let Some(other) = owners.insert(member.address, member.machine).filter(|other| *other != member.machine) {
            let message = format!("machines {other} and {} have the same private address {}", member.machine, member.address);
            return Err(OperationError::new(ErrorCode::Refused, message, "replace one of them with a new fork"));
        }
    }
    Ok(())
}

/// Checks that a joining machine does not take the address of a paused member, which could then not resume.
fn check_not_of_paused(request: &NetworkRequest, members: &[Member], address: Ipv4Addr) -> Result<(), OperationError> {
    for member in members.iter().filter(|member| !member.is_running && member.address == address) {
        if let Some(network) = request.shared_with(member) {
            let message =
                format!("paused machine {} has the same private address {address} on network {network}", member.machine);
            return Err(OperationError::new(ErrorCode::Refused, message, "remove that machine, or connect a new fork instead"));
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
        let name = NetworkName::parse_of(&join.name, tenant).map_err(NodeError::from)?;
        if name.tenant != *tenant {
            let message = format!("no network {} in the machine's tenant {tenant}", join.name);
            return Err(OperationError::new(
                ErrorCode::UnknownNetwork,
                message,
                "machines join only networks of their own tenant",
            ));
        }
        join.name = name.name;
    }
    Ok(())
}

/// Parses the name of one of the caller's networks.
pub(crate) fn parse_name(caller: &Caller, given: &str) -> Result<NetworkName, OperationError> {
    let name = NetworkName::parse_of(given, &caller.tenant().cloned().unwrap_or_default()).map_err(NodeError::from)?;
    caller.tenant_for(Some(name.tenant.as_str()))?;
    Ok(name)
}

/// Like [`parse_name`], but also accepts the name that a network has in the Docker API, which may be longer and have capitals.
pub(crate) fn parse_any_name(caller: &Caller, given: &str) -> Result<NetworkName, OperationError> {
    let is_dockers = !given.is_empty() && given.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if is_dockers { parse_name(caller, &api::rules::docker_name(given)) } else { parse_name(caller, given) }
}

fn find<'a>(state: &'a State, name: &NetworkName) -> Result<(&'a Secret, Stored), OperationError> {
    let value = state.records.values.get(&(name.tenant.clone(), record_key(&name.name)));
    value.and_then(|value| Some((&**value, decode(value)?))).ok_or_else(|| unknown(name))
}

/// A copy gives new members a way out only as long as its original does.
fn is_copy_internal(state: &State, copy: &NetworkName) -> bool {
    let Some(original) = original_of(&copy.name) else { return true };
    let original = NetworkName { tenant: copy.tenant.clone(), name: original.to_owned() };
    find(state, &original).ok().is_none_or(|(_, stored)| stored.is_internal)
}

/// Returns the time at which the first of these machines was created, which its ID begins with.
fn oldest_unix_ms(members: &[NetworkMember]) -> u64 {
    members.first().map_or(0, |member| member.machine.as_uuid().as_u64_pair().0 >> 16)
}

fn decode(value: &Secret) -> Option<Stored> {
    serde_json::from_str(value.expose()).ok()
}

fn unknown(name: &NetworkName) -> OperationError {
    let remedy = "`farfork network ls` lists networks, and `farfork network create` creates one";
    OperationError::new(ErrorCode::UnknownNetwork, format!("no network {name}"), remedy)
}

fn view(name: &NetworkName, stored: &Stored, members: Vec<NetworkMember>) -> Network {
    Network {
        name: name.name.clone(),
        tenant: name.tenant.to_string(),
        is_internal: stored.is_internal,
        created_unix_ms: stored.created_unix_ms,
        members,
    }
}
