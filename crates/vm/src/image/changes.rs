//! A machine's report of what it has changed since its last image.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::extents::ZERO_RUN_EXTENTS;
use types::{EXTENT_PAGES, EXTENT_SIZE};

use crate::class::Class;
use crate::page_set::PageSet;

/// The changes in one region. Pages and extents are numbered from its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Changes {
    /// The pages that may differ from the last image. The machine copies them into the new layer.
    pub(crate) written: PageSet,
    /// Ranges of at least [`ZERO_RUN_EXTENTS`] extents that the guest has freed, so that their content does not matter.
    pub(crate) freed: Vec<Range<u32>>,
}

/// Reason why a report was rejected.
#[derive(Debug, PartialEq, Eq, Error)]
pub(crate) enum BadChanges {
    #[error("changes that cannot be decoded: {0}")]
    Malformed(postcard::DeserializerError<postcard::UnexpectedEnd, !>),
    #[error("changes for {0} regions")]
    Regions(usize),
    #[error("changes outside their region, or out of order")]
    Range,
}

impl Changes {
    /// Returns the maximum size of an encoded report. An extent takes at most 3 bytes in the written set, and less as a part of a
    /// freed range.
    pub(crate) fn encoded_size_max(class: Class) -> u64 {
        1024 + class.memory().bytes() / EXTENT_SIZE * 4
    }

    /// Returns the number of written pages in all regions.
    pub(crate) fn written_count(regions: &[Self]) -> u64 {
        regions.iter().map(|changes| changes.written.len()).sum()
    }

    /// Encodes the changes of all regions.
    pub(crate) fn encode(regions: &[Self]) -> Vec<u8> {
        postcard::to_vec(regions).expect("plain data")
    }

    /// Decodes and validates the changes of all regions. Workers are not trusted.
    pub(crate) fn decode(bytes: &[u8], class: Class) -> Result<Vec<Self>, BadChanges> {
        let regions: Vec<Self> = postcard::from_bytes(bytes).map_err(BadChanges::Malformed)?;
        if regions.len() != class.regions().len() {
            return Err(BadChanges::Regions(regions.len()));
        }

        let are_valid = regions.iter().zip(class.regions()).all(|(changes, (_, bytes))| changes.fits(bytes / EXTENT_SIZE));
        if are_valid { Ok(regions) } else { Err(BadChanges::Range) }
    }

    fn fits(&self, extent_count: u64) -> bool {
        let is_valid = |range: &Range<u32>| range.len() >= ZERO_RUN_EXTENTS as usize && u64::from(range.end) <= extent_count;
        let are_ascending = self.freed.windows(2).all(|pair| pair[0].end <= pair[1].start);
        self.written.is_below(extent_count * EXTENT_PAGES) && self.freed.iter().all(is_valid) && are_ascending
    }
}

#[cfg(test)]
mod tests {
    use types::MemorySize;

    use super::*;

    #[test]
    fn only_changes_within_ram_are_accepted() {
        let class = Class::new(MemorySize::from_mib(4).unwrap(), 1).unwrap();
        let decoded = |pages: Range<u64>, freed: &[Range<u32>]| {
            let mut changes = Changes { freed: freed.to_vec(), ..Changes::default() };
            changes.written.insert(pages);
            let bytes = Changes::encode(&[changes]);
            assert!(bytes.len() as u64 <= Changes::encoded_size_max(class));
            Changes::decode(&bytes, class).map(drop)
        };

        assert_eq!(decoded(0..1024, &[0..32, 32..64]), Ok(()));
        assert_eq!(decoded(1024..1025, &[]), Err(BadChanges::Range));
        assert_eq!(decoded(0..1, &[0..32, 33..65]), Err(BadChanges::Range));
        assert_eq!(decoded(0..1, &[32..64, 0..32]), Err(BadChanges::Range));
        assert_eq!(decoded(0..1, &[0..32, 40..41]), Err(BadChanges::Range));
        assert_eq!(Changes::decode(&Changes::encode(&[]), class), Err(BadChanges::Regions(0)));
    }
}
