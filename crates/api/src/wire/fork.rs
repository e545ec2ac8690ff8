//! Forks and branches.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId, Secret};
use utoipa::ToSchema;

use super::{
    ErrorBody, ExecAnswer, ExecRequest, Failure, ForkPurpose, Image, OtherNode, PublishedPort, Purpose, RemoteSource, Terms,
};

/// Request to fork machines: what to fork, how many children, and where they run.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ForkRequest {
    /// Source that the children are forked from.
    pub from: ForkSource,
    /// Number of children, 1 to 10,000; 1 by default.
    #[serde(default = "super::one")]
    #[schema(default = 1, minimum = 1, maximum = 10_000)]
    pub count: u64,
    /// RAM of each child in bytes, a multiple of 2 MiB; 64 MiB by default. Only if `from` is a `guest`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Number of virtual CPUs of each child, 1 to 8; 1 by default. Only if `from` is a `guest`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u64>,
    /// Maximum private memory of each child, such as pages that it writes, in bytes; all of its RAM by default. Writes to
    /// its disk do not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_bytes: Option<u64>,
    /// Whether each child must prove that its memory matches the image and that it has its own identity; `false` by default.
    #[serde(default)]
    pub verify: bool,
    /// Whether each child is connected to the guest network of the node that it runs on; `false` by default.
    #[serde(default)]
    pub network: bool,
    /// Tenant that owns the image. An image created or opened for this fork gets this tenant, by default the caller's own or
    /// else `default`. An existing image must already belong to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Node that the children run on: a cluster node by name, ID or ID suffix, or the `host:port` of a trusted node outside the
    /// cluster. By default the children run wherever there is capacity. Not allowed if `from` is `remote`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<String>,
    /// Name of the child, which every route accepts in place of its ID; only if `count` is 1. No other running or paused machine
    /// of the tenant may have it. It has 1 to 64 of `a-z 0-9 . _ -`, and must not look like an ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Environment variables for all programs that are started in the children, and in their branches; at most 64 KiB.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub env: BTreeMap<String, Secret>,
    /// Labels, lifetime, egress rules and published ports of the children.
    #[serde(default, skip_serializing_if = "Terms::is_empty")]
    pub terms: Terms,
    /// Time to wait for room, in milliseconds, if a quota is reached or the cluster is full; at most an hour. 0 by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 3_600_000)]
    pub wait_ms: Option<u64>,
    /// Program to run in each child as soon as it has started, on the child's node. The response waits for all of them, and has
    /// their results. Without `background`, `timeout_ms` is 60,000 by default and at most 3,600,000. `stream` is not allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exec: Option<Box<ExecRequest>>,
    /// Only between the nodes of a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(ignore)]
    pub purpose: Option<ForkPurpose>,
    /// The image that `from` names, as a patch in base64. Only between the nodes of a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(ignore)]
    pub patch: Option<Secret>,
    /// Whether the child replaces a machine of the same node, and so needs no quota of its own. Never sent.
    #[serde(skip)]
    pub is_replacement: bool,
    /// The purpose of the children, if a service of the node forks them for itself. Never sent.
    #[serde(skip)]
    pub child_purpose: Purpose,
}

impl ForkRequest {
    /// Creates a request for one child, with all defaults.
    #[must_use]
    pub fn of(from: ForkSource) -> Self {
        let (memory_bytes, vcpus, limit_bytes, tenant, on, terms, purpose) = Default::default();
        let (verify, network, wait_ms, exec, is_replacement) = Default::default();
        Self {
            from,
            count: 1,
            memory_bytes,
            vcpus,
            limit_bytes,
            verify,
            network,
            tenant,
            on,
            name: None,
            env: BTreeMap::new(),
            terms,
            wait_ms,
            exec,
            purpose,
            patch: None,
            is_replacement,
            child_purpose: Purpose::User,
        }
    }
}

/// Guest that is built into farfork: `probe` is a small test program that can verify its own memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Guest {
    /// A small test program that can verify its own memory.
    Probe,
}

/// Source of a fork. IDs may be shortened to their last 4 or more hex digits.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ForkSource {
    /// Guest that is built into farfork; it is started, warmed up and frozen first.
    Guest(Guest),
    /// ID or digest of an image.
    Image(String),
    /// Name of a template.
    Template(String),
    /// ID or name of a running machine; it is frozen first, and keeps running.
    Machine(String),
    /// Image that other nodes hold; its children run before its memory has arrived on this node.
    Remote(RemoteSource),
}

