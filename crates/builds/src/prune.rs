//! Removes entries of the build cache, on request or when they have not been used for long.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::PruneAnswer;
use control::catalog::Kind;
use control::state::ImageKey;
use membership::OperationError;
use types::{FullName, Name, Tenant};

use crate::cache::USED;
use crate::helper::LAYERS;
use crate::run::MOUNTS;
use crate::{BUILD_TIMEOUT, BuildError, Builds, blocking};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Time after which an unused entry or file is removed.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

impl Builds {
    /// Removes the caller's cache entries that no named template points at, and this node's downloaded layers and cache mounts.
    ///
    /// # Errors
    /// [`OperationError`] if there is no quorum, or the store cannot be written.
    pub async fn prune_builds(&self, caller: &Caller) -> Result<PruneAnswer, OperationError> {
        let stored = self.local.store().entries().into_iter();
        let mut names: BTreeSet<FullName> = stored.map(|entry| entry.name).collect();
        if let Ok(member) = self.local.member() {
            let state = member.read().await?;
            names.extend(state.templates.keys().map(|(tenant, name)| FullName { tenant: tenant.clone(), name: name.clone() }));
        }
        let mut answer = PruneAnswer { removed: 0, removed_bytes: 0 };
        for name in names.iter().filter(|name| caller.sees(&name.tenant) && Kind::of(&name.name) == Kind::Cache) {
            let bytes = self.entry_bytes(name).unwrap_or(0);
            if self.prune_entry(caller, name).await? {
                answer.removed += 1;
                answer.removed_bytes += bytes;
            }
        }
        self.prune_unused(caller, Duration::ZERO).await;
        Ok(answer)
    }

    /// Returns the size of a tenant's downloaded layers and cache mounts on this node.
    #[must_use]
    pub fn cached_file_bytes(&self, tenant: &Tenant) -> u64 {
        let Ok(settings) = self.build_settings() else { return 0 };
        let directory = settings.directory.join(tenant.to_string());
        let entries = [LAYERS, MOUNTS].into_iter().filter_map(|part| fs::read_dir(directory.join(part)).ok()).flatten();
        entries.filter_map(|entry| Some(entry.ok()?.metadata().ok()?.len())).sum()
    }

    /// Prunes what this node's builds have not used for long, until the runtime shuts down. If the store is short of space, only
    /// what a running build may need is kept.
    pub(crate) async fn prune_unused_builds(self: Arc<Self>) {
        let caller = Caller::of_node(self.local.id(), None);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let is_short = self.local.store().is_short_of_space();
            self.prune_unused(&caller, if is_short { BUILD_TIMEOUT } else { UNUSED_TIMEOUT }).await;
        }
    }

    async fn prune_unused(&self, caller: &Caller, age: Duration) {
        let Ok(settings) = self.build_settings() else { return };
        let (root, seen_by) = (settings.directory.clone(), caller.clone());
        let listing = blocking(move || {
            let mut unused = Vec::new();
            for (name, directory) in older_than(&root, Duration::ZERO) {
                let Some(tenant) = name.parse::<Tenant>().ok().filter(|tenant| seen_by.sees(tenant)) else { continue };
                for (_, file) in [LAYERS, MOUNTS].iter().flat_map(|part| older_than(&directory.join(part), age)) {
                    // The next pass tries again.
                    fs::remove_file(file).unwrap_or_default();
                }
                for (name, marker) in older_than(&directory.join(USED), age) {
                    let name = Name::parse(&name).ok().filter(|name| Kind::of(name) == Kind::Cache);
                    unused.extend(name.map(|name| (FullName { tenant: tenant.clone(), name }, marker)));
                }
            }
            Ok::<_, BuildError>(unused)
        });
        for (name, marker) in listing.await.unwrap_or_default() {
            match self.prune_entry(caller, &name).await {
                Ok(_) if self.find_layer(&name).is_none() => fs::remove_file(marker).unwrap_or_default(),
                Ok(_) => {}
                Err(error) => return tracing::debug!(%name, %error, "cannot prune the build cache; will retry"),
            }
        }
    }

    /// Removes an entry, unless it is being made, has a second name, or is an image of Docker. Returns whether it was removed.
    async fn prune_entry(&self, caller: &Caller, name: &FullName) -> Result<bool, OperationError> {
        match self.locks.of(name).try_lock_owned() {
            Ok(_lock) if !self.has_user_name(name) && !self.is_docker_image(name) => {
                self.templates.remove_if_present(caller, name).await
            }
            _ => Ok(false),
        }
    }

    fn is_docker_image(&self, name: &FullName) -> bool {
        let Ok(member) = self.local.member() else { return false };
        let state = member.consensus.stale();
        state
            .records
            .with_prefix(&name.tenant, api::rules::DOCKER_IMAGE_RECORDS)
            .any(|(_, record)| record.expose().contains(name.name.as_str()))
    }

    fn entry_bytes(&self, name: &FullName) -> Option<u64> {
        let key = ImageKey { tenant: name.tenant.clone(), digest: self.digest_of_name(name)? };
        let state = self.local.member().ok()?.consensus.stale();
        state.images.get(&key).map(|image| image.facts.size_bytes())
    }
}

/// Returns the names and paths of a directory's entries that have not been modified for `age`.
fn older_than(directory: &Path, age: Duration) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let age_of = |entry: &fs::DirEntry| entry.metadata().ok()?.modified().ok().map(|time| time.elapsed().unwrap_or_default());
    let old = entries.filter(|entry| age_of(entry).is_some_and(|elapsed| elapsed >= age));
    old.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path()))).collect()
}
