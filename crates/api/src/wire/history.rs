//! The history of machines: their log, checkpoints, effects and claims; rollbacks, adoptions and moves.

use std::net::Ipv4Addr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::ancestry::Ancestry;
use types::{MachineId, NodeId};
use utoipa::ToSchema;
use uuid::Uuid;

/// Event in the history of a machine or one of its ancestors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// ID of the event. That of a checkpoint is the checkpoint's ID.
    #[schema(value_type = String, format = "uuid")]
    pub id: Uuid,
    /// Kind of event.
    pub kind: EventKind,
    /// ID of the machine that it happened to.
    #[schema(value_type = String, format = "uuid")]
    pub machine: MachineId,
    /// Time of the event, in milliseconds since 1970.
    pub unix_ms: u64,
    /// For a `fork`, the image's digest; for a `branch`, `merge` or `adopt`, the other machine's ID; for a `rollback`, the
    /// checkpoint's ID; for a `move` or a `recover`, the name of the previous node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The message of a checkpoint; for a `fork`, the name of the template, if it still exists; for an `adopt` outside a
    /// cluster, the template with the replaced state; for a `recover`, the time of the save, as in RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// ID of the frozen state that a `branch` or `rollback` started from. The children of one branch share it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub state: Option<Uuid>,
    /// For a `checkpoint` that was made of a group, the machine's part in it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupPart>,
}

/// Part of one machine in the checkpoint of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupPart {
    /// ID of the group's checkpoint, which is that of its first machine's.
    #[schema(value_type = String, format = "uuid")]
    pub id: Uuid,
    /// Number of machines in the group.
    pub machines: usize,
    /// Private networks that the machine was on.
    pub networks: Vec<String>,
}

/// Kind of an event: `fork`, `branch`, `checkpoint`, `rollback`, `merge`, `adopt`, `move`, `recover` or `reboot`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum EventKind {
    /// The machine was forked from a template or an image, and began a lineage.
    Fork,
    /// The machine was branched from another.
    Branch,
    /// The machine's state was saved.
    Checkpoint,
    /// The machine returned to a checkpoint.
    Rollback,
    /// The files of another machine were merged into it.
    Merge,
    /// Another machine took over its ID.
    Adopt,
    /// The machine moved to another node.
    Move,
    /// The machine returned to its last save, after the loss of its node.
    Recover,
    /// The machine booted from its disk.
    Reboot,
}

/// Outbound traffic of one machine with one destination. No rollback can take it back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Effect {
    /// ID of the machine that caused it.
    #[schema(value_type = String, format = "uuid")]
    pub machine: MachineId,
    /// DNS name that the machine had resolved to the address, if any.
    pub name: Option<String>,
    /// Address of the destination. `0.0.0.0` stands for all destinations beyond the first 256.
    #[schema(value_type = String, format = "ipv4")]
    pub address: Ipv4Addr,
    /// Port of the destination.
    pub port: u16,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// Number of TCP connections that the destination accepted.
    pub connections: u64,
    /// Payload that the machine sent, in bytes.
    pub sent_bytes: u64,
    /// Payload that the machine received, in bytes.
    pub received_bytes: u64,
}

/// The history that a machine carries with it. Nodes exchange and store it as JSON, so new fields need defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The first machine of the lineage.
    pub root: MachineId,
    /// The events that have led to the machine's state, oldest first.
    pub events: Vec<Arc<Event>>,
    /// The effects of the machine and its ancestors.
    #[serde(default, skip_serializing_if = "<[Effect]>::is_empty")]
    pub effects: Arc<[Effect]>,
    /// The merges into the machine and its ancestors, and the ancestry of their sources.
    #[serde(default, skip_serializing_if = "Ancestry::is_empty")]
    pub merges: Arc<Ancestry>,
}

/// History that the children of a branch inherit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inheritance {
    /// The machine that was frozen.
    pub parent: MachineId,
    /// ID of the frozen state.
    pub state: Uuid,
    /// The parent's history at that time.
    pub history: History,
    /// The parent's allow and deny lists. They replace those in its image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<super::Egress>,
    /// The parent's variables. Its image has them too, but only in memory, which a reboot loses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variables: Option<types::Secret>,
}

