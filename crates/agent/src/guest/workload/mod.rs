//! Runs the [workload](crate::protocol::workload), and restarts it.
//!
//! ```text
//!  stopped ── Launch ─▶ running ── exit ─▶ stopped
//!                        ▲   │ exit, if the policy says so
//!                  delay └─ restarting ── SetRestart ─▶ stopped
//! ```

mod health;
mod output;
mod reports;
mod spill;

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::io::Errno;
use rustix::process::{Signal, getpid, kill_process};
use vsock::VsockStream;

use super::container::context;
use super::freezer::signal_all;
use super::isolation::Isolation;
use super::links::create_directories;
use super::response::{failed, respond};
use super::{Guest, etc, log, programs};
use crate::protocol::workload::{Confinement, End, Health, Launch, Report, Restart, Status, TAG, WorkloadRequest};
use crate::protocol::{Exit, FrameError, FromAgent, send};
use crate::sandbox::Spawn;
use output::{Log, Reader};

const POWER_OFF_DELAY: Duration = Duration::from_secs(60);
const RESET_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before a restart doubles between these limits, and starts over after a run of [`STABLE_RUN`], as in Docker.
const RESTART_DELAY_MIN: Duration = Duration::from_millis(100);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);
const STABLE_RUN: Duration = Duration::from_secs(10);
const STACK_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Workload {
    guest: OnceLock<Weak<Guest>>,
    /// Held while a run is being started, and by what must not overlap with that. It is taken before `state`.
    starting: Mutex<()>,
    state: Mutex<State>,
    /// Signals that the status has changed, or that a reader has advanced or left.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    status: Status,
    /// Number of changes of the status.
    version: u64,
    /// The request of the latest run. Its restart policy is `restart`.
    launch: Arc<Launch>,
    confinement: Arc<Confinement>,
    restart: Restart,
    restart_delay: Duration,
    began: Option<Beginning>,
    /// Whether the run has been sent SIGKILL, after which its end waits for no reader.
    is_killed: bool,
    log: Log,
}

/// Counters at the start of a run.
#[derive(Clone, Copy)]
struct Beginning {
    time: Instant,
    oom_kills: usize,
    disk_bytes: u64,
}

impl Workload {
    /// Names the guest, which the threads for restarts and health checks need.
    pub(super) fn belong_to(&self, guest: &Arc<Guest>) {
        self.guest.get_or_init(|| Arc::downgrade(guest));
    }

    /// Records a message of the workload's keeper. Blocks while the log is full and a lossless reader needs its first entry.
    pub(super) fn record(&self, message: &FromAgent) {
        match message {
            FromAgent::Stdout(bytes) | FromAgent::Terminal(bytes) => output::append(self, false, bytes),
            FromAgent::Stderr(bytes) => output::append(self, true, bytes),
            FromAgent::Exited(exit) => self.record_exit(*exit),
            _ => {}
        }
    }

    pub(super) fn note_kill(&self) {
        self.state.lock().is_killed = true;
        self.changed.notify_all();
    }

