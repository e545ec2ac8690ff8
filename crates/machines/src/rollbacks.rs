//! Rollbacks and adoptions. In both, a running machine takes over the ID of another, which is killed only then.
//!
//! A restore is the rollback of a machine that no node has any more. Its node first [claims](crate::owners) the machine, which the
//! log allows only once the machine's end is certain.

use std::collections::BTreeSet;
use std::slice::from_ref;
use std::sync::Arc;

use api::Caller;
use api::wire::{Effect, Event, EventKind, ForkRequest, ForkSource, History, MachineAnswer, RolledBack, Terms, VolumeMount};
use control::State;
use control::catalog::names;
use control::place::Loads;
use control::state::{ImageKey, Resources};
use membership::background::run_to_completion;
use membership::capacity::{Priority, ROOM_TIMEOUT, RoomRequest};
use membership::{LocalNode, Membership, OperationError, labels};
use node::lifecycle::Step;
use node::registry::Machine;
use node::settings::Record;
use node::{MachineGuard, NodeError, Service, ShortId, history};
use storage::images::Images;
use storage::saved::SavedMachine;
use storage::volumes::{Revert, Volumes};
use types::{FullName, MachineId, NodeId};
use uuid::Uuid;

use crate::attachments::{release_detached, written_names};
use crate::checkpoints::{Checkpoints, Saved, checkpoints_of, find_checkpoint, record_in};
use crate::claims::claims_of;
use crate::error::{HistoryError, check_own};
use crate::fork::{Forks, spec_of};
use crate::history::{Histories, HistoryRequest, history_in};
use crate::inventory::Machines;
use crate::locator::Locator;
use crate::moves::Moves;
use crate::names::Reservation;
use crate::networks::Unit;
use crate::owners::Claim;

/// Checks that a checkpoint is of the lineage of the machine that has this history.
pub(crate) fn check_lineage(id: MachineId, history: &History, saved: &Saved) -> Result<(), HistoryError> {
    let unfit = HistoryError::Unfit { action: "roll back", id, why: "the checkpoint belongs to another lineage" };
    if saved.history.root == history.root { Ok(()) } else { Err(unfit) }
}

/// Returns the history of a machine that has returned to a checkpoint, after causing these effects.
pub(crate) fn history_after(id: MachineId, saved: &Saved, effects: &[Effect]) -> History {
    let checkpoint = saved.view.id;
    let event = Event { state: Some(checkpoint), ..history::event(EventKind::Rollback, id, Some(checkpoint.to_string())) };
    History { effects: history::union(effects, &saved.history.effects), ..history::with_event(&saved.history, event) }
}

/// Builds the response to a rollback. `effects` are those since the checkpoint.
pub(crate) fn rolled_back(state: &State, id: MachineId, saved: Saved, effects: Vec<Effect>) -> RolledBack {
    let claims =
        claims_of(state, &saved.tenant, saved.history.root).filter(|claim| claim.unix_ms >= saved.view.unix_ms).collect();
    RolledBack { id, effects, claims, checkpoint: saved.view }
}

/// Returns the request for a child of `from` that has the network, rules and limits of the machine that it will replace.
pub(crate) fn replacement_of(machine: &Record, from: ForkSource) -> ForkRequest {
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
        let mut request = replacement_of(&self.record, ForkSource::Template(name.to_string()));
        // The node needs a guest network for these too, although the fork itself joins none.
        request.terms.networks.clone_from(&self.record.terms.networks);
        let plan = Membership::place_ahead_of_tasks(
            (state, &Loads::new()),
            &image,
            1,
            request.limit_bytes,
            &labels::of_fork(state, &request),
        );
        plan.on.first().map(|(node, _)| *node)
    }
}

