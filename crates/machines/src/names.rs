//! Names of machines (decision 84). A name is stored only with its machine, so it is found by asking all nodes and reading the log's
//! paused machines.
//!
//! ```text
//!  fork with a name    reserve it on this node ─▶ survey ─▶ survey ─▶ fork ─▶ release
//! ```
//!
//! Of two forks with one name, at least one sees the other's reservation or machine. The nodes do not respond at one instant, so a
//! single survey could miss a reservation that has just become a machine, or a machine that is being moved or resumed.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use api::rules::{BACKUP_MESSAGE, NAME_LABEL, is_machine_name, machine_name};
use api::{Caller, ErrorCode, ShortId};
use control::State;
use control::catalog::Kind;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use membership::directory::DirectoryRequest;
use membership::peers::{Call, Message};
use membership::placing::name_of;
use membership::{ClusterError, LocalNode, OperationError};
use node::NodeError;
use node::unix_ms;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use storage::paused::record_of;
use storage::saved::SavedMachine;
use tokio::time::{Instant, timeout_at};
use types::{Digest, FullName, MachineId, Name, NodeId, Tenant};
use uuid::Uuid;

use crate::resumed::INTERRUPTED_MESSAGE;

/// Timeout for the nodes to respond to a survey.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Time after the first match in which other nodes can report a second one. A silent node delays a request by this much.
const AMBIGUITY_TIMEOUT: Duration = Duration::from_millis(250);
/// Time for which a fork retries while another has reserved its name, and the longest delay between its attempts.
const CONTENTION_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY_MS_MAX: u64 = 200;
const SURVEYS: usize = 2;

/// Asks a node for the machines that have a name.
#[derive(Debug, Serialize, Deserialize)]
pub struct NameRequest {
    tenant: Tenant,
    name: Name,
}

/// The uses of a name on one node, or on several.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct NameUses {
    /// The running and paused machines.
    live: BTreeSet<MachineId>,
    /// The machine that has ended last, after the time of its end.
    ended: Option<(u64, MachineId)>,
    is_reserved: bool,
}

impl Message for NameRequest {
    const PATH: &'static str = "/v1/between/names";
    type Response = NameUses;
}

/// Keeps other forks from taking a name, until it is dropped.
pub struct Reservation<'a> {
    names: &'a Names,
    name: FullName,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.names.reserved.lock().remove(&self.name);
    }
}

/// Resolves the names of machines, and keeps them unique within a tenant.
pub struct Names {
    local: Arc<LocalNode>,
    reserved: Mutex<HashSet<FullName>>,
}

impl Names {
    pub(crate) fn new(local: &Arc<LocalNode>) -> Self {
        Self { local: local.clone(), reserved: Mutex::default() }
    }

    /// Returns the ID of the caller's running or paused machine of this name, or else of the one that has ended or was lost last,
    /// or else of one that a backup has brought back. Returns any text that is not a name unchanged.
    ///
    /// # Errors
    /// Fails if no machine has the name, if several have, or if it may be on a node that does not respond.
    pub async fn resolve(&self, caller: &Caller, given: &str) -> Result<String, OperationError> {
        if !is_machine_name(given) {
            return Ok(given.to_owned());
        }
        let unknown = || NodeError::UnknownMachine { id: given.to_owned() };
        let name = caller.name(given).map_err(|_| unknown())?;
        let (mut uses, mut silent) = self.survey(&name, &self.local.stale_state(), None).await;
        if let (true, Ok(member)) = (uses.live.is_empty(), self.local.member()) {
            let state = member.read().await.unwrap_or_else(|_| member.consensus.stale());
            (uses, silent) = self.survey(&name, &state, None).await;
        }
        if uses.live.len() > 1 {
            let candidates: Vec<String> = uses.live.iter().take(8).map(ToString::to_string).collect();
            let message = format!("{given} is ambiguous: it could be {}", candidates.join(", "));
            let remedy =
                "these machines have the same name, so use one of their IDs; `farfork ls` and `farfork ls --paused` list them";
            return Err(OperationError::new(ErrorCode::AmbiguousId, message, remedy));
        }
        if let Some(id) = uses.live.first() {
            return Ok(id.to_string());
        }
        if let Some(node) = silent {
            return Err(self.unreachable(given, node).into());
        }

        let ended = uses.ended.max(self.last_lost(&name).await).map(|(_, id)| id);
        Ok(ended.or_else(|| restored_named(&self.local.stale_state(), &name)).ok_or_else(unknown)?.to_string())
    }

