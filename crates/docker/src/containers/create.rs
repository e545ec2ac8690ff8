//! Creates containers.

use std::collections::{BTreeMap, HashMap};

use api::rules::CONTAINER_LABEL;
use api::rules::{SERVICE_LABEL, TEMPLATE_LABEL};
use api::wire::{Egress, ForkRequest, ForkSource, RateLimits, Terms};
use bollard_stubs::models::{ContainerConfig, HealthConfig};
use hyper::StatusCode;
use serde_json::json;

use super::options::{self, MountOptions, Options, tcp_port};
use super::{binds, follower, joins, machine, mounts, removal};
use crate::container_record::{Container, Mount, MountKind, Named, Port, Run, Status, check_name, find, given, name_in_use};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::Labels;
use crate::http::{self, Call, Response};
use crate::images::record::{self as image_record, Image};
use crate::records::{add, new_id};
use crate::{guest, images, networks, times, volumes};

/// Lifetime of a machine until its record exists, so that a socket that is killed in between leaves nothing behind.
const UNRECORDED_LIFETIME_MS: u64 = 120_000;
/// Time for which a fork waits if the cluster is full or a quota is reached.
const CAPACITY_TIMEOUT_MS: u64 = 30_000;

pub(crate) async fn create(engine: &Engine, mut call: Call) -> Result<Response> {
    let mut options = Options::parse(call.json().await?)?;
    image_record::check_platform(&call)?;
    let id = new_id();
    let name = call.value("name").map_or_else(|| format!("container_{id:.12}"), |name| name.trim_start_matches('/').to_owned());
    check_name("container", &name)?;
    if call.value("name").is_some()
        && let Some(other) = engine.records.get::<Named>(&name).await?
    {
        return Err(name_in_use(&name, &other));
    }

    let image = image_record::find(engine, options.config.image.as_deref().unwrap_or_default()).await?.0.value;
    let mut container = describe(engine, id, name, &image, &mut options).await?;
    let binds = binds::check(engine, &container)?;
    options.warnings.extend(joins::warnings(&container));

    options.warnings.extend(give_machine(engine, &mut container, &image).await?);
    let local = engine.local(&container.id);
    let lock = local.lock.lock().await;
    local.binds.get_or_init(|| binds);
    let registered = register(engine, &container, &options.mounts).await;
    drop(lock);
    if let Err(error) = registered {
        // The machine's lifetime ends it if this fails too.
        let _ = removal::destroy(engine, &container, true, true).await;
        return Err(error);
    }

    follower::note_created(engine, &container);
    container.report(engine, "create", &[]);
    Ok(http::json(StatusCode::CREATED, &json!({"Id": container.id, "Warnings": options.warnings})))
}

