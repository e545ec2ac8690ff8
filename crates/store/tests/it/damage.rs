//! Corrupt packs, index files and name files: no wrong byte is returned, damage is reported, and other copies repair it.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::io::Errno;
use store::archive::Import;
use store::fault::Operation;
use store::{Effort, Limits, Scrubbed, Store, StoreError};
use types::ExtentIndex;

use crate::common::{
    FakeOrigin, Sample, corrupt, count, digest, directory, failure, files, name, open, packed_bytes, seed, tenant,
};
use crate::faults;

/// Saves the images `a` and `b`, which share extent 3, into one sealed pack.
fn fill(store: &Arc<Store>) -> (Sample, Sample) {
    let (a, b) = (Sample::new([1, 2, 3]), Sample::new([3, 4, 5]));
    a.save(store, "a");
    b.save(store, "b");
    store.collect(None, Effort::Full).unwrap();
    (a, b)
}

#[test]
fn corrupt_blob_fails_its_reads_until_an_origin_repairs_it() {
    for kind in 0..3 {
        let root = directory();
        let store = open(&root);
        let (a, b) = fill(&store);
        let (blob, place) =
            [(a.digest, "the manifest head"), (a.first_page(), "hash page 0 of region 0"), (digest(2), "extent 1 of region 0")]
                [kind];
        corrupt(&store, blob);
        let error = failure(a.read_named(&store, &name("a")));
        assert!(matches!(&error, StoreError::Damaged { what } if what.contains(place)), "{error}");
        assert_eq!(store.damage(&tenant(), a.digest), Some(error.to_string()));
        assert_eq!((store.corrupt_records(), store.damage(&tenant(), b.digest)), (1, None));
        let usage = store.usage(None).unwrap().remove(0);
        assert_eq!(usage.images.iter().map(|image| image.damage.is_some()).collect::<Vec<_>>(), [true, false]);
        b.check(&store, "b");

        let origin = FakeOrigin::of(&a);
        store.add_origin(Arc::clone(&origin) as _);
        a.check(&store, "a");
        a.check(&store, "a");
        assert_eq!(origin.take_delivered(), [blob]);
    }
}

#[test]
fn scrub_reports_damage_and_repairs_it_durably() {
    let root = directory();
    let store = open(&root);
    let (a, b) = fill(&store);
    Sample::new([9]).save(&store, "intact");
    let checked_bytes = store.used_bytes();
    assert_eq!(store.scrub(None).unwrap(), Scrubbed { checked_bytes, ..Scrubbed::default() });
    [digest(3), b.first_page()].into_iter().for_each(|blob| corrupt(&store, blob));
    let scrubbed = store.scrub(None).unwrap();
    assert_eq!((scrubbed.corrupt_records, scrubbed.repaired.len()), (2, 0));
    assert_eq!(scrubbed.damaged.into_iter().map(|(name, _)| name).collect::<Vec<_>>(), [name("a"), name("b")]);

    store.add_origin(FakeOrigin::of(&b));
    let scrubbed = store.scrub(None).unwrap();
    assert_eq!((scrubbed.repaired, scrubbed.damaged), (vec![name("a"), name("b")], Vec::new()));
    assert_eq!([a.digest, b.digest].map(|image| store.damage(&tenant(), image)), [None, None]);
    drop(store);
    let store = open(&root);
    a.check(&store, "a");
    b.check(&store, "b");
    assert_eq!(store.scrub(None).unwrap().corrupt_records, 0);
}

#[test]
fn lost_pack_is_repaired_by_verifying_its_images() {
    let root = directory();
    let store = open(&root);
    let (a, _) = fill(&store);
    fs::remove_file(&files(&root, ".pack")[0]).unwrap();
    store.add_origin(FakeOrigin::of(&a));
    store.open_image(&name("a")).unwrap().verify().unwrap();
    drop(store);
    let store = open(&root);
    a.check(&store, "a");
    assert!(matches!(failure(store.open_image(&name("b"))), StoreError::Damaged { .. }));
}

