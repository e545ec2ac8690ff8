//! Argument parsers that validate IDs, names and addresses before any request is sent.

use types::{Digest, FullName, Name, NameError};

use ::node::{NodeAddress, ShortId, ShortIdError};

/// Validates the value of `--on`: a node name, a node ID or `HOST:PORT`.
pub(super) fn node_or_address(text: &str) -> Result<String, String> {
    // Names contain no colon.
    if text.contains(':') {
        let address = text.parse::<NodeAddress>().map_err(|error| format!("{error}: {}", error.remedy()))?;
        return Ok(address.to_string());
    }
    match (Name::parse(text), ShortId::parse(text)) {
        (Err(error), Err(_)) => Err(format!("{error}, and the value is not a HOST:PORT address either: {}", error.remedy())),
        _ => Ok(text.to_owned()),
    }
}

/// Validates an ID, an ID suffix or a digest.
pub(super) fn id_or_digest(text: &str) -> Result<String, ShortIdError> {
    if text.parse::<Digest>().is_ok() { Ok(text.to_owned()) } else { id(text) }
}

/// Like [`id_or_digest`], but also accepts a template name.
pub(super) fn id_digest_or_name(text: &str) -> Result<String, String> {
    match (id_or_digest(text), full_name(text)) {
        (Err(_), Err(error)) => Err(error.to_string()),
        _ => Ok(text.to_owned()),
    }
}

/// Validates a template name with an optional tenant (`team-7/warm`). It is returned unchanged: the node supplies the default
/// tenant.
pub(super) fn full_name(text: &str) -> Result<String, NameError> {
    FullName::parse(text).map(|_| text.to_owned())
}

/// Validates an ID or an ID suffix.
pub(super) fn id(text: &str) -> Result<String, ShortIdError> {
    ShortId::parse(text).map(|_| text.to_owned())
}
