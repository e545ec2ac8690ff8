//! Images in this node's memory and in its store.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::state::ImageKey;
use parking_lot::Mutex;
use types::{CpuProfile, Digest, FullName, ImageId, Name, Tenant};

use super::paused_file;
use crate::engine::{Engine, EngineError, ErrorKind, ImageFacts, OpenOrder, Residency};
use crate::error::NodeError;
use crate::fitness::Fitness;
use crate::guest::template::Stage;
use crate::registry::{Image, Origin, Registry};

/// Disk space that is left for everything else: a node that cannot write its log no longer takes part in its cluster.
const RESERVE_BYTES: u64 = 256 << 20;
/// What stands in the new name of a saved image that was set aside.
const ASIDE: &str = ".old-";

/// Images in memory and in the store. Templates are in [`template`](super::template).
pub struct Images {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) registry: Arc<Registry>,
    /// Templates that are being built, with the stage that each is in.
    pub(super) builds: Mutex<BTreeMap<FullName, Building>>,
    /// Locked while a template is looked for, and loaded if it is not in memory.
    pub(super) loading: Mutex<()>,
    /// Saved images that could not be loaded because their files are damaged, with the damage.
    pub(super) damaged: Mutex<BTreeMap<FullName, String>>,
    /// Images without a name that are not in use, and since when.
    unused: Mutex<HashMap<ImageId, Instant>>,
}

/// A template that is being built.
#[derive(Clone, Copy, Debug)]
pub struct Building {
    /// The stage that it is in.
    pub stage: Stage,
    /// When that stage began.
    pub since: Instant,
}

/// An image, and how much of it is resident.
#[derive(Clone, Debug)]
pub struct ImageView {
    /// The image.
    pub image: Image,
    /// How much of it is resident, if that is known.
    pub residency: Option<Residency>,
}

/// How many images were opened from other nodes, by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostImages {
    /// Partially resident: the rest is still being fetched.
    pub arriving: usize,
    /// Fully resident.
    pub settled: usize,
    /// Some of their memory can no longer be fetched.
    pub failed: usize,
}

/// An image in this node's memory, as a cluster knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldImage {
    /// Its id on this node.
    pub id: ImageId,
    /// Its tenant and digest, the same on every node.
    pub key: ImageKey,
    /// How much of it is resident, in percent.
    pub percent: u8,
    /// Size of its non-zero memory in bytes.
    pub data_bytes: u64,
    /// The CPU that its guest sees.
    pub cpu: CpuProfile,
}

/// Images in memory, and names in the store with the size of each file in bytes.
pub type Listed = (Vec<ImageView>, Vec<(FullName, u64)>);

impl Images {
    pub(super) fn new(engine: Arc<dyn Engine>, registry: Arc<Registry>) -> Self {
        Self {
            engine,
            registry,
            builds: Mutex::default(),
            loading: Mutex::default(),
            damaged: Mutex::default(),
            unused: Mutex::default(),
        }
    }

    /// Images in memory and in the store.
    ///
    /// # Errors
    /// [`NodeError::Engine`] if the store cannot be read.
    pub fn all(&self) -> Result<Listed, NodeError> {
        let images = self.registry.images().into_iter().map(|image| self.view(image)).collect();
        Ok((images, self.saved()?))
    }

    /// What users have in the store: all but the files of paused machines.
    pub(super) fn saved(&self) -> Result<Vec<(FullName, u64)>, NodeError> {
        Ok(self.engine.stored()?.into_iter().filter(|(name, _)| !paused_file::is_file(name)).collect())
    }

    /// Finds an image in memory by its id, the end of it, or its digest, among those of one tenant, or all.
    ///
    /// # Errors
    /// [`NodeError`] if there is none or several.
    pub fn id_of(&self, given: &str, tenant: Option<&Tenant>) -> Result<ImageId, NodeError> {
        Ok(self.meant_by(given, self.registry.image_among(given, tenant)?).facts.id)
    }

    /// An image in memory by its id, the end of it, or its digest; one of this tenant if one matches.
    pub(super) fn find(&self, given: &str, tenant: Option<&Tenant>) -> Result<Image, NodeError> {
        Ok(self.meant_by(given, self.registry.image_for(given, tenant)?))
    }

