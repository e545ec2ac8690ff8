//! Finds the node of a machine, running or paused, and connects to its agent.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::client::AGENT_PROTOCOL;
use api::wire::EndedBecause;
use api::{Caller, ErrorCode};
use control::State;
use control::command::Refusal;
use control::state::{Handover, HandoverStage, Life, Paused, Place};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use membership::forward::{Lane, whole};
use membership::owned;
use membership::peers::{self, Call, MachineRequest, TRANSFER_TIMEOUT};
use membership::placing::name_of;
use membership::{ClusterError, LocalNode, Membership, OperationError};
use node::peers::Stream;
use node::published::Detour;
use node::registry::Machine;
use node::service::Images;
use node::settings::Record;
use node::{MachineGuard, NodeError, ShortId};
use parking_lot::Mutex;
use storage::paused::record_of;
use storage::saved::SavedMachine;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use types::{MachineId, NodeId, Reason, Tenant};
use uuid::Uuid;

use crate::broadcast::{MovesFrom, broadcast};
use crate::error::HistoryError;
use crate::names::Names;
use crate::owners::Owners;
use crate::standalone;
use crate::survival::Protector;
use crate::waking::Waker;

/// Timeout for a node to describe or list its machines.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval for a machine that is being paused or resumed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Minimum interval between two checks of the parents of retained branches, and the time that each parent adds to it.
const PARENTS_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_PER_PARENT: Duration = Duration::from_millis(20);

/// Maximum number of lookups in progress on each other node, and of connections being opened to agents on this node. In a burst
/// of clients the others wait their turn, instead of timing out or overflowing the node's queue.
const CONCURRENT_REQUESTS_MAX: usize = 32;

/// The lookups on one other node.
struct Lookups {
    permits: Semaphore,
    responses: AtomicU64,
}

impl Lookups {
    fn new() -> Arc<Self> {
        Arc::new(Self { permits: Semaphore::new(CONCURRENT_REQUESTS_MAX), responses: AtomicU64::new(0) })
    }

    /// Runs a lookup when its turn comes. If the node responds neither to it nor to another meanwhile, the waiting lookups
    /// fail too, instead of timing out one after another.
    async fn run<T>(&self, node: NodeId, lookup: impl Future<Output = Result<T, OperationError>>) -> Result<T, OperationError> {
        let skipped = |_| ClusterError::NoAnswer { node, detail: "an earlier request got no response".to_owned() };
        let _permit = self.permits.acquire().await.map_err(skipped)?;
        let responses_before = self.responses.load(Ordering::Relaxed);
        let result = lookup.await;
        if matches!(result, Ok(_) | Err(OperationError::Elsewhere(_))) {
            self.responses.fetch_add(1, Ordering::Relaxed);
        } else if self.responses.load(Ordering::Relaxed) == responses_before {
            self.permits.close();
        }
        result
    }
}

/// A machine that was found, and the node that runs it.
#[derive(Clone, Debug)]
pub struct Found {
    /// The machine.
    pub record: Record,
    /// The node on which it runs; `None` if it is paused.
    pub node: Option<NodeId>,
}

/// Time after which a handover no longer concerns the search for its machine, and the longest that a request waits for one.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);
const MOVE_WAIT_TIMEOUT: Duration = Duration::from_secs(4);
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(2);
const SEARCH_RETRIES: u32 = 3;
/// Time for which a request waits for a standby to take its machine over, and then for a resume to begin.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(25);
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Location of a machine that is not on this node.
#[derive(Clone, Copy)]
pub(crate) enum Location {
    Node(NodeId),
    Paused(MachineId),
    Nowhere,
}

/// The nodes that are asked for a machine, in this order.
enum Search {
    Likely,
    Listed,
    All,
}

/// The policy of a search for a machine that was saved in a shutdown, and is not in the log yet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnSaved {
    Fail,
    Ignore,
}

/// Finds machines.
pub struct Locator {
    local: Arc<LocalNode>,
    lookups: Mutex<HashMap<NodeId, Arc<Lookups>>>,
    connects: Semaphore,
    names: Names,
    /// Wakes the machines that are asleep.
    pub waker: Waker,
    pub(crate) owners: Arc<Owners>,
    pub(crate) protector: Arc<Protector>,
}

impl Locator {
    /// Creates the service.
    #[must_use]
    pub fn new(local: &Arc<LocalNode>, owners: &Arc<Owners>, protector: &Arc<Protector>) -> Arc<Self> {
        Arc::new(Self {
            local: local.clone(),
            lookups: Mutex::default(),
            connects: Semaphore::new(CONCURRENT_REQUESTS_MAX),
            names: Names::new(local.clone(), owners.clone()),
            waker: Waker::new(local.clone()),
            owners: owners.clone(),
            protector: protector.clone(),
        })
    }

