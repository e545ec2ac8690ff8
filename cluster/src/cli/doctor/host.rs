//! Gathers the host state that `farfork doctor` checks. Files are read under a configurable root directory, so tests can supply
//! a fake tree.

use std::path::{Path, PathBuf};

use rustix::process::Resource;
use vm::{Backend, HostError};

use super::trial::Trial;
use ::node::CpuChoice;
use ::node::guest_network::firewall::{self, FirewallError, Obstacle};

/// Host state that the checks inspect.
pub(super) struct HostView {
    pub(super) root: PathBuf,
    pub(super) uid: u32,
    /// The effective and supplementary groups of this process.
    pub(super) gids: Vec<u32>,
    /// The CPU back end that a node would use and, if it fell back from KVM, the reason.
    pub(super) cpu: Result<(Backend, Option<HostError>), HostError>,
    /// Result of starting a test machine on that back end.
    pub(super) trial: Option<Trial>,
    /// Hard limit on file descriptors; `None` is unlimited.
    pub(super) nofile: Option<u64>,
    /// Limit on this user's processes; `None` is unlimited.
    pub(super) nproc: Option<u64>,
    /// The firewalls that drop guests' traffic; `None` if this user may not read them.
    pub(super) firewalls: Option<Result<Vec<Obstacle>, FirewallError>>,
}

/// Whether this user can open a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Device {
    Opens,
    Missing,
    Forbidden,
}

impl HostView {
    /// Inspects this host, which includes starting a test machine.
    pub(super) fn this(cpu: CpuChoice) -> Self {
        let (cpu, trial) = match cpu.open_quietly() {
            Ok((host, missing)) => (Ok((host.backend(), missing)), Some(Trial::run(host))),
            Err(error) => (Err(error), None),
        };
        let mut groups = rustix::process::getgroups().unwrap_or_default();
        groups.push(rustix::process::getegid());

        Self {
            root: PathBuf::from("/"),
            uid: rustix::process::geteuid().as_raw(),
            gids: groups.into_iter().map(|group| group.as_raw()).collect(),
            cpu,
            trial,
            nofile: rustix::process::getrlimit(Resource::Nofile).maximum,
            nproc: rustix::process::getrlimit(Resource::Nproc).current,
            firewalls: rustix::process::geteuid().is_root().then(|| firewall::obstacles(None)),
        }
    }

    pub(super) fn is_root(&self) -> bool {
        self.uid == 0
    }

    /// Returns the trimmed contents of a file; `None` if it cannot be read.
    pub(super) fn text(&self, path: &str) -> Option<String> {
        std::fs::read_to_string(self.at(path)).ok().map(|text| text.trim().to_owned())
    }

    /// Parses the contents of a file as a number.
    pub(super) fn number(&self, path: &str) -> Option<u64> {
        self.text(path)?.parse().ok()
    }

    pub(super) fn device(&self, path: &str) -> Device {
        let at = self.at(path);
        if std::fs::OpenOptions::new().read(true).write(true).open(&at).is_ok() {
            Device::Opens
        } else if at.exists() {
            Device::Forbidden
        } else {
            Device::Missing
        }
    }

    pub(super) fn is_directory(&self, path: &str) -> bool {
        self.at(path).is_dir()
    }

    fn at(&self, path: &str) -> PathBuf {
        self.root.join(Path::new(path).strip_prefix("/").unwrap_or(Path::new(path)))
    }
}
