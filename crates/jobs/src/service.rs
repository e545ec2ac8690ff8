//! Operations on jobs and their tasks, and on the outputs and payloads that nodes exchange.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::Caller;
use api::wire::{
    Inputs, JobAnswer, JobHere, JobOnNode, JobRequest, JobRow, JobSpread, LogQuery, TaskAnswer, TaskCounts,
    Work as RequestedWork,
};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use control::command::{Command, Refusal};
use control::place::{plan, wanted};
use control::state::{
    self, About, Holder, ImageKey, Job, JobId, JobSpec, Outcome, Output, Resources, Spread, State, Task, Work,
};
use membership::peers::CallError;
use membership::placing::name_of;
use membership::{ClusterError, LocalNode, Membership, OperationError, peers};
use node::{MachineSettings, NodeError, ShortId};
use storage::templates::Templates;
use storage::volumes::resolve_for_job;
use tenants::quotas::Quotas;
use tokio::time::Instant;
use types::{Digest, FullName, Guard, NodeId, Reason};

use crate::JobRunner;
use crate::calls::{self, OutputsRequest};
use crate::error::JobError;
use crate::keeper::Copies;
use crate::labels::required_labels;
use crate::outputs::{OutputsResponse, Printed, Record, blocking};
use crate::payload::{self, Payload};
use crate::results::ANSWER_BYTES;
use crate::{stopped, uploads};

/// Default CPU share of a task, in thousandths of a CPU.
const TASK_CPU_MILLIS: u64 = 10;
/// Payloads of up to this many bytes are stored in the Raft log. Larger payloads are stored as files on the nodes' disks.
const WORK_IN_LOG_MAX: usize = 4 << 10;
/// Maximum length in bytes of a job's idempotency key and of its name.
const KEY_BYTES_MAX: usize = 128;
const NAME_BYTES_MAX: usize = 64;
/// Timeout for a node to report its counters for a job.
const COUNTERS_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a new job waits for a node to announce its image, as nodes do shortly after a restart.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(15);
const HOLDER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A request for a job, with its caller and the job's ID.
pub struct Submission {
    /// The job's ID. The same idempotency key from the same tenant always gives the same ID.
    pub id: JobId,
    template: FullName,
    by: String,
    /// The digest of the original request.
    digest: Digest,
    request: JobRequest,
}

impl Submission {
    /// Validates a caller's request, and assigns the job's ID.
    ///
    /// # Errors
    /// Fails if the caller may not use a template of that name, or if the job's key or name is invalid.
    pub fn of(caller: &Caller, request: JobRequest) -> Result<Self, OperationError> {
        let template = caller.name(&request.template)?;
        let digest = digest_of(&request);
        check_text("key", request.key.as_deref(), KEY_BYTES_MAX)?;
        check_text("name", request.name.as_deref(), NAME_BYTES_MAX)?;
        let id = api::rules::job_id(&template.tenant.to_string(), request.key.as_deref().filter(|_| Guard::Keys.stands()));
        let by = caller.who.to_string().chars().take(NAME_BYTES_MAX).collect();
        Ok(Self { id, template, by, digest, request })
    }

    /// Returns a short description for the audit log.
    #[must_use]
    pub fn in_short(&self) -> String {
        let count = match &self.request.inputs {
            Inputs::Count(count) => *count as usize,
            Inputs::List(list) => list.len(),
        };
        format!("{} x {count}, job {}", self.request.template, self.id)
    }

    /// Builds the job's entry for the cluster's state. `child` is what a child of the image needs by default.
    fn spec(
        &self,
        image: ImageKey,
        child: Resources,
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
                // Also reserve memory for the task's output and collected files, which the node buffers until they are stored.
                memory_bytes: request
                    .memory_bytes
                    .unwrap_or(child.memory_bytes)
                    .saturating_add(payload.output_limit.saturating_mul(2)),
                cpu_millis: request.cpu_millis.unwrap_or(child.cpu_millis.max(TASK_CPU_MILLIS)),
                machines: 1,
            },
            spread: if request.spread == JobSpread::Pack { Spread::Pack } else { Spread::Spread },
            labels,
            // A retry would repeat its writes on top of those that the volume has kept.
            retries: if payload.written_volume().is_some() { 0 } else { request.retries },
            lasts_ms: request.deadline_ms,
            max_parallel: request.max_parallel,
            replicas: request.replicas,
        }
    }
}

