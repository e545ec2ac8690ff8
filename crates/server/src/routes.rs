//! The table of routes with the rights that each requires, and the middleware that all routes share.
//!
//! To add a route, give its handler a `#[utoipa::path]` attribute and add one line to [`declare_routes`]. The router, the OpenAPI
//! document and the table of rights are all derived from that line.

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use ::machines::backups::StageRequest;
use ::machines::groups::CopyRequest;
use ::machines::history::HistoryRequest;
use ::machines::networks::NetworkRequest;
use ::machines::rollbacks::ReturnRequest;
use ::machines::survival::StandbyRequest;
use ::node::events::Range;
use ::node::metrics;
use ::tenants::accounts::Survey;
use ::tenants::usage::CopiesRequest;
use api::Caller;
use axum::extract::{MatchedPath, Request};
use axum::http::{Method, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any, get, post, put};
use axum::{Extension, Router};
use control::state::Level;
use membership::peers::{MachineRequest, Message};
use storage::bucket::UnusedRequest;
use storage::files::ConfirmRequest;
use storage::references::ReferencesRequest;
use storage::templates::KeepRequest;
use storage::volumes::PublishRequest;
use tower_http::catch_panic::CatchPanicLayer;
use tracing::Instrument;
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};
use utoipa_axum::routes;

use super::admit::{self, Need, RouteRights};
use super::app::App;
use super::error::ApiError;
use super::{
    archive, audit, audit_log, backups, between, builds, cluster, dashboard, description, events, facts, files, forward,
    groups, history, images, job_tasks, jobs, kill, machines, names, networks, node, pause, programs, push, store, templates,
    tenants, terminal, trust, users, volumes,
};

const READ: Need = Need::Level(Level::Read);
const SUBMIT: Need = Need::Level(Level::Submit);
const ADMIN: Need = Need::Level(Level::Admin);

/// Returns the table of routes. A `LazyLock` would refer to all handlers from a static, and so compile them into the unit tests.
fn table() -> &'static Routes {
    static ROUTES: OnceLock<Routes> = OnceLock::new();
    ROUTES.get_or_init(declare_routes)
}

