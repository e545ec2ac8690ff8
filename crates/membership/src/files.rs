//! The files of a cluster member in its node's data directory:
//!
//! ```text
//! cluster.json    {"format":1,"name":"node-1","seeds":["192.0.2.7:7117"],"begins":"192.0.2.7:7117"}   written last: marks a member
//! ca.pem          the cluster's CA certificate, which also names its default CPU model
//! ca.sealed       the encrypted CA key; only on voters
//! node.pem        this node's certificate, followed by the CA certificate
//! raft.redb       the Raft log, see consensus::disk
//! repair.json     the progress of an interrupted repair, see crate::repair
//! ```

use std::io;
use std::path::{Path, PathBuf};

use consensus::{Disk, DiskError};
use identity::{Authority, Identity, Root};
use node::DataDirectory;
use node::quic::{CERTIFICATE, PEM_SIZE_MAX};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::Name;

use crate::repair;
use crate::seal::{Passphrase, SealError, Sealed};

const FORMAT: u32 = 1;
const CLUSTER: &str = "cluster.json";
pub(crate) const AUTHORITY: &str = "ca.pem";
pub(crate) const SEALED: &str = "ca.sealed";
pub(crate) const LOG: &str = "raft.redb";
const FILE_BYTES_MAX: usize = 64 << 10;

/// A node's membership record, as stored in `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberRecord {
    format: u32,
    /// The node's name.
    pub name: Name,
    /// The last known addresses of other members.
    pub seeds: Vec<String>,
    /// This node's address, if it is the node that created the cluster.
    pub begins: Option<String>,
}

impl MemberRecord {
    pub(crate) fn of(name: &Name, seeds: Vec<String>) -> Self {
        Self { format: FORMAT, name: name.clone(), seeds, begins: None }
    }

    pub(crate) fn write(&self, data: &DataDirectory) -> Result<(), MemberFilesError> {
        write(data, CLUSTER, &serde_json::to_vec_pretty(self).expect("serialization cannot fail"))
    }

    /// Persists the current addresses of the other members. A node that has lost its log needs them to rejoin.
    ///
    /// # Errors
    /// Fails if the member's files cannot be read or written. Nothing is changed.
    pub fn save_seeds(data: &DataDirectory, seeds: &[String]) -> Result<(), MemberFilesError> {
        match Member::open(data)? {
            Some(Member { place, .. }) if place.seeds != seeds => Self { seeds: seeds.to_vec(), ..place }.write(data),
            _ => Ok(()),
        }
    }
}

