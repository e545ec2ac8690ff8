//! Labels, lifetimes and network rules of machines; paused machines.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId};
use utoipa::ToSchema;

use super::lifecycle::{Lifecycle, known_lifecycle};
use crate::rules::TEMPLATE_LABEL;

/// Labels, lifetime, rate limits, volumes and network rules of machines. They survive a pause. A branch inherits the rate
/// limits that its request does not name. Every copy of a machine inherits its deny list, and its allow list unless it gives one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Terms {
    /// User-defined labels; at most 64, and 16 KiB in total.
    pub labels: BTreeMap<String, String>,
    /// Lifetime of each machine, in milliseconds; unlimited by default.
    #[schema(minimum = 1)]
    pub lifetime_ms: Option<u64>,
    /// Action when the lifetime expires; `kill` by default. A machine that this has paused stays until it is removed, or for as many
    /// seconds as its label `farfork.keep-paused` says.
    pub at_end: AtEnd,
    /// Restrictions on each machine's internet access. With `network` this needs a node with `--guest-router` or
    /// `--guest-nat`. Without `network`, machines that have a network interface are connected on such nodes, and others run
    /// without a network.
    pub egress: Option<Egress>,
    /// Ports of each machine to publish on its node, as `[ADDRESS:]HOST_PORT:PORT`; at most 16. The address is 127.0.0.1 by
    /// default, and host port 0 picks a free port. Only for admins of all tenants.
    pub publish: Vec<String>,
    /// Limits on each machine's CPU time, disk and network; none by default.
    #[serde(skip_serializing_if = "RateLimits::is_empty")]
    pub rate_limits: RateLimits,
    /// Volumes to mount; at most 8, including those that the machines inherit. Needs a cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<super::VolumeMount>,
    /// Private networks to join; at most 8. The machines run on the node of the other members, and have internet access unless
    /// all these networks are internal and the request does not set `network`. Needs a cluster, and is not allowed in a branch.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<super::NetworkJoin>,
    /// Whether a Linux guest is saved to a standby once it is owned, so that it survives the loss of its node. True by default; a
    /// branch inherits the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub survive: Option<bool>,
    /// Time without requests, traffic or CPU use after which a Linux guest is paused, in milliseconds. A request or a connection to
    /// one of its ports resumes it. Never by default; a branch inherits the value. Members of private networks stay awake.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1000)]
    pub idle_ms: Option<u64>,
}

/// Limits on how fast a machine may use its host. A machine that reaches one is slowed down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RateLimits {
    /// CPU time of all vCPUs together, in thousandths of a CPU, 50 to 32,000. The node needs control groups.
    #[schema(minimum = 50, maximum = 32_000)]
    pub cpu_millis: Option<u64>,
    /// Bytes per second that are read from and written to the disk; at least 65,536. A request counts for at least 4 KiB.
    #[schema(minimum = 65_536)]
    pub disk_bytes_per_second: Option<u64>,
    /// Bytes per second in each direction of the network interface; at least 65,536.
    #[schema(minimum = 65_536)]
    pub network_bytes_per_second: Option<u64>,
}

impl RateLimits {
    /// Returns whether nothing is limited.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Terms {
    /// Returns the source that the machine's fork has recorded, because its template has only a hidden name.
    #[must_use]
    pub fn template(&self) -> Option<String> {
        self.labels.get(TEMPLATE_LABEL).cloned()
    }

    /// Returns the labels without the template, which responses have as a field.
    pub fn own_labels(&self) -> impl Iterator<Item = (&String, &String)> {
        self.labels.iter().filter(|(name, _)| *name != TEMPLATE_LABEL)
    }

    /// Returns a copy of [`Self::own_labels`].
    #[must_use]
    pub fn listed_labels(&self) -> BTreeMap<String, String> {
        self.own_labels().map(|(name, value)| (name.clone(), value.clone())).collect()
    }

    /// Returns whether all fields have their defaults.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Action when a machine's lifetime expires: `kill` or `pause`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum AtEnd {
    /// Kill the machine.
    #[default]
    Kill,
    /// Pause the machine.
    Pause,
}

