//! Makes a backup.
//!
//! The cluster does not stop, and an object may be removed before its data has been read. So the state is read again until all data
//! of one state is in the repository. Later rounds copy only what has changed.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use api::wire::{BackupAnswer, BackupRequest};
use bucket::BucketError;
use control::State;
use control::state::{ImageKey, JobId, Work};
use jobs::backup::FinishedJobs;
use membership::placing::name_of;
use membership::seal::Passphrase;
use membership::{Membership, OperationError};
use node::volumes::mounted_versions;
use store::{Store, StoredImage};
use tokio::runtime::Handle;
use types::{Digest, FullName, Tenant};
use uuid::Uuid;

use crate::context::{Cancellation, Services, now_unix_ms};
use crate::lock::Lock;
use crate::manifest::{self, Kind, Object, Record, Summary};
use crate::{BackupError, Manifest, Repository, objects};

/// Maximum number of states that are tried.
const ROUNDS_MAX: usize = 8;

/// The images and the parts of an object, and a part of it that is lost.
#[derive(Clone, Default)]
struct Data {
    images: Vec<Digest>,
    parts: Vec<Vec<Digest>>,
    loss: Option<String>,
}

/// Identifies the data of an object.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Source {
    Image(ImageKey),
    /// A job, with the digest of its request.
    Job(JobId, Digest),
}

/// A backup in progress. Its methods block.
pub(crate) struct Creation<'a> {
    pub(crate) services: &'a Services,
    pub(crate) member: &'a Membership,
    pub(crate) store: &'a Arc<Store>,
    pub(crate) runtime: Handle,
    pub(crate) cancellation: Cancellation,
}

/// Progress of a backup.
struct Progress<'a> {
    repository: &'a Repository,
    copied: HashMap<Source, Data>,
    written_bytes: u64,
}

/// The objects of one state that are in the repository, and those that are not.
struct Contents {
    created_unix_ms: u64,
    objects: Vec<Object>,
    missing: Vec<(Kind, String, String)>,
    /// Voters that did not list their templates. An earlier backup on such a voter may have some that are not in the log.
    silent_voters: Vec<String>,
}

/// The templates that are in a node's store but not in the log, such as those that were built before it joined.
struct Unpublished {
    own: Vec<Object>,
    /// Those of other nodes.
    left_out: Vec<(Kind, String, String)>,
    silent_voters: Vec<String>,
}

