//! Users of a cluster: who may ask over HTTPS.

use control::command::Command;
use control::state::Rights;
use ring::rand::{SecureRandom, SystemRandom};
use types::{Digest, Name};

use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::forward::Forwarded;

/// What every user token begins with, so that one that is found can be recognized.
const PREFIX: &str = "ffuser_";
const KEY_PREFIX: &str = "e2b_";

/// The digest by which the cluster knows a token.
#[must_use]
pub fn digest_of(token: &str) -> Digest {
    Digest::of(&[b"farfork user token".as_slice(), token.as_bytes()].concat())
}

/// A token as E2B's SDKs want their API keys to look.
#[must_use]
pub fn as_key(token: &str) -> String {
    token.replacen(PREFIX, KEY_PREFIX, 1)
}

/// The digest of a token in either form. `None` if the text is none.
#[must_use]
pub fn digest_of_key(key: &str) -> Option<Digest> {
    let digits = key.strip_prefix(KEY_PREFIX).or_else(|| key.strip_prefix(PREFIX))?;
    Some(digest_of(&format!("{PREFIX}{digits}")))
}

impl Operations {
    /// Adds a user, with the given certificate, or else with a new random token, which is returned. `by`: the node that passed
    /// the request on, if any.
    ///
    /// # Errors
    /// [`OperationError`]. Nothing was changed, unless the error says that this is not known.
    pub async fn add_user(
        &self,
        name: &Name,
        rights: Rights,
        lasts_ms: Option<u64>,
        certificate: Option<&str>,
        by: Option<Forwarded>,
    ) -> Result<Option<String>, OperationError> {
        let member = self.member()?;
        Forwarded::check_vote(by)?;
        let (token, credential) = match certificate {
            Some(pem) => {
                let digest = identity::https::key_digest_of_pem(pem.as_bytes());
                (None, digest.map_err(|error| OperationError::Invalid(format!("the certificate: {error}")))?)
            }
            None => {
                let token = draw()?;
                let digest = digest_of(&token);
                (Some(token), digest)
            }
        };
        member.propose(None, Command::AddUser { name: name.clone(), credential, rights, lasts_ms }).await?;
        Ok(token)
    }

    /// Removes a user. What that user has started goes on.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn remove_user(&self, name: &Name, by: Option<Forwarded>) -> Result<(), OperationError> {
        Forwarded::check_vote(by)?;
        self.member()?.propose(None, Command::RemoveUser { name: name.clone() }).await?;
        Ok(())
    }
}

fn draw() -> Result<String, ClusterError> {
    let mut secret = [0; 32];
    SystemRandom::new().fill(&mut secret).map_err(|_| ClusterError::NoRandomness)?;
    let digits: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(format!("{PREFIX}{digits}"))
}
