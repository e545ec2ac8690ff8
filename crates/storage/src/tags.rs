//! Builds, snapshots and their tags.
//!
//! The result of a build or a snapshot is a template with a *generated name*, `build.NODE.TIME` or `snapshot.MACHINE.TIME`. Names
//! that users choose are *tags*: further names of the same image, which can be moved to a newer one. The tag `v2` of the template
//! `app` is the name `app.v2`, and its default tag is `app` itself. A build whose tags have all moved keeps its
//! generated name, so that it can still be used and removed by its ID.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::Image;
use control::State;
use control::command::Command;
use control::state::ImageKey;
use membership::{ClusterError, LocalNode, Membership, OperationError, peers};
use node::NodeError;
use node::settings::Record;
use types::{Digest, FullName, Name, NodeId, Tenant};
use uuid::{NoContext, Timestamp, Uuid};

use crate::images::Images;
use crate::templates::Templates;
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

pub(crate) fn is_generated(name: &Name) -> bool {
    Kind::of(name).is_generated()
}

/// Returns the build ID of an image: from its generated name if it has one, otherwise from its digest.
pub(crate) fn build_id(generated: Option<&Name>, digest: Digest) -> Uuid {
    let from_digest = || Uuid::from_bytes(*digest.as_bytes().first_chunk().expect("a digest has 32 bytes"));
    generated.and_then(generated_id).unwrap_or_else(from_digest)
}

/// Returns the tag part of `name`: `v2` for `TEMPLATE.v2`, and [`DEFAULT_TAG`] for the template's plain name. Returns `None` if
/// `name` is not a tag of `template`.
pub(crate) fn tag_of<'a>(template: &Name, name: &'a Name) -> Option<&'a str> {
    if name == template {
        return Some(DEFAULT_TAG);
    }
    name.as_str().strip_prefix(template.as_str())?.strip_prefix('.').filter(|_| !is_generated(name))
}

/// Timeout for another node to list its images.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Template with all of its builds.
#[derive(Clone, Debug)]
pub struct TaggedTemplate {
    /// Name without a tag.
    pub name: FullName,
    /// Builds of the template; never empty.
    pub builds: Vec<TaggedBuild>,
}

/// Image that one or more tags of a template point at.
#[derive(Clone, Debug)]
pub struct TaggedBuild {
    digest: Digest,
    /// A node that is up and has the whole image.
    holder: Option<NodeId>,
    /// ID of the build.
    pub id: Uuid,
    /// Tags that point at the image; never empty.
    pub tags: Vec<String>,
    /// Time of the build in milliseconds since 1970. It is taken from the build's generated name, or else set by
    /// [`Self::describe_builds`].
    pub created_ms: Option<u64>,
    /// Description of the image. [`Self::describe_builds`] fetches it from a node, because the replicated state lacks the
    /// machine's sizes.
    pub image: Option<Image>,
}

/// Operations on builds, snapshots and their tags.
#[derive(derive_new::new)]
pub struct Tags {
    local: Arc<LocalNode>,
    templates: Arc<Templates>,
    images: Arc<Images>,
}

