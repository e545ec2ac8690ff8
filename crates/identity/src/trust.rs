//! The peers that this node trusts. Each peer's certificate is pinned, together with the tenants whose images the peer may
//! read. In a cluster, certificates signed by the cluster's CA are accepted too, unless the node is revoked.
//!
//! All other certificates are rejected. The peer must also prove possession of the key, and the certificate must be within its
//! validity period. TLS sessions are never resumed, since that would skip these checks.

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

/// Maximum number of trusted peers.
pub const PEERS_MAX: usize = 4096;

/// The trust store. Clones share one list. Changes take effect immediately, and connections to a removed peer close soon after.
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
    /// Certificates already verified as signed by the cluster's CA, in the order of their expiry.
    verified: BTreeSet<(SystemTime, Fingerprint)>,
}

/// A peer with a pinned certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trusted {
    /// Node details from the certificate.
    pub peer: Peer,
    /// The tenants whose images the peer may read.
    pub tenants: BTreeSet<Tenant>,
}

impl Trust {
    /// An empty list: no node is trusted.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Pins a certificate. If it is already pinned, replaces its tenants.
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

    /// Returns the peers with pinned certificates, ordered by node ID.
    #[must_use]
    pub fn peers(&self) -> Vec<Trusted> {
        self.inner.peers.read().values().cloned().collect()
    }

    /// Starts trusting the nodes whose certificates this CA has signed.
    pub fn join(&self, root: Root) {
        let cluster = Cluster { root, revoked: BTreeSet::new(), verified: BTreeSet::new() };
        *self.inner.cluster.write() = Some(cluster);
    }

    /// Sets which nodes of the cluster are revoked. Their connections are closed.
    pub fn set_revoked(&self, revoked: BTreeSet<NodeId>) {
        if let Some(cluster) = &mut *self.inner.cluster.write() {
            cluster.revoked = revoked;
        }
        self.inner.changes.send_replace(());
    }

    /// Returns whether a handshake has verified that the cluster's CA signed this peer's certificate, and the peer is not
    /// revoked.
    #[must_use]
    pub fn is_cluster_member(&self, peer: &Peer) -> bool {
        let cluster = self.inner.cluster.read();
        let is_verified = |cluster: &Cluster| {
            cluster.verified.contains(&(peer.not_after, peer.fingerprint)) && !cluster.revoked.contains(&peer.node)
        };
        cluster.as_ref().is_some_and(is_verified)
    }

    fn is_revoked(&self, node: NodeId) -> bool {
        let cluster = self.inner.cluster.read();
        cluster.as_ref().is_some_and(|cluster| cluster.revoked.contains(&node))
    }

    /// Checks a certificate presented by a peer.
    fn check_certificate(&self, certificate: &Certificate, now: SystemTime) -> Result<(), NotTrusted> {
        let peer = certificate.peer();
        if let Some(cluster) = &mut *self.inner.cluster.write() {
            if cluster.revoked.contains(&peer.node) {
                return Err(NotTrusted::Revoked { node: peer.node });
            }
            if cluster.root.verify_issued(certificate, now).is_ok() {
                // Open connections depend on their entries, so only expired ones may go.
                cluster.verified.insert((peer.not_after, peer.fingerprint));
                while cluster.verified.len() > PEERS_MAX && cluster.verified.first().is_some_and(|(expiry, _)| *expiry < now) {
                    cluster.verified.pop_first();
                }
            }
        }
        self.check(peer, now)
    }

    /// Checks that the peer's certificate is pinned or signed by the cluster's CA, and is within its validity period.
    ///
    /// # Errors
    /// [`NotTrusted`] if the peer is revoked or unknown, or its certificate is expired or not yet valid.
    pub fn check(&self, peer: &Peer, now: SystemTime) -> Result<(), NotTrusted> {
        if self.is_revoked(peer.node) {
            return Err(NotTrusted::Revoked { node: peer.node });
        }
        let peers = self.inner.peers.read();
        let is_listed = peers.get(&peer.node).is_some_and(|known| known.peer.fingerprint == peer.fingerprint);
        if !is_listed && !self.is_cluster_member(peer) {
            return Err(NotTrusted::Unknown { node: peer.node, fingerprint: peer.fingerprint });
        }
        peer.check_dates(now)
    }

    /// Whether this peer may read a tenant's images. Nodes of the same cluster may read those of all tenants.
    #[must_use]
    pub fn may_read(&self, peer: &Peer, tenant: &Tenant) -> bool {
        let peers = self.inner.peers.read();
        let known = peers.get(&peer.node).filter(|known| known.peer.fingerprint == peer.fingerprint);
        known.is_some_and(|known| known.tenants.contains(tenant)) || self.is_cluster_member(peer)
    }

    /// Waits until this peer is no longer trusted, and returns the reason.
    pub async fn until_withdrawn(&self, peer: &Peer) -> NotTrusted {
        let mut changes = self.inner.changes.subscribe();
        loop {
            let now = clock::wall();
            if let Err(refusal) = self.check(peer, now) {
                return refusal;
            }
            let left = peer.not_after.duration_since(now).unwrap_or_default();
            // The sender lives in `self`, so `changed` never fails. The sleep is capped because timers have a maximum duration.
            let left = left.min(Duration::from_hours(24));
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(left) => {}
            }
        }
    }
}

