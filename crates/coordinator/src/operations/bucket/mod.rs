//! The bucket as the durable tier of a cluster (decision 51).
//!
//! Additions reach the bucket in the background. Removals reach it first, and fail while it is unavailable, so that a later
//! cluster never finds a template that was removed or a machine that was resumed.
//!
//! | module | contents |
//! |---|---|
//! | `upkeep` | the loop that compares the bucket with the cluster, and decides which node acts |
//! | `transfer` | uploading, adopting and restoring one template or paused machine |

mod transfer;
mod upkeep;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use ::bucket::{Bucket, BucketError, ClusterId, Item, Known, Subject};
use api::Caller;
use api::wire::BucketAnswer;
use control::State;
use control::state::ImageKey;
use node::NodeError;
use node::engine::{EngineError, ErrorKind};
use types::{FullName, MachineId};

use super::{OperationError, Operations};
use crate::member::Membership;

/// The node's bucket, if it has one.
pub(super) type Slot = OnceLock<Arc<Bucket>>;

impl Operations {
    /// Makes a bucket the durable tier of this node's store. Must be called within a Tokio runtime, and before
    /// [`Operations::start_member`]. Does nothing if the engine has no store.
    pub fn use_bucket(&self, bucket: Arc<Bucket>) {
        let Some(store) = self.host().service().images().store() else { return };
        if self.shared.bucket.set(Arc::clone(&bucket)).is_ok() {
            store.add_origin(Arc::clone(&bucket) as _);
            tokio::spawn(upkeep::run(self.clone(), bucket, store));
        }
    }

    /// Reports which of the caller's templates and paused machines have reached the bucket. `None` without a bucket.
    pub(super) async fn bucket_status(&self, caller: &Caller) -> Option<BucketAnswer> {
        let (bucket, member) = (self.shared.bucket.get()?, self.member().ok()?);
        let cluster = cluster_of(member);
        let listed = call(bucket, move |bucket| bucket.claim(cluster).and_then(|()| bucket.entries())).await;
        let mut answer = BucketAnswer { url: bucket.url().to_string(), ..BucketAnswer::default() };
        let stored = match listed {
            Ok(entries) => ::bucket::stored(&entries),
            Err(error) => return Some(BucketAnswer { error: Some(error.body()), ..answer }),
        };
        let state = member.read().await.unwrap_or_else(|_| member.consensus.stale());
        for (item, Known { image, .. }) in known(&state).into_iter().filter(|(item, _)| caller.sees(&item.tenant)) {
            match (stored.contains(&(item.clone(), image)), item.subject) {
                (true, Subject::Template(_)) => answer.templates += 1,
                (true, Subject::Paused(_)) => answer.paused_machines += 1,
                (false, Subject::Template(name)) => {
                    answer.pending_templates.push(FullName { tenant: item.tenant, name }.to_string());
                }
                (false, Subject::Paused(id)) => answer.pending_machines.push(id.to_string()),
            }
        }
        Some(answer)
    }

    /// Deletes a cluster template's entries from the bucket. Called before the cluster removes the name; if that then fails,
    /// the entry is written again.
    pub(super) async fn remove_from_bucket(&self, name: &FullName) -> Result<(), OperationError> {
        let (Some(bucket), Ok(member)) = (self.shared.bucket.get(), self.member()) else { return Ok(()) };
        if Membership::template(&*member.read().await?, name).is_none() {
            return Ok(());
        }
        let item = Item { tenant: name.tenant.clone(), subject: Subject::Template(name.name.clone()) };
        let cluster = cluster_of(member);
        call(bucket, move |bucket| bucket.remove(&item, cluster)).await
    }

    /// Records in the bucket that a paused machine is about to run. The caller must have taken the machine.
    pub(super) async fn resume_in_bucket(&self, id: MachineId, image: &ImageKey) -> Result<(), OperationError> {
        let (Some(bucket), Ok(member)) = (self.shared.bucket.get(), self.member()) else { return Ok(()) };
        let (image, cluster) = (image.clone(), cluster_of(member));
        call(bucket, move |bucket| bucket.retire(&image.tenant, id, image.digest, cluster)).await
    }

    /// Records in the bucket that a paused machine is about to be killed, unless another cluster owns the bucket.
    pub(super) async fn kill_in_bucket(&self, id: MachineId, image: &ImageKey) -> Result<(), OperationError> {
        let (Some(bucket), Ok(member)) = (self.shared.bucket.get(), self.member()) else { return Ok(()) };
        let (image, cluster) = (image.clone(), cluster_of(member));
        call(bucket, move |bucket| match bucket.retire(&image.tenant, id, image.digest, cluster) {
            Err(BucketError::Superseded) => Ok(()),
            retired => retired,
        })
        .await
    }
}

fn cluster_of(member: &Membership) -> ClusterId {
    ClusterId::of(member.authority_digest())
}

/// Returns the cluster's templates and paused machines.
fn known(state: &State) -> BTreeMap<Item, Known> {
    let templates = state.templates.iter().map(|((tenant, name), digest)| {
        (Item { tenant: tenant.clone(), subject: Subject::Template(name.clone()) }, Known { image: *digest, is_taken: false })
    });
    let paused = state.paused.iter().map(|(id, paused)| {
        let item = Item { tenant: paused.image.tenant.clone(), subject: Subject::Paused(*id) };
        (item, Known { image: paused.image.digest, is_taken: state.taker(paused).is_some() })
    });
    templates.chain(paused).collect()
}

/// Runs blocking calls to the bucket. They take no slot of the node's queues, so a slow bucket delays no other request.
async fn call<T: Send + 'static>(
    bucket: &Arc<Bucket>,
    work: impl FnOnce(&Bucket) -> Result<T, BucketError> + Send + 'static,
) -> Result<T, OperationError> {
    let bucket = Arc::clone(bucket);
    let outcome = tokio::task::spawn_blocking(move || work(&bucket)).await.map_err(|_| NodeError::Panicked)?;
    outcome.map_err(|error| {
        let kind = match error {
            BucketError::Store(error) => return NodeError::from(error).into(),
            BucketError::Unavailable { .. } => ErrorKind::Unreachable,
            BucketError::Superseded => ErrorKind::Refused,
            _ => ErrorKind::Store,
        };
        NodeError::Engine(EngineError { kind, message: error.to_string(), remedy: error.remedy().to_owned() }).into()
    })
}
