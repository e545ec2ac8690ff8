//! Uploads: the blobs that the bucket lacks are sent in new packs.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use store::{Origin, Store, StoredImage, record};
use types::{Digest, Tenant};
use uuid::Uuid;

use crate::BucketError;
use crate::index::{self, PACK_LEN, RECORDS_MAX, Rows};
use crate::objects::Pending;
use crate::root::Bucket;

/// Number of packs that are sent while the next one is filled.
const CONCURRENT_PACKS: usize = 2;
/// Maximum age of a pack when its index is written. It is half of the time that a collection leaves a pack without an index alone.
const UNINDEXED_MAX: Duration = Duration::from_mins(30);

/// The amount of data that an upload has sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Uploaded {
    /// Number of blobs.
    pub blobs: u64,
    /// Their compressed size in bytes.
    pub bytes: u64,
}

/// Collects the blobs of one tenant in packs, and sends them. Nothing is certain to be stored before [`Writer::finish`].
pub struct Writer<'a> {
    bucket: &'a Bucket,
    tenant: &'a Tenant,
    pack: Vec<u8>,
    rows: Rows,
    /// The packs that are being sent, each with its rows.
    sending: VecDeque<(Pending<()>, Rows, SystemTime)>,
    uploaded: Uploaded,
}

impl Bucket {
    /// Sends the blobs of an image that the bucket lacks. After an interruption, the packs that were completed are kept.
    ///
    /// # Errors
    /// If the bucket is unavailable, or a blob cannot be read from the store.
    pub fn upload(&self, image: &StoredImage) -> Result<Uploaded, BucketError> {
        let mut writer = self.writer(image.tenant())?;
        let mut blobs = image.blobs()?;
        blobs.retain(|wanted| !self.keeps(image.tenant(), wanted.digest));
        image.read_blobs(&blobs, |digest, blob| writer.add(digest, blob))?;
        writer.finish()
    }

    /// Returns a writer for a tenant's blobs. It lists the tenant's packs only if that has never been done.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn writer<'a>(&'a self, tenant: &'a Tenant) -> Result<Writer<'a>, BucketError> {
        self.learn(tenant, &[])?;
        Ok(Writer::new(self, tenant))
    }

    /// Returns the packs that keep the blobs of an image, for [`Bucket::learn`].
    ///
    /// # Errors
    /// If the image's manifest cannot be read.
    pub fn packs_of(&self, image: &StoredImage) -> Result<BTreeSet<Digest>, BucketError> {
        let part = self.part(image.tenant());
        Ok(image.blobs()?.iter().filter_map(|wanted| part.catalog.read().kept_in(wanted.digest)).collect())
    }

    /// Reads the records again that have been invalid. Those that still are, are replaced with local copies if there are any.
    ///
    /// # Errors
    /// If the bucket is unavailable, or the store cannot be read.
    pub fn repair(&self, store: &Arc<Store>) -> Result<Uploaded, BucketError> {
        let mut total = Uploaded::default();
        for tenant in self.tenants() {
            let suspects: Vec<Digest> = self.part(&tenant).catalog.read().suspects.values().copied().collect();
            let lost = || suspects.iter().copied().filter(|digest| !self.keeps(&tenant, *digest));
            if lost().next().is_none() {
                continue;
            }
            self.refresh_leniently(&tenant)?;
            match self.read(&tenant, &lost().collect::<Vec<_>>(), &mut |_| {}) {
                Err(error) if error.is_of_one_object() => tracing::warn!(%error, "the bucket has lost data"),
                outcome => outcome?,
            }
            let (hold, mut writer) = (store.hold(&tenant)?, Writer::new(self, &tenant));
            for digest in lost() {
                hold.get(digest)?.map_or(Ok(()), |blob| writer.add(digest, &blob))?;
            }
            total += writer.finish()?;
        }
        Ok(total)
    }
}

impl std::ops::AddAssign for Uploaded {
    fn add_assign(&mut self, more: Self) {
        self.blobs += more.blobs;
        self.bytes += more.bytes;
    }
}

