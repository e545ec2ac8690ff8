//! Creates host images.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;
use store::{Hold, StoredImage};
use types::{Digest, EXTENT_SIZE, HashPage, Head, LayerIndex, RegionHead};

use super::difference::Difference;
use super::disk::RemoteDisk;
use super::pending::Pending;
use super::{Backing, HostImage, OpenError, PageSource, Pages, Patched, Presence, Region};
use crate::disk::{Base, Disk};
use crate::host::Host;
use crate::image::checked::check_head;
use crate::image::{Image, ImageRegion, Layer, LoadError, Nonce};
use crate::memfd;
use crate::sys::uffd::Alias;

/// An image copies the rest of an ancestor's sparse layers only if that is at most this multiple of its changes.
const SPARSE_PER_CHANGED_MAX: usize = 2;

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
    /// All RAM of the image, if its changes from `base` have been fetched already.
    pub patched: Option<Patched>,
    /// Set if the head is provisional.
    pub nonce: Option<Nonce>,
}

/// The memory that a new host image shares with resident ones.
struct Sharing<'a> {
    base: Option<&'a Image>,
    /// Hash pages by their digests.
    pages: &'a HashMap<Digest, Arc<HashPage>>,
    patched: Option<Patched>,
}

/// Returns the first of the `candidates` beside which an image's RAM takes the least memory. `pages` has its hash pages.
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
    let distances: Vec<Option<usize>> = candidates.iter().map(distance).collect();

    // An earlier branch that arrived before any ancestor was resident has its own copy of that memory, which it would pass on.
    let ram_extents = usize::try_from(head.ram_data_bytes() / EXTENT_SIZE).expect("64-bit host");
    let of_ancestor = candidates.iter().zip(&distances).find(|(image, _)| is_ancestor(image, head));
    let duplicated = of_ancestor.and_then(|(_, distance)| *distance).map_or(0, |distance| ram_extents.saturating_sub(distance));

    let cost = |(image, distance): &(Arc<Image>, Option<usize>)| {
        let shares_ancestor = is_ancestor(image, head) || image.shared_ancestor().is_some();
        distance.map_or(usize::MAX, |distance| if shares_ancestor { distance } else { distance + duplicated })
    };
    candidates.into_iter().zip(distances).min_by_key(cost).map(|(image, _)| image)
}

fn is_ancestor(image: &Image, head: &Head) -> bool {
    image.digest().is_some_and(|digest| head.parents.contains(&digest))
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
        Local { hold, base, pages: known, patched, nonce }: Local<'_>,
        source: Arc<dyn PageSource>,
    ) -> Result<Opened, OpenError> {
        let pages: Vec<Pages> = head.regions.iter().map(|region| known_pages(region, &known)).collect();
        if let Some(hold) = &hold {
            let of_disk = head.regions.iter().zip(&pages).filter(|(region, _)| region.is_disk());
            of_disk.flat_map(|(_, pages)| pages.iter().filter_map(OnceLock::get)).for_each(|page| drop(hold.claim_page(page)));
        }

        let ram_count = head.regions.iter().take_while(|region| !region.is_disk()).count();
        let pending = nonce.map(|nonce| Pending::new(nonce.marker(), &pages[..ram_count]));
        let sharing = Sharing { base, pages: &known, patched };
        Self::create(host, (digest, head, pages), pending, Backing::Remote(hold), sharing, source)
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
        let pages: Vec<Pages> =
            head.regions.iter().enumerate().map(read_pages).collect::<Result<_, _>>().map_err(LoadError::Store)?;

        let all = pages.iter().flat_map(|pages| pages.iter().filter_map(OnceLock::get));
        let known = all.map(|page| (page.digest(), Arc::clone(page))).collect();
        let sharing = Sharing { base: ancestor, pages: &known, patched: None };
        Self::create(host, (stored.digest(), head, pages), None, Backing::Stored(Arc::clone(stored)), sharing, source)
    }

    fn create(
        host: &Host,
        (digest, head, pages): (Digest, Head, Vec<Pages>),
        pending: Option<Pending>,
        backing: Backing,
        sharing: Sharing<'_>,
        source: Arc<dyn PageSource>,
    ) -> Result<Opened, OpenError> {
        let factory = host.faults().ok_or(OpenError::NoDevice)?;
        let checked = check_head(host, &head)?;
        let shared =
            sharing.base.filter(|image| image.unsettled().is_none() && image.class().memory() == checked.class.memory());
        let differences = match sharing.patched {
            Some(Patched(regions)) => {
                regions.into_iter().map(|base| Some((Difference { base, changed: BTreeMap::new() }, BTreeSet::new()))).collect()
            }
            None => shared.and_then(|base| own_extents(base, &head, sharing.pages)).unwrap_or_default(),
        };
        let mut differences = differences.into_iter();

        let step = |step| move |source| OpenError::Step { step, source };
        let (mut regions, mut aliases, mut ram) = (Vec::new(), Vec::new(), Vec::new());
        for (number, region) in head.regions.iter().enumerate().filter(|(_, region)| !region.is_disk()) {
            let file = memfd::create("farfork-host-image", region.size_bytes()).map_err(step("memfd_create"))?;
            aliases.push(Alias::of(&file, region.size_bytes(), factory).map_err(step("mapping the host image"))?);
            let presence = Arc::new(Presence::none(region.map.extent_count()));
            let digests = pending.as_ref().map_or(&pages[number], |pending| &pending.pages[number]);
            let layer = Arc::new(Layer::arriving(file, Arc::clone(&presence), Arc::clone(digests)));
            let extents = match differences.next().flatten() {
                Some((difference, own)) => {
                    let overlay = difference.overlay(own.into_iter());
                    ram.push(difference.base.with_layer(&overlay.map, Arc::clone(&layer)));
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
            image_digest: Arc::new(if pending.is_some() { OnceLock::new() } else { OnceLock::from(digest) }),
            head,
            regions,
            pages,
            pending,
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

/// A region's difference from a base, and the extents that it needs beside the base's memory.
type SharedRegion = (Difference, BTreeSet<u32>);

/// Compares each region with `base`. An entry is `None` if sharing is not worthwhile.
fn own_extents(base: &Image, head: &Head, pages: &HashMap<Digest, Arc<HashPage>>) -> Option<Vec<Option<SharedRegion>>> {
    let is_ancestor = is_ancestor(base, head);
    let of_region = |(difference, region): (Difference, &RegionHead)| {
        let mut own: BTreeSet<u32> = difference.changed.keys().copied().collect();

        // The bottom layer of an ancestor stays in memory anyway.
        let has_ancestor = is_ancestor || base.shared_ancestor().is_some();
        let sparse = difference.base.extents_in_sparse_layers(&own, LayerIndex(has_ancestor.into()));

        // A machine would keep a layer of each earlier image, for the few extents that have not changed since. Many machines may
        // share an ancestor, so what each copies from it is limited.
        if !is_ancestor || sparse.len() <= SPARSE_PER_CHANGED_MAX * own.len() {
            own.extend(sparse);
        }
        if !has_ancestor && 2 * own.len() > region.map.data_extent_count() as usize {
            return None;
        }
        Some((difference, own))
    };
    Some(Difference::of_regions(base, head, pages)?.into_iter().zip(&head.regions).map(of_region).collect())
}
