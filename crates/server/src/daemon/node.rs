//! Life of the daemon process, from its setup to its shutdown.

use std::io::{self, Read};
use std::sync::Arc;

use ::node::audit::Audit;
use ::node::cpu::default_model;
use ::node::{DataDirectory, Service};
use builds::BuildSettings;
use machines::shutdown::Destination;
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit};
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::error::StartError;
use super::network::{self, Parts};
use super::settings::Settings;
use super::stop_request::StopRequest;
use super::{bucket, gateway, https, log, monitor};
use crate::app::{App, HttpsEndpoint, Limits};
use crate::peers::{ForMembers, ForPeers};
use crate::server::{Access, serve};
use crate::socket::Socket;

/// Runs a node until SIGTERM or SIGINT. It sets up the whole process (log, umask, limits, signal handlers, Tokio runtime), so
/// call it once, and outside any runtime.
///
/// # Errors
/// [`StartError`] if the settings contradict one another, or a file, port or the engine cannot be opened.
pub fn run(settings: &Settings) -> Result<(), StartError> {
    if settings.is_detached && !detach().map_err(StartError::Runtime)? {
        return Ok(());
    }
    log::init(settings.log_format);
    // Only this user may read the files that the node creates.
    rustix::process::umask(Mode::from(0o077));
    raise_descriptor_limit();
    #[cfg(any(feature = "testing", feature = "bench"))]
    disable_guards();

    if let Some(path) = &settings.peer_namespace {
        ::node::quic::use_namespace(std::fs::File::open(path).map_err(StartError::Runtime)?);
    }
    settings.cores.into_iter().for_each(|cores| ::node::cores::set(cores.into()));
    let data = DataDirectory::open(&settings.data)?;
    let socket = Socket::bind(&settings.socket)?;
    // A request may be left from a stop that did not happen.
    StopRequest::take(data.path());
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .max_blocking_threads(512 + 8 * ::node::cores::count())
        .enable_all()
        .build()
        .map_err(StartError::Runtime)?;
    let data = Arc::new(data);
    let Parts { engine, network, listener: peers, cluster } = {
        let _entered = runtime.enter();
        network::open(settings, &data)?
    };
    let listening = network.listening;
    // A fake engine must not contact the registries that generated requests name.
    let runs_guests = engine.host().is_some();
    let model_of_cluster = cluster.as_ref().and_then(|parts| parts.member.root.cpu_model());
    let default_cpu_model =
        engine.host().map(|host| default_model(host, settings.default_cpu_model, model_of_cluster.as_deref()));
    let service = Service::start(engine, Some(network));
    if cluster.is_none() && !settings.labels.is_empty() {
        tracing::warn!("--node-label has no effect: this node is not in a cluster");
    }
    let capacity = network::capacity(settings.machine_memory_bytes);
    if cluster.is_some() || settings.machine_memory_bytes.is_some() {
        service.machines().limit_memory(capacity.memory_bytes);
    }
    service.machines().set_vcpu_millis(settings.vcpu_millis);
    service.machines().drop_caches_after(settings.drop_caches_after);
    let app = App::new(service, data.node(), Limits::of_host(settings.connections_max));
    app.services().protector.set_default(settings.survives_by_default);
    if runs_guests {
        app.services().registries.start_transfers(settings.template_keys.clone());
    }
    app.auditor().attach(Audit::open(data.path())?);
    if settings.https.is_some() && cluster.is_none() {
        return Err(StartError::HttpsWithoutCluster);
    }
    let access = Access::of_this_process(settings.allowed_uids.iter().copied());

    let served = runtime.block_on(async {
        bucket::attach(settings.store_bucket.as_ref(), &app, cluster.is_some())?;
        if runs_guests {
            app.services().builds.start_builds(BuildSettings {
                directory: data.path().join("builds"),
                guests: settings.guests.clone(),
                allows_private: settings.build_private_addresses,
                default_cpu_model: default_cpu_model.unwrap_or_default(),
            });
        }
        app.services().bases.start();
        app.services().backups.start();
        let stop = Stop::listen().map_err(StartError::Runtime)?;
        #[cfg(feature = "testing")]
        testing::listen().map_err(StartError::Runtime)?;
        peers.serve_with(ForPeers::new(&app));
        let gateway = settings.gateway.as_ref().map(|wanted| gateway::listen(wanted, cluster.is_some())).transpose()?;
        let mut https = None;
        if let Some(parts) = cluster {
            https = settings.https.as_ref().map(|wanted| https::listen(wanted, &parts.identity)).transpose()?;
            let name = app.services().start_member(&data, parts, capacity, ForMembers::new(&app)).await?;
            tracing::info!(%name, "started as a member of a cluster");
        }
        if let (Some(listener), Some(wanted)) = (&https, &settings.https) {
            let address = listener.address().map_err(StartError::Runtime)?;
            tracing::info!(%address, "listening for users over HTTPS");
            app.set_https(HttpsEndpoint { address, has_custom_certificate: wanted.certificate.is_some() });
        }
        crate::guest_claims::start(app.services());
        crate::secret_proxy::start(app.services());
        app.services().metering.start_metering(data.path().join("usage"));
        app.services().start_standalone().await;
        if let Some(gateway) = gateway {
            tokio::spawn(gateway.serve(app.gateway()));
        }
        if let Some(address) = settings.monitor {
            monitor::start(address, app.clone()).await?;
        }
        if let Some(listening) = listening {
            tracing::info!(%listening, "listening for other nodes");
        }
        tracing::info!(socket = %socket.path().display(), data = %data.path().display(), node = %data.node(), "ready");
        notify_service_manager(NotifyState::Ready);
        let services = app.services().clone();
        let mut lost = Vec::new();
        // The API is served meanwhile, since other nodes and clients follow the machines through it.
        let stopping = async {
            stop.first().await;
            let destination = match StopRequest::take(data.path()) {
                Some(StopRequest::Kill) => return services.protector.release_all().await,
                Some(StopRequest::InPlace) => Destination::InPlace,
                None => Destination::Anywhere,
            };
            match settings.preserve_timeout {
                Some(timeout) => lost = services.shutdown.preserve_machines(timeout, destination).await,
                None => services.protector.release_all().await,
            }
        };
        let served = serve(socket, https, app, access, stopping).await;
        services.shutdown.forget_resumed().await;
        services.metering.copy_before_exit().await;
        peers.stop().await;
        served.map(|()| lost).map_err(StartError::Runtime)
    });
    // Do not wait for blocking tasks: one that hangs must not keep the process alive.
    runtime.shutdown_background();
    let lost = served?;
    tracing::info!("stopped");
    if lost.is_empty() { Ok(()) } else { Err(StartError::MachinesLost { count: lost.len() }) }
}

