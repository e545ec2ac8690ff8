//! Writes an ext4 file system into a sparse file, without mounting it.
//!
//! ```text
//! data blocks   files at places that the caller chose, with free gaps │ all other blocks, in the order written │ free
//! ```
//!
//! The first part is addressed through the [aligned space](aligned). The second holds directories, long symbolic links,
//! attribute blocks and extent trees. Most of these contain inode or block numbers, which differ between images, so they are
//! kept apart from file contents. It also holds the files that were given no place. Inodes are numbered without gaps.
//!
//! Only volumes get a journal: a guest's root disk does not outlive the guest.

mod aligned;
mod attributes;
mod crc;
mod directory;
mod extents;
mod journal;
mod layout;
mod superblock;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use thiserror::Error;

use aligned::AlignedSpace;
use attributes::Stored;
pub(super) use attributes::is_supported as is_supported_attribute;
pub(super) use directory::blocks as directory_blocks;
use extents::Extent;
use layout::BLOCKS_PER_GROUP;
pub(super) use layout::Layout;
use superblock::Group;

pub(super) const BLOCK: usize = 4096;
/// Number of blocks in an extent of the store, its unit of sharing. The extents of ext4 are unrelated.
pub(super) const ALIGNMENT: u64 = types::EXTENT_SIZE / BLOCK as u64;
const INODE: usize = 256;
/// The root directory's inode, and the first non-reserved inode.
pub(super) const ROOT: u32 = 2;
pub(super) const FIRST_INODE: u32 = 11;
/// Maximum length of a file name, in bytes.
pub(super) const NAME_MAX: usize = 255;
/// Maximum length of a symbolic link's target, in bytes.
pub(super) const LINK_MAX: usize = BLOCK - 1;
/// Maximum number of hard links to a file.
const HARD_LINKS_MAX: u32 = 65_000;
/// Maximum file size: 2^32 - 1 blocks.
pub(super) const FILE_MAX: u64 = (u32::MAX as u64) * BLOCK as u64;
/// Symbolic link targets shorter than this are stored in the inode.
const SHORT_LINK: usize = 60;
/// Size of the write buffer.
const BUFFER_BYTES: usize = 1 << 20;
/// Inode flag `EXT4_EXTENTS_FL`.
const HAS_EXTENTS: u32 = 0x8_0000;

/// An error from writing a file system.
#[derive(Debug, Error)]
pub(super) enum Ext4Error {
    /// Writing the image failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Reading the content of a file failed.
    #[error(transparent)]
    Read(io::Error),
    #[error("the file's POSIX ACL is not valid")]
    Acl,
    #[error("the guest's disk is full")]
    Full,
    #[error("extended attributes take {bytes} bytes; the limit is {BLOCK}")]
    Attributes { bytes: usize },
    #[error("the file has {links} hard links; the limit is {HARD_LINKS_MAX}")]
    HardLinks { links: u32 },
}

/// Seconds and nanoseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Time {
    pub(super) seconds: i64,
    pub(super) nanoseconds: u32,
}

/// Name and value of an extended attribute, such as `security.capability`.
pub(super) type Attribute = (Vec<u8>, Vec<u8>);

/// Metadata common to all inode types.
#[derive(Clone, Debug, Default)]
pub(super) struct Inode<'a> {
    pub(super) number: u32,
    /// Mode bits without the file type.
    pub(super) permissions: u16,
    pub(super) user: u32,
    pub(super) group: u32,
    pub(super) modified: Time,
    /// Hard link count.
    pub(super) links: u32,
    pub(super) attributes: &'a [Attribute],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    File,
    Directory,
    Link,
    Fifo,
    CharDevice,
    BlockDevice,
}

impl Kind {
    /// Returns the file type bits of the mode.
    fn bits(self) -> u16 {
        match self {
            Self::Fifo => 0o010_000,
            Self::CharDevice => 0o020_000,
            Self::Directory => 0o040_000,
            Self::BlockDevice => 0o060_000,
            Self::File => 0o100_000,
            Self::Link => 0o120_000,
        }
    }

    /// Returns the file type code for a directory entry.
    fn in_directory(self) -> u8 {
        match self {
            Self::File => 1,
            Self::Directory => 2,
            Self::CharDevice => 3,
            Self::BlockDevice => 4,
            Self::Fifo => 5,
            Self::Link => 7,
        }
    }
}

/// A file system that is being written.
pub(super) struct Writer {
    file: File,
    layout: Layout,
    aligned: AlignedSpace,
    /// The block at which [`Self::append`] continues.
    next: u64,
    /// Allocated blocks that are not written yet, and the block number at which they start.
    pending: Vec<u8>,
    pending_at: u64,
    groups: Vec<Group>,
    has_journal: bool,
}

