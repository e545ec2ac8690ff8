//! Extent trees, which map a file to its blocks. Up to four extents fit in the inode.

use super::{BLOCK, Ext4Error};

const MAGIC: u16 = 0xF30A;
/// Maximum number of blocks in an extent.
const RUN_MAX: u32 = 32_768;
/// Number of extent tree records that fit in an inode, and (next constant) in a block.
const IN_INODE: usize = 4;
const IN_BLOCK: usize = (BLOCK - RECORD) / RECORD;
const RECORD: usize = 12;

/// A run of blocks: first logical block, length, and first physical block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    number: u32,
    count: u32,
    at: u64,
}

/// Maps the file's logical block `number` to physical block `at`. Blocks must be added in ascending logical order.
pub(super) fn add(extents: &mut Vec<Extent>, number: u32, at: u64) {
    match extents.last_mut() {
        Some(last) if last.number + last.count == number && last.at + u64::from(last.count) == at && last.count < RUN_MAX => {
            last.count += 1;
        }
        _ => extents.push(Extent { number, count: 1, at }),
    }
}

/// Writes the extent tree. Returns the root for the inode and the number of tree blocks appended.
pub(super) fn write(
    extents: &[Extent],
    mut append: impl FnMut(&[u8; BLOCK]) -> Result<u64, Ext4Error>,
) -> Result<([u8; 60], u64), Ext4Error> {
    let mut records: Vec<(u32, [u8; RECORD])> = extents.iter().map(|extent| (extent.number, leaf(extent))).collect();
    let (mut depth, mut blocks) = (0, 0);
    while records.len() > IN_INODE {
        let mut above = Vec::with_capacity(records.len().div_ceil(IN_BLOCK));
        for group in records.chunks(IN_BLOCK) {
            let mut block = [0; BLOCK];
            fill(&mut block, group, IN_BLOCK, depth);
            above.push((group[0].0, index(group[0].0, append(&block)?)));
            blocks += 1;
        }
        (records, depth) = (above, depth + 1);
    }
    let mut slot = [0; 60];
    fill(&mut slot, &records, IN_INODE, depth);
    Ok((slot, blocks))
}

fn fill(to: &mut [u8], records: &[(u32, [u8; RECORD])], capacity: usize, depth: u16) {
    let header = [MAGIC, short(records.len()), short(capacity), depth];
    for (slot, value) in to.chunks_mut(2).zip(header) {
        slot.copy_from_slice(&value.to_le_bytes());
    }
    for (slot, (_, record)) in to[RECORD..].chunks_mut(RECORD).zip(records) {
        slot.copy_from_slice(record);
    }
}

fn leaf(extent: &Extent) -> [u8; RECORD] {
    let mut record = [0; RECORD];
    record[..4].copy_from_slice(&extent.number.to_le_bytes());
    record[4..6].copy_from_slice(&extent.count.to_le_bytes()[..2]);
    record[6..8].copy_from_slice(&extent.at.to_le_bytes()[4..6]);
    record[8..].copy_from_slice(&extent.at.to_le_bytes()[..4]);
    record
}

fn index(number: u32, at: u64) -> [u8; RECORD] {
    let mut record = [0; RECORD];
    record[..4].copy_from_slice(&number.to_le_bytes());
    record[4..10].copy_from_slice(&at.to_le_bytes()[..6]);
    record
}

fn short(count: usize) -> u16 {
    u16::try_from(count).expect("at most the records of one block")
}
