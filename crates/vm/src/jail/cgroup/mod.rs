//! Control groups (cgroups): they limit the memory and the number of processes of each worker, and the CPU share of all workers
//! together relative to their node. Versions 1 and 2 are supported; the one that has the controllers is used.
//!
//! ```text
//! farfork-NAME/node           the node
//! farfork-NAME/workers        a tenth of the node's CPU weight, for the zygote and all workers
//! farfork-NAME/workers/N      one worker: memory, processes, CPU time
//! ```

mod cpu;
mod place;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal};
use thiserror::Error;
use types::Guard;

/// Relative CPU weights as (node, all workers together). `SHARES` is for cgroup v1, `WEIGHT` for v2.
const SHARES: (u32, u32) = (1024, 102);
const WEIGHT: (u32, u32) = (100, 10);
/// How long to wait for killed processes to exit.
const REAP_TIMEOUT: Duration = Duration::from_secs(10);

/// The cgroups of a node.
#[derive(Debug)]
pub struct Groups {
    /// The node's top-level cgroup, `farfork-NAME`, in each hierarchy.
    tops: Vec<Top>,
    /// Lock held until the node has joined its cgroup. Without it, another node would mistake the still empty cgroup for the
    /// leftover of a killed node and remove it.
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

/// The cgroup of a worker. Dropping it removes the cgroup, which succeeds only after the worker has exited.
#[derive(Debug)]
pub struct WorkerGroup {
    directories: Vec<(PathBuf, Hierarchy)>,
}

/// Why control groups could not be created or changed.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum CgroupError {
    #[error("no control groups (cgroups) with the memory, pids and cpu controllers found under {root}")]
    None { root: PathBuf },
    #[error("this process's control group {path} lacks the {missing} controller")]
    NotDelegated { path: PathBuf, missing: &'static str },
    #[error("this process's control group {path} is not delegated to it, so farfork may not create cgroups there")]
    NotGiven { path: PathBuf },
    #[error("{step} {path} failed: {source}")]
    Io { step: &'static str, path: PathBuf, source: io::Error },
    #[error("timed out killing the processes of an earlier node in {path}")]
    ReapTimeout { path: PathBuf },
}

impl CgroupError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::None { .. } => {
                "mount cgroup2 with these controllers (systemd does), or mount the three cgroup v1 hierarchies"
            }
            Self::Io { source, .. } if source.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                "give this container a writable /sys/fs/cgroup, or limit the whole container from outside"
            }
            Self::NotDelegated { .. } | Self::NotGiven { .. } | Self::Io { .. } if !is_under_systemd() => {
                "start the node in a writable control group that can have subgroups: in a container, use the container's own cgroup"
            }
            Self::NotDelegated { .. } | Self::NotGiven { .. } | Self::Io { .. } => {
                "start the node in its own control group: systemd-run --scope -p Delegate=yes farfork node (add --user if not root), or as a service with Delegate=yes"
            }
            Self::ReapTimeout { .. } => "check the kernel log (dmesg) for why they are stuck, or reboot the host",
        }
    }
}

/// Whether systemd is the init process, detected as in `sd_booted(3)`. Usually false in containers.
fn is_under_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

impl Groups {
    /// Creates the cgroups for `name` under this process's cgroup. First kills any processes that an earlier node of that name
    /// left in them.
    ///
    /// # Errors
    /// If controllers are missing or not delegated, a cgroup file cannot be written, or old processes do not exit.
    pub fn open(name: &str) -> Result<Self, CgroupError> {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Self::open_at(Path::new("/sys/fs/cgroup"), &own, name)
    }

    /// Like [`Groups::open`], with the cgroup mount at `root` and `own` as the content of `/proc/self/cgroup`.
    ///
    /// # Errors
    /// As [`Groups::open`].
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
                (Hierarchy::Unified, Some(parent)) => place::enable_controllers(parent).inspect(|_| kill_singly(parent))?,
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
    /// If `cgroup.procs` cannot be written.
    pub fn admit_node(&self, pid: u32) -> Result<(), CgroupError> {
        let _lock = self.lock.lock().take();
        self.tops.iter().try_for_each(|top| write(&top.path.join("node/cgroup.procs"), &pid.to_string()))
    }

    /// Moves the zygote into the workers' shared cgroup, which they inherit. Only the cgroup v1 CPU hierarchy needs this.
    ///
    /// # Errors
    /// If `cgroup.procs` cannot be written.
    pub fn admit_zygote(&self, pid: u32) -> Result<(), CgroupError> {
        let mut cpu = self.tops.iter().filter(|top| top.hierarchy == Hierarchy::Cpu);
        cpu.try_for_each(|top| write(&top.path.join("workers/cgroup.procs"), &pid.to_string()))
    }

    /// Creates a worker's cgroup.
    ///
    /// # Errors
    /// If the cgroup cannot be created or configured. Nothing is left behind.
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

