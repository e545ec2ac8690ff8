//! Forks the children of checkpoints that will take over the IDs of their machines.
//!
//! One successor starts outside its machine's private networks. Those of a group start as a copy of it, on networks of their own,
//! so that they keep their connections, and the group stays intact if one of them fails.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::network_name::{new_suffix, of_copy};
use api::wire::{ForkRequest, ForkSource, Terms};
use control::State;
use control::catalog::names;
use control::state::ImageKey;
use membership::capacity::{ROOM_TIMEOUT, Room};
use membership::{LocalNode, Membership, OperationError};
use node::service::ForkSpec;
use node::settings::Record;
use node::{MachineGuard, MachineSettings, NodeError};
use tokio::time::Instant;
use types::MachineId;

use super::Return;
use crate::batch;
use crate::checkpoints::{Checkpoints, Saved};
use crate::error::HistoryError;
use crate::fork::{Forks, LOAD_POLL_INTERVAL, LOAD_TIMEOUT, check_open, is_not_loaded, spec_of};

/// The forks of the successors.
pub(super) enum Prepared {
    Single(Box<ForkRequest>),
    Group(Vec<ForkSpec>, Room),
}

/// Running successors, in the order of their machines.
pub(super) struct Successors {
    pub(super) ids: Vec<MachineId>,
    /// Keeps the copy of a group from being listed.
    _guards: Vec<MachineGuard>,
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

/// Returns the image of a checkpoint.
pub(super) fn image_of(state: &State, saved: &Saved) -> Result<ImageKey, NodeError> {
    let name = names::checkpoint(&saved.tenant, saved.view.id);
    let digest = Membership::template(state, &name).ok_or_else(|| NodeError::UnknownTemplate { name: name.to_string() })?;
    Ok(ImageKey { tenant: name.tenant, digest })
}

/// Prepares the forks of the successors. That of a live machine needs no quota of its own.
pub(super) async fn prepare(
    local: &LocalNode,
    forks: &Forks,
    checkpoints: &Checkpoints,
    state: &State,
    returns: &[Return],
) -> Result<Prepared, OperationError> {
    if let [one] = returns {
        if let Some(machine) = one.live() {
            forks.make_room_for_successor(machine.claim_bytes).await?;
        }

        let request = replacement_of(&one.record, ForkSource::Template(one.target.view.template.clone()));
        let request = ForkRequest { on: Some(local.id().to_string()), is_replacement: one.live().is_some(), ..request };
        return Ok(Prepared::Single(Box::new(request)));
    }
    check_open(state, local.id())?;

    // A group may have both a network and its copy, so each needs another suffix.
    let joins = returns.iter().flat_map(|one| &one.record.terms.networks);
    let networks = BTreeMap::from_iter(joins.map(|join| (join.name.clone(), of_copy(&join.name, &new_suffix()))));
    let specs = returns.iter().map(|one| spec_in_copy(local, forks, checkpoints, one, &networks));
    let specs = batch::complete(specs).await?;

    let room = forks.reserve_for_successors(&specs).await?;
    Ok(Prepared::Group(specs, room))
}

impl Prepared {
    /// Starts all successors, or none.
    pub(super) async fn start(self, local: &LocalNode, forks: &Arc<Forks>) -> Result<Successors, OperationError> {
        let (specs, room) = match self {
            Self::Group(specs, room) => (specs, room),
            Self::Single(request) => {
                let child = forks.fork(&local.caller(), *request).await?.children.first().ok_or(NodeError::Panicked)?.id;
                return Ok(Successors { ids: vec![child], _guards: Vec::new() });
            }
        };

        let mut ids = Vec::from_iter(specs.iter().flat_map(|spec| spec.settings.ids.clone()));
        let guards = local.lock_machines(&ids).await;
        if let Err(error) = forks.start_together(specs, Some(room), ROOM_TIMEOUT).await {
            ids.retain(|id| local.machine(*id).is_ok());
            forks.kill_children(ids, "not all machines of a group's checkpoint have started").await;
            return Err(error);
        }
        Ok(Successors { ids, _guards: guards })
    }
}

/// Returns the fork of a member's successor. `networks` has the name of each network in the copy.
async fn spec_in_copy(
    local: &LocalNode,
    forks: &Forks,
    checkpoints: &Checkpoints,
    one: &Return,
    networks: &BTreeMap<String, String>,
) -> Result<ForkSpec, OperationError> {
    let Return { record, target, .. } = one;
    let unfit = HistoryError::Unfit { action: "roll back", id: record.id, why: "it has no address on a private network" };
    let address = record.private_address.ok_or(unfit)?;

    let mut request = replacement_of(record, open(local, forks, target).await?);
    request.purpose = checkpoints.inheritance_of(&names::checkpoint(&target.tenant, target.view.id)).await?;
    let mut terms = request.terms.clone();
    terms.networks.clone_from(&record.terms.networks);
    for join in &mut terms.networks {
        join.name = networks[&join.name].clone();
    }

    let spec = spec_of(request)?;
    let mut settings = MachineSettings::for_copy(node::machine_id::new(local.id()), record.namesake(), address, terms)?;
    settings.inheritance.clone_from(&spec.settings.inheritance);
    settings.is_of_checkpoint = true;
    settings.is_replacement = one.live().is_some();
    Ok(ForkSpec { settings, ..spec })
}

/// Opens the image of a checkpoint on this node. Waits a while if no node has loaded it yet.
async fn open(local: &LocalNode, forks: &Forks, saved: &Saved) -> Result<ForkSource, OperationError> {
    let began = Instant::now();
    loop {
        let state = local.member()?.read().await?;
        let image = image_of(&state, saved)?;
        let opening = async {
            let from = ForkSource::Image(image.digest.to_string());
            let request = ForkRequest { tenant: Some(image.tenant.to_string()), ..ForkRequest::of(from) };
            let request = forks.open_on(&state, local.id(), &image, request).await?;
            forks.open_images(vec![Arc::new(spec_of(request.clone())?)]).await?;
            Ok::<_, OperationError>(request.from)
        };

        match opening.await {
            Err(error) if began.elapsed() < LOAD_TIMEOUT && is_not_loaded(&error, &state, &image) => {}
            opened => return opened,
        }
        tokio::time::sleep(LOAD_POLL_INTERVAL).await;
    }
}