impl Tags {
    /// Returns the image that a template name or tag points at.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn resolve_tag(&self, name: &FullName) -> Result<Option<Digest>, OperationError> {
        let member = self.local.member()?;
        // A tag can be moved to another image, and a client that has just finished a build expects the new image. So the local
        // replica, which may be stale, is used only for names that are not tags.
        let stale = member.consensus.stale();
        let fixed = Membership::template(&stale, name)
            .filter(|digest| !stale.templates.names_of(&name.tenant, *digest).any(is_generated));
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
        let state = self.local.member()?.read().await?;
        let mut own = state.templates.iter().filter(|((of, _), _)| of == tenant);
        let Some(((_, name), digest)) = own.find(|((_, name), digest)| build_id(Some(name), **digest) == id) else {
            return Ok(None);
        };
        // Only tags record the template of a build.
        let is_untagged = state.templates.names_of(tenant, *digest).all(is_generated);
        let belongs = is_untagged
            || template
                .is_none_or(|template| state.templates.names_of(tenant, *digest).any(|name| tag_of(template, name).is_some()));
        Ok(belongs.then(|| (FullName { tenant: tenant.clone(), name: name.clone() }, *digest)))
    }

    /// Returns the build ID of an image, if the image has a generated name.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn build_id_of(&self, tenant: &Tenant, digest: Digest) -> Result<Option<Uuid>, OperationError> {
        let state = self.local.member()?.read().await?;
        let id = state.templates.names_of(tenant, digest).find_map(generated_id);
        Ok(id)
    }

    /// Checks that a name may be used as a tag: the name must be unused, or already be a tag.
    ///
    /// # Errors
    /// [`ClusterError::NameTaken`] otherwise; other errors if there is no quorum.
    pub async fn check_tag(&self, name: &FullName) -> Result<(), OperationError> {
        let state = self.local.member()?.read().await?;
        let is_fixed = Membership::template(&state, name)
            .is_some_and(|old| !state.templates.names_of(&name.tenant, old).any(is_generated));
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
        allows_variables: bool,
    ) -> Result<(), OperationError> {
        let member = self.local.member()?;
        let full = |name: &Name| FullName { tenant: machine.tenant.clone(), name: name.clone() };
        for tag in tags {
            self.check_tag(&full(tag)).await?;
        }
        self.templates.snapshot(caller, &machine.id.to_string(), id.clone(), allows_variables).await?;
        let digest = Membership::template(&*member.read_after_commit().await?, &full(id));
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
        let member = self.local.member()?;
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
        let before = self.local.member()?.read().await?;
        if Membership::template(&before, name).is_some() {
            self.templates.remove_template(caller, name, false).await?;
        }
        self.remove_untagged_build(caller, &before, name).await
    }

    /// Removes a build or snapshot with all of its tags. Returns `false`, and removes nothing, if the image has no generated name.
    ///
    /// # Errors
    /// [`OperationError`] if the cluster refuses a change, or there is no quorum.
    pub async fn remove_build(&self, caller: &Caller, tenant: &Tenant, digest: Digest) -> Result<bool, OperationError> {
        let state = self.local.member()?.read().await?;
        let mut all: Vec<Name> = state.templates.names_of(tenant, digest).cloned().collect();
        // The image's file is stored under the generated name, so remove that name last.
        all.sort_by_key(is_generated);
        if !all.last().is_some_and(is_generated) {
            return Ok(false);
        }
        for name in all {
            self.templates.remove_template(caller, &FullName { tenant: tenant.clone(), name }, false).await?;
        }
        Ok(true)
    }

    /// Lists the snapshots that the caller may see. If `tag` is given, lists only snapshots that the tag points at.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn list_snapshots(&self, caller: &Caller, tag: Option<&FullName>) -> Result<Vec<Snapshot>, OperationError> {
        let state = self.local.member()?.read().await?;
        let tagged = tag.map(|tag| Membership::template(&state, tag));
        let snapshots = state.templates.iter().filter_map(|((tenant, id), digest)| {
            let machine = source_of(Kind::Snapshot, id.as_str())?;
            let is_wanted = caller.sees(tenant) && tagged.is_none_or(|tagged| tagged == Some(*digest));
            is_wanted.then(|| Snapshot {
                id: FullName { tenant: tenant.clone(), name: id.clone() },
                machine,
                names: state.templates.names_of(tenant, *digest).cloned().collect(),
            })
        });
        Ok(snapshots.collect())
    }

    /// Removes the build that a tag pointed at in the earlier state `before`, unless another tag still points at the build.
    async fn remove_untagged_build(&self, caller: &Caller, before: &State, tag: &FullName) -> Result<(), OperationError> {
        let Some(old) = Membership::template(before, tag) else { return Ok(()) };
        let left: Vec<Name> =
            before.templates.names_of(&tag.tenant, old).filter(|other| **other != tag.name).cloned().collect();
        if let [last] = &left[..]
            && Kind::of(last) == Kind::Build
        {
            self.templates.remove_template(caller, &FullName { tenant: tag.tenant.clone(), name: last.clone() }, false).await?;
        }
        Ok(())
    }

    /// Lists the templates that the caller may see, except snapshots.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn tagged_templates(&self, caller: &Caller) -> Result<Vec<TaggedTemplate>, OperationError> {
        Ok(TaggedTemplate::all(&*self.local.member()?.read().await?, caller))
    }

    /// Finds a template by its name, or by the generated name of one of its builds.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn tagged_template(&self, name: FullName) -> Result<Option<TaggedTemplate>, OperationError> {
        Ok(TaggedTemplate::named(&*self.local.member()?.read().await?, name))
    }

    /// Fetches the image descriptions of builds from the nodes that hold the images. A build's description stays `None` if its
    /// node does not respond.
    ///
    /// # Errors
    /// [`OperationError`] if this node cannot list its own images.
    pub async fn describe_builds(&self, caller: &Caller, templates: &mut [TaggedTemplate]) -> Result<(), OperationError> {
        let mut holders = BTreeSet::new();
        for template in &*templates {
            holders.extend(template.builds.iter().filter_map(|build| build.holder));
        }
        let mut images = BTreeMap::new();
        for node in holders {
            for image in self.images_on(caller, node).await? {
                images.insert((image.tenant.clone(), image.digest.clone()), image);
            }
        }
        for template in templates {
            for build in &mut template.builds {
                build.image = images.get(&(template.name.tenant.to_string(), Some(build.digest.to_string()))).cloned();
                build.created_ms = build.created_ms.or(build.image.as_ref().map(|image| image.created_unix_ms));
            }
        }
        Ok(())
    }

    async fn images_on(&self, caller: &Caller, node: NodeId) -> Result<Vec<Image>, OperationError> {
        if node == self.local.id() {
            return Ok(self.images.list_images(caller).await?.images);
        }
        let response = self.local.member()?.call(node, &peers::images().by(caller), DESCRIBE_TIMEOUT).await;
        Ok(response.map(|response| response.images).unwrap_or_else(|error| {
            tracing::warn!(%node, %error, "cannot list another node's images; its templates are listed without sizes");
            Vec::new()
        }))
    }
}

