//! Rollbacks. A child of a checkpoint takes over the ID of a machine, which is killed only then.
//!
//! ```text
//!  claim those that have ended ─▶ lock the volumes ─▶ stop all ─▶ fork all successors ─▶ each takes over its ID
//! ```
//!
//! The machines of a group take each step together. A failure before the last step leaves all as they were.
//!
//! A restore is the rollback of a machine that no node has any more. The log allows its [claim](crate::owners) only once its end is
//! certain.

mod successors;

use std::collections::BTreeSet;
use std::slice::from_ref;
use std::sync::Arc;

use api::wire::{Effect, Event, EventKind, ForkSource, GroupRolledBack, History, RolledBack};
use api::{Caller, NetworkName};
use control::State;
use control::place::Loads;
use control::state::Cause;
use membership::background::run_to_completion;
use membership::peers::Message;
use membership::{LocalNode, Membership, OperationError, labels};
use node::lifecycle::Step;
use node::registry::Machine;
use node::service::{Successor, Transition};
use node::settings::Record;
use node::{MachineGuard, NodeError, ShortId, history};
use serde::{Deserialize, Serialize};
use storage::saved::SavedMachine;
use storage::volumes::{Revert, Volumes};
use types::{FullName, MachineId, NodeId};
use uuid::Uuid;

pub(crate) use self::successors::replacement_of;
use self::successors::{Successors, image_of};
use crate::attachments::{release_detached, written_names};
use crate::batch;
use crate::checkpoints::{Checkpoints, Saved, checkpoints_of, find_checkpoint, parts, record_in};
use crate::claims::claims_of;
use crate::error::{HistoryError, check_own};
use crate::fork::{Forks, check_open, nodes_for_group};
use crate::locator::Locator;
use crate::owners::Claim;

/// Asks a node to return machines to checkpoints.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReturnRequest {
    /// Each machine with its checkpoint, in the order of the machines' IDs.
    targets: Vec<(MachineId, Uuid)>,
    /// Whether none of them may run on that node, so that concurrent restores start them only once.
    is_restore: bool,
}

impl Message for ReturnRequest {
    const PATH: &'static str = "/v1/between/rollbacks";
    type Response = Vec<RolledBack>;
}

/// A machine that returns to a checkpoint.
struct Return {
    /// Its entry, unless this node does not have it.
    machine: Option<Machine>,
    /// Its terms. Those of a machine without an entry are from its newest checkpoint.
    record: Record,
    /// Its effects, as far as they are known without its worker.
    effects: Arc<[Effect]>,
    target: Saved,
}

impl Return {
    fn of_known(machine: Machine, target: Saved) -> Result<Self, HistoryError> {
        check_own(&machine, "roll back")?;
        check_lineage(machine.forked.id, &machine.history, &target)?;
        Ok(Self { record: machine.record(), effects: Arc::clone(&machine.history.effects), machine: Some(machine), target })
    }

    fn of_absent(state: &State, id: MachineId, target: Saved) -> Result<Self, HistoryError> {
        let newest = checkpoints_of(state, id).next_back().ok_or(HistoryError::NoCheckpoint(id))?;
        check_lineage(id, &newest.history, &target)?;
        let record = record_in(state, newest.view.id).ok_or(HistoryError::NoTerms { id, checkpoint: newest.view.id })?;
        Ok(Self { machine: None, record, effects: newest.history.effects, target })
    }

    /// Returns its entry, if it runs.
    fn live(&self) -> Option<&Machine> {
        self.machine.as_ref().filter(|machine| machine.is_live())
    }

    /// Returns the node on which a fork of the checkpoint would be placed.
    fn place(&self, state: &State) -> Option<NodeId> {
        let image = image_of(state, &self.target).ok()?;
        let mut request = replacement_of(&self.record, ForkSource::Template(self.target.view.template.clone()));
        // The node needs a guest network for these too, although the fork itself joins none.
        request.terms.networks.clone_from(&self.record.terms.networks);

        let required = labels::of_fork(state, &request);
        let plan = Membership::place_ahead_of_tasks((state, &Loads::new()), &image, 1, request.limit_bytes, &required);
        plan.on.first().map(|(node, _)| *node)
    }

