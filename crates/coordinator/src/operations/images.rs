//! Removes images, on whichever node they are.

use crate::member::peers;
use std::time::Duration;

use api::{Caller, Denied};
use control::state::{ImageKey, Level};
use node::registry::{Image, Origin};
use types::FullName;

use super::{OperationError, Operations};
use crate::member::Membership;

/// Timeout for another node to remove an image.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(10);

impl Operations {
    /// Removes an image from a node's memory, and returns its ID on that node. `on` is the node's name, ID or short ID, and
    /// defaults to this node. Machines that were forked from the image keep running.
    ///
    /// # Errors
    /// Fails if the node or the image is not found, if the caller may not remove it, or with the other node's error.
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
                return Ok(member.call(node, &peers::remove_image(&given).by(caller), REMOVE_TIMEOUT).await?.removed);
            }
        }
        let id = self.image_of(caller, given).await?;
        if !is_admin(caller) {
            let image_id = id.clone();
            let image = self.host().run_read_only(move |service| Ok(service.images().image(&image_id)?.image)).await?;
            if self.is_relied_on(&image) {
                return Err(caller
                    .denied("the submit level may not remove an image that is saved, or that a template or a job needs")
                    .into());
            }
        }
        Ok(self.host().run_mutating(move |service| service.images().forget(&id).map(|id| id.to_string())).await?)
    }

    /// Parses the name of a saved image, and checks that the caller may remove it.
    ///
    /// # Errors
    /// Fails if the caller is not an admin, or if the name is invalid or belongs to another tenant.
    pub(super) fn saved_image_to_remove(&self, caller: &Caller, name: &str) -> Result<FullName, Denied> {
        if is_admin(caller) { caller.name(name) } else { Err(caller.denied("the submit level may not remove a saved image")) }
    }

    /// Whether an image is saved or known to the cluster, rather than a leftover of a fork or a branch.
    fn is_relied_on(&self, image: &Image) -> bool {
        let is_leftover =
            image.name.is_none() && matches!(image.origin, Origin::Guest(_) | Origin::Machine(_) | Origin::Remote);
        let key = |digest| ImageKey { tenant: image.facts.tenant.clone(), digest };
        let is_cluster_image = self.member().is_ok_and(|member| {
            image.facts.digest.is_some_and(|digest| member.consensus.stale().images.contains_key(&key(digest)))
        });
        !is_leftover || is_cluster_image
    }
}

fn is_admin(caller: &Caller) -> bool {
    caller.rights.as_ref().is_some_and(|rights| rights.level >= Level::Admin)
}
