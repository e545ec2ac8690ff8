//! Nodes certified by one CA, services other than pages, and join requests from untrusted nodes.

use std::assert_matches;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use identity::certificate::Fingerprint;
use identity::trust::NotTrusted;
use identity::{Authority, Certificate, Identity, Role, Trust};
use pages::client::NoResponse;
use pages::endpoint::{Limits, Tuning};
use pages::fakes::{MemoryImage, MemoryStore, OpenGate};
use pages::server::{Admits, Handler, RequestHandler, Server, Service, Setup};
use pages::{Client, LinkError, join};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use types::{Digest, Name, Tenant};

use crate::common::{TIMEOUT, identity};

const ALPN_ECHO: &[u8] = b"farfork-test-echo/1";

/// A service that responds with the calling peer's ID and name, and echoes the request.
struct Echo;

impl RequestHandler for Echo {
    fn answer(&self, shown: Certificate, request: Bytes) -> BoxFuture<'static, Bytes> {
        let peer = shown.peer();
        let text = format!("{} {} {}", peer.node, peer.name, String::from_utf8_lossy(&request));
        Box::pin(async move { text.into() })
    }
}

/// A node of a cluster.
struct Node {
    identity: Identity,
    trust: Trust,
    server: Server,
    client: Client,
}

impl Node {
    fn of(authority: &Authority, name: &str, images: impl IntoIterator<Item = MemoryImage>) -> Self {
        Self::with(certified(authority, &identity(), name, Role::Voter), authority, images)
    }

    fn with(identity: Identity, authority: &Authority, images: impl IntoIterator<Item = MemoryImage>) -> Self {
        Self::limited(identity, authority, images, Limits::default())
    }

    fn limited(
        identity: Identity,
        authority: &Authority,
        images: impl IntoIterator<Item = MemoryImage>,
        limits: Limits,
    ) -> Self {
        let trust = Trust::new();
        trust.join(authority.root().clone());
        let service = |alpn, admits| Service {
            alpn,
            handler: Handler::Ask { answers: Arc::new(Echo), request_bytes_max: 1 << 20, request_timeout: TIMEOUT },
            admits,
        };
        let server = Server::start(Setup {
            listen: "127.0.0.1:0".parse().unwrap(),
            identity: &identity,
            trust: trust.clone(),
            store: Arc::new(MemoryStore::new(OpenGate, images)),
            services: vec![service(ALPN_ECHO, Admits::Members), service(join::ALPN_JOIN, Admits::Strangers)],
            tuning: Tuning::default(),
            limits,
        });
        let client = Client::new(&identity, &trust, &Tuning::default()).unwrap();
        Self { server: server.unwrap(), identity, trust, client }
    }

    async fn echo(&self, other: &Self, text: &'static str) -> Result<Bytes, LinkError> {
        let way =
            self.client.way(&self.identity, ALPN_ECHO, other.server.address(), Some(other.identity.node()), true).unwrap();
        asked(way.ask(Bytes::from_static(text.as_bytes()), 1 << 20, TIMEOUT).await)
    }
}

fn certified(authority: &Authority, identity: &Identity, name: &str, role: Role) -> Identity {
    let pem = authority.issue(identity.certificate(), &Name::parse(name).unwrap(), role).unwrap();
    Identity::from_pem(pem.as_bytes(), identity.key_pem().as_bytes()).unwrap()
}

fn asked(outcome: Result<Bytes, NoResponse>) -> Result<Bytes, LinkError> {
    outcome.map_err(|(NoResponse::NotSent(error) | NoResponse::NoAnswer(error))| error)
}

#[track_caller]
fn not_trusted<T: std::fmt::Debug>(outcome: Result<T, LinkError>) -> NotTrusted {
    match outcome {
        Err(LinkError::NotTrusted { source, .. }) => source,
        other => panic!("expected a trust error: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_a_cluster_trust_one_another_until_one_is_revoked() {
    let authority = Authority::generate().unwrap();
    let image = MemoryImage::patterned(Tenant::default_tenant(), 8);
    let (one, two) = (Node::of(&authority, "one", [image.clone()]), Node::of(&authority, "two", []));
    let answer = two.echo(&one, "hello").await.unwrap();
    assert_eq!(answer, format!("{} two hello", two.identity.node()).as_bytes());
    let link = two.client.link(one.server.address(), Some(one.identity.node()));
    link.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.unwrap();
    // A trusted node outside the cluster can read pages, but cannot use other services.
    let friend = Node::with(identity(), &authority, []);
    one.trust.add(friend.identity.certificate(), [Tenant::default_tenant()]).unwrap();
    let pages = friend.client.link(one.server.address(), Some(one.identity.node()));
    pages.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.unwrap();
    not_trusted(friend.echo(&one, "hello").await);
    // Both a node of another cluster and a node without a cluster are rejected.
    let other = Authority::generate().unwrap();
    not_trusted(Node::of(&other, "two", []).echo(&one, "hello").await);
    not_trusted(Node::with(identity(), &authority, []).echo(&one, "hello").await);
    // A revoked node loses its connections and cannot reconnect; other nodes are still served.
    one.trust.set_revoked(BTreeSet::from([two.identity.node()]));
    let deadline = std::time::Instant::now() + TIMEOUT;
    while link.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.is_ok() {
        assert!(std::time::Instant::now() < deadline, "the revoked node is still served");
    }
    not_trusted(two.echo(&one, "hello").await);
    Node::of(&authority, "three", []).echo(&one, "hello").await.unwrap();
}

/// The reader still has a connection to the revoked node, and does not know that another node has taken over its address.
#[tokio::test(flavor = "multi_thread")]
async fn new_node_at_a_revoked_nodes_address_is_used_at_once() {
    let authority = Authority::generate().unwrap();
    let image = MemoryImage::patterned(Tenant::default_tenant(), 8);
    let [reader, first, second] = ["reader", "first", "second"].map(|name| Node::of(&authority, name, [image.clone()]));
    let (address, target) = proxy(first.server.address()).await;
    let link = reader.client.link(address, None);
    link.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.unwrap();
    target.send(second.server.address()).unwrap();
    reader.trust.set_revoked(BTreeSet::from([first.identity.node()]));
    link.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.unwrap();
}

/// Starts a UDP proxy that forwards to the address last sent on the returned channel.
async fn proxy(first: SocketAddr) -> (SocketAddr, watch::Sender<SocketAddr>) {
    let (target, at) = watch::channel(first);
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut datagram, mut reader) = ([0; 2048], None);
        while let Ok((bytes, from)) = socket.recv_from(&mut datagram).await {
            let node = *at.borrow();
            let to = if from == node { reader } else { Some(node) };
            // Drop datagrams from nodes that the proxy no longer forwards to.
            if reader.is_none_or(|reader| reader == from) {
                reader = Some(from);
            } else if from != node {
                continue;
            }
            if let Some(to) = to {
                socket.send_to(&datagram[..bytes], to).await.unwrap();
            }
        }
    });
    (address, target)
}

