//! Restores a backup: adds its objects to the cluster, and never replaces one that the cluster has.
//!
//! Templates are listed as soon as their manifests are stored, and their data follows last. Every step can be repeated, so the
//! remedy for any interruption is to restore again.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::ErrorCode;
use api::wire::RestoreAnswer;
use bucket::{BucketError, Subject};
use control::State;
use control::catalog::{Catalog, names};
use control::command::Command;
use control::state::{Claim, ClaimKey, HistoryStep, ImageKey, Job, JobId, OutputGroup, StoredSecret, TenantStep};
use futures_util::{StreamExt, TryStreamExt, stream};
use jobs::backup::FinishedJobs;
use membership::{Membership, OperationError};
use serde_json::{Map, Value};
use storage::import::{VolumeRecord, derived_key, unused_key};
use store::{Store, StoredImage};
use types::{Digest, FullName, MachineId, Secret, Tenant};
use uuid::Uuid;

use crate::context::{Services, blocking, now_unix_ms};
use crate::manifest::{self, Item, Object, Record};
use crate::sources::origin_of;
use crate::{BackupError, Repository};

/// Number of claims that are proposed at once.
const CONCURRENT_CLAIMS: usize = 32;
/// The field of a paused machine's record that keeps it from being resumed.
const IS_HELD: &str = "is_held";

/// Result of restoring one object.
enum Outcome {
    Restored,
    Unchanged,
    /// It was not restored, for this reason.
    Skipped(&'static str),
    /// It is listed, but the data of its image is still to be fetched. The flag says whether it is new.
    Arriving(Arc<StoredImage>, bool),
}

const DIFFERS: Outcome = Outcome::Skipped("the cluster has another one of this name");

/// A restore in progress.
pub(crate) struct Restore<'a> {
    pub(crate) services: &'a Services,
    pub(crate) member: &'a Membership,
    pub(crate) store: &'a Arc<Store>,
    pub(crate) repository: Arc<Repository>,
    /// Items in the bucket that the cluster has yet to adopt, with their images.
    pub(crate) unadopted: BTreeMap<bucket::Item, Digest>,
    pub(crate) takes_over: bool,
    /// Whether the request has named the objects.
    pub(crate) is_named: bool,
}

