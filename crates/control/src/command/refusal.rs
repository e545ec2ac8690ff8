//! Reasons why a command is refused.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::{MachineId, Name, NodeId};

use super::Key;
use crate::state::{ImageKey, JobId};

/// Reason why a command was refused.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum Refusal {
    #[error("no node {0}")]
    UnknownNode(NodeId),
    #[error("no image {0}")]
    UnknownImage(ImageKey),
    #[error("no template {0}")]
    UnknownTemplate(Name),
    #[error("no job {0}")]
    UnknownJob(JobId),
    #[error("node {0} was revoked")]
    Revoked(NodeId),
    #[error("stale incarnation {given} of node {node}: the latest is {current}")]
    OldStart { node: NodeId, given: u64, current: u64 },
    #[error("node {0} was declared lost")]
    GivenUp(NodeId),
    #[error("node {0} is not accepting new work")]
    Closed(NodeId),
    #[error("node {0} still has machines, tasks or images")]
    Busy(NodeId),
    #[error("node {node} does not have image {key}")]
    NotHeld { node: NodeId, key: ImageKey },
    #[error("cannot release the image: {readers} nodes are reading image {key} from node {node}")]
    HasReaders { node: NodeId, key: ImageKey, readers: usize },
    #[error("node {node} has the last complete copy of image {key}")]
    LastCopy { node: NodeId, key: ImageKey },
    #[error("image {key} cannot be read from the given source nodes")]
    BadSources { key: ImageKey },
    #[error("image {0} is already registered with different properties")]
    OtherFacts(ImageKey),
    #[error("machines of image {key} cannot run on node {node}: the node cannot provide the CPU that the image needs")]
    ForeignCpu { node: NodeId, key: ImageKey },
    #[error("node {0} does not have enough free capacity")]
    Full(NodeId),
    #[error("invalid task count {count}: must be 1 to {max}")]
    BadCount { count: u32, max: u32 },
    #[error("each task must request memory, CPU and exactly one machine")]
    BadResources,
    #[error("job {0} already exists with a different request")]
    JobExists(JobId),
    #[error("too many jobs: the limit is {max} jobs and {tasks} tasks in total")]
    TooManyJobs { max: usize, tasks: u64 },
    #[error("job {0} has not finished")]
    JobRuns(JobId),
    #[error("the join token is invalid, already used or expired")]
    BadToken,
    #[error("node {0} is already a member of this cluster")]
    NodeExists(NodeId),
    #[error("the join token was issued for a different node name: {0}")]
    OtherName(Name),
    #[error("another node is named {0}")]
    NameTaken(Name),
    #[error("idempotency key {0} was already used for a different request")]
    KeyReused(Key),
    #[error("node {node} was replaced by node {by}")]
    Replaced { node: NodeId, by: NodeId },
    #[error("node {0} is the only voter")]
    LastVoter(NodeId),
    #[error("cannot add the user: the existing user {0} has the same name or credential")]
    UserExists(Name),
    #[error("no user {0}")]
    UnknownUser(Name),
    #[error("only an admin can have access to all tenants")]
    NoTenant,
    #[error("machine {0} is not paused")]
    NotPaused(MachineId),
    #[error("machine {machine} is being paused or resumed on node {node}")]
    Taken { machine: MachineId, node: NodeId },
    #[error("the cluster has reached its storage limit for paused machines ({0} are paused)")]
    TooManyPaused(usize),
    #[error("node {node} has the only copy of paused machine {machine}")]
    HasPaused { node: NodeId, machine: MachineId },
    #[error("volume {0} not found")]
    UnknownVolume(Name),
    #[error("volume {0} already exists")]
    VolumeExists(Name),
    #[error("the cluster has reached its limit of {0} volumes")]
    TooManyVolumes(usize),
    #[error("volume {name} is in use: machine {machine} on node {node} writes to it")]
    VolumeLocked { name: Name, machine: MachineId, node: NodeId },
    #[error("the volume has changed in the meantime")]
    VolumeChanged,
    #[error("node {node} has the only copy of {}", volume_or_version(name.as_ref()))]
    HasVolume { node: NodeId, name: Option<Name> },
    #[error("the lineage or its tenant has reached its limit of {0} claims")]
    TooManyClaims(usize),
    #[error("this machine has not won a claim of this key")]
    NotClaimed,
    #[error("the claim already has another result")]
    OtherResult,
    #[error("the move has been decided otherwise")]
    HandoverDecided,
    #[error("secret {0} not found")]
    UnknownSecret(String),
    #[error("the tenant has reached its limit of {0} secrets")]
    TooManySecrets(usize),
    #[error("a record does not have the expected value")]
    RecordChanged,
    #[error("the tenant's records would exceed {0} MiB")]
    RecordsTooLarge(u64),
    #[error("machine {0} has changed its owner in the meantime")]
    OwnerChanged(MachineId),
    #[error("machine {0} is paused, or belongs to another node")]
    OwnedElsewhere(MachineId),
    #[error("the name {name} is taken by machine {machine}")]
    MachineNameTaken { name: Name, machine: MachineId },
    #[error("the cluster has reached its limit for machines that it keeps track of ({0} are listed)")]
    TooManyOwned(usize),
    #[error("the members of network {network} run on node {node}")]
    NetworkElsewhere { network: String, machine: MachineId, node: NodeId },
    #[error("the members of network {0} are moving to another node")]
    NetworkInMove(String),
    #[error("a machine is joining network {0}")]
    NetworkInUse(String),
}

