//! The one place that waits for ended processes: those that a session started, and orphans, which fall to the first process.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::OwnedFd;
use std::process::{Child, Command};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, WaitId, WaitIdOptions, WaitOptions, pidfd_open, wait, waitid};

use super::say;
use crate::protocol::Exit;

/// How many failures of detached programs are remembered.
const FAILURES_MAX: usize = 16;

/// Waits for all processes that end.
pub(super) struct Reaper {
    /// By process id: those that were started here.
    programs: Mutex<HashMap<i32, Program>>,
    changed: Condvar,
    /// The newest detached programs that did not exit with 0.
    failures: Mutex<VecDeque<(i32, Exit)>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    Runs,
    /// It runs, and nobody will ask how it ended.
    RunsAlone,
    Ended(Exit),
}

impl Reaper {
    pub(super) fn start() -> Arc<Self> {
        let reaper = Arc::new(Self { programs: Mutex::default(), changed: Condvar::new(), failures: Mutex::default() });
        let its_own = Arc::clone(&reaper);
        let thread = std::thread::Builder::new().stack_size(64 << 10).spawn(move || its_own.live());
        if let Err(error) = thread {
            say(&format!("no thread to reap with: {error}"));
        }
        reaper
    }

    /// Starts a program. The descriptor becomes readable when it ends; then its end is [waited for](Self::wait) once.
    pub(super) fn spawn(&self, command: &mut Command) -> io::Result<(Child, OwnedFd)> {
        // Locked until the program is registered and its descriptor is open, so that it is not reaped before that.
        let mut programs = self.lock();
        let child = command.spawn()?;
        let end = pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?;
        programs.insert(pid_of(&child), Program::Runs);
        self.changed.notify_all();
        Ok((child, end))
    }

    /// Says that nobody will wait for the end of this program.
    pub(super) fn forget(&self, pid: i32) {
        let mut programs = self.lock();
        match programs.get_mut(&pid) {
            Some(program @ Program::Runs) => *program = Program::RunsAlone,
            _ => {
                if let Some(Program::Ended(exit)) = programs.remove(&pid) {
                    self.note_detached_exit(pid, exit);
                }
            }
        }
    }

    /// How a [forgotten](Self::forget) program has failed, if it has.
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

    /// Waits for the end of a program that was started here.
    pub(super) fn wait(&self, pid: i32) -> Exit {
        let still_runs = |programs: &mut HashMap<i32, Program>| programs.get(&pid) == Some(&Program::Runs);
        let mut programs = self.lock();
        self.changed.wait_while(&mut programs, still_runs);
        match programs.remove(&pid) {
            Some(Program::Ended(exit)) => exit,
            // Nobody waits for one twice.
            _ => Exit::Status(0),
        }
    }

    fn live(&self) {
        loop {
            // Only looks: it is reaped with the lock held, so that its id is not used again before its end is recorded.
            let look = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            match waitid(WaitId::All, look) {
                Ok(Some(_)) => self.reap(),
                Ok(None) | Err(Errno::INTR) => {}
                Err(Errno::CHILD) => {
                    // There is no process at all: wait until one is started.
                    let has_ended = |program: &Program| matches!(program, Program::Ended(_));
                    let nobody = |programs: &mut HashMap<i32, Program>| programs.values().all(has_ended);
                    self.changed.wait_while(&mut self.lock(), nobody);
                }
                Err(error) => {
                    say(&format!("waiting for processes: {error}"));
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
            Some(Program::RunsAlone) => {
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