    /// Reserves a name for a machine that is about to start.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken, if a node that is not lost does not respond, or without a quorum.
    pub async fn reserve(&self, tenant: &Tenant, text: &str) -> Result<Reservation<'_>, OperationError> {
        self.reserve_for(tenant, text, None).await
    }

    /// Like [`Self::reserve`]. `saved` is a saved machine of this node that asks for its own name.
    pub(crate) async fn reserve_for(
        &self,
        tenant: &Tenant,
        text: &str,
        saved: Option<MachineId>,
    ) -> Result<Reservation<'_>, OperationError> {
        let name = checked(tenant, text)?;
        let began = Instant::now();
        loop {
            if let Some(reservation) = self.try_reserve(&name, saved).await? {
                return Ok(reservation);
            }
            if began.elapsed() > CONTENTION_TIMEOUT {
                let message = format!("another request is starting a machine named {text}");
                return Err(OperationError::new(ErrorCode::NameTaken, message, "choose another name"));
            }
            // The end of a new ID is random. Two forks that have both given way thus retry at different times.
            tokio::time::sleep(Duration::from_millis(Uuid::now_v7().as_u64_pair().1 % RETRY_DELAY_MS_MAX)).await;
        }
    }

    /// Returns `None` if another fork has reserved the name.
    async fn try_reserve(&self, name: &FullName, saved: Option<MachineId>) -> Result<Option<Reservation<'_>>, OperationError> {
        if !self.reserved.lock().insert(name.clone()) {
            return Ok(None);
        }
        let reservation = Reservation { names: self, name: name.clone() };
        for _ in 0..SURVEYS {
            let state = match self.local.member() {
                Ok(member) => member.read().await?,
                Err(_) => Arc::default(),
            };
            let (uses, silent) = self.survey(name, &state, saved).await;
            if let Some(id) = uses.live.first() {
                let message = format!("the name {} is taken by machine {}", name.name, ShortId::of(id.as_uuid()));
                let remedy = "choose another name, or remove that machine with `farfork rm`; it may be paused";
                return Err(OperationError::new(ErrorCode::NameTaken, message, remedy));
            }
            if let Some(node) = silent {
                let message = format!(
                    "cannot check that the name {} is free: node {} does not respond",
                    name.name,
                    name_of(&state, node)
                );
                let remedy = "retry once the node is back or has been declared lost, or fork without a name";
                return Err(OperationError::new(ErrorCode::Unreachable, message, remedy));
            }
            if uses.is_reserved {
                return Ok(None);
            }
        }
        Ok(Some(reservation))
    }

    /// Responds to another node's survey.
    #[must_use]
    pub fn serve(&self, NameRequest { tenant, name }: NameRequest) -> NameUses {
        let name = FullName { tenant, name };
        // This is read first: a reservation is released only after its machine has started.
        let is_reserved = self.reserved.lock().contains(&name);
        NameUses { is_reserved, ..self.machines_here(&name, None) }
    }

    /// Returns the uses of a name by this node's machines, except the saved machine `ignored`.
    fn machines_here(&self, name: &FullName, ignored: Option<MachineId>) -> NameUses {
        let named = self.local.service().machines().named(name);
        let mut live: BTreeSet<MachineId> =
            named.iter().filter(|machine| machine.is_live() || machine.is_leaving()).map(|machine| machine.forked.id).collect();

        for SavedMachine { record, .. } in SavedMachine::unrecorded(&self.local) {
            if record.tenant == name.tenant && record.name.as_ref() == Some(&name.name) && Some(record.id) != ignored {
                live.insert(record.id);
            }
        }

        NameUses {
            live,
            ended: named.iter().filter_map(|machine| Some((unix_ms(machine.exit.as_ref()?.at), machine.forked.id))).max(),
            is_reserved: false,
        }
    }

    /// Collects the uses of a name, apart from this node's reservation and its saved machine `ignored`. Also returns a node that
    /// has not responded.
    async fn survey(&self, name: &FullName, state: &State, ignored: Option<MachineId>) -> (NameUses, Option<NodeId>) {
        let mut uses = self.machines_here(name, ignored);
        let Ok(member) = self.local.member() else { return (uses, None) };
        uses.live.extend(paused_named(state, name));
        let call = &Call::of(&NameRequest { tenant: name.tenant.clone(), name: name.name.clone() });
        let mut silent = member.others();
        let ask = |node| async move { (node, member.call(node, call, Duration::MAX).await) };
        let mut responses: FuturesUnordered<_> = silent.iter().copied().map(ask).collect();
        let mut deadline = Instant::now() + member.timing.stretch(TIMEOUT);
        loop {
            if !uses.live.is_empty() {
                deadline = deadline.min(Instant::now() + member.timing.stretch(AMBIGUITY_TIMEOUT));
            }
            let Ok(Some((node, response))) = timeout_at(deadline, responses.next()).await else { break };
            let Ok(there) = response else { continue };
            silent.retain(|other| *other != node);
            uses.live.extend(there.live);
            uses.ended = uses.ended.max(there.ended);
            uses.is_reserved |= there.is_reserved;
        }
        (uses, silent.into_iter().find(|node| !member.has_stopped_empty(*node)))
    }

    async fn last_lost(&self, name: &FullName) -> Option<(u64, MachineId)> {
        let lost = self.local.member().ok()?.ask_voters(DirectoryRequest::Lost(Some(name.tenant.clone()))).await;
        let named = lost.into_iter().map(|entry| entry.machine).filter(|of| of.name.as_deref() == Some(name.name.as_str()));
        named.filter_map(|machine| Some((machine.ended?.unix_ms, machine.id))).max()
    }

    fn unreachable(&self, given: &str, node: NodeId) -> ClusterError {
        ClusterError::MachineUnreachable { given: given.to_owned(), node: name_of(&self.local.stale_state(), node) }
    }
}

