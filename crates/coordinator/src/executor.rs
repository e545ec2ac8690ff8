//! Connects the catalog's executor to this node's log, store and outputs, and to the other nodes.

use std::sync::Arc;
use std::time::Duration;

use catalog::{Deletion, Error, Executor, LocalFile, Log, Peers, Reply, Storage};
use control::catalog::{File, Kind, NamedImage, names};
use control::state::OutputGroup;
use control::{Command, CommandResponse, State};
use jobs::outputs::{self, blocking};
use jobs::results::OutputReader;
use membership::peers::{Call, CallError};
use membership::{ClusterError, Membership, OperationError};
use node::{Host, NodeError, Service};
use storage::files::{ConfirmRequest, fetch_image};
use storage::saved::{ResumedMachine, SavedMachine};
use storage::standby::StandbySaves;
use types::{Digest, FullName, NodeId};

/// Timeout for another node to read its whole copy.
const CONFIRM_TIMEOUT: Duration = Duration::from_mins(10);

/// This node, as the executor sees it.
struct ThisNode {
    host: Arc<Host>,
    member: Arc<Membership>,
    outputs: Arc<outputs::Store>,
    reader: OutputReader,
    saves: Arc<StandbySaves>,
}

/// The executor's view of its node.
#[expect(missing_docs, reason = "each trait describes its part")]
pub struct Interfaces {
    pub log: Arc<dyn Log>,
    pub storage: Arc<dyn Storage>,
    pub peers: Arc<dyn Peers>,
}

/// Creates the executor, and has the store ask it for the stamps of new names.
pub(crate) fn executor(
    host: &Arc<Host>,
    member: &Arc<Membership>,
    outputs: &Arc<outputs::Store>,
    saves: &Arc<StandbySaves>,
    wrap: impl FnOnce(Interfaces) -> Interfaces,
) -> Arc<Executor> {
    let node = Arc::new(ThisNode {
        host: Arc::clone(host),
        member: Arc::clone(member),
        outputs: Arc::clone(outputs),
        reader: OutputReader::new(Arc::clone(outputs), Arc::clone(member)),
        saves: Arc::clone(saves),
    });
    let Interfaces { log, storage, peers } = wrap(Interfaces { log: node.clone(), storage: node.clone(), peers: node });
    let executor = Executor::new(member.authority_digest(), member.node(), member.timing, log, storage, peers);
    let weak = Arc::downgrade(&executor);
    host.service().images().store().stamp_new_names(move |name| weak.upgrade()?.stamp_for(name));
    executor
}

/// Wakes the executor for each new template or checkpoint, whose request waits for its copies, until the runtime shuts down.
pub(crate) async fn watch_new_images(member: Arc<Membership>, executor: Arc<Executor>) {
    let mut changes = member.consensus.changes();
    // The other tables are let go, so that their changes need no copies.
    let tables = || {
        let state = member.consensus.stale();
        (state.templates.clone(), Arc::clone(&state.histories.checkpoints))
    };

    let (mut old_templates, mut old_checkpoints) = tables();
    loop {
        changes.next().await;
        let (templates, checkpoints) = tables();

        let has_template = templates.changes_since(&old_templates).any(|(_, before, _)| before.is_none());
        let has_checkpoint =
            !Arc::ptr_eq(&checkpoints, &old_checkpoints) && checkpoints.keys().any(|id| !old_checkpoints.contains_key(id));
        if has_template || has_checkpoint {
            executor.plan_soon();
        }

        old_templates = templates;
        old_checkpoints = checkpoints;
    }
}

fn failed(error: impl Into<OperationError>) -> Error {
    let error = error.into();
    Error { message: error.to_string(), remedy: error.remedy() }
}

impl ThisNode {
    fn work<T: Send + 'static>(&self, work: impl FnOnce(&Service) -> Result<T, NodeError> + Send + 'static) -> Reply<'_, T> {
        Box::pin(async move { self.host.work(work).await.map_err(failed) })
    }

    fn on_outputs(
        &self,
        work: impl FnOnce(&outputs::Store) -> Result<(), outputs::StoreError> + Send + 'static,
    ) -> Reply<'static, ()> {
        let outputs = Arc::clone(&self.outputs);
        Box::pin(async move { blocking(move || work(&outputs)).await.map_err(failed) })
    }
}

impl Log for ThisNode {
    fn stale(&self) -> Arc<State> {
        self.member.consensus.stale()
    }

    fn incarnation(&self) -> u64 {
        self.member.capacity.incarnation()
    }

    fn read(&self) -> Reply<'_, Arc<State>> {
        Box::pin(async move { self.member.read().await.map_err(failed) })
    }

    fn propose(&self, command: Command) -> Reply<'_, CommandResponse> {
        Box::pin(async move {
            match self.member.propose_with(None, command).await {
                Err(ClusterError::Refused(refusal)) => Ok(CommandResponse::Refused(refusal)),
                answer => answer.map_err(failed),
            }
        })
    }
}

