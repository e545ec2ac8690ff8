//! Prepares this node's images for forks on other nodes.

use std::net::SocketAddr;
use std::time::Instant;

use control::state::ImageKey;
use types::{Digest, NodeId};

use super::fork::{EncodedPatch, check_image, check_numbers};
use super::images::ImageView;
use super::{ForkFrom, ForkSpec, Service};
use crate::engine::Freeze;
use crate::error::NodeError;
use crate::network::Network;
use crate::peers::HOLDERS_MAX;
use crate::registry::{Image, Origin};

/// An image that this node offers to another node, which will fork children from it.
#[derive(Clone, Debug)]
pub struct Offer {
    /// The image, and how much of it is in this node's memory.
    pub view: ImageView,
    /// The digest by which the other node opens the image. It may be a provisional one.
    pub digest: Digest,
    /// Addresses of the nodes that can serve the image: this node, and the nodes from which this node fetches it.
    pub holders: Vec<SocketAddr>,
    /// The whole image, if it is sent with the request.
    pub patch: Option<EncodedPatch>,
    /// Duration and size of the freeze, if a machine was frozen.
    pub freeze: Option<Freeze>,
    /// Time of the request.
    pub began: Instant,
    is_new_image: bool,
}

impl Service {
    /// Prepares an image for a fork on another node. With `allows_provisional`, a large new image is offered by a provisional
    /// digest, before it has been copied and hashed.
    ///
    /// # Errors
    /// [`NodeError`] if the image is unavailable or this node is not reachable by others. Nothing is left behind.
    pub fn offer(&self, spec: &ForkSpec, allows_provisional: bool) -> Result<Offer, NodeError> {
        self.offer_or_encode(spec, allows_provisional, &|_| false)
    }

    /// Like [`Self::offer`], but a small branch is encoded as a patch if `is_held` says that the other node has its base.
    ///
    /// # Errors
    /// As [`Self::offer`].
    pub fn offer_or_encode(
        &self,
        spec: &ForkSpec,
        allows_provisional: bool,
        is_held: &dyn Fn(ImageKey) -> bool,
    ) -> Result<Offer, NodeError> {
        let began = Instant::now();
        check_numbers(spec)?;
        if matches!(spec.from, ForkFrom::Remote { .. } | ForkFrom::Patch(_)) {
            return Err(NodeError::RemoteElsewhere);
        }
        // The children run elsewhere, so only a newly created image needs free memory on this node.
        if spec.from.makes_an_image() {
            self.admit_fork(spec, 0)?;
        }
        let (image, freeze) = self.origin_of(spec)?;
        self.images.mark_used(image.facts.id);
        let is_new_image = spec.from.makes_an_image();

        let offered = check_image(&image, spec).and_then(|()| {
            let is_held = |digest| is_new_image && is_held(ImageKey { tenant: image.facts.tenant.clone(), digest });
            match self.engine.encode_patch(image.facts.id, &is_held)? {
                Some(bytes) => Ok(self.offer_patch(&image, EncodedPatch::new(bytes))),
                None => self.offer_image(&image, is_new_image, allows_provisional),
            }
        });
        if offered.is_err() && is_new_image {
            self.discard_image(&image);
        }
        Ok(Offer { freeze, began, ..offered? })
    }

    /// Replaces an offer whose patch the other node could not open by one that it reads from this node.
    ///
    /// # Errors
    /// [`NodeError`] if the image cannot be hashed, or this node is not reachable by others. The offer is then withdrawn.
    pub fn offer_without_patch(&self, offer: &Offer) -> Result<Offer, NodeError> {
        let offered = self.offer_image(&offer.view.image, offer.is_new_image, false).inspect_err(|_| self.withdraw(offer))?;
        Ok(Offer { freeze: offer.freeze, began: offer.began, ..offered })
    }

    fn offer_patch(&self, image: &Image, patch: EncodedPatch) -> Offer {
        self.images.registry.offered_image(image.facts.id, patch.digest());
        Offer {
            view: self.images.view(image.clone()),
            digest: patch.digest(),
            holders: Vec::new(),
            patch: Some(patch),
            freeze: None,
            began: Instant::now(),
            is_new_image: true,
        }
    }

    pub(super) fn offer_image(&self, image: &Image, is_new_image: bool, allows_provisional: bool) -> Result<Offer, NodeError> {
        let began = Instant::now();
        let advertised = self.network()?.advertised()?;
        if allows_provisional
            && is_new_image
            && let Some(digest) = self.engine.provisional_digest(image.facts.id)?
        {
            self.images.registry.offered_image(image.facts.id, digest);
            let holders = advertised.into_iter().take(HOLDERS_MAX).collect();
            return Ok(Offer {
                view: self.images.view(image.clone()),
                digest,
                holders,
                patch: None,
                freeze: None,
                began,
                is_new_image,
            });
        }

        let digest = self.images.digest_of(image.facts.id)?;
        let view = self.images.view(image.clone());
        Ok(Offer { holders: holders(advertised, &view), view, digest, patch: None, freeze: None, began, is_new_image })
    }

    /// Records that a member of the cluster has forked children from an offer. Does not block.
    pub fn accept(&self, offer: &Offer, reader: NodeId) {
        if offer.patch.is_some() {
            // The next patch builds on the same base, so nothing has to be retained for it.
            self.images.record_branch(offer.view.image.facts.id);
        } else if let Origin::Machine(parent) = offer.view.image.origin
            && offer.is_new_image
        {
            self.images.record_sent(offer.view.image.facts.id, parent, reader);
        }
    }

    /// Removes the image if it was created for this offer. Call this if no node forked children from the offer.
    pub fn withdraw(&self, offer: &Offer) {
        if offer.is_new_image {
            self.discard_image(&offer.view.image);
        }
    }

    /// Returns this node's interface to other nodes.
    ///
    /// # Errors
    /// [`NodeError::NoNetwork`] if it has none.
    pub fn network(&self) -> Result<&Network, NodeError> {
        self.network.as_ref().ok_or(NodeError::NoNetwork)
    }
}

/// Returns this node's addresses, followed by the addresses of the nodes from which it is fetching the image.
fn holders(own: Vec<SocketAddr>, view: &ImageView) -> Vec<SocketAddr> {
    let sources = view.residency.iter().flat_map(|residency| &residency.sources);
    let others = sources.filter(|source| source.state.is_usable()).filter_map(|source| source.address.parse().ok());
    own.into_iter().chain(others).take(HOLDERS_MAX).collect()
}
