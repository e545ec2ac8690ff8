//! TLS for the HTTP API. The server presents its node certificate, or a certificate supplied by the administrator. A client may
//! present a certificate too, of which only the public key is used.

use std::time::SystemTime;

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use thiserror::Error;
use types::Digest;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::authority::ByAuthority;
use crate::certificate::{CertificateError, Fingerprint, Identity, PEM_SIZE_MAX, first_of, provider};
use crate::verify::{Check, Verifier};

const HTTP: &[u8] = b"http/1.1";

/// A certificate chain and the private key of its leaf, as parsed by [`crate::pem`].
pub struct Shown {
    /// The certificate chain, leaf first.
    pub certificates: Vec<CertificateDer<'static>>,
    /// The private key of the leaf certificate.
    pub key: PrivateKeyDer<'static>,
}

impl Shown {
    /// Returns the domain of the leaf certificate's first wildcard name: `example.com` for `*.example.com`.
    #[must_use]
    pub fn wildcard_domain(&self) -> Option<String> {
        let (_, certificate) = X509Certificate::from_der(self.certificates.first()?).ok()?;
        let names = certificate.subject_alternative_name().ok()??;
        names.value.general_names.iter().find_map(|name| match name {
            GeneralName::DNSName(name) => name.strip_prefix("*.").map(str::to_owned),
            _ => None,
        })
    }
}

/// The servers that a client accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expected {
    /// Any node of the cluster whose CA has this fingerprint. The host name is not checked.
    Authority(Fingerprint),
    /// Any server whose certificate matches the host name and is signed by one of these CAs.
    Roots(Vec<CertificateDer<'static>>),
}

/// Error building a TLS configuration.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum TlsError {
    #[error("invalid certificate authority (CA) certificate: {0}")]
    Authority(rustls::Error),
    #[error("invalid TLS certificate or key: {0}")]
    Tls(#[from] rustls::Error),
}

/// Builds a server configuration that presents `shown`, or the node's own certificate by default.
///
/// # Errors
/// [`TlsError`] if rustls rejects the certificate or key.
pub fn server(identity: &Identity, shown: Option<&Shown>) -> Result<ServerConfig, TlsError> {
    let tls = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Verifier::new(AnyKey));
    let mut tls = match shown {
        None => tls.with_cert_resolver(identity.shown()),
        Some(shown) => tls.with_single_cert(shown.certificates.clone(), shown.key.clone_key())?,
    };
    tls.alpn_protocols = vec![HTTP.to_vec()];
    // No session tickets: users are identified anew on each connection.
    tls.send_tls13_tickets = 0;
    Ok(tls)
}

/// Builds a server configuration suitable for browsers: it does not request client certificates.
///
/// # Errors
/// [`TlsError`] if rustls rejects the certificate or key.
pub fn public_server(shown: &Shown) -> Result<ServerConfig, TlsError> {
    let tls = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13])?;
    let mut tls = tls.with_no_client_auth().with_single_cert(shown.certificates.clone(), shown.key.clone_key())?;
    tls.alpn_protocols = vec![HTTP.to_vec()];
    Ok(tls)
}

/// Builds a client configuration.
///
/// # Errors
/// [`TlsError`] if rustls rejects a CA certificate, or the client's certificate or key.
pub fn client(expected: &Expected, shown: Option<&Shown>) -> Result<ClientConfig, TlsError> {
    let tls = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13])?;
    let tls = match expected {
        Expected::Authority(authority) => {
            let verifier = Verifier::new(ByAuthority { authority: *authority, voters_only: false, checks_validity: true });
            tls.dangerous().with_custom_certificate_verifier(verifier)
        }
        Expected::Roots(authorities) => {
            let mut roots = RootCertStore::empty();
            for authority in authorities {
                roots.add(authority.clone()).map_err(TlsError::Authority)?;
            }
            tls.with_root_certificates(roots)
        }
    };
    let mut tls = match shown {
        None => tls.with_no_client_auth(),
        Some(shown) => tls.with_client_auth_cert(shown.certificates.clone(), shown.key.clone_key())?,
    };
    tls.alpn_protocols = vec![HTTP.to_vec()];
    Ok(tls)
}

/// The digest of the public key in an untrusted certificate.
///
/// # Errors
/// [`CertificateError`] if the certificate is too large or malformed.
pub fn key_digest(der: &CertificateDer<'_>) -> Result<Digest, CertificateError> {
    let malformed = |error: &dyn std::fmt::Display| CertificateError::Malformed { why: error.to_string() };
    if der.len() > PEM_SIZE_MAX {
        return Err(CertificateError::TooLarge { bytes: der.len(), most: PEM_SIZE_MAX });
    }
    let (_, parsed) = X509Certificate::from_der(der).map_err(|error| malformed(&error))?;
    Ok(Digest::of(parsed.public_key().raw))
}

/// Like [`key_digest`], for the first certificate of a PEM file.
///
/// # Errors
/// [`CertificateError`] if the file is too large or contains no valid certificate.
pub fn key_digest_of_pem(pem: &[u8]) -> Result<Digest, CertificateError> {
    key_digest(&first_of(pem)?)
}

/// Client verifier that accepts every client, with or without a certificate. The client's public key is matched to a user
/// later, for each request.
#[derive(Debug)]
struct AnyKey;

impl Check for AnyKey {
    fn check(&self, shown: &CertificateDer<'_>, _beside: &[CertificateDer<'_>], _now: SystemTime) -> Result<(), rustls::Error> {
        let known = key_digest(shown).map_err(|_| rustls::CertificateError::BadEncoding)?;
        tracing::trace!(key = %known, "client presented a certificate");
        Ok(())
    }

    fn is_mandatory(&self) -> bool {
        false
    }
}
