//! Maps requests to their handlers.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::{Request, StatusCode};
use serde_json::json;

use crate::containers::{commit, connect, copy, create, diff, exec, export, inspect, lifecycle, start, stats, streams, top};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::http::{self, Call, Response};
use crate::images::{self, build, distribution, load, pull, save};
use crate::{networks, system, volumes};

const HEADERS: [(&str, &str); 4] =
    [("api-version", system::API_VERSION), ("ostype", "linux"), ("builder-version", "1"), ("docker-experimental", "false")];

pub(crate) async fn respond(engine: Arc<Engine>, request: Request<Incoming>) -> std::result::Result<Response, !> {
    // A task completes its change even if the client disconnects.
    let outcome = tokio::spawn(route(engine, request)).await.unwrap_or_else(|error| Err(Error::failed(error.to_string())));
    let mut response = outcome.unwrap_or_else(|error| http::json(error.status, &json!({"message": error.message})));
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

async fn route(engine: Arc<Engine>, request: Request<Incoming>) -> Result<Response> {
    let (method, engine) = (request.method().clone(), &engine);
    let path = percent_encoding::percent_decode_str(request.uri().path()).decode_utf8_lossy().into_owned();
    let mut segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    if segments.first().is_some_and(|first| first.starts_with("v1.")) {
        segments.remove(0);
    }
    let call = Call::new(request);
    match (method.as_str(), &segments[..]) {
        ("GET" | "HEAD", ["_ping"]) => Ok(system::ping()),
        ("GET", ["version"]) => Ok(system::version()),
        ("GET", ["info"]) => system::info(engine).await,
        ("GET", ["system", "df"]) => system::disk_usage(engine).await,
        ("GET", ["events"]) => engine.events.follow(&call),

        ("GET", ["containers", "json"]) => inspect::list(engine, &call).await,
        ("POST", ["containers", "create"]) => create::create(engine, call).await,
        ("POST", ["containers", "prune"]) => lifecycle::prune(engine, &call).await,
        // `docker inspect` tries the name of an image, which may have slashes, as that of a container first.
        ("GET", ["containers", name @ .., "json"]) => inspect::inspect(engine, &name.join("/")).await,
        ("GET", ["containers", id, "top"]) => top::top(engine, id, &call).await,
        ("GET", ["containers", id, "stats"]) => stats::stats(engine, id, &call).await,
        ("GET", ["containers", id, "changes"]) => diff::diff(engine, id).await,
        ("GET", ["containers", id, "export"]) => export::export(engine, id).await,
        ("POST", ["containers", id, "update"]) => lifecycle::update(engine, id, call).await,
        ("DELETE", ["containers", id]) => lifecycle::remove(engine, id, &call).await,
        ("POST", ["containers", id, "start"]) => start::start(engine, id).await,
        ("POST", ["containers", id, "stop"]) => lifecycle::stop(engine, id, &call).await,
        ("POST", ["containers", id, "restart"]) => lifecycle::restart(engine, id, &call).await,
        ("POST", ["containers", id, "kill"]) => lifecycle::kill(engine, id, &call).await,
        ("POST", ["containers", id, "pause"]) => lifecycle::suspend(engine, id, true).await,
        ("POST", ["containers", id, "unpause"]) => lifecycle::suspend(engine, id, false).await,
        ("POST", ["containers", id, "rename"]) => lifecycle::rename(engine, id, &call).await,
        ("POST", ["containers", id, "wait"]) => lifecycle::wait(engine, id, &call).await,
        ("POST", ["containers", id, "attach"]) => streams::attach(engine, id, call).await,
        ("POST", ["containers", id, "resize"]) => streams::resize(engine, id, &call).await,
        ("GET", ["containers", id, "logs"]) => streams::logs(engine, id, call).await,
        ("HEAD", ["containers", id, "archive"]) => copy::get(engine, id, &call, false).await,
        ("GET", ["containers", id, "archive"]) => copy::get(engine, id, &call, true).await,
        ("PUT", ["containers", id, "archive"]) => copy::put(engine, id, call).await,
        ("POST", ["containers", id, "exec"]) => exec::create(engine, id, call).await,
        ("POST", ["exec", id, "start"]) => exec::start(engine, id, call).await,
        ("POST", ["exec", id, "resize"]) => exec::resize(engine, id, &call).await,
        ("GET", ["exec", id, "json"]) => exec::inspect(engine, id),

        ("GET", ["images", "json"]) => images::list(engine, &call).await,
        ("POST", ["images", "create"]) if call.value("fromSrc").is_some() => load::import(engine, call).await,
        ("POST", ["images", "create"]) => pull::pull(engine, &call).await,
        ("POST", ["images", "load"]) => load::load(engine, call).await,
        ("POST", ["images", "prune"]) => images::prune(engine, &call).await,
        ("GET", ["images", "get"]) => save::save(engine, &call.values("names")).await,
        ("GET", ["images", name @ .., "get"]) => save::save(engine, &[&name.join("/")]).await,
        ("GET", ["images", name @ .., "history"]) => images::history(engine, &name.join("/")).await,
        ("GET", ["images", name @ .., "json"]) => images::inspect(engine, &name.join("/")).await,
        ("POST", ["images", name @ .., "tag"]) => images::tag(engine, &name.join("/"), &call).await,
        ("DELETE", ["images", name @ ..]) => images::remove(engine, &name.join("/"), &call).await,
        ("GET", ["distribution", name @ .., "json"]) => distribution::inspect(&name.join("/"), &call).await,
        ("POST", ["build"]) => build::build(engine, call).await,
        ("POST", ["build", "prune"]) => build::prune(engine, &call).await,
        ("POST", ["commit"]) => commit::commit(engine, call).await,

        ("GET", ["networks"]) => networks::list(engine, &call).await,
        ("POST", ["networks", "create"]) => networks::create(engine, call).await,
        ("POST", ["networks", "prune"]) => connect::prune_networks(engine, &call).await,
        ("GET", ["networks", name @ ..]) => networks::inspect(engine, &name.join("/")).await,
        ("POST", ["networks", name, "connect"]) => connect::connect(engine, name, call).await,
        ("POST", ["networks", name, "disconnect"]) => connect::disconnect(engine, name, call).await,
        ("DELETE", ["networks", name]) => connect::remove_network(engine, name).await,

        ("GET", ["volumes"]) => volumes::list(engine, &call).await,
        ("POST", ["volumes", "create"]) => volumes::create(engine, call).await,
        ("POST", ["volumes", "prune"]) => volumes::prune(engine, &call).await,
        ("GET", ["volumes", name @ ..]) => volumes::inspect(engine, &name.join("/")).await,
        ("DELETE", ["volumes", name]) => volumes::remove(engine, name, &call).await,

        // `docker inspect` tries every kind of object, and stops at any error but this one.
        ("GET", ["plugins", ..]) => Err(Error::not_found("farfork has no plugins")),
        (_, ["session" | "grpc"]) => Err(not_implemented("BuildKit; set DOCKER_BUILDKIT=0 and use `docker build`")),
        _ => Err(not_implemented(&format!("this command of Docker ({method} {path:.200})"))),
    }
}

fn not_implemented(what: &str) -> Error {
    Error { status: StatusCode::NOT_IMPLEMENTED, ..Error::unsupported(what) }
}
