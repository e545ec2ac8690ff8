//! Lists, describes, tags and removes images. The submodules make and read them.
//!
//! An image is a record and a named template, so it is never pruned with the build cache, and is part of backups. Its ID always
//! stands for the same files and settings (decision 111).

pub(crate) mod build;
mod builder;
pub(crate) mod changes;
pub(crate) mod context;
pub(crate) mod disk;
pub(crate) mod distribution;
pub(crate) mod history;
pub(crate) mod load;
mod log;
pub(crate) mod pull;
pub(crate) mod record;
pub(crate) mod save;
pub(crate) mod saved;
mod seal;
mod template;

use std::collections::BTreeSet;

use api::ErrorCode;
use hyper::StatusCode;
use serde_json::{Value, json};
use types::{FullName, Tenant};

use crate::container_record::Container;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::{Filters, PruneFilters};
use crate::http::{self, Call, Response};
use crate::records::Stored;
use crate::times::{self, SECOND};
use history::Step;
use record::{Image, Tag, find, name_in, repository_of, time_of_name};
pub(crate) use template::{migrate, of_snapshot, template_for};

/// Age in seconds after which a template without an image is taken for the remains of a socket that was killed.
const ABANDONED_S: u64 = 24 * 3600;

pub(crate) async fn list(engine: &Engine, call: &Call) -> Result<Response> {
    let filters = Filters::parse(call.value("filters"), &["reference", "dangling", "before", "since", "until"])?;
    let mut created = 0..u64::MAX;
    for given in filters.values("since") {
        created.start = created.start.max(find(engine, given).await?.0.created_ns.saturating_add(1));
    }
    for given in filters.values("before") {
        created.end = created.end.min(find(engine, given).await?.0.created_ns);
    }
    for time in filters.values("until") {
        created.end = created.end.min(times::parse_filter(time)?);
    }

    let mut images = engine.records.list::<Image>("").await?;
    let mut tags = engine.records.list::<Tag>("").await?;
    images.retain(|image| {
        created.contains(&image.created_ns)
            && filters.flag("dangling", tags_of(image, &tags).is_empty())
            && filters.has_labels(&image.config.labels)
    });

    // Only the names that match are shown.
    if !filters.values("reference").is_empty() || call.value("filter").is_some() {
        tags.retain(|tag| {
            filters.any("reference", |pattern| is_named(pattern, &tag.key))
                && call.value("filter").is_none_or(|pattern| is_named(pattern, &tag.key))
        });
        images.retain(|image| !tags_of(image, &tags).is_empty());
    }

    images.sort_by_key(|image| std::cmp::Reverse(image.created_ns));
    Ok(http::ok(&images.iter().map(|image| summary(image, &tags)).collect()))
}

/// Describes the images with the number of containers of each.
pub(crate) async fn usage(engine: &Engine) -> Result<Vec<Value>> {
    let images = engine.records.list::<Image>("").await?;
    let tags = engine.records.list::<Tag>("").await?;
    let containers = engine.records.list::<Container>("").await?;

    let describe = |image: &Stored<Image>| {
        let users = containers.iter().filter(|container| container.image_id == image.id).count();
        with(summary(image, &tags), &json!({"SharedSize": 0, "Containers": users}))
    };
    Ok(images.iter().map(describe).collect())
}

pub(crate) async fn inspect(engine: &Engine, given: &str) -> Result<Response> {
    let (image, _) = find(engine, given).await?;
    let tags = engine.records.list::<Tag>("").await?;

    // Docker has `null` for an empty list or map, and clients test for that.
    let mut config = json!(image.config);
    for value in config.as_object_mut().into_iter().flat_map(|fields| fields.values_mut()) {
        if *value == json!([]) || *value == json!({}) {
            *value = Value::Null;
        }
    }

    let more = json!({
        "Created": times::text(image.created_ns), "Config": config, "Author": image.author, "Comment": image.comment,
        "Parent": parent_of(&image), "Architecture": "amd64", "Os": "linux", "RootFS": {"Type": "layers", "Layers": []},
        "Metadata": {"LastTagTime": times::text(image.tagged_ns)},
        "GraphDriver": {"Name": "farfork", "Data": {"Template": image.template}},
    });
    Ok(http::ok(&with(describe(&image, &tags), &more)))
}

