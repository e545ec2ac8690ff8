//! Disks without a guest: random operations against a flat model, inherited digests, the use of space, and limits.

use std::fs::{self, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use fastrand::Rng;
use tempfile::TempDir;
use types::{Digest, DiskSize, EXTENT_LEN, EXTENT_SIZE, ExtentIndex, HashPage};
use vm::disk::{Base, Disk, DiskError, Drive, Importer, Settings, Space};
use vm::harness::{count, held, seed};

use crate::save::TestStore;

/// The disk of the model test has three hash pages, of which the last is short.
const EXTENTS: u32 = 2080;
/// The first extents of the windows in which the model test works: at both ends, and across the border of two hash pages.
const WINDOWS: [u32; 3] = [0, 1021, EXTENTS - WINDOW_EXTENTS];
const WINDOW_EXTENTS: u32 = 6;
const WINDOW_LEN: usize = WINDOW_EXTENTS as usize * EXTENT_LEN;

/// The content of each window. The rest of the disk is zeros.
type Model = [Vec<u8>; 3];

/// A place for scratch files.
struct Scratch {
    space: Arc<Space>,
    directory: TempDir,
}

impl Scratch {
    fn new(limit_bytes: Option<u64>, reserve_bytes: u64) -> Self {
        // A tmpfs accounts for space exactly, and at once.
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        Self { space: Space::new(Settings { directory: directory.path().to_owned(), reserve_bytes, limit_bytes }), directory }
    }

    fn drive(&self, disk: &Disk) -> Drive {
        Drive::new(disk.clone(), Arc::clone(&self.space))
    }

    /// Returns paths to the open scratch files, which have no name.
    fn files(&self) -> Vec<PathBuf> {
        let directory = self.directory.path().canonicalize().unwrap();
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 0, "a scratch file has a name");
        let descriptors = fs::read_dir("/proc/self/fd").unwrap().map(|entry| entry.unwrap().path());
        descriptors.filter(|path| fs::read_link(path).is_ok_and(|file| file.parent() == Some(&directory))).collect()
    }

    /// Returns the number of extents that take space on the host's disk.
    fn used_extents(&self) -> u64 {
        self.space.reclaim();
        self.files().iter().map(|file| fs::metadata(file).unwrap().blocks() * 512 / EXTENT_SIZE).sum()
    }
}

/// A base whose first 16 extents are filled with 0xBA, and which can pretend that they have not been fetched yet.
#[derive(Debug)]
struct FakeBase {
    pages: Vec<Arc<HashPage>>,
    reads: AtomicU64,
    is_absent: AtomicBool,
}

impl FakeBase {
    fn disk(bytes: u64) -> (Arc<Self>, Disk) {
        let size = DiskSize::from_bytes(bytes).unwrap();
        let page = |number| HashPage::zeros(HashPage::len_of(size.extent_count(), number));
        let mut pages: Vec<_> = (0..HashPage::count_of(size.extent_count())).map(page).collect();
        let mut digests = pages[0].extents().to_vec();
        digests[..16].fill(Digest::of(&[0xBA; EXTENT_LEN]));
        pages[0] = HashPage::new(digests);
        let base = Arc::new(Self { pages, reads: AtomicU64::new(0), is_absent: AtomicBool::new(false) });
        (Arc::clone(&base), Disk::new(size, base))
    }

    fn present<T>(&self, value: T) -> Result<T, DiskError> {
        if self.is_absent.load(Ordering::Relaxed) { Err(DiskError::Absent) } else { Ok(value) }
    }
}

impl Base for FakeBase {
    fn page(&self, number: usize) -> Result<Arc<HashPage>, DiskError> {
        self.present(Arc::clone(&self.pages[number]))
    }

    fn read(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.present((extent.0 < 16).then(|| vec![0xBA; EXTENT_LEN]))
    }
}

fn read(drive: &mut Drive, offset: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0xEE; len];
    drive.read(offset, &mut bytes).unwrap();
    bytes
}

fn fill(drive: &mut Drive, extents: Range<u64>, value: u8) -> Result<(), DiskError> {
    extents.into_iter().try_for_each(|extent| drive.write(extent * EXTENT_SIZE, &[value; EXTENT_LEN]))
}

