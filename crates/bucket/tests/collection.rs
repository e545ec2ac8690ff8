//! Garbage collection in a simulated bucket that is slow and fails, beside nodes with real stores.

mod common;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bucket::simulated::{Fate, Simulated};
use bucket::{Bucket, BucketError, Grace};
use parking_lot::Mutex;
use store::{Effort, Limits, Place, Store, StoreError, StoredImage};
use types::guards::disable_guard;
use types::{Digest, EXTENT_LEN, ExtentIndex, FullName, Guard, Tenant};

const NOW: Grace = Grace { packs: Duration::ZERO, unindexed: Duration::from_hours(1) };
/// Number of distinct extents. They are few, so that garbage is often needed again.
const CONTENTS: u32 = 24;

/// An image with its contents. It has a name, or else is open as that of a running machine is.
type Image = (Result<FullName, Arc<StoredImage>>, Vec<u32>);

struct Node {
    store: Arc<Store>,
    bucket: Arc<Bucket>,
    images: Vec<Image>,
}

struct World {
    server: Simulated,
    directory: tempfile::TempDir,
    dice: Arc<Mutex<fastrand::Rng>>,
    has_faults: Arc<AtomicBool>,
    nodes: Mutex<Vec<Node>>,
    is_nested: AtomicBool,
}

fn extent(content: u32) -> Vec<u8> {
    let mut bytes = vec![0; EXTENT_LEN];
    fastrand::Rng::with_seed(content.into()).fill(&mut bytes[..2000]);
    bytes
}

/// Stores an image as a pause does: without the extents that the bucket keeps.
fn create(store: &Arc<Store>, contents: &[u32]) -> Result<Arc<StoredImage>, StoreError> {
    let manifest = common::manifest(contents.iter().map(|content| Digest::of(&extent(*content))).collect());
    let image = StoredImage::create(store.hold(&Tenant::default())?, &manifest)?;
    for wanted in image.missing()? {
        let Place::Extent { extent: position, .. } = wanted.place else { unreachable!() };
        image.hold().put(wanted.digest, &extent(contents[position.0 as usize]))?;
    }
    Ok(image)
}

fn open(path: &Path, bucket: Arc<Bucket>) -> (Arc<Store>, Arc<Bucket>) {
    std::fs::create_dir_all(path).unwrap();
    let store = Store::open(path, Limits::default()).unwrap();
    store.add_origin(Arc::clone(&bucket) as _);
    (store, bucket)
}

fn fate(dice: &Mutex<fastrand::Rng>, has_faults: &AtomicBool) -> Fate {
    match dice.lock().u8(..120) {
        _ if !has_faults.load(Ordering::Relaxed) => Fate::Passes,
        0 => Fate::Dropped,
        1 => Fate::Unanswered,
        2 => Fate::Late,
        _ => Fate::Passes,
    }
}

fn size(bucket: &Bucket) -> u64 {
    ["packs", "garbage"].iter().flat_map(|directory| bucket.list_files(directory).unwrap()).map(|object| object.len).sum()
}

impl Node {
    fn image(&self, position: usize) -> Arc<StoredImage> {
        self.images[position].0.as_ref().map_or_else(Arc::clone, |name| self.store.open_image(name).unwrap())
    }
}

impl World {
    fn new(seed: u64) -> Arc<Self> {
        let world = Self {
            server: Simulated::default(),
            directory: tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap(),
            dice: Arc::new(Mutex::new(fastrand::Rng::with_seed(seed))),
            has_faults: Arc::default(),
            nodes: Mutex::default(),
            is_nested: AtomicBool::new(false),
        };
        *world.nodes.lock() = (0..2).map(|number| world.start(number, Vec::new())).collect();
        Arc::new(world)
    }

    fn start(&self, number: usize, images: Vec<Image>) -> Node {
        let (dice, has_faults) = (Arc::clone(&self.dice), Arc::clone(&self.has_faults));
        let client = self.server.client(move |_| fate(&dice, &has_faults)).unwrap();
        let (store, bucket) = open(&self.directory.path().join(number.to_string()), client);
        Node { store, bucket, images }
    }

    fn below(&self, limit: usize) -> usize {
        self.dice.lock().usize(..limit)
    }

