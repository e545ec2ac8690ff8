//! A directory or a prefix with backups. All methods block.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::ShortId;
use bucket::{Bucket, BucketError, BucketUrl, Listed, Settings, Writer};
use membership::seal::Passphrase;
use store::Origin;
use types::{Digest, Secret, Tenant};
use uuid::Uuid;
use walkdir::WalkDir;

use crate::lock::{self, Lock};
use crate::{BackupError, Manifest, manifest};

/// The subdirectory of a destination. It keeps backups apart from a durable tier with the same prefix.
const NAME: &str = "farfork-backup";
const MANIFESTS: &str = "backups";
/// Size of the blobs into which a part is cut, in bytes.
const CHUNK_LEN: usize = 256 << 10;
/// Maximum size of a part in bytes.
const PART_LEN_MAX: usize = 256 << 20;

/// A place with backups.
#[derive(Debug)]
pub struct Repository {
    url: String,
    /// `None` for a bucket.
    directory: Option<PathBuf>,
    pub(crate) bucket: Arc<Bucket>,
}

/// A backup in a repository.
#[derive(Debug)]
pub struct Stored {
    /// Its ID.
    pub id: Uuid,
    /// Its manifest, or the reason why that is unusable.
    pub manifest: Result<Manifest, BackupError>,
}

/// Returns the passphrase in a text.
///
/// # Errors
/// If it is too short.
pub fn passphrase_of(text: &Secret) -> Result<Passphrase, BackupError> {
    Passphrase::of(text.expose()).map(Passphrase::without_byte_order_mark).ok_or(BackupError::ShortPassphrase)
}

impl Repository {
    /// Opens an absolute path or an `s3://` URL. Without `variables`, a bucket is reached with the `AWS_*` variables of this process.
    ///
    /// # Errors
    /// If the URL or a variable is invalid, or the directory does not exist.
    pub fn open(url: &str, variables: &BTreeMap<String, Secret>) -> Result<Self, BackupError> {
        let Some(directory) = directory_of(url)? else {
            let mut settings = Settings::from_env(url.parse::<BucketUrl>()?.join(NAME));
            if !variables.is_empty() {
                settings.variables = variables.clone().into_iter().collect();
            }
            return Ok(Self { url: url.to_owned(), directory: None, bucket: Bucket::open(&settings)? });
        };
        Ok(Self { url: url.to_owned(), directory: Some(directory.join(NAME)), bucket: Bucket::in_directory(directory, NAME)? })
    }

