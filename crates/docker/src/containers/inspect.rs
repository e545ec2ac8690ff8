//! Describes and lists containers.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent::protocol::workload::CheckResult;
use serde_json::{Value, json};

use super::options::tcp_port;
use super::{follower, joins};
use crate::container_record::{Container, Endpoint, Health, Mount, MountKind, Status, find, given, shown_pid};
use crate::engine::Engine;
use crate::error::Result;
use crate::filters::Filters;
use crate::http::{self, Call, Response};
use crate::images::record as images;
use crate::networks::PREFIX_LENGTH;
use crate::times::{self, SECOND};

/// The address of published ports. It is also shown as the gateway, where clients inside containers look for those ports.
const LOOPBACK: &str = "127.0.0.1";
const PROPAGATIONS: [&str; 5] = ["private", "shared", "rshared", "slave", "rslave"];

pub(crate) async fn inspect(engine: &Arc<Engine>, name: &str) -> Result<Response> {
    let container = follower::find_current(engine, name).await?.value;
    let run = &container.run;
    let command = container.command();
    let mut state = json!({
        "Status": container.state(), "Running": container.is_running(), "Paused": container.status == Status::Paused,
        "Restarting": run.is_restarting, "OOMKilled": run.is_oom, "Dead": false, "Pid": shown_pid(run.pid),
        "ExitCode": run.exit_code, "Error": run.error,
        "StartedAt": times::text(run.started_ns), "FinishedAt": times::text(run.finished_ns),
    });
    if let Some(recorded) = &run.health {
        state["Health"] = health(engine, &container, recorded);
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
    let host = json!({"AutoRemove": false, "Binds": null, "PortBindings": {}, "RestartPolicy": {"Name": "no", "MaximumRetryCount": 0}});
    let mut host = with_defaults(json!(container.host), host);
    let log = container.host.log_config.clone().unwrap_or_default();
    host["LogConfig"] =
        json!({"Type": given(&log.typ).as_deref().unwrap_or("json-file"), "Config": log.config.unwrap_or_default()});
    host["NetworkMode"] = json!(network_mode(&container));
    Ok(http::ok(&json!({
        "Id": container.id, "Name": format!("/{}", container.name), "Created": times::text(container.created_ns),
        "Path": command.first(), "Args": command.get(1..), "Image": format!("sha256:{}", container.image_id), "State": state,
        "Config": with_defaults(json!(container.config), config), "HostConfig": host, "Mounts": mounts(&container),
        "NetworkSettings": {"Ports": ports, "Networks": networks(&container), "IPAddress": "", "MacAddress": "", "Gateway": LOOPBACK},
        "Driver": "farfork", "Platform": "linux", "RestartCount": run.restarts, "SizeRw": container.written_bytes, "ExecIDs": null,
        "GraphDriver": {"Name": "farfork", "Data": {"Machine": container.machine}},
    })))
}

/// Describes a container's health, with the latest results that this socket knows.
fn health(engine: &Engine, container: &Container, recorded: &Health) -> Value {
    let latest = engine.local(&container.id).health.lock().clone().filter(|latest| latest.is_healthy == recorded.is_healthy);
    let Health { checked_ns, exit_code, output, .. } = recorded.clone();
    let decisive =
        recorded.is_healthy.map(|_| CheckResult { started_ns: checked_ns, finished_ns: checked_ns, exit_code, output });
    let (failures, results) =
        latest.map_or((recorded.failures, Vec::from_iter(decisive)), |latest| (latest.failures, latest.results));

    let describe = |result: CheckResult| {
        let [start, end] = [result.started_ns, result.finished_ns].map(times::text);
        json!({"Start": start, "End": end, "ExitCode": result.exit_code, "Output": result.output})
    };
    json!({"Status": recorded.status(), "FailingStreak": failures, "Log": results.into_iter().map(describe).collect::<Value>()})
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
    let describe = |name: &str, id: &str| {
        let Endpoint { aliases, links, options } = container.endpoints.get(name).cloned().unwrap_or_default();
        let is_private = !crate::networks::is_predefined(name);
        let address = container.address.filter(|_| is_private && container.is_running());
        json!({
            "NetworkID": id, "Gateway": LOOPBACK, "MacAddress": "",
            "IPAddress": address.map(|address| address.to_string()).unwrap_or_default(),
            "IPPrefixLen": address.map_or(0, |_| PREFIX_LENGTH),
            "DNSNames": is_private.then(|| joins::names_on(container, name)),
            "Aliases": Some(aliases).filter(|aliases| !aliases.is_empty()),
            "Links": Some(links).filter(|links| !links.is_empty()),
            "DriverOpts": Some(options).filter(|options| !options.is_empty()),
        })
    };
    Value::Object(container.networks.iter().map(|(name, id)| (name.clone(), describe(name, id))).collect())
}

fn mounts(container: &Container) -> Value {
    let describe = |mount: &Mount| {
        let is_volume = mount.kind == MountKind::Volume;
        let mut shown = json!({
            "Type": mount.kind, "Name": if is_volume { &mount.source } else { "" },
            "Source": if is_volume { "" } else { &mount.source }, "Destination": mount.target,
            "RW": !mount.is_read_only, "Mode": mount.flags, "Propagation": "",
        });
        if is_volume {
            shown["Driver"] = json!("local");
        } else if mount.kind == MountKind::Bind {
            shown["Propagation"] = json!(PROPAGATIONS.into_iter().find(|flag| mount.has_flag(flag)).unwrap_or("rprivate"));
        }
        shown
    };
    container.mounts.iter().map(describe).collect()
}

pub(crate) async fn list(engine: &Arc<Engine>, call: &Call) -> Result<Response> {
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
            && filters.is("status", container.state())
            && filters.any("exited", |code| container.status == Status::Exited && container.run.exit_code.to_string() == code)
            && filters.is("health", container.run.health.as_ref().map_or("none", Health::status))
            && filters.any("ancestor", |_| ancestors.contains(&container.image_id))
            && filters
                .any("network", |given| container.networks.iter().any(|(name, id)| name == given || id.starts_with(given)))
            && filters
                .any("volume", |given| container.mounts.iter().any(|mount| mount.source == given || mount.target == given))
            && filters.has_labels(&container.labels())
    };
    let all = follower::list_current(engine).await?;
    let mut wanted: Vec<Container> = all.into_iter().map(|stored| stored.value).filter(is_wanted).collect();
    wanted.sort_by_key(|container| std::cmp::Reverse(container.created_ns));
    Ok(http::ok(&wanted.iter().take(limit.unwrap_or(usize::MAX)).map(summary).collect()))
}

pub(crate) fn summary(container: &Container) -> Value {
    let run = &container.run;
    let status = match (container.status, run.health.as_ref().map(Health::status)) {
        (Status::Created, _) => "Created".to_owned(),
        (Status::Exited, _) => format!("Exited ({}) {} ago", run.exit_code, times::since(run.finished_ns)),
        (Status::Running, _) if run.is_restarting => {
            format!("Restarting ({}) {} ago", run.exit_code, times::since(run.finished_ns))
        }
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
        "SizeRw": container.written_bytes, "SizeRootFs": container.written_bytes,
        "State": container.state(), "Status": status, "Ports": ports, "Labels": container.labels(), "Mounts": mounts(container),
        "HostConfig": {"NetworkMode": network_mode(container)}, "NetworkSettings": {"Networks": networks(container)},
    })
}
