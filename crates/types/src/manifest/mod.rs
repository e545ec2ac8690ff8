//! The manifest: the description of an image that is stored on disk and sent to other nodes.
//!
//! ```text
//! head        CPU profile, machine state, regions with their extent maps, digests of the hash pages,
//!             recorded working set, parents. Its BLAKE3 digest is the image's digest.
//! hash pages  1,024 extent digests each, raw, one after the other; verified against the head when they are needed.
//!             The first instruction of a child waits for the head alone.
//! ```
//!
//! A head is encoded as a frame: magic, version, length, postcard body. Postcard is positional, so each version has its own
//! decoder. Version 2 is the version 1 body followed by the guest's CPUID entries. Version 3 has the same body, and allows a
//! disk above 32 GiB and a head of up to 256 KiB; version 4 more than 8 vCPUs and 320 KiB. Version 5 is a
//! [volume](crate::volume): one disk without a machine. A head's content determines its version, which is the lowest that
//! can express it. An image therefore has one digest, whichever build has encoded it.
//!
//! Decoding also **validates**: the result has passed every host-independent check, and no allocation exceeds the input.

mod hash_page;
mod whole;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::extents::{ExtentMap, LayerIndex};
use crate::profile::{CpuProfile, CpuidEntry};
use crate::unit::{DiskSize, EXTENT_SIZE, GuestAddress, MemorySize};
use crate::{Digest, ExtentIndex};
pub use hash_page::{HASH_PAGE_DIGESTS, HashPage, HashPageError, decode_hash_page, encode_hash_page, hash_page_digests};
pub use whole::{Manifest, ManifestError};

/// Maximum size of an encoded head in bytes.
pub const HEAD_SIZE_MAX: usize = 320 << 10;
/// Maximum size in bytes of an encoded head of version 1 or 2.
pub const SMALL_HEAD_SIZE_MAX: usize = 64 << 10;
/// Maximum number of vCPUs in a head of version 1 to 3.
pub const SMALL_HEAD_VCPUS_MAX: u8 = 8;
/// The newest manifest format version that [`Head::encode`] writes.
pub const VERSION: u16 = 5;

const MAGIC: [u8; 8] = *b"farfork\x1a";
const FRAME_SIZE: usize = 16;
const REGIONS_MAX: usize = 8;
const PARENTS_MAX: usize = 64;
/// Maximum number of CPUID entries that KVM accepts.
const CPUID_ENTRIES_MAX: usize = 256;
/// Maximum number of extent ranges in a recorded working set (the extents that children touch first).
pub const WORKING_SET_RUNS_MAX: usize = 512;
/// Guest RAM must end below this address. Every x86-64 CPU of the last decade has 46 physical address bits.
const GUEST_ADDRESS_END: u64 = 1 << 46;

/// The part of a manifest that a child needs before its first instruction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The CPU that the image was created on.
    pub cpu: CpuProfile,
    /// Number of virtual CPUs.
    pub vcpu_count: u8,
    /// Registers and devices, encoded and versioned by `vm`.
    pub state: Vec<u8>,
    /// Guest RAM and disks.
    pub regions: Vec<RegionHead>,
    /// The page into which a child's identity is written before its first instruction, if the guest reserves one.
    pub identity_page: Option<GuestAddress>,
    /// Extents that earlier children touched first, in access order.
    pub working_set: Vec<WorkingSetRun>,
    /// The images that this one was branched from, nearest first.
    pub parents: Vec<Digest>,
    /// The guest's CPUID entries, so that another host can reproduce them. Empty for version 1 images, and for the software and
    /// portable CPUs, whose entries are built in.
    #[serde(skip)]
    pub cpuid: Vec<CpuidEntry>,
}

/// One region of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionHead {
    /// RAM or disk.
    pub kind: RegionKind,
    /// The region's size, and which of its extents hold data and which are zero.
    pub map: ExtentMap,
    /// Digest of each hash page of the region, in order.
    pub hash_pages: Vec<Digest>,
}

/// Kind of a region, as seen by the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegionKind {
    /// Guest RAM starting at this address.
    Ram(GuestAddress),
    /// The disk with this index.
    Disk(u8),
}

/// A range of extents that children touch early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkingSetRun {
    /// Index of the range's region in [`Head::regions`].
    pub region: u8,
    /// Index of the first extent of the range.
    pub start: ExtentIndex,
    /// Number of extents.
    pub count: u32,
}

impl RegionHead {
    /// Whether the region is a disk.
    #[must_use]
    pub fn is_disk(&self) -> bool {
        matches!(self.kind, RegionKind::Disk(_))
    }

