//! Placement of a node's cgroups, under the cgroup that the node was started in.
//!
//! In cgroup v2, a cgroup can enable controllers for its subgroups only if it has no processes of its own. So its processes
//! (the node, and whatever started it) first move into subgroups, and move back when the last node has exited:
//!
//! ```text
//! farfork.service                farfork.service                       enables memory, pids, cpu
//!   node, its shell      ──▶       farfork-aside                       its shell
//!                                  farfork-NAME/node                   node
//! ```

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, Mode, OFlags};

use super::{CgroupError, Hierarchy, field, kill_and_remove, make, processes, read, subdirectories, write};

/// Prefix of the names of groups that farfork creates.
const OURS: &str = "farfork-";
/// Name of the child cgroup into which a node moves the processes that were already in its starting cgroup.
const ASIDE: &str = "farfork-aside";
/// The cgroup controllers that are required to limit a machine's resources.
const NEEDED: [&str; 2] = ["memory", "pids"];
/// Optional controller that divides CPU time between a node and its machines. User cgroups often lack it.
pub(super) const CPU: &str = "cpu";
/// Maximum number of passes to move all processes out of a cgroup, since new processes may be forked during a pass.
const TRIES: u32 = 20;
/// How long to wait for the cgroup lock. Other nodes normally hold it for only milliseconds.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a query to the user's systemd.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(3);

/// Lock that keeps other nodes on this host from changing a cgroup while this node changes it.
#[derive(Debug)]
pub(super) struct Lock {
    _directory: OwnedFd,
}

/// Locks a cgroup. Returns `None` on timeout; the caller then continues without the lock and reports any later error.
pub(super) fn lock(group: &Path) -> Option<Lock> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = rustix::fs::open(group, flags, Mode::empty()).ok()?;
    let started = Instant::now();
    while rustix::fs::flock(&directory, FlockOperation::NonBlockingLockExclusive).is_err() {
        if started.elapsed() > LOCK_TIMEOUT {
            return None;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    Some(Lock { _directory: directory })
}

/// Returns the parent directory for the node's cgroups in each required hierarchy.
pub(super) fn find(root: &Path, own: &str) -> Option<Vec<(PathBuf, Hierarchy)>> {
    let listed = read(&root.join("cgroup.controllers")).unwrap_or_default();
    if NEEDED.iter().all(|needed| has(&listed, needed)) {
        return Some(vec![(beneath(root, own_path(own, "")), Hierarchy::Unified)]);
    }
    let one = |controller: &str, hierarchy| {
        let mount = [controller.to_owned(), format!("{controller},cpuacct")]
            .iter()
            .map(|name| root.join(name))
            .find(|path| path.join("cgroup.procs").exists())?;
        Some((beneath(&mount, own_path(own, controller)), hierarchy))
    };
    Some(vec![one("memory", Hierarchy::Memory)?, one("pids", Hierarchy::Pids)?, one("cpu", Hierarchy::Cpu)?])
}

/// Returns this process's cgroup path for a controller, from lines like `4:memory:/a/b`. An empty controller selects cgroup v2.
fn own_path<'a>(own: &'a str, controller: &str) -> &'a str {
    let of_controller = |line: &'a str| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        controllers.split(',').any(|name| name == controller).then_some(path)
    };
    own.lines().find_map(of_controller).unwrap_or("/")
}

/// Returns a cgroup's directory, or the mount point if the cgroup is not visible, as in a container.
fn beneath(mount: &Path, path: &str) -> PathBuf {
    let directory = mount.join(path.trim_start_matches('/'));
    // If another node started this process, the process is inside that node's cgroup, so use the parent of that cgroup.
    let above = directory.ancestors().find(|path| is_ours(path));
    let directory = above.and_then(Path::parent).map_or(directory.clone(), Path::to_owned);
    if directory.is_dir() { directory } else { mount.to_owned() }
}

/// Whether farfork created a cgroup. A name with a unit suffix, such as `farfork-node.service`, belongs to systemd instead.
fn is_ours(path: &Path) -> bool {
    let name = path.file_name().and_then(std::ffi::OsStr::to_str);
    name.is_some_and(|name| name.starts_with(OURS) && !name.contains('.'))
}

fn has(listed: &str, controller: &str) -> bool {
    listed.split_whitespace().any(|found| found == controller)
}