/// Lists the steps of an image, newest first. The first has the image's ID and its whole size.
pub(crate) async fn history(engine: &Engine, given: &str) -> Result<Response> {
    let (image, _) = find(engine, given).await?;
    let tags = engine.records.list::<Tag>("").await?;

    let entry = |step: &Step| {
        json!({
            "Id": "<missing>", "Created": step.created_ns / SECOND, "CreatedBy": step.created_by, "Comment": step.comment,
            "Tags": null, "Size": 0,
        })
    };
    let mut steps = image.history.iter().rev();
    let unknown = Step { created_ns: image.created_ns, created_by: String::new(), comment: image.comment.clone() };
    let own = describe(&image, &tags);
    let newest =
        with(entry(steps.next().unwrap_or(&unknown)), &json!({"Id": own["Id"], "Tags": own["RepoTags"], "Size": own["Size"]}));
    Ok(http::ok(&[newest].into_iter().chain(steps.map(entry)).collect()))
}

pub(crate) async fn tag(engine: &Engine, given: &str, call: &Call) -> Result<Response> {
    let name = name_in(call, "repo")?.ok_or_else(|| Error::invalid("repository name must have at least one component"))?;
    // If the image is removed meanwhile, the next round reports that.
    while !find(engine, given).await?.0.add_names(engine, std::slice::from_ref(&name)).await? {}
    Ok(http::empty(StatusCode::CREATED))
}

