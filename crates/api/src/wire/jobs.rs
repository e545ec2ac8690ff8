//! Jobs, tasks and their results.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId};
use utoipa::{IntoParams, ToSchema};
use uuid::Uuid;

use super::terms::{Egress, RateLimits};

/// Request for a job: one machine is forked from a template for each task, and does the task's work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JobRequest {
    /// Name of the template that the children are forked from.
    pub template: String,
    /// Inputs of the tasks, which also determine the number of tasks.
    pub inputs: Inputs,
    /// Work that each task does.
    pub work: Work,
    /// Idempotency key of at most 128 bytes; random by default. Repeating a request with the same key returns the same job, and
    /// a different request with that key is rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Display name of the job; at most 64 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Variables that are added to the environment of each task's program.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// Working directory of each task's program; `/` by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workdir: Option<String>,
    /// User that runs each task's program: `name`, `uid`, or either with `:group`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Tar archive, in base64, that is unpacked at the root of each child's file system before its work begins. Entries with
    /// the time 0 get the time of the submission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<String>,
    /// Paths of files and directories that are kept from each child when its task ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outputs: Vec<String>,
    /// Maximum size of each task's output and, separately, of its kept files, in bytes; 1 MiB by default, at most 16 MiB.
    /// Longer output is truncated; standard output and standard error are each guaranteed half of the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output_limit_bytes: Option<u64>,
    /// Maximum private memory of each child, in bytes, which placement also reserves for it. By default placement reserves the
    /// template's estimated need. Twice the output limit is reserved in addition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// CPU time that placement reserves for each child, in thousandths of a CPU. By default 10, or what its vCPUs count for if that
    /// is more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u64>,
    /// Distribution of tasks over equally suitable nodes: all of them (`spread`, the default), or as few as possible (`pack`).
    #[serde(default)]
    pub spread: JobSpread,
    /// Labels, with their values, that a node must have to run tasks of the job.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Number of nodes that hold the template's image while the job runs, 1 to 16; 1 by default.
    #[serde(default = "one")]
    #[schema(default = 1, minimum = 1, maximum = 16)]
    pub replicas: u8,
    /// Number of retries of a task after an infrastructure failure, such as a lost node or a lack of capacity; 2 by default, at
    /// most 100. A task with a volume in the mode `rw` is never retried.
    #[serde(default = "two")]
    #[schema(default = 2, maximum = 100)]
    pub retries: u32,
    /// Time after which unfinished tasks are killed with `DEADLINE_EXCEEDED`, in milliseconds; no limit by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
    /// Timeout for each attempt of a task, in milliseconds, counted from when its child is ready. A task that takes longer is
    /// killed with `DEADLINE_EXCEEDED`; no limit by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task_deadline_ms: Option<u64>,
    /// Maximum number of tasks that are placed on nodes at a time; as many as there is room for by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_parallel: Option<u32>,
    /// Whether placeholders are filled in; `true` by default. With `false`, the command, the code and the values of `env` are
    /// passed unchanged.
    #[serde(default = "yes", skip_serializing_if = "is_true")]
    #[schema(default = true)]
    pub placeholders: bool,
    /// Whether each input is JSON text, which evaluated code gets parsed in `INPUT`. By default `INPUT` is a string.
    #[serde(default, skip_serializing_if = "is_false")]
    pub json_inputs: bool,
    /// Whether each child is connected to its node's guest network. The template needs a network interface. Tasks are placed
    /// only on nodes that have a guest network, and the job is refused if there is none.
    #[serde(default, skip_serializing_if = "is_false")]
    pub network: bool,
    /// Restrictions on each child's internet access. Needs `network`, and a node with `--guest-router` or `--guest-nat`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Egress>,
    /// For each task, the number that it sees in `{index}`, `FARFORK_TASK` and `INDEX`, if this job is part of a larger run. By
    /// default a task sees its position in the job, which is also what results and routes use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub task_numbers: Vec<u32>,
    /// Limits on each child's CPU time, disk and network; none by default.
    #[serde(default, skip_serializing_if = "RateLimits::is_empty")]
    pub rate_limits: RateLimits,
    /// Volumes that each child mounts. The mode `rw` needs a job of one task.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<super::VolumeMount>,
}