    /// Builds the response to the rollback.
    fn into_response(self, state: &State) -> RolledBack {
        let Saved { tenant, view, history } = self.target;
        let effects = history::difference(&self.effects, &history.effects);
        let claims = claims_of(state, &tenant, history.root).filter(|claim| claim.unix_ms >= view.unix_ms).collect();
        RolledBack { id: self.record.id, effects, claims, checkpoint: view }
    }
}

/// Rolls machines and groups back.
#[derive(derive_new::new)]
pub struct Rollbacks {
    local: Arc<LocalNode>,
    volumes: Arc<Volumes>,
    locator: Arc<Locator>,
    checkpoints: Arc<Checkpoints>,
    forks: Arc<Forks>,
}

impl Rollbacks {
    /// Returns a running or ended machine of this node to a checkpoint, by default the last one in its history. A machine that no
    /// node has is restored, by default from its newest checkpoint.
    ///
    /// # Errors
    /// Fails if the checkpoint is not found, if this node has no room for it, or if another machine has written to its volumes
    /// since. The machine then keeps running.
    pub async fn roll_back(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        checkpoint: Option<String>,
    ) -> Result<RolledBack, OperationError> {
        let id = match self.local.service().machines().id_of(given, caller.tenant()) {
            Err(NodeError::UnknownMachine { .. }) => return self.restore_anywhere(caller, given, checkpoint).await,
            found => found?,
        };
        let this = Arc::clone(self);
        let caller = caller.clone();
        run_to_completion(async move {
            let guard = this.locator.lock_here(id).await?;
            let machine = this.local.machine(id)?;
            let state = this.local.member()?.read().await?;
            check_own(&machine, "roll back")?;

            let wanted = checkpoint.map_or_else(|| default_checkpoint(&state, &machine), Ok)?;
            let one = Return::of_known(machine, find_checkpoint(&state, &caller, &wanted)?)?;
            Ok(Box::pin(this.carry_out(&state, vec![guard], vec![one])).await?.remove(0))
        })
        .await
    }

    /// Returns all machines of a checkpoint of a network's group to it, also those that have ended or are lost. The default is the
    /// last checkpoint in the group's history.
    ///
    /// # Errors
    /// As [`Self::roll_back`], for all machines together.
    pub(crate) async fn roll_back_group(
        self: &Arc<Self>,
        caller: &Caller,
        network: &NetworkName,
        checkpoint: Option<String>,
    ) -> Result<GroupRolledBack, OperationError> {
        let state = self.local.member()?.read().await?;
        let parts = parts::find(&state, caller, network, checkpoint, &self.local.service().machines().members())?;
        let whole = parts.iter().map(|part| part.view.id).min().expect("a checkpoint has a part");
        let targets = Vec::from_iter(parts.iter().map(|part| (part.view.machine, part.view.id)));

        let running = targets.iter().find_map(|(id, _)| self.runs_here(*id).then(|| self.local.id()).or(state.node_of(*id)));
        let machines = match running {
            Some(node) => self.return_on(node, ReturnRequest { targets, is_restore: false }).await?,
            None => {
                let returns = parts.into_iter().map(|part| Return::of_absent(&state, part.view.machine, part));
                let returns = returns.collect::<Result<Vec<_>, _>>()?;
                self.restore(&state, &returns).await?
            }
        };
        Ok(GroupRolledBack { checkpoint: whole, machines })
    }

