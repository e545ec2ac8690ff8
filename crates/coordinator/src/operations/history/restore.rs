//! Restores: rollbacks of machines that no node has any more.
//!
//! ```text
//!  log: Offered to itself ─▶ lock ─▶ ask every node ─▶ read the log again ─▶ fork ─▶ rename ─▶ log: Cancelled, Settled
//! ```
//!
//! The log does not list running machines, so only the nodes can tell that one is gone. All members must respond, including lost
//! ones, whose machines keep running behind a partition. A node responds under the machine's lock, which the restoring node holds
//! from before its questions until the machine runs. So of two restores at least one finds the other.
//!
//! The nodes do not respond at one instant, and a machine could pass from a node that has yet to respond to one that has. A move
//! would leave a handover in the log. A pause would leave its record, because no resume begins during the offer.

use crate::member::peers::{MachineRequest, TRANSFER_TIMEOUT};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use api::Caller;
use api::wire::{ForkSource, RolledBack};
use control::State;
use control::catalog::names;
use control::state::HandoverStage::{Cancelled, Settled};
use control::state::format::WITH_CATALOG;
use control::state::{Handover, HistoryStep, ImageKey};
use node::settings::Record;
use node::{NodeError, ShortId, history};
use types::{MachineId, NodeId};
use uuid::Uuid;

use super::checkpoints::{Saved, checkpoints_of, find_checkpoint, record_in};
use super::peers::HistoryRequest;
use super::replace::{check_lineage, history_after, replacement_of, rolled_back};
use crate::error::ClusterError;
use crate::jobs::labels;
use crate::member::Membership;
use crate::member::placing::name_of;
use crate::operations::history_error::HistoryError;
use crate::operations::paused::POLL_INTERVAL;
use crate::operations::whereabouts::run_to_completion;
use crate::operations::{OperationError, Operations};

/// Timeout for another node to report whether it has a machine.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a request waits for its offer to be withdrawn. After that, the withdrawal continues in the background.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(5);

/// The inputs of a restore.
struct Restore {
    /// The machine's terms at its newest checkpoint.
    record: Record,
    /// That checkpoint, which has the last known effects.
    newest: Saved,
    /// The checkpoint to return to.
    target: Saved,
}

impl Restore {
    /// Decodes the checkpoints of a machine. The default of `checkpoint` is the newest.
    fn of(state: &State, caller: &Caller, id: MachineId, checkpoint: Option<&str>) -> Result<Self, OperationError> {
        let newest = checkpoints_of(state, id).next_back().ok_or(HistoryError::NoCheckpoint(id))?;
        let target = find_checkpoint(state, caller, checkpoint.unwrap_or(&newest.view.id.to_string()))?;
        check_lineage(id, &newest.history, &target)?;
        let record = record_in(state, newest.view.id).ok_or(HistoryError::NoTerms { id, checkpoint: newest.view.id })?;
        Ok(Self { record, newest, target })
    }

    /// Returns the node on which a fork of the checkpoint would be placed.
    fn place(&self, state: &State) -> Option<NodeId> {
        let name = names::checkpoint(&self.target.tenant, self.target.view.id);
        let image = ImageKey { digest: Membership::template(state, &name)?, tenant: self.target.tenant.clone() };
        let request = replacement_of(&self.record, ForkSource::Template(name.to_string()));
        let plan = Membership::place_with_labels(state, &image, 1, request.limit_bytes, &labels::of_fork(state, &request));
        plan.on.first().map(|(node, _)| *node)
    }
}

impl Operations {
    /// Rolls back a machine that was not found, on any node with room.
    pub(super) async fn restore_anywhere(
        &self,
        caller: &Caller,
        given: &str,
        checkpoint: Option<String>,
    ) -> Result<RolledBack, OperationError> {
        let unknown = || NodeError::UnknownMachine { id: given.to_owned() };
        let member = self.member().map_err(|_| unknown())?;
        let state = member.read().await.unwrap_or_else(|_| member.consensus.stale());
        let id = find_by_checkpoints(&state, caller, given)?.ok_or_else(unknown)?;
        let restore = Restore::of(&state, caller, id, checkpoint.as_deref())?;
        // Without a place, the fork on this node reports the cause.
        let node = restore.place(&state).unwrap_or(member.node());
        check_upgraded(&state)?;
        let target = restore.target.view.id;
        if node == member.node() {
            let own = self.clone();
            run_to_completion(async move { own.restore_here(id, target).await }).await?;
        } else {
            self.send_history_order(node, &HistoryRequest::Restore(id, target)).await?;
        }
        let effects = history::difference(&restore.newest.history.effects, &restore.target.history.effects);
        Ok(rolled_back(&state, id, restore.target, effects))
    }

