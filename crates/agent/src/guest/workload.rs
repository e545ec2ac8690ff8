//! Runs the [workload](crate::protocol::workload), and keeps its log.

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd};
use rustix::process::{Signal, getpid, kill_process};
use vsock::VsockStream;

use super::freezer::signal_all;
use super::links::create_directories;
use super::response::{failed, respond};
use super::streams::wait_for;
use super::{Guest, etc, programs};
use crate::protocol::workload::{Output, Report, Start, TAG, WorkloadRequest};
use crate::protocol::{Exit, FrameError, FromAgent, send};
use crate::sandbox::Spawn;

/// The log has at most this many bytes, and at most this fraction of the guest's RAM.
const LOG_BYTES_MAX: u64 = 16 << 20;
const RAM_SHARE: u64 = 32;
/// Memory that an entry takes in addition to its bytes.
const ENTRY_BYTES: u64 = 64;
const POWER_OFF_DELAY: Duration = Duration::from_secs(60);
const RESET_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Workload {
    /// Held while a run is being started.
    starting: Mutex<()>,
    state: Mutex<State>,
    /// Signals that a reader has advanced or left, or that a run has ended.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The latest run, and the latest that has ended.
    run: u64,
    ended: Option<(u64, Exit)>,
    pid: i32,
    powers_off: bool,
    syncs: bool,
    /// Whether the run has been sent SIGKILL, after which its end waits for no reader.
    is_killed: bool,
    /// Number of OOM kills before the latest run.
    oom_kills: usize,
    log: VecDeque<Output>,
    /// Number of the first entry in `log`.
    first: u64,
    bytes: u64,
    bytes_max: u64,
    /// The waiting sessions, by their eventfd, with the next entry of those that must not miss one.
    readers: BTreeMap<i32, (Arc<OwnedFd>, Option<u64>)>,
}

impl State {
    fn has_ended(&self, run: u64) -> bool {
        run <= self.ended.map_or(0, |(ended, _)| ended)
    }

    fn next(&self) -> u64 {
        self.first + self.log.len() as u64
    }

    fn wake_readers(&self) {
        for (wakeup, _) in self.readers.values() {
            rustix::io::write(wakeup, &1_u64.to_ne_bytes()).unwrap_or_default();
        }
    }
}

impl Workload {
    /// Records a message of the workload's keeper. Blocks while the log is full and a lossless reader needs its first entry.
    pub(super) fn record(self: &Arc<Self>, message: &FromAgent) {
        let mut state = self.state.lock();
        match message {
            FromAgent::Stdout(bytes) | FromAgent::Stderr(bytes) | FromAgent::Terminal(bytes) => {
                let is_needed =
                    |state: &State| state.readers.values().any(|(_, next)| next.is_some_and(|next| next <= state.first));
                while state.bytes > state.bytes_max {
                    self.changed.wait_while(&mut state, |state| !state.is_killed && is_needed(state));
                    let Some(dropped) = state.log.pop_front() else { break };
                    state.first += 1;
                    state.bytes -= ENTRY_BYTES + dropped.bytes.len() as u64;
                }
                let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                let unix_ns = u64::try_from(now.as_nanos()).unwrap_or(0);
                state.log.push_back(Output {
                    is_stderr: matches!(message, FromAgent::Stderr(_)),
                    unix_ns,
                    bytes: bytes.clone(),
                });
                state.bytes += ENTRY_BYTES + bytes.len() as u64;
            }
            FromAgent::Exited(exit) => {
                if state.syncs {
                    MutexGuard::unlocked(&mut state, rustix::fs::sync);
                }
                state.ended = Some((state.run, *exit));
                self.changed.notify_all();
                if state.powers_off {
                    let (workload, run) = (Arc::clone(self), state.run);
                    // Without the thread, the machine stays until a host removes it.
                    drop(std::thread::Builder::new().spawn(move || workload.power_off_after(run)));
                }
            }
            _ => {}
        }
        state.wake_readers();
    }

    pub(super) fn note_kill(&self) {
        self.state.lock().is_killed = true;
        self.changed.notify_all();
    }

    fn power_off_after(&self, run: u64) {
        std::thread::sleep(POWER_OFF_DELAY);
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| !state.readers.is_empty());
        if state.run == run && state.powers_off {
            kill_process(getpid(), Signal::USR1).unwrap_or_default();
        }
    }

    fn reset(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        (state.powers_off, state.readers) = (false, BTreeMap::new());
        self.changed.notify_all();
        signal_all(Signal::KILL)?;
        if self.changed.wait_while_for(&mut state, |state| !state.has_ended(state.run), RESET_TIMEOUT).timed_out() {
            return Err(io::Error::other("the container's program does not exit"));
        }
        *state = State::default();
        Ok(())
    }
}

/// A session that is woken by changes of the workload.
struct Reader<'a> {
    workload: &'a Workload,
    wakeup: Arc<OwnedFd>,
}

impl<'a> Reader<'a> {
    fn new(workload: &'a Workload) -> io::Result<Self> {
        let wakeup = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        workload.state.lock().readers.insert(wakeup.as_raw_fd(), (Arc::clone(&wakeup), None));
        Ok(Self { workload, wakeup })
    }

    /// Keeps the entries from `next` on in the log.
    fn hold(&self, state: &mut State, next: u64) {
        state.readers.entry(self.wakeup.as_raw_fd()).and_modify(|(_, held)| *held = Some(next));
        self.workload.changed.notify_all();
    }

