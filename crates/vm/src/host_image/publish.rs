//! Verifies extents and places them into a host image.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use types::{Digest, EXTENT_LEN, EXTENT_PAGES, ExtentIndex, Guard, PAGE_SIZE};

use super::{HostImage, LoadExtentError, PublishError, Published, Region};
use crate::sys::uffd::Stop;

static ZEROS: [u8; EXTENT_LEN] = [0; EXTENT_LEN];

impl HostImage {
    /// Verifies an extent and makes it visible to all children. The caller must still wake the waiting children. Publishing an
    /// extent twice has no effect.
    ///
    /// # Errors
    /// If the extent is out of range, fails verification or cannot be placed. Pages placed before the error are valid.
    pub fn publish(&self, region: usize, extent: ExtentIndex, bytes: &[u8]) -> Result<Published, PublishError> {
        let began = Instant::now();
        if self.head.regions.get(region).is_none_or(|of| extent.0 >= of.map.extent_count()) {
            return Err(PublishError::Outside { region, extent });
        }
        let expected = self.digest_of(region, extent).ok_or(PublishError::NoDigest { region, extent })?;
        if bytes.len() != EXTENT_LEN {
            return Err(PublishError::Wrong { region, extent, expected, actual: Digest::of(bytes) });
        }
        let actual = digest_of_extent(bytes, expected);
        if actual != expected && Guard::Verification.stands() {
            return Err(PublishError::Wrong { region, extent, expected, actual });
        }
        let verify = began.elapsed();
        match self.regions.get(region) {
            Some(ram) => self.place(region, ram, extent, bytes)?,
            None => self.store_disk_extent(expected, bytes)?,
        }
        Ok(Published { verify, place: began.elapsed() - verify })
    }

    /// Reads an extent of RAM from the store, which verifies it, and makes it visible to all children. Blocks. An extent of a
    /// remote image stays absent if the local store lacks it.
    ///
    /// # Errors
    /// If the extent cannot be read or placed.
    ///
    /// # Panics
    /// If the image has no such extent of RAM.
    pub fn load(&self, region: usize, extent: ExtentIndex) -> Result<(), LoadExtentError> {
        if self.has(region, extent) {
            return Ok(());
        }
        let bytes = match (self.stored(), self.hold().zip(self.digest_of(region, extent))) {
            (Some(stored), _) => stored.read_extent(region, extent)?,
            // A remote image may list the digest of any blob, such as a hash page.
            (None, Some((hold, digest))) => match hold.get(digest)?.filter(|bytes| bytes.len() == EXTENT_LEN) {
                None => return Ok(()),
                bytes => bytes,
            },
            (None, None) => return Ok(()),
        };
        Ok(self.place(region, &self.regions[region], extent, bytes.as_deref().unwrap_or(&ZEROS))?)
    }

    /// Makes an all-zero extent visible to children, after checking that its expected digest is that of zeros.
    ///
    /// # Errors
    /// As [`HostImage::publish`].
    pub fn publish_zeros(&self, region: usize, extent: ExtentIndex) -> Result<Published, PublishError> {
        if !Guard::MissingPages.stands() && !self.is_disk(region) {
            self.place(region, &self.regions[region], extent, &ZEROS)?;
            return Ok(Published { verify: Duration::ZERO, place: Duration::ZERO });
        }
        self.publish(region, extent, &ZEROS)
    }

    fn place(&self, number: usize, region: &Region, extent: ExtentIndex, bytes: &[u8]) -> Result<(), PublishError> {
        let aliases = self.lock_aliases();
        if let Some(ended) = self.failed.get() {
            return Err(PublishError::Poisoned(ended.detail.clone()));
        }
        // The writable mappings are gone once the image is fully resident, so there is nothing to copy.
        let Some(alias) = aliases.as_ref().map(|aliases| &aliases[number]) else { return Ok(()) };
        let page_len = usize::try_from(PAGE_SIZE).expect("64-bit host");
        let mut page = 0;
        loop {
            // Find the next range of pages that have not been copied into the memfd yet.
            let there = region.presence.pages(extent);
            let is_there = |page: usize| there >> page & 1 == 1;
            page = (page..pages_len()).find(|page| !is_there(*page)).unwrap_or(pages_len());
            let end = (page..pages_len()).find(|page| is_there(*page)).unwrap_or(pages_len());
            if page == end {
                break;
            }
            let stretch = &bytes[page * page_len..end * page_len];
            let (placed, stop) = alias.place(extent.byte_offset() + (page * page_len) as u64, stretch);
            let placed = placed / page_len;
            region.presence.add(extent, mask(page, placed));
            page += placed;
            match stop {
                None => {}
                Some(Stop::NoMemory) => return Err(PublishError::NoMemory { region: number, extent }),
                Some(Stop::Error(errno)) => return Err(PublishError::Place(errno)),
                Some(Stop::Exists) => {
                    if !Guard::PresenceOnExists.stands() {
                        region.presence.add(extent, mask(page, 1));
                        continue;
                    }
                    let right = &bytes[page * page_len..(page + 1) * page_len];
                    let what = describe_page(region.layer.memfd(), extent.byte_offset() + (page * page_len) as u64, right);
                    let detail =
                        format!("page {page} of extent {extent} of region {number} existed before it was placed: {what}");
                    drop(aliases);
                    self.poison(detail.clone());
                    return Err(PublishError::Poisoned(detail));
                }
            }
        }
        drop(aliases);
        self.notify_waiters();
        Ok(())
    }
}

fn pages_len() -> usize {
    usize::try_from(EXTENT_PAGES).expect("64-bit host")
}

/// Returns a bit mask of `count` pages starting at `first`.
fn mask(first: usize, count: usize) -> u16 {
    let bits = (1u32 << count) - 1;
    u16::try_from(bits << first).expect("at most 16 pages")
}

/// Returns the digest of an extent. If `expected` is [`Digest::ZERO_CONTENT`] and all bytes are zero, returns that constant.
pub(super) fn digest_of_extent(bytes: &[u8], expected: Digest) -> Digest {
    if expected == Digest::ZERO_CONTENT && store::is_zero(bytes) { Digest::ZERO_CONTENT } else { Digest::of(bytes) }
}

fn describe_page(memfd: &File, at: u64, right: &[u8]) -> &'static str {
    let mut page = vec![0; right.len()];
    match memfd.read_exact_at(&mut page, at) {
        Err(_) => "the page cannot be read",
        Ok(()) if page == right => "the page has the expected content, but its origin is unknown",
        Ok(()) if store::is_zero(&page) => "the page is unexpectedly all zeros",
        Ok(()) => "the page has unexpected content",
    }
}
