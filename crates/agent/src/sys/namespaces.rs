//! System calls for the namespaces, limits and signals of a container's programs.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::ptr::null;

use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, mount_bind_recursive, mount_remount, unmount};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set, set_no_new_privs};

use super::check;
use crate::protocol::workload::Confinement;

/// Constants of bpf(2), from linux/bpf.h.
const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_PROG_ATTACH: libc::c_int = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;
/// A device filter that allows character devices, and the creation of block devices, but not their use.
const DEVICE_FILTER: [[u8; 8]; 6] = [
    [0x61, 0x12, 0, 0, 0, 0, 0, 0], // r2 = context.access_type
    [0xB7, 0x00, 0, 0, 1, 0, 0, 0], // r0 = 1
    [0x45, 0x02, 2, 0, 2, 0, 0, 0], // if r2 & DEV_CHAR, skip 2
    [0x15, 0x02, 1, 0, 1, 0, 1, 0], // if r2 == ACC_MKNOD << 16 | DEV_BLOCK, skip 1
    [0xB7, 0x00, 0, 0, 0, 0, 0, 0], // r0 = 0
    [0x95, 0x00, 0, 0, 0, 0, 0, 0], // return r0
];

/// The ways in which a container's mounts differ from the agent's.
pub(crate) struct MountPlan {
    /// Whether /proc shows the container's own PID namespace.
    pub(crate) has_own_pids: bool,
    /// Whether /sys/fs/cgroup shows the container's own cgroup.
    pub(crate) has_own_cgroup: bool,
    /// The options of its own /dev/shm, if it has one.
    pub(crate) shm_options: Option<CString>,
    pub(crate) read_only_paths: Vec<CString>,
    pub(crate) masked_paths: Vec<CString>,
    pub(crate) is_read_only: bool,
}

/// The beginning of `union bpf_attr` for [`BPF_PROG_LOAD`].
#[repr(C)]
struct LoadRequest {
    kind: u32,
    count: u32,
    instructions: *const [u8; 8],
    license: *const libc::c_char,
}

/// Makes this thread's next child PID 1 of a new namespace.
pub(crate) fn unshare_pids() -> io::Result<()> {
    // SAFETY: the call takes only an integer, and changes nothing that this process has already.
    check(unsafe { libc::unshare(libc::CLONE_NEWPID) })
}

/// Gives this thread a cgroup namespace whose root is the cgroup that it is in.
pub(crate) fn unshare_cgroups() -> io::Result<()> {
    // SAFETY: the call takes only an integer, and changes neither memory nor file descriptors.
    check(unsafe { libc::unshare(libc::CLONE_NEWCGROUP) })
}

/// Gives the program a copy of the mounts, and a cgroup namespace whose root is the cgroup that it is in.
pub(crate) fn in_new_namespaces(command: &mut Command, plan: MountPlan) {
    let enter = move || {
        // SAFETY: the call takes only an integer.
        check(unsafe { libc::unshare(libc::CLONE_NEWNS | libc::CLONE_NEWCGROUP) })?;
        // A program may have made the agent's mounts shared, and the new ones must not reach them.
        // SAFETY: the target is a NUL-terminated constant, and the other pointers may be null for this operation.
        check(unsafe { libc::mount(null(), c"/".as_ptr(), null(), libc::MS_REC | libc::MS_PRIVATE, null()) })?;
        change_mounts(&plan).map_err(io::Error::from)
    };
    // SAFETY: the closure only makes system calls; it neither allocates nor takes a lock. rustix does not copy a `CStr`.
    unsafe { command.pre_exec(enter) };
}

/// Makes the program join the mount and cgroup namespaces of the process with this pidfd, and start in a directory there.
pub(crate) fn in_namespaces(command: &mut Command, process: OwnedFd, directory: CString) {
    let enter = move || {
        // SAFETY: the call takes only integers, and the closure owns the descriptor.
        check(unsafe { libc::setns(process.as_raw_fd(), libc::CLONE_NEWNS | libc::CLONE_NEWCGROUP) })?;
        // SAFETY: `directory` is NUL-terminated, and the closure owns it.
        check(unsafe { libc::chdir(directory.as_ptr()) })
    };
    // SAFETY: the closure only makes system calls; it neither allocates nor takes a lock.
    unsafe { command.pre_exec(enter) };
}

