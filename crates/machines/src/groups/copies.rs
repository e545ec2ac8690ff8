//! Captures a group at one instant, and starts copies of it on this node or on another.
//!
//! ```text
//!  the group's node    hold ─▶ stop all ─▶ capture all ─▶ restart all ─▶ offer the images
//!  the copies' node                                                      admit ─▶ create all links ─▶ fork all
//! ```
//!
//! A copy has new networks, so it needs no claim, and is only reported. Its node starts all its machines or kills them again,
//! whatever happens to the requester.

use std::sync::Arc;
use std::time::Duration;

use api::network_name::{new_suffix, of_copy};
use api::wire::{CopiesAnswer, CopyGroupRequest, ForkSource, Group, Inheritance, RemoteSource};
use api::{Caller, ErrorCode, NetworkName};
use control::state::ImageKey;
use membership::background::run_to_completion;
use membership::capacity::ROOM_TIMEOUT;
use membership::peers::{Call, Message};
use membership::placing::name_of;
use membership::{ClusterError, LocalNode, OperationError, node_names};
use node::service::{Capture, ForkSpec, Offer, remote_fork_timeout};
use node::{MachineGuard, NodeError};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use types::time::microseconds;
use types::{ImageId, MachineId, NodeId, Tenant};

use super::blueprint::{Blueprint, check_networks_stay_apart};
use crate::error::check_own;
use crate::fork::{Forks, check_open, opens_provisional};
use crate::networks::Unit;
use crate::{POLL_INTERVAL, batch, captures};

/// Maximum number of machines in all copies that one request starts.
const MACHINES_MAX: u64 = 1024;

/// Asks a node to start copies of a group.
#[derive(Debug, Serialize, Deserialize)]
pub struct CopyRequest {
    pub(super) tenant: Tenant,
    /// The network by which the group was named.
    pub(super) network: String,
    pub(super) members: Vec<Source>,
    pub(super) count: u64,
}

impl Message for CopyRequest {
    const PATH: &'static str = "/v1/between/groups";
    type Response = Vec<Group>;
}

impl CopyRequest {
    /// Returns the time for which the sender waits.
    fn timeout(&self) -> Duration {
        remote_fork_timeout(self.count.saturating_mul(self.members.len() as u64)) + ROOM_TIMEOUT
    }
}

/// A member of a group, with the image that its copies are forked from.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Source {
    pub(super) blueprint: Blueprint,
    pub(super) from: ForkSource,
    /// The history of the copies, if they are branches of a machine on another node.
    pub(super) inheritance: Option<Arc<Inheritance>>,
}

/// Starts copies of groups.
#[derive(derive_new::new)]
pub struct Copies {
    local: Arc<LocalNode>,
    forks: Arc<Forks>,
}

impl Copies {
    /// Freezes the group of a network whose members run on this node, lets it continue, and starts copies from that instant.
    ///
    /// # Errors
    /// Fails unless all machines of all copies have started. None then remains, unless the other node has not responded.
    pub async fn branch(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        request: CopyGroupRequest,
    ) -> Result<CopiesAnswer, OperationError> {
        let began = Instant::now();
        let network = self.forks.networks.group_here(caller, given).await?;
        let node = match &request.on {
            Some(on) => self.find_open(on).await?,
            None => self.local.id(),
        };

        let this = Arc::clone(self);
        let copies = run_to_completion(async move {
            let is_here = node == this.local.id();
            let (blueprints, captures) = this.capture(&network, request.count, is_here).await?;
            let request =
                CopyRequest { tenant: network.tenant, network: network.name, members: Vec::new(), count: request.count };
            let started = match is_here {
                true => this.branch_here(request, blueprints, &captures).await,
                false => Box::pin(this.branch_on(node, request, blueprints, &captures)).await,
            };

            // A node that has not responded may have started the copies, which need the images.
            if started.as_ref().is_err_and(|error| !is_unanswered(error)) {
                captures::discard(&this.local, captures).await;
            }
            started
        });
        Ok(CopiesAnswer { copies: copies.await?, wall_us: microseconds(began.elapsed()) })
    }

