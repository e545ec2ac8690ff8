//! Entries: the objects that name templates, volumes, checkpoints and paused machines.
//!
//! The key of an entry holds all of its fields, so that one listing shows the whole library:
//!
//! ```text
//! names/TENANT/KIND/SUBJECT.IMAGE.CLUSTER.ID
//! ```
//!
//! Each key is written once. A delayed request therefore cannot overwrite or delete a newer entry.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use store::record::{self, BLOB_LEN_MAX};
use types::{Digest, FullName, MachineId, Name, Secret, Tenant};
use uuid::Uuid;

/// The directory of all entries.
pub(crate) const DIRECTORY: &str = "names";
/// Version of an entry's content.
const FORMAT: u32 = 1;

/// Identifies a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{_0:016x}")]
pub struct ClusterId(pub(crate) u64);

/// A template, a volume, a checkpoint or a paused machine, within a tenant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The template with this name.
    Template(Name),
    /// The paused machine with this ID.
    Paused(MachineId),
    /// The volume with this name.
    Volume(Name),
    /// The record of the checkpoint with this ID. Its image is also a template, which is all that release 34b0956 knows.
    Checkpoint(Uuid),
}

/// A template, a volume, a checkpoint or a paused machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Item {
    /// The owner.
    pub tenant: Tenant,
    /// The name or the ID.
    pub subject: Subject,
}

/// An object that assigns an image to an item, or a tombstone that cancels the assignment.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// The item that has the image.
    pub item: Item,
    /// The digest of its image.
    pub image: Digest,
    /// The cluster that wrote the entry.
    pub cluster: ClusterId,
    /// A UUIDv7, which makes the key unique and tells when it was written.
    pub id: Uuid,
    /// Whether this is a tombstone: the machine that was paused with this image may have been resumed or killed.
    pub is_tombstone: bool,
}

/// The content of an entry. It is stored as a pack record, which has a checksum.
#[derive(Serialize, Deserialize)]
struct Content {
    format: u32,
    key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    record: Option<Secret>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    packs: Option<Vec<String>>,
}

/// The body of an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Details {
    /// The state of a paused machine, a checkpoint or a volume, other than its image.
    pub record: Option<Secret>,
    /// The packs that had the item's blobs when the entry was written. Missing if they are too many, and in release 34b0956.
    pub packs: Option<Vec<Digest>>,
}

impl ClusterId {
    /// Derives the ID from a digest that identifies the cluster.
    #[must_use]
    pub fn of(authority: Digest) -> Self {
        let [a, b, c, d, e, f, g, h, ..] = *authority.as_bytes();
        Self(u64::from_be_bytes([a, b, c, d, e, f, g, h]))
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        u64::from_str_radix(text, 16).ok().map(Self)
    }
}

impl Entry {
    /// Returns a new entry that is not a tombstone.
    #[must_use]
    pub fn new(item: Item, image: Digest, cluster: ClusterId) -> Self {
        Self { item, image, cluster, id: Uuid::now_v7(), is_tombstone: false }
    }

    /// Returns the entry's key, relative to the prefix.
    #[must_use]
    pub fn key(&self) -> String {
        let Self { item: Item { tenant, subject }, image, cluster, id, is_tombstone } = self;
        let subject = match subject {
            Subject::Template(name) => format!("templates/{name}"),
            Subject::Volume(name) => format!("volumes/{name}"),
            Subject::Checkpoint(id) => format!("checkpoints/{id}"),
            Subject::Paused(machine) if *is_tombstone => format!("resumed/{machine}"),
            Subject::Paused(machine) => format!("paused/{machine}"),
        };
        format!("{DIRECTORY}/{tenant}/{subject}.{image}.{cluster}.{}", id.simple())
    }