    /// Runs a machine that is gone on this node, from a checkpoint.
    pub(super) async fn restore_here(&self, id: MachineId, checkpoint: Uuid) -> Result<(), OperationError> {
        let offer = Uuid::now_v7();
        let restored = Box::pin(self.offer_and_restore(id, checkpoint, offer)).await;
        let own = self.clone();
        let withdrawing = tokio::spawn(async move {
            own.commit_history_definitely(HistoryStep::Advance(offer, Cancelled)).await?;
            own.commit_history_definitely(HistoryStep::Advance(offer, Settled)).await
        });
        // The steps are refused if the offer was never committed.
        if tokio::time::timeout(WITHDRAW_TIMEOUT, withdrawing).await.is_err() {
            tracing::warn!(machine = %id, "cannot record the end of a rollback; will retry");
        }
        restored
    }

    async fn offer_and_restore(&self, id: MachineId, checkpoint: Uuid, offer: Uuid) -> Result<(), OperationError> {
        self.commit_history(HistoryStep::Offer { id: offer, machine: id, to: self.node_id() }).await?;
        self.wait_for_later_offers(id, offer).await?;
        let _guard = self.lock_machine(id).await;
        self.check_gone(id, offer).await?;
        let state = self.member()?.read().await?;
        let Restore { record, newest, target } = Restore::of(&state, &self.own_caller(), id, Some(&checkpoint.to_string()))?;
        let successor = self.fork_checkpoint(&record, &target, false).await?;
        let history = history_after(id, &target, &newest.history.effects);
        let transition = self.host().service().begin_arrival(id);
        let restoring = self.run_unlimited(move |service| {
            service.restore(&record, successor, history).inspect_err(|_| _ = service.leave(successor))
        });
        restoring.await??;
        transition.finish();
        tracing::info!(machine = %id, %checkpoint, "restored");
        Ok(())
    }

    /// Waits until `offer` is the only one for a machine. Of several, all but the one with the lowest ID give up.
    async fn wait_for_later_offers(&self, id: MachineId, offer: Uuid) -> Result<(), OperationError> {
        let began = Instant::now();
        loop {
            let offers = self.member()?.read().await?.restores_of(id);
            if offers == [offer] {
                return Ok(());
            }
            if offers.first() != Some(&offer) || began.elapsed() > TRANSFER_TIMEOUT {
                return Err(HistoryError::Contended(id).into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that no member has a machine, and that it is not paused. The caller holds the machine's lock.
    async fn check_gone(&self, id: MachineId, offer: Uuid) -> Result<(), OperationError> {
        let member = self.member()?;
        let before = member.read().await?;
        check_upgraded(&before)?;
        let not_gone = |node: NodeId| HistoryError::NotGone { id, node: name_of(&before, node) };
        if self.known_here(id).is_ok() {
            return Err(not_gone(member.node()).into());
        }
        let others: Vec<NodeId> = before.nodes.keys().copied().filter(|node| *node != member.node()).collect();
        let ask = |node| async move { (node, self.order_other(node, MachineRequest::Locate(id), LOCATE_TIMEOUT).await) };
        let mut silent = None;
        for (node, answer) in futures_util::future::join_all(others.into_iter().map(ask)).await {
            match answer {
                Ok(records) if records.is_empty() => {}
                Ok(_) => return Err(not_gone(node).into()),
                Err(_) => silent = Some(node),
            }
        }
        if let Some(node) = silent {
            return Err(HistoryError::MayStillRun { id, node: name_of(&before, node) }.into());
        }
        let after = member.read().await?;
        if before.paused.contains_key(&id) || after.paused.contains_key(&id) {
            return Err(ClusterError::Paused(id).into());
        }
        if moves_of(&before, id) != moves_of(&after, id) || !after.restores_of(id).contains(&offer) {
            return Err(HistoryError::Contended(id).into());
        }
        Ok(())
    }
}

/// Resolves an ID or ID suffix among the caller's machines that have a checkpoint.
fn find_by_checkpoints(state: &State, caller: &Caller, given: &str) -> Result<Option<MachineId>, NodeError> {
    let short = ShortId::parse(given)?;
    let visible = state.histories.checkpoints.values().filter(|checkpoint| caller.sees(&checkpoint.tenant));
    let mut ids: BTreeSet<MachineId> =
        visible.filter_map(|checkpoint| checkpoint.machine).filter(|id| short.matches(id.as_uuid())).collect();
    // The state of a merge has the ID of a pair of machines.
    ids.retain(|id| checkpoints_of(state, *id).next().is_some());
    if ids.len() > 1 {
        let candidates = ids.iter().take(8).map(ToString::to_string).collect();
        return Err(NodeError::Ambiguous { given: given.to_owned(), candidates });
    }
    Ok(ids.pop_first())
}

/// Older nodes neither report a machine under its lock, nor hold back its resume.
fn check_upgraded(state: &State) -> Result<(), ClusterError> {
    match state.node_older_than(WITH_CATALOG) {
        Some(node) => Err(ClusterError::OlderNode(name_of(state, node), "rollbacks of lost machines")),
        None => Ok(()),
    }
}

fn moves_of(state: &State, id: MachineId) -> Vec<Handover> {
    state
        .histories
        .handovers
        .values()
        .filter(|handover| handover.machine == id && handover.from != handover.to)
        .copied()
        .collect()
}
