//! Hashes extents, on several threads if there are many.

use std::io;

use types::{Digest, EXTENT_LEN, EXTENT_SIZE, ExtentIndex};

use super::parallel;
use crate::counters::HASHED_BYTES;

/// Reads an extent, and returns whether it is resident.
type Read<'a> = dyn Fn(ExtentIndex, &mut [u8; EXTENT_LEN]) -> io::Result<bool> + Sync + 'a;

/// Returns the digests of resident extents, in their order.
pub(super) fn hash_extents(extents: &[ExtentIndex], read: &Read<'_>) -> io::Result<Vec<Digest>> {
    let mut digests = vec![Digest::ZERO_CONTENT; extents.len()];
    let mut items: Vec<(&ExtentIndex, &mut Digest)> = extents.iter().zip(&mut digests).collect();

    parallel::try_for_each(&mut items, |(extent, digest), buffer| {
        if !read(**extent, buffer)? {
            return Err(io::Error::other(format!("extent {extent} is not resident")));
        }
        **digest = store::extent_digest(buffer);
        Ok(())
    })?;

    HASHED_BYTES.add(extents.len() as u64 * EXTENT_SIZE);
    Ok(digests)
}
