//! Checkpoints, claims of effects, and the handovers of machines that move.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId, Secret, Tenant};
use uuid::Uuid;

use super::{Life, State};
use crate::clock::Tick;

/// Maximum number of claims of a lineage, and of a tenant.
const LINEAGE_CLAIMS_MAX: usize = 1000;
const CLAIMS_MAX: usize = 20_000;
/// Maximum number of checkpoints of a tenant, including the states of branches and merges.
pub const CHECKPOINTS_MAX: usize = 4096;
/// Maximum total size of the records of a tenant's checkpoints.
pub const CHECKPOINT_BYTES_MAX: usize = 32 << 20;
/// Maximum number of checkpoints of a machine.
pub const MACHINE_CHECKPOINTS_MAX: usize = 32;
/// Number of a tenant's checkpoints beyond which the states of merges are dropped. The margin to [`CHECKPOINTS_MAX`] absorbs
/// concurrent additions.
const CHECKPOINTS_WITH_MERGES_MAX: usize = CHECKPOINTS_MAX - 256;

/// Checkpoints, claims and handovers of the cluster. The maps are shared because the state is cloned often.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histories {
    /// Checkpoints by ID, and therefore by age. The image of each is a hidden template.
    pub checkpoints: Arc<BTreeMap<Uuid, Arc<Checkpoint>>>,
    /// The winning claims.
    pub claims: Arc<BTreeMap<ClaimKey, Arc<Claim>>>,
    /// Recent handovers by ID.
    pub handovers: Arc<BTreeMap<Uuid, Handover>>,
    /// Nothing expires before this time. `None` if nothing is recorded.
    pub next_expiry: Option<Tick>,
}

/// A saved state of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The owner.
    pub tenant: Tenant,
    /// The machine that was saved; `None` for the state at a branch and for a removed template, which are bases of diffs.
    pub machine: Option<MachineId>,
    /// The machine's history up to the checkpoint and its terms, encoded for nodes.
    pub history: Secret,
    /// Time at which it was recorded.
    pub at: Tick,
}

/// The name of an effect within a lineage.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClaimKey {
    /// The owner.
    pub tenant: Tenant,
    /// The first machine of the lineage.
    pub root: MachineId,
    /// The user's key.
    pub key: String,
}

/// The claim that has won.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// ID of the winning request. Its version is 7, so it includes the time.
    pub request: Uuid,
    /// The machine that it came from.
    pub machine: MachineId,
    /// The result of the effect, once the winner has recorded it.
    pub result: Option<Secret>,
    /// Time at which it was recorded.
    pub at: Tick,
}

/// The decision on which of two nodes continues a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The machine.
    pub machine: MachineId,
    /// The node that ran it.
    pub from: NodeId,
    /// The node that is to run it.
    pub to: NodeId,
    /// The incarnation of `to` that may take it.
    pub incarnation: u64,
    /// Stage of the handover.
    pub stage: HandoverStage,
    /// Time of the offer.
    pub at: Tick,
}

/// The stages of a handover.
///
/// ```text
///  Offered ──▶ Taken ──▶ Started ──▶ Settled
///     └──────────┴─────▶ Cancelled ─────▲
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandoverStage {
    /// The source may cancel, or the destination may take the machine.
    Offered,
    /// Only the destination may run the machine, unless it cancels.
    Taken,
    /// The machine runs on the destination, which still reads its memory from the source.
    Started,
    /// Neither node depends on the entry any more.
    Settled,
    /// Only the source may run the machine.
    Cancelled,
}

/// A change that a node makes to [`Histories`]. Every step can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum HistoryStep {
    /// Records a checkpoint, and drops the oldest ones beyond the limits.
    AddCheckpoint { id: Uuid, tenant: Tenant, machine: Option<MachineId>, history: Secret },
    /// Drops a checkpoint.
    RemoveCheckpoint(Uuid),
    /// Records a claim, unless its key has one.
    Claim { key: ClaimKey, request: Uuid, machine: MachineId },
    /// Records the result of the claim that `request` has won, unless it has one.
    Resolve { key: ClaimKey, request: Uuid, result: Secret },
    /// Offers a machine that the node owns to another node.
    Offer { id: Uuid, machine: MachineId, to: NodeId },
    /// Moves a handover to a stage.
    Advance(Uuid, HandoverStage),
}

