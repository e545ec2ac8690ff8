//! Saves an image to the store. Only the extents that the store lacks are read and written.

use std::sync::Arc;

use store::{Hold, Place, StoredImage};
use types::EXTENT_SIZE;

use super::manifest::Content;
pub use super::manifest::SaveError;
use super::{Image, parallel};

/// Number of extents between two reports of the progress.
const STEP_EXTENTS: usize = 512;

/// Writes an image to the store of `hold`'s tenant. It is durable once it gets a name: see [`StoredImage::save_as`]. `progress`
/// receives the bytes done and their total.
///
/// # Errors
/// If part of the image is still being fetched from another node, or cannot be read or written.
pub fn save(image: &Image, hold: Hold, mut progress: impl FnMut(u64, u64)) -> Result<Arc<StoredImage>, SaveError> {
    let stored = StoredImage::create(hold, &*image.manifest()?)?;
    let locate = |wanted: store::Wanted| match wanted.place {
        Place::Extent { region, extent } => Some((usize::from(region), extent, wanted.digest)),
        Place::Head | Place::HashPage { .. } => None,
    };
    let mut missing: Vec<_> = stored.missing()?.into_iter().filter_map(locate).collect();
    // If the image descends from one that is still being pulled, fetch the inherited extents in batches.
    if let Some(ancestor) = image.host_image().and_then(|host_image| host_image.stored()) {
        // The overlays of volumes make a disk larger than its ancestor's.
        let is_inherited = |(region, extent, digest): &&(usize, types::ExtentIndex, _)| {
            extent.byte_offset() < ancestor.head().regions[*region].size_bytes()
                && ancestor.extent_digest(*region, *extent).is_ok_and(|of| of == *digest)
        };
        match ancestor.prefetch(missing.iter().filter(is_inherited).map(|(region, extent, _)| (*region, *extent))) {
            // Unlike a prefetch, the writes below make room.
            Err(error) if error.is_full() => {}
            fetched => fetched?,
        }
    }

    let total_bytes = missing.len() as u64 * EXTENT_SIZE;
    let mut done_bytes = 0;
    for step in missing.chunks_mut(STEP_EXTENTS) {
        parallel::try_for_each(step, |(region, extent, digest), bytes| match image.read_extent(*region, *extent, bytes)? {
            Content::Absent => Err(SaveError::Unsettled),
            Content::Zero | Content::Data => Ok(stored.hold().put(*digest, &bytes[..])?),
        })?;

        done_bytes += step.len() as u64 * EXTENT_SIZE;
        progress(done_bytes, total_bytes);
    }
    Ok(stored)
}
