//! A workload with known results that runs while faults are injected.
//!
//! Each template has 32 files of random bytes and their checksums. A job's task reads one file and prints a random ID; a child
//! on another host reads all files from its disk, and those that its parent wrote just before the fork. This detects wrong bytes,
//! lost or duplicated tasks, mixed-up templates, and children that share a sibling's identity. Machines also append
//! to a volume, which must keep everything that they have flushed, claim an effect, and move. Others form chains of branches and
//! checkpoints, or a group, or count acknowledged commands.

mod chains;
mod counter;
mod garbage;
mod groups;
mod history;
mod jobs;
mod memory;
mod templates;
mod volumes;

use std::collections::{BTreeMap, HashSet};
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use api::client::ClientError;
use api::wire::{JobAnswer, JobsAnswer, RemovedAnswer, TemplatesAnswer};
use fastrand::Rng;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::faults::{Class, Fault};
use templates::Template;

/// Number of tasks in a job. Each reads a different file.
const TASKS: u32 = 12;
/// Timeout for any work to finish after the cluster has recovered.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for a command in a machine. A child whose memory is unreachable is killed after 30 s.
const EXEC_TIMEOUT: Duration = Duration::from_secs(75);
/// On average, one round in this many builds a template during its faults.
const BUILDS_EVERY: usize = 8;

/// State of the workload across rounds.
pub(crate) struct Workload {
    /// ID of this run. It is part of the run's idempotency keys and template names, to make them unique.
    run: String,
    templates: Mutex<Vec<Template>>,
    /// The machine IDs that tasks have printed.
    identities: Mutex<HashSet<String>>,
    /// The last round's job, whose results must survive the next round.
    ended: Mutex<Option<jobs::Ended>>,
    /// Snapshots that must survive this round's collection.
    survivors: Mutex<Vec<garbage::Survivor>>,
    volume: Mutex<volumes::Ledger>,
    /// Whether all operations on this round's group have succeeded.
    has_used_group: AtomicBool,
}

/// Failure of an operation of the workload.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The cluster refused the operation. This is acceptable during faults, but not afterwards.
    Refused(String),
    /// An invariant was violated.
    Violation(String),
}

/// Results of a round's workload.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) violations: Vec<String>,
    /// The errors with which the cluster refused operations during faults, and how often each occurred.
    pub(crate) refusals: BTreeMap<String, u32>,
    /// Time from submitting the job until it was accepted.
    pub(crate) accepted_after_ms: u64,
    /// Time from submitting the job until all of its tasks had finished.
    pub(crate) done_after_ms: u64,
    /// Number of commands that the round's protected machine has acknowledged.
    #[serde(default)]
    pub(crate) acknowledged: usize,
}

/// Tracks when the cluster has recovered from a round's faults.
pub(crate) struct Recovery {
    at: OnceLock<Instant>,
    timeout: Duration,
}

impl Recovery {
    pub(crate) fn pending(cluster: &Cluster) -> Self {
        Self { at: OnceLock::new(), timeout: COMPLETION_TIMEOUT * cluster.slowness }
    }

    pub(crate) fn mark_done(&self) {
        self.at.get_or_init(Instant::now);
    }

    pub(crate) async fn wait(&self) {
        while !self.is_done() {
            sleep(Duration::from_millis(50)).await;
        }
    }

    fn is_done(&self) -> bool {
        self.at.get().is_some()
    }

    /// Whether the time allowed for finishing work after the cluster's recovery has run out.
    fn is_late(&self) -> bool {
        self.at.get().is_some_and(|at| at.elapsed() > self.timeout)
    }
}

impl Workload {
    /// Builds the first template, and forks it on every node.
    pub(crate) async fn begin(cluster: &Cluster, run: String) -> Result<Self, Failure> {
        let (templates, identities, ended, survivors, volume) = Default::default();
        let workload = Self { run, templates, identities, ended, survivors, volume, has_used_group: AtomicBool::new(false) };
        workload.build(cluster, 0, 0).await?;
        workload.read_checksums(cluster).await?;
        workload.stored(cluster).await?;
        templates::uploaded(cluster).await?;
        workload.create_volume(cluster).await?;
        Ok(workload)
    }