    /// Returns the number of bytes that are not in zero runs.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        u64::from(self.map.data_extent_count()) * EXTENT_SIZE
    }

    /// Returns the number of extents that a hash page covers. Only the last page may be short.
    #[must_use]
    pub fn page_len(&self, page: usize) -> u32 {
        HashPage::len_of(self.map.extent_count(), page)
    }

    /// Size of the region in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        u64::from(self.map.extent_count()) * EXTENT_SIZE
    }
}

impl Head {
    /// Creates the head of a volume. Its map has no zero runs, so that a write changes nothing but hash pages.
    ///
    /// # Panics
    /// Never: a disk has at least one extent.
    #[must_use]
    pub fn of_volume(size: DiskSize, hash_pages: Vec<Digest>) -> Self {
        let map = ExtentMap::from_lengths([(size.extent_count(), crate::Source::Layer(LayerIndex(0)))]).expect("one run");
        Self {
            cpu: CpuProfile { vendor: String::new(), family: 0, model: 0, cpuid: Digest::ZERO_CONTENT, tsc_khz: 0 },
            vcpu_count: 0,
            state: Vec::new(),
            regions: vec![RegionHead { kind: RegionKind::Disk(0), map, hash_pages }],
            identity_page: None,
            working_set: Vec::new(),
            parents: Vec::new(),
            cpuid: Vec::new(),
        }
    }

    /// Whether this is the head of a volume.
    #[must_use]
    pub fn is_volume(&self) -> bool {
        let (0, [region]) = (self.vcpu_count, &self.regions[..]) else { return false };
        DiskSize::from_bytes(region.size_bytes()).is_ok_and(|size| *self == Self::of_volume(size, region.hash_pages.clone()))
    }

    /// Serializes the head into a frame, the byte format that is stored on disk and sent to peers.
    ///
    /// # Errors
    /// [`HeadError`] if [`Head::decode`] would reject the result.
    pub fn encode(&self) -> Result<Vec<u8>, HeadError> {
        self.validate()?;
        let mut body = postcard::to_vec(self).expect("plain data");
        let version = self.version();
        if version >= 2 {
            postcard::to_extend(&self.cpuid, &mut body).expect("plain data");
        }
        if FRAME_SIZE + body.len() > self.size_max() {
            return Err(HeadError::TooLarge { bytes: FRAME_SIZE + body.len() });
        }
        let length = u32::try_from(body.len()).expect("at most HEAD_SIZE_MAX");
        let mut frame = Vec::with_capacity(FRAME_SIZE + body.len());
        frame.extend_from_slice(&MAGIC);
        frame.extend_from_slice(&version.to_le_bytes());
        frame.extend_from_slice(&[0; 2]);
        frame.extend_from_slice(&length.to_le_bytes());
        frame.extend_from_slice(&body);
        Ok(frame)
    }

    /// Decodes a head from bytes read from a file or a peer, and checks that they hash to `expected`.
    ///
    /// # Errors
    /// [`HeadError`] if the frame is corrupt, invalid or of an unsupported version. No allocation exceeds the size of `frame`.
    pub fn decode(frame: &[u8], expected: Digest) -> Result<Self, HeadError> {
        let (header, body) = split_frame(frame)?;
        let actual = Digest::of(frame);
        if actual != expected {
            return Err(HeadError::WrongDigest { expected, actual });
        }
        let version = u16::from_le_bytes([header[8], header[9]]);
        let head = match version {
            1 => decode_v1(body)?,
            2..=5 => decode_v2(body)?,
            _ => return Err(HeadError::UnknownVersion { version }),
        };
        head.validate()?;
        // A head in another version would be encoded differently again, which changes its digest.
        match head.version() {
            1 if version == 2 => Err(HeadError::NoCpuid),
            needed if needed != version => Err(HeadError::WrongVersion { version, needed }),
            _ if frame.len() > head.size_max() => Err(HeadError::TooLarge { bytes: frame.len() }),
            // Postcard also accepts numbers with needless bytes.
            _ if head.encode()? != frame => Err(HeadError::TrailingBytes),
            _ => Ok(head),
        }
    }

    /// Returns the oldest version that can express this head.
    #[must_use]
    pub fn version(&self) -> u16 {
        if self.is_volume() {
            5
        } else if self.vcpu_count > SMALL_HEAD_VCPUS_MAX {
            4
        } else if self.regions.iter().any(|region| region.size_bytes() > MemorySize::MAX) {
            3
        } else if self.cpuid.is_empty() {
            1
        } else {
            2
        }
    }

