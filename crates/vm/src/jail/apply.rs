//! Steps that confine a process in the jail.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use landlock::{ABI, Access, AccessFs, AccessNet, CompatLevel, Compatible, Ruleset, RulesetAttr, Scope};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::process::{DumpableBehavior, Resource, Rlimit, Signal};
use rustix::thread::{CapabilitiesSecureBits, CapabilitySet, CapabilitySets, Gid, Uid, UnshareFlags};
use types::MemorySize;

use super::{Jail, Mechanism};
use crate::class::Class;
use crate::cpu::Backend;
use crate::sys::pagemap::PAGEMAP_FD;
use crate::sys::process;

/// A failed confinement step: its name and error.
pub(crate) type Failed = (&'static str, io::Error);

fn step<E: Into<io::Error>>(step: &'static str) -> impl Fn(E) -> Failed {
    move |error| (step, error.into())
}

/// Moves the zygote into the namespaces that all workers share: no network and an empty root. Returns a file descriptor of
/// `/proc`, through which each worker opens its own pagemap.
pub(crate) fn confine_zygote(jail: &Jail) -> Result<OwnedFd, Failed> {
    let proc = rustix::fs::open("/proc", OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let proc = proc.map_err(step("opening /proc"))?;
    if needs_user_namespace().map_err(step("reading its privileges"))? {
        // The steps below need capabilities, which the process gains by entering a new user namespace.
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        process::unshare(UnshareFlags::NEWUSER).map_err(step("unshare of the user namespace"))?;
        std::fs::write("/proc/self/setgroups", "deny").map_err(step("writing setgroups"))?;
        std::fs::write("/proc/self/uid_map", format!("0 {uid} 1")).map_err(step("writing uid_map"))?;
        std::fs::write("/proc/self/gid_map", format!("0 {gid} 1")).map_err(step("writing gid_map"))?;
    }
    if jail.has(Mechanism::NetNamespace) {
        process::unshare(UnshareFlags::NEWNET).map_err(step("unshare of the network namespace"))?;
    }
    if jail.has(Mechanism::MountNamespace) {
        process::unshare(UnshareFlags::NEWNS).map_err(step("unshare of the mount namespace"))?;
        empty_root()?;
    }
    Ok(proc)
}

/// Whether the zygote must gain its capabilities in a new user namespace: as an ordinary user, or as a rootless container's root
/// without CAP_SYS_ADMIN. The host's root never does, since its workers would keep its ID, which is exempt from `RLIMIT_NPROC`.
fn needs_user_namespace() -> io::Result<bool> {
    if !rustix::process::geteuid().is_root() {
        return Ok(true);
    }
    if rustix::thread::capabilities(None)?.effective.contains(CapabilitySet::SYS_ADMIN) {
        return Ok(false);
    }

    let uid_map = std::fs::read_to_string("/proc/self/uid_map")?;
    let is_host_root = uid_map.lines().any(|line| line.split_whitespace().take(2).eq(["0", "0"]));
    Ok(!is_host_root)
}

/// Makes an empty, read-only file system the root of this mount namespace.
fn empty_root() -> Result<(), Failed> {
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private).map_err(step("making mounts private"))?;
    let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    // Mount the new root over /proc, since that directory exists wherever farfork runs.
    rustix::mount::mount("none", "/proc", "tmpfs", flags, Some(c"size=4k,mode=555"))
        .map_err(step("mounting the empty root"))?;
    rustix::process::chdir("/proc").map_err(step("chdir"))?;
    rustix::process::pivot_root(".", ".").map_err(step("pivot_root"))?;
    rustix::mount::unmount(".", UnmountFlags::DETACH).map_err(step("unmounting the old root"))?;
    rustix::process::chdir("/").map_err(step("chdir"))
}

/// Returns the flags for the new namespaces that a worker is forked into.
pub(crate) fn namespaces_of_worker(jail: &Jail) -> UnshareFlags {
    let flags = [
        (Mechanism::PidNamespace, UnshareFlags::NEWPID),
        (Mechanism::MountNamespace, UnshareFlags::NEWNS),
        (Mechanism::IpcNamespace, UnshareFlags::NEWIPC),
        (Mechanism::UtsNamespace, UnshareFlags::NEWUTS),
    ];
    flags.into_iter().filter(|(mechanism, _)| jail.has(*mechanism)).map(|(_, flag)| flag).collect()
}

/// Drops all privileges that a new worker does not need. Must be called while the worker is single-threaded. Returns the
/// worker's pagemap file, which it could not open afterwards.
pub(crate) fn confine_worker(jail: &Jail, proc: OwnedFd, uid: u32) -> Result<File, Failed> {
    let pagemap = open_pagemap(&proc).map_err(step("opening the pagemap"))?;
    drop(proc);
    if jail.has(Mechanism::OwnUid) && rustix::process::geteuid().is_root() && try_clear_groups() {
        change_user(uid)?;
    }
    if jail.has(Mechanism::UserNamespace) {
        process::unshare(UnshareFlags::NEWUSER).map_err(step("unshare of the user namespace"))?;
    }
    if jail.has(Mechanism::NoCapabilities) {
        drop_capabilities()?;
    }
    if jail.has(Mechanism::NoNewPrivileges) {
        rustix::thread::set_no_new_privs(true).map_err(step("no_new_privs"))?;
    }
    if jail.has(Mechanism::NotDumpable) {
        rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable).map_err(step("PR_SET_DUMPABLE"))?;
    }
    if jail.has(Mechanism::Limits) {
        set_limits()?;
    }
    // Set the parent-death signal after changing the user, since that change clears it.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).map_err(step("PR_SET_PDEATHSIG"))?;
    if jail.has(Mechanism::Landlock) {
        restrict_by_landlock()?;
    }
    Ok(File::from(pagemap))
}

