//! Reads the manifests of images in the bucket. Their extents are not read: the catalog answers for them.

use std::collections::HashSet;

use store::{Hold, Key, Origin, StoreError};
use types::{Digest, HashPage, Head, Tenant};

use crate::BucketError;
use crate::root::Bucket;

/// Collects the blobs of several images of one tenant. A hash page that they share is read once.
pub struct Walk<'a> {
    bucket: &'a Bucket,
    tenant: &'a Tenant,
    /// A store from which manifests are read first.
    hold: Option<&'a Hold>,
    pages: HashSet<Digest>,
}

impl<'a> Walk<'a> {
    /// Starts a walk.
    #[must_use]
    pub fn new(bucket: &'a Bucket, tenant: &'a Tenant, hold: Option<&'a Hold>) -> Self {
        Self { bucket, tenant, hold, pages: HashSet::new() }
    }

    /// Calls `each` with the blobs of an image, except for hash pages that this walk has visited and their extents. Returns the
    /// image's head.
    ///
    /// # Errors
    /// If the bucket is unavailable, or a part of the manifest is lost or invalid.
    pub fn visit(&mut self, image: Digest, each: &mut dyn FnMut(Digest)) -> Result<Head, BucketError> {
        let invalid = |why: String| BucketError::Corrupt { key: format!("manifest {image}"), why };
        each(image);
        let head = Head::decode(&self.blob(image)?, image).map_err(StoreError::from)?;
        for region in &head.regions {
            for (number, digest) in region.hash_pages.iter().copied().enumerate() {
                let count = region.page_len(number);
                if self.pages.contains(&digest) || HashPage::zeros(count).digest() == digest {
                    continue;
                }
                each(digest);
                let page = HashPage::decode(&self.blob(digest)?, count, digest).map_err(|error| invalid(error.to_string()))?;
                page.data(number).for_each(|(_, extent)| each(extent));
                self.pages.insert(digest);
            }
        }
        Ok(head)
    }

    fn blob(&self, digest: Digest) -> Result<Vec<u8>, BucketError> {
        match self.hold.map(|hold| hold.get(digest)).transpose()?.flatten() {
            Some(blob) => Ok(blob),
            None => self.bucket.read_blob(self.tenant, digest),
        }
    }
}

impl Bucket {
    /// Returns the head of an image if the catalog keeps all of its blobs, or else `None`. The manifest is read from the store
    /// if it is there, and otherwise from the bucket. Nothing is stored.
    ///
    /// # Errors
    /// If the bucket is unavailable, or the store cannot be read.
    pub fn inspect(&self, hold: &Hold, image: Digest) -> Result<Option<Head>, BucketError> {
        self.head_if(hold, image, |blob| self.keeps(hold.tenant(), blob))
    }

    /// Returns whether the catalog has a record for each blob of an image, even one in a damaged pack, which may still be readable.
    ///
    /// # Errors
    /// As [`Self::inspect`].
    pub fn lists(&self, hold: &Hold, image: Digest) -> Result<bool, BucketError> {
        let part = self.part(hold.tenant());
        Ok(self.head_if(hold, image, |blob| part.catalog.read().locate(blob, 0).is_some())?.is_some())
    }

    fn head_if(&self, hold: &Hold, image: Digest, has: impl Fn(Digest) -> bool) -> Result<Option<Head>, BucketError> {
        let (tenant, mut is_whole) = (hold.tenant(), true);
        if !has(image) {
            return Ok(None);
        }
        match Walk::new(self, tenant, Some(hold)).visit(image, &mut |blob| is_whole &= has(blob)) {
            Err(error) if error.is_of_one_object() => Ok(None),
            head => head.map(|head| is_whole.then_some(head)),
        }
    }

    /// Reads one blob.
    ///
    /// # Errors
    /// If the bucket is unavailable, or has no intact copy of the blob.
    pub fn read_blob(&self, tenant: &Tenant, digest: Digest) -> Result<Vec<u8>, BucketError> {
        let mut found = None;
        self.read(tenant, &[digest], &mut |blob| {
            if found.is_none() && Digest::of(blob) == digest {
                found = Some(blob.to_vec());
            }
        })?;
        found.ok_or_else(|| BucketError::Missing { key: format!("with blob {digest}") })
    }

    /// Removes all records of these blobs from a set, and those of packs that the catalog lacks, which may have any blob.
    pub fn remove_from(&self, tenant: &Tenant, records: &mut crate::Records, blobs: &HashSet<Key>) {
        let part = self.part(tenant);
        records.retain_packs(|pack| part.catalog.read().has_pack(pack));
        // The catalog is locked for one blob at a time, so that page faults continue.
        blobs.iter().for_each(|blob| part.catalog.read().remove_from(records, *blob));
        records.retain_packs(|pack| part.catalog.read().has_pack(pack));
    }

    /// Returns a number that grows whenever the catalog of a tenant may have lost a blob. While it stays the same, an image that
    /// [`Bucket::inspect`] has found whole is still whole.
    #[must_use]
    pub fn losses(&self) -> u64 {
        self.tenants().iter().map(|tenant| self.part(tenant).catalog.read().losses).sum()
    }
}
