//! An empty jbd2 journal (Documentation/filesystems/ext4/journal.rst).

use super::{BLOCK, Ext4Error, HAS_EXTENTS, Inode, Kind, Writer, extents};

/// The reserved inode of the journal.
pub(super) const INODE: u32 = 8;
const MAGIC: u32 = 0xC03B_3998;
const SUPERBLOCK_V2: u32 = 4;
/// Limits of the journal's size in blocks. Linux refuses a smaller one.
const BLOCKS_MIN: u64 = 1024;
const BLOCKS_MAX: u64 = 16_384;

impl Writer {
    /// Adds a journal of 1/64 of the file system, within its limits.
    pub(crate) fn add_journal(&mut self) -> Result<(), Ext4Error> {
        let count = u32::try_from((self.layout.blocks / 64).clamp(BLOCKS_MIN, BLOCKS_MAX)).expect("at most BLOCKS_MAX");
        let block_size = u32::try_from(BLOCK).expect("4,096");
        // By offset: magic, block type, block size, length, first block of the log, first transaction, number of users.
        let fields = [(0, MAGIC), (4, SUPERBLOCK_V2), (12, block_size), (16, count), (20, 1), (24, 1), (64, 1)];
        let mut block = [0; BLOCK];
        fields.into_iter().for_each(|(at, value)| block[at..at + 4].copy_from_slice(&value.to_be_bytes()));
        let mut runs = Vec::new();
        for number in 0..count {
            extents::add(&mut runs, number, self.append(&block)?);
            block.fill(0);
        }
        let (i_block, more) = extents::write(&runs, |block| self.append(block))?;
        let inode = Inode { number: INODE, permissions: 0o600, links: 1, ..Inode::default() };
        self.has_journal = true;
        self.write_inode(&inode, Kind::File, u64::from(count * block_size), &i_block, u64::from(count) + more, HAS_EXTENTS)
    }
}
