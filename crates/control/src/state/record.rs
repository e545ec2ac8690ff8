//! Records: small values that a tenant's clients share.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::{Digest, Secret, Tenant};

use super::Table;

/// The records of all tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Records {
    /// Values by tenant and key.
    pub values: Table<(Tenant, String), Arc<Secret>>,
    /// Total size of each tenant's keys and values, in bytes.
    pub bytes: BTreeMap<Tenant, u64>,
}

/// A conditional change of one record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordChange {
    /// Key of the record.
    pub key: String,
    /// Digest of the value that the record must have; `None` if it must not exist.
    pub old: Option<Digest>,
    /// The new value; `None` removes the record.
    pub new: Option<Secret>,
}

impl Records {
    /// Returns a tenant's keys that begin with a prefix, in order, with their values.
    pub fn with_prefix<'a>(&'a self, tenant: &'a Tenant, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a Secret)> {
        let from = self.values.range((tenant.clone(), prefix.to_owned())..);
        from.take_while(move |((of, key), _)| of == tenant && key.starts_with(prefix))
            .map(|((_, key), value)| (&**key, &**value))
    }
}