    /// Lets one node do one thing. Failures of the bucket are ignored.
    fn act(&self) {
        let (mut nodes, number) = (self.nodes.lock(), self.below(2));
        let node = &mut nodes[number];
        let chosen = (!node.images.is_empty()).then(|| self.below(node.images.len()));
        match (self.below(12), chosen) {
            (0..=2, _) if node.images.len() < 3 => {
                let contents: Vec<u32> = (0..3).map(|_| self.dice.lock().u32(..CONTENTS)).collect();
                let name = FullName::parse(&format!("n{}", self.dice.lock().u64(..))).unwrap();
                let image = create(&node.store, &contents).unwrap();
                image.save_as(&name).unwrap();
                node.images.push((Ok(name), contents));
            }
            (3 | 4, Some(chosen)) => drop(node.bucket.upload(&node.image(chosen))),
            (5, _) => drop(node.store.collect(None, Effort::Evict { bytes: u64::MAX }).unwrap()),
            (6 | 7, Some(chosen)) => node.images.remove(chosen).0.map_or((), |name| node.store.remove(&name).unwrap()),
            (8, Some(chosen)) => {
                let image = node.image(chosen);
                if let Ok(name) = std::mem::replace(&mut node.images[chosen].0, Err(image)) {
                    node.store.remove(&name).unwrap();
                }
            }
            (9, _) => drop(node.bucket.refresh(&Tenant::default())),
            (10, _) if self.below(4) == 0 => {
                let mut images = nodes.remove(number).images;
                images.retain(|(name, _)| name.is_ok());
                nodes.insert(number, self.start(number, images));
            }
            (11, _) => self.server.deliver_late().unwrap(),
            _ => {}
        }
    }

    /// Collects garbage. Before each request, the nodes go on, and at times a second collection runs.
    fn collect(self: &Arc<Self>) -> Result<(), BucketError> {
        let world = Arc::clone(self);
        let collector = self.server.client(move |_| {
            if world.has_faults.load(Ordering::Relaxed) {
                (0..world.below(3)).for_each(|_| world.act());
                if world.below(40) == 0 && !world.is_nested.swap(true, Ordering::Relaxed) {
                    world.collect().unwrap_or_default();
                    world.is_nested.store(false, Ordering::Relaxed);
                }
            }
            fate(&world.dice, &world.has_faults)
        })?;
        let tenant = Tenant::default();
        let collected = collector.collect(&tenant, NOW, &mut |records| {
            self.nodes
                .lock()
                .iter()
                .try_for_each(|node| node.bucket.unused(&tenant, records, || Ok(node.store.referenced(&tenant)?)))
        });
        collected.map(drop)
    }

    /// Reads every image. Returns the first loss.
    fn check(&self) -> Result<(), StoreError> {
        for node in self.nodes.lock().iter() {
            for (position, (_, contents)) in node.images.iter().enumerate() {
                for (at, content) in (0..).zip(contents) {
                    assert!(node.image(position).read_extent(0, ExtentIndex(at))? == Some(extent(*content)));
                }
            }
        }
        Ok(())
    }
}

fn simulate(seed: u64) -> Result<(), StoreError> {
    let world = World::new(seed);
    for _ in 0..8 {
        world.has_faults.store(true, Ordering::Relaxed);
        (0..20).for_each(|_| world.act());
        world.collect().unwrap_or_default();
        world.has_faults.store(false, Ordering::Relaxed);
        world.check()?;
    }
    world.server.deliver_late().unwrap();
    world.collect().unwrap();
    world.check()?;
    // Nothing leaks.
    for node in world.nodes.lock().iter_mut() {
        node.images.drain(..).filter_map(|(name, _)| name.ok()).for_each(|name| node.store.remove(&name).unwrap());
    }
    world.collect().unwrap();
    let bucket = world.server.client(|_| Fate::Passes).unwrap();
    bucket.collect::<BucketError>(&Tenant::default(), Grace { unindexed: Duration::ZERO, ..NOW }, &mut |_| Ok(())).unwrap();
    assert_eq!(size(&bucket), 0, "seed {seed}");
    Ok(())
}

fn first_seed() -> u64 {
    let seed = std::env::var("FARFORK_SEED").map_or_else(|_| fastrand::u64(..1 << 32), |seed| seed.parse().unwrap());
    println!("FARFORK_SEED={seed}");
    seed
}

