//! Patches: the pages in which an extent differs from the same extent of an earlier image that the reader has.
//!
//! A guest's writes are scattered, so most pages of a changed extent are unchanged.

use bytes::{BufMut, Bytes};

use super::EXTENT_BYTES;

const PAGE_BYTES: usize = 4096;
const MASK_BYTES: usize = 2;

/// A little-endian 16-bit mask of the pages that differ, followed by those pages. At least one page is left out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Patch(Bytes);

impl Patch {
    /// Returns the patch that turns `base` into `extent`, or `None` if every page differs.
    #[must_use]
    pub fn between(base: &[u8; EXTENT_BYTES], extent: &[u8]) -> Option<Self> {
        let pairs = base.as_chunks::<PAGE_BYTES>().0.iter().zip(extent.as_chunks::<PAGE_BYTES>().0).enumerate();
        let changed: Vec<(usize, &[u8])> =
            pairs.filter(|(_, (old, new))| old != new).map(|(at, (_, new))| (at, &new[..])).collect();
        let mask = changed.iter().fold(0u16, |mask, (at, _)| mask | 1 << at);
        if mask == u16::MAX {
            return None;
        }
        let mut bytes = Vec::with_capacity(MASK_BYTES + changed.len() * PAGE_BYTES);
        bytes.put_u16_le(mask);
        changed.iter().for_each(|(_, page)| bytes.put_slice(page));
        Some(Self(bytes.into()))
    }

    /// Parses a payload. Returns `None` if its length does not match its mask.
    pub(super) fn decode(payload: Bytes) -> Option<Self> {
        let mask = u16::from_le_bytes(*payload.first_chunk()?);
        (payload.len() == MASK_BYTES + mask.count_ones() as usize * PAGE_BYTES).then_some(Self(payload))
    }

    /// Returns the payload of the patch's frame.
    #[must_use]
    pub fn into_payload(self) -> Bytes {
        self.0
    }

    /// Overwrites the pages of `base` that differ. The result is not verified.
    pub fn apply(&self, base: &mut [u8; EXTENT_BYTES]) {
        let mask = u16::from_le_bytes([self.0[0], self.0[1]]);
        let places = base.as_chunks_mut::<PAGE_BYTES>().0.iter_mut().enumerate().filter(|(at, _)| mask >> at & 1 == 1);
        for ((_, place), page) in places.zip(self.0[MASK_BYTES..].as_chunks().0) {
            *place = *page;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patch_has_only_the_changed_pages_and_restores_the_extent() {
        let base = [1; EXTENT_BYTES];
        for pages in [vec![], vec![0], vec![15], vec![2, 3, 9], (1..16).collect()] {
            let mut extent = base;
            pages.iter().for_each(|page| extent[page * PAGE_BYTES + page] = 2);
            let payload = Patch::between(&base, &extent).unwrap().into_payload();
            assert_eq!(payload.len(), MASK_BYTES + pages.len() * PAGE_BYTES);
            assert_eq!(Patch::decode(payload.slice(..payload.len() - 1)), None);
            let mut restored = base;
            Patch::decode(payload).unwrap().apply(&mut restored);
            assert!(restored == extent, "pages {pages:?}");
        }
        assert_eq!(Patch::between(&base, &[2; EXTENT_BYTES]), None);
    }
}
