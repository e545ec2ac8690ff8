//! Sample images with known content, a fake origin, and helpers that inspect a store's files.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use store::{Limits, Origin, Store, StoreError, StoredImage, Wanted, record};
use tempfile::TempDir;
use types::{
    CpuProfile, Digest, EXTENT_LEN, ExtentIndex, ExtentMap, FullName, GuestAddress, HashPage, Head, LayerIndex, Manifest,
    RegionHead, RegionKind, Tenant,
};

/// Extents with this content number or a higher one are incompressible. The others compress to about 1.3 KiB.
pub(crate) const LARGE: u32 = 1_000_000;

/// Returns a test's iteration count: `quick` under `make test`, `full` under `make soak`.
pub(crate) fn count(quick: u64, full: u64) -> u64 {
    if std::env::var("FARFORK_COUNT").is_ok_and(|count| count == "full") { full } else { quick }
}

/// Returns the test's random seed, and prints it so that a failure can be reproduced.
pub(crate) fn seed() -> u64 {
    let seed =
        std::env::var("FARFORK_SEED").map_or_else(|_| u64::from(fastrand::u32(..)), |seed| seed.parse().expect("a number"));
    println!("FARFORK_SEED={seed}");
    seed
}

/// Creates a temporary directory, in memory if possible, since these tests sync thousands of times.
pub(crate) fn directory() -> TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

pub(crate) fn open(directory: impl AsRef<Path>) -> Arc<Store> {
    Store::open(directory.as_ref(), Limits::default()).unwrap()
}

pub(crate) fn open_with_limit(directory: impl AsRef<Path>, size_bytes: u64) -> Arc<Store> {
    Store::open(directory.as_ref(), Limits { size_bytes: Some(size_bytes), reserve_bytes: 0 }).unwrap()
}

pub(crate) fn name(text: &str) -> FullName {
    FullName::parse(text).unwrap()
}

pub(crate) fn tenant() -> Tenant {
    Tenant::default_tenant()
}

/// Returns the extent that has this content number.
pub(crate) fn extent(content: u32) -> Vec<u8> {
    let mut bytes = vec![0xA5; EXTENT_LEN];
    fastrand::Rng::with_seed(content.into()).fill(&mut bytes[..if content < LARGE { 1024 } else { EXTENT_LEN }]);
    bytes
}

pub(crate) fn digest(content: u32) -> Digest {
    Digest::of(&extent(content))
}

/// An image with known content.
#[derive(Clone)]
pub(crate) struct Sample {
    pub(crate) manifest: Manifest,
    pub(crate) digest: Digest,
    /// The head, and the hash pages and extents that are not all zeros.
    pub(crate) blobs: HashMap<Digest, Vec<u8>>,
}

impl Sample {
    /// Creates an image without a disk from the content numbers of its extents. Number 0 is an extent of zeros.
    pub(crate) fn new(ram: impl IntoIterator<Item = u32>) -> Self {
        Self::with_disk(ram, 0, &[])
    }

    /// Creates an image whose disk has `disk_extents` extents. `disk` lists positions and content numbers, in ascending order.
    pub(crate) fn with_disk(ram: impl IntoIterator<Item = u32>, disk_extents: u32, disk: &[(u32, u32)]) -> Self {
        let content = |data: &[(u32, u32)]| -> Vec<(u32, Vec<u8>)> {
            data.iter().filter(|(_, content)| *content != 0).map(|(at, content)| (*at, extent(*content))).collect()
        };
        let ram: Vec<(u32, u32)> = (0..).zip(ram).collect();
        let mut regions = vec![(RegionKind::Ram(GuestAddress(0)), u32::try_from(ram.len()).unwrap(), content(&ram))];
        regions.extend((disk_extents > 0).then(|| (RegionKind::Disk(0), disk_extents, content(disk))));
        Self::of_regions(regions)
    }

    /// Creates an image from the kind, the number of extents and the non-zero extents of each region.
    pub(crate) fn of_regions(content: Vec<RegionContent>) -> Self {
        let (mut blobs, mut regions, mut all_pages) = (HashMap::new(), Vec::new(), Vec::new());
        for (kind, count, data) in content {
            let mut pages: Vec<_> =
                (0..count.div_ceil(1024) as usize).map(|page| HashPage::zeros(HashPage::len_of(count, page))).collect();
            for same_page in data.chunk_by(|a, b| a.0 / 1024 == b.0 / 1024) {
                let page = &mut pages[same_page[0].0 as usize / 1024];
                let mut digests = page.extents().to_vec();
                for (at, bytes) in same_page {
                    digests[*at as usize % 1024] = Digest::of(bytes);
                    blobs.insert(Digest::of(bytes), bytes.clone());
                }
                *page = HashPage::new(digests);
                blobs.insert(page.digest(), page.encode());
            }
            let ranges: Vec<_> = data.iter().map(|(at, _)| *at..at + 1).collect();
            let map = ExtentMap::from_data(count, &ranges, LayerIndex(0));
            regions.push(RegionHead { kind, map, hash_pages: pages.iter().map(|page| page.digest()).collect() });
            all_pages.push(pages);
        }
        let head = Head {
            cpu: CpuProfile { vendor: "GenuineIntel".into(), family: 6, model: 26, cpuid: Digest::of(b""), tsc_khz: 1_000_000 },
            vcpu_count: 1,
            state: b"state".to_vec(),
            regions,
            identity_page: None,
            working_set: Vec::new(),
            parents: Vec::new(),
            cpuid: Vec::new(),
        };
        let frame = head.encode().unwrap();
        let digest = Digest::of(&frame);
        blobs.insert(digest, frame);
        Self { manifest: Manifest::new(head, all_pages).unwrap(), digest, blobs }
    }

