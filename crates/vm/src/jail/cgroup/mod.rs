//! Control groups (cgroups): they limit the memory and the number of processes of each worker, and the CPU share of all workers
//! together relative to their node. Versions 1 and 2 are supported; the one that has the controllers is used.
//!
//! ```text
//! farfork-NAME/node           the node
//! farfork-NAME/workers        a tenth of the node's CPU weight, for the zygote and all workers
//! farfork-NAME/workers/N      one worker: memory, processes
//! ```

mod place;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal};
use thiserror::Error;
use types::Guard;

/// The node's weight and that of all its workers (version 1: shares; version 2: weight).
const SHARES: (u32, u32) = (1024, 102);
const WEIGHT: (u32, u32) = (100, 10);
/// How long processes that were killed may take to end.
const REAP_PATIENCE: Duration = Duration::from_secs(10);

/// The groups of one node.
#[derive(Debug)]
pub struct Groups {
    /// `farfork-NAME` in each hierarchy.
    tops: Vec<Top>,
    /// Held until the node is in its own group: other nodes take an empty group for that of a node that was killed.
    lock: Mutex<Option<place::Lock>>,
}

#[derive(Debug)]
struct Top {
    path: PathBuf,
    hierarchy: Hierarchy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hierarchy {
    Unified,
    Memory,
    Pids,
    Cpu,
}

/// The group of one worker. Removed when it is dropped, which only works once the worker is gone.
#[derive(Debug)]
pub struct WorkerGroup {
    directories: Vec<(PathBuf, Hierarchy)>,
}

/// Why control groups could not be created or changed.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum CgroupError {
    #[error("{root} has no control groups for memory, pids and cpu")]
    None { root: PathBuf },
    #[error("the control group {path}, in which this process was started, has no controller for {missing}")]
    NotDelegated { path: PathBuf, missing: &'static str },
    #[error("the control group {path}, in which this process was started, is not its own")]
    NotGiven { path: PathBuf },
    #[error("{step} {path} failed: {source}")]
    Io { step: &'static str, path: PathBuf, source: io::Error },
    #[error("processes of an earlier node in {path} do not end")]
    Immortal { path: PathBuf },
}

impl CgroupError {
    /// What to do about it, in one line.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::None { .. } => "mount cgroup2 with these controllers (systemd does), or the three of version 1",
            Self::Io { source, .. } if source.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                "give this container a /sys/fs/cgroup that can be written to, or limit all of it from outside"
            }
            Self::NotDelegated { .. } | Self::NotGiven { .. } | Self::Io { .. } if !is_under_systemd() => {
                "start the node in a control group that it may write to and divide: in a container, one of the container's own"
            }
            Self::NotDelegated { .. } | Self::NotGiven { .. } | Self::Io { .. } => {
                "start the node in a group of its own: systemd-run --scope -p Delegate=yes farfork node (with --user if not as root), or as a service with Delegate=yes"
            }
            Self::Immortal { .. } => "look for what keeps them in the kernel log; a restart of the host ends them",
        }
    }
}

/// Whether systemd is the init process, as `sd_booted(3)` finds out. In containers it mostly is not.
fn is_under_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

impl Groups {
    /// Creates the groups called `name`, beneath the group that this process is in. Processes that an earlier node of that name
    /// has left in them are killed first.
    ///
    /// # Errors
    /// [`CgroupError`].
    pub fn open(name: &str) -> Result<Self, CgroupError> {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Self::open_at(Path::new("/sys/fs/cgroup"), &own, name)
    }

    /// [`Groups::open`] in another tree, with another `/proc/self/cgroup`.
    ///
    /// # Errors
    /// [`CgroupError`].
    pub fn open_at(root: &Path, own: &str, name: &str) -> Result<Self, CgroupError> {
        let tops: Vec<Top> = place::find(root, own)
            .ok_or_else(|| CgroupError::None { root: root.to_owned() })?
            .into_iter()
            .map(|(parent, hierarchy)| Top { path: parent.join(format!("farfork-{name}")), hierarchy })
            .collect();
        let lock = tops.iter().find(|top| top.hierarchy == Hierarchy::Unified).and_then(|top| place::lock(top.path.parent()?));
        let groups = Self { tops, lock: Mutex::new(lock) };
        groups.reap()?;
        for Top { path, hierarchy } in &groups.tops {
            let (node, workers) = (path.join("node"), path.join("workers"));
            let controllers = match (hierarchy, path.parent()) {
                (Hierarchy::Unified, Some(parent)) => place::hand_on(parent)?,
                _ => String::new(),
            };
            for directory in [path, &node, &workers] {
                make(directory)?;
            }
            match hierarchy {
                Hierarchy::Unified => {
                    for directory in [path, &workers] {
                        write(&directory.join("cgroup.subtree_control"), &controllers)?;
                    }
                    if controllers.contains(place::CPU) {
                        write(&node.join("cpu.weight"), &WEIGHT.0.to_string())?;
                        write(&workers.join("cpu.weight"), &WEIGHT.1.to_string())?;
                    }
                }
                Hierarchy::Cpu => {
                    write(&node.join("cpu.shares"), &SHARES.0.to_string())?;
                    write(&workers.join("cpu.shares"), &SHARES.1.to_string())?;
                }
                Hierarchy::Memory | Hierarchy::Pids => {}
            }
        }
        Ok(groups)
    }

