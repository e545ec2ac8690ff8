//! The first process of a guest: prepares the system, listens for the host, reaps processes, and holds users' code back after a
//! fork until the child has its identity.
//!
//! ```text
//! boot ──▶ Running ── Gate ──▶ Gated ── (frozen; forked) ── Identity ──▶ Ready ── Go ──▶ Running
//!             └───────────────── Identity (a branch of what runs) ─────────────────────────▲
//! ```
//!
//! One [thread](threads) for each connection. Losing a connection ends no program: after a branch, all connections are lost.

mod attached;
mod boot;
mod container;
mod dial;
mod entries;
mod etc;
mod exec;
mod files;
mod gate;
mod identity;
mod keeper;
mod lookup;
mod main_process;
mod metadata;
mod oom;
mod paths;
mod programs;
mod reaper;
mod response;
mod secrets;
mod session;
mod streams;
mod threads;
mod users;
mod variables;
mod watch;

use std::fs::File;
use std::io::Write;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use types::MachineId;
use vsock::{VMADDR_CID_ANY, VMADDR_CID_HOST, VsockListener};

use crate::protocol::{OfImage, PORT, Phase};
use crate::sandbox::USUAL_USER;
use main_process::MainProcess;
use oom::OomLog;
use programs::Programs;
use reaper::Reaper;
use threads::Threads;

/// State that all sessions share.
struct Guest {
    phase: Mutex<Phase>,
    reaper: Arc<Reaper>,
    /// Programs that outlive their connections.
    programs: Arc<Programs>,
    main: OnceLock<MainProcess>,
    /// The id from the last identity; `None` in a template.
    machine: Mutex<Option<MachineId>>,
    /// Opened at boot, so that nothing a program does to /dev can prevent reseeding.
    urandom: File,
    oom: Arc<OomLog>,
    /// What the image of the root file system says of its programs, if there is one. Children have it from their template.
    of_image: Mutex<Option<OfImage>>,
}

impl Guest {
    fn phase(&self) -> Phase {
        *self.phase.lock()
    }

    fn of_image(&self) -> Option<OfImage> {
        self.of_image.lock().clone()
    }

    /// The user who is meant by a name, which may be [`USUAL_USER`].
    fn user_called(&self, name: Option<String>) -> Option<String> {
        if name.as_deref() != Some(USUAL_USER) {
            return name;
        }
        self.of_image().and_then(|image| image.user).or_else(|| users::user("user").is_ok().then(|| "user".to_owned()))
    }
}

/// Runs the agent.
#[must_use]
pub fn main() -> ExitCode {
    let urandom = match boot::prepare().and_then(|()| File::options().read(true).write(true).open("/dev/urandom")) {
        Ok(urandom) => urandom,
        Err(error) => {
            say(&format!("cannot start: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let listener = match VsockListener::bind_with_cid_port(VMADDR_CID_ANY, PORT) {
        Ok(listener) => listener,
        Err(error) => {
            say(&format!("cannot listen on vsock port {PORT}: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let guest = Guest {
        phase: Mutex::new(Phase::Running),
        reaper: Reaper::start(),
        programs: Arc::default(),
        main: OnceLock::new(),
        machine: Mutex::default(),
        urandom,
        oom: Arc::new(OomLog::open()),
        of_image: Mutex::default(),
    };
    let sessions = Threads::new(move |stream| session::serve(&guest, stream));
    say("ready");
    loop {
        let connection = listener.accept();
        match connection {
            // Programs in the guest itself can connect by the kernel's loopback. They are refused, since this process is root.
            Ok((_, address)) if address.cid() != VMADDR_CID_HOST => say("refused a connection from inside the guest"),
            Ok((stream, _)) => {
                if let Err(error) = sessions.give(stream) {
                    say(&format!("no thread for a session: {error}"));
                }
            }
            // The connection is gone already, or this is a child that was just forked. Wait for the next one.
            Err(error) => say(&format!("accepting a connection: {error}")),
        }
    }
}

/// Prints a line on the guest's console.
fn say(text: &str) {
    // Where there is no console there is nobody to be told.
    writeln!(std::io::stderr(), "farfork-agent: {text}").unwrap_or_default();
}
