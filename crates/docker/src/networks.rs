//! Networks. Each is one of the cluster's private networks, with a record for its ID and labels. The predefined network `bridge`
//! only gives internet access, so that independent containers spread over the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::ErrorCode;
use api::rules::docker_name;
use api::wire::{CreateNetworkRequest, MoveRequest};
use bollard_stubs::models::NetworkCreateRequest;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use types::NodeId;

use crate::container_record::{Container, check_name};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::{Filters, Labels};
use crate::http::{self, Call, Response};
use crate::records::{Record, add, new_id};
use crate::times;

/// The networks that always exist, with their drivers.
const PREDEFINED: [(&str, &str); 2] = [("bridge", "bridge"), ("none", "null")];
/// The addresses of all private networks.
const SUBNET: &str = "10.240.0.0/16";
pub(crate) const PREFIX_LENGTH: u8 = 16;
/// Time for which an operation is repeated while other requests start or move members of the same networks.
const GATHER_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Network {
    pub(crate) id: String,
    pub(crate) name: String,
    driver: String,
    pub(crate) labels: Labels,
    pub(crate) is_internal: bool,
    pub(crate) created_ns: u64,
}

impl Record for Network {
    const KIND: &str = "network";
}

impl Network {
    pub(crate) fn report(&self, engine: &Engine, action: &str, container: Option<&str>) {
        let mut attributes = Labels::from([("name".to_owned(), self.name.clone()), ("type".to_owned(), self.driver.clone())]);
        attributes.extend(container.map(|id| ("container".to_owned(), id.to_owned())));
        engine.events.add("network", action, &self.id, attributes);
    }

    fn json(&self) -> Value {
        let subnets = Vec::from_iter((!is_predefined(&self.name)).then(|| json!({"Subnet": SUBNET})));
        json!({
            "Name": self.name, "Id": self.id, "Created": times::text(self.created_ns), "Scope": "local", "Driver": self.driver,
            "Internal": self.is_internal, "Labels": self.labels, "EnableIPv6": false, "Attachable": false, "Ingress": false,
            "IPAM": {"Driver": "default", "Config": subnets}, "Options": {}, "Containers": {},
        })
    }

    /// Creates the private network, unless it exists.
    async fn ensure(&self, engine: &Engine) -> Result<()> {
        let request = CreateNetworkRequest { is_internal: self.is_internal };
        match engine.client.create_network(&docker_name(&self.name), &request).await.map_err(Error::from) {
            Err(error) if error.is(ErrorCode::NameTaken) => Ok(()),
            created => created.map(drop),
        }
    }
}

pub(crate) fn is_predefined(name: &str) -> bool {
    PREDEFINED.iter().any(|(predefined, _)| *predefined == name)
}

/// Returns whether an error means that the cluster has no private networks.
pub(crate) fn is_unavailable(error: &Error) -> bool {
    error.is(ErrorCode::NoGuestNetwork) || error.is(ErrorCode::NoNetworkCard)
}

fn predefined() -> impl Iterator<Item = Network> {
    PREDEFINED.into_iter().map(|(name, driver)| Network {
        id: blake3::hash(name.as_bytes()).to_hex().to_string(),
        name: name.to_owned(),
        driver: driver.to_owned(),
        is_internal: name == "none",
        ..Network::default()
    })
}

async fn all(engine: &Engine) -> Result<Vec<Network>> {
    Ok(predefined().chain(engine.records.list::<Network>("").await?.into_iter().map(|stored| stored.value)).collect())
}

pub(crate) async fn find(engine: &Engine, given: &str) -> Result<Network> {
    if let Some(network) = predefined().find(|network| network.name == given) {
        return Ok(network);
    }
    let all = all(engine).await?;
    let by_id = || all.iter().find(|network| !given.is_empty() && network.id.starts_with(given));
    let found = all.iter().find(|network| network.name == given).or_else(by_id);
    found.cloned().ok_or_else(|| Error::not_found(format!("network {given:.255} not found")))
}