    /// Runs a round's workload, which continues until the cluster has recovered. Unless `builds` decides, it sometimes builds a
    /// template.
    pub(crate) async fn run(
        &self,
        cluster: &Cluster,
        round: u32,
        builds: Option<bool>,
        rng: &mut Rng,
        recovery: &Recovery,
    ) -> Outcome {
        let mut outcome = Outcome::default();
        let count = cluster.hosts.len();
        let template = self.any_template(rng);
        let (first, parent) = (rng.usize(..count), rng.usize(..count));
        let child = (parent + rng.usize(1..count.max(2))) % count;
        // Like a new template, a new version of the volume has only one copy at first.
        let may_add_data = builds != Some(false);
        let builds = builds.unwrap_or(rng.usize(..BUILDS_EVERY) == 0);
        let builder = rng.usize(..count);
        let job = self.job(cluster, round.to_string(), &template, first, recovery);
        let memory = self.memory(cluster, &template, parent, child);
        let change = async { if builds { self.build(cluster, builder, round).await } else { Ok(()) } };
        let volume = async { if may_add_data { self.use_volume(cluster, &template, child, parent).await } else { Ok(()) } };
        let moved = self.claim_and_move(cluster, &template, [parent, child], recovery);
        let group =
            async { if may_add_data { self.use_group(cluster, &template, [child, parent], recovery).await } else { Ok(()) } };
        let (job, memory, change, volume, moved, group) = tokio::join!(job, memory, change, volume, moved, group);
        match job {
            Ok(times) => (outcome.accepted_after_ms, outcome.done_after_ms) = times,
            Err(failure) => outcome.note(failure, true),
        }
        outcome.note_all([memory, change, volume, moved, group], false);
        outcome
    }

    /// Does more work that `fault` would affect, to make it take effect. `healthy` is a node without a fault.
    pub(crate) async fn provoke(&self, cluster: &Cluster, fault: &Fault, healthy: usize, outcome: &mut Outcome) {
        let template = self.any_template(&mut Rng::with_seed(0));
        let (from, to) = fault.fork_route(healthy);
        let done = match fault.class {
            Class::KillInGc => self.make_garbage(cluster, &template.name, fault.victims[0]).await,
            _ => self.memory(cluster, &template, from, to).await,
        };
        outcome.note_all([done], false);
    }

    /// Runs the operations that must succeed once the cluster is healthy.
    pub(crate) async fn run_after_recovery(&self, cluster: &Cluster, rng: &mut Rng, outcome: &mut Outcome) {
        let count = cluster.hosts.len();
        let parent = rng.usize(..count);
        let template = self.any_template(rng);
        outcome.note_all([self.read_checksums(cluster).await], true);
        let again = self.memory(cluster, &template, parent, (parent + 1) % count).await;
        outcome.note_all([again, self.check_survivors(cluster).await], true);
        outcome.note_all([self.use_volume(cluster, &template, parent, (parent + 1) % count).await], true);
        outcome.note_all([self.settle_volume(cluster).await], true);
        let recovery = Recovery::pending(cluster);
        recovery.mark_done();
        outcome.note_all([self.claim_and_move(cluster, &template, [parent, (parent + 1) % count], &recovery).await], true);
        outcome.note_all([self.finish_groups(cluster, &template, [parent, (parent + 1) % count], &recovery).await], true);
        outcome.note_all([chains::remove_checkpoints(cluster, &self.run).await], true);
        // This may remove `template`, so it comes after the last use.
        outcome.note_all([self.forget_old(cluster).await], true);
        outcome.note_all([self.stored(cluster).await.map(drop), templates::uploaded(cluster).await], true);
    }

    /// Puts data at risk for a round's first fault. A fault that corrupts packs is moved to a node that stores a template.
    pub(crate) async fn prepare(&self, cluster: &Cluster, round: u32, fault: &mut Fault) -> Outcome {
        let done = match fault.class {
            _ if fault.loses_data() => return self.prepare_for_data_loss(cluster, round).await,
            Class::KillInGc => {
                let template = self.any_template(&mut Rng::with_seed(0));
                self.make_garbage(cluster, &template.name, fault.victims[0]).await
            }
            _ if fault.corrupts_packs() => self.stored(cluster).await.map(|keepers| {
                let next = keepers.range(fault.victims[0]..).chain(&keepers).next().copied();
                fault.victims[0] = next.unwrap_or(fault.victims[0]);
            }),
            _ => Ok(()),
        };
        let mut outcome = Outcome::default();
        outcome.note_all([done], true);
        outcome
    }

