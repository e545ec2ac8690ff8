//! Moves one item between the cluster and the bucket. Each step checks the cluster's state again, since it
//! may have waited for long, and may be taken by several nodes at once.

use std::collections::BTreeSet;
use std::sync::Arc;

use bucket::{Bucket, BucketError, Details, Entry, Item, Subject, Uploaded};
use control::State;
use control::catalog::names;
use control::command::Command;
use control::state::ImageKey;
use membership::{Membership, OperationError};
use node::settings::generate_secret;
use node::volumes::mounted_versions;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use store::{Origin, Store, StoredImage};
use types::{Digest, FullName, Name, Secret};
use uuid::Uuid;

use super::{BucketTier, call, cluster_of};
use crate::import::{CheckpointRecord, VolumeRecord, unused_key};

/// The parts of a node that transfers use.
#[derive(Clone)]
pub(super) struct Transfers {
    pub(super) tier: Arc<BucketTier>,
    pub(super) member: Arc<Membership>,
    pub(super) bucket: Arc<Bucket>,
    pub(super) store: Arc<Store>,
    /// The IDs of an earlier cluster's entries that this cluster cannot run. They stay in the bucket.
    pub(super) unfit: Arc<Mutex<BTreeSet<Uuid>>>,
}

/// An upload whose entry is still to be written.
struct Upload {
    uploaded: Uploaded,
    /// The packs that have its blobs.
    packs: Vec<Digest>,
    /// While they are open, no collection drops their blobs.
    _images: Vec<Arc<StoredImage>>,
}

/// Returns the idempotency key under which an entry is to be adopted, or `None` if the cluster has adopted it. All nodes derive
/// the same key, so an entry is adopted once, even if its item is removed right afterwards.
pub(super) fn adoption_key(state: &State, entry: &Entry) -> Option<Uuid> {
    unused_key(state, entry.id)
}

/// Returns the digest that the cluster has for an item.
fn image_of(state: &State, item: &Item) -> Option<Digest> {
    match &item.subject {
        Subject::Template(name) => state.templates.get(&(item.tenant.clone(), name.clone())).copied(),
        Subject::Paused(id) => state.paused.get(id).map(|paused| paused.image.digest),
        Subject::Volume(name) => state.volumes.named.get(&(item.tenant.clone(), name.clone())).map(|volume| volume.digest),
        Subject::Checkpoint(id) => Membership::template(state, &names::checkpoint(&item.tenant, *id))
            .filter(|_| state.histories.checkpoints.contains_key(id)),
    }
}

/// Returns what the cluster has for an item besides its image.
fn record_of(state: &State, item: &Item) -> Option<Secret> {
    match &item.subject {
        Subject::Template(_) => None,
        Subject::Paused(id) => state.paused.get(id).map(|paused| paused.record.clone()),
        Subject::Volume(name) => {
            let volume = state.volumes.named.get(&(item.tenant.clone(), name.clone()))?;
            Some(encode(&VolumeRecord { id: volume.id, token: volume.token.clone() }))
        }
        Subject::Checkpoint(id) => {
            let checkpoint = state.histories.checkpoints.get(id)?;
            Some(encode(&CheckpointRecord { machine: checkpoint.machine, history: checkpoint.history.clone() }))
        }
    }
}

/// Returns the name for the bucket's version of a volume that the cluster has too.
fn name_beside(name: &Name, key: Uuid) -> Name {
    let suffix = format!("-bucket-{:04x}", key.as_u128() & 0xffff);
    let stem: String = name.to_string().chars().take(Name::BYTES_MAX - suffix.len()).collect();
    Name::parse(&(stem + &suffix)).expect("a name stays valid with this suffix")
}

fn encode(record: &impl Serialize) -> Secret {
    serde_json::to_string(record).expect("records serialize to JSON").into()
}

fn decode<T: DeserializeOwned>(record: Option<&Secret>) -> Option<T> {
    serde_json::from_str(record?.expose()).ok()
}

/// Uploads an image of the store, and the volumes that it has mounted.
fn upload_image(bucket: &Bucket, store: &Arc<Store>, image: Arc<StoredImage>) -> Result<Upload, BucketError> {
    let open = |digest| StoredImage::fetch(store.hold(image.tenant())?, digest, None).map(|volume| volume.reopen());
    let mut images = mounted_versions(image.head()).into_iter().map(open).collect::<Result<Vec<_>, _>>()?;
    images.push(image);
    let (mut uploaded, mut packs) = (Uploaded::default(), BTreeSet::new());
    for image in &images {
        uploaded += bucket.upload(image)?;
        packs.extend(bucket.packs_of(image)?);
    }
    Ok(Upload { uploaded, packs: packs.into_iter().collect(), _images: images })
}

impl Transfers {
    /// Uploads an image from this node's store, and writes the item's entry.
    pub(super) async fn upload(&self, item: Item, digest: Digest) -> Result<(), OperationError> {
        let before = self.member.consensus.stale();
        // A volume may have changed while other uploads ran, and would do so again before its next turn.
        let is_wanted = |current: &Digest| *current == digest || matches!(item.subject, Subject::Volume(_));
        let Some(digest) = image_of(&before, &item).filter(is_wanted) else { return Ok(()) };
        let (store, tenant, record) = (Arc::clone(&self.store), item.tenant.clone(), record_of(&before, &item));
        drop(before);
        let uploading = call(&self.bucket, move |bucket| {
            store.find_image(&tenant, digest)?.map(|image| upload_image(bucket, &store, image)).transpose()
        });
        let Some(upload) = uploading.await? else { return Ok(()) };
        let state = self.member.read().await?;
        // A volume may change faster than it is uploaded, and an earlier version is better than none.
        let is_same_volume = matches!(item.subject, Subject::Volume(_)) && record_of(&state, &item) == record;
        if image_of(&state, &item) != Some(digest) && !is_same_volume {
            return Ok(());
        }
        let details = Details { record: record_of(&state, &item), packs: Some(upload.packs.clone()) };
        let entry = Entry::new(item.clone(), digest, cluster_of(&self.member));
        call(&self.bucket, move |bucket| bucket.claim(entry.cluster).and_then(|()| bucket.write_entry(&entry, &details)))
            .await?;
        tracing::info!(%item, blobs = upload.uploaded.blobs, bytes = upload.uploaded.bytes, "uploaded to the bucket");
        Ok(())
    }