impl Writer {
    /// Starts a file system, replacing the content of `file`. The first `reserved` positions of the aligned space are kept for
    /// files that have a place.
    pub(super) fn begin(file: File, layout: Layout, reserved: u64) -> io::Result<Self> {
        assert!(reserved <= layout.aligned_blocks(), "the reserved blocks do not fit on the disk");
        // After any truncation to zero, ext4 writes a file to disk when it is closed, even a deleted one. That takes seconds.
        if file.metadata()?.len() > 0 {
            file.set_len(0)?;
        }
        file.set_len(layout.bytes())?;
        let aligned = AlignedSpace::of(&layout);
        let next = reserved.checked_sub(1).map_or(0, |last| aligned.block(last) + 1);
        let groups = vec![Group::default(); layout.groups()];
        Ok(Self {
            file,
            layout,
            aligned,
            next,
            pending: Vec::with_capacity(BUFFER_BYTES),
            pending_at: 0,
            groups,
            has_journal: false,
        })
    }

    /// Writes a directory with the given entries.
    pub(super) fn directory<'n>(
        &mut self,
        inode: &Inode<'_>,
        parent: u32,
        names: impl Iterator<Item = (&'n [u8], u32, Kind)>,
    ) -> Result<(), Ext4Error> {
        let mut content = self.file(0..0);
        let size = directory::write(&mut content, inode.number, parent, names)?;
        content.end(inode, Kind::Directory, size)?;
        let group = (inode.number - 1) / self.layout.inodes_per_group;
        self.groups[group as usize].directories += 1;
        Ok(())
    }

    /// Writes a symbolic link.
    pub(super) fn link(&mut self, inode: &Inode<'_>, target: &[u8]) -> Result<(), Ext4Error> {
        if target.len() >= SHORT_LINK {
            let mut content = self.file(0..0);
            content.write_at(0, target)?;
            return content.end(inode, Kind::Link, target.len() as u64);
        }
        let mut i_block = [0; 60];
        i_block[..target.len()].copy_from_slice(target);
        self.write_inode(inode, Kind::Link, target.len() as u64, &i_block, 0, 0)
    }

    /// Writes a FIFO or a device node.
    pub(super) fn special(&mut self, inode: &Inode<'_>, kind: Kind, major: u32, minor: u32) -> Result<(), Ext4Error> {
        let mut i_block = [0; 60];
        if major < 256 && minor < 256 {
            i_block[..4].copy_from_slice(&(major << 8 | minor).to_le_bytes());
        } else {
            let number = (minor & 0xFF) | (major & 0xFFF) << 8 | (minor & !0xFF) << 12;
            i_block[4..8].copy_from_slice(&number.to_le_bytes());
        }
        self.write_inode(inode, kind, 0, &i_block, 0, 0)
    }

    /// Starts a file. Its content is written before its inode. It takes the reserved positions of `place` in order, and then
    /// the next free blocks.
    pub(super) fn file(&mut self, place: Range<u64>) -> Content<'_> {
        Content { to: self, place, extents: Vec::new(), block: Box::new([0; BLOCK]), number: 0, blocks: 0 }
    }

    /// Writes the superblock, group descriptors and bitmaps. `last` is the highest inode in use.
    pub(super) fn end(mut self, last: u32) -> Result<(), Ext4Error> {
        self.flush()?;
        superblock::write(&self.file, &self.layout, &self.groups, last, self.has_journal)?;
        Ok(())
    }

    /// Writes to the next free block and returns its number.
    fn append(&mut self, block: &[u8; BLOCK]) -> Result<u64, Ext4Error> {
        let at = self.layout.data_from(self.next);
        if at >= self.layout.blocks {
            return Err(Ext4Error::Full);
        }
        self.next = at + 1;
        self.write_block(at, block)
    }

    /// Writes to the free block `at` and returns that number.
    fn write_block(&mut self, at: u64, block: &[u8; BLOCK]) -> Result<u64, Ext4Error> {
        let group = usize::try_from(at / BLOCKS_PER_GROUP).expect("the group count fits in usize");
        self.groups[group].allocate(at % BLOCKS_PER_GROUP);
        if at != self.pending_at + (self.pending.len() / BLOCK) as u64 || self.pending.len() >= BUFFER_BYTES {
            self.flush()?;
            self.pending_at = at;
        }
        self.pending.extend_from_slice(block);
        Ok(at)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_all_at(&self.pending, self.pending_at * BLOCK as u64)?;
        self.pending.clear();
        Ok(())
    }

    /// Writes an inode. `i_block` is its extent root or inline data, and `blocks` the number of blocks that it uses.
    fn write_inode(
        &mut self,
        inode: &Inode<'_>,
        kind: Kind,
        size: u64,
        i_block: &[u8; 60],
        blocks: u64,
        flags: u32,
    ) -> Result<(), Ext4Error> {
        if kind != Kind::Directory && inode.links > HARD_LINKS_MAX {
            return Err(Ext4Error::HardLinks { links: inode.links });
        }
        let mut raw = [0; INODE];
        let outside = match attributes::store(inode.attributes)? {
            Stored::Inline(bytes) => {
                raw[attributes::INLINE_OFFSET..][..bytes.len()].copy_from_slice(&bytes);
                None
            }
            Stored::Block(block) => Some(self.append(&block)?),
        };
        let sectors = (blocks + u64::from(outside.is_some())) * (BLOCK as u64 / 512);
        // A directory with more links than the limit stores a count of 1, meaning "many".
        let links = if inode.links > HARD_LINKS_MAX { 1 } else { inode.links };
        let (seconds, more) = time(inode.modified);
        let mut put = |at: usize, bytes: &[u8]| raw[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, &(kind.bits() | inode.permissions & 0o7777).to_le_bytes());
        put(2, &low(inode.user));
        put(4, &half(size, 0));
        [8, 12, 16, 144].iter().for_each(|at| put(*at, &seconds));
        put(24, &low(inode.group));
        put(26, &low(links));
        put(28, &half(sectors, 0));
        put(32, &flags.to_le_bytes());
        put(40, i_block);
        put(104, &half(outside.unwrap_or(0), 0));
        put(108, &half(size, 1));
        put(116, &half(sectors, 1)[..2]);
        put(118, &half(outside.unwrap_or(0), 1)[..2]);
        put(120, &low(inode.user >> 16));
        put(122, &low(inode.group >> 16));
        put(128, &32_u16.to_le_bytes());
        [132, 136, 140, 148].iter().for_each(|at| put(*at, &more));
        self.file.write_all_at(&raw, self.layout.inode_at(inode.number))?;
        Ok(())
    }
}

