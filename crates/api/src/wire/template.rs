//! API types for templates, and for the reports of Linux guests.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Image;

/// CPU model that the guests of a template see: `host` is the node's default; `x86-64-v2` and `x86-64-v3` are portable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum, ToSchema)]
pub enum ModelChoice {
    /// On KVM the node's own CPU, which other nodes must have too; on the software CPU the node's --default-cpu-model
    #[default]
    #[serde(rename = "host")]
    Host,
    /// The portable CPU without AVX, which the software CPU provides on every host, and KVM where it can
    #[serde(rename = "x86-64-v2")]
    #[value(name = "x86-64-v2")]
    Portable,
    /// The portable CPU with AVX2, FMA and BMI, for hosts that have them
    #[serde(rename = "x86-64-v3")]
    #[value(name = "x86-64-v3")]
    PortableV3,
}

impl ModelChoice {
    /// Returns whether this is the default, which requests omit.
    #[must_use]
    pub fn is_host(&self) -> bool {
        *self == Self::Host
    }
}

/// Stage of building a template. The stages are, in order: `load` reads kernel and root file system, `boot` boots
/// the guest, `warm` runs the warm-up commands, `gate` inspects and stops the guest, `freeze` freezes it, `record` forks a
/// first child and records what it touches, `save` hashes the image and writes it to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Stage {
    /// The kernel and the root file system are read.
    Load,
    /// The guest boots, until its agent responds.
    Boot,
    /// The commands that warm the guest up are run.
    Warm,
    /// The guest is checked for secrets and open connections, and stopped in its agent's gate.
    Gate,
    /// The machine is frozen into an image.
    Freeze,
    /// A first child is forked, and the memory that it touches until it is ready is recorded: other hosts prefetch that.
    Record,
    /// The image is hashed and written to the store.
    Save,
}

/// Request to build a template from files on the node's host. The node reads them itself, so only its own user and root may
/// send this.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BuildRequest {
    /// Name of the template.
    pub name: String,
    /// Path of the kernel, a `vmlinux` or `bzImage`.
    pub kernel: String,
    /// Path of the initial RAM disk that contains farfork's agent.
    pub initrd: String,
    /// Path of the root file system, an ext4 image.
    pub rootfs: String,
    /// RAM of the template's machines in bytes, a multiple of 2 MiB.
    pub memory_bytes: u64,
    /// Number of virtual CPUs: 1 to 32 on KVM, and 1 to 8 on the software CPU; 1 by default.
    #[serde(default = "one")]
    #[schema(default = 1)]
    pub vcpus: u64,
    /// CPU model that the template's guests see; `host` by default.
    #[serde(default, skip_serializing_if = "ModelChoice::is_host")]
    pub cpu_model: ModelChoice,
    /// Disk size in bytes, a multiple of 2 MiB up to 256 GiB; as large as the root file system by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// Whether the template is connected to the node's guest network during warm-up; `false` by default. Its forks can have a
    /// network either way.
    #[serde(default)]
    pub network: bool,
    /// Text that is added to the kernel's command line; empty by default.
    #[serde(default)]
    pub kernel_arguments: String,
    /// Shell command that warms the guest up. It runs until it exits, or is left running if `ready` is given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warm: Option<String>,
    /// Program that is left running in the guest, such as the one that a container of this root file system would run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<GuestProgram>,
    /// Whether `program` is only recorded, because an earlier build could not start it; `false` by default. `farfork run -d` then
    /// tries to start it in the new machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_program_unstarted: bool,
    /// User and working directory that the image of the root file system names for its programs; those of `program` by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<GuestImage>,
    /// Shell command that is repeated until it succeeds, which means that the guest is warm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<String>,
    /// Shell command that starts the main process, which handles requests to evaluate code in the template's children.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub main: Option<String>,
    /// Whether the template may be sealed although secrets can be seen in it, which every child will have; `false` by default.
    #[serde(default)]
    pub allow_secrets: bool,
    /// Whether the template may be sealed although it has established connections with other hosts; `false` by default.
    #[serde(default)]
    pub allow_connections: bool,
    /// Timeout for each stage in the guest, in milliseconds; 10 minutes by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
    /// Tenant that owns the template; `default` unless given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// Request to derive a template from another. The new template has the same tenant, kernel, RAM, disk size and CPU.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DeriveRequest {
    /// Name of the new template.
    pub name: String,
    /// Shell command that changes or warms up the guest. It runs until it exits, or is left running if `ready` is given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warm: Option<String>,
    /// Shell command that is repeated until it succeeds, which means that the guest is warm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<String>,
    /// Shell command that starts the main process. Only if the base template has none; otherwise that one keeps running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub main: Option<String>,
    /// Whether the guest is connected to the node's guest network while the commands run; `false` by default.
    #[serde(default)]
    pub network: bool,
    /// Whether the template may be sealed although secrets can be seen in it, which every child will have; `false` by default.
    #[serde(default)]
    pub allow_secrets: bool,
    /// Whether the template may be sealed although it has established connections with other hosts; `false` by default.
    #[serde(default)]
    pub allow_connections: bool,
    /// Timeout for each command, in milliseconds; 10 minutes by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
}

