//! Requests for a port of a sandbox: finding the target, checking tokens, and tunnelling to servers in the guest.

use std::sync::Arc;

use api::wire::ResumeRequest;
use axum::Json;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, Version, header};
use axum::response::{IntoResponse, Response};
use hyper::upgrade::OnUpgrade;
use machines::locator::Found;
use serde::{Deserialize, Serialize};
use types::MachineId;

use crate::access::Requester;
use crate::error::query;
use crate::files::{self, FileQuery};
use crate::local::{LocalSandbox, variables};
use crate::sandbox::{DEFAULT_LIFETIME_S, Sandbox, id_of, id_text, lifetime_ms, secrets_equal};
use crate::{Gateway, Origin, Refusal, connect, filesystem, forward, header_text, processes, relay_response};

/// Port of E2B's in-sandbox daemon (envd), which the gateway emulates, and port of the code interpreter.
const ENVD: u16 = 49_983;
const INTERPRETER: u16 = 49_999;
const ACCESS_TOKEN: &str = "x-access-token";
const TRAFFIC_TOKEN: &str = "e2b-traffic-access-token";

/// Limits concurrent searches for the sandbox that a signed URL belongs to. A search is expensive, since it checks every
/// sandbox, and unauthenticated clients can trigger it.
pub(crate) struct Searches(tokio::sync::Semaphore);

impl Default for Searches {
    fn default() -> Self {
        Self(tokio::sync::Semaphore::new(8))
    }
}

/// The destination of a request: a sandbox and one of its ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) id: MachineId,
    port: u16,
}

/// Returns the target in a host name `PORT-ID.DOMAIN`, or else in the headers. The host name takes precedence, since browsers
/// isolate pages by it.
pub(crate) fn named(host: &str, headers: &HeaderMap) -> Result<Option<Target>, Refusal> {
    let by_host = host.split_once('.').and_then(|(first, _)| first.split_once('-'));
    if let Some(target) = by_host.and_then(|(port, id)| Some(Target { id: id_of(id)?, port: port.parse().ok()? })) {
        return Ok(Some(target));
    }
    let (id, port) = (header_text(headers, "e2b-sandbox-id"), header_text(headers, "e2b-sandbox-port"));
    if id.is_empty() {
        return Ok(None);
    }
    let port =
        if port.is_empty() { ENVD } else { port.parse().map_err(|_| Refusal::bad("E2b-Sandbox-Port is not a valid port"))? };
    Ok(Some(Target { id: id_of(id).ok_or_else(Refusal::gone)?, port }))
}