fn declare_routes() -> Routes {
    let mut routes = Routes { router: OpenApiRouter::with_openapi(description::base()), rights: RouteRights::default() };
    routes.public(SUBMIT, routes!(machines::fork));
    routes.public(READ, routes!(machines::list));
    routes.public(SUBMIT, routes!(kill::kill));
    routes.public(READ, routes!(machines::show));
    routes.public(SUBMIT, routes!(kill::kill_one));
    routes.public(SUBMIT, routes!(machines::branch));
    routes.public(SUBMIT, routes!(machines::set_lifetime));
    routes.public(SUBMIT, routes!(machines::page_out));
    routes.public(SUBMIT, routes!(pause::pause));
    // The handler requires `admin`, or the tenant's permission to build images.
    routes.public(SUBMIT, routes!(pause::snapshot));
    routes.public(READ, routes!(pause::list_paused));
    routes.public(SUBMIT, routes!(pause::resume));
    routes.public(SUBMIT, routes!(pause::resume_machine));
    routes.public(SUBMIT, routes!(pause::start));
    routes.public(SUBMIT, routes!(pause::open_disk));
    routes.public(READ, routes!(history::show));
    routes.public(SUBMIT, routes!(history::diff));
    routes.public(SUBMIT, routes!(history::merge));
    routes.public(SUBMIT, routes!(history::adopt));
    routes.public(SUBMIT, routes!(history::checkpoint));
    routes.public(SUBMIT, routes!(history::remove_checkpoint));
    routes.public(SUBMIT, routes!(history::roll_back));
    routes.public(SUBMIT, routes!(history::claim));
    routes.public(SUBMIT, routes!(history::move_machine));
    routes.public(SUBMIT, routes!(templates::connect));
    routes.public(SUBMIT, routes!(programs::exec));
    routes.public(SUBMIT, routes!(programs::eval));
    routes.public(SUBMIT, routes!(files::read_file));
    routes.public(SUBMIT, routes!(files::write_file));
    routes.public(SUBMIT, routes!(files::remove_file));
    routes.public(SUBMIT, routes!(files::list_directory));
    routes.public(SUBMIT, routes!(terminal::terminal));
    routes.public(READ, routes!(events::follow));
    routes.public(READ, routes!(templates::list));
    routes.public(ADMIN, routes!(templates::build));
    routes.public(ADMIN, routes!(templates::derive));
    // Anything but preparing a fork requires more rights, which `Builds::prepare_build` checks.
    routes.public(SUBMIT, routes!(builds::build_in_cluster));
    // The handler requires `admin`, or the tenant's permission to build images.
    routes.public(SUBMIT, routes!(builds::prune));
    routes.public(ADMIN, routes!(archive::export));
    routes.public(ADMIN, routes!(archive::import));
    routes.public(READ, routes!(templates::show));
    // Anything but a pulled image requires more rights, which the handler checks.
    routes.public(SUBMIT, routes!(templates::remove));
    // Pushes and pulls make the node connect to a host of the caller's choice.
    routes.public(Need::Cluster, routes!(push::push));
    routes.public(Need::Cluster, routes!(push::pull));
    routes.public(READ, routes!(push::content));
    routes.public(READ, routes!(images::list));
    routes.public(ADMIN, routes!(images::load));
    routes.public(READ, routes!(images::show));
    // Removing a saved image or a cluster image requires more rights, which `Images::remove_image` checks.
    routes.public(SUBMIT, routes!(images::remove));
    routes.public(ADMIN, routes!(images::save));
    routes.public(SUBMIT, routes!(images::digest));
    routes.public(READ, routes!(store::extents));
    routes.public(READ, routes!(volumes::list));
    routes.public(SUBMIT, routes!(volumes::create));
    routes.public(READ, routes!(volumes::show));
    routes.public(SUBMIT, routes!(volumes::remove));
    routes.public(SUBMIT, routes!(volumes::attach));
    routes.public(SUBMIT, routes!(volumes::detach));
    routes.public(SUBMIT, routes!(archive::export_volume));
    routes.public(SUBMIT, routes!(archive::import_volume));
    routes.public(READ, routes!(networks::list));
    routes.public(SUBMIT, routes!(networks::create));
    routes.public(SUBMIT, routes!(networks::remove));
    routes.public(SUBMIT, routes!(networks::set));
    routes.public(SUBMIT, routes!(groups::branch_group));
    routes.public(SUBMIT, routes!(groups::pause_group));
    routes.public(SUBMIT, routes!(groups::resume_group));
    routes.public(SUBMIT, routes!(groups::move_group));
    routes.public(SUBMIT, routes!(groups::kill_group));
    routes.public(SUBMIT, routes!(groups::checkpoint_group));
    routes.public(SUBMIT, routes!(groups::roll_back_group));
    routes.public(ADMIN, routes!(groups::snapshot_group));
    routes.public(READ, routes!(groups::list_snapshots));
    routes.public(SUBMIT, routes!(groups::fork_snapshot));
    routes.public(ADMIN, routes!(groups::remove_snapshot));
    routes.public(READ, routes!(store::usage));
    routes.public(READ, routes!(store::objects));
    routes.public(ADMIN, routes!(store::collect));
    routes.public(ADMIN, routes!(store::scrub));
    routes.public(Need::Host, routes!(backups::create_backup));
    routes.public(Need::Host, routes!(backups::restore_backup));
    routes.public(Need::Host, routes!(trust::list));
    routes.public(Need::Host, routes!(trust::add));
    routes.public(Need::Host, routes!(trust::own));
    routes.public(Need::Host, routes!(trust::remove));
    routes.public(Need::Cluster, routes!(cluster::show));
    routes.public(Need::Cluster, routes!(cluster::token));
    routes.public(Need::Cluster, routes!(cluster::add_pool, cluster::pools));
    routes.public(Need::Cluster, routes!(cluster::remove_pool));
    routes.public(Need::Cluster, routes!(cluster::change));
    routes.public(READ, routes!(facts::node));
    routes.public(Need::Cluster, routes!(cluster::remove));
    routes.public(READ, routes!(cluster::explain));
    routes.public(READ, routes!(jobs::list));
    routes.public(SUBMIT, routes!(jobs::submit));
    routes.public(READ, routes!(jobs::show));
    routes.public(SUBMIT, routes!(jobs::remove));
    routes.public(SUBMIT, routes!(jobs::cancel));
    routes.public(READ, routes!(jobs::events));
    routes.public(READ, routes!(job_tasks::results));
    routes.public(READ, routes!(job_tasks::task));
    routes.public(READ, routes!(job_tasks::log));
    routes.public(READ, routes!(job_tasks::files));
    routes.public(Need::Cluster, routes!(users::list));
    routes.public(Need::Cluster, routes!(users::add));
    routes.public(Need::Cluster, routes!(users::remove));
    routes.public(READ, routes!(users::whoami));
    routes.public(READ, routes!(tenants::list_quotas));
    routes.public(Need::Cluster, routes!(tenants::set_quota));
    routes.public(Need::Cluster, routes!(tenants::set_permissions));
    routes.public(READ, routes!(tenants::usage));
    routes.public(READ, routes!(tenants::list_secrets));
    routes.public(ADMIN, routes!(tenants::set_secret));
    routes.public(ADMIN, routes!(tenants::remove_secret));
    // Records hold the variables of containers, which are as secret as the files of machines.
    routes.public(SUBMIT, routes!(tenants::list_records));
    routes.public(SUBMIT, routes!(tenants::change_records));
    routes.public(Need::Host, routes!(audit::list));
    routes.public(READ, routes!(node::show));
    routes.public(READ, routes!(openapi));
    routes.public(Need::Cluster, routes!(node::metrics));

    routes.internal(Need::Node, Method::POST, MachineRequest::PATH, post(between::handle_machine_request));
    routes.internal(Need::Node, Method::POST, HistoryRequest::PATH, post(between::handle_history_request));
    routes.internal(Need::Node, Method::POST, StandbyRequest::PATH, post(between::handle_standby_request));
    routes.internal(Need::Node, Method::POST, PublishRequest::PATH, post(between::publish_volume));
    routes.internal(Need::Node, Method::POST, ConfirmRequest::PATH, post(between::confirm_copy));
    routes.internal(Need::Node, Method::POST, ReferencesRequest::PATH, post(between::references));
    routes.internal(Need::Node, Method::POST, KeepRequest::PATH, post(between::keep_base));
    routes.internal(Need::Node, Method::POST, UnusedRequest::PATH, post(between::unused_in_bucket));
    routes.internal(Need::Node, Method::POST, Survey::PATH, post(between::survey));
    routes.internal(Need::Node, Method::POST, CopiesRequest::PATH, post(between::usage_copies));
    routes.internal(Need::Node, Method::POST, Range::PATH, post(between::events));
    routes.internal(Need::Node, Method::POST, NetworkRequest::PATH, post(between::networks));
    routes.internal(Need::Node, Method::POST, CopyRequest::PATH, post(between::start_copies));
    routes.internal(Need::Node, Method::POST, ReturnRequest::PATH, post(between::roll_back));
    routes.internal(Need::Node, Method::POST, StageRequest::PATH, post(between::stage_for_backup));
    // This route accepts any HTTP method. Every method requires the rights declared here for POST.
    routes.internal(Need::Node, Method::POST, e2b::FORWARDED_PATH, any(between::gateway));
    routes.internal(Need::Node, Method::PUT, "/v1/between/outputs", put(between::keep_outputs));
    routes.internal(Need::Node, Method::POST, "/v1/between/outputs/read", post(between::read_outputs));
    routes.internal(Need::Node, Method::GET, "/v1/between/payloads/{digest}", get(between::read_payload));
    routes.internal(Need::Node, Method::PUT, "/v1/between/payloads/{digest}", put(between::keep_payload));
    routes.internal(Need::Cluster, Method::GET, "/v1/between/cpus/{features}", get(between::cpuid_table));
    routes.internal(Need::Node, Method::GET, "/v1/between/jobs/{job}", get(between::job_progress));
    routes.internal(Need::Node, Method::GET, "/v1/between/jobs/{job}/tasks/{task}", get(between::task_output));
    #[cfg(feature = "bench")]
    routes.internal(Need::Cluster, Method::POST, "/v1/machines/{id}/probe", post(machines::probe));
    routes
}

