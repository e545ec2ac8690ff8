//! `Template.build`: a build is begun, gets its files, is started, and is asked how far it is. It is on the node that began it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ::node::stay::draw_secret;
use api::Caller;
use axum::extract::{Path, Request, State as Shared};
use axum::http::{StatusCode, Uri};
use axum::middleware::Next;
use axum::response::Response;
use axum::{Extension, Json};
use control::state::Level;
use futures_util::StreamExt;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use types::{Name, NodeId, Secret, Tenant};

use super::control::{after, check_level};
use super::error::{Asked, query};
use super::sandbox::{date, is_same, now_ms};
use super::steps::{self, Recipe};
use super::templates::{BUILD, check_may_point, draw, drawn_for, name_of};
use super::{Origin, Refusal, is_own, lock, pass_on};
use crate::http::App;

/// How long a build may wait for its start, and again how long it may run.
pub(super) const BUILT_WITHIN: Duration = Duration::from_secs(3600);
/// Builds of one tenant on a node that have not ended.
const OPEN_MAX: usize = 16;
/// The most uploads of a build, and the most bytes of all of them.
const UPLOADS_MAX: usize = 256;
const UPLOAD_BYTES_MAX: usize = 1 << 30;
/// The most bytes that are kept of what its steps print.
const LOG_BYTES_MAX: usize = 1 << 20;

pub(super) type Builds = Mutex<HashMap<String, Arc<Build>>>;

pub(super) struct Build {
    pub(super) id: Name,
    pub(super) tenant: Tenant,
    pub(super) names: Vec<Name>,
    pub(super) memory_mb: Option<u64>,
    /// Lets its holder upload.
    secret: Secret,
    pub(super) now: Mutex<Progress>,
}

#[derive(Default)]
pub(super) struct Progress {
    /// Archives by their hashes, in files without names.
    pub(super) uploads: HashMap<String, std::fs::File>,
    uploaded_bytes: usize,
    /// `base`, a number from 1, or `finalize`; `None` before its start.
    pub(super) step: Option<String>,
    log: Vec<(u64, String)>,
    logged_bytes: usize,
    outcome: Option<Result<(), String>>,
}

impl Build {
    pub(super) fn log(&self, text: &str) {
        let mut now = lock(&self.now);
        for line in text.lines() {
            if now.logged_bytes < LOG_BYTES_MAX {
                now.logged_bytes += line.len() + size_of::<(u64, String)>();
                let line = if now.logged_bytes < LOG_BYTES_MAX { line } else { "(the rest of the log is left out)" };
                now.log.push((now_ms(), line.to_owned()));
            }
        }
    }
}

#[derive(Deserialize)]
pub(super) struct New {
    name: Option<String>,
    alias: Option<String>,
    tags: Option<Vec<String>>,
    #[serde(rename = "memoryMB")]
    memory_mb: Option<u64>,
}

pub(super) async fn begin(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Asked(new): Asked<New>,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    check_level(&caller, Level::Admin)?;
    let given = new.name.or(new.alias).ok_or_else(|| Refusal::bad("the template has no name"))?;
    let (name, tag) = given.split_once(':').map_or((&*given, None), |(name, tag)| (name, Some(tag.to_owned())));
    let mut tags: Vec<String> = tag.into_iter().chain(new.tags.into_iter().flatten()).collect();
    if tags.is_empty() {
        tags.push("default".to_owned());
    }
    let (tenant, mut names) = (name_of(&caller, name)?.tenant, Vec::new());
    for tag in &tags {
        let name = name_of(&caller, &format!("{name}:{tag}"))?;
        check_may_point(&app, &name).await?;
        names.push(name.name);
    }
    let id = draw(BUILD, &app.node());
    let answer = json!({ "templateID": id, "buildID": id, "public": false, "aliases": [name], "names": [name], "tags": tags });
    let mut builds = lock(&app.gateway().builds);
    if builds.values().filter(|build| build.tenant == tenant && lock(&build.now).outcome.is_none()).count() >= OPEN_MAX {
        return Err(Refusal::new(StatusCode::TOO_MANY_REQUESTS, format!("{OPEN_MAX} builds have not ended yet")));
    }
    let build = Arc::new(Build { id, tenant, names, memory_mb: new.memory_mb, secret: draw_secret(), now: Mutex::default() });
    builds.insert(build.id.to_string(), Arc::clone(&build));
    let app = app.clone();
    tokio::spawn(async move {
        tokio::time::sleep(BUILT_WITHIN).await;
        if lock(&build.now).step.is_some() {
            tokio::time::sleep(BUILT_WITHIN).await;
        }
        lock(&app.gateway().builds).remove(build.id.as_str());
    });
    Ok((StatusCode::ACCEPTED, Json(answer)))
}

