//! Builds, snapshots and their tags.
//!
//! The result of a build or a snapshot is a template with a *generated name*, `build.NODE.TIME` or `snapshot.MACHINE.TIME`. Names
//! that users choose are *tags*: further names of the same image, which can be moved to a newer one. The tag `v2` of the template
//! `app` is the name `app.v2`, and its default tag is `app` itself. A build whose tags have all moved keeps its
//! generated name, so that it can still be used and removed by its ID.

use api::Caller;
use control::State;
use control::command::Command;
use node::NodeError;
use node::settings::Record;
use types::{Digest, FullName, Name, Tenant};
use uuid::{NoContext, Timestamp, Uuid};

use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::Membership;

pub use control::catalog::Kind;
pub use control::catalog::names::{generated_id, source_of};

/// The tag that is implied when a template is named without a tag.
pub const DEFAULT_TAG: &str = "default";

/// Snapshot that was saved under a generated name.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The snapshot's generated name, which serves as its ID.
    pub id: FullName,
    /// ID of the machine that the snapshot was taken of.
    pub machine: Uuid,
    /// All template names that point at the snapshot's image, including the generated name.
    pub names: Vec<Name>,
}

/// Generates a unique name for a build or a snapshot. `source` is the ID of the node or machine that the image comes from.
#[must_use]
pub fn generate_name(kind: Kind, source: &Uuid) -> Name {
    // Not `Uuid::now_v7`: within a millisecond it counts up in the digits that the name cuts off, so names would collide.
    control::catalog::names::generated(kind, source, Uuid::new_v7(Timestamp::now(NoContext)))
}

pub(super) fn is_generated(name: &Name) -> bool {
    Kind::of(name).is_generated()
}

/// Returns the build ID of an image: from its generated name if it has one, otherwise from its digest.
pub(super) fn build_id(generated: Option<&Name>, digest: Digest) -> Uuid {
    let from_digest = || Uuid::from_bytes(*digest.as_bytes().first_chunk().expect("a digest has 32 bytes"));
    generated.and_then(generated_id).unwrap_or_else(from_digest)
}

/// Returns the tag part of `name`: `v2` for `TEMPLATE.v2`, and [`DEFAULT_TAG`] for the template's plain name. Returns `None` if
/// `name` is not a tag of `template`.
pub(super) fn tag_of<'a>(template: &Name, name: &'a Name) -> Option<&'a str> {
    if name == template {
        return Some(DEFAULT_TAG);
    }
    name.as_str().strip_prefix(template.as_str())?.strip_prefix('.').filter(|_| !is_generated(name))
}

/// Returns all of the tenant's template names that point at this image.
pub(super) fn names<'a>(state: &'a State, tenant: &'a Tenant, image: Digest) -> impl Iterator<Item = &'a Name> {
    state.templates.iter().filter(move |((of, _), digest)| of == tenant && **digest == image).map(|((_, name), _)| name)
}

