//! Operations on this node's image store: reporting its use, collecting garbage and scrubbing. A caller that is limited to one
//! tenant affects only that tenant's part, and learns nothing about the others.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use ::store::{Collected, Effort, Scrubbed, Store, StoreError};
use api::wire::{CollectAnswer, DamagedImage, ImageUsage, ScrubAnswer, StoreAnswer, StoreTotals, TenantUsage};
use api::{Caller, ErrorCode};
use catalog::Sweep;
use control::catalog::{File, Kind, NamedImage, names};
use node::Service;
use tokio::sync::Mutex;
use types::{FullName, NodeId, Tenant};

use super::{OperationError, Operations};
use crate::member::Membership;
use crate::storage::ConfirmRequest;

/// Locks that admit one long call of each kind at a time. The others wait here, where they take no slot of the node's queues.
#[derive(Default)]
pub(super) struct StoreCalls {
    report: Arc<Mutex<()>>,
    maintenance: Arc<Mutex<()>>,
}

impl Operations {
    /// Resolves the name, ID or ID suffix of a cluster node. Returns `None` if it is this node.
    ///
    /// # Errors
    /// [`OperationError`] if this node is not in a cluster, or no node or several nodes match.
    pub fn other_node(&self, given: &str) -> Result<Option<NodeId>, OperationError> {
        let member = self.member()?;
        let node = Membership::find(&member.consensus.stale(), given)?;
        Ok((node != member.node()).then_some(node))
    }

    /// Reports how the caller's tenants use the store. An engine without a store reports nothing.
    ///
    /// # Errors
    /// [`OperationError`] if the store cannot be read.
    pub async fn store_usage(&self, caller: &Caller) -> Result<StoreAnswer, OperationError> {
        let node = self.member().ok().map(|member| member.name().to_string());
        let (tenant, turn) = (caller.tenant().cloned(), Arc::clone(&self.shared.store_calls.report).lock_owned().await);
        let volumes = self.member().map(|member| volumes_by_file(&member.consensus.stale())).unwrap_or_default();
        let unknown = match self.executor() {
            Ok(executor) => executor.unknown_files().await.map_err(failed)?,
            Err(_) => BTreeSet::new(),
        };
        let jobs = unknown.iter().filter_map(|file| if let File::Outputs(job) = file { Some(job.to_string()) } else { None });
        let unknown_jobs = jobs.filter(|_| tenant.is_none()).collect();
        let reporting = self.host().run_read_only(move |service: &Service| {
            let _turn = turn;
            let Some(store) = service.images().store() else { return Ok(StoreAnswer::default()) };
            let tenants =
                store.usage(tenant.as_ref())?.into_iter().map(|usage| tenant_usage(usage, &unknown, &volumes)).collect();
            let totals = tenant.is_none().then(|| totals(&store)).transpose()?;
            Ok(StoreAnswer { totals, tenants, ..StoreAnswer::default() })
        });
        let (answer, bucket) = tokio::join!(reporting, self.bucket_status(caller));
        Ok(StoreAnswer { node, bucket, unknown_jobs, ..answer? })
    }

    /// Frees all data of the caller's tenants that no image needs, after deleting removed and surplus files. With `unknown`, also
    /// deletes the files that the cluster does not know.
    ///
    /// # Errors
    /// [`OperationError`] if the store cannot be written, or a corrupt manifest hides which data is needed.
    pub async fn collect_garbage(&self, caller: &Caller, unknown: bool) -> Result<CollectAnswer, OperationError> {
        if unknown && caller.tenant().is_some() {
            return Err(caller.denied("a user of one tenant may not delete files that may belong to another cluster").into());
        }
        let is_wanted =
            |file: &File| if let File::Image(name) = file { caller.sees(&name.tenant) } else { caller.tenant().is_none() };
        if unknown {
            self.executor()?.sweep(Sweep::Unknown, &is_wanted).await.map_err(failed)?;
        } else if let Ok(executor) = self.executor()
            && let Err(error) = executor.sweep(Sweep::Known, &is_wanted).await
        {
            // A node without a quorum can still free its garbage.
            tracing::warn!(%error, remedy = %error.remedy, "cannot delete removed and surplus files before a collection");
        }
        let Collected { freed_bytes, moved_bytes } =
            self.maintain_store(caller, |store, tenant| store.collect(tenant, Effort::Full)).await?;
        Ok(CollectAnswer { freed_bytes, moved_bytes })
    }

