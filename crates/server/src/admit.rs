//! Authorization: which rights each route needs. Also passes on the requests that another node of the cluster has to answer.

use ::node::NodeError;
use api::{Caller, Denied, Who};
use axum::body::Body;
use axum::extract::{MatchedPath, Request, State as Shared};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use control::state::{Level, Rights};
use coordinator::ClusterError;
use coordinator::member::Membership;
use coordinator::member::forward::Forwarded;
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use types::NodeId;

use super::error::ApiError;
use super::routes::App;
use super::templates::relay;

/// The rights that a route needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    /// At least this level, for the caller's own tenant.
    Level(Level),
    /// The rights of an admin of all tenants.
    Cluster,
    /// The caller is a user of this host.
    Host,
    /// The caller is another node, asking for itself.
    Node,
}

impl Need {
    fn check(self, caller: &Caller) -> Result<(), Denied> {
        let Some(rights) = &caller.rights else {
            return Err(match &caller.who {
                who @ Who::Uid(_) => Denied::NotLetIn { who: who.clone() },
                _ => Denied::Unknown,
            });
        };
        match self {
            Need::Host if !matches!(caller.who, Who::Uid(_)) => {
                Err(caller.denied("this is for users of the node's host, by its socket"))
            }
            Need::Node if !matches!(caller.who, Who::Node(_)) => Err(caller.denied("this is what nodes ask one another")),
            Need::Cluster | Need::Host if *rights != Rights::ALL => Err(caller.denied("this is for admins of all tenants")),
            Need::Level(level) if rights.level < level => {
                let may = format!("{:?}", rights.level).to_lowercase();
                Err(caller.denied(format!("its level is {may}")))
            }
            _ => Ok(()),
        }
    }
}

/// The rights that a route needs. A route that is not listed needs all of them: a new one cannot be left open by mistake.
fn need(method: &Method, route: &str) -> Need {
    let changes = *method != Method::GET;
    match route {
        "/v1/trust" | "/v1/trust/own" | "/v1/trust/{id}" | "/v1/audit" => Need::Host,
        "/v1/between/outputs"
        | coordinator::operations::whereabouts::ORDERS
        | super::e2b::PASSED_ON
        | "/v1/between/outputs/read"
        | "/v1/between/payloads/{digest}"
        | "/v1/between/jobs/{job}"
        | "/v1/between/jobs/{job}/tasks/{task}" => Need::Node,
        "/v1/jobs" | "/v1/jobs/{id}" | "/v1/jobs/{id}/cancel" if changes => Need::Level(Level::Submit),
        "/v1/forks"
        | "/v1/machines/kill"
        | "/v1/machines/{id}/branch"
        | "/v1/machines/{id}/lifetime"
        | "/v1/machines/{id}/pause"
        | "/v1/paused/{id}/resume"
        | "/v1/machines/{id}/agent"
        | "/v1/images/{id}/digest" => Need::Level(Level::Submit),
        // What is saved, or the cluster's, needs more: `operations::images` looks at the image.
        "/v1/images/{id}" if changes => Need::Level(Level::Submit),
        "/v1/machines/{id}" if changes => Need::Level(Level::Submit),
        "/v1/templates/{name}/archive" | "/v1/machines/{id}/snapshot" => Need::Level(Level::Admin),
        "/v1/templates" | "/v1/templates/{name}" | "/v1/images/load" | "/v1/images/{id}/save" if changes => {
            Need::Level(Level::Admin)
        }
        "/v1/machines"
        | "/v1/machines/{id}"
        | "/v1/templates"
        | "/v1/templates/{name}"
        | "/v1/images"
        | "/v1/images/{id}"
        | "/v1/explain/{name}"
        | "/v1/jobs"
        | "/v1/jobs/{id}"
        | "/v1/jobs/{id}/events"
        | "/v1/jobs/{id}/results"
        | "/v1/jobs/{id}/tasks/{task}"
        | "/v1/jobs/{id}/tasks/{task}/log"
        | "/v1/jobs/{id}/tasks/{task}/files"
        | "/v1/nodes/{id}"
        | "/v1/node"
        | "/v1/paused"
        | "/v1/whoami"
        | "/v1/openapi.json"
            if !changes =>
        {
            Need::Level(Level::Read)
        }
        _ => Need::Cluster,
    }
}

/// Who may ask for a route, for the manual.
#[must_use]
pub fn who_may(method: &Method, route: &str) -> &'static str {
    match need(method, route) {
        Need::Level(Level::Read) => "`read`",
        Need::Level(Level::Submit) => "`submit`",
        Need::Level(Level::Admin) => "`admin`",
        Need::Cluster => "`admin` of all tenants",
        Need::Host => "users of the node's host, over its socket",
        Need::Node => "other nodes",
    }
}

/// Lets a request in if its caller may ask for it.
pub(super) async fn admit(request: Request, next: Next) -> Response {
    let route = request.extensions().get::<MatchedPath>().map_or("unmatched", MatchedPath::as_str);
    // Behind an unknown path there is nothing to protect.
    let need = if route == "unmatched" { Need::Level(Level::Read) } else { need(request.method(), route) };
    let caller = request.extensions().get::<Caller>().expect("each connection adds it");
    match need.check(caller) {
        Ok(()) => next.run(request).await,
        Err(error) => ApiError::from(error).into_response(),
    }
}

