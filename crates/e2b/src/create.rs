//! Handlers that create sandboxes: from a template, or by forking a running sandbox.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::rules::RESERVED_LABELS;
use api::wire::{
    AtEnd, BranchRequest, Child, Egress, ForkRequest, ForkSource, HeaderRules, KillRequest, Terms, VolumeMode, VolumeMount,
};
use api::{Caller, ErrorCode};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use machines::guest::Agent;
use membership::operation_error::is_out_of_capacity;
use node::service::check_count;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use types::{Digest, MachineId};

use crate::error::{parse_json, read_body};
use crate::local::{add_variables, check_revision, check_variables, with_timeout};
use crate::sandbox::{DEFAULT_LIFETIME_S, NO_NETWORK, SETTINGS, Sandbox, Settings, WITHOUT_MEMORY, check_running, lifetime_ms};
use crate::{Gateway, Origin, Refusal, forward, header_text, templates};

/// Time for which the response to a request with an idempotency key is cached, and the maximum number of cached responses.
const CACHE_TTL: Duration = Duration::from_secs(600);
const CACHE_ENTRIES_MAX: usize = 50_000;

/// Cached responses to requests with an `Idempotency-Key`.
#[derive(Default)]
pub(crate) struct IdempotencyCache(Mutex<CachedResponses>);

#[derive(Default)]
struct CachedResponses {
    by_request: HashMap<Digest, Arc<OnceCell<Result<String, Refusal>>>>,
    by_age: VecDeque<(Instant, Digest)>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct New {
    #[serde(rename = "templateID")]
    template: String,
    timeout: Option<u32>,
    metadata: Option<BTreeMap<String, String>>,
    env_vars: Option<BTreeMap<String, String>>,
    auto_pause: Option<bool>,
    auto_pause_memory: Option<bool>,
    auto_resume: Value,
    #[serde(rename = "allow_internet_access")]
    has_internet: Option<bool>,
    network: Option<Network>,
    #[serde(flatten)]
    size: Size,
    volume_mounts: Option<Vec<Mount>>,
    iam: Value,
    paused_retention_seconds: Value,
}

#[derive(Deserialize)]
struct Mount {
    name: String,
    path: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Network {
    allow_out: Option<Vec<String>>,
    deny_out: Option<Vec<String>>,
    #[serde(rename = "allow_internet_access")]
    has_internet: Option<bool>,
    allow_public_traffic: Option<bool>,
    mask_request_host: Option<String>,
    egress_proxy: Value,
    rules: Option<BTreeMap<String, Vec<Rule>>>,
    https_ports: Value,
    dns_servers: Value,
    expose_localhost_ports: Option<bool>,
}

/// A change to the requests that a sandbox sends to a host.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    transform: Option<Transform>,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Transform {
    headers: Option<BTreeMap<String, types::Secret>>,
}

#[derive(Default, Deserialize)]
pub(crate) struct Size {
    #[serde(rename = "cpuCount")]
    cpus: Option<u64>,
    #[serde(rename = "memoryMB")]
    memory_mb: Option<u64>,
}

impl Size {
    pub(crate) fn check(&self, sandbox: &Sandbox) -> Result<(), Refusal> {
        let (cpus, memory_mb) = (u64::from(sandbox.record.vcpus), sandbox.record.memory_bytes >> 20);
        if self.cpus > Some(cpus) || self.memory_mb > Some(memory_mb) {
            return Err(Refusal::unsupported(format!("sandboxes larger than their template: {cpus} CPU, {memory_mb} MiB")));
        }
        Ok(())
    }
}

impl Network {
    /// Returns the new egress rules for a running sandbox.
    pub(crate) fn update(self) -> Result<Egress, Refusal> {
        if self.allow_public_traffic.is_some() || self.mask_request_host.is_some() {
            return Err(Refusal::unsupported("changing allowPublicTraffic or maskRequestHost after a sandbox is created"));
        }
        self.egress()
    }