/// Compares a disk's extents with the model, and its hash pages with freshly computed ones.
fn check(disk: &Disk, model: &Model) {
    let mut digests = vec![Digest::ZERO_CONTENT; EXTENTS as usize];
    for (first, window) in WINDOWS.into_iter().zip(model) {
        for (extent, expected) in (first..).zip(window.chunks(EXTENT_LEN)) {
            let bytes = disk.read_extent(ExtentIndex(extent)).unwrap().unwrap_or_else(|| vec![0; EXTENT_LEN]);
            assert!(bytes == expected, "extent {extent} differs");
            digests[extent as usize] = store::extent_digest(expected);
        }
    }
    assert!(disk.pages().unwrap() == HashPage::split(&digests), "the hash pages differ");
}

/// Returns a range within a window. It is aligned to bytes, sectors, pages or extents, and may be empty.
fn some_range(dice: &mut Rng) -> Range<usize> {
    let unit = [1, 512, 4096, EXTENT_LEN][dice.usize(0..4)];
    let start = dice.usize(0..=WINDOW_LEN / unit) * unit;
    let most = if dice.bool() { 3 } else { 3 * EXTENT_LEN / unit };
    start..(start + dice.usize(0..=most) * unit).min(WINDOW_LEN)
}

/// Applies a random request to a drive and its model.
fn request(drive: &mut Drive, model: &mut Model, dice: &mut Rng) {
    let (window, range) = (dice.usize(0..WINDOWS.len()), some_range(dice));
    let offset = u64::from(WINDOWS[window]) * EXTENT_SIZE + range.start as u64;
    let expected = &mut model[window][range];
    match dice.u8(0..10) {
        0..4 => {
            expected.fill(if dice.u8(0..5) == 0 { 0 } else { dice.u8(..) });
            expected.iter_mut().step_by(509).filter(|byte| **byte != 0).for_each(|byte| *byte = dice.u8(..));
            drive.write(offset, expected).unwrap();
        }
        4 => {
            expected.fill(0);
            drive.write_zeros(offset, expected.len() as u64).unwrap();
        }
        5 => {
            drive.discard(offset, expected.len() as u64).unwrap();
            let after = read(drive, offset, expected.len());
            assert!(after.iter().zip(&*expected).all(|(now, before)| *now == 0 || now == before), "a discard wrote data");
            expected.copy_from_slice(&after);
        }
        _ => assert!(read(drive, offset, expected.len()) == *expected, "{} bytes at {offset} differ", expected.len()),
    }
}

#[test]
fn volumes_and_snapshots_agree_with_a_flat_model() {
    let mut dice = Rng::with_seed(seed());
    let (store, scratch) = (TestStore::new(), Scratch::new(None, 0));
    let size = DiskSize::from_bytes(u64::from(EXTENTS) * EXTENT_SIZE).unwrap();
    let (importer, mut model) = (Importer::new(store.hold(), size), WINDOWS.map(|_| vec![0; WINDOW_LEN]));
    for (first, window) in WINDOWS.into_iter().zip(&mut model) {
        for (extent, bytes) in (first..).zip(window.as_chunks_mut::<EXTENT_LEN>().0) {
            dice.fill(&mut bytes[..if extent % 3 == 0 { 0 } else { EXTENT_LEN }]);
            importer.add(ExtentIndex(extent), bytes).unwrap();
        }
    }
    let base = Disk::new(size, importer.finish());
    store.store.collect(None, store::Effort::Full).unwrap();
    let mut drives = vec![(scratch.drive(&base), model.clone())];
    let mut snapshots = vec![(base, model)];
    let operations = count(5000, 100_000);
    for _ in 0..operations {
        let (drive, snapshot) = (dice.usize(..drives.len()), dice.usize(..snapshots.len()));
        match dice.u8(0..100) {
            0..3 if snapshots.len() < 5 => snapshots.push((drives[drive].0.disk().clone(), drives[drive].1.clone())),
            3..6 if snapshots.len() > 1 => {
                let (disk, model) = snapshots.swap_remove(snapshot);
                check(&disk, &model);
            }
            6 if drives.len() < 4 => drives.push((scratch.drive(&snapshots[snapshot].0), snapshots[snapshot].1.clone())),
            7 if drives.len() > 1 => drop(drives.swap_remove(drive)),
            8..10 => check(&snapshots[snapshot].0, &snapshots[snapshot].1),
            10..12 => check(drives[drive].0.disk(), &drives[drive].1),
            12..15 => scratch.space.reclaim(),
            _ => {
                let (drive, model) = &mut drives[drive];
                request(drive, model, &mut dice);
                assert!(drive.written_bytes() <= drive.disk().written_bytes());
            }
        }
    }
    snapshots.into_iter().for_each(|(disk, model)| check(&disk, &model));
    drives.truncate(1);
    let (last, model) = drives.pop().unwrap();
    assert_eq!(scratch.used_extents() * EXTENT_SIZE, last.disk().written_bytes());
    check(last.disk(), &model);
    drop(last);
    assert_eq!(scratch.files().len(), 0);
    held("random disk operations agree with the model", operations);
}