impl JobRequest {
    /// Creates a request with the API's defaults for all optional fields.
    #[must_use]
    pub fn new(template: String, inputs: Inputs, work: Work) -> Self {
        Self {
            template,
            inputs,
            work,
            key: None,
            name: None,
            env: BTreeMap::new(),
            workdir: None,
            user: None,
            files: None,
            outputs: Vec::new(),
            output_limit_bytes: None,
            memory_bytes: None,
            cpu_millis: None,
            spread: JobSpread::default(),
            labels: BTreeMap::new(),
            replicas: one(),
            retries: two(),
            deadline_ms: None,
            task_deadline_ms: None,
            max_parallel: None,
            placeholders: yes(),
            json_inputs: false,
            network: false,
            egress: None,
            task_numbers: Vec::new(),
            rate_limits: RateLimits::default(),
            volumes: Vec::new(),
        }
    }
}

/// Inputs of a job's tasks: either a `count` of tasks, or a `list` with a text for each task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Inputs {
    /// Number of tasks, 1 to 1,000,000. Their only input is their task number.
    Count(u32),
    /// Texts of at most 32 KiB each, one for each task.
    List(Vec<String>),
}

/// Work that each task of a job does. A program gets its input in the variable `FARFORK_INPUT` and in the file that
/// `FARFORK_INPUT_FILE` names, and its task's number in `FARFORK_TASK`. Code gets them in the globals `INPUT` and `INDEX`.
///
/// In the command, in the code and in the values of `env`, the placeholders `{index}`, `{input}` and `{input.NAME}` are
/// replaced by the task's number, its input, and a field of an input that is a JSON object. A job is refused if an input lacks
/// such a field. `{literal:index}` becomes `{index}`, and likewise for the others. `${index}` and `${input}` are left to the
/// shell. A job is refused if its script has a variable `index` or `input` that a placeholder in a format string may stand for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Work {
    /// Program to run: its path or name, followed by its arguments.
    Exec(Vec<String>),
    /// Code to evaluate in the template's warm main process.
    Eval(String),
}

/// Distribution of tasks over nodes: `spread` uses all equally suitable nodes, `pack` as few nodes as possible.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum JobSpread {
    /// Uses all equally suitable nodes.
    #[default]
    Spread,
    /// Uses as few nodes as possible.
    Pack,
}

pub(super) fn yes() -> bool {
    true
}

fn one() -> u8 {
    1
}

fn two() -> u32 {
    2
}

/// List of jobs.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobsAnswer {
    /// Jobs, oldest first, including those that finished within the last day.
    pub jobs: Vec<JobRow>,
}

/// Job, with the progress of its tasks.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobRow {
    /// ID of the job.
    #[schema(value_type = String, format = "uuid")]
    pub id: Uuid,
    /// Display name of the job, if it has one.
    pub name: Option<String>,
    /// Name of the template that the job was submitted with.
    pub template: String,
    /// Digest of the template's image.
    pub image: String,
    /// Tenant that owns the job.
    pub tenant: String,
    /// Caller that submitted the job, for example `user ann` or `uid 1000`.
    pub submitted_by: String,
    /// Short description of the work that the tasks do.
    pub about: String,
    /// Time since the job was submitted, in milliseconds.
    pub age_ms: u64,
    /// Time from the job's submission until it finished, or until now if it is still running, in milliseconds.
    pub for_ms: u64,
    /// Whether all tasks of the job have finished.
    pub is_ended: bool,
    /// Number of tasks.
    pub tasks: u32,
    /// Number of tasks in each state.
    pub counts: TaskCounts,
    /// Number of the tasks in `counts.failed` that ended because the job was cancelled.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cancelled: u32,
}

