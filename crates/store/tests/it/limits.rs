//! The size limit, a full disk, failing writes, and the eviction of extents that a durable origin keeps.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::io::Errno;
use store::fault::Operation;
use store::{Effort, Limits, Store, StoreError, StoredImage};
use types::EXTENT_SIZE;

use crate::common::{
    Behaviour, FakeOrigin, LARGE, Sample, bytes_on_disk, digest, directory, extent, failure, files, name, open,
    open_with_limit, packed_bytes, tenant,
};
use crate::faults;

/// Returns one of a series of images that have four incompressible extents each and share none.
fn large(number: u32) -> Sample {
    Sample::new((0..4).map(|extent| LARGE + 4 * number + extent))
}

#[test]
fn save_beyond_the_limit_fails_until_an_image_is_removed() {
    let root = directory();
    let limit_bytes = 7 * EXTENT_SIZE;
    let store = open_with_limit(&root, limit_bytes);
    large(0).save(&store, "first");
    assert_eq!(store.free_bytes().unwrap(), limit_bytes - store.used_bytes());
    for second in ["second", "other/second"] {
        let error = failure(large(1).try_save(&store, &name(second)));
        assert!(matches!(error, StoreError::OverLimit { .. }) && error.is_full(), "{error}");
        assert!(bytes_on_disk(&store) <= limit_bytes);
    }
    // An image that adds nothing still fits.
    large(0).save(&store, "alias");
    large(0).check(&store, "first");
    ["first", "alias"].into_iter().for_each(|text| store.remove(&name(text)).unwrap());
    large(2).save(&store, "other/third");
    large(2).check(&store, "other/third");
}

#[test]
fn write_at_the_limit_collects_until_it_fits() {
    let root = directory();
    let store = open(&root);
    // The first pack is all garbage, but small. The second has enough garbage, but too little for a routine collection.
    Sample::new([1]).save(&store, "tiny");
    store.collect(None, Effort::Full).unwrap();
    Sample::new(LARGE..LARGE + 10).save(&store, "kept");
    Sample::new([LARGE + 10, LARGE + 11]).save(&store, "removed");
    ["tiny", "removed"].into_iter().for_each(|text| store.remove(&name(text)).unwrap());
    let used_bytes = store.used_bytes();
    drop(store);
    let store = open_with_limit(&root, used_bytes);
    assert!(store.is_short_of_space());
    store.hold(&tenant()).unwrap().put(digest(LARGE + 12), &extent(LARGE + 12)).unwrap();
}

#[test]
fn reserve_of_the_file_system_is_left_free() {
    let root = directory();
    let store = Store::open(root.path(), Limits { size_bytes: None, reserve_bytes: u64::MAX }).unwrap();
    let error = failure(large(0).try_save(&store, &name("a")));
    assert!(matches!(error, StoreError::DiskFull { .. }) && error.to_string().contains("keeps a reserve of"), "{error}");
    assert_eq!((store.free_bytes().unwrap(), bytes_on_disk(&store)), (0, 0));
}

#[test]
fn space_can_be_freed_on_a_full_disk() {
    let root = directory();
    let store = open(&root);
    large(0).save(&store, "kept");
    store.collect(None, Effort::Full).unwrap();
    large(1).save(&store, "removed");
    let _full =
        faults::fail(&root, Errno::NOSPC, |operation, _| matches!(operation, Operation::Create | Operation::Write { .. }));
    assert!(matches!(failure(large(2).try_save(&store, &name("new"))), StoreError::DiskFull { .. }));
    store.remove(&name("removed")).unwrap();
    store.collect(None, Effort::Routine).unwrap();
    assert_eq!(bytes_on_disk(&store), packed_bytes([&large(0)]));
    large(0).check(&store, "kept");
}

#[test]
fn save_that_fails_at_any_operation_leaves_nothing_and_can_be_retried() {
    let (old, new) = (Sample::new([1, 2]), Sample::new([2, 3]));
    for point in 0.. {
        let root = directory();
        let store = open(&root);
        old.save(&store, "old");
        store.collect(None, Effort::Full).unwrap();
        let seen = AtomicUsize::new(0);
        let hook = faults::fail(&root, Errno::IO, move |_, _| seen.fetch_add(1, Ordering::Relaxed) == point);
        let saved = new.try_save(&store, &name("new")).map(drop);
        drop(hook);
        if saved.is_ok() {
            assert!(point > 8, "a failure of operation {point} was ignored");
            break;
        }
        let error = failure(saved);
        assert!(matches!(error, StoreError::Io { .. }), "operation {point}: {error}");
        assert_eq!(store.entry(&name("new")), None, "operation {point}");
        store.collect(None, Effort::Full).unwrap();
        assert_eq!(bytes_on_disk(&store), packed_bytes([&old]), "operation {point}");
        assert_eq!(files(&root, ".tmp").len(), 0, "operation {point}");
        new.save(&store, "new");
        old.check(&store, "old");
        new.check(&store, "new");
    }
}