/// Starts a new session (`setsid`), and waits for the parent to send a byte on stdin. Returns `false` if stdin closes first.
/// The parent then exited before recording this process, so the node must not run.
fn detach() -> io::Result<bool> {
    rustix::process::setsid()?;
    Ok(io::stdin().read(&mut [0])? == 1)
}

/// Notifies the service manager, if there is one (systemd's `Type=notify`).
fn notify_service_manager(state: NotifyState<'_>) {
    sd_notify::notify(&[state]).unwrap_or_else(|error| tracing::warn!(%error, "cannot notify the service manager"));
}

/// Raises the soft limit on file descriptors to the hard limit, since each machine needs several.
fn raise_descriptor_limit() {
    let limit = rustix::process::getrlimit(Resource::Nofile);
    if let Err(error) = rustix::process::setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, "cannot raise the limit on file descriptors");
    }
}

/// Fault injection for tests.
#[cfg(feature = "testing")]
mod testing {
    use tokio::signal::unix::{SignalKind, signal};

    /// Turns a fault on or off.
    type Switch = fn(bool);

    /// The signal that turns each fault on. The next number turns it off.
    const SWITCHES: [(i32, Switch); 2] = [(40, ::node::offer::testing::lie), (42, ::node::offer::testing::hold_failing_copy)];

    /// Installs the signal handlers. SIGUSR1 makes the pager's thread panic. SIGUSR2 makes one task in each fetch panic.
    pub(super) fn listen() -> std::io::Result<()> {
        for (number, switch, is_on) in
            SWITCHES.into_iter().flat_map(|(on, switch)| [(on, switch, true), (on + 1, switch, false)])
        {
            let mut signals = signal(SignalKind::from_raw(number))?;
            tokio::spawn(async move {
                while signals.recv().await.is_some() {
                    switch(is_on);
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

/// `FARFORK_TEST_WITHOUT` is a comma-separated list of safety checks to disable, to test their effect or measure their
/// cost. `FARFORK_TEST_FLAW` names a known bug to inject.
#[cfg(any(feature = "testing", feature = "bench"))]
fn disable_guards() {
    use types::guards::{FLAWS, Guard, disable_guard};
    let without = std::env::var("FARFORK_TEST_WITHOUT").unwrap_or_default();
    for guard in without.split(',').filter(|guard| !guard.is_empty()) {
        disable_guard(match guard {
            "verification" => Guard::Verification,
            "presence-on-exists" => Guard::PresenceOnExists,
            "workers-watch" => Guard::WorkerKeepsUserfaultfd,
            "common-pause" => Guard::CommonPause,
            other => panic!("unknown guard in FARFORK_TEST_WITHOUT: {other}"),
        });
    }
    if let Ok(name) = std::env::var("FARFORK_TEST_FLAW") {
        let flaw = FLAWS.iter().find(|flaw| flaw.name == name);
        disable_guard(flaw.unwrap_or_else(|| panic!("unknown flaw in FARFORK_TEST_FLAW: {name}")).without);
        tracing::warn!(name, "injected a known bug, as FARFORK_TEST_FLAW requests");
    }
}

/// Signals that stop a node.
struct Stop {
    terminate: Signal,
    interrupt: Signal,
}

impl Stop {
    fn listen() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the first signal. A second signal then exits the process immediately.
    async fn first(mut self) {
        let number = self.next().await;
        tracing::info!(signal = number, "stopping");
        notify_service_manager(NotifyState::Stopping);
        tokio::spawn(async move {
            let number = self.next().await;
            tracing::warn!(signal = number, "exiting immediately");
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