/// Validates the name of a new machine, which has no tenant in front.
fn checked(tenant: &Tenant, text: &str) -> Result<FullName, OperationError> {
    Name::parse(text).map_err(NodeError::from)?;
    machine_name(text, tenant).map_err(|error| OperationError::new(ErrorCode::BadName, error.to_string(), error.remedy()))
}

fn paused_named<'a>(state: &'a State, name: &'a FullName) -> impl Iterator<Item = MachineId> + 'a {
    // Only the few records that contain the label are parsed.
    let label = format!("\"{NAME_LABEL}\":\"{}\"", name.name);
    let likely = state.paused.values().filter(move |of| of.image.tenant == name.tenant && of.record.expose().contains(&label));
    let records = likely.filter_map(|paused| record_of(paused).ok());
    records.filter(|record| record.name.as_ref() == Some(&name.name)).map(|record| record.id)
}

/// Returns the machine of this name that was running at the newest restored backup, or whose resume a crash has interrupted.
/// Only its checkpoint is in the cluster.
fn restored_named(state: &State, name: &FullName) -> Option<MachineId> {
    let label = format!("\"{NAME_LABEL}\":\"{}\"", name.name);
    let mut own = state.histories.checkpoints.values().filter(|checkpoint| checkpoint.tenant == name.tenant);
    let newest = own.rfind(|checkpoint| {
        let encoded = checkpoint.history.expose();
        encoded.contains(&label) && (encoded.contains(BACKUP_MESSAGE) || encoded.contains(INTERRUPTED_MESSAGE))
    });
    newest?.machine
}

/// Returns the name that a user has given to the template with this digest.
pub(crate) fn template_name(local: &LocalNode, tenant: &str, digest: Option<&str>) -> Option<String> {
    let (tenant, digest) = (tenant.parse::<Tenant>().ok()?, digest?.parse::<Digest>().ok()?);
    let mut names: Vec<Name> = local.stale_state().templates.names_of(&tenant, digest).cloned().collect();
    if names.is_empty() {
        names.extend(local.store().names_of(&tenant, digest).into_iter().map(|entry| entry.name.name));
    }
    let name = names.into_iter().filter(|name| Kind::of(name).is_template()).min_by_key(|name| name.as_str().len())?;
    Some(FullName { tenant, name }.to_string())
}
