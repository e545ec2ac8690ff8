//! Writes the superblock, the group descriptors, and the block and inode bitmaps.
//!
//! Empty groups are marked as uninitialized (`uninit_bg`). They have no bitmaps on disk, so neither the image nor the guest's
//! page cache grows with the unused part of a disk.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use uuid::Uuid;

use super::crc::crc16;
use super::layout::{BLOCKS_PER_GROUP, DESCRIPTOR, Layout, has_superblock};
use super::{BLOCK, FIRST_INODE, INODE};

const MAGIC: u16 = 0xEF53;
/// Features `ext_attr` and `dir_index` (the kernel indexes directories as they grow).
const COMPATIBLE: u32 = 0x8 | 0x20;
const HAS_JOURNAL: u32 = 0x4;
/// Features `filetype`, `extent` and `flex_bg`.
const INCOMPATIBLE: u32 = 0x2 | 0x40 | 0x200;
/// Features `sparse_super`, `large_file`, `huge_file`, `uninit_bg`, `dir_nlink` and `extra_isize`.
const READ_ONLY_COMPATIBLE: u32 = 0x1 | 0x2 | 0x8 | 0x10 | 0x20 | 0x40;
/// Default mount options `user_xattr` and `acl`.
const MOUNT_OPTIONS: u32 = 0x4 | 0x8;
/// Group flags `EXT4_BG_INODE_UNINIT`, `EXT4_BG_BLOCK_UNINIT` and `EXT4_BG_INODE_ZEROED`.
const NO_INODE_BITMAP: u64 = 0x1;
const NO_BLOCK_BITMAP: u64 = 0x2;
const TABLE_IS_ZEROED: u64 = 0x4;

/// The directories and data blocks of a block group.
#[derive(Clone, Default)]
pub(super) struct Group {
    pub(super) directories: u32,
    data_blocks: u64,
    /// One bit for each allocated data block. Empty until the first allocation.
    bitmap: Vec<u8>,
}

impl Group {
    /// Marks a free block, counted from the start of the group, as allocated.
    pub(super) fn allocate(&mut self, block: u64) {
        self.bitmap.resize(BLOCK, 0);
        let byte = &mut self.bitmap[usize::try_from(block / 8).expect("less than the block size")];
        let bit = 1 << (block % 8);
        assert_eq!(*byte & bit, 0, "a block is allocated twice");
        *byte |= bit;
        self.data_blocks += 1;
    }
}

/// Writes the metadata of all groups. Inodes 1 to `inodes` are in use.
pub(super) fn write(to: &File, layout: &Layout, groups: &[Group], inodes: u32, has_journal: bool) -> io::Result<()> {
    let (uuid, per_group) = (Uuid::now_v7(), u64::from(layout.inodes_per_group));
    let mut descriptors = Vec::with_capacity(groups.len() * DESCRIPTOR);
    let mut free_blocks = 0;
    for (group, used) in (0_u64..).zip(groups) {
        let first = group * BLOCKS_PER_GROUP;
        let blocks = (layout.blocks - first).min(BLOCKS_PER_GROUP);
        let metadata = layout.metadata_in(group).min(blocks);
        let free = blocks - metadata - used.data_blocks;
        free_blocks += free;
        let inodes_used = u64::from(inodes).saturating_sub(group * per_group).min(per_group);
        let mut flags = TABLE_IS_ZEROED;
        // e2fsck requires a block bitmap in the last group. Volumes, which have a journal, get all of them: at every mount, Linux
        // takes time for each group without one.
        if has_journal || used.data_blocks > 0 || inodes_used > 0 || first + blocks == layout.blocks {
            let mut bits = bitmap(metadata, blocks);
            bits.iter_mut().zip(&used.bitmap).for_each(|(byte, data)| *byte |= data);
            to.write_all_at(&bits, layout.block_bitmap_of(group) * BLOCK as u64)?;
        } else {
            flags |= NO_BLOCK_BITMAP;
        }
        if inodes_used > 0 {
            to.write_all_at(&bitmap(inodes_used, per_group), layout.inode_bitmap_of(group) * BLOCK as u64)?;
        } else {
            flags |= NO_INODE_BITMAP;
        }
        let start = descriptors.len();
        for block in [layout.block_bitmap_of(group), layout.inode_bitmap_of(group), layout.table_of(group)] {
            descriptors.extend_from_slice(&block.to_le_bytes()[..4]);
        }
        // The zeros are fields of features that are off. The last field counts the unused inodes at the end of the table.
        let free_inodes = per_group - inodes_used;
        for field in [free, free_inodes, u64::from(used.directories), flags, 0, 0, 0, 0, free_inodes] {
            descriptors.extend_from_slice(&field.to_le_bytes()[..2]);
        }
        let checksum = crc16(&[&uuid.as_bytes()[..], &group.to_le_bytes()[..4], &descriptors[start..]].concat());
        descriptors.extend_from_slice(&checksum.to_le_bytes());
    }
    let mut raw = superblock(layout, uuid, free_blocks, inodes, has_journal);
    for group in (0..layout.groups() as u64).filter(|group| has_superblock(*group)) {
        let start = group * BLOCKS_PER_GROUP * BLOCK as u64;
        // Each superblock copy records its group number. The copy in group 0 leaves room for a boot sector.
        raw[90..92].copy_from_slice(&group.to_le_bytes()[..2]);
        to.write_all_at(&raw, start.max(1024))?;
        to.write_all_at(&descriptors, start + BLOCK as u64)?;
    }
    Ok(())
}

