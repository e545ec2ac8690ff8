//! Every path, and what all routes share: the caller is checked, each answer is counted, a panic becomes a 500.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use ::node::audit::Audit;
use ::node::{Host, NodeError, Service, metrics};
use api::Caller;
use axum::extract::{MatchedPath, Request};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, delete, get, post, put};
use axum::{Extension, Router};
use control::State;
use coordinator::operations::Operations;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tower_http::catch_panic::CatchPanicLayer;
use tracing::Instrument;
use types::Digest;
use uuid::Uuid;

use super::audit::Strangers;
use super::error::ApiError;
use super::{
    admit, archive, audit, between, cluster, e2b, facts, images, job_tasks, jobs, kill, machines, node, pause, templates,
    trust, users,
};

/// What handlers share.
#[derive(Clone)]
pub struct App {
    shared: Arc<Shared>,
}

struct Shared {
    operations: Operations,
    /// Slots for connections that are handed over to guests' agents.
    handed_over: Arc<Semaphore>,
    limits: Limits,
    node: Uuid,
    started: Instant,
    /// The audit log.
    audit: OnceLock<Audit>,
    /// The HTTPS address at which users of the cluster are answered.
    /// With whether a certificate of the operator's own is shown there.
    https: OnceLock<(SocketAddr, bool)>,
    /// Slots for requests with large bodies.
    large_bodies: Arc<Semaphore>,
    /// Held while a majority is asked for a user that this node does not know.
    unknown_users: tokio::sync::Mutex<()>,
    /// Limits how often refused strangers are written down.
    strangers: Arc<Strangers>,
    gateway: e2b::Gateway,
}

/// How long an unknown user may wait for its turn to have the others asked.
const UNKNOWN_USER_WITHIN: Duration = Duration::from_secs(1);

/// How many large bodies are handled at once: each is in memory several times.
pub(super) const LARGE_BODIES_MAX: usize = 4;

/// How much a node takes on.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Connections served at once; others wait to be accepted.
    pub connections_max: usize,
    /// The most bytes of a request's body.
    pub body_bytes_max: usize,
    /// How long the head of a request may take, and again its body.
    pub read_deadline: Duration,
    /// How long a client may take to read some of its answer.
    pub write_deadline: Duration,
    /// How long requests may take to end when the node stops.
    pub stop_deadline: Duration,
    /// How many calls of the engine may run at once.
    pub calls_max: u32,
    /// Calls that wait for their turn; those beyond are refused.
    pub queued_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_max: 1024,
            body_bytes_max: 1 << 20,
            read_deadline: Duration::from_secs(10),
            write_deadline: Duration::from_secs(10),
            stop_deadline: Duration::from_secs(10),
            calls_max: 64,
            queued_max: 4096,
        }
    }
}

