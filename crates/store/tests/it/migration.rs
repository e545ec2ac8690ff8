//! Moving the image files of earlier releases into the store.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use store::archive::ArchiveError;
use store::fault::Operation;
use store::migrate::{Migration, ORIGIN};
use store::{Effort, Limits, Store, StoreError};
use tempfile::TempDir;
use types::{DiskSize, EXTENT_SIZE};

use crate::common::{Sample, corrupt, digest, directory, failure, files, name, open, packed_bytes, seed, tenant};
use crate::faults;
use crate::journal::{Journal, Survivors};

/// A limit that holds the test images, but is smaller than their files, so that these are freed while they are copied.
const SHORT_OF_SPACE: Limits = Limits { size_bytes: Some(EXTENT_SIZE), reserve_bytes: 0 };

type Images = [(&'static str, Sample)];

fn images() -> Vec<(&'static str, Sample)> {
    let a = Sample::with_disk([1, 0, 2], 2, &[(1, 3)]);
    vec![("a", a.clone()), ("a-again", a), ("b", Sample::new([2, 4])), ("other/a", Sample::new([1, 5]))]
}

fn file_of(root: impl AsRef<Path>, image: &str) -> PathBuf {
    root.as_ref().join("images").join(format!("{}.img", name(image).file_stem()))
}

fn write_file(path: &Path, sample: &Sample) {
    let (file, (len, parts)) = (File::create(path).unwrap(), sample.archive_parts());
    file.set_len(len).unwrap();
    parts.into_iter().for_each(|(offset, bytes)| file.write_all_at(&bytes, offset).unwrap());
}

/// Creates the data directory of an earlier release.
fn old_directory(images: &Images) -> TempDir {
    let root = directory();
    fs::create_dir(root.path().join("images")).unwrap();
    images.iter().for_each(|(image, sample)| write_file(&file_of(&root, image), sample));
    root
}

fn start(root: impl AsRef<Path>, limits: Limits) -> Result<(Arc<Store>, Migration), StoreError> {
    let store = Store::open(root.as_ref(), limits)?;
    let migration = Migration::open(&store, &root.as_ref().join("images"))?;
    Ok((store, migration))
}

fn old_files(root: impl AsRef<Path>) -> usize {
    files(root.as_ref().join("images"), "").len()
}

/// Restarts after an interrupted migration, and checks that it completes with all images intact.
fn resume(root: &Path, limits: Limits, images: &Images, reads_first: bool) -> Result<(), StoreError> {
    let (store, migration) = start(root, limits)?;
    let read_all = |store| images.iter().try_for_each(|(image, sample)| sample.read_named(store, &name(image)));
    if reads_first {
        read_all(&store)?;
    }
    assert_eq!((migration.finish(&|| true)?, old_files(root)), (0, 0));
    assert!(store.entries().iter().all(|entry| entry.origin.is_none()));
    let restarted = open(root);
    read_all(&restarted)
}

#[test]
fn images_keep_their_digests_and_are_usable_before_they_are_copied() {
    let images = images();
    let root = old_directory(&images);
    fs::write(root.path().join("images/upload.importing"), "x").unwrap();
    let (store, migration) = start(&root, Limits::default()).unwrap();
    assert_eq!(store.entries().len(), images.len());
    assert!(store.entries().iter().all(|entry| entry.origin.as_deref() == Some(ORIGIN)));
    assert!(!store.hold(&tenant()).unwrap().contains(digest(1)), "adopting copied an extent");
    assert_eq!(migration.finish(&|| false).unwrap(), images.len());
    store.rename(&name("b"), &name("renamed")).unwrap();
    images[0].1.check(&store, "a");
    assert_eq!((migration.finish(&|| true).unwrap(), old_files(&root)), (0, 0));
    assert_eq!(store.used_bytes(), packed_bytes([&images[0].1, &images[2].1]) + packed_bytes([&images[3].1]));
    images[2].1.check(&store, "renamed");
    images[3].1.check(&store, "other/a");

    // A file that is copied into the directory later is adopted too.
    write_file(&file_of(&root, "late"), &Sample::new([9]));
    assert!(migration.adopt().unwrap().is_empty());
    Sample::new([9]).check(&store, "late");
}

#[test]
fn migration_survives_a_kill_at_any_step() {
    let images = images();
    for limits in [Limits::default(), SHORT_OF_SPACE] {
        for step in 0.. {
            let root = old_directory(&images);
            let seen = Arc::new(AtomicUsize::new(0));
            let counter = Arc::clone(&seen);
            let hook = faults::install(&root, move |operation, _| {
                let is_killed = !matches!(operation, Operation::Read) && counter.fetch_add(1, Ordering::Relaxed) >= step;
                if is_killed { Err(io::Error::other("killed")) } else { Ok(()) }
            });
            start(&root, limits).and_then(|(_, migration)| migration.finish(&|| true)).unwrap_or_default();
            drop(hook);
            resume(root.path(), limits, &images, step % 2 == 0).unwrap_or_else(|error| panic!("step {step}: {error}"));
            if seen.load(Ordering::Relaxed) <= step {
                assert!(step > 50, "the migration has only {step} steps");
                break;
            }
        }
    }
}

#[test]
fn migration_survives_a_power_cut_at_any_step() {
    let (images, mut dice) = (images(), fastrand::Rng::with_seed(seed()));
    let images = &images[1..3];
    let root = old_directory(images);
    let moments = Arc::new(Mutex::new(vec![Journal::new(root.path())]));
    let shared = Arc::clone(&moments);
    let hook = faults::install(&root, move |operation, path| {
        if !matches!(operation, Operation::Read) {
            let mut moments = shared.lock();
            let mut journal = moments.last().unwrap().clone();
            journal.record(operation, path);
            moments.push(journal);
        }
        Ok(())
    });
    start(&root, SHORT_OF_SPACE).unwrap().1.finish(&|| true).unwrap();
    drop(hook);
    let moments = std::mem::take(&mut *moments.lock());
    for (step, journal) in moments.iter().enumerate() {
        for survivors in Survivors::ALL {
            let left = directory();
            journal.cut_power(survivors, &mut dice, left.path());
            let resumed = resume(left.path(), SHORT_OF_SPACE, images, dice.bool());
            resumed.unwrap_or_else(|error| panic!("step {step}, keeping {survivors:?}: {error}"));
        }
    }
}

#[test]
fn file_is_freed_while_it_is_copied_unless_it_has_another_link() {
    for is_linked in [false, true] {
        let sample = Sample::new(1..=16);
        let root = old_directory(&[("a", sample.clone())]);
        let file = File::open(file_of(&root, "a")).unwrap();
        let backup = root.path().join("backup");
        if is_linked {
            fs::hard_link(file_of(&root, "a"), &backup).unwrap();
        }
        resume(root.path(), SHORT_OF_SPACE, &[("a", sample.clone())], false).unwrap();
        if is_linked {
            assert!(fs::read(backup).unwrap() == sample.archive());
        } else {
            assert!(file.metadata().unwrap().blocks() * 512 < 2 * EXTENT_SIZE);
        }
    }
}

#[test]
fn sparse_file_of_256_gib_is_migrated_by_reading_only_its_data() {
    let extents = u32::try_from(DiskSize::MAX / EXTENT_SIZE).unwrap();
    let images = [("a", Sample::with_disk([1], extents, &[(7, 2), (extents - 1, 3)]))];
    resume(old_directory(&images).path(), Limits::default(), &images, false).unwrap();
}

#[test]
fn invalid_files_are_refused_and_kept() {
    let root = old_directory(&[("good", Sample::new([1])), ("taken", Sample::new([2]))]);
    Sample::new([3]).save(&open(&root), "taken");
    let archive = Sample::new([4]).archive();
    fs::write(file_of(&root, "empty"), "").unwrap();
    fs::write(file_of(&root, "long"), [&archive[..], &[0]].concat()).unwrap();
    fs::write(file_of(&root, "short"), &archive[..archive.len() - 1]).unwrap();
    fs::write(root.path().join("outside"), &archive).unwrap();
    std::os::unix::fs::symlink(root.path().join("outside"), file_of(&root, "link")).unwrap();
    fs::create_dir(file_of(&root, "directory")).unwrap();
    rustix::fs::mknodat(rustix::fs::CWD, file_of(&root, "fifo"), rustix::fs::FileType::Fifo, 0o600.into(), 0).unwrap();
    let (store, migration) = start(&root, Limits::default()).unwrap();
    assert_eq!(migration.finish(&|| true).unwrap(), 0);
    let refused = migration.adopt().unwrap();
    let errors: Vec<&ArchiveError> = refused.values().map(|refused| &*refused.error).collect();
    use ArchiveError::{NotAnImage, TooLong, Truncated};
    assert!(
        matches!(errors[..], [NotAnImage, TooLong { .. }, Truncated { .. }, ArchiveError::Store(StoreError::NameTaken(_))]),
        "{refused:?}"
    );
    assert_eq!(store.entries().len(), 2);
    Sample::new([3]).check(&store, "taken");
    migration.rename_refused(&name("taken"), &name("free")).unwrap();
    migration.remove_refused(&name("empty")).unwrap();
    assert_eq!(migration.adopt().unwrap().into_keys().collect::<Vec<_>>(), [name("long"), name("short")]);
    Sample::new([2]).check(&store, "free");
}

#[test]
fn corrupt_extent_of_a_file_damages_only_its_image() {
    let (bad, good) = (Sample::new([1, 2]), Sample::new([1, 3]));
    let root = old_directory(&[("good", good.clone())]);
    let mut archive = bad.archive();
    *archive.last_mut().unwrap() ^= 1;
    fs::write(file_of(&root, "bad"), archive).unwrap();
    let (store, migration) = start(&root, Limits::default()).unwrap();
    let error = failure(migration.finish(&|| true));
    assert!(error.to_string().contains("extent 1 of region 0"), "{error}");
    good.check(&store, "good");
    failure(bad.read_named(&store, &name("bad")));
    assert_eq!((migration.finish(&|| true).unwrap(), old_files(&root)), (1, 1));
    store.remove(&name("bad")).unwrap();
    assert_eq!((migration.finish(&|| true).unwrap(), old_files(&root)), (0, 0));
}

#[test]
fn file_of_a_removed_image_stays_while_the_image_is_open() {
    let sample = Sample::new([1, 2]);
    let root = old_directory(&[("a", sample.clone())]);
    let (store, migration) = start(&root, Limits::default()).unwrap();
    let image = store.open_image(&name("a")).unwrap();
    store.remove(&name("a")).unwrap();
    assert_eq!(migration.finish(&|| true).unwrap(), 1);
    store.collect(None, Effort::Full).unwrap();
    sample.read(&image).unwrap();
    drop(image);
    assert_eq!((migration.finish(&|| true).unwrap(), old_files(&root)), (0, 0));
    assert_eq!(start(&root, Limits::default()).unwrap().0.entries(), []);
}

#[test]
fn file_repairs_its_manifest_and_outlives_a_corrupt_name() {
    let sample = Sample::new([1, 2]);
    let root = old_directory(&[("a", sample.clone())]);
    let (store, _) = start(&root, Limits::default()).unwrap();
    [sample.digest, sample.first_page()].into_iter().for_each(|blob| corrupt(&store, blob));
    sample.check(&store, "a");
    fs::write(store.path().join("default/names/a.json"), "{").unwrap();
    drop(store);
    let (_, migration) = start(&root, Limits::default()).unwrap();
    assert_eq!((migration.finish(&|| true).unwrap(), old_files(&root)), (1, 1));
}
