//! Attaches volumes to running machines, and detaches them.
//!
//! The machine stays locked meanwhile, so a pause, a move or a checkpoint records the same volumes as its image has.

use std::sync::Arc;

use api::Caller;
use api::wire::{AttachVolumesRequest, DetachVolumesRequest, MachineAnswer, VolumeMount};
use membership::background::run_to_completion;
use membership::{LocalNode, OperationError};
use node::registry::Machine;
use node::{MachineGuard, NodeError};
use storage::volumes::{Volumes, qualify};
use tenants::quotas::Quotas;
use types::{FullName, MachineId};

use crate::error::check_own;
use crate::inventory::Machines;
use crate::locator::Locator;

/// Changes the volumes of running machines.
#[derive(derive_new::new)]
pub struct Attachments {
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    volumes: Arc<Volumes>,
    locator: Arc<Locator>,
    machines: Arc<Machines>,
}

impl Attachments {
    /// Mounts volumes in a machine of this node, all or none, and describes the machine.
    ///
    /// # Errors
    /// Fails if a volume is not found or has another writer, if the guest cannot mount it, or without a quorum.
    pub async fn attach(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        request: AttachVolumesRequest,
    ) -> Result<MachineAnswer, OperationError> {
        let id = self.locator.machine_of(caller, given)?;
        let AttachVolumesRequest { volumes: mut wanted, fill } = request;
        qualify(caller, &mut wanted)?;

        let this = Arc::clone(self);
        run_to_completion(async move {
            let (guard, machine) = this.lock(id, "attach a volume to").await?;
            let mounts = machine.mounts_to_attach(&wanted)?;
            if mounts.iter().any(VolumeMount::is_persistent) {
                this.quotas.check_storage_quota(&machine.tenant).await?;
            }
            // The entry keeps the machine's ports open.
            drop(machine);

            if !mounts.is_empty() {
                // After a failure the volumes are dropped, which ends their locks.
                let volumes = this.volumes.local_volumes()?.open_for(id, &mounts).await?;
                this.local
                    .change(&guard, move |service, guard| service.machines().attach_volumes(guard, &volumes, fill))
                    .await?;
            }
            this.finish(guard).await
        })
        .await
    }

    /// Unmounts volumes in a machine of this node, publishes and unlocks those that it has written to, and describes the machine.
    ///
    /// # Errors
    /// Fails if a volume is busy, which leaves it and the later ones attached. Without a quorum, the volumes are detached, and the
    /// node unlocks them later.
    pub async fn detach(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        request: DetachVolumesRequest,
    ) -> Result<MachineAnswer, OperationError> {
        let id = self.locator.machine_of(caller, given)?;

        let this = Arc::clone(self);
        run_to_completion(async move {
            let (guard, machine) = this.lock(id, "detach a volume from").await?;
            let mounts = machine.mounts_to_detach(&request.paths)?;
            let before = written_names(&machine)?;
            drop(machine);

            if !mounts.is_empty() {
                let detached =
                    this.local.change(&guard, move |service, guard| service.machines().detach_volumes(guard, &mounts)).await;
                let released = release_detached(&this.local, &this.volumes, &guard, before).await;
                detached?;
                released?;
            }
            this.finish(guard).await
        })
        .await
    }

    /// Unlocks a machine whose volumes have changed, and describes it once its standby cannot undo that.
    async fn finish(&self, guard: MachineGuard) -> Result<MachineAnswer, OperationError> {
        let id = guard.id();
        drop(guard);

        self.locator.protector.hold(id).await?;
        self.machines.describe(id).await
    }

    /// Locks a running machine of a user.
    async fn lock(&self, id: MachineId, action: &'static str) -> Result<(MachineGuard, Machine), OperationError> {
        let guard = self.locator.lock_here(id).await?;
        let machine = self.local.service().machines().running(id)?;
        check_own(&machine, action)?;
        Ok((guard, machine))
    }
}

/// Returns the names of the volumes that a machine writes to.
pub(crate) fn written_names(machine: &Machine) -> Result<Vec<FullName>, NodeError> {
    let written = machine.terms.volumes.iter().filter(|mount| mount.is_persistent());
    written.map(|mount| FullName::parse(&mount.name).map_err(NodeError::from)).collect()
}

/// Publishes and unlocks those of the volumes `before` that a machine no longer writes to.
pub(crate) async fn release_detached(
    local: &LocalNode,
    volumes: &Volumes,
    guard: &MachineGuard,
    before: Vec<FullName>,
) -> Result<(), OperationError> {
    let after = written_names(&local.machine(guard.id())?)?;
    for name in before {
        if !after.contains(&name) {
            volumes.local_volumes()?.release_written(&name, guard.id()).await?;
        }
    }
    Ok(())
}
