//! Errors of builds.

use std::io;
use std::time::Duration;

use agent::client::GuestError;
use api::ErrorCode;
use api::wire::ErrorBody;
use control::command::Refusal;
use dockerfile::ContextError;
use machines::guest::AgentError;
use membership::{ClusterError, OperationError};
use node::NodeError;
use rootfs::boot_files::BootFilesError;
use thiserror::Error;
use types::FullName;

/// Cause of a failed build.
#[derive(Debug, Error)]
pub enum BuildError {
    /// The build machine could not be forked.
    #[error(transparent)]
    Fork(OperationError),
    /// The node or the cluster failed, for example while saving the template.
    #[error(transparent)]
    Operation(#[from] OperationError),
    /// The command of a container image that is being forked could not be started.
    #[error("the image's command could not be started: {0}")]
    ImageCommand(OperationError),
    /// A request to the guest's agent failed.
    #[error(transparent)]
    Agent(AgentError),
    /// The build machine no longer runs.
    #[error("the build machine has exited")]
    MachineExited,
    /// A template that the build continues from has been replaced or removed.
    #[error("template {0} was replaced or removed during the build")]
    Replaced(FullName),
    /// The build took too long.
    #[error("the build has exceeded its time limit of one hour")]
    Timeout,
    /// The node has a fake engine.
    #[error("this node cannot run builds")]
    Unavailable,
    /// The node lacks the guest kernel or the agent.
    #[error("the node that runs the build has no guest files: {0}")]
    BootFiles(#[from] BootFilesError),
    /// An image or a URL could not be downloaded or unpacked.
    #[error("{}", _0.message)]
    Download(Box<ErrorBody>),
    /// The helper process could not be started, or has crashed.
    #[error("the process that downloads and unpacks images failed: {0}")]
    Helper(String),
    /// The context is invalid, or lacks a file.
    #[error(transparent)]
    Context(#[from] ContextError),
    /// An input of the build is invalid.
    #[error("{message}")]
    Invalid {
        /// The error message.
        message: String,
        /// The suggested fix.
        remedy: String,
    },
    /// An instruction of a Dockerfile failed.
    #[error("{path}:{line}: {cause}")]
    At {
        /// Name of the Dockerfile.
        path: String,
        /// Number of the instruction's first line.
        line: usize,
        /// Why it failed.
        cause: Box<BuildError>,
    },
    /// One of the node's files for builds could not be read or written.
    #[error("cannot use the node's files for builds: {0}")]
    Io(#[from] io::Error),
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

impl BuildError {
    pub(crate) fn at(self, path: &str, line: usize) -> Self {
        Self::At { path: path.to_owned(), line, cause: Box::new(self) }
    }

    pub(crate) fn is_replaced(&self) -> bool {
        match self {
            Self::At { cause, .. } => cause.is_replaced(),
            other => matches!(other, Self::Replaced(_)),
        }
    }

    pub(crate) fn of_dockerfile(path: &str, error: dockerfile::Error) -> Self {
        let remedy = "fix that line; docs/guide/dockerfiles.md lists what is supported".to_owned();
        Self::Invalid { message: error.message, remedy }.at(path, error.line)
    }

    /// Returns the error code, and one line that says how to fix the error.
    #[must_use]
    pub fn code_and_remedy(&self) -> (ErrorCode, String) {
        let (code, remedy) = match self {
            // Clients repeat the build for this code, and an open node then takes it.
            Self::Fork(OperationError::Cluster(ClusterError::Refused(Refusal::Closed(_)))) => {
                (ErrorCode::Stopping, "build again once a node is neither cordoned nor draining: finished steps are cached")
            }
            Self::Fork(error) | Self::Operation(error) => return (error.api_code(), error.remedy()),
            Self::ImageCommand(_) => (
                ErrorCode::ProgramNotStarted,
                "fix the image, run another program with `farfork run -d IMAGE PROGRAM`, or build a named template from it",
            ),
            Self::At { cause, .. } | Self::Command { cause, .. } => return cause.code_and_remedy(),
            Self::Download(body) => (ErrorCode::of(&body.code).unwrap_or(ErrorCode::BuildFailed), body.remedy.as_str()),
            Self::Invalid { remedy, .. } => (ErrorCode::BuildFailed, remedy.as_str()),
            Self::Unavailable | Self::BootFiles(_) => (ErrorCode::Host, rootfs::boot_files::HOW_TO_INSTALL),
            Self::Io(error) if error.kind() == io::ErrorKind::StorageFull => {
                (ErrorCode::StoreFull, "free space in the node's data directory, for example with `farfork template prune`")
            }
            Self::Io(_) | Self::Helper(_) => (ErrorCode::Store, "check the node's data directory, memory and log"),
            Self::Context(ContextError::TooLarge) => (ErrorCode::BuildFailed, "exclude files with .dockerignore"),
            Self::Context(_) => (ErrorCode::BuildFailed, "check the path, which is relative to the build context"),
            Self::MachineExited => (ErrorCode::BuildFailed, "`farfork ls --all` shows why; finished steps are cached"),
            Self::Timeout | Self::Replaced(_) => (ErrorCode::BuildFailed, "build again: finished steps are cached"),
            Self::Agent(_) | Self::DiskSpace(_) | Self::NotReady { .. } => {
                (ErrorCode::BuildFailed, "fix the step and build again")
            }
        };
        (code, remedy.to_owned())
    }

    /// Returns the error as the body of an API response.
    #[must_use]
    pub fn body(&self) -> ErrorBody {
        let (code, remedy) = self.code_and_remedy();
        ErrorBody { code: code.as_str().to_owned(), message: self.to_string(), remedy, reason: None, errno: None }
    }
}

impl From<NodeError> for BuildError {
    fn from(error: NodeError) -> Self {
        Self::Operation(error.into())
    }
}

impl From<ClusterError> for BuildError {
    fn from(error: ClusterError) -> Self {
        Self::Operation(error.into())
    }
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
