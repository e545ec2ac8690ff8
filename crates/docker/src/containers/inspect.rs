//! Describes and lists containers.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::options::tcp_port;
use crate::container_record::{Container, Health, MountKind, Status, find};
use crate::engine::Engine;
use crate::error::Result;
use crate::filters::Filters;
use crate::http::{self, Call, Response};
use crate::images::record as images;
use crate::times::{self, SECOND};

const LOOPBACK: &str = "127.0.0.1";

pub(crate) async fn inspect(engine: &Engine, given: &str) -> Result<Response> {
    let container = find(engine, given).await?.value;
    let (run, command) = (&container.run, container.command());
    let mut state = json!({
        "Status": container.status, "Running": container.is_running(), "Paused": container.status == Status::Paused,
        "Restarting": false, "OOMKilled": run.is_oom, "Dead": false, "Pid": run.pid, "ExitCode": run.exit_code, "Error": run.error,
        "StartedAt": times::text(run.started_ns), "FinishedAt": times::text(run.finished_ns),
    });
    if let Some(health) = &run.health {
        let time = times::text(health.checked_ns);
        let check = json!({"Start": time, "End": time, "ExitCode": health.exit_code, "Output": health.output});
        let log = Vec::from_iter(health.is_healthy.map(|_| check));
        state["Health"] = json!({"Status": health.status(), "FailingStreak": health.failures, "Log": log});
    }
    let mut ports: BTreeMap<String, Option<Vec<Value>>> = exposed(&container).map(|port| (port.clone(), None)).collect();
    for port in &run.ports {
        let bindings = ports.entry(format!("{}/tcp", port.guest)).or_default().get_or_insert_default();
        bindings.push(json!({"HostIp": LOOPBACK, "HostPort": port.host.to_string()}));
    }
    // Clients expect these keys, whatever the request has had.
    let config = json!({
        "Tty": false, "OpenStdin": false, "StdinOnce": false, "AttachStdin": false, "AttachStdout": false, "AttachStderr": false,
        "Cmd": null, "Entrypoint": null, "Domainname": "",
    });
    let mut host = with_defaults(json!(container.host), json!({"AutoRemove": false, "Binds": null, "PortBindings": {}}));
    host["LogConfig"] = json!({"Type": "json-file", "Config": {}});
    host["NetworkMode"] = json!(network_mode(&container));
    Ok(http::ok(&json!({
        "Id": container.id, "Name": format!("/{}", container.name), "Created": times::text(container.created_ns),
        "Path": command.first(), "Args": command.get(1..), "Image": format!("sha256:{}", container.image_id), "State": state,
        "Config": with_defaults(json!(container.config), config), "HostConfig": host, "Mounts": mounts(&container),
        "NetworkSettings": {"Ports": ports, "Networks": networks(&container), "IPAddress": "", "Gateway": ""},
        "Driver": "farfork", "Platform": "linux", "RestartCount": 0, "ExecIDs": null,
        "GraphDriver": {"Name": "farfork", "Data": {"Machine": container.machine}},
    })))
}

fn with_defaults(given: Value, mut defaults: Value) -> Value {
    given.as_object().into_iter().flatten().for_each(|(key, value)| defaults[key] = value.clone());
    defaults
}

fn exposed(container: &Container) -> impl Iterator<Item = &String> {
    container.config.exposed_ports.iter().flatten().filter(|_| container.is_running())
}

fn network_mode(container: &Container) -> &str {
    container.host.network_mode.as_deref().filter(|mode| !["", "default"].contains(mode)).unwrap_or("bridge")
}

fn networks(container: &Container) -> Value {
    let endpoint = |id| json!({"NetworkID": id, "IPAddress": "", "Gateway": "", "Aliases": null});
    Value::Object(container.networks.iter().map(|(name, id)| (name.clone(), endpoint(id))).collect())
}

fn mounts(container: &Container) -> Value {
    let shown = container.mounts.iter().map(|mount| {
        let (name, source) = if mount.kind == MountKind::Volume { (&*mount.source, "") } else { ("", &*mount.source) };
        json!({"Type": mount.kind, "Name": name, "Source": source, "Destination": mount.target, "RW": !mount.is_read_only, "Mode": ""})
    });
    shown.collect()
}

