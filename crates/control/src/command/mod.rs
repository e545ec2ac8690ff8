//! Entries of the replicated log and their responses.

mod display;
mod refusal;

use std::ops::Range;

use serde::{Deserialize, Serialize};
use types::{Digest, Epoch, MachineId, Name, NodeId, Secret, Tenant};
use uuid::Uuid;

pub use refusal::Refusal;

use crate::clock::Tick;
use crate::state::{
    HistoryStep, ImageFacts, ImageKey, Job, JobId, JobSpec, NodeFacts, Outcome, Output, OutputGroup, PauseStep, PoolStep,
    Promotion, Resources, Rights, Role, TenantStep, Transfer, VolumeStep,
};

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Cluster time at the leader that wrote this entry.
    pub at: Tick,
    /// Idempotency key. The response is cached under it, so that a retried request is applied only once.
    pub key: Option<Key>,
    /// The change to make.
    pub command: Command,
}

/// Idempotency key: a random value that a client generates for each request and reuses for retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Display)]
pub struct Key(pub Uuid);

/// A state change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Advances the cluster time to the entry's timestamp, without any other change.
    Note,
    /// Registers a node after it joins, restarts or was declared lost.
    Register {
        /// The node.
        node: NodeId,
        /// The node's incarnation (a counter that increases at each start). It must be higher than the node's previous
        /// incarnation.
        incarnation: u64,
        /// Properties reported by the node.
        facts: NodeFacts,
        /// Images of which the node has a complete copy.
        images: Vec<(ImageKey, ImageFacts)>,
    },
    /// Marks a suspected node as up, because its heartbeats have resumed.
    Heard {
        /// The node.
        node: NodeId,
        /// The incarnation that sent the heartbeat.
        incarnation: u64,
    },
    /// Marks a node as suspect, because it has missed heartbeats.
    Suspect {
        /// The node.
        node: NodeId,
        /// The incarnation that missed the heartbeats.
        incarnation: u64,
    },
    /// Declares a suspected node lost.
    GiveUp {
        /// The node.
        node: NodeId,
        /// The incarnation that is lost.
        incarnation: u64,
    },
    /// Records a change of a node's Raft role.
    SetRole {
        /// The node.
        node: NodeId,
        /// The new role.
        role: Role,
    },
    /// Cordons or uncordons a node. Nothing new is placed on a cordoned node.
    Cordon {
        /// The node.
        node: NodeId,
        /// `true` to cordon the node, `false` to uncordon it.
        is_cordoned: bool,
    },
    /// Starts or stops draining a node. A draining node's work and images move elsewhere.
    Drain {
        /// The node.
        node: NodeId,
        /// `true` to start draining the node, `false` to stop.
        is_draining: bool,
    },
    /// Adds a single-use join token, valid for [`TOKEN_TERM`](crate::apply::TOKEN_TERM).
    AddToken {
        /// Digest of the token's secret.
        token: Digest,
        /// Name of the node that may use the token.
        name: Name,
        /// The role that the node will have.
        role: Role,
    },
    /// Redeems a join token.
    UseToken {
        /// Digest of the token's secret.
        token: Digest,
        /// The joining node.
        node: NodeId,
        /// Digest of the public key that the node authenticated with.
        proven: Digest,
        /// Name of the joining node.
        name: Name,
    },
    /// Revokes a node's membership permanently: the node can never rejoin under this ID.
    Revoke {
        /// The node.
        node: NodeId,
    },
    /// Removes a node from the cluster. The node must be lost, or have no machines, tasks, images or capacity lease.
    Remove {
        /// The node.
        node: NodeId,
    },
    /// Records that a node has created or loaded an image.
    AddImage {
        /// The image.
        key: ImageKey,
        /// The properties of the image.
        facts: ImageFacts,
        /// The node that has the image.
        node: NodeId,
        /// The node's incarnation.
        incarnation: u64,
    },
    /// Makes a template's name point at an image.
    PutTemplate {
        /// The tenant that owns the template.
        tenant: Tenant,
        /// The template's name.
        name: Name,
        /// The digest of the image.
        digest: Digest,
    },
    /// Removes a template's name.
    RemoveTemplate {
        /// The tenant that owns the template.
        tenant: Tenant,
        /// The template's name.
        name: Name,
    },
    /// Assigns an image to a node, or changes the sources that the node reads it from.
    Open {
        /// The image.
        key: ImageKey,
        /// The node.
        node: NodeId,
        /// The nodes to read from, the preferred one first.
        sources: Vec<NodeId>,
    },
    /// Tells a node to release its copy of an image.
    LetGo {
        /// The image.
        key: ImageKey,
        /// The node.
        node: NodeId,
    },
    /// Grants a node a capacity lease, under which it may start machines without contacting the leader.
    GrantCapacity {
        /// The node.
        node: NodeId,
        /// The node's incarnation.
        incarnation: u64,
        /// Limit on the total resources of the node's machines that do not run job tasks, including those already running.
        resources: Resources,
        /// Duration of the lease in milliseconds; at most one hour.
        lasts_ms: u64,
    },
    /// Ends a node's capacity lease early, at the node's request.
    ReturnCapacity {
        /// The node.
        node: NodeId,
        /// The epoch of the lease.
        epoch: Epoch,
    },
    /// Submits a job.
    Submit {
        /// The job's id.
        job: JobId,
        /// The job's specification.
        spec: JobSpec,
    },
    /// Places waiting tasks of a job on nodes.
    Place {
        /// The job.
        job: JobId,
        /// Nodes that must open the job's image to run these tasks, each with the nodes to read it from.
        opens: Vec<(NodeId, Vec<NodeId>)>,
        /// Which tasks run on which node.
        on: Vec<(NodeId, Range<u32>)>,
    },
    /// Cancels all unfinished tasks of a job.
    Cancel {
        /// The job.
        job: JobId,
    },
    /// Removes a finished job.
    Forget {
        /// The job.
        job: JobId,
    },
    /// Status report from a node. Parts of the report that carry an outdated epoch are ignored.
    Report {
        /// The node.
        node: NodeId,
        /// The node's incarnation.
        incarnation: u64,
        /// For each image, the epoch in which it was assigned to the node, and the percentage of it that is in the node's
        /// memory.
        progress: Vec<(ImageKey, Epoch, u8)>,
        /// Images that were dropped or could not be fetched, each with the epoch in which it was assigned to the node.
        gone: Vec<(ImageKey, Epoch)>,
        /// Finished tasks.
        ended: Vec<Ended>,
        /// Resources used by the node's machines that do not run job tasks. `None` if unchanged since the last report.
        local: Option<Resources>,
    },
    /// Readmits a node that has lost its log, under a new ID. Under the old ID it could contradict its earlier votes.
    Replace {
        /// The old ID, which is revoked.
        old: NodeId,
        /// The new ID.
        new: NodeId,
        /// Digest of the public key that the node authenticated with.
        proven: Digest,
    },
    /// Adds a user who may access the API over HTTPS.
    AddUser {
        /// The user's name.
        name: Name,
        /// The digest of the user's token or key.
        credential: Digest,
        /// The user's permissions.
        rights: Rights,
        /// How long the access lasts, in milliseconds; `None`: until the user is removed.
        lasts_ms: Option<u64>,
    },
    /// Removes a user.
    RemoveUser {
        /// The user's name.
        name: Name,
    },
    /// A step in pausing or resuming a machine. Requires log format 2.
    Pause {
        /// The machine.
        machine: MachineId,
        /// The machine's memory image, which distinguishes this pause from other pauses of the same machine.
        image: ImageKey,
        /// The node that performs the step.
        node: NodeId,
        /// The change to the record of the paused machine.
        step: PauseStep,
    },
    /// A change to a volume. Requires log format 3.
    Volume {
        /// The tenant that owns the volume.
        tenant: Tenant,
        /// The node that makes the change.
        node: NodeId,
        /// The change.
        step: VolumeStep,
    },
    /// A change to checkpoints, claims or handovers. Requires log format 4.
    History {
        /// The node that makes the change.
        node: NodeId,
        /// The change.
        step: HistoryStep,
    },
    /// A change to quotas or secrets. Requires log format 5.
    Tenants(TenantStep),
    /// A change to the copies or the lifetime of a stored object. Requires log format 6.
    Catalog {
        /// The node that makes the change.
        node: NodeId,
        /// The change.
        step: CatalogStep,
    },
    /// Adds or revokes a reusable join token. Format 6.
    Pool(PoolStep),
    /// Changes a tenant's records, if all have the expected values. Format 6.
    Records(Tenant, Vec<crate::state::RecordChange>),
    /// Removes the cached responses of requests that cannot arrive again. Format 7.
    ForgetKeys(Vec<Key>),
    /// Steps of a group's paused machines, of which all or none are applied. Format 7.
    PauseGroup {
        /// The node that takes the steps.
        node: NodeId,
        /// Each machine, with its image and its step.
        steps: Vec<(MachineId, ImageKey, PauseStep)>,
    },
    /// Steps of the handovers of a group's machines, of which all or none are applied. Format 7.
    MoveGroup {
        /// The node that takes the steps.
        node: NodeId,
        /// The steps.
        steps: Vec<HistoryStep>,
    },
    /// Records a checkpoint together with its image and that image's name, or none of them. Format 8.
    Checkpoint {
        /// The node that has the image.
        node: NodeId,
        /// The node's incarnation.
        incarnation: u64,
        /// The image.
        key: ImageKey,
        /// The properties of the image.
        facts: ImageFacts,
        /// The checkpoint.
        checkpoint: NewCheckpoint,
    },
    /// Changes the owners of machines: of all, or of none. Format 9.
    Transfer {
        /// The node that has the machines, or takes them.
        node: NodeId,
        /// The node's incarnation.
        incarnation: u64,
        /// The changes.
        transfers: Vec<Transfer>,
    },
    /// Gives machines a standby that has saves of them: all, or none. Format 10.
    Protect {
        /// The owner of the machines.
        node: NodeId,
        /// The node's incarnation.
        incarnation: u64,
        /// The standby.
        standby: NodeId,
        /// Each machine, with its epoch as the node knows it.
        machines: Vec<(MachineId, Epoch)>,
    },
    /// Takes their standbys from those of some machines that still have these epochs. Format 10.
    Unprotect {
        /// The owner of the machines, or their standby.
        node: NodeId,
        /// Each machine, with its epoch as the node knows it.
        machines: Vec<(MachineId, Epoch)>,
    },
    /// Turns orphaned machines into paused ones: all, or none. Format 10.
    Promote {
        /// The standby of the machines.
        node: NodeId,
        /// The node's incarnation.
        incarnation: u64,
        /// The machines, with their saves.
        promotions: Vec<Promotion>,
    },
}

