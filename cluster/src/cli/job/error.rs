//! Errors in describing, submitting and following a job.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use thiserror::Error;
use types::ExitCode;
use uuid::Uuid;

use super::limits::{FILES_MAX, INPUT_MAX, REQUEST_MAX, TASKS_MAX};
use crate::cli::error::CommandError;
use crate::cli::size;
use api::client::ClientError;

/// Reason why `farfork run` or `farfork job` failed.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum JobError {
    #[error("{}, line {line}: {field}: {why}", file.display())]
    File { file: PathBuf, line: usize, field: String, why: String },
    #[error("{field}: {why}")]
    Field { field: &'static str, why: String },
    #[error("{flag} conflicts with {field} in the job file")]
    Contradiction { field: String, flag: &'static str },
    #[error("{from}, line {line}: {why}")]
    Line { from: String, line: usize, why: String },
    #[error("{place}: the input is too long at {bytes} bytes; an input has at most {INPUT_MAX} bytes")]
    InputTooLong { place: String, bytes: usize },
    #[error("{place}: {why}")]
    Placeholder { place: String, why: String },
    #[error("{place}: the input has a zero byte, which cannot be passed to a command")]
    ZeroByte { place: String },
    #[error("{from} has no inputs")]
    NoInputs { from: String },
    #[error("{count} inputs; a job has at most {TASKS_MAX} tasks")]
    TooManyInputs { count: u64 },
    #[error("the files to upload total {}; the limit is {}", size::bytes(*bytes), size::bytes(FILES_MAX))]
    FilesTooLarge { bytes: u64 },
    #[error("{} is neither a file, a directory nor a symbolic link", path.display())]
    NoFile { path: PathBuf },
    #[error("two files to upload have the same target {path}")]
    SameTarget { path: String },
    #[error("the request is too large: {}, and the limit is {}", size::bytes(*bytes), size::bytes(REQUEST_MAX as u64))]
    RequestTooLarge { bytes: u64 },
    #[error("the job may or may not have been accepted; gave up after {} s: {source}", timeout.as_secs())]
    Unknown { key: String, timeout: Duration, source: ClientError },
    #[error("lost contact with job {job} for {} s: {source}", timeout.as_secs())]
    Unreachable { job: Uuid, timeout: Duration, source: ClientError },
    #[error("invalid response for job {job}: {why}")]
    InvalidResponse { job: Uuid, why: String },
    #[error("job {job} has finished, but the results of {missing} tasks are missing")]
    Missing { job: Uuid, missing: u32 },
    #[error("{} looks like the files of an earlier job's task, but this job has only {tasks} tasks", path.display())]
    OtherTask { path: PathBuf, tasks: usize },
    #[error("a task's files would replace {}, which is not marked as an earlier download", path.display())]
    NotADownload { path: PathBuf },
    #[error("cannot write {}: {source}", path.display())]
    Write { path: PathBuf, source: io::Error },
}

impl CommandError for JobError {
    fn remedy(&self) -> String {
        match self {
            Self::File { .. } => "fix the job file; docs/reference/settings.md lists all fields".to_owned(),
            Self::Field { field: "inputs" | "command", .. } => {
                "for a job, give both tasks (-n 10) and a program; for one machine, add -it, --rm or -d".to_owned()
            }
            Self::Field { .. } => "see `farfork run --help`".to_owned(),
            Self::Contradiction { flag, .. } => format!("omit {flag}, or remove the setting from the job file"),
            Self::Line { .. } => "fix that line".to_owned(),
            Self::InputTooLong { .. } => "pass large data as a file (--file), and name that file in the input".to_owned(),
            Self::Placeholder { .. } => {
                "fix the name or the input; to keep the braces, write {literal:input.NAME} or pass --no-placeholders".to_owned()
            }
            Self::ZeroByte { .. } => "write it as \\u0000 in JSON (--jsonl), and parse FARFORK_INPUT in the task".to_owned(),
            Self::NoInputs { .. } => "give one input for each task, or their number with -n".to_owned(),
            Self::TooManyInputs { .. } | Self::RequestTooLarge { .. } => {
                "split the work into several jobs, or give each task more work".to_owned()
            }
            Self::FilesTooLarge { .. } => "build large shared files into the template (farfork template build)".to_owned(),
            Self::NoFile { .. } => "upload only regular files, directories and symbolic links".to_owned(),
            Self::SameTarget { .. } => "give each file a different target path".to_owned(),
            Self::Unknown { key, .. } => {
                format!("check `farfork job ls`, or resubmit safely with --key {key}")
            }
            Self::Unreachable { job, .. } => format!("the job keeps running; reattach with `farfork job attach {job}`"),
            Self::InvalidResponse { .. } => "use the same version of farfork as the node".to_owned(),
            Self::Missing { job, .. } => {
                format!("retry with `farfork job results {job}`; `farfork job show {job}` has details")
            }
            Self::OtherTask { .. } => "remove the earlier job's files, or give --files another directory".to_owned(),
            Self::NotADownload { .. } => "move it away, or give --files another directory".to_owned(),
            Self::Write { .. } => "choose a path that this user may write to, on a disk with free space".to_owned(),
        }
    }

    fn code(&self) -> &'static str {
        match self {
            Self::File { .. } => "BAD_JOB_FILE",
            Self::Unknown { .. } => "OUTCOME_UNKNOWN",
            Self::Unreachable { .. } => "NODE_LOST",
            Self::InvalidResponse { .. } => "BAD_ANSWER",
            Self::Missing { .. } => "RESULTS_MISSING",
            Self::Write { .. } => "OUTPUT",
            _ => "USAGE",
        }
    }

    fn exit_code(&self) -> ExitCode {
        match self {
            Self::Unknown { .. } | Self::Unreachable { .. } => ExitCode::Unreachable,
            Self::InvalidResponse { .. } | Self::Write { .. } => ExitCode::Refused,
            Self::Missing { .. } => ExitCode::Partial,
            _ => ExitCode::Usage,
        }
    }
}
