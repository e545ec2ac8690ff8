//! Building, importing, exporting, listing and removing templates. In a cluster their names are replicated to all nodes.

use crate::member::peers::{self, CallError};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::time::{Duration, Instant};

use api::wire::{ClusterEvent, Template, TemplatesAnswer};
use api::{Caller, ErrorCode};
use catalog::{Hold, Scope};
use control::catalog::{Kind, NamedImage, names};
use control::command::{Command, Refusal};
use control::state::{HistoryStep, ImageKey, Life};
use node::engine::{Archive, EngineError, ErrorKind};
use node::guest::template::BuildOrder;
use node::service::HeldImage;
use node::service::damage::damaged_template;
use node::{NodeError, Service};
use types::{Digest, FullName, NodeId};
use uuid::Uuid;

use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::Membership;
use crate::member::placing::name_of;
use crate::reconciler::facts_of;
use consensus::ConsensusError;

/// Time for which publishing a new template to the cluster is retried.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between attempts to publish a new template to the cluster.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout for other nodes to delete their files of a removed template.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for other nodes to list their templates.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Location of a template's archive.
pub enum Export {
    /// This node has the template.
    Local(Archive),
    /// Only another node has the template.
    Remote(NodeId),
}

impl Operations {
    /// Builds a template by booting a kernel and a root file system on this node.
    ///
    /// # Errors
    /// [`OperationError`] if the name is taken, the guest fails to boot or warm up, or the template cannot be published.
    pub async fn build_template(&self, name: &FullName, order: BuildOrder) -> Result<Template, OperationError> {
        let build = self.track_build(&name.tenant, name.to_string(), false).await?;
        let made = self.boot_template(name, order).await;
        build.finish(made.as_ref().err().map(OperationError::body));
        made
    }

    /// Like [`Self::build_template`], as part of a build that is already counted.
    pub(super) async fn boot_template(&self, name: &FullName, order: BuildOrder) -> Result<Template, OperationError> {
        let (named, _permit) = (name.clone(), self.admit_boot(&name.tenant, &order).await?);
        self.make_template(name, move |service| service.images().build_template(&named, &order)).await?;
        self.show_template(name, true).await
    }

    /// Describes a template. If this node lacks the template and `is_local_only` is false, asks a node that has the template's
    /// file.
    ///
    /// # Errors
    /// [`NodeError::UnknownTemplate`] if it is not found; other errors if the store cannot be read.
    pub async fn show_template(&self, name: &FullName, is_local_only: bool) -> Result<Template, OperationError> {
        let named = name.clone();
        match self.host().run_read_only(move |service| service.images().template(&named)).await {
            Err(unknown @ NodeError::UnknownTemplate { .. }) if !is_local_only => {
                let (_, template) = self.find_remote_template(name).await.ok_or(unknown)?;
                Ok(template)
            }
            view => Ok(self.describe_template(&view?)),
        }
    }

    /// Lists the caller's templates on all nodes, with the nodes that have each. Outside a cluster, and for a forwarded request,
    /// this is the same as [`Operations::list_templates`].
    ///
    /// # Errors
    /// [`OperationError`] if this node's store cannot be read. The response names other nodes that did not respond.
    pub async fn list_cluster_templates(&self, caller: &Caller, is_forwarded: bool) -> Result<TemplatesAnswer, OperationError> {
        let Some(member) = self.member().ok().filter(|_| !is_forwarded) else {
            return self.list_templates(caller, is_forwarded).await;
        };
        let call = peers::templates().by(caller);
        let (list, responses) = tokio::join!(self.list_templates(caller, false), member.call_others(&call, LIST_TIMEOUT));
        let state = member.consensus.stale();
        let others =
            responses.into_iter().map(|(node, list)| (name_of(&state, node), list.ok().map(|list| list.templates))).collect();
        // A node may hold a template in memory without having its file.
        let mut in_memory = Vec::new();
        for ((tenant, name), digest) in
            state.templates.iter().filter(|((tenant, name), _)| caller.sees(tenant) && Kind::of(name).is_template())
        {
            let Some(image) = state.images.get(&ImageKey { tenant: tenant.clone(), digest: *digest }) else { continue };
            let name = FullName { tenant: tenant.clone(), name: name.clone() }.to_string();
            in_memory.extend(state.settled_and_up(image).map(|node| (name.clone(), name_of(&state, node))));
        }
        Ok(with_nodes(list?, member.name().as_str(), others, in_memory))
    }