/// The record of a new checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCheckpoint {
    /// The checkpoint's ID.
    pub id: Uuid,
    /// The machine that it was made of.
    pub machine: MachineId,
    /// The machine's history, which the log does not interpret.
    pub history: Secret,
    /// Older checkpoints that make room for it.
    pub dropped: Vec<Uuid>,
}

/// A change that a node makes to the [catalog](crate::catalog). Every step can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogStep {
    /// The node is about to delete its surplus copy of a paused machine.
    DropPaused(MachineId, ImageKey),
    /// The node is about to delete its surplus copy of a version of a volume.
    DropVersion(ImageKey),
    /// The node has stored a copy of these outputs, which had this many tasks. Refused if the group has grown since.
    CopiedOutputs(OutputGroup, u32),
    /// Removes the image of this checkpoint, unless the checkpoint has a record.
    ExpireCheckpoint(Tenant, Uuid),
    /// The node has stored and uses a version of a volume, with this many bytes of data, that an image from elsewhere has mounted.
    AddVersion(ImageKey, u64),
    /// Adds a finished job from a backup, unless its ID is in use. Its outputs follow with [`CatalogStep::CopiedOutputs`].
    AddJob(JobId, Box<Job>),
    /// These tasks, which were stopped with their job, have this output. Those that have one already keep it.
    AddStoppedOutputs(JobId, Output, Vec<u32>),
}

