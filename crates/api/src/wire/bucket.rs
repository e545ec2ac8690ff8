//! API type for the bucket that is the durable tier of a cluster.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ErrorBody;

/// The cluster's templates and paused machines that have reached the bucket, and those that have not. Covers only the tenants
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
    /// Templates and paused machines that a new cluster would not get from the bucket, however long you wait.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<LeftOutOfBucket>,
    /// Number of checkpoints, if there are any. A new cluster does not get them either.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_out_checkpoints: Option<u64>,
    /// Why the bucket cannot be used now. The numbers are then 0 and the lists are empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorBody>,
}

/// Template or paused machine that a new cluster would not get from the bucket.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct LeftOutOfBucket {
    /// Name of the template, or ID of the machine.
    pub name: String,
    /// Reason why it is left out.
    pub reason: String,
}