    /// Opens the archive of a template, or, unless `is_local_only`, finds another node that has it.
    ///
    /// # Errors
    /// [`OperationError`] if the template is not found, or its file is corrupt.
    pub async fn export_template(&self, name: &FullName, is_local_only: bool) -> Result<Export, OperationError> {
        let named = name.clone();
        let opening = self.host().run_read_only(move |service| match service.images().damage(&named) {
            // Refuse to export a damaged file: the user would rely on a backup that cannot be imported.
            Some(damage) => Err(damaged_template(&named, &damage).into()),
            None => service.images().export_template(&named),
        });
        match opening.await {
            Err(unknown @ NodeError::UnknownTemplate { .. }) if !is_local_only => {
                let (node, _) = self.find_remote_template(name).await.ok_or(unknown)?;
                Ok(Export::Remote(node))
            }
            archive => Ok(Export::Local(archive?)),
        }
    }

    /// Creates a template by calling `make`. In a cluster the name must be unused, and the new template is then published to
    /// the other nodes. If publishing fails, the template stays on this node.
    pub(crate) async fn make_template<T: Send + 'static>(
        &self,
        name: &FullName,
        make: impl FnOnce(&Service) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, OperationError> {
        check_not_reserved(name)?;
        self.make_image(name, make).await
    }

    /// Like [`Self::make_template`], also for the image of a checkpoint.
    pub(super) async fn make_image<T: Send + 'static>(
        &self,
        name: &FullName,
        make: impl FnOnce(&Service) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, OperationError> {
        if self.is_named(name).await? {
            return Err(ClusterError::NameTaken(name.clone()).into());
        }
        let hold = self.hold(Scope::New(name.clone())).await;
        let (named, held) = (name.clone(), self.held_images());
        let made = self.host().run_mutating(move |service| service.admit_template(&named, held, make)).await?;
        // Another node may have taken the name meanwhile. Without a quorum, publishing tries for longer than this read.
        if let Ok((Some(other), _)) = self.template_status(name).await
            && self.host().service().images().stored_digest(name) != Some(other)
        {
            return Err(ClusterError::NameTaken(name.clone()).into());
        }
        self.publish(name, hold).await?;
        Ok(made)
    }

    /// Imports a template from an archive. The import may replace a corrupt template. It may also reuse an existing template
    /// name, if the archive contains the same image and no running node has a complete copy: this restores a lost template from
    /// a backup.
    ///
    /// # Errors
    /// [`ClusterError::NameTaken`] if the name is in use, [`ClusterError::NameTakenByLostTemplate`] if it belongs to a different, lost
    /// template; other errors if the archive is invalid or the name cannot be published.
    pub async fn import_template(&self, name: &FullName, mut archive: Box<dyn Read + Send>) -> Result<(), OperationError> {
        check_not_reserved(name)?;
        self.check_storage_quota(&name.tenant).await?;
        let imported = name.clone();
        let import = move |service: &Service| service.images().import_template(&imported, &mut archive);
        let named = name.clone();
        let is_damaged_here = self.host().run_mutating(move |service| Ok(service.images().is_damaged(&named))).await?;
        let (digest, is_lost) = self.template_status(name).await?;
        if digest.is_some() && !is_lost && !is_damaged_here {
            return Err(ClusterError::NameTaken(name.clone()).into());
        }
        // If all files of a template are corrupt, another template may take its name. This requires all nodes to be up, since a
        // node that is down may have an intact file.
        let are_all_up =
            self.member().is_ok_and(|member| member.consensus.stale().nodes.values().all(|node| node.life == Life::Up));
        let is_damaged = digest.is_some() && are_all_up && self.check_undamaged(name).await.is_err();
        let (named, held, expected) = (name.clone(), self.held_images(), digest.filter(|_| !is_damaged));
        let hold = self.hold(Scope::New(name.clone())).await;
        let importing = self.host().run_mutating(move |service| {
            let images = service.images();
            let import_expected = || -> Result<bool, NodeError> {
                service.admit_template(&named, held, import)?;
                let is_expected = match expected {
                    Some(digest) => images.template_held(&named)?.key.digest == digest,
                    None => true,
                };
                if !is_expected {
                    images.remove_template(&named)?;
                }
                Ok(is_expected)
            };
            if is_damaged_here { images.replace_damaged(&named, import_expected) } else { import_expected() }
        });
        match (importing.await?, is_lost) {
            (true, _) => self.publish(name, hold).await,
            (false, true) => Err(ClusterError::NameTakenByLostTemplate(name.clone()).into()),
            (false, false) => Err(ClusterError::NameTaken(name.clone()).into()),
        }
    }

