//! Operations on this node's image store: reporting its use, collecting garbage and scrubbing. A caller that is limited to one
//! tenant affects only that tenant's part, and learns nothing about the others.

use node::volumes::{is_volume_file, version_file, writer_file};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use ::store::{Collected, Effort, Scrubbed, Store, StoreError};
use api::Caller;
use api::wire::{CollectAnswer, DamagedImage, ImageUsage, ScrubAnswer, StoreAnswer, StoreTotals, TenantUsage};
use node::Service;
use tokio::sync::Mutex;
use types::{FullName, NodeId, Tenant};
use uuid::Uuid;

use super::{OperationError, Operations};
use crate::member::Membership;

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
        let reporting = self.host().run_read_only(move |service: &Service| {
            let _turn = turn;
            let Some(store) = service.images().store() else { return Ok(StoreAnswer::default()) };
            let paused = BTreeSet::from_iter(service.paused_files()?);
            let tenants =
                store.usage(tenant.as_ref())?.into_iter().map(|usage| tenant_usage(usage, &paused, &volumes)).collect();
            let totals = tenant.is_none().then(|| totals(&store)).transpose()?;
            Ok(StoreAnswer { node: None, bucket: None, totals, tenants })
        });
        let (answer, bucket) = tokio::join!(reporting, self.bucket_status(caller));
        Ok(StoreAnswer { node, bucket, ..answer? })
    }

    /// Frees all data of the caller's tenants that no image needs.
    ///
    /// # Errors
    /// [`OperationError`] if the store cannot be written, or a corrupt manifest hides which data is needed.
    pub async fn collect_garbage(&self, caller: &Caller) -> Result<CollectAnswer, OperationError> {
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
        let versions = versions.map(|digest| version_file(&control::state::ImageKey { tenant: tenant.clone(), digest }));
        let files = versions.chain(volume.writer.map(|writer| writer_file(tenant, volume.id, writer.machine)));
        files.map(|file| (file, FullName { tenant: tenant.clone(), name: name.clone() }.to_string()))
    });
    each.collect()
}

fn tenant_usage(usage: ::store::Usage, paused: &BTreeSet<FullName>, volumes: &HashMap<FullName, String>) -> TenantUsage {
    let describe = |::store::ImageUsage { entry, exclusive_bytes, damage }| ImageUsage {
        name: entry.name.to_string(),
        paused_machine: paused.get(&entry.name).and_then(machine_of_paused_image),
        volume: is_volume_file(&entry.name).then(|| volumes.get(&entry.name).cloned().unwrap_or_default()),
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

/// Returns the machine ID in the name of a paused machine's image, `paused.MACHINE.DIGEST`.
fn machine_of_paused_image(name: &FullName) -> Option<String> {
    Some(Uuid::try_parse(name.name.as_str().split('.').nth(1)?).ok()?.to_string())
}