struct Routes {
    router: OpenApiRouter<App>,
    rights: RouteRights,
}

impl Routes {
    /// Adds a route of the public API. Its method and path come from the handler's `#[utoipa::path]` attribute.
    fn public(&mut self, need: Need, route: UtoipaMethodRouter<App>) {
        let (_, paths, _) = &route;
        for (path, item) in &paths.paths {
            let services = [
                (Method::GET, &item.get),
                (Method::PUT, &item.put),
                (Method::POST, &item.post),
                (Method::DELETE, &item.delete),
            ];
            for (method, _) in services.into_iter().filter(|(_, operation)| operation.is_some()) {
                self.rights.declare(method, path, need);
            }
        }
        self.router = std::mem::take(&mut self.router).routes(route);
    }

    /// Adds a route that is left out of the OpenAPI document.
    fn internal(&mut self, need: Need, method: Method, path: &str, handler: MethodRouter<App>) {
        self.rights.declare(method, path, need);
        self.router = std::mem::take(&mut self.router).route(path, handler);
    }
}

/// Returns the OpenAPI document of the API, as in `docs/openapi.json`.
#[must_use]
pub fn openapi_json() -> String {
    description::to_json(table().router.get_openapi().clone())
}

/// Describes who may use a route, in Markdown for the API reference.
#[must_use]
pub fn who_may(method: &Method, route: &str) -> &'static str {
    match table().rights.need(method, route) {
        Need::Level(Level::Read) => "`read`",
        Need::Level(Level::Submit) => "`submit`",
        Need::Level(Level::Admin) => "`admin`",
        Need::Cluster => "`admin` of all tenants",
        Need::Host => "users of the node's host, over its socket",
        Need::Node => "other nodes",
    }
}

