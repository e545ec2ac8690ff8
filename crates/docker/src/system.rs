//! The routes `/_ping`, `/version`, `/info` and `/system/df`.

use hyper::StatusCode;
use serde_json::{Value, json};

use crate::container_record::{Container, Status};
use crate::containers::inspect;
use crate::engine::Engine;
use crate::error::Result;
use crate::http::{self, Response};
use crate::images::record::Image;
use crate::{images, times, volumes};

pub(crate) const API_VERSION: &str = "1.47";
/// The release of Docker that has this API. Clients compare it with their minimum.
const VERSION: &str = "27.5.1";

pub(crate) fn ping() -> Response {
    http::whole(StatusCode::OK, "text/plain; charset=utf-8", "OK".into())
}

pub(crate) fn version() -> Response {
    let details = json!({"ApiVersion": API_VERSION, "MinAPIVersion": "1.24", "Os": "linux", "Arch": "amd64"});
    let mut version = details.clone();
    version["Version"] = json!(VERSION);
    version["Platform"] = json!({"Name": "farfork"});
    version["Components"] = json!([{"Name": "Engine", "Version": VERSION, "Details": details}]);
    http::ok(&version)
}

pub(crate) async fn info(engine: &Engine) -> Result<Response> {
    let (containers, size) = (engine.records.list::<Container>("").await?, engine.settings.size);
    let count = |status| containers.iter().filter(|container| container.status == status).count();
    Ok(http::ok(&json!({
        "ID": engine.id, "Name": engine.client.target_name(), "ServerVersion": VERSION, "SystemTime": times::text(times::now()),
        "Containers": containers.len(), "ContainersRunning": count(Status::Running), "ContainersPaused": count(Status::Paused),
        "ContainersStopped": count(Status::Created) + count(Status::Exited), "Images": engine.records.list::<Image>("").await?.len(),
        "Driver": "farfork", "OperatingSystem": "farfork", "OSType": "linux", "Architecture": "x86_64",
        "NCPU": size.vcpus, "MemTotal": size.memory_bytes, "MemoryLimit": true, "CpuCfsPeriod": true, "CpuCfsQuota": true,
        "LoggingDriver": "json-file", "CgroupDriver": "none", "CgroupVersion": "2", "DefaultRuntime": "farfork",
        "Runtimes": {"farfork": {}}, "SecurityOptions": [], "Labels": [], "Swarm": {"LocalNodeState": "inactive"},
        "ExperimentalBuild": false,
        "IndexServerAddress": "https://index.docker.io/v1/", "Plugins": {"Volume": ["local"], "Network": ["bridge", "null"]},
    })))
}

pub(crate) async fn disk_usage(engine: &Engine) -> Result<Response> {
    let images = images::usage(engine).await?;
    let image_bytes: u64 = images.iter().filter_map(|image| image["Size"].as_u64()).sum();
    let containers = engine.records.list::<Container>("").await?;

    Ok(http::ok(&json!({
        "LayersSize": image_bytes,
        "Images": images,
        "Containers": containers.iter().map(|container| inspect::summary(container)).collect::<Value>(),
        "Volumes": volumes::usage(engine, &containers).await?,
        "BuildCache": [],
    })))
}
