//! Manifest tests: every released version still decodes, and invalid input is rejected.

use std::path::{Path, PathBuf};

use types::manifest::{
    HASH_PAGE_DIGESTS, HEAD_SIZE_MAX, HashPageError, HeadError, ManifestError, SMALL_HEAD_SIZE_MAX, VERSION, WorkingSetRun,
    decode_hash_page, encode_hash_page, hash_page_digests,
};
use types::profile::CpuidEntry;
use types::{
    CpuProfile, Digest, DiskSize, ExtentIndex, ExtentMap, GuestAddress, HashPage, Head, LayerIndex, Manifest, MemorySize,
    RegionHead, RegionKind, Source,
};

fn region(kind: RegionKind, extents: u32, data: &[std::ops::Range<u32>]) -> RegionHead {
    let map = ExtentMap::from_data(extents, data, LayerIndex(0));
    let digests: Vec<Digest> = (0..extents)
        .map(|extent| match map.source_of(ExtentIndex(extent)) {
            Some(Source::Layer(_)) => Digest::of(&extent.to_le_bytes()),
            _ => Digest::ZERO_CONTENT,
        })
        .collect();
    RegionHead { kind, map, hash_pages: hash_page_digests(&digests) }
}

/// Returns a head with a distinct value in every field.
fn head() -> Head {
    Head {
        cpu: CpuProfile {
            vendor: "GenuineIntel".into(),
            family: 6,
            model: 143,
            cpuid: Digest::of(b"cpuid"),
            tsc_khz: 2_700_000,
        },
        vcpu_count: 2,
        state: (0..=255).collect(),
        regions: vec![
            region(RegionKind::Ram(GuestAddress(0)), 49152, &[0..100, 40_000..49_000]),
            region(RegionKind::Ram(GuestAddress(4 << 30)), 1500, std::slice::from_ref(&(3..4))),
            region(RegionKind::Disk(0), 64, &[]),
        ],
        identity_page: Some(GuestAddress(0x5000)),
        working_set: vec![WorkingSetRun { region: 1, start: ExtentIndex(3), count: 1 }],
        parents: vec![Digest::of(b"parent")],
        cpuid: vec![CpuidEntry { leaf: 7, subleaf: 1, flags: 1, registers: [2, 3, 5, u32::MAX] }],
    }
}

/// Returns the test head, limited to the fields of `version`.
fn head_of(version: u16) -> Head {
    match version {
        5 => Head::of_volume(DiskSize::from_bytes(66 << 20).unwrap(), vec![Digest::of(b"first"), Digest::of(b"second")]),
        4 => Head { vcpu_count: 32, ..head() },
        1 => Head { cpuid: Vec::new(), ..head() },
        2 => head(),
        _ => with_disk(head(), MemorySize::MAX + (2 << 20)),
    }
}

/// Replaces the disk of the test head by an empty one of this size.
fn with_disk(mut head: Head, bytes: u64) -> Head {
    let extents = u32::try_from(bytes >> 16).unwrap();
    let pages = (0..extents.div_ceil(HASH_PAGE_DIGESTS) as usize).map(|page| HashPage::zeros(HashPage::len_of(extents, page)));
    head.regions[2].hash_pages = pages.map(|page| page.digest()).collect();
    head.regions[2].map = ExtentMap::from_data(extents, &[], LayerIndex(0));
    head
}

fn decode(frame: &[u8]) -> Result<Head, HeadError> {
    Head::decode(frame, Digest::of(frame))
}

fn golden(version: u16) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/head-v{version}.bin"))
}

#[test]
fn golden_files_of_every_version_read_as_they_were_written() {
    for version in 1..=VERSION {
        let path = golden(version);
        if std::env::var_os("FARFORK_BLESS").is_some() && version == VERSION && !path.exists() {
            std::fs::write(&path, head_of(version).encode().unwrap()).unwrap();
        }
        let frame = std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        assert_eq!(Head::decode(&frame, Digest::of(&frame)).unwrap(), head_of(version), "version {version}");
        // Re-encoding must be byte-identical: the digest identifies the image, even after it is saved again.
        assert_eq!(head_of(version).encode().unwrap(), frame, "version {version}");
    }
}

