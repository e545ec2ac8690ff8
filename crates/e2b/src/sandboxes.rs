//! Handlers for existing sandboxes: list, timeout, pause, resume, kill, network, logs and metrics.

use std::sync::Arc;

use api::Caller;
use api::wire::{AtEnd, KillRequest, ResumeRequest};
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use axum::{Extension, Json};
use identity::clock::now_ms;
use machines::guest::shell;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde_json::{Value, json};
use tenants::users::Level;

use crate::access::check_level;
use crate::create::{Network, Size};
use crate::error::{JsonBody, query};
use crate::local::{LocalSandbox, with_timeout};
use crate::paging::page;
use crate::sandbox::{DEFAULT_LIFETIME_S, NO_NETWORK, Sandbox, WITHOUT_MEMORY, check_running, date, lifetime_ms, unix_ms_of};
use crate::{Gateway, Origin, Refusal};

/// Body of the requests that connect to, pause, resume or extend a sandbox.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LifecycleRequest {
    timeout: Option<u32>,
    memory: Option<bool>,
    auto_pause: Option<bool>,
    require_healthy_guest: Option<bool>,
    #[serde(flatten)]
    size: Size,
}

impl LifecycleRequest {
    fn check_memory(&self) -> Result<(), Refusal> {
        if self.memory == Some(false) { Err(Refusal::unsupported(WITHOUT_MEMORY)) } else { Ok(()) }
    }
}

