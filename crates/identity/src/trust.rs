//! Which nodes this one talks to. Certificates are accepted by exact match, each with the tenants that its node may read. In a
//! cluster, those signed by its authority are accepted too, except for revoked nodes.
//!
//! Any other certificate is refused. An accepted certificate is not enough: the peer must prove that it has the key, and the
//! dates must hold. Sessions are never resumed, since that would skip these checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::RwLock;
use rustls::pki_types::CertificateDer;
use thiserror::Error;
use tokio::sync::watch;
use types::{NodeId, Tenant};

use crate::authority::Root;
use crate::certificate::{Certificate, CertificateError, Fingerprint, Peer};
use crate::clock;
use crate::verify::{Check, Verifier};

/// The most peers that a node trusts.
pub const PEERS_MAX: usize = 4096;

/// Which certificates are accepted. Clones share one list; changes take effect at once, and a peer that is removed loses its
/// connections soon after.
#[derive(Clone, Debug, Default)]
pub struct Trust {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    peers: RwLock<BTreeMap<NodeId, Trusted>>,
    cluster: RwLock<Option<Cluster>>,
    changes: watch::Sender<()>,
}

/// The cluster that this node belongs to.
#[derive(Debug)]
struct Cluster {
    root: Root,
    revoked: BTreeSet<NodeId>,
    /// Certificates that were found to be signed by its authority.
    vouched: BTreeSet<Fingerprint>,
}

/// A peer whose certificate is in the list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trusted {
    /// What its certificate says.
    pub peer: Peer,
    /// The tenants whose images it may read.
    pub tenants: BTreeSet<Tenant>,
}

impl Trust {
    /// An empty list: no node is trusted.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Accepts a certificate from now on. If it is in the list already, these tenants replace those that it had.
    ///
    /// # Errors
    /// [`TrustError`] if another certificate of that node is in the list, or the list is full.
    pub fn add(&self, certificate: &Certificate, tenants: impl IntoIterator<Item = Tenant>) -> Result<(), TrustError> {
        let trusted = Trusted { peer: certificate.peer().clone(), tenants: tenants.into_iter().collect() };
        let node = trusted.peer.node;
        {
            let mut peers = self.inner.peers.write();
            match peers.get(&node) {
                Some(known) if known.peer.fingerprint != trusted.peer.fingerprint => {
                    return Err(TrustError::NodeHasAnother { node, known: known.peer.fingerprint });
                }
                None if peers.len() >= PEERS_MAX => return Err(TrustError::Full),
                _ => peers.insert(node, trusted),
            };
        }
        self.inner.changes.send_replace(());
        Ok(())
    }

    /// Removes a node from the list, and returns whether it was there. Its connections are closed.
    pub fn remove(&self, node: NodeId) -> bool {
        let removed = self.inner.peers.write().remove(&node);
        self.inner.changes.send_replace(());
        removed.is_some()
    }

    /// The list, by node.
    #[must_use]
    pub fn peers(&self) -> Vec<Trusted> {
        self.inner.peers.read().values().cloned().collect()
    }

    /// Trusts the nodes of this authority's cluster from now on.
    pub fn join(&self, root: Root) {
        let cluster = Cluster { root, revoked: BTreeSet::new(), vouched: BTreeSet::new() };
        *self.inner.cluster.write() = Some(cluster);
    }

    /// Sets which nodes of the cluster are revoked. Their connections are closed.
    pub fn set_revoked(&self, revoked: BTreeSet<NodeId>) {
        if let Some(cluster) = &mut *self.inner.cluster.write() {
            cluster.revoked = revoked;
        }
        self.inner.changes.send_replace(());
    }

    /// Whether the cluster's authority has signed this peer's certificate, as a connection to this node has shown.
    #[must_use]
    pub fn is_of_cluster(&self, peer: &Peer) -> bool {
        let cluster = self.inner.cluster.read();
        let has_vouched =
            |cluster: &Cluster| cluster.vouched.contains(&peer.fingerprint) && !cluster.revoked.contains(&peer.node);
        cluster.as_ref().is_some_and(has_vouched)
    }

    fn is_revoked(&self, node: NodeId) -> bool {
        let cluster = self.inner.cluster.read();
        cluster.as_ref().is_some_and(|cluster| cluster.revoked.contains(&node))
    }

    /// Checks a certificate that a peer has shown.
    fn look_at(&self, certificate: &Certificate, now: SystemTime) -> Result<(), NotTrusted> {
        let peer = certificate.peer();
        if let Some(cluster) = &mut *self.inner.cluster.write() {
            if cluster.revoked.contains(&peer.node) {
                return Err(NotTrusted::Revoked { node: peer.node });
            }
            if cluster.root.vouches_for(certificate, now).is_ok() {
                if cluster.vouched.len() >= PEERS_MAX {
                    // Connected peers show theirs again when they next connect.
                    cluster.vouched.clear();
                }
                cluster.vouched.insert(peer.fingerprint);
            }
        }
        self.check(peer, now)
    }

    /// Checks that this peer's certificate is in the list or signed by the cluster's authority, and that its dates hold.
    ///
    /// # Errors
    /// [`NotTrusted`] says why not.
    pub fn check(&self, peer: &Peer, now: SystemTime) -> Result<(), NotTrusted> {
        if self.is_revoked(peer.node) {
            return Err(NotTrusted::Revoked { node: peer.node });
        }
        let peers = self.inner.peers.read();
        let is_listed = peers.get(&peer.node).is_some_and(|known| known.peer.fingerprint == peer.fingerprint);
        if !is_listed && !self.is_of_cluster(peer) {
            return Err(NotTrusted::Unknown { node: peer.node, fingerprint: peer.fingerprint });
        }
        peer.check_dates(now)
    }

