//! The CPU workload of `bench soft`. Each round sorts, hashes, copies, follows pointers and interprets a small program, without
//! system calls. The argument is the number of rounds, and the output is a number that depends on all of the work.
#![forbid(unsafe_code)]
#![expect(clippy::cast_possible_truncation, reason = "truncation is intended")]

/// Number of words that each round sorts.
const SORTED: usize = 4096;
const COPIED: usize = 16_384;
const HASHED: usize = 16_384;
/// Length of the pointer chain. It must be a power of two for the chain to visit every element.
const CHAIN: u32 = 1 << 16;
const FOLLOWED: u32 = 32_768;
const INTERPRETED: u32 = 20_000;

fn main() {
    let rounds: u32 = std::env::args().nth(1).and_then(|rounds| rounds.parse().ok()).unwrap_or(1);
    // Build the pointer chain: each element holds the index of a distant element, and all elements form a single cycle
    // (Hull-Dobell theorem).
    let chain: Vec<u32> = (0..CHAIN).map(|at| at.wrapping_mul(24_693).wrapping_add(12_345) % CHAIN).collect();
    let mut words = vec![0; COPIED];
    let state = (0..rounds).fold(0x9e37_79b9_7f4a_7c15, |state, _| round(state, &chain, &mut words));
    println!("{state:016x}");
}

fn round(state: u64, chain: &[u32], words: &mut [u64]) -> u64 {
    let mut random = state | 1;
    let mut next = || {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random
    };
    let mut sorted: Vec<u64> = (0..SORTED).map(|_| next()).collect();
    sorted.sort_unstable();
    let middle = sorted[SORTED / 2];

    let hash = (0..HASHED).fold(0xcbf2_9ce4_8422_2325, |hash: u64, at| {
        let byte = sorted[at / 8 % SORTED] >> (at % 8 * 8) & 0xff;
        (hash ^ byte).wrapping_mul(0x0000_0100_0000_01b3)
    });

    let (from, to) = words.split_at_mut(COPIED / 2);
    from[0] = hash;
    to.iter_mut().zip(from.iter()).for_each(|(to, from)| *to = from.wrapping_add(middle));
    from.copy_from_slice(to);

    let end = (0..FOLLOWED).fold(middle as u32 % CHAIN, |at, _| chain[at as usize]);
    interpret(hash ^ from[COPIED / 4] ^ u64::from(end))
}

/// Interprets a loop for a toy machine with four registers.
fn interpret(seed: u64) -> u64 {
    const PROGRAM: [(u8, usize, usize); 8] =
        [(0, 1, 0), (1, 2, 1), (2, 0, 2), (3, 3, 0), (4, 1, 3), (0, 2, 3), (5, 0, 1), (1, 3, 2)];
    let mut registers = [seed, 1, 2, 3];
    let mut at = 0;
    for _ in 0..INTERPRETED {
        let (operation, to, from) = PROGRAM[at];
        let value = registers[from];
        match operation {
            0 => registers[to] = registers[to].wrapping_add(value),
            1 => registers[to] ^= value >> 3,
            2 => registers[to] = registers[to].wrapping_mul(value | 1),
            3 => registers[to] = registers[to].rotate_left(value as u32 & 63),
            4 => registers[to] = registers[to].wrapping_sub(value),
            _ => at = value as usize & 1,
        }
        at = (at + 1) % PROGRAM.len();
    }
    registers.iter().fold(0, |all, register| all ^ register)
}