    /// Removes a template; in a cluster, its name and its files on all nodes. With `is_forwarded`, another node has already
    /// removed or replaced the name, and this node removes only its file.
    ///
    /// # Errors
    /// [`NodeError::UnknownTemplate`] if no node has it; other errors if there is no quorum or the file cannot be removed.
    pub async fn remove_template(&self, caller: &Caller, name: &FullName, is_forwarded: bool) -> Result<(), OperationError> {
        // If a new template has the name, only the file of an earlier one is removed.
        if is_forwarded && self.is_named(name).await? {
            return self.remove_if_outdated(name).await;
        }
        if !is_forwarded {
            self.remove_from_bucket(name).await?;
        }
        let was_the_clusters = !is_forwarded && self.unpublish(name, caller).await?;
        let removing = name.clone();
        match self.host().run_mutating(move |service| service.images().remove_template(&removing)).await {
            // This node had no file of the template, but the cluster knew the name, so the removal has succeeded.
            Err(NodeError::UnknownTemplate { .. }) if was_the_clusters => Ok(()),
            Err(error) => Err(error.into()),
            Ok(()) => {
                tracing::info!(file = %name, kind = %Kind::of(&name.name), reason = "its removal was requested", "deleted a file");
                self.record_alone("template.removed", name);
                Ok(())
            }
        }
    }

    /// Returns the images for which the cluster's state lists this node as a holder, with their sizes in bytes; `None` outside
    /// a cluster, and on a node with a store, whose images reserve no memory.
    fn held_images(&self) -> Option<BTreeMap<ImageKey, u64>> {
        let member = self.member().ok().filter(|_| self.host().service().images().store().is_none())?;
        let state = member.consensus.stale();
        let held = state.images.iter().filter(|(_, image)| image.holders.contains_key(&member.node()));
        Some(held.map(|(key, image)| (key.clone(), image.facts.data_bytes)).collect())
    }

    /// Checks that neither the cluster nor this node has a template of this name.
    pub(super) async fn check_unused(&self, name: &FullName) -> Result<(), OperationError> {
        let named = name.clone();
        if self.is_named(name).await? {
            return Err(ClusterError::NameTaken(name.clone()).into());
        }
        if self.host().run_read_only(move |service| Ok(service.images().template(&named).is_ok())).await? {
            let (message, remedy) = (format!("template {name} already exists"), ClusterError::NameTaken(name.clone()).remedy());
            return Err(NodeError::Engine(EngineError { kind: ErrorKind::NameTaken, message, remedy }).into());
        }
        Ok(())
    }

    /// Records an event of a template, on a node without a cluster. In a cluster the leader does that.
    fn record_alone(&self, kind: &str, name: &FullName) {
        if self.member().is_err() && Kind::of(&name.name) != Kind::Cache {
            self.event_log()
                .record(ClusterEvent { name: Some(name.to_string()), ..ClusterEvent::new(kind, Some(&name.tenant)) });
        }
    }

    async fn is_named(&self, name: &FullName) -> Result<bool, OperationError> {
        let Ok(member) = self.member() else { return Ok(false) };
        Ok(Membership::template(&*member.read().await?, name).is_some())
    }

