//! Lists, tags and removes images. The submodules make them.

pub(crate) mod build;
pub(crate) mod layers;
pub(crate) mod load;
pub(crate) mod pull;
pub(crate) mod record;

use hyper::StatusCode;
use serde_json::{Value, json};

use crate::container_record::Container;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::http::{self, Call, Response};
use crate::records::Stored;
use crate::times::{self, SECOND};
use record::{Image, Tag, find, name_in};

fn tags_of<'a>(image: &Image, tags: &'a [Stored<Tag>]) -> Vec<&'a Stored<Tag>> {
    tags.iter().filter(|tag| tag.0 == image.id).collect()
}

/// Describes an image with the fields that lists and inspections share.
fn describe(image: &Image, tags: &[Stored<Tag>]) -> Value {
    let names = tags_of(image, tags).into_iter().map(|tag| &tag.key);
    let (digests, tags): (Vec<&String>, Vec<&String>) = names.partition(|name| name.contains('@'));
    json!({"Id": format!("sha256:{}", image.id), "RepoTags": tags, "RepoDigests": digests, "Size": image.bytes})
}

fn with(mut object: Value, more: Value) -> Value {
    more.as_object().into_iter().flatten().for_each(|(key, value)| object[key] = value.clone());
    object
}

pub(crate) async fn list(engine: &Engine, call: &Call) -> Result<Response> {
    let filters = Filters::parse(call.value("filters"), &["reference", "dangling"])?;
    let (mut images, mut tags) = (engine.records.list::<Image>("").await?, engine.records.list::<Tag>("").await?);
    let options = glob::MatchOptions { require_literal_separator: true, ..glob::MatchOptions::new() };
    let matches =
        |pattern: &str, name: &str| glob::Pattern::new(pattern).is_ok_and(|pattern| pattern.matches_with(name, options));
    let is_named = |pattern: &str, name: &str| {
        matches(pattern, name) || name.rsplit_once(':').is_some_and(|(name, _)| matches(pattern, name))
    };
    images
        .retain(|image| filters.flag("dangling", tags_of(image, &tags).is_empty()) && filters.has_labels(&image.config.labels));
    tags.retain(|tag| {
        filters.any("reference", |pattern| is_named(pattern, &tag.key))
            && call.value("filter").is_none_or(|pattern| is_named(pattern, &tag.key))
    });
    let needs_name = !filters.values("reference").is_empty() || call.value("filter").is_some();
    images.retain(|image| !needs_name || !tags_of(image, &tags).is_empty());
    images.sort_by_key(|image| std::cmp::Reverse(image.created_ns));
    let summary = |image: &Stored<Image>| {
        let more = json!({"Created": image.created_ns / SECOND, "Labels": image.config.labels, "ParentId": "", "SharedSize": -1, "Containers": -1});
        with(describe(image, &tags), more)
    };
    Ok(http::ok(&images.iter().map(summary).collect()))
}

pub(crate) async fn inspect(engine: &Engine, given: &str) -> Result<Response> {
    let (image, _) = find(engine, given).await?;
    // Docker has `null` for an empty list or map, and clients test for that.
    let mut config = json!(image.config);
    for value in config.as_object_mut().into_iter().flat_map(|fields| fields.values_mut()) {
        if *value == json!([]) || *value == json!({}) {
            *value = Value::Null;
        }
    }
    let more = json!({
        "Created": times::text(image.created_ns), "Config": config, "Author": image.author, "Comment": image.comment, "Parent": "",
        "Architecture": "amd64", "Os": "linux", "RootFS": {"Type": "layers", "Layers": []}, "Metadata": {},
        "GraphDriver": {"Name": "farfork", "Data": {"Template": image.template}},
    });
    Ok(http::ok(&with(describe(&image, &engine.records.list("").await?), more)))
}

pub(crate) async fn tag(engine: &Engine, given: &str, call: &Call) -> Result<Response> {
    let name = name_in(call, "repo")?.ok_or_else(|| Error::invalid("repository name must have at least one component"))?;
    find(engine, given).await?.0.save(engine, &[name]).await?;
    Ok(http::empty(StatusCode::CREATED))
}

pub(crate) async fn remove(engine: &Engine, given: &str, call: &Call) -> Result<Response> {
    loop {
        let (image, named) = find(engine, given).await?;
        let (all, is_forced) = (engine.records.list::<Tag>("").await?, call.flag("force"));
        let tags = tags_of(&image, &all);
        let containers = engine.records.list::<Container>("").await?;
        let user = containers.iter().filter(|container| container.image_id == image.id).max_by_key(|user| user.is_running());
        let conflict = |why: String| Err(Error::conflict(format!("conflict: unable to delete {given} {why}")));
        let (untagged, is_deleted) = match (&named, user) {
            (Some(named), _) if tags.len() > 1 => (vec![named], false),
            (None, Some(user)) if user.is_running() => {
                return conflict(format!("(cannot be forced) - image is being used by running container {:.12}", user.id));
            }
            (_, Some(user)) if !is_forced => {
                return conflict(format!("(must be forced) - container {:.12} is using it", user.id));
            }
            (None, _) if tags.len() > 1 && !is_forced => {
                return conflict("(must be forced) - image has several names".to_owned());
            }
            (_, user) => (tags, user.is_none_or(|user| !user.is_running())),
        };
        if let Some(report) = delete(engine, &image, &untagged, is_deleted).await? {
            return Ok(http::ok(&report.into()));
        }
    }
}

/// Removes tags of an image, and the image itself if `is_deleted`. Returns `None` if one of them has changed.
async fn delete(engine: &Engine, image: &Stored<Image>, tags: &[&Stored<Tag>], is_deleted: bool) -> Result<Option<Vec<Value>>> {
    if !engine.records.commit(tags.iter().map(|tag| tag.remove()).chain(is_deleted.then(|| image.remove())).collect()).await? {
        return Ok(None);
    }
    if is_deleted && let Err(error) = image.remove_template(engine).await {
        image.save(engine, &tags.iter().map(|tag| tag.key.clone()).collect::<Vec<_>>()).await?;
        return Err(error);
    }
    tags.iter().for_each(|tag| image.report(engine, "untag", &tag.key));
    let mut report: Vec<Value> = tags.iter().map(|tag| json!({"Untagged": tag.key})).collect();
    if is_deleted {
        image.report(engine, "delete", &image.id);
        report.push(json!({"Deleted": format!("sha256:{}", image.id)}));
    }
    Ok(Some(report))
}

pub(crate) async fn prune(engine: &Engine, call: &Call) -> Result<Response> {
    let filters = Filters::parse(call.value("filters"), &["dangling"])?;
    let takes_named = !filters.values("dangling").is_empty() && filters.flag("dangling", false);
    let (images, all) = (engine.records.list::<Image>("").await?, engine.records.list::<Tag>("").await?);
    let (containers, mut deleted) = (engine.records.list::<Container>("").await?, Vec::new());
    for image in images {
        let (tags, is_used) = (tags_of(&image, &all), containers.iter().any(|container| container.image_id == image.id));
        if !is_used && (takes_named || tags.is_empty()) && filters.has_labels(&image.config.labels) {
            deleted.extend(delete(engine, &image, &tags, true).await?.into_iter().flatten());
        }
    }
    Ok(http::ok(&json!({"ImagesDeleted": deleted, "SpaceReclaimed": 0})))
}
