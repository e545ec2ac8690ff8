//! Sets of records in a tenant's packs. They are sent between nodes, and stored as garbage lists:
//!
//! ```text
//! "ffg1"   { ID of a pack (32 bytes)   length of the bitmap (u16, little-endian)   bitmap of its records } ...
//! ```

use std::collections::BTreeMap;

use types::Digest;

use crate::index::RECORDS_MAX;

const MAGIC: [u8; 4] = *b"ffg1";

/// A set of records: a bitmap for each pack, whose last byte is not 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records(BTreeMap<Digest, Vec<u8>>);

impl Records {
    /// Whether the set has no record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn packs(&self) -> impl Iterator<Item = Digest> {
        self.0.keys().copied()
    }

    pub(crate) fn contains(&self, pack: Digest, record: u32) -> bool {
        let byte = self.0.get(&pack).and_then(|bitmap| bitmap.get(record as usize / 8));
        byte.is_some_and(|byte| byte & 1 << (record % 8) != 0)
    }

    pub(crate) fn insert(&mut self, pack: Digest, record: u32) {
        let (bitmap, position) = (self.0.entry(pack).or_default(), record as usize / 8);
        bitmap.resize(bitmap.len().max(position + 1), 0);
        bitmap[position] |= 1 << (record % 8);
    }

    pub(crate) fn remove(&mut self, pack: Digest, record: u32) {
        let Some(bitmap) = self.0.get_mut(&pack) else { return };
        if let Some(byte) = bitmap.get_mut(record as usize / 8) {
            *byte &= !(1 << (record % 8));
        }
        while bitmap.pop_if(|byte| *byte == 0).is_some() {}
        if bitmap.is_empty() {
            self.0.remove(&pack);
        }
    }

    pub(crate) fn retain_packs(&mut self, is_kept: impl Fn(Digest) -> bool) {
        self.0.retain(|pack, _| is_kept(*pack));
    }

    /// Removes the records that `other` has.
    pub(crate) fn subtract(&mut self, other: &Self) {
        self.0.retain(|pack, bitmap| {
            bitmap.iter_mut().zip(other.0.get(pack).into_iter().flatten()).for_each(|(own, other)| *own &= !other);
            while bitmap.pop_if(|byte| *byte == 0).is_some() {}
            !bitmap.is_empty()
        });
    }

    /// Keeps only the records that `other` has too.
    pub fn intersect(&mut self, other: &Self) {
        self.0.retain(|pack, bitmap| {
            let other = other.0.get(pack).map_or(&[][..], Vec::as_slice);
            *bitmap = bitmap.iter().zip(other).map(|(one, other)| one & other).collect();
            while bitmap.pop_if(|byte| *byte == 0).is_some() {}
            !bitmap.is_empty()
        });
    }

    /// Encodes the set.
    ///
    /// # Panics
    /// Never: a pack has at most 65,536 records.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        for (pack, bitmap) in &self.0 {
            bytes.extend_from_slice(pack.as_bytes());
            bytes.extend(u16::try_from(bitmap.len()).expect("at most 8,192 bytes").to_le_bytes());
            bytes.extend_from_slice(bitmap);
        }
        bytes
    }

    /// Decodes a set. Returns `None` if the bytes are invalid.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut rest, mut packs) = (bytes.strip_prefix(&MAGIC)?, BTreeMap::new());
        while !rest.is_empty() {
            let (pack, after) = rest.split_first_chunk()?;
            let (len, after) = after.split_first_chunk()?;
            let (bitmap, after) = after.split_at_checked(u16::from_le_bytes(*len).into())?;
            if *bitmap.last()? == 0 || bitmap.len() > RECORDS_MAX / 8 {
                return None;
            }
            packs.insert(Digest::from_bytes(*pack), bitmap.to_vec());
            rest = after;
        }
        Some(Self(packs))
    }
}
