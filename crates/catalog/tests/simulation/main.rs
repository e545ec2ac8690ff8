//! Runs the real executor, planner, Raft and stores of a small cluster in virtual time, under random work and faults.
//!
//! | module | contents |
//! |---|---|
//! | `world` | the hosts, the network, and what must be true of their disks |
//! | `process` | one incarnation of a node: Raft, the executor, and a model of the reconciler |
//! | `adapters` | the executor's view of a process, and the planted bugs |
//! | `clients` | a model of the operations that create and remove objects |
//! | `run` | the faults, and the checks after they have stopped |
//!
//! A seed fixes the cluster, and the random choices of work and faults. Raft draws its own timeouts, so a failure may need
//! several runs of its seed; each prints the events that led to it.

mod adapters;
mod clients;
#[expect(dead_code, reason = "Raft's own tests use the rest")]
#[path = "../../../consensus/tests/raft/fickle.rs"]
mod fickle;
mod process;
mod run;
mod world;

use std::collections::BTreeMap;

use adapters::Bug;
use run::simulate;

fn first_seed() -> u64 {
    std::env::var("FARFORK_SEED").map_or_else(|_| u64::from(fastrand::u32(..)), |seed| seed.parse().expect("a number"))
}

#[test]
fn nothing_is_lost_or_leaked_and_copies_converge() {
    let usual = if std::env::var("FARFORK_COUNT").is_ok_and(|count| count == "full") { 100 } else { 12 };
    let seeds = std::env::var("FARFORK_SEEDS").map_or(usual, |seeds| seeds.parse().expect("a number"));
    let first = first_seed();
    println!("FARFORK_SEED={first}");
    let mut counts = BTreeMap::<&str, u64>::new();
    for seed in first..first + seeds {
        let events = simulate(seed, None).unwrap_or_else(|failure| panic!("FARFORK_SEED={seed}: {failure}"));
        events.into_iter().for_each(|(event, count)| *counts.entry(event).or_default() += count);
    }
    println!("held: {seeds} simulated clusters lost and leaked nothing: {counts:?}");
    for event in ["template", "checkpoint", "pause", "commit", "job", "removal", "crash", "fetch", "Removed", "Surplus"] {
        assert!(seeds < usual || counts.contains_key(event), "no run had the event {event:?}");
    }
}

#[test]
fn planted_bugs_are_found() {
    let first = first_seed();
    for (bug, symptom) in [
        (Bug::ForgetsRepairs, "was deleted as removed"),
        (Bug::OwnsEverything, "of another cluster"),
        (Bug::DeletesByStaleState, "was deleted as removed"),
        (Bug::DropsHolds, "is on no disk"),
        (Bug::TrimsUnconfirmed, "was trimmed"),
        (Bug::NeverStamps, "leaked"),
        (Bug::IgnoresZones, "zones"),
    ] {
        let found = (first..first + 150)
            .find_map(|seed| simulate(seed, Some(bug)).err().filter(|of| of.cause.contains(symptom)).map(|of| (seed, of)));
        let (seed, failure) = found.unwrap_or_else(|| panic!("{bug:?} was not found with 150 seeds from FARFORK_SEED={first}"));
        println!("{bug:?}: found with seed {seed}, after {} others: {}", seed - first, failure.cause);
    }
}