/// Request to branch a running machine: it is frozen briefly, keeps running, and children are forked from that instant.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BranchRequest {
    /// Number of children, 1 to 10,000; 1 by default.
    #[serde(default = "super::one")]
    #[schema(default = 1, minimum = 1, maximum = 10_000)]
    pub count: u64,
    /// Maximum private memory of each child, such as pages that it writes, in bytes; the parent's limit by default. Writes
    /// to its disk do not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_bytes: Option<u64>,
    /// Whether each child is connected to the node's guest network; `false` by default.
    #[serde(default)]
    pub network: bool,
    /// Node that the children run on, as for a fork; by default the machine's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<String>,
    /// Name of the child, which every route accepts in place of its ID; only if `count` is 1. No other running or paused machine
    /// of the tenant may have it. It has 1 to 64 of `a-z 0-9 . _ -`, and must not look like an ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Environment variables for all programs that are started in the children, and in their branches; at most 64 KiB.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub env: BTreeMap<String, Secret>,
    /// Labels, lifetime, egress rules and published ports of the children.
    #[serde(default, skip_serializing_if = "Terms::is_empty")]
    pub terms: Terms,
    /// Time to wait for room, in milliseconds, if a quota is reached or the cluster is full; at most an hour. 0 by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 3_600_000)]
    pub wait_ms: Option<u64>,
    /// Program to run in each child as soon as it has started, on the child's node. The response waits for all of them, and has
    /// their results. Without `background`, `timeout_ms` is 60,000 by default and at most 3,600,000. `stream` is not allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exec: Option<Box<ExecRequest>>,
}

impl BranchRequest {
    /// Creates a request for `count` children, with all defaults.
    #[must_use]
    pub fn of(count: u64) -> Self {
        Self {
            count,
            limit_bytes: None,
            network: false,
            on: None,
            name: None,
            env: BTreeMap::new(),
            terms: Terms::default(),
            wait_ms: None,
            exec: None,
        }
    }
}

/// Result of a fork or branch: the children that started, and those that failed.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ForkAnswer {
    /// Image that the children were forked from.
    pub image: Image,
    /// Other node that runs the children, if the request named one. They are not listed among this node's machines.
    pub on: Option<OtherNode>,
    /// Cost of freezing the parent machine, if one was frozen for this fork.
    pub freeze: Option<Freeze>,
    /// Children that started.
    pub children: Vec<Child>,
    /// Errors of the children that did not start. If no child started, the whole request fails with the first of these errors
    /// instead.
    pub failures: Vec<Failure>,
    /// Time from the request to the response, in microseconds.
    pub wall_us: u64,
    /// Time until the image was found, created or opened from its holders on the node that runs the children, in microseconds.
    /// With several nodes, the time of the slowest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_us: Option<u64>,
}

/// Machine that was forked and is running.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Child {
    /// ID of the child.
    #[schema(value_type = String, format = "uuid")]
    pub id: MachineId,
    /// Name of the child, if the request gave one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Time from the start of the fork until the child's first VM exit, in microseconds. See `stages_us.first_exit_seen`.
    pub first_us: u64,
    /// Breakdown of `first_us` by stage.
    pub stages_us: Stages,
    /// Whether a shell (a pre-built worker process) was ready for the child.
    pub had_shell: bool,
    /// Number of pages that the child has verified against its image, if the request set `verify`.
    pub verified_pages: Option<u64>,
    /// Time from the start of the fork until the guest had its own identity and was ready, in microseconds. Only for Linux
    /// guests.
    pub ready_us: Option<u64>,
    /// Address of the child in the guest network, if it has a network. Only with taps can its host reach this address.
    pub address: Option<String>,
    /// Address of the child on its private networks, if it has joined any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_address: Option<String>,
    /// Ports of the child that its node has published.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<PublishedPort>,
    /// Problems that did not fail the fork, such as a program that still uses the directory beneath a volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// ID of the node that the child runs on, if the cluster placed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub node: Option<NodeId>,
    /// Result of the request's `exec`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exec: Option<ExecAnswer>,
    /// Why the request's `exec` has no result, for example because the program was not found. The child is not killed for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exec_error: Option<ErrorBody>,
}

/// Time that each stage of a fork took, in microseconds. The stages follow one another and add up to `first_us`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Stages {
    /// Time to get a shell (a pre-built worker process) from the pool, or to build one, in microseconds.
    pub shell: u64,
    /// Time to send the worker process the image and the child's identity, in microseconds.
    pub send: u64,
    /// Time to map the image's memory, in microseconds.
    pub map: u64,
    /// Time to restore registers and devices, in microseconds.
    pub restore: u64,
    /// Time that the guest ran until its first VM exit, in microseconds.
    pub run: u64,
    /// Whether the guest's first VM exit was observed. If `false`, `first_us` only covers the time until the machine was
    /// restored, and is not the time until the guest ran. Omitted if `true`.
    #[serde(default = "super::jobs::yes", skip_serializing_if = "super::jobs::is_true")]
    #[schema(default = true)]
    pub first_exit_seen: bool,
}

/// Cost of freezing a machine into an image.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Freeze {
    /// Time for which the machine was paused, in microseconds.
    pub stall_us: u64,
    /// Time from the end of the pause until the image was complete, in microseconds. 0 if the children started before that.
    pub copy_us: u64,
    /// Number of 4 KiB pages that the machine had written since its last freeze or its fork. Freezes of a machine that had written at
    /// most 8 MiB do not restart the count.
    pub dirty_pages: u64,
    /// Number of extents (64 KiB each) that were copied.
    pub copied_extents: u64,
}