    /// Verifies all data of the caller's tenants, and repairs it from other copies. Remaining damage is part of the result.
    ///
    /// # Errors
    /// [`OperationError`] if the store cannot be read.
    pub async fn scrub_store(&self, caller: &Caller) -> Result<ScrubAnswer, OperationError> {
        let Scrubbed { checked_bytes, corrupt_records, repaired, damaged } = self.maintain_store(caller, Store::scrub).await?;
        Ok(ScrubAnswer {
            checked_bytes,
            corrupt_records,
            repaired: repaired.iter().map(FullName::to_string).collect(),
            damaged: damaged.into_iter().map(|(name, cause)| DamagedImage { name: name.to_string(), cause }).collect(),
        })
    }

    /// Tells another node whether this one has an intact copy of an image.
    ///
    /// # Errors
    /// Fails outside a cluster.
    pub async fn confirm_copy(&self, ConfirmRequest { image, name }: ConfirmRequest) -> Result<bool, OperationError> {
        let name = FullName { tenant: image.tenant, name };
        Ok(self.executor()?.confirm_copy(NamedImage { name, digest: image.digest }).await)
    }

    async fn maintain_store<T: Default + Send + 'static>(
        &self,
        caller: &Caller,
        work: impl FnOnce(&Arc<Store>, Option<&Tenant>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, OperationError> {
        let (tenant, turn) = (caller.tenant().cloned(), Arc::clone(&self.shared.store_calls.maintenance).lock_owned().await);
        let working = self.host().run_mutating(move |service: &Service| {
            let _turn = turn;
            let Some(store) = service.images().store() else { return Ok(T::default()) };
            Ok(work(&store, tenant.as_ref())?)
        });
        Ok(working.await?)
    }
}

fn failed(error: catalog::Error) -> OperationError {
    let message = format!("cannot compare this node's files with the cluster's: {error}; {}", error.remedy);
    OperationError::new(ErrorCode::Store, message, "then repeat the request")
}

fn totals(store: &Store) -> Result<StoreTotals, StoreError> {
    Ok(StoreTotals {
        stored_bytes: store.used_bytes(),
        limit_bytes: store.limits().size_bytes,
        free_bytes: store.free_bytes()?,
        corrupt_records: store.corrupt_records(),
    })
}

/// Returns the volume that each file in a store may belong to.
fn volumes_by_file(state: &control::State) -> HashMap<FullName, String> {
    let each = state.volumes.named.iter().flat_map(|((tenant, name), volume)| {
        let versions = [volume.digest].into_iter().chain(volume.fallback);
        let versions =
            versions.map(|digest| names::volume_version(&control::state::ImageKey { tenant: tenant.clone(), digest }));
        let files = versions.chain(volume.writer.map(|writer| names::volume_writer(tenant, volume.id, writer.machine)));
        files.map(|file| (file, FullName { tenant: tenant.clone(), name: name.clone() }.to_string()))
    });
    each.collect()
}

fn tenant_usage(usage: ::store::Usage, unknown: &BTreeSet<File>, volumes: &HashMap<FullName, String>) -> TenantUsage {
    let describe = |::store::ImageUsage { entry, exclusive_bytes, damage }| ImageUsage {
        name: entry.name.to_string(),
        paused_machine: names::paused_machine(&entry.name.name).map(|id| id.to_string()),
        is_unknown: unknown.contains(&File::Image(entry.name.clone())),
        volume: (Kind::of(&entry.name.name) == Kind::Volume).then(|| volumes.get(&entry.name).cloned().unwrap_or_default()),
        digest: entry.digest.map(|digest| digest.to_string()),
        data_bytes: entry.data_bytes,
        exclusive_bytes,
        is_incomplete: entry.origin.is_some(),
        damage,
    };
    TenantUsage {
        tenant: usage.tenant.to_string(),
        stored_bytes: usage.stored_bytes,
        garbage_bytes: usage.garbage_bytes,
        images: usage.images.into_iter().map(describe).collect(),
    }
}
