//! Errors as an HTTP status with the body `{"error":{"code","message","remedy","reason"}}`. docs/reference/errors.md lists the
//! codes.

use ::node::audit::AuditError;
use ::node::{NodeError, metrics};
use api::status::status;
use api::wire::{ErrorAnswer, ErrorBody};
use api::{Denied, ErrorCode};
use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use builds::BuildError;
use membership::OperationError;
use types::Reason;
use types::secret::without_values;

/// Error response of the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    code: ErrorCode,
    message: String,
    remedy: String,
    reason: Option<Reason>,
    errno: Option<i32>,
    closes: bool,
}

impl ApiError {
    /// 400: the body is not JSON of the shape that the route expects.
    #[must_use]
    pub fn bad_json(error: &serde_json::Error) -> Self {
        Self::new(
            ErrorCode::BadJson,
            format!("invalid request body: {}", without_values(&error.to_string())),
            "see GET /v1/openapi.json for the expected body",
        )
    }

    /// 400: a part of the request other than the JSON body is malformed.
    #[must_use]
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::BadRequest, message, "see GET /v1/openapi.json for the parameters of each route")
    }

    /// 404: no such route.
    #[must_use]
    pub fn unknown_route() -> Self {
        let remedy = "GET /v1/openapi.json lists the routes";
        Self::new(ErrorCode::UnknownRoute, "route not found", remedy)
    }

    /// 405: the route does not support the method.
    #[must_use]
    pub fn method_not_allowed() -> Self {
        let remedy = "use one of the methods in the Allow header";
        Self::new(ErrorCode::MethodNotAllowed, "method not allowed for this route", remedy)
    }

    /// 408: the body did not arrive in time.
    #[must_use]
    pub fn slow_request(deadline: std::time::Duration) -> Self {
        let message = format!("the request body did not arrive within {} ms", deadline.as_millis());
        Self::new(ErrorCode::SlowRequest, message, "send the body right after the headers").closing()
    }

    /// 413: the body is too large.
    #[must_use]
    pub fn body_too_large(max_bytes: usize) -> Self {
        let message = format!("the request body is larger than {max_bytes} bytes");
        Self::new(ErrorCode::BodyTooLarge, message, "split it into several requests").closing()
    }

    /// 500: a handler panicked.
    #[must_use]
    pub fn internal() -> Self {
        NodeError::Panicked.into()
    }

    /// Turns the silence of a machine's node into [`ErrorCode::OutcomeUnknown`], since the machine may return to its last save.
    pub(crate) fn into_unknown_outcome(self) -> Self {
        if self.code != ErrorCode::NoAnswer {
            return self;
        }

        let remedy =
            "the machine continues from its last save if its node is lost; check its state before you repeat the request";
        Self::new(ErrorCode::OutcomeUnknown, self.message, remedy)
    }

    fn new(code: ErrorCode, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { code, message: message.into(), remedy: remedy.into(), reason: None, errno: None, closes: false }
    }

    /// Makes the response close the connection, which is unusable because the rest of the body was not read.
    fn closing(self) -> Self {
        Self { closes: true, ..self }
    }

    /// Returns the body of the response.
    #[must_use]
    pub fn body(&self) -> ErrorBody {
        let reason = self.reason.map(|reason| reason.code().to_owned());
        ErrorBody {
            code: self.code.as_str().to_owned(),
            message: self.message.clone(),
            remedy: self.remedy.clone(),
            reason,
            errno: self.errno,
        }
    }
}

impl From<OperationError> for ApiError {
    fn from(error: OperationError) -> Self {
        match error {
            OperationError::Denied(error) => error.into(),
            other => Self {
                reason: other.reason(),
                errno: other.errno(),
                ..Self::new(other.api_code(), other.to_string(), other.remedy())
            },
        }
    }
}

impl From<BuildError> for ApiError {
    fn from(error: BuildError) -> Self {
        if let BuildError::Operation(error) = error {
            return error.into();
        }
        let (code, remedy) = error.code_and_remedy();
        Self::new(code, error.to_string(), remedy)
    }
}

impl From<Denied> for ApiError {
    fn from(error: Denied) -> Self {
        let api_error = Self::new(error.code(), error.to_string(), error.remedy());
        match error {
            Denied::NotLetIn { .. } | Denied::Unknown => api_error.closing(),
            _ => api_error,
        }
    }
}

impl From<AuditError> for ApiError {
    fn from(error: AuditError) -> Self {
        tracing::error!(%error, "audit log failed");
        Self::new(ErrorCode::AuditFailed, error.to_string(), error.remedy())
    }
}

impl From<NodeError> for ApiError {
    fn from(error: NodeError) -> Self {
        Self { reason: error.reason(), ..Self::new(error.code(), error.to_string(), error.remedy()) }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        metrics::failed(self.code);
        let status = status(self.code);
        if status.is_server_error() {
            tracing::error!(code = self.code.as_str(), message = self.message, "request failed");
        } else {
            tracing::debug!(code = self.code.as_str(), message = self.message, "request refused");
        }
        let closes = self.closes;
        let body = ErrorAnswer { error: self.body() };
        let mut response = (status, Json(body)).into_response();
        if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if closes {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}
