//! The store as a whole: all tenants, and the limits and origins that they share.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use parking_lot::{Mutex, RwLock};
use types::{Digest, FullName, Tenant};

use crate::StoreError;
use crate::collect::{Collected, Effort};
use crate::directory::Directory;
use crate::hold::Hold;
use crate::image::StoredImage;
use crate::inspect::{Scrubbed, Usage};
use crate::names::{Entry, Stamps};
use crate::notes::Notes;
use crate::origin::Origin;
use crate::pack::Key;
pub use crate::tenant::Limits;
use crate::tenant::{Common, TenantStore};

/// When space runs out, up to 1/`EVICTED_SHARE` of the store is evicted at once.
const EVICTED_SHARE: u64 = 8;
/// An empty file whose modification time is the end of the last scrub. No tenant can have this name.
const SCRUBBED: &str = "SCRUBBED";

/// A node's image store. All methods may block on the disk, and may be called from any thread.
#[derive(derive_more::Debug)]
#[debug("Store({:?})", self.path())]
pub struct Store {
    common: Arc<Common>,
    tenants: Mutex<BTreeMap<Tenant, Arc<TenantStore>>>,
    notes: Notes,
}

impl Store {
    /// Opens the store in the subdirectory `store` of `parent`, which is created if necessary. Only one process may use it.
    ///
    /// # Errors
    /// If the directory cannot be read or written, or was written by a newer version.
    pub fn open(parent: &Path, limits: Limits) -> Result<Arc<Self>, StoreError> {
        let directory = Directory::open(parent)?.subdirectory("store")?;
        let common = Arc::new(Common {
            directory,
            limits,
            used_bytes: Arc::default(),
            origins: RwLock::default(),
            stamps: Stamps::default(),
        });
        let mut tenants = BTreeMap::new();
        for name in common.directory.list()? {
            if let Some(tenant) = name.parse::<Tenant>().ok().filter(|_| common.directory.path().join(&name).is_dir()) {
                tenants.insert(tenant.clone(), TenantStore::open(&common, tenant)?);
            }
        }
        let notes = Notes::open(&common)?;
        Ok(Arc::new(Self { common, tenants: Mutex::new(tenants), notes }))
    }

    /// Returns the store's notes.
    #[must_use]
    pub fn notes(&self) -> &Notes {
        &self.notes
    }

