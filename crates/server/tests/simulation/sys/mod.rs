//! Takes randomness and the wall clock away from the host. The two C functions below replace libc's in this program, so they also
//! reach hash maps, UUIDs, Raft's timeouts and Tokio's choice among ready futures.

use std::cell::Cell;
use std::panic::{UnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use libc::{c_int, c_uint, clockid_t, timespec};
use rustix::process::{Pid, Signal, WaitOptions};
use rustix::rand::GetRandomFlags;

/// The wall clock at the start of a run, since the Unix epoch.
const START: Duration = Duration::from_secs(1_767_225_600);

static IS_SIMULATING: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The state of this thread's random stream. Threads without one get the host's randomness.
    static RANDOM: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Makes the calling thread's randomness follow from `seed`. The thread must not have drawn any before.
pub(crate) fn seed_thread(seed: u64) {
    RANDOM.set(Some(seed));
    fastrand::seed(seed);
}

/// Runs `work` in a copy of this process, so that no run inherits a counter or a cache from another. Returns whether it has
/// returned without a panic.
pub(crate) fn in_new_process(work: impl FnOnce() + Send + UnwindSafe) -> bool {
    // SAFETY: nextest gives each test its own process, whose only other thread waits for the test and holds no lock.
    let Some(child) = Pid::from_raw(unsafe { libc::fork() }) else {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).unwrap();
        IS_SIMULATING.store(true, Ordering::Relaxed);
        let has_panicked = std::thread::scope(|scope| scope.spawn(|| catch_unwind(work).is_err()).join().unwrap_or(true));
        // SAFETY: `_exit` has no preconditions. It keeps the child from returning into the test harness.
        unsafe { libc::_exit(has_panicked.into()) }
    };
    let (_, status) = rustix::process::waitpid(Some(child), WaitOptions::empty()).unwrap().unwrap();
    status.exit_status() == Some(0)
}

/// # Safety
/// `buffer` must be valid for writing `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, _flags: c_uint) -> isize {
    // Callers probe for the function with a null pointer.
    if len == 0 {
        return 0;
    }
    // SAFETY: the caller provides `len` writable bytes.
    unsafe { buffer.write_bytes(0, len) };
    // SAFETY: as above, and they have just been initialized.
    let buffer = unsafe { std::slice::from_raw_parts_mut(buffer, len) };
    let Some(state) = RANDOM.get() else {
        return rustix::rand::getrandom(buffer, GetRandomFlags::empty()).map_or(-1, usize::cast_signed);
    };
    let mut rng = fastrand::Rng::with_seed(state);
    rng.fill(buffer);
    RANDOM.set(Some(rng.u64(..)));
    len.cast_signed()
}

/// The monotonic clock stays real, because the kernel compares it with the deadlines of waiting threads.
///
/// # Safety
/// `time` must be valid for writing.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let (tv_sec, tv_nsec) = match clock {
        libc::CLOCK_REALTIME if IS_SIMULATING.load(Ordering::Relaxed) => {
            let now = START + crate::scheduler::now();
            (now.as_secs().cast_signed(), now.subsec_nanos().into())
        }
        _ => {
            let Ok(clock) = clock.try_into() else { return -1 };
            let now = rustix::time::clock_gettime(clock);
            (now.tv_sec, now.tv_nsec)
        }
    };
    // SAFETY: the caller provides a writable `timespec`.
    unsafe { time.write(timespec { tv_sec, tv_nsec }) };
    0
}
