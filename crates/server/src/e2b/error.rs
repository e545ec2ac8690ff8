//! Refusals as SDKs read them, and bodies of requests. No answer is a 503 or 504: SDKs would repeat what may have been done.

use std::fmt::Display;
use std::time::Duration;

use ::node::NodeError;
use ::node::guest::words::GuestError;
use agent::sandbox::NO_USER;
use api::{Denied, ErrorCode};
use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Query, Request};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use coordinator::ClusterError;
use coordinator::operations::OperationError;
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use types::secret::without_values;

use crate::{ApiError, status};

/// The most bytes of a message, and how long it may take to come. Files are no messages.
pub(super) const MESSAGE_BYTES_MAX: usize = 16 << 20;
const MESSAGE_WITHIN: Duration = Duration::from_secs(60);

/// Why a request was not carried out.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    pub(super) status: StatusCode,
    pub(super) message: String,
    /// The sandbox and port that were not reached.
    pub(super) of: Option<(String, u16)>,
}

impl Refusal {
    pub(super) fn new(status: StatusCode, message: impl Display) -> Self {
        Self { status, message: message.to_string(), of: None }
    }

    pub(super) fn bad(message: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(super) fn not_found(what: impl Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("{what} not found"))
    }

    pub(super) fn unsupported(what: impl Display) -> Self {
        Self::bad(format!("farfork does not support {what}"))
    }

    /// For a sandbox that finds no room. Harbor waits for room only after a 429 with these words.
    pub(super) fn full(cause: impl Display) -> Self {
        let message = format!("the cluster has reached its maximum number of concurrent sandboxes: {cause}");
        Self::new(StatusCode::TOO_MANY_REQUESTS, message)
    }

    /// For a sandbox that could not be started or resumed.
    pub(super) fn of_start(error: OperationError) -> Self {
        let has_room_code = is_lack_of_room(error.code());
        // A template or paused sandbox that no node has shares its code with a full cluster, but waiting does not help.
        let is_lost = matches!(&error, OperationError::Cluster(cause) if !matches!(cause, ClusterError::NoPlace { .. }));
        let refusal = Self::from(error);
        match (has_room_code, is_lost) {
            (true, false) => Self::full(refusal.message),
            (true, true) => Self { status: StatusCode::FAILED_DEPENDENCY, ..refusal },
            (false, _) => refusal,
        }
    }

    /// For traffic to a sandbox that does not run. SDKs look for these words.
    pub(super) fn gone() -> Self {
        Self::new(StatusCode::BAD_GATEWAY, "The sandbox was not found")
    }

    pub(super) fn is_gone(&self) -> bool {
        self.status == StatusCode::BAD_GATEWAY
    }

    /// The same, saying which file or program it is about.
    pub(super) fn about(self, what: impl Display) -> Self {
        if self.is_gone() { self } else { Self { message: format!("{what}: {}", self.message), ..self } }
    }

    pub(super) fn body(&self) -> Value {
        let mut body = json!({ "code": self.status.as_u16(), "message": self.message });
        if let Some((id, port)) = &self.of {
            (body["sandboxId"], body["port"]) = (json!(id), json!(port));
        }
        body
    }
}

pub(super) fn is_lack_of_room(code: &str) -> bool {
    matches!(ErrorCode::of(code), Some(ErrorCode::NoPlace | ErrorCode::Exhausted))
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        if self.status == StatusCode::INTERNAL_SERVER_ERROR {
            tracing::warn!(message = self.message, "a request of an SDK failed");
        }
        (self.status, [("should-retry", "false")], Json(self.body())).into_response()
    }
}

impl From<ApiError> for Refusal {
    fn from(error: ApiError) -> Self {
        let status = match error.code() {
            ErrorCode::Ended => StatusCode::NOT_FOUND,
            code if status(code).is_server_error() => StatusCode::INTERNAL_SERVER_ERROR,
            code => status(code),
        };
        let said = error.body();
        Self::new(status, format!("{} ({}); {}", said.message, said.code, said.remedy))
    }
}

macro_rules! as_the_api_has_it {
    ($($error:ty),*) => {$(
        impl From<$error> for Refusal {
            fn from(error: $error) -> Self {
                ApiError::from(error).into()
            }
        }
    )*};
}
as_the_api_has_it!(OperationError, ClusterError, NodeError, Denied);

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

/// A JSON body. Fields that are not known are skipped: each release of the SDKs adds some.
pub(super) struct Asked<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Asked<T> {
    type Rejection = Refusal;

    async fn from_request(request: Request, _: &S) -> Result<Self, Refusal> {
        parsed(&whole(request.into_body()).await?).map(Self)
    }
}

pub(super) async fn whole(body: Body) -> Result<Bytes, Refusal> {
    let read = tokio::time::timeout(MESSAGE_WITHIN, axum::body::to_bytes(body, MESSAGE_BYTES_MAX)).await;
    let read = read.map_err(|_| Refusal::new(StatusCode::REQUEST_TIMEOUT, "the body did not come in time"))?;
    read.map_err(|_| Refusal::bad(format!("the body broke off, or has more than {MESSAGE_BYTES_MAX} bytes")))
}

/// Nothing at all is as good as `{}`.
pub(super) fn parsed<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refusal> {
    let value = serde_json::from_slice(if bytes.is_empty() { b"{}" } else { bytes });
    value.map_err(|error| Refusal::bad(format!("the body: {}", without_values(&error.to_string()))))
}

pub(super) fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, Refusal> {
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
}
