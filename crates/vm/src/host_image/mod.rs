//! Host images: images whose memory is read on demand, from the store or from other hosts (post-copy), while their children run
//! already. Memory that has not arrived is called absent; a host image that is fully resident, and checked, has *settled*.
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
//! - Every page in the memfd was verified before it was placed: against the image's digest or, if its extent was pending, against
//!   a digest from the node that froze the image. A page that the pager did not place is of unknown origin: the host image is
//!   **poisoned**, and its children are killed with `IMAGE_POISONED`.
//! - The memfd is mapped only by children, which register the mapping with their userfaultfd before they touch it, and by the
//!   pager's alias, which is registered too. Other readers use `pread`, which creates no page, and check the presence before
//!   and after.
//! - A settled host image is an ordinary image: fully resident, checked for pages that the pager did not place, and sealed.
//!
//! The disk never enters a memfd. Disk extents that arrive from other hosts are put into the store.

mod delta;
mod difference;
mod disk;
mod error;
mod evict;
mod open;
mod pending;
mod presence;
mod publish;
mod settle;
mod watched;

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use store::{Hold, StoredImage};
pub use types::EXTENT_LEN;
use types::manifest::HashPageError;
use types::{Digest, EXTENT_SIZE, ExtentIndex, Guard, HashPage, Head, Reason};

use crate::ended::Ended;
use crate::image::{DigestCell, Layer};
use crate::sys::uffd::Alias;
pub use delta::{Delta, Patched};
pub use error::{AwaitError, LoadExtentError, OpenError, PublishError, SettleError};
pub use open::{Local, closest};
use pending::Pending;
pub(crate) use presence::Presence;
pub(crate) use watched::Keeper;
pub use watched::Watched;

/// Interval at which an extent is requested again while a thread waits for it.
const REQUEST_RETRY_INTERVAL: Duration = Duration::from_millis(500);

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
#[derive(derive_more::Debug)]
#[debug("HostImage({digest:?}, resident: {:?})", self.resident())]
pub struct HostImage {
    /// The digest of `head`.
    digest: Digest,
    /// The digest of the ordinary manifest. It differs from `digest` if the head is provisional.
    image_digest: DigestCell,
    head: Head,
    /// The regions of RAM.
    regions: Vec<Region>,
    /// The hash pages of each region of the head. Those of a stored image's disk are left to the store.
    pages: Vec<Pages>,
    /// Set if the head is provisional.
    pending: Option<Pending>,
    backing: Backing,
    /// The pager's writable mappings of the memfds. The lock is held while pages are copied in or evicted. `None` once the
    /// image is fully resident.
    aliases: Mutex<Option<Vec<Alias>>>,
    children: Mutex<Vec<Arc<Watched>>>,
    source: Arc<dyn PageSource>,
    /// Total number of page faults taken by children that have since been released.
    past_faults: AtomicU64,
    failed: OnceLock<Ended>,
    opened_at: Instant,
    settled_after: OnceLock<Duration>,
    /// Notified when an extent was published, or the host image has settled or failed.
    progress: (Mutex<()>, Condvar),
}

/// The hash pages of a region. An entry is unset until that page has been fetched.
pub(crate) type Pages = Arc<[OnceLock<Arc<HashPage>>]>;

/// Where a host image comes from.
enum Backing {
    /// Other hosts. The hold is on the tenant's part of the local store, if there is a store.
    Remote(Option<Hold>),
    Stored(Arc<StoredImage>),
}

struct Region {
    layer: Arc<Layer>,
    presence: Arc<Presence>,
    /// The extents that children read from `layer`. The others are zeros, or in the layers of an ancestor.
    extents: Vec<Range<u32>>,
}

