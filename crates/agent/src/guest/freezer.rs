//! Stops all processes except the agent with the cgroup freezer. Unlike SIGSTOP, it waits for processes on other CPUs, is invisible
//! to their parents, and leaves a process that its user has stopped as it is.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::sys;

const ROOT: &str = "/sys/fs/cgroup";
/// The agent's cgroup. A systemd that starts in a cgroup of this name manages the parent.
const AGENT: &str = "init.scope";
/// Groups for the main process, which runs its fork hooks while the others stay frozen, and for processes of the root group
/// and of the agent's group, which are not frozen.
const MAIN: &str = "farfork-main";
const PROGRAMS: &str = "farfork-programs";
/// A process that has not stopped after this time is blocked in the kernel. It stops before it runs any more of its own code.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);

/// The stopped processes.
pub(super) enum Freezer {
    /// The `cgroup.freeze` files of the frozen groups. They stay open, so that thawing a child takes one write each.
    Cgroups { main: File, others: Vec<File> },
    /// For a kernel without cgroup v2.
    Signals { main: Option<Pid> },
}

impl Freezer {
    /// Stops every process except the agent. `main` is the main process's group.
    pub(super) fn freeze(main: Option<Pid>) -> io::Result<Self> {
        let root = Path::new(ROOT);
        if !root.join("cgroup.controllers").exists() {
            return signal_all(Signal::STOP).map(|()| Self::Signals { main });
        }
        // A program may have moved every process, the agent included.
        move_agent()?;
        [MAIN, PROGRAMS].into_iter().try_for_each(|name| fs::create_dir_all(root.join(name)))?;
        let is_thawed = |group: &PathBuf| fs::read(group.join("cgroup.freeze")).is_ok_and(|state| state.starts_with(b"0"));
        // A program may have created groups below its own, which is the agent's.
        let groups = fs::read_dir(root)?.chain(fs::read_dir(root.join(AGENT))?).flatten().map(|entry| entry.path());
        let excepted = [root.join(MAIN), root.join(AGENT)];
        let groups: Vec<PathBuf> = groups.filter(|group| !excepted.contains(group) && is_thawed(group)).collect();
        let open = |group: &PathBuf| File::options().write(true).open(group.join("cgroup.freeze"));
        let freezer =
            Self::Cgroups { main: open(&root.join(MAIN))?, others: groups.iter().map(open).collect::<Result<_, _>>()? };
        // A process stops as soon as it is moved, so eventually no new ones appear.
        let moved = freezer.set_all(true).and_then(|()| {
            let mut moved = BTreeSet::new();
            while move_processes(main, &mut moved)? {}
            Ok(())
        });
        if let Err(error) = moved {
            return freezer.thaw().and(Err(error));
        }
        let deadline = Instant::now() + FREEZE_TIMEOUT;
        for group in groups.iter().chain([&root.join(MAIN)]) {
            let is_stopping =
                || fs::read_to_string(group.join("cgroup.events")).is_ok_and(|events| events.contains("frozen 0"));
            while is_stopping() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        Ok(freezer)
    }

    /// Resumes all processes.
    pub(super) fn thaw(self) -> io::Result<()> {
        self.set_all(false)
    }

    /// Resumes the main process alone, or stops it again.
    pub(super) fn set_main(&self, is_frozen: bool) -> io::Result<()> {
        match self {
            Self::Cgroups { main, .. } => set(main, is_frozen),
            Self::Signals { main } => {
                main.map_or(Ok(()), |group| signal(group, if is_frozen { Signal::STOP } else { Signal::CONT }))
            }
        }
    }

    fn set_all(&self, is_frozen: bool) -> io::Result<()> {
        match self {
            Self::Cgroups { main, others } => others.iter().chain([main]).try_for_each(|file| set(file, is_frozen)),
            Self::Signals { .. } => signal_all(if is_frozen { Signal::STOP } else { Signal::CONT }),
        }
    }
}

/// Moves the agent to its cgroup.
pub(super) fn move_agent() -> io::Result<()> {
    fs::create_dir_all(format!("{ROOT}/{AGENT}"))?;
    fs::write(format!("{ROOT}/{AGENT}/cgroup.procs"), "1")
}

fn set(freeze_file: &File, is_frozen: bool) -> io::Result<()> {
    match freeze_file.write_at(if is_frozen { b"1" } else { b"0" }, 0) {
        // The group has been removed.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => Ok(()),
        written => written.map(drop),
    }
}

/// Moves the main process's group to [`MAIN`], and other processes that no group freezes to [`PROGRAMS`]. Returns whether it has
/// added any to `moved`. A process whose first thread has exited keeps reporting its old group.
fn move_processes(main: Option<Pid>, moved: &mut BTreeSet<i32>) -> io::Result<bool> {
    let mut has_moved = false;
    for (pid, group) in processes() {
        // The process may have exited.
        let Ok(cgroups) = fs::read_to_string(format!("/proc/{pid}/cgroup")) else { continue };
        let target = match cgroups.lines().find_map(|line| line.strip_prefix("0::/")) {
            Some(cgroup) if main.map(Pid::as_raw_pid) == Some(group) => (cgroup != MAIN).then_some(MAIN),
            Some("" | AGENT | MAIN) => Some(PROGRAMS),
            _ => None,
        };
        match target.map(|target| fs::write(format!("{ROOT}/{target}/cgroup.procs"), pid.to_string())) {
            Some(Ok(())) => has_moved |= moved.insert(pid),
            Some(Err(error)) if Errno::from_io_error(&error) != Some(Errno::SRCH) => return Err(error),
            _ => {}
        }
    }
    Ok(has_moved)
}

/// Returns the ID and the process group of each process, except the agent, kernel threads and those that are exiting.
pub(super) fn processes() -> impl Iterator<Item = (i32, i32)> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok()).filter(|pid| *pid != 1);
    // Most are kernel threads, which this system call tells apart far more cheaply than their `stat` file.
    pids.filter(|pid| sys::has_process_group(*pid))
        .filter_map(|pid| Some((pid, group_in(&fs::read(format!("/proc/{pid}/stat")).ok()?)?)))
}

