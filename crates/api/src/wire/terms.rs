//! The terms on which machines run, and machines that are paused.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId};
use utoipa::ToSchema;

/// Terms on which machines run. A machine keeps them through a pause; its branches have those of their own request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Terms {
    /// Labels for people and their programs, at most 64 with 16 KiB in all.
    pub labels: BTreeMap<String, String>,
    /// Lifetime of each machine, in milliseconds. By default it runs until somebody ends it.
    #[schema(minimum = 1)]
    pub lifetime_ms: Option<u64>,
    /// What happens when the lifetime is over; `kill` by default.
    pub at_end: AtEnd,
    /// What each machine may reach of the internet. With `network` this needs a node with `--guest-nat`. Without `network`, machines
    /// that have a network card are connected on such nodes, and others run without a network.
    pub egress: Option<Egress>,
    /// Ports of each machine that its node listens for, as `[ADDRESS:]HOST_PORT:PORT`, at most 16. The address is 127.0.0.1 by default,
    /// and host port 0 is any that is free. For admins of all tenants.
    pub publish: Vec<String>,
}

impl Terms {
    /// Whether nothing is said.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// What happens to a machine when its lifetime is over: `kill` or `pause`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum AtEnd {
    /// It is ended.
    #[default]
    Kill,
    /// It is paused, which needs a cluster.
    Pause,
}

impl AtEnd {
    /// Whether it is the default.
    #[must_use]
    pub fn is_kill(&self) -> bool {
        *self == Self::Kill
    }
}

/// What a machine may reach of the internet: everything that is allowed, or is not denied. Private networks stay closed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Egress {
    /// Addresses, ranges such as `192.0.2.0/24`, and names such as `example.com` or `*.example.com`; at most 256.
    pub allow: Vec<String>,
    /// Addresses and ranges, `0.0.0.0/0` for all; at most 256.
    pub deny: Vec<String>,
}

impl Egress {
    /// The range of all addresses.
    pub const ALL: &str = "0.0.0.0/0";
}

/// Port of a machine that its node listens for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PublishedPort {
    /// Address and port on the node's host.
    pub address: String,
    /// Port in the machine.
    pub port: u16,
}

/// Machine that is paused: it is on disks, and takes no memory.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PausedMachine {
    /// Id of the machine, which it has again when it is resumed.
    #[schema(value_type = String, format = "uuid")]
    pub id: MachineId,
    /// Tenant that owns the machine.
    pub tenant: String,
    /// Labels that the machine was forked with.
    pub labels: BTreeMap<String, String>,
    /// Time at which the machine was forked, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// Ids of the nodes that have it on their disks.
    #[schema(value_type = Vec<String>)]
    pub copies: Vec<NodeId>,
}

/// List of paused machines.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PausedAnswer {
    /// Paused machines, oldest first.
    pub machines: Vec<PausedMachine>,
}

/// Request to resume a paused machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ResumeRequest {
    /// Node to run it on, by its name, its id or the end of its id. By default one that has a copy, or else any that has room.
    pub on: Option<String>,
    /// Lifetime from now on, in milliseconds. By default the one that it was given last.
    #[schema(minimum = 1)]
    pub lifetime_ms: Option<u64>,
}

/// Machine that runs again.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Resumed {
    /// Id of the machine.
    #[schema(value_type = String, format = "uuid")]
    pub id: MachineId,
    /// Id of the node that it runs on.
    #[schema(value_type = String, format = "uuid")]
    pub node: NodeId,
}