/// Tasks of one job that have finished on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    /// The job.
    pub job: JobId,
    /// Where the tasks' outputs are stored.
    pub kept: Kept,
    /// Index, placement epoch and outcome of each task.
    pub tasks: Vec<(u32, Epoch, Outcome)>,
}

/// Location of the outputs of tasks that a node has run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kept {
    /// No output is stored.
    Nowhere,
    /// The outputs are only on the reporting node.
    Here,
    /// The outputs are on the reporting node, with a copy on the given node.
    HereAnd(NodeId),
}

/// The response to a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandResponse {
    /// The command was applied, or had been applied before.
    Done,
    /// A capacity lease was granted, with this epoch.
    Granted(Epoch),
    /// The joining node is admitted to the cluster with this Raft role.
    Admitted(Role),
    /// Tasks were placed. Some tasks may still be waiting, if their nodes filled up after the placement was planned.
    Placed {
        /// The number of tasks placed.
        placed: u32,
        /// The number of tasks left waiting.
        left: u32,
    },
    /// The command was refused.
    Refused(Refusal),
}

impl Command {
    /// Returns the command for steps of paused machines. That for a single step needs no newer format than the step.
    #[must_use]
    pub fn of_pause_steps(node: NodeId, steps: Vec<(MachineId, ImageKey, PauseStep)>) -> Self {
        match <[_; 1]>::try_from(steps) {
            Ok([(machine, image, step)]) => Self::Pause { machine, image, node, step },
            Err(steps) => Self::PauseGroup { node, steps },
        }
    }

