//! Bodies of the fuzz targets in `fuzz/`, whose corpora the tests replay. Each runs a parser of untrusted bytes and checks the
//! invariants of accepted input.

use std::os::unix::fs::FileExt;
use std::sync::Arc;

use types::manifest::{decode_hash_page, encode_hash_page, hash_page_digests};
use types::{
    CpuProfile, Digest, DiskSize, EXTENT_LEN, EXTENT_PAGES, EXTENT_SIZE, ExtentIndex, ExtentMap, GuestAddress, HashPage, Head,
    LayerIndex, PAGE_SIZE, RegionKind,
};

use crate::cpu::ImageCpu;
use crate::device::virtio::net::coalesce;
use crate::device::virtio::net::flows::Flows;
use crate::disk::protocol::{CACHED, FAILED, HEADER_LEN, OK, Operation, Request};
use crate::disk::{Base, Cache, Disk, DiskError, Drives, Settings, Space, Volume};
use crate::image::changes::Changes;
use crate::image::patch::Patch;
use crate::image::usual_writes::UsualWrites;
use crate::image::{Image, ImageRegion, SentPatch, check_map};
use crate::state::MachineState;
use crate::worker::protocol::{self, FromWorker, FromZygote, ToWorker};
use types::volume::{Mode, Mount};

/// Returns corpus seeds for the protocol messages, one of each kind. `state` is used where a message has a machine state.
#[must_use]
pub fn message_seeds(state: &[u8]) -> Vec<(&'static str, Vec<u8>)> {
    crate::worker::samples::all(state)
}

/// Returns corpus seeds for the fuzz targets that cover virtio device accesses, network frames and kernel files.
#[must_use]
pub fn guest_seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let step = |what: u8, near: u16, value: u32, last: u8| {
        let ([a, b], [c, d, e, f]) = (near.to_le_bytes(), value.to_le_bytes());
        [what, a, b, c, d, e, f, last]
    };
    // Script of guest actions: set up the device, write a descriptor, offer it, save the state, then run the host side.
    let script = [step(0, 0, 0, 0), step(4, 0x800, 0x0200_0040, 0), step(5, 0, 0, 0), step(6, 0, 0, 0), step(7, 0, 0, 0)];
    let devices = ["disk", "rng", "console", "net", "vsock"];
    let of_device = |(kind, name): (u8, &'static str)| ("virtio", name, [&[kind][..], &script.concat()].concat());
    let kernels = [
        ("elf", crate::linux::testing::small_elf()),
        ("bzimage", crate::linux::testing::small_bzimage()),
        ("packed", crate::linux::testing::small_packed_bzimage()),
    ];
    let kernels = kernels.into_iter().map(|(name, bytes)| ("kernel", name, bytes));
    (0..).zip(devices).map(of_device).chain(kernels).chain([("frames", "segments", coalesce::testing::seed())]).collect()
}

