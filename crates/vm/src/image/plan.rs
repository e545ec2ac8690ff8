//! Decides which extents of a region go into the new layer of a freeze. Written pages in other extents become
//! [loose](super::loose).
//!
//! | the new layer takes | when |
//! |---|---|
//! | all extents with written or loose pages | that copies little more than was written |
//! | windows that are largely written or loose | otherwise; this is a *fold* |
//! | written extents that are zeros or still arriving | always, since loose pages need a resident layer beneath |
//! | what remains in use of old, sparse layers | they waste much memory; this is *compaction* |
//!
//! Each step has a budget that follows the written pages, so no freeze pays for many earlier ones.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use types::extents::{Overlay, ZERO_RUN_EXTENTS};
use types::{EXTENT_PAGES, EXTENT_SIZE, ExtentIndex, ExtentMap, LayerIndex, PAGE_SIZE, Source};

use super::ImageRegion;
use super::changes::Changes;
use super::manifest::ranges;
use super::region::zeroed;

/// A freeze may copy this multiple of the written pages, plus the slack.
const AMPLIFICATION_MAX: u64 = 4;
/// A window is folded when this percentage of its pages is loose. That bounds both the loose pages and the cost of folds.
const FOLD_PERCENT: u64 = 40;
/// Maximum number of freed ranges that one freeze turns into zero runs.
const FREED_RANGES_MAX: usize = 128;
/// The bottom layer is usually a template's. It stays in memory anyway, and other nodes have it too.
const BOTTOM: LayerIndex = LayerIndex(0);

/// Sizes that steer incremental freezes.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// Bytes that a freeze may copy, however little has changed. An image's layers may waste half of that.
    pub slack_bytes: u64,
    /// Size of a copy from which children start before it is complete. `None` to always wait.
    pub early_bytes: Option<u64>,
    /// Whether images may have loose pages.
    pub allows_loose_pages: bool,
    /// Whether the pages of the faults that the node has served are compared with the last image. It is always on with KVM.
    pub compares_faulted_pages: bool,
}

impl Policy {
    /// The policy for images that can be forked without userfaultfd.
    pub const PLAIN: Self =
        Self { slack_bytes: 16 << 20, early_bytes: None, allows_loose_pages: false, compares_faulted_pages: false };

    /// Returns the number of extents that may be copied for this much written memory.
    pub(super) fn budget_extents(self, written_bytes: u64) -> u64 {
        (AMPLIFICATION_MAX * written_bytes + self.slack_bytes) / EXTENT_SIZE
    }
}

impl Default for Policy {
    fn default() -> Self {
        Self { early_bytes: Some(32 << 20), allows_loose_pages: true, ..Self::PLAIN }
    }
}

/// Returns the map of the image that follows `previous`, and the extents of its new layer.
pub(super) fn plan(previous: &ImageRegion, changes: &Changes, policy: Policy) -> Overlay {
    let planner = Planner { previous, map: without_freed(&previous.map, &changes.freed), changes, policy };
    let written_bytes = changes.written.len() * PAGE_SIZE;
    let budget_extents = policy.budget_extents(written_bytes);
    let compaction_extents = written_bytes.max(policy.slack_bytes) / EXTENT_SIZE;

    if !policy.allows_loose_pages || previous.loose.extent_count() as u64 <= budget_extents {
        let changed: BTreeSet<u32> = planner.changed_extents().collect();
        let compacted = planner.compacted(&changed, compaction_extents);
        let all = planner.overlay(changed.into_iter().chain(compacted.iter().copied()));
        let copied_extents: usize = all.copied.iter().map(Range::len).sum();
        if !policy.allows_loose_pages || copied_extents as u64 <= budget_extents + compacted.len() as u64 {
            return all;
        }
    }

    let written = changes.written.extents().map(|(extent, _)| extent.0);
    let unsupported = written.filter(|extent| !planner.supports_loose_pages(*extent));
    let replaced: BTreeSet<u32> = unsupported.chain(planner.folded(budget_extents)).collect();
    let compacted = planner.compacted(&replaced, compaction_extents);
    planner.overlay(replaced.into_iter().chain(compacted))
}