    /// Returns whether the command claims paused machines in order to resume them.
    #[must_use]
    pub fn takes_machines(&self) -> bool {
        match self {
            Self::Pause { step, .. } => matches!(step, PauseStep::Take),
            Self::PauseGroup { steps, .. } => steps.iter().any(|(_, _, step)| matches!(step, PauseStep::Take)),
            _ => false,
        }
    }

    /// Like [`Self::of_pause_steps`], for steps of histories.
    #[must_use]
    pub fn of_history_steps(node: NodeId, steps: Vec<HistoryStep>) -> Self {
        match <[_; 1]>::try_from(steps) {
            Ok([step]) => Self::History { node, step },
            Err(steps) => Self::MoveGroup { node, steps },
        }
    }

    /// Returns whether node `from` may propose this command. A node may report only about itself. Only the leader may propose
    /// the commands of its periodic duties, and only voters may admit or remove members.
    #[must_use]
    pub fn may_be_proposed_by(&self, from: NodeId, is_voter: bool) -> bool {
        match self {
            Self::Note
            | Self::Heard { .. }
            | Self::Suspect { .. }
            | Self::GiveUp { .. }
            | Self::SetRole { .. }
            | Self::LetGo { .. }
            | Self::Place { .. } => false,
            Self::Register { node, .. }
            | Self::AddImage { node, .. }
            | Self::GrantCapacity { node, .. }
            | Self::ReturnCapacity { node, .. }
            | Self::Pause { node, .. }
            | Self::PauseGroup { node, .. }
            | Self::MoveGroup { node, .. }
            | Self::Checkpoint { node, .. }
            | Self::Transfer { node, .. }
            | Self::Protect { node, .. }
            | Self::Unprotect { node, .. }
            | Self::Promote { node, .. }
            | Self::Volume { node, .. }
            | Self::History { node, .. }
            | Self::Catalog { node, .. }
            | Self::Report { node, .. } => *node == from,
            Self::Cordon { .. }
            | Self::Drain { .. }
            | Self::Revoke { .. }
            | Self::Remove { .. }
            | Self::AddToken { .. }
            | Self::Pool(_)
            | Self::AddUser { .. }
            | Self::RemoveUser { .. }
            | Self::UseToken { .. }
            | Self::Replace { .. } => is_voter,
            Self::PutTemplate { .. }
            | Self::RemoveTemplate { .. }
            | Self::Open { .. }
            | Self::Submit { .. }
            | Self::Cancel { .. }
            | Self::Tenants(_)
            | Self::Records(..)
            | Self::ForgetKeys(_)
            | Self::Forget { .. } => true,
        }
    }
}
