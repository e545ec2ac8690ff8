//! Message payloads of protocol revision 3: spawned programs, which outlive their connections, and single-file operations.

use serde::{Deserialize, Serialize};

use crate::protocol::Exec;

/// The errno (`ENOKEY`) that [`Failed`](crate::protocol::Failed) carries when the requested user does not exist in the guest.
pub const NO_USER: i32 = 126;
/// Placeholder for the default user: the container image's user, else the account named `user`, else root.
pub const DEFAULT_USER: &str = "";
/// File with the variables for all programs of a machine and its branches, as NUL-terminated `NAME=value` entries.
pub const VARIABLES: &str = "/run/farfork-variables";
/// The guests' DNS server, unless their image configures another. A node that provides NAT serves DNS at this address.
pub const NAME_SERVER: std::net::Ipv4Addr = std::net::Ipv4Addr::new(169, 254, 0, 53);
/// Prefix of the extended attributes that are included in a file's [`Entry`].
pub const ATTRIBUTES: &str = "user.e2b.";
/// Number of bytes of a file's content that are read into memory before a write begins.
pub const WRITE_BUFFER_BYTES: u64 = 1 << 20;

/// Request to start a program that outlives the requesting connection. A relative working directory starts in the user's home.
/// The default is the container image's working directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spawn {
    /// The command to run, with its environment, working directory and user.
    pub program: Exec,
    /// An optional name for finding the program later.
    pub tag: Option<String>,
    /// Timeout in milliseconds, after which the program is killed.
    pub deadline_ms: Option<u64>,
}

/// Selects a [spawned](Spawn) program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgramSelector {
    /// Selects the program with this PID.
    Pid(i32),
    /// Selects the program with this tag.
    Tag(String),
}

/// An action on a spawned program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgramAction {
    /// Writes these bytes to the program's standard input or terminal. Fails with `EAGAIN` if too much input is still unread.
    Input(Vec<u8>),
    /// Closes the program's standard input.
    InputEnd,
    /// Resizes the program's terminal.
    Resize {
        /// Number of rows.
        rows: u16,
        /// Number of columns.
        columns: u16,
    },
    /// Sends this signal to the program's process group.
    Signal(i32),
}

/// Description of a [spawned](Spawn) program that is still running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    /// The program's PID.
    pub pid: i32,
    /// The name that the program was given in [`Spawn::tag`], if any.
    pub tag: Option<String>,
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// Variables that the [`Spawn`] request added to the program's environment.
    pub environment: Vec<(String, String)>,
    /// The requested working directory.
    pub directory: Option<String>,
}

/// A request for a file operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileOrder {
    /// The user who owns new files. Relative paths start in this user's home directory. Defaults to root.
    pub user: Option<String>,
    /// Path of the file or directory.
    pub path: String,
    /// The operation to perform on `path`.
    pub operation: FileOperation,
}

/// An operation on a file or directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileOperation {
    /// Returns the metadata. Response: [`FromAgent::File`](crate::protocol::FromAgent::File).
    Describe,
    /// Lists a directory. Responses: a `File` for each entry, then `Done`.
    List {
        /// Number of levels to list; 1 lists only the directory's own entries.
        depth: u32,
    },
    /// Creates a directory and its parents. Response: `File`. Fails with `EEXIST` if the directory exists.
    MakeDirectory,
    /// Renames a file or directory. Response: `File`.
    Rename {
        /// The new path.
        to: String,
    },
    /// Removes a file, or a directory with its contents. Response: `Done`, even if the path did not exist.
    Remove,
    /// Reads a file. Responses: `File`, the content as `Data`, then `Done`.
    Read,
    /// Writes a file, whose content follows as `Data` up to `DataEnd`. Response: `File`. Without
    /// the capability `staged_writes`, the file is truncated and given to the user as soon as the request arrives.
    Write {
        /// Extended attributes that replace the file's existing ones, as name and value. Names omit the [`ATTRIBUTES`] prefix.
        attributes: Vec<(String, String)>,
    },
    /// Watches a directory until the host disconnects. Responses: `Done` once the watch is active, then
    /// [`FromAgent::Changed`](crate::protocol::FromAgent::Changed). `DataEnd` flushes all pending changes, followed by `Done`.
    Watch {
        /// Whether subdirectories are watched too.
        is_recursive: bool,
        /// Whether each reported change includes the metadata of the changed file.
        has_entries: bool,
    },
    /// Returns numeric metadata. Responses: a [`FromAgent::Stat`](crate::protocol::FromAgent::Stat) for each entry, then `Done`.
    /// Needs revision 7.
    Stat {
        /// Number of levels to list; 0 describes the path itself.
        depth: u32,
    },
    /// Changes the owner and permissions, and syncs the file system. Response: `Done`. Needs revision 7.
    Change {
        /// The new owner.
        uid: Option<u32>,
        /// The new group.
        gid: Option<u32>,
        /// The new permission bits.
        mode: Option<u32>,
    },
    /// Like `Write`, but renames a complete file over the old one, and keeps its attributes. Needs revision 7.
    Replace,
}

/// The metadata of a file or directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The absolute path.
    pub path: String,
    /// Type and permissions as in `st_mode`. For a symlink, those of its target if it exists.
    pub mode: u32,
    /// Length in bytes.
    pub size: u64,
    /// The owner's name, or the UID if it has none.
    pub owner: String,
    /// The group's name, or the GID if it has none.
    pub group: String,
    /// Modification time in seconds since the Unix epoch.
    pub modified_s: i64,
    /// Nanosecond part of the modification time.
    pub modified_ns: u32,
    /// The path that the symlink points to, or `None` if this is not a symlink.
    pub target: Option<String>,
    /// The file's extended attributes whose names start with [`ATTRIBUTES`], as name and value. Names omit that prefix.
    pub attributes: Vec<(String, String)>,
}

/// The result of `lstat`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stat {
    /// The absolute path.
    pub path: String,
    /// Type and permissions.
    pub mode: u32,
    /// Length in bytes.
    pub size: u64,
    /// UID and GID.
    pub owner: (u32, u32),
    /// Times of the last access, modification and change, in seconds and nanoseconds since the Unix epoch.
    pub times: [(i64, i64); 3],
    /// The content of a symlink.
    pub target: Option<String>,
}

/// A change in a watched directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    /// The changed path, relative to the watched directory.
    pub name: String,
    /// The kind of change.
    pub how: Change,
    /// The current metadata, if requested and the path still exists.
    pub entry: Option<Entry>,
}

/// The kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The entry was created, or renamed to this name.
    Created,
    /// The content was modified.
    Written,
    /// The entry was removed.
    Removed,
    /// The entry was renamed from this name.
    Renamed,
    /// The owner, permissions or attributes changed.
    Described,
}
