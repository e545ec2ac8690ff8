//! The engine's images: creating them, and opening stored ones for a fork.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::catalog::Kind;
use control::state::ImageKey;
use store::StoredImage;
use types::manifest::WorkingSetRun;
use types::{Digest, ImageId, MachineId, Tenant};
use uuid::Uuid;
use vm::Class;
use vm::image::{Image, SentPatch, SentPatchError};
use vm::probe::{self, Command};

use super::errors::{load_error, pager_error, patch_error, pool_error, save_error, unknown_image, wrong_proof};
use super::maintenance::LOW_MEMORY_BYTES;
use super::table::KnownImage;
use super::{EPOCH, KvmEngine, remote};
use crate::engine::{EngineError, ErrorKind, Guest, ImageFacts, Images, OpenSpec, RESERVE_BYTES, Residency, Unshared};
use crate::fitness::Fitness;
use crate::guest::template::{BuildSpec, Stage};
use crate::pager::Usage;
use crate::storage::IdleTimeouts;

/// Time for which an unused image stays open when memory is short but not exhausted, so that a job's image is not closed
/// between two of its tasks.
const SHORT_IDLE: Duration = Duration::from_secs(2);

impl KvmEngine {
    pub(super) fn known(&self, image: ImageId) -> Result<KnownImage, EngineError> {
        self.lock().images.get(&image).cloned().ok_or_else(|| unknown_image(image))
    }

    /// Adds an image to the table, unless it is there already. A retained image becomes an ordinary one again.
    pub(super) fn keep(&self, known: KnownImage) -> Result<ImageFacts, EngineError> {
        let facts = known.facts()?;
        // A patch is hashed only when another node or the store wants it.
        if let (Some(hasher), Some(image)) = (&self.hasher, known.open.as_ref().filter(|image| !image.is_patch())) {
            hasher.hash(image);
        }
        self.lock().images.entry(facts.id).or_insert(known).is_retained = false;
        Ok(facts)
    }

    /// Returns an image for a fork of `count` children, and opens it if it is closed. There must be memory for `reserved` more.
    pub(super) fn open_for_fork(
        &self,
        id: ImageId,
        count: usize,
        reserved: usize,
    ) -> Result<(KnownImage, Arc<Image>), EngineError> {
        let mut known = self.known(id)?;
        self.check_memory(known.class, count + reserved)?;
        if let Some(stored) = known.stored.as_ref().filter(|_| known.damage().is_some()) {
            // Another copy may have become available since the damage was found.
            stored.reopen().fetch_missing(None, &mut |_, _| true).map_err(|error| self.saved.damaged(stored, error))?;
        }
        let has_failed = |image: &Image| image.unsettled().is_some_and(|host_image| host_image.failed().is_some());
        let (image, is_new) = match (&known.open, &known.stored) {
            (Some(image), stored) if stored.is_none() || !has_failed(image) => (Arc::clone(image), false),
            (_, Some(stored)) => (self.open_stored(&stored.reopen())?, true),
            (_, None) => return Err(unknown_image(id)),
        };
        image.open_volumes(|mount| {
            match self.saved.volumes.open(&ImageKey { tenant: known.tenant.clone(), digest: mount.digest }) {
                Ok(content) if content.size() == mount.size => Ok(content as _),
                Ok(_) => Err(EngineError {
                    kind: ErrorKind::Unfit,
                    message: format!("volume {} does not have the size with which the image has mounted it", mount.name),
                    remedy: "export or push the template again".to_owned(),
                }),
                Err(error) => Err(EngineError {
                    kind: ErrorKind::SourceLost,
                    message: format!("cannot open volume {}, which the image has mounted: {error}", mount.name),
                    remedy: "start the nodes that store the volume".to_owned(),
                }),
            }
        })?;
        if let Some(entry) = self.lock().images.get_mut(&id) {
            if is_new && entry.open.as_ref().is_none_or(|open| has_failed(open)) {
                (entry.open, entry.children) = (Some(Arc::clone(&image)), 0);
            }
            (entry.used, entry.children) = (Instant::now(), entry.children + count as u64);
            known.children = entry.children;
        }
        Ok((known, image))
    }

