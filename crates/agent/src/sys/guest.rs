//! System calls that only the guest's agent makes.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, IntoRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicI32, Ordering};

use super::check;

/// Ioctl numbers for adding entropy and for reseeding the kernel's random generator, from linux/random.h.
const RNDADDENTROPY: libc::c_ulong = 0x4008_5203;
const RNDRESEEDCRNG: libc::c_ulong = 0x5207;

/// Ioctl number for resizing a mounted ext4 file system, from fs/ext4/ext4.h.
const EXT4_IOC_RESIZE_FS: libc::c_ulong = 0x4008_6610;

/// Ioctl numbers for changing partitions and for freezing and thawing a file system, from linux/fs.h.
const BLKPG: libc::c_ulong = 0x1269;
const FIFREEZE: libc::c_ulong = 0xC004_5877;
const FITHAW: libc::c_ulong = 0xC004_5878;
const BLKPG_ADD_PARTITION: libc::c_int = 1;
const BLKPG_DEL_PARTITION: libc::c_int = 2;

/// `struct blkpg_ioctl_arg`.
#[repr(C)]
struct PartitionRequest {
    operation: libc::c_int,
    flags: libc::c_int,
    len: libc::c_int,
    partition: *const Partition,
}

/// `struct blkpg_partition`.
#[repr(C)]
struct Partition {
    start: u64,
    len: u64,
    number: libc::c_int,
    names: [u8; 128],
}

/// `struct rand_pool_info`, followed by its buffer.
#[repr(C)]
struct Pool {
    entropy_bits: libc::c_int,
    bytes: libc::c_int,
    data: [u8; 32],
}

/// Mixes a seed into the kernel's entropy pool, credits it, and forces the generator to reseed.
pub(crate) fn reseed(urandom: &impl AsFd, seed: &[u8; 32]) -> io::Result<()> {
    let pool = Pool { entropy_bits: 256, bytes: 32, data: *seed };
    // SAFETY: the ioctl reads a `rand_pool_info` and the 32 trailing bytes that it announces, all of which are in `pool`.
    check(unsafe { libc::ioctl(urandom.as_fd().as_raw_fd(), RNDADDENTROPY, &raw const pool) })?;
    // SAFETY: the ioctl takes no argument.
    check(unsafe { libc::ioctl(urandom.as_fd().as_raw_fd(), RNDRESEEDCRNG, 0) })
}

/// Grows the mounted ext4 file system that `root` is on.
pub(crate) fn resize_ext4(root: &impl AsFd, blocks: u64) -> io::Result<()> {
    // SAFETY: the ioctl reads one `u64`, which `blocks` provides.
    check(unsafe { libc::ioctl(root.as_fd().as_raw_fd(), EXT4_IOC_RESIZE_FS, &raw const blocks) })
}

/// Adds a partition to the kernel's view of a disk. `start` and `len` are in bytes.
pub(crate) fn add_partition(disk: &impl AsFd, number: libc::c_int, start: u64, len: u64) -> io::Result<()> {
    change_partition(disk, BLKPG_ADD_PARTITION, Partition { start, len, number, names: [0; 128] })
}

/// Removes a partition with its cache, if the disk has it. Fails with `EBUSY` while it is open or mounted anywhere.
pub(crate) fn remove_partition(disk: &impl AsFd, number: libc::c_int) -> io::Result<()> {
    let removed = change_partition(disk, BLKPG_DEL_PARTITION, Partition { start: 0, len: 0, number, names: [0; 128] });
    removed.or_else(|error| if error.raw_os_error() == Some(libc::ENXIO) { Ok(()) } else { Err(error) })
}

fn change_partition(disk: &impl AsFd, operation: libc::c_int, partition: Partition) -> io::Result<()> {
    let len = libc::c_int::try_from(size_of::<Partition>()).map_err(io::Error::other)?;
    let request = PartitionRequest { operation, flags: 0, len, partition: &raw const partition };
    // SAFETY: the ioctl reads `request` and the `partition` that it points at, both of which outlive the call.
    check(unsafe { libc::ioctl(disk.as_fd().as_raw_fd(), BLKPG, &raw const request) })
}

/// Syncs the file system that `root` is on, marks it as clean, and blocks all further writes to it. Returns `false` if it was
/// frozen already.
pub(crate) fn freeze(root: &impl AsFd) -> io::Result<bool> {
    // SAFETY: the ioctl ignores its argument.
    match check(unsafe { libc::ioctl(root.as_fd().as_raw_fd(), FIFREEZE, 0) }) {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(false),
        frozen => frozen.map(|()| true),
    }
}

/// Undoes [`freeze`].
pub(crate) fn thaw(root: &impl AsFd) -> io::Result<()> {
    // SAFETY: the ioctl ignores its argument.
    check(unsafe { libc::ioctl(root.as_fd().as_raw_fd(), FITHAW, 0) })
}

