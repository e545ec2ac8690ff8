//! Stand-ins for other kernels and for containers: seccomp filters that fail system calls as those do. A filter applies to the
//! calling thread, and to the threads and processes that it starts later.

use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule, TargetArch,
};

use crate::sys::pagemap::PAGEMAP_SCAN;
use crate::sys::uffd::POISON;

/// Fails the flags and ioctls that Linux 6.1 lacks.
pub fn imitate_linux_6_1() {
    let noexec_seal = u64::from(rustix::fs::MemfdFlags::NOEXEC_SEAL.bits());
    fail(libc::SYS_memfd_create, second_argument(SeccompCmpOp::MaskedEq(noexec_seal), noexec_seal), libc::EINVAL);
    fail(libc::SYS_ioctl, second_argument(SeccompCmpOp::Eq, PAGEMAP_SCAN), libc::ENOTTY);
    fail(libc::SYS_ioctl, second_argument(SeccompCmpOp::Eq, POISON), libc::EINVAL);
}

/// Denies new namespaces, as Docker's default profile does.
pub fn imitate_docker() {
    fail(libc::SYS_unshare, Vec::new(), libc::EPERM);
    fail(libc::SYS_pivot_root, Vec::new(), libc::EPERM);
}

/// Fails the search for dirty pages, so that machines can be forked but their children cannot be frozen.
pub fn break_pagemap() {
    fail(libc::SYS_ioctl, second_argument(SeccompCmpOp::Eq, PAGEMAP_SCAN), libc::EIO);
}

/// Lets a process create userfaultfds, but not register memory with them.
pub fn break_userfaultfd() {
    const UFFDIO_REGISTER: u64 = 0xC020_AA00;
    fail(libc::SYS_ioctl, second_argument(SeccompCmpOp::Eq, UFFDIO_REGISTER), libc::EINVAL);
}

/// Forbids an `mremap` that only the software CPU's workers make, as if their jail lacked it.
pub fn forbid_a_call_of_workers() {
    intercept(libc::SYS_mremap, second_argument(SeccompCmpOp::Eq, 0), SeccompAction::Trap);
}

fn second_argument(comparison: SeccompCmpOp, value: u64) -> Vec<SeccompRule> {
    let condition = SeccompCondition::new(1, SeccompCmpArgLen::Dword, comparison, value).expect("a valid condition");
    vec![SeccompRule::new(vec![condition]).expect("a valid rule")]
}

/// Fails the calls that match one of `rules`, or all of them if there is no rule.
fn fail(call: i64, rules: Vec<SeccompRule>, errno: i32) {
    intercept(call, rules, SeccompAction::Errno(errno.unsigned_abs()));
}

fn intercept(call: i64, rules: Vec<SeccompRule>, action: SeccompAction) {
    let filter = SeccompFilter::new([(call, rules)].into(), SeccompAction::Allow, action, TargetArch::x86_64);
    let program: BpfProgram = filter.and_then(TryInto::try_into).expect("a valid filter");
    seccompiler::apply_filter(&program).expect("the kernel has seccomp");
}
