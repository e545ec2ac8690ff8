//! Limits and derived values on which clients and nodes must agree.

use control::state::JobId;
use types::{Digest, FullName, NameError, Tenant};
use uuid::Uuid;

use crate::ShortId;

pub use control::state::NAME_LABEL;

/// Label that shows which template a machine is building.
pub const BUILD_LABEL: &str = "farfork.build";
/// Label that shows which volume a machine has mounted for the E2B gateway. Between nodes, it also encodes that purpose.
pub const VOLUME_HELPER_LABEL: &str = "farfork.volume-helper";
/// Label that shows that a machine belongs to a diff or a merge.
pub const DIFF_LABEL: &str = "farfork.diff";
/// Labels that a client's request must not have.
pub const RESERVED_LABELS: [&str; 4] = [NAME_LABEL, BUILD_LABEL, VOLUME_HELPER_LABEL, DIFF_LABEL];
/// Label that holds the source of a machine whose template has only a hidden name, such as `docker://python:3.13`.
pub const TEMPLATE_LABEL: &str = "farfork.template";
/// Label of a container's machine, with its Compose service or else the container's name.
pub const SERVICE_LABEL: &str = "docker.service";
/// Label with the number of seconds for which a machine stays paused after its lifetime has expired.
pub const KEEP_PAUSED_LABEL: &str = "farfork.keep-paused";
/// Label with the ID of the container that a machine runs for Docker's API.
pub const CONTAINER_LABEL: &str = "docker.container";
/// Label with the settings of a sandbox of E2B's API.
pub const E2B_LABEL: &str = "farfork.e2b";
/// The start of the keys of the records that only nodes may change, such as those of networks.
pub const RESERVED_RECORDS: &str = "farfork.";
/// The start of the keys of the records of groups' snapshots.
pub const GROUP_SNAPSHOT_RECORDS: &str = "farfork.group-snapshot/";
/// The start of the keys of the records of Docker's images.
pub const DOCKER_IMAGE_RECORDS: &str = "docker/1/image/";
/// Message of the checkpoint as which a backup holds a running machine.
pub const BACKUP_MESSAGE: &str = "running at the backup";
/// The templates that a node builds at their first use.
pub const BUILT_IN_TEMPLATES: [&str; 2] = ["base", "python"];
/// Default RAM of a template that is built from a registry's image or a Dockerfile.
pub const IMAGE_MEMORY_BYTES: u64 = 1 << 30;
/// Default disk size of such a template.
pub const IMAGE_DISK_BYTES: u64 = 20 << 30;
/// Maximum number of children or IDs in one request.
pub const COUNT_MAX: u64 = 10_000;
/// Maximum size of a trusted node's certificate, in bytes.
pub const PEM_BYTES_MAX: usize = 16 << 10;
/// Prefix that marks a value as the name of a saved image, in places that also accept an image ID.
pub const NAME_PREFIX: &str = "name:";
/// Prefix of every user token, so that a leaked token can be recognized.
pub const TOKEN_PREFIX: &str = "ffuser_";
/// Prefix of a token in the format of an E2B API key.
pub const KEY_PREFIX: &str = "e2b_";
/// Names of the environment variables that tell a program which job, task and attempt it runs for.
pub const TASK_VARIABLES: [&str; 3] = ["FARFORK_JOB", "FARFORK_TASK", "FARFORK_ATTEMPT"];
/// Name of the global variable in which evaluated code gets its input.
pub const INPUT_GLOBAL: &str = "INPUT";

/// Returns the key of the default tenant's record which says that the user with this credential was removed. That tenant's users
/// can read the key, so it does not have the credential itself.
#[must_use]
pub fn removed_user_key(credential: Digest) -> String {
    format!("{RESERVED_RECORDS}removed-user/{}", Digest::of(credential.as_bytes()))
}

/// A machine without a memory limit is expected to dirty 1/`DIRTY_SHARE` of its image's size, and at least `DIRTY_BYTES_MIN`.
const DIRTY_SHARE: u64 = 4;
const DIRTY_BYTES_MIN: u64 = 1 << 20;

/// Estimates how many bytes of private memory a child will use, given the size of its image in bytes.
#[must_use]
pub fn expected_dirty(image_bytes: u64) -> u64 {
    (image_bytes / DIRTY_SHARE).max(DIRTY_BYTES_MIN)
}

/// Returns a token in the format of an E2B API key.
#[must_use]
pub fn as_key(token: &str) -> String {
    token.replacen(TOKEN_PREFIX, KEY_PREFIX, 1)
}

/// Derives a job's ID from its tenant and key, or generates a new ID if there is no key.
#[must_use]
pub fn job_id(tenant: &str, key: Option<&str>) -> JobId {
    let Some(key) = key else { return JobId(Uuid::now_v7()) };
    let digest = Digest::of(format!("farfork job\0{tenant}\0{key}").as_bytes());
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest.as_bytes()[..16]);
    JobId(uuid::Builder::from_custom_bytes(bytes).into_uuid())
}

/// Parses `NAME` or `TENANT/NAME` as the name of a machine. A bare name belongs to `tenant`.
///
/// # Errors
/// Fails if it is not a valid name, or could be read as something else.
pub fn machine_name(text: &str, tenant: &Tenant) -> Result<FullName, MachineNameError> {
    let full = FullName::parse_of(text, tenant)?;
    let name = full.name.as_str();
    let digits = name.bytes().filter(u8::is_ascii_hexdigit).count();
    if digits >= ShortId::MIN && digits + name.matches('-').count() == name.len() {
        return Err(MachineNameError::LikeId(name.to_owned()));
    }
    // `/v1/machines/kill` is a route.
    if name == "kill" { Err(MachineNameError::Reserved) } else { Ok(full) }
}

/// Returns whether a text that identifies a machine is a name, and not an ID.
#[must_use]
pub fn is_machine_name(text: &str) -> bool {
    machine_name(text, &Tenant::default_tenant()).is_ok()
}

/// Reason why a text is not the name of a machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum MachineNameError {
    #[error(transparent)]
    Invalid(#[from] NameError),
    #[error("the name {0} could be read as an ID, since it has only hex digits")]
    LikeId(String),
    #[error("the name kill is reserved")]
    Reserved,
}

impl MachineNameError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Invalid(error) => error.remedy(),
            Self::LikeId(_) => "add a letter after f, a dot or an underscore",
            Self::Reserved => "choose another name",
        }
    }
}

/// Returns farfork's name for a volume or network of Docker, whose names may be longer and have capitals.
#[must_use]
pub fn docker_name(name: &str) -> String {
    match types::Name::parse(name) {
        Ok(_) => name.to_owned(),
        Err(_) => format!("docker.{:.32}", Digest::of(name.as_bytes()).to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_is_both_a_name_and_an_id() {
        for name in ["a", "abc", "a-b-c", "web-1", "cafe_1", "1.2.3.4", "red/a"] {
            assert!(is_machine_name(name) && ShortId::parse(name).is_err(), "{name}");
        }
        for other in ["cafe", "1234", "dead-beef", "red/cafe", "Web", "a b", "", "kill", "a/b/c", &"0".repeat(64)] {
            assert!(!is_machine_name(other), "{other}");
        }
    }
}
