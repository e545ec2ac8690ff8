//! Decides how to restore an object. Nothing is changed here, so a dry run makes the same decisions as a restore.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::ErrorCode;
use api::rules::removed_user_key;
use bucket::Subject;
use control::State;
use control::catalog::{Catalog, names};
use control::command::Command;
use control::state::{Claim, ClaimKey, ImageKey, Job, JobId, OutputGroup, StoredSecret, TenantStep};
use identity::clock::now_ms;
use machines::backups::is_from_backup;
use membership::seal::DataKey;
use membership::{Membership, OperationError};
use storage::import::{CheckpointRecord, VolumeRecord, derived_key, unused_key};
use store::Store;
use types::{Digest, FullName, MachineId, Secret, Tenant};
use uuid::Uuid;

use crate::context::{Services, blocking};
use crate::manifest::{self, Item, Record};
use crate::{Repository, machine_record};

pub(crate) const IS_RUNNING: &str = "it is running";
const NAME_IS_TAKEN: &str = "the cluster has another one of this name";
const WAS_REMOVED: &str = "it was removed after the backup; to restore it anyway, name it with --only";
const KEEPS_ITS_ID: &str = "the cluster still has this machine, and a restored one keeps its ID even under another name; \
    to have both versions, restore it into another cluster";

/// The decision about one object.
pub(crate) enum Plan {
    /// The cluster has it.
    Unchanged,
    /// It is not restored, for this reason.
    Skip(&'static str),
    /// Neither this machine nor its checkpoints are restored, for this reason.
    SkipMachine(MachineId, String),
    Apply(Change),
}

/// A change to the cluster. Where `is_new` is false, it completes an object that the cluster lists.
pub(crate) enum Change {
    Propose(Box<Command>),
    Claims(Vec<(ClaimKey, Claim)>),
    Template {
        name: FullName,
        is_new: bool,
    },
    /// Stores a lost or damaged image under this name.
    Copy(FullName),
    Volume(FullName, VolumeRecord),
    Checkpoint(Uuid, CheckpointRecord),
    Paused {
        id: MachineId,
        record: Secret,
        once: Uuid,
        is_new: bool,
    },
    Job {
        id: JobId,
        job: Box<Job>,
        key: Option<DataKey>,
        is_new: bool,
    },
}

/// Compares the objects of a backup with the cluster.
pub(crate) struct Planner<'a> {
    pub(crate) services: &'a Services,
    pub(crate) member: &'a Membership,
    pub(crate) store: &'a Arc<Store>,
    pub(crate) repository: &'a Arc<Repository>,
    /// Items in the bucket that the cluster has yet to adopt, with their images.
    pub(crate) unadopted: BTreeMap<bucket::Item, Digest>,
    pub(crate) takes_over: bool,
    /// Whether this cluster has made the backup.
    pub(crate) is_own_backup: bool,
    /// Whether the request has named the objects.
    pub(crate) is_named: bool,
    /// Whether the request has given an object another name.
    pub(crate) is_renamed: bool,
}

