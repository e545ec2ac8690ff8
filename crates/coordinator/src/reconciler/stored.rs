//! Tells the cluster what this node's store has: its templates, and its free space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::State;
use control::state::{ImageFacts, ImageKey, Sketch};
use futures_util::StreamExt;
use node::service::{HeldImage, expected_dirty};
use node::{NodeError, Service};
use types::{Digest, FullName};

use super::{RECONCILE_INTERVAL, Reconciler};
use crate::cache_names::is_cache_name;
use crate::error::ClusterError;

/// Number of templates that are announced at a time. Each announcement waits for a log entry to be committed.
const ANNOUNCE_CONCURRENCY: usize = 8;
/// Delay before a template is announced again, after an attempt that should have worked and after one that failed.
const REPEAT_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Minimum interval between two measurements of the store's free space.
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(5);
/// The free space is reported again when it has changed by 1/`FREE_SPACE_SHARE`. Each report is an entry in the Raft log.
const FREE_SPACE_SHARE: u64 = 4;

/// Returns the facts about an image that are reported to the cluster. Blocks, to read the manifest of a stored image.
#[must_use]
pub fn facts_of(service: &Service, image: &HeldImage) -> ImageFacts {
    let (profile, dirty_bytes) = (image.cpu.clone(), expected_dirty(image.ram_bytes));
    let Some(store) = service.images().store() else {
        return ImageFacts { profile, data_bytes: image.data_bytes, working_set_bytes: dirty_bytes, dirty_bytes };
    };
    let stored = store.find_image(&image.key.tenant, image.key.digest).ok().flatten();
    let sketch = match stored.and_then(|stored| stored.manifest().ok()) {
        Some(manifest) => {
            let extents = (0..manifest.head().regions.len()).flat_map(|region| manifest.data(region));
            Sketch::of(extents.map(|(_, digest)| digest))
        }
        // The sketch is only a hint. This one is related to no other.
        None => Sketch::of([image.key.digest]),
    };
    ImageFacts::stored(profile, image.data_bytes, dirty_bytes, sketch).with_vcpus(image.vcpus)
}

impl Reconciler {
    /// Announces the cluster templates that are in this node's store, until the runtime shuts down: all of them after a restart,
    /// and then each new copy. If a name was given to another image while this node was offline, renames the outdated image.
    pub(super) async fn announce_stored(self: Arc<Self>) {
        let mut not_before: BTreeMap<FullName, Instant> = BTreeMap::new();
        let mut foreign = BTreeSet::new();
        if let Err(error) = self.host.work(find_unreadable).await {
            tracing::warn!(?error, "cannot list the stored templates");
        }
        loop {
            tokio::time::sleep(RECONCILE_INTERVAL).await;
            // Before this incarnation is registered in the local replica, the replica's template names may be outdated.
            if !self.member.is_registered(&self.member.consensus.stale()) {
                continue;
            }
            let Ok(stored) = self.host.run_read_only(|service| service.images().stored_digests()).await else { continue };
            not_before.retain(|_, time| *time > Instant::now());
            let (mut outdated, mut unannounced) = (Vec::new(), BTreeMap::new());
            let state = self.member.consensus.stale();
            for (name, digest) in stored.into_iter().filter(|(name, _)| !not_before.contains_key(name)) {
                let key = ImageKey { tenant: name.tenant.clone(), digest };
                match state.templates.get(&(name.tenant.clone(), name.name.clone())) {
                    Some(listed) if *listed != digest => outdated.push((name, digest)),
                    Some(_) if self.should_announce(&state, &name, &key, &mut foreign) => drop(unannounced.insert(key, name)),
                    _ => {}
                }
            }
            drop(state);
            for (name, digest) in outdated {
                if !self.set_aside(&name, digest).await {
                    not_before.insert(name, Instant::now() + RETRY_DELAY);
                }
            }
            let announce = |(key, name): (ImageKey, FullName)| {
                let reconciler = Arc::clone(&self);
                async move {
                    let delay = reconciler.announce(&name, key).await;
                    (name, Instant::now() + delay)
                }
            };
            let announcing: Vec<_> = unannounced.into_iter().map(announce).collect();
            let announced: Vec<_> =
                futures_util::stream::iter(announcing).buffer_unordered(ANNOUNCE_CONCURRENCY).collect().await;
            not_before.extend(announced);
        }
    }

