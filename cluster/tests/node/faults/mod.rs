//! Fault injection during remote forks, while memory is in transit. Each child must either verify every page of its memory or
//! exit with a known reason, and nothing may wait past its timeout. Needs KVM, and root for cgroups. `cargo xtask soak --only
//! faults` runs these tests with their full counts.

mod chains;
mod destination;
mod liar;
mod lies;
mod memory_group;
mod sharing;
mod short_memory;
mod sources;
mod stage;

use fastrand::Rng;
use stage::{Stage, Tally};
use vm::harness::held;

/// Number of children forked per injection.
const CHILDREN: u64 = 3;
/// Number of test fixtures (`Stage`) that run in parallel. Injecting a fault consists mostly of waiting.
const STAGES: u64 = 3;

/// Runs `injections` injections, cycling through `faults`, and prints the outcomes.
fn inject_all<F: Copy + std::fmt::Debug + Sync>(
    what: &str,
    (seed, injections): (u64, u64),
    faults: &[F],
    inject: impl Fn(&mut Stage, &mut Rng, F) -> Vec<String> + Sync,
    start: impl Fn(u64) -> Stage + Sync,
) {
    let (inject, start) = (&inject, &start);
    let tally = std::sync::Mutex::new(Tally::default());
    std::thread::scope(|scope| {
        for of in 0..STAGES.min(injections) {
            let tally = &tally;
            scope.spawn(move || {
                let mut rng = Rng::with_seed(seed.wrapping_mul(STAGES).wrapping_add(of));
                let mut stage = start(rng.u64(..));
                for number in (of..injections).step_by(usize::try_from(STAGES).unwrap()) {
                    let fault = faults[usize::try_from(number).unwrap() % faults.len()];
                    println!("injection {number}: {fault:?}");
                    let outcomes = inject(&mut stage, &mut rng, fault);
                    tally.lock().unwrap().note(fault, outcomes);
                    stage.clear();
                }
                stage.shut_down();
            });
        }
    });
    let tally = tally.into_inner().unwrap();
    tally.print();
    held(what, tally.injections());
}

/// Asserts that every outcome is in `allowed`.
fn assert_only(outcomes: &[String], allowed: &[&str]) {
    assert!(outcomes.iter().all(|outcome| allowed.contains(&outcome.as_str())), "{outcomes:?}, expected only {allowed:?}");
}