pub(crate) async fn remove(engine: &Engine, given: &str, call: &Call) -> Result<Response> {
    let is_forced = call.flag("force");
    loop {
        let (image, named) = find(engine, given).await?;
        let all = engine.records.list::<Tag>("").await?;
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

/// Removes the images that no container uses, by default only those without a name.
pub(crate) async fn prune(engine: &Engine, call: &Call) -> Result<Response> {
    let filters = PruneFilters::parse(call.value("filters"), &["dangling"])?;
    let takes_named = !filters.given.values("dangling").is_empty() && filters.given.flag("dangling", false);
    let images = engine.records.list::<Image>("").await?;
    let all = engine.records.list::<Tag>("").await?;
    let containers = engine.records.list::<Container>("").await?;

    let mut deleted = Vec::new();
    let mut bytes = 0_u64;
    for image in &images {
        let tags = tags_of(image, &all);
        let is_used = containers.iter().any(|container| container.image_id == image.id);
        let is_wanted = (takes_named || tags.is_empty()) && filters.matches(image.created_ns, &image.config.labels);
        if is_used || !is_wanted {
            continue;
        }

        match delete(engine, image, &tags, true).await {
            Ok(Some(report)) => {
                deleted.extend(report);
                bytes = bytes.saturating_add(image.bytes);
            }
            // It has got a name meanwhile.
            Ok(None) => {}
            Err(error) if error.is(ErrorCode::Forbidden) => {
                (engine.settings.warn)(&format!("the image {:.12} is kept: {error}", image.id));
            }
            Err(error) => return Err(error),
        }
    }

    remove_abandoned_templates(engine).await?;
    Ok(http::ok(&json!({"ImagesDeleted": deleted, "SpaceReclaimed": bytes})))
}

/// Removes tags of an image, and the image itself if `is_deleted`. Returns `None` if one of them has changed.
async fn delete(engine: &Engine, image: &Stored<Image>, tags: &[&Stored<Tag>], is_deleted: bool) -> Result<Option<Vec<Value>>> {
    if !engine.records.commit(tags.iter().map(|tag| tag.remove()).chain(is_deleted.then(|| image.remove())).collect()).await? {
        return Ok(None);
    }
    if is_deleted && let Err(error) = image.remove_template(engine).await {
        let names: Vec<String> = tags.iter().map(|tag| tag.key.clone()).collect();
        image.register(engine, &names).await?;
        return Err(error);
    }

    let mut report = Vec::new();
    for tag in tags {
        image.report(engine, "untag", &tag.key);
        report.push(json!({"Untagged": tag.key}));
    }
    if is_deleted {
        image.report(engine, "delete", &image.id);
        report.push(json!({"Deleted": format!("sha256:{}", image.id)}));
    }
    Ok(Some(report))
}

/// Removes the templates that were made for images which were never recorded.
async fn remove_abandoned_templates(engine: &Engine) -> Result<()> {
    let tenant = own_tenant(engine).await?;
    let listed = engine.client.list_templates().await?.value;
    let used: BTreeSet<String> =
        engine.records.list::<Image>("").await?.into_iter().map(|image| image.value.template).collect();

    let limit_s = (times::now() / SECOND).saturating_sub(ABANDONED_S);
    for template in listed.templates.iter().chain(&listed.elsewhere) {
        let name = FullName::parse(&template.name).ok().filter(|name| name.tenant.to_string() == tenant);
        let is_old = name.and_then(|name| time_of_name(name.name.as_str())).is_some_and(|time| time < limit_s);
        if is_old && !used.contains(&template.name) {
            // The next prune, or that of an admin, tries again.
            let _ = engine.client.remove_template(&template.name).await;
        }
    }
    Ok(())
}

/// Returns the tenant whose records this user sees.
async fn own_tenant(engine: &Engine) -> Result<String> {
    Ok(engine.client.whoami().await?.value.tenant.unwrap_or_else(|| Tenant::default().to_string()))
}

fn tags_of<'a>(image: &Image, tags: &'a [Stored<Tag>]) -> Vec<&'a Stored<Tag>> {
    tags.iter().filter(|tag| tag.0 == image.id).collect()
}

/// Returns whether a pattern matches a name, with or without its tag.
fn is_named(pattern: &str, name: &str) -> bool {
    let options = glob::MatchOptions { require_literal_separator: true, ..glob::MatchOptions::new() };
    let Ok(pattern) = glob::Pattern::new(pattern) else { return false };
    pattern.matches_with(name, options) || pattern.matches_with(repository_of(name), options)
}

/// Describes an image with the fields that lists and inspections share.
fn describe(image: &Image, tags: &[Stored<Tag>]) -> Value {
    let names: Vec<&String> = tags_of(image, tags).into_iter().map(|tag| &tag.key).collect();
    let has_name = |source: &&String| names.iter().any(|name| repository_of(name) == repository_of(source));
    let sources = image.sources.iter().filter(has_name);

    let digests: BTreeSet<&String> = sources.chain(names.iter().copied()).filter(|name| name.contains('@')).collect();
    let tags: Vec<&String> = names.iter().copied().filter(|name| !name.contains('@')).collect();
    json!({"Id": format!("sha256:{}", image.id), "RepoTags": tags, "RepoDigests": digests, "Size": image.bytes})
}

fn summary(image: &Image, tags: &[Stored<Tag>]) -> Value {
    let more = json!({
        "Created": image.created_ns / SECOND, "Labels": image.config.labels, "ParentId": parent_of(image),
        "SharedSize": -1, "Containers": -1,
    });
    with(describe(image, tags), &more)
}

fn parent_of(image: &Image) -> String {
    image.parent.as_ref().map(|id| format!("sha256:{id}")).unwrap_or_default()
}

fn with(mut object: Value, more: &Value) -> Value {
    for (key, value) in more.as_object().into_iter().flatten() {
        object[key] = value.clone();
    }
    object
}
