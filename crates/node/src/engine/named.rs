//! The named images in this node's store. Image files that could not be moved into the store are listed too, so that users
//! see their errors and can remove them.

use std::io::{BufReader, Read};
use std::path::Path;
use std::sync::Arc;

use control::catalog::Kind;
use control::state::ImageKey;
use store::archive::{ArchiveError, Export, Import};
use store::migrate::{Migration, Refused};
use store::{Limits, Store, StoreError, StoredImage};
use types::manifest::HeadError;
use types::{Digest, FullName, Head, Tenant};

use crate::data::DataDirectory;
use crate::engine::{EngineError, ErrorKind};
use crate::volumes::{Volumes, is_volume_file, mounted_versions};

/// Disk space that the store leaves free, because a node that cannot write its Raft log drops out of its cluster.
const RESERVE_BYTES: u64 = 256 << 20;
/// On a small file system, the reserve is 1/`RESERVE_SHARE` of its size.
const RESERVE_SHARE: u64 = 16;
const IMPORT_BUFFER_LEN: usize = 1 << 20;

/// Returns the bytes that the store leaves free on the file system of `directory`.
pub(crate) fn reserve_bytes(directory: &Path) -> u64 {
    let size = rustix::fs::statvfs(directory).map_or(u64::MAX, |of| of.f_blocks.saturating_mul(of.f_frsize));
    RESERVE_BYTES.min(size / RESERVE_SHARE)
}

/// A node's store, with the operations on names that need no engine.
#[derive(Debug)]
pub struct SavedImages {
    /// The content-addressed store.
    pub store: Arc<Store>,
    /// The volumes in it.
    pub volumes: Arc<Volumes>,
    pub(crate) migration: Arc<Migration>,
}

/// An exported image, as a stream.
#[derive(derive_more::Debug)]
#[debug("Archive({size_bytes} bytes)")]
pub struct Archive {
    /// Length of the stream in bytes.
    pub size_bytes: u64,
    /// The stream. Reads block, and fail if part of the image is lost.
    pub reader: Box<dyn Read + Send>,
}

impl SavedImages {
    /// Opens the store in a data directory, and adopts the image files of earlier releases.
    ///
    /// # Errors
    /// [`EngineError`] if the store cannot be read, or a newer release has written it.
    pub fn open(data: &DataDirectory, limit_bytes: Option<u64>) -> Result<Self, EngineError> {
        let store = Store::open(data.path(), Limits { size_bytes: limit_bytes, reserve_bytes: reserve_bytes(data.path()) })?;
        let migration = Arc::new(Migration::open(&store, &data.images())?);
        Ok(Self { volumes: Volumes::new(Arc::clone(&store)), store, migration })
    }

    /// Opens the image that has a name.
    ///
    /// # Errors
    /// [`EngineError`] if the image is not in the store, or its head is corrupt.
    pub fn open_name(&self, name: &FullName) -> Result<Arc<StoredImage>, EngineError> {
        check_image_name(name)?;
        match self.refused(name)? {
            Some(refused) => Err(archive_error(&refused.error)),
            None => Ok(self.store.open_image(name)?),
        }
    }

    /// Lists the names in the node's store, each with the size of its data in bytes.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::Store`].
    pub fn list(&self) -> Result<Vec<(FullName, u64)>, EngineError> {
        let mut all: std::collections::BTreeMap<FullName, u64> =
            self.migration.adopt()?.into_iter().map(|(name, refused)| (name, refused.bytes)).collect();
        let images = self.store.entries().into_iter().filter(|entry| !is_volume_file(&entry.name));
        all.extend(images.map(|entry| (entry.name, entry.data_bytes)));
        Ok(all.into_iter().collect())
    }

    /// Lists all names that the store can read, also those of volumes.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::Store`].
    pub fn entries(&self) -> Result<Vec<store::Entry>, EngineError> {
        self.migration.adopt()?;
        Ok(self.store.entries())
    }

