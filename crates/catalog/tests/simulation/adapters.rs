//! The executor's view of a simulated process. Bugs are planted here, so that the product needs no switches for them.

use std::fmt::Display;
use std::sync::{Arc, Weak};
use std::time::Duration;

use catalog::{Deletion, Error, Executor, LocalFile, Log, Peers, Reply, Storage};
use control::catalog::{COPIES, Catalog, File, Kind, NamedImage};
use control::place::ZONE;
use control::state::{ImageKey, JobId, OutputGroup, Task};
use control::{Answer, Command, State};
use store::{Origin, StoreError, StoredImage, Wanted};
use types::{Digest, Epoch, FullName, MachineId, NodeId, Tenant};

use crate::process::{Process, cluster, image_facts};
use crate::world::is_full;

/// The longest time from the first confirmation of a trim until its deletion.
pub(crate) const TRIM_DURATION_MAX: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A repaired node takes its paused machines for removed, since their records have its old ID. Release 34b0956 did that.
    ForgetsRepairs,
    /// Every file counts as owned, so absence from the log deletes it.
    OwnsEverything,
    /// Deletions are decided by the local replica.
    DeletesByStaleState,
    /// Operations do not hold their files until they have recorded them.
    DropsHolds,
    /// A surplus copy is trimmed without asking the keepers.
    TrimsUnconfirmed,
    /// No file becomes owned.
    NeverStamps,
    /// The planner does not see the nodes' zones.
    IgnoresZones,
}

pub(crate) struct Adapter(pub(crate) Weak<Process>);

/// Supplies blobs from the stores of other nodes, if those allow it.
pub(crate) struct FromPeers {
    pub(crate) process: Weak<Process>,
    /// By default, the sources for a repair.
    pub(crate) sources: Option<Vec<NodeId>>,
}

fn failed(cause: impl Display) -> Error {
    Error { message: cause.to_string(), remedy: String::new() }
}

impl Origin for FromPeers {
    fn fetch(&self, tenant: &Tenant, image: Digest, wanted: &[Wanted], deliver: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        let own = self.process.upgrade().ok_or("the node has stopped")?;
        let key = ImageKey { tenant: tenant.clone(), digest: image };
        for source in self.sources.clone().unwrap_or_else(|| Catalog::of(&own.consensus().stale()).repair_sources(&key)) {
            let Some(source) = own.world.reach(&own, |other| other.node == source && source != own.node) else { continue };
            let state = source.consensus().stale();
            let is_holder = state.images.get(&key).is_some_and(|image| image.holders.contains_key(&own.node));
            if is_holder || Catalog::of(&state).may_copy(&key, own.node) {
                let hold = source.store.hold(tenant).map_err(|error| error.to_string())?;
                let blobs: Option<Vec<Vec<u8>>> = wanted.iter().map(|wanted| hold.get(wanted.digest).ok().flatten()).collect();
                if let Some(blobs) = blobs {
                    blobs.iter().for_each(|blob| deliver(blob));
                    return Ok(());
                }
            }
        }
        Err("no source that can be reached has the image".to_owned())
    }
}

impl Process {
    pub(crate) fn download(self: &Arc<Self>, key: &ImageKey, sources: Vec<NodeId>) -> Result<Arc<StoredImage>, StoreError> {
        let origin = FromPeers { process: Arc::downgrade(self), sources: Some(sources) };
        let image = StoredImage::fetch(self.store.hold(&key.tenant)?, key.digest, Some(&origin))?;
        image.fetch_missing(Some(&origin), &mut |_, _| true).map(|_| image)
    }

    pub(crate) fn put_outputs(&self, job: JobId, attempts: impl IntoIterator<Item = (u32, Epoch)>) {
        let mut hosts = self.world.hosts.lock();
        let (stamp, stored) = hosts[self.host].outputs.entry(job).or_default();
        *stamp = Some(Executor::outputs_stamp(cluster(), self.node));
        stored.extend(attempts);
    }

    fn has(&self, image: &NamedImage) -> bool {
        self.store.entry(&image.name).is_some_and(|entry| entry.digest == Some(image.digest))
    }

    /// Applies the planted bug to a state that the executor is about to see.
    fn distort(&self, mut state: Arc<State>) -> Arc<State> {
        match self.world.bug {
            Some(Bug::ForgetsRepairs) => {
                let old: Vec<NodeId> =
                    state.replaced.keys().copied().filter(|old| state.current_id(*old) == self.node).collect();
                Arc::make_mut(&mut state).paused.retain(|_, paused| !paused.copies.iter().any(|copy| old.contains(copy)));
            }
            Some(Bug::IgnoresZones) => {
                Arc::make_mut(&mut state).nodes.values_mut().for_each(|of| _ = of.facts.labels.remove(ZONE))
            }
            _ => {}
        }
        state
    }

