//! Reading and writing entries, and the ownership of the prefix.

use std::time::Duration;

use store::record::BLOB_LEN_MAX;
use types::{Digest, MachineId, Tenant};

use crate::BucketError;
use crate::entry::{self, ClusterId, Details, Entry, Item, Subject};
use crate::root::Bucket;

/// The directory with one object for each cluster that has used the prefix.
const CLUSTERS: &str = "clusters";

impl Bucket {
    /// Makes a cluster the owner of the prefix, unless it has owned it before.
    ///
    /// # Errors
    /// [`BucketError::Superseded`] if another cluster has claimed the prefix since; other errors if the bucket is unavailable.
    pub fn claim(&self, cluster: ClusterId) -> Result<(), BucketError> {
        let parse = |key: &str| {
            let (generation, cluster) = key.strip_prefix(CLUSTERS)?.strip_prefix('/')?.split_once('.')?;
            Some((generation.parse::<u32>().ok()?, ClusterId::parse(cluster)?))
        };
        let objects = self.objects.list(CLUSTERS, self.short_timeout()).wait()?;
        let claims: Vec<(u32, ClusterId)> = objects.iter().filter_map(|object| parse(&object.key)).collect();
        let generation = match claims.iter().max() {
            Some((_, owner)) if *owner == cluster => return Ok(()),
            Some(_) if claims.iter().any(|(_, earlier)| *earlier == cluster) => return Err(BucketError::Superseded),
            last => last.map_or(1, |(generation, _)| generation.saturating_add(1)),
        };
        let key = format!("{CLUSTERS}/{generation:010}.{cluster}");
        self.objects.put(&key, key.clone().into(), self.short_timeout()).wait()
    }

    /// Lists the entries of all tenants.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn entries(&self) -> Result<Vec<Entry>, BucketError> {
        let objects = self.objects.list(entry::DIRECTORY, self.short_timeout()).wait()?;
        Ok(objects.iter().filter_map(|object| Entry::parse(&object.key)).collect())
    }

    /// Writes an entry, after its image has been uploaded.
    ///
    /// # Errors
    /// If the bucket is unavailable, or the record is too long.
    pub fn write_entry(&self, entry: &Entry, details: &Details) -> Result<(), BucketError> {
        let content = entry.encode(details).ok_or(BucketError::TooLarge { limit: BLOB_LEN_MAX, what: "bytes in one entry" })?;
        self.objects.put(&entry.key(), content.into(), self.short_timeout()).wait()
    }

    /// Verifies an entry that a listing has shown, and returns its details.
    ///
    /// # Errors
    /// If the bucket is unavailable, or the entry is corrupt or no longer exists.
    pub fn read_entry(&self, entry: &Entry) -> Result<Details, BucketError> {
        let listed = entry.clone();
        self.objects.get(&entry.key(), self.short_timeout(), move |bytes| listed.decode(bytes)).wait()
    }

    /// Deletes entries in order, and stops at the first failure.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn delete_entries(&self, entries: &[Entry]) -> Result<(), BucketError> {
        entries.iter().try_for_each(|entry| self.objects.delete(&entry.key(), self.short_timeout()).wait())
    }

    /// Deletes all entries of an item, oldest first. Does nothing if another cluster has taken over the prefix.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn remove(&self, item: &Item, cluster: ClusterId) -> Result<(), BucketError> {
        match self.claim(cluster) {
            Err(BucketError::Superseded) => return Ok(()),
            claimed => claimed?,
        }
        let kind = match item.subject {
            Subject::Template(_) => "templates",
            Subject::Paused(_) => "paused",
            Subject::Volume(_) => "volumes",
            Subject::Checkpoint(_) => "checkpoints",
        };
        let directory = format!("{}/{}/{kind}", entry::DIRECTORY, item.tenant);
        let objects = self.objects.list(&directory, self.short_timeout()).wait()?;
        let mut entries: Vec<Entry> = objects.iter().filter_map(|object| Entry::parse(&object.key)).collect();
        entries.retain(|entry| entry.item == *item);
        entries.sort_by_key(|entry| (entry.cluster == cluster, entry.id));
        self.delete_entries(&entries)
    }

    /// Writes a tombstone for a paused machine that is about to be resumed or killed. After this has succeeded, no other
    /// cluster adopts the machine, even if its entry is written later.
    ///
    /// # Errors
    /// [`BucketError::Superseded`] if another cluster may have adopted the machine; other errors if the bucket is unavailable.
    pub fn retire(&self, tenant: &Tenant, machine: MachineId, image: Digest, cluster: ClusterId) -> Result<(), BucketError> {
        // The tombstone of a superseded cluster would keep the new one from adopting the machine.
        self.claim(cluster)?;
        let item = Item { tenant: tenant.clone(), subject: Subject::Paused(machine) };
        self.write_entry(&Entry { is_tombstone: true, ..Entry::new(item, image, cluster) }, &Details::default())?;
        // A new owner claims the prefix before it lists entries. So it sees the tombstone, or its claim is seen here.
        self.claim(cluster)
    }

    /// Returns the timeout of requests for which users may be waiting.
    fn short_timeout(&self) -> Duration {
        self.timeout / 4
    }
}
