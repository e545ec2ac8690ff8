//! The tools for private networks. A server without `--network` creates and joins only internal ones.

use api::wire::{CreateNetworkRequest, Network, NetworkJoin};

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
    use super::*;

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
