//! Message payloads of protocol revision 5: file transfers and mounts for the steps of a Dockerfile. They need no program in the
//! guest, so they work in images without a shell.
//!
//! The archives of a transfer record what kind of source each entry came from, because that decides where `COPY` puts it:
//!
//! | entry | source | is unpacked to |
//! |---|---|---|
//! | `f/NAME` | a file | the destination, or NAME in it if it is a directory |
//! | `d/PATH` | PATH within a directory | PATH in the destination |

use serde::{Deserialize, Serialize};

/// If the kernel's command line sets this variable, /run and /tmp stay on the disk, so that files written there become part of
/// the image.
pub const BUILD_MODE: &str = "FARFORK_BUILD";
/// Like [`BUILD_MODE`], for the template of containers. Agents before revision 12 ignore it.
pub const CONTAINER_MODE: &str = "FARFORK_CONTAINER";
/// First component of an archive entry whose source is a file.
pub const FILE_PREFIX: &str = "f";
/// First component of an archive entry whose source is a directory.
pub const DIRECTORY_PREFIX: &str = "d";
/// Directory in memory for the sources of mounts. [`BuildRequest::Unmount`] deletes it.
pub const MEMORY_STAGING: &str = "/dev/pipes";
/// Directory on the disk for the sources of mounts. [`BuildRequest::Unmount`] deletes it.
pub const DISK_STAGING: &str = "/.farfork-mounts";
/// File with one `NAME=value` per line, for all programs. Lines that begin with # are comments.
pub const ENVIRONMENT_FILE: &str = "/etc/farfork/environment";
/// File with NUL-terminated `NAME=value` entries, for multi-line values.
pub const MULTILINE_FILE: &str = "/etc/farfork/variables";
/// File with the settings of the container image.
pub const IMAGE_FILE: &str = "/etc/farfork/image.json";
/// File with the programs that were started after the boot.
pub const START_FILE: &str = "/etc/farfork/start.json";

/// A request of a build. The final response is `Done`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BuildRequest {
    /// Unpacks the tar archive that follows as `Data`, up to `DataEnd`.
    Unpack(Unpack),
    /// Sends the files and directories that these absolute glob patterns match, as a tar archive in `Data` messages. A pattern
    /// without wildcards has to match.
    Pack(Vec<String>),
    /// Mounts a file or directory, and creates the mount point if necessary.
    Mount {
        /// Source of the mount; `None` for an empty tmpfs.
        source: Option<String>,
        /// The mount point.
        target: String,
        /// Whether writes fail.
        is_read_only: bool,
    },
    /// Undoes all mounts, and deletes the mount points that were created and the staging directories.
    Unmount,
    /// Sends the files of the disk as an ordinary tar archive in `Data` messages, without mounts and without the files that
    /// farfork has put there. Needs revision 12.
    PackDisk,
    /// Lists the same files in `Data` messages. Each is a word with its metadata, a space, its path without the leading slash,
    /// and a NUL byte. The word changes with the file, but not with the entries of a directory. Needs revision 12.
    ListDisk,
    /// Like `Mount` without a source, with options. Needs revision 13.
    MountTmpfs(Tmpfs),
}

/// An empty file system in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tmpfs {
    /// The mount point.
    pub target: String,
    /// Whether writes fail.
    pub is_read_only: bool,
    /// Whether its files can be executed.
    pub allows_exec: bool,
    /// Whether set-user-ID bits have an effect.
    pub allows_suid: bool,
    /// Whether its device files can be opened.
    pub allows_devices: bool,
    /// Options of tmpfs(5), such as `size=1m`.
    pub options: Vec<String>,
}

/// Where and how an archive is unpacked. Missing directories are created.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unpack {
    /// An absolute path. It is a directory if it ends with `/`.
    pub destination: String,
    /// Owner of everything new, as `USER[:GROUP]`; by default that of each entry.
    pub owner: Option<String>,
    /// Permissions of all entries; by default their own.
    pub mode: Option<u32>,
    /// Whether this is an ordinary archive, whose entries have no prefix and are unpacked into the destination.
    pub is_plain: bool,
}
