//! Makes an image of a container: a snapshot of a branch whose programs have been killed.

use std::collections::BTreeMap;

use agent::build::BuildRequest;
use agent::protocol::ToAgent;
use agent::protocol::workload::WorkloadRequest;
use api::wire::{BranchRequest, NameRequest, Terms};
use bollard_stubs::models::ContainerConfig;
use dockerfile::{Action, Config, Dockerfile, Plan, State};
use hyper::StatusCode;
use serde_json::json;

use super::{create, machine};
use crate::container_record::find;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::guest;
use crate::http::{self, Call, Response};
use crate::images::record::{Image, name_in, new_template_name};

/// Lifetime of the branch, in case this process is killed.
const BRANCH_LIFETIME_MS: u64 = 1_800_000;

pub(crate) async fn commit(engine: &Engine, mut call: Call) -> Result<Response> {
    let overrides: ContainerConfig = call.json().await?;
    let container = find(engine, call.value("container").unwrap_or_default()).await?;
    if container.volumes().next().is_some() {
        return Err(Error::unsupported("committing a container that has named volumes"));
    }
    let config = image_config(&create::merged(overrides, &image_config(&container.config)?))?;
    let (config, name) = (with_changes(config, &call.values("changes"))?, name_in(&call, "repo")?);
    let _user = engine.local(&container.id).users.subscribe();
    machine::connect(engine, &container).await?;
    let terms = Terms { lifetime_ms: Some(BRANCH_LIFETIME_MS), ..Terms::default() };
    let branched = engine.client.branch(&container.machine, &BranchRequest { terms, ..BranchRequest::of(1) }).await?;
    let branch = branched.value.children.first().ok_or_else(|| Error::failed("no machine was started"))?.id.to_string();
    let template = new_template_name();
    let saved = snapshot(engine, &branch, &template).await;
    machine::kill(engine, &branch).await.unwrap_or_default();
    saved?;
    let [author, comment] = ["author", "comment"].map(|name| call.value(name).unwrap_or_default().to_owned());
    let image = Image { author, comment, ..Image::new(engine, template, &branch, container.size, config).await };
    image.save(engine, name.as_slice()).await?;
    container.report(engine, "commit", &[]);
    Ok(http::json(StatusCode::CREATED, &json!({"Id": format!("sha256:{}", image.id)})))
}

async fn snapshot(engine: &Engine, machine: &str, name: &str) -> Result<()> {
    let mut guest = guest::connect(&engine.client, machine).await?;
    for request in [
        ToAgent::Workload(WorkloadRequest::Reset),
        ToAgent::Build(BuildRequest::Unmount),
        ToAgent::Shutdown,
        ToAgent::DropCaches,
    ] {
        guest::ask(&mut guest, request).await?;
    }
    drop(guest);
    Ok(engine.client.snapshot(machine, &NameRequest { name: name.to_owned() }).await.map(drop)?)
}

fn image_config(config: &ContainerConfig) -> Result<Config> {
    serde_json::from_value(json!(config)).map_err(|_| Error::invalid("the container's settings are invalid for an image"))
}

/// Applies Dockerfile instructions that change only settings.
fn with_changes(config: Config, changes: &[&str]) -> Result<Config> {
    let invalid = |error: dockerfile::Error| Error::invalid(format!("invalid change: {}", error.message));
    let file = Dockerfile::parse(&format!("FROM scratch\n{}", changes.join("\n"))).map_err(invalid)?;
    let (plan, mut state) = (Plan::new(file, BTreeMap::new(), None).map_err(invalid)?, State::new(config));
    let [stage] = &plan.file.stages[..] else { return Err(Error::invalid("FROM is not a valid change command")) };
    for instruction in &stage.instructions {
        if let Some(Action::Run(_) | Action::Copy(_)) = state.evaluate(&plan, 0, instruction).map_err(invalid)? {
            return Err(Error::invalid(format!("{:.40} is not a valid change command", instruction.text)));
        }
    }
    Ok(state.config)
}
