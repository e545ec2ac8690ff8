//! Creates and removes objects with the same holds and log entries as the coordinator's operations, but without machines.

use std::sync::Arc;
use std::time::Duration;

use catalog::{Hold, Scope, Sweep};
use control::catalog::{Catalog, Content, File, NamedImage, Object, Reference, names};
use control::state::{HistoryStep, ImageKey, JobId, JobSpec, PauseStep, Resources, VolumeStep};
use control::{Command, State};
use store::StoredImage;
use types::{DiskSize, FullName, MachineId, Name, Tenant};
use uuid::Uuid;

use crate::adapters::Bug;
use crate::process::{Process, image_facts};
use crate::world::new_image;

type Outcome = Result<(), String>;

/// The longest time between writing a file and proposing its record, in milliseconds.
const RECORD_DELAY_MS_MAX: u64 = 1500;

/// Time for which a second node holds its copy of a machine that is being paused. It outlasts all faults.
const SECOND_COPY_HOLD: Duration = Duration::from_secs(90);

fn key_of(image: &StoredImage) -> ImageKey {
    ImageKey { tenant: Tenant::default(), digest: image.digest() }
}

async fn record(hold: Option<Hold>, proposal: impl Future<Output = Outcome>) -> Outcome {
    match hold {
        Some(hold) => hold.record(proposal).await,
        None => proposal.await,
    }
}

impl Process {
    /// Carries out a random request. It may fail, like any request during faults.
    pub(crate) async fn serve_request(self: Arc<Self>) {
        let id = self.world.uuid();
        _ = match self.world.below(16) {
            0 | 1 => self.make_template(id).await,
            2 => self.make_checkpoint(id).await,
            3..=5 => self.pause(MachineId::from_uuid(id)).await,
            6 => self.create_volume(id).await,
            7 | 8 => self.write_volume(MachineId::from_uuid(id)).await,
            9 | 10 => self.run_job(JobId(id)).await,
            11..=13 => self.remove_any().await,
            _ => self.executor().sweep(Sweep::Known, &|_| true).await.map_err(|error| error.to_string()),
        };
    }

    /// Stores a new image under the name that `name_of` returns, and waits for a moment.
    async fn save(
        &self,
        scope: Scope,
        name_of: impl Fn(&ImageKey) -> FullName,
    ) -> Result<(Option<Hold>, Arc<StoredImage>), String> {
        let hold = self.executor().hold(scope).await;
        let image = new_image(&self.store, self.world.uuid()).map_err(|error| error.to_string())?;
        image.save_as(&name_of(&key_of(&image))).map_err(|error| error.to_string())?;
        let hold = Some(hold).filter(|_| self.world.bug != Some(Bug::DropsHolds));
        self.world.pause(RECORD_DELAY_MS_MAX).await;
        Ok((hold, image))
    }

    async fn publish(&self, name: &FullName) -> Result<NamedImage, String> {
        let (hold, image) = self.save(Scope::New(name.clone()), |_| name.clone()).await?;
        let (key, digest) = (key_of(&image), image.digest());
        self.cached.lock().insert(key.clone(), image);
        let named = NamedImage { name: name.clone(), digest };
        let publishing = async {
            self.commit(Command::AddImage {
                key,
                facts: image_facts(digest),
                node: self.node,
                incarnation: self.incarnation(),
            })
            .await?;
            self.commit(Command::PutTemplate { tenant: name.tenant.clone(), name: name.name.clone(), digest }).await?;
            self.executor().adopt(named.clone()).await.map_err(|error| error.to_string())
        };
        record(hold, publishing).await.map(|()| named)
    }

    async fn make_template(&self, id: Uuid) -> Outcome {
        let name = FullName::parse(&format!("t{}", id.simple())).unwrap();
        self.world.unacknowledged.lock().insert(File::Image(name.clone()));
        let digest = self.publish(&name).await?.digest;
        self.world.acknowledge("template", self.host, File::Image(name), Some(digest));
        Ok(())
    }

