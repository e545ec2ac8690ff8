//! Garbage collection: marks the blobs that are referred to, then rewrites the packs that hold enough others.
//!
//! Readers and writers continue meanwhile. A blob that they claim during the collection counts as marked. Garbage in packs that
//! are not rewritten stays in the index, where it serves as a cache.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use types::{Digest, HashPage, Head};

use crate::StoreError;
use crate::blobs::{Claims, Index};
use crate::pack::{Key, Location, PACK_LEN};
use crate::tenant::TenantStore;

/// A routine collection rewrites a pack if at least 1/`GARBAGE_SHARE` of it is garbage.
const GARBAGE_SHARE: u64 = 4;
/// Packs below this size in bytes are merged when there are more than [`SMALL_PACKS_MAX`] of them.
const SMALL_PACK_LEN: u64 = PACK_LEN as u64 / 8;
const SMALL_PACKS_MAX: usize = 16;

/// How much work a collection does to free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effort {
    /// Rewrites the packs of which at least a quarter is garbage.
    Routine,
    /// Rewrites every pack that contains garbage.
    Full,
    /// Like `Routine`, and also evicts extents that a durable origin keeps or that are cached for a volume, starting with the
    /// least recently used packs.
    Evict {
        /// The number of bytes to evict.
        bytes: u64,
    },
}

/// The result of a collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    /// Disk space that was freed, in bytes.
    pub freed_bytes: u64,
    /// Bytes of live blobs that were copied to new packs.
    pub moved_bytes: u64,
}

/// The blobs that are referred to. The value says whether the blob may be evicted all the same.
type Marks = HashMap<Key, bool>;

/// Images by digest, each with one of its names.
type Images = HashMap<Digest, Option<String>>;

impl TenantStore {
    pub(crate) fn collect(&self, effort: Effort) -> Result<Collected, StoreError> {
        let _one_at_a_time = self.collecting.lock();
        self.may_have_garbage.store(false, Ordering::Relaxed);
        self.mark_and_sweep(effort).inspect_err(|_| self.may_have_garbage.store(true, Ordering::Relaxed))
    }

    fn mark_and_sweep(&self, effort: Effort) -> Result<Collected, StoreError> {
        self.blobs.seal()?;

        // Ends the recording of new claims, also after an error.
        let recording = DropGuard::new(&self.blobs.index, |index| index.lock().newly_claimed = None);
        let (images, claims) = self.roots(|index| index.newly_claimed = Some(HashSet::new()))?;
        self.heads.prune();
        self.pages.prune();
        // A removed name must not come back after a crash, once its blobs are gone.
        self.names.sync()?;
        let (marks, live_pages) = self.mark(&images, &claims, matches!(effort, Effort::Evict { .. }))?;
        let victims = select(&mut self.blobs.index.lock(), &marks, &live_pages, effort);
        drop(recording);
        let mut collected = Collected::default();
        for (pack, len, live) in victims {
            let Some(moved_bytes) = self.rewrite(pack, &live)? else { continue };
            collected.moved_bytes += moved_bytes;
            collected.freed_bytes += len.saturating_sub(moved_bytes);
        }
        Ok(collected)
    }

    /// Returns all blobs that a name, an open image or a hold refers to, whether or not the store has them.
    pub(crate) fn referenced(&self) -> Result<HashSet<Key>, StoreError> {
        let (images, claims) = self.roots(|_| {})?;
        Ok(self.mark(&images, &claims, false)?.0.into_keys().collect())
    }

    /// Returns the images that are named or open, each with a name, and all claims. `first` is called under the same lock.
    fn roots(&self, first: impl FnOnce(&mut Index)) -> Result<(Images, Vec<Claims>), StoreError> {
        // Names are listed under the index lock, as `Hold::claim_named` looks them up. So every image that is open now or is
        // opened later is found here, by its name or by its hold, unless it is saved later, which claims its blobs anew.
        let (claims, names) = {
            let mut index = self.blobs.index.lock();
            first(&mut index);
            (index.claims.values().cloned().collect::<Vec<Claims>>(), self.names.all())
        };
        let mut images: Images = claims.iter().filter_map(|claims| claims.image).map(|digest| (digest, None)).collect();
        for entry in names {
            // The image of a corrupt name is intact, and the cluster's log may still know its digest.
            images.insert(entry.digest.ok_or_else(|| cannot_mark(&entry.name.to_string()))?, Some(entry.name.to_string()));
        }
        Ok((images, claims))
    }

