//! Events of a cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId};
use utoipa::{IntoParams, ToSchema};
use uuid::Uuid;

use super::lifecycle::{Lifecycle, known_lifecycle};

/// Type of the event that reports a gap in the stream.
pub const MISSED: &str = "events.missed";

/// Event of a machine, build, template, node or job.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ClusterEvent {
    /// Position in the stream, for `after`. It is the same at every node, and IDs sort as text in the order of the stream.
    #[schema(required)]
    pub id: String,
    /// Time of the event, in milliseconds since 1970.
    #[schema(required)]
    pub unix_ms: u64,
    /// Type, such as `machine.started`. docs/guide/events.md lists them; ignore unknown ones.
    #[serde(rename = "type")]
    #[schema(required)]
    pub kind: String,
    /// Tenant, unless the event concerns a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// ID of the node that the event is about, or on which it has happened.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub node: Option<NodeId>,
    /// ID of the machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub machine: Option<MachineId>,
    /// State of the machine after the event.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "known_lifecycle")]
    pub lifecycle: Option<Lifecycle>,
    /// ID of the machine that it was branched from.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub parent: Option<MachineId>,
    /// Labels of the machine.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Time from the start of the fork until the machine was ready, in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready_us: Option<u64>,
    /// ID of the job.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub job: Option<Uuid>,
    /// ID that the events of one build share.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub build: Option<Uuid>,
    /// Name of the machine, template, node or job, or of what is built.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Code for programs: why a machine has ended, a build has failed, or events were missed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Details for people.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

impl ClusterEvent {
    /// Creates an event. It gets its ID and time when it is read.
    #[must_use]
    pub fn new(kind: &str, tenant: Option<&types::Tenant>) -> Self {
        Self { kind: kind.to_owned(), tenant: tenant.map(ToString::to_string), ..Self::default() }
    }
}

/// Query parameters for events.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct EventsQuery {
    /// ID of the last event that was received, or `0` for all that are retained; by default the present. The header
    /// `Last-Event-ID` overrides it.
    #[param(pattern = "^(0|[0-9a-f]{24})$")]
    pub after: Option<String>,
    /// Whether to wait for further events; `true` by default.
    pub follow: Option<bool>,
    /// Comma-separated prefixes of the wanted types, such as `machine,job.finished`. `events.missed` is always sent.
    #[serde(rename = "type")]
    pub kinds: Option<String>,
}
