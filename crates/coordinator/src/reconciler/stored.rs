//! Describes this node's images and free disk space for the cluster.

use std::time::{Duration, Instant};

use control::state::{ImageFacts, Sketch};
use node::Service;
use node::service::{HeldImage, expected_dirty};

use super::Reconciler;

/// Minimum interval between two measurements of the store's free space.
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(5);
/// The free space is reported again when it has changed by 1/`FREE_SPACE_SHARE`. Each report is an entry in the Raft log.
const FREE_SPACE_SHARE: u64 = 4;

/// Returns the facts about an image that are reported to the cluster. Blocks, to read the manifest of a stored image.
#[must_use]
pub fn facts_of(service: &Service, image: &HeldImage) -> ImageFacts {
    let (profile, dirty_bytes) = (image.cpu.clone(), expected_dirty(image.ram_bytes));
    let Some(store) = service.images().store() else {
        return ImageFacts { profile, data_bytes: image.data_bytes, working_set_bytes: dirty_bytes, dirty_bytes };
    };
    let stored = store.find_image(&image.key.tenant, image.key.digest).ok().flatten();
    let sketch = match stored.and_then(|stored| stored.manifest().ok()) {
        Some(manifest) => {
            let extents = (0..manifest.head().regions.len()).flat_map(|region| manifest.data(region));
            Sketch::of(extents.map(|(_, digest)| digest))
        }
        // The sketch is only a hint. This one is related to no other.
        None => Sketch::of([image.key.digest]),
    };
    ImageFacts::stored(profile, image.data_bytes, dirty_bytes, sketch).with_vcpus(image.vcpus)
}

impl Reconciler {
    /// Returns the store's free space in bytes, as it should be reported. The value changes rarely.
    pub(super) async fn reported_free_bytes(&self) -> Option<u64> {
        let last = self.lock().free_space;
        let reported = last.map(|(bytes, _)| bytes);
        if last.is_some_and(|(_, measured)| measured.elapsed() < FREE_SPACE_INTERVAL) {
            return reported;
        }
        let measuring =
            self.host.run_read_only(|service| Ok(service.images().store().and_then(|store| store.free_bytes().ok())));
        let Ok(Some(free)) = measuring.await else { return reported };
        let bytes = reported.filter(|reported| reported.abs_diff(free) <= reported / FREE_SPACE_SHARE).unwrap_or(free);
        self.lock().free_space = Some((bytes, Instant::now()));
        Some(bytes)
    }
}
