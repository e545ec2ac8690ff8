//! Runs a small cluster in virtual time, under random work and faults. Its nodes have the real services, routes, reconciler,
//! catalog, Raft and stores. Only guests, the network and the log's disk are simulated.
//!
//! | module | contents |
//! |---|---|
//! | `scheduler` | virtual time: one runtime for each process, all advanced in steps |
//! | `world` | the hosts, and the record of what users have been told |
//! | `process` | one incarnation of a node |
//! | `network` | Raft's messages and the streams of API requests |
//! | `engine`, `agent` | guests whose memory is one number |
//! | `observer` | checks the catalog's deletions, and plants bugs |
//! | `clients` | the requests of users |
//! | `run` | the faults, and the checks after they have stopped |
//!
//! A seed fixes the cluster, and the random choices of work and faults. Raft draws its own timeouts, and IDs come from the real
//! clock, so a failure may need several runs of its seed. It prints the events that led to it; `FARFORK_LOG` adds the nodes' logs.

mod agent;
mod clients;
mod engine;
#[expect(dead_code, reason = "Raft's own tests use the rest")]
#[path = "../../../consensus/tests/raft/fickle.rs"]
mod fickle;
mod network;
mod observer;
mod process;
mod run;
mod scheduler;
mod world;

use std::collections::BTreeMap;

use observer::Bug;
use scheduler::simulate;
use types::Guard;

/// Number of seeds within which a planted bug must be found.
const SEEDS_FOR_A_BUG: u64 = 150;

fn first_seed() -> u64 {
    std::env::var("FARFORK_SEED").map_or_else(|_| u64::from(fastrand::u32(..)), |seed| seed.parse().expect("a number"))
}

#[test]
fn nothing_is_lost_duplicated_or_leaked_and_copies_converge() {
    let usual = if std::env::var("FARFORK_COUNT").is_ok_and(|count| count == "full") { 60 } else { 4 };
    let seeds = std::env::var("FARFORK_SEEDS").map_or(usual, |seeds| seeds.parse().expect("a number"));
    let first = first_seed();
    println!("FARFORK_SEED={first}");
    let mut counts = BTreeMap::<&str, u64>::new();
    for seed in first..first + seeds {
        let events = simulate(seed, None).unwrap_or_else(|failure| panic!("FARFORK_SEED={seed}: {failure}"));
        events.into_iter().for_each(|(event, count)| *counts.entry(event).or_default() += count);
    }
    println!("held: {seeds} simulated clusters lost, duplicated and leaked nothing: {counts:?}");
    // A few seeds may lack any one of the rarer events.
    let rare = if seeds >= 30 { "rollback snapshot mount flush job crash partition repair drain Surplus" } else { "" };
    for event in format!("build fork write pause resume fetch Removed {rare}").split_whitespace() {
        assert!(seeds < usual || counts.contains_key(event), "no run had the event {event:?}");
    }
}

fn assert_found(bug: Bug, symptom: &str) {
    let first = first_seed();
    for seed in first..first + SEEDS_FOR_A_BUG {
        if let Some(failure) = simulate(seed, Some(bug)).err().filter(|failure| failure.cause.contains(symptom)) {
            return println!("{bug:?}: found with seed {seed}, after {} others: {}", seed - first, failure.cause);
        }
    }
    panic!("{bug:?} was not found with {SEEDS_FOR_A_BUG} seeds from FARFORK_SEED={first}");
}

mod finds {
    use super::*;

    #[test]
    fn a_repair_that_deletes_paused_machines() {
        assert_found(Bug::ForgetsRepairs, "was deleted as removed");
    }

    #[test]
    fn deletion_of_another_clusters_files() {
        assert_found(Bug::OwnsEverything, "of another cluster");
    }

    #[test]
    fn deletion_by_a_stale_replica() {
        assert_found(Bug::DeletesByStaleState, "was deleted as removed");
    }

    #[test]
    fn deletion_of_a_file_before_its_record() {
        types::guards::disable_guard(Guard::Holds);
        assert_found(Bug::DropsHolds, "is on no disk");
    }

    #[test]
    fn an_unconfirmed_trim() {
        assert_found(Bug::TrimsUnconfirmed, "was trimmed");
    }

    #[test]
    fn files_that_are_never_deleted() {
        assert_found(Bug::NeverStamps, "leaked");
    }

    #[test]
    fn copies_in_one_zone() {
        assert_found(Bug::IgnoresZones, "zones");
    }

    #[test]
    fn a_moved_machine_that_also_runs_at_its_source() {
        types::guards::disable_guard(Guard::Fences);
        assert_found(Bug::IgnoresHandovers, "runs on the hosts");
    }
}
