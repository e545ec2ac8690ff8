//! The tools that agents get. What they read about them is the documentation of [`Tool`].

use std::collections::BTreeMap;

use ::node::guest::words::Evaluate;
use agent::protocol::{Exec, Exit, FromAgent, ToAgent};
use agent::sandbox::{FileOrder, FileVerb, Spawn, USUAL_USER, VARIABLES};
use api::client::segment;
use api::wire::{BranchRequest, ForkAnswer, ForkRequest, ForkSource, JobAnswer, MachineAnswer, MachinesAnswer, Terms};
use futures_util::StreamExt;
use serde::Deserialize;
use serde_json::{Value, json};
use utoipa::{PartialSchema, ToSchema};

use super::Arguments;
use crate::cli::Context;
use crate::cli::error::CliError;
use crate::cli::guest::{self, GuestError};
use crate::cli::lifetime::milliseconds;
use crate::cli::programs::connect;

/// The most bytes of an output or a file in an answer: an agent has to read them.
const TEXT_BYTES_MAX: usize = 64 << 10;
const TIMEOUT_S: u32 = 60;
/// How many machines are spoken to at a time.
const AT_ONCE: usize = 32;

#[derive(Deserialize, ToSchema)]
#[serde(tag = "tool", rename_all = "snake_case", deny_unknown_fields)]
enum Tool {
    /// Lists the templates of the node, running machines with their parents (lineage), and paused machines.
    List {},
    /// Starts machines from a template, and returns their ids.
    Fork {
        template: String,
        /// 1 by default.
        count: Option<u64>,
        /// The name of the node to run them on; by default wherever there is room.
        on: Option<String>,
    },
    /// Copies a running machine as it is now, with its processes, memory and files, and returns the ids of the copies.
    Branch {
        machine: String,
        /// Number of copies, for each combination in `vary`; 1 by default.
        count: Option<u64>,
        /// Environment variables, each with a list of values. There is a copy for each combination.
        #[serde(default)]
        vary: BTreeMap<String, Vec<String>>,
    },
    /// Runs a shell command in each of these machines, and returns its exit status and output there.
    Run {
        machines: Vec<String>,
        command: String,
        /// Seconds after which it is killed; 60 by default.
        timeout: Option<u32>,
    },
    /// Evaluates code in the warm interpreter of a machine whose template has one. What it defines stays.
    Eval { machine: String, code: String },
    /// Returns the first 64 KiB of a text file.
    ReadFile { machine: String, path: String },
    /// Writes a text file, and makes its directory if need be.
    WriteFile { machine: String, path: String, text: String },
    /// Keeps this child of a branch, and ends the other children of the same branch.
    Keep { machine: String },
    /// Ends machines, running or paused.
    Kill { machines: Vec<String> },
    /// Saves a machine on disk and frees its memory, until it is resumed.
    Pause { machine: String },
    /// Has a paused machine go on where it was.
    Resume { machine: String },
    /// Runs a shell command once for each input, each time in a new machine of a template, on all nodes. Returns all results.
    Job {
        template: String,
        /// It gets its input as `$1`.
        command: String,
        inputs: Vec<String>,
    },
}

/// Each tool with its name, description and the schema of its arguments.
pub(super) fn described() -> Vec<Value> {
    let Value::Array(schemas) = json!(Tool::schema())["oneOf"].take() else { unreachable!("it is an enum") };
    let described = |mut schema: Value| {
        let name = schema["properties"].as_object_mut()?.remove("tool")?["enum"][0].take();
        schema["required"].as_array_mut()?.retain(|field| field != "tool");
        let description = schema.as_object_mut()?.remove("description")?;
        Some(json!({ "name": name, "description": description, "inputSchema": schema }))
    };
    schemas.into_iter().map(|schema| described(schema).expect("each has a tag and says what it does")).collect()
}

pub(super) struct Tools<'a> {
    pub(super) arguments: &'a Arguments,
    pub(super) context: &'a Context,
}

