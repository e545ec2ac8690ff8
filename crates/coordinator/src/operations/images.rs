//! Removing images, on whichever node they are.

use std::time::Duration;

use api::wire::{ErrorAnswer, RemovedAnswer};
use api::{Caller, Denied, segment};
use control::state::{ImageKey, Level};
use hyper::Method;
use node::registry::{Image, Origin};
use types::{FullName, NodeId};

use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::Membership;

/// How long another node may take to remove an image.
const REMOVE_WITHIN: Duration = Duration::from_secs(10);

impl Operations {
    /// Removes an image from a node's memory, and returns its id there. `on`: the node's name, its id or the end of its id; this
    /// node unless given. Machines that were forked from the image go on.
    ///
    /// # Errors
    /// [`OperationError`], also the other node's own error.
    pub async fn remove_image(
        &self,
        caller: &Caller,
        given: String,
        on: Option<&str>,
        is_forwarded: bool,
    ) -> Result<String, OperationError> {
        if let Some(on) = on.filter(|_| !is_forwarded) {
            let member = self.member()?;
            let node = Membership::find(&member.consensus.stale(), on)?;
            if node != member.node() {
                return remove_on(member, caller, node, &given).await;
            }
        }
        let id = self.image_of(caller, given).await?;
        if !is_admin(caller) {
            let looked_at = id.clone();
            let image = self.host().look(move |service| Ok(service.images().image(&looked_at)?.image)).await?;
            if self.is_relied_on(&image) {
                return Err(caller
                    .denied("its level is submit, and the image is saved, or a template or a job needs it")
                    .into());
            }
        }
        Ok(self.host().act(move |service| service.images().forget(&id).map(|id| id.to_string())).await?)
    }

    /// The name of a saved image that the caller may remove.
    ///
    /// # Errors
    /// [`Denied`].
    pub fn saved_image_to_remove(&self, caller: &Caller, name: &str) -> Result<FullName, Denied> {
        if is_admin(caller) { caller.name(name) } else { Err(caller.denied("its level is submit, and the image is saved")) }
    }

    /// Whether an image is more than what a fork or a branch has left.
    fn is_relied_on(&self, image: &Image) -> bool {
        let is_left = image.name.is_none() && matches!(image.origin, Origin::Guest(_) | Origin::Machine(_) | Origin::Remote);
        let key = |digest| ImageKey { tenant: image.facts.tenant.clone(), digest };
        let is_the_clusters = self.member().is_ok_and(|member| {
            image.facts.digest.is_some_and(|digest| member.consensus.stale().images.contains_key(&key(digest)))
        });
        !is_left || is_the_clusters
    }
}

fn is_admin(caller: &Caller) -> bool {
    caller.rights.as_ref().is_some_and(|rights| rights.level >= Level::Admin)
}

async fn remove_on(member: &Membership, caller: &Caller, node: NodeId, given: &str) -> Result<String, OperationError> {
    let path = format!("/v1/images/{}", segment(given));
    let asking = member.ask_json::<RemovedAnswer>(node, Some(caller), Method::DELETE, &path, None::<&()>);
    let late = || ClusterError::NoAnswer { node, detail: format!("not within {} s", REMOVE_WITHIN.as_secs()) };
    let answer = tokio::time::timeout(REMOVE_WITHIN, asking).await.map_err(|_| late())??;
    answer.map(|answer| answer.removed).map_err(|(status, bytes)| match serde_json::from_slice::<ErrorAnswer>(&bytes) {
        Ok(said) => OperationError::Elsewhere(Box::new(said.error.of(format!("node {node}")))),
        Err(_) => ClusterError::NodeAway { node, detail: format!("it answered {status}") }.into(),
    })
}
