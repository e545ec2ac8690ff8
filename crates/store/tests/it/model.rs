//! Concurrent saves, transfers, opens, removals and collections, checked against a model.
//!
//! Each thread owns its names, so it knows what they hold. All images share extents from a small pool, so that blobs constantly
//! become garbage and are used again. The store has no origins: a blob that is freed too early stays lost.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use rustix::io::Errno;
use store::fault::Operation;
use store::{Effort, Store, StoreError, StoredImage};
use types::{FullName, Tenant};

use crate::common::{FakeOrigin, Sample, bytes_on_disk, count, directory, files, name, open, packed_bytes, seed, transfer};
use crate::faults;

const TENANTS: [&str; 2] = ["red", "blue"];

thread_local! {
    /// Whether this thread's file operations may fail. They do not while it compares the store with the model.
    static MAY_FAIL: Cell<bool> = const { Cell::new(false) };
}

struct Client<'a> {
    store: Arc<Store>,
    samples: &'a [Sample],
    origin: &'a FakeOrigin,
    with_faults: bool,
    dice: Rng,
    own_names: Vec<FullName>,
    named: BTreeMap<FullName, &'a Sample>,
    /// Open images, whose names may be gone.
    held: Vec<(Arc<StoredImage>, &'a Sample)>,
}

/// Runs an operation of the store. Only an injected fault may make it fail.
fn attempt<T>(with_faults: bool, operation: impl FnOnce() -> Result<T, StoreError>) -> Option<T> {
    MAY_FAIL.set(with_faults);
    let result = operation();
    MAY_FAIL.set(false);
    result.inspect_err(|error| assert!(with_faults, "{error}")).ok()
}

impl Client<'_> {
    fn step(&mut self) {
        let (store, with_faults) = (&Arc::clone(&self.store), self.with_faults);
        let name = self.own_names[self.dice.usize(..self.own_names.len())].clone();
        match (self.named.get(&name).copied(), self.dice.u8(0..10)) {
            (_, 0..2) if !self.held.is_empty() => {
                let (image, sample) = self.held.swap_remove(self.dice.usize(..self.held.len()));
                sample.read(&image).unwrap_or_else(|error| panic!("an open image: {error}"));
                // An open image can be named again, whatever happened to its first name.
                if !self.named.contains_key(&name) && name.tenant == *image.tenant() {
                    let saved = attempt(with_faults, || image.save_as(&name));
                    self.update(&name, sample, saved.map(|()| true));
                }
            }
            (None, kind) => {
                let sample = &self.samples[self.dice.usize(..self.samples.len())];
                let save = || match kind {
                    0..7 => sample.try_save(store, &name),
                    _ => transfer(store, self.origin, sample.digest, &name),
                };
                let image = attempt(with_faults, save);
                self.update(&name, sample, image.as_ref().map(|_| true));
                self.held.extend(image.filter(|_| kind == 5).map(|image| (image, sample)));
            }
            (Some(sample), 0..4) => sample.read_named(store, &name).unwrap_or_else(|error| panic!("{name}: {error}")),
            (Some(sample), kind) => {
                if kind < 6 && self.held.len() < 2 {
                    self.held.extend(attempt(with_faults, || store.open_image(&name)).map(|image| (image, sample)));
                }
                let removed = attempt(with_faults, || store.remove(&name));
                self.update(&name, sample, removed.map(|()| false));
            }
        }
    }

    /// Updates the model after a save or a removal. If that failed, the name may or may not exist.
    fn update(&mut self, name: &FullName, sample: &Sample, should_exist: Option<bool>) {
        let exists = self.store.entry(name).is_some();
        assert_eq!(exists, should_exist.unwrap_or(exists), "{name}");
        self.named.remove(name);
        let known = self.samples.iter().find(|known| exists && known.digest == sample.digest);
        self.named.extend(known.map(|sample| (name.clone(), sample)));
    }
}