impl Refusal {
    /// Returns a one-line suggested fix.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::UnknownNode(_) => "`farfork node ls` lists nodes",
            Self::UnknownImage(_) => "`farfork image ls` lists images; build or load it on a node first",
            Self::UnknownTemplate(_) => "`farfork template ls` lists templates",
            Self::UnknownSecret(_) => "`farfork secret ls` lists secrets",
            Self::TooManySecrets(_) => "remove unused ones with `farfork secret rm`",
            Self::RecordChanged => "read it again",
            Self::RecordsTooLarge(_) => "remove unused records, such as those of containers: docker container prune",
            Self::UnknownJob(_) => "jobs are removed one day after they finish",
            Self::Revoked(_) => "join the node again with a new token, and a new data directory with its old store/",
            Self::OldStart { .. } => "no action needed: the node's newer incarnation has taken over",
            Self::GivenUp(_) => "no action needed: the node rejoins automatically when it can reach the cluster",
            Self::Closed(_) => "undrain or uncordon it, or choose another node",
            Self::Busy(_) => {
                "drain it first (farfork node drain), which moves its machines; revoke it only if it is permanently gone"
            }
            Self::NotHeld { .. } => "`farfork image show` lists the nodes that have it",
            Self::HasReaders { .. } => "wait until their transfers are complete",
            Self::LastCopy { .. } => "copy it to another node first, or remove its templates if they are no longer needed",
            Self::BadSources { .. } => "choose source nodes that have the image and are not releasing it",
            Self::OtherFacts(_) => "two nodes disagree about an image; report this as a bug",
            Self::ForeignCpu { .. } => "choose nodes whose CPU matches the image's",
            Self::Full(_) => "wait, or request fewer resources",
            Self::BadCount { .. } => "split the work into several jobs",
            Self::BadResources => "specify the resources of each task",
            Self::JobExists(_) => "use a new idempotency key for each request",
            Self::TooManyJobs { .. } => "wait until some jobs have finished, or cancel some",
            Self::JobRuns(_) => "wait for it (farfork job wait), or cancel it first",
            Self::BadToken => {
                "create a new token on a voter: farfork cluster token NAME, or for workers farfork cluster pool add NAME"
            }
            Self::NodeExists(_) => "join with a new data directory, which gives the node a new ID; move its store/ there",
            Self::OtherName(_) => "join under that name, or create a token for this node's name",
            Self::NameTaken(_) => "choose another name, or remove the node that has it: farfork node rm",
            Self::UserExists(_) => {
                "choose another name and credential; to replace that user, remove it first (farfork user rm)"
            }
            Self::UnknownUser(_) => "`farfork user ls` lists users",
            Self::NoTenant => "specify a tenant: farfork user add NAME --tenant default",
            Self::NotPaused(_) => "`farfork ls --paused` lists paused machines",
            Self::Taken { .. } | Self::VolumeChanged | Self::HandoverDecided | Self::OwnerChanged(_) => "retry shortly",
            Self::NetworkElsewhere { .. } => {
                "connected machines run on one node: omit --on, or bring them together with `farfork move` or `farfork network move`"
            }
            Self::NetworkInMove(_) => "retry when the move has finished",
            Self::NetworkInUse(_) => {
                "remove its machines with `farfork rm`; `farfork network ls` lists them, including paused ones"
            }
            Self::OwnedElsewhere(_) => "`farfork show ID` prints the machine's state",
            Self::MachineNameTaken { .. } => "choose another name, or remove that machine with `farfork rm`",
            Self::TooManyOwned(_) => "remove machines that are no longer needed (farfork rm)",
            Self::TooManyClaims(_) => "claim fewer effects, or wait for claims to expire, which they do after 30 days",
            Self::NotClaimed => "record a result only in the machine whose claim has succeeded",
            Self::OtherResult => "a result is recorded once; use a new key for a new effect",
            Self::UnknownVolume(_) => "`farfork volume ls` lists volumes, and `farfork volume create` creates one",
            Self::VolumeExists(_) => "choose another name, or remove the existing volume (farfork volume rm)",
            Self::TooManyVolumes(_) => "remove volumes that are no longer needed (farfork volume rm)",
            Self::VolumeLocked { .. } => {
                "mount the volume with :ro or :cow; to write to it or remove it, wait for that machine to exit, or kill it"
            }
            Self::HasVolume { .. } => {
                "drain it and wait until `farfork node ls` shows it as drained; revoke it if it is permanently gone"
            }
            Self::TooManyPaused(_) => {
                "resume some paused machines (farfork ls --paused), or remove those that are no longer needed"
            }
            Self::HasPaused { .. } => "drain it and wait until another node has a copy, or kill the machine",
            Self::KeyReused(_) => "use a new idempotency key for each request",
            Self::Replaced { .. } => "start the node with the repaired data directory, or join it again with only its store/",
            Self::LastVoter(_) => {
                "the cluster's state was lost with this node's log; create a new cluster, and restore a backup into it (farfork restore)"
            }
        }
    }
}

fn volume_or_version(name: Option<&Name>) -> String {
    match name {
        Some(name) => format!("volume {name}"),
        None => "an earlier version of a volume, which a machine or snapshot has mounted".to_owned(),
    }
}
