//! Host images: images whose memory is still being fetched from other hosts while their children run already (post-copy).
//! Memory that has not arrived is called absent; a host image that is fully resident, and checked, has *settled*.
//!
//! There is one host image for each such image on a host, however many children it has there:
//!
//! ```text
//!                    memfd of a region          absent pages are holes
//!   pager ──place──▶ alias (shared) ─┐
//!                                    ├─ pages ─▶ presence: which pages the pager has placed
//!   child ──touch──▶ private mapping ┘             │
//!     ▲  waits: its userfaultfd reports it         ▼
//!     └────────────────────── wake ───── published for all children
//! ```
//!
//! # The life of an extent
//!
//! ```text
//!           publish: verified, placed page by page
//! absent ──────────────────────────────────────────▶ published ──▶ settled, with all others
//!    ▲                                                   │
//!    └───────────────── evict, before settling ──────────┘
//! ```
//!
//! Invariants:
//! - Every page in the memfd was verified against the image's digest before it was placed. A page that the pager did not place
//!   is of unknown origin: the host image is **poisoned**, and its children are killed with `IMAGE_POISONED`.
//! - The memfd is mapped only by children, which register the mapping with their userfaultfd before they touch it, and by the
//!   pager's alias, which is registered too. Other readers use `pread`, which creates no page, and check the presence before
//!   and after.
//! - A settled host image is an ordinary image: fully resident, checked against its hash pages once more, and sealed.

mod error;
mod evict;
mod presence;
mod settle;
mod watched;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use types::manifest::{HASH_PAGE_DIGESTS, HashPageError, decode_hash_page};
use types::{Digest, EXTENT_PAGES, EXTENT_SIZE, ExtentIndex, Guard, Head, PAGE_SIZE, Reason, Run};

use crate::cpu::ImageCpu;
use crate::ended::Ended;
use crate::host::Host;
use crate::image::load::check_head;
use crate::image::{Image, ImageRegion, Layer};
use crate::memfd;
use crate::sys::uffd::{Alias, Stop};
pub use error::{AwaitError, OpenError, PublishError, SettleError};
pub(crate) use presence::Presence;
pub(crate) use watched::Keeper;
pub use watched::Watched;

/// Interval at which an extent is requested again while a thread waits for it.
const REQUEST_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Size of an extent in bytes, for buffers.
pub const EXTENT_LEN: usize = 64 << 10;

/// Source of a host image's extents, implemented by the pager. Calls do not block.
pub trait PageSource: Send + Sync {
    /// Starts serving a new child: its page faults must be read and resolved until [`PageSource::forget`].
    fn watch(&self, child: Arc<Watched>);

    /// Stops serving a child.
    fn forget(&self, child: &Arc<Watched>);

    /// Requests extents that are needed soon, though no child waits for them.
    fn want(&self, region: usize, extents: Range<u32>);
}

/// An image whose memory is still arriving; see the module's documentation.
pub struct HostImage {
    digest: Digest,
    head: Head,
    regions: Vec<Region>,
    /// The pager's writable mappings of the memfds. The lock is held while pages are copied in or evicted. `None` once the
    /// image is fully resident.
    aliases: Mutex<Option<Vec<Alias>>>,
    children: Mutex<Vec<Arc<Watched>>>,
    source: Arc<dyn PageSource>,
    /// Total number of page faults taken by children that have since been released.
    past_faults: AtomicU64,
    failed: OnceLock<Ended>,
    /// Notified when an extent was published, or the host image has settled or failed.
    progress: (Mutex<()>, Condvar),
}

struct Region {
    layer: Arc<Layer>,
    presence: Arc<Presence>,
    /// The digests of the region's extents, grouped by hash page. An entry is unset until that hash page has been fetched.
    hash_pages: Vec<OnceLock<Box<[Digest]>>>,
    bytes: u64,
}

/// How much of a host image is resident on this host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Resident {
    /// Size of the image's data in bytes, excluding runs of all-zero extents.
    pub data_bytes: u64,
    /// Number of data bytes that are in this host's memory.
    pub resident_bytes: u64,
    /// Whether the host image is fully resident and has become an ordinary image.
    pub is_settled: bool,
    /// Number of page faults that the image's children took on memory that had not been fetched yet.
    pub faults: u64,
    /// Number of live children.
    pub children: usize,
}

/// Time spent verifying a fetched extent and making it visible to children.
#[derive(Clone, Copy, Debug, Default)]
pub struct Published {
    /// Time to hash the extent.
    pub verify: Duration,
    /// Time to copy the extent's pages into the memfd.
    pub place: Duration,
}

