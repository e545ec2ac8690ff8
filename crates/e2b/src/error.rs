//! Errors in the form that SDKs read, and parsing of request bodies. No response is a 503 or 504, since SDKs would retry a
//! request that may already have been carried out.

use std::fmt::Display;
use std::time::Duration;

use agent::client::GuestError;
use agent::sandbox::NO_USER;
use api::status::status;
use api::{Denied, ErrorCode};
use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Query, Request};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use machines::fork::NatForkError;
use machines::guest::AgentError;
use membership::ClusterError;
use membership::OperationError;
use membership::operation_error::is_out_of_capacity;
use node::NodeError;
use node::audit::AuditError;
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use types::secret::without_values;

/// Maximum size of a request message in bytes, and the timeout for reading it. File uploads are exempt.
pub(crate) const MESSAGE_BYTES_MAX: usize = 16 << 20;
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Error response to an SDK.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    /// ID and port of the sandbox that could not be reached.
    pub(crate) of: Option<(String, u16)>,
    /// Whether the request has changed nothing, and may succeed a moment later.
    pub(crate) should_retry: bool,
}

impl Refusal {
    pub(crate) fn new(status: StatusCode, message: impl Display) -> Self {
        Self { status, message: message.to_string(), of: None, should_retry: false }
    }

    /// Translates an error of farfork's API. All server errors become 500, which SDKs do not retry.
    fn of_code(code: ErrorCode, message: &dyn Display, remedy: &str) -> Self {
        let status = match code {
            ErrorCode::Ended => StatusCode::NOT_FOUND,
            code if status(code).is_server_error() => StatusCode::INTERNAL_SERVER_ERROR,
            code => status(code),
        };
        Self::new(status, format!("{message} ({}); {remedy}", code.as_str()))
    }

    pub(crate) fn bad(message: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn not_found(what: impl Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("{what} not found"))
    }

    pub(crate) fn unsupported(what: impl Display) -> Self {
        Self::bad(format!("farfork does not support {what}"))
    }

    /// Returns the error for a lack of capacity. Keep the status 429 and the wording: Harbor, a program that uses the SDKs,
    /// matches on both to decide whether to wait for capacity.
    pub(crate) fn full(cause: impl Display) -> Self {
        let message = format!("the cluster has reached its maximum number of concurrent sandboxes: {cause}");
        Self { should_retry: true, ..Self::new(StatusCode::TOO_MANY_REQUESTS, message) }
    }

    /// Translates the error of a sandbox that could not be started or resumed.
    pub(crate) fn of_start(error: OperationError) -> Self {
        let has_room_code = is_out_of_capacity(error.code()) || error.api_code() == ErrorCode::QuotaExceeded;
        // The loss of a template or of a paused sandbox has the same error code as a full cluster. Tell them apart, since
        // waiting helps only with a full cluster.
        let is_lost = matches!(&error, OperationError::Cluster(cause) if !matches!(cause, ClusterError::NoPlace { .. }));
        let refusal = Self::from(error);
        match (has_room_code, is_lost) {
            (true, false) => Self::full(refusal.message),
            (true, true) => Self { status: StatusCode::FAILED_DEPENDENCY, ..refusal },
            (false, _) => refusal,
        }
    }

    /// Returns the error for traffic to a sandbox that is not running. Keep the wording of the message, since SDKs match on it.
    pub(crate) fn gone() -> Self {
        Self::new(StatusCode::BAD_GATEWAY, "The sandbox was not found")
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.status == StatusCode::BAD_GATEWAY
    }

    /// Prefixes the error message with `what`, the name of the file or program concerned.
    pub(crate) fn about(self, what: impl Display) -> Self {
        if self.is_gone() { self } else { Self { message: format!("{what}: {}", self.message), ..self } }
    }

    pub(crate) fn body(&self) -> Value {
        let mut body = json!({ "code": self.status.as_u16(), "message": self.message });
        if let Some((id, port)) = &self.of {
            (body["sandboxId"], body["port"]) = (json!(id), json!(port));
        }
        body
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        if self.status == StatusCode::INTERNAL_SERVER_ERROR {
            tracing::warn!(message = self.message, "request from an E2B SDK failed");
        }

        // The header overrides an SDK's own choice.
        let body = Json(self.body());
        if self.should_retry {
            return (self.status, [("should-retry", "true"), ("retry-after", "1")], body).into_response();
        }
        (self.status, [("should-retry", "false")], body).into_response()
    }
}