impl JobRow {
    /// Returns the number of tasks that have failed without being cancelled.
    #[must_use]
    pub fn failed(&self) -> u32 {
        self.counts.failed.saturating_sub(self.cancelled)
    }
}

/// Number of a job's tasks in each state. The numbers add up to all of its tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskCounts {
    /// Number of tasks that are waiting to be placed on a node.
    pub waiting: u32,
    /// Number of tasks that are placed on a node, which forks or runs them.
    pub placed: u32,
    /// Number of tasks that finished with status 0.
    pub succeeded: u32,
    /// Number of tasks that finished in any other way.
    pub failed: u32,
}

/// Job, with its failures and its progress on each node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobAnswer {
    /// The job itself, with the progress of its tasks.
    pub job: JobRow,
    /// Number of failed tasks by reason code; `EXIT` if the task's program exited with a status other than 0.
    pub reasons: BTreeMap<String, u32>,
    /// Nodes that run or ran tasks of the job.
    pub nodes: Vec<JobOnNode>,
    /// Reasons why waiting tasks are not placed, one line per node; empty if no task is waiting.
    pub why_waiting: Vec<String>,
}

/// Part of a job that one node runs or ran.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobOnNode {
    /// ID of the node.
    #[schema(value_type = String, format = "uuid")]
    pub node: NodeId,
    /// Name of the node.
    pub name: String,
    /// Number of the job's tasks that are placed on the node.
    pub placed: u32,
    /// Number of tasks that succeeded on the node.
    pub succeeded: u32,
    /// Number of tasks that failed on the node, without cancelled ones.
    pub failed: u32,
    /// Counters reported by the node; `null` if it did not respond in time, or has done nothing for the job since it started.
    pub here: Option<JobHere>,
}

/// Counters of a node for one job, since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JobHere {
    /// Number of children that run tasks of the job now.
    pub running: u64,
    /// Number of the job's tasks that the node is not finished with: they run, or their output is being stored or reported.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub unrecorded: u64,
    /// Number of children that the node has forked for the job.
    pub forked: u64,
    /// Number of those children whose image was created or loaded on this node.
    pub local: u64,
    /// Number of those children that were forked while some of the image was still on other nodes.
    pub remote: u64,
    /// Number of those children that were forked after the image had arrived from other nodes and was fully resident (settled).
    pub settled: u64,
    /// Bytes of the image's memory that were received from other nodes.
    pub wire_bytes: u64,
    /// Size of the image's non-zero memory, in bytes.
    pub image_bytes: u64,
}

/// Result of a finished task. The results of a job are sent as one JSON object per line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskResult {
    /// Number of the task, counted from 0.
    pub task: u32,
    /// Input of the task, if it was given a text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input: Option<String>,
    /// Whether the task's program exited with status 0, or its code was evaluated without an error.
    pub is_success: bool,
    /// Exit status of the task's program, or 128 plus the number of the signal that killed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<i32>,
    /// Reason code from a fixed list that says why the task has no exit status, such as `NODE_LOST` or `OOM`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Human-readable details: the cause of a failure, processes killed for lack of memory, and files that could not be kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Standard output of the task, if it is valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stdout: Option<String>,
    /// Standard output of the task in base64, if it is not valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stdout_base64: Option<String>,
    /// Standard error of the task, if it is valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stderr: Option<String>,
    /// Standard error of the task in base64, if it is not valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stderr_base64: Option<String>,
    /// Value of the code of an `eval` task, as text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// Bytes of output and files that exceeded the limit and were discarded.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cut_bytes: u64,
    /// Whether `cut_bytes` were discarded because of a limit that the job has set in place of the default.
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_cut_requested: bool,
    /// Whether a path that the job keeps is missing or could not be collected. `detail` names it.
    #[serde(default, skip_serializing_if = "is_false")]
    pub lacks_files: bool,
    /// Size of the archive of the files that were kept, in bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub files_bytes: u64,
    /// Whether the task's output is lost because no reachable node has it.
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_output_lost: bool,
    /// Node, machine and timings of the task, if its output is available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<TaskRun>,
}

