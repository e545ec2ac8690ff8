//! The files of the cluster's templates in this node's store: they are loaded after a restart, and written if the nodes that had
//! them leave the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::reconcile::to_store;
use control::state::ImageKey;
use types::FullName;

use super::{LOOK_EVERY, Reconciler, facts_of};
use crate::error::ClusterError;

/// How long to wait after a template could not be written.
const STORE_AGAIN_AFTER: Duration = Duration::from_secs(60);

impl Reconciler {
    /// Loads the cluster's templates that are in this node's store, and announces them: after a restart they may be on no other
    /// node.
    pub(super) async fn load_stored(&self) {
        let mut tried = BTreeSet::new();
        loop {
            tokio::time::sleep(LOOK_EVERY * 4).await;
            let own = self.facts().await;
            let state = self.member.consensus.stale();
            let incarnation = self.lock().incarnation;
            if state.nodes.get(&self.member.node()).is_none_or(|node| node.incarnation != incarnation || !node.is_open()) {
                continue;
            }
            for ((tenant, name), digest) in &state.templates {
                let key = ImageKey { tenant: tenant.clone(), digest: *digest };
                let attempt = (name.clone(), key.clone(), incarnation);
                if state.images.get(&key).is_some_and(|image| image.settled().next().is_some()) {
                    // Those that have it may be gone later.
                    tried.remove(&attempt);
                    continue;
                }
                if !tried.insert(attempt.clone()) {
                    continue;
                }
                let foreign = state.images.get(&key).map(|image| own.check_runs(&image.facts.profile));
                if let Some(Err(foreign)) = foreign {
                    tracing::warn!(%name, %foreign, remedy = foreign.remedy(), "a template of the cluster cannot run here");
                    continue;
                }
                let (wanted, named) = (key.clone(), FullName { tenant: tenant.clone(), name: name.clone() });
                let image = match self.host.act(move |service| service.images().stored_image(&named, &wanted)).await {
                    Ok(Some(image)) => image,
                    // It is not in this store, or the name is another image's here.
                    Ok(None) => continue,
                    Err(error) => {
                        tracing::warn!(%name, ?error, "a template of the cluster cannot be loaded yet");
                        tried.remove(&attempt);
                        continue;
                    }
                };
                let facts = state.images.get(&key).map_or_else(|| facts_of(&image), |image| image.facts.clone());
                match self.member.claim(key, facts, incarnation).await {
                    Err(ClusterError::Refused(refusal)) => {
                        tracing::warn!(%refusal, %name, remedy = refusal.remedy(), "the cluster does not take a template that is here");
                    }
                    Ok(()) => tracing::info!(%name, "a template of the cluster is here"),
                    Err(error) => {
                        tracing::debug!(%error, %name, "the cluster does not know yet that this template is here");
                        tried.clear();
                    }
                }
            }
        }
    }

    /// Writes templates to this node's disk for which the cluster counts on it, until the runtime ends. A file whose name the cluster
    /// has given to another template since, while this node was away, gets another name.
    pub(super) async fn store_templates(self: Arc<Self>) {
        let (mut failed, mut since) = (BTreeMap::new(), BTreeMap::new());
        // What was in order when the store was last read: that opens each of its files.
        let mut in_order = None;
        loop {
            tokio::time::sleep(LOOK_EVERY * 2).await;
            let state = self.member.consensus.stale();
            let incarnation = self.lock().incarnation;
            // Before its registration is there, the state is that of an earlier time, and its names may be.
            if state.nodes.get(&self.member.node()).is_none_or(|node| node.incarnation != incarnation) {
                continue;
            }
            let wanted: BTreeMap<FullName, ImageKey> = to_store(&state, self.member.node()).collect();
            if in_order.as_ref().is_some_and(|(templates, stored)| *templates == state.templates && *stored == wanted) {
                continue;
            }
            let Ok(stored) = self.host.look(|service| service.images().stored_digests()).await else { continue };
            let may_try = |failed: &BTreeMap<FullName, Instant>, name: &FullName| {
                failed.get(name).is_none_or(|at| at.elapsed() >= STORE_AGAIN_AFTER)
            };
            let mut is_in_order = true;
            for ((tenant, name), digest) in &state.templates {
                let name = FullName { tenant: tenant.clone(), name: name.clone() };
                let Some(other) = stored.get(&name).copied().filter(|stored| stored != digest) else { continue };
                is_in_order = false;
                if !may_try(&failed, &name) {
                    continue;
                }
                let named = name.clone();
                match self.host.act(move |service| service.images().set_aside(&named, other)).await {
                    Ok(aside) => {
                        tracing::warn!(%name, %aside, "the cluster has another template of this name: the file here is renamed");
                    }
                    Err(error) => {
                        tracing::warn!(%name, ?error, "the cluster has another template of this name than the file here");
                        failed.insert(name, Instant::now());
                    }
                }
            }
            let is_leaving = state.nodes.values().any(|node| node.is_draining);
            // Who has all of an image changes as nodes start. One that is to come back has done so by then.
            let store_after = self.member.timing.lost_after() * 2;
            since.retain(|name, _| wanted.contains_key(name));
            for (name, key) in wanted.iter().filter(|(name, key)| stored.get(name) != Some(&key.digest)) {
                is_in_order = false;
                // Without a node that is leaving there is time.
                let first = *since.entry(name.clone()).or_insert_with(Instant::now);
                if !may_try(&failed, name) || !is_leaving && first.elapsed() < store_after {
                    continue;
                }
                let (named, key) = (name.clone(), key.clone());
                match self.host.act(move |service| service.images().store_image(&named, &key)).await {
                    Ok(()) => tracing::info!(%name, "a template of nodes that leave is in this node's store now"),
                    Err(error) => {
                        tracing::warn!(%name, ?error, "a template of nodes that leave is not in this node's store yet");
                        failed.insert(name.clone(), Instant::now());
                    }
                }
            }
            in_order = is_in_order.then(|| (state.templates.clone(), wanted));
        }
    }
}
