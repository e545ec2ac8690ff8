//! Claims of effects. The Raft log orders them, so exactly one claim of a key succeeds in a lineage.

use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::{Claim, ClaimAnswer, ClaimRequest, EventKind};
use control::State;
use control::command::Refusal;
use control::state::{self, ClaimKey, HistoryStep};
use membership::{ClusterError, LocalNode, OperationError};
use node::NodeError;
use node::guest_network::{GuestId, GuestStream};
use tokio::sync::mpsc;
use tokio::time::Instant;
use types::{MachineId, Tenant};
use uuid::Uuid;

use crate::POLL_INTERVAL;
use crate::history::Histories;

/// Time that a request waits for its guest to be ready. A branch has its address before its fork hooks have run.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const KEY_BYTES_MAX: usize = 200;
const RESULT_BYTES_MAX: usize = 2048;

fn view(key: &ClaimKey, claim: &state::Claim) -> Claim {
    let (seconds, nanoseconds) = claim.request.get_timestamp().map_or((0, 0), |time| time.to_unix());
    let result = claim.result.as_ref().map(|result| result.expose().to_owned());
    Claim { key: key.key.clone(), machine: claim.machine, unix_ms: seconds * 1000 + u64::from(nanoseconds) / 1_000_000, result }
}

/// Returns the claims of a lineage, by key.
pub(crate) fn claims_of<'a>(state: &'a State, tenant: &'a Tenant, root: MachineId) -> impl Iterator<Item = Claim> + 'a {
    let from = state.histories.claims.range(ClaimKey { tenant: tenant.clone(), root, key: String::new() }..);
    from.take_while(move |(key, _)| key.tenant == *tenant && key.root == root).map(|(key, claim)| view(key, claim))
}

/// Claims effects for machines.
#[derive(derive_new::new)]
pub struct EffectClaims {
    local: Arc<LocalNode>,
    histories: Arc<Histories>,
}

impl EffectClaims {
    /// Claims an effect for a machine of this node, or records the result of one that it has won.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum. After a timeout the claim may have won, and then no other does.
    pub async fn claim(&self, caller: &Caller, given: &str, request: ClaimRequest) -> Result<ClaimAnswer, OperationError> {
        let ClaimRequest { key, result } = request;
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) || result.as_ref().is_some_and(|result| result.len() > RESULT_BYTES_MAX) {
            let message = format!("a key must have 1 to {KEY_BYTES_MAX} bytes, and a result at most {RESULT_BYTES_MAX}");
            return Err(OperationError::Invalid(message));
        }
        let machine = self.local.machine(self.local.service().machines().id_of(given, caller.tenant())?)?;
        let (id, request) = (machine.forked.id, Uuid::now_v7());
        let key = ClaimKey { tenant: machine.tenant, root: machine.history.root, key };
        let mut state = self.histories.read_state().await?;
        let step = match (state.histories.claims.get(&key), result) {
            (None, None) => match state.histories.claim_limit_reached(&key) {
                Some(limit) => return Err(ClusterError::from(Refusal::TooManyClaims(limit)).into()),
                None => Some(HistoryStep::Claim { key: key.clone(), request, machine: id }),
            },
            (Some(_), None) => None,
            (known, Some(result)) => {
                let mut adoptions = machine.history.events.iter().filter(|of| of.kind == EventKind::Adopt && of.machine == id);
                let own =
                    known.filter(|of| of.machine == id || adoptions.any(|event| event.source == Some(of.machine.to_string())));
                let own = own.ok_or(ClusterError::from(Refusal::NotClaimed))?;
                match &own.result {
                    None => Some(HistoryStep::Resolve { key: key.clone(), request: own.request, result: result.into() }),
                    Some(recorded) if recorded.expose() == result => None,
                    Some(_) => return Err(ClusterError::from(Refusal::OtherResult).into()),
                }
            }
        };
        if let Some(step) = step {
            self.histories.commit_history(step).await?;
            let unknown = |error: ClusterError| ClusterError::NoAnswer { node: self.local.id(), detail: error.to_string() };
            state = self.local.member()?.read().await.map_err(unknown)?;
        }
        let claim = state.histories.claims.get(&key).ok_or(ClusterError::from(Refusal::NotClaimed))?;
        Ok(ClaimAnswer { is_won: claim.request == request, claim: view(&key, claim) })
    }

    /// Returns the connections on which guests make claims, on the first call. Only a node with a gateway has any.
    #[must_use]
    pub fn guest_connections(&self) -> Option<mpsc::Receiver<GuestStream>> {
        self.local.service().gateway()?.serve_claims()
    }

    /// Like [`Self::claim`], for a guest of the network.
    ///
    /// # Errors
    /// Also fails if no machine of this node is that guest.
    pub async fn claim_from(&self, guest: GuestId, request: ClaimRequest) -> Result<ClaimAnswer, OperationError> {
        self.claim(&self.local.caller(), &self.machine_of(guest).await?.forked.id.to_string(), request).await
    }

    /// Returns the winning claim of a key in the lineage of a guest of the network.
    ///
    /// # Errors
    /// Fails if no machine of this node is that guest, outside a cluster, or without a quorum.
    pub async fn claim_seen_from(&self, guest: GuestId, key: String) -> Result<Option<Claim>, OperationError> {
        let machine = self.machine_of(guest).await?;
        let key = ClaimKey { tenant: machine.tenant, root: machine.history.root, key };
        Ok(self.local.member()?.read().await?.histories.claims.get(&key).map(|claim| view(&key, claim)))
    }

    async fn machine_of(&self, guest: GuestId) -> Result<node::registry::Machine, NodeError> {
        let began = Instant::now();
        loop {
            match self.local.service().machines().of_guest(guest) {
                Some(machine) => return Ok(machine),
                None if began.elapsed() > READY_TIMEOUT => {
                    return Err(NodeError::NotReady { id: "that has sent the request".to_owned() });
                }
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}
