//! The RPC service `filesystem.Filesystem`: all file operations except reading and writing content.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent::protocol::{FromAgent, ToAgent};
use agent::sandbox::{Change, Changed, Entry, FileOperation};
use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use machines::guest::file_request;
use rustix::fs::FileType;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::Refusal;
use crate::connect::Call;
use crate::local::{Connection, LocalSandbox, protocol_error, round_trip, with_timeout};
use crate::sandbox::exact_date;

/// Maximum size in bytes of a JSON response that lists a guest's directory entries, file events or processes.
const LISTING_BYTES_MAX: usize = 32 << 20;

/// Request message for any method of this service. It has the union of all methods' fields.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Message {
    #[serde(alias = "source")]
    path: String,
    destination: String,
    depth: u32,
    recursive: bool,
    include_entry: bool,
    watcher_id: String,
}

/// JSON response that consists of one list, of bounded size.
pub(crate) struct Listing(String);

impl Listing {
    pub(crate) fn of(name: &str) -> Self {
        Self(format!(r#"{{"{name}":["#))
    }

    pub(crate) fn add(&mut self, item: &Value) -> Result<(), Refusal> {
        if self.0.len() > LISTING_BYTES_MAX {
            return Err(Refusal::bad(format!("the list is larger than {LISTING_BYTES_MAX} bytes: request fewer entries")));
        }
        self.0 += &format!("{item},");
        Ok(())
    }
}

impl IntoResponse for Listing {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/json")], format!("{}]}}", self.0.trim_end_matches(','))).into_response()
    }
}

pub(crate) async fn call(local: LocalSandbox, method: &str, mut call: Call) -> Result<Response, Refusal> {
    if method == "WatchDir" {
        let message = call.only().await?;
        let connection = watch(&local, &call.user, &message).await;
        return Ok(call.stream(&json!({ "keepalive": {} }), |out| async move {
            let mut connection = connection?;
            out.send(&json!({ "start": {} })).await;
            while let FromAgent::Changed(changed) = connection.receiver.receive().await? {
                out.send(&json!({ "filesystem": event(&changed) })).await;
            }
            Err(protocol_error())
        }));
    }
    let message: Message = call.message().await?;
    let does = match method {
        "Stat" => FileOperation::Describe,
        "MakeDir" => FileOperation::MakeDirectory,
        "Move" => FileOperation::Rename { to: message.destination },
        "Remove" => FileOperation::Remove,
        "ListDir" => FileOperation::List { depth: message.depth },
        "CreateWatcher" => {
            let (id, connection) = (Uuid::now_v7().simple().to_string(), watch(&local, &call.user, &message).await?);
            local.state.watchers.lock().insert(id.clone(), Arc::new(connection.into()));
            return Ok(Json(json!({ "watcherId": id })).into_response());
        }
        // Run this in a separate task, so that it finishes even if the client disconnects. Otherwise the next call would start
        // reading in the middle of the agent's reply.
        "GetWatcherEvents" => return tokio::spawn(events(local, message.watcher_id)).await.map_err(|_| protocol_error())?,
        "RemoveWatcher" => {
            local.state.watchers.lock().remove(&message.watcher_id).ok_or_else(no_watcher)?;
            return Ok(Json(json!({})).into_response());
        }
        _ => return Err(Refusal::unsupported(format!("filesystem.Filesystem/{method}"))),
    };
    let mut connection = local.short_lived().await?;
    let mut reply = round_trip(&mut connection, &file_request(&call.user, &message.path, does))
        .await
        .map_err(|error| error.about(&message.path))?;
    if method != "ListDir" {
        let response = if let FromAgent::File(found) = reply { json!({ "entry": entry(&found) }) } else { json!({}) };
        return Ok(Json(response).into_response());
    }
    let mut listing = Listing::of("entries");
    while let FromAgent::File(found) = &reply {
        listing.add(&entry(found))?;
        reply = connection.receiver.receive().await?;
    }
    Ok(listing.into_response())
}

async fn watch(local: &LocalSandbox, user: &str, message: &Message) -> Result<Connection, Refusal> {
    let does = FileOperation::Watch { is_recursive: message.recursive, has_entries: message.include_entry };
    let mut connection = local.long_lived().await?;
    round_trip(&mut connection, &file_request(user, &message.path, does)).await.map_err(|error| error.about(&message.path))?;
    Ok(connection)
}

/// Returns all changes since the watcher was last polled.
async fn events(local: LocalSandbox, id: String) -> Result<Response, Refusal> {
    let watcher = local.state.watchers.lock().get(&id).cloned().ok_or_else(no_watcher)?;
    let reading = async {
        let (mut connection, mut listing) = (watcher.lock().await, Listing::of("events"));
        connection.sender.send(&ToAgent::DataEnd).await?;
        while let FromAgent::Changed(changed) = connection.receiver.receive().await? {
            listing.add(&event(&changed))?;
        }
        Ok(listing.into_response())
    };
    with_timeout(reading).await.map_err(|refusal: Refusal| {
        local.state.watchers.lock().remove(&id);
        if refusal.is_gone() { no_watcher() } else { refusal }
    })
}

fn no_watcher() -> Refusal {
    Refusal::new(StatusCode::NOT_FOUND, "watcher not found; watchers do not survive a pause, and forks do not inherit them")
}

fn event(changed: &Changed) -> Value {
    let kind = match changed.how {
        Change::Created => "EVENT_TYPE_CREATE",
        Change::Written => "EVENT_TYPE_WRITE",
        Change::Removed => "EVENT_TYPE_REMOVE",
        Change::Renamed => "EVENT_TYPE_RENAME",
        Change::Described => "EVENT_TYPE_CHMOD",
    };
    json!({ "name": changed.name, "type": kind, "entry": changed.entry.as_ref().map(entry) })
}

pub(crate) fn entry(entry: &Entry) -> Value {
    let (kind, first) = match FileType::from_raw_mode(entry.mode) {
        FileType::Directory => ("FILE_TYPE_DIRECTORY", 'd'),
        FileType::Symlink => ("FILE_TYPE_SYMLINK", 'L'),
        _ => ("FILE_TYPE_FILE", '-'),
    };
    let rights = "rwxrwxrwx".char_indices().map(|(at, letter)| if entry.mode & (0o400 >> at) == 0 { '-' } else { letter });
    json!({
        "name": entry.path.rsplit('/').next(),
        "path": entry.path,
        "type": kind,
        "size": entry.size.to_string(),
        "mode": entry.mode & 0o777,
        "permissions": std::iter::once(first).chain(rights).collect::<String>(),
        "owner": entry.owner,
        "group": entry.group,
        "modifiedTime": exact_date(i128::from(entry.modified_s) * 1_000_000_000 + i128::from(entry.modified_ns)),
        "symlinkTarget": entry.target,
        "isSymlink": entry.target.is_some(),
        "metadata": entry.attributes.iter().cloned().collect::<BTreeMap<_, _>>(),
    })
}