    /// Parses a key. Returns `None` for an object that is not an entry.
    pub(crate) fn parse(key: &str) -> Option<Self> {
        let [DIRECTORY, tenant, kind, file] = key.splitn(4, '/').collect::<Vec<_>>()[..] else { return None };
        let [id, cluster, image, subject] = file.rsplitn(4, '.').collect::<Vec<_>>()[..] else { return None };
        let subject = match kind {
            "templates" => Subject::Template(subject.parse().ok()?),
            "volumes" => Subject::Volume(subject.parse().ok()?),
            "checkpoints" => Subject::Checkpoint(subject.parse().ok()?),
            _ => Subject::Paused(MachineId::from_uuid(subject.parse().ok()?)),
        };
        let entry = Self {
            item: Item { tenant: tenant.parse().ok()?, subject },
            image: image.parse().ok()?,
            cluster: ClusterId::parse(cluster)?,
            id: id.parse().ok()?,
            is_tombstone: kind == "resumed",
        };
        (entry.key() == key).then_some(entry)
    }

    /// Returns the time since the entry was written, by the clock of its writer.
    pub(crate) fn age(&self, now: SystemTime) -> Duration {
        let seconds = self.id.get_timestamp().map_or(0, |written| written.to_unix().0);
        now.duration_since(UNIX_EPOCH + Duration::from_secs(seconds)).unwrap_or_default()
    }

    /// Encodes the entry's content. Returns `None` if the record is too long.
    pub(crate) fn encode(&self, details: &Details) -> Option<Vec<u8>> {
        let packs = details.packs.as_ref().map(|packs| packs.iter().map(Digest::to_string).collect());
        [packs, None].into_iter().find_map(|packs| {
            let content = Content { format: FORMAT, key: self.key(), record: details.record.clone(), packs };
            let json = serde_json::to_vec(&content).ok()?;
            (json.len() <= BLOB_LEN_MAX).then(|| record::encode(Digest::of(&json), &json))
        })
    }

    /// Verifies and decodes the entry's content. Errors do not quote the content, which has secrets.
    pub(crate) fn decode(&self, bytes: &[u8]) -> Result<Details, String> {
        let json = record::decode(bytes).map_err(|error| error.to_string())?.blob;
        let content = serde_json::from_slice::<Content>(&json).ok().filter(|content| content.format == FORMAT);
        let Content { key, record, packs, .. } = content.ok_or("the entry has a format that this farfork cannot read")?;
        let packs = packs.and_then(|packs| packs.iter().map(|pack| pack.parse().ok()).collect());
        if key == self.key() { Ok(Details { record, packs }) } else { Err("the content belongs to another entry".to_owned()) }
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.subject {
            Subject::Template(name) => write!(f, "template {}", FullName { tenant: self.tenant.clone(), name: name.clone() }),
            Subject::Volume(name) => write!(f, "volume {}", FullName { tenant: self.tenant.clone(), name: name.clone() }),
            Subject::Checkpoint(id) => write!(f, "checkpoint {id}"),
            Subject::Paused(machine) => write!(f, "paused machine {machine}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_survives_its_key_and_content_is_bound_to_it() {
        let entry = |subject| Entry::new(Item { tenant: Tenant::default(), subject }, Digest::of(b"image"), ClusterId(7));
        let template = entry(Subject::Template("app.v2".parse().unwrap()));
        let paused = entry(Subject::Paused(MachineId::from_uuid(Uuid::now_v7())));
        for entry in [
            entry(Subject::Volume("data".parse().unwrap())),
            template.clone(),
            paused.clone(),
            Entry { is_tombstone: true, ..paused.clone() },
        ] {
            assert_eq!(Entry::parse(&entry.key()), Some(entry));
        }
        for stray in ["names/readme", "names/default/templates/app", &paused.key().replace("/paused/", "/other/")] {
            assert_eq!(Entry::parse(stray), None, "{stray}");
        }
        let details = Details { record: Some("hunter2".to_owned().into()), packs: Some(vec![Digest::of(b"pack")]) };
        let mut content = paused.encode(&details).unwrap();
        assert_eq!(paused.decode(&content), Ok(details));
        assert!(template.decode(&content).is_err());
        *content.last_mut().unwrap() ^= 1;
        assert!(paused.decode(&content).is_err());
        assert_eq!(paused.encode(&Details { record: Some("a".repeat(BLOB_LEN_MAX).into()), packs: None }), None);
        let many = Details { record: None, packs: Some(vec![Digest::of(b"pack"); 10_000]) };
        assert_eq!(paused.decode(&paused.encode(&many).unwrap()), Ok(Details::default()));
    }
}
