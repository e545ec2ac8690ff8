//! The parts of a node: its engine, its network to other nodes, and its membership in a cluster.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use control::place;
use control::state::node::{VERSION, portable_label};
use control::state::{Resources, paused};
use identity::{Identity, Trust};
use pages::Client;

use super::error::CliError;
use super::node::Arguments;
use super::paths;
use ::node::engine::EngineError;
use ::node::offer::ImageServer;
use ::node::quic::{Credentials, Joined, Listening};
use ::node::{DataDirectory, Engine, Network, kvm};
use api::wire::cpu_kind;
use coordinator::jobs::Jobs;
use coordinator::member::files::{Member, PlaceError};
use coordinator::member::{LateServices, Membership, Settings};
use coordinator::reconciler::Reconciler;
use server::App;
use server::peers::{ForMembers, ForPeers};

/// The parts of a node.
pub(super) struct Parts {
    /// Runs machines.
    pub(super) engine: Arc<dyn Engine>,
    /// The nodes that it trusts, and connections to them.
    pub(super) network: Option<Network>,
    /// Answers others. To be called within the node's runtime.
    pub(super) serve: Box<dyn FnOnce(App) -> io::Result<Listening>>,
    /// Its membership in a cluster, if it is in one.
    pub(super) cluster: Option<Cluster>,
}

/// What a node needs to take part in its cluster.
pub(super) struct Cluster {
    member: Member,
    services: LateServices,
    identity: Arc<Identity>,
    trust: Trust,
    client: Client,
    offers: Arc<ImageServer>,
    settings: Settings,
}

/// Opens all of it, within the node's runtime. Nobody is answered before [`Parts::serve`].
#[cfg(feature = "testing")]
pub(super) fn open(arguments: &Arguments, data: &DataDirectory) -> Result<Parts, CliError> {
    let Some(options) = &arguments.fake_engine else { return open_real(arguments, data) };
    let engine = Arc::new(::node::fake::FakeEngine::new(options.clone()));
    if Member::open(data)?.is_some() {
        // Only its engine is a fake: what the cluster agrees on, and how, is not.
        return open_with(arguments, data, |credentials| {
            Ok((engine, ::node::fake_network::no_offers(credentials.trust.clone())))
        });
    }
    let (network, listener) = ::node::fake_network::open(&arguments.network_settings(), data)?;
    let serve = Box::new(move |app: App| {
        if let Some(listener) = listener {
            listener.serve(ForPeers::new(&app))?;
        }
        Ok(Listening::nowhere())
    });
    Ok(Parts { engine, network: Some(network), serve, cluster: None })
}

/// Opens all of it, within the node's runtime. Nobody is answered before [`Parts::serve`].
#[cfg(not(feature = "testing"))]
pub(super) fn open(arguments: &Arguments, data: &DataDirectory) -> Result<Parts, CliError> {
    open_real(arguments, data)
}

fn open_real(arguments: &Arguments, data: &DataDirectory) -> Result<Parts, CliError> {
    open_with(arguments, data, |credentials| kvm::open(data, arguments.cpu.cpu, &arguments.network_settings(), credentials))
}

fn open_with(
    arguments: &Arguments,
    data: &DataDirectory,
    engine: impl FnOnce(&Credentials) -> Result<(Arc<dyn Engine>, Arc<ImageServer>), EngineError>,
) -> Result<Parts, CliError> {
    let settings = arguments.network_settings();
    let member = Member::open(data)?;
    if member.is_some() && settings.listen.is_none() {
        return Err(CliError::Usage {
            message: format!("{} is of a cluster, and the others cannot reach it", data.path().display()),
            remedy: "start it with --listen ADDRESS:PORT".to_owned(),
        });
    }
    let credentials = Credentials::open(data, member.as_ref().map(|member| &member.root))?;
    let (engine, offers) = engine(&credentials)?;
    let late = LateServices::default();
    let services = member.as_ref().map(|member| late.services(member.sealed.is_some())).unwrap_or_default();
    let (network, client, server) = Joined::open(&settings, data, &credentials, &offers, services)?.split();
    let serve = Box::new(move |app: App| Ok(server.answer_by(ForPeers::new(&app))));
    let Credentials { identity, trust } = credentials;
    let cluster = match member {
        Some(member) => {
            let address = network.advertised()?.first().copied().expect("at least one");
            let passphrase_file = passphrase_file(arguments.ca_passphrase_file.clone())?;
            let settings =
                Settings { address, labels: arguments.labels(&*engine), passphrase_file, timing: arguments.suspect_after };
            Some(Cluster { member, services: late, identity, trust, client, offers, settings })
        }
        None => None,
    };
    Ok(Parts { engine, network: Some(network), serve, cluster })
}

