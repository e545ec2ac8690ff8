//! The commands that a template has left running, and what happens to them when a volume covers a directory that they use.
//!
//! ```text
//! PrepareMounts: stop the commands ──▶ MountVolume: fill it if empty ──▶ Identity, Go ──▶ FinishMounts: start them again
//! ```
//!
//! A mount does not change the working directories and open files of running processes, nor what they have read at their start.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use types::volume::{Mode, Mount};
use vsock::VsockStream;

use super::freezer::{processes, read_of_process};
use super::response::failed;
use super::{Guest, exec, log};
use crate::protocol::{Exec, FrameError, FromAgent, WARNINGS_MAX, send};

/// The cgroup of the commands, which also holds the daemons that they start.
const GROUP: &str = "/sys/fs/cgroup/farfork-commands";
/// Time that the commands get to exit after SIGTERM, and again after SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The commands of a template and the volumes of its image.
#[derive(Default)]
pub(super) struct Commands(Mutex<State>);

#[derive(Default)]
struct State {
    programs: Vec<Exec>,
    image_volumes: Vec<String>,
    /// The mount points of this fork for which the commands were stopped.
    taken_over: Vec<String>,
    warnings: Vec<String>,
}

/// The paths that a process uses.
struct Usage {
    pid: i32,
    directory: Option<PathBuf>,
    read: Vec<PathBuf>,
    written: Vec<PathBuf>,
}

impl Commands {
    pub(super) fn set_image_volumes(&self, paths: Vec<String>) {
        self.0.lock().image_volumes = paths;
    }

    /// Whether an empty volume at this mount point gets the content of the directory that it covers.
    pub(super) fn is_taken_over(&self, path: &str) -> bool {
        self.0.lock().taken_over.iter().any(|taken| taken == path)
    }

    /// Stops the commands if one of these mounts concerns them, and notes the other processes that a mount leaves behind.
    ///
    /// # Errors
    /// If another process is writing to a file that a persistent volume would cover.
    pub(super) fn prepare_mounts(&self, mounts: &[Mount]) -> io::Result<()> {
        let mut state = self.0.lock();

        // No volume is mounted there. The host announces it to restart the commands with the machine's variables.
        if matches!(mounts, [only] if only.path == "/") {
            state.taken_over.push("/".to_owned());
            return stop();
        }

        let (own, others): (Vec<Usage>, Vec<Usage>) =
            processes().map(|(pid, _)| Usage::of(pid)).partition(|usage| is_in_group(usage.pid));
        let image_volumes: Vec<PathBuf> = state.image_volumes.iter().map(|path| resolve(path)).collect();
        for mount in mounts {
            let path = resolve(&mount.path);
            for usage in &others {
                state.warnings.extend(usage.check(mount, &path)?);
            }
            let is_declared = image_volumes.iter().any(|volume| volume.starts_with(&path) || path.starts_with(volume));
            if is_declared || own.iter().any(|usage| usage.path_within(&path).is_some()) {
                state.taken_over.push(mount.path.clone());
            }
        }
        if state.taken_over.is_empty() || state.programs.is_empty() { Ok(()) } else { stop() }
    }
}

/// Starts a command, and remembers it.
pub(super) fn start(guest: &Guest, stream: &mut VsockStream, program: Exec) -> Result<(), FrameError> {
    // Without cgroups, a command cannot be told from other programs, and is treated like them.
    let group = open_group().ok();
    let is_tracked = group.is_some();
    let response = launch(guest, &program, group);
    if is_tracked && matches!(response, FromAgent::Started { .. }) {
        guest.commands.0.lock().programs.push(program);
    }
    send(stream, &response)
}

/// Reports the warnings of [`Commands::prepare_mounts`], and starts the commands that it has stopped.
pub(super) fn finish_mounts(guest: &Guest, stream: &mut VsockStream) -> Result<(), FrameError> {
    let mut state = guest.commands.0.lock();
    let taken_over = std::mem::take(&mut state.taken_over);
    let warnings = std::mem::take(&mut state.warnings);
    let programs = if taken_over.is_empty() { Vec::new() } else { state.programs.clone() };
    drop(state);
    for warning in warnings.into_iter().take(WARNINGS_MAX) {
        log(&warning);
        send(stream, &FromAgent::Warning(warning))?;
    }

    let cause = |path: &String| if path == "/" { "its variables".to_owned() } else { format!("the volume at {path}") };
    let causes: Vec<String> = taken_over.iter().map(cause).collect();
    for program in &programs {
        log(&format!("restarting the template's command, for {}", causes.join(" and ")));
        let response = launch(guest, program, open_group().ok());
        send(stream, &response)?;
        if matches!(response, FromAgent::Failed(_)) {
            return Ok(());
        }
    }
    send(stream, &FromAgent::Done)
}

/// Whether a process has its working directory or an open file within a directory.
pub(super) fn is_used(directory: &Path) -> bool {
    processes().any(|(pid, _)| Usage::of(pid).path_within(directory).is_some())
}

