//! An image in the store. Its hash pages and extents are read when they are needed.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use types::{Digest, EXTENT_LEN, EXTENT_SIZE, ExtentIndex, FullName, HashPage, Head, Manifest, Tenant};

use crate::StoreError;
use crate::hold::Hold;
use crate::names::Entry;
use crate::origin::{Origin, Wanted};

/// Number of blobs that are requested from an origin in one call.
const BATCH: usize = 256;
/// Maximum number of threads that verify one image's changes.
const VERIFY_THREADS_MAX: usize = 4;

/// An image in the store. Its blobs are protected from the garbage collector for as long as this value lives.
#[derive(Debug)]
pub struct StoredImage {
    hold: Hold,
    digest: Digest,
    head: Arc<Head>,
    pages: Vec<Vec<OnceLock<Arc<HashPage>>>>,
    /// The pages that were read, by digest. An untrusted head may list one page thousands of times.
    decoded: Mutex<HashMap<Digest, Arc<HashPage>>>,
}

impl StoredImage {
    /// Opens an image whose head and hash pages a name or `hold` already protects.
    pub(crate) fn open(hold: Hold, digest: Digest) -> Result<Self, StoreError> {
        let head = Head::decode(&hold.read(digest, Wanted::head(digest))?, digest)?;
        Ok(Self::new(hold, digest, head))
    }

    pub(crate) fn new(hold: Hold, digest: Digest, head: impl Into<Arc<Head>>) -> Self {
        let head = head.into();
        hold.part.heads.add(digest, &head);
        let pages = head.regions.iter().map(|region| region.hash_pages.iter().map(|_| OnceLock::new()).collect()).collect();
        Self { hold, digest, head, pages, decoded: Mutex::default() }
    }

    /// Stores a manifest and claims its extents. The image has no name, and may lack extents.
    ///
    /// # Errors
    /// If the store is full or cannot be written.
    pub fn create(hold: Hold, manifest: &Manifest) -> Result<Arc<Self>, StoreError> {
        let frame = manifest.head().encode()?;
        let image = Self::new(hold, Digest::of(&frame), manifest.head().clone());
        image.hold.put(image.digest, &frame)?;
        for (region, slots) in image.pages.iter().enumerate() {
            for (slot, page) in slots.iter().zip(manifest.pages(region)) {
                slot.get_or_init(|| Arc::clone(page));
                image.hold.claim_page(page);
                if page.data_count() > 0 {
                    image.hold.part.pages.add(page.digest(), page);
                    image.hold.claim_blob(page.digest());
                    if !image.hold.contains(page.digest()) {
                        image.hold.put(page.digest(), &page.encode())?;
                    }
                }
            }
        }
        image.hold.claim_image(image.digest);
        Ok(Arc::new(image))
    }

    /// Fetches the parts of an image's manifest that the store lacks, from `first` or the store's origins. The image has no
    /// name, and may lack extents: see [`StoredImage::fetch_missing`].
    ///
    /// # Errors
    /// If no origin delivers the manifest, if the manifest is invalid, or if the store cannot be written.
    pub fn fetch(hold: Hold, digest: Digest, first: Option<&dyn Origin>) -> Result<Arc<Self>, StoreError> {
        let fetch_blobs = |hold: &Hold, wanted: Vec<Wanted>| {
            wanted.iter().for_each(|wanted| hold.claim_blob(wanted.digest));
            // Reading removes a corrupt blob from the index, so that it is fetched too.
            let is_missing = |wanted: &Wanted| !matches!(hold.get(wanted.digest), Ok(Some(_)));
            let missing: Vec<Wanted> = wanted.into_iter().filter(is_missing).collect();
            missing.chunks(BATCH).try_for_each(|batch| hold.fetch(digest, batch, first, &mut |of, blob| hold.put(of, blob)))
        };
        fetch_blobs(&hold, vec![Wanted::head(digest)])?;
        let image = Self::open(hold, digest)?;
        fetch_blobs(&image.hold, image.wanted_pages())?;
        image.manifest()?;
        image.missing()?;
        image.hold.claim_image(digest);
        Ok(Arc::new(image))
    }

