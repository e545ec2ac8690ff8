//! Serves the claims that programs make from inside their guests, at `http://169.254.0.53`. The guest network identifies the
//! machine.
//!
//! | request | response |
//! |---|---|
//! | `POST /claims/KEY` | 201 if this claim has won, or else 409; the body is the winning claim |
//! | `POST /results/KEY`, with the result as the body | 200, for the winner |
//! | `GET /claims/KEY` | the winning claim, or 404 |

use std::sync::Arc;
use std::time::Duration;

use ::node::guest_network::{GuestId, GuestStream};
use api::wire::ClaimRequest;
use axum::extract::{DefaultBodyLimit, Path, State as Shared};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Json, Router};
use coordinator::Services;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use membership::OperationError;

use super::accept::serve_guests;
use super::error::ApiError;

/// Maximum number of connections from each guest. Further ones are closed.
const CONNECTIONS_MAX: usize = 16;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
const BUFFER_BYTES_MAX: usize = 16 << 10;

/// An error. Its status is never 404 or 409, which tell a program about the claim.
#[derive(derive_more::From)]
struct Failed(OperationError);

impl IntoResponse for Failed {
    fn into_response(self) -> Response {
        let mut response = ApiError::from(self.0).into_response();
        if matches!(response.status(), StatusCode::NOT_FOUND | StatusCode::CONFLICT) {
            *response.status_mut() = StatusCode::UNPROCESSABLE_ENTITY;
        }
        response
    }
}

/// Starts serving, if the node has a gateway. Must be called within a Tokio runtime.
pub(crate) fn start(services: &Arc<Services>) {
    let Some(connections) = services.claims.guest_connections() else { return };
    let routes = Router::new().route("/claims/{*key}", post(claim).get(show)).route("/results/{*key}", post(record));
    let routes = routes.layer(DefaultBodyLimit::max(BUFFER_BYTES_MAX)).with_state(services.clone());
    serve_guests(connections, CONNECTIONS_MAX, move |GuestStream { guest, stream, .. }, entry| {
        let service = TowerToHyperService::new(routes.clone().layer(Extension(guest)));
        tokio::spawn(async move {
            let mut http = http1::Builder::new();
            let serving = http
                .keep_alive(false)
                .half_close(true)
                .max_buf_size(BUFFER_BYTES_MAX)
                .serve_connection(TokioIo::new(stream), service);
            let served = tokio::time::timeout(CONNECTION_TIMEOUT, serving).await;
            tracing::debug!(?guest, ?served, "served a guest's claim");
            drop(entry);
        });
    });
}

async fn claim(
    Shared(services): Shared<Arc<Services>>,
    Extension(guest): Extension<GuestId>,
    Path(key): Path<String>,
) -> Result<Response, Failed> {
    let answer = services.claims.claim_from(guest, ClaimRequest { key, result: None }).await?;
    Ok((if answer.is_won { StatusCode::CREATED } else { StatusCode::CONFLICT }, Json(answer.claim)).into_response())
}

async fn record(
    Shared(services): Shared<Arc<Services>>,
    Extension(guest): Extension<GuestId>,
    Path(key): Path<String>,
    result: String,
) -> Result<Response, Failed> {
    Ok(Json(services.claims.claim_from(guest, ClaimRequest { key, result: Some(result) }).await?.claim).into_response())
}

async fn show(
    Shared(services): Shared<Arc<Services>>,
    Extension(guest): Extension<GuestId>,
    Path(key): Path<String>,
) -> Result<Response, Failed> {
    let claim = services.claims.claim_seen_from(guest, key).await?;
    Ok(claim.map_or_else(|| StatusCode::NOT_FOUND.into_response(), |claim| Json(claim).into_response()))
}
