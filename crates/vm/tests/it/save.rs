//! Images in the store: loading returns what was saved, and a save writes only what the store lacks.

use std::process::Command as Process;
use std::sync::Arc;

use store::archive::{Export, Import};
use store::{Effort, Hold, Limits, Store, StoreError, StoredImage};
use tempfile::TempDir;
use types::{EXTENT_LEN, EXTENT_SIZE, ExtentIndex, FullName, PageIndex, Tenant};
use vm::harness::{all_memory, child, child_at_rest, class, count, held, host, parent};
use vm::image::{SaveError, load, save};
use vm::probe::{self, Command, Probe};
use vm::{Host, Image};

/// A store in a temporary directory.
pub(crate) struct TestStore {
    pub(crate) store: Arc<Store>,
    _directory: TempDir,
}

impl TestStore {
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self { store: Store::open(directory.path(), Limits::default()).unwrap(), _directory: directory }
    }

    pub(crate) fn hold(&self) -> Hold {
        self.store.hold(&Tenant::default()).unwrap()
    }

    pub(crate) fn save(&self, image: &Image) -> Arc<StoredImage> {
        save(image, self.hold(), |_, _| {}).unwrap()
    }
}

/// Saves an image that has no disk, and loads it again.
pub(crate) fn reloaded(host: &Host, image: &Image) -> Arc<Image> {
    load(host, &TestStore::new().save(image)).unwrap()
}

fn image_with(host: &Host, mib: u64, pages: u64, epoch: u64) -> Arc<Image> {
    let mut parent = parent(host, class(mib, 1));
    Probe::of(&parent).fill(probe::first_work_page(), pages, epoch).unwrap();
    parent.freeze(host).unwrap().image
}

/// Asserts that the digests in an image's manifest, most of which it inherits, are those of its memory.
fn check_digests(image: &Image) {
    let manifest = image.manifest().unwrap();
    for extent in (0..manifest.head().regions[0].map.extent_count()).map(ExtentIndex) {
        let mut bytes = Box::new([0; EXTENT_LEN]);
        image.read_extent(0, extent, &mut bytes).unwrap();
        assert_eq!(manifest.extent_digest(0, extent), store::extent_digest(&bytes[..]), "extent {extent}");
    }
}

#[test]
fn a_loaded_image_is_the_saved_one() {
    let host = host();
    let store = TestStore::new();
    let image = image_with(&host, 16, 700, 3);
    assert_eq!(image.digest(), None, "an image has no digest before it is hashed");
    let mut steps = Vec::new();
    let saved = save(&image, store.hold(), |done, total| steps.push((done, total))).unwrap();
    assert_eq!(image.digest(), Some(saved.digest()));
    assert!(
        steps.is_sorted() && steps.last().is_some_and(|(done, total)| done == total && *total > 40 * EXTENT_SIZE),
        "{steps:?}"
    );
    let loaded = load(&host, &saved.reopen()).unwrap();
    assert_eq!(loaded.digest(), Some(saved.digest()));
    assert_eq!(loaded.class(), image.class());
    let (a, b) = (child_at_rest(&host, &image), child_at_rest(&host, &loaded));
    let identity = usize::try_from(image.identity_page().unwrap().0).unwrap();
    let clock = usize::try_from(probe::clock_page(0).0).unwrap();
    let own = |mut memory: Vec<u8>| {
        memory[identity..identity + 16].fill(0);
        memory[clock..clock + 32].fill(0);
        memory
    };
    assert!(own(all_memory(&a)) == own(all_memory(&b)));
    assert_eq!(b.state_differences(&image).unwrap(), Vec::<String>::new());
    let child = child(&host, &loaded);
    assert_eq!(Probe::of(&child).verify(probe::first_work_page(), 700, 3).unwrap(), None);
    // Saving it again gives an identical head.
    assert_eq!(TestStore::new().save(&loaded).digest(), saved.digest());
}

#[test]
fn exported_image_runs_after_an_import_into_another_store() {
    let host = host();
    let (here, there) = (TestStore::new(), TestStore::new());
    let image = image_with(&host, 16, 700, 3);
    let imported = Import::begin(Export::new(here.save(&image)).unwrap()).unwrap().store(there.hold()).unwrap();
    let loaded = load(&host, &imported).unwrap();
    assert_eq!(loaded.digest(), image.digest());
    assert_eq!(Probe::of(&child(&host, &loaded)).verify(probe::first_work_page(), 700, 3).unwrap(), None);
}

#[test]
fn a_branch_is_saved_whole_and_names_its_parents() {
    let host = host();
    let base = image_with(&host, 16, 700, 3);
    let base_digest = TestStore::new().save(&base).digest();
    let mut machine = child(&host, &base);
    Probe::of(&machine).fill(probe::first_work_page(), 100, 4).unwrap();
    let branch = machine.freeze(&host).unwrap().image;
    let store = TestStore::new();
    let saved = store.save(&branch);
    drop((base, machine, branch));
    assert_eq!(saved.head().parents, [base_digest]);
    let loaded = load(&host, &saved).unwrap();
    assert_eq!(loaded.depth(), 1);
    let child = child(&host, &loaded);
    let first = probe::first_work_page();
    assert_eq!(Probe::of(&child).verify(first, 100, 4).unwrap(), None);
    assert_eq!(Probe::of(&child).verify(PageIndex(first.0 + 100), 600, 3).unwrap(), None);
}