    /// An id means one copy of an image, a digest the best.
    fn meant_by(&self, given: &str, found: Image) -> Image {
        given.parse().ok().and_then(|digest| self.best_copy(&found.facts.tenant, digest)).unwrap_or(found)
    }

    fn best_copy(&self, tenant: &Tenant, digest: Digest) -> Option<Image> {
        let is_copy = |image: &Image| image.facts.tenant == *tenant && image.facts.digest == Some(digest);
        let fitness =
            |copy: &Image| self.residency(copy.facts.id).map(|here| Fitness::of(here.is_settled, here.failed.is_some()));
        // Not by key: the engine is not asked about the only copy.
        self.registry.images().into_iter().filter(is_copy).max_by(|one, other| fitness(one).cmp(&fitness(other)))
    }

    /// One image in memory, by its id, the end of it, or its digest.
    ///
    /// # Errors
    /// [`NodeError`] if there is none or several.
    pub fn image(&self, given: &str) -> Result<ImageView, NodeError> {
        Ok(self.view(self.find(given, None)?))
    }

    /// As [`Images::image`], but hashes the image first if that has not been done.
    ///
    /// # Errors
    /// [`NodeError`] if there is none or several, or it cannot be hashed.
    pub fn hashed(&self, given: &str) -> Result<ImageView, NodeError> {
        let id = self.find(given, None)?.facts.id;
        self.digest_of(id)?;
        self.image(&id.to_string())
    }

    /// The digests of images in memory, as far as they have been hashed.
    #[must_use]
    pub fn digests(&self) -> HashMap<ImageId, Digest> {
        let images = self.registry.images().into_iter();
        images.filter_map(|image| Some((image.facts.id, image.facts.digest?))).collect()
    }

    /// How much of an image is resident, also for a forgotten image that still has children. `None` if that is not known.
    #[must_use]
    pub fn residency(&self, image: ImageId) -> Option<Residency> {
        residency_of(&*self.engine, image)
    }

    /// Saves an image in memory under a name of its tenant's.
    ///
    /// # Errors
    /// [`NodeError`]; the store is as it was.
    pub fn save(&self, given: &str, name: &Name) -> Result<ImageView, NodeError> {
        let facts = self.find(given, None)?.facts;
        let (id, name) = (facts.id, FullName { tenant: facts.tenant, name: name.clone() });
        let facts = self.engine.save(id, &name, &mut log_progress("save", &name))?;
        self.registry.saved_image(facts, name);
        self.image(&id.to_string())
    }

    /// Loads a saved image.
    ///
    /// # Errors
    /// [`NodeError`]; nothing is loaded.
    pub fn load(&self, name: &FullName) -> Result<ImageView, NodeError> {
        let facts = self.load_file(name, &mut log_progress("load", name))?;
        Ok(self.view(self.note_image(facts, Origin::Store, Some(name.clone()))))
    }

    /// Forgets an image in memory.
    ///
    /// # Errors
    /// [`NodeError`] if there is none or several.
    pub fn forget(&self, given: &str) -> Result<ImageId, NodeError> {
        let id = self.find(given, None)?.facts.id;
        self.forget_image(id)?;
        Ok(id)
    }

