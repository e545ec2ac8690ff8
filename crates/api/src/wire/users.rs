//! Users and their rights.

use control::state::Level;
use serde::{Deserialize, Serialize};
use types::Secret;
use utoipa::ToSchema;
use uuid::Uuid;

// OpenAPI schema of [`Level`], whose own crate does not depend on utoipa.
/// Access level of a user: `read` may list and show, `submit` may also fork, branch, run and kill, `admin` may also save, load
/// and remove images and templates.
#[derive(ToSchema)]
#[schema(as = Level, rename_all = "lowercase")]
#[expect(dead_code, reason = "only used as a schema")]
enum LevelSchema {
    /// May list and show.
    Read,
    /// May also fork, branch, run and kill.
    Submit,
    /// May also save, load and remove images and templates.
    Admin,
}

/// Request to add a user, who may then use the API over HTTPS.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserRequest {
    /// Name of the user.
    pub name: String,
    /// Access level of the user.
    #[schema(value_type = LevelSchema)]
    pub level: Level,
    /// Tenant whose machines and images the user may access; `default` unless given.
    pub tenant: Option<String>,
    /// Whether the user may access all tenants, and with the level `admin` also manage the cluster; `false` by default.
    #[serde(default)]
    pub all_tenants: bool,
    /// Client certificate (PEM) of the user; only its public key is checked. If omitted, a random token is generated.
    pub certificate: Option<String>,
    /// Time until the user's access expires, in seconds. By default it lasts until the user is removed.
    pub lasts_s: Option<u64>,
}

/// New user, with the settings needed to connect.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct UserAnswer {
    /// Name of the user.
    pub name: String,
    /// Bearer token of the user, which is returned only once; `null` if the user has a certificate.
    #[schema(value_type = Option<String>)]
    pub token: Option<Secret>,
    /// Digest of the cluster's certificate authority, by which clients recognise its nodes.
    pub authority: String,
    /// HTTPS address of this node, if it serves users.
    pub url: Option<String>,
    /// Whether this node presents a certificate supplied by the operator. Clients then verify it against the CA that signed it,
    /// instead of `authority`.
    #[serde(default)]
    pub has_other_certificate: bool,
}

/// Users of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct UsersAnswer {
    /// Users, sorted by name.
    pub users: Vec<UserRow>,
}

/// User who may use the API over HTTPS.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct UserRow {
    /// Name of the user.
    pub name: String,
    /// Access level of the user.
    #[schema(value_type = LevelSchema)]
    pub level: Level,
    /// Tenant whose machines and images the user may access; `null` for all tenants.
    pub tenant: Option<String>,
    /// Time until the user's access expires, in seconds; `null` if it lasts until the user is removed.
    pub expires_in_s: Option<u64>,
}

/// Identity and rights of the caller.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct WhoAnswer {
    /// Caller that sent the request, for example `user ann` or `uid 1000`.
    pub who: String,
    /// Access level of that caller.
    #[schema(value_type = LevelSchema)]
    pub level: Level,
    /// Tenant whose machines and images the caller may access; `null` for all tenants.
    pub tenant: Option<String>,
    /// ID of the responding node.
    #[schema(value_type = String, format = "uuid")]
    pub node: Uuid,
}
