//! Maintains the files of cluster templates in this node's store. Existing files are loaded after a restart. New files are
//! written when the nodes that stored a template leave the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::reconcile::to_store;
use control::state::ImageKey;
use types::FullName;

use super::{RECONCILE_INTERVAL, Reconciler, facts_of};
use crate::error::ClusterError;

/// Delay before retrying a template that could not be written.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

impl Reconciler {
    /// Loads the cluster templates that are in this node's store, and announces them to the cluster. After a restart, this node
    /// may have the only copy.
    pub(super) async fn load_stored(&self) {
        let mut tried = BTreeSet::new();
        loop {
            tokio::time::sleep(RECONCILE_INTERVAL * 4).await;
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
                    // A node holds the complete image. Forget any earlier load attempt, so that the file is loaded again if the
                    // holders go away.
                    tried.remove(&attempt);
                    continue;
                }
                if !tried.insert(attempt.clone()) {
                    continue;
                }
                let foreign = state.images.get(&key).map(|image| own.check_runs(&image.facts.profile));
                if let Some(Err(foreign)) = foreign {
                    tracing::warn!(
                        %name,
                        %foreign,
                        remedy = foreign.remedy(),
                        "a cluster template cannot run on this node's CPU"
                    );
                    continue;
                }
                let (wanted, named) = (key.clone(), FullName { tenant: tenant.clone(), name: name.clone() });
                let image = match self.host.run_mutating(move |service| service.images().stored_image(&named, &wanted)).await {
                    Ok(Some(image)) => image,
                    // The store has no such template, or a different image under that name.
                    Ok(None) => continue,
                    Err(error) => {
                        tracing::warn!(%name, ?error, "cannot load a cluster template; will retry");
                        tried.remove(&attempt);
                        continue;
                    }
                };
                let facts = state.images.get(&key).map_or_else(|| facts_of(&image), |image| image.facts.clone());
                match self.member.claim(key, facts, incarnation).await {
                    Err(ClusterError::Refused(refusal)) => {
                        tracing::warn!(
                            %refusal,
                            %name,
                            remedy = refusal.remedy(),
                            "the cluster refused a template from this node's store"
                        );
                    }
                    Ok(()) => tracing::info!(%name, "loaded a cluster template"),
                    Err(error) => {
                        tracing::debug!(%error, %name, "cannot announce a template to the cluster; will retry");
                        tried.clear();
                    }
                }
            }
        }
    }

    /// Saves the templates that the cluster expects on this node's disk, until the runtime shuts down. If a template name was
    /// reassigned to another image while this node was offline, the outdated file is renamed.
    pub(super) async fn store_templates(self: Arc<Self>) {
        let (mut failed, mut since) = (BTreeMap::new(), BTreeMap::new());
        // The cluster's templates as of the last pass that found nothing to do. Remembering them avoids reading the store,
        // which opens every file.
        let mut up_to_date = None;
        loop {
            tokio::time::sleep(RECONCILE_INTERVAL * 2).await;
            let state = self.member.consensus.stale();
            let incarnation = self.lock().incarnation;
            // Skip this pass until this node's current incarnation is registered in the local replica. Before that, the
            // replica's template names may be outdated.
            if state.nodes.get(&self.member.node()).is_none_or(|node| node.incarnation != incarnation) {
                continue;
            }
            let wanted: BTreeMap<FullName, ImageKey> = to_store(&state, self.member.node()).collect();
            if up_to_date.as_ref().is_some_and(|(templates, stored)| *templates == state.templates && *stored == wanted) {
                continue;
            }
            let Ok(stored) = self.host.run_read_only(|service| service.images().stored_digests()).await else { continue };
            let may_try = |failed: &BTreeMap<FullName, Instant>, name: &FullName| {
                failed.get(name).is_none_or(|at| at.elapsed() >= RETRY_INTERVAL)
            };
            let mut is_up_to_date = true;
            for ((tenant, name), digest) in &state.templates {
                let name = FullName { tenant: tenant.clone(), name: name.clone() };
                let Some(other) = stored.get(&name).copied().filter(|stored| stored != digest) else { continue };
                is_up_to_date = false;
                if !may_try(&failed, &name) {
                    continue;
                }
                let named = name.clone();
                match self.host.run_mutating(move |service| service.images().set_aside(&named, other)).await {
                    Ok(aside) => {
                        tracing::warn!(
                            %name,
                            %aside,
                            "renamed a template file: the cluster has a different template of that name"
                        );
                    }
                    Err(error) => {
                        tracing::warn!(
                            %name,
                            ?error,
                            "cannot rename a template file whose name the cluster uses for a different template"
                        );
                        failed.insert(name, Instant::now());
                    }
                }
            }
            let is_leaving = state.nodes.values().any(|node| node.is_draining);
            // Wait for `store_after` before saving a template, because its set of holders changes while nodes start. The delay
            // is long enough for a restarting node to come back.
            let store_after = self.member.timing.lost_after() * 2;
            since.retain(|name, _| wanted.contains_key(name));
            for (name, key) in wanted.iter().filter(|(name, key)| stored.get(name) != Some(&key.digest)) {
                is_up_to_date = false;
                // Skip the `store_after` delay only if some node is draining.
                let first = *since.entry(name.clone()).or_insert_with(Instant::now);
                if !may_try(&failed, name) || !is_leaving && first.elapsed() < store_after {
                    continue;
                }
                let (named, key) = (name.clone(), key.clone());
                match self.host.run_mutating(move |service| service.images().store_image(&named, &key)).await {
                    Ok(()) => tracing::info!(%name, "stored a template whose nodes are leaving the cluster"),
                    Err(error) => {
                        tracing::warn!(
                            %name,
                            ?error,
                            "cannot store a template whose nodes are leaving the cluster; will retry"
                        );
                        failed.insert(name.clone(), Instant::now());
                    }
                }
            }
            up_to_date = is_up_to_date.then(|| (state.templates.clone(), wanted));
        }
    }
}