impl HistoryStep {
    /// Returns the step that records the state at a branch or a removed template, or renews its record.
    #[must_use]
    pub fn add_base(id: Uuid, tenant: Tenant) -> Self {
        Self::AddCheckpoint { id, tenant, machine: None, history: String::new().into() }
    }
}

impl Checkpoint {
    /// The state of a merge has the ID of a pair of machines, and no history.
    pub(crate) fn is_merge_state(&self) -> bool {
        self.machine.is_some() && self.is_base()
    }

    /// Returns whether this is only a base of diffs and merges, and not a checkpoint that a user has made.
    #[must_use]
    pub fn is_base(&self) -> bool {
        self.history.expose().is_empty()
    }
}

impl Histories {
    /// Returns the oldest states of merges, which a node must remove before it adds a checkpoint of any kind.
    /// [`HistoryStep::AddCheckpoint`] drops by age alone, and a replay of the log must apply it in the same way.
    #[must_use]
    pub fn merge_states_to_drop(&self, tenant: &Tenant) -> Vec<Uuid> {
        let own = || self.checkpoints.iter().filter(|(_, checkpoint)| checkpoint.tenant == *tenant);
        let excess = (own().count() + 1).saturating_sub(CHECKPOINTS_WITH_MERGES_MAX);
        own().filter(|(_, checkpoint)| checkpoint.is_merge_state()).map(|(id, _)| *id).take(excess).collect()
    }

    /// Returns whether a tenant's other checkpoints leave room for the state of a merge.
    #[must_use]
    pub fn has_room_for_merge_state(&self, tenant: &Tenant) -> bool {
        let others =
            self.checkpoints.values().filter(|checkpoint| checkpoint.tenant == *tenant && !checkpoint.is_merge_state());
        others.count() < CHECKPOINTS_WITH_MERGES_MAX
    }

    /// Returns the limit that one more claim would exceed: that of its lineage, or that of its tenant.
    #[must_use]
    pub fn claim_limit_reached(&self, key: &ClaimKey) -> Option<usize> {
        let first = ClaimKey { tenant: key.tenant.clone(), root: MachineId::from_uuid(Uuid::nil()), key: String::new() };
        let own = || self.claims.range(&first..).map(|(other, _)| other).take_while(|other| other.tenant == key.tenant);
        let counts = [(own().filter(|other| other.root == key.root).count(), LINEAGE_CLAIMS_MAX), (own().count(), CLAIMS_MAX)];
        counts.into_iter().find(|(count, limit)| count >= limit).map(|(_, limit)| limit)
    }
}

impl State {
    /// Returns whether the destination of a handover has neither restarted nor been declared lost.
    #[must_use]
    pub fn has_destination(&self, handover: &Handover) -> bool {
        self.nodes.get(&handover.to).is_some_and(|node| node.incarnation == handover.incarnation && node.life != Life::Lost)
    }

    /// Returns whether the source of a handover may run its machine again, or `None` if it has to wait. An entry that has expired
    /// may have been taken.
    #[must_use]
    pub fn may_source_resume(&self, id: Uuid) -> Option<bool> {
        let Some(handover) = self.histories.handovers.get(&id) else { return Some(false) };
        match handover.stage {
            HandoverStage::Cancelled => Some(true),
            HandoverStage::Offered => None,
            HandoverStage::Taken if self.has_destination(handover) => None,
            HandoverStage::Taken | HandoverStage::Started | HandoverStage::Settled => Some(false),
        }
    }

    /// Returns the number of machines that have left a node, and still read their memory from it.
    #[must_use]
    pub fn moves_from(&self, node: NodeId) -> usize {
        let is_unsettled = |of: &&Handover| matches!(of.stage, HandoverStage::Taken | HandoverStage::Started);
        self.histories.handovers.values().filter(is_unsettled).filter(|of| of.from == node && self.has_destination(of)).count()
    }
}
