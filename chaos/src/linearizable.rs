//! A linearizability checker for histories of reads and writes on a single register.
//!
//! Uses the search of Wing and Gong with Lowe's memoisation: a state (the set of linearized calls and the register's value) is
//! explored only once.

use std::collections::HashSet;
use std::fmt::Debug;
use std::hash::Hash;

/// One client call in a recorded history: a read or write, with its start and end times.
#[derive(Clone, Debug)]
pub struct Call<V> {
    /// The operation.
    pub what: Operation<V>,
    /// Start time, on a clock that all clients share.
    pub began: u64,
    /// Time of the response. `None` if there was none: the call may have taken effect at any later time, or never.
    pub ended: Option<u64>,
}

/// An operation on the register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation<V> {
    /// A write of this value.
    Write(V),
    /// A read that returned this value.
    Read(V),
}

/// Checks that the history is linearizable.
///
/// # Errors
/// A listing of the calls, if the history is not linearizable.
pub fn check<V: Clone + Debug + Eq + Hash>(initial: &V, calls: &[Call<V>]) -> Result<(), String> {
    // A write without a response whose value was never read can be ignored.
    let is_seen = |value: &V| calls.iter().any(|call| call.what == Operation::Read(value.clone()));
    let mut calls: Vec<Call<V>> = calls
        .iter()
        .filter(|call| match &call.what {
            Operation::Write(value) => call.ended.is_some() || is_seen(value),
            Operation::Read(_) => call.ended.is_some(),
        })
        .cloned()
        .collect();
    calls.sort_by_key(|call| call.began);
    let mut search = Search { calls: &calls, tried: HashSet::new() };
    if search.can_linearize(&mut Done(vec![0; calls.len().div_ceil(64)]), initial) {
        return Ok(());
    }
    let lines: Vec<String> = calls.iter().map(|call| format!("  {:?}..{:?} {:?}", call.began, call.ended, call.what)).collect();
    Err(format!("the history is not linearizable (initial value {initial:?}):\n{}", lines.join("\n")))
}

/// Bit set of the calls linearized so far.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Done(Vec<u64>);

impl Done {
    fn has(&self, index: usize) -> bool {
        self.0[index / 64] >> (index % 64) & 1 == 1
    }

    fn flip(&mut self, index: usize) {
        self.0[index / 64] ^= 1 << (index % 64);
    }
}

struct Search<'a, V> {
    calls: &'a [Call<V>],
    tried: HashSet<(Done, V)>,
}

impl<V: Clone + Eq + Hash> Search<'_, V> {
    fn can_linearize(&mut self, done: &mut Done, value: &V) -> bool {
        let left: Vec<usize> = (0..self.calls.len()).filter(|index| !done.has(*index)).collect();
        let Some(first_end) = left.iter().filter_map(|index| self.calls[*index].ended).min() else { return true };
        if !self.tried.insert((done.clone(), value.clone())) {
            return false;
        }
        // A call can come next in the linear order only if it began before every remaining call ended.
        for index in left.into_iter().filter(|index| self.calls[*index].began < first_end) {
            let next = match &self.calls[index].what {
                Operation::Write(new) => new.clone(),
                Operation::Read(seen) if seen == value => value.clone(),
                Operation::Read(_) => continue,
            };
            done.flip(index);
            if self.can_linearize(done, &next) {
                return true;
            }
            done.flip(index);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(value: u32, began: u64, ended: impl Into<Option<u64>>) -> Call<u32> {
        Call { what: Operation::Write(value), began, ended: ended.into() }
    }

    fn read(value: u32, began: u64, ended: u64) -> Call<u32> {
        Call { what: Operation::Read(value), began, ended: Some(ended) }
    }

    #[test]
    fn known_histories_are_classified_correctly() {
        let good: &[&[Call<u32>]] = &[
            &[],
            &[read(0, 1, 2)],
            &[write(1, 1, 2), read(1, 3, 4)],
            // Concurrent calls may take effect in either order.
            &[write(1, 1, 10), read(0, 2, 3), read(1, 4, 5)],
            &[write(1, 1, 10), write(2, 2, 9), read(2, 11, 12), read(2, 13, 14)],
            &[write(1, 1, 10), write(2, 2, 9), read(1, 11, 12)],
            // A write without a response may take effect late, or never.
            &[write(1, 1, None), read(0, 2, 3), read(1, 4, 5), read(1, 6, 7)],
            &[write(1, 1, None), write(2, 3, 4), read(2, 5, 6), read(1, 7, 8)],
            &[write(1, 1, None), read(0, 9, 10)],
        ];
        let bad: &[&[Call<u32>]] = &[
            &[read(1, 1, 2)],
            &[write(1, 1, 2), read(0, 3, 4)],
            // Not linearizable: a read returns the new value, and a later read returns the old value.
            &[write(1, 1, 10), read(1, 2, 3), read(0, 4, 5)],
            &[write(1, 1, None), read(1, 2, 3), read(0, 4, 5)],
            // Not linearizable: the reads could only be explained if one write took effect twice.
            &[write(1, 1, None), write(2, 3, 4), read(1, 5, 6), write(3, 7, 8), read(1, 9, 10)],
            &[write(1, 1, 2), write(2, 3, 4), read(1, 5, 6)],
        ];
        good.iter().for_each(|calls| assert_eq!(check(&0, calls), Ok(()), "{calls:?}"));
        bad.iter().for_each(|calls| assert!(check(&0, calls).is_err(), "{calls:?}"));
    }

    /// Histories of a real register are accepted however their calls overlap, and a wrong read is rejected.
    #[test]
    fn histories_of_a_real_register_are_linearizable() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let (mut value, mut calls) = (0, Vec::new());
            for step in 0..60u64 {
                let at = step * 100;
                let (began, ended) = (at.saturating_sub(rng.u64(0..300)), at + rng.u64(1..300));
                if rng.bool() {
                    value = u32::try_from(step).unwrap() + 1;
                    calls.push(write(value, began, (rng.u8(0..8) > 0).then_some(ended)));
                } else {
                    calls.push(read(value, began, ended));
                }
            }
            assert_eq!(check(&0, &calls), Ok(()), "seed {seed}");
            let last = calls.iter().filter_map(|call| call.ended).max().unwrap();
            calls.push(read(1_000_000, last + 1, last + 2));
            assert!(check(&0, &calls).is_err(), "seed {seed}");
        }
    }
}