    /// Starts reading all RAM of a stored image that has had several children. Once that is done, forks need no pager.
    pub(super) fn fill_if_hot(&self, known: &KnownImage, image: &Image) {
        let Some(host_image) = image.unsettled().filter(|of| of.stored().is_some() && known.is_hot()) else { return };

        // The pager reads nothing unless all of it fits. That is no failure, so images that jobs are using stay open.
        let needed_bytes = host_image.data_bytes().saturating_sub(host_image.resident_bytes()) + LOW_MEMORY_BYTES;
        let short_bytes = needed_bytes.saturating_sub(vm::host::available_memory().unwrap_or(u64::MAX));
        let timeouts = IdleTimeouts::all(SHORT_IDLE);
        if short_bytes > 0 && self.cache.releasable_bytes(timeouts) >= short_bytes {
            self.cache.release(short_bytes, timeouts);
        }

        self.pager.handle().fill((known.tenant.clone(), host_image.digest()));
    }

    fn open_stored(&self, stored: &Arc<StoredImage>) -> Result<Arc<Image>, EngineError> {
        let host = self.pool.host();
        let opened = if host.can_watch_memory() {
            let ancestor = self.lock().resident_ancestor(stored.tenant(), stored.head());
            let is_resumed = self
                .saved
                .store
                .names_of(stored.tenant(), stored.digest())
                .iter()
                .any(|of| Kind::of(&of.name.name) == Kind::Paused);
            let usage = Usage { working_set: self.working_set(stored), is_resumed, has_ancestor: ancestor.is_some() };
            self.pager
                .handle()
                .open_stored(host, stored, ancestor.as_deref(), usage)
                .map_err(|error| pager_error(error, self.node))
        } else {
            self.make_room(stored.head().ram_data_bytes() + RESERVE_BYTES);
            vm::image::load(host, stored).map_err(|error| load_error(error, &stored.digest(), self.node))
        };
        let image = opened.map_err(|error| self.saved.damaged(stored, error))?;

        self.code.keep(&self.pool, &image, stored.tenant(), stored.digest());
        Ok(image)
    }

    /// Returns the extents to prefetch. A snapshot has no recorded working set, so it uses that of its template.
    fn working_set(&self, stored: &StoredImage) -> Vec<WorkingSetRun> {
        if !stored.head().working_set.is_empty() {
            return stored.head().working_set.clone();
        }
        let ancestors = stored.head().parents.iter().rev();
        let mut ancestors = ancestors.filter_map(|parent| self.saved.store.find_image(stored.tenant(), *parent).ok().flatten());
        ancestors.next().map(|oldest| oldest.head().working_set.clone()).unwrap_or_default()
    }
}

impl Images for KvmEngine {
    fn prepare(&self, guest: Guest, class: Class, tenant: &Tenant) -> Result<ImageFacts, EngineError> {
        let Guest::Probe = guest;
        self.pool.host().check_class(class).map_err(|error| EngineError {
            kind: ErrorKind::Unfit,
            message: error.to_string(),
            remedy: error.remedy().to_owned(),
        })?;
        self.check_memory(class, 1)?;
        let count = probe::work_pages(class.memory()).min(class.memory().bytes() / types::PAGE_SIZE / 4);
        let parent = self.pool.boot_probe(class, MachineId::from_uuid(Uuid::now_v7())).map_err(pool_error)?;
        let fill = Command::Fill { first: probe::first_work_page(), count, epoch: EPOCH };
        let [filled, ..] = parent.call(0, fill).map_err(pool_error)?;
        if filled != count {
            return Err(wrong_proof(format!("the parent wrote {filled} of {count} pages")));
        }
        let image = parent.freeze().map_err(pool_error)?.image;
        self.keep(KnownImage::new(image, tenant.clone(), Some(count)))
    }

    fn build(&self, spec: &BuildSpec, tenant: &Tenant, progress: &mut dyn FnMut(Stage)) -> Result<ImageFacts, EngineError> {
        self.build_template(spec, tenant, progress)
    }

    fn open(&self, spec: &OpenSpec) -> Result<ImageFacts, EngineError> {
        self.open_remote(spec)
    }

    fn digest(&self, image: ImageId) -> Result<Digest, EngineError> {
        let known = self.known(image)?;
        if let (Some(image), None) = (&known.open, &known.stored) {
            remote::hash(image).map_err(save_error)?;
        }
        Ok(known.digest().expect("an image that is hashed or stored has a digest"))
    }