/// Returns the target of a request, or `None` for the control API. Where all sandboxes share one URL, only the signature of a
/// signed URL identifies the sandbox.
pub(crate) async fn target(
    gateway: &Gateway,
    host: &str,
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<Option<Target>, Refusal> {
    let named = named(host, headers)?;
    if named.is_some() || uri.path() != "/files" {
        return Ok(named);
    }
    let asked: FileQuery = query(uri)?;
    asked.check_time()?;
    let among =
        |all: Vec<Found>| all.into_iter().map(Sandbox::from).find(|sandbox| asked.signer(gateway, sandbox, method).is_some());
    let _turn = gateway.searches.0.acquire().await;
    let signer = match among(gateway.services.locator.find_here(None)?) {
        Some(signer) => signer,
        None => among(gateway.services.locator.find_all(None).await?).ok_or_else(files::bad_signature)?,
    };
    Ok(Some(Target { id: signer.record.id, port: ENVD }))
}

pub(crate) async fn handle(gateway: &Arc<Gateway>, target: Target, request: Request) -> Response {
    let is_call = target.port == ENVD && connect::is_call(request.uri());
    let outcome = if target.port == ENVD && request.method() == Method::OPTIONS {
        let headers = [(header::ACCESS_CONTROL_ALLOW_HEADERS, "*, authorization"), (header::ACCESS_CONTROL_ALLOW_METHODS, "*")];
        Ok((StatusCode::NO_CONTENT, headers).into_response())
    } else {
        reach(gateway, target, request).await
    };
    let mut response = outcome.unwrap_or_else(|refusal| match refusal {
        gone if gone.is_gone() => Refusal { of: Some((id_text(target.id), target.port)), ..gone }.into_response(),
        refusal if is_call => connect::refused(&refusal),
        refusal => refusal.into_response(),
    });
    if target.port == ENVD {
        // Any origin is allowed, since access depends on tokens and signatures, never on cookies.
        response.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    }
    response
}

async fn reach(gateway: &Arc<Gateway>, Target { id, port }: Target, request: Request) -> Result<Response, Refusal> {
    let mut sandbox = Sandbox::from(gateway.services.locator.find(id, None).await?.ok_or_else(Refusal::gone)?);
    if port == ENVD && request.uri().path() == "/health" {
        return sandbox.node.map(|_| StatusCode::NO_CONTENT.into_response()).ok_or_else(Refusal::gone);
    }
    check_token(gateway, &sandbox, port, &request)?;
    if sandbox.node.is_none() && sandbox.settings.resumes {
        let lifetime_ms = sandbox.record.terms.lifetime_ms.max(Some(lifetime_ms(DEFAULT_LIFETIME_S)));
        sandbox = gateway
            .services
            .pauses
            .resume(id, &ResumeRequest { on: None, lifetime_ms })
            .await
            .map_err(Refusal::of_start)?
            .into();
    }
    let node = sandbox.node.ok_or_else(Refusal::gone)?;
    if !gateway.is_own(node) {
        return forward(gateway, node, request).await;
    }
    let (local, path) = (LocalSandbox::of(gateway, sandbox), request.uri().path().to_owned());
    if port != ENVD {
        return tunnel(&local, port, request).await;
    }
    match (request.method().clone(), path.rsplit_once('/').unwrap_or_default()) {
        (Method::GET, ("", "files")) => files::download(&local, request.into_parts().0).await,
        (Method::POST, ("", "files")) => files::upload(&local, request).await,
        (Method::GET, ("", "envs")) => Ok(Json(variables(&mut local.short_lived().await?.agent).await?).into_response()),
        (Method::POST, ("/process.Process", method)) => processes::call(local, method, connect::Call::of(request)?).await,
        (Method::POST, ("/filesystem.Filesystem", method)) => {
            filesystem::call(local, method, connect::Call::of(request)?).await
        }
        (method, _) => Err(Refusal::unsupported(format!("{method} {path}"))),
    }
}

fn check_token(gateway: &Gateway, sandbox: &Sandbox, port: u16, request: &Request) -> Result<(), Refusal> {
    let shows = |name: &str, token: fn(&Sandbox, types::Digest) -> String| {
        let given = header_text(request.headers(), name);
        let users = gateway.services.users.submitters_of(&sandbox.record.tenant);
        let Some(user) = users.into_iter().find(|user| secrets_equal(given, &token(sandbox, *user))) else { return false };
        Requester::set(request, user);
        true
    };
    match port {
        ENVD | INTERPRETER if shows(ACCESS_TOKEN, Sandbox::access_token) => Ok(()),
        // For `/contexts`, SDKs send the traffic token but not the access token, so accept the traffic token here.
        INTERPRETER if request.uri().path().starts_with("/contexts") && shows(TRAFFIC_TOKEN, Sandbox::traffic_token) => Ok(()),
        ENVD if request.uri().path() == "/files" => {
            let asked: FileQuery = query(request.uri())?;
            asked.check_time()?;
            let signer = asked.signer(gateway, sandbox, request.method()).ok_or_else(files::bad_signature)?;
            Requester::set(request, signer);
            Ok(())
        }
        ENVD | INTERPRETER => {
            Err(Refusal::new(StatusCode::UNAUTHORIZED, "X-Access-Token is missing, or invalid for this sandbox"))
        }
        _ if sandbox.settings.is_public || shows(TRAFFIC_TOKEN, Sandbox::traffic_token) => Ok(()),
        _ => Err(Refusal::new(StatusCode::FORBIDDEN, "E2b-Traffic-Access-Token is missing, or invalid for this sandbox")),
    }
}

/// Proxies a request to a server in the guest, including upgrades such as WebSockets.
async fn tunnel(local: &LocalSandbox, port: u16, mut request: Request) -> Result<Response, Refusal> {
    let closed = || Refusal::new(StatusCode::BAD_GATEWAY, "The sandbox is running but port is not open");
    let stream = local.state.ports.connect(port).await.map_err(|refusal| if refusal.is_gone() { refusal } else { closed() })?;
    let origin = request.extensions_mut().remove::<Origin>().expect("`dispatch` adds the origin to each request");
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let masked = local.sandbox.settings.host.as_ref().map(|host| host.replace("${PORT}", &port.to_string()));
    let headers = request.headers_mut();
    headers.insert(header::HOST, masked.as_ref().unwrap_or(&origin.host).parse().map_err(Refusal::bad)?);
    headers.insert("x-forwarded-host", origin.host.parse().map_err(Refusal::bad)?);
    headers.insert("x-forwarded-proto", HeaderValue::from_static(if origin.is_tls { "https" } else { "http" }));
    headers.remove(TRAFFIC_TOKEN);
    if port == INTERPRETER {
        // Remove the SDK's credential headers, so that code running in the interpreter cannot read them.
        for name in [ACCESS_TOKEN, "x-api-key"] {
            headers.remove(name);
        }
    }
    let broke = |error| Refusal::new(StatusCode::BAD_GATEWAY, format!("port {port} of the sandbox did not respond: {error}"));
    let mut response = api::http1::send(stream, request).await.map_err(broke)?;
    // The guest's HTTP version and `Connection` header must not affect the client's connection.
    *response.version_mut() = Version::HTTP_11;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().remove(header::CONNECTION);
    }
    Ok(relay_response(upgrade, response))
}
