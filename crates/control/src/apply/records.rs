//! State transitions for records.

use std::sync::Arc;

use types::{Digest, Secret, Tenant};

use super::CommandResult;
use crate::command::{CommandResponse, Refusal};
use crate::state::{RecordChange, Records};

/// Maximum total size of a tenant's keys and values, in bytes.
const TENANT_BYTES_MAX: u64 = 32 << 20;

/// Makes all changes, or none.
pub(super) fn change(records: &mut Records, tenant: &Tenant, changes: &[RecordChange]) -> CommandResult {
    let (mut values, mut bytes) = (records.values.clone(), records.bytes.get(tenant).copied().unwrap_or(0));
    for RecordChange { key, old, new } in changes {
        let size = |value: &Secret| (key.len() + value.expose().len()) as u64;
        let key = (tenant.clone(), key.clone());
        let current = values.get(&key);
        if current.map(|value| Digest::of(value.expose().as_bytes())) != *old {
            return Err(Refusal::RecordChanged);
        }
        bytes = bytes - current.map_or(0, |value| size(value)) + new.as_ref().map_or(0, size);
        match new {
            Some(value) => values.insert(key, Arc::new(value.clone())),
            None => _ = values.remove(&key),
        }
    }
    if bytes > TENANT_BYTES_MAX {
        return Err(Refusal::RecordsTooLarge(TENANT_BYTES_MAX >> 20));
    }
    records.values = values;
    records.bytes.insert(tenant.clone(), bytes);
    records.bytes.retain(|_, bytes| *bytes > 0);
    Ok(CommandResponse::Done)
}
