//! Images in this node's memory and in its store.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::catalog::Kind;
use control::state::ImageKey;
use parking_lot::Mutex;
use types::{CpuProfile, Digest, FullName, ImageId, MachineId, Name, Tenant};

use super::fork::EncodedPatch;
use super::retention::Leftover;
use crate::engine::{Engine, ImageFacts, OpenSpec, Residency};
use crate::error::NodeError;
use crate::fitness::Fitness;
use crate::guest::template::Stage;
use crate::registry::{Image, Origin, Registry};

/// Images in memory and in the store. Templates are in [`template`](super::template).
pub struct Images {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) registry: Arc<Registry>,
    /// Templates that are being built, with their current stages.
    pub(super) builds: Mutex<BTreeMap<FullName, Building>>,
    /// Held while a template is looked up and, if necessary, loaded.
    pub(super) loading: Mutex<()>,
    /// Held while a saved image's name is moved to another image, or checked and then removed.
    pub(super) naming: Mutex<()>,
    /// Saved images that failed to load because they are corrupt, with the error messages.
    pub(super) damaged: Mutex<BTreeMap<FullName, String>>,
    /// Unnamed images that are not in use, each with the time at which it was first found unused.
    unused: Mutex<HashMap<ImageId, Instant>>,
    /// Images that are freed soon after their last user.
    pub(super) leftovers: Mutex<HashMap<ImageId, Leftover>>,
    /// The addresses from which the last branch of each machine of another node was read.
    pub(super) sources: Mutex<HashMap<MachineId, Vec<SocketAddr>>>,
}

/// A template that is being built.
#[derive(Clone, Copy, Debug)]
pub struct Building {
    /// The current stage.
    pub stage: Stage,
    /// Start time of the current stage.
    pub since: Instant,
}

/// An image, and how much of its data is in this node's memory.
#[derive(Clone, Debug)]
pub struct ImageView {
    /// The image.
    pub image: Image,
    /// How much of the image's data is in this node's memory, if known.
    pub residency: Option<Residency>,
}

/// Counts of the images opened from other nodes, by the state of their fetch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostImages {
    /// Number of images that are still being fetched.
    pub arriving: usize,
    /// Number of images that are completely in this node's memory.
    pub settled: usize,
    /// Number of images whose fetch has failed, so that part of their data is unavailable.
    pub failed: usize,
}

/// An image in this node's memory, as reported to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldImage {
    /// The image's ID on this node.
    pub id: ImageId,
    /// The image's tenant and digest, the same on every node.
    pub key: ImageKey,
    /// Percentage of the image that is in this node's memory.
    pub percent: u8,
    /// Size of the image's non-zero memory in bytes.
    pub data_bytes: u64,
    /// The part of `data_bytes` that is RAM.
    pub ram_bytes: u64,
    /// Number of virtual CPUs.
    pub vcpus: u8,
    /// The CPU that the image's guest sees.
    pub cpu: CpuProfile,
}

/// Images in memory, and names in the store with the size of each file in bytes.
pub(crate) type Listed = (Vec<ImageView>, Vec<(FullName, u64)>);

impl Images {
    pub(super) fn new(engine: Arc<dyn Engine>, registry: Arc<Registry>) -> Self {
        Self {
            engine,
            registry,
            builds: Mutex::default(),
            loading: Mutex::default(),
            naming: Mutex::default(),
            damaged: Mutex::default(),
            unused: Mutex::default(),
            leftovers: Mutex::default(),
            sources: Mutex::default(),
        }
    }

    /// Lists the images in memory and in the store.
    ///
    /// # Errors
    /// [`NodeError::Engine`] if the store cannot be read.
    pub fn all(&self) -> Result<Listed, NodeError> {
        let images = self.registry.images().into_iter().map(|image| self.view(image)).collect();
        Ok((images, self.saved()?))
    }

    /// Lists the saved images, excluding the files of paused machines.
    pub(super) fn saved(&self) -> Result<Vec<(FullName, u64)>, NodeError> {
        Ok(self.engine.saved().list()?.into_iter().filter(|(name, _)| Kind::of(&name.name) != Kind::Paused).collect())
    }

