//! Creates containers.

use std::collections::{BTreeMap, HashMap};

use api::ErrorCode;
use api::rules::TEMPLATE_LABEL;
use api::wire::{Egress, ForkRequest, ForkSource, RateLimits, Terms, VolumeMode, VolumeMount};
use bollard_stubs::models::{ContainerConfig, HealthConfig};
use hyper::StatusCode;
use serde_json::json;

use super::options::{Options, tcp_port};
use super::{binds, machine, monitor};
use crate::container_record::{Container, Mount, Named, Port, Run, Status, check_name, given, name_in_use};
use crate::engine::{Engine, Local};
use crate::error::{Error, Result};
use crate::http::{self, Call, Response};
use crate::images::pull;
use crate::images::record::{self as images, Image};
use crate::records::{add, new_id};
use crate::{networks, times, volumes};

/// Label of a machine with the ID of its container.
const CONTAINER_LABEL: &str = "docker.container";
/// Lifetime of a machine until its record exists, so that a socket that is killed in between leaves nothing behind.
const UNRECORDED_LIFETIME_MS: u64 = 120_000;
/// Time for which a fork waits if the cluster is full or a quota is reached.
const CAPACITY_TIMEOUT_MS: u64 = 30_000;

pub(crate) async fn create(engine: &Engine, mut call: Call) -> Result<Response> {
    let options = Options::parse(call.json().await?)?;
    images::check_platform(&call)?;
    let id = new_id();
    let name = call.value("name").map_or_else(|| format!("container_{id:.12}"), |name| name.trim_start_matches('/').to_owned());
    check_name("container", &name)?;
    if call.value("name").is_some()
        && let Some(other) = engine.records.get::<Named>(&name).await?
    {
        return Err(name_in_use(&name, &other));
    }
    let image = images::find(engine, options.config.image.as_deref().unwrap_or_default()).await?.0.value;
    let (size, cpu_millis) = options.size(engine.settings.size);
    let Options { config, host, mounts, mut ports, networks, hosts, warnings } = options;
    let mut config = merged(config, &image.config);
    config.hostname = given(&config.hostname).or_else(|| Some(format!("{id:.12}")));
    if host.publish_all_ports == Some(true) {
        let exposed = config.exposed_ports.iter().flatten().filter_map(|port| tcp_port(port));
        let more: Vec<u16> = exposed.filter(|guest| ports.iter().all(|port| port.guest != *guest)).collect();
        ports.extend(more.into_iter().map(|guest| Port { guest, host: 0 }));
    }
    let mut container = Container {
        id,
        name,
        created_ns: times::now(),
        image_id: image.id.clone(),
        config,
        host,
        size,
        mounts,
        networks: BTreeMap::new(),
        hosts,
        ports,
        machine: String::new(),
        status: Status::Created,
        run: Run::default(),
        is_saved: false,
        socket: engine.id.clone(),
        used_ns: times::now(),
    };
    if container.command().is_empty() {
        return Err(Error::invalid("no command specified"));
    }
    let binds = binds::check(engine, &container)?;
    let mut is_online = false;
    for name in networks {
        let network = networks::find(engine, &name).await?;
        network.check_is_alone(engine, &container.labels()).await?;
        is_online |= !network.is_internal;
        container.networks.insert(network.name, network.id);
    }
    container.machine = fork(engine, &container, &image, is_online, cpu_millis).await?;
    if let Err(error) = register(engine, &container).await {
        monitor::destroy(engine, &container, &Local::default(), true).await.unwrap_or_default();
        return Err(error);
    }
    engine.local(&container.id).binds.get_or_init(|| binds);
    container.report(engine, "create", &[]);
    Ok(http::json(StatusCode::CREATED, &json!({"Id": container.id, "Warnings": warnings})))
}

async fn register(engine: &Engine, container: &Container) -> Result<()> {
    let Container { id, name, .. } = container;
    while !engine.records.commit(vec![add(id, container), add(name, &Named(id.clone()))]).await? {
        if let Some(other) = engine.records.get::<Named>(name).await? {
            return Err(name_in_use(name, &other));
        }
    }
    machine::keep(engine, container).await
}

