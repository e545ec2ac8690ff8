//! What messages of revision 3 carry: programs that outlive the connections that show them, and single files.

use serde::{Deserialize, Serialize};

use crate::protocol::Exec;

/// The number of [`Failed`](crate::protocol::Failed) if the guest has no such user (`ENOKEY`).
pub const NO_USER: i32 = 126;
/// In place of a user's name: the user whom the image names, else the one called `user`, else root.
pub const USUAL_USER: &str = "";
/// Variables of all programs of one machine and its branches: `NAME=value`, each followed by a zero byte.
pub const VARIABLES: &str = "/run/farfork-variables";
/// Where guests ask for names, unless their image says something else. A node that translates addresses answers there.
pub const NAME_SERVER: std::net::Ipv4Addr = std::net::Ipv4Addr::new(169, 254, 0, 53);
/// How extended attributes begin that belong to a file's [`Entry`].
pub const ATTRIBUTES: &str = "user.e2b.";

/// A program that outlives the connection that has started it. Its directory is relative to its user's home, and
/// is the image's by default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spawn {
    /// The program.
    pub program: Exec,
    /// A name to find it by.
    pub tag: Option<String>,
    /// After how many milliseconds it is ended.
    pub deadline_ms: Option<u64>,
}

/// Names a program that was [spawned](Spawn).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Which {
    /// By its process id.
    Pid(i32),
    /// By its tag.
    Tag(String),
}

/// What a program is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Told {
    /// Bytes for its standard input or its terminal. Fails with `EAGAIN` if it has much unread input.
    Input(Vec<u8>),
    /// The end of its standard input.
    InputEnd,
    /// Another size of its terminal.
    Resize {
        /// Lines.
        rows: u16,
        /// Characters in a line.
        columns: u16,
    },
    /// A signal, for its process group.
    Signal(i32),
}

/// A program that runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    /// Its process id.
    pub pid: i32,
    /// The name that it was given.
    pub tag: Option<String>,
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// What was added to its environment.
    pub environment: Vec<(String, String)>,
    /// The directory that was asked for.
    pub directory: Option<String>,
}

/// Something to do with a file or directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileOrder {
    /// Whose home relative paths begin in, and whom new files belong to; root if nobody is named.
    pub user: Option<String>,
    /// The file.
    pub path: String,
    /// What to do.
    pub does: FileVerb,
}

/// What to do with a file or directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileVerb {
    /// Describe it. Answer: [`FromAgent::File`](crate::protocol::FromAgent::File).
    Describe,
    /// Describe what is in a directory, so many levels deep. Answers: a `File` for each, then `Done`.
    List {
        /// 1 for what is in the directory itself.
        depth: u32,
    },
    /// Make a directory, and those above it. Answer: `File`; fails with `EEXIST` if it is there.
    MakeDirectory,
    /// Give it another name. Answer: `File`.
    Rename {
        /// The new path.
        to: String,
    },
    /// Remove it, and what is in it. Answer: `Done`, also if there was nothing.
    Remove,
    /// Read a file. Answers: `File`, its content as `Data`, then `Done`.
    Read,
    /// Write a file, whose content follows as `Data` up to `DataEnd`. Answer: `File`.
    Write {
        /// Takes the place of all its [`ATTRIBUTES`], named without their beginning.
        attributes: Vec<(String, String)>,
    },
    /// Report what changes in a directory, until the host leaves. Answers: `Done` when it has begun, then
    /// [`FromAgent::Changed`](crate::protocol::FromAgent::Changed). `DataEnd` is answered by `Done`, after all changes so far.
    Watch {
        /// Whether directories below it count.
        is_recursive: bool,
        /// Whether to describe what has changed.
        has_entries: bool,
    },
}

/// A file or directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its absolute path.
    pub path: String,
    /// Type and permissions as in `st_mode`: those of a symbolic link's target, if there is one.
    pub mode: u32,
    /// Length in bytes.
    pub size: u64,
    /// The name of the user whom it belongs to, or the number.
    pub owner: String,
    /// The name of its group, or the number.
    pub group: String,
    /// When its content was changed last: seconds since 1970.
    pub modified_s: i64,
    /// Nanoseconds on top.
    pub modified_ns: u32,
    /// Where a symbolic link leads.
    pub target: Option<String>,
    /// Its [`ATTRIBUTES`], named without their beginning.
    pub attributes: Vec<(String, String)>,
}

/// A change in a directory that is watched.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    /// What has changed, relative to the directory.
    pub name: String,
    /// How.
    pub how: Change,
    /// What it is now, if that was asked for and it is there.
    pub entry: Option<Entry>,
}

/// How something has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// It is new, or has got this name.
    Created,
    /// Its content.
    Written,
    /// It is gone.
    Removed,
    /// It had this name.
    Renamed,
    /// Owner, permissions or attributes.
    Described,
}
