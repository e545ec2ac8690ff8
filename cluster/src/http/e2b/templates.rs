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
use cluster::ClusterError;
use cluster::member::Membership;
use control::State;
use control::command::Command;
use control::state::Level;
use serde::Deserialize;
use serde_json::{Value, json};
use types::{Digest, FullName, Name, Tenant};
use uuid::Uuid;

use super::Refusal;
use super::control::{check_level, page};
use super::error::{Asked, query};
use super::sandbox::Sandbox;
use super::sandboxes::{WITHOUT_MEMORY, check_runs};
use crate::http::App;

const SNAPSHOT: &str = "snapshot";
pub(super) const BUILD: &str = "build";

/// A new name of this kind, for something of a sandbox or node.
pub(super) fn draw(kind: &str, of: &Uuid) -> Name {
    Name::parse(&format!("{kind}.{}.{:.22}", of.simple(), Uuid::now_v7().simple().to_string())).expect("hex digits")
}

/// The sandbox or node that a name of this kind was drawn for.
pub(super) fn drawn_for(kind: &str, name: &str) -> Option<Uuid> {
    Uuid::try_parse(name.strip_prefix(kind)?.strip_prefix('.')?.split_once('.')?.0).ok()
}

fn is_drawn(name: &Name) -> bool {
    [SNAPSHOT, BUILD].iter().any(|kind| drawn_for(kind, name.as_str()).is_some())
}

/// The name that farfork has for an SDK's: `app:v2` is `app.v2`.
pub(super) fn name_of(caller: &Caller, given: &str) -> Result<FullName, Refusal> {
    Ok(caller.name(&match given.strip_suffix(":default").unwrap_or(given) {
        "base" => "sandbox".to_owned(),
        "code-interpreter-v1" => "code-interpreter".to_owned(),
        other => other.to_ascii_lowercase().replace(':', "."),
    })?)
}

/// A template that the cluster has.
pub(super) async fn known(app: &App, caller: &Caller, given: &str) -> Result<(FullName, Digest), Refusal> {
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

/// All names of an image.
fn names<'a>(state: &'a State, tenant: &'a Tenant, image: Digest) -> impl Iterator<Item = &'a Name> {
    state.templates.iter().filter(move |((of, _), digest)| of == tenant && **digest == image).map(|((_, name), _)| name)
}

/// Checks that a name is free, or was given by an SDK.
pub(super) async fn check_may_point(app: &App, name: &FullName) -> Result<(), Refusal> {
    let state = app.operations().member()?.read().await?;
    let is_others = Membership::template(&state, name).is_some_and(|old| !names(&state, &name.tenant, old).any(is_drawn));
    if is_others || is_drawn(&name.name) { Err(ClusterError::NameTaken(name.clone()).into()) } else { Ok(()) }
}

/// Makes a template of a sandbox that runs here, and points names at it. A build that no name points at any more is removed.
pub(super) async fn save(app: &App, caller: &Caller, of: &Sandbox, id: &Name, given: &[Name]) -> Result<(), Refusal> {
    let (member, tenant) = (app.operations().member()?, &of.record.tenant);
    let full = |name: &Name| FullName { tenant: tenant.clone(), name: name.clone() };
    for name in given {
        check_may_point(app, &full(name)).await?;
    }
    app.operations().snapshot(caller, &of.id(), id.clone()).await?;
    for name in given {
        let state = member.read().await?;
        let digest = Membership::template(&state, &full(id)).ok_or(NodeError::UnknownTemplate { name: id.to_string() })?;
        member.propose(None, Command::PutTemplate { tenant: tenant.clone(), name: name.clone(), digest }).await?;
        let old = Membership::template(&state, &full(name)).filter(|old| *old != digest);
        let left: Vec<&Name> =
            old.into_iter().flat_map(|old| names(&state, tenant, old)).filter(|other| *other != name).collect();
        if let [last] = left[..]
            && drawn_for(BUILD, last.as_str()).is_some()
        {
            app.operations().remove_template(caller, &full(last), false).await?;
        }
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
