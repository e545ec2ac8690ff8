//! Host-side implementation of the probe guest's test pattern and checksum, to check the guest's results against.

use types::{PAGE_SIZE, PageIndex};

use crate::sys::payload::{CHECKSUM_START, PATTERN_EPOCH, PATTERN_MIX, PATTERN_PAGE, PATTERN_STEP};

/// Returns the test pattern's 64-bit value at index `word` (0 to 511) of `page` for `epoch`.
#[must_use]
pub fn page_word(page: PageIndex, epoch: u64, word: u64) -> u64 {
    let start = page.0.wrapping_mul(PATTERN_PAGE).wrapping_add(epoch.wrapping_mul(PATTERN_EPOCH));
    let state = start.wrapping_add((word + 1).wrapping_mul(PATTERN_STEP));
    let mixed = (state ^ state >> 32).wrapping_mul(PATTERN_MIX);
    mixed ^ mixed >> 29
}

/// Returns the bytes that [`Command::Fill`](super::Command::Fill) writes to a page.
#[must_use]
pub fn fill_page(page: PageIndex, epoch: u64) -> Vec<u8> {
    (0..PAGE_SIZE / 8).flat_map(|word| page_word(page, epoch, word).to_le_bytes()).collect()
}

/// Returns the result of [`Command::Checksum`](super::Command::Checksum) for `bytes`, whose length must be a multiple of 8.
#[must_use]
pub fn checksum(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    assert!(rest.is_empty(), "whole words");
    words.iter().fold(CHECKSUM_START, |sum, word| (sum ^ u64::from_le_bytes(*word)).wrapping_mul(PATTERN_MIX).rotate_left(23))
}
