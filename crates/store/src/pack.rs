//! Pack files and their index files.
//!
//! An index file is written when its pack is full and synced. It only saves reading the pack at startup:
//!
//! ```text
//! "ffindex1"   pack length (u64)   for each record: key (16 bytes), offset (u32), length (u32)   BLAKE3 digest of all that
//! ```

use types::Digest;

use crate::StoreError;
use crate::directory::Directory;
use crate::record::{self, RECORD_LEN_MAX};

/// A pack is closed when it has reached this size in bytes. This bounds the work of recovery and of compacting one pack.
pub(crate) const PACK_LEN: u32 = 32 << 20;
const PACK_SUFFIX: &str = ".pack";
const INDEX_SUFFIX: &str = ".index";
const INDEX_MAGIC: [u8; 8] = *b"ffindex1";
const INDEX_ENTRY_LEN: usize = 24;
/// Upper bound on the size of a pack or an index file in bytes.
const FILE_LEN_MAX: usize = PACK_LEN as usize + RECORD_LEN_MAX;

/// The first half of a digest, which halves the memory of the index. Reads compare the whole digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Key([u8; 16]);

impl From<Digest> for Key {
    fn from(digest: Digest) -> Self {
        Self(std::array::from_fn(|index| digest.as_bytes()[index]))
    }
}

/// Position of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location {
    pub(crate) pack: u32,
    pub(crate) offset: u32,
    pub(crate) len: u32,
}

pub(crate) fn pack_file(pack: u32) -> String {
    format!("{pack:08}{PACK_SUFFIX}")
}

pub(crate) fn index_file(pack: u32) -> String {
    format!("{pack:08}{INDEX_SUFFIX}")
}

/// Returns the number of the pack with this file name.
pub(crate) fn number_of(file: &str) -> Option<u32> {
    file.strip_suffix(PACK_SUFFIX)?.parse().ok().filter(|pack| pack_file(*pack) == file)
}

/// Returns the number of the pack that has an index file with this name.
pub(crate) fn number_of_index(file: &str) -> Option<u32> {
    file.strip_suffix(INDEX_SUFFIX)?.parse().ok()
}

/// Writes the index file of a synced pack. A failure is only logged: the next start reads the pack instead.
pub(crate) fn write_index(directory: &Directory, pack: u32, pack_len: u64, records: &[(Key, Location)]) {
    let mut bytes = [&INDEX_MAGIC[..], &pack_len.to_le_bytes()].concat();
    for (key, location) in records {
        bytes.extend(key.0.into_iter().chain(location.offset.to_le_bytes()).chain(location.len.to_le_bytes()));
    }
    bytes.extend_from_slice(Digest::of(&bytes).as_bytes());
    if let Err(error) = directory.replace(&index_file(pack), &bytes) {
        tracing::warn!(%error, "cannot write the index of a pack");
    }
}

/// Decodes an index file. Returns `None` if it is corrupt, or was written for a pack of another length.
pub(crate) fn decode_index(bytes: &[u8], pack: u32, pack_len: u64) -> Option<Vec<(Key, Location)>> {
    let (body, checksum) = bytes.split_last_chunk::<32>()?;
    let entries = body.strip_prefix(&INDEX_MAGIC)?.strip_prefix(&pack_len.to_le_bytes())?;
    let (entries, rest) = entries.as_chunks::<INDEX_ENTRY_LEN>();
    if !rest.is_empty() || Digest::of(body).as_bytes() != checksum {
        return None;
    }
    let decode = |entry: &[u8; INDEX_ENTRY_LEN]| {
        let number = |at: usize| u32::from_le_bytes(std::array::from_fn(|index| entry[at + index]));
        let location = Location { pack, offset: number(16), len: number(20) };
        let fits = location.len as usize <= RECORD_LEN_MAX && u64::from(location.offset) + u64::from(location.len) <= pack_len;
        fits.then_some((Key(std::array::from_fn(|index| entry[index])), location))
    };
    entries.iter().map(decode).collect()
}

/// Returns a pack's length and its records, from its index file or else from the pack itself.
pub(crate) fn load(directory: &Directory, pack: u32) -> Result<(u64, Vec<(Key, Location)>), StoreError> {
    let file = directory.file(&pack_file(pack))?;
    let pack_len = file.metadata()?.len();
    let index = directory.file(&index_file(pack)).and_then(|index| index.read_all(FILE_LEN_MAX));
    if let Some(records) = index.ok().and_then(|bytes| decode_index(&bytes, pack, pack_len)) {
        return Ok((pack_len, records));
    }
    // A killed process may have left records in the page cache only. New images are about to rely on them.
    file.sync()?;
    let bytes = file.read_all(FILE_LEN_MAX)?;
    let number = |value: usize| u32::try_from(value).expect("at most FILE_LEN_MAX");
    let locate = |(offset, record): (usize, record::Record)| {
        (Key::from(record.digest), Location { pack, offset: number(offset), len: number(record.len) })
    };
    let records: Vec<_> = record::salvage(&bytes).map(locate).collect();
    // A torn record at the end is normal after a crash. A gap before a valid record is corruption, or a power failure.
    let end = records.last().map_or(0, |(_, last)| last.offset + last.len);
    let skipped_bytes = end - records.iter().map(|(_, location)| location.len).sum::<u32>();
    if skipped_bytes > 0 {
        let path = directory.path().join(pack_file(pack));
        tracing::warn!(pack = %path.display(), skipped_bytes, "skipped corrupt records; run farfork store scrub");
    }
    write_index(directory, pack, pack_len, &records);
    Ok((pack_len, records))
}
