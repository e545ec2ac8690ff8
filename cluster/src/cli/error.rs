//! Errors of subcommands, with their error codes, remedies and exit codes.

use std::io;
use std::path::PathBuf;

use thiserror::Error;
use types::ExitCode as Code;

use super::contexts::ContextError;
use super::paths::PathError;
use agent::client::GuestError;
use api::client::{ClientError, UNSAVED_ERRNO};
use api::wire::ErrorBody;
use rootfs::RootfsError;

/// Reason why a subcommand failed.
#[derive(Debug, Error)]
pub enum CliError {
    /// The node is unreachable or rejected the request.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// No default location could be determined for a file or directory.
    #[error(transparent)]
    Path(#[from] PathError),
    /// A context cannot be used.
    #[error(transparent)]
    Context(#[from] ContextError),
    /// The arguments are invalid or conflict.
    #[error("{message}")]
    Usage {
        /// Description of the problem.
        message: String,
        /// Suggested fix.
        remedy: String,
    },
    /// An input file cannot be read.
    #[error("cannot read {}: {source}", file.display())]
    Input {
        /// Path of the file.
        file: PathBuf,
        /// Underlying error.
        source: io::Error,
    },
    /// An output path cannot be written.
    #[error("cannot write {}: {source}", file.display())]
    Write {
        /// Path of the destination.
        file: PathBuf,
        /// Underlying error.
        source: io::Error,
    },
    /// The copy of a directory failed after it had started. Has the codes and the remedy of its cause.
    #[error("{0}; any files that were already copied completely remain in the destination")]
    PartialCopy(Box<CliError>),
    /// The root file system could not be built.
    #[error(transparent)]
    Rootfs(#[from] RootfsError),
    /// An operation in a guest failed.
    #[error(transparent)]
    Guest(#[from] GuestError),
    /// An error that only one subcommand can produce.
    #[error("{0}")]
    Command(Box<dyn CommandError>),
    /// The subcommand has found that it cannot succeed.
    #[error("{}", _0.message)]
    Refused(Box<ErrorBody>),
    /// A thread, timer or signal handler could not be set up.
    #[error("cannot set up the process: {0}")]
    Runtime(io::Error),
    /// The reader of stdout has closed it. This ends a subcommand as SIGPIPE would: without a message, and with exit code 141.
    #[error("stdout is closed")]
    Closed,
    /// Stdout cannot be written.
    #[error("cannot write to stdout: {0}")]
    Print(io::Error),
}

/// An error that a subcommand defines for itself. It converts into [`CliError`] with `?`.
pub trait CommandError: std::error::Error + Send + Sync + 'static {
    /// Returns the error code for `--output json`.
    fn code(&self) -> &'static str;

    /// Returns a one-line suggestion for fixing the error.
    fn remedy(&self) -> String;

    /// Returns the process exit code.
    fn exit_code(&self) -> Code;
}

impl<E: CommandError> From<E> for CliError {
    fn from(error: E) -> Self {
        Self::Command(Box::new(error))
    }
}

impl CliError {
    pub(crate) fn refused(code: &str, message: String, remedy: &str) -> Self {
        Self::Refused(Box::new(ErrorBody::new(code, message, remedy)))
    }

    /// Returns the subcommand's own error, if it has type `E`.
    #[must_use]
    pub fn downcast_ref<E: CommandError>(&self) -> Option<&E> {
        let Self::Command(error) = self else { return None };
        let error: &(dyn std::error::Error + 'static) = &**error;
        error.downcast_ref()
    }

    pub(crate) fn code(&self) -> Code {
        match self {
            Self::Client(error) => error.exit_code(),
            Self::Command(error) => error.exit_code(),
            Self::Rootfs(error) => error.exit_code(),
            Self::PartialCopy(error) => error.code(),
            Self::Path(_) => Code::Usage,
            Self::Input { .. } | Self::Write { .. } | Self::Usage { .. } | Self::Context(_) => Code::Usage,
            Self::Refused(_) | Self::Runtime(_) | Self::Closed | Self::Print(_) | Self::Guest(_) => Code::Refused,
        }
    }

    /// Returns the error in the API's format, so that scripts need only one parser.
    pub(crate) fn body(&self) -> ErrorBody {
        let (code, remedy) = match self {
            Self::Client(error) => return error.body(),
            Self::PartialCopy(error) => return ErrorBody { message: self.to_string(), ..error.body() },
            Self::Refused(body) => return (**body).clone(),
            Self::Path(error) => ("NO_PATH", error.remedy().to_owned()),
            Self::Context(error) => ("CONTEXT", error.remedy()),
            Self::Command(error) => (error.code(), error.remedy()),
            Self::Usage { remedy, .. } => ("USAGE", remedy.clone()),
            Self::Input { .. } => ("INPUT", "check that the file exists and that this user may read it".to_owned()),
            Self::Write { .. } => ("INPUT", "choose a path that this user may write to, on a disk with free space".to_owned()),
            Self::Rootfs(error) => ("ROOTFS", error.remedy()),
            Self::Guest(GuestError::Failed(failed)) if failed.errno == UNSAVED_ERRNO => {
                ("OUTCOME_UNKNOWN", "check the machine's state before you repeat the command".to_owned())
            }
            Self::Guest(error) => ("GUEST", error.remedy().to_owned()),
            Self::Runtime(_) => {
                ("RUNTIME", "check the limits on processes and file descriptors with `farfork doctor`".to_owned())
            }
            Self::Closed | Self::Print(_) => ("STDOUT", "check the destination of stdout, and free space there".to_owned()),
        };
        ErrorBody::new(code, self.to_string(), remedy)
    }
}
