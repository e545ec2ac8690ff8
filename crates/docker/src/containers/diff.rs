//! Lists the paths at which a container's disk differs from that of its image.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek};
use std::sync::Arc;

use agent::build::BuildRequest;
use agent::protocol::ToAgent;
use serde_json::{Value, json};

use super::{follower, machine};
use crate::engine::Engine;
use crate::error::{Error, Result, blocking};
use crate::guest;
use crate::http::{self, Response};
use crate::images::disk;
use crate::images::record::Image;

/// Maximum size of the list of a disk's files, and their maximum number.
const LIST_BYTES_MAX: u64 = 256 << 20;
const FILES_MAX: usize = 2_000_000;

/// The kinds of changes, with Docker's numbers.
const CHANGED: u8 = 0;
const ADDED: u8 = 1;
const DELETED: u8 = 2;

pub(crate) async fn diff(engine: &Arc<Engine>, given: &str) -> Result<Response> {
    let container = follower::find_current(engine, given).await?;
    let removed = || Error::conflict(format!("the image of container {} has been removed", container.name));
    let image = engine.records.get::<Image>(&container.image_id).await?.ok_or_else(removed)?;

    let _user = engine.local(&container.id).users.subscribe();
    let mut guest = machine::connect(engine, &container).await?;
    if !guest::is_current(&mut guest).await? {
        return Err(guest::too_old("`docker diff`"));
    }

    let request = ToAgent::Build(BuildRequest::ListDisk);
    let (old, new) = tokio::join!(
        disk::of_image(engine, &image, BuildRequest::ListDisk, LIST_BYTES_MAX),
        guest::save_response(&mut guest, &request, LIST_BYTES_MAX),
    );
    let comparing = blocking(move || {
        let old = read(old?)?;
        let new = read(new?)?;
        let describe = |(path, kind): (&[u8], u8)| json!({"Path": format!("/{}", String::from_utf8_lossy(path)), "Kind": kind});
        Ok(changes(&old, &new)?.into_iter().map(describe).collect::<Value>())
    });
    Ok(http::ok(&comparing.await?))
}

/// Compares two responses to `ListDisk`. As in Docker, the directories that lead to a change count as changed, and the entries
/// of a deleted directory are left out.
pub(crate) fn changes<'a>(old: &'a [u8], new: &'a [u8]) -> Result<BTreeMap<&'a [u8], u8>> {
    let old = parse(old)?;
    let new = parse(new)?;

    let mut changes = BTreeMap::new();
    for (&path, metadata) in &new {
        match old.get(path) {
            None => changes.insert(path, ADDED),
            Some(before) if before != metadata => changes.insert(path, CHANGED),
            Some(_) => continue,
        };
    }
    for &path in old.keys() {
        if !new.contains_key(path) && parent_of(path).is_none_or(|parent| new.contains_key(parent)) {
            changes.insert(path, DELETED);
        }
    }

    let mut rest: Vec<&[u8]> = changes.keys().copied().collect();
    while let Some(path) = rest.pop() {
        if let Some(parent) = parent_of(path).filter(|parent| new.contains_key(parent) && !changes.contains_key(parent)) {
            changes.insert(parent, CHANGED);
            rest.push(parent);
        }
    }
    Ok(changes)
}

/// Returns the metadata of a list's files by their paths.
fn parse(list: &[u8]) -> Result<BTreeMap<&[u8], &[u8]>> {
    let mut files = BTreeMap::new();
    for entry in list.split(|byte| *byte == 0).filter(|entry| !entry.is_empty()) {
        let space = entry.iter().position(|byte| *byte == b' ').ok_or_else(guest::unexpected)?;
        files.insert(&entry[space + 1..], &entry[..space]);
        if files.len() > FILES_MAX {
            return Err(Error::unsupported(format!("`docker diff` of more than {FILES_MAX} files")));
        }
    }
    Ok(files)
}

fn parent_of(path: &[u8]) -> Option<&[u8]> {
    Some(&path[..path.iter().rposition(|byte| *byte == b'/')?])
}

fn read(mut file: File) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut content)?;
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_include_their_parents_and_only_the_top_of_a_deletion() {
        let old = b"d a\0d a/b\0f a/b/edited\0f a/same\0d c\0d c/gone\0f c/gone/file\0d same\0f top\0";
        let new = b"d a\0d a/b\0g a/b/edited\0f a/same\0d c\0d new\0f new/two words\0d same\0";

        let found = changes(old, new).unwrap();
        let found: Vec<String> = found.iter().map(|(path, kind)| format!("{kind} {}", String::from_utf8_lossy(path))).collect();
        assert_eq!(found, ["0 a", "0 a/b", "0 a/b/edited", "0 c", "2 c/gone", "1 new", "1 new/two words", "2 top"]);
        assert!(changes(old, old).unwrap().is_empty() && changes(old, b"word").is_err());
    }
}