    /// Resolves the ID, ID suffix or digest of an image in memory, optionally within one tenant.
    ///
    /// # Errors
    /// [`NodeError`] if the image is unknown or the ID is ambiguous.
    pub fn id_of(&self, given: &str, tenant: Option<&Tenant>) -> Result<ImageId, NodeError> {
        Ok(self.select_copy(given, self.registry.image_among(given, tenant)?).facts.id)
    }

    /// Finds an image in memory by its ID, ID suffix or digest. If several tenants have a match, prefers the image of `tenant`.
    pub(super) fn find(&self, given: &str, tenant: Option<&Tenant>) -> Result<Image, NodeError> {
        Ok(self.select_copy(given, self.registry.image_for(given, tenant)?))
    }

    /// Chooses among duplicates of an image. If `given` is a digest, returns the copy whose fetch is in the best state. If it
    /// is an ID, returns `found`.
    fn select_copy(&self, given: &str, found: Image) -> Image {
        given.parse().ok().and_then(|digest| self.best_copy(&found.facts.tenant, digest)).unwrap_or(found)
    }

    pub(super) fn best_copy(&self, tenant: &Tenant, digest: Digest) -> Option<Image> {
        let is_copy = |image: &Image| image.facts.tenant == *tenant && image.facts.digest == Some(digest);
        let fitness =
            |copy: &Image| self.residency(copy.facts.id).map(|here| Fitness::of(here.is_settled, here.failed.is_some()));
        // `max_by` rather than `max_by_key`, so that the engine is not queried if there is only one copy.
        self.registry.images_where(is_copy).into_iter().max_by(|one, other| fitness(one).cmp(&fitness(other)))
    }

    /// Returns an image in memory by its ID, ID suffix or digest.
    ///
    /// # Errors
    /// [`NodeError`] if the image is unknown or the ID is ambiguous.
    pub fn image(&self, given: &str) -> Result<ImageView, NodeError> {
        Ok(self.view(self.find(given, None)?))
    }

    /// Like [`Images::image`], but hashes the image first if necessary.
    ///
    /// # Errors
    /// [`NodeError`] if the image is unknown or cannot be hashed, or the ID is ambiguous.
    pub fn hashed(&self, given: &str) -> Result<ImageView, NodeError> {
        let id = self.find(given, None)?.facts.id;
        self.digest_of(id)?;
        self.image(&id.to_string())
    }

    /// Returns the digests of the images in memory that have been hashed.
    #[must_use]
    pub fn digests(&self) -> HashMap<ImageId, Digest> {
        let images = self.registry.images().into_iter();
        images.filter_map(|image| Some((image.facts.id, image.facts.digest?))).collect()
    }

    /// Returns how much of an image is in this node's memory, if known. Also works for a removed image that still has children.
    #[must_use]
    pub fn residency(&self, image: ImageId) -> Option<Residency> {
        residency_of(&*self.engine, image)
    }

    /// Saves an image under a name within its tenant.
    ///
    /// # Errors
    /// [`NodeError`] if the image is unknown, the name is taken or the write fails. The store is unchanged.
    pub fn save(&self, given: &str, name: &Name) -> Result<ImageView, NodeError> {
        let facts = self.find(given, None)?.facts;
        let (id, name) = (facts.id, FullName { tenant: facts.tenant, name: name.clone() });
        let facts = self.engine.save(id, &name, &mut log_progress("save", &name))?;
        self.registry.saved_image(facts, name.clone());
        self.record_saved(id, &name);
        self.image(&id.to_string())
    }

    /// Loads a saved image.
    ///
    /// # Errors
    /// [`NodeError`] if the file is missing, corrupt or incompatible, or memory is short. Nothing is loaded.
    pub fn load(&self, name: &FullName) -> Result<ImageView, NodeError> {
        let facts = self.load_file(name)?;
        Ok(self.view(self.register_image(facts, Origin::Store, Some(name.clone()))))
    }

    /// Removes an image from memory.
    ///
    /// # Errors
    /// [`NodeError`] if the image is unknown or the ID is ambiguous.
    pub fn forget(&self, given: &str) -> Result<ImageId, NodeError> {
        let id = self.find(given, None)?.facts.id;
        self.forget_image(id)?;
        Ok(id)
    }

