//! Tracks the idempotency keys that this member generates, so that the cluster can forget them (decision 91).
//!
//! ```text
//!  open ── request ends ─┬─ committed, and every attempt got a response ──▶ finished ──▶ `ForgetKeys`, in batches
//!                        └─ otherwise ──▶ expires after a day, because an attempt may still reach the leader
//! ```

use std::collections::BTreeMap;

use control::command::Key;

/// Number of keys that one log entry removes.
const BATCH: usize = 128;

/// The keys of this member's requests.
#[derive(Default)]
pub(crate) struct KeyTracker {
    open: BTreeMap<Key, Attempts>,
    finished: Vec<Key>,
}

#[derive(Default)]
struct Attempts {
    /// Number of attempts whose outcome is unknown.
    in_doubt: u64,
    is_committed: bool,
}

impl KeyTracker {
    /// Starts tracking a key. The other methods ignore keys that are not tracked.
    pub(crate) fn open(&mut self, key: Key) {
        self.open.insert(key, Attempts::default());
    }

    /// Records an attempt before it is sent, so that a cancelled one stays in doubt.
    pub(crate) fn begin_attempt(&mut self, key: Key) {
        if let Some(attempts) = self.open.get_mut(&key) {
            attempts.in_doubt += 1;
        }
    }

    /// Records that an attempt was committed, or never will be.
    pub(crate) fn end_attempt(&mut self, key: Key, is_committed: bool) {
        if let Some(attempts) = self.open.get_mut(&key) {
            attempts.in_doubt -= 1;
            attempts.is_committed |= is_committed;
        }
    }

    /// Records that a key is not sent again. Returns the keys to forget, if they fill a batch.
    pub(crate) fn close(&mut self, key: Key) -> Option<Vec<Key>> {
        let attempts = self.open.remove(&key)?;
        if attempts.is_committed && attempts.in_doubt == 0 {
            self.finished.push(key);
        }

        (self.finished.len() >= BATCH).then(|| std::mem::take(&mut self.finished))
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn key_with_an_attempt_in_doubt_is_never_forgotten() {
        let mut tracker = KeyTracker::default();
        let keys: Vec<Key> = (0..=BATCH as u128).map(|number| Key(Uuid::from_u128(number))).collect();
        let mut batches = Vec::new();

        for &key in &keys {
            tracker.open(key);
            tracker.begin_attempt(key);
            if key != keys[0] {
                tracker.end_attempt(key, false);
            }
            tracker.begin_attempt(key);
            tracker.end_attempt(key, true);
            batches.extend(tracker.close(key));
        }

        assert_eq!(batches, [keys[1..].to_vec()]);
        assert!(tracker.open.is_empty() && tracker.finished.is_empty());
    }
}
