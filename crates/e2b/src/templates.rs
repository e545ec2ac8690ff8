//! Templates and snapshots, by the names that SDKs use for them. [`tags`] describes how the cluster stores those names.

use std::sync::Arc;

use api::Caller;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};
use storage::tags::{self, Snapshot};
use tenants::users::Level;
use types::{Digest, FullName, Name, Tenant};
use uuid::Uuid;

use crate::access::check_level;
use crate::error::{JsonBody, query};
use crate::paging::page;
use crate::sandbox::{Sandbox, WITHOUT_MEMORY, check_running};
use crate::{Gateway, Refusal};

/// Maximum number of tags per request. Each becomes an entry in the Raft log.
const TAGS_MAX: usize = 64;

/// Converts an SDK's template name to farfork's: `app:v2` becomes `app.v2`.
pub(crate) fn name_of(caller: &Caller, given: &str) -> Result<FullName, Refusal> {
    Ok(caller.name(&match given.trim_suffix(":default") {
        "base" => "sandbox".to_owned(),
        "code-interpreter-v1" => "code-interpreter".to_owned(),
        other => other.to_ascii_lowercase().replace(':', "."),
    })?)
}

/// Resolves `NAME`, `NAME:TAG`, `NAME:BUILD_ID` or `BUILD_ID` to a template of the cluster.
pub(crate) async fn resolve(gateway: &Gateway, caller: &Caller, given: &str) -> Result<(FullName, Digest), Refusal> {
    let (template, tag) = given.rsplit_once(':').unwrap_or((given, given));
    if let Ok(id) = Uuid::try_parse(tag) {
        let name = name_of(caller, template)?;
        if let Some(found) =
            gateway.services.tags.find_build(&name.tenant, given.contains(':').then_some(&name.name), id).await?
        {
            return Ok(found);
        }
        // No build has this ID. The UUID may still be a tag, unless the resulting name would be too long.
        if name_of(caller, given).is_err() {
            return Err(Refusal::not_found(format!("build {id} of template '{template}'")));
        }
    }
    let name = name_of(caller, given)?;
    let digest = gateway.services.tags.resolve_tag(&name).await?;
    let how = match name.name.as_str() {
        preset @ ("sandbox" | "code-interpreter") => format!("; on a node: farfork template build {name} --rootfs {preset}"),
        _ => String::new(),
    };
    let unknown = || Refusal::new(StatusCode::NOT_FOUND, format!("template '{given}' not found{how}"));
    Ok((name, digest.ok_or_else(unknown)?))
}

/// Returns the full template name for each of these tags, after checking that each name may be used as a tag.
pub(crate) async fn tagged(
    gateway: &Gateway,
    caller: &Caller,
    template: &str,
    tags: &[String],
) -> Result<Vec<FullName>, Refusal> {
    if tags.is_empty() || tags.len() > TAGS_MAX {
        return Err(Refusal::bad(format!("the request must have 1 to {TAGS_MAX} tags")));
    }
    let mut names = Vec::new();
    for tag in tags {
        let name = name_of(caller, &format!("{template}:{tag}"))?;
        gateway.services.tags.check_tag(&name).await?;
        names.push(name);
    }
    Ok(names)
}

#[derive(Deserialize)]
pub(crate) struct NewSnapshot {
    name: Option<String>,
    memory: Option<bool>,
}

pub(crate) async fn snapshot(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Extension(sandbox): Extension<Sandbox>,
    JsonBody(new): JsonBody<NewSnapshot>,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    check_level(&caller, Level::Admin)?;
    check_running(&sandbox)?;
    if new.memory == Some(false) {
        return Err(Refusal::unsupported(WITHOUT_MEMORY));
    }
    let given = Vec::from_iter(new.name.map(|name| name_of(&caller, &name)).transpose()?.map(|name| name.name));
    let id = tags::generate_name(tags::Kind::Snapshot, sandbox.record.id.as_uuid());
    // The SDKs have no such option, so the sandbox's metadata holds it.
    let allows_variables = sandbox.record.terms.labels.get("allow_variables").is_some_and(|value| value == "true");
    gateway.services.tags.snapshot_with_tags(&caller, &sandbox.record, &id, &given, allows_variables).await?;
    Ok((StatusCode::CREATED, Json(row(&sandbox.record.tenant, &id, given.iter()))))
}

fn row<'a>(tenant: &Tenant, id: &Name, names: impl Iterator<Item = &'a Name>) -> Value {
    let names: Vec<String> = names.filter(|name| *name != id).map(|name| format!("{tenant}/{name}:default")).collect();
    json!({ "snapshotID": FullName { tenant: tenant.clone(), name: id.clone() }.to_string(), "names": names })
}

pub(crate) async fn snapshots(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Refusal> {
    #[derive(Deserialize)]
    struct Wanted {
        #[serde(rename = "sandboxID")]
        sandbox: Option<String>,
        name: Option<String>,
    }
    let wanted: Wanted = query(&uri)?;
    // An invalid name matches no snapshot.
    let mut snapshots = match wanted.name.map(|name| name_of(&caller, &name)).transpose() {
        Ok(tag) => gateway.services.tags.list_snapshots(&caller, tag.as_ref()).await?,
        Err(_) => Vec::new(),
    };
    snapshots.retain(|snapshot| wanted.sandbox.as_ref().is_none_or(|sandbox| Uuid::try_parse(sandbox) == Ok(snapshot.machine)));
    let rows = snapshots.iter().map(|Snapshot { id, names, .. }| {
        let time = id.name.as_str().rsplit('.').next().unwrap_or_default();
        (time.to_owned(), row(&id.tenant, &id.name, names.iter()))
    });
    page(&uri, rows.collect())
}

pub(crate) async fn show(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
) -> Result<Json<Value>, Refusal> {
    resolve(&gateway, &caller, &given).await?;
    Ok(Json(json!({ "templateID": given, "public": false })))
}

/// Removes a template, a build or a snapshot that an SDK has made, with all of its tags.
pub(crate) async fn remove(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
) -> Result<StatusCode, Refusal> {
    check_level(&caller, Level::Admin)?;

    for build in builds_to_remove(&gateway, &caller, &given).await? {
        let (FullName { tenant, .. }, digest) = resolve(&gateway, &caller, &build).await?;
        if !gateway.services.tags.remove_build(&caller, &tenant, digest).await? {
            return Err(Refusal::bad(format!("{given} was not made by an SDK: `farfork template rm` removes it")));
        }
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Expands a template's plain name to `NAME:BUILD_ID` for each of its tagged builds. Any other name means one build.
async fn builds_to_remove(gateway: &Gateway, caller: &Caller, given: &str) -> Result<Vec<String>, Refusal> {
    // A dot marks a tag or a generated name, in the form in which the cluster stores them.
    if given.contains([':', '.']) {
        return Ok(vec![given.to_owned()]);
    }
    let Some(mut template) = gateway.services.tags.tagged_template(name_of(caller, given)?).await? else {
        return Ok(vec![given.to_owned()]);
    };

    // Only the default build can have been made without an SDK. It comes first, so that a refusal removes nothing.
    let default = template.default_build().map(|build| build.id);
    template.builds.sort_by_key(|build| Some(build.id) != default);
    Ok(template.builds.iter().map(|build| format!("{given}:{}", build.id)).collect())
}
