//! The manifest of a backup:
//!
//! ```text
//! "ffbackup"   format (u32, little-endian)   digest of the rest (32 bytes)   summary   sealed records   machines   silent voters
//! ```
//!
//! All parts are encoded with postcard, like the Raft log whose types they contain. Listing, verifying and pruning need only the
//! summary. The records have its digest, so a restore notices a summary that was replaced.
//!
//! Format 1 lacks the last two. Before format 3, the parts of jobs were not encrypted.

use std::collections::BTreeMap;
use std::fmt;

use api::wire::{Backup, BackupProblem};
use control::state::{Claim, ClaimKey, JobId, Quota, Rights, StoredSecret};
use membership::seal::{DataKey, Passphrase, SealError, Sealed};
use node::settings::generate_secret;
use serde::{Deserialize, Serialize};
use storage::import::{CheckpointRecord, VolumeRecord};
use types::{Digest, FullName, MachineId, Name, Secret, Tenant};
use uuid::Uuid;

use crate::BackupError;

const MAGIC: [u8; 8] = *b"ffbackup";
pub(crate) const FIRST_FORMAT: u32 = 1;
pub(crate) const WITH_MACHINES: u32 = 2;
pub(crate) const WITH_SEALED_JOBS: u32 = 3;
/// Maximum size of a manifest in bytes.
pub(crate) const LEN_MAX: usize = 256 << 20;

/// A backup, whose records are still encrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub(crate) summary: Summary,
    sealed: Sealed,
}

/// The part of a backup that is not secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) id: Uuid,
    pub(crate) created_unix_ms: u64,
    pub(crate) cluster: Digest,
    pub(crate) items: Vec<Item>,
    /// The kind and the name of each object that the backup lacks, and the cause.
    pub(crate) missing: Vec<(Kind, String, String)>,
    /// Encoded at the end of the manifest.
    #[serde(skip)]
    pub(crate) machines: Machines,
    /// Voters that did not list their templates, and may have some that the backup lacks. Encoded after the machines.
    #[serde(skip)]
    pub(crate) silent_voters: Vec<String>,
    /// Whether the parts of jobs are encrypted, which the format tells.
    #[serde(skip)]
    pub(crate) has_sealed_jobs: bool,
}

/// The machine of each paused machine and checkpoint, including missing ones, by [`Item::name`].
pub(crate) type Machines = BTreeMap<String, Machine>;

/// A machine that objects belong to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) id: MachineId,
    pub(crate) tenant: Tenant,
    pub(crate) name: Option<String>,
}

/// An object that cannot be restored, wholly or in part.
pub(crate) struct Gap {
    pub(crate) kind: Kind,
    /// `None` if the backup does not tell it.
    pub(crate) tenant: Option<Tenant>,
    pub(crate) name: String,
    pub(crate) cause: String,
}

/// An object in the listing of a backup.
#[derive(Debug, Serialize)]
pub struct ListedObject {
    /// Its kind.
    pub kind: String,
    /// Its name or ID.
    pub name: String,
    /// The name of its machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
}

/// An object, as far as it is not secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Item {
    pub(crate) kind: Kind,
    /// `None` for what belongs to the whole cluster, which has no data.
    pub(crate) tenant: Option<Tenant>,
    /// The name or ID, as commands print it.
    pub(crate) name: String,
    /// Its image, followed by the versions of volumes that this has mounted.
    pub(crate) images: Vec<Digest>,
    /// Its other data. Each part is a list of blobs.
    pub(crate) parts: Vec<Vec<Digest>>,
}

/// The kinds of objects, in the order in which they are restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Kind {
    User,
    Quota,
    #[strum(serialize = "secrets_ca")]
    SecretsAuthority,
    Secret,
    Claims,
    Template,
    Tag,
    Volume,
    Paused,
    Checkpoint,
    Base,
    Job,
    Record,
    /// A running machine that the backup lacks. The others are checkpoints.
    Machine,
}

/// The rest of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Record {
    User {
        name: Name,
        credential: Digest,
        rights: Rights,
        expires_unix_ms: Option<u64>,
    },
    Quota(Quota),
    SecretsAuthority {
        certificate: String,
        key: Secret,
    },
    Secret(String, Box<StoredSecret>),
    Claims(Vec<(ClaimKey, Claim)>),
    Template(Name),
    Tag(Name),
    Volume(Name, VolumeRecord),
    Paused(MachineId, Secret),
    Checkpoint(Uuid, CheckpointRecord),
    /// The parts are the job, its payload or nothing, and then batches of outputs.
    Job(JobId),
    /// The key and the value of a tenant's record.
    Value(String, Secret),
    /// The tenant's `submit` users may build images. Its kind is that of quotas.
    SubmitBuilds,
    /// Like `Job`, with parts that this key has encrypted. They hold the job's variables.
    SealedJob(JobId, DataKey),
}

