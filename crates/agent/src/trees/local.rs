//! A directory of this guest as a tree. Other file systems that are mounted within it are not part of it, except for the
//! volumes and scratch directories that it is given. Its /etc/hosts lacks the lines with the machine's own names.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use types::Digest;

use super::apply::Transaction;
use super::filter::{STAGING, is_ignored};
use super::journal::Journal;
use super::tree::{
    CONTENT_BYTES_MAX, Changed, LAYER_BITS, Node, Range, Request, Response, Step, Tree, TreePath, ancestors, at, is_valid,
    is_within, volume_of,
};
use crate::archive::attributes;
use crate::compare::{HOSTS, Hosts, split_hosts};

/// Maximum size of an /etc/hosts whose lines are told apart. It is kept in memory.
const HOSTS_BYTES_MAX: u64 = 16 << 20;

/// A directory of this guest.
pub(crate) struct Local<'a> {
    root: &'a Path,
    journal: &'a Mutex<Journal>,
    /// Files that may change without an entry in the journal.
    held: Vec<TreePath>,
    /// Mount points of the volumes and scratch directories that are part of the tree.
    volumes: Vec<TreePath>,
    /// `None` if the tree is read-only.
    transaction: Option<Transaction>,
}

impl<'a> Local<'a> {
    pub(crate) fn new(root: &'a Path, journal: &'a Mutex<Journal>, held: Vec<TreePath>, is_writable: bool) -> Self {
        Self { root, journal, held, volumes: Vec::new(), transaction: is_writable.then(|| Transaction::new(root, Vec::new())) }
    }

    /// Makes the volumes at these mount points part of the tree.
    pub(crate) fn with_volumes(self, volumes: Vec<TreePath>) -> Self {
        let transaction = self.transaction.map(|_| Transaction::new(self.root, volumes.clone()));
        Self { volumes, transaction, ..self }
    }

    fn transaction(&mut self) -> io::Result<&mut Transaction> {
        self.transaction.as_mut().ok_or_else(|| io::Error::other("this machine's files may only be read"))
    }

    fn changed_after(&self, batch: Option<u64>) -> Changed {
        let mut changed = self.journal.lock().changed_after(batch);
        changed.paths.extend(self.held.iter().map(|path| (path.clone(), false)));
        // Writes to it cause no events, since each fork makes one.
        changed.paths.push((HOSTS.as_bytes().to_vec(), false));
        // The journal is complete only for the root file system.
        changed.paths.extend(self.volumes.iter().map(|path| (path.clone(), true)));
        changed
    }

    /// Describes a path whose ancestors are directories. Inode numbers are unique within the tree.
    fn stat(&self, path: &[u8]) -> io::Result<Option<Node>> {
        let volume = volume_of(&self.volumes, path);
        // /dev is entered on the way to /dev/shm.
        let is_entered =
            path.is_empty() || self.volumes.iter().any(|volume| volume == path || is_ignored(path) && is_within(volume, path));
        let Some(mut node) = stat(self.root, path, is_entered)? else { return Ok(None) };

        // The inode numbers of ext4 have 32 bits.
        node.inode ^= volume.map_or(0, |index| (index as u64 + 1) << 56);
        if node.is_file()
            && let Some(hosts) = self.hosts_at(path)?
        {
            node.size = hosts.shared.len() as u64;
        }
        Ok(Some(node))
    }

    /// Returns the lines of /etc/hosts, or `None` for a file that is compared as it is.
    fn hosts_at(&self, path: &[u8]) -> io::Result<Option<Hosts>> {
        if path != HOSTS.as_bytes() {
            return Ok(None);
        }
        let Some(file) = unless_gone(self.open(path))? else { return Ok(None) };

        let mut content = Vec::new();
        file.take(HOSTS_BYTES_MAX + 1).read_to_end(&mut content)?;
        Ok((content.len() as u64 <= HOSTS_BYTES_MAX).then(|| split_hosts(&content)))
    }

    /// Appends this machine's own lines to the /etc/hosts that a merge has staged.
    fn keep_own_hosts(&mut self) -> io::Result<()> {
        let is_hosts = |step: &Step| step.path == HOSTS.as_bytes() && step.old.as_ref().is_some_and(Node::is_file);
        let Some(index) = self.transaction()?.steps.iter().position(is_hosts) else { return Ok(()) };
        let own = self.hosts_at(HOSTS.as_bytes())?.unwrap_or_default().own;

        let transaction = self.transaction()?;
        let Step { new: Some(node), content: Some(number), .. } = &mut transaction.steps[index] else { return Ok(()) };
        let offset = node.size;
        node.size = offset.saturating_add(own.len() as u64);
        let part = (*number, offset, own);
        transaction.write(&[part])
    }

