//! Argument parsers that validate IDs, names and addresses before any request is sent.

use types::{Digest, FullName, Name, NameError};

use ::node::{NodeAddress, ShortId, ShortIdError};

/// What `--on` may say, checked before a node is asked.
pub(super) fn node_or_address(text: &str) -> Result<String, String> {
    // No name has a colon.
    if text.contains(':') {
        let address = text.parse::<NodeAddress>().map_err(|error| format!("{error}: {}", error.remedy()))?;
        return Ok(address.to_string());
    }
    match (Name::parse(text), ShortId::parse(text)) {
        (Err(error), Err(_)) => Err(format!("{error}, and it is no HOST:PORT: {}", error.remedy())),
        _ => Ok(text.to_owned()),
    }
}

/// An id, its end or a digest, checked before a node is asked.
pub(super) fn id_or_digest(text: &str) -> Result<String, ShortIdError> {
    if text.parse::<Digest>().is_ok() { Ok(text.to_owned()) } else { id(text) }
}

/// Like [`id_or_digest`], or a template's name.
pub(super) fn id_digest_or_name(text: &str) -> Result<String, String> {
    match (id_or_digest(text), full_name(text)) {
        (Err(_), Err(error)) => Err(error.to_string()),
        _ => Ok(text.to_owned()),
    }
}

/// A template's name, with a tenant (`team-7/warm`) or without, as it was typed: without one, the node says whose it is.
pub(super) fn full_name(text: &str) -> Result<String, NameError> {
    FullName::parse(text).map(|_| text.to_owned())
}

/// An id or its end, checked before a node is asked.
pub(super) fn id(text: &str) -> Result<String, ShortIdError> {
    ShortId::parse(text).map(|_| text.to_owned())
}
