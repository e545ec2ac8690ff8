//! On-disk record of what `farfork up` started, so that `farfork down` can find it even if `up` was killed.
//!
//! ```text
//! /var/lib/farfork-local   0700
//!   lock             held (flock) by `up` and `down` while they work
//!   up.json          nodes, their processes and their namespaces; written before each step and after it
//!   ca-passphrase    passphrase of the cluster's CA
//!   node-1/          data/, farfork.sock, log; and so on
//! ```

use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use types::Name;

use super::error::UpError;
use super::network::{self, Namespaces};
use super::process::Process;
use ::node::{CpuChoice, DataDirectory, DataError, files, kvm};

/// Format version of `up.json`. A file with a newer version is left untouched. Version 2 adds the guest network,
/// and version 3 the router.
const FORMAT: u32 = 3;
const LOCK: &str = "lock";
const STATE: &str = "up.json";
/// Names of the files that `up` itself may have left in a directory that has no `up.json` yet.
const EARLY: [&str; 3] = [LOCK, STATE, "up.json.new"];
const PASSPHRASE: &str = "ca-passphrase";
/// Maximum size of the state file.
const STATE_BYTES_MAX: usize = 64 << 10;
/// Maximum length of a socket path (unix(7)).
const SOCKET_BYTES_MAX: usize = 107;

/// The directory of a local cluster, locked by this process.
pub(super) struct Directory {
    path: PathBuf,
    handle: OwnedFd,
    /// The kernel releases the lock when this process exits for any reason.
    _lock: File,
}

/// Paths of one node's files.
pub(super) struct NodePaths {
    /// Directory that contains the other paths.
    pub(super) directory: PathBuf,
    pub(super) data: PathBuf,
    pub(super) socket: PathBuf,
    pub(super) log: PathBuf,
}

/// Contents of `up.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct State {
    format: u32,
    /// Whether each node has a network namespace of its own. Otherwise all are on the loopback.
    pub(super) is_isolated: bool,
    /// Value of `--cpu`, if given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cpu: Option<CpuChoice>,
    /// Extra flags of the nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) flags: Vec<String>,
    /// The range that `up` has chosen for guests, unless they have no network or `flags` names one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) guest_network: Option<String>,
    /// Whether the nodes have `--guest-router`. Older files lack the field, so their clusters gain no network by an upgrade.
    #[serde(default)]
    pub(super) has_router: bool,
    /// The last value of `FARFORK_GUEST_PROXY`, unless that was empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) guest_proxy: Option<String>,
    /// Whether `--no-guest-network` was given.
    #[serde(default)]
    pub(super) is_offline: bool,
    /// Name prefix of the cluster's network namespaces. Recorded before they are created, so they may not exist.
    pub(super) namespaces: Option<Namespaces>,
    pub(super) nodes: Vec<Node>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Node {
    pub(super) name: Name,
    /// Address on which the node listens for other nodes.
    pub(super) address: SocketAddr,
    /// Whether the node is a voter.
    pub(super) votes: bool,
    /// The node's most recently started process, which may have exited since.
    pub(super) process: Option<Process>,
}

impl State {
    /// Creates the state for `count` stopped nodes. The first three are voters, or the first five if `count` is at least 5.
    pub(super) fn new(count: usize, is_isolated: bool) -> io::Result<Self> {
        let addresses = if is_isolated { network::addresses(count) } else { network::free_on_loopback(count)? };
        let voters = if count >= 5 { 5 } else { 3 };
        let nodes = addresses.into_iter().enumerate().map(|(index, address)| Node {
            name: Name::parse(&format!("node-{}", index + 1)).expect("node-N is a valid name"),
            address,
            votes: index < voters,
            process: None,
        });
        Ok(Self {
            format: FORMAT,
            is_isolated,
            cpu: None,
            flags: Vec::new(),
            guest_network: None,
            has_router: false,
            guest_proxy: None,
            is_offline: false,
            namespaces: None,
            nodes: nodes.collect(),
        })
    }

    /// The namespace of a node, if it has one.
    pub(super) fn namespace(&self, node: &Node) -> Option<String> {
        self.namespaces.as_ref().map(|namespaces| namespaces.node(&node.name))
    }
}

impl Directory {
    /// Opens and locks the directory, creating it if necessary.
    pub(super) fn make(path: &Path) -> Result<Self, UpError> {
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(|error| UpError::io(path, error))?;
        let entries: io::Result<Vec<_>> = fs::read_dir(path).and_then(Iterator::collect);
        let entries = entries.map_err(|error| UpError::io(path, error))?;
        let is_ours = |entry: &fs::DirEntry| EARLY.iter().any(|name| entry.file_name() == *name);
        // Refuse a directory that has unknown files and no state file. Look for the state file only after the listing: a
        // concurrent `up` writes it before any node's files, so those files are never mistaken for unknown ones.
        if !entries.iter().all(is_ours) && !path.join(STATE).exists() {
            return Err(UpError::Foreign { directory: path.to_owned() });
        }
        Self::take(path)
    }

