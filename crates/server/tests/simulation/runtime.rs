//! A Tokio runtime that takes its steps in the same order in every run. Its blocking calls run one after another, and only while
//! none of its tasks is ready. They take no virtual time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::world::World;

/// Interval at which agents are served while a blocking call runs, which may be waiting for one.
const AGENT_INTERVAL: Duration = Duration::from_micros(100);

pub(crate) struct Runtime {
    /// `None` only during the drop.
    tokio: Option<tokio::runtime::Runtime>,
    gate: Arc<Gate>,
}

/// Holds back the thread for blocking calls. Tokio starts one when there is a call, and ends it when there is none left.
struct Gate {
    world: Arc<World>,
    state: Mutex<GateState>,
    changed: Condvar,
}

#[derive(Default)]
struct GateState {
    threads: usize,
    is_open: bool,
}

impl Runtime {
    pub(crate) fn new(world: &Arc<World>) -> Self {
        let gate = Arc::new(Gate { world: Arc::clone(world), state: Mutex::default(), changed: Condvar::new() });
        let hook = |method: fn(&Gate)| {
            let gate = Arc::clone(&gate);
            move || method(&gate)
        };
        let count_thread = hook(|gate| gate.state.lock().threads += 1);
        let tokio = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .max_blocking_threads(1)
            .thread_keep_alive(Duration::ZERO)
            // This is the only hook that runs before the thread is spawned.
            .thread_name_fn(move || {
                count_thread();
                "blocking".to_owned()
            })
            .on_thread_start(hook(Gate::enter))
            .on_thread_stop(hook(Gate::leave))
            .on_thread_park(hook(Gate::run_blocking_calls))
            .build();
        Self { tokio: Some(tokio.unwrap()), gate }
    }

    pub(crate) fn tokio(&self) -> &tokio::runtime::Runtime {
        self.tokio.as_ref().unwrap()
    }

    pub(crate) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let output = self.tokio().block_on(work);
        self.gate.run_blocking_calls();
        output
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        self.tokio.take().unwrap().shutdown_background();
        self.gate.run_blocking_calls();
    }
}

impl Gate {
    fn enter(&self) {
        self.changed.wait_while(&mut self.state.lock(), |state| !state.is_open);
        crate::sys::seed_thread(self.world.thread_seeds.lock().u64(..));
    }

    fn leave(&self) {
        self.state.lock().threads -= 1;
        self.changed.notify_all();
    }

    fn run_blocking_calls(&self) {
        self.world.agents.serve();
        let mut state = self.state.lock();
        state.is_open = true;
        self.changed.notify_all();
        while state.threads > 0 {
            self.changed.wait_for(&mut state, AGENT_INTERVAL);
            self.world.agents.serve();
        }
        state.is_open = false;
    }
}
