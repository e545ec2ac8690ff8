//! Metadata that a holder sends along with an image's head.

use types::Digest;
use vm::image::Nonce;

/// Metadata of an image and its holder. It is not verified, so treat it as a hint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct About {
    /// If a built-in guest wrote a test pattern, the number of pages that hold it, counted from the start of the guest's work
    /// area.
    pub pattern_pages: Option<u64>,
    /// Earlier branches of the same machine that the reader has opened. The holder makes patches against those that it has.
    pub related: Vec<Digest>,
    /// Set if the head is provisional. A false value makes no extent pending: see [`Nonce::marker`].
    pub nonce: Option<Nonce>,
}

impl About {
    /// Encodes the metadata for a reader.
    pub fn encode(&self) -> Vec<u8> {
        let nonce = self.nonce.map(|nonce| nonce.0);
        postcard::to_vec(&(self.pattern_pages, &self.related, nonce)).expect("metadata serializes")
    }

    /// Decodes a holder's metadata. Returns the default if it is invalid.
    pub fn decode(bytes: &[u8]) -> Self {
        let decoded = postcard::from_bytes::<(Option<u64>, Vec<Digest>, Option<[u8; 16]>)>(bytes);
        let (pattern_pages, related, nonce) = decoded.unwrap_or_default();

        // Treat 0 pages as no pattern, since verifying 0 pages would always succeed.
        Self { pattern_pages: pattern_pages.filter(|pages| *pages > 0), related, nonce: nonce.map(Nonce) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_is_decoded_whole_or_not_at_all() {
        let about = About { pattern_pages: Some(7), related: vec![Digest::of(b"earlier")], nonce: Some(Nonce([3; 16])) };
        let bytes = about.encode();
        assert_eq!(About::decode(&bytes), about);
        assert_eq!(bytes[..3], [1, 7, 1]);

        for len in 0..bytes.len() {
            assert_eq!(About::decode(&bytes[..len]), About::default());
        }
    }

    #[test]
    fn the_largest_metadata_fits_beside_a_head() {
        let related = vec![Digest::of(b"earlier"); crate::offer::RELATED_MAX];
        let about = About { pattern_pages: Some(u64::MAX), related, nonce: Some(Nonce([255; 16])) };
        assert!(about.encode().len() <= pages::wire::ABOUT_SIZE_MAX);
    }
}
