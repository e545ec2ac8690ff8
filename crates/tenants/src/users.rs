//! Users of a cluster, who may use the API over HTTPS, and their tokens.

use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::rules::{KEY_PREFIX, TOKEN_PREFIX, removed_user_key};
use api::wire::UserRow;
use control::State;
use control::command::Command;
pub use control::state::{Level, Rights};
use control::state::{RecordChange, User};
use membership::forward::Forwarded;
use membership::{ClusterError, LocalNode, OperationError};
use node::NodeError;
use ring::rand::{SecureRandom, SystemRandom};
use types::{Digest, Name, Secret, Tenant};

/// How long a client with an unknown credential may wait in the queue for a quorum read.
const LOOKUP_QUEUE_TIMEOUT: Duration = Duration::from_secs(1);

/// Credentials for a user who was just added.
pub struct NewUser {
    /// The user's token, unless the user has a certificate.
    pub token: Option<String>,
    /// Digest of the cluster's certificate authority, by which the user verifies nodes.
    pub authority: Digest,
}

/// Returns the digest of a token. The cluster stores this digest instead of the token.
#[must_use]
pub fn digest_of(token: &str) -> Digest {
    Digest::of(&[b"farfork user token".as_slice(), token.as_bytes()].concat())
}

/// Returns the digest of a token that is written as a farfork token or as an E2B API key, or `None` if the text is neither.
#[must_use]
pub fn digest_of_key(key: &str) -> Option<Digest> {
    let digits = key.strip_prefix(KEY_PREFIX).or_else(|| key.strip_prefix(TOKEN_PREFIX))?;
    Some(digest_of(&format!("{TOKEN_PREFIX}{digits}")))
}

/// Adds, removes and authenticates users.
#[derive(derive_new::new)]
pub struct Users {
    local: Arc<LocalNode>,
    /// Held during the linearizable read for an unknown credential, so that strangers can cause only one at a time.
    #[new(default)]
    credential_lookup: tokio::sync::Mutex<()>,
}

impl Users {
    /// Returns the user with this credential, or a caller without rights. An unknown credential may belong to a user who was
    /// added a moment ago, so the lookup is repeated with a quorum read. Only one such read runs at a time.
    ///
    /// # Errors
    /// [`OperationError`] if too many unknown credentials are presented at once, or there is no quorum.
    pub async fn authenticate(&self, credential: Digest) -> Result<Caller, OperationError> {
        let Ok(member) = self.local.member() else { return Ok(Caller::stranger()) };
        if let Some(known) = self.user_with(credential) {
            return Ok(known);
        }
        let turn = tokio::time::timeout(LOOKUP_QUEUE_TIMEOUT, self.credential_lookup.lock());
        let _one_at_a_time = turn.await.map_err(|_| NodeError::Busy { queued: 1 })?;
        Ok(find_user(&*member.read().await?, credential).unwrap_or_else(Caller::stranger))
    }

    /// Returns the user with this credential in the local replica.
    #[must_use]
    pub fn user_with(&self, credential: Digest) -> Option<Caller> {
        find_user(&self.local.member().ok()?.consensus.stale(), credential)
    }

    /// Returns the credentials of the users who may use a tenant's machines and volumes, in the local replica.
    #[must_use]
    pub fn submitters_of(&self, tenant: &Tenant) -> Vec<Digest> {
        let state = self.local.stale_state();
        let allowed = state.users.values().filter(|user| user.rights.covers(tenant) && user.rights.level >= Level::Submit);
        allowed.map(|user| user.credential).collect()
    }

    /// Lists the users of the cluster, without their credentials.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or there is no quorum.
    pub async fn list_users(&self) -> Result<Vec<UserRow>, OperationError> {
        let state = self.local.member()?.read().await?;
        let row = |(name, user): (&Name, &User)| UserRow {
            name: name.to_string(),
            level: user.rights.level,
            tenant: user.rights.tenant.as_ref().map(ToString::to_string),
            expires_in_s: user.until.map(|until| (until - state.time).as_secs()),
        };
        Ok(state.users.iter().map(row).collect())
    }

    /// Adds a user with the given certificate, or else with a new random token. `by` is the node that forwarded the request, if
    /// any.
    ///
    /// # Errors
    /// [`OperationError`] if the certificate is invalid, or the cluster refuses. Nothing has changed, unless the error says
    /// that the outcome is unknown.
    pub async fn add_user(
        &self,
        name: &Name,
        rights: Rights,
        lasts_ms: Option<u64>,
        certificate: Option<&str>,
        by: Option<Forwarded>,
    ) -> Result<NewUser, OperationError> {
        let member = self.local.member()?;
        Forwarded::check_voter(by)?;
        let (token, credential) = match certificate {
            Some(pem) => {
                let digest = identity::https::key_digest_of_pem(pem.as_bytes());
                (None, digest.map_err(|error| OperationError::Invalid(format!("invalid certificate: {error}")))?)
            }
            None => {
                let token = generate_token()?;
                let digest = digest_of(&token);
                (Some(token), digest)
            }
        };
        member.propose(None, Command::AddUser { name: name.clone(), credential, rights, lasts_ms }).await?;
        Ok(NewUser { token, authority: member.authority_digest() })
    }

    /// Removes a user. The user's machines and jobs keep running.
    ///
    /// # Errors
    /// [`OperationError`] if the user is not found, or there is no quorum.
    pub async fn remove_user(&self, name: &Name, by: Option<Forwarded>) -> Result<(), OperationError> {
        Forwarded::check_voter(by)?;
        let member = self.local.member()?;

        // This record keeps a restore from adding the user again. A removal must also work if there is no room for it.
        let credential = member.read().await?.users.get(name).map(|user| user.credential);
        if let Some(credential) = credential {
            let change = RecordChange { key: removed_user_key(credential), old: None, new: Some(Secret::from(String::new())) };
            match member.propose(None, Command::Records(Tenant::default(), vec![change])).await {
                Ok(_) | Err(ClusterError::Refused(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }

        member.propose(None, Command::RemoveUser { name: name.clone() }).await?;
        Ok(())
    }
}

fn find_user(state: &State, credential: Digest) -> Option<Caller> {
    let (name, user) = state.users.iter().find(|(_, user)| user.credential == credential)?;
    Some(Caller::of_user(name, &user.rights))
}

fn generate_token() -> Result<String, ClusterError> {
    let mut secret = [0; 32];
    SystemRandom::new().fill(&mut secret).map_err(|_| ClusterError::NoRandomness)?;
    let digits: String = hex::encode(secret);
    Ok(format!("{TOKEN_PREFIX}{digits}"))
}
