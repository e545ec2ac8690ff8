//! The names of the hidden templates that hold checkpoints.

use types::{FullName, Name, Tenant};
use uuid::Uuid;

const PREFIX: &str = "farfork-checkpoint.";

/// Returns the name of the template that holds a checkpoint.
pub(super) fn template_of(tenant: &Tenant, id: Uuid) -> FullName {
    FullName { tenant: tenant.clone(), name: Name::parse(&format!("{PREFIX}{}", id.simple())).expect("hex digits are valid") }
}

/// Returns the ID of the checkpoint that a template holds.
pub(super) fn id_in(name: &Name) -> Option<Uuid> {
    Uuid::try_parse(name.as_str().strip_prefix(PREFIX)?).ok()
}

/// Returns whether a template holds a checkpoint. Listings leave those out.
pub(super) fn is_checkpoint_name(name: &Name) -> bool {
    id_in(name).is_some()
}