/// A saved branch adds only the extents that it modified, and does not depend on the name of its base image.
#[test]
fn incremental_save_has_only_the_touched_extents() {
    let host = host();
    let store = TestStore::new();
    let [base_name, branch_name] = ["base", "branch"].map(|name| FullName::parse(name).unwrap());
    let first = probe::first_work_page();
    store.save(&image_with(&host, 64, 8000, 3)).save_as(&base_name).unwrap();
    let base = load(&host, &store.store.open_image(&base_name).unwrap()).unwrap();
    let mut machine = child(&host, &base);
    Probe::of(&machine).fill(first, 100, 4).unwrap();
    Probe::of(&machine).fill(PageIndex(first.0 + 9000), 20, 5).unwrap();
    let frozen = machine.freeze(&host).unwrap();
    let (before, mut read_bytes) = (store.store.used_bytes(), 0);
    save(&frozen.image, store.hold(), |done, _| read_bytes = done).unwrap().save_as(&branch_name).unwrap();
    let (touched_bytes, written_bytes) = (frozen.report.copied_extents * EXTENT_SIZE, store.store.used_bytes() - before);
    assert!((120 * 4096..=touched_bytes).contains(&read_bytes), "{read_bytes} bytes read for {touched_bytes} touched");
    assert!(written_bytes <= touched_bytes + EXTENT_SIZE, "{written_bytes} bytes written for {touched_bytes} touched");
    check_digests(&frozen.image);
    drop((base, machine, frozen));

    store.store.remove(&base_name).unwrap();
    assert!(store.store.collect(None, Effort::Full).unwrap().freed_bytes > 0);
    let child = child(&host, &load(&host, &store.store.open_image(&branch_name).unwrap()).unwrap());
    assert_eq!(Probe::of(&child).verify(first, 100, 4).unwrap(), None);
    assert_eq!(Probe::of(&child).verify(PageIndex(first.0 + 100), 7900, 3).unwrap(), None);
    assert_eq!(Probe::of(&child).verify(PageIndex(first.0 + 9000), 20, 5).unwrap(), None);
}

#[test]
fn inherited_digests_match_the_memory_at_any_depth() {
    let host = host();
    let mut machine = parent(&host, class(16, 1));
    for epoch in 1..8 {
        Probe::of(&machine).fill(PageIndex(probe::first_work_page().0 + 150 * epoch), 200, epoch).unwrap();
        let image = machine.freeze(&host).unwrap().image;
        // Some ancestors are never hashed, and some machines go on running after a freeze.
        if epoch % 3 != 0 {
            check_digests(&image);
        }
        if epoch % 2 == 0 {
            machine = child(&host, &image);
        }
    }
}

/// A save seals the image's memory, which fails while pages are in use. It must still succeed while children fault constantly.
#[test]
fn save_succeeds_while_children_fault_heavily() {
    let host = host();
    let store = TestStore::new();
    let (first, pages) = (probe::first_work_page(), 3000);
    let rounds = count(3, 60);
    for round in 0..rounds {
        let mut parent = parent(&host, class(16, 1));
        Probe::of(&parent).fill(first, pages, 1).unwrap();
        let base = parent.freeze(&host).unwrap().image;
        let mut machine = child(&host, &base);
        Probe::of(&machine).fill(first, 1000, 2).unwrap();
        let branch = machine.freeze(&host).unwrap().image;
        let children: Vec<_> = (0..4).map(|_| child(&host, &branch)).collect();
        let faulting: Vec<_> = (0u64..)
            .zip(&children)
            .map(|(seed, child)| {
                let shuffled = Command::TouchRead { first, count: pages, stride: 1, shuffle: Some(seed) };
                let written = Command::TouchWrite { first, count: pages, stride: 1, shuffle: true, value: seed };
                Probe::of(child).post(if seed % 2 == 0 { shuffled } else { written }).unwrap()
            })
            .collect();
        let stored = store.save(&branch);
        for (child, pending) in children.iter().zip(faulting) {
            assert_eq!(Probe::of(child).wait(pending).unwrap()[1], pages, "round {round}");
        }
        let loaded = load(&host, &stored).unwrap();
        assert_eq!(loaded.digest(), branch.digest());
        assert_eq!(Probe::of(&child(&host, &loaded)).verify(first, 1000, 2).unwrap(), None, "round {round}");
    }
    held("saves under faulting children", rounds);
}

/// Uses a real full file system: a tmpfs of 1 MiB.
#[test]
fn a_full_disk_is_named_and_nothing_is_left_on_it() {
    if !rustix::process::geteuid().is_root() {
        println!("skipped: mounting a small file system needs root");
        return;
    }
    let host = host();
    let directory = tempfile::tempdir().unwrap();
    let mount = |arguments: &[&str]| Process::new("mount").args(arguments).arg(directory.path()).status().unwrap();
    if !mount(&["-t", "tmpfs", "-o", "size=1m", "farfork-test"]).success() {
        println!("skipped: mounting is not allowed here");
        return;
    }
    let store = Store::open(directory.path(), Limits::default()).unwrap();
    let saved = save(&image_with(&host, 16, 1000, 1), store.hold(&Tenant::default()).unwrap(), |_, _| {}).map(drop);
    let collected = store.collect(None, Effort::Routine);
    let left = std::fs::read_dir(store.path().join("default/packs")).unwrap().count();
    drop(store);
    assert!(Process::new("umount").arg(directory.path()).status().unwrap().success());
    let error = saved.unwrap_err();
    assert!(
        matches!(error, SaveError::Store(StoreError::DiskFull { .. })) && error.remedy().contains("free up space"),
        "{error}"
    );
    assert_eq!(left, 0, "something is left on the full disk after {collected:?}");
}