    /// Opens and locks the directory of an existing local cluster. Returns `None` if there is no state file.
    pub(super) fn find(path: &Path) -> Result<Option<Self>, UpError> {
        if path.join(STATE).exists() { Self::take(path).map(Some) } else { Ok(None) }
    }

    fn take(path: &Path) -> Result<Self, UpError> {
        // Use the absolute path: it identifies the cluster's processes from any working directory.
        let path = path.canonicalize().map_err(|error| UpError::io(path, error))?;
        let failed = |error: Errno| UpError::io(&path, error);
        let busy = || UpError::Busy { directory: path.clone() };
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let handle = rustix::fs::open(&path, flags, Mode::empty()).map_err(failed)?;
        let is = rustix::fs::fstat(&handle).map_err(failed)?;
        // Root must not signal PIDs read from another user's file.
        if is.st_uid != rustix::process::geteuid().as_raw() {
            return Err(UpError::Owner { directory: path, owner: is.st_uid });
        }
        if is.st_mode & 0o077 != 0 {
            rustix::fs::fchmod(&handle, Mode::from(0o700)).map_err(failed)?;
        }
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
        let lock = File::from(files::open_beneath(&handle, LOCK, flags, Mode::from(0o600)).map_err(failed)?);
        match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => return Err(busy()),
            Err(error) => return Err(failed(error)),
        }
        // A concurrent `down --purge` may have just removed the lock file, so check that the locked file is still in place.
        let locked = rustix::fs::fstat(&lock).map_err(failed)?.st_ino;
        match rustix::fs::statat(&handle, LOCK, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(there) if there.st_ino == locked => Ok(Self { path, handle, _lock: lock }),
            _ => Err(busy()),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn passphrase(&self) -> PathBuf {
        self.path.join(PASSPHRASE)
    }

    pub(super) fn node_paths(&self, node: &Node) -> NodePaths {
        let directory = self.path.join(node.name.as_str());
        let at = |name| directory.join(name);
        NodePaths { data: at("data"), socket: at("farfork.sock"), log: at("log"), directory }
    }

    /// Reads the state; `None` if nothing was ever started.
    pub(super) fn read(&self) -> Result<Option<State>, UpError> {
        let file = self.path.join(STATE);
        let bytes = match files::read(&self.handle, STATE, STATE_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(UpError::io(file, error)),
        };
        let format = serde_json::from_slice::<serde_json::Value>(&bytes).ok().and_then(|value| value["format"].as_u64());
        if let Some(found) = format.filter(|found| *found > u64::from(FORMAT)) {
            return Err(UpError::Newer { file, found, known: FORMAT });
        }
        let mut state: State = serde_json::from_slice(&bytes).map_err(|source| UpError::Damaged { file, source })?;

        // Version 1.0.0 has stored the earlier name of --node-label as it was given.
        for flag in state.flags.iter_mut().filter(|flag| flag.split('=').next() == Some("--label")) {
            flag.replace_range(.."--".len(), "--node-");
        }
        Ok(Some(State { format: FORMAT, ..state }))
    }

    /// Fails if the path of a node's socket is too long.
    pub(super) fn check_sockets(&self, state: &State) -> Result<(), UpError> {
        for node in &state.nodes {
            let path = self.node_paths(node).socket;
            if path.as_os_str().len() > SOCKET_BYTES_MAX {
                return Err(UpError::TooLong { path });
            }
        }
        Ok(())
    }

    /// Writes the state atomically, readable only by its owner.
    pub(super) fn write(&self, state: &State) -> Result<(), UpError> {
        let bytes = serde_json::to_vec_pretty(state).expect("the value serializes to JSON");
        files::replace(&self.handle, STATE, &bytes).map_err(|error| UpError::io(self.path.join(STATE), error))
    }

    /// Removes everything that `up` created, and the directory if it is then empty. The nodes must be stopped.
    pub(super) fn purge(self, state: &State) -> Result<(), UpError> {
        // Lock all data directories before removing any. If a manually started node holds one of the locks, nothing is removed.
        let node_paths = state.nodes.iter().map(|node| self.node_paths(node));
        let mut opened = Vec::new();
        for NodePaths { directory, data, .. } in node_paths {
            let locked = if data.exists() { Some(DataDirectory::open(&data)) } else { None };
            match locked.transpose() {
                Err(error @ DataError::Taken { .. }) => return Err(UpError::Data(error)),
                locked => opened.push((directory, locked.ok().flatten())),
            }
        }
        for (directory, data) in opened {
            data.iter().for_each(kvm::remove_groups);
            ignore_not_found(&directory, fs::remove_dir_all(&directory))?;
        }
        // Remove the state file after the nodes' data, so that an interrupted purge can be repeated.
        for name in [PASSPHRASE, STATE, LOCK] {
            let file = self.path.join(name);
            ignore_not_found(&file, fs::remove_file(&file))?;
        }
        match fs::remove_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
            removed => ignore_not_found(&self.path, removed),
        }
    }
}

