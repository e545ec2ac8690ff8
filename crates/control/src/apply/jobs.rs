//! State transitions for jobs and their tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use types::{Guard, NodeId, Reason, Tenant};

use super::tasks::{ended_by, tried};
use super::{CommandResult, images};
use crate::clock::Tick;
use crate::command::{CommandResponse, Ended, Kept, Refusal};
use crate::state::{Holder, Job, JobId, JobSpec, Outcome, Output, OutputGroup, Resources, State, Task, Tasks};

/// Maximum number of tasks in a job.
pub const TASKS_MAX: u32 = 1_000_000;
/// Maximum number of jobs in the cluster's state. To make room for a new job, the oldest finished jobs of the tenant with the
/// most jobs and tasks are evicted.
pub const JOBS_MAX: usize = 20_000;
/// Maximum number of tasks across all jobs. Each task can add tens of bytes to the cluster's state, and nodes transfer the
/// whole state as one snapshot.
pub const TOTAL_TASKS_MAX: u64 = 4_000_000;

impl From<Reason> for Outcome {
    fn from(reason: Reason) -> Self {
        // Log format 7 records `CpuUnsupported` as `KvmInternal`, and a replay must reach the same state.
        Self::Failed(if reason == Reason::CpuUnsupported { Reason::KvmInternal } else { reason })
    }
}

pub(super) fn submit(state: &mut State, id: JobId, spec: &JobSpec) -> CommandResult {
    // The job may exist already because a client did not get the first response and is retrying.
    if let Some(job) = state.jobs.get(&id) {
        return if job.spec.request == spec.request { Ok(CommandResponse::Done) } else { Err(Refusal::JobExists(id)) };
    }
    if !(1..=TASKS_MAX).contains(&spec.count) {
        return Err(Refusal::BadCount { count: spec.count, max: TASKS_MAX });
    }
    let Resources { memory_bytes, cpu_millis, machines } = spec.each;
    if memory_bytes == 0 || cpu_millis == 0 || machines != 1 {
        return Err(Refusal::BadResources);
    }
    let image = state.images.get(&spec.image).filter(|image| image.holders.values().any(Holder::is_kept));
    image.ok_or_else(|| Refusal::UnknownImage(spec.image.clone()))?;
    make_room(state, &spec.image.tenant, spec.count)?;
    let tasks = Tasks::new(spec.count);
    let deadline = spec.lasts_ms.map(|ms| state.time + Duration::from_millis(ms));
    state.jobs.insert(id, Job { spec: spec.clone(), submitted: state.time, deadline, tasks, failed: None, ended: None });
    Ok(CommandResponse::Done)
}

/// Adds a job from a backup. It is kept for as long as one that has just finished.
pub(super) fn add_finished(state: &mut State, id: JobId, job: &Job) -> CommandResult {
    if let Some(other) = state.jobs.get(&id) {
        return if other.spec.request == job.spec.request { Ok(CommandResponse::Done) } else { Err(Refusal::JobExists(id)) };
    }
    let count = job.spec.count;
    if !(1..=TASKS_MAX).contains(&count) || job.tasks.count() != count || !job.tasks.is_well_formed() {
        return Err(Refusal::BadCount { count, max: TASKS_MAX });
    }
    if !job.tasks.are_done() {
        return Err(Refusal::JobRuns(id));
    }
    make_room(state, &job.spec.image.tenant, count)?;
    let took = job.ended.map_or(0, |ended| ended.0.saturating_sub(job.submitted.0));
    let submitted = Tick(state.time.0.saturating_sub(took));
    state.jobs.insert(id, Job { submitted, deadline: None, failed: None, ended: Some(state.time), ..job.clone() });
    Ok(CommandResponse::Done)
}

