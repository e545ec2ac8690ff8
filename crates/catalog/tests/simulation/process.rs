//! One incarnation of a node: real Raft, a real store and the real executor, with a model of the reconciler around them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use catalog::Executor;
use consensus::{Consensus, ConsensusError, Disk, Lane, Member, Peer, Registration, Transport, TransportError};
use control::command::Kept;
use control::place::ZONE;
use control::reconcile::{Action, Observed, Run, Seen, reconcile};
use control::state::format::{LOG_FORMAT, WITH_CATALOG};
use control::state::node::TEMPLATE_COPIES;
use control::state::{ImageFacts, ImageKey, NodeFacts, Outcome, Resources, Sketch};
use control::{Answer, Command, Key, State, Timing};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use store::{Limits, Store, StoredImage};
use tokio::task::JoinSet;
use types::{CpuProfile, Digest, Name, NodeId};

use crate::adapters::{Adapter, Bug, FromPeers};
use crate::world::World;

const TIMEOUT: Duration = Duration::from_secs(3);
/// The longest time that a message takes, in milliseconds.
const LATENCY_MS_MAX: u64 = 30;

pub(crate) struct Process {
    pub(crate) world: Arc<World>,
    pub(crate) host: usize,
    pub(crate) node: NodeId,
    pub(crate) store: Arc<Store>,
    /// The templates that are ready for forks, with or without a name.
    pub(crate) cached: Mutex<BTreeMap<ImageKey, Arc<StoredImage>>>,
    /// The volumes that a client is writing to.
    pub(crate) writing: Mutex<BTreeSet<Name>>,
    consensus: OnceLock<Consensus>,
    executor: OnceLock<Arc<Executor>>,
    tasks: Mutex<JoinSet<()>>,
    is_alive: AtomicBool,
}

pub(crate) fn cluster() -> Digest {
    Digest::of(b"this cluster")
}

pub(crate) fn image_facts(digest: Digest) -> ImageFacts {
    ImageFacts::stored(cpu(), 1 << 20, 1 << 20, Sketch::of([digest]))
}

fn cpu() -> CpuProfile {
    CpuProfile { vendor: "GenuineIntel".into(), family: 6, model: 26, cpuid: Digest::of(b""), tsc_khz: 1_000_000 }
}

fn address(host: usize) -> String {
    format!("127.0.0.{}:7117", host + 1)
}

impl Process {
    pub(crate) async fn start(world: &Arc<World>, host: usize) {
        let (node, directory, log, hosts) = {
            let mut hosts = world.hosts.lock();
            hosts[host].incarnation += 1;
            (hosts[host].node, hosts[host].directory.clone(), hosts[host].log.clone(), hosts.len())
        };
        // A store that is full cannot be opened if it has an index to write.
        world.set_full(host, false);
        let process = Arc::new(Self {
            world: Arc::clone(world),
            host,
            node,
            store: Store::open(&directory, Limits::default()).unwrap(),
            cached: Mutex::default(),
            writing: Mutex::default(),
            consensus: OnceLock::new(),
            executor: OnceLock::new(),
            tasks: Mutex::default(),
            is_alive: AtomicBool::new(true),
        });
        let disk = Disk::open_on(log).unwrap().on(consensus::Executor::Caller);
        let consensus =
            Consensus::start(node, disk, Arc::new(Wire(Arc::downgrade(&process))), Timing::default()).await.unwrap();
        if host == 0 {
            consensus.begin(&address(0)).await.unwrap();
        }
        consensus.seed((0..hosts).filter(|other| *other != host).map(address).collect());
        let state = process.consensus.get_or_init(|| consensus).stale();

        let adapter = Arc::new(Adapter(Arc::downgrade(&process)));
        let executor = Executor::new(cluster(), node, Timing::default(), adapter.clone(), adapter.clone(), adapter);
        process.executor.get_or_init(|| Arc::clone(&executor));
        process.store.add_origin(Arc::new(FromPeers { process: Arc::downgrade(&process), sources: None }));
        if world.bug != Some(Bug::NeverStamps) {
            let executor = Arc::downgrade(&executor);
            process.store.stamp_new_names(move |name| executor.upgrade()?.stamp_for(name));
        }
        executor.adopt_listed(&state).await.unwrap();
        process.spawn(executor.run());
        process.spawn(Arc::clone(&process).send_heartbeats());
        process.spawn(Arc::clone(&process).reconcile());
        process.spawn(Arc::clone(&process).end_abandoned());
        world.hosts.lock()[host].process = Some(process);
    }

    /// Cuts the power. The log loses unsynced writes; the store's own tests do that to its files.
    pub(crate) fn crash(&self) {
        self.is_alive.store(false, Ordering::Relaxed);
        self.tasks.lock().abort_all();
        let mut hosts = self.world.hosts.lock();
        let host = &mut hosts[self.host];
        host.log.cut_after(0);
        host.log = host.log.after_power_failure(&mut self.world.rng.lock());
        host.process = None;
        let consensus = self.consensus().clone();
        tokio::spawn(async move { consensus.stop().await });
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.is_alive.load(Ordering::Relaxed)
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while let Some(ended) = tasks.try_join_next() {
            ended.unwrap_or_else(|error| self.world.violate(format!("a task of host {} has failed: {error}", self.host)));
        }
        tasks.spawn(task);
    }

    pub(crate) fn consensus(&self) -> &Consensus {
        self.consensus.get().unwrap()
    }

