//! Seccomp allowlists: the system calls that each thread may make, with their arguments and the reason. Any other call kills
//! the process. `docs/reference/jail.md` has the same tables, and a test compares the two.
//!
//! | filter | applies to |
//! |---|---|
//! | [`ZYGOTE`] | the zygote, and by inheritance every thread of its workers, whose own filters are added to it |
//! | [`FIRST_PARENT`] | the builder of a first parent, from boot until the freeze, which remaps its memory; a builder that decodes shared code |
//! | [`CONTROL`] | a worker's main thread, which takes over when the builder has exited, and its copiers |
//! | [`VCPU`] | each vCPU's thread |
//! | [`ROUTER`] | the router of the guest network |
//!
//! Each filter also allows the [`HARMLESS`] calls. With the software CPU, KVM ioctls are not allowed.

use std::collections::BTreeMap;
use std::io;

use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule, TargetArch,
};
use types::system_calls::{HARMLESS, Sysno};

use super::{Jail, Mechanism};
use crate::cpu::Backend;
use crate::sys::guest_memory::DISK_CACHE_FD;
use crate::sys::kick::kick_signal;
use crate::sys::pagemap::{PAGEMAP_FD, PAGEMAP_SCAN};
use crate::sys::slot::ARENA;
use crate::sys::uffd::Factory;

/// An allowed system call.
#[derive(Clone, Copy, Debug)]
pub struct Allowed {
    /// The system call.
    pub call: Sysno,
    /// Restriction on its arguments.
    pub arguments: Arguments,
    /// Reason why the system call is allowed.
    pub why: &'static str,
}

/// Restriction on the arguments of a system call.
#[derive(Clone, Copy, Debug)]
pub enum Arguments {
    /// No restriction.
    Any,
    /// The argument at this index must be one of these named values.
    OneOf(u8, &'static [(&'static str, u64)]),
    /// The arguments of `mmap` must replace guest memory with a copy-on-write mapping of one of these named file descriptors.
    /// Mapping any other file would let a compromised worker read absent pages of an image, which would put zeros there.
    OverRam(&'static [(&'static str, u64)]),
    /// The argument at this index must be the signal that kicks a vCPU out of the guest.
    Kick(u8),
}

macro_rules! allowed {
    ($call:ident, $arguments:expr, $why:literal) => {
        Allowed { call: Sysno::$call, arguments: $arguments, why: $why }
    };
}

use Arguments::{Any, Kick, OneOf, OverRam};

const KVM: u64 = 0xAE;
const fn io(number: u64) -> u64 {
    KVM << 8 | number
}
const fn ior(number: u64, size: usize) -> u64 {
    2 << 30 | (size as u64) << 16 | io(number)
}
const fn iow(number: u64, size: usize) -> u64 {
    1 << 30 | (size as u64) << 16 | io(number)
}
const fn iowr(number: u64, size: usize) -> u64 {
    3 << 30 | (size as u64) << 16 | io(number)
}

/// The ioctls that restore a machine's state and run it (`linux/kvm.h`).
const RUN_AND_RESTORE: &[(&str, u64)] = &[
    ("KVM_RUN", io(0x80)),
    ("KVM_SET_TSC_KHZ", io(0xA2)),
    ("KVM_GET_TSC_KHZ", io(0xA3)),
    ("KVM_SET_MP_STATE", iow(0x99, 4)),
    ("KVM_SET_REGS", iow(0x82, 144)),
    ("KVM_SET_SREGS", iow(0x84, 312)),
    ("KVM_SET_XSAVE", iow(0xA5, 4096)),
    ("KVM_SET_XCRS", iow(0xA7, 392)),
    ("KVM_SET_DEBUGREGS", iow(0xA2, 128)),
    ("KVM_SET_LAPIC", iow(0x8F, 1024)),
    ("KVM_SET_MSRS", iow(0x89, 8)),
    ("KVM_SET_VCPU_EVENTS", iow(0xA0, 64)),
    ("KVM_KVMCLOCK_CTRL", io(0xAD)),
    ("KVM_SET_PIT2", iow(0xA0, 112)),
    ("KVM_SET_CLOCK", iow(0x7B, 48)),
    ("KVM_SET_IRQCHIP", ior(0x63, 520)),
    ("KVM_IRQ_LINE", iow(0x61, 8)),
];

