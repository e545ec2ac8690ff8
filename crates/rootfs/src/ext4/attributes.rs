//! Extended attributes, stored in the inode's spare space or else in a separate block.

use super::{Attribute, BLOCK, Ext4Error, INODE};

const MAGIC: u32 = 0xEA02_0000;
/// Offset of the attributes in an inode, after its fixed fields.
pub(super) const INLINE_OFFSET: usize = 160;
const ENTRY: usize = 16;
/// Size of the header of an attribute block.
const HEADER: usize = 32;
/// Attribute name prefixes, each with the number that ext4 stores in its place. More specific prefixes come first.
const PREFIXES: [(&[u8], u8); 6] = [
    (b"system.posix_acl_access", 2),
    (b"system.posix_acl_default", 3),
    (b"user.", 1),
    (b"trusted.", 4),
    (b"security.", 6),
    (b"system.", 7),
];

pub(super) enum Stored {
    Inline(Vec<u8>),
    Block(Box<[u8; BLOCK]>),
}

struct Entry<'a> {
    prefix: u8,
    name: &'a [u8],
    value: Vec<u8>,
}

pub(super) fn store(attributes: &[Attribute]) -> Result<Stored, Ext4Error> {
    let mut entries: Vec<Entry<'_>> = Vec::with_capacity(attributes.len());
    // If a name occurs twice, the later value wins.
    for (whole, value) in attributes.iter().rev() {
        let Some((prefix, name)) = split(whole) else { continue };
        let value = if matches!(prefix, 2 | 3) { convert_acl(prefix, value)? } else { Some(value.clone()) };
        entries.extend(value.map(|value| Entry { prefix, name, value }));
    }
    if entries.is_empty() {
        return Ok(Stored::Inline(Vec::new()));
    }
    // The kernel expects the entries to be sorted by prefix number, then name length, then name.
    entries.sort_by(|a, b| (a.prefix, a.name.len(), a.name).cmp(&(b.prefix, b.name.len(), b.name)));
    entries.dedup_by(|a, b| (a.prefix, a.name) == (b.prefix, b.name));
    let size = 4 + entries.iter().map(|entry| padded(ENTRY + entry.name.len()) + padded(entry.value.len())).sum::<usize>();
    if 4 + size <= INODE - INLINE_OFFSET {
        let mut inline = vec![0; INODE - INLINE_OFFSET];
        inline[..4].copy_from_slice(&MAGIC.to_le_bytes());
        fill(&mut inline[4..], 0, &entries);
        return Ok(Stored::Inline(inline));
    }
    if HEADER + size > BLOCK {
        return Err(Ext4Error::Attributes { bytes: size });
    }
    let mut block = Box::new([0; BLOCK]);
    let hash = fill(&mut block[..], HEADER, &entries);
    for (place, value) in block.chunks_mut(4).zip([MAGIC, 1, 1, hash]) {
        place.copy_from_slice(&value.to_le_bytes());
    }
    Ok(Stored::Block(block))
}

/// Whether Linux supports an attribute with this name. Others, such as those of macOS, are left out.
pub(crate) fn is_supported(name: &[u8]) -> bool {
    split(name).is_some()
}

fn split(whole: &[u8]) -> Option<(u8, &[u8])> {
    let (prefix, number) = PREFIXES.iter().find(|(prefix, _)| whole.starts_with(prefix))?;
    let name = &whole[prefix.len()..];
    // The name of an ACL attribute (prefix 2 or 3) must equal its prefix. All other names must continue after the prefix.
    (matches!(number, 2 | 3) == name.is_empty() && name.len() <= 255).then_some((*number, name))
}

/// Writes the attribute entries forwards from offset `at`, and their values backwards from the end of `to`. Returns the
/// combined hash of the entries.
fn fill(to: &mut [u8], mut at: usize, entries: &[Entry<'_>]) -> u32 {
    let (mut end, mut all) = (to.len(), 0_u32);
    for entry in entries {
        end -= padded(entry.value.len());
        to[end..end + entry.value.len()].copy_from_slice(&entry.value);
        let offset = if entry.value.is_empty() { 0 } else { end };
        let hash = hash(entry.name, &to[end..end + padded(entry.value.len())]);
        all = all.rotate_left(16) ^ hash;
        to[at] = u8::try_from(entry.name.len()).expect("split checked the length");
        to[at + 1] = entry.prefix;
        to[at + 2..at + 4].copy_from_slice(&offset.to_le_bytes()[..2]);
        to[at + 8..at + 12].copy_from_slice(&entry.value.len().to_le_bytes()[..4]);
        to[at + 12..at + 16].copy_from_slice(&hash.to_le_bytes());
        to[at + ENTRY..at + ENTRY + entry.name.len()].copy_from_slice(entry.name);
        at += padded(ENTRY + entry.name.len());
    }
    all
}

fn hash(name: &[u8], value: &[u8]) -> u32 {
    let of_name = name.iter().fold(0_u32, |hash, byte| hash.rotate_left(5) ^ u32::from(*byte));
    let words = value.as_chunks().0.iter().copied().map(u32::from_le_bytes);
    words.fold(of_name, |hash, word| hash.rotate_left(16) ^ word)
}

/// Converts an ACL from the user-space format (version 2, an ID in every entry) to ext4's (version 1, IDs only for named users
/// and groups).
///
/// Returns `None` if the ACL adds nothing to the file mode. An invalid ACL is an error: the kernel would deny access to the
/// file.
fn convert_acl(prefix: u8, seen: &[u8]) -> Result<Option<Vec<u8>>, Ext4Error> {
    let entries = match seen {
        [] | [2, 0, 0, 0] => return Ok(None),
        [2, 0, 0, 0, entries @ ..] if entries.len().is_multiple_of(8) => entries,
        _ => return Err(Ext4Error::Acl),
    };
    let (mut list, mut tags) = (1_u32.to_le_bytes().to_vec(), Vec::new());
    for entry in entries.as_chunks::<8>().0 {
        let tag = u16::from_le_bytes([entry[0], entry[1]]);
        list.extend_from_slice(&entry[..if matches!(tag, 0x02 | 0x08) { 8 } else { 4 }]);
        tags.push(tag);
    }
    // An ACL needs entries for the owner, the owning group and others. Named users or groups also need a mask.
    if tags == [0x01, 0x04, 0x20] {
        return Ok((prefix == 3).then_some(list));
    }
    let is_ordered = tags.is_sorted();
    tags.retain(|tag| !matches!(tag, 0x02 | 0x08));
    if is_ordered && tags == [0x01, 0x04, 0x10, 0x20] { Ok(Some(list)) } else { Err(Ext4Error::Acl) }
}

fn padded(bytes: usize) -> usize {
    bytes.next_multiple_of(4)
}