#[test]
fn importing_a_backup_repairs_the_image() {
    let root = directory();
    let store = open(&root);
    let (a, _) = fill(&store);
    corrupt(&store, digest(1));
    let archive = a.archive();
    let image = Import::begin(&archive[..]).unwrap().store(store.hold(&tenant()).unwrap()).unwrap();
    image.save_as(&name("backup")).unwrap();
    a.check(&store, "a");
}

#[test]
fn record_that_was_found_corrupt_is_not_reused_after_a_restart() {
    let root = directory();
    let store = open(&root);
    fill(&store);
    corrupt(&store, digest(1));
    assert_eq!(store.scrub(None).unwrap().corrupt_records, 1);
    drop(store);
    let store = open(&root);
    let new = Sample::new([1, 7]);
    new.save(&store, "new");
    new.check(&store, "new");
}

#[test]
fn transient_read_errors_lose_nothing() {
    for errno in [Errno::IO, Errno::MFILE] {
        let root = directory();
        let store = open(&root);
        let (a, _) = fill(&store);
        store.remove(&name("b")).unwrap();
        let image = store.open_image(&name("a")).unwrap();
        image.manifest().unwrap();
        let hook = faults::fail(&root, errno, |operation, _| matches!(operation, Operation::Read));
        failure(image.read_extent(0, ExtentIndex(0)));
        drop((hook, image));
        // Reads fail from each point of a collection on, until one that is past its last read.
        for intact_reads in 0..12 {
            let seen = AtomicUsize::new(0);
            let _hook = faults::fail(&root, errno, move |operation, _| {
                matches!(operation, Operation::Read) && seen.fetch_add(1, Ordering::Relaxed) >= intact_reads
            });
            store.collect(None, Effort::Full).unwrap_or_default();
        }
        a.check(&store, "a");
        store.collect(None, Effort::Full).unwrap();
        assert_eq!(store.used_bytes(), packed_bytes([&a]), "{errno}");
        drop(store);
        a.check(&open(&root), "a");
    }
}

#[test]
fn record_that_only_the_collector_fails_to_read_is_kept() {
    for failing in 0..7 {
        let root = directory();
        let store = open(&root);
        let (a, _) = fill(&store);
        store.remove(&name("b")).unwrap();
        let (seen, hold, blobs) = (AtomicUsize::new(0), store.hold(&tenant()).unwrap(), a.blobs.clone());
        let hook = faults::install(&root, move |operation, _| {
            match matches!(operation, Operation::Read).then(|| seen.fetch_add(1, Ordering::Relaxed)) {
                Some(read) if read == failing => return Err(Errno::IO.into()),
                Some(read) if read == failing + 1 => assert!(blobs.keys().all(|blob| hold.get(*blob).unwrap().is_some())),
                _ => {}
            }
            Ok(())
        });
        store.collect(None, Effort::Full).unwrap_or_default();
        drop(hook);
        a.check(&store, "a");
    }
}

#[test]
fn missing_or_corrupt_index_file_is_rebuilt() {
    let root = directory();
    let (a, b) = fill(&open(&root));
    let path = files(&root, ".index").remove(0);
    let intact = fs::read(&path).unwrap();
    let flipped = (0..intact.len()).step_by(7).map(|at| {
        let mut bytes = intact.clone();
        bytes[at] ^= 0x10;
        Some(bytes)
    });
    let truncated = (0..intact.len()).step_by(24).map(|len| Some(intact[..len].to_vec()));
    for index in flipped.chain(truncated).chain([None]) {
        index.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
        let store = open(&root);
        a.check(&store, "a");
        b.check(&store, "b");
        assert!(fs::read(&path).unwrap() == intact);
    }
}