impl Cluster {
    /// The node's certificate and key.
    pub(super) fn identity(&self) -> &Arc<Identity> {
        &self.identity
    }

    /// Takes part in the cluster from now on. Must be called within the node's runtime.
    pub(super) async fn join(self, data: &Arc<DataDirectory>, app: &App, capacity: Resources) -> Result<(), CliError> {
        let Self { member, services, identity, trust, client, offers, settings } = self;
        let membership = Membership::start(data, member, settings, (identity, trust, client), &services).await?;
        let grants = Arc::clone(&membership);
        offers.grant_by(move |node, tenant, image| grants.may_read(node, tenant, image));
        let host = app.operations().host();
        let jobs = Jobs::begin(data.path(), host, &membership)?;
        let tasks = Arc::clone(&jobs.tasks);
        app.operations().join(Arc::clone(&membership), jobs);
        Membership::serve(&services, ForMembers::new(app));
        let profile = host.service().cpu();
        tracing::info!(name = %membership.name(), "of a cluster");
        let reconciler = Reconciler::begin(membership, Arc::clone(host), profile, capacity, tasks).map_err(PlaceError::from)?;
        tokio::spawn(Arc::clone(&reconciler).renew(Arc::clone(data)));
        tokio::spawn(Arc::clone(&reconciler).note_voters(Arc::clone(data)));
        tokio::spawn(reconciler.run());
        Ok(())
    }
}

/// What machines may use of this host: nine tenths of its memory, and all of its processors.
pub(super) fn capacity(memory_bytes: Option<u64>) -> Resources {
    const MACHINES_MAX: u64 = 10_000;
    let info = rustix::system::sysinfo();
    let all = info.totalram * u64::from(info.mem_unit);
    let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u64);
    Resources { memory_bytes: memory_bytes.unwrap_or(all / 10 * 9), cpu_millis: cpus * 1000, machines: MACHINES_MAX }
}

/// Parses a label for placement, `key=value`.
pub(super) fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("write it as KEY=VALUE, for example zone=a")?;
    if key.is_empty() || value.is_empty() || text.len() > 128 {
        return Err("a label has a key and a value, of at most 127 characters together".to_owned());
    }
    Ok((key.to_owned(), value.to_owned()))
}

impl Arguments {
    /// The labels that were given, and those for what runs machines.
    fn labels(&self, engine: &dyn Engine) -> BTreeMap<String, String> {
        let mut labels: BTreeMap<_, _> = self.label.iter().cloned().collect();
        labels.insert(VERSION.to_owned(), crate::VERSION.to_owned());
        labels.insert(paused::LOG_FORMAT.to_owned(), paused::FORMAT.to_string());
        labels.extend(coordinator::jobs::labels::of_node(engine));
        labels.entry(place::CPU.to_owned()).or_insert_with(|| cpu_kind(&engine.cpu()).to_owned());
        if let Some(portable) = engine.host().and_then(vm::Host::portable_cpu) {
            labels.entry(place::PORTABLE_CPU.to_owned()).or_insert_with(|| portable_label(portable));
        }
        labels
    }
}

/// The file with a voter's passphrase: the one given, or the default.
pub(super) fn passphrase_file(given: Option<PathBuf>) -> Result<PathBuf, CliError> {
    Ok(given.map_or_else(paths::passphrase, Ok)?)
}
