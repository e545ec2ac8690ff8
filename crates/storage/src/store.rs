//! Operations on this node's image store: reporting its use, collecting garbage and scrubbing. A caller that is limited to one
//! tenant affects only that tenant's part, and learns nothing about the others.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use api::wire::{
    CollectAnswer, CollectQuery, DamagedImage, ImageUsage, ObjectReference, ObjectsAnswer, ScrubAnswer, StoreAnswer,
    StoreTotals, StoredObject, TenantUsage,
};
use api::{Caller, ErrorCode};
use catalog::Sweep;
use control::State;
use control::catalog::{Catalog, Content, File, Kind, NamedImage, Object, Reference, names};
use control::state::Life;
use membership::placing::name_of;
use membership::{ClusterError, LocalNode, OperationError};
use node::Service;
use store::{Collected, Effort, Scrubbed, Store, StoreError};
use tokio::sync::Mutex;
use types::{FullName, Name, Tenant};

use crate::bases::Bases;
use crate::bucket::BucketTier;
use crate::files::{ConfirmRequest, StoredFiles};
use crate::images::Images;
use crate::paused::record_of;

/// Reports on the store and maintains it. Its locks admit one long call of each kind; the others wait outside the node's queues.
#[derive(derive_new::new)]
pub struct StoreAdmin {
    local: Arc<LocalNode>,
    files: Arc<StoredFiles>,
    bucket: Arc<BucketTier>,
    bases: Arc<Bases>,
    images: Arc<Images>,
    #[new(default)]
    report: Arc<Mutex<()>>,
    #[new(default)]
    maintenance: Arc<Mutex<()>>,
}

impl StoreAdmin {
    /// Reports how the caller's tenants use the store.
    ///
    /// # Errors
    /// [`OperationError`] if the store cannot be read.
    pub async fn store_usage(&self, caller: &Caller) -> Result<StoreAnswer, OperationError> {
        let node = self.local.member().ok().map(|member| member.name().to_string());
        let (tenant, turn) = (caller.tenant().cloned(), Arc::clone(&self.report).lock_owned().await);
        let volumes = self.local.member().map(|member| volumes_by_file(&member.consensus.stale())).unwrap_or_default();
        let unknown = match self.files.executor() {
            Ok(executor) => executor.unknown_files().await.map_err(failed)?,
            Err(_) => BTreeSet::new(),
        };
        let jobs = unknown.iter().filter_map(|file| if let File::Outputs(job) = file { Some(job.to_string()) } else { None });
        let unknown_jobs = jobs.filter(|_| tenant.is_none()).collect();
        let reporting = self.local.host().run_read_only(move |service: &Service| {
            let _turn = turn;
            let store = service.images().store();
            let tenants =
                store.usage(tenant.as_ref())?.into_iter().map(|usage| tenant_usage(usage, &unknown, &volumes)).collect();
            let totals = tenant.is_none().then(|| totals(store)).transpose()?;
            Ok(StoreAnswer { totals, tenants, ..StoreAnswer::default() })
        });
        let (answer, bucket) = tokio::join!(reporting, self.bucket.bucket_status(caller));
        Ok(StoreAnswer { node, bucket, unknown_jobs, ..answer? })
    }

