//! Saving, importing, exporting, listing, replacing and removing templates. In a cluster their names are replicated to all nodes.

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use api::wire::{ClusterEvent, Template, TemplatesAnswer};
use api::{Caller, ErrorCode};
use catalog::{Deletion, Hold, Scope};
use consensus::ConsensusError;
use control::catalog::{COPIES, Kind, names};
use control::command::{Command, NewCheckpoint, Refusal};
use control::state::{HistoryStep, ImageKey, Life, State};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use membership::background::run_to_completion;
use membership::forward::lost_others;
use membership::peers::{self, Call, CallError, Message};
use membership::placing::name_of;
use membership::{ClusterError, LocalNode, Membership, OperationError};
use node::engine::named::{Archive, damaged_template};
use node::engine::{EngineError, ErrorKind};
use node::history::image_state;
use node::service::{HeldImage, TemplateView};
use node::{NodeError, Service, view};
use serde::{Deserialize, Serialize};
use tenants::quotas::Quotas;
use tokio::time::Instant;
use types::{Digest, FullName, Name, NodeId};

use crate::bucket::BucketTier;
use crate::files::{StoredFiles, facts_of};
use crate::import::{Importer, blocking};
use crate::parts::check_not_a_part;
use crate::references::search;
use crate::volumes::Volumes;

/// Time for which publishing a new template to the cluster is retried.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between attempts to publish a new template to the cluster.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout for other nodes to delete their files of a removed template.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for another node to keep a template as a base of diffs, which includes publishing its name.
const KEEP_TIMEOUT: Duration = Duration::from_secs(40);

/// Timeout for other nodes to list their templates.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// The stamp of a base of diffs on a node outside a cluster, which has no log to list it.
pub(crate) const BASE_STAMP: &str = "base of diffs";

/// Asks a node that has this template to keep its image as a base of diffs.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeepRequest(ImageKey, Name);

impl Message for KeepRequest {
    const PATH: &'static str = "/v1/between/bases";
    type Response = ();
}

/// Location of a template's archive.
pub enum Export {
    /// This node has the template.
    Local(Archive),
    /// Only another node has the template.
    Remote(NodeId),
}

/// The image of a checkpoint, which is in this node's store, and waits for [`Templates::publish_checkpoint`].
pub struct StoredCheckpoint {
    name: FullName,
    hold: Option<Hold>,
}

/// Timeouts for other nodes' responses. `SURVEY_TIMEOUT` applies to listing and forking, which can proceed without a response.
/// The timeout below it applies to finding the node that has a template's file.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which a list uses this node's replica of the state as it is.
const FRESH_STATE_TIMEOUT: Duration = Duration::from_millis(500);
const FIND_TIMEOUT: Duration = Duration::from_secs(3);

/// Operations on templates.
#[derive(derive_new::new)]
pub struct Templates {
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    files: Arc<StoredFiles>,
    bucket: Arc<BucketTier>,
    importer: Arc<Importer>,
    volumes: Arc<Volumes>,
}

impl Templates {
    /// Describes a template. If this node lacks the template and `is_local_only` is false, asks a node that has the template's
    /// file.
    ///
    /// # Errors
    /// [`NodeError::UnknownTemplate`] if it is not found; other errors if the store cannot be read.
    pub async fn show_template(&self, name: &FullName, is_local_only: bool) -> Result<Template, OperationError> {
        let named = name.clone();
        match self.local.host().run_read_only(move |service| service.images().template(&named)).await {
            Err(unknown @ NodeError::UnknownTemplate { .. }) if !is_local_only => {
                let (_, template) = self.find_remote_template(name).await?.ok_or(unknown)?;
                Ok(template)
            }
            view => Ok(self.describe_template(&view?)),
        }
    }