pub(crate) async fn list(engine: &Engine, call: &Call) -> Result<Response> {
    let filters = Filters::parse(call.value("filters"), &["name", "id", "driver", "type"])?;
    let is_wanted = |network: &&Network| {
        filters.has_name(&network.name)
            && filters.any("id", |id| network.id.starts_with(id))
            && filters.is("driver", &network.driver)
            && filters.is("type", if is_predefined(&network.name) { "builtin" } else { "custom" })
            && filters.has_labels(&network.labels)
    };
    Ok(http::ok(&all(engine).await?.iter().filter(is_wanted).map(Network::json).collect()))
}

pub(crate) async fn inspect(engine: &Engine, given: &str) -> Result<Response> {
    let network = find(engine, given).await?;
    let mut endpoints = Map::new();
    for container in engine.records.list::<Container>("").await? {
        if container.is_running() && container.networks.contains_key(&network.name) {
            let address = container.address.filter(|_| !is_predefined(&network.name));
            let address = address.map(|address| format!("{address}/{PREFIX_LENGTH}")).unwrap_or_default();
            endpoints.insert(container.id.clone(), json!({"Name": container.name, "IPv4Address": address, "IPv6Address": ""}));
        }
    }

    let mut description = network.json();
    description["Containers"] = endpoints.into();
    Ok(http::ok(&description))
}

pub(crate) async fn create(engine: &Engine, mut call: Call) -> Result<Response> {
    let request: NetworkCreateRequest = call.json().await?;
    check_name("network", &request.name)?;
    if let Some(driver) = request.driver.filter(|driver| !["", "bridge"].contains(&driver.as_str())) {
        return Err(Error::unsupported(format!("the network driver {driver:.80}")));
    }
    for (name, value) in request.options.iter().flatten() {
        let is_off = ["false", "f", "0"].contains(&value.to_ascii_lowercase().as_str());
        if is_off && (name.ends_with(".enable_icc") || name.ends_with(".enable_ip_masquerade")) {
            return Err(Error::unsupported(format!("turning off {name:.80}; use separate networks, or --internal")));
        }
    }

    let addresses = request.ipam.unwrap_or_default();
    let others = json!([request.options, addresses.config, addresses.options, request.config_from, request.config_only]);
    let has_options = others.as_array().is_some_and(|values| !values.iter().all(http::is_empty))
        || addresses.driver.is_some_and(|driver| !["", "default"].contains(&driver.as_str()))
        || request.enable_ipv6 == Some(true)
        || request.enable_ipv4 == Some(false);

    let network = Network {
        id: new_id(),
        name: request.name,
        driver: "bridge".to_owned(),
        labels: request.labels.into_iter().flatten().collect(),
        is_internal: request.internal == Some(true),
        created_ns: times::now(),
    };
    let taken = || Error::conflict(format!("network with name {} already exists", network.name));
    if network.name == "host" || is_predefined(&network.name) || engine.records.get::<Network>(&network.name).await?.is_some() {
        return Err(taken());
    }

    match network.ensure(engine).await {
        Err(error) if is_unavailable(&error) => {}
        ensured => ensured?,
    }
    if !engine.records.commit(vec![add(&network.name, &network)]).await? {
        return Err(taken());
    }

    network.report(engine, "create", None);
    let warning = if has_options { "farfork ignores the options, subnets and IPv6 of networks" } else { "" };
    Ok(http::json(StatusCode::CREATED, &json!({"Id": network.id, "Warning": warning})))
}

/// Removes a network that has no members.
pub(crate) async fn remove(engine: &Engine, network: &Network) -> Result<()> {
    match engine.client.remove_network(&docker_name(&network.name)).await.map_err(Error::from) {
        Err(error) if error.is(ErrorCode::UnknownNetwork) || is_unavailable(&error) => {}
        removed => drop(removed?),
    }

    if let Some(stored) = engine.records.get::<Network>(&network.name).await?.filter(|stored| stored.id == network.id) {
        engine.records.commit(vec![stored.remove()]).await?;
    }
    network.report(engine, "destroy", None);
    Ok(())
}

