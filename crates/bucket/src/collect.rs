//! Garbage collection (decision 77): drops the records that nothing needs, and merges small packs.
//!
//! ```text
//!  ask what is unused ─▶ write a garbage list ─▶ ask again ─▶ copy all else to new packs ─▶ delete the packs ─▶ delete the list
//! ```
//!
//! A node reads the garbage lists before it answers, and from then on neither skips nor evicts a blob on their account. So the
//! second answer covers all that it will ever rely on, also after a restart. Every step can be interrupted, and several
//! collections may run at once: each copies every record that it does not drop itself.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, SystemTime};

use store::Key;
use types::{Digest, Guard, Tenant};

use crate::index::{self, PACK_LEN};
use crate::objects::Pending;
use crate::root::CONCURRENT_INDEXES;
use crate::upload::Writer;
use crate::{Bucket, BucketError, Listed, Records};

/// A pack is rewritten if at least 1/`GARBAGE_SHARE` of it is garbage.
const GARBAGE_SHARE: u64 = 4;
/// Packs below this size in bytes are merged.
const SMALL_PACK_LEN: u64 = PACK_LEN as u64 / 4;
/// Maximum size of a garbage list in bytes. Further packs are left to the next collection.
const LIST_LEN_MAX: usize = 4 << 20;
/// Bytes that are copied before the packs that had them are deleted.
const BATCH_LEN: u64 = 256 << 20;

/// Ages below which a collection leaves objects alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grace {
    /// For packs.
    pub packs: Duration,
    /// For a pack without an index, which may belong to an upload that is in progress.
    pub unindexed: Duration,
}

/// The result of a collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    /// Bytes by which the packs have shrunk.
    pub freed_bytes: u64,
    /// Bytes that were copied to new packs.
    pub moved_bytes: u64,
}

/// A pack that is to be deleted.
pub(crate) struct Victim {
    pub(crate) id: Digest,
    len: u64,
    pub(crate) live_len: u64,
}

impl Victim {
    /// Whether the pack has enough garbage to be worth rewriting.
    pub(crate) fn is_wasteful(&self) -> bool {
        (self.len - self.live_len) * GARBAGE_SHARE >= self.len
    }
}

impl std::ops::AddAssign for Collected {
    fn add_assign(&mut self, more: Self) {
        self.freed_bytes += more.freed_bytes;
        self.moved_bytes += more.moved_bytes;
    }
}

impl Bucket {
    /// Collects a tenant's garbage. `keep_unused` removes from a set all records that anything refers to, after everybody who
    /// uses the bucket has called [`Bucket::unused`] with it.
    ///
    /// # Errors
    /// If the bucket is unavailable, or `keep_unused` fails. The next collection continues.
    pub fn collect<E: From<BucketError>>(
        &self,
        tenant: &Tenant,
        grace: Grace,
        keep_unused: &mut dyn FnMut(&mut Records) -> Result<(), E>,
    ) -> Result<Collected, E> {
        let objects = self.objects.list(&index::directory(tenant), self.timeout).wait()?;
        self.refresh_leniently(tenant)?;
        let (packs, mut garbage) = self.candidates(tenant, &objects, grace.packs);
        keep_unused(&mut garbage)?;
        let (victims, mut garbage) = self.select(tenant, &packs, &garbage, HashSet::new());
        if !garbage.is_empty() {
            if Guard::GarbageList.stands() {
                self.write_garbage_list(tenant, &garbage)?;
            }
            keep_unused(&mut garbage)?;
        }
        let mut collected = Collected { freed_bytes: self.delete_strays(&objects, grace.unindexed)?, moved_bytes: 0 };
        let (mut batch, mut copied) = (Vec::new(), HashSet::new());
        let mut victims = victims.into_iter().peekable();
        while let Some(victim) = victims.next() {
            // Packs without live data come first and need no space, so they form a batch of their own.
            let ends_empty_ones = victim.live_len == 0 && victims.peek().is_some_and(|next| next.live_len > 0);
            batch.push(victim);
            if victims.peek().is_none() || ends_empty_ones || batch.iter().map(|of| of.live_len).sum::<u64>() >= BATCH_LEN {
                // With this, the others learn the new packs now, and not during a page fault. It is not needed for safety.
                let mut announce = || drop(keep_unused(&mut Records::default()));
                collected += self.rewrite(tenant, &std::mem::take(&mut batch), &garbage, &mut copied, &mut announce)?;
            }
        }
        self.delete_finished_lists(tenant)?;
        Ok(collected)
    }

