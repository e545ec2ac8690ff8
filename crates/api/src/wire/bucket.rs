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
    /// Number of templates, snapshots and tags that are in the bucket.
    pub templates: u64,
    /// Number of paused machines that are in the bucket.
    pub paused_machines: u64,
    /// Names of the templates that have not reached the bucket yet.
    pub pending_templates: Vec<String>,
    /// IDs of the paused machines that have not reached the bucket yet.
    pub pending_machines: Vec<String>,
    /// Why the bucket cannot be used now. The numbers are then 0 and the lists are empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorBody>,
}
