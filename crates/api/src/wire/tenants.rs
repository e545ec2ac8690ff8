//! Quotas, usage and secrets of tenants.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{NodeId, Secret};
use utoipa::{IntoParams, ToSchema};
use uuid::Uuid;

/// Limits on a tenant in the whole cluster. An absent limit is taken from the default quota, or else is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Quota {
    /// Running machines, including those of tasks and builds.
    pub machines: Option<u64>,
    /// Sum of their RAM sizes, in bytes.
    pub memory_bytes: Option<u64>,
    /// Sum of their vCPUs.
    pub vcpus: Option<u64>,
    /// Bytes in the stores of all nodes, including copies.
    pub stored_bytes: Option<u64>,
    /// Builds that run at once. Fully cached builds do not count.
    pub builds: Option<u64>,
    /// Requests per second to the API and to E2B's control API.
    #[schema(minimum = 1)]
    pub requests_per_second: Option<u64>,
    /// Share of the capacity and the disk space that others leave free, in percent. With several tenants it is 75 by default.
    #[schema(minimum = 1, maximum = 100)]
    pub share_percent: Option<u8>,
}

/// Rights that a tenant's users have beyond their levels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Permissions {
    /// Whether users with the level `submit` may build, commit, load and remove the images of Docker's API, run builds without a
    /// name, and prune the build cache.
    pub submit_builds: bool,
}

/// Resources that a tenant holds.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct QuotaUse {
    /// Running machines.
    pub machines: u64,
    /// Sum of their RAM sizes, in bytes.
    pub memory_bytes: u64,
    /// Sum of their vCPUs.
    pub vcpus: u64,
    /// Bytes in the stores of all nodes.
    pub stored_bytes: u64,
    /// Running builds.
    pub builds: u64,
}

/// Quota of one tenant.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct TenantQuota {
    /// Name of the tenant.
    pub tenant: String,
    /// Limits that were set for this tenant.
    pub own: Quota,
    /// Limits that apply, including defaults.
    pub limits: Quota,
    /// Resources that it holds.
    pub used: QuotaUse,
    /// Whether its users with the level `submit` may build images.
    #[serde(default)]
    pub submit_builds: bool,
}

/// Quotas of the tenants that the caller may see.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct QuotasAnswer {
    /// Limits for tenants that have none of their own.
    pub default: Quota,
    /// Tenants, sorted by name.
    pub tenants: Vec<TenantQuota>,
}

/// Query parameters for usage.
#[derive(Clone, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct UsageQuery {
    /// First day, as `YYYY-MM-DD` in UTC; by default the oldest of the 400 that are kept.
    #[param(format = "date")]
    pub since: Option<String>,
    /// Last day; by default today.
    #[param(format = "date")]
    pub until: Option<String>,
    /// Name of a label, to get one row for each of its values.
    pub label: Option<String>,
    /// Only this tenant.
    pub tenant: Option<String>,
}

/// Resources that machines have held, multiplied by the time.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct UsageRow {
    /// Name of the tenant.
    pub tenant: String,
    /// Value of the label; `null` for machines without it, or if no label was requested.
    pub value: Option<String>,
    /// Number of machines that were started, resumed or moved.
    pub starts: u64,
    /// Running time of all machines, in seconds.
    pub machine_seconds: f64,
    /// The same, multiplied by each machine's vCPUs.
    pub vcpu_seconds: f64,
    /// The same, multiplied by each machine's RAM in GiB.
    pub gib_seconds: f64,
}

/// Usage of the tenants that the caller may see.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct UsageAnswer {
    /// Rows, sorted by tenant and value.
    pub rows: Vec<UsageRow>,
    /// IDs of nodes for which usage may be missing: they did not respond, have left without a copy, or cannot read their copies.
    #[schema(value_type = Vec<String>)]
    pub unheard: Vec<NodeId>,
}

/// Request to store a secret, which nodes add to the requests of the tenant's guests.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretRequest {
    /// The secret: one line of at most 8 KiB. It is never returned.
    #[schema(value_type = String, min_length = 1)]
    pub value: Secret,
    /// Host names such as `api.example.com` or `*.example.com`; at most 16. Only requests to these hosts get the secret. Without
    /// hosts, it is used only where a machine's egress rules refer to it.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// Name of the header; `Authorization` by default.
    #[serde(default)]
    pub header: Option<String>,
    /// Text before the value; by default `Bearer ` if no header is given, and otherwise none.
    #[serde(default)]
    pub prefix: Option<String>,
    /// Whether requests without TLS get the secret too.
    #[serde(default)]
    pub allow_http: bool,
    /// Notes on the secret; at most 2 KiB.
    #[serde(default)]
    pub metadata: BTreeMap<String, String>,
}

/// A secret, without its value.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct SecretInfo {
    /// ID of the secret, which stays when it is replaced.
    #[schema(value_type = String, format = "uuid")]
    pub id: Uuid,
    /// Tenant that owns it.
    pub tenant: String,
    /// Name of the secret.
    pub name: String,
    /// Hosts whose requests get it.
    pub hosts: Vec<String>,
    /// Name of the header.
    pub header: String,
    /// Text before the value.
    pub prefix: String,
    /// Whether requests without TLS get it too.
    pub allow_http: bool,
    /// Notes on the secret.
    pub metadata: BTreeMap<String, String>,
    /// Number of times that it has been stored.
    pub version: u64,
    /// Time at which it was first stored, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// Time at which it was last stored, in milliseconds since 1970.
    pub updated_unix_ms: u64,
}

/// Secrets of the tenants that the caller may see.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct SecretsAnswer {
    /// Secrets, sorted by tenant and name.
    pub secrets: Vec<SecretInfo>,
}
