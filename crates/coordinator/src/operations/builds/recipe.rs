//! Description of a build, and the interface to the front end that requested it.

use std::fs::File;

use node::stay::Record;
use types::{FullName, Name};

/// Settings of a build, apart from its steps.
#[derive(Clone, Debug)]
pub struct Recipe {
    /// Template that the build starts from. The new template has the same tenant, memory size and disk size.
    pub base: FullName,
    /// Generated name of the new template (see [`tags`](crate::operations::tags)).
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
#[derive(Debug)]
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
        archive: File,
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

/// Requester of a build: supplies its steps and receives its progress.
pub trait Frontend: Send + Sync {
    /// Called once the build machine runs, before the first step.
    ///
    /// # Errors
    /// A message that fails the build, if the machine is not suitable.
    fn machine_started(&self, base: &FullName, machine: &Record) -> Result<(), String>;

    /// Returns the step with this index (from 0), right before it runs; `None` after the last step.
    ///
    /// # Errors
    /// A message that fails the build, if the step is invalid.
    fn step(&self, index: usize) -> Result<Option<Step>, String>;

    /// Receives output of [`Step::Run`] and of the start command.
    fn output(&self, text: &str);

    /// Called if less disk space is free than [`Recipe::free_disk_mib`].
    fn low_disk_space(&self, wanted_mib: u64, free_mib: u64);
}
