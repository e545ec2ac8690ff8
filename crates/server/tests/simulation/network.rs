//! The network between hosts. It delays messages, loses them across a partition, and breaks streams.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use consensus::{Member, Peer, Transport, TransportError};
use control::state::Node;
use futures_util::future::BoxFuture;
use membership::forward::{Connector, Lane};
use node::peers::{PeerError, Peers, Serve, Stream};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex, split};
use tokio::time::{Instant, sleep};
use types::NodeId;

use crate::world::World;

/// The longest time that a message takes beyond a tick, in milliseconds.
const LATENCY_MS_MAX: u64 = 10;
/// Time after which a connection gives up on a silent peer.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
const BUFFER_LEN: usize = 16 << 10;
/// While the network is lossy, one of this many streams breaks before its request, and another before its response.
const BREAK_ODDS: usize = 16;

pub(crate) fn address(host: usize) -> SocketAddr {
    (Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + u32::try_from(host).unwrap()), 7117).into()
}

pub(crate) fn host_at(address: SocketAddr) -> usize {
    let SocketAddr::V4(address) = address else { unreachable!("hosts have IPv4 addresses") };
    (address.ip().to_bits() - Ipv4Addr::LOCALHOST.to_bits()) as usize
}

/// The network as one node sees it.
#[derive(Clone)]
pub(crate) struct Links {
    pub(crate) world: Arc<World>,
    pub(crate) host: usize,
    pub(crate) node: NodeId,
}

impl Links {
    fn is_voter(&self) -> bool {
        self.world.hosts.lock()[self.host].is_voter
    }

    /// Returns Raft's response, or `None` if a message is lost.
    async fn exchange(&self, to: Option<Member>, address: SocketAddr, request: Vec<u8>) -> Option<Vec<u8>> {
        let host = host_at(address);
        self.world.count(self.host, host, |messages| &mut messages.raft);
        self.world.pause(LATENCY_MS_MAX).await;
        // A message that was dropped instead would prolong the lag until its sender's timeout.
        while !self.world.hosts.lock()[host].receives_log {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        let peer = Peer { node: self.node, is_voter: self.is_voter(), name: None };
        let receiver = self.world.reach(self.host, host).filter(|other| to.is_none_or(|to| to.0 == other.node))?;
        if receiver.member.address != address {
            return None;
        }
        let consensus = receiver.member.consensus.clone();
        let answering = receiver.runtime.spawn(async move { consensus.answer(peer, &request).await });
        drop(receiver);
        let response = answering.await.ok()?;
        self.world.reach(host, self.host).map(|_| response)
    }

    /// Waits until a host can be reached. Returns `false` after the timeout of a connection.
    async fn until_reachable(&self, host: usize) -> bool {
        let deadline = Instant::now() + IDLE_TIMEOUT;
        self.world.pause(LATENCY_MS_MAX).await;
        while self.world.reach(self.host, host).is_none() {
            if Instant::now() > deadline {
                return false;
            }
            sleep(Duration::from_millis(100)).await;
        }
        true
    }

    /// Carries one direction of a stream. Returns when the stream breaks.
    async fn carry(&self, host: usize, is_response: bool, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
        let is_doomed = *self.world.is_lossy.lock() && self.world.below(BREAK_ODDS) == 0;
        let mut buffer = vec![0; BUFFER_LEN];
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            let delay = self.world.hosts.lock()[host].request_delay;
            if !delay.is_zero() {
                sleep(delay).await;
            }

            let is_unheard = is_response && self.world.hosts.lock()[host].unheard_by.contains(&self.host);
            if is_unheard {
                return sleep(IDLE_TIMEOUT).await;
            }
            if is_doomed || !self.until_reachable(host).await || to.write_all(&buffer[..len]).await.is_err() {
                return;
            }
        }
    }
}

impl Transport for Links {
    fn ask(
        &self,
        to: Option<Member>,
        address: &str,
        _lane: consensus::Lane,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let (links, address) = (self.clone(), address.to_owned());
        Box::pin(async move {
            let waiting = async {
                match links.exchange(to, address.parse().unwrap(), request).await {
                    Some(response) => response,
                    None => std::future::pending().await,
                }
            };
            let response = tokio::time::timeout(timeout, waiting).await;
            response.map_err(|_| TransportError::NoAnswer { address: address.clone(), detail: "timed out".to_owned() })
        })
    }
}

impl Connector for Links {
    fn connect(&self, node: NodeId, known: &Node, _lane: Lane) -> BoxFuture<'static, Result<Box<dyn Stream>, String>> {
        let (links, host) = (self.clone(), host_at(known.facts.address));
        Box::pin(async move {
            links.world.count(links.host, host, |messages| &mut messages.requests);
            links.until_reachable(host).await;
            let receiver = links.world.reach(links.host, host).filter(|other| other.node == node).ok_or("timed out")?;
            let (client, near) = duplex(BUFFER_LEN);
            let (far, server) = duplex(BUFFER_LEN);
            let role = if links.is_voter() { identity::Role::Voter } else { identity::Role::Learner };
            receiver.runtime.spawn(receiver.api.serve(links.node, role, Box::new(server)));
            tokio::spawn(async move {
                let (requests, to_client) = split(near);
                let (responses, to_server) = split(far);
                tokio::select! {
                    () = links.carry(host, false, requests, to_server) => {}
                    () = links.carry(host, true, responses, to_client) => {}
                }
            });
            Ok(Box::new(client) as Box<dyn Stream>)
        })
    }
}

/// The nodes outside the cluster, of which there are none.
pub(crate) struct NoOutsiders;

impl Peers for NoOutsiders {
    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, Result<Box<dyn Stream>, PeerError>> {
        unreachable!("a request to {address} has left the cluster")
    }
}
