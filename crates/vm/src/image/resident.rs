//! Combined memory usage of images.

use std::collections::HashSet;
use std::sync::Arc;

use types::PAGE_SIZE;

use super::Image;
use crate::memfd;

/// The resident memory of these images in bytes. What several of them share counts once, except for the pages of patches.
pub fn resident_bytes<'a>(images: impl Iterator<Item = &'a Image>) -> u64 {
    let mut layers = HashSet::new();
    let mut accounts = HashSet::new();
    let mut bytes = 0;

    for image in images.flat_map(|image| std::iter::once(image).chain(image.folded().map(Arc::as_ref))) {
        for region in image.regions() {
            for layer in region.layers().iter().filter(|layer| layers.insert(Arc::as_ptr(*layer))) {
                // `fstat` does not fail on an open memfd.
                bytes += memfd::stored_bytes(layer.memfd()).unwrap_or(0);
            }

            // All patches of a machine have one account, by which keeping a further one would seem to cost nothing.
            if image.is_patch() {
                bytes += region.loose_page_count() * PAGE_SIZE;
            } else if let Some(account) = region.loose().account().filter(|account| accounts.insert(Arc::as_ptr(*account))) {
                bytes += account.bytes();
            }
        }
    }
    bytes
}