impl Peer {
    /// Checks that the peer's certificate is valid at `now`.
    ///
    /// # Errors
    /// [`NotTrusted`] if the certificate is expired or not yet valid.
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
    /// Whether untrusted clients may connect, so that they can request to join. Each request is authorized separately.
    allows_untrusted: bool,
}

impl Pinned {
    /// Returns a verifier for a TLS configuration. Set `allows_untrusted` on a server that also serves untrusted nodes.
    pub fn verifier(trust: Trust, allows_untrusted: bool) -> Arc<Verifier<Self>> {
        Verifier::new(Self { trust, allows_untrusted })
    }
}

impl Check for Pinned {
    fn check(&self, shown: &CertificateDer<'_>, _beside: &[CertificateDer<'_>], now: SystemTime) -> Result<(), rustls::Error> {
        let certificate = Certificate::from_der(shown).map_err(NotTrusted::from)?;
        match self.trust.check_certificate(&certificate, now) {
            Err(NotTrusted::Unknown { .. } | NotTrusted::Revoked { .. }) if self.allows_untrusted => Ok(()),
            checked => Ok(checked?),
        }
    }
}

/// Reason why a peer is not trusted.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum NotTrusted {
    #[error("node {node} with certificate {fingerprint} is not trusted here")]
    Unknown { node: NodeId, fingerprint: Fingerprint },
    #[error("node {node} was revoked")]
    Revoked { node: NodeId },
    #[error("the certificate of node {node} is not yet valid")]
    NotYetValid { node: NodeId },
    #[error("the certificate of node {node} has expired")]
    Expired { node: NodeId },
    #[error("a certificate is expired or not yet valid according to the clock of {by}")]
    Dates { by: &'static str },
    #[error("node {node} is not a voter and cannot admit nodes")]
    NoVoter { node: NodeId },
    #[error("node {node} does not belong to the cluster with certificate authority {expected}")]
    OtherCluster { node: NodeId, expected: Fingerprint },
    #[error("expected node {expected} at this address, but reached node {actual}")]
    OtherNode { expected: NodeId, actual: NodeId },
    #[error("the peer's certificate is invalid")]
    Unreadable(#[from] CertificateError),
    #[error("the TLS handshake was refused: {why}")]
    Handshake { why: String },
}

impl NotTrusted {
    /// Returns a one-line suggested fix.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Unknown { .. } | Self::Unreadable(_) | Self::Handshake { .. } => {
                "trust must be mutual: on each node, run `farfork trust add` with the output of `farfork trust show` from the other"
            }
            Self::Revoked { .. } => "join the node again with a new token, and a new data directory with its old store/",
            Self::NoVoter { .. } => "create a new token on a voter, and check which node is at the old token's address",
            Self::OtherCluster { .. } => "use a token from the cluster at this address, or correct the address",
            Self::NotYetValid { .. } => "synchronize the clocks of both nodes",
            Self::Dates { .. } => "synchronize the clocks of both hosts; if they are correct, a certificate has expired",
            Self::Expired { .. } => "generate a new certificate on that node, and trust it here",
            Self::OtherNode { .. } => "correct the address, or trust the node that is there now",
        }
    }
}

impl From<NotTrusted> for rustls::Error {
    fn from(refusal: NotTrusted) -> Self {
        use rustls::CertificateError as Tls;
        // Use a specific TLS alert where one exists: the peer sees only the alert.
        let error = match refusal {
            NotTrusted::Expired { .. } => Tls::Expired,
            NotTrusted::NotYetValid { .. } => Tls::NotValidYet,
            NotTrusted::Unreadable(_) => Tls::BadEncoding,
            other => Tls::Other(rustls::OtherError(Arc::new(other))),
        };
        Self::InvalidCertificate(error)
    }
}

/// Error pinning a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum TrustError {
    #[error("node {node} is already trusted with a different certificate, {known}")]
    NodeHasAnother { node: NodeId, known: Fingerprint },
    #[error("the limit of {PEERS_MAX} trusted peers is reached")]
    Full,
}

impl TrustError {
    /// Returns a one-line suggested fix.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NodeHasAnother { .. } => {
                "find out why the certificate changed; then remove the node with `farfork trust rm` and add it again"
            }
            Self::Full => "remove unused peers with `farfork trust rm`",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, Identity, Role};

    #[test]
    fn connected_member_stays_trusted_while_thousands_of_others_come_and_go() {
        let authority = Authority::generate().unwrap();
        let trust = Trust::new();
        trust.join(authority.root().clone());
        let connect = |number: usize| {
            let identity = Identity::generate(NodeId::from_uuid(uuid::Uuid::from_u128(number as u128)), Role::Learner).unwrap();
            let issued = authority.issue(identity.certificate(), &types::Name::parse("a").unwrap(), Role::Learner).unwrap();
            let certificate = Certificate::from_pem(issued.as_bytes()).unwrap();
            trust.check_certificate(&certificate, clock::wall()).unwrap();
            certificate
        };
        let first = connect(0);
        (1..=PEERS_MAX).map(connect).for_each(drop);
        assert!(trust.may_read(first.peer(), &Tenant::default()));
    }
}