/// Opens this process's pagemap as [`PAGEMAP_FD`].
fn open_pagemap(proc: &OwnedFd) -> io::Result<OwnedFd> {
    // A pagemap that was opened with CAP_SYS_ADMIN reveals physical addresses.
    let held = rustix::thread::capabilities(None)?;
    let effective = held.effective.difference(CapabilitySet::SYS_ADMIN);
    rustix::thread::set_capabilities(None, CapabilitySets { effective, ..held })?;
    let opened = rustix::fs::openat(proc, "self/pagemap", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::thread::set_capabilities(None, held)?;

    let pagemap = rustix::io::fcntl_dupfd_cloexec(opened, PAGEMAP_FD.into())?;
    if pagemap.as_raw_fd() == i32::from(PAGEMAP_FD) { Ok(pagemap) } else { Err(io::ErrorKind::ResourceBusy.into()) }
}

/// Switches this thread to another user and keeps its permitted capabilities effective.
///
/// The switch clears the effective set, which is checked by kernels that restrict user namespaces to privileged users: Debian's
/// refuse to create the namespace (`kernel.unprivileged_userns_clone`), and Ubuntu's AppArmor denies everything inside it
/// (`kernel.apparmor_restrict_unprivileged_userns`).
fn change_user(uid: u32) -> Result<(), Failed> {
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(uid));
    rustix::thread::set_keep_capabilities(true).map_err(step("keeping capabilities"))?;
    rustix::thread::set_thread_res_gid(gid, gid, gid).map_err(step("setresgid"))?;
    rustix::thread::set_thread_res_uid(uid, uid, uid).map_err(step("setresuid"))?;
    let mut kept = rustix::thread::capabilities(None).map_err(step("capget"))?;
    kept.effective = kept.permitted;
    rustix::thread::set_capabilities(None, kept).map_err(step("capset"))
}

/// Clears the supplementary groups and returns whether that succeeded. It fails if the node is unprivileged: the zygote is then
/// root only in its own user namespace, which has a single user.
fn try_clear_groups() -> bool {
    rustix::thread::set_thread_groups(&[]).is_ok()
}

fn drop_capabilities() -> Result<(), Failed> {
    // Drop every capability. The kernel returns EINVAL for numbers above the last capability that it knows.
    for capability in (0..64).map(|bit| CapabilitySet::from_bits_retain(1 << bit)) {
        match rustix::thread::remove_capability_from_bounding_set(capability) {
            Ok(()) => {}
            Err(Errno::INVAL) => break,
            Err(error) => return Err(step("clearing the capability bounding set")(error)),
        }
    }
    let all = CapabilitiesSecureBits::NO_ROOT
        | CapabilitiesSecureBits::NO_ROOT_LOCKED
        | CapabilitiesSecureBits::NO_SETUID_FIXUP
        | CapabilitiesSecureBits::NO_SETUID_FIXUP_LOCKED
        | CapabilitiesSecureBits::KEEP_CAPS_LOCKED
        | CapabilitiesSecureBits::NO_CAP_AMBIENT_RAISE
        | CapabilitiesSecureBits::NO_CAP_AMBIENT_RAISE_LOCKED;
    rustix::thread::set_capabilities_secure_bits(all).map_err(step("securebits"))?;
    let none = CapabilitySets {
        effective: CapabilitySet::empty(),
        permitted: CapabilitySet::empty(),
        inheritable: CapabilitySet::empty(),
    };
    rustix::thread::set_capabilities(None, none).map_err(step("capset"))
}