    /// Kills every process in these cgroups, and removes all but the top-level cgroups.
    ///
    /// # Errors
    /// If the processes do not exit in time.
    pub fn reap(&self) -> Result<(), CgroupError> {
        let started = Instant::now();
        for Top { path, .. } in &self.tops {
            while !kill_and_remove(path)? {
                if started.elapsed() > REAP_TIMEOUT {
                    return Err(CgroupError::ReapTimeout { path: path.clone() });
                }
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        Ok(())
    }

    /// Returns the number of worker cgroups.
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
    /// Opens the files through which a new worker enters its cgroups: in v2 the directory, in which the worker is created, and in
    /// v1 each `tasks` file, to which it writes `0`.
    ///
    /// Any other way takes a lock that stops every fork and exit on the host, and waits for an RCU grace period (milliseconds).
    ///
    /// # Errors
    /// If a file cannot be opened.
    pub fn join_files(&self) -> Result<Vec<File>, CgroupError> {
        let join_file = |(directory, hierarchy): &(PathBuf, Hierarchy)| {
            let is_v1 = *hierarchy != Hierarchy::Unified;
            let path = if is_v1 { directory.join("tasks") } else { directory.clone() };
            let opened = File::options().read(!is_v1).write(is_v1).open(&path);
            opened.map_err(|source| CgroupError::Io { step: "opening", path, source })
        };
        self.directories.iter().map(join_file).collect()
    }

    /// Disables swap, so that a machine over its memory limit is killed instead of using the host's swap. On kernels without
    /// swap support, the control files do not exist.
    fn forbid_swap(&self) -> Result<(), CgroupError> {
        self.directories.iter().try_for_each(|(directory, hierarchy)| match hierarchy {
            Hierarchy::Unified => write_if_exists(&directory.join("memory.swap.max"), "0"),
            Hierarchy::Memory => write_if_exists(&directory.join("memory.swappiness"), "0"),
            Hierarchy::Pids | Hierarchy::Cpu => Ok(()),
        })
    }

    /// Sets the memory limit.
    ///
    /// # Errors
    /// If the limit cannot be written.
    pub fn limit_memory(&self, bytes: u64) -> Result<(), CgroupError> {
        self.directories.iter().try_for_each(|(directory, hierarchy)| match hierarchy {
            Hierarchy::Unified => write(&directory.join("memory.max"), &bytes.to_string()),
            Hierarchy::Memory => write(&directory.join("memory.limit_in_bytes"), &bytes.to_string()),
            Hierarchy::Pids | Hierarchy::Cpu => Ok(()),
        })
    }

    /// Sets the maximum number of threads and processes in the cgroup. Lowering the limit does not stop any that are running.
    ///
    /// # Errors
    /// If the limit cannot be written.
    pub fn limit_processes(&self, most: u32) -> Result<(), CgroupError> {
        let mut pids = self.directories.iter().filter(|(_, of)| matches!(of, Hierarchy::Unified | Hierarchy::Pids));
        pids.try_for_each(|(directory, _)| write(&directory.join("pids.max"), &most.to_string()))
    }

    /// Returns the number of processes in this cgroup that the kernel's OOM killer has killed.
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

    /// Whether the cgroup hit its own memory limit, as opposed to that of an ancestor or of the host.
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

    /// Removes the cgroup. Returns whether it is gone: the kernel keeps it until its last process has exited.
    #[must_use]
    pub fn remove(&mut self) -> bool {
        if !Guard::CgroupCleanup.stands() {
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

/// Has the OOM killer choose one process of a v2 cgroup. Kubernetes asks it to kill a whole container, and so all machines.
fn kill_singly(group: &Path) {
    let path = group.join("memory.oom.group");
    if read(&path).is_ok_and(|text| text.trim() == "1")
        && let Err(error) = write(&path, "0")
    {
        tracing::warn!(%error, "if this container runs out of memory, the kernel kills the node and all its machines");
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

fn write_if_exists(path: &Path, text: &str) -> Result<(), CgroupError> {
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
        fs::write(root.path().join("system.slice/farfork.service/memory.oom.group"), "1\n").unwrap();
        let groups = Groups::open_at(root.path(), "0::/system.slice/farfork.service\n", "test").unwrap();
        let top = root.path().join("system.slice/farfork.service/farfork-test");
        assert_eq!(read(top.join("../memory.oom.group")), "0");
        assert_eq!(read(top.join("../cgroup.subtree_control")), "+memory +pids +cpu");
        assert_eq!(read(top.join("cgroup.subtree_control")), "+memory +pids +cpu");
        assert_eq!(read(top.join("workers/cgroup.subtree_control")), "+memory +pids +cpu");
        assert_eq!((read(top.join("node/cpu.weight")), read(top.join("workers/cpu.weight"))), ("100".into(), "10".into()));
        groups.admit_node(7).unwrap();
        groups.admit_zygote(8).unwrap();
        assert_eq!(read(top.join("node/cgroup.procs")), "7");
        let group = groups.worker(5, 1 << 20, 9).unwrap();
        let of_worker = top.join("workers/5");
        assert!(matches!(&group.join_files().unwrap()[..], [directory] if directory.metadata().unwrap().is_dir()));
        assert_eq!(read(of_worker.join("memory.max")), "1048576");
        fs::write(of_worker.join("memory.swap.max"), "max").unwrap();
        group.forbid_swap().unwrap();
        group.limit_memory(2 << 20).unwrap();
        assert_eq!(
            (read(of_worker.join("memory.max")), read(of_worker.join("memory.swap.max"))),
            ("2097152".into(), "0".into())
        );
        assert_eq!(read(of_worker.join("pids.max")), "9");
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
    fn missing_controllers_are_reported() {
        let root = tempfile::tempdir().unwrap();
        let error = Groups::open_at(root.path(), "", "test").unwrap_err();
        assert!(matches!(error, CgroupError::None { .. }), "{error}");
        assert!(error.remedy().contains("cgroup2"));
    }
}
