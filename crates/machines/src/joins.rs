//! Changes the private networks of running machines (decision 113).

use std::sync::Arc;

use api::wire::{Joined, SetNetworksRequest};
use api::{Caller, ErrorCode};
use membership::background::run_to_completion;
use membership::{LocalNode, OperationError};
use node::MachineGuard;
use node::settings::{Record, WayOut, check_networks};

use crate::checkpoints::{Checkpoints, has_same_access};
use crate::error::check_own;
use crate::locator::Locator;
use crate::networks::{Networks, unqualify};

/// Connects running machines to private networks, and disconnects them.
#[derive(derive_new::new)]
pub struct Joins {
    local: Arc<LocalNode>,
    locator: Arc<Locator>,
    checkpoints: Arc<Checkpoints>,
    networks: Arc<Networks>,
}

impl Joins {
    /// Replaces the private networks of a machine of this node.
    ///
    /// # Errors
    /// Fails if a network is not found or has members on another node, or if this node has no guest network. The machine then
    /// keeps its networks, unless its agent has failed or the code is [`ErrorCode::OutcomeUnknown`].
    pub async fn set_networks(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        request: SetNetworksRequest,
    ) -> Result<Joined, OperationError> {
        let id = self.locator.machine_of(caller, given)?;
        check_networks(&request.networks)?;

        let this = Arc::clone(self);
        run_to_completion(async move {
            let guard = this.locator.lock_here(id).await?;
            let changed = this.change(&guard, request).await;
            drop(guard);
            this.locator.owners.report_promptly(&[id]).await;

            let record = changed?;
            this.locator.protector.hold(id).await?;

            let address = record.private_address.filter(|_| !record.terms.networks.is_empty());
            Ok(Joined { address, has_way_out: record.is_connected })
        })
        .await
    }

    /// Returns the machine's record after the change.
    async fn change(&self, guard: &MachineGuard, request: SetNetworksRequest) -> Result<Record, OperationError> {
        let id = guard.id();
        let machine = self.local.service().machines().running(id)?;
        check_own(&machine, "change the networks of")?;
        let before = machine.record();

        let SetNetworksRequest { mut networks, has_way_out } = request;
        unqualify(&before.tenant, &mut networks)?;
        // Two names may have become the same.
        check_networks(&networks)?;
        if networks == before.terms.networks && has_way_out.is_none_or(|asked| asked == before.is_connected) {
            return Ok(before);
        }

        self.local.service().machines().check_can_join(&machine)?;
        // The entry keeps the machine's ports open.
        drop(machine);

        let (address, reservation) = self.networks.admit_joining(guard, &before, &networks).await?;
        let way_out = way_out_after(&before, has_way_out, self.networks.has_way_out(&before.tenant, &networks));
        self.local
            .change(guard, move |service, guard| service.machines().set_networks(guard, networks, address, way_out))
            .await?;
        drop(reservation);

        let after = self.local.machine(id)?.record();
        if !has_same_access(&before, &after)
            && self.checkpoints.exist_for(id)
            && let Err(error) = self.checkpoints.update_saved_terms(guard).await
        {
            let message =
                format!("machine {id} has the new networks, but its checkpoints may still have the old ones: {error}");
            let remedy = "save a new checkpoint once the cluster has a quorum";
            return Err(OperationError::new(ErrorCode::OutcomeUnknown, message, remedy));
        }
        Ok(after)
    }
}

/// Returns a machine's way out after a change of its networks. One that it gets together with a network that is not internal lasts
/// only while it is on such a network.
fn way_out_after(before: &Record, asked: Option<bool>, is_given_by_networks: bool) -> WayOut {
    let has_own = before.is_connected && !before.is_way_out_borrowed;
    match asked {
        Some(false) => WayOut::None,
        _ if has_own => WayOut::Own,
        Some(true) if is_given_by_networks => WayOut::Borrowed,
        Some(true) => WayOut::Own,
        None if before.is_connected && is_given_by_networks => WayOut::Borrowed,
        None => WayOut::None,
    }
}
