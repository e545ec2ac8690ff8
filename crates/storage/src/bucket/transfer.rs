//! Moves one template or paused machine between the cluster and the bucket. Each step checks the cluster's state again, since it
//! may have waited for long, and may be taken by several nodes at once.

use std::collections::BTreeSet;
use std::sync::Arc;

use bucket::{Bucket, BucketError, Entry, Item, Subject};
use catalog::{Hold, Scope};
use control::State;
use control::catalog::names;
use control::command::{Command, CommandResponse, Key};
use control::state::{ImageKey, PauseStep, Paused};
use membership::placing::name_of;
use membership::{ClusterError, Membership, OperationError};
use parking_lot::Mutex;
use store::Store;
use types::{Digest, FullName, MachineId, Secret};
use uuid::Uuid;

use super::contents::mounted_volume;
use super::{BucketTier, call, cluster_of};
use crate::files::facts_of;
use crate::paused::record_of;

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

/// Returns the idempotency key under which an entry is to be adopted, or `None` if the cluster has adopted it. All nodes derive
/// the same key, so an entry is adopted once, even if its item is removed right afterwards.
pub(super) fn adoption_key(state: &State, entry: &Entry) -> Option<Uuid> {
    let mut key = entry.id;
    // The cluster remembers refusals too, so each refusal moves on to a further key.
    while let Some(remembered) = state.keys.get(&Key(key)) {
        if !matches!(remembered.answer, CommandResponse::Refused(_)) {
            return None;
        }
        key = Uuid::from_bytes(*Digest::of(key.as_bytes()).as_bytes().first_chunk().expect("a digest has 32 bytes"));
    }
    Some(key)
}

/// Returns the digest that the cluster has for an item.
fn image_of(state: &State, item: &Item) -> Option<Digest> {
    match &item.subject {
        Subject::Template(name) => state.templates.get(&(item.tenant.clone(), name.clone())).copied(),
        Subject::Paused(id) => state.paused.get(id).map(|paused| paused.image.digest),
    }
}

impl Transfers {
    /// Uploads an image from this node's store, and writes the item's entry.
    pub(super) async fn upload(&self, item: Item, digest: Digest) -> Result<(), OperationError> {
        if image_of(&self.member.consensus.stale(), &item) != Some(digest) {
            return Ok(());
        }
        let (store, tenant) = (Arc::clone(&self.store), item.tenant.clone());
        let uploading =
            call(&self.bucket, move |bucket| store.find_image(&tenant, digest)?.map(|image| bucket.upload(&image)).transpose());
        let Some(uploaded) = uploading.await? else { return Ok(()) };
        let state = self.member.read().await?;
        if image_of(&state, &item) != Some(digest) {
            return Ok(());
        }
        let record = match &item.subject {
            Subject::Template(_) => None,
            Subject::Paused(id) => state.paused.get(id).map(|paused| paused.record.clone()),
        };
        let entry = Entry::new(item.clone(), digest, cluster_of(&self.member));
        call(&self.bucket, move |bucket| {
            bucket.claim(entry.cluster).and_then(|()| bucket.write_entry(&entry, record.as_ref()))
        })
        .await?;
        tracing::info!(%item, blobs = uploaded.blobs, bytes = uploaded.bytes, "uploaded to the bucket");
        Ok(())
    }

    /// Adds an entry of an earlier cluster to this one. A tag only points at an image that the cluster already has.
    pub(super) async fn adopt(&self, entry: Entry, is_tag: bool) -> Result<(), OperationError> {
        let state = self.member.read().await?;
        let Some(once) = adoption_key(&state, &entry).filter(|_| image_of(&state, &entry.item).is_none()) else {
            return Ok(());
        };
        // Read the entry after the state: a removal deletes the entry first, and would otherwise go unnoticed.
        let listed = entry.clone();
        let reading = call(&self.bucket, move |bucket| match bucket.read_entry(&listed) {
            Err(BucketError::Missing { .. }) => Ok(None),
            read => read.map(Some),
        });
        let Some(record) = reading.await? else { return Ok(()) };
        let image = ImageKey { tenant: entry.item.tenant.clone(), digest: entry.image };
        let store = Arc::clone(&self.store);
        let wanted = image.clone();
        let downloading = call(&self.bucket, move |bucket| bucket.download(store.hold(&wanted.tenant)?, wanted.digest));
        // While the image is open, its manifest stays in the store for the steps below.
        let opened = downloading.await?;
        if let Some(volume) = mounted_volume(opened.head()) {
            self.unfit.lock().insert(entry.id);
            tracing::warn!(item = %entry.item, %volume, "not adopted from the bucket: it has mounted a volume of the earlier cluster");
            return Ok(());
        }
        match entry.item.subject.clone() {
            Subject::Template(name) if is_tag => {
                let command = Command::PutTemplate { tenant: image.tenant, name, digest: image.digest };
                self.member.propose(Some(once), command).await?;
            }
            Subject::Template(name) => {
                self.adopt_template(FullName { tenant: image.tenant.clone(), name }, image, once).await?
            }
            Subject::Paused(id) => match state.node_older_than(control::state::format::WITH_PAUSED) {
                Some(node) => return Err(ClusterError::OlderNode(name_of(&state, node), "paused machines").into()),
                None => self.adopt_paused(id, image, record, once).await?,
            },
        }
        tracing::info!(item = %entry.item, "adopted from the bucket");
        Ok(())
    }