/// Whether the processes in a cgroup may be moved into subgroups. A systemd unit must be delegated: otherwise systemd could not
/// restart it while a node runs in it, and would kill the whole unit when one machine exceeds its limit. A login session or a
/// container needs no delegation, since all its processes stop with it.
fn may_subdivide(group: &Path, systemctl: &Path) -> bool {
    let name = group.file_name().and_then(std::ffi::OsStr::to_str).unwrap_or_default();
    let is_unit = name.ends_with(".service") || name.ends_with(".scope");
    let owners = ["session-", "cri-containerd-", "crio-", "docker-", "libpod-"];
    let is_self_contained = owners.iter().any(|prefix| name.starts_with(prefix)) && name.ends_with(".scope");
    let is_delegated = |attribute: &str| {
        let mut value = [0; 8];
        rustix::fs::getxattr(group, attribute, &mut value[..]).is_ok_and(|length| value[..length] == *b"1")
    };
    let is_marked = is_delegated("user.delegate") || is_delegated("trusted.delegate");
    !is_unit || is_self_contained || is_marked || is_delegated_by_user(group, name, systemctl)
}

/// Whether a user's systemd instance has delegated a unit. The cgroup itself does not show that, so this runs `systemctl`.
fn is_delegated_by_user(group: &Path, unit: &str, systemctl: &Path) -> bool {
    let is_managers = |part: &std::ffi::OsStr| part.to_str().is_some_and(|name| name.starts_with("user@"));
    if !group.iter().any(is_managers) {
        return false;
    }
    let mut show = Command::new(systemctl);
    show.args(["--user", "show", "--property=Delegate", "--", unit]);
    let Ok(mut asked) = show.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn() else { return false };
    let started = Instant::now();
    while matches!(asked.try_wait(), Ok(None)) {
        if started.elapsed() > SYSTEMCTL_TIMEOUT {
            asked.kill().unwrap_or_default();
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    // This cannot block: the output is one short line, which is already in the pipe.
    asked.wait_with_output().is_ok_and(|said| said.stdout.trim_ascii() == b"Delegate=yes")
}

/// Enables a v2 cgroup's controllers for its subgroups. Returns the text to write to the subgroups' `cgroup.subtree_control`
/// for the same effect.
pub(super) fn enable_controllers(group: &Path) -> Result<String, CgroupError> {
    let listed = read(&group.join("cgroup.controllers"))?;
    if let Some(missing) = NEEDED.into_iter().find(|needed| !has(&listed, needed)) {
        return Err(CgroupError::NotDelegated { path: group.to_owned(), missing });
    }
    let wanted: Vec<&str> = NEEDED.into_iter().chain([CPU]).filter(|controller| has(&listed, controller)).collect();
    let order = wanted.iter().map(|controller| format!("+{controller}")).collect::<Vec<_>>().join(" ");
    let control = group.join("cgroup.subtree_control");
    let handed = read(&control).unwrap_or_default();
    if wanted.iter().all(|controller| has(&handed, controller)) {
        return Ok(order);
    }
    for _ in 1..TRIES {
        match write(&control, &order) {
            Err(error) if error.is_busy() && !may_subdivide(group, Path::new("systemctl")) => {
                return Err(CgroupError::NotGiven { path: group.to_owned() });
            }
            Err(error) if error.is_busy() => move_all(group, &group.join(ASIDE))?,
            outcome => return outcome.map(|()| order),
        }
    }
    write(&control, &order).map(|()| order)
}

/// Moves all processes of one group into another, which is created if necessary.
fn move_all(from: &Path, to: &Path) -> Result<(), CgroupError> {
    make(to)?;
    let join_file = to.join("cgroup.procs");
    for pid in processes(from) {
        match write(&join_file, &pid.to_string()) {
            // Ignore a process that exited before it could be moved.
            Err(CgroupError::Io { source, .. }) if source.raw_os_error() == Some(libc::ESRCH) => {}
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Moves the processes in the node's cgroup `node` back to `group`, the cgroup in which the node started.
pub(super) fn leave(node: &Path, group: &Path) {
    if move_all(node, group).is_err() {
        // `group` has controllers enabled for its subgroups, so it cannot hold processes itself.
        move_all(node, &group.join(ASIDE)).unwrap_or_default();
    }
}

/// Undoes farfork's changes to the cgroup in which the node started, unless other nodes still run in child cgroups of it.
pub(super) fn restore(group: &Path) {
    let aside = group.join(ASIDE);
    if !aside.is_dir() {
        return;
    }
    for other in subdirectories(group).into_iter().filter(|path| is_ours(path) && *path != aside) {
        let events = read(&other.join("cgroup.events")).unwrap_or_default();
        if field(&events, "populated") != Some(0) {
            return;
        }
        // This cgroup is empty, so it was left behind by a killed node.
        kill_and_remove(&other).map(drop).unwrap_or_default();
        fs::remove_dir(other).unwrap_or_default();
    }
    for controller in NEEDED.into_iter().chain([CPU]) {
        write(&group.join("cgroup.subtree_control"), &format!("-{controller}")).unwrap_or_default();
    }
    move_all(&aside, group).unwrap_or_default();
    fs::remove_dir(aside).unwrap_or_default();
}

impl CgroupError {
    fn is_busy(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::ResourceBusy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On Debian 13, `systemd-run --user --scope -p Delegate=yes` does not mark the cgroup as delegated.
    #[test]
    fn user_systemd_is_queried_for_delegation() {
        let root = tempfile::tempdir().unwrap();
        let systemctl = root.path().join("systemctl");
        fs::write(&systemctl, "#!/bin/sh\ncase $5 in run-*) echo Delegate=yes ;; *) echo Delegate=no ;; esac\n").unwrap();
        fs::set_permissions(&systemctl, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        let may_subdivide = |group: &str, systemctl: &Path| super::may_subdivide(&root.path().join(group), systemctl);
        let (own, terminal) = ("user@1000.service/app.slice/run-7.scope", "user@1000.service/app.slice/vte-spawn-7.scope");
        assert!(may_subdivide(own, &systemctl) && !may_subdivide(terminal, &systemctl));
        assert!(!may_subdivide("system.slice/run-7.scope", &systemctl), "the system manager marks delegated units");
        assert!(!may_subdivide(own, Path::new("/nonexistent")));
    }

    #[test]
    fn unit_with_farfork_prefix_is_not_our_cgroup() {
        let root = tempfile::tempdir().unwrap();
        let service = root.path().join("system.slice/farfork-node.service");
        fs::create_dir_all(service.join("farfork-0a1b/node")).unwrap();
        fs::create_dir_all(service.join(ASIDE)).unwrap();
        for own in ["", "/farfork-0a1b/node", "/farfork-aside"] {
            assert_eq!(beneath(root.path(), &format!("/system.slice/farfork-node.service{own}")), service, "{own}");
        }
    }

    #[test]
    fn only_delegated_cgroups_are_subdivided() {
        let root = tempfile::tempdir().unwrap();
        let may_subdivide = |name: &str, delegated: Option<&str>| {
            let group = root.path().join(name);
            fs::create_dir_all(&group).unwrap();
            if let Some(value) = delegated {
                rustix::fs::setxattr(&group, "user.delegate", value.as_bytes(), rustix::fs::XattrFlags::empty()).unwrap();
            }
            super::may_subdivide(&group, Path::new("/nonexistent"))
        };
        assert!(may_subdivide("farfork.service", Some("1")) && may_subdivide("run-u7.scope", Some("1")));
        assert!(
            !may_subdivide("cron.service", None)
                && !may_subdivide("vte-spawn-1.scope", None)
                && !may_subdivide("ssh.service", Some("0"))
        );
        assert!(may_subdivide("session-4.scope", None), "a login");
        assert!(may_subdivide("0a1b2c", None), "a container's");
    }

    #[test]
    fn one_node_at_a_time_changes_a_group() {
        let group = tempfile::tempdir().unwrap();
        let held = lock(group.path()).unwrap();
        let path = group.path().to_owned();
        let other = std::thread::spawn(move || lock(&path).map(|_| Instant::now()));
        std::thread::sleep(Duration::from_millis(50));
        let released = Instant::now();
        drop(held);
        assert!(other.join().unwrap().is_some_and(|taken| taken >= released));
    }

    #[test]
    fn missing_controller_error_has_a_remedy() {
        let group = tempfile::tempdir().unwrap();
        fs::write(group.path().join("cgroup.controllers"), "cpu pids\n").unwrap();
        let error = enable_controllers(group.path()).unwrap_err();
        assert!(matches!(error, CgroupError::NotDelegated { missing: "memory", .. }), "{error}");
        let way = if crate::jail::cgroup::is_under_systemd() { "systemd-run" } else { "in a container" };
        assert!(error.remedy().contains(way), "{}", error.remedy());
        // User cgroups often lack the cpu controller.
        fs::write(group.path().join("cgroup.controllers"), "memory pids\n").unwrap();
        assert_eq!(enable_controllers(group.path()).unwrap(), "+memory +pids");
    }
}
