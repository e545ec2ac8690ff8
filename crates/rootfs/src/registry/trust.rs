//! Verifies registry certificates. A certificate is trusted if a known CA signed it, or if it is itself in the trust store.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::super::message::escaped;
use super::error::RegistryError;

/// The certificates of the system and of one registry's `certs.d` directories.
#[derive(Debug)]
pub(super) struct Trust {
    registry: String,
    roots: RootCertStore,
    /// The certificates from which `roots` was built.
    known: Vec<CertificateDer<'static>>,
    /// Errors from reading certificate locations, reported only if a server is not trusted.
    unreadable: Vec<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    /// Loads the system's certificates and the `*.crt` files of `directories`.
    pub(super) fn load(registry: &str, directories: &[PathBuf]) -> Result<Self, RegistryError> {
        let system = rustls_native_certs::load_native_certs();
        let mut unreadable: Vec<String> = system.errors.iter().take(1).map(ToString::to_string).collect();
        let (mut roots, mut known) = (RootCertStore::empty(), system.certs);
        roots.add_parsable_certificates(known.iter().cloned());
        for directory in directories {
            let paths = files(directory).unwrap_or_else(|error| {
                unreadable.push(format!("{} cannot be read: {error}", directory.display()));
                Vec::new()
            });
            for path in paths {
                let bad = |why: String| RegistryError::Certificate { host: registry.to_owned(), path: path.clone(), why };
                for certificate in read(&path).map_err(bad)? {
                    roots.add(certificate.clone()).map_err(|error| bad(error.to_string()))?;
                    known.push(certificate);
                }
            }
        }
        let algorithms = provider().signature_verification_algorithms;
        Ok(Self { registry: registry.to_owned(), roots, known, unreadable, algorithms })
    }

    /// Returns the error for a server whose certificate was rejected.
    pub(super) fn rejection(&self, host: &str, error: &CertificateError) -> RegistryError {
        let (host, why) = (host.to_owned(), escaped(&error.to_string()));
        match error {
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. }
            | CertificateError::NotValidForName
            | CertificateError::NotValidForNameContext { .. } => RegistryError::InvalidCertificate { host, why },
            _ => {
                let why = self.unreadable.iter().fold(why, |why, more| format!("{why}; {more}"));
                RegistryError::Untrusted { host, registry: self.registry.clone(), why }
            }
        }
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        match verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all) {
            // Accept a certificate that is itself in the trust store, even if its issuer is unknown or it is marked as a CA.
            // rustls reports the CA case, which `openssl req -x509` produces, as `Other`. Expired certificates are still
            // rejected, because the dates are checked first and give different errors.
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::Other(_)))
                if self.known.iter().any(|known| **known == **end_entity) => {}
            other => other?,
        }
        verify_server_name(&parsed, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns the `*.crt` files in a directory, or none if it does not exist.
fn files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<Vec<PathBuf>>>()?;
    files.retain(|path| path.extension().is_some_and(|extension| extension == "crt"));
    files.sort();
    Ok(files)
}

fn read(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = fs::read(path).map_err(|error| error.to_string())?;
    identity::pem::certificates(&text).map_err(|error| error.to_string())
}

/// Returns the cryptography of connections to registries.
#[expect(deprecated, reason = "ring lacks post-quantum key exchange; see `rustls` in Cargo.toml")]
pub(super) fn provider() -> crypto::CryptoProvider {
    crypto::ring::default_provider()
}
