//! Tests of the transfer state machine: rule by rule, with random events against a naive model, and over a simulated network.

mod model;
mod network;
mod random;
mod rules;

use types::ExtentIndex;

use pages::transfer::ExtentId;

/// Returns the ID of the extent with this index in region 0.
fn at(extent: u32) -> ExtentId {
    ExtentId { region: 0, extent: ExtentIndex(extent) }
}

/// Returns the number of cases and the seed, from FARFORK_COUNT and FARFORK_SEED as in `vm::harness`.
fn cases_and_seed(quick: u32, full: u32) -> (u32, u64) {
    let cases = if std::env::var("FARFORK_COUNT").is_ok_and(|count| count == "full") { full } else { quick };
    let seed = std::env::var("FARFORK_SEED")
        .map_or_else(|_| u64::from(fastrand::u32(..)), |seed| seed.parse().expect("invalid FARFORK_SEED"));
    println!("FARFORK_SEED={seed}\nheld: {cases} cases");
    (cases, seed)
}
