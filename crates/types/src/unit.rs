//! Newtypes for pages, extents, addresses and sizes. Conversions are explicit, so that a page index cannot be confused with an
//! extent index, nor a guest address with a host address.

use derive_more::{Display, Into};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Bytes in a page: the unit in which the CPU maps memory.
pub const PAGE_SIZE: u64 = 4096;
/// Pages in an extent.
pub const EXTENT_PAGES: u64 = 16;
/// Size of an extent in bytes (64 KiB). Memory is hashed, transferred and made visible to children in whole extents.
pub const EXTENT_SIZE: u64 = PAGE_SIZE * EXTENT_PAGES;
/// [`EXTENT_SIZE`] as a buffer length.
pub const EXTENT_LEN: usize = 64 << 10;

/// The n-th page of a region, counted from the region's start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PageIndex(pub u64);

impl PageIndex {
    /// The extent that this page is part of.
    ///
    /// # Panics
    /// If the page lies beyond 2^36, which no valid region does.
    #[must_use]
    pub fn extent(self) -> ExtentIndex {
        ExtentIndex(u32::try_from(self.0 / EXTENT_PAGES).expect("a page index of a valid region fits"))
    }

    /// Offset of the page's first byte from the start of the region.
    #[must_use]
    pub const fn byte_offset(self) -> u64 {
        self.0 * PAGE_SIZE
    }
}

/// The n-th extent of a region, counted from the region's start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
pub struct ExtentIndex(pub u32);

impl ExtentIndex {
    /// Offset of the extent's first byte from the start of the region.
    #[must_use]
    pub const fn byte_offset(self) -> u64 {
        self.0 as u64 * EXTENT_SIZE
    }

    /// The first of the extent's 16 pages.
    #[must_use]
    pub const fn first_page(self) -> PageIndex {
        PageIndex(self.0 as u64 * EXTENT_PAGES)
    }
}

/// A physical address as the guest sees it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display, derive_more::Debug)]
#[display("{_0:#x}")]
#[debug("GuestAddress({self})")]
pub struct GuestAddress(pub u64);

impl GuestAddress {
    /// `self + bytes`, or `None` past the end of the address space.
    #[must_use]
    pub fn checked_add(self, bytes: u64) -> Option<Self> {
        self.0.checked_add(bytes).map(Self)
    }
}

/// A virtual address in this process. It is only a number: code in `vm::sys` that dereferences it must justify that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostAddress(pub usize);

/// The size of a machine's RAM: a multiple of 2 MiB from 2 MiB to 32 GiB.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Debug, Display, Into)]
#[serde(try_from = "u64", into = "u64")]
#[debug("MemorySize({self})")]
#[display("{} MiB", _0 >> 20)]
pub struct MemorySize(u64);

impl MemorySize {
    /// Sizes are multiples of 2 MiB, the size of one large page in the guest.
    pub const STEP: u64 = 2 << 20;
    /// Maximum RAM size in bytes (32 GiB). At this size a manifest has 512 hash pages, whose digests take a quarter of the
    /// maximum size of its head.
    pub const MAX: u64 = 32 << 30;

    /// Creates a size from a number of bytes, if that is a valid size.
    ///
    /// # Errors
    /// [`MemorySizeError`] names the bound that `bytes` breaks.
    pub const fn from_bytes(bytes: u64) -> Result<Self, MemorySizeError> {
        match bytes {
            0 => Err(MemorySizeError::Zero),
            b if b > Self::MAX => Err(MemorySizeError::TooLarge { asked_bytes: b }),
            b if b % Self::STEP != 0 => Err(MemorySizeError::Odd { asked_bytes: b }),
            b => Ok(Self(b)),
        }
    }

    /// Creates a size from a number of MiB, if that is a valid size.
    ///
    /// # Errors
    /// As [`MemorySize::from_bytes`].
    pub const fn from_mib(mib: u64) -> Result<Self, MemorySizeError> {
        match mib.checked_mul(1 << 20) {
            Some(bytes) => Self::from_bytes(bytes),
            None => Err(MemorySizeError::TooLarge { asked_bytes: u64::MAX }),
        }
    }

