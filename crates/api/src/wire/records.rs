//! Records: small values that a tenant's clients share.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::Secret;
use utoipa::{IntoParams, ToSchema};

/// Query parameters for listing records.
#[derive(Clone, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(default, deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RecordsQuery {
    /// Beginning of the keys to list; all by default.
    pub prefix: Option<String>,
}

/// List of records.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct RecordsAnswer {
    /// Values by key.
    #[schema(value_type = BTreeMap<String, String>)]
    pub records: BTreeMap<String, Secret>,
}

/// Request to change records.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeRecordsRequest {
    /// The changes, in order; 1 to 256.
    pub changes: Vec<RecordChange>,
}

/// Conditional change of one record.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecordChange {
    /// Key of the record; 1 to 1,024 bytes.
    pub key: String,
    /// Value that the record must have. By default it must not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub old: Option<Secret>,
    /// New value, of at most 256 KiB. By default the record is removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub new: Option<Secret>,
}

/// Result of changing records.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ChangeRecordsAnswer {
    /// Whether all records had the expected values. Otherwise none was changed.
    pub is_applied: bool,
}