    fn provisional_digest(&self, image: ImageId) -> Result<Option<Digest>, EngineError> {
        let Some(open) = self.known(image)?.open else { return Ok(None) };
        let provisional = open.make_provisional().map_err(save_error)?;
        Ok(provisional.map(|provisional| provisional.digest))
    }

    fn encode_patch(&self, image: ImageId, is_held: &dyn Fn(Digest) -> bool) -> Result<Option<Vec<u8>>, EngineError> {
        let open = self.known(image)?.open.filter(|open| SentPatch::base_of(open).is_some_and(is_held));
        let Some(open) = open else { return Ok(None) };
        SentPatch::encode(&open).map_err(|error| save_error(error.into()))
    }

    fn open_patch(&self, tenant: &Tenant, patch: &[u8]) -> Result<ImageFacts, EngineError> {
        let patch = SentPatch::decode(patch).map_err(patch_error)?;

        let known = self.lock().best_copy(tenant, patch.base(), Fitness::Whole);
        let Some(KnownImage { open: Some(base), pattern_pages, .. }) = known else {
            return Err(patch_error(SentPatchError::BaseIsNotPlain));
        };

        self.check_memory(base.class(), 1)?;
        let image = self.pool.open_patch(patch, &base).map_err(patch_error)?;
        self.keep(KnownImage::new(image, tenant.clone(), pattern_pages))
    }

    fn residency(&self, image: ImageId) -> Result<Residency, EngineError> {
        self.residency_of(image)
    }

    fn arrived(&self, image: ImageId, groups: usize) -> Option<Vec<u32>> {
        let open = self.lock().images.get(&image)?.open.clone()?;
        let host_image = open.host_image().filter(|of| of.stored().is_none() && !of.is_settled())?;
        let of_region =
            |region| host_image.data_extents(region).flatten().map(move |extent| (region, types::ExtentIndex(extent)));
        let extents = (0..host_image.head().regions.len()).flat_map(of_region);
        let present: Vec<bool> = extents.map(|(region, extent)| host_image.has(region, extent)).collect();
        let percent =
            |group: &[bool]| u32::try_from(group.iter().filter(|has| **has).count() * 100 / group.len()).unwrap_or(100);
        Some(present.chunks(present.len().div_ceil(groups).max(1)).map(percent).collect())
    }

    fn release_memory(&self, bytes: u64, is_urgent: bool) {
        self.spares.clear();
        self.cache.release_all_retained();
        let idle = if is_urgent { Duration::ZERO } else { SHORT_IDLE };
        let freed = self.cache.release(bytes, IdleTimeouts::all(idle));
        if is_urgent && freed < bytes {
            self.pager.handle().evict(bytes - freed);
        }
    }

    fn image(&self, image: ImageId) -> Result<ImageFacts, EngineError> {
        self.known(image)?.facts()
    }

    fn resident_bytes(&self, images: &[ImageId]) -> u64 {
        self.measure_images(images)
    }

    fn is_in_use(&self, image: ImageId) -> bool {
        let state = self.lock();
        state.images.get(&image).and_then(|known| known.open.as_ref()).is_some_and(|image| state.is_in_use(image))
    }

    fn forget(&self, image: ImageId) -> Result<(), EngineError> {
        let removed = self.lock().images.remove(&image);
        self.spares.remove(image);
        removed.map(drop).ok_or_else(|| unknown_image(image))
    }

    fn retain(&self, image: ImageId) -> Result<(), EngineError> {
        // A retained image must not keep its data in the store.
        let mut state = self.lock();
        let Some(known) = state.images.get_mut(&image).filter(|known| known.stored.is_none()) else {
            drop(state);
            return self.forget(image);
        };
        known.is_retained = true;
        drop(state);

        self.spares.remove(image);
        Ok(())
    }

    fn release_retained(&self, wanted: &HashSet<ImageId>) {
        self.cache.release_retained(wanted);
    }

    fn close(&self, image: ImageId) {
        self.cache.close(image);
    }

    fn take_unshared(&self) -> Vec<Unshared> {
        self.lock().take_unshared()
    }

    fn fill(&self, image: ImageId) -> Result<(), EngineError> {
        self.start_filling(image)
    }
}
