//! Records: small values that a tenant's clients share (decision 85).

use std::collections::BTreeMap;
use std::sync::Arc;

use api::rules::RESERVED_RECORDS;
use api::{Caller, wire};
use control::command::{Command, Refusal};
use control::state::RecordChange;
use membership::{ClusterError, LocalNode, OperationError};
use types::{Digest, Secret};

const CHANGES_MAX: usize = 256;
const KEY_BYTES_MAX: usize = 1024;
const VALUE_BYTES_MAX: usize = 256 << 10;

/// Reads and changes the records of the caller's tenant, which for an admin of all tenants is the default one.
#[derive(derive_new::new)]
pub struct RecordStore {
    local: Arc<LocalNode>,
}

impl RecordStore {
    /// Returns the records whose keys begin with a prefix.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn list_records(&self, caller: &Caller, prefix: &str) -> Result<BTreeMap<String, Secret>, OperationError> {
        let (state, tenant) = (self.local.member()?.read().await?, caller.tenant().cloned().unwrap_or_default());
        Ok(state.records.with_prefix(&tenant, prefix).map(|(key, value)| (key.to_owned(), value.clone())).collect())
    }

    /// Makes all changes, or none. Returns `false` if a record does not have the expected value.
    ///
    /// # Errors
    /// Fails if a key is reserved, a limit is exceeded, or there is no quorum.
    pub async fn change_records(&self, caller: &Caller, changes: Vec<wire::RecordChange>) -> Result<bool, OperationError> {
        let is_valid = |change: &wire::RecordChange| {
            (1..=KEY_BYTES_MAX).contains(&change.key.len())
                && change.new.as_ref().is_none_or(|new| new.expose().len() <= VALUE_BYTES_MAX)
        };
        if !(1..=CHANGES_MAX).contains(&changes.len()) || !changes.iter().all(is_valid) {
            return Err(OperationError::Invalid(format!(
                "a request changes 1 to {CHANGES_MAX} records, with keys of 1 to {KEY_BYTES_MAX} bytes and values of at most \
                 {VALUE_BYTES_MAX}"
            )));
        }
        if changes.iter().any(|change| change.key.starts_with(RESERVED_RECORDS)) {
            return Err(caller
                .denied(format!("only nodes change the records whose keys begin with `{RESERVED_RECORDS}`"))
                .into());
        }

        let member = self.local.member()?;
        let digest = |value: Secret| Digest::of(value.expose().as_bytes());
        let changes =
            changes.into_iter().map(|change| RecordChange { key: change.key, old: change.old.map(digest), new: change.new });
        match member.propose(None, Command::Records(caller.tenant().cloned().unwrap_or_default(), changes.collect())).await {
            Err(ClusterError::Refused(Refusal::RecordChanged)) => Ok(false),
            outcome => Ok(outcome.map(|_| true)?),
        }
    }
}