    async fn make_checkpoint(&self, id: Uuid) -> Outcome {
        let NamedImage { name, digest } = self.publish(&names::checkpoint(&Tenant::default(), id)).await?;
        let (machine, history) = (Some(MachineId::from_uuid(id)), "a history".to_owned().into());
        let step = HistoryStep::AddCheckpoint { id, tenant: Tenant::default(), machine, history };
        self.commit(Command::History { node: self.node, step }).await?;
        self.world.acknowledge("checkpoint", self.host, File::Image(name), Some(digest));
        Ok(())
    }

    async fn pause(&self, machine: MachineId) -> Outcome {
        let (hold, image) = self.save(Scope::Paused(machine), |key| names::paused(machine, key)).await?;
        let (key, mut copies) = (key_of(&image), vec![self.node]);
        let (name, mut second) = (names::paused(machine, &key), None);
        let candidates = Catalog::of(&self.consensus().stale()).nodes_for_second_copy(machine, self.node, None);
        if let Some(node) = candidates.first()
            && let Some(other) = self.reach(*node).await
        {
            let hold = other.executor().hold(Scope::Copy(name.clone())).await;
            if other.is_alive() && copy_to(&other, &image, &name).is_ok() {
                hold.keep_for(SECOND_COPY_HOLD);
                copies.push(*node);
                second = Some(*node);
            }
        }
        let command = |step| Command::Pause { machine, image: key.clone(), node: self.node, step };
        let is_added = self.commit_definitely(command(PauseStep::Add { copies, record: "a record".to_owned().into() })).await;
        drop(hold);
        if let Some(node) = second
            && let Some(other) = self.reach(node).await
        {
            other.executor().end_hold(&Scope::Copy(name.clone()));
        }
        if is_added && self.commit_definitely(command(PauseStep::GiveBack)).await {
            self.world.acknowledge("pause", self.host, File::Image(name), Some(key.digest));
        }
        Ok(())
    }

    async fn commit_volume(&self, step: VolumeStep) -> Outcome {
        self.commit(Command::Volume { tenant: Tenant::default(), node: self.node, step }).await
    }

    async fn create_volume(&self, id: Uuid) -> Outcome {
        let (hold, image) = self.save(Scope::Volumes(Tenant::default()), names::volume_version).await?;
        let (name, digest) = (Name::parse(&format!("v{}", id.simple())).unwrap(), image.digest());
        let (size, token) = (DiskSize::from_bytes(16 << 20).unwrap(), "a token".to_owned().into());
        record(hold, self.commit_volume(VolumeStep::Create { name, id, size, digest, data_bytes: 1, token })).await?;
        self.world.acknowledge("volume", self.host, File::Image(names::volume_version(&key_of(&image))), Some(digest));
        Ok(())
    }

    /// Locks a volume that was acknowledged, and commits a new version.
    async fn write_volume(self: &Arc<Self>, machine: MachineId) -> Outcome {
        let state = self.read().await.map_err(|error| error.to_string())?;
        let volumes =
            self.acknowledged(&state).into_iter().filter_map(|object| match (object.content, object.references.first()) {
                (Content::Volume(image), Some(Reference::Volume(name))) => Some((name.clone(), image, object.holders)),
                _ => None,
            });
        let (name, old, holders) = self.world.pick(volumes.collect()).ok_or("there is no volume")?;
        if !self.writing.lock().insert(name.clone()) {
            return Ok(());
        }
        let writing = async {
            let hold = self.executor().hold(Scope::Copy(old.name.clone())).await;
            if self.store.entry(&old.name).is_none() {
                self.download(&old.key(), holders)
                    .and_then(|image| image.save_as(&old.name))
                    .map_err(|error| error.to_string())?;
            }
            self.commit_volume(VolumeStep::Copied(old.digest)).await?;
            self.commit_volume(VolumeStep::Lock { name: name.clone(), machine, digest: old.digest }).await?;
            drop(hold);
            let (hold, image) = self.save(Scope::Volumes(Tenant::default()), names::volume_version).await?;
            // A removal may have been requested before the lock.
            let is_wanted = self.world.acknowledged.lock().remove(&File::Image(old.name.clone())).is_some();
            let step = VolumeStep::Commit { name: name.clone(), machine, digest: image.digest(), data_bytes: 1 };
            record(hold, self.commit_volume(step)).await?;
            if is_wanted {
                let file = File::Image(names::volume_version(&key_of(&image)));
                self.world.acknowledge("commit", self.host, file, Some(image.digest()));
            }
            Ok(())
        };
        let written = writing.await;
        self.writing.lock().remove(&name);
        written
    }

