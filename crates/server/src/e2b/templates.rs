//! Templates and snapshots by the names that SDKs have for them.
//!
//! What an SDK makes is a template under a name that is drawn for it, `snapshot.SANDBOX.TIME` or `build.NODE.TIME`. The names that
//! people give are further ones of the same image, and can be pointed at a newer one.

use ::node::NodeError;
use api::Caller;
use axum::extract::{Path, State as Shared};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use axum::{Extension, Json};
use control::State;
use control::command::Command;
use control::state::Level;
use coordinator::ClusterError;
use coordinator::member::Membership;
use serde::Deserialize;
use serde_json::{Value, json};
use types::{Digest, FullName, Name, Tenant};
use uuid::Uuid;

use super::Refusal;
use super::control::{check_level, page};
use super::error::{Asked, query};
use super::sandbox::Sandbox;
use super::sandboxes::{WITHOUT_MEMORY, check_runs};
use crate::App;

pub(super) const SNAPSHOT: &str = "snapshot";
pub(super) const BUILD: &str = "build";
pub(super) const DEFAULT_TAG: &str = "default";
/// The most tags in one request: each is an entry in the cluster's log.
const TAGS_MAX: usize = 64;

/// A new name of this kind, for something of a sandbox or node.
pub(super) fn draw(kind: &str, of: &Uuid) -> Name {
    Name::parse(&format!("{kind}.{}.{:.22}", of.simple(), Uuid::now_v7().simple().to_string())).expect("hex digits")
}

/// The sandbox or node that a name of this kind was drawn for.
pub(super) fn drawn_for(kind: &str, name: &str) -> Option<Uuid> {
    Uuid::try_parse(name.strip_prefix(kind)?.strip_prefix('.')?.split_once('.')?.0).ok()
}

pub(super) fn is_drawn(name: &Name) -> bool {
    [SNAPSHOT, BUILD].iter().any(|kind| drawn_for(kind, name.as_str()).is_some())
}

/// The time in a drawn name, as a UUID: SDKs parse the ids of builds.
pub(super) fn drawn_id(name: &Name) -> Option<Uuid> {
    let (_, time) = name.as_str().rsplit_once('.').filter(|_| is_drawn(name))?;
    Uuid::try_parse(&format!("{time:0<32}")).ok()
}

/// The id of an image as a build. One that no SDK has made has no drawn name.
pub(super) fn build_id(drawn: Option<&Name>, digest: Digest) -> Uuid {
    drawn.and_then(drawn_id).unwrap_or_else(|| Uuid::from_bytes(*digest.as_bytes().first_chunk().expect("32 bytes")))
}

/// The tag that `name` is of `template`, if it is one.
pub(super) fn tag_of<'a>(template: &Name, name: &'a Name) -> Option<&'a str> {
    if name == template {
        return Some(DEFAULT_TAG);
    }
    name.as_str().strip_prefix(template.as_str())?.strip_prefix('.').filter(|_| !is_drawn(name))
}

/// The name that farfork has for an SDK's: `app:v2` is `app.v2`.
pub(super) fn name_of(caller: &Caller, given: &str) -> Result<FullName, Refusal> {
    Ok(caller.name(&match given.strip_suffix(":default").unwrap_or(given) {
        "base" => "sandbox".to_owned(),
        "code-interpreter-v1" => "code-interpreter".to_owned(),
        other => other.to_ascii_lowercase().replace(':', "."),
    })?)
}