    /// Returns the digest of a saved image.
    ///
    /// # Errors
    /// [`EngineError`] if the image is not in the store or cannot be read.
    pub fn digest(&self, name: &FullName) -> Result<Digest, EngineError> {
        match self.store.entry(name).and_then(|entry| entry.digest) {
            Some(digest) => Ok(digest),
            None => Ok(self.open_name(name)?.digest()),
        }
    }

    /// Renames a saved image. The new name must be unused.
    ///
    /// # Errors
    /// [`EngineError`] if the new name is taken or the rename fails. The store is unchanged.
    pub fn rename(&self, from: &FullName, to: &FullName) -> Result<(), EngineError> {
        check_image_name(from)?;
        self.check_free(to)?;
        Ok(if self.refused(from)?.is_some() { self.migration.rename_refused(from, to) } else { self.store.rename(from, to) }?)
    }

    /// Deletes a saved image from the node's store.
    ///
    /// # Errors
    /// [`EngineError`] if the image is not in the store or cannot be deleted.
    pub fn delete(&self, name: &FullName) -> Result<(), EngineError> {
        check_image_name(name)?;
        Ok(if self.refused(name)?.is_some() { self.migration.remove_refused(name) } else { self.store.remove(name) }?)
    }

    /// Reads all of a saved image, and repairs it from other copies if necessary.
    ///
    /// # Errors
    /// [`EngineError`], of kind [`ErrorKind::Damaged`] if the image is corrupt and no other copy was found.
    pub fn verify(&self, name: &FullName) -> Result<(), EngineError> {
        Ok(self.open_name(name)?.verify()?)
    }

    /// Verifies the extents in which a saved image differs from its nearest saved ancestor, and repairs them from other copies
    /// if necessary.
    ///
    /// # Errors
    /// As [`Self::verify`].
    pub fn verify_changes(&self, name: &FullName) -> Result<(), EngineError> {
        let stored = self.open_name(name)?;
        let mut ancestors = stored.head().parents.iter();
        let ancestor = ancestors.find_map(|parent| self.store.find_image(&name.tenant, *parent).ok().flatten());
        Ok(stored.verify_changes(ancestor.as_deref())?)
    }

    /// Starts the archive of a saved image, which is all that another node needs to import and verify the image.
    ///
    /// # Errors
    /// [`EngineError`] if the image is not in the store or is damaged.
    pub fn export(&self, name: &FullName) -> Result<Archive, EngineError> {
        let stored = self.open_name(name)?;
        // Once the response has begun, a client cannot be told that the registry has failed.
        if self.store.entry(name).and_then(|entry| entry.origin).is_some_and(|origin| origin != store::migrate::ORIGIN) {
            stored.fetch_missing(None, &mut |_, _| true).map_err(|error| self.damaged(&stored, error))?;
        }
        let export = Export::new(Arc::clone(&stored)).map_err(|error| self.damaged(&stored, error))?;
        let mut archive = Archive { size_bytes: export.size_bytes(), reader: Box::new(export) };
        for digest in mounted_versions(stored.head()) {
            let volume = self.volumes.open(&ImageKey { tenant: name.tenant.clone(), digest })?;
            let export = Export::new(Arc::clone(volume.stored()))?;
            archive = Archive {
                size_bytes: archive.size_bytes + export.size_bytes(),
                reader: Box::new(archive.reader.chain(export)),
            };
        }
        Ok(archive)
    }

