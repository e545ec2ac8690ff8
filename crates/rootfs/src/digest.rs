//! Content digests, which identify the blobs of an image.

use std::io::{self, Read};

use ring::digest::{Algorithm, Context, SHA256, SHA512};

#[derive(Clone, Debug, derive_more::Display)]
#[display("{name}:{digits}")]
pub(crate) struct Digest {
    algorithm: &'static Algorithm,
    name: &'static str,
    digits: String,
}

impl Digest {
    /// Parses `sha256:HEX` or `sha512:HEX`. No other algorithms are supported.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (name, algorithm, digits) = match text.split_once(':') {
            Some(("sha256", digits)) => ("sha256", &SHA256, digits),
            Some(("sha512", digits)) => ("sha512", &SHA512, digits),
            _ => return None,
        };
        let is_hex = digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let is_full_length = digits.len() == 2 * algorithm.output_len();
        (is_hex && is_full_length).then(|| Self { algorithm, name, digits: digits.to_owned() })
    }

    /// Path of the blob within an OCI layout.
    pub(super) fn path(&self) -> String {
        format!("blobs/{}/{}", self.name, self.digits)
    }

    /// Parses the digest from a blob path, `blobs/ALGORITHM/HEX`.
    pub(super) fn of_path(path: &str) -> Option<Self> {
        Self::parse(&path.strip_prefix("blobs/")?.replace('/', ":"))
    }

    /// Computes the SHA-256 digest of `bytes`.
    pub(super) fn of(bytes: impl Read) -> io::Result<Self> {
        Ok(Self { algorithm: &SHA256, name: "sha256", digits: digits(&SHA256, bytes)? })
    }

    /// Whether `bytes` hash to this digest.
    pub(super) fn matches(&self, bytes: impl Read) -> io::Result<bool> {
        Ok(digits(self.algorithm, bytes)? == self.digits)
    }
}

/// Returns the SHA-256 hash of a stream in hex digits.
///
/// # Errors
/// If the stream cannot be read.
pub fn sha256(bytes: impl Read) -> io::Result<String> {
    digits(&SHA256, bytes)
}

fn digits(algorithm: &'static Algorithm, mut bytes: impl Read) -> io::Result<String> {
    let (mut context, mut buffer) = (Context::new(algorithm), vec![0; 1 << 16]);
    loop {
        match bytes.read(&mut buffer)? {
            0 => return Ok(hex::encode(context.finish())),
            count => context.update(&buffer[..count]),
        }
    }
}
