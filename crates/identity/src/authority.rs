//! The cluster's certificate authority (CA). Its key signs only node certificates.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SignatureAlgorithm,
};
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use types::{Digest, Name};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::certificate::{
    CLOCK_SKEW, Certificate, CertificateError, Fingerprint, IdentityError, Role, first_of, name_of, node_parameters, provider,
};
use crate::clock;
use crate::pem;
use crate::signature;
use crate::trust::NotTrusted;
use crate::verify::Check;

/// Validity period of a CA certificate.
pub const VALIDITY: Duration = Duration::from_hours(10 * 365 * 24);
/// Validity period of a node certificate.
pub const NODE_VALIDITY: Duration = Duration::from_hours(90 * 24);
/// Prefix of the URI in a CA certificate that names the cluster's default CPU model.
const CPU_MODEL_URI: &str = "farfork://cpu-model/";

/// A CA certificate: the trust anchor for the nodes of a cluster.
#[derive(Clone, derive_more::Debug)]
#[debug("Root({fingerprint})")]
pub struct Root {
    der: CertificateDer<'static>,
    fingerprint: Fingerprint,
    anchors: Arc<RootCertStore>,
}

impl Root {
    /// Parses an untrusted DER certificate.
    ///
    /// # Errors
    /// [`CertificateError`] if it cannot be used as a trust anchor.
    pub fn from_der(der: &[u8]) -> Result<Self, CertificateError> {
        let der = CertificateDer::from(der.to_vec());
        let mut anchors = RootCertStore::empty();
        anchors.add(der.clone()).map_err(|error| CertificateError::Malformed { why: error.to_string() })?;
        Ok(Self { fingerprint: Fingerprint(Digest::of(&der)), der, anchors: Arc::new(anchors) })
    }

    /// Reads the first certificate of a PEM file.
    ///
    /// # Errors
    /// [`CertificateError`] if the file is too large or contains no valid certificate.
    pub fn from_pem(pem: &[u8]) -> Result<Self, CertificateError> {
        Self::from_der(&first_of(pem)?)
    }

    /// Returns the DER encoding.
    #[must_use]
    pub fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    /// Returns the certificate's fingerprint, which join tokens contain.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Returns the default CPU model that the cluster was created with, if it has one.
    #[must_use]
    pub fn cpu_model(&self) -> Option<String> {
        let (_, certificate) = X509Certificate::from_der(&self.der).ok()?;
        let names = certificate.subject_alternative_name().ok()??;
        names.value.general_names.iter().find_map(|name| match name {
            GeneralName::URI(uri) => uri.strip_prefix(CPU_MODEL_URI).map(str::to_owned),
            _ => None,
        })
    }

    /// Verifies that this CA signed `certificate`. The caller must check the validity period.
    ///
    /// # Errors
    /// [`NotTrusted::Unknown`] if verification fails.
    pub fn verify_issued(&self, certificate: &Certificate, now: SystemTime) -> Result<(), NotTrusted> {
        let peer = certificate.peer();
        let unknown = NotTrusted::Unknown { node: peer.node, fingerprint: peer.fingerprint };
        let parsed = ParsedCertificate::try_from(certificate.der()).map_err(|_| unknown.clone())?;
        // Verify the signature at a time within the certificate's validity period, because expiry is checked separately and has
        // its own errors. Use checked arithmetic, since an untrusted peer can present arbitrary dates.
        let last = peer.not_after.checked_sub(Duration::from_secs(1)).filter(|last| *last >= peer.not_before);
        let within = now.clamp(peer.not_before, last.ok_or_else(|| unknown.clone())?);
        let since = within.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let algorithms = provider().signature_verification_algorithms.all;
        let now = UnixTime::since_unix_epoch(since);
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.anchors, &[], now, algorithms).map_err(|_| unknown)
    }
}

/// A CA and its private key. Anyone with the key can issue node certificates.
#[derive(derive_more::Debug)]
// Omits the private key.
#[debug("Authority({root:?})")]
pub struct Authority {
    root: Root,
    root_pem: String,
    key: KeyPair,
}

impl Authority {
    /// Generates a key and a certificate for a new cluster, valid for [`VALIDITY`].
    ///
    /// # Errors
    /// [`IdentityError`] if the operating system's random number generator fails.
    pub fn generate() -> Result<Self, IdentityError> {
        Self::generate_with_cpu_model(None)
    }

