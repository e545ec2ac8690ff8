//! The MCP tools. The doc comments of [`Tool`] are the descriptions that AI agents read.

use std::collections::BTreeMap;
use std::time::Duration;

use agent::protocol::{FromAgent, ToAgent};
use agent::sandbox::{DEFAULT_USER, FileOperation, FileOrder, VARIABLES};
use api::client::Answer;
use api::wire::{
    BranchRequest, ForkAnswer, ForkRequest, ForkSource, KillRequest, MachinesQuery, RemoveImageQuery, ResumeRequest, Terms,
};
use futures_util::StreamExt;
use serde::Deserialize;
use serde_json::{Value, json};
use utoipa::{PartialSchema, ToSchema};

use super::call::{Call, TEXT_BYTES_MAX, text};
use super::{Arguments, jobs, programs};
use crate::cli::Context;
use crate::cli::builds::{self, Sizes, Verbosity};
use crate::cli::error::CliError;
use crate::cli::guest::GuestError;
use crate::cli::job::per_template;
use crate::cli::lifetime::milliseconds;
use crate::cli::programs::connect;

/// Maximum number of machines that run a command concurrently.
const CONCURRENCY: usize = 32;
/// Default timeouts of `run` and `job_results`.
const RUN_TIMEOUT: Duration = Duration::from_secs(60);
const RESULTS_TIMEOUT: Duration = Duration::from_secs(50);

#[derive(Deserialize, ToSchema)]
#[serde(tag = "tool", rename_all = "snake_case", deny_unknown_fields)]
enum Tool {
    /// Lists the templates of the node, running machines with their parents (lineage), and paused machines.
    List {},
    /// Starts machines from a template, and returns their IDs.
    Fork {
        /// A template's name, or a container image as `docker://IMAGE`, which is pulled on first use.
        template: String,
        /// Number of machines; 1 by default.
        count: Option<u64>,
        /// Name of the node to run the machines on; by default any node with capacity.
        on: Option<String>,
    },
    /// Copies a running machine as it is now, with its processes, memory and files, and returns the IDs of the copies.
    Branch {
        machine: String,
        /// Number of copies, for each combination in `vary`; 1 by default.
        count: Option<u64>,
        /// Environment variables, each with a list of values. Values other than strings are set as JSON text. One copy is made
        /// for each combination.
        #[serde(default)]
        vary: BTreeMap<String, Vec<Value>>,
    },
    /// Runs a shell command in each of these machines, and returns the exit status and output of each.
    Run {
        machines: Vec<String>,
        command: String,
        /// Seconds after which the command is killed; 60 by default. Many clients cancel a call after 60 s: use 50 to get the
        /// output so far.
        timeout: Option<u32>,
    },
    /// Evaluates code in a machine's warm interpreter, if its template has one, and returns the value and output. Definitions
    /// persist between calls.
    Eval {
        machine: String,
        code: String,
        /// Seconds after which the code is interrupted. Many clients cancel a call after 60 s: use 50 to get the output so far.
        timeout: Option<u32>,
    },
    /// Returns the first 64 KiB of a text file.
    ReadFile { machine: String, path: String },
    /// Writes a text file, creating its directory if necessary.
    WriteFile { machine: String, path: String, text: String },
    /// Keeps this child of a branch, and kills the other children of the same branch.
    Keep { machine: String },
    /// Kills running or paused machines.
    Kill { machines: Vec<String> },
    /// Saves a machine on disk and frees its memory, until it is resumed.
    Pause { machine: String },
    /// Resumes a paused machine where it left off.
    Resume { machine: String },
    /// Runs a shell command once per input, each time in a new machine forked from a template, across all nodes. Returns the
    /// job's ID and its results. If `is_ended` is false, the job is still running: call `job_results` to wait for the rest.
    Job {
        /// A template's name, or a container image as `docker://IMAGE`, which is pulled on first use.
        template: String,
        /// Shell command, which is run as written and gets its input as `$1`.
        command: String,
        inputs: Vec<String>,
        /// Seconds to wait for the job to finish; unlimited by default. Many clients cancel a call after 60 s, which cancels
        /// the job: use 50 for a long job.
        wait: Option<u32>,
    },
    /// Waits for a job, and returns the results of all finished tasks.
    JobResults {
        job: String,
        /// Seconds to wait for the job to finish; 50 by default.
        wait: Option<u32>,
    },
    /// Cancels a job. The results of finished tasks are kept.
    CancelJob { job: String },
}

