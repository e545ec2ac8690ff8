//! Workers: jailed processes, each of which runs one machine.
//!
//! ```text
//! node ──exec──▶ zygote ──fork──▶ worker: builder thread            one shell
//!   │  seqpacket   │                  │  Fork: maps the image
//!   │              │                  ▼
//!   │              │             vCPU 0: restores the state, sees the builder gone, runs the guest
//!   └──────────────┴─ seqpacket ─ control thread: orders, answers; has no way to map memory
//! ```
//!
//! A worker that is prepared for an image skips most of this: see [`prepare`].
//!
//! A worker does not outlive its node: it exits when its socket is closed, and the kernel kills it when its zygote ends, and
//! the zygote when the node ends. Messages from a worker are not trusted: see [`protocol`].

pub(crate) mod builder;
pub(crate) mod channel;
pub(crate) mod control;
mod prepare;
pub mod protocol;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod samples;
#[cfg(feature = "testing")]
pub(crate) mod testing;
pub mod zygote;

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use types::Reason;
use vmm_sys_util::eventfd::EventFd;

use crate::jail::Jail;
use crate::jail::syscalls::Filters;
use crate::machine::monitor::Witness;
use crate::sys::uffd::Watch;
use channel::Channel;
use protocol::{Failure, FromWorker};

/// What all threads of a worker share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) channel: Channel,
    pub(crate) filters: Arc<Filters>,
    pub(crate) jail: Jail,
    /// Rung by the vCPUs' threads when there is something for the control thread to look at.
    bell: EventFd,
    /// When the first VM exit was, on the monotonic clock; 0 before.
    first_exit_ns: AtomicU64,
    /// The builder thread, until it has been joined: by the first vCPU's thread, or by the control thread of a prepared worker.
    builder: Mutex<Option<JoinHandle<()>>>,
    /// The birth of a machine that was prepared, until the control thread takes note of it.
    birth: Mutex<Option<control::Birth>>,
    /// The userfaultfd, kept open while memory may be absent: when its last descriptor closes, absent memory becomes zeros.
    watch: Mutex<Option<Watch>>,
}

impl Shared {
    pub(crate) fn new(channel: Channel, filters: Arc<Filters>, jail: Jail) -> io::Result<Arc<Self>> {
        let bell = EventFd::new(libc::EFD_CLOEXEC | libc::EFD_NONBLOCK)?;
        let first_exit_ns = AtomicU64::new(0);
        let (builder, birth, watch) = (Mutex::default(), Mutex::default(), Mutex::default());
        Ok(Arc::new(Self { channel, filters, jail, bell, first_exit_ns, builder, birth, watch }))
    }

    /// Waits for the end of the builder thread, the last that can map memory.
    fn see_builder_out(&self) {
        if let Some(builder) = self.builder.lock().take() {
            builder.join().unwrap_or_default();
        }
    }

    fn ring(&self) {
        // This can only fail after 2^64 unread rings, and then the bell is ringing already.
        self.bell.write(1).unwrap_or_default();
    }
}

impl Witness for Shared {
    fn first_exit(&self) {
        self.first_exit_ns.store(monotonic_ns(), Ordering::Release);
        self.ring();
    }

    fn news(&self) {
        self.ring();
    }
}

/// Reports a failure to the node, and exits.
fn give_up(shared: &Shared, failure: &Failure) -> ! {
    shared.channel.send(&FromWorker::Failed(failure.clone()), &[]).unwrap_or_default();
    crate::sys::process::exit(1)
}

fn failure(what: &str, error: &io::Error) -> Failure {
    let remedy = "look for its cause in the kernel log".to_owned();
    Failure { message: format!("{what} failed: {error}"), remedy, errno: error.raw_os_error().unwrap_or(0) }
}

/// Nanoseconds of the monotonic clock, which all processes of a host share.
pub(crate) fn monotonic_ns() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    now.tv_sec.cast_unsigned() * 1_000_000_000 + now.tv_nsec.cast_unsigned()
}

/// Where a panic of this process is reported.
static REPORT: OnceLock<Arc<Shared>> = OnceLock::new();

/// Makes a panic of any thread end the worker, after reporting it to the node.
pub(crate) fn report_panics(shared: &Arc<Shared>) {
    REPORT.get_or_init(|| Arc::clone(shared));
    std::panic::set_hook(Box::new(|panic| {
        if let Some(shared) = REPORT.get() {
            let detail = format!("its worker panicked: {panic}");
            let ended = FromWorker::Ended { reason: Reason::WorkerCrashed, detail, console: Vec::new() };
            shared.channel.send(&ended, &[]).unwrap_or_default();
        }
        crate::sys::process::exit(101);
    }));
}