impl Restore<'_> {
    pub(crate) async fn run(&self, backup: Uuid, objects: Vec<Object>) -> Result<RestoreAnswer, OperationError> {
        let (mut answer, mut arriving) = (RestoreAnswer { backup, ..RestoreAnswer::default() }, Vec::new());
        for Object { item, record } in &objects {
            match self.restore(item, record.clone()).await {
                Ok(Outcome::Arriving(image, is_new)) => arriving.push((item, image, is_new)),
                outcome => count(&mut answer, item, outcome)?,
            }
        }
        for (item, image, is_new) in arriving {
            let fetched = blocking(move || Ok(image.fetch_missing(None, &mut |_, _| true).map_err(BucketError::from)?)).await;
            count(&mut answer, item, fetched.map(|_| if is_new { Outcome::Restored } else { Outcome::Unchanged }))?;
        }
        let state = self.member.read().await?;
        let paused = objects.iter().filter_map(|of| if let Record::Paused(id, _) = &of.record { Some(id) } else { None });
        let held = paused.filter(|id| state.paused.get(*id).is_some_and(|paused| is_held(&paused.record)));
        answer.held = held.map(|id| *id.as_uuid()).collect();
        Ok(answer)
    }

    async fn restore(&self, item: &Item, record: Record) -> Result<Outcome, OperationError> {
        let (state, tenant) = (self.member.read().await?, item.tenant.clone().unwrap_or_default());
        let full = |name| FullName { tenant: tenant.clone(), name };
        if self.is_left_to_bucket(item, &tenant, &record) {
            return Ok(Outcome::Skipped("the cluster is adopting the version in its bucket"));
        }
        let secrets = state.tenants.secrets.get(&tenant);
        match record {
            Record::User { name, credential, rights, expires_unix_ms } => {
                let lasts_ms = expires_unix_ms.map(|expires| expires.saturating_sub(now_unix_ms()));
                if lasts_ms == Some(0) {
                    return Ok(Outcome::Skipped("its access has expired"));
                }
                let is_same = state.users.get(&name).map(|user| user.credential == credential && user.rights == rights);
                self.propose_unless(is_same, Command::AddUser { name, credential, rights, lasts_ms }).await
            }
            Record::Quota(quota) => {
                let is_same = state.tenants.quotas.get(&item.tenant).map(|other| *other == quota);
                self.propose_unless(is_same, Command::Tenants(TenantStep::SetQuota(item.tenant.clone(), quota))).await
            }
            Record::SecretsAuthority { certificate, key } => {
                let is_same = secrets.map(|secrets| secrets.certificate == certificate);
                self.propose_unless(is_same, Command::Tenants(TenantStep::AddAuthority(tenant, certificate, key))).await
            }
            Record::Secret(name, secret) => {
                let is_same =
                    secrets.and_then(|secrets| secrets.named.get(&name)).map(|other: &StoredSecret| *other == *secret);
                self.propose_unless(is_same, Command::Tenants(TenantStep::SetSecret(tenant, name, secret))).await
            }
            Record::Value(key, value) => {
                let is_same = state.records.values.get(&(tenant.clone(), key.clone())).map(|other| **other == value);
                let change = control::state::RecordChange { key, old: None, new: Some(value) };
                self.propose_unless(is_same, Command::Records(tenant, vec![change])).await
            }
            Record::Claims(claims) => self.claims(&state, claims).await,
            Record::Template(name) => self.template(&state, item, full(name)).await,
            Record::Tag(name) => {
                let digest = key_of(item)?.digest;
                let is_same = Membership::template(&state, &full(name.clone())).map(|other| other == digest);
                self.propose_unless(is_same, Command::PutTemplate { tenant, name, digest }).await
            }
            Record::Volume(name, record) => self.volume(&state, item, full(name), record).await,
            Record::Paused(id, record) => self.paused(&state, item, id, &record).await,
            Record::Checkpoint(id, _) if state.histories.checkpoints.contains_key(&id) => {
                self.copy_if_lost(&state, item, &names::checkpoint(&tenant, id)).await
            }
            Record::Checkpoint(id, record) => {
                self.services.importer.add_checkpoint(id, &self.open(item).await?, record, Uuid::now_v7()).await?;
                Ok(Outcome::Restored)
            }
            Record::Job(id) => self.job(&state, item, id, tenant).await,
        }
    }

    /// Returns whether adding an object could replace a later version in the bucket, or add a machine a second time.
    fn is_left_to_bucket(&self, item: &Item, tenant: &Tenant, record: &Record) -> bool {
        let image_of = |subject| self.unadopted.get(&bucket::Item { tenant: tenant.clone(), subject });
        let differs = |subject| image_of(subject).is_some_and(|image| Some(image) != item.images.first());
        match record {
            Record::Template(name) | Record::Tag(name) => differs(Subject::Template(name.clone())),
            Record::Volume(name, _) => differs(Subject::Volume(name.clone())),
            Record::Paused(id, _) => image_of(Subject::Paused(*id)).is_some(),
            _ => false,
        }
    }

    /// Commits a command, unless the cluster has the object. `is_same` says whether that is the backup's.
    async fn propose_unless(&self, is_same: Option<bool>, command: Command) -> Result<Outcome, OperationError> {
        match is_same {
            Some(true) => Ok(Outcome::Unchanged),
            Some(false) => Ok(DIFFERS),
            None => Ok(self.member.propose(None, command).await.map(|_| Outcome::Restored)?),
        }
    }

    async fn claims(&self, state: &State, mut claims: Vec<(ClaimKey, Claim)>) -> Result<Outcome, OperationError> {
        let lacks_result =
            |own: &Claim, claim: &Claim| own.request == claim.request && own.result.is_none() && claim.result.is_some();
        claims.retain(|(key, claim)| state.histories.claims.get(key).is_none_or(|own| lacks_result(own, claim)));
        let outcome = if claims.is_empty() { Outcome::Unchanged } else { Outcome::Restored };
        let propose = |step| self.member.propose_with(None, Command::History { node: self.member.node(), step });
        let add = |(key, Claim { request, machine, result, .. }): (ClaimKey, Claim)| async move {
            propose(HistoryStep::Claim { key: key.clone(), request, machine }).await?;
            match result {
                Some(result) => propose(HistoryStep::Resolve { key, request, result }).await.map(drop),
                None => Ok(()),
            }
        };
        stream::iter(claims).map(Ok).try_for_each_concurrent(CONCURRENT_CLAIMS, add).await?;
        Ok(outcome)
    }

    async fn template(&self, state: &State, item: &Item, name: FullName) -> Result<Outcome, OperationError> {
        let digest = key_of(item)?.digest;
        let (listed, stored) = (Membership::template(state, &name), self.store.entry(&name));
        if listed.or(stored.as_ref().and_then(|entry| entry.digest)).is_some_and(|other| other != digest) {
            return Ok(DIFFERS);
        }
        if listed.is_some() && stored.is_none_or(|entry| entry.origin.is_none()) {
            return self.copy_if_lost(state, item, &name).await;
        }
        let image = self.open(item).await?;
        self.services.importer.add_template(&name, &image, Some(origin_of(&self.repository)), Uuid::now_v7()).await?;
        Ok(Outcome::Arriving(image.reopen(), listed.is_none()))
    }

    async fn volume(
        &self,
        state: &State,
        item: &Item,
        name: FullName,
        record: VolumeRecord,
    ) -> Result<Outcome, OperationError> {
        let key = key_of(item)?;
        match state.volumes.get(&name) {
            Some(volume) if volume.digest == key.digest => self.copy_if_lost(state, item, &names::volume_version(&key)).await,
            Some(volume) if volume.id == record.id => Ok(Outcome::Skipped("it has been written to since the backup")),
            Some(_) => Ok(DIFFERS),
            None => {
                self.services.importer.add_volume(&name, &self.open(item).await?, record, Uuid::now_v7()).await?;
                Ok(Outcome::Restored)
            }
        }
    }

    async fn paused(&self, state: &State, item: &Item, id: MachineId, record: &Secret) -> Result<Outcome, OperationError> {
        let key = key_of(item)?;
        match state.paused.get(&id) {
            Some(paused) if paused.image != key => return Ok(Outcome::Skipped("it has run since the backup")),
            Some(paused) if self.takes_over && is_held(&paused.record) => {}
            Some(_) => return self.copy_if_lost(state, item, &names::paused(id, &key)).await,
            None if self.services.locator.find(id, None).await?.is_some() => return Ok(Outcome::Skipped("it is running")),
            None if !self.is_named && self.services.local.machine(id).is_ok() => {
                return Ok(Outcome::Skipped("it has run and ended since the backup; to restore it again, name it"));
            }
            None => {}
        }
        // All nodes take a machine over under one key, so repeating a restore does not bring back one that has run since.
        let first = derived_key(format!("take over {id} {}", key.digest).as_bytes());
        let once = match unused_key(state, first) {
            Some(once) if self.takes_over => once,
            None if !self.is_named => {
                return Ok(Outcome::Skipped("it has been taken over before; to restore it again, name it"));
            }
            _ => Uuid::now_v7(),
        };
        // Fields that a newer version has added are kept.
        let mut fields: Map<String, Value> = serde_json::from_str(record.expose()).map_err(|_| invalid())?;
        fields.insert(IS_HELD.to_owned(), (!self.takes_over).into());
        let record = Value::Object(fields).to_string().into();
        if !state.paused.contains_key(&id) && self.services.locator.forget_ended(id).await? {
            return Ok(Outcome::Skipped("it is running"));
        }
        self.services.importer.add_paused(id, &self.open(item).await?, record, once).await?;
        if state.paused.contains_key(&id) {
            self.services.bucket.renew_paused(id, &key.tenant).await?;
        }
        Ok(Outcome::Restored)
    }

    async fn job(&self, state: &State, item: &Item, id: JobId, tenant: Tenant) -> Result<Outcome, OperationError> {
        let jobs = FinishedJobs { runner: self.services.jobs.runner()?, member: self.member };
        let read = async |blobs: &Vec<_>| {
            let (repository, tenant, blobs) = (Arc::clone(&self.repository), tenant.clone(), blobs.clone());
            blocking(move || Ok(repository.bucket.learn(&tenant, &[]).and_then(|()| repository.read_part(&tenant, &blobs))?))
                .await
        };
        let [job, payload, batches @ ..] = &item.parts[..] else { return Err(invalid()) };
        let job =
            manifest::decode::<Job>(&read(job).await?).filter(|job| job.spec.image.tenant == tenant).ok_or_else(invalid)?;
        let listed = state.jobs.get(&id);
        if listed.is_some_and(|other| !other.is_same_run(&job)) {
            return Ok(DIFFERS);
        }
        let has_holder = |group: &OutputGroup| state.output_holders(group).iter().any(|node| state.nodes.contains_key(node));
        let is_kept = listed.is_some_and(|listed| listed.output_groups(id).iter().all(has_holder));
        // If the backup lists no outputs, nothing shows whether an earlier restore has stored all those of stopped tasks.
        if is_kept && !job.output_groups(id).is_empty() {
            return Ok(Outcome::Unchanged);
        }
        jobs.add(id, job, Some(read(payload).await?).filter(|payload| !payload.is_empty())).await?;
        for batch in batches {
            jobs.store(id, manifest::decode(&read(batch).await?).ok_or_else(invalid)?).await?;
        }
        if is_kept {
            return Ok(Outcome::Unchanged);
        }
        jobs.record(id).await?;
        Ok(Outcome::Restored)
    }

    /// For an object that the cluster lists: stores its image if no node that is up has it, or if this node's copy is damaged.
    async fn copy_if_lost(&self, state: &State, item: &Item, file: &FullName) -> Result<Outcome, OperationError> {
        let key = key_of(item)?;
        let is_here = self.store.entry(file).is_some_and(|entry| entry.digest == Some(key.digest));
        let is_intact = match is_here {
            true => self.store.damage(&key.tenant, key.digest).is_none(),
            false => !Catalog::of(state).repair_sources(&key).is_empty(),
        };
        if is_intact {
            return Ok(Outcome::Unchanged);
        }
        self.services.importer.add_copy(file, &self.open(item).await?).await?;
        Ok(Outcome::Restored)
    }

    /// Checks that the repository lists all data of an object, and stores the manifest of its image.
    async fn open(&self, item: &Item) -> Result<Arc<StoredImage>, OperationError> {
        let (key, images) = (key_of(item)?, item.images.clone());
        let (repository, store) = (Arc::clone(&self.repository), Arc::clone(self.store));
        blocking(move || {
            let hold = store.hold(&key.tenant).map_err(BucketError::from)?;
            repository.bucket.learn(&key.tenant, &[])?;
            for image in images {
                let lacking = || BucketError::Missing { key: format!("with a part of image {image}") };
                repository.bucket.lists(&hold, image)?.then_some(()).ok_or_else(lacking)?;
            }
            Ok::<_, BackupError>(StoredImage::fetch(hold, key.digest, None).map_err(BucketError::from)?)
        })
        .await
    }
}