/// Returns the record of a new container, which has no machine yet.
async fn describe(engine: &Engine, id: String, name: String, image: &Image, options: &mut Options) -> Result<Container> {
    let host = options.host.clone();
    let mut config = merged(options.config.clone(), &image.config);
    config.hostname = given(&config.hostname).or_else(|| Some(format!("{id:.12}")));

    let mut ports = options.ports.clone();
    if host.publish_all_ports == Some(true) {
        let exposed = config.exposed_ports.iter().flatten().filter_map(|port| tcp_port(port));
        let more = exposed.filter(|guest| options.ports.iter().all(|port| port.guest != *guest));
        ports.extend(more.map(|guest| Port { guest, host: 0 }));

        let others = config.exposed_ports.iter().flatten().filter(|port| tcp_port(port).is_none());
        options.warnings.extend(others.map(|port| format!("farfork publishes only single TCP ports, and not {port:.40}")));
    }

    for source in host.volumes_from.iter().flatten() {
        inherit_mounts(engine, source, &mut options.mounts).await?;
    }
    let mounts = options.mounts.complete(config.volumes.as_deref().unwrap_or_default(), &mut options.warnings)?;

    let mut networks = BTreeMap::new();
    let mut endpoints = BTreeMap::new();
    for (given, endpoint) in &options.networks {
        let network = networks::find(engine, given).await?;
        // The network mode may name a network by its ID, and the settings by its name.
        if *endpoint != Default::default() {
            endpoints.insert(network.name.clone(), endpoint.clone());
        }
        networks.insert(network.name, network.id);
    }

    let container = Container {
        id,
        name,
        created_ns: times::now(),
        image_id: image.id.clone(),
        config,
        size: options::size(&host, engine.settings.size).0,
        is_pid_1: host.init != Some(true) && host.pid_mode.as_deref() != Some("host"),
        host,
        mounts,
        networks,
        endpoints,
        address: None,
        is_reconnected: false,
        attaches_volumes: true,
        written_bytes: 0,
        hosts: options.hosts.clone(),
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
    Ok(container)
}

/// Adds the volumes and bind mounts of `CONTAINER[:ro]`.
async fn inherit_mounts(engine: &Engine, source: &str, mounts: &mut MountOptions) -> Result<()> {
    let (name, mode) = source.split_once(':').unwrap_or((source, "rw"));
    if !["ro", "rw"].contains(&mode) {
        return Err(Error::invalid(format!("invalid mode: {mode:.40}")));
    }

    let other = find(engine, name).await?;
    let local = engine.local(&other.id);
    for mount in other.mounts.iter().filter(|mount| mount.kind != MountKind::Tmpfs) {
        // Host paths are never taken from a record.
        let source = match local.binds.get().and_then(|binds| binds.get(&mount.target)) {
            _ if mount.kind == MountKind::Volume => mount.source.clone(),
            Some(bind) => bind.source.to_string_lossy().into_owned(),
            None => {
                return Err(Error::unsupported(format!(
                    "the bind mounts of {name}, which another `farfork docker` has created"
                )));
            }
        };
        mounts.inherit(&Mount { source, ..mount.clone() }, mode == "ro");
    }
    Ok(())
}

/// Records a container, and creates its volumes.
async fn register(engine: &Engine, container: &Container, options: &MountOptions) -> Result<()> {
    let Container { id, name, .. } = container;
    while !engine.records.commit(vec![add(id, container), add(name, &Named(id.clone()))]).await? {
        if let Some(other) = engine.records.get::<Named>(name).await? {
            return Err(name_in_use(name, &other));
        }
    }
    machine::keep(engine, container).await?;

    // The record comes first, so that `volume prune` leaves these alone.
    for mount in container.volumes() {
        let labels = options.labels.get(&mount.source).cloned().unwrap_or_default();
        volumes::ensure(engine, &mount.source, labels, mount.is_anonymous).await?;
    }
    mounts::fill(engine, container).await
}

/// Forks a machine for the container, and returns warnings. The machine ends unless [`machine::keep`] follows.
async fn give_machine(engine: &Engine, container: &mut Container, image: &Image) -> Result<Vec<String>> {
    container.machine = fork(engine, container, image).await?;
    if container.volumes().next().is_none() || can_attach(engine, container).await? {
        return Ok(Vec::new());
    }

    machine::kill(engine, &container.machine).await?;
    container.attaches_volumes = false;
    let dropped = container.mounts.extract_if(.., |mount| mount.is_anonymous);
    let warn = |mount: Mount| format!("{} is an ordinary directory until the nodes' guest files are updated", mount.target);
    let warnings = dropped.map(warn).collect();

    for mount in container.volumes() {
        volumes::ensure(engine, &mount.source, Labels::new(), false).await?;
    }
    container.machine = fork(engine, container, image).await?;
    Ok(warnings)
}

/// Returns whether the agent of a new machine can attach volumes.
async fn can_attach(engine: &Engine, container: &Container) -> Result<bool> {
    guest::is_current(&mut guest::connect(&engine.client, &container.machine).await?).await
}

async fn fork(engine: &Engine, container: &Container, image: &Image) -> Result<String> {
    let mut is_online = false;
    for name in container.networks.keys() {
        is_online |= !networks::find(engine, name).await?.is_internal;
    }

    let service = container.labels().remove(joins::COMPOSE_SERVICE_LABEL).unwrap_or_else(|| container.name.clone());
    let labels = [
        (CONTAINER_LABEL, container.id.clone()),
        (SERVICE_LABEL, service),
        (TEMPLATE_LABEL, container.config.image.clone().unwrap_or_default()),
    ];
    let terms = Terms {
        labels: labels.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
        lifetime_ms: Some(UNRECORDED_LIFETIME_MS),
        egress: is_online.then(Egress::default),
        rate_limits: RateLimits { cpu_millis: options::size(&container.host, container.size).1, ..RateLimits::default() },
        networks: joins::joins(container, false),
        volumes: container.volumes().filter(|_| !container.attaches_volumes).map(mounts::volume_mount).collect(),
        ..Terms::default()
    };
    let from = ForkSource::Template(images::template_for(engine, image, container.size).await?);
    let mut request = ForkRequest { terms, wait_ms: Some(CAPACITY_TIMEOUT_MS), ..ForkRequest::of(from) };

    let forking = async || Ok(engine.client.fork(&request).await?);
    let forked = match networks::on_one_node(engine, container.networks.keys(), None, forking).await {
        Err(error) if !request.terms.networks.is_empty() && networks::is_unavailable(&error) => {
            joins::check_is_alone(engine, container, &error).await?;
            request.terms.networks.clear();
            engine.client.fork(&request).await?
        }
        forked => forked?,
    };
    forked.value.children.first().map(|child| child.id.to_string()).ok_or_else(|| Error::failed("no machine was started"))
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

    let volumes = config.volumes.get_or_insert_default();
    volumes.extend(image.volumes.keys().cloned());
    volumes.sort();
    volumes.dedup();
    config.volumes = config.volumes.filter(|volumes| !volumes.is_empty());

    if let Some(check) = &image.healthcheck {
        let own = config.healthcheck.get_or_insert_with(HealthConfig::default);
        own.test = list(own.test.as_deref().unwrap_or_default()).or_else(|| list(&check.test));
        for (own, inherited) in [
            (&mut own.interval, check.interval),
            (&mut own.timeout, check.timeout),
            (&mut own.start_period, check.start_period),
            (&mut own.start_interval, check.start_interval),
            (&mut own.retries, check.retries),
        ] {
            *own = own.filter(|value| *value != 0).or(inherited);
        }
    }
    config
}