    /// Returns the names of machines. The other methods take IDs.
    #[must_use]
    pub fn names(&self) -> &Names {
        &self.names
    }

    /// Finds a machine of any tenant, waiting for a pause or resume in progress. `hint` is the node to try first.
    ///
    /// # Errors
    /// Fails if the machine may be on a node that does not respond, if it is saved but not recorded yet, or without a quorum.
    pub async fn find(&self, id: MachineId, hint: Option<NodeId>) -> Result<Option<Found>, OperationError> {
        self.search(id, hint, OnSaved::Fail).await
    }

    /// Like [`Self::find`], but returns `None` for a machine that is saved and not recorded yet.
    ///
    /// # Errors
    /// Fails if the machine may be on a node that does not respond, or without a quorum.
    pub async fn find_ignoring_saved(&self, id: MachineId, hint: Option<NodeId>) -> Result<Option<Found>, OperationError> {
        self.search(id, hint, OnSaved::Ignore).await
    }

    async fn search(&self, id: MachineId, hint: Option<NodeId>, on_saved: OnSaved) -> Result<Option<Found>, OperationError> {
        let (member, began) = (self.local.member()?, Instant::now());
        let (mut is_paused, mut was_missed) = (false, false);
        loop {
            let taken = |node| ClusterError::from(Refusal::Taken { machine: id, node });
            let lock =
                tokio::time::timeout(TRANSFER_TIMEOUT, self.local.lock_machine(id)).await.map_err(|_| taken(member.node()))?;
            if let Some(machine) = self.local.service().machines().known(id) {
                return Ok(runs(&machine).then(|| Found { record: machine.record(), node: Some(member.node()) }));
            }
            drop(lock);
            // If the machine is paused, do not search other nodes, so that unresponsive nodes do not block access to it.
            let is_searched = !is_paused && !member.consensus.stale().paused.contains_key(&id);
            let elsewhere = if is_searched { self.find_elsewhere(id, hint, on_saved).await } else { Ok(None) };
            if let Ok(Some(found)) = elsewhere {
                return Ok(Some(found));
            }
            let state = member.read().await?;
            is_paused = state.paused.contains_key(&id);
            match state.paused.get(&id).map(|paused| (paused, state.taker(paused))) {
                Some((paused, None)) => return Ok(Some(Found { record: record_of(paused)?, node: None })),
                Some((_, Some(node))) if began.elapsed() > TRANSFER_TIMEOUT => {
                    return Err(taken(node).into());
                }
                Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
                None if began.elapsed() < TAKEOVER_TIMEOUT && expects_takeover(member, &state, id) => {
                    tokio::time::sleep(TAKEOVER_POLL_INTERVAL).await;
                }
                None if state.is_orphaned(id) => return Err(orphaned(&state, id)),
                None if is_searched && (was_missed || elsewhere.is_err()) => return elsewhere,
                // Search once more: the machine may have been resumed after the other nodes were searched and before the state
                // was read.
                None => was_missed = is_searched,
            }
        }
    }

    async fn find_elsewhere(
        &self,
        id: MachineId,
        hint: Option<NodeId>,
        on_saved: OnSaved,
    ) -> Result<Option<Found>, OperationError> {
        let (member, short) = (self.local.member()?, ShortId::from(*id.as_uuid()));
        let mut unasked = member.others();
        let mut last_error = match on_saved {
            OnSaved::Fail => self.check_not_saved(&self.local.caller(), &id.to_string()).err(),
            OnSaved::Ignore => None,
        };

        for step in [Search::Likely, Search::Listed, Search::All] {
            let wanted = match step {
                Search::Likely => Vec::from_iter(hint.or_else(|| member.likely_node(&short))),
                Search::Listed => Vec::from_iter(member.read_or_stale().await.owned.get(&id).and_then(|of| of.place.owner())),
                Search::All => unasked.clone(),
            };
            let ask = |node| async move { (node, self.describe_on(node, id).await) };
            let mut answers: FuturesUnordered<_> = unasked.extract_if(.., |node| wanted.contains(node)).map(ask).collect();
            while let Some((node, answer)) = answers.next().await {
                if on_saved == OnSaved::Ignore && answer.as_ref().is_err_and(reports_saved_machine) {
                    continue;
                }
                let Some(record) = answer.map_err(|error| last_error = Some(error)).unwrap_or_default().pop() else { continue };
                member.remember_location(&short, node);
                return Ok(Some(Found { record, node: Some(node) }));
            }
        }
        last_error.map_or(Ok(None), Err)
    }