fn set_limits() -> Result<(), Failed> {
    let limits = [
        (Resource::Core, 0),
        // Allow descriptors for two memfds per region, the image's layers, and the machine itself.
        (Resource::Nofile, DESCRIPTORS_MAX),
        // Allow threads for the vCPUs, the builder, KVM's recovery thread and a copier. The kernel counts them per user ID.
        (Resource::Nproc, u64::from(THREADS_MAX)),
        // Allow files up to the maximum RAM size, since each layer of a branch is a memfd as large as its region.
        (Resource::Fsize, MemorySize::MAX),
        (Resource::Memlock, 0),
        (Resource::Msgqueue, 0),
        (Resource::Nice, 0),
        (Resource::Rtprio, 0),
        (Resource::Locks, 0),
        (Resource::Sigpending, 64),
    ];
    for (resource, limit) in limits {
        let limit = Rlimit { current: Some(limit), maximum: Some(limit) };
        rustix::process::setrlimit(resource, limit).map_err(step("setrlimit"))?;
    }
    Ok(())
}

/// Prevents this process from creating another process or thread, until the node calls [`allow_fork`]. The threads that outlive
/// the builder cannot raise the limit themselves, since their seccomp filters forbid that.
pub(crate) fn forbid_fork() -> io::Result<()> {
    let limit = rustix::process::getrlimit(Resource::Nproc);
    Ok(rustix::process::setrlimit(Resource::Nproc, Rlimit { current: Some(0), ..limit })?)
}

/// Reverts a worker's [`forbid_fork`].
pub(crate) fn allow_fork(worker: rustix::process::Pid) -> io::Result<()> {
    let limit = Some(u64::from(THREADS_MAX));
    let raise = || rustix::process::prlimit(Some(worker), Resource::Nproc, Rlimit { current: limit, maximum: limit }).map(drop);
    match raise() {
        Err(Errno::PERM) => {}
        raised => return Ok(raised?),
    }

    // Root in a container usually lacks CAP_SYS_RESOURCE. The kernel then requires the worker's real IDs, so a thread takes them.
    let owner = std::fs::metadata(format!("/proc/{worker}"))?;
    let raise_as_owner = || {
        rustix::thread::set_thread_res_gid(Gid::from_raw(owner.gid()), None, None)?;
        rustix::thread::set_thread_res_uid(Uid::from_raw(owner.uid()), None, None)?;
        raise()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, raise_as_owner)?;
        Ok(thread.join().expect("system calls do not panic")?)
    })
}

/// Maximum number of threads and processes of a worker.
pub(crate) const THREADS_MAX: u32 = Class::VCPUS_MAX as u32 + 8;
/// Maximum number of open files of a worker.
pub(crate) const DESCRIPTORS_MAX: u64 = 2048;

/// Limits the worker's address space and the size of its page file to what its class needs.
pub(crate) fn limit_address_space(jail: &Jail, class: Class, backend: Backend) -> io::Result<()> {
    if !jail.has(Mechanism::Limits) {
        return Ok(());
    }
    // A worker that decodes shared code writes a file for it instead.
    let file_bytes = Some(class.memory().bytes().max(x86::SHARED_CODE_FILE_LEN as u64));
    rustix::process::setrlimit(Resource::Fsize, Rlimit { current: file_bytes, maximum: file_bytes })?;
    // Each software CPU maps its own and the shared code, decoded and translated, and its own translated code twice.
    let vcpu_bytes = if backend == Backend::Soft { 448 << 20 } else { 32 << 20 };
    let most = class.memory().bytes() + (224 << 20) + u64::from(class.vcpu_count()) * vcpu_bytes;
    Ok(rustix::process::setrlimit(Resource::As, Rlimit { current: Some(most), maximum: Some(most) })?)
}

/// Uses Landlock to deny access to files, TCP and abstract sockets, and to deny signals to other processes. A kernel with an
/// older Landlock version applies only the restrictions that it supports.
fn restrict_by_landlock() -> Result<(), Failed> {
    let abi = ABI::V6;
    let restricted = Ruleset::default()
        .set_compatibility(CompatLevel::BestEffort)
        .handle_access(AccessFs::from_all(abi))
        .and_then(|rules| rules.handle_access(AccessNet::from_all(abi)))
        .and_then(|rules| rules.scope(Scope::AbstractUnixSocket | Scope::Signal))
        .and_then(Ruleset::create)
        .and_then(|rules| rules.restrict_self());
    // On a kernel without Landlock this succeeds but restricts nothing. The node reports that once: see `has_landlock`.
    restricted.map(drop).map_err(|error| ("Landlock", io::Error::other(error)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jail::users::uid_of_worker;

    #[test]
    fn changing_user_keeps_capabilities_effective() {
        if !rustix::process::geteuid().is_root() {
            println!("skipped: only root can switch users");
            return;
        }
        // Use a separate thread, since the privilege changes affect only the thread that makes them.
        let changed = std::thread::spawn(|| {
            let before = rustix::thread::capabilities(None).unwrap().effective;
            change_user(uid_of_worker(0, 0)).unwrap();
            (before, rustix::thread::capabilities(None).unwrap().effective, rustix::process::geteuid().as_raw())
        });
        let (before, after, uid) = changed.join().unwrap();
        assert_eq!((after, uid), (before, uid_of_worker(0, 0)));
        assert!(after.contains(CapabilitySet::SYS_ADMIN), "{after:?}");
    }
}
