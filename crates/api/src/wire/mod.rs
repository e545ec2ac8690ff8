//! Request and response bodies. Requests reject unknown fields; responses may gain fields, so readers ignore unknown ones.
//! Unless a field says otherwise, times are milliseconds since 1970, durations are microseconds and sizes are bytes.

mod audit;
mod bucket;
mod build;
mod cluster;
mod cpu;
mod jobs;
mod machine;
mod push;
mod remote;
mod store;
mod template;
mod terms;
mod users;
mod volume;

pub use audit::{Asked, AuditAnswer, AuditQuery, Line};
pub use bucket::BucketAnswer;
pub use build::{BuildEvent, BuildSource, BuildStart, Built, ClusterBuildRequest, DockerfileSource, PruneAnswer};
pub use cluster::{
    ClusterAnswer, ExplainAnswer, ExplainQuery, Explained, HostImageCounts, ImageHere, NodeFactsAnswer, NodeRow, Role, Room,
    TokenAnswer, TokenRequest,
};
pub use cpu::{Cpu, cpu_kind};
pub use jobs::{
    Inputs, JobAnswer, JobHere, JobOnNode, JobRequest, JobRow, JobSpread, JobsAnswer, LogQuery, ResultsQuery, TaskAnswer,
    TaskCounts, TaskFrom, TaskLog, TaskOf, TaskResult, TaskRun, Work,
};
pub use machine::{EndedBecause, LifetimeRequest, Listed, Machine, MachineAnswer, MachinesAnswer, MachinesQuery, State};
pub use push::{PullRequest, Pulling, PushAnswer, PushRequest, RegistryCredentials, TemplateContent};
pub use remote::{
    Certificate, Failed, NetworkAnswer, OtherNode, RemoteSource, Residency, Source, SourceState, TrustAnswer, TrustRequest,
    TrustedNode, format_settled,
};
use serde::{Deserialize, Serialize};
pub use store::{CollectAnswer, DamagedImage, ImageUsage, ScrubAnswer, StoreAnswer, StoreQuery, StoreTotals, TenantUsage};
pub use template::{
    BuildRequest, BuildingNow, DeriveRequest, GuestImage, GuestProgram, ModelChoice, Ready, Stage, StageTook, StepTook,
    Template, TemplatesAnswer,
};
pub use terms::{AtEnd, Egress, PausedAnswer, PausedMachine, PublishedPort, RateLimits, ResumeRequest, Resumed, Terms};
use types::{ImageId, MachineId, NodeId};
pub use users::{UserAnswer, UserRequest, UserRow, UsersAnswer, WhoAnswer};
use utoipa::{IntoParams, ToSchema};
use uuid::Uuid;
pub use volume::{CreateVolumeQuery, Volume, VolumeMode, VolumeMount, VolumeWriter, VolumesAnswer};

use crate::code::ErrorCode;

/// Request to fork machines: what to fork, how many children, and where they run.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ForkRequest {
    /// Source that the children are forked from.
    pub from: ForkSource,
    /// Number of children, 1 to 10,000; 1 by default.
    #[serde(default = "one")]
    #[schema(default = 1, minimum = 1, maximum = 10_000)]
    pub count: u64,
    /// RAM of each child in bytes, a multiple of 2 MiB; 64 MiB by default. Only if `from` is a `guest`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Number of virtual CPUs of each child, 1 to 8; 1 by default. Only if `from` is a `guest`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u64>,
    /// Maximum private memory of each child, such as pages that it writes, in bytes; all of its RAM by default. Writes to
    /// its disk do not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_bytes: Option<u64>,
    /// Whether each child must prove that its memory matches the image and that it has its own identity; `false` by default.
    #[serde(default)]
    pub verify: bool,
    /// Whether each child is connected to the guest network of the node that it runs on; `false` by default.
    #[serde(default)]
    pub network: bool,
    /// Tenant that owns the image. An image created or opened for this fork gets this tenant, by default the caller's own or
    /// else `default`. An existing image must already belong to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Node that the children run on: a cluster node by name, ID or ID suffix, or the `host:port` of a trusted node outside the
    /// cluster. By default the children run wherever there is capacity. Not allowed if `from` is `remote`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<String>,
    /// Labels, lifetime, egress rules and published ports of the children.
    #[serde(default, skip_serializing_if = "Terms::is_empty")]
    pub terms: Terms,
}

