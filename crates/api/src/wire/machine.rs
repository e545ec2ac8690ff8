//! Machines, and queries for them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{ImageId, MachineId, NodeId};
use utoipa::{IntoParams, ToSchema};

use super::lifecycle::{Lifecycle, known_lifecycle};
use super::{AtEnd, Console, Cpu, PublishedPort, Ready, Residency, Stages, TaskOf, Usage};

/// Machine (microVM) that runs or has run on a node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Machine {
    /// ID of the machine.
    #[schema(value_type = String, format = "uuid")]
    pub id: MachineId,
    /// Name of the machine, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Template or container image that the machine descends from, if that is known. A removed template is not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// RAM of the machine, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Number of virtual CPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u8>,
    /// ID of the image that the machine was forked from.
    #[schema(value_type = String, format = "uuid")]
    pub image: ImageId,
    /// Digest of that image, which is the same on every node. `null` if it has not been hashed, or is no longer in memory.
    #[serde(default)]
    pub image_digest: Option<String>,
    /// Digest of the image with which the machine's history begins, if that is known. Unlike `image_digest`, it stays the same
    /// after a move, a resume or a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin_digest: Option<String>,
    /// Tenant that owns the machine.
    pub tenant: String,
    /// ID of the machine that the image was frozen from, if it was created by freezing a running machine.
    #[schema(value_type = Option<String>, format = "uuid")]
    pub parent: Option<MachineId>,
    /// Whether the machine is running or has exited.
    pub state: State,
    /// State of the machine, including an operation in progress.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "known_lifecycle")]
    pub lifecycle: Option<Lifecycle>,
    /// Reason and time of the machine's exit, if it has exited.
    pub ended: Option<EndedBecause>,
    /// Time at which the machine was forked, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// Time from the start of the fork until the machine was ready, in microseconds, if that is known. Unlike `first_us` and
    /// `ready`, it stays the same after a move, a resume, a rollback or an adoption.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_us: Option<u64>,
    /// Time from the start of the fork until the machine's first VM exit, in microseconds. See `stages_us.first_exit_seen`.
    pub first_us: u64,
    /// Breakdown of `first_us` by stage.
    pub stages_us: Stages,
    /// Whether a shell (a pre-built worker process) was ready for the machine.
    pub had_shell: bool,
    /// Number of pages that the machine has verified against its image, if the fork set `verify`.
    pub verified_pages: Option<u64>,
    /// Maximum private memory of the machine, such as pages that it writes, in bytes; `null` if no limit was given.
    pub limit_bytes: Option<u64>,
    /// Limits on the machine's CPU time, disk and network, if it has any.
    #[serde(default, skip_serializing_if = "super::RateLimits::is_empty")]
    pub rate_limits: super::RateLimits,
    /// Destinations that the machine may reach even if `deny` covers them. Its branches inherit the list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<String>,
    /// Destinations that the machine may not reach. Its branches inherit the list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<String>,
    /// Volumes that the machine has mounted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<super::VolumeMount>,
    /// Private networks that the machine has joined.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<super::NetworkJoin>,
    /// Address of the machine on its private networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_address: Option<String>,
    /// Report that the guest sent once it had its own identity. Only for Linux guests.
    pub ready: Option<Ready>,
    /// Share of the machine's image that is resident on its node, in percent; 100 only once the image is fully resident
    /// (settled). Only while the machine runs.
    pub settled_percent: Option<u8>,
    /// Labels that the machine was forked with.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Time at which the machine's lifetime expires, in milliseconds since 1970, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ends_unix_ms: Option<u64>,
    /// Action when the lifetime expires; omitted for `kill`.
    #[serde(default, skip_serializing_if = "AtEnd::is_kill")]
    pub at_end: AtEnd,
    /// Ports of the machine that its node has published.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<PublishedPort>,
    /// Task of a job that the machine runs, if it runs one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskOf>,
    /// ID of the node that the machine is on, in a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub node: Option<NodeId>,
}

impl Machine {
    /// Returns `lifecycle`, or its equivalent of `state` if the node has not sent a known one.
    #[must_use]
    pub fn lifecycle_or_state(&self) -> Lifecycle {
        self.lifecycle.unwrap_or(match self.state {
            State::Running => Lifecycle::Running,
            State::Ended => Lifecycle::Ended,
        })
    }
}