    /// Rolls back a machine that was not found, on any node with room.
    async fn restore_anywhere(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        checkpoint: Option<String>,
    ) -> Result<RolledBack, OperationError> {
        let unknown = || NodeError::UnknownMachine { id: given.to_owned() };
        let member = self.local.member().map_err(|_| unknown())?;
        let state = member.read().await.unwrap_or_else(|_| member.consensus.stale());
        let id = find_by_checkpoints(&state, caller, given)?.ok_or_else(unknown)?;

        let newest = checkpoints_of(&state, id).next_back().ok_or(HistoryError::NoCheckpoint(id))?.view.id;
        let target = find_checkpoint(&state, caller, &checkpoint.unwrap_or_else(|| newest.to_string()))?;
        let one = Return::of_absent(&state, id, target)?;
        Ok(self.restore(&state, &[one]).await?.remove(0))
    }

    /// Runs machines that are gone, on the node of their networks or on one with room.
    async fn restore(self: &Arc<Self>, state: &State, returns: &[Return]) -> Result<Vec<RolledBack>, OperationError> {
        let targets = Vec::from_iter(returns.iter().map(|one| (one.record.id, one.target.view.id)));
        let ids = Vec::from_iter(returns.iter().map(|one| one.record.id));
        let joins = Vec::from_iter(returns.iter().flat_map(|one| one.record.terms.networks.clone()));
        let home = Box::pin(self.forks.networks.home(&returns[0].record.tenant, &joins, &ids)).await?;

        // Without a place, the fork on this node reports the cause.
        let node = home.or_else(|| place_all(state, returns)).unwrap_or(self.local.id());
        self.return_on(node, ReturnRequest { targets, is_restore: true }).await
    }

    /// Returns machines to checkpoints on a node, which may be this one.
    async fn return_on(self: &Arc<Self>, node: NodeId, request: ReturnRequest) -> Result<Vec<RolledBack>, OperationError> {
        if node == self.local.id() {
            return self.return_for_member(request).await;
        }
        Ok(self.local.member()?.call_while_up(node, &request).await?)
    }

    /// Returns machines to checkpoints on this node, whatever happens to the requester.
    ///
    /// # Errors
    /// As [`Self::roll_back`], for all machines together.
    pub async fn return_for_member(self: &Arc<Self>, request: ReturnRequest) -> Result<Vec<RolledBack>, OperationError> {
        let this = Arc::clone(self);
        run_to_completion(async move { this.return_here(request).await }).await
    }

    async fn return_here(&self, request: ReturnRequest) -> Result<Vec<RolledBack>, OperationError> {
        let ReturnRequest { targets, is_restore } = request;
        let member = self.local.member()?;
        let guards = self.local.lock_machines(&Vec::from_iter(targets.iter().map(|(id, _)| *id))).await;
        let state = member.read().await?;

        let mut returns = Vec::new();
        for (id, checkpoint) in targets {
            if is_restore && self.runs_here(id) || SavedMachine::find(self.local.store(), id).is_some() {
                return Err(HistoryError::NotGone { id, node: member.name().to_string() }.into());
            }

            let target = find_checkpoint(&state, &self.local.caller(), &checkpoint.to_string())?;
            returns.push(match self.local.service().machines().known(id) {
                Some(machine) => Return::of_known(machine, target)?,
                None => Return::of_absent(&state, id, target)?,
            });
        }
        Box::pin(self.carry_out(&state, guards, returns)).await
    }

    fn runs_here(&self, id: MachineId) -> bool {
        self.local.machine(id).is_ok_and(|machine| machine.is_live())
    }

    /// Replaces locked machines with children of their checkpoints, and waits until their standbys cannot undo that.
    async fn carry_out(
        &self,
        state: &State,
        guards: Vec<MachineGuard>,
        returns: Vec<Return>,
    ) -> Result<Vec<RolledBack>, OperationError> {
        let returned = self.replace(state, &guards, returns).await?;
        drop(guards);

        batch::complete(returned.iter().map(|one| self.locator.protector.hold(one.id))).await?;
        Ok(returned)
    }

