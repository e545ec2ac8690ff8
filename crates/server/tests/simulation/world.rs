//! The hosts of a simulated cluster, and the record of what users have been told.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use control::catalog::File;
use control::state::JobId;
use identity::Authority;
use parking_lot::Mutex;
use store::Store;
use store::fault::Operation;
use types::guards::disable_guard;
use types::volume::Mount;
use types::{Digest, FullName, Guard, MachineId, Name, NodeId};
use uuid::Uuid;

use crate::agent::Agents;
use crate::fickle::VolatileDisk;
use crate::observer::Bug;
use crate::process::Process;
use crate::scheduler::now;
use crate::scripts::Script;

/// The directories whose disks are full. The store's hook applies to the whole test process.
static FULL: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

pub(crate) struct Host {
    pub(crate) zone: Option<&'static str>,
    pub(crate) is_voter: bool,
    pub(crate) directory: PathBuf,
    /// Changes with a repair.
    pub(crate) node: NodeId,
    pub(crate) log: VolatileDisk,
    /// A learner gets a new one at each start, as a pod gets a new address.
    pub(crate) port: u16,
    /// The jobs that had outputs here when the catalog last looked.
    pub(crate) outputs: BTreeSet<JobId>,
    pub(crate) process: Option<Arc<Process>>,
    /// Asks the scheduler for a new process, once the last one has let go of `last_store`.
    pub(crate) is_starting: bool,
    pub(crate) last_store: Weak<Store>,
    /// Hosts reach each other if they are on the same side.
    pub(crate) side: bool,
    /// The hosts that get no messages from this one, although it gets theirs.
    pub(crate) unheard_by: Vec<usize>,
    /// Whether Raft's messages to this host arrive, or are held back. Responses to its own messages always do.
    pub(crate) receives_log: bool,
    /// Time by which API requests to this host, and its responses, are late.
    pub(crate) request_delay: Duration,
    /// The files that it had when it lost its log. If they were removed before it came back, it cannot know that.
    pub(crate) before_repair: BTreeSet<File>,
    /// Whether it is gone for good, with its disk.
    pub(crate) is_destroyed: bool,
    pub(crate) messages: Messages,
}

/// Numbers of the messages that a host has sent or received, not counting responses.
#[derive(Clone, Copy, Default)]
pub(crate) struct Messages {
    pub(crate) raft: u64,
    pub(crate) requests: u64,
}

/// The kind of a run.
#[derive(Clone, Copy)]
pub(crate) enum Scenario {
    /// Random work and faults on a few hosts, perhaps with a planted bug.
    Faults(Option<Bug>),
    /// Counts the messages of a cluster with this many hosts.
    Scale(usize),
    /// A script on three voters and a learner.
    Script(Script),
}

/// A machine whose ID a user was given.
#[derive(Default)]
pub(crate) struct KnownMachine {
    /// The last number that was written to its memory.
    pub(crate) memory: u64,
    /// The numbers that it has had before, oldest first.
    pub(crate) earlier: Vec<u64>,
    /// Number of those that precede the last write that was acknowledged under protection. No recovery continues from one of them.
    pub(crate) acknowledged: usize,
    /// Whether its kill was acknowledged.
    pub(crate) has_ended: bool,
    /// Number of times that it was resumed, moved or replaced.
    pub(crate) starts: u64,
    /// Whether its host has crashed under it, or it was handed over to a node that may have failed.
    pub(crate) may_be_lost: bool,
    /// Whether a user has asked to kill it, or it was adopted.
    pub(crate) is_killed: bool,
    pub(crate) name: Option<String>,
    /// Whether a lifetime was acknowledged.
    pub(crate) has_lifetime: bool,
    /// The file of its pause, once that was acknowledged.
    pub(crate) paused: Option<File>,
}

impl KnownMachine {
    pub(crate) fn write(&mut self, memory: u64) {
        self.earlier.push(std::mem::replace(&mut self.memory, memory));
    }
}