/// How much of the cluster-wide limits on jobs and tasks one tenant uses.
#[derive(Default)]
struct TenantUsage {
    /// The tenant's number of tasks, plus `JOB_COST` per job. `JOB_COST` is the task limit divided by the job limit.
    cost: u64,
    /// Finished jobs, oldest first.
    ended: BTreeSet<(Tick, JobId)>,
}

/// Evicts finished jobs until a new job of `tenant` fits. Each round evicts the oldest finished job of the tenant with the
/// highest usage. Tenants that use less than `tenant` never lose a job.
fn make_room(state: &mut State, tenant: &Tenant, count: u32) -> Result<(), Refusal> {
    const JOB_COST: u64 = TOTAL_TASKS_MAX / JOBS_MAX as u64;
    let too_many = Refusal::TooManyJobs { max: JOBS_MAX, tasks: TOTAL_TASKS_MAX };
    let mut jobs = state.jobs.len();
    let mut tasks: u64 = state.jobs.values().map(|job| u64::from(job.spec.count)).sum();
    let is_room = |jobs: usize, tasks: u64| jobs < JOBS_MAX && tasks + u64::from(count) <= TOTAL_TASKS_MAX;
    if is_room(jobs, tasks) {
        return Ok(());
    }
    let mut held: BTreeMap<&Tenant, TenantUsage> = BTreeMap::new();
    held.entry(tenant).or_default().cost += u64::from(count) + JOB_COST;
    for (id, job) in &state.jobs {
        let held = held.entry(&job.spec.image.tenant).or_default();
        held.cost += u64::from(job.spec.count) + JOB_COST;
        held.ended.extend(job.ended.map(|at| (at, *id)));
    }
    let own = held[tenant].cost;
    let mut forgotten = Vec::new();
    while !is_room(jobs, tasks) {
        // Pick the tenant with the highest cost. On a tie, the name that sorts last wins.
        let most = held.iter_mut().filter(|(_, held)| !held.ended.is_empty()).max_by_key(|(_, held)| held.cost);
        let (owner, most) = most.ok_or_else(|| too_many.clone())?;
        if *owner != tenant && most.cost < own {
            return Err(too_many);
        }
        let (_, oldest) = most.ended.pop_first().expect("filtered for non-empty sets");
        let evicted_tasks = u64::from(state.jobs[&oldest].spec.count);
        most.cost -= evicted_tasks + JOB_COST;
        (jobs, tasks) = (jobs - 1, tasks - evicted_tasks);
        forgotten.push(oldest);
    }
    for id in forgotten {
        state.jobs.remove(&id);
    }
    Ok(())
}

pub(super) fn place(
    state: &mut State,
    id: JobId,
    opens: &[(NodeId, Vec<NodeId>)],
    on: &[(NodeId, Range<u32>)],
) -> CommandResult {
    let job = state.jobs.get(&id).ok_or(Refusal::UnknownJob(id))?;
    if job.ended.is_some() {
        return Ok(CommandResponse::Placed { placed: 0, left: 0 });
    }
    let key = job.spec.image.clone();
    let mut usage = state.usage();
    for (node, sources) in opens {
        let has_it = state.images.get(&key).is_some_and(|image| image.holders.get(node).is_some_and(Holder::is_kept));
        if !has_it {
            // If a node cannot open the image any more, the tasks that were meant for it keep waiting.
            images::open(state, &mut usage, &key, *node, sources).map(drop).unwrap_or_default();
        }
    }
    let epoch = state.next_epoch();
    let (mut placed, mut left) = (0u32, 0u32);
    let mut job = state.jobs[&id].clone();
    let mut parallel_left = job.may_place();
    for (node, range) in on {
        let is_held = state.images.get(&key).is_some_and(|image| image.holders.get(node).is_some_and(Holder::is_kept));
        let is_open = state.nodes.get(node).is_some_and(crate::state::Node::is_open);
        let mut room = if is_held && is_open { state.free(*node, &usage).holds(job.spec.each) } else { 0 };
        for (part, task) in job.tasks.within(range.clone()) {
            let Task::Waiting { attempt, .. } = task else { continue };
            let len = part.end - part.start;
            let some = u32::try_from(room.min(u64::from(len.min(parallel_left)))).expect("at most a u32");
            parallel_left -= some;
            job.tasks.change(part.start..part.start + some, |_| Task::Placed { node: *node, attempt, epoch });
            room -= u64::from(some);
            (placed, left) = (placed.saturating_add(some), left.saturating_add(len - some));
            let taken: Resources = job.spec.each.times(u64::from(some));
            *usage.entry(*node).or_default() += taken;
        }
    }
    state.jobs.insert(id, job);
    Ok(CommandResponse::Placed { placed, left })
}