/// After a failed sync the kernel may drop the data, and a second sync then succeeds without writing it.
#[test]
fn blobs_of_a_failed_sync_are_written_again() {
    let root = directory();
    let store = open(&root);
    let sample = Sample::new([1, 2]);
    let image = sample.write(&store, &tenant()).unwrap();
    let hook = faults::fail(&root, Errno::IO, |operation, _| matches!(operation, Operation::Sync));
    failure(Sample::new([3]).try_save(&store, &name("other")));
    drop(hook);
    failure(image.save_as(&name("a")));
    assert_eq!(image.missing().unwrap().len(), 2);
    sample.save(&store, "a");
    sample.check(&store, "a");
}

#[test]
fn name_whose_file_is_gone_is_not_listed() {
    let root = directory();
    let store = open(&root);
    Sample::new([1]).save(&store, "removed");
    let hook = faults::fail(root.path().join("store/default/names"), Errno::IO, |operation, _| {
        matches!(operation, Operation::SyncDirectory)
    });
    failure(Sample::new([2]).try_save(&store, &name("added")));
    failure(store.remove(&name("removed")));
    drop(hook);
    let listed = store.entries();
    drop(store);
    assert_eq!(listed, open(&root).entries());
}

#[test]
fn library_larger_than_the_limit_is_served_through_a_durable_origin() {
    let root = directory();
    let limit_bytes = 20 * EXTENT_SIZE;
    let store = open_with_limit(&root, limit_bytes);
    let bucket = FakeOrigin::durable();
    store.add_origin(Arc::clone(&bucket) as _);
    large(100).save(&store, "only-here");
    large(0).save(&store, "other/only-here");
    for number in 0..12 {
        large(number).save(&store, &number.to_string());
        bucket.add(&tenant(), &large(number));
        assert!(store.used_bytes() <= limit_bytes);
    }
    (0..12).for_each(|number| large(number).check(&store, &number.to_string()));
    assert!(bytes_on_disk(&store) <= limit_bytes);
    assert!(bucket.take_delivered().len() >= 9 * 4);
    let scrubbed = store.scrub(None).unwrap();
    assert!(scrubbed.damaged.is_empty() && scrubbed.repaired.is_empty(), "evicted extents are not damage: {scrubbed:?}");

    // Manifests, and extents that have no other copy, are never evicted.
    store.collect(None, Effort::Evict { bytes: u64::MAX }).unwrap();
    *bucket.behaviour.lock() = Behaviour::FailingAfter(0);
    large(100).check(&store, "only-here");
    large(0).check(&store, "other/only-here");
    let evicted = store.open_image(&name("3")).unwrap();
    evicted.manifest().unwrap();
    assert!(matches!(failure(large(3).read(&evicted)), StoreError::Unavailable { .. }));
    assert_eq!(evicted.damage(), None);
}

#[test]
fn least_recently_used_extents_are_evicted_first() {
    let root = directory();
    let store = open(&root);
    let bucket = FakeOrigin::durable();
    store.add_origin(Arc::clone(&bucket) as _);
    for number in 0..5 {
        large(number).save(&store, &number.to_string());
        bucket.add(&tenant(), &large(number));
        store.collect(None, Effort::Full).unwrap();
    }
    let order = [3, 0, 4, 2, 1];
    order.into_iter().for_each(|number| large(number).check(&store, &number.to_string()));
    store.usage(None).unwrap();
    let hold = store.hold(&tenant()).unwrap();
    for evicted in 1..=order.len() {
        store.collect(None, Effort::Evict { bytes: 1 }).unwrap();
        let left: Vec<u32> = order.into_iter().filter(|number| hold.contains(digest(LARGE + 4 * number))).collect();
        assert_eq!(left, order[evicted..]);
    }
}

#[test]
fn a_save_after_an_eviction_sees_that_extents_are_gone() {
    let root = directory();
    let store = open(&root);
    let (bucket, sample) = (FakeOrigin::durable(), large(0));
    store.add_origin(Arc::clone(&bucket) as _);
    sample.save(&store, "a");
    bucket.add(&tenant(), &sample);
    let page = Arc::clone(store.open_image(&name("a")).unwrap().page(0, 0).unwrap());
    let absent = || store.hold(&tenant()).unwrap().claim_page(&page);
    assert!(absent().is_empty());
    store.collect(None, Effort::Evict { bytes: u64::MAX }).unwrap();
    assert_eq!(absent(), [0, 1, 2, 3]);
}

#[test]
fn extents_of_an_unfinished_save_are_not_evicted() {
    let root = directory();
    let store = open(&root);
    let bucket = FakeOrigin::durable();
    store.add_origin(Arc::clone(&bucket) as _);
    large(0).save(&store, "a");
    bucket.add(&tenant(), &large(0));
    let saving = StoredImage::create(store.hold(&tenant()).unwrap(), &Sample::new([LARGE]).manifest).unwrap();
    store.collect(None, Effort::Evict { bytes: u64::MAX }).unwrap();
    assert_eq!([LARGE, LARGE + 1].map(|content| saving.hold().contains(digest(content))), [true, false]);
}
