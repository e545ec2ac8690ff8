//! The number of processors that the node offers, and sizes its limits by.

use std::sync::OnceLock;

static CORES: OnceLock<usize> = OnceLock::new();

/// Sets the number. It has no effect after the first call of any function here.
pub fn set(cores: usize) {
    CORES.get_or_init(|| cores.max(1));
}

/// Returns the number that was set, or else that of the processors which this process may use.
pub fn count() -> usize {
    *CORES.get_or_init(|| std::thread::available_parallelism().map_or(1, usize::from))
}

/// Returns a limit for this host, given the one for two processors.
pub fn scale(for_two: usize) -> usize {
    for_two * (count() / 2).max(1)
}
