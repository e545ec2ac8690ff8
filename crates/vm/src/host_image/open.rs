//! Creates host images.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;
use store::{Hold, StoredImage};
use types::{Digest, HashPage, Head, LayerIndex, RegionHead};

use super::disk::RemoteDisk;
use super::{Backing, HostImage, OpenError, PageSource, Pages, Presence, Region};
use crate::disk::{Base, Disk};
use crate::host::Host;
use crate::image::checked::check_head;
use crate::image::manifest::{pages_of, ranges};
use crate::image::{Image, ImageRegion, Layer, LoadError};
use crate::memfd;
use crate::sys::uffd::Alias;

type Opened = (Arc<HostImage>, Arc<Image>);

/// What this host already has of an image that it fetches.
#[derive(Debug, Default)]
pub struct Local<'a> {
    /// A hold on the tenant's part of the store, which keeps the extents of the disk.
    pub hold: Option<Hold>,
    /// A fully resident ancestor, or an earlier branch of the same machine. If `pages` has all hash pages of the RAM,
    /// children map its memory where that is equal.
    pub base: Option<&'a Image>,
    /// Hash pages by their digests.
    pub pages: HashMap<Digest, Arc<HashPage>>,
}

/// Returns the first of the `candidates` from which the fewest extents of an image's RAM differ. `pages` has its hash pages.
#[must_use]
pub fn closest(candidates: Vec<Arc<Image>>, head: &Head, pages: &HashMap<Digest, Arc<HashPage>>) -> Option<Arc<Image>> {
    let distance = |image: &Arc<Image>| {
        let (manifest, mut count) = (image.made_manifest()?, 0);
        for (number, region) in head.regions.iter().enumerate().take(manifest.head().regions.len()) {
            let pairs = manifest.pages(number).iter().zip(&region.hash_pages).filter(|(old, new)| old.digest() != **new);
            for (old, new) in pairs.filter(|_| !region.is_disk()).filter_map(|(old, new)| Some((old, pages.get(new)?))) {
                count += old.extents().iter().zip(new.extents()).filter(|(old, new)| old != new).count();
            }
        }
        Some(count)
    };
    candidates.into_iter().min_by_key(|image| distance(image).unwrap_or(usize::MAX))
}

impl HostImage {
    /// Like [`HostImage::open_remote`] without a store, for images without a disk.
    ///
    /// # Errors
    /// As [`HostImage::open_remote`].
    pub fn open(host: &Host, digest: Digest, head: Head, source: Arc<dyn PageSource>) -> Result<Opened, OpenError> {
        Self::open_remote(host, (digest, head), Local::default(), source)
    }

    /// Creates a host image from its head alone, and an image backed by it that can be forked immediately.
    ///
    /// # Errors
    /// If userfaultfd is unavailable, the image is incompatible with this host or a system call fails. Nothing is left behind.
    pub fn open_remote(
        host: &Host,
        (digest, head): (Digest, Head),
        Local { hold, base, pages }: Local<'_>,
        source: Arc<dyn PageSource>,
    ) -> Result<Opened, OpenError> {
        let pages: Vec<Pages> = head.regions.iter().map(|region| known_pages(region, &pages)).collect();
        if let Some(hold) = &hold {
            let of_disk = head.regions.iter().zip(&pages).filter(|(region, _)| region.is_disk());
            of_disk.flat_map(|(_, pages)| pages.iter().filter_map(OnceLock::get)).for_each(|page| drop(hold.claim_page(page)));
        }
        Self::create(host, (digest, head, pages), Backing::Remote(hold), base, source)
    }

    /// Opens a stored image without reading its RAM. Where its RAM equals that of `ancestor`, which must be fully resident,
    /// children map the ancestor's memory.
    ///
    /// # Errors
    /// As [`HostImage::open_remote`], and if the hash pages of the RAM cannot be read.
    pub fn open_stored(
        host: &Host,
        stored: &Arc<StoredImage>,
        ancestor: Option<&Image>,
        source: Arc<dyn PageSource>,
    ) -> Result<Opened, OpenError> {
        let head = stored.head().clone();
        let read_pages = |(number, region): (usize, &RegionHead)| {
            let count = if region.is_disk() { 0 } else { region.hash_pages.len() };
            (0..count).map(|page| stored.page(number, page).cloned().map(OnceLock::from)).collect()
        };
        let pages = head.regions.iter().enumerate().map(read_pages).collect::<Result<_, _>>().map_err(LoadError::Store)?;
        Self::create(host, (stored.digest(), head, pages), Backing::Stored(Arc::clone(stored)), ancestor, source)
    }

