//! Diffs and merges of files.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::MachineId;
use utoipa::ToSchema;

use super::history::Effect;

/// Request to compare files. A side is a template's name, or the ID of a running machine or a checkpoint.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiffRequest {
    /// The side that has the changes.
    pub new: String,
    /// The side to compare it with; by default the state that `new` was forked or branched from.
    #[serde(default)]
    pub old: Option<String>,
    /// Absolute paths of the files and directories to compare; all by default. At most 64.
    #[serde(default)]
    pub paths: Vec<String>,
    /// Glob patterns to leave out, such as `*.o`, `__pycache__` or `/var/log`. At most 64.
    #[serde(default)]
    pub exclude: Vec<String>,
    /// Whether to include a patch of each file, in Git's format.
    #[serde(default)]
    pub patch: bool,
}

/// Differences between two sides.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DiffAnswer {
    /// The paths that differ, in byte order.
    pub changes: Vec<FileChange>,
    /// Effects that only the new side has had.
    pub effects: Vec<Effect>,
    /// Paths and patterns that were not compared, with the reason for each: `volume`, `mount` (another file system), `excluded`,
    /// or `missing` (a given path that no side has). The kernel's directories and identity files are never compared, and not
    /// listed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub left_out: BTreeMap<String, String>,
    /// Paths whose changes the result lacks, or may lack, although they were not excluded. Each has a description of the cause.
    /// The result is complete only if there are none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub incomplete: BTreeMap<String, String>,
}

/// Path that was added, changed or removed.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct FileChange {
    /// The absolute path. Bytes that are not UTF-8 are written as `\xNN`.
    pub path: String,
    /// `added`, `changed` or `removed`.
    pub change: String,
    /// The file before the change, if it existed.
    pub old: Option<FileSummary>,
    /// The file after the change, if it exists.
    pub new: Option<FileSummary>,
    /// Patch in Git's format, if it was requested. It is a binary patch unless the file is UTF-8 text of at most 4 MiB.
    /// Directories and special files have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub patch: Option<String>,
}

/// Metadata of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FileSummary {
    /// `file`, `directory`, `symlink` or `special`.
    pub kind: String,
    /// Permission bits.
    pub mode: u32,
    /// ID of the owner.
    pub uid: u32,
    /// ID of the group.
    pub gid: u32,
    /// Size of a regular file in bytes.
    pub size_bytes: u64,
}

/// Request to merge the files of one side into a running machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MergeRequest {
    /// The side that has the changes: a template's name, or the ID of a running machine or a checkpoint.
    pub source: String,
    /// ID of the running machine that gets them.
    pub into: String,
    /// The side that the changes are counted from; by default the common ancestor.
    #[serde(default)]
    pub base: Option<String>,
    /// Absolute paths of the files and directories to merge; all by default. At most 64.
    #[serde(default)]
    pub paths: Vec<String>,
    /// Glob patterns to leave out, such as `*.o`, `__pycache__` or `/var/log`. At most 64.
    #[serde(default)]
    pub exclude: Vec<String>,
    /// The side that wins conflicts; by default a conflict cancels the merge.
    #[serde(default)]
    pub prefer: Option<MergeSide>,
    /// Whether to report the outcome without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Side of a merge: `ours` is the machine that gets the changes, and `theirs` the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum MergeSide {
    /// The machine that gets the changes.
    Ours,
    /// The source.
    Theirs,
}

/// Outcome of a merge.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct MergeAnswer {
    /// ID of the machine that was merged into.
    #[schema(value_type = String, format = "uuid")]
    pub into: MachineId,
    /// Whether the changes were made: `false` after a conflict or a dry run.
    pub is_applied: bool,
    /// The changes of the machine; none if there are conflicts.
    pub changes: Vec<FileChange>,
    /// The paths that cannot be merged.
    pub conflicts: Vec<MergeConflict>,
    /// Effects that only the source has had. They have happened, whether or not its files are merged.
    pub effects: Vec<Effect>,
    /// Paths and patterns that were not compared, with the reason for each: `volume`, `mount` (another file system), `excluded`,
    /// or `missing` (a given path that no side has). The kernel's directories and identity files are never compared, and not
    /// listed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub left_out: BTreeMap<String, String>,
    /// Paths whose changes the result lacks, or may lack, although they were not excluded. Each has a description of the cause.
    /// The result is complete only if there are none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub incomplete: BTreeMap<String, String>,
    /// Why the result may be wrong, or that of a later merge: the right common ancestor was not available, or cannot be kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Path that cannot be merged.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct MergeConflict {
    /// The absolute path. Bytes that are not UTF-8 are written as `\xNN`.
    pub path: String,
    /// `content`, `metadata`, `removed` (by one side, and changed by the other), `type`, or `mounted` (in the machine).
    pub reason: String,
}