/// The content of a file that is being written. Unwritten ranges and all-zero blocks become holes.
pub(super) struct Content<'a> {
    to: &'a mut Writer,
    /// The file's unused positions in the aligned space.
    place: Range<u64>,
    extents: Vec<Extent>,
    /// The block that is being filled, and its number in the file.
    block: Box<[u8; BLOCK]>,
    number: u32,
    blocks: u64,
}

impl Content<'_> {
    /// Writes at `offset`. Offsets must not decrease, and must stay below [`FILE_MAX`].
    pub(super) fn write_at(&mut self, mut offset: u64, mut bytes: &[u8]) -> Result<(), Ext4Error> {
        while !bytes.is_empty() {
            let number = u32::try_from(offset / BLOCK as u64).map_err(|_| Ext4Error::Full)?;
            if number != self.number {
                self.flush()?;
                self.number = number;
            }
            let in_block = usize::try_from(offset % BLOCK as u64).expect("less than the block size");
            let count = bytes.len().min(BLOCK - in_block);
            self.block[in_block..in_block + count].copy_from_slice(&bytes[..count]);
            bytes = &bytes[count..];
            offset += count as u64;
        }
        Ok(())
    }

    /// Finishes the file and writes its inode.
    pub(super) fn end(mut self, inode: &Inode<'_>, kind: Kind, size: u64) -> Result<(), Ext4Error> {
        self.flush()?;
        let (i_block, more) = extents::write(&self.extents, |block| self.to.append(block))?;
        self.to.write_inode(inode, kind, size, &i_block, self.blocks + more, HAS_EXTENTS)
    }

    fn flush(&mut self) -> Result<(), Ext4Error> {
        if *self.block != [0; BLOCK] {
            let at = match self.place.next() {
                Some(position) => self.to.write_block(self.to.aligned.block(position), &self.block)?,
                None => self.to.append(&self.block)?,
            };
            extents::add(&mut self.extents, self.number, at);
            self.blocks += 1;
            self.block.fill(0);
        }
        Ok(())
    }
}

/// Returns the low 16 bits of a field that is stored in two halves.
fn low(number: u32) -> [u8; 2] {
    let [first, second, ..] = number.to_le_bytes();
    [first, second]
}

/// Returns the low 32 bits of `number` if `which` is 0, or the high 32 bits if it is 1. ext4 stores the two halves separately.
fn half(number: u64, which: usize) -> [u8; 4] {
    let bytes = number.to_le_bytes();
    [bytes[which * 4], bytes[which * 4 + 1], bytes[which * 4 + 2], bytes[which * 4 + 3]]
}

/// Encodes a time as the low 32 bits of its seconds, and the extra field with two epoch bits and the nanoseconds.
fn time(time: Time) -> ([u8; 4], [u8; 4]) {
    let seconds = time.seconds.clamp(i64::from(i32::MIN), (3 << 32) + i64::from(i32::MAX));
    let bytes = seconds.to_le_bytes();
    let lower = [bytes[0], bytes[1], bytes[2], bytes[3]];
    let epoch = u32::try_from((seconds - i64::from(i32::from_le_bytes(lower))) >> 32 & 3).expect("masked to 2 bits");
    (lower, (time.nanoseconds.min(999_999_999) << 2 | epoch).to_le_bytes())
}