    /// Ends this node's locks on volumes that no request writes to.
    pub(crate) async fn end_abandoned(self: Arc<Self>) {
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            for ((_, name), volume) in &self.consensus().stale().volumes.named {
                let own = volume.writer.filter(|writer| writer.node == self.node && !self.writing.lock().contains(name));
                if let Some(writer) = own {
                    _ = self.commit_volume(VolumeStep::Unlock { name: name.clone(), machine: writer.machine }).await;
                }
            }
        }
    }

    async fn run_job(&self, job: JobId) -> Outcome {
        let templates = self.acknowledged(&self.consensus().stale()).into_iter().filter_map(|object| match object.content {
            Content::Template(image) => Some(image.key()),
            _ => None,
        });
        let image = self.world.pick(templates.collect()).ok_or("there is no template")?;
        let each = Resources { memory_bytes: 1, cpu_millis: 1, machines: 1 };
        self.commit(Command::Submit { job, spec: JobSpec { lasts_ms: Some(30_000), ..JobSpec::new(image, 3, each) } }).await?;
        loop {
            self.world.pause(2000).await;
            if let Some(of) = self.consensus().stale().jobs.get(&job).filter(|of| of.ended.is_some()) {
                if !of.output_groups(job).is_empty() {
                    self.world.acknowledge("job", self.host, File::Outputs(job), None);
                }
                return Ok(());
            }
        }
    }

    fn acknowledged(&self, state: &State) -> Vec<Object> {
        let mut objects = Catalog::of(state).objects();
        objects.retain(|object| self.world.acknowledged.lock().contains_key(&object.content.file()));
        objects
    }

    async fn remove_any(&self) -> Outcome {
        let state = self.read().await.map_err(|error| error.to_string())?;
        let object = self.world.pick(self.acknowledged(&state)).ok_or("there is no object")?;
        self.remove(&state, &object).await
    }

    /// Removes an object from the log only, so that every node has to delete its file by itself.
    pub(crate) async fn remove(&self, state: &State, object: &Object) -> Outcome {
        let (node, tenant) = (self.node, Tenant::default());
        let command = match (&object.content, object.references.first()) {
            (Content::Template(image), reference) => match names::checkpoint_id(&image.name.name) {
                Some(id) if reference.is_some() => Command::History { node, step: HistoryStep::RemoveCheckpoint(id) },
                Some(_) => return Ok(()),
                None => Command::RemoveTemplate { tenant, name: image.name.name.clone() },
            },
            (Content::Paused(image, machine), _) => {
                Command::Pause { machine: *machine, image: image.key(), node, step: PauseStep::Remove }
            }
            (Content::Volume(_), Some(Reference::Volume(name))) => {
                let id = state.volumes.named[&(tenant.clone(), name.clone())].id;
                Command::Volume { tenant, node, step: VolumeStep::Remove { name: name.clone(), id } }
            }
            (Content::Volume(_), _) => return Ok(()),
            (Content::Outputs(group), _) => Command::Forget { job: group.job },
        };
        self.world.acknowledged.lock().remove(&object.content.file());
        self.world.event("removal", self.host, object.content.file());
        self.commit(command).await
    }
}

/// Gives another node a copy of an image that the log does not list yet.
fn copy_to(other: &Process, image: &StoredImage, name: &FullName) -> Result<(), store::StoreError> {
    let hold = other.store.hold(&name.tenant)?;
    for blob in image.blobs()? {
        hold.put(blob.digest, &image.hold().read(image.digest(), blob)?)?;
    }
    StoredImage::create(hold, &image.manifest()?)?.save_as(name)
}
