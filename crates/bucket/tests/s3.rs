//! The bucket against a real S3 server on loopback, with synthetic images. Each test starts its own server, which takes some
//! seconds, so each tells a longer story.

mod common;

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bucket::testing::{self, SECRET_KEY, Server};
use bucket::{Bucket, BucketError, ClusterId, Details, Entry, Item, Subject, Uploaded};
use chaos::proxy::{Behavior, Listening, Proxy};
use store::{Limits, Origin, Store, StoreError, StoredImage};
use tempfile::TempDir;
use types::{Digest, EXTENT_LEN, ExtentIndex, FullName, MachineId, Manifest, Secret, Tenant};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a client whose requests are meant to fail.
const SHORT_TIMEOUT: Duration = Duration::from_millis(400);

/// A server behind a proxy.
struct Bed {
    proxy: Listening,
    server: Server,
    directory: TempDir,
}

/// A store that has the bucket as its origin.
struct Node {
    store: Arc<Store>,
    bucket: Arc<Bucket>,
}

impl Bed {
    fn start() -> Option<Self> {
        if Server::program().is_none() {
            println!("SKIPPED: SeaweedFS is not installed: `make setup` installs it");
            return None;
        }
        let directory = tempfile::tempdir().unwrap();
        let server = Server::start(&directory.path().join("s3")).unwrap();
        let proxy = Proxy::new(server.address()).serve(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()).unwrap();
        Some(Self { proxy, server, directory })
    }

    fn bucket(&self, timeout: Duration) -> Arc<Bucket> {
        Bucket::open(&testing::settings(self.proxy.address, "a/library", timeout)).unwrap()
    }

    fn node(&self, name: &str, size_bytes: Option<u64>, timeout: Duration) -> Node {
        let path = self.directory.path().join(name);
        std::fs::create_dir_all(&path).unwrap();
        let (store, bucket) = (Store::open(&path, Limits { size_bytes, reserve_bytes: 0 }).unwrap(), self.bucket(timeout));
        store.add_origin(Arc::clone(&bucket) as _);
        Node { store, bucket }
    }

    /// Returns the keys of the default tenant's packs or indexes.
    fn keys(&self, suffix: &str) -> Vec<String> {
        let all = self.server.list("a/library/packs/default").unwrap();
        all.into_iter().map(|(key, _)| key).filter(|key| key.ends_with(suffix)).collect()
    }
}

impl Node {
    /// Saves an image whose extents have these content numbers.
    fn save(&self, name: &str, contents: Range<u32>) -> Arc<StoredImage> {
        let name = FullName::parse(name).unwrap();
        let image = StoredImage::create(self.store.hold(&name.tenant).unwrap(), &manifest(contents.clone())).unwrap();
        contents.map(extent).for_each(|bytes| image.hold().put(Digest::of(&bytes), &bytes).unwrap());
        image.save_as(&name).unwrap();
        image
    }

    fn adopt(&self, name: &str, digest: Digest) -> Result<Arc<StoredImage>, BucketError> {
        let name = FullName::parse(name).unwrap();
        let image = self.bucket.download(self.store.hold(&name.tenant)?, digest)?;
        image.save_as(&name)?;
        Ok(image)
    }
}

/// Returns the incompressible extent that has this content number.
fn extent(content: u32) -> Vec<u8> {
    let mut bytes = vec![0; EXTENT_LEN];
    fastrand::Rng::with_seed(content.into()).fill(&mut bytes);
    bytes
}

fn manifest(contents: Range<u32>) -> Manifest {
    common::manifest(contents.map(|content| Digest::of(&extent(content))).collect())
}

/// Reads one extent, and panics if it is not the one with this content number.
fn read(image: &StoredImage, position: u32, content: u32) -> Result<(), StoreError> {
    assert!(image.read_extent(0, ExtentIndex(position))? == Some(extent(content)), "extent {position} differs");
    Ok(())
}