    /// Adds an entry of an earlier cluster to this one. A tag only points at an image that the cluster already has.
    pub(super) async fn adopt(&self, entry: Entry, is_tag: bool) -> Result<(), OperationError> {
        let state = self.member.read().await?;
        let own = image_of(&state, &entry.item);
        let is_wanted = own.is_none_or(|own| own != entry.image && matches!(entry.item.subject, Subject::Volume(_)));
        let Some(once) = adoption_key(&state, &entry).filter(|_| is_wanted) else {
            return Ok(());
        };
        // Read the entry after the state: a removal deletes the entry first, and would otherwise go unnoticed.
        let listed = entry.clone();
        let reading = call(&self.bucket, move |bucket| match bucket.read_entry(&listed) {
            Err(BucketError::Missing { .. }) => Ok(None),
            read => read.map(Some),
        });
        let Some(Details { record, .. }) = reading.await? else { return Ok(()) };
        let (Item { tenant, subject }, importer) = (entry.item.clone(), &self.tier.importer);
        let image = self.download(&entry.item, entry.image).await?;
        if mounted_versions(image.head()).into_iter().any(|version| !self.bucket.keeps(&tenant, version)) {
            self.unfit.lock().insert(entry.id);
            tracing::warn!(item = %entry.item, "not adopted from the bucket, which lacks a volume that it has mounted");
            return Ok(());
        }
        let invalid = || {
            let message = format!("the bucket has an invalid record of {}", entry.item);
            OperationError::new(
                api::ErrorCode::BadRequest,
                message,
                "if a newer version of farfork wrote it, upgrade this node",
            )
        };
        match subject {
            Subject::Template(name) if is_tag => {
                self.member.propose(Some(once), Command::PutTemplate { tenant, name, digest: entry.image }).await?;
            }
            Subject::Template(name) => importer.add_template(&FullName { tenant, name }, &image, None, once).await?,
            Subject::Paused(id) => importer.add_paused(id, &image, record.ok_or_else(invalid)?, once).await?,
            Subject::Volume(name) if own.is_some() => {
                let name = FullName { tenant, name: name_beside(&name, once) };
                let record = VolumeRecord { id: Uuid::now_v7(), token: generate_secret() };
                importer.add_volume(&name, &image, record, once).await?;
                tracing::warn!(item = %entry.item, %name, "the bucket had another version, which is now a volume of its own");
            }
            Subject::Volume(name) => {
                importer
                    .add_volume(&FullName { tenant, name }, &image, decode(record.as_ref()).ok_or_else(invalid)?, once)
                    .await?;
            }
            Subject::Checkpoint(id) => {
                importer.add_checkpoint(id, &image, decode(record.as_ref()).ok_or_else(invalid)?, once).await?
            }
        }
        tracing::info!(item = %entry.item, "adopted from the bucket");
        Ok(())
    }

    /// Gives this node a copy of an item that the cluster has, but no running node.
    pub(super) async fn restore(&self, item: Item, digest: Digest) -> Result<(), OperationError> {
        if image_of(&self.member.consensus.stale(), &item) != Some(digest) {
            return Ok(());
        }
        let key = ImageKey { tenant: item.tenant.clone(), digest };
        let name = match &item.subject {
            Subject::Template(name) => FullName { tenant: item.tenant.clone(), name: name.clone() },
            Subject::Paused(id) => names::paused(*id, &key),
            Subject::Volume(_) => names::volume_version(&key),
            Subject::Checkpoint(id) => names::checkpoint(&item.tenant, *id),
        };
        // The catalog records the copy, or deletes it if the item has been removed meanwhile.
        self.tier.importer.add_copy(&name, &self.download(&item, digest).await?).await?;
        tracing::info!(%item, "restored from the bucket");
        Ok(())
    }

    /// Fetches an image's manifest, which stays in the store while the result lives.
    async fn download(&self, item: &Item, digest: Digest) -> Result<Arc<StoredImage>, OperationError> {
        let (store, tenant) = (Arc::clone(&self.store), item.tenant.clone());
        call(&self.bucket, move |bucket| bucket.download(store.hold(&tenant)?, digest)).await
    }
}

#[cfg(test)]
mod tests {
    use ::bucket::ClusterId;
    use control::command::{CommandResponse, Key, Refusal};
    use control::state::Remembered;
    use types::Tenant;

    use super::*;

    #[test]
    fn adoption_is_retried_after_a_refusal_but_not_after_success() {
        let (name, digest) = (Name::parse("app").unwrap(), Digest::of(b"image"));
        let item = Item { tenant: Tenant::default(), subject: Subject::Template(name.clone()) };
        let (entry, mut state) = (Entry::new(item, digest, ClusterId::of(digest)), State::default());
        for answer in [CommandResponse::Refused(Refusal::UnknownTemplate(name)), CommandResponse::Done] {
            let key = Key(adoption_key(&state, &entry).unwrap());
            assert!(!state.keys.contains_key(&key));
            state.keys.insert(key, Remembered { at: state.time, request: digest, answer });
        }
        assert_eq!(adoption_key(&state, &entry), None);
    }
}
