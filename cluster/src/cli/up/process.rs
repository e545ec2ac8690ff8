//! Identifies and signals node processes, including those started by an earlier `farfork up`.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

/// Unique identity of a process. A PID can be reused, so the identity also includes the start time and the boot ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Process {
    pub(super) pid: i32,
    /// Start time, in clock ticks since boot (proc_pid_stat(5)).
    started_ticks: u64,
    boot: String,
}

impl Process {
    /// Identifies the process that currently has this PID.
    pub(super) fn of(pid: Pid) -> io::Result<Self> {
        let pid = pid.as_raw_pid();
        let (_, started_ticks) = stat(pid)?.ok_or(io::ErrorKind::NotFound)?;
        Ok(Self { pid, started_ticks, boot: boot()? })
    }

    /// Opens a pidfd if the process is still running. A pidfd never refers to a later process with the same PID.
    pub(super) fn handle(&self) -> io::Result<Option<OwnedFd>> {
        let Some(pid) = (self.pid > 0).then(|| Pid::from_raw(self.pid)).flatten() else { return Ok(None) };
        // Check the identity before `pidfd_open`, which would fail if a thread has reused the PID.
        let is_same = || -> io::Result<bool> {
            let stat = stat(self.pid)?;
            Ok(boot()? == self.boot
                && stat.is_some_and(|(state, started)| started == self.started_ticks && !matches!(state, 'Z' | 'X')))
        };
        if !is_same()? {
            return Ok(None);
        }
        let handle = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(handle) => handle,
            Err(Errno::SRCH | Errno::NOENT | Errno::INVAL) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // Check again, in case the PID was reused before the pidfd was opened.
        Ok(is_same()?.then_some(handle))
    }
}

/// Sends a signal, ignoring a process that has already exited.
pub(super) fn send(handle: &OwnedFd, signal: Signal) {
    pidfd_send_signal(handle, signal).unwrap_or_default();
}

/// Waits for a process to exit. Returns `false` if `deadline` passes first.
pub(super) fn wait_for_exit(handle: &OwnedFd, deadline: Instant) -> bool {
    loop {
        let left = Timespec::try_from(deadline.saturating_duration_since(Instant::now())).unwrap_or_default();
        match poll(&mut [PollFd::new(handle, PollFlags::IN)], Some(&left)) {
            Err(Errno::INTR) => {}
            ready => return ready == Ok(1),
        }
    }
}

/// Returns the state and start time of a process from /proc/PID/stat; `None` if the PID does not exist.
fn stat(pid: i32) -> io::Result<Option<(char, u64)>> {
    match procfs::process::Process::new(pid).and_then(|process| process.stat()) {
        Ok(stat) => Ok(Some((stat.state, stat.starttime))),
        Err(procfs::ProcError::NotFound(_)) => Ok(None),
        Err(error) => Err(io::Error::other(error)),
    }
}

fn boot() -> io::Result<String> {
    procfs::sys::kernel::random::boot_id().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn pid_reused_by_a_thread_is_not_running() {
        let tid = std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                let tid = rustix::thread::gettid().as_raw_pid();
                for boot in [boot().unwrap(), "another".to_owned()] {
                    assert!(Process { pid: tid, started_ticks: 1, boot }.handle().unwrap().is_none());
                }
                let (_, started_ticks) = stat(tid).unwrap().unwrap();
                assert!(Process { pid: tid, started_ticks, boot: boot().unwrap() }.handle().unwrap().is_none());
                tid
            });
            thread.join().unwrap()
        });
        assert_ne!(tid, rustix::process::getpid().as_raw_pid());
    }

    #[test]
    fn parentheses_in_the_name_do_not_shift_fields() {
        let thread = std::thread::Builder::new().name("a) Z 1 (b".to_owned());
        let own = thread.spawn(|| stat(rustix::thread::gettid().as_raw_pid())).unwrap().join().unwrap();
        let (state, started_ticks) = own.unwrap().unwrap();
        let (_, process_ticks) = stat(rustix::process::getpid().as_raw_pid()).unwrap().unwrap();
        assert!(state == 'R' && started_ticks >= process_ticks, "{state} {started_ticks}");
    }

    #[test]
    fn reused_pid_is_not_mistaken_for_the_process() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = Process::of(Pid::from_child(&child)).unwrap();
        let later = Process { started_ticks: process.started_ticks + 1, ..process.clone() };
        let rebooted = Process { boot: "another".to_owned(), ..process.clone() };
        assert!(process.handle().unwrap().is_some());
        assert!(later.handle().unwrap().is_none() && rebooted.handle().unwrap().is_none());
        let handle = process.handle().unwrap().unwrap();
        assert!(!wait_for_exit(&handle, Instant::now()));
        send(&handle, Signal::KILL);
        assert!(wait_for_exit(&handle, Instant::now() + std::time::Duration::from_secs(5)));
        assert!(process.handle().unwrap().is_none(), "a zombie is not running");
        child.wait().unwrap();
        assert!(process.handle().unwrap().is_none());
        assert!(Process { pid: -1, ..process }.handle().unwrap().is_none());
    }
}
