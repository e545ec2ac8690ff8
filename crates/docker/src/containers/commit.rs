//! Makes an image of a container's disk, from a branch whose programs and mounts have been removed.

use std::fs::File;
use std::sync::Arc;

use agent::build::BuildRequest;
use agent::protocol::ToAgent;
use agent::protocol::workload::WorkloadRequest;
use api::wire::{BranchRequest, DetachVolumesRequest, SnapshotRequest, Terms};
use bollard_stubs::models::ContainerConfig;
use dockerfile::Config;
use hyper::StatusCode;
use serde_json::json;

use super::{create, follower, machine};
use crate::container_record::{Container, MountKind};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::http::{self, Call, Response};
use crate::images::changes;
use crate::images::history::Step;
use crate::images::record::{Image, name_in, new_template_name};
use crate::{archives, guest, images};

/// Lifetime of the branch, in case this process is killed.
const BRANCH_LIFETIME_MS: u64 = 1_800_000;

/// The files of a container at one instant.
enum Content {
    /// The name of a template with its whole disk.
    Snapshot(String),
    /// A tar archive. Unlike the disk, it has no free blocks, which may hold the copy of a bind mount from any earlier run.
    Archive(File),
}

pub(crate) async fn commit(engine: &Arc<Engine>, mut call: Call) -> Result<Response> {
    let overrides: ContainerConfig = call.json().await?;
    let container = follower::find_current(engine, call.value("container").unwrap_or_default()).await?.value;
    let config = image_config(&create::merged(overrides, &image_config(&container.config)?))?;
    let config = changes::apply(config, &call.values("changes"))?;
    let name = name_in(&call, "repo")?;
    let [author, comment] = ["author", "comment"].map(|name| format!("{:.1024}", call.value(name).unwrap_or_default()));

    let base = engine.records.get::<Image>(&container.image_id).await?;
    let mut history = base.map(|base| base.value.history).unwrap_or_default();
    history.push(Step::now(container.command().join(" "), comment.clone()));

    let image = match capture(engine, &container).await? {
        Content::Snapshot(name) => images::of_snapshot(engine, name, container.size, config).await?,
        Content::Archive(files) => images::load::of_files(engine, files, config).await?,
    };
    let image = Image { author, comment, history, parent: Some(container.image_id.clone()), ..image };
    image.register(engine, name.as_slice()).await?;

    container.report(engine, "commit", &[]);
    Ok(http::json(StatusCode::CREATED, &json!({"Id": format!("sha256:{}", image.id)})))
}

/// Saves the container's files of this instant.
async fn capture(engine: &Engine, container: &Container) -> Result<Content> {
    let user = engine.local(&container.id).users.subscribe();
    let has_volumes = container.volumes().next().is_some();
    let has_binds = container.mounts.iter().any(|mount| mount.kind == MountKind::Bind);
    let is_current = guest::is_current(&mut machine::connect(engine, container).await?).await?;
    if (has_volumes || has_binds) && !is_current {
        return Err(guest::too_old("`docker commit` with volumes or bind mounts"));
    }

    let terms = Terms { lifetime_ms: Some(BRANCH_LIFETIME_MS), ..Terms::default() };
    let branched = engine.client.branch(&container.machine, &BranchRequest { terms, ..BranchRequest::of(1) }).await?;
    let branch = branched.value.children.first().ok_or_else(|| Error::failed("no machine was started"))?.id.to_string();
    drop(user);

    let saving = async {
        let mut guest = strip(engine, &branch, has_volumes).await?;
        if has_binds {
            let request = ToAgent::Build(BuildRequest::PackDisk);
            return guest::save_response(&mut guest, &request, archives::BYTES_MAX).await.map(Content::Archive);
        }
        drop(guest);

        let name = new_template_name();
        engine.client.snapshot(&branch, &SnapshotRequest { name: name.clone(), allow_variables: false }).await?;
        Ok::<Content, Error>(Content::Snapshot(name))
    };
    let saved = saving.await;

    // The branch's lifetime ends it if this fails.
    let _ = machine::kill(engine, &branch).await;
    saved
}

/// Removes everything from a branch that is not part of an image, and syncs its disk.
async fn strip(engine: &Engine, branch: &str, has_volumes: bool) -> Result<guest::Guest> {
    let mut guest = guest::connect(&engine.client, branch).await?;
    guest::ask_workload(&mut guest, WorkloadRequest::Reset).await?;

    // A volume may be within a bind mount, and cannot be detached while the programs run.
    if has_volumes {
        engine.client.detach_volumes(branch, &DetachVolumesRequest { paths: Vec::new() }).await?;
    }
    for request in [ToAgent::Build(BuildRequest::Unmount), ToAgent::Shutdown, ToAgent::DropCaches] {
        guest::ask(&mut guest, request).await?;
    }
    Ok(guest)
}

fn image_config(config: &ContainerConfig) -> Result<Config> {
    serde_json::from_value(json!(config)).map_err(|_| Error::invalid("the container's settings are invalid for an image"))
}