/// A thread of the agent or of a program.
#[derive(Clone, Copy)]
pub(super) struct Thread {
    pub(super) process: i32,
    pub(super) id: i32,
}

/// Returns the threads of the agent and of all its descendants. This costs less than [`processes`] while those are few, since it
/// skips the kernel's threads. It may miss a process whose parent exits meanwhile.
pub(super) fn threads() -> Vec<Thread> {
    let mut threads = Vec::new();
    let mut pending = vec![1];
    while let Some(process) = pending.pop() {
        let entries = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
        for id in entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
            threads.push(Thread { process, id });

            let children = read_briefly(&format!("/proc/{process}/task/{id}/children")).unwrap_or_default();
            pending.extend(children.split_whitespace().filter_map(|child| child.parse::<i32>().ok()));
        }
    }
    threads
}

/// Reads a file of /proc, without asking for its size, which is always 0.
pub(super) fn read_briefly(path: &str) -> io::Result<String> {
    let mut text = String::with_capacity(256);
    File::open(path)?.take(u64::MAX).read_to_string(&mut text)?;
    Ok(text)
}

/// Reads a file of `/proc/PID` that describes the process's memory. Once the first thread has exited, only the others have it.
pub(super) fn read_of_process(pid: i32, name: &str) -> Vec<u8> {
    let read = |directory: PathBuf| fs::read(directory.join(name)).ok().filter(|content| !content.is_empty());
    let of_threads = || fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten().find_map(|thread| read(thread.path()));
    read(format!("/proc/{pid}").into()).or_else(of_threads).unwrap_or_default()
}

/// Returns the process group in `/proc/PID/stat`, or `None` for a process that is exiting.
fn group_in(stat: &[u8]) -> Option<i32> {
    const PF_EXITING: u32 = 4;
    // The name may contain any bytes, including parentheses.
    let after_name = std::str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    let flags: u32 = fields.get(6)?.parse().ok()?;
    // The flags are those of the first thread, which may exit while the others keep running.
    let threads: u32 = fields.get(17)?.parse().ok()?;
    fields[2].parse().ok().filter(|_| flags & PF_EXITING == 0 || threads > 1)
}

/// Sends a signal to every process except the agent, as `kill(-1)` does.
pub(super) fn signal_all(number: Signal) -> io::Result<()> {
    signal(Pid::INIT, number)
}

fn signal(group: Pid, number: Signal) -> io::Result<()> {
    match kill_process_group(group, number) {
        Ok(()) | Err(Errno::SRCH) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::group_in;

    #[test]
    fn zombie_has_no_group_unless_threads_remain() {
        assert_eq!(group_in(b"70 (a) \xFF b) S 1 68 68 0 -1 4194560 11 0 0 0 0 0 0 0 20 0 1"), Some(68));
        assert_eq!(group_in(b"72 (server) Z 70 68 68 0 -1 4227084 9 0 0 0 0 0 0 0 20 0 2"), Some(68));
        assert_eq!(group_in(b"71 (sh) Z 70 68 68 0 -1 4227084 9 0 0 0 0 0 0 0 20 0 1"), None);
    }
}
