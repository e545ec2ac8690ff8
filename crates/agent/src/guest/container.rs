//! Sets up the mounts, devices, limits and sysctls that container images expect from a container runtime.

pub(super) mod cgroup;

use std::ffi::CString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;

use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, unmount};
use rustix::net::{AddressFamily, SocketType};
use rustix::process::{Resource, Rlimit, setrlimit};

use super::{etc, log};
use crate::build::{BUILD_MODE, CONTAINER_MODE};

/// Per-process limit on open files. The soft limit is lower than Docker's former 1,048,576, because some programs close every
/// possible file descriptor at startup.
const OPEN_FILES: Rlimit = Rlimit { current: Some(65_536), maximum: Some(1_048_576) };
const UNLIMITED: Rlimit = Rlimit { current: None, maximum: None };
const SYSCTLS: [(&str, &str); 4] = [
    // Write files back on `sync`, when many pages are dirty, or once a day. The disk does not outlive the machine's memory, and
    // frequent writeback would wake every idle child. With 0, the kernel's flusher would run at once after each fork's first write,
    // and in a cgroup it would write the file. Mounting a volume changes the interval.
    ("vm/dirty_writeback_centisecs", "8640000"),
    // Raise the system-wide limit on open files. In a guest with little RAM, the default is below the per-process limit.
    ("fs/file-max", "2097152"),
    ("net/ipv4/ip_unprivileged_port_start", "0"),
    ("net/ipv4/ping_group_range", "0 2147483647"),
];
/// Limits that the kernel derives from the size of RAM, or that distributions raise, with the values of an ordinary host. They
/// reserve no memory.
const KERNEL_LIMITS: [(&str, &str); 10] = [
    ("fs/epoll/max_user_watches", "4194304"),
    ("fs/fanotify/max_user_marks", "131072"),
    ("fs/inotify/max_user_watches", "524288"),
    ("kernel/pid_max", "4194304"),
    ("kernel/threads-max", "262144"),
    ("net/ipv4/tcp_max_orphans", "65536"),
    ("net/ipv4/tcp_max_syn_backlog", "4096"),
    ("net/ipv4/tcp_max_tw_buckets", "65536"),
    ("net/netfilter/nf_conntrack_max", "262144"),
    ("vm/max_map_count", "1048576"),
];
/// A user's limit on pending signals and on each kind of namespace, which the kernel sets to half of `threads-max` at boot.
const PER_USER_MAX: u64 = 131_072;
const NAMESPACES: [&str; 8] = ["cgroup", "ipc", "mnt", "net", "pid", "time", "user", "uts"];
const LINKS: [(&str, &str); 5] = [
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/etc/mtab", "/proc/mounts"),
];
/// Temporary mount point of the tmpfs that backs /run, /tmp and /dev/shm.
const STAGING: &str = "/dev/.farfork";
/// Bytes of RAM that the tmpfs for /run, /tmp and /dev/shm may not use, clamped to between 1/8 and 1/2 of the guest's RAM.
const RESERVED_BYTES: u64 = 32 << 20;

/// Sets up the new root. Features that a custom kernel lacks are reported on the console and skipped.
pub(super) fn prepare() -> io::Result<()> {
    // Make the console writable by all users, because non-root programs reopen it through /dev/stdout.
    fs::set_permissions("/dev/console", Permissions::from_mode(0o622))?;
    mount_new("proc", "/proc", "")?;
    mount_new("sysfs", "/sys", "")?;
    fs::create_dir_all("/dev/pts")?;
    mount_new("devpts", "/dev/pts", "ptmxmode=666,mode=620,gid=5")?;
    mount_scratch_directories()?;

    let optional = |what: &str, result: io::Result<()>| match result {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => log(&format!("cannot set up {what}: {error}")),
        _ => {}
    };
    optional("/etc", fs::create_dir_all("/etc"));
    optional("/dev/mqueue", fs::create_dir_all("/dev/mqueue").and_then(|()| mount_new("mqueue", "/dev/mqueue", "")));
    optional("cgroup2", cgroup::mount(std::env::var_os(CONTAINER_MODE).is_some()));
    for (link, target) in LINKS {
        optional(link, symlink(target, link));
    }
    for device in ["/dev/fuse", "/dev/net/tun"].into_iter().filter(|device| fs::metadata(device).is_ok()) {
        optional(device, fs::set_permissions(device, Permissions::from_mode(0o666)));
    }
    for (name, value) in SYSCTLS {
        optional(name, fs::write(format!("/proc/sys/{name}"), value));
    }
    optional("the kernel's limits", raise_kernel_limits());
    optional("the open file limit", setrlimit(Resource::Nofile, OPEN_FILES).map_err(Into::into));
    optional("the process limit", setrlimit(Resource::Nproc, UNLIMITED).map_err(Into::into));
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    optional("the loopback interface", crate::interface::set_up(&socket, "lo"));
    super::identity::prepare_interface(&socket);
    optional("the hostname", etc::set_hostname(etc::TEMPLATE_HOSTNAME));
    optional("the DNS server", etc::add_name_server());
    Ok(())
}

