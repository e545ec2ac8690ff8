//! The build cache. An entry is a template named `cache.HASH`, so it is stored, replicated and forked like any other.

use std::collections::HashMap;
use std::fs::File;
use std::sync::{Arc, Weak};
use std::time::{Instant, SystemTime};

use api::ErrorCode;
use api::wire::BuildEvent;
use catalog::Scope;
use control::catalog::{Kind, NamedImage, names};
use control::state::ImageKey;
use membership::{ClusterError, Membership, OperationError};
use node::NodeError;
use parking_lot::Mutex;
use serde::Serialize;
use storage::files::fetch_image;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use types::{Digest, FullName, Name};

use crate::{BUILD_TIMEOUT, Build, BuildError, Builds, uncancelled};

/// Number of steps that a node runs at once, if it has fewer CPUs.
const STEPS_MIN: usize = 4;
/// Name of the tenant's directory in which a file's modification time is the last use of the entry of that name.
pub(crate) const USED: &str = "used";

/// A template that a build continues from.
#[derive(Clone, Debug)]
pub(crate) struct Layer {
    pub(crate) name: FullName,
    pub(crate) digest: Digest,
}

/// Result of looking for an entry.
pub(crate) enum Claim {
    Hit(Layer),
    Miss(Slot),
}

/// The right to make an entry. Equal builds on this node wait until it is dropped.
pub(crate) struct Slot {
    pub(crate) name: FullName,
    _lock: OwnedMutexGuard<()>,
    _turn: OwnedSemaphorePermit,
}

pub(crate) struct Locks {
    names: Mutex<HashMap<FullName, Weak<tokio::sync::Mutex<()>>>>,
    turns: Arc<Semaphore>,
    /// When the entries that running builds may use were made.
    made: Mutex<HashMap<FullName, Instant>>,
}

impl Default for Locks {
    fn default() -> Self {
        let steps = node::cores::count().max(STEPS_MIN);
        Self { names: Mutex::default(), turns: Arc::new(Semaphore::new(steps)), made: Mutex::default() }
    }
}

impl Locks {
    pub(crate) fn of(&self, name: &FullName) -> Arc<tokio::sync::Mutex<()>> {
        let mut names = self.names.lock();
        names.retain(|_, lock| lock.strong_count() > 0);
        names.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let lock = Arc::default();
            names.insert(name.clone(), Arc::downgrade(&lock));
            lock
        })
    }
}

impl Build<'_> {
    /// Finds the entry that `key` describes, or reserves its name. `is_forced` removes an entry that is older than this
    /// build; a newer one is as fresh, and its maker is about to fork it. `step` is logged.
    pub(crate) async fn claim(&self, step: &str, key: &(impl Serialize + Sync), is_forced: bool) -> Result<Claim, BuildError> {
        let (builds, name) = (self.builds, self.name_of(key));
        let lock = builds.locks.of(&name);
        let lock = match Arc::clone(&lock).try_lock_owned() {
            Ok(lock) => lock,
            Err(_) => {
                (self.log)(BuildEvent::Progress("waiting for another build of the same step".to_owned()));
                lock.lock_owned().await
            }
        };
        self.mark_used(&name)?;
        let is_new = builds.locks.made.lock().get(&name).is_some_and(|made| *made > self.started);
        if let Some(layer) = builds.find_layer(&name).filter(|_| !is_forced || is_new) {
            self.report_step(step, true);
            return Ok(Claim::Hit(layer));
        }
        self.track().await?;
        self.report_step(step, false);
        let turn = self.turn().await?;
        // Only a name whose image is also an entry counts as a build, which a later build may replace.
        if let Some(old) = builds.find_layer(&name).filter(|_| builds.has_user_name(&name)) {
            let kept = self.name_of(&("named", old.digest.to_string()));
            self.mark_used(&kept)?;
            self.assign(kept.clone(), old, builds.known_digest(&kept)).await?;
        }
        // An entry whose nodes are down, or that was never published, would keep the name taken.
        if builds.known_digest(&name).is_some() {
            builds.templates.remove_if_present(self.caller, &name).await?;
        }
        Ok(Claim::Miss(Slot { name, _lock: lock, _turn: turn }))
    }

    fn mark_used(&self, entry: &FullName) -> Result<(), BuildError> {
        Ok(File::create(self.directory(USED)?.join(entry.name.as_str()))?.set_modified(SystemTime::now())?)
    }

    /// Waits until the node may run another step.
    pub(crate) async fn turn(&self) -> Result<OwnedSemaphorePermit, BuildError> {
        let turns = Arc::clone(&self.builds.locks.turns);
        if turns.available_permits() == 0 {
            (self.log)(BuildEvent::Progress("waiting for other builds on the node".to_owned()));
        }
        Ok(turns.acquire_owned().await.map_err(|_| NodeError::Panicked)?)
    }

    pub(crate) fn name_of(&self, key: &impl Serialize) -> FullName {
        let name = names::cache(Digest::of(&serde_json::to_vec(key).expect("keys are plain data")));
        FullName { tenant: self.tenant.clone(), name }
    }

    /// Returns a user's template as a layer.
    pub(crate) fn template(&self, name: &FullName) -> Result<Layer, BuildError> {
        let digest = self.builds.known_digest(name).ok_or_else(|| NodeError::UnknownTemplate { name: name.to_string() })?;
        Ok(Layer { name: name.clone(), digest })
    }

    /// Gives an entry's image a second name, in place of the build that had it. `replaces` is the image that had the name when
    /// this build began, which may since have lost its entry.
    pub(crate) async fn assign(&self, name: FullName, layer: Layer, replaces: Option<Digest>) -> Result<(), BuildError> {
        let (builds, caller) = (self.builds.clone(), self.caller.clone());
        let entry = layer.clone();
        let assigning = uncancelled(async move {
            let _lock = builds.locks.of(&name).lock_owned().await;
            let old = builds.known_digest(&name);
            if old != replaces {
                builds.replaceable(&name)?;
            }
            // An interrupted build may have published the name without storing it.
            if old == Some(layer.digest) && builds.files.stored_digest(&name) == old {
                return Ok(());
            }
            let key = ImageKey { tenant: name.tenant.clone(), digest: layer.digest };
            if builds.files.stored_digest(&layer.name) != Some(layer.digest) {
                let state = builds.local.member()?.consensus.stale();
                let _hold = builds.files.hold(Scope::Copy(layer.name.clone())).await;
                let image = NamedImage { name: layer.name.clone(), digest: layer.digest };
                fetch_image(builds.local.host(), &state, image, &holders(&state, &key)).await?;
            }
            if builds.files.stored_digest(&layer.name) != Some(layer.digest) {
                return Err(BuildError::Replaced(layer.name));
            }
            if old.is_some() {
                return Ok(builds.templates.replace_template(&caller, &name, layer.name, layer.digest).await?);
            }
            let named = name.clone();
            let naming = builds.templates.make_template(&name, move |service| {
                service.images().template_held(&layer.name)?;
                service.images().store_image(&named, &key)
            });
            Ok(naming.await?)
        });
        assigning.await.map_err(|error| self.builds.unless_replaced(&entry, error))
    }
}

