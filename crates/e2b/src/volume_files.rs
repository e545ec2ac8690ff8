//! `/volumecontent`: the files of a volume, without a sandbox of the client's own.
//!
//! Only guests parse file systems. A request therefore goes to the sandbox that writes to the volume, or else to a helper: a child
//! of the default template that lives for this request.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use agent::protocol::FromAgent;
use agent::sandbox::{FileOperation, Stat};
use api::rules::VOLUME_HELPER_LABEL;
use api::wire::{ForkRequest, ForkSource, Purpose, Terms, VolumeMode, VolumeMount};
use api::{Caller, ErrorCode};
use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::TryStreamExt;
use machines::guest::{Agent, file_request};
use rustix::fs::FileType;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::io::StreamReader;
use types::MachineId;

use crate::create::discard;
use crate::error::{JsonBody, query};
use crate::local::{self, protocol_error, round_trip};
use crate::sandbox::exact_date;
use crate::volumes::Authorized;
use crate::{Gateway, Refusal, templates};

/// The template of helpers, and the label that marks them.
const HELPER_TEMPLATE: &str = "base";
const HELPER_MOUNT: &str = "/mnt/volume";
/// Lifetime of a helper, which matches the SDKs' timeout for a file.
const HELPER_LIFETIME_MS: u64 = 3_600_000;
/// Time for which a write waits for other helpers.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(50);
const ENTRIES_MAX: usize = 100_000;
/// Maximum total length of the paths and link targets in a listing.
const PATH_BYTES_MAX: usize = 8 << 20;

#[derive(Deserialize)]
struct FileQuery {
    path: String,
    depth: Option<u32>,
    force: Option<bool>,
}

#[derive(Clone, Copy, Deserialize)]
pub(crate) struct Metadata {
    uid: Option<u32>,
    gid: Option<u32>,
    mode: Option<u32>,
}

/// A connection to a machine that has the volume mounted, and the file that the request is about.
pub(crate) struct Mounted {
    guest: Agent,
    /// The mount point, and the file's path below it. Neither ends with a slash.
    root: String,
    path: String,
    query: FileQuery,
    metadata: Metadata,
    helper: Helper,
}

/// Kills the helper, if there is one, when it is dropped.
struct Helper(Arc<Gateway>, Caller, Option<MachineId>);

impl Helper {
    /// Returns once the helper's writes are durable.
    async fn finish(mut self) {
        if let Some(id) = self.2.take() {
            discard(&self.0, &self.1, id).await;
        }
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        if let Some(id) = self.2.take() {
            tokio::spawn(Self(Arc::clone(&self.0), self.1.clone(), Some(id)).finish());
        }
    }
}

impl FromRequestParts<Arc<Gateway>> for Mounted {
    type Rejection = Refusal;

    async fn from_request_parts(head: &mut Parts, gateway: &Arc<Gateway>) -> Result<Self, Refusal> {
        let (query, metadata): (FileQuery, Metadata) = (query(&head.uri)?, query(&head.uri)?);
        let parts: Vec<&str> = query.path.split('/').filter(|part| !["", "."].contains(part)).collect();
        if parts.contains(&"..") {
            return Err(Refusal::bad("a path in a volume must not contain `..`"));
        }
        let path: String = parts.iter().flat_map(|part| ["/", part]).collect();
        let (volume, caller) =
            head.extensions.get::<Authorized>().zip(head.extensions.get::<Caller>()).expect("set by `authenticate`");
        let mode = if head.method == Method::GET { VolumeMode::Ro } else { VolumeMode::Rw };
        if head.method == Method::PUT || head.method == Method::POST {
            gateway.services.quotas.check_storage_quota(&volume.name.tenant).await?;
        }

        // In a task of its own, so that a helper is killed even if the client disconnects while it starts.
        let mounting = tokio::spawn(mount(Arc::clone(gateway), caller.clone(), volume.clone(), mode));
        let (guest, root, helper) = mounting.await.map_err(|_| protocol_error())??;
        Ok(Self { guest, root, path, query, metadata, helper })
    }
}

