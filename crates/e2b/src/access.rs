//! Authorization of requests to the control API, and the tokens of sandboxes and volumes.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::Caller;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::future::{Either, select};
use futures_util::{StreamExt, stream};
use tenants::users::Level;
use types::{Digest, Secret};

use crate::{Gateway, Refusal};

/// Interval at which a streamed response checks that its user still exists.
const USER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Extension of a request to a sandbox: the credential of the user whose token it has, once that has been checked.
#[derive(Clone, Default)]
pub(crate) struct TokenHolder(Arc<OnceLock<Digest>>);

impl TokenHolder {
    /// Records the user of a request.
    pub(crate) fn set(request: &Request, credential: Digest) {
        if let Some(holder) = request.extensions().get::<Self>() {
            holder.0.get_or_init(|| credential);
        }
    }

    /// Makes a streamed response, such as the output of a command, fail once its user is removed.
    pub(crate) fn guard(&self, gateway: Arc<Gateway>, response: Response) -> Response {
        let is_streamed = HttpBody::size_hint(response.body()).exact().is_none();
        let Some(credential) = self.0.get().copied().filter(|_| is_streamed) else { return response };

        let removal = Box::pin(async move {
            while gateway.services.users.user_with(credential).is_some() {
                tokio::time::sleep(USER_CHECK_INTERVAL).await;
            }
        });
        let (head, body) = response.into_parts();
        let chunks = stream::unfold(Some((body.into_data_stream(), removal)), |state| async move {
            let (mut data, removal) = state?;
            let (chunk, removal) = match select(removal, data.next()).await {
                Either::Left(_) => return Some((Err(axum::Error::new("the user has been removed")), None)),
                Either::Right(next) => next,
            };
            Some((chunk?, Some((data, removal))))
        });
        Response::from_parts(head, Body::from_stream(chunks))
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
