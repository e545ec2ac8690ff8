//! Restores a backup: adds its objects to the cluster, and never replaces one that the cluster has.
//!
//! Templates are listed as soon as their manifests are stored, and their data follows last. Every step can be repeated, so the
//! remedy for any interruption is to restore again.

use std::collections::HashSet;
use std::sync::Arc;

use api::ErrorCode;
use api::wire::{RestoreAnswer, RestoredObject};
use bucket::BucketError;
use control::command::Command;
use control::state::{Claim, ClaimKey, HistoryStep, Job, JobId, Level, Rights};
use futures_util::{StreamExt, TryStreamExt, stream};
use jobs::backup::FinishedJobs;
use machines::backups::is_from_backup;
use membership::seal::DataKey;
use membership::{Membership, OperationError};
use store::{Store, StoredImage};
use uuid::Uuid;

use crate::context::{Services, blocking};
use crate::manifest::{self, Item, Object, Record};
use crate::plan::{Change, IS_RUNNING, Plan, Planner, invalid, key_of, read_part};
use crate::select::Selection;
use crate::sources::origin_of;
use crate::{BackupError, Repository, Verifier, machine_record};

/// Number of claims that are proposed at once.
const CONCURRENT_CLAIMS: usize = 32;

/// Result of restoring one object.
enum Outcome {
    Restored,
    Unchanged,
    /// It was not restored, for this reason.
    Skipped(String),
    /// It is listed, but the data of its image is still to be fetched. The flag says whether it is new.
    Arriving(Arc<StoredImage>, bool),
}

/// A restore in progress.
pub(crate) struct Restore<'a> {
    pub(crate) services: &'a Services,
    pub(crate) member: &'a Membership,
    pub(crate) store: &'a Arc<Store>,
    pub(crate) repository: &'a Arc<Repository>,
    pub(crate) selection: Selection,
    pub(crate) is_dry_run: bool,
}