/// Forks the container's machine, and returns its ID.
async fn fork(
    engine: &Engine,
    container: &Container,
    image: &Image,
    is_online: bool,
    cpu_millis: Option<u64>,
) -> Result<String> {
    let mount = |mount: &Mount| VolumeMount {
        name: mount.source.clone(),
        path: mount.target.clone(),
        mode: if mount.is_read_only { VolumeMode::Ro } else { VolumeMode::Rw },
    };
    let labels =
        [(CONTAINER_LABEL, container.id.clone()), (TEMPLATE_LABEL, container.config.image.clone().unwrap_or_default())];
    let terms = Terms {
        labels: labels.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
        lifetime_ms: Some(UNRECORDED_LIFETIME_MS),
        egress: is_online.then(Egress::default),
        rate_limits: RateLimits { cpu_millis, ..RateLimits::default() },
        volumes: container.volumes().map(mount).collect(),
        ..Terms::default()
    };
    for volume in &terms.volumes {
        volumes::ensure(engine, &volume.name, BTreeMap::new()).await?;
    }
    let mut image = image.clone();
    let mut is_fresh = false;
    let forked = loop {
        let forking = async {
            let from = ForkSource::Template(pull::with_size(engine, &image, container.size).await?);
            let request = ForkRequest { terms: terms.clone(), wait_ms: Some(CAPACITY_TIMEOUT_MS), ..ForkRequest::of(from) };
            Ok::<_, Error>(engine.client.fork(&request).await?)
        };
        match forking.await {
            Err(error) if error.is(ErrorCode::UnknownTemplate) && !std::mem::replace(&mut is_fresh, true) => {
                image = pull::again(engine, image).await?;
            }
            Err(error) if error.is(ErrorCode::VolumeInUse) => return Err(volume_in_use(engine, container, error).await),
            forked => break forked?,
        }
    };
    forked.value.children.first().map(|child| child.id.to_string()).ok_or_else(|| Error::failed("no machine was started"))
}

async fn volume_in_use(engine: &Engine, container: &Container, error: Error) -> Error {
    let others = engine.records.list::<Container>("").await.unwrap_or_default();
    let writers = || others.iter().map(|other| &other.value).filter(|other| other.volumes().any(|mount| !mount.is_read_only));
    let shared = container.volumes().find_map(|mount| Some((mount, volumes::users(writers(), &mount.source).pop()?)));
    shared.map_or(error, |(mount, other)| {
        Error::unsupported(format!(
            "two containers that write to one volume, even if one is stopped: remove {}, or mount {} with :ro",
            other.name, mount.source
        ))
    })
}

/// Completes a container's settings with those of its image.
pub(crate) fn merged(mut config: ContainerConfig, image: &dockerfile::Config) -> ContainerConfig {
    let list = |words: &[String]| Some(words.to_vec()).filter(|words| !words.is_empty());
    if config.entrypoint.as_ref().is_none_or(Vec::is_empty) {
        config.cmd = list(config.cmd.as_deref().unwrap_or_default()).or_else(|| list(&image.cmd));
        config.entrypoint = config.entrypoint.or_else(|| list(&image.entrypoint));
    }
    config.entrypoint = config.entrypoint.filter(|words| *words != [""]);
    let name = |variable: &str| variable.split('=').next().map(str::to_owned);
    let own = config.env.take().unwrap_or_default();
    let inherited = image.env.iter().filter(|variable| own.iter().all(|other| name(other) != name(variable)));
    config.env = Some(own.iter().chain(inherited).cloned().collect());
    config.labels =
        Some(image.labels.clone().into_iter().chain(config.labels.into_iter().flatten()).collect::<HashMap<_, _>>());
    config.user = given(&config.user).or_else(|| Some(image.user.clone()));
    config.working_dir = given(&config.working_dir).or_else(|| Some(image.working_dir.clone()));
    config.stop_signal = given(&config.stop_signal).or_else(|| given(&Some(image.stop_signal.clone())));
    config.shell = config.shell.or_else(|| list(&image.shell));
    let exposed = config.exposed_ports.get_or_insert_default();
    exposed.extend(image.exposed_ports.keys().cloned());
    exposed.sort();
    exposed.dedup();
    if let Some(check) = &image.healthcheck {
        let own = config.healthcheck.get_or_insert_with(HealthConfig::default);
        own.test = list(own.test.as_deref().unwrap_or_default()).or_else(|| list(&check.test));
    }
    config
}