    fn stat_all(&self, paths: &[TreePath]) -> io::Result<Vec<Option<Node>>> {
        let mut known: HashMap<&[u8], Option<Node>> = HashMap::new();
        let mut nodes = Vec::with_capacity(paths.len());
        'paths: for path in paths {
            for ancestor in ancestors(path) {
                if !known.contains_key(ancestor) {
                    known.insert(ancestor, self.stat(ancestor)?);
                }
                let node = known[ancestor].as_ref();
                if !node.is_some_and(Node::is_directory) {
                    nodes.push(node.filter(|node| node.is_mounted()).cloned());
                    continue 'paths;
                }
            }
            nodes.push(self.stat(path)?);
        }
        Ok(nodes)
    }

    fn list(&self, path: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let Some(entries) = unless_gone(fs::read_dir(resolve(self.root, path)?))? else { return Ok(Vec::new()) };
        let mut names = entries.map(|entry| Ok(entry?.file_name().into_vec())).collect::<io::Result<Vec<_>>>()?;
        if self.volumes.iter().any(|volume| volume == path) {
            names.retain(|name| name[..] != STAGING.as_bytes()[1..]);
        }
        Ok(names)
    }

    /// Opens a file, without blocking if it has been replaced with a pipe.
    fn open(&self, path: &[u8]) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(resolve(self.root, path)?, flags, Mode::empty())?);
        if file.metadata()?.is_file() { Ok(file) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    fn digest(&self, path: &[u8]) -> io::Result<Option<Digest>> {
        if let Some(hosts) = self.hosts_at(path)? {
            return Ok(Some(Digest::of(blake3::hash(&hosts.shared).as_bytes())));
        }

        let Some(mut file) = unless_gone(self.open(path))? else { return Ok(None) };
        let mut hasher = blake3::Hasher::new();
        io::copy(&mut file, &mut hasher)?;
        Ok(Some(Digest::of(hasher.finalize().as_bytes())))
    }

    /// Reads a range, or less if the file has shrunk or is gone.
    fn read(&self, (path, offset, len): &Range) -> io::Result<Vec<u8>> {
        let len = usize::try_from(CONTENT_BYTES_MAX.min(*len)).map_err(io::Error::other)?;
        if let Some(hosts) = self.hosts_at(path)? {
            let start = usize::try_from(*offset).map_err(io::Error::other)?;
            return Ok(hosts.shared.into_iter().skip(start).take(len).collect());
        }

        let Some(file) = unless_gone(self.open(path))? else { return Ok(Vec::new()) };
        let mut data = vec![0; len];
        let count = file.read_at(&mut data, *offset)?;
        data.truncate(count);
        Ok(data)
    }
}

impl Tree for Local<'_> {
    fn call(&mut self, request: Request) -> io::Result<Response> {
        fn each<T>(paths: &[TreePath], work: impl Fn(&[u8]) -> io::Result<T>) -> io::Result<Vec<T>> {
            paths.iter().map(|path| work(path).map_err(|error| at(path, error))).collect()
        }
        Ok(match request {
            Request::Match(batches) => {
                let journal = self.journal.lock();
                Response::Matched(journal.newest_of(&batches), journal.sample())
            }
            Request::Changed(batch) => Response::Changed(self.changed_after(batch)),
            Request::Stat(paths) => Response::Nodes(self.stat_all(&paths)?),
            Request::List(paths) => Response::Names(each(&paths, |path| self.list(path))?),
            Request::Digest(paths) => Response::Digests(each(&paths, |path| self.digest(path))?),
            Request::Read(ranges) => {
                let read = |range: &Range| self.read(range).map_err(|error| at(&range.0, error));
                Response::Contents(ranges.iter().map(read).collect::<Result<_, _>>()?)
            }
            Request::Write(parts) => self.transaction()?.write(&parts).map(|()| Response::Done)?,
            Request::Plan(steps) => self.transaction()?.plan(steps).map(|()| Response::Done)?,
            Request::Commit => {
                self.keep_own_hosts()?;
                let paths: Vec<TreePath> = self.transaction()?.steps.iter().map(|step| step.path.clone()).collect();
                let nodes = self.stat_all(&paths)?;
                self.transaction()?.commit(&nodes).map(|()| Response::Done)?
            }
        })
    }
}

/// Returns the location of a tree's path in this guest.
fn resolve(root: &Path, path: &[u8]) -> io::Result<PathBuf> {
    if !is_valid(path) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid path"));
    }
    Ok(root.join(OsStr::from_bytes(path.get(1..).unwrap_or_default())))
}

fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        other => other.map(Some),
    }
}

/// Describes a path whose ancestors are directories. A socket counts as absent, since it means nothing without its process.
/// With `is_entered`, the path may be a mount point.
fn stat(root: &Path, path: &[u8], is_entered: bool) -> io::Result<Option<Node>> {
    let describe = || {
        let location = resolve(root, path)?;
        // The flags keep a stopped FUSE server from blocking the call.
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
        let found = match rustix::fs::statx(CWD, &location, flags, StatxFlags::BASIC_STATS) {
            // FUSE denies root access to the mounts of other users.
            Err(Errno::ACCESS | Errno::NOTCONN) => return Ok(Some(Node::default())),
            found => found?,
        };
        if !is_entered && found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
            return Ok(Some(Node::default()));
        }
        let (size, target) = match FileType::from_raw_mode(found.stx_mode.into()) {
            FileType::Socket => return Ok(None),
            FileType::RegularFile => (found.stx_size, Vec::new()),
            FileType::Symlink => (0, fs::read_link(&location)?.into_os_string().into_vec()),
            _ => (rustix::fs::makedev(found.stx_rdev_major, found.stx_rdev_minor), Vec::new()),
        };
        // The layers of an overlay have devices without a major number, and their inode numbers overlap.
        let layer = if found.stx_dev_major == 0 { u64::from(found.stx_dev_minor) << LAYER_BITS.start } else { 0 };
        Ok(Some(Node {
            mode: found.stx_mode.into(),
            owner: (found.stx_uid, found.stx_gid),
            attributes: attributes::read(&location)?,
            size,
            target,
            inode: found.stx_ino ^ layer,
            links: found.stx_nlink,
            times: [found.stx_mtime, found.stx_ctime].map(|time| (time.tv_sec, time.tv_nsec)),
        }))
    };
    Ok(unless_gone(describe()).map_err(|error| at(path, error))?.flatten())
}
