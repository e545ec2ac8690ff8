//! Cluster membership, node status and placement.

use serde::{Deserialize, Serialize};
use types::{NodeId, Secret};
use utoipa::{IntoParams, ToSchema};

use super::{Cpu, Memory};

/// Cluster state as seen by one node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ClusterAnswer {
    /// ID of the responding node.
    #[schema(value_type = String, format = "uuid")]
    pub node: NodeId,
    /// ID of the cluster's leader, if one is known.
    #[schema(value_type = Option<String>, format = "uuid")]
    pub leader: Option<NodeId>,
    /// Nodes of the cluster, sorted by ID.
    pub nodes: Vec<NodeRow>,
    /// Index of the last log entry that this response includes.
    pub applied: Option<u64>,
    /// Cluster time: milliseconds since the cluster was created.
    pub time_ms: u64,
    /// Whether this is only the responding node's local view, which may be out of date.
    pub is_stale: bool,
    /// After a node was removed or revoked: warnings that name the jobs whose outputs no available node has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Role of a node in its cluster: a `voter` takes part in decisions, a `learner` only follows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The node takes part in decisions.
    Voter,
    /// The node only follows the decisions of the voters.
    Learner,
}

/// Node of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeRow {
    /// ID of the node.
    #[schema(value_type = String, format = "uuid")]
    pub id: NodeId,
    /// Name of the node.
    pub name: String,
    /// Address at which other nodes reach this one.
    pub address: String,
    /// Liveness of the node: `up`, `suspect` (recently silent; nothing new is placed on it) or `lost` (considered down).
    pub life: String,
    /// Role of the node: whether it has a vote.
    pub role: Role,
    /// Whether the node's vote currently counts. A new voter votes once it has caught up with the cluster's log.
    pub votes: bool,
    /// Whether the node is cordoned: nothing new is placed on it.
    pub is_cordoned: bool,
    /// Whether the node is being drained: its machines and images move to other nodes, and nothing new is placed on it.
    pub is_draining: bool,
    /// Number of machines that have moved away, and still read their memory from this node.
    #[serde(default)]
    pub moves: u64,
    /// Resources that the node has for machines.
    pub capacity: Room,
    /// Resources that placement has reserved: for images, for machines, and for machines that the node may start without
    /// consulting the leader.
    pub taken: Room,
    /// Resources used by images and running machines. A machine counts with its measured or its reserved memory, whichever is
    /// larger.
    pub in_use: Room,
    /// Number of images that the node holds, wholly or in part.
    pub images: u64,
    /// CPU that guests see on the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Cpu>,
    /// Version of farfork that the node runs. Missing for a node that has not started since an upgrade from an early release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Reasons why a draining node is not drained yet, such as machines that cannot move and data that no other node has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drain_waits_for: Vec<String>,
}

/// Status that a node reports about itself: its current machines and images, and counters since it started.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeFactsAnswer {
    /// ID of the node.
    #[schema(value_type = String, format = "uuid")]
    pub node: NodeId,
    /// Name of the node, if it belongs to a cluster.
    pub name: Option<String>,
    /// Version of farfork that the node runs.
    pub version: String,
    /// Time since the node was started, in milliseconds. All counters begin at 0 when it starts.
    pub uptime_ms: u64,
    /// Number of machines that run on the node, of all tenants.
    pub running: u64,
    /// Number of children that the node has forked since it was started.
    pub forks: u64,
    /// Bytes of images' memory that the node has received from other nodes since it was started.
    pub wire_bytes: u64,
    /// Bytes of images' memory that the node has sent to other nodes since it was started.
    pub served_bytes: u64,
    /// Number of images that the node has opened from other nodes, by state.
    pub host_images: HostImageCounts,
    /// Number of CPU cores that the node uses.
    pub cores: u64,
    /// CPU time that the node's machines use now, in thousandths of a CPU.
    pub busy_cpu_millis: u64,
    /// Size of the file system of the node's store, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_total_bytes: Option<u64>,
    /// Free space of that file system, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_free_bytes: Option<u64>,
    /// Memory of the node's host.
    pub memory: Memory,
    /// Images in the node's memory that the caller may see.
    pub images: Vec<ImageHere>,
    /// CPU that guests see on the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Cpu>,
    /// Reasons why the node is not drained yet, if it is draining. Covers only the tenants that the caller may access.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drain_waits_for: Vec<String>,
}