/// The part of a fork request that only the nodes of a cluster may set.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ForkPurpose {
    /// The children are branches of a machine on another node.
    Branch(Arc<Inheritance>),
    /// The child exists only so that its files can be read. It gets no identity, and its processes are stopped.
    Inspection,
    /// The children must start at their first use, because the cluster has no room to run them all at once.
    Unstarted,
}

/// History of a machine.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct HistoryAnswer {
    /// ID of the machine.
    #[schema(value_type = String, format = "uuid")]
    pub id: MachineId,
    /// Events that have led to the machine's state, through its ancestors; the newest 128, oldest first.
    pub events: Vec<Event>,
    /// Checkpoints of the machine and its ancestors that still exist, oldest first. They include those that a rollback has left.
    pub checkpoints: Vec<Checkpoint>,
    /// Effects of the machine, of its ancestors, and of the machines that it has merged.
    pub effects: Vec<Effect>,
    /// Claims of the machine's lineage.
    pub claims: Vec<Claim>,
}

/// Saved state of a machine, to which it can roll back.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Checkpoint {
    /// ID of the checkpoint.
    #[schema(value_type = String, format = "uuid")]
    pub id: Uuid,
    /// ID of the machine that was saved.
    #[schema(value_type = String, format = "uuid")]
    pub machine: MachineId,
    /// Time of the checkpoint, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The message that it was given.
    pub message: Option<String>,
    /// Name under which the checkpoint can be forked like a template.
    pub template: String,
}

/// Request to save a checkpoint.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CheckpointRequest {
    /// Description of the state; at most 500 bytes.
    pub message: Option<String>,
}

/// Request to return a machine or a group to a checkpoint.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RollbackRequest {
    /// ID of a checkpoint of the machine's lineage or of the group, or its last 4 or more hex digits; by default the last one in
    /// its history, or the newest one if no node has it any more.
    pub checkpoint: Option<String>,
}

/// Machine that has returned to a checkpoint.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct RolledBack {
    /// ID of the machine.
    #[schema(value_type = String, format = "uuid")]
    pub id: MachineId,
    /// The checkpoint.
    pub checkpoint: Checkpoint,
    /// Effects since the checkpoint, which remain.
    pub effects: Vec<Effect>,
    /// Claims of the lineage since the checkpoint, which remain.
    pub claims: Vec<Claim>,
}

/// Saved state of a group at one instant, to which it can roll back.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct GroupCheckpoint {
    /// ID of the checkpoint.
    #[schema(value_type = String, format = "uuid")]
    pub id: Uuid,
    /// The checkpoint of each machine.
    pub checkpoints: Vec<Checkpoint>,
}

/// Group that has returned to a checkpoint.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct GroupRolledBack {
    /// ID of the checkpoint.
    #[schema(value_type = String, format = "uuid")]
    pub checkpoint: Uuid,
    /// Its machines.
    pub machines: Vec<RolledBack>,
}

/// Request to replace a machine with another, which takes over its ID.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AdoptRequest {
    /// Name or ID of the machine that takes over, or the last 4 or more hex digits of its ID.
    pub child: String,
}

/// Request to move a running machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MoveRequest {
    /// Node to move to, by name, ID or ID suffix; by default any other with capacity.
    pub to: Option<String>,
}

/// Machine that runs on another node now.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Moved {
    /// ID of the machine.
    #[schema(value_type = String, format = "uuid")]
    pub id: MachineId,
    /// ID of the node that it runs on.
    #[schema(value_type = String, format = "uuid")]
    pub node: NodeId,
    /// Time from stopping the machine until the new node had it ready, in microseconds; 0 if it was there already.
    pub pause_us: u64,
}

/// Claim of an effect, which only one machine of a lineage can win.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Claim {
    /// The key that names the effect.
    pub key: String,
    /// ID of the machine that won.
    #[schema(value_type = String, format = "uuid")]
    pub machine: MachineId,
    /// Time of the claim, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The result that the winner has recorded, if it has.
    pub result: Option<String>,
}

/// Request to claim an effect, or to record its result.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClaimRequest {
    /// The key that names the effect; 1 to 200 bytes.
    pub key: String,
    /// If given, records the result of an effect that this machine has won, instead of claiming it; at most 2,048 bytes.
    #[serde(default)]
    pub result: Option<String>,
}

/// Outcome of a claim.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ClaimAnswer {
    /// Whether this request has won the claim. It is `true` for only one request.
    pub is_won: bool,
    /// The winning claim.
    pub claim: Claim,
}
