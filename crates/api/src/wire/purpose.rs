//! The purpose of a machine.

/// The reason why a machine was started. Only the node's own services choose it; it is not part of any client's request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Display)]
pub enum Purpose {
    /// A user has asked for the machine.
    #[default]
    #[display("a user")]
    User,
    /// Runs a task of a job. The cluster's scheduler accounts for its memory, not its node.
    #[display("a job")]
    Task,
    /// Runs steps of a build.
    #[display("a build")]
    Build,
    /// Gives the E2B gateway access to the files of a volume.
    #[display("a request for the files of a volume")]
    VolumeHelper,
    /// Exists only so that a diff or a merge can read its files.
    #[display("a diff or a merge")]
    Inspection,
}

impl Purpose {
    /// Returns whether the machine is a user's. Only those are paused, moved and rolled back; the node ends all others itself.
    #[must_use]
    pub fn is_user(self) -> bool {
        self == Self::User
    }

    /// Returns whether the machine runs a task of a job.
    #[must_use]
    pub fn is_task(self) -> bool {
        self == Self::Task
    }

    /// Returns whether the machine exists only so that its files can be read.
    #[must_use]
    pub fn is_inspection(self) -> bool {
        self == Self::Inspection
    }
}