    /// Returns the store's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.common.directory.path()
    }

    /// Returns the store's limits.
    #[must_use]
    pub fn limits(&self) -> Limits {
        self.common.limits
    }

    /// Adds a source for blobs that the store lacks. Origins are asked in the order in which they were added, except for
    /// [`Origin::is_last_resort`].
    pub fn add_origin(&self, origin: Arc<dyn Origin>) {
        let mut origins = self.common.origins.write();
        origins.push(origin);
        origins.sort_by_key(|origin| origin.is_last_resort());
    }

    /// Sets the function that returns the stamp of each name that is written from now on. A stamp is in the same file as the
    /// name, so a crash never separates them. The function must not call the store.
    pub fn stamp_new_names(&self, stamper: impl Fn(&FullName) -> Option<String> + Send + Sync + 'static) {
        *self.common.stamps.0.write() = Some(Box::new(stamper));
    }

    /// Durably changes the stamp of a name. Does nothing unless the name points at `digest`.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn set_stamp(&self, name: &FullName, digest: Digest, stamp: String) -> Result<(), StoreError> {
        self.part(&name.tenant).map_or(Ok(()), |part| part.names.set_stamp(&name.name, digest, stamp))
    }

    /// Returns a new hold on a tenant's blobs.
    ///
    /// # Errors
    /// If the tenant's directories cannot be created.
    pub fn hold(self: &Arc<Self>, tenant: &Tenant) -> Result<Hold, StoreError> {
        let mut tenants = self.tenants.lock();
        let part = match tenants.get(tenant) {
            Some(part) => Arc::clone(part),
            None => Arc::clone(tenants.entry(tenant.clone()).or_insert(TenantStore::open(&self.common, tenant.clone())?)),
        };
        let store = Arc::downgrade(self);
        Ok(Hold::new(part, Arc::new(move || store.upgrade().is_some_and(|store| store.make_room()))))
    }

    /// Lists the named images of all tenants, sorted by name.
    #[must_use]
    pub fn entries(&self) -> Vec<Entry> {
        self.parts(None).iter().flat_map(|part| part.names.all()).collect()
    }

    /// Looks up a name.
    #[must_use]
    pub fn entry(&self, name: &FullName) -> Option<Entry> {
        self.part(&name.tenant)?.names.get(&name.name)
    }

    /// Lists the names of an image.
    #[must_use]
    pub fn names_of(&self, tenant: &Tenant, image: Digest) -> Vec<Entry> {
        self.part(tenant).map(|part| part.names.of_image(image)).unwrap_or_default()
    }

    /// Whether an image is open, with or without a name.
    #[must_use]
    pub fn is_held(&self, tenant: &Tenant, image: Digest) -> bool {
        self.part(tenant).is_some_and(|part| part.blobs.index.lock().claims.values().any(|claims| claims.image == Some(image)))
    }

    /// Describes the damage of an image, if a read or a scrub has found any.
    #[must_use]
    pub fn damage(&self, tenant: &Tenant, image: Digest) -> Option<String> {
        self.part(tenant)?.damage_of(image)
    }

    /// Opens a named image. This reads only its head.
    ///
    /// # Errors
    /// If there is no such name, or the head cannot be read.
    pub fn open_image(self: &Arc<Self>, name: &FullName) -> Result<Arc<StoredImage>, StoreError> {
        let unknown = || StoreError::UnknownName(name.clone());
        let corrupt = || StoreError::Damaged { what: format!("the file of the name {name} is corrupt") };
        let digest = self.entry(name).ok_or_else(unknown)?.digest.ok_or_else(corrupt)?;
        self.find_image(&name.tenant, digest)?.ok_or_else(unknown)
    }

    /// Opens an image by its digest, if it has a name.
    ///
    /// # Errors
    /// If the head cannot be read.
    pub fn find_image(self: &Arc<Self>, tenant: &Tenant, digest: Digest) -> Result<Option<Arc<StoredImage>>, StoreError> {
        if self.part(tenant).is_none() {
            return Ok(None);
        }
        let hold = self.hold(tenant)?;
        if !hold.claim_named(digest) {
            return Ok(None);
        }
        StoredImage::open(hold, digest).map(|image| Some(Arc::new(image)))
    }

    /// Renames an image durably.
    ///
    /// # Errors
    /// If `from` does not exist, `to` exists, or the store cannot be written.
    ///
    /// # Panics
    /// If the names belong to different tenants.
    pub fn rename(&self, from: &FullName, to: &FullName) -> Result<(), StoreError> {
        assert_eq!(from.tenant, to.tenant, "an image is renamed within its own tenant");
        self.part(&from.tenant).ok_or_else(|| StoreError::UnknownName(from.clone()))?.names.rename(from, to)
    }

    /// Durably gives the image that `from` has now the further name that `name_of` derives from its digest, within the same
    /// tenant. Returns the entry of that name.
    ///
    /// # Errors
    /// If `from` does not exist, or the store cannot be written.
    pub fn duplicate(&self, from: &FullName, name_of: &dyn Fn(Digest) -> FullName) -> Result<Entry, StoreError> {
        self.part(&from.tenant).ok_or_else(|| StoreError::UnknownName(from.clone()))?.names.duplicate(from, name_of)
    }

    /// Removes a name durably. The next collection frees the image's blobs, unless something else refers to them.
    ///
    /// # Errors
    /// If there is no such name, or the store cannot be written.
    pub fn remove(&self, name: &FullName) -> Result<(), StoreError> {
        let part = self.part(&name.tenant).ok_or_else(|| StoreError::UnknownName(name.clone()))?;
        part.names.remove(name)?;
        part.may_have_garbage.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the size of all packs in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.common.used_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of a tenant's packs in bytes, including garbage that is not collected yet.
    #[must_use]
    pub fn stored_bytes(&self, tenant: &Tenant) -> u64 {
        self.parts(Some(tenant)).iter().map(|part| part.stored_bytes()).sum()
    }

    /// Returns the number of bytes that the store may still grow by, given its limits and the free disk space.
    ///
    /// # Errors
    /// If the file system cannot be queried.
    pub fn free_bytes(&self) -> Result<u64, StoreError> {
        self.common.free_bytes()
    }

    /// Whether less than an eighth of the store's size is left for it to grow.
    #[must_use]
    pub fn is_short_of_space(&self) -> bool {
        self.free_bytes().is_ok_and(|free| free < self.used_bytes() / EVICTED_SHARE)
    }

    /// Returns the number of corrupt records that were found since the store was opened.
    #[must_use]
    pub fn corrupt_records(&self) -> u64 {
        self.parts(None).iter().map(|part| part.blobs.index.lock().corrupt_records).sum()
    }

    /// Reports how one tenant, or every tenant, uses the store. Reads all manifests.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn usage(&self, tenant: Option<&Tenant>) -> Result<Vec<Usage>, StoreError> {
        self.parts(tenant).iter().map(|part| part.usage()).collect()
    }

    /// Collects the garbage of one tenant, or of every tenant. [`Effort::Routine`] skips tenants that have released nothing.
    ///
    /// # Errors
    /// The first error, after all tenants have been tried. A tenant is not collected while the disk fails to read one of
    /// its manifests.
    pub fn collect(&self, tenant: Option<&Tenant>, effort: Effort) -> Result<Collected, StoreError> {
        let (mut total, mut failure) = (Collected::default(), None);
        for part in self.parts(tenant) {
            let effort = match effort {
                Effort::Routine if !part.may_have_garbage.load(Ordering::Relaxed) => continue,
                Effort::Evict { bytes } => Effort::Evict { bytes: bytes.saturating_sub(total.freed_bytes) },
                other => other,
            };
            match part.collect(effort) {
                Ok(Collected { freed_bytes, moved_bytes }) => {
                    total.freed_bytes += freed_bytes;
                    total.moved_bytes += moved_bytes;
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(total), Err)
    }

    /// Returns all blobs of a tenant that a name, an open image or a hold refers to, including those that were evicted.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn referenced(&self, tenant: &Tenant) -> Result<HashSet<Key>, StoreError> {
        self.part(tenant).map_or_else(|| Ok(HashSet::new()), |part| part.referenced())
    }

    /// Frees garbage, and evicts cached extents that a durable origin keeps. Returns whether the store has shrunk.
    pub fn make_room(&self) -> bool {
        let before = self.used_bytes();
        let collect =
            |effort| drop(self.collect(None, effort).inspect_err(|error| tracing::warn!(%error, "cannot free space")));
        collect(Effort::Evict { bytes: before / EVICTED_SHARE });
        if self.used_bytes() >= before {
            collect(Effort::Full);
        }
        self.used_bytes() < before
    }

    /// Verifies every record of one tenant, or of every tenant, and repairs named images from the store's origins.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn scrub(self: &Arc<Self>, tenant: Option<&Tenant>) -> Result<Scrubbed, StoreError> {
        self.scrub_paced(tenant, &mut |_| true).map(Option::unwrap_or_default)
    }

    /// Like [`Self::scrub`], but calls `pace` with the bytes verified so far after each record. It may sleep, and returns whether
    /// to continue. Returns `None` if it has stopped the scrub.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn scrub_paced(
        self: &Arc<Self>,
        tenant: Option<&Tenant>,
        pace: &mut dyn FnMut(u64) -> bool,
    ) -> Result<Option<Scrubbed>, StoreError> {
        let mut scrubbed = Scrubbed::default();
        for part in self.parts(tenant) {
            if !part.verify_records(&mut scrubbed, pace)? {
                return Ok(None);
            }
            // Repairing one image may repair others that share its blobs, so all are examined first.
            let is_intact = |entry: &Entry| {
                let pages = entry.digest.and_then(|digest| part.pages_of(digest));
                let is_safe = |extent| part.blobs.contains(extent) || part.is_kept_elsewhere(extent);
                // An image that is still being fetched lacks extents without being damaged.
                pages.is_some_and(|pages| {
                    entry.origin.is_some() || pages.iter().all(|page| page.data(0).all(|(_, extent)| is_safe(extent)))
                })
            };
            let was_damaged = |entry: &Entry| entry.digest.is_some_and(|digest| part.damage.lock().contains_key(&digest));
            let entries = part.names.all().into_iter().filter(|entry| was_damaged(entry) || !is_intact(entry));
            for Entry { name, .. } in entries.collect::<Vec<Entry>>() {
                match self.open_image(&name).and_then(|image| image.fetch_missing(None, &mut |_, _| true)) {
                    Ok(_) => scrubbed.repaired.push(name),
                    Err(StoreError::UnknownName(_)) => {}
                    Err(error) => scrubbed.damaged.push((name, error.to_string())),
                }
            }
        }
        if tenant.is_none() {
            // A full disk must not hide the result.
            self.common
                .directory
                .replace(SCRUBBED, &[])
                .unwrap_or_else(|error| tracing::warn!(%error, "cannot record a scrub"));
        }
        Ok(Some(scrubbed))
    }

    /// Returns the time at which the whole store was last scrubbed.
    #[must_use]
    pub fn scrubbed_at(&self) -> Option<SystemTime> {
        self.common.directory.file(SCRUBBED).ok()?.metadata().ok()?.modified().ok()
    }

    /// Returns the number of names whose images are known to be damaged.
    #[must_use]
    pub fn damaged_images(&self) -> u64 {
        let is_damaged = |entry: &&Entry| entry.digest.is_none_or(|digest| self.damage(&entry.name.tenant, digest).is_some());
        self.entries().iter().filter(is_damaged).count() as u64
    }

    fn part(&self, tenant: &Tenant) -> Option<Arc<TenantStore>> {
        self.tenants.lock().get(tenant).cloned()
    }

    fn parts(&self, tenant: Option<&Tenant>) -> Vec<Arc<TenantStore>> {
        self.tenants.lock().values().filter(|part| tenant.is_none_or(|tenant| part.tenant == *tenant)).cloned().collect()
    }
}
