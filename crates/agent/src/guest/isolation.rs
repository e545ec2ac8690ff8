//! The namespaces and additional groups of a container's programs.
//!
//! The agent stays outside the namespaces. A mount namespace begins as a copy of the agent's mounts, and ends with the container's
//! last process, so volumes and bind mounts are made before a run and removed after it.

use std::ffi::CString;
use std::fs::{self, Metadata};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::Command;

use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, getpid, pidfd_open};
use rustix::thread::{ThreadNameSpaceType, move_into_thread_name_spaces};

use super::log;
use super::users::{User, user};
use crate::protocol::workload::Launch;
use crate::sys;

/// The surroundings of a new program. By default they are the agent's.
#[derive(Default)]
pub(super) struct Isolation {
    groups: Vec<String>,
    has_own_pids: bool,
    is_read_only: bool,
    /// The PID and a pidfd of the process whose namespaces the program joins. Without one, it gets new ones.
    first: Option<(i32, OwnedFd)>,
}

/// While this exists, the children of the thread start in a container's PID namespace, and the thread cannot start threads.
pub(super) struct PidNamespace {
    agent: OwnedFd,
}

impl Isolation {
    /// Returns the surroundings of a container's first process.
    pub(super) fn new(launch: &Launch) -> Self {
        Self { groups: launch.groups.clone(), has_own_pids: launch.is_pid_1, is_read_only: launch.is_read_only, first: None }
    }

    /// Returns the surroundings of a further process of the container whose first process is `pid`.
    pub(super) fn beside(launch: &Launch, pid: i32) -> io::Result<Self> {
        let pidfd = pidfd_open(Pid::from_raw(pid).ok_or(Errno::SRCH)?, PidfdFlags::empty())?;
        Ok(Self { first: Some((pid, pidfd)), ..Self::new(launch) })
    }

    pub(super) fn has_namespaces(&self) -> bool {
        self.has_own_pids || self.is_read_only
    }

    /// Looks up the program's user. Returns `None` for root without additional groups.
    pub(super) fn user(&self, name: Option<&str>) -> io::Result<Option<User>> {
        let Some(name) = name.or((!self.groups.is_empty()).then_some("0")) else { return Ok(None) };

        let mut found = user(name)?;
        for group in &self.groups {
            let gid = user(&format!("0:{group}"))?.gid;
            if !found.groups.contains(&gid) {
                found.groups.push(gid);
            }
        }
        Ok(Some(found))
    }

    /// Describes an absolute path, which may be in a mount that the container has made.
    pub(super) fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        match (fs::metadata(path), &self.first) {
            (Err(_), Some((pid, _))) => fs::metadata(format!("/proc/{pid}/root{}", path.display())),
            (found, _) => found,
        }
    }

    /// Makes this thread's children start in the container's PID namespace, if it has one, until the result is dropped.
    pub(super) fn enter_pid_namespace(&self) -> io::Result<Option<PidNamespace>> {
        if !self.has_own_pids {
            return Ok(None);
        }

        let agent = pidfd_open(getpid(), PidfdFlags::empty())?;
        match &self.first {
            Some((_, first)) => move_into_thread_name_spaces(first.as_fd(), ThreadNameSpaceType::PROCESS_ID)?,
            None => sys::unshare_pids()?,
        }
        Ok(Some(PidNamespace { agent }))
    }

    /// Makes a command start in the container's mount namespace, if it has one, and in a directory.
    pub(super) fn enter_directory(&self, command: &mut Command, directory: &str) -> io::Result<()> {
        if let Some((_, first)) = self.first.as_ref().filter(|_| self.has_namespaces()) {
            sys::in_mount_namespace(command, first.try_clone()?, CString::new(directory)?);
            return Ok(());
        }

        command.current_dir(directory);
        if self.has_namespaces() {
            sys::in_new_mount_namespace(command, self.has_own_pids, self.is_read_only);
        }
        Ok(())
    }
}

impl Drop for PidNamespace {
    fn drop(&mut self) {
        if let Err(error) = move_into_thread_name_spaces(self.agent.as_fd(), ThreadNameSpaceType::PROCESS_ID) {
            log(&format!("cannot leave a container's PID namespace: {error}"));
        }
    }
}