/// In a cluster: passes a request about a machine of another node on to that node.
pub(super) async fn elsewhere(Shared(app): Shared<App>, request: Request, next: Next) -> Response {
    let machine = request.uri().path().strip_prefix("/v1/machines/").and_then(|rest| rest.split('/').next());
    let machine = machine.filter(|id| *id != "kill" && request.extensions().get::<Forwarded>().is_none());
    let (Some(machine), Ok(member)) = (machine.map(str::to_owned), app.operations().member()) else {
        return next.run(request).await;
    };
    let caller = request.extensions().get::<Caller>().expect("each connection adds it").clone();
    let (looked_for, tenant) = (machine.clone(), caller.tenant().cloned());
    let is_here = app.look(move |service| {
        Ok(!matches!(service.machines().id_of(&looked_for, tenant.as_ref()), Err(NodeError::UnknownMachine { .. })))
    });
    if is_here.await.unwrap_or(true) {
        return next.run(request).await;
    }
    match member.locate(&machine, &caller).await {
        Ok(Some(node)) => {
            pass_on(member, node, &caller, request).await.unwrap_or_else(|error| ApiError::from(error).into_response())
        }
        Ok(None) if request.method() == Method::DELETE => next.run(request).await,
        Ok(None) => match app.operations().paused_of(&caller, &machine).await {
            Ok(Some(id)) => ApiError::from(ClusterError::Paused(id)).into_response(),
            _ => next.run(request).await,
        },
        Err(error) => ApiError::from(error).into_response(),
    }
}

/// Passes a request on, with the upgrade that it may ask for.
pub(super) async fn pass_on(
    member: &Membership,
    node: NodeId,
    caller: &Caller,
    mut request: Request,
) -> Result<Response, ClusterError> {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let request = request.map(|body| body.map_err(Into::into).boxed_unsync());
    Ok(joined(upgrade, member.pass_on(node, caller, request).await?))
}

/// Somebody else's answer for a client. If it grants the client's upgrade, bytes are passed on between the two from then on.
pub(super) fn joined(upgrade: Option<OnUpgrade>, mut response: Response<hyper::body::Incoming>) -> Response {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && let Some(upgrade) = upgrade
    {
        let there = hyper::upgrade::on(&mut response);
        tokio::spawn(async move {
            let (Ok(here), Ok(there)) = tokio::join!(upgrade, there) else { return };
            relay(here, TokioIo::new(there)).await;
        });
    }
    response.map(Body::new)
}

#[cfg(test)]
mod tests {
    use types::Name;

    use super::*;

    fn user(level: Level, tenant: Option<&str>) -> Caller {
        let rights = Rights { level, tenant: tenant.map(|tenant| tenant.parse().unwrap()) };
        Caller { who: Who::User(Name::parse("ann").unwrap()), rights: Some(rights), is_owner: false }
    }

    #[test]
    fn each_level_may_do_what_it_is_for() {
        let (get, post, delete) = (Method::GET, Method::POST, Method::DELETE);
        // Read, submit, admin of a tenant, admin of all.
        let callers = [
            user(Level::Read, Some("team-7")),
            user(Level::Submit, Some("team-7")),
            user(Level::Admin, Some("team-7")),
            user(Level::Admin, None),
        ];
        let table = [
            (&get, "/v1/machines", [true; 4]),
            (&post, "/v1/forks", [false, true, true, true]),
            (&delete, "/v1/machines/{id}", [false, true, true, true]),
            (&get, "/v1/machines/{id}", [true; 4]),
            (&post, "/v1/templates", [false, false, true, true]),
            (&delete, "/v1/templates/{name}", [false, false, true, true]),
            (&delete, "/v1/images/{id}", [false, true, true, true]),
            (&post, "/v1/images/{id}/save", [false, false, true, true]),
            (&get, "/v1/templates/{name}/archive", [false, false, true, true]),
            (&get, "/v1/cluster", [false, false, false, true]),
            (&get, "/v1/nodes/{id}", [true; 4]),
            (&delete, "/v1/nodes/{id}", [false, false, false, true]),
            (&post, "/v1/users", [false, false, false, true]),
            (&post, "/v1/what/comes/next", [false, false, false, true]),
            (&get, "/v1/trust", [false; 4]),
            (&post, "/v1/jobs", [false, true, true, true]),
            (&delete, "/v1/jobs/{id}", [false, true, true, true]),
            (&get, "/v1/jobs/{id}/results", [true; 4]),
        ];
        for (method, route, may) in table {
            assert_eq!(callers.each_ref().map(|caller| need(method, route).check(caller).is_ok()), may, "{method} {route}");
            assert!(need(method, route).check(&Caller::of_host(0, true, true)).is_ok());
            assert!(need(method, route).check(&Caller::of_host(7, false, false)).is_err());
        }
    }
}