    /// Forgets the images without a name that every call has found unused for `grace`, except those that `is_kept` names.
    ///
    /// # Errors
    /// [`NodeError`] of the first one that could not be forgotten.
    pub fn free_unused(&self, now: Instant, grace: Duration, is_kept: impl Fn(&ImageKey) -> bool) -> Result<(), NodeError> {
        let is_unused = |image: &Image| {
            let key = image.facts.digest.map(|digest| ImageKey { tenant: image.facts.tenant.clone(), digest });
            image.name.is_none() && !self.engine.is_in_use(image.facts.id) && !key.is_some_and(|key| is_kept(&key))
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

    /// Notes that an image is being forked. Its children may be gone again before [`Images::free_unused`] looks.
    pub(super) fn mark_used(&self, image: ImageId) {
        self.unused.lock().remove(&image);
    }

    /// Deletes a saved image.
    ///
    /// # Errors
    /// [`NodeError::Engine`].
    pub fn delete(&self, name: &FullName) -> Result<(), NodeError> {
        self.engine.delete(name)?;
        self.damaged().remove(name);
        self.registry.remove_name(name);
        Ok(())
    }

    /// How many images were opened from other nodes.
    #[must_use]
    pub fn from_others(&self) -> HostImages {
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

    /// An image as it is now.
    #[must_use]
    pub fn view(&self, mut image: Image) -> ImageView {
        // It grows while it is fetched, and is hashed in the background. If it was just forgotten, its last known facts do.
        image.facts = self.engine.image(image.facts.id).unwrap_or(image.facts);
        ImageView { residency: self.residency(image.facts.id), image }
    }

    /// Hashes an image if need be.
    pub(super) fn digest_of(&self, image: ImageId) -> Result<Digest, NodeError> {
        let digest = self.engine.digest(image)?;
        self.registry.hashed_image(image, digest);
        Ok(digest)
    }

    pub(super) fn note_image(&self, facts: ImageFacts, origin: Origin, name: Option<FullName>) -> Image {
        let image = Image { facts, origin, name, created: identity::clock::wall(), built: Arc::from([]) };
        tracing::info!(image = %image.facts.id, origin = ?image.origin, "image");
        self.registry.add_image(image)
    }

    pub(super) fn forget_image(&self, id: ImageId) -> Result<(), NodeError> {
        self.engine.forget(id)?;
        self.registry.remove_image(id);
        Ok(())
    }

    /// Images in memory that have been hashed.
    ///
    /// # Errors
    /// [`NodeError`] if the residency of one of them is not known.
    pub fn held_images(&self) -> Result<Vec<HeldImage>, NodeError> {
        let images = self.registry.images().into_iter();
        let held = images.filter_map(|image| Some(self.held(&image.facts, image.facts.digest?)));
        Ok(held.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
    }

    /// `None` if it has failed, which counts as not being here.
    fn held(&self, facts: &ImageFacts, digest: Digest) -> Result<Option<HeldImage>, NodeError> {
        let residency = self.engine.residency(facts.id)?;
        let key = ImageKey { tenant: facts.tenant.clone(), digest };
        let (percent, data_bytes) = (residency.settled_percent(), residency.data_bytes);
        let held = HeldImage { id: facts.id, key, percent, data_bytes, cpu: facts.cpu.clone() };
        Ok(residency.failed.is_none().then_some(held))
    }

    /// Finds an image by the key that a cluster knows it by.
    ///
    /// # Errors
    /// [`NodeError::UnknownImage`].
    pub fn image_of_key(&self, key: &ImageKey) -> Result<ImageView, NodeError> {
        self.best_copy(&key.tenant, key.digest)
            .map(|image| self.view(image))
            .ok_or_else(|| NodeError::UnknownImage { id: key.digest.to_string() })
    }

    /// An image in memory by its id, digest or name, with its digest.
    ///
    /// # Errors
    /// [`NodeError`] if there is none, or it cannot be hashed.
    pub fn hashed_image(&self, given: &str) -> Result<HeldImage, NodeError> {
        let facts = self.hashed(given)?.image.facts;
        let digest = facts.digest.ok_or_else(|| NodeError::UnknownImage { id: given.to_owned() })?;
        self.held(&facts, digest)?.ok_or_else(|| NodeError::UnknownImage { id: given.to_owned() })
    }

    /// The image that a template points at, with its digest.
    ///
    /// # Errors
    /// [`NodeError`] if there is none, or it cannot be hashed.
    pub fn template_held(&self, name: &FullName) -> Result<HeldImage, NodeError> {
        self.hashed_image(&self.template_image(name)?.facts.id.to_string())
    }

    /// The image of this name in the store, if `key` names the same image. It is loaded if need be.
    ///
    /// # Errors
    /// [`NodeError`] if the store cannot be read.
    pub fn stored_image(&self, name: &FullName, key: &ImageKey) -> Result<Option<HeldImage>, NodeError> {
        if !self.engine.stored()?.iter().any(|(stored, _)| stored == name) {
            return Ok(None);
        }
        let held = self.template_held(name)?;
        Ok((held.key == *key).then_some(held))
    }

    /// The saved images, with the digests that their files say.
    ///
    /// # Errors
    /// [`NodeError`] if the store cannot be read.
    pub fn stored_digests(&self) -> Result<BTreeMap<FullName, Digest>, NodeError> {
        let names = self.saved()?.into_iter().map(|(name, _)| name);
        // One that was deleted since, or is damaged, is no image that anybody could count on.
        Ok(names.filter_map(|name| self.engine.stored_digest(&name).ok().map(|digest| (name, digest))).collect())
    }

    /// Saves an image in memory under a template's name, if the disk has room for it and for what a node needs.
    ///
    /// # Errors
    /// [`NodeError`] if the image is not here, or cannot be saved.
    pub fn store_image(&self, name: &FullName, key: &ImageKey) -> Result<(), NodeError> {
        let image = self.image_of_key(key)?.image;
        let (needed, free) = (self.image_bytes(&image), self.engine.free_bytes()?);
        if free < needed.saturating_add(RESERVE_BYTES) {
            return Err(NodeError::Engine(EngineError {
                kind: ErrorKind::StoreFull,
                message: format!(
                    "the image needs {} MiB of disk space and the node keeps a reserve of {} MiB, but only {} MiB are free",
                    needed.div_ceil(1 << 20),
                    RESERVE_BYTES >> 20,
                    free >> 20
                ),
                remedy: "make room on the disk of the data directory".to_owned(),
            }));
        }
        self.save(&image.facts.id.to_string(), &name.name).map(drop)
    }

    /// Renames a saved image whose name is another image's now, and returns what it is called.
    ///
    /// # Errors
    /// [`NodeError`]; it is called as before.
    pub fn set_aside(&self, name: &FullName, digest: Digest) -> Result<FullName, NodeError> {
        let text = name.name.as_str();
        let kept = &text[..text.len().min(Name::BYTES_MAX - ASIDE.len() - 8)];
        let aside = Name::parse(&format!("{kept}{ASIDE}{}", &digest.to_string()[..8]))?;
        let aside = FullName { tenant: name.tenant.clone(), name: aside };
        self.engine.rename(name, &aside)?;
        self.damaged().remove(name);
        self.registry.remove_name(name);
        Ok(aside)
    }

    /// Opens an image that others hold.
    ///
    /// # Errors
    /// [`NodeError`]; nothing is left behind.
    pub fn open_image(&self, tenant: &Tenant, image: Digest, holders: Vec<SocketAddr>) -> Result<ImageId, NodeError> {
        let open = OpenOrder { image, tenant: tenant.clone(), holders };
        Ok(self.note_image(self.engine.open(&open)?, Origin::Remote, None).facts.id)
    }

    /// Forgets an image. Its children go on, and its file in the store stays.
    ///
    /// # Errors
    /// [`NodeError`]; it is still there.
    pub fn let_go(&self, id: ImageId) -> Result<(), NodeError> {
        self.forget_image(id)
    }

    /// Size of an image's non-zero memory in bytes, wherever that memory is.
    pub(super) fn image_bytes(&self, image: &Image) -> u64 {
        match image.origin {
            Origin::Remote => self.engine.data_bytes(image.facts.id).unwrap_or(0),
            _ => image.facts.stored_bytes,
        }
    }
}

/// How much of an image is resident; `None`, with a line in the log, if the engine cannot say.
pub(super) fn residency_of(engine: &dyn Engine, image: ImageId) -> Option<Residency> {
    let residency = engine.residency(image);
    residency.inspect_err(|error| tracing::debug!(%image, %error, "residency is not known")).ok()
}

/// Logs the progress at each tenth of the way.
pub(super) fn log_progress(verb: &'static str, name: &FullName) -> impl FnMut(u64, u64) + use<> {
    let name = name.clone();
    let mut said_tenths = 0;
    move |done_bytes, all_bytes| {
        let tenths = done_bytes.saturating_mul(10).checked_div(all_bytes).unwrap_or(10);
        if tenths > said_tenths {
            said_tenths = tenths;
            tracing::debug!(verb, %name, done_bytes, all_bytes, "progress");
        }
    }
}
