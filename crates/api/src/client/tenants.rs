//! Requests about events, quotas, usage, secrets and records.
//!
//! Each fails if the node is unreachable or refuses it. Quotas and secrets need a cluster.
#![expect(clippy::missing_errors_doc, reason = "the module's documentation lists them")]

use super::path::path;
use super::{BodyStream, Client, ClientError, Parsed};
use crate::wire::{
    ChangeRecordsAnswer, ChangeRecordsRequest, EventsQuery, Permissions, Quota, QuotasAnswer, RecordsAnswer, SecretInfo,
    SecretRequest, SecretsAnswer, UsageAnswer, UsageQuery,
};

impl Client {
    /// Opens the server-sent events of the cluster.
    pub async fn events(&self, EventsQuery { after, follow, kinds }: EventsQuery) -> Result<BodyStream, ClientError> {
        self.open(&path(&["events"]).optional("after", after).optional("follow", follow).optional("type", kinds)).await
    }

    /// Lists the records whose keys begin with a prefix.
    pub async fn records(&self, prefix: &str) -> Result<Parsed<RecordsAnswer>, ClientError> {
        self.get(&path(&["records"]).query("prefix", prefix)).await
    }

    /// Changes records, if all have the expected values.
    pub async fn change_records(&self, request: &ChangeRecordsRequest) -> Result<Parsed<ChangeRecordsAnswer>, ClientError> {
        self.post(&path(&["records"]), request).await
    }

    /// Lists quotas and their use.
    pub async fn quotas(&self) -> Result<Parsed<QuotasAnswer>, ClientError> {
        self.get(&path(&["quotas"])).await
    }

    /// Replaces the quota of a tenant, or with `*` the default quota.
    pub async fn set_quota(&self, tenant: &str, quota: &Quota) -> Result<Parsed<Quota>, ClientError> {
        self.put(&path(&["quotas", tenant]), quota).await
    }

    /// Replaces the permissions of a tenant.
    pub async fn set_permissions(&self, tenant: &str, permissions: &Permissions) -> Result<Parsed<Permissions>, ClientError> {
        self.put(&path(&["permissions", tenant]), permissions).await
    }

    /// Returns resource-seconds by tenant and label.
    pub async fn usage(
        &self,
        UsageQuery { since, until, label, tenant }: UsageQuery,
    ) -> Result<Parsed<UsageAnswer>, ClientError> {
        let days = path(&["usage"]).optional("since", since).optional("until", until);
        self.get(&days.optional("label", label).optional("tenant", tenant)).await
    }

    /// Lists secrets, without their values.
    pub async fn secrets(&self) -> Result<Parsed<SecretsAnswer>, ClientError> {
        self.get(&path(&["secrets"])).await
    }

    /// Stores or replaces a secret.
    pub async fn set_secret(&self, name: &str, request: &SecretRequest) -> Result<Parsed<SecretInfo>, ClientError> {
        self.put(&path(&["secrets", name]), request).await
    }

    /// Removes a secret.
    pub async fn remove_secret(&self, name: &str) -> Result<Parsed<SecretInfo>, ClientError> {
        self.delete(&path(&["secrets", name])).await
    }
}