/// Node, machine and timings of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskRun {
    /// Number of earlier attempts of the task.
    pub attempt: u32,
    /// Name of the node that ran the task.
    pub node: String,
    /// ID of the machine that ran the task, if there was one.
    #[schema(value_type = Option<String>, format = "uuid")]
    pub machine: Option<MachineId>,
    /// Source of the machine's memory: an image created or loaded on its node, or other nodes.
    pub from: Option<TaskFrom>,
    /// Time from the start of the fork until the machine's first instruction, in microseconds.
    pub first_us: Option<u64>,
    /// Time from the start of the fork until the machine had its own identity, in microseconds.
    pub ready_us: Option<u64>,
    /// Time from the start of the fork until the work was done, in microseconds.
    pub done_us: Option<u64>,
    /// Start of the fork by the node's clock, in milliseconds since 1970.
    pub began_ms: u64,
}

/// Source of a machine's memory: `local` if its image was created or loaded on its node, `remote` if part of the image was
/// still on other nodes when the machine was forked, `settled` if all of it had arrived by then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum TaskFrom {
    /// The image was created or loaded on the machine's node.
    Local,
    /// Some of the image was still on other nodes when the machine was forked.
    Remote,
    /// All of the image had arrived from other nodes before the machine was forked.
    Settled,
}

/// Task of a job that a machine runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskOf {
    /// ID of the job.
    #[schema(value_type = String, format = "uuid")]
    pub job: Uuid,
    /// Number of the task, counted from 0.
    pub task: u32,
}

/// State of one task of a job.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TaskAnswer {
    /// Number of the task, counted from 0.
    pub task: u32,
    /// State of the task: `waiting`, `placed` or `ended`.
    pub state: String,
    /// Number of earlier attempts of the task. Only set until it finishes.
    pub attempt: Option<u32>,
    /// Name of the node that runs the task, or ran it last.
    pub node: Option<String>,
    /// Name of the other node that keeps a copy of the task's output.
    pub copy: Option<String>,
    /// Exit status of the task's program.
    pub status: Option<i32>,
    /// Reason code that says why the task has no exit status, such as `NODE_LOST` or `OOM`.
    pub reason: Option<String>,
    /// Reasons why a waiting task is not placed, one line per node.
    pub why_waiting: Vec<String>,
}

/// Output that a task has printed so far.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct TaskLog {
    /// Standard output from the requested offset on, in base64.
    pub stdout: String,
    /// Standard error from the requested offset on, in base64.
    pub stderr: String,
    /// Offset in standard output for the next request, in bytes.
    pub next_stdout: u64,
    /// Offset in standard error for the next request, in bytes.
    pub next_stderr: u64,
    /// Whether this is the end of the output: the task will print no more.
    pub is_all: bool,
}

/// Offsets from which a task's output is returned.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LogQuery {
    /// Offset in standard output from which to return it, in bytes; 0 by default.
    #[serde(default)]
    pub stdout: u64,
    /// Offset in standard error from which to return it, in bytes; 0 by default.
    #[serde(default)]
    pub stderr: u64,
}

/// Parameters of a request for a job's results.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ResultsQuery {
    /// Whether to stream each result as its task finishes, until all have finished; `false` by default. Otherwise the results
    /// available now are sent, in task order.
    #[serde(default)]
    pub follow: bool,
    /// Number of the first task whose result is sent; 0 by default.
    #[serde(default)]
    pub from: u32,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's interface")]
fn is_false(is: &bool) -> bool {
    !*is
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's interface")]
pub(super) fn is_true(is: &bool) -> bool {
    *is
}
