//! The entries of the replicated log, and the answers to them.

mod display;
mod refusal;

use std::ops::Range;

use serde::{Deserialize, Serialize};
use types::{Digest, Epoch, MachineId, Name, NodeId, Tenant};
use uuid::Uuid;

pub use refusal::Refusal;

use crate::clock::Tick;
use crate::state::{ImageFacts, ImageKey, JobId, JobSpec, NodeFacts, Outcome, PauseStep, Resources, Rights, Role};

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The cluster's time by the clock of the leader that wrote this.
    pub at: Tick,
    /// The key under which the answer is remembered, so that a request that is sent again is carried out once.
    pub key: Option<Key>,
    /// The change to make.
    pub command: Command,
}

/// A random number that a client draws for each request, and repeats when it does not know whether the request was carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key(pub Uuid);

/// A change of the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Nothing but the passing of time.
    Note,
    /// A node joins, has started, or comes back after it was given up.
    Register {
        /// The node.
        node: NodeId,
        /// The number of this start, higher than that of the last one.
        incarnation: u64,
        /// What it says of itself.
        facts: NodeFacts,
        /// The images that it has completely.
        images: Vec<(ImageKey, ImageFacts)>,
    },
    /// A suspected node is heard again.
    Heard {
        /// The node.
        node: NodeId,
        /// The incarnation that was heard.
        incarnation: u64,
    },
    /// A node has not been heard for some seconds.
    Suspect {
        /// The node.
        node: NodeId,
        /// The incarnation that is silent.
        incarnation: u64,
    },
    /// A suspected node stays silent, and is given up.
    GiveUp {
        /// The node.
        node: NodeId,
        /// The incarnation that is given up.
        incarnation: u64,
    },
    /// A node's part in the consensus has changed.
    SetRole {
        /// The node.
        node: NodeId,
        /// Its new role.
        role: Role,
    },
    /// Cordons a node, so that nothing new is placed on it, or ends that.
    Cordon {
        /// The node.
        node: NodeId,
        /// Whether it is cordoned from now on.
        is_cordoned: bool,
    },
    /// Drains a node, so that what is on it moves elsewhere, or ends that.
    Drain {
        /// The node.
        node: NodeId,
        /// Whether it is drained from now on.
        is_draining: bool,
    },
    /// Adds a token: whoever shows its secret may join, once, within [`TOKEN_TERM`](crate::apply::TOKEN_TERM).
    AddToken {
        /// The digest of the secret.
        token: Digest,
        /// The name of the node that it is for.
        name: Name,
        /// The role that the node will have.
        role: Role,
    },
    /// A node has shown a token in order to join.
    UseToken {
        /// The digest of the secret.
        token: Digest,
        /// The node that has shown it.
        node: NodeId,
        /// The digest of the key that it has proven to have.
        proven: Digest,
        /// The name of that node.
        name: Name,
    },
    /// Bars a node for ever.
    Revoke {
        /// The node.
        node: NodeId,
    },
    /// Forgets a node that is gone, or has nothing left on it.
    Remove {
        /// The node.
        node: NodeId,
    },
    /// A node has made an image, or loaded one.
    AddImage {
        /// The image.
        key: ImageKey,
        /// The properties of the image.
        facts: ImageFacts,
        /// The node that has it.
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
    /// Orders a node to have an image, or to read it from other sources than before.
    Open {
        /// The image.
        key: ImageKey,
        /// The node.
        node: NodeId,
        /// The nodes to read from, the preferred one first.
        sources: Vec<NodeId>,
    },
    /// Allows a node to let go of an image.
    LetGo {
        /// The image.
        key: ImageKey,
        /// The node.
        node: NodeId,
    },
    /// Grants a node a capacity lease: it may start machines without asking.
    GrantCapacity {
        /// The node.
        node: NodeId,
        /// The node's incarnation.
        incarnation: u64,
        /// The most that its machines may use that are not tasks, including those that run already.
        resources: Resources,
        /// The term in milliseconds; an hour at most.
        lasts_ms: u64,
    },
    /// A node returns its capacity lease.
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
        /// What is asked for.
        spec: JobSpec,
    },
    /// Places waiting tasks of a job on nodes.
    Place {
        /// The job.
        job: JobId,
        /// Nodes that have to open the job's image for this, each with its sources.
        opens: Vec<(NodeId, Vec<NodeId>)>,
        /// Which tasks run on which node.
        on: Vec<(NodeId, Range<u32>)>,
    },
    /// Ends all tasks of a job that have not ended.
    Cancel {
        /// The job.
        job: JobId,
    },
    /// Forgets a job that has ended.
    Forget {
        /// The job.
        job: JobId,
    },
    /// A node reports what has happened there. Parts that are out of date are ignored.
    Report {
        /// The node.
        node: NodeId,
        /// The node's incarnation.
        incarnation: u64,
        /// How much of each image is there, in percent, with the epoch of the order.
        progress: Vec<(ImageKey, Epoch, u8)>,
        /// Images that are no longer there, or could not be had, with the epoch of the order.
        gone: Vec<(ImageKey, Epoch)>,
        /// Tasks that have ended.
        ended: Vec<Ended>,
        /// What machines that are not tasks use there, if that has changed.
        local: Option<Resources>,
    },
    /// A node that has lost its log comes back under a new id. Under the old one it could vote against its own earlier votes.
    Replace {
        /// The id that it had, which is revoked.
        old: NodeId,
        /// The id that it has now.
        new: NodeId,
        /// The digest of the key that it has proven to have.
        proven: Digest,
    },
    /// Adds a user of the API over HTTPS.
    AddUser {
        /// The user's name.
        name: Name,
        /// The digest of the user's token or key.
        credential: Digest,
        /// What the user may do.
        rights: Rights,
        /// How long the access lasts, in milliseconds; `None`: until the user is removed.
        lasts_ms: Option<u64>,
    },
    /// Removes a user.
    RemoveUser {
        /// The user's name.
        name: Name,
    },
    /// A machine is paused or resumed. Of format 2.
    Pause {
        /// The machine.
        machine: MachineId,
        /// Its memory, which tells one of its pauses from another.
        image: ImageKey,
        /// The node that does it.
        node: NodeId,
        /// What happens.
        step: PauseStep,
    },
}

