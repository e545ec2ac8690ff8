//! Reserved labels. Between nodes they encode a child's name and purpose, as all versions expect; clients cannot set them.

use api::ErrorCode;
use api::rules::{NAME_LABEL, RESERVED_LABELS, VOLUME_HELPER_LABEL};
use api::wire::{ForkRequest, Purpose};
use membership::OperationError;

/// Refuses reserved labels on a user's machine.
pub(super) fn check(request: &ForkRequest) -> Result<(), OperationError> {
    if !request.child_purpose.is_user() {
        return Ok(());
    }
    let Some(label) = RESERVED_LABELS.into_iter().find(|label| request.terms.labels.contains_key(*label)) else {
        return Ok(());
    };

    let remedy = match label {
        NAME_LABEL => "name the machine with --name, or with the field `name`",
        _ => "choose a label that does not begin with `farfork.`",
    };
    Err(OperationError::new(ErrorCode::BadRequest, format!("the label {label} is reserved"), remedy))
}

/// Returns a request as it is sent to another node.
pub(super) fn encode(request: &ForkRequest) -> ForkRequest {
    let mut encoded = request.clone();
    if let Some(name) = encoded.name.take() {
        encoded.terms.labels.insert(NAME_LABEL.to_owned(), name);
    }
    encoded
}

/// Decodes the name in a request from another node.
pub(super) fn decode_name(request: &mut ForkRequest) {
    if let Some(name) = request.terms.labels.remove(NAME_LABEL) {
        request.name.get_or_insert(name);
    }
}

/// Decodes the purpose in a request from a member of the cluster. Builds and tasks fork only on their own node.
pub(super) fn decode_purpose(request: &mut ForkRequest) {
    if request.terms.labels.contains_key(VOLUME_HELPER_LABEL) {
        request.child_purpose = Purpose::VolumeHelper;
    }
}
