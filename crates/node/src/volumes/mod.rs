//! Volumes in this node's store. The cluster gives them their names; a node knows only versions, by digest.
//!
//! A version that is read on demand has no name, and its extents are cached until the next garbage collection after its use, or until
//! the store is short of space.
//!
//! A writer's next flush replaces its version. So the one at which the writer is frozen stays in the table of open versions, until
//! the cluster has recorded it.

mod content;
mod writer;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use control::catalog::{Kind, names};
use control::state::ImageKey;
use parking_lot::Mutex;
use store::{Store, StoreError, StoredImage};
use tokio::sync::Notify;
use tokio::time::Instant;
use types::{Digest, DiskSize, FullName, HashPage, Head, Manifest, Name, Tenant};

pub use content::Content;
pub use vm::disk::{Store as VolumeStore, Volume};
pub use writer::Writer;

/// Time for which an unused version stays open, and counts as used. A node that gets a branch must report its use within this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The versions that this node has open.
#[derive(Debug)]
pub struct Volumes {
    store: Arc<Store>,
    open: Mutex<HashMap<ImageKey, Open>>,
    /// The versions that each stored image refers to.
    referenced: Mutex<HashMap<ImageKey, Vec<Digest>>>,
    has_frozen: Notify,
}

/// A version at which a writer was frozen, and that the cluster may not know.
#[derive(Clone, Debug)]
pub struct FrozenVersion {
    /// The name of its volume.
    pub volume: Name,
    /// The version, which is complete in the store but may have no name there.
    pub stored: Arc<StoredImage>,
}

#[derive(Debug)]
struct Open {
    /// Locked while the version's manifest is fetched.
    content: Arc<Mutex<Option<Arc<Content>>>>,
    used: Instant,
    frozen: Option<FrozenVersion>,
}

impl FrozenVersion {
    /// Returns the version's key in the cluster.
    #[must_use]
    pub fn key(&self) -> ImageKey {
        ImageKey { tenant: self.stored.tenant().clone(), digest: self.stored.digest() }
    }
}

/// Whether a name in the store belongs to a volume.
pub(crate) fn is_volume_file(name: &FullName) -> bool {
    Kind::of(&name.name) == Kind::Volume
}

/// Returns the distinct versions that an image has mounted, in the order of its mounts.
#[must_use]
pub fn mounted_versions(head: &Head) -> Vec<Digest> {
    let mut versions: Vec<Digest> = vm::image::volumes_of(head).iter().map(|mount| mount.digest).collect();
    let mut seen = BTreeSet::new();
    versions.retain(|digest| seen.insert(*digest));
    versions
}

impl Volumes {
    /// Creates the table for a store.
    #[must_use]
    pub fn new(store: Arc<Store>) -> Arc<Self> {
        Arc::new(Self { store, open: Mutex::default(), referenced: Mutex::default(), has_frozen: Notify::new() })
    }

    /// Returns the store.
    #[must_use]
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Saves a new version whose extents are in the store.
    pub fn save(&self, tenant: &Tenant, size: DiskSize, pages: Vec<Arc<HashPage>>) -> Result<(Digest, u64), StoreError> {
        let data_bytes = pages.iter().map(|page| u64::from(page.data_count())).sum::<u64>() * types::EXTENT_SIZE;
        let head = Head::of_volume(size, pages.iter().map(|page| page.digest()).collect());
        let manifest = Manifest::new(head, vec![pages]).expect("the head is made from these pages");
        let stored = StoredImage::create(self.store.hold(tenant)?, &manifest)?;
        stored.save_as(&names::volume_version(&ImageKey { tenant: tenant.clone(), digest: stored.digest() }))?;
        Ok((stored.digest(), data_bytes))
    }

    /// Opens a version. If this node has no copy, it fetches only the manifest.
    ///
    /// # Errors
    /// If neither this node nor another can supply the manifest.
    pub fn open(&self, key: &ImageKey) -> Result<Arc<Content>, StoreError> {
        let (slot, frozen) = self.touch(key, |open| (Arc::clone(&open.content), open.frozen.clone()));
        let mut slot = slot.lock();
        if let Some(content) = &*slot {
            return Ok(Arc::clone(content));
        }

        let stored = match frozen {
            Some(frozen) => Some(frozen.stored),
            None => self.store.find_image(&key.tenant, key.digest)?,
        };
        let stored = match stored {
            Some(stored) => stored,
            None => StoredImage::fetch(self.store.hold(&key.tenant)?, key.digest, None)?.reopen(),
        };
        Ok(Arc::clone(slot.insert(Content::new(stored, Arc::clone(&self.store))?)))
    }

