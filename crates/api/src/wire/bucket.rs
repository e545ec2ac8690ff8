//! API type for the bucket that is the durable tier of a cluster.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ErrorBody;

/// The cluster's objects that have reached the bucket, and those that have not. Covers only the tenants
/// that the caller may access.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct BucketAnswer {
    /// URL of the bucket (`--store-bucket`).
    pub url: String,
    /// Number of templates, snapshots and tags that a new cluster could run from the bucket.
    pub templates: u64,
    /// Number of paused machines that a new cluster could resume from the bucket.
    pub paused_machines: u64,
    /// Names of the templates that have not reached the bucket yet, or of which it has lost a part.
    pub pending_templates: Vec<String>,
    /// IDs of the paused machines that have not reached the bucket yet, or of which it has lost a part.
    pub pending_machines: Vec<String>,
    /// Number of volumes whose current version is in the bucket, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<u64>,
    /// Number of checkpoints and bases of diffs in the bucket, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoints: Option<u64>,
    /// Names of the volumes whose current version has not reached the bucket yet, or of which it has lost a part.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_volumes: Vec<String>,
    /// IDs of the checkpoints that have not reached the bucket yet, or of which it has lost a part.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_checkpoints: Vec<String>,
    /// Why the bucket cannot be used now. The numbers are then 0 and the lists are empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorBody>,
}