impl Creation<'_> {
    pub(crate) fn run(&self, request: &BackupRequest, passphrase: &Passphrase) -> Result<BackupAnswer, OperationError> {
        let authority = self.member.authority().ok_or(membership::ClusterError::Sealed)?;
        let repository = Repository::create(&request.to.url, &request.to.variables)?;
        let lock = Lock::take(&repository.bucket, self.member.node())?;
        repository.delete_partial_files(&lock);
        let mut progress = Progress { repository: &repository, copied: HashMap::new(), written_bytes: 0 };
        let Contents { created_unix_ms, objects, missing, silent_voters } = self.copy_all(&mut progress)?;
        let (items, records) = objects.into_iter().map(|Object { item, record }| (item, record)).unzip();
        let summary = Summary { id: Uuid::now_v7(), created_unix_ms, cluster: self.member.cluster_digest(), items, missing };
        let authority = (authority.root_pem().to_owned(), authority.key_pem().to_string().into());
        let manifest = Manifest::seal(summary, records, authority, passphrase)?;
        let written_bytes = progress.written_bytes + repository.commit(&lock, &manifest)?;
        tracing::info!(id = %manifest.summary.id, to = repository.url(), written_bytes, "backed up the cluster");
        let mut answer =
            BackupAnswer { backup: manifest.describe(), written_bytes, removed: Vec::new(), freed_bytes: 0, warning: None };
        match request.keep {
            Some(_) if !manifest.summary.missing.is_empty() => {
                answer.warning = Some("no earlier backup was removed, since it may have what this one lacks".to_owned());
            }
            Some(_) if !silent_voters.is_empty() => {
                let voters = silent_voters.join(" and ");
                answer.warning =
                    Some(format!("no earlier backup was removed, since {voters} did not respond and may have more templates"));
            }
            Some(keep) => {
                let pruning = repository.remove_old(&lock, &manifest.summary, keep as usize).and_then(|removed| {
                    answer.removed = removed;
                    repository.collect(&lock)
                });
                match pruning {
                    Ok(freed_bytes) => answer.freed_bytes = freed_bytes,
                    Err(error) => answer.warning = Some(format!("cannot free the data of earlier backups: {error}")),
                }
            }
            None => {}
        }
        Ok(answer)
    }

    fn copy_all(&self, progress: &mut Progress<'_>) -> Result<Contents, OperationError> {
        let Unpublished { own: unpublished, mut left_out, silent_voters } = self.unpublished_templates()?;
        left_out.extend(self.publish_volumes()?);
        let mut state = self.runtime.block_on(self.member.read())?;
        for round in 1.. {
            let created_unix_ms = now_unix_ms();
            let mut objects = objects::of(&state, created_unix_ms);
            objects.extend(unpublished.iter().cloned());
            // Paused machines and volumes change most often, so they are read first.
            objects.sort_by_key(|object| !matches!(object.item.kind, Kind::Paused | Kind::Volume));
            let mut contents = Contents {
                created_unix_ms,
                objects: Vec::new(),
                missing: left_out.clone(),
                silent_voters: silent_voters.clone(),
            };
            let mut failed = Vec::new();
            for mut object in objects {
                self.cancellation.check()?;
                let Some(source) = source_of(&state, &object) else {
                    contents.objects.push(object);
                    continue;
                };
                match self.copy(progress, &state, &source)? {
                    Ok(Data { images, parts, loss }) => {
                        (object.item.images, object.item.parts) = (images, parts);
                        if let Some(loss) = loss {
                            contents.missing.push((object.item.kind, object.item.name.clone(), loss));
                            failed.push(source);
                        }
                        contents.objects.push(object);
                    }
                    Err(cause) => {
                        contents.missing.push((object.item.kind, object.item.name, cause));
                        failed.push(source);
                    }
                }
            }
            state = self.runtime.block_on(self.member.read())?;
            let listed: HashSet<Source> =
                objects::of(&state, 0).iter().chain(&unpublished).filter_map(|of| source_of(&state, of)).collect();
            // The first failure may have been caused by a node that was restarting.
            if failed.is_empty() || round == ROUNDS_MAX || round > 1 && failed.iter().all(|source| listed.contains(source)) {
                contents.objects.sort_by_key(|object| object.item.kind);
                return Ok(contents);
            }
        }
        unreachable!("the last round returns")
    }

    /// Copies the data of an object. The inner error is the reason why it cannot be read from the cluster.
    fn copy(
        &self,
        progress: &mut Progress<'_>,
        state: &State,
        source: &Source,
    ) -> Result<Result<Data, String>, OperationError> {
        if let Some(data) = progress.copied.get(source).filter(|data| data.loss.is_none()) {
            return Ok(Ok(data.clone()));
        }
        let data = match source {
            Source::Job(id, _) => self.copy_job(progress, state, *id)?,
            Source::Image(key) => match self.copy_image(progress, key) {
                Err(BucketError::Store(error)) => return Ok(Err(error.to_string())),
                images => Data { images: images.map_err(BackupError::from)?, ..Data::default() },
            },
        };
        progress.copied.insert(source.clone(), data.clone());
        Ok(Ok(data))
    }

    /// Copies an image and the volumes that it has mounted, from any node. Returns their digests.
    fn copy_image(&self, progress: &mut Progress<'_>, key: &ImageKey) -> Result<Vec<Digest>, BucketError> {
        let (bucket, mut images) = (&progress.repository.bucket, vec![key.digest]);
        bucket.learn(&key.tenant, &[])?;
        let mut copy = |digest: Digest| -> Result<Vec<Digest>, BucketError> {
            let hold = self.store.hold(&key.tenant)?;
            if let Some(head) = bucket.inspect(&hold, digest)? {
                return Ok(mounted_versions(&head));
            }
            let image = StoredImage::fetch(hold, digest, None)?;
            progress.written_bytes += bucket.upload(&image)?.bytes;
            Ok(mounted_versions(image.head()))
        };
        for version in copy(key.digest)? {
            copy(version)?;
            images.push(version);
        }
        Ok(images)
    }

    fn copy_job(&self, progress: &mut Progress<'_>, state: &State, id: JobId) -> Result<Data, OperationError> {
        let (job, repository) = (&state.jobs[&id], progress.repository);
        let (jobs, tenant) =
            (FinishedJobs { runner: self.services.jobs.runner()?, member: self.member }, &job.spec.image.tenant);
        let (mut writer, mut sent) = (repository.bucket.writer(tenant).map_err(BackupError::from)?, HashSet::new());
        let mut write = |part: &[u8]| repository.write_part(&mut writer, tenant, &mut sent, part).map_err(BackupError::from);
        let payload = self.runtime.block_on(jobs.payload(job))?;
        let mut data = Data {
            parts: vec![write(&manifest::encode(job))?, write(payload.as_deref().unwrap_or_default())?],
            ..Data::default()
        };
        let (mut task, mut lost) = (0, 0);
        while task < job.spec.count {
            self.cancellation.check()?;
            let outputs = self.runtime.block_on(jobs.read(state, id, task));
            (task, lost) = (outputs.next_task, lost + outputs.lost);
            if !outputs.records.is_empty() {
                data.parts.push(write(&manifest::encode(&outputs.records))?);
            }
        }
        progress.written_bytes += writer.finish().map_err(BackupError::from)?.bytes;
        let lacks_payload = payload.is_none() && matches!(job.spec.work, Work::Kept(_));
        data.loss = match lost {
            0 => lacks_payload.then(|| "no node has supplied its inputs".to_owned()),
            lost => Some(format!("no node has supplied the outputs of {lost} of its tasks")),
        };
        Ok(data)
    }

    /// Has the nodes that write to volumes publish what has been flushed. Returns the volumes for which that has failed.
    fn publish_volumes(&self) -> Result<Vec<(Kind, String, String)>, OperationError> {
        let (state, mut stale) = (self.runtime.block_on(self.member.read())?, Vec::new());
        for ((tenant, name), _) in state.volumes.named.iter().filter(|(_, volume)| volume.writer.is_some()) {
            let name = FullName { tenant: tenant.clone(), name: name.clone() };
            let published = self.runtime.block_on(self.services.volumes.local_volumes()?.latest(&name));
            if let Some(error) = published.err().filter(|error| error.api_code() != api::ErrorCode::UnknownVolume) {
                stale.push((Kind::Volume, name.to_string(), format!("its latest writes are not included: {error}")));
            }
        }
        Ok(stale)
    }

    fn unpublished_templates(&self) -> Result<Unpublished, OperationError> {
        let caller = self.services.local.caller();
        let before = self.runtime.block_on(self.member.read())?;
        let listed = self.runtime.block_on(self.services.templates.list_cluster_templates(&caller, false))?;
        let after = self.runtime.block_on(self.member.read())?;
        let (mut own, mut left_out) = (Vec::new(), Vec::new());
        let finished = listed.templates.iter().chain(&listed.elsewhere).filter(|template| template.building.is_none());
        for shown in finished.map(|template| &template.name).collect::<BTreeSet<_>>() {
            let Ok(name) = FullName::parse(shown) else { continue };
            let is_users = control::catalog::Kind::of(&name.name) == control::catalog::Kind::Template;
            if !is_users || [&before, &after].iter().any(|state| Membership::template(state, &name).is_some()) {
                continue;
            }
            match self.store.entry(&name).and_then(|entry| entry.digest) {
                Some(digest) => own.push(objects::template(&name.tenant, &name.name, digest)),
                None => {
                    let nodes = listed.nodes.get(shown).map(|nodes| nodes.join(" and ")).unwrap_or_default();
                    let cause =
                        format!("only {nodes} has it, and the cluster does not list it; export it, remove it and import it");
                    left_out.push((Kind::Template, shown.clone(), cause));
                }
            }
        }
        let asked = self.member.others();
        let voters = self.member.consensus.voters().into_iter().filter(|voter| *voter != self.member.node());
        let silent = voters.filter(|voter| !asked.contains(voter) || listed.unheard.contains(&name_of(&after, *voter)));
        Ok(Unpublished { own, left_out, silent_voters: silent.map(|voter| name_of(&after, voter)).collect() })
    }
}

fn source_of(state: &State, Object { item, record }: &Object) -> Option<Source> {
    let tenant: &Tenant = item.tenant.as_ref()?;
    match record {
        Record::Job(id) => Some(Source::Job(*id, state.jobs.get(id)?.spec.request)),
        _ => Some(Source::Image(ImageKey { tenant: tenant.clone(), digest: *item.images.first()? })),
    }
}
