//! Linear directories, without a hash index.

use super::{BLOCK, Content, Ext4Error, Kind};

/// Size of the fields before a name: inode, record length, name length and file type.
const HEADER: usize = 8;

/// Writes the entries and returns the directory's size. The last record of each block extends to the end of the block.
pub(super) fn write<'n>(
    to: &mut Content<'_>,
    own: u32,
    parent: u32,
    names: impl Iterator<Item = (&'n [u8], u32, Kind)>,
) -> Result<u64, Ext4Error> {
    let ends: [(&[u8], u32, Kind); 2] = [(b".", own, Kind::Directory), (b"..", parent, Kind::Directory)];
    let (mut block, mut end, mut last, mut at) = (Vec::with_capacity(BLOCK), 0, 0, 0);
    for (name, inode, kind) in ends.into_iter().chain(names) {
        if end + record_bytes(name.len()) > BLOCK {
            write_block(to, &mut block, last, &mut at)?;
            end = 0;
        }
        (last, end) = (end, end + record_bytes(name.len()));
        block.extend_from_slice(&inode.to_le_bytes());
        block.extend_from_slice(&length(end - last).to_le_bytes());
        block.push(u8::try_from(name.len()).expect("the tree checked the name's length"));
        block.push(kind.in_directory());
        block.extend_from_slice(name);
        block.resize(end, 0);
    }
    write_block(to, &mut block, last, &mut at)?;
    Ok(at)
}

fn write_block(to: &mut Content<'_>, block: &mut Vec<u8>, last: usize, at: &mut u64) -> Result<(), Ext4Error> {
    block[last + 4..last + 6].copy_from_slice(&length(BLOCK - last).to_le_bytes());
    block.resize(BLOCK, 0);
    to.write_at(*at, block)?;
    block.clear();
    *at += BLOCK as u64;
    Ok(())
}

/// Returns an upper bound on the blocks needed for names of these lengths.
pub(crate) fn blocks(names: impl Iterator<Item = usize>) -> u64 {
    // Each block may waste up to one maximum-length record at its end.
    let bytes: usize = 24 + names.map(record_bytes).sum::<usize>();
    bytes.div_ceil(BLOCK - HEADER - 256) as u64
}

fn record_bytes(name: usize) -> usize {
    (HEADER + name).next_multiple_of(4)
}

fn length(bytes: usize) -> u16 {
    u16::try_from(bytes).expect("at most the block size")
}
