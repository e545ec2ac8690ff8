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
/// Directories of the kernel. They are never compared, except for a scratch directory within them.
pub const KERNEL_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];
/// Directories that may be in memory. Agents before revision 13 do not compare them.
pub const SCRATCH_DIRECTORIES: [&str; 4] = ["/dev/shm", "/run", "/tmp", "/var/tmp"];
/// The file that is compared without the agent's [own lines](split_hosts). Agents before revision 13 do not compare it.
pub const HOSTS: &str = "/etc/hosts";
/// Comment that marks the agent's own line in /etc/hosts. The agent rewrites that line after each fork.
pub const OWN_LINE: &str = "# farfork";
/// The line in /etc/hosts that precedes those of a container.
pub const CONTAINER_BEGIN: &str = "# container: begin\n";
/// The line that follows them.
pub const CONTAINER_END: &str = "# container: end\n";
/// Prefixes of the paths of farfork's own files in scratch directories, such as a machine's variables.
const OWN_PREFIXES: [&str; 2] = ["/run/farfork", "/tmp/.farfork-"];

/// The lines of /etc/hosts, each with a newline.
#[derive(Debug, Default)]
pub struct Hosts {
    /// The lines of the image and of the machine's programs.
    pub shared: Vec<u8>,
    /// The lines with the names of this machine.
    pub own: Vec<u8>,
}

/// Separates the lines of /etc/hosts that belong to a machine's identity from the others.
#[must_use]
pub fn split_hosts(content: &[u8]) -> Hosts {
    let mut hosts = Hosts::default();
    let mut is_of_container = false;

    for line in content.split_inclusive(|byte| *byte == b'\n') {
        is_of_container |= line == CONTAINER_BEGIN.as_bytes();
        let is_own = is_of_container || line.trim_ascii_end().ends_with(OWN_LINE.as_bytes());
        is_of_container &= line != CONTAINER_END.as_bytes();

        let lines = if is_own { &mut hosts.own } else { &mut hosts.shared };
        lines.extend_from_slice(line);
        if !line.ends_with(b"\n") {
            lines.push(b'\n');
        }
    }
    hosts
}

/// Whether a path belongs to the kernel, or is one of farfork's own in a scratch directory.
#[must_use]
pub fn is_system_path(path: &[u8]) -> bool {
    let is_within =
        |directory: &str| path.strip_prefix(directory.as_bytes()).is_some_and(|rest| rest.is_empty() || rest[0] == b'/');
    let is_of_kernel = KERNEL_DIRECTORIES.into_iter().any(is_within) && !SCRATCH_DIRECTORIES.into_iter().any(is_within);
    is_of_kernel || OWN_PREFIXES.iter().any(|prefix| path.starts_with(prefix.as_bytes()))
}

/// A request about the files of the root file system, of the scratch directories and of writable volumes.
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
    /// Compares this guest with [`SOURCE`]. Responses: a `Change` for each path, preceded by its patch as `Data`, and by a
    /// `Warning` if its extended attributes differ; then `Done`.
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
    /// Lists the `cow` volumes, and from revision 13 on the `rw` ones, that are still where they were mounted. Response: `Data`
    /// with a postcard sequence of [`Mount`](types::volume::Mount).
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
