//! The encoding of an object's kind in its name. Stored objects have only these names, in the log and in
//! the store, so they cannot change. No other module builds or parses them.
//!
//! | kind | name |
//! |---|---|
//! | build, snapshot | `build.NODE.TIME`, `snapshot.MACHINE.TIME` |
//! | entry of the build cache | `cache.HASH` |
//! | checkpoint | `farfork-checkpoint.ID` |
//! | paused machine | `paused.MACHINE.DIGEST` |
//! | volume | `volume.DIGEST` for a version; `volume.VOLUME.MACHINE` for what a writer has flushed last |
//! | template | any other |

use types::{Digest, FullName, MachineId, Name, Tenant};
use uuid::Uuid;

use crate::state::ImageKey;

const CACHE: &str = "cache.";
const CACHE_DIGITS: usize = 40;
const CHECKPOINT: &str = "farfork-checkpoint.";
const PAUSED: &str = "paused.";
const PAUSED_SUFFIX_LEN: usize = 32 + 1 + 16;
const VOLUME: &str = "volume.";
const VOLUME_SUFFIX_LEN: usize = 56;

/// The kind of a stored object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Kind {
    /// An image under a name that a user chose.
    Template,
    /// The result of an SDK's build. Tags point at it.
    Build,
    /// A snapshot that an SDK has taken. Tags point at it.
    Snapshot,
    /// An entry of the build cache.
    Cache,
    /// A checkpoint, or the state of a branch or merge.
    Checkpoint,
    /// A paused machine.
    Paused,
    /// A version of a volume.
    Volume,
    /// Outputs of a job's tasks.
    Outputs,
}

impl Kind {
    /// Returns the kind of the image that has this name.
    #[must_use]
    pub fn of(name: &Name) -> Self {
        let text = name.as_str();
        let has_digits = |prefix: &str, len: usize, separator: Option<u8>| {
            let is_digit = |byte: u8| byte.is_ascii_hexdigit() || Some(byte) == separator;
            text.strip_prefix(prefix).is_some_and(|rest| rest.len() == len && rest.bytes().all(is_digit))
        };
        if has_digits(PAUSED, PAUSED_SUFFIX_LEN, Some(b'.')) {
            Self::Paused
        } else if has_digits(VOLUME, VOLUME_SUFFIX_LEN, Some(b'.')) {
            Self::Volume
        } else if has_digits(CACHE, CACHE_DIGITS, None) {
            Self::Cache
        } else if checkpoint_id(name).is_some() {
            Self::Checkpoint
        } else {
            [Self::Build, Self::Snapshot].into_iter().find(|kind| source_of(*kind, text).is_some()).unwrap_or(Self::Template)
        }
    }

    /// Returns whether this is a build or a snapshot, whose other names are tags.
    #[must_use]
    pub fn is_generated(self) -> bool {
        matches!(self, Self::Build | Self::Snapshot)
    }

    /// Returns whether listings of templates show objects of this kind.
    #[must_use]
    pub fn is_template(self) -> bool {
        self == Self::Template || self.is_generated()
    }

    /// Returns whether an image of this kind is of no use without its record in the log. Users cannot choose such names.
    #[must_use]
    pub fn needs_record(self) -> bool {
        matches!(self, Self::Checkpoint | Self::Paused | Self::Volume | Self::Outputs)
    }
}

/// Returns the name of a build or a snapshot. `source` is the ID of the node or machine that the image comes from, and `id` a
/// UUID of version 7, of which the name keeps 22 digits.
#[must_use]
pub fn generated(kind: Kind, source: &Uuid, id: Uuid) -> Name {
    parse(&format!("{kind}.{}.{:.22}", source.simple(), id.simple().to_string()))
}

/// Returns the ID of the node or machine in a name from [`generated`], or `None` if the name is not of this kind.
#[must_use]
pub fn source_of(kind: Kind, name: &str) -> Option<Uuid> {
    Uuid::try_parse(name.strip_prefix::<&str>(kind.into())?.strip_prefix('.')?.split_once('.')?.0).ok()
}

/// Returns the ID of a build or a snapshot: the last part of its name, padded with zeros.
#[must_use]
pub fn generated_id(name: &Name) -> Option<Uuid> {
    let (_, time) = name.as_str().rsplit_once('.').filter(|_| Kind::of(name).is_generated())?;
    Uuid::try_parse(&format!("{time:0<32}")).ok()
}

/// Returns the name of the cache entry whose key has this hash.
#[must_use]
pub fn cache(hash: Digest) -> Name {
    parse(&format!("{CACHE}{:.CACHE_DIGITS$}", hash.to_string()))
}

/// Returns the name of a checkpoint's image.
#[must_use]
pub fn checkpoint(tenant: &Tenant, id: Uuid) -> FullName {
    full(tenant, &format!("{CHECKPOINT}{}", id.simple()))
}

/// Returns the ID in a name from [`checkpoint`].
#[must_use]
pub fn checkpoint_id(name: &Name) -> Option<Uuid> {
    Uuid::try_parse(name.as_str().strip_prefix(CHECKPOINT)?).ok()
}

/// Returns the name of a paused machine's image. Each pause gets a different one.
#[must_use]
pub fn paused(id: MachineId, image: &ImageKey) -> FullName {
    full(&image.tenant, &format!("{PAUSED}{}.{:.16}", id.as_uuid().simple(), image.digest.to_string()))
}

/// Returns the machine in a name from [`paused`].
#[must_use]
pub fn paused_machine(name: &Name) -> Option<MachineId> {
    let (id, _) = name.as_str().strip_prefix(PAUSED)?.split_once('.').filter(|_| Kind::of(name) == Kind::Paused)?;
    Uuid::try_parse(id).ok().map(MachineId::from_uuid)
}

/// Returns the name of a version of a volume.
#[must_use]
pub fn volume_version(key: &ImageKey) -> FullName {
    full(&key.tenant, &format!("{VOLUME}{:.VOLUME_SUFFIX_LEN$}", key.digest.to_string()))
}

/// Returns the name of what a machine has flushed to a volume last.
#[must_use]
pub fn volume_writer(tenant: &Tenant, volume: Uuid, machine: MachineId) -> FullName {
    let suffix = format!("{}.{}", volume.simple(), machine.as_uuid().simple());
    full(tenant, &format!("{VOLUME}{}", &suffix[suffix.len() - VOLUME_SUFFIX_LEN..]))
}

/// Returns the name of the disk that a machine has left at its end. It has the format of a volume.
#[must_use]
pub fn kept_disk(tenant: &Tenant, machine: MachineId) -> FullName {
    volume_writer(tenant, Uuid::nil(), machine)
}

/// Returns whether a name is from [`kept_disk`].
#[must_use]
pub fn is_kept_disk(name: &Name) -> bool {
    is_volume_writer(name, Uuid::nil())
}

/// Returns whether a name is from [`volume_writer`] for this volume.
#[must_use]
pub fn is_volume_writer(name: &Name, volume: Uuid) -> bool {
    let ids = name.as_str().strip_prefix(VOLUME).and_then(|suffix| suffix.split_once('.'));
    Kind::of(name) == Kind::Volume && ids.is_some_and(|(digits, _)| volume.simple().to_string().ends_with(digits))
}

fn full(tenant: &Tenant, name: &str) -> FullName {
    FullName { tenant: tenant.clone(), name: parse(name) }
}

fn parse(name: &str) -> Name {
    Name::parse(name).expect("a prefix and hex digits are a valid name")
}
