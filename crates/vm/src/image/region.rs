//! One region of an image's RAM: an extent map over layers, and the loose pages on top of them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::Arc;

use types::{EXTENT_LEN, EXTENT_SIZE, ExtentIndex, ExtentMap, GuestAddress, LayerIndex, RegionKind, Run, Source};

use super::Layer;
use super::loose::LoosePages;
use crate::memfd;
use crate::sys::slot::{Content, Piece};

/// Number of windows in a region. Loose pages are folded into layers by whole windows, so that they add few runs.
const WINDOWS: u32 = 128;
const WINDOW_EXTENTS_MIN: u32 = 4;

/// One region of an image.
#[derive(Clone, Debug)]
pub struct ImageRegion {
    pub(super) kind: RegionKind,
    pub(super) map: ExtentMap,
    pub(super) layers: Vec<Arc<Layer>>,
    /// Only extents in a fully resident layer have loose pages.
    pub(super) loose: LoosePages,
}

impl ImageRegion {
    /// Creates a region. `map` must refer only to layers in `layers`.
    pub(crate) fn new(kind: RegionKind, map: ExtentMap, layers: Vec<Arc<Layer>>) -> Self {
        assert!(map.used_layers().last().is_none_or(|last| usize::from(last.0) < layers.len()));
        Self { kind, map, layers, loose: LoosePages::default() }
    }

    /// The region's kind: RAM with its guest address, or the disk.
    #[must_use]
    pub fn kind(&self) -> RegionKind {
        self.kind
    }

    /// Map from extents to layers.
    #[must_use]
    pub fn map(&self) -> &ExtentMap {
        &self.map
    }

    /// Returns the region's layers. The extent map refers to them by their index in this slice.
    #[must_use]
    pub fn layers(&self) -> &[Arc<Layer>] {
        &self.layers
    }

    /// Returns the number of pages that are in no layer, and are placed into a child when it touches them.
    #[must_use]
    pub fn loose_page_count(&self) -> u64 {
        self.loose.extents().map(|(_, loose)| u64::from(loose.mask().count_ones())).sum()
    }

    pub(crate) fn loose(&self) -> &LoosePages {
        &self.loose
    }

    /// Reads bytes that lie within one extent. Returns `false` if they are not resident.
    #[must_use]
    pub fn read_at(&self, offset: u64, bytes: &mut [u8]) -> bool {
        self.try_read_at(offset, bytes).unwrap_or(false)
    }

    /// Reads an extent. Returns `false` if it is not fully resident.
    pub(crate) fn read_extent(&self, extent: ExtentIndex, buffer: &mut [u8; EXTENT_LEN]) -> io::Result<bool> {
        self.try_read_at(extent.byte_offset(), buffer)
    }

    fn try_read_at(&self, offset: u64, bytes: &mut [u8]) -> io::Result<bool> {
        let extent = ExtentIndex(u32::try_from(offset / EXTENT_SIZE).expect("at most 32 GiB"));
        let is_resident = match self.map.source_of(extent) {
            None => false,
            Some(Source::Zero) => {
                bytes.fill(0);
                true
            }
            Some(Source::Layer(layer)) => self.layer(layer).read_at(offset, bytes)?,
        };

        if let Some(loose) = self.loose.get(extent) {
            loose.apply(usize::try_from(offset % EXTENT_SIZE).expect("within an extent"), bytes);
        }
        Ok(is_resident)
    }

    pub(crate) fn layer(&self, index: LayerIndex) -> &Arc<Layer> {
        &self.layers[usize::from(index.0)]
    }

    /// Returns the runs that are not zeros, each with its layer.
    pub(crate) fn runs_with_layers(&self) -> impl Iterator<Item = (&Run, &Arc<Layer>)> {
        self.map.runs().iter().filter_map(|run| match run.source {
            Source::Zero => None,
            Source::Layer(layer) => Some((run, self.layer(layer))),
        })
    }

    /// Returns the extents in the top layer, which was made for this image.
    pub(crate) fn own_extents(&self) -> Vec<Range<u32>> {
        let is_top = |layer: &Arc<Layer>| self.layers.last().is_some_and(|top| Arc::ptr_eq(top, layer));
        self.runs_with_layers().filter(|(_, layer)| is_top(layer)).map(|(run, _)| run.extents()).collect()
    }

    /// Returns the extents in layers that are not whole yet.
    pub(crate) fn arriving_extents(&self) -> Vec<Range<u32>> {
        self.runs_with_layers().filter(|(_, layer)| !layer.is_whole()).map(|(run, _)| run.extents()).collect()
    }

    /// Number of extents in a window.
    pub(super) fn window_extents(&self) -> u32 {
        self.map.extent_count().div_ceil(WINDOWS).max(WINDOW_EXTENTS_MIN)
    }