impl HostImage {
    /// Creates a host image from its head alone, and an image backed by it that can be forked immediately.
    ///
    /// # Errors
    /// If userfaultfd is unavailable, the image is incompatible with this host or a system call fails. Nothing is left behind.
    pub fn open(
        host: &Host,
        digest: Digest,
        head: Head,
        source: Arc<dyn PageSource>,
    ) -> Result<(Arc<Self>, Arc<Image>), OpenError> {
        let device = host.faults().ok_or(OpenError::NoDevice)?;
        let (class, state, kept) = check_head(host, &head).map_err(OpenError::Unfit)?;
        let step = |step| move |source| OpenError::Step { step, source };
        let mut regions = Vec::with_capacity(head.regions.len());
        let mut aliases = Vec::with_capacity(head.regions.len());
        for region in &head.regions {
            let bytes = region.size_bytes();
            let file = memfd::create("farfork-host-image", bytes).map_err(step("memfd_create"))?;
            aliases.push(Alias::of(&file, bytes, device).map_err(step("mapping the host image"))?);
            let presence = Arc::new(Presence::none(region.map.extent_count()));
            let layer = Arc::new(Layer::arriving(file, Arc::clone(&presence)));
            let hash_pages = region.hash_pages.iter().map(|_| OnceLock::new()).collect();
            regions.push(Region { layer, presence, hash_pages, bytes });
        }
        let ram = head.regions.iter().zip(&regions);
        let ram = ram.map(|(head, region)| ImageRegion::new(head.kind, head.map.clone(), vec![Arc::clone(&region.layer)]));
        let ram = ram.collect();
        let host_image = Arc::new(Self {
            digest,
            head,
            regions,
            aliases: Mutex::new(Some(aliases)),
            children: Mutex::default(),
            source,
            past_faults: AtomicU64::new(0),
            failed: OnceLock::new(),
            progress: Default::default(),
        });
        let cpu = ImageCpu::new(host_image.head.cpu.clone(), host_image.head.cpuid.clone(), kept);
        let image = Image::arriving(&host_image, cpu, state, class, ram);
        Ok((host_image, Arc::new(image)))
    }

    /// Returns the image's content digest, which identifies the image on all nodes.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// The image's head: its state, its regions, and the digests of its hash pages.
    #[must_use]
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// Returns the region index, page index and expected digest of each hash page that has not been fetched yet.
    pub fn missing_hash_pages(&self) -> impl Iterator<Item = (usize, usize, Digest)> {
        self.regions.iter().enumerate().flat_map(move |(region, of)| {
            let missing = of.hash_pages.iter().enumerate().filter(|(_, page)| page.get().is_none());
            missing.map(move |(page, _)| (region, page, self.head.regions[region].hash_pages[page]))
        })
    }

    /// Verifies a hash page and stores it.
    ///
    /// # Errors
    /// If the page does not match the digest in the head.
    ///
    /// # Panics
    /// If the head names no such page.
    pub fn add_hash_page(&self, region: usize, page: usize, bytes: &[u8]) -> Result<(), HashPageError> {
        let head = &self.head.regions[region];
        let first = u32::try_from(page).expect("at most 512") * HASH_PAGE_DIGESTS;
        let count = (head.map.extent_count() - first).min(HASH_PAGE_DIGESTS);
        let digests = decode_hash_page(bytes, count, head.hash_pages[page])?;
        self.regions[region].hash_pages[page].get_or_init(|| digests.into());
        Ok(())
    }

    /// The digest that an extent must have, if its hash page has arrived.
    #[must_use]
    pub fn digest_of(&self, region: usize, extent: ExtentIndex) -> Option<Digest> {
        let page = self.regions.get(region)?.hash_pages.get((extent.0 / HASH_PAGE_DIGESTS) as usize)?;
        page.get()?.get((extent.0 % HASH_PAGE_DIGESTS) as usize).copied()
    }

    /// Returns the ranges of a region's extents that hold data. All must be resident before the host image can settle.
    pub fn data_extents(&self, region: usize) -> impl Iterator<Item = Range<u32>> {
        self.head.regions[region].map.data_runs().map(Run::extents)
    }

    /// Whether an extent is fully resident.
    #[must_use]
    pub fn has(&self, region: usize, extent: ExtentIndex) -> bool {
        self.regions[region].presence.has(extent)
    }

    /// Resident bytes, counting only fully resident extents.
    #[must_use]
    pub fn resident_bytes(&self) -> u64 {
        self.regions.iter().map(|region| u64::from(region.presence.whole_count())).sum::<u64>() * EXTENT_SIZE
    }

    /// How much of the image is resident, and the number of its children and their page faults.
    #[must_use]
    pub fn resident(&self) -> Resident {
        let children = self.children();
        Resident {
            data_bytes: self.data_bytes(),
            resident_bytes: self.resident_bytes(),
            is_settled: self.is_settled(),
            faults: self.past_faults.load(Ordering::Relaxed) + children.iter().map(|child| child.faults()).sum::<u64>(),
            children: children.len(),
        }
    }

