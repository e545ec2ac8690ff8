//! Users: people and programs that use the API over HTTPS.

use serde::{Deserialize, Serialize};
use types::{Digest, Tenant};

use crate::clock::Tick;

/// A user of the API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Digest of the user's token or certificate key. The credential itself is not stored.
    pub credential: Digest,
    /// The user's permissions.
    pub rights: Rights,
    /// Expiry time, or `None` for no expiry.
    pub until: Option<Tick>,
}

/// A user's access level and tenant scope.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    /// The access level, which determines the requests that the user may make.
    pub level: Level,
    /// The tenant that the user may access, or `None` for all tenants and the cluster itself.
    pub tenant: Option<Tenant>,
}

/// A level of access. Each level includes the rights of the levels before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Read only.
    Read,
    /// May also fork, run and kill machines.
    Submit,
    /// May also build and remove templates and images.
    Admin,
}

impl Rights {
    /// Full rights, as held by the owner of a node.
    pub const ALL: Self = Self { level: Level::Admin, tenant: None };

    /// Returns whether the rights apply to `tenant`.
    #[must_use]
    pub fn covers(&self, tenant: &Tenant) -> bool {
        self.tenant.as_ref().is_none_or(|own| own == tenant)
    }
}