#[test]
fn hashing_a_large_disk_reads_only_what_was_written() {
    let scratch = Scratch::new(None, 0);
    let (base, disk) = FakeBase::disk(DiskSize::MAX);
    let mut drive = scratch.drive(&disk);
    let last = DiskSize::MAX / EXTENT_SIZE - 1;
    fill(&mut drive, 3..4, 1).unwrap();
    fill(&mut drive, last..last + 1, 2).unwrap();
    let first = drive.disk().clone().pages().unwrap();
    fill(&mut drive, 4..5, 3).unwrap();
    let second = drive.disk().clone().pages().unwrap();
    let changed = |old: &[Arc<HashPage>], new: &[Arc<HashPage>]| -> Vec<usize> {
        (0..old.len()).filter(|page| !Arc::ptr_eq(&old[*page], &new[*page])).collect()
    };
    assert_eq!((changed(&base.pages, &first), changed(&first, &second)), (vec![0, 4095], vec![0]));
    assert_eq!(second[0].extents()[2..5], [0xBA, 1, 3].map(|value| Digest::of(&[value; EXTENT_LEN])));
    assert_eq!((base.reads.load(Ordering::Relaxed), scratch.used_extents()), (0, 3));
}

#[test]
fn discarded_and_zeroed_extents_give_their_space_back() {
    let scratch = Scratch::new(None, 0);
    let mut drive = scratch.drive(&FakeBase::disk(4 << 20).1);
    fill(&mut drive, 0..32, 0).unwrap();
    assert_eq!(scratch.files().len(), 0, "zeros take no space");
    fill(&mut drive, 0..32, 1).unwrap();
    fill(&mut drive, 0..32, 2).unwrap();
    assert_eq!((scratch.used_extents(), drive.written_bytes()), (32, 32 * EXTENT_SIZE));
    drive.discard(0, 8 * EXTENT_SIZE).unwrap();
    drive.write_zeros(8 * EXTENT_SIZE, 8 * EXTENT_SIZE).unwrap();
    // A guest discards in blocks of its file system.
    (16 * 16..24 * 16).for_each(|block| drive.discard(block * 4096, 4096).unwrap());
    assert_eq!((scratch.used_extents(), drive.written_bytes()), (8, 8 * EXTENT_SIZE));
    assert!(store::is_zero(&read(&mut drive, 0, 24 * EXTENT_LEN)), "the base shows through");
}

#[test]
fn snapshot_copies_nothing_and_keeps_only_its_own_extents() {
    let scratch = Scratch::new(None, 0);
    let mut drive = scratch.drive(&FakeBase::disk(4 << 20).1);
    fill(&mut drive, 0..8, 1).unwrap();
    let snapshot = drive.disk().clone();
    drive.discard(4096, 4096).unwrap();
    assert_eq!(scratch.used_extents(), 8);
    drive.write(5, &[2]).unwrap();
    fill(&mut drive, 20..24, 3).unwrap();
    assert_eq!(scratch.used_extents(), 13);
    drop(drive);
    assert_eq!(scratch.used_extents(), 8);
    assert!(read(&mut scratch.drive(&snapshot), 0, 8 * EXTENT_LEN).iter().all(|byte| *byte == 1));
    drop(snapshot);
    assert_eq!(scratch.files().len(), 0);
}

