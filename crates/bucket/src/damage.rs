//! Damage among backups: marks on damaged packs, and the repair of lost indexes.
//!
//! With a mark, one process tells later ones what it has seen. It has no content, so it fits on a full disk. It only says that the
//! pack must be read before its index is trusted.

use std::collections::HashSet;

use store::record::{self, RECORD_LEN_MAX};
use types::{Digest, Tenant};

use crate::index::{self, PACK_LEN, Rows};
use crate::{Bucket, BucketError};

/// Size of the largest pack in bytes.
const PACK_LEN_MAX: u64 = (PACK_LEN + RECORD_LEN_MAX) as u64;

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

    /// Rebuilds the lost and corrupt indexes of a tenant's intact packs. The caller must have locked out all other writers.
    ///
    /// # Errors
    /// If the bucket is unavailable or full.
    pub fn rebuild_indexes(&self, tenant: &Tenant) -> Result<(), BucketError> {
        self.refresh_leniently(tenant)?;
        let part = self.part(tenant);

        for object in self.list_files(&index::directory(tenant))? {
            let Some(id) = index::id_in(&object.key, ".pack") else { continue };
            if part.catalog.read().has_pack(id) || object.len > PACK_LEN_MAX {
                continue;
            }
            let rows = match self.read_file(&object) {
                Err(error) if error.is_of_one_object() => continue,
                pack => rows_of(&pack?),
            };

            // A pack is named after the digest of its index, so a match proves that no record is lost.
            let encoded = index::encode(&rows);
            if Digest::of(&encoded) == id {
                self.write_file(&index::index_key(tenant, id), encoded)?;
                part.catalog.write().add(id, &rows)?;
                tracing::info!(pack = %object.key, "rebuilt the index of a pack");
            }
        }
        Ok(())
    }
}

/// Lists the records of a pack, up to the first invalid one.
fn rows_of(mut pack: &[u8]) -> Rows {
    let mut rows = Rows::new();
    while let Ok(found) = record::decode(pack) {
        rows.push((found.digest, u32::try_from(found.len).expect("at most RECORD_LEN_MAX")));
        pack = &pack[found.len..];
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_is_rebuilt_only_from_an_intact_pack() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Bucket::in_directory(directory.path(), "backups").unwrap();
        let tenant = Tenant::default();
        let blob = Digest::of(b"blob");

        let bucket = open();
        let mut writer = bucket.writer(&tenant).unwrap();
        writer.add(blob, b"blob").unwrap();
        writer.finish().unwrap();
        let id = bucket.part(&tenant).catalog.read().kept_in(blob).unwrap();
        let index_file = bucket.objects.path_of(&index::index_key(&tenant, id)).unwrap();
        let intact_index = std::fs::read(&index_file).unwrap();

        std::fs::write(&index_file, "corrupt").unwrap();
        open().rebuild_indexes(&tenant).unwrap();
        assert_eq!(std::fs::read(&index_file).unwrap(), intact_index);

        std::fs::remove_file(&index_file).unwrap();
        let repaired = open();
        repaired.rebuild_indexes(&tenant).unwrap();
        assert_eq!(repaired.read_blob(&tenant, blob).unwrap(), b"blob");

        let pack_file = index_file.with_extension("pack");
        let mut pack = std::fs::read(&pack_file).unwrap();
        *pack.last_mut().unwrap() ^= 1;
        std::fs::write(&pack_file, pack).unwrap();
        std::fs::remove_file(&index_file).unwrap();
        open().rebuild_indexes(&tenant).unwrap();
        assert!(!index_file.exists());
    }
}
