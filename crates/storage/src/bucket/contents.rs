//! Finds the images that a new cluster could run from the bucket. An entry is not enough: packs may have been deleted or archived
//! since it was written, and release 34b0956 uploaded no volumes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bucket::{Bucket, BucketError};
use control::state::ImageKey;
use node::volumes::mounted_versions;
use parking_lot::Mutex;
use store::Store;

/// The images that were found whole, each with the value of [`Bucket::losses`] for which that holds.
#[derive(Default)]
pub(super) struct Contents(Mutex<BTreeMap<ImageKey, u64>>);

impl Contents {
    /// Returns whether an earlier check has found an image whole, and still holds.
    pub(super) fn was_whole(&self, bucket: &Bucket, image: &ImageKey) -> bool {
        self.0.lock().get(image).is_some_and(|losses| *losses == bucket.losses())
    }

    /// Returns whether the bucket has an image and the volumes that it has mounted. Blocks, unless that is known.
    pub(super) fn is_whole(&self, bucket: &Bucket, store: &Arc<Store>, image: &ImageKey) -> Result<bool, BucketError> {
        if self.was_whole(bucket, image) {
            return Ok(true);
        }
        // Read the counter first, so that a loss during the inspection invalidates its result.
        let (losses, hold) = (bucket.losses(), store.hold(&image.tenant)?);
        let Some(head) = bucket.inspect(&hold, image.digest)? else { return Ok(false) };
        for version in mounted_versions(&head) {
            if bucket.inspect(&hold, version)?.is_none() {
                return Ok(false);
            }
        }
        self.0.lock().insert(image.clone(), losses);
        Ok(true)
    }

    /// Forgets the images that the cluster no longer has.
    pub(super) fn retain(&self, is_known: impl Fn(&ImageKey) -> bool) {
        self.0.lock().retain(|image, _| is_known(image));
    }
}
