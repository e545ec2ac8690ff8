//! The extent index: for each extent of a region, which layer of the image holds it.
//!
//! A layer is a write-once memfd of the region's size. Freezing the first parent creates an image with one layer; each branch
//! adds a layer with the extents touched since. The index points **directly** at the layer, regardless of branch depth, so a
//! fork of a fork costs the same as a fork.
//!
//! ```text
//! extents   0 1 2 3 4 5 6 7 8 9 ...
//! layer 0   A A A A A A . . . .          . = zero run: no layer holds it, children map anonymous memory
//! layer 1       B B     B
//! runs      [0 x2][1 x2][0 x2][1 x1][zero x3 ...
//! ```
//!
//! Each run costs every later fork one mapping (5-7 us), and the kernel allows about 65,530 mappings per process, so a map has
//! at most [`MAX_RUNS`]. [`ExtentMap::overlay`] stays within the limit by also copying untouched extents, which costs only
//! space.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ExtentIndex;

/// Maximum number of runs in a region's map.
pub const MAX_RUNS: usize = 512;

/// Minimum length in extents (2 MiB) of a hole that a freeze records as a zero run. Shorter holes are stored as zero-filled
/// data, because each run adds a memory mapping to every later fork.
pub const ZERO_RUN_EXTENTS: u32 = 32;

/// If two modified ranges are at most this many extents apart, the gap between them is copied too. Copying 64 KiB once is
/// cheaper than two more memory mappings in every later fork.
pub const MERGE_GAP_EXTENTS: u32 = 1;

/// Index of a layer within a region's list of layers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LayerIndex(pub u16);

/// Location of a run's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Source {
    /// No storage: the run is all zeros.
    Zero,
    /// The data is in this layer, at the same offset as in the region.
    Layer(LayerIndex),
}

/// A range of consecutive extents whose data has the same [`Source`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// First extent.
    pub start: ExtentIndex,
    /// Number of extents, at least 1.
    pub count: u32,
    /// Location of the data.
    pub source: Source,
}

impl Run {
    /// The extents as a range of indexes.
    #[must_use]
    pub const fn extents(&self) -> Range<u32> {
        self.start.0..self.start.0 + self.count
    }

    /// The bytes as a range of offsets from the region's start.
    #[must_use]
    pub const fn bytes(&self) -> Range<u64> {
        self.start.byte_offset()..ExtentIndex(self.start.0 + self.count).byte_offset()
    }
}

/// Maps each extent of a region to its source. The runs cover the region without gaps or overlaps, and adjacent runs have
/// different sources.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<RunOnTheWire>", into = "Vec<RunOnTheWire>")]
pub struct ExtentMap {
    runs: Vec<Run>,
}

/// Result of [`ExtentMap::overlay`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overlay {
    /// The new map.
    pub map: ExtentMap,
    /// Extents to copy into the new layer: the modified extents, and the unmodified extents merged with them. The ranges are
    /// ascending, disjoint and not adjacent.
    pub copied: Vec<Range<u32>>,
}

impl ExtentMap {
    /// Builds a map from run lengths and sources, in the order of the region.
    ///
    /// # Errors
    /// [`ExtentMapError`] if there is no run, an empty one, too many, two neighbours of one source, or more than 2^32 extents.
    pub fn from_lengths(lengths: impl IntoIterator<Item = (u32, Source)>) -> Result<Self, ExtentMapError> {
        let mut runs: Vec<Run> = Vec::new();
        let mut start = 0u32;
        for (count, source) in lengths {
            if runs.len() == MAX_RUNS {
                return Err(ExtentMapError::TooManyRuns);
            }
            if count == 0 {
                return Err(ExtentMapError::EmptyRun { at: start });
            }
            if runs.last().is_some_and(|last| last.source == source) {
                return Err(ExtentMapError::SplitRun { at: start });
            }
            runs.push(Run { start: ExtentIndex(start), count, source });
            start = start.checked_add(count).ok_or(ExtentMapError::TooLong)?;
        }
        if runs.is_empty() { Err(ExtentMapError::Empty) } else { Ok(Self { runs }) }
    }