    /// Lists the caller's templates on all nodes, with the nodes that have each. Outside a cluster, and for a forwarded request,
    /// this is the same as [`Self::list_templates`].
    ///
    /// # Errors
    /// [`OperationError`] if this node's store cannot be read. The response names other nodes that did not respond.
    pub async fn list_cluster_templates(&self, caller: &Caller, is_forwarded: bool) -> Result<TemplatesAnswer, OperationError> {
        let Some(member) = self.local.member().ok().filter(|_| !is_forwarded) else {
            return self.list_templates(caller, is_forwarded).await;
        };
        let call = peers::templates().by(caller);
        let (list, responses) = tokio::join!(self.list_templates(caller, false), member.call_others(&call, LIST_TIMEOUT));
        let state = member.consensus.stale();
        let mut lists: std::collections::BTreeMap<NodeId, _> =
            lost_others(member).into_iter().map(|node| (node, None)).collect();
        lists.extend(responses.into_iter().map(|(node, list)| (node, list.ok().map(|list| list.templates))));
        let others = lists.into_iter().map(|(node, templates)| (name_of(&state, node), templates)).collect();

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
        let opening = self.local.host().run_read_only(move |service| match service.images().damage(&named) {
            // Refuse to export a damaged file: the user would rely on a backup that cannot be imported.
            Some(damage) => Err(damaged_template(&named, &damage).into()),
            None => service.images().export_template(&named),
        });
        match opening.await {
            Err(unknown @ NodeError::UnknownTemplate { .. }) if !is_local_only => {
                let (node, _) = self.find_remote_template(name).await?.ok_or(unknown)?;
                Ok(Export::Remote(node))
            }
            archive => Ok(Export::Local(archive?)),
        }
    }

    /// Creates a template by calling `make`. In a cluster the name must be unused, and the new template is then published to
    /// the other nodes. If publishing fails, the template stays on this node.
    pub async fn make_template<T: Send + 'static>(
        &self,
        name: &FullName,
        make: impl FnOnce(&Service) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, OperationError> {
        check_not_reserved(name)?;
        self.make_image(name, make).await
    }

    /// Like [`Self::make_template`], also for a reserved name.
    pub async fn make_image<T: Send + 'static>(
        &self,
        name: &FullName,
        make: impl FnOnce(&Service) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, OperationError> {
        if self.is_named(name).await? {
            return Err(ClusterError::NameTaken(name.clone()).into());
        }
        let (made, hold) = self.store_image(name, make).await?;
        // Another node may have taken the name meanwhile. Without a quorum, publishing tries for longer than this read.
        if let Ok((Some(other), _)) = self.template_status(name).await
            && self.local.service().images().stored_digest(name) != Some(other)
        {
            return Err(ClusterError::NameTaken(name.clone()).into());
        }
        self.volumes.record_mounted(name).await?;
        self.publish(name, hold, None).await?;
        Ok(made)
    }

    /// Stores the image of a checkpoint by calling `make`. The checkpoint's ID is new, so no other node can have its name.
    pub async fn store_checkpoint<T: Send + 'static>(
        &self,
        name: &FullName,
        make: impl FnOnce(&Service) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<(T, StoredCheckpoint), OperationError> {
        let (made, hold) = self.store_image(name, make).await?;
        self.volumes.record_mounted(name).await?;
        Ok((made, StoredCheckpoint { name: name.clone(), hold }))
    }

    /// Reads the cluster's state. Like publishing, this waits a while for a quorum, so that an election does not waste a stored image.
    pub async fn read_to_publish(&self) -> Result<Arc<State>, ClusterError> {
        let deadline = Instant::now() + PUBLISH_TIMEOUT;
        loop {
            match self.local.member()?.read().await {
                Err(error) if is_transient(&error) && Instant::now() < deadline => {
                    tokio::time::sleep(PUBLISH_RETRY_DELAY).await
                }
                read => return read,
            }
        }
    }

