//! Loads all RAM of a stored image at once. This is for `farfork image load`, and for hosts without userfaultfd. Other forks
//! open a [`HostImage`](crate::HostImage), which reads RAM on demand.

use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};

use store::StoredImage;

use super::checked::{LoadError, check_head, disk_size};
use super::{Image, ImageRegion, Layer};
use crate::disk::Disk;
use crate::host::{Host, available_memory};
use crate::memfd;

/// Reads and verifies the RAM of a stored image. Its disk stays in the store.
///
/// # Errors
/// If the image is corrupt or incompatible with this host, or memory is short.
pub fn load(host: &Host, stored: &Arc<StoredImage>) -> Result<Arc<Image>, LoadError> {
    let head = stored.head();
    let checked = check_head(host, head)?;
    let (needed_bytes, available_bytes) = (head.ram_data_bytes(), available_memory().map_err(LoadError::Memory)?);
    if needed_bytes > available_bytes {
        return Err(LoadError::NoRoom { needed_bytes, available_bytes });
    }
    let manifest = stored.manifest()?;
    let mut regions = Vec::new();
    for (number, region) in head.regions.iter().enumerate().filter(|(_, region)| !region.is_disk()) {
        let memfd = memfd::create("farfork-image", region.size_bytes()).map_err(LoadError::Memory)?;
        for (extent, _) in manifest.data(number) {
            let bytes = stored.read_extent(number, extent)?.unwrap_or_default();
            memfd.write_all_at(&bytes, extent.byte_offset()).map_err(LoadError::Memory)?;
        }
        // Zeros in a data run are allocated, so that no child's access makes the image grow.
        region.map.data_runs().try_for_each(|run| memfd::fill_holes(&memfd, run.bytes())).map_err(LoadError::Memory)?;
        let layer = Layer::loaded(memfd, manifest.pages(number).iter().cloned().map(OnceLock::from).collect());
        regions.push(ImageRegion::new(region.kind, region.map.clone(), vec![Arc::new(layer)]));
    }
    let disk = disk_size(head).map(|size| Disk::new(size, Arc::clone(stored) as _));
    let image = Image::opened((stored.digest(), head), checked, regions, None).with_disk(disk);
    image.seal().map_err(LoadError::Memory)?;
    image.manifest.get_or_init(|| Arc::new(manifest));
    Ok(Arc::new(image))
}
