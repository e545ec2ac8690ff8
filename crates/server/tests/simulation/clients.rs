//! The requests of users. Each records what its user has been told. Any of them may fail, like any request during faults.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::{
    BranchRequest, ForkAnswer, ForkRequest, ForkSource, Inputs, JobRequest, JobSpread, KillRequest, Lifecycle, Machine,
    MachineAnswer, MachinesQuery, Protection, ResumeRequest, VolumeMode, VolumeMount, Work,
};
use builds::{Derivation, PreparedBuild};
use control::catalog::{File, Kind, names};
use control::state::JobId;
use jobs::service::Submission;
use membership::Membership;
use node::engine::Machines;
use node::guest::template::{BuildSpec, Root};
use serde_json::{Value, json};
use types::{FullName, MachineId, Name};

use crate::engine::memory_size;
use crate::observer::Bug;
use crate::process::Process;
use crate::world::KnownMachine;

pub(crate) type Outcome = Result<(), String>;

/// The start of the name of a template that was built. The names of snapshots start differently.
pub(crate) const BUILT_PREFIX: &str = "t";
/// Number of machines above which clients kill one instead of forking another, so that their requests collide.
const MACHINES_MAX: usize = 8;
pub(crate) const DAY_MS: u64 = 24 * 60 * 60 * 1000;

pub(crate) fn admin() -> Caller {
    Caller::of_host(0, true, true)
}

pub(crate) fn text(error: impl Display) -> String {
    error.to_string()
}

impl Process {
    /// Carries out a random request.
    pub(crate) async fn serve_request(self: Arc<Self>) -> Outcome {
        let live =
            self.world.machines.lock().values().filter(|of| !of.is_killed && (!of.may_be_lost || of.paused.is_some())).count();
        let outcome = match self.world.below(46) {
            0..=7 if live > MACHINES_MAX => self.kill_any().await,
            0..=3 => self.fork(None).await,
            4 | 5 => self.branch().await,
            6 | 7 => self.fork(self.any_volume()).await,
            8..=11 => self.write().await,
            12..=14 => self.command(self.any_own_machine()?).await.map(drop),
            15..=19 => self.pause().await,
            // A surplus copy of a paused machine takes time to arise.
            20..=22 if self.world.bug == Some(Bug::TrimsUnconfirmed) => self.pause().await,
            20..=22 => self.resume_any().await,
            23..=26 => self.move_machine().await,
            27 | 28 => self.checkpoint().await,
            29 | 30 => self.roll_back().await,
            31 => self.snapshot().await,
            32 => self.build().await,
            33 => self.submit_job().await,
            34 | 35 => self.kill_any().await,
            36 | 37 => self.remove_any().await,
            38 => self.collect_garbage(false).await,
            39 | 40 => self.set_lifetimes().await,
            41 | 42 if live > MACHINES_MAX => self.kill_any().await,
            41 | 42 => self.adopt().await,
            43 => self.attach_any().await,
            44 => self.detach_any().await,
            _ if self.world.volumes.lock().len() < 3 => self.create_volume().await.map(drop),
            _ => self.forget_job().await,
        };
        outcome.inspect_err(|error| tracing::info!(error, "a request has failed"))
    }

    fn new_name(&self, prefix: &str) -> FullName {
        FullName::parse(&format!("{prefix}{:08x}", self.world.uuid().as_u128() >> 96)).unwrap()
    }

    /// Returns any node's name, or `None` to leave the choice to the cluster.
    fn any_node(&self) -> Option<String> {
        let hosts = self.world.hosts.lock().len();
        Some(self.world.below(hosts + 2)).filter(|host| *host < hosts).map(|host| format!("node-{host}"))
    }

    fn any_volume(&self) -> Option<Name> {
        self.world.pick(self.world.volumes.lock().keys().cloned())
    }

    pub(crate) fn any_image(&self, kind: Kind) -> Result<FullName, String> {
        let files: Vec<File> = self.world.acknowledged.lock().keys().filter(|file| file.kind() == kind).cloned().collect();
        let Some(File::Image(name)) = self.world.pick(files) else { return Err(format!("there is no {kind}")) };
        Ok(name)
    }

    /// Returns a machine of this node that a user knows. The API forwards requests to the node of their machine.
    fn any_own_machine(&self) -> Result<MachineId, String> {
        let mut own = self.engine.machines();
        own.retain(|id| self.world.machines.lock().contains_key(id));
        self.world.pick(own).ok_or_else(|| "there is no machine".to_owned())
    }

    fn any_machine(&self, is_wanted: impl Fn(&KnownMachine) -> bool) -> Result<MachineId, String> {
        let ids: Vec<MachineId> =
            self.world.machines.lock().iter().filter(|(_, of)| is_wanted(of)).map(|(id, _)| *id).collect();
        self.world.pick(ids).ok_or_else(|| "there is no machine".to_owned())
    }

