//! A directory or a prefix with backups. All methods block.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::ShortId;
use bucket::{Bucket, BucketError, BucketUrl, Grace, Listed, Settings, Walk, Writer};
use membership::seal::Passphrase;
use store::{Key, Origin};
use types::{Digest, Secret, Tenant};
use uuid::Uuid;

use crate::lock::Lock;
use crate::manifest::{self, Summary};
use crate::{BackupError, Manifest};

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
            let short = ShortId::parse(given).map_err(|error| BackupError::Choice(error.to_string()))?;
            listing.retain(|id, _| short.matches(id));
            if listing.len() != 1 {
                return Err(BackupError::Choice(format!("{} backups in {} have the ID {given}", listing.len(), self.url)));
            }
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

    /// Removes all backups of the cluster of `newest` but that one and the `keep - 1` before it. Returns their IDs.
    pub(crate) fn remove_old(&self, lock: &Lock, newest: &Summary, keep: usize) -> Result<Vec<Uuid>, BackupError> {
        let mut own = Vec::new();
        for stored in self.backups()? {
            let Stored { id, manifest } = stored?;
            own.extend(manifest.is_ok_and(|of| of.summary.cluster == newest.cluster && id != newest.id).then_some(id));
        }
        own.truncate(own.len().saturating_sub(keep.saturating_sub(1)));
        for id in &own {
            lock.check()?;
            self.bucket.delete_file(&format!("{MANIFESTS}/{id}"))?;
        }
        Ok(own)
    }

    /// Frees the data that no backup needs, and returns its size in bytes. Frees nothing while a manifest is unusable.
    pub(crate) fn collect(&self, lock: &Lock) -> Result<u64, BackupError> {
        let mut roots = BTreeMap::<Tenant, (HashSet<Digest>, HashSet<Key>)>::new();
        for stored in self.backups()? {
            for item in stored?.manifest?.summary.items {
                let Some((images, blobs)) = item.tenant.map(|tenant| roots.entry(tenant).or_default()) else { continue };
                images.extend(item.images);
                blobs.extend(item.parts.into_iter().flatten().map(Key::from));
            }
        }
        let mut freed_bytes = 0;
        for tenant in self.bucket.list_tenants()? {
            let (images, mut blobs) = roots.remove(&tenant).unwrap_or_default();
            self.bucket.refresh(&tenant)?;
            let mut walk = Walk::new(&self.bucket, &tenant, None);
            for image in images {
                walk.visit(image, &mut |blob| _ = blobs.insert(blob.into()))?;
            }
            let grace = Grace { packs: Duration::ZERO, unindexed: Duration::ZERO };
            let collected = self.bucket.collect(&tenant, grace, &mut |records| {
                self.bucket.remove_from(&tenant, records, &blobs);
                lock.check()
            });
            freed_bytes += collected?.freed_bytes;
        }
        Ok(freed_bytes)
    }

    /// Deletes the files that interrupted writes have left in a directory. Their names end with `#` and a number.
    pub(crate) fn delete_partial_files(&self, _lock: &Lock) {
        let mut directories: Vec<PathBuf> =
            self.directory.iter().flat_map(|root| ["packs", "garbage", MANIFESTS].map(|name| root.join(name))).collect();
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                let is_partial = entry
                    .file_name()
                    .to_string_lossy()
                    .rsplit_once('#')
                    .is_some_and(|(_, number)| number.parse::<u64>().is_ok());
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    directories.push(entry.path());
                } else if is_partial && let Err(error) = fs::remove_file(entry.path()) {
                    tracing::warn!(file = %entry.path().display(), %error, "cannot delete a partial file of a backup");
                }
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