    /// Waits for a change. The host sends nothing meanwhile, so a readable stream has been closed.
    fn wait(&self, stream: &VsockStream) -> Result<(), FrameError> {
        let mut fds = [PollFd::new(&self.wakeup, PollFlags::IN), PollFd::new(stream, PollFlags::IN)];
        if wait_for(&mut fds, None) && !fds[1].revents().is_empty() {
            return Err(FrameError::Gone);
        }
        rustix::io::read(&self.wakeup, &mut [0; 8]).unwrap_or_default();
        Ok(())
    }
}

impl Drop for Reader<'_> {
    fn drop(&mut self) {
        self.workload.state.lock().readers.remove(&self.wakeup.as_raw_fd());
        self.workload.changed.notify_all();
    }
}

pub(super) fn serve(guest: &Guest, stream: &mut VsockStream, request: WorkloadRequest) -> Result<(), FrameError> {
    let reader = || Reader::new(&guest.workload).map_err(FrameError::Io);
    match request {
        WorkloadRequest::Start(request) => {
            send(stream, &start(guest, request).map_or_else(|error| failed("", &error), |pid| FromAgent::Started { pid }))
        }
        WorkloadRequest::Wait { run } => wait(guest, stream, &reader()?, run),
        WorkloadRequest::Read { from, until_run, is_lossless } => read(stream, &reader()?, from, until_run, is_lossless),
        WorkloadRequest::Drain => {
            let is_read = |state: &mut State| state.readers.values().any(|(_, next)| next.is_some());
            guest.workload.changed.wait_while(&mut guest.workload.state.lock(), is_read);
            send(stream, &FromAgent::Done)
        }
        WorkloadRequest::Suspend(is_stop) => respond(stream, signal_all(if is_stop { Signal::STOP } else { Signal::CONT })),
        WorkloadRequest::Reset => respond(stream, guest.workload.reset()),
    }
}

fn start(guest: &Guest, Start { run, program, hostname, hosts, powers_off, syncs }: Start) -> io::Result<i32> {
    let (workload, oom_kills) = (&guest.workload, guest.oom.kills().len());
    let _starting = workload.starting.lock();
    let mut state = workload.state.lock();
    if run <= state.run || !state.has_ended(state.run) {
        return Ok(state.pid);
    }
    let system = rustix::system::sysinfo();
    state.bytes_max = LOG_BYTES_MAX.min(system.totalram * u64::from(system.mem_unit) / RAM_SHARE);
    (state.powers_off, state.syncs, state.is_killed, state.oom_kills) = (powers_off, syncs, false, oom_kills);
    // The run may end before its start returns.
    let previous = std::mem::replace(&mut state.run, run);
    drop(state);
    let started = set_names(&hostname, &hosts).and_then(|()| {
        if let Some(directory) = &program.directory {
            create_directories(Path::new(directory), None)?;
        }
        programs::begin(guest, None, Spawn { program, tag: Some(TAG.to_owned()), deadline_ms: None })
    });
    let mut state = workload.state.lock();
    match started {
        Ok(pid) => state.pid = pid,
        Err(_) => state.run = previous,
    }
    started
}

fn set_names(hostname: &str, hosts: &[String]) -> io::Result<()> {
    etc::set_hostname(hostname)?;
    if hosts.is_empty() {
        return Ok(());
    }
    let old = fs::read_to_string(etc::HOSTS)?;
    let missing = hosts.iter().filter(|line| !old.lines().any(|known| known == *line));
    etc::replace(etc::HOSTS, missing.fold(old.clone(), |text, line| format!("{text}{line}\n")).as_bytes())
}

fn wait(guest: &Guest, stream: &mut VsockStream, reader: &Reader<'_>, run: u64) -> Result<(), FrameError> {
    loop {
        let state = reader.workload.state.lock();
        let (ended, oom_kills) = (state.ended.filter(|_| state.has_ended(run)), state.oom_kills);
        drop(state);
        if let Some((_, exit)) = ended {
            return send(stream, &FromAgent::Workload(Report::Ended { exit, is_oom: guest.oom.kills().len() > oom_kills }));
        }
        reader.wait(stream)?;
    }
}

fn read(
    stream: &mut VsockStream,
    reader: &Reader<'_>,
    from: Option<u64>,
    until_run: u64,
    is_lossless: bool,
) -> Result<(), FrameError> {
    let (mut next, mut end) = (None, None);
    loop {
        let mut state = reader.workload.state.lock();
        if state.has_ended(until_run) {
            end.get_or_insert(state.next());
        }
        let at = next.or(from).unwrap_or(u64::MAX).clamp(state.first, state.next());
        if is_lossless {
            reader.hold(&mut state, at);
        }
        let entry = usize::try_from(at - state.first).ok().and_then(|index| state.log.get(index)).cloned();
        drop(state);
        if next.replace(at) != Some(at) {
            send(stream, &FromAgent::Workload(Report::Position(at)))?;
        }
        match entry {
            _ if end.is_some_and(|end| at >= end) => break,
            Some(entry) => {
                send(stream, &FromAgent::Workload(Report::Output(entry)))?;
                next = Some(at + 1);
            }
            None => reader.wait(stream)?,
        }
    }
    send(stream, &FromAgent::Done)?;
    // What was sent would be lost with the machine, so the reader counts until the host has disconnected.
    loop {
        reader.wait(stream)?;
    }
}
