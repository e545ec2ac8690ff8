//! Replays the corpora in `fuzz/corpus`, unchanged and mutated, in ordinary tests without a fuzzer.

use std::fs;
use std::path::{Path, PathBuf};

use fastrand::Rng;

/// A fuzz target: its name, which is also the name of its corpus, and the function that processes one input.
pub type Target = (&'static str, fn(&[u8]));

/// Returns the inputs of a target's corpus, sorted by file name.
///
/// # Panics
/// If the corpus is empty or cannot be read.
#[must_use]
pub fn entries(target: &str) -> Vec<Vec<u8>> {
    let directory = directory(target);
    let listed = fs::read_dir(&directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    let mut paths: Vec<_> = listed.map(|entry| entry.expect("failed to read a directory entry").path()).collect();
    paths.sort();
    assert!(!paths.is_empty(), "the corpus of {target} is empty");
    paths.iter().map(|path| fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))).collect()
}

/// Returns `entry` with a few random changes, insertions, deletions or truncations.
#[must_use]
pub fn mutated(entry: &[u8], rng: &mut Rng) -> Vec<u8> {
    let mut bytes = entry.to_vec();
    for _ in 0..rng.usize(1..6) {
        let at = rng.usize(0..=bytes.len());
        match rng.u8(0..4) {
            0 if at < bytes.len() => bytes[at] = rng.u8(..),
            1 => bytes.insert(at, [0, 1, 0x7F, 0x80, 0xFF][rng.usize(0..5)]),
            2 if at < bytes.len() => drop(bytes.remove(at)),
            _ => bytes.truncate(at),
        }
    }
    bytes
}

/// Runs each target on every input of its corpus, and then on `mutations` mutated inputs.
///
/// # Panics
/// If a corpus is empty or unreadable, or a target panics.
pub fn replay(targets: &[Target], seed: u64, mutations: u64) {
    let mut rng = Rng::with_seed(seed);
    for (name, target) in targets {
        let entries = entries(name);
        entries.iter().for_each(|entry| target(entry));
        for _ in 0..mutations {
            target(&mutated(&entries[rng.usize(0..entries.len())], &mut rng));
        }
    }
}

/// Runs a target on a seed input, and writes the input to the corpus if `FARFORK_BLESS` is set.
///
/// # Panics
/// If the target does not exist or panics, or the seed cannot be written.
pub fn seed(targets: &[Target], name: &str, file: &str, bytes: &[u8]) {
    let (_, target) = targets.iter().find(|(target, _)| *target == name).unwrap_or_else(|| panic!("no target {name}"));
    target(bytes);
    if std::env::var_os("FARFORK_BLESS").is_some() {
        let path = directory(name).join(file);
        let written = fs::create_dir_all(directory(name)).and_then(|()| fs::write(&path, bytes));
        written.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }
}

fn directory(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus").join(target)
}
