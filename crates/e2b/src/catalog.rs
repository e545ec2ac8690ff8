//! Handlers that list templates, their builds and their tags, and that assign and remove tags.

use std::sync::Arc;

use api::Caller;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};
use storage::tags::{TaggedBuild, TaggedTemplate};
use tenants::users::Level;
use types::FullName;

use crate::access::check_level;
use crate::error::{JsonBody, query};
use crate::paging::page;
use crate::sandbox::{ENVD_VERSION, date};
use crate::templates::{self, name_of};
use crate::{Gateway, Refusal};

pub(crate) async fn list(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Refusal> {
    let mut all = gateway.services.tags.tagged_templates(&caller).await?;
    gateway.services.tags.describe_builds(&caller, &mut all).await?;
    if !uri.path().starts_with("/v2/") {
        return Ok(Json(all.iter().map(template_row).collect::<Vec<_>>()).into_response());
    }
    page(&uri, all.iter().map(|template| (template.name.to_string(), template_row(template))).collect())
}

/// Describes a template. The response has the fields of both API versions of this route.
pub(crate) async fn show(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
) -> Result<Json<Value>, Refusal> {
    let mut template = find(&gateway, &caller, &given).await?;
    gateway.services.tags.describe_builds(&caller, std::slice::from_mut(&mut template)).await?;
    let mut row = template_row(&template);
    row["builds"] = template.builds.iter().map(build_row).collect();
    if let Some(build) = template.default_build() {
        row["defaultBuild"] = build_row(build);
    }
    Ok(Json(row))
}

pub(crate) async fn builds(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
    uri: Uri,
) -> Result<Response, Refusal> {
    #[derive(Deserialize)]
    struct Filter {
        statuses: Option<String>,
        tags: Option<String>,
    }
    let Filter { statuses, tags } = query(&uri)?;
    let mut template = find(&gateway, &caller, &given).await?;
    gateway.services.tags.describe_builds(&caller, std::slice::from_mut(&mut template)).await?;
    let admits = |list: &Option<String>, value: &str| {
        list.as_ref().is_none_or(|list| list.is_empty() || list.split(',').any(|one| one == value))
    };
    template.builds.retain(|build| admits(&statuses, status(build)) && build.tags.iter().any(|tag| admits(&tags, tag)));
    let key = |build: &TaggedBuild| format!("{:015}.{}", build.created_ms.unwrap_or(0), build.id);
    page(&uri, template.builds.iter().map(|build| (key(build), build_row(build))).collect())
}

pub(crate) async fn tags(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
) -> Result<Json<Value>, Refusal> {
    let mut template = find(&gateway, &caller, &given).await?;
    if template.builds.iter().any(|build| build.created_ms.is_none()) {
        gateway.services.tags.describe_builds(&caller, std::slice::from_mut(&mut template)).await?;
    }
    let mut rows = Vec::new();
    for build in &template.builds {
        rows.extend(build.tags.iter().map(|tag| json!({ "tag": tag, "buildID": build.id, "createdAt": created(build) })));
    }
    Ok(Json(rows.into()))
}

#[derive(Deserialize)]
pub(crate) struct Tagging {
    #[serde(alias = "name")]
    target: String,
    tags: Vec<String>,
}

pub(crate) async fn assign_tags(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    JsonBody(Tagging { target, tags }): JsonBody<Tagging>,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    check_level(&caller, Level::Admin)?;
    let (FullName { tenant, .. }, digest) = templates::resolve(&gateway, &caller, &target).await?;
    let id = gateway.services.tags.build_id_of(&tenant, digest).await?;
    let id = id.ok_or_else(|| Refusal::unsupported(format!("tags on {target}, which was not made by an SDK")))?;
    let template = find(&gateway, &caller, &target).await?.name.to_string();
    for name in templates::tagged(&gateway, &caller, &template, &tags).await? {
        gateway.services.tags.set_tag(&name, digest).await?;
    }
    Ok((StatusCode::CREATED, Json(json!({ "tags": tags, "buildID": id }))))
}

pub(crate) async fn remove_tags(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    JsonBody(Tagging { target, tags }): JsonBody<Tagging>,
) -> Result<StatusCode, Refusal> {
    check_level(&caller, Level::Admin)?;
    let template = find(&gateway, &caller, &target).await?.name.to_string();
    for name in templates::tagged(&gateway, &caller, &template, &tags).await? {
        gateway.services.tags.remove_tag(&caller, &name).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Finds the template that a name or ID belongs to, ignoring any tag.
async fn find(gateway: &Gateway, caller: &Caller, given: &str) -> Result<TaggedTemplate, Refusal> {
    let name = name_of(caller, given.split_once(':').map_or(given, |(name, _)| name))?;
    let found = gateway.services.tags.tagged_template(name).await?;
    found.ok_or_else(|| Refusal::not_found(format!("template '{given}'")))
}

/// Builds a template's row in a listing from its default build, or from its newest build if it has no default. Creating a
/// sandbox from the row's ID uses that same build.
fn template_row(template: &TaggedTemplate) -> Value {
    let name = template.name.to_string();
    let newest = template.builds.iter().max_by_key(|build| build.created_ms).expect("a template has at least one build");
    let (build, id) = match template.default_build() {
        Some(build) => (build, name.clone()),
        None => (newest, format!("{name}:{}", newest.tags[0])),
    };
    let mut row = json!({
        "templateID": id,
        "names": [name],
        "aliases": [name],
        "public": false,
        "isDefault": false,
        "buildStatus": status(build),
        "buildCount": template.builds.len(),
        "createdBy": null,
        "lastSpawnedAt": null,
        "spawnCount": 0,
    });
    let of_build = build_row(build);
    for field in ["buildID", "cpuCount", "memoryMB", "diskSizeMB", "envdVersion", "createdAt", "updatedAt"] {
        row[field] = of_build[field].clone();
    }
    row
}

fn status(build: &TaggedBuild) -> &'static str {
    if build.is_available() { "ready" } else { "error" }
}

fn created(build: &TaggedBuild) -> String {
    date(build.created_ms.unwrap_or(0))
}

fn build_row(build: &TaggedBuild) -> Value {
    let image = build.image.as_ref();
    json!({
        "buildID": build.id,
        "status": status(build),
        "tags": build.tags,
        "createdAt": created(build),
        "updatedAt": created(build),
        "cpuCount": image.map_or(0, |image| image.vcpus),
        "memoryMB": image.map_or(0, |image| image.memory_bytes >> 20),
        "diskSizeMB": image.and_then(|image| image.disk_bytes).unwrap_or(0) >> 20,
        "envdVersion": ENVD_VERSION,
    })
}
