//! A node's identity: its private key and a certificate with its ID and role.
//!
//! Standalone nodes use self-signed certificates, which peers pin. Cluster nodes have certificates issued by the cluster's
//! [CA](crate::authority). See [`crate::trust`]. The node's ID and role are in a subject alternative name,
//! `farfork://node/<uuid>?role=learner`, and its display name is the common name. Other fields are ignored.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::RwLock;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    SanType,
};
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::CertificateDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use thiserror::Error;
use types::{Digest, NodeId};
use uuid::Uuid;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::clock;
use crate::pem::{self, PemError};

/// Maximum size of a DER certificate in bytes. A node certificate takes about 400.
pub const CERTIFICATE_SIZE_MAX: usize = 4 << 10;
/// Maximum size of a PEM certificate or key file in bytes.
pub const PEM_SIZE_MAX: usize = 16 << 10;
/// Validity period of a self-signed (development) certificate.
pub const VALIDITY: Duration = Duration::from_hours(365 * 24);

/// Certificates are backdated by this much to tolerate clock skew.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_hours(1);
/// Maximum length of the certificate chain that a node presents.
const CHAIN_MAX: usize = 2;
/// Maximum number of characters read from a certificate's common name.
const NAME_MAX: usize = 64;
const SCHEME: &str = "farfork://node/";

/// A node's role in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// A voting member, counted in the quorum.
    Voter,
    /// A non-voting member that replicates the log.
    Learner,
}

/// BLAKE3 digest of a DER certificate, used to identify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
pub struct Fingerprint(pub Digest);

/// Node details from a certificate. They are authenticated only if they come from a completed TLS handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Node ID.
    pub node: NodeId,
    /// Raft role.
    pub role: Role,
    /// Display name. The same for all standalone nodes.
    pub name: String,
    /// Certificate fingerprint.
    pub fingerprint: Fingerprint,
    /// The time from which the certificate is valid.
    pub not_before: SystemTime,
    /// The time at which the certificate expires.
    pub not_after: SystemTime,
}

/// A node certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    der: CertificateDer<'static>,
    peer: Peer,
}

impl Certificate {
    /// Reads a certificate from untrusted bytes.
    ///
    /// # Errors
    /// [`CertificateError`] if the bytes are not a node certificate. The signature and validity period are not checked here.
    pub fn from_der(der: &[u8]) -> Result<Self, CertificateError> {
        let peer = parse(der)?;
        Ok(Self { der: CertificateDer::from(der.to_vec()), peer })
    }

    /// Reads the first certificate of a PEM file.
    ///
    /// # Errors
    /// [`CertificateError`] if the file is too large or its first certificate is not a node certificate.
    pub fn from_pem(pem: &[u8]) -> Result<Self, CertificateError> {
        Self::from_der(&first_of(pem)?)
    }

    /// Returns the node details in the certificate.
    #[must_use]
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Returns the DER encoding.
    #[must_use]
    pub fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    /// Returns the digest of the public key.
    ///
    /// # Panics
    /// Never: the certificate was parsed on construction.
    #[must_use]
    pub fn key_digest(&self) -> Digest {
        let (_, parsed) = X509Certificate::from_der(&self.der).expect("the certificate was parsed on construction");
        Digest::of(parsed.public_key().raw)
    }
}

/// A node's certificate and key.
#[derive(derive_more::Debug)]
// Omits the private key.
#[debug("Identity({:?})", certificate.peer)]
pub struct Identity {
    certificate: Certificate,
    certificate_pem: String,
    key_pem: String,
    shown: Arc<Shown>,
}

/// The certificate and key presented on new connections. Renewal replaces the certificate.
#[derive(Debug)]
pub struct Shown(RwLock<Arc<CertifiedKey>>);

impl Shown {
    /// Returns the current certificate chain and key.
    pub fn now(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.read())
    }
}

impl ResolvesServerCert for Shown {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.now())
    }
}

impl ResolvesClientCert for Shown {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.now())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl Identity {
    /// Generates a key and a self-signed certificate, valid for [`VALIDITY`] from now.
    ///
    /// # Errors
    /// [`IdentityError`] if the operating system's random number generator fails.
    pub fn generate(node: NodeId, role: Role) -> Result<Self, IdentityError> {
        let now = clock::wall();
        Self::generate_valid(node, role, now - CLOCK_SKEW, now + VALIDITY)
    }

    /// Like [`Identity::generate`], with an explicit validity period (whole seconds).
    ///
    /// # Errors
    /// [`IdentityError`] if the operating system's random number generator fails.
    pub fn generate_valid(
        node: NodeId,
        role: Role,
        not_before: SystemTime,
        not_after: SystemTime,
    ) -> Result<Self, IdentityError> {
        let failed = |source| IdentityError::Generate { source };
        let params = node_parameters(name_of(node, role), "farfork node", not_before..not_after).map_err(failed)?;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let certificate = params.self_signed(&key).map_err(failed)?;
        Self::from_pem(certificate.pem().as_bytes(), key.serialize_pem().as_bytes())
    }

