//! The format of index objects. An index lists the records of one pack in order:
//!
//! ```text
//! "ffi1"   { digest of the blob (32 bytes)   length of the record (u32, little-endian) } ...
//! ```
//!
//! The digest of the index is the ID of its pack, so an index can be verified against its key.

use store::record::{HEADER_LEN, RECORD_LEN_MAX};
use types::{Digest, Tenant};

const MAGIC: [u8; 4] = *b"ffi1";
const ROW_LEN: usize = 36;
/// A pack takes no further records once it has this size in bytes.
pub(crate) const PACK_LEN: usize = 16 << 20;
/// Maximum number of records in a pack.
pub(crate) const RECORDS_MAX: usize = 1 << 16;

/// The digest of each blob in a pack, and the length of its record in bytes.
pub(crate) type Rows = Vec<(Digest, u32)>;

pub(crate) fn encode(rows: &[(Digest, u32)]) -> Vec<u8> {
    let rows = rows.iter().flat_map(|(digest, len)| digest.as_bytes().iter().copied().chain(len.to_le_bytes()));
    MAGIC.into_iter().chain(rows).collect()
}

/// Decodes the index of pack `id`.
pub(crate) fn decode(bytes: &[u8], id: Digest) -> Result<Rows, &'static str> {
    if Digest::of(bytes) != id {
        return Err("the index does not match its digest");
    }
    let (rows, rest) = bytes.strip_prefix(&MAGIC).ok_or("the index has an unknown format")?.as_chunks::<ROW_LEN>();
    if !rest.is_empty() || rows.len() > RECORDS_MAX {
        return Err("the index has an invalid length");
    }
    let row = |row: &[u8; ROW_LEN]| {
        let (digest, len) = (row.first_chunk().expect("32 of 36 bytes"), row.last_chunk().expect("4 of 36 bytes"));
        (Digest::from_bytes(*digest), u32::from_le_bytes(*len))
    };
    let rows: Rows = rows.iter().map(row).collect();
    let lens = || rows.iter().map(|(_, len)| *len as usize);
    if lens().any(|len| !(HEADER_LEN..=RECORD_LEN_MAX).contains(&len)) || lens().sum::<usize>() > PACK_LEN + RECORD_LEN_MAX {
        return Err("the index lists a record or a pack of an invalid length");
    }
    Ok(rows)
}

/// The directory of all packs and indexes.
pub(crate) const DIRECTORY: &str = "packs";
/// Suffix of the mark on a damaged pack.
pub(crate) const MARK_SUFFIX: &str = ".damaged";

/// Returns the directory of a tenant's garbage lists.
pub(crate) fn garbage_directory(tenant: &Tenant) -> String {
    format!("garbage/{tenant}")
}

/// Returns the directory of a tenant's packs and indexes.
pub(crate) fn directory(tenant: &Tenant) -> String {
    format!("{DIRECTORY}/{tenant}")
}

pub(crate) fn pack_key(tenant: &Tenant, id: Digest) -> String {
    format!("{}/{id}.pack", directory(tenant))
}

pub(crate) fn index_key(tenant: &Tenant, id: Digest) -> String {
    format!("{}/{id}.index", directory(tenant))
}

pub(crate) fn mark_key(tenant: &Tenant, id: Digest) -> String {
    format!("{}/{id}{MARK_SUFFIX}", directory(tenant))
}

/// Returns the ID in the key of a pack or an index, if the key ends with `suffix`.
pub(crate) fn id_in(key: &str, suffix: &str) -> Option<Digest> {
    key.strip_suffix(suffix)?.rsplit_once('/')?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_is_verified_and_bounded() {
        let check = |bytes: &[u8]| decode(bytes, Digest::of(bytes));
        let rows = |count: usize, len: u32| vec![(Digest::of(b"blob"), len); count];
        let good = encode(&rows(2, 100));
        assert_eq!(check(&good), Ok(rows(2, 100)));
        assert!(decode(&good, Digest::of(b"another")).is_err());
        assert!(check(&good[..good.len() - 1]).is_err() && check(&good[1..]).is_err());
        for bad in [rows(1, 0), rows(1, u32::MAX), rows(1000, 1 << 16), rows(RECORDS_MAX + 1, 50)] {
            assert!(check(&encode(&bad)).is_err(), "{} rows", bad.len());
        }
    }
}