#[test]
fn truncated_head_is_rejected() {
    let frame = head().encode().unwrap();
    for len in 0..frame.len() {
        let cut = &frame[..len];
        let error = Head::decode(cut, Digest::of(cut)).unwrap_err();
        assert!(matches!(error, HeadError::Truncated { .. }), "{len}: {error}");
    }
    let mut longer = frame.clone();
    longer.push(0);
    assert_eq!(Head::decode(&longer, Digest::of(&longer)), Err(HeadError::TrailingBytes));
}

#[test]
fn a_head_with_any_changed_byte_is_refused() {
    let frame = head().encode().unwrap();
    let digest = Digest::of(&frame);
    for at in 0..frame.len() {
        let mut changed = frame.clone();
        changed[at] ^= 1;
        Head::decode(&changed, digest).unwrap_err();
    }
}

/// An attacker can compute the digest of any head, so a modified head must either be rejected or be valid.
#[test]
fn changed_heads_with_the_right_digest_are_refused_or_valid() {
    let frame = head().encode().unwrap();
    let mut accepted = 0;
    for at in 0..frame.len() {
        for value in [0, 1, 0x7F, 0x80, 0xFF] {
            let mut changed = frame.clone();
            changed[at] = value;
            if let Ok(head) = Head::decode(&changed, Digest::of(&changed)) {
                assert_eq!(head.encode().expect("a decoded head is valid"), changed, "byte {at}");
                accepted += 1;
            }
        }
    }
    assert!(accepted > 0, "digests and state bytes may have any value");
}

#[test]
fn each_refusal_is_typed() {
    let refused = |change: &dyn Fn(&mut Head)| {
        let mut head = head();
        change(&mut head);
        head.encode().unwrap_err()
    };
    let ram = |at: u64, extents: u32| region(RegionKind::Ram(GuestAddress(at)), extents, &[]);
    assert_eq!(refused(&|head| head.vcpu_count = 0), HeadError::NoVcpu);
    assert_eq!(refused(&|head| head.regions[1] = ram(0x2_0000, 64)), HeadError::RegionsOverlap { at: GuestAddress(0x2_0000) });
    assert!(matches!(refused(&|head| head.regions[1] = ram(0x2_0001, 64)), HeadError::RegionOutside { region: 1, .. }));
    assert!(matches!(refused(&|head| head.regions[1] = ram(1 << 46, 64)), HeadError::RegionOutside { .. }));
    assert!(matches!(refused(&|head| head.regions[1] = ram(u64::MAX - 0xFFFF, 64)), HeadError::RegionOutside { .. }));
    let most = u32::try_from(MemorySize::MAX >> 16).unwrap();
    assert!(matches!(refused(&|head| head.regions[1] = ram(4 << 30, most + 1)), HeadError::RegionTooLarge { region: 1, .. }));
    assert!(matches!(refused(&|head| head.regions[1] = ram(4 << 30, most)), HeadError::RamTooLarge { .. }));
    assert!(matches!(refused(&|head| head.regions = vec![head.regions[2].clone()]), HeadError::WorkingSetOutside { .. }));
    assert_eq!(
        refused(&|head| {
            head.working_set.clear();
            head.regions = vec![head.regions[2].clone()];
        }),
        HeadError::NoRam
    );
    assert!(matches!(refused(&|head| head.regions = vec![ram(0, 1); 9]), HeadError::TooMany { what: "regions", count: 9, .. }));
    assert!(matches!(refused(&|head| head.parents = vec![Digest::of(b""); 65]), HeadError::TooMany { what: "parents", .. }));
    assert!(matches!(refused(&|head| head.hash_pages_of(1).push(Digest::of(b""))), HeadError::HashPageCount { region: 1, .. }));
    assert!(matches!(refused(&|head| head.working_set[0].count = u32::MAX), HeadError::WorkingSetOutside { region: 1, .. }));
    assert!(matches!(refused(&|head| head.working_set[0].region = 9), HeadError::WorkingSetOutside { region: 9, .. }));
    assert!(matches!(refused(&|head| head.identity_page = Some(GuestAddress(0x5001))), HeadError::IdentityOutside { .. }));
    assert!(matches!(refused(&|head| head.identity_page = Some(GuestAddress(3 << 30))), HeadError::IdentityOutside { .. }));
    assert!(matches!(
        refused(&|head| head.regions[0].map = head.regions[0].map.renumbered(|_| LayerIndex(1))),
        HeadError::ForeignLayer { region: 0, layer: LayerIndex(1) }
    ));
    assert!(matches!(refused(&|head| head.state = vec![0; HEAD_SIZE_MAX]), HeadError::TooLarge { .. }));
}

