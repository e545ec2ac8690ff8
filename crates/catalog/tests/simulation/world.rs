//! The hosts of a simulated cluster, their network, and the record of what must be on their disks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use control::catalog::File;
use control::state::JobId;
use parking_lot::Mutex;
use store::fault::Operation;
use store::{Store, StoreError, StoredImage};
use tokio::time::Instant;
use types::{Digest, DiskSize, EXTENT_LEN, Epoch, FullName, HashPage, Head, Manifest, NodeId, Tenant};
use uuid::Uuid;

use crate::adapters::Bug;
use crate::fickle::VolatileDisk;
use crate::process::Process;

/// The directories whose disks are full. The store's hook applies to the whole test process.
static FULL: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// A job's outputs on one host: their stamp, and each task with the epoch of its attempt.
pub(crate) type Outputs = (Option<String>, BTreeSet<(u32, Epoch)>);

pub(crate) struct Host {
    pub(crate) zone: Option<&'static str>,
    pub(crate) is_voter: bool,
    pub(crate) directory: PathBuf,
    /// Changes with a repair.
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) log: VolatileDisk,
    pub(crate) outputs: BTreeMap<JobId, Outputs>,
    pub(crate) process: Option<Arc<Process>>,
    /// Hosts reach each other if they are on the same side.
    pub(crate) side: bool,
    /// The files that it had when it lost its log. If they were removed before it came back, it cannot know that.
    pub(crate) before_repair: BTreeSet<File>,
    /// Whether it is gone for good, with its disk.
    pub(crate) is_destroyed: bool,
}

pub(crate) struct World {
    pub(crate) bug: Option<Bug>,
    pub(crate) rng: Mutex<fastrand::Rng>,
    pub(crate) hosts: Mutex<Vec<Host>>,
    /// The files of the objects that were acknowledged, and whose removal nobody has asked for.
    pub(crate) acknowledged: Mutex<BTreeMap<File, Option<Digest>>>,
    /// The files that were on a disk when that lost them. The cluster may go on believing in that copy for a while.
    pub(crate) lost_copies: Mutex<BTreeSet<File>>,
    /// The last time at which a running node has lost files. A trim that was confirmed before cannot know.
    pub(crate) last_loss: Mutex<Option<Instant>>,
    /// The files that another cluster has left on every disk.
    pub(crate) foreign: Mutex<BTreeSet<File>>,
    /// Templates that were saved but not acknowledged. They may stay on their node.
    pub(crate) unacknowledged: Mutex<BTreeSet<File>>,
    pub(crate) counts: Mutex<BTreeMap<&'static str, u64>>,
    pub(crate) events: Mutex<Vec<String>>,
    pub(crate) violation: Mutex<Option<String>>,
    began: Instant,
}

impl World {
    pub(crate) fn new(seed: u64, bug: Option<Bug>, directory: &Path) -> Arc<Self> {
        store::fault::set_hook(Some(Arc::new(|operation, path| {
            let grows = matches!(operation, Operation::Create | Operation::Write { .. });
            if grows && is_full(path) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        })));
        let mut rng = fastrand::Rng::with_seed(seed);
        let (voters, has_zones) = (if rng.bool() { 3 } else { 1 }, rng.bool());
        let host = |number: usize| {
            let directory = directory.join(number.to_string());
            std::fs::create_dir(&directory).unwrap();
            Host {
                zone: has_zones.then_some(["a", "b"][number % 2]),
                is_voter: number < voters,
                directory,
                node: NodeId::from_uuid(Uuid::from_u128(number as u128 + 1)),
                incarnation: 0,
                log: VolatileDisk::default(),
                outputs: BTreeMap::new(),
                process: None,
                side: false,
                before_repair: BTreeSet::new(),
                is_destroyed: false,
            }
        };
        Arc::new(Self {
            bug,
            hosts: Mutex::new((0..rng.usize(4..=5)).map(host).collect()),
            rng: Mutex::new(rng),
            acknowledged: Mutex::default(),
            lost_copies: Mutex::default(),
            last_loss: Mutex::default(),
            foreign: Mutex::default(),
            unacknowledged: Mutex::default(),
            counts: Mutex::default(),
            events: Mutex::default(),
            violation: Mutex::default(),
            began: Instant::now(),
        })
    }

