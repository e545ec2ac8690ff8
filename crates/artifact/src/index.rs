//! The index of an artifact: `ffi1`, followed by one entry for each blob of the image, in order of pack and offset.
//!
//! ```text
//! digest (32 bytes)   pack (u32)   offset (u32)   length (u32)
//! ```
//!
//! Numbers are little-endian. `pack` is a position in the manifest's list of packs.

use std::ops::Range;

use store::record::{HEADER_LEN, RECORD_LEN_MAX};
use types::Digest;

use crate::manifest::Layer;

const MAGIC: &[u8] = b"ffi1";
const ENTRY_LEN: usize = 44;

/// The position of a blob's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) digest: Digest,
    pub(crate) pack: u32,
    pub(crate) offset: u32,
    pub(crate) len: u32,
}

/// A validated index: its records lie inside their packs, and do not overlap.
#[derive(Debug)]
pub(crate) struct Index {
    entries: Vec<Entry>,
    /// Positions in `entries`, sorted by digest.
    by_digest: Vec<usize>,
}

impl Entry {
    /// Returns the record's bytes within its pack.
    pub(crate) fn range(&self) -> Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + u64::from(self.len)
    }

    fn decode(bytes: &[u8; ENTRY_LEN]) -> Self {
        let number = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        Self {
            digest: Digest::from_bytes(std::array::from_fn(|at| bytes[at])),
            pack: number(32),
            offset: number(36),
            len: number(40),
        }
    }
}

impl Index {
    /// Encodes entries that are in order of pack and offset.
    pub(crate) fn encode(entries: &[Entry]) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        for Entry { digest, pack, offset, len } in entries {
            bytes.extend_from_slice(digest.as_bytes());
            bytes.extend([pack, offset, len].into_iter().flat_map(|number| number.to_le_bytes()));
        }
        bytes
    }

    /// Parses untrusted bytes. The error describes the problem.
    pub(crate) fn decode(bytes: &[u8], packs: &[Layer]) -> Result<Self, &'static str> {
        let (entries, rest) = bytes.strip_prefix(MAGIC).ok_or("its index has an unknown format")?.as_chunks::<ENTRY_LEN>();
        if !rest.is_empty() {
            return Err("its index is truncated");
        }
        let entries: Vec<Entry> = entries.iter().map(Entry::decode).collect();
        let fits = |entry: &Entry| {
            let is_inside = packs.get(entry.pack as usize).is_some_and(|pack| entry.range().end <= u64::from(pack.size_bytes));
            is_inside && (HEADER_LEN..=RECORD_LEN_MAX).contains(&(entry.len as usize))
        };
        if !entries.iter().all(fits) {
            return Err("its index lists a record that does not fit its pack");
        }
        if entries.windows(2).any(|pair| (pair[0].pack, pair[0].range().end) > (pair[1].pack, pair[1].range().start)) {
            return Err("the records in its index overlap or are out of order");
        }
        let mut by_digest: Vec<usize> = (0..entries.len()).collect();
        by_digest.sort_unstable_by_key(|at| entries[*at].digest.as_bytes());
        if by_digest.windows(2).any(|pair| entries[pair[0]].digest == entries[pair[1]].digest) {
            return Err("its index lists a blob twice");
        }
        Ok(Self { entries, by_digest })
    }

    pub(crate) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the position of a blob's entry.
    pub(crate) fn position(&self, digest: Digest) -> Option<usize> {
        let found = self.by_digest.binary_search_by(|at| self.entries[*at].digest.as_bytes().cmp(digest.as_bytes()));
        found.ok().map(|at| self.by_digest[at])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inconsistent_entries_are_rejected() {
        let packs = [Layer::of(&[0; 200]), Layer::of(&vec![1; 1 << 20])];
        let entry = |name: u8, pack, offset, len| Entry { digest: Digest::of(&[name]), pack, offset, len };
        let first = entry(0, 0, 50, 50);
        let good = Index::encode(&[first, entry(1, 0, 100, 100), entry(2, 1, 0, 44)]);
        let index = Index::decode(&good, &packs).unwrap();
        assert_eq!([0, 1, 2, 3].map(|name| index.position(Digest::of(&[name]))), [Some(0), Some(1), Some(2), None]);
        assert!(Index::decode(&good[..good.len() - 1], &packs).is_err() && Index::decode(&good[1..], &packs).is_err());
        for second in [
            entry(1, 0, 100, 101),
            entry(1, 0, u32::MAX, 100),
            entry(1, 2, 0, 50),
            entry(1, 0, 99, 50),
            entry(1, 0, 0, 50),
            entry(1, 1, 0, 43),
            entry(1, 1, 0, 1 << 20),
            entry(0, 1, 0, 50),
        ] {
            assert!(Index::decode(&Index::encode(&[first, second]), &packs).is_err(), "{second:?}");
        }
    }
}
