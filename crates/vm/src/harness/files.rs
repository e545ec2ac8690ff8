//! Builds image files with a modified head and a matching digest, as an attacker could.

use types::{Digest, Head};

const HEAD_AT: usize = 4096;
const HEAD_SPACE: usize = 64 << 10;

/// Decodes the manifest head from the bytes of an image file.
///
/// # Panics
/// If the file has no valid head.
#[must_use]
pub fn head_of(file: &[u8]) -> Head {
    let len = u32::from_le_bytes(file[12..16].try_into().expect("four bytes")) as usize;
    let frame = &file[HEAD_AT..HEAD_AT + len];
    Head::decode(frame, Digest::of(frame)).expect("a saved image")
}

/// Returns a copy of the image file whose manifest head is replaced by the encoded head `frame`.
///
/// # Panics
/// If `frame` is too long.
#[must_use]
pub fn with_head_bytes(file: &[u8], frame: &[u8]) -> Vec<u8> {
    let mut bytes = file.to_vec();
    bytes[12..16].copy_from_slice(&u32::try_from(frame.len()).expect("a short head").to_le_bytes());
    bytes[16..48].copy_from_slice(Digest::of(frame).as_bytes());
    bytes[HEAD_AT..HEAD_AT + HEAD_SPACE].fill(0);
    bytes[HEAD_AT..HEAD_AT + frame.len()].copy_from_slice(frame);
    bytes
}

/// Returns a copy of the image file with `change` applied to its manifest head.
///
/// # Panics
/// If the changed head is not valid.
#[must_use]
pub fn with_head(file: &[u8], change: impl FnOnce(&mut Head)) -> Vec<u8> {
    let mut head = head_of(file);
    change(&mut head);
    with_head_bytes(file, &head.encode().expect("a valid head"))
}
