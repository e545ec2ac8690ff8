//! State transitions for quotas and secrets.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::CommandResult;
use crate::command::{CommandResponse, Refusal};
use crate::state::{Quota, Secrets, State, StoredSecret, TenantStep};

/// Maximum number of secrets of a tenant.
const SECRETS_MAX: usize = 100;

pub(super) fn step(state: &mut State, step: &TenantStep) -> CommandResult {
    let tenants = &mut state.tenants;
    match step {
        TenantStep::SetQuota(tenant, quota) if *quota == Quota::default() => _ = tenants.quotas.remove(tenant),
        TenantStep::SetQuota(tenant, quota) => _ = tenants.quotas.insert(tenant.clone(), *quota),
        TenantStep::AddAuthority(tenant, certificate, key) => {
            let new = || Arc::new(Secrets { certificate: certificate.clone(), key: key.clone(), named: BTreeMap::new() });
            tenants.secrets.entry(tenant.clone()).or_insert_with(new);
        }
        TenantStep::SetSecret(tenant, name, secret) => {
            let secrets = tenants.secrets.get_mut(tenant).ok_or_else(|| Refusal::UnknownSecret(name.clone()))?;
            let (named, mut secret) = (&mut Arc::make_mut(secrets).named, StoredSecret::clone(secret));
            match named.get(name) {
                Some(old) => {
                    (secret.id, secret.created_unix_ms, secret.version) = (old.id, old.created_unix_ms, old.version + 1)
                }
                None if named.len() >= SECRETS_MAX => return Err(Refusal::TooManySecrets(SECRETS_MAX)),
                None => {}
            }
            named.insert(name.clone(), secret);
        }
        TenantStep::RemoveSecret(tenant, name) => {
            let removed = tenants.secrets.get_mut(tenant).and_then(|secrets| Arc::make_mut(secrets).named.remove(name));
            removed.ok_or_else(|| Refusal::UnknownSecret(name.clone()))?;
        }
        TenantStep::SetSubmitBuilds(tenant, is_allowed) => {
            if *is_allowed {
                tenants.submit_builds.insert(tenant.clone());
            } else {
                tenants.submit_builds.remove(tenant);
            }
        }
    }
    Ok(CommandResponse::Done)
}
