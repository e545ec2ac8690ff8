//! What other nodes need to fork from images of this one.

use std::net::SocketAddr;
use std::time::Instant;

use types::Digest;

use super::fork::{check_image, check_numbers};
use super::images::ImageView;
use super::{ForkFrom, ForkOrder, Service};
use crate::engine::FreezeFacts;
use crate::error::NodeError;
use crate::network::Network;
use crate::peers::HOLDERS_MAX;

/// An image that another node is about to fork children of.
#[derive(Clone, Debug)]
pub struct Offer {
    /// The image, and how much of it is here.
    pub view: ImageView,
    /// Its digest.
    pub digest: Digest,
    /// Addresses of the nodes that it can be read from: this one, and those that this one reads it from.
    pub holders: Vec<SocketAddr>,
    /// How long the parent was paused and how much was copied, if a machine was frozen.
    pub freeze: Option<FreezeFacts>,
    /// When it was asked for.
    pub began: Instant,
    is_made_for_it: bool,
}

impl Service {
    /// Gets an image ready for another node to fork children of.
    ///
    /// # Errors
    /// [`NodeError`]; nothing is left behind.
    pub fn offer(&self, order: &ForkOrder) -> Result<Offer, NodeError> {
        let began = Instant::now();
        check_numbers(order)?;
        if matches!(order.from, ForkFrom::Remote { .. }) {
            return Err(NodeError::RemoteElsewhere);
        }
        // The children run elsewhere. A full node may still offer an image that it has.
        if order.from.makes_an_image() {
            self.admit_fork(order, 0)?;
        }
        let (image, freeze) = self.origin_of(order)?;
        self.images.mark_used(image.facts.id);
        let is_made_for_it = order.from.makes_an_image();
        let ready = || {
            check_image(&image, order)?;
            let advertised = self.network()?.advertised()?;
            let digest = self.images.digest_of(image.facts.id)?;
            let view = self.images.view(image.clone());
            Ok((holders(advertised, &view), digest, view))
        };
        match ready() {
            Ok((holders, digest, view)) => Ok(Offer { view, digest, holders, freeze, began, is_made_for_it }),
            Err(error) => {
                if is_made_for_it {
                    self.forget_made(&image);
                }
                Err(error)
            }
        }
    }

    /// Forgets the image if it was made for this offer. For offers that no other node has forked children from.
    pub fn withdraw(&self, offer: &Offer) {
        if offer.is_made_for_it {
            self.forget_made(&offer.view.image);
        }
    }

    /// This node's [`Network`], if it has one.
    ///
    /// # Errors
    /// [`NodeError::NoNetwork`].
    pub fn network(&self) -> Result<&Network, NodeError> {
        self.network.as_ref().ok_or(NodeError::NoNetwork)
    }
}

/// This node's own addresses, then those of the nodes that it reads the image from.
fn holders(own: Vec<SocketAddr>, view: &ImageView) -> Vec<SocketAddr> {
    let sources = view.residency.iter().flat_map(|residency| &residency.sources);
    let others = sources.filter(|source| source.state.is_asked()).map(|source| source.address);
    own.into_iter().chain(others).take(HOLDERS_MAX).collect()
}
