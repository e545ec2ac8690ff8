//! Placement of file system metadata. All other blocks hold data.
//!
//! ```text
//! group 0      superblock, descriptors, all bitmaps, its inode table, the last group's inode table, data
//! other groups a backup of superblock and descriptors (in groups 1, 3, 5, 7, 9, 25, ...), its inode table, data
//! last group   a backup likewise, data: it may be too short for a table
//! ```
//!
//! Backups follow `sparse_super`. `sparse_super2` would need none, but Linux cannot resize it online.

use std::ops::Range;

use super::{ALIGNMENT, BLOCK, FIRST_INODE, INODE};

const MIB: u64 = 1 << 20;
pub(super) const BLOCKS_PER_GROUP: u64 = 8 * BLOCK as u64;
pub(super) const DESCRIPTOR: usize = 32;
/// A block group's inode count must be a multiple of `INODES_PER_BLOCK`, so that its inodes fill whole blocks. It must not
/// exceed `INODES_PER_GROUP_MAX`, so that its inode bitmap fits in one block.
const INODES_PER_BLOCK: u64 = (BLOCK / INODE) as u64;
const INODES_PER_GROUP_MAX: u64 = 8 * BLOCK as u64;
/// A file system gets one inode per block until it has this many inodes.
const DENSE_INODES: u64 = 131_072;
/// A disk that is sized automatically has room for its content, plus 25 %, plus this many bytes.
const SPARE: u64 = 32 * MIB;
/// Automatically chosen disk sizes are multiples of this many bytes.
const STEP: u64 = 2 * MIB;

/// File system geometry. Valid up to 1 TiB, four times the largest disk: beyond that the bitmaps do not fit into group 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(super) blocks: u64,
    pub(super) inodes_per_group: u32,
}

impl Layout {
    /// Returns the layout for a file system of `bytes`, with at least `inodes` inodes plus headroom.
    ///
    /// There is an inode for every 4 KiB up to 512 MiB, and for every 8 KiB from 1 GiB on. With the 16 KiB of mke2fs the small
    /// files of npm and pip would use up the inodes of a disk that is half empty. Unused inodes are zeros and take no space.
    pub(crate) fn of_size(bytes: u64, inodes: u64) -> Self {
        let mut blocks = bytes / BLOCK as u64;
        // Drop a partial last group that is too small for a backup of the superblock and group descriptors.
        if blocks % BLOCKS_PER_GROUP < header_blocks(blocks) {
            blocks -= blocks % BLOCKS_PER_GROUP;
        }
        let wanted = blocks.min(DENSE_INODES).max(blocks / 2).max(inodes + inodes / 4 + 1024);
        let per_group = wanted.div_ceil(groups(blocks)).next_multiple_of(INODES_PER_BLOCK).min(INODES_PER_GROUP_MAX);
        Self { blocks, inodes_per_group: u32::try_from(per_group).expect("at most INODES_PER_GROUP_MAX") }
    }

    /// Returns the smallest layout, in steps of 2 MiB, that holds `blocks` and `inodes` with space to spare. The `padding`
    /// blocks between files remain free, so they count as spare space.
    pub(crate) fn of_content(blocks: u64, padding: u64, inodes: u64) -> Self {
        let used = blocks * BLOCK as u64;
        let mut bytes = (used + used / 4 + SPARE).next_multiple_of(STEP);
        loop {
            let layout = Self::of_size(bytes, inodes);
            // Require that at least half of `SPARE` is left behind the last file once the metadata is subtracted.
            let shortfall = (used + padding * BLOCK as u64 + SPARE / 2).saturating_sub(layout.aligned_blocks() * BLOCK as u64);
            if shortfall == 0 && layout.inodes() >= inodes + u64::from(FIRST_INODE) {
                return layout;
            }
            bytes += shortfall.next_multiple_of(STEP).max(STEP);
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.blocks * BLOCK as u64
    }

    pub(crate) fn inodes(&self) -> u64 {
        groups(self.blocks) * u64::from(self.inodes_per_group)
    }

    /// Number of blocks available to files.
    pub(crate) fn data_blocks(&self) -> u64 {
        self.blocks.saturating_sub((0..groups(self.blocks)).map(|group| self.metadata_in(group)).sum())
    }

    /// Number of data blocks in the [aligned space](super::aligned).
    pub(crate) fn aligned_blocks(&self) -> u64 {
        self.aligned_ranges().map(|blocks| blocks.end - blocks.start).sum()
    }

    /// Returns the data blocks of each group, starting at its first multiple of [`ALIGNMENT`].
    pub(super) fn aligned_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        (0..groups(self.blocks)).map(|group| {
            let first = group * BLOCKS_PER_GROUP;
            let end = self.blocks.min(first + BLOCKS_PER_GROUP);
            end.min(first + self.metadata_in(group).next_multiple_of(ALIGNMENT))..end
        })
    }

    pub(super) fn groups(&self) -> usize {
        usize::try_from(groups(self.blocks)).expect("the group count fits in usize")
    }

    /// Number of metadata blocks at the start of a group.
    pub(super) fn metadata_in(&self, group: u64) -> u64 {
        let groups = groups(self.blocks);
        match group {
            0 => self.table_of(0) + groups.min(2) * self.table_blocks(),
            _ if group + 1 == groups => self.header_in(group),
            _ => self.header_in(group) + self.table_blocks(),
        }
    }

    /// Returns the first data block at or after `block`, which must be a data block or the first block of a group.
    pub(super) fn data_from(&self, block: u64) -> u64 {
        let is_start = block < self.blocks && block.is_multiple_of(BLOCKS_PER_GROUP);
        if is_start { block + self.metadata_in(block / BLOCKS_PER_GROUP) } else { block }
    }

    pub(super) fn block_bitmap_of(&self, group: u64) -> u64 {
        header_blocks(self.blocks) + group
    }

    pub(super) fn inode_bitmap_of(&self, group: u64) -> u64 {
        self.block_bitmap_of(groups(self.blocks)) + group
    }

    pub(super) fn table_of(&self, group: u64) -> u64 {
        let groups = groups(self.blocks);
        match group {
            0 => self.inode_bitmap_of(groups),
            _ if group + 1 == groups => self.inode_bitmap_of(groups) + self.table_blocks(),
            _ => group * BLOCKS_PER_GROUP + self.header_in(group),
        }
    }

    /// Returns the byte offset of an inode.
    pub(super) fn inode_at(&self, number: u32) -> u64 {
        let (index, per_group) = (u64::from(number - 1), u64::from(self.inodes_per_group));
        self.table_of(index / per_group) * BLOCK as u64 + index % per_group * INODE as u64
    }

    fn header_in(&self, group: u64) -> u64 {
        if has_superblock(group) { header_blocks(self.blocks) } else { 0 }
    }

    fn table_blocks(&self) -> u64 {
        u64::from(self.inodes_per_group) / INODES_PER_BLOCK
    }
}

/// Whether a group begins with the superblock and the descriptors, or with a backup of them.
pub(super) fn has_superblock(group: u64) -> bool {
    group == 0 || [3_u64, 5, 7].into_iter().any(|base| base.pow(group.ilog(base)) == group)
}

/// Returns the number of blocks for the superblock and the group descriptors.
fn header_blocks(blocks: u64) -> u64 {
    1 + (groups(blocks) * DESCRIPTOR as u64).div_ceil(BLOCK as u64)
}

fn groups(blocks: u64) -> u64 {
    blocks.div_ceil(BLOCKS_PER_GROUP).max(1)
}