    /// Opens the image again, without the hash pages and claims that this value has accumulated in memory.
    #[must_use]
    pub fn reopen(&self) -> Arc<Self> {
        let hold = self.hold.sibling();
        // A running collection has either seen this image, or has recorded the claims on all of its blobs.
        hold.claim_image(self.digest);
        Arc::new(Self::new(hold, self.digest, Arc::clone(&self.head)))
    }

    /// Returns the image's digest.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns the tenant that owns the image.
    #[must_use]
    pub fn tenant(&self) -> &Tenant {
        self.hold.tenant()
    }

    /// Returns the head of the image's manifest.
    #[must_use]
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// Returns the hold that protects the image, through which any of its blobs can be read.
    #[must_use]
    pub fn hold(&self) -> &Hold {
        &self.hold
    }

    /// Whether an origin of the image is waiting out a rate limit. Guests then wait for absent blobs without a deadline.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.hold.is_throttled(self.digest)
    }

    /// Describes the damage, if a read has found that a blob of the image is lost.
    #[must_use]
    pub fn damage(&self) -> Option<String> {
        self.hold.part.damage_of(self.digest)
    }

    /// Returns a hash page.
    ///
    /// # Errors
    /// As [`Hold::read`].
    ///
    /// # Panics
    /// If the image has no such page.
    pub fn page(&self, region: usize, number: usize) -> Result<&Arc<HashPage>, StoreError> {
        let slot = &self.pages[region][number];
        if let Some(page) = slot.get() {
            return Ok(page);
        }
        let (digest, count) = (self.head.regions[region].hash_pages[number], self.head.regions[region].page_len(number));
        let zeros = HashPage::zeros(count);
        if zeros.digest() == digest {
            return Ok(slot.get_or_init(|| zeros));
        }
        if let Some(page) = self.decoded.lock().get(&digest).filter(|page| page.extents().len() == count as usize) {
            return Ok(slot.get_or_init(|| Arc::clone(page)));
        }
        let wanted = Wanted::hash_page(region, number, digest);
        let page = HashPage::decode(&self.hold.read(self.digest, wanted)?, count, digest);
        let page = page.map_err(|error| self.hold.damaged(self.digest, format!("{} is invalid: {error}", wanted.place)))?;
        self.decoded.lock().insert(digest, Arc::clone(&page));
        self.hold.part.pages.add(digest, &page);
        Ok(slot.get_or_init(|| page))
    }

    /// Uses the hash pages that other images have in memory, so that [`Self::page`] neither reads nor verifies their records.
    pub fn share_pages(&self) {
        for (region, slots) in self.head.regions.iter().zip(&self.pages) {
            for (number, (digest, slot)) in region.hash_pages.iter().zip(slots).enumerate() {
                let count = region.page_len(number) as usize;
                if let Some(page) = self.hold.part.pages.get(*digest).filter(|page| page.extents().len() == count) {
                    slot.get_or_init(|| page);
                }
            }
        }
    }

    /// Returns the whole manifest.
    ///
    /// # Errors
    /// As [`Hold::read`], and if the manifest contradicts itself.
    pub fn manifest(&self) -> Result<Manifest, StoreError> {
        let pages_of = |region: usize| (0..self.pages[region].len()).map(|page| self.page(region, page).cloned()).collect();
        let pages = (0..self.pages.len()).map(pages_of).collect::<Result<_, _>>()?;
        Manifest::new(Head::clone(&self.head), pages)
            .map_err(|error| self.hold.damaged(self.digest, format!("inconsistent manifest: {error}")))
    }

    /// Returns the digest of an extent.
    ///
    /// # Errors
    /// As [`Hold::read`].
    ///
    /// # Panics
    /// If the image has no such extent.
    pub fn extent_digest(&self, region: usize, extent: ExtentIndex) -> Result<Digest, StoreError> {
        let (page, position) = HashPage::position(extent);
        Ok(self.page(region, page)?.extents()[position])
    }

    /// Reads and verifies an extent. Returns `None` if it is all zeros.
    ///
    /// # Errors
    /// As [`Hold::read`].
    ///
    /// # Panics
    /// If the image has no such extent.
    pub fn read_extent(&self, region: usize, extent: ExtentIndex) -> Result<Option<Vec<u8>>, StoreError> {
        let wanted = Wanted::extent(region, extent, self.extent_digest(region, extent)?);
        if wanted.digest == Digest::ZERO_CONTENT {
            return Ok(None);
        }
        let blob = self.hold.read(self.digest, wanted)?;
        if blob.len() != EXTENT_LEN {
            return Err(self.hold.damaged(self.digest, format!("{} has {} bytes instead of 64 KiB", wanted.place, blob.len())));
        }
        Ok(Some(blob))
    }

    /// Caches those of these extents that only an origin has, with one request instead of one for each.
    ///
    /// # Errors
    /// As [`Hold::read`], and if the store is full.
    pub fn prefetch(&self, extents: impl IntoIterator<Item = (usize, ExtentIndex)>) -> Result<(), StoreError> {
        let mut missing = Vec::new();
        for (region, extent) in extents {
            let digest = self.extent_digest(region, extent)?;
            if digest != Digest::ZERO_CONTENT && !self.hold.contains(digest) {
                missing.push(Wanted::extent(region, extent, digest));
            }
        }
        let mut cache = |digest, blob: &[u8]| self.hold.cache(digest, blob);
        missing.chunks(BATCH).try_for_each(|batch| self.hold.fetch(self.digest, batch, None, &mut cache))
    }

    /// Calls `each` once with every one of these blobs. Those that only an origin has are fetched in batches, and not cached.
    ///
    /// # Errors
    /// As [`Hold::read`], or the first error of `each`.
    pub fn read_blobs<E: From<StoreError>>(
        &self,
        wanted: &[Wanted],
        mut each: impl FnMut(Digest, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        for batch in wanted.chunks(BATCH) {
            let (mut blobs, mut missing) = (HashMap::new(), Vec::new());
            for wanted in batch {
                match self.hold.get(wanted.digest)? {
                    Some(blob) => drop(blobs.insert(wanted.digest, blob)),
                    None => missing.push(*wanted),
                }
            }
            self.hold.fetch(self.digest, &missing, None, &mut |digest, blob| {
                blobs.insert(digest, blob.to_vec());
                Ok(())
            })?;
            batch.iter().filter_map(|wanted| blobs.remove_entry(&wanted.digest)).try_for_each(|(of, blob)| each(of, &blob))?;
        }
        Ok(())
    }

    /// Lists the distinct blobs of the image: the head, the hash pages that are not all zeros, then the extents in order.
    ///
    /// # Errors
    /// As [`Hold::read`].
    pub fn blobs(&self) -> Result<Vec<Wanted>, StoreError> {
        let manifest = self.manifest()?;
        let extents = (0..self.pages.len())
            .flat_map(|region| manifest.data(region).map(move |(extent, digest)| Wanted::extent(region, extent, digest)));
        Ok(distinct([Wanted::head(self.digest)].into_iter().chain(self.wanted_pages()).chain(extents)))
    }

    fn wanted_pages(&self) -> Vec<Wanted> {
        let all = self.head.regions.iter().enumerate().flat_map(|(number, region)| {
            let pages = region.hash_pages.iter().copied().enumerate();
            let data = pages.filter(|(page, digest)| HashPage::zeros(region.page_len(*page)).digest() != *digest);
            data.map(move |(page, digest)| Wanted::hash_page(number, page, digest))
        });
        distinct(all)
    }

    /// Claims all extents, and lists the distinct ones that are neither in the local store nor kept by a durable origin.
    ///
    /// # Errors
    /// As [`Hold::read`].
    pub fn missing(&self) -> Result<Vec<Wanted>, StoreError> {
        let (mut missing, mut seen) = (Vec::new(), HashSet::new());
        for (region, slots) in self.pages.iter().enumerate() {
            for number in 0..slots.len() {
                let (page, first) = (self.page(region, number)?, HashPage::first_extent(number));
                if !seen.insert(page.digest()) {
                    continue;
                }
                for position in self.hold.claim_page(page) {
                    let extent = ExtentIndex(first.0 + u32::try_from(position).expect("a position in a hash page"));
                    missing.push(Wanted::extent(region, extent, page.extents()[position]));
                }
            }
        }
        Ok(distinct(missing.into_iter().filter(|wanted| !self.hold.is_kept_elsewhere(wanted.digest))))
    }

    /// Fetches the missing extents from `first` or the store's origins, syncs them, and records in the image's names that it is
    /// complete. `progress` receives the bytes done and their total, and returns whether to continue. Returns whether the image
    /// is complete.
    ///
    /// # Errors
    /// As [`Hold::read`], and if the store cannot be written. A later call continues where this one stopped.
    pub fn fetch_missing(
        &self,
        first: Option<&dyn Origin>,
        progress: &mut dyn FnMut(u64, u64) -> bool,
    ) -> Result<bool, StoreError> {
        let missing = self.missing()?;
        let (mut done, total) = (0, missing.len() as u64 * EXTENT_SIZE);
        for batch in missing.chunks(BATCH) {
            if !progress(done, total) {
                return Ok(false);
            }
            // Guests may have read some of these extents meanwhile.
            let left: Vec<Wanted> = batch.iter().filter(|wanted| !self.hold.contains(wanted.digest)).copied().collect();
            self.hold.fetch(self.digest, &left, first, &mut |digest, blob| self.hold.put(digest, blob))?;
            done += batch.len() as u64 * EXTENT_SIZE;
        }
        progress(total, total);
        self.make_durable(true)?;
        self.hold.part.names.set_origin(self.digest, None)?;
        self.hold.keep_only_image();
        Ok(true)
    }

    /// Reads and verifies every local blob of the image, and replaces the lost ones from the store's origins.
    ///
    /// # Errors
    /// As [`StoredImage::fetch_missing`].
    pub fn verify(&self) -> Result<(), StoreError> {
        for wanted in self.blobs()? {
            self.hold.get(wanted.digest)?;
        }
        self.fetch_missing(None, &mut |_, _| true).map(drop)
    }

    /// Reads and verifies the extents that differ from those of `ancestor`, and replaces the lost ones from the store's origins.
    /// Skips extents that a durable origin keeps. Takes time in proportion to the difference.
    ///
    /// # Errors
    /// As [`Hold::read`].
    pub fn verify_changes(&self, ancestor: Option<&Self>) -> Result<(), StoreError> {
        let mut changed = Vec::new();
        for (region, head) in self.head.regions.iter().enumerate() {
            for (number, digest) in head.hash_pages.iter().enumerate() {
                let before = ancestor.and_then(|of| Some((of, of.head.regions.get(region)?.hash_pages.get(number)?)));
                if before.is_some_and(|(_, before)| before == digest) {
                    continue;
                }
                let before = before.and_then(|(of, _)| of.page(region, number).ok());
                let is_new = |(extent, digest): &(ExtentIndex, Digest)| {
                    before.is_none_or(|page| page.extents().get(HashPage::position(*extent).1) != Some(digest))
                };
                let new = self.page(region, number)?.data(number).filter(is_new);
                changed.extend(new.map(|(extent, digest)| Wanted::extent(region, extent, digest)));
            }
        }
        let changed = distinct(changed.into_iter().filter(|wanted| !self.hold.is_kept_elsewhere(wanted.digest)));
        let verify = |part: &[Wanted]| part.iter().try_for_each(|wanted| self.hold.read(self.digest, *wanted).map(drop));
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(VERIFY_THREADS_MAX);
        std::thread::scope(|scope| {
            let parts = changed.chunks(changed.len().div_ceil(threads).max(1));
            let started: Vec<_> =
                parts.map(|part| (part, std::thread::Builder::new().spawn_scoped(scope, move || verify(part)))).collect();
            started.into_iter().try_for_each(|(part, thread)| match thread {
                Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                Err(_) => verify(part),
            })
        })
    }

    /// Gives a complete image a name. When this returns, the image survives a power failure.
    ///
    /// # Errors
    /// If the name is taken, an extent is missing, or the store cannot be written.
    ///
    /// # Panics
    /// If the name belongs to another tenant.
    pub fn save_as(&self, name: &FullName) -> Result<(), StoreError> {
        self.add_name(name, None)
    }

    /// Like [`Self::save_as`], but atomically takes the name from any image that has it.
    ///
    /// # Errors
    /// If an extent is missing, or the store cannot be written. The name then has either image.
    ///
    /// # Panics
    /// If the name belongs to another tenant.
    pub fn save_replacing(&self, name: &FullName) -> Result<(), StoreError> {
        self.hold.part.names.replace(self.durable_entry(name, None)?)?;
        self.hold.part.may_have_garbage.store(true, Ordering::Relaxed);
        self.hold.keep_only_image();
        Ok(())
    }

    /// Gives a name to an image whose extents are still to be fetched. `origin` becomes [`Entry::origin`].
    ///
    /// # Errors
    /// If the name is taken, or the store cannot be written.
    ///
    /// # Panics
    /// If the name belongs to another tenant.
    pub fn save_incomplete_as(&self, name: &FullName, origin: &str) -> Result<(), StoreError> {
        self.add_name(name, Some(origin.to_owned()))
    }

    /// Changes [`Entry::origin`] in the image's incomplete names.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn set_origin(&self, origin: &str) -> Result<(), StoreError> {
        self.hold.part.names.set_origin(self.digest, Some(origin))
    }

    fn add_name(&self, name: &FullName, origin: Option<String>) -> Result<(), StoreError> {
        self.hold.part.names.add(self.durable_entry(name, origin)?)?;
        self.hold.keep_only_image();
        Ok(())
    }

    /// Syncs the image, and returns the entry that would give it a name.
    fn durable_entry(&self, name: &FullName, origin: Option<String>) -> Result<Entry, StoreError> {
        assert_eq!(name.tenant, *self.tenant(), "an image is named within its own tenant");
        self.make_durable(origin.is_none())?;
        let extents: u64 = self.pages.iter().flatten().filter_map(|slot| Some(u64::from(slot.get()?.data_count()))).sum();
        Ok(Entry { name: name.clone(), digest: Some(self.digest), data_bytes: extents * EXTENT_SIZE, origin, stamp: None })
    }

    /// Syncs the manifest and the extents that are present. With `is_complete`, fails if an extent is missing.
    pub(crate) fn make_durable(&self, is_complete: bool) -> Result<(), StoreError> {
        let blobs = &self.hold.part.blobs;
        let failed_syncs = blobs.index.lock().failed_syncs;
        let path = || self.hold.part.common.directory.path().to_owned();
        let sync_failed = || StoreError::io("syncing", path(), std::io::Error::other("a concurrent sync failed"));
        match self.missing()?.first().filter(|_| is_complete) {
            Some(_) if self.hold.has_lost_writes() => return Err(sync_failed()),
            Some(missing) => return Err(StoreError::Damaged { what: format!("{} is missing in the store", missing.place) }),
            None => {}
        }
        // The manifest is in memory now, so parts of it that were found corrupt can be written again.
        self.hold.put(self.digest, &self.head.encode()?)?;
        for page in self.pages.iter().flatten().filter_map(OnceLock::get).filter(|page| page.data_count() > 0) {
            self.hold.claim_blob(page.digest());
            if !self.hold.contains(page.digest()) {
                self.hold.put(page.digest(), &page.encode())?;
            }
        }
        blobs.sync()?;
        if blobs.index.lock().failed_syncs != failed_syncs {
            return Err(sync_failed());
        }
        if is_complete {
            self.hold.part.damage.lock().remove(&self.digest);
        }
        Ok(())
    }
}

fn distinct(all: impl Iterator<Item = Wanted>) -> Vec<Wanted> {
    let mut seen = HashSet::new();
    all.filter(|wanted| seen.insert(wanted.digest)).collect()
}