    /// Reads the garbage lists, and then removes from `records` those whose blobs `referenced` returns.
    ///
    /// # Errors
    /// If the bucket is unavailable, or `referenced` fails.
    pub fn unused(
        &self,
        tenant: &Tenant,
        records: &mut Records,
        referenced: impl FnOnce() -> Result<HashSet<Key>, BucketError>,
    ) -> Result<(), BucketError> {
        self.refresh_leniently(tenant)?;
        if !records.is_empty() {
            self.remove_from(tenant, records, &referenced()?);
        }
        Ok(())
    }

    /// Returns the packs that are old enough or that an earlier collection has begun with, and all of their records.
    pub(crate) fn candidates(&self, tenant: &Tenant, objects: &[Listed], grace: Duration) -> (HashSet<Digest>, Records) {
        let old = objects.iter().filter(|object| is_older(object, grace));
        let mut packs: HashSet<Digest> = old.filter_map(|object| index::id_in(&object.key, ".index")).collect();
        let (part, mut records) = (self.part(tenant), Records::default());
        let catalog = part.catalog.read();
        packs.extend(catalog.garbage.values().flat_map(Records::packs));
        for pack in catalog.packs().filter(|pack| packs.contains(&pack.id)) {
            (0..pack.records()).for_each(|record| records.insert(pack.id, record));
        }
        (packs, records)
    }

    /// Returns the packs to rewrite, those with the least live data first, and their garbage. Those in `due` are rewritten
    /// however little garbage they have.
    pub(crate) fn select(
        &self,
        tenant: &Tenant,
        candidates: &HashSet<Digest>,
        unused: &Records,
        mut due: HashSet<Digest>,
    ) -> (Vec<Victim>, Records) {
        let part = self.part(tenant);
        let catalog = part.catalog.read();
        due.extend(catalog.garbage.values().flat_map(Records::packs));
        let mut packs = Vec::new();
        for pack in catalog.packs().filter(|pack| candidates.contains(&pack.id)) {
            let live = (0..pack.records()).filter(|record| !unused.contains(pack.id, *record));
            let live_len = live.map(|record| pack.len_of(record..record + 1)).sum();
            packs.push((pack, Victim { id: pack.id, len: pack.len_of(0..pack.records()), live_len }));
        }
        let is_due = |victim: &Victim| victim.is_wasteful() || due.contains(&victim.id);
        let is_small = |victim: &Victim| victim.live_len > 0 && victim.live_len < SMALL_PACK_LEN;
        let merges_small = packs.iter().filter(|(_, victim)| is_small(victim)).count() > 1;
        packs.retain(|(_, victim)| is_due(victim) || merges_small && is_small(victim));
        packs.sort_by_key(|(_, victim)| (victim.live_len, victim.id));
        let (mut victims, mut garbage, mut list_len) = (Vec::new(), Records::default(), 0);
        for (pack, victim) in packs {
            list_len += 35 + pack.records() as usize / 8;
            if list_len > LIST_LEN_MAX {
                break;
            }
            (0..pack.records()).filter(|at| unused.contains(pack.id, *at)).for_each(|at| garbage.insert(pack.id, at));
            victims.push(victim);
        }
        (victims, garbage)
    }

    pub(crate) fn write_garbage_list(&self, tenant: &Tenant, garbage: &Records) -> Result<(), BucketError> {
        // A pack that cannot be rewritten is in every collection, and would otherwise keep each list from being deleted.
        let mut new = garbage.clone();
        self.part(tenant).catalog.read().garbage.values().for_each(|listed| new.subtract(listed));
        if new.is_empty() {
            return Ok(());
        }
        let list = new.encode();
        let key = format!("{}/{}", index::garbage_directory(tenant), Digest::of(&list));
        self.objects.put(&key, list.into(), self.timeout).wait()
    }

