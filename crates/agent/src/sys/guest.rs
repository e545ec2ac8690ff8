//! Requests to the kernel that only the first process of a guest makes.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::check;

/// `RNDADDENTROPY` and `RNDRESEEDCRNG` (linux/random.h).
const RNDADDENTROPY: libc::c_ulong = 0x4008_5203;
const RNDRESEEDCRNG: libc::c_ulong = 0x5207;

/// `EXT4_IOC_RESIZE_FS` (fs/ext4/ext4.h).
const EXT4_IOC_RESIZE_FS: libc::c_ulong = 0x4008_6610;

/// `struct rand_pool_info` with its bytes behind it.
#[repr(C)]
struct Pool {
    entropy_bits: libc::c_int,
    bytes: libc::c_int,
    data: [u8; 32],
}

/// Mixes a seed into the kernel's random numbers, credits it, and makes the generator start anew from there.
pub(crate) fn reseed(urandom: &impl AsFd, seed: &[u8; 32]) -> io::Result<()> {
    let pool = Pool { entropy_bits: 256, bytes: 32, data: *seed };
    // SAFETY: the request reads a `rand_pool_info` and as many bytes behind it as that says, 32, all of them in `pool`.
    check(unsafe { libc::ioctl(urandom.as_fd().as_raw_fd(), RNDADDENTROPY, &raw const pool) })?;
    // SAFETY: the request has no argument.
    check(unsafe { libc::ioctl(urandom.as_fd().as_raw_fd(), RNDRESEEDCRNG, 0) })
}

/// Grows the mounted ext4 file system that `root` is on.
pub(crate) fn resize_ext4(root: &impl AsFd, blocks: u64) -> io::Result<()> {
    // SAFETY: the request reads one 64-bit number, which `blocks` is.
    check(unsafe { libc::ioctl(root.as_fd().as_raw_fd(), EXT4_IOC_RESIZE_FS, &raw const blocks) })
}

/// Gives the program a session of its own, with its standard input as its terminal.
pub(crate) fn with_terminal(command: &mut Command) {
    let take_terminal = || {
        // SAFETY: both calls have no memory among their arguments; they are safe to make between fork and exec.
        check(unsafe { libc::setsid() })?;
        // SAFETY: as above.
        check(unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) })
    };
    // SAFETY: the closure makes system calls alone: it neither allocates nor takes a lock.
    unsafe { command.pre_exec(take_terminal) };
}

/// Has the program run as this user, with these groups. What is set up after this is done with that user's rights.
pub(crate) fn as_user(command: &mut Command, uid: u32, gid: u32, groups: Vec<u32>) {
    let change = move || {
        // SAFETY: the call reads as many numbers as `groups` has, which the closure owns.
        check(unsafe { libc::setgroups(groups.len(), groups.as_ptr()) })?;
        // SAFETY: both calls have no memory among their arguments.
        check(unsafe { libc::setgid(gid) })?;
        // SAFETY: as above.
        check(unsafe { libc::setuid(uid) })
    };
    // SAFETY: the closure makes system calls alone: it neither allocates nor takes a lock.
    unsafe { command.pre_exec(change) };
}

/// Has the program started in a copy of this process, by `execvp`.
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

/// To start a program in another directory, the standard library uses this function if it is there, and copies this process
/// if not. A static program has the function only if something refers to it.
#[used]
static CHANGES_DIRECTORY: unsafe extern "C" fn(*mut libc::posix_spawn_file_actions_t, *const libc::c_char) -> libc::c_int =
    posix_spawn_file_actions_addchdir_np;
