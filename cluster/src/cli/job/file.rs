//! Parses job files (`job.toml`), whose fields correspond to the flags of `farfork run`. Errors name the file, line and field.
//! Files that a job file refers to are read later, when the request is built.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use toml::Spanned;
use types::text::decode;

use super::error::JobError;
use super::limits::{self, INPUT_MAX, REQUEST_MAX};
use super::spec::{InputsFrom, SentFile, Spec};
use crate::cli::error::CliError;
use crate::cli::{size, text};
use api::wire::{JobSpread, RateLimits, Work};
use types::document::{self, Wrong};

/// Contents of a job file. Missing fields may come from the command line.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct Written {
    /// Name of the template that each task's machine is forked from.
    template: Option<Spanned<String>>,
    /// Display name of the job; at most 64 bytes.
    name: Option<Spanned<String>>,
    /// Idempotency key: submitting again with the same key returns the same job. Random by default.
    key: Option<Spanned<String>>,
    /// The program that each task runs, and its arguments. It gets its input in the variable `FARFORK_INPUT`, and in the file
    /// that `FARFORK_INPUT_FILE` names.
    command: Option<Spanned<Vec<String>>>,
    /// Code to evaluate in the template's warm main process, instead of `command`. It gets its input in `INPUT`, and the task's
    /// number in `INDEX`.
    eval: Option<Spanned<String>>,
    /// Whether `{index}`, `{input}` and `{input.NAME}` are replaced in `command`, `eval` and `env`; `true` by default.
    placeholders: Option<bool>,
    /// Variables for the environment of each task.
    #[serde(default)]
    env: BTreeMap<String, Spanned<String>>,
    /// Working directory of the command.
    workdir: Option<Spanned<String>>,
    /// User that runs the command: a name or UID, optionally with `:GROUP`.
    user: Option<Spanned<String>>,
    /// Inputs of the tasks.
    inputs: Option<Spanned<WrittenInputs>>,
    /// Files and directories that are put into each machine.
    #[serde(default)]
    files: Vec<Spanned<WrittenFile>>,
    /// Absolute paths of files and directories that are kept from each machine when its task is done.
    #[serde(default)]
    keep: Vec<Spanned<String>>,
    /// Maximum size of a task's output and, separately, of its kept files, up to `16MiB`; `1MiB` by default.
    output_limit: Option<Spanned<String>>,
    /// Maximum private memory of each machine, which is reserved for it. By default there is no limit, and the template's
    /// estimated need is reserved. Also written `memory_limit`.
    #[serde(alias = "memory_limit")]
    memory: Option<Spanned<String>>,
    /// CPUs that placement reserves for each machine; 0.01 by default.
    cpus: Option<Spanned<toml::Value>>,
    /// `pack` uses as few nodes as possible, `spread` all equally suitable nodes; `spread` by default.
    spread: Option<Spanned<String>>,
    /// Labels that a node must have. Also written `node_labels`.
    #[serde(default, alias = "node_labels")]
    labels: BTreeMap<String, Spanned<String>>,
    /// The number of nodes that hold the template's image while the job runs, 1 to 16; 1 by default.
    replicas: Option<Spanned<i64>>,
    /// Number of retries of a task after an infrastructure failure, up to 100; 2 by default.
    retries: Option<Spanned<i64>>,
    /// Time from submission after which unfinished tasks are killed; unlimited by default.
    deadline: Option<Spanned<String>>,
    /// Timeout for each attempt of a task, counted from when its machine is ready; unlimited by default.
    task_deadline: Option<Spanned<String>>,
    /// Maximum number of tasks placed at a time; by default as many as capacity allows.
    max_parallel: Option<Spanned<i64>>,
    /// Whether each machine is connected to its node's guest network; `false` by default.
    network: Option<bool>,
    /// Addresses, ranges and host names that machines may reach, even if denied. Without `deny`, nothing else is reachable.
    #[serde(default)]
    allow: Vec<String>,
    /// Addresses and ranges that machines may not reach; `0.0.0.0/0` is all.
    #[serde(default)]
    deny: Vec<String>,
    /// Volumes that each machine mounts, as `NAME:/PATH:ro` or `NAME:/PATH:cow`. A job of one task may write to one: `NAME:/PATH`.
    #[serde(default)]
    volumes: Vec<Spanned<String>>,
    /// Maximum CPU time of each machine, as a number of CPUs from 0.05 to 32; unlimited by default.
    cpu_limit: Option<Spanned<toml::Value>>,
    /// Maximum bytes per second that each machine reads from and writes to its disk, such as `50MiB`; unlimited by default.
    disk_rate: Option<Spanned<String>>,
    /// Maximum bytes per second that each machine sends, and that it receives; unlimited by default.
    network_rate: Option<Spanned<String>>,
}

