//! The state of one socket.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use agent::protocol::workload::Health;
use api::client::Client;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::container_record::Container;
use crate::events::Events;
use crate::records::{Records, new_id};

/// Settings of a socket.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Size of containers without limits.
    pub size: Size,
    /// Whether writable bind mounts are copied in and back, instead of being refused.
    pub copies_binds: bool,
    /// Whether the deletion of a file in such a mount is repeated on the host, if the host's file is unchanged.
    pub copies_deletions: bool,
    /// Receives problems that no request can report.
    pub warn: fn(&str),
}

/// Size of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// RAM in bytes.
    pub memory_bytes: u64,
    /// Number of virtual CPUs.
    pub vcpus: u64,
}

pub(crate) struct Engine {
    /// Tells this socket from others.
    pub(crate) id: String,
    pub(crate) client: Client,
    pub(crate) records: Records,
    pub(crate) settings: Settings,
    pub(crate) events: Events,
    pub(crate) locals: Mutex<HashMap<String, Arc<Local>>>,
    pub(crate) execs: Mutex<HashMap<String, Exec>>,
    /// Held while machines are moved so that their networks can be connected.
    pub(crate) gathering: tokio::sync::Mutex<()>,
}

/// The in-memory state of a container in this socket.
#[derive(Default)]
pub(crate) struct Local {
    /// Held while the container is started or removed, its state is recorded, its mounts change, or its machine is paused.
    pub(crate) lock: tokio::sync::Mutex<()>,
    pub(crate) seen: watch::Sender<Seen>,
    /// Each receiver is a request that uses the machine, which is neither paused nor removed automatically meanwhile.
    pub(crate) users: watch::Sender<()>,
    pub(crate) link: watch::Sender<Link>,
    /// The record as this socket has created it.
    pub(crate) created: Mutex<Option<Container>>,
    /// The latest results of its health check. The record changes only with its health.
    pub(crate) health: Mutex<Option<Health>>,
    /// Time at which a request last used the machine.
    pub(crate) used_ns: AtomicU64,
    /// The tasks that serve published ports.
    pub(crate) listeners: Mutex<JoinSet<()>>,
    /// The host paths of bind mounts by target, if this socket has created the container. The paths in a record are never used,
    /// since others can change it.
    pub(crate) binds: OnceLock<BTreeMap<String, Bind>>,
}

pub(crate) struct Bind {
    pub(crate) source: PathBuf,
    /// The files as they were last copied, if the mount is writable and may have changes that the host lacks.
    pub(crate) copied: Mutex<Option<Copied>>,
    /// The files as they were copied back after the last run, which a rollback may continue.
    pub(crate) finished: Mutex<Option<Copied>>,
}

#[derive(Clone)]
pub(crate) struct Copied {
    pub(crate) index: crate::archives::Index,
    /// The guest's hash of their metadata, if it is known.
    pub(crate) fingerprint: Option<u64>,
}

/// The state of the task that follows a container's machine.
#[derive(Clone, Copy, Default)]
pub(crate) struct Link {
    /// Number of tasks that have been started. A task ends when it is no longer the latest.
    pub(crate) generation: u64,
    pub(crate) state: LinkState,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum LinkState {
    /// There is no task, because the machine is paused or the container is new to this socket.
    #[default]
    Absent,
    /// The record may be out of date.
    Connecting,
    /// The record is up to date, or the machine is unreachable.
    Following,
    /// There is no task, because the machine has ended after this run.
    Lost(u64),
    /// There is no task, because the container has stopped after this run, and its agent is too old to report the next.
    Waiting(u64),
}

/// The last status of a container that this socket has observed.
#[derive(Clone, Default)]
pub(crate) struct Seen {
    /// Whether the socket has observed the container at all.
    pub(crate) is_known: bool,
    /// Number of times that this socket has failed to start it.
    pub(crate) failed_starts: u64,
    /// The latest run that has started, that has ended, and after which the container has stopped.
    pub(crate) started: u64,
    pub(crate) ended: u64,
    pub(crate) stopped: u64,
    pub(crate) exit_code: i32,
    pub(crate) is_paused: bool,
    pub(crate) is_healthy: Option<bool>,
    pub(crate) is_removed: bool,
    /// The reason why the container's files were not copied back, or it was not removed.
    pub(crate) error: Option<String>,
}

/// A program that is run in a container.
#[derive(Clone)]
pub(crate) struct Exec {
    pub(crate) container: String,
    pub(crate) config: bollard_stubs::models::ExecConfig,
    pub(crate) is_started: bool,
    pub(crate) pid: i32,
    pub(crate) exit_code: Option<i32>,
    /// Time of its creation or, once it has exited, of its exit.
    pub(crate) changed_ns: u64,
}

impl Engine {
    pub(crate) fn new(client: Client, settings: Settings) -> Self {
        Self {
            id: new_id(),
            records: Records(client.clone()),
            client,
            settings,
            events: Events::default(),
            locals: Mutex::default(),
            execs: Mutex::default(),
            gathering: tokio::sync::Mutex::default(),
        }
    }

    /// Reports a problem with a container that no request can report.
    pub(crate) fn warn(&self, container: &str, problem: impl std::fmt::Display) {
        (self.settings.warn)(&format!("container {container}: {problem}"));
    }

    pub(crate) fn local(&self, id: &str) -> Arc<Local> {
        Arc::clone(self.locals.lock().entry(id.to_owned()).or_default())
    }

    /// Releases everything of a container that has been removed.
    pub(crate) fn forget(&self, id: &str) {
        self.execs.lock().retain(|_, exec| exec.container != id || exec.is_started);
        let Some(local) = self.locals.lock().remove(id) else { return };
        local.close_ports();
        local.seen.send_modify(|seen| seen.is_removed = true);
    }
}

impl Local {
    pub(crate) fn close_ports(&self) {
        *self.listeners.lock() = JoinSet::new();
    }

    /// Waits until `is_done` holds, or the container is removed.
    pub(crate) async fn wait_for(&self, is_done: impl Fn(&Seen) -> bool) -> Seen {
        let mut seen = self.seen.subscribe();
        seen.wait_for(|seen| seen.is_removed || is_done(seen)).await.expect("`self` has the sender").clone()
    }

    pub(crate) fn has_files_to_copy_back(&self) -> bool {
        self.binds.get().is_some_and(|binds| binds.values().any(|bind| bind.copied.lock().is_some()))
    }
}