trait HashPages {
    fn hash_pages_of(&mut self, region: usize) -> &mut Vec<Digest>;
}

impl HashPages for Head {
    fn hash_pages_of(&mut self, region: usize) -> &mut Vec<Digest> {
        &mut self.regions[region].hash_pages
    }
}

#[test]
fn frames_of_other_things_and_versions_are_refused() {
    let frame = head().encode().unwrap();
    let decode = |frame: &[u8]| decode(frame).unwrap_err();
    let with = |at: usize, value: u8| {
        let mut changed = frame.clone();
        changed[at] = value;
        decode(&changed)
    };
    assert_eq!(with(0, b'F'), HeadError::NotAManifest);
    assert_eq!(with(8, 0), HeadError::UnknownVersion { version: 0 });
    assert_eq!(with(8, 1), HeadError::TrailingBytes, "version 1 has no CPUID entries");
    assert_eq!(with(8, 3), HeadError::WrongVersion { version: 3, needed: 2 });
    assert_eq!(with(8, 4), HeadError::WrongVersion { version: 4, needed: 2 });
    assert_eq!(with(8, 5), HeadError::WrongVersion { version: 5, needed: 2 });
    assert_eq!(with(8, 6), HeadError::UnknownVersion { version: 6 });
    assert_eq!(with(9, 1), HeadError::UnknownVersion { version: 258 });
    let mut silent = head_of(1).encode().unwrap();
    (silent[8], silent[12]) = (2, silent[12] + 1);
    silent.push(0);
    assert_eq!(decode(&silent), HeadError::NoCpuid);
    assert_eq!(with(10, 1), HeadError::TrailingBytes);
    assert_eq!(decode(&vec![0; HEAD_SIZE_MAX + 1]), HeadError::TooLarge { bytes: HEAD_SIZE_MAX + 1 });
    let other = Digest::of(b"other");
    assert_eq!(Head::decode(&frame, other), Err(HeadError::WrongDigest { expected: other, actual: Digest::of(&frame) }));
}

/// A short input that claims billions of elements must be rejected without exhausting memory.
#[test]
fn giant_lengths_are_refused_without_allocating() {
    let valid = head().encode().unwrap();
    for at in 16..valid.len().min(400) {
        let mut body = valid[16..at].to_vec();
        body.extend_from_slice(&[0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0x7F]);
        let mut frame = valid[..16].to_vec();
        frame[12..16].copy_from_slice(&u32::try_from(body.len()).unwrap().to_le_bytes());
        frame.extend_from_slice(&body);
        Head::decode(&frame, Digest::of(&frame)).unwrap_err();
    }
}

#[test]
fn the_largest_machine_fits_a_head() {
    let extents = u32::try_from(MemorySize::MAX >> 16).unwrap();
    let every_other: Vec<_> = (0..extents / 64).map(|n| n * 64..n * 64 + 32).collect();
    let mut head = head();
    head.regions = vec![region(RegionKind::Ram(GuestAddress(0)), extents, &every_other)];
    head.working_set.clear();
    head.state = vec![1; 40 << 10];
    assert!(head.regions[0].map.runs().len() > 100, "many runs");
    assert_eq!(head.regions[0].hash_pages.len(), 512);
    let frame = head.encode().unwrap();
    assert_eq!(Head::decode(&frame, Digest::of(&frame)).unwrap(), head);
}

/// Older nodes can read every head that does not need version 3.
#[test]
fn only_a_disk_above_32_gib_needs_version_3() {
    for (version, small) in [(1, head_of(1)), (2, head_of(2))] {
        assert_eq!(with_disk(small.clone(), MemorySize::MAX).encode().unwrap()[8], version);
        let large = with_disk(small, MemorySize::MAX + (64 << 10));
        let mut frame = large.encode().unwrap();
        assert_eq!((frame[8], decode(&frame)), (3, Ok(large)));
        frame[8] = 2;
        assert_eq!(decode(&frame), Err(HeadError::WrongVersion { version: 2, needed: 3 }));
    }
    let error = with_disk(head(), DiskSize::MAX + (64 << 10)).encode().unwrap_err();
    assert!(matches!(error, HeadError::RegionTooLarge { region: 2, .. }), "{error}");
}