    async fn acknowledge(&self, kind: &'static str, name: FullName) -> Outcome {
        let state = self.member.read().await.map_err(text)?;
        let digest = Membership::template(&state, &name).ok_or("it has been removed")?;
        self.world.event(kind, self.host, &name);
        self.world.acknowledge(name, digest);
        Ok(())
    }

    pub(crate) fn record_children(&self, kind: &'static str, forked: ForkAnswer) {
        for child in forked.children {
            let memory = self.world.processes().iter().find_map(|process| process.engine.memory_of(child.id));
            if let Some(memory) = memory {
                self.world.event(kind, self.host, format_args!("{} on {:?}", child.id, child.node));
                let known = KnownMachine { memory, name: child.name, ..KnownMachine::default() };
                self.world.machines.lock().insert(child.id, known);
            }
        }
    }

    pub(crate) async fn build(&self) -> Outcome {
        let name = self.new_name(BUILT_PREFIX);
        self.world.unacknowledged.lock().insert(File::Image(name.clone()));
        let spec = BuildSpec {
            kernel: "kernel".into(),
            initrd: "initrd".into(),
            root: Root::File("root".into()),
            memory: memory_size(),
            vcpus: 1,
            cpu_model: Default::default(),
            disk: None,
            network: false,
            kernel_arguments: String::new(),
            warm: Default::default(),
            rules: Default::default(),
            deadline: Duration::from_secs(1),
            is_cancelled: Arc::default(),
        };
        let build = match self.any_image(Kind::Template) {
            Ok(base) if self.world.below(2) == 0 => {
                let derivation =
                    Derivation { base, warm: spec.warm, network: false, rules: spec.rules, deadline: spec.deadline };
                PreparedBuild::derived(name.clone(), derivation)
            }
            _ => PreparedBuild::of_files(name.clone(), spec),
        };
        self.services.builds.build(&admin(), build, None, &drop).await.map_err(text)?;
        self.acknowledge("build", name).await
    }

    pub(crate) async fn fork(&self, volume: Option<Name>) -> Outcome {
        let template = ForkSource::Template(self.any_image(Kind::Template)?.to_string());
        let mut request = ForkRequest { on: self.any_node(), ..ForkRequest::of(template) };
        let mount = |name: Name| VolumeMount { name: name.to_string(), path: "/data".to_owned(), mode: VolumeMode::Rw };
        request.terms.volumes.extend(volume.map(mount));
        request.name = (self.world.below(4) == 0).then(|| self.new_name("m").name.to_string());
        let kind = if request.terms.volumes.is_empty() { "fork" } else { "mount" };
        self.record_children(kind, self.services.forks.fork(&admin(), request).await.map_err(text)?);
        Ok(())
    }

    async fn branch(&self) -> Outcome {
        let parent = self.any_own_machine()?.to_string();
        let request = BranchRequest { on: self.any_node(), ..BranchRequest::of(1) };
        self.record_children("branch", self.services.forks.branch(&admin(), parent, request, &|| false).await.map_err(text)?);
        Ok(())
    }

    /// Posts a request to `/v1/machines/ID/OPERATION`.
    pub(crate) async fn operate(&self, id: MachineId, operation: &str, request: Value) -> Outcome {
        self.post::<Value>(&format!("/v1/machines/{id}/{operation}"), request).await?;
        self.world.event(operation, self.host, id);
        Ok(())
    }

    pub(crate) async fn show(&self, id_or_name: &str) -> Result<Machine, String> {
        Ok(self.get::<MachineAnswer>(&format!("/v1/machines/{id_or_name}")).await?.machine)
    }

    /// Branches a machine, and lets the child take its place a little later.
    async fn adopt(&self) -> Outcome {
        let parent = self.any_own_machine()?;
        let forked: ForkAnswer = self.post(&format!("/v1/machines/{parent}/branch"), json!({ "on": self.any_node() })).await?;
        let child = forked.children.first().ok_or("no child has started")?.id;
        self.record_children("branch", forked);

        self.world.pause(1000).await;
        self.operate(parent, "adopt", json!({ "child": child })).await
    }

    async fn attach_any(&self) -> Outcome {
        let id = self.any_own_machine()?;
        let volume = self.any_volume().ok_or("there is no volume")?;
        self.attach(id, &volume).await
    }

    pub(crate) async fn attach(&self, id: MachineId, volume: &Name) -> Outcome {
        self.operate(id, "volumes/attach", json!({ "volumes": [{ "name": volume.as_str(), "path": "/data" }] })).await
    }