/// Rolls machines back, and lets children replace their parents.
#[derive(derive_new::new)]
#[allow(clippy::too_many_arguments, reason = "`new` takes each service that it uses")]
pub struct Rollbacks {
    local: Arc<LocalNode>,
    images: Arc<Images>,
    volumes: Arc<Volumes>,
    locator: Arc<Locator>,
    histories: Arc<Histories>,
    checkpoints: Arc<Checkpoints>,
    forks: Arc<Forks>,
    machines: Arc<Machines>,
    moves: Arc<Moves>,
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
            let (machine, state) = (this.local.machine(id)?, this.local.member()?.read().await?);
            check_own(&machine, "roll back")?;
            let last = machine.history.events.iter().rfind(|event| event.kind == EventKind::Checkpoint);
            let mut default = last.map(|event| event.id);
            if !machine.is_live() {
                // The checkpoint of a restored backup is not in the machine's history.
                let is_restored = |saved: &Saved| saved.view.message.as_deref() == Some(api::rules::BACKUP_MESSAGE);
                default = default.max(checkpoints_of(&state, id).rfind(is_restored).map(|saved| saved.view.id));
            }
            let wanted = checkpoint.or(default.map(|id| id.to_string())).ok_or_else(|| no_default_checkpoint(&state, id))?;
            let saved = find_checkpoint(&state, &caller, &wanted)?;
            check_lineage(id, &machine.history, &saved)?;
            let _name = match machine.is_live() {
                true => None,
                false => this.reclaim(&guard, Claim::to_start(&machine.record())).await?,
            };
            let transition = this.local.service().begin(&guard, Step::Replace)?;
            this.checkpoints.keep_branch_state(id).await;
            let effects = match this.replace_with_checkpoint(&guard, machine, &saved).await {
                Ok(effects) => effects,
                Err(error) => return this.local.cancel_with(transition, error).await,
            };
            transition.finish();
            Ok(rolled_back(&state, id, saved, effects))
        })
        .await
    }

    /// Claims a machine that is about to run again, and reserves its name. Another machine may have taken that since its end.
    async fn reclaim(&self, guard: &MachineGuard, claim: Claim<'_>) -> Result<Option<Reservation<'_>>, OperationError> {
        self.locator.owners.claim(from_ref(guard), claim).await?;
        match claim.name {
            Some(name) if self.local.member().is_err() => {
                self.locator.names().reserve(claim.tenant, name.as_str()).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Replaces a machine with a child of a checkpoint. Returns the machine's effects since the checkpoint.
    async fn replace_with_checkpoint(
        &self,
        guard: &MachineGuard,
        machine: Machine,
        saved: &Saved,
    ) -> Result<Vec<Effect>, OperationError> {
        let id = machine.forked.id;
        let _networks = self.forks.networks.admit_continued(&[machine.record()]).await?;
        let reverts = self.prepare_reverts(id, saved).await?;
        let written = written_names(&machine)?;
        if machine.is_live() {
            self.forks.make_room_for_successor(machine.claim_bytes).await?;

            // A volume that was attached after the checkpoint keeps all writes. The others need no guest that responds.
            let needs_flush = written.iter().any(|name| reverts.iter().all(|revert| revert.name() != name));
            let stopping = self.local.change(guard, move |service, guard| {
                let _held = needs_flush.then(|| service.machines().hold_volumes(id)).transpose()?;
                // The two states never run at the same time.
                service.stop_vcpus(guard)
            });
            stopping.await?;
        }
        let successor = self.fork_checkpoint(&machine.record(), saved, machine.is_live()).await?;
        let past = history_after(id, saved, &[]);
        let replacing = self.local.change_unlimited(guard, move |service, guard| {
            let current = service.machines().history_of(&machine).effects;
            let effects = history::difference(&current, &past.effects);
            let history = History { effects: history::union(&current, &past.effects), ..past };
            service.take_over(guard, &machine, successor, history).map(|()| effects)
        });
        let effects = replacing.await??;
        self.finish_volumes(guard, reverts, written).await?;
        Ok(effects)
    }

    /// Locks the volumes that a machine wrote to at a checkpoint. Those in the checkpoint of another machine stay `cow`.
    async fn prepare_reverts(&self, id: MachineId, saved: &Saved) -> Result<Vec<Revert>, OperationError> {
        // The caller has found the checkpoint in the local replica.
        let Some(record) = record_in(&self.local.stale_state(), saved.view.id).filter(|record| record.id == id) else {
            return Ok(Vec::new());
        };
        Box::pin(self.volumes.local_volumes()?.prepare_reverts(&record)).await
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

    /// Forks a checkpoint on this node, as the successor of a machine. That of a live machine needs no quota of its own.
    async fn fork_checkpoint(&self, machine: &Record, saved: &Saved, is_live: bool) -> Result<MachineId, OperationError> {
        let request = replacement_of(machine, ForkSource::Template(saved.view.template.clone()));
        let request = ForkRequest { on: Some(self.local.id().to_string()), is_replacement: is_live, ..request };
        Ok(self.forks.fork(&self.local.caller(), request).await?.children.first().ok_or(NodeError::Panicked)?.id)
    }

    /// Lets `child` take over the ID of a machine of this node, which is saved and then killed. A child on another node moves here first.
    ///
    /// # Errors
    /// Fails if either machine is not found, or the child is not running or cannot move. Both are then unchanged.
    pub async fn adopt(self: &Arc<Self>, caller: &Caller, given: &str, child: &str) -> Result<MachineAnswer, OperationError> {
        let id = self.locator.machine_of(caller, given)?;
        let (child, node) = self.histories.find_with_history(caller, child).await?;

        let this = Arc::clone(self);
        run_to_completion(async move {
            let adopted = this.adopt_from(id, &child, node).await?;
            this.locator.owners.report_promptly(&[child.id]).await;
            Ok(adopted)
        })
        .await
    }

    /// Adopts a child that runs on `node`.
    async fn adopt_from(&self, id: MachineId, child: &Record, node: NodeId) -> Result<MachineAnswer, OperationError> {
        // A move closes the child's connections, so every check comes before it.
        let guard = self.locator.lock_here(id).await?;
        let name = self.admit_adoption(&guard, child, None).await?;
        let is_remote = node != self.local.id();
        if is_remote {
            self.check_room_for_copy(&guard, child).await?;
        }

        // The move locks the child, and machines are locked in the order of their IDs. A parent usually has the lower one.
        let guard = (id < child.id).then_some(guard);
        if is_remote {
            self.histories.send_history_request(node, &HistoryRequest::Move(child.id, self.local.id())).await?;
        }

        let adopted = self.adopt_here(id, guard, child, name).await;
        if adopted.is_err()
            && is_remote
            && let Err(error) = Box::pin(self.moves.move_with_volumes(&Unit::Machine(child.id), node, None)).await
        {
            tracing::warn!(machine = %child.id, %error, "cannot move a child back after a failed adoption");
        }
        adopted
    }

    /// Checks that this node has room for a child and also for its copy, if the child needs one to get the parent's restrictions.
    async fn check_room_for_copy(&self, guard: &MachineGuard, child: &Record) -> Result<(), OperationError> {
        let parent = self.local.machine(guard.id())?.record();
        if has_same_restrictions(&parent, child) {
            return Ok(());
        }

        // This is a lower bound: a machine without a limit reserves an amount that depends on its image.
        let memory_bytes = parent.limit_bytes.unwrap_or(0).saturating_add(child.limit_bytes.unwrap_or(0));
        let each = Resources { memory_bytes: memory_bytes / 2, cpu_millis: 0, machines: 1 };
        let request = RoomRequest { count: 2, each, priority: Priority::Normal, timeout: ROOM_TIMEOUT };
        self.local.member()?.reserve_or_request(request, || self.local.service().machines().taken()).await?;
        Ok(())
    }

    /// Checks that a machine may adopt a child, and claims it if it has ended. `reserved` is the result of an earlier check.
    async fn admit_adoption<'a>(
        &'a self,
        guard: &MachineGuard,
        child: &Record,
        reserved: Option<Reservation<'a>>,
    ) -> Result<Option<Reservation<'a>>, OperationError> {
        let parent = self.local.machine(guard.id())?;
        check_adoption(&parent, child)?;

        if reserved.is_some() || parent.is_live() {
            return Ok(reserved);
        }

        // A name that the child has passes to the parent only with the adoption.
        let name = parent.name.as_ref().filter(|_| parent.name != child.name);
        self.reclaim(guard, Claim { name, ..Claim::to_start(&parent.record()) }).await
    }

    /// Adopts a child of this node. `guard` is the parent's, if that is locked before the child.
    async fn adopt_here<'a>(
        &'a self,
        id: MachineId,
        guard: Option<MachineGuard>,
        child: &Record,
        name: Option<Reservation<'a>>,
    ) -> Result<MachineAnswer, OperationError> {
        let child_guard = self.locator.lock_here(child.id).await?;
        let guard = match guard {
            Some(guard) => guard,
            None => self.locator.lock_here(id).await?,
        };
        check_own(&self.local.machine(child.id)?, "adopt")?;

        // The parent may have ended during the move.
        let _name = self.admit_adoption(&guard, child, name).await?;

        // The parent may have done work of its own since the branch.
        let is_live = self.local.machine(id)?.is_live();
        let template = if is_live { Box::pin(self.checkpoints.save_replaced(&guard)).await? } else { None };
        let message = template.map(|name| name.to_string());

        let transition = self.local.service().begin(&guard, Step::Replace)?;
        // The child's ID is gone after a success, so its transition needs no finish.
        let child_transition = self.local.service().begin(&child_guard, Step::Replace)?;
        match self.replace_with_child(&guard, &child_guard, message).await {
            Ok(()) => transition.finish(),
            Err(error) => return self.local.cancel_with(child_transition, error).await,
        }

        if self.checkpoints.exist_for(child.id)
            && let Err(error) = Box::pin(self.checkpoints.set_ended(&child_guard, true)).await
        {
            tracing::warn!(machine = %child.id, %error, "the newest checkpoint of the adopted machine stays until it is removed");
        }
        self.machines.describe(id).await
    }

    async fn replace_with_child(
        &self,
        guard: &MachineGuard,
        child_guard: &MachineGuard,
        message: Option<String>,
    ) -> Result<(), OperationError> {
        let id = guard.id();
        let child = child_guard.id();
        let parent = self.local.machine(id)?;
        let successor = self.local.machine(child)?;
        let _networks = self.forks.networks.admit_continued(&[parent.record()]).await?;

        self.checkpoints.keep_branch_state(id).await;
        let event = Event { message, ..history::event(EventKind::Adopt, id, Some(child.to_string())) };
        if has_same_restrictions(&parent.record(), &successor.record()) {
            return Ok(self
                .local
                .change(guard, move |service, guard| service.adopt(guard, &parent, &successor, None, event))
                .await?);
        }
        // A branch of the child gets the parent's restrictions. Lowering the child's own memory limit could kill it.
        self.checkpoints.keep_branch_state(child).await;
        self.forks.make_room_for_successor(parent.claim_bytes).await?;
        self.local.change(child_guard, Service::stop_vcpus).await?;
        let request = replacement_of(&parent.record(), ForkSource::Machine(child.to_string()));
        let forked = self.forks.reserve_and_start(spec_of(ForkRequest { is_replacement: true, ..request })?).await?;
        if let Err(error) = self.images.release_image(forked.image.id).await {
            tracing::debug!(%error, "cannot release the image of an adoption");
        }
        let copy = forked.children.first().ok_or(NodeError::Panicked)?.id;
        Ok(self
            .local
            .change_unlimited(guard, move |service, guard| service.adopt(guard, &parent, &successor, Some(copy), event))
            .await??)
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
        let restore = Restore::of(&state, caller, id, checkpoint.as_deref())?;
        // Without a place, the fork on this node reports the cause.
        let home = Box::pin(self.forks.networks.home(&restore.record.tenant, &restore.record.terms.networks, &[id])).await?;
        let node = home.or_else(|| restore.place(&state)).unwrap_or(member.node());
        let target = restore.target.view.id;
        if node == member.node() {
            let this = Arc::clone(self);
            run_to_completion(async move { Box::pin(this.restore_here(id, target)).await }).await?;
        } else {
            self.histories.send_history_request(node, &HistoryRequest::Restore(id, target)).await?;
        }
        let effects = history::difference(&restore.newest.history.effects, &restore.target.history.effects);
        Ok(rolled_back(&state, id, restore.target, effects))
    }

    /// Runs a machine that is gone on this node, from a checkpoint.
    pub(crate) async fn restore_here(&self, id: MachineId, checkpoint: Uuid) -> Result<(), OperationError> {
        let member = self.local.member()?;
        let guard = self.local.lock_machine(id).await;
        if self.local.machine(id).is_ok() || SavedMachine::find(self.local.store(), id).is_some() {
            return Err(HistoryError::NotGone { id, node: member.name().to_string() }.into());
        }

        let state = member.read().await?;
        let Restore { record, newest, target } = Restore::of(&state, &self.local.caller(), id, Some(&checkpoint.to_string()))?;
        self.locator.owners.claim(from_ref(&guard), Claim::to_start(&record)).await?;

        let _networks = self.forks.networks.admit_continued(from_ref(&record)).await?;
        let reverts = self.prepare_reverts(id, &target).await?;
        let successor = self.fork_checkpoint(&record, &target, false).await?;
        let history = history_after(id, &target, &newest.history.effects);
        let transition = self.local.service().begin_arrival(&guard);
        let restoring =
            self.local.change_unlimited(&guard, move |service, guard| service.restore(guard, &record, successor, history));
        restoring.await??;
        self.finish_volumes(&guard, reverts, Vec::new()).await?;
        transition.finish();
        tracing::info!(machine = %id, %checkpoint, "restored");
        Ok(())
    }
}

/// Checks that a child may take over the ID of `parent`.
fn check_adoption(parent: &Machine, child: &Record) -> Result<(), HistoryError> {
    check_own(parent, "replace")?;
    if child.id == parent.forked.id || history_in(child).root != parent.history.root {
        return Err(HistoryError::Unfit {
            action: "adopt",
            id: child.id,
            why: "it must be another machine of the same lineage",
        });
    }

    // A volume's lock names its writer by ID.
    let writer = if parent.is_live() && parent.writes_to_volume() {
        parent.forked.id
    } else if child.terms.volumes.iter().any(VolumeMount::is_persistent) {
        child.id
    } else {
        return Ok(());
    };
    Err(HistoryError::Unfit { action: "adopt or replace", id: writer, why: "it writes to a volume" })
}

/// Returns the error for a machine whose history has no checkpoint. An adoption replaces the history, so the machine's ID may
/// still have some.
fn no_default_checkpoint(state: &State, id: MachineId) -> HistoryError {
    match state.histories.checkpoints.iter().rfind(|(_, checkpoint)| checkpoint.machine == Some(id)) {
        Some((checkpoint, _)) => HistoryError::CheckpointLeftBehind { id, checkpoint: *checkpoint },
        None => HistoryError::NoCheckpoint(id),
    }
}

/// Compares the settings of two machines that are fixed at a fork: the network, its rules, and the limits. A member of
/// private networks can take the place only of another, which gives it a new link.
fn has_same_restrictions(one: &Record, other: &Record) -> bool {
    one.is_connected == other.is_connected
        && (one.private_address.is_some() || other.private_address.is_none())
        && (!one.is_connected || one.terms.egress == other.terms.egress)
        && one.limit_bytes == other.limit_bytes
        && one.terms.rate_limits == other.terms.rate_limits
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