impl TaggedTemplate {
    /// Returns the build that the default tag points at.
    #[must_use]
    pub fn default_build(&self) -> Option<&TaggedBuild> {
        self.builds.iter().find(|build| build.tags.iter().any(|tag| tag == DEFAULT_TAG))
    }

    fn all(state: &State, caller: &Caller) -> Vec<Self> {
        let mut all = BTreeMap::<FullName, Self>::new();
        for ((tenant, name), digest) in &state.templates {
            let id = state.templates.names_of(tenant, *digest).filter(|name| is_generated(name)).last();
            if !caller.sees(tenant) || Kind::of(name) != Kind::Template || id.is_some_and(|id| Kind::of(id) == Kind::Snapshot) {
                continue;
            }
            // Only templates made by a build have tags. In other template names, such as `python3.12`, a dot is part of the
            // name.
            let family = FullName { tenant: tenant.clone(), name: if id.is_some() { untagged(name) } else { name.clone() } };
            let tag = tag_of(&family.name, name).unwrap_or(DEFAULT_TAG);
            all.entry(family.clone()).or_insert(Self { name: family, builds: Vec::new() }).add(state, tag, *digest, id);
        }
        all.into_values().collect()
    }

    fn named(state: &State, mut name: FullName) -> Option<Self> {
        if is_generated(&name.name) {
            let digest = Membership::template(state, &name)?;
            let given = state.templates.names_of(&name.tenant, digest).find(|other| !is_generated(other)).map(untagged);
            name.name = given.unwrap_or(name.name);
        }
        let mut template = Self { name: name.clone(), builds: Vec::new() };
        for ((tenant, other), digest) in &state.templates {
            let Some(tag) = tag_of(&name.name, other).filter(|_| *tenant == name.tenant) else { continue };
            let id = state.templates.names_of(tenant, *digest).find(|id| is_generated(id));
            // As in `all`, only builds have tags.
            if id.is_some() || *other == name.name {
                template.add(state, tag, *digest, id);
            }
        }
        (!template.builds.is_empty()).then_some(template)
    }