    /// Like [`Authority::generate`], and records the cluster's default CPU model. Every member gets the certificate and
    /// keeps it through repairs and recoveries, and earlier releases ignore the record (`docs/decisions/0106`).
    ///
    /// # Errors
    /// [`IdentityError`] if the operating system's random number generator fails, or the name is not ASCII.
    pub fn generate_with_cpu_model(cpu_model: Option<&str>) -> Result<Self, IdentityError> {
        let failed = |source| IdentityError::Generate { source };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let now = clock::wall();
        let mut params = parameters();
        params.not_before = (now - CLOCK_SKEW).into();
        params.not_after = (now + VALIDITY).into();
        if let Some(cpu_model) = cpu_model {
            let uri = format!("{CPU_MODEL_URI}{cpu_model}");
            params.subject_alt_names = vec![SanType::URI(uri.try_into().map_err(failed)?)];
        }

        let certificate = params.self_signed(&key).map_err(failed)?;
        Self::from_pem(&certificate.pem(), &key.serialize_pem())
    }

    /// Reads a certificate and its key.
    ///
    /// # Errors
    /// [`IdentityError`] if either fails to parse, or the key does not match the certificate.
    pub fn from_pem(certificate: &str, key: &str) -> Result<Self, IdentityError> {
        let root = Root::from_pem(certificate.as_bytes())?;
        let bad_key = |why: &dyn fmt::Display| IdentityError::Key { why: why.to_string() };
        pem::key(key.as_bytes()).map_err(|error| bad_key(&error))?;
        let key = KeyPair::from_pem(key).map_err(|_| bad_key(&"not a valid certificate authority (CA) key"))?;
        let (_, parsed) =
            X509Certificate::from_der(&root.der).map_err(|error| IdentityError::Key { why: error.to_string() })?;
        if parsed.public_key().subject_public_key.data.as_ref() != key.der_bytes() {
            return Err(IdentityError::Key { why: "the key does not match the CA certificate".to_owned() });
        }
        Ok(Self { root, root_pem: certificate.to_owned(), key })
    }

    /// Returns the CA certificate.
    #[must_use]
    pub fn root(&self) -> &Root {
        &self.root
    }

    /// Returns the CA certificate as PEM.
    #[must_use]
    pub fn root_pem(&self) -> &str {
        &self.root_pem
    }

    /// Returns the private key as PEM. Store it encrypted.
    #[must_use]
    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// Issues a certificate with `name` and `role` for the node ID and public key in `shown`, valid for [`NODE_VALIDITY`].
    /// Returns a PEM chain: the new certificate, then the CA certificate.
    ///
    /// # Errors
    /// [`IdentityError`] if the node's key is not ECDSA P-256.
    pub fn issue(&self, shown: &Certificate, name: &Name, role: Role) -> Result<String, IdentityError> {
        let now = clock::wall();
        self.issue_valid(shown, name, role, now - CLOCK_SKEW, now + NODE_VALIDITY)
    }

    /// Like [`Authority::issue`], with an explicit validity period.
    ///
    /// # Errors
    /// [`IdentityError`] if the node's key is not ECDSA P-256.
    pub fn issue_valid(
        &self,
        shown: &Certificate,
        name: &Name,
        role: Role,
        not_before: SystemTime,
        not_after: SystemTime,
    ) -> Result<String, IdentityError> {
        let failed = |source| IdentityError::Generate { source };
        let uri = name_of(shown.peer().node, role);
        let params = node_parameters(uri, name.as_str(), not_before..not_after).map_err(failed)?;
        let ours = parameters();
        let issuer = Issuer::from_params(&ours, &self.key);
        let certificate = params.signed_by(&NodeKey::of(shown)?, &issuer).map_err(failed)?;
        Ok(format!("{}{}", certificate.pem(), self.root_pem))
    }
}

/// Returns the parameters common to all CA certificates.
fn parameters() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "farfork cluster");
    // The CA may sign leaf certificates but no intermediate CAs.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

/// A node's public key.
struct NodeKey(Vec<u8>);

impl NodeKey {
    fn of(certificate: &Certificate) -> Result<Self, IdentityError> {
        certificate.point().map(Self).ok_or_else(|| IdentityError::Key { why: signature::UNSUPPORTED_KEY_TYPE.to_owned() })
    }
}