async fn mount(
    gateway: Arc<Gateway>,
    caller: Caller,
    volume: Authorized,
    mode: VolumeMode,
) -> Result<(Agent, String, Helper), Refusal> {
    let (services, name, deadline) = (&gateway.services, volume.name.to_string(), Instant::now() + BUSY_TIMEOUT);
    let mut helper = Helper(Arc::clone(&gateway), caller.clone(), None);
    let (node, id, root) = loop {
        if let Some(writer) = services.volumes.find_volume(volume.id).await?.and_then(|(_, volume)| volume.writer)
            && let Some(found) = services.locator.find_ignoring_saved(writer.machine, Some(writer.node)).await?
            && found.node.is_some()
            && !found.record.terms.labels.contains_key(VOLUME_HELPER_LABEL)
            && let Some(mount) = found.record.terms.volumes.iter().find(|mount| mount.name == name && mount.is_persistent())
        {
            break (
                writer.node,
                writer.machine,
                mount.path.split('/').filter(|part| !["", "."].contains(part)).flat_map(|part| ["/", part]).collect(),
            );
        }
        let (template, _) = templates::resolve(&gateway, &caller, HELPER_TEMPLATE).await.map_err(|refusal| {
            Refusal::bad(format!(
                "the files of volumes are accessed through the template {HELPER_TEMPLATE}: {}",
                refusal.message
            ))
        })?;
        let terms = Terms {
            labels: [(VOLUME_HELPER_LABEL.to_owned(), name.clone())].into(),
            lifetime_ms: Some(HELPER_LIFETIME_MS),
            volumes: vec![VolumeMount { name: name.clone(), path: HELPER_MOUNT.to_owned(), mode }],
            ..Terms::default()
        };
        let from = ForkSource::Template(template.to_string());
        let request = ForkRequest { terms, child_purpose: Purpose::VolumeHelper, ..ForkRequest::of(from) };
        match services.forks.fork(&caller, request).await {
            Err(error) if error.code() == ErrorCode::VolumeInUse.as_str() && Instant::now() < deadline => {
                tokio::time::sleep(BUSY_POLL_INTERVAL).await;
            }
            forked => {
                let child = forked.map_err(Refusal::of_start)?.children.pop().ok_or_else(protocol_error)?;
                helper.2 = Some(child.id);
                break (child.node.unwrap_or_else(|| services.node_id()), child.id, HELPER_MOUNT.to_owned());
            }
        }
    };
    Ok((Agent::handshake(services.locator.agent(node, id).await?).await?, root, helper))
}

impl Mounted {
    async fn request(&mut self, path: &str, operation: FileOperation) -> Result<FromAgent, Refusal> {
        let request = file_request("0", &format!("{}{path}", self.root), operation);
        round_trip(&mut self.guest, &request).await.map_err(|error| error.about(&self.query.path))
    }

    async fn stat(&mut self, path: &str, depth: u32) -> Result<Vec<Value>, Refusal> {
        let (mut response, mut entries) = (self.request(path, FileOperation::Stat { depth }).await?, Vec::new());
        let mut path_bytes = 0;
        while let FromAgent::Stat(stat) = response {
            path_bytes += stat.path.len() + stat.target.as_ref().map_or(0, String::len);
            if entries.len() == ENTRIES_MAX || path_bytes > PATH_BYTES_MAX {
                let limits = format!("{ENTRIES_MAX} entries or {PATH_BYTES_MAX} bytes of paths");
                return Err(Refusal::bad(format!("the list has more than {limits}: request a smaller depth")));
            }
            entries.push(entry(&stat, &self.root));
            response = self.guest.receiver.receive().await?;
        }
        Ok(entries)
    }

    async fn describe(&mut self) -> Result<Value, Refusal> {
        self.stat(&self.path.clone(), 0).await?.pop().ok_or_else(protocol_error)
    }

    /// Unless the request has failed, sets the file's metadata, makes all changes durable, and describes the file. In any case, a
    /// helper has released the volume when this returns.
    async fn finish(mut self, result: Result<Metadata, Refusal>) -> Result<Json<Value>, Refusal> {
        let finishing = async {
            let Metadata { uid, gid, mode } = result?;
            self.request(&self.path.clone(), FileOperation::Change { uid, gid, mode }).await?;
            self.describe().await
        };
        let described = finishing.await;
        self.helper.finish().await;
        described.map(Json)
    }

