//! The payload of a job: its command or code, inputs and files, as stored in the Raft log or on nodes' disks.
//!
//! Format 1 is the number 1 and the [`Payload`] without its options. Format 2 is the number 2, the same bytes, and the
//! [`Options`]. Format 3 adds the task numbers, format 4 the rate limits, and format 5 the volumes. New payloads have the
//! newest format.

mod error;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use agent::protocol::{Exec, FRAME_MAX, MAIN_MESSAGE_MAX, ToAgent, encode};
use api::wire::{Egress, RateLimits, Terms, VolumeMount};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use types::volume::Mode;

use api::placeholders::{FieldError, Fields, Piece, Usage, check_unambiguous, pieces};
pub use api::rules::{INPUT_GLOBAL, TASK_VARIABLES};
pub use error::PayloadError;

const FORMAT_1: u8 = 1;
const FORMAT_2: u8 = 2;
const FORMAT_3: u8 = 3;
const FORMAT_4: u8 = 4;
const FORMAT_5: u8 = 5;
/// Maximum size of a payload, which is sent between nodes in one piece.
pub const PAYLOAD_BYTES_MAX: usize = 48 << 20;
/// Maximum size of a task's input.
pub const INPUT_BYTES_MAX: usize = 32 << 10;
/// Default limit on the stored output of a task.
pub const OUTPUT_BYTES: u64 = 1 << 20;
/// Highest limit that a job can set on the stored output of a task.
pub const OUTPUT_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of paths that are collected from a child.
pub const OUTPUTS_MAX: usize = 64;
const PATH_BYTES_MAX: usize = 4096;
/// Name of the environment variable in which a task's program gets its input.
pub const INPUT_VARIABLE: &str = "FARFORK_INPUT";
/// Name of the global variable in which evaluated code gets its task number.
pub const INDEX_GLOBAL: &str = "INDEX";

/// Description of the work that a job's tasks do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload {
    /// The command or code of each task.
    pub work: Work,
    /// The input of each task.
    pub inputs: Inputs,
    /// Variables that are added to the environment of each program.
    pub env: BTreeMap<String, String>,
    /// The directory in which each program starts.
    pub workdir: Option<String>,
    /// The user that each program runs as.
    pub user: Option<String>,
    /// A tar archive that is unpacked at the root of each child before its work begins; empty if there is none.
    pub files: Vec<u8>,
    /// Files and directories to collect from the child.
    pub outputs: Vec<String>,
    /// Limit in bytes on a task's stored output, and separately on its collected files.
    pub output_limit: u64,
    /// Limit on each child's private memory, in bytes.
    pub limit_bytes: Option<u64>,
    /// Time limit for each attempt of a task, in milliseconds.
    pub task_deadline_ms: Option<u64>,
    /// Job settings that were added in payload format 2.
    #[serde(skip)]
    pub options: Options,
    /// The number that each task sees; empty if that is its position in the job.
    #[serde(skip)]
    pub task_numbers: Vec<u32>,
    /// Limits on each child's CPU time, disk and network.
    #[serde(skip)]
    pub rate_limits: RateLimits,
    /// The volumes that each child mounts, with their full names.
    #[serde(skip)]
    pub volumes: Vec<VolumeMount>,
}

/// Job settings that were added in payload format 2.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    /// Whether placeholders are turned off.
    pub is_literal: bool,
    /// Whether evaluated code gets its input parsed as JSON, instead of as a string.
    pub has_json_inputs: bool,
    /// Whether children are connected to the guest network.
    pub network: bool,
    /// Rules for the children's outgoing traffic.
    pub egress: Option<Rules>,
}

/// The stored form of [`Egress`]. It is a separate type so that adding a field to `Egress` does not change the payload format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    /// Allowed addresses, ranges and names.
    pub allow: Vec<String>,
    /// Denied addresses and ranges.
    pub deny: Vec<String>,
}

/// The command or code of each task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    /// Runs a program.
    Exec(Vec<String>),
    /// Evaluates this code in the template's main process.
    Eval(String),
}

/// The inputs of a job's tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Inputs {
    /// The job has this many tasks, and each task's only input is its index.
    Count(u32),
    /// One input string for each task.
    List(Vec<String>),
}

/// Number of bytes left in the message that sends a task's command or code to the guest's agent.
struct Budget {
    left: usize,
    all: usize,
    task: u32,
}

impl Budget {
    fn take(&mut self, bytes: usize) -> Result<(), PayloadError> {
        let too_much = PayloadError::MessageTooLarge { task: self.task, max: self.all };
        self.left = self.left.checked_sub(bytes).ok_or(too_much)?;
        Ok(())
    }
}

/// Identifies the task attempt whose values replace the placeholders in a command or code.
#[derive(Clone, Copy, Debug)]
pub struct TaskContext<'a> {
    /// The job's ID, as text.
    pub job: &'a str,
    /// The task's number.
    pub task: u32,
    /// Number of earlier attempts.
    pub attempt: u32,
}

