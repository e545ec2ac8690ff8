//! Logic shared by all certificate verifiers: TLS 1.3 only, and the peer must prove possession of its key.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, PeerIncompatible, SignatureScheme};

use crate::certificate::provider;
use crate::clock;

/// Decides which certificates are accepted.
pub trait Check: Debug + Send + Sync {
    /// Checks the leaf certificate `shown`. `beside` is the rest of the presented chain.
    fn check(&self, shown: &CertificateDer<'_>, beside: &[CertificateDer<'_>], now: SystemTime) -> Result<(), rustls::Error>;

    /// Returns whether clients must present a certificate.
    fn is_mandatory(&self) -> bool {
        true
    }
}

/// Accepts every certificate, for a protocol that authenticates its messages itself.
#[derive(Debug)]
pub struct AnyServer;

impl Check for AnyServer {
    fn check(
        &self,
        _shown: &CertificateDer<'_>,
        _beside: &[CertificateDer<'_>],
        _now: SystemTime,
    ) -> Result<(), rustls::Error> {
        Ok(())
    }
}

/// A verifier of certificates, for servers and for clients.
#[derive(Debug)]
pub struct Verifier<C> {
    check: C,
    provider: Arc<CryptoProvider>,
}

impl<C: Check> Verifier<C> {
    /// Creates a TLS certificate verifier that uses `check` to accept or reject certificates.
    pub fn new(check: C) -> Arc<Self> {
        Arc::new(Self { check, provider: provider() })
    }

    fn check_chain(&self, shown: &CertificateDer<'_>, beside: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        self.check.check(shown, beside, clock::wall())
    }

    fn signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Returns the error for TLS 1.2, which is never negotiated: QUIC requires 1.3, and all configurations enable only 1.3.
fn no_tls12() -> rustls::Error {
    rustls::Error::PeerIncompatible(PeerIncompatible::Tls13RequiredForQuic)
}

/// Methods common to rustls's client and server verifier traits.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _certificate: &CertificateDer<'_>,
            _signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(no_tls12())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            self.signature(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.schemes()
        }
    };
}

impl<C: Check> ServerCertVerifier for Verifier<C> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.check_chain(end_entity, intermediates).map(|()| ServerCertVerified::assertion())
    }

    signatures!();
}

impl<C: Check> ClientCertVerifier for Verifier<C> {
    fn client_auth_mandatory(&self) -> bool {
        self.check.is_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.check_chain(end_entity, intermediates).map(|()| ClientCertVerified::assertion())
    }

    signatures!();
}
