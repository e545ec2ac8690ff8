//! Jobs: submitting one, and what can be asked of it as a whole.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::{Inputs, JobAnswer, JobHere, JobOnNode, JobRequest, JobRow, JobSpread, TaskCounts, Work as AskedWork};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use control::command::{Command, Refusal};
use control::place::{plan, wanted};
use control::state::{self, About, ImageKey, Job, JobId, JobSpec, Outcome, Resources, Spread, State, Task, Work};
use hyper::Method;
use node::{NodeError, ShortId, Stay};
use types::{Digest, FullName, Guard, NodeId};
use uuid::Uuid;

use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::jobs::keeper::Copies;
use crate::jobs::labels;
use crate::jobs::payload::{self, Payload};
use crate::jobs::results::blocking;
use crate::member::Membership;
use crate::member::placing::name_of;
use crate::raft::ConsensusError;

/// What a task counts as unless its job says, in thousandths of a CPU.
const TASK_CPU_MILLIS: u64 = 10;
/// Payloads of up to this many bytes go into the log; longer ones are kept on nodes' disks.
const WORK_IN_LOG_MAX: usize = 4 << 10;
/// Longest key and name of a job, in bytes.
const KEY_BYTES_MAX: usize = 128;
const NAME_BYTES_MAX: usize = 64;
/// How long a node may take to say what it has done for a job.
const HERE_WITHIN: Duration = Duration::from_secs(1);

/// A request for a job, with its caller and the job's id.
pub struct Submission {
    /// The job's id. The same key of the same tenant always gives the same one.
    pub id: JobId,
    template: FullName,
    by: String,
    /// The digest of the original request.
    digest: Digest,
    request: JobRequest,
}

impl Submission {
    /// Checks a caller's request, and gives it its id.
    ///
    /// # Errors
    /// [`OperationError`] if the caller cannot use a template of that name, or the key or the job's name is invalid.
    pub fn of(caller: &Caller, request: JobRequest) -> Result<Self, OperationError> {
        let template = caller.name(&request.template)?;
        let digest = digest_of(&request);
        check_text("key", request.key.as_deref(), KEY_BYTES_MAX)?;
        check_text("name", request.name.as_deref(), NAME_BYTES_MAX)?;
        let id = id_of(&template.tenant.to_string(), request.key.as_deref().filter(|_| Guard::Keys.stands()));
        let by = caller.who.to_string().chars().take(NAME_BYTES_MAX).collect();
        Ok(Self { id, template, by, digest, request })
    }

    /// A short description, for the log of who asked for what.
    #[must_use]
    pub fn in_short(&self) -> String {
        let count = match &self.request.inputs {
            Inputs::Count(count) => *count as usize,
            Inputs::List(list) => list.len(),
        };
        format!("{} x {count}, job {}", self.request.template, self.id)
    }

    /// The job as the cluster's state has it. `dirty_bytes`: how much memory a child of the image writes.
    fn spec(
        &self,
        image: ImageKey,
        dirty_bytes: u64,
        payload: &Payload,
        work: Work,
        labels: BTreeMap<String, String>,
    ) -> JobSpec {
        let request = &self.request;
        JobSpec {
            image,
            count: u32::try_from(payload.inputs.count()).unwrap_or(u32::MAX),
            request: self.digest,
            work,
            about: About {
                name: request.name.clone(),
                template: self.template.to_string(),
                work: payload.in_short(),
                by: self.by.clone(),
            },
            each: Resources {
                // A task's output and its files are in the node's memory for a while.
                memory_bytes: request
                    .memory_bytes
                    .unwrap_or(dirty_bytes)
                    .saturating_add(payload.output_limit.saturating_mul(2)),
                cpu_millis: request.cpu_millis.unwrap_or(TASK_CPU_MILLIS),
                machines: 1,
            },
            spread: if request.spread == JobSpread::Pack { Spread::Pack } else { Spread::Spread },
            labels,
            retries: request.retries,
            lasts_ms: request.deadline_ms,
            max_parallel: request.max_parallel,
            replicas: request.replicas,
        }
    }
}