    /// Removes unnamed images that have been unused for at least `grace`. Call this periodically: the time is counted from the
    /// first call that finds an image unused. Keeps images for which `is_kept` returns true.
    ///
    /// # Errors
    /// [`NodeError`] for the first image that cannot be removed.
    pub fn free_unused(&self, now: Instant, grace: Duration, is_kept: impl Fn(&ImageKey) -> bool) -> Result<(), NodeError> {
        let is_unused = |image: &Image| {
            image.name.is_none() && !self.engine.is_in_use(image.facts.id) && !key_of(image).is_some_and(|key| is_kept(&key))
        };
        let ids: Vec<ImageId> = self.registry.images().into_iter().filter(is_unused).map(|image| image.facts.id).collect();

        let due: Vec<ImageId> = {
            let mut unused = self.unused.lock();
            let since: HashMap<_, _> = ids.into_iter().map(|id| (id, unused.get(&id).copied().unwrap_or(now))).collect();
            *unused = since;
            unused.iter().filter(|(_, since)| now.duration_since(**since) >= grace).map(|(id, _)| *id).collect()
        };
        for id in due {
            self.forget_image(id)?;
            tracing::info!(image = %id, "freed an unused image");
        }
        Ok(())
    }

    /// Removes the unused copies of other nodes' images that `is_removed` selects. Returns the number of selected copies that
    /// were kept because they are busy, that is, in use without a machine.
    ///
    /// # Errors
    /// [`NodeError`] for the first image that cannot be removed.
    pub fn free_cached(&self, is_removed: impl Fn(&ImageKey) -> bool) -> Result<usize, NodeError> {
        let is_selected = |image: &Image| {
            let is_cached = image.name.is_none() && matches!(image.origin, Origin::Remote | Origin::Store);
            is_cached && key_of(image).is_some_and(|key| is_removed(&key))
        };
        let running = self.registry.running_by_image();

        let mut busy_count = 0;
        for image in self.registry.images().into_iter().filter(is_selected) {
            let id = image.facts.id;
            if !self.engine.is_in_use(id) {
                self.forget_image(id)?;
                tracing::info!(image = %id, "freed the cached image of a removed template");
            } else if !running.contains_key(&id) {
                busy_count += 1;
            }
        }
        Ok(busy_count)
    }

    /// Resets an image's idle time after a fork. Otherwise [`Images::free_unused`] would miss children that start and exit
    /// between two of its calls. The image is no longer a leftover.
    pub(super) fn mark_used(&self, image: ImageId) {
        self.unused.lock().remove(&image);
        self.leftovers.lock().remove(&image);
    }

    /// Deletes a saved image.
    ///
    /// # Errors
    /// [`NodeError::Engine`] if the image is not in the store or cannot be deleted.
    pub fn delete(&self, name: &FullName) -> Result<(), NodeError> {
        self.engine.saved().delete(name)?;
        self.damaged().remove(name);
        self.registry.remove_name(name);
        Ok(())
    }

    /// Counts the images opened from other nodes, by state.
    #[must_use]
    pub fn remote_image_counts(&self) -> HostImages {
        let mut counts = HostImages::default();
        let opened = self.registry.images().into_iter().filter(|image| image.origin == Origin::Remote);
        for residency in opened.filter_map(|image| self.residency(image.facts.id)) {
            match (residency.failed.is_some(), residency.is_settled) {
                (true, _) => counts.failed += 1,
                (false, true) => counts.settled += 1,
                (false, false) => counts.arriving += 1,
            }
        }
        counts
    }

    /// Returns the current state of an image.
    #[must_use]
    pub fn view(&self, mut image: Image) -> ImageView {
        // Refresh the metadata, which changes during fetching and hashing. If the image was just removed, keep the old
        // metadata.
        let was_hashed = image.facts.digest.is_some();
        image.facts = self.engine.image(image.facts.id).unwrap_or(image.facts);
        // A user who has seen the digest may ask for it.
        if let Some(digest) = image.facts.digest.filter(|_| !was_hashed) {
            self.registry.hashed_image(image.facts.id, digest);
        }
        ImageView { residency: self.residency(image.facts.id), image }
    }

    /// Returns an image's digest, hashing it if necessary.
    pub(super) fn digest_of(&self, image: ImageId) -> Result<Digest, NodeError> {
        let digest = self.engine.digest(image)?;
        self.registry.hashed_image(image, digest);
        Ok(digest)
    }

