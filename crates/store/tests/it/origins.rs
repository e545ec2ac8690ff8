//! Transfers from origins that are honest, lie or fail.

use std::sync::Arc;

use store::{Effort, StoreError, StoredImage};
use types::manifest::HeadError;
use types::{Digest, EXTENT_LEN, ExtentIndex, ExtentMap, GuestAddress, LayerIndex, RegionKind};

use crate::common::{
    Behaviour, FakeOrigin, Sample, digest, directory, failure, name, open, open_with_limit, packed_bytes, tenant, transfer,
};

#[test]
fn transfer_moves_only_the_missing_blobs() {
    let root = directory();
    let store = open(&root);
    Sample::new([1, 2, 3]).save(&store, "base");
    let derived = Sample::new([1, 4, 3, 4, 0]);
    let origin = FakeOrigin::of(&derived);
    transfer(&store, &origin, derived.digest, &name("derived")).unwrap();
    assert_eq!(origin.take_delivered(), [derived.digest, derived.first_page(), digest(4)]);
    transfer(&store, &origin, derived.digest, &name("again")).unwrap();
    assert_eq!(origin.take_delivered(), []);
    derived.check(&store, "derived");
}

#[test]
fn transfer_that_fails_at_any_blob_resumes_there() {
    let sample = Sample::with_disk([1, 2, 3], 2000, &[(0, 4), (1999, 5)]);
    let origin = FakeOrigin::of(&sample);
    for delivered in 0..sample.blobs.len() {
        let root = directory();
        let store = open(&root);
        *origin.behaviour.lock() = Behaviour::FailingAfter(delivered);
        let error = failure(transfer(&store, &origin, sample.digest, &name("a")));
        assert!(matches!(&error, StoreError::Unavailable { cause, .. } if cause == "the fake origin is down"), "{error}");
        assert_eq!((store.entries().len(), store.damage(&tenant(), sample.digest)), (0, None));
        *origin.behaviour.lock() = Behaviour::Honest;
        transfer(&store, &origin, sample.digest, &name("a")).unwrap();
        assert_eq!(origin.take_delivered().len(), sample.blobs.len(), "a blob was delivered twice");
        sample.check(&store, "a");
    }
}

#[test]
fn lying_origin_is_passed_over_and_leaves_only_garbage() {
    let root = directory();
    let store = open(&root);
    let sample = Sample::new(1..5);
    let liar = FakeOrigin::of(&sample);
    *liar.behaviour.lock() = Behaviour::Lying;
    assert!(matches!(failure(transfer(&store, &liar, sample.digest, &name("a"))), StoreError::Damaged { .. }));

    let image = StoredImage::create(store.hold(&tenant()).unwrap(), &sample.manifest).unwrap();
    failure(image.fetch_missing(Some(&*liar), &mut |_, _| true));
    store.add_origin(Arc::clone(&liar) as _);
    failure(sample.read(&image));
    drop(image);

    store.add_origin(FakeOrigin::of(&sample));
    let image = transfer(&store, &liar, sample.digest, &name("a")).unwrap();
    assert_eq!(image.damage(), None);
    store.collect(None, Effort::Full).unwrap();
    assert_eq!(store.used_bytes(), packed_bytes([&sample]));
    sample.check(&store, "a");
}

#[test]
fn last_resort_is_asked_only_for_what_other_origins_lack() {
    let root = directory();
    let store = open(&root);
    let sample = Sample::new([1, 2]);
    let peers = FakeOrigin::last_resort();
    peers.add(&tenant(), &sample);
    store.add_origin(Arc::clone(&peers) as _);
    store.add_origin(FakeOrigin::of(&Sample::new([1])));
    sample.read(&StoredImage::create(store.hold(&tenant()).unwrap(), &sample.manifest).unwrap()).unwrap();
    assert_eq!(peers.take_delivered(), [digest(2)]);
}

