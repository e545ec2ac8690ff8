//! Finds the images that a new cluster could run from the bucket. An entry is not enough: packs may have been deleted or archived
//! since it was written, and the bucket has no volumes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bucket::{Bucket, BucketError};
use control::state::ImageKey;
use parking_lot::Mutex;
use store::Store;
use types::{Head, Name};

/// The bucket's copy of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The bucket has all that the image needs.
    Whole,
    /// The bucket has the image, but not this volume, which the image has mounted.
    NeedsVolume(Name),
    /// The bucket lacks some of the image's blobs.
    Incomplete,
}

/// The verdicts on complete images, each with the value of [`Bucket::losses`] for which it holds.
#[derive(Default)]
pub(super) struct Contents(Mutex<BTreeMap<ImageKey, (u64, Verdict)>>);

impl Contents {
    /// Returns an earlier verdict that still holds.
    pub(super) fn cached(&self, bucket: &Bucket, image: &ImageKey) -> Option<Verdict> {
        let (losses, verdict) = self.0.lock().get(image).cloned()?;
        (losses == bucket.losses()).then_some(verdict)
    }

    /// Compares an image with the bucket's catalog. Blocks, unless the verdict is cached.
    pub(super) fn check(&self, bucket: &Bucket, store: &Arc<Store>, image: &ImageKey) -> Result<Verdict, BucketError> {
        if let Some(verdict) = self.cached(bucket, image) {
            return Ok(verdict);
        }
        // Read the counter first, so that a loss during the inspection invalidates its result.
        let losses = bucket.losses();
        let Some(head) = bucket.inspect(&store.hold(&image.tenant)?, image.digest)? else { return Ok(Verdict::Incomplete) };
        let verdict = mounted_volume(&head).map_or(Verdict::Whole, Verdict::NeedsVolume);
        self.0.lock().insert(image.clone(), (losses, verdict.clone()));
        Ok(verdict)
    }

    /// Drops the verdicts on images that the cluster no longer has.
    pub(super) fn retain(&self, is_known: impl Fn(&ImageKey) -> bool) {
        self.0.lock().retain(|image, _| is_known(image));
    }
}

/// Returns a volume without which an image cannot run, if there is one.
pub(super) fn mounted_volume(head: &Head) -> Option<Name> {
    node::service::volumes_of(head).into_iter().next().map(|mount| mount.name)
}
