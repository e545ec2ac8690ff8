//! The tools for private networks. A server without `--network` creates and joins only internal ones, and copies no
//! machine that has internet access.

use std::collections::BTreeSet;

use api::wire::{CreateNetworkRequest, Network, NetworkJoin, SetNetworksRequest};
use types::MachineId;

use super::invalid_arguments;
use crate::cli::Context;
use crate::cli::error::CliError;

/// Returns the request of `create_network`. `allows_internet` is the server's `--network`.
pub(super) fn creation(internal: Option<bool>, allows_internet: bool) -> Result<CreateNetworkRequest, CliError> {
    let is_internal = internal.unwrap_or(!allows_internet);
    if !is_internal && !allows_internet {
        return Err(invalid_arguments("the network must be internal, because this server gives machines no internet access"));
    }
    Ok(CreateNetworkRequest { is_internal })
}

/// Fails unless all these networks are internal.
pub(super) async fn check_internal(context: &Context, joins: &[NetworkJoin]) -> Result<(), CliError> {
    if joins.is_empty() {
        return Ok(());
    }

    let networks = context.client.networks().await?.value.networks;
    match joins.iter().find(|join| !is_internal(&join.name, &networks)) {
        Some(join) => Err(invalid_arguments(format!(
            "{} is not an internal network, and this server gives machines no internet access",
            join.name
        ))),
        None => Ok(()),
    }
}

/// Fails if a machine of a network's group has internet access, which its copies would keep.
pub(super) async fn check_offline(context: &Context, name: &str) -> Result<(), CliError> {
    let listed = context.client.networks().await?.value;
    if let Some(node) = listed.unheard.first() {
        return Err(invalid_arguments(format!("cannot check the group for internet access: node {node} did not respond")));
    }

    for id in running_group(name, &listed.networks) {
        // Setting the networks that a machine already has changes nothing, and reports its access.
        let id = id.to_string();
        let networks = context.client.machine(&id).await?.value.machine.networks;
        let joined = context.client.set_networks(&id, &SetNetworksRequest { networks, has_way_out: None }).await?.value;
        if joined.has_way_out {
            return Err(invalid_arguments(format!("machine {id} has internet access, which this server gives to no machine")));
        }
    }
    Ok(())
}

/// Returns the running machines that the networks of this name connect, directly or through one another.
fn running_group(name: &str, networks: &[Network]) -> BTreeSet<MachineId> {
    let mut group: BTreeSet<MachineId> = BTreeSet::new();
    loop {
        let known = group.len();
        for network in networks {
            let running = network.members.iter().filter(|member| member.node.is_some());
            let ids: Vec<MachineId> = running.map(|member| member.machine).collect();
            if without_tenant(&network.name) == without_tenant(name) || ids.iter().any(|id| group.contains(id)) {
                group.extend(ids);
            }
        }
        if group.len() == known {
            return group;
        }
    }
}

/// Returns whether a network exists and is internal. The node picks the tenant, so this must be true for each that has the name.
fn is_internal(name: &str, networks: &[Network]) -> bool {
    let name = without_tenant(name);
    let candidates: Vec<&Network> = networks.iter().filter(|network| without_tenant(&network.name) == name).collect();
    !candidates.is_empty() && candidates.iter().all(|network| network.is_internal)
}

fn without_tenant(name: &str) -> &str {
    name.rsplit_once('/').map_or(name, |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use api::wire::NetworkMember;
    use types::NodeId;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn group_includes_machines_that_only_another_network_connects() {
        let id = |number: u128| MachineId::from_uuid(Uuid::from_u128(number));
        let member = |number: u128| NetworkMember {
            machine: id(number),
            name: None,
            service: String::new(),
            aliases: Vec::new(),
            address: Ipv4Addr::LOCALHOST,
            node: Some(NodeId::from_uuid(Uuid::nil())),
        };
        let network = |name: &str, members: [u128; 2]| Network {
            name: name.to_owned(),
            tenant: "a".to_owned(),
            is_internal: true,
            created_unix_ms: 0,
            members: members.map(member).into(),
        };
        let networks = [network("back", [1, 2]), network("front", [2, 3]), network("other", [4, 5])];

        assert_eq!(running_group("a/front", &networks), BTreeSet::from([1, 2, 3].map(id)));
    }

    #[test]
    fn server_without_a_network_creates_only_internal_networks() {
        assert!(creation(None, false).unwrap().is_internal);
        assert!(creation(Some(false), false).is_err());
        assert!(!creation(None, true).unwrap().is_internal);
        assert!(creation(Some(true), true).unwrap().is_internal);
    }

    #[test]
    fn unknown_or_ambiguous_network_is_not_internal() {
        let network = |tenant: &str, name: &str, is_internal| Network {
            name: name.to_owned(),
            tenant: tenant.to_owned(),
            is_internal,
            created_unix_ms: 0,
            members: Vec::new(),
        };
        let networks =
            [network("a", "back", true), network("a", "front", false), network("a", "both", true), network("b", "both", false)];

        assert!(is_internal("back", &networks) && is_internal("a/back", &networks));
        for name in ["front", "a/front", "both", "missing"] {
            assert!(!is_internal(name, &networks), "{name}");
        }
    }
}
