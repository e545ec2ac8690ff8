//! Quotas and secrets of tenants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::{Secret, Tenant};
use uuid::Uuid;

use super::State;

/// Share of the free capacity that one of several tenants may take by default, in percent.
pub const DEFAULT_SHARE_PERCENT: u8 = 75;

/// Settings of all tenants. Secrets are shared because the state is cloned often.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenants {
    /// Quotas by tenant; `None` has the default.
    pub quotas: BTreeMap<Option<Tenant>, Quota>,
    /// Secrets by tenant.
    pub secrets: BTreeMap<Tenant, Arc<Secrets>>,
    /// Tenants whose `submit` users may build images. Encoded at the end of a state of format 7.
    #[serde(skip)]
    pub submit_builds: BTreeSet<Tenant>,
}

/// Limits on a tenant in the whole cluster. `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// Running machines.
    pub machines: Option<u64>,
    /// Sum of their RAM sizes.
    pub memory_bytes: Option<u64>,
    /// Sum of their vCPUs.
    pub vcpus: Option<u64>,
    /// Bytes in the stores of all nodes.
    pub stored_bytes: Option<u64>,
    /// Builds that run at once.
    pub builds: Option<u64>,
    /// Requests per second.
    pub requests_per_second: Option<u64>,
    /// Share of the capacity that others leave free.
    pub share_percent: Option<u8>,
}

/// A tenant's secrets, and the CA with which nodes intercept its guests' TLS connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets {
    /// The CA's certificate, as PEM. It outlives the secrets, since guests and templates trust it.
    pub certificate: String,
    /// The CA's key, as PEM.
    pub key: Secret,
    /// Secrets by name.
    pub named: BTreeMap<String, StoredSecret>,
}

/// A value that nodes add to the requests of guests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSecret {
    /// Stays when the secret is replaced.
    pub id: Uuid,
    /// The value.
    pub value: Secret,
    /// Patterns of the hosts whose requests get it.
    pub hosts: Vec<String>,
    /// Name of the header.
    pub header: String,
    /// Text before the value.
    pub prefix: String,
    /// Whether requests without TLS get it too.
    pub allow_http: bool,
    /// The user's notes.
    pub metadata: BTreeMap<String, String>,
    /// Number of times that it has been stored.
    pub version: u64,
    /// Time at which it was first stored.
    pub created_unix_ms: u64,
    /// Time at which it was last stored.
    pub updated_unix_ms: u64,
}

/// A change to the settings of tenants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TenantStep {
    /// Replaces a tenant's quota, or the default one.
    SetQuota(Option<Tenant>, Quota),
    /// Gives a tenant a CA (certificate and key), unless it has one.
    AddAuthority(Tenant, String, Secret),
    /// Stores a secret. If it replaces one, that one's ID and time of creation stay.
    SetSecret(Tenant, String, Box<StoredSecret>),
    /// Removes a secret.
    RemoveSecret(Tenant, String),
    /// Sets whether a tenant's `submit` users may build images. Format 7.
    SetSubmitBuilds(Tenant, bool),
}

impl State {
    /// Returns the limits that apply to a tenant. A share of 100 % is returned as `None`.
    #[must_use]
    pub fn quota_of(&self, tenant: &Tenant) -> Quota {
        let [own, default] = [Some(tenant.clone()), None].map(|key| self.tenants.quotas.get(&key).copied().unwrap_or_default());
        let share = own.share_percent.or(default.share_percent).or(self.is_shared().then_some(DEFAULT_SHARE_PERCENT));
        Quota {
            machines: own.machines.or(default.machines),
            memory_bytes: own.memory_bytes.or(default.memory_bytes),
            vcpus: own.vcpus.or(default.vcpus),
            stored_bytes: own.stored_bytes.or(default.stored_bytes),
            builds: own.builds.or(default.builds),
            requests_per_second: own.requests_per_second.or(default.requests_per_second),
            share_percent: share.filter(|percent| *percent < 100),
        }
    }

    /// Returns whether more than one tenant has users or templates.
    fn is_shared(&self) -> bool {
        let of_templates = [self.templates.keys().next(), self.templates.keys().next_back()];
        let of_users = self.users.values().filter_map(|user| user.rights.tenant.as_ref());
        let mut tenants = of_templates.into_iter().flatten().map(|(tenant, _)| tenant).chain(of_users);
        tenants.next().is_some_and(|first| tenants.any(|other| other != first))
    }
}