    async fn detach_any(&self) -> Outcome {
        let mut own = self.engine.machines();
        own.retain(|id| self.service.machines().known(*id).is_some_and(|machine| !machine.volumes.is_empty()));
        let id = self.world.pick(own).ok_or("no machine has a volume")?;
        self.operate(id, "volumes/detach", json!({})).await
    }

    /// Gives a lifetime to each known machine of this node that has none. It outlasts the run.
    async fn set_lifetimes(&self) -> Outcome {
        for id in self.engine.machines() {
            let is_unlimited = self.world.machines.lock().get(&id).is_some_and(|machine| !machine.has_lifetime);
            if is_unlimited {
                self.operate(id, "lifetime", json!({ "lifetime_ms": DAY_MS })).await?;
                self.world.update(id, |machine| machine.has_lifetime = true);
            }
        }
        Ok(())
    }

    /// Writes in all machines of this node that a user can reach.
    async fn write(&self) -> Outcome {
        for machine in self.services.machines.machines(&admin(), true, MachinesQuery::default()).await.map_err(text)?.machines {
            let is_known = self.world.machines.lock().contains_key(&machine.id);
            if is_known && machine.lifecycle == Some(Lifecycle::Running) && self.engine.write(machine.id).is_some() {
                self.world.event("write", self.host, machine.id);
            }
        }
        Ok(())
    }

    /// Writes in a machine, and waits as the reply to a command does. Returns whether the machine was protected after that.
    pub(crate) async fn command(&self, id: MachineId) -> Result<bool, String> {
        let is_running = self.service.machines().known(id).is_some_and(|machine| machine.lifecycle == Lifecycle::Running);
        is_running.then(|| self.engine.write(id)).flatten().ok_or("the machine does not run")?;
        let written = self.world.machines.lock()[&id].earlier.len();

        if self.world.bug != Some(Bug::RepliesEarly) {
            self.services.protector.hold(id).await.map_err(text)?;
        }

        let is_protected = self.protection(id).await?.is_protected;
        if is_protected {
            self.world.event("command", self.host, id);
            self.world.update(id, |machine| machine.acknowledged = machine.acknowledged.max(written));
        }
        Ok(is_protected)
    }

    pub(crate) async fn protection(&self, id: MachineId) -> Result<Protection, String> {
        let answer: MachineAnswer = self.get(&format!("/v1/machines/{id}")).await?;
        answer.protection.ok_or_else(|| format!("machine {id} does not run"))
    }

    async fn pause(&self) -> Outcome {
        let id = self.any_own_machine()?;
        let starts = self.world.machines.lock()[&id].starts;
        self.services.pauses.pause(&admin(), &id.to_string()).await.map_err(text)?;
        let image = self.member.read().await.map_err(text)?.paused.get(&id).ok_or("it has been resumed")?.image.clone();
        self.world.update(id, |machine| {
            if machine.starts == starts && !machine.is_killed {
                let name = names::paused(id, &image);
                self.world.event("pause", self.host, &name);
                machine.paused = Some(File::Image(name.clone()));
                self.world.acknowledge(name, image.digest);
            }
        });
        Ok(())
    }

    /// Resumes a machine through two nodes at once.
    async fn resume_any(&self) -> Outcome {
        let id = self.world.pick(self.state().paused.keys().copied()).ok_or("no machine is paused")?;
        if let Some(other) = self.world.pick(self.world.processes()) {
            tokio::spawn(other.run(move |other| async move { other.resume(id).await }));
        }
        self.resume(id).await
    }

    pub(crate) async fn resume(&self, id: MachineId) -> Outcome {
        let request = ResumeRequest { on: self.any_node(), ..ResumeRequest::default() };
        self.services.pauses.resume(id, &request).await.map_err(text)?;
        self.world.event("resume", self.host, id);
        Ok(())
    }

    async fn move_machine(&self) -> Outcome {
        let id = self.any_own_machine()?;
        let is_writer = self.service.machines().known(id).is_some_and(|machine| machine.writes_to_volume());
        let moved =
            self.services.moves.move_machine(&admin(), &id.to_string(), self.any_node().as_deref()).await.map_err(text)?;
        self.world.event(if is_writer { "move-writer" } else { "move" }, self.host, format_args!("{id} to {}", moved.node));
        Ok(())
    }

    async fn checkpoint(&self) -> Outcome {
        let id = self.any_own_machine()?.to_string();
        let checkpoint = self.services.checkpoints.checkpoint(&admin(), &id, None).await.map_err(text)?;
        self.acknowledge("checkpoint", FullName::parse(&checkpoint.template).unwrap()).await
    }

