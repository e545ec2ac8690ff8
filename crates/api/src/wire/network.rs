//! Private networks.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId};
use utoipa::ToSchema;

/// Membership of a machine in a private network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkJoin {
    /// Name of the network, which must belong to the machine's tenant.
    pub name: String,
    /// DNS names of the machine on this network, besides its name and host name; at most 16. Machines may share one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
}

/// Request to create a private network.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CreateNetworkRequest {
    /// Whether the network gives its members no way out; `false` by default.
    pub is_internal: bool,
}

/// Private network, on which machines of one tenant reach one another.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Network {
    /// Name of the network.
    pub name: String,
    /// Tenant that owns the network.
    pub tenant: String,
    /// Whether the network gives its members no way out.
    pub is_internal: bool,
    /// Time at which the network was created, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// Running and paused members, oldest first.
    pub members: Vec<NetworkMember>,
}

/// Machine on a private network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkMember {
    /// ID of the machine.
    #[schema(value_type = String, format = "uuid")]
    pub machine: MachineId,
    /// Name of the machine, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Further DNS names of the machine on this network.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// Address of the machine, which is the same on all its networks.
    #[schema(value_type = String)]
    pub address: Ipv4Addr,
    /// ID of the node that runs the machine. Omitted while the machine is paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub node: Option<NodeId>,
}

/// List of private networks.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NetworksAnswer {
    /// Networks, sorted by tenant and name.
    pub networks: Vec<Network>,
    /// Names of the nodes that did not respond, so that members may be missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unheard: Vec<String>,
}