impl Operations {
    /// Submits a job. A majority has it on disk when this returns. Submitted again with the same key it is the same job.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn submit(&self, submission: Submission) -> Result<JobAnswer, OperationError> {
        let (member, jobs, id) = (self.member()?, self.jobs()?, submission.id);
        let state = if Guard::Majority.stands() { member.read().await? } else { member.consensus.stale() };
        if let Some(known) = state.jobs.get(&id) {
            // The request decides, whatever its template points at by now.
            if known.spec.request != submission.digest {
                return Err(ClusterError::from(Refusal::JobExists(id)).into());
            }
            return self.job(&state, id).await;
        }
        let digest = Membership::template(&state, &submission.template);
        let digest = digest.ok_or_else(|| NodeError::UnknownTemplate { name: submission.request.template.clone() })?;
        self.check_undamaged(&submission.template).await?;
        let image = ImageKey { tenant: submission.template.tenant.clone(), digest };
        let dirty_bytes = state.images.get(&image).map_or(0, |image| image.facts.dirty_bytes);
        check_numbers(&submission.request)?;
        // Encoding a large payload takes time, and must not hold up the runtime.
        let cluster = Arc::clone(&state);
        let made = tokio::task::spawn_blocking(move || {
            let payload = payload(&submission.request)?;
            let labels = labels::of_job(&cluster, &payload, &submission.request.labels)?;
            let encoded = payload.encode();
            Ok::<_, OperationError>((submission, payload, encoded, labels))
        });
        let (submission, payload, encoded, labels) = made.await.map_err(|_| NodeError::Panicked)??;
        let work = if encoded.len() <= WORK_IN_LOG_MAX {
            Work::Here(encoded)
        } else if encoded.len() <= payload::PAYLOAD_BYTES_MAX {
            Work::Kept(jobs.payloads.spread(encoded).await.map_err(ClusterError::from)?)
        } else {
            return Err(OperationError::Invalid(format!(
                "command, inputs and files have {} bytes, where at most {} are allowed",
                encoded.len(),
                payload::PAYLOAD_BYTES_MAX
            )));
        };
        let spec = submission.spec(image, dirty_bytes, &payload, work, labels);
        #[cfg(feature = "testing")]
        if !Guard::Majority.stands() {
            return self.accept_alone(&state, id, spec).await;
        }
        member.propose(None, Command::Submit { job: id, spec }).await?;
        self.agreed_job(id).await
    }

    /// Answers with what the job will be if all goes well, and tells the others meanwhile.
    #[cfg(feature = "testing")]
    async fn accept_alone(&self, state: &State, id: JobId, spec: JobSpec) -> Result<JobAnswer, OperationError> {
        let (member, command) = (Arc::clone(self.member()?), Command::Submit { job: id, spec });
        let mut ahead = state.clone();
        control::apply(&mut ahead, &control::command::Entry { at: state.time, key: None, command: command.clone() });
        tokio::spawn(async move { member.propose(None, command).await.map(drop).unwrap_or_default() });
        self.job(&ahead, id).await
    }

    /// The caller's jobs, oldest first.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn list_jobs(&self, caller: &Caller) -> Result<Vec<JobRow>, OperationError> {
        let state = self.member()?.read().await?;
        let own = state.jobs.iter().filter(|(_, job)| caller.sees(&job.spec.image.tenant));
        let mut rows: Vec<_> = own.map(|(id, job)| row(&state, *id, job)).collect();
        rows.sort_by_key(|row| (std::cmp::Reverse(row.age_ms), row.id));
        Ok(rows)
    }

    /// Stores copies of another node's outputs. Nothing is stored for jobs that nobody has submitted; if this node has just not heard
    /// of a job yet, its outputs are sent again.
    ///
    /// # Errors
    /// [`OperationError`]; nothing is stored.
    pub async fn keep_copies(&self, copies: Copies) -> Result<(), OperationError> {
        let state = self.member()?.consensus.stale();
        if let Some((of, _)) = copies.records.iter().find(|(of, _)| !state.jobs.contains_key(&of.job)) {
            return Err(ClusterError::UnknownJob(of.job.to_string()).into());
        }
        let store = Arc::clone(&self.jobs()?.store);
        Ok(blocking(move || store.put(&copies.records)).await?)
    }

    /// Cancels a job: tasks that have not ended are ended.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn cancel(&self, caller: &Caller, given: &str) -> Result<JobAnswer, OperationError> {
        let member = self.member()?;
        let id = find(&*member.read().await?, caller, given)?;
        member.propose(None, Command::Cancel { job: id }).await?;
        self.agreed_job(id).await
    }

    /// Forgets a job that has ended, with its outputs.
    ///
    /// # Errors
    /// [`OperationError`], also if the job has not ended.
    pub async fn forget_job(&self, caller: &Caller, given: &str) -> Result<JobId, OperationError> {
        let member = self.member()?;
        let id = find(&*member.read().await?, caller, given)?;
        member.propose(None, Command::Forget { job: id }).await?;
        Ok(id)
    }

    /// Returns a job after a change to it was committed. If it cannot be read, the error must not say that nothing was done.
    async fn agreed_job(&self, id: JobId) -> Result<JobAnswer, OperationError> {
        let state = match self.member()?.read().await {
            Err(ClusterError::Consensus(ConsensusError::NoQuorum { within })) => {
                return Err(ClusterError::Consensus(ConsensusError::Unknown { within }).into());
            }
            read => read?,
        };
        self.job(&state, id).await
    }

    /// Describes a job: its tasks, and what its nodes report themselves.
    ///
    /// # Errors
    /// [`OperationError`] if there is none.
    pub async fn job(&self, state: &State, id: JobId) -> Result<JobAnswer, OperationError> {
        let member = self.member()?;
        let job = state.jobs.get(&id).ok_or_else(|| ClusterError::UnknownJob(id.to_string()))?;
        let (mut reasons, mut nodes) = (BTreeMap::<String, u32>::new(), BTreeMap::<NodeId, TaskCounts>::new());
        for (range, task) in job.tasks.iter() {
            let count = range.end - range.start;
            match task {
                Task::Waiting { .. } => {}
                Task::Placed { node, .. } => nodes.entry(node).or_default().placed += count,
                Task::Done { outcome, output } => {
                    let is_success = outcome == Outcome::Exited(0);
                    if let Some(output) = output {
                        let on_node = nodes.entry(output.node).or_default();
                        *(if is_success { &mut on_node.succeeded } else { &mut on_node.failed }) += count;
                    }
                    match outcome {
                        Outcome::Exited(0) => {}
                        Outcome::Exited(_) => *reasons.entry("EXIT".to_owned()).or_default() += count,
                        Outcome::Failed(reason) => *reasons.entry(reason.code().to_owned()).or_default() += count,
                    }
                }
            }
        }
        let nodes = nodes.into_iter().map(|(node, counts)| async move {
            let TaskCounts { placed, succeeded, failed, .. } = counts;
            let here = self.job_on(member, node, id).await;
            JobOnNode { node, name: name_of(state, node), placed, succeeded, failed, here }
        });
        let nodes = futures_util::future::join_all(nodes).await;
        Ok(JobAnswer { job: row(state, id, job), reasons, nodes, why_waiting: why_waiting(state, job, None) })
    }

    /// Asks a node what it has done for a job.
    async fn job_on(&self, member: &Membership, node: NodeId, id: JobId) -> Option<JobHere> {
        if node == member.node() {
            return self.job_here(id).await.ok().flatten();
        }
        let path = format!("/v1/between/jobs/{}", id.0);
        let asked = member.ask_json::<Option<JobHere>>(node, None, Method::GET, &path, None::<&()>);
        tokio::time::timeout(HERE_WITHIN, asked).await.ok()?.ok()?.ok()?
    }

    /// What this node has done for a job.
    ///
    /// # Errors
    /// [`OperationError`] if it stands alone.
    pub async fn job_here(&self, id: JobId) -> Result<Option<JobHere>, OperationError> {
        let jobs = self.jobs()?;
        let Some(here) = jobs.tasks.here(id) else { return Ok(None) };
        let key = self.member()?.consensus.stale().jobs.get(&id).map(|job| job.spec.image.clone());
        let residency = match key {
            // An image that was dropped meanwhile has no byte counts.
            Some(key) => {
                self.host().look(move |service| Ok(service.images().image_of_key(&key)?.residency)).await.ok().flatten()
            }
            None => None,
        };
        let (wire_bytes, image_bytes) = residency.map_or((0, 0), |residency| (residency.wire_bytes, residency.data_bytes));
        Ok(Some(JobHere { wire_bytes, image_bytes, ..here }))
    }
}

