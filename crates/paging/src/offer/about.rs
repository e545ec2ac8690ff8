//! Metadata that a holder sends along with an image's head.

use types::Digest;
use vm::image::Nonce;

/// Metadata of an image and its holder. It is not verified, so treat it as a hint.
///
/// Fields are only added at the end: older nodes ignore trailing bytes, and do not send the newer fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct About {
    /// If a built-in guest wrote a test pattern, the number of pages that hold it, counted from the start of the guest's work
    /// area.
    pub pattern_pages: Option<u64>,
    /// Whether the holder understands [`pages::wire::Request::Patches`].
    pub sends_patches: bool,
    /// Earlier branches of the same machine that the reader has opened. The holder makes patches against those that it has.
    pub related: Vec<Digest>,
    /// Set if the head is provisional. A false value makes no extent pending: see [`Nonce::marker`].
    pub nonce: Option<Nonce>,
}

impl About {
    /// Encodes the metadata for a reader.
    pub fn encode(&self) -> Vec<u8> {
        let nonce = self.nonce.map(|nonce| nonce.0);
        postcard::to_vec(&(self.pattern_pages, self.sends_patches, &self.related, nonce)).expect("metadata serializes")
    }

    /// Decodes a holder's metadata. Returns the default if it is invalid.
    pub fn decode(bytes: &[u8]) -> Self {
        let (pattern_pages, rest) = postcard::take_from_bytes::<Option<u64>>(bytes).unwrap_or_default();
        // Treat 0 pages as no pattern, since verifying 0 pages would always succeed.
        let pattern_pages = pattern_pages.filter(|pages| *pages > 0);
        let (sends_patches, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        let (related, rest) = postcard::take_from_bytes::<Vec<Digest>>(rest).unwrap_or_default();
        let nonce = postcard::from_bytes::<Option<[u8; 16]>>(rest).unwrap_or_default().map(Nonce);
        Self { pattern_pages, sends_patches, related, nonce }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_and_newer_nodes_read_each_other() {
        assert_eq!(About::decode(&[1, 7]), About { pattern_pages: Some(7), ..About::default() });
        assert_eq!(About::decode(&[0, 1]), About { sends_patches: true, ..About::default() });
        let new = About {
            pattern_pages: Some(7),
            sends_patches: true,
            related: vec![Digest::of(b"earlier")],
            nonce: Some(Nonce([3; 16])),
        };
        assert_eq!(About::decode(&new.encode()), new);
        assert_eq!(postcard::from_bytes::<Option<u64>>(&new.encode()), Ok(Some(7)));
        assert_eq!(postcard::from_bytes::<(Option<u64>, bool)>(&new.encode()), Ok((Some(7), true)));

        let old = postcard::to_vec(&(new.pattern_pages, true, &new.related)).unwrap();
        assert!(new.encode().starts_with(&old));
        assert_eq!(About::decode(&old), About { nonce: None, ..new });
    }

    #[test]
    fn the_largest_metadata_fits_beside_a_head() {
        let related = vec![Digest::of(b"earlier"); crate::offer::RELATED_MAX];
        let about = About { pattern_pages: Some(u64::MAX), sends_patches: true, related, nonce: Some(Nonce([255; 16])) };
        assert!(about.encode().len() <= pages::wire::ABOUT_SIZE_MAX);
    }
}
