//! Volumes, which are the cluster's. A record holds Docker's name and the labels of those that were created here.

use api::ErrorCode;
use api::rules::docker_name;
use api::wire::{self, CreateVolumeQuery};
use bollard_stubs::models::VolumeCreateRequest;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::container_record::{Container, check_name};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::{Filters, Labels, PruneFilters};
use crate::http::{self, Call, Response};
use crate::records::{Record, Stored, add, new_id};
use crate::times;

/// The label with which Docker marks a volume that was created without a name.
const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

/// The labels of a volume, under Docker's name for it. They do not apply to a later volume of the same name.
#[derive(Clone, Serialize, Deserialize)]
struct VolumeLabels {
    id: uuid::Uuid,
    labels: Labels,
}

impl Record for VolumeLabels {
    const KIND: &str = "volume";
}

struct Volume {
    /// Docker's name.
    name: String,
    /// `None` if the volume has no record, because it was created with farfork's own commands.
    labels: Option<Labels>,
    stored: wire::Volume,
}

impl Volume {
    fn created_ns(&self) -> u64 {
        self.stored.created_unix_ms.saturating_mul(1_000_000)
    }

    fn json(&self) -> Value {
        json!({
            "Name": self.name, "Driver": "local", "Mountpoint": "", "Scope": "local", "Options": {},
            "Labels": self.labels.clone().unwrap_or_default(), "CreatedAt": times::text(self.created_ns()),
        })
    }
}

pub(crate) async fn create(engine: &Engine, mut call: Call) -> Result<Response> {
    let request: VolumeCreateRequest = call.json().await?;
    if request.driver.is_some_and(|driver| !["", "local"].contains(&driver.as_str()))
        || request.driver_opts.is_some_and(|options| !options.is_empty())
    {
        return Err(Error::unsupported("volume drivers and their options"));
    }

    let name = request.name.filter(|name| !name.is_empty());
    let is_anonymous = name.is_none();
    let name = name.unwrap_or_else(new_id);
    check_name("volume", &name)?;
    ensure(engine, &name, request.labels.into_iter().flatten().collect(), is_anonymous).await?;
    Ok(http::json(StatusCode::CREATED, &find(engine, &name).await?.json()))
}

pub(crate) async fn list(engine: &Engine, call: &Call) -> Result<Response> {
    let filters = Filters::parse(call.value("filters"), &["name", "driver", "dangling"])?;
    let containers = engine.records.list::<Container>("").await?;
    let is_wanted = |volume: &&Volume| {
        filters.has_name(&volume.name)
            && filters.is("driver", "local")
            && filters.flag("dangling", users(&containers, &volume.name).next().is_none())
            && filters.has_labels(&volume.labels.clone().unwrap_or_default())
    };
    let volumes: Value = all(engine).await?.iter().filter(is_wanted).map(Volume::json).collect();
    Ok(http::ok(&json!({"Volumes": volumes, "Warnings": []})))
}

pub(crate) async fn inspect(engine: &Engine, name: &str) -> Result<Response> {
    Ok(http::ok(&find(engine, name).await?.json()))
}

pub(crate) async fn remove(engine: &Engine, name: &str, call: &Call) -> Result<Response> {
    let containers = engine.records.list::<Container>("").await?;
    if let Some(user) = users(&containers, name).next() {
        return Err(Error::conflict(format!("remove {name}: volume is in use - [{}]", user.id)));
    }

    if !delete(engine, name).await? && !call.flag("force") {
        return Err(no_such(name));
    }
    Ok(http::done())
}

/// Removes unused volumes, by default only the anonymous ones. Those of farfork's own commands always stay.
pub(crate) async fn prune(engine: &Engine, call: &Call) -> Result<Response> {
    let filters = PruneFilters::parse(call.value("filters"), &["all"])?;
    let takes_named = !filters.given.values("all").is_empty() && filters.given.flag("all", true);

    // A container is recorded before its volumes are created, so the containers are read last.
    let volumes = all(engine).await?;
    let containers = engine.records.list::<Container>("").await?;

    let mut removed = Vec::new();
    let mut bytes = 0;
    for volume in volumes {
        let Some(labels) = &volume.labels else { continue };
        let is_used = volume.stored.writer.is_some() || users(&containers, &volume.name).next().is_some();
        let is_wanted = (takes_named || labels.contains_key(ANONYMOUS_LABEL)) && filters.matches(volume.created_ns(), labels);
        if !is_used && is_wanted && delete(engine, &volume.name).await? {
            bytes += volume.stored.data_bytes;
            removed.push(volume.name);
        }
    }
    Ok(http::ok(&json!({"VolumesDeleted": removed, "SpaceReclaimed": bytes})))
}