    /// Size of the image's data in bytes, resident or not, excluding runs of all-zero extents.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        let extents: u64 = self.head.regions.iter().map(|region| u64::from(region.map.data_extent_count())).sum();
        extents * EXTENT_SIZE
    }

    /// Whether the host image is fully resident and has become an ordinary image.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.regions.iter().all(|region| region.presence.is_settled())
    }

    /// Returns the reason if the host image has failed and can serve no more pages.
    #[must_use]
    pub fn failed(&self) -> Option<&Ended> {
        self.failed.get()
    }

    /// Returns the children that currently run on this host image.
    #[must_use]
    pub fn children(&self) -> Vec<Arc<Watched>> {
        self.lock_children().clone()
    }

    /// Verifies an extent and makes it visible to all children. The caller must still wake the waiting children. Publishing an
    /// extent twice has no effect.
    ///
    /// # Errors
    /// If the extent is out of range, fails verification or cannot be placed. Pages placed before the error are valid.
    pub fn publish(&self, region: usize, extent: ExtentIndex, bytes: &[u8]) -> Result<Published, PublishError> {
        let began = Instant::now();
        let of = self.regions.get(region).filter(|of| (extent.0 as usize) < of.extent_count());
        let of = of.ok_or(PublishError::Outside { region, extent })?;
        let expected = self.digest_of(region, extent).ok_or(PublishError::NoDigest { region, extent })?;
        if bytes.len() != EXTENT_LEN {
            return Err(PublishError::Wrong { region, extent, expected, actual: Digest::of(bytes) });
        }
        let actual = digest_of_extent(bytes, expected);
        if actual != expected && Guard::Verification.stands() {
            return Err(PublishError::Wrong { region, extent, expected, actual });
        }
        let verify = began.elapsed();
        self.place(region, of, extent, bytes)?;
        Ok(Published { verify, place: began.elapsed() - verify })
    }

    /// Makes an all-zero extent visible to children, after checking that its expected digest is that of zeros.
    ///
    /// # Errors
    /// As [`HostImage::publish`].
    pub fn publish_zeros(&self, region: usize, extent: ExtentIndex) -> Result<Published, PublishError> {
        static ZEROS: [u8; EXTENT_LEN] = [0; EXTENT_LEN];
        if !Guard::MissingPages.stands() {
            self.place(region, &self.regions[region], extent, &ZEROS)?;
            return Ok(Published { verify: Duration::ZERO, place: Duration::ZERO });
        }
        self.publish(region, extent, &ZEROS)
    }

    fn place(&self, number: usize, region: &Region, extent: ExtentIndex, bytes: &[u8]) -> Result<(), PublishError> {
        let aliases = self.lock_aliases();
        if let Some(ended) = self.failed.get() {
            return Err(PublishError::Poisoned(ended.detail.clone()));
        }
        // The writable mappings are gone once the image is fully resident, so there is nothing to copy.
        let Some(alias) = aliases.as_ref().map(|aliases| &aliases[number]) else { return Ok(()) };
        let page_len = usize::try_from(PAGE_SIZE).expect("64-bit host");
        let mut page = 0;
        loop {
            // Find the next range of pages that have not been copied into the memfd yet.
            let there = region.presence.pages(extent);
            let is_there = |page: usize| there >> page & 1 == 1;
            page = (page..pages_len()).find(|page| !is_there(*page)).unwrap_or(pages_len());
            let end = (page..pages_len()).find(|page| is_there(*page)).unwrap_or(pages_len());
            if page == end {
                break;
            }
            let stretch = &bytes[page * page_len..end * page_len];
            let (placed, stop) = alias.place(extent.byte_offset() + (page * page_len) as u64, stretch);
            let placed = placed / page_len;
            region.presence.add(extent, mask(page, placed));
            page += placed;
            match stop {
                None => {}
                Some(Stop::NoMemory) => return Err(PublishError::NoMemory { region: number, extent }),
                Some(Stop::Error(errno)) => return Err(PublishError::Place(errno)),
                Some(Stop::Exists) => {
                    if !Guard::PresenceOnExists.stands() {
                        region.presence.add(extent, mask(page, 1));
                        continue;
                    }
                    let right = &bytes[page * page_len..(page + 1) * page_len];
                    let what = describe_page(region.layer.memfd(), extent.byte_offset() + (page * page_len) as u64, right);
                    let detail =
                        format!("page {page} of extent {extent} of region {number} existed before it was placed: {what}");
                    drop(aliases);
                    self.poison(detail.clone());
                    return Err(PublishError::Poisoned(detail));
                }
            }
        }
        drop(aliases);
        self.notify_waiters();
        Ok(())
    }

    /// Reads an extent into `buffer`. Returns `false` if the extent is not fully resident.
    ///
    /// # Errors
    /// If the memfd cannot be read.
    pub fn read(&self, region: usize, extent: ExtentIndex, buffer: &mut [u8; EXTENT_LEN]) -> io::Result<bool> {
        self.regions[region].layer.read_extent(extent, buffer)
    }

    /// Requests an extent, and waits until it is fully resident or the deadline has passed.
    ///
    /// # Errors
    /// If the deadline passes or the host image fails.
    pub fn wait_for(&self, region: usize, extent: ExtentIndex, deadline: Instant) -> Result<(), AwaitError> {
        let began = Instant::now();
        let mut asked = None;
        let mut guard = self.progress.0.lock();
        while !self.has(region, extent) {
            if let Some(ended) = self.failed.get() {
                return Err(AwaitError::Failed(ended.clone()));
            }
            let now = Instant::now();
            let left = deadline.saturating_duration_since(now);
            if left.is_zero() {
                return Err(AwaitError::TimedOut { region, extent, timeout: began.elapsed() });
            }
            // The pager drops a request after a while, so repeat it.
            if asked.is_none_or(|asked| now - asked >= REQUEST_RETRY_INTERVAL) {
                asked = Some(now);
                self.source.want(region, extent.0..extent.0 + 1);
            }
            let timeout = left.min(REQUEST_RETRY_INTERVAL);
            self.progress.1.wait_for(&mut guard, timeout);
        }
        Ok(())
    }

    /// Marks the host image as failed: it serves no more pages, and its children are killed with this reason.
    pub fn fail(&self, ended: Ended) {
        let ended = self.failed.get_or_init(|| ended).clone();
        for child in self.children() {
            child.end(ended.clone());
        }
        self.notify_waiters();
    }

    fn poison(&self, detail: String) {
        self.fail(Ended { reason: Reason::ImagePoisoned, detail });
    }

    /// Registers a new child, so that the pager serves its page faults.
    pub(crate) fn adopt(&self, child: &Arc<Watched>) {
        self.lock_children().push(Arc::clone(child));
        match self.failed.get() {
            Some(ended) => child.end(ended.clone()),
            None => self.source.watch(Arc::clone(child)),
        }
        if self.is_settled() {
            child.release_userfaultfd();
        }
    }

    /// Removes a child. Either its process has exited, or its memory is permanently resident and none of its threads waits for
    /// a page.
    pub(crate) fn release(&self, child: &Arc<Watched>) {
        if Guard::FailFaultsOnExit.stands()
            && !self.is_settled()
            && let Err(error) = child.refuse_absent()
        {
            self.poison(format!("an exited child may have left a zero page in the image: {error}"));
        }
        self.lock_children().retain(|other| !Arc::ptr_eq(other, child));
        self.past_faults.fetch_add(child.faults(), Ordering::Relaxed);
        self.source.forget(child);
    }

    fn notify_waiters(&self) {
        let _guard = self.progress.0.lock();
        self.progress.1.notify_all();
    }

    fn lock_children(&self) -> MutexGuard<'_, Vec<Arc<Watched>>> {
        self.children.lock()
    }

    fn lock_aliases(&self) -> MutexGuard<'_, Option<Vec<Alias>>> {
        self.aliases.lock()
    }
}

