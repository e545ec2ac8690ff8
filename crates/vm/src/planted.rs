//! Bugs that a test can plant in incremental freezes, to show that it would notice them. They spare the probe guest's own
//! pages, so that it keeps responding.

use std::sync::atomic::{AtomicU8, Ordering};

use serde::{Deserialize, Serialize};

static PLANTED: AtomicU8 = AtomicU8::new(0);

/// A bug that can be planted in a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Bug {
    /// A rebase drops the pages that were written after the freeze.
    RebaseDropsWrites = 1,
    /// A machine forgets its changes at a freeze, without waiting for the node's confirmation.
    FailedFreezeForgetsPages,
    /// A child sees the layer beneath a loose page.
    LoosePagesAreNotPlaced,
    /// A page that the guest has freed still counts as free after it was written again.
    WrittenPagesStayFree,
}

impl Bug {
    /// Plants this bug in this process.
    pub fn plant(self) {
        PLANTED.store(self as u8, Ordering::Relaxed);
    }

    /// Removes the planted bug from this process.
    pub fn remove() {
        PLANTED.store(0, Ordering::Relaxed);
    }

    pub(crate) fn is_planted(self) -> bool {
        PLANTED.load(Ordering::Relaxed) == self as u8
    }
}
