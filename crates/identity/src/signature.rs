//! Message signatures made with a node's key, outside TLS. They remain verifiable after the node's ID has changed.

use rustls::SignatureScheme;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::certificate::{Certificate, Identity, IdentityError, provider};

/// Signature scheme of node keys: ECDSA P-256 with SHA-256, ASN.1 encoded.
const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP256_SHA256;
/// Error message for a key that is not an ECDSA P-256 key.
pub(crate) const UNSUPPORTED_KEY_TYPE: &str = "unsupported key type: nodes use ECDSA P-256";

impl Identity {
    /// Signs a message. TLS uses the same key, so the message must start with a domain separation prefix, as TLS messages do.
    ///
    /// # Errors
    /// [`IdentityError`] if the key is not ECDSA P-256.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, IdentityError> {
        let bad = |why: String| IdentityError::Key { why };
        let signer = self.shown().now().key.choose_scheme(&[SCHEME]).ok_or_else(|| bad(UNSUPPORTED_KEY_TYPE.to_owned()))?;
        signer.sign(message).map_err(|error| bad(error.to_string()))
    }
}

impl Certificate {
    /// Whether this message was signed with the certificate's key.
    #[must_use]
    pub fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        let known = provider().signature_verification_algorithms.mapping;
        let algorithm = known.iter().find(|(scheme, _)| *scheme == SCHEME).and_then(|(_, algorithms)| algorithms.first());
        let (Some(algorithm), Some(point)) = (algorithm, self.point()) else { return false };
        algorithm.verify_signature(&point, message, signature).is_ok()
    }

    /// Returns the public key if it is an uncompressed P-256 point.
    pub(crate) fn point(&self) -> Option<Vec<u8>> {
        let (_, parsed) = X509Certificate::from_der(self.der()).ok()?;
        let key = parsed.public_key().subject_public_key.data.to_vec();
        (key.len() == 65 && key[0] == 4).then_some(key)
    }
}

#[cfg(test)]
mod tests {
    use types::NodeId;
    use uuid::Uuid;

    use super::*;
    use crate::Role;

    #[test]
    fn signature_is_bound_to_key_and_message() {
        let [one, other] = [(); 2].map(|()| Identity::generate(NodeId::from_uuid(Uuid::now_v7()), Role::Voter).unwrap());
        let signature = one.sign(b"a message").unwrap();
        assert!(one.certificate().has_signed(b"a message", &signature));
        assert!(!one.certificate().has_signed(b"a massage", &signature));
        assert!(!other.certificate().has_signed(b"a message", &signature));
        for at in 0..signature.len() {
            let mut changed = signature.clone();
            changed[at] ^= 1;
            assert!(!one.certificate().has_signed(b"a message", &changed), "byte {at}");
            assert!(!one.certificate().has_signed(b"a message", &signature[..at]), "cut at {at}");
        }
    }
}
