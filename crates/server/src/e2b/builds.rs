//! `Template.build`: a build is begun, gets its files, is started, and is asked how far it is. It is on the node that began it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use ::node::stay::draw_secret;
use api::Caller;
use axum::extract::{Path, Request, State as Shared};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use control::state::Level;
use futures_util::StreamExt;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use types::{Name, NodeId, Secret, Tenant};

use super::control::{after, check_level};
use super::error::{Asked, parsed, query, whole};
use super::resources::Resources;
use super::sandbox::{date, is_same, now_ms};
use super::steps::{self, Recipe};
use super::templates::{BUILD, DEFAULT_TAG, draw, drawn_for, drawn_id, name_of, tagged};
use super::{Origin, Refusal, internet, is_own, pass_on, text_of};
use crate::App;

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
    pub(super) resources: Resources,
    /// Lets its holder upload.
    secret: Secret,
    pub(super) now: Mutex<Progress>,
}

#[derive(Default)]
pub(super) struct Progress {
    /// Archives by their hashes, in files without names.
    pub(super) uploads: HashMap<String, std::fs::File>,
    /// Uploads that are in progress or kept, and their bytes.
    upload_count: usize,
    uploaded_bytes: usize,
    /// `base`, a number from 1, or `finalize`; `None` before its start.
    pub(super) step: Option<String>,
    log: Vec<(u64, String)>,
    logged_bytes: usize,
    outcome: Option<Result<(), String>>,
}

impl Build {
    pub(super) fn log(&self, text: &str) {
        let mut now = self.now.lock();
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
struct New {
    name: Option<String>,
    alias: Option<String>,
    tags: Option<Vec<String>>,
    #[serde(flatten)]
    resources: Resources,
}

pub(super) async fn begin(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(origin): Extension<Origin>,
    request: Request,
) -> Result<Response, Refusal> {
    check_level(&caller, Level::Admin)?;
    if origin.hops == 0
        && let Some(node) = internet::node_for_builds(&app)?
    {
        return pass_on(&app, node, request).await;
    }
    let new: New = parsed(&whole(request.into_body()).await?)?;
    let given = new.name.or(new.alias).ok_or_else(|| Refusal::bad("the template has no name"))?;
    let (name, tag) = given.split_once(':').map_or((&*given, None), |(name, tag)| (name, Some(tag.to_owned())));
    let mut tags: Vec<String> = tag.into_iter().chain(new.tags.into_iter().flatten()).collect();
    if tags.is_empty() {
        tags.push(DEFAULT_TAG.to_owned());
    }
    let tenant = name_of(&caller, name)?.tenant;
    let names: Vec<Name> = tagged(&app, &caller, name, &tags).await?.into_iter().map(|full| full.name).collect();
    let id = draw(BUILD, &app.node());
    let answer = json!({ "templateID": id, "buildID": drawn_id(&id), "public": false, "aliases": [name], "names": [name], "tags": tags });
    let mut builds = app.gateway().builds.lock();
    if builds.values().filter(|build| build.tenant == tenant && build.now.lock().outcome.is_none()).count() >= OPEN_MAX {
        // Harbor waits for a free slot after these words.
        let message = format!("the tenant has reached its maximum number of concurrent template builds ({OPEN_MAX})");
        return Err(Refusal::new(StatusCode::TOO_MANY_REQUESTS, message));
    }
    let build = Arc::new(Build { id, tenant, names, resources: new.resources, secret: draw_secret(), now: Mutex::default() });
    builds.insert(build.id.to_string(), Arc::clone(&build));
    let app = app.clone();
    tokio::spawn(async move {
        tokio::time::sleep(BUILT_WITHIN).await;
        if build.now.lock().step.is_some() {
            tokio::time::sleep(BUILT_WITHIN).await;
        }
        app.gateway().builds.lock().remove(build.id.as_str());
    });
    Ok((StatusCode::ACCEPTED, Json(answer)).into_response())
}

/// Finds the build of a request. It is for admins of its tenant, or without a key for whoever has its secret.
pub(super) async fn at_its_node(Shared(app): Shared<App>, mut request: Request, next: Next) -> Result<Response, Refusal> {
    let id = after(request.uri(), "templates").to_owned();
    let unknown = || Refusal::not_found(format!("build {id:.64}"));
    let node = NodeId::from_uuid(drawn_for(BUILD, &id).ok_or_else(unknown)?);
    if !is_own(&app, node) {
        return pass_on(&app, node, request).await;
    }
    let build = app.gateway().builds.lock().get(&id).cloned().ok_or_else(unknown)?;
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
    (StatusCode::CREATED, Json(json!({ "present": build.now.lock().uploads.contains_key(&hash), "url": url })))
}

pub(super) async fn upload(
    Extension(build): Extension<Arc<Build>>,
    Path((_, hash)): Path<(String, String)>,
    request: Request,
) -> Result<StatusCode, Refusal> {
    let failed = |error| Refusal::new(StatusCode::INSUFFICIENT_STORAGE, format!("the node cannot keep the upload: {error}"));
    let announced = text_of(request.headers(), header::CONTENT_LENGTH).parse().unwrap_or(0);
    let mut share = UploadShare::take(&build.now, announced)?;
    let mut file = tokio::fs::File::from_std(tempfile::tempfile().map_err(failed)?);
    let (mut pieces, mut received) = (request.into_body().into_data_stream(), 0);
    while let Some(piece) = pieces.next().await.transpose().map_err(Refusal::bad)? {
        received += piece.len();
        share.grow_to(received)?;
        file.write_all(&piece).await.map_err(failed)?;
    }
    file.flush().await.map_err(failed)?;
    let file = file.into_std().await;
    share.keep(hash, file)?;
    Ok(StatusCode::OK)
}

/// One upload's share of a build's limits. It is given back unless the upload is kept.
struct UploadShare<'a> {
    progress: &'a Mutex<Progress>,
    bytes: usize,
    is_kept: bool,
}

impl<'a> UploadShare<'a> {
    fn take(progress: &'a Mutex<Progress>, bytes: usize) -> Result<Self, Refusal> {
        let mut now = progress.lock();
        if now.upload_count >= UPLOADS_MAX {
            return Err(too_much());
        }
        now.upload_count += 1;
        drop(now);
        let mut share = Self { progress, bytes: 0, is_kept: false };
        share.grow_to(bytes)?;
        Ok(share)
    }

