//! Templates grouped by their [tags](super::tags).
//!
//! The names `app` and `app.v2` form one template, `app`, with the tags `default` and `v2`. Each image that they point at is one of
//! its builds.

use crate::member::peers;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::Caller;
use api::wire::Image;
use control::State;
use control::catalog::Kind;
use control::state::ImageKey;
use types::{Digest, FullName, Name, NodeId, Tenant};
use uuid::Uuid;

use super::tags::{DEFAULT_TAG, build_id, generated_id, is_generated, names, tag_of};
use super::{OperationError, Operations};
use crate::member::Membership;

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
    /// [`Operations::describe_builds`].
    pub created_ms: Option<u64>,
    /// Description of the image. [`Operations::describe_builds`] fetches it from a node, because the replicated state lacks the
    /// machine's sizes.
    pub image: Option<Image>,
}

impl Operations {
    /// Lists the templates that the caller may see, except snapshots.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn tagged_templates(&self, caller: &Caller) -> Result<Vec<TaggedTemplate>, OperationError> {
        Ok(TaggedTemplate::all(&*self.member()?.read().await?, caller))
    }

    /// Finds a template by its name, or by the generated name of one of its builds.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn tagged_template(&self, name: FullName) -> Result<Option<TaggedTemplate>, OperationError> {
        Ok(TaggedTemplate::named(&*self.member()?.read().await?, name))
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
        if node == self.node_id() {
            return Ok(self.list_images(caller).await?.images);
        }
        let response = self.member()?.call(node, &peers::images().by(caller), DESCRIBE_TIMEOUT).await;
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
        let mut generated = BTreeMap::<(&Tenant, Digest), &Name>::new();
        for ((tenant, name), digest) in state.templates.iter().filter(|((_, name), _)| is_generated(name)) {
            generated.insert((tenant, *digest), name);
        }
        let mut all = BTreeMap::<FullName, Self>::new();
        for ((tenant, name), digest) in &state.templates {
            let id = generated.get(&(tenant, *digest)).copied();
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
            let given = names(state, &name.tenant, digest).find(|other| !is_generated(other)).map(untagged);
            name.name = given.unwrap_or(name.name);
        }
        let mut template = Self { name: name.clone(), builds: Vec::new() };
        for ((tenant, other), digest) in &state.templates {
            if let Some(tag) = tag_of(&name.name, other).filter(|_| *tenant == name.tenant) {
                template.add(state, tag, *digest, names(state, tenant, *digest).find(|id| is_generated(id)));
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
    use crate::operations::tags::generate_name;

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
    }
}
