//! Errors, with the status codes that Docker's clients distinguish.

use std::{fmt, io};

use agent::client::GuestError;
use api::ErrorCode;
use api::client::ClientError;
use hyper::StatusCode;

pub(crate) type Result<T> = std::result::Result<T, Error>;

#[derive(Clone, Debug, derive_more::Display)]
#[display("{message}")]
pub(crate) struct Error {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    /// The cluster's code, if the error is the cluster's.
    pub(crate) code: Option<ErrorCode>,
    /// The errno, if the error is a guest's.
    pub(crate) errno: Option<i32>,
    /// Whether the connection to a guest has ended, as it does when its machine moves.
    pub(crate) is_disconnected: bool,
}

impl Error {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into(), code: None, errno: None, is_disconnected: false }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    pub(crate) fn unsupported(what: impl fmt::Display) -> Self {
        Self::invalid(format!("farfork does not support {what}"))
    }

    pub(crate) fn is(&self, code: ErrorCode) -> bool {
        self.code == Some(code)
    }

    /// Returns whether a machine no longer exists.
    pub(crate) fn is_gone(&self) -> bool {
        self.is(ErrorCode::Ended) || self.is(ErrorCode::UnknownMachine)
    }
}

/// The cluster's status is dropped: a client would take its 404 or 409 to be about the container.
impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        let body = error.body();
        Self { code: ErrorCode::of(&body.code), ..Self::failed(format!("{} (try: {})", body.message, body.remedy)) }
    }
}

impl From<GuestError> for Error {
    fn from(error: GuestError) -> Self {
        match error {
            GuestError::Failed(failed) => Self { errno: Some(failed.errno), ..Self::failed(failed.message) },
            other => Self { is_disconnected: matches!(other, GuestError::Gone), ..Self::failed(other.to_string()) },
        }
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::failed(error.to_string())
    }
}

/// Runs work that blocks on files.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Error::failed(error.to_string()))?
}
