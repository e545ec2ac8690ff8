//! Moves images between the engine's table and the store.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use control::state::ImageKey;
use store::StoredImage;
use types::{Digest, DiskSize, FullName, Head, ImageId, Tenant};
use vm::disk::{Disk, Importer};

use super::KvmEngine;
use super::errors::{load_error, save_error};
use super::maintenance::LOW_MEMORY_BYTES;
use super::table::KnownImage;
use crate::engine::named::SavedImages;
use crate::engine::{EngineError, ErrorKind, Holders, ImageFacts, OpenSpec, Store};
use crate::fitness::Fitness;
use crate::volumes::is_volume_file;

/// Number of remembered test patterns at which those of deleted images are dropped.
const PATTERNS_MAX: usize = 1024;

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

impl KvmEngine {
    /// Adds a stored image to the table without opening it. `shown` names it in errors.
    pub(super) fn keep_stored(&self, stored: &StoredImage, shown: &dyn std::fmt::Display) -> Result<ImageFacts, EngineError> {
        let class =
            vm::image::class_of(self.pool.host(), stored.head()).map_err(|error| load_error(error, shown, self.node))?;
        let mut known = KnownImage::closed(stored, class);
        known.pattern_pages = self.lock().patterns.get(&(stored.tenant().clone(), stored.digest())).copied();
        self.keep(known)
    }
}

impl Store for KvmEngine {
    fn saved(&self) -> &SavedImages {
        &self.saved
    }

    fn save(&self, image: ImageId, name: &FullName, progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError> {
        let known = self.known(image)?;
        self.saved.check_free(name)?;
        let stored = match (&known.open, &known.stored) {
            (Some(image), _) => vm::image::save(image, self.saved.store.hold(&known.tenant)?, progress).map_err(save_error)?,
            (None, stored) => {
                let stored = stored.as_ref().expect("an image that is not open is stored").reopen();
                stored.fetch_missing(None, &mut |_, _| true)?;
                stored
            }
        };
        stored.save_as(name)?;
        if let Some(image) = &known.open {
            self.code.keep(&self.pool, image, &known.tenant, stored.digest());
        }
        if let Some(known) = self.lock().images.get_mut(&image) {
            known.stored.get_or_insert_with(|| stored.reopen());
        }
        known.facts()
    }

    fn check_runnable(&self, head: &Head, name: &FullName) -> Result<(), EngineError> {
        vm::image::class_of(self.pool.host(), head).map(drop).map_err(|error| load_error(error, name, self.node))
    }

    fn load(&self, stored: &StoredImage, name: &FullName) -> Result<ImageFacts, EngineError> {
        self.keep_stored(stored, name)
    }

    fn make_resident(&self, image: ImageId, room_bytes: u64) -> Result<(), EngineError> {
        let KnownImage { open: None, stored: Some(stored), tenant, .. } = self.known(image)? else { return Ok(()) };
        let copy = self.lock().best_copy(&tenant, stored.digest(), Fitness::Whole).and_then(|copy| copy.open);
        let data_bytes = stored.head().ram_data_bytes();
        let needed_bytes = data_bytes + LOW_MEMORY_BYTES;
        let loaded = match copy.filter(|copy| copy.unsettled().is_none()) {
            Some(copy) => copy,
            None if data_bytes > room_bytes || self.make_room(needed_bytes) < needed_bytes => return Ok(()),
            None => vm::image::load(self.pool.host(), &stored.reopen())
                .map_err(|error| self.saved.damaged(&stored, load_error(error, &stored.digest(), self.node)))?,
        };
        self.code.keep(&self.pool, &loaded, &tenant, stored.digest());
        if let Some(known) = self.lock().images.get_mut(&image) {
            known.open.get_or_insert(loaded);
            known.used = Instant::now();
        }
        Ok(())
    }

    fn fetch(&self, spec: &OpenSpec) -> Result<Arc<StoredImage>, EngineError> {
        let holders = self.peers.at(spec.holders.clone());
        let stored = StoredImage::fetch(self.saved.store.hold(&spec.tenant)?, spec.image, Some(&holders))?;
        stored.fetch_missing(Some(&holders), &mut |_, _| true)?;
        if let Some(pages) = holders.about().and_then(|about| about.pattern_pages) {
            let patterns = &mut self.lock().patterns;
            if patterns.len() >= PATTERNS_MAX {
                patterns.retain(|(tenant, digest), _| !self.saved.store.names_of(tenant, *digest).is_empty());
            }
            patterns.insert((spec.tenant.clone(), spec.image), pages);
        }
        Ok(stored)
    }

    fn import_volume(&self, tenant: &Tenant, file: &File) -> Result<(Digest, DiskSize, u64), EngineError> {
        let invalid =
            |message: String| EngineError { kind: ErrorKind::Internal, message, remedy: "report this bug".to_owned() };
        let len = file.metadata().map_err(|error| invalid(error.to_string()))?.len();
        let size = DiskSize::from_bytes(len).map_err(|error| invalid(error.to_string()))?;
        let base = super::build::import_root(
            file,
            Importer::new(self.saved.store.hold(tenant)?, size),
            size,
            Path::new("the volume"),
        )?;
        // The disk holds the extents until the version has its name.
        let disk = Disk::new(size, base);
        let (digest, data_bytes) =
            self.saved.volumes.save(tenant, size, disk.pages().map_err(|error| save_error(error.into()))?)?;
        Ok((digest, size, data_bytes))
    }

    fn used_volumes(&self) -> Result<BTreeSet<ImageKey>, EngineError> {
        let of_image = |known: &KnownImage| -> Vec<ImageKey> {
            known.volumes.iter().map(|mount| ImageKey { tenant: known.tenant.clone(), digest: mount.digest }).collect()
        };
        let of_images = self.lock().images.values().flat_map(of_image).collect();
        Ok(self.saved.volumes.used(of_images)?)
    }

    fn set_holders(&self, holders: Holders) {
        self.peers.set_holders(holders);
    }
}
