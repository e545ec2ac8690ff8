//! `farfork node`.

use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use control::Timing;
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit};
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::error::CliError;
use super::gateway::GatewayArguments;
use super::https::HttpsArguments;
use super::log::Log;
use super::network::{self, Parts};
use super::{nodes, paths, size};
use crate::cli::cpu::CpuArguments;
use ::node::audit::Audit;
use ::node::guest::network::{GuestNetwork, GuestNetworkError};
use ::node::nat::{Ipv4Net, NatSettings};
use ::node::{DataDirectory, NetworkSettings, NodeAddress, Service};
use server::{Access, App, Limits, Socket, serve};

/// Run a node: the daemon that runs machines on this host, and that other verbs ask
///
/// It logs to standard error, and logs `ready` once it serves requests. SIGTERM and SIGINT stop it: it takes no more requests,
/// lets those in flight finish for up to 10 s, and ends every machine. A second signal ends it at once. FARFORK_LOG sets what is
/// logged, for example `debug`.
///
/// With --listen other nodes that it trusts (`farfork trust`), or that are in its cluster, may read its images and fork machines
/// here. Without it the node cannot be reached from other hosts.
///
/// The verbs below list and manage the nodes of a cluster (`farfork cluster`).
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  farfork node
  farfork node --socket /tmp/ff.sock --data /tmp/ff-data --log json
  farfork node --allow-uid 1000
  farfork node --cpu soft                                          # its images run on every x86-64 host
  farfork node --guest-network 10.90.0.0/16                        # machines may have a network
  farfork node --listen 192.0.2.7:7117                             # others may fork from and to this node
  farfork node --listen 0.0.0.0:7117 --advertise node-7.example:7117"
)]
pub struct Arguments {
    #[command(subcommand)]
    pub(super) verb: Option<nodes::Verb>,
    /// The data directory, which no other node may use [default: $XDG_STATE_HOME/farfork; of root: /var/lib/farfork]
    #[arg(long, env = "FARFORK_DATA", value_name = "PATH")]
    data: Option<PathBuf>,
    #[command(flatten)]
    pub(super) cpu: CpuArguments,
    /// Also serve this user of the host, who needs access to the socket's file as well; may be given several times
    #[arg(long, value_name = "UID")]
    allow_uid: Vec<u32>,
    /// Listen for other nodes at this address, over UDP [default: do not listen]
    #[arg(long, value_name = "ADDRESS:PORT", help_heading = "Remote forks")]
    listen: Option<SocketAddr>,
    /// The address at which other nodes reach this one [default: where it listens]
    #[arg(long, value_name = "HOST:PORT", requires = "listen", help_heading = "Remote forks")]
    advertise: Option<NodeAddress>,
    /// How long a machine may wait for memory from another node before it is ended with PAGE_SOURCE_LOST
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = size::duration, help_heading = "Remote forks")]
    page_deadline: Duration,
    /// The most memory for images that are still being fetched from other nodes, all together [default: what the host has]
    #[arg(long, value_name = "SIZE", value_parser = size::parse, help_heading = "Remote forks")]
    host_image_memory: Option<u64>,
    /// IPv4 range for machines that are forked with --network, each of which uses four addresses. Needs CAP_NET_ADMIN
    #[arg(long, env = "FARFORK_GUEST_NETWORK", value_name = "RANGE", value_parser = guest_network)]
    guest_network: Option<GuestNetwork>,
    /// Give those machines the internet, names included, and keep them from one another, this host and private networks. Needs nftables
    #[arg(long, requires = "guest_network")]
    guest_nat: bool,
    /// A private range that they may reach all the same; may be given several times
    #[arg(long, value_name = "RANGE", requires = "guest_nat")]
    guest_open: Vec<Ipv4Net>,
    /// A further range that they may not reach; may be given several times
    #[arg(long, value_name = "RANGE", requires = "guest_nat")]
    guest_close: Vec<Ipv4Net>,
    /// A name server for them; may be given several times [default: those of this host]
    #[arg(long, value_name = "ADDRESS:PORT", requires = "guest_nat")]
    guest_dns: Vec<SocketAddr>,
    /// A label that jobs can ask for, as KEY=VALUE; nodes with the same `zone` are near one another. May be given several times
    #[arg(long, value_name = "KEY=VALUE", value_parser = network::label, help_heading = "Cluster")]
    pub(super) label: Vec<(String, String)>,
    /// The most memory that machines and images may use together. Forks beyond it are refused, and machines that grow past it are killed [default: nine tenths of the host's in a cluster, otherwise no limit]
    #[arg(long, value_name = "SIZE", value_parser = size::parse, help_heading = "Cluster")]
    machine_memory: Option<u64>,
    /// Stop placing new machines on a node that was silent for this long, and treat it as lost after three times that. Must be the same on all nodes of a cluster; larger for slow links
    #[arg(long, env = "FARFORK_SUSPECT_AFTER", value_name = "TIME", default_value = "5s", value_parser = suspect_after, help_heading = "Cluster")]
    pub(super) suspect_after: Timing,
    /// File with the passphrase of the cluster's certificate authority, which lets a voter sign certificates [default: ~/.config/farfork/ca-passphrase; of root: /etc/farfork/ca-passphrase]
    #[arg(long, env = "FARFORK_CA_PASSPHRASE_FILE", value_name = "PATH", help_heading = "Cluster")]
    pub(super) ca_passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    https: HttpsArguments,
    #[command(flatten)]
    gateway: GatewayArguments,
    /// Fetch only what children touch: images never settle
    #[arg(long, hide = true)]
    no_stream: bool,
    /// Do not fetch ahead what children touched first elsewhere
    #[arg(long, hide = true)]
    no_replay: bool,
    /// Demands and what is read ahead on one connection
    #[arg(long, hide = true)]
    one_connection: bool,
    /// Leave the session of `farfork up`, and begin once that has written down who this is
    #[arg(long, hide = true)]
    detached: bool,
    /// The format of the log
    #[arg(long, value_enum, default_value_t = Log::Text)]
    log: Log,
    /// Run without KVM, on an engine that only pretends
    #[cfg(feature = "testing")]
    #[arg(long, hide = true, value_name = "OPTIONS", num_args = 0..=1, default_missing_value = "")]
    pub(super) fake_engine: Option<::node::fake::FakeOptions>,
}