/// The job that a caller means. Other tenants' jobs are as unknown as those that do not exist.
///
/// # Errors
/// [`OperationError`] if there is none or several.
pub fn find(state: &State, caller: &Caller, given: &str) -> Result<JobId, OperationError> {
    let short = ShortId::parse(given).map_err(NodeError::from)?;
    let own = |job: &Job| caller.sees(&job.spec.image.tenant);
    let mut found = state.jobs.iter().filter(|(id, job)| short.matches(&id.0) && own(job)).map(|(id, _)| *id);
    match (found.next(), found.count()) {
        (Some(id), 0) => Ok(id),
        (Some(_), more) => Err(ClusterError::AmbiguousJob { given: given.to_owned(), count: more + 1 }.into()),
        (None, _) => Err(ClusterError::UnknownJob(given.to_owned()).into()),
    }
}

/// The job's id. The same key of the same tenant gives the same one; without a key it is new.
fn id_of(tenant: &str, key: Option<&str>) -> JobId {
    let Some(key) = key else { return JobId(Uuid::now_v7()) };
    let digest = blake3::hash(format!("farfork job\0{tenant}\0{key}").as_bytes());
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest.as_bytes()[..16]);
    JobId(uuid::Builder::from_custom_bytes(bytes).into_uuid())
}

/// The digest of the request as it was sent.
fn digest_of(request: &JobRequest) -> Digest {
    Digest::of(&serde_json::to_vec(request).expect("a map with text keys"))
}