    /// Adds a tag that points at the image `digest`. `generated` is the name that a build generated for the image, if any.
    fn add(&mut self, state: &State, tag: &str, digest: Digest, generated: Option<&Name>) {
        if let Some(build) = self.builds.iter_mut().find(|build| build.digest == digest) {
            build.tags.push(tag.to_owned());
            return;
        }
        let image = state.images.get(&ImageKey { tenant: self.name.tenant.clone(), digest });
        self.builds.push(TaggedBuild {
            digest,
            holder: image.and_then(|image| state.settled_and_up(image).next()),
            id: build_id(generated, digest),
            tags: vec![tag.to_owned()],
            // The first 48 bits of a version 7 UUID are its Unix time in milliseconds.
            created_ms: generated.and_then(generated_id).and_then(|id| u64::try_from(id.as_u128() >> 80).ok()),
            image: None,
        });
    }
}

impl TaggedBuild {
    /// Returns whether a node that is up has the whole image.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.holder.is_some()
    }
}

fn untagged(name: &Name) -> Name {
    name.as_str().split_once('.').and_then(|(first, _)| Name::parse(first).ok()).unwrap_or_else(|| name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tags::generate_name;
    use std::collections::BTreeSet;

    #[test]
    fn builds_of_one_millisecond_get_different_ids() {
        let ids: BTreeSet<_> = (0..20).map(|_| generated_id(&generate_name(Kind::Build, &Uuid::nil())).unwrap()).collect();
        assert_eq!(ids.len(), 20);
    }

    #[test]
    fn names_are_grouped_into_templates_with_builds_and_tags() {
        let (build, snapshot) = (generate_name(Kind::Build, &Uuid::nil()), generate_name(Kind::Snapshot, &Uuid::nil()));
        let mut state = State::default();
        let images =
            [("app", 1), ("app.v1.0", 1), (build.as_str(), 1), ("python3.12", 2), ("saved", 3), (snapshot.as_str(), 3)];
        for (name, image) in images {
            state.templates.insert((Tenant::default(), Name::parse(name).unwrap()), Digest::of(&[image]));
        }
        let listed = TaggedTemplate::all(&state, &Caller::of_host(0, true, true));
        assert_eq!(listed.iter().map(|template| template.name.to_string()).collect::<Vec<_>>(), ["app", "python3.12"]);
        assert!(listed.iter().all(|template| template.default_build().is_some()));
        for name in ["app", build.as_str()] {
            let template = TaggedTemplate::named(&state, FullName::parse(name).unwrap()).unwrap();
            assert_eq!(template.builds.len(), 1);
            assert_eq!(template.builds[0].tags, ["default", "v1.0"]);
            assert_eq!(Some(template.builds[0].id), generated_id(&build));
        }
        assert!(TaggedTemplate::named(&state, FullName::parse("build").unwrap()).is_none());
        state.templates.insert((Tenant::default(), Name::parse("python3").unwrap()), Digest::of(b"plain"));
        let builds = TaggedTemplate::named(&state, FullName::parse("python3").unwrap()).unwrap().builds;
        assert_eq!(builds.into_iter().flat_map(|build| build.tags).collect::<Vec<_>>(), ["default"]);
    }
}
