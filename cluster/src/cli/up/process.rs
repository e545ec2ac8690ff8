//! Processes that `up` has started, also those of an `up` that is long gone, and how they end.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

/// Identifies one process for good: process ids are reused, but not for one that started at the same tick of the same boot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Process {
    pub(super) pid: i32,
    /// When it started, in clock ticks since the boot (proc_pid_stat(5)).
    started_ticks: u64,
    boot: String,
}

impl Process {
    /// The process that has this id now.
    pub(super) fn of(pid: Pid) -> io::Result<Self> {
        let pid = pid.as_raw_pid();
        let (_, started_ticks) = stat(pid)?.ok_or(io::ErrorKind::NotFound)?;
        Ok(Self { pid, started_ticks, boot: boot()? })
    }

    /// A pidfd of the process, if it still runs. It does not reach a process that gets the same id later.
    pub(super) fn handle(&self) -> io::Result<Option<OwnedFd>> {
        let Some(pid) = (self.pid > 0).then(|| Pid::from_raw(self.pid)).flatten() else { return Ok(None) };
        // The id may be a thread's by now, for which there is no pidfd.
        let is_it = || -> io::Result<bool> {
            let stat = stat(self.pid)?;
            Ok(boot()? == self.boot
                && stat.is_some_and(|(state, started)| started == self.started_ticks && !matches!(state, 'Z' | 'X')))
        };
        if !is_it()? {
            return Ok(None);
        }
        let handle = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(handle) => handle,
            Err(Errno::SRCH | Errno::NOENT | Errno::INVAL) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // Checked again with the pidfd open: the process that has this start time now had this id then.
        Ok(is_it()?.then_some(handle))
    }
}

/// Sends a signal. A process that has ended in between needs none.
pub(super) fn send(handle: &OwnedFd, signal: Signal) {
    pidfd_send_signal(handle, signal).unwrap_or_default();
}

/// Waits until a process has ended, if it does by then.
pub(super) fn ends_by(handle: &OwnedFd, deadline: Instant) -> bool {
    loop {
        let left = Timespec::try_from(deadline.saturating_duration_since(Instant::now())).unwrap_or_default();
        match poll(&mut [PollFd::new(handle, PollFlags::IN)], Some(&left)) {
            Err(Errno::INTR) => {}
            ready => return ready == Ok(1),
        }
    }
}

/// Whether a process sleeps, is a zombie and so on, and when it started; `None` if there is none of this id.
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

    /// What had this number may be gone, and a thread have it now.
    #[test]
    fn a_number_that_is_a_threads_by_now_is_nobody() {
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
    fn a_process_is_never_taken_for_another() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = Process::of(Pid::from_child(&child)).unwrap();
        let later = Process { started_ticks: process.started_ticks + 1, ..process.clone() };
        let rebooted = Process { boot: "another".to_owned(), ..process.clone() };
        assert!(process.handle().unwrap().is_some());
        assert!(later.handle().unwrap().is_none() && rebooted.handle().unwrap().is_none());
        let handle = process.handle().unwrap().unwrap();
        assert!(!ends_by(&handle, Instant::now()));
        send(&handle, Signal::KILL);
        assert!(ends_by(&handle, Instant::now() + std::time::Duration::from_secs(5)));
        assert!(process.handle().unwrap().is_none(), "nobody has waited for it yet, and it does not run");
        child.wait().unwrap();
        assert!(process.handle().unwrap().is_none());
        assert!(Process { pid: -1, ..process }.handle().unwrap().is_none());
    }
}