    /// Returns the digest of the cluster's template of this name, if any, and whether the template is lost, meaning that no
    /// running node has a complete copy.
    async fn template_status(&self, name: &FullName) -> Result<(Option<Digest>, bool), OperationError> {
        let Ok(member) = self.member() else { return Ok((None, false)) };
        let state = member.read().await?;
        let Some(digest) = Membership::template(&state, name) else { return Ok((None, false)) };
        let image = state.images.get(&ImageKey { tenant: name.tenant.clone(), digest });
        Ok((Some(digest), image.is_none_or(|image| state.settled_and_up(image).next().is_none())))
    }

    /// Publishes a template of this node to the cluster; does nothing outside a cluster. Retries for a while if there is no
    /// quorum.
    async fn publish(&self, name: &FullName, hold: Option<Hold>) -> Result<(), OperationError> {
        let named = name.clone();
        let publishing = async {
            self.publish_image(name, move |service| service.images().template_held(&named)).await?;
            self.adopt_stored(name).await;
            Ok(())
        };
        match hold {
            Some(hold) => hold.record(publishing).await,
            None => publishing.await,
        }
    }

    /// Marks an image that the log lists as the cluster's, so that it is deleted even if this node misses its
    /// removal.
    pub(super) async fn adopt_stored(&self, name: &FullName) {
        if let (Ok(executor), Some(digest)) = (self.executor(), self.host().service().images().stored_digest(name))
            && let Err(error) = executor.adopt(NamedImage { name: name.clone(), digest }).await
        {
            tracing::debug!(%name, %error, "cannot mark an image as the cluster's; will retry");
        }
    }

    /// Like [`Self::publish`], for the image that `find` returns.
    pub(super) async fn publish_image(
        &self,
        name: &FullName,
        find: impl FnOnce(&Service) -> Result<HeldImage, NodeError> + Send + 'static,
    ) -> Result<(), OperationError> {
        self.record_alone("template.created", name);
        let Ok(member) = self.member() else { return Ok(()) };
        let describing = self.host().run_mutating(move |service| {
            let image = find(service)?;
            Ok((facts_of(service, &image), image))
        });
        let (facts, image) = describing.await?;
        // Prefer the image metadata that the cluster has already recorded: an image that was loaded from a file may have a
        // different size in memory.
        let facts = member.consensus.stale().images.get(&image.key).map_or(facts, |known| known.facts.clone());
        let (deadline, once) = (Instant::now() + PUBLISH_TIMEOUT, Uuid::now_v7());
        let mut unknown = None;
        loop {
            match member.publish(name, image.key.digest, facts.clone(), once).await {
                Err(error) if is_transient(&error) && Instant::now() < deadline => {
                    tracing::warn!(%name, %error, "cannot publish the template to the cluster yet; retrying");
                    if let ClusterError::Consensus(error @ ConsensusError::Unknown { .. }) = error {
                        unknown.get_or_insert(error);
                    }
                    tokio::time::sleep(PUBLISH_RETRY_DELAY).await;
                }
                Ok(()) => return Ok(()),
                // An earlier attempt with an unknown outcome may have succeeded. If there was such an attempt, report its error
                // instead of the latest error.
                Err(error) => return Err(unknown.map_or(error, ClusterError::from).into()),
            }
        }
    }