#[test]
fn write_limit_applies_to_each_machine_and_discards_lift_it() {
    let scratch = Scratch::new(Some(4 * EXTENT_SIZE), 0);
    let mut drive = scratch.drive(&FakeBase::disk(4 << 20).1);
    assert!(matches!(fill(&mut drive, 0..5, 1), Err(DiskError::Limit { limit_bytes }) if limit_bytes == 4 * EXTENT_SIZE));
    assert!(matches!(drive.write(40 * EXTENT_SIZE, &[1]), Err(DiskError::Limit { .. })));
    assert_eq!(read(&mut drive, 4 * EXTENT_SIZE - 1, 2), [1, 0xBA]);

    // At the limit, a machine can still overwrite its own extents, also those that a branch shares.
    let image = drive.disk().clone();
    let mut branch = scratch.drive(&image);
    fill(&mut drive, 0..4, 2).unwrap();
    fill(&mut branch, 2..6, 3).unwrap();
    assert!(matches!(fill(&mut branch, 6..7, 3), Err(DiskError::Limit { .. })));
    drive.discard(0, EXTENT_SIZE).unwrap();
    fill(&mut drive, 4..5, 2).unwrap();
    assert_eq!((drive.written_bytes(), branch.written_bytes()), (4 * EXTENT_SIZE, 4 * EXTENT_SIZE));
}

#[test]
fn full_host_disk_fails_writes_but_not_reads_or_discards() {
    let scratch = Scratch::new(None, u64::MAX);
    let mut drive = scratch.drive(&FakeBase::disk(4 << 20).1);
    assert!(matches!(drive.write(0, &[1]), Err(DiskError::HostFull)));
    drive.discard(EXTENT_SIZE - 4096, 2 * EXTENT_SIZE).unwrap();
    assert_eq!(read(&mut drive, EXTENT_SIZE - 1, 2), [0xBA, 0]);
    assert_eq!((drive.written_bytes(), scratch.used_extents()), (0, 0));
}

#[test]
fn requests_outside_the_disk_have_no_effect() {
    let scratch = Scratch::new(None, 0);
    let (size, disk) = (2 << 20, FakeBase::disk(2 << 20).1);
    let mut drive = scratch.drive(&disk);
    for offset in [size - 1, size, size + 1, 1 << 48, u64::MAX - 1, u64::MAX] {
        let results = [
            drive.read(offset, &mut [0; 2]),
            drive.write(offset, &[1; 2]),
            drive.write_zeros(offset, 2),
            drive.discard(offset, 2),
        ];
        assert!(results.iter().all(|result| matches!(result, Err(DiskError::Outside))), "{offset}: {results:?}");
    }
    assert!(matches!(drive.discard(1, u64::MAX), Err(DiskError::Outside)));
    assert!(matches!(disk.read_extent(ExtentIndex(32)), Err(DiskError::Outside)));
    assert!(drive.disk().pages().unwrap() == disk.pages().unwrap());
}

#[test]
fn request_for_an_absent_extent_can_be_repeated() {
    let scratch = Scratch::new(None, 0);
    let (base, disk) = FakeBase::disk(2 << 20);
    let mut drive = scratch.drive(&disk);
    base.is_absent.store(true, Ordering::Relaxed);
    // Whole extents are written without the base.
    drive.write_zeros(0, EXTENT_SIZE).unwrap();
    let data = vec![1; EXTENT_LEN + 1];
    assert!(matches!(drive.write(EXTENT_SIZE, &data), Err(DiskError::Absent)));
    assert!(matches!(drive.read(2 * EXTENT_SIZE, &mut [0]), Err(DiskError::Absent)));
    assert!(matches!(drive.disk().pages(), Err(DiskError::Absent)));
    base.is_absent.store(false, Ordering::Relaxed);
    drive.write(EXTENT_SIZE, &data).unwrap();
    assert!(read(&mut drive, EXTENT_SIZE - 1, EXTENT_LEN + 3) == [&[0], &data[..], &[0xBA]].concat());
    assert_eq!(drive.disk().pages().unwrap()[0].data_count(), 15);
}

#[test]
fn hashed_extent_that_changes_on_the_host_is_reported_as_lost() {
    let scratch = Scratch::new(None, 0);
    let mut drive = scratch.drive(&FakeBase::disk(2 << 20).1);
    fill(&mut drive, 0..1, 1).unwrap();
    let snapshot = drive.disk().clone();
    snapshot.pages().unwrap();
    OpenOptions::new().write(true).open(&scratch.files()[0]).unwrap().write_all_at(&[2], 100).unwrap();
    assert!(matches!(snapshot.read_extent(ExtentIndex(0)), Err(DiskError::Lost(_))));
}
