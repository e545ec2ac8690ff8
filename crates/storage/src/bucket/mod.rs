//! The bucket as the durable tier of a cluster (decision 51).
//!
//! Additions reach the bucket in the background. Removals reach it first, and fail while it is unavailable, so that a later
//! cluster never finds a template that was removed or a machine that was resumed.
//!
//! | module | contents |
//! |---|---|
//! | `upkeep` | the loop that compares the bucket with the cluster, and decides which node acts |
//! | `contents` | which images a new cluster could run from the bucket |
//! | `transfer` | uploading, adopting and restoring one item |
//! | `collect` | garbage collection |

mod collect;
mod contents;
mod transfer;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use api::Caller;
use api::wire::BucketAnswer;
use bucket::{Bucket, BucketError, ClusterId, Item, Known, Step, Subject};
use control::State;
use control::catalog::{Kind, names};
use control::state::ImageKey;
use membership::background::supervise;
use membership::{LocalNode, Membership, OperationError};
use node::NodeError;
use node::engine::{EngineError, ErrorKind};
use store::Store;
use tokio::time::Instant;
use types::{Digest, FullName, MachineId, Tenant};

use crate::import::Importer;
pub use collect::UnusedRequest;
use contents::Contents;

/// Time that a report may spend on reading manifests. The remaining images count as pending, and the next report continues.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The node's bucket, if it has one.
#[derive(derive_new::new)]
pub struct BucketTier {
    local: Arc<LocalNode>,
    importer: Arc<Importer>,
    #[new(default)]
    bucket: OnceLock<Arc<Bucket>>,
    #[new(default)]
    contents: Arc<Contents>,
    /// Held during a collection.
    #[new(default)]
    collecting: Arc<tokio::sync::Mutex<()>>,
    /// Counts the entries that are to be written again, although their items look the same.
    #[new(default)]
    renewals: AtomicU64,
}

impl BucketTier {
    /// Makes a bucket the durable tier of this node's store. Must be called within a Tokio runtime, and before
    /// the node starts as a member.
    pub fn use_bucket(self: &Arc<Self>, bucket: Arc<Bucket>) {
        let store = Arc::clone(self.local.store());
        if self.bucket.set(Arc::clone(&bucket)).is_ok() {
            store.add_origin(Arc::clone(&bucket) as _);
            supervise("bucket", &(Arc::clone(self), bucket, store), |(tier, bucket, store)| upkeep::run(tier, bucket, store));
            supervise("garbage in the bucket", self, Self::collect_periodically);
        }
    }

    /// Reports which of the caller's objects a new cluster could run from the bucket. `None` without a
    /// bucket.
    pub(crate) async fn bucket_status(&self, caller: &Caller) -> Option<BucketAnswer> {
        let (bucket, member) = (self.bucket.get()?, self.local.member().ok()?);
        let store = Arc::clone(self.local.store());
        let state = member.read().await.unwrap_or_else(|_| member.consensus.stale());
        let visible = known(&state).into_iter().filter(|(item, _)| caller.sees(&item.tenant));
        let items: Vec<(Item, Digest)> = visible.map(|(item, known)| (item, known.image)).collect();
        drop(state);
        let cluster = cluster_of(member);
        let contents = Arc::clone(&self.contents);
        let reporting = call(bucket, move |bucket| {
            bucket.claim(cluster)?;
            report(bucket, &store, &contents, items)
        });
        let answer =
            reporting.await.unwrap_or_else(|error| BucketAnswer { error: Some(error.body()), ..BucketAnswer::default() });
        Some(BucketAnswer { url: bucket.url().to_string(), ..answer })
    }