    /// Moves a process into the node's group.
    ///
    /// # Errors
    /// [`CgroupError::Io`].
    pub fn admit_node(&self, pid: u32) -> Result<(), CgroupError> {
        let _lock = self.lock.lock().take();
        self.tops.iter().try_for_each(|top| write(&top.path.join("node/cgroup.procs"), &pid.to_string()))
    }

    /// Moves the zygote into the group that all workers share, which they inherit. Only the CPU groups of version 1 need that.
    ///
    /// # Errors
    /// [`CgroupError::Io`].
    pub fn admit_zygote(&self, pid: u32) -> Result<(), CgroupError> {
        let mut cpu = self.tops.iter().filter(|top| top.hierarchy == Hierarchy::Cpu);
        cpu.try_for_each(|top| write(&top.path.join("workers/cgroup.procs"), &pid.to_string()))
    }

    /// Makes a worker's group.
    ///
    /// # Errors
    /// [`CgroupError::Io`]; nothing is left behind.
    pub fn worker(&self, number: u64, memory_bytes: u64, processes: u32) -> Result<WorkerGroup, CgroupError> {
        let mut group = WorkerGroup { directories: Vec::with_capacity(2) };
        for top in self.tops.iter().filter(|top| top.hierarchy != Hierarchy::Cpu) {
            let directory = top.path.join("workers").join(number.to_string());
            make(&directory)?;
            group.directories.push((directory, top.hierarchy));
        }
        group.forbid_swap()?;
        group.limit_memory(memory_bytes)?;
        group.limit_processes(processes)?;
        Ok(group)
    }