    /// Builds the map of a newly frozen layer. `data` lists the extents with content (ascending, disjoint). Holes of at least
    /// [`ZERO_RUN_EXTENTS`] become zero runs, longest first, up to the limit on runs.
    ///
    /// # Panics
    /// If `count` is 0 or `data` reaches beyond it.
    #[must_use]
    pub fn from_data(count: u32, data: &[Range<u32>], layer: LayerIndex) -> Self {
        assert!(count > 0, "a region has at least one extent");
        assert!(data.last().is_none_or(|last| last.end <= count), "data beyond the region");
        let starts = std::iter::once(0).chain(data.iter().map(|range| range.end));
        let ends = data.iter().map(|range| range.start).chain(std::iter::once(count));
        let mut holes: Vec<Range<u32>> =
            starts.zip(ends).map(|(start, end)| start..end).filter(|hole| hole.len() >= ZERO_RUN_EXTENTS as usize).collect();
        // Keep only the longest holes: a map with n zero runs has up to 2n + 1 runs, which must not exceed `MAX_RUNS`.
        holes.sort_by_key(|hole| std::cmp::Reverse(hole.len()));
        holes.truncate((MAX_RUNS - 1) / 2);
        holes.sort_by_key(|hole| hole.start);
        let mut runs = Vec::with_capacity(2 * holes.len() + 1);
        let mut done = 0;
        for hole in holes.into_iter().chain(std::iter::once(count..count)) {
            for (range, source) in [(done..hole.start, Source::Layer(layer)), (hole.clone(), Source::Zero)] {
                if !range.is_empty() {
                    runs.push(Run { start: ExtentIndex(range.start), count: range.end - range.start, source });
                }
            }
            done = hole.end;
        }
        Self { runs }
    }

    /// Returns the map that results from adding a new layer on top. The layer holds at least the `touched` extents, whose
    /// ranges must be ascending and disjoint.
    ///
    /// Touched ranges at most [`MERGE_GAP_EXTENTS`] apart are merged. If the map would still exceed [`MAX_RUNS`], the shortest
    /// untouched runs are copied too until it fits. In the worst case the whole region is copied, which flattens it.
    ///
    /// # Panics
    /// If `touched` reaches beyond the region or is not ascending, or this map uses `layer` already.
    #[must_use]
    pub fn overlay(&self, touched: &[Range<u32>], layer: LayerIndex) -> Overlay {
        assert!(!self.runs.iter().any(|run| run.source == Source::Layer(layer)), "layer {layer:?} is not new");
        let mut segments = self.cut(&join_close(touched), layer);
        while segments.len() > MAX_RUNS {
            // The map has too many runs, so also copy the shortest unmodified runs into the new layer. Each merges with its
            // copied neighbours, which removes up to two runs. This may take several rounds; the loop ends because each round
            // leaves fewer unmodified runs.
            let mut untouched: Vec<usize> =
                (0..segments.len()).filter(|at| segments[*at].source != Source::Layer(layer)).collect();
            untouched.sort_by_key(|at| segments[*at].count);
            untouched.truncate((segments.len() - MAX_RUNS).div_ceil(2));
            for at in untouched {
                segments[at].source = Source::Layer(layer);
            }
            segments = coalesce(segments);
        }
        let copied = segments.iter().filter(|run| run.source == Source::Layer(layer)).map(Run::extents).collect();
        Overlay { map: Self { runs: segments }, copied }
    }

    /// Like [`ExtentMap::overlay`], but copies only the touched extents. Returns `None` if the map would have too many runs.
    ///
    /// # Panics
    /// As [`ExtentMap::overlay`].
    #[must_use]
    pub fn overlay_exactly(&self, touched: &[Range<u32>], layer: LayerIndex) -> Option<Overlay> {
        assert!(!self.runs.iter().any(|run| run.source == Source::Layer(layer)), "layer {layer:?} is not new");
        let segments = self.cut(touched, layer);
        let copied = segments.iter().filter(|run| run.source == Source::Layer(layer)).map(Run::extents).collect();
        (segments.len() <= MAX_RUNS).then_some(Overlay { map: Self { runs: segments }, copied })
    }

    /// The runs, in the order of the region.
    #[must_use]
    pub fn runs(&self) -> &[Run] {
        &self.runs
    }

    /// Number of extents in the region.
    #[must_use]
    pub fn extent_count(&self) -> u32 {
        self.runs.last().map_or(0, |last| last.extents().end)
    }

    /// Number of extents whose data is stored in any layer, which excludes zero runs.
    #[must_use]
    pub fn data_extent_count(&self) -> u32 {
        self.data_runs().map(|run| run.count).sum()
    }

    /// Returns the runs stored in a layer, skipping zero runs.
    pub fn data_runs(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(|run| run.source != Source::Zero)
    }

    /// Returns the source of `extent`, or `None` if it is outside the region.
    #[must_use]
    pub fn source_of(&self, extent: ExtentIndex) -> Option<Source> {
        let position = self.runs.partition_point(|run| run.extents().end <= extent.0);
        self.runs.get(position).map(|run| run.source)
    }

