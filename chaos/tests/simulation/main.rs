//! Simulates whole clusters in virtual time, once for each of many random seeds.

use chaos::simulation::{Flaw, run};
use vm::harness::{count, held, seed};

#[test]
fn invariants_hold_and_work_finishes_under_faults() {
    let first = seed();
    let seeds = count(200, 1000);
    let (mut entries, mut tasks, mut answered, mut slowest) = (0, 0, 0, (0, 0));
    let mut faults = std::collections::BTreeMap::new();
    for seed in first..first + seeds {
        let ran = run(seed, None).unwrap_or_else(|violation| panic!("FARFORK_SEED={seed}: {violation}"));
        (entries, tasks, answered) = (entries + ran.entries, tasks + ran.tasks, answered + ran.answered);
        slowest = slowest.max((ran.quiet_ms, seed));
        ran.faults.into_iter().for_each(|(kind, count)| *faults.entry(kind).or_insert(0) += count);
    }
    println!("{seeds} seeds: {entries} entries, {tasks} tasks finished, {answered} responses, {faults:?}");
    println!("slowest to finish: seed {1}, {0} ms after its last fault", slowest.0, slowest.1);
    assert!(tasks > seeds && answered > seeds && faults.len() > 4, "the simulation did too little work");
    held("simulated clusters without a violation", seeds);
}

#[test]
fn runs_are_deterministic() {
    let first = seed();
    for seed in first..first + count(20, 200) {
        assert_eq!(run(seed, None), run(seed, None), "seed {seed}");
    }
}

/// The simulation detects every deliberate bug: with the bug enabled, at least one seed violates an invariant.
#[test]
fn every_flaw_is_detected() {
    const SEEDS_MAX: u64 = 2000;
    let first = seed();
    for flaw in Flaw::ALL {
        let caught =
            (0..SEEDS_MAX).find_map(|number| run(first + number, Some(flaw)).err().map(|violation| (number + 1, violation)));
        let (seeds, violation) = caught.unwrap_or_else(|| panic!("{flaw:?} was not noticed in {SEEDS_MAX} seeds"));
        println!("{flaw:?}: after {seeds} seeds: {}", violation.what);
    }
}
