//! Raft messages and API requests over QUIC, on the node's single port, each with its own ALPN. Raft has three connections to
//! each member: for heartbeats and votes, for the log, and for snapshots.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensus::consensus::Peer;
use consensus::wire::MESSAGE_BYTES_MAX;
use consensus::{Consensus, Lane, Member, Transport, TransportError};
use control::state::Node;
use futures_util::future::BoxFuture;
use identity::trust::NotTrusted;
use identity::{Certificate, Identity, Role, Trust};
use node::peers::Stream;
use pages::client::{NoResponse, ServiceLink};
use pages::endpoint::{StartError, Tuning};
use pages::server::RequestHandler;
use pages::{Client, LinkError};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use types::NodeId;

use crate::{forward, raft_runtime};

/// ALPN protocol ID of the connections that carry Raft messages between members.
pub const ALPN_RAFT: &[u8] = b"farfork-raft/1";
/// Timeout for opening a stream to another node.
const STREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of cached connections. There are several to each member.
const CONNECTIONS_MAX: usize = 4096;
/// Maximum number of connections to one node for long requests.
const LONG_CONNECTIONS_MAX: usize = 8;
/// Number of long requests on a connection from which the next one is used. Eight stalled uploads would block a connection.
const LONG_REQUESTS_PER_CONNECTION: usize = 4;

/// Carries Raft's messages over QUIC, with a socket of its own.
pub(crate) struct Quic {
    runtime: Handle,
    client: Client,
    identity: Arc<Identity>,
    connections: Mutex<HashMap<ConnectionKey, ServiceLink>>,
    refused: Arc<Refused>,
}

/// Addresses of members that cannot be reached because of clock skew or a protocol version mismatch. The failure is logged once
/// per member, and again only after the member has been reached in between.
#[derive(Default)]
struct Refused(Mutex<HashSet<SocketAddr>>);

impl Refused {
    fn record<T>(&self, address: SocketAddr, result: &Result<T, NoResponse>) {
        let mut known = self.0.lock();
        match result {
            Ok(_) => drop(known.remove(&address)),
            Err(NoResponse::NotSent(error) | NoResponse::NoAnswer(error)) => {
                let why: &dyn std::fmt::Display = match error {
                    LinkError::NotTrusted { source: source @ NotTrusted::Dates { .. }, .. } => source,
                    LinkError::OtherProtocol { .. } => error,
                    _ => return,
                };
                if known.insert(address) {
                    tracing::error!(%address, error = %why, remedy = error.remedy(), "cannot communicate with another member");
                }
            }
        }
    }
}

/// Key of a cached connection: the address, the node expected at that address, and the kind of Raft traffic (lane).
type ConnectionKey = (SocketAddr, Option<NodeId>, Lane);

impl Quic {
    pub(crate) fn new(runtime: &Handle, identity: Arc<Identity>, trust: &Trust) -> Result<Self, StartError> {
        let _entered = runtime.enter();
        let client = Client::new(&identity, trust, &Tuning::default())?;
        Ok(Self { runtime: runtime.clone(), client, identity, connections: Mutex::default(), refused: Arc::default() })
    }

    fn way(&self, address: SocketAddr, to: Option<NodeId>, lane: Lane) -> Result<ServiceLink, String> {
        let mut connections = self.connections.lock();
        if connections.len() >= CONNECTIONS_MAX {
            connections.clear();
        }
        if let Some(way) = connections.get(&(address, to, lane)) {
            return Ok(way.clone());
        }
        let way = self.client.way(&self.identity, ALPN_RAFT, address, to, true).map_err(|error| error.to_string())?;
        connections.insert((address, to, lane), way.clone());
        Ok(way)
    }
}

impl Transport for Quic {
    fn ask(
        &self,
        to: Option<Member>,
        address: &str,
        lane: Lane,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let (text, refused) = (address.to_owned(), Arc::clone(&self.refused));
        let runtime = self.runtime.clone();
        let way = address.parse::<SocketAddr>().map_err(|error| error.to_string());
        let way = way.and_then(|address| Ok((address, self.way(address, to.map(|member| member.0), lane)?)));
        Box::pin(async move {
            let (socket, way) = way.map_err(|detail| TransportError::Unreachable { address: text.clone(), detail })?;
            let result = raft_runtime::within(&runtime, way.ask(Bytes::from(request), MESSAGE_BYTES_MAX, timeout)).await;
            refused.record(socket, &result);
            result.map(Vec::from).map_err(|error| {
                let (address, detail) = (text, error.to_string());
                match error {
                    NoResponse::NotSent(_) => TransportError::Unreachable { address, detail },
                    NoResponse::NoAnswer(_) => TransportError::NoAnswer { address, detail },
                }
            })
        })
    }
}

/// Opens streams for API requests over QUIC.
pub(crate) struct QuicConnector {
    client: Client,
    identity: Arc<Identity>,
    /// The links to each node: first that for short requests, then those for long ones.
    connections: Mutex<HashMap<NodeId, (Process, Vec<ServiceLink>)>>,
}

/// A node's address and incarnation. A restarted node gets a new connection, because one to a killed process appears healthy
/// for seconds, and a request that was sent on it cannot be retried.
type Process = (SocketAddr, u64);

impl QuicConnector {
    pub(crate) fn new(client: Client, identity: Arc<Identity>) -> Self {
        Self { client, identity, connections: Mutex::default() }
    }

    fn connection(&self, node: NodeId, process: Process, lane: forward::Lane) -> Result<ServiceLink, String> {
        let mut connections = self.connections.lock();
        if connections.len() >= CONNECTIONS_MAX {
            connections.clear();
        }
        let (known, links) = connections.entry(node).or_insert((process, Vec::new()));
        if std::mem::replace(known, process) != process {
            links.clear();
        }
        let index = match lane {
            forward::Lane::Short => 0,
            forward::Lane::Long => {
                let streams = |index: &usize| links.get(*index).map_or(0, ServiceLink::open_streams);
                let least = (1..=LONG_CONNECTIONS_MAX).min_by_key(|index| streams(index) / LONG_REQUESTS_PER_CONNECTION);
                least.expect("the range is not empty")
            }
        };
        while links.len() <= index {
            let link = self.client.way(&self.identity, forward::ALPN_API, process.0, Some(node), false);
            links.push(link.map_err(|error| error.to_string())?);
        }
        Ok(links[index].clone())
    }
}

impl forward::Connector for QuicConnector {
    fn connect(&self, node: NodeId, known: &Node, lane: forward::Lane) -> BoxFuture<'static, Result<Box<dyn Stream>, String>> {
        let link = self.connection(node, (known.facts.address, known.incarnation), lane);
        Box::pin(async move {
            let stream = link?.stream(STREAM_TIMEOUT).await.map_err(|error| error.to_string())?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }
}

/// Serves Raft messages from other members.
pub(crate) struct RaftHandler(pub(crate) Consensus);

impl RequestHandler for RaftHandler {
    fn answer(&self, presented: Certificate, request: Bytes) -> BoxFuture<'static, Bytes> {
        let consensus = self.0.clone();
        let peer = presented.peer();
        let peer = Peer { node: peer.node, is_voter: peer.role == Role::Voter, name: Some(peer.name.clone()) };
        Box::pin(async move { consensus.answer(peer, &request).await.into() })
    }
}
