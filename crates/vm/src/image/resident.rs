//! Combined memory usage of images.

use std::collections::HashSet;
use std::sync::Arc;

use super::Image;
use crate::memfd;

/// The resident memory of these images in bytes. What several of them share counts once.
pub fn resident_bytes<'a>(images: impl Iterator<Item = &'a Image>) -> u64 {
    let mut layers = HashSet::new();
    let mut accounts = HashSet::new();
    let mut bytes = 0;
    for region in images.flat_map(Image::regions) {
        for layer in region.layers().iter().filter(|layer| layers.insert(Arc::as_ptr(*layer))) {
            // `fstat` does not fail on an open memfd.
            bytes += memfd::stored_bytes(layer.memfd()).unwrap_or(0);
        }
        if let Some(account) = region.loose().account().filter(|account| accounts.insert(Arc::as_ptr(*account))) {
            bytes += account.bytes();
        }
    }
    bytes
}