fn suspect_after(text: &str) -> Result<Timing, String> {
    let silence = size::duration(text).map_err(|error| error.to_string())?;
    Timing::suspecting_after(silence).map_err(|error| error.to_string())
}

fn guest_network(text: &str) -> Result<GuestNetwork, String> {
    text.parse().map_err(|error: GuestNetworkError| format!("{error}: {}", error.remedy()))
}

pub(crate) fn run(arguments: &Arguments, socket: Option<PathBuf>) -> Result<ExitCode, CliError> {
    if arguments.detached && !detach().map_err(CliError::Runtime)? {
        return Ok(types::ExitCode::Ok.into());
    }
    arguments.log.start();
    // Files that are made here can be read by this user alone.
    rustix::process::umask(Mode::from(0o077));
    raise_descriptor_limit();
    #[cfg(any(feature = "testing", feature = "bench"))]
    take_guards_out();
    let socket = socket.map_or_else(paths::socket, Ok)?;
    let data = arguments.data.clone().map_or_else(paths::data, Ok)?;
    let data = DataDirectory::open(&data)?;
    let socket = Socket::bind(&socket)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(CliError::Runtime)?;
    let data = Arc::new(data);
    let Parts { engine, network, serve: let_others_in, cluster } = {
        let _within = runtime.enter();
        network::open(arguments, &data)?
    };
    let listening = network.as_ref().and_then(|network| network.listening);
    let service = Service::start(engine, network);
    if cluster.is_none() && !arguments.label.is_empty() {
        tracing::warn!("--label has no effect: this node is not in a cluster");
    }
    let capacity = network::capacity(arguments.machine_memory);
    if cluster.is_some() || arguments.machine_memory.is_some() {
        service.machines().limit_memory(capacity.memory_bytes);
    }
    let app = App::new(Arc::clone(&service), data.node(), Limits::default());
    app.write_down(Audit::open(data.path())?);
    if arguments.https.is_asked_for() && cluster.is_none() {
        return Err(CliError::Usage {
            message: "only a node of a cluster answers over HTTPS: users are its cluster's".to_owned(),
            remedy: "begin a cluster first: farfork cluster init".to_owned(),
        });
    }
    let access = Access::of_this_process(arguments.allow_uid.iter().copied());
    let served = runtime.block_on(async {
        let stop = Stop::listen().map_err(CliError::Runtime)?;
        #[cfg(feature = "testing")]
        testing::listen().map_err(CliError::Runtime)?;
        let others = let_others_in(app.clone()).map_err(CliError::Runtime)?;
        let gateway = arguments.gateway.listen(cluster.is_some())?;
        let mut https = None;
        if let Some(cluster) = cluster {
            https = arguments.https.listen(cluster.identity())?;
            cluster.join(&data, &app, capacity).await?;
        }
        if let Some(https) = &https {
            let address = https.address().map_err(CliError::Runtime)?;
            tracing::info!(%address, "answering users over HTTPS");
            app.answers_users_at(address, arguments.https.has_other_certificate());
        }
        if let Some(gateway) = gateway {
            tokio::spawn(gateway.serve(app.clone()));
        }
        if let Some(listening) = listening {
            tracing::info!(%listening, "listening for other nodes");
        }
        tracing::info!(socket = %socket.path().display(), data = %data.path().display(), node = %data.node(), "ready");
        tell_manager(NotifyState::Ready);
        let served = serve(socket, https, service, app, access, stop.first()).await;
        others.stop().await;
        served.map_err(CliError::Runtime)
    });
    // A call that hangs must not keep the process.
    runtime.shutdown_background();
    served?;
    tracing::info!("stopped");
    Ok(types::ExitCode::Ok.into())
}