    /// Unmounts the volume at `path` with `unmount`, unless the workload has it and runs or is about to restart.
    pub(super) fn while_unused(&self, path: &str, unmount: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _starting = self.starting.lock();
        let state = self.state.lock();
        let is_active = state.status.is_running() || state.status.is_restarting;
        if is_active && state.launch.volumes.iter().any(|own| own == path) {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "the container is running; stop it first"));
        }
        drop(state);

        unmount()
    }

    fn guest(&self) -> Arc<Guest> {
        self.guest.get().and_then(Weak::upgrade).expect("the guest exists as long as the agent")
    }

    /// Tells the waiting threads and sessions that the status has changed.
    fn publish(&self, state: &mut State) {
        state.version += 1;
        state.log.wake_readers();
        self.changed.notify_all();
    }

    /// Starts a thread that works on a run.
    fn in_background(&self, run: u64, work: fn(&Guest, u64)) -> io::Result<()> {
        let guest = self.guest();
        std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || work(&guest, run)).map(drop)
    }

    fn record_exit(&self, exit: Exit) {
        // The run may end before its start has been recorded.
        let _starting = self.starting.lock();
        let mut state = self.state.lock();
        let Some(began) = state.began else { return };
        if state.launch.start.syncs {
            MutexGuard::unlocked(&mut state, rustix::fs::sync);
        }

        let run = state.status.run;
        let is_oom = self.guest().oom.kills().len() > began.oom_kills;
        state.status.end = Some(End { run, exit, is_oom, finished_ns: unix_ns() });
        state.status.is_suspended = false;
        state.status.written_bytes += disk_bytes().saturating_sub(began.disk_bytes);

        if wants_restart(state.restart, &state.status) {
            let doubled = if began.time.elapsed() < STABLE_RUN { state.restart_delay * 2 } else { Duration::ZERO };
            state.restart_delay = doubled.clamp(RESTART_DELAY_MIN, RESTART_DELAY_MAX);
            match self.in_background(run, restart_after) {
                Ok(()) => state.status.is_restarting = true,
                Err(error) => log(&format!("cannot restart the container's program: {error}")),
            }
        } else if state.launch.start.powers_off {
            // Without the thread, the machine stays until a host removes it.
            let _ = self.in_background(run, power_off_after);
        }
        self.publish(&mut state);
    }

    fn set_restart(&self, restart: Restart) {
        let _starting = self.starting.lock();
        let mut state = self.state.lock();
        state.restart = restart;
        if state.status.is_restarting && !wants_restart(restart, &state.status) {
            state.status.is_restarting = false;
            self.publish(&mut state);
        }
    }

    fn suspend(&self, is_suspended: bool) -> io::Result<()> {
        let _starting = self.starting.lock();
        let mut state = self.state.lock();
        signal_all(if is_suspended { Signal::STOP } else { Signal::CONT })?;
        state.status.is_suspended = is_suspended && state.status.is_running();
        self.publish(&mut state);
        Ok(())
    }

    fn reset(&self) -> io::Result<()> {
        self.set_restart(Restart::Never);
        let mut state = self.state.lock();
        state.launch = Arc::default();
        state.log.forget_readers();
        self.changed.notify_all();

        signal_all(Signal::KILL)?;
        if self.changed.wait_while_for(&mut state, |state| state.status.is_running(), RESET_TIMEOUT).timed_out() {
            return Err(io::Error::other("the container's program does not exit"));
        }
        state.log.erase()?;
        *state = State::default();
        etc::set_container_hosts(&[])
    }

    /// Returns the surroundings for a further program of the running workload.
    fn isolation(&self) -> io::Result<Isolation> {
        let state = self.state.lock();
        if !state.status.is_running() {
            return Err(Errno::SRCH.into());
        }
        Isolation::beside(&state.launch, &state.confinement, state.status.pid)
    }
}

pub(super) fn serve(guest: &Guest, stream: &mut VsockStream, request: WorkloadRequest) -> Result<(), FrameError> {
    let workload = &guest.workload;
    let reader = || Reader::new(workload).map_err(FrameError::Io);
    match request {
        WorkloadRequest::Start(start) => match launch(guest, Launch { start, ..Launch::default() }, Confinement::default()) {
            Ok(status) => send(stream, &FromAgent::Started { pid: status.pid }),
            Err(error) => send(stream, &failed("", &error)),
        },
        WorkloadRequest::Launch(request) => report_launch(stream, launch(guest, *request, Confinement::default())),
        WorkloadRequest::LaunchConfined(request, confinement) => report_launch(stream, launch(guest, *request, *confinement)),
        WorkloadRequest::Spawn(spawn) => spawn_beside(guest, stream, spawn, workload.isolation()),
        WorkloadRequest::SpawnPrivileged(spawn) => {
            spawn_beside(guest, stream, spawn, workload.isolation().map(Isolation::privileged))
        }
        WorkloadRequest::Wait { run } => wait(workload, stream, &reader()?, run),
        WorkloadRequest::Watch => watch(workload, stream, &reader()?),
        WorkloadRequest::Read { from, until_run, is_lossless } => reader()?.read(stream, from, until_run, is_lossless),
        WorkloadRequest::Drain => {
            workload.changed.wait_while(&mut workload.state.lock(), |state| state.log.has_lossless_reader());
            send(stream, &FromAgent::Done)
        }
        WorkloadRequest::SetRestart(restart) => {
            workload.set_restart(restart);
            send(stream, &FromAgent::Done)
        }
        WorkloadRequest::Suspend(is_suspended) => respond(stream, workload.suspend(is_suspended)),
        WorkloadRequest::Reset => respond(stream, workload.reset()),
        WorkloadRequest::Processes => {
            for process in reports::list_processes() {
                send(stream, &FromAgent::Workload(Report::Process(Box::new(process))))?;
            }
            send(stream, &FromAgent::Done)
        }
        WorkloadRequest::Usage => send(stream, &FromAgent::Workload(Report::Usage(Box::new(reports::usage())))),
        WorkloadRequest::Fingerprint { path } => {
            send(stream, &FromAgent::Workload(Report::Fingerprint(reports::fingerprint(Path::new(&path)))))
        }
    }
}