    /// Returns the marks, and the hash pages of the images, of which every extent is marked.
    fn mark(&self, images: &Images, claims: &[Claims], may_evict: bool) -> Result<(Marks, HashSet<Key>), StoreError> {
        let (mut marks, mut walked) = (Marks::new(), HashSet::new());
        // Other nodes have all of a volume that has no name here. Such images come last, since an extent's first mark stays.
        let mut images: Vec<_> = images
            .iter()
            .map(|(digest, name)| (may_evict && name.is_none() && self.is_volume(*digest), digest, name))
            .collect();
        images.sort_by_key(|(is_cache, ..)| *is_cache);
        for (is_cache, digest, name) in images {
            marks.insert((*digest).into(), false);
            let (pages, lost) = self.surviving_pages(*digest, |page| walked.insert(Key::from(page)))?;
            // Nothing here can reach the extents of a lost page any more.
            for blob in lost.into_iter().map(Key::from) {
                let index = self.blobs.index.lock();
                if index.location(blob).is_some() {
                    return Err(cannot_mark(name.as_ref().unwrap_or(&digest.to_string())));
                }
                marks.insert(blob, false);
                walked.remove(&blob);
            }
            for page in pages {
                marks.insert(page.digest().into(), false);
                for (_, extent) in page.data(0) {
                    marks.entry(extent.into()).or_insert_with(|| is_cache || may_evict && self.is_kept_elsewhere(extent));
                }
            }
        }
        for claims in claims {
            let extents = claims.pages.values().flat_map(|page| page.data(0)).map(|(_, extent)| Key::from(extent));
            marks.extend(extents.chain(claims.blobs.iter().copied()).map(|key| (key, false)));
        }
        Ok((marks, walked))
    }

    fn is_volume(&self, image: Digest) -> bool {
        self.blobs
            .peek(image)
            .ok()
            .flatten()
            .is_some_and(|frame| Head::decode(&frame, image).is_ok_and(|head| head.is_volume()))
    }

    /// Reads the hash pages of an image that are not all zeros, from the local store only. Returns `None` if a part of the
    /// manifest cannot be read.
    pub(crate) fn pages_of(&self, image: Digest) -> Option<Vec<Arc<HashPage>>> {
        let (pages, lost) = self.read_pages(image, false, |_| true).ok()?;
        lost.is_empty().then_some(pages)
    }

    /// Like [`Self::pages_of`], but reads only the pages that `is_wanted` accepts, and also uses what is in memory. Returns the
    /// lost parts of the manifest beside the pages.
    pub(crate) fn surviving_pages(&self, image: Digest, is_wanted: impl FnMut(Digest) -> bool) -> Result<Pages, StoreError> {
        self.read_pages(image, true, is_wanted)
    }

    fn read_pages(
        &self,
        image: Digest,
        uses_memory: bool,
        mut is_wanted: impl FnMut(Digest) -> bool,
    ) -> Result<Pages, StoreError> {
        let head = self.blobs.peek(image)?.and_then(|frame| Head::decode(&frame, image).ok()).map(Arc::new);
        let Some(head) = head.or_else(|| self.heads.get(image).filter(|_| uses_memory)) else {
            return Ok((Vec::new(), vec![image]));
        };
        let (mut pages, mut lost) = (Vec::new(), Vec::new());
        for region in &head.regions {
            for (number, digest) in region.hash_pages.iter().copied().enumerate() {
                let count = region.page_len(number);
                if HashPage::zeros(count).digest() != digest && is_wanted(digest) {
                    let page = self.blobs.peek(digest)?.and_then(|bytes| HashPage::decode(&bytes, count, digest).ok());
                    match page.or_else(|| self.pages.get(digest).filter(|_| uses_memory)) {
                        Some(page) => pages.push(page),
                        None => lost.push(digest),
                    }
                }
            }
        }
        Ok((pages, lost))
    }

    /// Copies the live records of a pack to the open pack, and deletes it. Returns the number of bytes copied, or `None` if
    /// the pack must stay because a record was unreadable.
    fn rewrite(&self, pack: u32, live: &[(Location, Key)]) -> Result<Option<u64>, StoreError> {
        let failed_syncs = self.blobs.index.lock().failed_syncs;
        let mut moved = Vec::new();
        for &(old, key) in live {
            if let Some((record, _)) = self.blobs.read(key, old)? {
                moved.push((key, old, self.blobs.append(key, &record, false)?));
            }
        }
        // Sync even if nothing was moved: a blob of this pack may be garbage only because a newer, unsynced copy replaced it.
        self.blobs.sync()?;
        let mut index = self.blobs.index.lock();
        if index.failed_syncs != failed_syncs {
            let path = self.common.directory.path().to_owned();
            return Err(StoreError::io("syncing", path, std::io::Error::other("a concurrent sync failed")));
        }
        for (key, old, new) in &moved {
            if let Some(location) = index.locations.get_mut(key).filter(|location| *location == old) {
                *location = *new;
            }
        }
        // A record that could not be copied may have become readable again meanwhile.
        let is_left = |(old, key): &(Location, Key)| index.location(*key) == Some(*old);
        if live.iter().any(is_left) || index.unreadable.values().any(|location| location.pack == pack) {
            return Ok(None);
        }
        drop(index);
        self.blobs.delete_pack(pack)?;
        Ok(Some(moved.iter().map(|(_, old, _)| u64::from(old.len)).sum()))
    }
}

