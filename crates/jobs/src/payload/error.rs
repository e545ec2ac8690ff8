//! Errors of payloads.

use thiserror::Error;

use api::placeholders::{AmbiguousError, FieldError};

/// Reason why a payload is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum PayloadError {
    #[error("{what} has {bytes} bytes, more than the limit of {max}")]
    TooLong { what: String, bytes: usize, max: usize },
    #[error("{what} is empty")]
    Empty { what: &'static str },
    #[error("{what} has a zero byte")]
    ZeroByte { what: String },
    #[error("{name:?} is not a valid environment variable name")]
    BadName { name: String },
    #[error("the command or code of task {task} has more than {max} bytes once its input is filled in")]
    MessageTooLarge { task: u32, max: usize },
    #[error("{what} applies only to commands, not to evaluated code")]
    CommandOnly { what: &'static str },
    #[error("{what} is {number}, but must be between {least} and {most}")]
    Range { what: &'static str, number: u64, least: u64, most: u64 },
    #[error(
        "task {}: {} (if this is plain text and not a placeholder, write {{literal:input.NAME}} or disable placeholders)",
        _0.task,
        _0
    )]
    Field(FieldError),
    #[error(transparent)]
    Ambiguous(AmbiguousError),
    #[error("input {task} is not JSON: {why}")]
    NotJson { task: usize, why: String },
    #[error("egress rules need a network")]
    RulesWithoutNetwork,
    #[error("cannot decode the job's payload: {0}")]
    Malformed(String),
}