fn raise_kernel_limits() -> io::Result<()> {
    let set = |name: &str, value: &str| match fs::write(format!("/proc/sys/{name}"), value) {
        // A kernel without the feature has no limit on it.
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(context(name, error)),
        _ => Ok(()),
    };
    for (name, value) in KERNEL_LIMITS {
        set(name, value)?;
    }
    for kind in NAMESPACES {
        set(&format!("user/max_{kind}_namespaces"), &PER_USER_MAX.to_string())?;
    }

    Ok(setrlimit(Resource::Sigpending, Rlimit { current: Some(PER_USER_MAX), maximum: Some(PER_USER_MAX) })?)
}

/// Returns the size of the RAM that the kernel can allocate, which is `MemTotal`.
fn ram_bytes() -> u64 {
    let system = rustix::system::sysinfo();
    system.totalram * u64::from(system.mem_unit)
}

/// Mounts /run, /dev/shm and /tmp. They share one tmpfs: the OOM killer cannot free files, so together they must not fill RAM.
fn mount_scratch_directories() -> io::Result<()> {
    let ram = ram_bytes();
    let size = ram.saturating_sub(RESERVED_BYTES).clamp(ram / 2, ram - ram / 8);
    fs::create_dir(STAGING)?;
    mount_new("tmpfs", STAGING, &format!("size={size}"))?;
    for directory in ["/run", "/tmp", "/dev/shm"] {
        if !Path::new(directory).is_dir() {
            // The path is not a directory. Remove whatever is there, such as a dangling symlink, before creating the directory.
            if fs::symlink_metadata(directory).is_ok() {
                fs::remove_file(directory)?;
            }
            fs::create_dir(directory).map_err(|error| context(directory, error))?;
        }
    }
    let is_on_disk = [BUILD_MODE, CONTAINER_MODE].iter().any(|mode| std::env::var_os(mode).is_some());
    if !is_on_disk {
        mount_scratch("/run", None)?;
    }
    mount_scratch("/dev/shm", Some(0o1777))?;
    let disk = rustix::fs::statvfs("/tmp")?;
    if is_on_disk || disk.f_bavail * disk.f_frsize > ram {
        fs::set_permissions("/tmp", Permissions::from_mode(0o1777))?;
    } else {
        mount_scratch("/tmp", Some(0o1777))?;
    }
    unmount(STAGING, UnmountFlags::DETACH)?;
    fs::remove_dir(STAGING)
}

/// Mounts part of the shared tmpfs on `directory`. If the directory already has files, uses overlayfs so that they stay visible
/// without being copied.
fn mount_scratch(directory: &str, mode: Option<u32>) -> io::Result<()> {
    let metadata = fs::metadata(directory)?;
    let upper = format!("{STAGING}/{}", directory.replace('/', ""));
    fs::create_dir(&upper)?;
    if fs::read_dir(directory)?.next().is_none() {
        mount_bind(&upper, directory).map_err(|error| context(&format!("mounting {directory}"), error.into()))?;
    } else {
        fs::create_dir(format!("{upper}.work"))?;
        let layers = format!("lowerdir={directory},upperdir={upper},workdir={upper}.work,redirect_dir=on,metacopy=on");
        if let Err(error) = mount_new("overlay", directory, &layers) {
            log(&format!("cannot overlay {directory} with a tmpfs, so it stays on the disk: {error}"));
        }
    }
    chown(directory, Some(metadata.uid()), Some(metadata.gid()))?;
    fs::set_permissions(directory, Permissions::from_mode(mode.unwrap_or(metadata.mode() & 0o7777)))
}

/// Mounts a file system that has no device.
pub(super) fn mount_new(kind: &str, target: &str, options: &str) -> io::Result<()> {
    let options = CString::new(options)?;
    let mounted = mount(kind, target, kind, MountFlags::empty(), options.as_c_str());
    mounted.map_err(|error| context(&format!("mounting {target}"), error.into()))
}

pub(super) fn context(what: &str, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}
