//! Private networks, and the groups of machines that they connect.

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
    /// Name of the network. That of a copy is `ORIGINAL@SUFFIX`.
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
    /// Name by which groups and their copies list the machine: its name, else its label `docker.service`, else its first alias,
    /// else its ID. A copy has the name and the ID of its original.
    #[serde(default)]
    pub service: String,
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
    /// Names of the nodes that were not asked, because they are lost. Their machines count as ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<String>,
}

/// Request to replace the private networks of a running machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetNetworksRequest {
    /// All networks that the machine is to be on, with its aliases; at most 8.
    pub networks: Vec<NetworkJoin>,
    /// Whether the machine is to have internet access, within its allow and deny lists. By default it gains none, and
    /// loses access that it got with a private network once it is on none but internal ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_way_out: Option<bool>,
}

/// Place of a machine on its private networks.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Joined {
    /// Address of the machine on all its networks. Omitted if it is on none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<Ipv4Addr>,
    /// Whether the machine has internet access.
    pub has_way_out: bool,
}

/// Machines that private networks connect, directly or through one another.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Group {
    /// Name of a network by which requests can name the group.
    pub network: String,
    /// Tenant that owns the group.
    pub tenant: String,
    /// The machines.
    pub members: Vec<GroupMember>,
}

/// Machine of a group.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct GroupMember {
    /// Name of the machine, else its label `docker.service`, else its first alias, else its ID. A copy has the name and the ID
    /// of its original.
    pub service: String,
    /// ID of the machine.
    #[schema(value_type = String, format = "uuid")]
    pub machine: MachineId,
    /// ID of the node that runs the machine. Omitted if it does not run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub node: Option<NodeId>,
    /// Private address of the machine, which is the same in all copies.
    #[schema(value_type = String)]
    pub address: Ipv4Addr,
}

/// Request to start copies of a group, or of its snapshot.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CopyGroupRequest {
    /// Number of copies; 1 by default. Together they may have at most 1,024 machines.
    #[schema(minimum = 1)]
    pub count: u64,
    /// Node for all copies, by name, ID or ID suffix. By default a branch stays on the group's node, and a snapshot starts on a
    /// node with room.
    pub on: Option<String>,
}

impl Default for CopyGroupRequest {
    fn default() -> Self {
        Self { count: 1, on: None }
    }
}

/// New copies of a group.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct CopiesAnswer {
    /// The copies, each on networks of its own.
    pub copies: Vec<Group>,
    /// Time until all their machines were ready, in microseconds.
    pub wall_us: u64,
}

/// Request to resume a paused group.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ResumeGroupRequest {
    /// Node to resume on, by name, ID or ID suffix; by default one that has the machines' data.
    pub on: Option<String>,
}

/// State of a group at one instant, from which copies can be started.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct GroupSnapshot {
    /// Name of the snapshot.
    pub name: String,
    /// Tenant that owns the snapshot.
    pub tenant: String,
    /// Name of the network that it was taken of.
    pub network: String,
    /// Time at which it was taken, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// Whether all machines have been saved. An incomplete snapshot can only be removed.
    pub is_complete: bool,
    /// Services of the group's members.
    pub services: Vec<String>,
}

/// List of the snapshots of groups.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct GroupSnapshotsAnswer {
    /// Snapshots, sorted by tenant and name.
    pub snapshots: Vec<GroupSnapshot>,
}