    /// Verifies and saves an archive that `export` returned, if `check` accepts its head. The image belongs to the tenant in `name`.
    ///
    /// # Errors
    /// [`EngineError`], of kind [`ErrorKind::Damaged`] or [`ErrorKind::BadImage`] for an unusable file. The store is unchanged.
    pub fn import(
        &self,
        name: &FullName,
        archive: &mut dyn Read,
        check: impl FnOnce(&Head) -> Result<(), EngineError>,
    ) -> Result<Arc<StoredImage>, EngineError> {
        self.check_free(name)?;
        let mut archive = BufReader::with_capacity(IMPORT_BUFFER_LEN, archive);
        let import = Import::begin(&mut archive).map_err(|error| archive_error(&error))?;
        if import.head().is_volume() {
            let (message, remedy) =
                ("the archive has a volume, not a template".to_owned(), "use `farfork volume import`".to_owned());
            return Err(EngineError { kind: ErrorKind::Unfit, message, remedy });
        }
        check(import.head())?;
        let versions = mounted_versions(import.head());
        let stored = self.store_archive(&name.tenant, import, versions.is_empty())?;
        // An open version keeps its data until the cluster has recorded it.
        let mut opened = Vec::new();
        for digest in &versions {
            let unfit = || EngineError {
                kind: ErrorKind::Unfit,
                message: "the archive lacks a volume that its template has mounted".to_owned(),
                remedy: "copy the file again from where it was saved".to_owned(),
            };
            let import = Import::begin(&mut archive).ok().filter(|import| import.digest() == *digest).ok_or_else(unfit)?;
            let _stored = self.store_archive(&name.tenant, import, versions.last() == Some(digest))?;
            opened.push(self.volumes.open(&ImageKey { tenant: name.tenant.clone(), digest: *digest })?);
        }
        stored.save_as(name)?;
        Ok(stored)
    }

    /// Fails early if a name is taken. The store checks again when the name is added.
    pub(crate) fn check_free(&self, name: &FullName) -> Result<(), EngineError> {
        if is_volume_file(name) || self.refused(name)?.is_some() || self.store.entry(name).is_some() {
            return Err(StoreError::NameTaken(name.clone()).into());
        }
        Ok(())
    }

    /// Converts an error of a stored image. If the image is damaged, the result names its template.
    pub(crate) fn damaged(&self, stored: &StoredImage, error: impl Into<EngineError>) -> EngineError {
        let error = error.into();
        let mut names = self.store.names_of(stored.tenant(), stored.digest()).into_iter().map(|entry| entry.name);
        match names.find(|name| Kind::of(&name.name) != Kind::Paused) {
            Some(name) if error.kind == ErrorKind::Damaged => damaged_template(&name, &error.message),
            _ => error,
        }
    }

    /// Returns the image file of this name that could not be moved into the store, unless the store has the name. A file that
    /// has appeared since the start is moved first.
    fn refused(&self, name: &FullName) -> Result<Option<Refused>, EngineError> {
        if self.store.entry(name).is_some() {
            return Ok(None);
        }
        Ok(self.migration.adopt()?.remove(name))
    }

    fn store_archive(
        &self,
        tenant: &Tenant,
        mut import: Import<impl Read>,
        is_last: bool,
    ) -> Result<Arc<StoredImage>, EngineError> {
        let hold = self.store.hold(tenant)?;
        if is_last { import.store(hold) } else { import.store_part(hold) }.map_err(|error| archive_error(&error))
    }
}

/// Returns the error for a template whose file is corrupt.
#[must_use]
pub fn damaged_template(name: &FullName, damage: &str) -> EngineError {
    EngineError {
        kind: ErrorKind::Damaged,
        message: format!("template {name} is damaged: {damage}"),
        remedy: format!("replace it with a backup (farfork template import {name} FILE), or remove it and build it again"),
    }
}

/// Keeps requests about images away from the files of volumes.
fn check_image_name(name: &FullName) -> Result<(), StoreError> {
    if is_volume_file(name) { Err(StoreError::UnknownName(name.clone())) } else { Ok(()) }
}

fn archive_error(error: &ArchiveError) -> EngineError {
    let kind = match error {
        ArchiveError::Store(error) if error.is_full() => ErrorKind::StoreFull,
        ArchiveError::Store(StoreError::NameTaken(_)) => ErrorKind::NameTaken,
        ArchiveError::Store(_) => ErrorKind::Store,
        ArchiveError::UnknownVersion { .. }
        | ArchiveError::Head(HeadError::UnknownVersion { .. })
        | ArchiveError::Read { .. } => ErrorKind::BadImage,
        _ => ErrorKind::Damaged,
    };
    EngineError { kind, message: error.to_string(), remedy: error.remedy().to_owned() }
}