impl Tools<'_> {
    pub(super) async fn call(&self, name: &Value, arguments: &Value) -> Result<Value, CliError> {
        let mut call = arguments.as_object().cloned().unwrap_or_default();
        call.insert("tool".to_owned(), name.clone());
        match serde_json::from_value(call.into()).map_err(wrong)? {
            Tool::List {} => self.list().await,
            Tool::Fork { template, count, on } => {
                let (count, network, terms) = (count.unwrap_or(1), self.arguments.network, self.terms());
                let request = ForkRequest { count, on, network, terms, ..ForkRequest::of(ForkSource::Template(template)) };
                let forked: ForkAnswer = self.context.client.post("/v1/forks", &request).await?.value;
                let machines: Vec<_> = forked.children.iter().map(|child| json!({ "id": child.id })).collect();
                Ok(json!({ "machines": machines, "failures": forked.failures }))
            }
            Tool::Branch { machine, count, vary } => self.branch(&machine, count.unwrap_or(1), &vary).await,
            Tool::Run { machines, command, timeout } => {
                let each = async |machine: &String| {
                    let ran = self.run(machine, &command, timeout.unwrap_or(TIMEOUT_S)).await;
                    ran.unwrap_or_else(|error| json!({ "machine": machine, "error": error.body() }))
                };
                Ok(futures_util::stream::iter(&machines).map(each).buffered(AT_ONCE).collect::<Vec<_>>().await.into())
            }
            Tool::Eval { machine, code } => {
                let answer = guest::connect(&machine, self.context).await?.ask(&Evaluate::bytes(&code)).await?;
                Ok(serde_json::from_slice(&answer).map_err(|_| GuestError::Nonsense)?)
            }
            Tool::ReadFile { machine, path } => Ok(text(&self.read(&machine, &path, TEXT_BYTES_MAX).await?).into()),
            Tool::WriteFile { machine, path, text } => self.write(&machine, USUAL_USER, &path, text.as_bytes()).await,
            Tool::Keep { machine } => self.keep(&machine).await,
            Tool::Kill { machines } => self.post("/v1/machines/kill", json!({ "ids": machines })).await,
            Tool::Pause { machine } => self.post(&format!("/v1/machines/{}/pause", segment(&machine)), json!({})).await,
            Tool::Resume { machine } => self.post(&format!("/v1/paused/{}/resume", segment(&machine)), json!({})).await,
            Tool::Job { template, command, inputs } => self.job(&template, &command, &inputs).await,
        }
    }

    fn terms(&self) -> Terms {
        Terms { lifetime_ms: Some(milliseconds(self.arguments.lifetime)), ..Terms::default() }
    }

    async fn post(&self, path: &str, body: Value) -> Result<Value, CliError> {
        Ok(self.context.client.post(path, &body).await?.value)
    }

    async fn list(&self) -> Result<Value, CliError> {
        let client = &self.context.client;
        let templates = client.get::<api::wire::TemplatesAnswer>("/v1/templates").await?.value.templates;
        let running = client.get::<MachinesAnswer>("/v1/machines").await?.value.machines;
        let running: Vec<_> =
            running.iter().map(|of| json!({ "id": of.id, "parent": of.parent, "labels": of.labels })).collect();
        let paused = client.get::<Value>("/v1/paused").await;
        let paused = paused.map_or_else(|error| error.body().message.into(), |mut answer| answer.value["machines"].take());
        Ok(
            json!({ "templates": templates.iter().map(|of| &of.name).collect::<Vec<_>>(), "running": running, "paused": paused }),
        )
    }

    async fn branch(&self, machine: &str, each: u64, vary: &BTreeMap<String, Vec<String>>) -> Result<Value, CliError> {
        if vary.iter().any(|(name, values)| name.is_empty() || name.contains(['=', '\0']) || values.concat().contains('\0')) {
            return Err(wrong("`vary` has something that is no environment variable"));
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
        let (client, path) = (&self.context.client, format!("/v1/machines/{}/branch", segment(machine)));
        let forked: ForkAnswer = client.post(&path, &request).await?.value;
        // The image's memory is to go with its last child.
        let on = forked.children.first().and_then(|child| child.node).map(|node| format!("?on={node}")).unwrap_or_default();
        client.delete::<Value>(&format!("/v1/images/{}{on}", forked.image.id)).await?;
        let mut machines = Vec::new();
        for (mut number, child) in forked.children.iter().enumerate() {
            let (mut chosen, mut variables) = (BTreeMap::new(), before.clone());
            for (name, values) in vary.iter().rev() {
                let value = &values[number % values.len()];
                number /= values.len();
                variables.extend(format!("{name}={value}\0").bytes());
                chosen.insert(name, value);
            }
            if !chosen.is_empty() {
                self.write(&child.id.to_string(), "0", VARIABLES, &variables).await?;
            }
            machines.push(json!({ "id": child.id, "variables": chosen }));
        }
        Ok(json!({ "machines": machines, "failures": forked.failures }))
    }

    async fn keep(&self, machine: &str) -> Result<Value, CliError> {
        let client = &self.context.client;
        let kept = client.get::<MachineAnswer>(&format!("/v1/machines/{}", segment(machine))).await?.value.machine;
        if kept.parent.is_none() || kept.ended.is_some() {
            return Err(wrong(format!("{machine} is no running child of a branch")));
        }
        let all = client.get::<MachinesAnswer>("/v1/machines").await?.value.machines;
        let ids: Vec<_> = all.iter().filter(|other| other.image == kept.image && other.id != kept.id).map(|of| of.id).collect();
        if ids.is_empty() { Ok(json!({ "killed": [] })) } else { self.post("/v1/machines/kill", json!({ "ids": ids })).await }
    }

    async fn run(&self, machine: &str, command: &str, timeout_s: u32) -> Result<Value, CliError> {
        let arguments = ["/bin/sh", "-c", command].map(str::to_owned).to_vec();
        let program = Exec { arguments, user: Some(USUAL_USER.to_owned()), ..Exec::default() };
        let mut guest = connect(machine, self.context).await?;
        guest.spawn(Spawn { program, tag: None, deadline_ms: Some(u64::from(timeout_s) * 1000) }).await?;
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        let status = loop {
            match guest.hears.hear().await? {
                FromAgent::Stdout(bytes) if stdout.len() <= TEXT_BYTES_MAX => stdout.extend(bytes),
                FromAgent::Stderr(bytes) if stderr.len() <= TEXT_BYTES_MAX => stderr.extend(bytes),
                FromAgent::Exited(Exit::Status(status)) => break json!(status),
                FromAgent::Exited(Exit::Signal(signal)) => break json!(format!("ended by signal {signal}")),
                FromAgent::Overdue => break json!(format!("killed after {timeout_s} s")),
                _ => {}
            }
        };
        Ok(json!({ "machine": machine, "status": status, "stdout": text(&stdout), "stderr": text(&stderr) }))
    }

    /// A file, up to the piece with which it is longer than `most` bytes.
    async fn read(&self, machine: &str, path: &str, most: usize) -> Result<Vec<u8>, CliError> {
        let mut guest = connect(machine, self.context).await?;
        guest.says.say(&order(USUAL_USER, path, FileVerb::Read)).await?;
        guest.hears.hear().await?;
        let mut bytes = Vec::new();
        while bytes.len() <= most
            && let FromAgent::Data(piece) = guest.hears.hear().await?
        {
            bytes.extend(piece);
        }
        Ok(bytes)
    }

    async fn write(&self, machine: &str, user: &str, path: &str, bytes: &[u8]) -> Result<Value, CliError> {
        let mut guest = connect(machine, self.context).await?;
        guest.says.say(&order(user, path, FileVerb::Write { attributes: Vec::new() })).await?;
        guest.says.say_data(bytes).await?;
        guest.says.say(&ToAgent::DataEnd).await?;
        let FromAgent::File(entry) = guest.hears.hear().await? else { return Err(GuestError::Nonsense.into()) };
        Ok(json!({ "path": entry.path, "bytes": entry.size }))
    }

    async fn job(&self, template: &str, command: &str, inputs: &[String]) -> Result<Value, CliError> {
        let request = json!({
            "template": template,
            "inputs": { "list": inputs },
            "work": { "exec": ["/bin/sh", "-c", command, "sh", "{input}"] },
            "deadline_ms": milliseconds(self.arguments.lifetime),
            "output_limit_bytes": TEXT_BYTES_MAX,
        });
        let job = self.context.client.post::<JobAnswer>("/v1/jobs", &request).await?.value.job.id;
        let (mut pieces, mut lines) =
            (self.context.client.open(&format!("/v1/jobs/{job}/results?follow=true")).await?, Vec::new());
        while let Some(piece) = pieces.next().await? {
            lines.extend(piece);
        }
        let results = serde_json::Deserializer::from_slice(&lines).into_iter::<api::wire::TaskResult>();
        let mut results: Vec<_> = results.collect::<Result<_, _>>().map_err(|error| CliError::Runtime(error.into()))?;
        results.sort_by_key(|result| result.task);
        results.iter_mut().for_each(|result| result.run = None);
        Ok(json!({ "job": job, "results": results }))
    }
}

fn order(user: &str, path: &str, does: FileVerb) -> ToAgent {
    ToAgent::File(FileOrder { user: Some(user.to_owned()), path: path.to_owned(), does })
}

fn text(bytes: &[u8]) -> String {
    let (shown, rest) = bytes.split_at(bytes.len().min(TEXT_BYTES_MAX));
    String::from_utf8_lossy(shown).into_owned() + if rest.is_empty() { "" } else { "\n(the rest is left out)" }
}

fn wrong(message: impl ToString) -> CliError {
    CliError::Usage { message: message.to_string(), remedy: "tools/list says what each tool takes".to_owned() }
}
