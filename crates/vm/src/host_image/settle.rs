//! Settling: turns a fully resident host image into an ordinary image.

use types::{ExtentIndex, Guard};

use super::publish::digest_of_extent;
use super::{EXTENT_LEN, HostImage, Region, SettleError};
use crate::memfd;

/// Maximum number of sealing retries. The kernel refuses to seal while a page is in use elsewhere.
const SEAL_ATTEMPTS: u32 = 200;

impl HostImage {
    /// Turns a fully resident host image into an ordinary image: checks that it has only verified pages, and seals it. Takes time
    /// in proportion to the image, so the pager's thread must not call it.
    ///
    /// # Errors
    /// If an extent is absent, verification fails or sealing fails. The host image stays usable unless it is poisoned.
    pub fn settle(&self) -> Result<(), SettleError> {
        if let Some((region, extent)) = self.first_absent() {
            return Err(SettleError::Absent { region, extent });
        }

        // A page is verified before it is placed, and placing never replaces a page. So the content needs no second check,
        // unless the memfd has other pages than those (docs/decisions/0011-userfaultfd.md).
        for (number, region) in self.regions.iter().enumerate() {
            if !self.has_only_placed_pages(region) {
                self.check_region(number, region)?;
            }
        }

        let mut aliases = self.lock_aliases();
        if let Some(ended) = self.failed.get() {
            return Err(SettleError::Poisoned(ended.detail.clone()));
        }
        if let Some((region, extent)) = self.first_absent() {
            // An extent was evicted during the check.
            return Err(SettleError::Absent { region, extent });
        }
        // Unmap the pager's writable mappings of the memfds, which would make sealing fail.
        *aliases = None;
        drop(aliases);
        for region in &self.regions {
            memfd::seal_with_retries(region.layer.memfd(), SEAL_ATTEMPTS)
                .map_err(|source| SettleError::Step { step: "sealing the image", source })?;
        }
        self.settled_after.get_or_init(|| self.opened_at.elapsed());
        self.regions.iter().for_each(|region| region.presence.settle());
        self.children().iter().for_each(|child| child.release_userfaultfd());
        self.notify_waiters();
        Ok(())
    }

    /// Checks that the memfds contain only pages that the pager wrote, and otherwise poisons the host image (marks it as
    /// corrupt). The pager calls this periodically, since a child could read a stray page without causing a page fault.
    pub fn check_pages(&self) {
        let aliases = self.lock_aliases();
        let is_wrong = |region: &&Region| {
            let placed = region.presence.page_count() * types::PAGE_SIZE;
            memfd::stored_bytes(region.layer.memfd()).is_ok_and(|there| there > placed)
        };
        let wrong = aliases.is_some() && self.regions.iter().any(|region| is_wrong(&region));
        drop(aliases);
        if wrong && self.failed.get().is_none() {
            self.poison("the image contains pages that the pager did not place".to_owned());
        }
    }

    /// Whether a region's memfd has exactly as many pages as the pager has placed.
    fn has_only_placed_pages(&self, region: &Region) -> bool {
        // Neither count changes while the lock is held.
        let _aliases = self.lock_aliases();
        let placed = region.presence.page_count() * types::PAGE_SIZE;
        memfd::stored_bytes(region.layer.memfd()).is_ok_and(|there| there == placed)
    }

    /// Checks a region's memory against its digests, and poisons the host image if they differ.
    fn check_region(&self, number: usize, region: &Region) -> Result<(), SettleError> {
        let mut buffer = Box::new([0; EXTENT_LEN]);
        for extent in self.data_extents(number).flatten().map(ExtentIndex) {
            let read = region.layer.read_extent(extent, &mut buffer);
            let is_resident = read.map_err(|source| SettleError::Step { step: "reading the image", source })?;
            let expected = self.digest_of(number, extent).filter(|_| is_resident);
            let expected = expected.ok_or(SettleError::Absent { region: number, extent })?;
            if digest_of_extent(&buffer[..], expected) != expected && Guard::Verification.stands() {
                let detail = format!("extent {extent} of region {number} does not match the image");
                self.poison(detail.clone());
                return Err(SettleError::Poisoned(detail));
            }
        }
        Ok(())
    }

    fn first_absent(&self) -> Option<(usize, ExtentIndex)> {
        let absent = |(number, region): (usize, &Region)| {
            let extent = self.data_extents(number).flatten().map(ExtentIndex).find(|extent| !region.presence.has(*extent));
            extent.map(|extent| (number, extent))
        };
        self.regions.iter().enumerate().find_map(absent)
    }
}