impl Storage for ThisNode {
    fn files(&self) -> Reply<'_, Vec<LocalFile>> {
        let outputs = Arc::clone(&self.outputs);
        let saves = Arc::clone(&self.saves);
        let state = self.stale();
        self.work(move |service| {
            let store = service.images().store();
            let image = |store::Entry { name, digest, origin, stamp, .. }| LocalFile {
                is_damaged: digest.is_some_and(|digest| store.damage(&name.tenant, digest).is_some()),
                is_incomplete: origin.is_some(),
                file: File::Image(name),
                digest,
                stamp,
            };
            let job = |(job, stamp)| LocalFile {
                file: File::Outputs(job),
                digest: None,
                stamp,
                is_damaged: false,
                is_incomplete: false,
            };

            // The image of a saved machine is not the catalog's until the log lists it. That of a resumed one outlasts its entry.
            let mut entries = service.images().entries()?;
            entries.retain(|entry| !SavedMachine::owns(store, &entry.name) && !ResumedMachine::owns(store, &entry.name));
            entries.retain(|entry| !names::is_kept_disk(&entry.name.name));

            // Neither is that of a standby's save, which becomes a paused machine's in a recovery.
            let is_paused = |name: &FullName| {
                let paused = names::paused_machine(&name.name).and_then(|id| Some((id, state.paused.get(&id)?)));
                paused.is_some_and(|(id, paused)| names::paused(id, &paused.image) == *name)
            };
            entries.retain(|entry| !saves.owns(&entry.name) || is_paused(&entry.name));
            Ok(entries.into_iter().map(image).chain(outputs.jobs().into_iter().map(job)).collect())
        })
    }

    fn fetch(&self, image: NamedImage, sources: Vec<NodeId>) -> Reply<'_, ()> {
        if Kind::of(&image.name.name) == Kind::Volume {
            return self.work(move |service| Ok(service.volumes().copy(&image.key())?));
        }
        Box::pin(async move {
            let name = image.name.clone();
            // The name may belong to an image that is too corrupt to have a digest.
            self.work(
                move |service| {
                    if service.images().is_damaged(&name) { service.images().remove_template(&name) } else { Ok(()) }
                },
            )
            .await?;
            fetch_image(&self.host, &self.stale(), image, &sources).await.map_err(failed)
        })
    }

    fn fetch_outputs(&self, group: OutputGroup) -> Reply<'_, ()> {
        Box::pin(async move { self.reader.copy_group(group).await.map_err(failed) })
    }

    fn save(&self, image: NamedImage) -> Reply<'_, ()> {
        self.work(move |service| match service.images().stored_digest(&image.name) {
            Some(digest) if digest == image.digest => Ok(()),
            _ => service.images().store_image(&image.name, &image.key()),
        })
    }

    fn verify(&self, image: NamedImage) -> Reply<'_, ()> {
        self.work(move |service| {
            let unknown = || NodeError::UnknownTemplate { name: image.name.to_string() };
            let store = service.images().store();
            // An image that is still being pulled depends on its registry.
            let is_whole = store.entry(&image.name).is_some_and(|of| of.digest == Some(image.digest) && of.origin.is_none());
            if is_whole { Ok(store.open_image(&image.name)?.verify()?) } else { Err(unknown()) }
        })
    }

    fn announce(&self, image: NamedImage) -> Reply<'_, ()> {
        Box::pin(async move {
            let key = image.key();
            let held = self.work(move |service| service.images().template_held(&image.name)).await?;
            // The name may just have passed to another image, or have been removed.
            let facts = self.stale().images.get(&key).filter(|_| held.key == key).map(|image| image.facts.clone());
            let Some(facts) = facts else { return Ok(()) };
            self.member.claim(key, facts, self.incarnation()).await.map_err(failed)
        })
    }

    fn stamp(&self, file: File, digest: Option<Digest>, stamp: String) -> Reply<'_, ()> {
        match file {
            File::Image(name) => self
                .work(move |service| digest.map_or(Ok(()), |of| Ok(service.images().store().set_stamp(&name, of, stamp)?))),
            File::Outputs(job) => self.on_outputs(move |outputs| outputs.adopt_job(job)),
        }
    }

    fn set_aside(&self, image: NamedImage) -> Reply<'_, Option<FullName>> {
        self.work(move |service| service.images().set_aside(&image.name, image.digest))
    }

    fn delete(&self, file: File, digest: Option<Digest>, reason: Deletion) -> Reply<'_, ()> {
        let name = match file {
            File::Outputs(job) => return self.on_outputs(move |outputs| outputs.remove_job(job)),
            File::Image(name) if self.saves.owns(&name) => return Box::pin(std::future::ready(Ok(()))),
            File::Image(name) => name,
        };
        self.work(move |service| {
            let images = service.images();
            let is_template = !matches!(Kind::of(&name.name), Kind::Volume | Kind::Paused);
            match digest {
                Some(digest) if is_template && matches!(reason, Deletion::Replaced | Deletion::Surplus) => {
                    images.remove_outdated(&name, digest)
                }
                _ if images.store().entry(&name).is_none_or(|entry| entry.digest != digest) => Ok(()),
                _ if Kind::of(&name.name) == Kind::Volume => Ok(images.store().remove(&name)?),
                _ if is_template => images.remove_template(&name),
                _ => images.delete(&name),
            }
        })
    }
}

impl Peers for ThisNode {
    fn confirm_copy(&self, node: NodeId, image: NamedImage) -> Reply<'_, bool> {
        Box::pin(async move {
            let request = ConfirmRequest { image: image.key(), name: image.name.name };
            match self.member.call(node, &Call::of(&request), CONFIRM_TIMEOUT).await {
                Err(CallError::Cluster(error)) => Err(failed(error)),
                confirmed => Ok(confirmed.unwrap_or(false)),
            }
        })
    }
}