/// Returns whether any process has this file, which is open for reading, open for writing. Close the file at once: it may hold
/// a lease, for which writers wait.
pub(crate) fn has_writer(file: &impl AsFd) -> bool {
    // SAFETY: this `fcntl` takes only integers.
    let leased = check(unsafe { libc::fcntl(file.as_fd().as_raw_fd(), libc::F_SETLEASE, libc::F_RDLCK) });
    leased.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Creates a non-blocking fanotify group whose events carry a directory's handle and a name.
pub(crate) fn fanotify_group() -> io::Result<OwnedFd> {
    // Without `FAN_REPORT_FID`, a change in a file's number of links has no event.
    let flags = libc::FAN_REPORT_DFID_NAME | libc::FAN_REPORT_FID | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK;
    // SAFETY: the call takes only integers.
    let fd = unsafe { libc::fanotify_init(flags, 0) };
    // SAFETY: the call has returned a new descriptor.
    check(fd).map(|()| unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Adds a mark to a fanotify group.
pub(crate) fn fanotify_mark(group: &impl AsFd, flags: libc::c_uint, events: u64, path: &str) -> io::Result<()> {
    let (group, path) = (group.as_fd().as_raw_fd(), CString::new(path)?);
    // SAFETY: `path` is NUL-terminated and outlives the call.
    check(unsafe { libc::fanotify_mark(group, libc::FAN_MARK_ADD | flags, events, libc::AT_FDCWD, path.as_ptr()) })
}

/// Opens the file that a `struct file_handle` names on the file system of `mount`, with `O_PATH`.
pub(crate) fn open_by_handle(mount: &impl AsFd, handle: &[u8]) -> io::Result<OwnedFd> {
    // The header, and the longest handle that the kernel accepts.
    let mut padded = [0_u8; 8 + 128];
    padded.get_mut(..handle.len()).ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(handle);
    let (mount, flags) = (mount.as_fd().as_raw_fd(), libc::O_PATH | libc::O_CLOEXEC);
    // SAFETY: the kernel reads at most the length of `padded`, and needs no alignment.
    let fd = unsafe { libc::syscall(libc::SYS_open_by_handle_at, mount, padded.as_ptr(), flags) };
    let fd = libc::c_int::try_from(fd).map_err(io::Error::other)?;
    // SAFETY: the call has returned a new descriptor.
    check(fd).map(|()| unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Makes the program a session leader, with its standard input as its controlling terminal.
pub(crate) fn with_terminal(command: &mut Command) {
    let take_terminal = || {
        // SAFETY: `setsid` takes no pointer and is safe to call between fork and exec.
        check(unsafe { libc::setsid() })?;
        // SAFETY: the `TIOCSCTTY` ioctl takes an integer, not a pointer, and is safe to call between fork and exec.
        check(unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) })
    };
    // SAFETY: the closure only makes system calls; it neither allocates nor takes a lock.
    unsafe { command.pre_exec(take_terminal) };
}

/// Makes the program run as this user with these groups. Setup that is added to `command` later runs with that user's rights.
pub(crate) fn as_user(command: &mut Command, uid: u32, gid: u32, groups: Vec<u32>) {
    let change = move || {
        // SAFETY: the call reads `groups.len()` IDs from `groups`, which the closure owns.
        check(unsafe { libc::setgroups(groups.len(), groups.as_ptr()) })?;
        // SAFETY: `setgid` takes only an integer, so it accesses no memory of this process.
        check(unsafe { libc::setgid(gid) })?;
        // SAFETY: `setuid` takes only an integer, so it accesses no memory of this process.
        check(unsafe { libc::setuid(uid) })
    };
    // SAFETY: the closure only makes system calls; it neither allocates nor takes a lock.
    unsafe { command.pre_exec(change) };
}

/// Makes the program join the cgroup of this `cgroup.procs`, before it can start other processes.
pub(crate) fn in_cgroup(command: &mut Command, procs: std::fs::File) {
    let join = move || rustix::io::write(&procs, b"0").map(drop).map_err(io::Error::from);
    // SAFETY: the closure only makes a system call; it neither allocates nor takes a lock.
    unsafe { command.pre_exec(join) };
}

/// Forces the program to be started with fork and `execvp` instead of `posix_spawn`.
pub(crate) fn by_execvp(command: &mut Command) {
    // SAFETY: the closure does nothing.
    unsafe { command.pre_exec(|| Ok(())) };
}

unsafe extern "C" {
    fn posix_spawn_file_actions_addchdir_np(
        actions: *mut libc::posix_spawn_file_actions_t,
        path: *const libc::c_char,
    ) -> libc::c_int;
}

/// Keeps the linker from dropping `posix_spawn_file_actions_addchdir_np` from the static binary. Without that function, the
/// standard library uses fork instead of `posix_spawn` for programs that have a working directory.
#[used]
static CHANGES_DIRECTORY: unsafe extern "C" fn(*mut libc::posix_spawn_file_actions_t, *const libc::c_char) -> libc::c_int =
    posix_spawn_file_actions_addchdir_np;

/// Returns whether a process exists and is in a process group. Kernel threads are in none, which rustix cannot report.
pub(crate) fn has_process_group(pid: i32) -> bool {
    // SAFETY: `getpgid` takes no pointer.
    unsafe { libc::getpgid(pid) > 0 }
}

/// The pipe to which [`on_signal`] writes.
static SIGNAL_PIPE: AtomicI32 = AtomicI32::new(-1);

extern "C" fn on_signal(signal: libc::c_int) {
    let number = signal.to_le_bytes();

    // SAFETY: `write` is async-signal-safe, and reads the first byte of `number`. `notify_on_signals` never closes the pipe.
    unsafe { libc::write(SIGNAL_PIPE.load(Ordering::Relaxed), number.as_ptr().cast(), 1) };
}

/// Writes the number of each of these signals to `pipe` when it arrives. Programs would inherit a signal mask, but not a handler.
pub(crate) fn notify_on_signals(signals: &[libc::c_int], pipe: OwnedFd) -> io::Result<()> {
    SIGNAL_PIPE.store(pipe.into_raw_fd(), Ordering::Relaxed);
    let handler = on_signal as *const () as libc::sighandler_t;
    for signal in signals {
        // SAFETY: `on_signal` has the signature of a handler, and is async-signal-safe.
        if unsafe { libc::signal(*signal, handler) } == libc::SIG_ERR {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}