    /// Deletes a cluster template's entries from the bucket. Called before the cluster removes the name; if that then fails,
    /// the entry is written again.
    pub(crate) async fn remove_from_bucket(&self, name: &FullName) -> Result<(), OperationError> {
        let (Some(bucket), Ok(member)) = (self.bucket.get(), self.local.member()) else { return Ok(()) };
        if Membership::template(&*member.read().await?, name).is_none() {
            return Ok(());
        }
        if let Some(id) = names::checkpoint_id(&name.name) {
            remove(bucket, member, &name.tenant, Subject::Checkpoint(id)).await?;
        }
        remove(bucket, member, &name.tenant, Subject::Template(name.name.clone())).await
    }

    /// Like [`Self::remove_from_bucket`], for a volume.
    pub(crate) async fn remove_volume_from_bucket(&self, name: &FullName) -> Result<(), OperationError> {
        let (Some(bucket), Ok(member)) = (self.bucket.get(), self.local.member()) else { return Ok(()) };
        remove(bucket, member, &name.tenant, Subject::Volume(name.name.clone())).await
    }

    /// Returns the items of an earlier cluster that are still to be adopted, each with its image.
    pub async fn unadopted(&self) -> Result<BTreeMap<Item, Digest>, OperationError> {
        let (Some(bucket), Ok(member)) = (self.bucket.get(), self.local.member()) else { return Ok(BTreeMap::new()) };
        let (entries, state) = (call(bucket, Bucket::entries).await?, member.read().await?);
        let was_adopted = |entry: &_| transfer::adoption_key(&state, entry).is_none();
        let steps = ::bucket::plan(&entries, cluster_of(member), &known(&state), was_adopted, SystemTime::now());
        let adopted = |step| if let Step::Adopt(entry) = step { Some((entry.item, entry.image)) } else { None };
        Ok(steps.into_iter().filter_map(adopted).collect())
    }