    /// Prepares for a fault that wipes a node: runs a job if none has finished, so that the fault puts job results at risk.
    async fn prepare_for_data_loss(&self, cluster: &Cluster, round: u32) -> Outcome {
        let mut outcome = Outcome::default();
        // Releases without a store keep only one copy of a template by themselves.
        if !cluster.all_have_stores().await.unwrap_or(false) {
            outcome.note_all([self.spread(cluster).await], true);
        }
        if self.ended.lock().is_none() {
            let (template, recovery) = (self.any_template(&mut Rng::with_seed(0)), Recovery::pending(cluster));
            recovery.mark_done();
            outcome.note_all([self.job(cluster, format!("before-{round}"), &template, 0, &recovery).await.map(drop)], true);
        }
        outcome
    }

    /// After a data loss: deletes the last round's job, and waits until every template has its copies again.
    pub(crate) async fn recover(&self, cluster: &Cluster, recovery: &Recovery, outcome: &mut Outcome) {
        self.allow_volume_rollback();
        outcome.note_all([self.forget_job(cluster, recovery).await, self.stored(cluster).await.map(drop)], true);
    }

    fn any_template(&self, rng: &mut Rng) -> Template {
        let templates = self.templates.lock();
        let known: Vec<&Template> = templates.iter().filter(|template| !template.sums.is_empty()).collect();
        known[rng.usize(..known.len())].clone()
    }
}

/// Removes the jobs, groups, checkpoints, templates and volumes that a run has left in a cluster.
pub(crate) async fn clean(cluster: &Cluster, run: &str) -> Result<(), Failure> {
    let (client, prefix) = (&cluster.hosts[0].client, templates::prefix(run));
    for job in client.get::<JobsAnswer>("/v1/jobs").await?.value.jobs {
        if job.template.starts_with(&prefix) {
            if !job.is_ended {
                client.post::<JobAnswer>(&format!("/v1/jobs/{}/cancel", job.id), &()).await?;
            }
            client.delete::<RemovedAnswer>(&format!("/v1/jobs/{}", job.id)).await?;
        }
    }
    groups::remove(cluster, run).await?;
    chains::remove_checkpoints(cluster, run).await?;
    for template in client.get::<TemplatesAnswer>("/v1/templates").await?.value.templates {
        if template.name.starts_with(&prefix) {
            templates::remove(cluster, &template.name).await?;
        }
    }
    volumes::remove(cluster, run).await
}

impl Outcome {
    /// Merges the violations and refusals of another outcome.
    pub(crate) fn add(&mut self, other: Self) {
        self.violations.extend(other.violations);
        self.acknowledged += other.acknowledged;
        for (what, count) in other.refusals {
            *self.refusals.entry(what).or_default() += count;
        }
    }

    fn note_all(&mut self, done: impl IntoIterator<Item = Result<(), Failure>>, must_work: bool) {
        for failure in done.into_iter().filter_map(Result::err) {
            self.note(failure, must_work);
        }
    }

    pub(crate) fn note(&mut self, failure: Failure, must_work: bool) {
        match failure {
            Failure::Violation(what) => self.violations.push(what),
            Failure::Refused(what) if must_work => {
                self.violations.push(format!("refused although the cluster is healthy: {what}"))
            }
            Failure::Refused(what) => *self.refusals.entry(what).or_default() += 1,
        }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let body = error.body();
        Self::Refused(format!("{}: {}", body.code, body.message))
    }
}

/// Runs a script in a machine and returns its stdout.
async fn exec(cluster: &Cluster, host: usize, machine: &str, script: &str) -> Result<String, Failure> {
    let output = cluster.command(host, &["exec", machine, "--", "sh", "-c", script], EXEC_TIMEOUT * cluster.slowness).await;
    let output = output.map_err(|error| Failure::Violation(format!("`farfork exec` in {machine}: {error:#}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(Failure::Refused(format!("exec: {}", stderr.lines().next().unwrap_or("the program failed without a message"))))
}