/// State of a machine: `running`, as far as its node knows, or `ended`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The machine runs, as far as its node knows.
    Running,
    /// The machine has exited.
    Ended,
}

/// Reason and time of a machine's exit.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct EndedBecause {
    /// Reason code from a fixed list, for programs, such as `KILLED`, `GUEST_SHUTDOWN` or `OOM`.
    pub reason: String,
    /// Human-readable details of the reason.
    pub detail: String,
    /// Time at which the machine exited, in milliseconds since 1970.
    pub unix_ms: u64,
}

/// Lifetime of a machine.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LifetimeRequest {
    /// Remaining lifetime of the machine, in milliseconds; `null` for unlimited.
    #[schema(minimum = 1)]
    pub lifetime_ms: Option<u64>,
}

/// Query parameters for listing machines.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct MachinesQuery {
    /// State of the machines to list: `running`, `ended` or `all`; `running` by default.
    #[serde(default)]
    #[param(inline)]
    pub state: Listed,
    /// Label to filter by, as `name=value`, or `name` for any value.
    #[serde(default)]
    pub label: Option<String>,
    /// Maximum number of machines in the response; all by default.
    #[serde(default)]
    #[param(value_type = Option<u32>, minimum = 1)]
    pub limit: Option<std::num::NonZeroU32>,
    /// List only the machines after this one: the `next` of an earlier response.
    #[serde(default)]
    #[param(value_type = Option<String>, format = "uuid")]
    pub after: Option<MachineId>,
}

impl MachinesQuery {
    /// Returns whether a machine matches the filters.
    #[must_use]
    pub fn wants(&self, machine: &Machine) -> bool {
        let other_state = match self.state {
            Listed::All => None,
            Listed::Running => Some(State::Ended),
            Listed::Ended => Some(State::Running),
        };
        if Some(machine.state) == other_state || Some(machine.id) <= self.after {
            return false;
        }
        self.wants_labels(&machine.labels)
    }

    /// Returns whether a machine's labels match the filter `label`.
    #[must_use]
    pub fn wants_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        let Some(label) = &self.label else { return true };
        match label.split_once('=') {
            Some((name, value)) => labels.get(name).is_some_and(|its| its == value),
            None => labels.contains_key(label),
        }
    }
}

/// State filter: running machines, exited machines (the newest 10,000 are remembered), or all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Listed {
    /// Running machines.
    #[default]
    Running,
    /// Machines that have exited; the newest 10,000 are remembered.
    Ended,
    /// Running and exited machines.
    All,
}

/// List of machines.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct MachinesAnswer {
    /// Machines, oldest first; in a cluster, those of all nodes.
    pub machines: Vec<Machine>,
    /// IDs of cluster nodes that did not respond. Their machines are missing from the list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub unheard: Vec<NodeId>,
    /// IDs of cluster nodes that were not asked, because they are lost. Their machines count as ended, but one that is only
    /// cut off from the network still runs them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub lost: Vec<NodeId>,
    /// IDs of machines that exist only as saves, and will resume by themselves: those that a stopping node has saved without a
    /// quorum, and those that wait for their standby after the loss of their node. The query's filters do not apply.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub saved: Vec<MachineId>,
    /// If `limit` has cut the list short, the value of `after` for the rest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub next: Option<MachineId>,
}

/// Machine with its resource usage and console output.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct MachineAnswer {
    /// The machine itself: its state, origin and times.
    pub machine: Machine,
    /// Current resource usage of the machine, if it is running.
    pub usage: Option<Usage>,
    /// Residency of the machine's image on its node, if the machine is running.
    pub residency: Option<Residency>,
    /// Last output of the machine on its serial port.
    pub console: Console,
    /// CPU that the machine's guest sees.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Cpu>,
    /// Whether the machine would survive the loss of its node, if it is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protection: Option<Protection>,
}

/// Protection of a machine against the loss of its node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Protection {
    /// Whether the standby has a save with every change that was acknowledged.
    pub is_protected: bool,
    /// Whether the guest is stopped, because its node reaches neither its standby nor a quorum.
    pub is_suspended: bool,
    /// ID of the node that has the machine's last save. It is the machine's own node if no other can take that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub standby: Option<NodeId>,
    /// Time of that save, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved_unix_ms: Option<u64>,
    /// Why the machine is not protected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}
