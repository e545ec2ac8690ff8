//! The namespaces, limits and additional groups of a container's programs.
//!
//! The agent stays outside the namespaces. A mount namespace begins as a copy of the agent's mounts, and ends with the container's
//! last process, so volumes and bind mounts are made before a run and removed after it.

use std::ffi::CString;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, getpid, pidfd_open};
use rustix::thread::{ThreadNameSpaceType, move_into_thread_name_spaces};

use super::container::cgroup;
use super::log;
use super::users::{User, user};
use crate::protocol::workload::{Confinement, Launch};
use crate::sys;

/// The surroundings of a new program. By default they are the agent's.
#[derive(Default)]
pub(super) struct Isolation {
    groups: Vec<String>,
    has_own_pids: bool,
    is_read_only: bool,
    /// The limits of the container, if the program is part of one.
    confinement: Option<Arc<Confinement>>,
    /// Whether root keeps all capabilities in spite of them.
    is_privileged: bool,
    /// The `cgroup.procs` of the container's cgroup.
    cgroup: Option<File>,
    /// The PID and a pidfd of the process whose namespaces the program joins. Without one, it gets new ones.
    first: Option<(i32, OwnedFd)>,
}

/// While this exists, the children of the thread start in a container's PID namespace, and the thread cannot start threads.
pub(super) struct PidNamespace {
    agent: OwnedFd,
}

impl Isolation {
    /// Prepares the surroundings of a container's first process.
    pub(super) fn new(launch: &Launch, confinement: &Arc<Confinement>) -> io::Result<Self> {
        Ok(Self::in_container(launch, confinement, cgroup::prepare(confinement)?))
    }

    /// Returns the surroundings of a further process of the container whose first process is `pid`.
    pub(super) fn beside(launch: &Launch, confinement: &Arc<Confinement>, pid: i32) -> io::Result<Self> {
        let pidfd = pidfd_open(Pid::from_raw(pid).ok_or(Errno::SRCH)?, PidfdFlags::empty())?;
        Ok(Self { first: Some((pid, pidfd)), ..Self::in_container(launch, confinement, cgroup::of_process(pid)?) })
    }

    fn in_container(launch: &Launch, confinement: &Arc<Confinement>, cgroup: Option<File>) -> Self {
        Self {
            groups: launch.groups.clone(),
            has_own_pids: launch.is_pid_1,
            is_read_only: launch.is_read_only,
            confinement: Some(Arc::clone(confinement)),
            is_privileged: false,
            cgroup,
            first: None,
        }
    }

    pub(super) fn privileged(self) -> Self {
        Self { is_privileged: true, ..self }
    }

    pub(super) fn has_namespaces(&self) -> bool {
        self.confinement.is_some()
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

    /// Makes a command start in a directory, and with the cgroup, the mounts and the limits of its container, if it has one.
    pub(super) fn enter_directory(&self, command: &mut Command, directory: &str) -> io::Result<()> {
        let Some(confinement) = &self.confinement else {
            command.current_dir(directory);
            return Ok(());
        };

        // The root of a new cgroup namespace is the cgroup that its creator is in.
        if let Some(cgroup) = &self.cgroup {
            sys::in_cgroup(command, cgroup.try_clone()?);
        }
        if let Some((_, first)) = &self.first {
            sys::in_namespaces(command, first.try_clone()?, CString::new(directory)?);
        } else {
            command.current_dir(directory);
            sys::in_new_namespaces(command, self.mount_plan(confinement)?);
        }

        sys::confine(command, confinement, if self.is_privileged { 0 } else { confinement.dropped_capabilities });
        Ok(())
    }

    fn mount_plan(&self, confinement: &Confinement) -> io::Result<sys::MountPlan> {
        Ok(sys::MountPlan {
            has_own_pids: self.has_own_pids,
            has_own_cgroup: self.cgroup.is_some(),
            shm_options: confinement.shm_bytes.map(|bytes| CString::new(format!("size={bytes}"))).transpose()?,
            read_only_paths: c_strings(&confinement.read_only_paths)?,
            masked_paths: c_strings(&confinement.masked_paths)?,
            is_read_only: self.is_read_only,
        })
    }
}

impl Drop for PidNamespace {
    fn drop(&mut self) {
        if let Err(error) = move_into_thread_name_spaces(self.agent.as_fd(), ThreadNameSpaceType::PROCESS_ID) {
            log(&format!("cannot leave a container's PID namespace: {error}"));
        }
    }
}

fn c_strings(texts: &[String]) -> io::Result<Vec<CString>> {
    texts.iter().map(|text| CString::new(text.as_str()).map_err(io::Error::from)).collect()
}