pub(crate) async fn list(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Refusal> {
    let found = gateway.services.locator.find_all(caller.tenant()).await?;
    let mut all: Vec<Sandbox> =
        found.into_iter().filter(|found| found.record.disk_bytes.is_some()).map(Sandbox::from).collect();
    let mut states = if uri.path().starts_with("/v2/") { Vec::new() } else { vec!["running".to_owned()] };
    for (name, value) in query::<Vec<(String, String)>>(&uri)? {
        match name.as_str() {
            "state" => states.extend(value.split(',').map(str::to_owned)),
            "template" => all.retain(|sandbox| sandbox.settings.template == value),
            "startedAfter" => {
                let after = unix_ms_of(&value).ok_or_else(|| Refusal::bad("startedAfter is not an RFC 3339 date"))?;
                all.retain(|sandbox| sandbox.record.created_unix_ms >= after);
            }
            // The value is itself a query string, whose names and values are percent-encoded once more.
            "metadata" => {
                for (name, value) in form_urlencoded::parse(value.as_bytes()) {
                    let [name, value] = [name, value].map(|text| percent_decode_str(&text).decode_utf8_lossy().into_owned());
                    all.retain(|sandbox| sandbox.record.terms.labels.get(&name) == Some(&value));
                }
            }
            _ => {}
        }
    }
    all.retain(|sandbox| states.is_empty() || states.iter().any(|state| state == sandbox.state()));
    page(&uri, all.iter().map(|sandbox| (sandbox.id(), sandbox.described())).collect())
}

pub(crate) async fn show(
    Extension(caller): Extension<Caller>,
    Extension(origin): Extension<Origin>,
    Extension(sandbox): Extension<Sandbox>,
) -> Json<Value> {
    Json(if check_level(&caller, Level::Submit).is_ok() { sandbox.with_tokens(&origin) } else { sandbox.described() })
}

pub(crate) async fn kill(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Extension(sandbox): Extension<Sandbox>,
) -> Result<StatusCode, Refusal> {
    let machines = &gateway.services.machines;
    match sandbox.node {
        Some(_) => machines.kill(&caller, false, KillRequest { ids: vec![sandbox.id()], all: false }).await?,
        None => machines.kill_paused(&caller, sandbox.record.id).await?,
    };
    Ok(StatusCode::NO_CONTENT)
}

/// Resumes a paused sandbox. The lifetime of a running sandbox is extended, but never shortened.
pub(crate) async fn connect(
    State(gateway): State<Arc<Gateway>>,
    Extension(origin): Extension<Origin>,
    Extension(sandbox): Extension<Sandbox>,
    JsonBody(life): JsonBody<LifecycleRequest>,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    life.check_memory()?;
    life.size.check(&sandbox)?;
    if life.auto_pause == Some(true) && sandbox.record.terms.at_end != AtEnd::Pause {
        return Err(Refusal::unsupported("turning autoPause on after a sandbox is created"));
    }
    let lifetime_ms = lifetime_ms(life.timeout.unwrap_or(DEFAULT_LIFETIME_S).max(1));
    if sandbox.node.is_none() {
        let request = ResumeRequest { on: None, lifetime_ms: Some(lifetime_ms) };
        let resumed =
            Sandbox::from(gateway.services.pauses.resume(sandbox.record.id, &request).await.map_err(Refusal::of_start)?);
        return Ok((StatusCode::CREATED, Json(resumed.with_tokens(&origin))));
    }
    if sandbox.record.ends_unix_ms.is_some_and(|ends| ends < now_ms() + lifetime_ms) {
        gateway.services.machines.extend_lifetime(sandbox.record.id, lifetime_ms).await?;
    }
    Ok((StatusCode::OK, Json(sandbox.with_tokens(&origin))))
}

/// Resumes a paused sandbox, for older SDKs.
pub(crate) async fn resume(
    gateway: State<Arc<Gateway>>,
    origin: Extension<Origin>,
    sandbox: Extension<Sandbox>,
    life: JsonBody<LifecycleRequest>,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    if sandbox.node.is_some() {
        return Err(Refusal::new(StatusCode::CONFLICT, format!("sandbox {} is already running", sandbox.id())));
    }
    connect(gateway, origin, sandbox, life).await
}

pub(crate) async fn pause(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Extension(sandbox): Extension<Sandbox>,
    JsonBody(life): JsonBody<LifecycleRequest>,
) -> Result<StatusCode, Refusal> {
    life.check_memory()?;
    check_running(&sandbox)?;
    if life.require_healthy_guest == Some(true) {
        // Opening a connection serves as the health check, since the guest's agent must complete a handshake.
        let local = LocalSandbox::of(&gateway, sandbox.clone());
        drop(with_timeout(local.short_lived()).await?);
    }
    let Err(error) = gateway.services.pauses.pause(&caller, &sandbox.id()).await else { return Ok(StatusCode::NO_CONTENT) };
    if let Some(found) = gateway.services.locator.find(sandbox.record.id, None).await? {
        check_running(&found.into())?;
        // Respond with 500, because SDKs interpret a 409 as "the sandbox is already paused".
        return Err(Refusal { status: StatusCode::INTERNAL_SERVER_ERROR, ..error.into() });
    }
    Err(error.into())
}

pub(crate) async fn set_timeout(
    State(gateway): State<Arc<Gateway>>,
    Extension(sandbox): Extension<Sandbox>,
    JsonBody(life): JsonBody<LifecycleRequest>,
) -> Result<StatusCode, Refusal> {
    check_running(&sandbox)?;
    let timeout = life.timeout.ok_or_else(|| Refusal::bad("the request body has no timeout field"))?;
    gateway.services.machines.renew_lifetime(sandbox.record.id, lifetime_ms(timeout)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn set_network(
    State(gateway): State<Arc<Gateway>>,
    Extension(sandbox): Extension<Sandbox>,
    JsonBody(network): JsonBody<Network>,
) -> Result<StatusCode, Refusal> {
    check_running(&sandbox)?;
    let egress = network.update()?;
    gateway.services.machines.set_egress(sandbox.record.id, egress).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the gateway's messages about a sandbox. The output of its programs is not stored.
pub(crate) async fn logs(Extension(sandbox): Extension<Sandbox>, uri: Uri) -> Result<Json<Value>, Refusal> {
    #[derive(Deserialize)]
    struct Since {
        #[serde(alias = "cursor")]
        start: Option<u64>,
    }
    let (Since { start }, created) = (query(&uri)?, sandbox.record.created_unix_ms);
    let (mut entries, mut lines) = (Vec::new(), Vec::new());
    if sandbox.lacks_internet() && start <= Some(created) {
        let (timestamp, message) = (date(created), NO_NETWORK);
        entries.push(json!({ "timestamp": timestamp, "level": "warn", "message": message, "fields": {} }));
        lines.push(json!({ "timestamp": timestamp, "line": message }));
    }
    let is_v2 = uri.path().starts_with("/v2/");
    Ok(Json(if is_v2 { json!({ "logs": entries }) } else { json!({ "logs": lines, "logEntries": entries }) }))
}

/// Returns one sample of the sandbox's current resource usage. No history is kept, since periodic sampling would wake every
/// idle sandbox.
pub(crate) async fn metrics(
    State(gateway): State<Arc<Gateway>>,
    Extension(sandbox): Extension<Sandbox>,
    uri: Uri,
) -> Result<Json<Value>, Refusal> {
    /// Tolerance for the requested time range: clients compute "now" from their own clocks, in whole seconds.
    const SLACK_S: u64 = 5;
    #[derive(Deserialize)]
    struct Range {
        start: Option<u64>,
        end: Option<u64>,
    }
    let (Range { start, end }, now) = (query(&uri)?, now_ms());
    if sandbox.node.is_none() || start > Some(now / 1000 + SLACK_S) || end.is_some_and(|end| end < now / 1000 - SLACK_S) {
        return Ok(Json(json!([])));
    }
    let local = LocalSandbox::of(&gateway, sandbox);
    let cpu = gateway.services.machines.cpu_time(local.sandbox.record.id).await?;
    let asking = local.output(shell("cat /proc/meminfo; stat -f -c 'Block: %S\nBlocks: %b\nFree: %f' /", &[]));
    let said = with_timeout(asking).await?;
    let number = |name: &str| -> u64 {
        let found = said.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse::<u32>().ok());
        found.unwrap_or(0).into()
    };
    Ok(Json(json!([{
        "timestamp": date(now),
        "timestampUnix": now / 1000,
        "cpuCount": local.sandbox.record.vcpus,
        "cpuUsedPct": local.busy_percent(now, cpu),
        "memTotal": number("MemTotal:") << 10,
        "memUsed": number("MemTotal:").saturating_sub(number("MemAvailable:")) << 10,
        "memCache": number("Cached:") << 10,
        "diskTotal": number("Blocks:") * number("Block:"),
        "diskUsed": number("Blocks:").saturating_sub(number("Free:")) * number("Block:"),
    }])))
}
