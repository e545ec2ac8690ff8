//! Combined memory usage of images.

use std::collections::HashSet;
use std::sync::Arc;

use super::{Image, ImageRegion};
use crate::memfd;

/// The resident memory of these images in bytes. A layer that several of them share counts once.
pub fn resident_bytes<'a>(images: impl Iterator<Item = &'a Image>) -> u64 {
    let mut seen = HashSet::new();
    let layers = images.flat_map(Image::regions).flat_map(ImageRegion::layers);
    // `fstat` does not fail on an open memfd.
    layers.filter(|layer| seen.insert(Arc::as_ptr(*layer))).map(|layer| memfd::stored_bytes(layer.memfd()).unwrap_or(0)).sum()
}