impl Inputs {
    /// Returns the number of tasks.
    #[must_use]
    pub fn count(&self) -> usize {
        match self {
            Self::Count(count) => *count as usize,
            Self::List(list) => list.len(),
        }
    }

    /// Returns a task's input, if it has one.
    #[must_use]
    pub fn of(&self, task: u32) -> Option<&str> {
        match self {
            Self::Count(_) => None,
            Self::List(list) => list.get(task as usize).map(String::as_str),
        }
    }
}

impl Payload {
    /// Encodes the payload for storage.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let RateLimits { cpu_millis, disk_bytes_per_second: disk, network_bytes_per_second: network } = self.rate_limits;
        let volumes: Vec<_> = self.volumes.iter().map(|of| (&of.name, &of.path, Mode::from(of.mode))).collect();

        let parts = (FORMAT_5, self, &self.options, &self.task_numbers, [cpu_millis, disk, network], volumes);
        postcard::to_vec(&parts).expect("serialization cannot fail")
    }

    /// Decodes a payload, which may come from another node.
    ///
    /// # Errors
    /// Fails if the payload is malformed or exceeds a limit.
    pub fn decode(bytes: &[u8]) -> Result<Self, PayloadError> {
        let malformed = |what: &str| PayloadError::Malformed(what.to_owned());
        let undecodable =
            |error: postcard::DeserializerError<postcard::UnexpectedEnd, !>| PayloadError::Malformed(error.to_string());
        let (&format, body) = bytes.split_first().ok_or_else(|| malformed("it is empty"))?;
        if !(FORMAT_1..=FORMAT_5).contains(&format) {
            return Err(PayloadError::Malformed(format!("unknown format version {format}")));
        }
        let (mut payload, mut rest) = postcard::take_from_bytes::<Self>(body).map_err(undecodable)?;
        if format >= FORMAT_2 {
            (payload.options, rest) = postcard::take_from_bytes::<Options>(rest).map_err(undecodable)?;
        }
        if format >= FORMAT_3 {
            (payload.task_numbers, rest) = postcard::take_from_bytes(rest).map_err(undecodable)?;
        }
        if format >= FORMAT_4 {
            let limits = &mut payload.rate_limits;
            ([limits.cpu_millis, limits.disk_bytes_per_second, limits.network_bytes_per_second], rest) =
                postcard::take_from_bytes(rest).map_err(undecodable)?;
        }
        if format >= FORMAT_5 {
            let volumes: Vec<(String, String, Mode)>;
            (volumes, rest) = postcard::take_from_bytes(rest).map_err(undecodable)?;
            payload.volumes =
                volumes.into_iter().map(|(name, path, mode)| VolumeMount { name, path, mode: mode.into() }).collect();
        }
        if !rest.is_empty() {
            return Err(malformed("it has trailing bytes"));
        }
        // Check only the limits: a job that an earlier version accepted may fail the additional checks in `check`.
        payload.check_limits()?;
        Ok(payload)
    }

    /// Validates the payload of a new job: its size limits, its placeholders, and that every task's command or code fits into
    /// one message to the guest's agent.
    ///
    /// # Errors
    /// Returns the error of the first check that fails.
    pub fn check(&self) -> Result<(), PayloadError> {
        self.check_limits()?;
        if self.options.egress.is_some() && !self.options.network {
            return Err(PayloadError::RulesWithoutNetwork);
        }
        let inputs = if let Inputs::List(list) = &self.inputs { &list[..] } else { &[] };
        if self.options.has_json_inputs {
            for (task, input) in inputs.iter().enumerate() {
                let parsed = serde_json::from_str::<IgnoredAny>(input);
                parsed.map_err(|error| PayloadError::NotJson { task, why: error.to_string() })?;
            }
        }
        if !self.options.is_literal {
            check_unambiguous(self.texts()).map_err(PayloadError::Ambiguous)?;
        }
        self.usage().check_fields(inputs).map_err(PayloadError::Field)?;
        self.check_longest()
    }

    /// Returns the [`Terms`] of the machines that run the job's tasks, which carry the job's egress rules, rate limits and volumes.
    #[must_use]
    pub fn terms(&self) -> Terms {
        let egress = self.options.egress.clone().map(|Rules { allow, deny }| Egress { allow, deny, ..Egress::default() });
        Terms { egress, rate_limits: self.rate_limits, volumes: self.volumes.clone(), ..Terms::default() }
    }

    /// Returns the name of a volume that keeps what the job's task writes, if there is one.
    #[must_use]
    pub fn written_volume(&self) -> Option<&str> {
        self.volumes.iter().find(|mount| mount.is_persistent()).map(|mount| mount.name.as_str())
    }

    /// Returns the number that a task sees.
    fn number(&self, task: u32) -> String {
        self.task_numbers.get(task as usize).unwrap_or(&task).to_string()
    }

    /// Returns the strings that may contain placeholders.
    fn texts(&self) -> impl Iterator<Item = &str> {
        let work = match &self.work {
            Work::Exec(arguments) => &arguments[..],
            Work::Eval(code) => std::slice::from_ref(code),
        };
        work.iter().chain(self.env.values()).map(String::as_str)
    }

    fn usage(&self) -> Usage<'_> {
        if self.options.is_literal { Usage::default() } else { Usage::of(self.texts()) }
    }

    fn check_limits(&self) -> Result<(), PayloadError> {
        let in_range = |what, number: u64, range: Range<u64>| {
            let (least, most) = (range.start, range.end - 1);
            if range.contains(&number) { Ok(()) } else { Err(PayloadError::Range { what, number, least, most }) }
        };
        in_range("the number of tasks", self.inputs.count() as u64, 1..u64::from(control::apply::TASKS_MAX) + 1)?;
        if let (count, numbers @ 1..) = (self.inputs.count() as u64, self.task_numbers.len() as u64) {
            in_range("the length of task_numbers", numbers, count..count + 1)?;
        }
        in_range("the limit of a task's output in bytes", self.output_limit, 0..OUTPUT_BYTES_MAX + 1)?;
        in_range("the number of files to keep", self.outputs.len() as u64, 0..OUTPUTS_MAX as u64 + 1)?;
        if let Some(limit) = self.limit_bytes {
            in_range("the memory of a child in bytes", limit, 1..u64::MAX)?;
        }
        if let Some(ms) = self.task_deadline_ms {
            in_range("the deadline of a task in milliseconds", ms, 1..u64::MAX)?;
        }
        match &self.work {
            Work::Exec(arguments) if arguments.first().is_none_or(String::is_empty) => {
                return Err(PayloadError::Empty { what: "the command" });
            }
            Work::Eval(code) if code.is_empty() => return Err(PayloadError::Empty { what: "the code" }),
            Work::Eval(_) if !self.env.is_empty() => return Err(PayloadError::CommandOnly { what: "env" }),
            Work::Eval(_) if self.workdir.is_some() => return Err(PayloadError::CommandOnly { what: "workdir" }),
            Work::Eval(_) if self.user.is_some() => return Err(PayloadError::CommandOnly { what: "user" }),
            _ => {}
        }
        if let Some(name) = self.env.keys().find(|name| name.is_empty() || name.contains(['=', '\0'])) {
            return Err(PayloadError::BadName { name: name.chars().take(64).collect() });
        }
        // The error says which argument or variable is invalid, but does not quote its value, which may be a password.
        let arguments = if let Work::Exec(arguments) = &self.work { &arguments[..] } else { &[] };
        let texts = self.outputs.iter().map(|path| ("a file to keep".to_owned(), path));
        let texts = texts.chain(self.workdir.iter().map(|path| ("workdir".to_owned(), path)));
        let texts = texts.chain(self.user.iter().map(|user| ("user".to_owned(), user)));
        let texts = texts.chain(self.env.iter().map(|(name, value)| (format!("the variable {name}"), value)));
        let mut texts =
            texts.chain(arguments.iter().enumerate().map(|(at, text)| (format!("argument {at} of the command"), text)));
        if let Some((what, _)) = texts.find(|(_, text)| text.contains('\0')) {
            return Err(PayloadError::ZeroByte { what });
        }
        if let Some(path) = self.outputs.iter().find(|path| path.len() > PATH_BYTES_MAX) {
            let (what, bytes) = ("the path of a file to keep".to_owned(), path.len());
            return Err(PayloadError::TooLong { what, bytes, max: PATH_BYTES_MAX });
        }
        if let Inputs::List(list) = &self.inputs {
            for (task, input) in list.iter().enumerate() {
                if input.len() > INPUT_BYTES_MAX {
                    let (what, bytes) = (format!("input {task}"), input.len());
                    return Err(PayloadError::TooLong { what, bytes, max: INPUT_BYTES_MAX });
                }
                if input.contains('\0') && matches!(self.work, Work::Exec(_)) {
                    return Err(PayloadError::ZeroByte { what: format!("input {task}") });
                }
            }
        }
        Ok(())
    }

    /// Checks that the command or code of the task with the longest input fits into one message to the agent. If so, those of
    /// all other tasks fit too.
    fn check_longest(&self) -> Result<(), PayloadError> {
        let longest = match &self.inputs {
            Inputs::Count(count) => *count - 1,
            Inputs::List(list) => {
                let by_length = list.iter().enumerate().max_by_key(|(_, input)| input.len());
                by_length.and_then(|(task, _)| u32::try_from(task).ok()).unwrap_or(0)
            }
        };
        let context = TaskContext { job: "00000000-0000-0000-0000-000000000000", task: longest, attempt: u32::MAX };
        match &self.work {
            Work::Exec(_) => self.exec(context).map(drop),
            Work::Eval(_) => self.eval(context).map(drop),
        }
    }

    /// Returns the program that a task runs.
    ///
    /// # Errors
    /// Fails if the command does not fit into a message, or if a placeholder cannot be filled in.
    pub fn exec(&self, context: TaskContext<'_>) -> Result<Exec, PayloadError> {
        let fields = Fields::of(self.inputs.of(context.task).unwrap_or_default());
        let mut budget = Budget { left: FRAME_MAX, all: FRAME_MAX, task: context.task };
        let arguments = if let Work::Exec(arguments) = &self.work { &arguments[..] } else { &[] };
        let arguments: Result<Vec<String>, PayloadError> =
            arguments.iter().map(|argument| self.filled(argument, context, &fields, &mut budget)).collect();
        let mut environment = Vec::with_capacity(self.env.len() + 3);
        for (name, value) in &self.env {
            budget.take(name.len())?;
            environment.push((name.clone(), self.filled(value, context, &fields, &mut budget)?));
        }
        let values = [context.job.to_owned(), self.number(context.task), context.attempt.to_string()];
        environment.extend(TASK_VARIABLES.map(str::to_owned).into_iter().zip(values));
        let exec = Exec {
            arguments: arguments?,
            environment,
            directory: self.workdir.clone(),
            user: self.user.clone(),
            terminal: None,
            has_input: false,
            is_detached: false,
        };
        // Check the encoded size too, since encoding adds some overhead.
        match encode(&ToAgent::Exec(exec.clone())) {
            Ok(_) => Ok(exec),
            Err(_) => Err(PayloadError::MessageTooLarge { task: context.task, max: FRAME_MAX }),
        }
    }

    /// Returns the code that a task evaluates.
    ///
    /// # Errors
    /// Fails if the code does not fit into a message, or if a placeholder cannot be filled in.
    pub fn eval(&self, context: TaskContext<'_>) -> Result<String, PayloadError> {
        let Work::Eval(code) = &self.work else { return Ok(String::new()) };
        let mut budget = Budget { left: MAIN_MESSAGE_MAX, all: MAIN_MESSAGE_MAX, task: context.task };
        self.filled(code, context, &Fields::of(self.inputs.of(context.task).unwrap_or_default()), &mut budget)
    }

    /// Returns the global variables for a task's code, as names and JSON values.
    #[must_use]
    pub fn globals(&self, task: u32) -> Vec<(&'static str, String)> {
        let json = |input: &str| match self.options.has_json_inputs {
            true => input.to_owned(),
            false => serde_json::Value::from(input).to_string(),
        };
        let mut globals = vec![(INDEX_GLOBAL, self.number(task))];
        globals.extend(self.inputs.of(task).map(|input| (INPUT_GLOBAL, json(input))));
        globals
    }

    /// Returns `text` with its placeholders filled in for a task, if the result fits into `room`.
    fn filled(
        &self,
        text: &str,
        context: TaskContext<'_>,
        fields: &Fields<'_>,
        budget: &mut Budget,
    ) -> Result<String, PayloadError> {
        if self.options.is_literal {
            budget.take(text.len())?;
            return Ok(text.to_owned());
        }
        let mut filled = String::new();
        for piece in pieces(text) {
            let part = match piece {
                Piece::Text(text) => Cow::Borrowed(text),
                Piece::Escaped(name) => Cow::Owned(format!("{{{name}}}")),
                Piece::Index => Cow::Owned(self.number(context.task)),
                Piece::Input => Cow::Borrowed(self.inputs.of(context.task).unwrap_or("{input}")),
                // New jobs with a missing field are refused at submission. An earlier version may have accepted such a job, though;
                // then the placeholder stays as literal text.
                Piece::Field(name) if !fields.has(name) => Cow::Owned(format!("{{input.{name}}}")),
                Piece::Field(name) => {
                    fields.value(name).map_err(|why| PayloadError::Field(FieldError::new(context.task as usize, name, why)))?
                }
            };
            budget.take(part.len())?;
            filled.push_str(&part);
        }
        Ok(filled)
    }

    /// Returns a short description of the command or code, for display.
    #[must_use]
    pub fn in_short(&self) -> String {
        const SHOWN: usize = 100;
        let text = match &self.work {
            Work::Exec(arguments) => arguments.join(" "),
            Work::Eval(code) => format!("eval {code}"),
        };
        let mut short: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(SHOWN).collect();
        if text.chars().nth(SHOWN).is_some() {
            short.push_str("...");
        }
        short
    }
}

#[cfg(test)]
pub(crate) mod tests;
