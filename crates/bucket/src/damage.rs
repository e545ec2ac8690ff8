//! Marks on damaged packs, by which one process tells later ones what it has seen.
//!
//! A mark has no content, so it fits on a full disk. It only says that the pack must be read before its index is trusted.

use std::collections::HashSet;

use types::{Digest, Tenant};

use crate::{Bucket, BucketError, index};

impl Bucket {
    /// Marks the packs in which reads have found invalid records.
    ///
    /// # Errors
    /// If the bucket is unavailable or read-only.
    pub fn mark_damaged_packs(&self) -> Result<(), BucketError> {
        for tenant in self.tenants() {
            let packs = self.part(&tenant).catalog.read().suspect_packs();
            for id in packs {
                self.touch_file(&index::mark_key(&tenant, id))?;
            }
        }
        Ok(())
    }

    /// Reads a tenant's marked packs, so that their invalid records no longer count as kept. Returns the IDs of these packs.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn check_marked_packs(&self, tenant: &Tenant) -> Result<HashSet<Digest>, BucketError> {
        let objects = self.list_files(&index::directory(tenant))?;
        let marked: HashSet<Digest> =
            objects.iter().filter_map(|object| index::id_in(&object.key, index::MARK_SUFFIX)).collect();

        for id in &marked {
            self.learn(tenant, &[])?;
            self.check_pack(tenant, *id)?;
        }
        Ok(marked)
    }
}
