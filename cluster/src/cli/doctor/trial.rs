//! Runs the self-test of a starting node, with its jail and cgroups. Only a real attempt shows what the kernel, its
//! security modules and systemd allow.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use ::node::kvm::Denial;
use vm::jail::Jail;
use vm::jail::cgroup::Groups;
use vm::pool::{PoolError, Settings};
use vm::{Host, Pool};

/// The result of starting a test machine.
#[derive(Debug)]
pub(super) struct Trial {
    /// Duration of the self-test, including the start of its worker pool.
    pub(super) machine: Result<Duration, Problem>,
    pub(super) groups: Result<(), Problem>,
    /// Whether this user can use the userfaultfds that the CPU back end needs.
    pub(super) has_userfaultfd: bool,
    /// Whether those can track writes.
    pub(super) can_track_writes: bool,
}

/// A failure and its remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) found: String,
    pub(super) remedy: String,
    /// The cause, if the host denies the jail's namespaces.
    pub(super) denial: Option<Denial>,
}

impl Problem {
    fn of(error: &dyn std::fmt::Display, remedy: &str) -> Self {
        Self { found: error.to_string(), remedy: remedy.to_owned(), denial: None }
    }

    fn of_pool(error: &PoolError) -> Self {
        Self { denial: Denial::of(error), ..Self::of(error, error.remedy()) }
    }
}

impl Trial {
    pub(super) fn run(host: Host) -> Self {
        let name = format!("doctor-{}", std::process::id());
        let groups = Groups::open(&name).map(drop).map_err(|error| Problem::of(&error, error.remedy()));
        let mut settings = Settings::new("/proc/self/exe", [OsString::from("zygote")]);
        settings.groups = groups.is_ok().then_some(name);
        settings.builders = 1;
        settings.jail = Jail::for_diagnosis();
        Self {
            has_userfaultfd: host.can_watch_memory(),
            can_track_writes: host.can_track_writes(),
            machine: start(host, settings),
            groups,
        }
    }
}

fn start(host: Host, settings: Settings) -> Result<Duration, Problem> {
    let started = Instant::now();
    let pool = Pool::open(host, settings).map_err(|error| Problem::of_pool(&error))?;
    pool.self_test().map_err(|error| Problem::of_pool(&error))?;
    Ok(started.elapsed())
}
