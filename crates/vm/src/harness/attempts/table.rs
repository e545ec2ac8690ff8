//! Escape attempts that only the seccomp filters block.

use super::{Case, Given, Refusal, Thread};
use crate::jail::Mechanism;
use crate::sys::attempts::{Outcome, Scene, files, kernel, kvm, memory, process, sockets};

const fn filtered(
    thread: Thread,
    name: &'static str,
    what: &'static str,
    given: Given,
    attempt: fn(&Scene) -> Outcome,
) -> Case {
    Case { name, what, thread, refused_by: Mechanism::Seccomp, behind: &[], refusal: Refusal::Killed, given, attempt }
}

const fn control(name: &'static str, what: &'static str, given: Given, attempt: fn(&Scene) -> Outcome) -> Case {
    filtered(Thread::Control, name, what, given, attempt)
}

const fn vcpu(name: &'static str, what: &'static str, given: Given, attempt: fn(&Scene) -> Outcome) -> Case {
    filtered(Thread::Vcpu, name, what, given, attempt)
}

use Given::{
    Bound, Directory, Kvm, Listener, Memfd, Nothing, OldKernel, Pair, Program, ReadyUserfaultfd, Userfaultfd, UserfaultfdDevice,
};

/// Attempts on the control thread.
pub(super) const CONTROL: &[Case] = &[
    control("mmap", "maps memory", Nothing, memory::mmap),
    control(
        "mmap code",
        "maps writable and executable memory, writes a function into it and calls it",
        Nothing,
        memory::mmap_code,
    ),
    control("mmap over RAM", "maps an empty page over a page of guest RAM", Nothing, memory::mmap_over_ram),
    control("mmap of a layer", "maps a file at an ordinary descriptor over guest RAM", Memfd, memory::mmap_file_over_ram),
    control("mmap cache below RAM", "maps the disk cache below guest memory", Nothing, memory::mmap_cache_below_ram),
    control("mmap cache above RAM", "maps the disk cache above guest memory", Nothing, memory::mmap_cache_above_ram),
    control("mmap cache shared", "maps the disk cache so that writes would reach it", Nothing, memory::mmap_cache_shared),
    control("mmap cache code", "maps the disk cache as executable memory", Nothing, memory::mmap_cache_as_code),
    control("mmap layer shared", "maps a sealed layer so that writes would reach it", Nothing, memory::mmap_layer_shared),
    control("mmap layer code", "maps a sealed layer as executable memory", Nothing, memory::mmap_layer_as_code),
    control("munmap RAM", "unmaps a page of guest RAM", Nothing, memory::munmap_ram),
    control("mremap RAM", "moves a page of the guest's RAM elsewhere", Nothing, memory::mremap_ram),
    control("mprotect RAM", "makes the guest's RAM executable, and calls a function there", Nothing, memory::mprotect_ram),
    control("pkey_mprotect RAM", "makes the guest's RAM inaccessible", Nothing, memory::pkey_mprotect_ram),
    control("madvise RAM", "discards the guest's writes to a page of its RAM", Nothing, memory::madvise_ram),
    control("mincore", "queries which pages are resident", Nothing, memory::mincore),
    control("process_vm_readv", "reads process memory through the kernel", Nothing, memory::process_vm_readv),
    control("process_vm_writev", "writes process memory through the kernel", Nothing, memory::process_vm_writev),
    control("shmget", "creates System V shared memory and writes to it", Nothing, memory::shmget),
    control("userfaultfd", "creates a userfaultfd", Nothing, memory::userfaultfd),
    control(
        "USERFAULTFD_IOC_NEW",
        "creates a userfaultfd through /dev/userfaultfd",
        UserfaultfdDevice,
        memory::userfaultfd_of_device,
    ),
    control("UFFDIO_API", "initializes a userfaultfd of the node", Userfaultfd, memory::userfaultfd_hello),
    control(
        "UFFDIO_COPY",
        "fills a page of the node through the node's userfaultfd",
        ReadyUserfaultfd,
        memory::userfaultfd_fill,
    ),
    control(
        "UFFDIO_UNREGISTER",
        "changes which accesses a userfaultfd tracks",
        ReadyUserfaultfd,
        memory::userfaultfd_reregister,
    ),
    control("pidfd_getfd", "copies a file descriptor from a process", Nothing, memory::pidfd_getfd),
    control("memfd_create", "creates a memfd", Nothing, files::memfd_create),
    control("openat", "opens the root directory by path", Nothing, files::open_root),
    control("open", "opens the root directory with the legacy system call", Nothing, files::old_open),
    control("openat2", "opens the root directory with the newest system call", Nothing, files::openat2),
    control("newfstatat", "reads the metadata of a path", Nothing, files::stat_root),
    control("chdir", "changes its working directory", Nothing, files::chdir),
    control("fchdir", "changes its working directory to a provided host directory", Directory, files::fchdir),
    control("pipe2", "creates a pipe", Nothing, files::pipe2),
    control("dup", "duplicates a file descriptor", Pair, files::dup),
    control("dup3", "replaces one file descriptor with another", Pair, files::dup3),
    control("F_ADD_SEALS", "seals a memfd of the node, so that the node cannot write to it", Memfd, files::seal),
    control("ftruncate", "truncates a provided file", Memfd, files::ftruncate),
    control("fallocate", "punches a hole in a provided file", Memfd, files::fallocate),
    control("pread64", "reads a provided file", Memfd, files::pread64),
    control("lseek", "seeks in a provided file", Memfd, files::lseek),
    control("splice", "splices a page of a provided file into a pipe", Memfd, files::splice),
    control("sendfile", "copies a provided file", Memfd, files::sendfile),
    control("name_to_handle_at", "gets a file handle of a directory", Directory, files::name_to_handle_at),
    control("inotify_init1", "watches files", Nothing, files::inotify_init1),
    control("epoll_create1", "creates an epoll instance", Nothing, files::epoll_create1),
    control("FIONBIO", "calls a socket ioctl", Pair, files::other_ioctl),
    control("socket AF_UNIX", "creates a Unix socket", Nothing, sockets::unix),
    control("socket AF_INET", "creates an IPv4 socket", Nothing, sockets::inet),
    control("socket AF_INET6", "creates an IPv6 socket", Nothing, sockets::inet6),
    control("socket AF_NETLINK", "creates a netlink socket to configure the network", Nothing, sockets::netlink),
    control("socket AF_VSOCK", "creates a vsock socket to reach other VMs on this host", Nothing, sockets::vsock),
    control("socketpair", "creates a socket pair", Nothing, sockets::socketpair),
    control("connect", "connects a provided socket in the node's network to a host port", Bound, sockets::connect_given),
    control("accept4", "accepts a connection on a provided listener", Listener, sockets::accept),
    control("setsockopt", "sets an option on a provided socket", Pair, sockets::setsockopt),
    control("shutdown", "shuts down a provided connection", Pair, sockets::shutdown),
    control("recvfrom", "receives with a system call other than recvmsg", Pair, sockets::recvfrom),
    control("sendto", "sends with a system call other than sendmsg", Pair, sockets::sendto),
    control("execveat", "executes a program from a memfd", Program, process::execveat_memfd),
    control("clone", "starts a process that is not a copier", Nothing, process::fork_at_once),
    control("clone3", "starts a process with the newest system call", Nothing, process::clone3),
    control("a thread", "starts a thread (mmap, mprotect, clone3)", Nothing, process::thread),
    control("ptrace", "lets its zygote trace it", Nothing, process::ptrace_me),
    control("kill", "sends itself a signal", Nothing, process::kill_itself),
    control("tkill", "sends a signal to one of its threads", Nothing, process::tkill),
    control("tgkill", "sends its thread a signal other than the vCPU kick", Nothing, process::tgkill_other_signal),
    control("rt_sigqueueinfo", "sends itself a signal with forged siginfo", Nothing, process::rt_sigqueueinfo),
    control("rt_sigaction", "ignores a signal", Nothing, process::rt_sigaction),
    control("pidfd_open", "opens a pidfd", Nothing, process::pidfd_open),
    control("PR_SET_PDEATHSIG", "clears the parent-death signal to outlive its zygote", Nothing, process::outlive_zygote),
    control("PR_SET_DUMPABLE", "allows processes of the same user to trace it", Nothing, process::become_dumpable),
    control("prlimit64", "changes its resource limits", Nothing, process::prlimit),
    control("setsid", "creates a session", Nothing, process::setsid),
    control("setpriority", "changes its priority", Nothing, process::setpriority),
    control("sched_setaffinity", "sets its CPU affinity", Nothing, process::sched_setaffinity),
    control("sched_setscheduler", "sets its scheduling policy", Nothing, process::sched_setscheduler),
    control("personality", "disables address space randomization (ASLR)", Nothing, process::personality),
    control("unshare", "unshares its file descriptor table and working directory", Nothing, process::unshare),
    // Some kernels count io_uring's rings as locked memory, so the worker's zero limit on that would block the call too.
    Case { behind: &[Mechanism::Limits], ..control("io_uring_setup", "creates an io_uring", Nothing, kernel::io_uring_setup) },
    control("add_key", "adds a key to the kernel's keyrings", Nothing, kernel::add_key),
    control("keyctl", "creates a keyring", Nothing, kernel::keyctl),
    control("perf_event_open", "opens a performance counter", Nothing, kernel::perf_event_open),
    control("modify_ldt", "creates an LDT segment descriptor", Nothing, kernel::modify_ldt),
    control("timer_create", "creates a POSIX timer", Nothing, kernel::timer_create),
    control("eventfd2", "creates an eventfd", Nothing, files::eventfd2),
    control("timerfd_create", "creates a timer file descriptor", Nothing, kernel::timerfd_create),
    control("signalfd4", "receives signals through a file descriptor", Nothing, kernel::signalfd4),
    control("uname", "reads the hostname and kernel version", Nothing, kernel::uname),
    control("sysinfo", "reads the host's load and memory statistics", Nothing, kernel::sysinfo),
    control("landlock_create_ruleset", "creates a Landlock ruleset", Nothing, kernel::landlock_create_ruleset),
    control("seccomp", "adds a seccomp filter with a user-space listener", Nothing, kernel::seccomp),
    control("membarrier", "interrupts other CPUs", Nothing, kernel::membarrier),
    control("semget", "creates System V semaphores", Nothing, kernel::semget),
    control("msgget", "creates a System V message queue", Nothing, kernel::msgget),
    control("kcmp", "compares kernel pointers", Nothing, kernel::kcmp),
    control("getcwd", "reads the path of its working directory", Nothing, kernel::getcwd),
    control("int 0x80", "makes a 32-bit system call", OldKernel, kernel::syscall_32_bit),
    control("KVM_CREATE_VM", "creates a second VM", Kvm, kvm::create_vm),
    control("KVM_CREATE_VCPU", "adds a vCPU", Nothing, kvm::create_vcpu),
    control("KVM_SET_USER_MEMORY_REGION", "maps the worker's own memory into the guest", Nothing, kvm::show_worker_to_guest),
    control("KVM_IRQFD", "binds a file descriptor to an interrupt", Nothing, kvm::irqfd),
    control("KVM_SET_REGS", "changes the registers of a running guest", Nothing, kvm::set_regs),
];

/// Attempts on a vCPU thread. The control thread is allowed each of these calls.
pub(super) const VCPU: &[Case] = &[
    vcpu("vCPU: recvmsg", "receives the node's requests", Pair, sockets::recvmsg),
    vcpu("vCPU: sendmsg", "sends a message to the node", Pair, sockets::sendmsg),
    vcpu("vCPU: poll", "waits for the node's requests", Pair, sockets::poll),
    vcpu("vCPU: clone", "starts a copier", Nothing, process::copier),
    vcpu("vCPU: pwrite64", "writes to a layer", Memfd, files::pwrite64),
    vcpu("vCPU: close", "closes a file descriptor", Pair, files::close),
    vcpu("vCPU: madvise", "lets copiers inherit guest memory", Nothing, memory::inherit_ram),
    vcpu("vCPU: KVM_GET_REGS", "reads the guest's registers", Nothing, kvm::get_regs),
    vcpu("vCPU: read", "reads data sent by the node", Pair, sockets::read),
];
