//! Volumes, which are the cluster's. A record holds the labels of those that have any.

use api::ErrorCode;
use api::wire::{CreateVolumeQuery, Volume};
use bollard_stubs::models::VolumeCreateRequest;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::container_record::Container;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::{Filters, Labels};
use crate::http::{self, Call, Response};
use crate::records::{Record, add, new_id};
use crate::times;

/// The labels of a volume. They do not apply to a later volume of the same name.
#[derive(Clone, Serialize, Deserialize)]
struct VolumeLabels {
    id: uuid::Uuid,
    labels: Labels,
}

impl Record for VolumeLabels {
    const KIND: &str = "volume";
}

/// Returns the volumes of this user's tenant, without the tenant in their names, and their labels.
async fn all(engine: &Engine) -> Result<Vec<(Volume, Labels)>> {
    let records = engine.records.list::<VolumeLabels>("").await?;
    let tenant = engine.client.whoami().await?.value.tenant.map(|tenant| format!("{tenant}/")).unwrap_or_default();
    let own = |volume: Volume| {
        let name = volume.name.strip_prefix(&tenant).unwrap_or(&volume.name).to_owned();
        let labels = records.iter().find(|record| record.id == volume.id).map(|record| record.labels.clone());
        (!name.contains('/')).then(|| (Volume { name, ..volume }, labels.unwrap_or_default()))
    };
    Ok(engine.client.volumes().await?.value.volumes.into_iter().filter_map(own).collect())
}

fn describe((volume, labels): &(Volume, Labels)) -> Value {
    json!({
        "Name": volume.name, "Driver": "local", "Mountpoint": "", "Scope": "local", "Labels": labels, "Options": {},
        "CreatedAt": times::text(volume.created_unix_ms.saturating_mul(1_000_000)),
    })
}

async fn find(engine: &Engine, name: &str) -> Result<Value> {
    let found = all(engine).await?.iter().find(|(volume, _)| volume.name == name).map(describe);
    found.ok_or_else(|| Error::not_found(format!("get {name}: no such volume")))
}

/// Returns the containers that mount a volume.
pub(crate) fn users<'a>(containers: impl IntoIterator<Item = &'a Container>, name: &str) -> Vec<&'a Container> {
    containers.into_iter().filter(|container| container.volumes().any(|mount| mount.source == name)).collect()
}

/// Creates an empty volume, unless it exists.
pub(crate) async fn ensure(engine: &Engine, name: &str, labels: Labels) -> Result<()> {
    let (_, archive) = mpsc::channel(1);
    let id = match engine.client.create_volume(name, CreateVolumeQuery { size_bytes: None }, archive).await.map_err(Error::from)
    {
        Err(error) if error.is(ErrorCode::NameTaken) => return Ok(()),
        created => created?.value.id,
    };
    if !labels.is_empty() {
        let (old, new) = (engine.records.get::<VolumeLabels>(name).await?, VolumeLabels { id, labels });
        engine.records.commit(vec![old.map_or_else(|| add(name, &new), |old| old.replace(&new))]).await?;
    }
    engine.events.add("volume", "create", name, Labels::new());
    Ok(())
}

pub(crate) async fn create(engine: &Engine, mut call: Call) -> Result<Response> {
    let request: VolumeCreateRequest = call.json().await?;
    if request.driver.is_some_and(|driver| !["", "local"].contains(&driver.as_str()))
        || request.driver_opts.is_some_and(|options| !options.is_empty())
    {
        return Err(Error::unsupported("volume drivers and their options"));
    }
    let name = request.name.filter(|name| !name.is_empty()).unwrap_or_else(new_id);
    crate::container_record::check_name("volume", &name)?;
    ensure(engine, &name, request.labels.into_iter().flatten().collect()).await?;
    Ok(http::json(StatusCode::CREATED, &find(engine, &name).await?))
}

pub(crate) async fn list(engine: &Engine, call: &Call) -> Result<Response> {
    let filters = Filters::parse(call.value("filters"), &["name", "driver", "dangling"])?;
    let containers = engine.records.list::<Container>("").await?;
    let is_wanted = |(volume, labels): &&(Volume, Labels)| {
        filters.has_name(&volume.name)
            && filters.is("driver", "local")
            && filters.flag("dangling", users(containers.iter().map(|stored| &stored.value), &volume.name).is_empty())
            && filters.has_labels(labels)
    };
    let volumes: Value = all(engine).await?.iter().filter(is_wanted).map(describe).collect();
    Ok(http::ok(&json!({"Volumes": volumes, "Warnings": []})))
}

pub(crate) async fn inspect(engine: &Engine, name: &str) -> Result<Response> {
    Ok(http::ok(&find(engine, name).await?))
}

pub(crate) async fn remove(engine: &Engine, name: &str, call: &Call) -> Result<Response> {
    let containers = engine.records.list::<Container>("").await?;
    if let Some(user) = users(containers.iter().map(|stored| &stored.value), name).first() {
        return Err(Error::conflict(format!("remove {name}: volume is in use - [{}]", user.id)));
    }
    match engine.client.remove_volume(name).await.map_err(Error::from) {
        Err(error) if error.is(ErrorCode::UnknownVolume) && call.flag("force") => {}
        Err(error) if error.is(ErrorCode::UnknownVolume) => {
            return Err(Error::not_found(format!("get {name}: no such volume")));
        }
        removed => drop(removed?),
    }
    if let Some(labels) = engine.records.get::<VolumeLabels>(name).await? {
        engine.records.commit(vec![labels.remove()]).await?;
    }
    engine.events.add("volume", "destroy", name, Labels::new());
    Ok(http::done())
}