    /// Removes a template's name from the cluster; does nothing outside a cluster. Returns whether the cluster had the name.
    async fn unpublish(&self, name: &FullName, caller: &Caller) -> Result<bool, OperationError> {
        let Ok(member) = self.member() else { return Ok(false) };
        // A checkpoint must not stay listed without its image.
        if let Some(id) = names::checkpoint_id(&name.name)
            && member.read().await?.histories.checkpoints.get(&id).is_some_and(|checkpoint| checkpoint.tenant == name.tenant)
        {
            member
                .propose_with(None, Command::History { node: member.node(), step: HistoryStep::RemoveCheckpoint(id) })
                .await?;
        }
        let command = Command::RemoveTemplate { tenant: name.tenant.clone(), name: name.name.clone() };
        match member.propose(None, command).await {
            Ok(_) => {
                let all_answered = remove_from_others(member, caller, name).await;
                tracing::info!(%name, all_answered, "removed a template from the cluster");
                Ok(true)
            }
            Err(ClusterError::Refused(Refusal::UnknownTemplate(_))) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// Refuses the names of checkpoints, paused machines and volumes. A template with one would be hidden, and then deleted.
fn check_not_reserved(name: &FullName) -> Result<(), OperationError> {
    if Kind::of(&name.name).needs_record() {
        let message =
            format!("{name} has the form of the names that farfork gives to checkpoints, paused machines and volumes");
        return Err(OperationError::new(ErrorCode::NameTaken, message, "choose another name"));
    }
    Ok(())
}

/// Tells the other nodes to delete their files of a template that was removed or replaced. Returns whether all have answered. A
/// node that does not respond deletes its file when it learns of the removal from the log.
pub(super) async fn remove_from_others(member: &Membership, caller: &Caller, name: &FullName) -> bool {
    let responses = member.call_others(&peers::remove_template(name).by(caller), REMOVE_TIMEOUT).await;
    responses.iter().all(|(_, response)| !matches!(response, Err(CallError::Cluster(_))))
}

/// Extends this node's list with the nodes that have each template, and with templates that only other nodes know. `others` has
/// each other node's name and templates (`None` if it did not respond). `in_memory` pairs templates with nodes that hold them
/// in memory.
fn with_nodes(
    mut list: TemplatesAnswer,
    own_name: &str,
    others: Vec<(String, Option<Vec<Template>>)>,
    mut in_memory: Vec<(String, String)>,
) -> TemplatesAnswer {
    in_memory.extend(list.templates.iter().map(|template| (template.name.clone(), own_name.to_owned())));
    let mut places = BTreeSet::from_iter(in_memory);
    let mut names: BTreeSet<String> = list.templates.iter().chain(&list.elsewhere).map(|listed| listed.name.clone()).collect();
    for (node, templates) in others {
        let Some(templates) = templates else {
            list.unheard.push(node);
            continue;
        };
        for template in templates {
            places.insert((template.name.clone(), node.clone()));
            if names.insert(template.name.clone()) {
                list.elsewhere.push(Template { node: Some(node.clone()), ..template });
            }
        }
    }
    for (template, node) in places {
        list.nodes.entry(template).or_default().push(node);
    }
    list.elsewhere.sort_by(|one, other| one.name.cmp(&other.name));
    list.unheard.sort();
    list
}

/// Returns whether a retry may succeed: there was no quorum, or the cluster has not yet learned of this node's restart.
fn is_transient(error: &ClusterError) -> bool {
    matches!(
        error,
        ClusterError::Consensus(ConsensusError::NoQuorum { .. } | ConsensusError::Unknown { .. })
            | ClusterError::Refused(Refusal::OldStart { .. })
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(name: &str) -> Template {
        let name = name.to_owned();
        Template { name, image: None, file_bytes: Some(1), node: None, damage: None, building: None, built: Vec::new() }
    }

    #[test]
    fn cluster_list_names_the_nodes_of_each_template() {
        let own = TemplatesAnswer { templates: vec![template("base")], ..TemplatesAnswer::default() };
        let others = vec![("node-1".to_owned(), Some(vec![template("base"), template("web")])), ("node-4".to_owned(), None)];
        let in_memory = [("web", "node-3"), ("base", "node-2")].map(|(name, node)| (name.to_owned(), node.to_owned()));
        let list = with_nodes(own, "node-2", others, in_memory.into());
        assert_eq!(list.nodes["base"], ["node-1", "node-2"]);
        assert_eq!(list.nodes["web"], ["node-1", "node-3"]);
        assert_eq!(list.unheard, ["node-4"]);
        let [web] = &list.elsewhere[..] else { panic!("{list:?}") };
        assert_eq!((web.name.as_str(), web.node.as_deref()), ("web", Some("node-1")));
    }

    #[test]
    fn refusal_right_after_a_restart_is_transient() {
        let node = NodeId::from_uuid(Uuid::nil());
        assert!(is_transient(&ClusterError::Refused(Refusal::OldStart { node, given: 1, current: 2 })));
        assert!(!is_transient(&ClusterError::Refused(Refusal::Revoked(node))));
    }
}