fn launch(guest: &Guest, program: &Exec, group: Option<File>) -> FromAgent {
    match exec::start_detached(guest, program, group) {
        Ok(pid) => FromAgent::Started { pid },
        Err(error) => failed(&format!("starting {}", exec::name_of(program)), &error),
    }
}

/// Opens the file through which a process joins [`GROUP`].
fn open_group() -> io::Result<File> {
    fs::create_dir_all(GROUP)?;
    File::options().write(true).open(format!("{GROUP}/cgroup.procs"))
}

fn is_in_group(pid: i32) -> bool {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let own = groups.lines().find_map(|line| line.strip_prefix("0::"));
    own.is_some_and(|own| Path::new(&format!("/sys/fs/cgroup{own}")).starts_with(GROUP))
}

/// Ends the processes of the commands, even while the gate holds all others. They exit before the mount, so that what they
/// save or delete at their exit does not reach the volume.
fn stop() -> io::Result<()> {
    let signal_all = |signal: Signal| {
        let members = processes().filter(|(pid, _)| is_in_group(*pid)).filter_map(|(pid, _)| Pid::from_raw(pid));
        // A process may have exited.
        members.for_each(|pid| kill_process(pid, signal).unwrap_or_default());
    };
    let is_populated = || fs::read_to_string(format!("{GROUP}/cgroup.events")).is_ok_and(|text| text.contains("populated 1"));
    if !is_populated() {
        return Ok(());
    }
    signal_all(Signal::TERM);
    fs::write(format!("{GROUP}/cgroup.freeze"), "0")?;
    let started = Instant::now();
    while is_populated() {
        if started.elapsed() > 2 * STOP_TIMEOUT {
            return Err(io::Error::other("the template's command does not exit"));
        }
        if started.elapsed() > STOP_TIMEOUT {
            signal_all(Signal::KILL);
        }
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    Ok(())
}

/// Returns a path as /proc shows it.
fn resolve(path: &str) -> PathBuf {
    let path = Path::new("/").join(path);
    path.canonicalize().unwrap_or(path)
}

impl Usage {
    fn of(pid: i32) -> Self {
        let directory = fs::read_link(format!("/proc/{pid}/cwd")).ok();
        let mut usage = Self { pid, directory, read: Vec::new(), written: Vec::new() };
        for link in fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten() {
            let Ok(target) = fs::read_link(link.path()) else { continue };
            // The mode of a descriptor's link shows how the file was opened. A deleted file keeps no data.
            let is_written = link.metadata().is_ok_and(|link| link.mode() & 0o200 != 0) && target.is_file();
            if is_written { usage.written.push(target) } else { usage.read.push(target) }
        }
        for line in String::from_utf8_lossy(&read_of_process(pid, "maps")).lines() {
            let is_shared = line.split(' ').nth(1).is_some_and(|flags| flags.contains('w') && flags.ends_with('s'));
            let file = line.find('/').filter(|_| is_shared).map(|at| PathBuf::from(&line[at..]));
            usage.written.extend(file.filter(|file| file.is_file()));
        }
        usage
    }

    fn path_within(&self, directory: &Path) -> Option<&PathBuf> {
        self.directory.iter().chain(&self.written).chain(&self.read).find(|path| path.starts_with(directory))
    }

    /// Returns the warning for this process, if it uses the directory `covered` of a mount.
    fn check(&self, mount: &Mount, covered: &Path) -> io::Result<Option<String>> {
        let Some(used) = self.path_within(covered) else { return Ok(None) };
        let name = fs::read_to_string(format!("/proc/{}/comm", self.pid)).unwrap_or_default();
        let process = format!("process {} ({})", self.pid, name.trim_end());
        match self.written.iter().find(|path| path.starts_with(covered)) {
            Some(file) if mount.mode == Mode::Persistent => Err(io::Error::other(format!(
                "{process} writes to {}, and its data would not reach volume {}; start that program after the fork, or as \
                 the template's command",
                file.display(),
                mount.name
            ))),
            _ => Ok(Some(format!(
                "{process} still uses {} beneath volume {}, and what it writes there does not reach the volume; restart it",
                used.display(),
                mount.name
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_a_process_writes_are_told_from_those_that_it_reads() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().canonicalize().unwrap().join(name);
        fs::write(path("read"), "").unwrap();
        let _open =
            [File::open(path("read")), File::create(path("written")), File::create(path("deleted"))].map(Result::unwrap);
        fs::remove_file(path("deleted")).unwrap();
        let usage = Usage::of(rustix::process::getpid().as_raw_pid());
        let written: Vec<&PathBuf> = usage.written.iter().filter(|file| file.starts_with(path(""))).collect();
        assert_eq!(written, [&path("written")]);
        assert!(usage.path_within(&path("read")).is_some());
        assert!(usage.path_within(&path("rea")).is_none());
    }
}