    /// Returns the layers in use, ascending.
    #[must_use]
    pub fn used_layers(&self) -> Vec<LayerIndex> {
        let mut used: Vec<_> = self
            .runs
            .iter()
            .filter_map(|run| match run.source {
                Source::Layer(layer) => Some(layer),
                Source::Zero => None,
            })
            .collect();
        used.sort_unstable();
        used.dedup();
        used
    }

    /// Returns a copy with each layer index mapped through `renumber`. Distinct layers must stay distinct.
    #[must_use]
    pub fn renumbered(&self, renumber: impl Fn(LayerIndex) -> LayerIndex) -> Self {
        let runs = self.runs.iter().map(|run| match run.source {
            Source::Layer(layer) => Run { source: Source::Layer(renumber(layer)), ..*run },
            Source::Zero => *run,
        });
        Self { runs: runs.collect() }
    }

    /// Returns this map's runs, with the `touched` extents reassigned to `layer`.
    fn cut(&self, touched: &[Range<u32>], layer: LayerIndex) -> Vec<Run> {
        let end = self.extent_count();
        let mut segments = Vec::with_capacity(self.runs.len() + 2 * touched.len());
        let mut base = self.runs.iter().copied().peekable();
        let mut done = 0;
        for range in touched.iter().cloned().chain(std::iter::once(end..end)) {
            assert!(range.start >= done && range.end <= end, "touched extents are not ascending within the region");
            // Keep the existing runs that lie before this range.
            while let Some(run) = base.peek().copied().filter(|run| run.start.0 < range.start) {
                let from = run.start.0.max(done);
                let to = run.extents().end.min(range.start);
                if from < to {
                    segments.push(Run { start: ExtentIndex(from), count: to - from, source: run.source });
                }
                if run.extents().end > range.start {
                    break;
                }
                base.next();
            }
            if !range.is_empty() {
                let count = range.end - range.start;
                segments.push(Run { start: ExtentIndex(range.start), count, source: Source::Layer(layer) });
            }
            done = range.end;
        }
        coalesce(segments)
    }
}

/// Joins ranges that are at most [`MERGE_GAP_EXTENTS`] apart, and drops empty ranges.
fn join_close(ranges: &[Range<u32>]) -> Vec<Range<u32>> {
    let mut joined: Vec<Range<u32>> = Vec::with_capacity(ranges.len());
    for range in ranges.iter().filter(|range| !range.is_empty()) {
        match joined.last_mut() {
            Some(last) if range.start - last.end <= MERGE_GAP_EXTENTS => last.end = range.end,
            _ => joined.push(range.clone()),
        }
    }
    joined
}

/// Merges adjacent runs that have the same source.
fn coalesce(segments: Vec<Run>) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::with_capacity(segments.len());
    for segment in segments {
        match runs.last_mut() {
            Some(last) if last.source == segment.source => last.count += segment.count,
            _ => runs.push(segment),
        }
    }
    runs
}

/// Serialized form of a run. The start is implied by the preceding lengths.
#[derive(Serialize, Deserialize)]
struct RunOnTheWire(u32, Source);

impl From<ExtentMap> for Vec<RunOnTheWire> {
    fn from(map: ExtentMap) -> Self {
        map.runs.iter().map(|run| RunOnTheWire(run.count, run.source)).collect()
    }
}

impl TryFrom<Vec<RunOnTheWire>> for ExtentMap {
    type Error = ExtentMapError;

    fn try_from(wire: Vec<RunOnTheWire>) -> Result<Self, Self::Error> {
        Self::from_lengths(wire.into_iter().map(|RunOnTheWire(count, source)| (count, source)))
    }
}

/// Error building an extent map from a list of runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ExtentMapError {
    /// The list is empty.
    #[error("the extent map has no runs")]
    Empty,
    /// A run has length zero.
    #[error("the extent map has an empty run at extent {at}")]
    EmptyRun {
        /// First extent of the run.
        at: u32,
    },
    /// Two adjacent runs have the same source.
    #[error("the extent map has adjacent runs with the same source at extent {at}")]
    SplitRun {
        /// First extent of the second run.
        at: u32,
    },
    /// The list has more than [`MAX_RUNS`] runs.
    #[error("the extent map has more than 512 runs")]
    TooManyRuns,
    /// The total number of extents does not fit in 32 bits.
    #[error("the extent map covers more than 2^32 extents")]
    TooLong,
}