    fn create(
        host: &Host,
        (digest, head, pages): (Digest, Head, Vec<Pages>),
        backing: Backing,
        shared: Option<&Image>,
        source: Arc<dyn PageSource>,
    ) -> Result<Opened, OpenError> {
        let factory = host.faults().ok_or(OpenError::NoDevice)?;
        let checked = check_head(host, &head)?;
        let shared = shared.filter(|image| image.unsettled().is_none() && image.class().memory() == checked.class.memory());
        let step = |step| move |source| OpenError::Step { step, source };
        let (mut regions, mut aliases, mut ram) = (Vec::new(), Vec::new(), Vec::new());
        for (number, region) in head.regions.iter().enumerate().filter(|(_, region)| !region.is_disk()) {
            let file = memfd::create("farfork-host-image", region.size_bytes()).map_err(step("memfd_create"))?;
            aliases.push(Alias::of(&file, region.size_bytes(), factory).map_err(step("mapping the host image"))?);
            let presence = Arc::new(Presence::none(region.map.extent_count()));
            let layer = Arc::new(Layer::arriving(file, Arc::clone(&presence), Arc::clone(&pages[number])));
            let extents = match shared.and_then(|image| own_extents(image, &head, number, &pages[number])) {
                Some((base, changed)) => {
                    // An unchanged extent between two changed ones would be held twice. Leave room for the runs of branches.
                    let exact = base.map().overlay_exactly(&changed, base.next_layer());
                    let exact = exact.filter(|overlay| overlay.map.runs().len() <= types::extents::MAX_RUNS / 2);
                    let overlay = exact.unwrap_or_else(|| base.map().overlay(&changed, base.next_layer()));
                    ram.push(base.with_layer(&overlay.map, Arc::clone(&layer)));
                    overlay.copied
                }
                None => {
                    ram.push(ImageRegion::new(region.kind, region.map.clone(), vec![Arc::clone(&layer)]));
                    region.map.data_runs().map(types::Run::extents).collect()
                }
            };
            regions.push(Region { layer, presence, extents });
        }
        let host_image = Arc::new(Self {
            digest,
            head,
            regions,
            pages,
            backing,
            aliases: Mutex::new(Some(aliases)),
            children: Mutex::default(),
            source,
            past_faults: AtomicU64::new(0),
            failed: OnceLock::new(),
            opened_at: Instant::now(),
            settled_after: OnceLock::new(),
            progress: Default::default(),
        });
        let base: Arc<dyn Base> = match host_image.stored() {
            Some(stored) => Arc::clone(stored) as _,
            None => Arc::new(RemoteDisk(Arc::downgrade(&host_image))),
        };
        let disk = crate::image::checked::disk_size(&host_image.head).map(|size| Disk::new(size, base));
        let image = Image::opened((digest, &host_image.head), checked, ram, Some(Arc::clone(&host_image))).with_disk(disk);
        Ok((host_image, Arc::new(image.with_base(shared))))
    }
}

/// Returns a region's hash pages, of which those are set that are in `known` or list nothing but zeros.
fn known_pages(region: &RegionHead, known: &HashMap<Digest, Arc<HashPage>>) -> Pages {
    let slot = |(number, digest): (usize, &Digest)| {
        let len = region.page_len(number);
        let page = known.get(digest).cloned().unwrap_or_else(|| HashPage::zeros(len));
        if page.digest() == *digest && page.extents().len() == len as usize { OnceLock::from(page) } else { OnceLock::new() }
    };
    region.hash_pages.iter().enumerate().map(slot).collect()
}

/// Returns a region of `shared`, and the extents that the same region of `head` needs beside it; `None` if it cannot share any.
fn own_extents<'a>(shared: &'a Image, head: &Head, number: usize, pages: &Pages) -> Option<(&'a ImageRegion, Vec<Range<u32>>)> {
    let base = &shared.regions()[number];
    let mut own = changed_extents(base, pages)?;
    if shared.digest().is_none_or(|digest| !head.parents.contains(&digest)) {
        // Otherwise a series of branches would keep a layer of each, for the few extents that have not changed since. The bottom
        // layer of an ancestor stays in memory anyway.
        own.extend(base.extents_in_sparse_layers(&own, LayerIndex((!shared.ancestor_ids().is_empty()).into())));
        if 2 * own.len() > head.regions[number].map.data_extent_count() as usize {
            return None;
        }
    }
    Some((base, ranges(own.into_iter())))
}

/// Returns the extents whose digests in `pages` differ from those in `base`, or `None` if a digest is unknown.
fn changed_extents(base: &ImageRegion, pages: &Pages) -> Option<BTreeSet<u32>> {
    let (before, mut changed) = (pages_of(base).ok()?, BTreeSet::new());
    for (number, (before, page)) in before.iter().zip(pages.iter()).enumerate() {
        let pairs = (HashPage::first_extent(number).0..).zip(before.extents().iter().zip(page.get()?.extents()));
        changed.extend(pairs.filter(|(_, (old, new))| old != new).map(|(extent, _)| extent));
    }
    Some(changed)
}