    fn grow_to(&mut self, bytes: usize) -> Result<(), Refusal> {
        let (mut now, more) = (self.progress.lock(), bytes.saturating_sub(self.bytes));
        if now.step.is_some() || more > UPLOAD_BYTES_MAX - now.uploaded_bytes {
            return Err(too_much());
        }
        now.uploaded_bytes += more;
        self.bytes += more;
        Ok(())
    }

    fn keep(&mut self, hash: String, file: std::fs::File) -> Result<(), Refusal> {
        let mut now = self.progress.lock();
        if now.step.is_some() {
            return Err(too_much());
        }
        // The same hash means the same content.
        if let Entry::Vacant(entry) = now.uploads.entry(hash) {
            entry.insert(file);
            self.is_kept = true;
        }
        Ok(())
    }
}

impl Drop for UploadShare<'_> {
    fn drop(&mut self) {
        if !self.is_kept {
            let mut now = self.progress.lock();
            now.upload_count -= 1;
            now.uploaded_bytes -= self.bytes;
        }
    }
}

fn too_much() -> Refusal {
    Refusal::bad("a build takes 256 uploads with 1 GiB in all, before it starts")
}

pub(super) async fn start(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(build): Extension<Arc<Build>>,
    Asked(recipe): Asked<Recipe>,
) -> StatusCode {
    let mut now = build.now.lock();
    if now.step.is_none() {
        now.step = Some("base".to_owned());
        let build = Arc::clone(&build);
        tokio::spawn(async move {
            let outcome = steps::run(&app, &caller, &build, &recipe).await;
            let mut now = build.now.lock();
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
    let now = build.now.lock();
    let lines = now.log.iter().skip(query::<From>(&uri)?.logs_offset.unwrap_or(0));
    let lines: Vec<_> = lines.map(|(at, line)| json!({ "timestamp": date(*at), "message": line, "level": "info" })).collect();
    let mut answer = json!({ "templateID": build.id, "buildID": drawn_id(&build.id), "logs": [], "logEntries": lines });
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_in_progress_count_and_failed_ones_do_not() {
        let progress = Mutex::<Progress>::default();
        assert!(UploadShare::take(&progress, UPLOAD_BYTES_MAX + 1).is_err());
        let open: Vec<_> = (0..UPLOADS_MAX).map(|_| UploadShare::take(&progress, 1).unwrap()).collect();
        assert!(UploadShare::take(&progress, 0).is_err());
        drop(open);
        let mut share = UploadShare::take(&progress, UPLOAD_BYTES_MAX).unwrap();
        assert!(share.grow_to(UPLOAD_BYTES_MAX + 1).is_err());
    }
}