/// Finds the build of a request. It is for admins of its tenant, or without a key for whoever has its secret.
pub(super) async fn at_its_node(Shared(app): Shared<App>, mut request: Request, next: Next) -> Result<Response, Refusal> {
    let id = after(request.uri(), "templates").to_owned();
    let unknown = || Refusal::not_found(format!("build {id:.64}"));
    let node = NodeId::from_uuid(drawn_for(BUILD, &id).ok_or_else(unknown)?);
    if !is_own(&app, node) {
        return pass_on(&app, node, request).await;
    }
    let build = lock(&app.gateway().builds).get(&id).cloned().ok_or_else(unknown)?;
    let may = match request.extensions().get::<Caller>() {
        Some(caller) => caller.sees(&build.tenant) && check_level(caller, Level::Admin).is_ok(),
        None => is_same(request.uri().query().unwrap_or_default(), build.secret.expose()),
    };
    request.extensions_mut().insert(build);
    if may { Ok(next.run(request).await) } else { Err(unknown()) }
}

pub(super) async fn where_to_upload(
    Extension(build): Extension<Arc<Build>>,
    Extension(origin): Extension<Origin>,
    Path((id, hash)): Path<(String, String)>,
) -> (StatusCode, Json<Value>) {
    let scheme = if origin.is_tls { "https" } else { "http" };
    let url = format!("{scheme}://{}/templates/{id}/uploads/{}?{}", origin.host, api::segment(&hash), build.secret.expose());
    (StatusCode::CREATED, Json(json!({ "present": lock(&build.now).uploads.contains_key(&hash), "url": url })))
}

pub(super) async fn upload(
    Extension(build): Extension<Arc<Build>>,
    Path((_, hash)): Path<(String, String)>,
    request: Request,
) -> Result<StatusCode, Refusal> {
    let failed = |error| Refusal::new(StatusCode::INSUFFICIENT_STORAGE, format!("the node cannot keep the upload: {error}"));
    let count = |bytes: usize| {
        let mut now = lock(&build.now);
        now.uploaded_bytes += bytes;
        let is_taken = now.step.is_none() && now.uploaded_bytes <= UPLOAD_BYTES_MAX && now.uploads.len() < UPLOADS_MAX;
        is_taken.then_some(()).ok_or_else(|| Refusal::bad("a build takes 256 uploads with 1 GiB in all, before it starts"))
    };
    count(0)?;
    let mut file = tokio::fs::File::from_std(tempfile::tempfile().map_err(failed)?);
    let mut pieces = request.into_body().into_data_stream();
    while let Some(piece) = pieces.next().await.transpose().map_err(Refusal::bad)? {
        count(piece.len())?;
        file.write_all(&piece).await.map_err(failed)?;
    }
    file.flush().await.map_err(failed)?;
    let file = file.into_std().await;
    lock(&build.now).uploads.insert(hash, file);
    Ok(StatusCode::OK)
}

pub(super) async fn start(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(build): Extension<Arc<Build>>,
    Asked(recipe): Asked<Recipe>,
) -> StatusCode {
    let mut now = lock(&build.now);
    if now.step.is_none() {
        now.step = Some("base".to_owned());
        let build = Arc::clone(&build);
        tokio::spawn(async move {
            let outcome = steps::run(&app, &caller, &build, &recipe).await;
            let mut now = lock(&build.now);
            now.uploads.clear();
            now.outcome = Some(outcome.map_err(|refusal| refusal.message));
        });
    }
    StatusCode::ACCEPTED
}

pub(super) async fn status(Extension(build): Extension<Arc<Build>>, uri: Uri) -> Result<Json<Value>, Refusal> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct From {
        logs_offset: Option<usize>,
    }
    let now = lock(&build.now);
    let lines = now.log.iter().skip(query::<From>(&uri)?.logs_offset.unwrap_or(0));
    let lines: Vec<_> = lines.map(|(at, line)| json!({ "timestamp": date(*at), "message": line, "level": "info" })).collect();
    let mut answer = json!({ "templateID": build.id, "buildID": build.id, "logs": [], "logEntries": lines });
    answer["status"] = json!(match &now.outcome {
        None if now.step.is_none() => "waiting",
        None => "building",
        Some(Ok(())) => "ready",
        Some(Err(message)) => {
            answer["reason"] = json!({ "message": message, "step": now.step, "logEntries": [] });
            "error"
        }
    });
    Ok(Json(answer))
}