/// The ioctls needed to branch a machine: they read its state and find its private pages.
const CAPTURE: &[(&str, u64)] = &[
    ("KVM_GET_MP_STATE", ior(0x98, 4)),
    ("KVM_GET_REGS", ior(0x81, 144)),
    ("KVM_GET_SREGS", ior(0x83, 312)),
    ("KVM_GET_XSAVE", ior(0xA4, 4096)),
    ("KVM_GET_XCRS", ior(0xA6, 392)),
    ("KVM_GET_DEBUGREGS", ior(0xA1, 128)),
    ("KVM_GET_LAPIC", ior(0x8E, 1024)),
    ("KVM_GET_MSRS", iowr(0x88, 8)),
    ("KVM_GET_VCPU_EVENTS", ior(0x9F, 64)),
    ("KVM_GET_PIT2", ior(0x9F, 112)),
    ("KVM_GET_CLOCK", ior(0x7C, 48)),
    ("KVM_GET_IRQCHIP", iowr(0x62, 520)),
    ("PAGEMAP_SCAN", PAGEMAP_SCAN),
    ("KVM_IRQ_LINE", iow(0x61, 8)),
];

const COPIER_FLAGS: &[(&str, u64)] = &[("CLONE_PIDFD|SIGCHLD", libc::CLONE_PIDFD as u64 | libc::SIGCHLD as u64)];
const DISK_SOCKET: &[(&str, u64)] = &[("STDIN_FILENO", 0)];
/// The descriptor number at which a running worker receives its page file, its sealed layers and `/dev/zero`.
const MAPPABLE: (&str, u64) = ("the page file or a sealed layer", 1);
const READABLE: &[(&str, u64)] = &[("62", PAGEMAP_FD as u64), ("STDOUT_FILENO", MAPPABLE.1)];
const CHECK: &[(&str, u64)] = &[("F_GETFD", 1)];
const RELEASE_MEMORY: &[(&str, u64)] = &[("MADV_DONTNEED", 4), ("MADV_REMOVE", 9)];
const DISK_CACHE: (&str, u64) = ("the disk cache", DISK_CACHE_FD as u64);
const MAPPING_FLAGS: &[(&str, u64)] = &[("MADV_DONTFORK", 10), ("MADV_DOFORK", 11), ("MADV_NOHUGEPAGE", 15)];

/// System calls of a vCPU's thread.
pub const VCPU: &[Allowed] = &[
    allowed!(ioctl, OneOf(1, RUN_AND_RESTORE), "restores the guest's state, runs the guest, and raises device interrupts"),
    allowed!(write, Any, "wakes the control thread through an eventfd; sends disk requests to the node"),
    allowed!(read, OneOf(0, DISK_SOCKET), "receives the node's responses to disk requests"),
    allowed!(mmap, OverRam(&[DISK_CACHE]), "maps what the guest reads from its disk into its memory"),
    allowed!(
        madvise,
        OneOf(2, RELEASE_MEMORY),
        "frees pages that the guest reports as free, and the software CPU's decoded and translated code"
    ),
    allowed!(tgkill, Kick(2), "kicks the other vCPUs out of the guest when the machine stops"),
];

/// System calls allowed to a worker's main thread once its builder thread has exited, and to its copier processes.
pub const CONTROL: &[Allowed] = &[
    allowed!(recvmsg, Any, "receives requests, file descriptors and disk responses from the node"),
    allowed!(sendmsg, Any, "sends responses and disk requests to the node"),
    allowed!(poll, Any, "waits for requests and vCPU events"),
    allowed!(ppoll, Any, "same as poll"),
    allowed!(read, Any, "reads the vCPUs' eventfd, vsock streams and network frames; a copier reads requests"),
    allowed!(write, Any, "a copier reports its result; writes vsock streams and network frames"),
    allowed!(close, Any, "closes file descriptors that are no longer needed"),
    allowed!(fcntl, OneOf(1, CHECK), "debug builds of the standard library check that a file descriptor is open"),
    allowed!(
        ioctl,
        OneOf(1, CAPTURE),
        "reads the machine's state, and finds and write-protects its dirty pages for a branch; raises device interrupts"
    ),
    allowed!(
        madvise,
        OneOf(2, MAPPING_FLAGS),
        "selects the memory that a branch's copier inherits, and keeps huge pages out; changes no content"
    ),
    allowed!(clone, OneOf(0, COPIER_FLAGS), "starts a branch's copier, always a process and never a thread"),
    allowed!(close_range, Any, "a copier closes its inherited file descriptors"),
    allowed!(
        pread64,
        OneOf(0, READABLE),
        "reads the worker's pagemap where the kernel lacks PAGEMAP_SCAN; compares memory with a sealed layer"
    ),
    allowed!(pwrite64, Any, "a copier writes the changed pages into the new layer; writes their list, and the page file"),
    allowed!(
        mmap,
        OverRam(&[MAPPABLE, DISK_CACHE]),
        "maps memory that has been frozen or paged out, and disk reads that took long"
    ),
    allowed!(tgkill, Kick(2), "kicks a vCPU out of the guest"),
];

