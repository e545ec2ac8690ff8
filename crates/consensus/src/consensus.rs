//! This node's Raft member, through which the node commits commands and reads the state. Both kinds of request are forwarded to
//! the current leader.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use control::command::{Command, CommandResponse, Entry, Key};
use control::place::{Load, Loads};
use control::state::format::{NEWEST, UPGRADE_ALL_NODES};
use control::state::{Life, NodeFacts, Resources};
use control::{State, Tick, Timing};
use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use openraft::raft::ReadPolicy;
use openraft::raft::VoteRequest;
use openraft::type_config::alias::SnapshotOf;
use openraft::{BasicNode, Config, Raft, SnapshotPolicy};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};
use types::{Guard, NodeId};
use uuid::Uuid;

use super::addresses::Router;
use super::keys::KeyTracker;
use super::leading::Leading;
use super::network::{Lane, Network, Transport, TransportError};
use super::wire::{self, Appended, Candidacy, Registration, Request, Response, Snapshot};
use super::{Changes, Disk, Log, Member, StateMachine, Types};

/// Maximum time that the leader spends on a request from another member.
pub const LEADER_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of one attempt to reach the leader. Kept short, because an unresponsive leader may already have been replaced.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between attempts to find the leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// Election timeout. A follower without heartbeats waits for the upper bound (the leader's lease), then for a random time in
/// this range, so it starts an election after 1.8 to 2.4 s.
const ELECTION_TIMEOUT: std::ops::Range<Duration> = Duration::from_millis(600)..Duration::from_millis(1200);
/// Number of log entries between snapshots. As many entries before a snapshot are kept for lagging followers.
const ENTRIES_PER_SNAPSHOT: u64 = 5000;
const KEPT_BEFORE_SNAPSHOT: u64 = 1000;
const SNAPSHOT_TIMEOUT_MS: u64 = 60_000;
/// Timeout for removing idempotency keys. It outlasts an election.
const FORGET_TIMEOUT: Duration = Duration::from_secs(10);

/// Handle to this node's Raft member. Clones share the member.
#[derive(Clone)]
pub struct Consensus {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) me: Member,
    pub(super) raft: Raft<Types, StateMachine>,
    pub(super) machine: StateMachine,
    carrier: Arc<Router>,
    clock: Clock,
    runtime: Handle,
    pub(super) timing: Timing,
    pub(super) leading: Mutex<Option<Leading>>,
    /// Addresses to contact while this member knows no leader.
    seeds: Mutex<Vec<String>>,
    /// State of the search for a leader that cannot reach this member. It outlasts a request, which may have only one attempt.
    search: Mutex<Search>,
    keys: Mutex<KeyTracker>,
}

/// The idempotency key of one request and its retries. Once it is dropped, the cluster may forget the response.
pub struct RequestKey {
    key: Key,
    consensus: Consensus,
}

impl RequestKey {
    /// Returns the key's value, which must not be proposed after the key is dropped.
    #[must_use]
    pub fn id(&self) -> Uuid {
        self.key.0
    }
}

impl Drop for RequestKey {
    fn drop(&mut self) {
        let batch = self.consensus.inner.keys.lock().close(self.key);
        if let Some(keys) = batch {
            self.consensus.runtime().spawn(self.consensus.clone().forget_keys(keys));
        }
    }
}

/// A member with a new address gets no message from the leader until it has registered, so its own Raft may name an old leader.
#[derive(Default)]
struct Search {
    /// The leader that Raft named when the search began. The search ends when that changes, or sends a message.
    known: Option<(Member, String)>,
    /// The member to ask instead. A seed has no ID.
    next: Option<(Option<Member>, String)>,
    attempts: usize,
    /// The time of the last message from a leader.
    heard: Option<Instant>,
}

impl Search {
    fn is_in_contact(&self, timing: Timing) -> bool {
        self.known.is_some() && self.heard.is_some_and(|at| at.elapsed() < timing.stretch(ELECTION_TIMEOUT.start))
    }
}

