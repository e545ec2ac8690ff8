//! Join tokens: short strings that an administrator gives to a new node. A token is shown once. It can be used once, unless it
//! is that of a pool.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use control::state::pool::worker_name;
use identity::certificate::Fingerprint;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::{Digest, Name, NodeId};

const PREFIX: &str = "ffjoin1-";
const REUSABLE_PREFIX: &str = "ffpool1-";
/// Maximum length of a token, in characters.
const TEXT_MAX: usize = 2048;
/// Maximum number of voter addresses in a token.
pub const ADDRESSES_MAX: usize = 8;

/// A join token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
// Omits the token's secret, so that it cannot end up in logs.
#[debug("JoinToken({name:?}, {addresses:?})")]
pub struct JoinToken {
    /// The addresses of voters.
    pub addresses: Vec<SocketAddr>,
    /// Fingerprint of the cluster's CA certificate.
    pub authority: Digest,
    /// The name that the node will have, or that of its pool.
    pub name: Name,
    /// Random secret that the joining node presents to a voter to prove that it was given the token.
    pub secret: [u8; 32],
    /// Whether any number of nodes can use the token. The prefix says so.
    #[serde(skip)]
    pub is_reusable: bool,
}

/// Reason why a string is not a join token.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("invalid join token: {0}")]
pub struct TokenError(&'static str);

impl TokenError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        "use the whole line that `farfork cluster token` printed on a voter"
    }
}

impl JoinToken {
    /// Returns the digest under which the cluster stores the secret.
    #[must_use]
    pub fn digest(secret: &[u8; 32]) -> Digest {
        Digest::of(&[b"farfork join token".as_slice(), secret].concat())
    }

    /// Returns the name that a node gets.
    #[must_use]
    pub fn name_for(&self, node: NodeId) -> Name {
        worker_name(&self.name, node).filter(|_| self.is_reusable).unwrap_or_else(|| self.name.clone())
    }

    /// Returns the fingerprint of the CA certificate.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint(self.authority)
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = postcard::to_vec(self).expect("serialization cannot fail");
        // Append a checksum, so that a mistyped token can be told apart from an expired token.
        let sum = blake3::hash(&bytes);
        bytes.extend(&sum.as_bytes()[..4]);
        write!(f, "{}{}", if self.is_reusable { REUSABLE_PREFIX } else { PREFIX }, hex::encode(&bytes))
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let reusable = text.trim().strip_prefix(REUSABLE_PREFIX);
        let text = reusable.or(text.trim().strip_prefix(PREFIX));
        let text = text.ok_or(TokenError("it does not begin with ffjoin1- or ffpool1-"))?;
        if text.len() > TEXT_MAX {
            return Err(TokenError("it is too long"));
        }
        let bytes =
            hex::decode(text).map_err(|_| TokenError("it has a non-hexadecimal character, or a character is missing"))?;
        let (body, sum) = bytes.split_last_chunk::<4>().ok_or(TokenError("it is too short"))?;
        if blake3::hash(body).as_bytes()[..4] != sum[..] {
            return Err(TokenError("checksum mismatch: part of it was changed or lost"));
        }
        match postcard::take_from_bytes::<Self>(body) {
            Ok((token, [])) if (1..=ADDRESSES_MAX).contains(&token.addresses.len()) => {
                Ok(Self { is_reusable: reusable.is_some(), ..token })
            }
            _ => Err(TokenError("it was created by another version of farfork")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips_and_altered_tokens_are_rejected() {
        let token = JoinToken {
            addresses: vec!["192.0.2.7:7117".parse().unwrap(), "[2001:db8::1]:7117".parse().unwrap()],
            authority: Digest::of(b"authority"),
            name: Name::parse("node-2").unwrap(),
            secret: [7; 32],
            is_reusable: false,
        };
        let text = token.to_string();
        assert_eq!(format!(" {text}\n").parse(), Ok(token.clone()));
        let reusable = JoinToken { is_reusable: true, ..token.clone() };
        assert_eq!(reusable.to_string().parse(), Ok(reusable));
        assert!(!format!("{token:?}").contains("7, 7"), "secrets are not printed");
        for bad in [
            &text[1..],
            &text[..text.len() - 1],
            &text[..text.len() - 2],
            &text.replacen('7', "8", 1),
            "ffjoin1-",
            "",
            "ffjoin1-zz",
        ] {
            assert!(bad.parse::<JoinToken>().is_err(), "{bad}");
        }
        assert!(format!("{PREFIX}{}", "00".repeat(5000)).parse::<JoinToken>().is_err());
        let mut rng = fastrand::Rng::with_seed(7);
        for _ in 0..2000 {
            let mut bytes = text.clone().into_bytes();
            let at = rng.usize(8..bytes.len());
            bytes[at] = *rng.choice(b"0123456789abcdefg").unwrap();
            let changed = String::from_utf8(bytes).unwrap();
            assert!(changed == text || changed.parse::<JoinToken>().is_err(), "{changed}");
        }
    }
}
