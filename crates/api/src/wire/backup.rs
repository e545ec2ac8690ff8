//! API types for backups of a cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::Secret;
use utoipa::ToSchema;
use uuid::Uuid;

/// A place with backups, and what is needed to use it.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupLocation {
    /// Absolute path of a directory on the node's host, or `s3://BUCKET/PREFIX`.
    pub url: String,
    /// The `AWS_*` variables for a bucket. Without any, the node uses its own.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub variables: BTreeMap<String, Secret>,
    /// Passphrase of the backup's records, of at least 16 bytes. By default it is the node's CA passphrase.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub passphrase: Option<Secret>,
}

/// Request to back up the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupRequest {
    /// Destination.
    pub to: BackupLocation,
    /// Number of this cluster's complete and sound backups to keep there, including the new one. Their data is read to check that.
    /// By default all are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1)]
    pub keep: Option<u32>,
}

/// A backup.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Backup {
    /// ID of the backup.
    #[schema(value_type = String, format = "uuid")]
    pub id: Uuid,
    /// Time of the state that it has, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// Identifies the cluster that it is of.
    pub cluster: String,
    /// Number of its objects, by kind.
    pub objects: BTreeMap<String, u64>,
    /// Objects that the cluster had, but that the backup lacks, wholly or in part.
    pub missing: Vec<BackupProblem>,
}

/// An object that was not backed up or restored, or that is damaged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupProblem {
    /// Kind of the object, such as `template` or `volume`.
    pub kind: String,
    /// Its name or ID.
    pub name: String,
    /// The cause.
    pub cause: String,
}

/// Result of a backup.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct BackupAnswer {
    /// The new backup.
    pub backup: Backup,
    /// Bytes that were written to the destination.
    pub written_bytes: u64,
    /// IDs of the earlier backups that were removed.
    #[schema(value_type = Vec<String>)]
    pub removed: Vec<Uuid>,
    /// Earlier backups that stay without counting towards `keep`, because they are incomplete or damaged.
    #[serde(default)]
    pub uncounted: Vec<BackupProblem>,
    /// Bytes that were freed in the destination.
    pub freed_bytes: u64,
    /// Why earlier backups or their data were kept although `keep` was given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Whether `keep` was not carried out completely. `warning` has the reason.
    #[serde(default)]
    pub retention_failed: bool,
}

/// Request to restore a backup into the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    /// Source.
    pub from: BackupLocation,
    /// ID of the backup, or its last 4 or more hex digits. By default it is the newest, if all are of one cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// Restores only the objects of this tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Restores only the objects with these names or IDs, and what they need.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
    /// Confirms that the earlier cluster will resume no machine, so that this one may.
    #[serde(default)]
    pub take_over: bool,
    /// Restores only what needs no passphrase: templates, tags and volumes. Nothing then shows that the backup is authentic.
    #[serde(default)]
    pub no_passphrase: bool,
    /// New name for the one template, volume or paused machine that `only` chooses.
    #[serde(default, rename = "as", skip_serializing_if = "Option::is_none")]
    pub new_name: Option<String>,
    /// Reports what would be restored, and verifies its data, without changing the cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// Result of a restore.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct RestoreAnswer {
    /// ID of the backup.
    #[schema(value_type = String, format = "uuid")]
    pub backup: Uuid,
    /// Number of objects that were added to the cluster, by kind.
    pub restored: BTreeMap<String, u64>,
    /// Number of objects that the cluster already had.
    pub unchanged: u64,
    /// Objects that were left as they are in the cluster, which has another version of them.
    pub skipped: Vec<BackupProblem>,
    /// Objects that could not be restored.
    pub failed: Vec<BackupProblem>,
    /// IDs of the paused machines that cannot be resumed before a restore with `take_over`.
    #[schema(value_type = Vec<String>)]
    pub held: Vec<Uuid>,
    /// The objects that `restored` counts.
    #[serde(default)]
    pub objects: Vec<RestoredObject>,
    /// Number of the objects in `skipped` that `only` has named, or that a machine it has named writes to.
    #[serde(default)]
    pub named_skipped: u64,
    /// Whether this is the result of a dry run, which has changed nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// An object that a restore has added to the cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct RestoredObject {
    /// Kind of the object, such as `user` or `volume`.
    pub kind: String,
    /// Its name or ID.
    pub name: String,
    /// The rights of a user, or the name of a paused machine. For the checkpoint of a machine that was running at the backup, the
    /// ID of that machine, which a rollback starts again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}
