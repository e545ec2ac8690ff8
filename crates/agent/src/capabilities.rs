//! The features of an agent, by its revision. A template or a paused machine keeps the agent that it was built with, so hosts meet
//! every revision. Only this module knows the numbers.
//!
//! The requests that replace a missing feature are in `client::old_agents`, and for the node's blocking client in
//! `node::service::old_agents`.

/// The features that an agent has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// The revision that the agent has reported.
    pub revision: u16,
    /// Messages of several frames.
    pub long_messages: bool,
    /// The default user and directory of a container image.
    pub image_defaults: bool,
    /// Archives that keep the holes of sparse files.
    pub sparse_files: bool,
    /// Spawned programs, operations on single files, and connections to ports.
    pub sandbox: bool,
    /// Streamed output of the main process, and reports of OOM kills and of the exits of detached programs.
    pub streaming: bool,
    /// The file transfers and mounts of Dockerfile builds.
    pub builds: bool,
    /// Mounting volumes.
    pub volumes: bool,
    /// Comparing and merging files.
    pub compare: bool,
    /// Comparing `cow` volumes, with the requests from [`CompareRequest::Volumes`](crate::compare::CompareRequest::Volumes) on.
    pub compare_volumes: bool,
    /// Restarting a template's commands on their volumes, and periodic writeback to volumes.
    pub commands: bool,
    /// Installing the CA for secrets.
    pub trust: bool,
    /// A failed write of a file changes nothing, and an existing file keeps its owner.
    pub staged_writes: bool,
    /// Running a container's workload.
    pub workload: bool,
    /// A signal or a hang-up can overtake a program's unread input.
    pub control: bool,
    /// Attaching, detaching and holding volumes in a running guest.
    pub hot_volumes: bool,
    /// Containers with their own PID namespace, restarts and health checks.
    pub containers: bool,
    /// One connection that carries all TCP connections to the guest's ports.
    pub tunnel: bool,
    /// Diffs, merges and archives that have every change, or report what they lack.
    pub complete_copies: bool,
    /// Docker's options that confine a container.
    pub confinement: bool,
    /// Kept output of named programs, and a restart of the template's commands with a fork's variables.
    pub program_inputs: bool,
    /// Reporting for how long the machine can be stopped unnoticed.
    pub quiet_time: bool,
}

impl Capabilities {
    /// Returns the features of a [revision](crate::protocol::REVISION).
    #[must_use]
    pub const fn of(revision: u16) -> Self {
        Self {
            revision,
            long_messages: revision >= 2,
            image_defaults: revision >= 2,
            sparse_files: revision >= 2,
            sandbox: revision >= 3,
            streaming: revision >= 4,
            builds: revision >= 5,
            volumes: revision >= 7,
            compare: revision >= 8,
            compare_volumes: revision >= 9,
            commands: revision >= 9,
            trust: revision >= 9,
            staged_writes: revision >= 9,
            workload: revision >= 10,
            control: revision >= 11,
            hot_volumes: revision >= 12,
            containers: revision >= 12,
            tunnel: revision >= 13,
            complete_copies: revision >= 13,
            confinement: revision >= 13,
            program_inputs: revision >= 13,
            quiet_time: revision >= 14,
        }
    }
}