/// Returns whether a caller may use a route.
#[cfg(feature = "testing")]
#[must_use]
pub fn is_permitted(caller: &Caller, method: &Method, route: &str) -> bool {
    table().rights.need(method, route).check(caller).is_ok()
}

/// Returns the router with all routes. The connection must add the [`Caller`] to each request.
pub(crate) fn router(app: App) -> Router {
    let routes = table();
    let router = with_fallbacks(routes.router.clone().into())
        .layer(middleware::from_fn_with_state(app.clone(), forward::to_machines_node))
        .layer(middleware::from_fn_with_state(app.clone(), forward::to_groups_node))
        .layer(middleware::from_fn_with_state(app.clone(), names::of_machines))
        .layer(middleware::map_request(forward::discarding_unread))
        .layer(middleware::from_fn_with_state(app.clone(), names::of_nodes))
        .layer(middleware::from_fn_with_state(app.clone(), admit::limit_rate))
        .layer(middleware::from_fn_with_state(&routes.rights, admit::admit))
        // The dashboard's files are public: the page asks for a token.
        .merge(dashboard::files());
    with_common_layers(router, app)
}

/// Returns the router for trusted nodes outside the cluster, which may only fork. The connection must add the [`Caller`] and the
/// [`Peer`](machines::Peer) to each request.
pub(crate) fn peer_router(app: App) -> Router {
    with_common_layers(with_fallbacks(Router::new().route("/v1/forks", post(machines::fork_for_peer))), app)
}

fn with_fallbacks(router: Router<App>) -> Router<App> {
    router
        .fallback(|| async { ApiError::unknown_route() })
        .method_not_allowed_fallback(|| async { ApiError::method_not_allowed() })
}

/// Adds the layers that turn a panic into a 500, write the audit log, and count responses.
fn with_common_layers(router: Router<App>, app: App) -> Router {
    router
        .layer(CatchPanicLayer::custom(panicked))
        .layer(middleware::from_fn_with_state(Arc::clone(app.auditor()), audit_log::record))
        .layer(middleware::from_fn(enter))
        .with_state(app)
}

/// Returns the OpenAPI document of this API
#[utoipa::path(
    get,
    path = "/v1/openapi.json",
    tag = "node",
    responses((status = 200, description = "Description of the API in OpenAPI 3.1", content_type = "application/json"))
)]
async fn openapi() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], openapi_json())
}

/// Middleware that opens the request's tracing span, and counts its response.
async fn enter(Extension(caller): Extension<Caller>, request: Request, next: Next) -> Response {
    // Label the metrics with the route's pattern. With the raw path, clients could create an unlimited number of label values.
    let route = request.extensions().get::<MatchedPath>().map_or("unmatched", MatchedPath::as_str).to_owned();
    let span = tracing::info_span!("request", method = %request.method(), route, caller = %caller.who);
    async move {
        let began = Instant::now();
        let response = next.run(request).await;
        let status = response.status().as_u16();
        metrics::request(route, status);
        let us = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
        tracing::debug!(status, us, "responded");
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
