//! Commits to a volume.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use rustix::io::Errno;
use store::fault::Operation;
use store::{Effort, Revision, Store, StoredImage};
use types::{DiskSize, ExtentIndex, HashPage, Head, Manifest};

use crate::common::{directory, extent, name, open, tenant};
use crate::faults;

/// Creates an empty volume of two hash pages.
fn empty(store: &Arc<Store>) -> Arc<StoredImage> {
    let head = Head::of_volume(DiskSize::from_bytes(128 << 20).unwrap(), vec![HashPage::zeros(1024).digest(); 2]);
    let manifest = Manifest::new(head, vec![vec![HashPage::zeros(1024); 2]]).unwrap();
    let stored = StoredImage::create(store.hold(&tenant()).unwrap(), &manifest).unwrap();
    stored.save_as(&name("first")).unwrap();
    stored
}

fn write(base: &StoredImage, at: u32, content: u32) -> Result<Arc<StoredImage>, store::StoreError> {
    let mut revision = Revision::of(base);
    revision.write(ExtentIndex(at), Some(&extent(content)))?;
    revision.commit_as(&name("live"))
}

#[test]
fn commits_survive_concurrent_collections_and_a_restart() {
    let (directory, is_done) = (directory(), AtomicBool::new(false));
    let store = open(&directory);
    let mut volume = empty(&store);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                store.collect(None, Effort::Full).unwrap();
            }
        });
        let written = (0..200).try_for_each(|round| write(&volume, round % 20 * 100, round + 1).map(|next| volume = next));
        is_done.store(true, Ordering::Relaxed);
        written.unwrap();
    });
    drop((volume, store));
    let store = open(&directory);
    let volume = store.open_image(&name("live")).unwrap();
    assert!((0..20).all(|slot| volume.read_extent(0, ExtentIndex(slot * 100)).unwrap() == Some(extent(181 + slot))));
    assert_eq!(store.entry(&name("live")).unwrap().data_bytes, 20 << 16);
    assert_eq!(store.open_image(&name("first")).unwrap().read_extent(0, ExtentIndex(0)).unwrap(), None);
}

#[test]
fn a_commit_fails_if_any_of_its_syncs_does() {
    let directory = directory();
    let store = open(&directory);
    let base = write(&empty(&store), 0, 1).unwrap();
    let fails_at = |number: &u32| {
        let (number, count) = (*number, AtomicU32::new(0));
        let is_failing = move |operation: Operation<'_>, _: &std::path::Path| {
            matches!(operation, Operation::Sync | Operation::SyncDirectory) && count.fetch_add(1, Ordering::Relaxed) == number
        };
        let faults = faults::fail(&directory, Errno::IO, is_failing);
        let has_failed = write(&base, 1, 2 + number).is_err();
        drop(faults);
        store.open_image(&name("live")).unwrap().verify().unwrap();
        has_failed
    };
    // The pack, the name's file and its directory.
    assert!((0..10).take_while(fails_at).count() >= 3);
}

#[test]
fn extents_that_only_an_unnamed_version_has_are_evicted() {
    let directory = directory();
    let store = open(&directory);
    let named = write(&empty(&store), 0, 1).unwrap();
    let unnamed = write(&named, 1, 2).unwrap();
    named.save_as(&name("kept")).unwrap();
    store.remove(&name("live")).unwrap();
    let stored = || [1, 2].map(|content| unnamed.hold().contains(store::extent_digest(&extent(content))));
    store.collect(None, Effort::Full).unwrap();
    assert_eq!(stored(), [true, true]);
    store.collect(None, Effort::Evict { bytes: u64::MAX }).unwrap();
    assert_eq!(stored(), [true, false]);
}
