//! Virtual time. Each process has a runtime of its own, so that a crash ends all of its tasks. The runtimes take turns, each for
//! one tick. A tick lasts until its blocking calls have returned, so those take no virtual time.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::runtime::Runtime;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;

use crate::observer::Bug;
use crate::process::Process;
use crate::world::World;

const TICK_MS: u64 = 20;

static NOW_MS: AtomicU64 = AtomicU64::new(0);
static CURRENT_HOST: AtomicUsize = AtomicUsize::new(0);

/// A violated invariant, with the events before it.
pub(crate) struct Failure {
    pub(crate) cause: String,
    events: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n{}", self.cause, self.events.join("\n"))
    }
}

/// Returns the time since the start of the run.
pub(crate) fn now() -> Duration {
    Duration::from_millis(NOW_MS.load(Ordering::Relaxed))
}

/// Runs a cluster, and returns how often each event has occurred.
pub(crate) fn simulate(seed: u64, bug: Option<Bug>) -> Result<BTreeMap<&'static str, u64>, Failure> {
    start_log();
    NOW_MS.store(0, Ordering::Relaxed);
    let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let world = World::new(seed, bug, directory.path());
    let driver = runtime();
    let run = driver.spawn(crate::run::run(Arc::clone(&world)));
    let mut runtimes: Vec<Option<Runtime>> = world.hosts.lock().iter().map(|_| None).collect();
    while !run.is_finished() && world.violation.lock().is_none() {
        tick(&driver);
        runtimes.iter_mut().enumerate().for_each(|(host, runtime)| step(&world, host, runtime));
        NOW_MS.fetch_add(TICK_MS, Ordering::Relaxed);
    }
    let violation = world.violation.lock().take();
    let result = violation.map_or_else(|| driver.block_on(run).unwrap(), Err);
    world.processes().iter().for_each(|process| process.crash());
    let events = std::mem::take(&mut *world.events.lock());
    result.map(|()| world.counts.lock().clone()).map_err(|cause| Failure { cause, events })
}

/// Ends, starts or advances the process of a host.
fn step(world: &Arc<World>, host: usize, slot: &mut Option<Runtime>) {
    CURRENT_HOST.store(host, Ordering::Relaxed);
    let (process, may_start) = {
        let host = &world.hosts.lock()[host];
        (host.process.clone(), host.is_starting && host.last_store.strong_count() == 0)
    };
    match (process, &slot) {
        (Some(process), Some(runtime)) => {
            tick(runtime);
            process.engine.agents.wait_until_idle();
        }
        (None, None) if may_start => slot.insert(runtime()).block_on(Process::boot(world, host)),
        _ => *slot = None,
    }
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap()
}

fn tick(runtime: &Runtime) {
    runtime.block_on(async { tokio::time::sleep(Duration::from_millis(TICK_MS)).await });
}

fn start_log() {
    let Ok(filter) = std::env::var("FARFORK_LOG") else { return };
    let prefix: fn(&mut Writer<'_>) -> fmt::Result =
        |to| write!(to, "{:8.3} s  host {}:", now().as_secs_f64(), CURRENT_HOST.load(Ordering::Relaxed));
    _ = tracing_subscriber::fmt().with_env_filter(EnvFilter::new(filter)).with_timer(prefix).with_ansi(false).try_init();
}