    /// Returns a few ranges that cover all loose pages. Each lies within one run.
    pub(crate) fn loose_ranges(&self) -> Vec<Range<u32>> {
        let mut ranges: Vec<Range<u32>> = Vec::new();
        let mut runs = self.map.runs().iter();
        let mut run_end = 0;
        for (ExtentIndex(extent), _) in self.loose.extents() {
            match ranges.last_mut() {
                Some(last) if extent < run_end && extent - last.end < self.window_extents() => last.end = extent + 1,
                _ => ranges.push(extent..extent + 1),
            }
            while run_end <= extent {
                run_end = runs.next().map_or(u32::MAX, |run| run.extents().end);
            }
        }
        ranges
    }

    /// Index that the next layer will get.
    pub(crate) fn next_layer(&self) -> LayerIndex {
        LayerIndex(u16::try_from(self.layers.len()).expect("the open file limit keeps the layer count below 2^16"))
    }

    /// Returns a copy of the region with `layer` added on top and `map` as its extent map. Older layers that `map` does not use
    /// are dropped; `layer` is always kept, since an image's own layer must be on top.
    pub(crate) fn with_layer(&self, map: &ExtentMap, layer: Arc<Layer>) -> Self {
        let mut region = self.with_map(map, Some(Arc::clone(&layer)));
        if region.layers.last().is_none_or(|top| !Arc::ptr_eq(top, &layer)) {
            region.layers.push(layer);
        }
        region
    }

    /// Returns a copy of the region in which these extents are zeros, or `None` if its map would have too many runs.
    pub(crate) fn with_zeros(&self, extents: &Range<u32>) -> Option<Self> {
        Some(self.with_map(&zeroed(&self.map, extents)?, None))
    }

    /// Returns a copy of the region with another map, in which the index of the next layer means `new_layer`. Extents that
    /// change their source lose their loose pages.
    fn with_map(&self, map: &ExtentMap, new_layer: Option<Arc<Layer>>) -> Self {
        let used = map.used_layers();
        let layer_of = |index: &LayerIndex| self.layers.get(usize::from(index.0)).or(new_layer.as_ref()).cloned();
        let layers = used.iter().map(|index| layer_of(index).expect("the map uses known layers")).collect();

        let loose = self.loose.filtered(|extent| map.source_of(extent) == self.map.source_of(extent));
        let renumber: BTreeMap<LayerIndex, LayerIndex> = used.into_iter().zip((0..).map(LayerIndex)).collect();
        Self { kind: self.kind, map: map.renumbered(|index| renumber[&index]), layers, loose }
    }

    /// Returns the memory ranges that a child must map for this region.
    pub(crate) fn pieces(&self) -> impl Iterator<Item = Piece<'_>> {
        self.map.runs().iter().map(|run| Piece {
            bytes: run.bytes(),
            content: match run.source {
                Source::Zero => Content::Zero,
                Source::Layer(layer) => Content::Private(self.layer(layer).memfd().as_fd()),
            },
        })
    }

    /// Returns the extents in those layers, from `first` up, of which the region would use less than half without the extents in
    /// `changed`.
    pub(crate) fn extents_in_sparse_layers(&self, changed: &BTreeSet<u32>, first: LayerIndex) -> Vec<u32> {
        let mut by_layer = vec![Vec::new(); self.layers.len()];
        for run in self.map.runs() {
            if let Source::Layer(layer) = run.source
                && layer >= first
            {
                by_layer[usize::from(layer.0)].extend(run.extents().filter(|extent| !changed.contains(extent)));
            }
        }
        let is_sparse =
            |(extents, layer): &(Vec<u32>, &Arc<Layer>)| 2 * extents.len() as u64 * EXTENT_SIZE < layer.size_bytes();
        by_layer.into_iter().zip(&self.layers).filter(is_sparse).flat_map(|(extents, _)| extents).collect()
    }

    /// Seals the top layer.
    pub(crate) fn seal(&self) -> io::Result<()> {
        self.layers.last().map_or(Ok(()), |layer| memfd::seal(layer.memfd()))
    }
}

/// Returns the index of the region that contains a guest address, and the offset in it.
pub(super) fn locate(regions: &[ImageRegion], address: GuestAddress) -> Option<(usize, u64)> {
    regions.iter().enumerate().find_map(|(number, region)| {
        let RegionKind::Ram(start) = region.kind else { return None };
        let bytes = u64::from(region.map.extent_count()) * EXTENT_SIZE;
        Some((number, address.0.checked_sub(start.0).filter(|offset| *offset < bytes)?))
    })
}

/// Returns a copy of `map` in which `extents` are a zero run, or `None` if it would have too many runs.
pub(super) fn zeroed(map: &ExtentMap, extents: &Range<u32>) -> Option<ExtentMap> {
    let mut lengths: Vec<(u32, Source)> = Vec::with_capacity(map.runs().len() + 2);
    for run in map.runs() {
        let Range { start, end } = run.extents();
        let from = extents.start.clamp(start, end);
        let to = extents.end.clamp(start, end);
        for (count, source) in [(from - start, run.source), (to - from, Source::Zero), (end - to, run.source)] {
            match lengths.last_mut() {
                Some((last_count, last_source)) if *last_source == source => *last_count += count,
                _ if count > 0 => lengths.push((count, source)),
                _ => {}
            }
        }
    }
    ExtentMap::from_lengths(lengths).ok()
}