#[test]
fn records_after_a_corrupt_one_are_salvaged() {
    let root = directory();
    let store = open(&root);
    let (a, b) = fill(&store);
    corrupt(&store, digest(1));
    drop(store);
    fs::remove_file(&files(&root, ".index")[0]).unwrap();
    let store = open(&root);
    b.check(&store, "b");
    failure(a.read_named(&store, &name("a")));
    assert_eq!(store.open_image(&name("a")).unwrap().missing().unwrap().len(), 1);
}

#[test]
fn randomly_damaged_packs_never_yield_wrong_bytes_and_are_repaired() {
    let mut dice = fastrand::Rng::with_seed(seed());
    let (rounds, mut detected) = (count(100, 5000), 0);
    for _ in 0..rounds {
        let root = directory();
        let (a, b) = fill(&open(&root));
        let pack = files(&root, ".pack").remove(0);
        let bytes = chaos::corpus::mutated(&fs::read(&pack).unwrap(), &mut dice);
        fs::write(pack, bytes).unwrap();
        let store = open(&root);
        // `read_named` panics at a wrong byte.
        let outcomes = [a.read_named(&store, &name("a")), b.read_named(&store, &name("b"))];
        assert!(outcomes.iter().all(|outcome| matches!(outcome, Ok(()) | Err(StoreError::Damaged { .. }))), "{outcomes:?}");
        detected += u64::from(outcomes.iter().any(Result::is_err));
        store.collect(None, Effort::Full).unwrap_or_default();
        store.add_origin(FakeOrigin::of(&a));
        store.add_origin(FakeOrigin::of(&b));
        assert_eq!(store.scrub(None).unwrap().damaged, []);
        drop(store);
        let store = open(&root);
        a.check(&store, "a");
        b.check(&store, "b");
    }
    assert!(detected > rounds / 2, "only {detected} of {rounds} changes were detected");
    println!("held: {rounds} damaged packs repaired");
}

#[test]
fn corrupt_manifest_does_not_block_the_collection_but_a_corrupt_name_keeps_its_image() {
    for name_file in [None, Some(&b""[..]), Some(b"{\"format\":1,\"digest\":\"xyz\",\"data_bytes\":1}"), Some(&[0xFF; 70_000])]
    {
        let root = directory();
        let store = open(&root);
        let (a, b) = fill(&store);
        Sample::new([8]).save(&store, "other/garbage");
        store.remove(&name("other/garbage")).unwrap();
        match name_file {
            Some(bytes) => fs::write(store.path().join("default/names/a.json"), bytes).unwrap(),
            None => corrupt(&store, a.first_page()),
        }
        drop(store);
        let store = open(&root);
        assert!(matches!(failure(a.read_named(&store, &name("a"))), StoreError::Damaged { .. }));
        assert_eq!(store.collect(None, Effort::Full).is_err(), name_file.is_some());
        assert_eq!(store.hold(&tenant()).unwrap().contains(digest(1)), name_file.is_some());
        assert!(store.used_bytes() <= packed_bytes([&a, &b]), "other tenants are collected in any case");
        assert_eq!((store.scrub(None).unwrap().damaged.len(), store.damaged_images()), (1, 1));
        store.remove(&name("a")).unwrap();
        store.collect(None, Effort::Full).unwrap();
        assert_eq!(store.used_bytes(), packed_bytes([&b]));
        b.check(&store, "b");
    }
}

#[test]
fn open_image_keeps_its_extents_although_its_manifest_has_become_corrupt() {
    let root = directory();
    let store = open(&root);
    let (a, _) = fill(&store);
    store.remove(&name("b")).unwrap();
    let image = store.open_image(&name("a")).unwrap();
    image.manifest().unwrap();
    corrupt(&store, a.first_page());
    corrupt(&store, a.digest);
    store.collect(None, Effort::Full).unwrap();
    let hold = store.hold(&tenant()).unwrap();
    assert!(!hold.contains(digest(5)) && (1..=3).all(|content| hold.contains(digest(content))));
}