/// Tasks of one job that have ended on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    /// The job.
    pub job: JobId,
    /// Where their outputs are stored.
    pub kept: Kept,
    /// Each task with the epoch of its order, and how it ended.
    pub tasks: Vec<(u32, Epoch, Outcome)>,
}

/// Where the outputs of the tasks that a node has run are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kept {
    /// There are none: the tasks never ran.
    Nowhere,
    /// On that node alone.
    Here,
    /// On that node, with a copy on this other one.
    HereAnd(NodeId),
}

/// The answer to a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// It was done, or had been done already.
    Done,
    /// A capacity lease was granted, with this epoch.
    Granted(Epoch),
    /// A node may join, with this role.
    Admitted(Role),
    /// Tasks were placed. Some may be left, because the resources for them are gone meanwhile.
    Placed {
        /// The number of tasks placed.
        placed: u32,
        /// The number of tasks left waiting.
        left: u32,
    },
    /// Nothing was done, for this reason.
    Refused(Refusal),
}

impl Command {
    /// Whether this node may propose the command. Each node reports only on itself, only leaders propose a leader's duties, and
    /// only voters may admit or remove members.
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
            | Self::Report { node, .. } => *node == from,
            Self::Cordon { .. }
            | Self::Drain { .. }
            | Self::Revoke { .. }
            | Self::Remove { .. }
            | Self::AddToken { .. }
            | Self::AddUser { .. }
            | Self::RemoveUser { .. }
            | Self::UseToken { .. }
            | Self::Replace { .. } => is_voter,
            Self::PutTemplate { .. }
            | Self::RemoveTemplate { .. }
            | Self::Open { .. }
            | Self::Submit { .. }
            | Self::Cancel { .. }
            | Self::Forget { .. } => true,
        }
    }
}
