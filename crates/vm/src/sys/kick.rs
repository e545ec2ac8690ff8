//! Kicks: forcing a vCPU thread out of the guest.

use std::io;
use std::sync::{Arc, OnceLock};

use x86::board::Attention;

use super::kvm::RunPage;

/// Kicks a vCPU thread out of the guest. A flag makes the next entry return at once, and then a signal interrupts a running
/// guest or a wait for a page. Whichever takes effect first, no kick is lost.
#[derive(Debug)]
pub(crate) struct Kicker {
    flag: Flag,
    thread: OnceLock<libc::pthread_t>,
}

/// The "exit immediately" flag, which a vCPU checks each time it enters the guest.
#[derive(Debug)]
pub(crate) enum Flag {
    Kvm(RunPage),
    Soft(Arc<Attention>),
}

impl Kicker {
    pub(crate) fn new(flag: Flag) -> io::Result<Self> {
        static HANDLER: OnceLock<Result<(), i32>> = OnceLock::new();
        let installed = HANDLER.get_or_init(|| {
            vmm_sys_util::signal::register_signal_handler(kick_signal(), handle_kick).map_err(|error| error.errno())
        });
        (*installed).map_err(io::Error::from_raw_os_error)?;
        Ok(Self { flag, thread: OnceLock::new() })
    }

    /// Registers the calling thread as the target of kicks. Called once by the vCPU's thread, before it runs the vCPU.
    pub(crate) fn adopt_this_thread(&self) {
        // SAFETY: `pthread_self` has no preconditions.
        let this = unsafe { libc::pthread_self() };
        assert!(self.thread.set(this).is_ok(), "a vCPU's thread must not change");
    }

    /// Kicks the thread. It must not have been joined yet: `Monitor` stops kicking before `Machine` joins.
    pub(crate) fn kick(&self) {
        self.set_immediate_exit(true);
        // SAFETY: `pthread_self` has no preconditions.
        let this = unsafe { libc::pthread_self() };
        // A thread that kicks itself is not in the guest and needs no signal.
        if let Some(thread) = self.thread.get().filter(|thread| **thread != this) {
            // SAFETY: the thread has not been joined, so the ID is valid; the signal has no effect if the thread has exited.
            let sent = unsafe { libc::pthread_kill(*thread, kick_signal()) };
            assert!(sent == 0 || sent == libc::ESRCH, "pthread_kill: {sent}");
        }
    }

    /// Sets whether the next guest entry returns immediately.
    pub(crate) fn set_immediate_exit(&self, on: bool) {
        match &self.flag {
            Flag::Kvm(page) => page.set_immediate_exit(on),
            Flag::Soft(attention) if on => attention.raise(Attention::KICK),
            Flag::Soft(attention) => drop(attention.take(Attention::KICK)),
        }
    }
}

pub(crate) fn kick_signal() -> libc::c_int {
    vmm_sys_util::signal::SIGRTMIN()
}

/// Handler of the kick signal. Delivery alone interrupts KVM_RUN; the software CPU's wait for a page is interrupted here.
extern "C" fn handle_kick(signal: libc::c_int, _: *mut libc::siginfo_t, context: *mut libc::c_void) {
    // SAFETY: it was installed with SA_SIGINFO, and this is the third argument.
    unsafe { x86::leave_wait(signal, context) };
}
