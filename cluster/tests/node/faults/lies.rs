//! Dishonest holders, alone and together with an honest holder.

use fastrand::Rng;
use pages::fakes::Lie;
use std::time::Duration;
use vm::harness::{count, seed};

use super::liar::{Falsehood, Liar};
use super::stage::Stage;
use super::{CHILDREN, assert_only, inject_all};

#[derive(Clone, Copy, PartialEq, Eq)]
struct Fault {
    falsehood: Falsehood,
    /// Whether the liar is the only holder. Otherwise there is also an honest holder.
    is_alone: bool,
}

impl std::fmt::Debug for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}, {}", self.falsehood, if self.is_alone { "alone" } else { "beside an honest one" })
    }
}

const FALSEHOODS: [Falsehood; 14] = [
    Falsehood::Extents(Lie::Flipped),
    Falsehood::Extents(Lie::Swapped),
    Falsehood::Extents(Lie::Stale),
    Falsehood::Zeroed,
    Falsehood::Absent,
    Falsehood::Head,
    Falsehood::HashPages,
    Falsehood::Extents(Lie::Truncated),
    Falsehood::Extents(Lie::Unsolicited),
    Falsehood::Extents(Lie::Silent),
    Falsehood::Extents(Lie::Slow(Duration::from_millis(50))),
    Falsehood::Extents(Lie::Garbage),
    Falsehood::Extents(Lie::Twice),
    Falsehood::Extents(Lie::Bomb),
];

/// Returns whether digest verification detects this lie, which quarantines the holder for a while.
fn corrupts_content(falsehood: Falsehood) -> bool {
    matches!(falsehood, Falsehood::Extents(Lie::Flipped | Lie::Swapped | Lie::Stale) | Falsehood::Zeroed)
}

#[test]
fn real_children_never_see_falsified_pages() {
    let faults = FALSEHOODS.map(|falsehood| [true, false].map(|is_alone| Fault { falsehood, is_alone })).concat();
    let run = (seed(), count(28, 84));
    inject_all("lies of holders", run, &faults, inject, |seed| Stage::new(seed, &[], ""));
}

fn inject(stage: &mut Stage, rng: &mut Rng, Fault { falsehood, is_alone }: Fault) -> Vec<String> {
    let digest = stage.warm();
    let liar = Liar::start(stage.source(), stage.source_address(), &[stage.destination()]);
    liar.set_falsehood(falsehood, rng.u64(1..8), rng.u64(..));
    let (address, honest) = (liar.address().to_string(), stage.holder());
    let holders: &[&str] = if is_alone { &[&address] } else { &[&address, &honest] };
    let pending = stage.start_fork(&digest, CHILDREN, holders);
    let outcomes = pending.outcomes();
    match falsehood {
        _ if !is_alone => assert_only(&outcomes, &["complete"]),
        Falsehood::None | Falsehood::Extents(Lie::Slow(_)) => assert_only(&outcomes, &["complete"]),
        Falsehood::Head => assert_only(&outcomes, &["BAD_IMAGE"]),
        // No other holder has the extents that the liar withholds or falsifies.
        _ => assert_only(&outcomes, &["PAGE_SOURCE_LOST"]),
    }
    if is_alone {
        assert!(liar.told() > 0, "no falsified data was requested");
    }
    if corrupts_content(falsehood) && is_alone {
        let sources = stage.destination().json(&["show", &digest])["residency"]["sources"].clone();
        let is_liar = |source: &&serde_json::Value| source["node"] == liar.node().to_string();
        let liar = sources.as_array().unwrap().iter().find(is_liar).unwrap();
        assert_eq!(liar["state"], "quarantined", "{sources}");
    }
    // With an honest holder the fork succeeds.
    stage.assert_forks(&digest);
    for node in [stage.source(), stage.destination()] {
        assert_eq!(node.cli(&["trust", "rm", &liar.node().to_string()]).code, Some(0));
    }
    outcomes
}

#[test]
fn real_forks_succeed_once_the_only_holder_stops_lying() {
    let stage = Stage::new(seed(), &[], "");
    let digest = stage.warm();
    let liar = Liar::start(stage.source(), stage.source_address(), &[stage.destination()]);
    let fork = || stage.start_fork(&digest, 1, &[&liar.address().to_string()]).outcomes();
    liar.set_falsehood(Falsehood::Extents(Lie::Flipped), 1, 0);
    assert_only(&fork(), &["PAGE_SOURCE_LOST"]);
    liar.set_falsehood(Falsehood::None, 1, 0);
    crate::support::eventually("the holder's quarantine is over", || fork() == ["complete"]);
}

/// Negative control: with verification disabled, the first test's check does detect falsified pages.
#[test]
fn real_children_see_falsified_pages_without_verification() {
    let stage = Stage::new(seed(), &["--no-stream", "--no-replay", "--host-image-memory", "1MiB"], "verification");
    let liar = Liar::start(stage.source(), stage.source_address(), &[stage.destination()]);
    for _ in 0..20 {
        let digest = stage.warm();
        liar.set_falsehood(Falsehood::Extents(Lie::Flipped), 1, 0);
        let outcomes = stage.start_fork(&digest, CHILDREN, &[&liar.address().to_string()]).outcomes();
        assert_only(&outcomes, &["WRONG_PROOF", "IMAGE_POISONED"]);
        if outcomes.iter().any(|outcome| outcome == "WRONG_PROOF") {
            return;
        }
        stage.clear();
    }
    panic!("no child saw a falsified page");
}
