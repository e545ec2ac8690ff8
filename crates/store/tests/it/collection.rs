//! The garbage collector: what it frees, what protects blobs from it, and operations at each point of a collection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use store::fault::Operation;
use store::{Collected, Effort, Store, StoredImage};

use crate::common::{
    FakeOrigin, LARGE, Sample, bytes_on_disk, digest, directory, extent, files, name, open, packed_bytes, tenant, transfer,
};
use crate::faults;

#[test]
fn removing_an_image_frees_only_its_own_blobs() {
    let root = directory();
    let store = open(&root);
    let (kept, removed) = (Sample::new([1, 2, 3]), Sample::new([2, 3, 4, 5]));
    kept.save(&store, "kept");
    removed.save(&store, "removed");
    store.remove(&name("removed")).unwrap();
    let collected = store.collect(None, Effort::Routine).unwrap();
    let (before, after) = (packed_bytes([&kept, &removed]), packed_bytes([&kept]));
    assert_eq!(collected, Collected { freed_bytes: before - after, moved_bytes: after });
    assert_eq!((store.used_bytes(), bytes_on_disk(&store)), (after, after));
    kept.check(&store, "kept");
    assert_eq!(store.collect(None, Effort::Full).unwrap(), Collected::default());
}

#[test]
fn replacing_a_name_frees_its_image_and_keeps_one_that_had_lost_its_own() {
    let root = directory();
    let store = open(&root);
    let (old, new) = (Sample::new([1, 2, 3]), Sample::new([3, 4]));
    old.save(&store, "app");
    new.save(&store, "entry");
    let image = store.open_image(&name("entry")).unwrap();
    store.remove(&name("entry")).unwrap();
    store.collect(None, Effort::Full).unwrap();
    image.save_replacing(&name("app")).unwrap();
    drop(image);
    store.collect(None, Effort::Full).unwrap();
    assert_eq!(store.used_bytes(), packed_bytes([&new]));
    drop(store);
    new.check(&open(&root), "app");
}

#[test]
fn routine_collection_does_not_rewrite_a_pack_for_a_little_garbage() {
    let root = directory();
    let store = open(&root);
    let kept = Sample::new(1..20);
    kept.save(&store, "kept");
    Sample::new([30]).save(&store, "removed");
    store.remove(&name("removed")).unwrap();
    assert_eq!(store.collect(None, Effort::Routine).unwrap(), Collected::default());
    store.collect(None, Effort::Full).unwrap();
    assert_eq!(store.used_bytes(), packed_bytes([&kept]));
}

#[test]
fn open_image_outlives_its_name() {
    let root = directory();
    let store = open(&root);
    let sample = Sample::new(1..5);
    sample.save(&store, "a");
    let image = store.open_image(&name("a")).unwrap();
    store.remove(&name("a")).unwrap();
    assert_eq!(store.collect(None, Effort::Full).unwrap().freed_bytes, 0);
    assert!(store.is_held(&tenant(), sample.digest));
    sample.read(&image).unwrap();
    drop(image);
    assert!(!store.is_held(&tenant(), sample.digest));
    store.collect(None, Effort::Routine).unwrap();
    assert_eq!(store.used_bytes(), 0);
}

#[test]
fn holds_protect_the_blobs_of_unfinished_saves() {
    let root = directory();
    let store = open(&root);
    Sample::new([1, 2]).save(&store, "old");
    // The save finds extents 1 and 2 in the store, so it does not write them.
    let sample = Sample::new([1, 2, 3]);
    let image = StoredImage::create(store.hold(&tenant()).unwrap(), &sample.manifest).unwrap();
    assert_eq!(image.missing().unwrap().iter().map(|wanted| wanted.digest).collect::<Vec<_>>(), [digest(3)]);
    let hold = store.hold(&tenant()).unwrap();
    hold.put(digest(8), &extent(8)).unwrap();
    hold.cache(digest(9), &extent(9)).unwrap();
    store.remove(&name("old")).unwrap();
    store.collect(None, Effort::Full).unwrap();
    assert_eq!([8, 9].map(|content| hold.contains(digest(content))), [true, false]);
    image.hold().put(digest(3), &extent(3)).unwrap();
    image.save_as(&name("new")).unwrap();
    drop((image, hold));
    store.collect(None, Effort::Full).unwrap();
    sample.check(&store, "new");
    assert_eq!(store.used_bytes(), packed_bytes([&sample]));
}

#[test]
fn a_save_after_a_collection_asks_for_exactly_the_freed_extents() {
    let root = directory();
    let store = open(&root);
    let missing = |sample: &Sample| {
        let image = StoredImage::create(store.hold(&tenant()).unwrap(), &sample.manifest).unwrap();
        image.missing().unwrap().iter().map(|wanted| wanted.digest).collect::<Vec<_>>()
    };
    let (kept, removed) = (Sample::new([1, 2]), Sample::new([2, 3]));
    kept.save(&store, "kept");
    removed.save(&store, "removed");
    // From here on, the store remembers that it has all extents of both hash pages.
    assert_eq!((missing(&kept), missing(&removed)), (vec![], vec![]));
    store.remove(&name("removed")).unwrap();
    store.collect(None, Effort::Full).unwrap();
    assert_eq!((missing(&kept), missing(&removed)), (vec![], vec![digest(3)]));
}