    /// Kills every process in these groups, and removes all groups but the top ones.
    ///
    /// # Errors
    /// [`CgroupError`].
    pub fn reap(&self) -> Result<(), CgroupError> {
        let started = Instant::now();
        for Top { path, .. } in &self.tops {
            while !kill_and_remove(path)? {
                if started.elapsed() > REAP_PATIENCE {
                    return Err(CgroupError::Immortal { path: path.clone() });
                }
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        Ok(())
    }

    /// How many groups of workers there are.
    #[must_use]
    pub fn worker_count(&self) -> usize {
        let count = |top: &Top| subdirectories(&top.path.join("workers")).len();
        self.tops.iter().map(count).max().unwrap_or(0)
    }

    /// Moves the node itself back to the parent group, and removes the groups that are empty.
    pub fn close(&self) {
        for Top { path, .. } in &self.tops {
            let Some(above) = path.parent() else { continue };
            let held = self.lock.lock().take();
            let _lock = held.or_else(|| place::lock(above));
            place::leave(&path.join("node"), above);
            for directory in [path.join("workers"), path.join("node"), path.clone()] {
                fs::remove_dir(directory).unwrap_or_default();
            }
            place::restore(above);
        }
    }
}

impl WorkerGroup {
    /// The files through which a process moves itself into the group, by writing `0` to each. What it allocates from then on is
    /// charged to the group.
    ///
    /// The worker does that, not the node: in version 1 a single-threaded process that moves itself needs no lock. For moving
    /// others the kernel takes one that has to wait until all CPUs have passed through a quiescent state (milliseconds).
    ///
    /// # Errors
    /// [`CgroupError::Io`].
    pub fn entrances(&self) -> Result<Vec<File>, CgroupError> {
        let entrance = |(directory, hierarchy): &(PathBuf, Hierarchy)| {
            let path = directory.join(if *hierarchy == Hierarchy::Unified { "cgroup.procs" } else { "tasks" });
            File::options().write(true).open(&path).map_err(|source| CgroupError::Io { step: "opening", path, source })
        };
        self.directories.iter().map(entrance).collect()
    }

    /// Disables swap: a machine over its limit is killed instead of using the host's swap. Kernels without swap have no such
    /// files.
    fn forbid_swap(&self) -> Result<(), CgroupError> {
        self.directories.iter().try_for_each(|(directory, hierarchy)| match hierarchy {
            Hierarchy::Unified => write_if_there(&directory.join("memory.swap.max"), "0"),
            Hierarchy::Memory => write_if_there(&directory.join("memory.swappiness"), "0"),
            Hierarchy::Pids | Hierarchy::Cpu => Ok(()),
        })
    }

    /// Changes how much memory it may have.
    ///
    /// # Errors
    /// [`CgroupError::Io`].
    pub fn limit_memory(&self, bytes: u64) -> Result<(), CgroupError> {
        self.directories.iter().try_for_each(|(directory, hierarchy)| match hierarchy {
            Hierarchy::Unified => write(&directory.join("memory.max"), &bytes.to_string()),
            Hierarchy::Memory => write(&directory.join("memory.limit_in_bytes"), &bytes.to_string()),
            Hierarchy::Pids | Hierarchy::Cpu => Ok(()),
        })
    }

    /// Changes how many threads and processes it may have. Existing ones stay.
    ///
    /// # Errors
    /// [`CgroupError::Io`].
    pub fn limit_processes(&self, most: u32) -> Result<(), CgroupError> {
        let mut pids = self.directories.iter().filter(|(_, of)| matches!(of, Hierarchy::Unified | Hierarchy::Pids));
        pids.try_for_each(|(directory, _)| write(&directory.join("pids.max"), &most.to_string()))
    }

    /// How many of its processes the kernel's OOM killer has killed.
    #[must_use]
    pub fn oom_kills(&self) -> u64 {
        let file = |(directory, hierarchy): &(PathBuf, Hierarchy)| match hierarchy {
            Hierarchy::Unified => Some(directory.join("memory.events")),
            Hierarchy::Memory => Some(directory.join("memory.oom_control")),
            Hierarchy::Pids | Hierarchy::Cpu => None,
        };
        let texts = self.directories.iter().filter_map(file).filter_map(|path| fs::read_to_string(path).ok());
        texts.filter_map(|text| field(&text, "oom_kill")).sum()
    }

    /// Whether it was refused memory for its own limit, and not for that of a group above it or for the host's.
    #[must_use]
    pub fn was_over_its_limit(&self) -> bool {
        let is_over = |(directory, hierarchy): &(PathBuf, Hierarchy)| match hierarchy {
            Hierarchy::Unified => {
                let events = fs::read_to_string(directory.join("memory.events")).unwrap_or_default();
                field(&events, "oom").is_some_and(|count| count > 0)
            }
            Hierarchy::Memory => {
                let count = fs::read_to_string(directory.join("memory.failcnt")).unwrap_or_default();
                count.trim().parse::<u64>().is_ok_and(|count| count > 0)
            }
            Hierarchy::Pids | Hierarchy::Cpu => false,
        };
        self.directories.iter().any(is_over)
    }

    /// Removes the group. Returns whether it is gone: the kernel keeps a group until its last process has ended.
    #[must_use]
    pub fn remove(&mut self) -> bool {
        if !Guard::GroupsGo.stands() {
            self.directories.clear();
        }
        self.directories.retain(|(directory, _)| match fs::remove_dir(directory) {
            Ok(()) => false,
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        });
        self.directories.is_empty()
    }
}

impl Drop for WorkerGroup {
    fn drop(&mut self) {
        let _is_gone = self.remove();
    }
}

fn make(directory: &Path) -> Result<(), CgroupError> {
    match fs::create_dir(directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(CgroupError::Io { step: "making", path: directory.to_owned(), source: error })
        }
        _ => Ok(()),
    }
}

fn read(path: &Path) -> Result<String, CgroupError> {
    fs::read_to_string(path).map_err(|source| CgroupError::Io { step: "reading", path: path.to_owned(), source })
}

fn write(path: &Path, text: &str) -> Result<(), CgroupError> {
    fs::write(path, text).map_err(|source| CgroupError::Io { step: "writing", path: path.to_owned(), source })
}

fn write_if_there(path: &Path, text: &str) -> Result<(), CgroupError> {
    if path.exists() { write(path, text) } else { Ok(()) }
}

/// Kills all processes in a group and its subgroups, and removes the subgroups. Returns whether all are gone.
fn kill_and_remove(directory: &Path) -> Result<bool, CgroupError> {
    let mut is_done = true;
    for below in subdirectories(directory) {
        is_done &= kill_and_remove(&below)?;
        is_done &= match fs::remove_dir(&below) {
            Ok(()) => true,
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
    }
    for pid in processes(directory) {
        if let Some(pid) = Pid::from_raw(pid).filter(|pid| *pid != rustix::process::getpid()) {
            is_done = false;
            rustix::process::kill_process(pid, Signal::KILL).unwrap_or_default();
        }
    }
    Ok(is_done)
}

fn processes(directory: &Path) -> Vec<i32> {
    let text = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

fn subdirectories(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
}

fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(path: PathBuf) -> String {
        fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }

    #[test]
    fn version_2_has_one_tree() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("cgroup.controllers"), "cpuset cpu io memory pids\n").unwrap();
        fs::create_dir_all(root.path().join("system.slice/farfork.service")).unwrap();
        fs::write(root.path().join("system.slice/farfork.service/cgroup.controllers"), "cpu memory pids\n").unwrap();
        let groups = Groups::open_at(root.path(), "0::/system.slice/farfork.service\n", "test").unwrap();
        let top = root.path().join("system.slice/farfork.service/farfork-test");
        assert_eq!(read(top.join("../cgroup.subtree_control")), "+memory +pids +cpu");
        assert_eq!(read(top.join("cgroup.subtree_control")), "+memory +pids +cpu");
        assert_eq!(read(top.join("workers/cgroup.subtree_control")), "+memory +pids +cpu");
        assert_eq!((read(top.join("node/cpu.weight")), read(top.join("workers/cpu.weight"))), ("100".into(), "10".into()));
        groups.admit_node(7).unwrap();
        groups.admit_zygote(8).unwrap();
        assert_eq!(read(top.join("node/cgroup.procs")), "7");
        let group = groups.worker(5, 1 << 20, 9).unwrap();
        let of_worker = top.join("workers/5");
        fs::write(of_worker.join("cgroup.procs"), "").unwrap();
        io::Write::write_all(&mut &group.entrances().unwrap()[0], b"0").unwrap();
        assert_eq!(read(of_worker.join("memory.max")), "1048576");
        fs::write(of_worker.join("memory.swap.max"), "max").unwrap();
        group.forbid_swap().unwrap();
        group.limit_memory(2 << 20).unwrap();
        assert_eq!(
            (read(of_worker.join("memory.max")), read(of_worker.join("memory.swap.max"))),
            ("2097152".into(), "0".into())
        );
        assert_eq!(read(of_worker.join("pids.max")), "9");
        assert_eq!(read(of_worker.join("cgroup.procs")), "0");
        fs::write(of_worker.join("memory.events"), "low 0\noom 3\noom_kill 2\noom_group_kill 0\n").unwrap();
        assert_eq!((group.oom_kills(), group.was_over_its_limit()), (2, true));
        fs::write(of_worker.join("memory.events"), "low 0\noom 0\noom_kill 1\noom_group_kill 0\n").unwrap();
        assert_eq!((group.oom_kills(), group.was_over_its_limit()), (1, false));
        assert_eq!(groups.worker_count(), 1);
    }

