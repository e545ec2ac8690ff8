//! The engine's named images, in the store. Image files that could not be moved into the store are listed too, so that users
//! see their errors and can remove them.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use control::catalog::Kind;
use control::state::ImageKey;
use store::archive::{Export, Import};
use store::migrate::Refused;
use store::{StoreError, StoredImage};
use types::{Digest, DiskSize, FullName, ImageId, Tenant};
use vm::disk::{Disk, Importer};

use super::KvmEngine;
use super::errors::{archive_error, load_error, save_error};
use super::maintenance::LOW_MEMORY_BYTES;
use super::table::KnownImage;
use crate::engine::{Archive, EngineError, ErrorKind, Holders, ImageFacts, OpenSpec, Store};
use crate::fitness::Fitness;
use crate::service::damage::damaged_template;
use crate::volumes::{Volumes, is_volume_file, mounted_versions};

/// Disk space that the store leaves free, because a node that cannot write its Raft log drops out of its cluster.
const RESERVE_BYTES: u64 = 256 << 20;
/// On a small file system, the reserve is 1/`RESERVE_SHARE` of its size.
const RESERVE_SHARE: u64 = 16;
const IMPORT_BUFFER_LEN: usize = 1 << 20;

/// Returns the bytes that the store leaves free on the file system of `directory`.
pub(super) fn reserve_bytes(directory: &Path) -> u64 {
    let size = rustix::fs::statvfs(directory).map_or(u64::MAX, |of| of.f_blocks.saturating_mul(of.f_frsize));
    RESERVE_BYTES.min(size / RESERVE_SHARE)
}

/// Reads the CPU profiles of the stored images, so that the node can tell its cluster which profiles it supports. After a
/// kernel update, these profiles may differ from the host's. Unreadable images are skipped here and fail when they are used.
pub(super) fn learn_cpus(host: &vm::Host, store: &Arc<store::Store>) {
    for entry in store.entries().into_iter().filter(|entry| !is_volume_file(&entry.name)) {
        let learned = store.open_image(&entry.name).map_err(|error| error.to_string());
        let learned = learned.and_then(|image| host.learn(&image.head().cpu, &image.head().cpuid).map_err(|of| of.to_string()));
        if let Err(error) = learned {
            tracing::debug!(name = %entry.name, error, "cannot use the CPU profile of a stored image");
        }
    }
}

/// Keeps requests about images away from the files of volumes.
fn check_image_name(name: &FullName) -> Result<(), StoreError> {
    if is_volume_file(name) { Err(StoreError::UnknownName(name.clone())) } else { Ok(()) }
}

impl KvmEngine {
    /// Adds a stored image to the table without opening it. `shown` names it in errors.
    pub(super) fn keep_stored(&self, stored: &StoredImage, shown: &dyn std::fmt::Display) -> Result<ImageFacts, EngineError> {
        let class =
            vm::image::class_of(self.pool.host(), stored.head()).map_err(|error| load_error(error, shown, self.node))?;
        let mut known = KnownImage::closed(stored, class);
        known.pattern_pages = self.lock().patterns.get(&(stored.tenant().clone(), stored.digest())).copied();
        self.keep(known)
    }