    /// Marks a version as used just now, and calls `action` with its entry.
    fn touch<T>(&self, key: &ImageKey, action: impl FnOnce(&mut Open) -> T) -> T {
        let used = Instant::now();
        let mut table = self.open.lock();
        let open = table.entry(key.clone()).or_insert_with(|| Open { content: Arc::default(), used, frozen: None });
        open.used = used;
        action(open)
    }

    /// Keeps a version for as long as it is used. Does no I/O, since its writer is stopped meanwhile.
    fn keep_frozen(&self, version: FrozenVersion) {
        self.touch(&version.key(), |open| open.frozen = Some(version));
        self.has_frozen.notify_one();
    }

    /// Waits until a writer is frozen, unless one was since the last call. Only one task may wait.
    pub async fn until_frozen(&self) {
        self.has_frozen.notified().await;
    }

    /// Lists the versions at which writers were frozen, and that have not been recorded since.
    #[must_use]
    pub fn frozen(&self) -> Vec<FrozenVersion> {
        let mut versions: Vec<FrozenVersion> = self.open.lock().values().filter_map(|open| open.frozen.clone()).collect();
        versions.sort_by_key(FrozenVersion::key);
        versions
    }

    /// Gives a frozen version its name in the store, unless it has that. Returns the size of its data in bytes.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn name_frozen(&self, version: &FrozenVersion) -> Result<u64, StoreError> {
        let name = names::volume_version(&version.key());
        if self.store.entry(&name).is_none_or(|entry| entry.digest.is_none()) {
            version.stored.reopen().save_replacing(&name)?;
        }
        Ok(self.store.entry(&name).ok_or(StoreError::UnknownName(name))?.data_bytes)
    }

    /// Notes that the cluster has recorded a frozen version.
    pub fn mark_recorded(&self, key: &ImageKey) {
        self.touch(key, |open| open.frozen = None);
    }

    /// Makes sure that this node has a complete copy of a version. Fetches only what the store lacks.
    ///
    /// # Errors
    /// If no other node supplies the version, or the store cannot be written.
    pub fn copy(&self, key: &ImageKey) -> Result<(), StoreError> {
        let name = names::volume_version(key);
        match self.store.entry(&name) {
            Some(entry) if entry.digest.is_none() => self.store.remove(&name)?,
            Some(_) if self.store.damage(&key.tenant, key.digest).is_none() => return Ok(()),
            _ => {}
        }
        let stored = StoredImage::fetch(self.store.hold(&key.tenant)?, key.digest, None)?;
        stored.fetch_missing(None, &mut |_, _| true)?;
        match stored.save_as(&name) {
            Err(StoreError::NameTaken(_)) => Ok(()),
            saved => saved,
        }
    }

    /// Returns the versions that this node uses or has used a moment ago, and closes the others. `of_open_images` are those that
    /// images in memory refer to.
    ///
    /// # Errors
    /// If the head of a stored image cannot be read now, so that the result might be incomplete.
    pub fn used(&self, of_open_images: Vec<ImageKey>) -> Result<BTreeSet<ImageKey>, StoreError> {
        for key in of_open_images.into_iter().chain(self.of_stored_images()?) {
            self.touch(&key, |_| ());
        }
        let mut open = self.open.lock();
        open.retain(|_, Open { content, used, .. }| {
            let is_mounted = |content: &Option<Arc<Content>>| content.as_ref().is_some_and(|of| Arc::strong_count(of) > 1);
            if content.try_lock().is_none_or(|content| is_mounted(&content)) {
                *used = Instant::now();
            }
            used.elapsed() < IDLE_TIMEOUT
        });
        Ok(open.keys().cloned().collect())
    }

    fn of_stored_images(&self) -> Result<Vec<ImageKey>, StoreError> {
        let entries = self.store.entries().into_iter().filter(|entry| !is_volume_file(&entry.name));
        let images: BTreeSet<ImageKey> =
            entries.filter_map(|of| Some(ImageKey { digest: of.digest?, tenant: of.name.tenant })).collect();
        let mut referenced = self.referenced.lock();
        referenced.retain(|image, _| images.contains(image));
        for image in images {
            if referenced.contains_key(&image) || self.store.damage(&image.tenant, image.digest).is_some() {
                continue;
            }
            if let Some(stored) = self.store.find_image(&image.tenant, image.digest)? {
                referenced.insert(image, mounted_versions(stored.head()));
            }
        }
        let all = referenced.iter().flat_map(|(image, digests)| digests.iter().map(move |digest| (image, *digest)));
        Ok(all.map(|(image, digest)| ImageKey { tenant: image.tenant.clone(), digest }).collect())
    }
}
