//! The pages that the children of an image usually change. A [prepared worker](crate::worker::prepare) copies them in advance, so
//! that its guest need not wait for their page faults.
//!
//! They are learned from [patches](super::patch), since only those tell a changed page from one that was copied in vain.

use std::ops::Range;

use parking_lot::Mutex;
use types::{GuestAddress, PAGE_SIZE};

/// Maximum number of pages that are copied in advance: 3 MiB. They count as written, whether or not the child changes them.
const PAGES_MAX: usize = 768;

/// The pages of the last two patches over an image.
#[derive(Debug, Default)]
pub(crate) struct UsualWrites(Mutex<Pages>);

/// Both lists are in ascending order.
#[derive(Debug, Default)]
struct Pages {
    latest: Vec<u64>,
    common: Vec<u64>,
}

impl UsualWrites {
    /// Records the addresses of a patch's pages, which are in ascending order.
    pub(crate) fn record(&self, addresses: Vec<u64>) {
        let mut pages = self.0.lock();
        let is_common = |address: &&u64| pages.latest.binary_search(address).is_ok();
        pages.common = addresses.iter().filter(is_common).take(PAGES_MAX).copied().collect();
        pages.latest = addresses;
    }

    /// Returns the pages that both patches have changed.
    pub(crate) fn ranges(&self) -> Vec<Range<GuestAddress>> {
        let pages = self.0.lock();
        let runs = pages.common.chunk_by(|one, next| one + PAGE_SIZE == *next);
        runs.map(|run| GuestAddress(run[0])..GuestAddress(run[run.len() - 1] + PAGE_SIZE)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_limited_number_of_pages_that_the_last_two_patches_share_is_usual() {
        let usual = UsualWrites::default();
        let after = |pages: &[u64]| {
            usual.record(pages.iter().map(|page| page * PAGE_SIZE).collect());
            Vec::from_iter(usual.ranges().iter().map(|range| (range.start.0 / PAGE_SIZE, range.end.0 / PAGE_SIZE)))
        };
        let many = Vec::from_iter(0..2000);

        assert_eq!(after(&[1, 2, 3, 7]), []);
        assert_eq!(after(&[2, 3, 5, 7]), [(2, 4), (7, 8)]);
        assert_eq!(after(&many), [(2, 4), (5, 6), (7, 8)]);
        assert_eq!(after(&many), [(0, 768)]);
    }
}
