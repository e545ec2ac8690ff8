//! Exporting and importing archives. Version 1 is the format of earlier releases' exports and image files.

use std::io::{self, Read};
use std::sync::Arc;

use store::archive::{ArchiveError, Export, Import, Layout};
use store::{Effort, Store, StoredImage};
use types::manifest::{HeadError, ManifestError};
use types::{Digest, DiskSize, EXTENT_LEN, EXTENT_SIZE, ExtentMap, Source};

use crate::common::{
    FakeOrigin, LARGE, Sample, corrupt, count, digest, directory, name, open, open_with_limit, packed_bytes, seed, tenant,
};

const HEAD_AT: usize = 4096;
const HASH_PAGES_AT: usize = HEAD_AT + (64 << 10);

fn sample() -> Sample {
    Sample::with_disk([1, 0, LARGE, 1], 3, &[(1, 2)])
}

fn import(store: &Arc<Store>, archive: impl Read) -> Result<Arc<StoredImage>, ArchiveError> {
    Import::begin(archive)?.store(store.hold(&tenant())?)
}

/// Returns the error of an import, which must have a one-line cause and a one-line remedy.
#[track_caller]
fn rejection(store: &Arc<Store>, archive: impl Read) -> ArchiveError {
    let Err(error) = import(store, archive) else { panic!("the archive was accepted") };
    assert!(!error.to_string().contains('\n') && !error.remedy().is_empty() && !error.remedy().contains('\n'), "{error}");
    error
}

fn export(store: &Arc<Store>, of_name: &str) -> io::Result<Vec<u8>> {
    let mut export = Export::new(store.open_image(&name(of_name)).unwrap()).unwrap();
    let mut bytes = Vec::new();
    export.read_to_end(&mut bytes)?;
    assert_eq!(bytes.len() as u64, export.size_bytes());
    Ok(bytes)
}

/// Returns the archive of version 2: the parts of version 1 that are not zeros, without the gaps between them.
fn compact(sample: &Sample) -> Vec<u8> {
    let mut archive = Vec::new();
    for (index, (_, part)) in sample.archive_parts().1.into_iter().enumerate() {
        archive.extend(part);
        let head_end = HEAD_AT + sample.manifest.head().size_max();
        archive.resize(if index == 1 { head_end } else { archive.len().next_multiple_of(4096) }, 0);
    }
    archive[8] = 2;
    archive
}

/// Returns an archive with another head and a matching digest, as an attacker could create it.
fn with_head(archive: &[u8], frame: &[u8]) -> Vec<u8> {
    let mut bytes = archive.to_vec();
    bytes[12..16].copy_from_slice(&u32::try_from(frame.len()).unwrap().to_le_bytes());
    bytes[16..48].copy_from_slice(Digest::of(frame).as_bytes());
    bytes[HEAD_AT..][..frame.len()].copy_from_slice(frame);
    bytes
}

/// A reader that returns few bytes at a time, and is often interrupted.
struct Trickle<'a>(&'a [u8], fastrand::Rng);

impl Read for Trickle<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.1.usize(0..100) {
            0 => Err(io::ErrorKind::Interrupted.into()),
            len => {
                let len = len.min(buffer.len());
                self.0.read(&mut buffer[..len])
            }
        }
    }
}

/// A reader that always fails.
struct Broken;

impl Read for Broken {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::ConnectionReset.into())
    }
}

#[test]
fn archive_in_the_released_format_is_imported_and_exported_without_zeros() {
    let root = directory();
    let store = open(&root);
    let (sample, archive) = (sample(), sample().archive());
    import(&store, Trickle(&archive, fastrand::Rng::with_seed(seed()))).unwrap().save_as(&name("a")).unwrap();
    sample.check(&store, "a");
    let exported = export(&store, "a").unwrap();
    assert!(exported == compact(&sample) && exported.len() < archive.len());
    import(&store, Trickle(&exported, fastrand::Rng::with_seed(seed()))).unwrap().save_as(&name("b")).unwrap();
    sample.check(&store, "b");
    assert_eq!(store.used_bytes(), packed_bytes([&sample]));
}

/// The golden file is the start of an image file that a release wrote: everything before its first extent.
#[test]
fn golden_manifest_keeps_its_digest_in_an_export() {
    let golden = include_bytes!("../golden/image-start-v1.bin");
    let import = Import::begin(&golden[..]).unwrap();
    assert_eq!(Layout::of(import.head()).len, 33_640_448);
    let root = directory();
    let image = StoredImage::create(open(&root).hold(&tenant()).unwrap(), &import.into_manifest().unwrap()).unwrap();
    assert_eq!(image.digest().to_string(), "bc0be8a85fe134b5aabf957856a9895451c9990e86a121f9ff10cefdf509dd18");
    let exported = Import::begin(Export::new(image).unwrap()).unwrap().into_manifest().unwrap();
    assert!(exported == Import::begin(&golden[..]).unwrap().into_manifest().unwrap());
}

#[test]
fn region_with_several_hash_pages_makes_the_round_trip() {
    let (here, there) = (directory(), directory());
    let (here, there) = (open(&here), open(&there));
    let sample = Sample::with_disk([1], 2049, &[(1023, 2), (2048, 3)]);
    sample.save(&here, "a");
    let export = Export::new(here.open_image(&name("a")).unwrap()).unwrap();
    assert_eq!(export.size_bytes(), compact(&sample).len() as u64);
    sample.read(&import(&there, export).unwrap()).unwrap();
}

