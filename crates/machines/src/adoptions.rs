//! Adoptions. A running machine takes over the ID of another of its lineage, which is killed only then.

use std::slice::from_ref;
use std::sync::Arc;

use api::Caller;
use api::wire::{Event, EventKind, ForkRequest, ForkSource, MachineAnswer, VolumeMount};
use control::state::Resources;
use membership::background::run_to_completion;
use membership::capacity::{Priority, ROOM_TIMEOUT, RoomRequest};
use membership::{LocalNode, OperationError};
use node::lifecycle::Step;
use node::registry::Machine;
use node::settings::Record;
use node::{MachineGuard, NodeError, Service, history};
use storage::images::Images;
use types::{MachineId, NodeId};

use crate::checkpoints::Checkpoints;
use crate::error::{HistoryError, check_own};
use crate::fork::{Forks, spec_of};
use crate::history::{Histories, HistoryRequest, history_in};
use crate::inventory::Machines;
use crate::locator::Locator;
use crate::moves::Moves;
use crate::names::Reservation;
use crate::networks::Unit;
use crate::owners::Claim;
use crate::rollbacks::replacement_of;

/// Lets children replace their parents.
#[derive(derive_new::new)]
#[allow(clippy::too_many_arguments, reason = "`new` takes each service that it uses")]
pub struct Adoptions {
    local: Arc<LocalNode>,
    images: Arc<Images>,
    locator: Arc<Locator>,
    histories: Arc<Histories>,
    checkpoints: Arc<Checkpoints>,
    forks: Arc<Forks>,
    machines: Arc<Machines>,
    moves: Arc<Moves>,
}

impl Adoptions {
    /// Lets `child` take over the ID of a machine of this node, which is saved and then killed. A child on another node moves here first.
    ///
    /// # Errors
    /// Fails if either machine is not found, or the child is not running or cannot move. Both are then unchanged.
    pub async fn adopt(self: &Arc<Self>, caller: &Caller, given: &str, child: &str) -> Result<MachineAnswer, OperationError> {
        let id = self.locator.machine_of(caller, given)?;
        let (child, node) = self.histories.find_with_history(caller, child).await?;

        let this = Arc::clone(self);
        run_to_completion(async move {
            let (adopted, child_guard) = this.adopt_from(id, &child, node).await?;

            // Until its parent has been saved, the child's own save is the only one of its state. Its lock holds back its report.
            let held = this.locator.protector.hold(id).await;
            drop(child_guard);
            this.locator.owners.report_promptly(&[child.id]).await;

            held?;
            this.locator.protector.confirm_ends(&[child.id]).await?;
            Ok(adopted)
        })
        .await
    }

    /// Adopts a child that runs on `node`. Also returns the lock of the child's ID.
    async fn adopt_from(
        &self,
        id: MachineId,
        child: &Record,
        node: NodeId,
    ) -> Result<(MachineAnswer, MachineGuard), OperationError> {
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

    /// Adopts a child of this node. `guard` is the parent's, if that is locked before the child.
    async fn adopt_here<'a>(
        &'a self,
        id: MachineId,
        guard: Option<MachineGuard>,
        child: &Record,
        name: Option<Reservation<'a>>,
    ) -> Result<(MachineAnswer, MachineGuard), OperationError> {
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
        Ok((self.machines.describe(id).await?, child_guard))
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

/// Compares the settings of two machines that are fixed at a fork: the network, its rules, and the limits. A member of
/// private networks can take the place only of another, which gives it a new link.
fn has_same_restrictions(one: &Record, other: &Record) -> bool {
    one.is_connected == other.is_connected
        && (one.private_address.is_some() || other.private_address.is_none())
        && (!one.is_connected || one.terms.egress == other.terms.egress)
        && one.limit_bytes == other.limit_bytes
        && one.terms.rate_limits == other.terms.rate_limits
}
