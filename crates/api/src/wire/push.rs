//! API types for pushing templates to container registries, and for pulling them.

use serde::{Deserialize, Serialize};
use types::Secret;
use utoipa::ToSchema;

/// Credentials for a registry. The node keeps them only in memory, until the transfer is complete.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RegistryCredentials {
    /// User name. Without it, `secret` is an identity token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Password of the user, or an identity token.
    #[schema(value_type = String)]
    pub secret: Secret,
}

/// Request to push a template to a registry.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PushRequest {
    /// Destination, as `docker://[HOST[:PORT]/]REPOSITORY[:TAG]`.
    pub to: String,
    /// Credentials for the registry; none by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<RegistryCredentials>,
    /// Up to 16 signatures of the template's digest, each as `ed25519:KEY:SIGNATURE` in hex; none by default.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub signatures: Vec<String>,
    /// Tags of the same repository whose packs the artifact may share. An empty list shares nothing. By default the node looks
    /// for related tags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bases: Option<Vec<String>>,
}

/// Result of a push.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PushAnswer {
    /// Name of the template.
    pub name: String,
    /// The artifact, named by the digest of its manifest.
    pub reference: String,
    /// Compressed size of the template, in bytes.
    pub total_bytes: u64,
    /// Size of the parts that the registry lacked, in bytes.
    pub uploaded_bytes: u64,
}

/// Request to pull a template from a registry.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PullRequest {
    /// Source, as `docker://[HOST[:PORT]/]REPOSITORY[:TAG][@DIGEST]`.
    pub from: String,
    /// Credentials for the registry; none by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<RegistryCredentials>,
    /// Whether to respond only when the whole template has arrived; `false` by default.
    #[serde(default)]
    pub wait: bool,
}

/// Content of a template: its digest, and how much of it is still in a registry.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct TemplateContent {
    /// Name of the template.
    pub name: String,
    /// Digest of the template's image, which signatures cover.
    pub digest: String,
    /// State of the download; `null` once the template is complete.
    pub pulling: Option<Pulling>,
}

/// State of a template that is still being pulled.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Pulling {
    /// The artifact, named by the digest of its manifest.
    pub from: String,
    /// Size of the data that has not arrived, in bytes before compression.
    pub missing_bytes: u64,
    /// Why the last attempt failed, if it did. The node keeps trying.
    pub error: Option<String>,
}