/// Checks that the store holds the named images and, after a full collection, not one byte more.
fn check_exactly(store: &Arc<Store>, named: &BTreeMap<FullName, &Sample>) {
    store.collect(None, Effort::Full).unwrap();
    let names: Vec<FullName> = store.entries().into_iter().map(|entry| entry.name).collect();
    assert_eq!(names, named.keys().cloned().collect::<Vec<_>>());
    for (name, sample) in named {
        sample.read_named(store, name).unwrap_or_else(|error| panic!("{name}: {error}"));
    }
    let of_tenant =
        |tenant: &str| packed_bytes(named.iter().filter(|(name, _)| name.tenant.as_str() == tenant).map(|(_, sample)| *sample));
    let expected: u64 = TENANTS.into_iter().map(of_tenant).sum();
    assert_eq!((store.used_bytes(), bytes_on_disk(store)), (expected, expected));
    assert_eq!(store.corrupt_records(), 0);
}

fn run(with_faults: bool) {
    let mut dice = Rng::with_seed(seed());
    let samples: Vec<Sample> = (0..24).map(|_| Sample::new([(); 4].map(|()| dice.u32(0..40)))).collect();
    let origin = FakeOrigin::default();
    for tenant in TENANTS.map(|tenant| tenant.parse::<Tenant>().unwrap()) {
        samples.iter().for_each(|sample| origin.add(&tenant, sample));
    }
    let root = directory();
    let store = open(&root);
    let (hook_dice, injected) = (Mutex::new(dice.fork()), Arc::new(AtomicU64::new(0)));
    let counter = Arc::clone(&injected);
    let hook = faults::install(&root, move |operation, _| {
        let roll = hook_dice.lock().u8(0..100);
        match roll {
            0..2 if MAY_FAIL.get() => {
                counter.fetch_add(1, Ordering::Relaxed);
                let errno = if matches!(operation, Operation::Read) { Errno::MFILE } else { Errno::IO };
                return Err(if roll == 0 { errno } else { Errno::NOSPC }.into());
            }
            // Pauses let other threads run in the middle of an operation, however few CPUs there are.
            2..8 => std::thread::sleep(Duration::from_micros(200)),
            _ => {}
        }
        Ok(())
    });
    let (steps, mut named, mut freed_bytes) = (count(1000, 40_000), BTreeMap::new(), 0);
    std::thread::scope(|scope| {
        let spawn = |number: usize| {
            let own_names = ["red/a", "red/b", "blue/a"].map(|stem| name(&format!("{stem}{number}"))).to_vec();
            let (store, samples, origin, dice) = (Arc::clone(&store), &samples[..], &origin, dice.fork());
            let mut client =
                Client { store, samples, origin, with_faults, dice, own_names, named: BTreeMap::new(), held: Vec::new() };
            scope.spawn(move || {
                (0..steps).for_each(|_| client.step());
                client.named
            })
        };
        let clients: Vec<_> = (0..3).map(spawn).collect();
        while !clients.iter().all(|client| client.is_finished()) {
            let effort = [Effort::Routine, Effort::Full, Effort::Evict { bytes: 1 << 20 }][dice.usize(0..3)];
            freed_bytes += attempt(with_faults, || store.collect(None, effort)).map_or(0, |collected| collected.freed_bytes);
            std::thread::yield_now();
        }
        clients.into_iter().for_each(|client| named.extend(client.join().unwrap()));
    });
    drop(hook);
    assert!(freed_bytes > 0, "no collection ran concurrently");
    assert_eq!(injected.load(Ordering::Relaxed) > 0, with_faults);
    check_exactly(&store, &named);
    drop(store);
    let store = open(&root);
    check_exactly(&store, &named);
    named.keys().for_each(|name| store.remove(name).unwrap());
    check_exactly(&store, &BTreeMap::new());
    assert_eq!(files(&root, ""), Vec::<std::path::PathBuf>::new());
    println!("held: {} operations on the store during collections", 3 * steps);
}

#[test]
fn collector_frees_exactly_the_unreferenced_blobs() {
    run(false);
}

#[test]
fn collector_frees_exactly_the_unreferenced_blobs_despite_failing_operations() {
    run(true);
}