#[test]
fn data_that_is_kept_for_a_corrupt_manifest_is_not_reported_as_garbage() {
    let cases = [(true, true), (true, false), (false, true)];

    for ((is_open, is_named), loses_head) in cases.into_iter().flat_map(|case| [(case, true), (case, false)]) {
        let case = format!("open: {is_open}, named: {is_named}, loses its head: {loses_head}");
        let root = directory();
        let store = open(&root);
        let sample = Sample::new([1, 2, 3]);

        // A page that two names share is not read again for the third.
        let names = ["a", "b", "c"];
        for saved in names {
            sample.save(&store, saved);
        }

        let image = store.open_image(&name("a")).unwrap();
        image.manifest().unwrap();
        let _image = is_open.then_some(image);
        if !is_named {
            for removed in names {
                store.remove(&name(removed)).unwrap();
            }
        }

        corrupt(&store, if loses_head { sample.digest } else { sample.first_page() });
        store.collect(None, Effort::Full).unwrap();

        let usage = store.usage(None).unwrap().remove(0);
        let damaged = usage.images.iter().filter(|image| image.damage.is_some()).count();
        assert_eq!((usage.garbage_bytes, damaged), (0, if is_named { 3 } else { 0 }), "{case}");
        assert_eq!(usage.stored_bytes > 0, is_open || !loses_head, "{case}");
    }
}

#[test]
fn scrub_can_be_stopped_and_only_a_whole_one_is_recorded() {
    let root = directory();
    let store = open(&root);
    fill(&store);
    assert_eq!(store.scrub_paced(None, &mut |_| false).unwrap(), None);
    store.scrub(Some(&tenant())).unwrap();
    assert_eq!(store.scrubbed_at(), None);
    store.scrub(None).unwrap();
    drop(store);
    assert!(open(&root).scrubbed_at().is_some());
}

#[test]
fn store_of_a_newer_version_is_left_untouched() {
    let root = directory();
    fill(&open(&root));
    fs::write(root.path().join("store/default/names/a.json"), r#"{"format":2,"layers":[]}"#).unwrap();
    let before = files(&root, "");
    assert!(matches!(failure(Store::open(root.path(), Limits::default())), StoreError::Newer { found: 2, .. }));
    assert_eq!(files(&root, ""), before);
}

#[test]
fn leftovers_are_deleted_and_foreign_files_are_kept() {
    let root = directory();
    let (a, _) = fill(&open(&root));
    let create = |file: &str| {
        let path = root.path().join("store").join(file);
        fs::write(&path, "x").unwrap();
        path
    };
    let leftovers =
        ["default/names/c.json.tmp", "default/packs/00000000.index.tmp", "default/packs/00000009.index"].map(create);
    let foreign = ["notes", "default/names/README", "default/names/A B.json", "default/packs/1.pack"].map(create);
    let store = open(&root);
    store.collect(None, Effort::Full).unwrap();
    assert!(leftovers.iter().all(|path| !path.exists()) && foreign.iter().all(|path| path.exists()));
    assert_eq!(store.entries().len(), 2);
    a.check(&store, "a");
}

#[test]
fn symlinks_in_the_store_are_not_followed() {
    let root = directory();
    let store = open(&root);
    let (a, _) = fill(&store);
    let outside = root.path().join("outside");
    fs::write(&outside, "untouched").unwrap();
    for link in ["default/names/new.json.tmp", "default/packs/00000001.pack"] {
        std::os::unix::fs::symlink(&outside, store.path().join(link)).unwrap();
    }
    failure(a.try_save(&store, &name("new")));
    failure(Sample::new([9]).try_save(&store, &name("other")));
    assert_eq!(fs::read(outside).unwrap(), b"untouched");
    let elsewhere = directory();
    std::os::unix::fs::symlink(elsewhere.path(), store.path().join("linked")).unwrap();
    failure(a.try_save(&store, &name("linked/a")));
    assert_eq!(fs::read_dir(&elsewhere).unwrap().count(), 0);
}