/// A template that the cluster has: `NAME`, `NAME:TAG`, `NAME:BUILD_ID` or `BUILD_ID`.
pub(super) async fn known(app: &App, caller: &Caller, given: &str) -> Result<(FullName, Digest), Refusal> {
    let (template, tag) = given.rsplit_once(':').unwrap_or((given, given));
    if let Ok(id) = Uuid::try_parse(tag) {
        let name = name_of(caller, template)?;
        let state = app.operations().member()?.read().await?;
        if let Some(found) = build_of(&state, &name.tenant, given.contains(':').then_some(&name.name), id) {
            return Ok(found);
        }
        // It may still be a tag, unless it is too long for one.
        if name_of(caller, given).is_err() {
            return Err(Refusal::not_found(format!("build {id} of template '{template}'")));
        }
    }
    let (member, name) = (app.operations().member()?, name_of(caller, given)?);
    // Names that SDKs give move, and who has just built one wants what is new.
    let stale = member.consensus.stale();
    let fixed = Membership::template(&stale, &name).filter(|digest| !names(&stale, &name.tenant, *digest).any(is_drawn));
    let digest = if fixed.is_some() { fixed } else { Membership::template(&*member.read().await?, &name) };
    let how = match name.name.as_str() {
        preset @ ("sandbox" | "code-interpreter") => format!("; on a node: farfork template build {name} --rootfs {preset}"),
        _ => String::new(),
    };
    let unknown = || Refusal::new(StatusCode::NOT_FOUND, format!("template '{given}' not found{how}"));
    Ok((name, digest.ok_or_else(unknown)?))
}

/// The build with this id, by a name that does not move if it has one. With `template`, only among that one's builds.
fn build_of(state: &State, tenant: &Tenant, template: Option<&Name>, id: Uuid) -> Option<(FullName, Digest)> {
    let mut own = state.templates.iter().filter(|((of, _), _)| of == tenant);
    let ((_, name), digest) = own.find(|((_, name), digest)| build_id(Some(name), **digest) == id)?;
    let is_its = template.is_none_or(|template| names(state, tenant, *digest).any(|name| tag_of(template, name).is_some()));
    is_its.then(|| (FullName { tenant: tenant.clone(), name: name.clone() }, *digest))
}

/// All names of an image.
pub(super) fn names<'a>(state: &'a State, tenant: &'a Tenant, image: Digest) -> impl Iterator<Item = &'a Name> {
    state.templates.iter().filter(move |((of, _), digest)| of == tenant && **digest == image).map(|((_, name), _)| name)
}

/// The names for these tags of a template, each of which an SDK may move.
pub(super) async fn tagged(app: &App, caller: &Caller, template: &str, tags: &[String]) -> Result<Vec<FullName>, Refusal> {
    if tags.is_empty() || tags.len() > TAGS_MAX {
        return Err(Refusal::bad(format!("give 1 to {TAGS_MAX} tags")));
    }
    let mut names = Vec::new();
    for tag in tags {
        let name = name_of(caller, &format!("{template}:{tag}"))?;
        check_may_point(app, &name).await?;
        names.push(name);
    }
    Ok(names)
}

/// Checks that a name is free, or was given by an SDK.
async fn check_may_point(app: &App, name: &FullName) -> Result<(), Refusal> {
    let state = app.operations().member()?.read().await?;
    let is_others = Membership::template(&state, name).is_some_and(|old| !names(&state, &name.tenant, old).any(is_drawn));
    if is_others || is_drawn(&name.name) { Err(ClusterError::NameTaken(name.clone()).into()) } else { Ok(()) }
}

/// Makes a template of a sandbox that runs here, and points names at it.
pub(super) async fn save(app: &App, caller: &Caller, of: &Sandbox, id: &Name, given: &[Name]) -> Result<(), Refusal> {
    let (member, tenant) = (app.operations().member()?, &of.record.tenant);
    let full = |name: &Name| FullName { tenant: tenant.clone(), name: name.clone() };
    for name in given {
        check_may_point(app, &full(name)).await?;
    }
    app.operations().snapshot(caller, &of.id(), id.clone()).await?;
    let digest = Membership::template(&*member.read().await?, &full(id));
    let digest = digest.ok_or(NodeError::UnknownTemplate { name: id.to_string() })?;
    for name in given {
        point(app, caller, &full(name), digest).await?;
    }
    Ok(())
}

/// Points a name at an image.
pub(super) async fn point(app: &App, caller: &Caller, name: &FullName, digest: Digest) -> Result<(), Refusal> {
    let member = app.operations().member()?;
    let before = member.read().await?;
    if Membership::template(&before, name) == Some(digest) {
        return Ok(());
    }
    member.propose(None, Command::PutTemplate { tenant: name.tenant.clone(), name: name.name.clone(), digest }).await?;
    remove_orphan(app, caller, &before, name).await
}

