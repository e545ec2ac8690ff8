//! Runs the tasks placed on this node: forks a child machine for each task, runs the task in it, and then kills the child.

mod child;
mod first_tasks;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Instant;

use api::wire::{JobHere, LogQuery, Purpose, TaskFrom};
use control::State;
use control::catalog::Kind;
use control::command::Kept;
use control::quota::Amounts;
use control::reconcile::Run;
use control::state::{ImageKey, JobId, JobSpec, Outcome, Task};
use identity::clock::now_ms;
use membership::Membership;
use node::registry::{Exit, Origin};
use node::service::{ForkFrom, ForkReport, ForkSpec};
use node::{Host, MachineSettings, NodeError, Service, metrics};
use parking_lot::{Mutex, MutexGuard};
use storage::volumes::LocalVolumes;
use tenants::accounts::{Accounts, Permit};
use tokio::sync::{Notify, Semaphore, watch};
use types::{Digest, Epoch, FullName, Reason};

use self::first_tasks::{FIRST_TASKS, FirstTasks, Gate};
use crate::keeper::{Finished, Keeper};
use crate::outputs::{Attempt, Printed, Record, Store, blocking};
use crate::payload::Payload;
use crate::payloads::Payloads;
use crate::perform::Log;
use crate::stopped;
use crate::uploads::TemplateAges;

/// Number of children forked in one call. The number is small because the first child's task cannot start until the last child
/// has its identity, and a waiting guest's timer ticks cost CPU time.
const BATCH: usize = 4;
/// Maximum number of concurrent fork calls for two cores. With a higher limit, the children of one call would wait for those of another call.
const BATCHES: usize = 4;

/// The tasks placed on this node.
pub struct Tasks {
    host: Arc<Host>,
    member: Arc<Membership>,
    store: Arc<Store>,
    payloads: Payloads,
    volumes: Arc<LocalVolumes>,
    quotas: Arc<Accounts>,
    keeper: Keeper,
    forks: Semaphore,
    inner: Mutex<Inner>,
    /// Notified when a task has ended and is to be reported, or when tasks can start because their image is open.
    pub news: Notify,
}

#[derive(Default)]
struct Inner {
    runs: BTreeMap<(JobId, u32), LocalRun>,
    here: HashMap<JobId, JobHere>,
    /// An entry for each job that has had tasks on this node.
    gates: HashMap<JobId, Gate>,
    template_ages: TemplateAges,
    /// Number of tasks that have ended since the last heartbeat.
    ended: u64,
}

/// A task that runs on this node, or has run there.
struct LocalRun {
    epoch: Epoch,
    ended: Option<(Outcome, Kept)>,
    is_over: watch::Sender<bool>,
    /// Whether the task's output is complete and is being written to the store.
    is_done: bool,
    log: Arc<Log>,
}

/// One task attempt that the cluster has assigned to this node, with its output buffer and its cancellation signal.
#[derive(Clone)]
pub(crate) struct Assignment {
    of: Attempt,
    attempt: u32,
    log: Arc<Log>,
    is_over: watch::Receiver<bool>,
}

/// Data shared by all tasks of a batch.
pub(crate) struct Batch {
    key: ImageKey,
    payload: Arc<Payload>,
    began: Instant,
    began_ms: u64,
}