    #[test]
    fn version_1_has_a_tree_for_each_controller() {
        let root = tempfile::tempdir().unwrap();
        for controller in ["memory/a/b", "pids", "cpu,cpuacct"] {
            fs::create_dir_all(root.path().join(controller)).unwrap();
        }
        for controller in ["memory", "pids", "cpu,cpuacct"] {
            fs::write(root.path().join(controller).join("cgroup.procs"), "").unwrap();
        }
        let own = "9:pids:/gone\n4:memory:/a/b\n2:cpu,cpuacct:/\n0::/\n";
        let groups = Groups::open_at(root.path(), own, "test").unwrap();
        assert_eq!(read(root.path().join("cpu,cpuacct/farfork-test/workers/cpu.shares")), "102");
        let group = groups.worker(5, 1 << 20, 9).unwrap();
        assert_eq!(read(root.path().join("memory/a/b/farfork-test/workers/5/memory.limit_in_bytes")), "1048576");
        assert_eq!(read(root.path().join("pids/farfork-test/workers/5/pids.max")), "9");
        fs::write(root.path().join("memory/a/b/farfork-test/workers/5/memory.oom_control"), "under_oom 0\noom_kill 1\n")
            .unwrap();
        assert_eq!((group.oom_kills(), group.was_over_its_limit()), (1, false));
        fs::write(root.path().join("memory/a/b/farfork-test/workers/5/memory.failcnt"), "3\n").unwrap();
        assert!(group.was_over_its_limit());
    }

    #[test]
    fn a_host_without_the_controllers_says_so() {
        let root = tempfile::tempdir().unwrap();
        let error = Groups::open_at(root.path(), "", "test").unwrap_err();
        assert!(matches!(error, CgroupError::None { .. }), "{error}");
        assert!(error.remedy().contains("cgroup2"));
    }
}