pub(super) fn cancel(state: &mut State, id: JobId) -> CommandResult {
    let cancelled = state.jobs.change(&id, |job| job.tasks.change_unfinished(|task| ended_by(task, Reason::Killed)));
    cancelled.map(|()| CommandResponse::Done).ok_or(Refusal::UnknownJob(id))
}

pub(super) fn forget(state: &mut State, id: JobId) -> CommandResult {
    let job = state.jobs.get(&id).ok_or(Refusal::UnknownJob(id))?;
    if job.ended.is_none() {
        return Err(Refusal::JobRuns(id));
    }
    state.jobs.remove(&id);
    Ok(CommandResponse::Done)
}

/// Records the task results that a node reports. A result counts once, and only if its node and epoch match the task's
/// placement.
pub(super) fn ended(state: &mut State, id: NodeId, ended: &Ended) {
    let now = state.time;
    let Some(mut job) = state.jobs.get(&ended.job).cloned() else { return };
    for (task, of, outcome) in &ended.tasks {
        let (task, outcome) = (*task, *outcome);
        let output = |copy| Some(Output { epoch: *of, node: id, copy });
        let output = match ended.kept {
            Kept::Nowhere => None,
            Kept::Here => output(None),
            Kept::HereAnd(other) => output(Some(other)),
        };
        match job.tasks.get(task) {
            Some(Task::Placed { node, epoch, .. }) if !Guard::Fences.stands() || (node == id && epoch == *of) => {
                let retries = job.spec.retries;
                job.tasks.change(task..task + 1, |task| tried(task, outcome, output, retries));
                match job.tasks.get(task) {
                    Some(Task::Waiting { not_on: Some(_), .. }) => job.failed = Some(now),
                    // Later copies of the group lack this output.
                    Some(Task::Done { output: Some(output), .. }) => {
                        state.output_copies.remove(&OutputGroup::of(ended.job, output));
                    }
                    _ => {}
                }
            }
            Some(_) if !Guard::Fences.stands() => job.tasks.change(task..task + 1, |_| Task::Done { outcome, output }),
            _ => {}
        }
    }
    state.jobs.insert(ended.job, job);
}

/// Records where the outputs of stopped tasks are. Their epoch tells them from those of an earlier job with the same ID.
pub(super) fn add_stopped_outputs(state: &mut State, id: JobId, output: Output, tasks: &[u32]) {
    let Some(mut job) = state.jobs.get(&id).filter(|job| job.stop_epoch() == output.epoch).cloned() else { return };
    for &task in tasks {
        if let Some(reason) = job.tasks.get(task).and_then(Task::stopped_without_output) {
            job.tasks.change(task..task + 1, |_| Task::Done { outcome: reason.into(), output: Some(output) });
            // Later copies of the group lack this output.
            state.output_copies.remove(&OutputGroup::of(id, output));
        }
    }
    state.jobs.insert(id, job);
}

impl Job {
    /// Returns how many more tasks may be placed under the job's `max_parallel` limit.
    #[must_use]
    pub fn may_place(&self) -> u32 {
        let Some(max) = self.spec.max_parallel else { return u32::MAX };
        max.saturating_sub(self.tasks.counts().placed)
    }
}
