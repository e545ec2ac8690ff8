//! Copies files into and out of containers, as tar archives.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use agent::protocol::FromAgent;
use agent::sandbox::{Entry, FileOperation};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use serde_json::json;

use super::{binds, follower, machine, mounts};
use crate::container_record::{Container, Mount, MountKind, Status, find, given};
use crate::engine::Engine;
use crate::error::{Error, Result, blocking};
use crate::guest::{self, ENOENT, ENOTDIR, Guest};
use crate::http::{self, Call, Response, Sink, TAR};
use crate::{archives, times};

const TYPE_MASK: u32 = 0o170_000;
const DIRECTORY: u32 = 0o040_000;
/// The bits of a Go file mode for a directory and a link, and for Linux's set-ID and sticky bits.
const GO_DIRECTORY: u32 = 1 << 31;
const GO_LINK: u32 = 1 << 27;
const GO_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

/// The files that a client has asked for.
enum Download {
    /// They are still in the guest.
    Pending(Guest),
    Saved(File),
}

pub(crate) async fn get(engine: &Arc<Engine>, name: &str, call: &Call, has_body: bool) -> Result<Response> {
    let path = path_of(call)?;
    if has_body && Path::new(&path).file_name().is_none() {
        return Err(Error::unsupported("copying the root directory; use `docker export`, or name the directories in it"));
    }

    let container = follower::find_current(engine, name).await?;
    let user = engine.local(&container.id).users.subscribe();
    let reading = async |container: Container, mut guest: Guest| {
        let entry = describe(&mut guest, name, &path).await?;

        // A slow client must not keep the volumes of a stopped container.
        let is_streamed = (container.is_running() || container.mounts.is_empty()) && !is_content(&path);
        if is_streamed || !has_body {
            return Ok((entry, Download::Pending(guest)));
        }
        let request = guest::archive_request(&mut guest, path.clone()).await?;
        Ok((entry, Download::Saved(guest::save_response(&mut guest, &request, archives::BYTES_MAX).await?)))
    };
    let (entry, download) = with_files(engine, &container.id, &path, false, reading).await?;

    let (mut response, sink) = http::streamed(TAR);
    response.headers_mut().insert("x-docker-container-path-stat", stat_header(&path, entry));
    if has_body {
        tokio::spawn(async move {
            if let Some(Err(error)) = sink.while_open(send_archive(download, path, &sink)).await {
                sink.abort(&error).await;
            }
            drop(user);
        });
    }
    Ok(response)
}

pub(crate) async fn put(engine: &Arc<Engine>, name: &str, mut call: Call) -> Result<Response> {
    // A client does not read a refusal before it has sent everything.
    let archive = call.archive().await?;
    let archive = blocking(move || archives::check_copyable(&archive).map(|()| archive)).await?;
    let path = path_of(&call)?;
    let keeps_owner = !call.flag("copyUIDGID");

    let container = follower::find_current(engine, name).await?;
    let _user = engine.local(&container.id).users.subscribe();
    let writing = async |container: Container, mut guest: Guest| {
        if describe(&mut guest, name, &path).await?.mode & TYPE_MASK != DIRECTORY {
            return Err(Error::invalid("extraction point is not a directory"));
        }
        let is_in_mount = container.mounts.iter().any(|mount| Path::new(&path).starts_with(&mount.target));
        if container.host.readonly_rootfs == Some(true) && !is_in_mount {
            return Err(Error::invalid("container rootfs is marked read-only"));
        }

        let owner = given(&container.config.user).filter(|_| !keeps_owner);
        guest::unpack(&mut guest, &path, owner, archive).await.map_err(|error| naming_the_writer(&container, &path, error))
    };
    with_files(engine, &container.id, &path, true, writing).await?;

    if container.is_running() {
        binds::copy_back_while_running(engine, &container).await;
    }
    Ok(http::empty(StatusCode::OK))
}