/// The inputs; exactly one of these is given.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with one of count, list, range, file, jsonl and csv")]
struct WrittenInputs {
    /// The number of tasks, which have no inputs.
    count: Option<Spanned<i64>>,
    /// One task for each of these texts.
    list: Option<Spanned<Vec<Spanned<String>>>>,
    /// One task for each number in `A..B`, excluding B.
    range: Option<Spanned<String>>,
    /// Path of a file: one task for each of its lines.
    file: Option<Spanned<String>>,
    /// Path of a file with one JSON value on each line: one task for each.
    jsonl: Option<Spanned<String>>,
    /// Path of a CSV file: one task for each row. Its first row names the columns; each input is a JSON object with those
    /// fields.
    csv: Option<Spanned<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with source and target")]
struct WrittenFile {
    /// Path on this host, relative to the job file.
    source: Spanned<String>,
    /// Absolute path in the machine; one that ends with `/` is the directory to put it into.
    target: Spanned<String>,
}

/// Reads a job file.
///
/// # Errors
/// Fails if the file cannot be read, or with [`JobError::File`] if it is invalid.
pub fn read(path: &Path) -> Result<Spec, CliError> {
    Ok(parse(text::bytes(path, REQUEST_MAX)?, path)?)
}

/// Parses a job file. Paths in it are relative to its own directory.
///
/// # Errors
/// [`JobError::File`] if the file is invalid.
pub fn parse(bytes: Vec<u8>, path: &Path) -> Result<Spec, JobError> {
    let wrong = |line, field, why| JobError::File { file: path.to_owned(), line, field, why };
    let text = decode(&bytes).map_err(|error| wrong(error.line().unwrap_or(1), "the file".to_owned(), error.to_string()))?;

    // TOML would keep the carriage returns in multi-line strings, where they break a script.
    let text = text.replace("\r\n", "\n");

    let written: Written = document::parse(&text, may_quote).map_err(|Wrong { line, field, why }| wrong(line, field, why))?;
    Source { text: &text, path }.to_spec(written)
}

/// Returns whether errors may quote a field's value. Variables, commands, code and inputs may contain passwords.
fn may_quote(field: &str) -> bool {
    !["env", "command", "eval", "inputs"].iter().any(|secret| field.starts_with(secret))
}

fn cpus(value: toml::Value) -> Result<u64, String> {
    match value {
        toml::Value::Integer(number) => limits::cpus(&number.to_string()),
        toml::Value::Float(number) => limits::cpus(&number.to_string()),
        toml::Value::String(text) => limits::cpus(&text),
        other => Err(format!("expected a number, found {}", kind(&other))),
    }
}

fn rate(text: &str) -> Result<u64, String> {
    size::parse(text).map_err(|error| error.to_string())
}

struct Source<'a> {
    text: &'a str,
    path: &'a Path,
}