    /// Records a checkpoint and its image in one log entry.
    pub async fn publish_checkpoint(&self, stored: StoredCheckpoint, checkpoint: NewCheckpoint) -> Result<(), OperationError> {
        self.publish(&stored.name, stored.hold, Some(checkpoint)).await
    }

    /// Returns the result of `make`, and the hold that keeps its file until the log lists it.
    async fn store_image<T: Send + 'static>(
        &self,
        name: &FullName,
        make: impl FnOnce(&Service) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<(T, Option<Hold>), OperationError> {
        let hold = self.files.hold(Scope::New(name.clone())).await;
        let made = self.local.host().run_mutating(move |service| make(service).inspect(|_| service.trim_images())).await?;
        Ok((made, hold))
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
        self.quotas.check_storage_quota(&name.tenant).await?;
        let named = name.clone();
        let is_damaged_here = self.local.host().run_mutating(move |service| Ok(service.images().is_damaged(&named))).await?;
        let (digest, is_lost) = self.template_status(name).await?;
        if digest.is_some() && !is_lost && !is_damaged_here {
            return Err(ClusterError::NameTaken(name.clone()).into());
        }
        // If all files of a template are corrupt, another template may take its name. This requires all nodes to be up, since a
        // node that is down may have an intact file.
        let are_all_up =
            self.local.member().is_ok_and(|member| member.consensus.stale().nodes.values().all(|node| node.life == Life::Up));
        let is_damaged = digest.is_some() && are_all_up && self.check_undamaged(name).await.is_err();
        let named = name.clone();
        let expected = digest.filter(|_| !is_damaged);
        let hold = self.files.hold(Scope::New(name.clone())).await;
        let importing = self.local.host().run_mutating(move |service| {
            let images = service.images();
            let mut import_expected = || -> Result<bool, NodeError> {
                images.import_template(&named, &mut archive)?;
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
            (true, _) => {
                self.add_mounted(name).await?;
                self.publish(name, hold, None).await
            }
            (false, true) => Err(ClusterError::NameTakenByLostTemplate(name.clone()).into()),
            (false, false) => Err(ClusterError::NameTaken(name.clone()).into()),
        }
    }

    /// Records the volumes that an imported template has mounted. If that fails, the template is removed.
    async fn add_mounted(&self, name: &FullName) -> Result<(), OperationError> {
        let store = Arc::clone(self.local.store());
        let named = name.clone();
        let image = blocking(move || store.open_image(&named)).await?;
        let Err(error) = self.importer.add_mounted(&image).await else { return Ok(()) };
        let named = name.clone();
        self.local.host().run_mutating(move |service| service.images().remove_template(&named)).await?;
        Err(error)
    }

    /// Removes a template; in a cluster, its name and its files on all nodes. With `is_forwarded`, another node has already
    /// removed or replaced the name, and this node removes only its file.
    ///
    /// # Errors
    /// [`NodeError::UnknownTemplate`] if no node has it; other errors if it is part of another object, there is no quorum, or
    /// the file cannot be removed.
    pub async fn remove_template(&self, caller: &Caller, name: &FullName, is_forwarded: bool) -> Result<(), OperationError> {
        if !is_forwarded && let Ok(member) = self.local.member() {
            let state = member.read().await?;
            check_not_a_part(&state, name)?;
        }
        if self.local.member().is_err() {
            crate::parts::check_not_saved(self.local.store(), name)?;
        }
        self.remove(caller, name, is_forwarded).await
    }

    async fn remove(&self, caller: &Caller, name: &FullName, is_forwarded: bool) -> Result<(), OperationError> {
        // If a new template has the name, only the file of an earlier one is removed.
        if is_forwarded && self.is_named(name).await? {
            return self.remove_if_outdated(name).await;
        }
        if !is_forwarded {
            self.keep_for_machines(name).await;
            self.bucket.remove_from_bucket(name).await?;
        }
        let was_the_clusters = !is_forwarded && self.unpublish(name, caller).await?;
        let removing = name.clone();
        match self.local.host().run_mutating(move |service| service.images().remove_template(&removing)).await {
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

    /// Keeps the image of a template that is about to be removed, if it has no other name and is the base of a machine's diff.
    /// A failure is only logged: a full store must not prevent a removal.
    pub(crate) async fn keep_for_machines(&self, name: &FullName) {
        if let Err(error) = self.keep_if_referenced(name).await {
            tracing::warn!(%name, %error, "cannot keep a removed template for its machines; their diffs will need a base");
        }
    }

    async fn keep_if_referenced(&self, name: &FullName) -> Result<(), OperationError> {
        if Kind::of(&name.name) == Kind::Checkpoint {
            return Ok(());
        }
        let stored = self.files.stored_digest(name);
        let state = match self.local.member() {
            Ok(member) => Some(member.read().await?),
            Err(_) => None,
        };
        let digest = match &state {
            Some(state) => Membership::template(state, name),
            None => stored,
        };
        let Some(digest) = digest else { return Ok(()) };
        let names: Vec<Name> = match state {
            Some(state) => state.templates.names_of(&name.tenant, digest).cloned().collect(),
            None => self.local.store().names_of(&name.tenant, digest).into_iter().map(|entry| entry.name.name).collect(),
        };
        if names.iter().any(|other| *other != name.name && Kind::of(other) != Kind::Checkpoint) {
            return Ok(());
        }
        let found = search(&self.local, BTreeSet::from([image_state(&name.tenant, digest)])).await?;
        // A slow or restarting node counts as a reference. A lost one does not, or every template would be kept.
        let state = self.local.stale_state();
        let may_refer = |(node, _): &(NodeId, CallError)| state.nodes.get(node).is_some_and(|node| node.life != Life::Lost);
        if !found.unused.is_empty() && !found.failures.iter().any(may_refer) {
            return Ok(());
        }
        let request = KeepRequest(ImageKey { tenant: name.tenant.clone(), digest }, name.name.clone());
        let mut kept = self.save_as_base(&request).await;
        let Ok(member) = self.local.member() else { return kept };
        let holders = state.images.get(&request.0).map(|image| state.settled_and_up(image).collect::<Vec<_>>());
        for node in holders.into_iter().flatten().filter(|node| *node != member.node()) {
            if kept.is_err() {
                kept = member.call(node, &Call::of(&request), KEEP_TIMEOUT).await.map_err(OperationError::from);
            }
        }
        kept
    }

    /// Gives the image of a template on this node the name of a base. Does nothing if it has no disk, and so no diffs.
    ///
    /// # Errors
    /// Fails if this node lacks the template, the store cannot be written, or there is no quorum.
    pub async fn save_as_base(&self, KeepRequest(key, name): &KeepRequest) -> Result<(), OperationError> {
        let id = image_state(&key.tenant, key.digest);
        let base = names::checkpoint(&key.tenant, id);
        let template = FullName { tenant: key.tenant.clone(), name: name.clone() };
        let store = Arc::clone(self.local.store());
        let entry = store.entry(&template).filter(|entry| entry.digest == Some(key.digest));
        let entry = entry.ok_or_else(|| NodeError::UnknownTemplate { name: template.to_string() })?;
        let loading = self.local.host().run_mutating(move |service| {
            let held = service.images().template_held(&template)?;
            Ok(service.images().image(&held.id.to_string())?.image.facts.class.disk().is_some())
        });
        if !loading.await? {
            return Ok(());
        }
        let named = base.clone();
        // Only a name is written. An image that is still being pulled stays incomplete.
        let naming = self.make_image(&base, move |_| match (store.entry(&named), entry.origin) {
            (Some(_), _) => Ok(()),
            (None, Some(origin)) => Ok(store.open_image(&entry.name)?.save_incomplete_as(&named, &origin)?),
            (None, None) => Ok(store.open_image(&entry.name)?.save_as(&named)?),
        });
        match naming.await {
            Ok(()) | Err(OperationError::Cluster(ClusterError::NameTaken(_))) => {}
            Err(error) => return Err(error),
        }
        let Ok(member) = self.local.member() else { return self.mark_as_base(&base).await };
        member
            .propose_with(None, Command::History { node: member.node(), step: HistoryStep::add_base(id, base.tenant) })
            .await?;
        Ok(())
    }

    /// Outside a cluster, marks an image as a base of diffs, which is removed once no machine refers to it.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn mark_as_base(&self, name: &FullName) -> Result<(), OperationError> {
        let (name, digest) = (name.clone(), self.files.stored_digest(name));
        let marking = self.local.host().run_mutating(move |service| {
            digest.map_or(Ok(()), |digest| Ok(service.images().store().set_stamp(&name, digest, BASE_STAMP.to_owned())?))
        });
        Ok(marking.await?)
    }

    /// Checks that neither the cluster nor this node has a template of this name.
    pub async fn check_unused(&self, name: &FullName) -> Result<(), OperationError> {
        let named = name.clone();
        if self.is_named(name).await? {
            return Err(ClusterError::NameTaken(name.clone()).into());
        }
        if self.local.host().run_read_only(move |service| Ok(service.images().template(&named).is_ok())).await? {
            let (message, remedy) = (format!("template {name} already exists"), ClusterError::NameTaken(name.clone()).remedy());
            return Err(NodeError::Engine(EngineError { kind: ErrorKind::NameTaken, message, remedy }).into());
        }
        Ok(())
    }

    /// Records an event of a template, on a node without a cluster. In a cluster the leader does that.
    fn record_alone(&self, kind: &str, name: &FullName) {
        if self.local.member().is_err() && Kind::of(&name.name).is_template() {
            self.local
                .event_log()
                .record(ClusterEvent { name: Some(name.to_string()), ..ClusterEvent::new(kind, Some(&name.tenant)) });
        }
    }

    async fn is_named(&self, name: &FullName) -> Result<bool, OperationError> {
        let Ok(member) = self.local.member() else { return Ok(false) };
        Ok(Membership::template(&*member.read().await?, name).is_some())
    }

    /// Returns the digest of the cluster's template of this name, if any, and whether the template is lost, meaning that no
    /// running node has a complete copy.
    async fn template_status(&self, name: &FullName) -> Result<(Option<Digest>, bool), OperationError> {
        let Ok(member) = self.local.member() else { return Ok((None, false)) };
        let state = member.read().await?;
        let Some(digest) = Membership::template(&state, name) else { return Ok((None, false)) };
        let image = state.images.get(&ImageKey { tenant: name.tenant.clone(), digest });
        Ok((Some(digest), image.is_none_or(|image| state.settled_and_up(image).next().is_none())))
    }

    /// Publishes a template of this node to the cluster; does nothing outside a cluster. Retries for a while if there is no
    /// quorum.
    async fn publish(
        &self,
        name: &FullName,
        hold: Option<Hold>,
        checkpoint: Option<NewCheckpoint>,
    ) -> Result<(), OperationError> {
        let named = name.clone();
        let publishing = async {
            self.publish_image(name, checkpoint, move |service| service.images().template_held(&named)).await?;
            self.files.adopt_stored(name).await;
            Ok(())
        };
        match hold {
            Some(hold) => hold.record(publishing).await,
            None => publishing.await,
        }
    }

    /// Like [`Self::publish`], for the image that `find` returns.
    async fn publish_image(
        &self,
        name: &FullName,
        checkpoint: Option<NewCheckpoint>,
        find: impl FnOnce(&Service) -> Result<HeldImage, NodeError> + Send + 'static,
    ) -> Result<(), OperationError> {
        self.record_alone("template.created", name);
        let Ok(member) = self.local.member() else { return Ok(()) };
        let describing = self.local.host().run_mutating(move |service| {
            let image = find(service)?;
            Ok((facts_of(service, &image), image))
        });
        let (facts, image) = describing.await?;
        // Prefer the image metadata that the cluster has already recorded: an image that was loaded from a file may have a
        // different size in memory.
        let facts = member.consensus.stale().images.get(&image.key).map_or(facts, |known| known.facts.clone());
        let deadline = Instant::now() + PUBLISH_TIMEOUT;
        let mut once = member.consensus.new_key();
        let mut unknown = None;
        loop {
            let published = member.publish(name, image.key.digest, facts.clone(), checkpoint.clone(), once.id()).await;
            if checkpoint.is_some() && matches!(published, Err(ClusterError::Refused(_))) {
                // The log would repeat the refusal for this key.
                once = member.consensus.new_key();
            }

            match published {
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
        let Ok(member) = self.local.member() else { return Ok(false) };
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

    /// Converts a template on this node to its API representation.
    #[must_use]
    pub fn describe_template(&self, template: &TemplateView) -> Template {
        let node = self.local.member().ok().map(|member| member.name().to_string());
        Template { node, damage: self.local.service().images().damage(&template.name), ..view::template(template) }
    }

    /// Lists the caller's templates on this node. Unless the request was forwarded, adds the cluster's templates on other
    /// nodes.
    ///
    /// # Errors
    /// [`OperationError`] if this node's store cannot be read.
    pub async fn list_templates(&self, caller: &Caller, is_forwarded: bool) -> Result<TemplatesAnswer, OperationError> {
        let mut here = self.local.host().run_read_only(|service| service.images().templates()).await?;
        here.retain(|view| caller.sees(&view.name.tenant) && Kind::of(&view.name.name).is_template());
        let templates = here.iter().map(|view| self.describe_template(view)).collect();
        let mut answer = TemplatesAnswer { templates, ..TemplatesAnswer::default() };
        let Some(member) = self.local.member().ok().filter(|_| !is_forwarded) else { return Ok(answer) };
        // The list must have a template that another node has just built, but is also wanted without a quorum.
        let state = tokio::time::timeout(FRESH_STATE_TIMEOUT, member.read()).await.ok().and_then(Result::ok);
        let state = state.unwrap_or_else(|| member.consensus.stale());
        let local: BTreeSet<&FullName> = here.iter().map(|view| &view.name).collect();
        let missing: BTreeSet<String> = state
            .templates
            .keys()
            .map(|(tenant, name)| FullName { tenant: tenant.clone(), name: name.clone() })
            .filter(|name| caller.sees(&name.tenant) && Kind::of(&name.name).is_template() && !local.contains(name))
            .map(|name| name.to_string())
            .collect();
        if missing.is_empty() {
            return Ok(answer);
        }
        for (node, there) in get_from_others(member, &peers::templates(), SURVEY_TIMEOUT).await {
            for template in there.templates.into_iter().filter(|template| missing.contains(&template.name)) {
                answer.elsewhere.push(Template { node: Some(name_of(&state, node)), ..template });
            }
        }
        let found: BTreeSet<String> = answer.elsewhere.iter().map(|template| template.name.clone()).collect();
        for name in missing {
            if !found.contains(&name) {
                let (image, building, built) = (None, None, Vec::new());
                answer.elsewhere.push(Template { name, image, file_bytes: None, node: None, damage: None, building, built });
            }
        }
        // Several nodes may have a template. List it once, with an intact file if there is one.
        answer.elsewhere.sort_by(|one, other| (&one.name, one.damage.is_some()).cmp(&(&other.name, other.damage.is_some())));
        answer.elsewhere.dedup_by(|later, first| later.name == first.name);
        Ok(answer)
    }

    /// Finds another node that has a cluster template's file, preferring an intact file. Returns that node's description of it.
    pub(crate) async fn find_remote_template(&self, name: &FullName) -> Result<Option<(NodeId, Template)>, ClusterError> {
        let Ok(member) = self.local.member() else { return Ok(None) };
        match member.read().await {
            Ok(state) => Ok(Self::ask_holders(member, &state, name).await),
            // Without a quorum, a template that is not found may still exist.
            Err(error) => Self::ask_holders(member, &member.consensus.stale(), name).await.map(Some).ok_or(error),
        }
    }

    async fn ask_holders(member: &Membership, state: &control::State, name: &FullName) -> Option<(NodeId, Template)> {
        let image = state.images.get(&ImageKey { tenant: name.tenant.clone(), digest: Membership::template(state, name)? });
        let call = peers::template(name);
        // The oldest holders keep the file. Other nodes may have one that they cannot offer, such as a damaged one.
        let mut holders: Vec<NodeId> = image.into_iter().flat_map(|image| state.settled_and_up(image)).collect();
        holders.sort_by_key(|node| image.map(|image| image.holders[node].epoch));
        let (call, timeout) = (&call, member.timing.stretch(FIND_TIMEOUT));
        let ask = |node| async move { Some((node, member.call(node, call, timeout).await.ok()?)) };
        let asked: FuturesUnordered<_> =
            holders.into_iter().filter(|node| *node != member.node()).take(COPIES).map(ask).collect();
        let intact = asked.filter_map(|found| std::future::ready(found.filter(|(_, template)| template.damage.is_none())));
        let mut found: Vec<(NodeId, Template)> = intact.take(1).collect().await;
        if found.is_empty() {
            found = get_from_others(member, call, FIND_TIMEOUT).await;
        }
        let (node, template) = found.into_iter().min_by_key(|(_, template)| template.damage.is_some())?;
        Some((node, Template { node: Some(name_of(state, node)), ..template }))
    }

    /// Checks that a cluster template is not known to be damaged. It is damaged if no node has it in memory, and all of its
    /// files on reachable nodes are damaged.
    ///
    /// # Errors
    /// [`NodeError::Engine`] with the damage, and the node that has the file.
    pub async fn check_undamaged(&self, name: &FullName) -> Result<(), NodeError> {
        let Ok(member) = self.local.member() else { return Ok(()) };
        let state = member.consensus.stale();
        let Some(digest) = Membership::template(&state, name) else { return Ok(()) };
        let image = state.images.get(&ImageKey { tenant: name.tenant.clone(), digest });
        if image.is_some_and(|image| state.settled_and_up(image).next().is_some()) {
            return Ok(());
        }
        let named = name.clone();
        let here = self.local.host().run_read_only(move |service| service.images().template(&named)).await.ok();
        let mut files = get_from_others(member, &peers::template(name), SURVEY_TIMEOUT).await;
        files.extend(here.map(|view| (member.node(), self.describe_template(&view))));
        let damages: Option<Vec<_>> = files.into_iter().map(|(node, file)| Some((node, file.damage?))).collect();
        match damages.unwrap_or_default().pop() {
            Some((node, damage)) => Err(damaged_template(name, &format!("on {}, {damage}", name_of(&state, node))).into()),
            None => Ok(()),
        }
    }

    /// Points an existing name at the image `digest`, which has the name `source` in this node's store.
    pub async fn replace_template(
        &self,
        caller: &Caller,
        name: &FullName,
        source: FullName,
        digest: Digest,
    ) -> Result<(), OperationError> {
        // The open image stays in the store, even if `source` is removed meanwhile.
        let opening = self.local.host().run_mutating(move |service| {
            let held = service.images().template_held(&source)?;
            let image = service.images().store().find_image(&source.tenant, digest)?;
            let image = image.filter(|_| held.key.digest == digest);
            let image = image.ok_or_else(|| NodeError::UnknownTemplate { name: source.to_string() })?;
            image.fetch_missing(None, &mut |_, _| true)?;
            Ok((held, image))
        });
        let (held, image) = opening.await?;
        let _hold = self.files.hold(Scope::Copy(name.clone())).await;
        // Publish before storing, so that a crash in between leaves this node with the image that is outdated.
        self.publish_image(name, None, |_| Ok(held)).await?;
        let named = name.clone();
        let replaced = self.local.host().run_mutating(move |service| service.images().replace_template(&named, &image)).await;
        if let Ok(member) = self.local.member() {
            remove_from_others(member, caller, name).await;
            // The name may have been removed or moved again before this node stored it.
            self.remove_if_outdated(name).await?;
        }
        Ok(replaced?)
    }

    /// Removes a name from this node's store, unless it points at the same image in the cluster.
    async fn remove_if_outdated(&self, name: &FullName) -> Result<(), OperationError> {
        // Look at the store first: a name that is stored after the read may be newer than the state.
        let Some(stored) = self.files.stored_digest(name) else { return Ok(()) };
        if Membership::template(&*self.local.member()?.read().await?, name) == Some(stored) {
            return Ok(());
        }
        let named = name.clone();
        self.local.host().run_mutating(move |service| service.images().remove_outdated(&named, stored)).await?;
        tracing::info!(file = %name, kind = %Kind::of(&name.name), reason = %Deletion::Replaced, "deleted a file");
        Ok(())
    }

    /// Creates a template from a machine on this node, which keeps running. The template belongs to the machine's tenant. Returns
    /// once other nodes have their copies.
    ///
    /// # Errors
    /// Fails if the machine is not found, if a running program holds its variables without `allows_variables`, and otherwise like
    /// `Self::make_template`.
    pub async fn snapshot(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        name: Name,
        allows_variables: bool,
    ) -> Result<TemplateView, OperationError> {
        let id = self.local.service().machines().id_of(given, caller.tenant())?;
        let machine = self.local.machine(id)?;
        self.volumes.check_copyable(&machine).await?;
        let tenant = machine.tenant.clone();
        let image = machine.image;
        // The entry keeps the machine's ports open.
        drop(machine);

        self.quotas.check_storage_quota(&tenant).await?;
        self.local.until_settled(image).await?;
        let this = Arc::clone(self);
        let name = FullName { tenant, name };
        run_to_completion(async move {
            let named = name.clone();
            let making = this.make_template(&name, move |service| {
                service.admit_snapshot(id)?;
                service.snapshot(id, &named, allows_variables).and_then(|_| service.images().template(&named))
            });
            let template = making.await?;

            // A build can repeat a step whose cache entry is lost.
            if Kind::of(&name.name) != Kind::Cache {
                crate::files::wait_for_copies(&this.local, &name).await?;
            }
            Ok(template)
        })
        .await
    }

    /// Removes a template, even one that is part of another object. Returns whether it existed.
    pub async fn remove_if_present(&self, caller: &Caller, name: &FullName) -> Result<bool, OperationError> {
        match self.remove(caller, name, false).await {
            Err(OperationError::Node(NodeError::UnknownTemplate { .. })) => Ok(false),
            removed => removed.map(|()| true),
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
pub(crate) async fn remove_from_others(member: &Membership, caller: &Caller, name: &FullName) -> bool {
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

/// Calls all other nodes, and returns the successful responses that come in time.
async fn get_from_others<T>(member: &Membership, call: &Call<T>, timeout: Duration) -> Vec<(NodeId, T)> {
    let responses = member.call_others(call, member.timing.stretch(timeout)).await;
    responses.into_iter().filter_map(|(node, response)| Some((node, response.ok()?))).collect()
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
        let node = NodeId::from_uuid(uuid::Uuid::nil());
        assert!(is_transient(&ClusterError::Refused(Refusal::OldStart { node, given: 1, current: 2 })));
        assert!(!is_transient(&ClusterError::Refused(Refusal::Revoked(node))));
    }
}
