//! Rollbacks and adoptions. In both, a running machine takes over the ID of another, which is killed only then.

use api::Caller;
use api::wire::{Effect, Event, EventKind, ForkRequest, ForkSource, History, MachineAnswer, RolledBack, Terms};
use control::State;
use node::NodeError;
use node::history;
use node::lifecycle::Step;
use node::registry::Machine;
use node::settings::Record;
use types::MachineId;

use super::checkpoints::{Saved, find_checkpoint};
use super::claims::claims_of;
use super::peers::{HistoryRequest, history_in};
use crate::operations::fork::order;
use crate::operations::history_error::HistoryError;
use crate::operations::whereabouts::run_to_completion;
use crate::operations::{OperationError, Operations};

/// Checks that a machine is neither the task of a job nor temporary.
pub(super) fn check_own(machine: &Machine, action: &'static str) -> Result<(), HistoryError> {
    let unfit = HistoryError::Unfit { action, id: machine.forked.id, why: "it belongs to a job, a build, a diff or a merge" };
    if machine.is_task || machine.is_temporary() { Err(unfit) } else { Ok(()) }
}

/// Checks that a checkpoint is of the lineage of the machine that has this history.
pub(super) fn check_lineage(id: MachineId, history: &History, saved: &Saved) -> Result<(), HistoryError> {
    let unfit = HistoryError::Unfit { action: "roll back", id, why: "the checkpoint belongs to another lineage" };
    if saved.history.root == history.root { Ok(()) } else { Err(unfit) }
}

/// Returns the history of a machine that has returned to a checkpoint, after causing these effects.
pub(super) fn history_after(id: MachineId, saved: &Saved, effects: &[Effect]) -> History {
    let checkpoint = saved.view.id;
    let event = Event { state: Some(checkpoint), ..history::event(EventKind::Rollback, id, Some(checkpoint.to_string())) };
    History { effects: history::union(effects, &saved.history.effects), ..history::with_event(&saved.history, event) }
}

/// Builds the response to a rollback. `effects` are those since the checkpoint.
pub(super) fn rolled_back(state: &State, id: MachineId, saved: Saved, effects: Vec<Effect>) -> RolledBack {
    let claims =
        claims_of(state, &saved.tenant, saved.history.root).filter(|claim| claim.unix_ms >= saved.view.unix_ms).collect();
    RolledBack { id, effects, claims, checkpoint: saved.view }
}

/// Returns the request for a child of `from` that has the network, rules and limits of the machine that it will replace.
pub(super) fn replacement_of(machine: &Record, from: ForkSource) -> ForkRequest {
    // Rules in a request would connect a machine that has no network.
    let egress = machine.terms.egress.clone().filter(|_| machine.is_connected);
    ForkRequest {
        limit_bytes: machine.limit_bytes,
        network: machine.is_connected,
        tenant: Some(machine.tenant.to_string()),
        terms: Terms { egress, rate_limits: machine.terms.rate_limits, ..Terms::default() },
        ..ForkRequest::of(from)
    }
}

impl Operations {
    /// Returns a running or ended machine of this node to a checkpoint, by default the last one in its history. A machine that no
    /// node has is restored, by default from its newest checkpoint.
    ///
    /// # Errors
    /// Fails if the checkpoint is not found, or this node has no room for it. The machine then keeps running.
    pub async fn roll_back(
        &self,
        caller: &Caller,
        given: &str,
        checkpoint: Option<String>,
    ) -> Result<RolledBack, OperationError> {
        let id = match self.host().service().machines().id_of(given, caller.tenant()) {
            Err(NodeError::UnknownMachine { .. }) => return self.restore_anywhere(caller, given, checkpoint).await,
            found => found?,
        };
        let own = self.clone();
        let caller = caller.clone();
        run_to_completion(async move {
            let _guard = own.lock_machine(id).await;
            let (machine, state) = (own.known_here(id)?, own.member()?.read().await?);
            check_own(&machine, "roll back")?;
            if machine.writes_to_volume() {
                return Err(HistoryError::Unfit { action: "roll back", id, why: "it writes to a volume" }.into());
            }
            let last = machine.history.events.iter().rfind(|event| event.kind == EventKind::Checkpoint);
            let wanted =
                checkpoint.or(last.map(|event| event.id.to_string())).ok_or_else(|| no_default_checkpoint(&state, id))?;
            let saved = find_checkpoint(&state, &caller, &wanted)?;
            check_lineage(id, &machine.history, &saved)?;
            let transition = own.host().service().begin(id, Step::Replace)?;
            own.keep_branch_state(id).await;
            let effects = match own.replace_with_checkpoint(machine, &saved).await {
                Ok(effects) => effects,
                Err(error) => return own.cancel_with(transition, error).await,
            };
            transition.finish();
            Ok(rolled_back(&state, id, saved, effects))
        })
        .await
    }

