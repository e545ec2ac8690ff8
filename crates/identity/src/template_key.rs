//! Ed25519 signatures of image digests.

use std::str::FromStr;

use crate::pem::{self, PemError};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use thiserror::Error;
use types::{Digest, Secret};

/// Maximum number of signatures of one artifact.
pub const SIGNATURES_MAX: usize = 16;

const PREFIX: &str = "ed25519:";
/// Precedes the digest in a signed message, so that a signature is valid for no other purpose.
const CONTEXT: &[u8] = b"farfork template signature 1\0";
/// The DER that precedes the 32-byte seed in a PKCS #8 version 1 key (RFC 8410). OpenSSL 3.0 cannot read ring's version 2.
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// A private key. `Debug` shows only its public key.
#[derive(Debug)]
pub struct SigningKey(Ed25519KeyPair);

/// A public key, written as `ed25519:` and 64 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{PREFIX}{}", hex::encode(_0))]
pub struct PublicKey([u8; 32]);

/// A signature, written as its public key, a colon and 128 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{key}:{}", hex::encode(bytes))]
pub struct Signature {
    key: PublicKey,
    bytes: [u8; 64],
}

/// Reason why a key or signature is unusable. The messages never quote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum KeyError {
    #[error(transparent)]
    Pem(#[from] PemError),
    #[error("the private key is not an Ed25519 key in PKCS #8 format")]
    Algorithm,
    #[error("invalid public key: expected ed25519: and 64 lowercase hex digits")]
    PublicKey,
    #[error("invalid signature: expected a public key, a colon and 128 lowercase hex digits")]
    Signature,
    #[error("the system's random number generator failed")]
    Random,
}

impl KeyError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Pem(_) | Self::Algorithm => "use a key from `farfork template key new FILE`",
            Self::PublicKey => "`farfork template key show FILE` prints the public key",
            Self::Signature => "sign with `farfork template push --sign KEY`",
            Self::Random => "check that this process may call getrandom",
        }
    }
}

impl SigningKey {
    /// Generates a key, and returns it as a PEM file.
    ///
    /// # Errors
    /// If the system supplies no random bytes.
    pub fn generate_pem() -> Result<Secret, KeyError> {
        let mut seed = [0; 32];
        SystemRandom::new().fill(&mut seed).map_err(|_| KeyError::Random)?;
        let der = STANDARD.encode([&PKCS8_PREFIX[..], &seed[..]].concat());
        Ok(format!("-----BEGIN PRIVATE KEY-----\n{der}\n-----END PRIVATE KEY-----\n").into())
    }

    /// Parses a PEM file.
    ///
    /// # Errors
    /// If the file has no unencrypted Ed25519 key.
    pub fn from_pem(file: &[u8]) -> Result<Self, KeyError> {
        Ed25519KeyPair::from_pkcs8_maybe_unchecked(pem::key(file)?.secret_der()).map(Self).map_err(|_| KeyError::Algorithm)
    }

    /// Returns the public key.
    #[must_use]
    pub fn public_key(&self) -> PublicKey {
        let mut key = [0; 32];
        key.copy_from_slice(self.0.public_key().as_ref());
        PublicKey(key)
    }

    /// Signs an image's digest.
    #[must_use]
    pub fn sign(&self, image: Digest) -> Signature {
        let mut bytes = [0; 64];
        bytes.copy_from_slice(self.0.sign(&message(image)).as_ref());
        Signature { key: self.public_key(), bytes }
    }
}

impl Signature {
    /// Returns the signer's key, if this is a valid signature of the image.
    #[must_use]
    pub fn signer_of(&self, image: Digest) -> Option<PublicKey> {
        UnparsedPublicKey::new(&ED25519, self.key.0).verify(&message(image), &self.bytes).ok().map(|()| self.key)
    }
}

fn message(image: Digest) -> Vec<u8> {
    [CONTEXT, &image.as_bytes()[..]].concat()
}

impl FromStr for PublicKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        text.strip_prefix(PREFIX).and_then(from_hex).map(Self).ok_or(KeyError::PublicKey)
    }
}

impl FromStr for Signature {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let parse = |(key, bytes): (&str, &str)| Some(Self { key: key.parse().ok()?, bytes: from_hex(bytes)? });
        text.rsplit_once(':').and_then(parse).ok_or(KeyError::Signature)
    }
}

/// Parses exactly `N` bytes of lowercase hexadecimal text.
#[must_use]
pub fn from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    hex::decode(text).ok().filter(|bytes| hex::encode(bytes) == text)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_key() -> SigningKey {
        SigningKey::from_pem(SigningKey::generate_pem().unwrap().expose().as_bytes()).unwrap()
    }

    #[test]
    fn signature_is_valid_only_for_its_image_and_key() {
        let (key, other, image) = (new_key(), new_key().public_key(), Digest::of(b"image"));
        let signature: Signature = key.sign(image).to_string().parse().unwrap();
        assert_eq!(signature.signer_of(image), Some(key.public_key()));
        assert_eq!(signature.signer_of(Digest::of(b"other")), None);
        assert_eq!(Signature { key: other, ..signature }.signer_of(image), None);
    }

    #[test]
    fn malformed_keys_are_rejected() {
        let text = new_key().public_key().to_string();
        assert_eq!(text.parse::<PublicKey>().unwrap().to_string(), text);
        for bad in ["", &text[PREFIX.len()..], &text[..text.len() - 1], &format!("{text}0"), &text.replace(':', ":+")] {
            assert_eq!(bad.parse::<PublicKey>(), Err(KeyError::PublicKey), "{bad}");
        }
        let other = SigningKey::from_pem(b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n");
        assert_eq!(other.unwrap_err(), KeyError::Algorithm);
        assert!(matches!(SigningKey::from_pem(text.as_bytes()), Err(KeyError::Pem(_))));
    }
}