impl Planner<'_> {
    pub(crate) async fn plan(&self, item: &Item, record: Record) -> Result<Plan, OperationError> {
        let state = self.member.read().await?;
        let tenant = item.tenant.clone().unwrap_or_default();
        let full = |name| FullName { tenant: tenant.clone(), name };
        if self.is_left_to_bucket(item, &tenant, &record) {
            return Ok(Plan::Skip("the cluster is adopting the version in its bucket"));
        }

        if !self.is_named && self.is_revoked(&state, &tenant, &record) {
            return Ok(Plan::Skip(WAS_REMOVED));
        }

        let secrets = state.tenants.secrets.get(&tenant);
        Ok(match record {
            Record::User { name, credential, rights, expires_unix_ms } => {
                let lasts_ms = expires_unix_ms.map(|expires| expires.saturating_sub(now_ms()));
                if lasts_ms == Some(0) {
                    return Ok(Plan::Skip("its access has expired"));
                }
                let is_same = state.users.get(&name).map(|user| user.credential == credential && user.rights == rights);
                propose_unless(is_same, Command::AddUser { name, credential, rights, lasts_ms })
            }
            Record::Quota(quota) => {
                let is_same = state.tenants.quotas.get(&item.tenant).map(|other| *other == quota);
                propose_unless(is_same, Command::Tenants(TenantStep::SetQuota(item.tenant.clone(), quota)))
            }
            Record::SubmitBuilds => {
                let is_same = state.tenants.submit_builds.contains(&tenant).then_some(true);
                propose_unless(is_same, Command::Tenants(TenantStep::SetSubmitBuilds(tenant, true)))
            }
            Record::SecretsAuthority { certificate, key } => {
                let is_same = secrets.map(|secrets| secrets.certificate == certificate);
                propose_unless(is_same, Command::Tenants(TenantStep::AddAuthority(tenant, certificate, key)))
            }
            Record::Secret(name, secret) => {
                let is_same =
                    secrets.and_then(|secrets| secrets.named.get(&name)).map(|other: &StoredSecret| *other == *secret);
                propose_unless(is_same, Command::Tenants(TenantStep::SetSecret(tenant, name, secret)))
            }
            Record::Value(key, value) => {
                let is_same = state.records.values.get(&(tenant.clone(), key.clone())).map(|other| **other == value);
                let change = control::state::RecordChange { key, old: None, new: Some(value) };
                propose_unless(is_same, Command::Records(tenant, vec![change]))
            }
            Record::Claims(claims) => missing_claims(&state, claims),
            Record::Template(name) => self.template(&state, &key_of(item)?, full(name)),
            Record::Tag(name) => {
                let digest = key_of(item)?.digest;
                let is_same = Membership::template(&state, &full(name.clone())).map(|other| other == digest);
                propose_unless(is_same, Command::PutTemplate { tenant, name, digest })
            }
            Record::Volume(name, record) => self.volume(&state, &key_of(item)?, full(name), record),
            Record::Paused(id, record) => {
                let key = key_of(item)?;
                self.paused(&state, key, id, &record).await?
            }
            Record::Checkpoint(id, _) if state.histories.checkpoints.contains_key(&id) => {
                self.copy_if_lost(&state, &key_of(item)?, names::checkpoint(&tenant, id))
            }
            Record::Checkpoint(id, record) => self.checkpoint(id, record).await?,
            Record::Job(id) => self.job(&state, item, id, tenant, None).await?,
            Record::SealedJob(id, key) => self.job(&state, item, id, tenant, Some(key)).await?,
        })
    }

    /// Returns whether an object grants access that the cluster has taken away since the backup.
    fn is_revoked(&self, state: &State, tenant: &Tenant, record: &Record) -> bool {
        match record {
            Record::User { name, credential, .. } => {
                let has_removal = state.records.values.contains_key(&(Tenant::default(), removed_user_key(*credential)));
                !state.users.contains_key(name) && (has_removal || self.is_own_backup)
            }
            Record::Secret(name, _) => {
                self.is_own_backup && state.tenants.secrets.get(tenant).is_none_or(|secrets| !secrets.named.contains_key(name))
            }
            Record::SubmitBuilds => self.is_own_backup && !state.tenants.submit_builds.contains(tenant),
            _ => false,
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

    fn template(&self, state: &State, key: &ImageKey, name: FullName) -> Plan {
        let listed = Membership::template(state, &name);
        let stored = self.store.entry(&name);
        if listed.or(stored.as_ref().and_then(|entry| entry.digest)).is_some_and(|other| other != key.digest) {
            return Plan::Skip(NAME_IS_TAKEN);
        }
        if listed.is_some() && stored.is_none_or(|entry| entry.origin.is_none()) {
            return self.copy_if_lost(state, key, name);
        }
        Plan::Apply(Change::Template { name, is_new: listed.is_none() })
    }

    fn volume(&self, state: &State, key: &ImageKey, name: FullName, record: VolumeRecord) -> Plan {
        match state.volumes.get(&name) {
            Some(volume) if volume.digest == key.digest => self.copy_if_lost(state, key, names::volume_version(key)),
            Some(volume) if volume.id == record.id => Plan::Skip("it has been written to since the backup"),
            Some(_) => Plan::Skip(NAME_IS_TAKEN),
            None => Plan::Apply(Change::Volume(name, record)),
        }
    }

    async fn paused(&self, state: &State, key: ImageKey, id: MachineId, record: &Secret) -> Result<Plan, OperationError> {
        let listed = state.paused.get(&id);
        let wanted_name = machine_record::name(record);
        match listed {
            Some(paused) if self.is_renamed && (paused.image != key || machine_record::name(&paused.record) != wanted_name) => {
                return Ok(Plan::SkipMachine(id, KEEPS_ITS_ID.to_owned()));
            }
            Some(paused) if paused.image != key => return Ok(Plan::Skip("it has run since the backup")),
            Some(paused) if self.takes_over && machine_record::is_held(&paused.record) => {}
            Some(_) => return Ok(self.copy_if_lost(state, &key, names::paused(id, &key))),
            None if state.owned.get(&id).and_then(|owned| owned.place.end()).is_some_and(|end| end.certain_since.is_none()) => {
                return Ok(Plan::SkipMachine(id, "it may still run on a lost node; start or remove that node".to_owned()));
            }
            None if self.services.locator.find(id, None).await?.is_some() => {
                return Ok(if self.is_renamed {
                    Plan::SkipMachine(id, KEEPS_ITS_ID.to_owned())
                } else {
                    Plan::Skip(IS_RUNNING)
                });
            }
            None if !self.is_named && self.services.local.machine(id).is_ok() => {
                return Ok(Plan::Skip("it has run and ended since the backup; to restore it again, name it"));
            }
            None => {}
        }

        // All nodes take a machine over under one key, so repeating a restore does not bring back one that has run since.
        let first = derived_key(format!("take over {id} {}", key.digest).as_bytes());
        let once = match unused_key(state, first) {
            Some(once) if self.takes_over => once,
            None if !self.is_named => {
                return Ok(Plan::Skip("it has been taken over before; to restore it again, name it"));
            }
            _ => Uuid::now_v7(),
        };

        if let Some(name) = wanted_name.filter(|_| listed.is_none()) {
            match self.services.locator.names().check_free(&key.tenant, &name).await {
                Err(error) if error.api_code() == ErrorCode::NameTaken => {
                    let reason = format!("another machine is named {name}; give this one a free name with --only and --as");
                    return Ok(Plan::SkipMachine(id, reason));
                }
                checked => checked?,
            }
        }

        // A held machine keeps the name that it was restored under.
        let record = listed.map_or(record, |paused| &paused.record);
        let record = machine_record::with_hold(record, !self.takes_over).ok_or_else(invalid)?;
        Ok(Plan::Apply(Change::Paused { id, record, once, is_new: listed.is_none() }))
    }

    async fn checkpoint(&self, id: Uuid, record: CheckpointRecord) -> Result<Plan, OperationError> {
        let was_running = record.machine.filter(|_| is_from_backup(&record.history));
        if let Some(machine) = was_running
            && !self.is_named
            && self.services.locator.find(machine, None).await?.is_some()
        {
            return Ok(Plan::Skip("the cluster still has its machine; to roll that back to the backup, name it"));
        }
        Ok(Plan::Apply(Change::Checkpoint(id, record)))
    }

    async fn job(
        &self,
        state: &State,
        item: &Item,
        id: JobId,
        tenant: Tenant,
        key: Option<DataKey>,
    ) -> Result<Plan, OperationError> {
        let encoded = read_part(self.repository, item, 0, key.as_ref()).await?;
        let job = manifest::decode::<Job>(&encoded).filter(|job| job.spec.image.tenant == tenant).ok_or_else(invalid)?;
        let listed = state.jobs.get(&id);
        if listed.is_some_and(|other| !other.is_same_run(&job)) {
            return Ok(Plan::Skip(NAME_IS_TAKEN));
        }

        let has_holder = |group: &OutputGroup| state.output_holders(group).iter().any(|node| state.nodes.contains_key(node));
        let is_kept = listed.is_some_and(|listed| listed.output_groups(id).iter().all(has_holder));
        // If the backup lists no outputs, nothing shows whether an earlier restore has stored all those of stopped tasks.
        if is_kept && !job.output_groups(id).is_empty() {
            return Ok(Plan::Unchanged);
        }
        Ok(Plan::Apply(Change::Job { id, job: Box::new(job), key, is_new: !is_kept }))
    }

    /// For an object that the cluster lists: its image is stored if no node that is up has it, or if this node's copy is damaged.
    fn copy_if_lost(&self, state: &State, key: &ImageKey, file: FullName) -> Plan {
        let is_here = self.store.entry(&file).is_some_and(|entry| entry.digest == Some(key.digest));
        let is_intact = match is_here {
            true => self.store.damage(&key.tenant, key.digest).is_none(),
            false => !Catalog::of(state).repair_sources(key).is_empty(),
        };
        if is_intact { Plan::Unchanged } else { Plan::Apply(Change::Copy(file)) }
    }
}

/// Reads one of the parts of an object, and decrypts it if the object has a key.
pub(crate) async fn read_part(
    repository: &Arc<Repository>,
    item: &Item,
    number: usize,
    key: Option<&DataKey>,
) -> Result<Vec<u8>, OperationError> {
    let repository = Arc::clone(repository);
    let tenant = item.tenant.clone().unwrap_or_default();
    let blobs = item.parts.get(number).ok_or_else(invalid)?.clone();
    let key = key.cloned();
    let reading = blocking(move || {
        repository.bucket.learn(&tenant, &[])?;
        let part = repository.read_part(&tenant, &blobs)?;
        Ok(match key {
            Some(key) => key.decrypt(part),
            None => Some(part),
        })
    });
    reading.await?.ok_or_else(invalid)
}

pub(crate) fn key_of(item: &Item) -> Result<ImageKey, OperationError> {
    item.tenant
        .clone()
        .zip(item.images.first().copied())
        .map(|(tenant, digest)| ImageKey { tenant, digest })
        .ok_or_else(invalid)
}

pub(crate) fn invalid() -> OperationError {
    OperationError::new(ErrorCode::BadImage, "its record in the backup is invalid", "restore another backup")
}

/// Plans a command, unless the cluster has the object. `is_same` says whether that is the backup's.
fn propose_unless(is_same: Option<bool>, command: Command) -> Plan {
    match is_same {
        Some(true) => Plan::Unchanged,
        Some(false) => Plan::Skip(NAME_IS_TAKEN),
        None => Plan::Apply(Change::Propose(Box::new(command))),
    }
}

fn missing_claims(state: &State, mut claims: Vec<(ClaimKey, Claim)>) -> Plan {
    let lacks_result =
        |own: &Claim, claim: &Claim| own.request == claim.request && own.result.is_none() && claim.result.is_some();
    claims.retain(|(key, claim)| state.histories.claims.get(key).is_none_or(|own| lacks_result(own, claim)));
    if claims.is_empty() { Plan::Unchanged } else { Plan::Apply(Change::Claims(claims)) }
}