    fn egress(self) -> Result<Egress, Refusal> {
        check_unused(&self.egress_proxy, "egress proxies")?;
        check_unused(&self.https_ports, "ports that speak HTTPS in the sandbox")?;
        check_unused(&self.dns_servers, "DNS servers for a single sandbox")?;
        if self.expose_localhost_ports == Some(false) {
            return Err(Refusal::unsupported("hiding only loopback ports; allowPublicTraffic: false hides all ports"));
        }
        let mut deny = self.deny_out.unwrap_or_default();
        deny.extend((self.has_internet == Some(false)).then(|| Egress::ALL.to_owned()));
        let headers_of = |rules: Vec<Rule>| rules.into_iter().filter_map(|rule| rule.transform?.headers).flatten().collect();
        let mut headers: HeaderRules =
            self.rules.into_iter().flatten().map(|(host, rules)| (host, headers_of(rules))).collect();
        headers.retain(|_, headers| !headers.is_empty());
        Ok(Egress { allow: self.allow_out.unwrap_or_default(), deny, headers })
    }
}

impl New {
    pub(crate) fn terms(&self) -> Result<Terms, Refusal> {
        check_unused(&self.iam, "identity tokens (iam)")?;
        check_unused(&self.paused_retention_seconds, "a limit on how long a sandbox stays paused")?;
        let at_end = if self.auto_pause == Some(true) { AtEnd::Pause } else { AtEnd::Kill };
        if at_end == AtEnd::Pause && self.auto_pause_memory == Some(false) {
            return Err(Refusal::unsupported(WITHOUT_MEMORY));
        }
        if !self.auto_resume.is_null() && !self.auto_resume["enabled"].is_boolean() {
            check_unused(&self.auto_resume, r#"autoResume in a form other than {"enabled": true}"#)?;
        }
        self.env_vars.as_ref().map_or(Ok(()), check_variables)?;
        let mut network = self.network.clone().unwrap_or_default();
        if self.has_internet == Some(false) {
            network.has_internet = Some(false);
        }
        let settings = Settings {
            template: self.template.clone(),
            is_public: network.allow_public_traffic != Some(false),
            resumes: self.auto_resume["enabled"] == true,
            host: network.mask_request_host.clone(),
        };
        let mut labels = self.metadata.clone().unwrap_or_default();
        if labels
            .insert(SETTINGS.to_owned(), serde_json::to_string(&settings).expect("serializing plain data cannot fail"))
            .is_some()
        {
            return Err(Refusal::bad(format!("the metadata key {SETTINGS} is reserved")));
        }
        let lifetime_ms = Some(lifetime_ms(self.timeout.unwrap_or(DEFAULT_LIFETIME_S).max(1)));
        let mount = |Mount { name, path }: &Mount| VolumeMount { name: name.clone(), path: path.clone(), mode: VolumeMode::Rw };
        let volumes = self.volume_mounts.iter().flatten().map(mount).collect();
        Ok(Terms { labels, lifetime_ms, at_end, volumes, egress: Some(network.egress()?), ..Terms::default() })
    }
}

fn check_unused(value: &Value, what: &str) -> Result<(), Refusal> {
    if [Value::Null, json!([]), json!({})].contains(value) { Ok(()) } else { Err(Refusal::unsupported(what)) }
}

pub(crate) async fn create(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Extension(origin): Extension<Origin>,
    request: Request,
) -> Result<Response, Refusal> {
    let (head, body) = request.into_parts();
    let bytes = read_body(body).await?;
    let new: New = parse_json(&bytes)?;
    gateway.audit.set_subject(&head.extensions, format!("{:.80}", new.template));
    let key = key_of(&caller, &head, &bytes);
    // A retry may arrive at a different node. To find the cached response, every node forwards requests with the same
    // idempotency key to the same node.
    if let Some(key) = key.filter(|_| origin.hops == 0)
        && let Some(node) = gateway.services.nodes.node_for_idempotency_key(key)?
    {
        return forward(&gateway, node, Request::from_parts(head, bytes.into())).await;
    }
    gateway.created.once(key, create_sandbox(&gateway, &caller, &origin, new)).await
}

async fn create_sandbox(gateway: &Gateway, caller: &Caller, origin: &Origin, new: New) -> Result<Value, Refusal> {
    let terms = new.terms()?;
    let (name, digest) = templates::resolve(gateway, caller, &new.template).await?;
    let request = ForkRequest { terms, ..ForkRequest::of(ForkSource::Template(name.to_string())) };
    let forked = gateway.services.forks.fork_preferring_nat(caller, name.tenant, digest, request).await?;
    let child = forked.children.first().ok_or_else(exited_early)?;
    let finishing = async {
        let sandbox = found(gateway, child).await?;
        new.size.check(&sandbox)?;
        // Reject a sandbox without a network only if the request has an allow list. SDKs request internet access by default, so
        // that request alone does not show that the client needs it.
        if sandbox.lacks_internet() && sandbox.record.terms.egress.as_ref().is_some_and(|egress| !egress.allow.is_empty()) {
            return Err(Refusal::bad(format!("allowOut cannot be applied, since {NO_NETWORK}")));
        }
        if let Some(variables) = new.env_vars.filter(|variables| !variables.is_empty()) {
            let mut guest =
                Agent::handshake(gateway.services.locator.agent(sandbox.node.ok_or_else(exited_early)?, child.id).await?)
                    .await?;
            check_revision(&mut guest).await?;
            add_variables(&mut guest, variables).await?;
        }
        Ok(sandbox.with_tokens(origin))
    };
    let finished = with_timeout(finishing).await;
    if finished.is_err() {
        discard(gateway, caller, child.id).await;
    }
    finished.map_err(|refusal| if refusal.is_gone() { exited_early() } else { refusal })
}

/// Kills a machine whose ID will never be returned to a client. If the kill fails, the machine still exits at the end of its
/// lifetime.
pub(crate) async fn discard(gateway: &Gateway, caller: &Caller, id: MachineId) {
    if let Err(error) =
        gateway.services.machines.kill(caller, false, KillRequest { ids: vec![id.to_string()], all: false }).await
    {
        tracing::debug!(machine = %id, %error, "cannot kill an unused sandbox");
    }
}

async fn found(gateway: &Gateway, child: &Child) -> Result<Sandbox, Refusal> {
    Ok(gateway.services.locator.find(child.id, child.node).await?.ok_or_else(exited_early)?.into())
}

fn exited_early() -> Refusal {
    Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "the sandbox exited right after it started; `farfork ls --all` shows why")
}

pub(crate) async fn fork(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Extension(origin): Extension<Origin>,
    Extension(parent): Extension<Sandbox>,
    request: Request,
) -> Result<Response, Refusal> {
    #[derive(Deserialize)]
    struct Fork {
        timeout: Option<u32>,
        count: Option<u64>,
    }
    let (head, body) = request.into_parts();
    let bytes = read_body(body).await?;
    let Fork { timeout, count } = parse_json(&bytes)?;
    let count = count.unwrap_or(1);
    check_count(count)?;
    check_running(&parent)?;
    let (lifetime_ms, record) = (Some(lifetime_ms(timeout.unwrap_or(DEFAULT_LIFETIME_S).max(1))), parent.record);
    let terms = Terms {
        labels: inherited_labels(&record.terms),
        lifetime_ms,
        publish: Vec::new(),
        volumes: Vec::new(),
        networks: Vec::new(),
        // Rules would give the branch a way out that a member of internal networks does not have.
        egress: record.terms.egress.filter(|_| record.is_connected || record.private_address.is_none()),
        ..record.terms
    };
    let request =
        BranchRequest { limit_bytes: record.limit_bytes, network: record.is_connected, terms, ..BranchRequest::of(count) };
    let forking = async {
        let forked = gateway
            .services
            .forks
            .branch(&caller, record.id.to_string(), request, &|| false)
            .await
            .map_err(Refusal::of_start)?;
        // Release the branch's image now, since no SDK would ever remove it. Its memory is freed when the last child exits.
        let image = forked.image.id;
        if let Err(error) = gateway.services.images.release_image(image).await {
            tracing::debug!(%image, %error, "cannot release the image of a fork");
        }
        let mut outcomes = Vec::new();
        for child in &forked.children {
            outcomes.push(match found(&gateway, child).await {
                Ok(sandbox) => json!({ "sandbox": sandbox.with_tokens(&origin) }),
                Err(refusal) => json!({ "error": refusal.body() }),
            });
        }
        for failure in &forked.failures {
            let refusal = if is_out_of_capacity(&failure.code) || failure.code == ErrorCode::QuotaExceeded.as_str() {
                Refusal::full(&failure.message)
            } else {
                Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, &failure.message)
            };
            outcomes.push(json!({ "error": refusal.body() }));
        }
        Ok(outcomes.into())
    };
    gateway.created.once(key_of(&caller, &head, &bytes), forking).await
}