pub(crate) struct World {
    pub(crate) scenario: Scenario,
    pub(crate) bug: Option<Bug>,
    pub(crate) authority: Authority,
    pub(crate) rng: Mutex<fastrand::Rng>,
    /// Seeds for the threads of blocking calls.
    pub(crate) thread_seeds: Mutex<fastrand::Rng>,
    pub(crate) agents: Agents,
    pub(crate) hosts: Mutex<Vec<Host>>,
    pub(crate) machines: Mutex<BTreeMap<MachineId, KnownMachine>>,
    /// The last number that was flushed to each volume. `None` if a destroyed host may have taken it.
    pub(crate) volumes: Mutex<BTreeMap<Name, Option<u64>>>,
    /// The versions to which takeovers have returned volumes.
    pub(crate) recovered_versions: Mutex<std::collections::BTreeSet<Digest>>,
    /// The numbers that machines have found in each volume or flushed to it, oldest first.
    pub(crate) volume_contents: Mutex<BTreeMap<Name, Vec<(MachineId, u64)>>>,
    /// The mount in each image that was frozen from a writer.
    pub(crate) frozen_mounts: Mutex<BTreeMap<Digest, Mount>>,
    /// The jobs that were accepted, and whose removal nobody has asked for.
    pub(crate) jobs: Mutex<BTreeSet<JobId>>,
    /// The files of the objects that were acknowledged, and whose removal nobody has asked for.
    pub(crate) acknowledged: Mutex<BTreeMap<File, Digest>>,
    /// The files that were on a disk when that lost them. The cluster may go on believing in that copy for a while.
    pub(crate) lost_copies: Mutex<BTreeSet<File>>,
    /// The last time at which a running node has lost files. A trim that was confirmed before cannot know.
    pub(crate) last_loss: Mutex<Option<Duration>>,
    /// The files that another cluster has left on every disk.
    pub(crate) foreign: Mutex<BTreeSet<File>>,
    /// Templates that were saved but not acknowledged. They may stay on their node.
    pub(crate) unacknowledged: Mutex<BTreeSet<File>>,
    /// Whether streams between nodes break at random.
    pub(crate) is_lossy: Mutex<bool>,
    pub(crate) counts: Mutex<BTreeMap<String, u64>>,
    pub(crate) events: Mutex<Vec<String>>,
    pub(crate) violation: Mutex<Option<String>>,
}

impl World {
    pub(crate) fn new(seed: u64, scenario: Scenario, directory: &Path) -> Arc<Self> {
        let (bug, size) = match scenario {
            Scenario::Faults(bug) => (bug, None),
            Scenario::Scale(hosts) => (None, Some(hosts)),
            Scenario::Script(Script::Takeovers(bug) | Script::StaysDead(bug)) => (bug, Some(4)),
            Scenario::Script(_) => (None, Some(4)),
        };
        store::fault::set_hook(Some(Arc::new(|operation, path| {
            let grows = matches!(operation, Operation::Create | Operation::Write { .. });
            let is_full = || FULL.lock().iter().any(|directory| path.starts_with(directory));
            if grows && is_full() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        })));
        match bug {
            Some(Bug::DropsHolds) => disable_guard(Guard::Holds),
            Some(Bug::IgnoresKeys) => disable_guard(Guard::Keys),
            Some(Bug::IgnoresHandovers) => disable_guard(Guard::Fences),
            _ => {}
        }
        let mut rng = fastrand::Rng::with_seed(seed);
        let voters = if rng.bool() || size.is_some() { 3 } else { 1 };
        let has_zones = rng.bool() && size.is_none() || bug == Some(Bug::IgnoresZones);
        let host = |number: usize| {
            let directory = directory.join(number.to_string());
            std::fs::create_dir(&directory).unwrap();
            Host {
                zone: has_zones.then_some(["a", "b"][number % 2]),
                is_voter: number < voters,
                directory,
                node: NodeId::from_uuid(Uuid::from_u128(number as u128 + 1)),
                log: VolatileDisk::default(),
                port: crate::network::address(number).port(),
                outputs: BTreeSet::new(),
                process: None,
                is_starting: false,
                last_store: Weak::new(),
                side: false,
                unheard_by: Vec::new(),
                receives_log: true,
                request_delay: Duration::ZERO,
                before_repair: BTreeSet::new(),
                is_destroyed: false,
                messages: Messages::default(),
            }
        };
        Arc::new(Self {
            scenario,
            bug,
            authority: Authority::generate().unwrap(),
            hosts: Mutex::new((0..size.unwrap_or_else(|| rng.usize(4..=5))).map(host).collect()),
            thread_seeds: Mutex::new(rng.fork()),
            rng: Mutex::new(rng),
            agents: Agents::default(),
            machines: Mutex::default(),
            volumes: Mutex::default(),
            recovered_versions: Mutex::default(),
            volume_contents: Mutex::default(),
            frozen_mounts: Mutex::default(),
            jobs: Mutex::default(),
            acknowledged: Mutex::default(),
            lost_copies: Mutex::default(),
            last_loss: Mutex::default(),
            foreign: Mutex::default(),
            unacknowledged: Mutex::default(),
            is_lossy: Mutex::default(),
            counts: Mutex::default(),
            events: Mutex::default(),
            violation: Mutex::default(),
        })
    }