    /// Reads a certificate and its key.
    ///
    /// # Errors
    /// [`IdentityError`] if either fails to parse, or the key does not match the certificate.
    pub fn from_pem(certificate_pem: &[u8], key_pem: &[u8]) -> Result<Self, IdentityError> {
        let (certificate, chain) = chain_of(certificate_pem)?;
        if key_pem.len() > PEM_SIZE_MAX {
            return Err(IdentityError::Key { why: format!("the key file is larger than {PEM_SIZE_MAX} bytes") });
        }
        let bad_key = |error: &dyn fmt::Display| IdentityError::Key { why: error.to_string() };
        let key = pem::key(key_pem).map_err(|error| bad_key(&error))?;
        let signer = rustls::crypto::ring::sign::any_supported_type(&key).map_err(|error| bad_key(&error))?;
        let both = CertifiedKey::new(chain, signer);
        both.keys_match().map_err(|error| bad_key(&error))?;
        let shown = Arc::new(Shown(RwLock::new(Arc::new(both))));
        let text = |bytes: &[u8]| types::text::decode(bytes).unwrap_or_default();
        Ok(Self { certificate, certificate_pem: text(certificate_pem), key_pem: text(key_pem), shown })
    }

    /// The certificate.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the certificate as PEM, for sharing with other nodes.
    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the private key as PEM. Anyone with the key can impersonate this node: write it only to a file with mode 600.
    #[must_use]
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// The node's id.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.certificate.peer.node
    }

    /// Presents a renewed certificate, for the same node and key, on all new connections.
    ///
    /// # Errors
    /// [`IdentityError`] if the certificate is for another node or key. The current certificate then stays in use.
    pub fn renew(&self, certificate_pem: &[u8]) -> Result<(), IdentityError> {
        let (certificate, chain) = chain_of(certificate_pem)?;
        let bad = |why: String| IdentityError::Key { why };
        if certificate.peer.node != self.node() {
            return Err(bad(format!("the certificate belongs to node {}", certificate.peer.node)));
        }
        let both = CertifiedKey::new(chain, Arc::clone(&self.shown.now().key));
        both.keys_match().map_err(|error| bad(error.to_string()))?;
        *self.shown.0.write() = Arc::new(both);
        Ok(())
    }

    /// Returns a certificate resolver for TLS configurations. It always presents the latest certificate.
    pub fn shown(&self) -> Arc<Shown> {
        Arc::clone(&self.shown)
    }
}

/// Returns the DER bytes of the first certificate in an untrusted PEM file.
pub(crate) fn first_of(pem: &[u8]) -> Result<CertificateDer<'static>, CertificateError> {
    if pem.len() > PEM_SIZE_MAX {
        return Err(CertificateError::TooLarge { bytes: pem.len(), most: PEM_SIZE_MAX });
    }
    Ok(pem::certificates(pem)?.swap_remove(0))
}

/// Returns the first certificate of a PEM file and the chain to present.
fn chain_of(pem: &[u8]) -> Result<(Certificate, Vec<CertificateDer<'static>>), CertificateError> {
    let certificate = Certificate::from_pem(pem)?;
    let mut chain = pem::certificates(pem)?;
    chain.truncate(CHAIN_MAX);
    Ok((certificate, chain))
}

fn parse(der: &[u8]) -> Result<Peer, CertificateError> {
    if der.len() > CERTIFICATE_SIZE_MAX {
        return Err(CertificateError::TooLarge { bytes: der.len(), most: CERTIFICATE_SIZE_MAX });
    }
    let malformed = |error: &dyn fmt::Display| CertificateError::Malformed { why: error.to_string() };
    let (rest, certificate) = X509Certificate::from_der(der).map_err(|error| malformed(&error))?;
    if !rest.is_empty() {
        return Err(CertificateError::TrailingBytes { bytes: rest.len() });
    }
    let names = certificate.subject_alternative_name().map_err(|error| malformed(&error))?;
    let names = names.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default();
    let [GeneralName::URI(name)] = names else { return Err(CertificateError::NoNode) };
    let (node, role) = name.strip_prefix(SCHEME).and_then(|rest| rest.split_once("?role=")).ok_or(CertificateError::NoNode)?;
    let node = Uuid::try_parse(node).map_err(|_| CertificateError::NoNode)?;
    let role = role.parse::<Role>().map_err(|_| CertificateError::NoNode)?;
    let validity = certificate.validity();
    let named = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok()).unwrap_or_default();
    Ok(Peer {
        node: NodeId::from_uuid(node),
        role,
        name: named.chars().take(NAME_MAX).collect(),
        fingerprint: Fingerprint(Digest::of(der)),
        not_before: time(validity.not_before.timestamp())?,
        not_after: time(validity.not_after.timestamp())?,
    })
}

/// Returns the contents of a node's certificate.
pub(crate) fn node_parameters(uri: String, name: &str, valid: Range<SystemTime>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI(uri.try_into()?)];
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = valid.start.into();
    params.not_after = valid.end.into();
    Ok(params)
}

/// Returns the subject alternative name for a node.
pub(crate) fn name_of(node: NodeId, role: Role) -> String {
    format!("{SCHEME}{node}?role={role}")
}