#[test]
fn export_of_a_256_gib_disk_is_as_large_as_its_data() {
    let root = directory();
    let store = open(&root);
    let extents = u32::try_from(DiskSize::MAX / EXTENT_SIZE).unwrap();
    let sample = Sample::with_disk([1], extents, &[(0, 2), (extents - 1, 3)]);
    sample.save(&store, "a");
    assert!(store.used_bytes() < 64 << 10, "{} bytes", store.used_bytes());
    let exported = export(&store, "a").unwrap();
    assert!(exported.len() < 1 << 20, "{} bytes", exported.len());
    assert_eq!(import(&store, &exported[..]).unwrap().digest(), sample.digest);
    let import = Import::begin(&exported[..]).unwrap();
    assert_eq!((import.digest(), import.head().version()), (sample.digest, 3));
    assert!(import.into_manifest().unwrap() == sample.manifest);
}

#[test]
fn export_fetches_lost_extents_or_fails() {
    let root = directory();
    let store = open(&root);
    sample().save(&store, "a");
    corrupt(&store, digest(2));
    let error = export(&store, "a").map(drop).unwrap_err();
    assert!(error.to_string().contains("extent 1 of region 1"), "{error}");
    store.add_origin(FakeOrigin::of(&sample()));
    assert!(export(&store, "a").unwrap() == compact(&sample()));
}

#[test]
fn truncated_archive_is_rejected_and_leaves_only_garbage() {
    check_truncations(&sample().archive());
    check_truncations(&compact(&sample()));
}

fn check_truncations(archive: &[u8]) {
    let root = directory();
    let store = open(&root);
    let mut dice = fastrand::Rng::with_seed(seed());
    let random = (0..count(200, 20_000)).map(|_| dice.usize(..archive.len()));
    let borders = (1..=archive.len() / 4096).flat_map(|page| [page * 4096 - 4096, page * 4096 - 1]);
    for len in (4000..4400).chain(borders).chain(random) {
        match rejection(&store, &archive[..len]) {
            ArchiveError::NotAnImage if len < HEAD_AT => {}
            ArchiveError::Truncated { expected_bytes, actual_bytes } if len >= HEAD_AT => {
                assert!(
                    actual_bytes == len as u64 && expected_bytes > actual_bytes,
                    "{len}: {actual_bytes} of {expected_bytes}"
                );
            }
            error => panic!("{len}: {error}"),
        }
    }
    for len in [0, 5000, archive.len() - 1, archive.len()] {
        assert!(matches!(rejection(&store, archive[..len].chain(Broken)), ArchiveError::Read { .. }), "{len}");
    }
    assert!(matches!(rejection(&store, archive.chain(io::repeat(0))), ArchiveError::TooLong { .. }));
    store.collect(None, Effort::Routine).unwrap();
    assert_eq!(store.used_bytes(), 0);
}

/// Every byte that matters is covered by a digest. Changes to the others (padding, extents of zeros) have no effect.
#[test]
fn corrupt_archive_is_rejected_or_imports_unchanged() {
    let root = directory();
    let store = open(&root);
    let sample = sample();
    let (mut archive, (_, parts)) = (sample.archive(), sample.archive_parts());
    let mut dice = fastrand::Rng::with_seed(seed());
    let rounds = count(400, 20_000);
    for _ in 0..rounds {
        let (offset, part) = &parts[dice.usize(..parts.len())];
        let at = if dice.bool() {
            usize::try_from(*offset).unwrap() + dice.usize(..part.len())
        } else {
            dice.usize(..archive.len())
        };
        let is_covered = parts.iter().any(|(offset, part)| (*offset..offset + part.len() as u64).contains(&(at as u64)));
        let bit = 1 << dice.u8(0..8);
        archive[at] ^= bit;
        if is_covered || at < HEAD_AT {
            rejection(&store, &archive[..]);
        } else {
            sample.read(&import(&store, &archive[..]).unwrap()).unwrap();
        }
        archive[at] ^= bit;
    }
    println!("held: {rounds} damaged archives");
}

#[test]
fn each_rejection_names_its_cause() {
    let root = directory();
    let store = open(&root);
    let (sample, archive) = (sample(), sample().archive());
    let changed = |at: usize, value: u8| {
        let mut bytes = archive.clone();
        bytes[at] = value;
        rejection(&store, &bytes[..])
    };
    assert!(matches!(rejection(&store, io::repeat(b'x')), ArchiveError::NotAnImage));
    assert!(matches!(changed(8, 9), ArchiveError::UnknownVersion { version: 9 }));
    assert!(matches!(changed(15, 0xFF), ArchiveError::DamagedPreamble));
    assert!(matches!(changed(HEAD_AT + 20, 0), ArchiveError::Head(HeadError::WrongDigest { .. })));
    assert!(matches!(changed(HASH_PAGES_AT + 4096, 1), ArchiveError::HashPage { region: 1, page: 0, .. }));
    let error = changed(archive.len() - EXTENT_LEN - 1, 0);
    assert!(matches!(error, ArchiveError::Extent { region: 1, extent, .. } if extent.0 == 1), "{error}");

    let mut future = sample.blobs[&sample.digest].clone();
    future[8] = 9;
    let error = rejection(&store, &with_head(&archive, &future)[..]);
    assert!(matches!(error, ArchiveError::Head(HeadError::UnknownVersion { version: 9 })), "{error}");
    assert!(error.remedy().contains("newer"));

    let mut head = sample.manifest.head().clone();
    head.regions[1].map = ExtentMap::from_lengths([(3, Source::Zero)]).unwrap();
    let error = rejection(&store, &with_head(&archive, &head.encode().unwrap())[..]);
    assert!(matches!(error, ArchiveError::Manifest(ManifestError::NotZero { region: 1, extent }) if extent.0 == 1), "{error}");

    let small = directory();
    let error = rejection(&open_with_limit(&small, EXTENT_SIZE), &archive[..]);
    assert!(matches!(&error, ArchiveError::Store(error) if error.is_full()), "{error}");
}