/// Timeout for a node to return a task's output.
const LOG_TIMEOUT: Duration = Duration::from_secs(3);

/// Operations on jobs.
#[derive(derive_new::new)]
pub struct Jobs {
    pub(crate) local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    pub(crate) templates: Arc<Templates>,
    #[new(default)]
    pub(crate) runner: OnceLock<JobRunner>,
}

impl Jobs {
    /// Submits a job, and returns once a majority of the voters has persisted it. Submitting again with the same idempotency
    /// key returns the same job.
    ///
    /// # Errors
    /// Fails if the request is invalid, if its template is unknown or damaged, if the key belongs to a different request, if
    /// the tenant may store no more, or without a quorum.
    pub async fn submit(&self, mut submission: Submission) -> Result<JobAnswer, OperationError> {
        let (member, jobs, id) = (self.local.member()?, self.runner()?, submission.id);
        let state = if Guard::Majority.stands() { member.read().await? } else { member.consensus.stale() };
        if let Some(known) = state.jobs.get(&id) {
            // Compare the requests, not the images: the template may point at another image by now.
            if known.spec.request != submission.digest {
                return Err(ClusterError::from(Refusal::JobExists(id)).into());
            }
            return self.job(&state, id).await;
        }
        let digest = Membership::template(&state, &submission.template);
        let digest = digest.ok_or_else(|| NodeError::UnknownTemplate { name: submission.request.template.clone() })?;
        self.templates.check_undamaged(&submission.template).await?;
        let image = ImageKey { tenant: submission.template.tenant.clone(), digest };
        let child = control::place::needs_of_child(&state, &image);
        check_numbers(&submission.request)?;
        self.quotas.check_storage_quota(&image.tenant).await?;
        resolve_for_job(&state, &image.tenant, &mut submission.request.volumes)?;
        let files_unix_s = jobs.tasks.time_of_files(digest);

        // Encode the payload on another thread: a large payload takes long enough to block the async runtime.
        let cluster = Arc::clone(&state);
        let made = tokio::task::spawn_blocking(move || {
            let mut payload = payload(&submission.request)?;
            uploads::set_missing_times(&mut payload.files, files_unix_s);
            let labels = required_labels(&cluster, &payload, &submission.request.labels)?;
            let encoded = payload.encode();
            Ok::<_, OperationError>((submission, payload, encoded, labels))
        });
        let (submission, payload, encoded, labels) = made.await.map_err(|_| NodeError::Panicked)??;
        let work = if encoded.len() <= WORK_IN_LOG_MAX {
            Work::Here(encoded)
        } else if encoded.len() <= payload::PAYLOAD_BYTES_MAX {
            Work::Kept(jobs.payloads.spread(encoded).await?)
        } else {
            return Err(OperationError::Invalid(format!(
                "the command, inputs and files have {} bytes, more than the limit of {}",
                encoded.len(),
                payload::PAYLOAD_BYTES_MAX
            )));
        };
        let spec = submission.spec(image, child, &payload, work, labels);
        #[cfg(feature = "testing")]
        if !Guard::Majority.stands() {
            return self.accept_alone(&state, id, spec).await;
        }
        match propose_when_held(member, id, &spec).await {
            Err(ClusterError::Refused(Refusal::UnknownImage(_))) => {
                self.templates.check_undamaged(&submission.template).await?;
                Err(ClusterError::ImageLost.into())
            }
            Err(error) => Err(error.into()),
            Ok(()) => self.committed_job(id).await,
        }
    }

    /// Planted bug for tests: acknowledges the job before it is committed, and proposes it in the background.
    #[cfg(feature = "testing")]
    async fn accept_alone(&self, state: &State, id: JobId, spec: JobSpec) -> Result<JobAnswer, OperationError> {
        let (member, command) = (Arc::clone(self.local.member()?), Command::Submit { job: id, spec });
        let mut ahead = state.clone();
        control::apply(&mut ahead, &control::command::Entry { at: state.time, key: None, command: command.clone() });
        tokio::spawn(async move { member.propose(None, command).await.map(drop).unwrap_or_default() });
        self.job(&ahead, id).await
    }