    /// Converts an error of a stored image. If the image is damaged, the result names its template.
    pub(super) fn damaged(&self, stored: &StoredImage, error: impl Into<EngineError>) -> EngineError {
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

    fn open_name(&self, name: &FullName) -> Result<Arc<StoredImage>, EngineError> {
        check_image_name(name)?;
        match self.refused(name)? {
            Some(refused) => Err(archive_error(&refused.error)),
            None => Ok(self.store.open_image(name)?),
        }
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

    /// Fails early if a name is taken. The store checks again when the name is added.
    fn check_free(&self, name: &FullName) -> Result<(), EngineError> {
        if is_volume_file(name) || self.refused(name)?.is_some() || self.store.entry(name).is_some() {
            return Err(StoreError::NameTaken(name.clone()).into());
        }
        Ok(())
    }
}

impl Store for KvmEngine {
    fn save(&self, image: ImageId, name: &FullName, progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError> {
        let known = self.known(image)?;
        self.check_free(name)?;
        let stored = match (&known.open, &known.stored) {
            (Some(image), _) => vm::image::save(image, self.store.hold(&known.tenant)?, progress).map_err(save_error)?,
            (None, stored) => {
                let stored = stored.as_ref().expect("an image that is not open is stored").reopen();
                stored.fetch_missing(None, &mut |_, _| true)?;
                stored
            }
        };
        stored.save_as(name)?;
        if let Some(known) = self.lock().images.get_mut(&image) {
            known.stored.get_or_insert_with(|| stored.reopen());
        }
        known.facts()
    }

    fn load(&self, name: &FullName) -> Result<ImageFacts, EngineError> {
        self.keep_stored(&*self.open_name(name)?, name)
    }

    fn make_resident(&self, image: ImageId, room_bytes: u64) -> Result<(), EngineError> {
        let KnownImage { open: None, stored: Some(stored), tenant, .. } = self.known(image)? else { return Ok(()) };
        let copy = self.lock().best_copy(&tenant, stored.digest(), Fitness::Whole).and_then(|copy| copy.open);
        let spare_bytes = vm::host::available_memory().unwrap_or(u64::MAX).saturating_sub(LOW_MEMORY_BYTES);
        let loaded = match copy.filter(|copy| copy.unsettled().is_none()) {
            Some(copy) => copy,
            None if stored.head().ram_data_bytes() > room_bytes.min(spare_bytes) => return Ok(()),
            None => vm::image::load(self.pool.host(), &stored.reopen())
                .map_err(|error| self.damaged(&stored, load_error(error, &stored.digest(), self.node)))?,
        };
        if let Some(known) = self.lock().images.get_mut(&image) {
            known.open.get_or_insert(loaded);
            known.used = Instant::now();
        }
        Ok(())
    }

    fn verify_changes(&self, name: &FullName) -> Result<(), EngineError> {
        let stored = self.open_name(name)?;
        let mut ancestors = stored.head().parents.iter();
        let ancestor = ancestors.find_map(|parent| self.store.find_image(&name.tenant, *parent).ok().flatten());
        Ok(stored.verify_changes(ancestor.as_deref())?)
    }

    fn export(&self, name: &FullName) -> Result<Archive, EngineError> {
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

    fn copy(&self, spec: &OpenSpec, name: &FullName) -> Result<(), EngineError> {
        self.check_free(name)?;
        Ok(self.fetch_into_store(spec)?.save_as(name)?)
    }

    fn verify_stored(&self, name: &FullName) -> Result<(), EngineError> {
        Ok(self.open_name(name)?.verify()?)
    }

    fn image_store(&self) -> Option<Arc<store::Store>> {
        Some(Arc::clone(&self.store))
    }

    fn volumes(&self) -> Option<Arc<Volumes>> {
        Some(Arc::clone(&self.volumes))
    }

    fn import_volume(&self, tenant: &Tenant, file: &File) -> Result<(Digest, DiskSize, u64), EngineError> {
        let invalid =
            |message: String| EngineError { kind: ErrorKind::Internal, message, remedy: "report this bug".to_owned() };
        let len = file.metadata().map_err(|error| invalid(error.to_string()))?.len();
        let size = DiskSize::from_bytes(len).map_err(|error| invalid(error.to_string()))?;
        let base =
            super::build::import_root(file, Importer::new(self.store.hold(tenant)?, size), size, Path::new("the volume"))?;
        // The disk holds the extents until the version has its name.
        let disk = Disk::new(size, base);
        let (digest, data_bytes) = self.volumes.save(tenant, size, disk.pages().map_err(|error| save_error(error.into()))?)?;
        Ok((digest, size, data_bytes))
    }

    fn used_volumes(&self) -> Result<BTreeSet<ImageKey>, EngineError> {
        let of_image = |known: &KnownImage| -> Vec<ImageKey> {
            known.volumes.iter().map(|mount| ImageKey { tenant: known.tenant.clone(), digest: mount.digest }).collect()
        };
        let of_images = self.lock().images.values().flat_map(of_image).collect();
        Ok(self.volumes.used(of_images)?)
    }

    fn set_holders(&self, holders: Holders) {
        self.peers.set_holders(holders);
    }

    fn import(&self, name: &FullName, archive: &mut dyn Read) -> Result<ImageFacts, EngineError> {
        self.check_free(name)?;
        let mut archive = BufReader::with_capacity(IMPORT_BUFFER_LEN, archive);
        let import = Import::begin(&mut archive).map_err(|error| archive_error(&error))?;
        if import.head().is_volume() {
            let (message, remedy) =
                ("the archive has a volume, not a template".to_owned(), "use `farfork volume import`".to_owned());
            return Err(EngineError { kind: ErrorKind::Unfit, message, remedy });
        }
        vm::image::class_of(self.pool.host(), import.head()).map_err(|error| load_error(error, name, self.node))?;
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
        self.keep_stored(&stored, name)
    }

    fn stored(&self) -> Result<Vec<(FullName, u64)>, EngineError> {
        let mut all: std::collections::BTreeMap<FullName, u64> =
            self.migration.adopt()?.into_iter().map(|(name, refused)| (name, refused.bytes)).collect();
        let images = self.store.entries().into_iter().filter(|entry| !is_volume_file(&entry.name));
        all.extend(images.map(|entry| (entry.name, entry.data_bytes)));
        Ok(all.into_iter().collect())
    }

    fn entries(&self) -> Result<Vec<store::Entry>, EngineError> {
        self.migration.adopt()?;
        Ok(self.store.entries())
    }

    fn set_stamp(&self, name: &FullName, digest: Digest, stamp: String) -> Result<(), EngineError> {
        Ok(self.store.set_stamp(name, digest, stamp)?)
    }

    fn stored_digest(&self, name: &FullName) -> Result<Digest, EngineError> {
        match self.store.entry(name).and_then(|entry| entry.digest) {
            Some(digest) => Ok(digest),
            None => Ok(self.open_name(name)?.digest()),
        }
    }

    fn rename(&self, from: &FullName, to: &FullName) -> Result<(), EngineError> {
        check_image_name(from)?;
        self.check_free(to)?;
        Ok(if self.refused(from)?.is_some() { self.migration.rename_refused(from, to) } else { self.store.rename(from, to) }?)
    }

    fn delete(&self, name: &FullName) -> Result<(), EngineError> {
        check_image_name(name)?;
        if let Some(digest) = self.store.entry(name).and_then(|entry| entry.digest) {
            self.lock().patterns.remove(&(name.tenant.clone(), digest));
        }
        Ok(if self.refused(name)?.is_some() { self.migration.remove_refused(name) } else { self.store.remove(name) }?)
    }
}