#[test]
fn incomplete_image_is_readable_and_completes_after_a_restart() {
    let root = directory();
    let store = open(&root);
    let sample = Sample::new(1..=300);
    let origin = FakeOrigin::of(&sample);
    store.add_origin(Arc::clone(&origin) as _);
    let image = StoredImage::fetch(store.hold(&tenant()).unwrap(), sample.digest, None).unwrap();
    image.save_incomplete_as(&name("a"), "registry").unwrap();
    assert_eq!(origin.take_delivered().len(), 2);
    image.read_extent(0, ExtentIndex(299)).unwrap();
    image.prefetch([(0, ExtentIndex(298)), (0, ExtentIndex(299))]).unwrap();
    assert_eq!(origin.take_delivered(), [digest(300), digest(299)]);
    assert!(!image.fetch_missing(None, &mut |done, _| done == 0).unwrap(), "the transfer is stopped after one batch");
    let first_batch = origin.take_delivered().len();
    assert_eq!(store.scrub(None).unwrap().damaged, []);
    drop((image, store));

    let store = open(&root);
    store.collect(None, Effort::Full).unwrap();
    assert_eq!(store.entry(&name("a")).unwrap().origin.as_deref(), Some("registry"));
    let mut steps = Vec::new();
    let mut progress = |done, total| {
        steps.push((done, total));
        true
    };
    assert!(store.open_image(&name("a")).unwrap().fetch_missing(Some(&*origin), &mut progress).unwrap());
    assert!(steps.is_sorted() && steps.last().is_some_and(|(done, total)| done == total), "{steps:?}");
    assert_eq!(first_batch + origin.take_delivered().len(), 298);
    drop(store);

    let store = open(&root);
    assert_eq!(store.entry(&name("a")).unwrap().origin, None);
    sample.check(&store, "a");
}

#[test]
fn full_store_still_serves_reads_from_an_origin() {
    let root = directory();
    let sample = Sample::new(1..20);
    let store = open_with_limit(&root, 3000);
    store.add_origin(FakeOrigin::of(&sample));
    let image = StoredImage::fetch(store.hold(&tenant()).unwrap(), sample.digest, None).unwrap();
    sample.read(&image).unwrap();
    assert!(failure(image.fetch_missing(None, &mut |_, _| true)).is_full());
    assert!(store.used_bytes() <= 3000);
}

#[test]
fn invalid_images_with_matching_digests_are_rejected() {
    let root = directory();
    let store = open(&root);
    let fetch = |sample: &Sample| StoredImage::fetch(store.hold(&tenant())?, sample.digest, Some(&*FakeOrigin::of(sample)));
    let with_head = |frame: Vec<u8>| {
        let mut sample = Sample::new([1, 2]);
        sample.digest = Digest::of(&frame);
        sample.blobs.insert(sample.digest, frame);
        sample
    };
    let error = failure(fetch(&with_head(vec![7; 100])));
    assert!(matches!(error, StoreError::Head(HeadError::NotAManifest)), "{error}");

    let mut head = Sample::new([1, 2]).manifest.head().clone();
    head.regions[0].map = ExtentMap::from_data(3, &[], LayerIndex(0));
    let error = failure(fetch(&with_head(head.encode().unwrap())));
    assert!(error.to_string().contains("hash page 0 of region 0 is invalid"), "{error}");

    head.regions[0].map = ExtentMap::from_lengths([(2, types::Source::Zero)]).unwrap();
    let error = failure(fetch(&with_head(head.encode().unwrap())));
    assert!(error.to_string().contains("inconsistent manifest"), "{error}");

    for len in [1, EXTENT_LEN - 1, EXTENT_LEN + 1] {
        let sample = Sample::of_regions(vec![(RegionKind::Ram(GuestAddress(0)), 1, vec![(0, vec![1; len])])]);
        let image = transfer(&store, &FakeOrigin::of(&sample), sample.digest, &name("odd"));
        let error = failure(image.and_then(|image| image.read_extent(0, ExtentIndex(0))));
        assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
        store.remove(&name("odd")).unwrap_or_default();
    }
    store.collect(None, Effort::Full).unwrap();
    assert_eq!(store.used_bytes(), 0);
}
