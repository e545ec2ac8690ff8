//! Forwarding of requests that another node of the cluster has to handle.

use std::time::Duration;

use api::Caller;
use axum::body::{Body, BodyDataStream};
use axum::extract::{FromRequestParts, MatchedPath, Request, State as Shared};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use membership::forward::{Forwarded, Lane};
use membership::{ClusterError, OperationError};
use types::{MachineId, NodeId};

use super::app::App;
use super::audit_log::ClientGone;
use super::error::ApiError;
use super::extract::PathText;
use super::upgrade::relay_upgrade;

/// Time for which the rest of a refused upload is read.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Marks a request whose machine was paused when it was looked up. A resume may have finished since.
#[derive(Clone, Copy)]
pub(crate) struct FoundPaused(pub(crate) MachineId);

/// An upload whose unread rest is discarded. Closing the connection instead would keep its sender from reading the refusal.
struct Upload(BodyDataStream);

impl Drop for Upload {
    fn drop(&mut self) {
        let mut rest = std::mem::replace(&mut self.0, Body::empty().into_data_stream());
        tokio::spawn(tokio::time::timeout(DISCARD_TIMEOUT, async move { while let Some(Ok(_)) = rest.next().await {} }));
    }
}

/// Makes an upload to a machine discard what a refusal leaves unread.
pub(crate) async fn discarding_unread(request: Request) -> Request {
    if request.method() != Method::PUT || !request.uri().path().starts_with("/v1/machines/") {
        return request;
    }
    request.map(|body| {
        let mut upload = Upload(body.into_data_stream());
        Body::from_stream(stream::poll_fn(move |context| upload.0.poll_next_unpin(context)))
    })
}

/// Middleware that forwards a request about another node's machine to that node.
pub(crate) async fn to_machines_node(Shared(app): Shared<App>, mut request: Request, next: Next) -> Result<Response, ApiError> {
    let machine = request.uri().path().strip_prefix("/v1/machines/").and_then(|rest| rest.split('/').next());
    // Any node resumes a paused machine.
    let machine = machine.filter(|id| *id != "kill" && !request.uri().path().ends_with("/resume"));
    let Some(machine) = machine.map(str::to_owned) else { return Ok(next.run(request).await) };
    let caller = request.extensions().get::<Caller>().expect("the connection adds the caller to each request").clone();

    // A machine that is asleep can be described and killed as it is.
    let path = request.uri().path();
    let needs_guest = path.strip_prefix("/v1/machines/").is_some_and(|rest| rest.contains('/'));
    let needs_disk = ["/start", "/disk"].iter().any(|end| path.ends_with(end));
    let locator = &app.services().locator;

    if request.extensions().get::<Forwarded>().is_some() {
        if needs_guest && let Some(node) = locator.node_after_sleep(&caller, &machine).await? {
            request.extensions_mut().insert(Lane::Long);
            return forward(&app, node, &caller, request).await;
        }

        let response = next.run(request).await;
        // A stop saves a machine before it ends it, so this check comes second.
        if response.status() == StatusCode::NOT_FOUND {
            app.services().locator.check_not_saved(&caller, &machine)?;
        }
        return Ok(response);
    }

    let found = match needs_guest {
        true => locator.node_of_awake(&caller, &machine).await,
        false => locator.node_of_machine(&caller, &machine).await,
    };
    let node = match found {
        // A node that has restarted no longer knows the machines that have ended on it.
        Ok(None) if needs_disk => app.services().restarts.node_of_disk(&caller, &machine),
        // Any node kills a paused machine.
        Err(OperationError::Cluster(ClusterError::Paused(id) | ClusterError::PausedAtStop(id)))
            if request.method() == Method::DELETE =>
        {
            request.extensions_mut().insert(FoundPaused(id));
            None
        }
        found => found?,
    };

    let is_change = !request.method().is_safe();
    let explain = |error: ApiError| {
        let may_return = is_change && app.services().locator.has_standby(&caller, &machine);
        if may_return { error.into_unknown_outcome() } else { error }
    };

    match node {
        // These requests may last long, and end with their client.
        Some(node)
            if ["/exec", "/eval", "/files", "/terminal", "/branch", "/start", "/disk"]
                .iter()
                .any(|end| request.uri().path().ends_with(end)) =>
        {
            let gone = request.extensions().get::<ClientGone>().cloned().unwrap_or_default();
            request.extensions_mut().insert(Lane::Long);
            gone.cancels(forward(&app, node, &caller, request)).await.map_err(explain)
        }
        Some(node) => forward(&app, node, &caller, request).await.map_err(explain),
        // These work for a lost machine, and have errors of their own.
        None if ["/rollback", "/checkpoints"].iter().any(|part| request.uri().path().contains(part)) => {
            Ok(next.run(request).await)
        }
        None => {
            let response = next.run(request).await;
            if response.status() == StatusCode::NOT_FOUND
                && let Some(loss) = app.services().locator.loss_of(&caller, &machine).await
            {
                return Err(loss.into());
            }
            Ok(response)
        }
    }
}

/// Middleware that forwards a request about a running group to the node of its members.
pub(crate) async fn to_groups_node(Shared(app): Shared<App>, request: Request, next: Next) -> Result<Response, ApiError> {
    let route = request.extensions().get::<MatchedPath>().map(MatchedPath::as_str);
    let operation = route.and_then(|route| route.strip_prefix("/v1/networks/{name}/"));
    // Any node resumes or kills a group.
    let needs_members = operation
        .is_some_and(|operation| ["branch", "pause", "move", "snapshot", "checkpoint", "rollback"].contains(&operation));
    if !needs_members || request.method() != Method::POST || request.extensions().get::<Forwarded>().is_some() {
        return Ok(next.run(request).await);
    }

    let (mut parts, body) = request.into_parts();
    let PathText(network) = PathText::from_request_parts(&mut parts, &app).await?;
    let caller = parts.extensions.get::<Caller>().expect("the connection adds the caller to each request").clone();
    let mut request = Request::from_parts(parts, body);
    let Some(node) = app.services().networks.node_of_group(&caller, &network).await? else {
        return Ok(next.run(request).await);
    };

    request.extensions_mut().insert(Lane::Long);
    forward(&app, node, &caller, request).await
}

/// Forwards a request to another node. If that node accepts an HTTP upgrade, then relays bytes between it and the client.
pub(crate) async fn forward(app: &App, node: NodeId, caller: &Caller, mut request: Request) -> Result<Response, ApiError> {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let request = request.map(|body| body.map_err(Into::into).boxed_unsync());
    let mut response = app.services().nodes.forward_as(node, caller, request).await?;
    relay_upgrade(upgrade, &mut response);
    Ok(response.map(Body::new))
}
