//! Which copy of an image is used. A node has several when it opens one again whose fetch has failed, or loads one from its
//! store that it is also fetching.

/// How good a copy is for new children. The greatest is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fitness {
    Failed,
    Arriving,
    Whole,
}

impl Fitness {
    pub(crate) fn of(is_settled: bool, has_failed: bool) -> Self {
        match (is_settled, has_failed) {
            // It may have failed in the moment in which the last of its memory came.
            (true, _) => Self::Whole,
            (false, false) => Self::Arriving,
            (false, true) => Self::Failed,
        }
    }
}