    pub(super) fn register_image(&self, facts: ImageFacts, origin: Origin, name: Option<FullName>) -> Image {
        self.register(Image::new(facts, origin, name))
    }

    pub(super) fn register(&self, image: Image) -> Image {
        tracing::info!(image = %image.facts.id, origin = ?image.origin, "image registered");
        self.registry.add_image(image)
    }

    /// Removes an image from memory. Its children keep running, and its file stays in the store. The last branch of a series is
    /// retained.
    ///
    /// # Errors
    /// [`NodeError`] if the engine does not know the image.
    pub fn forget_image(&self, id: ImageId) -> Result<(), NodeError> {
        if self.registry.is_in_series(id) {
            self.engine.retain(id)?;
        } else {
            self.engine.forget(id)?;
        }
        self.registry.remove_image(id);
        self.leftovers.lock().remove(&id);
        Ok(())
    }

    /// Lists the images in memory that have been hashed, and whose digests are wanted.
    ///
    /// # Errors
    /// [`NodeError`] if an image's residency cannot be queried.
    pub fn held_images(&self, is_wanted: impl Fn(&Digest) -> bool) -> Result<Vec<HeldImage>, NodeError> {
        let images = self.registry.images_where(|image| image.facts.digest.as_ref().is_some_and(&is_wanted)).into_iter();
        let held = images.filter_map(|image| Some(self.held(&image, image.facts.digest?)));
        Ok(held.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
    }

    /// Builds the report of an image for the cluster. Returns `None` if the image's fetch has failed, because this node then
    /// does not count as a holder.
    fn held(&self, image: &Image, digest: Digest) -> Result<Option<HeldImage>, NodeError> {
        let facts = &image.facts;
        let residency = self.engine.residency(facts.id)?;
        let key = ImageKey { tenant: facts.tenant.clone(), digest };
        // A stored template shares its memory with a remote image of the same digest, which may still be arriving. If it counted as
        // partial, the cluster would take it as lost and fail its tasks.
        let is_stored = matches!(image.origin, Origin::Store) && image.name.is_some();
        let percent = if is_stored { 100 } else { residency.settled_percent() };
        let held = HeldImage {
            id: facts.id,
            key,
            percent,
            data_bytes: residency.data_bytes,
            ram_bytes: facts.ram_bytes,
            vcpus: facts.class.vcpu_count(),
            cpu: facts.cpu.clone(),
        };
        Ok(residency.failed.is_none().then_some(held))
    }

    /// Finds an image by its cluster-wide key.
    ///
    /// # Errors
    /// [`NodeError::UnknownImage`] if this node does not have it in memory.
    pub fn image_of_key(&self, key: &ImageKey) -> Result<ImageView, NodeError> {
        self.best_copy(&key.tenant, key.digest)
            .map(|image| self.view(image))
            .ok_or_else(|| NodeError::UnknownImage { id: key.digest.to_string() })
    }

    /// Returns whether the children of an image share decoded and translated code on this node.
    #[must_use]
    pub fn shares_code(&self) -> bool {
        self.engine.shares_code()
    }

    /// Shares the code that an image's children have run so far. Returns whether much of it was new.
    #[must_use]
    pub fn share_code(&self, key: &ImageKey) -> bool {
        self.best_copy(&key.tenant, key.digest).is_some_and(|image| self.engine.share_code(image.facts.id))
    }

    /// Returns a template's image, loading and hashing it if necessary.
    ///
    /// # Errors
    /// [`NodeError`] if the template is unknown or cannot be loaded or hashed.
    pub fn template_held(&self, name: &FullName) -> Result<HeldImage, NodeError> {
        let image = self.view(self.template_image(name)?).image;
        let id = image.facts.id;
        self.held(&image, self.digest_of(id)?)?.ok_or_else(|| NodeError::UnknownImage { id: id.to_string() })
    }

    /// Lists all names in the store, also those of paused machines and volumes.
    ///
    /// # Errors
    /// [`NodeError`] if the store cannot be read.
    pub fn entries(&self) -> Result<Vec<store::Entry>, NodeError> {
        Ok(self.engine.saved().entries()?)
    }

    /// Returns the digest of a saved image, unless it is missing or corrupt.
    #[must_use]
    pub fn stored_digest(&self, name: &FullName) -> Option<Digest> {
        self.engine.saved().digest(name).ok()
    }

    /// Tries to load each saved image whose digest cannot be read. That records its damage, which `template ls` then shows.
    ///
    /// # Errors
    /// [`NodeError`] if the store cannot be read.
    pub fn find_unreadable(&self) -> Result<(), NodeError> {
        for (name, _) in self.saved()?.iter().filter(|(name, _)| self.stored_digest(name).is_none()) {
            if let Err(error) = self.template_held(name) {
                tracing::warn!(%name, %error, remedy = error.remedy(), "cannot read a stored template");
            }
        }
        Ok(())
    }

    /// Saves an image under a template's name. Writes only what the store lacks.
    ///
    /// # Errors
    /// [`NodeError`] if the image is unknown or cannot be saved.
    pub fn store_image(&self, name: &FullName, key: &ImageKey) -> Result<(), NodeError> {
        self.save(&self.image_of_key(key)?.image.facts.id.to_string(), &name.name).map(drop)
    }

    /// Copies an image from other nodes into the store under a name, without opening it. Fetches only what the store lacks.
    ///
    /// # Errors
    /// [`NodeError`] if the name is taken, no holder delivers the image, or the store cannot be written.
    pub fn copy_image(&self, name: &FullName, key: &ImageKey, holders: Vec<SocketAddr>) -> Result<(), NodeError> {
        self.engine.saved().check_free(name)?;
        Ok(self.engine.fetch(&OpenSpec { image: key.digest, tenant: key.tenant.clone(), holders })?.save_as(name)?)
    }

    /// Returns the content-addressed store.
    #[must_use]
    pub fn store(&self) -> &Arc<store::Store> {
        &self.engine.saved().store
    }

    /// Sets the function that names the other nodes from which an image's lost blobs are repaired. It must not block.
    pub fn set_holders(&self, holders: impl Fn(&Tenant, Digest) -> Vec<SocketAddr> + Send + Sync + 'static) {
        self.engine.set_holders(Box::new(holders));
    }

    /// Opens a patch that another node has sent, unless it is open.
    pub(super) fn open_patch(&self, tenant: &Tenant, patch: &EncodedPatch) -> Result<Image, NodeError> {
        let provisional_digest = Some(patch.digest());
        let is_copy = |image: &Image| image.facts.tenant == *tenant && image.provisional_digest == provisional_digest;
        if let Some(image) = self.registry.images_where(is_copy).pop() {
            return Ok(image);
        }

        let facts = self.engine.open_patch(tenant, patch.bytes())?;
        Ok(self.register(Image { provisional_digest, ..Image::new(facts, Origin::Remote, None) }))
    }

    /// Opens an image that other nodes hold.
    ///
    /// # Errors
    /// [`NodeError`] if no holder provides the image. Nothing is left behind.
    pub fn open_image(&self, tenant: &Tenant, image: Digest, holders: Vec<SocketAddr>) -> Result<ImageId, NodeError> {
        let open = OpenSpec { image, tenant: tenant.clone(), holders };
        Ok(self.register_image(self.engine.open(&open)?, Origin::Remote, None).facts.id)
    }
}

/// Returns an image's residency, or logs the error and returns `None`.
pub(super) fn residency_of(engine: &dyn Engine, image: ImageId) -> Option<Residency> {
    let residency = engine.residency(image);
    residency.inspect_err(|error| tracing::debug!(%image, %error, "cannot query the image's residency")).ok()
}

/// Returns an image's cluster-wide key, if it has been hashed.
fn key_of(image: &Image) -> Option<ImageKey> {
    image.facts.digest.map(|digest| ImageKey { tenant: image.facts.tenant.clone(), digest })
}

/// Returns a callback that logs progress in steps of 10%.
pub(super) fn log_progress(verb: &'static str, name: &FullName) -> impl FnMut(u64, u64) + use<> {
    let name = name.clone();
    let mut logged_tenths = 0;
    move |done_bytes, all_bytes| {
        let tenths = done_bytes.saturating_mul(10).checked_div(all_bytes).unwrap_or(10);
        if tenths > logged_tenths {
            logged_tenths = tenths;
            tracing::debug!(verb, %name, done_bytes, all_bytes, "progress");
        }
    }
}
