//! Similarity sketches (min-hashes) of images. They tell which images share most of their extents, without their manifests.

use types::Digest;

const PARTS: usize = 4;
const PART_BITS: u32 = 10;
/// Number of equal parts from which two images count as related.
const EQUAL_PARTS_MIN: usize = 3;

/// A 40-bit summary of an image's extents.
///
/// Each of its four parts is taken from the extent that comes first in a different order of digests. Two images agree in a part
/// with a probability equal to the share of their extents that both have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sketch(pub(super) u64);

impl Sketch {
    /// Number of bits in a sketch.
    pub(super) const BITS: u32 = 40;

    /// Computes the sketch of an image from the digests of its non-zero extents, in any order.
    #[must_use]
    pub fn of(extents: impl IntoIterator<Item = Digest>) -> Self {
        let mut smallest = [u64::MAX; PARTS];
        for digest in extents {
            for (smallest, word) in smallest.iter_mut().zip(digest.as_bytes().as_chunks::<8>().0) {
                *smallest = u64::from_le_bytes(*word).min(*smallest);
            }
        }
        Self(smallest.into_iter().fold(0, |bits, word| (bits << PART_BITS) | (word % (1 << PART_BITS))))
    }

    /// Returns whether two images probably share most of their extents. This is true for 95 % of pairs that share nine tenths,
    /// and for 0.4 % of pairs that share one tenth.
    #[must_use]
    pub fn is_related_to(self, other: Self) -> bool {
        self.parts().zip(other.parts()).filter(|(one, other)| one == other).count() >= EQUAL_PARTS_MIN
    }

    /// Returns a number that related images usually have in common.
    #[must_use]
    pub fn family(self) -> u64 {
        self.0 % (1 << PART_BITS)
    }

    /// Returns the two halves, each with a bit that says which it is. Related images have one of them in common.
    pub(super) fn halves(self) -> [u64; 2] {
        [self.0 % (1 << (Self::BITS / 2)) * 2, (self.0 >> (Self::BITS / 2)) * 2 + 1]
    }

    fn parts(self) -> impl Iterator<Item = u64> {
        (0..Self::BITS / PART_BITS).map(move |part| (self.0 >> (part * PART_BITS)) % (1 << PART_BITS))
    }
}
