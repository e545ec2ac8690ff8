//! Errors of `farfork bench`.

use std::io;
use std::path::PathBuf;

use thiserror::Error;
use types::ExitCode;

use crate::cli::error::CommandError;

/// A failure to measure or to clean up.
#[derive(Debug, Error)]
pub(super) enum BenchError {
    #[error("interrupted")]
    Interrupted,
    #[error("cannot write the report {}: {source}", file.display())]
    Report { file: PathBuf, source: io::Error },
    #[error("only {done} of {asked} machines were forked: {why}")]
    Few { done: usize, asked: u64, why: String },
    #[error("a program failed in the machine: {0}")]
    Work(String),
    #[error("there is room for only {room} machines, which is too few for this measurement")]
    NoRoom { room: u64 },
    #[error("timed out after {timeout_s} s waiting for the image to arrive on node {node}")]
    NotSettled { node: String, timeout_s: u64 },
    #[error("{0} of the job's tasks failed")]
    Tasks(u32),
    #[error("cannot remove some of the benchmark's resources: {0}")]
    Left(String),
    #[error("cannot run farfork-bench: {0}")]
    Program(io::Error),
    #[error("--targets prints only tables")]
    NoJson,
}

impl CommandError for BenchError {
    fn exit_code(&self) -> ExitCode {
        match self {
            Self::Report { .. } | Self::NoJson => ExitCode::Usage,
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
            Self::Program(_) => "HOST",
            Self::NoJson => "USAGE",
        }
    }

    fn remedy(&self) -> String {
        let remedy = match self {
            Self::Interrupted => "run it again; --quick takes about a minute",
            Self::Report { .. } => "name a file in a directory that this user may write to",
            Self::Few { .. } | Self::NoRoom { .. } => "kill machines or add nodes; `farfork node ls` shows each node's usage",
            Self::Work(_) => "try `farfork exec ID -- true` in a machine of this template",
            Self::NotSettled { .. } => {
                "check the link between the nodes and other traffic on it, for example with `farfork top`"
            }
            Self::Program(_) => "install the package farfork-bench; in the source tree, run `make bench`",
            Self::NoJson => "omit --output; the command prints the paths of JSON files with all samples",
            Self::Tasks(_) => "run a task of this template with `farfork run`, and check `farfork job show`",
            Self::Left(_) => {
                "`farfork ls` and `farfork image ls` list them once their node responds; remove them with `farfork kill`, \
                 `farfork image rm` and `farfork job rm`"
            }
        };
        remedy.to_owned()
    }
}
