//! State transitions for checkpoints, claims and handovers. A key has one winner, and a machine that moves continues on one node.

use std::sync::Arc;
use std::time::Duration;

use types::{FullName, NodeId, Tenant};
use uuid::Uuid;

use super::{CommandResult, owned};
use crate::catalog::names;
use crate::clock::Tick;
use crate::command::{CommandResponse, NewCheckpoint, Refusal};
use crate::state::history::{CHECKPOINT_BYTES_MAX, CHECKPOINTS_MAX, MACHINE_CHECKPOINTS_MAX};
use crate::state::{Checkpoint, Claim, Handover, HandoverStage, Histories, HistoryStep, ImageKey, State};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const CHECKPOINT_TERM: Duration = DAY.saturating_mul(7);
const CLAIM_TERM: Duration = DAY.saturating_mul(30);
const HANDOVER_TERM: Duration = DAY;
/// Number of handovers beyond which the oldest settled ones are dropped.
const HANDOVERS_MAX: usize = 1024;

pub(super) fn step(state: &mut State, node: NodeId, step: &HistoryStep) -> CommandResult {
    state.nodes.get(&node).ok_or(Refusal::UnknownNode(node))?;
    let (at, histories) = (state.time, &mut state.histories);
    match step {
        HistoryStep::AddCheckpoint { id, tenant, machine, history } => {
            let checkpoint = Checkpoint { tenant: tenant.clone(), machine: *machine, history: history.clone(), at };
            Arc::make_mut(&mut histories.checkpoints).insert(*id, Arc::new(checkpoint));
            drop_oldest(histories, tenant);
        }
        HistoryStep::RemoveCheckpoint(id) => _ = Arc::make_mut(&mut histories.checkpoints).remove(id),
        HistoryStep::Claim { key, request, machine } if !histories.claims.contains_key(key) => {
            histories.claim_limit_reached(key).map_or(Ok(()), |limit| Err(Refusal::TooManyClaims(limit)))?;
            let claim = Claim { request: *request, machine: *machine, result: None, at };
            Arc::make_mut(&mut histories.claims).insert(key.clone(), Arc::new(claim));
        }
        HistoryStep::Claim { .. } => {}
        HistoryStep::Resolve { key, request, result } => {
            let claim = Arc::make_mut(&mut histories.claims).get_mut(key).filter(|claim| claim.request == *request);
            if Arc::make_mut(claim.ok_or(Refusal::NotClaimed)?).result.get_or_insert_with(|| result.clone()) != result {
                return Err(Refusal::OtherResult);
            }
        }
        HistoryStep::Offer { id, machine, to } => {
            let incarnation = state.nodes.get(to).filter(|to| to.is_open()).ok_or(Refusal::Closed(*to))?.incarnation;
            let handovers = Arc::make_mut(&mut histories.handovers);
            let stage = HandoverStage::Offered;
            handovers.entry(*id).or_insert(Handover { machine: *machine, from: node, to: *to, incarnation, stage, at });
            let settled = handovers.iter().filter(|(_, handover)| handover.stage == HandoverStage::Settled);
            for id in settled.map(|(id, _)| *id).take(handovers.len().saturating_sub(HANDOVERS_MAX)).collect::<Vec<_>>() {
                handovers.remove(&id);
            }
        }
        HistoryStep::Advance(id, stage) => advance(state, node, *id, *stage)?,
    }
    state.histories.next_expiry.get_or_insert(at + HANDOVER_TERM);
    Ok(CommandResponse::Done)
}