/// Reason why a data directory cannot be used by a cluster member.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum MemberFilesError {
    #[error("cannot access {file} in {}: {source}", directory.display())]
    File { directory: PathBuf, file: &'static str, source: io::Error },
    #[error("{file} in {} is missing", directory.display())]
    Missing { directory: PathBuf, file: &'static str },
    #[error("{file} in {} is damaged: {detail}", directory.display())]
    Damaged { directory: PathBuf, file: &'static str, detail: String },
    #[error("the cluster files in {} have format {found}; this version of farfork supports up to {FORMAT}", directory.display())]
    Newer { directory: PathBuf, found: u32 },
    #[error("{} already belongs to a cluster member", directory.display())]
    Taken { directory: PathBuf },
    #[error("{} does not belong to a cluster member", directory.display())]
    Alone { directory: PathBuf },
    #[error("there is nothing to repair in {}: its Raft log is intact", directory.display())]
    Whole { directory: PathBuf },
    #[error("a repair of {} was interrupted after the node was readmitted", directory.display())]
    Unfinished { directory: PathBuf },
    #[error("the cluster cannot be recovered from {}: {why}", directory.display())]
    Unrecoverable { directory: PathBuf, why: String },
    #[error("{0}")]
    OtherLogFormat(String),
    #[error("cannot start the threads and the socket of Raft: {0}")]
    Runtime(String),
    #[error("cannot create or use the node's certificate: {0}")]
    Identity(#[from] identity::certificate::IdentityError),
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Log(#[from] DiskError),
}

impl MemberFilesError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Damaged { file: LOG, .. } | Self::Unfinished { .. } => {
                "stop the node and run `farfork cluster repair --from-peers`, which rejoins the cluster under a new ID"
            }
            Self::Unrecoverable { .. } => {
                "use the data directory of another voter, or create a new cluster and run `farfork restore`"
            }
            Self::OtherLogFormat(_) => control::state::format::UPGRADE_ALL_NODES,
            Self::Runtime(_) => "raise the limits on threads and open files (ulimit -u, ulimit -n)",
            Self::Alone { .. } => "join a cluster: farfork cluster join",
            Self::Whole { .. } => "start the node: farfork node",
            Self::File { .. } => "check the disk and the owner of the data directory",
            Self::Missing { .. } | Self::Damaged { .. } => {
                "restore the file from a backup (but never raft.redb), or remove this node with `farfork node rm` and join again with only its store/"
            }
            Self::Newer { .. } => "use the newer version of farfork that wrote them",
            Self::Taken { .. } => "choose another directory with --data, or start the node in its existing cluster",
            Self::Identity(error) => error.remedy(),
            Self::Seal(error) => error.remedy(),
            Self::Log(error) => error.remedy(),
        }
    }
}

/// Whether a data directory belongs to a cluster member. Can be called while the node is running.
#[must_use]
pub fn is_member(directory: &Path) -> bool {
    directory.join(CLUSTER).exists()
}

/// The contents of a member's files.
pub struct Member {
    /// The membership record.
    pub place: MemberRecord,
    /// The CA certificate.
    pub root: Root,
    /// The encrypted CA key. `None` if this node is not a voter.
    pub sealed: Option<Sealed>,
}

impl Member {
    /// Reads the files of a member. `None` if the node is in no cluster.
    ///
    /// # Errors
    /// Fails if a file is missing, unreadable or damaged, or if a repair is unfinished. Nothing is changed.
    pub fn open(data: &DataDirectory) -> Result<Option<Self>, MemberFilesError> {
        // After an unfinished repair, the files may be a mix of the node's old and new identity.
        if repair::is_unfinished(data)? {
            return Err(MemberFilesError::Unfinished { directory: data.path().to_owned() });
        }
        Self::read(data)
    }

    /// Like [`Self::open`], but also succeeds if a repair of the data directory was interrupted.
    pub(crate) fn read(data: &DataDirectory) -> Result<Option<Self>, MemberFilesError> {
        let Some(bytes) = read(data, CLUSTER)? else { return Ok(None) };
        let damaged = |file, detail: String| MemberFilesError::Damaged { directory: data.path().to_owned(), file, detail };
        let format = serde_json::from_slice::<serde_json::Value>(&bytes).ok().and_then(|value| value["format"].as_u64());
        if let Some(found) = format.and_then(|found| u32::try_from(found).ok()).filter(|found| *found > FORMAT) {
            return Err(MemberFilesError::Newer { directory: data.path().to_owned(), found });
        }
        let place: MemberRecord = serde_json::from_slice(&bytes).map_err(|error| damaged(CLUSTER, error.to_string()))?;
        let missing = |file| MemberFilesError::Missing { directory: data.path().to_owned(), file };
        let root = read(data, AUTHORITY)?.ok_or_else(|| missing(AUTHORITY))?;
        let root = Root::from_pem(&root).map_err(|error| damaged(AUTHORITY, error.to_string()))?;
        let sealed = read(data, SEALED)?.map(Sealed::from_bytes).transpose()?;
        Ok(Some(Self { place, root, sealed }))
    }

    /// Creates a cluster: generates its CA, and issues this node a certificate as the first voter.
    ///
    /// # Errors
    /// Fails if the directory already belongs to a member, or cannot be written. The node's membership is unchanged.
    pub fn begin(
        data: &DataDirectory,
        identity: &Identity,
        name: &Name,
        address: &str,
        passphrase: &Passphrase,
    ) -> Result<Self, MemberFilesError> {
        let authority = Authority::generate_with_cpu_model(node::cpu::model_of_new_cluster())?;
        let certificate = authority.issue(identity.certificate(), name, identity::Role::Voter)?;
        let sealed = Sealed::seal(authority.key_pem().as_bytes(), passphrase)?;
        let place = MemberRecord { format: FORMAT, name: name.clone(), seeds: Vec::new(), begins: Some(address.to_owned()) };
        Self::persist(data, place, &certificate, authority.root_pem(), Some(sealed))
    }

    /// Stores the credentials that this node received when it joined a cluster.
    ///
    /// # Errors
    /// Fails if the directory already belongs to a member, or cannot be written. The node's membership is unchanged.
    pub fn join(
        data: &DataDirectory,
        name: &Name,
        seeds: Vec<String>,
        certificate: &str,
        root: &str,
        sealed: Option<Sealed>,
    ) -> Result<Self, MemberFilesError> {
        Self::persist(data, MemberRecord::of(name, seeds), certificate, root, sealed)
    }

    fn persist(
        data: &DataDirectory,
        place: MemberRecord,
        certificate: &str,
        root: &str,
        sealed: Option<Sealed>,
    ) -> Result<Self, MemberFilesError> {
        if read(data, CLUSTER)?.is_some() {
            return Err(MemberFilesError::Taken { directory: data.path().to_owned() });
        }
        let write = |file, bytes: &[u8]| write(data, file, bytes);
        drop(Disk::create(&data.path().join(LOG)).or_else(|error| {
            // An interrupted earlier attempt may have left a log file. Replace it.
            let path = data.path().join(LOG);
            std::fs::remove_file(&path).map_err(|_| error)?;
            Disk::create(&path)
        })?);
        write(AUTHORITY, root.as_bytes())?;
        if let Some(sealed) = &sealed {
            write(SEALED, &sealed.to_bytes())?;
        }
        write(CERTIFICATE, certificate.as_bytes())?;
        place.write(data)?;
        let root = Root::from_pem(root.as_bytes()).map_err(identity::certificate::IdentityError::from)?;
        Ok(Self { place, root, sealed })
    }

    /// Opens the Raft log.
    ///
    /// # Errors
    /// Fails if the log is missing, damaged, unreadable or in use. It is left unchanged.
    pub fn log(data: &DataDirectory) -> Result<Disk, MemberFilesError> {
        Ok(Disk::open(&data.path().join(LOG))?)
    }

    /// Decrypts the CA key, and returns the CA.
    ///
    /// # Errors
    /// Fails if this node does not have the key, or if the passphrase is wrong.
    pub fn authority(&self, data: &DataDirectory, passphrase: &Passphrase) -> Result<Authority, MemberFilesError> {
        let missing = |file| MemberFilesError::Missing { directory: data.path().to_owned(), file };
        let key = self.sealed.as_ref().ok_or_else(|| missing(SEALED))?.open(passphrase)?;
        let root = read(data, AUTHORITY)?.ok_or_else(|| missing(AUTHORITY))?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(Authority::from_pem(&text(&root), &text(&key))?)
    }
}

pub(crate) fn write(data: &DataDirectory, file: &'static str, bytes: &[u8]) -> Result<(), MemberFilesError> {
    data.replace(file, bytes).map_err(|source| MemberFilesError::File { directory: data.path().to_owned(), file, source })
}

pub(crate) fn read(data: &DataDirectory, file: &'static str) -> Result<Option<Vec<u8>>, MemberFilesError> {
    let failed = |source| MemberFilesError::File { directory: data.path().to_owned(), file, source };
    data.read(file, FILE_BYTES_MAX.max(PEM_SIZE_MAX)).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_format_is_refused_even_if_it_has_the_same_fields() {
        let directory = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(directory.path()).unwrap();
        MemberRecord { format: FORMAT + 1, ..MemberRecord::of(&Name::parse("a").unwrap(), Vec::new()) }.write(&data).unwrap();
        assert!(matches!(Member::open(&data), Err(MemberFilesError::Newer { .. })));
    }
}