/// Converts a Unix timestamp. Rejects times before 1970, which farfork never issues.
fn time(unix_seconds: i64) -> Result<SystemTime, CertificateError> {
    let seconds = u64::try_from(unix_seconds).ok();
    seconds.and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds))).ok_or(CertificateError::Dates)
}

/// Returns the crypto provider. Always pass it to rustls explicitly: the default lookup panics if two providers are compiled
/// in.
#[expect(deprecated, reason = "ring lacks post-quantum key exchange; see `rustls` in Cargo.toml")]
pub fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Error parsing a node certificate.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum CertificateError {
    #[error("the certificate is too large: {bytes} bytes (maximum {most})")]
    TooLarge { bytes: usize, most: usize },
    #[error("invalid PEM certificate file: {0}")]
    NoPem(#[from] PemError),
    #[error("invalid certificate: {why}")]
    Malformed { why: String },
    #[error("the certificate has {bytes} trailing bytes")]
    TrailingBytes { bytes: usize },
    #[error("not a farfork node certificate: expected exactly one subject alternative name, with a node ID and role")]
    NoNode,
    #[error("the certificate has a validity date before 1970")]
    Dates,
}

impl CertificateError {
    /// Returns a one-line suggested fix.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        "use the output of `farfork trust show` on the other node"
    }
}

/// Error generating or loading a node's certificate and key.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum IdentityError {
    #[error("failed to generate the node's certificate: {source}")]
    Generate { source: rcgen::Error },
    #[error("the node's certificate is invalid")]
    Certificate(#[from] CertificateError),
    #[error("the node's key is invalid: {why}")]
    Key { why: String },
}

impl IdentityError {
    /// Returns whether the key, rather than the certificate, is at fault.
    #[must_use]
    pub fn is_key_error(&self) -> bool {
        matches!(self, Self::Key { .. })
    }

    /// Returns the underlying cause, for a message that names the file.
    #[must_use]
    pub fn why(&self) -> String {
        match self {
            Self::Key { why } => why.clone(),
            Self::Certificate(error) => error.to_string(),
            Self::Generate { .. } => self.to_string(),
        }
    }

    /// Returns a one-line suggested fix.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Generate { .. } => "check that getrandom works on this host, then restart the node",
            Self::Certificate(_) | Self::Key { .. } => {
                "restore the node's certificate and key from a backup, or remove both: the node then generates new ones, which its peers must trust again"
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn node() -> NodeId {
        NodeId::from_uuid(Uuid::now_v7())
    }

    #[test]
    fn certificate_round_trips_through_pem() {
        for role in [Role::Voter, Role::Learner] {
            let node = node();
            let made = Identity::generate(node, role).unwrap();
            let read = Identity::from_pem(made.certificate_pem().as_bytes(), made.key_pem().as_bytes()).unwrap();
            assert_eq!(read.certificate(), made.certificate());
            let peer = read.certificate().peer();
            assert_eq!((peer.node, peer.role), (node, role));
            let now = SystemTime::now();
            assert!(peer.not_before < now && now + VALIDITY - CLOCK_SKEW < peer.not_after);
            assert!(!format!("{made:?}").contains("PRIVATE"));
        }
    }

    #[test]
    fn mismatched_key_is_rejected() {
        let [one, other] = [(); 2].map(|()| Identity::generate(node(), Role::Voter).unwrap());
        let mixed = Identity::from_pem(one.certificate_pem().as_bytes(), other.key_pem().as_bytes());
        assert_matches!(mixed, Err(IdentityError::Key { .. }));
    }

    #[test]
    fn certificates_without_a_node_id_are_rejected() {
        let named = |names: &[&str]| {
            let mut params = CertificateParams::default();
            params.subject_alt_names = names.iter().map(|name| SanType::URI((*name).try_into().unwrap())).collect();
            let certificate = params.self_signed(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap()).unwrap();
            Certificate::from_der(certificate.der()).map(|certificate| certificate.peer.role)
        };
        let good = format!("{SCHEME}{}?role=voter", node());
        let bad_role = good.replace("voter", "king");
        let good = good.as_str();
        assert_eq!(named(&[good]), Ok(Role::Voter));
        for names in [&[][..], &[good, good], &["https://example.org"], &["farfork://node/7?role=voter"], &[&bad_role]] {
            assert_eq!(named(names), Err(CertificateError::NoNode), "{names:?}");
        }
        let der = Identity::generate(node(), Role::Voter).unwrap().certificate.der;
        assert!(matches!(Certificate::from_der(&[&der[..], &[0]].concat()), Err(CertificateError::TrailingBytes { bytes: 1 })));
        assert!(matches!(Certificate::from_der(&der[..der.len() - 1]), Err(CertificateError::Malformed { .. })));
        assert!(matches!(Certificate::from_der(&[0; CERTIFICATE_SIZE_MAX + 1]), Err(CertificateError::TooLarge { .. })));
        assert!(matches!(Certificate::from_pem(b"none"), Err(CertificateError::NoPem { .. })));
    }
}
