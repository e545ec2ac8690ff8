//! API types for a node's image store: its use of space, garbage collection and scrubs; and for the cluster's stored objects.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::BucketAnswer;

/// Parameters of a request to a node's store.
#[derive(Clone, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct StoreQuery {
    /// Node of the cluster whose store is meant: its name, its ID, or the last 4 or more hex digits of its ID. By default it is
    /// the responding node.
    pub on: Option<String>,
}

/// Parameters of a garbage collection.
#[derive(Clone, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct CollectQuery {
    /// Node of the cluster whose store is meant: its name, its ID, or the last 4 or more hex digits of its ID. By default it is
    /// the responding node.
    pub on: Option<String>,
    /// Whether to delete the paused machines, volumes, checkpoints and job outputs on the node that its cluster does not know.
    /// They may be the only copies, from another cluster or from before a recovery. A caller that is limited to one tenant is
    /// refused.
    pub unknown: Option<bool>,
    /// Whether to collect the garbage in the cluster's bucket too. Every node must be up.
    pub bucket: Option<bool>,
    /// With `bucket`: whether to include the data that was uploaded in the last hour.
    pub now: Option<bool>,
}

/// Use of a node's store.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct StoreAnswer {
    /// Name of the node, in a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Figures of the whole store. Missing if the caller is limited to one tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub totals: Option<StoreTotals>,
    /// State of the cluster's bucket, if the node has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<BucketAnswer>,
    /// Use by each tenant that the caller may access, sorted by name.
    pub tenants: Vec<TenantUsage>,
    /// IDs of the jobs that have outputs on the node, but that its cluster does not know. Missing if there are none, or if the
    /// caller is limited to one tenant.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown_jobs: Vec<String>,
}

/// Figures of a whole store, over all tenants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoreTotals {
    /// Disk space that the store takes, in bytes.
    pub stored_bytes: u64,
    /// Maximum size of the store (`--store-limit`) in bytes; `null` if only the disk limits it.
    pub limit_bytes: Option<u64>,
    /// Bytes that the store may still grow by, given its limit and the free disk space.
    pub free_bytes: u64,
    /// Number of corrupt records that the node has found since it was started.
    pub corrupt_records: u64,
}

/// One tenant's use of a store. Tenants share no data.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct TenantUsage {
    /// Name of the tenant.
    pub tenant: String,
    /// Disk space that the tenant's data takes after sharing and compression, in bytes, including garbage.
    pub stored_bytes: u64,
    /// Disk space that no image needs and that `POST /v1/store/gc` would free, in bytes.
    pub garbage_bytes: u64,
    /// The tenant's templates, saved images and paused machines, sorted by name.
    pub images: Vec<ImageUsage>,
}

/// One image's use of a store.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ImageUsage {
    /// Name of the image in the store.
    pub name: String,
    /// ID of the paused machine, if the image is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_machine: Option<String>,
    /// Name of the volume, if the image is a version of one; empty if only machines still use that version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Digest of the image (BLAKE3, in hex); `null` if the file of its name is corrupt.
    pub digest: Option<String>,
    /// Size of the image's memory and disk in bytes, without extents of zeros, and before sharing and compression.
    pub data_bytes: u64,
    /// Disk space that only this name needs and that removing it would free, in bytes.
    pub exclusive_bytes: u64,
    /// Whether part of the image has yet to be fetched from a registry or a bucket.
    pub is_incomplete: bool,
    /// Whether this is a paused machine, volume or checkpoint that the node's cluster does not know. It is left in place, since it
    /// may belong to another cluster. Missing if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unknown: bool,
    /// Description of the damage, if a read or a scrub has found any that could not be repaired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
}

/// Result of a garbage collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CollectAnswer {
    /// Disk space that was freed, in bytes.
    pub freed_bytes: u64,
    /// Bytes of data in use that were copied to new packs, so that the old packs could be deleted.
    pub moved_bytes: u64,
    /// Space that was freed in the bucket, in bytes, if it was collected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket_freed_bytes: Option<u64>,
}

/// Result of a scrub.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ScrubAnswer {
    /// Bytes of records that were read and verified.
    pub checked_bytes: u64,
    /// Number of records that were corrupt.
    pub corrupt_records: u64,
    /// Names of the images whose lost data was replaced from another copy.
    pub repaired: Vec<String>,
    /// Images that remain damaged.
    pub damaged: Vec<DamagedImage>,
}

/// Image that a scrub could not repair.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DamagedImage {
    /// Name of the image in the store.
    pub name: String,
    /// Why the image could not be repaired.
    pub cause: String,
}

/// Everything that a cluster stores for the caller's tenants.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ObjectsAnswer {
    /// The objects, sorted by tenant and kind.
    pub objects: Vec<StoredObject>,
}

/// Something that a cluster stores. It exists for as long as it has a reference.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct StoredObject {
    /// `template`, `build`, `snapshot`, `cache`, `checkpoint`, `paused`, `volume` (one version of one) or `outputs` (of a finished
    /// job, from one node).
    pub kind: String,
    /// The tenant that owns it.
    pub tenant: String,
    /// The ID of a paused machine, `JOB@NODE` for outputs, and otherwise the name in the nodes' stores. Templates, builds,
    /// snapshots, cache entries and checkpoints can be forked and removed under this name.
    pub name: String,
    /// Size of its data in bytes, before sharing and compression; `null` for outputs, and for machines that an earlier version has
    /// paused.
    pub size_bytes: Option<u64>,
    /// References to the object. It is deleted when the last one is gone.
    pub references: Vec<ObjectReference>,
    /// Names of the nodes that have all of it and are not lost. For a template, this includes the nodes that only cache it.
    pub nodes: Vec<String>,
    /// Number of copies that the cluster keeps if it has enough nodes.
    pub wanted_copies: u64,
}

/// Something that keeps a stored object alive.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ObjectReference {
    /// `name`, `tag`, `checkpoint_of` (a machine), `merge_base`, `machine`, `volume`, `fallback_of` (a volume), `mounted_on` (a
    /// node) or `job`.
    pub kind: String,
    /// The name or ID of what refers to the object.
    pub name: String,
}
