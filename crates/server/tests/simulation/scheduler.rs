//! Virtual time. Each process has a runtime of its own, so that a crash ends all of its tasks. The runtimes take turns, each for
//! one tick.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;

use crate::process::Process;
use crate::runtime::Runtime;
use crate::sys;
use crate::world::{Scenario, World};

const TICK_MS: u64 = 20;

static NOW_MS: AtomicU64 = AtomicU64::new(0);
static CURRENT_HOST: AtomicUsize = AtomicUsize::new(0);

/// The record of a run.
#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    /// The invariant that was violated, if any.
    pub(crate) violation: Option<String>,
    pub(crate) events: Vec<String>,
    /// Number of events of each kind.
    pub(crate) counts: BTreeMap<String, u64>,
}

/// Returns the time since the start of the run.
pub(crate) fn now() -> Duration {
    Duration::from_millis(NOW_MS.load(Ordering::Relaxed))
}

/// Runs a cluster, in a process of its own.
pub(crate) fn simulate(seed: u64, scenario: Scenario) -> Report {
    let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let (root, file) = (directory.path(), &directory.path().join("report.json"));
    let has_returned = sys::in_new_process(move || {
        // Each new hash map changes the order of its thread's later ones, so the log's filter is made on another thread.
        std::thread::spawn(start_log).join().unwrap();
        sys::seed_thread(seed);
        std::fs::write(file, serde_json::to_vec(&run_cluster(seed, scenario, root)).unwrap()).unwrap();
    });
    assert!(has_returned, "FARFORK_SEED={seed}: the simulation has panicked");
    serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap()
}

fn run_cluster(seed: u64, scenario: Scenario, directory: &Path) -> Report {
    let world = World::new(seed, scenario, directory);
    let driver = Runtime::new(&world);
    let run = match scenario {
        Scenario::Faults(_) => driver.tokio().spawn(crate::run::run(Arc::clone(&world))),
        Scenario::Scale(_) => driver.tokio().spawn(crate::scale::run(Arc::clone(&world))),
        Scenario::Script(script) => driver.tokio().spawn(crate::scripts::run(Arc::clone(&world), script)),
    };
    let mut runtimes: Vec<Option<Runtime>> = world.hosts.lock().iter().map(|_| None).collect();
    while !run.is_finished() && world.violation.lock().is_none() {
        tick(&driver);
        runtimes.iter_mut().enumerate().for_each(|(host, runtime)| step(&world, host, runtime));
        NOW_MS.fetch_add(TICK_MS, Ordering::Relaxed);
    }
    let violation = world.violation.lock().take();
    let violation = violation.or_else(|| driver.block_on(run).unwrap().err());
    let (events, counts) = (world.events.lock().clone(), world.counts.lock().clone());
    Report { violation, events, counts }
}

/// Ends, starts or advances the process of a host.
fn step(world: &Arc<World>, host: usize, slot: &mut Option<Runtime>) {
    CURRENT_HOST.store(host, Ordering::Relaxed);
    let (is_running, may_start) = {
        let host = &world.hosts.lock()[host];
        (host.process.is_some(), host.is_starting && host.last_store.strong_count() == 0)
    };
    match (is_running, &slot) {
        (true, Some(runtime)) => tick(runtime),
        (false, None) if may_start => slot.insert(Runtime::new(world)).block_on(Process::boot(world, host)),
        _ => *slot = None,
    }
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
