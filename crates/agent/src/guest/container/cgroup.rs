//! The cgroups that programs see as the root of /sys/fs/cgroup. The kernel's own root has no files for limits.
//!
//! ```text
//! the kernel's root
//! └─ farfork                the root for the agent and its programs, with the machine's limits
//!    ├─ init.scope          the agent, and the programs that it starts
//!    ├─ farfork-container   the root for the programs of a container of Docker's API, with its limits
//!    └─ ...                 groups of the freezer, of the template's commands, and of programs such as dockerd
//! ```
//!
//! `farfork` itself has no processes. Otherwise the kernel would not let dockerd or systemd enable controllers in it.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use rustix::mount::{UnmountFlags, unmount};

use super::{CONTAINER_MODE, context, mount_new, ram_bytes};
use crate::guest::freezer::move_agent;
use crate::protocol::workload::Confinement;
use crate::sys;

const ROOT: &str = "/sys/fs/cgroup";
/// The machine's cgroup, until it becomes the root.
const MACHINE: &str = "/sys/fs/cgroup/farfork";
const GROUP: &str = "/sys/fs/cgroup/farfork-container";
/// The type of a cgroup v2 file system, from linux/magic.h.
const CGROUP2_SUPER_MAGIC: rustix::fs::FsWord = 0x6367_7270;

/// Mounts /sys/fs/cgroup, with the machine's cgroup as its root. Call it before the agent starts a thread: all threads and
/// programs then inherit the cgroup and the namespace, at no cost.
pub(super) fn mount(has_container: bool) -> io::Result<()> {
    // With `nsdelegate`, a container cannot change the limits of its own cgroup. Without `favordynmods`, each program would wait
    // for an RCU grace period when it joins that cgroup.
    mount_new("cgroup2", ROOT, if has_container { "nsdelegate,favordynmods" } else { "" })?;
    create(MACHINE)?;

    // The cgroup never reaches this limit, since the kernel has a part of the RAM. `cpu.max` gets no quota: one for all vCPUs
    // would add nothing to `cpuset.cpus.effective`, but could throttle programs for the time that the host took from a vCPU.
    let memory_max = Path::new(MACHINE).join("memory.max");
    if memory_max.exists() {
        fs::write(memory_max, ram_bytes().to_string())?;
    }

    // The root of a new cgroup namespace is the cgroup that its creator is in.
    fs::write(format!("{MACHINE}/cgroup.procs"), "1")?;
    sys::unshare_cgroups()?;
    unmount(ROOT, UnmountFlags::DETACH)?;
    mount_new("cgroup2", ROOT, "")?;
    move_agent()?;

    if has_container { create(GROUP) } else { Ok(()) }
}

/// Sets a container's limits for a run, and opens the file through which its first process joins its cgroup. Returns `None` if
/// there are no cgroups, and the machine's size enforces all limits.
pub(in crate::guest) fn prepare(confinement: &Confinement) -> io::Result<Option<File>> {
    if !is_mounted() {
        if confinement.denies_block_devices || confinement.pids_max.is_some() {
            return Err(io::Error::other(format!("the container's limits need cgroups; mount nothing at {ROOT}")));
        }
        return Ok(None);
    }

    let prepared = reset().and_then(|()| set_limits(confinement)).and_then(|()| open_procs(GROUP));
    prepared.map(Some).map_err(|error| context("setting the limits of the container's cgroup", error))
}

/// Opens the file through which a process joins the cgroup of another. A container that manages cgroups moves its first process
/// to a child, after which the container's own cgroup accepts no processes.
pub(in crate::guest) fn of_process(pid: i32) -> io::Result<Option<File>> {
    if !is_mounted() {
        return Ok(None);
    }

    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::"));
    own.map(|own| open_procs(&format!("{ROOT}{own}"))).transpose()
}

/// Returns whether the kernel has cgroups, and no mount of the container covers them.
fn is_mounted() -> bool {
    rustix::fs::statfs(ROOT).is_ok_and(|found| found.f_type == CGROUP2_SUPER_MAGIC)
}

/// Makes sure that the container's cgroup exists and accepts processes, which it does not if an earlier run has given it children.
fn reset() -> io::Result<()> {
    match fs::read_to_string(format!("{GROUP}/cgroup.subtree_control")) {
        Ok(controllers) if controllers.trim().is_empty() => return Ok(()),
        Ok(_) => remove(Path::new(GROUP))?,
        Err(_) => {}
    }
    create(GROUP)
}

/// Creates a child of the root, with the controllers that the kernel has.
fn create(group: &str) -> io::Result<()> {
    let controllers = fs::read_to_string(format!("{ROOT}/cgroup.controllers"))?;
    // Without a container, nothing limits I/O, and accounting for it would slow down every fork.
    let is_wanted = |name: &&str| *name != "io" || std::env::var_os(CONTAINER_MODE).is_some();
    let enabling: Vec<String> = controllers.split_whitespace().filter(is_wanted).map(|name| format!("+{name}")).collect();
    fs::write(format!("{ROOT}/cgroup.subtree_control"), enabling.join(" "))?;
    fs::create_dir_all(group)
}

fn remove(group: &Path) -> io::Result<()> {
    for entry in fs::read_dir(group)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove(&entry.path())?;
        }
    }
    fs::remove_dir(group)
}

fn set_limits(confinement: &Confinement) -> io::Result<()> {
    if let Some(count) = confinement.pids_max {
        fs::write(format!("{GROUP}/pids.max"), count.to_string())?;
    }
    if let Some(bytes) = confinement.memory_bytes_max {
        fs::write(format!("{GROUP}/memory.max"), bytes.to_string())?;
    }
    if let Some(cpu) = confinement.cpu_max {
        fs::write(format!("{GROUP}/cpu.max"), format!("{} {}", cpu.quota_us, cpu.period_us))?;
    }
    if confinement.denies_block_devices {
        sys::deny_block_devices(&File::open(GROUP)?)?;
    }
    Ok(())
}

fn open_procs(group: &str) -> io::Result<File> {
    File::options().write(true).open(format!("{group}/cgroup.procs"))
}
