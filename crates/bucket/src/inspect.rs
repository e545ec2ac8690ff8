//! Checks that the bucket has a whole image. Only the image's manifest is read: the catalog answers for its extents.

use std::collections::HashSet;

use store::{Hold, Origin, StoreError};
use types::{Digest, HashPage, Head};

use crate::BucketError;
use crate::root::Bucket;

impl Bucket {
    /// Returns the head of an image if the catalog keeps all of its blobs, or else `None`. The manifest is read from the store
    /// if it is there, and otherwise from the bucket. Nothing is stored.
    ///
    /// # Errors
    /// If the bucket is unavailable, or the store cannot be read.
    pub fn inspect(&self, hold: &Hold, image: Digest) -> Result<Option<Head>, BucketError> {
        let Some(frame) = self.kept_blob(hold, image)? else { return Ok(None) };
        let head = Head::decode(&frame, image).map_err(StoreError::from)?;
        let mut seen = HashSet::new();
        for region in &head.regions {
            for (number, digest) in region.hash_pages.iter().copied().enumerate() {
                let count = region.page_len(number);
                if !seen.insert(digest) || HashPage::zeros(count).digest() == digest {
                    continue;
                }
                let page = self.kept_blob(hold, digest)?.and_then(|bytes| HashPage::decode(&bytes, count, digest).ok());
                if !page.is_some_and(|page| page.data(number).all(|(_, extent)| self.keeps(hold.tenant(), extent))) {
                    return Ok(None);
                }
            }
        }
        Ok(Some(head))
    }

    /// Returns a number that grows whenever the catalog of a tenant may have lost a blob. While it stays the same, an image that
    /// [`Bucket::inspect`] has found whole is still whole.
    #[must_use]
    pub fn losses(&self) -> u64 {
        self.tenants().iter().map(|tenant| self.part(tenant).catalog.read().losses).sum()
    }

    /// Returns the content of a blob, unless the bucket lacks it.
    fn kept_blob(&self, hold: &Hold, digest: Digest) -> Result<Option<Vec<u8>>, BucketError> {
        if !self.keeps(hold.tenant(), digest) {
            return Ok(None);
        }
        if let Some(blob) = hold.get(digest)? {
            return Ok(Some(blob));
        }
        let mut found = None;
        let outcome = self.read(hold.tenant(), &[digest], &mut |blob| {
            if Digest::of(blob) == digest {
                found = Some(blob.to_vec());
            }
        });
        match outcome {
            Err(error) if !error.is_of_one_object() => Err(error),
            _ => Ok(found),
        }
    }
}
