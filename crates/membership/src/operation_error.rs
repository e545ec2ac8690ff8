//! Error type of operations.

use std::sync::Arc;

use agent::client::GuestError;
use api::wire::{ErrorBody, Failure};
use api::{Denied, ErrorCode};
use node::NodeError;
use node::peers::PeerError;
use thiserror::Error;
use types::Reason;

use crate::ClusterError;
use crate::peers::CallError;

/// Error codes that are passed on to the client unchanged when another node returns them.
const FORWARDED_CODES: [ErrorCode; 25] = [
    ErrorCode::QuotaExceeded,
    ErrorCode::Exhausted,
    ErrorCode::NoPlace,
    ErrorCode::NoQuorum,
    ErrorCode::OutcomeUnknown,
    ErrorCode::Unreachable,
    ErrorCode::SourceLost,
    ErrorCode::Busy,
    ErrorCode::Stopping,
    ErrorCode::UnknownImage,
    ErrorCode::BadLimit,
    ErrorCode::NotVerifiable,
    ErrorCode::WrongProof,
    ErrorCode::NoNetworkCard,
    ErrorCode::Ended,
    ErrorCode::AmbiguousId,
    ErrorCode::Forbidden,
    ErrorCode::NoAnswer,
    ErrorCode::AuditFailed,
    ErrorCode::NotSigned,
    ErrorCode::Registry,
    ErrorCode::UnknownVolume,
    ErrorCode::VolumeInUse,
    ErrorCode::UnknownNetwork,
    ErrorCode::NetworkElsewhere,
];

/// An error type of one service.
pub trait ServiceError: std::error::Error + Send + Sync + 'static {
    /// Returns the error code that programs match on.
    fn code(&self) -> ErrorCode;

    /// Returns one line that says how to fix the error.
    fn remedy(&self) -> &str;

    /// Returns the Linux error number of the operation in a guest that has failed.
    fn errno(&self) -> Option<i32> {
        None
    }
}

/// Error of an operation. [`code`](OperationError::code) is for other programs, and `Display` for people.
#[derive(Clone, Debug, Error)]
pub enum OperationError {
    /// The caller lacks permission.
    #[error(transparent)]
    Denied(#[from] Denied),
    /// This node refused the request or failed.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The cluster refused the request or failed.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// A trusted node outside the cluster refused the request or failed.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// An error that only one service has.
    #[error("{0}")]
    Service(Arc<dyn ServiceError>),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// An error with a code, a message and a remedy of its own.
    #[error("{1}")]
    Other(ErrorCode, String, String),
    /// Another node returned this error.
    #[error("{}: {}", _0.id, _0.message)]
    Elsewhere(Box<Failure>),
}

impl OperationError {
    /// Creates an error with a message of its own.
    pub fn new(code: ErrorCode, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::Other(code, message.into(), remedy.into())
    }

    /// Returns the error of a service, if it has this type.
    #[must_use]
    pub fn downcast_ref<E: ServiceError>(&self) -> Option<&E> {
        let Self::Service(error) = self else { return None };
        (&**error as &dyn std::error::Error).downcast_ref()
    }

    /// Returns the error code that programs match on.
    #[must_use]
    pub fn code(&self) -> &str {
        match self {
            Self::Elsewhere(failure) => &failure.code,
            _ => self.api_code().as_str(),
        }
    }

    /// Returns the error code for this node's API response. Another node's code becomes [`ErrorCode::Refused`] unless it is in
    /// `FORWARDED_CODES`.
    #[must_use]
    pub fn api_code(&self) -> ErrorCode {
        match self {
            Self::Denied(error) => error.code(),
            Self::Node(error) => error.code(),
            Self::Cluster(error) => error.code(),
            Self::Peer(error) => error.code(),
            Self::Service(error) => error.code(),
            Self::Invalid(_) => ErrorCode::BadRequest,
            Self::Other(code, ..) => *code,
            Self::Elsewhere(failure) => {
                ErrorCode::of(&failure.code).filter(|code| FORWARDED_CODES.contains(code)).unwrap_or(ErrorCode::Refused)
            }
        }
    }

    /// Returns one line that says how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        match self {
            Self::Denied(error) => error.remedy().to_owned(),
            Self::Node(error) => error.remedy(),
            Self::Cluster(error) => error.remedy(),
            Self::Peer(error) => error.remedy(),
            Self::Service(error) => error.remedy().to_owned(),
            Self::Invalid(_) => "correct the request; see the command's --help, or for HTTP, GET /v1/openapi.json".to_owned(),
            Self::Other(.., remedy) => remedy.clone(),
            Self::Elsewhere(failure) => failure.remedy.clone(),
        }
    }

    /// Returns the reason why a machine ended, if that caused the error.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::Node(error) => error.reason(),
            Self::Cluster(ClusterError::MachineLost { .. }) => Some(Reason::NodeLost),
            Self::Elsewhere(failure) => failure.reason.as_deref()?.parse().ok(),
            Self::Peer(PeerError::Refused { said, .. }) => said.reason.as_deref()?.parse().ok(),
            Self::Denied(_) | Self::Cluster(_) | Self::Peer(_) | Self::Service(_) | Self::Invalid(_) | Self::Other(..) => None,
        }
    }

    /// Returns the Linux error number, if an operation in a guest has failed.
    #[must_use]
    pub fn errno(&self) -> Option<i32> {
        let Self::Service(error) = self else { return None };
        error.errno()
    }

    /// Returns the error as the body of an API response.
    #[must_use]
    pub fn body(&self) -> ErrorBody {
        let reason = self.reason().map(|reason| reason.code().to_owned());
        ErrorBody {
            code: self.code().to_owned(),
            message: self.to_string(),
            remedy: self.remedy(),
            reason,
            errno: self.errno(),
        }
    }

    /// Converts the error into an entry in the failure list of a batch response. `id` names the item that failed.
    #[must_use]
    pub fn of(&self, id: String) -> Failure {
        self.body().of(id)
    }
}

/// Returns whether an error code means that there is no capacity for another machine.
#[must_use]
pub fn is_out_of_capacity(code: &str) -> bool {
    matches!(ErrorCode::of(code), Some(ErrorCode::NoPlace | ErrorCode::Exhausted))
}

impl From<CallError> for OperationError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Cluster(error) => error.into(),
            CallError::Remote { node, error, .. } => Self::Elsewhere(Box::new(error.of(format!("node {node}")))),
        }
    }
}

impl<E: ServiceError> From<E> for OperationError {
    fn from(error: E) -> Self {
        Self::Service(Arc::new(error))
    }
}

impl From<GuestError> for OperationError {
    fn from(error: GuestError) -> Self {
        let code = match error {
            GuestError::Failed(failed) if failed.errno == api::client::UNSAVED_ERRNO => {
                return Self::new(ErrorCode::OutcomeUnknown, failed.message, "check the machine before you repeat the request");
            }
            GuestError::Gone => ErrorCode::Ended,
            GuestError::TooLong | GuestError::Refused(_) => ErrorCode::BadRequest,
            _ => ErrorCode::Guest,
        };
        Self::new(code, format!("{:.1000}", error.to_string()), error.remedy())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_on_another_node_is_not_a_refusal() {
        let there = OperationError::new(ErrorCode::OutcomeUnknown, "timed out", "retry").of("node-1".to_owned());
        assert_eq!(OperationError::Elsewhere(Box::new(there)).api_code(), ErrorCode::OutcomeUnknown);
    }
}
