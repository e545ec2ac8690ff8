//! Prefetch hints: the extents that children touch first, which are reported to the image's holders.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;

use pages::transfer::ExtentId;
use types::manifest::WorkingSetRun;

/// Maximum number of touched extents that are recorded.
const TOUCHED_MAX: usize = 4096;

/// The extents that children touched before they were resident.
#[derive(Default)]
pub(super) struct Touched {
    /// The extents in the order of their first touch.
    pub(super) in_order: Vec<ExtentId>,
    seen: HashSet<ExtentId>,
}

impl Touched {
    /// Records that a child has touched an extent. Only the first `TOUCHED_MAX` are kept.
    pub(super) fn note(&mut self, id: ExtentId) {
        if self.in_order.len() < TOUCHED_MAX && self.seen.insert(id) {
            self.in_order.push(id);
        }
    }
}

/// Tracks which prefetch hints the nodes that hold the image already know, so that unchanged hints are not reported again.
#[derive(Default)]
pub(super) struct ReportedHints {
    /// The hints that a holder sent when the image was opened.
    pub(super) before: RefCell<Vec<WorkingSetRun>>,
    /// Number of locally touched extents that have been reported to all holders.
    pub(super) count: Cell<usize>,
}

/// Merges consecutive extents into runs, preserving their order.
pub(super) fn runs(extents: &[ExtentId]) -> Vec<WorkingSetRun> {
    let mut runs: Vec<WorkingSetRun> = Vec::new();
    for id in extents {
        match runs.last_mut() {
            Some(run) if run.region == id.region && run.start.0 + run.count == id.extent.0 => run.count += 1,
            _ => runs.push(WorkingSetRun { region: id.region, start: id.extent, count: 1 }),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use types::ExtentIndex;

    use super::*;

    #[test]
    fn runs_preserve_touch_order() {
        let id = |extent| ExtentId { region: 0, extent: ExtentIndex(extent) };
        let run = |start, count| WorkingSetRun { region: 0, start: ExtentIndex(start), count };
        assert_eq!(runs(&[id(7), id(8), id(3), id(9), id(10)]), [run(7, 2), run(3, 1), run(9, 2)]);
        assert_eq!(runs(&[]), []);
    }
}