/// System calls allowed, besides [`CONTROL`], to the builder thread of a first parent (a booted machine) until it is frozen.
pub const FIRST_PARENT: &[Allowed] = &[
    allowed!(mmap, Any, "the freeze maps the machine's memory privately"),
    allowed!(madvise, Any, "sets advice on the new mapping; frees the thread's stack when it exits"),
    allowed!(munmap, Any, "unmaps the thread's alternate signal stack when it exits"),
    allowed!(lseek, Any, "the freeze finds holes in the memfds of guest memory"),
    allowed!(fallocate, Any, "the freeze fills short holes with zeros"),
    allowed!(fstat, Any, "reads the sizes of the memfds"),
    allowed!(statx, Any, "same as fstat"),
    allowed!(fcntl, Any, "duplicates and seals the memfds"),
    allowed!(exit, Any, "exits the thread after the freeze"),
];

/// Additional system calls allowed to the zygote and to threads that pre-build VMs. No guest has run in those processes yet.
pub const ZYGOTE: &[Allowed] = &[
    allowed!(clone, Any, "creates workers and their threads"),
    allowed!(clone3, Any, "creates workers in their cgroups, and their threads"),
    allowed!(unshare, Any, "creates a worker's user namespace"),
    allowed!(setgroups, Any, "clears a worker's supplementary groups"),
    allowed!(setresgid, Any, "switches a worker to its own group ID"),
    allowed!(setresuid, Any, "switches a worker to its own user ID"),
    allowed!(geteuid, Any, "checks whether a worker can switch users"),
    allowed!(capget, Any, "reads a worker's capabilities"),
    allowed!(capset, Any, "drops a worker's capabilities"),
    allowed!(prctl, Any, "drops a worker's privileges; names threads"),
    allowed!(prlimit64, Any, "sets a worker's resource limits"),
    allowed!(landlock_create_ruleset, Any, "Landlock"),
    allowed!(landlock_restrict_self, Any, "Landlock"),
    allowed!(seccomp, Any, "installs the filters of a worker's threads"),
    allowed!(
        openat,
        Any,
        "opens a worker's own pagemap through the file descriptor of /proc; joins its cgroup where clone3 is blocked"
    ),
    allowed!(
        dup2,
        OneOf(1, &[DISK_SOCKET[0], ("63", DISK_CACHE.1)]),
        "gives the disk's socket and the disk cache their fixed numbers"
    ),
    allowed!(eventfd2, Any, "creates the eventfd through which vCPUs wake the control thread"),
    allowed!(wait4, Any, "reaps workers that have exited"),
    allowed!(epoll_wait, Any, "waits for the node's requests and for workers to exit"),
    allowed!(epoll_pwait, Any, "same as epoll_wait"),
    allowed!(ioctl, Any, "builds a shell"),
    allowed!(
        userfaultfd,
        OneOf(0, &[("O_CLOEXEC|O_NONBLOCK|UFFD_USER_MODE_ONLY", Factory::USER_MODE_FLAGS)]),
        "creates the userfaultfds of a machine on the software CPU, before its guest runs"
    ),
    allowed!(mmap, Any, "builds a shell and maps an image"),
    allowed!(mprotect, Any, "sets up the stacks of a worker's threads, and the software CPU's memory"),
    allowed!(mremap, OneOf(1, &[("0", 0)]), "maps the software CPU's private code a second time, for writing"),
    allowed!(rt_sigaction, Any, "installs the vCPU kick handler; ignores SIGCHLD so that children need no reaping"),
    allowed!(set_robust_list, Any, "called by the C library when a thread starts"),
    allowed!(rseq, Any, "called by the C library when a thread starts"),
    allowed!(sched_getaffinity, Any, "called by the standard library when a thread starts"),
    allowed!(tgkill, Any, "called by the C library when a worker aborts"),
];

