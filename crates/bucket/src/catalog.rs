//! The catalog of one tenant: the place of each of its blobs in the bucket. It is built from the index objects.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::time::Instant;

use store::Key;
use types::Digest;

use crate::{BucketError, Records};

/// Maximum number of blobs of a tenant, which limits the catalog's memory. It corresponds to 2 TiB of distinct extents.
const BLOBS_MAX: usize = 1 << 25;
/// Number of a tenant's packs at which uploads stop. Each is two objects, and a listing must stay below its own limit.
const PACKS_MAX: usize = 500_000;

/// The place of a blob: the number of its pack in the catalog, and the position of its record in the pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Location {
    pub(crate) pack: u32,
    pub(crate) record: u32,
}

#[derive(Debug)]
pub(crate) struct Pack {
    pub(crate) id: Digest,
    /// The offset of each record, followed by the length of the pack.
    offsets: Vec<u32>,
    added: Instant,
    /// Whether the latest listing showed the pack and its index with the right lengths.
    is_intact: bool,
    /// Whether the latest read was refused because the pack is archived. Listings do not show every kind of archive.
    is_archived: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Catalog {
    packs: HashMap<u32, Pack>,
    next_number: u32,
    /// Number of records in all packs.
    records: usize,
    numbers: HashMap<Digest, u32>,
    first: HashMap<Key, Location>,
    /// The other places of blobs that were uploaded more than once.
    further: HashMap<Key, Vec<Location>>,
    /// The garbage lists, by their IDs. Their records can still be read, but do not count as kept.
    pub(crate) garbage: HashMap<Digest, Records>,
    /// Records whose latest read returned invalid data, with the digests of their blobs.
    pub(crate) suspects: HashMap<Location, Digest>,
    /// Number of times that a pack or a record has stopped counting as kept.
    pub(crate) losses: u64,
}

impl Pack {
    pub(crate) fn is_archived(&self) -> bool {
        self.is_archived
    }

    /// Returns the number of records.
    pub(crate) fn records(&self) -> u32 {
        u32::try_from(self.offsets.len() - 1).expect("an index has at most 65,536 rows")
    }

    /// Returns the byte range of consecutive records.
    pub(crate) fn bytes(&self, records: Range<u32>) -> Range<u64> {
        self.offsets[records.start as usize].into()..self.offsets[records.end as usize].into()
    }

    /// Returns the size of consecutive records in bytes.
    pub(crate) fn len_of(&self, records: Range<u32>) -> u64 {
        let bytes = self.bytes(records);
        bytes.end - bytes.start
    }
}

impl Catalog {
    /// Adds a pack with a valid index, unless it is known.
    pub(crate) fn add(&mut self, id: Digest, rows: &[(Digest, u32)]) -> Result<(), BucketError> {
        if self.has_pack(id) {
            return Ok(());
        }
        if self.records + rows.len() > BLOBS_MAX {
            return Err(BucketError::TooLarge { limit: BLOBS_MAX, what: "blobs of one tenant" });
        }
        while self.packs.contains_key(&self.next_number) {
            self.next_number = self.next_number.wrapping_add(1);
        }
        let pack = self.next_number;
        self.next_number = pack.wrapping_add(1);
        let mut offsets = Vec::with_capacity(rows.len() + 1);
        offsets.push(0);
        for (record, (digest, len)) in (0..).zip(rows) {
            offsets.push(offsets[offsets.len() - 1] + len);
            self.add_location((*digest).into(), Location { pack, record });
        }
        self.numbers.insert(id, pack);
        self.records += rows.len();
        self.packs.insert(pack, Pack { id, offsets, added: Instant::now(), is_intact: true, is_archived: false });
        Ok(())
    }

    fn add_location(&mut self, key: Key, location: Location) {
        match self.first.entry(key) {
            Entry::Vacant(slot) => drop(slot.insert(location)),
            Entry::Occupied(_) => self.further.entry(key).or_default().push(location),
        }
    }

    /// Checks that another pack may be uploaded. This fails well before the limits of readers, which leaves room for a collection.
    pub(crate) fn check_room(&self) -> Result<(), BucketError> {
        if self.packs.len() >= PACKS_MAX {
            return Err(BucketError::TooLarge { limit: PACKS_MAX, what: "packs of one tenant" });
        }
        if self.records > BLOBS_MAX - BLOBS_MAX / 32 {
            return Err(BucketError::TooLarge { limit: BLOBS_MAX, what: "blobs of one tenant" });
        }
        Ok(())
    }

    /// Records which packs exist, given the lengths of those that a listing has found since `began`.
    pub(crate) fn set_listed(&mut self, listed: &HashMap<Digest, u64>, began: Instant) {
        let gone = self.unlisted(listed, began);
        for pack in self.packs.values_mut() {
            let Some(len) = listed.get(&pack.id) else { continue };
            let is_intact = *len == pack.len_of(0..pack.records());
            self.losses += u64::from(pack.is_intact && !is_intact);
            pack.is_intact = is_intact;
        }
        self.forget(&gone);
    }

    /// Returns the packs that a listing lacks, although they were known when it began.
    pub(crate) fn unlisted(&self, listed: &HashMap<Digest, u64>, began: Instant) -> HashSet<Digest> {
        self.packs.values().filter(|pack| pack.added < began && !listed.contains_key(&pack.id)).map(|pack| pack.id).collect()
    }