    /// Replaces a machine with a child of a checkpoint. Returns the machine's effects since the checkpoint.
    async fn replace_with_checkpoint(&self, machine: Machine, saved: &Saved) -> Result<Vec<Effect>, OperationError> {
        let id = machine.forked.id;
        if machine.is_live() {
            // The two states never run at the same time.
            self.host().run_mutating(move |service| service.stop_vcpus(id)).await?;
        }
        let successor = self.fork_checkpoint(&machine.record(), saved, machine.is_live()).await?;
        let past = history_after(id, saved, &[]);
        let replacing = self.run_unlimited(move |service| {
            let current = service.machines().history_of(&machine).effects;
            let effects = history::difference(&current, &past.effects);
            let history = History { effects: history::union(&current, &past.effects), ..past };
            service.take_over(&machine, successor, history).map(|()| effects).inspect_err(|_| _ = service.leave(successor))
        });
        Ok(replacing.await??)
    }

    /// Forks a checkpoint on this node, as the successor of a machine. That of a live machine needs no quota of its own.
    pub(super) async fn fork_checkpoint(
        &self,
        machine: &Record,
        saved: &Saved,
        is_live: bool,
    ) -> Result<MachineId, OperationError> {
        let request = replacement_of(machine, ForkSource::Template(saved.view.template.clone()));
        let request = ForkRequest { on: Some(self.node_id().to_string()), is_replacement: is_live, ..request };
        Ok(self.fork(&self.own_caller(), request).await?.children.first().ok_or(NodeError::Panicked)?.id)
    }

    /// Lets `child` take over the ID of a machine of this node, which is killed. A child on another node moves here first.
    ///
    /// # Errors
    /// Fails if either machine is not found, or the child is not running or cannot move. Both are then unchanged.
    pub async fn adopt(&self, caller: &Caller, given: &str, child: &str) -> Result<MachineAnswer, OperationError> {
        let (id, own) = (self.host().service().machines().id_of(given, caller.tenant())?, self.clone());
        let ((record, node), parent) = (self.find_with_history(caller, child).await?, self.known_here(id)?);
        let child = record.id;
        check_own(&parent, "replace")?;
        if child == id || history_in(&record).root != parent.history.root {
            return Err(HistoryError::Unfit {
                action: "adopt",
                id: child,
                why: "it must be another machine of the same lineage",
            }
            .into());
        }
        run_to_completion(async move {
            if node != own.node_id() {
                own.send_history_order(node, &HistoryRequest::Move(child, own.node_id())).await?;
            }
            let _guards = (own.lock_machine(id.min(child)).await, own.lock_machine(id.max(child)).await);
            own.adopt_here(id, child).await
        })
        .await?;
        self.show_machine(caller, id.to_string()).await
    }

    async fn adopt_here(&self, id: MachineId, child: MachineId) -> Result<(), OperationError> {
        let (parent, successor) = (self.known_here(id)?, self.known_here(child)?);
        check_own(&successor, "adopt")?;
        // A volume's lock names its writer by ID.
        if let Some(writer) = [&parent, &successor].into_iter().find(|machine| machine.writes_to_volume() && machine.is_live())
        {
            return Err(
                HistoryError::Unfit { action: "adopt or replace", id: writer.forked.id, why: "it writes to a volume" }.into()
            );
        }
        let transition = self.host().service().begin(id, Step::Replace)?;
        // The child's ID is gone after a success, so its transition needs no finish.
        let of_child = self.host().service().begin(child, Step::Replace)?;
        match self.replace_with_child(parent, successor).await {
            Ok(()) => transition.finish(),
            Err(error) => return self.cancel_with(of_child, error).await,
        }
        Ok(())
    }

    async fn replace_with_child(&self, parent: Machine, successor: Machine) -> Result<(), OperationError> {
        let id = parent.forked.id;
        let child = successor.forked.id;
        self.keep_branch_state(id).await;
        let event = history::event(EventKind::Adopt, id, Some(child.to_string()));
        if restrictions(&parent) == restrictions(&successor) {
            return Ok(self.host().run_mutating(move |service| service.adopt(&parent, &successor, None, event)).await?);
        }
        // A branch of the child gets the parent's restrictions. Lowering the child's own memory limit could kill it.
        self.keep_branch_state(child).await;
        self.host().run_mutating(move |service| service.stop_vcpus(child)).await?;
        let request = replacement_of(&parent.record(), ForkSource::Machine(child.to_string()));
        let forked = self.reserve_and_start(order(ForkRequest { is_replacement: true, ..request })?).await?;
        if let Err(error) = self.release_image(forked.image.id).await {
            tracing::debug!(%error, "cannot release the image of an adoption");
        }
        let copy = forked.children.first().ok_or(NodeError::Panicked)?.id;
        Ok(self.run_unlimited(move |service| service.adopt(&parent, &successor, Some(copy), event)).await??)
    }
}

/// Returns the error for a machine whose history has no checkpoint. An adoption replaces the history, so the machine's ID may
/// still have some.
fn no_default_checkpoint(state: &State, id: MachineId) -> HistoryError {
    match state.histories.checkpoints.iter().rfind(|(_, checkpoint)| checkpoint.machine == Some(id)) {
        Some((checkpoint, _)) => HistoryError::CheckpointLeftBehind { id, checkpoint: *checkpoint },
        None => HistoryError::NoCheckpoint(id),
    }
}

/// Returns the settings of a machine that are fixed at its fork: its network, rules and limits.
fn restrictions(machine: &Machine) -> impl PartialEq + '_ {
    let egress = machine.is_connected().then_some(&machine.terms.egress);
    (egress, machine.limit_bytes, machine.terms.rate_limits)
}
