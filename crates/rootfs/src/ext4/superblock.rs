//! Writes the superblock, the group descriptors, and the block and inode bitmaps.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use uuid::Uuid;

use super::layout::{BLOCKS_PER_GROUP, DESCRIPTOR, Layout, has_superblock};
use super::{BLOCK, FIRST_INODE, INODE};

const MAGIC: u16 = 0xEF53;
/// Features `ext_attr` and `dir_index` (the kernel indexes directories as they grow).
const COMPATIBLE: u32 = 0x8 | 0x20;
/// Features `filetype`, `extent` and `flex_bg`.
const INCOMPATIBLE: u32 = 0x2 | 0x40 | 0x200;
/// Features `sparse_super`, `large_file`, `huge_file`, `dir_nlink` and `extra_isize`.
const READ_ONLY_COMPATIBLE: u32 = 0x1 | 0x2 | 0x8 | 0x20 | 0x40;
/// Default mount options `user_xattr` and `acl`.
const MOUNT_OPTIONS: u32 = 0x4 | 0x8;

/// The blocks and inodes that files use. Both are allocated in order without gaps, so counts are enough to build the bitmaps.
pub(super) struct Used<'a> {
    pub(super) blocks: u64,
    pub(super) inodes: u32,
    /// Number of directories in each group.
    pub(super) directories: &'a [u32],
}

pub(super) fn write(to: &File, layout: &Layout, used: &Used<'_>) -> io::Result<()> {
    let per_group = u64::from(layout.inodes_per_group);
    let mut descriptors = Vec::with_capacity(layout.groups() * DESCRIPTOR);
    let mut free_blocks = 0;
    for (group, directories) in (0..).zip(used.directories) {
        let first = group * BLOCKS_PER_GROUP;
        let blocks = (layout.blocks - first).min(BLOCKS_PER_GROUP);
        let blocks_used = used.blocks.saturating_sub(first).max(layout.metadata_in(group)).min(blocks);
        free_blocks += blocks - blocks_used;
        let inodes_used = u64::from(used.inodes).saturating_sub(group * per_group).min(per_group);
        to.write_all_at(&bitmap(blocks_used, blocks), layout.block_bitmap_of(group) * BLOCK as u64)?;
        to.write_all_at(&bitmap(inodes_used, per_group), layout.inode_bitmap_of(group) * BLOCK as u64)?;
        for block in [layout.block_bitmap_of(group), layout.inode_bitmap_of(group), layout.table_of(group)] {
            descriptors.extend_from_slice(&block.to_le_bytes()[..4]);
        }
        for count in [blocks - blocks_used, per_group - inodes_used, u64::from(*directories)] {
            descriptors.extend_from_slice(&count.to_le_bytes()[..2]);
        }
        descriptors.resize(descriptors.len().next_multiple_of(DESCRIPTOR), 0);
    }
    let mut raw = superblock(layout, free_blocks, used.inodes);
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
    let byte = |at: u64| (0..8).map(|bit| u8::from(at * 8 + bit < used || at * 8 + bit >= all) << bit).sum::<u8>();
    (0..BLOCK as u64).map(byte).collect()
}

fn superblock(layout: &Layout, free_blocks: u64, used_inodes: u32) -> [u8; 1024] {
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
    raw[104..120].copy_from_slice(Uuid::now_v7().as_bytes());
    raw[120..127].copy_from_slice(b"farfork");
    raw[236..252].copy_from_slice(Uuid::now_v7().as_bytes());
    // Use half-MD4 as the directory hash algorithm, and 16 block groups per flex group.
    raw[252] = 1;
    raw[372] = 4;
    raw
}