/// Returns the name, description and input schema of each tool.
pub(super) fn described() -> Vec<Value> {
    let Value::Array(schemas) = json!(Tool::schema())["oneOf"].take() else { unreachable!("the schema of an enum has oneOf") };
    let described = |mut schema: Value| {
        let name = schema["properties"].as_object_mut()?.remove("tool")?["enum"][0].take();
        schema["required"].as_array_mut()?.retain(|field| field != "tool");
        let description = schema.as_object_mut()?.remove("description")?;
        let annotations = annotations(name.as_str()?);
        Some(json!({ "name": name, "description": description, "inputSchema": schema, "annotations": annotations }))
    };
    schemas.into_iter().map(|schema| described(schema).expect("every tool has a tag and a description")).collect()
}

/// Returns the hints that clients use to decide whether a call needs the user's confirmation.
fn annotations(tool: &str) -> Value {
    let is_read_only = matches!(tool, "list" | "read_file" | "job_results");
    json!({
        "readOnlyHint": is_read_only,
        "destructiveHint": !is_read_only && !matches!(tool, "fork" | "branch" | "pause" | "resume" | "job"),
        "idempotentHint": !matches!(tool, "fork" | "branch" | "run" | "eval" | "job"),
        // Code may use the network, if its machine has one.
        "openWorldHint": matches!(tool, "run" | "eval" | "job"),
    })
}

pub(super) struct Tools<'a> {
    pub(super) arguments: &'a Arguments,
    pub(super) context: &'a Context,
}

