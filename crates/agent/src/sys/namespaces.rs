//! System calls for the namespaces and signals of a container's programs.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::ptr::null;

use super::check;

/// Makes this thread's next child PID 1 of a new namespace.
pub(crate) fn unshare_pids() -> io::Result<()> {
    // SAFETY: the call takes only an integer, and changes nothing that this process has already.
    check(unsafe { libc::unshare(libc::CLONE_NEWPID) })
}

/// Gives the program a copy of the mounts. With `has_own_pids`, its /proc shows its own PID namespace.
pub(crate) fn in_new_mount_namespace(command: &mut Command, has_own_pids: bool, is_read_only: bool) {
    let enter = move || {
        // SAFETY: the call takes only an integer.
        check(unsafe { libc::unshare(libc::CLONE_NEWNS) })?;
        // A program may have made the agent's mounts shared, and the new /proc must not reach them.
        // SAFETY: the target is a NUL-terminated constant, and the other pointers may be null for this operation.
        check(unsafe { libc::mount(null(), c"/".as_ptr(), null(), libc::MS_REC | libc::MS_PRIVATE, null()) })?;

        if has_own_pids {
            // SAFETY: the strings are NUL-terminated constants, and the options may be null.
            check(unsafe { libc::mount(c"proc".as_ptr(), c"/proc".as_ptr(), c"proc".as_ptr(), 0, null()) })?;
        }
        if is_read_only {
            let flags = libc::MS_REMOUNT | libc::MS_BIND | libc::MS_RDONLY;
            // SAFETY: the target is a NUL-terminated constant, and the other pointers may be null for this operation.
            check(unsafe { libc::mount(null(), c"/".as_ptr(), null(), flags, null()) })?;
        }
        Ok(())
    };
    // SAFETY: the closure only makes system calls; it neither allocates nor takes a lock.
    unsafe { command.pre_exec(enter) };
}

/// Makes the program join the mount namespace of the process with this pidfd, and start in a directory there.
pub(crate) fn in_mount_namespace(command: &mut Command, process: OwnedFd, directory: CString) {
    let enter = move || {
        // SAFETY: the call takes only integers, and the closure owns the descriptor.
        check(unsafe { libc::setns(process.as_raw_fd(), libc::CLONE_NEWNS) })?;
        // SAFETY: `directory` is NUL-terminated, and the closure owns it.
        check(unsafe { libc::chdir(directory.as_ptr()) })
    };
    // SAFETY: the closure only makes system calls; it neither allocates nor takes a lock.
    unsafe { command.pre_exec(enter) };
}

/// Sends any signal to a process, including the real-time signals, for which rustix has no safe constructor.
pub(crate) fn kill(pid: i32, signal: i32) -> io::Result<()> {
    // SAFETY: the call takes only integers.
    check(unsafe { libc::kill(pid, signal) })
}
