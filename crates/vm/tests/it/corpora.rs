//! Runs the fuzz targets on their saved inputs (corpora), both unchanged and mutated.

use chaos::corpus;
use vm::fuzzing::TARGETS;
use vm::harness::{class, count, held, host, parent, seed};

#[test]
fn corpora_and_their_mutations_replay() {
    let rounds = count(3000, 100_000);
    corpus::replay(&TARGETS, seed(), rounds);
    held("mutated inputs for each of the parsers", rounds);
}

/// Generates the fuzz corpus seeds from this build's output. To write them to disk, run `FARFORK_BLESS=1 cargo nextest run
/// --all-features -E 'test(seeds)'`.
#[test]
fn corpus_seeds_can_be_regenerated() {
    let host = host();
    let manifest = parent(&host, class(4, 2)).freeze(&host).unwrap().image.manifest().unwrap();
    let head = manifest.head();
    let hash_page = [&64u16.to_le_bytes()[..], &manifest.pages(0)[0].encode()].concat();
    let seeds = [("head", head.encode().unwrap()), ("hash_page", hash_page), ("machine_state", head.state.clone())];
    let of_changes = [("changes", vm::fuzzing::changes_seed()), ("sent_patch", vm::fuzzing::sent_patch_seed(&head.state))];
    let seeds = seeds.into_iter().chain(of_changes).map(|(name, seed)| (name, "seed", seed));
    for (name, file, seed) in vm::fuzzing::guest_seeds() {
        corpus::seed(&TARGETS, name, file, &seed);
    }
    // Add each message to the corpora of both directions (to and from a worker). The parser for the opposite direction rejects
    // the message or decodes it as a different one.
    let messages = vm::fuzzing::message_seeds(&head.state);
    let messages =
        messages.iter().flat_map(|(name, message)| ["from_worker", "to_worker"].map(|target| (target, *name, message.clone())));
    for (name, file, seed) in seeds.chain(messages) {
        corpus::seed(&TARGETS, name, file, &seed);
    }
}
