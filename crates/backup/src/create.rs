//! Makes a backup.
//!
//! The cluster does not stop, and an object may be removed before its data has been read. So the state is read again until all data
//! of one state is in the repository. Later rounds copy only what has changed.
//!
//! Running machines are not part of that state. They come first, one group at a time, so that the cluster needs room for only its images.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use api::ShortId;
use api::wire::{BackupAnswer, BackupRequest};
use bucket::BucketError;
use control::State;
use control::catalog::{Catalog, names};
use control::state::{ImageKey, JobId, Life, Work};
use identity::clock::now_ms;
use jobs::backup::FinishedJobs;
use machines::backups::{Staged, groups_of};
use machines::locator::Found;
use membership::placing::name_of;
use membership::seal::{DataKey, Passphrase};
use membership::{Membership, OperationError};
use node::NodeError;
use node::settings::Record as MachineRecord;
use node::volumes::mounted_versions;
use storage::import::CheckpointRecord;
use storage::volumes::Writes;
use store::{Store, StoreError, StoredImage};
use tokio::runtime::Handle;
use types::{Digest, FullName, MachineId, NodeId, Secret, Tenant};
use uuid::Uuid;

use crate::context::{Cancellation, Services};
use crate::lock::Lock;
use crate::manifest::{self, Kind, Machine, Machines, Object, Record, Summary};
use crate::prune::Pruning;
use crate::{BackupError, Manifest, Repository, Verifier, objects};

/// Maximum number of states that are tried.
const ROUNDS_MAX: usize = 8;
/// Maximum number of times that an object is copied. Damage to an image's head or to a hash page hides the damage behind it.
const HEALING_ATTEMPTS: usize = 5;
/// Maximum number of nodes that one message names.
const LISTED_NODES_MAX: usize = 5;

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
    /// Reads back each object, if this backup is to replace earlier ones.
    verifier: Option<Verifier<'a>>,
    copied: HashMap<Source, Data>,
    written_bytes: u64,
    /// The key of the cluster's CA.
    authority_key: Secret,
}

impl Progress<'_> {
    /// Returns the key of a job's parts. It is the same in all backups of the cluster, so that they share the parts.
    fn job_key(&self, id: JobId) -> DataKey {
        DataKey::derive(self.authority_key.expose().as_bytes(), id.0.as_bytes())
    }
}

/// The objects of one state that are in the repository, and those that are not.
struct Contents {
    created_unix_ms: u64,
    objects: Vec<Object>,
    missing: Vec<(Kind, String, String)>,
    machines: Machines,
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

/// The machines that were running at the start of a backup.
#[derive(Default)]
struct RunningMachines {
    /// The checkpoints of those that are in the repository.
    checkpoints: Vec<Object>,
    /// The versions of the volumes that they were writing to.
    written: Vec<(FullName, MachineId, Digest)>,
    left_out: Vec<(Kind, String, String)>,
    /// All of them, by ID.
    machines: Machines,
}

impl RunningMachines {
    fn leave_out(&mut self, machine: &MachineRecord, cause: &str) {
        let name = machine.name.as_ref().map_or_else(|| "it".to_owned(), ToString::to_string);
        self.left_out.push((Kind::Machine, machine.id.to_string(), format!("{name} could not be saved: {cause}")));
    }
}

impl RunningMachines {
    /// Adds the checkpoints to the objects of a state. A checkpoint fits only the versions that its machine's volumes had at that
    /// instant, so those replace later ones.
    fn add_to(&self, state: &State, objects: &mut Vec<Object>) {
        for (name, machine, version) in &self.written {
            let writer = state.volumes.get(name).and_then(|volume| volume.writer);
            if writer.is_none_or(|writer| writer.machine != *machine) || state.paused.contains_key(machine) {
                continue;
            }

            let shown = name.to_string();
            if let Some(volume) =
                objects.iter_mut().find(|object| object.item.kind == Kind::Volume && object.item.name == shown)
            {
                volume.item.images = vec![*version];
            }
        }
        objects.extend(self.checkpoints.iter().cloned());
    }

