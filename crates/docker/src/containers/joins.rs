//! Puts a container's machine on its private networks. It is a member from `create` on, so that it runs on the same node as the
//! others, but it has its names only while it runs.

use std::net::Ipv4Addr;

use api::ErrorCode;
use api::rules::docker_name;
use api::wire::{NetworkJoin, SetNetworksRequest};
use hyper::StatusCode;

use crate::container_record::{Container, find};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::networks;

pub(super) const COMPOSE_SERVICE_LABEL: &str = "com.docker.compose.service";
/// The limits of a private network.
const NAMES_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// Returns the private networks of a container.
pub(super) fn joins(container: &Container, has_names: bool) -> Vec<NetworkJoin> {
    let join = |network: &String| {
        let aliases = if has_names { names_on(container, network) } else { Vec::new() };
        NetworkJoin { name: docker_name(network), aliases }
    };
    private(container).map(join).collect()
}

/// Returns the DNS names of a container on a network.
pub(super) fn names_on(container: &Container, network: &str) -> Vec<String> {
    let mut candidates = vec![container.name.clone()];
    candidates.extend(container.endpoints.get(network).into_iter().flat_map(|endpoint| endpoint.aliases.clone()));
    candidates.extend(container.config.hostname.clone());
    candidates.push(format!("{:.12}", container.id));

    let mut names: Vec<String> = Vec::new();
    for name in candidates {
        if is_dns_name(&name) && names.len() < NAMES_MAX && !names.iter().any(|other| other.eq_ignore_ascii_case(&name)) {
            names.push(name);
        }
    }
    names
}

/// Returns warnings about the names that other containers cannot resolve.
pub(super) fn warnings(container: &Container) -> Vec<String> {
    let mut warnings = Vec::new();
    for network in private(container) {
        let names = names_on(container, network);
        let aliases = container.endpoints.get(network).into_iter().flat_map(|endpoint| &endpoint.aliases);
        for name in aliases.chain([&container.name]).filter(|name| !names.iter().any(|other| other.eq_ignore_ascii_case(name)))
        {
            warnings.push(format!(
                "{name} does not resolve on {network}: it is not a DNS name, or there are more than {NAMES_MAX}"
            ));
        }
    }
    warnings
}

/// Gives the machine the container's networks, its names, and a way out unless they are all internal. Returns its address, or
/// `None` if it is on no private network.
pub(super) async fn join(engine: &Engine, container: &Container) -> Result<Option<Ipv4Addr>> {
    if private(container).next().is_none() && !container.is_reconnected {
        return Ok(None);
    }

    let mut has_way_out = false;
    for name in container.networks.keys() {
        has_way_out |= !networks::find(engine, name).await?.is_internal;
    }

    let request = SetNetworksRequest { networks: joins(container, true), has_way_out: Some(has_way_out) };
    let joining = async || Ok(engine.client.set_networks(&container.machine, &request).await?.value.address);
    match networks::on_one_node(engine, container.networks.keys(), Some(&container.machine), joining).await {
        Err(error) if networks::is_unavailable(&error) => check_is_alone(engine, container, &error).await.map(|()| None),
        joined => joined,
    }
}

/// Removes the names of a container that has stopped. It keeps its address.
pub(super) async fn drop_names(engine: &Engine, container: &Container) -> Result<()> {
    if container.address.is_none() {
        return Ok(());
    }
    set_without_names(engine, container).await
}

/// Puts the machine of a stopped container on exactly its networks.
pub(super) async fn set_without_names(engine: &Engine, container: &Container) -> Result<()> {
    let request = SetNetworksRequest { networks: joins(container, false), has_way_out: None };
    let setting = async || Ok(engine.client.set_networks(&container.machine, &request).await.map(drop)?);
    networks::on_one_node(engine, container.networks.keys(), Some(&container.machine), setting).await
}

/// Returns the container's lines for /etc/hosts.
pub(super) async fn hosts(engine: &Engine, container: &Container) -> Result<Vec<String>> {
    let mut lines = container.hosts.clone();
    let Some(address) = container.address.filter(|_| private(container).next().is_some()) else {
        let aliases = container.endpoints.values().flat_map(|endpoint| &endpoint.aliases);
        lines.extend(aliases.map(|alias| format!("127.0.1.1\t{alias}")));
        return Ok(lines);
    };

    // Servers listen at the address of their host name, and tell it to their clients.
    lines.extend(container.config.hostname.iter().filter(|name| is_dns_name(name)).map(|name| format!("{address}\t{name}")));
    for (network, endpoint) in &container.endpoints {
        for (name, alias) in endpoint.links.iter().filter_map(|link| link.split_once(':')) {
            // Compose also links to containers that have never run.
            let other = match find(engine, name).await {
                Err(error) if error.status == StatusCode::NOT_FOUND => continue,
                found => found?,
            };
            if !names_on(&other, network).iter().any(|own| own == alias) {
                lines.extend(other.address.map(|address| format!("{address}\t{alias}")));
            }
        }
    }
    Ok(lines)
}

/// In a cluster without private networks, refuses a second container on a network, which would expect to reach the first. Compose
/// may replace the container of a service.
pub(super) async fn check_is_alone(engine: &Engine, container: &Container, cause: &Error) -> Result<()> {
    let service = container.labels().remove(COMPOSE_SERVICE_LABEL);
    for other in engine.records.list::<Container>("").await? {
        let is_same = other.id == container.id || service.is_some() && other.labels().remove(COMPOSE_SERVICE_LABEL) == service;
        if let Some(network) = private(container).find(|network| !is_same && other.networks.contains_key(*network)) {
            let remedy = match cause.code {
                Some(ErrorCode::NoGuestNetwork) => "start the nodes with --guest-router".to_owned(),
                _ => cause.to_string(),
            };
            let name = &other.name;
            return Err(Error::invalid(format!(
                "{name} is already on the network {network}, and containers cannot reach each other in this cluster: {remedy}"
            )));
        }
    }
    Ok(())
}

fn private(container: &Container) -> impl Iterator<Item = &String> {
    container.networks.keys().filter(|name| !networks::is_predefined(name))
}

fn is_dns_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    name.len() <= NAME_BYTES_MAX
        && name.split('.').all(is_label)
        && name.bytes().any(|byte| byte.is_ascii_alphabetic())
        && !["localhost", "host.farfork.internal"].iter().any(|reserved| name.eq_ignore_ascii_case(reserved))
}
