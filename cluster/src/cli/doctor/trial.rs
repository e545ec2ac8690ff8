//! Starts and stops a test machine as a node would, in its jail and cgroups. Only a real attempt shows what the kernel, its
//! security modules and systemd allow.

use std::ffi::OsString;
use std::io;
use std::time::{Duration, Instant};

use types::{MachineId, MemorySize};
use vm::jail::cgroup::Groups;
use vm::pool::{PoolError, Settings};
use vm::probe::Command;
use vm::{Class, Host, Pool};

/// The result of starting a test machine.
#[derive(Debug)]
pub(super) struct Trial {
    /// Time to start the machine, including its worker pool.
    pub(super) machine: Result<Duration, Problem>,
    pub(super) groups: Result<(), Problem>,
    /// Whether this user can create the userfaultfds that the CPU back end needs.
    pub(super) has_userfaultfd: bool,
}

/// A failure and its remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) found: String,
    pub(super) remedy: String,
    /// Whether the kernel or a security module denied permission.
    pub(super) is_refused: bool,
}

impl Problem {
    fn of(error: &dyn std::fmt::Display, remedy: &str) -> Self {
        Self { found: error.to_string(), remedy: remedy.to_owned(), is_refused: false }
    }

    fn of_pool(error: &PoolError) -> Self {
        let kind = error.errno().map(|errno| io::Error::from_raw_os_error(errno).kind());
        let is_refused = kind == Some(io::ErrorKind::PermissionDenied);
        Self { is_refused, ..Self::of(error, error.remedy()) }
    }
}

impl Trial {
    pub(super) fn run(host: Host) -> Self {
        let name = format!("doctor-{}", std::process::id());
        let groups = Groups::open(&name).map(drop).map_err(|error| Problem::of(&error, error.remedy()));
        let mut settings = Settings::new("/proc/self/exe", [OsString::from("zygote")]);
        settings.groups = groups.is_ok().then_some(name);
        (settings.shells_min, settings.shells_max, settings.builders) = (0, 0, 1);
        Self { has_userfaultfd: host.can_watch_memory(), machine: start(host, settings), groups }
    }
}

fn start(host: Host, settings: Settings) -> Result<Duration, Problem> {
    let started = Instant::now();
    let memory = MemorySize::from_mib(16).map_err(|error| Problem::of(&error, ""))?;
    let class = Class::new(memory, 1).map_err(|error| Problem::of(&error, ""))?;
    let id = MachineId::from_uuid(uuid::Uuid::now_v7());
    let pool = Pool::open(host, settings).map_err(|error| Problem::of_pool(&error))?;
    let machine = pool.boot_probe(class, id).map_err(|error| Problem::of_pool(&error))?;
    // A machine counts as running before its guest has executed anything, so wait for a reply.
    machine.call(0, Command::Ping).map_err(|error| Problem::of_pool(&error))?;
    Ok(started.elapsed())
}