    pub(crate) fn below(&self, bound: usize) -> usize {
        self.rng.lock().usize(..bound)
    }

    pub(crate) fn pick<T>(&self, all: impl IntoIterator<Item = T>) -> Option<T> {
        let mut all: Vec<T> = all.into_iter().collect();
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

    pub(crate) fn event(&self, kind: &str, host: usize, detail: impl Display) {
        *self.counts.lock().entry(kind.to_owned()).or_default() += 1;
        self.events.lock().push(format!("{:8.3} s  host {host}: {kind} {detail}", now().as_secs_f64()));
    }

    pub(crate) fn count(&self, from: usize, to: usize, counter: impl Fn(&mut Messages) -> &mut u64) {
        let mut hosts = self.hosts.lock();
        [from, to].into_iter().for_each(|host| *counter(&mut hosts[host].messages) += 1);
    }

    pub(crate) fn violate(&self, cause: String) {
        self.violation.lock().get_or_insert(cause);
    }

    pub(crate) fn processes(&self) -> Vec<Arc<Process>> {
        self.hosts.lock().iter().filter_map(|host| host.process.clone()).collect()
    }

    /// Notes the versions to which the takeovers in a state have returned volumes.
    pub(crate) fn note_recoveries(&self, state: &control::State) {
        let records = state.paused.values().filter_map(|paused| storage::paused::record_of(paused).ok());
        let of_paused = records.filter(|record| record.is_recovered).flat_map(|record| record.written_versions.into_values());
        let of_displaced = state.volumes.displaced.iter().map(|displaced| displaced.version.digest);
        self.recovered_versions.lock().extend(of_paused.chain(of_displaced));
    }

    /// Returns whether a takeover has returned a volume to this version, which undoes later flushes.
    pub(crate) fn is_recovered_version(&self, digest: Digest) -> bool {
        self.recovered_versions.lock().contains(&digest)
    }

    pub(crate) fn host_count(&self) -> usize {
        self.hosts.lock().len()
    }

    /// Returns the process on a host that is running.
    pub(crate) fn process(&self, host: usize) -> Arc<Process> {
        self.reach(host, host).expect("the host is running")
    }

    /// Returns the process on host `to`, if a message from host `from` arrives there.
    pub(crate) fn reach(&self, from: usize, to: usize) -> Option<Arc<Process>> {
        let hosts = self.hosts.lock();
        let is_linked = hosts[from].side == hosts[to].side && !hosts[from].unheard_by.contains(&to);
        hosts[to].process.clone().filter(|_| is_linked && hosts[from].process.is_some())
    }

    pub(crate) fn set_full(&self, host: usize, is_full: bool) {
        let directory = self.hosts.lock()[host].directory.clone();
        _ = if is_full { FULL.lock().insert(directory) } else { FULL.lock().remove(&directory) };
    }

    /// Returns the hosts that have a file on disk, running or not.
    pub(crate) fn hosts_with(&self, file: &File) -> Vec<usize> {
        let has = |host: &Host| match file {
            File::Image(name) => host.names().join(format!("{}.json", name.name)).exists(),
            File::Outputs(job) => host.outputs.contains(job),
        };
        self.hosts.lock().iter().enumerate().filter(|(_, host)| !host.is_destroyed && has(host)).map(|(at, _)| at).collect()
    }

    /// Records that a user has been told that an image is stored.
    pub(crate) fn acknowledge(&self, name: FullName, digest: Digest) {
        let file = File::Image(name);
        self.unacknowledged.lock().remove(&file);
        self.acknowledged.lock().insert(file, digest);
    }

    /// Checks that everything that was acknowledged is on a disk, unless a disk has lost it.
    pub(crate) fn check_disks(&self) {
        let files: Vec<File> = self.acknowledged.lock().keys().cloned().collect();
        for file in files {
            if self.hosts_with(&file).is_empty() && !self.lost_copies.lock().contains(&file) {
                self.violate(format!("{file} was acknowledged, but is on no disk"));
            }
        }
    }

    /// Changes the record of a machine, if a user knows it.
    pub(crate) fn update(&self, id: MachineId, change: impl FnOnce(&mut KnownMachine)) {
        self.machines.lock().get_mut(&id).map(change);
    }

    /// Records that the file of a machine's pause may be deleted from now on.
    pub(crate) fn end_pause(&self, machine: &mut KnownMachine) {
        if let Some(file) = machine.paused.take() {
            self.acknowledged.lock().remove(&file);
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
        images.chain(self.outputs.iter().copied().map(File::Outputs)).collect()
    }
}
