//! Runs a small cluster in virtual time, under random work and faults. Its nodes have the real services, routes, reconciler,
//! catalog, Raft and stores. Only guests, the network and the log's disk are simulated.
//!
//! | module | contents |
//! |---|---|
//! | `scheduler` | virtual time: one runtime for each process, all advanced in steps |
//! | `runtime`, `sys` | a fixed order of blocking calls; seeded randomness and a virtual wall clock |
//! | `world` | the hosts, and the record of what users have been told |
//! | `process` | one incarnation of a node |
//! | `network` | Raft's messages and the streams of API requests |
//! | `engine`, `agent` | guests whose memory is one number |
//! | `observer` | checks the catalog's deletions, and plants bugs |
//! | `clients`, `http` | the requests of users |
//! | `run` | the faults, and the checks after they have stopped |
//! | `scripts` | races, refusals, a backup, a recovery and groups, with chosen faults |
//! | `scale` | counts of messages in clusters of different sizes |
//!
//! A seed fixes the whole run. A failure prints the events that led to it; `FARFORK_LOG` adds the nodes' logs.

mod agent;
mod clients;
mod engine;
#[expect(dead_code, reason = "Raft's own tests use the rest")]
#[path = "../../../consensus/tests/raft/fickle.rs"]
mod fickle;
mod http;
mod network;
mod observer;
mod process;
mod run;
mod runtime;
mod scale;
mod scheduler;
mod scripts;
mod sys;
mod world;

use std::collections::BTreeMap;

use observer::Bug;
use scheduler::simulate;
use scripts::Script;
use world::Scenario;

/// Number of seeds within which a planted bug must be found.
const SEEDS_FOR_A_BUG: u64 = 150;

fn first_seed() -> u64 {
    std::env::var("FARFORK_SEED").map_or_else(|_| u64::from(fastrand::u32(..)), |seed| seed.parse().expect("a number"))
}

/// Returns the number of seeds: `FARFORK_SEEDS`, or else the count for `make test` or for `make soak`.
fn seeds(quick: u64, full: u64) -> u64 {
    let usual = if std::env::var("FARFORK_COUNT").is_ok_and(|count| count == "full") { full } else { quick };
    std::env::var("FARFORK_SEEDS").map_or(usual, |seeds| seeds.parse().expect("a number"))
}

#[test]
fn nothing_is_lost_duplicated_or_leaked_and_copies_converge() {
    let seeds = seeds(3, 60);
    let first = first_seed();
    println!("FARFORK_SEED={first}");
    let mut counts = BTreeMap::<String, u64>::new();
    for seed in first..first + seeds {
        let report = simulate(seed, Scenario::Faults(None));
        if let Some(violation) = report.violation {
            panic!("FARFORK_SEED={seed}: {violation}\n{}", report.events.join("\n"));
        }
        report.counts.into_iter().for_each(|(event, count)| *counts.entry(event).or_default() += count);
    }
    println!("held: {seeds} simulated clusters lost, duplicated and leaked nothing: {counts:?}");
    // A few seeds may lack any one of the rarer events.
    let rare = if seeds >= 30 {
        "adopt lifetime rollback snapshot mount volumes/attach flush command job crash partition repair drain stop move-writer Surplus"
    } else {
        ""
    };
    for event in format!("build fork write pause resume fetch Removed {rare}").split_whitespace() {
        assert!(seeds < 3 || counts.contains_key(event), "no run had the event {event:?}");
    }
}

#[test]
fn a_seed_gives_the_same_events_in_every_run() {
    let first = first_seed();
    println!("FARFORK_SEED={first}");
    for seed in first..first + seeds(1, 5) {
        let [one, other] = [(); 2].map(|()| simulate(seed, Scenario::Faults(None)).events);
        let difference = one.iter().zip(&other).find(|(one, other)| one != other);
        assert_eq!((difference, one.len()), (None, other.len()), "FARFORK_SEED={seed}");
        assert!(one.len() > 20, "FARFORK_SEED={seed}: too few events: {one:?}");
    }
}

