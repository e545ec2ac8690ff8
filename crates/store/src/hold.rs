//! Holds: access to a tenant's blobs that protects them from the garbage collector.
//!
//! A writer claims a blob *before* it checks whether the store has it. So the collector either sees the claim and keeps the
//! blob, or has already removed the blob from the index, and the writer stores it again.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use types::{Digest, HashPage, Tenant};

use crate::StoreError;
use crate::origin::{Origin, Wanted};
use crate::pack::Key;
use crate::record::{self, BLOB_LEN_MAX};
use crate::tenant::{Damage, TenantStore};

/// Frees space in the whole store. Returns whether it freed any.
pub(crate) type MakeRoom = Arc<dyn Fn() -> bool + Send + Sync>;

/// Access to one tenant's blobs. Blobs that were written or claimed through a hold stay in the store until it is dropped.
#[derive(derive_more::Debug)]
#[debug("Hold({})", self.tenant())]
pub struct Hold {
    pub(crate) part: Arc<TenantStore>,
    make_room: MakeRoom,
    id: u64,
    /// Number of failed syncs before this hold was created.
    failed_syncs: u64,
}

impl Hold {
    pub(crate) fn new(part: Arc<TenantStore>, make_room: MakeRoom) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let failed_syncs = part.blobs.index.lock().failed_syncs;
        Self { part, make_room, id: NEXT_ID.fetch_add(1, Ordering::Relaxed), failed_syncs }
    }

    /// Whether a sync has failed during this hold's life, which may have removed blobs that were written through it.
    pub(crate) fn has_lost_writes(&self) -> bool {
        self.part.blobs.index.lock().failed_syncs != self.failed_syncs
    }

    /// Returns a new hold on the same tenant's blobs.
    pub(crate) fn sibling(&self) -> Self {
        Self::new(Arc::clone(&self.part), Arc::clone(&self.make_room))
    }

    /// Returns the tenant that owns the blobs.
    #[must_use]
    pub fn tenant(&self) -> &Tenant {
        &self.part.tenant
    }

    /// Whether the local store has a blob now. This does not claim the blob.
    #[must_use]
    pub fn contains(&self, digest: Digest) -> bool {
        self.part.blobs.contains(digest)
    }

    /// Whether the local store has a blob and has synced it.
    pub(crate) fn is_durable(&self, digest: Digest) -> bool {
        self.part.blobs.is_durable(digest)
    }

    /// Reads and verifies a blob of the local store. Returns `None` if it is absent or corrupt.
    ///
    /// # Errors
    /// If the process is out of memory or file descriptors.
    pub fn get(&self, digest: Digest) -> Result<Option<Vec<u8>>, StoreError> {
        self.part.blobs.get(digest)
    }

    /// Claims and stores a blob whose digest is `digest`. If space is short, collects garbage first.
    ///
    /// # Errors
    /// If the store is full or cannot be written.
    pub fn put(&self, digest: Digest, blob: &[u8]) -> Result<(), StoreError> {
        self.claim_blob(digest);
        loop {
            match self.cache(digest, blob) {
                // Even if this thread frees nothing, another one may just have.
                Err(error) if error.is_full() && !(self.make_room)() => return self.cache(digest, blob),
                Err(error) if error.is_full() => {}
                stored => return stored,
            }
        }
    }

    /// Stores a blob whose digest is `digest`, without claiming it and without waiting for the collector.
    ///
    /// # Errors
    /// If the store is full or cannot be written.
    pub fn cache(&self, digest: Digest, blob: &[u8]) -> Result<(), StoreError> {
        if self.contains(digest) {
            return Ok(());
        }
        let record = record::encode(digest, blob);
        self.part.common.check_space(record.len() as u64)?;
        self.part.blobs.append(digest.into(), &record, true).map(drop)
    }

    pub(crate) fn claim_blob(&self, digest: Digest) {
        let mut index = self.part.blobs.index.lock();
        index.claims.entry(self.id).or_default().blobs.insert(digest.into());
        if let Some(claimed) = &mut index.newly_claimed {
            claimed.insert(digest.into());
        }
    }

    /// Claims all extents that a hash page lists. Returns the positions in the page of those that the local store lacks.
    pub fn claim_page(&self, page: &Arc<HashPage>) -> Vec<usize> {
        if page.data_count() == 0 {
            return Vec::new();
        }
        let (key, data) = (Key::from(page.digest()), || page.data(0));
        let mut index = self.part.blobs.index.lock();
        index.claims.entry(self.id).or_default().pages.insert(key, Arc::clone(page));
        if let Some(claimed) = &mut index.newly_claimed {
            claimed.extend(data().map(|(_, digest)| Key::from(digest)));
        }
        if index.complete_pages.contains(&key) {
            return Vec::new();
        }
        let missing = data().filter(|(_, digest)| !index.locations.contains_key(&Key::from(*digest)));
        let missing: Vec<usize> = missing.map(|(position, _)| position.0 as usize).collect();
        if missing.is_empty() {
            index.complete_pages.insert(key);
        }
        missing
    }

    /// Whether an origin stores an extent durably, so that an image is complete without a local copy of it.
    #[must_use]
    pub fn is_kept_elsewhere(&self, extent: Digest) -> bool {
        self.part.is_kept_elsewhere(extent)
    }

    /// Protects an image with all blobs that it refers to, if it has a name. Returns whether it has one.
    pub(crate) fn claim_named(&self, digest: Digest) -> bool {
        // Check and claim under one lock: a collection that misses the name must see the claim.
        let mut index = self.part.blobs.index.lock();
        let is_named = !self.part.names.of_image(digest).is_empty();
        if is_named {
            index.claims.entry(self.id).or_default().image = Some(digest);
        }
        is_named
    }

    /// Protects an image with all blobs that it refers to. A running collection does not see this claim, so each of the blobs
    /// must have been claimed before.
    pub(crate) fn claim_image(&self, digest: Digest) {
        self.part.blobs.index.lock().claims.entry(self.id).or_default().image = Some(digest);
    }

    /// Drops the claims on single blobs and pages, to save their memory. The claim on the image remains.
    pub(crate) fn keep_only_image(&self) {
        if let Some(claims) = self.part.blobs.index.lock().claims.get_mut(&self.id) {
            (claims.blobs, claims.pages) = Default::default();
        }
    }

    /// Reads a blob of `image` from the local store, or else from an origin.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if no origin has the blob, [`StoreError::Unavailable`] if an origin failed.
    pub fn read(&self, image: Digest, wanted: Wanted) -> Result<Vec<u8>, StoreError> {
        if let Some(blob) = self.get(wanted.digest)? {
            return Ok(blob);
        }
        let mut found = Vec::new();
        self.fetch(image, &[wanted], None, &mut |digest, blob| {
            found = blob.to_vec();
            // The reader gets the blob even if there is no space to cache it.
            self.cache(digest, blob).unwrap_or_else(|error| tracing::debug!(%error, "cannot cache a fetched blob"));
            Ok(())
        })?;
        Ok(found)
    }

    pub(crate) fn is_throttled(&self, image: Digest) -> bool {
        let origins = self.part.common.origins.read().clone();
        origins.iter().any(|origin| origin.is_throttled(self.tenant(), image))
    }

    /// Requests blobs from `first`, then from the store's origins, and calls `each` once with every wanted blob.
    pub(crate) fn fetch(
        &self,
        image: Digest,
        wanted: &[Wanted],
        first: Option<&dyn Origin>,
        each: &mut impl FnMut(Digest, &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut pending: HashSet<Digest> = wanted.iter().map(|wanted| wanted.digest).collect();
        let origins = self.part.common.origins.read().clone();
        let mut causes = Vec::new();
        for origin in first.into_iter().chain(origins.iter().map(|origin| &**origin as &dyn Origin)) {
            let left: Vec<Wanted> = wanted.iter().filter(|wanted| pending.contains(&wanted.digest)).copied().collect();
            if left.is_empty() {
                break;
            }
            let mut outcome = Ok(());
            let fetched = origin.fetch(self.tenant(), image, &left, &mut |blob| {
                if outcome.is_err() || blob.len() > BLOB_LEN_MAX {
                    return;
                }
                let digest = Digest::of(blob);
                if pending.remove(&digest) {
                    outcome = each(digest, blob);
                } else if self.cache(digest, blob).is_ok() {
                    self.part.may_have_garbage.store(true, Ordering::Relaxed);
                }
            });
            outcome?;
            causes.extend(fetched.err());
        }
        // Another thread may have stored a blob meanwhile, after which its origin need not keep it.
        for digest in std::mem::take(&mut pending) {
            match self.get(digest)? {
                Some(blob) => each(digest, &blob)?,
                None => drop(pending.insert(digest)),
            }
        }
        let Some(missing) = wanted.iter().find(|wanted| pending.contains(&wanted.digest)) else { return Ok(()) };
        if !causes.is_empty() {
            return Err(StoreError::Unavailable { image, what: missing.place.to_string(), cause: causes.join("; ") });
        }
        let what = format!("{} is corrupt or missing in the store, and no other copy was found", missing.place);
        Err(self.record_damage(image, Damage { what, lost: Some(missing.digest) }))
    }

    /// Records that an image is invalid, and returns the error.
    pub(crate) fn damaged(&self, image: Digest, what: String) -> StoreError {
        self.record_damage(image, Damage { what, lost: None })
    }

    fn record_damage(&self, image: Digest, damage: Damage) -> StoreError {
        let what = damage.what.clone();
        // A failed attempt to fetch a manifest leaves no image behind.
        if self.part.blobs.index.lock().claims.get(&self.id).is_some_and(|claims| claims.image == Some(image)) {
            self.part.damage.lock().insert(image, damage);
        }
        StoreError::Damaged { what }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let Some(claims) = self.part.blobs.index.lock().claims.remove(&self.id) else { return };
        let is_named = claims.image.is_some_and(|image| !self.part.names.of_image(image).is_empty());
        if !is_named {
            self.part.may_have_garbage.store(true, Ordering::Relaxed);
        }
    }
}
