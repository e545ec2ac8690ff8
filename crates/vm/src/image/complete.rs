//! Completes a branch whose base image may be only partially resident. The worker has copied the pages that its guest wrote;
//! the node fills in the rest of each affected extent from the base, and may have to wait for those pages to be fetched.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use thiserror::Error;
use types::extents::Overlay;
use types::{EXTENT_SIZE, ExtentIndex, ExtentMap, PAGE_SIZE, Source};

use super::{Image, ImageRegion};
use crate::host_image::{AwaitError, EXTENT_LEN};
use crate::memfd;

/// Why a branch could not be completed.
#[derive(Debug, Error)]
pub(crate) enum CompleteError {
    #[error(transparent)]
    Absent(#[from] AwaitError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Fills each partly written extent in `layers` (one layer per region) with the missing pages from `base`. Returns each
/// region's new extent map, and the total number of extents in `layers`.
pub(crate) fn complete(base: &Image, layers: &[File], deadline: Instant) -> Result<(Vec<ExtentMap>, u64), CompleteError> {
    let mut maps = Vec::with_capacity(layers.len());
    let mut copied = 0;
    for (number, (region, layer)) in base.regions().iter().zip(layers).enumerate() {
        let overlay = overlay(region, &memfd::data_extents(layer)?);
        for extent in overlay.copied.iter().cloned().flatten().map(ExtentIndex) {
            complete_extent(base, number, extent, layer, deadline)?;
            copied += 1;
        }
        maps.push(overlay.map);
    }
    Ok((maps, copied))
}

/// Decides which extents to copy. Copying some untouched extents as well reduces the number of runs in the extent map. Fetching
/// could fail, so untouched extents are copied only if they are all resident, or if the map would otherwise have too many runs.
fn overlay(region: &ImageRegion, touched: &[Range<u32>]) -> Overlay {
    let merged = region.map().overlay(touched, region.next_layer());
    let is_here = |extent: u32| match region.map().source_of(ExtentIndex(extent)) {
        Some(Source::Layer(layer)) => region.layers()[usize::from(layer.0)].has_all(extent..extent + 1),
        _ => true,
    };
    if merged.copied.iter().cloned().flatten().all(is_here) {
        return merged;
    }
    region.map().overlay_exactly(touched, region.next_layer()).unwrap_or(merged)
}

fn complete_extent(
    base: &Image,
    number: usize,
    extent: ExtentIndex,
    layer: &File,
    deadline: Instant,
) -> Result<(), CompleteError> {
    let region = &base.regions()[number];
    let bytes = extent.byte_offset()..extent.byte_offset() + EXTENT_SIZE;
    let holes = memfd::holes(layer, bytes.clone())?;
    let mut content = Box::new([0; EXTENT_LEN]);
    if let (Some(Source::Layer(of)), false) = (region.map().source_of(extent), holes.is_empty()) {
        let of = &region.layers()[usize::from(of.0)];
        while !of.read_extent(extent, &mut content)? {
            // An extent can be absent only if the base image is still being fetched from another host.
            let host_image = base.unsettled().ok_or_else(|| io::Error::other("an extent of a complete image is absent"))?;
            host_image.wait_for(number, extent, deadline)?;
        }
        for hole in holes {
            let offset = |at: u64| usize::try_from(at - bytes.start).expect("within an extent");
            assert!(hole.start % PAGE_SIZE == 0 && hole.end % PAGE_SIZE == 0, "holes must be page-aligned");
            layer.write_all_at(&content[offset(hole.start)..offset(hole.end)], hole.start)?;
        }
        return Ok(());
    }
    Ok(memfd::fill_holes(layer, bytes)?)
}
