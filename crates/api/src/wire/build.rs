//! API types for builds from images and Dockerfiles.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::Secret;
use utoipa::ToSchema;

use super::{ErrorBody, ModelChoice, RegistryCredentials};

/// Request to build a template in the cluster. Whatever has been built before for the same tenant comes from the build cache.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterBuildRequest {
    /// Source of the template.
    pub from: BuildSource,
    /// Name of the template. It replaces an earlier build of that name. By default the template has only its name in the cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Tenant of a template without a name; by default the caller's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Credentials by registry host, such as `docker.io` or `registry.example:5000`. They are not stored.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub credentials: BTreeMap<String, RegistryCredentials>,
    /// RAM in bytes, a multiple of 2 MiB; by default 1 GiB, or that of the source template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Number of virtual CPUs: 1 to 32 on KVM, and 1 to 8 on the software CPU. By default 1, or that of the source template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u64>,
    /// Disk size in bytes, a multiple of 2 MiB up to 256 GiB; by default 20 GiB, or that of the source template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// CPU model that the guests of an image or a Dockerfile see; `host` by default.
    #[serde(default, skip_serializing_if = "ModelChoice::is_host")]
    pub cpu_model: ModelChoice,
    /// Whether to ask the registry for newer versions of cached images; `false` by default.
    #[serde(default)]
    pub pull: bool,
    /// Whether to repeat cached steps; `false` by default.
    #[serde(default)]
    pub no_cache: bool,
    /// Warm-up of the template of an image or a Dockerfile.
    #[serde(default)]
    pub start: BuildStart,
    /// Whether the template is an image of Docker's API; `false` by default. Nothing runs in it, and /run and /tmp are on its
    /// disk. An image is then always pulled, a template is always booted again, and events and result have more details.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_for_containers: bool,
}

impl ClusterBuildRequest {
    /// Prefix of the names of pulled images of Docker's API, which users with the level `submit` may create and remove.
    pub const PULLED_PREFIX: &str = "docker.pulled.";
    /// Prefix of the names of its other images, for which those users need their tenant's permission `submit_builds`.
    pub const MADE_PREFIX: &str = "docker.image.";

    /// Creates a request with the API's defaults for all optional fields.
    #[must_use]
    pub fn of(from: BuildSource) -> Self {
        Self {
            from,
            name: None,
            tenant: None,
            credentials: BTreeMap::new(),
            memory_bytes: None,
            vcpus: None,
            disk_bytes: None,
            cpu_model: ModelChoice::Host,
            pull: false,
            no_cache: false,
            start: BuildStart::default(),
            is_for_containers: false,
        }
    }
}

/// Source of a build: an `image`, a `template`, a `dockerfile` or an `archive`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BuildSource {
    /// An image in a registry, as `docker://[HOST[:PORT]/]NAME[:TAG][@DIGEST]`.
    Image(String),
    /// A template. If it has another size than the request, its disk is booted again and its programs are restarted.
    Template(String),
    /// A Dockerfile.
    Dockerfile(DockerfileSource),
    /// The name or ID of an image in the archive of `docker save` that follows the request; empty if it has only one.
    Archive(String),
}

/// A Dockerfile with its inputs.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DockerfileSource {
    /// Content of the Dockerfile; at most 512 KiB.
    pub text: String,
    /// Name of the file in error messages; `Dockerfile` by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Stage to build; the last by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Values of build arguments.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub arguments: BTreeMap<String, String>,
    /// Values for `RUN --mount=type=secret` by ID, in base64. They are not stored.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub secrets: BTreeMap<String, Secret>,
    /// Templates that take the place of images, by the text with which `FROM` or `--from` names the image.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, BaseTemplate>,
    /// Further lines that /etc/hosts has during `RUN` steps.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// Whether `RUN` steps have no network; `false` by default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_network: bool,
}

/// Template whose disk takes the place of an image in a Dockerfile.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BaseTemplate {
    /// Name of the template.
    pub template: String,
    /// Settings of the image, as the `config` object of the OCI image specification.
    #[schema(value_type = Object)]
    pub config: serde_json::Value,
}

/// Warm-up of a template before it is sealed. By default it runs the image's command, until its health check succeeds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BuildStart {
    /// Whether the image's command is not started, as is also the case with `warm` or `main`; `false` by default.
    pub no_command: bool,
    /// Shell command that warms the guest up. It runs until it exits, or is left running if `ready` is given.
    pub warm: Option<String>,
    /// Shell command that is repeated until it succeeds, instead of the image's health check.
    pub ready: Option<String>,
    /// Shell command that starts the main process, which handles requests to evaluate code in the template's children.
    pub main: Option<String>,
    /// Whether the guest is connected to the node's guest network meanwhile; `false` by default.
    pub network: bool,
    /// Whether a named template may be sealed although secrets can be seen in it; `false` by default.
    pub allow_secrets: bool,
    /// Whether the template may be sealed although it has established connections with other hosts; `false` by default.
    pub allow_connections: bool,
    /// Timeout for each stage in the guest, in milliseconds; 10 minutes by default.
    pub deadline_ms: Option<u64>,
}

/// Line in the response to a build. The last line is `done` or `error`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BuildEvent {
    /// A step has begun or was found in the cache.
    Step(String),
    /// The state of a download or of another long step.
    Progress(String),
    /// Output of a command.
    Output(String),
    /// Standard error of a command, in a build for containers. Other builds send it as `output`.
    ErrorOutput(String),
    /// A command has failed, in a build for containers. The build's error follows.
    CommandFailed {
        /// The program and its arguments.
        arguments: Vec<String>,
        /// Its exit status, or 128 plus the number of the signal that has killed it.
        status: i32,
    },
    /// Something that does not fail the build.
    Warning(String),
    /// The template is built.
    Done(Built),
    /// The build has failed.
    Error(ErrorBody),
}

/// Result of a build.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Built {
    /// Name by which the template is forked.
    pub template: String,
    /// Digest of the template's image.
    pub digest: String,
    /// Whether everything came from the cache.
    pub is_cached: bool,
    /// The container image's working directory, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workdir: Option<String>,
    /// The container image's user, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Settings of the container image or Dockerfile, as the `config` object of the OCI image specification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub config: Option<serde_json::Value>,
    /// For containers: the protocol revision of the template's agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent_revision: Option<u16>,
    /// For containers, if the source is an `image`: an `id` that is a hash of its content, the `digest` of its manifest, and
    /// `created`, `author` and `history` as in the OCI image specification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub description: Option<serde_json::Value>,
}

/// Result of pruning the build cache.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PruneAnswer {
    /// Number of cache entries that were removed.
    pub removed: u64,
    /// Their size in bytes, before sharing and compression.
    pub removed_bytes: u64,
}
