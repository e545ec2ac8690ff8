//! Keeps the log's table of owned machines true for this node (docs/design/ownership.md).
//!
//! An operation [claims](Owners::claim) a machine before that may run here under its name or on a private network,
//! or run here again. Everything else is
//! [reported](report) afterwards.

mod report;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::wire::NetworkJoin;
use api::{ErrorCode, ShortId};
use consensus::ConsensusError;
use control::State;
use control::command::{Command, Refusal};
use control::state::{Place, Target, Transfer};
use membership::owned::Entry;
use membership::peers::{Call, MachineRequest};
use membership::placing::name_of;
use membership::{ClusterError, LocalNode, OperationError};
use node::MachineGuard;
use node::settings::Record;
use storage::templates::Templates;
use tokio::time::Instant;
use types::{MachineId, Name, NodeId, Tenant};

pub(crate) use self::report::{OWNED_AGE, is_recoverable};
use crate::error::HistoryError;

/// Time for which a claim is repeated while its machine, name or networks change hands, and the delay while a network moves.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of new machines in one entry of the log.
const CLAIMS_PER_ENTRY: usize = 1024;
/// Time for which a node that is asked to report a machine waits for the operation that starts or ends it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for that node's response.
const ASK_TIMEOUT: Duration = Duration::from_secs(4);

/// The target, tenant, name and networks of a claim.
#[derive(Clone, Copy)]
pub(crate) struct Claim<'a> {
    pub(crate) to: Target,
    pub(crate) tenant: &'a Tenant,
    pub(crate) name: Option<&'a Name>,
    pub(crate) networks: &'a [NetworkJoin],
}

impl<'a> Claim<'a> {
    /// Returns the claim of a machine that is about to run with this record.
    pub(crate) fn to_start(record: &'a Record) -> Self {
        Self { to: Target::Starting, tenant: &record.tenant, name: record.name.as_ref(), networks: &record.terms.networks }
    }

    /// Returns the claim of a machine that runs with this record.
    pub(crate) fn of_running(record: &'a Record) -> Self {
        Self { to: Target::Running, ..Self::to_start(record) }
    }
}

/// Records which machines this node has.
#[derive(derive_new::new)]
pub struct Owners {
    local: Arc<LocalNode>,
    templates: Arc<Templates>,
    /// The first incarnation under which this process has registered. The machines of earlier ones have ended with their process.
    #[new(default)]
    first_incarnation: OnceLock<u64>,
    #[new(default)]
    is_closed: AtomicBool,
}

impl Owners {
    /// Makes this node the owner of machines. Does nothing outside a cluster.
    ///
    /// # Errors
    /// Fails if the name is taken, if the networks' members run on another node, if a machine is paused or may run on another
    /// node, or without a quorum. The caller must not run the machines then.
    pub(crate) async fn claim(&self, guards: &[MachineGuard], claim: Claim<'_>) -> Result<(), OperationError> {
        let Ok(member) = self.local.member() else { return Ok(()) };
        member.wait_for_registration().await;

        for guards in guards.chunks(CLAIMS_PER_ENTRY) {
            let began = Instant::now();
            let mut state = member.consensus.stale();
            loop {
                let transfers = guards.iter().map(|guard| self.transfer_of(&state, guard.id(), claim)).collect();
                match self.commit(transfers).await {
                    Ok(()) => break,
                    Err(ClusterError::Refused(refusal)) if began.elapsed() < CLAIM_TIMEOUT => {
                        Box::pin(self.check_passing(refusal, claim.tenant)).await?;
                    }
                    // If the entry is committed after all, a report takes it back.
                    Err(ClusterError::Consensus(ConsensusError::Unknown { timeout })) => {
                        return Err(ClusterError::from(ConsensusError::NoQuorum { timeout }).into());
                    }
                    Err(error) => return Err(error.into()),
                }
                state = member.read().await?;
            }
        }
        Ok(())
    }

    /// Claims a machine that runs here, unless this node owns it.
    pub(crate) async fn own(&self, guard: &MachineGuard) -> Result<(), OperationError> {
        let place = self.local.stale_state().owned.get(&guard.id()).map(|listed| listed.place);
        if matches!(place, Some(Place::On { node, .. }) if node == self.local.id()) {
            return Ok(());
        }

        let record = self.local.machine(guard.id())?.record();
        self.claim(std::slice::from_ref(guard), Claim::of_running(&record)).await
    }

    fn transfer_of(&self, state: &State, id: MachineId, claim: Claim<'_>) -> Transfer {
        let listed = state.owned.get(&id);
        let known = self.local.service().machines().known(id);

        // The description gets the machine's end, so that a failed start leaves the machine as it was.
        let entry = known.map(|machine| Entry::of(&machine, self.local.id())).or_else(|| Entry::decode(state, listed?));
        Transfer {
            machine: id,
            from: listed.map(|listed| listed.epoch),
            to: claim.to,
            tenant: claim.tenant.clone(),
            name: claim.name.cloned(),
            networks: names_of(claim.networks),
            description: entry.as_ref().map(Entry::encode),
        }
    }

