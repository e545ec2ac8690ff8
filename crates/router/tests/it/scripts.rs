//! Runs the fuzz target on random input, and on its corpus.

use router::testing::{fuzz, seeds};

#[test]
fn random_scripts_keep_the_invariants() {
    let seed = std::env::var("FARFORK_SEED").map_or_else(|_| fastrand::u64(..), |seed| seed.parse().unwrap());
    let count = if std::env::var("FARFORK_COUNT").as_deref() == Ok("full") { 100_000 } else { 2000 };
    println!("FARFORK_SEED={seed}");

    let mut rng = fastrand::Rng::with_seed(seed);
    let starts = seeds();
    for _ in 0..count {
        let (_, start) = &starts[rng.usize(..starts.len())];
        let mut script = start[..rng.usize(..=start.len())].to_vec();
        script.extend((0..rng.usize(..1500)).map(|_| if rng.u8(..4) == 0 { 0 } else { rng.u8(..) }));
        fuzz(&script);
    }
}

#[test]
fn corpus_has_the_current_seeds() {
    for (name, bytes) in seeds() {
        let path = format!("{}/../../fuzz/corpus/router/{name}", env!("CARGO_MANIFEST_DIR"));
        if std::env::var_os("FARFORK_BLESS").is_some() {
            std::fs::write(&path, &bytes).unwrap();
        }
        assert_eq!(std::fs::read(&path).unwrap(), bytes, "{name} differs; FARFORK_BLESS=1 rewrites it");
    }
}

#[test]
fn corpus_replays() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/corpus/router");
    let entries: Vec<_> = std::fs::read_dir(directory).unwrap().collect();
    assert!(!entries.is_empty());
    for entry in entries {
        fuzz(&std::fs::read(entry.unwrap().path()).unwrap());
    }
}
