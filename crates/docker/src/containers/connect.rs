//! Connects containers to networks, disconnects them, and removes networks that stopped containers are still on.

use std::sync::Arc;

use api::ErrorCode;
use bollard_stubs::models::{NetworkConnectRequest, NetworkDisconnectRequest};
use hyper::StatusCode;
use serde_json::json;

use super::{follower, joins, machine, options};
use crate::container_record::{Container, find, no_such};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::PruneFilters;
use crate::http::{self, Call, Response};
use crate::networks::{self, Network};

pub(crate) async fn connect(engine: &Arc<Engine>, name: &str, mut call: Call) -> Result<Response> {
    let request: NetworkConnectRequest = call.json().await?;
    let network = networks::find(engine, name).await?;
    let mut warnings = Vec::new();
    let endpoint = options::endpoint(request.endpoint_config.unwrap_or_default(), &mut warnings)?;

    let add = |container: &mut Container| {
        if container.networks.contains_key(&network.name) && container.is_running() {
            let message = format!("endpoint with name {} already exists in network {}", container.name, network.name);
            return Err(Error::new(StatusCode::FORBIDDEN, message));
        }
        if container.networks.contains_key("none") || network.name == "none" && !container.networks.is_empty() {
            return Err(Error::invalid("a container on the network none cannot be on another; disconnect it first"));
        }
        container.networks.insert(network.name.clone(), network.id.clone());
        container.endpoints.insert(network.name.clone(), endpoint.clone());
        Ok(())
    };
    let container = change_networks(engine, &request.container, add).await?;

    // The response has no field for warnings.
    for warning in warnings.into_iter().chain(joins::warnings(&container)) {
        engine.warn(&container.name, warning);
    }
    network.report(engine, "connect", Some(&container.id));
    Ok(http::empty(StatusCode::OK))
}

pub(crate) async fn disconnect(engine: &Arc<Engine>, name: &str, mut call: Call) -> Result<Response> {
    let request: NetworkDisconnectRequest = call.json().await?;
    let network = networks::find(engine, name).await;

    // A stopped container can leave a network that has been removed.
    let key = network.as_ref().map_or(name, |network| &network.name);
    let remove = |container: &mut Container| {
        container.endpoints.remove(key);
        match (container.networks.remove(key), &network) {
            (Some(_), _) => Ok(()),
            (None, Ok(_)) => Err(Error::failed(format!("container {} is not connected to network {key}", container.id))),
            (None, Err(error)) => Err(error.clone()),
        }
    };
    let container = change_networks(engine, &request.container, remove).await?;

    if let Ok(network) = network {
        network.report(engine, "disconnect", Some(&container.id));
    }
    Ok(http::empty(StatusCode::OK))
}

/// Changes a container's networks. The machine of a stopped container follows at its next start.
async fn change_networks(
    engine: &Arc<Engine>,
    given: &str,
    change: impl Fn(&mut Container) -> Result<()>,
) -> Result<Container> {
    let id = follower::find_current(engine, given).await?.value.id;
    let local = engine.local(&id);
    let _lock = local.lock.lock().await;

    let mut changed = find(engine, &id).await?.value;
    changed.is_reconnected = true;
    change(&mut changed)?;
    if changed.is_running() {
        changed.address = joins::join(engine, &changed).await?;
    }

    let record = |record: &mut Container| {
        record.networks.clone_from(&changed.networks);
        record.endpoints.clone_from(&changed.endpoints);
        record.address = changed.address;
        record.is_reconnected = true;
        true
    };
    Ok(engine.records.update(&id, record).await?.ok_or_else(|| no_such(given))?.value)
}

pub(crate) async fn remove_network(engine: &Arc<Engine>, name: &str) -> Result<Response> {
    remove(engine, &networks::find(engine, name).await?).await.map(|()| http::done())
}

pub(crate) async fn prune_networks(engine: &Arc<Engine>, call: &Call) -> Result<Response> {
    let filters = PruneFilters::parse(call.value("filters"), &[])?;
    let mut removed = Vec::new();
    for network in engine.records.list::<Network>("").await? {
        if filters.matches(network.created_ns, &network.labels) {
            match remove(engine, &network).await {
                Err(error) if error.status == StatusCode::FORBIDDEN => {}
                outcome => outcome.map(|()| removed.push(network.value.name))?,
            }
        }
    }
    Ok(http::ok(&json!({"NetworksDeleted": removed})))
}

pub(super) async fn remove(engine: &Arc<Engine>, network: &Network) -> Result<()> {
    let forbidden =
        |why: &str| Error::new(StatusCode::FORBIDDEN, format!("error while removing network: network {} {why}", network.name));
    if networks::is_predefined(&network.name) {
        return Err(forbidden("is pre-defined"));
    }
    let containers = follower::list_current(engine).await?;
    if containers.iter().any(|container| container.is_running() && container.networks.contains_key(&network.name)) {
        return Err(forbidden("has active endpoints"));
    }

    let mut removed = networks::remove(engine, network).await;
    if removed.as_ref().is_err_and(|error| error.is(ErrorCode::NetworkInUse)) {
        let members = networks::members(engine, &network.name).await?;
        for container in containers.iter().filter(|container| members.contains(&container.machine)) {
            leave(engine, &container.id, &network.name).await?;
        }
        removed = networks::remove(engine, network).await;
    }
    removed.map_err(|error| {
        if error.is(ErrorCode::NetworkInUse) { forbidden(&format!("has active endpoints: {error}")) } else { error }
    })
}

/// Takes the machine of a stopped container off a network. The container still names it, and fails to start, as in Docker.
async fn leave(engine: &Engine, id: &str, network: &str) -> Result<()> {
    let local = engine.local(id);
    let _lock = local.lock.lock().await;
    let Some(stored) = engine.records.get::<Container>(id).await?.filter(|container| !container.is_running()) else {
        return Ok(());
    };

    let mut container = stored.value;
    machine::connect(engine, &container).await?;
    container.networks.remove(network);

    // It may also name networks that were removed before.
    let existing = engine.records.list::<Network>("").await?;
    container.networks.retain(|name, _| existing.iter().any(|network| network.name == *name));
    joins::set_without_names(engine, &container).await
}