/// Adds an outcome to the answer. An error that would affect all further objects too ends the restore.
fn count(answer: &mut RestoreAnswer, item: &Item, outcome: Result<Outcome, OperationError>) -> Result<(), OperationError> {
    match outcome {
        Ok(Outcome::Restored | Outcome::Arriving(..)) => *answer.restored.entry(item.kind.to_string()).or_default() += 1,
        Ok(Outcome::Unchanged) => answer.unchanged += 1,
        Ok(Outcome::Skipped(reason)) => answer.skipped.push(item.problem(reason)),
        Err(error) => {
            let is_down = matches!(error.downcast_ref(), Some(BackupError::Bucket(BucketError::Unavailable { .. })));
            if is_down || matches!(error.api_code(), ErrorCode::NoQuorum | ErrorCode::Stopping) {
                return Err(error);
            }
            answer.failed.push(item.problem(error));
        }
    }
    Ok(())
}

fn is_held(record: &Secret) -> bool {
    serde_json::from_str::<Value>(record.expose()).is_ok_and(|record| record[IS_HELD] == true)
}

fn key_of(item: &Item) -> Result<ImageKey, OperationError> {
    item.tenant
        .clone()
        .zip(item.images.first().copied())
        .map(|(tenant, digest)| ImageKey { tenant, digest })
        .ok_or_else(invalid)
}

fn invalid() -> OperationError {
    OperationError::new(ErrorCode::BadImage, "its record in the backup is invalid", "restore another backup")
}