    /// Returns the size limit of this head's version in bytes.
    #[must_use]
    pub fn size_max(&self) -> usize {
        match self.version() {
            ..=2 => SMALL_HEAD_SIZE_MAX,
            3 => 256 << 10,
            _ => HEAD_SIZE_MAX,
        }
    }

    /// Returns the number of RAM bytes that are not in zero runs.
    #[must_use]
    pub fn ram_data_bytes(&self) -> u64 {
        self.regions.iter().filter(|region| !region.is_disk()).map(RegionHead::data_bytes).sum()
    }

    /// Returns the number of RAM and disk bytes that are not in zero runs.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        self.regions.iter().map(RegionHead::data_bytes).sum()
    }

    /// Checks that the head is well-formed. Whether a particular host can run the image is not checked here.
    fn validate(&self) -> Result<(), HeadError> {
        if self.is_volume() {
            return self.check_regions().map(drop);
        }
        if self.vcpu_count == 0 {
            return Err(HeadError::NoVcpu);
        }
        bounded("regions", self.regions.len(), REGIONS_MAX)?;
        bounded("parents", self.parents.len(), PARENTS_MAX)?;
        bounded("working set runs", self.working_set.len(), WORKING_SET_RUNS_MAX)?;
        bounded("CPUID entries", self.cpuid.len(), CPUID_ENTRIES_MAX)?;
        let ram_bytes = self.check_regions()?;
        for run in &self.working_set {
            let extents = self.regions.get(usize::from(run.region)).map_or(0, |region| region.map.extent_count());
            if run.start.0.checked_add(run.count).is_none_or(|end| end > extents) {
                return Err(HeadError::WorkingSetOutside { region: run.region, extent: run.start });
            }
        }
        if ram_bytes == 0 {
            return Err(HeadError::NoRam);
        }
        match self.identity_page {
            Some(page) if page.0 % crate::PAGE_SIZE != 0 || !self.ram_contains(page) => {
                Err(HeadError::IdentityOutside { page })
            }
            _ => Ok(()),
        }
    }

    /// Validates each region, then checks that RAM regions do not overlap. Returns the total RAM size in bytes.
    fn check_regions(&self) -> Result<u64, HeadError> {
        let mut ram_bytes = 0u64;
        let mut taken: Vec<(u64, u64)> = Vec::with_capacity(self.regions.len());
        for (position, region) in self.regions.iter().enumerate() {
            let size = region.size_bytes();
            let expected = region.map.extent_count().div_ceil(HASH_PAGE_DIGESTS) as usize;
            if region.hash_pages.len() != expected {
                return Err(HeadError::HashPageCount { region: position, expected, actual: region.hash_pages.len() });
            }
            if size > if region.is_disk() { DiskSize::MAX } else { MemorySize::MAX } {
                return Err(HeadError::RegionTooLarge { region: position, bytes: size });
            }
            if let Some(layer) = region.map.used_layers().into_iter().find(|layer| layer.0 != 0) {
                return Err(HeadError::ForeignLayer { region: position, layer });
            }
            let RegionKind::Ram(start) = region.kind else {
                continue;
            };
            let end = start.checked_add(size).filter(|end| end.0 <= GUEST_ADDRESS_END);
            match end {
                Some(end) if start.0 % EXTENT_SIZE == 0 => taken.push((start.0, end.0)),
                _ => {
                    return Err(HeadError::RegionOutside { region: position, start });
                }
            }
            ram_bytes += size;
        }
        if ram_bytes > MemorySize::MAX {
            return Err(HeadError::RamTooLarge { bytes: ram_bytes });
        }
        taken.sort_unstable();
        match taken.windows(2).find(|pair| pair[1].0 < pair[0].1) {
            Some(pair) => Err(HeadError::RegionsOverlap { at: GuestAddress(pair[1].0) }),
            None => Ok(ram_bytes),
        }
    }

    fn ram_contains(&self, address: GuestAddress) -> bool {
        self.regions.iter().any(|region| match region.kind {
            RegionKind::Ram(start) => address >= start && address.0 - start.0 < region.size_bytes(),
            RegionKind::Disk(_) => false,
        })
    }
}

