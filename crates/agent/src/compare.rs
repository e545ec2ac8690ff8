//! Message payloads of protocol revisions 8 and 9: comparing and merging the files of machines (docs/design/history.md).
//!
//! One guest, a disposable fork of the old side or the merge base, does the work. It reads the other sides through
//! [`FromAgent::Relay`](crate::protocol::FromAgent::Relay) messages, which the node passes on without decoding them.

use serde::{Deserialize, Serialize};
pub use types::ancestry::Scope;

/// Number of the side that has the changes: the new side of a diff, or the source of a merge.
pub const SOURCE: u8 = 0;
/// Number of the side that a merge writes to.
pub const TARGET: u8 = 1;
/// Maximum number of paths that differ.
pub const CHANGES_MAX: usize = 200_000;
/// Directories that are never compared.
pub const SCRATCH_DIRECTORIES: [&str; 6] = ["/dev", "/proc", "/run", "/sys", "/tmp", "/var/tmp"];

/// A request about the files of the root file system and of `cow` volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareRequest {
    /// Stops all processes for good, in a machine that exists only to be read. Response: `Done`.
    Stop,
    /// Responds with `Done`, and then serves another guest's requests, as `Data`, until the connection closes.
    Serve {
        /// Whether all processes are stopped meanwhile.
        stops_processes: bool,
        /// Whether the other guest may change files.
        is_writable: bool,
    },
    /// Compares this guest with [`SOURCE`]. Responses: a `Change` for each path, preceded by its patch as `Data`; then `Done`.
    Diff {
        /// The paths to compare.
        scope: Scope,
        /// Whether to send patches of text files.
        with_patches: bool,
    },
    /// Applies the changes from this guest to [`SOURCE`] to [`TARGET`]. Responses: a `Conflict` for each conflict, or else a
    /// `Change` for each change of the target; then `Done`.
    Merge {
        /// The paths to merge.
        scope: Scope,
        /// The side that wins conflicts, if any.
        winner: Option<Side>,
        /// Whether to leave the target unchanged.
        is_dry_run: bool,
    },
    /// Lists the `cow` volumes that are still where they were mounted. Response: `Data` with a postcard sequence of
    /// [`Mount`](types::volume::Mount).
    Volumes,
    /// Makes the volumes at these mount points part of the tree, for the `Serve`, `Diff` or `Merge` that follows. All sides must
    /// get the same list. No response.
    Include(Vec<String>),
}

/// A side of a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Side {
    /// The target.
    Ours,
    /// The source.
    Theirs,
}

/// A path that differs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The absolute path.
    pub path: Vec<u8>,
    /// The file before the change, if it existed.
    pub old: Option<Summary>,
    /// The file after the change, if it exists.
    pub new: Option<Summary>,
}

/// The metadata of a file in a [`Change`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// File type and permissions, as in `st_mode`.
    pub mode: u32,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// Size in bytes; 0 unless it is a regular file.
    pub size: u64,
}

/// The reason why the changes of a path cannot be merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Conflict {
    /// Both sides changed the same lines, or content that is not text.
    Content,
    /// Both sides changed the permissions, the owner or the extended attributes.
    Metadata,
    /// One side removed what the other changed.
    Removed,
    /// The sides have different types of file.
    Type,
    /// The target has another file system mounted there.
    Mounted,
}