/// A fuzz target: its name, which is also the name of its corpus, and its body.
pub type Target = (&'static str, fn(&[u8]));

/// All fuzz targets.
pub const TARGETS: [Target; 11] = [
    ("head", head),
    ("hash_page", hash_page),
    ("machine_state", machine_state),
    ("from_worker", from_worker),
    ("to_worker", to_worker),
    ("changes", changes),
    ("sent_patch", sent_patch),
    ("disk_request", disk_request),
    ("virtio", virtio),
    ("frames", frames),
    ("kernel", kernel),
];

/// Fuzzes the merging and counting of network frames, which come from a guest or any host that it talks to.
pub fn frames(bytes: &[u8]) {
    let mut flows = Flows::default();
    (0..bytes.len().min(4))
        .for_each(|start| [true, false].into_iter().for_each(|is_sent| flows.count(&bytes[start..], is_sent)));
    coalesce::testing::fuzz(bytes);
}

/// Fuzzes a manifest head with a matching digest, which an attacker can compute.
pub fn head(bytes: &[u8]) {
    let Ok(head) = Head::decode(bytes, Digest::of(bytes)) else { return };
    assert_eq!(head.encode().expect("a head that decodes is valid"), bytes, "saving the image would change its digest");
}

/// Fuzzes a hash page. The first two bytes are the number of extents.
pub fn hash_page(bytes: &[u8]) {
    let Some((count, page)) = bytes.split_first_chunk::<2>() else { return };
    let count = u32::from(u16::from_le_bytes(*count));
    let Ok(digests) = decode_hash_page(page, count, Digest::of(page)) else { return };
    assert_eq!(digests.len(), count as usize);
    assert_eq!(encode_hash_page(&digests), page);
    assert_eq!(hash_page_digests(&digests).len(), digests.len().div_ceil(1024));
}

/// Fuzzes messages from a worker, which its guest may have compromised.
pub fn from_worker(bytes: &[u8]) {
    if let Ok(message) = protocol::decode::<FromWorker>(bytes) {
        let encoded = protocol::encode(&message);
        assert_eq!(protocol::decode::<FromWorker>(&encoded).as_ref(), Ok(&message));
        if let FromWorker::Parked(Ok(Some(parked))) = &message {
            changes(&parked.changes);
            machine_state(&parked.state);
        }
        if let FromWorker::Frozen(frozen) = message {
            for map in &frozen.maps {
                check_map(map, 64 << 20, 2).unwrap_or_default();
            }
            machine_state(&frozen.state);
        }
    }
    if let Ok(message) = protocol::decode::<FromZygote>(bytes) {
        assert_eq!(protocol::decode::<FromZygote>(&protocol::encode(&message)).as_ref(), Ok(&message));
    }
}

/// Returns a corpus seed for [`changes`].
#[must_use]
pub fn changes_seed() -> Vec<u8> {
    let mut changes = Changes { freed: vec![32..64, 100..200], ..Changes::default() };
    changes.written.insert(3..70);
    changes.written.insert(16_000..16_384);
    Changes::encode(&[changes])
}

/// Fuzzes the list of changes that a worker writes for a freeze.
pub fn changes(bytes: &[u8]) {
    let class = crate::harness::class(64, 1);
    let Ok(regions) = Changes::decode(bytes, class) else { return };
    assert_eq!(Changes::decode(&Changes::encode(&regions), class).as_ref(), Ok(&regions));

    let extent_count = class.memory().bytes() / EXTENT_SIZE;
    assert!(regions[0].written.extents().all(|(extent, _)| u64::from(extent.0) < extent_count));
    assert!(regions[0].freed.iter().all(|extents| extents.start < extents.end && u64::from(extents.end) <= extent_count));
}

/// Returns a corpus seed for [`sent_patch`], with this machine state.
#[must_use]
pub fn sent_patch_seed(state: &[u8]) -> Vec<u8> {
    let mut changes = Changes::default();
    changes.written.insert(15..18);

    let pages = crate::memfd::create("pages", 3 * PAGE_SIZE).expect("a memfd");
    for page in 0..3 {
        pages.write_all_at(b"changed", page * PAGE_SIZE + 60).expect("room for three pages");
    }
    let patch =
        Patch::between(&zeroed_ram(), &UsualWrites::default(), &[changes], &pages, |_| Ok(())).expect("the pages can be read");
    SentPatch::sample(state, patch)
}

/// Fuzzes a patch from another node.
pub fn sent_patch(bytes: &[u8]) {
    let Ok(sent) = SentPatch::decode(bytes) else { return };

    let size = DiskSize::from_bytes(DiskSize::STEP).expect("the smallest disk");
    if let Ok(disk) = sent.patched_disk(Some(&Disk::new(size, Arc::new(Blank(size)))), &Space::new(Settings::default())) {
        assert!(disk.expect("there is a disk").written_extents().all(|extent| extent.0 < size.extent_count()));
    }

    let mut pages = Vec::new();
    let checked = sent.patch.check(&zeroed_ram(), |changed| {
        pages.push(changed.page);
        Ok(())
    });
    assert!(pages.is_sorted_by(|page, next| page < next) && pages.iter().all(|page| *page < 64 * EXTENT_PAGES));
    assert!(checked.is_err() || sent.patch.applied_bytes() == pages.len() as u64 * PAGE_SIZE);
}

/// Returns the regions of an image of 64 extents.
fn zeroed_ram() -> [ImageRegion; 1] {
    [ImageRegion::new(RegionKind::Ram(GuestAddress(0)), ExtentMap::from_data(64, &[], LayerIndex(0)), Vec::new())]
}

/// Fuzzes messages to a worker, and the image in them.
pub fn to_worker(bytes: &[u8]) {
    let Ok(message) = protocol::decode::<ToWorker>(bytes) else { return };
    assert_eq!(protocol::decode::<ToWorker>(&protocol::encode(&message)).as_ref(), Ok(&message));
    if let ToWorker::Fork { image, .. } = message
        && let Ok(wire) = postcard::from_bytes(&image)
    {
        let cpu = CpuProfile { vendor: String::new(), family: 0, model: 0, cpuid: Digest::of(&[]), tsc_khz: 1 };
        let cpu = ImageCpu::new(cpu, Vec::new(), None);
        Image::received(cpu, wire, Vec::new()).map(drop).unwrap_or_default();
    }
}

/// Fuzzes the disk requests of a worker, which its guest may have compromised: `bytes` as one message, and then as a sequence of
/// headers, to which the data of writes is added.
pub fn disk_request(bytes: &[u8]) {
    const LIMIT_BYTES: u64 = 4 * EXTENT_SIZE;
    let size = DiskSize::from_bytes(DiskSize::STEP).expect("the smallest disk");
    let space = Space::new(Settings { limit_bytes: Some(LIMIT_BYTES), ..Settings::default() });
    let disk = Disk::new(size, Arc::new(Blank(size)));
    let cache = Arc::new(Cache::create(disk.clone(), Arc::clone(&space)).expect("a temporary file"));
    let [mut drives, _sibling] = [(); 2].map(|()| {
        let mut drives = Drives::new(disk.clone(), Arc::clone(&space));
        drives.use_cache(Arc::clone(&cache));
        drives
    });
    for (mode, has_overlay) in [(Mode::ReadOnly, false), (Mode::CopyOnWrite, true)] {
        let name = "data".parse().expect("a valid name");
        let mount = Mount { name, path: "/data".to_owned(), mode, digest: types::Digest::ZERO_CONTENT, size, has_overlay };
        drives.attach(&Volume { mount, base: Arc::new(Blank(size)), store: None }).expect("there is room");
    }
    let with_data = |header: &[u8]| {
        let len = u32::from_le_bytes([header[4], header[5], header[6], header[7]]) as usize;
        [header, &vec![1; if header[0] == Operation::Write as u8 { len.min(EXTENT_LEN) } else { 0 }]].concat()
    };
    // Snapshots make the drive copy its blocks.
    let (mut response, mut _snapshot) = (Vec::new(), None);
    for message in
        std::iter::once(bytes.to_vec()).chain(bytes.as_chunks::<HEADER_LEN>().0.iter().take(32).map(|header| with_data(header)))
    {
        let Some((tag, request, data)) = Request::decode(&message) else { continue };
        assert_eq!(request.encode(tag), message[..HEADER_LEN]);
        if request.operation == Operation::Mark {
            _snapshot = Some(drives.snapshot());
        }
        drives.load_ahead(request);
        let status = if drives.execute(request, data, &mut response).is_ok() { OK } else { FAILED };
        assert!((response[0] == status || response == [CACHED] && status == OK) && response.len() <= 1 + EXTENT_LEN);
        assert!(drives.snapshot().0.written_bytes() <= LIMIT_BYTES);
    }
}

/// A disk of zeros that has one hash page.
#[derive(Debug)]
struct Blank(DiskSize);

impl Base for Blank {
    fn page(&self, number: usize) -> Result<Arc<HashPage>, DiskError> {
        assert_eq!(number, 0, "the page is outside the disk");
        Ok(HashPage::zeros(self.0.extent_count()))
    }

    fn read(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError> {
        assert!(extent.0 < self.0.extent_count(), "the extent is outside the disk");
        Ok(None)
    }
}

/// Fuzzes a guest's accesses to its devices.
pub fn virtio(bytes: &[u8]) {
    crate::device::virtio::testing::play(bytes);
}

/// Fuzzes the kernel loader with `bytes` as the start of a kernel file: once as given, and once with padding appended.
pub fn kernel(bytes: &[u8]) {
    crate::linux::testing::load(bytes);
}

/// Fuzzes the saved state of registers and devices.
pub fn machine_state(bytes: &[u8]) {
    let Ok(state) = MachineState::decode(bytes) else { return };
    let encoded = state.encode();
    let again = MachineState::decode(&encoded).expect("a state that decodes is valid");
    assert_eq!(again.encode(), encoded);
}