fn split_frame(frame: &[u8]) -> Result<(&[u8], &[u8]), HeadError> {
    if frame.len() > HEAD_SIZE_MAX {
        return Err(HeadError::TooLarge { bytes: frame.len() });
    }
    let Some((header, body)) = frame.split_at_checked(FRAME_SIZE) else {
        return Err(HeadError::Truncated { expected_bytes: FRAME_SIZE, actual_bytes: frame.len() });
    };
    if header[..8] != MAGIC {
        return Err(HeadError::NotAManifest);
    }
    let version = u16::from_le_bytes([header[8], header[9]]);
    if version == 0 || version > VERSION {
        return Err(HeadError::UnknownVersion { version });
    }
    let length = u32::from_le_bytes([header[12], header[13], header[14], header[15]]) as usize;
    if body.len() < length {
        return Err(HeadError::Truncated { expected_bytes: FRAME_SIZE + length, actual_bytes: frame.len() });
    }
    if body.len() > length || header[10..12] != [0; 2] {
        return Err(HeadError::TrailingBytes);
    }
    Ok((header, body))
}

fn decode_v1(body: &[u8]) -> Result<Head, HeadError> {
    let (head, rest) = postcard::take_from_bytes::<Head>(body).map_err(|source| HeadError::Malformed { source })?;
    if rest.is_empty() { Ok(head) } else { Err(HeadError::TrailingBytes) }
}

fn decode_v2(body: &[u8]) -> Result<Head, HeadError> {
    let malformed = |source| HeadError::Malformed { source };
    let (head, rest) = postcard::take_from_bytes::<Head>(body).map_err(malformed)?;
    let (cpuid, rest) = postcard::take_from_bytes::<Vec<CpuidEntry>>(rest).map_err(malformed)?;
    if rest.is_empty() { Ok(Head { cpuid, ..head }) } else { Err(HeadError::TrailingBytes) }
}

fn bounded(what: &'static str, count: usize, most: usize) -> Result<(), HeadError> {
    if count <= most { Ok(()) } else { Err(HeadError::TooMany { what, count, most }) }
}

/// Error decoding or validating a manifest head.
#[derive(Clone, Debug, PartialEq, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum HeadError {
    #[error("not a farfork manifest: the magic bytes are missing")]
    NotAManifest,
    #[error("the manifest has version {version}; this farfork reads versions 1 to {VERSION}: use a newer farfork")]
    UnknownVersion { version: u16 },
    #[error("the manifest is truncated: {actual_bytes} of {expected_bytes} bytes; copy it again")]
    Truncated { expected_bytes: usize, actual_bytes: usize },
    #[error(
        "the manifest head is too large: {bytes} bytes (maximum 64 KiB, 256 KiB with a disk above 32 GiB, or 320 KiB with more than 8 vCPUs)"
    )]
    TooLarge { bytes: usize },
    #[error("the manifest is corrupt: expected digest {expected}, found {actual}; copy it again")]
    WrongDigest { expected: Digest, actual: Digest },
    #[error("the manifest has trailing bytes")]
    TrailingBytes,
    #[error("failed to decode the manifest body ({source})")]
    Malformed { source: postcard::DeserializerError<postcard::UnexpectedEnd, !> },
    #[error("the manifest has too many {what}: {count} (maximum {most})")]
    TooMany { what: &'static str, count: usize, most: usize },
    #[error("the manifest is version 2 but has no CPUID entries")]
    NoCpuid,
    #[error("the manifest is marked as version {version}, but its content is that of version {needed}")]
    WrongVersion { version: u16, needed: u16 },
    #[error("the manifest has no virtual CPU")]
    NoVcpu,
    #[error("the manifest has no RAM")]
    NoRam,
    #[error("the manifest's RAM regions overlap at {at}")]
    RegionsOverlap { at: GuestAddress },
    #[error("region {region} is too large: {bytes} bytes (maximum 32 GiB of RAM, 256 GiB of disk)")]
    RegionTooLarge { region: usize, bytes: u64 },
    #[error("the manifest's RAM is too large: {bytes} bytes (maximum 32 GiB)")]
    RamTooLarge { bytes: u64 },
    #[error("region {region} at {start} is misaligned or beyond the guest's address space")]
    RegionOutside { region: usize, start: GuestAddress },
    #[error("region {region} has {actual} hash pages, but its size requires {expected}")]
    HashPageCount { region: usize, expected: usize, actual: usize },
    #[error("region {region} refers to layer {layer:?}, but a manifest has only one layer per region")]
    ForeignLayer { region: usize, layer: LayerIndex },
    #[error("the working set refers to extent {extent} of region {region}, which does not exist")]
    WorkingSetOutside { region: u8, extent: ExtentIndex },
    #[error("the identity page {page} is misaligned or not in RAM")]
    IdentityOutside { page: GuestAddress },
}