#[test]
fn messages_of_a_node_do_not_grow_with_the_cluster() {
    let usual = if seeds(0, 1) == 0 { "10,30" } else { "10,100,300" };
    let (sizes, seed) = (std::env::var("FARFORK_NODES").unwrap_or_else(|_| usual.to_owned()), first_seed());
    println!("FARFORK_SEED={seed}");
    let mut smallest = None;
    for nodes in sizes.split(',').map(|nodes| nodes.parse().expect("a number")) {
        let report = simulate(seed, Scenario::Scale(nodes));
        assert_eq!(report.violation, None, "{nodes} nodes");
        let counts: BTreeMap<_, _> = report.counts.into_iter().filter(|(name, _)| name.contains(' ')).collect();
        println!("{nodes} nodes: {counts:#?}");
        for (name, least) in smallest.get_or_insert_with(|| counts.clone()) {
            // A periodic report to the voters may fall into any count, and the outputs of two tasks may share a request. The margin
            // for these is far below one request per node.
            let limit = match name.as_str() {
                busy if busy.starts_with("Raft, busy") => continue,
                per_node if per_node.starts_with("requests to each node") => *least + 3,
                _ => *least * 3 / 2 + 6,
            };
            assert!(counts[name] <= limit, "{name}: {} with {nodes} nodes, and {least} with the fewest", counts[name]);
        }
    }
}

fn assert_passes(script: Script) {
    let first = first_seed();
    for seed in first..first + seeds(1, 20) {
        let report = simulate(seed, Scenario::Script(script));
        if let Some(violation) = report.violation {
            panic!("FARFORK_SEED={seed}: {violation}\n{}", report.events.join("\n"));
        }
    }
}

mod scripted {
    use super::*;

    #[test]
    fn a_new_lifetime_survives_concurrent_operations() {
        assert_passes(Script::Lifetimes);
    }

    #[test]
    fn no_label_changes_the_kind_of_a_machine() {
        assert_passes(Script::Labels);
    }

    #[test]
    fn requests_go_before_queued_tasks() {
        assert_passes(Script::Overtaking);
    }

    #[test]
    fn requests_for_memory_and_slots_go_before_queued_tasks() {
        assert_passes(Script::FullMemory);
        assert_passes(Script::FullSlots);
    }

    #[test]
    fn a_wait_for_tasks_continues_on_a_node_with_newer_ones() {
        assert_passes(Script::SecondWait);
    }

    #[test]
    fn a_wait_for_tasks_is_bounded_and_names_the_resource() {
        assert_passes(Script::GivingUp);
    }

    #[test]
    fn forks_go_before_tasks_that_fill_the_quota() {
        assert_passes(Script::FullQuota);
    }

    #[test]
    fn drains_and_stops_go_before_queued_tasks() {
        assert_passes(Script::Evacuation);
    }

    #[test]
    fn changes_leave_no_idempotency_keys() {
        assert_passes(Script::Keys);
    }

    #[test]
    fn tasks_do_not_wait_for_periodic_checks() {
        assert_passes(Script::Rounds);
    }

    #[test]
    fn an_old_replica_hides_no_machine_or_image() {
        assert_passes(Script::Replicas);
    }

    #[test]
    fn a_moving_machine_escapes_no_list_and_no_kill() {
        assert_passes(Script::Broadcasts);
    }

    #[test]
    fn a_kill_succeeds_during_a_pause_or_a_resume() {
        assert_passes(Script::Kills);
    }

    #[test]
    fn checkpoints_have_their_copies_and_outlast_later_ones_and_adoptions() {
        assert_passes(Script::Checkpoints);
    }

    #[test]
    fn a_resume_whose_node_crashes_leaves_its_machine_recoverable() {
        assert_passes(Script::LostResume);
    }

    #[test]
    fn a_checkpoint_without_an_image_keeps_no_base() {
        assert_passes(Script::StaleRecord);
    }

    #[test]
    fn a_collection_waits_for_a_cached_copy_that_is_busy() {
        assert_passes(Script::BusyCopy);
    }

    #[test]
    fn a_restarted_node_registers_before_it_writes() {
        assert_passes(Script::Restarts);
    }

    #[test]
    fn a_name_has_one_machine() {
        assert_passes(Script::Names);
    }

    #[test]
    fn names_and_networks_work_while_a_node_is_silent() {
        assert_passes(Script::SilentNode);
    }

    #[test]
    fn ends_are_listed_and_names_restored_after_a_restart() {
        assert_passes(Script::Ends);
    }

    #[test]
    fn a_node_gives_up_a_machine_that_another_owns() {
        assert_passes(Script::Superseded);
    }

    #[test]
    fn a_refused_adoption_moves_nothing() {
        assert_passes(Script::Adoption);
    }

    #[test]
    fn a_restore_finds_names_and_keeps_them_unique() {
        assert_passes(Script::Backup);
    }

    #[test]
    fn stores_bring_back_all_writes_after_a_recovery() {
        assert_passes(Script::Recovery);
    }

    #[test]
    fn a_stop_keeps_its_machine_whenever_the_quorum_fails() {
        assert_passes(Script::Stops);
    }

    #[test]
    fn a_machine_that_was_saved_without_a_quorum_keeps_its_bases() {
        assert_passes(Script::SavedBases);
    }