    /// Returns the machines of these objects and of the gaps, with the names of the running ones.
    fn machines_of(&self, objects: &[Object]) -> Machines {
        let mut machines = objects::machines(objects);
        for machine in machines.values_mut().filter(|machine| machine.name.is_none()) {
            machine.name = self.machines.get(&machine.id.to_string()).and_then(|running| running.name.clone());
        }
        for (id, machine) in &self.machines {
            machines.entry(id.clone()).or_insert_with(|| machine.clone());
        }
        machines
    }
}

impl Creation<'_> {
    pub(crate) fn run(&self, request: &BackupRequest, passphrase: &Passphrase) -> Result<BackupAnswer, OperationError> {
        let repository = Repository::create(&request.to.url, &request.to.variables)?;
        let lock = repository.lock(&self.member.node().to_string())?;
        repository.rebuild_indexes(&lock);

        let outcome = self.attempt(&repository, &lock, request.keep, passphrase);
        let Some(keep) = request.keep.filter(|_| outcome.as_ref().is_err_and(is_full)) else { return outcome };

        // The second attempt may fail too, so `keep` of the earlier backups stay until it has succeeded.
        let earlier = repository.by_cluster()?.remove(&self.member.cluster_digest()).unwrap_or_default();
        let mut pruning = Pruning::new(&repository, &lock, Verifier::new(&repository));
        let expired = pruning.expired(&earlier, keep)?;
        let pruned = pruning.finish(&expired);
        tracing::info!(removed = ?pruned.removed, failure = ?pruned.failure, "pruned the full destination of a backup");

        let mut answer = match self.attempt(&repository, &lock, request.keep, passphrase) {
            Err(error) if is_full(&error) => return Err(BackupError::StillFull { removed: pruned.removed.len() }.into()),
            outcome => outcome?,
        };
        answer.removed = [pruned.removed, answer.removed].concat();
        answer.freed_bytes += pruned.freed_bytes;
        Ok(answer)
    }

    fn attempt(
        &self,
        repository: &Repository,
        lock: &Lock,
        keep: Option<u32>,
        passphrase: &Passphrase,
    ) -> Result<BackupAnswer, OperationError> {
        let authority = self.member.authority().ok_or(membership::ClusterError::Sealed)?;
        for tenant in repository.bucket.list_tenants().map_err(BackupError::from)? {
            repository.bucket.check_marked_packs(&tenant).map_err(BackupError::from)?;
        }

        let verifier = keep.map(|_| Verifier::new(repository));
        let authority_key = Secret::from(authority.key_pem().to_string());
        let mut progress = Progress { repository, verifier, copied: HashMap::new(), written_bytes: 0, authority_key };
        let copied = self.copy_all(&mut progress);
        repository.remember_damage();
        let Contents { created_unix_ms, objects, missing, machines, silent_voters } = copied?;

        let split = |Object { item, record }: Object| match record {
            Record::Job(id) => (item, Record::SealedJob(id, progress.job_key(id))),
            record => (item, record),
        };
        let (items, records) = objects.into_iter().map(split).unzip();
        let cluster = self.member.cluster_digest();
        let summary = Summary {
            id: Uuid::now_v7(),
            created_unix_ms,
            cluster,
            items,
            missing,
            machines,
            silent_voters,
            has_sealed_jobs: true,
        };
        let authority = (authority.root_pem().to_owned(), progress.authority_key.clone());
        let manifest = Manifest::seal(summary, records, authority, passphrase)?;
        let written_bytes = progress.written_bytes + repository.commit(lock, &manifest)?;
        tracing::info!(id = %manifest.summary.id, to = repository.url(), written_bytes, "backed up the cluster");

        let mut answer = BackupAnswer {
            backup: manifest.describe(),
            written_bytes,
            removed: Vec::new(),
            uncounted: Vec::new(),
            freed_bytes: 0,
            warning: None,
            retention_failed: false,
        };
        if let Some((keep, verifier)) = keep.zip(progress.verifier) {
            let pruning = Pruning::new(repository, lock, verifier);
            if let Err(error) = apply_retention(repository, pruning, &manifest.summary, keep, passphrase, &mut answer) {
                answer.retention_failed = true;
                answer.warning = Some(format!("cannot verify the earlier backups, so they stay: {}", error.with_remedy()));
            }
        }
        Ok(answer)
    }

