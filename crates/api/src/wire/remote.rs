//! What goes over the wire about other nodes: what of an image is here, who runs children elsewhere, who is trusted.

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
    /// Id of the node.
    #[schema(value_type = String, format = "uuid")]
    pub node: NodeId,
    /// Address on which the node listens for other nodes.
    pub address: String,
}

/// Whether a source is still asked for memory: `good` ones are; `suspect` ones, which failed several times in a row, only if no
/// good one can be; `quarantined` ones not for 10 s, since they sent bytes that did not verify; `gone` ones cannot be reached,
/// or no longer let this node read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum SourceState {
    /// The source is asked.
    Good,
    /// The source failed several times in a row, and is asked only if no good one can be.
    Suspect,
    /// The source sent bytes that did not verify, and is never asked again.
    Quarantined,
    /// The source cannot be reached, or no longer lets this node read.
    Gone,
}

impl SourceState {
    /// Whether it may still give something.
    #[must_use]
    pub fn is_asked(self) -> bool {
        matches!(self, Self::Good | Self::Suspect)
    }
}

/// How much of an image is resident on a node. Its machines run before all of it is: missing pages are fetched on first access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Residency {
    /// Share of the image's memory that is resident, in percent; 100 only once the image is fully resident (settled).
    #[schema(maximum = 100)]
    pub settled_percent: u8,
    /// Whether the image is fully resident (settled): all of its memory is on this node and verified.
    pub is_settled: bool,
    /// Time from opening the image until it was fully resident (settled), in microseconds. `null` for an image that was made or
    /// loaded on this node.
    pub settled_after_us: Option<u64>,
    /// Size of the image's memory that is not zero, in bytes.
    pub data_bytes: u64,
    /// How much of `data_bytes` is resident on this node, in bytes.
    pub resident_bytes: u64,
    /// How much of `data_bytes` is only on other nodes, in bytes.
    pub remote_bytes: u64,
    /// Number of page faults of machines on memory that was not resident yet.
    pub faults: u64,
    /// Size of the image's memory that was received from other nodes, as sent over the network, in bytes.
    pub wire_bytes: u64,
    /// Number of running machines on this node that were forked from the image.
    pub children: u32,
    /// Nodes that the image's memory is read from. Empty for an image that was made or loaded on this node.
    pub sources: Vec<Source>,
    /// Why the missing memory can no longer be fetched, if that is so.
    pub failed: Option<Failed>,
}

/// Node that an image's memory is read from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Source {
    /// Address on which the source listens.
    pub address: String,
    /// Id of the source, once it has been reached.
    #[schema(value_type = Option<String>, format = "uuid")]
    pub node: Option<NodeId>,
    /// Whether the source is still asked for memory.
    pub state: SourceState,
    /// Number of extents (64 KiB of memory each) received from the source.
    pub extents: u64,
    /// Size of those extents on the network, in bytes.
    pub bytes: u64,
    /// Number of requests that the source did not answer as asked.
    pub failures: u64,
}

/// Why an image's missing memory can no longer be fetched. Its machines end with this reason once they touch it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Failed {
    /// Reason code from a fixed list, for programs, such as `PAGE_SOURCE_LOST`.
    pub reason: String,
    /// Details of the reason, with numbers, for people.
    pub detail: String,
}

/// Certificate by which a node proves its identity.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Certificate {
    /// Id of the node that the certificate belongs to.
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
    /// Tenants whose images the node may read here, and have forked here.
    pub tenants: Vec<String>,
}

/// Nodes that this node trusts.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct TrustAnswer {
    /// Trusted nodes, sorted by id.
    pub nodes: Vec<TrustedNode>,
}

/// Request to trust another node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TrustRequest {
    /// Certificate of the node in PEM format; at most 16 KiB.
    pub certificate: String,
    /// Tenants whose images the node may read here, and have forked here; `default` unless given.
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
    /// For people: `yes`, `no: PAGE_SOURCE_LOST`, or how much in percent.
    #[must_use]
    pub fn in_short(&self) -> String {
        match &self.failed {
            Some(Failed { reason, .. }) => format!("no: {reason}"),
            None => settled_in_short(Some(self.settled_percent)),
        }
    }
}

/// For people: `yes`, how much in percent, or `-` if it is not known.
#[must_use]
pub fn settled_in_short(percent: Option<u8>) -> String {
    match percent {
        Some(100) => "yes".to_owned(),
        Some(percent) => format!("{percent} %"),
        None => "-".to_owned(),
    }
}

fn default_tenant() -> Vec<String> {
    vec![types::Tenant::default_tenant().into()]
}
