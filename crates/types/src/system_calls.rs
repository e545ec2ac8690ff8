//! The system calls that every jailed thread may make: those of workers, the router and the helper that unpacks images.
//!
//! Each version of the standard library and the C library uses a different subset of these calls, so all are allowed. A call
//! belongs here only if, with any arguments, it affects nothing but the calling process, creates no thread, file descriptor or
//! mapping, and changes no guest memory that the process could not write anyway.

pub use syscalls::x86_64::Sysno;

/// The harmless system calls, each with its purpose.
pub const HARMLESS: &[(Sysno, &str)] = &[
    (Sysno::futex, "locks, and waiting for other threads"),
    (Sysno::sched_yield, "contended locks, and polling"),
    (Sysno::nanosleep, "sleeps"),
    (Sysno::clock_nanosleep, "sleeps"),
    (Sysno::restart_syscall, "resumes a wait that a signal interrupted"),
    (Sysno::clock_gettime, "reads the clock if the vDSO cannot"),
    (Sysno::clock_getres, "reads the clock's resolution if the vDSO cannot"),
    (Sysno::gettimeofday, "reads the clock if the vDSO cannot"),
    (Sysno::getpid, "identifies the process, such as before a signal to one of its threads"),
    (Sysno::gettid, "identifies the thread, such as in a lock or a panic message"),
    (Sysno::getrandom, "seeds hash tables and IDs, and feeds the guest's virtio-rng device"),
    (Sysno::brk, "grows and shrinks the heap"),
    (Sysno::rt_sigprocmask, "blocks signals in critical sections"),
    (Sysno::rt_sigreturn, "returns from a signal handler"),
    (Sysno::sigaltstack, "sets up and removes a thread's signal stack"),
    (Sysno::exit_group, "exits the process"),
];
