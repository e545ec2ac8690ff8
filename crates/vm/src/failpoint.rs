//! Failpoints: named places where a test can inject an error such as a full disk or a failed allocation.
//!
//! Failpoints are armed per process, so each test that uses them needs its own process, as under nextest.

use std::collections::BTreeMap;
use std::io;

use parking_lot::{Condvar, Mutex, MutexGuard};

static ARMED: Mutex<Armed> = Mutex::new(Armed { points: BTreeMap::new(), random: None, held: None });
static DISARMED: Condvar = Condvar::new();

struct Armed {
    points: BTreeMap<&'static str, Point>,
    random: Option<RandomFailures>,
    held: Option<&'static str>,
}

struct Point {
    /// Number of hits to skip before failing.
    skip: u32,
    errno: i32,
}

struct RandomFailures {
    dice: fastrand::Rng,
    one_in: u32,
    errno: i32,
}

/// Disarms all failpoints when dropped.
#[must_use = "the failpoints are disarmed when this is dropped"]
#[derive(Debug)]
pub struct Guard(());

/// Makes the failpoint `name` pass `skip` times and then fail once with `errno`.
pub fn arm(name: &'static str, skip: u32, errno: i32) -> Guard {
    lock().points.insert(name, Point { skip, errno });
    Guard(())
}

/// Makes every hit of every failpoint fail with a chance of one in `one_in`, reproducibly by `seed`.
pub fn arm_all(seed: u64, one_in: u32, errno: i32) -> Guard {
    lock().random = Some(RandomFailures { dice: fastrand::Rng::with_seed(seed), one_in, errno });
    Guard(())
}

/// Makes threads wait at the failpoint `name` until the failpoints are disarmed.
pub fn hold(name: &'static str) -> Guard {
    lock().held = Some(name);
    Guard(())
}

/// Lets the threads continue that [`hold`] has stopped, and leaves other failpoints armed.
pub fn release() {
    lock().held = None;
    DISARMED.notify_all();
}

/// Evaluates a failpoint. Used by the `failpoint!` macro.
///
/// # Errors
/// The injected error, if the failpoint fires.
pub fn hit(name: &'static str) -> io::Result<()> {
    let mut armed = lock();
    DISARMED.wait_while(&mut armed, |armed| armed.held == Some(name));

    if let Some(point) = armed.points.get_mut(name) {
        if point.skip == 0 {
            let errno = point.errno;
            armed.points.remove(name);
            return Err(io::Error::from_raw_os_error(errno));
        }
        point.skip -= 1;
    }
    if let Some(random) = &mut armed.random
        && random.dice.u32(0..random.one_in) == 0
    {
        return Err(io::Error::from_raw_os_error(random.errno));
    }
    Ok(())
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut armed = lock();
        armed.points.clear();
        armed.random = None;
        drop(armed);
        release();
    }
}

fn lock() -> MutexGuard<'static, Armed> {
    ARMED.lock()
}
