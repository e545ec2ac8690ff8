//! Audit log entries and queries.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Request as it is recorded in the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Asked {
    /// Caller that sent the request, for example `user ann` or `uid 1000`.
    pub who: String,
    /// Tenant that the caller is limited to, if it is limited to one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub tenant: Option<String>,
    /// HTTP method of the request.
    pub method: String,
    /// Path of the request.
    pub path: String,
    /// Subject of the request, if its path does not name it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub about: Option<String>,
    /// HTTP status of the response.
    pub status: u16,
}

/// Line of a node's audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Line {
    /// Number of the line, counted from 1.
    pub seq: u64,
    /// Time at which the line was written, in milliseconds since 1970.
    pub unix_ms: u64,
    /// Request that the line records.
    #[serde(flatten)]
    pub asked: Asked,
    /// Digest of the line before this one.
    pub previous: String,
    /// Digest of this line, computed without this field.
    #[serde(skip_serializing, default)]
    pub hash: String,
}

/// Query parameters for reading the audit log.
#[derive(Clone, Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AuditQuery {
    /// Return only lines after this line number; all lines by default.
    #[serde(default)]
    pub after: u64,
    /// Maximum number of lines to return; at most 1,000, which is also the default.
    pub limit: Option<usize>,
}

/// Lines of the node's audit log.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct AuditAnswer {
    /// Lines of the log, oldest first.
    pub lines: Vec<Line>,
    /// Number of the last line in the log.
    pub last: u64,
    /// Digest of the last line in the log. Store it elsewhere to detect later whether the log was truncated.
    pub hash: String,
}
