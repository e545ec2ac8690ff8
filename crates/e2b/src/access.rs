//! Authorization of requests to the control API, and the tokens of sandboxes and volumes.

use std::sync::Arc;

use api::Caller;
use axum::extract::Request;
use axum::http::StatusCode;
use parking_lot::Mutex;
use tenants::users::Level;
use types::{Digest, Secret};

use crate::Refusal;

/// Extension of a client's request: the credential of the user whose key, token or signature it has, once that has been checked.
/// The listener closes the connection when that user is removed.
#[derive(Clone)]
pub(crate) struct Requester(pub(crate) Arc<Mutex<Option<Digest>>>);

impl Requester {
    /// Records the user of a request. A forwarded request has no such extension: it ends with the connection to the first node.
    pub(crate) fn set(request: &Request, credential: Digest) {
        if let Some(requester) = request.extensions().get::<Self>() {
            *requester.0.lock() = Some(credential);
        }
    }
}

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

/// Derives one user's token from the secret of a sandbox or a volume. The gateway accepts only the tokens of present users, so a
/// token ends with the credential that it was given for.
pub(crate) fn token(purpose: &str, secret: &Secret, credential: Digest) -> String {
    let material = [credential.as_bytes().as_slice(), secret.expose().as_bytes()].concat();
    blake3::Hash::from(blake3::derive_key(purpose, &material)).to_string()
}
