//! PID 1 of a guest: prepares the system, serves the host, reaps processes, and holds back user code after a fork until the
//! child has its identity.
//!
//! ```text
//! boot ──▶ Running ── Gate ──▶ Gated ── (frozen; forked) ── Identity ──▶ Ready ── Go ──▶ Running
//!             └───────────────── Identity (branch of a running machine) ───────────────────▲
//! ```
//!
//! Each connection has its own [thread](threads). Losing a connection kills no program, since a branch loses all connections.

mod attached;
mod boot;
mod build;
mod changes;
mod commands;
mod compare;
mod connections;
mod console;
mod container;
mod controls;
mod copy;
mod entries;
mod etc;
mod exec;
mod files;
mod freezer;
mod gate;
mod history;
mod identity;
mod isolation;
mod keeper;
mod links;
mod lookup;
mod main_process;
mod memory;
mod metadata;
mod oom;
mod paths;
mod ports;
mod power;
mod programs;
mod quiet;
mod random;
mod reaper;
mod response;
mod secrets;
mod session;
mod streams;
mod threads;
mod trust;
mod users;
mod variables;
mod volumes;
mod watch;
mod workload;

use std::fs::File;
use std::io::Write;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use types::MachineId;
use vsock::{VMADDR_CID_ANY, VMADDR_CID_HOST, VsockListener};

use crate::build::BUILD_MODE;
use crate::protocol::{Address, ImageDefaults, PORT, Phase};
use crate::sandbox::DEFAULT_USER;
use main_process::MainProcess;
use oom::OomLog;
use programs::Programs;
use reaper::Reaper;
use threads::Threads;

/// State that all sessions share.
struct Guest {
    phase: Mutex<Phase>,
    /// Holds the processes while the gate is closed, and during a merge.
    freezer: Mutex<Option<freezer::Freezer>>,
    page_cache: memory::PageCache,
    reaper: Arc<Reaper>,
    /// Programs that outlive their connections.
    programs: Arc<Programs>,
    workload: Arc<workload::Workload>,
    main: OnceLock<MainProcess>,
    /// The machine ID that the host assigned last; `None` in a template.
    machine: Mutex<Option<MachineId>>,
    /// The address of the network interface, while it may have connections to other machines.
    address: Mutex<Option<Address>>,
    /// `/dev/urandom`, opened at boot so that nothing a program does to /dev can prevent reseeding.
    urandom: File,
    oom: Arc<OomLog>,
    /// The container image's default user and working directory, if any. Children inherit them from their template.
    of_image: Mutex<Option<ImageDefaults>>,
    mounts: Mutex<build::Mounts>,
    volumes: volumes::Volumes,
    commands: commands::Commands,
    random: random::Random,
    housekeeping: quiet::Housekeeping,
    controls: controls::Controls,
    trust: trust::Trust,
    changes: Arc<changes::Changes>,
}

impl Guest {
    fn phase(&self) -> Phase {
        *self.phase.lock()
    }

    fn of_image(&self) -> Option<ImageDefaults> {
        self.of_image.lock().clone()
    }

    /// Resolves [`DEFAULT_USER`] to the default user. Other names are returned unchanged.
    fn resolve_user(&self, name: Option<String>) -> Option<String> {
        if name.as_deref() != Some(DEFAULT_USER) {
            return name;
        }
        self.of_image().and_then(|image| image.user).or_else(|| users::user("user").is_ok().then(|| "user".to_owned()))
    }
}

/// Runs the agent.
pub fn main() -> ExitCode {
    let urandom = match boot::prepare().and_then(|()| File::options().read(true).write(true).open("/dev/urandom")) {
        Ok(urandom) => urandom,
        Err(error) => {
            log(&format!("cannot start: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let housekeeping = quiet::Housekeeping::observe();
    memory::configure_reporting();
    let listener = match VsockListener::bind_with_cid_port(VMADDR_CID_ANY, PORT) {
        Ok(listener) => listener,
        Err(error) => {
            log(&format!("cannot listen on vsock port {PORT}: {error}"));
            return ExitCode::FAILURE;
        }
    };
    // The template of a build boots again, so the steps need no journal.
    let changes = if std::env::var_os(BUILD_MODE).is_some() { Ok(Arc::default()) } else { changes::Changes::start() };
    let changes = changes.inspect_err(|error| log(&format!("cannot record changed files, so diffs will be slow: {error}")));
    let guest = Guest {
        changes: changes.unwrap_or_default(),
        phase: Mutex::new(Phase::Running),
        freezer: Mutex::default(),
        page_cache: memory::PageCache::default(),
        reaper: Reaper::start(),
        programs: Arc::default(),
        workload: Arc::default(),
        main: OnceLock::new(),
        address: Mutex::default(),
        machine: Mutex::default(),
        urandom,
        oom: Arc::new(OomLog::open()),
        of_image: Mutex::default(),
        mounts: Mutex::default(),
        volumes: volumes::Volumes::default(),
        commands: commands::Commands::default(),
        random: random::Random::default(),
        housekeeping,
        controls: controls::Controls::default(),
        trust: trust::Trust::default(),
    };
    let guest = Arc::new(guest);
    guest.workload.belong_to(&guest);
    if let Err(error) = power::listen(Arc::clone(&guest)) {
        log(&format!("cannot handle signals, so only `poweroff -f` ends the machine: {error}"));
    }
    let sessions = Threads::new(move |stream| session::serve(&guest, stream));
    log("ready");
    loop {
        let connection = listener.accept();
        match connection {
            // Programs in the guest can connect through the vsock loopback. Reject them, since the agent runs as root.
            Ok((_, address)) if address.cid() != VMADDR_CID_HOST => log("refused a connection from inside the guest"),
            Ok((stream, _)) => {
                if let Err(error) = sessions.dispatch(stream) {
                    log(&format!("cannot start a session thread: {error}"));
                }
            }
            // `accept` fails if the host has already closed the connection, or right after a fork. Log the error and keep
            // listening.
            Err(error) => log(&format!("cannot accept a connection: {error}")),
        }
    }
}

/// Logs a line to the guest's console.
fn log(text: &str) {
    // Ignore a failed write to the console, since there is nowhere else to report it.
    writeln!(std::io::stderr(), "farfork-agent: {text}").unwrap_or_default();
}
