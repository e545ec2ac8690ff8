//! Moves a template's name to another image. The name never ceases to exist, even if this node fails.

use api::Caller;
use catalog::{Deletion, Scope};
use control::catalog::Kind;
use node::NodeError;
use types::{Digest, FullName};

use super::templates::remove_from_others;
use super::{OperationError, Operations};
use crate::member::Membership;

impl Operations {
    /// Points an existing name at the image `digest`, which has the name `source` in this node's store.
    pub(super) async fn replace_template(
        &self,
        caller: &Caller,
        name: &FullName,
        source: FullName,
        digest: Digest,
    ) -> Result<(), OperationError> {
        // The open image stays in the store, even if `source` is removed meanwhile.
        let opening = self.host().run_mutating(move |service| {
            let held = service.images().template_held(&source)?;
            let image = service.images().store().map(|store| store.find_image(&source.tenant, digest)).transpose()?.flatten();
            let image = image.filter(|_| held.key.digest == digest);
            let image = image.ok_or_else(|| NodeError::UnknownTemplate { name: source.to_string() })?;
            image.fetch_missing(None, &mut |_, _| true)?;
            Ok((held, image))
        });
        let (held, image) = opening.await?;
        let _hold = self.hold(Scope::Copy(name.clone())).await;
        // Publish before storing, so that a crash in between leaves this node with the image that is outdated.
        self.publish_image(name, |_| Ok(held)).await?;
        let named = name.clone();
        let replaced = self.host().run_mutating(move |service| service.images().replace_template(&named, &image)).await;
        if let Ok(member) = self.member() {
            remove_from_others(member, caller, name).await;
            // The name may have been removed or moved again before this node stored it.
            self.remove_if_outdated(name).await?;
        }
        Ok(replaced?)
    }

    /// Removes a name from this node's store, unless it points at the same image in the cluster.
    pub(super) async fn remove_if_outdated(&self, name: &FullName) -> Result<(), OperationError> {
        // Look at the store first: a name that is stored after the read may be newer than the state.
        let Some(stored) = self.stored_digest(name) else { return Ok(()) };
        if Membership::template(&*self.member()?.read().await?, name) == Some(stored) {
            return Ok(());
        }
        let named = name.clone();
        self.host().run_mutating(move |service| service.images().remove_outdated(&named, stored)).await?;
        tracing::info!(file = %name, kind = %Kind::of(&name.name), reason = %Deletion::Replaced, "deleted a file");
        Ok(())
    }
}