impl Source<'_> {
    fn wrong(&self, at: usize, field: &str, why: String) -> JobError {
        let line = document::line_of(self.text, at);
        JobError::File { file: self.path.to_owned(), line, field: field.to_owned(), why }
    }

    fn checked<T, U>(
        &self,
        field: &str,
        value: Option<Spanned<T>>,
        read: impl FnOnce(T) -> Result<U, String>,
    ) -> Result<Option<U>, JobError> {
        let Some(value) = value else { return Ok(None) };
        let at = value.span().start;
        read(value.into_inner()).map(Some).map_err(|why| self.wrong(at, field, why))
    }

    fn text<U>(
        &self,
        field: &str,
        value: Option<Spanned<String>>,
        read: fn(&str) -> Result<U, String>,
    ) -> Result<Option<U>, JobError> {
        self.checked(field, value, |text| read(&text))
    }

    fn to_spec(&self, written: Written) -> Result<Spec, JobError> {
        Ok(Spec {
            template: self.text("template", written.template, limits::template)?,
            inputs: written.inputs.map(|inputs| self.inputs(inputs)).transpose()?,
            work: self.work(written.command, written.eval)?,
            key: self.text("key", written.key, limits::key)?,
            name: self.text("name", written.name, limits::name)?,
            env: self.map("env", written.env)?,
            workdir: self.text("workdir", written.workdir, non_empty)?,
            user: self.text("user", written.user, non_empty)?,
            files: written.files.into_iter().map(|file| self.file(file.into_inner())).collect::<Result<_, _>>()?,
            keep: self.keep(written.keep)?,
            output_limit_bytes: self.text("output_limit", written.output_limit, limits::output_limit)?,
            memory_bytes: self.text("memory", written.memory, limits::memory)?,
            cpu_millis: self.checked("cpus", written.cpus, cpus)?,
            rate_limits: RateLimits {
                cpu_millis: self.checked("cpu_limit", written.cpu_limit, cpus)?,
                disk_bytes_per_second: self.text("disk_rate", written.disk_rate, rate)?,
                network_bytes_per_second: self.text("network_rate", written.network_rate, rate)?,
            },
            spread: self.text("spread", written.spread, |text| match text {
                "pack" => Ok(JobSpread::Pack),
                "spread" => Ok(JobSpread::Spread),
                other => Err(format!("{other:?} is neither \"pack\" nor \"spread\"")),
            })?,
            labels: self.map("labels", written.labels)?,
            replicas: self.checked("replicas", written.replicas, limits::replicas)?,
            retries: self.checked("retries", written.retries, limits::retries)?,
            deadline: self.text("deadline", written.deadline, limits::deadline)?,
            task_deadline: self.text("task_deadline", written.task_deadline, limits::deadline)?,
            max_parallel: self.checked("max_parallel", written.max_parallel, limits::max_parallel)?,
            placeholders: written.placeholders,
            network: written.network,
            allow: written.allow,
            deny: written.deny,
            volumes: (written.volumes.into_iter())
                .filter_map(|one| self.text("volumes", Some(one), str::parse).transpose())
                .collect::<Result<_, _>>()?,
        })
    }

    fn work(&self, command: Option<Spanned<Vec<String>>>, eval: Option<Spanned<String>>) -> Result<Option<Work>, JobError> {
        if let (Some(_), Some(eval)) = (&command, &eval) {
            return Err(self.wrong(eval.span().start, "eval", "command and eval are mutually exclusive".to_owned()));
        }
        let command = self.checked("command", command, |words| match words.first() {
            Some(program) if !program.is_empty() => Ok(Work::Exec(words)),
            _ => Err("the program name is missing".to_owned()),
        })?;
        Ok(command.or(self.text("eval", eval, |code| non_empty(code).map(Work::Eval))?))
    }

    fn inputs(&self, inputs: Spanned<WrittenInputs>) -> Result<InputsFrom, JobError> {
        let Range { start, .. } = inputs.span();
        let WrittenInputs { count, list, range, file, jsonl, csv } = inputs.into_inner();
        let list = match list {
            Some(list) => Some(InputsFrom::List(self.list(list)?)),
            None => None,
        };
        let path = |text: &str| non_empty(text).map(|text| self.resolve(&text));
        let given = [
            self.checked("inputs.count", count, limits::count)?.map(InputsFrom::Count),
            list,
            self.text("inputs.range", range, limits::range)?.map(InputsFrom::Range),
            self.checked("inputs.file", file, |text| path(&text))?.map(InputsFrom::Lines),
            self.checked("inputs.jsonl", jsonl, |text| path(&text))?.map(InputsFrom::Json),
            self.checked("inputs.csv", csv, |text| path(&text))?.map(InputsFrom::Csv),
        ];
        let mut given = given.into_iter().flatten();
        match (given.next(), given.next()) {
            (Some(inputs), None) => Ok(inputs),
            _ => {
                let why = "give exactly one of count, list, range, file, jsonl and csv".to_owned();
                Err(self.wrong(start, "inputs", why))
            }
        }
    }

    fn list(&self, list: Spanned<Vec<Spanned<String>>>) -> Result<Vec<String>, JobError> {
        let Range { start, .. } = list.span();
        let count = i64::try_from(list.get_ref().len()).unwrap_or(i64::MAX);
        limits::count(count).map_err(|why| self.wrong(start, "inputs.list", why))?;
        let each = list.into_inner().into_iter().enumerate().map(|(index, item)| {
            let (at, bytes) = (item.span().start, item.get_ref().len());
            let why = || format!("{bytes} bytes; an input has at most {INPUT_MAX}");
            if bytes > INPUT_MAX {
                return Err(self.wrong(at, &format!("inputs.list[{index}]"), why()));
            }
            Ok(item.into_inner())
        });
        each.collect()
    }

    fn file(&self, file: WrittenFile) -> Result<SentFile, JobError> {
        let source = self.text("files.source", Some(file.source), non_empty)?.unwrap_or_default();
        let target = self.text("files.target", Some(file.target), limits::guest_path)?.unwrap_or_default();
        Ok(SentFile { source: self.resolve(&source), target })
    }

    fn keep(&self, keep: Vec<Spanned<String>>) -> Result<Vec<String>, JobError> {
        let paths = keep.into_iter().map(|path| self.text("keep", Some(path), limits::guest_path).transpose());
        paths.flatten().collect()
    }

    fn map(&self, field: &str, map: BTreeMap<String, Spanned<String>>) -> Result<BTreeMap<String, String>, JobError> {
        let each = map.into_iter().map(|(name, value)| {
            let at = value.span().start;
            limits::named(&name).map_err(|why| self.wrong(at, field, why))?;
            Ok((name, value.into_inner()))
        });
        each.collect()
    }

    /// Resolves a path that is relative to the file's directory.
    fn resolve(&self, path: &str) -> PathBuf {
        self.path.parent().unwrap_or(Path::new("")).join(path)
    }
}

fn non_empty(text: &str) -> Result<String, String> {
    if text.is_empty() { Err("must not be empty".to_owned()) } else { Ok(text.to_owned()) }
}

fn kind(value: &toml::Value) -> &'static str {
    match value {
        toml::Value::String(_) => "a string",
        toml::Value::Integer(_) | toml::Value::Float(_) => "a number",
        toml::Value::Boolean(_) => "a boolean",
        toml::Value::Datetime(_) => "a date",
        toml::Value::Array(_) => "a list",
        toml::Value::Table(_) => "a table",
    }
}

#[cfg(test)]
mod tests;
