//! The service `filesystem.Filesystem`: everything about files but their content.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent::protocol::{FromAgent, ToAgent};
use agent::sandbox::{Change, Changed, Entry, FileVerb};
use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use coordinator::operations::guest::file_request;
use rustix::fs::FileType;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::Refusal;
use crate::connect::Call;
use crate::inside::{Inside, Line, ask, in_time, nonsense};
use crate::sandbox::exact_date;

/// The most bytes of a list that comes from a guest.
const LISTING_BYTES_MAX: usize = 32 << 20;

/// The message of any method.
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

/// An answer that is one list, of bounded length.
pub(crate) struct Listing(String);

impl Listing {
    pub(crate) fn of(name: &str) -> Self {
        Self(format!(r#"{{"{name}":["#))
    }

    pub(crate) fn add(&mut self, item: &Value) -> Result<(), Refusal> {
        if self.0.len() > LISTING_BYTES_MAX {
            return Err(Refusal::bad(format!("the list has more than {LISTING_BYTES_MAX} bytes: ask for less")));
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

pub(crate) async fn call(inside: Inside, method: &str, mut call: Call) -> Result<Response, Refusal> {
    if method == "WatchDir" {
        let message = call.only().await?;
        let line = watch(&inside, &call.user, &message).await;
        return Ok(call.stream(&json!({ "keepalive": {} }), |out| async move {
            let mut line = line?;
            out.send(&json!({ "start": {} })).await;
            while let FromAgent::Changed(changed) = line.hears.hear().await? {
                out.send(&json!({ "filesystem": event(&changed) })).await;
            }
            Err(nonsense())
        }));
    }
    let message: Message = call.message().await?;
    let does = match method {
        "Stat" => FileVerb::Describe,
        "MakeDir" => FileVerb::MakeDirectory,
        "Move" => FileVerb::Rename { to: message.destination },
        "Remove" => FileVerb::Remove,
        "ListDir" => FileVerb::List { depth: message.depth },
        "CreateWatcher" => {
            let (id, line) = (Uuid::now_v7().simple().to_string(), watch(&inside, &call.user, &message).await?);
            inside.door.watchers.lock().insert(id.clone(), Arc::new(line.into()));
            return Ok(Json(json!({ "watcherId": id })).into_response());
        }
        // To its end, also if the client leaves: the next one would read on in the middle.
        "GetWatcherEvents" => return tokio::spawn(events(inside, message.watcher_id)).await.map_err(|_| nonsense())?,
        "RemoveWatcher" => {
            inside.door.watchers.lock().remove(&message.watcher_id).ok_or_else(no_watcher)?;
            return Ok(Json(json!({})).into_response());
        }
        _ => return Err(Refusal::unsupported(format!("filesystem.Filesystem/{method}"))),
    };
    let mut line = inside.brief().await?;
    let mut said =
        ask(&mut line, &file_request(&call.user, &message.path, does)).await.map_err(|error| error.about(&message.path))?;
    if method != "ListDir" {
        let answer = if let FromAgent::File(found) = said { json!({ "entry": entry(&found) }) } else { json!({}) };
        return Ok(Json(answer).into_response());
    }
    let mut listing = Listing::of("entries");
    while let FromAgent::File(found) = &said {
        listing.add(&entry(found))?;
        said = line.hears.hear().await?;
    }
    Ok(listing.into_response())
}

async fn watch(inside: &Inside, user: &str, message: &Message) -> Result<Line, Refusal> {
    let does = FileVerb::Watch { is_recursive: message.recursive, has_entries: message.include_entry };
    let mut line = inside.lasting().await?;
    ask(&mut line, &file_request(user, &message.path, does)).await.map_err(|error| error.about(&message.path))?;
    Ok(line)
}

/// All that has changed since a watcher was asked last.
async fn events(inside: Inside, id: String) -> Result<Response, Refusal> {
    let watcher = inside.door.watchers.lock().get(&id).cloned().ok_or_else(no_watcher)?;
    let reading = async {
        let (mut line, mut listing) = (watcher.lock().await, Listing::of("events"));
        line.says.say(&ToAgent::DataEnd).await?;
        while let FromAgent::Changed(changed) = line.hears.hear().await? {
            listing.add(&event(&changed))?;
        }
        Ok(listing.into_response())
    };
    in_time(reading).await.map_err(|refusal: Refusal| {
        inside.door.watchers.lock().remove(&id);
        if refusal.is_gone() { no_watcher() } else { refusal }
    })
}

fn no_watcher() -> Refusal {
    Refusal::new(StatusCode::NOT_FOUND, "watcher not found; a pause ends them, and forks have none")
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
