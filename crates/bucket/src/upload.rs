//! Uploads: the blobs that the bucket lacks are sent in new packs.

use std::collections::VecDeque;
use std::sync::Arc;

use store::{Origin, Store, StoredImage, record};
use types::{Digest, Tenant};

use crate::BucketError;
use crate::index::{self, PACK_LEN, RECORDS_MAX, Rows};
use crate::objects::Pending;
use crate::root::Bucket;

/// Number of packs that are sent while the next one is filled.
const CONCURRENT_PACKS: usize = 2;

/// The amount of data that an upload has sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Uploaded {
    /// Number of blobs.
    pub blobs: u64,
    /// Their compressed size in bytes.
    pub bytes: u64,
}

/// Collects the blobs of one tenant in packs, and sends them.
struct Writer<'a> {
    bucket: &'a Bucket,
    tenant: &'a Tenant,
    pack: Vec<u8>,
    rows: Rows,
    /// The packs that are being sent, each with its rows.
    sending: VecDeque<(Pending<()>, Rows)>,
    uploaded: Uploaded,
}

impl Bucket {
    /// Sends the blobs of an image that the bucket lacks. After an interruption, the packs that were completed are kept.
    ///
    /// # Errors
    /// If the bucket is unavailable, or a blob cannot be read from the store.
    pub fn upload(&self, image: &StoredImage) -> Result<Uploaded, BucketError> {
        self.refresh_leniently(image.tenant())?;
        let mut writer = Writer::new(self, image.tenant());
        for wanted in image.blobs()?.into_iter().filter(|wanted| !self.keeps(image.tenant(), wanted.digest)) {
            writer.add(wanted.digest, &image.hold().read(image.digest(), wanted)?)?;
        }
        writer.finish()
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
            let Uploaded { blobs, bytes } = writer.finish()?;
            total = Uploaded { blobs: total.blobs + blobs, bytes: total.bytes + bytes };
        }
        Ok(total)
    }
}

impl<'a> Writer<'a> {
    fn new(bucket: &'a Bucket, tenant: &'a Tenant) -> Self {
        Self { bucket, tenant, pack: Vec::new(), rows: Rows::new(), sending: VecDeque::new(), uploaded: Uploaded::default() }
    }

    fn add(&mut self, digest: Digest, blob: &[u8]) -> Result<(), BucketError> {
        if self.rows.is_empty() {
            self.bucket.part(self.tenant).catalog.read().check_room()?;
        }
        let record = record::encode(digest, blob);
        self.rows.push((digest, u32::try_from(record.len()).expect("at most RECORD_LEN_MAX")));
        self.pack.extend_from_slice(&record);
        self.uploaded.blobs += 1;
        self.uploaded.bytes += record.len() as u64;
        if self.pack.len() >= PACK_LEN || self.rows.len() == RECORDS_MAX {
            self.wait_for_all_but(CONCURRENT_PACKS - 1)?;
            self.send_pack();
        }
        Ok(())
    }

    fn finish(mut self) -> Result<Uploaded, BucketError> {
        if !self.rows.is_empty() {
            self.send_pack();
        }
        self.wait_for_all_but(0)?;
        Ok(self.uploaded)
    }

    fn send_pack(&mut self) {
        let (pack, rows) = (std::mem::take(&mut self.pack), std::mem::take(&mut self.rows));
        let key = index::pack_key(self.tenant, Digest::of(&index::encode(&rows)));
        self.sending.push_back((self.bucket.objects.put(&key, pack.into(), self.bucket.timeout), rows));
    }

    /// Waits for the oldest packs, and writes their indexes. Only then do their blobs count as kept.
    fn wait_for_all_but(&mut self, count: usize) -> Result<(), BucketError> {
        while self.sending.len() > count {
            let (request, rows) = self.sending.pop_front().expect("the queue is not empty");
            request.wait()?;
            let encoded = index::encode(&rows);
            let id = Digest::of(&encoded);
            self.bucket.objects.put(&index::index_key(self.tenant, id), encoded.into(), self.bucket.timeout).wait()?;
            self.bucket.part(self.tenant).catalog.write().add(id, &rows)?;
        }
        Ok(())
    }
}