/// Certificates issued by the CA are rejected if they are expired or not yet valid.
#[tokio::test(flavor = "multi_thread")]
async fn certificate_validity_is_enforced_in_a_cluster() {
    let authority = Authority::generate().unwrap();
    let one = Node::of(&authority, "one", []);
    let (now, hour) = (SystemTime::now(), Duration::from_hours(1));
    for (from, to) in [(now - 3 * hour, now - 2 * hour), (now + hour, now + 2 * hour)] {
        let own = identity();
        let pem = authority.issue_valid(own.certificate(), &Name::parse("late").unwrap(), Role::Voter, from, to).unwrap();
        let late = Identity::from_pem(pem.as_bytes(), own.key_pem().as_bytes()).unwrap();
        not_trusted(Node::with(late, &authority, []).echo(&one, "hello").await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn untrusted_nodes_may_only_request_to_join() {
    let authority = Authority::generate().unwrap();
    let one = Node::of(&authority, "one", []);
    let stranger = identity();
    let (address, root) = (one.server.address(), authority.root().fingerprint());
    let ask = |root: Fingerprint| join::ask(&stranger, address, root, Bytes::from_static(b"let me in"), TIMEOUT);
    let answer = ask(root).await.unwrap();
    assert!(answer.starts_with(stranger.node().to_string().as_bytes()), "the server should identify the caller: {answer:?}");
    // The request is not sent to a node of a different cluster.
    let refused = not_trusted(ask(Fingerprint(Digest::of(b"another"))).await);
    assert_matches!(refused, NotTrusted::Handshake { .. });
    // The request is not sent to a learner, which cannot admit nodes.
    let learner = Node::with(certified(&authority, &identity(), "learner", Role::Learner), &authority, []);
    let token = Bytes::from_static(b"a secret");
    let refused = not_trusted(join::ask(&stranger, learner.server.address(), root, token, TIMEOUT).await);
    assert!(refused.to_string().contains("NoVoter"), "{refused:?}");
    // An untrusted node may only ask to join: the echo service and the page protocol reject it.
    let client = Client::new(&stranger, &one.trust, &Tuning::default()).unwrap();
    let way = client.way(&stranger, ALPN_ECHO, address, None, true).unwrap();
    not_trusted(asked(way.ask(Bytes::from_static(b"hello"), 1 << 20, TIMEOUT).await));
    not_trusted(client.link(address, None).open(&Tenant::default_tenant(), Digest::of(b"image"), TIMEOUT).await);
    // A revoked node is treated like any untrusted node.
    let two = Node::of(&authority, "two", []);
    one.trust.set_revoked(BTreeSet::from([two.identity.node()]));
    not_trusted(two.echo(&one, "hello").await);
    assert!(join::ask(&two.identity, address, root, Bytes::from_static(b"again"), TIMEOUT).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_connection_closes_and_raft_has_room_on_a_full_node() {
    let (authority, image) = (Authority::generate().unwrap(), MemoryImage::patterned(Tenant::default_tenant(), 8));
    let limits = Limits { connections: 1, ..Limits::default() };
    let full = Node::limited(certified(&authority, &identity(), "full", Role::Voter), &authority, [image.clone()], limits);
    let other = Node::of(&authority, "other", []);
    let tuning = Tuning { unused_timeout: Duration::from_millis(500), ..Tuning::default() };
    let client = Client::new(&other.identity, &other.trust, &tuning).unwrap();
    let (tenant, links) = (Tenant::default_tenant(), [(); 2].map(|()| client.link(full.server.address(), None)));
    links[0].open(&tenant, image.digest(), TIMEOUT).await.unwrap();
    other.echo(&full, "vote").await.unwrap();
    // The second link gets the only slot once the first has given it up.
    let deadline = std::time::Instant::now() + TIMEOUT;
    while links[1].open(&tenant, image.digest(), TIMEOUT).await.is_err() {
        assert!(std::time::Instant::now() < deadline, "the first connection is still open");
    }
    assert!(links[0].peer().is_none());
}
