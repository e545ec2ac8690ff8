//! Extractors for the parts of a request, with limits on size and time, and strict JSON parsing.

use std::time::Duration;

use ::node::NodeError;
use axum::body::Bytes;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::header;
use axum::http::request::Parts;
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;
use tokio::sync::OwnedSemaphorePermit;

use super::app::{App, LARGE_BODIES_MAX};
use super::error::ApiError;
use super::names::Resolved;

/// JSON body, which only a resume and a checkpoint may omit. The content type is ignored, since anything else is refused anyway.
pub struct JsonBody<T>(pub T);

impl<T: DeserializeOwned> FromRequest<App> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &App) -> Result<Self, ApiError> {
        let limits = app.limits();
        // Elsewhere `{}` removes a quota or a lifetime, which an unset shell variable must not do.
        let is_optional = ["/resume", "/checkpoint"].iter().any(|end| request.uri().path().ends_with(end));
        let bytes = read(request, limits.body_bytes_max, limits.read_timeout).await?;
        serde_json::from_slice(if bytes.is_empty() && is_optional { b"{}" } else { &bytes })
            .map(Self)
            .map_err(|error| ApiError::bad_json(&error))
    }
}

/// Like [`JsonBody`], for a body that may be large, such as a job with its inputs and files. Only a few such requests are
/// handled at once. This request counts towards that limit until the permit is dropped.
pub struct LargeJsonBody<T>(pub T, pub Option<OwnedSemaphorePermit>);

/// Maximum size of a large body, in bytes.
pub const LARGE_BODY_BYTES_MAX: usize = 64 << 20;
/// Timeout for reading a large body.
const LARGE_BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time that a request with a large body waits for its turn to be handled.
const LARGE_BODY_SLOT_TIMEOUT: Duration = Duration::from_secs(30);

impl<T: DeserializeOwned + Send + 'static> FromRequest<App> for LargeJsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &App) -> Result<Self, ApiError> {
        let limits = app.limits();
        if content_length(&request).is_some_and(|bytes| bytes <= limits.body_bytes_max) {
            let JsonBody(value) = JsonBody::from_request(request, app).await?;
            return Ok(Self(value, None));
        }
        let turn = tokio::time::timeout(LARGE_BODY_SLOT_TIMEOUT, app.large_body_slot()).await;
        let turn = turn.map_err(|_| NodeError::Busy { queued: LARGE_BODIES_MAX })?;
        let bytes = read(request, LARGE_BODY_BYTES_MAX, LARGE_BODY_TIMEOUT).await?;
        // Parse on a blocking thread: the largest bodies take tenths of a second, which would stall the async runtime.
        let parsed = tokio::task::spawn_blocking(move || serde_json::from_slice(&bytes)).await;
        let value = parsed.map_err(|_| ApiError::internal())?.map_err(|error| ApiError::bad_json(&error))?;
        Ok(Self(value, Some(turn)))
    }
}

/// Reads a request body from another node. Uses `LARGE_BODY_TIMEOUT`, because job outputs and payloads are large and links may
/// be slow.
pub(super) async fn read_large_body(request: Request, bytes_max: usize) -> Result<Bytes, ApiError> {
    read(request, bytes_max, LARGE_BODY_TIMEOUT).await
}

fn content_length(request: &Request) -> Option<usize> {
    request.headers().get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Extractor for a URL path with one parameter.
pub struct PathText(pub String);

impl<S: Send + Sync> FromRequestParts<S> for PathText {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        if let Some(Resolved(id)) = parts.extensions.get() {
            return Ok(Self(id.clone()));
        }
        let path: Result<Path<String>, PathRejection> = Path::from_request_parts(parts, state).await;
        path.map(|Path(text)| Self(text)).map_err(|error| ApiError::bad_request(error.body_text()))
    }
}

/// Extractor for a URL path with two parameters.
pub struct PathTexts(pub (String, String));

impl<S: Send + Sync> FromRequestParts<S> for PathTexts {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let path: Result<Path<(String, String)>, PathRejection> = Path::from_request_parts(parts, state).await;
        path.map(|Path(texts)| Self(texts)).map_err(|error| ApiError::bad_request(error.body_text()))
    }
}

/// Parameters of the query string.
pub struct QueryOf<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for QueryOf<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let query: Result<Query<T>, QueryRejection> = Query::from_request_parts(parts, state).await;
        query.map(|Query(query)| Self(query)).map_err(|error| ApiError::bad_request(error.body_text()))
    }
}

async fn read(request: Request, bytes_max: usize, deadline: Duration) -> Result<Bytes, ApiError> {
    /// Number of excess bytes that are read and discarded, so that the sender of an oversized body still sees the response.
    const DISCARDED_MAX: usize = 4 << 20;
    if content_length(&request).is_some_and(|content_length| content_length > bytes_max + DISCARDED_MAX) {
        return Err(ApiError::body_too_large(bytes_max));
    }
    let (mut kept, mut seen) = (Vec::new(), 0);
    let read = tokio::time::timeout(deadline, async {
        let mut body = request.into_body();
        while let Some(frame) = body.frame().await {
            // The client has disconnected or violates HTTP, so it is unlikely to read this error.
            let frame = frame.map_err(|error| ApiError::bad_request(format!("cannot read the request body: {error}")))?;
            let Ok(data) = frame.into_data() else { continue };
            seen += data.len();
            if seen <= bytes_max {
                kept.extend_from_slice(&data);
            } else if seen > bytes_max + DISCARDED_MAX {
                break;
            }
        }
        Ok::<(), ApiError>(())
    })
    .await;
    // Report an oversized body as too large, even if reading the rest of it timed out or failed.
    if seen > bytes_max {
        return Err(ApiError::body_too_large(bytes_max));
    }
    read.map_err(|_| ApiError::slow_request(deadline))??;
    Ok(kept.into())
}