impl ForkRequest {
    /// Creates a request for one child, with all defaults.
    #[must_use]
    pub fn of(from: ForkSource) -> Self {
        let (memory_bytes, vcpus, limit_bytes, tenant, on, terms) = Default::default();
        Self { from, count: 1, memory_bytes, vcpus, limit_bytes, verify: false, network: false, tenant, on, terms }
    }
}

/// Guest that is built into farfork: `probe` is a small test program that can verify its own memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Guest {
    /// A small test program that can verify its own memory.
    Probe,
}

/// Source of a fork. IDs may be shortened to their last 4 or more hex digits.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ForkSource {
    /// Guest that is built into farfork; it is started, warmed up and frozen first.
    Guest(Guest),
    /// ID or digest of an image.
    Image(String),
    /// Name of a template.
    Template(String),
    /// ID of a running machine; it is frozen first, and keeps running.
    Machine(String),
    /// Image that other nodes hold; its children run before its memory has arrived on this node.
    Remote(RemoteSource),
}

/// Request to branch a running machine: it is frozen briefly, keeps running, and children are forked from that instant.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BranchRequest {
    /// Number of children, 1 to 10,000; 1 by default.
    #[serde(default = "one")]
    #[schema(default = 1, minimum = 1, maximum = 10_000)]
    pub count: u64,
    /// Maximum private memory of each child, such as pages that it writes, in bytes; all of its RAM by default. Writes to
    /// its disk do not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_bytes: Option<u64>,
    /// Whether each child is connected to the node's guest network; `false` by default.
    #[serde(default)]
    pub network: bool,
    /// Node that the children run on, as for a fork; by default the machine's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<String>,
    /// Labels, lifetime, egress rules and published ports of the children.
    #[serde(default, skip_serializing_if = "Terms::is_empty")]
    pub terms: Terms,
}

/// Result of a fork or branch: the children that started, and those that failed.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ForkAnswer {
    /// Image that the children were forked from.
    pub image: Image,
    /// Other node that runs the children, if the request named one. They are not listed among this node's machines.
    pub on: Option<OtherNode>,
    /// Cost of freezing the parent machine, if one was frozen for this fork.
    pub freeze: Option<Freeze>,
    /// Children that started.
    pub children: Vec<Child>,
    /// Errors of the children that did not start. If no child started, the whole request fails with the first of these errors
    /// instead.
    pub failures: Vec<Failure>,
    /// Time from the request to the response, in microseconds.
    pub wall_us: u64,
    /// Time until the image was found, created or opened from its holders on the node that runs the children, in microseconds.
    /// With several nodes, the time of the slowest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_us: Option<u64>,
}

/// Machine that was forked and is running.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Child {
    /// ID of the child.
    #[schema(value_type = String, format = "uuid")]
    pub id: MachineId,
    /// Time from the start of the fork until the child's first VM exit, in microseconds. See `stages_us.first_exit_seen`.
    pub first_us: u64,
    /// Breakdown of `first_us` by stage.
    pub stages_us: Stages,
    /// Whether a shell (a pre-built worker process) was ready for the child.
    pub had_shell: bool,
    /// Number of pages that the child has verified against its image, if the request set `verify`.
    pub verified_pages: Option<u64>,
    /// Time from the start of the fork until the guest had its own identity and was ready, in microseconds. Only for Linux
    /// guests.
    pub ready_us: Option<u64>,
    /// Address of the child in the guest network, if the request set `network`.
    pub address: Option<String>,
    /// Ports of the child that its node has published.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<PublishedPort>,
    /// ID of the node that the child runs on, if the cluster placed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub node: Option<NodeId>,
}

/// Time that each stage of a fork took, in microseconds. The stages follow one another and add up to `first_us`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Stages {
    /// Time to get a shell (a pre-built worker process) from the pool, or to build one, in microseconds.
    pub shell: u64,
    /// Time to send the worker process the image and the child's identity, in microseconds.
    pub send: u64,
    /// Time to map the image's memory, in microseconds.
    pub map: u64,
    /// Time to restore registers and devices, in microseconds.
    pub restore: u64,
    /// Time that the guest ran until its first VM exit, in microseconds.
    pub run: u64,
    /// Whether the guest's first VM exit was observed. If `false`, `first_us` only covers the time until the machine was
    /// restored, and is not the time until the guest ran. Omitted if `true`.
    #[serde(default = "jobs::yes", skip_serializing_if = "jobs::is_true")]
    #[schema(default = true)]
    pub first_exit_seen: bool,
}