#[test]
fn only_version_3_allows_a_head_above_64_kib() {
    let state = vec![1; SMALL_HEAD_SIZE_MAX];
    assert!(matches!(Head { state: state.clone(), ..head() }.encode(), Err(HeadError::TooLarge { .. })));
    let body = postcard::to_vec(&Head { state: state.clone(), ..head() }).unwrap();
    let len = u32::try_from(body.len()).unwrap().to_le_bytes();
    let frame = [&head_of(1).encode().unwrap()[..12], &len, &body].concat();
    assert_eq!(decode(&frame), Err(HeadError::TooLarge { bytes: frame.len() }));

    let largest = with_disk(Head { state, ..head() }, DiskSize::MAX);
    assert_eq!(decode(&largest.encode().unwrap()).as_ref(), Ok(&largest));
    assert!(matches!(Head { state: vec![1; HEAD_SIZE_MAX], ..largest }.encode(), Err(HeadError::TooLarge { .. })));
}

/// Such a head would get another digest when it is saved.
#[test]
fn head_with_an_overlong_number_is_rejected() {
    let mut frame = head().encode().unwrap();
    // The body begins with the length of the vendor's name.
    frame[16] |= 0x80;
    frame.insert(17, 0);
    let len = u32::try_from(frame.len() - 16).unwrap();
    frame[12..16].copy_from_slice(&len.to_le_bytes());
    decode(&frame).unwrap_err();
}

#[test]
fn manifest_requires_the_hash_pages_of_its_head() {
    let manifest_of = |digests: &[Digest]| {
        let map = ExtentMap::from_data(3000, &[0..10, 2990..3000], LayerIndex(0));
        let ram = RegionHead { kind: RegionKind::Ram(GuestAddress(0)), map, hash_pages: hash_page_digests(digests) };
        Manifest::new(Head { regions: vec![ram], working_set: Vec::new(), ..head() }, vec![HashPage::split(digests)])
    };
    let (mut digests, data) = (vec![Digest::ZERO_CONTENT; 3000], Digest::of(b"data"));
    (digests[9], digests[2990]) = (data, data);
    let manifest = manifest_of(&digests).unwrap();
    assert_eq!(manifest.data(0).collect::<Vec<_>>(), [(ExtentIndex(9), data), (ExtentIndex(2990), data)]);
    assert_eq!([2989, 2990].map(|extent| manifest.extent_digest(0, ExtentIndex(extent))), [Digest::ZERO_CONTENT, data]);

    let with_pages = |pages| Manifest::new(manifest.head().clone(), pages).unwrap_err();
    let pages = manifest.pages(0);
    assert_eq!(with_pages(Vec::new()), ManifestError::RegionCount { expected: 1, actual: 0 });
    for order in [&[0, 1][..], &[1, 0, 2], &[0, 1, 2, 2]] {
        let other = order.iter().map(|page| pages[*page].clone()).collect();
        assert_eq!(with_pages(vec![other]), ManifestError::OtherDigests { region: 0 });
    }
    for extent in [10, 1500, 2989] {
        let mut digests = digests.clone();
        digests[extent as usize] = data;
        assert_eq!(manifest_of(&digests).unwrap_err(), ManifestError::NotZero { region: 0, extent: ExtentIndex(extent) });
    }
}

#[test]
fn hash_pages_are_verified() {
    let digests: Vec<Digest> = (0..HASH_PAGE_DIGESTS + 5).map(|n| Digest::of(&n.to_le_bytes())).collect();
    let expected = hash_page_digests(&digests);
    assert_eq!(expected.len(), 2);
    let last = encode_hash_page(&digests[HASH_PAGE_DIGESTS as usize..]);
    assert_eq!(decode_hash_page(&last, 5, expected[1]).unwrap(), digests[HASH_PAGE_DIGESTS as usize..]);
    assert!(matches!(decode_hash_page(&last, 6, expected[1]), Err(HashPageError::Length { .. })));
    assert!(matches!(decode_hash_page(&last[1..], 5, expected[1]), Err(HashPageError::Length { .. })));
    assert!(matches!(decode_hash_page(&last, 5, expected[0]), Err(HashPageError::WrongDigest { .. })));
}
