//! Middleware that records requests in the audit log.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use ::node::audit::{Asked, Audit, AuditError};
use api::{Caller, Who};
use axum::extract::{Request, State as Shared};
use axum::http::{Extensions, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::error::ApiError;

/// Minimum interval between two entries for refused requests of unauthenticated clients.
const UNAUTHENTICATED_INTERVAL: Duration = Duration::from_secs(1);

/// The object that a request acts on, as recorded in its audit entry. A handler sets it if the URL path does not name the
/// object.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuditSubject(Arc<OnceLock<String>>);

impl AuditSubject {
    pub(crate) fn set(&self, subject: impl FnOnce() -> String) {
        self.0.get_or_init(subject);
    }
}

/// Tells a handler that its client has disconnected. A request that changes something otherwise runs to its end.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientGone(CancellationToken);

impl ClientGone {
    pub(crate) fn is_set(&self) -> bool {
        self.0.is_cancelled()
    }

    /// Runs `work` until the client disconnects.
    pub(crate) async fn cancels<T>(&self, work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
        self.0.run_until_cancelled(work).await.unwrap_or_else(|| Err(ApiError::bad_request("the client has disconnected")))
    }
}

/// Writer of the audit log, for the API and the E2B gateway. It records nothing until a log is attached.
#[derive(Debug, Default)]
pub(crate) struct Auditor {
    log: OnceLock<Audit>,
    /// Time of the last entry for an unauthenticated client, and the number of entries omitted since.
    unauthenticated: Mutex<Option<(Instant, u64)>>,
}

impl Auditor {
    pub(crate) fn attach(&self, log: Audit) {
        self.log.get_or_init(|| log);
    }

    pub(crate) fn log(&self) -> Option<&Audit> {
        self.log.get()
    }

    /// Limits the rate of entries for unauthenticated clients, and counts the omitted ones.
    fn should_record_unauthenticated(&self) -> bool {
        let mut last = self.unauthenticated.lock();
        match &mut *last {
            Some((since, left_out)) if since.elapsed() < UNAUTHENTICATED_INTERVAL => {
                *left_out += 1;
                false
            }
            last => {
                if let Some((_, left_out @ 1..)) = last {
                    tracing::warn!(left_out, "refused requests of unauthenticated clients were omitted from the audit log");
                }
                *last = Some((Instant::now(), 0));
                true
            }
        }
    }
}

impl e2b::AuditLog for Auditor {
    fn check(&self) -> Result<(), AuditError> {
        let Some(log) = self.log() else { return Ok(()) };
        log.check().inspect_err(|error| tracing::error!(%error, "audit log failed"))
    }

    fn record(self: Arc<Self>, request: Request, next: Next) -> BoxFuture<'static, Response> {
        Box::pin(record(Shared(self), request, next))
    }

    fn set_subject(&self, extensions: &Extensions, subject: String) {
        if let Some(about) = extensions.get::<AuditSubject>() {
            about.set(|| subject);
        }
    }
}

/// Records each request that may change something, and each that is refused with 401 or 403.
pub(crate) async fn record(Shared(auditor): Shared<Arc<Auditor>>, mut request: Request, next: Next) -> Response {
    let about = AuditSubject::default();
    request.extensions_mut().insert(about.clone());
    let gone = ClientGone::default();
    let _on_drop = gone.0.clone().drop_guard();
    request.extensions_mut().insert(gone);
    let Some(log) = auditor.log().cloned() else { return next.run(request).await };
    let caller: Caller = request.extensions().get::<Caller>().expect("the connection adds the caller to each request").clone();
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    // Requests between nodes about running tasks need no audit entry: no user sent them, and the job's submission is already
    // recorded.
    let is_between_nodes = path.starts_with("/v1/between/") && matches!(caller.who, Who::Node(_));
    let is_terminal = path.starts_with("/v1/machines/") && path.ends_with("/terminal");
    let is_change = (method != Method::GET || is_terminal) && !is_between_nodes;
    if is_change && let Err(error) = log.check() {
        return ApiError::from(error).into_response();
    }
    let handling = async move {
        let response = next.run(request).await;
        let status = response.status();
        let is_refused = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        if caller.rights.is_none() && is_refused && !auditor.should_record_unauthenticated() {
            return response;
        }
        if is_change || is_refused {
            let entry = Asked {
                who: caller.who.to_string(),
                tenant: caller.tenant().map(ToString::to_string),
                method: method.to_string(),
                path,
                about: about.0.get().cloned(),
                status: status.as_u16(),
            };
            // The request has already been carried out, so a failed audit write can only be logged. `log.check()` above will
            // then refuse the next request that changes anything.
            if let Err(error) = log.write(entry) {
                tracing::error!(%error, remedy = error.remedy(), "cannot write a request to the audit log");
            }
        }
        response
    };
    if !is_change {
        return handling.await;
    }
    // Run in a separate task, so that a change completes and is recorded even if its client disconnects.
    tokio::spawn(handling.in_current_span()).await.unwrap_or_else(|_| ApiError::internal().into_response())
}