/// Number of images that a node has opened from other nodes, by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostImageCounts {
    /// Number of images of which some memory is still on other nodes.
    pub arriving: u64,
    /// Number of images that are fully resident (settled).
    pub settled: u64,
    /// Number of images of which some memory can no longer be fetched.
    pub failed: u64,
}

/// Image in a node's memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImageHere {
    /// Digest of the image, or its ID on the node if it has not been hashed.
    pub image: String,
    /// ID of the image on the node. Identical images of two tenants have the same digest, but different IDs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Tenant that owns the image.
    pub tenant: String,
    /// Name of the image on the node, if it has one.
    pub name: Option<String>,
    /// Share of the image that is resident on the node, in percent, if that is known; 100 only once it is fully resident
    /// (settled).
    pub settled_percent: Option<u8>,
    /// Number of machines that run on the node and were forked from the image.
    pub running: u64,
}

/// Amount of resources for machines.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct Room {
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// CPU time, in thousandths of a CPU.
    pub cpu_millis: u64,
    /// Number of machines.
    pub machines: u64,
}

/// Request for a token that lets a new node join the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// Name that the new node gets.
    pub name: String,
    /// Role that the new node gets: `voter` or `learner`; `learner` by default.
    #[serde(default = "learner")]
    pub role: Role,
}

/// Token that lets one node join the cluster, once.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct TokenAnswer {
    /// The token, which is shown only here.
    #[schema(value_type = String)]
    pub token: Secret,
    /// Time until the token expires, in seconds.
    pub expires_in_s: u64,
}

/// Request for a token with which any number of learners can join the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolRequest {
    /// Name of the pool. Each worker is named after it and the last digits of its own ID.
    pub name: String,
    /// Time without a heartbeat after which a lost worker is removed from the cluster, in seconds; 300 by default.
    #[serde(default = "five_minutes")]
    pub expire_after_s: u64,
}

fn five_minutes() -> u64 {
    300
}

/// The token of a pool. It is valid until the pool is removed or gets another one.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PoolAnswer {
    /// The token, which is shown only here.
    #[schema(value_type = String)]
    pub token: Secret,
}

/// The pools of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PoolsAnswer {
    /// Pools, ordered by name.
    pub pools: Vec<PoolRow>,
}

/// A pool of workers.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PoolRow {
    /// Name of the pool.
    pub name: String,
    /// Time without a heartbeat after which a lost worker is removed from the cluster, in seconds.
    pub expire_after_s: u64,
    /// Number of its workers that are members of the cluster.
    pub workers: u64,
}

/// Machines whose placement is to be explained.
#[derive(Clone, Debug, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ExplainQuery {
    /// Number of machines to place; 1 by default.
    #[serde(default = "one")]
    pub count: u64,
    /// Memory to reserve for each machine, in bytes; by default the image's estimated need.
    pub limit_bytes: Option<u64>,
}

/// Placement that machines of an image would get now, with reasons.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ExplainAnswer {
    /// Digest of the image that the machines would be forked from.
    pub image: String,
    /// Name of the node that the given machine runs on, if the request named a machine.
    pub runs_on: Option<String>,
    /// Number of machines for which no node has room.
    pub left: u64,
    /// Placement on each node, with reasons.
    pub nodes: Vec<Explained>,
}

/// Number of machines that one node would get, with the reason.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Explained {
    /// Name of the node.
    pub name: String,
    /// ID of the node.
    #[schema(value_type = String, format = "uuid")]
    pub id: NodeId,
    /// Number of machines that the node would get.
    pub count: u64,
    /// Human-readable reason for that number.
    pub why: String,
    /// Share of the image that is resident on the node, in percent, if the node holds the image.
    pub settled_percent: Option<u8>,
    /// Names of the nodes that this node reads the image from, or would read it from, in order of preference.
    pub sources: Vec<String>,
}

fn learner() -> Role {
    Role::Learner
}

fn one() -> u64 {
    1
}