impl PublicKeyData for NodeKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// Accepts a server that presents a certificate signed by this CA, together with the CA certificate.
#[derive(Debug)]
pub struct ByAuthority {
    /// Fingerprint of the CA certificate.
    pub authority: Fingerprint,
    /// Whether only voters are accepted.
    pub voters_only: bool,
    /// Whether to check the validity period of the server's certificate.
    pub checks_validity: bool,
}

impl Check for ByAuthority {
    fn check(&self, shown: &CertificateDer<'_>, beside: &[CertificateDer<'_>], now: SystemTime) -> Result<(), rustls::Error> {
        let certificate = Certificate::from_der(shown).map_err(NotTrusted::from)?;
        let roots = beside.iter().filter_map(|der| Root::from_der(der).ok());
        let mut roots = roots.filter(|root| root.fingerprint() == self.authority);
        let root = roots.next().ok_or(NotTrusted::OtherCluster { node: certificate.peer().node, expected: self.authority })?;
        root.verify_issued(&certificate, now)?;
        if self.voters_only && certificate.peer().role != Role::Voter {
            return Err(NotTrusted::NoVoter { node: certificate.peer().node }.into());
        }
        if self.checks_validity {
            certificate.peer().check_dates(now)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use types::NodeId;
    use uuid::Uuid;

    use super::*;
    use crate::certificate::Identity;

    #[test]
    fn ca_verifies_only_certificates_it_issued() {
        let [ours, theirs] = [(); 2].map(|()| Authority::generate().unwrap());
        let node = NodeId::from_uuid(Uuid::now_v7());
        let shown = Identity::generate(node, Role::Learner).unwrap();
        let pem = ours.issue(shown.certificate(), &Name::parse("node-7").unwrap(), Role::Voter).unwrap();
        let identity = Identity::from_pem(pem.as_bytes(), shown.key_pem().as_bytes()).unwrap();
        let peer = identity.certificate().peer();
        assert_eq!((peer.node, peer.role, peer.name.as_str()), (node, Role::Voter, "node-7"));
        let now = SystemTime::now();
        assert_eq!(ours.root().verify_issued(identity.certificate(), now), Ok(()));
        assert!(theirs.root().verify_issued(identity.certificate(), now).is_err(), "issued by another cluster");
        assert!(ours.root().verify_issued(shown.certificate(), now).is_err(), "self-signed");
        // An inverted validity period must be rejected without a panic: any peer can present one.
        let backwards = Identity::generate_valid(node, Role::Voter, now + VALIDITY, now - VALIDITY).unwrap();
        assert!(ours.root().verify_issued(backwards.certificate(), now).is_err());
        let renewed = ours.issue(identity.certificate(), &Name::parse("node-7").unwrap(), Role::Voter).unwrap();
        identity.renew(renewed.as_bytes()).unwrap();
        assert!(
            shown.renew(Identity::generate(node, Role::Voter).unwrap().certificate_pem().as_bytes()).is_err(),
            "certificate for a different key"
        );
        let again = Authority::from_pem(ours.root_pem(), &ours.key_pem()).unwrap();
        assert_eq!(again.root().fingerprint(), ours.root().fingerprint());
        assert!(matches!(Authority::from_pem(ours.root_pem(), &theirs.key_pem()), Err(IdentityError::Key { .. })));
        assert!(
            Identity::from_pem(ours.root_pem().as_bytes(), ours.key_pem().as_bytes()).is_err(),
            "a CA certificate is not a node certificate"
        );
    }

    #[test]
    fn ca_certificate_carries_the_cpu_model() {
        assert_eq!(Authority::generate().unwrap().root().cpu_model(), None);

        let authority = Authority::generate_with_cpu_model(Some("x86-64-v3")).unwrap();
        let root = Root::from_pem(authority.root_pem().as_bytes()).unwrap();
        assert_eq!(root.cpu_model().as_deref(), Some("x86-64-v3"));

        let shown = Identity::generate(NodeId::from_uuid(Uuid::now_v7()), Role::Learner).unwrap();
        let pem = authority.issue(shown.certificate(), &Name::parse("node-7").unwrap(), Role::Voter).unwrap();
        let identity = Identity::from_pem(pem.as_bytes(), shown.key_pem().as_bytes()).unwrap();
        assert_eq!(root.verify_issued(identity.certificate(), SystemTime::now()), Ok(()));
        assert!(Identity::from_pem(authority.root_pem().as_bytes(), authority.key_pem().as_bytes()).is_err());
    }
}