/// Returns the idempotency key, scoped to the caller and the request.
fn key_of(caller: &Caller, head: &Parts, body: &[u8]) -> Option<Digest> {
    let key = Some(header_text(&head.headers, "idempotency-key")).filter(|key| !key.is_empty())?;
    let (api_key, path) = (header_text(&head.headers, "x-api-key"), head.uri.path());
    Some(Digest::of(format!("{}\n{api_key}\n{path}\n{key}\n{}", caller.who, Digest::of(body)).as_bytes()))
}

impl IdempotencyCache {
    /// Runs `make`, unless an earlier request with the same idempotency key has or may have created a sandbox. In that case,
    /// returns the earlier request's response.
    async fn once(&self, key: Option<Digest>, make: impl Future<Output = Result<Value, Refusal>>) -> Result<Response, Refusal> {
        let Some(key) = key else { return Ok((StatusCode::CREATED, Json(make.await?)).into_response()) };
        let cached = {
            let CachedResponses { by_request, by_age } = &mut *self.0.lock();
            let is_old = |since: &Instant, count| since.elapsed() > CACHE_TTL || count >= CACHE_ENTRIES_MAX;
            while let Some((_, old)) = by_age.pop_front_if(|(since, _)| is_old(since, by_request.len())) {
                by_request.remove(&old);
            }
            Arc::clone(by_request.entry(key).or_insert_with(|| {
                by_age.push_back((Instant::now(), key));
                Arc::default()
            }))
        };
        let making = || async {
            match make.await {
                // After a client error nothing was created, so do not cache the response: a retry may run `make` again.
                Err(refusal) if refusal.status.is_client_error() => Err(refusal),
                outcome => Ok(outcome.map(|made| made.to_string())),
            }
        };
        let made = cached.get_or_try_init(making).await?.clone()?;
        Ok((StatusCode::CREATED, [("content-type", HeaderValue::from_static("application/json"))], made).into_response())
    }
}

/// Returns the labels for a sandbox's forks. A sandbox from an earlier release may have some that are now reserved.
fn inherited_labels(terms: &Terms) -> BTreeMap<String, String> {
    let mut labels = terms.listed_labels();
    labels.retain(|name, _| !RESERVED_LABELS.contains(&name.as_str()));
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forks_inherit_no_reserved_label() {
        let labels = ["farfork.diff", "farfork.name", SETTINGS, "owner"].map(|name| (name.to_owned(), String::new()));
        let inherited = inherited_labels(&Terms { labels: labels.into(), ..Terms::default() });
        assert_eq!(Vec::from_iter(inherited.into_keys()), [SETTINGS, "owner"]);
    }
}