    /// Copies the running machines, and those that are resumed meanwhile. Returns them with a state that has all others as paused.
    fn copy_running(&self, progress: &mut Progress<'_>) -> Result<(RunningMachines, Arc<State>), OperationError> {
        let mut running = RunningMachines::default();
        let mut before = self.runtime.block_on(self.member.read())?;
        let listed = self.runtime.block_on(self.services.machines.list_running())?;
        for (node, error) in listed.silent {
            let name = format!("on {}", name_of(&self.member.consensus.stale(), node));
            running.left_out.push((Kind::Machine, name, format!("the node has not listed its machines: {error}")));
        }

        // Each machine is copied at most once, so this ends.
        let mut machines = listed.machines;
        loop {
            self.copy_machines(progress, &mut running, machines)?;

            let state = self.runtime.block_on(self.member.read())?;
            let is_new = |id: &MachineId| !state.paused.contains_key(id) && !running.machines.contains_key(&id.to_string());
            let resumed: BTreeSet<MachineId> = before.paused.keys().copied().filter(is_new).collect();
            if resumed.is_empty() {
                return Ok((running, state));
            }

            machines = self.runtime.block_on(self.services.machines.list_running())?.machines;
            machines.retain(|id, _| resumed.contains(id));
            before = state;
        }
    }

    fn copy_machines(
        &self,
        progress: &mut Progress<'_>,
        running: &mut RunningMachines,
        machines: BTreeMap<MachineId, (MachineRecord, NodeId)>,
    ) -> Result<(), OperationError> {
        for (node, members) in groups_of(machines) {
            self.cancellation.check()?;
            for record in &members {
                let name = record.name.as_ref().map(ToString::to_string);
                running.machines.insert(record.id.to_string(), Machine { id: record.id, tenant: record.tenant.clone(), name });
            }
            let Some(cause) = self.copy_group(progress, running, &members, node)? else { continue };

            // Members may have ended, moved or been paused since they were listed. The state has the paused ones.
            let mut remaining = BTreeMap::new();
            for record in members {
                match self.runtime.block_on(self.services.locator.find(record.id, None)) {
                    Ok(Some(Found { record, node: Some(node) })) => _ = remaining.insert(record.id, (record, node)),
                    Ok(_) => {}
                    Err(_) => running.leave_out(&record, &cause),
                }
            }

            for (node, members) in groups_of(remaining) {
                let Some(cause) = self.copy_group(progress, running, &members, node)? else { continue };
                for record in &members {
                    running.leave_out(record, &cause);
                }
            }
        }
        Ok(())
    }

    /// Copies running machines from one instant, and adds all or none of them to `running`. Returns the reason if one cannot be
    /// saved or read from the cluster.
    fn copy_group(
        &self,
        progress: &mut Progress<'_>,
        running: &mut RunningMachines,
        members: &[MachineRecord],
        node: NodeId,
    ) -> Result<Option<String>, OperationError> {
        let checkpoints: BTreeMap<MachineId, Uuid> = members.iter().map(|record| (record.id, Uuid::now_v7())).collect();
        let mut copied = RunningMachines::default();
        let mut outcome = Ok(None);
        match self.runtime.block_on(self.services.machines.stage(node, &checkpoints)) {
            Ok(all) => {
                for staged in all {
                    outcome = self.copy_staged(progress, &mut copied, staged);
                    if !matches!(outcome, Ok(None)) {
                        break;
                    }
                }
            }
            Err(error) => outcome = Ok(Some(error.to_string())),
        }

        for record in members {
            self.runtime.block_on(self.services.machines.unstage(&record.tenant, checkpoints[&record.id]));
        }
        if matches!(outcome, Ok(None)) {
            running.written.extend(copied.written);
            running.checkpoints.extend(copied.checkpoints);
        }
        outcome
    }

