//! Supplies the extents of a remote image that this node already has, in memory or in its store.

use std::rc::Rc;

use pages::transfer::ExtentId;
use types::{Digest, EXTENT_LEN, EXTENT_SIZE, HashPage, Manifest};
use vm::host_image::PublishError;
use vm::image::manifest::Content;

use super::fetch::Fetch;
use crate::metrics::{self, PageBytes};

impl Fetch {
    /// Publishes an extent without fetching it, if it is zero or this node has its content. Returns whether it did.
    pub(super) fn supply(self: &Rc<Self>, id: ExtentId) -> bool {
        let region = usize::from(id.region);
        let digest = self.host_image.digest_of(region, id.extent);
        if self.host_image.is_disk(region) {
            let is_here = self.host_image.has(region, id.extent);
            if is_here {
                self.state.borrow_mut().transfer.published_otherwise(self.shared.now(), id);
            }
            return is_here;
        }
        let (published, kind) = if digest == Some(Digest::ZERO_CONTENT) {
            (self.host_image.publish_zeros(region, id.extent), PageBytes::Zero)
        } else {
            let in_store = || self.host_image.hold()?.get(digest?).ok()?;
            let Some(bytes) = self.read_from_memory(id).or_else(in_store) else { return false };
            // Evict before publishing, so that this extent is still resident when its child wakes.
            self.enforce_budget();
            (self.host_image.publish(region, id.extent, &bytes), PageBytes::Local)
        };
        match &published {
            Ok(_) => {}
            Err(error @ PublishError::Poisoned(_)) => {
                self.abort(error);
                return false;
            }
            Err(error) => {
                tracing::debug!(%error, "cannot publish an extent from a local copy");
                return false;
            }
        }
        metrics::page_bytes(kind, EXTENT_SIZE);
        let mut state = self.state.borrow_mut();
        state.published.push_back(id);
        state.transfer.published_otherwise(self.shared.now(), id);
        true
    }

    /// Whether an extent's digest is known, and the local store has its content.
    pub(super) fn is_in_store(&self, id: ExtentId) -> bool {
        let digest = self.host_image.digest_of(usize::from(id.region), id.extent);
        digest.zip(self.host_image.hold()).is_some_and(|(digest, hold)| hold.contains(digest))
    }

    /// Whether an extent's digest is known, and the same extent of `base` has it too.
    pub(super) fn is_unchanged(&self, id: ExtentId, base: &Manifest) -> bool {
        let region = usize::from(id.region);
        // The image's head comes from another node, and may have other regions than its base.
        if region >= base.head().regions.len() {
            return false;
        }

        let (page, position) = HashPage::position(id.extent);
        let earlier = base.pages(region).get(page).and_then(|page| page.extents().get(position)).copied();
        earlier.is_some() && earlier == self.host_image.digest_of(region, id.extent)
    }

    /// Reads an extent from another open image that has its content, unless it was evicted there.
    fn read_from_memory(&self, id: ExtentId) -> Option<Vec<u8>> {
        let state = self.state.borrow();
        let in_copy = state.copy.upgrade().map(|copy| (copy, usize::from(id.region), id.extent));
        let in_base = || {
            let base = state.base.resident()?;
            let manifest = base.made_manifest()?;
            self.is_unchanged(id, &manifest).then_some((base, usize::from(id.region), id.extent))
        };
        let (image, region, extent) = in_copy.or_else(in_base).or_else(|| state.elsewhere.get(&id).cloned())?;

        let mut bytes = Box::new([0; EXTENT_LEN]);
        (image.read_resident(region, extent, &mut bytes).ok()? == Content::Data).then(|| Vec::from(bytes as Box<[u8]>))
    }
}
