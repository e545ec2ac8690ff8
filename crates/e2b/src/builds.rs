//! Handlers for `Template.build`: an SDK creates a build, uploads its files, starts it, and polls its status. A build stays on
//! the node that created it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::Caller;
use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use builds::{BUILD_TIMEOUT, Frontend, Recipe};
use futures_util::StreamExt;
use identity::clock::now_ms;
use node::settings::generate_secret;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use storage::tags::{DEFAULT_TAG, Kind, generate_name, generated_id, source_of};
use tenants::users::Level;
use tokio::io::AsyncWriteExt;
use types::{Name, NodeId, Secret, Tenant};

use crate::access::check_level;
use crate::error::{JsonBody, parse_json, query, read_body};
use crate::recipe::{SdkRecipe, SdkStep};
use crate::resources::Resources;
use crate::sandbox::{date, secrets_equal};
use crate::templates::{name_of, tagged};
use crate::{Gateway, Origin, Refusal, forward, header_text, segment_after};

/// Maximum number of unfinished builds per tenant and node.
const OPEN_MAX: usize = 16;
/// Time after its last request at which a build that was never started gives up its place to a new one.
const ABANDONED_AFTER: Duration = Duration::from_secs(120);
/// Maximum number of uploads per build, and their maximum total size in bytes.
const UPLOADS_MAX: usize = 256;
const UPLOAD_BYTES_MAX: usize = 1 << 30;
/// Maximum size of a build's log, in bytes.
const LOG_BYTES_MAX: usize = 1 << 20;

pub(crate) type Builds = Mutex<HashMap<String, Arc<Build>>>;

pub(crate) struct Build {
    id: Name,
    tenant: Tenant,
    names: Vec<Name>,
    resources: Resources,
    /// Secret in the build's upload URLs. It authorizes uploads, since upload requests carry no API key.
    secret: Secret,
    now: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// Uploaded archives by their hashes, in unlinked temporary files.
    uploads: HashMap<String, std::fs::File>,
    /// Number of uploads that are in progress or complete, and their total size.
    upload_count: usize,
    uploaded_bytes: usize,
    /// Current step: `base`, a number from 1, or `finalize`; `None` before the build starts.
    step: Option<String>,
    log: Vec<(u64, String)>,
    logged_bytes: usize,
    outcome: Option<Result<(), String>>,
    /// Time of the client's last request, or of the end of its last upload.
    last_active: Option<Instant>,
}

impl Progress {
    /// Whether the client has stopped before starting the build, as an SDK does if it cannot read a file.
    fn is_abandoned(&self, now: Instant) -> bool {
        let is_uploading = self.upload_count > self.uploads.len();
        self.step.is_none() && !is_uploading && self.last_active.is_some_and(|at| now >= at + ABANDONED_AFTER)
    }
}

/// Returns whether a tenant may begin another build. At the limit, its abandoned builds are dropped.
fn make_room(builds: &mut HashMap<String, Arc<Build>>, tenant: &Tenant, now: Instant) -> bool {
    let has_room = |builds: &HashMap<String, Arc<Build>>| {
        builds.values().filter(|build| build.tenant == *tenant && build.now.lock().outcome.is_none()).count() < OPEN_MAX
    };
    if !has_room(builds) {
        builds.retain(|_, build| build.tenant != *tenant || !build.now.lock().is_abandoned(now));
    }
    has_room(builds)
}