    pub(crate) fn below(&self, bound: usize) -> usize {
        self.rng.lock().usize(..bound)
    }

    pub(crate) fn pick<T>(&self, mut all: Vec<T>) -> Option<T> {
        (!all.is_empty()).then(|| all.swap_remove(self.below(all.len())))
    }

    pub(crate) fn uuid(&self) -> Uuid {
        Uuid::from_u128(self.rng.lock().u128(..))
    }

    /// Sleeps for a random time of at most this many milliseconds.
    pub(crate) async fn pause(&self, ms_max: u64) {
        let ms = self.rng.lock().u64(1..=ms_max);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    pub(crate) fn event(&self, kind: &'static str, host: usize, detail: impl Display) {
        *self.counts.lock().entry(kind).or_default() += 1;
        self.events.lock().push(format!("{:8.3} s  host {host}: {kind} {detail}", self.began.elapsed().as_secs_f64()));
    }

    pub(crate) fn violate(&self, cause: String) {
        self.violation.lock().get_or_insert(cause);
    }

    pub(crate) fn processes(&self) -> Vec<Arc<Process>> {
        self.hosts.lock().iter().filter_map(|host| host.process.clone()).collect()
    }

    /// Returns the process of a node, if a message from `from` arrives there.
    pub(crate) fn reach(&self, from: &Process, is_wanted: impl Fn(&Process) -> bool) -> Option<Arc<Process>> {
        let hosts = self.hosts.lock();
        let near = hosts.iter().filter(|host| host.side == hosts[from.host].side && from.is_alive());
        near.filter_map(|host| host.process.clone()).find(|process| is_wanted(process))
    }

    pub(crate) fn set_full(&self, host: usize, is_full: bool) {
        let directory = self.hosts.lock()[host].directory.clone();
        _ = if is_full { FULL.lock().insert(directory) } else { FULL.lock().remove(&directory) };
    }

    /// Returns the hosts that have a file on disk, running or not.
    pub(crate) fn hosts_with(&self, file: &File) -> Vec<usize> {
        let has = |host: &Host| match file {
            File::Image(name) => host.names().join(format!("{}.json", name.name)).exists(),
            File::Outputs(job) => host.outputs.contains_key(job),
        };
        self.hosts.lock().iter().enumerate().filter(|(_, host)| !host.is_destroyed && has(host)).map(|(at, _)| at).collect()
    }

    /// Records that a user has been told that an object is stored.
    pub(crate) fn acknowledge(&self, kind: &'static str, host: usize, file: File, digest: Option<Digest>) {
        self.event(kind, host, &file);
        self.unacknowledged.lock().remove(&file);
        if !self.hosts_with(&file).is_empty() {
            self.acknowledged.lock().insert(file, digest);
        } else if !self.lost_copies.lock().contains(&file) {
            self.violate(format!("{file} was acknowledged, but is on no disk"));
        }
    }
}

impl Host {
    fn names(&self) -> PathBuf {
        self.directory.join("store/default/names")
    }

    pub(crate) fn files(&self) -> BTreeSet<File> {
        let names = std::fs::read_dir(self.names()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let images = names.filter_map(|name| Some(File::Image(FullName::parse(name.strip_suffix(".json")?).unwrap())));
        images.chain(self.outputs.keys().copied().map(File::Outputs)).collect()
    }
}

pub(crate) fn is_full(path: &Path) -> bool {
    FULL.lock().iter().any(|directory| path.starts_with(directory))
}

/// Stores an image without a name, whose content depends on `id`.
pub(crate) fn new_image(store: &Arc<Store>, id: Uuid) -> Result<Arc<StoredImage>, StoreError> {
    let size = DiskSize::from_bytes(16 << 20).unwrap();
    let mut extent = vec![0; EXTENT_LEN];
    extent[..16].copy_from_slice(id.as_bytes());
    let mut digests = vec![Digest::ZERO_CONTENT; size.extent_count() as usize];
    digests[0] = Digest::of(&extent);
    let hold = store.hold(&Tenant::default())?;
    hold.put(digests[0], &extent)?;
    let page = HashPage::new(digests);
    StoredImage::create(hold, &Manifest::new(Head::of_volume(size, vec![page.digest()]), vec![vec![page]]).unwrap())
}