/// Like [`plan`], but the new layer takes just the written extents.
pub(super) fn plan_written(previous: &ImageRegion, changes: &Changes, policy: Policy) -> Overlay {
    let planner = Planner { previous, map: previous.map.clone(), changes, policy };
    planner.overlay(changes.written.extents().map(|(extent, _)| extent.0))
}

struct Planner<'a> {
    previous: &'a ImageRegion,
    /// The previous map, with zero runs for the memory that the guest has freed.
    map: ExtentMap,
    changes: &'a Changes,
    policy: Policy,
}

/// The pages of a window that are not in its layers.
#[derive(Clone, Copy, Default)]
struct Window {
    /// Pages that were written since the previous image.
    written: u64,
    /// Those, and the pages that were loose already.
    changed: u64,
}

/// The part of a layer that the next image would use.
struct LayerUse {
    index: LayerIndex,
    used_bytes: u64,
    size_bytes: u64,
}

impl Planner<'_> {
    fn source_of(&self, extent: u32) -> Source {
        self.map.source_of(ExtentIndex(extent)).unwrap_or(Source::Zero)
    }

    fn supports_loose_pages(&self, extent: u32) -> bool {
        matches!(self.source_of(extent), Source::Layer(layer) if self.previous.layer(layer).is_whole())
    }

    /// Returns the extents with written or loose pages.
    fn changed_extents(&self) -> impl Iterator<Item = u32> {
        let loose = self.previous.loose.extents().map(|(extent, _)| extent.0);
        let loose = loose.filter(|extent| self.source_of(*extent) != Source::Zero);
        self.changes.written.extents().map(|(extent, _)| extent.0).chain(loose)
    }

    /// Puts extents into the new layer. Copying some others as well reduces the number of runs. Fetching could fail, so those
    /// are copied only if they are all resident, or if the map would otherwise have too many runs.
    fn overlay(&self, extents: impl Iterator<Item = u32>) -> Overlay {
        let extents = ranges(extents.collect::<BTreeSet<u32>>().into_iter());
        let merged = self.map.overlay(&extents, self.previous.next_layer());

        let is_resident = |extent: u32| match self.source_of(extent) {
            Source::Layer(layer) => self.previous.layer(layer).has_all(extent..extent + 1),
            Source::Zero => true,
        };
        if merged.copied.iter().cloned().flatten().all(is_resident) {
            return merged;
        }
        self.map.overlay_exactly(&extents, self.previous.next_layer()).unwrap_or(merged)
    }

    /// Returns the extents of the windows to fold, densest first. Written pages are in the new layer already, so only the others
    /// count towards the budget.
    fn folded(&self, budget_extents: u64) -> Vec<u32> {
        let window_extents = self.previous.window_extents();
        let window_pages = u64::from(window_extents) * EXTENT_PAGES;
        let mut windows = vec![Window::default(); self.map.extent_count().div_ceil(window_extents) as usize];
        for (extent, mask) in self.changes.written.extents() {
            let window = &mut windows[(extent.0 / window_extents) as usize];
            window.written += u64::from(mask.count_ones());
            window.changed += u64::from(mask.count_ones());
        }
        for (extent, loose) in self.previous.loose.extents() {
            let unwritten = loose.mask() & !self.changes.written.extent_mask(extent);
            windows[(extent.0 / window_extents) as usize].changed += u64::from(unwritten.count_ones());
        }

        let mut dense: Vec<(u32, Window)> = (0..).zip(windows).collect();
        dense.retain(|(_, window)| window.changed * 100 >= window_pages * FOLD_PERCENT);
        dense.sort_by_key(|(_, window)| Reverse(window.changed));

        let mut extents = Vec::new();
        let mut spent_pages = 0;
        for (number, window) in dense {
            if spent_pages > budget_extents * EXTENT_PAGES {
                break;
            }
            spent_pages += window_pages - window.written;
            let all = number * window_extents..((number + 1) * window_extents).min(self.map.extent_count());
            extents.extend(all.filter(|extent| self.supports_loose_pages(*extent)));
        }
        extents
    }

    /// Returns up to `budget_extents` extents to move out of sparse layers, sparsest first, so that those can be freed. The new
    /// layer has the `replaced` extents anyway.
    fn compacted(&self, replaced: &BTreeSet<u32>, budget_extents: u64) -> Vec<u32> {
        let mut layers = self.layer_uses(replaced);
        let used_bytes = layers.iter().map(|layer| layer.used_bytes).sum::<u64>() + replaced.len() as u64 * EXTENT_SIZE;
        let mut wasted_bytes: u64 = layers.iter().map(|layer| layer.size_bytes.saturating_sub(layer.used_bytes)).sum();
        layers.retain(|layer| 2 * layer.used_bytes < layer.size_bytes);
        layers.sort_by_key(|layer| layer.used_bytes * 1000 / layer.size_bytes);

        let budget_extents = usize::try_from(budget_extents).expect("64-bit host");
        let allowance_bytes = self.policy.slack_bytes / 2;
        let mut extents = Vec::new();
        for layer in layers {
            // Small steps leave layers that are almost unused. These are cheap to free, however large the image is.
            let is_cheap = 4 * layer.used_bytes < layer.size_bytes && layer.used_bytes <= allowance_bytes;
            let limit_bytes = if is_cheap { allowance_bytes } else { allowance_bytes + used_bytes / 4 };
            if wasted_bytes <= limit_bytes {
                continue;
            }

            wasted_bytes -= layer.size_bytes - layer.used_bytes;
            let runs = self.map.runs().iter().filter(|run| run.source == Source::Layer(layer.index));
            let remaining = runs.flat_map(types::Run::extents).filter(|extent| !replaced.contains(extent));
            extents.extend(remaining.take(budget_extents - extents.len()));
        }
        extents
    }

    /// Returns the layers that can be compacted.
    fn layer_uses(&self, replaced: &BTreeSet<u32>) -> Vec<LayerUse> {
        let mut used_bytes = vec![0; self.previous.layers.len()];
        for run in self.map.runs() {
            if let Source::Layer(layer) = run.source {
                let remaining = u64::from(run.count) - replaced.range(run.extents()).count() as u64;
                used_bytes[usize::from(layer.0)] += remaining * EXTENT_SIZE;
            }
        }

        let all = (0..).map(LayerIndex).zip(used_bytes);
        all.filter(|(index, used_bytes)| *index != BOTTOM && *used_bytes > 0 && self.previous.layer(*index).is_whole())
            .map(|(index, used_bytes)| LayerUse { index, used_bytes, size_bytes: self.previous.layer(index).size_bytes() })
            .collect()
    }
}

/// Returns `map` with zero runs for those freed ranges that earlier freezes have filled.
fn without_freed(map: &ExtentMap, freed: &[Range<u32>]) -> ExtentMap {
    let is_worthwhile = |range: &&Range<u32>| {
        let runs = map.data_runs().filter(|run| run.source != Source::Layer(BOTTOM));
        let overlaps = runs.map(|run| run.extents().end.min(range.end).saturating_sub(run.start.0.max(range.start)));
        overlaps.sum::<u32>() >= ZERO_RUN_EXTENTS
    };
    let mut longest: Vec<&Range<u32>> = freed.iter().filter(is_worthwhile).collect();
    longest.sort_by_key(|range| Reverse(range.len()));

    let mut map = map.clone();
    for range in longest.into_iter().take(FREED_RANGES_MAX) {
        map = zeroed(&map, range).unwrap_or(map);
    }
    map
}