    /// Frees all data of the caller's tenants that no image needs, after deleting removed and surplus files.
    ///
    /// # Errors
    /// [`OperationError`] if the store cannot be written, or the bucket cannot be collected.
    pub async fn collect_garbage(&self, caller: &Caller, query: &CollectQuery) -> Result<CollectAnswer, OperationError> {
        let [unknown, bucket, now] = [query.unknown, query.bucket, query.now].map(Option::unwrap_or_default);
        if now && !bucket {
            return Err(OperationError::Invalid("`now` applies only together with `bucket`".to_owned()));
        }
        if unknown && caller.tenant().is_some() {
            return Err(caller.denied("a user of one tenant may not delete files that may belong to another cluster").into());
        }
        let is_wanted =
            |file: &File| if let File::Image(name) = file { caller.sees(&name.tenant) } else { caller.tenant().is_none() };
        let removing = async {
            match self.bases.sweep(caller).await {
                Err(error @ OperationError::Cluster(ClusterError::Consensus(_))) => return Err(error),
                Err(error) => tracing::warn!(%error, remedy = %error.remedy(), "cannot remove an unused base of diffs"),
                Ok(()) => {}
            }
            self.images.free_removed(caller).await?;
            match self.files.executor() {
                Ok(executor) if unknown => executor.sweep(Sweep::Unknown, &is_wanted).await.map_err(failed),
                Ok(executor) => executor.sweep(Sweep::Known, &is_wanted).await.map_err(failed),
                Err(error) if unknown => Err(error.into()),
                Err(_) => Ok(()),
            }
        };
        match removing.await {
            Err(error) if unknown => return Err(error),
            // A node without a quorum can still free its garbage.
            Err(error) => tracing::warn!(%error, remedy = %error.remedy(), "cannot delete removed files before a collection"),
            Ok(()) => {}
        }
        let Collected { freed_bytes, moved_bytes } =
            self.maintain_store(caller, |store, tenant| store.collect(tenant, Effort::Full)).await?;
        let bucket_freed_bytes =
            if bucket { Some(self.bucket.collect_bucket(caller.tenant().cloned(), now).await?) } else { None };
        Ok(CollectAnswer { freed_bytes, moved_bytes, bucket_freed_bytes })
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
        Ok(self.files.executor()?.confirm_copy(NamedImage { name, digest: image.digest }).await)
    }

    async fn maintain_store<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: impl FnOnce(&Arc<Store>, Option<&Tenant>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, OperationError> {
        let (tenant, turn) = (caller.tenant().cloned(), Arc::clone(&self.maintenance).lock_owned().await);
        let working = self.local.host().run_mutating(move |service: &Service| {
            let _turn = turn;
            Ok(work(service.images().store(), tenant.as_ref())?)
        });
        Ok(working.await?)
    }

    /// Lists everything that the cluster stores for the caller's tenants.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn list_objects(&self, caller: &Caller) -> Result<ObjectsAnswer, OperationError> {
        let state = self.local.member()?.read().await?;
        let catalog = Catalog::of(&state);
        let mut objects = catalog.objects();
        objects.retain(|object| caller.sees(&object.tenant));
        objects.sort_by(|one, other| (&one.tenant, one.kind, &one.content).cmp(&(&other.tenant, other.kind, &other.content)));
        Ok(ObjectsAnswer { objects: objects.iter().map(|object| view(&state, &catalog, object)).collect() })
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

fn view(state: &State, catalog: &Catalog<'_>, object: &Object) -> StoredObject {
    let full = |name: &Name| FullName { tenant: object.tenant.clone(), name: name.clone() }.to_string();
    let (name, size_bytes) = match &object.content {
        Content::Template(image) | Content::Volume(image) => (image.name.to_string(), object.bytes),
        Content::Paused(_, id) => (id.to_string(), record_of(&state.paused[id]).ok().and_then(|record| record.saved_bytes)),
        Content::Outputs(group) => (format!("{}@{}", group.job, name_of(state, group.node)), None),
    };
    let reference = |reference: &Reference| {
        let (kind, name) = match reference {
            Reference::Name(name) => ("name", full(name)),
            Reference::Tag(name) => ("tag", full(name)),
            Reference::Checkpoint(machine) => ("checkpoint_of", machine.to_string()),
            Reference::MergeBase(id) => ("merge_base", id.to_string()),
            Reference::Machine(machine) => ("machine", machine.to_string()),
            Reference::Volume(name) => ("volume", full(name)),
            Reference::Fallback(name) => ("fallback_of", full(name)),
            Reference::MountedOn(node) => ("mounted_on", name_of(state, *node)),
            Reference::Job(job) => ("job", job.to_string()),
        };
        ObjectReference { kind: kind.to_owned(), name }
    };
    let available = object.holders.iter().filter(|id| state.nodes.get(*id).is_some_and(|node| node.life != Life::Lost));
    StoredObject {
        kind: object.kind.to_string(),
        tenant: object.tenant.to_string(),
        name,
        size_bytes,
        references: object.references.iter().map(reference).collect(),
        nodes: available.map(|node| name_of(state, *node)).collect(),
        wanted_copies: catalog.wanted_copies(object) as u64,
    }
}
