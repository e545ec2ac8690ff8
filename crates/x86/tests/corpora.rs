//! Replays and mutates the fuzz corpus, and runs random code.

use std::fs;
use std::path::Path;

use fastrand::Rng;
use x86::fuzzing::{guest_code, seeds, translated_code};

/// As in `vm::harness`, FARFORK_COUNT chooses the number of cases and FARFORK_SEED the seed.
fn count_and_seed(quick: u64, full: u64) -> (u64, u64) {
    let count = if std::env::var("FARFORK_COUNT").is_ok_and(|count| count == "full") { full } else { quick };
    let seed =
        std::env::var("FARFORK_SEED").map_or_else(|_| u64::from(fastrand::u32(..)), |seed| seed.parse().expect("a number"));
    println!("FARFORK_SEED={seed}");
    (count, seed)
}

#[test]
fn arbitrary_guest_code_stays_in_guest_memory() {
    replay_and_mutate("guest_code", guest_code, 10_000, 1_000_000);
}

#[test]
fn arbitrary_translated_code_stays_in_guest_memory() {
    // A round takes about 4 ms.
    replay_and_mutate("translated_code", translated_code, 2_000, 100_000);
}

/// `FARFORK_BLESS=1` writes the corpus seeds.
fn replay_and_mutate(name: &str, target: fn(&[u8]), quick_rounds: u64, full_rounds: u64) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus").join(name);
    if std::env::var_os("FARFORK_BLESS").is_some() {
        fs::create_dir_all(&corpus).unwrap();
        seeds().iter().for_each(|(name, bytes)| fs::write(corpus.join(name), bytes).unwrap());
    }
    let mut paths: Vec<_> = fs::read_dir(corpus).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let entries: Vec<_> = paths.iter().map(|path| fs::read(path).unwrap()).collect();
    entries.iter().for_each(|entry| target(entry));
    let (rounds, seed) = count_and_seed(quick_rounds, full_rounds);
    let mut rng = Rng::with_seed(seed);
    for round in 0..rounds {
        let mut code = if round % 2 == 0 { entries[rng.usize(..entries.len())].clone() } else { vec![0; rng.usize(8..80)] };
        if round % 2 == 0 {
            // Randomize the first eight bytes, which seed the guest's initial state, and mutate a few bytes of the code.
            rng.fill(&mut code[..8]);
            for _ in 0..rng.u8(..5) {
                let at = rng.usize(8..code.len());
                code[at] = rng.u8(..);
            }
        } else {
            rng.fill(&mut code);
        }
        target(&code);
    }
    println!("held: {rounds} programs, mutated and of random bytes");
}
