//! Request and response bodies. Requests reject unknown fields; responses may gain fields, so readers ignore unknown ones.
//! Unless a field says otherwise, times are milliseconds since 1970, durations are microseconds and sizes are bytes.

mod audit;
mod backup;
mod bucket;
mod build;
mod cluster;
mod cpu;
mod diff;
mod events;
mod fork;
mod history;
mod jobs;
mod lifecycle;
mod machine;
mod network;
mod programs;
mod purpose;
mod push;
mod records;
mod remote;
mod store;
mod template;
mod tenants;
mod terms;
mod users;
mod volume;

pub use audit::{Asked, AuditAnswer, AuditQuery, Line};
pub use backup::{
    Backup, BackupAnswer, BackupLocation, BackupProblem, BackupRequest, RestoreAnswer, RestoreRequest, RestoredObject,
};
pub use bucket::BucketAnswer;
pub use build::{BaseTemplate, BuildEvent, BuildSource, BuildStart, Built, ClusterBuildRequest, DockerfileSource, PruneAnswer};
pub use cluster::{
    ClusterAnswer, ExplainAnswer, ExplainQuery, Explained, HostImageCounts, ImageHere, NodeFactsAnswer, NodeRow, PoolAnswer,
    PoolRequest, PoolRow, PoolsAnswer, Role, Room, TokenAnswer, TokenRequest,
};
pub use cpu::{Cpu, cpu_kind};
pub use diff::{DiffAnswer, DiffRequest, FileChange, FileSummary, MergeAnswer, MergeConflict, MergeRequest, MergeSide};
pub use events::{ClusterEvent, EventsQuery, MISSED};
pub use fork::{BranchRequest, Child, ForkAnswer, ForkRequest, ForkSource, Freeze, Guest, Stages};
pub use history::{
    AdoptRequest, Checkpoint, CheckpointRequest, Claim, ClaimAnswer, ClaimRequest, Effect, Event, EventKind, ForkPurpose,
    GroupCheckpoint, GroupPart, GroupRolledBack, History, HistoryAnswer, Inheritance, MoveRequest, Moved, RollbackRequest,
    RolledBack,
};
pub use jobs::{
    Inputs, JobAnswer, JobHere, JobOnNode, JobRequest, JobRow, JobSpread, JobsAnswer, LogQuery, ResultsQuery, TaskAnswer,
    TaskCounts, TaskFrom, TaskLog, TaskOf, TaskResult, TaskRun, Work,
};
pub use lifecycle::Lifecycle;
pub use machine::{
    EndedBecause, LifetimeRequest, Listed, Machine, MachineAnswer, MachinesAnswer, MachinesQuery, Protection, State,
};
pub use network::{
    CopiesAnswer, CopyGroupRequest, CreateNetworkRequest, Group, GroupMember, GroupSnapshot, GroupSnapshotsAnswer, Joined,
    Network, NetworkJoin, NetworkMember, NetworksAnswer, ResumeGroupRequest, SetNetworksRequest,
};
pub use programs::{
    DirectoryAnswer, Encoding, EvalAnswer, EvalRequest, ExecAnswer, ExecRequest, FileEntry, FileQuery, OutputEvent,
    TerminalControl, TerminalQuery,
};
pub use purpose::Purpose;
pub use push::{PullRequest, Pulling, PushAnswer, PushRequest, RegistryCredentials, TemplateContent};
pub use records::{ChangeRecordsAnswer, ChangeRecordsRequest, RecordChange, RecordsAnswer, RecordsQuery};
pub use remote::{
    Certificate, ExtentsAnswer, Failed, NetworkAnswer, OtherNode, RemoteSource, Residency, Source, SourceState, TrustAnswer,
    TrustRequest, TrustedNode, format_settled,
};
use serde::{Deserialize, Serialize};
pub use store::{
    CollectAnswer, CollectQuery, DamagedImage, ImageUsage, ObjectReference, ObjectsAnswer, ScrubAnswer, StoreAnswer,
    StoreQuery, StoreTotals, StoredObject, TenantUsage,
};
pub use template::{
    BuildRequest, BuildingNow, DeriveRequest, GuestImage, GuestProgram, ModelChoice, Ready, Stage, StageTook, StepTook,
    Template, TemplatesAnswer,
};
pub use tenants::{
    Permissions, Quota, QuotaUse, QuotasAnswer, SecretInfo, SecretRequest, SecretsAnswer, TenantQuota, UsageAnswer, UsageQuery,
    UsageRow,
};
pub use terms::{
    AtEnd, Egress, HeaderRules, PausedAnswer, PausedMachine, PublishedPort, RateLimits, ResumeRequest, Resumed, Terms,
};
use types::{ImageId, MachineId};
pub use users::{UserAnswer, UserRequest, UserRow, UsersAnswer, WhoAnswer};
use utoipa::{IntoParams, ToSchema};
use uuid::Uuid;
pub use volume::{
    AttachVolumesRequest, CreateVolumeQuery, DetachVolumesRequest, Volume, VolumeMode, VolumeMount, VolumeWriter, VolumesAnswer,
};

use crate::code::ErrorCode;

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
    /// Digest of the image (BLAKE3, in hex), which is the same on every node. `null` until the image has been hashed. The response
    /// to a branch on another node may have a provisional digest, which only those two nodes know.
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

/// Request to save a running machine or group.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotRequest {
    /// Name of 1 to 64 characters out of a-z 0-9 . _ - that begins with a letter or digit.
    #[schema(pattern = "^[a-z0-9][a-z0-9._-]{0,63}$")]
    pub name: String,
    /// Whether to save programs that hold their machine's variables, so that every fork can read the values. By default, such a
    /// program fails the request with `BAD_REQUEST`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_variables: bool,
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
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, ToSchema)]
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
    /// Whether the machine has no process at the moment, because it is idle or has not been used yet.
    #[serde(default)]
    pub is_parked: bool,
    /// CPU time that the machine has used so far, in microseconds.
    pub cpu_us: u64,
    /// Number of page faults so far on memory of the image that was not resident yet.
    pub faults: u64,
}

/// Output of a machine on its serial port.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Console {
    /// Last 64 KiB of the output (4 KiB for a machine that has exited), after the last 4 KiB from before a pause, a move or a
    /// rollback. Bytes that are not valid UTF-8 are replaced.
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
    /// Whether the node is still resuming the machines that its last stop has saved.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_resuming: bool,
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
    /// Linux error number, if the request failed because an operation in the guest did. 126 means an unknown user or group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub errno: Option<i32>,
}

impl ErrorBody {
    /// Creates an error that has neither a reason nor an errno.
    pub fn new(code: &str, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { code: code.to_owned(), message: message.into(), remedy: remedy.into(), reason: None, errno: None }
    }

    /// Returns whether the error has one of these codes.
    #[must_use]
    pub fn is_one_of(&self, codes: &[ErrorCode]) -> bool {
        ErrorCode::of(&self.code).is_some_and(|code| codes.contains(&code))
    }

    /// Converts the error into the failure of item `id` in a batch request.
    #[must_use]
    pub fn of(self, id: String) -> Failure {
        let Self { code, message, remedy, reason, .. } = self;
        Failure { id, code, message, remedy, reason }
    }
}

fn one() -> u64 {
    1
}
