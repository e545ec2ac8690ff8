//! openraft's network layer, on top of the [`Transport`] trait. Nodes implement it with QUIC, simulations in virtual time.

use std::sync::Arc;
use std::time::Duration;

use control::Timing;
use futures_util::future::BoxFuture;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::raft::{TransferLeaderRequest, TransferLeaderResponse};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{BasicNode, OptionalSend};
use thiserror::Error;

use super::addresses::Router;
use super::wire::{self, Candidacy, Request, Response, Snapshot};
use super::{Member, Types};

/// Timeout for another member to persist entries. openraft's own timeout is the heartbeat interval. That is too short for a
/// member with a slow disk, which would be sent the same entries endlessly.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for sending a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before retrying an unreachable member.
const BACKOFF: Duration = Duration::from_millis(250);

/// Transport for messages to other members.
pub trait Transport: Send + Sync + 'static {
    /// Sends a request and waits for the response. If `to` is set, the node at `address` must be that member; otherwise any
    /// member is accepted.
    fn ask(
        &self,
        to: Option<Member>,
        address: &str,
        lane: Lane,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>>;
}

/// Traffic class of a message. Messages in one lane are never queued behind messages in another lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Heartbeats and votes, which are small and urgent.
    Heartbeat,
    /// Entries, and requests to the leader.
    Log,
    /// Snapshots of the state.
    Snapshot,
}

/// Reason why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum TransportError {
    #[error("{address} cannot be reached: {detail}")]
    Unreachable { address: String, detail: String },
    /// No response was received, but the request may have been delivered.
    #[error("no response from {address}: {detail}")]
    NoAnswer { address: String, detail: String },
}

/// Creates a [`Connection`] to each member.
pub(super) struct Network {
    pub(super) carrier: Arc<Router>,
    pub(super) timing: Timing,
}

/// Client that sends messages of one [`Lane`] to one member.
pub(super) struct Connection {
    carrier: Arc<Router>,
    to: Member,
    address: String,
    lane: Lane,
    timing: Timing,
}

impl Network {
    fn connection(&self, to: Member, node: &BasicNode, lane: Lane) -> Connection {
        Connection { carrier: Arc::clone(&self.carrier), to, address: node.addr.clone(), lane, timing: self.timing }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, to: Member, node: &BasicNode) -> Connection {
        self.connection(to, node, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, to: Member, node: &BasicNode) -> Connection {
        self.connection(to, node, Lane::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, to: Member, node: &BasicNode) -> Connection {
        self.connection(to, node, Lane::Snapshot)
    }
}

impl Connection {
    async fn ask(&self, lane: Lane, request: &Request, timeout: Duration) -> Result<Response, RPCError<Types>> {
        let registered = self.carrier.registered(self.to);
        let answer = self
            .carrier
            .ask(Some(self.to), registered.as_ref().unwrap_or(&self.address), lane, wire::encode(request), timeout)
            .await;
        let bytes = answer.map_err(|error| match &error {
            TransportError::Unreachable { .. } => RPCError::Unreachable(Unreachable::new(&error)),
            TransportError::NoAnswer { .. } => RPCError::Network(NetworkError::new(&error)),
        })?;
        wire::decode(&bytes).map_err(|error| RPCError::Network(NetworkError::new(&error)))
    }
}

/// Returns the error for a response that does not match the request.
fn unexpected(response: &Response) -> NetworkError<Types> {
    NetworkError::from_string(match response {
        Response::Stopped(why) => format!("Raft has stopped on the other member: {why}"),
        Response::Forbidden => "permission denied by the other member".to_owned(),
        _ => "unexpected response type".to_owned(),
    })
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let previous = rpc.prev_log_id;
        let last = rpc.entries.last().map(|entry| entry.log_id).or(previous);

        match self.ask(self.lane, &Request::Append(rpc), self.timing.stretch(APPEND_TIMEOUT)).await? {
            Response::Append(appended) => appended
                .into_result(previous, last)
                .ok_or_else(|| NetworkError::from_string("the other member reports a conflict before the first entry").into()),
            response => Err(unexpected(&response).into()),
        }
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> Result<VoteResponse<Types>, RPCError<Types>> {
        match self.ask(Lane::Heartbeat, &Request::Vote(Candidacy::of(&rpc)), option.hard_ttl()).await? {
            Response::Vote(response) => Ok(response),
            response => Err(unexpected(&response).into()),
        }
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> Result<VoteResponse<Types>, RPCError<Types>> {
        match self.ask(Lane::Heartbeat, &Request::PreVote(Candidacy::of(&rpc)), option.hard_ttl()).await? {
            Response::Vote(response) => Ok(response),
            response => Err(unexpected(&response).into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, Vec<u8>>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let (last, membership) = (snapshot.meta.last_log_id, snapshot.meta.last_membership);
        let request = Request::Snapshot(Snapshot { vote, last, membership, state: snapshot.snapshot });
        let response = tokio::select! {
            closed = cancel => return Err(closed.into()),
            response = self.ask(Lane::Snapshot, &request, SNAPSHOT_TIMEOUT) => response?,
        };
        match response {
            Response::Snapshot(response) => Ok(response),
            response => Err(unexpected(&response).into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        match self.ask(Lane::Heartbeat, &Request::TransferLeader(request), option.hard_ttl()).await? {
            Response::TransferLeader(response) => Ok(response),
            response => Err(unexpected(&response).into()),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}