impl Build {
    fn log(&self, text: &str) {
        let mut now = self.now.lock();
        for line in text.lines() {
            if now.logged_bytes < LOG_BYTES_MAX {
                now.logged_bytes += line.len() + size_of::<(u64, String)>();
                let line = if now.logged_bytes < LOG_BYTES_MAX { line } else { "(log truncated)" };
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

pub(crate) async fn begin(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Extension(origin): Extension<Origin>,
    request: Request,
) -> Result<Response, Refusal> {
    check_level(&caller, Level::Admin)?;
    if origin.hops == 0
        && let Some(node) = gateway.services.builds.node_for_builds().await?
    {
        return forward(&gateway, node, request).await;
    }
    let new: New = parse_json(&read_body(request.into_body()).await?)?;
    let given = new.name.or(new.alias).ok_or_else(|| Refusal::bad("the build request does not specify a template name"))?;
    let (name, tag) = given.split_once(':').map_or((&*given, None), |(name, tag)| (name, Some(tag.to_owned())));
    let mut tags: Vec<String> = tag.into_iter().chain(new.tags.into_iter().flatten()).collect();
    if tags.is_empty() {
        tags.push(DEFAULT_TAG.to_owned());
    }
    let tenant = name_of(&caller, name)?.tenant;
    let names: Vec<Name> = tagged(&gateway, &caller, name, &tags).await?.into_iter().map(|full| full.name).collect();
    let id = generate_name(Kind::Build, gateway.services.node_id().as_uuid());
    let response = json!({ "templateID": id, "buildID": generated_id(&id), "public": false, "aliases": [name], "names": [name], "tags": tags });
    let mut builds = gateway.builds.lock();
    if !make_room(&mut builds, &tenant, Instant::now()) {
        // Keep this wording: Harbor, a program that uses the SDKs, matches on it to decide whether to wait for a free build
        // slot.
        let message = format!("the tenant has reached its maximum number of concurrent template builds ({OPEN_MAX})");
        return Err(Refusal::new(StatusCode::TOO_MANY_REQUESTS, message));
    }
    let (key, now) = (id.to_string(), Mutex::new(Progress { last_active: Some(Instant::now()), ..Progress::default() }));
    builds.insert(key.clone(), Arc::new(Build { id, tenant, names, resources: new.resources, secret: generate_secret(), now }));
    let gateway = gateway.clone();
    // Remove the build from memory once it can no longer be running: it may wait up to `BUILD_TIMEOUT` to be started, and then
    // run for another `BUILD_TIMEOUT`.
    tokio::spawn(async move {
        tokio::time::sleep(BUILD_TIMEOUT).await;
        let is_started = gateway.builds.lock().get(&key).is_some_and(|build| build.now.lock().step.is_some());
        if is_started {
            tokio::time::sleep(BUILD_TIMEOUT).await;
        }
        gateway.builds.lock().remove(&key);
    });
    Ok((StatusCode::ACCEPTED, Json(response)).into_response())
}

/// Middleware that finds the build of a request, or forwards the request to the build's node. It admits admins of the build's
/// tenant, and requests without an API key that have the build's secret.
pub(crate) async fn route_to_node(
    State(gateway): State<Arc<Gateway>>,
    mut request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    let id = segment_after(request.uri(), "templates").to_owned();
    let unknown = || Refusal::not_found(format!("build {id:.64}"));
    let node = NodeId::from_uuid(source_of(Kind::Build, &id).ok_or_else(unknown)?);
    if !gateway.is_own(node) {
        return forward(&gateway, node, request).await;
    }
    let build = gateway.builds.lock().get(&id).cloned().ok_or_else(unknown)?;
    let may = match request.extensions().get::<Caller>() {
        Some(caller) => caller.sees(&build.tenant) && check_level(caller, Level::Admin).is_ok(),
        None => secrets_equal(request.uri().query().unwrap_or_default(), build.secret.expose()),
    };
    if !may {
        return Err(unknown());
    }
    build.now.lock().last_active = Some(Instant::now());
    request.extensions_mut().insert(build);
    Ok(next.run(request).await)
}

pub(crate) async fn where_to_upload(
    Extension(build): Extension<Arc<Build>>,
    Extension(origin): Extension<Origin>,
    Path((id, hash)): Path<(String, String)>,
) -> (StatusCode, Json<Value>) {
    let scheme = if origin.is_tls { "https" } else { "http" };
    let url = format!("{scheme}://{}/templates/{id}/uploads/{}?{}", origin.host, api::segment(&hash), build.secret.expose());
    (StatusCode::CREATED, Json(json!({ "present": build.now.lock().uploads.contains_key(&hash), "url": url })))
}

pub(crate) async fn upload(
    Extension(build): Extension<Arc<Build>>,
    Path((_, hash)): Path<(String, String)>,
    request: Request,
) -> Result<StatusCode, Refusal> {
    let failed =
        |error| Refusal::new(StatusCode::INSUFFICIENT_STORAGE, format!("cannot store the upload on the node: {error}"));
    let announced = header_text(request.headers(), header::CONTENT_LENGTH).parse().unwrap_or(0);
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

/// Reserves one upload and its bytes against the build's upload limits. Dropping it releases the reservation, unless `is_kept`
/// is set.
struct UploadShare<'a> {
    progress: &'a Mutex<Progress>,
    bytes: usize,
    is_kept: bool,
}

impl<'a> UploadShare<'a> {
    fn take(progress: &'a Mutex<Progress>, bytes: usize) -> Result<Self, Refusal> {
        let mut now = progress.lock();
        if now.upload_count >= UPLOADS_MAX {
            return Err(upload_limit_error());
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
            return Err(upload_limit_error());
        }
        now.uploaded_bytes += more;
        self.bytes += more;
        Ok(())
    }

    fn keep(&mut self, hash: String, file: std::fs::File) -> Result<(), Refusal> {
        let mut now = self.progress.lock();
        if now.step.is_some() {
            return Err(upload_limit_error());
        }
        // If an archive with this hash is already stored, keep it: the content is identical.
        if let Entry::Vacant(entry) = now.uploads.entry(hash) {
            entry.insert(file);
            self.is_kept = true;
        }
        Ok(())
    }
}

impl Drop for UploadShare<'_> {
    fn drop(&mut self) {
        let mut now = self.progress.lock();
        now.last_active = Some(Instant::now());
        if !self.is_kept {
            now.upload_count -= 1;
            now.uploaded_bytes -= self.bytes;
        }
    }
}

fn upload_limit_error() -> Refusal {
    Refusal::bad("a build accepts at most 256 uploads of 1 GiB in total, and only before it starts")
}

pub(crate) async fn start(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Extension(build): Extension<Arc<Build>>,
    JsonBody(recipe): JsonBody<SdkRecipe>,
) -> StatusCode {
    let mut now = build.now.lock();
    if now.step.is_none() {
        now.step = Some("base".to_owned());
        let build = Arc::clone(&build);
        tokio::spawn(async move {
            let outcome = run(&gateway, &caller, &build, &recipe).await;
            let mut now = build.now.lock();
            now.uploads.clear();
            now.outcome = Some(outcome.map_err(|refusal| refusal.message));
        });
    }
    StatusCode::ACCEPTED
}

async fn run(gateway: &Gateway, caller: &Caller, build: &Build, request: &SdkRecipe) -> Result<(), Refusal> {
    let base = request.base(gateway, caller, &build.tenant).await?;
    let translate = |(index, step): (usize, &SdkStep)| {
        let mut now = build.now.lock();
        step.translate(&now.uploads).inspect_err(|_| now.step = Some((index + 1).to_string()))
    };
    let is_forced = request.force == Some(true);
    let recipe = Recipe {
        tenant: build.tenant.clone(),
        base,
        pull: is_forced,
        memory_bytes: build.resources.memory_bytes(),
        vcpus: build.resources.vcpus(),
        is_size_a_default: build.resources.is_default(),
        steps: request.steps.iter().enumerate().map(translate).collect::<Result<_, _>>()?,
        rebuild_from: request.steps.iter().position(|step| is_forced || step.force == Some(true)),
        id: build.id.clone(),
        tags: build.names.clone(),
        start_command: request.start_cmd.clone(),
        ready_command: request.ready_cmd.clone(),
        free_disk_mib: build.resources.free_disk_mb,
    };
    let frontend = SdkFrontend { build, steps: &request.steps };
    Ok(gateway.services.builds.build_recipe(caller, &recipe, &frontend).await?)
}

/// Writes the progress of the build operation to the build's log.
struct SdkFrontend<'a> {
    build: &'a Build,
    steps: &'a [SdkStep],
}

impl Frontend for SdkFrontend<'_> {
    fn step_started(&self, index: Option<usize>, is_cached: bool) {
        self.build.now.lock().step = Some(index.map_or_else(|| "finalize".to_owned(), |index| (index + 1).to_string()));
        if let Some(index) = index {
            let cached = if is_cached { " (cached)" } else { "" };
            self.build.log(&format!("[{}/{}] {}{cached}", index + 1, self.steps.len(), self.steps[index].summary()));
        }
    }

    fn output(&self, text: &str) {
        self.build.log(text);
    }

    fn low_disk_space(&self, wanted_mib: u64, free_mib: u64) {
        // Only a warning, since the SDKs document `minFreeDiskMb` as best effort.
        self.build.log(&format!(
            "warning: minFreeDiskMb is {wanted_mib}, and {free_mib} MiB are free; start from a template made with \
             `farfork template build --disk`"
        ));
    }
}

pub(crate) async fn status(Extension(build): Extension<Arc<Build>>, uri: Uri) -> Result<Json<Value>, Refusal> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct From {
        logs_offset: Option<usize>,
    }
    let now = build.now.lock();
    let lines: Vec<Value> = now.log.iter().skip(query::<From>(&uri)?.logs_offset.unwrap_or(0)).map(log_entry).collect();
    let mut response = json!({ "templateID": build.id, "buildID": generated_id(&build.id), "logs": [], "logEntries": lines });
    response["status"] = json!(match &now.outcome {
        None if now.step.is_none() => "waiting",
        None => "building",
        Some(Ok(())) => "ready",
        Some(Err(message)) => {
            response["reason"] = json!({ "message": message, "step": now.step, "logEntries": [] });
            "error"
        }
    });
    Ok(Json(response))
}