impl Tasks {
    /// Creates an empty set of tasks, and starts the [`Keeper`] that stores their outputs. Must be called within a Tokio
    /// runtime.
    #[must_use]
    pub fn new(
        host: Arc<Host>,
        member: Arc<Membership>,
        store: Arc<Store>,
        payloads: Payloads,
        volumes: Arc<LocalVolumes>,
        quotas: Arc<Accounts>,
    ) -> Arc<Self> {
        let (forks, inner, news) = (Semaphore::new(node::cores::scale(BATCHES)), Mutex::default(), Notify::new());
        Arc::new_cyclic(|tasks: &Weak<Self>| {
            let tasks = Weak::clone(tasks);
            let on_stored = move |ended: &[(Attempt, Outcome)], kept: Kept| {
                if let Some(tasks) = tasks.upgrade() {
                    tasks.ended(ended, kept);
                }
            };
            let keeper = Keeper::start(Arc::clone(&store), Arc::clone(&member), Box::new(on_stored));
            Self { host, member, store, payloads, volumes, quotas, keeper, forks, inner, news }
        })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Returns the tasks that are running, or whose outcome the cluster has not recorded yet.
    #[must_use]
    pub fn observed(&self) -> BTreeMap<(JobId, u32), Run> {
        let inner = self.lock();
        inner.runs.iter().map(|(task, run)| (*task, Run { epoch: run.epoch, ended: run.ended })).collect()
    }

    /// Returns the number of tasks that have ended since the last call.
    #[must_use]
    pub fn take_ended(&self) -> u64 {
        std::mem::take(&mut self.lock().ended)
    }

    /// Returns this node's counters for a job, since the node started.
    #[must_use]
    pub fn here(&self, job: JobId) -> Option<JobHere> {
        let inner = self.lock();
        let unrecorded = inner.runs.range((job, 0)..=(job, u32::MAX)).count() as u64;
        inner.here.get(&job).map(|here| JobHere { unrecorded, ..*here })
    }

    /// Returns a task's output from the given offsets. `None` if the task is not running on this node.
    #[must_use]
    pub fn printed(&self, job: JobId, task: u32, from: LogQuery) -> Option<Printed> {
        let log = Arc::clone(&self.lock().runs.get(&(job, task)).filter(|run| !run.is_done)?.log);
        let printed = log.lock().output.printed().from(from.stdout, from.stderr);
        Some(printed)
    }

    /// Starts the tasks in `assignments`, each given as its job, its index and the epoch of its placement.
    pub fn start(self: &Arc<Self>, assignments: &[(JobId, u32, Epoch)], state: &State) {
        for (job, assignments) in self.accept(assignments, state) {
            let spec = Arc::new(state.jobs[&job].spec.clone());
            // Under a quota, each task waits for room by itself.
            let is_limited = state.quota_of(&spec.image.tenant).limits_machines();
            let run = |assignments: &[Assignment], gate: &Gate| {
                let batches = assignments.chunks(if is_limited { 1 } else { BATCH });
                let run =
                    |batch: &[Assignment]| Arc::clone(self).run(Arc::clone(&spec), batch.to_vec(), is_limited, gate.clone());
                batches.map(run).map(tokio::spawn).collect::<Vec<_>>()
            };

            let first_count = node::cores::scale(FIRST_TASKS);
            let known_gate = self.lock().gates.get(&job).cloned();
            let (gate, others) = match known_gate {
                Some(gate) => (gate, &assignments[..]),
                None if assignments.len() > first_count && self.host.service().images().shares_code() => {
                    let (first, others) = assignments.split_at(first_count);
                    let tasks = first.iter().map(|assignment| assignment.of.task).collect();
                    let first = FirstTasks { job, image: spec.image.clone(), tasks, forks: run(first, &Gate::open()) };
                    (Gate::after(Arc::clone(self), first), others)
                }
                None => (Gate::open(), &assignments[..]),
            };

            run(others, &gate);
            self.lock().gates.insert(job, gate);
        }
    }

    /// Fails those of the tasks in `assignments` that have not started here.
    pub fn fail_unstarted(
        self: &Arc<Self>,
        assignments: &[(JobId, u32, Epoch)],
        state: &State,
        reason: Reason,
        detail: String,
    ) {
        let assignments: Vec<Assignment> = self.accept(assignments, state).into_values().flatten().collect();
        let tasks = Arc::clone(self);
        tokio::spawn(async move { tasks.fail(assignments, reason, &detail, now_ms()).await });
    }

    /// Creates the local entries of the tasks that have none yet, and returns those tasks by job.
    fn accept(&self, assignments: &[(JobId, u32, Epoch)], state: &State) -> BTreeMap<JobId, Vec<Assignment>> {
        let mut by_job: BTreeMap<JobId, Vec<Assignment>> = BTreeMap::new();
        let mut inner = self.lock();
        for (job, task, epoch) in assignments {
            let Some(Task::Placed { attempt, .. }) = state.jobs.get(job).and_then(|job| job.tasks.get(*task)) else { continue };
            let Entry::Vacant(entry) = inner.runs.entry((*job, *task)) else { continue };
            let (over, is_over) = watch::channel(false);
            let log = Arc::<Log>::default();
            entry.insert(LocalRun { epoch: *epoch, ended: None, is_over: over, is_done: false, log: Arc::clone(&log) });
            let of = Attempt { job: *job, task: *task, epoch: *epoch, node: self.member.node() };
            by_job.entry(*job).or_default().push(Assignment { of, attempt, log, is_over });
        }
        by_job
    }

    /// Kills a task. Its outcome is not reported, but if its job was stopped, its output so far is stored.
    pub fn end(&self, job: JobId, task: u32) {
        if let Some(run) = self.lock().runs.get(&(job, task)) {
            run.is_over.send_replace(true);
        }
    }

    /// Drops the record of a task that has ended.
    pub fn forget(self: &Arc<Self>, job: JobId, task: u32) {
        let state = self.member.consensus.stale();
        self.release(&mut self.lock(), &state, job, task);
    }

    /// Removes the local entry of a task whose output is stored. If the task's job was stopped before the cluster recorded the
    /// outcome, the cluster does not know where the output is. The entry then stays until the output is also stored under the
    /// job's epoch for stopped tasks.
    fn release(self: &Arc<Self>, inner: &mut Inner, state: &State, job: JobId, task: u32) {
        let (Some(run), Some(stop)) = (inner.runs.get_mut(&(job, task)), stopped::of(state, job, task)) else {
            inner.runs.remove(&(job, task));
            return;
        };
        run.ended = None;
        run.is_over.send_replace(true);
        let of = Attempt { job, task, epoch: run.epoch, node: self.member.node() };
        tokio::spawn(Arc::clone(self).keep_as_stopped(of, stop));
    }

    async fn keep_as_stopped(self: Arc<Self>, of: Attempt, stop: stopped::Stop) {
        let store = Arc::clone(&self.store);
        let read = blocking(move || store.get(&[of], true, usize::MAX)).await;
        let read = read.inspect_err(|error| tracing::error!(%error, "cannot read the output of a stopped task"));
        let Some((_, mut record)) = read.ok().and_then(|mut response| response.records.pop()) else {
            return self.drop_run(&of);
        };
        let original_outcome = match record.outcome {
            Outcome::Exited(status) => format!("status {status}"),
            Outcome::Failed(reason) => reason.code().to_owned(),
        };
        let detail = format!("{} before the task's end ({original_outcome}) was recorded", stop.cause());
        record.detail = Some([Some(detail), record.detail.take()].into_iter().flatten().collect::<Vec<_>>().join("; "));
        record.outcome = Outcome::Failed(stop.reason);
        self.keeper.keep(Finished { of: Attempt { epoch: stop.epoch, ..of }, record }).await;
    }

    /// Kills all tasks, because this node has started a new incarnation or has left its cluster.
    pub fn kill_all(&self) {
        let mut inner = self.lock();
        for run in inner.runs.values() {
            run.is_over.send_replace(true);
        }
        // Do not report the killed tasks to the cluster: they were assigned to an earlier incarnation of this node.
        inner.runs.clear();
    }

    /// Drops the counters and gates of jobs that no longer exist, and notes new templates.
    pub fn tidy(&self, state: &State) {
        let mut inner = self.lock();
        inner.here.retain(|job, _| state.jobs.contains_key(job));
        inner.gates.retain(|job, _| state.jobs.contains_key(job));
        inner.template_ages.update(state.templates.len(), state.templates.values().copied(), now_ms() / 1000);
    }

    /// Returns the modification time for the files of a new job on this template, in seconds since the Unix epoch.
    pub(crate) fn time_of_files(&self, template: Digest) -> u64 {
        self.lock().template_ages.second_after(template, now_ms() / 1000)
    }

    async fn run(self: Arc<Self>, spec: Arc<JobSpec>, assignments: Vec<Assignment>, is_limited: bool, gate: Gate) {
        gate.wait(&assignments).await;

        // Fetch the payload and the volumes before taking a fork permit, so that a slow fetch does not block other batches.
        let prepared = match self.payloads.of(&spec).await {
            Ok(payload) => self.settings_of(&spec, &payload).await.map(|settings| (payload, settings)),
            Err(error) => Err(error.to_string()),
        };
        let admitted = if is_limited { self.admit(&spec, &assignments[0]).await } else { Ok(Permit::default()) };
        let prepared = prepared.and_then(|prepared| admitted.as_ref().map(|_| prepared).map_err(String::clone));
        let permit = self.forks.acquire().await.expect("the semaphore is never closed");
        let (wanted, over): (Vec<Assignment>, Vec<Assignment>) =
            assignments.into_iter().partition(|assignment| !*assignment.is_over.borrow());
        over.iter().for_each(|assignment| self.drop_run(&assignment.of));
        if wanted.is_empty() {
            return;
        }
        let began_ms = now_ms();
        let (payload, settings) = match prepared {
            Ok(prepared) => prepared,
            Err(detail) => return self.fail(wanted, Reason::ForkFailed, &detail, began_ms).await,
        };
        let batch = Arc::new(Batch { key: spec.image.clone(), payload, began: Instant::now(), began_ms });
        let forked = self.fork(&batch, wanted.len(), settings).await;
        drop((permit, admitted));
        let (report, from) = match forked {
            Ok(forked) => forked,
            Err(error) => {
                let reason = error.reason().unwrap_or(Reason::ForkFailed);
                return self.fail(wanted, reason, &format!("{error}; {}", error.remedy()), began_ms).await;
            }
        };
        let mut assignments = wanted.into_iter();
        for (child, assignment) in report.children.iter().zip(&mut assignments) {
            let (tasks, batch, child) = (Arc::clone(&self), Arc::clone(&batch), child.clone());
            tokio::spawn(async move {
                let (performs, again) = (Arc::clone(&tasks), assignment.clone());
                let performed = tokio::spawn(async move { performs.task(&batch, &child, from, assignment).await });
                if let Err(error) = performed.await {
                    tracing::error!(%error, "the handler of a task panicked or was cancelled");
                    tasks
                        .fail(vec![again], Reason::ForkFailed, "internal error in farfork; see the node's log", began_ms)
                        .await;
                }
            });
        }
        for ((id, error), assignment) in report.failures.into_iter().zip(&mut assignments) {
            // If the child disconnected before it got its identity, its exit reason may be more specific than the fork's error.
            let exit = self.host.work(move |service: &Service| Ok(service.machines().machine(id)?.machine.exit)).await;
            let reason = match exit {
                Ok(Some(Exit { ended, .. })) if ended.reason != Reason::Killed => ended.reason,
                _ => error.reason().unwrap_or(Reason::ForkFailed),
            };
            self.fail(vec![assignment], reason, &error.to_string(), began_ms).await;
        }
        // The fork reported neither success nor failure for the remaining tasks, because their children exited and were removed
        // first.
        self.fail(assignments.collect(), Reason::ForkFailed, "the task's child exited before the task could start", began_ms)
            .await;
    }

    /// Waits until the tenant's quota has room for a task, or the task is withdrawn.
    async fn admit(&self, spec: &JobSpec, assignment: &Assignment) -> Result<Permit, String> {
        let (key, tenant, mut is_over) = (spec.image.clone(), &spec.image.tenant, assignment.is_over.clone());
        let sizing = self.host.work(move |service: &Service| Ok(service.images().image_of_key(&key)?.image.facts.class));
        let class = sizing.await.map_err(|error| error.to_string())?;
        let each =
            Amounts { reserved: spec.each, memory_bytes: class.memory().bytes(), vcpus: class.vcpu_count().into(), builds: 0 };
        tokio::select! {
            permit = self.quotas.admit_task(tenant, each) => permit.map_err(|why| format!("quota of tenant {tenant} exceeded: {why}")),
            _ = is_over.wait_for(|is_over| *is_over) => Ok(Permit::default()),
        }
    }

    /// Returns the settings of a batch's machines, with their volumes opened.
    async fn settings_of(&self, spec: &JobSpec, payload: &Payload) -> Result<MachineSettings, String> {
        let mut settings = MachineSettings::new(payload.terms()).map_err(|error| format!("{error}; {}", error.remedy()))?;
        settings.purpose = Purpose::Task;
        settings.is_of_checkpoint =
            FullName::parse(&spec.about.template).is_ok_and(|template| Kind::of(&template.name) == Kind::Checkpoint);
        self.volumes.open(&mut settings).await.map_err(|error| format!("{error}; {}", error.remedy()))?;
        Ok(settings)
    }

    async fn fork(&self, batch: &Batch, count: usize, settings: MachineSettings) -> Result<(ForkReport, TaskFrom), NodeError> {
        let (key, limit_bytes, network) = (batch.key.clone(), batch.payload.limit_bytes, batch.payload.options.network);
        let forked = self.host.work(move |service: &Service| {
            let image = service.images().image_of_key(&key)?;
            let is_settled = image.residency.as_ref().is_none_or(|residency| residency.is_settled);
            let from = match image.image.origin {
                Origin::Remote if is_settled => TaskFrom::Settled,
                Origin::Remote => TaskFrom::Remote,
                _ => TaskFrom::Local,
            };
            let report = service.fork(&ForkSpec {
                from: ForkFrom::Image(image.image.facts.id.to_string()),
                count: count as u64,
                limit_bytes,
                verify: false,
                network,
                tenant: Some(key.tenant),
                settings,
            })?;
            Ok((report, from))
        });
        let (report, from) = forked.await?;
        Ok((report, from))
    }

    async fn fail(&self, assignments: Vec<Assignment>, reason: Reason, detail: &str, began_ms: u64) {
        for assignment in assignments {
            tracing::debug!(job = %assignment.of.job, task = assignment.of.task, %reason, detail, "cannot run a task");
            if *assignment.is_over.borrow() {
                self.drop_run(&assignment.of);
                continue;
            }
            let record = Record::ended(reason.into(), Some(detail.to_owned()), assignment.attempt, began_ms);
            self.keeper.keep(Finished { of: assignment.of, record }).await;
        }
    }

    /// Removes the local entry of a task, unless the task has been placed on this node again under another epoch.
    fn drop_run(&self, of: &Attempt) {
        let mut inner = self.lock();
        if inner.runs.get(&(of.job, of.task)).is_some_and(|run| run.epoch == of.epoch) {
            inner.runs.remove(&(of.job, of.task));
        }
        drop(inner);
        self.news.notify_one();
    }

    /// Records that the outputs of the `finished` tasks are stored. `kept` says which nodes have the outputs.
    fn ended(self: &Arc<Self>, finished: &[(Attempt, Outcome)], kept: Kept) {
        let state = self.member.consensus.stale();
        let mut inner = self.lock();
        inner.ended += finished.len() as u64;
        for (of, outcome) in finished {
            if stopped::is_stop_epoch(of.epoch) {
                // The cluster has recorded this task's end already, so there is nothing to report.
                if inner.runs.get(&(of.job, of.task)).is_some_and(|run| *run.is_over.borrow()) {
                    inner.runs.remove(&(of.job, of.task));
                }
                continue;
            }
            match inner.runs.get_mut(&(of.job, of.task)).filter(|run| run.epoch == of.epoch) {
                // The task was killed while its output was being stored, so its outcome is not reported.
                Some(run) if *run.is_over.borrow() => self.release(&mut inner, &state, of.job, of.task),
                Some(run) => {
                    run.ended = Some((*outcome, kept));
                    metrics::task_ended(match outcome {
                        Outcome::Exited(0) => "SUCCESS",
                        Outcome::Exited(_) => "EXIT",
                        Outcome::Failed(reason) => reason.code(),
                    });
                }
                None => {}
            }
        }
        drop(inner);
        self.news.notify_one();
    }

    fn update_counters(&self, job: JobId, change: impl FnOnce(&mut JobHere)) {
        change(self.lock().here.entry(job).or_default());
    }
}
