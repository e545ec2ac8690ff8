//! Process creation and control: `fork(2)` for a single-threaded process, with namespaces and a pidfd.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::time::Duration;

use rustix::thread::UnshareFlags;

/// A child process.
#[derive(Debug)]
pub(crate) struct Child {
    pub(crate) pid: i32,
    pub(crate) pidfd: OwnedFd,
}

/// The flag of `clone3` that creates the process in a cgroup (linux/sched.h).
const CLONE_INTO_CGROUP: u64 = 1 << 33;

/// Forks a child process into new `namespaces`, and into the cgroup v2 with the directory `cgroup`. The child runs the closure
/// `life`, which never returns.
///
/// The caller must be single-threaded, so that the child has a consistent copy of everything, including locks and the heap.
/// (The zygote never starts a thread; see `worker::zygote`.)
pub(crate) fn fork_into(
    namespaces: UnshareFlags,
    cgroup: Option<BorrowedFd<'_>>,
    life: impl FnOnce() -> !,
) -> io::Result<Child> {
    let mut pidfd: libc::c_int = -1;
    let (flags, signal) = (u64::from(namespaces.bits()) | libc::CLONE_PIDFD as u64, libc::SIGCHLD as u64);
    let pid = match cgroup {
        // SAFETY: without CLONE_VM the child gets its own copy of all memory; the kernel writes the descriptor to `pidfd`. The
        // copy is consistent, since the caller must be single-threaded.
        None => unsafe { libc::syscall(libc::SYS_clone, flags | signal, 0, &raw mut pidfd, 0, 0) },
        Some(cgroup) => {
            let arguments = libc::clone_args {
                flags: flags | CLONE_INTO_CGROUP,
                pidfd: &raw mut pidfd as u64,
                exit_signal: signal,
                cgroup: cgroup.as_raw_fd().cast_unsigned().into(),
                // SAFETY: the structure consists of integers, for which zero means that the feature is not used.
                ..unsafe { std::mem::zeroed() }
            };
            // SAFETY: as for `clone`; the kernel only reads `arguments`, whose size it is given.
            unsafe { libc::syscall(libc::SYS_clone3, &raw const arguments, size_of_val(&arguments)) }
        }
    };
    match pid {
        0 => {
            let life = std::panic::AssertUnwindSafe(life);
            let ended = std::panic::catch_unwind(life);
            // Exit after a panic: unwinding further would run the parent's code in the child process.
            let Err(_) = ended;
            exit(101)
        }
        -1 => Err(io::Error::last_os_error()),
        // SAFETY: the kernel has just returned this descriptor, and nothing else owns it.
        _ => Ok(Child { pid: i32::try_from(pid).expect("a pid"), pidfd: unsafe { OwnedFd::from_raw_fd(pidfd) } }),
    }
}

