//! Gives running programs their own random numbers in each fork and branch. The main process does that itself.
//!
//! | generator | in a built template | in a branch, or the fork of a snapshot |
//! |---|---|---|
//! | [OpenSSL's](openssl) | set to reseed for every request when the gate closes | told to reseed once |
//! | [Python's and Node.js's](hooks) | SIGURG runs a hook in the processes that the gate noted | the same, after a search |

pub(super) mod hooks;
mod openssl;

use std::io;

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, getpgid, kill_process};

use super::freezer::{read_of_process, threads};
use super::main_process::MainProcess;
use super::{Guest, log};
use crate::build::BUILD_MODE;

/// The start of the paths of the main programs that every guest has.
const MAIN_PROGRAMS: &[u8] = b"/usr/lib/farfork/main.";

/// The state of the reseeding.
#[derive(Default)]
pub(super) struct Random {
    pub(super) hooks: hooks::Hooks,
    /// The processes that had a hook when the gate closed.
    hooked: Mutex<Vec<Pid>>,
}

/// Prepares the processes, which must be stopped, for forks.
pub(super) fn prepare(guest: &Guest) {
    // Otherwise the first program of each fork would search for the interpreters that the template has installed.
    if std::env::var_os(BUILD_MODE).is_none() {
        guest.random.hooks.install();
    }

    let programs = programs(guest);
    for pid in &programs {
        if let Err(error) = openssl::reseed_always(*pid) {
            log(&format!("process {pid} may share OpenSSL's random numbers with its copies: {error}"));
        }
    }
    *guest.random.hooked.lock() = programs.into_iter().filter(|pid| hooks::is_loaded(*pid)).collect();
}

/// Returns the processes that [`reseed`] must visit in a new machine. `is_prepared` says that [`prepare`] preceded the fork.
pub(super) fn to_reseed(guest: &Guest, is_prepared: bool) -> Vec<Pid> {
    if is_prepared { guest.random.hooked.lock().clone() } else { programs(guest) }
}

/// Reseeds the generators of processes. The kernel must have been reseeded.
pub(super) fn reseed(processes: &[Pid], is_prepared: bool) -> io::Result<()> {
    let mut outcome = Ok(());
    for pid in processes {
        let reseeded = if is_prepared { run_hook(*pid) } else { reseed_running(*pid) };
        match reseeded {
            Err(error) if !has_exited(&error) => outcome = Err(io::Error::other(format!("process {pid}: {error}"))),
            _ => {}
        }
    }
    outcome
}

fn reseed_running(pid: Pid) -> io::Result<()> {
    if hooks::is_loaded(pid) {
        run_hook(pid)?;
    }
    openssl::reseed_once(pid)
}

fn run_hook(pid: Pid) -> io::Result<()> {
    Ok(kill_process(pid, Signal::URG)?)
}

fn has_exited(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::SRCH | Errno::NOENT))
}

/// Lists all processes except the main process, and the workers that it signals itself.
fn programs(guest: &Guest) -> Vec<Pid> {
    let main = guest.main.get().map(MainProcess::group);
    let runs_main_program = |pid: Pid| {
        let arguments = read_of_process(pid.as_raw_pid(), "cmdline");
        arguments.split(|byte| *byte == 0).any(|argument| argument.starts_with(MAIN_PROGRAMS))
    };
    let is_main = |pid: Pid| Some(pid) == main || (main.is_some() && getpgid(Some(pid)).ok() == main && runs_main_program(pid));

    let leaders = threads().into_iter().filter(|thread| thread.id == thread.process && thread.process != 1);
    leaders.filter_map(|thread| Pid::from_raw(thread.process)).filter(|pid| !is_main(*pid)).collect()
}