    /// Lists the caller's jobs, oldest first.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn list_jobs(&self, caller: &Caller) -> Result<Vec<JobRow>, OperationError> {
        let state = self.local.member()?.read().await?;
        let own = state.jobs.iter().filter(|(_, job)| caller.sees(&job.spec.image.tenant));
        let mut rows: Vec<_> = own.map(|(id, job)| row(&state, *id, job)).collect();
        rows.sort_by_key(|row| (std::cmp::Reverse(row.age_ms), row.id));
        Ok(rows)
    }

    /// Stores backup copies of another node's task outputs. Outputs of unknown jobs are refused. The sender retries, in case
    /// the job is unknown only because this node's replica of the state is behind.
    ///
    /// # Errors
    /// Fails if a job is unknown, or if the store cannot be written. Nothing is stored.
    pub async fn store_copies(&self, copies: Copies) -> Result<(), OperationError> {
        let state = self.local.member()?.consensus.stale();
        if let Some((of, _)) = copies.records.iter().find(|(of, _)| !state.jobs.contains_key(&of.job)) {
            return Err(JobError::UnknownJob(of.job.to_string()).into());
        }
        let store = Arc::clone(&self.runner()?.store);
        Ok(blocking(move || store.put(&copies.records)).await?)
    }

    /// Cancels a job, which kills its unfinished tasks.
    ///
    /// # Errors
    /// Fails if the job is not found, or without a quorum.
    pub async fn cancel(&self, caller: &Caller, given: &str) -> Result<JobAnswer, OperationError> {
        let member = self.local.member()?;
        let id = find(&*member.read().await?, caller, given)?;
        member.propose(None, Command::Cancel { job: id }).await?;
        self.committed_job(id).await
    }

    /// Removes a finished job, with its outputs.
    ///
    /// # Errors
    /// Fails if the job is not found or has not finished, or without a quorum.
    pub async fn forget_job(&self, caller: &Caller, given: &str) -> Result<JobId, OperationError> {
        let member = self.local.member()?;
        let id = find(&*member.read().await?, caller, given)?;
        member.propose(None, Command::Forget { job: id }).await?;
        Ok(id)
    }

    /// Describes a job after a change to it was committed.
    async fn committed_job(&self, id: JobId) -> Result<JobAnswer, OperationError> {
        let state = self.local.member()?.read_after_commit().await?;
        self.job(&state, id).await
    }

    /// Describes a job: its tasks, and the counters that its nodes report.
    ///
    /// # Errors
    /// Fails outside a cluster, or if the job is not found.
    pub(crate) async fn job(&self, state: &State, id: JobId) -> Result<JobAnswer, OperationError> {
        let member = self.local.member()?;
        let job = state.jobs.get(&id).ok_or_else(|| JobError::UnknownJob(id.to_string()))?;
        let (mut reasons, mut nodes) = (BTreeMap::<String, u32>::new(), BTreeMap::<NodeId, TaskCounts>::new());
        for (range, task) in job.tasks.iter() {
            let count = range.end - range.start;
            match task {
                Task::Waiting { .. } => {}
                Task::Placed { node, .. } => nodes.entry(node).or_default().placed += count,
                Task::Done { outcome, output } => {
                    let is_success = outcome == Outcome::Exited(0);
                    if let Some(output) = output.filter(|_| !is_cancelled(task)) {
                        let on_node = nodes.entry(state.current_id(output.node)).or_default();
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

    /// Fetches a node's counters for a job.
    async fn job_on(&self, member: &Membership, node: NodeId, id: JobId) -> Option<JobHere> {
        if node == member.node() {
            return self.local_job_counters(id).await.ok().flatten();
        }
        member.call(node, &peers::job_counters(id), COUNTERS_TIMEOUT).await.ok()?
    }

    /// Returns this node's counters for a job.
    ///
    /// # Errors
    /// Fails if this node is not in a cluster.
    pub async fn local_job_counters(&self, id: JobId) -> Result<Option<JobHere>, OperationError> {
        let jobs = self.runner()?;
        let Some(here) = jobs.tasks.here(id) else { return Ok(None) };
        let key = self.local.member()?.consensus.stale().jobs.get(&id).map(|job| job.spec.image.clone());
        let residency = match key {
            // If this node has dropped the job's image in the meantime, the counters are reported without the image's byte
            // counts.
            Some(key) => self
                .local
                .host()
                .run_read_only(move |service| Ok(service.images().image_of_key(&key)?.residency))
                .await
                .ok()
                .flatten(),
            None => None,
        };
        let (wire_bytes, image_bytes) = residency.map_or((0, 0), |residency| (residency.wire_bytes, residency.data_bytes));
        Ok(Some(JobHere { wire_bytes, image_bytes, ..here }))
    }

    /// Returns the status of one task of the caller's job: the node that runs the task, or the task's outcome.
    ///
    /// # Errors
    /// Fails if the job or the task is not found, or without a quorum.
    pub async fn task(&self, caller: &Caller, given: &str, number: u32) -> Result<TaskAnswer, OperationError> {
        let state = self.local.member()?.read().await?;
        let (_, job, task) = find_task(&state, caller, given, number)?;
        let empty = TaskAnswer { task: number, ..TaskAnswer::default() };
        let name = |node: NodeId| name_of(&state, node);
        Ok(match task {
            Task::Waiting { attempt, not_on } => TaskAnswer {
                state: "waiting".to_owned(),
                attempt: Some(attempt),
                node: not_on.map(name),
                why_waiting: why_waiting(&state, job, not_on),
                ..empty
            },
            Task::Placed { node, attempt, .. } => {
                TaskAnswer { state: "placed".to_owned(), attempt: Some(attempt), node: Some(name(node)), ..empty }
            }
            Task::Done { outcome, output } => {
                let (status, reason) = match outcome {
                    Outcome::Exited(status) => (Some(status), None),
                    Outcome::Failed(reason) => (None, Some(reason.code().to_owned())),
                };
                let (node, copy) = (output.map(|output| name(output.node)), output.and_then(|output| output.copy.map(name)));
                TaskAnswer { state: "ended".to_owned(), node, copy, status, reason, ..empty }
            }
        })
    }

    /// Returns a task's output from the given offsets, and whether the output is complete.
    ///
    /// # Errors
    /// Fails if the task is not found, if its node does not respond, or without a quorum.
    pub async fn task_log(
        &self,
        caller: &Caller,
        given: &str,
        number: u32,
        from: LogQuery,
    ) -> Result<(Printed, bool), OperationError> {
        let member = self.local.member()?;
        let state = member.read().await?;
        let (id, _, task) = find_task(&state, caller, given, number)?;
        Ok(match task {
            Task::Waiting { .. } => (Printed::default(), false),
            Task::Placed { node, .. } => (self.printed_on(member, node, (id, number), from).await?, false),
            Task::Done { output, .. } => {
                let record = self.task_record(&state, id, number, output).await?;
                (record.map(|record| record.printed.from(from.stdout, from.stderr)).unwrap_or_default(), true)
            }
        })
    }

    /// Returns the files collected from a task, as a tar archive. Empty if there are none.
    ///
    /// # Errors
    /// Fails if the task is not found or has not finished, or if no reachable node has the files.
    pub async fn task_files(&self, caller: &Caller, given: &str, number: u32) -> Result<Vec<u8>, OperationError> {
        let state = self.local.member()?.read().await?;
        let (id, _, task) = find_task(&state, caller, given, number)?;
        let Task::Done { output, .. } = task else {
            return Err(JobError::TaskRunning { job: id.to_string(), task: number }.into());
        };
        Ok(self.task_record(&state, id, number, output).await?.map(|record| record.files).unwrap_or_default())
    }

    /// Returns the record of a finished task, or `None` if it never ran.
    async fn task_record(
        &self,
        state: &State,
        id: JobId,
        task: u32,
        output: Option<Output>,
    ) -> Result<Option<Record>, OperationError> {
        let Some(output) = output else { return Ok(self.runner()?.results.record_of_stopped(state, id, task).await) };
        let record = self.runner()?.results.record(state, id, task, output).await;
        record.map(Some).ok_or_else(|| JobError::OutputLost { job: id.to_string(), task }.into())
    }

    async fn printed_on(
        &self,
        member: &Membership,
        node: NodeId,
        (id, task): (JobId, u32),
        from: LogQuery,
    ) -> Result<Printed, OperationError> {
        if node == member.node() {
            return Ok(self.runner()?.tasks.printed(id, task, from).unwrap_or_default());
        }
        match member.call(node, &calls::running_task_output(id, task, from), LOG_TIMEOUT).await {
            Err(CallError::Remote { error, .. }) => Err(ClusterError::NoAnswer { node, detail: error.message }.into()),
            response => Ok(response?),
        }
    }

    /// Describes a job, including each node's task counters for the job.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such job, or there is no quorum.
    pub async fn show_job(&self, caller: &Caller, given: &str) -> Result<JobAnswer, OperationError> {
        let state = self.local.member()?.read().await?;
        let id = find(&state, caller, given)?;
        self.job(&state, id).await
    }

    /// Reads the outputs of task attempts from this node's store, as many as fit into one response.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or the store cannot be read.
    pub async fn stored_outputs(&self, request: OutputsRequest) -> Result<OutputsResponse, OperationError> {
        let store = Arc::clone(&self.runner()?.store);
        Ok(blocking(move || store.get(&request.tries, request.with_files, ANSWER_BYTES)).await?)
    }

    /// Returns the output that a running task has printed, starting at the offsets in `from`. Returns nothing if the task is
    /// not running on this node.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster.
    pub fn running_task_output(&self, job: JobId, task: u32, from: LogQuery) -> Result<Printed, OperationError> {
        Ok(self.runner()?.tasks.printed(job, task, from).unwrap_or_default())
    }

    /// Writes a job's payload to this node's store.
    ///
    /// # Errors
    /// [`OperationError`] if the payload does not have this digest, or the store cannot be written.
    pub async fn store_payload(&self, digest: Digest, payload: Bytes) -> Result<(), OperationError> {
        if Digest::of(&payload) != digest {
            return Err(OperationError::Invalid(format!("the job's payload does not match digest {digest}")));
        }
        let store = Arc::clone(&self.runner()?.store);
        blocking(move || store.put_payload(&payload)).await?;
        Ok(())
    }

    /// Reads a job's payload from this node's store, if it is there.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or the store cannot be read.
    pub async fn stored_payload(&self, digest: Digest) -> Result<Option<Vec<u8>>, OperationError> {
        let store = Arc::clone(&self.runner()?.store);
        Ok(blocking(move || store.payload(digest)).await?)
    }

    /// Sets the runner of this node's tasks, when the node starts as a member of a cluster.
    pub fn set_runner(&self, runner: JobRunner) -> &JobRunner {
        self.runner.get_or_init(|| runner)
    }

    /// Returns this node's tasks, payloads and results, or [`ClusterError::Alone`] outside a cluster.
    pub fn runner(&self) -> Result<&JobRunner, ClusterError> {
        self.runner.get().ok_or(ClusterError::Alone)
    }
}

/// Proposes a job once this node has registered and some node holds the image, or else after [`HOLDER_TIMEOUT`]. A node that
/// restarts is listed as up before it has announced its templates, and its registration fails the tasks placed on it earlier.
async fn propose_when_held(member: &Membership, id: JobId, spec: &JobSpec) -> Result<(), ClusterError> {
    let deadline = Instant::now() + HOLDER_TIMEOUT;
    let is_ready = || {
        let state = member.consensus.stale();
        let is_held = state.images.get(&spec.image).is_some_and(|image| image.holders.values().any(Holder::is_kept));
        is_held && member.is_registered(&state)
    };
    loop {
        let is_late = Instant::now() >= deadline;
        if is_late || is_ready() {
            match member.propose(None, Command::Submit { job: id, spec: spec.clone() }).await {
                // The holder has restarted in the meantime.
                Err(ClusterError::Refused(Refusal::UnknownImage(_))) if !is_late => {}
                outcome => return outcome.map(drop),
            }
        }
        tokio::time::sleep(HOLDER_POLL_INTERVAL).await;
    }
}

/// Finds a caller's job by its ID or short ID. Other tenants' jobs are reported as not found.
///
/// # Errors
/// Fails if the ID is malformed, or matches no job or several.
pub(crate) fn find(state: &State, caller: &Caller, given: &str) -> Result<JobId, OperationError> {
    let short = ShortId::parse(given).map_err(NodeError::from)?;
    let own = |job: &Job| caller.sees(&job.spec.image.tenant);
    let mut found = state.jobs.iter().filter(|(id, job)| short.matches(&id.0) && own(job)).map(|(id, _)| *id);
    match (found.next(), found.count()) {
        (Some(id), 0) => Ok(id),
        (Some(_), more) => Err(JobError::AmbiguousJob { given: given.to_owned(), count: more + 1 }.into()),
        (None, _) => Err(JobError::UnknownJob(given.to_owned()).into()),
    }
}

/// Returns the digest of the request as it was sent.
fn digest_of(request: &JobRequest) -> Digest {
    Digest::of(&serde_json::to_vec(request).expect("a job request serializes to JSON"))
}

fn check_text(what: &str, text: Option<&str>, max: usize) -> Result<(), OperationError> {
    match text {
        Some(text) if text.is_empty() || text.len() > max || text.chars().any(char::is_control) => {
            Err(OperationError::Invalid(format!("{what} must have 1 to {max} bytes, and no control characters")))
        }
        _ => Ok(()),
    }
}

fn check_numbers(request: &JobRequest) -> Result<(), OperationError> {
    let check = |what: &str, number: Option<u64>, least: u64, most: u64| match number {
        Some(number) if !(least..=most).contains(&number) => {
            Err(OperationError::Invalid(format!("{what} is {number}, but must be between {least} and {most}")))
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
    check("the size of the labels in bytes", Some(labels as u64), 0, 4096)
}

fn payload(request: &JobRequest) -> Result<Payload, OperationError> {
    if request.egress.as_ref().is_some_and(|egress| !egress.headers.is_empty()) {
        return Err(OperationError::Invalid("a job cannot set headers: store them with `farfork secret set`".to_owned()));
    }
    let files = request.files.as_deref().map(|text| BASE64_STANDARD.decode(text)).transpose();
    let payload = Payload {
        work: match &request.work {
            RequestedWork::Exec(arguments) => payload::Work::Exec(arguments.clone()),
            RequestedWork::Eval(code) => payload::Work::Eval(code.clone()),
        },
        inputs: match &request.inputs {
            Inputs::Count(count) => payload::Inputs::Count(*count),
            Inputs::List(list) => payload::Inputs::List(list.clone()),
        },
        env: request.env.clone(),
        workdir: request.workdir.clone(),
        user: request.user.clone(),
        files: files.map_err(|error| OperationError::Invalid(format!("files: invalid base64: {error}")))?.unwrap_or_default(),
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
        task_numbers: request.task_numbers.clone(),
        rate_limits: request.rate_limits,
        volumes: request.volumes.clone(),
    };
    payload.check().map_err(|error| OperationError::Invalid(error.to_string()))?;
    MachineSettings::new(payload.terms())?.check_writers(payload.inputs.count() as u64)?;
    Ok(payload)
}

/// Counts a job's tasks in each state.
#[must_use]
pub fn counts(job: &Job) -> TaskCounts {
    let state::Counts { waiting, placed, succeeded, failed } = job.tasks.counts();
    TaskCounts { waiting, placed, succeeded, failed }
}

/// Summarizes a job for a list.
#[must_use]
pub(crate) fn row(state: &State, id: JobId, job: &Job) -> JobRow {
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
        cancelled: cancelled(job),
    }
}

/// Returns the number of tasks that have ended because the job was cancelled. Its count of failed tasks includes them.
#[must_use]
pub fn cancelled(job: &Job) -> u32 {
    if job.tasks.counts().failed == 0 {
        return 0;
    }
    job.tasks.iter().filter(|(_, task)| is_cancelled(*task)).map(|(range, _)| range.end - range.start).sum()
}

/// Whether a task has ended because its job was cancelled. One whose machine was killed has an output of its own attempt.
fn is_cancelled(task: Task) -> bool {
    let Task::Done { outcome: Outcome::Failed(Reason::Killed), output } = task else { return false };
    output.is_none_or(|output| stopped::is_stop_epoch(output.epoch))
}

/// Explains, node by node, why waiting tasks are not placed. `not_on` is a node on which the tasks have already failed.
#[must_use]
pub(crate) fn why_waiting(state: &State, job: &Job, not_on: Option<NodeId>) -> Vec<String> {
    let waiting = job.tasks.counts().waiting;
    if waiting == 0 {
        return Vec::new();
    }
    if job.may_place() == 0 {
        return vec![format!("as many as max_parallel allows are placed: {}", job.tasks.counts().placed)];
    }
    let plan = plan(state, &wanted(job, u64::from(waiting), not_on));
    if plan.verdicts.is_empty() {
        return vec!["no reachable node has a complete copy of the job's image".to_owned()];
    }
    plan.verdicts.iter().map(|(node, verdict)| format!("{} {verdict}", name_of(state, *node))).collect()
}

/// Finds a task of a caller's job.
fn find_task<'a>(
    state: &'a State,
    caller: &Caller,
    given: &str,
    number: u32,
) -> Result<(JobId, &'a Job, Task), OperationError> {
    let id = find(state, caller, given)?;
    let job = &state.jobs[&id];
    let task = job.tasks.get(number).ok_or_else(|| JobError::UnknownTask { job: id.to_string(), task: number })?;
    Ok((id, job, task))
}