    #[test]
    fn no_node_calls_a_machine_unknown_that_was_saved_without_a_quorum() {
        assert_passes(Script::SavedLookups);
    }

    #[test]
    fn volume_follows_its_writer_and_keeps_the_writes_of_others() {
        assert_passes(Script::Volumes);
    }

    #[test]
    fn group_is_one_unit_in_every_operation() {
        assert_passes(Script::Groups);
    }

    #[test]
    fn faults_split_no_group_and_leave_no_partial_copy() {
        assert_passes(Script::GroupFaults);
    }

    #[test]
    fn a_machine_survives_each_loss_of_its_node() {
        assert_passes(Script::Takeovers(None));
    }

    #[test]
    fn only_machines_that_work_and_want_to_survive_are_saved() {
        assert_passes(Script::BackgroundSaves);
    }

    #[test]
    fn a_machine_keeps_running_without_its_standby_or_a_quorum() {
        assert_passes(Script::LostOthers);
    }

    #[test]
    fn a_killed_machine_never_returns() {
        assert_passes(Script::StaysDead(None));
    }

    #[test]
    fn the_lifetime_of_a_resume_survives_its_node() {
        assert_passes(Script::ResumedLifetime);
    }

    #[test]
    fn the_base_of_a_branch_survives_its_node() {
        assert_passes(Script::OrphanBases);
    }

    #[test]
    fn a_group_survives_its_node() {
        assert_passes(Script::LostGroup);
    }

    #[test]
    fn a_writer_survives_with_its_volume_and_later_flushes_are_kept() {
        assert_passes(Script::LostWriter);
    }

    #[test]
    fn a_machine_runs_once_and_loses_nothing_in_one_way_partitions() {
        assert_passes(Script::OneWayCuts);
    }
}

/// Searches for a planted bug. `recorded_seed` has found it before, but a change to the nodes can give a seed another course.
fn assert_found(bug: Bug, symptom: &str, recorded_seed: u64) {
    let first = first_seed();
    for (misses, seed) in std::iter::once(recorded_seed).chain(first..first + SEEDS_FOR_A_BUG).enumerate() {
        let violation = simulate(seed, Scenario::Faults(Some(bug))).violation;
        if let Some(violation) = violation.filter(|violation| violation.contains(symptom)) {
            return println!("{bug:?}: found with seed {seed}, after {misses} others: {violation}");
        }
    }
    panic!("{bug:?} was not found with {SEEDS_FOR_A_BUG} seeds from FARFORK_SEED={first}");
}

mod finds {
    use super::*;

    #[test]
    fn a_repair_that_deletes_paused_machines() {
        assert_found(Bug::ForgetsRepairs, "was deleted as removed", 833_138_459);
    }

    #[test]
    fn deletion_of_another_clusters_files() {
        assert_found(Bug::OwnsEverything, "of another cluster", 1);
    }

    #[test]
    fn deletion_by_a_stale_replica() {
        assert_found(Bug::DeletesByStaleState, "was deleted as removed", 1);
    }

    #[test]
    fn deletion_of_a_file_before_its_record() {
        assert_found(Bug::DropsHolds, "is on no disk", 1);
    }

    #[test]
    fn an_unconfirmed_trim() {
        assert_found(Bug::TrimsUnconfirmed, "was trimmed", 1);
    }

    #[test]
    fn files_that_are_never_deleted() {
        assert_found(Bug::NeverStamps, "leaked", 1);
    }

    #[test]
    fn removal_of_a_base_that_is_in_use() {
        assert_found(Bug::IgnoresReferences, "refers to it", 1);
    }

    #[test]
    fn a_repeated_request_that_starts_a_second_job() {
        assert_found(Bug::IgnoresKeys, "two jobs", 1);
    }

    #[test]
    fn copies_in_one_zone() {
        assert_found(Bug::IgnoresZones, "zones", 1);
    }

    #[test]
    fn a_moved_machine_that_also_runs_at_its_source() {
        assert_found(Bug::IgnoresHandovers, "runs on the hosts", 1);
    }

    #[test]
    fn each_broken_rule_of_survival() {
        for (script, symptom) in [
            (Script::Takeovers(Some(Bug::PromotesEarly)), "runs on the hosts"),
            (Script::Takeovers(Some(Bug::RepliesEarly)), "continues from"),
            (Script::StaysDead(Some(Bug::ForgetsKills)), "although its kill was acknowledged"),
        ] {
            let violation = simulate(first_seed(), Scenario::Script(script)).violation;
            assert!(violation.as_ref().is_some_and(|violation| violation.contains(symptom)), "{script:?}: {violation:?}");
        }
    }
}
