//! Makes one save of a machine or a group, and removes saves.
//!
//! ```text
//!  choose a standby ─▶ lock ─▶ fence ─▶ freeze ─▶ unlock ─▶ the standby fetches and syncs ─▶ log: Protect
//! ```
//!
//! The fence and the entry are needed only when the standby changes.

use std::collections::{BTreeMap, HashMap};
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::ErrorCode;
use control::State;
use control::catalog::Catalog;
use control::command::{Command, Refusal};
use control::state::{ImageKey, Life, Place};
use membership::peers::Call;
use membership::{ClusterError, LocalNode, Membership, OperationError};
use node::engine::Progress;
use node::lifecycle::{Step, transition};
use node::service::Frozen;
use node::{MachineGuard, NodeError, Service};
use parking_lot::Mutex;
use storage::saved::SavedMachine;
use storage::standby::{Order, Part, Save};
use storage::volumes::saved_versions;
use tokio::time::{Instant, sleep, timeout};
use types::{Digest, Epoch, MachineId, NodeId};
use uuid::Uuid;

use super::leases::{Leases, is_mine, listed_incarnation};
use super::policy::exemption_of;
use super::standby::{Action, Sender, Standby, StandbyRequest};
use crate::{POLL_INTERVAL, batch, captures};

/// A node is passed over as a standby after this many failed saves in a row, for this time.
const FAILURES_MAX: u32 = 2;
const AVOID_TIME: Duration = Duration::from_secs(30);
/// Timeout for a standby to remove saves.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(3);

/// A save that its standby has.
pub(super) struct Completed {
    /// The save has all changes that were marked with a lower ticket.
    pub(super) ticket: u64,
    pub(super) unix_ms: u64,
    pub(super) progress: Vec<(MachineId, Progress)>,
}

/// Saves machines to their standbys.
#[derive(derive_new::new)]
pub(super) struct Saver {
    local: Arc<LocalNode>,
    standby: Arc<Standby>,
    leases: Arc<Leases>,
    /// The era of this process outside a cluster.
    #[new(value = "Digest::of(Uuid::now_v7().as_bytes())")]
    own_era: Digest,
    #[new(default)]
    tickets: AtomicU64,
    /// The number of saves to each node that have failed in a row, and the time of the last.
    #[new(default)]
    failures: Mutex<HashMap<NodeId, (u32, Instant)>>,
}