    /// Starts copies for another node.
    ///
    /// # Errors
    /// Fails if this node accepts no new machines, or unless all machines have started in time. None then remains.
    pub async fn start_for_member(self: &Arc<Self>, request: CopyRequest) -> Result<Vec<Group>, OperationError> {
        self.find_open(&self.local.id().to_string()).await?;
        let this = Arc::clone(self);
        run_to_completion(async move { this.start_here(&request).await }).await
    }

    /// Finds a node that accepts new machines. Only a refusal needs a linearizable read.
    pub(super) async fn find_open(&self, given: &str) -> Result<NodeId, OperationError> {
        let member = self.local.member()?;
        let find =
            |state: &control::State| node_names::find(state, given).and_then(|node| check_open(state, node).map(|()| node));
        if let Ok(node) = find(&member.consensus.stale()) {
            return Ok(node);
        }
        let state = member.read().await?;
        Ok(find(&state)?)
    }

    /// Captures all members of a group at one instant, for `count` copies.
    pub(super) async fn capture(
        &self,
        network: &NetworkName,
        count: u64,
        is_here: bool,
    ) -> Result<(Vec<Blueprint>, Vec<Capture>), OperationError> {
        let held = self.forks.networks.hold(&Unit::Group(network.clone())).await?;
        let machines = count_machines(count, held.guards.len())?;

        let mut blueprints = Vec::new();
        let mut writer = None;
        for guard in &held.guards {
            let machine = self.local.service().machines().running(guard.id())?;
            check_own(&machine, "copy")?;
            blueprints.push(Blueprint::of(&machine).expect("a member keeps its address"));
            writer = writer.or(machine.writes_to_volume().then_some(machine));
        }
        check_networks_stay_apart(&blueprints)?;
        if let Some(writer) = writer {
            self.forks.volumes.check_copyable(&writer).await?;
        }

        let ids = Vec::from_iter(held.guards.iter().map(MachineGuard::id));
        let children = if is_here { machines } else { 0 };
        self.local.host().run_mutating(move |service| service.admit_captures(&ids, children)).await?;
        Ok((blueprints, captures::at_once(&self.local, &held.guards, true).await?))
    }

    async fn branch_here(
        self: &Arc<Self>,
        mut request: CopyRequest,
        blueprints: Vec<Blueprint>,
        captures: &[Capture],
    ) -> Result<Vec<Group>, OperationError> {
        for (blueprint, capture) in blueprints.into_iter().zip(captures) {
            request.members.push(Source { blueprint, from: ForkSource::Image(capture.image().to_string()), inheritance: None });
        }

        let copies = self.start_here(&request).await?;
        captures.iter().for_each(|capture| self.local.service().keep_capture(capture));
        Ok(copies)
    }

    async fn branch_on(
        self: &Arc<Self>,
        node: NodeId,
        mut request: CopyRequest,
        blueprints: Vec<Blueprint>,
        captures: &[Capture],
    ) -> Result<Vec<Group>, OperationError> {
        let offers = batch::complete(captures.iter().map(|capture| self.offer(capture.clone(), node))).await?;
        for (blueprint, offer) in blueprints.into_iter().zip(&offers) {
            let holders = offer.holders.iter().map(ToString::to_string).collect();
            let from = ForkSource::Remote(RemoteSource { image: offer.digest.to_string(), holders });
            request.members.push(Source { blueprint, from, inheritance: offer.view.image.inheritance.clone() });
        }

        let copies = self.start_on(node, &request).await?;
        offers.iter().for_each(|offer| self.local.service().accept(offer, node));
        Ok(copies)
    }

    /// Lets another node read a capture and its volumes.
    async fn offer(&self, capture: Capture, node: NodeId) -> Result<Offer, OperationError> {
        let member = self.local.member()?;
        let state = member.consensus.stale();
        let allows_provisional = opens_provisional(&state, node);
        let offer = self.local.host().run_mutating(move |service| service.offer_capture(&capture, allows_provisional)).await?;

        self.forks.share_volumes(&offer, node).await?;
        member.lend(node, ImageKey { tenant: offer.view.image.facts.tenant.clone(), digest: offer.digest });
        Ok(offer)
    }

