//! Remote forks: residency of images, source nodes, and trust between nodes.

use serde::{Deserialize, Serialize};
use types::NodeId;
use utoipa::ToSchema;

use super::Role;

/// Image that other nodes hold, and where to read it.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoteSource {
    /// Digest of the image: 64 hex digits.
    #[schema(pattern = "^[0-9a-f]{64}$")]
    pub image: String,
    /// Addresses (`host:port`) of 1 to 16 nodes that hold the image, wholly or in part.
    pub holders: Vec<String>,
}

/// Other node that runs children of a fork.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct OtherNode {
    /// ID of the node.
    #[schema(value_type = String, format = "uuid")]
    pub node: NodeId,
    /// Address on which the node listens for other nodes.
    pub address: String,
}

/// Health of a source node. A `good` source is used. A `suspect` source failed several times in a row, and is used only if no
/// good one is available. A `quarantined` source sent data that failed verification, and is not used for 10 s. A `gone` source
/// is unreachable, or no longer lets this node read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum SourceState {
    /// The source is used.
    Good,
    /// The source failed several times in a row, and is used only if no good one is available.
    Suspect,
    /// The source sent data that failed verification, and is not used for 10 s.
    Quarantined,
    /// The source cannot be reached, or no longer lets this node read.
    Gone,
}

impl SourceState {
    /// Returns whether memory may still be requested from the source.
    #[must_use]
    pub fn is_usable(self) -> bool {
        matches!(self, Self::Good | Self::Suspect)
    }
}

/// Residency of an image on a node. Machines run before the image is fully resident: missing pages are fetched on first access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Residency {
    /// Share of the image's memory that is resident, in percent; 100 only once the image is fully resident (settled).
    #[schema(maximum = 100)]
    pub settled_percent: u8,
    /// Whether the image is fully resident (settled): all of its memory is on this node and verified.
    pub is_settled: bool,
    /// Time from opening the image until it was fully resident (settled), in microseconds. `null` for an image that was created or
    /// loaded on this node.
    pub settled_after_us: Option<u64>,
    /// Size of the image's non-zero memory, in bytes.
    pub data_bytes: u64,
    /// Part of `data_bytes` that is resident on this node, in bytes.
    pub resident_bytes: u64,
    /// Part of `data_bytes` that is only on other nodes, in bytes.
    pub remote_bytes: u64,
    /// Number of page faults of machines on memory that was not resident yet.
    pub faults: u64,
    /// Size of the image's memory that was received from other nodes, as sent over the network, in bytes.
    pub wire_bytes: u64,
    /// Number of running machines on this node that were forked from the image.
    pub children: u32,
    /// Nodes that the image's memory is read from. Empty for an image that was created or loaded on this node.
    pub sources: Vec<Source>,
    /// Reason why the missing memory can no longer be fetched, if the transfer has failed.
    pub failed: Option<Failed>,
}

/// Node that an image's memory is read from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Source {
    /// Address on which the source listens.
    pub address: String,
    /// ID of the source, once it has been reached.
    #[schema(value_type = Option<String>, format = "uuid")]
    pub node: Option<NodeId>,
    /// Health of the source, which decides whether memory is requested from it.
    pub state: SourceState,
    /// Number of extents (64 KiB of memory each) received from the source.
    pub extents: u64,
    /// Size of those extents on the network, in bytes.
    pub bytes: u64,
    /// Number of failed requests to the source.
    pub failures: u64,
}

/// Reason why an image's missing memory can no longer be fetched. A machine that accesses it is killed with this reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Failed {
    /// Reason code from a fixed list, for programs, such as `PAGE_SOURCE_LOST`.
    pub reason: String,
    /// Human-readable details of the reason.
    pub detail: String,
}

/// Certificate by which a node proves its identity.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Certificate {
    /// ID of the node that the certificate belongs to.
    #[schema(value_type = String, format = "uuid")]
    pub node: NodeId,
    /// Role of that node in its cluster.
    pub role: Role,
    /// Digest (BLAKE3, in hex) of the certificate in DER format.
    pub fingerprint: String,
    /// Time at which the certificate expires, in milliseconds since 1970.
    pub not_after_unix_ms: u64,
    /// The certificate in PEM format.
    pub pem: String,
}

/// Node that is trusted to read images from this one, and to fork here.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct TrustedNode {
    /// Certificate by which the trusted node proves its identity.
    pub certificate: Certificate,
    /// Tenants whose images the node may read from this node and fork on it.
    pub tenants: Vec<String>,
}

/// Nodes that this node trusts.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct TrustAnswer {
    /// Trusted nodes, sorted by ID.
    pub nodes: Vec<TrustedNode>,
}

/// Request to trust another node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TrustRequest {
    /// Certificate of the node in PEM format; at most 16 KiB.
    pub certificate: String,
    /// Tenants whose images the node may read from this node and fork on it; `default` unless given.
    #[serde(default = "default_tenant")]
    pub tenants: Vec<String>,
}

/// Addresses of a node for other nodes.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NetworkAnswer {
    /// Address on which the node listens for other nodes, if it does.
    pub listening: Option<String>,
    /// Address at which other nodes reach this one, if it was configured.
    pub advertise: Option<String>,
}

impl Residency {
    /// Formats the residency for a table: `yes`, `no: PAGE_SOURCE_LOST`, or a percentage.
    #[must_use]
    pub fn in_short(&self) -> String {
        match &self.failed {
            Some(Failed { reason, .. }) => format!("no: {reason}"),
            None => format_settled(Some(self.settled_percent)),
        }
    }
}

/// Formats a resident percentage for a table: `yes` for 100, or `-` if unknown.
#[must_use]
pub fn format_settled(percent: Option<u8>) -> String {
    match percent {
        Some(100) => "yes".to_owned(),
        Some(percent) => format!("{percent} %"),
        None => "-".to_owned(),
    }
}

fn default_tenant() -> Vec<String> {
    vec![types::Tenant::default_tenant().into()]
}

/// Map of the parts of an image that a node has.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ExtentsAnswer {
    /// The image's non-zero extents, first RAM and then disk, in at most 256 equal groups. Each number is the percentage of its
    /// group that has arrived.
    pub groups: Vec<u32>,
    /// Progress of the transfer.
    pub residency: Option<Residency>,
}
