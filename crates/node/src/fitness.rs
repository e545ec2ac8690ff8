//! Ranks copies of the same image. A node has several copies if it reopens an image whose fetch failed, or loads an image from
//! its store while also fetching it.

/// Suitability of a copy for new children. The highest-ranked copy is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fitness {
    Failed,
    Arriving,
    Whole,
}

impl Fitness {
    pub(crate) fn of(is_settled: bool, has_failed: bool) -> Self {
        match (is_settled, has_failed) {
            // A fully resident copy is usable even if its fetch reported a failure just as the last extent arrived.
            (true, _) => Self::Whole,
            (false, false) => Self::Arriving,
            (false, true) => Self::Failed,
        }
    }
}