impl AtEnd {
    /// Returns whether this is the default, [`Self::Kill`].
    #[must_use]
    pub fn is_kill(&self) -> bool {
        *self == Self::Kill
    }
}

/// Egress rules of a machine: it may reach destinations that are allowed or not denied. Private networks stay blocked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Egress {
    /// Addresses, ranges such as `192.0.2.0/24`, and names such as `example.com` or `*.example.com`; at most 256.
    pub allow: Vec<String>,
    /// Addresses and ranges, `0.0.0.0/0` for all; at most 256.
    pub deny: Vec<String>,
    /// Headers that the node sets in requests, by host name and header name; at most 16 KiB. `${secrets.NAME}` in a value is
    /// replaced with a stored secret. Needs a cluster, and is not available in jobs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, BTreeMap<String, String>>)]
    pub headers: HeaderRules,
}

/// Values of headers, by host pattern and header name.
pub type HeaderRules = BTreeMap<String, BTreeMap<String, types::Secret>>;

impl Egress {
    /// Returns the rules for these lists. An allow list alone denies everything else.
    #[must_use]
    pub fn of_lists(allow: Vec<String>, mut deny: Vec<String>) -> Option<Self> {
        if deny.is_empty() && !allow.is_empty() {
            deny.push(Self::ALL.to_owned());
        }
        (!deny.is_empty()).then_some(Self { allow, deny, ..Self::default() })
    }

    /// The range of all addresses.
    pub const ALL: &str = "0.0.0.0/0";
}

/// Port of a machine that is published on its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PublishedPort {
    /// Address and port on the node's host.
    pub address: String,
    /// Port in the machine.
    pub port: u16,
}

/// Paused machine: it is stored on disk and uses no memory.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PausedMachine {
    /// ID of the machine, which it keeps when it is resumed.
    #[schema(value_type = String, format = "uuid")]
    pub id: MachineId,
    /// Name of the machine, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Template or container image that the machine descends from, if that is known. A removed template is not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// Tenant that owns the machine.
    pub tenant: String,
    /// `paused`, or `resuming` while a node starts the machine.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "known_lifecycle")]
    pub lifecycle: Option<Lifecycle>,
    /// Labels that the machine was forked with.
    pub labels: BTreeMap<String, String>,
    /// Time at which the machine was forked, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// Time from the start of the fork until the machine was ready, in microseconds, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_us: Option<u64>,
    /// ID of the machine that this one was branched from, or whose snapshot it was forked from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub parent: Option<MachineId>,
    /// IDs of the nodes that store a copy.
    #[schema(value_type = Vec<String>)]
    pub copies: Vec<NodeId>,
    /// Digest of the image with which the machine's history begins, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin_digest: Option<String>,
    /// Whether the machine comes from a backup, and cannot be resumed before `farfork restore --take-over`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_held: bool,
    /// Whether the machine was paused because it was idle. A request or a connection to one of its ports resumes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_asleep: bool,
}

impl PausedMachine {
    /// Returns the machine's state for tables.
    #[must_use]
    pub fn state(&self) -> &'static str {
        match self.lifecycle.unwrap_or(Lifecycle::Paused) {
            Lifecycle::Paused if self.is_asleep => "asleep",
            lifecycle => lifecycle.as_str(),
        }
    }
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
    /// Node to run the machine on, by name, ID or ID suffix. By default a node that has a copy, or else any with capacity.
    pub on: Option<String>,
    /// Lifetime from now on, in milliseconds; by default the machine's previous lifetime.
    #[schema(minimum = 1)]
    pub lifetime_ms: Option<u64>,
}

/// Machine that was resumed or started.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Resumed {
    /// ID of the machine.
    #[schema(value_type = String, format = "uuid")]
    pub id: MachineId,
    /// ID of the node that the machine runs on.
    #[schema(value_type = String, format = "uuid")]
    pub node: NodeId,
}
