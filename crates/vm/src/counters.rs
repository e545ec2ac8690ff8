//! Counters of the work that this process has done on the RAM of images.

use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes that were copied for freezes: by machines into layers, between layers, and as loose pages.
pub static COPIED_BYTES: Counter = Counter(AtomicU64::new(0));
/// Bytes that were hashed for manifests.
pub static HASHED_BYTES: Counter = Counter(AtomicU64::new(0));

/// A total that only grows.
#[derive(Debug)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Returns the total.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }
}
