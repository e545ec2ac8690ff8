//! Names under which paused machines are saved in the store.

use control::state::ImageKey;
use types::{FullName, MachineId, Name};

/// Prefix and total length of a paused machine's name in the store.
const FILE: &str = "paused.";
const FILE_LEN: usize = FILE.len() + 32 + 1 + 16;

/// Returns a paused machine's name in the store. Each pause gets a different name.
///
/// # Panics
/// Never: hex digits form a valid name.
#[must_use]
pub fn file_of(id: MachineId, image: &ImageKey) -> FullName {
    let name = format!("{FILE}{}.{:.16}", id.as_uuid().simple(), image.digest.to_string());
    FullName { tenant: image.tenant.clone(), name: Name::parse(&name).expect("hex digits are valid") }
}

/// Whether a name in the store is that of a paused machine.
#[must_use]
pub fn is_paused_machine(name: &FullName) -> bool {
    let name = name.name.as_str();
    let is_of_digits = |rest: &str| rest.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'.');
    name.len() == FILE_LEN && name.strip_prefix(FILE).is_some_and(is_of_digits)
}