    /// Removes packs that no longer exist, and frees their memory.
    pub(crate) fn forget(&mut self, ids: &HashSet<Digest>) {
        let gone: HashSet<u32> = ids.iter().filter_map(|id| self.numbers.remove(id)).collect();
        if gone.is_empty() {
            return;
        }
        self.losses += 1;
        self.records -=
            gone.iter().filter_map(|number| self.packs.remove(number)).map(|pack| pack.records() as usize).sum::<usize>();
        self.suspects.retain(|location, _| !gone.contains(&location.pack));
        self.first.retain(|_, location| !gone.contains(&location.pack));
        for (key, locations) in std::mem::take(&mut self.further) {
            for location in locations.into_iter().filter(|location| !gone.contains(&location.pack)) {
                self.add_location(key, location);
            }
        }
        self.first.shrink_to(2 * self.first.len());
    }

    pub(crate) fn add_garbage(&mut self, id: Digest, records: Records) {
        self.losses += u64::from(self.garbage.insert(id, records).is_none());
    }

    /// Records whether a read has found a pack archived.
    pub(crate) fn set_archived(&mut self, number: u32, is_archived: bool) {
        let Some(pack) = self.packs.get_mut(&number) else { return };
        self.losses += u64::from(is_archived && !pack.is_archived);
        pack.is_archived = is_archived;
    }

    /// Records that reads have returned invalid data.
    pub(crate) fn suspect(&mut self, records: HashMap<Location, Digest>) {
        for (location, digest) in records.into_iter().filter(|(location, _)| self.packs.contains_key(&location.pack)) {
            self.losses += u64::from(self.suspects.insert(location, digest).is_none());
        }
    }

    /// Returns the IDs of the packs that have suspect records.
    pub(crate) fn suspect_packs(&self) -> HashSet<Digest> {
        self.suspects.keys().map(|location| self.packs[&location.pack].id).collect()
    }

    /// Whether a pack has a record of a blob, be it valid or not.
    pub(crate) fn lists(&self, blob: Key) -> bool {
        self.first.contains_key(&blob)
    }

    pub(crate) fn number_of(&self, id: Digest) -> Option<u32> {
        self.numbers.get(&id).copied()
    }

    pub(crate) fn has_pack(&self, id: Digest) -> bool {
        self.numbers.contains_key(&id)
    }

    /// Returns a pack. It may have been forgotten since the catalog was last unlocked.
    pub(crate) fn pack(&self, number: u32) -> Option<&Pack> {
        self.packs.get(&number)
    }

    pub(crate) fn packs(&self) -> impl Iterator<Item = &Pack> {
        self.packs.values()
    }

    /// Whether the bucket has a copy of a blob that is not known to be lost, and that no collection is about to drop.
    pub(crate) fn keeps(&self, digest: Digest) -> bool {
        self.kept_in(digest).is_some()
    }

    /// Returns whether a record other than this one keeps a blob.
    pub(crate) fn keeps_besides(&self, digest: Digest, record: Location) -> bool {
        self.locations(digest.into()).any(|location| location != record && self.is_sound(location))
    }

    /// Returns the ID of a pack that keeps a blob.
    pub(crate) fn kept_in(&self, digest: Digest) -> Option<Digest> {
        self.locations(digest.into()).find(|location| self.is_sound(*location)).map(|location| self.packs[&location.pack].id)
    }

    pub(crate) fn is_garbage(&self, pack: Digest, record: u32) -> bool {
        self.garbage.values().any(|records| records.contains(pack, record))
    }

    /// Removes all records of a blob from a set.
    pub(crate) fn remove_from(&self, records: &mut Records, blob: Key) {
        self.locations(blob).for_each(|Location { pack, record }| records.remove(self.packs[&pack].id, record));
    }

    /// Returns the place from which to read a blob. If all are doubtful, each `attempt` gets another one.
    pub(crate) fn locate(&self, digest: Digest, attempt: usize) -> Option<Location> {
        let all = || self.locations(digest.into());
        all().find(|location| self.is_sound(*location)).or_else(|| all().nth(attempt.checked_rem(all().count())?))
    }

    fn locations(&self, key: Key) -> impl Iterator<Item = Location> {
        self.first.get(&key).into_iter().chain(self.further.get(&key).into_iter().flatten()).copied()
    }

    fn is_sound(&self, location: Location) -> bool {
        let pack = &self.packs[&location.pack];
        pack.is_intact
            && !pack.is_archived
            && !self.suspects.contains_key(&location)
            && !self.is_garbage(pack.id, location.record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archived_pack_keeps_nothing_until_it_is_restored() {
        let (id, blob) = (Digest::of(b"pack"), Digest::of(b"blob"));
        let mut catalog = Catalog::default();
        catalog.add(id, &[(blob, 100)]).unwrap();
        catalog.set_archived(0, true);
        catalog.set_listed(&HashMap::from([(id, 100)]), Instant::now());
        assert!(!catalog.keeps(blob) && catalog.losses == 1);
        assert!(catalog.locate(blob, 0).is_some(), "a read finds out when the pack has been restored");
        catalog.set_archived(0, false);
        assert!(catalog.keeps(blob));
    }

    #[test]
    fn uploads_stop_while_readers_still_accept_packs() {
        let mut catalog = Catalog { records: BLOBS_MAX / 2, ..Catalog::default() };
        catalog.check_room().unwrap();
        catalog.records = BLOBS_MAX - 1000;
        assert!(matches!(catalog.check_room(), Err(BucketError::TooLarge { .. })));
        catalog.add(Digest::of(b"pack"), &[(Digest::of(b"blob"), 100)]).unwrap();
    }
}