    async fn make_directory(&mut self) -> Result<Metadata, Refusal> {
        let (path, is_forced) = (self.path.clone(), self.query.force == Some(true));
        if !is_forced {
            self.stat(path.rsplit_once('/').unwrap_or_default().0, 0).await?;
        }
        match self.request(&path, FileOperation::MakeDirectory).await {
            Err(refusal) if !(is_forced && refusal.status == StatusCode::CONFLICT) => Err(refusal),
            _ => Ok(self.metadata),
        }
    }

    async fn remove(&mut self) -> Result<Metadata, Refusal> {
        if self.path.is_empty() {
            return Err(Refusal::bad("the root directory of a volume cannot be removed"));
        }
        self.describe().await?;
        let path = std::mem::take(&mut self.path);
        self.request(&path, FileOperation::Remove).await?;
        Ok(Metadata { uid: None, gid: None, mode: None })
    }

    async fn write(&mut self, body: Body) -> Result<Metadata, Refusal> {
        if self.query.force == Some(false) && self.describe().await.is_ok() {
            return Err(Refusal::new(StatusCode::CONFLICT, format!("{} already exists", self.query.path)));
        }
        let request = file_request("0", &format!("{}{}", self.root, self.path), FileOperation::Replace);
        let content = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
        local::write(&mut self.guest, &request, content).await.map_err(|error| error.about(&self.query.path))?;
        Ok(self.metadata)
    }
}

pub(crate) async fn describe(mut mounted: Mounted) -> Result<Json<Value>, Refusal> {
    mounted.describe().await.map(Json)
}

pub(crate) async fn list(mut mounted: Mounted) -> Result<Json<Vec<Value>>, Refusal> {
    mounted.stat(&mounted.path.clone(), mounted.query.depth.unwrap_or(1).max(1)).await.map(Json)
}

pub(crate) async fn change(mounted: Mounted, JsonBody(metadata): JsonBody<Metadata>) -> Result<Json<Value>, Refusal> {
    mounted.finish(Ok(metadata)).await
}

pub(crate) async fn make_directory(mut mounted: Mounted) -> Result<impl IntoResponse, Refusal> {
    let made = mounted.make_directory().await;
    Ok((StatusCode::CREATED, mounted.finish(made).await?))
}

pub(crate) async fn remove(mut mounted: Mounted) -> Result<StatusCode, Refusal> {
    let removed = mounted.remove().await;
    mounted.finish(removed).await.map(|_| StatusCode::NO_CONTENT)
}

pub(crate) async fn read(mut mounted: Mounted) -> Result<Response, Refusal> {
    let FromAgent::File(_) = mounted.request(&mounted.path.clone(), FileOperation::Read).await? else {
        return Err(protocol_error());
    };
    let content = futures_util::stream::try_unfold(mounted, |mut mounted| async move {
        mounted.guest.receiver.next_piece().await.map(|piece| Some((piece?, mounted)))
    });
    let headers = [(header::CONTENT_TYPE, "application/octet-stream"), (header::CONTENT_DISPOSITION, "attachment")];
    Ok((headers, Body::from_stream(content)).into_response())
}

pub(crate) async fn write(mut mounted: Mounted, request: Request) -> Result<impl IntoResponse, Refusal> {
    let written = mounted.write(request.into_body()).await;
    Ok((StatusCode::CREATED, mounted.finish(written).await?))
}

fn entry(Stat { path, mode, size, owner: (uid, gid), times, target }: &Stat, root: &str) -> Value {
    let path = path.strip_prefix(root).filter(|path| !path.is_empty()).unwrap_or("/");
    let [atime, mtime, ctime] = times.map(|(seconds, ns)| exact_date(i128::from(seconds) * 1_000_000_000 + i128::from(ns)));
    let kind = match FileType::from_raw_mode(*mode) {
        FileType::RegularFile => "file",
        FileType::Directory => "directory",
        FileType::Symlink => "symlink",
        _ => "unknown",
    };
    json!({
        "name": path.rsplit('/').next(), "type": kind, "path": path, "size": size, "mode": mode & 0o7777, "uid": uid, "gid": gid,
        "atime": atime, "mtime": mtime, "ctime": ctime, "target": target,
    })
}