    /// Frees the branches that this node retains for machines that no other node runs any more, until the runtime shuts down.
    pub async fn watch_remote_parents(self: Arc<Self>) {
        loop {
            tokio::time::sleep(PARENTS_INTERVAL).await;
            let listing = self.local.host().work(|service| Ok(service.images().remote_parents()));
            for (parent, sources) in listing.await.unwrap_or_default() {
                self.check_remote_parent(parent, &sources).await;
                tokio::time::sleep(INTERVAL_PER_PARENT).await;
            }
        }
    }

    /// Frees the branches that this node retains for a machine, if it has ended or has left the node at `sources`.
    async fn check_remote_parent(&self, parent: MachineId, sources: &[SocketAddr]) {
        let is_at_source = self.runs_at(parent, sources).await;
        if is_at_source == Some(true) {
            return;
        }

        let end = match (self.runs_elsewhere(parent).await, is_at_source) {
            (false, _) => Images::end_series,
            (true, Some(_)) => Images::end_small_series,
            (true, None) => return,
        };
        // This fails only if the node is stopping.
        let _ = self.local.run_unlimited(move |service| end(service.images(), parent)).await;
    }

    /// Asks the member at the first known one of these addresses whether it runs a machine. Returns `None` without a response.
    async fn runs_at(&self, id: MachineId, addresses: &[SocketAddr]) -> Option<bool> {
        let state = self.local.member().ok()?.consensus.stale();
        let node_at = |address: &SocketAddr| state.nodes.iter().find(|(_, node)| node.facts.address == *address);
        let (&node, _) = addresses.iter().find_map(node_at)?;

        self.describe_on(node, id).await.ok().map(|records| !records.is_empty())
    }

    /// Returns whether the log or a machine's likely node confirms that it runs on another node.
    async fn runs_elsewhere(&self, id: MachineId) -> bool {
        let Ok(member) = self.local.member() else { return false };
        if let Some(listed) = member.consensus.stale().owned.get(&id) {
            return matches!(listed.place, Place::On { node, .. } if node != member.node());
        }

        let Some(node) = member.likely_node(&ShortId::from(*id.as_uuid())) else { return false };
        self.describe_on(node, id).await.is_ok_and(|records| !records.is_empty())
    }

    /// Asks another node for a machine.
    async fn describe_on(&self, node: NodeId, id: MachineId) -> Result<Vec<Record>, OperationError> {
        let lookups = {
            let mut all = self.lookups.lock();
            all.retain(|_, lookups| !lookups.permits.is_closed());
            Arc::clone(all.entry(node).or_insert_with(Lookups::new))
        };
        lookups.run(node, self.request_other(node, MachineRequest::Describe(id), DESCRIBE_TIMEOUT)).await
    }

    /// Lists running and paused machines, except tasks of jobs: of one tenant, or of all.
    ///
    /// # Errors
    /// Fails without a quorum, or if a node that is not lost does not respond.
    pub async fn find_all(&self, tenant: Option<&Tenant>) -> Result<Vec<Found>, OperationError> {
        let member = self.local.member()?;
        let list_on = |node: NodeId| async move {
            if node == member.node() {
                return self.find_here(tenant);
            }
            let records = self.request_other(node, MachineRequest::List(tenant.cloned()), DESCRIBE_TIMEOUT).await?;
            Ok(records.into_iter().map(|record| Found { record, node: Some(node) }).collect())
        };
        // This node's list is taken before the read, so a machine that it pauses meanwhile is in one of the two.
        let (responses, state) = tokio::join!(biased; broadcast(member, MovesFrom::Leader, list_on), member.read());

        let mut all = HashMap::new();
        for (id, paused) in state?.paused.iter().filter(|(_, of)| tenant.is_none_or(|tenant| of.image.tenant == *tenant)) {
            all.insert(*id, Found { record: record_of(paused)?, node: None });
        }
        for (_, running) in responses {
            all.extend(running?.into_iter().map(|found| (found.record.id, found)));
        }
        Ok(all.into_values().collect())
    }

    /// Like [`Self::find_all`], but lists only the machines that run on this node.
    ///
    /// # Errors
    /// Fails if this node is not in a cluster.
    pub fn find_here(&self, tenant: Option<&Tenant>) -> Result<Vec<Found>, OperationError> {
        let (node, all) = (Some(self.local.member()?.node()), self.local.service().machines().all());
        let wanted = all.iter().filter(|machine| runs(machine) && tenant.is_none_or(|own| machine.tenant == *own));
        Ok(wanted.map(|machine| Found { record: machine.record(), node }).collect())
    }

