//! Runs the fuzz targets on their stored corpora, both unchanged and mutated.

use chaos::corpus;
use pages::fuzzing::TARGETS;
use pages::wire::samples;

use crate::common::{count, identity, seed};

#[test]
fn corpora_and_their_mutations_do_not_panic() {
    let rounds = count(3000, 1_000_000);
    corpus::replay(&TARGETS, seed(), rounds);
    println!("held: {rounds} mutated inputs for each of the parsers");
}

/// Generates seeds for the corpora from this version's encoders; `FARFORK_BLESS=1` writes them.
#[test]
fn corpus_seeds_can_be_regenerated() {
    for (name, frame) in samples::requests() {
        corpus::seed(&TARGETS, "page_request", name, &frame);
    }
    for (name, frame) in samples::answers() {
        corpus::seed(&TARGETS, "page_answer", name, &frame);
    }
    let identity = identity();
    corpus::seed(&TARGETS, "certificate", "der", identity.certificate().der());
    corpus::seed(&TARGETS, "certificate", "pem", identity.certificate_pem().as_bytes());
}
