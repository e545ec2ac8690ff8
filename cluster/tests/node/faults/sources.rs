//! Faults of the node that serves pages, and of the network path to it.

use std::time::Duration;

use chaos::relay::{Direction, Impairment, Probability, Rate};
use fastrand::Rng;
use rustix::process::Signal;
use vm::harness::{count, seed};

use super::stage::{IMAGE_BYTES, PAGE_DEADLINE, Stage, paced};
use super::{CHILDREN, assert_only, inject_all};
use crate::between::{listening, trust_each_other};

const BOTH: [Direction; 2] = [Direction::ToUpstream, Direction::ToClient];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    Stopped,
    StoppedBriefly,
    CutOff,
    CutOffBriefly,
    ResponsesBlocked,
    RequestsBlocked,
    AtOneMegabit,
    Losing,
    Corrupting,
    Duplicating,
    Reordering,
    /// One of two nodes that hold the image is killed. The variants below also affect one of two holders.
    OneOfTwoKilled,
    OneOfTwoStopped,
    OneOfTwoCutOff,
}

const FAULTS: [Fault; 15] = [
    Fault::Killed,
    Fault::Stopped,
    Fault::StoppedBriefly,
    Fault::CutOff,
    Fault::CutOffBriefly,
    Fault::ResponsesBlocked,
    Fault::RequestsBlocked,
    Fault::AtOneMegabit,
    Fault::Losing,
    Fault::Corrupting,
    Fault::Duplicating,
    Fault::Reordering,
    Fault::OneOfTwoKilled,
    Fault::OneOfTwoStopped,
    Fault::OneOfTwoCutOff,
];

#[test]
fn real_children_survive_source_faults_or_exit_with_a_reason() {
    let (seed, injections) = (seed(), count(30, 100));
    inject_all("faults of sources and of their network path", (seed, injections), &FAULTS, inject, |seed| {
        Stage::new(seed, &[], "")
    });
}

fn inject(stage: &mut Stage, rng: &mut Rng, fault: Fault) -> Vec<String> {
    let digest = stage.warm();
    let has_another = matches!(fault, Fault::OneOfTwoKilled | Fault::OneOfTwoStopped | Fault::OneOfTwoCutOff);
    let another = has_another.then(|| another_holder(stage, &digest));
    let holders = [Some(stage.holder()), another.as_ref().map(|(_, address)| address.clone())];
    let holders: Vec<&str> = holders.iter().flatten().map(String::as_str).collect();
    let mut pending = stage.start_fork(&digest, CHILDREN, &holders);
    stage.wait_until(&mut pending, rng.u64(1..IMAGE_BYTES));
    let chance = Probability::new(0.02 + 0.1 * rng.f64()).unwrap();
    match fault {
        Fault::Killed | Fault::OneOfTwoKilled => stage.source().signal(Signal::KILL),
        Fault::Stopped | Fault::OneOfTwoStopped => stage.source().signal(Signal::STOP),
        Fault::StoppedBriefly => {
            stage.source().signal(Signal::STOP);
            std::thread::sleep(random_outage(rng));
            stage.source().signal(Signal::CONT);
        }
        Fault::CutOff | Fault::OneOfTwoCutOff => stage.impair(&BOTH, Impairment::blocked()),
        Fault::CutOffBriefly => {
            stage.impair(&BOTH, Impairment::blocked());
            std::thread::sleep(random_outage(rng));
            stage.repair();
        }
        Fault::ResponsesBlocked => stage.impair(&[Direction::ToClient], Impairment::blocked()),
        Fault::RequestsBlocked => stage.impair(&[Direction::ToUpstream], Impairment::blocked()),
        Fault::AtOneMegabit => {
            stage.impair(&BOTH, Impairment { rate: Some(Rate::new(125_000)), ..paced() });
            std::thread::sleep(random_outage(rng) * 2);
            stage.repair();
        }
        Fault::Losing => stage.impair(&BOTH, Impairment { loss: chance, ..paced() }),
        Fault::Corrupting => stage.impair(&BOTH, Impairment { corrupt: chance, ..paced() }),
        Fault::Duplicating => stage.impair(&BOTH, Impairment { duplicate: chance, ..paced() }),
        Fault::Reordering => {
            let hold_back = Duration::from_millis(rng.u64(1..20));
            stage.impair(&BOTH, Impairment { reorder: chance, hold_back, ..paced() });
        }
    }
    let outcomes = pending.outcomes();
    match fault {
        // Duplicated and reordered packets are harmless, and if one of two holders fails, the other serves the pages.
        Fault::Duplicating | Fault::Reordering | Fault::OneOfTwoKilled | Fault::OneOfTwoStopped | Fault::OneOfTwoCutOff => {
            assert_only(&outcomes, &["complete"])
        }
        _ => assert_only(&outcomes, &["complete", "PAGE_SOURCE_LOST", "UNREACHABLE"]),
    }
    // Undo the fault. If the source survived, the image must work again.
    stage.repair();
    match fault {
        Fault::Killed | Fault::OneOfTwoKilled => stage.replace_source(),
        Fault::Stopped | Fault::OneOfTwoStopped => {
            stage.source().signal(Signal::CONT);
            stage.recovers(&digest);
        }
        _ => stage.recovers(&digest),
    }
    outcomes
}

/// Returns a random duration up to the page timeout.
fn random_outage(rng: &mut Rng) -> Duration {
    PAGE_DEADLINE.mul_f64(rng.f64())
}

/// Starts a third node and waits until the image has settled on it.
pub(super) fn another_holder(stage: &Stage, digest: &str) -> (crate::support::Node, String) {
    let (node, address) = listening(tempfile::tempdir().unwrap(), &[], "");
    trust_each_other(&[stage.source(), stage.destination(), &node]);
    let from = stage.source_address().to_string();
    node.json(&["fork", digest, "--from", &from]);
    assert_eq!(node.cli(&["watch", digest, "--timeout", "60s"]).code, Some(0));
    (node, address)
}