#[test]
fn no_image_loses_a_blob_and_no_garbage_stays() {
    let count = if std::env::var("FARFORK_COUNT").is_ok_and(|count| count == "full") { 1000 } else { 40 };
    for seed in (first_seed()..).take(count) {
        simulate(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

#[test]
fn collection_without_a_garbage_list_is_found_out() {
    disable_guard(Guard::GarbageList);
    assert!((first_seed()..).take(200).any(|seed| simulate(seed).is_err()));
}

#[test]
fn ten_thousand_pauses_leave_little_garbage_and_make_equal_requests() {
    let (server, directory, requests) = (Simulated::default(), tempfile::tempdir().unwrap(), Arc::new(AtomicU64::new(0)));
    let counted = Arc::clone(&requests);
    let client = server.client(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        Fate::Passes
    });
    let ((store, bucket), tenant) = (open(directory.path(), client.unwrap()), Tenant::default());
    let template = create(&store, &Vec::from_iter(0..20)).unwrap();
    let mut live_bytes = bucket.upload(&template).unwrap().bytes;
    let collect = || {
        bucket.collect(&tenant, NOW, &mut |records| bucket.unused(&tenant, records, || Ok(store.referenced(&tenant)?))).unwrap()
    };
    let (mut kept, mut counts) = (Vec::new(), Vec::new());
    for pause in 0..10_000 {
        let image = create(&store, &[0, 1, 100 + pause]).unwrap();
        let before = requests.load(Ordering::Relaxed);
        let uploaded = bucket.upload(&image).unwrap();
        counts.push(requests.load(Ordering::Relaxed) - before);
        // All other machines are resumed.
        if pause % 500 == 0 {
            live_bytes += uploaded.bytes;
            kept.push(image);
        }
        if pause % 1000 == 999 {
            collect();
        }
    }
    assert!(counts.iter().all(|count| *count == 2), "a pause writes a pack and its index");
    collect();
    assert!(size(&bucket) <= 2 * live_bytes, "{} bytes for {live_bytes}", size(&bucket));
    assert_eq!(bucket.list_files("packs").unwrap().len(), 2, "small packs are merged");
    let hold = store.hold(&tenant).unwrap();
    assert!(kept.iter().all(|image| bucket.inspect(&hold, image.digest()).unwrap().is_some()));
}

#[test]
fn pack_that_cannot_be_rewritten_keeps_only_its_own_garbage_list() {
    let (server, directory) = (Simulated::default(), tempfile::tempdir().unwrap());
    let ((store, bucket), tenant) = (open(directory.path(), server.client(|_| Fate::Passes).unwrap()), Tenant::default());
    bucket.upload(&create(&store, &[0, 1, 2]).unwrap()).unwrap();
    let _live = create(&store, &[0]).unwrap();
    let pack = bucket.list_files("packs").unwrap().into_iter().find(|object| object.key.ends_with(".pack")).unwrap();
    bucket.write_file(&pack.key, vec![0; usize::try_from(pack.len).unwrap()]).unwrap();
    for content in 10..15 {
        bucket.upload(&create(&store, &[content]).unwrap()).unwrap();
        bucket
            .collect(&tenant, NOW, &mut |records| bucket.unused(&tenant, records, || Ok(store.referenced(&tenant)?)))
            .unwrap();
        assert_eq!(bucket.list_files("garbage").unwrap().len(), 1);
    }
}

#[test]
fn reader_knows_the_new_pack_before_the_old_one_is_deleted() {
    let (server, directory, keys) = (Simulated::default(), tempfile::tempdir().unwrap(), Arc::new(Mutex::new(Vec::new())));
    let recorded = Arc::clone(&keys);
    let client = server.client(move |key| {
        recorded.lock().push(key.to_owned());
        Fate::Passes
    });
    let ((store, bucket), tenant) = (open(directory.path(), client.unwrap()), Tenant::default());
    bucket.upload(&create(&store, &[0, 1, 2]).unwrap()).unwrap();
    create(&store, &[0]).unwrap().save_as(&FullName::parse("live").unwrap()).unwrap();
    let image = store.open_image(&FullName::parse("live").unwrap()).unwrap();
    bucket.upload(&image).unwrap();
    store.collect(None, Effort::Evict { bytes: u64::MAX }).unwrap();
    let collector = server.client(|_| Fate::Passes).unwrap();
    collector.collect(&tenant, NOW, &mut |records| bucket.unused(&tenant, records, || Ok(store.referenced(&tenant)?))).unwrap();
    keys.lock().clear();
    assert!(image.read_extent(0, ExtentIndex(0)).unwrap() == Some(extent(0)));
    let keys = keys.lock();
    assert!(
        !keys.is_empty() && keys.iter().all(|key| key.ends_with(".pack")),
        "a page fault has made these requests: {keys:?}"
    );
}