/// Removes a name that an SDK has given, if it exists.
pub(super) async fn unpoint(app: &App, caller: &Caller, name: &FullName) -> Result<(), Refusal> {
    let before = app.operations().member()?.read().await?;
    if Membership::template(&before, name).is_some() {
        app.operations().remove_template(caller, name, false).await?;
    }
    remove_orphan(app, caller, &before, name).await
}

/// Removes the build that a name pointed at before it was moved or removed, if no other name points at it.
async fn remove_orphan(app: &App, caller: &Caller, before: &State, name: &FullName) -> Result<(), Refusal> {
    let Some(old) = Membership::template(before, name) else { return Ok(()) };
    let left: Vec<Name> = names(before, &name.tenant, old).filter(|other| **other != name.name).cloned().collect();
    if let [last] = &left[..]
        && drawn_for(BUILD, last.as_str()).is_some()
    {
        app.operations().remove_template(caller, &FullName { tenant: name.tenant.clone(), name: last.clone() }, false).await?;
    }
    Ok(())
}

#[derive(Deserialize)]
pub(super) struct NewSnapshot {
    name: Option<String>,
    memory: Option<bool>,
}

pub(super) async fn snapshot(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(sandbox): Extension<Sandbox>,
    Asked(new): Asked<NewSnapshot>,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    check_level(&caller, Level::Admin)?;
    check_runs(&sandbox)?;
    if new.memory == Some(false) {
        return Err(Refusal::unsupported(WITHOUT_MEMORY));
    }
    let given = Vec::from_iter(new.name.map(|name| name_of(&caller, &name)).transpose()?.map(|name| name.name));
    let id = draw(SNAPSHOT, sandbox.record.id.as_uuid());
    save(&app, &caller, &sandbox, &id, &given).await?;
    Ok((StatusCode::CREATED, Json(row(&sandbox.record.tenant, &id, given.iter()))))
}

fn row<'a>(tenant: &Tenant, id: &Name, names: impl Iterator<Item = &'a Name>) -> Value {
    let names: Vec<String> = names.filter(|name| *name != id).map(|name| format!("{tenant}/{name}:default")).collect();
    json!({ "snapshotID": FullName { tenant: tenant.clone(), name: id.clone() }.to_string(), "names": names })
}

pub(super) async fn snapshots(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Refusal> {
    #[derive(Deserialize)]
    struct Wanted {
        #[serde(rename = "sandboxID")]
        sandbox: Option<String>,
        name: Option<String>,
    }
    let (wanted, state) = (query::<Wanted>(&uri)?, app.operations().member()?.read().await?);
    let named = wanted.name.map(|name| Membership::template(&state, &name_of(&caller, &name).ok()?));
    let rows = state.templates.iter().filter_map(|((tenant, id), digest)| {
        let of = drawn_for(SNAPSHOT, id.as_str())?;
        let is_wanted = caller.sees(tenant)
            && wanted.sandbox.as_ref().is_none_or(|sandbox| Uuid::try_parse(sandbox) == Ok(of))
            && named.is_none_or(|named| named == Some(*digest));
        let time = id.as_str().rsplit('.').next()?;
        is_wanted.then(|| (time.to_owned(), row(tenant, id, names(&state, tenant, *digest))))
    });
    page(&uri, rows.collect())
}

pub(super) async fn show(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
) -> Result<Json<Value>, Refusal> {
    known(&app, &caller, &given).await?;
    Ok(Json(json!({ "templateID": given, "public": false })))
}

/// Removes what an SDK has made, under all of its names.
pub(super) async fn remove(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Path(given): Path<String>,
) -> Result<StatusCode, Refusal> {
    check_level(&caller, Level::Admin)?;
    let (FullName { tenant, .. }, digest) = known(&app, &caller, &given).await?;
    let mut all: Vec<Name> = names(&*app.operations().member()?.read().await?, &tenant, digest).cloned().collect();
    // The one that has the file goes last.
    all.sort_by_key(is_drawn);
    if !all.last().is_some_and(is_drawn) {
        return Err(Refusal::bad(format!("{given} was not made by an SDK: `farfork template rm` removes it")));
    }
    for name in all {
        app.operations().remove_template(&caller, &FullName { tenant: tenant.clone(), name }, false).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}