impl Tools<'_> {
    /// Calls a tool. A cancelled call leaves nothing running, and its result is meaningless.
    pub(super) async fn call(&self, call: &Call, name: &Value, arguments: &Value) -> Result<Value, CliError> {
        let mut fields = arguments.as_object().cloned().unwrap_or_default();
        fields.insert("tool".to_owned(), name.clone());
        let context = self.context;
        let lifetime = self.arguments.lifetime;
        let time = |seconds: Option<u32>, default: Duration| {
            seconds.map(|seconds| Duration::from_secs(seconds.into())).or(self.arguments.timeout).unwrap_or(default)
        };
        match serde_json::from_value(fields.into()).map_err(invalid_arguments)? {
            Tool::List {} => self.list().await,
            Tool::Fork { template, count, on } => {
                let preparing = builds::prepared(&context.client, template, Sizes::default(), false, None, Verbosity::Quiet);
                let Some(template) = call.cancellation.run_until_cancelled(preparing).await.transpose()? else {
                    return Ok(Value::Null);
                };
                let (count, network, terms) = (count.unwrap_or(1), self.arguments.network, self.terms());
                let request = ForkRequest { count, on, network, terms, ..ForkRequest::of(ForkSource::Template(template)) };
                let forked = context.client.fork(&request).await?.value;
                let machines: Vec<_> = forked.children.iter().map(|child| json!({ "id": child.id })).collect();
                self.fork_result(call, &forked, Ok(machines)).await
            }
            Tool::Branch { machine, count, vary } => self.branch(call, &machine, count.unwrap_or(1), &vary).await,
            Tool::Run { machines, command, timeout } => {
                let each = async |machine: &String| {
                    let ran = programs::run(context, call, machine, &command, time(timeout, RUN_TIMEOUT)).await;
                    ran.unwrap_or_else(|error| json!({ "machine": machine, "error": error.body() }))
                };
                Ok(futures_util::stream::iter(&machines).map(each).buffered(CONCURRENCY).collect::<Vec<_>>().await.into())
            }
            Tool::Eval { machine, code, timeout } => {
                programs::eval(context, call, &machine, &code, time(timeout, lifetime)).await
            }
            Tool::ReadFile { machine, path } => {
                let read = call.cancellation.run_until_cancelled(self.read(&machine, &path, TEXT_BYTES_MAX)).await;
                Ok(text(&read.transpose()?.unwrap_or_default()).into())
            }
            Tool::WriteFile { machine, path, text } => {
                let writing = self.write(&machine, DEFAULT_USER, &path, text.as_bytes());
                call.cancellation.run_until_cancelled(writing).await.unwrap_or(Ok(Value::Null))
            }
            Tool::Keep { machine } => self.keep(&machine).await,
            Tool::Kill { machines } => self.kill(machines).await,
            Tool::Pause { machine } => as_json(&context.client.pause(&machine).await?),
            Tool::Resume { machine } => as_json(&context.client.resume(&machine, &ResumeRequest::default()).await?),
            Tool::Job { template, command, inputs, wait } => {
                let mut request = jobs::request(template, &command, inputs, lifetime, self.arguments.network);
                let preparing = per_template::prepare(&context.client, &mut request, Sizes::default(), Verbosity::Quiet);
                if call.cancellation.run_until_cancelled(preparing).await.transpose()?.is_none() {
                    return Ok(Value::Null);
                }
                jobs::run(context, call, &request, time(wait, lifetime)).await
            }
            Tool::JobResults { job, wait } => jobs::results(context, call, &job, time(wait, RESULTS_TIMEOUT)).await,
            Tool::CancelJob { job } => jobs::cancel(context, &job).await,
        }
    }

    /// Builds the result of a fork or branch. Kills the children if the client will not receive their IDs.
    async fn fork_result(
        &self,
        call: &Call,
        forked: &ForkAnswer,
        machines: Result<Vec<Value>, CliError>,
    ) -> Result<Value, CliError> {
        if machines.is_err() || call.cancellation.is_cancelled() {
            let ids: Vec<_> = forked.children.iter().map(|child| child.id.to_string()).collect();
            let killed = self.kill(ids).await;
            return machines.and(killed);
        }
        let machines = machines?;
        Ok(json!({ "machines": machines, "failures": forked.failures }))
    }

    fn terms(&self) -> Terms {
        Terms { lifetime_ms: Some(milliseconds(self.arguments.lifetime)), ..Terms::default() }
    }

    async fn kill(&self, ids: Vec<String>) -> Result<Value, CliError> {
        as_json(&self.context.client.kill(&KillRequest { ids, all: false }).await?)
    }

    async fn list(&self) -> Result<Value, CliError> {
        let client = &self.context.client;
        let templates = client.list_templates().await?.value.templates;
        let running = client.list_machines(&MachinesQuery::default()).await?.value.machines;
        let running: Vec<_> =
            running.iter().map(|of| json!({ "id": of.id, "parent": of.parent, "labels": of.labels })).collect();
        let paused: Value = match client.list_paused().await {
            Ok(answer) => as_json(&answer)?["machines"].take(),
            Err(error) => error.body().message.into(),
        };
        Ok(
            json!({ "templates": templates.iter().map(|of| &of.name).collect::<Vec<_>>(), "running": running, "paused": paused }),
        )
    }

    async fn branch(
        &self,
        call: &Call,
        machine: &str,
        each: u64,
        vary: &BTreeMap<String, Vec<Value>>,
    ) -> Result<Value, CliError> {
        let has_zero = |values: &[Value]| values.iter().any(|value| variable(value).contains('\0'));
        if vary.iter().any(|(name, values)| name.is_empty() || name.contains(['=', '\0']) || has_zero(values)) {
            return Err(invalid_arguments("`vary` contains an invalid environment variable name or value"));
        }
        let count = vary.values().fold(each, |count, values| count.saturating_mul(values.len() as u64));
        let before = match vary.is_empty() {
            true => Vec::new(),
            false => match self.read(machine, VARIABLES, 1 << 20).await {
                Err(CliError::Guest(GuestError::Failed(_))) => Vec::new(),
                read => read?,
            },
        };
        let request =
            BranchRequest { on: None, count, limit_bytes: None, network: self.arguments.network, terms: self.terms() };
        let client = &self.context.client;
        let forked = client.branch(machine, &request).await?.value;
        let finishing = async {
            // Remove the image now, so that its memory is freed when its last child exits.
            let on = forked.children.first().and_then(|child| child.node).map(|node| node.to_string());
            client.remove_image(&forked.image.id.to_string(), &RemoveImageQuery { on }).await?;
            let mut machines = Vec::new();
            for (mut number, child) in forked.children.iter().enumerate() {
                let (mut chosen, mut variables) = (BTreeMap::new(), before.clone());
                for (name, values) in vary.iter().rev() {
                    let value = &values[number % values.len()];
                    number /= values.len();
                    variables.extend(format!("{name}={}\0", variable(value)).bytes());
                    chosen.insert(name, value);
                }
                if !chosen.is_empty() {
                    self.write(&child.id.to_string(), "0", VARIABLES, &variables).await?;
                }
                machines.push(json!({ "id": child.id, "variables": chosen }));
            }
            Ok::<_, CliError>(machines)
        };
        let machines = finishing.await;
        self.fork_result(call, &forked, machines).await
    }

    async fn keep(&self, machine: &str) -> Result<Value, CliError> {
        let client = &self.context.client;
        let kept = client.machine(machine).await?.value.machine;
        if kept.parent.is_none() || kept.ended.is_some() {
            return Err(invalid_arguments(format!("{machine} is not a running child of a branch")));
        }
        let all = client.list_machines(&MachinesQuery::default()).await?.value.machines;
        let ids: Vec<_> =
            all.iter().filter(|other| other.image == kept.image && other.id != kept.id).map(|of| of.id.to_string()).collect();
        if ids.is_empty() { Ok(json!({ "killed": [] })) } else { self.kill(ids).await }
    }

    /// Reads a file, stopping after the chunk that exceeds `most` bytes.
    async fn read(&self, machine: &str, path: &str, most: usize) -> Result<Vec<u8>, CliError> {
        let mut guest = connect(machine, self.context).await?;
        guest.sender.send(&file_request(DEFAULT_USER, path, FileOperation::Read)).await?;
        guest.receiver.receive().await?;
        let mut bytes = Vec::new();
        while bytes.len() <= most
            && let FromAgent::Data(piece) = guest.receiver.receive().await?
        {
            bytes.extend(piece);
        }
        Ok(bytes)
    }

    async fn write(&self, machine: &str, user: &str, path: &str, bytes: &[u8]) -> Result<Value, CliError> {
        let mut guest = connect(machine, self.context).await?;
        guest.sender.send(&file_request(user, path, FileOperation::Write { attributes: Vec::new() })).await?;
        guest.sender.send_data(bytes).await?;
        guest.sender.send(&ToAgent::DataEnd).await?;
        let FromAgent::File(entry) = guest.receiver.receive().await? else { return Err(GuestError::Unexpected.into()) };
        Ok(json!({ "path": entry.path, "bytes": entry.size }))
    }
}

/// Returns the response as the node sent it, including fields that this version does not know.
fn as_json<T>(answer: &Answer<T>) -> Result<Value, CliError> {
    serde_json::from_slice(&answer.raw).map_err(|error| CliError::Runtime(error.into()))
}

fn file_request(user: &str, path: &str, operation: FileOperation) -> ToAgent {
    ToAgent::File(FileOrder { user: Some(user.to_owned()), path: path.to_owned(), operation })
}

/// Converts a value of `vary` to the value of an environment variable.
fn variable(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn invalid_arguments(message: impl ToString) -> CliError {
    CliError::Usage { message: message.to_string(), remedy: "see tools/list for the arguments of each tool".to_owned() }
}
