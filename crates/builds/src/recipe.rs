//! Description of a build, and the interface to the front end that requested it.

use std::fs::File;

use api::wire::RegistryCredentials;
use serde::Serialize;
use types::{FullName, Name, Tenant};

/// What a build starts from.
#[derive(Debug)]
pub enum RecipeBase {
    /// A template. The new template has its disk size, and at least its memory and vCPUs.
    Template(FullName),
    /// An image in a registry.
    Image {
        /// Name of the image.
        image: String,
        /// Credentials for its registry.
        credentials: Option<RegistryCredentials>,
    },
}

/// Description of a build.
#[derive(Debug)]
pub struct Recipe {
    /// Tenant of the new template, and of its base.
    pub tenant: Tenant,
    /// What the build starts from.
    pub base: RecipeBase,
    /// Whether to ask the registry for a newer version of a cached image.
    pub pull: bool,
    /// RAM of the new template, in bytes.
    pub memory_bytes: Option<u64>,
    /// Number of vCPUs of the new template. It gets fewer, with a warning, if the node cannot run that many.
    pub vcpus: Option<u64>,
    /// Whether `memory_bytes` and `vcpus` may be a client's defaults, for which a smaller template is not booted again.
    pub is_size_a_default: bool,
    /// The steps.
    pub steps: Vec<Step>,
    /// Index of the first step that runs even if it is cached.
    pub rebuild_from: Option<usize>,
    /// Generated name of the new template (see [`tags`](storage::tags)).
    pub id: Name,
    /// Tags that will point at the new template.
    pub tags: Vec<Name>,
    /// Shell command that is started after the last step, and keeps running in the template.
    pub start_command: Option<String>,
    /// Shell command that is repeated until it succeeds, before the template is saved.
    pub ready_command: Option<String>,
    /// Disk space that should be free after the last step, in MiB. A shortfall is reported, but does not fail the build.
    pub free_disk_mib: Option<u64>,
}

/// Step of a build, with the meaning of the Dockerfile instruction of the same name.
#[derive(Debug, Serialize)]
pub enum Step {
    /// Runs a shell command.
    Run {
        /// Command for `bash -l`, or for `sh` in a guest without bash.
        command: String,
        /// User that runs the command; by default the build's current user.
        user: Option<String>,
    },
    /// Sets the user for the following steps. If the user is given by a name that the guest does not know, the user is created.
    User(String),
    /// Sets the working directory, and creates it if necessary.
    Workdir(String),
    /// Sets variables for the following steps. References to variables in the values are expanded.
    Env(Vec<(String, String)>),
    /// Copies files from the build context into the guest.
    Copy {
        /// Tar archive, optionally gzipped, of exactly the files that `source` matches.
        #[serde(skip)]
        archive: File,
        /// Hash of those files, for the cache key.
        hash: String,
        /// Path or glob pattern in the archive.
        source: String,
        /// Path in the guest, absolute or relative to the working directory.
        destination: String,
        /// Owner of the copied files, as `USER[:GROUP]`; by default the build's current user.
        owner: Option<String>,
        /// Permissions of the copied files, in a form that `chmod` accepts.
        mode: Option<String>,
    },
}

impl Step {
    /// Returns whether the step ends an entry of the build cache. The other steps mainly change settings.
    pub(crate) fn changes_files(&self) -> bool {
        matches!(self, Self::Run { .. } | Self::Copy { .. })
    }
}

/// Requester of a build, which receives its progress.
pub trait Frontend: Send + Sync {
    /// Called before the step with this index, and with `None` after the last step.
    fn step_started(&self, index: Option<usize>, is_cached: bool);

    /// Receives messages, and the output of [`Step::Run`] and of the start command.
    fn output(&self, text: &str);

    /// Called if less disk space is free than [`Recipe::free_disk_mib`].
    fn low_disk_space(&self, wanted_mib: u64, free_mib: u64);
}