/// Names the image of a new checkpoint, and records the checkpoint.
pub(super) fn add_checkpoint(state: &mut State, node: NodeId, image: &ImageKey, checkpoint: &NewCheckpoint) -> CommandResult {
    let NewCheckpoint { id, machine, history, dropped } = checkpoint.clone();
    let FullName { tenant, name } = names::checkpoint(&image.tenant, id);
    super::images::put_template(state, &tenant, &name, image.digest)?;

    // A backup stages its images under no real machine.
    if *machine.as_uuid() != id {
        owned::own(state, machine, &tenant, node);
    }

    // These go first, or the limits would drop the oldest checkpoint, which may be one to keep.
    for old in dropped {
        step(state, node, &HistoryStep::RemoveCheckpoint(old))?;
    }
    step(state, node, &HistoryStep::AddCheckpoint { id, tenant, machine: Some(machine), history })
}

fn advance(state: &mut State, node: NodeId, id: Uuid, stage: HandoverStage) -> Result<(), Refusal> {
    use HandoverStage::{Cancelled, Offered, Settled, Started, Taken};
    let handover = *state.histories.handovers.get(&id).ok_or(Refusal::HandoverDecided)?;
    let is_allowed = match (handover.stage, stage) {
        (Offered | Cancelled, Cancelled) => node == handover.from || node == handover.to,
        (Cancelled, Settled) => node == handover.from,
        (Offered | Taken, Taken) => node == handover.to && state.has_destination(&handover),
        (Taken, Cancelled | Started) | (Started, Started | Settled) | (Settled, Settled) => node == handover.to,
        _ => false,
    };
    if !is_allowed {
        return Err(Refusal::HandoverDecided);
    }

    let Handover { machine, from, to, .. } = handover;
    match (handover.stage, stage) {
        (Offered, Taken) => owned::hand_over(state, machine, from, to)?,
        (Taken, Cancelled) => {
            owned::hand_back(state, machine, from, to)?;
            super::volumes::return_locks(state, handover);
        }
        _ => {}
    }
    Arc::make_mut(&mut state.histories.handovers).insert(id, Handover { stage, ..handover });
    Ok(())
}

/// Drops a tenant's oldest checkpoints beyond the limits.
fn drop_oldest(histories: &mut Histories, tenant: &Tenant) {
    let mut own: Vec<_> = histories.checkpoints.iter().filter(|(_, checkpoint)| checkpoint.tenant == *tenant).collect();
    own.sort_by_key(|(id, checkpoint)| std::cmp::Reverse((checkpoint.at, **id)));
    let (mut of_machines, mut count, mut bytes) = (std::collections::BTreeMap::new(), 0, 0);
    let mut dropped = Vec::new();
    for (id, checkpoint) in own {
        let of_machine = of_machines.entry(checkpoint.machine).or_insert(0);
        *of_machine += usize::from(checkpoint.machine.is_some());
        if *of_machine <= MACHINE_CHECKPOINTS_MAX {
            (count, bytes) = (count + 1, bytes + checkpoint.history.expose().len());
        }
        dropped.extend(
            (*of_machine > MACHINE_CHECKPOINTS_MAX || count > CHECKPOINTS_MAX || bytes > CHECKPOINT_BYTES_MAX).then_some(*id),
        );
    }
    Arc::make_mut(&mut histories.checkpoints).retain(|id, _| !dropped.contains(id));
}

/// Removes what has expired.
pub(super) fn expire(histories: &mut Histories, now: Tick) {
    if histories.next_expiry.is_none_or(|next| next > now) {
        return;
    }
    let mut next: Option<Tick> = None;
    let mut is_kept = |until: Tick| {
        next = next.into_iter().chain((until > now).then_some(until)).min();
        until > now
    };
    Arc::make_mut(&mut histories.checkpoints).retain(|_, checkpoint| is_kept(checkpoint.at + CHECKPOINT_TERM));
    Arc::make_mut(&mut histories.claims).retain(|_, claim| is_kept(claim.at + CLAIM_TERM));
    Arc::make_mut(&mut histories.handovers).retain(|_, handover| is_kept(handover.at + HANDOVER_TERM));
    // Whatever is added from now on lasts at least as long as a handover.
    histories.next_expiry = next.map(|next| next.min(now + HANDOVER_TERM));
}