pub(crate) async fn list(engine: &Engine, call: &Call) -> Result<Response> {
    let known = ["id", "name", "status", "exited", "health", "ancestor", "network", "volume", "before", "since"];
    let filters = Filters::parse(call.value("filters"), &known)?;
    let limit = call.parsed::<i64>("limit")?.and_then(|limit| usize::try_from(limit).ok()).filter(|limit| *limit > 0);
    let (mut ancestors, mut created) = (Vec::new(), 0..u64::MAX);
    for given in filters.values("ancestor") {
        ancestors.extend(images::lookup(engine, given).await?.map(|(image, _)| image.value.id));
    }
    for given in filters.values("since") {
        created.start = find(engine, given).await?.created_ns + 1;
    }
    for given in filters.values("before") {
        created.end = find(engine, given).await?.created_ns;
    }
    let has_stopped = call.flag("all") || limit.is_some() || !filters.values("status").is_empty();
    let is_wanted = |container: &Container| {
        (has_stopped || container.is_running())
            && created.contains(&container.created_ns)
            && filters.any("id", |id| container.id.starts_with(id))
            && (filters.has_name(&container.name) || filters.has_name(&format!("/{}", container.name)))
            && filters.any("status", |status| json!(container.status) == status)
            && filters.any("exited", |code| container.status == Status::Exited && container.run.exit_code.to_string() == code)
            && filters.is("health", container.run.health.as_ref().map_or("none", Health::status))
            && filters.any("ancestor", |_| ancestors.contains(&container.image_id))
            && filters
                .any("network", |given| container.networks.iter().any(|(name, id)| name == given || id.starts_with(given)))
            && filters
                .any("volume", |given| container.mounts.iter().any(|mount| mount.source == given || mount.target == given))
            && filters.has_labels(&container.labels())
    };
    let all = engine.records.list::<Container>("").await?;
    let mut wanted: Vec<Container> = all.into_iter().map(|stored| stored.value).filter(is_wanted).collect();
    wanted.sort_by_key(|container| std::cmp::Reverse(container.created_ns));
    Ok(http::ok(&wanted.iter().take(limit.unwrap_or(usize::MAX)).map(summary).collect()))
}

fn summary(container: &Container) -> Value {
    let run = &container.run;
    let status = match (container.status, run.health.as_ref().map(Health::status)) {
        (Status::Created, _) => "Created".to_owned(),
        (Status::Exited, _) => format!("Exited ({}) {} ago", run.exit_code, times::since(run.finished_ns)),
        (Status::Paused, _) => format!("Up {} (Paused)", times::since(run.started_ns)),
        (Status::Running, None) => format!("Up {}", times::since(run.started_ns)),
        (Status::Running, Some("starting")) => format!("Up {} (health: starting)", times::since(run.started_ns)),
        (Status::Running, Some(health)) => format!("Up {} ({health})", times::since(run.started_ns)),
    };
    let unpublished =
        exposed(container).filter_map(|port| tcp_port(port)).filter(|guest| run.ports.iter().all(|port| port.guest != *guest));
    let published =
        run.ports.iter().map(|port| json!({"IP": LOOPBACK, "PrivatePort": port.guest, "PublicPort": port.host, "Type": "tcp"}));
    let ports: Value = published.chain(unpublished.map(|port| json!({"PrivatePort": port, "Type": "tcp"}))).collect();
    let quoted = |word: String| if word.contains(' ') { format!("'{word}'") } else { word };
    json!({
        "Id": container.id, "Names": [format!("/{}", container.name)], "Image": container.config.image,
        "ImageID": format!("sha256:{}", container.image_id), "Created": container.created_ns / SECOND,
        "Command": container.command().into_iter().map(quoted).collect::<Vec<_>>().join(" "),
        "State": container.status, "Status": status, "Ports": ports, "Labels": container.labels(), "Mounts": mounts(container),
        "HostConfig": {"NetworkMode": network_mode(container)}, "NetworkSettings": {"Networks": networks(container)},
    })
}
