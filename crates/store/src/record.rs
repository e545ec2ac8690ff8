//! The format of packs. A pack is a sequence of records, and each record holds one blob:
//!
//! ```text
//! "ffb1"   digest (32 bytes)   blob length (u32)   payload length (u32)   payload
//! ```
//!
//! Numbers are little-endian. The payload is an LZ4 block if it is shorter than the blob, and the blob itself otherwise. The
//! digest covers the uncompressed blob, so a record can be verified wherever it comes from.

use thiserror::Error;
use types::Digest;
use types::manifest::HEAD_SIZE_MAX;

const MAGIC: [u8; 4] = *b"ffb1";
/// Size of a record without its payload, in bytes.
pub const HEADER_LEN: usize = 44;
/// Size of the largest blob, a manifest head, in bytes.
pub const BLOB_LEN_MAX: usize = HEAD_SIZE_MAX;
/// Size of the largest record in bytes.
pub const RECORD_LEN_MAX: usize = HEADER_LEN + BLOB_LEN_MAX;

/// A verified record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The digest of `blob`.
    pub digest: Digest,
    /// The uncompressed content.
    pub blob: Vec<u8>,
    /// Size of the encoded record in bytes.
    pub len: usize,
}

/// Reason why bytes are not a valid record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum RecordError {
    #[error("the pack record has an invalid header")]
    Header,
    #[error("the pack record is truncated")]
    Truncated,
    #[error("the content of the pack record does not match its digest")]
    Content,
}

/// Encodes a blob whose digest is `digest`.
///
/// # Panics
/// If the blob is longer than [`BLOB_LEN_MAX`].
#[must_use]
pub fn encode(digest: Digest, blob: &[u8]) -> Vec<u8> {
    assert!(blob.len() <= BLOB_LEN_MAX, "a blob of {} bytes is too long", blob.len());
    let compressed = lz4_flex::block::compress(blob);
    let payload = if compressed.len() < blob.len() { &compressed } else { blob };
    let len = |bytes: &[u8]| u32::try_from(bytes.len()).expect("checked above").to_le_bytes();
    [&MAGIC[..], digest.as_bytes(), &len(blob), &len(payload), payload].concat()
}

/// Decodes and verifies the record at the start of `bytes`, which may be untrusted.
///
/// # Errors
/// [`RecordError`] if the record is invalid. No allocation exceeds [`BLOB_LEN_MAX`].
pub fn decode(bytes: &[u8]) -> Result<Record, RecordError> {
    let (magic, rest) = bytes.split_first_chunk::<4>().ok_or(RecordError::Truncated)?;
    let (digest, rest) = rest.split_first_chunk::<32>().ok_or(RecordError::Truncated)?;
    let (blob_len, rest) = rest.split_first_chunk::<4>().ok_or(RecordError::Truncated)?;
    let (payload_len, rest) = rest.split_first_chunk::<4>().ok_or(RecordError::Truncated)?;
    let [blob_len, payload_len] = [blob_len, payload_len].map(|len| u32::from_le_bytes(*len) as usize);
    if *magic != MAGIC || blob_len > BLOB_LEN_MAX || payload_len > blob_len {
        return Err(RecordError::Header);
    }
    let payload = rest.get(..payload_len).ok_or(RecordError::Truncated)?;
    let blob = if payload_len == blob_len {
        payload.to_vec()
    } else {
        let mut blob = vec![0; blob_len];
        let written = lz4_flex::block::decompress_into(payload, &mut blob).map_err(|_| RecordError::Content)?;
        if written != blob_len {
            return Err(RecordError::Content);
        }
        blob
    };
    let digest = Digest::from_bytes(*digest);
    if Digest::of(&blob) != digest {
        return Err(RecordError::Content);
    }
    Ok(Record { digest, blob, len: HEADER_LEN + payload_len })
}

/// Lists the valid records of a local pack with their offsets. After a corrupt record, continues with the next valid one.
pub(crate) fn salvage(pack: &[u8]) -> impl Iterator<Item = (usize, Record)> + '_ {
    let mut at = 0;
    std::iter::from_fn(move || {
        loop {
            let offset = at + pack.get(at..)?.windows(MAGIC.len()).position(|window| window == MAGIC)?;
            match decode(&pack[offset..]) {
                Ok(record) => {
                    at = offset + record.len;
                    return Some((offset, record));
                }
                Err(_) => at = offset + 1,
            }
        }
    })
}
