//! Names, sharing between the images of a tenant, and isolation between tenants.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use store::fault::Operation;
use store::{Effort, Entry, StoreError, StoredImage, record};
use types::{EXTENT_SIZE, ExtentIndex, Tenant};

use crate::common::{
    FakeOrigin, LARGE, Sample, bytes_on_disk, digest, directory, extent, failure, name, open, packed_bytes, tenant,
};
use crate::faults;

#[test]
fn saved_image_survives_a_restart() {
    let root = directory();
    let sample = Sample::with_disk([1, 0, LARGE], 3000, &[(5, 2), (2999, 1)]);
    sample.save(&open(&root), "a");
    let store = open(&root);
    let entry = Entry { name: name("a"), digest: Some(sample.digest), data_bytes: 4 * EXTENT_SIZE, origin: None, stamp: None };
    assert_eq!(store.entries(), [entry]);
    sample.check(&store, "a");
    let image = store.open_image(&name("a")).unwrap();
    for (region, zeros) in [(0, 1), (1, 4), (1, 1500)] {
        assert!(image.read_extent(region, ExtentIndex(zeros)).unwrap().is_none());
    }
    assert_eq!(image.blobs().unwrap().len(), sample.blobs.len());
}

#[test]
fn hash_page_in_memory_is_shared_instead_of_read() {
    let root = directory();
    let store = open(&root);
    Sample::new([1, 2]).save(&store, "a");
    let first = store.open_image(&name("a")).unwrap();
    let page = first.page(0, 0).unwrap();

    let second = store.open_image(&name("a")).unwrap();
    second.share_pages();
    assert!(Arc::ptr_eq(second.page(0, 0).unwrap(), page));
}

#[test]
fn equal_extents_are_stored_once_and_compressed() {
    let root = directory();
    let store = open(&root);
    let (first, second) = (Sample::new([1, 2, 1, 0, 3]), Sample::with_disk([3, 4], 100, &[(7, 1), (90, 2)]));
    first.save(&store, "first");
    assert!(store.used_bytes() < EXTENT_SIZE / 4, "{} bytes", store.used_bytes());
    second.save(&store, "second");
    first.save(&store, "alias");
    let expected = packed_bytes([&first, &second]);
    assert_eq!((store.used_bytes(), bytes_on_disk(&store)), (expected, expected));
    assert_eq!(store.names_of(&tenant(), first.digest).len(), 2);
}

