//! Reading blobs: wanted records that lie close together are fetched with one range request.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use store::{Hold, Origin, StoredImage, Wanted, record};
use types::{Digest, Tenant};

use crate::catalog::{Catalog, Location, Pack};
use crate::objects::READ_ATTEMPTS;
use crate::root::{Bucket, TenantPart};
use crate::{BucketError, index};

/// Maximum size of a range in bytes, unless it is a single record.
const RANGE_LEN_MAX: u64 = 4 << 20;
/// Two ranges are merged if at most this many bytes lie between them.
const GAP_LEN_MAX: u64 = 64 << 10;
/// Limits in bytes of the range that is read for a single blob. It doubles while reads are sequential.
const READ_AHEAD_MIN: u64 = 128 << 10;
const READ_AHEAD_MAX: u64 = 2 << 20;
/// Number of sequential readers that are recognized at once.
const RECENT_READS_MAX: usize = 32;
const CONCURRENT_RANGES: usize = 8;

/// Consecutive records of one pack.
#[derive(Debug, PartialEq, Eq)]
struct Run {
    pack: u32,
    records: Range<u32>,
}

impl Bucket {
    /// Stores the manifest of an image that the bucket has. The image can then be named, and its extents are read on demand.
    ///
    /// # Errors
    /// If the bucket is unavailable or lacks a part of the image, or if the store cannot be written.
    pub fn download(&self, hold: Hold, digest: Digest) -> Result<Arc<StoredImage>, BucketError> {
        let tenant = hold.tenant().clone();
        if !self.keeps(&tenant, digest) {
            self.refresh_leniently(&tenant)?;
        }
        let image = StoredImage::fetch(hold, digest, Some(self))?;
        if !image.missing()?.is_empty() {
            self.refresh_leniently(&tenant)?;
            image.fetch_missing(Some(self), &mut |_, _| true)?;
        }
        Ok(image)
    }

    /// Calls `deliver` with each wanted blob that the catalog lists, and with some of their neighbours.
    ///
    /// # Errors
    /// If the bucket is unavailable, or no copy of a listed blob can be read. All others have been delivered in the second case.
    pub fn read(&self, tenant: &Tenant, wanted: &[Digest], deliver: &mut dyn FnMut(&[u8])) -> Result<(), BucketError> {
        let (part, mut left, mut failure) = (self.part(tenant), wanted.to_vec(), None);
        for attempt in 0..READ_ATTEMPTS {
            let catalog = part.catalog.read();
            let mut pending: HashMap<Location, Digest> =
                left.iter().filter_map(|digest| Some((catalog.locate(*digest, attempt)?, *digest))).collect();
            let mut runs = merge(&catalog, pending.keys().copied().collect());
            if let ([_], [run]) = (wanted, &mut runs[..]) {
                read_ahead(&part, &catalog, run);
            }
            drop(catalog);
            let mut delivered: HashSet<Digest> = pending.values().copied().collect();
            for batch in runs.chunks(CONCURRENT_RANGES) {
                failure = self.read_runs(tenant, batch, &mut pending, deliver)?.or(failure);
            }
            pending.values().for_each(|digest| _ = delivered.remove(digest));
            left.retain(|digest| !delivered.contains(digest));
            if pending.is_empty() {
                return failure.filter(|_| !left.is_empty()).map_or(Ok(()), Err);
            }
            // A collection may have moved the blobs.
            let is_kept_elsewhere =
                |(location, digest): (&Location, &Digest)| part.catalog.read().keeps_besides(*digest, *location);
            if matches!(failure, Some(BucketError::Missing { .. })) && (attempt > 0 || !pending.iter().all(is_kept_elsewhere)) {
                self.refresh_leniently(tenant)?;
            }
            part.catalog.write().suspect(pending);
        }
        failure.map_or(Ok(()), Err)
    }

    /// Reads all records of a pack, and makes suspects of the invalid ones.
    pub(crate) fn check_pack(&self, tenant: &Tenant, id: Digest) -> Result<(), BucketError> {
        let part = self.part(tenant);
        let Some(pack) = part.catalog.read().number_of(id) else { return Ok(()) };
        let rows = self.request_index(tenant, id).wait()?;
        let mut pending: HashMap<Location, Digest> =
            (0..).zip(rows).map(|(record, (digest, _))| (Location { pack, record }, digest)).collect();

        let runs = merge(&part.catalog.read(), pending.keys().copied().collect());
        self.read_runs(tenant, &runs, &mut pending, &mut |_| {})?;
        part.catalog.write().suspect(pending);
        Ok(())
    }