    /// Has the entry of a paused machine written again, after its record has changed.
    pub async fn renew_paused(&self, id: MachineId, tenant: &Tenant) -> Result<(), OperationError> {
        let (Some(bucket), Ok(member)) = (self.bucket.get(), self.local.member()) else { return Ok(()) };
        remove(bucket, member, tenant, Subject::Paused(id)).await?;
        self.renewals.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Records in the bucket that a paused machine is about to run. The caller must have taken the machine.
    pub async fn resume_in_bucket(&self, id: MachineId, image: &ImageKey) -> Result<(), OperationError> {
        let (Some(bucket), Ok(member)) = (self.bucket.get(), self.local.member()) else { return Ok(()) };
        let (image, cluster) = (image.clone(), cluster_of(member));
        call(bucket, move |bucket| bucket.retire(&image.tenant, id, image.digest, cluster)).await
    }

    /// Records in the bucket that a paused machine is about to be killed, unless another cluster owns the bucket.
    pub async fn kill_in_bucket(&self, id: MachineId, image: &ImageKey) -> Result<(), OperationError> {
        let (Some(bucket), Ok(member)) = (self.bucket.get(), self.local.member()) else { return Ok(()) };
        let (image, cluster) = (image.clone(), cluster_of(member));
        call(bucket, move |bucket| match bucket.retire(&image.tenant, id, image.digest, cluster) {
            Err(BucketError::Superseded) => Ok(()),
            retired => retired,
        })
        .await
    }
}

async fn remove(bucket: &Arc<Bucket>, member: &Membership, tenant: &Tenant, subject: Subject) -> Result<(), OperationError> {
    let (item, cluster) = (Item { tenant: tenant.clone(), subject }, cluster_of(member));
    call(bucket, move |bucket| bucket.remove(&item, cluster)).await
}

/// Compares items and their images with the bucket. Blocks.
fn report(
    bucket: &Bucket,
    store: &Arc<Store>,
    contents: &Contents,
    items: Vec<(Item, Digest)>,
) -> Result<BucketAnswer, BucketError> {
    let stored = ::bucket::stored(&bucket.entries()?);
    let tenants: BTreeSet<&Tenant> = items.iter().map(|(item, _)| &item.tenant).collect();
    for tenant in tenants {
        bucket.refresh_leniently(tenant)?;
    }
    let began = Instant::now();
    let mut answer = BucketAnswer::default();
    for (item, digest) in items.into_iter().filter(|(item, _)| !is_checkpoint_image(item)) {
        let image = ImageKey { tenant: item.tenant.clone(), digest };
        let is_whole = stored.contains(&(item.clone(), digest))
            && if began.elapsed() < CHECK_TIMEOUT {
                contents.is_whole(bucket, store, &image)?
            } else {
                contents.was_whole(bucket, &image)
            };
        let full = |name| FullName { tenant: item.tenant, name }.to_string();
        let (name, count, pending) = match item.subject {
            Subject::Template(name) => (full(name), &mut answer.templates, &mut answer.pending_templates),
            Subject::Paused(id) => (id.to_string(), &mut answer.paused_machines, &mut answer.pending_machines),
            Subject::Volume(name) => (full(name), answer.volumes.get_or_insert(0), &mut answer.pending_volumes),
            Subject::Checkpoint(id) => (id.to_string(), answer.checkpoints.get_or_insert(0), &mut answer.pending_checkpoints),
        };
        if is_whole {
            *count += 1;
        } else {
            pending.push(name);
        }
    }
    Ok(answer)
}

/// Returns whether an item is the image of a checkpoint. It is of use only together with the item that has its record.
pub(crate) fn is_checkpoint_image(item: &Item) -> bool {
    matches!(&item.subject, Subject::Template(name) if Kind::of(name) == Kind::Checkpoint)
}

pub(crate) fn cluster_of(member: &Membership) -> ClusterId {
    ClusterId::of(member.cluster_digest())
}

/// Returns everything that belongs in the bucket.
pub(crate) fn known(state: &State) -> BTreeMap<Item, Known> {
    let templates = state.templates.iter().map(|((tenant, name), digest)| {
        (Item { tenant: tenant.clone(), subject: Subject::Template(name.clone()) }, Known { image: *digest, is_taken: false })
    });
    let paused = state.paused.iter().map(|(id, paused)| {
        let item = Item { tenant: paused.image.tenant.clone(), subject: Subject::Paused(*id) };
        (item, Known { image: paused.image.digest, is_taken: state.taker(paused).is_some() })
    });
    let volumes = state.volumes.named.iter().map(|((tenant, name), volume)| {
        (
            Item { tenant: tenant.clone(), subject: Subject::Volume(name.clone()) },
            Known { image: volume.digest, is_taken: false },
        )
    });
    let checkpoints = state.histories.checkpoints.iter().filter_map(|(id, checkpoint)| {
        let image = Membership::template(state, &names::checkpoint(&checkpoint.tenant, *id))?;
        Some((Item { tenant: checkpoint.tenant.clone(), subject: Subject::Checkpoint(*id) }, Known { image, is_taken: false }))
    });
    templates.chain(paused).chain(volumes).chain(checkpoints).collect()
}

/// Runs blocking calls to the bucket. They take no slot of the node's queues, so a slow bucket delays no other request.
pub(crate) async fn call<T: Send + 'static>(
    bucket: &Arc<Bucket>,
    work: impl FnOnce(&Bucket) -> Result<T, BucketError> + Send + 'static,
) -> Result<T, OperationError> {
    let bucket = Arc::clone(bucket);
    let outcome = node::spawn::blocking(move || work(&bucket)).await?;
    outcome.map_err(failed)
}

pub(crate) fn failed(error: BucketError) -> OperationError {
    let kind = match error {
        BucketError::Store(error) => return NodeError::from(error).into(),
        BucketError::Unavailable { .. } => ErrorKind::Unreachable,
        BucketError::Superseded => ErrorKind::Refused,
        _ => ErrorKind::Store,
    };
    NodeError::Engine(EngineError { kind, message: error.to_string(), remedy: error.remedy().to_owned() }).into()
}
