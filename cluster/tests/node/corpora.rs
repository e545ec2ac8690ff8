//! Replays the corpora of the fuzz targets, with mutations.

use chaos::corpus;
use farfork::cli;
use vm::harness::{count, held, seed};

const STORAGE_TARGETS: [corpus::Target; 4] = [
    ("artifact_manifest", artifact::fuzzing::manifest),
    ("artifact_index", artifact::fuzzing::index),
    ("bucket_objects", bucket::fuzzing::objects),
    ("backup_manifest", backup::fuzzing::manifest),
];

#[test]
fn corpora_replay_with_mutations() {
    let rounds = count(3000, 20_000);
    corpus::replay(&node::fuzzing::TARGETS, seed(), rounds);
    corpus::replay(&coordinator::fuzzing::TARGETS, seed(), rounds);
    corpus::replay(&cli::fuzzing::TARGETS, seed(), rounds);
    corpus::replay(&jobs::fuzzing::TARGETS, seed(), rounds);
    corpus::replay(&STORAGE_TARGETS, seed(), rounds);
    corpus::replay(&dockerfile::fuzzing::TARGETS, seed(), rounds);
    corpus::replay(&docker::fuzzing::TARGETS, seed(), rounds);
    held("mutated inputs for each of the parsers", rounds);
}

/// Checks that the stored fuzzing seeds match those that this version generates. `FARFORK_BLESS=1` rewrites them.
#[test]
fn corpus_seeds_can_be_regenerated() {
    for (target, name, bytes) in node::fuzzing::seeds() {
        corpus::seed(&node::fuzzing::TARGETS, target, name, &bytes);
    }
    for (target, name, bytes) in coordinator::fuzzing::seeds() {
        corpus::seed(&coordinator::fuzzing::TARGETS, target, name, &bytes);
    }
    for (target, name, bytes) in cli::fuzzing::seeds() {
        corpus::seed(&cli::fuzzing::TARGETS, target, name, &bytes);
    }
    for (target, name, bytes) in
        artifact::fuzzing::seeds().into_iter().chain(bucket::fuzzing::seeds()).chain(backup::fuzzing::seeds())
    {
        corpus::seed(&STORAGE_TARGETS, target, name, &bytes);
    }
    for (target, name, bytes) in dockerfile::fuzzing::seeds() {
        corpus::seed(&dockerfile::fuzzing::TARGETS, target, name, &bytes);
    }
    for (target, name, bytes) in docker::fuzzing::seeds() {
        corpus::seed(&docker::fuzzing::TARGETS, target, name, &bytes);
    }
    for (name, bytes) in e2b::fuzzing::SEEDS {
        corpus::seed(&cli::fuzzing::TARGETS, "gateway", name, bytes);
    }
    for (target, name, bytes) in jobs::fuzzing::seeds() {
        corpus::seed(&jobs::fuzzing::TARGETS, target, name, &bytes);
    }
}