    /// Copies the records of some packs that are not garbage, and deletes the packs. A pack stays if one of them cannot be read.
    pub(crate) fn rewrite(
        &self,
        tenant: &Tenant,
        victims: &[Victim],
        garbage: &Records,
        copied: &mut HashSet<Digest>,
        announce: &mut dyn FnMut(),
    ) -> Result<Collected, BucketError> {
        let (mut writer, mut done) = (Writer::new(self, tenant), HashMap::new());
        for some in victims.chunks(CONCURRENT_INDEXES) {
            let requests: Vec<_> = some.iter().map(|victim| self.request_index(tenant, victim.id)).collect();
            for (victim, request) in some.iter().zip(requests) {
                let copying = request.wait().and_then(|rows| {
                    let live = (0..).zip(rows).filter(|(record, _)| !garbage.contains(victim.id, *record));
                    self.copy(tenant, live.map(|(_, (digest, _))| digest).collect(), &mut writer, copied)
                });
                match copying {
                    Ok(()) => drop(done.insert(victim.id, victim.len)),
                    Err(error) if error.is_of_one_object() => tracing::warn!(%error, "cannot rewrite a pack; keeping it"),
                    Err(error) => return Err(error),
                }
            }
        }
        let moved_bytes = writer.finish()?.bytes;
        if moved_bytes > 0 {
            announce();
        }
        // Without its index, a pack is no longer found.
        self.delete_all(done.keys().map(|id| index::index_key(tenant, *id)).collect())?;
        self.delete_all(done.keys().map(|id| index::pack_key(tenant, *id)).collect())?;
        self.part(tenant).catalog.write().forget(&done.keys().copied().collect());
        Ok(Collected { freed_bytes: done.values().sum::<u64>().saturating_sub(moved_bytes), moved_bytes })
    }

    fn copy(
        &self,
        tenant: &Tenant,
        mut blobs: Vec<Digest>,
        writer: &mut Writer<'_>,
        copied: &mut HashSet<Digest>,
    ) -> Result<(), BucketError> {
        blobs.retain(|digest| !copied.contains(digest));
        let mut found = HashMap::new();
        self.read(tenant, &blobs, &mut |blob| drop(found.insert(Digest::of(blob), blob.to_vec())))?;
        for digest in blobs {
            let blob = found.get(&digest).ok_or_else(|| BucketError::Missing { key: format!("with blob {digest}") })?;
            if copied.insert(digest) {
                writer.add_unchecked(digest, blob)?;
            }
        }
        Ok(())
    }

    /// Deletes the packs without an index and the indexes without a pack, which interrupted uploads and collections leave.
    fn delete_strays(&self, objects: &[Listed], grace: Duration) -> Result<u64, BucketError> {
        let keys: HashSet<&str> = objects.iter().map(|object| object.key.as_str()).collect();
        let lacks = |object: &Listed, own: &str, other: &str| {
            index::id_in(&object.key, own).is_some()
                && !keys.contains(format!("{}{other}", object.key.trim_end_matches(own)).as_str())
        };
        let is_stray = |object: &&Listed| lacks(object, ".pack", ".index") || lacks(object, ".index", ".pack");
        let strays: Vec<&Listed> = objects.iter().filter(is_stray).filter(|object| is_older(object, grace)).collect();
        self.delete_all(strays.iter().map(|object| object.key.clone()).collect())?;
        Ok(strays.iter().map(|object| object.len).sum())
    }

    /// Deletes the garbage lists whose packs are all gone.
    pub(crate) fn delete_finished_lists(&self, tenant: &Tenant) -> Result<(), BucketError> {
        self.refresh_leniently(tenant)?;
        let lists = self.part(tenant).catalog.read().garbage.clone();
        if lists.is_empty() {
            return Ok(());
        }
        // The catalog may lack a pack whose index it has failed to read, so this takes a listing.
        let objects = self.objects.list(&index::directory(tenant), self.timeout).wait()?;
        let left: HashSet<Digest> = objects.iter().filter_map(|object| index::id_in(&object.key, ".index")).collect();
        let finished = lists.iter().filter(|(_, records)| records.packs().all(|pack| !left.contains(&pack)));
        self.delete_all(finished.map(|(id, _)| format!("{}/{id}", index::garbage_directory(tenant))).collect())
    }

    pub(crate) fn delete_all(&self, keys: Vec<String>) -> Result<(), BucketError> {
        keys.chunks(CONCURRENT_INDEXES).try_for_each(|some| {
            let requests: Vec<Pending<()>> = some.iter().map(|key| self.objects.delete(key, self.timeout)).collect();
            requests.into_iter().try_for_each(Pending::wait)
        })
    }
}

fn is_older(object: &Listed, age: Duration) -> bool {
    age.is_zero() || SystemTime::now().duration_since(object.modified).is_ok_and(|actual| actual >= age)
}
