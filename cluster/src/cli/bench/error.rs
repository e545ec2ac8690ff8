//! Why the latency of a cluster was not measured.

use std::io;
use std::path::PathBuf;

use thiserror::Error;
use types::ExitCode;

use crate::cli::error::CommandError;

/// Why nothing was measured, or what is left behind.
#[derive(Debug, Error)]
pub(super) enum BenchError {
    #[error("interrupted")]
    Interrupted,
    #[error("the report {} cannot be written: {source}", file.display())]
    Report { file: PathBuf, source: io::Error },
    #[error("{done} of {asked} machines were forked: {why}")]
    Few { done: usize, asked: u64, why: String },
    #[error("a machine does not do what it was told: {0}")]
    Work(String),
    #[error("there is room for {room} machines: fewer than are worth measuring")]
    NoRoom { room: u64 },
    #[error("the image is not all on node {node} within {within_s} s")]
    NotSettled { node: String, within_s: u64 },
    #[error("{0} of the job's tasks failed")]
    Tasks(u32),
    #[error("some of what was made for the measurement is left: {0}")]
    Left(String),
}

impl CommandError for BenchError {
    fn exit_code(&self) -> ExitCode {
        match self {
            Self::Report { .. } => ExitCode::Usage,
            Self::Left(_) => ExitCode::Partial,
            _ => ExitCode::Refused,
        }
    }

    fn code(&self) -> &'static str {
        match self {
            Self::Interrupted => "INTERRUPTED",
            Self::Report { .. } => "REPORT",
            Self::Few { .. } | Self::NoRoom { .. } => "NO_PLACE",
            Self::Work(_) | Self::Tasks(_) => "GUEST",
            Self::NotSettled { .. } => "NOT_SETTLED",
            Self::Left(_) => "LEFT",
        }
    }

    fn remedy(&self) -> String {
        let remedy = match self {
            Self::Interrupted => "run it again; --quick takes a minute or so",
            Self::Report { .. } => "name a file in a directory that this user may write to",
            Self::Few { .. } | Self::NoRoom { .. } => {
                "end machines, or add nodes; `farfork node ls` shows what is taken of each"
            }
            Self::Work(_) => "try `farfork exec ID -- true` in a machine of this template",
            Self::NotSettled { .. } => "look at the link between the nodes, and what else it carries; `farfork top` shows that",
            Self::Tasks(_) => "run a task of this template by `farfork run`, and look at `farfork job show`",
            Self::Left(_) => {
                "`farfork ls` and `farfork image ls` list it once its node answers; remove it by `farfork kill`, \
                 `farfork image rm` and `farfork job rm`"
            }
        };
        remedy.to_owned()
    }
}
