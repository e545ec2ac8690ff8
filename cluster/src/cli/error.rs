//! Why a verb failed: the message for people, the error for scripts, and the exit code.

use std::io;
use std::path::PathBuf;

use thiserror::Error;
use types::ExitCode as Code;

use super::contexts::ContextError;
use super::paths::PathError;
use ::node::audit::AuditError;
use ::node::guest::words::GuestError;
use ::node::quic::JoinError;
use ::node::{DataError, NodeError, TrustError};
use api::client::ClientError;
use api::wire::ErrorBody;
use coordinator::member;
use coordinator::member::files::PlaceError;
use rootfs::RootfsError;
use server::daemon::StartError;

/// Why a verb failed.
#[derive(Debug, Error)]
pub enum CliError {
    /// The node could not be asked, or refused.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// There is no default for a path.
    #[error(transparent)]
    Path(#[from] PathError),
    /// The node's data directory.
    #[error(transparent)]
    Data(#[from] DataError),
    /// The node's certificate, or its port.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The node's part in a cluster.
    #[error(transparent)]
    Place(#[from] PlaceError),
    /// The node was not let into a cluster.
    #[error(transparent)]
    NotLetIn(#[from] member::join::JoinError),
    /// The node's place among others.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// A context cannot be used.
    #[error(transparent)]
    Context(#[from] ContextError),
    /// The audit log cannot be read or written.
    #[error(transparent)]
    Audit(#[from] AuditError),
    /// Arguments that make no sense together.
    #[error("{message}")]
    Usage {
        /// What is wrong.
        message: String,
        /// What to do about it.
        remedy: String,
    },
    /// A file that the command line names.
    #[error("{} cannot be read: {source}", file.display())]
    Input {
        /// The file.
        file: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// A destination that the command line names.
    #[error("{} cannot be written: {source}", file.display())]
    Write {
        /// The destination.
        file: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// No root file system could be made of what was named.
    #[error(transparent)]
    Rootfs(#[from] RootfsError),
    /// A guest did not do as it was asked.
    #[error(transparent)]
    Guest(#[from] GuestError),
    /// An error that only one subcommand can produce.
    #[error("{0}")]
    Command(Box<dyn CommandError>),
    /// Threads, timers or signals could not be had.
    #[error("the process cannot be set up: {0}")]
    Runtime(io::Error),
    /// Nobody reads stdout any more.
    #[error("stdout is closed")]
    Closed,
    /// Stdout cannot be written.
    #[error("stdout cannot be written: {0}")]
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

    /// Returns the reason code, if the error is caused by a machine or image that failed.
    fn reason(&self) -> Option<String> {
        None
    }
}

impl<E: CommandError> From<E> for CliError {
    fn from(error: E) -> Self {
        Self::Command(Box::new(error))
    }
}

impl CommandError for StartError {
    fn code(&self) -> &'static str {
        StartError::code(self)
    }

    fn remedy(&self) -> String {
        StartError::remedy(self)
    }

    fn exit_code(&self) -> Code {
        StartError::exit_code(self)
    }
}

impl From<TrustError> for CliError {
    fn from(error: TrustError) -> Self {
        Self::Node(error.into())
    }
}

impl CliError {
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
            Self::Path(_) => Code::Usage,
            Self::NotLetIn(member::join::JoinError::Refused { .. } | member::join::JoinError::Clocks { .. }) => Code::Refused,
            Self::NotLetIn(_) => Code::Unreachable,
            Self::Closed => Code::Ok,
            Self::Input { .. } | Self::Write { .. } | Self::Usage { .. } | Self::Context(_) => Code::Usage,
            Self::Data(_)
            | Self::Join(_)
            | Self::Place(_)
            | Self::Node(_)
            | Self::Audit(_)
            | Self::Runtime(_)
            | Self::Print(_)
            | Self::Guest(_) => Code::Refused,
        }
    }

    /// The same shape as the API's, so that scripts read one.
    pub(crate) fn body(&self) -> ErrorBody {
        let reason = if let Self::Command(error) = self { error.reason() } else { None };
        let (code, remedy) = match self {
            Self::Client(error) => return error.body(),
            Self::Path(error) => ("NO_PATH", error.remedy().to_owned()),
            Self::Data(error) => ("DATA_DIRECTORY", error.remedy().to_owned()),
            Self::Join(error) => ("NETWORK", error.remedy()),
            Self::Place(error) => ("CLUSTER", error.remedy().to_owned()),
            Self::NotLetIn(error) => (error.code(), error.remedy()),
            Self::Node(error) => (error.code().as_str(), error.remedy()),
            Self::Context(error) => ("CONTEXT", error.remedy()),
            Self::Audit(error) => ("AUDIT", error.remedy().to_owned()),
            Self::Command(error) => (error.code(), error.remedy()),
            Self::Usage { remedy, .. } => ("USAGE", remedy.clone()),
            Self::Input { .. } => ("INPUT", "name one that this user may read".to_owned()),
            Self::Write { .. } => ("INPUT", "name a place that this user may write to, and that has room".to_owned()),
            Self::Rootfs(error) => ("ROOTFS", error.remedy()),
            Self::Guest(error) => ("GUEST", error.remedy().to_owned()),
            Self::Runtime(_) => ("RUNTIME", "look at the limits of processes and descriptors (`farfork doctor`)".to_owned()),
            Self::Closed | Self::Print(_) => ("STDOUT", "make room where stdout leads to".to_owned()),
        };
        ErrorBody { code: code.to_owned(), message: self.to_string(), remedy, reason }
    }
}