impl From<OperationError> for Refusal {
    fn from(error: OperationError) -> Self {
        Self::of_code(error.api_code(), &error, &error.remedy())
    }
}

impl From<NodeError> for Refusal {
    fn from(error: NodeError) -> Self {
        OperationError::from(error).into()
    }
}

impl From<Denied> for Refusal {
    fn from(error: Denied) -> Self {
        OperationError::from(error).into()
    }
}

impl From<AuditError> for Refusal {
    fn from(error: AuditError) -> Self {
        Self::of_code(ErrorCode::AuditFailed, &error, error.remedy())
    }
}

impl From<NatForkError> for Refusal {
    fn from(error: NatForkError) -> Self {
        match error {
            NatForkError::NatNodesFull => Self::full(
                "no node with internet access for guests has room; with allow_internet_access=False any node will do",
            ),
            NatForkError::Fork(error) => Self::of_start(error),
        }
    }
}

impl From<AgentError> for Refusal {
    fn from(error: AgentError) -> Self {
        match error {
            AgentError::Guest(error) => error.into(),
            other => Self::bad(other),
        }
    }
}

impl From<GuestError> for Refusal {
    fn from(error: GuestError) -> Self {
        const STATUSES: [(Errno, StatusCode); 5] = [
            (Errno::NOENT, StatusCode::NOT_FOUND),
            (Errno::SRCH, StatusCode::NOT_FOUND),
            (Errno::EXIST, StatusCode::CONFLICT),
            (Errno::AGAIN, StatusCode::TOO_MANY_REQUESTS),
            (Errno::NOSPC, StatusCode::INSUFFICIENT_STORAGE),
        ];
        match error {
            GuestError::Gone => Self::gone(),
            GuestError::Failed(failed) if failed.errno == NO_USER => {
                Self::new(StatusCode::UNAUTHORIZED, "the sandbox has no such user")
            }
            GuestError::Failed(failed) => {
                let known = STATUSES.iter().find(|(errno, _)| errno.raw_os_error() == failed.errno);
                Self::new(known.map_or(StatusCode::BAD_REQUEST, |(_, status)| *status), failed)
            }
            GuestError::Refused(message) => Self::bad(message),
            other => Self::bad(format!("{other}; {}", other.remedy())),
        }
    }
}

/// Extractor for a JSON body. Unknown fields are ignored, since each SDK release adds some.
pub(crate) struct JsonBody<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = Refusal;

    async fn from_request(request: Request, _: &S) -> Result<Self, Refusal> {
        parse_json(&read_body(request.into_body()).await?).map(Self)
    }
}

pub(crate) async fn read_body(body: Body) -> Result<Bytes, Refusal> {
    let read = tokio::time::timeout(MESSAGE_TIMEOUT, axum::body::to_bytes(body, MESSAGE_BYTES_MAX)).await;
    let read = read.map_err(|_| Refusal::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body"))?;
    read.map_err(|_| Refusal::bad(format!("the request body is incomplete, or larger than {MESSAGE_BYTES_MAX} bytes")))
}

/// Parses a JSON body. An empty body counts as `{}`.
pub(crate) fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refusal> {
    let value = serde_json::from_slice(if bytes.is_empty() { b"{}" } else { bytes });
    value.map_err(|error| Refusal::bad(format!("invalid request body: {}", without_values(&error.to_string()))))
}

pub(crate) fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, Refusal> {
    Query::try_from_uri(uri).map(|Query(query)| query).map_err(|error| Refusal::bad(error.body_text()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cluster_is_a_429_and_a_lost_template_is_not() {
        let here = OperationError::from(ClusterError::NoPlace { count: 1, left: 1, why: "node-1 is full".to_owned() });
        let elsewhere = OperationError::Elsewhere(Box::new(here.of("node-1".to_owned())));
        for refusal in [here, elsewhere].map(Refusal::of_start) {
            assert_eq!(refusal.status, StatusCode::TOO_MANY_REQUESTS);
            assert!(refusal.message.contains("maximum number of concurrent") && refusal.message.contains("node-1 is full"));
        }
        assert_eq!(Refusal::of_start(ClusterError::ImageLost.into()).status, StatusCode::FAILED_DEPENDENCY);
    }

    #[test]
    fn sdks_are_told_to_retry_only_if_there_is_no_room() {
        let full = Refusal::full("node-1 is full").into_response();
        assert_eq!(full.headers()["should-retry"], "true");
        assert_eq!(full.headers()["retry-after"], "1");

        let failed = Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "the outcome is unknown").into_response();
        assert_eq!(failed.headers()["should-retry"], "false");
    }
}
