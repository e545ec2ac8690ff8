//! One incarnation of a node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use consensus::{Consensus, Disk};
use control::place::ZONE;
use control::state::Resources;
use control::state::format::{LOG_FORMAT, NEWEST};
use control::{State, Timing};
use coordinator::Services;
use identity::{Authority, Identity, Role, Trust};
use membership::{Membership, Parts, Settings, labels};
use node::engine::named::SavedImages;
use node::{DataDirectory, Network, Service, TrustStore};
use server::{App, ForMembers};
use tokio::runtime::Handle;
use types::{Name, NodeId};

use crate::engine::SimulatedEngine;
use crate::network::{Links, NoOutsiders, address};
use crate::observer::{Bug, Observer};
use crate::scripts::capacity;
use crate::world::{Scenario, World};

const CAPACITY: Resources = Resources { memory_bytes: 1 << 40, cpu_millis: 1 << 20, machines: 1 << 20 };

pub(crate) struct Process {
    pub(crate) world: Arc<World>,
    pub(crate) host: usize,
    pub(crate) node: NodeId,
    pub(crate) runtime: Handle,
    pub(crate) engine: Arc<SimulatedEngine>,
    pub(crate) service: Arc<Service>,
    pub(crate) member: Arc<Membership>,
    pub(crate) services: Arc<Services>,
    pub(crate) api: Arc<ForMembers>,
}

impl Process {
    /// Has the scheduler start a process on a host, and waits for it.
    pub(crate) async fn start(world: &World, host: usize) {
        world.hosts.lock()[host].is_starting = true;
        while world.hosts.lock()[host].process.is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Starts a node in the current runtime.
    pub(crate) async fn boot(world: &Arc<World>, host: usize) {
        let (node, directory, log, zone, hosts) = {
            let hosts = world.hosts.lock();
            let own = &hosts[host];
            (own.node, own.directory.clone(), own.log.clone(), own.zone, hosts.len())
        };
        let own_address = {
            let own = &mut world.hosts.lock()[host];
            own.port += u16::from(!own.is_voter);
            SocketAddr::new(address(host).ip(), own.port)
        };
        // A store that is full cannot be opened if it has an index to write.
        world.set_full(host, false);
        let data = Arc::new(DataDirectory::open(&directory).unwrap());
        // Nodes report their free space, which must not depend on the host.
        let engine = SimulatedEngine::new(world, host, SavedImages::open(&data, Some(2 << 30)).unwrap());
        let store = Arc::clone(&engine.store);
        let identity = Arc::new(Identity::generate(node, Role::Voter).unwrap());
        let trust = TrustStore::open(data.trust(), &identity, Trust::new(), drop).unwrap();
        let network = Network { listening: Some(own_address), advertise: None, trust, peers: Arc::new(NoOutsiders) };
        let service = Service::start(Arc::clone(&engine) as _, Some(network));
        let app = App::new(Arc::clone(&service), *node.as_uuid(), server::Limits::default());

        let links = Links { world: Arc::clone(world), host, node };
        let disk = Disk::open_on(log).unwrap().on(consensus::Executor::Caller);
        let consensus = Consensus::start(node, disk.clone(), Arc::new(links.clone()), Timing::default()).await.unwrap();
        if host == 0 {
            consensus.begin(&address(0).to_string()).await.unwrap();
        }
        consensus.seed(
            (0..hosts)
                .filter(|other| *other != host && world.hosts.lock()[*other].is_voter)
                .map(|other| address(other).to_string())
                .collect(),
        );
        let mut labels: BTreeMap<String, String> = labels::of_node(&*engine);
        labels.insert(LOG_FORMAT.to_owned(), NEWEST.to_string());
        labels.extend(zone.filter(|_| world.bug != Some(Bug::IgnoresZones)).map(|zone| (ZONE.to_owned(), zone.to_owned())));
        let parts = Parts {
            node,
            name: Name::parse(&format!("node-{host}")).unwrap(),
            consensus,
            disk,
            connector: Box::new(links),
            identity,
            trust: Trust::new(),
            root: world.authority.root().clone(),
        };
        let timing = Timing::default();
        let settings = Settings {
            address: own_address,
            labels,
            passphrase_file: PathBuf::new(),
            timing,
            template_copies: 2,
            voters: Vec::new(),
            join_secret_file: None,
        };
        let mut member = Membership::new(parts, settings);
        if host == 0 {
            let authority = Authority::from_pem(world.authority.root_pem(), &world.authority.key_pem()).unwrap();
            member = member.with_authority(authority);
        }
        let member = Arc::new(member);

        let services = Arc::clone(app.services());
        let observe = |inner| Observer::wrap(world, host, node, inner);
        let capacity = match world.scenario {
            Scenario::Scale(_) => Resources { cpu_millis: 2000, ..CAPACITY },
            Scenario::Script(script) => capacity::of_nodes(script, CAPACITY),
            _ => CAPACITY,
        };
        services.join(&data, &member, capacity, observe, || {}).unwrap();
        services.bases.start();

        let api = ForMembers::new(&app);
        let process =
            Self { world: Arc::clone(world), host, node, runtime: Handle::current(), engine, service, member, services, api };
        let host = &mut world.hosts.lock()[host];
        (host.process, host.is_starting, host.last_store) = (Some(Arc::new(process)), false, Arc::downgrade(&store));
    }

    /// Cuts the power. The log loses unsynced writes; the store's own tests do that to its files.
    pub(crate) fn crash(&self) {
        for id in self.engine.machines() {
            self.world.update(id, |machine| machine.may_be_lost = true);
        }
        let mut hosts = self.world.hosts.lock();
        let host = &mut hosts[self.host];
        host.log.cut_after(0);
        host.log = host.log.after_power_failure(&mut self.world.rng.lock());
        host.process = None;
    }

    pub(crate) fn state(&self) -> Arc<State> {
        self.member.consensus.stale()
    }

    /// Runs `work` in this process. Fails if the process crashes first.
    pub(crate) async fn run<T, F>(self: Arc<Self>, work: impl FnOnce(Arc<Self>) -> F) -> Result<T, String>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, String>> + Send + 'static,
    {
        let (runtime, world, host) = (self.runtime.clone(), Arc::clone(&self.world), self.host);
        runtime.spawn(work(self)).await.unwrap_or_else(|error| {
            if error.is_panic() {
                world.violate(format!("a request has panicked on host {host}: {error}"));
            }
            Err(error.to_string())
        })
    }
}
