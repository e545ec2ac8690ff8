//! Errors of builds.

use std::io;
use std::time::Duration;

use node::guest::client::GuestError;
use thiserror::Error;

use crate::operations::OperationError;
use crate::operations::guest::AgentError;

/// Cause of a failed build.
#[derive(Debug, Error)]
pub enum BuildError {
    /// The build machine could not be forked.
    #[error(transparent)]
    Fork(OperationError),
    /// The node or the cluster failed, for example while saving the template.
    #[error(transparent)]
    Operation(#[from] OperationError),
    /// A request to the guest's agent failed.
    #[error(transparent)]
    Agent(AgentError),
    /// The build machine no longer runs.
    #[error("the build machine has exited, or the build has exceeded its time limit of one hour")]
    MachineExited,
    /// The build's requester (the `Frontend`) rejected the build machine or a step, with this message.
    #[error("{0}")]
    Rejected(String),
    /// The archive of a copy step could not be read.
    #[error("cannot read the files to copy: {0}")]
    Archive(io::Error),
    /// The free disk space could not be determined; contains the output of `stat`.
    #[error("cannot determine the free disk space: stat printed {0:.200}")]
    DiskSpace(String),
    /// A command of the recipe failed.
    #[error("failed to run command '{command}': {cause}")]
    Command {
        /// The shell command.
        command: String,
        /// Why the command failed.
        cause: Box<BuildError>,
    },
    /// The ready command did not succeed in time.
    #[error("the ready command did not succeed within {} s: {last_failure}", timeout.as_secs())]
    NotReady {
        /// Time for which the command was repeated.
        timeout: Duration,
        /// Error message from the last run of the ready command.
        last_failure: String,
    },
}

impl From<AgentError> for BuildError {
    fn from(error: AgentError) -> Self {
        match error {
            AgentError::Guest(GuestError::Gone) => Self::MachineExited,
            other => Self::Agent(other),
        }
    }
}

impl From<GuestError> for BuildError {
    fn from(error: GuestError) -> Self {
        AgentError::Guest(error).into()
    }
}