/// Runs `interrupt` at each point at which a collection reads or removes a file, with a fresh store each time. The store has the
/// image `kept`, and the blobs of `garbage`. `check` runs after the collection.
fn at_each_point<T: Send + 'static>(
    interrupt: fn(&Arc<Store>, &Sample, &Sample) -> T,
    check: fn(&Arc<Store>, &Sample, &Sample, T),
) {
    let (kept, garbage) = (Sample::new([1, 2, 3]), Sample::new([3, 4, 5]));
    for point in 0.. {
        let root = directory();
        let store = open(&root);
        kept.save(&store, "kept");
        garbage.save(&store, "garbage");
        store.remove(&name("garbage")).unwrap();
        let (seen, outcome) = (AtomicUsize::new(0), Arc::new(Mutex::new(None)));
        let shared = (Arc::clone(&store), kept.clone(), garbage.clone(), Arc::clone(&outcome));
        let hook = faults::install(&root, move |operation, _| {
            if matches!(operation, Operation::Read | Operation::Remove) && seen.fetch_add(1, Ordering::Relaxed) == point {
                *shared.3.lock() = Some(interrupt(&shared.0, &shared.1, &shared.2));
            }
            Ok(())
        });
        store.collect(None, Effort::Full).unwrap();
        drop(hook);
        let Some(outcome) = outcome.lock().take() else {
            assert!(point > 6, "the collection has only {point} points");
            break;
        };
        check(&store, &kept, &garbage, outcome);
    }
}

#[test]
fn garbage_can_be_saved_again_at_any_point_of_a_collection() {
    at_each_point(|store, _, garbage| garbage.save(store, "again"), |store, _, garbage, ()| garbage.check(store, "again"));
}

#[test]
fn garbage_can_be_transferred_again_at_any_point_of_a_collection() {
    at_each_point(
        |store, _, garbage| drop(transfer(store, &FakeOrigin::of(garbage), garbage.digest, &name("again")).unwrap()),
        |store, _, garbage, ()| garbage.check(store, "again"),
    );
}

#[test]
fn image_can_be_opened_and_removed_at_any_point_of_a_collection() {
    at_each_point(
        |store, _, _| {
            let image = store.open_image(&name("kept")).unwrap();
            store.remove(&name("kept")).unwrap();
            image
        },
        |store, kept, _, image| {
            store.collect(None, Effort::Full).unwrap();
            kept.read(&image).unwrap();
        },
    );
}

#[test]
fn read_follows_a_record_that_is_moved_under_it() {
    let root = directory();
    let store = open(&root);
    let kept = Sample::new([1]);
    kept.save(&store, "kept");
    let hold = store.hold(&tenant()).unwrap();
    hold.cache(digest(2), &extent(2)).unwrap();
    let collector = Mutex::new(Some(Arc::clone(&store)));
    let _hook = faults::install(&root, move |_, _| {
        let first = collector.lock().take();
        if let Some(store) = first {
            assert!(store.collect(None, Effort::Full).unwrap().moved_bytes > 0);
        }
        Ok(())
    });
    assert!(hold.get(digest(1)).unwrap() == Some(extent(1)));
    assert!(!hold.contains(digest(2)));
    assert_eq!(store.corrupt_records(), 0);
}

#[test]
fn small_packs_are_merged() {
    let root = directory();
    let store = open(&root);
    let samples: Vec<Sample> = (1..=50).map(|content| Sample::new([content])).collect();
    for (number, sample) in samples.iter().enumerate() {
        sample.save(&store, &number.to_string());
        // Each collection closes the open pack.
        store.collect(None, Effort::Full).unwrap();
        assert!(files(&root, ".pack").len() <= 17);
    }
    samples.iter().enumerate().for_each(|(number, sample)| sample.check(&store, &number.to_string()));
}

#[test]
fn image_that_spans_packs_is_collected_pack_by_pack() {
    let root = tempfile::tempdir().unwrap();
    let store = open(&root);
    let (large, small) = (Sample::new(LARGE..LARGE + 600), Sample::new([LARGE, LARGE + 599]));
    large.save(&store, "large");
    small.save(&store, "small");
    assert_eq!(files(&root, ".pack").len(), 2);
    assert_eq!(files(&root, ".index").len(), 1, "the full pack is sealed");
    large.check(&store, "large");
    store.remove(&name("large")).unwrap();
    store.collect(None, Effort::Routine).unwrap();
    assert_eq!(bytes_on_disk(&store), packed_bytes([&small]));
    small.check(&store, "small");
}
