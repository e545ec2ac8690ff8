//! The jail of the [helper](crate::helper). Unlike a machine's worker, the helper needs the network and the system's resolver, so
//! it stays in the host's namespaces (`docs/security.md`).
//!
//! ```text
//! a user ID for each tenant ─▶ no capabilities ─▶ limits ─▶ Landlock ─▶ seccomp
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use landlock::{ABI, Access, AccessFs, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError, Scope, path_beneath_rules};
use rustix::process::{DumpableBehavior, Resource, Rlimit, Signal, setrlimit};
use rustix::thread::{CapabilitySet, CapabilitySets, Gid, Uid};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule, TargetArch,
};
use types::system_calls::HARMLESS;

use crate::{RootfsError, paths};

/// Limit on the helper's address space, in bytes.
const MEMORY_BYTES_MAX: u64 = 8 << 30;
/// What name resolution and TLS read.
const READABLE: [&str; 15] = [
    "/dev/urandom",
    "/etc/ca-certificates",
    "/etc/gai.conf",
    "/etc/host.conf",
    "/etc/hosts",
    "/etc/ld.so.cache",
    "/etc/nsswitch.conf",
    "/etc/pki/ca-trust",
    "/etc/pki/tls/certs",
    "/etc/resolv.conf",
    "/etc/ssl/cert.pem",
    "/etc/ssl/certs",
    "/lib",
    "/lib64",
    "/usr",
];
/// The system calls that are allowed with any arguments, besides the [`HARMLESS`] ones. All others fail with `ENOSYS`.
#[rustfmt::skip]
const ALLOWED: &[i64] = &[
    // Memory.
    libc::SYS_mmap, libc::SYS_munmap, libc::SYS_mremap, libc::SYS_mprotect, libc::SYS_madvise,
    // Files.
    libc::SYS_openat, libc::SYS_open, libc::SYS_close, libc::SYS_read, libc::SYS_write, libc::SYS_readv, libc::SYS_writev,
    libc::SYS_pread64, libc::SYS_pwrite64, libc::SYS_lseek, libc::SYS_ftruncate, libc::SYS_fcntl, libc::SYS_fstat,
    libc::SYS_newfstatat, libc::SYS_statx, libc::SYS_stat, libc::SYS_getdents64, libc::SYS_readlink, libc::SYS_access,
    libc::SYS_flock, libc::SYS_rename, libc::SYS_unlink, libc::SYS_copy_file_range,
    // Connections.
    libc::SYS_connect, libc::SYS_sendto, libc::SYS_sendmmsg, libc::SYS_recvfrom, libc::SYS_recvmsg, libc::SYS_shutdown,
    libc::SYS_getsockopt, libc::SYS_setsockopt, libc::SYS_getsockname, libc::SYS_getpeername,
    libc::SYS_poll, libc::SYS_epoll_create1, libc::SYS_epoll_ctl, libc::SYS_epoll_wait, libc::SYS_epoll_pwait, libc::SYS_eventfd2,
    // Threads.
    libc::SYS_set_robust_list, libc::SYS_rseq, libc::SYS_sched_getaffinity, libc::SYS_rt_sigaction, libc::SYS_uname, libc::SYS_exit,
];

/// Confines the calling thread, and the threads that it starts later, to the working directory and to IP sockets.
pub(crate) fn enter(uid: u32) -> Result<(), RootfsError> {
    let failed = |step: &'static str| move |source: io::Error| RootfsError::Jail { step, source };
    // Landlock comes before the change of user, which may hide the readable paths.
    restrict_files().map_err(io::Error::other).map_err(failed("Landlock"))?;
    drop_privileges(uid).map_err(failed("dropping privileges"))?;
    let filter = filter().map_err(io::Error::other).map_err(failed("seccomp"))?;
    seccompiler::apply_filter(&filter).map_err(io::Error::other).map_err(failed("seccomp"))
}

fn drop_privileges(uid: u32) -> io::Result<()> {
    // In a user namespace without other users, the groups cannot be changed either.
    if rustix::process::geteuid().is_root() && rustix::thread::set_thread_groups(&[]).is_ok() {
        std::os::unix::fs::chown(".", Some(uid), Some(uid))?;
        let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(uid));
        rustix::thread::set_thread_res_gid(gid, gid, gid)?;
        rustix::thread::set_thread_res_uid(uid, uid, uid)?;
    }
    let none = CapabilitySet::empty();
    rustix::thread::set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    let memory = rustix::process::getrlimit(Resource::As).current.map_or(MEMORY_BYTES_MAX, |old| old.min(MEMORY_BYTES_MAX));
    Ok(setrlimit(Resource::As, Rlimit { current: Some(memory), maximum: Some(memory) })?)
}

