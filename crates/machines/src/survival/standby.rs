//! This node as a standby: it keeps the saves of machines, and grants their owners leases.
//!
//! It does neither for an owner that its replica has as lost. So once it has decided to take a machine over, the owner can
//! acknowledge no further change, and its lease stays expired.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use catalog::{Hold, Scope};
use control::State;
use control::command::Refusal;
use control::state::Life;
use membership::background::run_to_completion;
use membership::peers::Message;
use membership::{ClusterError, LocalNode, Membership, OperationError};
use node::engine::{EngineError, ErrorKind};
use node::service::Frozen;
use node::{NodeError, Service};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use storage::files::StoredFiles;
use storage::standby::{Order, Save, StandbySaves};
use storage::volumes::Volumes;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use types::{MachineId, NodeId};

/// Time for which a machine may run after its owner has asked for a lease, with the default heartbeat timeout.
const LEASE_TERM: Duration = Duration::from_secs(10);
/// The standby waits for the term and this share of it, in case the two clocks run at different rates.
const DRIFT_SHARE: u32 = 10;
/// Number of saves that a node fetches at once, for two cores.
const FETCH_CONCURRENCY: usize = 4;

/// Returns the term of a lease.
pub(super) fn lease_term(member: &Membership) -> Duration {
    member.timing.stretch(LEASE_TERM)
}

/// A request from the owner of machines to their standby.
#[derive(Debug, Serialize, Deserialize)]
pub struct StandbyRequest {
    /// The sender's incarnation, from a state in which the sender owns the machines.
    pub(super) incarnation: u64,
    pub(super) action: Action,
}

/// The subject of a [`StandbyRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Action {
    /// Take none of the sender's machines over for one term.
    Renew,
    /// Fetch the images of this save from the sender, and keep it in place of earlier ones.
    Keep(Save),
    /// Remove the saves of these machines.
    Revoke(Vec<(MachineId, Order)>),
}

impl Message for StandbyRequest {
    const PATH: &'static str = "/v1/between/standby";
    type Response = ();
}

/// The node that makes a request, which may be this one.
#[derive(Clone, Copy)]
pub(super) struct Sender {
    pub(super) node: NodeId,
    pub(super) incarnation: u64,
}

/// Keeps saves, and grants leases.
#[derive(derive_new::new)]
pub struct Standby {
    local: Arc<LocalNode>,
    files: Arc<StoredFiles>,
    pub(super) volumes: Arc<Volumes>,
    pub(crate) saves: Arc<StandbySaves>,
    /// The time of the last grant to each owner. It is locked while the state is read for a grant or a takeover.
    #[new(default)]
    grants: Mutex<HashMap<NodeId, Instant>>,
    #[new(value = "Semaphore::new(node::cores::scale(FETCH_CONCURRENCY))")]
    fetches: Semaphore,
}

impl Standby {
    /// Handles a request from node `from`.
    ///
    /// # Errors
    /// Fails if that node was declared lost or has restarted, or if a save cannot be fetched or stored.
    pub async fn handle_request(self: &Arc<Self>, from: NodeId, request: StandbyRequest) -> Result<(), OperationError> {
        let sender = Sender { node: from, incarnation: request.incarnation };
        match request.action {
            Action::Renew => self.grant(sender),
            Action::Keep(save) => {
                let this = Arc::clone(self);
                run_to_completion(async move { this.fetch_and_keep(sender, save).await }).await
            }
            Action::Revoke(machines) => self.revoke(sender, machines).await,
        }
    }

    /// Keeps a save of this node's own machines.
    pub(super) async fn keep_own(
        self: &Arc<Self>,
        sender: Sender,
        save: Save,
        frozen: Vec<Frozen>,
    ) -> Result<(), OperationError> {
        let holds = self.hold_files(&save).await;
        let files = Vec::from_iter(save.parts.iter().map(storage::standby::Part::file));

        let store = move |_: &Service| frozen.iter().zip(&files).try_for_each(|(frozen, file)| frozen.store(file));
        self.store_and_add(sender, save, holds, store).await
    }