impl Region {
    fn extent_count(&self) -> usize {
        usize::try_from(self.bytes / EXTENT_SIZE).expect("64-bit host")
    }
}

impl std::fmt::Debug for HostImage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HostImage").field("digest", &self.digest).field("resident", &self.resident()).finish_non_exhaustive()
    }
}

fn pages_len() -> usize {
    usize::try_from(EXTENT_PAGES).expect("64-bit host")
}

/// Returns a bit mask of `count` pages starting at `first`.
fn mask(first: usize, count: usize) -> u16 {
    let bits = (1u32 << count) - 1;
    u16::try_from(bits << first).expect("at most 16 pages")
}

/// Returns the digest of an extent. If `expected` is [`Digest::ZERO_CONTENT`] and all bytes are zero, returns that constant.
fn digest_of_extent(bytes: &[u8], expected: Digest) -> Digest {
    if expected == Digest::ZERO_CONTENT && crate::image::save::is_zero(bytes) {
        Digest::ZERO_CONTENT
    } else {
        Digest::of(bytes)
    }
}

fn describe_page(memfd: &File, at: u64, right: &[u8]) -> &'static str {
    let mut page = vec![0; right.len()];
    match memfd.read_exact_at(&mut page, at) {
        Err(_) => "the page cannot be read",
        Ok(()) if page == right => "the page has the expected content, but its origin is unknown",
        Ok(()) if crate::image::save::is_zero(&page) => "the page is unexpectedly all zeros",
        Ok(()) => "the page has unexpected content",
    }
}