    /// The size in bytes.
    #[must_use]
    pub const fn bytes(self) -> u64 {
        self.0
    }
}

impl TryFrom<u64> for MemorySize {
    type Error = MemorySizeError;

    fn try_from(bytes: u64) -> Result<Self, Self::Error> {
        Self::from_bytes(bytes)
    }
}

/// Error for an invalid memory size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum MemorySizeError {
    /// Zero bytes: nothing can run without memory.
    #[error("the memory size is 0 bytes; the minimum is 2 MiB")]
    Zero,
    /// Not a multiple of [`MemorySize::STEP`].
    #[error(
        "the memory size of {asked_bytes} bytes is not a multiple of 2 MiB; the next valid size is {} MiB",
        asked_bytes.div_ceil(MemorySize::STEP) * 2
    )]
    Odd {
        /// The requested size.
        asked_bytes: u64,
    },
    /// Above [`MemorySize::MAX`].
    #[error("the memory size of {asked_bytes} bytes exceeds the maximum of 32768 MiB (32 GiB)")]
    TooLarge {
        /// The requested size.
        asked_bytes: u64,
    },
}

/// The size of a machine's disk: a multiple of 2 MiB from 2 MiB to 256 GiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display, Into)]
#[serde(try_from = "u64", into = "u64")]
#[display("{} MiB", _0 >> 20)]
pub struct DiskSize(u64);

impl DiskSize {
    /// Sizes are multiples of 2 MiB.
    pub const STEP: u64 = MemorySize::STEP;
    /// Maximum size. The digests of its 4,096 hash pages fill half of a manifest head.
    pub const MAX: u64 = 256 << 30;

    /// Creates a size from a number of bytes.
    ///
    /// # Errors
    /// [`DiskSizeError`] if that is not a valid size.
    pub const fn from_bytes(bytes: u64) -> Result<Self, DiskSizeError> {
        if bytes == 0 || bytes > Self::MAX || !bytes.is_multiple_of(Self::STEP) {
            return Err(DiskSizeError { asked_bytes: bytes });
        }
        Ok(Self(bytes))
    }

    /// The size in bytes.
    #[must_use]
    pub const fn bytes(self) -> u64 {
        self.0
    }

    /// The number of extents on the disk.
    #[must_use]
    #[expect(clippy::cast_possible_truncation, reason = "the largest disk has 2^22 extents")]
    pub const fn extent_count(self) -> u32 {
        (self.0 / EXTENT_SIZE) as u32
    }
}

impl TryFrom<u64> for DiskSize {
    type Error = DiskSizeError;

    fn try_from(bytes: u64) -> Result<Self, Self::Error> {
        Self::from_bytes(bytes)
    }
}

/// Error for an invalid disk size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("invalid disk size of {asked_bytes} bytes: it must be a multiple of 2 MiB, and at most 256 GiB")]
pub struct DiskSizeError {
    /// The requested size.
    pub asked_bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_sizes_are_checked() {
        assert_eq!(MemorySize::from_bytes(0), Err(MemorySizeError::Zero));
        assert_eq!(MemorySize::from_bytes((2 << 20) + 1), Err(MemorySizeError::Odd { asked_bytes: (2 << 20) + 1 }));
        assert!(matches!(MemorySize::from_mib(u64::MAX), Err(MemorySizeError::TooLarge { .. })));
        assert!(matches!(MemorySize::from_mib((32 << 10) + 2), Err(MemorySizeError::TooLarge { .. })));
        assert_eq!(MemorySize::from_mib(32 << 10).unwrap().bytes(), MemorySize::MAX);
        assert!(MemorySizeError::Odd { asked_bytes: 1 }.to_string().ends_with("2 MiB"));
    }

    #[test]
    fn page_and_extent_indexes_convert() {
        assert_eq!(PageIndex(15).extent(), ExtentIndex(0));
        assert_eq!(PageIndex(16).extent(), ExtentIndex(1));
        assert_eq!(ExtentIndex(3).first_page(), PageIndex(48));
        assert_eq!(ExtentIndex(3).byte_offset(), PageIndex(48).byte_offset());
    }
}