    /// Like [`Self::agent`], for a user's requests. A reply that acknowledges a change arrives only once that has been saved.
    ///
    /// # Errors
    /// As [`Self::agent`].
    pub async fn agent_for_user(&self, node: NodeId, id: MachineId) -> Result<Box<dyn Stream>, OperationError> {
        let stream = self.agent(node, id).await?;

        // Another node holds the replies itself.
        Ok(if node == self.local.id() { self.protector.holding(id, stream) } else { stream })
    }

    /// Opens a stream to the agent of a machine on the given node.
    ///
    /// # Errors
    /// Fails if the node does not respond, or if the machine is not running there.
    pub async fn agent(&self, node: NodeId, id: MachineId) -> Result<Box<dyn Stream>, OperationError> {
        let disconnected = |detail: String| ClusterError::NoAnswer { node, detail };
        if node == self.local.id() {
            let _turn = self.connects.acquire().await;
            let stream = self.local.host().run_read_only(move |service| service.machines().connect(id)).await?;
            let stream = stream.set_nonblocking(true).and_then(|()| tokio::net::UnixStream::from_std(stream));
            return Ok(Box::new(stream.map_err(|error| disconnected(error.to_string()))?));
        }
        let request = Request::post(format!("/v1/machines/{id}/agent")).extension(Lane::Long);
        let request = request.header(header::CONNECTION, "upgrade").header(header::UPGRADE, AGENT_PROTOCOL);
        let answer = self
            .local
            .member()?
            .send(node, request.body(whole(Default::default())).expect("a machine ID is valid in a path"))
            .await?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(NodeError::NotReady { id: id.to_string() }.into());
        }
        Ok(Box::new(TokioIo::new(hyper::upgrade::on(answer).await.map_err(|error| disconnected(error.to_string()))?)))
    }

    pub(crate) async fn request_other(
        &self,
        node: NodeId,
        request: MachineRequest,
        timeout: Duration,
    ) -> Result<Vec<Record>, OperationError> {
        let member = self.local.member()?;
        let is_lookup = matches!(request, MachineRequest::Describe(_) | MachineRequest::List(_));
        match member.call(node, &Call::of(&request), timeout).await {
            Err(_) if is_lookup && member.has_stopped_empty(node) => Ok(Vec::new()),
            response => Ok(response?),
        }
    }

    /// Returns the other node that has the machine with this ID or ID suffix, or `None` if this node handles the request. This
    /// node handles its own machines, and unknown ones.
    ///
    /// # Errors
    /// [`ClusterError::Paused`] if the machine is paused; other errors if the search fails.
    pub async fn node_of_machine(&self, caller: &Caller, given: &str) -> Result<Option<NodeId>, OperationError> {
        self.wait_for_move(given).await;
        let mut found = self.search_machine(caller, given).await;
        // A search that overlaps a move may find the machine on both nodes, or on neither.
        for _ in 0..SEARCH_RETRIES {
            let is_here = || self.local.service().machines().id_of(given, caller.tenant()).is_ok();
            let is_unclear = match &found {
                Err(OperationError::Cluster(ClusterError::AmbiguousMachine { .. })) => true,
                Ok(None)
                | Err(OperationError::Cluster(
                    ClusterError::MachineUnreachable { .. } | ClusterError::MachineUnrecorded { .. },
                )) => self.last_handover(given).is_some() && !is_here(),
                _ => false,
            };
            if !is_unclear || !self.wait_for_move(given).await {
                break;
            }
            tokio::time::sleep(MOVE_POLL_INTERVAL * 10).await;
            found = self.search_machine(caller, given).await;
        }
        found
    }

    /// Like [`Self::node_of_machine`], for a request that needs the guest. A machine that is asleep is resumed.
    ///
    /// # Errors
    /// As [`Self::node_of_machine`], or if the resume fails.
    pub async fn node_of_awake(&self, caller: &Caller, given: &str) -> Result<Option<NodeId>, OperationError> {
        self.waker.prepare(caller, given).await;
        match self.node_of_machine(caller, given).await {
            Err(OperationError::Cluster(ClusterError::Paused(id))) => {
                Box::pin(self.waker.wake(id)).await?;
                self.node_of_machine(caller, given).await
            }
            found => found,
        }
    }

    /// Like [`Self::node_of_awake`], for a request that another node has forwarded here. The machine is not searched for, unless
    /// it has fallen asleep meanwhile.
    ///
    /// # Errors
    /// As [`Self::node_of_awake`].
    pub async fn node_after_sleep(&self, caller: &Caller, given: &str) -> Result<Option<NodeId>, OperationError> {
        self.waker.prepare(caller, given).await;
        let is_here = self.local.service().machines().id_of(given, caller.tenant()).is_ok();

        if is_here || self.find_paused(caller, given).await?.is_none() {
            return Ok(None);
        }
        Box::pin(self.node_of_awake(caller, given)).await
    }

    /// Returns the way for connections to the ports of a machine that sleeps or reboots.
    pub(crate) fn detour(self: &Arc<Self>, id: MachineId) -> Detour {
        // The registry keeps the ports, and this service keeps the registry.
        let locator = Arc::downgrade(self);
        Box::new(move || {
            let locator = locator.upgrade();
            Box::pin(async move {
                let locator = locator.ok_or("the node is stopping")?;
                let node = locator.node_of_awake(&locator.local.caller(), &id.to_string()).await?;
                Ok(locator.agent(node.unwrap_or(locator.local.id()), id).await?)
            })
        })
    }

    /// Returns whether the machine with an ID, or the end of one, has a standby.
    #[must_use]
    pub fn has_standby(&self, caller: &Caller, given: &str) -> bool {
        let state = self.local.stale_state();
        let Ok(short) = ShortId::parse(given) else { return false };
        owned::matching(&state, caller, &short).any(|(id, _)| state.protections.contains_key(&id))
    }

    /// Returns the last handover of a machine, if that began a moment ago.
    fn last_handover(&self, given: &str) -> Option<Handover> {
        let state = self.local.member().ok()?.consensus.stale();
        let mut recent =
            state.histories.handovers.values().filter(|handover| state.time - handover.at < MOVE_TIMEOUT).peekable();
        let short = recent.peek().and_then(|_| ShortId::parse(given).ok())?;
        recent.filter(|handover| short.matches(handover.machine.as_uuid())).max_by_key(|handover| handover.at).copied()
    }

    /// Waits a while for a machine that is being moved. Returns whether it has been part of a move recently.
    pub(crate) async fn wait_for_move(&self, given: &str) -> bool {
        let Some(handover) = self.last_handover(given) else { return false };
        let waiting = async {
            if handover.from == self.local.id() {
                // The source holds the lock until the machine runs again or is gone.
                drop(self.local.lock_machine(handover.machine).await);
            }
            while self.last_handover(given).is_some_and(|of| matches!(of.stage, HandoverStage::Offered | HandoverStage::Taken))
            {
                tokio::time::sleep(MOVE_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(MOVE_WAIT_TIMEOUT, waiting).await.is_ok()
    }

    /// Waits a while for a move of this machine to another node, if one is in progress.
    pub(crate) async fn wait_for_departure(&self, id: MachineId) {
        let Some(handover) = self.last_handover(&id.to_string()) else { return };
        if handover.from == self.local.id() && handover.stage != HandoverStage::Settled {
            drop(tokio::time::timeout(MOVE_WAIT_TIMEOUT, self.local.lock_machine(id)).await);
        }
    }

    async fn search_machine(&self, caller: &Caller, given: &str) -> Result<Option<NodeId>, OperationError> {
        let Ok(member) = self.local.member() else {
            let is_unknown =
                matches!(self.local.service().machines().id_of(given, caller.tenant()), Err(NodeError::UnknownMachine { .. }));
            if is_unknown && let Some(id) = self.find_standalone(caller, given)? {
                return Err(self.local.paused_error(id).into());
            }
            return Ok(None);
        };
        let (looked_up, tenant) = (given.to_owned(), caller.tenant().cloned());
        let is_local = self.local.host().run_read_only(move |service| {
            Ok(!matches!(service.machines().id_of(&looked_up, tenant.as_ref()), Err(NodeError::UnknownMachine { .. })))
        });
        // If the lookup itself fails, the local handler reports the failure.
        if is_local.await.unwrap_or(true) {
            return Ok(None);
        }
        match self.locate_or_paused(member, caller, given).await? {
            Location::Node(node) => Ok(Some(node)),
            Location::Paused(id) => Err(self.local.paused_error(id).into()),
            Location::Nowhere => Ok(None),
        }
    }

    /// Looks for a machine on the other nodes and among the paused machines, which a silent node does not hide. Waits for a
    /// machine that is about to be recovered. If that then runs on this node, it is [`Location::Nowhere`].
    pub(crate) async fn locate_or_paused(
        &self,
        member: &Membership,
        caller: &Caller,
        given: &str,
    ) -> Result<Location, OperationError> {
        let began = Instant::now();
        let mut paused_since = None;

        loop {
            let location = self.locate_now(member, caller, given).await;
            let state = member.consensus.stale();
            let short = ShortId::parse(given).ok().filter(|short| short.last_digits().is_some());
            let protected =
                |short| owned::matching(&state, caller, &short).map(|(id, _)| id).find(|id| state.protections.contains_key(id));

            let is_unfound = matches!(
                location,
                Ok(Location::Nowhere | Location::Paused(_))
                    | Err(OperationError::Cluster(ClusterError::MachineUnreachable { .. }))
            );
            let Some(id) = short.filter(|_| is_unfound).and_then(protected) else { return location };

            let is_expected = match state.paused.get(&id) {
                Some(paused) if record_of(paused).is_ok_and(|record| record.is_recovered) => {
                    state.taker(paused).is_some() || paused_since.get_or_insert_with(Instant::now).elapsed() < RESUME_TIMEOUT
                }
                Some(_) => false,
                None => expects_takeover(member, &state, id),
            };
            if !is_expected || began.elapsed() >= TAKEOVER_TIMEOUT {
                return if state.is_orphaned(id) { Err(orphaned(&state, id)) } else { location };
            }

            tokio::time::sleep(TAKEOVER_POLL_INTERVAL).await;
            if self.local.machine(id).is_ok() {
                drop(tokio::time::timeout(TAKEOVER_TIMEOUT, self.local.lock_machine(id)).await);
                if self.local.machine(id).is_ok() {
                    return Ok(Location::Nowhere);
                }
            }
        }
    }

    async fn locate_now(&self, member: &Membership, caller: &Caller, given: &str) -> Result<Location, OperationError> {
        let short = ShortId::parse(given).ok().filter(|short| short.last_digits().is_some());
        let is_paused = |short: ShortId| paused_matching(&member.consensus.stale(), &short).next().is_some();
        let was_paused = short.is_some_and(is_paused);
        if was_paused && let Some(id) = self.find_paused(caller, given).await? {
            // It may already run on a node that has taken it.
            let state = member.consensus.stale();
            if member.consensus.leader().is_some() && state.paused.get(&id).is_some_and(|paused| state.taker(paused).is_none())
            {
                return Ok(Location::Paused(id));
            }
        }

        // A saved machine is in the log before its note is removed, so the notes are read first.
        let not_saved = self.check_not_saved(caller, given);
        let searched = member.others();
        let otherwise = match member.locate(given, caller).await {
            Ok(Some(node)) => return Ok(Location::Node(node)),
            Ok(None) => Ok(Location::Nowhere),
            Err(error @ (ClusterError::MachineUnreachable { .. } | ClusterError::MachineUnrecorded { .. })) => {
                Err(error.into())
            }
            Err(error) => return Err(error.into()),
        };
        if let Some(id) = self.find_paused(caller, given).await? {
            return Ok(Location::Paused(id));
        }

        // That read has updated the replica, which may have lacked a node that has just joined or returned. Or a resume
        // has finished between the search and the read.
        let has_new_node = member.others().iter().any(|node| !searched.contains(node));
        if (has_new_node || was_paused)
            && let Some(node) = member.locate(given, caller).await?
        {
            return Ok(Location::Node(node));
        }

        not_saved.and(otherwise)
    }

    /// Keeps a saved machine from being reported as unknown. It will run again, so a client must not take it for gone.
    ///
    /// # Errors
    /// Fails if a stop has saved the caller's machine on this node, and the log does not list it yet.
    pub fn check_not_saved(&self, caller: &Caller, given: &str) -> Result<(), OperationError> {
        let Ok(short) = ShortId::parse(given) else { return Ok(()) };
        let candidates = match short.full() {
            Some(id) => Vec::from_iter(SavedMachine::find_unrecorded(&self.local, MachineId::from_uuid(id))),
            None => SavedMachine::unrecorded(&self.local),
        };

        // A machine may have been resumed before its note could be removed.
        let is_running = |id: MachineId| self.local.machine(id).is_ok_and(|machine| machine.is_live());
        let is_meant =
            |record: &Record| short.matches(record.id.as_uuid()) && caller.sees(&record.tenant) && !is_running(record.id);
        let Some(record) = candidates.into_iter().map(|saved| saved.record).find(is_meant) else { return Ok(()) };

        let node = self.local.member()?.name().to_string();
        Err(ClusterError::MachineUnrecorded { given: record.id.to_string(), node }.into())
    }

    /// Returns the caller's machines that a stop has saved on this node, and that the log does not list yet.
    pub(crate) fn saved_here(&self, caller: &Caller) -> Vec<MachineId> {
        let saved = SavedMachine::unrecorded(&self.local).into_iter();
        saved.filter(|saved| !saved.is_paused && caller.sees(&saved.record.tenant)).map(|saved| saved.record.id).collect()
    }

    /// Has all nodes forget that a machine has ended on them, since their record would hide it after its restore. Returns whether
    /// one of them runs the machine.
    ///
    /// # Errors
    /// Fails if a node that is not lost does not respond.
    pub async fn forget_ended(&self, id: MachineId) -> Result<bool, OperationError> {
        let call = Call::of(&MachineRequest::ForgetEnded(id));
        let mut is_running = self.forget_ended_here(id).await.is_some();
        for (_, response) in self.local.member()?.call_others(&call, DESCRIBE_TIMEOUT).await {
            is_running |= !response?.is_empty();
        }
        Ok(is_running)
    }

    /// Waits for an operation on a machine, such as a rollback. Then forgets the machine if it has ended, or else describes it.
    pub(crate) async fn forget_ended_here(&self, id: MachineId) -> Option<Record> {
        let guard = self.local.lock_machine(id).await;
        self.local.service().machines().forget_ended(&guard);
        let saved = SavedMachine::find(self.local.store(), id).map(|saved| saved.record);
        self.local.service().machines().known(id).as_ref().map(Machine::record).or(saved)
    }

    /// Explains why no node has a caller's machine, if the log has its end.
    pub async fn loss_of(&self, caller: &Caller, given: &str) -> Option<OperationError> {
        let member = self.local.member().ok()?;
        let short = ShortId::parse(given).ok().filter(|short| short.last_digits().is_some())?;
        if self.local.service().machines().id_of(given, caller.tenant()).is_ok() {
            return None;
        }

        // A node that has just restarted may not have reported the loss yet.
        let mut state = member.consensus.stale();
        let (id, place) = owned::matching(&state, caller, &short).next().map(|(id, listed)| (id, listed.place))?;
        if let Place::On { node, .. } = place {
            Box::pin(self.owners.ask_to_report(node, id)).await;
            state = member.read_or_stale().await;
        }

        let listed = state.owned.get(&id)?;
        let (reason, mut detail) = owned::end_of(&state, listed)?;
        if reason != Reason::NodeLost {
            return Some(NodeError::Ended { id: given.to_owned(), reason, detail }.into());
        }

        if state.nodes.get(&listed.place.end()?.node).is_some_and(|node| node.life == Life::Up) {
            detail.push_str("; the node is up again, without the machine");
        }
        Some(ClusterError::MachineLost { given: given.to_owned(), cause: detail }.into())
    }

    /// Resolves an ID or ID suffix among the caller's machines on this node.
    ///
    /// # Errors
    /// Fails if it matches none of them, or several.
    pub fn machine_of(&self, caller: &Caller, given: &str) -> Result<MachineId, OperationError> {
        Ok(self.local.service().machines().id_of(given, caller.tenant())?)
    }

    /// Locks a machine of this node. If it has been paused or moved during the wait, the error says so.
    pub(crate) async fn lock_here(&self, id: MachineId) -> Result<MachineGuard, OperationError> {
        let guard = self.local.lock_machine(id).await;
        let Err(unknown) = self.local.machine(id) else { return Ok(guard) };

        // The search waits for the lock.
        drop(guard);
        match Box::pin(self.node_of_machine(&self.local.caller(), &id.to_string())).await? {
            Some(node) => Err(HistoryError::MovedAway { id, node }.into()),
            None if self.local.machine(id).is_ok() => Err(HistoryError::Contended(id).into()),
            None => Err(unknown.into()),
        }
    }

    /// Resolves an ID or ID suffix among the caller's paused machines.
    ///
    /// # Errors
    /// Fails if it matches none of them, or several, or a machine that is saved but not recorded yet.
    pub async fn paused_id_of(&self, caller: &Caller, given: &str) -> Result<MachineId, OperationError> {
        if let Some(id) = self.find_paused(caller, given).await? {
            return Ok(id);
        }

        let node = match self.search_machine(caller, given).await {
            // Its node has recorded it meanwhile.
            Err(OperationError::Cluster(ClusterError::Paused(id) | ClusterError::PausedAtStop(id))) => return Ok(id),
            found => found?,
        };

        let Some(ended) = Box::pin(self.end_of(caller, given, node)).await? else {
            let message = format!("machine {given} is running, not paused");
            return Err(OperationError::new(ErrorCode::UnknownMachine, message, "`farfork ls --paused` lists paused machines"));
        };
        let message = format!("machine {given} has ended: {} ({})", ended.reason, ended.detail);
        Err(match ended.reason.parse() {
            Ok(reason) => NodeError::Ended { id: given.to_owned(), reason, detail: ended.detail }.into(),
            Err(_) => OperationError::new(ErrorCode::Ended, message, "fork a new machine"),
        })
    }

    /// Returns the end of a machine on another node, or else on this one. Returns `None` while the machine runs.
    async fn end_of(&self, caller: &Caller, given: &str, node: Option<NodeId>) -> Result<Option<EndedBecause>, OperationError> {
        if let Some(node) = node {
            let call = peers::machine(given).by(caller);
            return Ok(self.local.member()?.call(node, &call, DESCRIBE_TIMEOUT).await?.machine.ended);
        }
        if let Some(loss) = self.loss_of(caller, given).await {
            return Err(loss);
        }

        let known = self.local.service().machines().known(self.machine_of(caller, given)?);
        Ok(known.and_then(|machine| node::view::machine(&machine, None, |_| None).ended))
    }

    /// Like [`Self::find_paused`], outside a cluster.
    fn find_standalone(&self, caller: &Caller, given: &str) -> Result<Option<MachineId>, OperationError> {
        let Ok(short) = ShortId::parse(given) else { return Ok(None) };
        let mut found = standalone::list(&self.local);
        found.retain(|saved| short.matches(saved.record.id.as_uuid()) && caller.sees(&saved.record.tenant));

        if found.len() > 1 {
            return Err(ClusterError::AmbiguousMachine { given: given.to_owned(), count: found.len() }.into());
        }
        Ok(found.first().map(|saved| saved.record.id))
    }

    /// Finds a caller's paused machine by its ID or short ID. Without a quorum, uses the local replica.
    ///
    /// # Errors
    /// Fails if several machines match.
    pub(crate) async fn find_paused(&self, caller: &Caller, given: &str) -> Result<Option<MachineId>, OperationError> {
        let Ok(member) = self.local.member() else { return self.find_standalone(caller, given) };
        let Ok(short) = ShortId::parse(given) else { return Ok(None) };
        let state = member.read().await.unwrap_or_else(|_| member.consensus.stale());
        let found = paused_matching(&state, &short).filter(|(_, paused)| caller.sees(&paused.image.tenant));
        let ids: Vec<MachineId> = found.map(|(id, _)| *id).take(8).collect();
        if ids.len() > 1 {
            let candidates = ids.iter().map(ToString::to_string).collect();
            return Err(NodeError::Ambiguous { given: given.to_owned(), candidates }.into());
        }
        Ok(ids.first().copied())
    }
}

/// Returns whether a machine that its owner does not confirm would soon be taken over by its standby.
fn expects_takeover(member: &Membership, state: &State, id: MachineId) -> bool {
    let is_up = |standby: NodeId| state.nodes.get(&standby).is_some_and(|node| node.life == Life::Up);
    member.consensus.leader().is_some() && state.standby_of(id).is_some_and(is_up)
}

fn orphaned(state: &State, id: MachineId) -> OperationError {
    let standby = state.standby_of(id).map(|standby| name_of(state, standby)).unwrap_or_default();
    ClusterError::MachineOrphaned { id, standby }.into()
}

/// Returns whether another node has responded to a lookup with the error of [`Locator::check_not_saved`].
fn reports_saved_machine(error: &OperationError) -> bool {
    matches!(error, OperationError::Elsewhere(_)) && error.api_code() == ErrorCode::Unreachable
}

fn paused_matching<'a>(state: &'a State, short: &'a ShortId) -> impl Iterator<Item = (&'a MachineId, &'a Arc<Paused>)> {
    let ids = short.full().map_or(Uuid::nil()..=Uuid::max(), |id| id..=id);
    let candidates = state.paused.range(MachineId::from_uuid(*ids.start())..=MachineId::from_uuid(*ids.end()));
    candidates.filter(|(id, _)| short.matches(id.as_uuid()))
}

pub(crate) fn runs(machine: &Machine) -> bool {
    machine.is_live() && !machine.purpose.is_task() && !machine.purpose.is_inspection()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiting_lookups_fail_only_if_the_node_responds_to_none() {
        let node = NodeId::from_uuid(uuid::Uuid::from_u128(1));
        for (failing, expected) in [(1, 99), (CONCURRENT_REQUESTS_MAX, 0)] {
            let lookups = Lookups::new();
            let lookup = |number| async move {
                // Responses arrive before timeouts.
                for _ in 0..if number < failing { 2 } else { 1 } {
                    tokio::task::yield_now().await;
                }
                if number < failing { Err(ClusterError::NoAnswer { node, detail: String::new() }.into()) } else { Ok(()) }
            };
            let results = futures_util::future::join_all((0..100).map(|number| lookups.run(node, lookup(number)))).await;
            assert_eq!(results.iter().flatten().count(), expected);
        }
    }
}
