//! Reports on a tenant's part of the store: its use of space, and the integrity of its records.

use std::collections::HashMap;

use types::{Digest, FullName, Tenant};

use crate::StoreError;
use crate::names::Entry;
use crate::pack::Key;
use crate::tenant::TenantStore;

/// One tenant's use of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The tenant.
    pub tenant: Tenant,
    /// Size of the tenant's packs in bytes.
    pub stored_bytes: u64,
    /// Bytes of those packs that no image needs, which a full collection would free.
    pub garbage_bytes: u64,
    /// The tenant's named images.
    pub images: Vec<ImageUsage>,
}

/// One image's use of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageUsage {
    /// The image's name, digest and size.
    pub entry: Entry,
    /// Compressed size in bytes of the local blobs that only this name refers to, which removing it would free.
    pub exclusive_bytes: u64,
    /// Description of the image's damage, if any is known.
    pub damage: Option<String>,
}

/// The result of a scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scrubbed {
    /// Bytes of records that were verified.
    pub checked_bytes: u64,
    /// Number of records that were corrupt.
    pub corrupt_records: u64,
    /// Images whose lost blobs were replaced from another copy.
    pub repaired: Vec<FullName>,
    /// Images that could not be repaired, each with the cause.
    pub damaged: Vec<(FullName, String)>,
}

/// The holder of a blob: the position of its only name, or `None` if something else refers to it too.
type Owner = Option<usize>;

impl TenantStore {
    pub(crate) fn usage(&self) -> Result<Usage, StoreError> {
        let damage = |entry: &Entry| match entry.digest {
            Some(digest) => self.damage_of(digest),
            None => Some("the file of the image's name is corrupt".to_owned()),
        };
        let describe = |entry: Entry| ImageUsage { damage: damage(&entry), entry, exclusive_bytes: 0 };
        let mut images: Vec<ImageUsage> = self.names.all().into_iter().map(describe).collect();
        let claims: Vec<_> = self.blobs.index.lock().claims.values().cloned().collect();
        let mut roots: Vec<(Digest, Owner)> =
            images.iter().enumerate().filter_map(|(position, image)| Some((image.entry.digest?, Some(position)))).collect();
        let is_unnamed = |digest: &Digest| images.iter().all(|image| image.entry.digest != Some(*digest));
        roots.extend(claims.iter().filter_map(|claims| claims.image).filter(is_unnamed).map(|digest| (digest, None)));

        let mut owners: HashMap<Key, Owner> = HashMap::new();
        let add = |owners: &mut HashMap<Key, Owner>, digest: Digest, owner: Owner| {
            owners.entry(digest.into()).and_modify(|known| *known = known.filter(|_| *known == owner)).or_insert(owner);
        };
        for (digest, owner) in roots {
            add(&mut owners, digest, owner);

            // The extents of a page that is already shared are shared too, so an intact page need not be read again.
            let is_known = |page: Digest| owners.get(&page.into()) == Some(&None) && self.blobs.contains(page);
            // A collection keeps whatever the surviving pages list, so that is no garbage.
            let (pages, lost) = self.surviving_pages(digest, |page| !is_known(page))?;

            let mut read = pages.iter().map(|page| page.digest()).chain([digest]);
            let is_intact = lost.is_empty() && read.all(|blob| self.blobs.contains(blob));
            if let Some(position) = owner.filter(|_| !is_intact) {
                images[position].damage = Some("its manifest is corrupt".to_owned());
            }

            for page in pages {
                add(&mut owners, page.digest(), owner);
                page.data(0).for_each(|(_, extent)| add(&mut owners, extent, owner));
            }
        }
        for claims in &claims {
            let extents = claims.pages.values().flat_map(|page| page.data(0)).map(|(_, extent)| Key::from(extent));
            for key in extents.chain(claims.blobs.iter().copied()) {
                owners.entry(key).or_insert(None);
            }
        }

        let (mut live_bytes, owners) = (0, Vec::from_iter(owners));
        // Lock the index for a short time each, so that reads of guests continue.
        for some in owners.chunks(4096) {
            let index = self.blobs.index.lock();
            for (len, owner) in some.iter().filter_map(|(key, owner)| Some((u64::from(index.locations.get(key)?.len), owner))) {
                live_bytes += len;
                owner.iter().for_each(|position| images[*position].exclusive_bytes += len);
            }
        }
        let stored_bytes = self.stored_bytes();
        Ok(Usage { tenant: self.tenant.clone(), stored_bytes, garbage_bytes: stored_bytes.saturating_sub(live_bytes), images })
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.blobs.index.lock().packs.values().map(|pack| pack.len).sum()
    }

    /// Reads every record, which removes the corrupt ones from the index. Returns `false` if `pace` has stopped it.
    pub(crate) fn verify_records(
        &self,
        scrubbed: &mut Scrubbed,
        pace: &mut dyn FnMut(u64) -> bool,
    ) -> Result<bool, StoreError> {
        let mut records: Vec<_> = self.blobs.index.lock().locations.iter().map(|(key, location)| (*location, *key)).collect();
        records.sort_unstable_by_key(|(location, _)| *location);
        for (_, key) in records {
            // A collection may remove or move records meanwhile. It verifies those that it moves.
            let Some(location) = self.blobs.index.lock().location(key) else { continue };
            scrubbed.checked_bytes += u64::from(location.len);
            let is_lost = self.blobs.read(key, location)?.is_none() && !self.blobs.index.lock().locations.contains_key(&key);
            scrubbed.corrupt_records += u64::from(is_lost);
            if !pace(scrubbed.checked_bytes) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