impl App {
    /// The API of `service`, as the node of this id.
    #[must_use]
    pub fn new(service: Arc<Service>, node: Uuid, limits: Limits) -> Self {
        metrics::install();
        let host = Host::new(service, limits.calls_max, limits.queued_max);
        let shared = Shared {
            operations: Operations::new(host),
            handed_over: Arc::new(Semaphore::new(limits.connections_max)),
            limits,
            node,
            started: Instant::now(),
            audit: OnceLock::new(),
            https: OnceLock::new(),
            large_bodies: Arc::new(Semaphore::new(LARGE_BODIES_MAX)),
            unknown_users: tokio::sync::Mutex::default(),
            strangers: Arc::default(),
            gateway: e2b::Gateway::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// What users may ask of this node.
    #[must_use]
    pub fn operations(&self) -> &Operations {
        &self.shared.operations
    }

    /// Sets the audit log. From now on it is written down there who asks for what.
    pub fn write_down(&self, audit: Audit) {
        self.shared.audit.get_or_init(|| audit);
    }

    /// Sets the HTTPS address at which users of the cluster are answered, and whether the certificate that is shown there is another
    /// one than the node's.
    pub fn answers_users_at(&self, address: SocketAddr, has_other_certificate: bool) {
        self.shared.https.get_or_init(|| (address, has_other_certificate));
    }

    pub(crate) fn https(&self) -> Option<(SocketAddr, bool)> {
        self.shared.https.get().copied()
    }

    pub(crate) fn audit(&self) -> Option<&Audit> {
        self.shared.audit.get()
    }

    /// The user of the cluster with this credential. One that this node does not know may have been added a moment ago: then a
    /// majority is asked, for one caller at a time.
    ///
    /// # Errors
    /// [`ApiError`] if too many unknown users ask, or there is no quorum.
    pub async fn user(&self, credential: Digest) -> Result<Caller, ApiError> {
        let Ok(member) = self.operations().member() else { return Ok(Caller::stranger()) };
        let look = |state: &State| {
            let known = state.users.iter().find(|(_, user)| user.credential == credential);
            known.map(|(name, user)| Caller::of_user(name, &user.rights))
        };
        if let Some(known) = look(&member.consensus.stale()) {
            return Ok(known);
        }
        let turn = tokio::time::timeout(UNKNOWN_USER_WITHIN, self.shared.unknown_users.lock());
        let _one_at_a_time = turn.await.map_err(|_| NodeError::Busy { queued: 1 })?;
        Ok(look(&*member.read().await?).unwrap_or_else(Caller::stranger))
    }

    pub(super) fn gateway(&self) -> &e2b::Gateway {
        &self.shared.gateway
    }

    pub(super) fn strangers(&self) -> Arc<Strangers> {
        Arc::clone(&self.shared.strangers)
    }

    /// The limits of this node.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.shared.limits
    }

    /// Runs a call that changes something on this node, once it has its turn. It always runs to its end.
    pub(super) async fn act<T: Send + 'static>(
        &self,
        verb: impl FnOnce(&Service) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, ApiError> {
        Ok(self.operations().host().act(verb).await?)
    }

    /// Runs a call that changes nothing.
    pub(super) async fn look<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Service) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, ApiError> {
        Ok(self.operations().host().look(question).await?)
    }

    /// Waits for a slot for a large body.
    pub(super) async fn large_body(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.shared.large_bodies).acquire_owned().await.expect("never closed")
    }

    /// Refuses calls from now on, and waits at most this long for those that have begun. Returns whether all have ended.
    pub(crate) async fn stop(&self, deadline: Duration) -> bool {
        self.operations().host().stop(deadline).await
    }

    /// The right to one more connection with a guest's agent.
    pub(crate) fn hand_over(&self) -> Result<OwnedSemaphorePermit, NodeError> {
        let permit = Arc::clone(&self.shared.handed_over).try_acquire_owned();
        permit.map_err(|_| NodeError::Busy { queued: self.shared.limits.connections_max })
    }

    pub(crate) fn node(&self) -> Uuid {
        self.shared.node
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.shared.started.elapsed()
    }
}