fn report_launch(stream: &mut VsockStream, launched: io::Result<Status>) -> Result<(), FrameError> {
    match launched {
        Ok(status) => send(stream, &FromAgent::Workload(Report::Status(Box::new(status)))),
        Err(error) => send(stream, &failed("", &error)),
    }
}

fn spawn_beside(
    guest: &Guest,
    stream: &mut VsockStream,
    spawn: Spawn,
    isolation: io::Result<Isolation>,
) -> Result<(), FrameError> {
    match isolation {
        Ok(isolation) => programs::spawn_isolated(guest, stream, spawn, &isolation),
        Err(error) => send(stream, &failed("entering the container", &error)),
    }
}

/// Starts the run of a request, unless that has been started or another is under way.
fn launch(guest: &Guest, request: Launch, confinement: Confinement) -> io::Result<Status> {
    let workload = &guest.workload;
    let _starting = workload.starting.lock();
    let status = workload.state.lock().status.clone();
    if request.start.run <= status.run || status.is_running() || status.is_restarting {
        return Ok(status);
    }

    prepare(&request)?;
    let mut state = workload.state.lock();
    state.confinement = Arc::new(confinement);
    state.restart = request.restart;
    state.restart_delay = Duration::ZERO;
    drop(state);

    let run = request.start.run;
    start_run(guest, Arc::new(request), run, 0)
}

/// Applies the settings of a request that restarts do not repeat.
fn prepare(request: &Launch) -> io::Result<()> {
    for path in &request.volumes {
        if fs::metadata(path)?.dev() == fs::metadata("/")?.dev() {
            return Err(io::Error::other(format!(
                "the volume at {path} has been detached meanwhile; start the container again"
            )));
        }
    }

    for (name, value) in &request.sysctls {
        let written = fs::write(format!("/proc/sys/{}", name.replace('.', "/")), value);
        written.map_err(|error| context(&format!("setting the kernel parameter {name}"), error))?;
    }
    etc::set_container_names(&request.start.hostname, &request.start.hosts)
}

/// Starts the program. The caller holds `starting`.
fn start_run(guest: &Guest, request: Arc<Launch>, run: u64, restarts: u64) -> io::Result<Status> {
    let workload = &guest.workload;
    let program = request.start.program.clone();
    if let Some(directory) = &program.directory {
        create_directories(Path::new(directory), None)?;
    }

    let confinement = Arc::clone(&workload.state.lock().confinement);
    let isolation = Isolation::new(&request, &confinement)?;

    let began = Beginning { time: Instant::now(), oom_kills: guest.oom.kills().len(), disk_bytes: disk_bytes() };
    let started_ns = unix_ns();
    workload.state.lock().is_killed = false;
    let spawn = Spawn { program, tag: Some(TAG.to_owned()), deadline_ms: None };
    let pid = programs::begin(guest, None, spawn, &isolation)?;

    let mut state = workload.state.lock();
    let health = request.health_check.as_ref().map(|_| Health::default());
    state.status = Status { run, pid, started_ns, restarts, health, is_restarting: false, ..state.status.clone() };
    state.began = Some(began);
    state.launch = request;
    workload.publish(&mut state);

    if state.status.health.is_some()
        && let Err(error) = workload.in_background(run, health::check_repeatedly)
    {
        log(&format!("cannot run the container's health check: {error}"));
    }
    Ok(state.status.clone())
}