#[track_caller]
fn read_all(image: &StoredImage, contents: Range<u32>) {
    (0..).zip(contents).for_each(|(position, content)| read(image, position, content).unwrap());
}

/// Asserts that a read fails as one that may be retried, and returns the cause.
#[track_caller]
fn unavailable(outcome: Result<(), StoreError>) -> String {
    match outcome {
        Err(StoreError::Unavailable { cause, .. }) => cause,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_missing_blobs_are_sent_and_a_small_store_reads_a_larger_library() {
    let Some(bed) = Bed::start() else { return };
    let (first, second) = (bed.node("first", None, TIMEOUT), bed.node("second", None, TIMEOUT));
    // 640 extents are 40 MiB, which takes three packs. Every image also has a head and a hash page.
    let base = first.save("base", 0..640);
    assert_eq!(first.bucket.upload(&base).unwrap().blobs, 642);
    assert_eq!(bed.keys(".pack").len(), 3);
    assert_eq!(first.bucket.upload(&base).unwrap(), Uploaded::default());
    let derived = second.save("derived", 600..650);
    assert_eq!(second.bucket.upload(&derived).unwrap().blobs, 12, "another node has sent 40 of the extents");
    let foreign = second.save("team/derived", 600..650);
    assert_eq!(second.bucket.upload(&foreign).unwrap().blobs, 52, "tenants share nothing");

    let small = bed.node("small", Some(8 << 20), TIMEOUT);
    assert!(small.adopt("team/base", base.digest()).is_err(), "a tenant cannot read another's image");
    let before = bed.proxy.response_bytes();
    let image = small.adopt("base", base.digest()).unwrap();
    read(&image, 300, 300).unwrap();
    let moved = bed.proxy.response_bytes() - before;
    assert!(moved < 1 << 20, "{moved} bytes were moved for one extent");
    for position in 0..640 {
        read(&image, position, position).unwrap();
        if small.store.is_short_of_space() {
            assert!(small.store.make_room());
        }
    }
    assert!(small.store.used_bytes() <= 8 << 20);
    assert!(!image.hold().contains(Digest::of(&extent(0))), "the first extent was evicted");
    read_all(&small.adopt("derived", derived.digest()).unwrap(), 600..650);

    // Only what the bucket has is evicted, and an open image outlives its name.
    let unsent = first.save("unsent", 1000..1010);
    first.store.remove(&FullName::parse("base").unwrap()).unwrap();
    while first.store.make_room() {}
    assert!(first.store.used_bytes() < 1 << 20);
    read_all(&unsent, 1000..1010);
    base.prefetch((0..640).map(|position| (0, ExtentIndex(position)))).unwrap();
    bed.proxy.set(Behavior::Down);
    read_all(&base, 0..640);
}

#[test]
fn failing_bucket_gives_typed_errors_and_lost_data_is_sent_again() {
    let Some(bed) = Bed::start() else { return };
    let (writer, reader) = (bed.node("writer", None, TIMEOUT), bed.node("reader", None, TIMEOUT));
    let original = writer.save("base", 0..40);
    writer.bucket.upload(&original).unwrap();
    let ([pack], [index]) = (&bed.keys(".pack")[..], &bed.keys(".index")[..]) else { panic!("not one pack") };
    let image = reader.adopt("base", original.digest()).unwrap();

    // A node starts while the bucket is down, and does not mistake that for the loss of its images.
    drop(bed.node("restarted", None, TIMEOUT).adopt("base", original.digest()).unwrap());
    for fault in [Behavior::Down, Behavior::Silent] {
        bed.proxy.set(fault);
        let node = bed.node("restarted", None, SHORT_TIMEOUT);
        let image = node.store.open_image(&FullName::parse("base").unwrap()).unwrap();
        assert!(unavailable(read(&image, 30, 30)).starts_with("the bucket is unavailable"));
        assert_eq!(image.damage(), None);
        assert!(matches!(node.bucket.upload(&original), Err(BucketError::Unavailable { .. })), "{fault:?}");
        assert!(matches!(node.bucket.entries(), Err(BucketError::Unavailable { .. })), "{fault:?}");
    }

    // A read outlasts a short outage.
    bed.proxy.set(Behavior::Down);
    std::thread::scope(|scope| {
        scope.spawn(|| read(&image, 10, 10).unwrap());
        std::thread::sleep(Duration::from_millis(200));
        bed.proxy.set(Behavior::Pass);
    });

    // Wrong data is not delivered, and the extent does not count as kept until it has been read again.
    let keeps = |node: &Node, content: u32| node.bucket.keeps(&Tenant::default(), Digest::of(&extent(content)));
    bed.proxy.set(Behavior::Corrupt);
    assert!(unavailable(read(&image, 20, 20)).contains("invalid data"));
    assert!(!keeps(&reader, 20));
    bed.proxy.set(Behavior::Pass);
    assert_eq!(reader.bucket.repair(&reader.store).unwrap(), Uploaded::default());
    assert!(keeps(&reader, 20));
    read(&image, 20, 20).unwrap();

    // The last record is corrupt in the bucket itself. A node that notices it and has a copy replaces it.
    let flip_last = |mut bytes: Vec<u8>| {
        *bytes.last_mut().unwrap() ^= 1;
        Some(bytes)
    };
    bed.server.tamper(pack, flip_last).unwrap();
    assert!(unavailable(read(&image, 39, 39)).contains("invalid data"));
    read(&image, 38, 38).unwrap();
    image.hold().put(Digest::of(&extent(39)), &extent(39)).unwrap();
    assert_eq!(reader.bucket.repair(&reader.store).unwrap().blobs, 1);
    read_all(&bed.node("third", None, TIMEOUT).adopt("base", original.digest()).unwrap(), 0..40);

    // A pack with a corrupt index counts as absent, and so does a deleted pack.
    bed.server.tamper(index, flip_last).unwrap();
    let error = bed.node("fourth", None, TIMEOUT).adopt("base", original.digest()).unwrap_err();
    assert!(error.to_string().contains("the index does not match its digest"), "{error}");
    let is_whole =
        |node: &Node| node.bucket.inspect(&node.store.hold(&Tenant::default()).unwrap(), original.digest()).unwrap().is_some();
    let losses = writer.bucket.losses();
    assert!(is_whole(&writer));
    bed.server.tamper(pack, |_| None).unwrap();
    writer.bucket.refresh(&Tenant::default()).unwrap();
    assert!(!is_whole(&writer) && writer.bucket.losses() > losses);
    assert!(!keeps(&writer, 0) && keeps(&writer, 39));
    assert_eq!(writer.bucket.upload(&original).unwrap().blobs, 41);
    let empty = bed.node("empty", None, TIMEOUT);
    empty.bucket.refresh_leniently(&Tenant::default()).unwrap();
    assert!(is_whole(&writer) && is_whole(&empty), "a node without the image reads the manifest from the bucket");
    read_all(&bed.node("fifth", None, TIMEOUT).adopt("base", original.digest()).unwrap(), 0..40);
}

#[test]
fn entries_are_verified_and_only_the_last_cluster_may_resume() {
    let Some(bed) = Bed::start() else { return };
    let (bucket, image, tenant) = (bed.bucket(TIMEOUT), Digest::of(b"image"), Tenant::default());
    let [old, new] = [b"old", b"new"].map(|authority| ClusterId::of(Digest::of(authority)));
    let item = |subject| Item { tenant: tenant.clone(), subject };
    let template = |name: &str| Entry::new(item(Subject::Template(name.parse().unwrap())), image, old);
    let machine = MachineId::from_uuid(uuid::Uuid::now_v7());
    let (app, tag, paused) = (template("app"), template("app.v2"), Entry::new(item(Subject::Paused(machine)), image, old));
    let (record, none) = (Details { record: Some(Secret::from("record".to_owned())), packs: None }, Details::default());
    assert_eq!(bucket.entries().unwrap(), []);
    bucket.claim(old).unwrap();
    for (entry, record) in [(&app, &none), (&tag, &none), (&paused, &record)] {
        bucket.write_entry(entry, record).unwrap();
    }
    assert_eq!(bucket.read_entry(&paused).unwrap(), record);
    let beside = Bucket::open(&testing::settings(bed.server.address(), "a/lib", TIMEOUT)).unwrap();
    assert_eq!(beside.entries().unwrap(), [], "a prefix of the prefix is another library");

    bucket.remove(&app.item, old).unwrap();
    assert!(matches!(bucket.read_entry(&app), Err(BucketError::Missing { .. })));
    bucket.delete_entries(&[app]).unwrap();
    assert_eq!(bucket::stored(&bucket.entries().unwrap()).len(), 2);
    bucket.retire(&tenant, machine, image, old).unwrap();
    assert_eq!(bucket::stored(&bucket.entries().unwrap()), [(tag.item.clone(), image)].into());
    bed.server.tamper(&format!("a/library/{}", paused.key()), |bytes| Some(bytes[..50].to_vec())).unwrap();
    assert!(matches!(bucket.read_entry(&paused), Err(BucketError::Corrupt { .. })));

    bucket.claim(new).unwrap();
    assert!(matches!(bucket.retire(&tenant, machine, image, old), Err(BucketError::Superseded)));
    assert_eq!(bucket.entries().unwrap().iter().filter(|entry| entry.is_tombstone).count(), 1);
    bucket.remove(&tag.item, old).unwrap();
    assert_eq!(bucket.read_entry(&tag).unwrap(), none, "the old cluster no longer removes entries");
    bucket.claim(new).unwrap();

    let mut settings = testing::settings(bed.server.address(), "a/library", TIMEOUT);
    settings.variables.push(("AWS_SECRET_ACCESS_KEY".to_owned(), "hunter2".to_owned().into()));
    let error = Bucket::open(&settings).unwrap().entries().unwrap_err();
    assert_eq!(error.to_string(), "the bucket refused a request: HTTP status 403 (SignatureDoesNotMatch)");
    assert!(!format!("{bucket:?}").contains(SECRET_KEY));
}

#[test]
fn fuzz_target_accepts_its_seeds_and_their_truncations() {
    for (_, _, bytes) in bucket::fuzzing::seeds() {
        (0..=bytes.len()).for_each(|len| bucket::fuzzing::objects(&bytes[..len]));
    }
}

/// A page has 1,000 objects. A wrong continuation token makes a listing jump to the keys that sort after the directory's own name,
/// so each directory has keys on both sides of that.
#[test]
fn listing_has_the_objects_of_all_pages() {
    let Some(bed) = Bed::start() else { return };
    let bucket = bed.bucket(TIMEOUT);

    let packs = (0..2400_u32).map(|number| format!("packs/default/{}.pack", Digest::of(&number.to_le_bytes())));
    // A server may list the directory `t1` before `t1-b`, although its keys sort after those.
    let entries = (0..1100).map(|number| format!("names/default/templates/t{}{}/entry", number / 2, ["", "-b"][number % 2]));
    let mut keys: Vec<String> = packs.chain(entries).collect();
    keys.extend(["packs/team/0.pack", "names/team/templates/t/entry"].map(str::to_owned));
    keys.sort();

    for key in &keys {
        bucket.touch_file(key).unwrap();
    }

    for directory in ["packs", "packs/default", "names", "names/default", "names/team", "names/none"] {
        let expected: Vec<&String> = keys.iter().filter(|key| key.starts_with(directory)).collect();
        let mut listed: Vec<String> = bucket.list_files(directory).unwrap().into_iter().map(|object| object.key).collect();
        listed.sort();

        assert!(listed.iter().eq(expected.iter().copied()), "{} of {} objects in {directory}", listed.len(), expected.len());
    }
}
