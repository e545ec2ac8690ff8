//! Names under which paused machines are saved in the store.

use control::state::ImageKey;
use types::{FullName, MachineId, Name};

/// How the names of paused machines in the store begin, and how long they are.
const FILE: &str = "paused.";
const FILE_LEN: usize = FILE.len() + 32 + 1 + 16;

/// What a paused machine is called in the store. Each of its pauses has a name of its own.
///
/// # Panics
/// Never: hex digits make a name.
#[must_use]
pub fn file_of(id: MachineId, image: &ImageKey) -> FullName {
    let name = format!("{FILE}{}.{:.16}", id.as_uuid().simple(), image.digest.to_string());
    FullName { tenant: image.tenant.clone(), name: Name::parse(&name).expect("hex digits") }
}

pub(super) fn is_file(name: &FullName) -> bool {
    let name = name.name.as_str();
    let is_of_digits = |rest: &str| rest.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'.');
    name.len() == FILE_LEN && name.strip_prefix(FILE).is_some_and(is_of_digits)
}
