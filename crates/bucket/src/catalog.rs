//! The catalog of one tenant: the place of each of its blobs in the bucket. It is built from the index objects.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ops::Range;
use std::time::Instant;

use types::Digest;

use crate::BucketError;

/// Maximum number of blobs of a tenant, which limits the catalog's memory. It corresponds to 2 TiB of distinct extents.
const BLOBS_MAX: usize = 1 << 25;
/// Number of a tenant's packs at which uploads stop. Each is two objects, and a listing must stay below its own limit.
const PACKS_MAX: usize = 500_000;

/// The first half of a digest, which saves memory. A blob is verified against its whole digest when it is read.
type Key = [u8; 16];

/// The place of a blob: the position of its pack in the catalog, and of its record in the pack.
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
    /// Whether the latest listing showed the pack with its index and the right length.
    is_present: bool,
    /// Whether the latest read was refused because the pack is archived. Listings do not show every kind of archive.
    is_archived: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Catalog {
    packs: Vec<Pack>,
    /// Number of records in all packs.
    records: usize,
    numbers: HashMap<Digest, u32>,
    first: HashMap<Key, Location>,
    /// The other places of blobs that were uploaded more than once.
    further: HashMap<Key, Vec<Location>>,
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
}

impl Catalog {
    /// Adds a pack with a valid index. A pack that is known has been written again, so its records are no longer suspect.
    pub(crate) fn add(&mut self, id: Digest, rows: &[(Digest, u32)]) -> Result<(), BucketError> {
        if let Some(number) = self.numbers.get(&id).copied() {
            let pack = &mut self.packs[number as usize];
            pack.added = Instant::now();
            pack.is_present = true;
            pack.is_archived = false;
            self.suspects.retain(|location, _| location.pack != number);
            return Ok(());
        }
        if self.records + rows.len() > BLOBS_MAX {
            return Err(BucketError::TooLarge { limit: BLOBS_MAX, what: "blobs of one tenant" });
        }
        let pack = u32::try_from(self.packs.len()).expect("at most BLOBS_MAX");
        let mut offsets = Vec::with_capacity(rows.len() + 1);
        offsets.push(0);
        for (record, (digest, len)) in (0..).zip(rows) {
            offsets.push(offsets[offsets.len() - 1] + len);
            match self.first.entry(key(*digest)) {
                Entry::Vacant(slot) => drop(slot.insert(Location { pack, record })),
                Entry::Occupied(_) => self.further.entry(key(*digest)).or_default().push(Location { pack, record }),
            }
        }
        self.numbers.insert(id, pack);
        self.records += rows.len();
        self.packs.push(Pack { id, offsets, added: Instant::now(), is_present: true, is_archived: false });
        Ok(())
    }

    /// Checks that another pack may be uploaded. This fails well before the limits of readers, since packs are never deleted.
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
        for pack in &mut self.packs {
            let len = listed.get(&pack.id);
            if len.is_some() || pack.added < began {
                let is_present = len == Some(&pack.bytes(0..pack.records()).end);
                self.losses += u64::from(pack.is_present && !is_present);
                pack.is_present = is_present;
            }
        }
    }

    /// Records whether a read has found a pack archived.
    pub(crate) fn set_archived(&mut self, number: u32, is_archived: bool) {
        let was_archived = std::mem::replace(&mut self.packs[number as usize].is_archived, is_archived);
        self.losses += u64::from(is_archived && !was_archived);
    }

    /// Records that reads have returned invalid data.
    pub(crate) fn suspect(&mut self, records: HashMap<Location, Digest>) {
        for (location, digest) in records {
            self.losses += u64::from(self.suspects.insert(location, digest).is_none());
        }
    }

    pub(crate) fn has_pack(&self, id: Digest) -> bool {
        self.numbers.contains_key(&id)
    }

    pub(crate) fn pack(&self, number: u32) -> &Pack {
        &self.packs[number as usize]
    }

    /// Whether the bucket has a copy of a blob that is not known to be lost.
    pub(crate) fn keeps(&self, digest: Digest) -> bool {
        self.locations(digest).any(|location| self.is_sound(location))
    }

    /// Returns the place from which to read a blob. If all are doubtful, each `attempt` gets another one.
    pub(crate) fn locate(&self, digest: Digest, attempt: usize) -> Option<Location> {
        let sound = self.locations(digest).find(|location| self.is_sound(*location));
        sound.or_else(|| self.locations(digest).nth(attempt.checked_rem(self.locations(digest).count())?))
    }

    fn locations(&self, digest: Digest) -> impl Iterator<Item = Location> {
        self.first.get(&key(digest)).into_iter().chain(self.further.get(&key(digest)).into_iter().flatten()).copied()
    }

    fn is_sound(&self, location: Location) -> bool {
        let pack = self.pack(location.pack);
        pack.is_present && !pack.is_archived && !self.suspects.contains_key(&location)
    }
}

fn key(digest: Digest) -> Key {
    *digest.as_bytes().first_chunk().expect("a digest has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archived_pack_keeps_nothing_until_it_is_written_again() {
        let (id, blob) = (Digest::of(b"pack"), Digest::of(b"blob"));
        let mut catalog = Catalog::default();
        catalog.add(id, &[(blob, 100)]).unwrap();
        catalog.set_archived(0, true);
        catalog.set_listed(&HashMap::from([(id, 100)]), Instant::now());
        assert!(!catalog.keeps(blob) && catalog.losses == 1);
        assert!(catalog.locate(blob, 0).is_some(), "a read finds out when the pack has been restored");
        catalog.add(id, &[(blob, 100)]).unwrap();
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