impl Arguments {
    pub(super) fn network_settings(&self) -> NetworkSettings {
        NetworkSettings {
            listen: self.listen,
            advertise: self.advertise.clone(),
            guests: self.guest_network,
            nat: self.guest_nat.then(|| NatSettings {
                opened: self.guest_open.clone(),
                closed: self.guest_close.clone(),
                name_servers: self.guest_dns.clone(),
            }),
            page_deadline: self.page_deadline,
            host_image_bytes: self.host_image_memory,
            streams: !self.no_stream,
            replays: !self.no_replay,
            has_one_connection: self.one_connection,
        }
    }
}

/// Leaves the session of the process that started this one, and waits for a byte on stdin. If none comes, that process ended
/// before it had written this one down: a node that nobody knows of must not run.
fn detach() -> io::Result<bool> {
    rustix::process::setsid()?;
    Ok(io::stdin().read(&mut [0])? == 1)
}

/// Tells the service manager that started this process, if one did: systemd's `Type=notify`.
fn tell_manager(state: NotifyState<'_>) {
    sd_notify::notify(&[state]).unwrap_or_else(|error| tracing::warn!(%error, "the service manager was not told"));
}

/// Raises the limit of file descriptors as far as the administrator allows: machines need many.
fn raise_descriptor_limit() {
    let limit = rustix::process::getrlimit(Resource::Nofile);
    if let Err(error) = rustix::process::setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, "the limit of descriptors stays");
    }
}

/// Faults that tests cause in a node.
#[cfg(feature = "testing")]
mod testing {
    use tokio::signal::unix::{SignalKind, signal};

    /// From this signal on the node lies about its images' memory, until the next one comes (SIGRTMIN + 6 and + 7).
    const LIES: [(i32, bool); 2] = [(40, true), (41, false)];

    /// SIGUSR1 has the pager's thread panic, SIGUSR2 a task of each of its fetches.
    pub(super) fn listen() -> std::io::Result<()> {
        for (number, is_to_lie) in LIES {
            let mut told = signal(SignalKind::from_raw(number))?;
            tokio::spawn(async move {
                while told.recv().await.is_some() {
                    ::node::offer::testing::lie(is_to_lie);
                }
            });
        }
        for (kind, of_task) in [(SignalKind::user_defined1(), false), (SignalKind::user_defined2(), true)] {
            let mut panics = signal(kind)?;
            tokio::spawn(async move {
                while panics.recv().await.is_some() {
                    ::node::pager::testing::panic(of_task);
                }
            });
        }
        Ok(())
    }
}

/// `FARFORK_TEST_WITHOUT` names guards to take out, with commas: for the tests that see what happens then, and for measuring
/// what they cost. `FARFORK_TEST_FLAW` names a bug that this node is to have.
#[cfg(any(feature = "testing", feature = "bench"))]
fn take_guards_out() {
    use types::guards::{FLAWS, Guard, take_out};
    let without = std::env::var("FARFORK_TEST_WITHOUT").unwrap_or_default();
    for guard in without.split(',').filter(|guard| !guard.is_empty()) {
        take_out(match guard {
            "verification" => Guard::Verification,
            "presence-on-exists" => Guard::PresenceOnExists,
            "workers-watch" => Guard::WorkersWatch,
            other => panic!("no guard is called {other}"),
        });
    }
    if let Ok(name) = std::env::var("FARFORK_TEST_FLAW") {
        let flaw = FLAWS.iter().find(|flaw| flaw.name == name);
        take_out(flaw.unwrap_or_else(|| panic!("no flaw is called {name}")).without);
        tracing::warn!(name, "this node has a bug, as it was told");
    }
}

/// The signals that stop a node.
struct Stop {
    terminate: Signal,
    interrupt: Signal,
}

impl Stop {
    fn listen() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the first signal. From then on another one ends the process at once.
    async fn first(mut self) {
        let number = self.next().await;
        tracing::info!(signal = number, "stopping");
        tell_manager(NotifyState::Stopping);
        tokio::spawn(async move {
            let number = self.next().await;
            tracing::warn!(signal = number, "ended at once");
            std::process::exit(128 + number);
        });
    }

    async fn next(&mut self) -> i32 {
        tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate().as_raw_value(),
            _ = self.interrupt.recv() => SignalKind::interrupt().as_raw_value(),
        }
    }
}