impl<'a> Writer<'a> {
    pub(crate) fn new(bucket: &'a Bucket, tenant: &'a Tenant) -> Self {
        Self { bucket, tenant, pack: Vec::new(), rows: Rows::new(), sending: VecDeque::new(), uploaded: Uploaded::default() }
    }

    /// Adds a blob whose digest is `digest`.
    ///
    /// # Errors
    /// If the bucket is unavailable, or has reached its limits.
    pub fn add(&mut self, digest: Digest, blob: &[u8]) -> Result<(), BucketError> {
        if self.rows.is_empty() {
            self.bucket.part(self.tenant).catalog.read().check_room()?;
        }
        self.add_unchecked(digest, blob)
    }

    /// Like [`Self::add`], even if the bucket has reached its limits.
    pub(crate) fn add_unchecked(&mut self, digest: Digest, blob: &[u8]) -> Result<(), BucketError> {
        if self.rows.is_empty() {
            // This makes the pack's ID unique, so that the delayed deletion of a pack with the same blobs cannot hit it.
            let nonce = Uuid::now_v7();
            self.append(Digest::of(nonce.as_bytes()), nonce.as_bytes());
        }
        self.uploaded.blobs += 1;
        self.uploaded.bytes += self.append(digest, blob);
        if self.pack.len() >= PACK_LEN || self.rows.len() == RECORDS_MAX {
            self.wait_for_all_but(CONCURRENT_PACKS - 1)?;
            self.send_pack();
        }
        Ok(())
    }

    fn append(&mut self, digest: Digest, blob: &[u8]) -> u64 {
        let record = record::encode(digest, blob);
        self.rows.push((digest, u32::try_from(record.len()).expect("at most RECORD_LEN_MAX")));
        self.pack.extend_from_slice(&record);
        record.len() as u64
    }

    /// Sends the last pack, and waits until all are stored.
    ///
    /// # Errors
    /// If the bucket is unavailable.
    pub fn finish(mut self) -> Result<Uploaded, BucketError> {
        if !self.rows.is_empty() {
            self.send_pack();
        }
        self.wait_for_all_but(0)?;
        Ok(self.uploaded)
    }

    fn send_pack(&mut self) {
        let (pack, rows) = (std::mem::take(&mut self.pack), std::mem::take(&mut self.rows));
        let key = index::pack_key(self.tenant, Digest::of(&index::encode(&rows)));
        self.sending.push_back((self.bucket.objects.put(&key, pack.into(), self.bucket.timeout), rows, SystemTime::now()));
    }

    /// Waits for the oldest packs, and writes their indexes. Only then do their blobs count as kept.
    fn wait_for_all_but(&mut self, count: usize) -> Result<(), BucketError> {
        while self.sending.len() > count {
            let (request, rows, sent) = self.sending.pop_front().expect("the queue is not empty");
            request.wait()?;
            if sent.elapsed().is_ok_and(|age| age > UNINDEXED_MAX) {
                return Err(BucketError::Unavailable {
                    cause: "an upload has stalled, and its pack may have been collected".to_owned(),
                });
            }
            let encoded = index::encode(&rows);
            let id = Digest::of(&encoded);
            self.bucket.objects.put(&index::index_key(self.tenant, id), encoded.into(), self.bucket.timeout).wait()?;
            self.bucket.part(self.tenant).catalog.write().add(id, &rows)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulated::{Fate, Simulated};

    #[test]
    fn stalled_upload_writes_no_index() {
        let (bucket, tenant) = (Simulated::default().client(|_| Fate::Passes).unwrap(), Tenant::default());
        let mut writer = Writer::new(&bucket, &tenant);
        writer.send_pack();
        writer.sending[0].2 -= UNINDEXED_MAX + Duration::from_secs(1);
        assert!(matches!(writer.finish(), Err(BucketError::Unavailable { .. })));
        assert!(bucket.list_files("packs").unwrap().iter().all(|object| !object.key.ends_with(".index")));
    }
}