fn wants_restart(restart: Restart, status: &Status) -> bool {
    let has_failed = status.end.is_some_and(|end| end.exit != Exit::Status(0));
    match restart {
        Restart::Never => false,
        Restart::Always => true,
        Restart::OnFailure { limit } => has_failed && limit.is_none_or(|limit| status.restarts < limit),
    }
}

/// Starts the run after `run` once its delay has passed, unless that is cancelled.
fn restart_after(guest: &Guest, run: u64) {
    let workload = &guest.workload;
    let is_wanted = |state: &mut State| state.status.run == run && state.status.is_restarting;
    let mut state = workload.state.lock();
    let delay = state.restart_delay;
    workload.changed.wait_while_for(&mut state, is_wanted, delay);
    drop(state);

    let _starting = workload.starting.lock();
    let mut state = workload.state.lock();
    if !is_wanted(&mut state) {
        return;
    }
    let request = Arc::clone(&state.launch);
    let restarts = state.status.restarts + 1;
    drop(state);

    if let Err(error) = start_run(guest, request, run + 1, restarts) {
        log(&format!("cannot restart the container's program: {error}"));
        let mut state = workload.state.lock();
        state.status.is_restarting = false;
        workload.publish(&mut state);
    }
}

fn power_off_after(guest: &Guest, run: u64) {
    std::thread::sleep(POWER_OFF_DELAY);

    let mut state = guest.workload.state.lock();
    guest.workload.changed.wait_while(&mut state, |state| state.log.has_readers());
    if state.status.run == run && state.launch.start.powers_off {
        // The agent can always signal itself.
        let _ = kill_process(getpid(), Signal::USR1);
    }
}

fn wait(workload: &Workload, stream: &mut VsockStream, reader: &Reader<'_>, run: u64) -> Result<(), FrameError> {
    loop {
        let end = workload.state.lock().status.end.filter(|end| run <= end.run);
        if let Some(End { exit, is_oom, .. }) = end {
            return send(stream, &FromAgent::Workload(Report::Ended { exit, is_oom }));
        }
        reader.wait(stream)?;
    }
}

fn watch(workload: &Workload, stream: &mut VsockStream, reader: &Reader<'_>) -> Result<(), FrameError> {
    let mut sent = None;
    loop {
        let state = workload.state.lock();
        let status = (sent.replace(state.version) != Some(state.version)).then(|| state.status.clone());
        drop(state);

        if let Some(status) = status {
            send(stream, &FromAgent::Workload(Report::Status(Box::new(status))))?;
        }
        reader.wait(stream)?;
    }
}

fn unix_ns() -> u64 {
    u64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos()).unwrap_or(0)
}

/// Returns the number of used bytes of the root file system.
fn disk_bytes() -> u64 {
    rustix::fs::statvfs("/").map_or(0, |disk| (disk.f_blocks - disk.f_bfree) * disk.f_frsize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_decides_on_a_restart() {
        let limited = Restart::OnFailure { limit: Some(2) };
        for (restart, exit, restarts, expected) in [
            (Restart::Never, Exit::Status(1), 0, false),
            (Restart::Always, Exit::Status(0), 99, true),
            (Restart::OnFailure { limit: None }, Exit::Signal(9), 99, true),
            (limited, Exit::Status(0), 0, false),
            (limited, Exit::Status(1), 1, true),
            (limited, Exit::Status(1), 2, false),
        ] {
            let end = Some(End { run: 1, exit, is_oom: false, finished_ns: 0 });
            assert_eq!(
                wants_restart(restart, &Status { end, restarts, ..Status::default() }),
                expected,
                "{restart:?}, {exit:?}"
            );
        }
    }
}
