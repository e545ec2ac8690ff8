//! Workers: jailed processes, each of which runs one machine.
//!
//! ```text
//! node ──exec──▶ zygote ──fork──▶ worker: builder thread            one shell
//!   │  seqpacket   │                  │  Fork: maps the image
//!   │              │                  ▼
//!   │              │             vCPU 0: restores the state, joins the builder, runs the guest
//!   └──────────────┴─ seqpacket ─ control thread: requests and responses; cannot map images
//! ```
//!
//! A worker that is prepared for an image skips most of this: see [`prepare`].
//!
//! A worker does not outlive its node: it exits when its socket closes, the kernel kills it when its zygote exits, and kills
//! the zygote when the node exits. Messages from a worker are not trusted: see [`protocol`].

pub(crate) mod builder;
pub(crate) mod channel;
pub(crate) mod code;
pub(crate) mod control;
mod prepare;
pub mod protocol;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod samples;
#[cfg(feature = "testing")]
pub mod testing;
pub mod zygote;

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use types::Reason;
use vmm_sys_util::eventfd::EventFd;

use crate::class::Class;
use crate::jail::Jail;
use crate::jail::syscalls::Filters;
use crate::machine::monitor::Observer;
use crate::sys::uffd::Watch;
use channel::Channel;
use protocol::{Failure, FromWorker};

/// State shared by all threads of a worker.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) channel: Channel,
    pub(crate) filters: Arc<Filters>,
    pub(crate) jail: Jail,
    /// Signalled by the vCPU threads when the control thread has an event to handle.
    bell: EventFd,
    /// Time of the first VM exit on the monotonic clock; 0 until then.
    first_exit_ns: AtomicU64,
    /// The size of each vCPU's private translated code.
    code_bytes: [AtomicU64; Class::VCPUS_MAX as usize],
    /// The builder thread, until it has been joined: by the first vCPU's thread, or by the control thread of a prepared worker.
    builder: Mutex<Option<JoinHandle<()>>>,
    /// Set when a prepared machine starts, and taken by the control thread.
    activation: Mutex<Option<control::Activation>>,
    /// Set by the control thread before the latch opens, and taken by the first vCPU's thread.
    patched: Mutex<Option<control::Patched>>,
    /// The userfaultfd, kept open while memory may be absent: when its last descriptor closes, absent memory becomes zeros.
    watch: Mutex<Option<Watch>>,
    /// The userfaultfd of the shell. It is never closed: without it, the guest would see the stale pages beneath loose ones.
    tracker: OnceLock<Watch>,
}

impl Shared {
    pub(crate) fn new(channel: Channel, filters: Arc<Filters>, jail: Jail) -> io::Result<Arc<Self>> {
        let bell = EventFd::new(libc::EFD_CLOEXEC | libc::EFD_NONBLOCK)?;
        let first_exit_ns = AtomicU64::new(0);
        let (builder, activation, watch) = (Mutex::default(), Mutex::default(), Mutex::default());
        Ok(Arc::new(Self {
            channel,
            filters,
            jail,
            bell,
            first_exit_ns,
            code_bytes: Default::default(),
            builder,
            activation,
            patched: Mutex::default(),
            watch,
            tracker: OnceLock::new(),
        }))
    }

    /// Joins the builder thread, the last thread that can map an image.
    fn join_builder(&self) {
        if let Some(builder) = self.builder.lock().take() {
            builder.join().unwrap_or_default();
        }
    }

    fn ring(&self) {
        // This fails only after 2^64 unread writes, and then the eventfd is readable anyway.
        self.bell.write(1).unwrap_or_default();
    }
}

impl Observer for Shared {
    fn first_exit(&self) {
        self.first_exit_ns.store(monotonic_ns(), Ordering::Release);
        self.ring();
    }

    fn news(&self) {
        self.ring();
    }
}

/// Reports a failure to the node, and exits.
fn fail_and_exit(shared: &Shared, failure: &Failure) -> ! {
    shared.channel.send(&FromWorker::Failed(failure.clone()), &[]).unwrap_or_default();
    crate::sys::process::exit(1)
}

fn failure(what: &str, error: &io::Error) -> Failure {
    let remedy = "check the kernel log (dmesg) for the cause".to_owned();
    Failure { message: format!("{what} failed: {error}"), remedy, errno: error.raw_os_error().unwrap_or(0) }
}

/// Nanoseconds of the monotonic clock, which all processes of a host share.
pub(crate) fn monotonic_ns() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    now.tv_sec.cast_unsigned() * 1_000_000_000 + now.tv_nsec.cast_unsigned()
}

/// The worker's shared state, through which panics and forbidden system calls are reported.
static REPORT: OnceLock<Arc<Shared>> = OnceLock::new();

/// Makes a panic in any thread exit the worker, after reporting it to the node.
pub(crate) fn report_panics(shared: &Arc<Shared>) {
    REPORT.get_or_init(|| Arc::clone(shared));
    std::panic::set_hook(Box::new(|panic| {
        if let Some(shared) = REPORT.get() {
            let detail = format!("the worker panicked: {panic}");
            let ended = FromWorker::Ended { reason: Reason::WorkerCrashed, detail, console: Vec::new() };
            shared.channel.send(&ended, &[]).unwrap_or_default();
        }
        crate::sys::process::exit(101);
    }));
}

/// Reports a forbidden system call to the node, and exits. It runs in a signal handler, under the filter of any thread.
fn report_violation(number: i32) -> ! {
    if let Some(shared) = REPORT.get() {
        let mut buffer = [0; 16];
        let message = protocol::encode_into(&FromWorker::ForbiddenCall(number), &mut buffer);
        // If this fails, the node has gone, or this is a copier, which has closed the channel.
        let _ = rustix::io::write(&shared.channel, message);
    }
    crate::sys::process::exit(128 + libc::SIGSYS)
}