/// The sender of a request, as authenticated by the transport.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The sender's node ID.
    pub node: NodeId,
    /// Whether the sender's certificate allows it to vote.
    pub is_voter: bool,
    /// The node name in the sender's certificate. The sender may register only under this name. `None` if the sender is this
    /// node.
    pub name: Option<String>,
}

impl Peer {
    fn may_propose(&self, command: &Command) -> bool {
        let is_own_name = |facts: &NodeFacts| self.name.as_ref().is_none_or(|name| name == facts.name.as_str());
        command.may_be_proposed_by(self.node, self.is_voter)
            && !matches!(command, Command::Register { facts, .. } if !is_own_name(facts))
    }
}

/// Error from committing a command or reading the state. After some errors the command may still have been committed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum ConsensusError {
    #[error("no quorum: a majority of the voters was not reached within {timeout:?}; nothing was changed")]
    NoQuorum { timeout: Duration },
    #[error("timed out after {timeout:?} with an unknown outcome: the request may have been committed, or may still be")]
    Unknown { timeout: Duration },
    #[error("permission denied for this node: {what}")]
    Forbidden { what: String },
    #[error("Raft has stopped on this node: {why}")]
    Stopped { why: String },
}

impl ConsensusError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NoQuorum { .. } => {
                "retry; if this persists, check that the voters are running and can reach each other (farfork node ls --stale)"
            }
            Self::Unknown { .. } => "retry with the same key, so that the request is not applied twice",
            Self::Forbidden { .. } => "send the request to a node that is a voter",
            Self::Stopped { .. } => "check the node's log output, free space on its disk, and restart it",
        }
    }
}

/// This member's view of cluster time: the last time in the log, plus the local time that has passed since.
#[derive(Default)]
struct Clock(Mutex<Option<(Tick, Instant)>>);

impl Clock {
    fn now(&self, logged: Tick) -> Tick {
        let mut last = self.0.lock();
        let here = last.map_or(logged, |(tick, at)| tick + at.elapsed());
        // Resynchronize with the log's time only when that is ahead of the local estimate. This way the clock never goes back,
        // and fractions of a millisecond are not lost.
        if last.is_none() || logged > here {
            *last = Some((logged, Instant::now()));
        }
        here.max(logged)
    }
}