/// System calls of the router. It can use the descriptors that the node sends it, and can open or redirect none.
pub const ROUTER: &[Allowed] = &[
    allowed!(recvmsg, Any, "receives the node's messages and sockets"),
    allowed!(read, Any, "reads frames and sockets"),
    allowed!(write, Any, "writes frames, sockets and messages to the node"),
    allowed!(shutdown, Any, "passes on a half-close"),
    allowed!(setsockopt, OneOf(2, &[("SO_LINGER", 13)]), "lets a finished connection close without a reset"),
    allowed!(close, Any, "closes sockets and links"),
    allowed!(fcntl, OneOf(1, CHECK), "debug builds of the standard library check that a file descriptor is open"),
    allowed!(epoll_create1, Any, "sets up the event loop"),
    allowed!(epoll_ctl, Any, "adds sockets and links to the event loop"),
    allowed!(epoll_pwait, Any, "waits for events"),
    allowed!(ppoll, Any, "checks whether a guest is behind with reading"),
    allowed!(mmap, OneOf(2, &[("PROT_READ|PROT_WRITE", 3)]), "allocates large buffers"),
    allowed!(mremap, Any, "grows large buffers"),
    allowed!(munmap, Any, "frees large buffers"),
];

/// The seccomp filters, which the zygote compiles once for all workers.
#[derive(Debug)]
pub(crate) struct Filters {
    pub(crate) zygote: BpfProgram,
    pub(crate) first_parent: BpfProgram,
    pub(crate) control: BpfProgram,
    pub(crate) vcpu: BpfProgram,
}

impl Filters {
    pub(crate) fn compile(jail: &Jail, backend: Backend) -> io::Result<Self> {
        let compile = |tables| compile(jail, tables, backend);
        Ok(Self {
            zygote: compile(&[ZYGOTE, FIRST_PARENT, CONTROL, VCPU])?,
            first_parent: compile(&[FIRST_PARENT, CONTROL])?,
            control: compile(&[CONTROL])?,
            vcpu: compile(&[VCPU])?,
        })
    }
}

/// Permanently installs a seccomp filter on the calling thread.
pub(crate) fn confine_thread(jail: &Jail, filter: &BpfProgram) -> io::Result<()> {
    if !jail.has(Mechanism::Seccomp) {
        return Ok(());
    }
    seccompiler::apply_filter(filter).map_err(io::Error::other)
}