fn holders(state: &control::State, key: &ImageKey) -> Vec<types::NodeId> {
    state.images.get(key).map(|image| state.settled_and_up(image).collect()).unwrap_or_default()
}

impl Builds {
    /// Checks that a name is unused, or names the result of an earlier build. Returns that result.
    pub(crate) fn replaceable(&self, name: &FullName) -> Result<Option<Digest>, BuildError> {
        let digest = self.known_digest(name);
        if Kind::of(&name.name) == Kind::Cache
            || digest.is_some_and(|digest| !self.names_of(name, digest).iter().any(|name| Kind::of(name) == Kind::Cache))
        {
            return Err(ClusterError::NameTaken(name.clone()).into());
        }
        Ok(digest)
    }

    /// Returns `error`, or [`BuildError::Replaced`] if the layer's name no longer points at its image.
    pub(crate) fn unless_replaced(&self, layer: &Layer, error: BuildError) -> BuildError {
        if self.known_digest(&layer.name) == Some(layer.digest) { error } else { BuildError::Replaced(layer.name.clone()) }
    }

    /// Returns an entry, if it exists and a node that is up has it.
    pub(crate) fn find_layer(&self, name: &FullName) -> Option<Layer> {
        let key = ImageKey { tenant: name.tenant.clone(), digest: self.digest_of_name(name)? };
        let is_available = self.files.stored_digest(name) == Some(key.digest)
            || self.local.member().is_ok_and(|member| !holders(&member.consensus.stale(), &key).is_empty());
        is_available.then(|| Layer { name: name.clone(), digest: key.digest })
    }

    /// Returns the entry that has just been saved in a slot. If another node has published the same entry first, returns that
    /// one and removes this node's.
    pub(crate) async fn saved_layer(&self, slot: &Slot, saved: Result<(), OperationError>) -> Result<Layer, BuildError> {
        if saved.as_ref().is_err_and(|error| !matches!(error.api_code(), ErrorCode::NameTaken | ErrorCode::Refused)) {
            saved.clone()?;
        }
        if let Ok(member) = self.local.member() {
            let published = Membership::template(&*member.read().await?, &slot.name);
            if let Some(own) = self.files.stored_digest(&slot.name).filter(|own| Some(*own) != published) {
                let name = slot.name.clone();
                self.local.host().run_mutating(move |service| service.images().remove_outdated(&name, own)).await?;
            }
        }
        let mut made = self.locks.made.lock();
        made.retain(|_, made| made.elapsed() < BUILD_TIMEOUT);
        made.insert(slot.name.clone(), Instant::now());
        drop(made);
        let unknown = || NodeError::UnknownTemplate { name: slot.name.to_string() }.into();
        Ok(self.find_layer(&slot.name).ok_or_else(|| saved.err().unwrap_or_else(unknown))?)
    }

    /// Returns the image that a name points at in the cluster, or on a node without a cluster.
    pub(crate) fn digest_of_name(&self, name: &FullName) -> Option<Digest> {
        match self.local.member() {
            Ok(member) => Membership::template(&member.consensus.stale(), name),
            Err(_) => self.files.stored_digest(name),
        }
    }

    /// Also finds a template that only this node knows, such as one from before it joined the cluster.
    pub(crate) fn known_digest(&self, name: &FullName) -> Option<Digest> {
        self.digest_of_name(name).or_else(|| self.files.stored_digest(name))
    }

    /// Returns all names of an image in the tenant of `like`.
    fn names_of(&self, like: &FullName, digest: Digest) -> Vec<Name> {
        match self.local.member() {
            Ok(member) if self.digest_of_name(like).is_some() => {
                member.consensus.stale().templates.names_of(&like.tenant, digest).cloned().collect()
            }
            _ => self.local.store().names_of(&like.tenant, digest).into_iter().map(|entry| entry.name.name).collect(),
        }
    }

    /// Returns whether a template's image also has a name that a user gave it.
    pub(crate) fn has_user_name(&self, name: &FullName) -> bool {
        self.known_digest(name)
            .is_some_and(|digest| !self.names_of(name, digest).iter().all(|name| Kind::of(name) == Kind::Cache))
    }
}