/// Runs `work` while a container's machine has the files at `path`. A stopped container has its mounts only meanwhile.
async fn with_files<T, Work: Future<Output = Result<T>>>(
    engine: &Engine,
    id: &str,
    path: &str,
    is_write: bool,
    work: impl FnOnce(Container, Guest) -> Work,
) -> Result<T> {
    let local = engine.local(id);
    let lock = local.lock.lock().await;
    let container = find(engine, id).await?.value;
    let mut guest = machine::connect(engine, &container).await?;
    if container.is_running() {
        drop(lock);
        return work(container, guest).await;
    }

    let had_files = local.has_files_to_copy_back();
    let working = async {
        mounts::mount_for_copy(engine, &mut guest, &container, &local, Path::new(path)).await?;
        if let Some(directory) = given(&container.config.working_dir).filter(|_| container.status == Status::Created) {
            guest::unpack(&mut guest, &directory, None, archives::write(|_| Ok(()))?).await?;
        }
        work(container.clone(), guest).await
    };
    let outcome = working.await;

    let mut copied = Ok(());
    if is_write {
        copied = binds::copy_back(engine, &container, &local).await;
    } else if !had_files {
        binds::forget(&local);
    }
    let released = mounts::release(engine, &container).await;
    outcome.and_then(|value| copied.and(released).map(|()| value))
}

/// Explains why a writable volume of a stopped container is read-only.
fn naming_the_writer(container: &Container, path: &str, error: Error) -> Error {
    // The agent reports the failures of an archive as text, without an errno.
    let is_read_only = error.message.contains("(os error 30)");

    let innermost = container.mounts.iter().rfind(|mount| Path::new(path).starts_with(&mount.target));
    match innermost.filter(|mount| mount.kind == MountKind::Volume && !mount.is_read_only) {
        Some(Mount { source, .. }) if is_read_only && !container.is_running() => Error::conflict(format!(
            "another container is writing to the volume {source}; stop it, or copy the files into that container"
        )),
        _ => error,
    }
}

/// Returns the absolute path that a request names.
fn path_of(call: &Call) -> Result<String> {
    let given = call.value("path").ok_or_else(|| Error::invalid("bad parameter: path cannot be empty"))?;
    Ok(format!("/{}", given.trim_start_matches('/')))
}

/// Returns whether a path stands for the content of a directory.
fn is_content(path: &str) -> bool {
    path.ends_with("/.")
}

async fn describe(guest: &mut Guest, container: &str, path: &str) -> Result<Entry> {
    match guest::ask(guest, agent::client::files::file_request("0", path, FileOperation::Describe)).await {
        Ok(FromAgent::File(entry)) => Ok(entry),
        Err(error) if matches!(error.errno, Some(ENOENT | ENOTDIR)) => {
            Err(Error::not_found(format!("Could not find the file {path} in container {container}")))
        }
        other => Err(other.err().unwrap_or_else(guest::unexpected)),
    }
}

fn stat_header(path: &str, entry: Entry) -> HeaderValue {
    let link = entry.target.filter(|_| !is_content(path) && !path.ends_with('/'));
    let kind = if link.is_some() { GO_LINK } else { u32::from(entry.mode & TYPE_MASK == DIRECTORY) * GO_DIRECTORY };
    let special: u32 = GO_BITS.iter().filter(|(bit, _)| entry.mode & bit != 0).map(|(_, bit)| bit).sum();
    let modified_ns =
        u64::try_from(entry.modified_s).unwrap_or(0).saturating_mul(times::SECOND).saturating_add(entry.modified_ns.into());
    let base = Path::new(path).file_name().map(|base| base.to_string_lossy());

    let stat = json!({
        "name": if is_content(path) { "." } else { base.as_deref().unwrap_or("/") }, "size": entry.size,
        "mode": kind | special | entry.mode & 0o777, "mtime": times::text(modified_ns), "linkTarget": link.unwrap_or_default(),
    });
    HeaderValue::try_from(STANDARD.encode(stat.to_string())).expect("base64 is ASCII")
}

async fn send_archive(download: Download, path: String, sink: &Sink) -> Result<()> {
    match download {
        Download::Pending(mut guest) => {
            let request = guest::archive_request(&mut guest, path).await?;
            guest.sender.send(&request).await?;
            while let Some(piece) = guest::next_piece(&mut guest).await? {
                sink.send(piece).await?;
            }
            Ok(())
        }
        Download::Saved(archive) if is_content(&path) => {
            sink.file(blocking(move || archives::with_root(&archive, Path::new("."), |_| true)).await?).await
        }
        Download::Saved(archive) => sink.file(archive).await,
    }
}
