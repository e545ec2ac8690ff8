//! Hashes extents, on several threads if there are many.

use std::io;
use std::num::NonZero;

use parking_lot::Mutex;
use types::{Digest, EXTENT_LEN, EXTENT_SIZE, ExtentIndex};

use crate::counters::HASHED_BYTES;

/// Number of extents that a thread takes at once, which is about 2 ms of work.
const BATCH_EXTENTS: usize = 64;
/// More threads would be limited by the memory's bandwidth.
const THREADS_MAX: usize = 8;

/// Reads an extent, and returns whether it is resident.
type Read<'a> = dyn Fn(ExtentIndex, &mut [u8; EXTENT_LEN]) -> io::Result<bool> + Sync + 'a;

/// Returns the digests of resident extents, in their order.
pub(super) fn hash_extents(extents: &[ExtentIndex], read: &Read<'_>) -> io::Result<Vec<Digest>> {
    if extents.is_empty() {
        return Ok(Vec::new());
    }

    let mut digests = vec![Digest::ZERO_CONTENT; extents.len()];
    let batches = Mutex::new(extents.chunks(BATCH_EXTENTS).zip(digests.chunks_mut(BATCH_EXTENTS)));
    let next_batch = || batches.lock().next();
    let work = || {
        let mut buffer = [0; EXTENT_LEN];
        while let Some((extents, digests)) = next_batch() {
            for (extent, digest) in extents.iter().zip(digests) {
                if !read(*extent, &mut buffer)? {
                    return Err(io::Error::other(format!("extent {extent} is not resident")));
                }
                *digest = store::extent_digest(&buffer);
            }
        }
        Ok(())
    };

    std::thread::scope(|scope| {
        // If a thread cannot be started, the others do its share.
        let start = |_| std::thread::Builder::new().name("hasher".into()).spawn_scoped(scope, work).ok();
        let helpers: Vec<_> = (1..thread_count(extents.len())).filter_map(start).collect();
        let own = work();
        helpers.into_iter().try_for_each(|helper| helper.join().expect("hashing does not panic")).and(own)
    })?;

    HASHED_BYTES.add(extents.len() as u64 * EXTENT_SIZE);
    Ok(digests)
}

fn thread_count(extent_count: usize) -> usize {
    let useful = extent_count / BATCH_EXTENTS;
    if useful <= 1 { 1 } else { std::thread::available_parallelism().map_or(1, NonZero::get).min(useful).min(THREADS_MAX) }
}