    /// Like [`Self::open`], and creates the directory.
    pub(crate) fn create(url: &str, variables: &BTreeMap<String, Secret>) -> Result<Self, BackupError> {
        if let Some(directory) = directory_of(url)? {
            let failed = |error: std::io::Error| BucketError::Directory { path: url.to_owned(), cause: error.to_string() };
            fs::DirBuilder::new().recursive(true).mode(0o700).create(directory.join(NAME)).map_err(failed)?;
        }
        Self::open(url, variables)
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    /// Reads the manifests of all backups, oldest first, one at a time.
    ///
    /// # Errors
    /// If the repository cannot be listed or read.
    pub fn backups(&self) -> Result<impl Iterator<Item = Result<Stored, BackupError>>, BackupError> {
        Ok(self.listing()?.into_iter().map(|(id, object)| self.read(id, &object)))
    }

    /// Returns the backup with this ID or suffix of an ID, or else the newest one.
    ///
    /// # Errors
    /// If there is no such backup or it is damaged, or if no ID is given and the backups are of several clusters.
    pub fn find(&self, id: Option<&str>) -> Result<Manifest, BackupError> {
        let mut listing = self.listing()?;
        if let Some(given) = id {
            let chosen = self.resolve(given)?;
            listing.retain(|id, _| *id == chosen);
        }
        let (newest, object) = listing.pop_last().ok_or_else(|| BackupError::Empty(self.url.clone()))?;
        let newest = self.read(newest, &object)?.manifest?;
        // After a loss, the new and empty cluster may have been backed up first.
        for (id, object) in listing {
            if self.read(id, &object)?.manifest.is_ok_and(|other| other.summary.cluster != newest.summary.cluster) {
                return Err(BackupError::Choice(format!(
                    "{} has backups of several clusters: choose one with --backup",
                    self.url
                )));
            }
        }
        Ok(newest)
    }

    /// Returns the ID of the one backup that has this ID or suffix of an ID.
    pub(crate) fn resolve(&self, given: &str) -> Result<Uuid, BackupError> {
        let short = ShortId::parse(given).map_err(|error| BackupError::Choice(error.to_string()))?;
        let ids: Vec<Uuid> = self.listing()?.into_keys().filter(|id| short.matches(id)).collect();
        match ids[..] {
            [id] => Ok(id),
            _ => Err(BackupError::Choice(format!("{} backups in {} have the ID {given}", ids.len(), self.url))),
        }
    }

    /// Returns the backups of each cluster, oldest first. Those with an unusable manifest are left out.
    pub(crate) fn by_cluster(&self) -> Result<BTreeMap<Digest, Vec<Uuid>>, BackupError> {
        let mut clusters = BTreeMap::<Digest, Vec<Uuid>>::new();
        for stored in self.backups()? {
            if let Stored { id, manifest: Ok(manifest) } = stored? {
                clusters.entry(manifest.summary.cluster).or_default().push(id);
            }
        }
        Ok(clusters)
    }

    fn listing(&self) -> Result<BTreeMap<Uuid, Listed>, BackupError> {
        let with_id = |object: Listed| Some((object.key.strip_prefix(MANIFESTS)?.strip_prefix('/')?.parse().ok()?, object));
        Ok(self.bucket.list_files(MANIFESTS)?.into_iter().filter_map(with_id).collect())
    }

    fn read(&self, id: Uuid, object: &Listed) -> Result<Stored, BackupError> {
        let damaged = |why| Ok(Stored { id, manifest: Err(BackupError::Damaged { id, why }) });
        match object.len {
            0 => damaged("its manifest is empty, or in an archive storage class"),
            len if len > manifest::LEN_MAX as u64 => damaged("its manifest is too long"),
            _ => match self.bucket.read_file(object) {
                Err(error) if error.is_of_one_object() => Ok(Stored { id, manifest: Err(error.into()) }),
                bytes => Ok(Stored { id, manifest: Manifest::decode(id, &bytes?) }),
            },
        }
    }

    /// Completes a backup, and returns the size of its manifest in bytes.
    pub(crate) fn commit(&self, lock: &Lock, manifest: &Manifest) -> Result<u64, BackupError> {
        let bytes = manifest.encode()?;
        let len = bytes.len() as u64;
        lock.check()?;
        self.bucket.write_file(&format!("{MANIFESTS}/{}", manifest.summary.id), bytes)?;
        lock.check().map(|()| len)
    }

    /// Adds data other than an image, and returns its blobs. `sent` has those that `writer` has got.
    pub(crate) fn write_part(
        &self,
        writer: &mut Writer<'_>,
        tenant: &Tenant,
        sent: &mut HashSet<Digest>,
        part: &[u8],
    ) -> Result<Vec<Digest>, BucketError> {
        if part.len() > PART_LEN_MAX {
            return Err(BucketError::TooLarge { limit: PART_LEN_MAX, what: "bytes in one record" });
        }
        let mut blobs = Vec::new();
        for chunk in part.chunks(CHUNK_LEN) {
            let digest = Digest::of(chunk);
            if !self.bucket.keeps(tenant, digest) && sent.insert(digest) {
                writer.add(digest, chunk)?;
            }
            blobs.push(digest);
        }
        Ok(blobs)
    }

    pub(crate) fn read_part(&self, tenant: &Tenant, blobs: &[Digest]) -> Result<Vec<u8>, BucketError> {
        if blobs.len() > PART_LEN_MAX / CHUNK_LEN {
            return Err(BucketError::TooLarge { limit: PART_LEN_MAX, what: "bytes in one record" });
        }
        let mut found = HashMap::new();
        self.bucket.read(tenant, blobs, &mut |blob| drop(found.insert(Digest::of(blob), blob.to_vec())))?;
        let chunk = |digest| {
            found.get(digest).map(Vec::as_slice).ok_or_else(|| BucketError::Missing { key: format!("with blob {digest}") })
        };
        Ok(blobs.iter().map(chunk).collect::<Result<Vec<&[u8]>, _>>()?.concat())
    }

    /// Deletes the manifest of a backup.
    pub(crate) fn delete(&self, lock: &Lock, id: Uuid) -> Result<(), BackupError> {
        lock.check()?;
        Ok(self.bucket.delete_file(&format!("{MANIFESTS}/{id}"))?)
    }

    /// Marks the damage that reads have found, so that the next backup heals it. Returns whether that has succeeded, which it does
    /// not without permission to write.
    pub fn remember_damage(&self) -> bool {
        let marked = self.bucket.mark_damaged_packs();
        if let Err(error) = &marked {
            tracing::warn!(%error, url = self.url(), "cannot mark the damaged packs of backups");
        }
        marked.is_ok()
    }

    /// Rebuilds the lost indexes of packs. After a failure, their data counts as lost, and the packs stay while a backup needs it.
    pub(crate) fn rebuild_indexes(&self, _lock: &Lock) {
        let rebuild = || -> Result<(), BucketError> {
            for tenant in self.bucket.list_tenants()? {
                self.bucket.rebuild_indexes(&tenant)?;
            }
            Ok(())
        };
        if let Err(error) = rebuild() {
            tracing::warn!(%error, url = self.url(), "cannot rebuild the lost indexes of backups");
        }
    }

    /// Locks out other writers, and cleans up after those that were interrupted.
    pub(crate) fn lock(&self, holder: &str) -> Result<Lock, BackupError> {
        let lock = Lock::take(&self.bucket, holder)?;
        self.delete_partial_files(&lock);
        Ok(lock)
    }

    /// Like [`Self::lock`], for a process other than a node. Also rebuilds lost indexes.
    pub(crate) fn lock_for_command(&self) -> Result<Lock, BackupError> {
        if self.listing()?.is_empty() && self.bucket.list_tenants()?.is_empty() {
            return Err(BackupError::Empty(self.url.clone()));
        }
        let holder = format!("prune-{}", Uuid::now_v7());
        let lock = self.lock(&holder)?;

        // The lock shows who would own new packs, also on a file system that maps users.
        if let Some(locks) = self.directory.as_ref().map(|root| root.join(lock::DIRECTORY))
            && let (Ok(directory), Ok(file)) = (fs::metadata(&locks), fs::metadata(locks.join(holder)))
            && directory.uid() != file.uid()
        {
            return Err(BackupError::OtherOwner { uid: directory.uid() });
        }

        self.rebuild_indexes(&lock);
        Ok(lock)
    }

    /// Deletes the files that interrupted writes have left in a directory. Their names end with `#` and a number.
    fn delete_partial_files(&self, _lock: &Lock) {
        let directories = self.directory.iter().flat_map(|root| ["packs", "garbage", MANIFESTS].map(|name| root.join(name)));
        for entry in directories.flat_map(WalkDir::new).flatten().filter(|entry| !entry.file_type().is_dir()) {
            let name = entry.file_name().to_string_lossy();
            let is_partial = name.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok());
            if is_partial && let Err(error) = fs::remove_file(entry.path()) {
                tracing::warn!(file = %entry.path().display(), %error, "cannot delete a partial file of a backup");
            }
        }
    }
}

/// Returns the directory of a URL, or `None` for a bucket.
fn directory_of(url: &str) -> Result<Option<&Path>, BackupError> {
    match Path::new(url) {
        _ if url.starts_with("s3://") => Ok(None),
        path if path.is_absolute() => Ok(Some(path)),
        _ => Err(BackupError::Location("it must be an absolute path, or begin with s3://")),
    }
}
