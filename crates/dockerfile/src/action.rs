//! What an instruction does to the file system, with its variables expanded. The serialized form is part of a step's cache key.

use serde::Serialize;

use crate::mode::Mode;

/// Path in the guest at which [`Run::script`] is expected.
pub const SCRIPT_PATH: &str = "/dev/pipes/script";

/// A change to the file system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Action {
    /// Runs a program.
    Run(Run),
    /// Copies files into the image.
    Copy(CopyFiles),
    /// Creates a directory and its parents.
    Directory {
        /// Absolute path of the directory.
        path: String,
        /// Owner of the new directories, as `USER[:GROUP]`; root by default.
        owner: Option<String>,
    },
}

/// A `RUN` instruction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Run {
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// The build arguments and the image's variables. The last value of a name applies.
    pub environment: Vec<(String, String)>,
    /// Proxy variables. As in Docker, they need no `ARG`, and a change does not invalidate the cache.
    #[serde(skip)]
    pub proxies: Vec<(String, String)>,
    /// The working directory; `/` by default.
    pub directory: Option<String>,
    /// The user; root by default.
    pub user: Option<String>,
    /// A here-document that starts with `#!`. It has to be an executable file at [`SCRIPT_PATH`].
    pub script: Option<String>,
    /// Mounts that exist only while the program runs, sorted by path.
    pub mounts: Vec<Mount>,
    /// Whether the program may use the network.
    pub has_network: bool,
}

/// A `--mount` of a `RUN` instruction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Mount {
    /// What is mounted.
    pub kind: MountKind,
    /// Absolute path of the mount point. `None` for a secret that is only a variable.
    pub target: Option<String>,
    /// Whether writes fail. Writes to a bind mount are discarded in any case.
    pub is_read_only: bool,
    /// Permissions of a secret or of a new cache directory.
    pub mode: u32,
    /// User and group ID of a secret or of a new cache directory.
    pub owner: (u32, u32),
}

/// The source of a [`Mount`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum MountKind {
    /// A file or directory.
    Bind {
        /// Where the source is.
        from: Origin,
        /// Path of the source.
        source: String,
    },
    /// A directory that is kept between builds.
    Cache {
        /// Name under which it is kept.
        id: String,
        /// Origin and path of the files that a new cache starts with.
        #[serde(skip_serializing_if = "Option::is_none")]
        seed: Option<(Origin, String)>,
    },
    /// A secret that comes with the build request.
    Secret {
        /// Name of the secret.
        id: String,
        /// Variable that gets the secret.
        variable: Option<String>,
        /// Whether the step fails without the secret.
        is_required: bool,
    },
    /// An empty directory in memory.
    Memory,
}

/// Where files are copied or mounted from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Origin {
    /// The build context.
    Context,
    /// The earlier stage with this index.
    Stage(usize),
    /// An image in a registry.
    Image(String),
    /// An empty file system.
    Scratch,
}

/// A `COPY` or `ADD` instruction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CopyFiles {
    /// Where the paths among the sources are.
    pub from: Origin,
    /// What is copied.
    pub sources: Vec<Source>,
    /// Absolute path in the image. It ends with `/` if it has to be a directory.
    pub destination: String,
    /// Owner of the files, as `USER[:GROUP]`. By default root owns files of the context, and others keep their owner.
    pub owner: Option<String>,
    /// Permissions of the files; by default they keep theirs.
    pub mode: Option<Mode>,
    /// Whether tar archives from the context are unpacked, as `ADD` does.
    pub unpacks: bool,
    /// Whether downloaded tar archives are unpacked too, as `ADD --unpack` does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unpacks_downloads: bool,
    /// Narrows the sources. It is not part of the cache key, which has the hash of the selected files.
    #[serde(skip)]
    pub filter: Filter,
}

/// The flags of `COPY` that change which files of the context a source selects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// `--parents`: files keep their path, from the source's `/./` on if it has one.
    pub keeps_parents: bool,
    /// `--exclude`: patterns as in `.dockerignore`, relative to the source.
    pub excluded: Vec<String>,
}

/// A source of [`CopyFiles`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Source {
    /// A path, which may have wildcards.
    Path(String),
    /// A file to download.
    Url {
        /// The `http` or `https` URL.
        url: String,
        /// The digest that the file must have.
        checksum: Option<String>,
    },
    /// A here-document.
    Text {
        /// The file name, if the destination is a directory.
        name: String,
        /// The content of the file.
        content: String,
    },
}