    fn copy_staged(
        &self,
        progress: &mut Progress<'_>,
        running: &mut RunningMachines,
        Staged { checkpoint, record, encoded }: Staged,
    ) -> Result<Option<String>, OperationError> {
        let state = self.runtime.block_on(self.member.read())?;
        let tenant = &record.tenant;
        let Some(digest) = Membership::template(&state, &names::checkpoint(tenant, checkpoint)) else {
            return Ok(Some("its image was removed during the backup".to_owned()));
        };
        if let Err(cause) = self.copy(progress, &state, &Source::Image(ImageKey { tenant: tenant.clone(), digest }))? {
            return Ok(Some(cause));
        }

        for (name, version) in &record.written_versions {
            running.written.push((FullName::parse_of(name, tenant).map_err(NodeError::from)?, record.id, *version));
        }
        let stored = CheckpointRecord { machine: Some(record.id), history: encoded };
        running.checkpoints.push(objects::checkpoint(tenant, checkpoint, digest, stored));
        Ok(None)
    }

    fn copy_all(&self, progress: &mut Progress<'_>) -> Result<Contents, OperationError> {
        let Unpublished { own: unpublished, mut left_out, silent_voters } = self.unpublished_templates()?;
        // The writers flush first, because their volumes are taken as they are when the machines are saved.
        left_out.extend(self.publish_volumes()?);
        let (running, mut state) = self.copy_running(progress)?;
        left_out.extend_from_slice(&running.left_out);

        for round in 1.. {
            let created_unix_ms = now_ms();
            let mut objects = objects::of(&state, created_unix_ms);
            objects.extend(unpublished.iter().cloned());
            running.add_to(&state, &mut objects);
            // Paused machines and volumes change most often, so they are read first.
            objects.sort_by_key(|object| !matches!(object.item.kind, Kind::Paused | Kind::Volume));
            let mut contents = Contents {
                created_unix_ms,
                objects: Vec::new(),
                missing: left_out.clone(),
                machines: running.machines_of(&objects),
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

        let tenant = match source {
            Source::Job(id, _) => &state.jobs[id].spec.image.tenant,
            Source::Image(key) => &key.tenant,
        };
        let mut damage = String::new();
        // Records that fail verification no longer count as kept, so the next attempt writes them again.
        for _ in 0..HEALING_ATTEMPTS {
            let data = match source {
                Source::Job(id, _) => self.copy_job(progress, state, *id)?,
                Source::Image(key) => match self.copy_image(progress, key) {
                    Err(BucketError::Store(error)) => return Ok(Err(self.explain(state, key, &error))),
                    images => Data { images: images.map_err(BackupError::from)?, ..Data::default() },
                },
            };

            if let Some(verifier) = &mut progress.verifier
                && let Some(found) = verifier.damage_in(tenant, &data.images, &data.parts).map_err(BackupError::from)?
            {
                tracing::warn!(damage = %found, "the destination of a backup has damaged data; writing it again");
                damage = found;
                continue;
            }
            progress.copied.insert(source.clone(), data.clone());
            return Ok(Ok(data));
        }
        Ok(Err(format!("the destination does not return the data that was written: {damage}")))
    }

    /// Explains why an image cannot be read. The store knows no nodes, and calls all data that it cannot find corrupt or missing.
    fn explain(&self, state: &State, key: &ImageKey, error: &StoreError) -> String {
        let is_absent = matches!(error, StoreError::Damaged { .. } | StoreError::Unavailable { .. });
        if !is_absent || !self.store.names_of(&key.tenant, key.digest).is_empty() {
            return error.to_string();
        }

        let catalog = Catalog::of(state);
        let sources = catalog.repair_sources(key);
        if !sources.is_empty() {
            return format!("cannot read it from {}: {error}", list_nodes(state, &sources));
        }

        let holders = catalog.object_with(key).map(|object| object.holders).unwrap_or_default();
        if !holders.is_empty() {
            return format!("its data is only on {}, which cannot be reached", list_nodes(state, &holders));
        }

        // The cluster forgets what a lost node had.
        let down = state.nodes.iter().filter(|(_, node)| node.life != Life::Up).map(|(id, _)| *id);
        let expired = state.pools.workers.iter().map(|(id, _)| *id).filter(|id| is_expired_worker(state, *id));
        let absent: Vec<NodeId> = expired.chain(down).collect();
        if absent.is_empty() {
            return "no node has its data any more; restore it from an earlier backup, or remove it".to_owned();
        }
        format!("no node that is up has its data, and {} cannot be reached", list_nodes(state, &absent))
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
        let key = progress.job_key(id);
        let mut write =
            |part: &[u8]| repository.write_part(&mut writer, tenant, &mut sent, &key.encrypt(part)).map_err(BackupError::from);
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

    /// Has the nodes that write to volumes publish all writes. Returns the volumes for which that has failed.
    fn publish_volumes(&self) -> Result<Vec<(Kind, String, String)>, OperationError> {
        let (state, mut stale) = (self.runtime.block_on(self.member.read())?, Vec::new());
        for ((tenant, name), _) in state.volumes.named.iter().filter(|(_, volume)| volume.writer.is_some()) {
            let name = FullName { tenant: tenant.clone(), name: name.clone() };
            let published = self.runtime.block_on(self.services.volumes.local_volumes()?.latest(&name, Writes::All));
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

/// Removes the backups that a new one makes obsolete, and adds the outcome to its answer.
fn apply_retention(
    repository: &Repository,
    mut pruning: Pruning<'_>,
    new: &Summary,
    keep: u32,
    passphrase: &Passphrase,
    answer: &mut BackupAnswer,
) -> Result<(), BackupError> {
    let mut backups = repository.by_cluster()?.remove(&new.cluster).unwrap_or_default();
    // It is the newest even if a clock was ahead during an earlier backup.
    backups.retain(|id| *id != new.id);
    backups.push(new.id);

    if !new.missing.is_empty() || !new.silent_voters.is_empty() {
        let reason = match new.silent_voters.is_empty() {
            true => "it is incomplete".to_owned(),
            false => format!("{} did not respond and may have more templates", new.silent_voters.join(" and ")),
        };
        answer.retention_failed = backups.len() > keep as usize;
        answer.warning = Some(format!("this backup replaces no earlier one, since {reason}"));
        return Ok(());
    }

    if let [.., previous, _] = backups[..]
        && let Err(BackupError::WrongPassphrase(_)) = repository.find(Some(&previous.to_string()))?.check_passphrase(passphrase)
    {
        answer.warning =
            Some("this backup has another passphrase than the previous one; keep a copy of the new one".to_owned());
    }

    let expired = pruning.expired(&backups, keep)?;
    let pruned = pruning.finish(&expired);
    answer.removed = pruned.removed;
    answer.uncounted = pruned.uncounted;
    answer.freed_bytes = pruned.freed_bytes;
    answer.retention_failed = pruned.failure.is_some() && !expired.is_empty();
    if let Some(error) = pruned.failure {
        let earlier = answer.warning.take().map(|warning| warning + "; ").unwrap_or_default();
        answer.warning = Some(format!("{earlier}cannot free the data of earlier backups: {}", error.with_remedy()));
    }
    Ok(())
}

fn is_full(error: &OperationError) -> bool {
    matches!(error.downcast_ref(), Some(BackupError::Bucket(BucketError::Full { .. })))
}

fn is_expired_worker(state: &State, id: NodeId) -> bool {
    !state.nodes.contains_key(&id) && state.pools.workers.get(&id).is_some_and(|worker| worker.has_expired)
}

/// Names nodes for a message, the last one first. Of an expired worker's name, the cluster knows only the digits at its end.
fn list_nodes(state: &State, nodes: &[NodeId]) -> String {
    let name = |id: &NodeId| match is_expired_worker(state, *id) {
        true => format!("the expired worker {}", ShortId::of(id.as_uuid())),
        false => name_of(state, *id),
    };
    let mut names: Vec<String> = nodes.iter().rev().take(LISTED_NODES_MAX).map(name).collect();
    if nodes.len() > LISTED_NODES_MAX {
        names.push(format!("{} more", nodes.len() - LISTED_NODES_MAX));
    }
    names.join(" and ")
}

fn source_of(state: &State, Object { item, record }: &Object) -> Option<Source> {
    let tenant: &Tenant = item.tenant.as_ref()?;
    match record {
        Record::Job(id) => Some(Source::Job(*id, state.jobs.get(id)?.spec.request)),
        _ => Some(Source::Image(ImageKey { tenant: tenant.clone(), digest: *item.images.first()? })),
    }
}