    /// Checks that the cause of a claim's refusal has passed. The log may only have lacked a machine's end.
    async fn check_passing(&self, refusal: Refusal, tenant: &Tenant) -> Result<(), OperationError> {
        let has_passed = match &refusal {
            Refusal::OwnedElsewhere(id) => return self.check_gone(*id).await,
            Refusal::MachineNameTaken { name, .. } => return self.check_name(tenant, name, None).await,
            Refusal::OwnerChanged(_) => true,
            Refusal::NetworkInMove(_) => {
                tokio::time::sleep(MOVE_POLL_INTERVAL).await;
                true
            }
            Refusal::NetworkElsewhere { network, machine, node } => {
                self.ask_to_report(*node, *machine).await
                    && self.local.member()?.read().await?.running_members(tenant, network).all(|(_, home)| home != *node)
            }
            _ => false,
        };
        if has_passed { Ok(()) } else { Err(ClusterError::from(refusal).into()) }
    }

    /// Checks that no running or paused machine has a name, apart from `own`. Only a claim keeps it so.
    ///
    /// # Errors
    /// Fails if the name is taken, or without a quorum.
    pub async fn check_name(&self, tenant: &Tenant, name: &Name, own: Option<MachineId>) -> Result<(), OperationError> {
        let member = self.local.member()?;
        let holder_in = |state: &State| state.owned.named(tenant, name).filter(|holder| Some(*holder) != own);

        let mut state = member.read().await?;
        if let Some(holder) = holder_in(&state)
            && let Some(owner) = state.owned[&holder].place.owner()
            && self.ask_to_report(owner, holder).await
        {
            state = member.read().await?;
        }
        holder_in(&state).map_or(Ok(()), |holder| Err(name_taken(name, holder)))
    }

    /// Checks that a machine neither is paused nor may run on another node.
    async fn check_gone(&self, id: MachineId) -> Result<(), OperationError> {
        let member = self.local.member()?;
        let other_owner = |state: &State| state.owned.get(&id)?.place.owner().filter(|owner| *owner != member.node());

        let mut state = member.read().await?;
        if let Some(owner) = other_owner(&state) {
            if !self.ask_to_report(owner, id).await {
                return Err(HistoryError::MayStillRun { id, node: name_of(&state, owner) }.into());
            }
            state = member.read().await?;
        }

        match other_owner(&state) {
            Some(owner) => Err(HistoryError::NotGone { id, node: name_of(&state, owner) }.into()),
            None if state.paused.contains_key(&id) => Err(ClusterError::Paused(id).into()),
            None => Ok(()),
        }
    }

    /// Has a machine's owner report it now, since it may have ended a moment ago. Returns whether that node has done so.
    pub(crate) async fn ask_to_report(&self, owner: NodeId, id: MachineId) -> bool {
        let Ok(member) = self.local.member() else { return false };
        if owner == member.node() {
            return self.report_on_request(id).await.is_ok();
        }
        member.call(owner, &Call::of(&MachineRequest::Report(id)), member.timing.stretch(ASK_TIMEOUT)).await.is_ok()
    }

    /// Reports this node's machines for a node that waits for the end of one.
    pub(crate) async fn report_on_request(&self, id: MachineId) -> Result<(), OperationError> {
        if !self.local.machine(id).is_ok_and(|machine| machine.is_live()) {
            drop(tokio::time::timeout(LOCK_TIMEOUT, self.local.lock_machine(id)).await);
        }

        let member = self.local.member()?;
        member.wait_for_registration().await;
        member.read().await?;
        Ok(self.report_all().await?)
    }

    async fn commit(&self, transfers: Vec<Transfer>) -> Result<(), ClusterError> {
        let member = self.local.member()?;
        let command = Command::Transfer { node: member.node(), incarnation: member.capacity.incarnation(), transfers };

        // The epochs make a repetition harmless, so the entry needs no idempotency key.
        member.propose_with(None, command).await.map(drop)
    }
}

fn names_of(joins: &[NetworkJoin]) -> BTreeSet<String> {
    joins.iter().map(|join| join.name.clone()).collect()
}

/// Returns the error for a name that a running or paused machine has.
pub(crate) fn name_taken(name: &Name, holder: MachineId) -> OperationError {
    let message = format!("the name {name} is taken by machine {}", ShortId::of(holder.as_uuid()));
    let remedy = "choose another name, or remove that machine with `farfork rm`; it may be paused";
    OperationError::new(ErrorCode::NameTaken, message, remedy)
}
