//! Garbage collection in the bucket: finds out what its entries and the nodes refer to. [`Bucket::collect`] does the rest.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bucket::{Bucket, BucketError, Collected, Grace, Records, Walk};
use futures_util::future::try_join_all;
use membership::peers::{Call, Message};
use membership::placing::name_of;
use membership::{Membership, OperationError};
use node::NodeError;
use node::volumes::mounted_versions;
use serde::{Deserialize, Serialize};
use store::{Key, Store};
use tokio::runtime::Handle;
use types::{Digest, Tenant};

use super::{BucketTier, call, cluster_of, failed};

const INTERVAL: Duration = Duration::from_mins(30);
/// Age below which a pack is left alone. Most of a recent one is about to become garbage, and need not be copied first.
const GRACE: Duration = Duration::from_hours(1);
/// Timeout for a node to read the tenant's indexes and all of its own manifests.
const NODE_TIMEOUT: Duration = Duration::from_mins(10);

/// Asks a node which of these records it does not rely on. They are encoded in Base64, as is the response.
#[derive(Debug, Serialize, Deserialize)]
pub struct UnusedRequest {
    tenant: Tenant,
    records: String,
}

impl Message for UnusedRequest {
    const PATH: &'static str = "/v1/between/bucket";
    type Response = String;
}

/// An error of the bucket or of the cluster.
struct Failure(OperationError);

impl From<BucketError> for Failure {
    fn from(error: BucketError) -> Self {
        Self(failed(error))
    }
}

/// The blobs of the images that have an entry.
struct Named<'a> {
    walk: Walk<'a>,
    images: HashSet<Digest>,
    blobs: HashSet<Key>,
}

impl BucketTier {
    /// Collects the garbage of one tenant or of all, and returns the bytes freed. `is_immediate` includes recent packs.
    pub(crate) async fn collect_bucket(&self, tenant: Option<Tenant>, is_immediate: bool) -> Result<u64, OperationError> {
        let unset = || OperationError::new(ErrorCode::BadRequest, "this node has no bucket", "start it with --store-bucket");
        let (bucket, member) = (Arc::clone(self.bucket.get().ok_or_else(unset)?), Arc::clone(self.local.member()?));
        let store = Arc::clone(self.local.store());
        let grace = Grace { packs: if is_immediate { Duration::ZERO } else { GRACE }, unindexed: GRACE };
        let (turn, runtime) = (Arc::clone(&self.collecting).lock_owned().await, Handle::current());
        let collecting = tokio::task::spawn_blocking(move || {
            let (_turn, mut total, mut failure) = (turn, Collected::default(), None);
            for tenant in tenant.map_or_else(|| bucket.list_tenants(), |tenant| Ok(vec![tenant])).map_err(failed)? {
                match collect(&bucket, &store, &member, &runtime, &tenant, grace) {
                    Ok(collected) => total += collected,
                    Err(Failure(error)) => failure = failure.or(Some(error)),
                }
            }
            if total != Collected::default() {
                tracing::info!(
                    freed_bytes = total.freed_bytes,
                    moved_bytes = total.moved_bytes,
                    "collected garbage in the bucket"
                );
            }
            failure.map_or(Ok(total.freed_bytes), Err)
        });
        collecting.await.map_err(|_| NodeError::Panicked)?
    }

    /// Collects garbage while this node is the leader, until the runtime shuts down.
    pub(super) async fn collect_periodically(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if self.local.member().is_ok_and(|member| member.consensus.leader() == Some(member.node()))
                && let Err(error) = self.collect_bucket(None, false).await
            {
                tracing::warn!(%error, remedy = error.remedy(), "cannot collect garbage in the bucket; will retry");
            }
        }
    }

    /// Tells another node which records this one does not rely on.
    ///
    /// # Errors
    /// Fails if the request is invalid, or the bucket or the store cannot be read.
    pub async fn unused_in_bucket(&self, UnusedRequest { tenant, records }: UnusedRequest) -> Result<String, OperationError> {
        let Some(bucket) = self.bucket.get() else { return Ok(records) };
        let store = Arc::clone(self.local.store());
        let mut records = decode(&records)?;
        call(bucket, move |bucket| {
            bucket.unused(&tenant, &mut records, || Ok(store.referenced(&tenant)?))?;
            Ok(BASE64_STANDARD.encode(records.encode()))
        })
        .await
    }
}