    /// Returns the digest of the first hash page of RAM.
    pub(crate) fn first_page(&self) -> Digest {
        self.manifest.pages(0)[0].digest()
    }

    /// Stores the manifest and the extents that the store lacks, without naming the image.
    pub(crate) fn write(&self, store: &Arc<Store>, tenant: &Tenant) -> Result<Arc<StoredImage>, StoreError> {
        let image = StoredImage::create(store.hold(tenant)?, &self.manifest)?;
        for wanted in image.missing()? {
            image.hold().put(wanted.digest, &self.blobs[&wanted.digest])?;
        }
        Ok(image)
    }

    pub(crate) fn try_save(&self, store: &Arc<Store>, name: &FullName) -> Result<Arc<StoredImage>, StoreError> {
        let image = self.write(store, &name.tenant)?;
        image.save_as(name)?;
        Ok(image)
    }

    #[track_caller]
    pub(crate) fn save(&self, store: &Arc<Store>, as_name: &str) {
        self.try_save(store, &name(as_name)).unwrap();
    }

    /// Reads every non-zero extent of an image. Panics if a read returns other content than this sample's.
    pub(crate) fn read(&self, image: &StoredImage) -> Result<(), StoreError> {
        assert_eq!(image.digest(), self.digest);
        assert!(image.manifest()? == self.manifest, "the manifest differs");
        for region in 0..self.manifest.head().regions.len() {
            for (extent, digest) in self.manifest.data(region) {
                let bytes = image.read_extent(region, extent)?;
                assert!(bytes.as_ref() == self.blobs.get(&digest), "extent {extent} of region {region} differs");
            }
        }
        Ok(())
    }

    pub(crate) fn read_named(&self, store: &Arc<Store>, name: &FullName) -> Result<(), StoreError> {
        self.read(&*store.open_image(name)?)
    }

    /// Asserts that a name holds this sample.
    #[track_caller]
    pub(crate) fn check(&self, store: &Arc<Store>, of_name: &str) {
        if let Err(error) = self.read_named(store, &name(of_name)) {
            panic!("{of_name}: {error}");
        }
    }

    /// Returns the length of the image's archive, and its non-zero parts with their offsets. This follows the released format,
    /// and shares no code with the store.
    pub(crate) fn archive_parts(&self) -> (u64, Vec<(u64, Vec<u8>)>) {
        let (head, frame) = (self.manifest.head(), &self.blobs[&self.digest]);
        let head_len = u32::try_from(frame.len()).unwrap().to_le_bytes();
        let preamble = [&b"ffimage\x1a\x01\0\0\0"[..], &head_len, self.digest.as_bytes()].concat();
        let mut parts = vec![(0, preamble), (4096, frame.clone())];
        let mut len: u64 = 4096 + if head.version() < 3 { 64 << 10 } else { 256 << 10 };
        for page in (0..head.regions.len()).flat_map(|region| self.manifest.pages(region)) {
            parts.extend((page.data_count() > 0).then(|| (len, page.encode())));
            len += (page.extents().len() as u64 * 32).next_multiple_of(4096);
        }
        for (number, region) in head.regions.iter().enumerate() {
            let place = |(extent, digest): (ExtentIndex, Digest)| (len + extent.byte_offset(), self.blobs[&digest].clone());
            parts.extend(self.manifest.data(number).map(place));
            len += region.size_bytes();
        }
        (len, parts)
    }

    pub(crate) fn archive(&self) -> Vec<u8> {
        let (len, parts) = self.archive_parts();
        let mut archive = vec![0; usize::try_from(len).unwrap()];
        for (offset, bytes) in parts {
            archive[usize::try_from(offset).unwrap()..][..bytes.len()].copy_from_slice(&bytes);
        }
        archive
    }
}

/// The kind of a region, its number of extents, and its non-zero extents with their positions.
pub(crate) type RegionContent = (RegionKind, u32, Vec<(u32, Vec<u8>)>);

/// Returns the size of packs that hold each blob of these samples exactly once.
pub(crate) fn packed_bytes<'a>(samples: impl IntoIterator<Item = &'a Sample>) -> u64 {
    let blobs: HashMap<_, _> = samples.into_iter().flat_map(|sample| &sample.blobs).collect();
    blobs.into_iter().map(|(digest, blob)| record::encode(*digest, blob).len() as u64).sum()
}