#[test]
fn blob_that_two_threads_write_at_once_is_stored_once() {
    let root = directory();
    let store = open(&root);
    let (first, second) = (store.hold(&tenant()).unwrap(), Mutex::new(store.hold(&tenant()).ok()));
    let thread = Arc::new(Mutex::new(None));
    let spawned = Arc::clone(&thread);
    let _hook = faults::install(&root, move |operation, _| {
        let second = second.lock().take_if(|_| matches!(operation, Operation::Write { .. }));
        if let Some(hold) = second {
            *spawned.lock() = Some(std::thread::spawn(move || hold.put(digest(1), &extent(1))));
            // Give the other thread time to find that the store lacks the blob.
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    });
    first.put(digest(1), &extent(1)).unwrap();
    let second = thread.lock().take().unwrap();
    second.join().unwrap().unwrap();
    assert_eq!(store.used_bytes(), record::encode(digest(1), &extent(1)).len() as u64);
}

#[test]
fn restart_reads_no_sealed_pack_and_opening_reads_only_the_head() {
    let root = directory();
    let store = open(&root);
    Sample::new(1..30).save(&store, "a");
    store.collect(None, Effort::Full).unwrap();
    drop(store);
    let reads = Arc::new(Mutex::new(0));
    let counter = Arc::clone(&reads);
    let _hook = faults::install(&root, move |operation, path| {
        *counter.lock() += u32::from(matches!(operation, Operation::Read) && path.extension().unwrap() == "pack");
        Ok(())
    });
    let store = open(&root);
    assert_eq!(*reads.lock(), 0);
    let image = store.open_image(&name("a")).unwrap();
    assert_eq!(*reads.lock(), 1);
    image.read_extent(0, ExtentIndex(7)).unwrap();
    assert_eq!(*reads.lock(), 3, "the head, a hash page and the extent");
}

#[test]
fn usage_predicts_what_a_removal_frees() {
    let root = directory();
    let store = open(&root);
    let (a, b) = (Sample::new([1, 2, 3]), Sample::new([3, 4]));
    a.save(&store, "a");
    b.save(&store, "b");
    b.save(&store, "b-again");
    let usage = store.usage(Some(&tenant())).unwrap().remove(0);
    let only_a = packed_bytes([&a, &b]) - packed_bytes([&b]);
    assert_eq!((usage.stored_bytes, usage.garbage_bytes), (packed_bytes([&a, &b]), 0));
    assert_eq!(usage.images.iter().map(|image| image.exclusive_bytes).collect::<Vec<_>>(), [only_a, 0, 0]);
    store.remove(&name("a")).unwrap();
    assert_eq!(store.usage(None).unwrap()[0].garbage_bytes, only_a);
    assert_eq!(store.collect(None, Effort::Full).unwrap().freed_bytes, only_a);
}

#[test]
fn names_are_never_overwritten() {
    let root = directory();
    let store = open(&root);
    let (a, b) = (Sample::new([1]), Sample::new([2]));
    a.save(&store, "a");
    b.save(&store, "b");
    assert!(matches!(failure(b.try_save(&store, &name("a"))), StoreError::NameTaken(_)));
    assert!(matches!(failure(store.rename(&name("b"), &name("a"))), StoreError::NameTaken(_)));
    store.rename(&name("b"), &name("b.json.tmp")).unwrap();
    for unknown in [name("b"), name("nobody/b")] {
        assert!(matches!(failure(store.open_image(&unknown)), StoreError::UnknownName(_)));
        assert!(matches!(failure(store.remove(&unknown)), StoreError::UnknownName(_)));
        assert!(matches!(failure(store.rename(&unknown, &unknown)), StoreError::UnknownName(_)));
    }
    drop(store);
    let store = open(&root);
    a.check(&store, "a");
    b.check(&store, "b.json.tmp");
}

#[test]
fn image_with_a_missing_extent_cannot_be_named_as_complete() {
    let root = directory();
    let store = open(&root);
    let image = StoredImage::create(store.hold(&tenant()).unwrap(), &Sample::new([1, 2]).manifest).unwrap();
    image.hold().put(digest(1), &extent(1)).unwrap();
    let error = failure(image.save_as(&name("a")));
    assert!(error.to_string().contains("extent 1 of region 0"), "{error}");
    assert_eq!(store.entries(), []);
}

#[test]
fn tenants_can_neither_read_nor_detect_each_others_content() {
    let root = directory();
    let store = open(&root);
    let (sample, spy): (_, Tenant) = (Sample::new(1..5), "spy".parse().unwrap());
    sample.save(&store, "secret");
    let bucket = FakeOrigin::durable();
    bucket.add(&tenant(), &sample);
    store.add_origin(bucket);
    let hold = store.hold(&spy).unwrap();
    for blob in sample.blobs.keys() {
        assert!(!hold.contains(*blob) && !hold.is_kept_elsewhere(*blob) && hold.get(*blob).unwrap().is_none());
    }
    assert!(store.find_image(&spy, sample.digest).unwrap().is_none());
    assert_eq!(store.names_of(&spy, sample.digest), []);
    failure(StoredImage::fetch(hold, sample.digest, None));
    assert_eq!(store.damage(&tenant(), sample.digest), None);

    // A manifest that lists the other tenant's extents gives no access to them.
    let image = StoredImage::create(store.hold(&spy).unwrap(), &sample.manifest).unwrap();
    assert_eq!(image.missing().unwrap().len(), 4);
    failure(image.read_extent(0, ExtentIndex(0)));
    drop(image);

    // Equal content costs the same as any other.
    sample.save(&store, "spy/copy");
    let usage = store.usage(Some(&spy)).unwrap();
    assert_eq!((usage.len(), usage[0].stored_bytes, usage[0].images.len()), (1, packed_bytes([&sample]), 1));
    store.remove(&name("spy/copy")).unwrap();
    assert_eq!(store.collect(Some(&tenant()), Effort::Full).unwrap().freed_bytes, 0);
    assert_eq!(store.collect(Some(&spy), Effort::Full).unwrap().freed_bytes, packed_bytes([&sample]));
    sample.check(&store, "secret");
}