fn one() -> u64 {
    1
}

/// Program that is started in a guest, without a shell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GuestProgram {
    /// The program, by path or name, and its arguments.
    pub arguments: Vec<String>,
    /// Working directory that the program starts in; `/` by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// User that the program runs as: `name`, `uid`, or either with `:group`; root by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
}

/// Default working directory and user of a container image's programs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GuestImage {
    /// Working directory; `/` by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// User: `name`, `uid`, or either with `:group`; root by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
}

/// Template: a name for the image of a Linux machine that was warmed up and sealed, ready to be forked.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Template {
    /// Name of the template.
    pub name: String,
    /// Image that the template points at, if the node has loaded it. Loading takes no memory: data is read when machines need it.
    pub image: Option<Image>,
    /// Size of the template's data in bytes, before sharing and compression.
    pub file_bytes: Option<u64>,
    /// Name of a node that stores the template, in a cluster. Missing if no reachable node has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Description of the damage, if the node has found data that it could not repair. An import replaces a damaged template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    /// Current stage of the build, if the template is being built.
    pub building: Option<BuildingNow>,
    /// Time that each stage of the build took, if this node has built the template since it was started.
    pub built: Vec<StageTook>,
}

/// Progress of a template that is being built.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct BuildingNow {
    /// Stage that the build is at.
    pub stage: Stage,
    /// Time since this stage began, in microseconds.
    pub for_us: u64,
}

/// Time that one stage of building a template took.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct StageTook {
    /// Stage of the build.
    pub stage: Stage,
    /// Time that the stage took, in microseconds.
    pub took_us: u64,
}

/// List of templates, including those that are being built.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TemplatesAnswer {
    /// Templates of this node, sorted by name.
    pub templates: Vec<Template>,
    /// Templates of the cluster that this node does not store, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub elsewhere: Vec<Template>,
    /// With `cluster=true`, in a cluster: for each template's name, the sorted names of the nodes that store it, are building it,
    /// or hold all of it in memory.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, Vec<String>>,
    /// With `cluster=true`: names of the nodes that did not respond, so that the list may be incomplete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unheard: Vec<String>,
}

/// Report of a Linux guest that was forked and has been given its own identity.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Ready {
    /// Time from the start of the fork until the guest had its own identity, in microseconds.
    pub after_us: u64,
    /// Whether no user code ran in the guest before it had its own identity. `false` after a branch of a running machine, which
    /// cannot be held back.
    pub was_gated: bool,
    /// Host name of the guest.
    pub hostname: String,
    /// Address of the guest in the guest network, if the fork asked for one.
    pub address: Option<String>,
    /// Steps by which the guest took on its own identity.
    pub steps: Vec<StepTook>,
}

/// Step by which a forked guest took on its own identity.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct StepTook {
    /// Name of the step.
    pub name: String,
    /// Time that the step took by the guest's clock, in microseconds.
    pub took_us: u64,
    /// Why the step was skipped, if it was.
    pub skipped: Option<String>,
}