    /// Gives this node a copy of an item that the cluster has, but no running node.
    pub(super) async fn restore(&self, item: Item, digest: Digest) -> Result<(), OperationError> {
        if image_of(&self.member.consensus.stale(), &item) != Some(digest) {
            return Ok(());
        }
        let image = ImageKey { tenant: item.tenant.clone(), digest };
        let name = match &item.subject {
            Subject::Template(name) => FullName { tenant: item.tenant.clone(), name: name.clone() },
            Subject::Paused(id) => names::paused(*id, &image),
        };
        // The catalog announces a template, and deletes the copy of an item that has been removed meanwhile.
        let _hold = self.download(&name, digest).await?;
        if let Subject::Paused(id) = &item.subject {
            self.tier.paused.commit_step(*id, &image, PauseStep::Copied(self.member.node())).await?;
        }
        tracing::info!(%item, "restored from the bucket");
        Ok(())
    }

    async fn adopt_template(&self, name: FullName, image: ImageKey, once: Uuid) -> Result<(), OperationError> {
        let hold = self.download(&name, image.digest).await?;
        hold.record(self.publish(&name, &image, once)).await
    }

    async fn publish(&self, name: &FullName, image: &ImageKey, once: Uuid) -> Result<(), OperationError> {
        let named = name.clone();
        let describing =
            self.tier.local.host().run_mutating(move |service| Ok(facts_of(service, &service.images().template_held(&named)?)));
        let facts = describing.await?;
        let state = self.member.read().await?;
        // A user or another node may have taken the name during the download.
        if Membership::template(&state, name).is_none() {
            let facts = state.images.get(image).map_or(facts, |known| known.facts.clone());
            self.member.publish(name, image.digest, facts, once).await?;
        }
        Ok(())
    }

    async fn adopt_paused(
        &self,
        id: MachineId,
        image: ImageKey,
        record: Option<Secret>,
        once: Uuid,
    ) -> Result<(), OperationError> {
        let invalid = || OperationError::Invalid(format!("the bucket has an invalid record of paused machine {id}"));
        let node = self.member.node();
        let paused = Paused { image: image.clone(), copies: vec![node], record: record.ok_or_else(invalid)?, taken: None };
        if !record_of(&paused).is_ok_and(|record| record.id == id && record.tenant == image.tenant) {
            return Err(invalid());
        }
        let _guard = self.tier.local.lock_machine(id).await;
        let hold = self.download(&names::paused(id, &image), image.digest).await?;
        let step = PauseStep::Add { copies: paused.copies, record: paused.record };
        hold.record(self.member.propose(Some(once), Command::Pause { machine: id, image: image.clone(), node, step })).await?;
        self.tier.paused.release(id, &image).await;
        Ok(())
    }

    /// Stores an image's manifest under a name. When the hold ends, the name is deleted unless the cluster lists it.
    async fn download(&self, name: &FullName, digest: Digest) -> Result<Hold, OperationError> {
        let hold = self.tier.files.executor()?.hold(Scope::Copy(name.clone())).await;
        let (store, name) = (Arc::clone(&self.store), name.clone());
        call(&self.bucket, move |bucket| {
            if store.entry(&name).is_none_or(|entry| entry.digest != Some(digest)) {
                bucket.download(store.hold(&name.tenant)?, digest)?.save_as(&name)?;
            }
            Ok(hold)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use ::bucket::ClusterId;
    use control::command::Refusal;
    use control::state::Remembered;
    use types::{Name, Tenant};

    use super::*;

    #[test]
    fn adoption_is_retried_after_a_refusal_but_not_after_success() {
        let (name, digest) = (Name::parse("app").unwrap(), Digest::of(b"image"));
        let item = Item { tenant: Tenant::default(), subject: Subject::Template(name.clone()) };
        let (entry, mut state) = (Entry::new(item, digest, ClusterId::of(digest)), State::default());
        for answer in [CommandResponse::Refused(Refusal::UnknownTemplate(name)), CommandResponse::Done] {
            let key = Key(adoption_key(&state, &entry).unwrap());
            assert_eq!(state.keys.insert(key, Remembered { at: state.time, request: digest, answer }), None);
        }
        assert_eq!(adoption_key(&state, &entry), None);
    }
}
