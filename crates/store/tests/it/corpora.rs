//! Runs the fuzz targets on their saved inputs (corpora), both unchanged and mutated.

use std::fs;

use chaos::corpus;
use store::archive::Import;
use store::fuzzing::TARGETS;
use store::{Effort, record};

use crate::common::{Sample, count, directory, files, open, seed};

#[test]
fn corpora_and_their_mutations_replay() {
    let rounds = count(2000, 100_000);
    corpus::replay(&TARGETS, seed(), rounds);
    println!("held: {rounds} mutated inputs for each of the parsers");
}

/// Mutations of inputs that a parser rejects at once would test nothing.
#[test]
fn corpora_contain_valid_inputs() {
    assert!(corpus::entries("pack").iter().any(|pack| record::decode(pack).is_ok()));
    assert!(corpus::entries("image_file").iter().any(|file| Import::begin(&file[..]).is_ok()));
}

/// Generates seeds for the corpora from this version's encoders; `FARFORK_BLESS=1` writes them.
#[test]
fn corpus_seeds_can_be_regenerated() {
    let root = directory();
    let store = open(&root);
    let sample = Sample::new([1, 0, 2]);
    sample.save(&store, "a");
    store.collect(None, Effort::Full).unwrap();
    for (target, suffix) in [("pack", ".pack"), ("pack_index", ".index")] {
        corpus::seed(&TARGETS, target, "seed", &fs::read(&files(&root, suffix)[0]).unwrap());
    }
    let start = &sample.archive()[..4096 + sample.blobs[&sample.digest].len()];
    corpus::seed(&TARGETS, "image_file", "manifest", &[start, &sample.blobs[&sample.first_page()]].concat());
}