impl Operations {
    /// Returns the image that a template name or tag points at.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn resolve_tag(&self, name: &FullName) -> Result<Option<Digest>, OperationError> {
        let member = self.member()?;
        // A tag can be moved to another image, and a client that has just finished a build expects the new image. So the local
        // replica, which may be stale, is used only for names that are not tags.
        let stale = member.consensus.stale();
        let fixed = Membership::template(&stale, name).filter(|digest| !names(&stale, &name.tenant, *digest).any(is_generated));
        Ok(if fixed.is_some() { fixed } else { Membership::template(&*member.read().await?, name) })
    }

    /// Finds the build with this ID, and returns its name and its image's digest. If `template` is given, a build that has only
    /// tags of other templates is not found.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn find_build(
        &self,
        tenant: &Tenant,
        template: Option<&Name>,
        id: Uuid,
    ) -> Result<Option<(FullName, Digest)>, OperationError> {
        let state = self.member()?.read().await?;
        let mut own = state.templates.iter().filter(|((of, _), _)| of == tenant);
        let Some(((_, name), digest)) = own.find(|((_, name), digest)| build_id(Some(name), **digest) == id) else {
            return Ok(None);
        };
        // Only tags record the template of a build.
        let is_untagged = names(&state, tenant, *digest).all(is_generated);
        let belongs = is_untagged
            || template.is_none_or(|template| names(&state, tenant, *digest).any(|name| tag_of(template, name).is_some()));
        Ok(belongs.then(|| (FullName { tenant: tenant.clone(), name: name.clone() }, *digest)))
    }

    /// Returns the build ID of an image, if the image has a generated name.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn build_id_of(&self, tenant: &Tenant, digest: Digest) -> Result<Option<Uuid>, OperationError> {
        let state = self.member()?.read().await?;
        let id = names(&state, tenant, digest).find_map(generated_id);
        Ok(id)
    }

    /// Checks that a name may be used as a tag: the name must be unused, or already be a tag.
    ///
    /// # Errors
    /// [`ClusterError::NameTaken`] otherwise; other errors if there is no quorum.
    pub async fn check_tag(&self, name: &FullName) -> Result<(), OperationError> {
        let state = self.member()?.read().await?;
        let is_fixed =
            Membership::template(&state, name).is_some_and(|old| !names(&state, &name.tenant, old).any(is_generated));
        if is_fixed || Kind::of(&name.name) != Kind::Template {
            Err(ClusterError::NameTaken(name.clone()).into())
        } else {
            Ok(())
        }
    }

    /// Saves a machine of this node as a template with the generated name `id`, and points the tags at it.
    ///
    /// # Errors
    /// [`OperationError`] if a tag's name is taken, the snapshot fails, or there is no quorum.
    pub async fn snapshot_with_tags(
        &self,
        caller: &Caller,
        machine: &Record,
        id: &Name,
        tags: &[Name],
    ) -> Result<(), OperationError> {
        let member = self.member()?;
        let full = |name: &Name| FullName { tenant: machine.tenant.clone(), name: name.clone() };
        for tag in tags {
            self.check_tag(&full(tag)).await?;
        }
        self.snapshot(caller, &machine.id.to_string(), id.clone()).await?;
        let digest = Membership::template(&*member.read().await?, &full(id));
        let digest = digest.ok_or_else(|| NodeError::UnknownTemplate { name: id.to_string() })?;
        for tag in tags {
            self.set_tag(&full(tag), digest).await?;
        }
        Ok(())
    }

    /// Points a tag at an image. The build that it pointed at stays, since clients may have pinned its ID.
    ///
    /// # Errors
    /// [`OperationError`] if the cluster refuses the change, or there is no quorum.
    pub async fn set_tag(&self, name: &FullName, digest: Digest) -> Result<(), OperationError> {
        let member = self.member()?;
        if Membership::template(&*member.read().await?, name) == Some(digest) {
            return Ok(());
        }
        member.propose(None, Command::PutTemplate { tenant: name.tenant.clone(), name: name.name.clone(), digest }).await?;
        Ok(())
    }

    /// Removes a tag, if it exists. If it was the last tag of a build, the build is removed too.
    ///
    /// # Errors
    /// [`OperationError`] if the cluster refuses the change, or there is no quorum.
    pub async fn remove_tag(&self, caller: &Caller, name: &FullName) -> Result<(), OperationError> {
        let before = self.member()?.read().await?;
        if Membership::template(&before, name).is_some() {
            self.remove_template(caller, name, false).await?;
        }
        self.remove_untagged_build(caller, &before, name).await
    }

    /// Removes a build or snapshot with all of its tags. Returns `false`, and removes nothing, if the image has no generated name.
    ///
    /// # Errors
    /// [`OperationError`] if the cluster refuses a change, or there is no quorum.
    pub async fn remove_build(&self, caller: &Caller, tenant: &Tenant, digest: Digest) -> Result<bool, OperationError> {
        let state = self.member()?.read().await?;
        let mut all: Vec<Name> = names(&state, tenant, digest).cloned().collect();
        // The image's file is stored under the generated name, so remove that name last.
        all.sort_by_key(is_generated);
        if !all.last().is_some_and(is_generated) {
            return Ok(false);
        }
        for name in all {
            self.remove_template(caller, &FullName { tenant: tenant.clone(), name }, false).await?;
        }
        Ok(true)
    }

    /// Lists the snapshots that the caller may see. If `tag` is given, lists only snapshots that the tag points at.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn list_snapshots(&self, caller: &Caller, tag: Option<&FullName>) -> Result<Vec<Snapshot>, OperationError> {
        let state = self.member()?.read().await?;
        let tagged = tag.map(|tag| Membership::template(&state, tag));
        let snapshots = state.templates.iter().filter_map(|((tenant, id), digest)| {
            let machine = source_of(Kind::Snapshot, id.as_str())?;
            let is_wanted = caller.sees(tenant) && tagged.is_none_or(|tagged| tagged == Some(*digest));
            is_wanted.then(|| Snapshot {
                id: FullName { tenant: tenant.clone(), name: id.clone() },
                machine,
                names: names(&state, tenant, *digest).cloned().collect(),
            })
        });
        Ok(snapshots.collect())
    }

    /// Removes the build that a tag pointed at in the earlier state `before`, unless another tag still points at the build.
    async fn remove_untagged_build(&self, caller: &Caller, before: &State, tag: &FullName) -> Result<(), OperationError> {
        let Some(old) = Membership::template(before, tag) else { return Ok(()) };
        let left: Vec<Name> = names(before, &tag.tenant, old).filter(|other| **other != tag.name).cloned().collect();
        if let [last] = &left[..]
            && Kind::of(last) == Kind::Build
        {
            self.remove_template(caller, &FullName { tenant: tag.tenant.clone(), name: last.clone() }, false).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn builds_of_one_millisecond_get_different_ids() {
        let ids: BTreeSet<_> = (0..20).map(|_| generated_id(&generate_name(Kind::Build, &Uuid::nil())).unwrap()).collect();
        assert_eq!(ids.len(), 20);
    }
}
