//! Reaps all exited processes: those that sessions started, and orphans that were reparented to PID 1.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::OwnedFd;
use std::process::{Child, Command};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, WaitId, WaitIdOptions, WaitOptions, pidfd_open, wait, waitid};

use super::log;
use crate::protocol::Exit;

/// Number of failed detached programs that are remembered.
const FAILURES_MAX: usize = 16;

/// Reaps processes and keeps their exit statuses.
pub(super) struct Reaper {
    /// The programs that the agent started, by PID.
    programs: Mutex<HashMap<i32, Program>>,
    changed: Condvar,
    /// The most recent detached programs that did not exit with status 0.
    failures: Mutex<VecDeque<(i32, Exit)>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    Running,
    /// The program is running, and no caller will wait for it.
    Detached,
    Ended(Exit),
}

impl Reaper {
    pub(super) fn start() -> Arc<Self> {
        let reaper = Arc::new(Self { programs: Mutex::default(), changed: Condvar::new(), failures: Mutex::default() });
        let for_thread = Arc::clone(&reaper);
        let thread = std::thread::Builder::new().stack_size(64 << 10).spawn(move || for_thread.run());
        if let Err(error) = thread {
            log(&format!("cannot start the reaper thread: {error}"));
        }
        reaper
    }

    /// Starts a program. The returned pidfd becomes readable when it exits; then call [`Self::wait`] once.
    pub(super) fn spawn(&self, command: &mut Command) -> io::Result<(Child, OwnedFd)> {
        // Hold the lock until the program is registered and its pidfd is open, so that it is not reaped before that.
        let mut programs = self.lock();
        let child = command.spawn()?;
        let end = pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?;
        programs.insert(pid_of(&child), Program::Running);
        self.changed.notify_all();
        Ok((child, end))
    }

    /// Marks a program as detached, which means that no caller will [`wait`](Self::wait) for it.
    pub(super) fn forget(&self, pid: i32) {
        let mut programs = self.lock();
        match programs.get_mut(&pid) {
            Some(program @ Program::Running) => *program = Program::Detached,
            _ => {
                if let Some(Program::Ended(exit)) = programs.remove(&pid) {
                    self.note_detached_exit(pid, exit);
                }
            }
        }
    }

    /// Returns the exit status of a [detached](Self::forget) program, if it has failed.
    pub(super) fn failure_of(&self, pid: i32) -> Option<Exit> {
        self.failures.lock().iter().rfind(|(failed, _)| *failed == pid).map(|(_, exit)| *exit)
    }

    fn note_detached_exit(&self, pid: i32, exit: Exit) {
        let mut failures = self.failures.lock();
        failures.retain(|(failed, _)| *failed != pid);
        if exit != Exit::Status(0) {
            failures.push_back((pid, exit));
        }
        if failures.len() > FAILURES_MAX {
            failures.pop_front();
        }
    }

    /// Waits for a program that the agent started to exit.
    pub(super) fn wait(&self, pid: i32) -> Exit {
        let still_runs = |programs: &mut HashMap<i32, Program>| programs.get(&pid) == Some(&Program::Running);
        let mut programs = self.lock();
        self.changed.wait_while(&mut programs, still_runs);
        match programs.remove(&pid) {
            Some(Program::Ended(exit)) => exit,
            // Not reached: each program is waited for only once.
            _ => Exit::Status(0),
        }
    }

    fn run(&self) {
        loop {
            // Wait for an exit without reaping. `reap` does that under the lock, so that the PID is not reused before the exit
            // is recorded.
            let peek = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            match waitid(WaitId::All, peek) {
                Ok(Some(_)) => self.reap(),
                Ok(None) | Err(Errno::INTR) => {}
                Err(Errno::CHILD) => {
                    // There are no child processes, so wait until one is started.
                    let has_ended = |program: &Program| matches!(program, Program::Ended(_));
                    let is_idle = |programs: &mut HashMap<i32, Program>| programs.values().all(has_ended);
                    self.changed.wait_while(&mut self.lock(), is_idle);
                }
                Err(error) => {
                    log(&format!("waitid failed: {error}"));
                    std::thread::sleep(std::time::Duration::from_secs(1));
                }
            }
        }
    }

    fn reap(&self) {
        let mut programs = self.lock();
        let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) else { return };
        let exit = status.exit_status().map_or_else(|| Exit::Signal(status.terminating_signal().unwrap_or(0)), Exit::Status);
        match programs.get_mut(&pid.as_raw_pid()) {
            None => {}
            Some(Program::Detached) => {
                programs.remove(&pid.as_raw_pid());
                self.note_detached_exit(pid.as_raw_pid(), exit);
            }
            Some(program) => {
                *program = Program::Ended(exit);
                self.changed.notify_all();
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<i32, Program>> {
        self.programs.lock()
    }
}

pub(super) fn pid_of(child: &Child) -> i32 {
    Pid::from_child(child).as_raw_pid()
}