    /// Rolls back a machine that has a checkpoint. On any node but its own, that is an attempt to restore it as a lost one.
    async fn roll_back(&self) -> Outcome {
        let state = self.state();
        let saved = state.histories.checkpoints.values().filter_map(|checkpoint| checkpoint.machine);
        let (own, others): (Vec<_>, Vec<_>) = saved.partition(|id| self.engine.machines().contains(id));
        let id = self.world.pick(own).or_else(|| self.world.pick(others)).ok_or("there is no checkpoint")?;
        self.services.rollbacks.roll_back(&admin(), &id.to_string(), None).await.map_err(text)?;
        self.world.event("rollback", self.host, id);
        Ok(())
    }

    async fn snapshot(&self) -> Outcome {
        let id = self.any_own_machine()?.to_string();
        let name = self.new_name("s");
        self.world.unacknowledged.lock().insert(File::Image(name.clone()));
        self.services.templates.snapshot(&admin(), &id, name.name.clone(), false).await.map_err(text)?;
        self.acknowledge("snapshot", name).await
    }

    async fn kill_any(&self) -> Outcome {
        self.kill(self.any_machine(|machine| !machine.is_killed)?).await
    }

    pub(crate) async fn kill(&self, id: MachineId) -> Outcome {
        self.world.event("kill", self.host, id);
        self.world.update(id, |machine| {
            machine.is_killed = true;
            self.world.end_pause(machine);
        });

        if self.world.bug == Some(Bug::ForgetsKills) {
            self.engine.kill(id).map_err(text)?;
        } else {
            let request = KillRequest { ids: vec![id.to_string()], all: false };
            self.services.machines.kill(&admin(), false, request).await.map_err(text)?;
        }

        self.world.update(id, |machine| machine.has_ended = true);
        Ok(())
    }

    pub(crate) async fn create_volume(&self) -> Result<Name, String> {
        let name = self.new_name("v");
        self.services.volumes.import_volume(name.clone(), tempfile::tempfile().unwrap()).await.map_err(text)?;
        self.world.event("volume", self.host, &name);
        let is_at_risk = self.world.hosts.lock().iter().any(|host| host.is_destroyed);
        self.world.volumes.lock().insert(name.name.clone(), (!is_at_risk).then_some(0));
        Ok(name.name)
    }

    /// Submits a job, and then again through any node, as a client does that has lost the response.
    async fn submit_job(&self) -> Outcome {
        let template = self.any_image(Kind::Template)?.to_string();
        let request = JobRequest {
            key: Some(self.world.uuid().to_string()),
            deadline_ms: Some(30_000),
            spread: [JobSpread::Spread, JobSpread::Pack][self.world.below(2)],
            max_parallel: [None, Some(1), Some(2)][self.world.below(3)],
            ..JobRequest::new(template, Inputs::Count(3), Work::Exec(vec!["work".to_owned()]))
        };
        let first = self.submit(request.clone()).await;
        let other = self.world.pick(self.world.processes()).ok_or("no node runs")?;
        let second = other.run(|other| async move { other.submit(request).await }).await;
        if matches!((&first, &second), (Ok(first), Ok(second)) if first != second) {
            self.world.violate(format!("one idempotency key has given two jobs: {first:?} and {second:?}"));
        }
        let job = first.or(second)?;
        self.world.event("job", self.host, job);
        self.world.jobs.lock().insert(job);
        if self.world.below(4) == 0 {
            self.world.pause(1000).await;
            self.services.jobs.cancel(&admin(), &job.0.to_string()).await.map_err(text)?;
        }
        Ok(())
    }

    async fn submit(&self, request: JobRequest) -> Result<JobId, String> {
        let submission = Submission::of(&admin(), request).map_err(text)?;
        Ok(JobId(self.services.jobs.submit(submission).await.map_err(text)?.job.id))
    }

    async fn forget_job(&self) -> Outcome {
        let job = self.world.pick(self.world.jobs.lock().clone()).ok_or("there is no job")?;
        self.world.jobs.lock().remove(&job);
        self.services.jobs.forget_job(&admin(), &job.0.to_string()).await.map(drop).map_err(text)
    }

    /// Removes a checkpoint, or a template unless it is the last.
    async fn remove_any(&self) -> Outcome {
        let templates = self.world.acknowledged.lock().keys().filter(|file| file.kind() == Kind::Template).count();
        let name = self.any_image(if templates > 1 && self.world.below(2) == 0 { Kind::Template } else { Kind::Checkpoint })?;
        self.remove(name).await
    }

    pub(crate) async fn remove(&self, name: FullName) -> Outcome {
        self.world.acknowledged.lock().remove(&File::Image(name.clone()));
        self.world.event("removal", self.host, &name);
        self.services.templates.remove_template(&admin(), &name, false).await.map_err(text)
    }

    pub(crate) async fn collect_garbage(&self, unknown: bool) -> Outcome {
        self.services
            .store
            .collect_garbage(&admin(), &api::wire::CollectQuery { unknown: Some(unknown), ..Default::default() })
            .await
            .map(drop)
            .map_err(text)
    }
}
