//! Counts the requests and connections that keep a machine awake.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The uses of one machine.
#[derive(Debug, Default)]
pub struct Uses {
    begun: AtomicU64,
    ended: AtomicU64,
}

/// A use in progress, which ends when this is dropped.
#[derive(Debug)]
pub struct Use(Arc<Uses>);

impl Uses {
    /// Begins a use.
    #[must_use]
    pub fn begin(self: &Arc<Self>) -> Use {
        self.begun.fetch_add(1, Ordering::SeqCst);
        Use(Arc::clone(self))
    }

    /// Returns the number of uses so far, or `None` while one is in progress.
    #[must_use]
    pub fn completed(&self) -> Option<u64> {
        // In this order, a use that begins between the two reads counts as in progress.
        let ended = self.ended.load(Ordering::SeqCst);
        (self.begun.load(Ordering::SeqCst) == ended).then_some(ended)
    }
}

impl Drop for Use {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::SeqCst);
    }
}