/// Describes the volumes with their sizes, and the number of containers that mount each.
pub(crate) async fn usage(engine: &Engine, containers: &[Stored<Container>]) -> Result<Value> {
    let describe = |volume: &Volume| {
        let mut description = volume.json();
        description["UsageData"] =
            json!({"Size": volume.stored.data_bytes, "RefCount": users(containers, &volume.name).count()});
        description
    };
    Ok(all(engine).await?.iter().map(describe).collect())
}

/// Creates an empty volume, unless it exists.
pub(crate) async fn ensure(engine: &Engine, name: &str, mut labels: Labels, is_anonymous: bool) -> Result<()> {
    let own_name = docker_name(name);
    if !is_anonymous && all(engine).await?.iter().any(|volume| volume.name == name) {
        return Ok(());
    }

    let (_, archive) = mpsc::channel(1);
    let query = CreateVolumeQuery { size_bytes: None };
    let created = engine.client.create_volume(&own_name, query, archive).await.map_err(Error::from);
    let id = match created {
        Err(error) if error.is(ErrorCode::NameTaken) => match find(engine, &own_name).await {
            // Its creator has not recorded Docker's name yet, or was killed before that.
            Ok(unnamed) if own_name != name => unnamed.stored.id,
            _ => return Ok(()),
        },
        created => created?.value.id,
    };

    labels.extend(is_anonymous.then(|| (ANONYMOUS_LABEL.to_owned(), String::new())));
    let record = VolumeLabels { id, labels };
    let old = engine.records.get::<VolumeLabels>(name).await?;
    engine.records.commit(vec![old.map_or_else(|| add(name, &record), |old| old.replace(&record))]).await?;
    engine.events.add("volume", "create", name, Labels::new());
    Ok(())
}

/// Removes a volume unless a container mounts it.
pub(crate) async fn remove_if_unused(engine: &Engine, name: &str) -> Result<()> {
    let containers = engine.records.list::<Container>("").await?;
    if users(&containers, name).next().is_none() {
        delete(engine, name).await?;
    }
    Ok(())
}

/// Returns the ID of the machine that writes to a volume, if any.
pub(crate) async fn writer(engine: &Engine, name: &str) -> Result<Option<String>> {
    Ok(find(engine, name).await?.stored.writer.map(|writer| writer.machine.to_string()))
}

/// Returns the volumes of this user's tenant.
async fn all(engine: &Engine) -> Result<Vec<Volume>> {
    let records = engine.records.list::<VolumeLabels>("").await?;
    let prefix = engine.client.whoami().await?.value.tenant.map(|tenant| format!("{tenant}/")).unwrap_or_default();

    let own = |stored: wire::Volume| {
        let name = stored.name.trim_prefix(&prefix).to_owned();
        let record = records.iter().find(|record| record.id == stored.id && docker_name(&record.key) == name);
        let labels = record.map(|record| record.labels.clone());
        (!name.contains('/')).then(|| Volume { name: record.map_or(name, |record| record.key.clone()), labels, stored })
    };
    Ok(engine.client.volumes().await?.value.volumes.into_iter().filter_map(own).collect())
}

async fn find(engine: &Engine, name: &str) -> Result<Volume> {
    all(engine).await?.into_iter().find(|volume| volume.name == name).ok_or_else(|| no_such(name))
}

/// Removes a volume and its record. Returns `false` if it does not exist.
async fn delete(engine: &Engine, name: &str) -> Result<bool> {
    let has_existed = match engine.client.remove_volume(&docker_name(name)).await.map_err(Error::from) {
        Err(error) if error.is(ErrorCode::UnknownVolume) => false,
        removed => removed.map(|_| true)?,
    };
    if let Some(record) = engine.records.get::<VolumeLabels>(name).await? {
        engine.records.commit(vec![record.remove()]).await?;
    }

    if has_existed {
        engine.events.add("volume", "destroy", name, Labels::new());
    }
    Ok(has_existed)
}

/// Returns the containers that mount a volume.
fn users<'a>(containers: &'a [Stored<Container>], name: &'a str) -> impl Iterator<Item = &'a Stored<Container>> {
    containers.iter().filter(move |container| container.volumes().any(|mount| mount.source == name))
}

fn no_such(name: &str) -> Error {
    Error::not_found(format!("get {name:.255}: no such volume"))
}