impl Saver {
    /// Returns a number that is higher than all earlier ones, and than 0.
    pub(super) fn ticket(&self) -> u64 {
        self.tickets.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Returns the node that should be the standby of a machine or a group. It is this node if no other can be.
    pub(super) fn choose(&self, state: &State, ids: &[MachineId]) -> NodeId {
        let own = self.local.id();
        let Ok(member) = self.local.member() else { return own };

        // Without a leader, the standby cannot change.
        let current = ids.iter().find_map(|id| state.standby_of(*id));
        if let Some(current) = current.filter(|node| self.is_usable(state, *node) || member.consensus.leader().is_none()) {
            return current;
        }
        if !state.nodes.keys().any(|node| self.is_usable(state, *node)) {
            return own;
        }

        // A node that has the template needs only what the machine has written.
        let template = self.local.machine(ids[0]).ok().and_then(|machine| {
            let digest = node::view::origin_digest(&machine.history)?.parse().ok()?;
            Some(ImageKey { tenant: machine.tenant, digest })
        });
        let candidates = Catalog::of(state).nodes_for_second_copy(ids[0], own, template.as_ref());
        candidates.into_iter().find(|node| self.is_usable(state, *node)).unwrap_or(own)
    }

    /// Saves machines at one instant. Waits up to `lock_timeout` for other operations on them.
    pub(super) async fn save(&self, ids: &[MachineId], lock_timeout: Duration) -> Result<Completed, OperationError> {
        let standby = self.choose(&self.local.stale_state(), ids);
        if standby != self.local.id() {
            self.leases.ensure(self.local.member()?, standby).await.inspect_err(|_| self.record_outcome(standby, false))?;
        }

        let admitted = ids.to_vec();
        self.local.run_unlimited(move |service| service.admit_captures(&admitted, 0)).await??;
        let guards = timeout(lock_timeout, self.local.lock_machines(ids)).await.map_err(|_| busy(ids[0]))?;
        self.check_savable(&guards)?;

        let state = self.local.stale_state();
        let epochs = self.epochs(&state, ids)?;
        let sender = self.sender(&state);
        let is_new = self.local.member().is_ok() && ids.iter().any(|id| self.leases.standbys(*id) != [standby].into());
        if is_new {
            self.check_has_leader()?;
            self.leases.fence(standby, &epochs)?;
        }
        let proposal = is_new.then(|| DropGuard::new((), |()| self.leases.unfence(standby, &epochs)));

        // The ticket precedes the freeze, so the save has every change with a lower one.
        let ticket = self.ticket();
        let unix_ms = node::now_ms();
        let (frozen, failure) = captures::while_stopped(&self.local, &guards, Service::freeze_for_save).await;
        drop(guards);
        failure.map_or(Ok(()), Err)?;

        let progress = Vec::from_iter(frozen.iter().map(|frozen| (frozen.record.id, frozen.progress)));
        let orders = epochs.iter().map(|(_, epoch)| self.order(*epoch, ticket)).collect();
        self.deliver(standby, sender, unix_ms, frozen, orders).await?;

        if let Some(proposal) = proposal {
            DropGuard::dismiss(proposal);
            self.protect(standby, sender, &epochs).await?;
        }
        Ok(Completed { ticket, unix_ms, progress })
    }

    /// Removes the saves of machines of this node from all their possible standbys, so that they cannot return. Needs no quorum.
    pub(super) async fn revoke(&self, ids: &[MachineId]) -> Result<(), OperationError> {
        let own = self.local.id();
        let state = self.local.stale_state();
        let sender = self.sender(&state);
        let ticket = self.ticket();

        let mut by_standby: BTreeMap<NodeId, Vec<(MachineId, Order)>> = BTreeMap::new();
        for id in ids {
            let standbys = if self.local.member().is_ok() { self.leases.standbys(*id) } else { [own].into() };
            if self.local.member().is_ok() && !standbys.is_empty() && !is_mine(&state, *id, own) {
                return Err(ClusterError::from(Refusal::OwnedElsewhere(*id)).into());
            }

            let epoch = state.owned.get(id).map(|listed| listed.epoch).unwrap_or_default();
            for standby in standbys {
                by_standby.entry(standby).or_default().push((*id, self.order(epoch, ticket)));
            }
        }

        let revoke_on = async |(standby, machines)| {
            if standby == own {
                return self.standby.revoke(sender, machines).await;
            }
            let member = self.local.member()?;
            let request = StandbyRequest { incarnation: sender.incarnation, action: Action::Revoke(machines) };
            Ok(member.call(standby, &Call::of(&request), member.timing.stretch(REVOKE_TIMEOUT)).await?)
        };
        batch::complete(by_standby.into_iter().map(revoke_on)).await.map(drop)
    }

    /// Takes the standbys from running machines that must no longer have any.
    pub(super) async fn unprotect(&self, ids: &[MachineId]) -> Result<(), OperationError> {
        let unprotecting = async {
            self.check_has_leader()?;
            let member = self.local.member()?;
            let machines = self.epochs(&member.consensus.stale(), ids)?;
            member.propose_with(None, Command::Unprotect { node: member.node(), machines }).await?;
            Ok::<_, OperationError>(member.read().await?)
        };

        // After the entry, no standby is left on which to revoke anything.
        if self.local.member().is_ok()
            && let Err(error) = unprotecting.await
        {
            tracing::debug!(machine = %ids[0], %error, "cannot take the standby from a machine; removing its saves");
        }
        self.revoke(ids).await
    }

    fn is_usable(&self, state: &State, node: NodeId) -> bool {
        let stays =
            state.nodes.get(&node).is_some_and(|node| node.life == Life::Up && !node.is_draining && !node.is_stopping());
        let is_avoided = || {
            self.failures.lock().get(&node).is_some_and(|(count, last)| *count >= FAILURES_MAX && last.elapsed() < AVOID_TIME)
        };
        node != self.local.id() && stays && !is_avoided() && !self.leases.is_failing(node)
    }

    fn record_outcome(&self, standby: NodeId, has_succeeded: bool) {
        let mut failures = self.failures.lock();
        let earlier = failures.remove(&standby).map_or(0, |(count, _)| count);
        if !has_succeeded {
            failures.insert(standby, (earlier.saturating_add(1), Instant::now()));
        }
    }

    /// Checks the machines again under their locks, since an operation may have changed them during the wait.
    fn check_savable(&self, guards: &[MachineGuard]) -> Result<(), OperationError> {
        for guard in guards {
            let machine = self.local.service().machines().running(guard.id())?;
            transition(machine.lifecycle, Step::Copy).map_err(NodeError::from)?;
            if machine.is_starting() || exemption_of(&machine, true).is_some() {
                return Err(busy(guard.id()));
            }
        }
        Ok(())
    }

    fn check_has_leader(&self) -> Result<(), OperationError> {
        if self.local.member()?.consensus.leader().is_some() {
            return Ok(());
        }
        Err(OperationError::new(
            ErrorCode::NoQuorum,
            "a new standby, or a new version of a volume, needs a quorum",
            "start the voters",
        ))
    }

    /// Returns the epochs of machines that a state has on this node. Outside a cluster they are 0.
    fn epochs(&self, state: &State, ids: &[MachineId]) -> Result<Vec<(MachineId, Epoch)>, ClusterError> {
        let epoch_of = |id: &MachineId| match state.owned.get(id) {
            _ if self.local.member().is_err() => Ok((*id, Epoch::default())),
            Some(listed) if matches!(listed.place, Place::On { node, .. } if node == self.local.id()) => {
                Ok((*id, listed.epoch))
            }
            _ => Err(Refusal::OwnerChanged(*id).into()),
        };
        ids.iter().map(epoch_of).collect()
    }

    fn sender(&self, state: &State) -> Sender {
        Sender { node: self.local.id(), incarnation: self.local.member().map_or(0, |member| listed_incarnation(member, state)) }
    }

    fn order(&self, epoch: Epoch, ticket: u64) -> Order {
        Order { era: self.local.member().map_or(self.own_era, |member| member.cluster_digest()), epoch, ticket }
    }

    /// Brings frozen machines to the disk of their standby.
    async fn deliver(
        &self,
        standby: NodeId,
        sender: Sender,
        unix_ms: u64,
        frozen: Vec<Frozen>,
        orders: Vec<Order>,
    ) -> Result<(), OperationError> {
        let hashing = self.local.host().work(move |_| {
            let part =
                |(frozen, order): (&Frozen, Order)| Ok(Part { image: frozen.key()?, record: frozen.record.clone(), order });
            let parts = frozen.iter().zip(orders).map(part).collect::<Result<Vec<Part>, NodeError>>()?;
            Ok((frozen, parts))
        });
        let (frozen, parts) = hashing.await?;
        for part in parts.iter().filter(|part| !part.record.written_versions.is_empty()) {
            // The entries of the versions would wait for a quorum, and hold up the reply beyond a lapse.
            let state = self.local.stale_state();
            if saved_versions(&part.record).iter().any(|(_, key)| !state.volumes.versions.contains_key(key)) {
                self.check_has_leader()?;
            }
            Box::pin(self.standby.volumes.local_volumes()?.offer_saved(&part.record, standby)).await?;
        }

        let authority = self.local.member().map_or_else(|_| SavedMachine::no_authority(), |member| member.authority_digest());
        let save = Save { authority, node: sender.node, unix_ms, parts };
        if standby == sender.node {
            return self.standby.keep_own(sender, save, frozen).await;
        }

        let sent = self.send(self.local.member()?, standby, sender, save).await;
        self.record_outcome(standby, sent.is_ok());

        // Freeing a large image takes a while.
        self.local.run_unlimited(move |_| drop(frozen)).await?;
        sent
    }

    async fn send(&self, member: &Membership, standby: NodeId, sender: Sender, save: Save) -> Result<(), OperationError> {
        let images = Vec::from_iter(save.parts.iter().map(|part| part.image.clone()));
        for image in &images {
            member.lend(standby, image.clone());
        }
        let _loans = DropGuard::new(images, |images| images.into_iter().for_each(|image| member.end_loan(standby, image)));

        let silence = async {
            while !self.leases.is_failing(standby) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let request = StandbyRequest { incarnation: sender.incarnation, action: Action::Keep(save) };
        tokio::select! {
            biased;
            kept = member.call_while_up(standby, &request) => Ok(kept?),
            () = silence => Err(ClusterError::NoAnswer { node: standby, detail: "it renews no leases".to_owned() }.into()),
        }
    }

    /// Records the standby of machines that have been fenced for it.
    async fn protect(&self, standby: NodeId, sender: Sender, epochs: &[(MachineId, Epoch)]) -> Result<(), OperationError> {
        let member = self.local.member()?;
        let command =
            Command::Protect { node: sender.node, incarnation: sender.incarnation, standby, machines: epochs.to_vec() };

        // After a refusal or a success, the epochs have changed, which ends the proposal once the replica knows.
        let proposed = member.propose_with(None, command).await;
        if matches!(proposed, Ok(_) | Err(ClusterError::Refused(_))) {
            member.read().await?;
        }
        Ok(proposed.map(drop)?)
    }
}

fn busy(id: MachineId) -> OperationError {
    OperationError::new(
        ErrorCode::Busy,
        format!("another operation on machine {id} is in progress"),
        "wait until it has finished",
    )
}
