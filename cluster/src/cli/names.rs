//! Argument parsers that validate IDs, names and addresses before any request is sent.

use types::{Digest, FullName, Name, NameError, Tenant};

use api::rules::{docker_name, machine_name};
use api::{NetworkName, NodeAddress, ShortId, ShortIdError};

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

/// Validates the name, ID or ID suffix of a machine.
pub(super) fn machine(text: &str) -> Result<String, String> {
    match (ShortId::parse(text), machine_name(text, &Tenant::default_tenant())) {
        (Err(error @ ShortIdError::Length { .. }), Err(_)) => Err(error.to_string()),
        (Err(_), Err(error)) => Err(format!("it is neither an ID of 4 to 32 hex digits nor a name: {error}")),
        _ => Ok(text.to_owned()),
    }
}

/// Like [`machine`], but also accepts the digest of an image.
pub(super) fn machine_or_image(text: &str) -> Result<String, String> {
    id_or_digest(text).or_else(|_| machine(text))
}

/// Validates the name of a new machine.
pub(super) fn new_machine(text: &str) -> Result<String, String> {
    Name::parse(text).map_err(|error| format!("{error}: {}", error.remedy()))?;
    machine_name(text, &Tenant::default_tenant()).map_err(|error| format!("{error}: {}", error.remedy()))?;
    Ok(text.to_owned())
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

/// Like [`full_name`], for a private network or its copy.
pub(super) fn network(text: &str) -> Result<String, NameError> {
    NetworkName::parse_of(text, &Tenant::default_tenant()).map(|_| text.to_owned())
}

/// Like [`network`], but also accepts the name that a network has in the Docker API, which may be longer and have capitals.
pub(super) fn any_network(text: &str) -> Result<String, NameError> {
    let is_dockers = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    network(text).or_else(|error| if is_dockers { Ok(docker_name(text)) } else { Err(error) })
}

/// Validates an ID or an ID suffix.
pub(super) fn id(text: &str) -> Result<String, ShortIdError> {
    ShortId::parse(text).map(|_| text.to_owned())
}