    /// Starts copies on a node, which may be this one.
    pub(super) async fn start_on(self: &Arc<Self>, node: NodeId, request: &CopyRequest) -> Result<Vec<Group>, OperationError> {
        let member = self.local.member()?;
        if node == member.node() {
            return self.start_here(request).await;
        }

        match member.call(node, &Call::of(request), request.timeout()).await.map_err(OperationError::from) {
            Err(OperationError::Elsewhere(mut failure)) => {
                failure.id = format!("node {}", name_of(&member.consensus.stale(), node));
                Err(OperationError::Elsewhere(failure))
            }
            started => started,
        }
    }

    async fn start_here(self: &Arc<Self>, request: &CopyRequest) -> Result<Vec<Group>, OperationError> {
        let began = Instant::now();
        count_machines(request.count, request.members.len())?;

        let mut specs: Vec<ForkSpec> = Vec::new();
        let mut copies = Vec::new();
        for _ in 0..request.count {
            let suffix = new_suffix();
            let mut members = Vec::new();
            for Source { blueprint, from, inheritance } in &request.members {
                let id = node::machine_id::new(self.local.id());
                let mut spec = blueprint.spec(id, &request.tenant, from.clone(), &suffix)?;
                spec.settings.inheritance.clone_from(inheritance);
                specs.push(spec);
                members.push(blueprint.view(id, self.local.id()));
            }
            copies.push(Group { network: of_copy(&request.network, &suffix), tenant: request.tenant.to_string(), members });
        }
        let ids = Vec::from_iter(copies.iter().flat_map(|copy| &copy.members).map(|member| member.machine));

        let _networks = self.forks.networks.reserve_copies(&request.tenant, &specs);
        if request.count > 1 {
            // The copies of one member share its image.
            let first = specs[..request.members.len()].iter().cloned().map(Arc::new).collect();
            self.forks.open_images(first).await?;
        }

        let deadline = request.timeout();
        let started = match self.forks.start_together(specs, None, ROOM_TIMEOUT).await {
            Ok(_) if began.elapsed() >= deadline => Err(NodeError::Late { deadline }.into()),
            started => started,
        };
        match started {
            Ok(mut images) => {
                self.forks.networks.owners.report_promptly(&ids).await;
                images.truncate(request.members.len());
                tokio::spawn(Arc::clone(self).kill_if_source_is_lost(images, ids));
                Ok(copies)
            }
            Err(error) => {
                self.kill(ids, "not all machines of a group's copy have started").await;
                Err(error)
            }
        }
    }

    /// Kills new copies if one of their images cannot arrive any more. Otherwise only some of their machines would end.
    async fn kill_if_source_is_lost(self: Arc<Self>, mut images: Vec<ImageId>, ids: Vec<MachineId>) {
        while !images.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let checking = self.local.run_unlimited(move |service| {
                let mut is_lost = false;
                images.retain(|image| {
                    let residency = service.images().residency(*image);
                    is_lost |= residency.as_ref().is_some_and(|of| of.failed.is_some());
                    residency.is_some_and(|of| !of.is_settled && of.children > 0 && !of.sources.is_empty())
                });
                (images, is_lost)
            });

            match checking.await {
                Ok((arriving, false)) => images = arriving,
                Ok((_, true)) => return self.kill(ids, "the source of a group's copy is lost").await,
                Err(_) => return,
            }
        }
    }

    async fn kill(&self, mut ids: Vec<MachineId>, why: &str) {
        ids.retain(|id| self.local.service().machines().running(*id).is_ok());
        if !ids.is_empty() {
            self.forks.kill_children(ids, why).await;
        }
    }
}

/// Returns whether a node may have carried out a request despite this error.
pub(super) fn is_unanswered(error: &OperationError) -> bool {
    matches!(error, OperationError::Cluster(ClusterError::NoAnswer { .. }))
}

/// Returns the number of machines in `count` copies of a group, if one request may start them.
pub(super) fn count_machines(count: u64, members: usize) -> Result<u64, OperationError> {
    let machines = count.saturating_mul(members as u64);
    if (1..=MACHINES_MAX).contains(&machines) {
        return Ok(machines);
    }

    let message =
        format!("invalid number of copies {count}: they would have {machines} machines, and must have 1 to {MACHINES_MAX}");
    Err(OperationError::new(ErrorCode::BadCount, message, "request another number of copies"))
}