/// Returns a page of the build's log. `cursor` is the time in milliseconds at which the page begins.
pub(crate) async fn logs(Extension(build): Extension<Arc<Build>>, uri: Uri) -> Result<Json<Value>, Refusal> {
    const PAGE_MAX: usize = 100;
    #[derive(Deserialize)]
    struct Page {
        cursor: Option<u64>,
        limit: Option<usize>,
        direction: Option<String>,
    }
    let Page { cursor, limit, direction } = query(&uri)?;
    let (now, limit) = (build.now.lock(), limit.unwrap_or(PAGE_MAX).min(PAGE_MAX));
    let lines: Vec<Value> = match direction.as_deref() {
        Some("backward") => {
            now.log.iter().rev().filter(|(at, _)| *at <= cursor.unwrap_or(u64::MAX)).take(limit).map(log_entry).collect()
        }
        _ => now.log.iter().filter(|(at, _)| *at >= cursor.unwrap_or(0)).take(limit).map(log_entry).collect(),
    };
    Ok(Json(json!({ "logs": lines })))
}

fn log_entry((at, line): &(u64, String)) -> Value {
    json!({ "timestamp": date(*at), "message": line, "level": "info" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_that_were_never_started_give_up_their_places() {
        let (began, tenant) = (Instant::now(), Tenant::default());
        let build = |number: usize| {
            let (step, upload_count) = ((number == 0).then(|| "base".to_owned()), usize::from(number == 1));
            let now = Mutex::new(Progress { step, upload_count, last_active: Some(began), ..Progress::default() });
            let (id, resources) = (Name::parse("build").unwrap(), serde_json::from_str("{}").unwrap());
            let build = Build { id, tenant: tenant.clone(), names: Vec::new(), resources, secret: generate_secret(), now };
            (number.to_string(), Arc::new(build))
        };
        let mut builds = (0..OPEN_MAX).map(build).collect();
        assert!(!make_room(&mut builds, &tenant, began + ABANDONED_AFTER / 2));
        assert!(make_room(&mut builds, &tenant, began + ABANDONED_AFTER));
        assert!(builds.len() == 2 && builds.contains_key("0") && builds.contains_key("1"), "running and uploading builds stay");
    }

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