    /// Returns whether this node should become a holder of a template in its store. `foreign` has the images whose CPU was
    /// already reported as unsuitable.
    fn should_announce(&self, state: &State, name: &FullName, key: &ImageKey, foreign: &mut BTreeSet<ImageKey>) -> bool {
        let (Some(node), Some(image)) = (state.nodes.get(&self.member.node()), state.images.get(key)) else { return false };
        let is_listed = image.holders.get(&self.member.node()).is_some_and(|holder| holder.is_settled() || !holder.is_kept());
        let is_only_copy = image.settled().next().is_none();
        let is_wanted = match image.facts.is_stored() {
            // A draining node offers only what no other node has, so that it can be copied.
            true => is_only_copy || !node.is_draining,
            // Each holder of this image reserves memory for it.
            false => is_only_copy && node.is_open(),
        };
        if is_listed || !is_wanted || self.is_damaged(key) {
            return false;
        }
        let Err(error) = node.facts.check_runs(&image.facts.profile) else { return true };
        if foreign.insert(key.clone()) {
            tracing::warn!(%name, %error, remedy = error.remedy(), "a cluster template cannot run on this node's CPU");
        }
        false
    }

    /// Registers a stored template and announces it. Returns the time to wait before doing so again.
    async fn announce(&self, name: &FullName, key: ImageKey) -> Duration {
        let named = name.clone();
        match self.host.run_mutating(move |service| service.images().template_held(&named)).await {
            Ok(image) if image.key == key => {}
            // The name has just been given to another image.
            Ok(_) => return REPEAT_DELAY,
            Err(error) => {
                tracing::warn!(%name, ?error, "cannot load a cluster template; will retry");
                return if self.is_damaged(&key) { RETRY_DELAY } else { REPEAT_DELAY };
            }
        }
        let facts = self.member.consensus.stale().images.get(&key).map(|image| image.facts.clone());
        let Some(facts) = facts else { return REPEAT_DELAY };
        let incarnation = self.lock().incarnation;
        match self.member.claim(key, facts, incarnation).await {
            Ok(()) => tracing::info!(%name, "announced a cluster template"),
            Err(ClusterError::Refused(refusal)) => {
                tracing::warn!(%refusal, %name, remedy = refusal.remedy(), "the cluster refused a template from this node's store");
            }
            Err(error) => tracing::debug!(%error, %name, "cannot announce a template to the cluster; will retry"),
        }
        REPEAT_DELAY
    }

    /// Renames a stored image whose name the cluster uses for another. If a later build has replaced it, removes the name
    /// instead, since the image is still in the build cache. Returns whether that is settled.
    async fn set_aside(&self, name: &FullName, digest: Digest) -> bool {
        // The replica may predate the removal of an earlier template of this name, and the stored image may be its successor.
        let Ok(state) = self.member.read().await else { return true };
        if state.templates.get(&(name.tenant.clone(), name.name.clone())).is_none_or(|listed| *listed == digest) {
            return true;
        }
        let is_cached =
            state.templates.iter().any(|((tenant, other), of)| *of == digest && *tenant == name.tenant && is_cache_name(other));
        drop(state);
        let named = name.clone();
        if is_cached {
            let removed = self.host.run_mutating(move |service| service.images().remove_outdated(&named, digest)).await;
            return removed.inspect_err(|error| tracing::warn!(%name, ?error, "cannot remove an outdated template")).is_ok();
        }
        let renamed = self.host.run_mutating(move |service| service.images().set_aside(&named, digest)).await;
        match &renamed {
            Ok(None) => {}
            Ok(Some(aside)) => {
                tracing::warn!(%name, %aside, "renamed a template: the cluster has a different template of that name")
            }
            Err(error) => {
                tracing::warn!(%name, ?error, "cannot rename a template whose name the cluster uses for a different one")
            }
        }
        renamed.is_ok()
    }

    /// Returns whether the store has lost a part of an image, and could not repair it.
    fn is_damaged(&self, key: &ImageKey) -> bool {
        self.host.service().images().store().is_some_and(|store| store.damage(&key.tenant, key.digest).is_some())
    }

    /// Returns the store's free space in bytes, as it should be reported. The value changes rarely.
    pub(super) async fn reported_free_bytes(&self) -> Option<u64> {
        let last = self.lock().free_space;
        let reported = last.map(|(bytes, _)| bytes);
        if last.is_some_and(|(_, measured)| measured.elapsed() < FREE_SPACE_INTERVAL) {
            return reported;
        }
        let measuring =
            self.host.run_read_only(|service| Ok(service.images().store().and_then(|store| store.free_bytes().ok())));
        let Ok(Some(free)) = measuring.await else { return reported };
        let bytes = reported.filter(|reported| reported.abs_diff(free) <= reported / FREE_SPACE_SHARE).unwrap_or(free);
        self.lock().free_space = Some((bytes, Instant::now()));
        Some(bytes)
    }
}

/// Tries to load each stored image whose digest cannot be read. That records its damage, which `template ls` then shows.
fn find_unreadable(service: &Service) -> Result<(), NodeError> {
    let ((_, names), readable) = (service.images().all()?, service.images().stored_digests()?);
    for (name, _) in names.iter().filter(|(name, _)| !readable.contains_key(name)) {
        if let Err(error) = service.images().template_held(name) {
            tracing::warn!(%name, %error, remedy = error.remedy(), "cannot read a stored template");
        }
    }
    Ok(())
}
