//! The aligned space: a disk's data blocks, numbered consecutively, without those that share 64 KiB with group metadata.
//!
//! A position and its block are equal modulo [`ALIGNMENT`](super::ALIGNMENT). So a file that starts at a multiple of it is cut
//! into the same 64 KiB pieces wherever it lies, even if the metadata of a block group interrupts it.

use super::layout::Layout;

/// Maps positions in the aligned space to blocks.
pub(super) struct AlignedSpace {
    /// The first position of each group, and its block.
    starts: Vec<(u64, u64)>,
}

impl AlignedSpace {
    pub(super) fn of(layout: &Layout) -> Self {
        let (mut starts, mut position) = (Vec::with_capacity(layout.groups()), 0);
        for blocks in layout.aligned_ranges() {
            starts.push((position, blocks.start));
            position += blocks.end - blocks.start;
        }
        Self { starts }
    }

    /// Returns the block at `position`, which must be less than [`Layout::aligned_blocks`].
    pub(super) fn block(&self, position: u64) -> u64 {
        let (first, block) = self.starts[self.starts.partition_point(|(first, _)| *first <= position) - 1];
        block + (position - first)
    }
}