/// Lists the files beneath a directory whose names end with `suffix`, sorted.
pub(crate) fn files(directory: impl AsRef<Path>, suffix: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut all: Vec<_> = paths.flat_map(|path| if path.is_dir() { files(path, suffix) } else { vec![path] }).collect();
    all.retain(|path| path.to_str().unwrap().ends_with(suffix));
    all.sort();
    all
}

/// Returns the size of all pack files.
pub(crate) fn bytes_on_disk(store: &Store) -> u64 {
    files(store.path(), ".pack").iter().map(|pack| fs::metadata(pack).unwrap().len()).sum()
}

/// Flips a bit in the payload of every record of a blob.
pub(crate) fn corrupt(store: &Store, blob: Digest) {
    let (start, mut found) = ([&b"ffb1"[..], blob.as_bytes()].concat(), false);
    for pack in files(store.path(), ".pack") {
        let mut bytes = fs::read(&pack).unwrap();
        if let Some(offset) = bytes.windows(start.len()).position(|window| window == start) {
            bytes[offset + record::HEADER_LEN + 10] ^= 1;
            fs::write(pack, bytes).unwrap();
            found = true;
        }
    }
    assert!(found, "no pack has blob {blob}");
}

/// Asserts that an error has a one-line cause and a one-line remedy, and returns it.
#[track_caller]
pub(crate) fn failure<T>(result: Result<T, StoreError>) -> StoreError {
    let Err(error) = result else { panic!("the operation succeeded") };
    assert!(!error.to_string().contains('\n'), "{error}");
    assert!(!error.remedy().is_empty() && !error.remedy().contains('\n'), "{error}");
    error
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Behaviour {
    #[default]
    Honest,
    /// Delivers each blob with a flipped bit, truncated, empty and oversized, but never intact.
    Lying,
    /// Fails after it has delivered this many blobs.
    FailingAfter(usize),
}

/// An origin that serves the blobs of samples.
#[derive(Default)]
pub(crate) struct FakeOrigin {
    blobs: Mutex<HashMap<(Tenant, Digest), Vec<u8>>>,
    is_durable: bool,
    is_last_resort: bool,
    pub(crate) behaviour: Mutex<Behaviour>,
    delivered: Mutex<Vec<Digest>>,
}

impl FakeOrigin {
    /// Creates an origin that has a sample of the default tenant.
    pub(crate) fn of(sample: &Sample) -> Arc<Self> {
        let origin = Self::default();
        origin.add(&tenant(), sample);
        Arc::new(origin)
    }

    /// Creates an empty origin that keeps its blobs durably, as a bucket does.
    pub(crate) fn durable() -> Arc<Self> {
        Arc::new(Self { is_durable: true, ..Self::default() })
    }

    /// Creates an empty origin that is asked last, as other nodes are.
    pub(crate) fn last_resort() -> Arc<Self> {
        Arc::new(Self { is_last_resort: true, ..Self::default() })
    }

    pub(crate) fn add(&self, tenant: &Tenant, sample: &Sample) {
        self.blobs.lock().extend(sample.blobs.iter().map(|(digest, blob)| ((tenant.clone(), *digest), blob.clone())));
    }

    /// Returns the blobs that were delivered intact since the last call.
    pub(crate) fn take_delivered(&self) -> Vec<Digest> {
        std::mem::take(&mut *self.delivered.lock())
    }
}

impl Origin for FakeOrigin {
    fn fetch(&self, tenant: &Tenant, _: Digest, wanted: &[Wanted], deliver: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        for wanted in wanted {
            let Some(mut blob) = self.blobs.lock().get(&(tenant.clone(), wanted.digest)).cloned() else { continue };
            let behaviour = *self.behaviour.lock();
            match behaviour {
                Behaviour::Honest => {}
                Behaviour::Lying => {
                    deliver(&blob[1..]);
                    deliver(&[]);
                    deliver(&vec![1; record::BLOB_LEN_MAX + 1]);
                    blob[0] ^= 1;
                    deliver(&blob);
                    continue;
                }
                Behaviour::FailingAfter(0) => return Err("the fake origin is down".to_owned()),
                Behaviour::FailingAfter(left) => *self.behaviour.lock() = Behaviour::FailingAfter(left - 1),
            }
            self.delivered.lock().push(wanted.digest);
            deliver(&blob);
        }
        Ok(())
    }

    fn is_last_resort(&self) -> bool {
        self.is_last_resort
    }

    fn keeps(&self, tenant: &Tenant, extent: Digest) -> bool {
        self.is_durable && self.blobs.lock().contains_key(&(tenant.clone(), extent))
    }
}

/// Copies an image from an origin into the store, and names it.
pub(crate) fn transfer(
    store: &Arc<Store>,
    origin: &FakeOrigin,
    digest: Digest,
    name: &FullName,
) -> Result<Arc<StoredImage>, StoreError> {
    let image = StoredImage::fetch(store.hold(&name.tenant)?, digest, Some(origin))?;
    assert!(image.fetch_missing(Some(origin), &mut |_, _| true)?);
    image.save_as(name)?;
    Ok(image)
}