/// The routes. Each connection adds the [`Caller`] to its requests.
pub fn router(app: App) -> Router {
    let router = Router::new();
    #[cfg(feature = "bench")]
    let router = router.route("/v1/machines/{id}/probe", post(machines::probe));
    router
        .route("/v1/forks", post(machines::fork))
        .route("/v1/machines", get(machines::list))
        .route("/v1/machines/kill", post(kill::kill))
        .route("/v1/machines/{id}", get(machines::show).delete(kill::kill_one))
        .route("/v1/machines/{id}/branch", post(machines::branch))
        .route("/v1/machines/{id}/lifetime", post(machines::set_lifetime))
        .route("/v1/machines/{id}/pause", post(pause::pause))
        .route("/v1/machines/{id}/snapshot", post(pause::snapshot))
        .route("/v1/paused", get(pause::list_paused))
        .route("/v1/paused/{id}/resume", post(pause::resume))
        .route("/v1/machines/{id}/agent", post(templates::connect))
        .route("/v1/templates", get(templates::list).post(templates::build))
        .route("/v1/templates/{name}/archive", get(archive::export).put(archive::import))
        .route("/v1/templates/{name}", get(templates::show).delete(templates::remove))
        .route("/v1/images", get(images::list))
        .route("/v1/images/load", post(images::load))
        .route("/v1/images/{id}", get(images::show))
        .route("/v1/images/{id}", delete(images::remove))
        .route("/v1/images/{id}/save", post(images::save))
        .route("/v1/images/{id}/digest", post(images::digest))
        .route("/v1/trust", get(trust::list).post(trust::add))
        .route("/v1/trust/own", get(trust::own))
        .route("/v1/trust/{id}", delete(trust::remove))
        .route("/v1/cluster", get(cluster::show))
        .route("/v1/cluster/tokens", post(cluster::token))
        .route("/v1/jobs", get(jobs::list).post(jobs::submit))
        .route("/v1/jobs/{id}", get(jobs::show).delete(jobs::remove))
        .route("/v1/jobs/{id}/cancel", post(jobs::cancel))
        .route("/v1/jobs/{id}/events", get(jobs::events))
        .route("/v1/jobs/{id}/results", get(job_tasks::results))
        .route("/v1/jobs/{id}/tasks/{task}", get(job_tasks::task))
        .route("/v1/jobs/{id}/tasks/{task}/log", get(job_tasks::log))
        .route("/v1/jobs/{id}/tasks/{task}/files", get(job_tasks::files))
        .route(coordinator::operations::whereabouts::ORDERS, post(between::obey))
        .route(e2b::PASSED_ON, any(e2b::for_member))
        .route("/v1/between/outputs", put(between::keep_outputs))
        .route("/v1/between/outputs/read", post(between::read_outputs))
        .route("/v1/between/payloads/{digest}", get(between::read_payload).put(between::keep_payload))
        .route("/v1/between/cpus/{features}", get(between::told))
        .route("/v1/between/jobs/{job}", get(between::here))
        .route("/v1/between/jobs/{job}/tasks/{task}", get(between::printed))
        .route("/v1/users", get(users::list).post(users::add))
        .route("/v1/users/{name}", delete(users::remove))
        .route("/v1/whoami", get(users::whoami))
        .route("/v1/audit", get(audit::list))
        .route("/v1/nodes/{id}/{verb}", post(cluster::change))
        .route("/v1/nodes/{id}", get(facts::node).delete(cluster::remove))
        .route("/v1/explain/{name}", get(cluster::explain))
        .route("/v1/node", get(node::show))
        .route("/v1/openapi.json", get(node::openapi))
        .route("/metrics", get(node::metrics))
        .fallback(|| async { ApiError::unknown_route() })
        .method_not_allowed_fallback(|| async { ApiError::method_not_allowed() })
        .layer(middleware::from_fn_with_state(app.clone(), admit::elsewhere))
        .layer(middleware::from_fn(admit::admit))
        .layer(CatchPanicLayer::custom(panicked))
        .layer(middleware::from_fn_with_state(app.clone(), audit::note))
        .layer(middleware::from_fn(enter))
        .with_state(app)
}

/// The one route for trusted nodes outside the cluster. [`Caller`] and [`Peer`](super::peers::Peer) are added by whoever serves
/// them.
pub(super) fn peer_router(app: App) -> Router {
    Router::new()
        .route("/v1/forks", post(machines::fork_for_peer))
        .fallback(|| async { ApiError::unknown_route() })
        .method_not_allowed_fallback(|| async { ApiError::method_not_allowed() })
        .layer(CatchPanicLayer::custom(panicked))
        .layer(middleware::from_fn_with_state(app.clone(), audit::note))
        .layer(middleware::from_fn(enter))
        .with_state(app)
}

/// Gives the request its span, and counts its answer.
async fn enter(Extension(caller): Extension<Caller>, request: Request, next: Next) -> Response {
    // Not the path as the client wrote it: that would make a label per client.
    let route = request.extensions().get::<MatchedPath>().map_or("unmatched", MatchedPath::as_str).to_owned();
    let span = tracing::info_span!("request", method = %request.method(), route, caller = %caller.who);
    async move {
        let began = Instant::now();
        let response = next.run(request).await;
        let status = response.status().as_u16();
        metrics::request(route, status);
        let us = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
        tracing::debug!(status, us, "answered");
        response
    }
    .instrument(span)
    .await
}

fn panicked(panic: Box<dyn Any + Send>) -> Response {
    let message = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    tracing::error!(message, "a handler panicked");
    ApiError::internal().into_response()
}