/// Applies as much of Landlock as the kernel has.
fn restrict_files() -> Result<(), RulesetError> {
    const NEWEST: ABI = ABI::V6;
    let named = ["SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter().filter_map(std::env::var_os);
    let named: Vec<PathBuf> = named.flat_map(|paths| std::env::split_paths(&paths).collect::<Vec<_>>()).collect();
    let readable = READABLE.into_iter().map(PathBuf::from).chain(named).chain(paths::registry_certificates(""));
    Ruleset::default()
        .handle_access(AccessFs::from_all(NEWEST))?
        .scope(Scope::from_all(NEWEST))?
        .create()?
        .add_rules(path_beneath_rules(readable, AccessFs::ReadFile | AccessFs::ReadDir))?
        .add_rules(path_beneath_rules(["."], AccessFs::from_all(NEWEST)))?
        .restrict_self()
        .map(drop)
}

fn filter() -> Result<BpfProgram, seccompiler::BackendError> {
    let rule = |argument: u8, comparison: SeccompCmpOp, value: u64| {
        SeccompRule::new(vec![SeccompCondition::new(argument, SeccompCmpArgLen::Dword, comparison, value)?])
    };
    let equal = |argument: u8, value: i32| rule(argument, SeccompCmpOp::Eq, value.unsigned_abs().into());
    let thread = u64::from(libc::CLONE_THREAD.unsigned_abs());

    let harmless = HARMLESS.iter().map(|(call, _)| i64::from(call.id()));
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> =
        harmless.chain(ALLOWED.iter().copied()).map(|call| (call, Vec::new())).collect();
    // No Unix sockets: the node's own socket trusts the node's user.
    rules.insert(libc::SYS_socket, vec![equal(0, libc::AF_INET)?, equal(0, libc::AF_INET6)?]);
    // Tokio's signal handling needs a pair of stream sockets, which cannot be connected to anything else.
    rules.insert(libc::SYS_socketpair, vec![equal(1, libc::SOCK_STREAM | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC)?]);
    rules.insert(libc::SYS_clone, vec![rule(0, SeccompCmpOp::MaskedEq(thread), thread)?]);
    rules.insert(libc::SYS_ioctl, vec![rule(1, SeccompCmpOp::Eq, libc::FIONBIO)?, rule(1, SeccompCmpOp::Eq, libc::FIONREAD)?]);
    let refuse = SeccompAction::Errno(libc::ENOSYS.unsigned_abs());
    SeccompFilter::new(rules, refuse, SeccompAction::Allow, TargetArch::x86_64)?.try_into()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, ToSocketAddrs};
    use std::os::unix::net::{UnixListener, UnixStream};
    use std::process::Command;
    use std::{env, fs};

    use super::*;

    const CHILD: &str = "FARFORK_TEST_JAIL";

    /// The jail changes the whole process, so the test runs again in a child.
    #[test]
    fn jail_allows_only_its_directory_and_ip_sockets() {
        if let Some(outside) = env::var_os(CHILD) {
            return try_to_escape(outside.into());
        }
        let (inside, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["jail_allows_only", "--nocapture"]).env(CHILD, outside.path()).current_dir(inside.path());
        assert!(child.status().unwrap().success());
        assert_eq!(fs::read_to_string(inside.path().join("written")).unwrap(), "done");
    }

    fn try_to_escape(outside: PathBuf) {
        let (secret, socket) = (outside.join("secret"), outside.join("socket"));
        fs::write(&secret, "").unwrap();
        fs::set_permissions(&outside, std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();
        let (_unix, tcp) = (UnixListener::bind(&socket).unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
        let attempts = || {
            [
                fs::read(&secret).is_ok(),
                fs::write(outside.join("new"), "").is_ok(),
                UnixStream::connect(&socket).is_ok(),
                Command::new("/bin/true").spawn().is_ok_and(|mut child| child.wait().is_ok()),
                rustix::process::test_kill_process(rustix::process::getpid()).is_ok(),
            ]
        };
        assert_eq!(attempts(), [true; 5]);
        enter(65534).unwrap();
        assert_eq!(attempts(), [false; 5]);
        TcpStream::connect(tcp.local_addr().unwrap()).unwrap();
        assert!(std::thread::spawn(|| "localhost:80".to_socket_addrs().unwrap().count()).join().unwrap() > 0);
        fs::write("written", "done").unwrap();
    }
}