pub(super) fn compile(jail: &Jail, tables: &[&[Allowed]], backend: Backend) -> io::Result<BpfProgram> {
    let harmless = HARMLESS.iter().map(|&(call, why)| Allowed { call, arguments: Any, why });

    let mut rules: BTreeMap<i64, Vec<SeccompRule>> = BTreeMap::new();
    let mut unconditional = std::collections::BTreeSet::new();
    for allowed in tables.iter().copied().flatten().copied().chain(harmless) {
        let number = i64::from(allowed.call.id());
        let is = |index, value| SeccompCondition::new(index, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, value);
        let compare = |index, operator, value| SeccompCondition::new(index, SeccompCmpArgLen::Qword, operator, value);
        // Each alternative is a list of conditions that must all hold.
        let alternatives: Vec<Vec<_>> = match allowed.arguments {
            Any => {
                unconditional.insert(number);
                rules.insert(number, Vec::new());
                continue;
            }
            OneOf(index, values) => {
                let is_there = |name: &str| backend == Backend::Kvm || !name.starts_with("KVM_");
                values.iter().filter(|(name, _)| is_there(name)).map(|(_, value)| vec![is(index, *value)]).collect()
            }
            OverRam(files) => {
                let of_file = |(_, file): &(&str, u64)| {
                    vec![
                        compare(0, SeccompCmpOp::Ge, ARENA.start as u64),
                        compare(0, SeccompCmpOp::Lt, ARENA.end as u64),
                        compare(1, SeccompCmpOp::Le, types::MemorySize::MAX),
                        is(2, (libc::PROT_READ | libc::PROT_WRITE) as u64),
                        is(3, (libc::MAP_PRIVATE | libc::MAP_FIXED | libc::MAP_NORESERVE) as u64),
                        is(4, *file),
                    ]
                };
                files.iter().map(of_file).collect()
            }
            Kick(index) => vec![vec![is(index, u64::try_from(kick_signal()).expect("a signal number"))]],
        };
        for conditions in alternatives.into_iter().filter(|_| !unconditional.contains(&number)) {
            let rule = conditions.into_iter().collect::<Result<_, _>>().and_then(SeccompRule::new);
            rules.entry(number).or_default().push(rule.map_err(io::Error::other)?);
        }
    }

    let on_violation = if jail.names_violations() { SeccompAction::Trap } else { SeccompAction::KillProcess };
    let filter = SeccompFilter::new(rules, on_violation, SeccompAction::Allow, TargetArch::x86_64);
    filter.and_then(TryInto::try_into).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vcpu_filter_is_small_and_tables_have_no_duplicates() {
        assert!(VCPU.len() + HARMLESS.len() <= 24);
        for table in [VCPU, CONTROL, FIRST_PARENT, ZYGOTE, ROUTER] {
            let own = table.iter().map(|allowed| allowed.call);
            let calls: std::collections::BTreeSet<_> = own.chain(HARMLESS.iter().map(|(call, _)| *call)).collect();
            assert_eq!(calls.len(), table.len() + HARMLESS.len());
            assert!(table.iter().all(|allowed| !allowed.why.is_empty()));
        }
        Filters::compile(&Jail::whole(), Backend::Kvm).unwrap();
        Filters::compile(&Jail::whole(), Backend::Soft).unwrap();
    }

    /// A forbidden call would kill the test's process. The threads never exit, because not every filter allows that.
    #[test]
    fn every_filter_allows_what_the_standard_library_needs() {
        use std::hash::{BuildHasher, RandomState};
        use std::sync::mpsc;
        use std::time::{Duration, SystemTime};

        let Filters { zygote, first_parent, control, vcpu } = Filters::compile(&Jail::whole(), Backend::Soft).unwrap();
        let router = compile(&Jail::whole(), &[ROUTER], Backend::Soft).unwrap();

        for filter in [zygote, first_parent, control, vcpu, router] {
            let (sender, receiver) = mpsc::sync_channel(1);
            std::thread::spawn(move || {
                confine_thread(&Jail::whole(), &filter).unwrap();

                std::thread::yield_now();
                std::thread::sleep(Duration::from_micros(1));
                RandomState::new().hash_one(SystemTime::now());
                assert_ne!(rustix::thread::gettid(), rustix::process::getpid());
                sender.send(std::process::id()).unwrap();

                loop {
                    std::thread::park();
                }
            });
            assert_eq!(receiver.recv().unwrap(), std::process::id());
        }
    }

    /// An ioctl number encodes the size of its argument structure, so a wrong size would give a wrong number.
    #[test]
    fn ioctl_numbers_match_the_kernel() {
        use kvm_bindings as k;
        let size = |name: &str| match name {
            "MP_STATE" => size_of::<k::kvm_mp_state>(),
            "REGS" => size_of::<k::kvm_regs>(),
            "SREGS" => size_of::<k::kvm_sregs>(),
            "XSAVE" => 4096,
            "XCRS" => size_of::<k::kvm_xcrs>(),
            "DEBUGREGS" => size_of::<k::kvm_debugregs>(),
            "LAPIC" => size_of::<k::kvm_lapic_state>(),
            "MSRS" => 8,
            "VCPU_EVENTS" => size_of::<k::kvm_vcpu_events>(),
            "PIT2" => size_of::<k::kvm_pit_state2>(),
            "CLOCK" => size_of::<k::kvm_clock_data>(),
            "IRQCHIP" => size_of::<k::kvm_irqchip>(),
            _ => 0,
        };
        for (name, request) in RUN_AND_RESTORE.iter().chain(CAPTURE) {
            let Some(structure) = name.strip_prefix("KVM_SET_").or_else(|| name.strip_prefix("KVM_GET_")) else { continue };
            assert_eq!(request >> 16 & 0x3FFF, size(structure) as u64, "{name}");
            assert_eq!(request >> 8 & 0xFF, KVM, "{name}");
        }
    }
}