    async fn replace(
        &self,
        state: &State,
        guards: &[MachineGuard],
        returns: Vec<Return>,
    ) -> Result<Vec<RolledBack>, OperationError> {
        for (guard, one) in guards.iter().zip(&returns) {
            if one.live().is_none() {
                self.locator.owners.claim(from_ref(guard), Claim::to_start(&one.record)).await?;
            }
        }

        let mut transitions = Vec::new();
        for (guard, one) in guards.iter().zip(&returns) {
            transitions.push(match one.machine {
                Some(_) => self.local.service().begin(guard, Step::Replace)?,
                None => self.local.service().begin_arrival(guard),
            });
            self.checkpoints.keep_branch_state(guard.id()).await;
        }

        let records = Vec::from_iter(returns.iter().map(|one| one.record.clone()));
        let _networks = self.forks.networks.admit_continued(&records).await?;
        let (successors, reverts) = match self.start_successors(state, guards, &returns).await {
            Ok(started) => started,
            Err(error) => return self.local.cancel_all(transitions, error).await,
        };

        let keeps_members = returns.len() > 1;
        let mut takeovers = Vec::new();
        for (index, ((one, transition), reverts)) in returns.into_iter().zip(transitions).zip(reverts).enumerate() {
            takeovers.push(self.take_over(&guards[index], one, transition, successors.ids[index], reverts, keeps_members));
        }
        let returned = batch::complete(takeovers).await?;
        Ok(returned.into_iter().map(|one| one.into_response(state)).collect())
    }

    /// Stops the machines that run, and starts the successors of all. Also returns the locked volumes of each.
    async fn start_successors(
        &self,
        state: &State,
        guards: &[MachineGuard],
        returns: &[Return],
    ) -> Result<(Successors, Vec<Vec<Revert>>), OperationError> {
        let reverts = batch::complete(returns.iter().map(|one| self.prepare_reverts(state, one))).await?;

        // Whatever can wait does so before the machines are stopped.
        let prepared = successors::prepare(&self.local, &self.forks, &self.checkpoints, state, returns).await?;
        let stops = guards.iter().zip(returns).zip(&reverts).map(|((guard, one), reverts)| self.stop(guard, one, reverts));
        batch::complete(stops).await?;

        Ok((prepared.start(&self.local, &self.forks).await?, reverts))
    }

    /// Locks the volumes that a machine wrote to at its checkpoint. Those in the checkpoint of another machine stay `cow`.
    async fn prepare_reverts(&self, state: &State, one: &Return) -> Result<Vec<Revert>, OperationError> {
        let Some(record) = record_in(state, one.target.view.id).filter(|record| record.id == one.record.id) else {
            return Ok(Vec::new());
        };
        Box::pin(self.volumes.local_volumes()?.prepare_reverts(&record)).await
    }

    /// Stops a machine if it runs, so that its two states never run at the same time.
    async fn stop(&self, guard: &MachineGuard, one: &Return, reverts: &[Revert]) -> Result<(), OperationError> {
        let Some(machine) = one.live() else { return Ok(()) };

        // A volume that was attached after the checkpoint keeps all writes. The others need no guest that responds.
        let needs_flush = written_names(machine)?.iter().any(|name| reverts.iter().all(|revert| revert.name() != name));
        let stopping = self.local.change(guard, move |service, guard| {
            let _held = needs_flush.then(|| service.machines().hold_volumes(guard.id())).transpose()?;
            service.stop_vcpus(guard)
        });
        Ok(stopping.await?)
    }

    /// Gives a machine's ID and volumes to its successor. The result has all effects of the machine.
    async fn take_over(
        &self,
        guard: &MachineGuard,
        mut one: Return,
        transition: Transition,
        successor: MachineId,
        reverts: Vec<Revert>,
        keeps_members: bool,
    ) -> Result<Return, OperationError> {
        let replacing = self.local.change_unlimited(guard, move |service, guard| {
            if let Some(machine) = &one.machine {
                one.effects = service.machines().history_of(machine).effects;
            }

            let successor = Successor::new(successor, history_after(guard.id(), &one.target, &one.effects), keeps_members);
            match &one.machine {
                Some(machine) => service.take_over(guard, machine, successor)?,
                None => service.restore(guard, &one.record, successor)?,
            }
            Ok::<_, NodeError>(one)
        });
        let finishing = async {
            let one = replacing.await??;
            let written = one.machine.as_ref().map(written_names).transpose()?.unwrap_or_default();
            self.finish_volumes(guard, reverts, written).await?;
            Ok::<_, OperationError>(one)
        };

        match finishing.await {
            Ok(one) => {
                transition.finish();
                tracing::info!(machine = %guard.id(), checkpoint = %one.target.view.id, "rolled back");
                Ok(one)
            }
            Err(error) => self.local.cancel_with(transition, error).await,
        }
    }

