//! Authorization of requests to the control API.

use api::Caller;
use axum::http::StatusCode;
use tenants::users::Level;

use crate::Refusal;

/// Checks that the caller is a user of the cluster with at least this level.
pub(crate) fn check_level(caller: &Caller, level: Level) -> Result<(), Refusal> {
    match &caller.rights {
        None => Err(Refusal::new(
            StatusCode::UNAUTHORIZED,
            "invalid API key: it belongs to no user of this cluster (farfork user add --e2b)",
        )),
        Some(rights) if rights.level < level => {
            Err(caller.denied(format!("this requires level {level:?}").to_lowercase()).into())
        }
        Some(_) => Ok(()),
    }
}