/// Sets the program's resource limits and its `no_new_privs` flag, and removes capabilities from its bounding set. That takes
/// effect at its `exec`, so setup that is added to `command` later still has all capabilities.
pub(crate) fn confine(command: &mut Command, confinement: &Confinement, dropped_capabilities: u64) {
    let limits = confinement.resource_limits.clone();
    let has_no_new_privileges = confinement.has_no_new_privileges;
    let apply = move || -> io::Result<()> {
        for limit in &limits {
            let values = libc::rlimit { rlim_cur: limit.soft, rlim_max: limit.hard };
            // SAFETY: the call reads `values`, which outlives it.
            check(unsafe { libc::setrlimit(limit.resource.into(), &raw const values) })?;
        }

        for bit in (0..u64::BITS).map(|number| 1_u64 << number).filter(|bit| dropped_capabilities & bit != 0) {
            match remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(bit)) {
                Ok(()) => {}
                // The kernel has no further capabilities.
                Err(Errno::INVAL) => break,
                Err(error) => return Err(error.into()),
            }
        }

        if has_no_new_privileges {
            set_no_new_privs(true)?;
        }
        Ok(())
    };
    // SAFETY: the closure only makes system calls; it neither allocates nor takes a lock.
    unsafe { command.pre_exec(apply) };
}

/// Makes the processes of a cgroup fail to open block devices, for as long as the cgroup exists.
pub(crate) fn deny_block_devices(cgroup: &impl AsFd) -> io::Result<()> {
    let filter = DEVICE_FILTER;
    let count = u32::try_from(filter.len()).map_err(io::Error::other)?;
    let load = LoadRequest { kind: BPF_PROG_TYPE_CGROUP_DEVICE, count, instructions: filter.as_ptr(), license: c"".as_ptr() };
    // SAFETY: the call reads `load`, the `count` instructions of `filter` and a NUL-terminated constant, which all outlive it.
    let fd = unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, &raw const load, size_of::<LoadRequest>()) };
    let fd = libc::c_int::try_from(fd).map_err(io::Error::other)?;
    check(fd)?;
    // SAFETY: the call has returned a new descriptor.
    let program = unsafe { OwnedFd::from_raw_fd(fd) };

    let attach = [cgroup.as_fd().as_raw_fd().cast_unsigned(), program.as_raw_fd().cast_unsigned(), BPF_CGROUP_DEVICE];
    // SAFETY: the call reads the three integers of `attach`, which outlives it.
    let attached = unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_ATTACH, attach.as_ptr(), size_of_val(&attach)) };
    check(libc::c_int::try_from(attached).map_err(io::Error::other)?)
}

/// Sends any signal to a process, including the real-time signals, for which rustix has no safe constructor.
pub(crate) fn kill(pid: i32, signal: i32) -> io::Result<()> {
    // SAFETY: the call takes only integers.
    check(unsafe { libc::kill(pid, signal) })
}

/// Runs between fork and exec, in the new mount namespace.
fn change_mounts(plan: &MountPlan) -> rustix::io::Result<()> {
    if plan.has_own_pids {
        mount(c"proc", c"/proc", c"proc", MountFlags::empty(), c"")?;
    }
    if plan.has_own_cgroup {
        unmount(c"/sys/fs/cgroup", UnmountFlags::DETACH)?;
        mount(c"cgroup2", c"/sys/fs/cgroup", c"cgroup2", MountFlags::empty(), c"")?;
    }
    if let Some(options) = &plan.shm_options {
        mount(c"shm", c"/dev/shm", c"tmpfs", MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC, options.as_c_str())?;
    }

    for path in plan.read_only_paths.iter().map(CString::as_c_str) {
        match mount_bind_recursive(path, path) {
            Ok(()) => make_read_only(path)?,
            Err(Errno::NOENT) => {}
            Err(error) => return Err(error),
        }
    }
    for path in plan.masked_paths.iter().map(CString::as_c_str) {
        match mount_bind(c"/dev/null", path) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::NOTDIR) => mount(c"tmpfs", path, c"tmpfs", MountFlags::RDONLY, c"")?,
            Err(error) => return Err(error),
        }
    }

    if plan.is_read_only { make_read_only(c"/") } else { Ok(()) }
}

fn make_read_only(mount_point: &CStr) -> rustix::io::Result<()> {
    mount_remount(mount_point, MountFlags::BIND | MountFlags::RDONLY, c"")
}
