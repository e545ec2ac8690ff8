//! Copies files into and out of containers, as tar archives.

use std::io::Seek;
use std::path::Path;

use agent::protocol::{FromAgent, PIECE, ToAgent};
use agent::sandbox::{Entry, FileOperation};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use serde_json::json;
use tokio::io::AsyncReadExt;

use super::machine;
use crate::container_record::{find, given};
use crate::engine::Engine;
use crate::error::{Error, Result, blocking};
use crate::guest::{self, ENOENT, ENOTDIR, Guest};
use crate::http::{self, Call, Response, Sink};
use crate::{archives, times};

const TAR: &str = "application/x-tar";
const TYPE_MASK: u32 = 0o170_000;
const DIRECTORY: u32 = 0o040_000;
/// The bits of a Go file mode for a directory and a link, and for Linux's set-ID and sticky bits.
const GO_DIRECTORY: u32 = 1 << 31;
const GO_LINK: u32 = 1 << 27;
const GO_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

/// Returns the absolute path that a request names, and its metadata.
async fn describe(guest: &mut Guest, container: &str, call: &Call) -> Result<(String, Entry)> {
    let given = call.value("path").ok_or_else(|| Error::invalid("bad parameter: path cannot be empty"))?;
    let path = format!("/{}", given.trim_start_matches('/'));
    match guest::ask(guest, agent::client::files::file_request("0", &path, FileOperation::Describe)).await {
        Ok(FromAgent::File(entry)) => Ok((path, entry)),
        Err(error) if matches!(error.errno, Some(ENOENT | ENOTDIR)) => {
            Err(Error::not_found(format!("Could not find the file {given} in container {container}")))
        }
        other => Err(other.err().unwrap_or_else(guest::unexpected)),
    }
}

pub(crate) async fn get(engine: &Engine, name: &str, call: &Call, has_body: bool) -> Result<Response> {
    let container = find(engine, name).await?;
    let user = engine.local(&container.id).users.subscribe();
    let mut guest = machine::connect(engine, &container).await?;
    let (path, entry) = describe(&mut guest, name, call).await?;
    // `DIRECTORY/.` stands for the content of a directory.
    let is_content = path.ends_with("/.");
    let link = entry.target.filter(|_| !is_content && !path.ends_with('/'));
    let kind = if link.is_some() { GO_LINK } else { u32::from(entry.mode & TYPE_MASK == DIRECTORY) * GO_DIRECTORY };
    let special: u32 = GO_BITS.iter().filter(|(bit, _)| entry.mode & bit != 0).map(|(_, bit)| bit).sum();
    let modified_ns =
        u64::try_from(entry.modified_s).unwrap_or(0).saturating_mul(times::SECOND).saturating_add(entry.modified_ns.into());
    let base = Path::new(&path).file_name().map(|base| base.to_string_lossy());
    let stat = json!({
        "name": if is_content { "." } else { base.as_deref().unwrap_or("/") }, "size": entry.size,
        "mode": kind | special | entry.mode & 0o777, "mtime": times::text(modified_ns), "linkTarget": link.unwrap_or_default(),
    });
    if has_body && base.is_none() {
        return Err(Error::unsupported("copying the root directory; name the directories in it"));
    }
    let (mut response, sink) = http::streamed(TAR);
    let stat = HeaderValue::try_from(STANDARD.encode(stat.to_string())).expect("base64 is ASCII");
    response.headers_mut().insert("x-docker-container-path-stat", stat);
    if has_body {
        tokio::spawn(async move {
            if let Some(Err(error)) = sink.while_open(send_archive(guest, path, is_content, &sink)).await {
                sink.abort(&error).await;
            }
            drop(user);
        });
    }
    Ok(response)
}

async fn send_archive(mut guest: Guest, path: String, is_content: bool, sink: &Sink) -> Result<()> {
    if !is_content {
        guest.sender.send(&ToAgent::Get { path }).await?;
        while let Some(piece) = guest::next_piece(&mut guest).await? {
            sink.send(piece).await?;
        }
        return Ok(());
    }
    let archive = guest::download(&mut guest, path).await?;
    let mut renamed = blocking(move || archives::with_root(&archive, Path::new("."), |_| true)).await?;
    renamed.rewind()?;
    let (mut renamed, mut piece) = (tokio::fs::File::from_std(renamed), vec![0; 8 * PIECE]);
    while let count @ 1.. = renamed.read(&mut piece).await? {
        sink.send(piece[..count].to_vec()).await?;
    }
    Ok(())
}

pub(crate) async fn put(engine: &Engine, name: &str, mut call: Call) -> Result<Response> {
    // A client does not read a refusal before it has sent everything.
    let archive = call.archive().await?;
    let archive = blocking(move || archives::for_each(&archive, |_, _| Ok(())).map(|()| archive)).await?;
    let container = find(engine, name).await?;
    let _user = engine.local(&container.id).users.subscribe();
    let mut guest = machine::connect(engine, &container).await?;
    let (path, entry) = describe(&mut guest, name, &call).await?;
    if entry.mode & TYPE_MASK != DIRECTORY {
        return Err(Error::invalid("extraction point is not a directory"));
    }
    let owner = given(&container.config.user).filter(|_| call.flag("copyUIDGID"));
    guest::unpack(&mut guest, &path, owner, archive).await?;
    Ok(http::empty(StatusCode::OK))
}
