//! Simulates a cluster of Raft members in virtual time, with power failures and network partitions, and checks the history of
//! client calls. See [`world`] for the members, and [`clients`] for the requests.

mod clients;
mod first;
mod world;

use vm::harness::{count, held, seed};

use clients::Flaw;
use world::{Outcome, simulate};

fn check_seeds(seeds: std::ops::Range<u64>) -> Outcome {
    seeds.fold(Outcome::default(), |sum, seed| {
        let outcome = simulate(seed, None).unwrap_or_else(|violation| panic!("FARFORK_SEED={seed}: {violation}"));
        sum + outcome
    })
}

#[test]
fn histories_are_linearizable_under_faults() {
    let first = seed();
    let seeds = count(8, 40);
    let Outcome { calls, unanswered, crashes, cuts, leaders } = check_seeds(first..first + seeds);
    println!("{calls} calls, {unanswered} of them without a response; {crashes} crashes, {cuts} partitions, {leaders} leaders");
    assert!(
        calls > seeds * 50 && crashes > seeds / 2 && cuts > seeds / 2 && leaders > seeds,
        "the runs had too few calls or faults"
    );
    held("runs with disk and network faults that were linearizable and converged", seeds);
}

/// Each planted flaw must make the checks fail.
#[test]
fn planted_flaws_are_detected() {
    let first = seed();
    for flaw in [Flaw::LostFsync, Flaw::StaleRead, Flaw::KeyDropped] {
        let found =
            (0..200).find_map(|number| simulate(first + number, Some(flaw)).err().map(|violation| (number + 1, violation)));
        let (seeds, violation) =
            found.unwrap_or_else(|| panic!("{flaw:?} was not detected with 200 seeds from FARFORK_SEED={first}"));
        println!("{flaw:?}: detected with seed {seeds}: {}", violation.lines().next().unwrap_or_default());
    }
}
