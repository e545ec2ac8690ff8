//! The handler of the signal with which a seccomp filter reports a forbidden system call (`Jail::for_diagnosis`).

use std::sync::OnceLock;

static REPORT: OnceLock<fn(i32) -> !> = OnceLock::new();

/// Makes SIGSYS call `report` with the number of the forbidden system call. The thread may be inside the allocator then, so
/// `report` must not allocate or take locks.
pub(crate) fn handle_with(report: fn(i32) -> !) {
    REPORT.get_or_init(|| report);
    vmm_sys_util::signal::register_signal_handler(libc::SIGSYS, handle).expect("SIGSYS can be handled");
}

extern "C" fn handle(_: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: `handle_with` installs this handler with SA_SIGINFO, so the kernel passes a valid pointer.
    let info = unsafe { &*info };
    // SAFETY: it installs it only for SIGSYS, whose information has this field.
    let number = unsafe { info.si_syscall() };

    if let Some(report) = REPORT.get() {
        report(number);
    }
}