/// How much of a host image is resident on this host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Resident {
    /// Bytes of RAM that the host image takes when it is fully resident.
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
    /// Returns the digest by which the image was opened, which may be a provisional one.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }

    pub(crate) fn image_digest(&self) -> DigestCell {
        Arc::clone(&self.image_digest)
    }

    /// The image's head: its state, its regions, and the digests of its hash pages.
    #[must_use]
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// Returns the region index, page index and expected digest of each hash page that has not been fetched yet.
    pub fn missing_hash_pages(&self) -> impl Iterator<Item = (usize, usize, Digest)> {
        self.pages.iter().enumerate().flat_map(move |(region, pages)| {
            let missing = pages.iter().enumerate().filter(|(_, page)| page.get().is_none());
            missing.map(move |(page, _)| (region, page, self.head.regions[region].hash_pages[page]))
        })
    }

    /// Returns the stored image, if this host image is read from the store.
    #[must_use]
    pub fn stored(&self) -> Option<&Arc<StoredImage>> {
        match &self.backing {
            Backing::Stored(stored) => Some(stored),
            Backing::Remote(_) => None,
        }
    }

    /// Returns the hold on the local store, if this host image is fetched from other hosts.
    #[must_use]
    pub fn hold(&self) -> Option<&Hold> {
        match &self.backing {
            Backing::Remote(hold) => hold.as_ref(),
            Backing::Stored(_) => None,
        }
    }

    /// Whether a region of the head is the disk.
    #[must_use]
    pub fn is_disk(&self, region: usize) -> bool {
        self.head.regions.get(region).is_some_and(types::RegionHead::is_disk)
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
        let decoded = HashPage::decode(bytes, head.page_len(page), head.hash_pages[page])?;
        if let Some(hold) = self.hold().filter(|_| head.is_disk()) {
            hold.claim_page(&decoded);
        }
        let listed = self.pages[region][page].get_or_init(|| decoded);
        if let Some(pending) = &self.pending {
            pending.complete_page(region, page, listed);
        }
        // The store may already have a disk extent that a reader waits for.
        self.notify_waiters();
        Ok(())
    }

    /// The digest that an extent must have, if its hash page has arrived and it is not pending.
    #[must_use]
    pub fn digest_of(&self, region: usize, extent: ExtentIndex) -> Option<Digest> {
        let listed = self.listed_entry(region, extent)?;
        match &self.pending {
            Some(pending) => pending.digest_of(region, extent, listed),
            None => Some(listed),
        }
    }

    /// Returns an extent's entry in the head's hash pages, which may be a marker.
    fn listed_entry(&self, region: usize, extent: ExtentIndex) -> Option<Digest> {
        let (page, position) = HashPage::position(extent);
        self.pages.get(region)?.get(page)?.get()?.extents().get(position).copied()
    }

    /// Returns the ranges of a region's extents that must be present before the host image can settle.
    #[must_use]
    pub fn data_extents(&self, region: usize) -> std::vec::IntoIter<Range<u32>> {
        match (self.regions.get(region), &self.backing) {
            (Some(ram), _) => ram.extents.clone(),
            (None, Backing::Remote(_)) => self.head.regions[region].map.data_runs().map(types::Run::extents).collect(),
            (None, Backing::Stored(_)) => Vec::new(),
        }
        .into_iter()
    }

    /// Whether an extent of RAM is fully resident, or an extent of the disk can be read without another host.
    #[must_use]
    pub fn has(&self, region: usize, extent: ExtentIndex) -> bool {
        self.regions.get(region).map_or_else(|| self.has_disk_extent(extent), |ram| ram.presence.has(extent))
    }

    /// Resident bytes of RAM, counting only fully resident extents.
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

    /// Bytes of RAM that the host image takes when it is fully resident.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        self.regions.iter().flat_map(|region| &region.extents).map(|extents| extents.len() as u64).sum::<u64>() * EXTENT_SIZE
    }

    /// Whether the host image is fully resident and has become an ordinary image.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.regions.iter().all(|region| region.presence.is_settled())
    }

    /// Returns the time from opening the host image until it settled.
    #[must_use]
    pub fn settled_after(&self) -> Option<Duration> {
        self.settled_after.get().copied()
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
