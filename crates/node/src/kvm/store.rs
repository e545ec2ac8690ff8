//! The engine's store of saved images.

use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;

use types::{Digest, FullName, ImageId};

use super::errors::{load_error, save_error};
use super::move_images::file_name;
use super::{KnownImage, KvmEngine, facts};
use crate::engine::{EngineError, ImageFacts, Store};

impl Store for KvmEngine {
    fn save(&self, image: ImageId, name: &FullName, progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError> {
        let known = self.known(image)?;
        let _one_at_a_time = self.saving.lock();
        let file = file_name(name);
        self.check_free(name)?;
        vm::image::save_in(&known.image, self.store.as_fd(), &file, progress_in_bytes(progress))
            .map_err(|error| save_error(&error))?;
        facts(&known)
    }

    fn load(&self, name: &FullName, progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError> {
        let loaded = vm::image::load_in(self.pool.host(), self.store.as_fd(), &file_name(name), progress_in_bytes(progress));
        let image = loaded.map_err(|error| load_error(&error, name, self.node))?;
        self.keep(KnownImage { image, tenant: name.tenant.clone(), pattern_pages: None })
    }

    fn export(&self, name: &FullName) -> Result<File, EngineError> {
        self.export_image(name)
    }

    fn import(&self, name: &FullName, archive: &mut dyn Read) -> Result<ImageFacts, EngineError> {
        self.import_image(name, archive)
    }

    fn stored(&self) -> Result<Vec<(FullName, u64)>, EngineError> {
        self.stored_images()
    }

    fn stored_digest(&self, name: &FullName) -> Result<Digest, EngineError> {
        self.digest_of_stored(name)
    }

    fn rename(&self, from: &FullName, to: &FullName) -> Result<(), EngineError> {
        self.rename_image(from, to)
    }

    fn free_bytes(&self) -> Result<u64, EngineError> {
        self.free_disk_bytes()
    }

    fn delete(&self, name: &FullName) -> Result<(), EngineError> {
        self.delete_image(name)
    }
}

/// Wraps a progress callback that takes bytes, so that `vm` can call it with counts of extents.
fn progress_in_bytes(progress: &mut dyn FnMut(u64, u64)) -> impl FnMut(u64, u64) {
    |done, total| progress(done * types::EXTENT_SIZE, total * types::EXTENT_SIZE)
}