    /// Whether this peer may read a tenant's images. Nodes of the same cluster may read those of all tenants.
    #[must_use]
    pub fn may_read(&self, peer: &Peer, tenant: &Tenant) -> bool {
        let peers = self.inner.peers.read();
        let known = peers.get(&peer.node).filter(|known| known.peer.fingerprint == peer.fingerprint);
        known.is_some_and(|known| known.tenants.contains(tenant)) || self.is_of_cluster(peer)
    }

    /// Returns when this peer is no longer trusted.
    pub async fn until_withdrawn(&self, peer: &Peer) -> NotTrusted {
        let mut changes = self.inner.changes.subscribe();
        loop {
            let now = clock::wall();
            if let Err(refusal) = self.check(peer, now) {
                return refusal;
            }
            let left = peer.not_after.duration_since(now).unwrap_or_default();
            // The sender lives in `self`, so `changed` returns only for a change. Timers have a maximum.
            let left = left.min(Duration::from_hours(24));
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(left) => {}
            }
        }
    }
}

impl Peer {
    /// Checks that its certificate is valid at this time.
    ///
    /// # Errors
    /// [`NotTrusted`] says why not.
    pub fn check_dates(&self, now: SystemTime) -> Result<(), NotTrusted> {
        if now < self.not_before {
            return Err(NotTrusted::NotYetValid { node: self.node });
        }
        if now >= self.not_after {
            return Err(NotTrusted::Expired { node: self.node });
        }
        Ok(())
    }
}

/// Accepts the certificates that [`Trust`] accepts, for servers and for clients.
#[derive(Debug)]
pub struct Pinned {
    trust: Trust,
    /// Whether clients that are not trusted may connect, to ask to join. What they may do is checked again when their request
    /// is known.
    admits_strangers: bool,
}

impl Pinned {
    /// The verifier for a TLS configuration. `admits_strangers`: for a server that also takes requests of untrusted nodes.
    pub fn verifier(trust: Trust, admits_strangers: bool) -> Arc<Verifier<Self>> {
        Verifier::new(Self { trust, admits_strangers })
    }
}

impl Check for Pinned {
    fn check(&self, shown: &CertificateDer<'_>, _beside: &[CertificateDer<'_>], now: SystemTime) -> Result<(), rustls::Error> {
        let certificate = Certificate::from_der(shown).map_err(NotTrusted::from)?;
        match self.trust.look_at(&certificate, now) {
            Err(NotTrusted::Unknown { .. } | NotTrusted::Revoked { .. }) if self.admits_strangers => Ok(()),
            looked => Ok(looked?),
        }
    }
}

/// Why a peer is not trusted.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum NotTrusted {
    #[error("node {node} with certificate {fingerprint} is not trusted here")]
    Unknown { node: NodeId, fingerprint: Fingerprint },
    #[error("node {node} was revoked")]
    Revoked { node: NodeId },
    #[error("the certificate of node {node} is not valid yet")]
    NotYetValid { node: NodeId },
    #[error("the certificate of node {node} has expired")]
    Expired { node: NodeId },
    #[error("a certificate's dates do not hold by the clock of {by}")]
    Dates { by: &'static str },
    #[error("node {node} has no vote, and lets nobody in")]
    NoVoter { node: NodeId },
    #[error("node {node} is not of the cluster whose authority is {expected}")]
    OtherCluster { node: NodeId, expected: Fingerprint },
    #[error("node {expected} was expected there, and node {actual} answered")]
    OtherNode { expected: NodeId, actual: NodeId },
    #[error("its certificate cannot be read")]
    Unreadable(#[from] CertificateError),
    #[error("the handshake was refused: {why}")]
    Handshake { why: String },
}

impl NotTrusted {
    /// What to do about it, in one line.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Unknown { .. } | Self::Unreadable(_) | Self::Handshake { .. } => {
                "trust must be mutual: give each node what `farfork trust show` prints on the other, by `farfork trust add`"
            }
            Self::Revoked { .. } => "let it join anew, with an empty data directory and a new token",
            Self::NoVoter { .. } => "make another token on a voter, and look who is at the address of the last one",
            Self::OtherCluster { .. } => "take a token of the cluster that this address belongs to, or correct the address",
            Self::NotYetValid { .. } => "set the clocks of both nodes",
            Self::Dates { .. } => "set the clocks of both hosts; where they are right, a certificate has run out",
            Self::Expired { .. } => "make a new certificate on that node, and trust it here",
            Self::OtherNode { .. } => "correct the address, or trust the node that is there now",
        }
    }
}

impl From<NotTrusted> for rustls::Error {
    fn from(refusal: NotTrusted) -> Self {
        use rustls::CertificateError as Tls;
        // The kinds with a TLS alert of their own keep it: the alert is all that the other side gets to see.
        let error = match refusal {
            NotTrusted::Expired { .. } => Tls::Expired,
            NotTrusted::NotYetValid { .. } => Tls::NotValidYet,
            NotTrusted::Unreadable(_) => Tls::BadEncoding,
            other => Tls::Other(rustls::OtherError(Arc::new(other))),
        };
        Self::InvalidCertificate(error)
    }
}

/// Why a certificate was not added.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum TrustError {
    #[error("node {node} is trusted with another certificate, {known}")]
    NodeHasAnother { node: NodeId, known: Fingerprint },
    #[error("{PEERS_MAX} peers are trusted, which is the most")]
    Full,
}

impl TrustError {
    /// What to do about it, in one line.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NodeHasAnother { .. } => "find out why it has a new one; then `farfork trust rm` the node and add it again",
            Self::Full => "remove peers that are gone with `farfork trust rm`",
        }
    }
}