    /// Checks a deletion that is about to happen.
    fn check_deletion(&self, file: &File, reason: Deletion) {
        let world = &self.world;
        let others = world.hosts_with(file).len() - 1;
        if reason != Deletion::Requested && world.foreign.lock().contains(file) {
            world.violate(format!("host {} has deleted {file} of another cluster", self.host));
        } else if !world.acknowledged.lock().contains_key(file) {
        } else if reason != Deletion::Surplus {
            world.violate(format!("{file} was deleted as removed on host {}, but nobody has removed it", self.host));
        } else if others < COPIES
            && !world.lost_copies.lock().contains(file)
            && world.last_loss.lock().is_none_or(|at| at.elapsed() > TRIM_DURATION_MAX)
        {
            world.violate(format!("{file} was trimmed on host {}, although only {others} other hosts have it", self.host));
        }
    }
}

impl Adapter {
    fn process(&self) -> Arc<Process> {
        self.0.upgrade().expect("a process outlives its tasks")
    }

    /// Waits for at most `ms_max` milliseconds, and then works on the process, unless that has crashed.
    fn after<T: Send + 'static>(
        &self,
        ms_max: u64,
        work: impl FnOnce(&Arc<Process>) -> Result<T, Error> + Send + 'static,
    ) -> Reply<'static, T> {
        let process = self.0.upgrade();
        Box::pin(async move {
            let process = process.ok_or_else(|| failed("the node has stopped"))?;
            process.world.pause(ms_max).await;
            if !process.is_alive() {
                return Err(failed("the node has stopped"));
            }
            work(&process).inspect_err(|error| process.world.event("failure", process.host, error))
        })
    }
}

impl Log for Adapter {
    fn stale(&self) -> Arc<State> {
        self.process().distort(self.process().consensus().stale())
    }

    fn incarnation(&self) -> u64 {
        self.process().incarnation()
    }

    fn read(&self) -> Reply<'_, Arc<State>> {
        let process = self.process();
        Box::pin(async move {
            if process.world.bug == Some(Bug::DeletesByStaleState) {
                return Ok(self.stale());
            }
            Ok(process.distort(process.read().await.map_err(failed)?))
        })
    }

    fn propose(&self, command: Command) -> Reply<'_, Answer> {
        let process = self.process();
        Box::pin(async move {
            if process.world.bug == Some(Bug::DeletesByStaleState) && matches!(command, Command::Report { .. }) {
                return Ok(Answer::Done);
            }
            process.propose(command).await.map_err(failed)
        })
    }
}