/// The hash pages of an image, and the digests of the parts of its manifest that could not be read.
pub(crate) type Pages = (Vec<Arc<HashPage>>, Vec<Digest>);

/// A pack to rewrite: its number, its length, and its live records in order.
type Victim = (u32, u64, Vec<(Location, Key)>);

/// Selects the packs to rewrite and removes their garbage from the index. Packs with the least live data come first, so that a
/// full disk has gained space before anything is copied.
fn select(index: &mut Index, marks: &Marks, live_pages: &HashSet<Key>, effort: Effort) -> Vec<Victim> {
    let claimed = index.newly_claimed.take().unwrap_or_default();
    let mark_of = |key: &Key| if claimed.contains(key) { Some(false) } else { marks.get(key).copied() };
    let Index { unreadable, locations, .. } = index;
    unreadable.retain(|key, _| mark_of(key).is_some() && !locations.contains_key(key));
    let has_only_copy: HashSet<u32> = unreadable.values().map(|location| location.pack).collect();
    let mut live_bytes: HashMap<u32, u64> = HashMap::new();
    let mut evictable_bytes: HashMap<u32, u64> = HashMap::new();
    for (key, location) in &index.locations {
        if let Some(is_evictable) = mark_of(key) {
            *live_bytes.entry(location.pack).or_default() += u64::from(location.len);
            *evictable_bytes.entry(location.pack).or_default() += if is_evictable { u64::from(location.len) } else { 0 };
        }
    }
    let mut sealed: Vec<_> = index.packs.iter().filter(|(_, pack)| pack.is_sealed).map(|(number, of)| (*number, *of)).collect();
    sealed.retain(|(number, _)| !has_only_copy.contains(number));
    sealed.sort_by_key(|(number, pack)| (pack.used, *number));
    let merges_small = sealed.iter().filter(|(_, pack)| pack.len < SMALL_PACK_LEN).count() > SMALL_PACKS_MAX;
    let mut to_evict = if let Effort::Evict { bytes } = effort { bytes } else { 0 };
    let (mut victims, mut evicted) = (BTreeMap::new(), HashSet::new());
    for (number, pack) in sealed {
        let garbage = pack.len.saturating_sub(live_bytes.get(&number).copied().unwrap_or(0));
        let evictable = evictable_bytes.get(&number).copied().unwrap_or(0);
        let is_evicted = to_evict > 0 && evictable > 0;
        if is_evicted {
            to_evict = to_evict.saturating_sub(evictable + garbage);
            evicted.insert(number);
        }
        let has_enough_garbage = garbage * GARBAGE_SHARE >= pack.len || effort == Effort::Full && garbage > 0;
        if is_evicted || has_enough_garbage || merges_small && pack.len < SMALL_PACK_LEN {
            victims.insert(number, (pack.len, Vec::new()));
        }
    }
    if !victims.is_empty() {
        // Unless extents are evicted, live pages stay complete. The next save then need not look up all of their extents.
        let mut still_complete = std::mem::take(&mut index.complete_pages);
        still_complete.retain(|page| evicted.is_empty() && live_pages.contains(page));
        index.retain(|key, location| {
            let Some((_, live)) = victims.get_mut(&location.pack) else { return true };
            let is_live = mark_of(key).is_some_and(|is_evictable| !(is_evictable && evicted.contains(&location.pack)));
            live.extend(is_live.then_some((*location, *key)));
            is_live
        });
        index.complete_pages = still_complete;
    }
    let mut victims: Vec<Victim> = victims.into_iter().map(|(pack, (len, live))| (pack, len, live)).collect();
    victims.iter_mut().for_each(|(_, _, live)| live.sort_by_key(|(location, _)| *location));
    victims.sort_by_key(|(_, _, live)| live.len());
    victims
}

/// Returns the error for an image whose manifest may become readable again. Nothing is freed then, since any blob may be its own.
fn cannot_mark(image: &str) -> StoreError {
    StoreError::Damaged { what: format!("cannot collect garbage while the name or manifest of image {image} cannot be read") }
}