    pub(crate) fn executor(&self) -> &Arc<Executor> {
        self.executor.get().unwrap()
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.world.hosts.lock()[self.host].incarnation
    }

    pub(crate) async fn read(&self) -> Result<Arc<State>, ConsensusError> {
        self.consensus().read(TIMEOUT).await
    }

    pub(crate) async fn propose(&self, command: Command) -> Result<Answer, ConsensusError> {
        self.consensus().propose(None, command, TIMEOUT).await
    }

    /// Commits a command with an idempotency key. Fails if it is refused, or if there is no response.
    pub(crate) async fn commit(&self, command: Command) -> Result<(), String> {
        match self.consensus().propose(Some(Key(self.world.uuid())), command, TIMEOUT).await {
            Ok(Answer::Refused(refusal)) => Err(refusal.to_string()),
            answer => answer.map(drop).map_err(|error| error.to_string()),
        }
    }

    /// Repeats a command until it has a response. Returns whether it was accepted.
    pub(crate) async fn commit_definitely(&self, command: Command) -> bool {
        let key = Some(Key(self.world.uuid()));
        loop {
            if let Ok(answer) = self.consensus().propose(key, command.clone(), TIMEOUT).await {
                return !matches!(answer, Answer::Refused(_));
            }
            self.world.pause(500).await;
        }
    }

    /// Waits for the network, and returns the process of a node if a message arrives there.
    pub(crate) async fn reach(&self, node: NodeId) -> Option<Arc<Self>> {
        self.world.pause(LATENCY_MS_MAX).await;
        self.world.reach(self, |other| other.node == node)
    }

    async fn send_heartbeats(self: Arc<Self>) {
        loop {
            if let Ok(Registration::Unknown { above }) =
                self.consensus().alive(self.incarnation(), Duration::from_secs(1)).await
            {
                let incarnation = self.incarnation().max(above + 1);
                self.world.hosts.lock()[self.host].incarnation = incarnation;
                let images = self.cached.lock().keys().map(|key| (key.clone(), image_facts(key.digest))).collect();
                _ = self.propose(Command::Register { node: self.node, incarnation, facts: self.facts(), images }).await;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    fn facts(&self) -> NodeFacts {
        let zone = self.world.hosts.lock()[self.host].zone.map(|zone| (ZONE, zone.to_owned()));
        let labels = [(LOG_FORMAT, WITH_CATALOG.to_string()), (TEMPLATE_COPIES, "2".to_owned())].into_iter().chain(zone);
        NodeFacts {
            name: Name::parse(&format!("node-{}", self.host)).unwrap(),
            address: address(self.host).parse().unwrap(),
            profile: cpu(),
            labels: labels.map(|(name, value)| (name.to_owned(), value)).collect(),
            capacity: Resources { memory_bytes: 1 << 40, cpu_millis: 1 << 20, machines: 1 << 20 },
        }
    }

    /// Opens and drops images as the leader orders, and runs tasks, each of which ends at once with an output on this node alone.
    async fn reconcile(self: Arc<Self>) {
        let mut tasks = BTreeMap::new();
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let state = self.consensus().stale();
            let is_assigned =
                |key: &&ImageKey| state.images.get(key).is_some_and(|image| image.holders.contains_key(&self.node));
            let seen = |key: &ImageKey| (key.clone(), Seen { percent: 100, sources: Vec::new() });
            let images = self.cached.lock().keys().filter(is_assigned).map(seen).collect();
            let observed = Observed { incarnation: self.incarnation(), images, tasks: tasks.clone(), ..Observed::default() };
            for action in reconcile(&state, self.node, &observed) {
                match action {
                    Action::Open { key, sources, .. } => {
                        if let Ok(image) = self.download(&key, sources) {
                            self.cached.lock().insert(key, image);
                        }
                    }
                    Action::Drop { key } => _ = self.cached.lock().remove(&key),
                    Action::Start { job, task, epoch } => {
                        self.put_outputs(job, [(task, epoch)]);
                        tasks.insert((job, task), Run { epoch, ended: Some((Outcome::Exited(0), Kept::Here)) });
                    }
                    Action::End { job, task } | Action::Forget { job, task } => _ = tasks.remove(&(job, task)),
                    Action::Report(report) => _ = self.propose(*report).await,
                    Action::Register { .. } | Action::Leave => {}
                }
            }
        }
    }
}

/// Carries Raft's messages from one process.
struct Wire(Weak<Process>);

impl Transport for Wire {
    fn ask(
        &self,
        to: Option<Member>,
        at: &str,
        _lane: Lane,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let (own, at) = (self.0.upgrade(), at.to_owned());
        Box::pin(async move {
            let exchange = async {
                let own = own?;
                let is_receiver = |other: &Process| address(other.host) == at && to.is_none_or(|to| to.0 == other.node);
                own.world.pause(LATENCY_MS_MAX).await;
                let receiver = own.world.reach(&own, is_receiver)?;
                let peer = Peer { node: own.node, is_voter: own.world.hosts.lock()[own.host].is_voter, name: None };
                let response = receiver.consensus().answer(peer, &request).await;
                own.world.pause(LATENCY_MS_MAX).await;
                own.world.reach(&receiver, |other| std::ptr::eq(other, &*own)).map(|_| response)
            };
            let waiting = async {
                let Some(response) = exchange.await else { return std::future::pending().await };
                response
            };
            let response = tokio::time::timeout(timeout, waiting).await;
            response.map_err(|_| TransportError::NoAnswer { address: at.clone(), detail: "timed out".to_owned() })
        })
    }
}