    /// Gives a machine that has been rolled back the volumes of its checkpoint, and releases the others that it wrote to `before`.
    async fn finish_volumes(
        &self,
        guard: &MachineGuard,
        reverts: Vec<Revert>,
        before: Vec<FullName>,
    ) -> Result<(), OperationError> {
        let mut reverted = Ok(());
        for revert in reverts {
            let result = self.volumes.local_volumes()?.revert(guard, revert).await;
            reverted = reverted.and(result);
        }

        if let Err(error) = Box::pin(release_detached(&self.local, &self.volumes, guard, before)).await {
            tracing::warn!(machine = %guard.id(), %error, "cannot unlock a volume after a rollback; will retry");
        }
        reverted
    }
}

/// Returns the node for machines that are restored together.
fn place_all(state: &State, returns: &[Return]) -> Option<NodeId> {
    if let [one] = returns {
        return one.place(state);
    }

    // A node that has seen a machine end still has its later effects.
    let mut ends = returns.iter().filter_map(|one| state.owned.get(&one.record.id)?.place.end());
    if let Some(end) = ends.find(|end| end.cause == Cause::Exit && check_open(state, end.node).is_ok()) {
        return Some(end.node);
    }

    let images = Vec::from_iter(returns.iter().filter_map(|one| image_of(state, &one.target).ok()));
    nodes_for_group(state, &images).first().copied()
}

/// Checks that a checkpoint is of the lineage of the machine that has this history.
fn check_lineage(id: MachineId, history: &History, saved: &Saved) -> Result<(), HistoryError> {
    let unfit = HistoryError::Unfit { action: "roll back", id, why: "the checkpoint belongs to another lineage" };
    if saved.history.root == history.root { Ok(()) } else { Err(unfit) }
}

/// Returns the history of a machine that has returned to a checkpoint, after causing these effects.
fn history_after(id: MachineId, saved: &Saved, effects: &[Effect]) -> History {
    let checkpoint = saved.view.id;
    let event = Event { state: Some(checkpoint), ..history::event(EventKind::Rollback, id, Some(checkpoint.to_string())) };
    History { effects: history::union(effects, &saved.history.effects), ..history::with_event(&saved.history, event) }
}

/// Returns the last checkpoint in a machine's history.
fn default_checkpoint(state: &State, machine: &Machine) -> Result<String, HistoryError> {
    let id = machine.forked.id;
    let mut last = machine.history.events.iter().rfind(|event| event.kind == EventKind::Checkpoint).map(|event| event.id);
    if !machine.is_live() {
        // The checkpoint of a restored backup is not in the machine's history.
        let is_restored = |saved: &Saved| saved.view.message.as_deref() == Some(api::rules::BACKUP_MESSAGE);
        last = last.max(checkpoints_of(state, id).rfind(is_restored).map(|saved| saved.view.id));
    }
    last.map(|checkpoint| checkpoint.to_string()).ok_or_else(|| no_default_checkpoint(state, id))
}

/// Returns the error for a machine whose history has no checkpoint. An adoption replaces the history, so the machine's ID may
/// still have some.
fn no_default_checkpoint(state: &State, id: MachineId) -> HistoryError {
    match state.histories.checkpoints.iter().rfind(|(_, checkpoint)| checkpoint.machine == Some(id)) {
        Some((checkpoint, _)) => HistoryError::CheckpointLeftBehind { id, checkpoint: *checkpoint },
        None => HistoryError::NoCheckpoint(id),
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
