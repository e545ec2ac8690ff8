//! The digests in which an image's hash pages differ from those of an earlier branch.
//!
//! A guest's writes are scattered, so a few hundred changed extents touch most hash pages. Their digests fit beside the head, and
//! save the reader a round trip for those pages. They travel as one more hash page, which matches no digest in the head, so older
//! readers ignore it.

use std::collections::HashMap;
use std::sync::Arc;

use pages::wire::HASH_PAGE_SIZE_MAX;
use types::{Digest, HashPage};

/// Prefix that distinguishes encoded changes from a hash page.
const MAGIC: &[u8] = b"ffchanges1";
/// Maximum number of changed pages. It bounds the memory and the hashing that a holder can cause.
const PAGES_MAX: usize = 256;
/// Upper bound on the encoded size of a digest with a position or a count.
const ENTRY_BYTES: usize = 34;

/// Changes of hash pages: for each, the digest of the earlier page, and the positions and digests that replace its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes(Vec<(Digest, Vec<(u16, Digest)>)>);

impl Changes {
    /// Compares pairs of an earlier and a later page. Leaves out the pages whose changes no longer fit into one hash page's size.
    pub(crate) fn between<'a>(pairs: impl Iterator<Item = (&'a Arc<HashPage>, &'a Arc<HashPage>)>) -> Self {
        let mut pages = Vec::new();
        // One entry is reserved for the prefix and the number of pages.
        let mut entries_left = HASH_PAGE_SIZE_MAX / ENTRY_BYTES - 1;

        for (earlier, later) in pairs {
            if earlier.digest() == later.digest() || earlier.extents().len() != later.extents().len() {
                continue;
            }

            let mut changed = Vec::new();
            for (position, (old, new)) in (0u16..).zip(earlier.extents().iter().zip(later.extents())) {
                if old != new {
                    changed.push((position, *new));
                }
            }

            if changed.len() < entries_left && pages.len() < PAGES_MAX {
                entries_left -= changed.len() + 1;
                pages.push((earlier.digest(), changed));
            }
        }
        Self(pages)
    }

    /// Encodes the changes. Returns `None` if there are none.
    pub fn encode(&self) -> Option<Vec<u8>> {
        if self.0.is_empty() {
            return None;
        }
        let mut bytes = MAGIC.to_vec();
        postcard::to_extend(&self.0, &mut bytes).expect("digests serialize");
        Some(bytes)
    }

    /// Decodes a holder's changes. Returns `None` if the bytes are something else, such as a hash page.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let changes = Self(postcard::from_bytes(bytes.strip_prefix(MAGIC)?).ok()?);
        (1..=PAGES_MAX).contains(&changes.0.len()).then_some(changes)
    }

    /// Applies the changes to those of their earlier pages that are `known`. Each result computes its own digest, so a wrong
    /// change gives a page that the head does not list.
    pub(crate) fn apply(&self, known: &HashMap<Digest, Arc<HashPage>>) -> Vec<Arc<HashPage>> {
        let mut pages = Vec::new();
        for (earlier, changed) in &self.0 {
            let Some(earlier) = known.get(earlier) else { continue };

            let mut extents = earlier.extents().to_vec();
            for (position, digest) in changed {
                if let Some(entry) = extents.get_mut(usize::from(*position)) {
                    *entry = *digest;
                }
            }
            pages.push(HashPage::new(extents));
        }
        pages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the hash pages of 1 GiB, in which every `step`th extent has the content of this version.
    fn hash_pages(version: u32, step: u32) -> Vec<Arc<HashPage>> {
        let digest = |extent: u32| {
            let written = if extent.is_multiple_of(step) { version } else { 0 };
            Digest::of(&[extent.to_le_bytes(), written.to_le_bytes()].concat())
        };
        HashPage::split(&(0..16_384).map(digest).collect::<Vec<_>>())
    }

    fn digests(list: &[Arc<HashPage>]) -> Vec<Digest> {
        list.iter().map(|page| page.digest()).collect()
    }

    #[test]
    fn scattered_changes_restore_all_pages() {
        let earlier = hash_pages(0, 80);
        let later = hash_pages(1, 80);
        let encoded = Changes::between(earlier.iter().zip(&later)).encode().unwrap();
        assert!(encoded.len() < 8 << 10, "{} bytes", encoded.len());

        let changes = Changes::decode(&encoded).unwrap();
        let known: HashMap<_, _> = earlier.iter().map(|page| (page.digest(), Arc::clone(page))).collect();
        assert_eq!(digests(&changes.apply(&known)), digests(&later));
        assert!(changes.apply(&HashMap::new()).is_empty());
    }

    #[test]
    fn changes_never_exceed_a_hash_page() {
        let earlier = hash_pages(0, 1);
        for step in [1, 2, 3, 16, 17] {
            let later = hash_pages(1, step);
            let encoded = Changes::between(earlier.iter().zip(&later)).encode().unwrap_or_default();
            assert!(encoded.len() <= HASH_PAGE_SIZE_MAX, "{} bytes", encoded.len());
        }
    }

    #[test]
    fn a_hash_page_is_not_mistaken_for_changes() {
        assert_eq!(Changes::decode(&hash_pages(0, 1)[0].encode()), None);
    }
}