fn check_text(what: &str, text: Option<&str>, max: usize) -> Result<(), OperationError> {
    match text {
        Some(text) if text.is_empty() || text.len() > max || text.chars().any(char::is_control) => {
            Err(OperationError::Invalid(format!("{what} has 1 to {max} bytes, and no control characters")))
        }
        _ => Ok(()),
    }
}

fn check_numbers(request: &JobRequest) -> Result<(), OperationError> {
    let check = |what: &str, number: Option<u64>, least: u64, most: u64| match number {
        Some(number) if !(least..=most).contains(&number) => {
            Err(OperationError::Invalid(format!("{what} is {number}, where {least} to {most} are allowed")))
        }
        _ => Ok(()),
    };
    const DAYS_30_MS: u64 = 30 * 24 * 60 * 60 * 1000;
    check("replicas", Some(request.replicas.into()), 1, 16)?;
    check("retries", Some(request.retries.into()), 0, 100)?;
    check("max_parallel", request.max_parallel.map(u64::from), 1, u64::from(u32::MAX))?;
    check("memory_bytes", request.memory_bytes, 1, 1 << 50)?;
    check("cpu_millis", request.cpu_millis, 1, 1 << 30)?;
    check("deadline_ms", request.deadline_ms, 1, DAYS_30_MS)?;
    check("task_deadline_ms", request.task_deadline_ms, 1, DAYS_30_MS)?;
    let labels = request.labels.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
    check("labels, in bytes,", Some(labels as u64), 0, 4096)
}

fn payload(request: &JobRequest) -> Result<Payload, OperationError> {
    let files = request.files.as_deref().map(|text| BASE64_STANDARD.decode(text)).transpose();
    let payload = Payload {
        work: match &request.work {
            AskedWork::Exec(arguments) => payload::Work::Exec(arguments.clone()),
            AskedWork::Eval(code) => payload::Work::Eval(code.clone()),
        },
        inputs: match &request.inputs {
            Inputs::Count(count) => payload::Inputs::Count(*count),
            Inputs::List(list) => payload::Inputs::List(list.clone()),
        },
        env: request.env.clone(),
        workdir: request.workdir.clone(),
        user: request.user.clone(),
        files: files.map_err(|error| OperationError::Invalid(format!("files: {error}")))?.unwrap_or_default(),
        outputs: request.outputs.clone(),
        output_limit: request.output_limit_bytes.unwrap_or(payload::OUTPUT_BYTES),
        limit_bytes: request.memory_bytes,
        task_deadline_ms: request.task_deadline_ms,
        options: payload::Options {
            is_literal: !request.placeholders,
            has_json_inputs: request.json_inputs,
            network: request.network,
            egress: request.egress.clone().map(|egress| payload::Rules { allow: egress.allow, deny: egress.deny }),
        },
    };
    payload.check().map_err(|error| OperationError::Invalid(error.to_string()))?;
    Stay::new(payload.terms())?;
    Ok(payload)
}

/// How many tasks of a job are in each state.
#[must_use]
pub fn counts(job: &Job) -> TaskCounts {
    let state::Counts { waiting, placed, succeeded, failed } = job.tasks.counts();
    TaskCounts { waiting, placed, succeeded, failed }
}

/// A job as a row of a list.
#[must_use]
pub fn row(state: &State, id: JobId, job: &Job) -> JobRow {
    let until = job.ended.unwrap_or(state.time);
    JobRow {
        id: id.0,
        name: job.spec.about.name.clone(),
        template: job.spec.about.template.clone(),
        image: job.spec.image.digest.to_string(),
        tenant: job.spec.image.tenant.to_string(),
        submitted_by: job.spec.about.by.clone(),
        about: job.spec.about.work.clone(),
        age_ms: u64::try_from((state.time - job.submitted).as_millis()).unwrap_or(u64::MAX),
        for_ms: u64::try_from((until - job.submitted).as_millis()).unwrap_or(u64::MAX),
        is_ended: job.ended.is_some(),
        tasks: job.spec.count,
        counts: counts(job),
    }
}

/// Why waiting tasks are not placed, node by node. `not_on`: for tasks that failed on that node.
#[must_use]
pub fn why_waiting(state: &State, job: &Job, not_on: Option<NodeId>) -> Vec<String> {
    let waiting = job.tasks.counts().waiting;
    if waiting == 0 {
        return Vec::new();
    }
    if job.may_place() == 0 {
        return vec![format!("as many as max_parallel allows are placed: {}", job.tasks.counts().placed)];
    }
    let plan = plan(state, &wanted(job, u64::from(waiting), not_on));
    if plan.verdicts.is_empty() {
        return vec!["no node that is heard has all of its image".to_owned()];
    }
    plan.verdicts.iter().map(|(node, verdict)| format!("{} {verdict}", name_of(state, *node))).collect()
}