impl Storage for Adapter {
    fn files(&self) -> Reply<'_, Vec<LocalFile>> {
        self.after(2, |process| {
            let local = |file, digest, stamp| LocalFile { file, digest, stamp, is_damaged: false, is_incomplete: false };
            let image = |store::Entry { name, digest, stamp, .. }| {
                let file = File::Image(name.clone());
                let is_claimed = match process.world.bug {
                    Some(Bug::ForgetsRepairs) => file.kind() == Kind::Paused && !process.world.foreign.lock().contains(&file),
                    bug => bug == Some(Bug::OwnsEverything),
                };
                let own = || format!("{}/{}", Executor::outputs_stamp(cluster(), process.node), name.name);
                local(file, digest, is_claimed.then(own).or(stamp))
            };
            let mut files: Vec<LocalFile> = process.store.entries().into_iter().map(image).collect();
            let hosts = process.world.hosts.lock();
            files.extend(
                hosts[process.host].outputs.iter().map(|(job, (stamp, _))| local(File::Outputs(*job), None, stamp.clone())),
            );
            Ok(files)
        })
    }

    fn fetch(&self, image: NamedImage, sources: Vec<NodeId>) -> Reply<'_, ()> {
        self.after(1500, move |process| {
            if !process.has(&image) {
                process.download(&image.key(), sources).and_then(|stored| stored.save_as(&image.name)).map_err(failed)?;
                process.world.event("fetch", process.host, &image.name);
            }
            Ok(())
        })
    }

    fn fetch_outputs(&self, group: OutputGroup) -> Reply<'_, ()> {
        self.after(500, move |process| {
            let (state, world) = (process.consensus().stale(), &process.world);
            let attempts = attempts_of(&state, group);
            let has_all = |node: &NodeId| {
                let Some(holder) = world.reach(process, |other| other.node == *node) else { return false };
                let hosts = world.hosts.lock();
                hosts[holder.host]
                    .outputs
                    .get(&group.job)
                    .is_some_and(|(_, stored)| attempts.iter().all(|of| stored.contains(of)))
            };
            if !state.output_holders(&group).iter().any(has_all) || is_full(&world.hosts.lock()[process.host].directory) {
                return Err(failed("no holder can be reached, or the disk is full"));
            }
            world.event("fetch outputs", process.host, group.job);
            process.put_outputs(group.job, attempts);
            Ok(())
        })
    }

    fn save(&self, image: NamedImage) -> Reply<'_, ()> {
        self.after(200, move |process| {
            let cached = process.cached.lock().get(&image.key()).cloned().ok_or_else(|| failed("the image is not cached"))?;
            if image.digest.to_string().ends_with(|digit: char| digit < '8') {
                return Err(failed("the cached image is corrupt"));
            }
            if !process.has(&image) {
                cached.save_as(&image.name).map_err(failed)?;
                process.world.event("save", process.host, &image.name);
            }
            Ok(())
        })
    }

    fn verify(&self, image: NamedImage) -> Reply<'_, ()> {
        self.after(200, move |process| {
            if process.has(&image) {
                process.store.open_image(&image.name).and_then(|of| of.verify()).map_err(failed)
            } else {
                Err(failed("no such image"))
            }
        })
    }

    fn announce(&self, image: NamedImage) -> Reply<'_, ()> {
        let process = self.process();
        Box::pin(async move {
            process.cached.lock().insert(image.key(), process.store.open_image(&image.name).map_err(failed)?);
            let (facts, node, incarnation) = (image_facts(image.digest), process.node, process.incarnation());
            process.commit(Command::AddImage { key: image.key(), facts, node, incarnation }).await.map_err(failed)
        })
    }

    fn stamp(&self, file: File, digest: Option<Digest>, stamp: String) -> Reply<'_, ()> {
        self.after(5, move |process| match file {
            _ if process.world.bug == Some(Bug::NeverStamps) => Ok(()),
            File::Image(name) => process.store.set_stamp(&name, digest.expect("no name is corrupt"), stamp).map_err(failed),
            File::Outputs(job) => {
                process.world.hosts.lock()[process.host].outputs.entry(job).and_modify(|(old, _)| *old = Some(stamp));
                Ok(())
            }
        })
    }

    fn set_aside(&self, image: NamedImage) -> Reply<'_, Option<FullName>> {
        self.after(5, move |process| {
            process.world.violate(format!("{} was set aside, although no name is used twice", image.name));
            Ok(None)
        })
    }

    fn delete(&self, file: File, digest: Option<Digest>, reason: Deletion) -> Reply<'_, ()> {
        self.after(5, move |process| {
            if !process.world.hosts_with(&file).contains(&process.host) {
                return Ok(());
            }
            process.world.event(if reason == Deletion::Surplus { "Surplus" } else { "Removed" }, process.host, &file);
            process.check_deletion(&file, reason);
            match file {
                File::Outputs(job) => _ = process.world.hosts.lock()[process.host].outputs.remove(&job),
                File::Image(name) => {
                    process.store.remove(&name).map_err(failed)?;
                    if reason != Deletion::Surplus {
                        process.cached.lock().retain(|key, _| Some(key.digest) != digest);
                    }
                }
            }
            Ok(())
        })
    }
}

impl Peers for Adapter {
    fn confirm_copy(&self, node: NodeId, image: NamedImage) -> Reply<'_, bool> {
        let process = self.process();
        Box::pin(async move {
            if process.world.bug == Some(Bug::TrimsUnconfirmed) {
                return Ok(true);
            }
            let other = process.reach(node).await.ok_or_else(|| failed("the node cannot be reached"))?;
            let is_confirmed = other.executor().confirm_copy(image).await;
            process.reach(node).await.map(|_| is_confirmed).ok_or_else(|| failed("the response was lost"))
        })
    }

    fn send_paused(&self, machine: MachineId, _nodes: Vec<NodeId>) -> Reply<'_, ()> {
        self.after(1, move |process| {
            process.world.violate(format!("machine {machine} was sent, although every node can fetch it"));
            Ok(())
        })
    }
}

/// Returns the task and epoch of each output in a group.
pub(crate) fn attempts_of(state: &State, group: OutputGroup) -> Vec<(u32, Epoch)> {
    let mut attempts = Vec::new();
    for (tasks, task) in state.jobs.get(&group.job).into_iter().flat_map(|job| job.tasks.iter()) {
        if let Task::Done { output: Some(output), .. } = task
            && OutputGroup::of(group.job, output) == group
        {
            attempts.extend(tasks.map(|task| (task, output.epoch)));
        }
    }
    attempts
}