/// Returns a non-blocking signalfd that becomes readable when a child exits. The process must be single-threaded.
pub(crate) fn child_exit_signalfd() -> io::Result<OwnedFd> {
    let signals = vmm_sys_util::signal::create_sigset(&[libc::SIGCHLD])?;
    // The parent process may have left SIGCHLD ignored, in which case it is never sent.
    // SAFETY: the default action runs no code of ours.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_DFL) };
    // SAFETY: the kernel only reads the set.
    unsafe { libc::sigprocmask(libc::SIG_BLOCK, &raw const signals, std::ptr::null_mut()) };
    // SAFETY: the kernel only reads the signal set.
    let descriptor = unsafe { libc::signalfd(-1, &raw const signals, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK) };
    if descriptor < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just returned this descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

/// Moves this process into new namespaces.
pub(crate) fn unshare(namespaces: UnshareFlags) -> io::Result<()> {
    // SAFETY: only unsharing CLONE_FILES could break other threads' use of descriptors, and only namespaces are unshared here.
    Ok(unsafe { rustix::thread::unshare_unsafe(namespaces) }?)
}

/// Checks that [`close_all_but`] works, which needs Linux 5.9. Otherwise a worker would keep the zygote's descriptors.
pub(crate) fn check_close_range() -> io::Result<()> {
    // SAFETY: no descriptor has this number.
    let closed = unsafe { libc::syscall(libc::SYS_close_range, u32::MAX, u32::MAX, 0) };
    if closed == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Closes every file descriptor except `kept` and the standard streams. Their owners must never be dropped: the caller is a new
/// process that does not return to its parent's code.
pub(crate) fn close_all_but(kept: &[BorrowedFd<'_>]) {
    let mut kept: Vec<u32> = kept.iter().map(|fd| fd.as_raw_fd().cast_unsigned()).collect();
    kept.sort_unstable();
    let mut from = 3;
    for fd in kept.into_iter().chain([u32::MAX]) {
        if from < fd {
            // SAFETY: this process never uses or drops the closed descriptors again, as this function's documentation requires.
            unsafe { libc::syscall(libc::SYS_close_range, from, fd - 1, 0) };
        }
        from = from.max(fd.saturating_add(1));
    }
}

/// Closes standard output, so that the next file that this process receives gets its number. Call this at most once.
pub(crate) fn close_stdout() {
    // SAFETY: a worker's standard output is `/dev/null`, which no object owns and nothing writes to.
    unsafe { libc::close(libc::STDOUT_FILENO) };
}

/// Returns the CPU time that another process has used.
pub(crate) fn cpu_time(pid: i32) -> io::Result<Duration> {
    // The ID of the process's scheduler clock, which clock_getcpuclockid(3) would compute with a further system call.
    let (clock, mut time) = (!pid << 3 | 2, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: the kernel only writes to `time`.
    if unsafe { libc::clock_gettime(clock, &raw mut time) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(Duration::from_secs(time.tv_sec.unsigned_abs()) + Duration::from_nanos(time.tv_nsec.unsigned_abs()))
}

/// Exits immediately, without running destructors or exit handlers.
pub(crate) fn exit(code: i32) -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(code) }
}

/// Makes the kernel reap this process's children.
pub(crate) fn ignore_children() {
    // SAFETY: ignoring a signal runs no code.
    let before = unsafe { libc::signal(libc::SIGCHLD, libc::SIG_IGN) };
    assert_ne!(before, libc::SIG_ERR, "SIGCHLD can be ignored");
}

/// Sets whether the kernel may merge equal pages (KSM) of this process and of its later children.
pub(crate) fn set_page_merging(is_allowed: bool) -> io::Result<()> {
    let unused: libc::c_ulong = 0;
    // SAFETY: the call takes only integers, and changes the content of no page.
    let result = unsafe { libc::prctl(libc::PR_SET_MEMORY_MERGE, libc::c_ulong::from(is_allowed), unused, unused, unused) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes SIGSEGV and SIGBUS kill this process immediately. The standard library's stack overflow handler makes system calls
/// that a worker may not make.
pub(crate) fn reset_fault_handlers() {
    for signal in [libc::SIGSEGV, libc::SIGBUS] {
        // SAFETY: the default action runs no code of ours.
        let before = unsafe { libc::signal(signal, libc::SIG_DFL) };
        assert_ne!(before, libc::SIG_ERR, "the handler of a fault can be changed");
    }
}

/// Ways in which a test can make a worker crash.
#[cfg(feature = "testing")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Crash {
    /// A panic.
    Panic,
    /// An access to unmapped memory.
    Fault,
    /// A forbidden system call.
    ForbiddenCall,
    /// An exit with a nonzero status.
    Exit,
    /// The worker sends a well-formed message that the node did not request.
    Lie,
    /// The worker sends bytes that do not decode as a message.
    Garbage,
}

#[cfg(feature = "testing")]
impl Crash {
    pub(crate) fn happen(self) -> ! {
        match self {
            Self::Panic => panic!("panic requested by a test"),
            Self::Fault => {
                // SAFETY: address 8 is deliberately unmapped, so the process dies here.
                unsafe { std::ptr::without_provenance::<u8>(8).read_volatile() };
            }
            Self::ForbiddenCall => {
                // SAFETY: `getuid` accesses no memory and has no side effects.
                unsafe { libc::getuid() };
            }
            // The caller has already sent the invalid messages.
            Self::Exit | Self::Lie | Self::Garbage => {}
        }
        exit(3)
    }
}

/// Returns the free pages of the heap to the kernel. malloc itself returns only those at the end of an arena.
pub fn trim_heap() {
    // SAFETY: `malloc_trim` has no preconditions and does not affect live allocations.
    unsafe { libc::malloc_trim(0) };
}

/// Configures malloc to use a single `brk` heap that never shrinks, so that no worker thread needs `mmap` to allocate.
pub(crate) fn use_single_brk_heap() {
    let settings = [
        (libc::M_ARENA_MAX, 1),
        (libc::M_MMAP_THRESHOLD, i32::MAX),
        (libc::M_MMAP_MAX, 0),
        (libc::M_TRIM_THRESHOLD, i32::MAX),
        (libc::M_TOP_PAD, 1 << 20),
    ];
    for (parameter, value) in settings {
        // SAFETY: `mallopt` has no preconditions.
        unsafe { libc::mallopt(parameter, value) };
    }
}