/// Returns the running and paused machines on a network.
pub(crate) async fn members(engine: &Engine, name: &str) -> Result<Vec<String>> {
    let networks = private_networks(engine, &[docker_name(name)].into()).await?;
    Ok(networks.iter().flat_map(|network| &network.members).map(|member| member.machine.to_string()).collect())
}

/// Runs an operation that puts a machine on these networks. If their members run on different nodes, or on another than the
/// running `machine`, moves them to one node first. Creates the private networks that an earlier release has not.
pub(crate) async fn on_one_node<'a, T, Operation: Future<Output = Result<T>>>(
    engine: &Engine,
    names: impl Iterator<Item = &'a String>,
    machine: Option<&str>,
    operation: impl Fn() -> Operation,
) -> Result<T> {
    let names: Vec<&String> = names.filter(|name| !is_predefined(name)).collect();
    let began = Instant::now();
    let mut has_created = false;
    loop {
        match operation().await {
            Err(error) if error.is(ErrorCode::UnknownNetwork) && !has_created => {
                for name in &names {
                    find(engine, name).await?.ensure(engine).await?;
                }
                has_created = true;
            }
            Err(error) if error.is(ErrorCode::NetworkElsewhere) && began.elapsed() < GATHER_TIMEOUT => {
                if !gather(engine, names.iter().map(|name| docker_name(name)).collect(), machine).await? {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
            outcome => return outcome,
        }
    }
}

/// Moves one group, or the machine, to the node that has most members of these networks. Returns whether there was one to move.
async fn gather(engine: &Engine, names: BTreeSet<String>, machine: Option<&str>) -> Result<bool> {
    let _gathering = engine.gathering.lock().await;
    let all = private_networks(engine, &BTreeSet::new()).await?;
    let node_of = |network: &api::wire::Network| network.members.iter().find_map(|member| member.node);

    let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for member in all.iter().filter(|network| names.contains(&network.name)).flat_map(|network| &network.members) {
        if let Some(node) = member.node.filter(|_| Some(member.machine.to_string().as_str()) != machine) {
            *counts.entry(node).or_default() += 1;
        }
    }
    let Some((home, _)) = counts.into_iter().max_by_key(|(_, count)| *count) else { return Ok(false) };
    let request = MoveRequest { to: Some(home.to_string()) };

    let has_machine = |network: &api::wire::Network| {
        network.members.iter().any(|member| Some(member.machine.to_string().as_str()) == machine)
    };
    let mut concerned = all.iter().filter(|network| names.contains(&network.name) || has_machine(network));
    let moved = match (concerned.find(|network| node_of(network).is_some_and(|node| node != home)), machine) {
        (Some(network), _) => engine.client.move_network(&network.name, &request).await.map(drop),
        (None, Some(machine)) if !all.iter().any(has_machine) => engine.client.move_machine(machine, &request).await.map(drop),
        (None, _) => return Ok(false),
    };

    match moved.map_err(Error::from) {
        // Another request is starting a member.
        Err(error) if error.is(ErrorCode::Busy) || error.is(ErrorCode::NetworkElsewhere) => Ok(false),
        Err(error) => Err(Error::failed(format!("connected containers run on one node, and cannot be moved there: {error}"))),
        Ok(()) => Ok(true),
    }
}

/// Returns the private networks of this user's tenant with these names, or all if there are none.
async fn private_networks(engine: &Engine, names: &BTreeSet<String>) -> Result<Vec<api::wire::Network>> {
    let tenant = engine.client.whoami().await?.value.tenant.unwrap_or_else(|| types::Tenant::default().to_string());
    let mut networks = engine.client.networks().await?.value.networks;
    networks.retain(|network| network.tenant == tenant && (names.is_empty() || names.contains(&network.name)));
    Ok(networks)
}