    /// Removes the saves of machines, so that they cannot return.
    pub(super) async fn revoke(
        self: &Arc<Self>,
        sender: Sender,
        machines: Vec<(MachineId, Order)>,
    ) -> Result<(), OperationError> {
        let this = Arc::clone(self);
        self.local.run_unlimited(move |_| this.saves.revoke(&machines, || this.check(sender))).await?
    }

    /// Returns the present state, and those of some machines that this node may take over in it. Each comes with its owner, and
    /// the time since which this node knows that owner.
    pub(crate) fn due(&self, machines: &[(MachineId, NodeId, Instant)]) -> (Arc<State>, Vec<MachineId>) {
        let grants = self.grants.lock();
        let state = self.local.stale_state();
        let term = self.local.member().map_or(Duration::ZERO, |member| lease_term(member));

        let mut due = Vec::new();
        for (id, owner, seen) in machines {
            let is_own = state.standby_of(*id) == Some(self.local.id()) && state.node_of(*id) == Some(*owner);
            if !is_own || !state.is_orphaned(*id) {
                continue;
            }

            // An earlier process of this node, or the arrival of the machine, may have begun a lease until `seen`.
            let last = grants.get(owner).map_or(*seen, |granted| *granted.max(seen));
            if state.protections[id].is_abandoned || last.elapsed() >= term + term / DRIFT_SHARE {
                due.push(*id);
            }
        }
        (state, due)
    }

    fn grant(&self, sender: Sender) -> Result<(), OperationError> {
        let mut grants = self.grants.lock();
        self.check(sender)?;
        grants.insert(sender.node, Instant::now());
        Ok(())
    }

    async fn fetch_and_keep(self: &Arc<Self>, sender: Sender, save: Save) -> Result<(), OperationError> {
        let _turn = self.fetches.acquire().await;
        self.check(sender)?;
        for part in &save.parts {
            Box::pin(self.volumes.local_volumes()?.copy_saved(&part.record)).await?;
        }

        let holds = self.hold_files(&save).await;
        let source = Vec::from_iter(self.local.stale_state().nodes.get(&sender.node).map(|node| node.facts.address));
        let images = Vec::from_iter(save.parts.iter().map(|part| (part.file(), part.image.clone())));

        let fetch = move |service: &Service| {
            images.iter().try_for_each(|(file, image)| match service.images().copy_image(file, image, source.clone()) {
                Err(NodeError::Engine(EngineError { kind: ErrorKind::NameTaken, .. })) => Ok(()),
                copied => copied,
            })
        };
        self.store_and_add(sender, save, holds, fetch).await
    }

    /// Keeps the catalog from deleting the images of a save until its note does.
    async fn hold_files(&self, save: &Save) -> Vec<Hold> {
        let mut holds = Vec::new();
        for part in &save.parts {
            holds.extend(self.files.hold(Scope::Paused(part.record.id)).await);
        }
        holds
    }

    async fn store_and_add(
        self: &Arc<Self>,
        sender: Sender,
        save: Save,
        holds: Vec<Hold>,
        store: impl FnOnce(&Service) -> Result<(), NodeError> + Send + 'static,
    ) -> Result<(), OperationError> {
        let this = Arc::clone(self);
        let adding = self.local.run_unlimited(move |service| {
            let _holds = holds;
            let stored = store(service);

            // A refusal also deletes the images that have been stored.
            this.saves.add(save, || stored.map_err(OperationError::from).and_then(|()| this.check(sender)))
        });
        adding.await?
    }

    /// Checks that this node's replica does not have a sender as lost. A later incarnation than the replica's has seen every
    /// takeover that can still be committed.
    fn check(&self, Sender { node, incarnation }: Sender) -> Result<(), OperationError> {
        let Ok(member) = self.local.member() else { return Ok(()) };
        let refusal = match member.consensus.stale().nodes.get(&node) {
            None => Refusal::UnknownNode(node),
            Some(known) if incarnation < known.incarnation => {
                Refusal::OldStart { node, given: incarnation, current: known.incarnation }
            }
            Some(known) if incarnation == known.incarnation && known.life == Life::Lost => Refusal::GivenUp(node),
            Some(_) => return Ok(()),
        };
        Err(ClusterError::from(refusal).into())
    }
}