/// Builds a bitmap block for `all` items, of which the first `used` are allocated. The padding bits from `all` on are set too.
fn bitmap(used: u64, all: u64) -> Vec<u8> {
    let bits_from = |first: u64, byte: u64| (0xFF_u16 << first.saturating_sub(byte * 8).min(8)).to_le_bytes()[0];
    (0..BLOCK as u64).map(|byte| !bits_from(used, byte) | bits_from(all, byte)).collect()
}

fn superblock(layout: &Layout, uuid: Uuid, free_blocks: u64, used_inodes: u32, has_journal: bool) -> [u8; 1024] {
    let mut raw = [0; 1024];
    let mut long = |at: usize, value: u64| raw[at..at + 4].copy_from_slice(&value.to_le_bytes()[..4]);
    long(0, layout.inodes());
    long(4, layout.blocks);
    long(12, free_blocks);
    long(16, layout.inodes() - u64::from(used_inodes));
    // Block and cluster size: 1024 << 2 bytes.
    long(24, 2);
    long(28, 2);
    long(32, BLOCKS_PER_GROUP);
    long(36, BLOCKS_PER_GROUP);
    long(40, layout.inodes_per_group.into());
    // `s_rev_level`: revision 1, which the fields written below require.
    long(76, 1);
    long(84, FIRST_INODE.into());
    long(92, COMPATIBLE.into());
    if has_journal {
        long(92, (COMPATIBLE | HAS_JOURNAL).into());
        long(224, super::journal::INODE.into());
    }
    long(96, INCOMPATIBLE.into());
    long(100, READ_ONLY_COMPATIBLE.into());
    long(256, MOUNT_OPTIONS.into());
    // Directory hashes treat names as signed characters.
    long(352, 1);
    let mut short = |at: usize, value: u16| raw[at..at + 2].copy_from_slice(&value.to_le_bytes());
    // `s_max_mnt_count`: never force a file system check based on the number of mounts.
    short(54, u16::MAX);
    short(56, MAGIC);
    // `s_state`: cleanly unmounted. `s_errors`: continue after an error.
    short(58, 1);
    short(60, 1);
    short(88, u16::try_from(INODE).expect("the inode size is 256"));
    // Number of bytes that each inode uses beyond the original 128-byte structure.
    short(348, 32);
    short(350, 32);
    raw[104..120].copy_from_slice(uuid.as_bytes());
    raw[120..127].copy_from_slice(b"farfork");
    raw[236..252].copy_from_slice(Uuid::now_v7().as_bytes());
    // Use half-MD4 as the directory hash algorithm, and 16 block groups per flex group.
    raw[252] = 1;
    raw[372] = 4;
    raw
}
