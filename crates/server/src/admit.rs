//! Authorization: checks that a caller has the rights that a route requires. `routes` declares those rights.

use std::collections::HashMap;

use api::{Caller, Denied, Who};
use axum::extract::{MatchedPath, Request, State as Shared};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use control::state::{Level, Rights};

use super::app::App;
use super::error::ApiError;

/// Rights that a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// The caller must have at least this access level in its own tenant.
    Level(Level),
    /// The caller must be an admin of all tenants.
    Cluster,
    /// The caller must be a user of this host, connected over the Unix socket.
    Host,
    /// The caller must be another node that acts for itself, not for a user.
    Node,
}

impl Need {
    pub(crate) fn check(self, caller: &Caller) -> Result<(), Denied> {
        let Some(rights) = &caller.rights else {
            return Err(match &caller.who {
                who @ Who::Uid(_) => Denied::NotLetIn { who: who.clone() },
                _ => Denied::Unknown,
            });
        };
        match self {
            Need::Host if !matches!(caller.who, Who::Uid(_)) => {
                Err(caller.denied("this route is only for users of the node's host, over its Unix socket"))
            }
            Need::Node if !matches!(caller.who, Who::Node(_)) => Err(caller.denied("this route is only for other nodes")),
            Need::Cluster | Need::Host if *rights != Rights::ALL => {
                Err(caller.denied("this route is only for admins of all tenants"))
            }
            Need::Level(level) if rights.level < level => {
                let has = format!("{:?}", rights.level).to_lowercase();
                Err(caller.denied(format!("its level is {has}")))
            }
            _ => Ok(()),
        }
    }
}

/// Required rights of all routes, by path pattern and method.
#[derive(Debug, Default)]
pub(crate) struct RouteRights(HashMap<String, Vec<(Method, Need)>>);

impl RouteRights {
    pub(crate) fn declare(&mut self, method: Method, route: &str, need: Need) {
        self.0.entry(route.to_owned()).or_default().push((method, need));
    }

    /// Returns the rights that a request requires.
    ///
    /// An undeclared method (`HEAD`, or one that gets a 405) requires the same as a change to that path, or the same as reading it
    /// if that is restricted to a kind of caller. Everything else requires an admin of all tenants, so that no route can be left
    /// open by mistake.
    pub(crate) fn need(&self, method: &Method, route: &str) -> Need {
        let Some(declared) = self.0.get(route) else { return Need::Cluster };
        let exact = declared.iter().find(|(other, _)| other == method);
        let strictest = || declared.iter().find(|(other, need)| *other != Method::GET || !matches!(need, Need::Level(_)));
        exact.or_else(strictest).map_or(Need::Cluster, |(_, need)| *need)
    }
}

/// Middleware that refuses a request unless its caller has the required rights.
pub(crate) async fn admit(Shared(rights): Shared<&'static RouteRights>, request: Request, next: Next) -> Response {
    let need = match request.extensions().get::<MatchedPath>() {
        Some(route) => rights.need(request.method(), route.as_str()),
        // No route matches the path, so the response is only a 404. Require just the lowest access level.
        None => Need::Level(Level::Read),
    };
    let caller = request.extensions().get::<Caller>().expect("the connection adds the caller to each request");
    match need.check(caller) {
        Ok(()) => next.run(request).await,
        Err(error) => ApiError::from(error).into_response(),
    }
}

/// Middleware that counts a request against its tenant's rate.
pub(crate) async fn limit_rate(Shared(app): Shared<App>, request: Request, next: Next) -> Result<Response, ApiError> {
    app.services().quotas.admit_request(request.extensions().get().expect("the connection adds the caller to each request"))?;
    Ok(next.run(request).await)
}