impl Consensus {
    /// Starts this member from its state on disk. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// [`ConsensusError::Stopped`] if the log or the snapshot cannot be loaded.
    ///
    /// # Panics
    /// Never: the configuration consists of constants, all scaled by `timing`.
    pub fn start(
        node: NodeId,
        disk: Disk,
        carrier: Arc<dyn Transport>,
        timing: Timing,
    ) -> BoxFuture<'static, Result<Self, ConsensusError>> {
        // Boxed, so that Raft is compiled in this crate and not in each caller's.
        Box::pin(Self::open(node, disk, carrier, timing))
    }

    async fn open(node: NodeId, disk: Disk, carrier: Arc<dyn Transport>, timing: Timing) -> Result<Self, ConsensusError> {
        let ms = |usual| u64::try_from(timing.stretch(usual).as_millis()).expect("the timeout fits in u64 milliseconds");
        let config = Config {
            cluster_name: "farfork".to_owned(),
            heartbeat_interval: ms(HEARTBEAT_INTERVAL),
            election_timeout_min: ms(ELECTION_TIMEOUT.start),
            election_timeout_max: ms(ELECTION_TIMEOUT.end),
            install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_PER_SNAPSHOT),
            max_in_snapshot_log_to_keep: KEPT_BEFORE_SNAPSHOT,
            enable_pre_vote: Some(true),
            // Make a restarted leader win a new election. Followers may learn of a commit before the leader has persisted its
            // commit index, so a leader that resumed its old term could serve reads older than those of its followers. The
            // first entry of a new term comes after all earlier commits, which prevents stale reads.
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        let config = Arc::new(config.validate().expect("the scaled Raft timeouts are valid"));
        let stopped = |error: &dyn std::fmt::Display| ConsensusError::Stopped { why: error.to_string() };
        let machine = StateMachine::open(disk.clone()).map_err(|error| stopped(&error))?;
        let carrier = Router::new(carrier, machine.clone());
        let (me, network) = (Member(node), Network { carrier: Arc::clone(&carrier), timing });
        let raft = Raft::new(me, config, network, Log::on(disk), machine.clone()).await.map_err(|error| stopped(&error))?;
        let (clock, leading, seeds) = (Clock::default(), Mutex::default(), Mutex::default());
        let inner = Arc::new(Inner {
            me,
            raft,
            machine,
            carrier,
            clock,
            runtime: Handle::current(),
            timing,
            leading,
            seeds,
            search: Mutex::default(),
            keys: Mutex::default(),
        });
        tokio::spawn(super::leading::run(Arc::downgrade(&inner)));
        Ok(Self { inner })
    }

    /// Bootstraps a cluster with this node as its only member, reachable at `address`. Does nothing if it is already a member.
    ///
    /// # Errors
    /// [`ConsensusError::Stopped`] if Raft has failed on this node.
    pub async fn begin(&self, address: &str) -> Result<(), ConsensusError> {
        let members = [(self.inner.me, BasicNode::new(address))];
        match self.inner.raft.initialize(std::collections::BTreeMap::from(members)).await {
            // An API error means that the node is already a member.
            Ok(()) | Err(RaftError::APIError(_)) => Ok(()),
            Err(RaftError::Fatal(error)) => Err(ConsensusError::Stopped { why: error.to_string() }),
        }
    }

    /// Returns the runtime in which this member was started, and on which its tasks run.
    #[must_use]
    pub fn runtime(&self) -> &Handle {
        &self.inner.runtime
    }

    /// Sets the seed addresses, through which this node joined the cluster. They are contacted while no leader is known.
    pub fn seed(&self, addresses: Vec<String>) {
        *self.inner.seeds.lock() = addresses;
    }

    /// Records where a member was found. That address replaces the one in the log until a request to it fails.
    pub fn add_address(&self, node: NodeId, address: SocketAddr) {
        self.inner.carrier.add(node, address);
    }

    /// If this node leads, makes a voter that is not stopping the leader, so that no request has to wait for an election timeout.
    pub async fn transfer_leadership(&self) {
        let Inner { me, raft, timing, .. } = &*self.inner;
        let state = self.stale();
        let stays = |id: &NodeId| state.nodes.get(id).is_some_and(|node| node.life == Life::Up && !node.is_stopping());
        if self.leader() == Some(me.0)
            && let Some(successor) = self.voters().into_iter().find(|id| *id != me.0 && stays(id))
            && raft.trigger().transfer_leader(Member(successor)).await.is_ok()
            && let Err(error) =
                raft.wait(Some(timing.stretch(ATTEMPT_TIMEOUT))).current_leader(Member(successor), "transfer").await
        {
            tracing::debug!(%error, "cannot transfer the leadership");
        }
    }

    /// Generates an idempotency key. The cluster keeps the response under any other key for a day.
    #[must_use]
    pub fn new_key(&self) -> RequestKey {
        let key = Key(Uuid::now_v7());
        self.inner.keys.lock().open(key);
        RequestKey { key, consensus: self.clone() }
    }

    async fn forget_keys(self, keys: Vec<Key>) {
        let timeout = self.inner.timing.stretch(FORGET_TIMEOUT);
        if let Err(error) = self.propose(None, Command::ForgetKeys(keys), timeout).await {
            tracing::debug!(%error, "cannot remove idempotency keys; they will expire");
        }
    }

    /// Commits a command and returns its result. The request is retried until there is a response, so a command that is not
    /// idempotent must have an idempotency key.
    ///
    /// # Errors
    /// Fails without a quorum, on a timeout, or if this node may not propose the command. A refusal is returned as `Ok`.
    pub fn propose(
        &self,
        key: Option<Key>,
        command: Command,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<CommandResponse, ConsensusError>> {
        Box::pin(async move {
            match self.inner.send_to_leader(&Request::Propose { key, command }, timeout).await? {
                Response::EntryResult(answer) => Ok(answer),
                _ => Err(ConsensusError::Unknown { timeout }),
            }
        })
    }

    /// Performs a linearizable read: the returned state includes everything that was committed before this call.
    ///
    /// # Errors
    /// Fails if no quorum is reached in time, or if Raft has stopped on this node.
    pub fn read(&self, timeout: Duration) -> BoxFuture<'_, Result<Arc<State>, ConsensusError>> {
        Box::pin(async move {
            if !Guard::ReadIndex.stands() {
                return Ok(self.stale());
            }
            let deadline = Instant::now() + timeout;
            let no_quorum = ConsensusError::NoQuorum { timeout };
            let Response::ReadAt(index) =
                self.inner.send_to_leader(&Request::Read, timeout).await.map_err(|error| match error {
                    // A read changes nothing, so its outcome is never unknown.
                    ConsensusError::Unknown { .. } => no_quorum.clone(),
                    other => other,
                })?
            else {
                return Err(no_quorum);
            };
            let wait = self.inner.raft.wait(Some(deadline - Instant::now()));
            wait.applied_index_at_least(index, "linearizable read").await.map_err(|_| no_quorum)?;
            Ok(self.stale())
        })
    }

    /// Returns the local replica of the state, which may be stale.
    #[must_use]
    pub fn stale(&self) -> Arc<State> {
        self.inner.machine.state()
    }

    /// Sends a heartbeat to the leader, and returns the node's registration status.
    ///
    /// # Errors
    /// Fails if the leader does not respond in time.
    pub async fn alive(&self, incarnation: u64, load: Load, timeout: Duration) -> Result<Registration, ConsensusError> {
        match self.inner.send_to_leader(&Request::AliveWith { incarnation, load }, timeout).await? {
            Response::Heard(standing) => Ok(standing),
            _ => Err(ConsensusError::NoQuorum { timeout }),
        }
    }

    /// Returns the loads that the nodes have reported to the leader, or none if the leader does not respond in time.
    pub async fn loads(&self, timeout: Duration) -> Loads {
        match self.inner.send_to_leader(&Request::Loads, timeout).await {
            Ok(Response::Loads(loads)) => loads,
            _ => Loads::new(),
        }
    }

    /// Tells the leader how much capacity this node needs for its running and waiting machines, so that new tasks leave it free.
    /// The demand expires unless it is repeated.
    pub async fn demand(&self, resources: Resources, timeout: Duration) {
        if let Err(error) = self.inner.send_to_leader(&Request::Demand(resources), timeout).await {
            tracing::debug!(%error, "cannot tell the leader that machines wait for capacity");
        }
    }

    /// Returns the leader, as far as this member knows.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.inner.leader().map(|(member, _)| member.0)
    }

    /// Returns whether this member follows a leader, and has just had a message from it. Sends nothing.
    #[must_use]
    pub fn hears_leader(&self) -> bool {
        self.inner.search.lock().is_in_contact(self.inner.timing)
    }

    /// Returns the voters of the last committed membership. During joint consensus, only those in both configurations.
    #[must_use]
    pub fn voters(&self) -> Vec<NodeId> {
        let metrics = self.inner.raft.metrics();
        let agreed = std::sync::Arc::clone(&metrics.borrow_watched().committed_membership_config);
        let configs = agreed.membership().get_joint_config();
        let counts_in_all = |member: &Member| configs.iter().all(|config| config.contains(member));
        agreed.membership().voter_ids().filter(counts_in_all).map(|member| member.0).collect()
    }

    /// Returns all members: voters, and learners, which receive the log but do not vote.
    #[must_use]
    pub fn members(&self) -> Vec<NodeId> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().nodes().map(|(member, _)| member.0).collect()
    }

    /// Returns the fatal error that stopped Raft on this node, if any.
    #[must_use]
    pub fn stopped(&self) -> Option<String> {
        self.inner.stopped()
    }

    /// Returns the local replica of the state, and the index of the last entry applied to it.
    #[must_use]
    pub fn stale_and_index(&self) -> (Arc<State>, Option<u64>) {
        self.inner.machine.state_and_index()
    }

    /// Subscribes to changes of the state and of the leader. Call this before reading the state.
    #[must_use]
    pub fn changes(&self) -> Changes {
        Changes::new(self.inner.raft.metrics())
    }

    /// Handles an encoded request from another member, and returns the encoded response.
    pub fn answer<'a>(&'a self, peer: Peer, request: &'a [u8]) -> BoxFuture<'a, Vec<u8>> {
        Box::pin(async move {
            let response = match wire::decode::<Request>(request) {
                Ok(request) => self.inner.answer(peer, request).await,
                Err(error) => {
                    tracing::warn!(node = %peer.node, %error, "cannot decode a Raft message");
                    Response::Forbidden
                }
            };
            wire::encode(&response)
        })
    }

    /// Shuts this member down.
    pub async fn stop(&self) {
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::error!(%error, "Raft did not shut down cleanly");
        }
    }
}