/// Treats "not found" as a successful removal.
fn ignore_not_found(path: &Path, removed: io::Result<()>) -> Result<(), UpError> {
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(UpError::io(path, error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn state_round_trips_and_is_private() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("local");
        let directory = Directory::make(&path).unwrap();
        assert!(directory.read().unwrap().is_none());
        let mut state = State::new(6, true).unwrap();
        state.namespaces = Some(Namespaces::of(&path));
        directory.write(&state).unwrap();
        assert_eq!(path.join(STATE).metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let read = directory.read().unwrap().unwrap();
        assert_eq!(serde_json::to_value(&read).unwrap(), serde_json::to_value(&state).unwrap());
        assert_eq!(read.nodes.iter().filter(|node| node.votes).count(), 5);
        directory.purge(&read).unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn directory_lock_is_exclusive() {
        let path = tempfile::tempdir().unwrap();
        let first = Directory::make(path.path()).unwrap();
        assert!(matches!(Directory::make(path.path()), Err(UpError::Busy { .. })));
        drop(first);
        assert!(Directory::make(path.path()).is_ok());
    }

    #[test]
    fn unrelated_directory_is_left_alone() {
        let path = tempfile::tempdir().unwrap();
        assert!(Directory::find(&path.path().join("nowhere")).unwrap().is_none());
        fs::write(path.path().join("notes"), "mine").unwrap();
        assert!(matches!(Directory::make(path.path()), Err(UpError::Foreign { .. })));
        assert!(Directory::find(path.path()).unwrap().is_none());
        assert_eq!(fs::read_dir(path.path()).unwrap().count(), 1);
    }

    #[test]
    fn corrupt_or_newer_state_is_reported() {
        let path = tempfile::tempdir().unwrap();
        let directory = Directory::make(path.path()).unwrap();
        fs::write(path.path().join(STATE), "{\"format\":4,\"more\":1}").unwrap();
        assert!(matches!(directory.read(), Err(UpError::Newer { found: 4, .. })));
        fs::write(path.path().join(STATE), "{\"format\":1,\"more\":1}").unwrap();
        assert!(matches!(directory.read(), Err(UpError::Damaged { .. })));
    }

    #[test]
    fn stored_flag_label_is_read_as_node_label() {
        let path = tempfile::tempdir().unwrap();
        let directory = Directory::make(path.path()).unwrap();
        let flags = r#"["--label","a=b","--label=c=d","--node-label","e=f"]"#;
        let stored = format!(r#"{{"format":3,"is_isolated":false,"flags":{flags},"namespaces":null,"nodes":[]}}"#);
        fs::write(path.path().join(STATE), stored).unwrap();

        let state = directory.read().unwrap().unwrap();
        assert_eq!(state.flags, ["--node-label", "a=b", "--node-label=c=d", "--node-label", "e=f"]);
    }

    #[test]
    fn state_of_version_1_is_read() {
        let path = tempfile::tempdir().unwrap();
        let directory = Directory::make(path.path()).unwrap();
        let node = r#"{"name":"node-1","address":"127.0.0.1:40000","votes":true,"process":null}"#;
        let old = format!(r#"{{"format":1,"is_isolated":false,"flags":["--guest-nat"],"namespaces":null,"nodes":[{node}]}}"#);
        fs::write(path.path().join(STATE), old).unwrap();
        let state = directory.read().unwrap().unwrap();
        assert_eq!((state.format, state.flags, state.nodes.len()), (FORMAT, vec!["--guest-nat".to_owned()], 1));
    }

    #[test]
    fn state_of_version_2_has_no_router() {
        let path = tempfile::tempdir().unwrap();
        let directory = Directory::make(path.path()).unwrap();
        let node = r#"{"name":"node-1","address":"127.0.0.1:40000","votes":true,"process":null}"#;
        let old = format!(r#"{{"format":2,"is_isolated":false,"is_offline":false,"namespaces":null,"nodes":[{node}]}}"#);
        fs::write(path.path().join(STATE), old).unwrap();

        let state = directory.read().unwrap().unwrap();
        assert_eq!((state.format, state.has_router, state.is_offline), (3, false, false));
    }

    #[test]
    fn overlong_socket_path_is_rejected_early() {
        let path = tempfile::tempdir().unwrap();
        let directory = Directory::make(&path.path().join("x".repeat(100))).unwrap();
        assert!(matches!(directory.check_sockets(&State::new(1, true).unwrap()), Err(UpError::TooLong { .. })));
    }

    #[test]
    fn voter_count_is_three_or_five() {
        let voters = |count| State::new(count, false).unwrap().nodes.iter().filter(|node| node.votes).count();
        assert_eq!([1, 2, 3, 4, 5, 9].map(voters), [1, 2, 3, 3, 5, 5]);
    }
}