/// The encrypted part of a backup.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Records {
    summary: Digest,
    /// The certificate and the key of the cluster's CA, as PEM.
    authority: (String, Secret),
    /// One for each item.
    records: Vec<Record>,
}

/// An item with its record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Object {
    pub(crate) item: Item,
    pub(crate) record: Record,
}

/// The CA of a backup's cluster, as the contents of a voter's files.
#[derive(Debug)]
pub struct AuthorityFiles {
    /// `ca.pem`.
    pub certificate: String,
    /// `ca.sealed`.
    pub sealed_key: Vec<u8>,
}

impl Manifest {
    /// Encrypts the records of a summary's items.
    pub(crate) fn seal(
        summary: Summary,
        records: Vec<Record>,
        authority: (String, Secret),
        passphrase: &Passphrase,
    ) -> Result<Self, BackupError> {
        let records = Records { summary: summary.digest(), authority, records };
        Ok(Self { summary, sealed: Sealed::seal(&encode(&records), passphrase)? })
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, BackupError> {
        let format = if self.summary.has_sealed_jobs { WITH_SEALED_JOBS } else { WITH_MACHINES };
        let bytes = frame(format, &encode(&(self, &self.summary.machines, &self.summary.silent_voters)));
        if bytes.len() > LEN_MAX { Err(BackupError::TooLarge(LEN_MAX >> 20)) } else { Ok(bytes) }
    }

    /// Verifies and decodes the manifest of backup `id`.
    pub(crate) fn decode(id: Uuid, bytes: &[u8]) -> Result<Self, BackupError> {
        let damaged = |why| BackupError::Damaged { id, why };
        let rest = bytes.strip_prefix(&MAGIC).ok_or(damaged("its manifest is not one"))?;
        let (format, rest) = rest.split_first_chunk().ok_or(damaged("its manifest is truncated"))?;
        let format = u32::from_le_bytes(*format);
        if !(FIRST_FORMAT..=WITH_SEALED_JOBS).contains(&format) {
            return Err(BackupError::Newer { id, found: format });
        }
        let checked = rest.split_first_chunk().filter(|(digest, body)| Digest::of(body) == Digest::from_bytes(**digest));
        let (_, body) = checked.ok_or(damaged("its manifest does not match its digest"))?;

        let manifest = match format {
            FIRST_FORMAT => decode::<Self>(body),
            _ => decode::<(Self, Machines, Vec<String>)>(body).map(|(Self { summary, sealed }, machines, silent_voters)| {
                let has_sealed_jobs = format == WITH_SEALED_JOBS;
                Self { summary: Summary { machines, silent_voters, has_sealed_jobs, ..summary }, sealed }
            }),
        };
        let manifest = manifest.filter(|manifest| manifest.summary.id == id);
        manifest.ok_or(damaged("its manifest is invalid, or belongs to another backup"))
    }

    /// Decrypts the records, and returns all objects.
    pub(crate) fn objects(&self, passphrase: &Passphrase) -> Result<Vec<Object>, BackupError> {
        let records = self.open(passphrase)?.records;
        Ok(self.summary.items.iter().cloned().zip(records).map(|(item, record)| Object { item, record }).collect())
    }

    /// Returns the objects that the summary alone describes, and the other items. A volume gets a new ID and token.
    pub(crate) fn plain_objects(&self) -> (Vec<Object>, Vec<&Item>) {
        let (mut objects, mut others) = (Vec::new(), Vec::new());
        for item in &self.summary.items {
            let name = FullName::parse(&item.name).ok().map(|name| name.name);
            let record = match item.kind {
                Kind::Template => name.map(Record::Template),
                Kind::Tag => name.map(Record::Tag),
                Kind::Volume => {
                    name.map(|name| Record::Volume(name, VolumeRecord { id: Uuid::now_v7(), token: generate_secret() }))
                }
                Kind::Job if !self.summary.has_sealed_jobs => item.name.parse().ok().map(|id| Record::Job(JobId(id))),
                _ => None,
            };
            match record {
                Some(record) => objects.push(Object { item: item.clone(), record }),
                None => others.push(item),
            }
        }
        (objects, others)
    }

    /// Checks that a passphrase decrypts the backup.
    ///
    /// # Errors
    /// If it does not, or the records belong to another summary.
    pub fn check_passphrase(&self, passphrase: &Passphrase) -> Result<(), BackupError> {
        self.open(passphrase).map(drop)
    }

    /// Returns the cluster's CA, with its key encrypted under the backup's passphrase.
    ///
    /// # Errors
    /// As [`Self::check_passphrase`].
    pub fn authority(&self, passphrase: &Passphrase) -> Result<AuthorityFiles, BackupError> {
        let (certificate, key) = self.open(passphrase)?.authority;
        Ok(AuthorityFiles { certificate, sealed_key: Sealed::seal(key.expose().as_bytes(), passphrase)?.to_bytes() })
    }

    fn open(&self, passphrase: &Passphrase) -> Result<Records, BackupError> {
        let Summary { id, items, .. } = &self.summary;
        let damaged = BackupError::Damaged { id: *id, why: "its records do not belong to its objects" };
        let bytes = match self.sealed.open(passphrase) {
            Ok(bytes) => bytes,
            Err(SealError::Wrong) => return Err(BackupError::WrongPassphrase(*id)),
            Err(_) => return Err(damaged),
        };
        let belongs = |of: &Records| of.summary == self.summary.digest() && of.records.len() == items.len();
        decode(&bytes).filter(belongs).ok_or(damaged)
    }

    /// Describes the backup.
    #[must_use]
    pub fn describe(&self) -> Backup {
        let Summary { id, created_unix_ms, cluster, items, missing, .. } = &self.summary;
        let mut objects = BTreeMap::new();
        items.iter().for_each(|item| *objects.entry(item.kind.to_string()).or_default() += 1);
        let problem = |(kind, name, cause): &(Kind, String, String)| BackupProblem {
            kind: kind.to_string(),
            name: name.clone(),
            cause: cause.clone(),
        };
        let (cluster, missing) = (format!("{:.8}", cluster.to_string()), missing.iter().map(problem).collect());
        Backup { id: *id, created_unix_ms: *created_unix_ms, cluster, objects, missing }
    }

    /// Lists the objects.
    #[must_use]
    pub fn list(&self) -> Vec<ListedObject> {
        let listed = |item: &Item| ListedObject {
            kind: item.kind.to_string(),
            name: item.name.clone(),
            machine: self.summary.machines.get(&item.name).and_then(Machine::full_name),
        };
        self.summary.items.iter().map(listed).collect()
    }

    /// Returns the objects that the backup lacks.
    pub(crate) fn gaps(&self) -> Vec<Gap> {
        let Summary { items, missing, machines, .. } = &self.summary;
        let mut gaps = Vec::new();
        for (kind, name, cause) in missing {
            let tenant = match kind {
                Kind::Template | Kind::Tag | Kind::Volume => FullName::parse(name).ok().map(|name| name.tenant),
                Kind::Job => {
                    items.iter().find(|item| item.kind == *kind && item.name == *name).and_then(|item| item.tenant.clone())
                }
                _ => machines.get(name).map(|machine| machine.tenant.clone()),
            };
            gaps.push(Gap { kind: *kind, tenant, name: name.clone(), cause: format!("at the time of the backup, {cause}") });
        }
        gaps
    }
}

impl Summary {
    /// Returns the digest that the sealed records have of the summary. It is the same in all formats.
    fn digest(&self) -> Digest {
        if self.machines.is_empty() && self.silent_voters.is_empty() {
            return Digest::of(&encode(self));
        }
        Digest::of(&encode(&(self, &self.machines, &self.silent_voters)))
    }
}

impl Machine {
    /// Returns the name as commands print it.
    pub(crate) fn full_name(&self) -> Option<String> {
        Some(FullName::parse_of(self.name.as_deref()?, &self.tenant).ok()?.to_string())
    }
}

impl Item {
    pub(crate) fn problem(&self, cause: impl fmt::Display) -> BackupProblem {
        BackupProblem { kind: self.kind.to_string(), name: self.name.clone(), cause: cause.to_string() }
    }
}

/// Adds the header to the body of a manifest.
pub(crate) fn frame(format: u32, body: &[u8]) -> Vec<u8> {
    [&MAGIC[..], &format.to_le_bytes(), Digest::of(body).as_bytes(), body].concat()
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("backups are plain data")
}

pub(crate) fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::take_from_bytes(bytes).ok().filter(|(_, rest)| rest.is_empty()).map(|(value, _)| value)
}