impl Restore<'_> {
    pub(crate) async fn run(&self, backup: Uuid, planner: &Planner<'_>) -> Result<RestoreAnswer, OperationError> {
        let mut answer = RestoreAnswer { backup, dry_run: self.is_dry_run, ..RestoreAnswer::default() };
        let mut arriving = Vec::new();
        let mut planned = Vec::new();
        let mut refused_machines = HashSet::new();
        for object in &self.selection.objects {
            let plan = match &object.record {
                Record::Checkpoint(_, record) if record.machine.is_some_and(|id| refused_machines.contains(&id)) => {
                    Ok(Plan::Skip("its machine is not restored"))
                }
                record => planner.plan(&object.item, record.clone()).await,
            };
            let outcome = match plan {
                Ok(Plan::Apply(change)) if !self.is_dry_run => self.apply(&object.item, change).await,
                Ok(
                    Plan::Unchanged | Plan::Apply(Change::Template { is_new: false, .. } | Change::Job { is_new: false, .. }),
                ) => Ok(Outcome::Unchanged),
                Ok(Plan::Apply(_)) => {
                    planned.push(object.clone());
                    continue;
                }
                Ok(Plan::Skip(reason)) => Ok(Outcome::Skipped(reason.to_owned())),
                Ok(Plan::SkipMachine(id, reason)) => {
                    refused_machines.insert(id);
                    Ok(Outcome::Skipped(reason))
                }
                Err(error) => Err(error),
            };
            match outcome {
                Ok(Outcome::Arriving(image, is_new)) => arriving.push((object, image, is_new)),
                outcome => self.count(&mut answer, object, outcome)?,
            }
        }

        for (object, image, is_new) in arriving {
            let fetched = blocking(move || Ok(image.fetch_missing(None, &mut |_, _| true).map_err(BucketError::from)?)).await;
            self.count(&mut answer, object, fetched.map(|_| if is_new { Outcome::Restored } else { Outcome::Unchanged }))?;
        }
        let intact = self.rehearse(&mut answer, planned).await?;

        let state = self.member.read().await?;
        for object in &self.selection.objects {
            let Record::Paused(id, _) = &object.record else { continue };
            let is_planned = intact.contains(&object.item.name);
            let is_held = state.paused.get(id).map_or(is_planned, |paused| machine_record::is_held(&paused.record));
            if is_held && !(is_planned && planner.takes_over) {
                answer.held.push(*id.as_uuid());
            }
        }
        answer.failed.extend_from_slice(&self.selection.gaps);
        Ok(answer)
    }

    /// Reads the data of the objects that a dry run has planned to restore, and counts them. Returns the names of the intact ones.
    async fn rehearse(&self, answer: &mut RestoreAnswer, objects: Vec<Object>) -> Result<HashSet<String>, OperationError> {
        let repository = Arc::clone(self.repository);
        let verified = blocking(move || {
            let mut verifier = Verifier::new(&repository);
            let mut verified = Vec::new();
            for object in objects {
                verified.push((verifier.damage_of(&object.item)?, object));
            }
            Ok(verified)
        })
        .await?;

        let mut intact = HashSet::new();
        for (damage, object) in verified {
            if let Some(cause) = damage {
                answer.failed.push(object.item.problem(cause));
            } else {
                self.count(answer, &object, Ok(Outcome::Restored))?;
                intact.insert(object.item.name);
            }
        }
        Ok(intact)
    }

    async fn apply(&self, item: &Item, change: Change) -> Result<Outcome, OperationError> {
        let importer = &self.services.importer;
        match change {
            Change::Propose(command) => {
                self.member.propose(None, *command).await?;
            }
            Change::Claims(claims) => self.add_claims(claims).await?,
            Change::Template { name, is_new } => {
                let image = self.open(item).await?;
                importer.add_template(&name, &image, Some(origin_of(self.repository)), Uuid::now_v7()).await?;
                return Ok(Outcome::Arriving(image.reopen(), is_new));
            }
            Change::Copy(file) => importer.add_copy(&file, &self.open(item).await?).await?,
            Change::Volume(name, record) => importer.add_volume(&name, &self.open(item).await?, record, Uuid::now_v7()).await?,
            Change::Checkpoint(id, record) => {
                let image = self.open(item).await?;
                self.services.machines.make_room(id, image.tenant(), record.machine).await?;
                importer.add_checkpoint(id, &image, record, Uuid::now_v7()).await?;
            }
            Change::Paused { id, record, once, is_new } => {
                let image = self.open(item).await?;
                if is_new && self.services.locator.forget_ended(id).await? {
                    return Ok(Outcome::Skipped(IS_RUNNING.to_owned()));
                }

                importer.add_paused(id, &image, record, once).await?;
                if !is_new {
                    self.services.bucket.renew_paused(id, image.tenant()).await?;
                }
            }
            Change::Job { id, job, key, is_new } => return self.add_job(item, id, *job, key.as_ref(), is_new).await,
        }
        Ok(Outcome::Restored)
    }

    async fn add_claims(&self, claims: Vec<(ClaimKey, Claim)>) -> Result<(), OperationError> {
        let propose = |step| self.member.propose_with(None, Command::History { node: self.member.node(), step });
        let add = |(key, Claim { request, machine, result, .. }): (ClaimKey, Claim)| async move {
            propose(HistoryStep::Claim { key: key.clone(), request, machine }).await?;
            match result {
                Some(result) => propose(HistoryStep::Resolve { key, request, result }).await.map(drop),
                None => Ok(()),
            }
        };
        stream::iter(claims).map(Ok).try_for_each_concurrent(CONCURRENT_CLAIMS, add).await?;
        Ok(())
    }

    async fn add_job(
        &self,
        item: &Item,
        id: JobId,
        job: Job,
        key: Option<&DataKey>,
        is_new: bool,
    ) -> Result<Outcome, OperationError> {
        let jobs = FinishedJobs { runner: self.services.jobs.runner()?, member: self.member };
        let payload = read_part(self.repository, item, 1, key).await?;
        jobs.add(id, job, Some(payload).filter(|payload| !payload.is_empty())).await?;

        for number in 2..item.parts.len() {
            let batch = read_part(self.repository, item, number, key).await?;
            jobs.store(id, manifest::decode(&batch).ok_or_else(invalid)?).await?;
        }

        if !is_new {
            return Ok(Outcome::Unchanged);
        }
        jobs.record(id).await?;
        Ok(Outcome::Restored)
    }

    /// Checks that the repository lists all data of an object, and stores the manifest of its image.
    async fn open(&self, item: &Item) -> Result<Arc<StoredImage>, OperationError> {
        let (key, images) = (key_of(item)?, item.images.clone());
        let repository = Arc::clone(self.repository);
        let store = Arc::clone(self.store);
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

    /// Adds an outcome to the answer. An error that would affect all further objects too ends the restore.
    fn count(
        &self,
        answer: &mut RestoreAnswer,
        Object { item, record }: &Object,
        outcome: Result<Outcome, OperationError>,
    ) -> Result<(), OperationError> {
        match outcome {
            Ok(Outcome::Restored | Outcome::Arriving(..)) => {
                *answer.restored.entry(item.kind.to_string()).or_default() += 1;
                answer.objects.push(RestoredObject {
                    kind: item.kind.to_string(),
                    name: item.name.clone(),
                    detail: detail(record),
                });
            }
            Ok(Outcome::Unchanged) => answer.unchanged += 1,
            Ok(Outcome::Skipped(reason)) => {
                answer.skipped.push(item.problem(reason));
                answer.named_skipped += u64::from(self.selection.is_required(item));
            }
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
}

/// Returns the rights of a user, the name of a paused machine, or the ID of a machine that was running.
fn detail(record: &Record) -> Option<String> {
    match record {
        Record::User { rights: Rights { level, tenant }, .. } => {
            let level = match level {
                Level::Read => "read",
                Level::Submit => "submit",
                Level::Admin => "admin",
            };
            Some(match tenant {
                Some(tenant) => format!("{level} in tenant {tenant}"),
                None => format!("{level} in all tenants"),
            })
        }
        Record::Paused(_, record) => machine_record::name(record),
        Record::Checkpoint(_, record) if is_from_backup(&record.history) => record.machine.map(|id| id.to_string()),
        _ => None,
    }
}