/// Collects one tenant's garbage. Blocks.
fn collect(
    bucket: &Bucket,
    store: &Arc<Store>,
    member: &Membership,
    runtime: &Handle,
    tenant: &Tenant,
    grace: Grace,
) -> Result<Collected, Failure> {
    let hold = store.hold(tenant).map_err(BucketError::from)?;
    let mut named = Named { walk: Walk::new(bucket, tenant, Some(&hold)), images: HashSet::new(), blobs: HashSet::new() };
    bucket.collect(tenant, grace, &mut |records| {
        // A cluster that takes over claims the prefix before it reads the garbage lists. So it sees this one's, or is seen here.
        bucket.claim(cluster_of(member))?;
        // This only shortens the requests.
        named.remove_from(bucket, tenant, records)?;
        bucket.unused(tenant, records, || Ok(store.referenced(tenant)?))?;
        runtime.block_on(ask_nodes(member, tenant, records)).map_err(Failure)?;
        // A node closes an image only after it has written its entry, so the entries come last.
        named.remove_from(bucket, tenant, records)
    })
}

/// Removes the records that other nodes rely on. Fails unless all of them respond.
async fn ask_nodes(member: &Membership, tenant: &Tenant, records: &mut Records) -> Result<(), OperationError> {
    let state = member.read().await?;
    let call = Call::of(&UnusedRequest { tenant: tenant.clone(), records: BASE64_STANDARD.encode(records.encode()) });
    let ask = async |node| {
        let response = tokio::select! {
            response = member.call(node, &call, NODE_TIMEOUT) => response,
            down = member.until_down(node) => Err(down.into()),
        };
        decode(&response.map_err(|error| {
            let message =
                format!("cannot collect the bucket without {}, which may rely on any data: {error}", name_of(&state, node));
            OperationError::new(ErrorCode::Unreachable, message, "start that node, or remove it (farfork node rm)")
        })?)
    };
    let others = state.nodes.keys().copied().filter(|node| *node != member.node());
    try_join_all(others.map(ask)).await?.iter().for_each(|unused| records.intersect(unused));
    Ok(())
}

impl Named<'_> {
    /// Lists the entries, and removes the records of their images from a set.
    fn remove_from(&mut self, bucket: &Bucket, tenant: &Tenant, records: &mut Records) -> Result<(), Failure> {
        for entry in bucket.entries()?.iter().filter(|entry| entry.item.tenant == *tenant && !entry.is_tombstone) {
            let mut images = vec![entry.image];
            while let Some(image) = images.pop() {
                if self.images.contains(&image) {
                    continue;
                }
                match self.visit(bucket, tenant, image) {
                    Ok(mounted) => images.extend(mounted),
                    Err(error) if error.is_of_one_object() => {
                        let message = format!("cannot collect the bucket while {} is damaged in it: {error}", entry.item);
                        let remedy = "restore the object in the bucket, or remove what is damaged";
                        return Err(Failure(OperationError::new(ErrorCode::BadImage, message, remedy)));
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        }
        bucket.remove_from(tenant, records, &self.blobs);
        Ok(())
    }

    /// Adds the blobs of an image, and returns the versions of volumes that it has mounted.
    fn visit(&mut self, bucket: &Bucket, tenant: &Tenant, image: Digest) -> Result<Vec<Digest>, BucketError> {
        let mut visit = || self.walk.visit(image, &mut |blob| _ = self.blobs.insert(blob.into()));
        let head = match visit() {
            Err(BucketError::Missing { .. }) => bucket.refresh(tenant).and_then(|()| match visit() {
                // Every index is readable and none lists the manifest, so nothing leads to the rest of the image any more.
                Err(BucketError::Missing { .. }) => Ok(None),
                head => head.map(Some),
            })?,
            head => Some(head?),
        };
        self.images.extend(head.as_ref().map(|_| image));
        Ok(head.as_ref().map(mounted_versions).unwrap_or_default())
    }
}

fn decode(text: &str) -> Result<Records, OperationError> {
    let records = BASE64_STANDARD.decode(text).ok().and_then(|bytes| Records::decode(&bytes));
    records.ok_or_else(|| OperationError::Invalid("the set of records is invalid".to_owned()))
}