impl Inner {
    /// Returns this member's estimate of the cluster time (see [`Clock`]).
    pub(super) fn now(&self) -> Tick {
        self.clock.now(self.machine.state().time)
    }

    pub(super) fn leader(&self) -> Option<(Member, String)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        let node = metrics.membership_config.membership().get_node(&leader)?;
        Some((leader, node.addr.clone()))
    }

    /// Sends a request to the leader, retrying and following leader changes until there is a response or the timeout passes.
    fn send_to_leader<'a>(
        &'a self,
        request: &'a Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Response, ConsensusError>> {
        Box::pin(self.retry_until_answered(request, timeout))
    }

    async fn retry_until_answered(&self, request: &Request, timeout: Duration) -> Result<Response, ConsensusError> {
        if let Some(why) = self.stopped() {
            return Err(ConsensusError::Stopped { why });
        }
        let deadline = Instant::now() + timeout;
        let key = if let Request::Propose { key, .. } = request { *key } else { None };
        let mut may_be_committed = false;
        loop {
            if let Some(key) = key {
                self.keys.lock().begin_attempt(key);
            }

            let left = deadline.saturating_duration_since(Instant::now());
            let target = self.presumed_leader();
            let response = match &target {
                Some((Some(leader), _)) if *leader == self.me => {
                    // This node may have become a voter since the first attempt.
                    let is_voter = self.raft.voter_ids().any(|voter| voter == self.me);
                    let own = Peer { node: self.me.0, is_voter, name: None };
                    Ok(self.handle_as_leader(own, request.clone(), left).await)
                }
                Some((member, address)) => self.ask(*member, address, request, left).await,
                None => Ok(Response::NotLeader(None)),
            };

            if let Some(key) = key {
                match &response {
                    Ok(Response::EntryResult(_)) => self.keys.lock().end_attempt(key, true),
                    Ok(Response::NotLeader(_)) | Err(TransportError::Unreachable { .. }) => {
                        self.keys.lock().end_attempt(key, false)
                    }
                    _ => {}
                }
            }

            match &response {
                Ok(Response::NotLeader(Some((leader, address)))) => {
                    self.search.lock().next = Some((Some(*leader), address.clone()))
                }
                Ok(Response::NotLeader(None) | Response::NoQuorum | Response::Stopped(_)) | Err(_) => {
                    self.try_other_member(target.as_ref())
                }
                Ok(_) => {}
            }
            match response {
                Ok(Response::NotLeader(_)) => {}
                Ok(Response::NoQuorum) | Err(TransportError::NoAnswer { .. }) => may_be_committed = true,
                Err(TransportError::Unreachable { .. }) => {}
                Ok(Response::Forbidden) => return Err(ConsensusError::Forbidden { what: describe_forbidden(request) }),
                // Fatal only if this member has stopped. If another member has, keep looking for the leader.
                Ok(Response::Stopped(why)) if self.stopped().is_some() => return Err(ConsensusError::Stopped { why }),
                // It may have stopped after it has replicated the entry.
                Ok(Response::Stopped(_)) => may_be_committed = true,
                Ok(response) => return Ok(response),
            }
            let next = Instant::now() + RETRY_INTERVAL;
            if next >= deadline {
                return Err(if may_be_committed {
                    ConsensusError::Unknown { timeout }
                } else {
                    ConsensusError::NoQuorum { timeout }
                });
            }
            tokio::time::sleep_until(next).await;
        }
    }

    fn stopped(&self) -> Option<String> {
        self.raft.metrics().borrow_watched().running_state.as_ref().err().map(ToString::to_string)
    }

    fn presumed_leader(&self) -> Option<(Option<Member>, String)> {
        let known = self.leader();
        let mut search = self.search.lock();
        let is_leader = known.as_ref().is_some_and(|(leader, _)| *leader == self.me);
        if search.known != known || is_leader || search.is_in_contact(self.timing) {
            search.known.clone_from(&known);
            search.next = None;
        }
        search.next.clone().or_else(|| known.map(|(leader, address)| (Some(leader), address)))
    }

    /// Directs the next attempt to another voter, unless a concurrent request has done so.
    fn try_other_member(&self, failed: Option<&(Option<Member>, String)>) {
        if self.presumed_leader().as_ref() != failed {
            return;
        }
        let mut others: Vec<_> =
            self.carrier.discovered().into_iter().map(|(member, address)| (Some(member), address)).collect();
        if others.is_empty() {
            others.extend(self.seeds.lock().iter().map(|address| (None, address.clone())));
        }
        let mut search = self.search.lock();
        search.attempts += 1;
        // Each round includes the leader that Raft names.
        let count = others.len() + usize::from(search.known.is_some());
        search.next = others.get(search.attempts % count.max(1)).cloned();
    }

    async fn ask(
        &self,
        to: Option<Member>,
        address: &str,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, TransportError> {
        let timeout = timeout.min(self.timing.stretch(ATTEMPT_TIMEOUT));
        let bytes = self.carrier.ask(to, address, Lane::Log, wire::encode(request), timeout).await?;
        let detail =
            |error: wire::MessageError| TransportError::NoAnswer { address: address.to_owned(), detail: error.to_string() };
        wire::decode(&bytes).map_err(detail)
    }

    async fn answer(&self, peer: Peer, request: Request) -> Response {
        // Accept a Raft protocol message only from a voter, and only if the member ID in the message is the sender's own.
        if let Some(voter) = request.voter()
            && (!peer.is_voter || voter.0 != peer.node)
        {
            tracing::warn!(node = %peer.node, "rejected a Raft message from a non-voter, or one sent in another member's name");
            return Response::Forbidden;
        }
        if self.is_fenced(peer.node) {
            return Response::Forbidden;
        }
        let stopped = |error: &dyn std::fmt::Display| Response::Stopped(error.to_string());
        match request {
            Request::Append(request) => {
                self.search.lock().heard = Some(Instant::now());
                let appended = self.raft.append_entries(request).await.map(Appended::of);
                appended.map_or_else(|error| stopped(&error), Response::Append)
            }
            Request::Vote(request) => {
                self.raft.vote(self.vote_request(&request)).await.map_or_else(|error| stopped(&error), Response::Vote)
            }
            Request::PreVote(request) => {
                self.raft.pre_vote(self.vote_request(&request)).await.map_or_else(|error| stopped(&error), Response::Vote)
            }
            Request::Snapshot(Snapshot { vote, last, membership, state }) => {
                let meta =
                    openraft::type_config::alias::SnapshotMetaOf::<Types> { last_log_id: last, last_membership: membership };
                let snapshot = SnapshotOf::<Types, Vec<u8>> { meta, snapshot: state };
                let installed = self.raft.install_full_snapshot(vote, snapshot).await;
                installed.map_or_else(|error| stopped(&error), Response::Snapshot)
            }
            Request::TransferLeader(request) => {
                let answer = self.raft.handle_transfer_leader(request).await;
                answer.map_or_else(|error| stopped(&error), Response::TransferLeader)
            }
            request => self.handle_as_leader(peer, request, self.timing.stretch(LEADER_REQUEST_TIMEOUT)).await,
        }
    }

    /// Returns whether a node belongs to the cluster from which this one was recovered. Its log and its terms must not count.
    fn is_fenced(&self, node: NodeId) -> bool {
        let state = self.machine.state();
        state.recovered_by.is_some()
            && state.revoked.contains(&node)
            && self.raft.metrics().borrow_watched().membership_config.membership().get_node(&Member(node)).is_none()
    }

    /// Returns whether the peer meets this command's registration requirement. Voter-only commands are accepted only from
    /// registered nodes, because an administrator could not remove an unregistered node from the cluster.
    fn is_registered_for(&self, peer: &Peer, command: &Command) -> bool {
        let is_unrestricted = command.may_be_proposed_by(peer.node, false);
        is_unrestricted || peer.node == self.me.0 || self.machine.state().nodes.contains_key(&peer.node)
    }

    /// Handles the requests that only the leader can serve.
    async fn handle_as_leader(&self, peer: Peer, request: Request, timeout: Duration) -> Response {
        let deadline = Instant::now() + timeout;
        match request {
            Request::Propose { command, .. } if !(peer.may_propose(&command) && self.is_registered_for(&peer, &command)) => {
                tracing::warn!(node = %peer.node, %command, "rejected a proposal: permission denied");
                Response::Forbidden
            }
            // The node retries at each heartbeat, and may be unable to decode a refusal. So nothing goes into the log.
            Request::Propose { command: Command::Register { facts, .. }, .. } if facts.log_format() != NEWEST => {
                tracing::warn!(
                    node = %facts.name,
                    remedy = UPGRADE_ALL_NODES,
                    "refused to register a node with log format {}; the cluster has format {NEWEST}",
                    facts.log_format()
                );
                Response::Forbidden
            }
            Request::Propose { key, command } => self.write(key, command, deadline).await,
            Request::Read => {
                let policy = ReadPolicy::ReadIndex;
                match timeout_at(deadline, self.raft.get_read_log_id(policy)).await {
                    Ok(Ok((read, _))) => Response::ReadAt(Some(read.index())),
                    Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)))) => {
                        Response::NotLeader(self.leader())
                    }
                    Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => Response::NoQuorum,
                    Ok(Err(RaftError::Fatal(error))) => Response::Stopped(error.to_string()),
                }
            }
            Request::Alive { incarnation } => self.hear(&peer, incarnation, None),
            Request::AliveWith { incarnation, load } => self.hear(&peer, incarnation, Some(load)),
            Request::Loads => self.as_leader(|leading| Response::Loads(leading.loads())),
            Request::Demand(resources) => {
                let now = self.now();
                self.as_leader(|leading| {
                    leading.set_demand(peer.node, resources, now);
                    Response::Noted
                })
            }
            _ => Response::Forbidden,
        }
    }

    fn vote_request(&self, candidacy: &Candidacy) -> VoteRequest<Types> {
        candidacy.to_request(self.raft.metrics().borrow_watched().vote)
    }

    fn hear(&self, peer: &Peer, incarnation: u64, load: Option<Load>) -> Response {
        let now = self.now();
        self.as_leader(|leading| Response::Heard(leading.hear(peer, (incarnation, load), &self.machine.state(), now)))
    }

    fn as_leader(&self, respond: impl FnOnce(&mut Leading) -> Response) -> Response {
        let response = self.leading.lock().as_mut().map(respond);
        response.unwrap_or_else(|| Response::NotLeader(self.leader().filter(|(leader, _)| *leader != self.me)))
    }

    /// Commits an entry, as the leader.
    pub(super) async fn write(&self, key: Option<Key>, command: Command, deadline: Instant) -> Response {
        let entry = Entry { at: self.now(), key, command };
        match timeout_at(deadline, self.raft.client_write(entry)).await {
            Ok(Ok(written)) => written.data.0.map_or(Response::NoQuorum, Response::EntryResult),
            // The entry may or may not have been committed.
            Ok(Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)))) | Err(_) => Response::NoQuorum,
            Ok(Err(RaftError::APIError(_))) => Response::NotLeader(self.leader().filter(|(leader, _)| *leader != self.me)),
            Ok(Err(RaftError::Fatal(error))) => Response::Stopped(error.to_string()),
        }
    }
}

fn describe_forbidden(request: &Request) -> String {
    match request {
        Request::Propose { command, .. } => format!("it may not make the change \"{command}\""),
        Request::Read => "it may not read the cluster's state".to_owned(),
        _ => "it may not send this Raft message".to_owned(),
    }
}