/// Cost of freezing a machine into an image.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Freeze {
    /// Time for which the machine was paused, in microseconds.
    pub stall_us: u64,
    /// Time from the end of the pause until the image was complete, in microseconds.
    pub copy_us: u64,
    /// Number of 4 KiB pages that the machine had written since it was forked.
    pub dirty_pages: u64,
    /// Number of extents (64 KiB each) that were copied.
    pub copied_extents: u64,
}

/// Error of one item in a batch request.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Failure {
    /// ID of the machine that the error is about.
    pub id: String,
    /// Error code, for programs. Codes never change their meaning.
    pub code: String,
    /// Human-readable description of the error.
    pub message: String,
    /// Human-readable suggestion for fixing the error.
    pub remedy: String,
    /// Reason code, such as `OOM`, if the error is that the machine has exited.
    pub reason: Option<String>,
}

/// Image on a node: a frozen machine, from which others are forked. A stored image takes no memory while it is not in use.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Image {
    /// ID of the image on this node.
    #[schema(value_type = String, format = "uuid")]
    pub id: ImageId,
    /// Digest of the image (BLAKE3, in hex), which is the same on every node. `null` until the image has been hashed.
    pub digest: Option<String>,
    /// Tenant that owns the image.
    pub tenant: String,
    /// RAM of each machine that is forked from the image, in bytes.
    pub memory_bytes: u64,
    /// Number of virtual CPUs of each machine that is forked from the image.
    pub vcpus: u8,
    /// Disk size of each machine that is forked from the image, in bytes; `null` if it has no disk.
    pub disk_bytes: Option<u64>,
    /// Number of branches between the image and the first parent machine.
    pub depth: u32,
    /// Memory that was allocated for this image, in bytes.
    pub own_bytes: u64,
    /// Memory of everything that the image consists of, including what it shares with other images, in bytes.
    pub stored_bytes: u64,
    /// Whether machines that are forked from the image can verify their memory against it.
    pub verifiable: bool,
    /// Origin of the image: `guest`, `template`, `machine`, `store`, or `remote` for an image that other nodes hold.
    pub origin: String,
    /// ID of the machine that the image was frozen from, if it was created by freezing a running machine.
    #[schema(value_type = Option<String>, format = "uuid")]
    pub parent: Option<MachineId>,
    /// Name of the image in the store, if it has one.
    pub name: Option<String>,
    /// Time at which the image was created, loaded or opened, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// Residency of the image on this node, if known.
    pub residency: Option<Residency>,
    /// CPU that the image was created on. Machines forked from it run only where guests can have the same CPU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Cpu>,
}

/// Images of a node, and the names in its store.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ImagesAnswer {
    /// Images that have an ID, oldest first.
    pub images: Vec<Image>,
    /// Images saved in the node's store, sorted by name.
    pub stored: Vec<Stored>,
}

/// Image saved in a node's store.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Stored {
    /// Name of the saved image.
    pub name: String,
    /// Size of the image's data in bytes, before sharing and compression.
    pub file_bytes: u64,
}

/// Name of an image in the node's store.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NameRequest {
    /// Name of 1 to 64 characters out of a-z 0-9 . _ - that begins with a letter or digit.
    #[schema(pattern = "^[a-z0-9][a-z0-9._-]{0,63}$")]
    pub name: String,
}

/// Parameters of a request to remove an image.
#[derive(Clone, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RemoveImageQuery {
    /// Node of the cluster that the image is removed from: its name, its ID, or the last 4 or more hex digits of its ID.
    /// By default it is the responding node.
    pub on: Option<String>,
}

/// Confirmation that something was removed.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct RemovedAnswer {
    /// Full ID of the image or job that was removed, name of the template or user, or `name:` and the name of a saved image.
    pub removed: String,
}

/// Resources that a running machine uses at this moment, as reported by the kernel.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Usage {
    /// Proportional share of all memory that the machine maps (PSS), in bytes.
    pub pss_bytes: u64,
    /// Memory that no other process maps, in bytes.
    pub private_bytes: u64,
    /// Size of the machine's page tables, in bytes.
    pub page_table_bytes: u64,
    /// Disk space of the memory that the node has paged out, in bytes.
    #[serde(default)]
    pub paged_out_bytes: u64,
    /// CPU time that the machine has used so far, in microseconds.
    pub cpu_us: u64,
    /// Number of page faults so far on memory of the image that was not resident yet.
    pub faults: u64,
}