    /// Reads runs concurrently, and removes the valid records from `pending`. Returns the reason why another one was invalid.
    fn read_runs(
        &self,
        tenant: &Tenant,
        runs: &[Run],
        pending: &mut HashMap<Location, Digest>,
        deliver: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<BucketError>, BucketError> {
        let (part, mut failure) = (self.part(tenant), None);
        let request = |run: &Run| {
            let catalog = part.catalog.read();
            let pack = catalog.pack(run.pack)?;
            let (key, range) = (index::pack_key(tenant, pack.id), pack.bytes(run.records.clone()));
            let position = |record: u32| usize::try_from(pack.bytes(record..record).start - range.start).expect("below 4 GiB");
            let positions: Vec<usize> = run.records.clone().map(position).collect();
            Some((self.objects.get_range(&key, range, self.timeout), key, positions))
        };
        for (run, request) in runs.iter().zip(runs.iter().map(request).collect::<Vec<_>>()) {
            let Some((request, key, positions)) = request else { continue };
            let response = request.wait();
            let was_archived = part.catalog.read().pack(run.pack).is_some_and(Pack::is_archived);
            match &response {
                Err(BucketError::Archived { .. }) => part.catalog.write().set_archived(run.pack, true),
                Ok(_) if was_archived => part.catalog.write().set_archived(run.pack, false),
                _ => {}
            }
            let bytes = match response {
                Err(error) if error.is_of_one_object() => {
                    failure = Some(error);
                    continue;
                }
                bytes => bytes?,
            };
            for (number, position) in run.records.clone().zip(positions) {
                let location = Location { pack: run.pack, record: number };
                let why = match (record::decode(bytes.get(position..).unwrap_or_default()), pending.get(&location)) {
                    (Ok(found), Some(digest)) if found.digest != *digest => "the pack record holds another blob".to_owned(),
                    (Ok(found), _) => {
                        if pending.remove(&location).is_some() && part.catalog.read().suspects.contains_key(&location) {
                            part.catalog.write().suspects.remove(&location);
                        }
                        deliver(&found.blob);
                        continue;
                    }
                    (Err(error), Some(_)) => error.to_string(),
                    (Err(_), None) => continue,
                };
                failure = Some(BucketError::Corrupt { key: key.clone(), why });
            }
        }
        Ok(failure)
    }
}

impl Origin for Bucket {
    fn fetch(&self, tenant: &Tenant, _image: Digest, wanted: &[Wanted], deliver: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        let wanted: Vec<Digest> = wanted.iter().map(|wanted| wanted.digest).collect();
        // Another node may have uploaded a blob since the last refresh.
        let refreshed = if wanted.iter().all(|digest| self.keeps(tenant, *digest)) { Ok(()) } else { self.refresh(tenant) };
        let outcome = match refreshed {
            Err(error) if !error.is_of_one_object() => Err(error),
            refreshed => self.read(tenant, &wanted, deliver).and(refreshed),
        };
        outcome.map_err(|error| error.to_string())
    }

    fn keeps(&self, tenant: &Tenant, extent: Digest) -> bool {
        self.part(tenant).catalog.read().keeps(extent)
    }
}

/// Groups records into runs.
fn merge(catalog: &Catalog, mut locations: Vec<Location>) -> Vec<Run> {
    locations.sort_unstable();
    let mut runs: Vec<Run> = Vec::new();
    for Location { pack, record } in locations {
        let is_near = |run: &Run| {
            len(catalog, pack, run.records.end..record) <= GAP_LEN_MAX
                && len(catalog, pack, run.records.start..record + 1) <= RANGE_LEN_MAX
        };
        match runs.last_mut() {
            Some(run) if run.pack == pack && is_near(run) => run.records.end = record + 1,
            _ => runs.push(Run { pack, records: record..record + 1 }),
        }
    }
    runs
}

/// Extends the run of a single blob by the records after it, which usually are the next extents of the same image.
fn read_ahead(part: &TenantPart, catalog: &Catalog, run: &mut Run) {
    let mut recent = part.recent_reads.lock();
    let start = Location { pack: run.pack, record: run.records.start };
    let continued = recent.iter().position(|(next, _)| *next == start).and_then(|position| recent.remove(position));
    let limit = continued.map_or(READ_AHEAD_MIN, |(_, limit)| (limit * 2).min(READ_AHEAD_MAX));
    let records = catalog.pack(run.pack).map_or(0, Pack::records);
    // Count a record as at least a quarter of an extent, so that well compressed data does not delay the reader.
    let end_max = records.min(run.records.start + u32::try_from(limit >> 14).expect("at most READ_AHEAD_MAX"));
    while run.records.end < end_max && len(catalog, run.pack, run.records.clone()) < limit {
        run.records.end += 1;
    }
    recent.push_front((Location { pack: run.pack, record: run.records.end }, limit));
    recent.truncate(RECENT_READS_MAX);
}

fn len(catalog: &Catalog, pack: u32, records: Range<u32>) -> u64 {
    catalog.pack(pack).map_or(0, |pack| pack.len_of(records))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a catalog of two packs, each with 200 records of 64 KiB.
    fn catalog() -> Catalog {
        let mut catalog = Catalog::default();
        for pack in 0..2_u8 {
            let rows: Vec<_> = (0..200_u8).map(|record| (Digest::of(&[pack, record]), 64 << 10)).collect();
            catalog.add(Digest::of(&[pack]), &rows).unwrap();
        }
        catalog
    }

    #[test]
    fn near_records_share_a_range_of_limited_size() {
        let locations = [7, 0, 2].into_iter().chain(100..200).map(|record| Location { pack: 0, record });
        let runs = merge(&catalog(), locations.chain([Location { pack: 1, record: 0 }]).collect());
        let expected = [(0, 0..3), (0, 7..8), (0, 100..164), (0, 164..200), (1, 0..1)];
        assert_eq!(runs, expected.map(|(pack, records)| Run { pack, records }));
    }

    #[test]
    fn read_ahead_grows_only_for_sequential_reads() {
        let (part, catalog) = (TenantPart::default(), catalog());
        let ends = [0, 2, 150, 6, 14, 30, 62, 199].map(|record| {
            let mut run = Run { pack: 0, records: record..record + 1 };
            read_ahead(&part, &catalog, &mut run);
            run.records.end
        });
        assert_eq!(ends, [2, 6, 152, 14, 30, 62, 94, 200]);
    }
}