/// Output of a machine on its serial port.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Console {
    /// Last 64 KiB of the output (4 KiB for a machine that has exited). Bytes that are not valid UTF-8 are replaced.
    pub tail: String,
    /// Number of older bytes of output that are no longer kept.
    pub dropped_bytes: u64,
}

/// Request to kill machines: either those in `ids`, or `all`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KillRequest {
    /// IDs of the machines, or the last 4 or more hex digits of each; at most 10,000.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ids: Vec<String>,
    /// Whether to kill all running machines that the caller may access, on all nodes of a cluster; `false` by default.
    #[serde(default)]
    pub all: bool,
}

/// Result of a kill request: the machines that were killed, and the failures.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct KillAnswer {
    /// IDs of the machines that were killed.
    #[schema(value_type = Vec<String>)]
    pub killed: Vec<MachineId>,
    /// Errors of the machines that could not be killed. If none was killed, the whole request fails with the first of these
    /// errors instead.
    pub failures: Vec<Failure>,
}

/// State of the responding node: its version, memory, machines and pool.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeAnswer {
    /// ID of the node, which is kept in its data directory.
    #[schema(value_type = String, format = "uuid")]
    pub node: Uuid,
    /// Version of farfork that the node runs.
    pub version: String,
    /// PID of the node.
    pub pid: u32,
    /// Time since the node was started, in milliseconds.
    pub uptime_ms: u64,
    /// Caller that sent the request, for example `uid 1000`.
    pub caller: String,
    /// Addresses of the node for other nodes, if it is part of a network of nodes.
    pub network: Option<NetworkAnswer>,
    /// Memory of the node's host.
    pub memory: Memory,
    /// Shells (pre-built worker processes) that wait for forks, by class.
    pub pool: Vec<Pool>,
    /// Number of machines and images on the node.
    pub counts: CountsAnswer,
    /// CPU that guests see on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Cpu>,
}

/// Memory of a node's host.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Memory {
    /// Total memory of the host, in bytes.
    pub total_bytes: u64,
    /// Memory that is available without swapping, in bytes, as estimated by the kernel.
    pub available_bytes: Option<u64>,
    /// Memory that the node's machines and images use, in bytes, as measured within the last second. Shared memory counts once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// Maximum memory that machines and images may use (`--machine-memory`), in bytes, if that is limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_bytes: Option<u64>,
}

/// Shells (pre-built worker processes) of one class, for machines with the same RAM and number of virtual CPUs.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Pool {
    /// RAM of machines of this class, in bytes.
    pub memory_bytes: u64,
    /// Number of virtual CPUs of machines of this class.
    pub vcpus: u8,
    /// Number of shells that are ready for a fork.
    pub ready: u32,
    /// Number of shells that are being built.
    pub building: u32,
    /// Target number of ready shells.
    pub wanted: u32,
    /// Number of spare children: workers whose guest has got its identity in advance of a fork. They are not listed as machines.
    #[serde(default)]
    pub spare_children: u32,
}

/// Number of machines and images on a node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct CountsAnswer {
    /// Number of running machines.
    pub running: u64,
    /// Number of machines that have exited and are remembered.
    pub ended: u64,
    /// Number of images that have an ID.
    pub images: u64,
}

/// Response to a request that was rejected or failed.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ErrorAnswer {
    /// The error, with its cause and remedy.
    pub error: ErrorBody,
}

/// Error of a request: a stable code, and human-readable text.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ErrorBody {
    /// Error code, for programs, such as `UNKNOWN_MACHINE`. Codes never change their meaning.
    pub code: String,
    /// Human-readable description of what failed, and where.
    pub message: String,
    /// Human-readable suggestion for fixing the error.
    pub remedy: String,
    /// Reason code, such as `OOM`, if the request failed because a machine has exited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl ErrorBody {
    /// Returns whether the error has one of these codes.
    #[must_use]
    pub fn is_one_of(&self, codes: &[ErrorCode]) -> bool {
        ErrorCode::of(&self.code).is_some_and(|code| codes.contains(&code))
    }

    /// Converts the error into the failure of item `id` in a batch request.
    #[must_use]
    pub fn of(self, id: String) -> Failure {
        let Self { code, message, remedy, reason } = self;
        Failure { id, code, message, remedy, reason }
    }
}

fn one() -> u64 {
    1
}
